#![doc = include_str!("scheduler/writing.md")]

mod agenda;
mod backoff;
mod batch;
#[cfg(feature = "cron")]
mod cron;
mod ids;
mod mass_failure;
mod omni;
mod preemption;
mod proposal;
mod rebalance;
mod replicas;
mod roster;
mod service;
mod vacancies;

use std::fmt;

use crate::{ClusterState, Group};

pub use crate::budget::Budget;

pub use agenda::Agenda;
pub use batch::BatchScheduler;
#[cfg(feature = "cron")]
pub use cron::{CronScheduler, Timetable};
pub use ids::SeededIds;
pub use proposal::Proposal;
pub use rebalance::RebalanceScheduler;
pub use service::ServiceScheduler;

/// A scheduling policy. It proposes changes; a [`Driver`](crate::Driver) commits them.
///
/// A scheduler must be deterministic (same cell and time, same proposal) and must come to rest: where nothing is left to
/// do, it proposes nothing.
pub trait Scheduler: fmt::Debug + Send {
    /// The name by which groups choose this scheduler ([`Group::scheduler`]).
    fn name(&self) -> &'static str;

    /// Is this scheduler in charge of the group? By default, if the group names it. The shipped schedulers take groups that
    /// name no scheduler.
    fn takes(&self, group: &Group) -> bool {
        group.scheduler.as_deref() == Some(self.name())
    }

    /// Proposes what to change about the cell now, for the [groups](Proposal::groups) that are to be looked at.
    fn schedule(&mut self, cell: &ClusterState, proposal: &mut Proposal<'_>);
}

#[deny(clippy::missing_trait_methods)]
impl Scheduler for Box<dyn Scheduler> {
    fn name(&self) -> &'static str {
        (**self).name()
    }

    fn takes(&self, group: &Group) -> bool {
        (**self).takes(group)
    }

    fn schedule(&mut self, cell: &ClusterState, proposal: &mut Proposal<'_>) {
        (**self).schedule(cell, proposal);
    }
}
