//! One job's life on this host, as a state machine without IO.
//!
//! ```text
//!            ┌────────────────────────── back off ◀──────────────────────────┐
//!            ▼                                                               │
//! queued ─▶ preparing ─▶ creating ─▶ (waiting) ─▶ starting ─▶ running ─▶ deleting ─▶ ended
//!                                                               │            ▲
//!                                                               ▼            │
//!                                        draining ─▶ terminating ─▶ killing ─┘
//! ```

mod ending;
mod recovery;

use std::{sync::Arc, time::Duration};

use flynn_sched::{
    Job, JobId, JobStatus, Phase,
    spec::{Check, CheckKind},
};

use crate::{
    journal::Record,
    network::Endpoint,
    runtime::Started,
    supervisor::event::{Command, Context},
};

/// A job and where it stands.
#[derive(Debug)]
pub(crate) struct JobState {
    pub(crate) job: Arc<Job>,
    pub(crate) status: JobStatus,
    pub(crate) stage: Stage,
    /// Is it in the list of the cell?
    pub(crate) is_assigned: bool,
    /// Was it told to stop, for whatever reason? It is not started again then.
    pub(crate) is_stopping: bool,
    /// The number of the current run. Late events of earlier runs are ignored.
    pub(crate) run: u32,
    /// Consecutive short runs and failed starts; decides the back-off.
    failures: u32,
}

/// Where a job stands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Waits for its turn to start.
    Queued,
    /// Its address, ports and files are being made ready.
    Preparing,
    /// Its container is being made.
    Creating,
    /// It starts when a client has attached.
    Waiting {
        until: Duration,
    },
    /// Its process is being started.
    Starting,
    Running(Running),
    Stopping(Stopping),
    /// Its container and files are being removed.
    Deleting(Then),
    /// Waits before it is started again.
    BackOff {
        until: Duration,
    },
    /// Nothing of it is left on this host but its log.
    Ended,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Running {
    /// Which ports, by their index, have passed their check; those without one are in it from the start.
    healthy: Vec<bool>,
    /// A port that has not passed its check yet, with the last reason.
    not_ready: Option<(usize, String)>,
    /// When the start timeouts of its ports began; `None` once it was up.
    starting_since: Option<Duration>,
    /// Has a port without `kill_down` missed its start timeout? Then only the timeouts of ports with it still count.
    is_late: bool,
    /// Was its registration asked for?
    is_registered: bool,
    /// Has a failed check taken it out of discovery, while its callers may still have requests open?
    is_leaving: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stopping {
    step: Step,
    /// Why the host ends a job that is still wanted.
    why: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Out of discovery; clients are given time to notice.
    Draining { until: Duration },
    /// It was asked to end.
    Terminating { kill_at: Duration },
    /// SIGKILL was sent, and is repeated until the job has ended.
    Killing { again_at: Duration },
}

/// What comes after a job's container and files are gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Then {
    BackOff { until: Duration },
    End,
}

impl JobState {
    /// A job that is new to this host.
    pub(crate) fn new(job: Arc<Job>) -> Self {
        Self {
            status: JobStatus {
                phase: Phase::Starting,
                ..JobStatus::default()
            },
            stage: Stage::Queued,
            is_assigned: true,
            is_stopping: false,
            run: 0,
            failures: 0,
            job,
        }
    }

    /// A job that was told to stop before this host heard of it.
    pub(crate) fn never_run(job: Arc<Job>) -> Self {
        let mut state = Self::new(job);
        state.is_stopping = true;
        state.status.phase = Phase::Done;
        state.stage = Stage::Ended;
        state
    }

    pub(crate) fn record(&self) -> Record {
        Record {
            job: (*self.job).clone(),
            status: self.status.clone(),
        }
    }

    pub(crate) fn is_starting(&self) -> bool {
        matches!(
            self.stage,
            Stage::Preparing | Stage::Creating | Stage::Starting
        )
    }

    /// Does it, or may it soon, have a process?
    pub(crate) fn may_run(&self) -> bool {
        !matches!(
            self.stage,
            Stage::Ended | Stage::Queued | Stage::BackOff { .. }
        )
    }

    /// Can clients attach to it?
    pub(crate) fn has_container(&self) -> bool {
        matches!(
            self.stage,
            Stage::Waiting { .. } | Stage::Starting | Stage::Running(_) | Stage::Stopping(_)
        )
    }

