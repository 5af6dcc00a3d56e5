//! The member as a pure machine: events in, effects out. It owns no socket, no disk, no thread and no clock.
//!
//! ```text
//!   tick, frame, call ──▶ Core ──▶ effects: send, answer, build a snapshot
//!                          │ ▲
//!            begin: a Turn ▼ │ finish: the turn is on disk
//!                   store, Machine
//! ```
//!
//! Its driver repeats three steps: hand in events; call [`flush`](Core::flush); while [`begin`](Core::begin) returns a
//! turn, apply its committed entries, write its new entries, and call [`finish`](Core::finish).

mod answers;
mod apply;
mod leading;
mod propose;
mod reads;
mod ready;
mod renewals;
mod requests;
mod step;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, mem};

use bytes::Bytes;
use raft::{RawNode, ReadOnlyOption, eraftpb::Message};
use tokio::time::Instant;

use self::{
    reads::{Reads, Waiter},
    renewals::{Leases, Renewals},
    requests::Requests,
};
use super::{
    config::RaftConfig,
    log::{HardState, Position},
    log_view::LogView,
    machine::Machine,
    member::{MemberChange, MemberId, Peer},
    wire::{Frame, Request},
};
use crate::{
    Error, Result,
    backend::{
        LeaseId,
        kv::{Command, Outcome},
    },
};

/// Identifies a call; the driver maps it to the waiting caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Ticket(pub(crate) u64);

/// What a caller asks.
#[derive(Debug)]
pub(crate) enum Call {
    /// An encoded [`Command`] for the log.
    Command(Bytes),
    /// A change of the membership.
    Change(MemberChange),
    /// Answered when this member has applied every write that was committed before the call.
    Read,
    /// Renew a lease.
    KeepAlive(LeaseId),
}

/// What the driver is to do.
#[derive(Debug)]
pub(crate) enum Effect {
    Send(MemberId, Frame),
    /// A snapshot has its own connection; the driver answers with [`Core::snapshot_sent`].
    SendSnapshot(MemberId, Box<Message>),
    /// `None` answers a read or a renewal.
    Answer(Ticket, Result<Option<Outcome>>),
    /// A peer lags behind the log; the driver answers with [`Core::snapshot_built`].
    BuildSnapshot,
    /// A member has announced its address.
    Locate(Peer),
}

/// How a [`Core`] behaves.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) me: MemberId,
    /// Where the others reach this member.
    pub(crate) addr: String,
    /// Identifies this run of the process.
    pub(crate) session: u64,
    pub(crate) heartbeat_ticks: usize,
    pub(crate) election_ticks: usize,
    /// Fixes the election timeout within its range, for simulations.
    pub(crate) exact_election_ticks: Option<usize>,
    /// How long a caller waits.
    pub(crate) request_ticks: u64,
}

/// One member's part in the consensus.
pub(crate) struct Core {
    settings: Settings,
    node: RawNode<LogView>,
    requests: Requests,
    reads: Reads,
    renewals: Renewals,
    leases: Leases,
    /// Requests of other members that came to this one as the leader.
    forwarded: Vec<Request>,
    forwarded_bytes: usize,
    effects: Vec<Effect>,
    ticks: u64,
    /// A tick has come since the last flush.
    has_ticked: bool,
    /// The time of the last event.
    now: Instant,
    leader: Option<MemberId>,
    term: u64,
    leads: bool,
    /// The tick at which this member became the leader.
    leads_since: u64,
    /// The tick at which the snapshot at hand was made.
    snapshot_built_at: u64,
    is_building: bool,
    is_removed: bool,
    /// The tick at which each other member was last heard.
    heard: BTreeMap<MemberId, u64>,
    /// The addresses that members have announced lately.
    located: BTreeMap<MemberId, String>,
    /// The known voters with their addresses, for the message that names the missing ones.
    voters: Vec<(MemberId, String)>,
}

impl Core {
    /// A member over what its store held. `applied` is what `view`'s state has applied.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for settings that contradict each other.
    pub(crate) fn new(
        settings: Settings,
        view: LogView,
        applied: u64,
        now: Instant,
    ) -> Result<Self> {
        let invalid = |why: String| Error::Invalid {
            what: "raft settings".to_owned(),
            why,
        };
        let (min, max) = match settings.exact_election_ticks {
            Some(ticks) => (ticks, ticks + 1),
            None => (settings.election_ticks, 2 * settings.election_ticks),
        };
        let config = raft::Config {
            id: settings.me.get(),
            election_tick: settings.election_ticks,
            heartbeat_tick: settings.heartbeat_ticks,
            min_election_tick: min,
            max_election_tick: max,
            applied,
            max_size_per_msg: MAX_APPEND_BYTES,
            max_inflight_msgs: MAX_INFLIGHT,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
            max_committed_size_per_ready: MAX_COMMITTED_BYTES,
            ..raft::Config::default()
        };
        config.validate().map_err(|e| invalid(e.to_string()))?;
        let logger = slog::Logger::root(tracing_slog::TracingSlogDrain, slog::o!());
        let node = RawNode::new(&config, view, &logger).map_err(|e| invalid(e.to_string()))?;
        let term = node.raft.term;
        Ok(Self {
            requests: Requests::new(settings.me, settings.session),
            reads: Reads::new(settings.me, settings.session),
            renewals: Renewals::new(settings.session),
            leases: Leases::default(),
            forwarded: Vec::new(),
            forwarded_bytes: 0,
            effects: Vec::new(),
            ticks: 0,
            has_ticked: false,
            now,
            leader: None,
            term,
            leads: false,
            leads_since: 0,
            snapshot_built_at: 0,
            is_building: false,
            is_removed: false,
            heard: BTreeMap::new(),
            located: BTreeMap::new(),
            voters: Vec::new(),
            settings,
            node,
        })
    }

