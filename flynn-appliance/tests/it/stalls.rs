//! Members whose store or server is slow, in paused time.

mod disks;
mod founder;
mod server;
mod store;
mod without_sync;

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use flynn_appliance::{
    Member, Settings, Status,
    cluster::{MAX_DETACHED, Role, Writes},
    fail_over,
};
use flynn_discovery::{Registry, ServiceName};
use tokio::time::{Instant, sleep, timeout};

use self::{server::Server, store::Store};
use crate::postgres::reaches;

#[tokio::test(start_paused = true)]
async fn a_member_gets_a_lease_from_a_store_that_takes_a_second_for_each_answer() {
    let store = Store::new();
    store.delay_ms.store(1000, SeqCst);
    let member = start(&store, settings().singleton(), &Server::new(1, None));
    reaches(&member, "its role", leads_alone).await;
}

#[tokio::test(start_paused = true)]
async fn a_primary_that_nobody_can_replace_outlives_a_stall_of_the_store() {
    let (store, server) = (Store::new(), Server::new(1, None));
    let member = start(&store, settings().singleton(), &server);
    reaches(&member, "its role", leads_alone).await;
    store.stall().await;
    sleep(MAX_DETACHED).await;
    assert_eq!(server.stops.load(SeqCst), 0);
    let leader = Registry::new(store).leader(&service()).await.unwrap();
    assert_eq!(leader.unwrap().id, server.id);
}

#[tokio::test(start_paused = true)]
async fn a_sync_keeps_its_place_while_its_primary_recovers() {
    let (store, primary) = (Store::new(), Server::new(1, None));
    let first = start(&store, settings().singleton(), &primary);
    reaches(&first, "its role", leads_alone).await;
    let sync = Server::new(2, Some(Arc::clone(&primary)));
    let second = start(&store, settings(), &sync);
    let has_sync = |status: &Status| status.state.as_ref().is_some_and(|it| it.sync.is_some());
    reaches(&second, "a sync", has_sync).await;
    let state = second.status().borrow().state.clone();

    primary.recovery_s.store(MAX_DETACHED.as_secs() * 2, SeqCst);
    store.stall().await;
    assert!(primary.stops.load(SeqCst) > 0, "it could be replaced");
    sleep(MAX_DETACHED * 6).await;
    assert_eq!(second.status().borrow().state, state);
}

#[tokio::test(start_paused = true)]
async fn a_primary_that_hangs_when_it_chooses_a_sync_is_started_anew() {
    let (store, primary) = (Store::new(), Server::new(1, None));
    let first = start(&store, settings().singleton(), &primary);
    reaches(&first, "its role", leads_alone).await;
    primary.hangs.store(true, SeqCst);
    let _second = start(&store, settings(), &Server::new(2, Some(primary)));
    sleep(Duration::from_secs(90)).await;
    let state = first.status().borrow().state.clone();
    assert!(state.unwrap().sync.is_some());
}

/// A primary, its sync and a third member, with their servers.
async fn three(store: &Arc<Store>) -> Vec<(Member, Arc<Server>)> {
    let primary = Server::new(1, None);
    let first = start(store, settings().singleton(), &primary);
    reaches(&first, "its role", leads_alone).await;
    let mut all = vec![(first, Arc::clone(&primary))];
    for number in [2, 3] {
        let server = Server::new(number, Some(Arc::clone(&primary)));
        let member = start(store, settings(), &server);
        let has_joined = |status: &Status| {
            let mut state = status.state.iter();
            state.any(|it| it.sync.is_some() && it.chain().count() == usize::from(number))
        };
        reaches(&member, "its place", has_joined).await;
        all.push((member, server));
    }
    all
}

/// Three members, whose primary has just begun a crash recovery of 20 s.
async fn recovering(store: &Arc<Store>) -> Vec<(Member, Arc<Server>)> {
    let all = three(store).await;
    all[0].1.recovery_s.store(20, SeqCst);
    store.stall().await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(all[0].1.stops.swap(0, SeqCst), 1);
    all
}

