//! Jobs under shims: as plain process groups, or in OCI containers.
//!
//! Each job has a small shim process of its own between the daemon and itself. The daemon may stop, be killed or be
//! replaced: the job keeps running, its output keeps flowing into its log, and its exit status is known afterwards.
//!
//! ```text
//! daemon ── unix socket ──▶ shim (own session, reaper of all descendants) ──▶ job (own process group) ──▶ …
//!                            │ stdout, stderr                                  ▲
//!                            ├──▶ log files                                    │ stdin, signals
//!                            └──▶ attached clients ─────────────────────────────┘
//! ```

mod confine;
mod fairness;
pub(super) mod identity;
mod limits;
mod output;
mod protocol;
mod shared_memory;
pub mod shim;
pub(super) mod usage;

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs::{self, DirBuilder, File},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{DirBuilderExt, MetadataExt},
    },
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use flynn_sched::JobId;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::UnixStream,
    process::Command,
    time::{Instant, sleep, timeout},
};

#[cfg(feature = "docker")]
pub(super) use self::confine::limit_contained;
use self::{
    fairness::Watcher,
    identity::Identity,
    protocol::{
        EXIT, JOB, Keyed, Listening, READY, Reply, Request, Running, SHIM, SOCKET, SPEC, STDERR,
    },
    usage::Processes,
};
use super::{
    AttachOptions, Attachment, Container, ContainerRuntime, ContainerSpec, ContainerState,
    ExitStatus, FIRST_USER, Mount, Oci, Process, Signal, Started, Usage,
    oci::{self, Bundle},
    to_pid,
};
use crate::{BoxError, Error, Result, attach::Attached, error::blocking};

/// Runs jobs as groups of processes, each under a shim.
#[derive(Debug)]
pub struct ProcessRuntime {
    dir: PathBuf,
    shim: Vec<OsString>,
    shared: Vec<PathBuf>,
    oci: Option<Oci>,
    shares_files: bool,
    /// Jobs whose shim is starting. `list` skips them, because they would look lost.
    creating: Mutex<BTreeSet<JobId>>,
    processes: Arc<Mutex<Processes>>,
    _watcher: Watcher,
}

impl ProcessRuntime {
    /// A runtime that keeps its records below `dir`, one directory per job.
    ///
    /// `shim` is the command that runs [`shim::run`] with the arguments that are appended: by custom the embedding
    /// binary itself with a hidden subcommand, or this crate's `flynn-job-shim`. Give its full path: `PATH` is not searched.
    #[must_use]
    pub fn new(dir: impl Into<PathBuf>, shim: Vec<OsString>) -> Self {
        let dir = dir.into();
        Self {
            // Jobs start in other directories.
            dir: std::path::absolute(&dir).unwrap_or(dir),
            shim,
            shared: Vec::new(),
            oci: None,
            shares_files: false,
            creating: Mutex::default(),
            processes: Arc::default(),
            _watcher: Watcher::start(),
        }
    }

    /// Lets jobs without containers read and run these files and directories, besides the system's own.
    #[must_use]
    pub fn with_shared(mut self, shared: Vec<PathBuf>) -> Self {
        self.shared = shared;
        self
    }

    /// Can all jobs without containers read the private files in `dir`? They can without root, below `/etc`, `/opt` or `/usr`.
    #[must_use]
    pub fn exposes(dir: &Path) -> bool {
        !rustix::process::geteuid().is_root() && confine::is_system(dir)
    }

    /// Runs new jobs in containers. Running jobs stay as they are.
    #[must_use]
    pub fn in_containers(mut self, oci: Oci) -> Self {
        self.oci = Some(oci);
        self.shares_files = Oci::can_share_in(&self.dir);
        self
    }

    #[cfg(feature = "docker")]
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn job_dir(&self, id: &JobId) -> PathBuf {
        self.dir.join(id.as_str())
    }

    fn failed(id: &JobId, operation: &'static str, source: impl Into<BoxError>) -> Error {
        Error::Runtime {
            runtime: NAME,
            operation,
            job: id.clone(),
            source: source.into(),
        }
    }

