//! The quotas of teams: what their apps use, and the admission of requests for more.
//!
//! A quota bounds what is asked for, not what is placed. The cell's own [`Quota`](flynn_sched::quota::Quota) bounds placement, for one
//! namespace, which is one app here: it would also stop the second set of jobs in a deployment.

use std::{collections::BTreeMap, time::Duration};

use flynn_discovery::Backoff;
use flynn_sched::{ClusterState, Group, GroupKind, JobSpec};
use tokio::{sync::oneshot, time::Instant};

use super::{
    Platform,
    app_share::{batch_demand, for_share},
    crons::most_runs,
    jobs_of,
};
use crate::{
    Error, Result,
    deploy::{Wait, merged},
    model::{
        App, Counts, Cron, Formation, Job, NewJob, Place, ProcessResources, ProcessType, Refusal,
        Release, Role, TeamLimits, TeamQuota, TeamUsage, Time,
    },
    reconcile::{META_APP, META_RELEASE, META_TYPE, OWNER, RUN_OWNER, one_off_spec, process_spec},
    store::{AdmittedRun, Claim, QuotaRecord, Store},
};

/// How long a team's lock outlasts a controller that died with it.
const LOCK_TTL: Duration = Duration::from_secs(15);
/// How long a request waits for its team's lock. Clients wait for 30 s.
const LOCK_DEADLINE: Duration = Duration::from_secs(20);
/// How far a controller's copy of the cell may lag.
const CELL_LAG: Duration = Duration::from_secs(10);
const MAX_REFUSALS: usize = 10;
const MAX_COUNTED_BUILDS: usize = 100;

/// Room in a team's quota. The team's other requests wait until it is dropped: keep it until the change is written.
#[derive(Debug, Default)]
#[must_use]
pub(super) struct Admission(Option<oneshot::Sender<()>>);

impl Admission {
    /// Keeps the team's lock until this is dropped.
    fn holding(store: Store, claim: Claim, asked_at: Instant) -> Self {
        let (held, dropped) = oneshot::channel();
        tokio::spawn(async move {
            let ended = async {
                let _ = dropped.await;
                // If the client has hung up, its change may still be under way, and the next request must count it.
                store.settled().await;
            };
            tokio::select! {
                () = ended => {}
                () = store.keep_claim(&claim, LOCK_TTL, asked_at) => return,
            }
            // If this fails, the claim ends with its lease.
            let _ = store.release_claim(&claim).await;
        });
        Self(Some(held))
    }
}

impl Platform {
    /// The limits of a team, what it uses, and what it was refused lately.
    pub async fn quota(&self, team: &str) -> Result<TeamQuota> {
        self.team_for(Role::Viewer, team).await?;
        let record = self.store.quota(team).await?;
        let state = self.cluster.snapshot().await?;
        Ok(TeamQuota {
            used: self.team_usage(&state, team, &record, None).await?,
            limits: record.limits,
            refusals: record.refusals,
        })
    }

    /// Replaces the limits of a team. Nothing stops when it uses more already.
    pub async fn put_quota(&self, team: &str, limits: TeamLimits) -> Result<TeamQuota> {
        self.team_for(Role::Viewer, team).await?;
        self.require(Role::Admin, &Place::CLUSTER)?;
        let replace = |record: &mut QuotaRecord| record.limits = limits;
        self.store.change_quota(team, &replace).await?;
        self.quota(team).await
    }

    /// Admits an app, with all that it uses, to another team.
    pub(super) async fn check_quota_for_move(&self, app: &App, team: &str) -> Result<Admission> {
        if app.team.as_deref() == Some(team) {
            return Ok(Admission::default());
        }
        let state = self.cluster.snapshot().await?;
        let stand_ins = self.stand_in_usage(&state, app).await?;
        let mut more = self.app_usage(&state, app).await?.zip(stand_ins, u64::max);
        let resources = self.store.resources().await?;
        let mut others = self.store.apps().await?;
        others.retain(|it| it.team.as_deref() == Some(team));
        // A database that an app of the team shares is counted already.
        let own = resources.iter().filter(|it| it.is_of(&app.id));
        let new = own.filter(|it| !others.iter().any(|other| it.is_of(&other.id)));
        more.databases = new.count() as u64;
        let moved = App {
            team: Some(team.to_owned()),
            ..app.clone()
        };
        self.admit(&moved, more).await
    }

    /// Admits `more` for an app.
    pub(super) async fn admit(&self, app: &App, more: TeamUsage) -> Result<Admission> {
        let admission = self.lock_quota(app).await?;
        self.check_quota(&admission, app, more, &[]).await?;
        Ok(admission)
    }

