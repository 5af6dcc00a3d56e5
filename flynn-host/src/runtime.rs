//! What runs jobs: [`ContainerRuntime`], with the verbs of OCI.
//!
//! Restarts, graces, ports and health are policy and live in the host's supervisor, so that they are the same on every
//! runtime. A runtime creates, starts, signals and forgets, and it remembers across restarts of the daemon.
//!
//! How to write one is told in [the crate's introduction](crate#a-runtime-of-your-own).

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

/// What runs jobs.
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

    /// Does it show files that are unpacked once for all jobs, [`ContainerSpec::shared`]? Otherwise they are unpacked into `root`.
    fn shares_files(&self) -> bool {
        false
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

    /// Runs another command in a running container, with its files, user, network and limits, and with its variables, over
    /// which those of `process` come. The connection begins with the command's first byte and ends with its exit frame; if the
    /// client leaves before, the command is sent SIGHUP.
    ///
    /// # Errors
    ///
    /// [`Error::Command`] when the command is missing or not executable; [`Error::NotRunning`] when the container has ended or
    /// was not started; [`Error::UnknownJob`].
    async fn exec(&self, id: &JobId, process: &Process, options: AttachOptions)
    -> Result<Attached>;

    /// Sends a signal. [`Signal::KILL`] reaches every process of the job, other signals its first process group.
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

    /// Removes a container, killing what still runs of it. Removing an absent one succeeds.
    ///
    /// # Errors
    ///
    /// [`Error::Runtime`] when something of it cannot be removed.
    async fn delete(&self, id: &JobId) -> Result<()>;

    /// What a container uses now.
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

/// What a container is made of.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// What it runs.
    #[serde(flatten)]
    pub process: Process,
    /// The directory with its files; what it changes in its image or in `shared` files, if it has those.
    pub root: PathBuf,
    /// Archives whose files it sees in `root`, the lowest first.
    #[serde(default)]
    pub shared: Vec<PathBuf>,
    /// What it sees as its file system. `None`: the default *stack*, which is the host's `/usr`, read-only, an `/etc` of our own,
    /// and the job's files in [`APP`](Self::APP).
    #[serde(default)]
    pub image: Option<Image>,
    /// Other directories of the host that it may write to, and where it sees them if it has a file system of its own.
    #[serde(default)]
    pub mounts: Vec<Mount>,
    /// It is a part of the platform, and may do what ordinary users may not.
    #[serde(default)]
    pub is_trusted: bool,
    /// It makes containers of its own: it is root among users of its own, and may mount. A runtime that has no such jobs refuses it.
    #[serde(default)]
    pub makes_containers: bool,
    /// Containers of the same owner run as the same user: they share volumes, and a fixed port while one replaces another. `None`:
    /// it shares its user with no other.
    #[serde(default)]
    pub owner: Option<String>,
    /// The network namespace that it joins; `None`: its host's.
    #[serde(default)]
    pub network: Option<PathBuf>,
    /// The name server that it asks if it has a file system of its own; `None`: those of its host.
    #[serde(default)]
    pub name_server: Option<IpAddr>,
    /// Where its output is kept. `None`: nowhere, it is only delivered to attached clients.
    pub log: Option<LogTarget>,
    /// The ports that it was given. Where it shares the host's, it may listen on no others.
    #[serde(default)]
    pub ports: Vec<u16>,
    /// What it may use.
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

/// A command that runs in a container. Its `Debug` shows the names of variables, not their values.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Process {
    /// The command and its arguments. A command with a `/` is relative to the job's directory; others are looked up in `PATH`.
    pub args: Vec<String>,
    /// The whole environment; nothing is inherited.
    pub env: BTreeMap<String, String>,
    /// Keep its standard input open for attached clients; otherwise it is empty.
    pub has_stdin: bool,
    /// Give it a terminal as its standard streams. A client that feeds it and leaves hangs up: it is sent SIGHUP.
    #[serde(default)]
    pub has_terminal: bool,
    /// Where it runs, if its image says so.
    #[serde(default)]
    pub dir: Option<String>,
    /// As whom, if its image says so: `name`, `uid` or either with `:group`.
    #[serde(default)]
    pub user: Option<String>,
}

#[cfg(feature = "process")]
impl Process {
    /// What runs; empty if that is nothing.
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

/// An image, as this machine has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The archives of its layers, the lowest first.
    #[serde(default)]
    pub layers: Vec<PathBuf>,
}

impl Image {
    /// The users of this machine that own the files of all images: user `n` of an image is this one and `n`. They are above
    /// those of other jobs.
    pub const FIRST_USER: u32 = 0x2000_0000;
    /// How many users an image has.
    pub const USERS: u32 = 0x1_0000;

    /// Is it a user of images?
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

/// What a container may use; `None` is no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Limits {
    /// Memory, in bytes, of all its processes together.
    pub memory_bytes: Option<u64>,
    /// Processor time, in thousandths of one processor, of all its processes together.
    pub cpu_millis: Option<u64>,
    /// Processes and threads.
    pub max_processes: Option<u64>,
    /// Open files of one process.
    pub max_files: Option<u64>,
}

/// What a container uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// Processor time since its start.
    pub cpu: Duration,
    /// Memory, without what the kernel only keeps because there is room.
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
    /// Why the code is not the job's own: it could not be started, or was lost.
    pub error: Option<String>,
    /// Was it lost, so that nobody knows how it ended?
    #[serde(default)]
    pub is_lost: bool,
    /// Was it killed because it went over [`Limits::memory_bytes`]?
    #[serde(default)]
    pub is_out_of_memory: bool,
    /// When, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

impl ExitStatus {
    /// The status of a job that Flynn itself killed just now.
    pub(crate) fn killed(why: &str) -> Self {
        Self {
            code: 128 + Signal::KILL.0,
            signal: Some(Signal::KILL.0),
            error: Some(why.to_owned()),
            is_lost: false,
            is_out_of_memory: false,
            at_ms: wall_ms(),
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
    /// Whose it is.
    pub id: JobId,
    /// How it is.
    pub state: ContainerState,
}

/// How a container is.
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
    /// The end of the job's log when the connection began: the log up to here, followed by the frames, is all output
    /// without a gap and without repetition. `None` where no log is kept.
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
            Err(Error::Invalid {
                what: format!("signal {number}"),
                why: "use a number from 1 to 64".to_owned(),
            })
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
