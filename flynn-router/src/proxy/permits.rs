//! The shares that the owners of routes, and the addresses of clients, get of the router's connections.
//!
//! An owner gets a permit only while it holds fewer than are free. So one owner can take half of all permits, a second
//! one half of the rest, and so on. With a fixed share for each, a few owners could take them all.
//!
//! An address gets only a quarter. With half, one client could use up the whole share of an owner.
//!
//! HTTP requests are only counted, without a lock: their connections have permits already when the route becomes known.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The number of one owner's HTTP requests that are being answered. A WebSocket counts until it ends.
#[derive(Debug, Default)]
pub(crate) struct OpenRequests {
    count: AtomicUsize,
    /// Held by the one whose password is verified against a slow hash.
    pub(crate) password_turn: Arc<tokio::sync::Mutex<()>>,
}

/// Counts as one request, until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenRequest<'o>(&'o OpenRequests);

impl OpenRequests {
    /// Counts a request, unless the owner has its share already. `free` is the number of HTTP permits that nobody holds.
    pub(crate) fn try_add(&self, free: usize) -> Option<OpenRequest<'_>> {
        /// An owner may always have this many, so that clients that are connected are still served when no permit is free.
        const FEW: usize = 64;
        let held = self.count.fetch_add(1, Ordering::Relaxed);
        let request = OpenRequest(self);
        (held < free.max(FEW)).then_some(request)
    }
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Permits for connections or sessions, of which no owner can take all.
#[derive(Debug)]
pub(crate) struct FairPermits {
    counts: Mutex<Counts>,
    /// For each permit that an owner holds, this many stay free.
    reserve: usize,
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
pub(crate) struct FairPermit {
    permits: Arc<FairPermits>,
    owner: Arc<str>,
}

impl FairPermits {
    pub(crate) fn new(free: usize) -> Self {
        let held = HashMap::new();
        Self {
            counts: Mutex::new(Counts { free, held }),
            reserve: 1,
            released: Notify::new(),
        }
    }

    /// Permits whose owners are the addresses of clients.
    pub(crate) fn for_addresses(free: usize) -> Self {
        /// However small the router is, one address may have a quarter of this.
        const FEW: usize = 512;
        Self {
            reserve: 3,
            ..Self::new(free.max(FEW))
        }
    }

    /// Takes a permit, unless `owner` has its share already.
    pub(crate) fn try_acquire(self: &Arc<Self>, owner: &Arc<str>) -> Option<FairPermit> {
        let mut counts = self.counts.lock();
        let held = counts.held.get(owner).copied().unwrap_or(0);
        if held * self.reserve >= counts.free {
            return None;
        }
        counts.free -= 1;
        counts.held.insert(Arc::clone(owner), held + 1);
        Some(FairPermit {
            permits: Arc::clone(self),
            owner: Arc::clone(owner),
        })
    }

    /// Waits until `owner` may take a permit.
    pub(crate) async fn acquire(self: Arc<Self>, owner: Arc<str>) -> FairPermit {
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

impl Drop for FairPermit {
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
        let permits = Arc::new(FairPermits::new(8));
        let take_all = |owner: &str| -> Vec<FairPermit> {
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
