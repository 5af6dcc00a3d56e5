//! A job: one placed copy of a group, and what its host says of it.

use std::{fmt, net::IpAddr, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::{Bytes, Group, GroupId, HostId, JobId, JobSpec};

/// One placed copy of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Its identity.
    pub id: JobId,
    /// The group it belongs to.
    pub group: GroupId,
    /// The host it was placed on. A job never moves; it is replaced.
    pub host: HostId,
    /// Its description.
    pub spec: Arc<JobSpec>,
    /// Should it run (`false`) or stop and stay stopped (`true`)?
    #[serde(default)]
    pub is_stopping: bool,
    /// Why the cell evicts it, if it does; kept until the job is removed.
    #[serde(
        default,
        deserialize_with = "crate::spec::known::one",
        skip_serializing_if = "Option::is_none"
    )]
    pub evicted: Option<Eviction>,
    /// When it was placed, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub placed_at_ms: u64,
    /// Which attempt this is, from 0: of a batch's job, or of a service's job that kept crashing on another host.
    #[serde(default)]
    pub attempt: u32,
    /// Its host's last report.
    #[serde(default)]
    pub status: JobStatus,
}

/// Why, and how, the cell takes a job away from its host.
///
/// The end of an evicted job counts neither as a failure nor as an attempt, and its group's scheduler replaces it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "type")]
#[non_exhaustive]
pub enum Eviction {
    /// It stops at once: its room is needed for something more important. It is replaced when there is room again.
    Preempted {
        /// The group that needs the room.
        by: GroupId,
        /// That group's priority, higher than that of the job's own.
        priority: u8,
    },
    /// It stops when a job in its place is up elsewhere, and stays as long as there is no room for that. Not for jobs of
    /// batches: two of them would do the same work twice.
    Moving {
        /// Why, in a few words, such as `host a is to be emptied`; at most [`Eviction::WHY_MAX`] bytes.
        why: String,
    },
    /// It stops at once: its host is being emptied and does not wait for its end. It is run anew elsewhere, as the same
    /// attempt.
    Emptying {
        /// Why, in a few words, such as `host a has the taint broken-fan`; at most [`Eviction::WHY_MAX`] bytes.
        why: String,
    },
}

impl Eviction {
    /// How long the reason of a move may be, in bytes.
    pub const WHY_MAX: usize = 200;

    /// Does the job stop before anything takes its place?
    #[must_use]
    pub fn is_at_once(&self) -> bool {
        !matches!(self, Self::Moving { .. })
    }
}

impl fmt::Display for Eviction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Preempted { by, .. } => write!(f, "its room is needed for group {by}"),
            Self::Moving { why } | Self::Emptying { why } => f.write_str(why),
        }
    }
}

impl Job {
    /// A job that its host has not heard of yet.
    #[must_use]
    pub fn new(id: JobId, group: GroupId, host: HostId, spec: impl Into<Arc<JobSpec>>) -> Self {
        Self {
            id,
            group,
            host,
            spec: spec.into(),
            is_stopping: false,
            evicted: None,
            placed_at_ms: 0,
            attempt: 0,
            status: JobStatus::default(),
        }
    }

    /// Has it the spec that its group has now?
    pub(crate) fn is_current(&self, group: &Group) -> bool {
        Arc::ptr_eq(&self.spec, &group.spec) || self.spec == group.spec
    }

    /// Is it meant to leave its host as soon as a job in its place is up?
    #[must_use]
    pub fn is_moving(&self) -> bool {
        matches!(self.evicted, Some(Eviction::Moving { .. })) && !self.is_stopping
    }
}

/// What a host says of a job.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobStatus {
    /// Where in its life it is.
    pub phase: Phase,
    /// The exit status of the last run: the code, or 128 + the signal.
    pub exit_status: Option<i32>,
    /// Why it is not running, in one sentence, if it should be.
    pub error: Option<String>,
    /// The limit that its last run went over, if it was killed for that. Also told while it runs again.
    #[serde(
        deserialize_with = "crate::spec::known::one",
        skip_serializing_if = "Option::is_none"
    )]
    pub exceeded: Option<Box<Exceeded>>,
    /// Its program runs or ran, but did not pass its health checks in time.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_never_ready: bool,
    /// Its present run was up, and fails its health check now. Its phase is [`Phase::Starting`] until it passes again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unresponsive: bool,
    /// How often the host has started it again.
    pub restarts: u32,
    /// The address it is reached at, once it was given one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addr: Option<IpAddr>,
    /// The ports it was given, in the order of [`JobSpec::ports`].
    pub ports: Vec<u16>,
    /// When this status was reached, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// When its present run began, in milliseconds since the Unix epoch.
    pub started_at_ms: Option<u64>,
}

