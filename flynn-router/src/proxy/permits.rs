//! The bound on the connections and sessions of TCP, UDP and TLS passthrough routes.
//!
//! An owner of routes gets a permit only while it holds fewer than are free. So one owner can take half of all permits, a second
//! one half of the rest, and so on. With a fixed share for each, a few owners could take them all.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Permits that the owners of routes share.
#[derive(Debug)]
pub(crate) struct RawPermits {
    counts: Mutex<Counts>,
    released: Notify,
}

#[derive(Debug)]
struct Counts {
    free: usize,
    /// By owner. An owner without permits has no entry.
    held: HashMap<Arc<str>, usize>,
}

/// Allows one connection or session, until it is dropped.
#[derive(Debug)]
pub(crate) struct RawPermit {
    permits: Arc<RawPermits>,
    owner: Arc<str>,
}

impl RawPermits {
    pub(crate) fn new(free: usize) -> Self {
        let held = HashMap::new();
        Self {
            counts: Mutex::new(Counts { free, held }),
            released: Notify::new(),
        }
    }

    /// Takes a permit, unless `owner` has its share already.
    pub(crate) fn try_acquire(self: &Arc<Self>, owner: &Arc<str>) -> Option<RawPermit> {
        let mut counts = self.counts.lock();
        let held = counts.held.get(owner).copied().unwrap_or(0);
        if held >= counts.free {
            return None;
        }
        counts.free -= 1;
        counts.held.insert(Arc::clone(owner), held + 1);
        Some(RawPermit {
            permits: Arc::clone(self),
            owner: Arc::clone(owner),
        })
    }

    /// Waits until `owner` may take a permit.
    pub(crate) async fn acquire(self: Arc<Self>, owner: Arc<str>) -> RawPermit {
        loop {
            // Listen first, so that a release right after the attempt is not missed.
            let released = self.released.notified();
            if let Some(permit) = self.try_acquire(&owner) {
                return permit;
            }
            released.await;
        }
    }
}

impl Drop for RawPermit {
    fn drop(&mut self) {
        let mut counts = self.permits.counts.lock();
        counts.free += 1;
        if let Some((owner, held @ 2..)) = counts.held.remove_entry(&self.owner) {
            counts.held.insert(owner, held - 1);
        }
        drop(counts);
        self.permits.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_owner_gets_half_of_what_the_others_have_left() {
        let permits = Arc::new(RawPermits::new(8));
        let take_all = |owner: &str| -> Vec<RawPermit> {
            let owner: Arc<str> = owner.into();
            std::iter::from_fn(|| permits.try_acquire(&owner)).collect()
        };
        let taken = ["a", "b", "c", "d", "e"].map(take_all);
        assert_eq!(taken.each_ref().map(Vec::len), [4, 2, 1, 1, 0]);
        drop(taken);
        assert!(permits.counts.lock().held.is_empty());
        assert_eq!(take_all("e").len(), 4);
    }
}
