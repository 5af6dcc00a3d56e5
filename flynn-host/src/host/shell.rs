//! The loop around the supervisor: feeds it events, and carries out its commands.

use std::{
    collections::{BTreeMap, HashMap},
    future::Future,
    iter,
    sync::Arc,
    time::Duration,
};

use flynn_discovery::Backoff;
use flynn_sched::{JobId, Phase};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::{AbortHandle, JoinHandle, JoinSet},
    time::{Instant, sleep_until, timeout},
};

use super::{
    JobView, Jobs, Shutdown, checks,
    machine::Machine,
    registrar::{Registrar, Request, instances},
    reporter::Reports,
};
use crate::{
    Error,
    clock::wall_ms,
    journal::{Change, Journal},
    log::LogLine,
    runtime::ExitStatus,
    supervisor::{Command, Event, Failure, FailureKind, Now, Supervisor, Survivor},
};

pub(super) struct Shell {
    pub(super) machine: Arc<Machine>,
    pub(super) journal: Arc<dyn Journal>,
    pub(super) supervisor: Supervisor,
    pub(super) reports: Arc<Reports>,
    pub(super) events: mpsc::Receiver<Event>,
    pub(super) event_sender: mpsc::Sender<Event>,
    pub(super) shutdown: mpsc::Receiver<Shutdown>,
    pub(super) jobs: watch::Sender<Arc<Jobs>>,
    pub(super) link: JoinHandle<Result<(), Error>>,
    pub(super) leave: Option<oneshot::Sender<bool>>,
    pub(super) failure: watch::Sender<Option<Arc<Error>>>,
    pub(super) disk_faults: mpsc::Receiver<Error>,
    /// How long stopping all jobs may take beyond the longest grace.
    pub(super) stop_margin: Duration,
    /// Lines for jobs' logs, in order.
    pub(super) notes: mpsc::Sender<Note>,
    pub(super) registrars: HashMap<JobId, Registrar>,
    pub(super) checks: HashMap<JobId, AbortHandle>,
    pub(super) tasks: JoinSet<()>,
    pub(super) began: Instant,
    /// Held for as long as this works in its data directory.
    pub(super) _lock: std::fs::File,
}

/// What happens to a job's log, in order.
#[derive(Debug)]
pub(super) enum Note {
    Write(JobId, LogLine),
    Drop(JobId),
}

impl Shell {
    pub(super) async fn run(mut self, survivors: Vec<Survivor>) {
        self.handle(Event::Recovered(survivors)).await;
        let mut stopping: Option<Instant> = None;
        loop {
            let wake = self.supervisor.next_wake().map(|at| self.began + at);
            let has_failed = self.failure.borrow().is_some();
            let event = tokio::select! {
                Some(event) = self.events.recv() => event,
                () = sleep_until(wake.unwrap_or(self.began)), if wake.is_some() => Event::Woken,
                shutdown = self.shutdown.recv() => match shutdown {
                    Some(Shutdown::StopJobs) => {
                        let grace = self.supervisor.longest_stop_grace();
                        stopping = Some(Instant::now() + grace + self.stop_margin);
                        Event::StopAll
                    }
                    Some(Shutdown::LeaveJobs) | None => {
                        self.leave_jobs().await;
                        return;
                    }
                },
                ended = &mut self.link, if !self.link.is_finished() || self.leave.is_some() => {
                    self.leave = None;
                    if let Ok(Err(error)) = ended {
                        self.fail(error);
                    }
                    continue;
                },
                error = self.machine.network.failed(), if !has_failed => {
                    self.fail(error);
                    continue;
                },
                Some(error) = self.disk_faults.recv(), if !has_failed => {
                    self.fail(error);
                    continue;
                },
                Some(_) = self.tasks.join_next() => continue,
                () = sleep_until(stopping.unwrap_or(self.began)), if stopping.is_some() => {
                    tracing::warn!("jobs did not stop in time");
                    self.leave_cell(true).await;
                    return;
                }
            };
            self.handle(event).await;
            if stopping.is_some() && self.supervisor.is_idle() {
                let _ = timeout(FLUSH, self.reports.flushed()).await;
                self.leave_cell(true).await;
                return;
            }
        }
    }

    fn fail(&mut self, error: Error) {
        tracing::error!(%error, "the host cannot go on");
        // Another host has our id or our addresses, or will run our jobs. So they leave discovery.
        self.registrars.clear();
        self.failure.send_replace(Some(Arc::new(error)));
    }