    /// Makes the job's directory, writes the spec, awaits `prepare`, and starts the shim.
    pub(super) async fn create_with(
        &self,
        id: &JobId,
        spec: &ContainerSpec,
        prepare: impl Future<Output = Result<()>> + Send,
    ) -> Result<()> {
        let dir = self.job_dir(id);
        self.creating.lock().insert(id.clone());
        let _created = Created { runtime: self, id };
        let mut builder = DirBuilder::new();
        builder.mode(0o700);
        builder
            .recursive(true)
            .create(&self.dir)
            .map_err(|e| Error::file("create", &self.dir, e))?;
        builder
            .recursive(false)
            .create(&dir)
            .map_err(|e| match e.kind() {
                io::ErrorKind::AlreadyExists => Error::Exists { job: id.clone() },
                _ => Error::file("create", &dir, e),
            })?;
        let started = async {
            // Written first, so that `check_volumes` of concurrent jobs sees this job's volumes.
            protocol::write(&dir, SPEC, spec)
                .map_err(|e| Error::file("write", dir.join(SPEC), e))?;
            let (spec, own) = (spec.clone(), dir.clone());
            blocking(move || check_volumes(&spec, &own)).await?;
            prepare.await?;
            self.start_shim(id, &dir).await
        };
        let started = started.await;
        if started.is_err() {
            let _ = tokio::task::spawn_blocking(move || remove(&dir)).await;
        }
        started
    }

    /// Starts the shim and waits until it listens.
    async fn start_shim(&self, id: &JobId, dir: &Path) -> Result<()> {
        let [program, args @ ..] = self.shim.as_slice() else {
            return Err(Error::Invalid {
                what: "the shim's command".to_owned(),
                why: "it is empty; name a binary that calls shim::run".to_owned(),
            });
        };
        let mut command = Command::new(program);
        command
            .args(args)
            .arg(dir)
            .args(&self.shared)
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let (job, path) = (id.clone(), dir.join(STDERR));
        // `spawn` blocks until the child has had a processor and has loaded its program. On a busy machine, that would hold up
        // the tasks that renew leases and carry the store's heartbeats.
        let mut child = blocking(move || {
            let stderr = File::create(&path).map_err(|e| Error::file("create", &path, e))?;
            let spawned = command.stderr(stderr).spawn();
            spawned.map_err(|e| Self::failed(&job, "start the shim of", e))
        })
        .await?;
        let stdout = child.stdout.take().expect("it was asked for");
        let mut said = String::new();
        let mut reader = BufReader::new(stdout);
        match timeout(TIMEOUT, reader.read_line(&mut said)).await {
            Ok(Ok(_)) if said.trim() == READY => Ok(()),
            Ok(_) => {
                let _ = child.wait().await;
                if said.contains("os error 28") {
                    return Err(Error::DiskFull {
                        dir: self.dir.clone(),
                    });
                }
                let said = if said.is_empty() {
                    "the shim ended at once".to_owned()
                } else {
                    said.trim().to_owned()
                };
                Err(Self::failed(id, "start the shim of", said))
            }
            Err(_) => {
                let _ = child.kill().await;
                Err(Self::failed(
                    id,
                    "start the shim of",
                    "it was not ready in time",
                ))
            }
        }
    }

