//! What the jobs of an app wrote, and the routers about its requests, merged in the order of time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flynn_sched::{
    Cluster, ClusterState, GroupId, Host, HostId, JobId, Phase, remote::log_drain::LogDrain,
    spec::Partition,
};
use futures::{
    FutureExt as _, StreamExt as _, TryStreamExt as _,
    future::join_all,
    stream::{self, BoxStream, SelectAll},
};
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, timeout},
};

use super::{Platform, jobs::jobs_of, parent_ref};
use crate::{
    Error, Result,
    job_view::describe,
    model::{App, Job, JobState, LogLine, Place, Role, Time},
    streams::{Bookmark, JobStreams, LogOptions, LogQuery, LogSearch, OutputLine},
};

/// The most jobs of which one request reads the output.
const MAX_JOBS: usize = 200;

/// How many logs of one team's apps are followed at one host. Each takes a connection, and a host gives a controller only 1024.
const MAX_FOLLOWED: usize = 384;

/// How many past logs of one team's apps are read from one host at once. More wait: the host's daemon also runs the store.
const MAX_READ: usize = 4;

/// How many bytes of text are read of one job's past. A host keeps 4 MiB, and bytes that are not UTF-8 become three each.
const MAX_READ_BYTES: usize = 16 << 20;

/// How many bytes of text are shown of the past of all jobs. They stay in memory until the client has read them.
const MAX_SHOWN_BYTES: usize = 8 << 20;

/// Before a job is followed, at least so many of its lines are read. If even more have the time of the last one, some are repeated.
const BOOKMARK_LINES: usize = 1000;

/// The most lines of a job that are shown late: those from before a connection to its host was made, or made again.
const MISSED_LINES: usize = 10_000;

/// How long it may take until a controller leads again.
const LEADER_DEADLINE: Duration = Duration::from_secs(30);

/// The pause before a host is asked again for a followed log.
const RECONNECT: Duration = Duration::from_secs(1);

/// How many of a job's last lines explain a failure. Node.js prints its error above a dozen lines of stack and version.
const LAST_LINES: usize = 20;

/// How long they may be together.
const LAST_LINES_BYTES: usize = 2048;

/// How long hosts may take to tell them.
const LAST_LINES_DEADLINE: Duration = Duration::from_millis(500);

