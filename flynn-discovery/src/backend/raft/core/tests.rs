//! Scripted scenarios with a manual clock and network, such as a frozen process or a paused machine.
//!
//! Random faults are in the simulation.

use std::time::Duration;

use parking_lot::RwLock;
use tokio::time::Instant;

use super::{Call, Effect, MemberChange, Settings, Ticket, encode_command};
use crate::{
    Result,
    backend::{
        Change, LeaseId, Revision,
        deadlines::Deadlines,
        kv::{Command, Outcome},
        raft::{
            log::{Batch, LogError, LogStore, MemoryLog},
            machine::{FORMAT_NUMBER, Machine},
            member::{MemberId, Peer},
            replica::{Replica, ReplicaConfig, Shell, snapshot_of},
            wire::{self, Frame, Request},
        },
    },
};

const TICK: Duration = super::RaftConfig::TICK;
const TTL: Duration = Duration::from_secs(2);

/// A member, what it wrote, and what it wants done.
struct Member {
    replica: Replica,
    machine: RwLock<Machine>,
    shell: TestShell,
}

#[derive(Default)]
struct TestShell {
    log: MemoryLog,
    effects: Vec<Effect>,
    /// Its disk fails.
    is_broken: bool,
    /// How many members were told of their removal whenever the members had changed.
    told: Vec<usize>,
}

impl Shell for TestShell {
    fn perform(&mut self, effects: Vec<Effect>) {
        self.effects.extend(effects);
    }

    fn write(&mut self, batch: Batch, sync: bool) -> Result<(), LogError> {
        if self.is_broken {
            return Err(LogError::Failed {
                place: "the log".to_owned(),
                source: "it is broken".into(),
            });
        }
        self.log.write(batch, sync)
    }

    fn committed(&mut self, _: Revision, _: Vec<Change>) {}

    fn state_replaced(&mut self) {}

    fn members_changed(&mut self) {
        let is_word = |effect: &&Effect| matches!(effect, Effect::Send(_, Frame::Removed));
        self.told.push(self.effects.iter().filter(is_word).count());
    }
}

/// Some members on one clock.
struct Cluster {
    now: Instant,
    ids: Vec<MemberId>,
    members: Vec<Member>,
    /// From, to, what.
    network: Vec<(usize, usize, Frame)>,
    /// Who can neither be heard nor hears.
    is_cut_off: Vec<bool>,
    answers: Vec<(Ticket, Result<Option<Outcome>>)>,
    tickets: u64,
}

impl Cluster {
    /// That many voters with a leader; the one that is returned.
    fn start(count: usize) -> (Self, usize) {
        let peers: Vec<Peer> = (0..count)
            .map(|i| Peer::new(MemberId::from_name(&i.to_string()), i.to_string()))
            .collect();
        let now = Instant::now();
        let members = peers.iter().enumerate().map(|(i, peer)| {
            let settings = Settings {
                me: peer.id,
                addr: peer.addr.clone(),
                session: i as u64 + 1,
                heartbeat_ticks: 2,
                election_ticks: 10,
                // The first is always the first to call an election.
                exact_election_ticks: Some(10 + 3 * i),
                request_ticks: 200,
            };
            let config = ReplicaConfig {
                cell: "test".to_owned(),
                founds: (i == 0).then(|| (1, peer.addr.clone())),
                max_entries: 1000,
                max_bytes: 1 << 20,
            };
            let machine = RwLock::new(Machine::default());
            let mut shell = TestShell::default();
            let recovered = shell.log.recover().unwrap();
            let opened = Replica::open(settings, &config, recovered, &machine, &mut shell, now);
            Member {
                replica: opened.unwrap(),
                machine,
                shell,
            }
        });
        let mut cluster = Self {
            now,
            ids: peers.iter().map(|peer| peer.id).collect(),
            members: members.collect(),
            network: Vec::new(),
            is_cut_off: vec![false; count],
            answers: Vec::new(),
            tickets: 0,
        };
        cluster.tick();
        for peer in &peers[1..] {
            let add = MemberChange::AddLearner(peer.clone());
            for change in [add, MemberChange::Promote(peer.id)] {
                let ticket = cluster.call(0, Call::Change(change));
                let answer = loop {
                    cluster.tick();
                    if let Some(answer) = cluster.answer(ticket) {
                        break answer;
                    }
                };
                answer.unwrap();
            }
        }
        assert_eq!(cluster.leader(), Some(0));
        (cluster, 0)
    }