    /// Refuses `more` for an app, in place of the formations of the releases `replaced`, if its team has no room for it.
    pub(super) async fn check_quota(
        &self,
        admission: &Admission,
        app: &App,
        more: TeamUsage,
        replaced: &[&str],
    ) -> Result<()> {
        let (Some(team), Some(_)) = (&app.team, &admission.0) else {
            return Ok(());
        };
        let record = self.store.quota(team).await?;
        let state = self.cluster.snapshot().await?;
        let before = self.team_usage(&state, team, &record, Some(app)).await?;
        let mut after = before;
        for formation in self.store.formations(Some(&app.id)).await? {
            if replaced.contains(&&*formation.release) {
                after = after.minus(
                    self.formation_usage(&state, app, &formation.release, &formation.processes)
                        .await?,
                );
            }
        }
        let Some(why) = record.limits.refusal(team, before, after.plus(more)) else {
            return Ok(());
        };
        let refusal = Refusal {
            at: Time::now(),
            app: app.name.clone(),
            caller: self.caller.name().to_owned(),
            why,
        };
        let note = |record: &mut QuotaRecord| {
            let refusals = &mut record.refusals;
            refusals.retain(|it| (&it.app, &it.why) != (&refusal.app, &refusal.why));
            refusals.insert(0, refusal.clone());
            refusals.truncate(MAX_REFUSALS);
        };
        self.store.unaudited().change_quota(team, &note).await?;
        Err(Error::refused(refusal.why))
    }

    /// Admits a one-off job or a build.
    pub(super) async fn admit_run(&self, app: &App, group: &Group) -> Result<Admission> {
        let is_build = self.caller.is_receiver();
        let usage = match is_build {
            true => build_usage(&group.spec),
            false => for_quota(1, &group.spec),
        };
        let more = TeamUsage {
            build_minutes: is_build.into(),
            ..usage
        };
        let admission = self.admit(app, more).await?;
        if let (Some(team), Some(_)) = (&app.team, &admission.0) {
            let (group, at) = (group.id.clone(), Time::now());
            let run = AdmittedRun { group, at, usage };
            let note = |record: &mut QuotaRecord| {
                record.admitted_runs.retain(|it| it.at.after(CELL_LAG) > at);
                record.admitted_runs.push(run.clone());
            };
            self.store.unaudited().change_quota(team, &note).await?;
        }
        Ok(admission)
    }

    /// Admits a cron, in place of the app's one with the same name.
    pub(super) async fn admit_cron(&self, app: &App, cron: &Cron) -> Result<Admission> {
        let admission = self.lock_quota(app).await?;
        // While this request waited, the cron may have been deleted, and its room given to another.
        let present = self.store.app(&app.id).await?;
        let crons = present.map(|it| it.crons).unwrap_or_default();
        let replaced = crons.iter().filter(|it| it.name == cron.name);
        let more = cron_usage(app, [cron]).minus(cron_usage(app, replaced));
        self.check_quota(&admission, app, more, &[]).await?;
        Ok(admission)
    }

    /// Admits a database of `apps` to each of their teams that does not have it through the apps `present` already.
    pub(super) async fn admit_database(
        &self,
        apps: &[String],
        present: &[String],
    ) -> Result<Vec<Admission>> {
        // In the order of their names, so that two requests do not wait for each other.
        let mut teams = BTreeMap::new();
        for app in apps {
            if let Some(app) = self.store.app(app).await? {
                teams.insert(app.team.clone(), app);
            }
        }
        for app in present {
            if let Some(app) = self.store.app(app).await? {
                teams.remove(&app.team);
            }
        }
        let more = TeamUsage {
            databases: 1,
            ..TeamUsage::default()
        };
        let mut admissions = Vec::new();
        for app in teams.values() {
            admissions.push(self.admit(app, more).await?);
        }
        Ok(admissions)
    }

    /// Adds the builds among these jobs that have ended to the minutes of their teams.
    pub(crate) async fn count_builds(&self, jobs: &[Job]) -> Result<()> {
        for job in jobs.iter().filter(|job| is_build(job) && !job.is_active()) {
            match self.count_build(job).await {
                // A damaged record of one app or team must not keep the jobs of all apps from being recorded.
                Err(error) if !error.is_transient() => {
                    tracing::error!(app = %job.app, %error, "a build is not counted");
                }
                other => other?,
            }
        }
        Ok(())
    }

    async fn count_build(&self, job: &Job) -> Result<()> {
        let Some(team) = self.store.app(&job.app).await?.and_then(|app| app.team) else {
            return Ok(());
        };
        let (month, took_ms) = (month(), age_ms(job, job.updated_at));
        let count = |record: &mut QuotaRecord| {
            if record.counted_builds.contains(&job.uuid) {
                return;
            }
            if record.month != month {
                record.month.clone_from(&month);
                record.build_ms = 0;
            }
            record.build_ms = record.build_ms.saturating_add(took_ms);
            record.counted_builds.insert(0, job.uuid.clone());
            record.counted_builds.truncate(MAX_COUNTED_BUILDS);
        };
        self.store.change_quota(&team, &count).await
    }

