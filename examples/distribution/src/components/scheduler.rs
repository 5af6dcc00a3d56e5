//! The schedulers: services (and one-per-host services), batches, crons and rebalancing.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use flynn_discovery::{cli::program, http::metrics::Metrics};
use flynn_sched::{
    Driver, JobId, JobSpec, Scheduler,
    driver::Counters,
    remote::DiscoveryCluster,
    scheduler::{BatchScheduler, CronScheduler, RebalanceScheduler, ServiceScheduler},
};

use crate::{components::job_env::JobEnv, identity::role_of, metrics};

/// The scheduler as a job of the platform. Several may run: the first that is up schedules, and the others stand by.
///
/// # Errors
///
/// When the environment is not that of a job of the platform.
pub async fn main() -> Result<()> {
    let stop = program::shutdown()?;
    let env = JobEnv::from_env()?;
    tracing::info!(host = %env.host, "scheduling");
    let _following = env.follow_admissions();
    let driver = driver(env.cluster(), own_job());
    let counters = driver.counters();
    let _metrics = metrics::serve(&env, "PORT", move || read(&counters)).await?;
    driver.run(stop).await;
    Ok(())
}

fn read(counters: &Counters) -> Metrics {
    let mut metrics = Metrics::default();
    for (name, help, count) in [
        (
            "placements",
            "Jobs that were placed.",
            counters.placements(),
        ),
        (
            "conflicts",
            "Transactions that were decided again.",
            counters.conflicts(),
        ),
        ("errors", "Failures of the store.", counters.errors()),
    ] {
        let name = format!("flynn_scheduler_{name}_total");
        metrics.counter(&name, help).set(count as f64);
    }
    metrics
}

/// A host whose lease has ended gets this long to come back before its jobs are placed elsewhere.
pub const LOST_GRACE: Duration = Duration::from_secs(1);

/// The job that this process is, as its host tells it: `host-job`.
fn own_job() -> Option<JobId> {
    let own = std::env::var("FLYNN_JOB_ID").ok()?;
    let (_, job) = own.split_once('-')?;
    JobId::parse(job).ok()
}

/// Schedules for a host's daemon until `shutdown`, while the platform has no scheduler that is up.
pub async fn run(cluster: Arc<DiscoveryCluster>, shutdown: impl Future<Output = ()> + Send) {
    driver(cluster, None).run(shutdown).await;
}

fn driver(cluster: Arc<DiscoveryCluster>, job: Option<JobId>) -> Driver {
    let driver = Driver::on_tokio(cluster);
    let driver = match job {
        Some(job) => driver.with_job(job),
        None => driver.until_jobs(is_scheduler),
    };
    let schedulers = all().into_iter();
    schedulers.fold(driver, Driver::with_scheduler)
}

fn is_scheduler(spec: &JobSpec) -> bool {
    role_of(spec) == Some("scheduler")
}

/// The schedulers that the platform runs, the most important first.
#[must_use]
pub fn all() -> Vec<Box<dyn Scheduler>> {
    vec![
        Box::new(ServiceScheduler::new().with_lost_grace(LOST_GRACE)),
        Box::new(BatchScheduler::new()),
        Box::new(CronScheduler::new()),
        Box::new(RebalanceScheduler::new()),
    ]
}