    /// Asks the shim; `None` if there is none listening.
    async fn ask(&self, id: &JobId, request: Request) -> Result<Option<(Reply, Connection)>> {
        let dir = self.job_dir(id);
        let opened = File::open(&dir).map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => Error::UnknownJob { job: id.clone() },
            _ => Error::file("open", &dir, e),
        })?;
        // The path of a socket is at most 108 bytes; that of its directory by descriptor is always short.
        let path = format!("/proc/self/fd/{}/{SOCKET}", opened.as_raw_fd());
        let Ok(stream) = UnixStream::connect(path).await else {
            return Ok(None);
        };
        let mut connection = BufReader::new(stream);
        let listening: Option<Listening> = protocol::read(&dir, SHIM).ok().flatten();
        let Some(Listening { key, .. }) = listening else {
            return Ok(None);
        };
        let max_wait = match request {
            // A job may run for any time.
            Request::Wait => Duration::MAX,
            _ => TIMEOUT,
        };
        let mut line =
            serde_json::to_vec(&Keyed { key, request }).map_err(|e| Self::failed(id, "ask", e))?;
        line.push(b'\n');
        let mut reply = String::new();
        let exchanged = async {
            connection.get_mut().write_all(&line).await?;
            (&mut connection)
                .take(MAX_REPLY)
                .read_line(&mut reply)
                .await
        };
        match timeout(max_wait, exchanged).await {
            Ok(Ok(count)) if count > 0 => {}
            // A shim that is on its way out hangs up without an answer.
            Ok(_) => return Ok(None),
            Err(_) => {
                let why = format!("its shim did not answer within {} s", max_wait.as_secs());
                return Err(Self::failed(id, "ask", why));
            }
        }
        let reply = serde_json::from_str(&reply).map_err(|e| Self::failed(id, "ask", e))?;
        Ok(Some((reply, connection)))
    }

    fn unexpected(id: &JobId, operation: &'static str, reply: Reply) -> Error {
        match reply {
            Reply::NotRunning => Error::NotRunning { job: id.clone() },
            Reply::Busy => Error::AlreadyAttached { job: id.clone() },
            Reply::Failed { why } => Self::failed(id, operation, why),
            other => Self::failed(id, operation, format!("the shim said {other:?}")),
        }
    }

    /// How the job ended, if nothing of it runs any more. Clears up after a shim that died.
    async fn final_status(&self, id: &JobId) -> Result<Option<ExitStatus>> {
        let dir = self.job_dir(id);
        let job = id.clone();
        blocking(move || {
            final_status(&dir).map_err(|e| match e.kind() {
                io::ErrorKind::NotFound => Error::UnknownJob { job },
                _ => Error::file("read the state in", dir.join(EXIT), e),
            })
        })
        .await
    }
}