    /// When it wants to be woken.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        match &self.stage {
            Stage::BackOff { until } | Stage::Waiting { until } => Some(*until),
            Stage::Running(running) => {
                let (_, check) = self.next_to_time_out(running)?;
                Some(running.starting_since? + check.start_timeout)
            }
            Stage::Stopping(stopping) => Some(match stopping.step {
                Step::Draining { until } => until,
                Step::Terminating { kill_at } => kill_at,
                Step::Killing { again_at } => again_at,
            }),
            _ => None,
        }
    }

    /// Its turn to start has come.
    pub(crate) fn begin(&mut self, cx: &mut Context<'_>) {
        // A command that cannot be run has a status and no start. It counts too: deployments give up by this number.
        if self.status.started_at_ms.is_some() || self.status.exit_status.is_some() {
            self.status.restarts += 1;
        }
        self.run += 1;
        self.stage = Stage::Preparing;
        cx.commands
            .push(Command::Prepare(Arc::clone(&self.job), self.run));
    }

    pub(crate) fn prepared(&mut self, endpoint: Endpoint, cx: &mut Context<'_>) {
        if self.stage != Stage::Preparing {
            return;
        }
        self.status.addr = Some(endpoint.addr);
        self.status.ports.clone_from(&endpoint.ports);
        if self.is_stopping {
            self.delete(Then::End, cx);
        } else {
            self.stage = Stage::Creating;
            cx.commands
                .push(Command::Create(Arc::clone(&self.job), endpoint, self.run));
        }
    }

    pub(crate) fn created(&mut self, cx: &mut Context<'_>) {
        if self.stage != Stage::Creating {
            return;
        }
        if self.is_stopping {
            self.delete(Then::End, cx);
        } else if self.job.spec.waits_for_attach {
            self.stage = Stage::Waiting {
                until: cx.now.at + ATTACH_TIMEOUT,
            };
        } else {
            self.stage = Stage::Starting;
            cx.commands.push(Command::Start(self.id(), self.run));
        }
    }

    /// A client has attached.
    pub(crate) fn attached(&mut self, cx: &mut Context<'_>) {
        if matches!(self.stage, Stage::Waiting { .. }) {
            self.stage = Stage::Starting;
            cx.commands.push(Command::Start(self.id(), self.run));
        }
    }

    pub(crate) fn started(&mut self, started: Started, cx: &mut Context<'_>) {
        if self.stage != Stage::Starting {
            return;
        }
        self.enter_running(started, false, cx);
        if self.is_stopping {
            self.stop(cx);
        }
    }

    fn enter_running(&mut self, started: Started, is_up: bool, cx: &mut Context<'_>) {
        self.status.started_at_ms = Some(started.at_ms);
        let spec = &self.job.spec;
        let healthy: Vec<bool> = (0..spec.ports.len())
            .map(|port| self.check(port).is_none())
            .collect();

        let is_healthy = healthy.iter().all(|h| *h);
        self.stage = Stage::Running(Running {
            healthy,
            starting_since: Some(cx.now.at),
            ..Running::default()
        });
        cx.commands.push(Command::Watch(self.id(), self.run));
        if is_healthy {
            self.up(cx);
        } else if let Some(endpoint) = self.endpoint() {
            let job = Arc::clone(&self.job);
            let starting = (!is_up).then_some(started.at_ms);
            cx.commands
                .push(Command::Check(job, endpoint, self.run, starting));
        }
    }

    /// Of the ports that are not healthy, the one with the shortest start timeout.
    fn next_to_time_out(&self, running: &Running) -> Option<(usize, &Check)> {
        let waiting = (0..running.healthy.len()).filter(|port| !running.healthy[*port]);
        let checks = waiting.filter_map(|port| Some((port, self.check(port)?)));
        let checks = checks.filter(|(_, check)| check.kill_down || !running.is_late);
        checks.min_by_key(|(_, check)| check.start_timeout)
    }

    fn check(&self, port: usize) -> Option<&Check> {
        let service = self.job.spec.ports.get(port)?.service.as_ref()?;
        service.check.as_ref()
    }

    /// Where it is reached, once it was given an address.
    pub(crate) fn endpoint(&self) -> Option<Endpoint> {
        Some(Endpoint {
            addr: self.status.addr?,
            ports: self.status.ports.clone(),
            namespace: None,
            name_server: None,
        })
    }

    fn up(&mut self, cx: &mut Context<'_>) {
        let endpoint = self.endpoint();
        let Stage::Running(running) = &mut self.stage else {
            return;
        };
        running.starting_since = None;
        self.status.is_never_ready = false;
        self.status.error = None;
        let has_service = self.job.spec.ports.iter().any(|p| p.service.is_some());
        match endpoint.filter(|_| has_service) {
            None => self.status.phase = Phase::Up,
            Some(_) if running.is_registered => {}
            Some(endpoint) => {
                running.is_registered = true;
                cx.commands
                    .push(Command::Register(Arc::clone(&self.job), endpoint));
            }
        }
    }

    /// Its ports are in discovery. It is up only now, because schedulers stop the job that it replaces when it is.
    pub(crate) fn registered(&mut self) {
        if self.awaits_registration() {
            self.status.phase = Phase::Up;
            // Not earlier: a job that starts and is not unresponsive counts as one that has never served.
            self.status.is_unresponsive = false;
            self.status.error = None;
        }
    }

    pub(crate) fn not_registered(&mut self, why: &str) {
        if self.awaits_registration() {
            self.status.error = Some(format!("runs, but is not registered yet: {why}"));
        }
    }

    fn awaits_registration(&self) -> bool {
        let is_asked = matches!(&self.stage, Stage::Running(running) if running.is_registered);
        is_asked && self.status.phase != Phase::Up
    }

    /// A port has passed its check.
    pub(crate) fn healthy(&mut self, port: usize, cx: &mut Context<'_>) {
        let Stage::Running(running) = &mut self.stage else {
            return;
        };
        if let Some(healthy) = running.healthy.get_mut(port) {
            *healthy = true;
        }
        if running.healthy.iter().all(|h| *h) {
            self.up(cx);
        }
    }

    /// Keeps why a port is not ready, for the case that it never will be.
    pub(crate) fn not_ready(&mut self, port: usize, why: String) {
        if let Stage::Running(running) = &mut self.stage {
            running.not_ready = Some((port, why));
        }
    }

    /// A port has failed its check, often enough to count.
    pub(crate) fn unhealthy(&mut self, port: usize, why: &str, cx: &mut Context<'_>) {
        let kills = self.check(port).is_some_and(|check| check.kill_down);
        let number = self.status.ports.get(port).copied().unwrap_or(0);
        let Stage::Running(running) = &mut self.stage else {
            return;
        };
        let Some(healthy) = running.healthy.get_mut(port) else {
            return;
        };
        // While the job starts, the start timeouts decide.
        let is_starting = running.starting_since.is_some() && !running.is_late;
        if !std::mem::replace(healthy, false) || is_starting {
            return;
        }
        let error = format!("port {number} stopped answering: {why}");
        self.status.error = Some(error.clone());
        if running.is_registered {
            self.status.phase = Phase::Starting;
            self.status.is_unresponsive = true;
        }
        if kills {
            self.end(Some(error), cx);
        } else if running.is_registered {
            (running.is_registered, running.is_leaving) = (false, true);
            cx.commands.push(Command::Deregister(self.id(), self.run));
        }
    }

    /// Acts on a deadline that has passed. Returns whether the job must now be queued for a start.
    pub(crate) fn woken(&mut self, cx: &mut Context<'_>) -> bool {
        if self.deadline().is_none_or(|deadline| deadline > cx.now.at) {
            return false;
        }
        match &self.stage {
            Stage::BackOff { .. } => {
                self.stage = Stage::Queued;
                return true;
            }
            Stage::Waiting { .. } => {
                let timeout = seconds(ATTACH_TIMEOUT);
                self.fail(format!("no client attached within {timeout}"), cx);
            }
            Stage::Running(running) => {
                let Some((late, check)) = self.next_to_time_out(running) else {
                    return false;
                };
                let number = self.status.ports.get(late).copied().unwrap_or(0);
                let (timeout, kills) = (check.start_timeout, check.kill_down);
                let did = match &check.kind {
                    CheckKind::Http { path, status } => {
                        format!("never answered GET {path} with status {status} on")
                    }
                    _ => "never opened".to_owned(),
                };
                let last = running.not_ready.as_ref().filter(|(port, _)| *port == late);
                let last = last.map_or_else(String::new, |(_, why)| format!(" ({why})"));
                let error = format!("{did} port {number} within {}{last}", seconds(timeout));
                self.status.is_never_ready = true;
                self.status.error = Some(error.clone());
                if kills {
                    self.end(Some(error), cx);
                } else if let Stage::Running(running) = &mut self.stage {
                    running.is_late = true;
                }
            }
            Stage::Stopping(stopping) => match stopping.step {
                Step::Draining { .. } => {
                    let why = stopping.why.clone();
                    self.terminate(why, cx);
                }
                Step::Terminating { .. } => {
                    let grace = self.job.spec.stop_grace.unwrap_or(cx.options.stop_grace);
                    let text = format!("did not stop within {}: killed", seconds(grace));
                    self.note(text, cx);
                    self.kill(cx);
                }
                Step::Killing { .. } => self.kill(cx),
            },
            _ => {}
        }
        false
    }

    fn note(&self, text: String, cx: &mut Context<'_>) {
        cx.commands.push(Command::Note(self.id(), text));
    }

    fn id(&self) -> JobId {
        self.job.id.clone()
    }
}

/// A duration for messages, such as `0.2 s`.
pub(crate) fn seconds(duration: Duration) -> String {
    let tenths = duration.as_millis() / 100;
    if tenths.is_multiple_of(10) && tenths > 0 {
        format!("{} s", tenths / 10)
    } else {
        format!("{}.{} s", tenths / 10, tenths % 10)
    }
}

/// How long a job waits for its first client.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(600);
