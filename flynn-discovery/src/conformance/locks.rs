//! Locks over the backend.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;

use super::{SOON, assert_conflict, put, until};
use crate::{Backend, Lock};

/// However many want a lock, one at a time has it, each with a higher number than the one before.
pub async fn a_lock_has_one_holder_at_a_time(backend: Arc<dyn Backend>) {
    let (inside, last) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let holders = (0..5).map(|_| async {
        for _ in 0..3 {
            let lock = acquire(&backend, SOON).await;
            assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
            let number = usize::try_from(lock.number()).unwrap();
            assert!(last.swap(number, Ordering::SeqCst) < number);
            tokio::task::yield_now().await;
            inside.fetch_sub(1, Ordering::SeqCst);
            lock.release().await.unwrap();
        }
    });
    join_all(holders).await;
}

/// What a late holder writes under its lock is refused.
pub async fn a_late_holder_of_a_lock_writes_nothing(backend: Arc<dyn Backend>) {
    let first = acquire(&backend, SOON).await;
    let (held, number) = (first.held(), first.number());
    backend
        .commit(vec![held.clone()], vec![put("a", "first")])
        .await
        .unwrap();
    drop(first);
    let second = acquire(&backend, SOON).await;
    assert!(second.number() > number);
    let late = backend.commit(vec![held], vec![put("a", "late")]).await;
    assert_conflict(late, "locks/door/holder");
    let written = backend
        .commit(vec![second.held()], vec![put("a", "second")])
        .await;
    written.unwrap();
}

/// A holder learns that its lock is lost.
pub async fn a_holder_learns_that_its_lock_is_lost(backend: Arc<dyn Backend>) {
    let ttl = backend.limits().min_ttl.max(Duration::from_millis(100));
    let lock = acquire(&backend, ttl).await;
    // On a busy machine the short lease may have expired already.
    if let Some(entry) = super::read(&backend, "locks/door/holder").await {
        backend.revoke(entry.lease.unwrap()).await.unwrap();
    }
    until("the holder told of its loss", || async {
        tokio::time::timeout(Duration::from_millis(10), lock.lost())
            .await
            .is_ok()
    })
    .await;
    lock.release().await.unwrap();
}

async fn acquire(backend: &Arc<dyn Backend>, ttl: Duration) -> Lock {
    let lock = Lock::acquire(Arc::clone(backend), "door", ttl);
    lock.await.unwrap()
}
