//! The receiver's metrics: its builds.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use async_trait::async_trait;
use flynn_discovery::http::metrics::Metrics;
use flynn_receive::{
    Console,
    build::{BuildOrder, BuildRunner, JobBuildRunner, Product},
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Counts the builds of a runner.
#[derive(Debug)]
pub(super) struct CountedBuilds {
    runner: JobBuildRunner,
    succeeded: AtomicU64,
    failed: AtomicU64,
    millis: AtomicU64,
}

impl CountedBuilds {
    pub(super) fn new(runner: JobBuildRunner) -> Arc<Self> {
        let [succeeded, failed, millis] = Default::default();
        Arc::new(Self {
            runner,
            succeeded,
            failed,
            millis,
        })
    }

    pub(super) fn metrics(&self) -> Metrics {
        let mut metrics = Metrics::default();
        let builds = metrics.counter("flynn_receive_builds_total", "Builds that ended.");
        for (result, count) in [("succeeded", &self.succeeded), ("failed", &self.failed)] {
            builds.add(&[("result", result)], count.load(Relaxed) as f64);
        }
        let time = metrics.counter("flynn_receive_build_seconds_total", "Time that they took.");
        time.set(self.millis.load(Relaxed) as f64 / 1000.0);
        metrics
    }
}

#[async_trait]
impl BuildRunner for CountedBuilds {
    async fn build(
        &self,
        order: BuildOrder,
        console: &Console,
        cancel: &CancellationToken,
    ) -> flynn_receive::Result<Product> {
        let began = Instant::now();
        let built = self.runner.build(order, console, cancel).await;
        let millis = u64::try_from(began.elapsed().as_millis()).unwrap_or_default();
        self.millis.fetch_add(millis, Relaxed);
        match built {
            Ok(_) => self.succeeded.fetch_add(1, Relaxed),
            Err(_) => self.failed.fetch_add(1, Relaxed),
        };
        built
    }
}
