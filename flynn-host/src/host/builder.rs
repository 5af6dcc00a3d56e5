//! How a host is described, checked and started.

use std::{
    collections::{BTreeMap, HashMap},
    fs::{self, File, TryLockError},
    net::IpAddr,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use flynn_discovery::Registry;
use flynn_sched::{HostId, HostLink, JobId, Resources};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::{Instant, sleep},
};
use uuid::Uuid;

use super::{
    Callers, Host, HostHandle, callers, disk,
    draining::Draining,
    instance,
    machine::{Machine, SecretEnv, SystemEnv, make_dir, open_to_jobs},
    membership, outage,
    reporter::Reports,
    shell::{Shell, write_notes},
};
use crate::{
    Error, Result,
    clock::wall_ms,
    image::{ArtifactStore, FileSource},
    journal::{FileJournal, Journal},
    log::{FileLogs, LogSink},
    network::{self, HostNetwork, Network},
    runtime::{ContainerRuntime, ContainerState},
    supervisor::{Options, Supervisor, Survivor},
    volume::Volumes,
};

/// Describes a host. [`id`](Self::id), [`link`](Self::link) and [`data_dir`](Self::data_dir) are mandatory.
#[derive(Debug)]
#[must_use]
pub struct HostBuilder {
    runtime: Arc<dyn ContainerRuntime>,
    id: Option<String>,
    link: Option<Arc<dyn HostLink>>,
    data_dir: Option<PathBuf>,
    registry: Option<Registry>,
    callers: Option<Arc<dyn Callers>>,
    addr: IpAddr,
    api_url: String,
    release: String,
    capacity: Option<Resources>,
    tags: BTreeMap<String, String>,
    zone: Option<String>,
    attributes: BTreeMap<String, String>,
    images: Option<ArtifactStore>,
    logs: Option<Arc<dyn LogSink>>,
    journal: Option<Arc<dyn Journal>>,
    ports: Option<RangeInclusive<u16>>,
    network: Option<Arc<dyn Network>>,
    path: String,
    system_env: Option<Arc<dyn SystemEnv>>,
    secret_env: Option<Arc<dyn SecretEnv>>,
    options: Options,
}

impl HostBuilder {
    /// The default `PATH` of jobs.
    pub const DEFAULT_PATH: &'static str =
        "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

    pub(super) fn new(runtime: Arc<dyn ContainerRuntime>) -> Self {
        Self {
            runtime,
            id: None,
            link: None,
            data_dir: None,
            registry: None,
            callers: None,
            addr: IpAddr::from([127, 0, 0, 1]),
            api_url: String::new(),
            release: String::new(),
            capacity: None,
            tags: BTreeMap::new(),
            zone: None,
            attributes: BTreeMap::new(),
            images: None,
            logs: None,
            journal: None,
            ports: None,
            network: None,
            path: Self::DEFAULT_PATH.to_owned(),
            system_env: None,
            secret_env: None,
            options: Options::default(),
        }
    }

    /// Its identity in the cell.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// The cell.
    pub fn link(mut self, link: impl HostLink) -> Self {
        self.link = Some(Arc::new(link));
        self
    }