    fn leader(&self) -> Option<usize> {
        let reaches_others = |i: &usize| !self.is_cut_off[*i];
        (0..self.members.len())
            .filter(reaches_others)
            .find(|i| self.members[*i].replica.core.leads())
    }

    /// Hands something to a member and lets it act; what it sends is on its way then.
    fn hand(&mut self, i: usize, is_tick: bool, event: impl FnOnce(&mut Replica)) {
        let member = &mut self.members[i];
        event(&mut member.replica);
        let advanced = member
            .replica
            .advance(&member.machine, &mut member.shell, is_tick);
        assert!(advanced.is_ok(), "{advanced:?}");
        for effect in std::mem::take(&mut member.shell.effects) {
            match effect {
                Effect::Send(to, frame) => self.send(i, to, frame),
                Effect::Answer(ticket, result) => self.answers.push((ticket, result)),
                Effect::SendSnapshot(to, message) => {
                    self.send(i, to, Frame::Raft(message));
                    self.members[i].replica.core.snapshot_sent(to, true);
                }
                Effect::BuildSnapshot => {
                    let snapshot = snapshot_of(&self.members[i].machine.read());
                    self.members[i].replica.core.snapshot_built(snapshot);
                }
                Effect::Locate(_) => {}
            }
        }
    }

    fn send(&mut self, from: usize, to: MemberId, frame: Frame) {
        if let Some(to) = self.ids.iter().position(|id| *id == to) {
            self.network.push((from, to, frame));
        }
    }

    /// Delivers until nothing is on its way.
    fn deliver(&mut self) {
        while !self.network.is_empty() {
            self.deliver_once();
        }
    }

    /// Delivers what is on its way now, and not what follows from it.
    fn deliver_once(&mut self) {
        for (from, to, frame) in std::mem::take(&mut self.network) {
            if self.is_cut_off[from] || self.is_cut_off[to] {
                continue;
            }
            let (now, from) = (self.now, self.ids[from]);
            self.hand(to, false, |replica| {
                replica.core.set_now(now);
                replica.core.receive(from, frame);
            });
        }
    }

    /// A tick on every member, and what follows from it.
    fn tick(&mut self) {
        self.tick_after(TICK);
    }

    /// The same when the members stood still before.
    fn tick_after(&mut self, pause: Duration) {
        self.now += pause;
        for i in 0..self.members.len() {
            let now = self.now;
            self.hand(i, true, |replica| replica.core.tick(now));
        }
        self.deliver();
    }

    fn run(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / TICK.as_millis() {
            self.tick();
        }
    }

    /// A caller at a member asks; what is on its way is not delivered.
    fn call(&mut self, i: usize, call: Call) -> Ticket {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        let now = self.now;
        self.hand(i, false, |replica| {
            replica.core.set_now(now);
            replica.core.call(ticket, call);
        });
        ticket
    }

    /// The answer to a question, once it is there.
    fn answer(&mut self, ticket: Ticket) -> Option<Result<Option<Outcome>>> {
        let position = self.answers.iter().position(|(t, _)| *t == ticket)?;
        Some(self.answers.swap_remove(position).1)
    }

    fn grant(&mut self, i: usize) -> LeaseId {
        let command = encode_command(&Command::grant(TTL));
        let ticket = self.call(i, Call::Command(command));
        self.deliver();
        match self.answer(ticket) {
            Some(Ok(Some(Outcome::Granted(lease)))) => lease.id,
            other => panic!("{other:?}"),
        }
    }

