//! Distributed locks: leased keys with a fencing number.

use std::{fmt, pin::pin, sync::Arc, time::Duration};

use futures::{
    StreamExt,
    future::{Either, select},
};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use crate::{
    Backend, Error, Result,
    backend::{Compare, Condition, Key, Lease, Op, Prefix, Revision},
};

/// A lock that this process holds. Dropping it releases it in the background.
///
/// No lock can stop its holder: a process that was paused or cut off may go on after another has taken the lock. So the
/// protected resource must refuse late holders itself. Each holder has a higher [`number`](Self::number) than the
/// earlier ones: let the resource remember the highest number and refuse lower ones. For data in the same store, add
/// [`held`](Self::held) to the compares of each transaction.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> flynn_discovery::Result<()> {
/// use std::{sync::Arc, time::Duration};
/// use flynn_discovery::{Backend, Lock, backend::{Key, MemoryBackend, Op}};
///
/// let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
/// let lock = Lock::acquire(Arc::clone(&backend), "backups", Duration::from_secs(5)).await?;
/// // Written only if the lock is still ours at that moment.
/// let note = Op::put(Key::parse("backups/last")?, "monday");
/// backend.commit(vec![lock.held()], vec![note]).await?;
/// lock.release().await?;
/// # Ok(())
/// # }
/// ```
pub struct Lock {
    key: Key,
    number: Revision,
    is_lost: watch::Receiver<bool>,
    release: oneshot::Sender<oneshot::Sender<Result<()>>>,
}

impl Lock {
    /// Waits until nobody holds the lock, and takes it. A holder that vanishes keeps it for `ttl`.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when `name` cannot be part of a key; else as [`Backend::commit`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have taken the lock; its lease ends that.
    pub async fn acquire(backend: Arc<dyn Backend>, name: &str, ttl: Duration) -> Result<Self> {
        let prefix = Prefix::parse(format!("locks/{name}/"))?;
        let key = prefix.key("holder")?;
        let mut changes = backend.watch(&prefix);
        loop {
            if backend.get(&key).await?.is_none() {
                match Self::take(&backend, &key, ttl).await {
                    Ok(Some(lock)) => return Ok(lock),
                    Ok(None) => {}
                    // The store was slower than the lease: no event will tell that the lock is still free.
                    Err(Error::LeaseLost { .. }) => continue,
                    Err(error) => return Err(error),
                }
            }
            changes.next().await.ok_or(Error::Closed {
                backend: backend.name(),
            })??;
        }
    }

    /// Takes the lock if it is free.
    async fn take(backend: &Arc<dyn Backend>, key: &Key, ttl: Duration) -> Result<Option<Self>> {
        let mut asked_at = Instant::now();
        let lease = backend.grant(ttl).await?;
        let put = Op::Put {
            key: key.clone(),
            value: Default::default(),
            lease: Some(lease.id),
        };
        let is_free = Condition::Absent.on(key).into_iter().collect();
        let taken = async {
            let number = backend.commit(is_free, vec![put]).await?;
            // Otherwise the holder would give the lock up before its first renewal is answered.
            if asked_at.elapsed() > lease.ttl / 2 {
                asked_at = Instant::now();
                backend.keep_alive(lease.id).await?;
            }
            Ok(number)
        };
        let number = match taken.await {
            Ok(number) => number,
            Err(error) => {
                // Where the answer was lost, this takes the key back too. If it fails, the lease runs out.
                let _ = backend.revoke(lease.id).await;
                return match error {
                    Error::Conflict { .. } => Ok(None),
                    error => Err(error),
                };
            }
        };
        let (lost, is_lost) = watch::channel(false);
        let (release, released) = oneshot::channel();
        tokio::spawn(keep(Arc::clone(backend), lease, asked_at, lost, released));
        Ok(Some(Self {
            key: key.clone(),
            number,
            is_lost,
            release,
        }))
    }

    /// The fencing number: higher than that of every holder before.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number.0
    }

    /// A compare that holds as long as this holder has the lock.
    #[must_use]
    pub fn held(&self) -> Compare {
        Compare {
            key: self.key.clone(),
            condition: Condition::Version(self.number),
        }
    }

    /// Resolves when the lock is lost, or may be: stop the work that it protects.
    pub async fn lost(&self) {
        let mut is_lost = self.is_lost.clone();
        // The task that keeps the lock ends only when it is lost or released.
        let _ = is_lost.wait_for(|is_lost| *is_lost).await;
    }

    /// Releases the lock.
    ///
    /// # Errors
    ///
    /// As [`Backend::revoke`]; the lease releases it later then.
    pub async fn release(self) -> Result<()> {
        let (answer, answered) = oneshot::channel();
        // Without a task that keeps the lock, it was lost before: nothing to release.
        let _ = self.release.send(answer);
        answered.await.unwrap_or(Ok(()))
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lock")
            .field("key", &self.key)
            .field("number", &self.number)
            .finish_non_exhaustive()
    }
}

/// Renews the lease until the lock is released or may be lost.
async fn keep(
    backend: Arc<dyn Backend>,
    lease: Lease,
    confirmed: Instant,
    lost: watch::Sender<bool>,
    released: oneshot::Receiver<oneshot::Sender<Result<()>>>,
) {
    let answer = match select(released, pin!(lease.keep(&*backend, confirmed))).await {
        Either::Left((answer, _)) => answer,
        Either::Right(_) => {
            lost.send_replace(true);
            return;
        }
    };
    let revoked = backend.revoke(lease.id).await;
    if let Ok(answer) = answer {
        let _ = answer.send(revoked);
    }
}
