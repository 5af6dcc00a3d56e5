//! Preemption by schedulers on simulated cells: each test is one story, the last is all of them.

use std::{sync::Arc, time::Duration};

use flynn_sched::{
    Cluster, ClusterState, Group, GroupKind, Namespace, Phase, Placer, SimCluster, Transaction,
    placement::{Filter, HostState, Need},
    quota::Quota,
    scheduler::{BatchScheduler, Budget, ServiceScheduler},
    sim::Behaviour,
    transaction::Change,
};
use futures::executor::block_on;
use proptest::prelude::*;

use crate::fixture::{group, group_id, host, host_id};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

fn cell(seed: u64, hosts: &[(&str, u64)]) -> SimCluster {
    let cell = SimCluster::new(seed);
    for (id, mib) in hosts {
        cell.join(host(id, *mib)).unwrap();
    }
    cell
}

fn service(id: &str, priority: u8, count: u32, mib: u64) -> Group {
    Group {
        priority,
        max_unavailable: Some(count),
        ..group(id, GroupKind::Service { count }, mib)
    }
}

fn run(cell: &SimCluster, time: Duration) {
    cell.run(&mut [&mut ServiceScheduler::new()], time);
}

fn up(state: &ClusterState, id: &str) -> usize {
    let id = group_id(id);
    let jobs = state.jobs_of(&id);
    jobs.filter(|job| job.status.phase == Phase::Up && !job.is_stopping)
        .count()
}

fn blocked(cell: &SimCluster, id: &str) -> String {
    let state = cell.state();
    let status = state.group_status(&group_id(id)).unwrap();
    status.blocked.clone().unwrap()
}

fn is_making_room(state: &ClusterState) -> bool {
    let mut jobs = state.jobs();
    jobs.any(|job| job.evicted.is_some() && !job.status.phase.is_final())
}

#[test]
fn what_is_more_important_gets_room_and_what_went_comes_back() {
    let cell = cell(1, &[("a", 100), ("b", 100)]);
    cell.put_group(service("low", 10, 4, 50));
    run(&cell, SECOND);
    assert_eq!(up(&cell.state(), "low"), 4);
    cell.put_group(service("high", 90, 1, 100));
    run(&cell, 5 * SECOND);
    let state = cell.state();
    assert_eq!(
        (up(&state, "high"), up(&state, "low")),
        (1, 2),
        "{}",
        cell.log()
    );
    assert_eq!(cell.counters().preempted, 2);
    assert!(!is_making_room(&state));
    assert!(blocked(&cell, "low").starts_with("none of 2 hosts has room for it"));
    cell.put_group(service("high", 90, 0, 100));
    run(&cell, 5 * SECOND);
    let state = cell.state();
    assert_eq!(up(&state, "low"), 4);
    assert_eq!(cell.counters().livelocks, 0);
}

#[test]
fn what_is_not_more_important_than_by_default_waits() {
    let cell = cell(1, &[("a", 100)]);
    cell.put_group(service("low", 10, 1, 100));
    run(&cell, SECOND);
    cell.put_group(service("g", 50, 1, 100));
    run(&cell, MINUTE);
    assert_eq!(cell.counters().preempted, 0);
    assert_eq!((up(&cell.state(), "g"), up(&cell.state(), "low")), (0, 1));
}

#[test]
fn the_note_says_that_room_is_being_made_or_why_it_cannot_be() {
    let cell = cell(1, &[("a", 100)]);
    cell.put_group(service("low", 10, 2, 50));
    run(&cell, SECOND);
    cell.put_group(service("high", 90, 1, 100));
    run(&cell, Duration::ZERO);
    assert_eq!(
        blocked(&cell, "high"),
        "less important jobs are stopping to make room for 1 of its jobs"
    );
    cell.put_group(service("higher", 90, 1, 100));
    run(&cell, MINUTE);
    assert_eq!(
        blocked(&cell, "higher"),
        "the one host has no room for it: it needs 100 MiB of memory, 0 B is free"
    );
}

