//! The invented world: time, network, disks, members and the clients that ask them.

mod clients;
mod hosts;

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use parking_lot::RwLock;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::Instant;

use self::clients::{Client, Waiting, key, value_of};
use super::invariants::{Seen, digest_of};
use crate::{
    Result,
    backend::{
        Change, LeaseId, Revision,
        raft::{
            core::{Core, Effect, Settings},
            log::{Batch, LogError, LogStore, MemoryLog},
            machine::Machine,
            member::{Addresses, Member as Participant, MemberId, Peer},
            replica::{Failure, Replica, ReplicaConfig, Shell, snapshot_of},
            wire::Frame,
        },
    },
    conformance::linearizability::{Call as Done, Register as Operation, is_linearizable},
};

const MEMBERS: usize = 5;
const CLIENTS: usize = 4;
const REGISTERS: usize = 2;
/// Time is counted in milliseconds; a tick is this long, give or take a tenth on each member.
const TICK: u64 = 50; // `RaftConfig::TICK`
const RUN: u64 = 30_000;
const HEALING: u64 = 60_000;
/// How often a member that has no leader asks to be added, and a leader looks who should vote.
const LOOK: u64 = 500;
/// By then a change of the membership is made or given up.
const CHANGE_TIME: u64 = 8_000;

pub(super) struct World {
    random: StdRng,
    now: u64,
    epoch: Instant,
    members: Vec<Member>,
    /// By the time of arrival, then in the order of sending.
    network: BTreeMap<(u64, u64), Parcel>,
    parcels: u64,
    /// The side of a cut on which each member is; frames do not cross.
    sides: [bool; MEMBERS],
    clients: Vec<Client>,
    history: Vec<Vec<Done<Operation>>>,
    next_value: u64,
    next_ticket: u64,
    /// A lease that was granted, for a key to be written with.
    lease: Option<LeaseId>,
    seen: Seen,
    /// Up to here everything was found on the disks of a majority.
    safe: u64,
    is_founded: bool,
    /// The member that lost its disk and is not replaced yet: one at a time.
    wiped: Option<MemberId>,
    /// As the leader knew them last.
    voters: Vec<u64>,
    /// When a change of the membership was asked or made last.
    changed_at: u64,
    is_calm: bool,
    story: DefaultHasher,
    score: Score,
}

/// How much happened.
#[derive(Debug, Clone, Default)]
pub(super) struct Score {
    pub(super) milliseconds: u64,
    pub(super) faults: u64,
    /// Operations that were answered, and those that ended in doubt.
    pub(super) acknowledged: u64,
    pub(super) unknown: u64,
}

impl Score {
    pub(super) fn add(&mut self, other: &Self) {
        self.milliseconds += other.milliseconds;
        self.faults += other.faults;
        self.acknowledged += other.acknowledged;
        self.unknown += other.unknown;
    }
}

struct Member {
    peer: Peer,
    /// It is to be a member.
    is_invited: bool,
    /// Where its host has heard of others; it writes that down.
    remembered: BTreeSet<String>,
    /// Since when it knows no leader.
    alone_since: Option<u64>,
    disk: Disk,
    running: Option<Running>,
    next_tick: u64,
    drift: u64,
    restart_at: u64,
}

struct Running {
    replica: Replica,
    machine: RwLock<Machine>,
    addresses: Addresses,
}

struct Parcel {
    from: usize,
    to: usize,
    frame: Frame,
}

/// A disk that keeps, of what was not synced, some prefix when its member stops.
struct Disk {
    durable: MemoryLog,
    volatile: Vec<Batch>,
    /// The member is to stop at a write, before or after it.
    stops: Option<bool>,
}

/// What a member does in one step.
struct TestShell<'a> {
    disk: &'a mut Disk,
    effects: Vec<Effect>,
    /// The last revision that its watchers were told; `None` when they are to take the present state.
    told: Option<Revision>,
}

