//! Work that only one controller does at a time.

use std::time::Duration;

use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout_at},
};

use super::until_stopped;
use crate::{
    Error, Result,
    store::{Claim, Store},
};

/// Does `work` for as long as the claim is held and the controller is not told to stop, then gives the claim back.
pub(super) async fn while_held(
    store: &Store,
    claim: &Claim,
    ttl: Duration,
    stopped: watch::Receiver<bool>,
    work: impl Future,
) {
    tokio::select! {
        _ = work => {}
        () = until_lost(ttl, || store.renew(claim)) => {
            tracing::warn!(claim = %claim.name, "a claim was lost; another controller may go on with it");
        }
        () = until_stopped(stopped) => {}
    }
    if let Err(error) = store.release_claim(claim).await {
        tracing::debug!(%error, claim = %claim.name, "a claim could not be given back; it will run out");
    }
}

/// Renews a claim until it is lost, or may be. A renewal may take all the time that the claim has left.
async fn until_lost<F: Future<Output = Result<()>>>(ttl: Duration, renew: impl Fn() -> F) {
    let mut renewed = Instant::now();
    loop {
        sleep_until(renewed + ttl / 3).await;
        let (asked, end) = (Instant::now(), renewed + ttl);
        match timeout_at(end, renew()).await {
            Ok(Ok(())) => renewed = asked,
            Ok(Err(Error::ClaimLost { .. })) | Err(_) => return,
            Ok(Err(_)) if Instant::now() >= end => return,
            Ok(Err(_)) => sleep_until(end.min(Instant::now() + ttl / 30)).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_claim_outlasts_a_slow_or_absent_store_but_not_its_own_time() {
        let ttl = Duration::from_secs(6);
        for (back_at_s, hangs, lost_at_s) in [
            (5, true, None),
            (5, false, None),
            (7, true, Some(6)),
            (7, false, Some(6)),
        ] {
            let began = Instant::now();
            let back_at = began + Duration::from_secs(back_at_s);
            let renew = || async move {
                if !hangs && Instant::now() < back_at {
                    let why = "it has no leader".to_owned();
                    return Err(Error::Unavailable { why });
                }
                sleep_until(back_at).await;
                Ok(())
            };
            let lost = timeout(10 * ttl, until_lost(ttl, renew)).await;
            let lost = lost.ok().map(|()| began.elapsed().as_secs());
            assert_eq!(lost, lost_at_s, "back at {back_at_s} s, hangs: {hangs}");
        }
    }
}
