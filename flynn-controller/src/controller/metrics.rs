//! The leader's work on metrics.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{View, Work};
use crate::metrics::recorder::Recorder;

/// How often metrics are pushed by OTLP.
const PUSH_EVERY: Duration = Duration::from_secs(60);

/// Records the history and pushes the metrics, for ever. A slow receiver does not hold up the history.
pub(super) async fn run(work: &Work, mut view: View) {
    let record = async {
        let mut recorder = Recorder::default();
        // The sender lives as long as the lead.
        let _ = view.catalog.wait_for(Option::is_some).await;
        loop {
            if let Some((catalog, state)) = view.newest()
                && let Err(error) = work.platform.record(&mut recorder, &catalog, &state).await
            {
                tracing::warn!(%error, "metrics cannot be recorded now; the controller tries again");
            }
            sleep(work.scale_every).await;
        }
    };
    let push = async {
        let mut due = Instant::now();
        loop {
            sleep(work.scale_every / 3).await;
            let is_due = Instant::now() >= due;
            if is_due {
                due = Instant::now() + PUSH_EVERY;
            }
            if let Err(error) = work.platform.export_metrics(is_due).await {
                tracing::warn!(%error, "metrics cannot be pushed now; the controller tries again");
            }
        }
    };
    tokio::join!(record, push);
}