#[async_trait]
impl ContainerRuntime for ProcessRuntime {
    fn name(&self) -> &'static str {
        self.oci.as_ref().map_or(NAME, Oci::name)
    }

    fn has_own_files(&self) -> bool {
        self.oci.is_some()
    }

    fn runs_images(&self) -> bool {
        self.oci.as_ref().is_some_and(Oci::runs_images)
    }

    fn shares_files(&self) -> bool {
        self.shares_files
    }

    async fn create(&self, id: &JobId, spec: &ContainerSpec) -> Result<()> {
        let prepare = async {
            tokio::task::spawn_blocking(limits::warm_up_cgroups);
            let (oci, dir) = (self.oci.clone(), self.job_dir(id));
            let (id, spec) = (id.clone(), spec.clone());
            blocking(move || match oci {
                Some(oci) => match oci.prepare(&id, &spec, &dir) {
                    Ok(_) => Ok(()),
                    Err(e) if e.kind() == io::ErrorKind::InvalidInput => Err(Error::Invalid {
                        what: "its image".to_owned(),
                        why: e.to_string(),
                    }),
                    // A volume that is in use comes as an error of ours.
                    Err(e) => Err(e
                        .downcast()
                        .unwrap_or_else(|e| Error::file("prepare a container in", dir, e))),
                },
                None if spec.makes_containers => Err(Error::Invalid {
                    what: "a job that builds images".to_owned(),
                    why: "only hosts with containers run it: set one up with runc or crun"
                        .to_owned(),
                }),
                None if spec.network.is_some() => Err(Error::Invalid {
                    what: "the job's network".to_owned(),
                    why: "only containers can have one of their own".to_owned(),
                }),
                None => confine::prepare(&id, &spec),
            })
            .await
        };
        self.create_with(id, spec, prepare).await
    }

    async fn start(&self, id: &JobId) -> Result<Started> {
        match self.ask(id, Request::Start).await? {
            Some((Reply::Started { started }, _)) => Ok(started),
            Some((Reply::NoCommand { command, why }, _)) => Err(Error::Command { command, why }),
            Some((reply, _)) => Err(Self::unexpected(id, "start", reply)),
            None => Err(Error::NotRunning { job: id.clone() }),
        }
    }

    async fn attach(&self, id: &JobId, options: AttachOptions) -> Result<Attachment> {
        let AttachOptions { stdin, size } = options;
        match self.ask(id, Request::Attach { stdin, size }).await? {
            Some((Reply::Attached { log_end }, connection)) => Ok(Attachment {
                streams: attached(connection),
                log_end,
            }),
            Some((reply, _)) => Err(Self::unexpected(id, "attach to", reply)),
            None => Err(Error::NotRunning { job: id.clone() }),
        }
    }

    async fn exec(
        &self,
        id: &JobId,
        process: &Process,
        options: AttachOptions,
    ) -> Result<Attached> {
        let request = Request::Exec {
            process: process.clone(),
            size: options.size,
        };
        match self.ask(id, request).await? {
            Some((Reply::Attached { .. }, connection)) => Ok(attached(connection)),
            Some((Reply::NoCommand { command, why }, _)) => Err(Error::Command { command, why }),
            Some((reply, _)) => Err(Self::unexpected(id, "run a command in", reply)),
            None => Err(Error::NotRunning { job: id.clone() }),
        }
    }

    async fn kill(&self, id: &JobId, signal: Signal) -> Result<()> {
        let request = Request::Signal {
            signal: signal.number(),
        };
        match self.ask(id, request).await? {
            Some((Reply::Signalled, _)) => Ok(()),
            Some((reply, _)) => Err(Self::unexpected(id, "signal", reply)),
            None => Err(Error::NotRunning { job: id.clone() }),
        }
    }

    async fn wait(&self, id: &JobId) -> Result<ExitStatus> {
        loop {
            if let Some(status) = self.final_status(id).await? {
                return Ok(status);
            }
            if let Some((Reply::Exited { status }, _)) = self.ask(id, Request::Wait).await? {
                return Ok(status);
            }
            // The shim is exiting or has died; its files will show which.
            sleep(POLL).await;
        }
    }

    async fn delete(&self, id: &JobId) -> Result<()> {
        let asked = match self.kill(id, Signal::KILL).await {
            Err(Error::UnknownJob { .. }) => return Ok(()),
            asked => asked,
        };
        let deadline = Instant::now() + if asked.is_ok() { TIMEOUT } else { POLL * 20 };
        // No `timeout` here: a `final_status` that was given up would go on writing into the directory.
        let has_ended = loop {
            match self.final_status(id).await {
                Ok(Some(_)) | Err(Error::UnknownJob { .. }) => break true,
                Ok(None) if Instant::now() < deadline => sleep(POLL).await,
                Ok(None) | Err(_) => break false,
            }
        };
        if !has_ended {
            let dir = self.job_dir(id);
            let _ = tokio::task::spawn_blocking(move || kill_by_force(&dir)).await;
        }
        let dir = self.job_dir(id);
        match tokio::task::spawn_blocking(move || remove(&dir)).await {
            Ok(Err(e)) if e.kind() != io::ErrorKind::NotFound => {
                Err(Self::failed(id, "delete the directory of", e))
            }
            _ => Ok(()),
        }
    }

    async fn usage(&self, id: &JobId) -> Result<Usage> {
        let (dir, job) = (self.job_dir(id), id.clone());
        let processes = Arc::clone(&self.processes);
        blocking(move || match usage::usage(&dir, &processes) {
            Ok(Some(usage)) => Ok(usage),
            Ok(None) => Err(Error::NotRunning { job }),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Err(Error::UnknownJob { job }),
            Err(e) => Err(Error::file("read the state in", dir, e)),
        })
        .await
    }

    async fn list(&self) -> Result<Vec<Container>> {
        let entries = match fs::read_dir(&self.dir) {
            Ok(entries) => entries,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(Error::file("list", &self.dir, e)),
        };
        let mut containers = Vec::new();
        for entry in entries.flatten() {
            let name = entry.file_name().into_string().unwrap_or_default();
            let Ok(id) = JobId::parse(name) else { continue };
            if self.creating.lock().contains(&id) {
                continue;
            }
            let state = match self.final_status(&id).await {
                Ok(Some(status)) => ContainerState::Exited(status),
                Ok(None) => match protocol::read::<Running>(&entry.path(), JOB) {
                    Ok(Some(running)) => ContainerState::Running(running.started),
                    Err(e) if identity::is_shortage(&e) => {
                        return Err(Error::file("read", entry.path().join(JOB), e));
                    }
                    _ => ContainerState::Created,
                },
                Err(Error::UnknownJob { .. }) => continue,
                Err(Error::File { what, path, source }) if identity::is_shortage(&source) => {
                    return Err(Error::File { what, path, source });
                }
                Err(error) => {
                    // The supervisor deletes a created container, and restarts or fails its job. One bad record must not stop the list.
                    tracing::error!(job = %id, %error, "could not read a job's state, taking it for lost");
                    ContainerState::Created
                }
            };
            containers.push(Container { id, state });
        }
        Ok(containers)
    }
}

