//! The shell around the cores: it watches the store and the cell, and makes the cell follow the store.
//!
//! Several controllers may run. One of them leads: it reconciles, takes deployments forward, announces what becomes of
//! jobs and carries out deletions. The lead is a leased claim in the store: when its holder dies, another goes on where it
//! stood.
//!
//! ```text
//!   store ──watch──▶ catalog ─┐            ┌─▶ cell: groups
//!                             ├─▶ leader ──┤
//!   cell ───watch──▶ state ───┘            └─▶ store: steps of deployments, jobs, finished scales, deletions
//! ```

mod chores;
mod deployments;
mod leader;

use std::{sync::Arc, time::Duration};

use flynn_discovery::Backoff;
use flynn_sched::ClusterState;
use futures::{StreamExt as _, stream::BoxStream};
use tokio::{sync::watch, task::JoinHandle};

use crate::{Platform, store::Catalog};

/// Makes the cell follow a platform's desired state.
#[derive(Debug)]
pub struct Controller {
    platform: Platform,
    timing: Timing,
}

#[derive(Debug, Clone, Copy)]
struct Timing {
    claim_ttl: Duration,
    run_history: Duration,
    scale_every: Duration,
    alert_every: Duration,
}

impl Controller {
    /// How long the work of a controller that died stays untouched.
    pub const CLAIM_TTL: Duration = Duration::from_secs(6);
    /// How often the load is recorded, and process types are scaled by it.
    pub const SCALE_EVERY: Duration = Duration::from_secs(15);
    /// How often the leader looks for problems to alert about. The other times of alerts are multiples of this.
    pub const ALERT_EVERY: Duration = Duration::from_secs(15);
    /// How long a one-off job that has ended stays in the cell.
    pub const RUN_HISTORY: Duration = Duration::from_secs(300);

    /// A controller of this platform.
    #[must_use]
    pub fn new(platform: Platform) -> Self {
        let timing = Timing {
            claim_ttl: Self::CLAIM_TTL,
            run_history: Self::RUN_HISTORY,
            scale_every: Self::SCALE_EVERY,
            alert_every: Self::ALERT_EVERY,
        };
        Self { platform, timing }
    }

    /// Replaces [`Self::CLAIM_TTL`].
    #[must_use]
    pub fn with_claim_ttl(mut self, ttl: Duration) -> Self {
        self.timing.claim_ttl = ttl;
        self
    }

    /// Replaces [`Self::RUN_HISTORY`].
    #[must_use]
    pub fn with_run_history(mut self, history: Duration) -> Self {
        self.timing.run_history = history;
        self
    }

    /// Replaces [`Self::SCALE_EVERY`].
    #[must_use]
    pub fn with_scale_every(mut self, interval: Duration) -> Self {
        self.timing.scale_every = interval;
        self
    }

    /// Replaces [`Self::ALERT_EVERY`].
    #[must_use]
    pub fn with_alert_every(mut self, interval: Duration) -> Self {
        self.timing.alert_every = interval;
        self
    }

    /// Works until `shutdown`, and gives its claims back then.
    pub async fn run(self, shutdown: impl Future<Output = ()> + Send) {
        let (stop, stopped) = watch::channel(false);
        let (states, state) = watch::channel(None);
        let cluster = Arc::clone(self.platform.cluster());
        let watch = || {
            let states = cluster.watch();
            states
                .map(|state| state.map_err(crate::Error::from))
                .boxed()
        };
        let following = follow(watch, &states, "the cell");
        let work = Work {
            platform: self.platform,
            timing: self.timing,
            state,
            stopped,
        };
        let work = leader::lead(work);
        tokio::pin!(work);
        tokio::select! {
            () = following => {}
            () = &mut work => {}
            () = shutdown => {
                stop.send_replace(true);
                // What does not end soon is taken over when its claim has run out.
                let _ = tokio::time::timeout(STOP_DEADLINE, work).await;
            }
        }
    }

    /// Works in the background until the handle is stopped or dropped.
    #[must_use]
    pub fn start(self) -> Running {
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let shutdown = async {
            // A dropped handle stops too.
            let _ = stopped.await;
        };
        Running {
            stop: Some(stop),
            task: tokio::spawn(self.run(shutdown)),
        }
    }
}

/// How long a controller may take to give its claims back.
const STOP_DEADLINE: Duration = Duration::from_secs(2);

/// A controller at work. Dropping it ends the work as a crash would: others take over when its claims have run out.
#[derive(Debug)]
pub struct Running {
    stop: Option<tokio::sync::oneshot::Sender<()>>,
    task: JoinHandle<()>,
}

impl Running {
    /// Ends the work and gives the claims back.
    pub async fn stop(mut self) {
        if let Some(stop) = self.stop.take() {
            // It may have ended by itself.
            let _ = stop.send(());
        }
        let _ = (&mut self.task).await;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// What every part of a controller works with.
#[derive(Debug, Clone)]
struct Work {
    platform: Platform,
    timing: Timing,
    /// The newest state of the cell, once there is one. Every controller follows the cell, leader or not: that keeps the copy
    /// current from which its API answers.
    state: watch::Receiver<Option<Arc<ClusterState>>>,
    stopped: watch::Receiver<bool>,
}

/// What a leading controller sees.
#[derive(Debug, Clone)]
struct View {
    /// The newest catalog, once there is one.
    catalog: watch::Receiver<Option<Catalog>>,
    /// The newest state of the cell, once there is one.
    state: watch::Receiver<Option<Arc<ClusterState>>>,
}

impl View {
    /// A view that is kept up to date for as long as the future runs. Its catalog begins at least as new as the last step of whoever
    /// led before.
    fn of(work: &Work) -> (Self, impl Future<Output = ()>) {
        let (catalogs, catalog) = watch::channel(None);
        let store = work.platform.store().clone();
        let state = work.state.clone();
        let following = async move { follow(|| store.watch(), &catalogs, "the store").await };
        (Self { catalog, state }, following)
    }

    fn newest(&mut self) -> Option<(Catalog, Arc<ClusterState>)> {
        let catalog = self.catalog.borrow_and_update().clone();
        let state = self.state.borrow_and_update().clone();
        catalog.zip(state)
    }
}

/// The waits while the store or the cell is out of reach: short, since users wait too.
fn retry() -> Backoff {
    Backoff::new(Duration::from_millis(100), Duration::from_secs(1))
}

/// Resolves when the controller is told to stop.
async fn until_stopped(mut stopped: watch::Receiver<bool>) {
    // The sender lives as long as the controller.
    let _ = stopped.wait_for(|stopped| *stopped).await;
}

/// Keeps the newest of what `open` says, and opens it again when it ends.
async fn follow<T: Send + Sync>(
    open: impl Fn() -> BoxStream<'static, crate::Result<T>> + Send,
    newest: &watch::Sender<Option<T>>,
    what: &str,
) {
    let mut backoff = retry();
    loop {
        let mut values = open();
        while let Some(value) = values.next().await {
            match value {
                Ok(value) => {
                    backoff.reset();
                    newest.send_replace(Some(value));
                }
                Err(error) => {
                    tracing::warn!(%error, "{what} cannot be followed just now");
                    break;
                }
            }
        }
        backoff.wait().await;
    }
}
