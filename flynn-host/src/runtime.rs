//! [`ContainerRuntime`]: the trait that runs jobs, with the verbs of OCI.
//!
//! Restarts, grace periods, ports and health checks belong to the host's supervisor, so they are the same on every runtime. A runtime
//! creates, starts, signals and deletes containers, and still knows them after a restart of the daemon.
//!
//! To write one, see [the crate's introduction](crate#a-runtime-of-your-own).

#[cfg(feature = "docker")]
pub mod docker;
#[cfg(feature = "process")]
mod oci;
#[cfg(feature = "process")]
pub mod process;
pub mod recording;

use std::{collections::BTreeMap, fmt, net::IpAddr, path::PathBuf, time::Duration};

#[cfg(feature = "docker")]
pub use docker::DockerRuntime;
#[cfg(feature = "process")]
pub(crate) use oci::FIRST_USER;
#[cfg(feature = "process")]
pub use oci::Oci;

use async_trait::async_trait;
use flynn_sched::JobId;
use serde::{Deserialize, Serialize};

use crate::{
    Error, Result,
    attach::Attached,
    clock::wall_ms,
    log::{Cursor, LogTarget},
};

/// Runs jobs in containers, or as plain processes.
///
/// # Contract
///
/// Each sentence below is a case of the conformance suite.
#[async_trait]
pub trait ContainerRuntime: fmt::Debug + Send + Sync + 'static {
    /// The kind of runtime, for messages: `process`, `runc`, `docker`, ….
    fn name(&self) -> &'static str;

    /// Do its containers see a file system of their own, in which [`ContainerSpec::root`] is `/app`? Otherwise they see the
    /// host's, and `root` is their working directory.
    fn has_own_files(&self) -> bool;

    /// Can it run container images, and jobs that build them? Otherwise schedulers place such jobs on other hosts.
    fn runs_images(&self) -> bool {
        self.has_own_files()
    }

    /// Does the runtime mount artifacts that are unpacked once for all jobs ([`ContainerSpec::shared`])? Otherwise the host unpacks them
    /// into `root`.
    fn shares_files(&self) -> bool {
        false
    }

    /// Checks that the engine behind the runtime answers, if there is one. The host calls this every second, and takes no new jobs
    /// while it keeps failing.
    ///
    /// # Errors
    ///
    /// Any, within seconds. Operators see its message as the host's problem.
    async fn ping(&self) -> Result<()> {
        Ok(())
    }

    /// Makes a container that does not run yet. Its output is captured from its first byte on.
    ///
    /// # Errors
    ///
    /// [`Error::Exists`] when the job has a container, whether it runs or not; [`Error::DiskFull`].
    async fn create(&self, id: &JobId, spec: &ContainerSpec) -> Result<()>;

    /// Starts the command of a created container.
    ///
    /// # Errors
    ///
    /// [`Error::Command`] when the command is missing or not executable: the container has then ended with status 127.
    /// [`Error::UnknownJob`] when there is no such container.
    async fn start(&self, id: &JobId) -> Result<Started>;

    /// Connects to the standard streams of a container, created or running. What the job writes from now on is
    /// delivered, and at the end an exit frame with its status.
    ///
    /// # Errors
    ///
    /// [`Error::NotRunning`] when it has ended; [`Error::AlreadyAttached`] when it has no log and another client;
    /// [`Error::UnknownJob`].
    async fn attach(&self, id: &JobId, options: AttachOptions) -> Result<Attachment>;

    /// Runs another command in a running container, with the container's files, user, network, limits and variables. The variables of
    /// `process` take precedence. The connection begins with the command's first byte and ends with its exit frame; if the client leaves
    /// earlier, the command is sent SIGHUP.
    ///
    /// # Errors
    ///
    /// [`Error::Command`] when the command is missing or not executable; [`Error::NotRunning`] when the container has ended or
    /// was not started; [`Error::UnknownJob`].
    async fn exec(&self, id: &JobId, process: &Process, options: AttachOptions)
    -> Result<Attached>;

    /// Sends a signal. [`Signal::KILL`] reaches every process of the job, other signals its first process group.
    /// An image's command without a shell gets those alone.
    ///
    /// # Errors
    ///
    /// [`Error::NotRunning`] when it has ended or was not started; [`Error::UnknownJob`].
    async fn kill(&self, id: &JobId, signal: Signal) -> Result<()>;

    /// Waits until the job's first process has ended and every other process of the job is gone. The status stays known
    /// until [`delete`](Self::delete), also across restarts of the daemon.
    ///
    /// # Errors
    ///
    /// [`Error::UnknownJob`] when there is no such container.
    ///
    /// # Cancel safety
    ///
    /// A dropped call loses nothing; any number may wait.
    async fn wait(&self, id: &JobId) -> Result<ExitStatus>;

    /// Removes a container, and kills its remaining processes. Removing an absent one succeeds.
    ///
    /// # Errors
    ///
    /// [`Error::Runtime`] when something of it cannot be removed.
    async fn delete(&self, id: &JobId) -> Result<()>;

    /// The container's current use of resources.
    ///
    /// # Errors
    ///
    /// [`Error::NotRunning`] when it has ended or was not started; [`Error::UnknownJob`].
    async fn usage(&self, id: &JobId) -> Result<Usage>;

    /// All containers, also those made before a restart of the daemon.
    ///
    /// # Errors
    ///
    /// [`Error::File`] when the runtime's own records cannot be read.
    async fn list(&self) -> Result<Vec<Container>>;
}

