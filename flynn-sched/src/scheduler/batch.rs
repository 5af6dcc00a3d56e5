//! Jobs that run to completion.

mod progress;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use crate::{
    ClusterState, Eviction, Group, GroupKind, GroupStatus, HostId, Job, JobId, Placer, Scheduler,
    Transaction,
    budget::Budget,
    clock::millis,
    scheduler::{Proposal, ServiceScheduler, mass_failure::MassFailure, roster::by_expendability},
    transaction::Change,
};

use progress::Progress;

/// Runs [`GroupKind::Batch`] groups to completion: `count` jobs, each tried anew at most `retries` times.
///
/// A job that ends with 0 has succeeded. One that ends otherwise, or whose host is lost, has failed and is followed by a
/// new job with the next [`Job::attempt`], after a delay. One that was stopped is given up; one that the cell took away
/// ([`Job::evicted`]) is run anew as the same attempt. When nothing is left to do, the group's status says so; the group is
/// removed [when its time is over](Group::keep), or by its writer.
///
/// A host that drains is given no new jobs, and those it has run to their end, or until
/// [its time to drain is over](crate::Host::drain_by_ms). Then, and at once where a host gets a taint that evicts
/// ([`NoExecute`](crate::host::TaintEffect::NoExecute)) and that they do not tolerate, they are stopped and run anew elsewhere,
/// as many at a time as the group's [`Budget`] allows.
#[derive(Debug, Default)]
pub struct BatchScheduler {
    placer: Placer,
}

impl BatchScheduler {
    /// How long a host may be lost before its jobs count as failed: longer than for services, since a batch job that runs
    /// twice may do its work twice. When most hosts vanish at once, [`ServiceScheduler::SUSPENSION_GRACE`] counts instead.
    pub const LOST_GRACE: Duration = Duration::from_secs(10);
    /// How many ended jobs of each group are kept to look at; of older ones only the counts are.
    pub const HISTORY: usize = 50;

    /// A batch scheduler with the defaults: it evens out load.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Places by this placer, for example by [`Placer::packing`].
    #[must_use]
    pub fn with_placer(mut self, placer: Placer) -> Self {
        self.placer = placer;
        self
    }

    /// Transactions that remove jobs of batches from a lost host and count them, those that have not ended as failed. Commit them
    /// until there are none, before you remove the host's other jobs: a job that is gone without being counted is run again.
    #[must_use]
    pub fn remove_jobs_on(cell: &ClusterState, host: &HostId) -> Vec<Transaction> {
        let ids: BTreeSet<_> = cell.jobs_on(host).map(|job| &job.group).collect();
        let groups = ids.into_iter().filter_map(|id| cell.group(id));
        let batches = groups.filter(|group| Self::new().takes(group));
        batches
            .map(|group| progress::removal(cell, &group.id, host))
            .collect()
    }

    fn group(
        &self,
        cell: &ClusterState,
        proposal: &mut Proposal<'_>,
        group: &Group,
        (count, retries): (u32, u32),
        lost_grace: Duration,
    ) {
        let mut progress = Progress::of(cell, group, millis(lost_grace), proposal);
        let wanted = progress.wanted(count, retries);
        let surplus = stop_surplus(cell, proposal, &progress, count);
        let mut blocked = evict_from_emptied_hosts(cell, proposal, group, &progress, &surplus);
        let mut missing: u32 = wanted.iter().sum();
        let mut left = Proposal::MAX_STARTS;
        'attempts: for (attempt, jobs) in (0..).zip(&wanted) {
            for _ in 0..*jobs {
                if left == 0 || !proposal.start_one(group, &self.placer, attempt) {
                    break 'attempts;
                }
                left -= 1;
                missing -= 1;
            }
        }
        if missing > 0 && left > 0 {
            blocked = Some(proposal.why_not(group, &self.placer));
        }
        let (succeeded, failed) = (progress.succeeded(), progress.given_up(retries));
        if failed > 0 && blocked.is_none() {
            blocked = Some(progress.reason(failed, retries));
        }
        let is_idle = progress.live.is_empty() && progress.waiting == 0 && missing == 0;
        let is_complete = is_idle && succeeded.saturating_add(failed) >= count;
        let known = cell.group_status(&group.id);
        let completed_ms = known.and_then(|known| known.completed_ms);
        let now_ms = proposal.now_ms();
        let status = GroupStatus {
            missing,
            blocked,
            succeeded,
            failed,
            is_complete,
            completed_ms: is_complete.then(|| completed_ms.unwrap_or(now_ms)),
            forgotten: progress.forgotten,
            removing: progress.removing,
            last_failure: progress.last_failure,
            ..GroupStatus::default()
        };
        proposal.note(group, status);
    }
}

