//! The loop around schedulers, with hosts that carry out what they are told.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use flynn_discovery::{Backend, backend::MemoryBackend};
use flynn_sched::{
    Cluster, ClusterState, DiscoveryCluster, Driver, Error, Group, GroupKind, HostId, HostLink,
    JobSpec, LocalCluster, Phase, Proposal, Scheduler, Transaction,
    clock::ManualClock,
    remote::SystemClock,
    scheduler::{BatchScheduler, SeededIds, ServiceScheduler},
    transaction::{Change, Committed},
};
use futures::{StreamExt, stream::BoxStream};
use tokio::{sync::oneshot, task::JoinHandle};

use crate::fixture::{group, group_id, host, host_id, job, job_id, phase, until};

/// Does what a host does: what is assigned is up, what stops is done, batch jobs end.
fn carry_out(link: Arc<dyn HostLink>, id: HostId, phase_of_new: Phase) -> JoinHandle<()> {
    tokio::spawn(async move {
        let mut assignments = link.assignments(&id);
        while let Some(jobs) = assignments.next().await {
            let statuses = jobs
                .unwrap()
                .iter()
                .map(|job| {
                    let is_at = if job.is_stopping {
                        Phase::Done
                    } else {
                        phase_of_new
                    };
                    (job.id.clone(), phase(is_at))
                })
                .collect();
            link.report(&id, statuses).await.unwrap();
        }
    })
}

/// A driver that runs until it is told not to.
struct Running {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Running {
    fn start(driver: Driver) -> Self {
        let (stop, stopped) = oneshot::channel();
        let shutdown = async {
            let _ = stopped.await;
        };
        let task = tokio::spawn(driver.run(shutdown));
        Self { stop, task }
    }

    async fn end(self) {
        self.stop.send(()).unwrap();
        tokio::time::timeout(Duration::from_secs(30), self.task)
            .await
            .expect("the driver ends when it is told to")
            .unwrap();
    }
}

fn count(state: &ClusterState, at: Phase) -> usize {
    state
        .jobs_of(&group_id("g"))
        .filter(|job| job.status.phase == at && !job.is_stopping)
        .count()
}

async fn put(cluster: &dyn Cluster, kind: GroupKind) {
    let transaction = Transaction::default().put_group(group("g", kind, 1));
    cluster.commit(transaction).await.unwrap();
}

#[tokio::test]
async fn a_driver_brings_a_local_cell_to_its_counts_and_keeps_it_there() {
    let cell = LocalCluster::new(Arc::new(SystemClock));
    let _a = cell.join(host("a", 100)).await.unwrap();
    let b = cell.join(host("b", 100)).await.unwrap();
    for id in ["a", "b"] {
        carry_out(Arc::new(cell.clone()), host_id(id), Phase::Up);
    }
    let grace = Duration::from_millis(20);
    let driver = Driver::on_tokio(Arc::new(cell.clone()))
        .with_scheduler(ServiceScheduler::new().with_lost_grace(grace));
    let counters = driver.counters();
    let running = Running::start(driver);
    put(&cell, GroupKind::Service { count: 4 }).await;
    until(&cell, "four are up", |state| count(state, Phase::Up) == 4).await;
    assert_eq!(cell.state().jobs_on(&host_id("b")).count(), 2);

    drop(b);
    until(&cell, "the lost two are replaced", |state| {
        state.jobs_on(&host_id("a")).count() == 4
    })
    .await;
    put(&cell, GroupKind::Service { count: 1 }).await;
    until(&cell, "one is left", |state| {
        let a = host_id("a");
        let on_a = state.jobs_on(&a);
        on_a.filter(|job| !job.status.phase.is_final()).count() == 1
    })
    .await;
    running.end().await;
    assert_eq!(counters.placements(), 6);
    assert_eq!(counters.errors(), 0);
}

#[tokio::test]
async fn several_drivers_on_a_stored_cell_do_not_start_a_job_twice() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let handle = || DiscoveryCluster::new(Arc::clone(&backend));
    let cell = handle();
    let mut members = Vec::new();
    for id in ["a", "b", "c"] {
        let link = handle();
        members.push(link.join(host(id, 100)).await.unwrap());
        carry_out(Arc::new(link), host_id(id), Phase::Up);
    }
    let running: Vec<Running> = (0..3)
        .map(|_| {
            let driver = Driver::on_tokio(Arc::new(handle()))
                .with_scheduler(ServiceScheduler::new())
                .with_scheduler(BatchScheduler::new());
            Running::start(driver)
        })
        .collect();
    for wanted in [1, 12, 30, 5, 20] {
        put(&cell, GroupKind::Service { count: wanted }).await;
        let state = until(&cell, "the count is reached", |state| {
            count(state, Phase::Up) == wanted as usize
        })
        .await;
        let there = state
            .jobs_of(&group_id("g"))
            .filter(|job| !job.is_stopping && !job.status.phase.is_final())
            .count();
        assert_eq!(there, wanted as usize, "not one more than wanted");
    }
    for running in running {
        running.end().await;
    }
}