/// Takes a job out of the set of those being created, however that ends.
struct Created<'a> {
    runtime: &'a ProcessRuntime,
    id: &'a JobId,
}

impl Drop for Created<'_> {
    fn drop(&mut self) {
        self.runtime.creating.lock().remove(self.id);
    }
}

/// Refuses a job whose volume is in use by a job with another uid, which would lose access to its files. Jobs with an image and jobs
/// without one have different uids.
fn check_volumes(spec: &ContainerSpec, dir: &Path) -> Result<()> {
    // Its temporary files lie beside its root, and are its own.
    let is_volume = |mount: &&Mount| mount.source.parent() != spec.root.parent();
    let mut volumes = spec.mounts.iter().filter(is_volume);
    let is_other = |other: &ContainerSpec| other.image.is_some() != spec.image.is_some();
    match spec.is_trusted {
        true => Ok(()),
        false => volumes.try_for_each(|volume| check_unused(&volume.source, dir, is_other)),
    }
}

/// Refuses to give a volume to the job in `dir` while another job that `would_lose` it has it.
pub(super) fn check_unused(
    volume: &Path,
    dir: &Path,
    would_lose: impl Fn(&ContainerSpec) -> bool,
) -> Result<()> {
    let all = dir.parent().and_then(|all| fs::read_dir(all).ok());
    for job in all.into_iter().flatten().flatten() {
        let Ok(Some(other)) = protocol::read::<ContainerSpec>(&job.path(), SPEC) else {
            continue;
        };
        let has_it = other.mounts.iter().any(|it| it.source == volume);
        let is_running = job.path() != dir && !job.path().join(EXIT).exists();
        if has_it && is_running && !other.is_trusted && would_lose(&other) {
            let name = volume.file_name().unwrap_or_default();
            return Err(Error::Volume {
                volume: name.to_string_lossy().into_owned(),
                why: format!(
                    "is in use by job {}, which runs as another user: stop that job first",
                    job.file_name().display()
                ),
            });
        }
    }
    Ok(())
}

type Connection = BufReader<UnixStream>;

fn attached(connection: Connection) -> Attached {
    let (reader, writer) = tokio::io::split(connection);
    Attached::new(reader, writer)
}

fn final_status(dir: &Path) -> io::Result<Option<ExitStatus>> {
    if let Some(status) = protocol::read(dir, EXIT)? {
        return Ok(Some(status));
    }
    let shim: Option<Identity> = protocol::read(dir, SHIM)?;
    if let Some(shim) = &shim
        && shim.try_is_alive()?
    {
        return Ok(None);
    }
    fs::metadata(dir)?;
    // The shim may have written its status and exited between the two checks.
    if let Some(status) = protocol::read(dir, EXIT)? {
        return Ok(Some(status));
    }
    kill_by_force(dir);
    let status = ExitStatus::lost(match shim.is_some_and(|it| it.is_of_earlier_boot()) {
        true => "was lost: the machine restarted",
        false => "was lost: the process that watched over it died",
    });
    protocol::write(dir, EXIT, &status)?;
    Ok(Some(status))
}

