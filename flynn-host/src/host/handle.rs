//! [`HostHandle`]: queries and commands for a running host. The host API is built on it.

use std::{collections::BTreeMap, fmt, io, sync::Arc, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use flynn_sched::{
    HostId, Job, JobId, JobStatus, JobUsage, Phase,
    spec::{Artifact, Volume},
};
use futures::{
    FutureExt, Stream,
    stream::{self, BoxStream, StreamExt},
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};

use super::{Drain, machine::Machine};
use crate::{
    Error, Result,
    attach::{Attached, Channel, Frame, flags},
    clock::monotonic_ms,
    error::blocking,
    image::{ArtifactReader, is_sha256},
    log::{Cursor, LogLine, LogSink, LogStream, Tail, TailOptions},
    runtime::{AttachOptions, Attachment, Process, Signal, TerminalSize},
    supervisor::Event,
    tree,
    volume::archive,
};

/// A handle on a running host. Cheap to clone; it does not keep the host alive.
#[derive(Clone)]
pub struct HostHandle {
    pub(super) machine: Arc<Machine>,
    pub(super) events: mpsc::Sender<Event>,
    pub(super) jobs: watch::Receiver<Arc<Jobs>>,
}

/// A host's current jobs, and its most recent past ones.
pub type Jobs = BTreeMap<JobId, JobView>;

/// A job as its host sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobView {
    /// The job as it was assigned. Its own `status` is from that time.
    pub job: Arc<Job>,
    /// The current status.
    pub status: JobStatus,
    /// Can clients attach to it?
    pub has_container: bool,
}

/// A client's request to attach to a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AttachRequest {
    /// The bits of [`flags`].
    pub flags: u8,
    /// The size of its terminal, if it has one.
    pub size: Option<TerminalSize>,
}

/// The answer to an [`AttachRequest`]: first the replay, then the live streams.
#[derive(Debug)]
#[non_exhaustive]
pub struct AttachSession {
    /// The logged output, if it was requested.
    pub replay: Vec<Frame>,
    /// The live streams, if they were requested and the job has not ended.
    pub live: Option<Attached>,
    /// The exit status, if the job has ended with one. Otherwise the replay of an ended job ends with an error.
    pub exit: Option<u32>,
}

impl HostHandle {
    /// The host's identity.
    #[must_use]
    pub fn id(&self) -> &HostId {
        &self.machine.id
    }

    /// The address of its jobs.
    #[must_use]
    pub fn addr(&self) -> &str {
        &self.machine.addr
    }

    /// The drain in force, if any.
    #[must_use]
    pub fn drain(&self) -> Option<Drain> {
        self.machine.draining.get()
    }

    /// Starts or ends a drain. Schedulers move services elsewhere within their budgets, and let batch jobs run until the deadline. The
    /// drain survives restarts of the daemon. Returns once it is saved; the cell learns of it soon after.
    ///
    /// # Errors
    ///
    /// [`Error::File`], [`Error::DiskFull`]: the drain could not be saved, and nothing has changed.
    ///
    /// # Cancel safety
    ///
    /// A dropped call may or may not have had its effect.
    pub async fn set_drain(&self, drain: Option<Drain>) -> Result<()> {
        let machine = Arc::clone(&self.machine);
        blocking(move || machine.draining.set(drain)).await
    }

    /// Its jobs as they are now.
    #[must_use]
    pub fn jobs(&self) -> Arc<Jobs> {
        Arc::clone(&self.jobs.borrow())
    }

