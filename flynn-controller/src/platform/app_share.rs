//! How much one app may ask for, so that it leaves room for the others. The limits of a whole team are in `quotas`.

use flynn_sched::{ClusterState, Group, GroupKind, JobSpec, Resources};

use super::Platform;
use crate::{
    Error, Result,
    deploy::merged,
    model::{App, Counts, Formation, Release, TeamUsage},
    reconcile::{META_APP, process_spec},
};

/// How a number of jobs is counted: [`for_share`], or [`for_quota`](super::quotas::for_quota).
type Measure = fn(u64, &JobSpec) -> TeamUsage;

/// A share counts what jobs request, as placement does.
pub(super) fn for_share(jobs: u64, spec: &JobSpec) -> TeamUsage {
    TeamUsage {
        cpu_millis: spec.request.cpu_millis.saturating_mul(jobs),
        memory_bytes: spec.request.memory_bytes.saturating_mul(jobs),
        jobs,
        ..TeamUsage::default()
    }
}

impl TeamUsage {
    /// What the jobs of a release with these counts ask for.
    pub(super) fn of_formation(
        state: &ClusterState,
        app: &App,
        release: &Release,
        counts: &Counts,
        measure: Measure,
    ) -> Self {
        let mut demand = Self::default();
        for (name, count) in counts {
            if let Some(process) = release.processes.get(name) {
                let hosts = if process.omni {
                    state.hosts().count()
                } else {
                    1
                };
                let jobs = u64::from(*count).saturating_mul(hosts as u64);
                let spec = process_spec(app, release, &[], name, process);
                demand = demand.plus(measure(jobs, &spec));
            }
        }
        demand
    }
}

impl Platform {
    /// Refuses what would make an app of a user ask for more than its [share](App::share): `wanted`, in place of the formations of the
    /// releases `replaced`.
    ///
    /// Only a request for more than before is refused, so running jobs can always be replaced and deployed again. Concurrent
    /// requests do not see each other, and may exceed the share together.
    pub(super) async fn check_share(
        &self,
        state: &ClusterState,
        app: &App,
        wanted: TeamUsage,
        replaced: &[&str],
    ) -> Result<()> {
        if app.is_system() {
            return Ok(());
        }
        let mut before = batch_demand(state, app, |_| true, for_share);
        let mut after = before.plus(wanted);
        for formation in self.lasting_formations(app).await? {
            if let Some(release) = self.store.release(&formation.release).await? {
                let counts = &formation.processes;
                let demand = TeamUsage::of_formation(state, app, &release, counts, for_share);
                before = before.plus(demand);
                if !replaced.contains(&&*release.id) {
                    after = after.plus(demand);
                }
            }
        }
        let (name, share) = (&app.name, app.share());
        if after.jobs > before.jobs.max(share.jobs) {
            return Err(Error::refused(format!(
                "app {name} would have {} jobs, and may have {}; run fewer, or have an operator of the cluster raise the limit with `flynn -a {name} share --jobs {}`",
                after.jobs, share.jobs, after.jobs
            )));
        }
        let hosts = state.hosts().map(|host| host.host.capacity);
        let cluster = hosts.fold(Resources::default(), |sum, host| sum.saturating_add(&host));
        let percent = |demand: TeamUsage| {
            let resources = Resources {
                cpu_millis: demand.cpu_millis,
                memory_bytes: demand.memory_bytes,
                disk_bytes: 0,
            };
            100.0 * resources.dominant_share(&cluster)
        };
        let (before, after) = (percent(before), percent(after));
        if state.hosts().next().is_some() && after > before.max(f64::from(share.percent)) {
            return Err(Error::refused(format!(
                "app {name} would ask for {after:.1} % of the cluster, and its share is {} %; run fewer jobs, or have an operator of the cluster raise its share with `flynn -a {name} share PERCENT`",
                share.percent
            )));
        }
        Ok(())
    }

    /// The formations of an app. While it is deployed its jobs are there twice: only those count that will stay.
    async fn lasting_formations(&self, app: &App) -> Result<Vec<Formation>> {
        let mut formations = self.store.formations(Some(&app.id)).await?;
        if let Some(record) = self.store.open_deployment(&app.id).await? {
            let open = record.deployment;
            let releases = [open.old_release.unwrap_or_default(), open.new_release];
            formations.retain(|formation| !releases.contains(&formation.release));
            let [_, release] = releases;
            formations.push(Formation {
                release,
                processes: merged(&record.rollout.new, &open.processes),
                ..Formation::default()
            });
        }
        Ok(formations)
    }
}

/// What an app's unfinished batch groups ask for, as far as `counts` accepts them. Runs of crons are such groups, too.
pub(super) fn batch_demand(
    state: &ClusterState,
    app: &App,
    mut counts: impl FnMut(&Group) -> bool,
    measure: Measure,
) -> TeamUsage {
    let mut demand = TeamUsage::default();
    for group in state.groups() {
        let is_its = group.spec.metadata.get(META_APP) == Some(&app.id);
        if let GroupKind::Batch { count, .. } = group.kind
            && is_its
            && !state
                .group_status(&group.id)
                .is_some_and(|it| it.is_complete)
            && counts(group)
        {
            demand = demand.plus(measure(count.into(), &group.spec));
        }
    }
    demand
}