/// Kills a shim and all that is left of its session or container.
fn kill_by_force(dir: &Path) {
    clear_container(dir);
    let shim: Option<Identity> = protocol::read(dir, SHIM).ok().flatten();
    let kill = |pid: u32| {
        if let Some(pid) = to_pid(pid) {
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        }
    };
    if let Some(shim) = shim.as_ref().filter(|shim| shim.is_alive()) {
        kill(shim.pid);
    }
    let spec = protocol::read(dir, SPEC).ok().flatten();
    limits::clear(spec.as_ref(), &oci::unique_name(dir));
    let job = protocol::read::<Running>(dir, JOB).ok().flatten();
    let job = job.map(|job| job.process);
    for _ in 0..FORCE_ROUNDS {
        // A job with a terminal leads a session of its own.
        let leaders = shim.iter().chain(&job);
        let mut members: Vec<u32> = leaders.flat_map(Identity::session_members).collect();
        members.extend(job.iter().filter(|job| job.is_alive()).map(|job| job.pid));
        if members.is_empty() {
            return;
        }
        members.into_iter().for_each(kill);
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Removes all that is left of a job that does not run any more.
fn remove(dir: &Path) -> io::Result<()> {
    clear_container(dir);
    let name = oci::unique_name(dir);
    let spec = protocol::read(dir, SPEC).ok().flatten();
    limits::clear(spec.as_ref(), &name);
    oci::remove_stack(&name)?;
    clear_shared_memory(spec);
    fs::remove_dir_all(dir)
}

/// Kills what is left of a job's container, if it has one, and lets the container runtime forget it.
///
/// After a reboot only Docker is asked, whose containers outlast it: runsc would kill the pids that it has saved, which other
/// processes have by now. The runtime's state is in the job's directory, and is removed with it.
fn clear_container(dir: &Path) {
    // Without this record, either no container was started or the machine crashed.
    let shim: Option<Identity> = protocol::read(dir, SHIM).ok().flatten();
    let is_of_this_boot = shim.is_some_and(|shim| !shim.is_of_earlier_boot());
    if let Ok(Some(bundle)) = Bundle::read(dir)
        && (is_of_this_boot || bundle.is_client)
    {
        bundle.clear(dir);
    }
}

/// Removes the shared memory that a job without a container left behind.
fn clear_shared_memory(spec: Option<ContainerSpec>) {
    // The job's files belong to its user.
    let user = spec.and_then(|spec| Some(fs::metadata(spec.root).ok()?.uid()));
    if let Some(user) = user.filter(|user| *user >= FIRST_USER)
        && let Err(error) = shared_memory::clear(user)
    {
        tracing::warn!(%error, user, "could not remove the shared memory of jobs that have ended");
    }
}

const NAME: &str = "process";

/// How long a shim may take to start and to answer, and a killed job to vanish.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);
const MAX_REPLY: u64 = 64 * 1024;
/// Together five seconds.
const FORCE_ROUNDS: usize = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lost_job_is_deleted_only_after_its_slow_runtime_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        let slow = "mkdir ../busy || touch ../overlap; sleep 0.6; rmdir ../busy";
        let bundle = r#"{\"program\":\"$PWD/slow\",\"cgroup\":\"c\",\"is_client\":true}"#;
        let script = format!(
            "printf '#!/bin/sh\n{slow}' >slow; chmod +x slow; mkdir job; echo \"{bundle}\" >job/bundle.json"
        );
        let mut shell = Command::new("sh");
        let made = shell.args(["-c", &script]).current_dir(&dir).status().await;
        assert!(made.unwrap().success());
        let runtime = ProcessRuntime::new(dir.path(), Vec::new());
        runtime.delete(&JobId::parse("job").unwrap()).await.unwrap();
        assert!(!dir.path().join("overlap").exists());
    }

    #[tokio::test]
    async fn other_tasks_run_while_the_start_of_a_shim_blocks() {
        let dir = tempfile::tempdir().unwrap();
        // Opening a pipe blocks until it has a reader, as a start blocks on a busy machine.
        let pipe = dir.path().join(STDERR);
        let made = std::process::Command::new("mkfifo").arg(&pipe).status();
        assert!(made.unwrap().success());
        let (ran, has_run) = std::sync::mpsc::channel();
        let reader = std::thread::spawn(move || {
            let waited = has_run.recv_timeout(Duration::from_secs(10));
            File::open(pipe).unwrap();
            waited
        });
        let shim = ["/bin/sh", "-c", "echo ready"].map(OsString::from);
        let runtime = ProcessRuntime::new(dir.path(), shim.into());
        let id = JobId::parse("job").unwrap();
        let starting = runtime.start_shim(&id, dir.path());
        let (started, _) = futures::future::join(starting, async { ran.send(()) }).await;
        started.unwrap();
        reader.join().unwrap().expect("the other task ran");
    }
}
