//! The thread that drives one member: events from channels into the core, the core's turns onto the disk.
//!
//! One turn of the loop takes in everything that waits, proposes it together and writes it with one sync: while the
//! disk works, the next batch gathers by itself. A leader's messages leave before its own sync.

mod storage_errors;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::Duration,
};

use parking_lot::RwLock;
use raft::eraftpb::Message;
use tokio::{
    runtime::Handle,
    sync::{oneshot, watch},
    time::Instant,
};

use super::{
    config::RaftConfig,
    core::{Core, Effect, Settings, Ticket},
    event::{Event, Reply},
    log::{Batch, LogError, LogStore},
    machine::Machine,
    member::{Addresses, MemberId, Peer},
    replica::{Failure, Replica, ReplicaConfig, Shell, snapshot_of},
    status::{RaftRole, RaftStatus},
    transport::{Inbox, Local, SnapshotFrame, Transport},
    wire::Frame,
};
use crate::{
    Result,
    backend::{Change, Revision, watch::WatchHub},
};

/// What the driver shares with the backend.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) machine: RwLock<Machine>,
    pub(crate) hub: WatchHub,
    pub(crate) status: watch::Sender<RaftStatus>,
}

/// One member, from its store to its callers.
pub(crate) struct Driver {
    config: RaftConfig,
    /// Read from the store when it is opened; a new store gets this id.
    me: MemberId,
    store: Box<dyn LogStore>,
    transport: Arc<dyn Transport>,
    /// The transport's runtime, until the store is open: the handshake needs the member's id.
    starting: Option<Handle>,
    shared: Arc<Shared>,
    events: Receiver<Event>,
    /// The other end of `events`.
    inbox: Inbox,
    calls: HashMap<Ticket, Reply>,
    next_ticket: u64,
    addresses: Addresses,
    peers: Vec<Peer>,
    removed: Vec<MemberId>,
    cluster: u64,
    has_new_members: bool,
    stop: Option<Stop>,
}

/// Why the loop is to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stop {
    /// As soon as another leads, or at this time.
    HandedOver(Instant),
    Now,
}

/// How a run of the loop ended.
enum Ended {
    Stopped,
    /// The disk is full; the member waits for room.
    Full(LogError),
}

impl Driver {
    pub(crate) fn new(
        config: RaftConfig,
        store: Box<dyn LogStore>,
        transport: Arc<dyn Transport>,
        inbox: Inbox,
        shared: Arc<Shared>,
        events: Receiver<Event>,
    ) -> Self {
        let me = shared.status.borrow().member;
        Self {
            config,
            me,
            store,
            transport,
            starting: Some(Handle::current()),
            shared,
            events,
            inbox,
            calls: HashMap::new(),
            next_ticket: 0,
            addresses: Addresses::default(),
            peers: Vec::new(),
            removed: Vec::new(),
            cluster: 0,
            has_new_members: false,
            stop: None,
        }
    }

    /// Opens the store and runs until it is told to stop. `opened` gets the member's id, or the error of opening.
    ///
    /// # Errors
    ///
    /// Why the member cannot go on.
    pub(crate) fn run(mut self, opened: oneshot::Sender<Result<MemberId>>) -> Result<()> {
        let mut replica = match self.open() {
            Ok(replica) => replica,
            Err(failure) => {
                let error = self.fail(failure);
                // Close the store first: the caller may open it again at once.
                drop(self);
                let _ = opened.send(Err(error));
                return Ok(());
            }
        };
        // Frames that arrived before the transport knew the cluster's id may be from another cluster.
        while let Ok(event) = self.events.try_recv() {
            if matches!(event, Event::Frame(..)) {
                self.inbox.frame_taken();
            }
        }
        if opened.send(Ok(self.me)).is_err() {
            return Ok(()); // nobody waits for this member any more
        }
        let result = loop {
            match self.run_loop(&mut replica) {
                Ok(Ended::Stopped) => break Ok(()),
                Ok(Ended::Full(error)) => match self.wait_for_room(&mut replica.core, &error) {
                    Ok(Some(again)) => replica = again,
                    Ok(None) => break Ok(()),
                    Err(error) => break Err(error),
                },
                Err(error) => break Err(error),
            }
        };
        replica.core.give_up_all();
        self.perform(replica.core.effects());
        self.transport.stop();
        self.shared.hub.close();
        result
    }