    /// Sets the time. Call it before handing in events: after a pause, the time of the last tick is long past.
    pub(crate) fn set_now(&mut self, now: Instant) {
        let held_up = now.saturating_duration_since(mem::replace(&mut self.now, now));
        let election_ticks = u32::try_from(self.settings.election_ticks).unwrap_or(u32::MAX);
        // Nobody could renew a lease with a member that did not run.
        if held_up > RaftConfig::TICK.saturating_mul(election_ticks) {
            self.leases.postpone(held_up);
        }
    }

    /// Advances the timers by one tick.
    pub(crate) fn tick(&mut self, now: Instant) {
        self.set_now(now);
        self.ticks += 1;
        self.has_ticked = true;
        self.node.tick();
        self.expire();
        // A leader's own entries cannot get lost while it leads, so it repeats only what was refused.
        let resend_ticks = 2 * self.settings.election_ticks as u64;
        let before = self.ticks.checked_sub(resend_ticks);
        self.requests.resend(before.filter(|_| !self.leads));
        if let Some(before) = before {
            self.renewals.resend(before);
        }
        let read_ticks = self.settings.heartbeat_ticks as u64 + 1;
        if let Some(before) = self.ticks.checked_sub(read_ticks) {
            self.reads.retry(before);
        }
        if self.leads {
            self.end_leases();
        }
        let is_stale = self.ticks > self.snapshot_built_at + SNAPSHOT_TICKS;
        if self.node.store().has_snapshot() && is_stale {
            self.node.mut_store().set_snapshot(None);
        }
    }

    /// Takes a call; an [`Effect::Answer`] with its ticket follows.
    pub(crate) fn call(&mut self, ticket: Ticket, call: Call) {
        let deadline = self.ticks + self.settings.request_ticks;
        match call {
            Call::Command(body) => {
                self.requests.submit(Some(ticket), false, body, deadline);
            }
            Call::Change(change) => {
                let body = change.encode();
                self.requests.submit(Some(ticket), true, body, deadline);
            }
            Call::Read => self.reads.push(Waiter::Read(ticket, deadline)),
            Call::KeepAlive(lease) => self.renewals.push(lease, ticket, deadline),
        }
    }

    /// Takes the effects that the driver must carry out, in this order.
    pub(crate) fn effects(&mut self) -> Vec<Effect> {
        mem::take(&mut self.effects)
    }

    /// Compacts the log in memory if it is large; the store is to do the same up to the returned position.
    pub(crate) fn compact(
        &mut self,
        machine: &Machine,
        entries: usize,
        bytes: usize,
    ) -> Option<Position> {
        let applied = machine.applied.index;
        let to = self.node.store().excess(applied, entries, bytes)?;
        self.node.mut_store().compact(to);
        Some(self.node.store().compacted())
    }

    pub(crate) fn me(&self) -> MemberId {
        self.settings.me
    }

    pub(crate) fn leads(&self) -> bool {
        self.leads
    }

    pub(crate) fn leader(&self) -> Option<MemberId> {
        self.leader
    }

    pub(crate) fn term(&self) -> u64 {
        self.node.raft.term
    }

    pub(crate) fn committed(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    pub(crate) fn hard_state(&self) -> HardState {
        self.node.store().hard_state()
    }

    #[cfg(test)]
    pub(crate) fn view(&self) -> &LogView {
        self.node.store()
    }

    /// Other members say that this one was removed.
    pub(crate) fn is_removed(&self) -> bool {
        self.is_removed
    }
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core")
            .field("me", &self.settings.me)
            .field("term", &self.term)
            .field("leader", &self.leader)
            .finish_non_exhaustive()
    }
}

/// A command as it stands in the log.
pub(crate) fn encode_command(command: &Command) -> Bytes {
    super::machine::encode(command).into()
}

pub(crate) fn unavailable(why: impl Into<String>) -> Error {
    Error::Unavailable {
        backend: super::NAME,
        why: why.into(),
    }
}

/// The most bytes of entries in one message to a follower; one entry is sent even if it is larger.
const MAX_APPEND_BYTES: u64 = 1 << 20;

/// The most messages with entries on their way to one follower.
const MAX_INFLIGHT: usize = 64;

/// Proposals beyond this many bytes without a majority wait.
const MAX_UNCOMMITTED_BYTES: u64 = 64 << 20;

/// The most bytes applied in one go, so that ticks and messages are not kept waiting.
const MAX_COMMITTED_BYTES: u64 = 4 << 20;

/// The most bytes of requests in one entry of the log, and in one frame to the leader.
const MAX_BATCH_BYTES: usize = 256 << 10;
const MAX_FORWARD_BYTES: usize = 1 << 20;

/// The most bytes of other members' requests that wait at the leader; more are refused, and come again.
const MAX_FORWARDED_BYTES: usize = 32 << 20;

/// A snapshot is kept in memory this long after it was made, for peers that need it again.
const SNAPSHOT_TICKS: u64 = 600;
