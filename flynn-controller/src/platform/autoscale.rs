//! Counts that follow the load.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    time::Duration,
};

use flynn_sched::{ClusterState, Phase};
use tokio::time::Instant;

use super::Platform;
use crate::{
    Error, Result,
    auth::Caller,
    autoscale::{Load, Readings, Scaler},
    job_view,
    model::{
        App, Autoscale, Counts, Job, JobState, ProcessType, Release, Role, ScaleRequest, Time,
    },
    store::Catalog,
};

/// How many process types of an app may be autoscaled. A policy outlives its type, and every event of the app carries it.
const MAX_POLICIES: usize = 100;
/// After so much of a round, a team's other apps wait for the next one. Each question to its quota reads all its apps.
const TIME_PER_TEAM: Duration = Duration::from_secs(3);
/// How long a host may take to measure its jobs. An overloaded host is slow, and its jobs need the autoscaler most.
const BUSY_HOST_DEADLINE: Duration = Duration::from_secs(5);

/// What [`Platform::autoscale`] remembers.
#[derive(Debug, Default)]
pub(crate) struct Scalers {
    /// By app and process type.
    types: BTreeMap<(String, String), Scaler>,
    readings: Readings,
}

impl Scalers {
    /// Forgets the load of an app, and begins its cooldown anew. More jobs are still wanted at once.
    fn restart(&mut self, app: &App, now_ms: u64) {
        for name in app.autoscale.keys() {
            let key = (app.id.clone(), name.clone());
            self.types.insert(key, Scaler::new(now_ms));
        }
    }
}

impl Platform {
    /// Lets the count of a process type follow its load.
    pub async fn put_autoscale(
        &self,
        app: &str,
        process: &str,
        policy: Autoscale,
    ) -> Result<Autoscale> {
        let found = self.app_for(Role::Developer, app).await?;
        if policy.min == 0 || policy.max < policy.min {
            let why = "must be at least 1, and not more than max";
            return Err(Error::invalid("min", why));
        }
        if !(1..=100).contains(&policy.cpu) {
            return Err(Error::invalid("cpu", "must be from 1 to 100 percent"));
        }
        let (name, share) = (&found.name, found.share());
        if !found.is_system() && u64::from(policy.max) > share.jobs {
            return Err(Error::refused(format!(
                "app {name} may have {} jobs; choose a smaller max, or have an operator of the cluster raise the limit with `flynn -a {name} share --jobs {}`",
                share.jobs, policy.max
            )));
        }
        let release = self.current_release(&found.id).await?.unwrap_or_default();
        match release.processes.get(process) {
            Some(known) if !known.omni && ProcessType::is_scaled(process) => {}
            _ => {
                let known: Vec<&str> = release.processes.keys().map(String::as_str).collect();
                return Err(Error::refused(format!(
                    "the current release has no process type {process} that can be scaled; it has: {}",
                    known.join(", ")
                )));
            }
        }
        let is_new = found.autoscale.get(process).is_none_or(|it| it.max == 1);
        if is_new && policy.max > 1 {
            self.check_second_job(&found, process).await?;
        }
        self.store
            .change_app(&found.id, &|app| {
                if app.autoscale.len() >= MAX_POLICIES && !app.autoscale.contains_key(process) {
                    return Err(Error::refused(format!(
                        "an app may autoscale at most {MAX_POLICIES} process types: turn it off for one first"
                    )));
                }
                app.autoscale.insert(process.to_owned(), policy);
                Ok(())
            })
            .await?;
        Ok(policy)
    }

    /// Leaves the count of a process type as it is from now on.
    pub async fn delete_autoscale(&self, app: &str, process: &str) -> Result<()> {
        let change = |app: &mut App| match app.autoscale.remove(process) {
            Some(_) => Ok(()),
            None => Err(Error::missing(format_args!("autoscaling of {process}"))),
        };
        let app = self.app_for(Role::Developer, app).await?;
        self.store.change_app(&app.id, &change).await.map(drop)
    }