    fn renew(&mut self, i: usize, lease: LeaseId) -> Ticket {
        self.call(i, Call::KeepAlive(lease))
    }

    fn is_alive(&self, i: usize, lease: LeaseId) -> bool {
        let machine = self.members[i].machine.read();
        machine.kv.leases().any(|known| known.id == lease)
    }
}

/// The answer of a member alone and a follower's acknowledgement both promise that the entry is on its disk.
#[test]
fn a_member_promises_nothing_that_its_disk_did_not_take() {
    for count in [1, 3] {
        let (mut cluster, leader) = Cluster::start(count);
        let last = (leader + 1) % count;
        cluster.members[last].shell.is_broken = true;
        let command = Call::Command(encode_command(&Command::grant(TTL)));
        let member = &mut cluster.members[last];
        if count == 1 {
            member.replica.core.call(Ticket(1), command);
        } else {
            cluster.call(leader, command);
            let is_append = |(_, to, frame): &(usize, usize, Frame)| {
                *to == last && matches!(frame, Frame::Raft(m) if !m.entries.is_empty())
            };
            let append = cluster.network.iter().find(|sent| is_append(sent));
            let (.., frame) = append.expect("the leader sends the entry").clone();
            let from = cluster.ids[leader];
            cluster.members[last].replica.core.receive(from, frame);
        }
        let member = &mut cluster.members[last];
        let advanced = member
            .replica
            .advance(&member.machine, &mut member.shell, false);
        assert!(advanced.is_err());
        let said = &member.shell.effects;
        let is_promise = |effect: &Effect| match effect {
            Effect::Answer(..) => true,
            Effect::Send(_, Frame::Raft(message)) => {
                message.get_msg_type() == raft::eraftpb::MessageType::MsgAppendResponse
            }
            _ => false,
        };
        assert!(!said.iter().any(is_promise), "{said:?}");
    }
}

#[test]
fn a_removed_member_is_never_added_again() {
    let (mut cluster, leader) = Cluster::start(3);
    let id = cluster.ids[1];
    for (change, is_done) in [
        (MemberChange::Remove(id), true),
        (MemberChange::AddLearner(Peer::new(id, "1")), false),
    ] {
        let ticket = cluster.call(leader, Call::Change(change));
        cluster.deliver();
        assert_eq!(cluster.answer(ticket).unwrap().is_ok(), is_done);
    }
}

#[test]
fn who_lost_its_store_takes_the_place_of_who_it_was() {
    let (mut cluster, leader) = Cluster::start(3);
    cluster.is_cut_off[2] = true;
    let new = Peer::new(MemberId::from_name("new"), "2");
    let ticket = cluster.call(leader, Call::Change(MemberChange::AddLearner(new.clone())));
    cluster.run(20 * TICK);
    assert!(matches!(cluster.answer(ticket), Some(Ok(_))));
    let machine = cluster.members[leader].machine.read();
    let membership = &machine.membership;
    assert!(!membership.contains(cluster.ids[2]) && !membership.is_joint());
    assert!(
        membership.contains(new.id) && membership.voters.len() == 2,
        "{membership:?}"
    );
}

/// Longer than any time to live.
const LONG: Duration = Duration::from_secs(60);

#[test]
fn the_word_of_a_removal_is_sent_before_the_way_to_the_removed_member_is_closed() {
    let (mut cluster, leader) = Cluster::start(3);
    let removed = (leader + 1) % 3;
    // It does not hear of its removal from the log.
    cluster.is_cut_off[removed] = true;
    let change = MemberChange::Remove(cluster.ids[removed]);
    for member in &mut cluster.members {
        member.shell.told.clear();
    }
    let ticket = cluster.call(leader, Call::Change(change));
    let mut words = Vec::new();
    while !cluster.network.is_empty() {
        words.extend(cluster.network.iter().filter_map(|(from, to, frame)| {
            (*to == removed && *frame == Frame::Removed).then_some(*from)
        }));
        cluster.deliver_once();
    }
    assert!(matches!(cluster.answer(ticket), Some(Ok(_))));
    assert!(words.contains(&leader), "{words:?}");
    assert_eq!(cluster.members[leader].shell.told, [1]);
}

