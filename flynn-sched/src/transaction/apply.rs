//! The rules: which change fits which state. Pure; the one place that every cell asks.

mod end;
mod evict;
mod refusal;
mod start;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{
    ClusterState, Error, Eviction, GroupId, Result,
    budget::Budget,
    transaction::{Change, Mode, Refused, Transaction},
};

use refusal::{conflict, group_changed, invalid};

/// What applying a transaction to a state gives.
#[derive(Debug, Clone)]
pub struct Applied {
    /// The state after it, one revision later if anything was accepted.
    pub state: ClusterState,
    /// What was applied, in order, without the guards.
    pub accepted: Vec<Change>,
    /// What was not.
    pub refused: Vec<Refused>,
}

impl ClusterState {
    /// Applies a transaction: all or nothing, or as much as fits, as its mode says.
    ///
    /// `self` may be newer than the snapshot that the transaction was made from: changes in between cause conflicts.
    ///
    /// # Errors
    ///
    /// In [`Mode::AllOrNothing`], the first change that does not fit, as a [`Conflict`](Error::Conflict),
    /// [`GroupChanged`](Error::GroupChanged), [`UnknownHost`](Error::UnknownHost) or
    /// [`Invalid`](Error::Invalid).
    pub fn apply(&self, transaction: &Transaction) -> Result<Applied> {
        let mut applying = Applying {
            before: self,
            state: self.clone(),
            revision: self.revision() + 1,
            failed_guards: BTreeSet::new(),
            incomplete: BTreeSet::new(),
            budgets: BTreeMap::new(),
        };
        let mut accepted = Vec::with_capacity(transaction.changes.len());
        let mut refused = Vec::new();
        for change in &transaction.changes {
            match applying.change(change) {
                Ok(()) if matches!(change, Change::ExpectGroup { .. }) => {}
                Ok(()) => accepted.push(change.clone()),
                Err(error) if transaction.mode == Mode::AllOrNothing => {
                    return Err(match error {
                        Error::Invalid { why, .. } => {
                            let what = change.subject();
                            Error::Invalid { what, why }
                        }
                        error => error,
                    });
                }
                Err(error) => {
                    applying.remember_refusal(change);
                    refused.push(Refused::new(change, error));
                }
            }
        }
        let mut state = applying.state;
        if !accepted.is_empty() {
            state.reach(self.revision() + 1);
        }
        Ok(Applied {
            state,
            accepted,
            refused,
        })
    }
}

struct Applying<'t> {
    before: &'t ClusterState,
    state: ClusterState,
    revision: u64,
    /// Groups whose guard failed.
    failed_guards: BTreeSet<GroupId>,
    /// Groups of which a change was refused: a status that was written for all changes would be wrong.
    incomplete: BTreeSet<GroupId>,
    /// Of groups whose jobs were preempted, as long as nothing else was changed about them.
    budgets: BTreeMap<GroupId, Budget>,
}

impl Applying<'_> {
    fn change(&mut self, change: &Change) -> Result<()> {
        match change {
            Change::Start(job) => self.start(job),
            Change::Stop(id) => self.stop(id),
            Change::Evict { job, why } => self.evict(job, why),
            Change::Remove(id) => self.remove(id),
            Change::PutGroup(group) => {
                self.check_guard(&group.id)?;
                self.budgets.remove(&group.id);
                self.state.put_group(Arc::clone(group), self.revision);
                Ok(())
            }
            Change::RemoveGroup(group) => {
                self.check_guard(group)?;
                self.budgets.remove(group);
                self.state.remove_group(group, self.revision);
                Ok(())
            }
            Change::ExpectGroup { group, version } => {
                if self.before.group_version(group) == *version {
                    return Ok(());
                }
                self.failed_guards.insert(group.clone());
                self.check_guard(group)
            }
            Change::Note { group, status } => {
                self.check_guard(group)?;
                if self.state.group(group).is_none() {
                    return Err(invalid("there is no such group"));
                }
                if self.incomplete.contains(group) {
                    return Err(group_changed(
                        group,
                        "its status describes changes that were refused",
                    ));
                }
                let status = Arc::clone(status);
                self.state.put_note(group, status, self.revision);
                Ok(())
            }
            Change::PutQuota(quota) => {
                self.state.put_quota(Arc::clone(quota));
                Ok(())
            }
            Change::RemoveQuota(namespace) => {
                self.state.remove_quota(namespace);
                Ok(())
            }
            Change::ForgetHost(id) => self.forget_host(id),
        }
    }

    fn remember_refusal(&mut self, change: &Change) {
        let group = match change {
            Change::Start(job) => Some(&job.group),
            Change::Stop(id) | Change::Remove(id) => self.state.job(id).map(|job| &job.group),
            Change::PutGroup(group) => Some(&group.id),
            Change::Evict {
                job,
                why: Eviction::Emptying { .. },
            } => self.state.job(job).map(|job| &job.group),
            Change::RemoveGroup(group)
            | Change::ExpectGroup { group, .. }
            | Change::Note { group, .. } => Some(group),
            // Another group's scheduler has proposed it.
            Change::Evict { .. }
            | Change::ForgetHost(_)
            | Change::PutQuota(_)
            | Change::RemoveQuota(_) => None,
        };
        if let Some(group) = group.cloned() {
            self.incomplete.insert(group);
        }
    }

    /// Refuses the change if the group's guard has failed.
    fn check_guard(&self, group: &GroupId) -> Result<()> {
        if self.failed_guards.contains(group) {
            return Err(group_changed(
                group,
                "it or its jobs changed since the snapshot",
            ));
        }
        Ok(())
    }
}
