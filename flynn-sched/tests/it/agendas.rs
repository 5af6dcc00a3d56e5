//! Schedulers that look only at what has changed miss nothing.

use std::sync::Arc;

use flynn_sched::{
    Cluster as _, ClusterState, Group, GroupKind, Host, HostLink as _, LocalCluster, Namespace,
    Phase, Scheduler, Transaction,
    clock::ManualClock,
    host::Named,
    quota::Quota,
    scheduler::{Agenda, BatchScheduler, RebalanceScheduler, SeededIds, ServiceScheduler},
    transaction::Change,
};
use proptest::prelude::*;

use crate::fixture::{group, group_id, host, host_id, job, job_id, phase, spec};

const HOSTS: usize = 5;
const GROUPS: usize = 5;

#[derive(Debug, Clone)]
enum Event {
    Join(usize, bool),
    Lose(usize),
    Scale(usize, u32, u64),
    Remove(usize),
    Quota(Option<u64>),
    /// A job says that it is up, has ended or has failed.
    Report(usize, u8),
    /// Jobs that were told to stop have stopped.
    Stopped,
    Pass(u64),
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        2 => (0..HOSTS, any::<bool>()).prop_map(|(n, drains)| Event::Join(n, drains)),
        1 => (0..HOSTS).prop_map(Event::Lose),
        3 => (0..GROUPS, 0..6_u32, 1..70_u64).prop_map(|(n, count, mib)| Event::Scale(n, count, mib)),
        1 => (0..GROUPS).prop_map(Event::Remove),
        1 => prop::option::of(0..4_u64).prop_map(Event::Quota),
        6 => (any::<usize>(), 0..3_u8).prop_map(|(n, what)| Event::Report(n, what)),
        6 => Just(Event::Stopped),
        2 => (1..90_000_u64).prop_map(Event::Pass),
    ]
}

fn a_host(n: usize, is_draining: bool) -> Host {
    Host {
        is_draining,
        zone: Some(format!("z{}", n % 2)),
        named: Named::from_iter([("gpu", 1)]),
        ..host(&format!("h{n}"), 100)
    }
}

/// The first group runs everywhere, the last is a batch; the second is more important, the third is bound by a quota.
fn a_group(n: usize, count: u32, mib: u64) -> Group {
    let kind = match n {
        0 => GroupKind::Omni {
            per_host: count.min(1),
        },
        4 => GroupKind::Batch { count, retries: 1 },
        _ => GroupKind::Service { count },
    };
    let mut group = group(&format!("g{n}"), kind, mib);
    group.priority = if n == 1 { 80 } else { 50 };
    if n == 2 {
        Arc::make_mut(&mut group.spec).namespace = small();
    }
    group
}

fn small() -> Namespace {
    Namespace::parse("small").unwrap()
}

#[test]
fn a_blocked_group_is_retried_once_a_minute_however_often_it_has_changed() {
    let (mut agenda, mut ids) = (Agenda::default(), SeededIds::new(1));
    let mut scheduler = ServiceScheduler::new();
    let mut state = ClusterState::default();
    for second in 0..30 {
        let put = Transaction::on(&state).put_group(a_group(3, 1, 1));
        state = state.apply(&put).unwrap().state;
        for proposed in agenda.round(&mut scheduler, &state, second * 1000, &mut ids) {
            state = state.apply(&proposed).unwrap().state;
        }
    }
    let mut retries = 0;
    while let Some(now_ms) = agenda.wakes_at().filter(|ms| *ms <= 600_000) {
        agenda.round(&mut scheduler, &state, now_ms, &mut ids);
        retries += 1;
    }
    assert_eq!(retries, 10);
}

struct World {
    state: ClusterState,
    now_ms: u64,
    ids: SeededIds,
    schedulers: Vec<(Box<dyn Scheduler>, Agenda)>,
}

fn schedulers() -> Vec<(Box<dyn Scheduler>, Agenda)> {
    let all: [Box<dyn Scheduler>; 3] = [
        Box::new(ServiceScheduler::new()),
        Box::new(BatchScheduler::new()),
        Box::new(RebalanceScheduler::new()),
    ];
    all.into_iter()
        .map(|one| (one, Agenda::default()))
        .collect()
}

