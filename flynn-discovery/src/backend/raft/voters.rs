//! Who votes: one voter with fewer than three hosts, then three, five from seven hosts on, spread over zones.
//!
//! Call [`next_change`] repeatedly on the leader, and carry out its result.

use std::{collections::BTreeMap, time::Duration};

use super::member::{MAX_VOTERS, Member, MemberId, MemberRole};

/// A host that has a member, or could have one.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "callers make it")]
pub struct Candidate {
    /// `host:port` of its member's transport.
    pub addr: String,
    /// The failure domain it stands in.
    pub zone: Option<String>,
    /// How long nothing was heard of it; `None` while it lives.
    pub silent: Option<Duration>,
    /// Is it being emptied? That alone moves no vote, but of equal voters it loses its seat first.
    pub is_draining: bool,
}

/// One change on the way to the right voters.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::exhaustive_enums, reason = "every change must be carried out")]
pub enum VoterChange {
    /// The host at this address is to start a member, and have it added.
    Invite(String),
    /// This member is to vote.
    Promote(MemberId),
    /// This member is to go.
    Remove(MemberId),
}

/// A voter that is silent for so long is replaced, if a living host can take its place.
pub const REPLACE_AFTER: Duration = Duration::from_secs(60);

/// The next change of the membership, if one is needed. A live majority of voters remains after each change, if there
/// was one before. While too few hosts are there to fill the seats, no living host loses its member.
#[must_use]
pub fn next_change(hosts: &[Candidate], members: &[Member]) -> Option<VoterChange> {
    let member_of = |host: &Candidate| members.iter().find(|member| member.addr == host.addr);
    let host_of = |member: &Member| hosts.iter().find(|host| host.addr == member.addr);
    let is_voter = |member: &Member| member.role == MemberRole::Voter;
    let lives = |member: &Member| host_of(member).is_some_and(|host| host.silent.is_none());
    let wanted = choose(hosts, |host| member_of(host).is_some_and(is_voter));

    let living = || wanted.iter().filter(|host| host.silent.is_none());
    if let Some(host) = living().find(|host| member_of(host).is_none()) {
        return Some(VoterChange::Invite(host.addr.clone()));
    }
    let voters: Vec<&Member> = members.iter().filter(|member| is_voter(member)).collect();
    let living_voters = voters.iter().filter(|voter| lives(voter)).count();
    let learner = living()
        .filter_map(|host| member_of(host))
        .find(|it| !is_voter(it));
    if let Some(learner) = learner
        && voters.len() < MAX_VOTERS
        && is_majority(living_voters + 1, voters.len() + 1)
    {
        return Some(VoterChange::Promote(learner.id));
    }
    let is_wanted = |member: &Member| wanted.iter().any(|host| host.addr == member.addr);
    // A silent host may be starting with an empty store. Its learner and the living voters wait for it: two voters are no
    // worse than three of which one is dead, and one voter would have the only copy.
    let is_short = wanted.len() < seats(hosts);
    // One of two voters can be removed only with its own vote. So a removal would hit a host that is just coming back.
    let stays = |host: &Candidate| host.silent.is_none() || (voters.len() == 2 && !is_lost(host));
    let waits = |member: &Member| {
        is_short && host_of(member).is_some_and(|host| stays(host) || !is_voter(member))
    };
    let unwanted = members.iter().filter(|it| !is_wanted(it) && !waits(it));
    let mut unwanted: Vec<&Member> = unwanted.collect();
    // Learners first, then dead voters, then live ones.
    unwanted.sort_by_key(|member| (is_voter(member), lives(member)));
    let can_go = |member: &&&Member| {
        !is_voter(member)
            || is_majority(living_voters - usize::from(lives(member)), voters.len() - 1)
    };
    let goes = unwanted.iter().find(can_go)?;
    Some(VoterChange::Remove(goes.id))
}

/// The hosts that should vote: spread over the zones, with current voters preferred.
fn choose(hosts: &[Candidate], votes: impl Fn(&Candidate) -> bool) -> Vec<&Candidate> {
    // A lost voter stays until another host can take its place.
    let may_vote = |host: &&Candidate| host.silent.is_none() || votes(host);
    let mut left: Vec<&Candidate> = hosts.iter().filter(may_vote).collect();
    left.sort_by_key(|host| &host.addr);
    let mut zones: BTreeMap<Option<&str>, usize> = BTreeMap::new();
    let mut chosen = Vec::new();
    while chosen.len() < seats(hosts) {
        let rank = |at: &usize| {
            let host = left[*at];
            let in_zone = zones.get(&host.zone.as_deref()).copied().unwrap_or(0);
            (is_lost(host), in_zone, !votes(host), host.is_draining)
        };
        let Some(best) = (0..left.len()).min_by_key(rank) else {
            break;
        };
        let host = left.remove(best);
        *zones.entry(host.zone.as_deref()).or_default() += 1;
        chosen.push(host);
    }
    // An even number of voters tolerates no more failures than one voter fewer.
    if chosen.len().is_multiple_of(2) {
        chosen.pop();
    }
    chosen
}