impl Scheduler for BatchScheduler {
    fn name(&self) -> &'static str {
        "batch"
    }

    fn takes(&self, group: &Group) -> bool {
        matches!(group.kind, GroupKind::Batch { .. }) && group.scheduler.is_none()
    }

    fn schedule(&mut self, cell: &ClusterState, proposal: &mut Proposal<'_>) {
        let lost_grace = match MassFailure::check(cell, proposal.now_ms()) {
            Some(_) => ServiceScheduler::SUSPENSION_GRACE,
            None => Self::LOST_GRACE,
        };
        for group in proposal.groups() {
            if let GroupKind::Batch { count, retries } = group.kind
                && !retire(cell, proposal, &group)
            {
                self.group(cell, proposal, &group, (count, retries), lost_grace);
            }
        }
    }
}

/// Removes a group that was complete for as long as it is to be kept; its jobs go with it, as those of any group that is
/// gone. Returns whether it did; if it is too early, asks to be called in time.
fn retire(cell: &ClusterState, proposal: &mut Proposal<'_>, group: &Group) -> bool {
    let status = cell.group_status(&group.id);
    let completed_ms = status.and_then(|status| status.completed_ms);
    let (Some(keep), Some(completed_ms)) = (group.keep, completed_ms) else {
        return false;
    };
    let end = completed_ms.saturating_add(millis(keep));
    if proposal.now_ms() < end {
        proposal.wake_at(&group.id, end);
        return false;
    }
    proposal.change(&group.id, Change::RemoveGroup(group.id.clone()));
    true
}

/// Stops jobs that are not needed any more, after the count was lowered. Returns which.
fn stop_surplus(
    cell: &ClusterState,
    proposal: &mut Proposal<'_>,
    progress: &Progress<'_>,
    count: u32,
) -> BTreeSet<JobId> {
    let open = usize::try_from(count.saturating_sub(progress.succeeded())).unwrap_or(usize::MAX);
    let running = progress.live.iter().copied().filter(|job| !job.is_stopping);
    let mut running: Vec<_> = running.collect();
    let surplus = running.len().saturating_sub(open);
    if surplus > 0 {
        by_expendability(cell, &mut running);
    }
    running.truncate(surplus);
    for job in &running {
        proposal.stop(&job.group, &job.id);
    }
    running.into_iter().map(|job| job.id.clone()).collect()
}

/// Evicts jobs that must not stay on their hosts until they end, as far as the group can do without them. Says why others
/// stay.
fn evict_from_emptied_hosts(
    cell: &ClusterState,
    proposal: &mut Proposal<'_>,
    group: &Group,
    progress: &Progress<'_>,
    surplus: &BTreeSet<JobId>,
) -> Option<String> {
    let staying = progress
        .live
        .iter()
        .filter(|job| !surplus.contains(&job.id));
    let pressed: Vec<(&Arc<Job>, String)> = staying
        .filter_map(|job| Some((*job, why_it_must_leave(cell, job, proposal)?)))
        .collect();
    let (_, why) = pressed.first()?;
    let mut budget = Budget::of(cell, group);
    for job in progress.live.iter().filter(|job| surplus.contains(&job.id)) {
        budget.take(cell, job);
    }
    let mut kept = 0;
    for (job, why) in &pressed {
        if budget.allows(cell, job) {
            budget.take(cell, job);
            let why = Eviction::Emptying { why: why.clone() };
            proposal.evict(&group.id, &job.id, why);
        } else {
            kept += 1;
        }
    }
    (kept > 0).then(|| {
        format!(
            "{kept} of its jobs must leave their hosts ({why}) but stay for now: {} are up, and at least {} must be",
            budget.up, budget.floor
        )
    })
}

/// Why the job must leave its host before its end, if it must. If it must later, asks to be called then.
///
/// A second copy would do the same work twice, so unlike jobs of services it is not replaced before it stops.
fn why_it_must_leave(
    cell: &ClusterState,
    job: &Job,
    proposal: &mut Proposal<'_>,
) -> Option<String> {
    if job.is_stopping || !cell.must_leave_early(job) || !cell.is_there(&job.host) {
        return None;
    }
    let host = &cell.host(&job.host)?.host;
    let by_ms = host.drain_by_ms.filter(|_| host.is_draining);
    let mut why = match by_ms {
        Some(by_ms) if by_ms <= proposal.now_ms() => {
            format!("the time of host {} to drain is over", host.id)
        }
        by_ms => {
            by_ms
                .into_iter()
                .for_each(|by_ms| proposal.wake_at(&job.group, by_ms));
            format!(
                "host {} has the taint {}",
                host.id,
                host.drives_out(&job.spec)?
            )
        }
    };
    why.truncate(why.floor_char_boundary(Eviction::WHY_MAX));
    Some(why)
}