    async fn leave_jobs(&mut self) {
        let abandoned: Vec<_> = self
            .registrars
            .values()
            .map(|registrar| {
                let (done, is_done) = oneshot::channel();
                registrar.request(Request::Abandon(done));
                is_done
            })
            .collect();
        // A registrar that is dropped before it has this request deregisters its job.
        let _ = timeout(FLUSH, futures::future::join_all(abandoned)).await;
        let _ = timeout(FLUSH, self.reports.flushed()).await;
        self.leave_cell(false).await;
    }

    async fn leave_cell(&mut self, leaves: bool) {
        if let Some(leave) = self.leave.take() {
            let _ = leave.send(leaves);
            if timeout(FLUSH, &mut self.link).await.is_err() {
                self.link.abort();
            }
        }
    }

    /// Handles `first` and the events that wait, with one write of the journal and one copy of the jobs.
    async fn handle(&mut self, first: Event) {
        let now = Now {
            at: Instant::now() - self.began,
            wall_ms: wall_ms(),
        };
        // Events and commands are not logged: they hold the jobs' variables.
        let (mut commands, mut is_told) = (Vec::new(), false);
        let waiting = iter::from_fn(|| self.events.try_recv().ok());
        for event in iter::once(first).chain(waiting).take(MAX_BATCH) {
            is_told |= matches!(event, Event::Assigned(_));
            commands.append(&mut self.supervisor.handle(now, event));
        }
        self.remember(&commands).await;
        for command in commands {
            self.perform(command);
        }
        if is_told {
            self.machine.network.settle();
        }
        let jobs: BTreeMap<JobId, JobView> = self
            .supervisor
            .jobs()
            .map(|(job, status, has_container)| {
                let view = JobView {
                    job: Arc::clone(job),
                    status: status.clone(),
                    has_container,
                };
                (job.id.clone(), view)
            })
            .collect();
        self.jobs.send_replace(Arc::new(jobs));
    }

    /// Writes all changes to the journal at once, before any command is carried out.
    async fn remember(&self, commands: &[Command]) {
        let changes: Vec<Change> = commands
            .iter()
            .filter_map(|command| match command {
                Command::Remember(record) => Some(Change::Put(record.clone())),
                Command::Forget(id) => Some(Change::Remove(id.clone())),
                _ => None,
            })
            .collect();
        if changes.is_empty() {
            return;
        }
        // Jobs go on without the journal. The next write saves the whole state.
        if let Err(error) = self.journal.apply(changes).await {
            tracing::error!(%error, "could not write the journal");
        }
    }

    fn perform(&mut self, command: Command) {
        let machine = Arc::clone(&self.machine);
        match command {
            Command::Remember(_) => {}
            Command::KeepEndpoint(job, endpoint) => machine.network.restore(&job, &endpoint),
            Command::FreeEndpoint(id) => machine.network.detach(&id),
            Command::Forget(id) => {
                machine.network.detach(&id);
                self.registrars.remove(&id);
            }
            Command::Prepare(job, run) => {
                let mut jobs = self.jobs.subscribe();
                self.spawn(async move {
                    let id = job.id.clone();
                    let is_stopping = |jobs: &Arc<Jobs>| {
                        let view = jobs.get(&job.id);
                        view.is_some_and(|view| view.status.phase == Phase::Stopping)
                    };
                    let prepared = tokio::select! {
                        prepared = machine.prepare(&job) => prepared,
                        // Nobody needs its files any more, and fetching them may take long.
                        _ = jobs.wait_for(is_stopping) => Err(Error::NotRunning { job: id.clone() }),
                    };
                    match prepared {
                        Ok(endpoint) => Event::Prepared(id, run, endpoint),
                        Err(error) => failed(id, run, &error),
                    }
                });
            }
            Command::Create(job, endpoint, run) => {
                self.spawn(async move {
                    match machine.create(&job, &endpoint).await {
                        Ok(()) => Event::Created(job.id.clone(), run),
                        Err(error) => failed(job.id.clone(), run, &error),
                    }
                });
            }
            Command::Start(id, run) => {
                self.spawn(async move {
                    match machine.runtime.start(&id).await {
                        Ok(started) => Event::Started(id, run, started),
                        Err(error) => failed(id, run, &error),
                    }
                });
            }
            Command::Watch(id, run) => {
                self.spawn(async move {
                    let status = wait(&machine, &id).await;
                    Event::Exited(id, run, status)
                });
            }
            Command::Check(job, endpoint, run, started_at_ms) => {
                let id = job.id.clone();
                let events = self.event_sender.clone();
                let checking = checks::check(job, endpoint, run, started_at_ms, events);
                let checking = self.tasks.spawn(checking);
                if let Some(before) = self.checks.insert(id, checking) {
                    before.abort();
                }
            }
            Command::StopChecks(id) => {
                if let Some(checking) = self.checks.remove(&id) {
                    checking.abort();
                }
            }
            Command::Register(job, endpoint) => {
                let instances = instances(&machine, &job, &endpoint);
                self.registrar(&job.id)
                    .request(Request::Register(instances));
            }
            Command::Deregister(id, run) => self.registrar(&id).request(Request::Deregister(run)),
            Command::Kill(id, _, signal) => {
                self.tasks.spawn(async move {
                    match machine.runtime.kill(&id, signal).await {
                        Ok(()) | Err(Error::NotRunning { .. } | Error::UnknownJob { .. }) => {}
                        Err(error) => tracing::error!(job = %id, %error, "could not signal"),
                    }
                });
            }
            Command::Delete(id, run) => {
                self.spawn(async move {
                    let mut backoff = Backoff::default();
                    while let Err(error) = machine.delete(&id).await {
                        tracing::error!(job = %id, %error, "could not clear a job away, trying again");
                        backoff.wait().await;
                    }
                    Event::Deleted(id, run)
                });
            }
            Command::DropLog(id) => self.note(Note::Drop(id)),
            Command::Note(id, text) => {
                self.note(Note::Write(id, LogLine::host(wall_ms(), text)));
            }
            Command::Report(id, status) => {
                tracing::info!(
                    job = %id,
                    phase = ?status.phase,
                    error = status.error.as_deref().unwrap_or_default(),
                    restarts = status.restarts,
                    "job"
                );
                self.reports.add(id, status);
            }
        }
    }

