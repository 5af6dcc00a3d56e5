//! The rights of each role on the internal APIs and in the store. Everything else is refused.

#[cfg(test)]
pub(crate) mod tests;

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, OnceLock},
    time::Duration,
};

use flynn_controller::secret;
use flynn_discovery::{
    Identity, Instance, ServiceConfig,
    backend::{Access, Claim, Key, Op},
    http::{Policy, Right},
};
use flynn_host::{blob::RegistryPeers, network::AddressRange};
use flynn_sched::{
    Cluster as _, ClusterState, HostId, Job,
    remote::{DiscoveryCluster, log_drain::LogDrain, network::NetworkKey},
};
use futures::StreamExt as _;
use tokio::{sync::watch, time::sleep};

use crate::identity::{OPERATOR, registrant};

/// The rights of every role.
#[derive(Clone)]
pub(crate) struct Roles {
    cell: DiscoveryCluster,
    /// The cell as it was last seen. It is followed from the first question on: most hosts are never asked.
    seen: Arc<OnceLock<watch::Receiver<Option<Arc<ClusterState>>>>>,
    /// The range of jobs' own addresses, if jobs have any.
    range: Arc<OnceLock<AddressRange>>,
}

/// Jobs have secrets in their environments.
impl fmt::Debug for Roles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Roles")
    }
}

/// What a role may do, and the keys of the store that it may read and write. `{host}` is the host it is on. `{hash}` is one key that
/// the caller must name: it cannot list them, and learns a hash only from a record that it may read. `{id}` is any letters and digits.
struct Role {
    rights: &'static [Right],
    reads: &'static [&'static str],
    writes: &'static [&'static str],
}

fn role(name: &str) -> Role {
    match name {
        Identity::HOST => Role {
            rights: &[
                Right::Discover,
                Right::Store,
                Right::Join,
                Right::Certify,
                Right::ReadBlobs,
                Right::WriteBlobs,
            ],
            reads: &[
                "blobs/",
                "cell/",
                "drains/",
                "identity/hosts/",
                "network/",
                "router/routes/",
                "services/",
            ],
            writes: WRITTEN_BY_HOSTS,
        },
        Identity::WORKER => Role {
            rights: &[Right::Discover, Right::Store, Right::ReadBlobs],
            reads: &[
                "cell/hosts/{host}",
                "cell/jobs/{host}/",
                "cell/seq/",
                "cell/specs/{hash}",
                "cell/status/{host}/",
                "cell/workers/",
                "drains/cluster/",
                "identity/hosts/",
                "network/",
                "services/",
            ],
            writes: WRITTEN_BY_HOSTS,
        },
        "controller" => Role {
            rights: &[
                Right::Discover,
                Right::Store,
                Right::Observe,
                Right::Control,
            ],
            reads: &[
                "cell/",
                "controller/",
                "drains/",
                "identity/hosts/",
                "network/",
                "router/",
                "secrets/",
                "services/",
            ],
            writes: WRITTEN_BY_CONTROLLERS,
        },
        "scheduler" => Role {
            rights: &[Right::Discover, Right::Store],
            reads: &["cell/", "identity/hosts/"],
            writes: &["cell/"],
        },
        "router" => Role {
            rights: &[Right::Discover, Right::Store],
            // Not `router/acme/`: only controllers need the ACME account and its orders.
            reads: &[
                "identity/hosts/",
                "router/challenges/",
                "router/keys/",
                "router/routes/",
                "services/",
            ],
            writes: &[],
        },
        "receive" => Role {
            rights: &[
                Right::Discover,
                Right::Store,
                Right::ReadBlobs,
                Right::WriteBlobs,
            ],
            reads: &["blobs/capabilities", "identity/hosts/", "services/"],
            writes: &["blobs/capabilities"],
        },
        "datastores" => Role {
            rights: &[
                Right::Discover,
                Right::Store,
                Right::ReadBlobs,
                Right::WriteBlobs,
            ],
            reads: &[
                "cell/hosts/",
                "cell/workers/",
                "datastores/",
                "identity/hosts/",
                "locks/databases/",
                "services/",
            ],
            writes: &[
                "datastores/",
                "locks/databases/",
                "services/mariadb/",
                "services/mongodb/",
                "services/postgres/",
                "services/redis-db{id}/",
            ],
        },
        _ => Role {
            rights: &[],
            reads: &[],
            writes: &[],
        },
    }
}

const WRITTEN_BY_CONTROLLERS: &[&str] = &[
    "cell/",
    "controller/",
    "drains/",
    "network/",
    "router/",
    "secrets/",
    "services/",
];

const WRITTEN_BY_HOSTS: &[&str] = &[
    "cell/hosts/{host}",
    "cell/known/{host}",
    "cell/status/{host}/",
];

impl Roles {
    pub(crate) fn new(cell: DiscoveryCluster) -> Self {
        let (seen, range) = (Arc::default(), Arc::default());
        Self { cell, seen, range }
    }

