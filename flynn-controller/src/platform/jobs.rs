//! Jobs: listing, running one-off ones, stopping.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fmt, io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use flynn_discovery::Backoff;
use flynn_sched::{
    Cluster, ClusterState, Group, GroupId, GroupKind, Host, HostId, JobId, Transaction,
    placement::HostState, scheduler::BatchScheduler, spec::Partition, transaction::Change,
};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use tokio::{
    io::{AsyncRead, ReadBuf, ReadHalf, join, split},
    runtime::Handle,
    time::{sleep, timeout},
};

use super::{Platform, app_share::for_share, volumes::host_of};
use crate::{
    Error, Result,
    job_view::{self, describe},
    model::{
        App, Artifact, HostSummary, Job, JobState, NewExec, NewJob, Place, Release, Role, Time,
        Volume, new_id,
    },
    reconcile::{
        META_APP, RUN_OWNER, launched, one_off_spec, priority, reserve_little, volumes_of,
    },
    streams::{AttachOptions, ByteStream},
};

/// How long a one-off job may wait for a host.
pub const PLACEMENT_DEADLINE: Duration = Duration::from_secs(15);

/// How large a one-off job may be. A run or a build adds to the 512 KiB of a process type, and the job's eviction must still
/// fit into the smallest store, which takes 896 KiB.
const MAX_ONE_OFF_BYTES: usize = 768 << 10;

/// How long the removal of an abandoned job is retried. After this time, a host ends an attached job by itself.
const REMOVAL_DEADLINE: Duration = Duration::from_secs(600);

/// How long a job's name is waited for; without a controller that leads there is none.
const NAMING_DEADLINE: Duration = Duration::from_secs(1);

/// How long a host may take to measure its jobs.
const USAGE_DEADLINE: Duration = Duration::from_secs(1);

impl Platform {
    /// The jobs of an app, newest first: those in the cell, and those that ended not long ago.
    pub async fn jobs(&self, app: &str) -> Result<Vec<Job>> {
        let app = self.app(app).await?;
        let state = self.cluster.snapshot().await?;
        let recorded = self.store.jobs(Some(&app.id)).await?.into_iter();
        let mut recorded: BTreeMap<_, _> = recorded.map(|job| (job.uuid.clone(), job)).collect();
        let mut jobs: Vec<Job> = job_view::jobs(&state)
            .filter(|job| job.app == app.id)
            .collect();
        for job in &mut jobs {
            if let Some(recorded) = recorded.remove(&job.uuid) {
                job.name = recorded.name;
            }
        }
        for mut job in recorded.into_values() {
            if job.is_active() {
                job.state = JobState::Down;
            }
            jobs.push(job);
        }
        jobs.sort_by_cached_key(|job| (Reverse(job.created_at), job.uuid.clone()));
        Ok(jobs)
    }

    /// The same jobs with [`Job::usage`]. A host that does not answer soon leaves its jobs without.
    pub async fn jobs_with_usage(&self, app: &str) -> Result<Vec<Job>> {
        let mut jobs = self.jobs(app).await?;
        let state = self.cluster.snapshot().await?;
        self.measure(&state, &mut jobs).await;
        Ok(jobs)
    }

    /// Asks the hosts of these jobs what they use, while a person waits.
    pub(super) async fn measure(&self, state: &ClusterState, jobs: &mut [Job]) {
        self.measure_within(USAGE_DEADLINE, state, jobs).await;
    }

    /// Sets the usage of the jobs whose hosts answer within `deadline`.
    pub(super) async fn measure_within(
        &self,
        deadline: Duration,
        state: &ClusterState,
        jobs: &mut [Job],
    ) {
        let Some(streams) = &self.streams else {
            return;
        };
        let has_jobs = |host: &&HostState| {
            let id = host.host.id.as_str();
            jobs.iter().any(|job| job.is_active() && job.host_id == id)
        };
        let asked = state.hosts().filter(has_jobs).map(|host| async {
            let usages = timeout(deadline, streams.usage(&host.host));
            Some((host.host.id.as_str(), usages.await.ok()?.ok()?))
        });
        let mut usages: BTreeMap<_, _> = futures::future::join_all(asked)
            .await
            .into_iter()
            .flatten()
            .collect();
        for job in jobs {
            // Only the job's own host is believed: a worker may name any job.
            let of_host = usages.get_mut(job.host_id.as_str());
            job.usage = of_host.and_then(|it| it.remove(&job.id));
        }
    }

