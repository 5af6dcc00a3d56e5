//! The supervisor's events, commands and options.

use std::{sync::Arc, time::Duration};

use flynn_sched::{Exceeded, Job, JobId, JobStatus};

use crate::{
    journal::Record,
    network::Endpoint,
    runtime::{ContainerState, ExitStatus, Signal, Started},
};

/// The supervisor's timeouts and limits.
#[derive(Debug, Clone)]
pub(crate) struct Options {
    pub(crate) stop_grace: Duration,
    /// How long clients have to notice that a job is out of discovery.
    pub(crate) drain_delay: Duration,
    /// How long deregistration may take, including the wait for the job's callers.
    pub(crate) leave_timeout: Duration,
    /// How many jobs of the past are remembered.
    pub(crate) past_jobs: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            stop_grace: Duration::from_secs(30),
            drain_delay: Duration::from_secs(1),
            leave_timeout: Duration::from_secs(5),
            past_jobs: 100,
        }
    }
}

/// The present, read once per event.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Now {
    /// On a clock that only goes forward; zero is some time in the past.
    pub(crate) at: Duration,
    pub(crate) wall_ms: u64,
}

/// The inputs and the output of one job's reaction to an event.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    pub(crate) now: Now,
    pub(crate) options: &'a Options,
    pub(crate) commands: Vec<Command>,
}

impl<'a> Context<'a> {
    pub(crate) fn new(now: Now, options: &'a Options) -> Self {
        Self {
            now,
            options,
            commands: Vec::new(),
        }
    }
}

/// A fact for the supervisor. Each `u32` is the number of a run, see `JobState::run`.
#[derive(Debug, Clone)]
pub(crate) enum Event {
    /// What was found at the start of the daemon. The first event, once.
    Recovered(Vec<Survivor>),
    /// All jobs the cell wants here.
    Assigned(Vec<Arc<Job>>),
    Prepared(JobId, u32, Endpoint),
    Created(JobId, u32),
    /// A client is connected to the job's streams.
    Attached(JobId),
    Started(JobId, u32, Started),
    /// Preparing, creating or starting did not work.
    Failed(JobId, u32, Failure),
    /// A check has failed, for this reason, before the port's first success.
    NotReady(JobId, u32, usize, String),
    Healthy(JobId, u32, usize),
    Unhealthy(JobId, u32, usize, String),
    Exited(JobId, u32, ExitStatus),
    /// The run with this start time went over a limit that the host enforces itself.
    Exceeded(JobId, Option<u64>, Exceeded),
    Registered(JobId),
    /// An attempt to register has failed, for this reason. More follow.
    NotRegistered(JobId, String),
    Deregistered(JobId, u32),
    Deleted(JobId, u32),
    /// An operator wants the job to stop.
    StopRequested(JobId),
    /// An operator wants all jobs to stop, and none to start.
    StopAll,
    Woken,
}

/// A job that the journal or the runtime still knows.
#[derive(Debug, Clone)]
pub(crate) struct Survivor {
    pub(crate) id: JobId,
    pub(crate) record: Option<Record>,
    pub(crate) container: Option<ContainerState>,
}

/// Why a job could not be started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) error: String,
    pub(crate) kind: FailureKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// The host's fault; a retry may succeed.
    Transient,
    /// The host's fault; a retry is unlikely to succeed.
    Permanent,
    /// The job's fault: its command cannot be run.
    Command,
}

/// A command for the shell. This enum is everything a host can do.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Command {
    /// Write the record to the journal, before any other command is carried out.
    Remember(Box<Record>),
    /// Reserve the address and ports that the job had before the daemon restarted.
    KeepEndpoint(Arc<Job>, Endpoint),
    /// The job has ended, and the cell still has it; its address and ports are free.
    FreeEndpoint(JobId),
    /// Forget the job; its address and ports are free.
    Forget(JobId),
    /// Make its address, ports and files ready.
    Prepare(Arc<Job>, u32),
    Create(Arc<Job>, Endpoint, u32),
    Start(JobId, u32),
    /// Send [`Event::Exited`] when the container ends.
    Watch(JobId, u32),
    /// Run the job's health checks, and send an event for each change. The last field is when the run started, in milliseconds since the
    /// Unix epoch, or `None` for a job that is up already.
    Check(Arc<Job>, Endpoint, u32, Option<u64>),
    StopChecks(JobId),
    /// Put its ports into discovery.
    Register(Arc<Job>, Endpoint),
    Deregister(JobId, u32),
    Kill(JobId, u32, Signal),
    /// Remove container and files.
    Delete(JobId, u32),
    DropLog(JobId),
    /// Write a line into the job's log.
    Note(JobId, String),
    Report(JobId, JobStatus),
}
