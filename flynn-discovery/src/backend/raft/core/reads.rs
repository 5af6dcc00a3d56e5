//! Linearizable reads: confirm that the leader still leads, then wait until its commit index is applied here.

use super::Ticket;
use crate::backend::{LeaseId, raft::member::MemberId};

/// A call that waits for the leader's confirmation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// A caller at this member, and the tick of its deadline.
    Read(Ticket, u64),
    /// Renewals that this member, as the leader, may only grant if it still leads. They count from `asked`, the
    /// time at which they came in.
    Renewal {
        from: MemberId,
        question: u64,
        leases: Vec<LeaseId>,
        asked: tokio::time::Instant,
    },
}

/// Reads in batches: while one round is under way, the waiters of the next one gather.
///
/// A confirmed round also confirms all earlier rounds, because it began after their waiters had come.
#[derive(Debug)]
pub(crate) struct Reads {
    /// Member and session: with a round's number, this is a context that no other round has.
    prefix: Vec<u8>,
    last_round: u64,
    /// The tick at which the last round began, until it is confirmed or overdue.
    started: Option<u64>,
    /// Waiters that came after the last round began.
    waiting: Vec<Waiter>,
    /// Waiters by the number of their first round.
    unconfirmed: Vec<(u64, Vec<Waiter>)>,
    /// Waiters by the index of the entry that must be applied before they are answered.
    confirmed: Vec<(u64, Vec<Waiter>)>,
}

impl Reads {
    pub(crate) fn new(me: MemberId, session: u64) -> Self {
        Self {
            prefix: [me.get().to_be_bytes(), session.to_be_bytes()].concat(),
            last_round: 0,
            started: None,
            waiting: Vec::new(),
            unconfirmed: Vec::new(),
            confirmed: Vec::new(),
        }
    }

    pub(crate) fn push(&mut self, waiter: Waiter) {
        self.waiting.push(waiter);
    }

    /// Starts a round if one is due, and returns the context for the leader to confirm.
    pub(crate) fn start(&mut self, now: u64) -> Option<Vec<u8>> {
        if self.started.is_some() || (self.waiting.is_empty() && self.unconfirmed.is_empty()) {
            return None;
        }
        self.last_round += 1;
        self.started = Some(now);
        if !self.waiting.is_empty() {
            let waiters = std::mem::take(&mut self.waiting);
            self.unconfirmed.push((self.last_round, waiters));
        }
        Some([&self.prefix[..], &self.last_round.to_be_bytes()].concat())
    }

    /// The leader still led when it saw this context, and `index` was committed then.
    pub(crate) fn confirm(&mut self, context: &[u8], index: u64) {
        let round = context.strip_prefix(&self.prefix[..]);
        let Some(round) = round.and_then(|round| round.try_into().ok()) else {
            return;
        };
        let round = u64::from_be_bytes(round);
        if round == self.last_round {
            self.started = None;
        }
        let batches = self
            .unconfirmed
            .extract_if(.., |(first, _)| *first <= round);
        self.confirmed
            .extend(batches.map(|(_, waiters)| (index, waiters)));
    }

    /// Lets another round begin if the last one began at tick `before` or earlier: it may be lost. It may also be just
    /// slow, so its confirmation still counts.
    pub(crate) fn retry(&mut self, before: u64) {
        self.started.take_if(|started| *started <= before);
    }

    /// Takes the waiters that can be answered now that `applied` is applied.
    pub(crate) fn ready(&mut self, applied: u64) -> Vec<Waiter> {
        self.confirmed
            .extract_if(.., |(index, _)| *index <= applied)
            .flat_map(|(_, waiters)| waiters)
            .collect()
    }

    /// Removes the callers whose time is over.
    pub(crate) fn expire(&mut self, now: u64) -> Vec<Ticket> {
        let mut over = Vec::new();
        self.retain(|waiter| match waiter {
            Waiter::Read(ticket, deadline) if *deadline <= now => {
                over.push(*ticket);
                false
            }
            Waiter::Read(..) | Waiter::Renewal { .. } => true,
        });
        over
    }

    /// Drops the renewals: this member no longer leads, and their senders will ask the new leader.
    pub(crate) fn drop_renewals(&mut self) {
        self.retain(|waiter| !matches!(waiter, Waiter::Renewal { .. }));
    }

    fn retain(&mut self, mut keep: impl FnMut(&Waiter) -> bool) {
        for batches in [&mut self.unconfirmed, &mut self.confirmed] {
            batches.retain_mut(|(_, waiters)| {
                waiters.retain(&mut keep);
                !waiters.is_empty()
            });
        }
        self.waiting.retain(keep);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_that_got_lost_is_followed_by_another_with_the_same_waiters() {
        let mut reads = Reads::new(MemberId::from_name("a"), 1);
        reads.push(Waiter::Read(Ticket(1), 100));
        let first = reads.start(0).unwrap();
        reads.push(Waiter::Read(Ticket(2), 100));
        assert!(reads.start(0).is_none(), "one round at a time");
        reads.retry(0);
        let second = reads.start(1).unwrap();
        assert_ne!(first, second);
        reads.confirm(&second, 7);
        assert!(reads.ready(6).is_empty());
        assert_eq!(reads.ready(7).len(), 2);
        assert!(reads.start(1).is_none(), "nobody waits");
    }

    #[test]
    fn a_late_confirmation_counts_only_for_waiters_that_came_before_its_round() {
        let me = MemberId::from_name("a");
        let mut reads = Reads::new(me, 1);
        reads.push(Waiter::Read(Ticket(1), 100));
        let first = reads.start(0).unwrap();
        reads.push(Waiter::Read(Ticket(2), 100));
        reads.retry(0);
        reads.start(1).unwrap();

        let mut earlier_run = Reads::new(me, 2);
        earlier_run.push(Waiter::Read(Ticket(3), 100));
        reads.confirm(&earlier_run.start(0).unwrap(), 7);
        assert_eq!(reads.ready(7), []);

        reads.confirm(&first, 7);
        assert_eq!(reads.ready(7), [Waiter::Read(Ticket(1), 100)]);
    }
}