impl Platform {
    /// What the jobs of an app wrote. With [`LogQuery::follow`] the stream goes on with new lines, those of new jobs
    /// included; without, it ends.
    pub async fn log(
        &self,
        app: &str,
        query: LogQuery,
    ) -> Result<BoxStream<'static, Result<LogLine>>> {
        let streams = Arc::clone(self.streams()?);
        let app = self.app(app).await?;
        if app.is_system() {
            // The controller's log contains the audit log.
            self.require(Role::Admin, &Place::CLUSTER)?;
        }
        let (query, began) = (Arc::new(query), Time::now());
        // Watched before the jobs are listed: none can come in between.
        let states = self.cluster.watch();
        let mut jobs = self.jobs(&app.id).await?;
        let router = self.router_for(&app, &query).await?;
        if let Some(router) = &router {
            let routers = self.with_all_rights().jobs(router).await?;
            jobs.extend(routers.into_iter().map(as_router));
        }
        // Read after the jobs, so that it has all of them.
        let state = self.cluster.snapshot().await?;
        // A job without a name yet may turn out to be the one that is asked for.
        let seen: BTreeSet<String> = jobs
            .iter()
            .filter(|job| !job.name.is_empty() || admits(&query, job))
            .map(|job| job.uuid.clone())
            .collect();
        jobs.retain(|job| admits(&query, job));
        if let (true, Some(job)) = (jobs.is_empty(), &query.job) {
            return Err(Error::missing(format_args!("job {job}")));
        }
        limit_jobs(&mut jobs);
        let mut reads = Vec::new();
        // The hosts whose lines are missing.
        let mut silent = BTreeSet::new();
        for job in &jobs {
            let Some(host) = host_of(&state, job) else {
                let is_known =
                    HostId::parse(&*job.host_id).is_ok_and(|id| state.host(&id).is_some());
                silent.extend(is_known.then(|| job.host_id.clone()));
                continue;
            };
            let (streams, mut past) = (Arc::clone(&streams), options(&query, &app.id, job));
            if query.follow {
                // The bookmark must know all lines that come again, also those that are not shown.
                past.lines = past.lines.map(|lines| lines.max(BOOKMARK_LINES));
            }
            // A frozen host keeps the connection open.
            let lost = until_lost(Arc::clone(&self.cluster), host.id.clone());
            let (id, is_up) = (job.host_id.clone(), job.state == JobState::Up);
            let share = self.log_shares.of(app.team.as_deref(), job).read;
            let lines = read(streams, host, job.clone(), past);
            let lines = async move {
                let _permit = share.acquire_owned().await;
                lines.await
            };
            let lines = async move {
                tokio::select! {
                    // A host knows no log of a job that has not started, or has ended long ago.
                    (lines, is_whole) = lines => (lines, (is_up && !is_whole).then_some(id)),
                    () = lost => (Vec::new(), Some(id)),
                }
            };
            reads.push(lines.boxed());
        }
        let mut reads = stream::iter(reads).buffer_unordered(16);
        let mut shown: BTreeMap<String, Bookmark> = BTreeMap::new();
        let mut lines: Vec<LogLine> = Vec::new();
        let mut is_cut = false;
        // Cut after each job: the lines of all jobs together can exceed the controller's memory.
        while let Some((read, silent_host)) = reads.next().await {
            silent.extend(silent_host);
            for line in &read {
                let bookmark = shown.entry(line.job_id.clone()).or_default();
                bookmark.advance(line.timestamp);
            }
            lines.extend(read);
            lines.sort_by_key(|line| line.timestamp);
            if let Some(most) = query.lines {
                lines.drain(..lines.len().saturating_sub(most));
            }
            is_cut |= cut_to_size(&mut lines);
        }
        if is_cut {
            let most = MAX_SHOWN_BYTES >> 20;
            let why =
                format!("only the last {most} MiB are shown: `--until` reaches earlier lines");
            lines.push(notice(String::new(), why));
        }
        // With `-n 0`, nothing of the past is missing.
        if query.lines != Some(0) {
            lines.extend(silent.into_iter().map(|host| {
                let why = format!("the log is incomplete: host {host} did not send its lines");
                notice(host, why)
            }));
        }
        let past = stream::iter(lines.into_iter().map(Ok));
        if !query.follow {
            return Ok(past.boxed());
        }
        jobs.retain(|job| may_write(&state, job));
        let mut follow = Follow {
            platform: self.clone(),
            streams,
            app: app.id,
            team: app.team,
            router,
            query,
            seen,
            live: SelectAll::new(),
        };
        for job in jobs {
            let shown = shown.remove(&job.uuid).unwrap_or_default();
            follow.add(host_of(&state, &job), job, shown, Some(began));
        }
        Ok(past.chain(follow.run(states)).boxed())
    }

    /// The id of the routers' app, if the query asks for their lines about `app`.
    async fn router_for(&self, app: &App, query: &LogQuery) -> Result<Option<String>> {
        let is_asked = query.job.is_none()
            && query
                .process_type
                .as_deref()
                .is_none_or(|it| it == LogDrain::ROUTER)
            && (query.streams.is_empty() || query.streams.iter().any(|it| it == "stdout"));
        if !is_asked {
            return Ok(None);
        }
        let router = self.store.app(LogDrain::ROUTER).await?;
        let router = router.filter(|router| router.is_system() && router.id != app.id);
        Ok(router.map(|router| router.id))
    }

    /// The last lines of the job of `group` that wrote last, to explain a failure. Jobs that are not up are preferred. Empty if the
    /// host does not answer soon, since a user is waiting.
    ///
    /// The platform's own jobs give no lines: their logs are for admins, and viewers read deployments and events.
    pub(crate) async fn last_lines(&self, state: &ClusterState, group: &GroupId) -> Vec<String> {
        let Some(streams) = &self.streams else {
            return Vec::new();
        };
        let options = LogOptions {
            lines: Some(LAST_LINES),
            streams: ["stdout", "stderr"].map(str::to_owned).into(),
            ..LogOptions::default()
        };
        let is_up = |job: &Arc<flynn_sched::Job>| job.status.phase == Phase::Up;
        let are_all_up = state.jobs_of(group).all(is_up);
        let reads = state
            .jobs_of(group)
            .filter(|job| job.spec.partition != Partition::System)
            .filter(|job| are_all_up || !is_up(job))
            .filter_map(|job| {
                let job = describe(state, job)?;
                let host = host_of(state, &job)?;
                Some(read(Arc::clone(streams), host, job, options.clone()))
            });
        let read = timeout(LAST_LINES_DEADLINE, join_all(reads)).await;
        let logs = read.unwrap_or_default().into_iter().map(|(lines, _)| lines);
        let newest = logs.max_by_key(|lines| lines.last().map(|line| line.timestamp));
        let mut room = LAST_LINES_BYTES;
        let mut last: Vec<String> = Vec::new();
        for line in newest.iter().flatten().rev().take(LAST_LINES) {
            let mut text = line.msg.clone();
            text.truncate(text.floor_char_boundary(room));
            room -= text.len();
            last.push(text);
            if room == 0 {
                break;
            }
        }
        last.reverse();
        last
    }
}

