//! What the hosts of the members do: they see to it that the right ones vote, and begin anew when they must.

use std::time::Duration;

use rand::RngExt;

use super::{CHANGE_TIME, Disk, MEMBERS, Member, Running, World};
use crate::backend::raft::{
    member::{Member as Participant, MemberChange, MemberId, Peer},
    voters::{Candidate, VoterChange, next_change},
};

/// A member that knows no leader for so long asks whether the others have one.
const ALONE: u64 = 10_000;

impl World {
    /// Do all the others run, and know where every member is, and has this one's host heard where they are? Of two that move at
    /// once, neither finds the other.
    pub(super) fn others_are_located(&self, i: usize) -> bool {
        let is_right = |(id, addr): (&MemberId, &String)| {
            let mut members = self.members.iter();
            members.all(|m| m.peer.id != *id || m.peer.addr == *addr)
        };
        self.members.iter().enumerate().all(|(j, member)| {
            let knows = |r: &Running| r.machine.read().membership.addrs.iter().all(is_right);
            let is_known = || self.members[i].remembered.contains(&member.peer.addr);
            let takes_part = |r: &Running| !r.machine.read().membership.addrs.is_empty();
            let running = member.running.as_ref();
            j == i || running.is_some_and(|it| knows(it) && (!takes_part(it) || is_known()))
        })
    }

    /// Would these two accept each other's greeting?
    pub(super) fn is_one_cluster(&self, a: usize, b: usize) -> bool {
        let cluster = |i: usize| {
            let running = self.members[i].running.as_ref();
            running.map_or(0, |running| running.machine.read().cluster)
        };
        cluster(a) == 0 || cluster(b) == 0 || cluster(a) == cluster(b)
    }

    pub(super) fn has_removed(&self, i: usize, member: MemberId) -> bool {
        let running = self.members[i].running.as_ref();
        running.is_some_and(|it| it.machine.read().membership.removed.contains(&member))
    }

    /// What a host does from time to time: it has its member added, begins anew when that was removed, and sees to it that the
    /// right ones vote.
    pub(super) fn look(&mut self, i: usize) {
        let Some(Running {
            replica,
            machine,
            addresses,
        }) = &mut self.members[i].running
        else {
            return;
        };
        let (leads, is_removed) = (replica.core.leads(), replica.core.is_removed());
        let is_led = replica.core.leader().is_some();
        let members = machine.read().membership.members();
        let addrs = addresses.all(&machine.read().membership).into_values();
        let (now, member) = (self.now, &mut self.members[i]);
        member.remembered.extend(addrs);
        member.alone_since =
            (!is_led && !members.is_empty()).then(|| member.alone_since.unwrap_or(now));
        let is_alone = member.alone_since.is_some_and(|since| now > since + ALONE);
        let peer = member.peer.clone();
        if is_removed || self.has_removed(i, peer.id) {
            self.replace_disk(i);
            self.members[i].is_invited = false;
        } else if is_alone && self.others_go_on(i) {
            // The others may count on it.
            self.replace_disk(i);
            self.members[i].is_invited = true;
        } else if members.is_empty() && self.members[i].is_invited {
            let asked = self.random.random_range(0..MEMBERS);
            if self.has_removed(asked, peer.id) {
                self.replace_disk(i); // before it heard that it was added
            } else if self.sides[asked] == self.sides[i] {
                self.change(asked, MemberChange::AddLearner(peer));
            }
        } else if leads {
            self.choose_voters(i, &members);
        }
    }

    /// Does a host that this one has heard of reach a leader with a majority?
    fn others_go_on(&self, i: usize) -> bool {
        let led_by = |j: usize, leader: MemberId| {
            let running = self.members[j].running.as_ref();
            self.sides[j] == self.sides[i]
                && running.is_some_and(|it| it.replica.core.leader() == Some(leader))
        };
        let leads = |(l, leader): (usize, &Member)| {
            let Some(running) = leader.running.as_ref().filter(|it| it.replica.core.leads()) else {
                return false;
            };
            let voters = &running.machine.read().membership.voters;
            let members = self.members.iter().enumerate();
            let led = members.filter(|(j, _)| led_by(*j, leader.peer.id));
            let led: Vec<&Peer> = led.map(|(_, member)| &member.peer).collect();
            let remembered = &self.members[i].remembered;
            let votes = led.iter().filter(|peer| voters.contains(&peer.id.get()));
            l != i
                && led.iter().any(|peer| remembered.contains(&peer.addr))
                && votes.count() > voters.len() / 2
        };
        self.members.iter().enumerate().any(leads)
    }

    pub(super) fn next_change(&self, members: &[Participant]) -> Option<VoterChange> {
        let host = |member: &Member| Candidate {
            addr: member.peer.addr.clone(),
            zone: None,
            silent: member.running.is_none().then_some(Duration::ZERO),
            is_draining: false,
        };
        let hosts: Vec<_> = self.members.iter().map(host).collect();
        next_change(&hosts, members)
    }

    fn choose_voters(&mut self, leader: usize, members: &[Participant]) {
        let change = match self.next_change(members) {
            None => return,
            Some(VoterChange::Invite(addr)) => {
                let leads_at = self.members[leader].peer.addr.clone();
                let is_invited = |m: &&mut Member| m.peer.addr == addr;
                let invited = self.members.iter_mut().find(is_invited);
                let invited = invited.expect("hosts are members");
                invited.is_invited = true;
                invited.remembered.insert(leads_at);
                return;
            }
            Some(VoterChange::Promote(id)) => MemberChange::Promote(id),
            Some(VoterChange::Remove(id)) => MemberChange::Remove(id),
        };
        self.changed_at = self.now;
        self.change(leader, change);
    }

    /// An empty disk, and with it another member.
    fn replace_disk(&mut self, i: usize) {
        self.crash(i);
        self.members[i].disk = Disk::new();
        self.members[i].peer.id = MemberId::new(self.random.random()).unwrap();
    }

    /// A member stops and its disk is replaced by an empty one.
    pub(super) fn wipe_someone(&mut self) {
        // The loss of a second disk before the first is made up for loses data, and without a majority that remembers there is
        // nobody to make up for it.
        let has_three = |m: &Member| {
            m.running
                .as_ref()
                .is_none_or(|r| !(1..3).contains(&r.machine.read().membership.voters.len()))
        };
        let leader = self
            .members
            .iter()
            .filter_map(|m| m.running.as_ref())
            .find(|r| r.replica.core.leads());
        let is_safe = leader.is_some_and(|leader| {
            let (copies, voters) =
                self.copies(leader.replica.core.committed(), &leader.machine.read());
            copies == voters
        });
        if self.wiped.is_some()
            || self.now < self.changed_at + CHANGE_TIME
            || !is_safe
            || !self.members.iter().all(has_three)
        {
            return;
        }
        let i = self.random.random_range(0..MEMBERS);
        self.wiped = Some(self.members[i].peer.id);
        self.replace_disk(i);
    }
}
