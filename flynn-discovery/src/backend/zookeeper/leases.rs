//! When leases end, decided by the elected client. No IO and no clock.
//!
//! A renewal writes the znode of its lease, which raises the znode's version. The elected client reads the versions several
//! times in the life of a lease. A version that has not changed for the lease's whole time ends it, on the condition that
//! it still has not when the end is written.

use std::{collections::HashMap, time::Duration};

use tokio::time::Instant;

use crate::backend::{Lease, LeaseId, deadlines::Deadlines};

/// The version of a lease's znode. It has none until the lease is renewed.
pub(super) type Version = Option<i32>;

#[derive(Debug, Default)]
pub(super) struct Leases {
    ends: Deadlines,
    /// When to read the versions again.
    readings: Deadlines,
    versions: HashMap<LeaseId, Version>,
    /// Leases whose version was never read.
    unread: Vec<LeaseId>,
    last_read: Option<Instant>,
}

impl Leases {
    /// Takes in which leases there are. Returns those that are gone, whose znodes are not needed any more.
    pub(super) fn update(
        &mut self,
        present: impl Iterator<Item = Lease>,
        now: Instant,
    ) -> Vec<LeaseId> {
        let mut gone = std::mem::take(&mut self.versions);
        for lease in present {
            let version = gone.remove(&lease.id).unwrap_or_else(|| {
                self.ends.insert(lease.id, lease.ttl, now);
                self.readings.insert(lease.id, lease.ttl / READINGS, now);
                self.unread.push(lease.id);
                None
            });
            self.versions.insert(lease.id, version);
        }
        for lease in gone.keys() {
            self.ends.remove(*lease);
            self.readings.remove(*lease);
        }
        gone.into_keys().collect()
    }

    /// Whose versions are to be read now.
    pub(super) fn to_read(&self, now: Instant) -> Vec<LeaseId> {
        let due = self.readings.due(now).chain(self.ends.due(now));
        let mut leases: Vec<_> = due.chain(self.unread.iter().copied()).collect();
        leases.sort_unstable();
        leases.dedup();
        leases
    }

    /// Takes in the versions that [`to_read`](Self::to_read) asked for, after they were read. Returns the leases that are
    /// over.
    pub(super) fn read(
        &mut self,
        versions: Vec<(LeaseId, Version)>,
        now: Instant,
    ) -> Vec<(LeaseId, Version)> {
        // While nothing could be read, nobody could renew either.
        let pause = self.last_read.map_or(Duration::ZERO, |last| now - last);
        self.last_read = Some(now);
        if pause > LONGEST_PAUSE {
            self.ends.postpone(pause);
        }
        self.unread.clear();
        for (lease, version) in versions {
            self.readings.renew(lease, now);
            if let Some(known) = self.versions.get_mut(&lease)
                && *known != version
            {
                *known = version;
                self.ends.renew(lease, now);
            }
        }
        let over = self.ends.due(now).take(MOST_AT_ONCE);
        over.map(|lease| (lease, self.versions[&lease])).collect()
    }
}

/// How often the version is read in the life of a lease. A lease outlives its time by up to one of these parts.
const READINGS: u32 = 4;

/// After a longer pause between two readings the leases are given that time.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// So many leases end with one command, and the others with the next.
const MOST_AT_ONCE: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn lease(id: u64, seconds: u64) -> Lease {
        serde_json::from_value(serde_json::json!({"id": id, "ttl_ms": seconds * 1000})).unwrap()
    }

    /// Reads these versions every half second, for so many seconds; when did which lease end?
    fn follow(
        leases: &mut Leases,
        present: &[Lease],
        from: Instant,
        seconds: u32,
        version: impl Fn(LeaseId, u32) -> Version,
    ) -> Vec<(u64, u32)> {
        let mut ended = Vec::new();
        for half in 0..=2 * seconds {
            let now = from + half * SECOND / 2;
            let left = present.iter().copied();
            let left = left.filter(|l| !ended.iter().any(|(id, _)| *id == l.id.0));
            leases.update(left, now);
            let read = leases.to_read(now).into_iter();
            let read = read.map(|lease| (lease, version(lease, half))).collect();
            let over = leases.read(read, now).into_iter();
            ended.extend(over.map(|(lease, _)| (lease.0, half / 2)));
        }
        ended
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_ends_when_its_znode_was_not_written_for_its_whole_time() {
        let mut leases = Leases::default();
        let present = [lease(1, 2), lease(2, 4), lease(3, 2)];
        // The second is never renewed, the third until the sixth second.
        let ended = follow(
            &mut leases,
            &present,
            Instant::now(),
            9,
            |lease, half| match lease.0 {
                1 => Some(i32::try_from(half).unwrap()),
                3 => Some(i32::try_from(half.min(12)).unwrap()),
                _ => None,
            },
        );
        assert_eq!(ended, [(2, 4), (3, 8)]);
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_loses_a_lease_while_zookeeper_does_not_answer() {
        let (mut leases, now) = (Leases::default(), Instant::now());
        let present = [lease(1, 2)];
        let never = |_, _| Some(7);
        assert!(follow(&mut leases, &present, now, 1, never).is_empty());
        let back = now + 60 * SECOND;
        assert_eq!(follow(&mut leases, &present, back, 3, never), [(1, 1)]);
    }
}