    /// Looks once at the load of all process types whose counts follow it, and scales them. The controller that leads does so every
    /// [`Controller::SCALE_EVERY`](crate::Controller::SCALE_EVERY).
    pub(crate) async fn autoscale(
        &self,
        scalers: &mut Scalers,
        catalog: &Catalog,
        state: &ClusterState,
    ) {
        let apps = catalog.apps.values();
        let mut apps: Vec<_> = apps.filter(|app| !app.autoscale.is_empty()).collect();
        // So that the same apps do not always come too late.
        let first = Time::now().as_millis().checked_rem(apps.len() as u64);
        apps.rotate_left(first.and_then(|it| it.try_into().ok()).unwrap_or(0));
        let ids: BTreeSet<&str> = apps.iter().map(|app| &*app.id).collect();
        // A job may fail its check because it is overloaded.
        let loaded = state.jobs().filter(|job| job.status.has_been_up());
        let mut jobs: Vec<Job> = loaded
            .filter_map(|job| job_view::describe(state, job))
            .filter(|job| {
                matches!(job.state, JobState::Up | JobState::Starting) && ids.contains(&*job.app)
            })
            .collect();
        self.measure_within(BUSY_HOST_DEADLINE, state, &mut jobs)
            .await;
        scalers.readings.average(&mut jobs);
        // A job may also crash because it is overloaded. Its load is unknown, and not zero.
        let restarting = state.jobs().filter(|job| {
            let is_back = job.status.phase == Phase::Starting && job.status.restarts > 0;
            (is_back || job.status.phase == Phase::Restarting)
                && !job.status.has_been_up()
                && !job.is_stopping
                // Some workers end by design, after a time or when their queue is empty.
                && job.status.exit_status != Some(0)
        });
        let restarting = restarting.filter_map(|job| job_view::describe(state, job));
        jobs.extend(restarting.filter(|job| ids.contains(&*job.app)));
        scalers.types.retain(|(app, _), _| ids.contains(&**app));
        let mut spent = BTreeMap::<_, Duration>::new();
        for app in apps {
            // During a deployment, the jobs of the current release have only a part of the load.
            if catalog
                .open_deployments()
                .any(|it| it.deployment.app == app.id)
            {
                scalers.restart(app, Time::now().as_millis());
                continue;
            }
            let Some(release) = app.release.as_ref().and_then(|id| catalog.releases.get(id)) else {
                continue;
            };
            let spent = spent
                .entry(app.team.as_ref().unwrap_or(&app.id))
                .or_default();
            let Some(left) = TIME_PER_TEAM.checked_sub(*spent) else {
                continue;
            };
            let begun = Instant::now();
            if let Err(error) = self
                .autoscale_app(scalers, catalog, (app, release), &jobs, begun + left)
                .await
            {
                tracing::warn!(app = %app.name, %error, "the app cannot be scaled by its load now; it is tried again");
            }
            *spent += begun.elapsed();
        }
    }