    /// Waits until no other request changes what the app's team uses. Teams without limits need no lock.
    pub(super) async fn lock_quota(&self, app: &App) -> Result<Admission> {
        let Some(team) = app.team.as_deref().filter(|_| !app.is_system()) else {
            return Ok(Admission::default());
        };
        if self.store.quota(team).await?.limits == TeamLimits::default() {
            return Ok(Admission::default());
        }
        let (name, deadline) = (format!("quota/{team}"), Instant::now() + LOCK_DEADLINE);
        let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));
        while Instant::now() < deadline {
            let asked_at = Instant::now();
            if let Some(claim) = self
                .store
                .claim(&name, self.caller.name(), LOCK_TTL)
                .await?
            {
                return Ok(Admission::holding(self.store.clone(), claim, asked_at));
            }
            backoff.wait().await;
        }
        let what = format!("the usage of team {team}");
        Err(Error::Contended { what })
    }

    /// An app counts with its stand-ins where those are larger. The app that is `asking` for more may use their room, so that it can be
    /// deployed again at once after a failure.
    async fn team_usage(
        &self,
        state: &ClusterState,
        team: &str,
        record: &QuotaRecord,
        asking: Option<&App>,
    ) -> Result<TeamUsage> {
        let mut apps = self.store.apps().await?;
        apps.retain(|app| app.team.as_deref() == Some(team) && !app.is_system());
        let (mut usage, now) = (TeamUsage::default(), Time::now());
        let mut build_ms = if record.month == month() {
            record.build_ms
        } else {
            0
        };
        for app in &apps {
            let mut used = self.app_usage(state, app).await?;
            if asking.is_none_or(|it| it.id != app.id) {
                used = used.zip(self.stand_in_usage(state, app).await?, u64::max);
            }
            usage = usage.plus(used);
            let builds = jobs_of(state, &app.id).filter(|job| is_build(job) && job.is_active());
            build_ms = builds.fold(build_ms, |sum, job| {
                sum.saturating_add(age_ms(&job, Some(now)))
            });
        }
        for run in &record.admitted_runs {
            if run.at.after(CELL_LAG) > now && state.group(&run.group).is_none() {
                usage = usage.plus(run.usage);
            }
        }
        let mut resources = self.store.resources().await?;
        resources.retain(|resource| apps.iter().any(|app| resource.is_of(&app.id)));
        usage.databases = resources.len() as u64;
        usage.build_minutes = build_ms / 60_000;
        Ok(usage)
    }

    /// The jobs of an app. While it is deployed, the larger one of its two releases counts: either may stay. A release command counts
    /// where it is larger still.
    async fn app_usage(&self, state: &ClusterState, app: &App) -> Result<TeamUsage> {
        let mut usage = cron_usage(app, &app.crons).plus(surplus_runs(state, app));
        // The deployment is read first: if it ends meanwhile, it still covers the formation that stays.
        let open = self.store.open_deployment(&app.id).await?;
        let mut formations = self.store.formations(Some(&app.id)).await?;
        if let Some(record) = open {
            let (new, old) = (record.deployment, record.before.unwrap_or_default());
            let is_moving =
                |it: &mut Formation| it.release == new.new_release || it.release == old.release;
            let moving: Vec<_> = formations.extract_if(.., is_moving).collect();
            let counts = merged(&record.rollout.new, &new.processes);
            let mut most = self
                .formation_usage(state, app, &new.new_release, &counts)
                .await?;
            if record.rollout.wait == Wait::Command {
                let release = self.store.release(&new.new_release).await?;
                most = most.zip(command_usage(app, &release.unwrap_or_default()), u64::max);
            }
            for Formation {
                release, processes, ..
            } in &moving
            {
                let used = self.formation_usage(state, app, release, processes).await?;
                most = most.zip(used, u64::max);
            }
            let mut after_failure = TeamUsage::default();
            for it in record.scaled_by_hand.iter().chain([&old]) {
                let used = self.formation_usage(state, app, &it.release, &it.processes);
                after_failure = after_failure.plus(used.await?);
            }
            usage = usage.plus(most.zip(after_failure, u64::max));
        }
        for Formation {
            release, processes, ..
        } in &formations
        {
            usage = usage.plus(self.formation_usage(state, app, release, processes).await?);
        }
        let is_run = |group: &Group| group.owner == RUN_OWNER;
        Ok(usage.plus(batch_demand(state, app, is_run, for_quota)))
    }

    /// The jobs that failed deployments have left: they are of another release than the current one, and no formation asks for them.
    async fn stand_in_usage(&self, state: &ClusterState, app: &App) -> Result<TeamUsage> {
        let groups: Vec<_> = state
            .groups()
            .filter(|it| it.owner == OWNER && it.spec.metadata.get(META_APP) == Some(&app.id))
            .filter(|it| it.spec.metadata.get(META_RELEASE) != app.release.as_ref())
            .collect();
        let mut usage = TeamUsage::default();
        for group in groups {
            let jobs = match group.kind {
                GroupKind::Service { count } => u64::from(count),
                GroupKind::Omni { per_host } => {
                    u64::from(per_host).saturating_mul(state.hosts().count() as u64)
                }
                _ => continue,
            };
            let meta = &group.spec.metadata;
            let (Some(release), Some(name)) = (meta.get(META_RELEASE), meta.get(META_TYPE)) else {
                continue;
            };
            let formation = self.store.formation(&app.id, release).await?;
            let wanted = formation.and_then(|it| it.processes.get(name).copied());
            if wanted.unwrap_or_default() == 0 {
                usage = usage.plus(for_quota(jobs, &group.spec));
            }
        }
        Ok(usage)
    }

    pub(super) async fn formation_usage(
        &self,
        state: &ClusterState,
        app: &App,
        release: &str,
        counts: &Counts,
    ) -> Result<TeamUsage> {
        let release = self.store.release(release).await?.unwrap_or_default();
        Ok(TeamUsage::of_formation(
            state, app, &release, counts, for_quota,
        ))
    }
}