    /// Reads the store, and makes it this member's if it is new.
    fn open(&mut self) -> Result<Replica, Failure> {
        let recovered = self.store.recover().map_err(Failure::Store)?;
        if let Some(identity) = &recovered.identity {
            self.check_identity(identity).map_err(Failure::State)?;
            self.me = identity.member;
        }
        let settings = Settings {
            me: self.me,
            addr: self.config.addr.clone(),
            // A new one for each core, because each numbers its requests from one.
            session: rand::random(),
            heartbeat_ticks: self.config.heartbeat_ticks(),
            election_ticks: self.config.election_ticks(),
            exact_election_ticks: None,
            request_ticks: self.config.request_ticks(),
        };
        let config = ReplicaConfig {
            cell: self.config.cell.clone(),
            founds: (self.config.is_founding).then(|| (rand::random(), self.config.addr.clone())),
            max_entries: self.config.max_log_entries,
            max_bytes: self.config.max_log_bytes,
        };
        let shared = Arc::clone(&self.shared);
        let now = Instant::now();
        let replica = Replica::open(settings, &config, recovered, &shared.machine, self, now)?;
        self.shared.hub.reset();
        if let Some(runtime) = self.starting.take() {
            let _guard = runtime.enter();
            let local = Local {
                id: self.me,
                cell: self.config.cell.clone(),
                incarnation: rand::random(),
            };
            self.transport.start(local, self.inbox.clone());
        }
        self.set_peers();
        self.publish(&replica.core);
        Ok(replica)
    }