#[test]
fn a_leader_that_stood_still_ends_leases_neither_at_once_nor_never() {
    for count in [1, 3] {
        let (mut cluster, leader) = Cluster::start(count);
        let (kept, left) = (cluster.grant(leader), cluster.grant(leader));
        cluster.tick_after(LONG);
        assert!(cluster.is_alive(leader, kept) && cluster.is_alive(leader, left));
        // From here on it is as if the time between had not been.
        let ticket = cluster.renew(leader, kept);
        cluster.run(TTL - 2 * TICK);
        assert!(matches!(cluster.answer(ticket), Some(Ok(None))));
        cluster.renew(leader, kept);
        cluster.run(4 * TICK);
        assert!(cluster.is_alive(leader, kept), "it was renewed");
        assert!(!cluster.is_alive(leader, left), "nobody renewed it");
        cluster.run(TTL + 2 * TICK);
        assert!(!cluster.is_alive(leader, kept), "nobody renewed it again");
    }
}

/// The whole machine was paused while the leader asked the others whether it still leads.
#[test]
fn a_renewal_that_was_under_way_in_a_pause_does_not_end_its_lease() {
    let (mut cluster, leader) = Cluster::start(3);
    let lease = cluster.grant(leader);
    let ticket = cluster.renew(leader, lease);
    assert!(!cluster.network.is_empty(), "the others are asked");
    cluster.tick_after(LONG);
    cluster.run(2 * TICK);
    assert!(matches!(cluster.answer(ticket), Some(Ok(None))));
    assert!(cluster.is_alive(leader, lease));
    cluster.run(TTL + 2 * TICK);
    assert!(!cluster.is_alive(leader, lease));
}

#[test]
fn a_leader_that_is_held_up_again_and_again_ends_what_nobody_renews_and_only_that() {
    let (mut cluster, leader) = Cluster::start(1);
    let (kept, left) = (cluster.grant(leader), cluster.grant(leader));
    let held_up = Duration::from_millis(600);
    let begin = cluster.now;
    let mut ended = None;
    for _ in 0..100 {
        let ticket = cluster.renew(leader, kept);
        cluster.tick_after(held_up);
        assert!(matches!(cluster.answer(ticket), Some(Ok(None))));
        assert!(cluster.is_alive(leader, kept));
        if ended.is_none() && !cluster.is_alive(leader, left) {
            ended = Some(cluster.now - begin);
        }
    }
    let at_most = TTL + held_up * (u32::from(Deadlines::MAX_POSTPONED) + 2);
    assert!(ended.is_some_and(|after| after <= at_most), "{ended:?}");
}

/// A leader that hears nobody does not know yet that it leads no longer when a lease's time is over, of which the next
/// leader knows that it was renewed.
#[test]
fn a_deposed_leaders_request_to_end_leases_is_dropped() {
    let (mut cluster, deposed) = Cluster::start(3);
    let lease = cluster.grant(deposed);
    let holder = (deposed + 1) % 3;
    cluster.run(TTL - 4 * TICK);
    cluster.is_cut_off[deposed] = true;
    let mut asked = None;
    for _ in 0..60 {
        cluster.tick();
        let core = &cluster.members[deposed].replica.core;
        asked = asked.or_else(|| core.leases.request());
        if cluster.leader().is_some() && !core.leads() {
            break;
        }
    }
    let seq = asked.expect("it asked to end the lease");
    let core = &cluster.members[deposed].replica.core;
    assert!(!core.leads() && !core.requests.is_pending(seq));
    // The holder has found the next leader.
    let ticket = cluster.renew(holder, lease);
    cluster.deliver();
    assert!(matches!(cluster.answer(ticket), Some(Ok(None))));
    cluster.is_cut_off[deposed] = false;
    for _ in 0..TTL.as_millis() / TICK.as_millis() / 2 {
        cluster.now += TICK;
        for i in 0..3 {
            let now = cluster.now;
            cluster.hand(i, true, |replica| replica.core.tick(now));
        }
        let forwards = cluster
            .network
            .iter()
            .filter(|(from, _, frame)| *from == deposed && matches!(frame, Frame::Forward(_)));
        assert_eq!(forwards.count(), 0, "it passes its request on");
        cluster.deliver();
    }
    let next = cluster.leader().unwrap();
    assert_ne!(next, deposed);
    assert!(cluster.is_alive(next, lease));
    assert!(cluster.is_alive(deposed, lease), "it follows");
    cluster.run(TTL);
    assert!(!cluster.is_alive(next, lease), "nobody renews it any more");
}