#[tokio::test(start_paused = true)]
async fn a_primary_finishes_its_recovery_although_it_loses_its_lease_meanwhile() {
    let store = Store::new();
    let all = recovering(&store).await;
    store.stall().await;
    sleep(Duration::from_secs(15)).await;
    assert_eq!(all[0].1.stops.load(SeqCst), 0);
    let leader = Registry::new(store).leader(&service()).await.unwrap();
    assert_eq!(leader.unwrap().id, all[0].1.id);
}

#[tokio::test(start_paused = true)]
async fn a_primary_without_a_lease_is_stopped_when_it_has_recovered() {
    let store = Store::new();
    let all = recovering(&store).await;
    store.delay_ms.store(60_000, SeqCst);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(all[0].1.stops.load(SeqCst), 0);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(all[0].1.stops.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn a_primary_that_was_replaced_during_its_recovery_is_stopped() {
    let store = Store::new();
    let mut servers = Vec::new();
    for (member, server) in three(&store).await.into_iter().rev() {
        member.shutdown().await;
        servers.insert(0, server);
    }
    let (connection, primary) = (store.connection(), &servers[0]);
    primary.recovery_s.store(600, SeqCst);
    primary.stops.store(0, SeqCst);
    let _first = start(&connection, settings(), primary);
    sleep(Duration::from_secs(1)).await;
    let [sync, _copy] = [1, 2].map(|it| start(&store, settings(), &servers[it]));

    connection.delay_ms.store(3000, SeqCst);
    let has_taken_over = |status: &Status| matches!(status.role, Some(Role::Lead(_)));
    reaches(&sync, "the lead", has_taken_over).await;
    assert_eq!(primary.stops.load(SeqCst), 0);
    connection.delay_ms.store(0, SeqCst);
    sleep(MAX_DETACHED).await;
    assert_eq!(primary.stops.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn stalled_copies_do_not_count() {
    let store = Store::new();
    let all = three(&store).await;
    reaches(&all[0].0, "two copies", |it| it.copies() == 2).await;
    all[2].1.is_stalled.store(true, SeqCst);
    reaches(&all[0].0, "one copy", |it| it.copies() == 1).await;
    all[1].1.is_stalled.store(true, SeqCst);
    reaches(&all[0].0, "no copy", |it| it.copies() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn clients_are_not_sent_to_a_former_primary_that_cannot_join() {
    let store = Store::new();
    let mut all = three(&store).await;
    let (first, primary) = all.remove(0);
    first.shutdown().await;
    let has_taken_over = |status: &Status| matches!(status.role, Some(Role::Lead(_)));
    reaches(&all[0].0, "the lead", has_taken_over).await;
    let _first = start(&store, settings(), &primary);
    let registry = Registry::new(store);
    for role in ["joining", "waiting"] {
        sleep(Duration::from_secs(5)).await;
        let leader = registry.leader(&service()).await.unwrap();
        assert_ne!(leader.map(|it| it.id), Some(primary.id.clone()), "{role}");
        while let Some((member, _)) = all.pop() {
            member.shutdown().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_primary_that_returns_last_after_a_stall_of_the_store_is_not_replaced() {
    let store = Store::new();
    let all = three(&store).await;
    let [(_, primary), (sync, _), _] = &all[..] else {
        unreachable!()
    };
    let state = sync.status().borrow().state.clone();
    primary.stop_s.store(5, SeqCst);
    store.stall().await;
    sleep(MAX_DETACHED * 3).await;
    assert_eq!(sync.status().borrow().state, state);
}

#[tokio::test(start_paused = true)]
async fn a_fail_over_that_is_requested_after_a_stall_of_the_store_takes_place() {
    let store = Store::new();
    let all = three(&store).await;
    let (sync, server) = &all[1];
    store.stall().await;
    sleep(Duration::from_secs(3)).await;
    // The servers of these tests never give a new primary a sync, so the request itself ends with an error.
    let _ = fail_over(&*store, &service()).await;
    let state = sync.status().borrow().state.clone();
    assert_eq!(state.unwrap().primary, server.id);
}

#[tokio::test(start_paused = true)]
async fn a_sync_that_cannot_lead_does_not_take_over_after_a_stall_of_the_store() {
    let store = Store::new();
    let mut all = three(&store).await;
    all[1].1.is_stalled.store(true, SeqCst);
    sleep(Duration::from_secs(2)).await;
    let (first, primary) = all.remove(0);
    first.shutdown().await;
    store.stall().await;
    sleep(MAX_DETACHED * 3).await;
    let state = all[0].0.status().borrow().state.clone();
    assert_eq!(state.unwrap().primary, primary.id);
}

#[tokio::test(start_paused = true)]
async fn a_sync_that_loses_its_lease_again_and_again_still_replaces_a_dead_primary() {
    let store = Store::new();
    let mut all = three(&store).await;
    let (first, _) = all.remove(0);
    tokio::join!(store.stall(), async {
        sleep(Duration::from_secs(1)).await;
        first.shutdown().await;
    });
    for _ in 0..5 {
        sleep(Duration::from_secs(4)).await;
        store.stall().await;
    }
    let (sync, server) = &all[0];
    let state = sync.status().borrow().state.clone();
    assert_eq!(state.unwrap().primary, server.id);
}

/// As when the server before it still holds the port.
#[tokio::test(start_paused = true)]
async fn a_copy_is_copied_anew_only_when_its_crashes_go_on() {
    let store = Store::new();
    let all = three(&store).await;
    let (primary, copy) = (&all[0].0, &all[2].1);
    for _ in 0..3 {
        copy.crashes.store(true, SeqCst);
        sleep(MAX_DETACHED / 2).await;
        copy.crashes.store(false, SeqCst);
        sleep(MAX_DETACHED).await;
    }
    assert_eq!(copy.new_copies.load(SeqCst), 0);

    copy.crashes.store(true, SeqCst);
    sleep(MAX_DETACHED * 3).await;
    assert_eq!(copy.new_copies.load(SeqCst), 1);
    assert!(
        primary
            .status()
            .borrow()
            .state
            .as_ref()
            .unwrap()
            .sync
            .is_some()
    );
}

#[tokio::test(start_paused = true)]
async fn new_data_that_cure_no_crash_are_fetched_less_and_less_often() {
    let store = Store::new();
    let all = three(&store).await;
    let copy = &all[2].1;
    copy.is_incurable.store(true, SeqCst);
    copy.crashes.store(true, SeqCst);
    sleep(Duration::from_secs(600)).await;
    let copies = copy.new_copies.load(SeqCst);
    assert!((2..=6).contains(&copies), "{copies} in ten minutes");
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_crashes_on_a_full_disk_keeps_its_data() {
    let store = Store::new();
    let all = three(&store).await;
    let copy = &all[2].1;
    copy.is_full.store(true, SeqCst);
    copy.crashes.store(true, SeqCst);
    sleep(MAX_DETACHED * 3).await;
    assert_eq!(copy.new_copies.load(SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn no_member_gives_up_its_data_while_all_disks_are_full() {
    let store = Store::new();
    let all = three(&store).await;
    let server = Server::new(4, Some(Arc::clone(&all[0].1)));
    for full in all.iter().rev().map(|it| &it.1).chain([&server]) {
        full.is_full.store(true, SeqCst);
        sleep(Duration::from_secs(5)).await;
    }
    let _joiner = start(&store, settings(), &server);
    sleep(MAX_DETACHED * 10).await;
    assert_eq!(server.new_copies.load(SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn a_join_that_fails_only_for_a_moment_keeps_its_data() {
    let store = Store::new();
    let all = three(&store).await;
    let server = Server::new(4, Some(Arc::clone(&all[0].1)));
    server.is_full.store(true, SeqCst);
    let _joiner = start(&store, settings(), &server);
    sleep(MAX_DETACHED * 9 / 10).await;
    server.is_full.store(false, SeqCst);
    reaches(&all[0].0, "three copies", |it| it.copies() == 3).await;
    assert_eq!(server.new_copies.load(SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn a_failed_copy_is_tried_less_and_less_often_until_the_cluster_changes() {
    let store = Store::new();
    let mut all = three(&store).await;
    let server = Server::new(4, Some(Arc::clone(&all[0].1)));
    server.is_full.store(true, SeqCst);
    let _joiner = start(&store, settings(), &server);
    sleep(MAX_DETACHED + Duration::from_secs(2)).await;
    assert!(server.new_copies.load(SeqCst) > 0, "it gave up no data");
    sleep(Duration::from_secs(300)).await;
    let copies = server.new_copies.load(SeqCst);
    assert!((5..=30).contains(&copies), "{copies} in five minutes");

    server.is_full.store(false, SeqCst);
    all.remove(2).0.shutdown().await;
    sleep(Duration::from_secs(2)).await;
    let state = all[0].0.status().borrow().state.clone();
    assert!(state.unwrap().asyncs.contains(&server.id));
}

#[tokio::test(start_paused = true)]
async fn a_copy_whose_server_hangs_is_started_anew() {
    let store = Store::new();
    let all = three(&store).await;
    let (primary, copy) = (&all[0].0, &all[2].1);
    copy.hangs.store(true, SeqCst);
    sleep(MAX_DETACHED * 3).await;
    assert_eq!(copy.stops.load(SeqCst), 1);
    assert_eq!(primary.status().borrow().copies(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_copy_whose_server_hangs_is_started_anew_also_after_a_change_of_its_upstream() {
    let store = Store::new();
    let mut all = three(&store).await;
    all[2].1.hangs.store(true, SeqCst);
    sleep(MAX_DETACHED / 2).await;
    all.remove(1).0.shutdown().await;
    sleep(MAX_DETACHED * 3).await;
    assert_eq!(all[1].1.stops.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_hangs_while_it_changes_its_upstream_is_started_anew() {
    let store = Store::new();
    let mut all = three(&store).await;
    all[2].1.hangs_in_follow.store(true, SeqCst);
    all[2].1.hangs.store(true, SeqCst);
    all.remove(1).0.shutdown().await;
    sleep(MAX_DETACHED * 3).await;
    assert_eq!(all[1].1.stops.load(SeqCst), 1);
}

/// MariaDB first applies all that it has received.
#[tokio::test(start_paused = true)]
async fn a_copy_that_answers_may_take_any_time_to_change_its_upstream() {
    let store = Store::new();
    let mut all = three(&store).await;
    all[2].1.hangs_in_follow.store(true, SeqCst);
    all.remove(1).0.shutdown().await;
    sleep(Duration::from_secs(600)).await;
    assert_eq!(all[1].1.stops.load(SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn a_sync_whose_server_hangs_takes_over_only_after_its_restart() {
    let store = Store::new();
    let mut all = three(&store).await;
    all[1].1.hangs.store(true, SeqCst);
    sleep(MAX_DETACHED / 2).await;
    all.remove(0).0.shutdown().await;
    let (sync, server) = &all[0];
    let leads = || sync.status().borrow().state.as_ref().unwrap().primary == server.id;
    sleep(MAX_DETACHED / 2).await;
    assert!(!leads());
    // Each event of the primary's end is followed by a poll that times out.
    sleep(MAX_DETACHED * 3).await;
    assert!(leads());
    assert_eq!(server.stops.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn a_sync_that_has_stalled_since_its_last_answer_does_not_take_over() {
    let store = Store::new();
    let mut all = three(&store).await;
    let (first, primary) = all.remove(0);
    all[0].1.is_stalled.store(true, SeqCst);
    first.shutdown().await;
    sleep(MAX_DETACHED).await;
    let state = all[0].0.status().borrow().state.clone();
    assert_eq!(state.unwrap().primary, primary.id);
}

#[tokio::test(start_paused = true)]
async fn a_sync_that_starts_slowly_replaces_a_primary_that_keeps_crashing() {
    let store = Store::new();
    let mut all = three(&store).await;
    let ((first, primary), (second, server)) = (all.remove(0), all.remove(0));
    second.shutdown().await;
    first.shutdown().await;
    server.recovery_s.store(5, SeqCst);
    let sync = start(&store, settings(), &server);
    primary.recovery_s.store(60, SeqCst);
    for _ in 0..10 {
        sleep(Duration::from_millis(500)).await;
        let first = start(&store, settings(), &primary);
        sleep(Duration::from_secs(1)).await;
        first.shutdown().await;
    }
    let state = sync.status().borrow().state.clone();
    assert_eq!(state.unwrap().primary, server.id);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_ends_while_its_member_waits_counts_as_down() {
    let store = Store::new();
    let mut all = three(&store).await;
    let (sync, server) = all.remove(1);
    while let Some((member, _)) = all.pop() {
        member.shutdown().await;
    }
    reaches(&sync, "its role", |it| it.role == Some(Role::Wait)).await;
    server.crashes.store(true, SeqCst);
    let is_down = |it: &Status| it.peers.iter().any(|peer| !peer.is_online);
    reaches(&sync, "the end of its server", is_down).await;
}

/// As on a disk that hangs.
#[tokio::test(start_paused = true)]
async fn a_primary_whose_server_cannot_be_stopped_is_replaced() {
    let store = Store::new();
    let all = three(&store).await;
    let [(_, primary), (sync, server), _] = &all[..] else {
        unreachable!()
    };
    primary.stop_s.store(60, SeqCst);
    primary.crashes.store(true, SeqCst);
    sleep(MAX_DETACHED * 2).await;
    let state = sync.status().borrow().state.clone();
    assert_eq!(state.unwrap().primary, server.id);
    let leader = Registry::new(store).leader(&service()).await.unwrap();
    assert_ne!(leader.map(|it| it.id), Some(primary.id.clone()));
}

#[tokio::test(start_paused = true)]
async fn a_primary_whose_clean_stop_hangs_is_replaced() {
    for is_shut_down in [false, true] {
        let store = Store::new();
        let mut all = three(&store).await;
        let (first, primary) = all.remove(0);
        reaches(&first, "two copies", |it| it.copies() == 2).await;
        primary.stop_s.store(60, SeqCst);
        if is_shut_down {
            let _ = timeout(MAX_DETACHED * 2, first.shutdown()).await;
        } else {
            let _ = fail_over(&*store, &service()).await;
        }
        let (sync, server) = &all[0];
        let state = sync.status().borrow().state.clone();
        assert_eq!(state.unwrap().primary, server.id, "{is_shut_down}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_sync_whose_server_is_down_is_reported_as_missing() {
    let store = Store::new();
    let mut all = three(&store).await;
    reaches(&all[0].0, "a sync", |it| !it.lacks_sync()).await;
    let (second, server) = all.remove(1);
    second.shutdown().await;
    server.hangs.store(true, SeqCst);
    let _second = start(&store, settings(), &server);
    sleep(MAX_DETACHED / 2).await;
    let status = Status::read(&*store, &service()).await.unwrap();
    assert_eq!(status.peers.len(), 3);
    assert!(status.lacks_sync());
}

/// As Redis during one long command.
#[tokio::test(start_paused = true)]
async fn a_primary_is_stopped_only_when_its_silence_goes_on() {
    let (store, alone) = (Store::new(), Server::new(1, None));
    let member = start(&store, settings().singleton(), &alone);
    reaches(&member, "its role", leads_alone).await;
    let all = three(&Store::new()).await;
    for (server, busy_ms, stops) in [
        (&all[0].1, 3500, 0),
        (&all[0].1, 7000, 1),
        // No sync could take over.
        (&alone, 25_000, 0),
        (&alone, 40_000, 1),
    ] {
        sleep(MAX_DETACHED / 2).await;
        server.is_busy.store(true, SeqCst);
        sleep(Duration::from_millis(busy_ms)).await;
        server.is_busy.store(false, SeqCst);
        let stopped = server.stops.load(SeqCst).min(1);
        assert_eq!(stopped, stops, "after {busy_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_joining_member_keeps_its_data_while_its_upstream_starts() {
    let store = Store::new();
    let mut all = three(&store).await;
    let (third, upstream) = all.remove(2);
    third.shutdown().await;
    upstream.hangs.store(true, SeqCst);
    let _third = start(&store, settings(), &upstream);
    let server = Server::new(4, Some(Arc::clone(&upstream)));
    let joiner = start(&store, settings(), &server);
    sleep(MAX_DETACHED * 2).await;

    upstream.hangs.store(false, SeqCst);
    reaches(&joiner, "its upstream", |it| it.copies() == 2).await;
    upstream.up_since.send_replace(Some(Instant::now()));
    reaches(&joiner, "its place", |it| it.copies() == 3).await;
    assert_eq!(server.new_copies.load(SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn an_empty_member_founds_no_cluster_beside_one_that_got_its_data_after_its_start() {
    let (store, primary) = (Store::new(), Server::new(1, None));
    let first = start(&store, settings().singleton(), &primary);
    reaches(&first, "its role", leads_alone).await;
    Status::forget(&*store, &service()).await.unwrap();
    let _empty = start(&store, settings(), &Server::new(2, None));
    // The primary registers again, so the empty member is the oldest.
    primary.crashes.store(true, SeqCst);
    sleep(MAX_DETACHED / 2).await;
    primary.crashes.store(false, SeqCst);
    sleep(MAX_DETACHED).await;
    let status = Status::read(&*store, &service()).await.unwrap();
    assert_eq!((status.state, status.peers.len()), (None, 2));
}

#[tokio::test(start_paused = true)]
async fn a_long_copy_goes_on_when_its_upstream_leaves() {
    let store = Store::new();
    let mut all = three(&store).await;
    let server = Server::new(4, Some(Arc::clone(&all[0].1)));
    server.copy_s.store(100, SeqCst);
    let joiner = start(&store, settings(), &server);
    sleep(Duration::from_secs(90)).await;
    all.remove(2).0.shutdown().await;
    sleep(Duration::from_secs(15)).await;
    let state = joiner.status().borrow().state.clone();
    assert!(state.unwrap().asyncs.contains(&server.id));
}

#[tokio::test(start_paused = true)]
async fn a_long_copy_outlives_stalls_of_the_store() {
    let (store, primary) = (Store::new(), Server::new(1, None));
    let first = start(&store, settings().singleton(), &primary);
    reaches(&first, "its role", leads_alone).await;
    let server = Server::new(2, Some(primary));
    server.copy_s.store(100, SeqCst);
    let _joiner = start(&store, settings(), &server);
    for _ in 0..3 {
        sleep(Duration::from_secs(25)).await;
        store.stall().await;
    }
    sleep(Duration::from_secs(25)).await;
    let state = first.status().borrow().state.clone();
    assert_eq!(state.unwrap().sync, Some(server.id.clone()));
}

/// A copy may never notice that the primary's machine has lost its power.
#[tokio::test(start_paused = true)]
async fn a_copy_begins_anew_when_its_primary_has_restarted() {
    for is_seen in [true, false] {
        let (store, primary) = (Store::new(), Server::new(1, None));
        let first = start(&store, settings().singleton(), &primary);
        reaches(&first, "its role", leads_alone).await;
        let (connection, server) = (
            store.connection(),
            Server::new(2, Some(Arc::clone(&primary))),
        );
        server.copy_s.store(1_000_000, SeqCst);
        let _joiner = start(&connection, settings(), &server);
        sleep(MAX_DETACHED).await;
        server.copy_s.store(0, SeqCst);
        if !is_seen {
            connection.delay_ms.store(3000, SeqCst);
            sleep(MAX_DETACHED).await;
        }
        first.shutdown().await;
        primary.recovery_s.store(1, SeqCst);
        let first = start(&store, settings(), &primary);
        if !is_seen {
            sleep(MAX_DETACHED * 3).await;
            connection.delay_ms.store(0, SeqCst);
        }
        sleep(MAX_DETACHED).await;
        let state = first.status().borrow().state.clone();
        assert!(state.unwrap().sync.is_some(), "{is_seen}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_primary_is_stopped_if_it_loses_its_lease_while_it_names_a_sync() {
    let (store, primary) = (Store::new(), Server::new(1, None));
    let first = start(&store, settings().singleton(), &primary);
    reaches(&first, "its role", leads_alone).await;
    let server = Server::new(2, Some(Arc::clone(&primary)));
    // A further write of the copy in the same moment would let the primary name it before the store stalls.
    let slower = store.connection();
    slower.delay_ms.store(10, SeqCst);
    let _second = start(&slower, settings(), &server);
    let refuses = |it: &Status| it.role == Some(Role::Lead(Writes::Refused));
    reaches(&first, "a successor", refuses).await;
    store.stall().await;
    assert_eq!(primary.stops.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn a_joining_member_keeps_its_data_while_its_server_is_slow() {
    for (busy_s, new_copies) in [(25, 0), (60, 1)] {
        let store = Store::new();
        let all = three(&store).await;
        // Its first answer is that it is not attached yet.
        all[0].1.up_since.send_replace(Some(Instant::now()));
        let server = Server::new(4, Some(Arc::clone(&all[0].1)));
        let _joiner = start(&store, settings(), &server);
        sleep(Duration::from_millis(500)).await;
        server.is_busy.store(true, SeqCst);
        sleep(Duration::from_secs(busy_s)).await;
        server.is_busy.store(false, SeqCst);
        reaches(&all[0].0, "three copies", |it| it.copies() == 3).await;
        assert_eq!(server.new_copies.load(SeqCst), new_copies, "{busy_s} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_joining_member_whose_server_hangs_is_started_anew_when_its_upstream_changes() {
    let store = Store::new();
    let mut all = three(&store).await;
    all[0].1.up_since.send_replace(Some(Instant::now()));
    let server = Server::new(4, Some(Arc::clone(&all[0].1)));
    let _joiner = start(&store, settings(), &server);
    sleep(Duration::from_millis(500)).await;
    server.hangs.store(true, SeqCst);
    sleep(MAX_DETACHED / 2).await;
    all.remove(2).0.shutdown().await;
    sleep(MAX_DETACHED * 2).await;
    assert_eq!(server.stops.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn a_primary_whose_server_ends_without_a_lease_counts_as_stopped() {
    let (store, server) = (Store::new(), Server::new(1, None));
    let member = start(&store, settings().singleton(), &server);
    reaches(&member, "its server", |it| {
        it.peers.iter().any(|it| it.is_online)
    })
    .await;
    store.delay_ms.store(3000, SeqCst);
    sleep(Duration::from_secs(3)).await;
    server.ends.notify_waiters();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(server.stops.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn each_new_copy_gets_more_time_to_attach() {
    let store = Store::new();
    let all = three(&store).await;
    let server = Server::new(4, Some(Server::new(5, None)));
    let _joiner = start(&store, settings(), &server);
    sleep(Duration::from_secs(300)).await;
    assert_eq!(server.new_copies.load(SeqCst), 4);
    drop(all);
}

fn service() -> ServiceName {
    ServiceName::parse("db").unwrap()
}

fn settings() -> Settings {
    Settings::new(service())
}

fn start(store: &Arc<Store>, settings: Settings, server: &Arc<Server>) -> Member {
    Member::start(Arc::clone(store) as _, settings, Arc::clone(server) as _).unwrap()
}

fn leads_alone(status: &Status) -> bool {
    status.role == Some(Role::Lead(Writes::Alone))
}
