//! Preemption: chooses the jobs that must stop so that a more important one can run.
//!
//! ```text
//!  no host takes a job ──► tell the victims to stop ──► their host gains room ──► start the job there
//! ```
//!
//! The job is started when the room is there, not before: a host is never promised twice. Until the victims have stopped,
//! their host takes nothing that is less important than the job
//! ([`Obstacle::MakingRoom`](crate::placement::Obstacle::MakingRoom)). A victim is strictly less important, its group stays
//! within its [`Budget`], and it is never of the system unless the job is.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    sync::Arc,
};

use crate::{
    ClusterState, Eviction, Group, GroupId, HostId, Job, Placer,
    budget::Budget,
    placement::{Need, Obstacle, obstacle},
    scheduler::Proposal,
    spec::Partition,
    state::HostState,
};

/// What a plan costs; the cheaper one is chosen: first the most important victim should be as unimportant as can be, then
/// the victims as few.
type Cost = (Option<u8>, usize);

/// Where room may be made.
#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    Host(&'a HostId),
    /// On any host that the placer's filters accept.
    Anywhere(&'a Placer),
}

/// Makes room for `wanted` jobs of the group. Returns for how many of them there will be room.
pub(super) fn make_room(
    proposal: &mut Proposal<'_>,
    cell: &ClusterState,
    group: &Group,
    wanted: usize,
    scope: Scope<'_>,
) -> usize {
    let hosts: Vec<&HostId> = match scope {
        Scope::Host(id) => vec![id],
        Scope::Anywhere(_) => cell.hosts().map(HostState::id).collect(),
    };
    let mut plans: BinaryHeap<Reverse<(Cost, &HostId)>> = hosts
        .into_iter()
        .filter_map(|id| {
            let victims = victims(proposal, cell, group, id, scope)?;
            Some(Reverse((cost(cell, &victims), id)))
        })
        .collect();
    let mut coming = 0;
    while coming < wanted
        && proposal.board().quota_exceeded(&group.spec).is_none()
        && let Some(Reverse((expected, id))) = plans.pop()
    {
        // Plans that were carried out may have changed this one.
        let Some(victims) = victims(proposal, cell, group, id, scope) else {
            continue;
        };
        let actual = cost(cell, &victims);
        if actual > expected {
            plans.push(Reverse((actual, id)));
            continue;
        }
        for job in victims {
            proposal.budgets.take(cell, &job);
            let board = proposal.board();
            board.release(id, &job.group, &job.spec);
            board.make_room(id, group.priority);
            let why = Eviction::Preempted {
                by: group.id.clone(),
                priority: group.priority,
            };
            proposal.evict(&group.id, &job.id, why);
            proposal.stopped.insert(job.id.clone());
        }
        proposal.board().claim(id, &group.id, &group.spec);
        coming += 1;
        plans.push(Reverse((actual, id)));
    }
    coming
}

/// The victims: jobs that must stop so that the host can take one more job of the group. Empty if the jobs that are
/// stopping there already free enough room. `None` if the host could not take the job even without all candidates.
fn victims(
    proposal: &mut Proposal<'_>,
    cell: &ClusterState,
    group: &Group,
    id: &HostId,
    scope: Scope<'_>,
) -> Option<Vec<Arc<Job>>> {
    let need = Need::of(group);
    let mut host = proposal.board().host(id)?.clone();
    if obstacle(&host, &need).is_some_and(|obstacle| obstacle <= Obstacle::Unhealthy) {
        return None;
    }
    let fits = |host: &HostState| match scope {
        Scope::Host(_) => obstacle(host, &need).is_none(),
        Scope::Anywhere(placer) => placer.admits(&need, host),
    };
    let mut candidates: Vec<(u8, &Arc<Job>)> = Vec::new();
    for job in cell.jobs_on(id) {
        if job.status.phase.is_final() || proposal.stopped.contains(&job.id) {
            continue;
        }
        if job.is_stopping {
            host.count_out(&job.group, &job.spec);
            host.end_making_room(job);
            continue;
        }
        let priority = cell.group(&job.group).map_or(0, |group| group.priority);
        let is_protected =
            job.spec.partition == Partition::System && group.spec.partition != Partition::System;
        if priority < group.priority && !is_protected {
            candidates.push((priority, job));
        }
    }
    // The least important stop first; of these the newest, which have the least to lose.
    candidates.sort_by_key(|(priority, job)| (*priority, Reverse(job.placed_at_ms)));
    let mut left = candidates.into_iter();
    let mut victims: Vec<&Arc<Job>> = Vec::new();
    while !fits(&host) {
        let (_, job) = left.find(|(_, job)| proposal.budgets.allow(cell, job, &victims))?;
        host.count_out(&job.group, &job.spec);
        victims.push(job);
    }
    // A later victim may have made an earlier one needless. Spare those, the most important first.
    for at in (0..victims.len()).rev() {
        let job = victims[at];
        host.count_in(&job.group, &job.spec);
        if fits(&host) {
            victims.remove(at);
        } else {
            host.count_out(&job.group, &job.spec);
        }
    }
    Some(victims.into_iter().cloned().collect())
}

fn cost(cell: &ClusterState, victims: &[Arc<Job>]) -> Cost {
    let priority = |job: &Arc<Job>| cell.group(&job.group).map_or(0, |group| group.priority);
    (victims.iter().map(priority).max(), victims.len())
}

/// The budgets of groups, less the victims of this round.
#[derive(Debug, Default)]
pub(super) struct Budgets(BTreeMap<GroupId, Budget>);

impl Budgets {
    /// May the job stop, beside these others?
    fn allow(&mut self, cell: &ClusterState, job: &Job, others: &[&Arc<Job>]) -> bool {
        let Some(mut budget) = self.of(cell, job) else {
            return true;
        };
        for other in others.iter().filter(|other| other.group == job.group) {
            budget.take(cell, other);
        }
        budget.allows(cell, job)
    }

    fn take(&mut self, cell: &ClusterState, job: &Job) {
        if let Some(mut budget) = self.of(cell, job) {
            budget.take(cell, job);
            self.0.insert(job.group.clone(), budget);
        }
    }

    /// That of the job's group; `None` if the group is gone, and nobody counts on its jobs.
    fn of(&mut self, cell: &ClusterState, job: &Job) -> Option<Budget> {
        if let Some(known) = self.0.get(&job.group) {
            return Some(*known);
        }
        let budget = Budget::of(cell, cell.group(&job.group)?);
        self.0.insert(job.group.clone(), budget);
        Some(budget)
    }
}