#[test]
fn who_is_no_member_writes_nothing() {
    let (mut cluster, leader) = Cluster::start(3);
    let stranger = MemberId::from_name("stranger");
    let command = encode_command(&Command::grant(TTL));
    let request = |origin: MemberId, seq| Request {
        origin: origin.get(),
        session: 1,
        seq,
        body: command.clone(),
        format: FORMAT_NUMBER,
        ..Request::default()
    };
    let leases = |cluster: &Cluster| {
        let machine = cluster.members[leader].machine.read();
        machine.kv.leases().count()
    };
    for (from, expected) in [(stranger, 0), (cluster.ids[(leader + 1) % 3], 1)] {
        let frame = Frame::Forward(vec![request(from, 1_000)]);
        cluster.hand(leader, false, |replica| replica.core.receive(from, frame));
        cluster.deliver();
        assert_eq!(leases(&cluster), expected, "{from}");
    }
}

/// The end of a lease is in the log and not committed yet when its holder renews it.
#[test]
fn a_renewal_that_comes_after_the_end_was_proposed_is_not_confirmed() {
    let (mut cluster, leader) = Cluster::start(3);
    let lease = cluster.grant(leader);
    while cluster.members[leader]
        .replica
        .core
        .leases
        .request()
        .is_none()
    {
        assert!(cluster.network.is_empty());
        cluster.now += TICK;
        for i in 0..3 {
            let now = cluster.now;
            cluster.hand(i, true, |replica| replica.core.tick(now));
        }
        if cluster.members[leader]
            .replica
            .core
            .leases
            .request()
            .is_none()
        {
            cluster.deliver();
        }
    }
    let ticket = cluster.renew(leader, lease);
    // The others confirm that it leads before they get the entry.
    let mut entries = Vec::new();
    for _ in 0..10 {
        entries.extend(cluster.network.extract_if(
            ..,
            |(.., frame)| matches!(frame, Frame::Raft(message) if !message.entries.is_empty()),
        ));
        cluster.deliver_once();
    }
    assert!(!entries.is_empty());
    assert!(cluster.answer(ticket).is_none());
    cluster.network = entries;
    cluster.run(TTL);
    let answer = cluster.answer(ticket);
    let is_lost = matches!(answer, Some(Err(crate::Error::LeaseLost { .. })));
    assert!(is_lost, "{answer:?}");
}

/// A follower asks again when an answer is late; then both answers come.
#[test]
fn a_late_answer_to_an_earlier_renewal_confirms_no_other() {
    let (mut cluster, leader) = Cluster::start(3);
    let lease = cluster.grant(leader);
    let holder = (leader + 1) % 3;
    let first = cluster.renew(holder, lease);
    let again = cluster.network.clone();
    cluster.deliver();
    assert!(matches!(cluster.answer(first), Some(Ok(None))));
    cluster.network = again;
    let is_answer = |(.., frame): &(usize, usize, Frame)| matches!(frame, Frame::Kept(_));
    while !cluster.network.iter().any(is_answer) {
        assert!(!cluster.network.is_empty());
        cluster.deliver_once();
    }
    let late = std::mem::take(&mut cluster.network);
    let second = cluster.renew(holder, lease);
    cluster.network = late; // what the holder asked just now is lost
    cluster.deliver();
    assert!(cluster.answer(second).is_none());
    cluster.run(TTL);
    assert!(
        matches!(cluster.answer(second), Some(Ok(None) | Err(_))),
        "it asked again"
    );
}

