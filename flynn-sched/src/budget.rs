//! Disruption budgets: how many jobs of a group the cell may evict.

use crate::{
    ClusterState, Group, GroupKind, Job, Phase,
    placement::{Need, Obstacle, obstacle},
};

/// A group's disruption budget: the cell evicts no job if fewer than `floor` jobs would be up afterwards.
///
/// The floor is the wanted count less [`Group::max_unavailable`]. Every job that is down uses up the budget, for whatever
/// reason: it failed, its host was lost, or there was never room for it. A group that is at its floor or below loses no job
/// to the cell. (Disruption budgets of Kubernetes work alike.) A batch without `max_unavailable` has no floor: nobody waits
/// for an answer from its jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    /// How many jobs the group should have. Of a batch: how many are there and not at their end.
    pub wanted: u32,
    /// How many of them must not be taken away.
    pub floor: u32,
    /// How many are up, on hosts that are there, and not told to stop.
    pub up: u32,
}

impl Budget {
    /// The budget of a group now. Looks at each of its jobs, unless it has no floor.
    #[must_use]
    pub fn of(state: &ClusterState, group: &Group) -> Self {
        let wanted = match group.kind {
            GroupKind::Service { count } => count,
            GroupKind::Omni { per_host } => {
                let need = Need::of(group);
                let is_meant = |found: Option<Obstacle>| {
                    found.is_none_or(|found| !found.is_for_good() && found != Obstacle::Lost)
                };
                let hosts = state.hosts().filter(|host| is_meant(obstacle(host, &need)));
                count(hosts.count()).saturating_mul(per_host)
            }
            GroupKind::Cron(_) => 0,
            _ if group.max_unavailable.is_none() => 0,
            GroupKind::Batch { .. } => {
                let live = state
                    .jobs_of(&group.id)
                    .filter(|job| !job.status.phase.is_final());
                count(live.count())
            }
        };
        let floor = wanted.saturating_sub(group.may_be_down(wanted));
        let up = if floor == 0 {
            0
        } else {
            let up = state.jobs_of(&group.id).filter(|job| state.is_up(job));
            count(up.count())
        };
        Self { wanted, floor, up }
    }

    /// May this job of the group be taken away now?
    ///
    /// A job that is not up yet may go if enough others are up. A job that waits for its restart, or whose host is lost, is
    /// down already, so it may always go.
    #[must_use]
    pub fn allows(&self, state: &ClusterState, job: &Job) -> bool {
        if self.floor == 0 || job.status.phase == Phase::Restarting || !state.is_there(&job.host) {
            return true;
        }
        self.up.saturating_sub(u32::from(state.is_up(job))) >= self.floor
    }

    /// Counts the job out. `state` is the one before it was told to stop.
    pub fn take(&mut self, state: &ClusterState, job: &Job) {
        self.up = self.up.saturating_sub(u32::from(state.is_up(job)));
    }
}

impl Group {
    /// How many of `wanted` jobs may be down after an eviction.
    pub(crate) fn may_be_down(&self, wanted: u32) -> u32 {
        match self.max_unavailable {
            Some(max) => max,
            None => (wanted / TENTH).max(1),
        }
    }
}

fn count(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

/// By default, one job in ten may be down.
const TENTH: u32 = 10;
