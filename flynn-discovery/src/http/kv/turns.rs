//! Keeps the writes of one caller from filling the store's queue and the server's memory.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::MAX_COMMIT_BYTES;
use crate::{Identity, mutex::Mutex};

/// Lets each caller have [`MAX_REQUESTS`] requests under way, with [`MAX_COMMIT_BYTES`] together.
#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<HashMap<Identity, Weak<Semaphore>>>);

impl Turns {
    /// Waits for the turn of a request of `bytes`. A request that does not tell its length counts as the largest.
    pub(super) async fn take(&self, caller: &Identity, bytes: Option<u64>) -> OwnedSemaphorePermit {
        let parts = bytes.map_or(u64::MAX, |bytes| bytes.div_ceil(PART_BYTES));
        let parts = u32::try_from(parts).unwrap_or(u32::MAX);
        let turn = self.of(caller);
        let turn = turn.acquire_many_owned(parts.clamp(1, MAX_REQUESTS));
        turn.await.expect("the semaphore is never closed")
    }

    fn of(&self, caller: &Identity) -> Arc<Semaphore> {
        let mut callers = self.0.lock();
        if let Some(turns) = callers.get(caller).and_then(Weak::upgrade) {
            return turns;
        }
        callers.retain(|_, turns| turns.strong_count() > 0);
        let turns = Arc::new(Semaphore::new(MAX_REQUESTS as usize));
        callers.insert(caller.clone(), Arc::downgrade(&turns));
        turns
    }
}

/// Twice what a [`RemoteBackend`](crate::backend::RemoteBackend) sends at once.
const MAX_REQUESTS: u32 = 8;

const PART_BYTES: u64 = MAX_COMMIT_BYTES as u64 / MAX_REQUESTS as u64;

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn worker(host: &str) -> Identity {
        Identity {
            role: Identity::WORKER.to_owned(),
            host: host.to_owned(),
            admission: 1,
        }
    }

    #[tokio::test]
    async fn a_caller_waits_only_for_its_own_requests() {
        let turns = Turns::default();
        let take = |host, bytes| turns.take(&worker(host), bytes).now_or_never();
        let mut held: Vec<_> = (0..100).filter_map(|_| take("w1", Some(9))).collect();
        assert_eq!(held.len(), 8);
        let _largest = take("w2", None).unwrap();
        assert!(take("w2", Some(9)).is_none());
        held.pop();
        assert!(take("w1", Some(PART_BYTES + 1)).is_none());
        assert!(take("w1", Some(PART_BYTES)).is_some());
    }
}