/// The description of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// The container's first process.
    #[serde(flatten)]
    pub process: Process,
    /// The job's directory. With an image or `shared` files, it holds only the job's changes to them.
    pub root: PathBuf,
    /// Archives whose files the container sees in `root`, the lowest layer first.
    #[serde(default)]
    pub shared: Vec<PathBuf>,
    /// The root file system. `None`: the default *stack*, which is the host's `/usr` (read-only), a minimal `/etc`, and the job's files
    /// in [`APP`](Self::APP).
    #[serde(default)]
    pub image: Option<Image>,
    /// Further directories of the host that the container may write to.
    #[serde(default)]
    pub mounts: Vec<Mount>,
    /// The job is a part of the platform. It keeps some of root's capabilities, and has priority when the machine runs short.
    #[serde(default)]
    pub is_trusted: bool,
    /// The job builds images: it is root in a user namespace, and may mount. A runtime that cannot allow that refuses the job.
    #[serde(default)]
    pub makes_containers: bool,
    /// Containers of one owner run as one user, so they can share volumes, and a fixed port while one replaces another. They also
    /// get one share of a busy machine together. `None`: the container has a user of its own, and a share by its request.
    #[serde(default)]
    pub owner: Option<String>,
    /// The network namespace to join; `None`: the host's.
    #[serde(default)]
    pub network: Option<PathBuf>,
    /// The address that its host name resolves to; `None`: the loopback's.
    #[serde(default)]
    pub addr: Option<IpAddr>,
    /// The number of the signal that it gets in the place of SIGTERM.
    #[serde(default)]
    pub stop_signal: Option<i32>,
    /// The name server of a container with its own file system; `None`: those of the host.
    #[serde(default)]
    pub name_server: Option<IpAddr>,
    /// Where its output is kept. `None`: nowhere, it is only delivered to attached clients.
    pub log: Option<LogTarget>,
    /// The job's ports. On the host's network, the job may listen on no others.
    #[serde(default)]
    pub ports: Vec<u16>,
    /// Limits on memory, processor time, processes and open files.
    pub limits: Limits,
    /// The job waits while an attached client is slow, instead of the client being cut off.
    pub waits_for_readers: bool,
}

impl ContainerSpec {
    /// Where a container with a file system of its own sees `root`.
    pub const APP: &'static str = "/app";
    /// Where it sees its temporary files.
    pub const TMP: &'static str = "/tmp";
    /// Where it sees its volumes, by their names.
    pub const VOLUMES: &'static str = "/volumes";
}

