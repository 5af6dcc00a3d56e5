//! Notices that the engine behind the runtime does not answer, so that the cell places no new jobs on this host.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::runtime::ContainerRuntime;

/// Runs for ever: sets `outage` to the runtime's error when pings have failed for [`GRACE`], and clears it at the first answer.
pub(super) async fn watch(
    runtime: Arc<dyn ContainerRuntime>,
    outage: watch::Sender<Option<String>>,
) {
    let mut first_failure: Option<Instant> = None;
    loop {
        sleep(PAUSE).await;
        let problem = match runtime.ping().await {
            Ok(()) => {
                first_failure = None;
                None
            }
            Err(error) => {
                let since = *first_failure.get_or_insert_with(Instant::now);
                (since.elapsed() >= GRACE).then(|| error.to_string())
            }
        };
        if *outage.borrow() != problem {
            outage.send_replace(problem);
        }
    }
}

const PAUSE: Duration = Duration::from_secs(1);
/// An engine that restarts is back within this time.
const GRACE: Duration = Duration::from_secs(10);
