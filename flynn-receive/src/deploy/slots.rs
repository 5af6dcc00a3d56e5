//! The queue of builds.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use tokio::sync::{Mutex, watch};

/// Bounds how many builds run. Accounts take turns, so that the many pushes of one do not delay the single push of another.
#[derive(Debug, Default)]
pub(super) struct Slots {
    running: watch::Sender<usize>,
    /// Held by the build that gets the next slot. One build of each account waits for it.
    next: Mutex<()>,
    /// For each account, a lock that its first waiting build holds.
    accounts: parking_lot::Mutex<HashMap<String, Weak<Mutex<()>>>>,
}

/// Counts one running build until it is dropped.
pub(super) struct Slot<'a>(&'a watch::Sender<usize>);

impl Slots {
    /// Could a build start at once, if `most` may run?
    pub(super) fn has_room(&self, most: usize) -> bool {
        self.next.try_lock().is_ok() && *self.running.borrow() < most
    }

    /// Waits until it is the account's turn, and fewer than `most` builds run.
    pub(super) async fn take(&self, account: &str, most: usize) -> Slot<'_> {
        let of_account = self.lock_of(account);
        let _first_of_account = of_account.lock().await;
        let _next = self.next.lock().await;
        let mut running = self.running.subscribe();
        let _ = running.wait_for(|running| *running < most).await;
        self.running.send_modify(|running| *running += 1);
        Slot(&self.running)
    }

    fn lock_of(&self, account: &str) -> Arc<Mutex<()>> {
        let mut accounts = self.accounts.lock();
        accounts.retain(|_, lock| lock.strong_count() > 0);
        let known = accounts.get(account).and_then(Weak::upgrade);
        let lock = known.unwrap_or_default();
        accounts.insert(account.to_owned(), Arc::downgrade(&lock));
        lock
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|running| *running -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn accounts_take_turns() {
        let (slots, order) = (Slots::default(), parking_lot::Mutex::new(Vec::new()));
        let build = async |account: &'static str| {
            let _slot = slots.take(account, 1).await;
            order.lock().push(account);
            tokio::task::yield_now().await;
        };
        futures::future::join_all(["eve", "eve", "eve", "eve", "ann"].map(build)).await;
        assert_eq!(*order.lock(), ["eve", "eve", "ann", "eve", "eve"]);
        assert!(slots.has_room(1));
    }
}