impl Shell for TestShell<'_> {
    fn perform(&mut self, effects: Vec<Effect>) {
        self.effects.extend(effects);
    }

    fn write(&mut self, batch: Batch, sync: bool) -> Result<(), LogError> {
        let stop = || LogError::Failed {
            place: "the invented disk".to_owned(),
            source: "the member stops here".into(),
        };
        if self.disk.stops == Some(false) {
            return Err(stop());
        }
        self.disk.volatile.push(batch);
        if sync {
            self.disk.sync(usize::MAX);
        }
        if self.disk.stops == Some(true) {
            return Err(stop());
        }
        Ok(())
    }

    fn committed(&mut self, revision: Revision, _: Vec<Change>) {
        if let Some(told) = self.told.replace(revision) {
            assert_eq!(revision, told.next(), "watchers miss a revision");
        }
    }

    fn state_replaced(&mut self) {
        self.told = None;
    }

    fn members_changed(&mut self) {}
}

impl Disk {
    fn new() -> Self {
        Self {
            durable: MemoryLog::new(),
            volatile: Vec::new(),
            stops: None,
        }
    }

    fn sync(&mut self, batches: usize) {
        let count = batches.min(self.volatile.len());
        for batch in self.volatile.drain(..count) {
            self.durable.write(batch, true).unwrap();
        }
    }
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let members = (0..MEMBERS)
            .map(|i| Member {
                peer: Peer::new(MemberId::from_name(&i.to_string()), i.to_string()),
                is_invited: i == 0, // it founds the cluster
                remembered: BTreeSet::new(),
                alone_since: None,
                disk: Disk::new(),
                running: None,
                next_tick: random.random_range(0..TICK),
                drift: random.random_range(0..TICK / 5),
                restart_at: random.random_range(0..2000),
            })
            .collect();
        Self {
            random,
            now: 0,
            epoch: Instant::now(),
            members,
            network: BTreeMap::new(),
            parcels: 0,
            sides: [false; MEMBERS],
            clients: (0..CLIENTS).map(|_| Client::default()).collect(),
            history: vec![Vec::new(); REGISTERS],
            next_value: 0,
            next_ticket: 0,
            lease: None,
            seen: Seen::default(),
            safe: 0,
            is_founded: false,
            wiped: None,
            voters: Vec::new(),
            changed_at: 0,
            is_calm: false,
            story: DefaultHasher::new(),
            score: Score::default(),
        }
    }

    /// Lets things happen.
    pub(super) fn run(&mut self) {
        while self.now < RUN {
            self.step();
            if self.chance(1, 4000) {
                self.cut_or_join();
            }
            if self.chance(1, 2500) {
                self.stop_someone();
            }
            if self.chance(1, 12_000) {
                self.wipe_someone();
            }
            if self.chance(1, 6000) {
                self.change_membership();
            }
            if self.chance(1, 400) {
                self.use_lease();
            }
        }
    }

    /// Ends all faults and waits until everybody has caught up.
    pub(super) fn heal(&mut self) {
        self.is_calm = true;
        self.sides = [false; MEMBERS];
        for member in &mut self.members {
            member.disk.stops = None;
            member.restart_at = member.restart_at.min(self.now);
        }
        let until = self.now + HEALING;
        while !(self.is_settled() && self.clients.iter().all(|c| c.waits.is_none())) {
            assert!(
                self.now < until,
                "the members do not come together again: {}",
                self.describe()
            );
            self.step();
        }
        // What is there in the end counts as read.
        for register in 0..REGISTERS {
            let machine = self.leader_machine();
            let value = value_of(machine.kv.get(&key(register)).map(|e| &e.value[..]));
            drop(machine);
            self.history[register].push(Done {
                operation: Operation::Read(value),
                called: self.now,
                answered: Some(self.now + 1),
            });
        }
    }

    pub(super) fn check_history(&self) {
        for (register, history) in self.history.iter().enumerate() {
            assert!(
                is_linearizable(history),
                "register {register} is not linearizable: {history:#?}"
            );
        }
    }

    pub(super) fn score(&self) -> Score {
        Score {
            milliseconds: self.now,
            ..self.score.clone()
        }
    }

    pub(super) fn digest(&self) -> u64 {
        self.story.finish()
    }

    fn chance(&mut self, of: u32, from: u32) -> bool {
        self.random.random_ratio(of, from)
    }

    /// One millisecond.
    fn step(&mut self) {
        self.now += 1;
        while let Some(entry) = self.network.first_entry()
            && entry.key().0 <= self.now
        {
            let Parcel { from, to, frame } = entry.remove();
            self.deliver(from, to, frame);
        }
        for i in 0..MEMBERS {
            if self.members[i].running.is_none() && self.members[i].restart_at <= self.now {
                self.start(i);
            }
            if self.members[i].next_tick <= self.now {
                self.members[i].next_tick = self.now + TICK - TICK / 10 + self.members[i].drift;
                let now = self.instant();
                self.turn(i, true, |replica| replica.core.tick(now));
            }
            if (self.now + i as u64).is_multiple_of(LOOK) {
                self.look(i);
            }
        }
        for client in 0..CLIENTS {
            if self.clients[client].waits.is_none() && !self.is_calm && self.chance(1, 100) {
                self.ask(client);
            }
        }
    }

    fn instant(&self) -> Instant {
        self.epoch + Duration::from_millis(self.now)
    }

    fn start(&mut self, i: usize) {
        let now = self.instant();
        let session = self.random.random();
        let ticks = self.random.random_range(10..20);
        let config = ReplicaConfig {
            cell: "simulated".to_owned(),
            founds: (i == 0 && !self.is_founded).then(|| (self.random.random(), "0".to_owned())),
            max_entries: 40,
            max_bytes: 1 << 20,
        };
        self.is_founded |= i == 0;
        if self.chance(1, 3) && self.others_are_located(i) {
            self.members[i].peer.addr = format!("{i}, later {}", self.now);
        }
        let member = &mut self.members[i];
        member.disk.stops = None;
        let settings = Settings {
            me: member.peer.id,
            addr: member.peer.addr.clone(),
            session,
            heartbeat_ticks: 2,
            election_ticks: 10,
            exact_election_ticks: Some(ticks),
            request_ticks: 100,
        };
        let recovered = member
            .disk
            .durable
            .recover()
            .expect("a disk keeps its contract");
        let machine = RwLock::new(Machine::default());
        let mut shell = TestShell {
            disk: &mut member.disk,
            effects: Vec::new(),
            told: None,
        };
        match Replica::open(settings, &config, recovered, &machine, &mut shell, now) {
            Ok(replica) => {
                member.running = Some(Running {
                    replica,
                    machine,
                    addresses: Addresses::default(),
                });
            }
            Err(failure) => panic!("{} does not start: {failure:?}", member.peer.id),
        }
    }

    fn deliver(&mut self, from: usize, to: usize, frame: Frame) {
        if self.sides[from] != self.sides[to] || !self.is_one_cluster(from, to) {
            return;
        }
        let (now, sender) = (self.instant(), from);
        let from = self.members[from].peer.id;
        if self.has_removed(to, from) {
            let by = self.members[to].peer.id;
            self.turn(sender, false, |replica| {
                replica.core.receive(by, Frame::Removed);
            });
            return;
        }
        self.turn(to, false, |replica| {
            replica.core.set_now(now);
            replica.core.receive(from, frame);
        });
    }

    /// Hands something to a member and lets it act.
    fn turn(&mut self, i: usize, is_tick: bool, event: impl FnOnce(&mut Replica)) {
        let member = &mut self.members[i];
        let Some(Running {
            mut replica,
            machine,
            addresses,
        }) = member.running.take()
        else {
            return;
        };
        let id = member.peer.id;
        let voters = machine.read().membership.voters.clone();
        event(&mut replica);
        let mut shell = TestShell {
            disk: &mut member.disk,
            effects: Vec::new(),
            told: Some(machine.read().kv.revision()),
        };
        let result = replica.advance(&machine, &mut shell, is_tick);
        // What left before the stop has left, answers too.
        let TestShell {
            mut effects, told, ..
        } = shell;
        if machine.read().membership.voters != voters {
            // Also one that applies its log again: what is committed in the same turn was by the voters before.
            self.changed_at = self.now;
        }
        self.what_is_committed_is_on_the_disks_of_a_majority(&replica.core, &machine.read());
        match result {
            Ok(()) => {
                self.seen.check(id, &replica.core, &machine.read());
                let state = machine.read();
                let revision = state.kv.revision();
                assert_eq!(
                    told.unwrap_or(revision),
                    revision,
                    "{id}'s watchers miss it"
                );
                let core = &replica.core;
                (i, state.applied.index, core.term(), core.leads()).hash(&mut self.story);
                if core.leads() && self.wiped.is_some_and(|id| !state.membership.contains(id)) {
                    self.wiped = None;
                }
                drop(state);
                self.members[i].running = Some(Running {
                    replica,
                    machine,
                    addresses,
                });
            }
            Err(Failure::Store(_)) if self.members[i].disk.stops.is_some() => {
                effects.retain(|e| !matches!(e, Effect::BuildSnapshot));
                drop((replica, machine));
                for answer in effects.extract_if(.., |e| matches!(e, Effect::Answer(..))) {
                    self.perform(i, answer);
                }
                self.crash(i);
            }
            Err(failure) => panic!("{} failed: {failure:?}", id),
        }
        for effect in effects {
            self.perform(i, effect);
        }
    }

    fn what_is_committed_is_on_the_disks_of_a_majority(&mut self, core: &Core, machine: &Machine) {
        let committed = core.committed();
        if core.leads() && machine.membership.voters != self.voters {
            self.voters.clone_from(&machine.membership.voters);
            self.changed_at = self.now;
        }
        // While a disk is lost, or voters change, it may be another majority.
        let is_stable = self.wiped.is_none() && self.now > self.changed_at + CHANGE_TIME;
        // What was committed before may have been when there were fewer voters.
        let is_own = core
            .view()
            .position_of(committed)
            .is_some_and(|at| at.term == core.term());
        if !core.leads() || committed <= self.safe || !is_stable || !is_own {
            return;
        }
        self.safe = committed;
        let (copies, voters) = self.copies(committed, machine);
        assert!(
            copies > voters / 2,
            "{copies} of {voters} have entry {committed} of {core:?} with {:?}: {}",
            machine.membership,
            self.describe()
        );
    }

    /// How many voters have this entry on their disks, and of how many.
    fn copies(&self, index: u64, machine: &Machine) -> (usize, usize) {
        let voters = &machine.membership.voters;
        let has_it = |member: &&Member| {
            let stored = member.disk.durable.clone().recover().unwrap();
            let last = stored
                .entries
                .last()
                .map_or(stored.compacted, |e| e.position);
            voters.contains(&member.peer.id.get()) && last.index >= index
        };
        (self.members.iter().filter(has_it).count(), voters.len())
    }

    fn perform(&mut self, i: usize, effect: Effect) {
        match effect {
            Effect::Send(to, frame) => self.send(i, to, frame),
            Effect::SendSnapshot(to, message) => {
                let is_sent = self.is_calm || !self.chance(1, 4);
                if is_sent {
                    self.send(i, to, Frame::Raft(message));
                }
                self.turn(i, false, |replica| replica.core.snapshot_sent(to, is_sent));
            }
            Effect::Answer(ticket, result) => self.answer(ticket, result),
            Effect::Locate(peer) => {
                if let Some(running) = &mut self.members[i].running {
                    let machine = running.machine.read();
                    running.addresses.tell(peer, &machine.membership);
                }
            }
            Effect::BuildSnapshot => {
                if let Some(running) = &self.members[i].running {
                    let snapshot = snapshot_of(&running.machine.read());
                    self.turn(i, false, |replica| replica.core.snapshot_built(snapshot));
                }
            }
        }
    }

    fn send(&mut self, from: usize, to: MemberId, frame: Frame) {
        let Some(Running {
            machine, addresses, ..
        }) = &mut self.members[from].running
        else {
            return;
        };
        // As the sender knows it: the receiver may have moved.
        let addr = addresses.all(&machine.read().membership).remove(&to);
        let is_there = |m: &Member| m.peer.id == to && Some(&m.peer.addr) == addr.as_ref();
        let Some(to) = self.members.iter().position(is_there) else {
            return;
        };
        if !self.is_calm && self.chance(1, 30) {
            if self.chance(1, 2) {
                let peer = self.members[to].peer.id;
                // It is told at once or never.
                self.turn(from, false, |replica| replica.core.unreachable(peer));
            }
            return;
        }
        let copies = if !self.is_calm && self.chance(1, 40) {
            2
        } else {
            1
        };
        for _ in 0..copies {
            let mut delay = self.random.random_range(1..6);
            if !self.is_calm && self.chance(1, 50) {
                delay += self.random.random_range(0..1000);
            }
            self.parcels += 1;
            let parcel = Parcel {
                from,
                to,
                frame: frame.clone(),
            };
            self.network
                .insert((self.now + delay, self.parcels), parcel);
        }
    }

    /// A member stops and loses some of what was not synced; its callers never hear.
    fn crash(&mut self, i: usize) {
        self.score.faults += 1;
        let keeps = self
            .random
            .random_range(0..=self.members[i].disk.volatile.len());
        let member = &mut self.members[i];
        member.running = None;
        member.disk.stops = None;
        member.disk.sync(keeps);
        member.disk.volatile.clear();
        member.restart_at = self.now + self.random.random_range(10..4000);
        for client in 0..CLIENTS {
            let asked = |w: &mut Waiting| w.member == i;
            let Some(waiting) = self.clients[client].waits.take_if(asked) else {
                continue;
            };
            if !matches!(waiting.operation, Operation::Read(_)) {
                self.score.unknown += 1;
                self.history[waiting.register].push(Done {
                    operation: waiting.operation,
                    called: waiting.called,
                    answered: None,
                });
            }
        }
    }

    fn stop_someone(&mut self) {
        let i = self.random.random_range(0..MEMBERS);
        match self.random.random_range(0..3) {
            0 => self.crash(i),
            1 => self.members[i].disk.stops = Some(false),
            _ => self.members[i].disk.stops = Some(true),
        }
    }

    fn cut_or_join(&mut self) {
        self.score.faults += 1;
        if self.sides.contains(&true) {
            self.sides = [false; MEMBERS];
        } else {
            for side in &mut self.sides {
                *side = self.random.random();
            }
        }
    }

    fn describe(&self) -> String {
        let mut text = String::new();
        for member in &self.members {
            text += &match &member.running {
                None => format!("\n{} is stopped", member.peer.id),
                Some(Running {
                    replica, machine, ..
                }) => format!(
                    "\n{:?} last {:?} applied {:?} {:?}",
                    replica.core,
                    replica.core.view().last(),
                    machine.read().applied,
                    machine.read().membership,
                ),
            };
        }
        text
    }

    /// Has everybody who takes part applied what the leader has?
    fn is_settled(&self) -> bool {
        let running = || self.members.iter().filter_map(|m| m.running.as_ref());
        let Some(leader) = running().find(|r| {
            let last = r.replica.core.view().last();
            r.replica.core.leads() && r.machine.read().applied == last
        }) else {
            return false;
        };
        let state = leader.machine.read();
        let digest = digest_of(&state);
        let members = state.membership.members();
        let has_all = |participant: &Participant| {
            let member = self.members.iter().find(|m| m.peer.id == participant.id);
            member.and_then(|m| m.running.as_ref()).is_some_and(|r| {
                let machine = r.machine.read();
                machine.applied == state.applied && digest_of(&machine) == digest
            })
        };
        self.next_change(&members).is_none() && members.iter().all(has_all)
    }

    fn leader_machine(&self) -> parking_lot::RwLockReadGuard<'_, Machine> {
        let running = self.members.iter().filter_map(|m| m.running.as_ref());
        running
            .filter(|r| r.replica.core.leads())
            .max_by_key(|r| r.replica.core.term())
            .expect("there is a leader")
            .machine
            .read()
    }
}