    /// The hosts of the cell, by id.
    pub async fn hosts(&self) -> Result<Vec<HostSummary>> {
        let state = self.cluster.snapshot().await?;
        let hosts = state.hosts().map(|known| HostSummary {
            id: known.id().to_string(),
            zone: known.host.zone.clone(),
            lost_since: known.lost_since_ms.map(Time::from_millis),
            is_draining: known.host.is_draining,
            unhealthy: known.host.unhealthy.clone(),
            network_problem: state.network_problem(known.id(), Time::now().as_millis()),
            cpu_millis: known.host.capacity.cpu_millis,
            free_cpu_millis: known.free().cpu_millis,
            memory_bytes: known.host.capacity.memory_bytes,
            free_memory_bytes: known.free().memory_bytes,
        });
        Ok(hosts.collect())
    }

    /// The jobs of all apps that run or are about to, newest first.
    pub async fn active_jobs(&self) -> Result<Vec<Job>> {
        let _turn = self.store.turn().await?;
        let state = self.cluster.snapshot().await?;
        let roles = self.roles().await?;
        let is_shown = |job: &Job| job.is_active() && roles.of(&job.app).is_some();
        let mut jobs: Vec<Job> = job_view::jobs(&state).filter(is_shown).collect();
        let mut names = self.store.job_names(&jobs).await?;
        for job in &mut jobs {
            job.name = names.remove(&job.uuid).unwrap_or_default();
        }
        jobs.sort_by_cached_key(|job| (Reverse(job.updated_at), job.uuid.clone()));
        Ok(jobs)
    }

    /// One job of an app, by id, UUID or name. Of those that had a name, the newest that is not leaving is meant.
    pub async fn job(&self, app: &str, id: &str) -> Result<Job> {
        let jobs = self.jobs(app).await?;
        let is_leaving = |job: &Job| {
            matches!(
                job.state,
                JobState::Stopping | JobState::Down | JobState::Failed
            )
        };
        jobs.into_iter()
            .filter(|job| job.is_called(id))
            .min_by_key(is_leaving)
            .ok_or_else(|| Error::missing(format_args!("job {id}")))
    }

