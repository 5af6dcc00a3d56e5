//! Work that only one controller does at a time.

use std::time::Duration;

use tokio::{sync::watch, time::Instant};

use super::until_stopped;
use crate::{
    Error,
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
        () = until_lost(store, claim, ttl) => {}
        () = until_stopped(stopped) => {}
    }
    if let Err(error) = store.release_claim(claim).await {
        tracing::debug!(%error, claim = %claim.name, "a claim could not be given back; it will run out");
    }
}

/// Renews a claim until it is lost, or may be.
async fn until_lost(store: &Store, claim: &Claim, ttl: Duration) {
    let mut renewed = Instant::now();
    loop {
        tokio::time::sleep(ttl / 3).await;
        let asked = Instant::now();
        match tokio::time::timeout(ttl / 3, store.renew(claim)).await {
            Ok(Ok(())) => renewed = asked,
            Ok(Err(Error::ClaimLost { .. })) => break,
            Ok(Err(_)) | Err(_) if renewed.elapsed() < ttl => {}
            Ok(Err(_)) | Err(_) => break,
        }
    }
    tracing::warn!(claim = %claim.name, "a claim was lost; another controller may go on with it");
}