    /// Where everything is kept. One daemon works in a directory at a time.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(dir.into());
        self
    }

    /// Registers the jobs' services in this registry; without one they are not registered. A host with an API also registers itself as
    /// an instance of `flynn-host`, with the attributes `zone`, `free_cpu_millis` and `free_memory_bytes`.
    pub fn registry(mut self, registry: Registry) -> Self {
        self.registry = Some(registry);
        self
    }

    /// The address that jobs are reached at; default 127.0.0.1.
    pub fn with_addr(mut self, addr: IpAddr) -> Self {
        self.addr = addr;
        self
    }

    /// The URL of the host API, which the cell publishes.
    pub fn with_api_url(mut self, url: impl Into<String>) -> Self {
        self.api_url = url.into();
        self
    }

    /// The daemon's release, which the cell publishes.
    pub fn with_release(mut self, release: impl Into<String>) -> Self {
        self.release = release.into();
        self
    }

    /// The resources that jobs may request; default: [those of the machine](detect_capacity).
    pub fn with_capacity(mut self, capacity: Resources) -> Self {
        self.capacity = Some(capacity);
        self
    }

    /// Labels that constraints refer to.
    pub fn with_tags(mut self, tags: BTreeMap<String, String>) -> Self {
        self.tags = tags;
        self
    }

    /// The failure domain it stands in.
    pub fn with_zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// Adds an attribute to the host's instance in discovery.
    pub fn with_attribute(mut self, name: &str, value: &str) -> Self {
        self.attributes.insert(name.to_owned(), value.to_owned());
        self
    }

    /// The store of jobs' artifacts. Default: an [`ArtifactStore`] below the data directory that accepts `file:` URIs, so anyone who can
    /// place a job can read this machine's files.
    pub fn with_images(mut self, images: ArtifactStore) -> Self {
        self.images = Some(images);
        self
    }

    /// Where jobs' output is kept; default: files below the data directory.
    pub fn with_logs(mut self, logs: impl LogSink) -> Self {
        self.logs = Some(Arc::new(logs));
        self
    }

    /// Where it remembers its jobs; default: a file below the data directory.
    pub fn with_journal(mut self, journal: impl Journal) -> Self {
        self.journal = Some(Arc::new(journal));
        self
    }

    /// The ports that jobs are given; default [`network::default_range`]. Hosts on one machine should have ranges
    /// of their own.
    pub fn with_ports(mut self, ports: RangeInclusive<u16>) -> Self {
        self.ports = Some(ports);
        self
    }

    /// Where jobs are reached; default: at the host's address, on ports of their own.
    pub fn with_network(mut self, network: impl Network) -> Self {
        self.network = Some(Arc::new(network));
        self
    }

    /// The `PATH` of jobs; default [`DEFAULT_PATH`](Self::DEFAULT_PATH).
    pub fn with_path(mut self, path: impl Into<String>) -> Self {
        self.path = path.into();
        self
    }

    /// Variables that only jobs of [`Partition::System`](flynn_sched::spec::Partition::System) are given.
    pub fn with_system_env(mut self, env: impl SystemEnv) -> Self {
        self.system_env = Some(Arc::new(env));
        self
    }

    /// Unseals the secret variables of jobs. Default: jobs get their variables as their specs have them.
    pub fn with_secret_env(mut self, env: impl SecretEnv) -> Self {
        self.secret_env = Some(Arc::new(env));
        self
    }

    /// How long a job may take to stop after SIGTERM, unless its spec says otherwise; default 30 s.
    pub fn with_stop_grace(mut self, grace: Duration) -> Self {
        self.options.stop_grace = grace;
        self
    }

    /// Makes a stopping job wait for its callers, at most 10 s. Default: no wait.
    pub fn with_callers(mut self, callers: impl Callers) -> Self {
        self.callers = Some(Arc::new(callers));
        self.options.leave_timeout += callers::TIMEOUT;
        self
    }

    /// How long a job that is to stop goes on after it was taken out of discovery; default 1 s.
    pub fn with_drain_delay(mut self, delay: Duration) -> Self {
        self.options.drain_delay = delay;
        self
    }

    /// How many jobs that are over are remembered, with their logs; default 100.
    pub fn with_past_jobs(mut self, jobs: usize) -> Self {
        self.options.past_jobs = jobs;
        self
    }

    /// Adopts the jobs of the previous daemon and starts the host. The host joins the cell in the background: see [`Host::joined`].
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] names what is missing or wrong; [`Error::DirTaken`] when another daemon works in the data
    /// directory; [`Error::File`] when it cannot be read or written.
    pub async fn start(self) -> Result<Host> {
        let id = HostId::parse(required(self.id, "id")?)?;
        let link = required(self.link, "link")?;
        let dir = required(self.data_dir, "data_dir")?;
        let default_ports = || network::default_range(self.addr);
        let ports = self.ports.unwrap_or_else(default_ports);
        if ports.is_empty() {
            return Err(Error::invalid("ports", "the range is empty"));
        }
        let dir = std::path::absolute(&dir).map_err(|e| Error::file("find", dir, e))?;
        make_dir(&dir, 0o700)?;
        let lock = lock(&dir).await?;
        let jobs_dir = dir.join("jobs");
        make_dir(&jobs_dir, 0o711)?;
        // Jobs without containers then run as other users, and need a path to their files.
        if !self.runtime.has_own_files() && rustix::process::geteuid().is_root() {
            open_to_jobs(&dir).map_err(|e| Error::file("set modes in", &dir, e))?;
        }
        let journal = self
            .journal
            .unwrap_or_else(|| Arc::new(FileJournal::new(dir.join("journal"))));
        let machine = Arc::new(Machine {
            runtime: self.runtime,
            images: self.images.unwrap_or_else(|| {
                ArtifactStore::new(dir.join("artifacts")).with_source("file", FileSource)
            }),
            volumes: Volumes::new(dir.join("volumes")),
            logs: self
                .logs
                .unwrap_or_else(|| Arc::new(FileLogs::new(dir.join("logs")))),
            registry: self.registry,
            callers: self.callers,
            network: self
                .network
                .unwrap_or_else(|| Arc::new(HostNetwork::new(self.addr, ports, id.as_str()))),
            addr: self.addr.to_string(),
            id: id.clone(),
            zone: self.zone.clone(),
            path: self.path,
            system_env: self.system_env,
            secret_env: self.secret_env,
            draining: Draining::open(&dir)?,
            shortage: watch::Sender::new(disk::shortage(&dir, None)),
            growth: Mutex::default(),
            jobs_dir,
        });
        let survivors = survivors(&machine, self.addr, &*journal).await?;
        remove_leftovers(&machine, &survivors, self.options.past_jobs).await;

        let host = flynn_sched::Host {
            addr: machine.addr.clone(),
            api_url: self.api_url,
            release: self.release,
            began_ms: Some(wall_ms()),
            tags: self.tags,
            zone: self.zone,
            max_jobs: machine.network.max_jobs(),
            refuses_images: !machine.runtime.runs_images(),
            incarnation: Uuid::new_v4().as_u64_pair().0,
            ..flynn_sched::Host::new(id.clone(), self.capacity.unwrap_or_else(detect_capacity))
        };
        let (event_sender, events) = mpsc::channel(EVENTS);
        let (shutdown, shutdown_requests) = mpsc::channel(1);
        let (jobs, watched_jobs) = watch::channel(Arc::default());
        let seen = watched_jobs.clone();
        machine.images.spare(move || disk::needed_artifacts(&seen));
        let (failed, failure) = watch::channel(None);
        let (joined, is_joined) = watch::channel(false);
        let (leave, told_to_leave) = oneshot::channel();
        let (notes, received_notes) = mpsc::channel(NOTES);
        let reports = Arc::new(Reports::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&reports).run(id, Arc::clone(&link)));
        tasks.spawn(write_notes(Arc::clone(&machine), received_notes));
        let shared = Arc::clone(&machine);
        tasks.spawn(async move { shared.images.remove_old_trees().await });
        // A host without an API has no address to register.
        if let Some(registry) = machine
            .registry
            .clone()
            .filter(|_| !host.api_url.is_empty())
        {
            let jobs = watched_jobs.clone();
            tasks.spawn(instance::run(
                registry,
                host.clone(),
                self.attributes,
                jobs,
                is_joined.clone(),
            ));
        }
        let (found_outage, watched_outage) = watch::channel(None);
        tasks.spawn(outage::watch(Arc::clone(&machine.runtime), found_outage));
        let (found_hang, watched_hang) = watch::channel(None);
        tasks.spawn(outage::watch_disk(dir.clone(), found_hang));
        let stay = membership::run(
            host,
            link,
            event_sender.clone(),
            membership::Conditions {
                drain: machine.draining.watch(),
                shortage: machine.shortage.subscribe(),
                hang: watched_hang,
                outage: watched_outage,
                silent_peers: machine.network.silent_peers(),
            },
            joined,
            told_to_leave,
        );
        let (broken, disk_faults) = mpsc::channel(1);
        tasks.spawn(disk::watch(
            dir,
            Arc::clone(&machine),
            watched_jobs.clone(),
            event_sender.clone(),
            broken,
        ));
        let shell = Shell {
            supervisor: Supervisor::new(self.options.clone()),
            stop_margin: self.options.drain_delay + self.options.leave_timeout + STOP_SLACK,
            link: tokio::spawn(stay),
            leave: Some(leave),
            failure: failed,
            disk_faults,
            machine: Arc::clone(&machine),
            journal,
            reports,
            events,
            event_sender: event_sender.clone(),
            shutdown: shutdown_requests,
            jobs,
            notes,
            registrars: HashMap::new(),
            checks: HashMap::new(),
            tasks,
            began: Instant::now(),
            _lock: lock,
        };
        Ok(Host {
            handle: HostHandle {
                machine,
                events: event_sender,
                jobs: watched_jobs,
            },
            shutdown,
            shell: tokio::spawn(shell.run(survivors)),
            failure,
            is_joined,
        })
    }
}