    /// The job with its name, which the leading controller gives when it first sees the job. Waits a moment for that.
    pub(super) async fn with_name(&self, mut job: Job) -> Job {
        let deadline = tokio::time::Instant::now() + NAMING_DEADLINE;
        while job.name.is_empty() && tokio::time::Instant::now() < deadline {
            if let Ok(recorded) = self.store.jobs(Some(&job.app)).await
                && let Some(recorded) = recorded.into_iter().find(|known| known.uuid == job.uuid)
            {
                job.name = recorded.name;
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
        job
    }

    /// Stops a job. One that belongs to a formation is replaced.
    pub async fn kill(&self, app: &str, id: &str) -> Result<()> {
        let app = self.app_for(Role::Developer, app).await?;
        let job = self.job(&app.id, id).await?;
        if !job.is_active() {
            return Ok(());
        }
        self.store.audit("stop", job.called()).await?;
        self.commit(Change::Stop(JobId::parse(job.uuid)?)).await
    }

    /// Runs a one-off job; returns when a host has it.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] names the field; [`Error::Unavailable`] when no host takes it within [`PLACEMENT_DEADLINE`],
    /// with the reason.
    pub async fn run(&self, app: &str, job: &NewJob) -> Result<Job> {
        let placed = self.place(app, job, false).await?;
        placed.guard.keep();
        Ok(self.with_name(placed.job).await)
    }

    /// Runs a one-off job attached to the returned stream of attach frames.
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run), and when the job's host cannot be reached.
    pub async fn run_attached(&self, app: &str, job: &NewJob) -> Result<Box<dyn ByteStream>> {
        let streams = self.streams()?;
        let placed = self.place(app, job, true).await?;
        let options = AttachOptions {
            tty: job.tty.then_some((job.columns, job.lines)),
        };
        let id = JobId::parse(&*placed.job.uuid)?;
        let attaching = streams.attach(&placed.host, &id, &options);
        let attached = self.until_lost(&placed.host, attaching).await?;
        placed.guard.keep();
        Ok(attached)
    }

    /// Runs another command in a running job of an app, attached to the returned stream of attach frames.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`] when the job does not run, with those that do, or is a part of the platform.
    pub async fn exec(
        &self,
        app: &str,
        id: &str,
        command: &NewExec,
    ) -> Result<Box<dyn ByteStream>> {
        let app = &self.app_for(Role::Developer, app).await?.id;
        if command.args.is_empty() {
            return Err(Error::invalid("args", "must name a command to run"));
        }
        crate::model::check_env("env", &command.env)?;
        let streams = self.streams()?;
        let job = self.job(app, id).await?;
        let id = JobId::parse(&*job.uuid)?;
        let state = self.cluster.snapshot().await?;
        let placed = state.job(&id).filter(|job| !job.status.phase.is_final());
        let host = placed.and_then(|placed| state.host(&placed.host));
        let (Some(placed), Some(host)) = (placed, host) else {
            let mut others = self.jobs(app).await?;
            others.retain(|it| it.state == JobState::Up && it.process_type == job.process_type);
            return Err(Error::Conflict {
                why: does_not_run(&job, &others),
            });
        };
        // Such jobs are given the cell's credentials: the command may print them.
        if placed.spec.partition == Partition::System {
            return Err(Error::Conflict {
                why: format!(
                    "job {} is a part of the platform: on one of its hosts, use `flynn-host exec`",
                    job.name
                ),
            });
        }
        // The command would get the job's rights, for which `run` asks the same role.
        if placed.spec.partition == Partition::Background || placed.spec.makes_containers {
            self.require_for("a command in a build", Role::Operator, &Place::CLUSTER)?;
        }
        let release = self.store.release(&job.release).await?.unwrap_or_default();
        let launched = NewExec {
            args: launched(command.args.clone(), &release),
            ..command.clone()
        };
        self.store.audit("command", &command.args.join(" ")).await?;
        self.until_lost(&host.host, streams.exec(&host.host, &id, &launched))
            .await
    }

    /// Waits for a connection to a job. Ends the wait, or later the job's output, when its host is lost: the kernel of a frozen host
    /// keeps connections open.
    async fn until_lost(
        &self,
        host: &Host,
        attaching: BoxFuture<'_, Result<Box<dyn ByteStream>>>,
    ) -> Result<Box<dyn ByteStream>> {
        let mut lost = lost(Arc::clone(&self.cluster), host.id.clone()).boxed();
        let (output, input) = tokio::select! {
            attached = attaching => split(attached?),
            () = &mut lost => return Err(Error::Unavailable {
                why: format!("host {} was lost: try again", host.id),
            }),
        };
        let end = Some(lost);
        Ok(Box::new(join(Until { output, end }, input)))
    }

    async fn place(&self, app: &str, job: &NewJob, is_attached: bool) -> Result<Placed> {
        let app = self.app_for(Role::Developer, app).await?;
        let group = self.one_off_group(&app, job, is_attached).await?;
        // Builds are exempt from the share: an app that uses all of it can still be pushed.
        if !self.caller.is_receiver() {
            let state = self.cluster.snapshot().await?;
            let demand = for_share(1, &group.spec);
            self.check_share(&state, &app, demand, &[]).await?;
        }
        let admission = self.admit_run(&app, &group).await?;
        self.store
            .audit("command", &job.full_args().join(" "))
            .await?;
        let id = group.id.clone();
        let guard = RemoveOnDrop {
            platform: self.clone(),
            group: Some(id.clone()),
        };
        let mut states = self.cluster.watch();
        self.commit(Change::PutGroup(Arc::new(group))).await?;
        drop(admission);
        let placed = async {
            while let Some(state) = states.next().await {
                let state = state?;
                let job = state.jobs_of(&id).next();
                if let Some(job) = job
                    && let (Some(described), Some(host)) =
                        (describe(&state, job), state.host(&job.host))
                {
                    return Ok((described, Arc::clone(&host.host)));
                }
            }
            Err(Error::Unavailable {
                why: "the cell was shut down".to_owned(),
            })
        };
        let Ok(placed) = timeout(PLACEMENT_DEADLINE, placed).await else {
            let why = blocked(&*self.cluster.snapshot().await?, &id);
            let seconds = PLACEMENT_DEADLINE.as_secs();
            let why = format!("the job was not placed within {seconds} s: {why}");
            return Err(Error::Unavailable { why });
        };
        let (job, host) = placed?;
        Ok(Placed { job, host, guard })
    }

    async fn one_off_group(&self, app: &App, job: &NewJob, is_attached: bool) -> Result<Group> {
        if job.full_args().is_empty() {
            return Err(Error::invalid("args", "must name a command to run"));
        }
        crate::model::check_text("args", &job.full_args())?;
        crate::model::check_env("env", &job.env)?;
        crate::model::check_text("meta", job.meta.iter().flat_map(<[_; 2]>::from))?;
        if job.makes_containers {
            self.require_for("makes_containers", Role::Operator, &Place::CLUSTER)?;
        }
        if job.partition == "background" {
            let what = "a job in the background, which may have its host's network";
            self.require_for(what, Role::Operator, &Place::CLUSTER)?;
        }
        self.check_sealed(app, vec![&job.env]).await?;
        let release = if job.release.is_empty() {
            self.current_release(&app.id).await?.unwrap_or_default()
        } else {
            let found = match self.release_of(&app.id, &job.release).await {
                Err(Error::NotFound { .. }) => self.release(&job.release).await,
                found => found,
            };
            match found {
                Err(Error::NotFound { .. }) => {
                    let why = format!("names {}, which does not exist", job.release);
                    return Err(Error::invalid("release", why));
                }
                found => found?,
            }
        };
        // The variables of another app's release are not the caller's to read.
        if job.release_env && !release.id.is_empty() && release.app_id != app.id {
            return Err(Error::invalid("release", "belongs to another app"));
        }
        if let Some(wanted) = &job.resources {
            let own = release
                .processes
                .values()
                .filter(|_| release.app_id == app.id);
            let before: Vec<_> = own.map(|it| &it.resources).collect();
            if self.caller.is_receiver() {
                // The receiver bounds a build's processes. Its other limits may exceed those of the hosts, as it reserves little.
                super::limits::check_least_cpu("the build", wanted, &before)?;
            } else {
                let state = self.cluster.snapshot().await?;
                self.check_limits(&state, "the job", wanted, &before)?;
            }
        }
        let artifacts = self.artifacts_of(&release, job).await?;
        let ids: Vec<_> = artifacts.iter().map(|it| it.id.clone()).collect();
        self.check_artifacts(app, &ids).await?;
        let mut spec = one_off_spec(app, &release, &artifacts, job, is_attached);
        if self.caller.is_receiver() {
            reserve_little(&mut spec);
        } else {
            // Builds do not count as jobs of a team's quota.
            spec.metadata.remove(NewJob::BUILD_META);
        }
        if !job.mounts_from.is_empty() {
            let volumes = self.volumes(&app.id).await?;
            let state = self.cluster.snapshot().await?;
            let is_used =
                |it: &&Volume| it.job_type == job.mounts_from && it.decommissioned_at.is_none();
            for volume in volumes.iter().filter(is_used) {
                let host = &volume.host_id;
                if volume.host_error.is_none()
                    && host_of(&state, host).is_some_and(|it| it.host.is_draining)
                {
                    return Err(Error::refused(format!(
                        "volume {} is on {host}, which drains: an admin ends that with `flynn-host undrain {host}`",
                        volume.path
                    )));
                }
                if let Some(why) = &volume.host_error {
                    return Err(Error::refused(format!(
                        "volume {} cannot be used ({why}): bring it back, or remove it and add it again to go on without its data",
                        volume.path
                    )));
                }
            }
            let before = spec.volumes.len();
            spec.volumes.extend(volumes_of(&volumes, &job.mounts_from));
            if spec.volumes.len() == before {
                let why = format!("names {}, which has no volumes", job.mounts_from);
                return Err(Error::invalid("mounts_from", why));
            }
        }
        if serde_json::to_vec(&spec).expect("a job is JSON").len() > MAX_ONE_OFF_BYTES {
            let most = MAX_ONE_OFF_BYTES >> 10;
            return Err(Error::refused(format!(
                "the job takes more than {most} KiB: give it fewer variables or artifacts"
            )));
        }
        let id = GroupId::parse(format!("{}.run.{}", app.id, new_id()))?;
        let kind = GroupKind::Batch {
            count: 1,
            retries: 0,
        };
        Ok(Group {
            priority: priority(app),
            owner: RUN_OWNER.to_owned(),
            ..Group::new(id, kind, spec)
        })
    }

    async fn artifacts_of(&self, release: &Release, job: &NewJob) -> Result<Vec<Arc<Artifact>>> {
        let ids = match (job.without_artifacts, &*job.artifacts) {
            (true, _) => &[],
            (_, []) => &*release.artifacts,
            (_, named) => named,
        };
        let mut artifacts = Vec::new();
        for id in ids {
            let artifact = self.store.artifact(id).await?.ok_or_else(|| {
                Error::invalid("artifacts", format!("names {id}, which does not exist"))
            })?;
            artifacts.push(Arc::new(artifact));
        }
        Ok(artifacts)
    }

    pub(crate) async fn commit(&self, change: Change) -> Result<()> {
        let transaction = Transaction {
            changes: vec![change],
            ..Transaction::default()
        };
        let committed = self.cluster.commit(transaction).await?;
        match committed.refused.into_iter().next() {
            None => Ok(()),
            Some(refused) => Err(Error::Conflict { why: refused.why }),
        }
    }
}

/// Resolves when a host is unknown, or was lost from one look to the next. Times are not compared: they are of other clocks.
async fn lost(cluster: Arc<dyn Cluster>, host: HostId) {
    let mut before = None;
    loop {
        sleep(BatchScheduler::LOST_GRACE).await;
        let Ok(state) = cluster.snapshot().await else {
            continue;
        };
        let Some(since) = state.host(&host).map(|it| it.lost_since_ms) else {
            return;
        };
        if since.is_some() && since == before {
            return;
        }
        before = since;
    }
}

/// A job's output. Once `end` has resolved, it ends instead of waiting for more.
struct Until {
    output: ReadHalf<Box<dyn ByteStream>>,
    end: Option<BoxFuture<'static, ()>>,
}

impl AsyncRead for Until {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.output).poll_read(cx, buf);
        if read.is_ready() {
            return read;
        }
        if let Some(end) = &mut self.end {
            ready!(end.poll_unpin(cx));
            self.end = None;
        }
        Poll::Ready(Ok(()))
    }
}

