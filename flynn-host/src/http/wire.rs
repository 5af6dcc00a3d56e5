//! The JSON of the host API.

use std::{collections::BTreeMap, time::Duration};

use flynn_sched::{
    Phase,
    spec::{Check, CheckKind, Partition},
};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{
    host::{Drain, JobView},
    log::{LogLine, LogStream},
    runtime::TerminalSize,
};

/// A job with its status.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ActiveJob {
    /// The job's description.
    pub job: WireJob,
    /// The job's host.
    pub host_id: String,
    /// The address it is reached at.
    #[serde(default)]
    pub internal_ip: String,
    /// 0 starting, 1 running, 2 done, 3 crashed, 4 failed.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub status: u8,
    /// The phase, which is more precise than `status`.
    pub phase: Phase,
    /// When it was placed.
    pub created_at: String,
    /// When its present run began; the year 1 before its first.
    pub started_at: String,
    /// When it ended for good; the year 1 before.
    pub ended_at: String,
    /// The exit status of its last run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_status: Option<i32>,
    /// Why it does not run, if it should.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// How often it was started again.
    #[serde(default)]
    pub restarts: u32,
}

/// The description of a job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WireJob {
    /// `<host>-<job>`.
    pub id: String,
    /// Facts for people and tools.
    #[serde(default)]
    pub metadata: BTreeMap<String, String>,
    /// Whether the job belongs to a user, to the platform, or to background work.
    #[serde(default)]
    pub partition: Partition,
    /// The command and its settings.
    pub config: WireConfig,
}

/// A job's command and its settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WireConfig {
    /// The command and its arguments.
    #[serde(default)]
    pub args: Vec<String>,
    /// Its environment, without what the host adds.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// Its ports.
    #[serde(default)]
    pub ports: Vec<WirePort>,
    /// Has it a terminal?
    #[serde(default)]
    pub tty: bool,
    /// Is its standard input open?
    #[serde(default)]
    pub stdin: bool,
}

/// A port of a job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WirePort {
    /// Its number.
    pub port: u16,
    /// The protocol.
    pub proto: String,
    /// The service it is registered as.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<WireService>,
}

/// How a port is registered.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WireService {
    /// The service's name.
    pub name: String,
    /// Create the service if it does not exist: always so.
    #[serde(default)]
    pub create: bool,
    /// How to tell that the port is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<WireCheck>,
}

/// A health check; times are in nanoseconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WireCheck {
    /// `tcp` or `http`.
    pub r#type: String,
    /// The time between two checks.
    pub interval: u64,
    /// Consecutive results that change the verdict.
    pub threshold: u32,
    /// Kill the job when it is down.
    pub kill_down: bool,
    /// How long a start may take.
    pub start_timeout: u64,
    /// What is asked for over HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The status that HTTP must answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
}

/// Something happened to a job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobEvent {
    /// `create`, `start`, `stop`, `error` or `cleanup`.
    pub event: String,
    /// The job's id.
    pub job_id: String,
    /// The job after the event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<ActiveJob>,
}

/// A line of a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// When it was read from the job, RFC 3339.
    pub time: String,
    /// `stdout`, `stderr` or `host`.
    pub stream: LogStream,
    /// The line.
    pub msg: String,
}

/// The status of a host.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HostStatus {
    /// Its identity.
    pub id: String,
    /// The process of its daemon.
    pub pid: u32,
    /// The address of its jobs.
    pub addr: String,
    /// How many of its jobs run or are about to.
    pub jobs: usize,
    /// The daemon's version.
    pub version: String,
    /// The drain in force, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<Drain>,
    /// How full the disk of its data directory is: by bytes or by inodes, whichever is more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_used_percent: Option<u64>,
}

/// The body of an attach request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachBody {
    /// Which job.
    pub job_id: String,
    /// See [`crate::attach::flags`].
    pub flags: u8,
    /// Of the client's terminal.
    #[serde(default)]
    pub height: u16,
    /// Of the client's terminal.
    #[serde(default)]
    pub width: u16,
}

/// The body of a request to run another command in a job.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExecBody {
    /// The command and its arguments.
    pub args: Vec<String>,
    /// Variables over those of the job.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// Give it a terminal.
    #[serde(default)]
    pub tty: bool,
    /// Of the client's terminal.
    #[serde(default)]
    pub height: u16,
    /// Of the client's terminal.
    #[serde(default)]
    pub width: u16,
}

/// The size of a client's terminal, if it says one.
pub(super) fn terminal_size(height: u16, width: u16) -> Option<TerminalSize> {
    (height > 0 && width > 0).then_some(TerminalSize {
        rows: height,
        columns: width,
    })
}

impl ActiveJob {
    pub(super) fn new(view: &JobView, host_addr: &str) -> Self {
        let (job, status) = (&view.job, &view.status);
        let spec = &job.spec;
        let ports = spec.ports.iter().zip(&status.ports);
        let is_over = status.phase.is_final();
        Self {
            job: WireJob {
                id: format!("{}-{}", job.host, job.id),
                metadata: spec.metadata.clone(),
                partition: spec.partition,
                config: WireConfig {
                    args: spec.args.clone(),
                    env: spec.env.clone(),
                    ports: ports
                        .map(|(port, number)| WirePort {
                            port: *number,
                            proto: port.proto.clone(),
                            service: port.service.as_ref().map(|service| WireService {
                                name: service.name.clone(),
                                create: true,
                                check: service.check.as_ref().map(WireCheck::from),
                            }),
                        })
                        .collect(),
                    tty: spec.has_tty,
                    stdin: spec.has_stdin,
                },
            },
            host_id: job.host.to_string(),
            internal_ip: status
                .addr
                .map_or_else(|| host_addr.to_owned(), |addr| addr.to_string()),
            status: view.status_number(),
            phase: status.phase,
            created_at: time(Some(job.placed_at_ms)),
            started_at: time(status.started_at_ms),
            ended_at: time(is_over.then_some(status.since_ms)),
            exit_status: status.exit_status,
            error: status.error.clone(),
            restarts: status.restarts,
        }
    }
}

impl From<&Check> for WireCheck {
    fn from(check: &Check) -> Self {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let (kind, path, status) = match &check.kind {
            CheckKind::Http { path, status } => ("http", Some(path.clone()), Some(*status)),
            _ => ("tcp", None, None),
        };
        Self {
            r#type: kind.to_owned(),
            interval: nanos(check.interval),
            threshold: check.threshold,
            kill_down: check.kill_down,
            start_timeout: nanos(check.start_timeout),
            path,
            status,
        }
    }
}

impl From<&LogLine> for LogEntry {
    fn from(line: &LogLine) -> Self {
        let micros = i64::try_from(line.at_micros).unwrap_or(i64::MAX);
        Self {
            time: Timestamp::from_microsecond(micros)
                .unwrap_or(Timestamp::MAX)
                .to_string(),
            stream: line.stream,
            msg: line.text(),
        }
    }
}

/// RFC 3339, or Go's zero time.
fn time(ms: Option<u64>) -> String {
    ms.filter(|ms| *ms > 0)
        .and_then(|ms| Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok())
        .map_or_else(|| "0001-01-01T00:00:00Z".to_owned(), |t| t.to_string())
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
fn is_zero(n: &u8) -> bool {
    *n == 0
}