    /// Runs the member until it stops or its disk is full.
    fn run_loop(&mut self, replica: &mut Replica) -> Result<Ended> {
        let shared = Arc::clone(&self.shared);
        let tick = RaftConfig::TICK;
        let mut next_tick = Instant::now() + tick;
        loop {
            let core = &mut replica.core;
            let left = next_tick.saturating_duration_since(Instant::now());
            match self.events.recv_timeout(left) {
                Ok(event) => {
                    let now = Instant::now();
                    core.set_now(now);
                    self.take(core, event, now);
                    for _ in 1..MAX_EVENTS_PER_TURN {
                        let Ok(event) = self.events.try_recv() else {
                            break;
                        };
                        self.take(core, event, now);
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(Ended::Stopped),
            }
            let now = Instant::now();
            let is_tick = now >= next_tick;
            if is_tick {
                // Missed ticks are not made up for: a thread that was held up must not call an election for that.
                next_tick = now + tick;
                core.tick(now);
            }
            match replica.advance(&shared.machine, self, is_tick) {
                Ok(()) => {}
                Err(Failure::Store(error @ LogError::Full { .. })) => {
                    return Ok(Ended::Full(error));
                }
                Err(failure) => return Err(self.fail(failure)),
            }
            let core = &replica.core;
            if is_tick || self.has_news(core) {
                self.publish(core);
            }
            match self.stop {
                Some(Stop::Now) => break,
                Some(Stop::HandedOver(until)) if !core.leads() || now >= until => break,
                Some(Stop::HandedOver(_)) | None => {}
            }
        }
        // A clean stop leaves nothing to apply again.
        match replica.write(&shared.machine, self, false) {
            Ok(()) => Ok(Ended::Stopped),
            Err(error) => Err(self.explain(error)),
        }
    }

    /// Whether the status must be published before the next tick.
    fn has_news(&self, core: &Core) -> bool {
        let status = self.shared.status.borrow();
        self.has_new_members
            || status.leader != core.leader()
            || status.term != core.term()
            || (status.role == RaftRole::Leader) != core.leads()
    }

    fn take(&mut self, core: &mut Core, event: Event, now: Instant) {
        match event {
            Event::Frame(from, frame) => {
                self.inbox.frame_taken();
                core.receive(from, frame);
            }
            Event::Unreachable(peer) => core.unreachable(peer),
            Event::SnapshotSent(peer, is_delivered) => core.snapshot_sent(peer, is_delivered),
            Event::SnapshotBuilt(snapshot) => core.snapshot_built(*snapshot),
            Event::Call(call, reply) => {
                let ticket = Ticket(self.next_ticket);
                self.next_ticket += 1;
                self.calls.insert(ticket, reply);
                core.call(ticket, call);
            }
            Event::Shutdown => {
                let has_successor = core.hand_over(&self.shared.machine.read());
                self.stop = Some(if has_successor {
                    Stop::HandedOver(now + self.config.election_timeout)
                } else {
                    Stop::Now
                });
            }
            Event::Stop => self.stop = Some(Stop::Now),
        }
    }

    fn send_snapshot(&self, to: MemberId, mut message: Message) {
        let data = std::mem::take(&mut message.mut_snapshot().data);
        let frame = Frame::Raft(Box::new(message)).encode();
        tracing::info!(peer = %to, bytes = data.len(), "sending a snapshot");
        self.transport
            .send_snapshot(to, SnapshotFrame { frame, data });
    }

    /// Packs a copy of the state on a thread of its own; the copy itself costs nothing.
    fn build_snapshot(&self) {
        let machine = self.shared.machine.read().clone();
        let inbox = self.inbox.clone();
        let build = move || {
            let snapshot = snapshot_of(&machine);
            let _ = inbox.push(Event::SnapshotBuilt(Box::new(snapshot)));
        };
        let thread = std::thread::Builder::new().name("raft-snapshot".to_owned());
        if let Err(error) = thread.spawn(build.clone()) {
            // The core asks for no other snapshot until it has this one.
            tracing::warn!(%error, "cannot start a thread for a snapshot; building it on the member's thread");
            build();
        }
    }

    fn set_peers(&mut self) {
        let machine = self.shared.machine.read();
        let (cluster, removed) = (machine.cluster, machine.membership.removed.clone());
        let mut addrs = self.addresses.all(&machine.membership);
        drop(machine);
        addrs.remove(&self.me);
        let peers: Vec<Peer> = addrs
            .into_iter()
            .map(|(id, addr)| Peer { id, addr })
            .collect();
        if (cluster, &peers, &removed) != (self.cluster, &self.peers, &self.removed) {
            self.transport.set_peers(cluster, &peers, &removed);
            (self.cluster, self.peers, self.removed) = (cluster, peers, removed);
        }
    }

    fn publish(&mut self, core: &Core) {
        self.has_new_members = false;
        let machine = self.shared.machine.read();
        let me = self.me;
        let role = if core.leads() {
            RaftRole::Leader
        } else if machine.membership.is_voter(me) {
            RaftRole::Follower
        } else {
            RaftRole::Learner
        };
        let mut members = machine.membership.members();
        if core.leader().is_none() {
            // Without a leader the log cannot record moves, so report the announced addresses. With a leader, report
            // the logged ones: an operator who moves one member after the other relies on them.
            let addrs = self.addresses.all(&machine.membership);
            for member in &mut members {
                member.addr.clone_from(&addrs[&member.id]);
            }
        }
        let status = RaftStatus {
            member: me,
            role,
            leader: core.leader(),
            term: core.term(),
            committed: core.committed(),
            applied: machine.applied.index,
            members,
            is_removed: core.is_removed() || machine.membership.removed.contains(&me),
            is_full: false,
            problem: core.leader().is_none().then(|| core.why_unavailable()),
        };
        drop(machine);
        self.shared.status.send_if_modified(|present| {
            let is_news = *present != status;
            *present = status;
            is_news
        });
    }
}

impl Shell for Driver {
    fn perform(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send(to, frame) => self.transport.send(to, frame.encode()),
                Effect::SendSnapshot(to, message) => self.send_snapshot(to, *message),
                Effect::Answer(ticket, result) => {
                    if let Some(reply) = self.calls.remove(&ticket) {
                        reply.send(result);
                    }
                }
                Effect::BuildSnapshot => self.build_snapshot(),
                Effect::Locate(peer) => {
                    let shared = Arc::clone(&self.shared);
                    self.addresses.tell(peer, &shared.machine.read().membership);
                    self.set_peers();
                }
            }
        }
    }

    fn write(&mut self, batch: Batch, sync: bool) -> Result<(), LogError> {
        let started = Instant::now();
        let result = self.store.write(batch, sync);
        let took = started.elapsed();
        if took > SLOW_WRITE {
            tracing::warn!(member = %self.me, ?took, "the disk is slow");
        }
        result
    }

    fn committed(&mut self, revision: Revision, changes: Vec<Change>) {
        self.shared.hub.publish(revision, changes);
    }

    fn state_replaced(&mut self) {
        self.shared.hub.reset();
    }

    fn members_changed(&mut self) {
        self.has_new_members = true;
        self.set_peers();
    }
}

/// How many events are taken in before they are acted upon.
const MAX_EVENTS_PER_TURN: usize = 4096;

/// A slower write is logged: a few of them make the others elect a new leader.
const SLOW_WRITE: Duration = Duration::from_millis(300);
