//! A member's sign of life: a key under a lease.

use std::{sync::Arc, time::Duration};

use flynn_discovery::{
    Backend, Result,
    backend::{Key, Lease, LeaseId, Op},
};
use tokio::time::{Instant, timeout};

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
        let Lease { id: lease, ttl } = backend.grant(ttl).await?;
        let op = Op::Put {
            key: key.clone(),
            value: value.into(),
            lease: Some(lease),
        };
        backend.commit(Vec::new(), vec![op]).await?;
        // On a slow disk, little of the lease is left by now.
        let confirmed = Instant::now();
        backend.keep_alive(lease).await?;
        Ok(Self {
            backend: Arc::clone(backend),
            lease,
            ttl,
            confirmed,
        })
    }

    /// Renews the lease. Returns when the lease is lost or about to be, before other members can see it end. Run it in a task of
    /// its own, so that the member's work cannot delay it.
    pub(super) async fn keep(self) {
        let (id, ttl) = (self.lease, self.ttl);
        Lease { id, ttl }.keep(&*self.backend, self.confirmed).await;
    }

    /// Ends it now.
    pub(super) async fn end(self) {
        if let Ok(Err(error)) = timeout(self.ttl, self.backend.revoke(self.lease)).await {
            tracing::debug!(%error, "the lease ends by itself");
        }
    }
}