impl fmt::Debug for Until {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.output.fmt(f)
    }
}

/// A one-off job that a host has.
struct Placed {
    job: Job,
    host: Arc<Host>,
    guard: RemoveOnDrop,
}

/// A one-off job whose client has no answer yet. If this is dropped, because something failed or the client has gone, the job
/// is removed: nobody would know of it, and an attached one would wait for its client.
struct RemoveOnDrop {
    platform: Platform,
    group: Option<GroupId>,
}

impl RemoveOnDrop {
    /// The client has the job.
    fn keep(mut self) {
        self.group = None;
    }
}

impl Drop for RemoveOnDrop {
    fn drop(&mut self) {
        let (Some(group), Ok(runtime)) = (self.group.take(), Handle::try_current()) else {
            return;
        };
        let platform = self.platform.clone();
        runtime.spawn(async move {
            let remove = Change::RemoveGroup(group);
            let mut backoff = Backoff::default();
            let removed = async {
                // The failure that cut off the host may have cut off the cell's store, too.
                while let Err(error) = platform.commit(remove.clone()).await {
                    tracing::warn!(%error, "a job that nobody waits for could not be removed, trying again");
                    backoff.wait().await;
                }
            };
            // The task has no owner, so it needs a deadline.
            let _ = timeout(REMOVAL_DEADLINE, removed).await;
        });
    }
}

/// The jobs of an app in the cell.
pub(crate) fn jobs_of<'a>(state: &'a ClusterState, app: &'a str) -> impl Iterator<Item = Job> + 'a {
    state
        .jobs()
        .filter(move |job| job.spec.metadata.get(META_APP).is_some_and(|id| id == app))
        .filter_map(|job| describe(state, job))
}

/// The error for a job that does not run; it names the jobs of its type that do.
fn does_not_run(job: &Job, others: &[Job]) -> String {
    let mut names: Vec<&str> = others.iter().map(Job::called).collect();
    names.sort_unstable();
    names.truncate(10);
    let job = job.called();
    match names[..] {
        [] => format!("job {job} does not run"),
        _ => format!("job {job} does not run; these do: {}", names.join(", ")),
    }
}

/// Why a group has no job.
fn blocked(state: &ClusterState, group: &GroupId) -> String {
    let status = state.group_status(group);
    if let Some(why) = status.and_then(|status| status.blocked.clone()) {
        return why;
    }
    if state.hosts().any(|host| host.is_schedulable()) {
        "no scheduler has taken it up; is one running?".to_owned()
    } else {
        "there is no host that takes jobs".to_owned()
    }
}