/// The connections for logs, by team and host. The apps without a team count as one more team.
#[derive(Debug, Default)]
pub(super) struct Shares(Mutex<BTreeMap<(Option<String>, String), Share>>);

#[derive(Debug, Clone)]
struct Share {
    read: Arc<Semaphore>,
    followed: Arc<Semaphore>,
}

impl Shares {
    /// The share of a team at the host of a job.
    fn of(&self, team: Option<&str>, job: &Job) -> Share {
        let mut shares = self.0.lock();
        shares
            .retain(|_, it| Arc::strong_count(&it.read) > 1 || Arc::strong_count(&it.followed) > 1);
        let key = (team.map(str::to_owned), job.host_id.clone());
        let share = shares.entry(key).or_insert_with(|| Share {
            read: Arc::new(Semaphore::new(MAX_READ)),
            followed: Arc::new(Semaphore::new(MAX_FOLLOWED)),
        });
        share.clone()
    }
}

/// The lines that are written from now on, and the jobs they come from.
struct Follow {
    platform: Platform,
    streams: Arc<dyn JobStreams>,
    app: String,
    team: Option<String>,
    /// The app of the routers, if their lines are followed too.
    router: Option<String>,
    query: Arc<LogQuery>,
    /// Jobs that are or were followed.
    seen: BTreeSet<String>,
    live: SelectAll<BoxStream<'static, LogLine>>,
}

impl Follow {
    /// Follows a job from the bookmark on. Its last lines are read again, to catch those that were written meanwhile.
    /// If the connection ends before any line was shown, the next one begins at `since`.
    fn add(&mut self, host: Option<Arc<Host>>, job: Job, mut shown: Bookmark, since: Option<Time>) {
        let (platform, streams) = (self.platform.clone(), Arc::clone(&self.streams));
        let query = Arc::clone(&self.query);
        let mut options = LogOptions {
            lines: Some(MISSED_LINES),
            follow: true,
            ..options(&query, &self.app, &job)
        };
        options.search.since = shown.time.or(options.search.since);
        let share = platform.log_shares.of(self.team.as_deref(), &job).followed;
        let followed = async move {
            let mut job = platform.with_name(job).await;
            // The job may be the one that is asked for, and gets its name only when a controller leads again.
            let deadline = Instant::now() + LEADER_DEADLINE;
            while job.name.is_empty()
                && query.job.is_some()
                && !admits(&query, &job)
                && Instant::now() < deadline
            {
                sleep(RECONNECT).await;
                job = platform.with_name(job).await;
            }
            if !admits(&query, &job) {
                return None;
            }
            let Ok(permit) = share.try_acquire_owned() else {
                let why = format!(
                    "the log is not followed: the team follows {MAX_FOLLOWED} logs on this job's host; end some and try again"
                );
                return Some(stream::iter([notice(job.name, why)]).left_stream());
            };
            let lines = match host {
                Some(host) => open(&*streams, &host, job.clone(), &options).await,
                None => stream::empty().boxed(),
            };
            options.search.since = query.since.or(since);
            shown.rewind();
            let followed = FollowedJob {
                cluster: platform.cluster,
                streams,
                job,
                options,
                lines,
                shown,
                has_ended: false,
                is_interrupted: false,
                _permit: permit,
            };
            let next = async |mut job: FollowedJob| Some((job.next().await?, job));
            Some(stream::unfold(followed, next).right_stream())
        };
        let followed = stream::once(followed).filter_map(std::future::ready);
        self.live.push(followed.flatten().boxed());
    }

    /// Follows jobs that were not there before.
    fn look(&mut self, state: &ClusterState) {
        let routers = self.router.iter().flat_map(|app| jobs_of(state, app));
        let jobs: Vec<Job> = jobs_of(state, &self.app)
            .chain(routers.map(as_router))
            .filter(|job| may_write(state, job))
            .filter(|job| !self.seen.contains(&job.uuid))
            .collect();
        for job in jobs {
            if let Some(host) = host_of(state, &job) {
                self.seen.insert(job.uuid.clone());
                // A new job is read from its first line on.
                self.add(Some(host), job, Bookmark::default(), None);
            }
        }
    }

