//! A transaction that is committed in one or several parts. Pure: it decides the next part on a mirror, and is told whether
//! the store accepted it.

use std::collections::{BTreeMap, BTreeSet};

use flynn_discovery::backend::{Compare, Limits, Op, Revision};

use crate::{
    ClusterState, Error, GroupId, HostId, Result, Transaction,
    remote::{mirror::Mirror, writes::Writes},
    transaction::{Change, Mode, Refused},
};

/// A transaction, and how far it is.
#[derive(Debug, Clone)]
pub(super) struct Pending {
    transaction: Transaction,
    limits: Limits,
    /// How many of its changes were carried out or refused.
    done: usize,
    /// The groups that are guarded, with the versions that the parts before have left.
    guards: BTreeMap<GroupId, u64>,
    refused: Vec<Refused>,
    /// How often the next part met other commits.
    conflicts: usize,
}

/// What one commit carries out: the next changes of a transaction, as many as the store takes at once.
#[derive(Debug, Clone)]
pub(super) struct Part {
    pub(super) compares: Vec<Compare>,
    pub(super) ops: Vec<Op>,
    /// Will it change a key, so that the mirror hears of it?
    pub(super) has_effect: bool,
    pub(super) accepted: Vec<Change>,
    /// The state after it.
    pub(super) state: ClusterState,
    refused: Vec<Refused>,
    /// The groups whose versions it changes.
    groups: Vec<GroupId>,
    /// How many changes it deals with.
    count: usize,
}

impl Pending {
    pub(super) fn new(transaction: Transaction, limits: Limits) -> Self {
        Self {
            transaction,
            limits,
            done: 0,
            guards: BTreeMap::new(),
            refused: Vec::new(),
            conflicts: 0,
        }
    }

    /// Decides the next part, of at most so many changes unless all must be applied together. `None`: nothing is left.
    ///
    /// # Errors
    ///
    /// As [`ClusterState::apply`]; [`Error::Invalid`] for a transaction that is too large for the store and cannot be split.
    pub(super) fn next(&mut self, mirror: &Mirror, most: usize) -> Result<Option<Part>> {
        while self.done < self.transaction.changes.len() {
            let Some(part) = self.decide(mirror, most)? else {
                self.skip_too_large(&mirror.state)?;
                continue;
            };
            if !part.ops.is_empty() {
                return Ok(Some(part));
            }
            self.finish(part, None);
        }
        Ok(None)
    }

    /// Refuses the next change and the later ones of its group: they may depend on it, or be as large.
    fn skip_too_large(&mut self, state: &ClusterState) -> Result<()> {
        let count = self.transaction.changes.len();
        let (_, group) = host_and_group(state, &self.transaction.changes[self.done]);
        let why = match group.cloned() {
            _ if count > 1 && self.transaction.mode == Mode::AllOrNothing => {
                "too large to be applied all or nothing; split it or make it incremental"
            }
            Some(group) if count > 1 || !self.refused.is_empty() => {
                let why = format!("a change of group {group} is {TOO_LARGE}");
                self.refuse(state, &why, false, |change| {
                    host_and_group(state, change).1 == Some(&group)
                });
                return Ok(());
            }
            _ => TOO_LARGE,
        };
        Err(Error::Invalid {
            what: format!("transaction of {count} changes"),
            why: why.to_owned(),
        })
    }

    /// `None` if even the smallest part is too large for the store.
    fn decide(&self, mirror: &Mirror, most: usize) -> Result<Option<Part>> {
        let is_whole = self.transaction.mode == Mode::AllOrNothing;
        let left = &self.transaction.changes[self.done..];
        let mut count = left.len();
        if !is_whole {
            // Smaller parts meet fewer others.
            count = count.min((most >> self.conflicts).max(1));
        }
        loop {
            let guards = self.guards.iter().map(|(group, version)| {
                let (group, version) = (group.clone(), *version);
                Change::ExpectGroup { group, version }
            });
            let asked = Transaction {
                changes: guards.chain(left[..count].iter().cloned()).collect(),
                mode: self.transaction.mode,
                basis: self.transaction.basis,
            };
            let applied = mirror.state.apply(&asked)?;
            let writes = Writes::of(mirror, &asked, &applied)?;
            let Some((compares, ops)) = writes.for_store(&self.limits)? else {
                if count > 1 && !is_whole {
                    count /= 2;
                    continue;
                }
                return Ok(None);
            };
            let earlier = &asked.changes[..self.guards.len()];
            let refused = applied.refused.into_iter();
            return Ok(Some(Part {
                compares,
                ops,
                has_effect: writes.has_effect(mirror),
                accepted: applied.accepted,
                state: applied.state,
                refused: refused.filter(|no| !earlier.contains(&no.change)).collect(),
                groups: writes.groups().cloned().collect(),
                count,
            }));
        }
    }