/// How many of these hosts should vote.
fn seats(hosts: &[Candidate]) -> usize {
    match hosts.len() {
        ..3 => 1,
        3..7 => 3,
        _ => 5,
    }
}

fn is_lost(host: &Candidate) -> bool {
    host.silent.is_some_and(|silent| silent >= REPLACE_AFTER)
}

fn is_majority(part: usize, of: usize) -> bool {
    2 * part > of
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn host(i: usize, zone: u8, silent: Option<u64>) -> Candidate {
        Candidate {
            addr: format!("host{i}:1"),
            zone: (zone > 0).then(|| zone.to_string()),
            silent: silent.map(Duration::from_secs),
            is_draining: false,
        }
    }

    fn member(host: &Candidate, role: MemberRole) -> Member {
        Member {
            id: MemberId::from_name(&host.addr),
            addr: host.addr.clone(),
            role,
        }
    }

    /// Carries a change out.
    fn make(change: &VoterChange, hosts: &[Candidate], members: &mut Vec<Member>) {
        match change {
            VoterChange::Invite(addr) => {
                let host = hosts.iter().find(|host| host.addr == *addr).unwrap();
                members.push(member(host, MemberRole::Learner));
            }
            VoterChange::Promote(id) => {
                let learner = members.iter_mut().find(|member| member.id == *id).unwrap();
                learner.role = MemberRole::Voter;
            }
            VoterChange::Remove(id) => members.retain(|member| member.id != *id),
        }
    }

    fn settle(hosts: &[Candidate], members: &mut Vec<Member>) {
        while let Some(change) = next_change(hosts, members) {
            make(&change, hosts, members);
        }
    }

    fn voters(members: &[Member]) -> Vec<&str> {
        let voters = members.iter().filter(|it| it.role == MemberRole::Voter);
        let mut voters: Vec<_> = voters.map(|it| it.addr.trim_end_matches(":1")).collect();
        voters.sort_unstable();
        voters
    }

    #[test]
    fn voters_grow_with_the_hosts_and_a_dead_one_is_replaced_after_a_while() {
        let mut hosts = vec![host(0, 0, None)];
        let mut members = vec![member(&hosts[0], MemberRole::Voter)];
        for (count, expected) in [(2, 1), (3, 3), (6, 3), (7, 5)] {
            hosts.extend((hosts.len()..count).map(|i| host(i, 0, None)));
            settle(&hosts, &mut members);
            assert_eq!(voters(&members).len(), expected, "{count} hosts");
        }
        hosts[0].silent = Some(REPLACE_AFTER / 2);
        assert_eq!(next_change(&hosts, &members), None);
        hosts[0].silent = Some(REPLACE_AFTER);
        settle(&hosts, &mut members);
        assert_eq!(
            voters(&members),
            ["host1", "host2", "host3", "host4", "host5"]
        );
    }

    #[test]
    fn the_loss_of_a_zone_costs_no_majority_where_that_can_be() {
        let zones = [1, 1, 1, 2, 3].into_iter().enumerate();
        let hosts: Vec<_> = zones.map(|(i, zone)| host(i, zone, None)).collect();
        let voter = |host| member(host, MemberRole::Voter);
        let mut members: Vec<_> = hosts[..3].iter().map(voter).collect();
        settle(&hosts, &mut members);
        assert_eq!(voters(&members), ["host0", "host3", "host4"]);
    }

    #[test]
    fn a_host_that_comes_back_with_an_empty_store_costs_no_other_its_copy() {
        // A host with a damaged store may have been down for any time, and is silent until it has started.
        for silent in [5, 500] {
            let mut hosts = [host(0, 0, None), host(1, 0, None), host(2, 0, Some(silent))];
            let voter = |host| member(host, MemberRole::Voter);
            let mut members: Vec<_> = hosts[..2].iter().map(voter).collect();
            assert_eq!(next_change(&hosts, &members), None, "before it is added");
            members.push(member(&hosts[2], MemberRole::Learner));
            assert_eq!(next_change(&hosts, &members), None, "while it starts");
            hosts[2].silent = None;
            let promote = VoterChange::Promote(members[2].id);
            assert_eq!(next_change(&hosts, &members), Some(promote));
        }
    }

    #[test]
    fn one_voter_remains_when_the_third_host_is_removed() {
        let hosts = [host(0, 0, None), host(1, 0, None)];
        let voter = |host| member(host, MemberRole::Voter);
        let mut members: Vec<_> = hosts.iter().map(voter).collect();
        settle(&hosts, &mut members);
        assert_eq!(voters(&members), ["host0"]);
    }

    #[test]
    fn a_drain_moves_no_vote_but_decides_which_of_two_voters_remains() {
        let mut hosts: Vec<_> = (0..4).map(|i| host(i, 0, None)).collect();
        hosts[0].is_draining = true;
        let voter = |host| member(host, MemberRole::Voter);
        let mut members: Vec<_> = hosts[..3].iter().map(voter).collect();
        assert_eq!(next_change(&hosts, &members), None);
        assert_eq!(next_change(&hosts[..2], &members[..1]), None);
        members.pop();
        settle(&hosts[..2], &mut members);
        assert_eq!(voters(&members), ["host1"]);
    }

    #[test]
    fn the_second_of_two_voters_is_not_removed_for_a_short_silence() {
        // The third voter was removed, and the host that is to replace it is silent, too.
        let mut hosts = [host(0, 0, None), host(1, 0, Some(5)), host(2, 0, Some(5))];
        let voter = |host| member(host, MemberRole::Voter);
        let members: Vec<_> = hosts[..2].iter().map(voter).collect();
        assert_eq!(next_change(&hosts, &members), None);
        hosts[1].silent = Some(REPLACE_AFTER);
        let remove = VoterChange::Remove(members[1].id);
        assert_eq!(next_change(&hosts, &members), Some(remove));
    }

    fn any_state() -> impl Strategy<Value = (Vec<Candidate>, Vec<Member>)> {
        let silent = prop_oneof![3 => Just(None), 1 => Just(Some(5)), 1 => Just(Some(500))];
        let role = prop_oneof![
            Just(None),
            Just(Some(MemberRole::Voter)),
            Just(Some(MemberRole::Learner))
        ];
        // Some members have no host any more.
        let host = (0..4_u8, silent, role, prop::bool::weighted(0.9));
        prop::collection::vec(host, 1..12).prop_map(|states| {
            let (mut hosts, mut members) = (Vec::new(), Vec::new());
            for (i, (zone, silent, role, is_known)) in states.into_iter().enumerate() {
                let host = self::host(i, zone, silent);
                let votes = members
                    .iter()
                    .filter(|it: &&Member| it.role == MemberRole::Voter);
                if let Some(role) = role
                    && (role == MemberRole::Learner || votes.count() < MAX_VOTERS)
                {
                    members.push(member(&host, role));
                }
                if is_known {
                    hosts.push(host);
                }
            }
            (hosts, members)
        })
    }

    proptest! {
        /// From any state the changes come to an end, and none of them takes the majority away.
        #[test]
        fn changes_end_and_leave_a_living_majority((hosts, mut members) in any_state()) {
            let has_majority = |members: &[Member]| {
                let voters: Vec<_> = members.iter().filter(|it| it.role == MemberRole::Voter).collect();
                let lives = |it: &&&Member| hosts.iter().any(|host| host.addr == it.addr && host.silent.is_none());
                is_majority(voters.iter().filter(lives).count(), voters.len())
            };
            let had_majority = has_majority(&members);
            let mut changes = 0;
            while let Some(change) = next_change(&hosts, &members) {
                make(&change, &hosts, &mut members);
                changes += 1;
                prop_assert!(changes < 40, "{change:?} again and again: {members:?}");
                let counts = !matches!(change, VoterChange::Invite(_));
                prop_assert!(!counts || !had_majority || has_majority(&members), "{change:?}");
            }
            if had_majority {
                let living = hosts.iter().filter(|host| host.silent.is_none()).count();
                let wanted = match hosts.len() { ..3 => 1, 3..7 => 3, _ => 5 };
                prop_assert!(voters(&members).len() + 1 >= wanted.min(living), "{members:?}");
                // While voters that keep their seats are silent, the majority may need the others.
                let may_return = |host: &Candidate| host.silent.is_some_and(|it| it < REPLACE_AFTER);
                let waits = hosts.iter().any(may_return);
                prop_assert!(waits || voters(&members).len() <= wanted, "{members:?}");
            }
        }
    }
}