#[test]
fn a_budget_is_kept_and_the_rest_waits() {
    let cell = cell(1, &[("a", 100), ("b", 100), ("c", 100)]);
    let low = Group {
        max_unavailable: Some(1),
        ..service("low", 10, 3, 100)
    };
    cell.put_group(low.clone());
    run(&cell, SECOND);
    cell.put_group(service("high", 90, 3, 100));
    let mut scheduler = ServiceScheduler::new();
    for _ in 0..200 {
        cell.run(&mut [&mut scheduler], Duration::from_millis(50));
        assert!(up(&cell.state(), "low") >= 2, "{}", cell.log());
    }
    assert_eq!(
        (up(&cell.state(), "high"), up(&cell.state(), "low")),
        (1, 2)
    );
    cell.put_group(Group {
        max_unavailable: Some(2),
        ..low
    });
    run(&cell, MINUTE);
    assert_eq!(
        (up(&cell.state(), "high"), up(&cell.state(), "low")),
        (2, 1)
    );
}

#[test]
fn an_omni_group_makes_room_on_each_of_its_hosts() {
    let cell = cell(1, &[("a", 100), ("b", 100)]);
    cell.put_group(service("low", 10, 4, 40));
    run(&cell, SECOND);
    cell.put_group(Group {
        priority: 90,
        ..group("agent", GroupKind::Omni { per_host: 1 }, 30)
    });
    run(&cell, 5 * SECOND);
    assert_eq!(
        (up(&cell.state(), "agent"), up(&cell.state(), "low")),
        (2, 2)
    );
    assert_eq!(cell.counters().preempted, 2);
    assert!(!is_making_room(&cell.state()));
}

#[test]
fn an_omni_group_counts_the_victims_of_all_hosts_against_one_budget() {
    let cell = cell(1, &[("a", 100), ("b", 100)]);
    cell.put_group(service("spare", 10, 2, 50));
    cell.put_group(Group {
        max_unavailable: Some(1),
        ..service("scarce", 10, 2, 50)
    });
    run(&cell, SECOND);
    cell.put_group(Group {
        priority: 90,
        ..group("agent", GroupKind::Omni { per_host: 1 }, 100)
    });
    run(&cell, 5 * SECOND);
    assert_eq!(up(&cell.state(), "agent"), 1);
    assert_eq!(cell.counters().preempted, 2, "{}", cell.log());
}

#[test]
fn a_group_whose_quota_is_used_up_preempts_nobody() {
    let cell = cell(1, &[("a", 100)]);
    let team = Namespace::parse("team").unwrap();
    let quota = Arc::new(Quota {
        jobs: Some(1),
        ..Quota::of(team.clone())
    });
    block_on(cell.commit(Transaction::default().with(Change::PutQuota(quota)))).unwrap();
    cell.put_group(service("low", 10, 2, 50));
    run(&cell, SECOND);
    let mut high = service("high", 90, 2, 50);
    Arc::make_mut(&mut high.spec).namespace = team;
    cell.put_group(high);
    run(&cell, 5 * MINUTE);
    assert_eq!(cell.counters().preempted, 1, "{}", cell.log());
    assert!(blocked(&cell, "high").starts_with("the quota of namespace team"));
}

#[test]
fn nobody_is_preempted_on_a_host_that_a_filter_refuses() {
    #[derive(Debug)]
    struct NotOnA;

    impl Filter for NotOnA {
        fn lack(&self, need: &Need<'_>, host: &HostState) -> Option<String> {
            let is_refused = need.group.as_str() == "high" && host.id().as_str() == "a";
            is_refused.then(|| "is a".to_owned())
        }
    }

    let cell = cell(1, &[("a", 100), ("b", 100)]);
    cell.put_group(service("low", 10, 2, 100));
    run(&cell, SECOND);
    cell.put_group(service("high", 90, 1, 100));
    let mut scheduler = ServiceScheduler::new().with_placer(Placer::default().with_filter(NotOnA));
    cell.run(&mut [&mut scheduler], 5 * MINUTE);
    assert_eq!(cell.counters().preempted, 1, "{}", cell.log());
    assert_eq!(up(&cell.state(), "high"), 1);
}

#[test]
fn two_groups_of_one_priority_do_not_take_turns() {
    let cell = cell(1, &[("a", 100)]);
    cell.put_group(service("low", 10, 1, 100));
    run(&cell, SECOND);
    cell.put_group(service("x", 80, 1, 100));
    cell.put_group(service("y", 80, 1, 100));
    run(&cell, 10 * MINUTE);
    let state = cell.state();
    assert_eq!(up(&state, "x") + up(&state, "y"), 1);
    assert_eq!(cell.counters().preempted, 1);
    assert_eq!(cell.counters().started, 2);
}