/// A quota counts the memory that jobs may use, though they request less: a host that runs out of memory kills jobs of any team.
pub(super) fn for_quota(jobs: u64, spec: &JobSpec) -> TeamUsage {
    if spec.metadata.contains_key(NewJob::BUILD_META) {
        return build_usage(spec);
    }
    // A request above the limit takes that room from others, too.
    let memory = spec.limit.memory_bytes.max(spec.request.memory_bytes);
    TeamUsage {
        memory_bytes: memory.saturating_mul(jobs),
        ..for_share(jobs, spec)
    }
}

/// A build counts only with its memory above the default, so that a team at its quota can be pushed.
fn build_usage(spec: &JobSpec) -> TeamUsage {
    let default = ProcessResources::DEFAULT_MEMORY.unsigned_abs();
    TeamUsage {
        memory_bytes: spec.limit.memory_bytes.saturating_sub(default),
        ..TeamUsage::default()
    }
}

/// The memory of a release's command. It must count, because a paused deployment keeps it running.
pub(super) fn command_usage(app: &App, release: &Release) -> TeamUsage {
    let command = release.processes.get_key_value(ProcessType::RELEASE);
    let spec = command.map(|(name, process)| process_spec(app, release, &[], name, process));
    TeamUsage {
        memory_bytes: spec.map_or(0, |spec| spec.limit.memory_bytes),
        ..TeamUsage::default()
    }
}

/// A cron counts all the time, since schedulers start its runs without checking the quota.
pub(super) fn cron_usage<'c>(app: &App, crons: impl IntoIterator<Item = &'c Cron>) -> TeamUsage {
    let spec: JobSpec = one_off_spec(app, &Release::default(), &[], &NewJob::default(), false);
    for_quota(crons.into_iter().map(most_runs).sum(), &spec)
}

/// The runs of an app's crons beyond those that [`cron_usage`] counts. They are left when a cron's runs may no longer overlap.
fn surplus_runs(state: &ClusterState, app: &App) -> TeamUsage {
    let crons = app.crons.iter();
    let mut counted: BTreeMap<_, _> = crons.map(|it| (&it.name, most_runs(it))).collect();
    let is_surplus = |group: &Group| {
        let cron = group.spec.metadata.get(Cron::META);
        let cron = cron.filter(|_| group.owner != RUN_OWNER);
        let Some(left) = cron.and_then(|name| counted.get_mut(name)) else {
            return false;
        };
        let is_surplus = *left == 0;
        *left = left.saturating_sub(1);
        is_surplus
    };
    batch_demand(state, app, is_surplus, for_quota)
}

fn is_build(job: &Job) -> bool {
    job.meta.contains_key(NewJob::BUILD_META)
}

fn age_ms(job: &Job, at: Option<Time>) -> u64 {
    let times = job.created_at.zip(at);
    times.map_or(0, |(placed, at)| {
        at.as_millis().saturating_sub(placed.as_millis())
    })
}

/// Such as `2026-12`.
fn month() -> String {
    Time::now().timestamp().strftime("%Y-%m").to_string()
}
