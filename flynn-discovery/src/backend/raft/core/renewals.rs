//! Lease renewals: those that this member's callers wait for, and the leader's deadlines.
//!
//! A lease's deadline is in the leader's memory only. Renewals therefore cost no log entry, and a new leader gives
//! every lease its full time anew.

use std::{
    collections::{BTreeMap, HashSet},
    time::Duration,
};

use tokio::time::Instant;

use super::Ticket;
use crate::backend::{LeaseId, deadlines::Deadlines};

/// Renewals that callers at this member wait for.
#[derive(Debug)]
pub(crate) struct Renewals {
    pending: BTreeMap<LeaseId, Calls>,
    /// The number of the last question to the leader.
    question: u64,
}

#[derive(Debug, Default)]
struct Calls {
    /// The callers that the pending question is for, each with its deadline.
    asked: Vec<(Ticket, u64)>,
    /// Callers that came after the question was sent; they need the next one.
    waiting: Vec<(Ticket, u64)>,
    /// The last question about this lease. Answers to earlier ones do not count: some callers came later.
    question: u64,
    sent_at: Option<u64>,
}

impl Renewals {
    /// Questions are numbered from the random `session` on, so that two runs of a member use different numbers.
    pub(crate) fn new(session: u64) -> Self {
        Self {
            pending: BTreeMap::new(),
            question: session,
        }
    }

    pub(crate) fn push(&mut self, lease: LeaseId, ticket: Ticket, deadline: u64) {
        let calls = self.pending.entry(lease).or_default();
        calls.waiting.push((ticket, deadline));
    }

    /// The leases to ask the leader about now, and the number of that question.
    pub(crate) fn take(&mut self, now: u64) -> (u64, Vec<LeaseId>) {
        self.question = self.question.wrapping_add(1);
        let mut leases = Vec::new();
        for (lease, calls) in &mut self.pending {
            if calls.sent_at.is_none() {
                calls.asked.append(&mut calls.waiting);
                calls.question = self.question;
                calls.sent_at = Some(now);
                leases.push(*lease);
            }
        }
        (self.question, leases)
    }

    /// Takes the callers for whom the leader has answered this question.
    pub(crate) fn finish(&mut self, lease: LeaseId, question: u64) -> Vec<Ticket> {
        let calls = self.pending.get_mut(&lease);
        let Some(calls) = calls.filter(|calls| calls.question == question) else {
            return Vec::new();
        };
        let answered = calls.asked.drain(..).map(|(ticket, _)| ticket).collect();
        calls.sent_at = None;
        if calls.waiting.is_empty() {
            self.pending.remove(&lease);
        }
        answered
    }

    /// Repeats the questions that were sent at tick `before` or earlier.
    pub(crate) fn resend(&mut self, before: u64) {
        for calls in self.pending.values_mut() {
            if calls.sent_at.is_some_and(|at| at <= before) {
                calls.sent_at = None;
            }
        }
    }

    /// Removes the callers whose time is over.
    pub(crate) fn expire(&mut self, now: u64) -> Vec<Ticket> {
        let mut over = Vec::new();
        self.pending.retain(|_, calls| {
            for callers in [&mut calls.asked, &mut calls.waiting] {
                callers.retain(|(ticket, deadline)| {
                    let is_over = *deadline <= now;
                    if is_over {
                        over.push(*ticket);
                    }
                    !is_over
                });
            }
            !(calls.asked.is_empty() && calls.waiting.is_empty())
        });
        over
    }
}

/// The deadlines of all leases, while this member leads.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    deadlines: Deadlines,
    /// Leases whose end was proposed and is not decided yet: they are neither renewed nor called lost.
    ending: HashSet<LeaseId>,
    /// The request that ends `ending`.
    request: Option<u64>,
}

impl Leases {
    /// This member leads from now on: every lease has its full time anew.
    pub(crate) fn restart(
        &mut self,
        leases: impl Iterator<Item = (LeaseId, Duration)>,
        now: Instant,
    ) {
        self.clear();
        for (lease, ttl) in leases {
            self.deadlines.insert(lease, ttl, now);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.deadlines.clear();
        self.ending.clear();
        self.request = None;
    }

    /// Gives every lease so much more time.
    pub(crate) fn postpone(&mut self, by: Duration) {
        self.deadlines.postpone(by);
    }

    pub(crate) fn granted(&mut self, lease: LeaseId, ttl: Duration, now: Instant) {
        self.deadlines.insert(lease, ttl, now);
    }

    pub(crate) fn ended(&mut self, lease: LeaseId) {
        self.deadlines.remove(lease);
        self.ending.remove(&lease);
    }

    /// Renews from `asked` on; `None` while its end is being decided, `false` when it is gone.
    pub(crate) fn renew(&mut self, lease: LeaseId, asked: Instant) -> Option<bool> {
        if self.ending.contains(&lease) {
            return None;
        }
        Some(self.deadlines.renew(lease, asked))
    }

    /// The request that ends leases, if it is still without an answer.
    pub(crate) fn request(&self) -> Option<u64> {
        self.request
    }

    /// The leases to end now; [`ends_by`](Self::ends_by) must follow if there are any.
    pub(crate) fn due(&mut self, now: Instant) -> Vec<LeaseId> {
        self.ending.clear();
        self.request = None;
        self.deadlines.due(now).take(MAX_ENDING).collect()
    }

    pub(crate) fn ends_by(&mut self, request: u64, leases: &[LeaseId]) {
        self.request = Some(request);
        self.ending.extend(leases);
    }
}

/// How many leases one entry of the log ends at most.
const MAX_ENDING: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_for_those_who_came_before_the_question() {
        let (lease, mut renewals) = (LeaseId(1), Renewals::new(7));
        renewals.push(lease, Ticket(1), 100);
        let (first, _) = renewals.take(0);
        renewals.push(lease, Ticket(2), 100);
        assert_eq!(renewals.finish(lease, first), [Ticket(1)]);
        let (second, leases) = renewals.take(0);
        assert_eq!(leases, [lease]);
        // The first answer comes again.
        assert_eq!(renewals.finish(lease, first), []);
        assert_eq!(renewals.finish(lease, second), [Ticket(2)]);
    }
}
