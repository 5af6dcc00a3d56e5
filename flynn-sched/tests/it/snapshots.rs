//! Cells as JSON, and run to rest.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flynn_sched::{
    ClusterState, Constraint, Error, Group, GroupKind, Host, JobSpec, Namespace, Scheduler,
    SimCluster, Transaction,
    clock::Clock,
    quota::Quota,
    scheduler::{BatchScheduler, Proposal, ServiceScheduler},
    sim::Behaviour,
    snapshot::{CellSnapshot, run_to_rest},
    transaction::Change,
};
use proptest::prelude::*;

use crate::fixture::{group_id, host, host_id, memory};

#[derive(Debug, Clone)]
struct Cell {
    seed: u64,
    /// Memory in MiB; the zone goes round.
    hosts: Vec<u64>,
    /// Kind, count, memory in MiB, priority, apart from its siblings?
    groups: Vec<(u8, u32, u64, u8, bool)>,
}

prop_compose! {
    fn any_cell()(
        seed in any::<u64>(),
        hosts in prop::collection::vec(50..400_u64, 2..8),
        groups in prop::collection::vec(
            (0..6_u8, 0..9_u32, 5..150_u64, 0..100_u8, prop::bool::weighted(0.2)),
            1..6,
        ),
    ) -> Cell {
        Cell { seed, hosts, groups }
    }
}

prop_compose! {
    /// Whichever hosts but the first are lost, there is room for all services and batches on what is left.
    fn roomy_cell()(
        cell in any_cell(),
        groups in prop::collection::vec((1..6_u8, 0..9_u32, 5..150_u64, 0..100_u8, Just(false)), 1..6),
    ) -> Cell {
        let asked: u64 = groups.iter().map(|group| u64::from(group.1) * group.2).sum();
        let mut cell = cell;
        cell.hosts[0] += asked;
        Cell { groups, ..cell }
    }
}

fn a_host(n: usize, memory_mib: u64) -> Host {
    Host {
        zone: Some(["a", "b", "c"][n % 3].to_owned()),
        ..host(&format!("h{n}"), memory_mib)
    }
}

impl Cell {
    fn group(&self, n: usize) -> Group {
        let (kind, count, memory_mib, priority, is_apart) = self.groups[n];
        let constraints = if is_apart {
            vec![Constraint::DistinctHosts]
        } else {
            Vec::new()
        };
        let spec = JobSpec {
            request: memory(memory_mib),
            constraints,
            ..JobSpec::default()
        };
        let kind = match kind {
            0 => GroupKind::Omni {
                per_host: count % 3,
            },
            1 => GroupKind::Batch { count, retries: 3 },
            _ => GroupKind::Service { count },
        };
        Group {
            priority,
            ..Group::new(group_id(&format!("g{n}")), kind, spec)
        }
    }

    /// The simulated cell at rest. Batches run for ever, as they do in a what-if.
    fn start(&self, schedulers: &mut Schedulers) -> SimCluster {
        let cell = SimCluster::new(self.seed);
        for (n, memory_mib) in self.hosts.iter().enumerate() {
            cell.join(a_host(n, *memory_mib)).unwrap();
        }
        for n in 0..self.groups.len() {
            cell.behave(group_id(&format!("g{n}")), Behaviour::Runs);
            cell.put_group(self.group(n));
        }
        schedulers.run(&cell, 120);
        cell
    }
}

#[derive(Default)]
struct Schedulers {
    services: ServiceScheduler,
    batches: BatchScheduler,
}

impl Schedulers {
    fn run(&mut self, cell: &SimCluster, seconds: u64) {
        cell.run(
            &mut [&mut self.services, &mut self.batches],
            Duration::from_secs(seconds),
        );
    }

    fn rest(&mut self, state: &ClusterState, now_ms: u64) -> ClusterState {
        let horizon = Duration::from_secs(300);
        let schedulers: &mut [&mut dyn Scheduler] = &mut [&mut self.services, &mut self.batches];
        run_to_rest(state, now_ms, horizon, schedulers).expect("they come to rest")
    }
}

/// How many jobs of each group serve.
fn placed(state: &ClusterState) -> Vec<usize> {
    let is_there = |id| {
        state
            .host(id)
            .is_some_and(|host| host.lost_since_ms.is_none())
    };
    let groups = state.groups().map(|group| {
        let jobs = state.jobs_of(&group.id);
        let serving = jobs.filter(|job| !job.status.phase.is_final() && !job.is_stopping);
        serving.filter(|job| is_there(&job.host)).count()
    });
    groups.collect()
}