    fn run(
        self,
        states: BoxStream<'static, flynn_sched::Result<Arc<ClusterState>>>,
    ) -> BoxStream<'static, Result<LogLine>> {
        stream::unfold((self, states), |(mut follow, mut states)| async move {
            loop {
                tokio::select! {
                    Some(line) = follow.live.next() => return Some((Ok(line), (follow, states))),
                    state = states.next() => match state? {
                        Ok(state) => follow.look(&state),
                        Err(error) => return Some((Err(error.into()), (follow, stream::empty().boxed()))),
                    },
                }
            }
        })
        .boxed()
    }
}

/// The new lines of one job. When the connection to its host ends, it is made again until the job has ended.
struct FollowedJob {
    cluster: Arc<dyn Cluster>,
    streams: Arc<dyn JobStreams>,
    job: Job,
    /// For the next connection.
    options: LogOptions,
    lines: BoxStream<'static, Result<LogLine>>,
    shown: Bookmark,
    /// Had the job ended before this connection was made?
    has_ended: bool,
    /// Was an error shown since the job's last line?
    is_interrupted: bool,
    /// Counts the connection for its team.
    _permit: OwnedSemaphorePermit,
}

impl FollowedJob {
    async fn next(&mut self) -> Option<LogLine> {
        loop {
            match self.lines.next().await {
                Some(Ok(line)) if self.shown.advance(line.timestamp) => {
                    self.is_interrupted = false;
                    return Some(line);
                }
                Some(Err(error)) if !self.is_interrupted => {
                    (self.is_interrupted, self.lines) = (true, stream::empty().boxed());
                    let state = self.cluster.snapshot().await.ok();
                    if state.is_none_or(|state| may_write(&state, &self.job)) {
                        let why = format!("the log is interrupted: {error}");
                        return Some(notice(self.job.name.clone(), why));
                    }
                }
                Some(Ok(_)) => {}
                // A daemon that shuts down ends the stream without an error.
                Some(Err(_)) | None => self.lines = self.reconnect().await?,
            }
        }
    }

    async fn reconnect(&mut self) -> Option<BoxStream<'static, Result<LogLine>>> {
        self.shown.rewind();
        self.options.search.since = self.shown.time.or(self.options.search.since);
        while !self.has_ended {
            sleep(RECONNECT).await;
            let Ok(state) = self.cluster.snapshot().await else {
                continue;
            };
            self.has_ended = !may_write(&state, &self.job);
            if let Some(host) = host_of(&state, &self.job) {
                return Some(open(&*self.streams, &host, self.job.clone(), &self.options).await);
            }
        }
        None
    }
}

/// Keeps at most [`MAX_JOBS`]: first the jobs that are up, then the other active ones, each in the given order.
fn limit_jobs(jobs: &mut Vec<Job>) {
    if jobs.len() > MAX_JOBS {
        jobs.sort_by_key(|job| (job.state != JobState::Up, !job.is_active()));
        jobs.truncate(MAX_JOBS);
    }
}

/// The line that tells why output of a job or host is missing. It has no job's id, because no job wrote it.
fn notice(job_name: String, msg: String) -> LogLine {
    LogLine {
        job_name,
        msg,
        source: "flynn".to_owned(),
        stream: "init".to_owned(),
        timestamp: Some(Time::now()),
        ..LogLine::default()
    }
}

/// Drops the oldest lines beyond [`MAX_SHOWN_BYTES`]. Returns whether there were any.
fn cut_to_size(lines: &mut Vec<LogLine>) -> bool {
    let mut bytes = 0;
    let last_dropped = lines.iter().rposition(|line| {
        bytes += line.msg.len();
        bytes > MAX_SHOWN_BYTES
    });
    lines.drain(..last_dropped.map_or(0, |at| at + 1));
    last_dropped.is_some()
}

/// The lines of one job, and whether its host sent all of them.
async fn read(
    streams: Arc<dyn JobStreams>,
    host: Arc<Host>,
    job: Job,
    options: LogOptions,
) -> (Vec<LogLine>, bool) {
    let most = options.lines.unwrap_or(usize::MAX);
    // A worker is not trusted to stop. One line more shows that it sends too many.
    let sent = open(&*streams, &host, job, &options).await;
    let mut sent = sent.take(most.saturating_add(1));
    let (mut lines, mut bytes, mut is_whole) = (Vec::new(), 0, true);
    while let Some(line) = sent.next().await {
        let Ok(line) = line else {
            is_whole = false;
            continue;
        };
        bytes += line.msg.len();
        if lines.len() == most || bytes > MAX_READ_BYTES {
            return (lines, false);
        }
        lines.push(line);
    }
    (lines, is_whole)
}

