//! Services on the local network, announced and found by multicast DNS: no store, and no leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr, SocketAddrV6},
    sync::{Arc, Weak},
    time::Duration,
};

use async_trait::async_trait;
use futures::{
    FutureExt, StreamExt, TryStreamExt, future,
    stream::{self, BoxStream},
};
use mdns_sd::{DaemonEvent, ResolvedService, ScopedIp, ServiceDaemon, ServiceInfo};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep_until, timeout},
};

use crate::{
    Backoff, Error, Instance, InstanceId, InstanceSet, Registration, RegistrationStatus, Result,
    ServiceEvent, ServiceName,
    backend::{
        Backend, Compare, Entry, Key, Lease, LeaseId, Limits, ListOptions, Op, Page, Prefix,
        Revision, WatchEvent,
    },
    mutex::Mutex,
    registration::Order,
};

/// What this process knows of the local network, by one thread with its sockets.
pub(crate) struct LocalNetwork {
    daemon: ServiceDaemon,
    /// The services that somebody watches; `None` until the network had time to answer.
    found: Mutex<BTreeMap<ServiceName, watch::Sender<Option<InstanceSet>>>>,
}

impl LocalNetwork {
    pub(crate) fn start() -> Result<Self> {
        Ok(Self {
            daemon: ServiceDaemon::new().map_err(unavailable)?,
            found: Mutex::default(),
        })
    }

    pub(crate) async fn instances(
        self: &Arc<Self>,
        service: &ServiceName,
    ) -> Result<Vec<Instance>> {
        let sets = self.sets(service).next().await;
        sets.unwrap_or_else(|| Err(closed()))
            .map(|set| set.instances)
    }

    pub(crate) fn watch(
        self: &Arc<Self>,
        service: &ServiceName,
    ) -> BoxStream<'static, Result<ServiceEvent>> {
        let events = |known: &mut Option<InstanceSet>, set: InstanceSet| {
            let events = match known {
                Some(before) => set.changes_since(before),
                None => vec![ServiceEvent::Reset {
                    instances: set.instances.clone(),
                    leader: None,
                    metadata: None,
                }],
            };
            *known = Some(set);
            events
        };
        self.sets(service)
            .scan(None, move |known, set| {
                let events = set.map(|set| stream::iter(events(known, set)).map(Ok));
                future::ready(Some(events))
            })
            .try_flatten()
            .boxed()
    }

    /// All instances of a service after each change.
    fn sets(self: &Arc<Self>, service: &ServiceName) -> BoxStream<'static, Result<InstanceSet>> {
        let (network, service) = (Arc::clone(self), service.clone());
        let follow = async move {
            let found = network.follow(&service)?;
            // The network is kept for as long as somebody listens.
            let sets = stream::unfold((found, network), async |(mut found, network)| {
                found.changed().await.ok()?;
                let set = found.borrow_and_update().clone();
                Some((set, (found, network)))
            });
            Ok(sets.filter_map(future::ready).map(Ok))
        };
        follow.into_stream().try_flatten().boxed()
    }

    /// Joins those who watch the service; the first of them makes the network be asked.
    fn follow(
        self: &Arc<Self>,
        service: &ServiceName,
    ) -> Result<watch::Receiver<Option<InstanceSet>>> {
        let kind = kind(service)?;
        let mut found = self.found.lock();
        let found = found.entry(service.clone()).or_insert_with(|| {
            let found = watch::Sender::new(None);
            let network = Arc::downgrade(self);
            tokio::spawn(browse(network, service.clone(), kind, found.clone()));
            found
        });
        let mut found = found.subscribe();
        found.mark_changed();
        Ok(found)
    }

    /// Ends the search for a service if nobody watches it any more; returns whether it has ended.
    fn unfollow(&self, service: &ServiceName, kind: &str) -> bool {
        let mut found = self.found.lock();
        let is_watched = (found.get(service)).is_some_and(|found| found.receiver_count() > 0);
        if !is_watched {
            found.remove(service);
            let _ = self.daemon.stop_browse(kind);
        }
        !is_watched
    }
}

impl Drop for LocalNetwork {
    fn drop(&mut self) {
        let _ = self.daemon.shutdown();
    }
}

impl fmt::Debug for LocalNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalNetwork").finish_non_exhaustive()
    }
}

