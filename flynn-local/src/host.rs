//! One host, with threads, a directory and ports of its own.

use std::{
    collections::BTreeMap,
    env,
    fs::Permissions,
    io,
    net::{Ipv4Addr, TcpListener},
    os::unix::fs::PermissionsExt as _,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use flynn_controller::secret::{Keyring, is_sealed};
use flynn_discovery::{Backend, Registry};
use flynn_host::{Host, HostBuilder, HostHandle, host::SecretEnv, journal::MemoryJournal};
use flynn_sched::{DiscoveryCluster, Job, Resources};
use uuid::Uuid;

use crate::{
    error::BoxError,
    helper::{self, Janitor},
    threads::Threads,
};

/// Dropping it is a power cut: the host tells nobody, and its jobs die.
#[derive(Debug)]
pub(crate) struct LocalHost {
    // In the order of their end: a host that still ran would start its jobs again.
    _threads: Threads,
    host: Host,
    _janitor: Janitor,
    _ports: TcpListener,
}

impl LocalHost {
    /// Returns when the host has joined the cell.
    pub(crate) async fn start(id: String, backend: Arc<dyn Backend>) -> Result<Self, BoxError> {
        let ports = reserve_ports()?;
        let reserved = ports.local_addr()?.port();
        // The host sets the mode only of a directory that it creates itself.
        let dir = tempfile::Builder::new()
            .prefix("flynn-local-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()?;
        let janitor = Janitor::start(dir.path())?;
        let dir = dir.keep();
        let threads = Threads::start(&id)?;
        let host = threads.run(async move {
            let path = env::var("PATH").unwrap_or_else(|_| HostBuilder::DEFAULT_PATH.to_owned());
            let host = Host::builder(helper::runtime(&dir))
                .id(id)
                .link(DiscoveryCluster::new(Arc::clone(&backend)).with_lease_ttl(LEASE))
                .data_dir(dir)
                .registry(Registry::new(Arc::clone(&backend)))
                .with_secret_env(Secrets(Keyring::new(backend)))
                .with_journal(MemoryJournal::default())
                .with_capacity(CAPACITY)
                .with_ports(reserved + 1..=reserved + PORTS - 1)
                .with_path(path)
                .with_drain_delay(DRAIN_DELAY)
                .start()
                .await?;
            host.joined().await?;
            Ok(host)
        });
        Ok(Self {
            host: host.await?,
            _threads: threads,
            _janitor: janitor,
            _ports: ports,
        })
    }

    pub(crate) fn handle(&self) -> &HostHandle {
        self.host.handle()
    }
}

/// Reserves a block of ports by listening on its first one. So no two hosts give out the same port, in whichever process they are.
fn reserve_ports() -> io::Result<TcpListener> {
    // Begin anywhere: the ports of a test that has just ended may still have connections.
    let skipped = Uuid::new_v4().as_fields().1 % BLOCKS;
    let ports = (0..BLOCKS).map(|block| FIRST_PORT + (skipped + block) % BLOCKS * PORTS);
    let mut free = ports.filter_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok());
    free.next()
        .ok_or_else(|| io::Error::other("no ports are free for another host"))
}

#[derive(Debug)]
struct Secrets(Keyring);

#[async_trait]
impl SecretEnv for Secrets {
    async fn unseal(&self, job: &Job) -> flynn_host::Result<BTreeMap<String, String>> {
        let mut values = BTreeMap::new();
        for (name, value) in job.spec.env.iter().filter(|(_, value)| is_sealed(value)) {
            let value = self.0.unseal(value).await;
            let value = value.map_err(|error| flynn_host::Error::Invalid {
                what: format!("variable {name}"),
                why: error.to_string(),
            })?;
            values.insert(name.clone(), value);
        }
        Ok(values)
    }
}

/// As on real hosts. A shorter one would end on a busy machine.
const LEASE: Duration = Duration::from_secs(3);
/// The router is in this process, and hears at once that a job leaves.
const DRAIN_DELAY: Duration = Duration::from_millis(100);
/// Not what the machine has: a test must place the same jobs everywhere.
const CAPACITY: Resources = Resources {
    cpu_millis: 64_000,
    memory_bytes: 64 << 30,
    disk_bytes: 1 << 40,
};
/// The blocks end at 32000, below the ports that the kernel gives to outgoing connections.
const FIRST_PORT: u16 = 14_000;
const BLOCKS: u16 = 360;
const PORTS: u16 = 50;