/// Resolves when a host is lost.
async fn until_lost(cluster: Arc<dyn Cluster>, host: HostId) {
    loop {
        sleep(RECONNECT).await;
        if let Ok(state) = cluster.snapshot().await
            && state
                .host(&host)
                .is_none_or(|it| it.lost_since_ms.is_some())
        {
            return;
        }
    }
}

async fn open(
    streams: &dyn JobStreams,
    host: &Host,
    job: Job,
    options: &LogOptions,
) -> BoxStream<'static, Result<LogLine>> {
    let lines = async { streams.log(host, &JobId::parse(&*job.uuid)?, options).await };
    match lines.await {
        Ok(lines) => {
            // A host of an earlier release does not search, and would show a router's lines about other apps.
            let search = options.search.clone();
            let found = lines.try_filter(move |line| std::future::ready(search.finds(line)));
            found.map_ok(move |line| label(&job, line)).boxed()
        }
        Err(error) => {
            tracing::debug!(job = %job.id, %error, "the output of a job cannot be read");
            stream::iter([Err(error)]).boxed()
        }
    }
}

/// The text in the routers' lines about the requests to an app.
pub(crate) fn request_marker(app: &str) -> String {
    flynn_router::access_log_marker(&parent_ref(app))
}

/// A router as it appears in the log of another app: of the type `router`, and of no app.
fn as_router(job: Job) -> Job {
    Job {
        app: String::new(),
        name: job.host_id.clone(),
        process_type: LogDrain::ROUTER.to_owned(),
        ..job
    }
}

fn is_router(job: &Job) -> bool {
    job.app.is_empty()
}

/// What to ask of a job's host for the past of `app`.
fn options(query: &LogQuery, app: &str, job: &Job) -> LogOptions {
    let marker = is_router(job).then(|| request_marker(app));
    LogOptions {
        lines: query.lines,
        follow: false,
        streams: match is_router(job) {
            true => Vec::new(),
            false => query.streams.clone(),
        },
        search: LogSearch {
            texts: marker.into_iter().chain(query.text.clone()).collect(),
            since: query.since,
            until: query.until,
        },
    }
}

fn label(job: &Job, line: OutputLine) -> LogLine {
    let (source, stream, msg) = match is_router(job) {
        // The time and the id of the app say nothing new.
        true => {
            let request = line.msg.split_once("\" ").map_or(&*line.msg, |it| it.1);
            (LogDrain::ROUTER, "stdout".to_owned(), request.to_owned())
        }
        false => ("app", line.stream, line.msg),
    };
    LogLine {
        host_id: job.host_id.clone(),
        job_id: job.uuid.clone(),
        job_name: job.name.clone(),
        msg,
        process_type: job.process_type.clone(),
        source: source.to_owned(),
        stream,
        timestamp: Some(line.time),
    }
}

/// May it write more lines? One that crashed may be started again in its place.
fn may_write(state: &ClusterState, job: &Job) -> bool {
    let job = JobId::parse(&*job.uuid).ok().and_then(|id| state.job(&id));
    job.is_some_and(|job| !job.status.phase.is_final())
}

fn host_of(state: &ClusterState, job: &Job) -> Option<Arc<Host>> {
    let host = state.host(&HostId::parse(&*job.host_id).ok()?)?;
    host.lost_since_ms.is_none().then(|| Arc::clone(&host.host))
}

fn admits(query: &LogQuery, job: &Job) -> bool {
    query.job.as_ref().is_none_or(|id| job.is_called(id))
        && query
            .process_type
            .as_ref()
            .is_none_or(|name| *name == job.process_type)
}

#[cfg(test)]
mod tests {
    use super::{Job, JobState, MAX_JOBS, limit_jobs};

    #[test]
    fn newer_jobs_that_have_ended_do_not_displace_running_ones() {
        let job = |state| Job {
            state,
            ..Job::default()
        };
        let mut jobs = vec![job(JobState::Down); MAX_JOBS];
        jobs.extend([job(JobState::Starting), job(JobState::Up)]);
        limit_jobs(&mut jobs);
        assert_eq!(jobs.len(), MAX_JOBS);
        assert_eq!(jobs[0].state, JobState::Up);
        assert_eq!(jobs[1].state, JobState::Starting);
    }
}