#[cfg(feature = "process")]
impl ContainerSpec {
    const USERS_CGROUP: &'static str = "flynn";
    const SYSTEM_CGROUP: &'static str = "flynn-system";
    /// They weigh the same, so the platform gets as much of busy processors as all users' jobs together.
    const TOP_CGROUPS: [&'static str; 2] = [Self::USERS_CGROUP, Self::SYSTEM_CGROUP];
    const OWNER_PREFIX: &'static str = "owner-";

    /// When the machine runs out of memory, the kernel kills the largest app first, then other users' jobs, then the platform's,
    /// and the daemon last. It adds a thousandth of the machine's memory to a process's size for each point.
    const OOM_SCORE_OF_LARGEST: i64 = 1000;
    const OOM_SCORE_OF_USERS: i64 = 600;
    const OOM_SCORE_OF_SYSTEM: i64 = 200;

    /// The path of the cgroup above the job's own.
    fn parent_cgroup(&self) -> String {
        match &self.owner {
            _ if self.is_trusted => Self::SYSTEM_CGROUP.to_owned(),
            None => Self::USERS_CGROUP.to_owned(),
            Some(owner) => {
                let name = owner.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
                format!("{}/{}{name:.200}", Self::USERS_CGROUP, Self::OWNER_PREFIX)
            }
        }
    }

    fn oom_score_adj(&self) -> i64 {
        match self.is_trusted {
            true => Self::OOM_SCORE_OF_SYSTEM,
            false => Self::OOM_SCORE_OF_USERS,
        }
    }
}

/// A command that runs in a container. Its `Debug` shows the names of variables, not their values.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Process {
    /// The command and its arguments. A command with a `/` is relative to the job's directory; others are looked up in `PATH`.
    pub args: Vec<String>,
    /// The whole environment; nothing is inherited.
    pub env: BTreeMap<String, String>,
    /// Keep its standard input open for attached clients; otherwise it is empty. If a client leaves in the middle of its input, it is sent SIGHUP.
    pub has_stdin: bool,
    /// Give it a terminal as its standard streams. A client that feeds it and leaves hangs up: it is sent SIGHUP.
    #[serde(default)]
    pub has_terminal: bool,
    /// The working directory, if the image sets one.
    #[serde(default)]
    pub dir: Option<String>,
    /// The user, if the image sets one: `name` or `uid`, with an optional `:group`.
    #[serde(default)]
    pub user: Option<String>,
}

#[cfg(feature = "process")]
impl Process {
    /// The program's name; empty if there are no arguments.
    fn command(&self) -> &str {
        self.args.first().map_or("", String::as_str)
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Process")
            .field("args", &self.args)
            .field("env", &self.env.keys().collect::<Vec<_>>())
            .field("has_stdin", &self.has_stdin)
            .field("dir", &self.dir)
            .field("user", &self.user)
            .field("has_terminal", &self.has_terminal)
            .finish()
    }
}

/// An image whose layers are on this machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The archives of its layers, the lowest first.
    #[serde(default)]
    pub layers: Vec<PathBuf>,
}

impl Image {
    /// The host's uid for root in images: user `n` of an image is `FIRST_USER + n`. The uids of all other jobs are lower.
    pub const FIRST_USER: u32 = 0x2000_0000;
    /// How many users an image has.
    pub const USERS: u32 = 0x1_0000;

    /// Does this uid of the host stand for a user of images?
    pub(crate) fn has_user(user: u32) -> bool {
        (Self::FIRST_USER..Self::FIRST_USER + Self::USERS).contains(&user)
    }
}

/// A directory of the host that a container sees.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// Where it is on the host.
    pub source: PathBuf,
    /// Where the container sees it.
    pub target: PathBuf,
}

/// The limits of a container; `None` is no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Limits {
    /// Memory, in bytes, of all its processes together.
    pub memory_bytes: Option<u64>,
    /// Processor time, in thousandths of one processor, of all its processes together.
    pub cpu_millis: Option<u64>,
    /// The processor time that it requested, in the same unit. The containers of one owner share busy processors in
    /// proportion to it.
    pub cpu_request_millis: Option<u64>,
    /// Processes and threads.
    pub max_processes: Option<u64>,
    /// Open files of one process. The runtimes of this crate lower it to their own hard limit.
    pub max_files: Option<u64>,
}

#[cfg(feature = "process")]
impl Limits {
    /// `max_files`, but no more than this process's hard limit. A container that asks for more may fail to start.
    fn allowed_files(&self) -> Option<u64> {
        let hard = rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum;
        Some(self.max_files?.min(hard.unwrap_or(u64::MAX)))
    }

    /// The weight in the first version of cgroups. The platform's default request of 50 is about the kernel's default of 1024.
    fn cpu_shares(&self) -> Option<u64> {
        let shares = self.cpu_request_millis?.saturating_mul(20);
        Some(shares.clamp(20, 262_144))
    }

    /// The size of a container's `/dev/shm`, at least the usual 64 MiB. Its files count towards `memory_bytes`.
    /// It gets half, so that an oversized query fails alone and the OOM killer does not end the job.
    fn shared_memory_bytes(&self) -> u64 {
        (self.memory_bytes.unwrap_or_default() / 2).max(64 << 20)
    }
}

