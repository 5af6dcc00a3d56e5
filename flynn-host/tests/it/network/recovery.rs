//! The addresses of jobs after a restart of the daemon, or the loss of its subnet.

use std::{
    net::{IpAddr, SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use flynn_discovery::{
    Backend, Error as StoreError,
    backend::{
        Compare, Condition, Entry, Key, Lease, LeaseId, Limits, ListOptions, MemoryBackend, Op,
        Page, Prefix, Revision, WatchEvent, list_all,
    },
};
use flynn_host::network::{Endpoint, Network as _};
use flynn_sched::{HostId, JobId, Phase, remote::network::NetworkKey, spec::Partition};
use futures::{FutureExt as _, StreamExt as _, stream::BoxStream};

use super::{Machine, ip, network, of, on_a_machine, run, server, visitor};
use crate::fixture::{self, eventually};

#[test]
fn a_daemon_that_was_killed_finds_addresses_again_and_removes_what_is_left() {
    on_a_machine(async |oci, _| {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let mut host = Machine::start(&oci, &store, "one").await;
        let job = host.cell.place(of("shop", server(80))).await;
        let addr = host.address(&job).await;
        eventually("the job listens", async || TcpStream::connect(addr).ok()).await;
        let visitor = host.cell.place(of("shop", visitor(addr))).await;
        host.cell.until_logged(&visitor, "in").await;
        let namespace = host.namespaces().remove(0);
        let (left, _) = namespace.rsplit_once('.').unwrap();
        let left = format!("{left}.77");

        drop(host.cell.host.take());
        ip(&["netns", "add", &left]);
        host.restart(&oci, &store).await;
        eventually("what is left is gone", async || {
            (!host.namespaces().contains(&left)).then_some(())
        })
        .await;
        assert_eq!(host.address(&job).await, addr);
        TcpStream::connect(addr).unwrap();
        assert_eq!(host.cell.log(&visitor).await, ["in"]);
        // Also the rules are those of the jobs: who comes now is let in, or not.
        let stranger = host.cell.place(of("blog", self::visitor(addr))).await;
        host.cell.until_logged(&stranger, "out").await;
        let other = host.cell.place(of("shop", self::visitor(addr))).await;
        host.cell.until_logged(&other, "in").await;

        // As when networking is restarted. Two of the jobs are from before the daemon's restart.
        let state = || [["-4", "route"], ["-4", "addr"]].map(|args| run("ip", &args));
        let before = state();
        let words = before[0].split_whitespace();
        for device in words.filter(|word| word.starts_with("fly")) {
            ip(&["link", "set", device, "down"]);
        }
        ip(&["-4", "addr", "flush", "to", &format!("{}/24", addr.ip())]);
        run("nft", &["flush", "ruleset"]);
        eventually("routes and addresses are back", async || {
            (state() == before).then_some(())
        })
        .await;
        assert!(run("nft", &["list", "ruleset"]).contains("chain to_job"));
        TcpStream::connect(addr).unwrap();
        assert_eq!(host.cell.log(&stranger).await, ["out"]);
        host.end().await;
    });
}

#[test]
fn jobs_keep_their_network_when_the_daemon_restarts_with_a_poor_store() {
    on_a_machine(async |oci, _| {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let mut one = Machine::start(&oci, &store, "one").await;
        let two = Machine::start(&oci, &store, "two").await;
        let job = one.cell.place(of("shop", server(80))).await;
        let addr = one.address(&job).await;
        let sibling = two.cell.place(of("shop", visitor(addr))).await;
        two.cell.until_logged(&sibling, "in").await;
        let subnets = async || {
            let entries = list_all(&*store, &NetworkKey::subnets()).await.unwrap();
            entries.into_iter().map(|it| it.key).collect::<Vec<_>>()
        };
        let before = (subnets().await, two.cell.log(&sibling).await);

        drop(one.cell.host.take());
        one.restart(&oci, &Poor::over(&store)).await;
        // A new job starts only under the new daemon's rules.
        let other = one.cell.place(of("shop", visitor(addr))).await;
        one.cell.until_logged(&other, "in").await;
        let last = two.cell.place(of("shop", visitor(addr))).await;
        two.cell.until_logged(&last, "in").await;
        assert_eq!((subnets().await, two.cell.log(&sibling).await), before);
        one.end().await;
        two.end().await;
    });
}

#[test]
fn a_host_whose_subnet_another_has_taken_ends_and_then_gives_its_jobs_new_addresses() {
    on_a_machine(async |oci, _| {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let mut one = Machine::start(&oci, &store, "one").await;
        let job = one.cell.place(of("shop", server(80))).await;
        let other = one.cell.place(of("shop", server(80))).await;
        let old = one.address(&job).await;
        one.address(&other).await;

        let subnets = list_all(&*store, &NetworkKey::subnets()).await.unwrap();
        let taken = store.put(&subnets[0].key, r#"{"host":"two"}"#.into(), Condition::Any);
        taken.await.unwrap();
        store.revoke(subnets[0].lease.unwrap()).await.unwrap();
        // The host renews its lease whenever its jobs change.
        one.cell.stop(&other).await;
        let failed = tokio::time::timeout(fixture::DEADLINE, one.cell.host().failed()).await;
        let error = failed.expect("the host ends").to_string();
        assert!(error.contains("another host has taken"), "{error}");

        drop(one.cell.host.take());
        one.restart(&oci, &store).await;
        let moved = one.cell.until(&job, "up at a new address", |status| {
            status.phase == Phase::Up && status.addr != Some(old.ip())
        });
        let new = SocketAddr::new(moved.await.addr.unwrap(), old.port());
        eventually("the job listens", async || TcpStream::connect(new).ok()).await;
        one.end().await;
    });
}

#[test]
fn a_job_of_a_lost_subnet_holds_no_port_of_the_host() {
    on_a_machine(async |_, _| {
        let dir = tempfile::tempdir().unwrap();
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let id = HostId::parse("one").unwrap();
        let network = network(&id, dir.path(), &store).await.unwrap();
        let mut addrs = [[10, 213, 0, 2], [10, 213, 1, 2]]
            .into_iter()
            .map(IpAddr::from);
        let lost = Endpoint {
            addr: addrs.find(|addr| network.has_lost(*addr)).unwrap(),
            ports: vec![80],
            namespace: None,
            name_server: None,
        };
        let job = |id: &str, spec| fixture::job(&JobId::parse(id).unwrap(), spec);
        network.restore(&job("shop", server(80)), &lost);

        let mut router = server(80);
        router.partition = Partition::System;
        router.ports[0].port = Some(80);
        network.attach(&job("router", router)).await.unwrap();
    });
}

/// A store that loses the answer to the first commit, and whose watches of the namespaces begin late.
#[derive(Debug)]
struct Poor {
    inner: Arc<dyn Backend>,
    has_lost: AtomicBool,
}

impl Poor {
    fn over(inner: &Arc<dyn Backend>) -> Arc<dyn Backend> {
        Arc::new(Self {
            inner: Arc::clone(inner),
            has_lost: AtomicBool::new(false),
        })
    }
}

#[async_trait]
impl Backend for Poor {
    fn name(&self) -> &'static str {
        "poor"
    }
    fn limits(&self) -> Limits {
        self.inner.limits()
    }
    async fn get(&self, key: &Key) -> Result<Option<Entry>, StoreError> {
        self.inner.get(key).await
    }
    async fn list(&self, prefix: &Prefix, options: ListOptions) -> Result<Page, StoreError> {
        self.inner.list(prefix, options).await
    }
    async fn commit(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Revision, StoreError> {
        let committed = self.inner.commit(compares, ops).await;
        match self.has_lost.swap(true, Ordering::SeqCst) {
            true => committed,
            false => Err(StoreError::Unknown {
                operation: "commit",
                after: Duration::ZERO,
            }),
        }
    }
    async fn grant(&self, ttl: Duration) -> Result<Lease, StoreError> {
        self.inner.grant(ttl).await
    }
    async fn keep_alive(&self, lease: LeaseId) -> Result<(), StoreError> {
        self.inner.keep_alive(lease).await
    }
    async fn revoke(&self, lease: LeaseId) -> Result<(), StoreError> {
        self.inner.revoke(lease).await
    }
    fn watch_pages(
        &self,
        prefix: &Prefix,
        after: Option<Revision>,
    ) -> BoxStream<'static, Result<WatchEvent, StoreError>> {
        let is_late = *prefix == NetworkKey::namespaces();
        let events = self.inner.watch_pages(prefix, after);
        let late = tokio::time::sleep(Duration::from_secs(is_late.into()));
        late.map(|()| events).flatten_stream().boxed()
    }
}
