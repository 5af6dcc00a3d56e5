//! Work that goes on when its client hangs up.

use std::panic::resume_unwind;

use tokio::task::JoinError;

/// Runs `work` to its end, even if this future is dropped. The task has no owner then, so each wait in `work` needs a bound.
pub(crate) async fn run_to_end<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    let ended = tokio::spawn(work).await;
    match ended.map_err(JoinError::try_into_panic) {
        Ok(done) => done,
        Err(Ok(panic)) => resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}