/// The machine's processors and memory. The disk counts as unlimited.
#[must_use]
pub fn detect_capacity() -> Resources {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let memory_kib: u64 = fs::read_to_string("/proc/meminfo")
        .unwrap_or_default()
        .lines()
        .find_map(|line| {
            let rest = line.strip_prefix("MemTotal:")?;
            rest.trim().trim_end_matches("kB").trim().parse().ok()
        })
        .unwrap_or(0);
    Resources {
        cpu_millis: processors as u64 * 1000,
        memory_bytes: memory_kib * 1024,
        disk_bytes: u64::from(u32::MAX) << 20,
    }
}

fn required<T>(value: Option<T>, what: &str) -> Result<T> {
    value.ok_or_else(|| Error::invalid(what, "a host cannot do without it"))
}

/// Takes the data directory. A daemon that was just told to end may still hold it for a moment.
async fn lock(dir: &Path) -> Result<File> {
    let path = dir.join(disk::LOCK);
    let file = File::create(&path).map_err(|e| Error::file("create", &path, e))?;
    for _ in 0..LOCK_TRIES {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => sleep(Duration::from_millis(50)).await,
            Err(TryLockError::Error(e)) => return Err(Error::file("lock", path, e)),
        }
    }
    Err(Error::DirTaken {
        dir: dir.to_owned(),
    })
}

