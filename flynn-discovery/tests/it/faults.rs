//! Real stores stay linearizable while their members are killed and cut off from each other.
//!
//! A store of your own: implement [`Store`], in some 30 lines.

mod etcd;
mod lock;
mod network;
mod raft;
#[cfg(feature = "tls")]
mod strangers;
mod zookeeper;

use std::{path::Path, process::Command, sync::Arc, time::Duration};

use async_trait::async_trait;
use flynn_discovery::{
    Backend, Result,
    conformance::faults::{Cluster, stays_linearizable},
};
use tempfile::TempDir;
use tokio::sync::Mutex;

use self::network::{Host, Network};
use crate::server::Server;

/// A store whose members are processes.
#[async_trait]
trait Store: Send + Sync {
    /// The program of a member and its arguments. It keeps its data in `dir`.
    fn command(&self, hosts: &[Host], member: usize, dir: &Path) -> Vec<String>;

    /// A client of the member on this host.
    async fn connect(&self, host: &Host) -> Result<Arc<dyn Backend>>;
}

/// Three members of a store, each on a host of its own.
struct Servers<'a, S> {
    store: S,
    network: &'a Network,
    running: [Mutex<Option<Server>>; 3],
    dir: TempDir,
}

#[async_trait]
impl<S: Store> Cluster for Servers<'_, S> {
    fn members(&self) -> usize {
        self.running.len()
    }

    async fn connect(&self, member: usize) -> Result<Arc<dyn Backend>> {
        self.store.connect(&self.network.hosts[member]).await
    }

    async fn kill(&self, member: usize) {
        *self.running[member].lock().await = None;
    }

    async fn restart(&self, member: usize) {
        let dir = self.dir.path().join(member.to_string());
        std::fs::create_dir_all(&dir).unwrap();
        let hosts = &self.network.hosts;
        let command = self.store.command(hosts, member, &dir);
        let start = || {
            let output = tempfile::tempdir()?.keep();
            Server::start(&output, &command[0], &command[1..])
        };
        let server = self.network.on_host(member, start).unwrap();
        *self.running[member].lock().await = Some(server);
    }

    async fn cut(&self, member: usize) -> bool {
        self.network.cut(member)
    }

    async fn heal(&self, member: usize) {
        self.network.heal(member);
    }
}

/// Some seconds of faults, or minutes with `FLYNN_SOAK`.
fn test<S: Store>(name: &str, store: S) {
    let time = match std::env::var_os("FLYNN_SOAK") {
        Some(_) => Duration::from_secs(180),
        None => Duration::from_secs(6),
    };
    let network = Network::start(3);
    let servers = Servers {
        store,
        network: &network,
        running: Default::default(),
        dir: tempfile::tempdir().unwrap(),
    };
    let report = network.block_on(async {
        for member in 0..servers.members() {
            servers.restart(member).await;
        }
        stays_linearizable(&servers, time).await
    });
    eprintln!("{name}: {report}");
}

fn is_etcd_installed() -> bool {
    let etcd = Command::new("etcd").arg("--version").output();
    is_installed("etcd", etcd.is_ok())
}

/// Says aloud what is missing, and fails if it is required.
fn is_installed(store: &str, is_installed: bool) -> bool {
    if !is_installed {
        let required = std::env::var("FLYNN_TEST_REQUIRE").unwrap_or_default();
        let is_required = required.split(',').any(|name| name == store);
        assert!(!is_required, "{store} is not installed");
        eprintln!("skipped: {store} is not installed");
    }
    is_installed
}