    /// The jobs of the cell have addresses of this range.
    pub(crate) fn know_jobs(&self, range: AddressRange) {
        self.range.get_or_init(|| range);
    }

    fn state(&self) -> Option<Arc<ClusterState>> {
        let seen = self.seen.get_or_init(|| {
            let (seen, states) = watch::channel(None);
            let cell = self.cell.clone();
            tokio::spawn(async move {
                while !seen.is_closed() {
                    let mut states = cell.watch();
                    while let Some(Ok(state)) = states.next().await {
                        seen.send_replace(Some(state));
                    }
                    sleep(Duration::from_secs(1)).await;
                }
            });
            states
        });
        seen.borrow().clone()
    }

    /// The jobs on a host. Our copy of the cell may lag: a caller that is refused for a new job retries.
    fn jobs_on(&self, host: &str) -> Vec<Arc<Job>> {
        let (Ok(host), Some(state)) = (HostId::parse(host), self.state()) else {
            return Vec::new();
        };
        state.jobs_on(&host).cloned().collect()
    }

    /// May the host write or delete this: its subnet and the addresses of its jobs, for which it also needs the
    /// [claim](Policy::claim), its own registration, and those of its jobs?
    fn is_of_host(&self, host: &str, access: Access, key: &str) -> bool {
        match Key::parse(key).ok().as_ref().and_then(NetworkKey::parse) {
            // Only a subnet's first address: with any other, a host could take a second key for another host's subnet.
            Some(NetworkKey::Subnet(addr)) => {
                let is_in_range = self.range.get().is_none_or(|it| it.contains(addr.into()));
                is_in_range && addr == first_of_subnet(addr)
            }
            // It deletes an address after the job is gone.
            Some(NetworkKey::Job(..)) if access == Access::Delete => true,
            Some(NetworkKey::Job(namespace, _)) => {
                let jobs = self.jobs_on(host);
                jobs.iter().any(|job| job.spec.namespace == namespace)
            }
            _ => self.is_registration(host, key),
        }
    }

    /// Are these the log drains of an app that has a job on the host?
    fn is_drain_for(&self, host: &str, keys: &str) -> bool {
        let is_for =
            |job: &Arc<Job>| keys.starts_with(LogDrain::of(Some(&job.spec.namespace)).as_str());
        keys.starts_with(LogDrain::all().as_str()) && self.jobs_on(host).iter().any(is_for)
    }

    /// Is this the key of a secret variable that a job on the host has?
    fn is_key_for(&self, host: &str, key: &str) -> bool {
        let Some(owner) = key.strip_prefix("secrets/") else {
            return false;
        };
        let jobs = self.jobs_on(host);
        let mut values = jobs.iter().flat_map(|job| job.spec.env.values());
        values.any(|value| secret::owner(value) == Some(owner))
    }

    fn is_registration(&self, host: &str, key: &str) -> bool {
        let Some((service, rest)) = key
            .strip_prefix("services/")
            .and_then(|key| key.split_once('/'))
        else {
            return false;
        };
        let instance = rest.strip_prefix("instances/");
        if service == "flynn-host" {
            return instance == Some(host) || rest == "config";
        }
        let jobs = self.jobs_on(host);
        let mut ports = jobs.iter().flat_map(|job| {
            let ports = job.spec.ports.iter().enumerate();
            ports.map(move |(index, port)| (job, index, port))
        });
        ports.any(|(job, index, port)| {
            let is_instance = |name| name == format!("{}-{index}", job.id);
            let has_service = port.service.as_ref().is_some_and(|it| it.name == service);
            has_service && instance.map_or(rest == "config", is_instance)
        })
    }

    /// May a worker register this instance? Only at its own address or in its subnet: routers ask whatever is registered, and reach
    /// addresses that workers must not reach. It must name the worker, so that it can be deleted with its job or the worker.
    fn is_at(&self, worker: &str, key: &Key, instance: &[u8]) -> Claim {
        let is_named = key.as_str().starts_with("services/flynn-host/")
            || registrant(key, instance).is_some_and(|(host, _)| host == worker);
        if !is_named {
            return Claim::Other;
        }
        let instance: Option<Instance> = serde_json::from_slice(instance).ok();
        // Servers would wait for it to take their blobs.
        let instance = instance.filter(|it| !it.attributes.contains_key(RegistryPeers::ATTRIBUTE));
        let addr = instance.and_then(|it| it.addr.parse::<SocketAddr>().ok());
        let Some(addr) = addr.map(|addr| addr.ip()) else {
            return Claim::Other;
        };
        let state = HostId::parse(worker).ok().zip(self.state());
        let own = state.and_then(|(id, state)| state.host(&id)?.host.addr.parse().ok());
        let is_of_job = self.range.get().is_some_and(|range| range.contains(addr));
        match addr {
            _ if own == Some(addr) => Claim::Nothing,
            IpAddr::V4(addr) if is_of_job => {
                Claim::Named(NetworkKey::Subnet(first_of_subnet(addr)).key())
            }
            _ => Claim::Other,
        }
    }
}