/// Announces an instance for as long as the registration lives.
pub(crate) async fn register(service: &ServiceName, instance: Instance) -> Result<Registration> {
    let info = describe(service, &instance)?;
    let name = info.get_fullname().to_owned();
    // A daemon of its own: one that has lost a name to somebody else never uses it again.
    let announced = Announced(ServiceDaemon::new().map_err(unavailable)?);
    let events = announced.0.monitor().map_err(unavailable)?;
    announced.0.register(info).map_err(unavailable)?;
    let is_ours = async {
        while let Ok(event) = events.recv_async().await {
            match event {
                DaemonEvent::Announce(announced, _) if announced == name => return true,
                DaemonEvent::NameChange(change) if change.original == name => return false,
                _ => {}
            }
        }
        false
    };
    match timeout(PROBING, is_ours).await {
        Ok(true) => {}
        Ok(false) => {
            let id = &instance.id;
            let what = format!("instance {id} of {service} on the local network");
            return Err(Error::Exists { what });
        }
        Err(_) => {
            let addr = &instance.addr;
            return Err(unavailable(format!(
                "no network interface could announce {addr}: give the instance an address of this machine"
            )));
        }
    }
    let id = instance.id.clone();
    let (told, status) = watch::channel(RegistrationStatus::Registered);
    Ok(Registration::kept_by(service, id, status, |orders| {
        keep(announced, service.clone(), instance, orders, told)
    }))
}

/// Withdraws the announcement when it is dropped.
struct Announced(ServiceDaemon);

impl Drop for Announced {
    fn drop(&mut self) {
        let _ = self.0.shutdown();
    }
}

async fn keep(
    announced: Announced,
    service: ServiceName,
    mut instance: Instance,
    mut orders: mpsc::Receiver<Order>,
    status: watch::Sender<RegistrationStatus>,
) {
    let daemon = &announced.0;
    let answer = loop {
        match orders.recv().await {
            Some(Order::Update { attributes, answer }) => {
                let changed = Instance {
                    attributes,
                    ..instance.clone()
                };
                let updated = describe(&service, &changed)
                    .and_then(|info| daemon.register(info).map_err(unavailable));
                if updated.is_ok() {
                    instance = changed;
                }
                let _ = answer.send(updated);
            }
            // Abandoned too: nobody would answer for it.
            Some(Order::Deregister { answer } | Order::Abandon { answer, .. }) => {
                break Some(answer);
            }
            None => break None,
        }
    };
    let said = match daemon.shutdown() {
        Ok(said) => said.recv_async().await.map(drop).map_err(|_| closed()),
        Err(error) => Err(unavailable(error)),
    };
    status.send_replace(RegistrationStatus::Deregistered);
    if let Some(answer) = answer {
        let _ = answer.send(said);
    }
}

/// Asks the network for a service until nobody watches it.
async fn browse(
    network: Weak<LocalNetwork>,
    service: ServiceName,
    kind: String,
    found: watch::Sender<Option<InstanceSet>>,
) {
    let mut backoff = Backoff::default();
    while let Some(events) = network
        .upgrade()
        .map(|network| network.daemon.browse(&kind))
    {
        // By their full names, as several of those may give one id.
        let mut instances: BTreeMap<String, Instance> = BTreeMap::new();
        let answered = Instant::now() + ANSWERING;
        // An error says that the thread is busy: it is asked again after a while.
        while let Ok(events) = &events {
            let is_early = Instant::now() < answered;
            tokio::select! {
                event = events.recv_async() => match event {
                    Ok(mdns_sd::ServiceEvent::ServiceResolved(service)) => {
                        let has_room = instances.len() < MAX_INSTANCES || instances.contains_key(&service.fullname);
                        if let Some(instance) = read(&service).filter(|_| has_room) {
                            instances.insert(service.fullname.clone(), instance);
                        }
                    }
                    Ok(mdns_sd::ServiceEvent::ServiceRemoved(_, name)) => drop(instances.remove(&name)),
                    Ok(_) => {}
                    // We were too slow for it: ask anew.
                    Err(_) => break,
                },
                () = sleep_until(answered), if is_early => {}
                () = found.closed() => {
                    if network.upgrade().is_none_or(|network| network.unfollow(&service, &kind)) {
                        return;
                    }
                }
            }
            if Instant::now() >= answered {
                let by_id: BTreeMap<_, _> = instances.values().map(|it| (&it.id, it)).collect();
                let set = InstanceSet {
                    instances: by_id.into_values().cloned().collect(),
                    leader: None,
                };
                found.send_if_modified(|known| known.replace(set) != *known);
            }
        }
        backoff.wait().await;
    }
}

