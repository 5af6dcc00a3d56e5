//! Where jobs are reached: [`Network`].

mod ports;
#[cfg(feature = "process")]
mod routed;

use std::{collections::BTreeSet, fmt, net::IpAddr, ops::RangeInclusive, path::PathBuf};

use async_trait::async_trait;
use flynn_sched::{Job, JobId};
use parking_lot::Mutex;
use tokio::sync::watch;

pub use ports::default_range;
#[cfg(feature = "dial")]
pub(crate) use routed::machine_addrs;
#[cfg(feature = "process")]
pub use routed::{AddressRange, FloatingAddress, OpenPorts, RoutedNetwork};

use self::ports::PortAllocator;
use crate::{Error, Result};

/// Gives jobs their addresses and ports.
#[async_trait]
pub trait Network: fmt::Debug + Send + Sync + 'static {
    /// The job's address and ports: those it has, or new ones. It keeps them until [`detach`](Self::detach), through its
    /// restarts.
    ///
    /// # Errors
    ///
    /// [`Error::PortInUse`], [`Error::NoPortFree`].
    async fn attach(&self, job: &Job) -> Result<Endpoint>;

    /// Reserves the endpoint that a job had before the daemon restarted. Does not wait.
    fn restore(&self, job: &Job, endpoint: &Endpoint);

    /// Signals that all endpoints are restored, so that leftovers of other jobs can be removed. Called after each assignment from the
    /// cell. Does not wait.
    fn settle(&self);

    /// How many jobs of users can have an address, if there is a bound: the cell places no more on the host.
    fn max_jobs(&self) -> Option<u32> {
        None
    }

    /// Takes address and ports back from a job that is gone. Does not wait.
    fn detach(&self, job: &JobId);

    /// Resolves when the jobs' addresses may lead to another host: this host cannot go on then. A dropped call loses nothing.
    async fn failed(&self) -> Error {
        std::future::pending().await
    }

    /// The addresses of the hosts that this one hears nothing from. The host reports them to the cell, for operators.
    fn silent_peers(&self) -> watch::Receiver<BTreeSet<IpAddr>> {
        watch::channel(BTreeSet::new()).1
    }

    /// Has the host lost this address, which a job had before the daemon restarted? Such a job is killed, and counts as lost.
    fn has_lost(&self, _addr: IpAddr) -> bool {
        false
    }
}

/// May a cloud give a machine its credentials at this address? Clouds use link-local addresses, and a few others.
#[must_use]
pub fn is_cloud_metadata(addr: IpAddr) -> bool {
    // The rules of nftables name them, too.
    match addr {
        IpAddr::V4(addr) => addr.is_link_local() || addr.octets() == [100, 100, 100, 200],
        IpAddr::V6(addr) => {
            addr.is_unicast_link_local()
                || matches!(
                    addr.segments(),
                    [0xfd00, 0xec2, ..] | [0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254]
                )
        }
    }
}

/// Where a job is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// Its address.
    pub addr: IpAddr,
    /// Its ports, in the order of [`JobSpec::ports`](flynn_sched::JobSpec::ports).
    pub ports: Vec<u16>,
    /// The network namespace that it runs in; `None`: its host's.
    pub namespace: Option<PathBuf>,
    /// The name server that it asks if it is in a container; `None`: those of its host.
    pub name_server: Option<IpAddr>,
}

/// The host's own network: all jobs have its address, and ports of their own.
#[derive(Debug)]
pub struct HostNetwork {
    addr: IpAddr,
    ports: Mutex<PortAllocator>,
    name_server: Option<IpAddr>,
}

impl HostNetwork {
    /// Gives jobs ports in this range of `addr`. Hosts that share a machine should have ranges of their own; `seed` lets
    /// those that do not begin their search at different places.
    #[must_use]
    pub fn new(addr: IpAddr, ports: RangeInclusive<u16>, seed: &str) -> Self {
        Self {
            addr,
            ports: Mutex::new(PortAllocator::new(addr, ports, seed)),
            name_server: None,
        }
    }

    /// Makes port 53 of the address the name server of jobs in containers. Users' jobs reach that server too, so it must check who asks.
    #[must_use]
    pub fn with_name_server(self) -> Self {
        Self {
            name_server: Some(self.addr),
            ..self
        }
    }

    /// Has jobs listen on another address of the same host. The name server stays where it is.
    #[cfg(feature = "process")]
    fn move_to(&mut self, addr: IpAddr) {
        self.addr = addr;
        self.ports.get_mut().move_to(addr);
    }
}

#[async_trait]
impl Network for HostNetwork {
    async fn attach(&self, job: &Job) -> Result<Endpoint> {
        Ok(Endpoint {
            addr: self.addr,
            ports: self.ports.lock().allocate(&job.id, &job.spec.ports)?,
            namespace: None,
            name_server: self.name_server,
        })
    }

    fn restore(&self, job: &Job, endpoint: &Endpoint) {
        let mut ports = self.ports.lock();
        ports.restore(&job.id, &job.spec.ports, &endpoint.ports);
    }

    fn settle(&self) {}

    fn detach(&self, job: &JobId) {
        self.ports.lock().release(job);
    }
}
