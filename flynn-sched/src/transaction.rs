//! A transaction: what a scheduler proposes against a snapshot.

use std::sync::Arc;

use crate::{
    ClusterState, Eviction, Group, GroupId, GroupStatus, HostId, Job, JobId, Namespace,
    quota::Quota,
};

mod apply;

pub use apply::Applied;

/// Staged changes against one snapshot. Nothing happens before [`Cluster::commit`](crate::Cluster::commit).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Transaction {
    /// The changes, in order.
    pub changes: Vec<Change>,
    /// What happens when one of them does not fit.
    pub mode: Mode,
    /// The revision of the snapshot it was made from.
    pub basis: u64,
}

impl Transaction {
    /// An empty transaction against `snapshot`; what fits of it will be applied.
    #[must_use]
    pub fn on(snapshot: &ClusterState) -> Self {
        Self {
            basis: snapshot.revision(),
            ..Self::default()
        }
    }

    /// All of it or nothing.
    #[must_use]
    pub fn all_or_nothing(mut self) -> Self {
        self.mode = Mode::AllOrNothing;
        self
    }

    /// Does it change nothing?
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Adds a change.
    #[must_use]
    pub fn with(mut self, change: Change) -> Self {
        self.changes.push(change);
        self
    }

    /// Adds [`Change::Start`].
    #[must_use]
    pub fn start(self, job: impl Into<Arc<Job>>) -> Self {
        self.with(Change::Start(job.into()))
    }

    /// Adds [`Change::Stop`].
    #[must_use]
    pub fn stop(self, job: JobId) -> Self {
        self.with(Change::Stop(job))
    }

    /// Adds [`Change::Evict`].
    #[must_use]
    pub fn evict(self, job: JobId, why: Eviction) -> Self {
        self.with(Change::Evict { job, why })
    }

    /// Adds [`Change::Remove`].
    #[must_use]
    pub fn remove(self, job: JobId) -> Self {
        self.with(Change::Remove(job))
    }

    /// Adds [`Change::PutGroup`].
    #[must_use]
    pub fn put_group(self, group: impl Into<Arc<Group>>) -> Self {
        self.with(Change::PutGroup(group.into()))
    }

    /// Adds [`Change::RemoveGroup`].
    #[must_use]
    pub fn remove_group(self, group: GroupId) -> Self {
        self.with(Change::RemoveGroup(group))
    }
}

/// One staged change.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// Places a job on its host. Draw its id at random, as [`SeededIds`](crate::scheduler::SeededIds) does: a stored cell
    /// does not notice when two schedulers start jobs with the same id on different hosts at the same moment.
    Start(Arc<Job>),
    /// Tells a job to stop. Stopping a job that is gone succeeds.
    Stop(JobId),
    /// Takes a job away from its host, at once or by moving it. Evicting a job that is gone, at its end or told to stop
    /// already succeeds and changes nothing.
    ///
    /// Except for a move, it is refused when the [`Budget`](crate::scheduler::Budget) of the job's group does not allow it.
    /// Beside that:
    ///
    /// * A preemption is refused when the group that needs the room is gone, failed its guard or has another priority than
    ///   the change says; when the job's own group is not strictly less important; and when the job is of the system and the
    ///   other group is not.
    /// * Emptying a host is refused when the host neither drains by a set time nor has a taint that drives the job out.
    /// * A move is refused for jobs of batches.
    Evict {
        /// The job.
        job: JobId,
        /// Why, and how.
        why: Eviction,
    },
    /// Forgets a job that is final, or whose host is lost. Removing a job that is gone succeeds.
    Remove(JobId),
    /// Writes a group.
    PutGroup(Arc<Group>),
    /// Removes a group; its jobs are stopped by the schedulers.
    RemoveGroup(GroupId),
    /// A guard: refused, together with all later changes of the transaction to this group and its jobs, unless the
    /// group's version is still this. Two schedulers in charge of one group use it to never start the same job twice.
    ExpectGroup {
        /// The group.
        group: GroupId,
        /// Its [`ClusterState::group_version`] in the snapshot.
        version: u64,
    },
    /// Writes the group's status; the default status removes it. Refused when an earlier change of the transaction to the
    /// group or its jobs was refused, since the status would be wrong.
    Note {
        /// The group.
        group: GroupId,
        /// Its new status.
        status: Arc<GroupStatus>,
    },
    /// Writes a quota. Running jobs stay, even if they exceed it.
    PutQuota(Arc<Quota>),
    /// Removes a namespace's quota. Removing one that is gone succeeds.
    RemoveQuota(Namespace),
    /// Forgets a lost host that has no jobs. Forgetting an unknown host succeeds.
    ForgetHost(HostId),
}

/// What happens when a change does not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Mode {
    /// What fits is applied, the rest is refused and named.
    #[default]
    Incremental,
    /// All of it or nothing (this is how to start jobs that need each other).
    AllOrNothing,
}

/// What became of a transaction.
#[derive(Debug, Clone)]
pub struct Committed {
    /// The state after it.
    pub state: Arc<ClusterState>,
    /// What was not applied.
    pub refused: Vec<Refused>,
}

/// A change that was not applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refused {
    /// The change.
    pub change: Change,
    /// The host it failed on, if it was about one.
    pub host: Option<HostId>,
    /// Why, in a sentence fragment.
    pub why: String,
    /// Could it fit after a new look at the cell? `false`: the change itself is wrong.
    pub is_conflict: bool,
}