#[tokio::test]
async fn a_batch_runs_on_a_stored_cell() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let cell = DiscoveryCluster::new(backend);
    let _member = cell.join(host("a", 5)).await.unwrap();
    carry_out(Arc::new(cell.clone()), host_id("a"), Phase::Done);
    let driver = Driver::on_tokio(Arc::new(cell.clone())).with_scheduler(BatchScheduler::new());
    let running = Running::start(driver);
    put(
        &cell,
        GroupKind::Batch {
            count: 20,
            retries: 0,
        },
    )
    .await;
    let state = until(&cell, "the batch is complete", |state| {
        state
            .group_status(&group_id("g"))
            .is_some_and(|status| status.is_complete)
    })
    .await;
    assert_eq!(state.group_status(&group_id("g")).unwrap().succeeded, 20);
    running.end().await;
}

/// A cell that fails or is contended as it is told.
#[derive(Debug)]
struct Troubled {
    cell: LocalCluster,
    is_down: AtomicBool,
}

#[async_trait::async_trait]
impl Cluster for Troubled {
    async fn snapshot(&self) -> Result<Arc<ClusterState>, Error> {
        self.cell.snapshot().await
    }

    async fn commit(&self, transaction: Transaction) -> Result<Committed, Error> {
        if self.is_down.load(Ordering::SeqCst) {
            return Err(Error::Store {
                operation: "committing",
                is_transient: true,
                source: "no quorum".into(),
            });
        }
        self.cell.commit(transaction).await
    }

    fn watch(&self) -> BoxStream<'static, Result<Arc<ClusterState>, Error>> {
        self.cell.watch()
    }
}

#[tokio::test(start_paused = true)]
async fn a_driver_outlives_a_store_that_fails() {
    let cell = LocalCluster::new(Arc::new(ManualClock::at(1)));
    let _member = cell.join(host("a", 100)).await.unwrap();
    let troubled = Arc::new(Troubled {
        cell: cell.clone(),
        is_down: AtomicBool::new(true),
    });
    let driver = Driver::on_tokio(Arc::clone(&troubled) as Arc<dyn Cluster>)
        .with_scheduler(ServiceScheduler::new());
    let counters = driver.counters();
    let running = Running::start(driver);
    put(&cell, GroupKind::Service { count: 1 }).await;
    let failing = async {
        while counters.errors() < 5 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), failing)
        .await
        .expect("it fails again and again");
    assert!(cell.state().jobs().next().is_none());
    troubled.is_down.store(false, Ordering::SeqCst);
    until(&cell, "the job is placed", |state| {
        state.jobs().count() == 1
    })
    .await;
    running.end().await;
}

/// A cell whose store never takes a job of the group `g`.
#[derive(Debug)]
struct Picky(LocalCluster);

#[async_trait::async_trait]
impl Cluster for Picky {
    async fn snapshot(&self) -> Result<Arc<ClusterState>, Error> {
        self.0.snapshot().await
    }

    async fn commit(&self, transaction: Transaction) -> Result<Committed, Error> {
        let is_bad =
            |change: &Change| matches!(change, Change::Start(job) if job.group.as_str() == "g");
        if transaction.changes.iter().any(is_bad) {
            return Err(Error::Store {
                operation: "committing",
                is_transient: false,
                source: "too large".into(),
            });
        }
        self.0.commit(transaction).await
    }