fn missing(state: &ClusterState) -> BTreeMap<String, u32> {
    let missing = state
        .group_statuses()
        .map(|(id, status)| (id.to_string(), status.missing));
    missing.filter(|(_, missing)| *missing > 0).collect()
}

/// All that schedulers look at, but for revisions.
fn assert_same(a: &ClusterState, b: &ClusterState) {
    assert_eq!(a.revision(), b.revision());
    assert_eq!(a.hosts().count(), b.hosts().count());
    for (a, b) in a.hosts().zip(b.hosts()) {
        assert_eq!(a.host, b.host);
        assert_eq!(
            (a.lost_since_ms, a.joined_ms),
            (b.lost_since_ms, b.joined_ms)
        );
        assert_eq!(
            (a.returned_from_ms, &a.promised),
            (b.returned_from_ms, &b.promised)
        );
        assert_eq!(a.jobs, b.jobs);
    }
    assert!(a.groups().eq(b.groups()) && a.jobs().eq(b.jobs()) && a.quotas().eq(b.quotas()));
    assert!(a.group_statuses().eq(b.group_statuses()));
    for job in a.jobs() {
        assert_eq!(
            a.is_confirmed(&job.id),
            b.is_confirmed(&job.id),
            "{}",
            job.id
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn a_snapshot_survives_json(cell in any_cell(), troubles in prop::collection::vec((0..3_u8, 0..8_usize), 0..8)) {
        let mut schedulers = Schedulers::default();
        let sim = cell.start(&mut schedulers);
        for (trouble, n) in troubles {
            let n = n % cell.hosts.len();
            match trouble {
                0 => sim.lose(&host_id(&format!("h{n}"))),
                1 => sim.bring_back(&host_id(&format!("h{n}"))),
                _ => schedulers.run(&sim, 3),
            }
        }
        let state = sim.state();
        let limit = Quota { jobs: Some(99), ..Quota::of(Namespace::default()) };
        let put = Transaction::on(&state).with(Change::PutQuota(Arc::new(limit)));
        let state = state.apply(&put).unwrap().state;
        let json = CellSnapshot::of(&state).to_json().unwrap();
        let restored = CellSnapshot::from_json(&json).unwrap();
        assert_same(&state, restored.state());
        // Written again, it is the same: nothing is lost on the way.
        prop_assert_eq!(restored.to_json().unwrap(), json);
    }

    #[test]
    fn schedulers_at_rest_change_nothing(cell in any_cell(), is_lost in any::<bool>()) {
        let mut schedulers = Schedulers::default();
        let sim = cell.start(&mut schedulers);
        if is_lost {
            sim.lose(&host_id("h0"));
        }
        // One preemption can lead to another, each after a pause.
        schedulers.run(&sim, 900);
        let state = sim.state();
        let rested = schedulers.rest(&state, sim.now_ms());
        let jobs = |state: &ClusterState| -> Vec<_> {
            let serving = state.jobs().filter(|job| !job.is_stopping && !job.status.phase.is_final());
            serving.map(|job| job.id.clone()).collect()
        };
        prop_assert_eq!(jobs(&rested), jobs(&state), "{}", sim.log());
        prop_assert_eq!(missing(&rested), missing(&state));
    }

    /// The simulator lets hosts take their time; what comes of it is the same where there is room for all. (Where there is
    /// not, it depends on who asks first: a service and a batch of one priority take what they find.)
    #[test]
    fn a_loss_has_the_same_end_as_in_the_simulator(cell in roomy_cell(), lost in prop::collection::vec(any::<bool>(), 8)) {
        let mut schedulers = Schedulers::default();
        let sim = cell.start(&mut schedulers);
        // The first host stays, and is large enough for everything.
        let lost = (1..cell.hosts.len()).filter(|n| lost[*n]).map(|n| host_id(&format!("h{n}")));
        let lost: Vec<_> = lost.collect();
        let before = CellSnapshot::of(&sim.state()).to_json().unwrap();
        let before = CellSnapshot::from_json(&before).unwrap().into_state();
        let now_ms = sim.now_ms();
        let imagined = lost.iter().fold(before, |state, id| state.host_lost(id, now_ms));
        let imagined = Schedulers::default().rest(&imagined, now_ms);

        lost.iter().for_each(|id| sim.lose(id));
        schedulers.run(&sim, 300);
        let wanted: Vec<usize> = cell.groups.iter().map(|group| group.1 as usize).collect();
        for state in [&imagined, &*sim.state()] {
            prop_assert_eq!(placed(state), wanted.clone(), "{}", sim.log());
            prop_assert_eq!(missing(state), BTreeMap::new());
        }
    }
}

/// Never has enough.
#[derive(Debug)]
struct Restless;

impl Scheduler for Restless {
    fn name(&self) -> &'static str {
        "restless"
    }

    fn takes(&self, _: &Group) -> bool {
        true
    }

    fn schedule(&mut self, state: &ClusterState, proposal: &mut Proposal<'_>) {
        let mut group = Group::clone(state.groups().next().unwrap());
        group.priority = group.priority.wrapping_add(1);
        proposal.change(&group.id.clone(), Change::PutGroup(Arc::new(group)));
    }
}

#[test]
fn schedulers_that_do_not_come_to_rest_are_given_up() {
    let state = CellSnapshot::from_json(&sample()).unwrap().into_state();
    let horizon = Duration::from_secs(60);
    assert!(run_to_rest(&state, 9, horizon, &mut [&mut Restless]).is_none());
}

fn sample() -> String {
    let join = |state: ClusterState, n| state.host_joined(a_host(n, 500), 7).unwrap();
    let state = (0..3).fold(ClusterState::default(), join);
    let spec = || JobSpec {
        args: vec!["./serve".to_owned()],
        request: memory(10),
        ..JobSpec::default()
    };
    let groups =
        ["one", "two"].map(|id| Group::new(group_id(id), GroupKind::Service { count: 50 }, spec()));
    let put = groups
        .into_iter()
        .fold(Transaction::on(&state), Transaction::put_group);
    let state = state.apply(&put).unwrap().state;
    let state = Schedulers::default().rest(&state, 9);
    CellSnapshot::of(&state).to_json().unwrap()
}

#[test]
fn each_distinct_description_is_written_once() {
    let json = sample();
    assert_eq!(
        json.matches("./serve").count(),
        1,
        "equal ones are one, even of two groups"
    );
    assert_eq!(
        CellSnapshot::from_json(&json)
            .unwrap()
            .state()
            .jobs()
            .count(),
        100
    );
    assert!(json.len() < 100 * 300, "{} bytes for 100 jobs", json.len());
    let state = CellSnapshot::from_json(&json).unwrap().into_state();
    let (first, rest) = (state.jobs().next().unwrap(), state.jobs());
    assert!(
        rest.into_iter()
            .all(|job| Arc::ptr_eq(&job.spec, &first.spec))
    );
}

#[test]
fn unknown_fields_are_ignored_and_newer_versions_refused() {
    let json = sample();
    let odd = json
        .replacen("{\"version\":1", "{\"moon\":[1],\"version\":1", 1)
        .replacen("\"host\":{", "\"host\":{\"colour\":\"red\",", 1)
        .replacen("\"args\":", "\"smell\":{},\"args\":", 1);
    assert_ne!(odd, json);
    assert_eq!(
        CellSnapshot::from_json(&odd).unwrap().to_json().unwrap(),
        json
    );
    let refused = |json: &str| match CellSnapshot::from_json(json).unwrap_err() {
        Error::Invalid { why, .. } => why,
        other => panic!("{other}"),
    };
    let newer = r#"{"version":2,"hosts":"a shape nobody knows"}"#;
    assert!(refused(newer).contains("of version 2, this program reads 1 to 1"));
    assert!(refused("{}").contains("missing field `version`"));
    assert!(refused("[1").contains("line 1"));
    let two = json.replace("\"h1\"", "\"h0\"");
    assert!(
        refused(&two).contains("host h0 occurs twice"),
        "{}",
        refused(&two)
    );
    let two = json.replacen("\"id\":\"two\"", "\"id\":\"one\"", 1);
    assert!(refused(&two).contains("group one occurs twice"));
    let none = json.replacen("\"spec\":0", "\"spec\":5", 1);
    assert!(
        refused(&none).contains("has description 5, of 1 from 0"),
        "{}",
        refused(&none)
    );
    let none = json.replacen("\"spec\":0", "\"spec\":-1", 1);
    assert!(refused(&none).contains("is not a place in the list"));
}
