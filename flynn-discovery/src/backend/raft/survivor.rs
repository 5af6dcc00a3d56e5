//! Disaster recovery: a new cluster from one member's store, after most voters are lost for good.

use std::{fmt, mem};

use bytes::Bytes;

use super::{
    log::{Batch, HardState, LogEntry, LogError, LogStore, Position, Recovered},
    machine::Machine,
    member::{MemberId, Membership},
};
use crate::{Error, Result};

/// The store of a member that is stopped, and whose cluster has lost its majority.
pub struct Survivor {
    store: Box<dyn LogStore>,
    member: MemberId,
    stored: Recovered,
    machine: Machine,
}

impl Survivor {
    /// Reads the store, and changes nothing.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] when it cannot be read; [`Error::Invalid`] when it holds nothing of a cluster.
    pub fn open(store: impl LogStore) -> Result<Self> {
        let mut store: Box<dyn LogStore> = Box::new(store);
        let mut stored = store.recover().map_err(failed)?;
        let state = mem::take(&mut stored.state);
        let machine = Machine::import(state, stored.applied)?;
        let identity = stored.identity.as_ref();
        let Some(identity) = identity.filter(|_| !machine.membership.voters.is_empty()) else {
            return Err(Error::Invalid {
                what: "this member's store".to_owned(),
                why: "it holds no data: choose another member".to_owned(),
            });
        };
        Ok(Self {
            store,
            member: identity.member,
            stored,
            machine,
        })
    }

    /// Its last log entry. Later entries that the others acknowledged are lost.
    ///
    /// Of several survivors, take the one with the highest term, and only then compare the index: a leader that was cut off may have
    /// more entries, which nobody acknowledged. The order of `Position` does not do that.
    #[must_use]
    pub fn last(&self) -> Position {
        let last = self.stored.entries.last();
        last.map_or(self.stored.compacted, |entry| entry.position)
    }

    /// Where the voters of its cluster listened.
    #[must_use]
    pub fn voters(&self) -> Vec<String> {
        let voters = self.machine.membership.voters();
        voters.into_iter().map(|(_, addr)| addr).collect()
    }

    /// Makes this member the only voter of a new cluster with all its data. A member that returns with a store of the
    /// old cluster is told that it was removed, and can join with an empty store. A member whose certificate is refused is
    /// told nothing, and must stay off: a majority of the old voters would go on as the old cluster.
    ///
    /// Stop all clients first: if this member lagged, revisions, ids of leases and numbers of locks are given out again.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] when it cannot be written; then it may be tried again.
    pub fn found_anew(mut self) -> Result<()> {
        let addr = self.machine.membership.addrs.get(&self.member).cloned();
        let alone = Membership::initial(self.member, addr.unwrap_or_default());
        let before = mem::replace(&mut self.machine.membership, alone);
        // Mark the others as removed: two of three could otherwise go on as the old cluster.
        let others = before.removed.into_iter().chain(before.addrs.into_keys());
        self.machine.membership.removed = others.filter(|id| *id != self.member).collect();
        self.machine.cluster = rand::random();
        let last = self.last().index;
        let mut entries = self.stored.entries;
        entries.retain(|entry| entry.position > self.stored.applied);
        // Blank out unapplied membership changes: they would bring old members back.
        for entry in entries.iter_mut().filter(|entry| entry.kind != NORMAL) {
            *entry = LogEntry {
                position: entry.position,
                kind: NORMAL,
                data: Bytes::new(),
                context: Bytes::new(),
            };
        }
        let batch = Batch {
            hard_state: Some(HardState {
                vote: 0,
                commit: last,
                ..self.stored.hard_state
            }),
            entries,
            state: self.machine.founding(),
            ..Batch::default()
        };
        self.store.write(batch, true).map_err(failed)
    }
}

impl fmt::Debug for Survivor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Survivor")
            .field("last", &self.last())
            .finish_non_exhaustive()
    }
}

/// An ordinary entry, in the consensus core's numbering.
const NORMAL: u8 = 0;

fn failed(error: LogError) -> Error {
    Error::Storage {
        backend: super::NAME,
        why: error.to_string(),
        source: Some(error.into()),
    }
}
