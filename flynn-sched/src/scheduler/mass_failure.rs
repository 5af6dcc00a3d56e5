//! Detects that many hosts vanished at once. A broken network is then the likelier cause, and replacing all their jobs
//! would overload the remaining hosts.

use crate::{ClusterState, clock::millis, scheduler::ServiceScheduler};

/// Hosts that vanished together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MassFailure {
    pub(super) vanished: usize,
    pub(super) of: usize,
    pub(super) until_ms: u64,
}

impl MassFailure {
    /// The mass failure that is going on, if there is one: at least two hosts, and more than half of those that were
    /// there, vanished within the window, less than the grace ago, and not all of them are back.
    ///
    /// A host that had returned before the last of the others was missed does not count: hosts that go and come one after
    /// the other are being restarted, not cut off, and the jobs of the next one must not wait.
    pub(super) fn check(cell: &ClusterState, now_ms: u64) -> Option<Self> {
        let losses = cell.lost_hosts().filter_map(|host| host.lost_since_ms);
        let mut losses: Vec<u64> = losses.collect();
        losses.sort_unstable_by(|a, b| b.cmp(a));
        // One for each second, so that thousands of lost hosts do not each cause a walk over all hosts.
        losses.dedup_by_key(|ms| *ms / 1000);
        // A later loss must not end the wait for the earlier ones.
        let mut losses = losses.into_iter();
        losses.find_map(|last| Self::around(last, cell, now_ms))
    }

    /// The mass failure around the loss of a host at the time `last`.
    fn around(last: u64, cell: &ClusterState, now_ms: u64) -> Option<Self> {
        let until_ms = last.saturating_add(millis(ServiceScheduler::SUSPENSION_GRACE));
        if now_ms >= until_ms {
            return None;
        }
        let window = millis(ServiceScheduler::SUSPENSION_WINDOW);
        let together = last.saturating_sub(window)..=last.saturating_add(window);
        let (mut vanished, mut of) = (0, 0);
        for host in cell.hosts() {
            // Those that are back already count as well: the others may be just behind them.
            let gone_ms = host
                .lost_since_ms
                .or_else(|| host.returned_from_ms.filter(|_| host.joined_ms >= last));
            let has_vanished = gone_ms.is_some_and(|ms| together.contains(&ms));
            vanished += usize::from(has_vanished);
            of += usize::from(has_vanished || host.lost_since_ms.is_none_or(|ms| ms > last));
        }
        (vanished >= 2 && vanished * 2 > of).then_some(Self {
            vanished,
            of,
            until_ms,
        })
    }
}