    /// Its jobs as they are now, and again after each change; a slow reader skips states, never the last.
    pub fn watch_jobs(&self) -> BoxStream<'static, Arc<Jobs>> {
        tokio_stream::wrappers::WatchStream::new(self.jobs.clone()).boxed()
    }

    /// One job.
    ///
    /// # Errors
    ///
    /// [`Error::UnknownJob`].
    pub fn job(&self, id: &JobId) -> Result<JobView> {
        self.jobs
            .borrow()
            .get(id)
            .cloned()
            .ok_or_else(|| Error::UnknownJob { job: id.clone() })
    }

    /// The running jobs' use of resources, with processor time measured over 0.1 s. Jobs that the runtime cannot measure are left out.
    pub async fn usage(&self) -> BTreeMap<JobId, JobUsage> {
        let jobs = self.jobs();
        let running = jobs.iter().filter(|(_, view)| view.has_container);
        let running: Vec<JobId> = running.map(|(id, _)| id.clone()).collect();
        let usages = running.into_iter().map(|id| {
            let machine = Arc::clone(&self.machine);
            async move {
                let before = machine.runtime.usage(&id).await.ok()?;
                let began = Instant::now();
                sleep(SAMPLE).await;
                let now = machine.runtime.usage(&id).await.ok()?;
                let used = now.cpu.saturating_sub(before.cpu).as_micros() * 1000;
                let cpu_millis = used / began.elapsed().as_micros().max(1);
                let usage = JobUsage {
                    cpu_millis: u64::try_from(cpu_millis).unwrap_or(u64::MAX),
                    cpu_total_ms: now.cpu.as_millis().try_into().ok(),
                    measured_at_ms: monotonic_ms(),
                    memory_bytes: now.memory_bytes,
                    processes: now.processes,
                };
                Some((id, usage))
            }
        });
        let usages = stream::iter(usages).buffer_unordered(USAGES);
        usages.filter_map(std::future::ready).collect().await
    }

    /// Waits until `is_wanted` accepts the job, and returns the job. Also waits for a job that has not arrived yet.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`] when the host ends first.
    pub async fn wait_for(
        &self,
        id: &JobId,
        mut is_wanted: impl FnMut(&JobView) -> bool + Send,
    ) -> Result<JobView> {
        let mut jobs = self.jobs.clone();
        let found = jobs
            .wait_for(|jobs| jobs.get(id).is_some_and(&mut is_wanted))
            .await
            .map_err(|_| Error::Closed)?;
        found.get(id).cloned().ok_or(Error::Closed)
    }

    /// Stops a job, with its grace, for good. Returns at once.
    ///
    /// # Errors
    ///
    /// [`Error::UnknownJob`]; [`Error::Closed`].
    pub async fn stop(&self, id: &JobId) -> Result<()> {
        self.job(id)?;
        self.tell(Event::StopRequested(id.clone())).await
    }

    /// Sends a signal to a job.
    ///
    /// # Errors
    ///
    /// [`Error::UnknownJob`]; [`Error::NotRunning`].
    pub async fn signal(&self, id: &JobId, signal: Signal) -> Result<()> {
        self.job(id)?;
        match self.machine.runtime.kill(id, signal).await {
            Err(Error::UnknownJob { job }) => Err(Error::NotRunning { job }),
            result => result,
        }
    }

    /// Connects to a job's streams. A job that waits for a client is started by it. If the job is about to start,
    /// this waits for it.
    ///
    /// # Errors
    ///
    /// [`Error::NotRunning`] when the job has ended and no replay was requested, or when it does not arrive within a minute.
    pub async fn attach(&self, id: &JobId, request: AttachRequest) -> Result<AttachSession> {
        let has = |flag: u8| request.flags & flag != 0;
        let max_wait = if self.job(id).is_ok() {
            START_TIMEOUT
        } else {
            ARRIVAL_TIMEOUT
        };
        loop {
            let arrived = self.wait_for(id, |view| {
                view.has_container || view.status.phase.is_final()
            });
            let Ok(arrived) = timeout(max_wait, arrived).await else {
                return Err(Error::NotRunning { job: id.clone() });
            };
            let view = arrived?;
            if view.has_container && has(flags::STREAM) {
                let options = AttachOptions::default()
                    .with_stdin(has(flags::STDIN))
                    .with_size(request.size);
                match self.machine.runtime.attach(id, options).await {
                    Ok(Attachment { streams, log_end }) => {
                        let replay = match log_end.is_some() && has(flags::LOGS) {
                            true => self.replay(id, request, log_end).await?,
                            false => Vec::new(),
                        };
                        self.tell(Event::Attached(id.clone())).await?;
                        return Ok(AttachSession {
                            replay,
                            live: Some(streams),
                            exit: None,
                        });
                    }
                    // It ended just now; its state will say so in a moment.
                    Err(Error::NotRunning { .. } | Error::UnknownJob { .. }) => {
                        sleep(Duration::from_millis(20)).await;
                        continue;
                    }
                    Err(error) => return Err(error),
                }
            }
            if !has(flags::LOGS) {
                return Err(Error::NotRunning { job: id.clone() });
            }
            let status = view.status;
            let mut replay = self.replay(id, request, None).await?;
            // A job that never ran has no exit status, and must not look like one that ended well.
            let has_ended = status.phase.is_final();
            if has_ended && status.exit_status.is_none() {
                let why = status.error.as_deref().unwrap_or(STOPPED);
                replay.push(Frame::Error(why.to_owned()));
            }
            let code = status.exit_status.filter(|_| has_ended);
            let exit = code.map(|code| u32::try_from(code).unwrap_or(255));
            return Ok(AttachSession {
                replay,
                live: None,
                exit,
            });
        }
    }

    /// Makes an empty volume, unless it is there. Jobs wait for a volume with a [`Volume::host`] until it was made or written.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`]; [`Error::File`].
    pub async fn make_volume(&self, volume: &Volume) -> Result<()> {
        self.machine.volumes.open(volume).await.map(drop)
    }

    /// Is the volume on this host?
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`]; [`Error::File`].
    pub async fn has_volume(&self, volume: &Volume) -> Result<bool> {
        Ok(self.machine.volumes.find(volume).await?.is_some())
    }

    /// Deletes a volume and what it holds. Deleting an absent one succeeds.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] while a job has it; [`Error::File`].
    pub async fn remove_volume(&self, volume: &Volume) -> Result<()> {
        let is_it = |other: &Volume| (&other.owner, &other.name) == (&volume.owner, &volume.name);
        let jobs = self.jobs();
        let mut users = jobs
            .iter()
            .filter(|(_, view)| !view.is_over() && view.job.spec.volumes.iter().any(is_it));
        if let Some((job, _)) = users.next() {
            return Err(Error::invalid(
                format!("volume {}/{}", volume.owner, volume.name),
                format!("job {job} has it: stop that first"),
            ));
        }
        self.machine.volumes.remove(volume).await?;
        self.machine.volumes.remove(&partial(volume)).await
    }

    /// A volume's content as a tar archive. A running job may change files meanwhile. An `Err` item is the last.
    ///
    /// # Errors
    ///
    /// [`Error::Volume`] for a missing one; [`Error::File`]; [`Error::Invalid`] for a path that could not be unpacked.
    pub async fn read_volume(
        &self,
        volume: &Volume,
    ) -> Result<impl Stream<Item = io::Result<Bytes>> + use<>> {
        let dir = self.machine.existing_volume(volume).await?;
        // tar packs such a path, but cannot unpack it. And it writes the whole path for each file.
        let top = dir.clone();
        let search = move || tree::has_too_long_path(&top).map_err(|e| Error::file("read", top, e));
        if blocking(search).await? {
            return Err(Error::invalid(
                "the volume",
                "a path in it has more than 4,095 bytes",
            ));
        }
        archive::pack(&dir).map_err(|e| Error::file("read", dir, e))
    }

    /// Replaces a volume's content with a tar archive. The volume is missing until all of the archive is on the disk, so that
    /// no job starts on half of it, even if the caller or the daemon is interrupted.
    ///
    /// # Errors
    ///
    /// As [`remove_volume`](Self::remove_volume), and when the archive breaks off.
    pub async fn write_volume(
        &self,
        volume: &Volume,
        archive: impl Stream<Item = io::Result<Bytes>> + Send,
    ) -> Result<()> {
        self.remove_volume(volume).await?;
        let (volumes, partial) = (&self.machine.volumes, partial(volume));
        let dir = volumes.open(&partial).await?;
        if let Err(error) = archive::unpack(archive, &dir).await {
            volumes.remove(&partial).await?;
            return Err(Error::file("write", dir, error));
        }
        volumes.rename(&partial, volume).await
    }

    /// Caches the archive of the image with this SHA-256, so that jobs need not fetch it. The content is not verified.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`]; [`Error::Artifact`] when it breaks off; [`Error::DiskFull`].
    pub async fn keep_image(&self, sha256: &str, archive: ArtifactReader) -> Result<()> {
        let image = Artifact {
            uri: format!("docker-archive:{sha256}"),
            sha256: Some(sha256.to_owned()),
            size: None,
        };
        if !is_sha256(sha256) {
            return Err(Error::invalid(
                format!("image {sha256:?}"),
                "its SHA-256 has 64 hexadecimal digits",
            ));
        }
        self.machine.images.keep(&image, archive).await
    }

    /// Runs another command in a running job: see [`ContainerRuntime::exec`](crate::runtime::ContainerRuntime::exec).
    ///
    /// # Errors
    ///
    /// [`Error::UnknownJob`]; [`Error::NotRunning`]; [`Error::Command`] when the command is missing.
    pub async fn exec(
        &self,
        id: &JobId,
        process: &Process,
        size: Option<TerminalSize>,
    ) -> Result<Attached> {
        self.job(id)?;
        let options = AttachOptions::default().with_stdin(true).with_size(size);
        match self.machine.runtime.exec(id, process, options).await {
            Err(Error::UnknownJob { job }) => Err(Error::NotRunning { job }),
            result => result,
        }
    }

    /// The newest lines of a job's log.
    ///
    /// # Errors
    ///
    /// [`Error::File`] when it cannot be read.
    pub async fn log(&self, id: &JobId, options: TailOptions) -> Result<Tail> {
        self.machine.logs.tail(id, options).await
    }

    /// Follows a job's log until the job is over and all of it was read.
    pub fn follow_log(&self, id: &JobId, from: Cursor) -> BoxStream<'static, Result<LogLine>> {
        let (handle, job) = (self.clone(), id.clone());
        let over = async move {
            let arrived = handle.wait_for(&job, |_| true);
            if timeout(ARRIVAL_TIMEOUT, arrived).await.is_ok() {
                let _ = handle.wait_for(&job, |view| view.is_over()).await;
            }
        };
        let state = (self.machine.logs.follow(id, from), over.boxed().shared());
        let lines = stream::unfold(state, |(mut lines, over)| async move {
            // The log ends when the job is over and no line comes for a moment, however slow the reader is.
            let silent = over.clone().then(|()| sleep(LAST_LINES));
            let line = tokio::select! {
            biased;
            line = lines.next() => line?,
            () = silent => return None,
            };
            Some((line, (lines, over)))
        });
        lines.fuse().boxed()
    }

    /// Where the logs are.
    #[must_use]
    pub fn logs(&self) -> &Arc<dyn LogSink> {
        &self.machine.logs
    }

    async fn replay(
        &self,
        id: &JobId,
        request: AttachRequest,
        until: Option<Cursor>,
    ) -> Result<Vec<Frame>> {
        let wanted = [
            (flags::STDOUT, LogStream::Stdout),
            (flags::STDERR, LogStream::Stderr),
            (flags::INITLOG, LogStream::Host),
        ];
        let streams: Vec<LogStream> = wanted
            .into_iter()
            .filter(|(flag, _)| request.flags & flag != 0)
            .map(|(_, stream)| stream)
            .collect();
        if streams.is_empty() {
            return Ok(Vec::new());
        }
        let mut options = TailOptions::default().with_streams(streams);
        options.until = until;
        let tail = self.machine.logs.tail(id, options).await?;
        Ok(tail.lines.iter().map(frame).collect())
    }

    async fn tell(&self, event: Event) -> Result<()> {
        self.events.send(event).await.map_err(|_| Error::Closed)
    }
}