/// A container's use of resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// Processor time since its start.
    pub cpu: Duration,
    /// Memory, without the inactive page cache.
    pub memory_bytes: u64,
    /// Processes and threads.
    pub processes: u64,
}

/// A container that was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Started {
    /// The process id of its first process, where there is one.
    pub pid: Option<u32>,
    /// When, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

/// How a container ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitStatus {
    /// The exit code, or 128 + the signal.
    pub code: i32,
    /// The signal that ended it, if one did.
    pub signal: Option<i32>,
    /// Set if the code is not the job's own: the job could not be started, was killed, or was lost.
    pub error: Option<String>,
    /// Was the job lost, so that its real status is unknown?
    #[serde(default)]
    pub is_lost: bool,
    /// Was it killed because it went over [`Limits::memory_bytes`]?
    #[serde(default)]
    pub is_out_of_memory: bool,
    /// When, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

impl ExitStatus {
    /// The status of a job that has ended just now.
    fn now(code: i32, signal: Option<i32>) -> Self {
        Self {
            code,
            signal,
            error: None,
            is_lost: false,
            is_out_of_memory: false,
            at_ms: wall_ms(),
        }
    }

    /// The status of a job that Flynn itself killed just now.
    pub(crate) fn killed(why: &str) -> Self {
        Self {
            error: Some(why.to_owned()),
            ..Self::now(128 + Signal::KILL.0, Some(Signal::KILL.0))
        }
    }

    /// The status of a job whose own status is unknown.
    pub(crate) fn lost(why: &str) -> Self {
        Self {
            is_lost: true,
            ..Self::killed(why)
        }
    }
}

impl fmt::Display for ExitStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.error, self.signal) {
            (Some(error), _) => f.write_str(error),
            (None, Some(signal)) => write!(f, "was killed by signal {signal}"),
            (None, None) => write!(f, "exited with status {}", self.code),
        }
    }
}

/// A container that a runtime knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Container {
    /// The container's job.
    pub id: JobId,
    /// The container's state.
    pub state: ContainerState,
}

/// The state of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ContainerState {
    /// It was made and not started.
    Created,
    /// It runs.
    Running(Started),
    /// It has ended.
    Exited(ExitStatus),
}

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    /// Its height.
    pub rows: u16,
    /// Its width.
    pub columns: u16,
}

impl Default for TerminalSize {
    fn default() -> Self {
        Self {
            rows: 24,
            columns: 80,
        }
    }
}

/// How to attach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct AttachOptions {
    /// Feed the job's standard input; the end of the connection closes it.
    pub stdin: bool,
    /// The size of the client's terminal. Later sizes come as [`Frame::Resize`](crate::attach::Frame::Resize).
    pub size: Option<TerminalSize>,
}

impl AttachOptions {
    /// With this client's data as the job's standard input.
    #[must_use]
    pub fn with_stdin(mut self, stdin: bool) -> Self {
        self.stdin = stdin;
        self
    }

    /// With a terminal of this size.
    #[must_use]
    pub fn with_size(mut self, size: Option<TerminalSize>) -> Self {
        self.size = size;
        self
    }
}

/// A connection to a job's streams.
#[derive(Debug)]
pub struct Attachment {
    /// The frames of the job's streams.
    pub streams: Attached,
    /// The end of the job's log when the connection began. The log up to here, followed by the frames, is all output without gap or
    /// repetition. `None` if no log is kept.
    pub log_end: Option<Cursor>,
}

/// A signal by its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Signal(i32);

impl Signal {
    /// Ends a program that does not handle it.
    pub const HUP: Self = Self(1);
    /// What ctrl-C sends.
    pub const INT: Self = Self(2);
    /// Ends every process at once.
    pub const KILL: Self = Self(9);
    /// Asks a program to end.
    pub const TERM: Self = Self(15);

    /// Parses a signal's number.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] outside of 1 to 64.
    pub fn parse(number: i32) -> Result<Self> {
        if (1..=64).contains(&number) {
            Ok(Self(number))
        } else {
            Err(Error::invalid(
                format!("signal {number}"),
                "use a number from 1 to 64",
            ))
        }
    }

    /// Its number.
    #[must_use]
    pub fn number(self) -> i32 {
        self.0
    }
}

/// A process id as `rustix` takes it; `None` if no process can have it.
#[cfg(feature = "process")]
fn to_pid(id: u32) -> Option<rustix::process::Pid> {
    rustix::process::Pid::from_raw(i32::try_from(id).ok()?)
}