impl Policy for Roles {
    fn may(&self, caller: &Identity, right: Right) -> bool {
        caller.role == OPERATOR || role(&caller.role).rights.contains(&right)
    }

    fn may_touch(&self, caller: &Identity, access: Access, keys: &str) -> bool {
        let role = match &*caller.role {
            OPERATOR => return true,
            name => role(name),
        };
        let allowed = match access {
            Access::Read => role.reads,
            _ => role.writes,
        };
        let is_in = |allowed: &&str| {
            let allowed = allowed.replace("{host}", &caller.host);
            if let Some(dir) = allowed.strip_suffix("{hash}") {
                let hash = keys.strip_prefix(dir);
                return hash.is_some_and(|hash| !hash.is_empty() && !hash.contains('/'));
            }
            match allowed.strip_suffix("{id}/") {
                Some(start) => {
                    let id = keys.strip_prefix(start).and_then(|it| it.split_once('/'));
                    id.is_some_and(|(id, _)| id.bytes().all(|it| it.is_ascii_alphanumeric()))
                }
                None if allowed.ends_with('/') => keys.starts_with(&allowed),
                None => keys == allowed,
            }
        };
        allowed.iter().any(is_in)
            || is_daemon(caller)
                && match access {
                    Access::Read => {
                        self.is_drain_for(&caller.host, keys) || self.is_key_for(&caller.host, keys)
                    }
                    _ => self.is_of_host(&caller.host, access, keys),
                }
    }

    fn claim(&self, caller: &Identity, op: &Op) -> Claim {
        if !is_daemon(caller) {
            return Claim::Nothing;
        }
        let value = match op {
            Op::Put { value, .. } => Some(value),
            _ => None,
        };
        if value.is_some_and(|value| value.len() > MAX_RECORD_BYTES) {
            return Claim::Other;
        }
        let key = op.key();
        match NetworkKey::parse(key) {
            // A host can have 65,536 of these for each app.
            Some(NetworkKey::Job(..)) if value.is_some_and(|it| !it.is_empty()) => {
                return Claim::Other;
            }
            Some(NetworkKey::Subnet(addr) | NetworkKey::Job(_, addr)) => {
                return Claim::Named(NetworkKey::Subnet(first_of_subnet(addr)).key());
            }
            _ => {}
        }
        let segments: Vec<&str> = key.as_str().split('/').collect();
        if caller.role == Identity::WORKER && matches!(segments[..], ["services", _, "config"]) {
            return match creates_usual_service(op) {
                true => Claim::Nothing,
                false => Claim::Other,
            };
        }
        if let Some(job) = key.as_str().strip_prefix("cell/status/") {
            // Schedulers take a deleted status for a removed job. They would place another, and never remove this one's record.
            if !matches!(op, Op::Put { lease: None, .. }) {
                return Claim::Other;
            }
            // So a host has no more of them than jobs.
            let job = Key::parse(format!("cell/jobs/{job}"));
            return job.map_or(Claim::Other, Claim::Exists);
        }
        let Some(value) = value else {
            return Claim::Nothing;
        };
        match key.as_str().contains("/instances/") && caller.role == Identity::WORKER {
            true => self.is_at(&caller.host, key, value),
            false => Claim::Nothing,
        }
    }

    fn may_end(&self, caller: &Identity, holder: Option<&Identity>) -> bool {
        match holder {
            _ if caller.role == OPERATOR => true,
            Some(holder) => holder.host == caller.host && holder.role == caller.role,
            // A daemon with a member gets its leases from that member, and renews them at the others while its disk stalls.
            None => caller.role == Identity::HOST,
        }
    }

    fn max_leases(&self, caller: &Identity) -> Option<usize> {
        (caller.role == Identity::WORKER).then_some(MAX_WORKER_LEASES)
    }
}

/// A worker needs a lease for each port that a job registers, and a few for itself.
const MAX_WORKER_LEASES: usize = 4096;

/// The longest record that a host writes: all hosts' are read together.
const MAX_RECORD_BYTES: usize = 16 * 1024;

/// Is this what a host writes when it registers the first instance of a service?
fn creates_usual_service(op: &Op) -> bool {
    let Op::Put {
        value, lease: None, ..
    } = op
    else {
        return false;
    };
    serde_json::from_slice::<ServiceConfig>(value).is_ok_and(|it| it == ServiceConfig::default())
}

fn is_daemon(caller: &Identity) -> bool {
    [Identity::HOST, Identity::WORKER].contains(&&*caller.role)
}

pub(crate) fn first_of_subnet(addr: Ipv4Addr) -> Ipv4Addr {
    let [a, b, c, _] = addr.octets();
    [a, b, c, 0].into()
}
