//! The tasks that keep nftables, iptables, routes, WireGuard and the store in line with this host's jobs.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    sync::Arc,
    time::Duration,
};

use flynn_discovery::{
    Backend, Backoff, Error as StoreError,
    backend::{Change, WatchEvent},
};
use flynn_sched::{Namespace, remote::network::NetworkKey};
use futures::{FutureExt as _, StreamExt as _, stream::BoxStream};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval_at, sleep, timeout},
};

use super::{
    Admitted, Plan, Slot,
    devices::{Devices, admit},
    range,
    rules::{self, Access, Group, Layout},
    subnet::{self, Subnet},
    wireguard::{Peer, WireGuard},
};

/// Runs until another host has the subnet: publishes this host's jobs and removes the devices of ended ones.
pub(super) async fn publish(mut subnet: Subnet, devices: Devices, plan: Arc<watch::Sender<Plan>>) {
    let mut changes = plan.subscribe();
    let mut published = Published::default();
    let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
    loop {
        let now = changes.borrow_and_update().clone();
        let telling = timeout(TIMEOUT, tell(&mut subnet, &now, &mut published)).await;
        let telling = telling.unwrap_or(Err(StoreError::Unknown {
            operation: "commit",
            after: TIMEOUT,
        }));
        if let Err(error) = telling {
            if matches!(error, StoreError::Conflict { .. })
                && matches!(timeout(TIMEOUT, subnet.is_taken()).await, Ok(Ok(true)))
            {
                plan.send_modify(|plan| plan.is_subnet_taken = true);
                return;
            }
            tracing::warn!(%error, "could not tell other hosts of this host's jobs, trying again");
            backoff.wait().await;
            continue;
        }
        backoff.reset();
        let left = now.slots.iter().filter(|(_, slot)| slot.is_released);
        let began = Instant::now();
        for (addr, _) in left {
            match devices.remove(*addr).await {
                Ok(()) => {
                    plan.send_if_modified(|plan| plan.slots.remove(addr).is_some());
                    // New jobs and the lease must not wait for many removals. The plan has changed, so the next round begins at once.
                    if began.elapsed() > REMOVALS {
                        break;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, %addr, "something is left of a job's network, trying again");
                }
            }
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = sleep(Subnet::RENEWAL) => {}
        }
    }
}

/// The jobs of this host that the store may list.
#[derive(Debug, Default)]
struct Published {
    jobs: BTreeSet<(Ipv4Addr, Namespace)>,
    /// The last write succeeded, so the store lists exactly these.
    is_certain: bool,
}

/// Renews the subnet's lease, and writes the changes of this host's jobs to the store.
async fn tell(
    subnet: &mut Subnet,
    plan: &Plan,
    published: &mut Published,
) -> Result<(), StoreError> {
    let is_kept = subnet.renew().await?;
    let present = present(plan).map(|(addr, slot)| (addr, slot.namespace.clone()));
    let present: BTreeSet<_> = present.collect();
    let gone: Vec<_> = published.jobs.difference(&present).cloned().collect();
    let mut come = present.clone();
    if published.is_certain && is_kept {
        come.retain(|job| !published.jobs.contains(job));
    }
    // The answer may get lost.
    published.jobs.extend(come.iter().cloned());
    published.is_certain = false;
    let key = |(addr, namespace)| NetworkKey::Job(namespace, addr);
    subnet
        .tell(come.into_iter().map(key), gone.into_iter().map(key))
        .await?;
    *published = Published {
        jobs: present,
        is_certain: true,
    };
    if plan.is_settled {
        subnet.end_earlier().await?;
    }
    Ok(())
}

fn present(plan: &Plan) -> impl Iterator<Item = (Ipv4Addr, &Slot)> {
    let slots = plan.slots.iter().map(|(addr, slot)| (*addr, slot));
    slots.filter(|(_, slot)| !slot.is_released)
}

