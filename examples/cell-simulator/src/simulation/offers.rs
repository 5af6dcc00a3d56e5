//! Schedulers that are offered resources, after Mesos (Hindman et al., NSDI 2011) as the Omega paper simulates it.
//!
//! An allocator offers all that is free and not offered yet to the scheduler with the smallest dominant share. As long as
//! that one thinks, nobody else sees these resources. A scheduler answers an offer for all jobs that were waiting when it
//! came, one decision after the other, and then gives back what it did not use.

use std::mem;

use super::{Event, Scheduler, Simulation, State};
use crate::{
    cell::{Amount, Corner},
    workload::Class,
};

/// The open offers, and each scheduler's share of the cell.
pub(super) struct Allocator {
    /// What of each machine is in an offer that is not answered yet.
    offered: Vec<Amount>,
    /// By [`Class`], which has a scheduler of its own: what its tasks take up.
    used: [Amount; 2],
    capacity: Amount,
    /// An offer is being made.
    is_allocating: bool,
}

/// An offer that a scheduler holds, with the machines that it chose from it.
pub(super) struct Offer {
    /// What of each machine it was given.
    given: Vec<Amount>,
    /// For each job, the machines that it claims.
    answers: Vec<(usize, Vec<u32>)>,
}

impl Allocator {
    pub(super) fn new(machines: &[Amount]) -> Self {
        let sum = |sum: Amount, machine: &Amount| sum.plus(*machine);
        Self {
            offered: vec![Amount::default(); machines.len()],
            used: [Amount::default(); 2],
            capacity: machines.iter().fold(Amount::default(), sum),
            is_allocating: false,
        }
    }

    pub(super) fn started(&mut self, class: Class, amount: Amount) {
        let used = &mut self.used[class as usize];
        *used = used.plus(amount);
    }

    pub(super) fn ended(&mut self, class: Class, amount: Amount) {
        let used = &mut self.used[class as usize];
        *used = used.minus(amount);
    }

    fn dominant_share(&self, scheduler: usize) -> f64 {
        let (used, whole) = (self.used[scheduler], self.capacity);
        let cpu = used.cpu_millis as f64 / whole.cpu_millis as f64;
        cpu.max(used.memory_bytes as f64 / whole.memory_bytes as f64)
    }
}

impl Scheduler {
    fn wants_offer(&self) -> bool {
        matches!(self.state, State::Idle) && !self.queue.is_empty()
    }
}

impl Simulation<'_> {
    /// Lets the allocator make an offer soon, if somebody waits for one.
    pub(super) fn allocate(&mut self) {
        let is_wanted = self.schedulers.iter().any(Scheduler::wants_offer);
        if let Some(allocator) = &mut self.allocator
            && is_wanted
            && !allocator.is_allocating
        {
            allocator.is_allocating = true;
            self.put(self.now_us + ALLOCATION_US, Event::Offer);
        }
    }

    /// Offers all free resources to the waiting scheduler with the smallest dominant share.
    pub(super) fn offer(&mut self) {
        let Some(allocator) = &mut self.allocator else {
            return;
        };
        allocator.is_allocating = false;
        let wanting = (0..2).filter(|n| self.schedulers[*n].wants_offer());
        let share = |n: &usize| allocator.dominant_share(*n);
        let Some(number) = wanting.min_by(|a, b| share(a).total_cmp(&share(b))) else {
            return;
        };
        let machines = (0_u32..).zip(&allocator.offered);
        let given: Vec<Amount> = machines
            .map(|(machine, offered)| self.cell.free(machine).minus(*offered))
            .collect();
        let is_useful = |amount: &Amount| amount.cpu_millis > 0 && amount.memory_bytes > 0;
        if !given.iter().any(is_useful) {
            // Try again when a task ends or an offer is answered.
            return;
        }
        for (offered, given) in allocator.offered.iter_mut().zip(&given) {
            *offered = offered.plus(*given);
        }
        let mut left = given.clone();
        let mut answers = Vec::new();
        let mut until_us = self.now_us;
        for job in mem::take(&mut self.schedulers[number].queue) {
            let (missing, need) = (self.progress[job].missing, self.workload.jobs[job].need);
            let scheduler = &mut self.schedulers[number];
            let claims = scheduler.place(missing, need, |machine| left[machine as usize]);
            for machine in &claims {
                let left = &mut left[*machine as usize];
                *left = left.minus(need);
            }
            answers.push((job, claims));
            until_us = self.attempt(job, until_us);
        }
        self.schedulers[number].state = State::Holds(Offer { given, answers });
        self.put(until_us, Event::Decided(number));
        self.allocate();
    }

    /// A scheduler has answered its offer: nothing of it is kept from others any more.
    pub(super) fn answered(&mut self, offer: Offer) {
        for (job, claims) in offer.answers {
            if !claims.is_empty() {
                self.place(job, self.cell.revision, claims, Corner::default());
            }
            if !self.is_over(job) {
                self.put(self.now_us + super::RETRY_US, Event::Again(job));
            }
        }
        if let Some(allocator) = &mut self.allocator {
            for (offered, given) in allocator.offered.iter_mut().zip(&offer.given) {
                *offered = offered.minus(*given);
            }
        }
        self.allocate();
    }
}

/// How long an offer takes to make.
const ALLOCATION_US: u64 = 1_000;