/// Whoever asks for a renewal asks the next leader when this one is gone; the old one must not answer from memory.
#[test]
fn a_leader_that_was_deposed_while_it_stood_still_renews_nothing() {
    let (mut cluster, frozen) = Cluster::start(3);
    let lease = cluster.grant(frozen);
    let holder = (frozen + 1) % 3;
    let keep_alive = Frame::KeepAlive(wire::KeepAlive {
        question: 1,
        leases: vec![lease.0],
    });
    // It stands still, the others elect one of them.
    cluster.is_cut_off[frozen] = true;
    for _ in 0..60 {
        cluster.now += TICK;
        for i in (0..3).filter(|i| *i != frozen) {
            let now = cluster.now;
            cluster.hand(i, true, |replica| replica.core.tick(now));
        }
        cluster.deliver();
    }
    assert!(cluster.leader().is_some_and(|leader| leader != frozen));
    assert!(
        cluster.members[frozen].replica.core.leads(),
        "as it believes"
    );
    cluster.is_cut_off[frozen] = false;
    // What it finds when it wakes: a renewal that came before the others gave it up.
    let (now, from) = (cluster.now, cluster.ids[holder]);
    cluster.hand(frozen, false, |replica| {
        replica.core.set_now(now);
        replica.core.receive(from, keep_alive);
    });
    let kept = |frame: &Frame| matches!(frame, Frame::Kept(_));
    assert!(!cluster.network.iter().any(|(.., frame)| kept(frame)));
    for _ in 0..20 {
        cluster.tick();
    }
    assert!(!cluster.members[frozen].replica.core.leads());
}

#[test]
fn a_leader_is_replaced_early_only_if_a_majority_has_lost_its_connections_to_it() {
    let (mut cluster, leader) = Cluster::start(3);
    let id = cluster.ids[leader];
    let term = cluster.members[leader].replica.core.term();
    cluster.hand(1, false, |replica| replica.core.unreachable(id));
    // It calls an election before the next heartbeat.
    for _ in 0..4 {
        let now = cluster.now;
        cluster.hand(1, true, |replica| replica.core.tick(now));
    }
    cluster.deliver();
    cluster.run(4 * TICK);
    assert_eq!(cluster.leader(), Some(leader));
    assert_eq!(cluster.members[1].replica.core.term(), term);

    cluster.is_cut_off[leader] = true;
    for i in [1, 2] {
        cluster.hand(i, false, |replica| replica.core.unreachable(id));
    }
    cluster.run(4 * TICK);
    assert_eq!(cluster.leader(), Some(1));
}

/// A round trip takes longer than a member waits before it repeats a read, but is too short for an election.
#[test]
fn reads_and_renewals_are_answered_when_the_other_members_are_slow() {
    let (mut cluster, leader) = Cluster::start(3);
    let lease = cluster.grant(leader);
    let follower = (leader + 1) % 3;
    let tickets = [
        cluster.call(leader, Call::Read),
        cluster.call(follower, Call::Read),
        cluster.renew(follower, lease),
    ];
    for _ in 0..12 {
        let delayed = std::mem::take(&mut cluster.network);
        for _ in 0..2 {
            cluster.now += TICK;
            for i in 0..3 {
                let now = cluster.now;
                cluster.hand(i, true, |replica| replica.core.tick(now));
            }
        }
        let newer = std::mem::replace(&mut cluster.network, delayed);
        cluster.deliver_once();
        cluster.network.splice(..0, newer);
    }
    assert_eq!(cluster.leader(), Some(leader));
    for ticket in tickets {
        let answer = cluster.answer(ticket);
        assert!(matches!(answer, Some(Ok(None))), "{ticket:?}: {answer:?}");
    }
}