impl AttachRequest {
    /// The log, the live output, and the job's input.
    pub const ALL: Self = Self {
        flags: flags::STDOUT | flags::STDERR | flags::STDIN | flags::LOGS | flags::STREAM,
        size: None,
    };
}

impl fmt::Debug for HostHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostHandle")
            .field("id", self.id())
            .finish_non_exhaustive()
    }
}

impl JobView {
    /// Has it ended for good, with no process left?
    pub(super) fn is_over(&self) -> bool {
        self.status.phase.is_final() && !self.has_container
    }

    /// The number that Flynn's host API has for the job's state: starting, running, done, crashed, failed.
    #[must_use]
    pub fn status_number(&self) -> u8 {
        match self.status.phase {
            Phase::Up | Phase::Stopping => 1,
            Phase::Done => 2,
            Phase::Crashed => 3,
            Phase::Failed => 4,
            // A job that is being started again is, for whoever reads these numbers, starting.
            _ => 0,
        }
    }
}

/// A line as the bytes that the job wrote.
fn frame(line: &LogLine) -> Frame {
    let mut bytes = BytesMut::with_capacity(line.message.len() + 1);
    bytes.put_slice(&line.message);
    if line.is_whole {
        bytes.put_u8(b'\n');
    }
    let channel = match line.stream {
        LogStream::Stdout => Channel::Stdout,
        LogStream::Stderr => Channel::Stderr,
        LogStream::Host => Channel::Host,
    };
    Frame::Data(channel, Bytes::from(bytes))
}

const STOPPED: &str = "the job was stopped before its command had run: run it again";

/// For how long processor time is measured.
const SAMPLE: Duration = Duration::from_millis(100);
/// How many jobs are measured at once: the runtime may start a thread for each.
const USAGES: usize = 256;

/// How long a job that is here may take to have a container: artifacts may be large.
const START_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a job may take to arrive: a client may be faster than the cell.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than the interval at which a log is polled.
const LAST_LINES: Duration = Duration::from_millis(300);

/// Where [`HostHandle::write_volume`] unpacks a volume.
fn partial(volume: &Volume) -> Volume {
    Volume {
        owner: format!("{}.partial", volume.owner),
        ..volume.clone()
    }
}
