//! The leader's duties: expiring and renewing leases, and handing over. Also changes of the leader and of addresses.

use std::mem;

use raft::StateRole;
use tokio::time::Instant;

use super::{Core, encode_command};
use crate::backend::{
    LeaseId,
    kv::Command,
    raft::{
        config::RaftConfig,
        machine::Machine,
        member::{MemberChange, MemberId, Peer},
        wire::{Frame, Kept},
    },
};

impl Core {
    /// Reacts to a change of leader or role.
    pub(super) fn note_leader(&mut self, machine: &Machine) {
        let raft = &self.node.raft;
        // A learner calls no election, so it would keep naming a dead leader for ever.
        let is_heard = raft.election_elapsed <= 2 * raft.election_timeout();
        let leader = MemberId::new(raft.leader_id).ok().filter(|_| is_heard);
        let leads = raft.state == StateRole::Leader;
        if (leader, leads, raft.term) == (self.leader, self.leads, self.term) {
            return;
        }
        let is_new = leader.is_some() && (leader, raft.term) != (self.leader, self.term);
        (self.leader, self.term) = (leader, raft.term);
        if leads && !mem::replace(&mut self.leads, leads) {
            self.leads_since = self.ticks;
            let leases = machine.kv.leases().map(|lease| (lease.id, lease.ttl));
            // A tick more, since the clock was read a little before the votes came.
            self.leases.restart(leases, self.now + RaftConfig::TICK);
        } else if !leads && mem::replace(&mut self.leads, leads) {
            // Withdraw the pending expiry: the next leader may have renewed those leases.
            if let Some(seq) = self.leases.request() {
                self.requests.finish(seq);
            }
            self.leases.clear();
            self.reads.drop_renewals();
            self.refuse_forwarded();
        }
        if is_new {
            // The old leader may have lost them. The sessions make sure that none is carried out twice.
            self.requests.resend_all();
            self.renewals.resend(u64::MAX);
            self.reads.retry(u64::MAX);
        }
    }

    pub(super) fn end_leases(&mut self) {
        // At most one expiry is pending at a time.
        let is_under_way = self
            .leases
            .request()
            .is_some_and(|seq| self.requests.is_pending(seq));
        if is_under_way || !self.node.raft.commit_to_current_term() {
            return;
        }
        let leases = self.leases.due(self.now);
        if leases.is_empty() {
            return;
        }
        tracing::debug!(?leases, "leases expired");
        let deadline = self.ticks + self.settings.request_ticks;
        let command = Command::Expire {
            leases: leases.clone(),
        };
        let body = encode_command(&command);
        let seq = self.requests.submit(None, false, body, deadline);
        self.leases.ends_by(seq, &leases);
    }

    pub(super) fn renew(
        &mut self,
        from: MemberId,
        question: u64,
        leases: Vec<LeaseId>,
        asked: Instant,
    ) {
        let mut kept = Kept {
            question,
            ..Kept::default()
        };
        for lease in leases {
            match self.leases.renew(lease, asked) {
                Some(true) => kept.renewed.push(lease.0),
                Some(false) => kept.lost.push(lease.0),
                // Its expiry is pending: the sender will retry.
                None => {}
            }
        }
        if from == self.settings.me {
            self.take_kept(kept);
        } else {
            self.send(from, Frame::Kept(kept));
        }
    }

    /// Hands the leadership to the voter that is most up to date; `false` if there is nobody or nothing to hand over.
    pub(crate) fn hand_over(&mut self, machine: &Machine) -> bool {
        if !self.leads {
            return false;
        }
        let me = self.settings.me.get();
        let best = self
            .node
            .raft
            .prs()
            .iter()
            .filter(|(id, progress)| {
                **id != me && progress.recent_active && machine.membership.voters.contains(id)
            })
            .max_by_key(|(_, progress)| progress.matched)
            .map(|(id, _)| *id);
        if let Some(id) = best {
            self.node.transfer_leader(id);
        }
        best.is_some()
    }

    /// Starts an election now, instead of waiting for the timeout.
    pub(crate) fn campaign(&mut self) {
        // Without a vote it does nothing.
        let _ = self.node.campaign();
    }

    /// Sends this member's address to silent members, which may not know it. Also proposes changed addresses for the
    /// log, where other moved members find them.
    pub(super) fn tell_address(&mut self, machine: &Machine) {
        let addrs = &machine.membership.addrs;
        for id in addrs.keys() {
            if !self.is_there(*id, self.settings.election_ticks as u64) {
                self.send(*id, Frame::Address(self.settings.addr.clone()));
            }
        }
        if self.leader.is_none() || !self.ticks.is_multiple_of(MOVE_TICKS) {
            return;
        }
        let mut located = mem::take(&mut self.located);
        located.insert(self.settings.me, self.settings.addr.clone());
        for (id, addr) in located {
            if addrs.get(&id).is_some_and(|known| *known != addr) {
                let change = MemberChange::AddLearner(Peer::new(id, addr));
                let deadline = self.ticks + MOVE_TICKS;
                self.requests.submit(None, true, change.encode(), deadline);
            }
        }
    }
}

/// The ticks between two proposals of a changed address.
const MOVE_TICKS: u64 = 20;
