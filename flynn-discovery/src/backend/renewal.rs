//! Keeping a lease alive.

use std::{future::pending, pin::pin, time::Duration};

use futures::{
    FutureExt as _, StreamExt as _,
    future::{Either, select},
    stream::FuturesUnordered,
};
use tokio::time::{Instant, timeout, timeout_at};

use super::{Backend, Lease};
use crate::{Error, Result};

impl Lease {
    /// Renews the lease five times within its time to live. Returns when it is lost or about to be, before others can see it end.
    ///
    /// `confirmed` is when the grant, or the last renewal that succeeded, was asked for.
    pub async fn keep(self, backend: &dyn Backend, confirmed: Instant) {
        let due = confirmed + self.ttl / 5;
        keep(|| backend.keep_alive(self.id), self.ttl, confirmed, due).await;
    }

    /// Does `work` to its end, and renews the lease meanwhile, for the first time when that is `due`.
    pub async fn keep_during<T>(
        self,
        backend: &dyn Backend,
        mut due: Instant,
        work: impl Future<Output = T> + Send,
    ) -> T {
        let mut work = pin!(work);
        loop {
            let renew = || backend.keep_alive(self.id);
            let kept = pin!(keep(renew, self.ttl, Instant::now(), due));
            if let Either::Left((done, _)) = select(&mut work, kept).await {
                return done;
            }
            due = Instant::now() + self.ttl / 5;
        }
    }
}

/// Renewals overlap: one that hangs does not hold up the next, and one that a busy disk delays still counts.
async fn keep<F>(
    mut renew: impl FnMut() -> F + Send,
    ttl: Duration,
    mut confirmed: Instant,
    mut next: Instant,
) where
    F: Future<Output = Result<()>> + Send,
{
    let mut renewals = FuturesUnordered::new();
    loop {
        let end = confirmed + ttl * 9 / 10;
        let answered = async {
            match renewals.next().await {
                Some(answered) => answered,
                None => pending().await,
            }
        };
        match timeout_at(next.min(end), answered).await {
            // However late, it proves that the lease lives for `ttl` from when it was sent.
            Ok((asked_at, Ok(Ok(())))) => confirmed = confirmed.max(asked_at),
            Ok((_, Ok(Err(Error::LeaseLost { .. })))) => return,
            Ok((_, Ok(Err(error)))) => {
                tracing::debug!(%error, "the lease was not renewed");
                next = next.min(Instant::now() + ttl / 20);
            }
            Ok((_, Err(_))) => tracing::debug!("the lease was not renewed in time"),
            Err(_) if Instant::now() >= end => return,
            Err(_) => {
                let asked_at = Instant::now();
                renewals.push(timeout(ttl, renew()).map(move |answer| (asked_at, answer)));
                next = asked_at + ttl / 5;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::backend::LeaseId;

    const TTL: Duration = Duration::from_millis(2500);
    const HOUR: Duration = Duration::from_secs(3600);

    /// How long the lease is kept, an hour at most, if `answer` answers the renewal of that number.
    async fn kept<F>(answer: fn(u32) -> F) -> Duration
    where
        F: Future<Output = Result<()>> + Send,
    {
        let (start, mut numbers) = (Instant::now(), 0..);
        let renew = || answer(numbers.next().unwrap());
        let _ = timeout(HOUR, keep(renew, TTL, start, start + TTL / 5)).await;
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
