//! Members that come, rise, fall and go.

use std::time::Duration;

use flynn_discovery::{
    Error,
    backend::{
        Backend, Prefix, Revision, WatchEvent,
        raft::{
            ChannelNetwork, Member, MemberRole, MemoryLog, Peer, RaftBackend, RaftConfig, RaftRole,
        },
    },
};
use futures::StreamExt;

use super::cluster::{Cluster, DEADLINE, key, put, within};

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_gets_a_snapshot_then_a_vote_and_the_cluster_can_lose_a_founder() {
    let mut cluster = Cluster::start(3).await;
    for i in 0..20 {
        let put = put(cluster.any(), i);
        put.await.unwrap();
    }
    let joined = cluster.start_stranger().await;
    let peer = joined.peer();
    // Asked at a member that does not lead, to have the change forwarded.
    let leader = cluster.leader_index().await;
    let asked = cluster.member((leader + 1) % 3);
    within("the learner", asked.add_learner(peer.clone()))
        .await
        .unwrap();
    let mut status = joined.watch_status();
    let is_in = status.wait_for(|s| s.role == RaftRole::Learner && s.members.len() == 4);
    within("the learner's snapshot", is_in).await.unwrap();
    let entry = within("a read at the learner", joined.get(&key(7))).await;
    assert!(entry.unwrap().is_some());

    within("the promotion", asked.promote(peer.id))
        .await
        .unwrap();
    let role = |members: &[Member]| members.iter().find(|m| m.id == peer.id).map(|m| m.role);
    assert_eq!(role(&asked.status().members), Some(MemberRole::Voter));

    // Also when it is the leader that goes.
    let founder = cluster.member(leader).member();
    within("the removal", asked.remove(founder)).await.unwrap();
    let mut status = cluster.member(leader).watch_status();
    within("word of the removal", status.wait_for(|s| s.is_removed))
        .await
        .unwrap();
    cluster.kill(leader).await;
    // It is told again if it comes back.
    cluster.start_member(leader).await;
    let back = cluster.member(leader);
    // On a busy machine, the first wait can end before it has reached another member.
    let ask = || back.wait_for_leader(Duration::from_secs(3));
    let mut error = within("a word", ask()).await.unwrap_err();
    for _ in 0..10 {
        if !error.to_string().contains("was removed") {
            error = within("a word", ask()).await.unwrap_err();
        }
    }
    assert!(error.to_string().contains("was removed"), "{error}");
    cluster.kill(leader).await;
    let put = put(&joined, 99);
    within("a write at the new member", put).await.unwrap();
    assert_eq!(joined.status().members.len(), 3);

    within("the demotion", joined.demote(peer.id))
        .await
        .unwrap();
    assert_eq!(role(&joined.status().members), Some(MemberRole::Learner));
    joined.shutdown().await.unwrap();
    cluster.kill_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_that_make_no_sense_are_refused_with_the_reason() {
    let cluster = Cluster::start(1).await;
    let member = cluster.any();
    let stranger = cluster.start_stranger().await.peer();
    for (error, word) in [
        (member.promote(stranger.id).await, "not a member"),
        (member.remove(member.member()).await, "last voter"),
        (member.demote(member.member()).await, "last voter"),
    ] {
        let error = error.unwrap_err();
        assert!(matches!(error, Error::Invalid { .. }), "{error}");
        assert!(error.to_string().contains(word), "{error}");
    }
    // Removing what is gone succeeds.
    member.remove(stranger.id).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_stays_while_the_others_could_not_elect_a_leader_without_it() {
    let mut cluster = Cluster::start(3).await;
    let dead = (cluster.leader_index().await + 1) % 3;
    let Peer { id, addr } = cluster.voters[dead].clone();
    cluster.kill(dead).await;
    // Also the leader, which hands over first, and a voter that is asked itself.
    for i in (0..3).filter(|i| *i != dead) {
        let member = cluster.member(i);
        for refused in [
            within("the demotion", member.demote(member.member())).await,
            within("the removal", cluster.any().remove(member.member())).await,
        ] {
            let error = refused.unwrap_err();
            assert!(matches!(error, Error::Invalid { .. }), "{error}");
            assert!(error.to_string().contains(&addr), "{error}");
        }
    }
    within("a write", put(cluster.any(), 1)).await.unwrap();
    // Without the dead one, either of the two can go.
    cluster.any().remove(id).await.unwrap();
    let last = cluster.member((dead + 1) % 3);
    last.demote(cluster.member((dead + 2) % 3).member())
        .await
        .unwrap();
    within("a write", put(last, 2)).await.unwrap();
    cluster.kill_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lagged_behind_the_log_gets_a_snapshot_and_its_watchers_a_reset() {
    let mut cluster = Cluster::with(3, |config| config.with_max_log(50, 1 << 20)).await;
    let lagging = (cluster.leader_index().await + 1) % 3;
    let id = cluster.member(lagging).member();
    cluster.kill(lagging).await;
    for i in 0..500 {
        let put = put(cluster.any(), i);
        put.await.unwrap();
    }
    cluster.start_member(lagging).await;
    let member = cluster.member(lagging);
    assert_eq!(member.member(), id);
    let mut watch = member.watch(&Prefix::parse("k/").unwrap());
    within("all keys at the lagging member", async {
        loop {
            match watch.next().await.unwrap().unwrap() {
                WatchEvent::Reset { entries, .. } if entries.len() == 500 => return,
                WatchEvent::Reset { .. } => {}
                event => panic!("the log behind the snapshot is not replayed: {event:?}"),
            }
        }
    })
    .await;
    let put = put(member, 500);
    within("a write", put).await.unwrap();
    // What it got is on its disk.
    cluster.kill_all().await;
    cluster.start_all().await;
    for member in cluster.members() {
        assert!(member.get(&key(499)).await.unwrap().is_some());
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_can_move_between_two_runs() {
    let mut cluster = Cluster::start(3).await;
    for i in 0..3 {
        cluster.kill(i).await;
        cluster.voters[i].addr = cluster.new_addr().await;
        cluster.start_member(i).await;
        let moved = cluster.member(i);
        within("a leader", moved.wait_for_leader(DEADLINE))
            .await
            .unwrap();
        within("a write", put(moved, i)).await.unwrap();
        let mut status = cluster.member((i + 1) % 3).watch_status();
        let addr = &cluster.voters[i].addr;
        let is_known =
            status.wait_for(|s| s.leader.is_some() && s.members.iter().any(|it| it.addr == *addr));
        within("its new address", is_known).await.unwrap();
    }
    cluster.kill_all().await;
    cluster.start_all().await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_moves_to_the_address_of_a_silent_one_does_not_replace_it() {
    let mut cluster = Cluster::start(3).await;
    let (moved, silent) = (cluster.voters[0].id, cluster.voters[1].id);
    cluster.kill(0).await;
    cluster.kill(1).await;
    cluster.voters[0].addr = cluster.voters[1].addr.clone();
    cluster.voters[1].addr = cluster.new_addr().await;
    let mut status = cluster.member(2).watch_status();
    for (i, id) in [(0, moved), (1, silent)] {
        cluster.start_member(i).await;
        within("a write", async {
            while put(cluster.member(i), i).await.is_err() {}
        })
        .await;
        let addr = &cluster.voters[i].addr;
        let has_moved = |it: &Member| it.id == id && it.addr == *addr;
        let is_known = status.wait_for(|s| s.members.iter().any(has_moved));
        let members = within("its address", is_known).await.unwrap().members.len();
        assert_eq!(members, 3);
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_goes_back_in_time_only_when_a_majority_confirms_the_older_state() {
    let network = ChannelNetwork::new();
    let start = |config| RaftBackend::start(config, MemoryLog::new(), network.transport());
    let timeout = Duration::from_millis(200);
    let config = RaftConfig::new("b", "test").with_request_timeout(timeout);
    let behind = start(config).await.unwrap();
    let mut watch = behind.watch_pages(&Prefix::root(), Some(Revision(1000)));
    // Nor is a new watcher told that the store is empty, by a member that has not joined yet.
    let mut new = behind.watch_pages(&Prefix::root(), None);
    let mut both = futures::stream::select(&mut watch, &mut new);
    let early = tokio::time::timeout(4 * timeout, both.next()).await;
    assert!(early.is_err(), "{early:?}");

    // The store really is older than the watch, as after a restore.
    let config = RaftConfig::new("a", "test").founding();
    let leader = start(config).await.unwrap();
    within("a write", put(&leader, 0)).await.unwrap();
    let added = leader.add_learner(behind.peer());
    within("the learner", added).await.unwrap();
    let event = within("a reset", watch.next()).await.unwrap().unwrap();
    assert!(
        matches!(&event, WatchEvent::Reset { entries, .. } if entries.len() == 1),
        "{event:?}"
    );
}