impl World {
    fn happen(&mut self, event: Event) {
        let put = |change: Change| Transaction::default().with(change);
        let transaction = match event {
            Event::Join(n, drains) => {
                self.state = self
                    .state
                    .host_joined(a_host(n, drains), self.now_ms)
                    .unwrap();
                return;
            }
            Event::Lose(n) => {
                self.state = self
                    .state
                    .host_lost(&host_id(&format!("h{n}")), self.now_ms);
                return;
            }
            Event::Pass(ms) => {
                self.now_ms += ms;
                return;
            }
            Event::Report(n, what) => {
                let phase = phase([Phase::Up, Phase::Done, Phase::Crashed][usize::from(what)]);
                let live = |job: &&Arc<flynn_sched::Job>| !job.status.phase.is_final();
                let jobs: Vec<_> = self.state.jobs().filter(live).cloned().collect();
                if let Some(job) = jobs.get(n % jobs.len().max(1)) {
                    self.state = self
                        .state
                        .reported(&job.host, vec![(job.id.clone(), phase)]);
                }
                return;
            }
            Event::Stopped => {
                let stopping: Vec<_> = self.stopping().cloned().collect();
                for job in stopping {
                    let done = phase(Phase::Done);
                    self.state = self.state.reported(&job.host, vec![(job.id.clone(), done)]);
                }
                return;
            }
            Event::Scale(n, count, mib) => put(Change::PutGroup(Arc::new(a_group(n, count, mib)))),
            Event::Remove(n) => put(Change::RemoveGroup(group_id(&format!("g{n}")))),
            Event::Quota(None) => put(Change::RemoveQuota(small())),
            Event::Quota(jobs) => put(Change::PutQuota(Arc::new(Quota {
                jobs,
                ..Quota::of(small())
            }))),
        };
        self.state = self.state.apply(&transaction).unwrap().state;
    }

    fn stopping(&self) -> impl Iterator<Item = &Arc<flynn_sched::Job>> {
        let jobs = self.state.jobs();
        jobs.filter(|job| job.is_stopping && !job.status.phase.is_final())
    }

    /// Lets schedulers go on until they propose nothing.
    fn settle(&mut self) {
        for _ in 0..50 {
            let mut is_quiet = true;
            for (scheduler, agenda) in &mut self.schedulers {
                let (now_ms, ids) = (self.now_ms, &mut self.ids);
                for proposed in agenda.round(scheduler.as_mut(), &self.state, now_ms, ids) {
                    is_quiet = false;
                    if let Ok(applied) = self.state.apply(&proposed) {
                        self.state = applied.state;
                    }
                }
            }
            if is_quiet {
                return;
            }
        }
        panic!("they do not come to rest");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    /// After each event the schedulers look at what it concerns. Others who then look at everything find nothing to do, but
    /// for what is said about groups that wait.
    #[test]
    fn who_looks_only_at_what_has_changed_misses_nothing(events in prop::collection::vec(any_event(), 1..40)) {
        let mut world = World {
            state: ClusterState::default(),
            now_ms: 1_000_000,
            ids: SeededIds::new(1),
            schedulers: schedulers(),
        };
        for n in 0..3 {
            world.happen(Event::Join(n, false));
        }
        for event in events.into_iter().chain([Event::Stopped]) {
            world.happen(event.clone());
            world.settle();
            if world.stopping().next().is_some() {
                // Important groups may wait for their room, and others for what those leave.
                continue;
            }
            for (mut scheduler, mut agenda) in schedulers() {
                let mut ids = SeededIds::new(2);
                let missed = agenda.round(scheduler.as_mut(), &world.state, world.now_ms, &mut ids);
                let is_said = |change: &Change| matches!(change, Change::Note { .. } | Change::ExpectGroup { .. });
                let missed: Vec<Change> = missed.into_iter().flat_map(|missed| missed.changes).collect();
                // Important groups that lack room look for victims again after a while; the rest may follow from that.
                let has_victims = missed.iter().any(|change| matches!(change, Change::Evict { .. }));
                prop_assert!(has_victims || missed.iter().all(is_said), "{} after {event:?}: {missed:#?}", scheduler.name());
            }
        }
    }
}

#[tokio::test]
async fn an_omni_group_is_replaced_first_where_its_job_keeps_restarting() {
    let cell = LocalCluster::new(Arc::new(ManualClock::at(1)));
    let changed = group("g", GroupKind::Omni { per_host: 1 }, 11);
    let changed = Transaction::default().put_group(changed);
    cell.commit(changed).await.unwrap();
    let mut members = Vec::new();
    for (id, is) in [("a", Phase::Up), ("b", Phase::Restarting), ("c", Phase::Up)] {
        members.push(cell.join(host(id, 1000)).await.unwrap());
        let old = Transaction::on(&cell.state()).start(job(id, "g", id, 10));
        cell.commit(old).await.unwrap();
        let status = vec![(job_id(id), phase(is))];
        cell.report(&host_id(id), status).await.unwrap();
    }
    let (mut scheduler, mut ids) = (ServiceScheduler::new(), SeededIds::new(1));
    for proposed in Agenda::default().round(&mut scheduler, &cell.state(), 60_000, &mut ids) {
        cell.commit(proposed).await.unwrap();
    }
    let state = cell.state();
    let new = state.jobs().filter(|job| job.spec == spec(11));
    let hosts: Vec<_> = new.map(|job| job.host.as_str()).collect();
    assert_eq!(hosts, ["b"]);
}