impl JobStatus {
    /// Has its present run been up? It is up now, or unresponsive.
    #[must_use]
    pub fn has_been_up(&self) -> bool {
        self.phase == Phase::Up || self.is_unresponsive && self.phase == Phase::Starting
    }

    /// Until when an unresponsive job is expected to come up again, as after a short overload or a fail-over of its database.
    /// `None` if that time has passed, or the job is not unresponsive.
    #[must_use]
    pub fn may_recover_until(&self, now_ms: u64) -> Option<u64> {
        const PATIENCE_MS: u64 = 30_000;
        // `abs_diff`: clocks of hosts may differ.
        let is_recent = now_ms.abs_diff(self.since_ms) < PATIENCE_MS;
        (self.is_unresponsive && self.phase == Phase::Starting && is_recent)
            .then(|| self.since_ms.saturating_add(PATIENCE_MS))
    }
}

/// A limit that a job went over, and was killed for. Its text is a sentence about the job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "limit")]
#[non_exhaustive]
pub enum Exceeded {
    /// [`Resources::memory_bytes`](crate::Resources::memory_bytes).
    Memory {
        /// The limit.
        limit_bytes: u64,
    },
    /// [`Resources::disk_bytes`](crate::Resources::disk_bytes), while its host's disk was almost full. On a full disk, the job that
    /// has written most is killed even within its limit.
    Disk {
        /// The limit.
        limit_bytes: u64,
        /// What it wrote.
        used_bytes: u64,
    },
    /// [`Volume::size_bytes`](crate::spec::Volume::size_bytes), while its host's disk was almost full. On a full disk, the job
    /// whose volume grows fastest is killed even within that size.
    Volume {
        /// The volume's name.
        name: String,
        /// Its size; `u64::MAX` if it has none.
        limit_bytes: u64,
        /// What it held.
        used_bytes: u64,
    },
}

impl fmt::Display for Exceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Memory { limit_bytes } => {
                let limit = Bytes(*limit_bytes);
                write!(
                    f,
                    "was killed: it used more memory than its limit of {limit}"
                )
            }
            Self::Disk {
                limit_bytes,
                used_bytes,
            } => {
                let (used, limit) = (Bytes(*used_bytes), Bytes(*limit_bytes));
                if used_bytes <= limit_bytes {
                    return write!(
                        f,
                        "was killed: the disk was full, and it had written {used}"
                    );
                }
                write!(
                    f,
                    "was killed: it wrote {used} to an almost full disk, and its limit is {limit}"
                )
            }
            Self::Volume {
                name,
                limit_bytes,
                used_bytes,
            } => {
                if used_bytes <= limit_bytes {
                    return write!(
                        f,
                        "was killed: the disk was full, and its volume {name} grew fastest: free some space on the host"
                    );
                }
                let (used, limit) = (Bytes(*used_bytes), Bytes(*limit_bytes));
                write!(
                    f,
                    "was killed: its volume {name} holds {used} on an almost full disk, and its size is {limit}"
                )
            }
        }
    }
}

/// What a job uses now, as its host measures it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct JobUsage {
    /// Processor time, in thousandths of a processor.
    pub cpu_millis: u64,
    /// Processor time since the job's last start. Hosts of earlier releases do not tell it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_total_ms: Option<u64>,
    /// When `cpu_total_ms` was read, by the host's monotonic clock: only differences have a meaning.
    #[serde(default)]
    pub measured_at_ms: u64,
    /// Memory.
    pub memory_bytes: u64,
    /// Processes and threads.
    pub processes: u64,
}

/// Where in its life a job is.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Phase {
    /// Placed; its host has not said anything of it yet.
    #[default]
    Pending,
    /// Its files are fetched or its process is starting; not healthy yet.
    Starting,
    /// It runs, and its health checks pass.
    Up,
    /// It ended by itself or became unhealthy, and is started again after a delay.
    Restarting,
    /// It was told to stop.
    Stopping,
    /// It ended as it should: it was stopped, or ran to completion with exit status 0. Final.
    Done,
    /// It ended with another exit status and is not started again. Final.
    Crashed,
    /// The host could not run it, lost it, or stopped a job that runs once although the cell did not ask. Final.
    Failed,
}

impl Phase {
    /// Is this the end of the job?
    #[must_use]
    pub fn is_final(self) -> bool {
        matches!(self, Self::Done | Self::Crashed | Self::Failed)
    }
}