#[test]
fn a_group_that_shrinks_and_makes_room_at_once_keeps_what_it_needs() {
    let cell = cell(1, &[("a", 60)]);
    let low = |count| Group {
        max_unavailable: Some(0),
        ..service("low", 10, count, 10)
    };
    cell.put_group(low(6));
    run(&cell, SECOND);
    cell.put_group(low(5));
    cell.put_group(service("high", 90, 1, 10));
    run(&cell, SECOND);
    assert_eq!(
        (up(&cell.state(), "high"), up(&cell.state(), "low")),
        (1, 5)
    );
    assert_eq!(cell.counters().started, 7, "{}", cell.log());
}

#[test]
fn two_schedulers_preempt_no_more_than_one_would() {
    for seed in 0..20 {
        let cell = cell(seed, &[("a", 100), ("b", 100), ("c", 100)]);
        cell.put_group(service("low", 10, 6, 50));
        run(&cell, SECOND);
        cell.put_group(service("high", 90, 2, 50));
        cell.put_group(service("higher", 95, 2, 50));
        let (mut one, mut two) = (ServiceScheduler::new(), ServiceScheduler::new());
        cell.run(&mut [&mut one, &mut two], MINUTE);
        let state = cell.state();
        let ups = ["low", "high", "higher"].map(|id| up(&state, id));
        assert_eq!(ups, [2, 2, 2], "seed {seed}:\n{}", cell.log());
        assert_eq!(cell.counters().preempted, 4, "seed {seed}:\n{}", cell.log());
        assert_eq!(cell.counters().livelocks, 0);
    }
}

#[test]
fn a_wave_of_important_jobs_makes_room_for_all_of_them() {
    let hosts: Vec<String> = (0..40).map(|n| format!("h{n}")).collect();
    let hosts: Vec<(&str, u64)> = hosts.iter().map(|id| (id.as_str(), 100)).collect();
    let cell = cell(1, &hosts);
    cell.put_group(service("low", 10, 80, 50));
    run(&cell, SECOND);
    cell.put_group(service("high", 90, 60, 50));
    run(&cell, MINUTE);
    assert_eq!(
        (up(&cell.state(), "high"), up(&cell.state(), "low")),
        (60, 20)
    );
    assert_eq!(cell.counters().preempted, 60);
}

#[test]
fn a_cell_larger_than_the_sample_loses_no_more_jobs_than_needed() {
    let hosts: Vec<String> = (0..400).map(|n| format!("h{n}")).collect();
    let hosts: Vec<(&str, u64)> = hosts.iter().map(|id| (id.as_str(), 100)).collect();
    let cell = cell(1, &hosts);
    cell.put_group(service("low", 10, 400, 100));
    run(&cell, Duration::ZERO);
    cell.advance(SECOND);
    cell.put_group(service("high", 90, 20, 100));
    run(&cell, SECOND);
    assert_eq!(up(&cell.state(), "high"), 20);
    assert_eq!(cell.counters().preempted, 20);
}

#[test]
fn a_preempted_batch_job_runs_again_as_the_same_attempt() {
    let cell = cell(1, &[("a", 100)]);
    let batch = GroupKind::Batch {
        count: 2,
        retries: 0,
    };
    cell.put_group(Group {
        priority: 10,
        ..group("b", batch, 50)
    });
    cell.behave(group_id("b"), Behaviour::Completes(20 * SECOND));
    let (mut services, mut batches) = (ServiceScheduler::new(), BatchScheduler::new());
    cell.run(&mut [&mut services, &mut batches], SECOND);
    cell.put_group(service("high", 90, 1, 100));
    cell.run(&mut [&mut services, &mut batches], 5 * SECOND);
    assert_eq!(up(&cell.state(), "high"), 1);
    assert!(cell.counters().preempted >= 2);
    let state = cell.state();
    let status = state.group_status(&group_id("b")).unwrap();
    assert_eq!(
        (status.missing, status.failed, status.is_complete),
        (2, 0, false)
    );
    cell.put_group(service("high", 90, 0, 100));
    cell.run(&mut [&mut services, &mut batches], MINUTE);
    let state = cell.state();
    let status = state.group_status(&group_id("b")).unwrap();
    assert_eq!(
        (status.succeeded, status.failed, status.is_complete),
        (2, 0, true)
    );
    assert!(state.jobs_of(&group_id("b")).all(|job| job.attempt == 0));
}