    /// The part was carried out in this revision.
    pub(super) fn carried_out(&mut self, part: Part, revision: Revision) {
        self.conflicts = 0;
        self.finish(part, Some(revision));
    }

    fn finish(&mut self, part: Part, revision: Option<Revision>) {
        let next = self.done + part.count;
        for change in &self.transaction.changes[self.done..next] {
            if let Change::ExpectGroup { group, version } = change {
                self.guards.insert(group.clone(), *version);
            }
        }
        for group in part.groups {
            if let (Some(version), Some(revision)) = (self.guards.get_mut(&group), revision) {
                *version = revision.0;
            }
        }
        self.refused.extend(part.refused);
        self.done = next;
    }

    pub(super) fn is_done(&self) -> bool {
        self.done == self.transaction.changes.len()
    }

    /// The part met another commit. May it be tried again?
    pub(super) fn met_another(&mut self, attempts: usize) -> bool {
        self.conflicts += 1;
        self.conflicts < attempts
    }

    /// Refuses the remaining changes for a host whose keys keep changing, so that the others can be tried. `false` if the
    /// transaction is all or nothing.
    pub(super) fn skip_host(&mut self, state: &ClusterState, host: &HostId) -> bool {
        if self.transaction.mode == Mode::AllOrNothing {
            return false;
        }
        self.conflicts = 0;
        // As in `apply`, a status is refused after a change of its group. The group's changes behind that status are refused
        // too: a batch must count its jobs before it removes them.
        let (mut incomplete, mut cut) = (BTreeSet::new(), BTreeSet::new());
        self.refuse(state, OUTRUN, true, |change| {
            let (on, group) = host_and_group(state, change);
            let is_for_host = on == Some(host);
            let Some(group) = group else {
                return is_for_host;
            };
            if is_for_host {
                incomplete.insert(group.clone());
            } else if matches!(change, Change::Note { .. }) && incomplete.contains(group) {
                cut.insert(group.clone());
            }
            is_for_host || cut.contains(group)
        });
        true
    }

    /// Refuses some of the remaining changes. The others are decided on a state without them, so no start gets the room of a
    /// refused eviction.
    fn refuse(
        &mut self,
        state: &ClusterState,
        why: &str,
        is_conflict: bool,
        mut is_refused: impl FnMut(&Change) -> bool,
    ) {
        for change in self.transaction.changes.split_off(self.done) {
            if is_refused(&change) {
                self.refused.push(Refused {
                    host: host_and_group(state, &change).0.cloned(),
                    change,
                    why: why.to_owned(),
                    is_conflict,
                });
            } else {
                self.transaction.changes.push(change);
            }
        }
    }

    /// All refused changes. Changes that were never tried count as refused because others were faster.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`] or [`Error::Store`] if something is left of a transaction that is to be applied all or nothing.
    pub(super) fn into_refused(mut self) -> Result<Vec<Refused>> {
        let left = self.transaction.changes.split_off(self.done);
        let left: Vec<Refused> = left
            .into_iter()
            .filter(|change| !matches!(change, Change::ExpectGroup { .. }))
            .map(|change| Refused {
                host: match &change {
                    Change::Start(job) => Some(job.host.clone()),
                    _ => None,
                },
                change,
                why: OUTRUN.to_owned(),
                is_conflict: true,
            })
            .collect();
        if self.transaction.mode == Mode::AllOrNothing && !left.is_empty() {
            let host = left.into_iter().find_map(|refused| refused.host);
            return Err(match host {
                Some(host) => Error::Conflict {
                    host,
                    why: OUTRUN.to_owned(),
                },
                None => Error::Store {
                    operation: "committing a transaction",
                    is_transient: true,
                    source: OUTRUN.into(),
                },
            });
        }
        self.refused.extend(left);
        Ok(self.refused)
    }
}

/// The host and the group that a change writes to.
fn host_and_group<'a>(
    state: &'a ClusterState,
    change: &'a Change,
) -> (Option<&'a HostId>, Option<&'a GroupId>) {
    match change {
        Change::Start(job) => (Some(&job.host), Some(&job.group)),
        Change::Stop(job) | Change::Remove(job) | Change::Evict { job, .. } => {
            state.job(job).map(|job| (&job.host, &job.group)).unzip()
        }
        Change::PutGroup(group) => (None, Some(&group.id)),
        Change::RemoveGroup(group) | Change::Note { group, .. } => (None, Some(group)),
        Change::ForgetHost(host) => (Some(host), None),
        Change::ExpectGroup { .. } | Change::PutQuota(_) | Change::RemoveQuota(_) => (None, None),
    }
}

const TOO_LARGE: &str = "too large for the store; make the job's description smaller";
const OUTRUN: &str = "other commits were faster each time";
