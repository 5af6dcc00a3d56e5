//! A member's sign of life: a key under a lease.

use std::{sync::Arc, time::Duration};

use flynn_discovery::{
    Backend, Error, Result,
    backend::{Key, Lease, LeaseId, Op},
};
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until, timeout};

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
        let renew = || self.backend.keep_alive(self.lease);
        keep(renew, self.ttl, self.confirmed).await;
    }

    /// Ends it now.
    pub(super) async fn end(self) {
        if let Ok(Err(error)) = timeout(self.ttl, self.backend.revoke(self.lease)).await {
            tracing::debug!(%error, "the lease ends by itself");
        }
    }
}

/// Renewals overlap: one that hangs does not hold up the next, and one that a busy disk delays still counts.
async fn keep<F>(mut renew: impl FnMut() -> F + Send, ttl: Duration, mut confirmed: Instant)
where
    F: Future<Output = Result<()>> + Send,
{
    let mut renewals = FuturesUnordered::new();
    let mut next = confirmed + ttl / 5;
    loop {
        tokio::select! {
            biased;
            Some((asked_at, answer)) = renewals.next() => match answer {
                // However late, it proves that the lease lives for `ttl` from when it was sent.
                Ok(Ok(())) => confirmed = confirmed.max(asked_at),
                Ok(Err(Error::LeaseLost { .. })) => return,
                Ok(Err(error)) => {
                    tracing::debug!(%error, "the lease was not renewed");
                    next = next.min(Instant::now() + ttl / 20);
                }
                Err(_) => tracing::debug!("the lease was not renewed in time"),
            },
            () = sleep_until(confirmed + ttl * 9 / 10) => return,
            () = sleep_until(next) => {
                let asked_at = Instant::now();
                renewals.push(timeout(ttl, renew()).map(move |answer| (asked_at, answer)));
                next = asked_at + ttl / 5;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::sleep;

    use super::*;

    const TTL: Duration = Duration::from_millis(2500);
    const HOUR: Duration = Duration::from_secs(3600);

    /// How long the lease is kept, an hour at most, if `answer` answers the renewal of that number.
    async fn kept<F>(answer: fn(u32) -> F) -> Duration
    where
        F: Future<Output = Result<()>> + Send,
    {
        let (start, mut numbers) = (Instant::now(), 0..);
        let renew = || answer(numbers.next().unwrap());
        let _ = timeout(HOUR, keep(renew, TTL, start)).await;
        start.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_on_a_busy_disk_does_not_cost_the_lease() {
        let slow = |_| async {
            sleep(Duration::from_millis(1500)).await;
            Ok(())
        };
        assert_eq!(kept(slow).await, HOUR);
    }

    #[tokio::test(start_paused = true)]
    async fn renewals_that_hang_or_fail_do_not_hold_up_the_next() {
        let mixed = |number| async move {
            match number % 4 {
                0 => pending().await,
                1 | 2 => Err(Error::Closed { backend: "test" }),
                _ => Ok(()),
            }
        };
        assert_eq!(kept(mixed).await, HOUR);
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_answer_counts_from_when_it_was_asked_for() {
        let once = |number| async move {
            sleep(if number == 0 { TTL / 2 } else { HOUR }).await;
            Ok(())
        };
        assert_eq!(kept(once).await, TTL / 5 + TTL * 9 / 10);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_lease_ends_at_once() {
        let lost = |_| async { Err(Error::LeaseLost { lease: LeaseId(1) }) };
        assert_eq!(kept(lost).await, TTL / 5);
    }
}