    fn watch(&self) -> BoxStream<'static, Result<Arc<ClusterState>, Error>> {
        self.0.watch()
    }
}

#[tokio::test]
async fn a_transaction_that_the_store_never_takes_does_not_stop_later_schedulers() {
    let cell = LocalCluster::new(Arc::new(ManualClock::at(1)));
    let _member = cell.join(host("a", 100)).await.unwrap();
    put(&cell, GroupKind::Service { count: 1 }).await;
    let (count, retries) = (1, 0);
    let batch = group("batch", GroupKind::Batch { count, retries }, 1);
    cell.commit(Transaction::default().put_group(batch))
        .await
        .unwrap();
    let mut driver = Driver::on_tokio(Arc::new(Picky(cell.clone())))
        .with_scheduler(ServiceScheduler::new())
        .with_scheduler(BatchScheduler::new());
    assert!(driver.round(cell.state()).await.is_err());
    assert_eq!(cell.state().jobs_of(&group_id("batch")).count(), 1);
}

/// Proposes one job more than there is room for, again and again.
#[derive(Debug)]
struct Stubborn;

impl Scheduler for Stubborn {
    fn name(&self) -> &'static str {
        "stubborn"
    }

    fn schedule(&mut self, _: &ClusterState, proposal: &mut Proposal<'_>) {
        let large = group("g", GroupKind::Service { count: 1 }, 1000);
        let job = proposal.new_job(&large, host_id("a"));
        proposal.change(&large.id, Change::Start(Arc::new(job)));
    }
}

