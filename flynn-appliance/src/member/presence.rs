//! A member's sign of life: a key under a lease.

use std::{sync::Arc, time::Duration};

use flynn_discovery::{
    Backend, Error, Result,
    backend::{Key, Lease, LeaseId, Op},
};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// A key that exists as long as its lease is renewed.
#[derive(Debug, Clone)]
pub(super) struct Presence {
    backend: Arc<dyn Backend>,
    pub(super) lease: LeaseId,
    ttl: Duration,
    /// When the last confirmed renewal was sent.
    confirmed: Instant,
}

impl Presence {
    /// Writes `value` to `key`. An existing value is replaced: this member wrote it under an earlier lease.
    pub(super) async fn begin(
        backend: &Arc<dyn Backend>,
        key: &Key,
        value: Vec<u8>,
        ttl: Duration,
    ) -> Result<Self> {
        let confirmed = Instant::now();
        let Lease { id: lease, ttl } = backend.grant(ttl).await?;
        let op = Op::Put {
            key: key.clone(),
            value: value.into(),
            lease: Some(lease),
        };
        backend.commit(Vec::new(), vec![op]).await?;
        Ok(Self {
            backend: Arc::clone(backend),
            lease,
            ttl,
            confirmed,
        })
    }

    /// Renews the lease. Returns when the lease is lost or about to be, before other members can see it end. Run it in a task of
    /// its own, so that the member's work cannot delay it.
    pub(super) async fn keep(mut self) {
        loop {
            let renewal = async {
                sleep(self.ttl / 5).await;
                loop {
                    let asked_at = Instant::now();
                    // A late answer does not prove that the lease lives now, so ask again.
                    let asked = self.backend.keep_alive(self.lease);
                    match timeout(self.ttl / 4, asked).await {
                        Ok(Ok(())) => return Some(asked_at),
                        Ok(Err(Error::LeaseLost { .. })) => return None,
                        Ok(Err(error)) => tracing::debug!(%error, "the lease was not renewed"),
                        Err(_) => tracing::debug!("the lease was not renewed in time"),
                    }
                    sleep(self.ttl / 20).await;
                }
            };
            match timeout_at(self.confirmed + self.ttl * 9 / 10, renewal).await {
                Ok(Some(asked_at)) => self.confirmed = asked_at,
                Ok(None) | Err(_) => return,
            }
        }
    }

    /// Ends it now.
    pub(super) async fn end(self) {
        if let Ok(Err(error)) = timeout(self.ttl, self.backend.revoke(self.lease)).await {
            tracing::debug!(%error, "the lease ends by itself");
        }
    }
}