/// Runs for ever: keeps this host's nftables rules up to date, and publishes the addresses that they cover. Puts back lost routes to jobs.
pub(super) async fn enforce(
    backend: Arc<dyn Backend>,
    layout: Layout,
    devices: Devices,
    mut plans: watch::Receiver<Plan>,
    admitted: watch::Sender<Admitted>,
) {
    // The rules from before a restart stay until all jobs from then, the servers, and the jobs of other hosts are known.
    let is_known = |plan: &Plan| plan.is_settled && plan.servers.is_some();
    let Ok(plan) = plans.wait_for(is_known).await.map(|plan| plan.clone()) else {
        return;
    };
    let mut others = Others::new(backend);
    if present(&plan).next().is_some() {
        while !others.take_event().await {}
    }
    let mut applied = String::new();
    let mut lost: Option<Vec<Ipv4Addr>> = None;
    let [mut checks, mut rewrites] = [RULES_CHECK, REWRITE].map(|period| {
        let mut ticks = interval_at(Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks
    });
    loop {
        let plan = plans.borrow_and_update().clone();
        let mut ports = plan.opened.clone();
        ports.tcp.extend(plan.fixed.values().flatten());
        ports.udp.extend(plan.fixed.values().flatten());
        let builds = present(&plan).filter(|(_, slot)| slot.is_build);
        let builds = builds.filter_map(|(addr, _)| Some((addr, plan.port_for_builds?)));
        let rules = layout.rules(&Access {
            ports,
            inner: plan.inner.values().flatten().copied().collect(),
            builds: builds.collect(),
            groups: others.groups(&plan, layout.subnet),
            servers: plan.servers.clone().unwrap_or_default(),
        });
        if rules != applied {
            match rules::apply(&rules).await {
                Ok(()) => applied = rules,
                Err(error) => {
                    tracing::error!(%error, "the rules of the jobs' network are not as they should be, trying again");
                    sleep(FIRST_RETRY).await;
                    continue;
                }
            }
        }
        admitted.send_replace(Some(present(&plan).map(|(addr, _)| addr).collect()));
        // Only after the rules were written: they may have gone with the routes, and a job without them is open to all.
        if let Some(jobs) = lost.take() {
            match devices.repair(&jobs).await {
                Ok(()) => tracing::info!(?jobs, "put back the gateway and the routes to jobs"),
                Err(error) => tracing::warn!(%error, "jobs may be unreachable, trying again"),
            }
        }
        // Batches changes that arrive close together.
        sleep(PAUSE).await;
        tokio::select! {
            changed = plans.changed() => if changed.is_err() { return },
            _ = others.take_event() => {}
            // Some programs remove all rules when they start.
            _ = checks.tick() => {
                let jobs = devices.without_route(present(&plan).map(|(addr, _)| addr));
                lost = (!jobs.is_empty() || !devices.has_gateway()).then_some(jobs);
                if lost.is_some() || !rules::exist(&layout).await {
                    applied.clear();
                }
            }
            // The table may be there, but emptied or from a file.
            _ = rewrites.tick() => applied.clear(),
        }
        while others.take_event().now_or_never().is_some() {}
    }
}

/// Runs for ever: puts back the rules in iptables, which the reload of a firewall removes.
///
/// It is not part of [`enforce`], because iptables may wait for its lock longer than a new job waits for its rules.
pub(super) async fn repair_iptables() {
    let mut has_warned = false;
    loop {
        sleep(REWRITE).await;
        let admitted = admit().await;
        if !has_warned && let Err(error) = &admitted {
            tracing::warn!(%error, "iptables may drop the traffic of jobs, trying again");
        }
        has_warned = admitted.is_err();
    }
}

/// Runs for ever: keeps the device that leads to other hosts, its route, and its peers as the store says. Publishes them in `linked`.
pub(super) async fn link(
    backend: Arc<dyn Backend>,
    layout: Layout,
    wireguard: Arc<WireGuard>,
    plans: watch::Receiver<Plan>,
    linked: watch::Sender<BTreeMap<Ipv4Addr, Peer>>,
) {
    let subnets = NetworkKey::subnets();
    let mut watch = backend.watch(&subnets);
    // The peers from before a restart stay until the store has answered.
    let mut peers = None;
    let mut applied = None;
    loop {
        let servers = plans.borrow().servers.clone().unwrap_or_default();
        let wanted = peers.as_ref().map(|it| without_impostors(it, &servers));
        if let Some(peers) = &wanted
            && (applied.as_ref() != Some(peers) || !wireguard.has_route())
        {
            match wireguard.link(layout.range, layout.gateway(), peers).await {
                Ok(()) => {
                    applied = Some(peers.clone());
                    linked.send_replace(peers.clone());
                }
                Err(error) => {
                    tracing::error!(%error, "this host's jobs may not reach those of others, trying again");
                }
            }
        }
        tokio::select! {
            event = watch.next() => match event {
                Some(Ok(event)) => note(peers.get_or_insert_default(), event),
                Some(Err(_)) | None => {
                    sleep(FIRST_RETRY).await;
                    watch = backend.watch(&subnets);
                }
            },
            () = sleep(DEVICE_CHECK) => {}
        }
    }
}

/// Leaves out the workers that name a server's key. WireGuard has one peer for each key, so the server would be cut off.
fn without_impostors(
    peers: &BTreeMap<Ipv4Addr, Peer>,
    servers: &BTreeSet<Ipv4Addr>,
) -> BTreeMap<Ipv4Addr, Peer> {
    let is_server = |subnet: &Ipv4Addr| servers.contains(&range::host(*subnet, 1));
    let of_servers = peers.iter().filter(|(subnet, _)| is_server(subnet));
    let keys: BTreeSet<_> = of_servers.map(|(_, peer)| &peer.key).collect();
    let mut kept = peers.clone();
    kept.retain(|subnet, peer| is_server(subnet) || !keys.contains(&peer.key));
    kept
}

/// Applies a watch event to the peers, which are keyed by subnet.
fn note(peers: &mut BTreeMap<Ipv4Addr, Peer>, event: WatchEvent) {
    if event.is_reset() {
        peers.clear();
    }
    for change in event.into_changes() {
        // The record of a removed server stays, without a peer.
        if let Some(first) = subnet::first_of(change.key()) {
            peers.remove(&first);
        }
        if let Change::Put(entry) = change {
            peers.extend(subnet::peer(&entry));
        }
    }
}

/// What the store says of all namespaces.
///
/// One watch follows them all. A watch for each would cost a worker a connection each, and nothing bounds an app's links.
struct Others {
    backend: Arc<dyn Backend>,
    watch: BoxStream<'static, flynn_discovery::Result<WatchEvent>>,
    /// Only namespaces that have a job or a link.
    known: BTreeMap<Namespace, Known>,
}

/// A namespace's jobs and links.
#[derive(Debug, Default)]
struct Known {
    jobs: BTreeSet<Ipv4Addr>,
    links: BTreeSet<Namespace>,
}

impl Others {
    fn new(backend: Arc<dyn Backend>) -> Self {
        Self {
            watch: backend.watch(&NetworkKey::namespaces()),
            backend,
            known: BTreeMap::new(),
        }
    }

    /// Waits for the watch's next event and applies it. The first event has all namespaces. `false` if the watch failed instead.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing.
    async fn take_event(&mut self) -> bool {
        match self.watch.next().await {
            Some(Ok(event)) => {
                self.note(event);
                return true;
            }
            Some(Err(error)) => {
                tracing::warn!(%error, "lost sight of other hosts' jobs, looking again");
            }
            None => {
                let watch = self.backend.watch(&NetworkKey::namespaces());
                self.watch = sleep(FIRST_RETRY).map(|()| watch).flatten_stream().boxed();
            }
        }
        false
    }

    fn note(&mut self, event: WatchEvent) {
        if event.is_reset() {
            self.known.clear();
        }
        for change in event.into_changes() {
            let is_put = matches!(change, Change::Put(_));
            let key = NetworkKey::parse(change.key());
            let Some(NetworkKey::Job(of, _) | NetworkKey::Link(of, _)) = key.clone() else {
                continue;
            };
            let mut known = self.known.remove(&of).unwrap_or_default();
            match key {
                Some(NetworkKey::Job(_, addr)) if is_put => known.jobs.insert(addr),
                Some(NetworkKey::Job(_, addr)) => known.jobs.remove(&addr),
                Some(NetworkKey::Link(_, other)) if is_put => known.links.insert(other),
                Some(NetworkKey::Link(_, other)) => known.links.remove(&other),
                _ => false,
            };
            if !known.jobs.is_empty() || !known.links.is_empty() {
                self.known.insert(of, known);
            }
        }
    }

    /// This host's jobs by namespace. Of its own addresses only the plan knows whose they are.
    fn groups(&self, plan: &Plan, subnet: Ipv4Addr) -> BTreeMap<Namespace, Group> {
        let mut groups: BTreeMap<Namespace, Group> = BTreeMap::new();
        for (addr, slot) in present(plan) {
            let group = groups.entry(slot.namespace.clone()).or_default();
            group.jobs.insert(addr);
        }
        let own: BTreeMap<Namespace, BTreeSet<Ipv4Addr>> = groups
            .iter()
            .map(|(of, group)| (of.clone(), group.jobs.clone()))
            .collect();
        for (namespace, group) in &mut groups {
            let links = self.known.get(namespace).map(|known| &known.links);
            let links = links.into_iter().flatten();
            for friend in links.chain([namespace]) {
                group.allowed.extend(own.get(friend).into_iter().flatten());
                let known = self.known.get(friend).into_iter();
                let elsewhere = known.flat_map(|known| &known.jobs);
                let elsewhere = elsewhere.filter(|addr| range::host(**addr, 0) != subnet);
                group.allowed.extend(elsewhere);
            }
        }
        groups
    }
}

const FIRST_RETRY: Duration = Duration::from_millis(200);
const LAST_RETRY: Duration = Duration::from_secs(10);
/// How long the store may take.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long the devices of ended jobs are removed before the store is told of changes again.
const REMOVALS: Duration = Duration::from_secs(1);
/// The shortest time between two changes of the rules.
const PAUSE: Duration = Duration::from_millis(100);
/// How often the device's route is looked for.
const DEVICE_CHECK: Duration = Duration::from_secs(1);
/// How often the rules and the routes to jobs are looked for.
const RULES_CHECK: Duration = Duration::from_secs(3);
/// How often the rules are written though nothing has changed, and those in iptables are looked for.
const REWRITE: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use flynn_discovery::backend::{MemoryBackend, Op};

    use super::*;

    #[tokio::test]
    async fn only_own_and_linked_namespaces_change_the_groups() {
        let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let mut others = Others::new(Arc::clone(&backend));
        others.take_event().await;
        let [shop, blog] = ["shop", "blog"].map(|name| Namespace::parse(name).unwrap());
        let (own, far) = (Ipv4Addr::new(10, 213, 5, 2), Ipv4Addr::new(10, 213, 6, 2));
        let slot = Slot {
            namespace: shop.clone(),
            is_released: false,
            ..Slot::orphan()
        };
        let plan = Plan {
            slots: BTreeMap::from([(own, slot)]),
            ..Plan::default()
        };
        let job = NetworkKey::Job(blog.clone(), far).key();
        let link = NetworkKey::Link(shop.clone(), blog).key();
        for (op, allowed) in [
            (Op::put(job.clone(), ""), vec![own]),
            (Op::put(link.clone(), ""), vec![own, far]),
            (Op::delete(link), vec![own]),
            (Op::delete(job), vec![own]),
        ] {
            backend.commit(Vec::new(), vec![op]).await.unwrap();
            others.take_event().await;
            let groups = others.groups(&plan, range::host(own, 0));
            assert_eq!(groups.len(), 1);
            assert!(groups[&shop].allowed.iter().eq(&allowed), "{allowed:?}");
        }
        assert_eq!(others.known.len(), 0);
    }

    #[test]
    fn a_worker_with_the_key_of_a_server_is_no_peer() {
        let subnet = |number| Ipv4Addr::new(10, 213, number, 0);
        let peers = [(1, "A"), (2, "E"), (3, "A")].map(|(number, digit)| {
            let key = (digit.repeat(43) + "=").try_into().unwrap();
            let addr = [10, 99, 0, number].into();
            (subnet(number), Peer { key, addr })
        });
        let kept = without_impostors(&peers.into(), &[range::host(subnet(1), 1)].into());
        assert!(kept.into_keys().eq([subnet(1), subnet(2)]));
    }

    #[tokio::test]
    async fn a_peer_stays_until_its_record_is_emptied_or_its_lease_ends() {
        let backend = MemoryBackend::new();
        let mut watch = backend.watch(&NetworkKey::subnets());
        let mut peers = BTreeMap::new();
        note(&mut peers, watch.next().await.unwrap().unwrap());
        let lease = backend.grant(Duration::from_secs(60)).await.unwrap().id;
        let key = "A".repeat(43);
        let holder = format!(r#"{{"host":"a","peer":{{"key":"{key}=","addr":"10.99.0.1"}}}}"#);
        let put = Op::Put {
            key: NetworkKey::Subnet([10, 213, 5, 0].into()).key(),
            value: holder.into(),
            lease: Some(lease),
        };
        let empty = Op::put(put.key().clone(), "{}");
        for (op, count) in [(put.clone(), 1), (empty, 0), (put, 1)] {
            backend.commit(Vec::new(), vec![op]).await.unwrap();
            note(&mut peers, watch.next().await.unwrap().unwrap());
            assert_eq!(peers.len(), count);
        }
        backend.revoke(lease).await.unwrap();
        note(&mut peers, watch.next().await.unwrap().unwrap());
        assert_eq!(peers.len(), 0);
    }
}