const GROUPS: [(&str, u8); 4] = [("g0", 10), ("g1", 30), ("g2", 60), ("g3", 90)];

#[derive(Debug, Clone)]
enum Trouble {
    Scale(usize, u32),
    Lose(usize),
    Return(usize),
    Pass(u64),
}

fn any_trouble() -> impl Strategy<Value = Trouble> {
    prop_oneof![
        4 => (0..GROUPS.len(), 0..7_u32).prop_map(|(g, n)| Trouble::Scale(g, n)),
        1 => (0..4_usize).prop_map(Trouble::Lose),
        2 => (0..4_usize).prop_map(Trouble::Return),
        4 => (1..5_000_u64).prop_map(Trouble::Pass),
    ]
}

/// Whoever is newly preempted was less important, and its group keeps its floor.
fn assert_fair(before: &ClusterState, after: &ClusterState, keeps_floor: bool) {
    for job in after.jobs() {
        let is_new = before
            .job(&job.id)
            .is_some_and(|before| before.evicted.is_none());
        if let (true, Some(flynn_sched::Eviction::Preempted { priority, .. })) =
            (is_new, &job.evicted)
            && let Some(group) = after.group(&job.group)
        {
            assert!(group.priority < *priority);
            let (was, is) = (Budget::of(before, group), Budget::of(after, group));
            assert!(
                !keeps_floor || is.up >= is.floor.min(was.up),
                "{}: {was:?}, {is:?}",
                group.id
            );
        }
    }
    for host in after.hosts() {
        assert!(host.host.capacity.fits(&host.promised));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Four priorities, two schedulers, refusals, old news, hosts lost and returned: only what is less important goes,
    /// and no group below its floor by the cell's will; when the trouble ends the cell comes to rest.
    #[test]
    fn preemption_is_fair_and_comes_to_rest(
        seed in any::<u64>(),
        refusals in prop_oneof![Just(0.0), Just(0.2)],
        staleness in 0..3_usize,
        budgets in prop::collection::vec(0..5_u32, GROUPS.len()),
        sizes in prop::collection::vec(2..6_u64, GROUPS.len()),
        troubles in prop::collection::vec(any_trouble(), 1..20),
    ) {
        let cell = SimCluster::new(seed).with_refusals(refusals).with_staleness(staleness);
        let id = |n: usize| format!("h{n}");
        for n in 0..4 {
            cell.join(host(&id(n), 100)).unwrap();
        }
        let scaled = |g: usize, count: u32| Group {
            max_unavailable: Some(budgets[g]),
            ..service(GROUPS[g].0, GROUPS[g].1, count, sizes[g] * 10)
        };
        let (mut one, mut two) = (ServiceScheduler::new(), ServiceScheduler::new());
        let mut watch = cell.state();
        // Who knows only old news stops what is too much, while a host with the others is lost.
        let mut keeps_floor = true;
        for trouble in troubles {
            match trouble {
                Trouble::Scale(g, count) => cell.put_group(scaled(g, count)),
                Trouble::Lose(n) => {
                    cell.lose(&host_id(&id(n)));
                    keeps_floor &= staleness == 0;
                }
                Trouble::Return(n) => cell.bring_back(&host_id(&id(n))),
                Trouble::Pass(ms) => {
                    for _ in 0..ms.div_ceil(100) {
                        cell.run(&mut [&mut one, &mut two], Duration::from_millis(100));
                        let now = cell.state();
                        assert_fair(&watch, &now, keeps_floor);
                        watch = now;
                    }
                }
            }
            watch = cell.state();
        }
        for n in 0..4 {
            cell.join(host(&id(n), 100)).unwrap();
        }
        cell.run(&mut [&mut one, &mut two], 20 * MINUTE);
        let state = cell.state();
        prop_assert_eq!(cell.counters().livelocks, 0, "{}", cell.log());
        prop_assert!(!is_making_room(&state), "{}", cell.log());
        let at_rest = (cell.counters().started, cell.counters().preempted);
        cell.run(&mut [&mut one, &mut two], 20 * MINUTE);
        prop_assert_eq!((cell.counters().started, cell.counters().preempted), at_rest);
    }
}