#[tokio::test]
async fn attempts_against_a_conflict_are_bounded() {
    let cell = LocalCluster::new(Arc::new(ManualClock::at(1)));
    let _member = cell.join(host("a", 100)).await.unwrap();
    let mut driver = Driver::new(
        Arc::new(cell.clone()),
        Arc::new(ManualClock::at(1)),
        Arc::new(flynn_sched::remote::TokioTimer),
        SeededIds::new(1),
    )
    .with_scheduler(Stubborn);
    let counters = driver.counters();
    let rounded = driver.round(cell.state()).await.unwrap();
    assert!(rounded.is_contended);
    assert_eq!(counters.conflicts(), u64::from(Driver::MAX_ATTEMPTS));
    assert_eq!(counters.placements(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_changes_is_one_round() {
    let cell = LocalCluster::new(Arc::new(ManualClock::at(1)));
    let _member = cell.join(host("a", 100)).await.unwrap();
    let driver = Driver::on_tokio(Arc::new(cell.clone())).with_scheduler(ServiceScheduler::new());
    let running = Running::start(driver);
    for count in 1..=50 {
        put(&cell, GroupKind::Service { count }).await;
        // The driver sees each change, and time stands still meanwhile.
        tokio::task::yield_now().await;
    }
    let state = until(&cell, "fifty are placed", |state| {
        state.jobs().count() == 50
    })
    .await;
    running.end().await;
    let versions: BTreeSet<u64> = state.jobs().map(|job| job.placed_at_ms).collect();
    assert_eq!(versions.len(), 1, "all were placed at one moment");
}

/// Drivers that run as jobs of one group: the first that is up schedules, and when its host is lost, the next one does.
#[tokio::test]
async fn of_several_drivers_in_one_group_one_schedules_and_another_takes_over() {
    let cell = LocalCluster::new(Arc::new(SystemClock));
    let mut members = Vec::new();
    let mut start = Transaction::default();
    for id in ["a", "b"] {
        members.push(cell.join(host(id, 1000)).await.unwrap());
        start = start.start(job(&format!("scheduler-{id}"), "schedulers", id, 1));
    }
    let placed = |schedulers: &mut [Driver; 2]| {
        let counters = schedulers.each_ref().map(|driver| driver.counters());
        move || counters.each_ref().map(|counters| counters.placements())
    };
    cell.commit(start.put_group(Group {
        scheduler: Some("nobody".to_owned()),
        ..group("schedulers", GroupKind::Service { count: 2 }, 1)
    }))
    .await
    .unwrap();
    for id in ["a", "b"] {
        let up = vec![(job_id(&format!("scheduler-{id}")), phase(Phase::Up))];
        cell.report(&host_id(id), up).await.unwrap();
    }
    let mut drivers = ["a", "b"].map(|id| {
        Driver::on_tokio(Arc::new(cell.clone()))
            .with_scheduler(ServiceScheduler::new().with_lost_grace(Duration::ZERO))
            .with_job(job_id(&format!("scheduler-{id}")))
    });
    let placed = placed(&mut drivers);
    for (count, expected) in [(3, [3, 0]), (5, [5, 0])] {
        put(&cell, GroupKind::Service { count }).await;
        for driver in &mut drivers {
            driver.round(cell.state()).await.unwrap();
        }
        assert_eq!(placed(), expected);
    }
    drop(members.remove(0));
    for driver in &mut drivers {
        driver.round(cell.state()).await.unwrap();
    }
    let [first, second] = placed();
    assert!(first == 5 && second > 0, "{first} and {second}");
}

/// A driver that stands by does the work when the one in charge has not done it for some time.
#[tokio::test]
async fn a_driver_that_hangs_while_its_job_is_up_stops_nobody() {
    let clock = Arc::new(ManualClock::at(1000));
    let cell = LocalCluster::new(Arc::<ManualClock>::clone(&clock));
    let _member = cell.join(host("a", 1000)).await.unwrap();
    let start = ["hangs", "stands-by"].map(|id| job(id, "schedulers", "a", 1));
    let start = start
        .into_iter()
        .fold(Transaction::default(), Transaction::start);
    let schedulers = Group {
        scheduler: Some("nobody".to_owned()),
        ..group("schedulers", GroupKind::Service { count: 2 }, 1)
    };
    cell.commit(start.put_group(schedulers)).await.unwrap();
    let up = ["hangs", "stands-by"].map(|id| (job_id(id), phase(Phase::Up)));
    cell.report(&host_id("a"), up.to_vec()).await.unwrap();
    put(&cell, GroupKind::Service { count: 3 }).await;

    let ids = SeededIds::new(1);
    let mut driver = Driver::new(
        Arc::new(cell.clone()),
        Arc::<ManualClock>::clone(&clock),
        Arc::new(flynn_sched::remote::TokioTimer),
        ids,
    )
    .with_scheduler(ServiceScheduler::new())
    .with_job(job_id("stands-by"));
    let rounded = driver.round(cell.state()).await.unwrap();
    assert_eq!(driver.counters().placements(), 0);
    assert!(rounded.wake_at_ms.is_some());
    clock.advance(Driver::STAND_BY);
    driver.round(cell.state()).await.unwrap();
    assert_eq!(driver.counters().placements(), 3);
}

/// A host's daemon schedules until jobs of the cell do, and again when they are lost.
#[tokio::test]
async fn a_driver_that_is_no_job_schedules_while_no_job_does() {
    let cell = LocalCluster::new(Arc::new(ManualClock::at(1000)));
    let _member = cell.join(host("a", 1000)).await.unwrap();
    let other = cell.join(host("b", 1000)).await.unwrap();
    let mut driver = Driver::on_tokio(Arc::new(cell.clone()))
        .with_scheduler(ServiceScheduler::new())
        .until_jobs(|spec| spec.args == ["scheduler"]);
    put(&cell, GroupKind::Service { count: 1 }).await;
    driver.round(cell.state()).await.unwrap();
    assert_eq!(driver.counters().placements(), 1);

    let spec = JobSpec {
        args: vec!["scheduler".to_owned()],
        ..JobSpec::default()
    };
    let schedulers = Group {
        scheduler: Some("nobody".to_owned()),
        spec: Arc::new(spec),
        ..group("schedulers", GroupKind::Service { count: 1 }, 1)
    };
    let start = Transaction::default().start(job("scheduler", "schedulers", "b", 1));
    cell.commit(start.put_group(schedulers)).await.unwrap();
    let up = vec![(job_id("scheduler"), phase(Phase::Up))];
    cell.report(&host_id("b"), up).await.unwrap();
    put(&cell, GroupKind::Service { count: 2 }).await;
    driver.round(cell.state()).await.unwrap();
    assert_eq!(driver.counters().placements(), 1);

    drop(other);
    driver.round(cell.state()).await.unwrap();
    assert_eq!(driver.counters().placements(), 2);
}