/// The jobs that the journal and the runtime know from before the restart.
async fn survivors(
    machine: &Machine,
    addr: IpAddr,
    journal: &dyn Journal,
) -> Result<Vec<Survivor>> {
    let mut survivors: BTreeMap<JobId, Survivor> = BTreeMap::new();
    for mut record in journal.load().await? {
        // Earlier releases did not write it down: all jobs had the host's.
        record.status.addr.get_or_insert(addr);
        let id = record.job.id.clone();
        survivors.insert(
            id.clone(),
            Survivor {
                id,
                record: Some(record),
                container: None,
            },
        );
    }
    for container in machine.runtime.list().await? {
        let survivor = survivors
            .entry(container.id.clone())
            .or_insert_with(|| Survivor {
                id: container.id.clone(),
                record: None,
                container: None,
            });
        let had = survivor.record.as_ref().and_then(|it| it.status.addr);
        // The job must not be registered at that address. The supervisor deletes the container of a job that seems to have none.
        let is_lost = matches!(container.state, ContainerState::Running(_))
            && had.is_some_and(|addr| machine.network.has_lost(addr));
        survivor.container = (!is_lost).then_some(container.state);
    }
    Ok(survivors.into_values().collect())
}

/// Removes logs and files that no known job needs. Failures are retried at the next start.
async fn remove_leftovers(machine: &Machine, survivors: &[Survivor], past_jobs: usize) {
    // Jobs unpack their trees anew after a reboot. The old ones may go in the background only if the disk has room for both.
    match disk::used_percent(machine.jobs_dir.clone()).await {
        Some(..=ROOMY_PERCENT) => machine.images.remove_unfinished().await,
        _ => machine.images.clear_up().await,
    }
    let is_known = |id: &JobId| survivors.iter().any(|s| s.id == *id);
    if let Ok(mut logs) = machine.logs.jobs().await {
        logs.retain(|id| !is_known(id));
        let surplus = logs.len().saturating_sub(past_jobs);
        for id in &logs[..surplus] {
            let _ = machine.logs.remove(id).await;
        }
    }
    for entry in fs::read_dir(&machine.jobs_dir)
        .into_iter()
        .flatten()
        .flatten()
    {
        let name = entry.file_name().into_string().unwrap_or_default();
        if let Ok(id) = JobId::parse(name)
            && !is_known(&id)
        {
            let _ = machine.delete(&id).await;
        }
    }
}

/// Events on their way to the supervisor.
const EVENTS: usize = 1024;
/// Lines on their way to jobs' logs.
const NOTES: usize = 1024;
/// Together five seconds.
const LOCK_TRIES: u32 = 100;
const STOP_SLACK: Duration = Duration::from_secs(10);
/// A disk that is at most this full has room for a second copy of all that it holds.
const ROOMY_PERCENT: u64 = 45;
