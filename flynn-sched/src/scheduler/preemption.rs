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

/// The cost of making room for one job on a host. The lowest wins; earlier fields count first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    /// Of the most important victim.
    priority: Option<u8>,
    /// Does the host make room already? Victims for a second job may make those for the first one needless.
    is_making_room: bool,
    victims: usize,
}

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
    let mut plans = first_plans(proposal, cell, group, wanted, scope);
    let mut coming = 0;
    while coming < wanted
        && proposal.board().quota_exceeded(&group.spec).is_none()
        && let Some(Reverse((expected, id))) = plans.pop()
    {
        // Plans that were carried out may have changed this one.
        let Some((actual, victims)) = plan(proposal, cell, group, &id, scope) else {
            continue;
        };
        if actual > expected {
            plans.push(Reverse((actual, id)));
            continue;
        }
        for job in victims {
            proposal.budgets.take(cell, &job);
            let board = proposal.board();
            board.release(&id, &job.group, &job.spec);
            board.make_room(&id, group.priority);
            let why = Eviction::Preempted {
                by: group.id.clone(),
                priority: group.priority,
            };
            proposal.evict(&group.id, &job.id, why);
            proposal.stopped.insert(job.id.clone());
        }
        proposal.board().claim(&id, &group.id, &group.spec);
        coming += 1;
        plans.push(Reverse((actual, id)));
    }
    coming
}

/// Could [`make_room`] make room for one job of the group on this host? Nothing is stopped.
pub(super) fn can_make_room(
    proposal: &mut Proposal<'_>,
    cell: &ClusterState,
    group: &Group,
    id: &HostId,
) -> bool {
    proposal.board().quota_exceeded(&group.spec).is_none()
        && plan(proposal, cell, group, id, Scope::Host(id)).is_some()
}

/// The hosts to choose from, the cheapest on top. Like the placer, it looks only at a sample of a large cell.
fn first_plans(
    proposal: &mut Proposal<'_>,
    cell: &ClusterState,
    group: &Group,
    wanted: usize,
    scope: Scope<'_>,
) -> BinaryHeap<Reverse<(Cost, HostId)>> {
    let rate = |proposal: &mut Proposal<'_>, id: HostId| {
        let (cost, _) = plan(proposal, cell, group, &id, scope)?;
        Some(Reverse((cost, id)))
    };
    let placer = match scope {
        Scope::Host(id) => return rate(proposal, id.clone()).into_iter().collect(),
        Scope::Anywhere(placer) => placer,
    };
    let sample = placer.order(proposal.board()).filter_map(|at| {
        let id = proposal.board().hosts()[at].id().clone();
        rate(proposal, id)
    });
    let mut plans: BinaryHeap<_> = sample.take(wanted.saturating_add(SPARE_HOSTS)).collect();
    // The victims of an earlier round must be found, or more jobs would stop for the same purpose.
    let begun = cell
        .hosts()
        .filter(|host| host.makes_room_for(group.priority));
    plans.extend(begun.filter_map(|host| rate(proposal, host.id().clone())));
    plans
}

/// The victims that must stop so that the host can take one more job of the group, and their cost. There are none if the jobs
/// that are stopping there already free enough room. `None` if the host could not take the job even without all candidates.
fn plan(
    proposal: &mut Proposal<'_>,
    cell: &ClusterState,
    group: &Group,
    id: &HostId,
    scope: Scope<'_>,
) -> Option<(Cost, Vec<Arc<Job>>)> {
    let need = Need::of(group);
    let mut host = proposal.board().host(id)?.clone();
    if obstacle(&host, &need).is_some_and(|obstacle| obstacle <= Obstacle::Unhealthy) {
        return None;
    }
    let is_making_room = host.makes_room_above(0);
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
        let priority = priority_of(cell, job);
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
    let cost = Cost {
        priority: victims.iter().map(|job| priority_of(cell, job)).max(),
        is_making_room,
        victims: victims.len(),
    };
    Some((cost, victims.into_iter().cloned().collect()))
}

fn priority_of(cell: &ClusterState, job: &Job) -> u8 {
    cell.group(&job.group).map_or(0, |group| group.priority)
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

/// The sample has one host for each job, and so many more to choose from.
const SPARE_HOSTS: usize = 128;