/// Anybody on the network can announce instances. More than these are ignored.
const MAX_INSTANCES: usize = 1000;

/// The DNS-SD type of the service.
fn kind(service: &ServiceName) -> Result<String> {
    let name = service.as_str();
    let fits = name.len() <= 15
        && name.bytes().any(|b| b.is_ascii_lowercase())
        && !name.starts_with('-')
        && !name.ends_with('-')
        && !name.contains("--");
    if fits {
        return Ok(format!("_{name}._tcp.local."));
    }
    Err(Error::Invalid {
        what: format!("service {service} on the local network"),
        why: "mDNS carries names of at most 15 characters, with a letter and single dashes between others: choose such a name, or a registry over a backend"
            .to_owned(),
    })
}

/// The records of an instance.
fn describe(service: &ServiceName, instance: &Instance) -> Result<ServiceInfo> {
    let refused = |why: String| Error::Invalid {
        what: format!("instance {} of {service} on the local network", instance.id),
        why,
    };
    let kind = kind(service)?;
    let addr: Option<SocketAddr> = instance.addr.parse().ok();
    let addr = addr.filter(|addr| !addr.ip().is_unspecified()).ok_or_else(|| {
        let addr = &instance.addr;
        refused(format!(
            "mDNS tells others an address: write one of this machine, like 192.168.0.7:80, in place of {addr}"
        ))
    })?;
    if instance.id.as_str().len() > 63 {
        return Err(refused(
            "mDNS carries ids of at most 63 characters: choose a shorter one".to_owned(),
        ));
    }
    if instance.proto == "udp" {
        return Err(refused(
            "only protocols over TCP are announced: register it over a backend".to_owned(),
        ));
    }
    let mut attributes: Vec<(&str, &str)> = Vec::new();
    if instance.proto != "tcp" {
        attributes.push((PROTO, &instance.proto));
    }
    attributes.extend(instance.attributes.iter().map(|(k, v)| (&**k, &**v)));
    let names: BTreeSet<String> = attributes.iter().map(|(k, _)| k.to_lowercase()).collect();
    let len: usize = attributes.iter().map(|(k, v)| k.len() + v.len() + 2).sum();
    let has_bad_name = names.contains("") || instance.attributes.contains_key(PROTO);
    if names.len() < attributes.len() || has_bad_name || len > MAX_TXT {
        return Err(refused(format!(
            "mDNS carries at most {MAX_TXT} bytes of attributes, whose names differ in more than case and are not {PROTO:?}: leave some out"
        )));
    }
    // A host name of its own, since the goodbye of an instance takes its address away from the name.
    let ip = addr.ip().to_string().replace(['.', ':'], "-");
    let host = format!("{service}-{}-{ip}.local.", addr.port());
    ServiceInfo::new(
        &kind,
        instance.id.as_str(),
        &host,
        addr.ip(),
        addr.port(),
        &*attributes,
    )
    .map_err(|error| refused(format!("{error}: mDNS cannot carry it")))
}

/// The instance that somebody announces.
fn read(service: &ResolvedService) -> Option<Instance> {
    // The one that most programs can use.
    let ip = (service.addresses.iter()).min_by_key(|ip| {
        (
            ip.is_ipv6(),
            is_link_local(ip.to_ip_addr()),
            ip.is_loopback(),
            ip.to_ip_addr(),
        )
    })?;
    let addr = match ip {
        ScopedIp::V6(v6) if is_link_local(ip.to_ip_addr()) => {
            SocketAddrV6::new(*v6.addr(), service.port, 0, v6.scope_id().index).into()
        }
        _ => SocketAddr::new(ip.to_ip_addr(), service.port),
    };
    let attributes = service.txt_properties.iter();
    let mut attributes: BTreeMap<String, String> = attributes
        .map(|property| (property.key().to_owned(), property.val_str().to_owned()))
        .collect();
    Some(Instance {
        id: id(&service.fullname, &service.ty_domain)?,
        addr: addr.to_string(),
        proto: attributes.remove(PROTO).unwrap_or_else(|| "tcp".to_owned()),
        attributes,
        created: 0,
    })
}

fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

/// The id in a full name. Others may call theirs `Living Room (2)`; what an id cannot have is a dash here.
fn id(name: &str, kind: &str) -> Option<InstanceId> {
    let name = name.strip_suffix(kind)?.strip_suffix('.')?;
    let name = name.replace("\\.", ".").replace(
        |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_' | '.'),
        "-",
    );
    InstanceId::parse(name).ok()
}

fn unavailable(error: impl fmt::Display) -> Error {
    Error::Unavailable {
        backend: "mDNS",
        why: error.to_string(),
    }
}

fn closed() -> Error {
    Error::Closed { backend: "mDNS" }
}

/// Refuses every call: the local network has no store.
#[async_trait]
impl Backend for LocalNetwork {
    fn name(&self) -> &'static str {
        "mDNS"
    }

    fn limits(&self) -> Limits {
        Limits::LEAST
    }

    async fn get(&self, _: &Key) -> Result<Option<Entry>> {
        Err(no_store())
    }

    async fn list(&self, _: &Prefix, _: ListOptions) -> Result<Page> {
        Err(no_store())
    }

    async fn commit(&self, _: Vec<Compare>, _: Vec<Op>) -> Result<Revision> {
        Err(no_store())
    }

    async fn grant(&self, _: Duration) -> Result<Lease> {
        Err(no_store())
    }

    async fn keep_alive(&self, _: LeaseId) -> Result<()> {
        Err(no_store())
    }

    async fn revoke(&self, _: LeaseId) -> Result<()> {
        Err(no_store())
    }

    fn watch_pages(
        &self,
        _: &Prefix,
        _: Option<Revision>,
    ) -> BoxStream<'static, Result<WatchEvent>> {
        stream::iter([Err(no_store())]).boxed()
    }
}

fn no_store() -> Error {
    Error::Invalid {
        what: "a registry of the local network".to_owned(),
        why: "mDNS announces and finds instances and keeps no data: make the registry with `Registry::new` over a backend, such as `RaftBackend`, to create services, choose leaders and share metadata"
            .to_owned(),
    }
}

/// The TXT record of [`Instance::proto`].
const PROTO: &str = "proto";
/// Fits into one packet of an Ethernet.
const MAX_TXT: usize = 1300;
/// How long the network may take to answer the first two questions. The second is asked after a second, because nobody repeats an
/// answer within one.
const ANSWERING: Duration = Duration::from_millis(1500);
/// A name is announced after three questions without an answer, which take less than a second. An interface that has just come up
/// is noticed within five.
const PROBING: Duration = Duration::from_secs(8);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_mdns_cannot_carry_is_refused_in_a_sentence() {
        let instance = |id: &str, addr| Instance::new(id, addr, "tcp").unwrap();
        let web = || instance("web", "10.0.0.1:80");
        let refused = [
            ("sixteen-letters0", web(), "at most 15 characters"),
            ("two--dashes", web(), "single dashes"),
            ("80", web(), "with a letter"),
            (
                "www",
                instance("web", "web.example:80"),
                "in place of web.example:80",
            ),
            (
                "www",
                instance("web", "0.0.0.0:80"),
                "in place of 0.0.0.0:80",
            ),
            (
                "www",
                instance(&"w".repeat(64), "10.0.0.1:80"),
                "at most 63 characters",
            ),
            (
                "www",
                Instance::new("web", "10.0.0.1:53", "udp").unwrap(),
                "over TCP",
            ),
            (
                "www",
                web().with_attribute("a", "1").with_attribute("A", "2"),
                "more than case",
            ),
            (
                "www",
                web().with_attribute("a", "x".repeat(1300)),
                "1300 bytes",
            ),
            (
                "www",
                web().with_attribute("a", "x".repeat(255)),
                "255-byte limit",
            ),
            ("www", web().with_attribute("größe", "1"), "not ASCII"),
        ];
        for (service, instance, why) in refused {
            let service = ServiceName::parse(service).unwrap();
            let error = describe(&service, &instance).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