    /// Does something that takes a while, and tells the supervisor how it went.
    fn spawn(&mut self, work: impl Future<Output = Event> + Send + 'static) {
        let events = self.event_sender.clone();
        self.tasks.spawn(async move {
            let event = work.await;
            let _ = events.send(event).await;
        });
    }

    fn registrar(&mut self, id: &JobId) -> &Registrar {
        let (machine, events, tasks) = (&self.machine, &self.event_sender, &mut self.tasks);
        self.registrars.entry(id.clone()).or_insert_with(|| {
            Registrar::start(id.clone(), Arc::clone(machine), events.clone(), tasks)
        })
    }

    fn note(&self, note: Note) {
        if let Err(error) = self.notes.try_send(note) {
            tracing::warn!(%error, "a line for a job's log was dropped");
        }
    }
}

/// Writes notes into logs, in order, for ever.
pub(super) async fn write_notes(machine: Arc<Machine>, mut notes: mpsc::Receiver<Note>) {
    while let Some(note) = notes.recv().await {
        let written = match note {
            Note::Write(id, line) => machine.logs.append(&id, vec![line]).await,
            Note::Drop(id) => machine.logs.remove(&id).await,
        };
        if let Err(error) = written {
            tracing::warn!(%error, "could not write to a job's log");
        }
    }
}

async fn wait(machine: &Machine, id: &JobId) -> ExitStatus {
    let mut backoff = Backoff::default();
    loop {
        match machine.runtime.wait(id).await {
            Ok(status) => return status,
            Err(Error::UnknownJob { .. }) => {
                return ExitStatus::lost("was lost: its container is gone");
            }
            Err(error) => {
                tracing::error!(job = %id, %error, "could not wait for a job, trying again");
                backoff.wait().await;
            }
        }
    }
}

fn failed(id: JobId, run: u32, error: &Error) -> Event {
    let kind = match error {
        Error::Command { .. } => FailureKind::Command,
        error if error.is_transient() => FailureKind::Transient,
        _ => FailureKind::Permanent,
    };
    let failure = Failure {
        error: super::reporter::shortened(error.to_string()),
        kind,
    };
    Event::Failed(id, run, failure)
}

/// How many events are handled without a pause for other tasks.
const MAX_BATCH: usize = 32;

/// How long the last reports may take at shutdown.
const FLUSH: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    /// The text can come from an image. It is written to the journal, and copied at each event.
    #[test]
    fn a_long_error_is_not_kept_whole() {
        let error = Error::invalid("user", "x".repeat(1 << 20));
        let Event::Failed(.., failure) = failed(JobId::parse("a").unwrap(), 1, &error) else {
            unreachable!()
        };
        assert_eq!(failure.error.len(), 2048);
    }
}