    async fn autoscale_app(
        &self,
        scalers: &mut Scalers,
        catalog: &Catalog,
        (app, release): (&App, &Release),
        jobs: &[Job],
        deadline: Instant,
    ) -> Result<()> {
        let key = (app.id.clone(), release.id.clone());
        let Some(formation) = catalog.formations.get(&key) else {
            return Ok(());
        };
        let now_ms = Time::now().as_millis();
        let mut counts = BTreeMap::new();
        for (name, policy) in &app.autoscale {
            let present = formation.processes.get(name).copied().unwrap_or_default();
            let is_its = |job: &&Job| (&job.release, &job.process_type) == (&release.id, name);
            let its: Vec<&Job> = jobs.iter().filter(is_its).collect();
            let used = its.iter().filter_map(|job| {
                Some(Load {
                    cpu_millis: job.usage.as_ref()?.cpu_millis,
                    is_up: job.state == JobState::Up,
                })
            });
            let used: Vec<_> = used.collect();
            let mut limits = release.processes.get(name).cloned().unwrap_or_default();
            limits.resources.fill_defaults();
            let limit = limits
                .resources
                .cpu
                .and_then(|cpu| cpu.limit)
                .unwrap_or_default();
            let key = (app.id.clone(), name.clone());
            if present == 0 {
                // The time at zero is no part of the cooldown.
                scalers.types.insert(key.clone(), Scaler::new(now_ms));
            }
            if its.is_empty() || limit <= 0 {
                continue;
            }
            let mut percent = 100.0 * Load::mean_millis(&used, present) / limit as f64;
            // A job of unknown load may be fully busy, and unresponsive jobs get no requests. Neither is a reason to shrink.
            if used.len() < its.len() || used.iter().all(|it| !it.is_up) {
                percent = percent.max(f64::from(policy.cpu));
            }
            let scaler = match scalers.types.entry(key) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    #[cfg(feature = "http")]
                    let past = self.recent_usage(&app.id, name, Scaler::MINUTES).await;
                    #[cfg(not(feature = "http"))]
                    let past = [];
                    new.insert(Scaler::recalling(policy, &past, limit as f64, now_ms))
                }
            };
            let wanted = scaler.next(policy, present, percent, now_ms);
            if wanted != present {
                tracing::info!(app = %app.name, process = %name, percent, present, wanted, "scaling by the load");
                counts.insert(name.clone(), wanted);
            }
        }
        if counts.is_empty() {
            return Ok(());
        }
        // Measuring takes a while. Do not ask the quota for outdated counts: it records its refusals.
        let app_now = self.app(&app.id).await?;
        let formation_now = self.store.formation(&app.id, &release.id).await?;
        let is_same = formation_now.is_some_and(|now| now.processes == formation.processes);
        if app_now.release != app.release || app_now.autoscale != app.autoscale || !is_same {
            return Ok(());
        }
        let platform = &self.for_caller(Caller::platform("autoscaler"));
        let scale = |counts: Counts| {
            // A person may scale one of these types while this request waits for the team's lock.
            let mut seen = formation.processes.clone();
            seen.retain(|name, _| counts.contains_key(name));
            let request = ScaleRequest::to(&app.id, &release.id, counts).while_current();
            async move { platform.scale_from(&seen, request).await.map(drop) }
        };
        let mut scaled = scale(counts.clone()).await;
        if matches!(scaled, Err(Error::Invalid { .. })) {
            // A quota that has no room for all of them may have room for one more of one type. Those that shrink make room first.
            let present = |name: &str| formation.processes.get(name).copied().unwrap_or_default();
            let mut counts = Vec::from_iter(counts);
            counts.sort_by_key(|(name, count)| *count > present(name));
            scaled = Ok(());
            for (name, count) in counts {
                let count = count.min(present(&name).saturating_add(1));
                scaled = scaled.and(scale(Counts::from([(name, count)])).await);
                if Instant::now() > deadline {
                    break;
                }
            }
        }
        match scaled {
            // A deployment or a person has taken over the counts.
            Err(Error::Conflict { .. }) => Ok(()),
            scaled => scaled,
        }
    }
}

/// Refuses a count outside the bounds of autoscaling, which would soon undo it. Zero is allowed, and stays.
pub(super) fn check_bounds(app: &App, present: &Counts, wanted: &Counts) -> Result<()> {
    for (name, Autoscale { min, max, .. }) in &app.autoscale {
        let count = wanted.get(name).copied().unwrap_or(0);
        if count > 0 && !(*min..=*max).contains(&count) && present.get(name) != Some(&count) {
            let bound = if count > *max { "max" } else { "min" };
            return Err(Error::refused(format!(
                "{name} follows its load and has {min} to {max} jobs; `flynn -a {} autoscale {name} --{bound} {count}` changes that, `--off` ends it",
                app.name
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_deployment_an_app_grows_at_once_and_shrinks_after_a_whole_cooldown() {
        const HOUR: u64 = 3_600_000;
        let policy = Autoscale {
            min: 1,
            max: 10,
            cpu: 50,
            cooldown_seconds: None,
        };
        let mut app = App::named("shop");
        app.autoscale.insert("web".to_owned(), policy);
        let key = (app.id.clone(), "web".to_owned());
        let mut scalers = Scalers::default();
        scalers.types.insert(key.clone(), Scaler::new(0));
        scalers.restart(&app, HOUR);
        let scaler = scalers.types.get_mut(&key).unwrap();
        assert_eq!(scaler.next(&policy, 4, 1.0, HOUR + 1), 4);
        assert_eq!(scaler.next(&policy, 4, 100.0, HOUR + 2), 8);
        assert_eq!(scaler.next(&policy, 8, 1.0, 2 * HOUR), 1);
    }
}
