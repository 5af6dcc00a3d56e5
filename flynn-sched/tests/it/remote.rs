//! What is particular about a cell in a discovery backend.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use flynn_discovery::{
    Backend,
    backend::{Condition, Entry, Key, Limits, ListOptions, MemoryBackend, Op, Prefix},
};
use flynn_sched::{
    Cluster, ClusterState, DiscoveryCluster, Driver, Error, GroupKind, HostLink, Phase,
    Transaction,
    clock::{Clock, ManualClock},
    remote::{AdmittedWorker, TokioTimer, worker_key},
    scheduler::{SeededIds, ServiceScheduler},
    spec::{CheckKind, Partition, RestartPolicy},
    transaction::Change,
};
use futures::StreamExt;
use serde_json::json;

use crate::{
    cut_off::{CutOff, SLOW_READ},
    fixture::{group, group_id, host, host_id, job, job_id, memory, phase, until},
};

#[tokio::test(start_paused = true)]
async fn a_host_whose_reads_hang_outlasts_a_short_outage() {
    let ttl = DiscoveryCluster::LEASE_TTL;
    for tenths in 0..10 {
        let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let cut_off = CutOff::over(Arc::clone(&backend));
        let link = DiscoveryCluster::new(Arc::clone(&cut_off) as Arc<dyn Backend>);
        let _member = link.join(host("a", 100)).await.unwrap();
        cut_off.is_slow.store(true, Ordering::SeqCst);
        tokio::time::sleep(ttl + ttl * tenths / 10).await;
        cut_off.is_cut.store(true, Ordering::SeqCst);
        tokio::time::sleep(ttl / 2).await;
        cut_off.is_cut.store(false, Ordering::SeqCst);
        tokio::time::sleep(ttl).await;
        let entry = backend.get(&Key::parse("cell/hosts/a").unwrap()).await;
        assert!(entry.unwrap().is_some(), "cut off at {tenths} tenths");
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_that_was_cut_off_is_lost_and_joins_again_by_itself() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let cut_off = CutOff::over(Arc::clone(&backend));
    let clock = Arc::new(ManualClock::at(5000));
    let observer = DiscoveryCluster::new(backend).with_clock(Arc::clone(&clock) as Arc<dyn Clock>);
    let link = DiscoveryCluster::new(Arc::clone(&cut_off) as Arc<dyn Backend>);
    let member = link.join(host("a", 100)).await.unwrap();
    let a = host_id("a");
    let is_lost = |state: &ClusterState| state.host(&a).unwrap().lost_since_ms.is_some();
    until(&observer, "it is alive", |state| state.host(&a).is_some()).await;
    tokio::time::sleep(10 * DiscoveryCluster::LEASE_TTL).await;
    assert!(!is_lost(&observer.snapshot().await.unwrap()), "renewals");

    cut_off.is_cut.store(true, Ordering::SeqCst);
    clock.advance(Duration::from_secs(1));
    let state = until(&observer, "it is lost", is_lost).await;
    assert_eq!(state.host(&a).unwrap().lost_since_ms, Some(6000));
    clock.advance(Duration::from_secs(60));
    cut_off.is_cut.store(false, Ordering::SeqCst);
    let state = until(&observer, "it is back", |state| !is_lost(state)).await;
    assert_eq!(state.host(&a).unwrap().joined_ms, 66_000);
    tokio::time::sleep(10 * DiscoveryCluster::LEASE_TTL).await;
    assert!(!is_lost(&observer.snapshot().await.unwrap()), "renewals");
    member.leave().await.unwrap();
    until(&observer, "it has left", is_lost).await;
}

#[tokio::test(start_paused = true)]
async fn an_update_is_stored_although_the_answer_to_the_one_before_was_lost() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let cell = DiscoveryCluster::new(Arc::clone(&backend));
    let member = cell.join(host("a", 100)).await.unwrap();
    // A write whose answer was lost leaves a version that the host does not know.
    let key = Key::parse("cell/hosts/a").unwrap();
    let Entry { value, lease, .. } = backend.get(&key).await.unwrap().unwrap();
    let again = vec![Op::Put { key, value, lease }];
    backend.commit(Vec::new(), again).await.unwrap();

    let mut draining = host("a", 100);
    draining.is_draining = true;
    member.update(draining).await.unwrap();
    until(&cell, "it drains", |state| {
        state.hosts().any(|host| host.host.is_draining)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_host_that_often_updates_its_description_keeps_its_lease() {
    let clock = Arc::new(ManualClock::at(5000));
    let cell = DiscoveryCluster::new(Arc::new(MemoryBackend::new()))
        .with_clock(Arc::clone(&clock) as Arc<dyn Clock>);
    let member = cell.join(host("a", 100)).await.unwrap();
    until(&cell, "it is alive", |state| state.hosts().count() == 1).await;
    // More often than the lease is renewed, for longer than it lasts.
    for memory in 101..120 {
        clock.advance(DiscoveryCluster::LEASE_TTL / 5);
        tokio::time::sleep(DiscoveryCluster::LEASE_TTL / 5).await;
        member.update(host("a", memory)).await.unwrap();
    }
    let last = host("a", 119);
    let state = until(&cell, "it has its last description", |state| {
        *state.host(&host_id("a")).unwrap().host == last
    })
    .await;
    let host = state.host(&host_id("a")).unwrap();
    assert_eq!(host.joined_ms, 5000, "it was never lost");
}

#[tokio::test]
async fn a_job_whose_record_is_of_a_later_version_runs_on() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let cell = DiscoveryCluster::new(Arc::clone(&backend));
    let _member = cell.join(host("a", 100)).await.unwrap();
    until(&cell, "it is alive", |state| state.hosts().count() == 1).await;
    for (id, later) in [
        ("record", r#"{"group":"g","spec":{"args":"a sentence"}}"#),
        (
            "description",
            r#"{"group":"g","spec":"00000000000000000000000000000001"}"#,
        ),
    ] {
        let key = Key::parse(format!("cell/jobs/a/{id}")).unwrap();
        let written = backend.put(&key, Bytes::from_static(later.as_bytes()), Condition::Any);
        written.await.unwrap();
    }
    let key = Key::parse("cell/specs/00000000000000000000000000000001").unwrap();
    let description = Bytes::from_static(br#"{"args":"a sentence"}"#);
    backend
        .put(&key, description, Condition::Any)
        .await
        .unwrap();
    // The host runs what is listed and not stopping, and starts nothing that has ended.
    let jobs = cell
        .assignments(&host_id("a"))
        .next()
        .await
        .unwrap()
        .unwrap();
    let listed: Vec<_> = jobs
        .iter()
        .map(|job| (job.id.as_str(), job.is_stopping, job.status.phase))
        .collect();
    assert_eq!(
        listed,
        [
            ("description", false, Phase::Done),
            ("record", false, Phase::Done)
        ]
    );
}

#[tokio::test]
async fn a_store_that_was_emptied_ends_no_jobs() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let cell = DiscoveryCluster::new(Arc::clone(&backend));
    let _member = cell.join(host("a", 100)).await.unwrap();
    let none = cell.assignments(&host_id("a")).next().await;
    assert!(none.unwrap().unwrap().is_empty());
    let key = Key::parse("cell/jobs/a/j").unwrap();
    let record = Bytes::from_static(br#"{"group":"g","spec":"00000000000000000000000000000001"}"#);
    backend.put(&key, record, Condition::Any).await.unwrap();
    let one = cell.assignments(&host_id("a")).next().await;
    assert_eq!(one.unwrap().unwrap().len(), 1);
    backend.delete(&key, Condition::Any).await.unwrap();
    let emptied = cell.assignments(&host_id("a")).next().await.unwrap();
    let error = emptied.unwrap_err();
    let why = std::error::Error::source(&error).unwrap().to_string();
    assert!(why.contains("restore it"), "{why}");
    // In a cell that is there, it has no jobs any more.
    let placed = Key::parse("cell/seq/a").unwrap();
    backend
        .put(&placed, Bytes::new(), Condition::Any)
        .await
        .unwrap();
    let none = cell.assignments(&host_id("a")).next().await;
    assert!(none.unwrap().unwrap().is_empty());
}

#[tokio::test]
async fn a_watch_that_begins_with_an_old_state_ends_no_jobs() {
    // Made first, so that its revision is lower.
    let old = MemoryBackend::new();
    let backend = CutOff::over(Arc::new(MemoryBackend::new()));
    let cell = DiscoveryCluster::new(Arc::<CutOff>::clone(&backend));
    let key = Key::parse("cell/jobs/a/j").unwrap();
    let put = backend.put(&key, Bytes::new(), Condition::Any);
    put.await.unwrap();
    let placed = Key::parse("cell/seq/a").unwrap();
    let put = backend.put(&placed, Bytes::new(), Condition::Any);
    put.await.unwrap();
    let jobs = cell.assignments(&host_id("a")).next().await;
    assert_eq!(jobs.unwrap().unwrap().len(), 1);
    backend.behind.set(old).unwrap();
    let jobs = cell.assignments(&host_id("a")).next().await;
    jobs.unwrap().unwrap_err();
}

#[tokio::test]
async fn a_job_with_a_restart_policy_or_check_of_a_later_release_keeps_its_service() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let cell = DiscoveryCluster::new(Arc::clone(&backend));
    let _member = cell.join(host("a", 100)).await.unwrap();
    let later = json!({
        "restart": "when_idle",
        "ports": [{"service": {"name": "web", "check": {"kind": {"type": "grpc"}, "threshold": 5}}}],
    });
    let hash = "00000000000000000000000000000001";
    for (key, value) in [
        (format!("cell/specs/{hash}"), later),
        (
            "cell/jobs/a/j".to_owned(),
            json!({"group": "g", "spec": hash}),
        ),
    ] {
        let key = Key::parse(key).unwrap();
        let written = backend.put(&key, value.to_string().into(), Condition::Any);
        written.await.unwrap();
    }
    let jobs = cell.assignments(&host_id("a")).next().await;
    let jobs = jobs.unwrap().unwrap();
    let spec = &jobs[0].spec;
    assert_eq!(spec.restart, RestartPolicy::Always);
    let service = spec.ports[0].service.as_ref().unwrap();
    let check = service.check.as_ref().unwrap();
    assert_eq!((service.name.as_str(), check.threshold), ("web", 5));
    assert_eq!(check.kind, CheckKind::Tcp);
}

/// No scheduler takes it for a group that is gone.
#[tokio::test]
async fn a_group_whose_record_is_of_a_later_version_keeps_its_jobs() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let cell = DiscoveryCluster::new(Arc::clone(&backend));
    let _member = cell.join(host("a", 100)).await.unwrap();
    until(&cell, "it is alive", |state| state.hosts().count() == 1).await;
    let start = Transaction::default().start(job("j", "g", "a", 60));
    cell.commit(start).await.unwrap();
    let key = Key::parse("cell/groups/g").unwrap();
    let later = Bytes::from_static(br#"{"id":"g","kind":{"type":"tidal"},"spec":{}}"#);
    backend.put(&key, later, Condition::Any).await.unwrap();
    let is_known = |state: &ClusterState| state.group(&group_id("g")).is_some();
    let state = until(&cell, "the group is listed", is_known).await;
    let mut driver =
        Driver::on_tokio(Arc::new(cell.clone())).with_scheduler(ServiceScheduler::new());
    let rounded = driver.round(state).await.unwrap();
    assert!(!rounded.state.job(&job_id("j")).unwrap().is_stopping);
}

#[tokio::test]
async fn a_new_observer_sees_lost_hosts_with_their_jobs() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let cell = DiscoveryCluster::new(Arc::clone(&backend));
    let member = cell.join(host("a", 100)).await.unwrap();
    until(&cell, "it is alive", |state| state.hosts().count() == 1).await;
    let start = Transaction::default().start(job("j", "g", "a", 60));
    cell.commit(start).await.unwrap();
    member.leave().await.unwrap();
    let clock = Arc::new(ManualClock::at(7000));
    let observer = DiscoveryCluster::new(backend).with_clock(clock);
    let state = observer.snapshot().await.unwrap();
    let lost = state.host(&host_id("a")).unwrap();
    assert_eq!(lost.lost_since_ms, Some(7000));
    assert_eq!(*lost.host, host("a", 100), "what it said is remembered");
    assert_eq!(state.jobs_on(&host_id("a")).count(), 1);
}

/// A host that was broken into says of itself what it likes.
#[tokio::test]
async fn a_worker_has_apps_and_no_part_of_the_platform_whatever_it_says() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let mark = worker_key(&host_id("a"));
    let marked = backend.put(&mark, Bytes::new(), Condition::Any).await;
    marked.unwrap();
    let cell = DiscoveryCluster::new(backend);
    let mut joined = Vec::new();
    for host in [host("a", 100), host("b", 100)] {
        joined.push(cell.join(host).await.unwrap());
    }
    let state = until(&cell, "both hosts", |state| state.hosts().count() == 2).await;
    let part = |id, on| {
        let mut job = job(id, "router", on, 1);
        Arc::make_mut(&mut job.spec).partition = Partition::System;
        job
    };
    let jobs = [
        part("part-a", "a"),
        part("part-b", "b"),
        job("app", "g", "a", 1),
    ];
    let start = jobs
        .into_iter()
        .fold(Transaction::on(&state), Transaction::start);
    let refused = cell.commit(start).await.unwrap().refused;
    let refused: Vec<&str> = refused.iter().map(|refusal| &*refusal.why).collect();
    assert_eq!(refused, ["is a worker, which only runs apps"]);
}

#[tokio::test]
async fn a_worker_has_the_address_and_at_most_the_room_that_it_was_admitted_with() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let admitted = AdmittedWorker {
        addr: "10.0.0.9".to_owned(),
        capacity: memory(50),
    };
    let value = serde_json::to_vec(&admitted).unwrap();
    let key = worker_key(&host_id("a"));
    let put = backend.put(&key, value.into(), Condition::Any).await;
    put.unwrap();
    let cell = DiscoveryCluster::new(backend);
    let _joined = cell.join(host("a", 100)).await.unwrap();
    let state = until(&cell, "the worker", |state| state.hosts().count() == 1).await;
    let worker = &state.host(&host_id("a")).unwrap().host;
    assert_eq!(worker.addr, admitted.addr);
    assert_eq!(worker.capacity, admitted.capacity);
}

/// Otherwise `flynn-host remove` would look for its member in the store, and fail.
#[tokio::test]
async fn a_lost_worker_that_has_damaged_its_record_is_still_a_worker() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let mark = worker_key(&host_id("a"));
    let marked = backend.put(&mark, Bytes::new(), Condition::Any).await;
    marked.unwrap();
    let cell = DiscoveryCluster::new(Arc::clone(&backend));
    let _member = cell.join(host("a", 100)).await.unwrap();
    until(&cell, "it is alive", |state| state.hosts().count() == 1).await;
    let start = Transaction::default().start(job("j", "g", "a", 1));
    cell.commit(start).await.unwrap();
    let damage = vec![
        Op::put(Key::parse("cell/known/a").unwrap(), "damaged"),
        Op::delete(Key::parse("cell/hosts/a").unwrap()),
    ];
    backend.commit(Vec::new(), damage).await.unwrap();
    let state = DiscoveryCluster::new(backend).snapshot().await.unwrap();
    assert!(state.host(&host_id("a")).unwrap().host.is_worker);
}

#[tokio::test]
async fn a_host_that_starts_anew_is_told_what_it_said_of_its_jobs() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let cell = DiscoveryCluster::new(backend);
    let _member = cell.join(host("a", 100)).await.unwrap();
    until(&cell, "it is alive", |state| state.hosts().count() == 1).await;
    let start = Transaction::default().start(job("j", "g", "a", 1));
    cell.commit(start).await.unwrap();
    let done = vec![(job_id("j"), phase(Phase::Done))];
    cell.report(&host_id("a"), done).await.unwrap();
    let mut assignments = cell.assignments(&host_id("a"));
    let jobs = assignments.next().await.unwrap().unwrap();
    assert_eq!(jobs[0].status.phase, Phase::Done);
}

#[tokio::test]
async fn a_large_transaction_is_split_and_still_applied_whole() {
    let cell = DiscoveryCluster::new(Arc::new(MemoryBackend::new()));
    let mut members = Vec::new();
    for n in 0..20 {
        let id = format!("h{n}");
        members.push(cell.join(host(&id, 1000)).await.unwrap());
    }
    until(&cell, "all are there", |state| state.hosts().count() == 20).await;
    let state = cell.snapshot().await.unwrap();
    let put = Transaction::on(&state).put_group(group("g", GroupKind::Service { count: 9 }, 1));
    let state = cell.commit(put).await.unwrap().state;
    let guard = Change::ExpectGroup {
        group: group_id("g"),
        version: state.group_version(&group_id("g")),
    };
    let transaction = (0..9000).fold(Transaction::on(&state).with(guard), |transaction, n| {
        transaction.start(job(&format!("j{n}"), "g", &format!("h{}", n % 20), 1))
    });
    let error = cell
        .commit(transaction.clone().all_or_nothing())
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Invalid { .. }), "{error}");
    let committed = cell.commit(transaction).await.unwrap();
    assert_eq!(committed.refused, vec![]);
    assert_eq!(committed.state.jobs().count(), 9000);
}

#[tokio::test]
async fn more_unneeded_descriptions_than_one_commit_takes_are_still_swept() {
    let backend = CutOff::over(Arc::new(MemoryBackend::new()));
    let left = serde_json::to_vec(&flynn_sched::JobSpec::default()).unwrap();
    for number in 0..Limits::LEAST.ops {
        let key = Key::parse(format!("cell/specs/{number:032x}")).unwrap();
        let written = backend.put(&key, left.clone().into(), Condition::Absent);
        written.await.unwrap();
    }
    let cell = DiscoveryCluster::new(Arc::<CutOff>::clone(&backend));
    let _member = cell.join(host("a", 100)).await.unwrap();
    until(&cell, "it is alive", |state| state.hosts().count() == 1).await;
    let start = Transaction::default().start(job("j", "g", "a", 1));
    cell.commit(start).await.unwrap();
    let done = vec![(job_id("j"), phase(Phase::Done))];
    cell.report(&host_id("a"), done).await.unwrap();
    until(&cell, "it has ended", |state| {
        state.jobs().all(|job| job.status.phase.is_final())
    })
    .await;
    let remove = Transaction::default().remove(job_id("j"));
    cell.commit(remove).await.unwrap();
    let specs = Prefix::parse("cell/specs/").unwrap();
    let kept = backend.list(&specs, ListOptions::default()).await.unwrap();
    assert!(kept.entries.len() < Limits::LEAST.ops);
}

#[tokio::test]
async fn a_transaction_is_split_by_the_bytes_that_the_store_takes() {
    let cell = DiscoveryCluster::new(CutOff::over(Arc::new(MemoryBackend::new())));
    let transaction = (0..10).fold(Transaction::default(), |transaction, n| {
        let mut large = group(&format!("g{n}"), GroupKind::Service { count: 1 }, 1);
        Arc::make_mut(&mut large.spec).args = vec!["x".repeat(95 << 10)];
        transaction.put_group(large)
    });
    let committed = cell.commit(transaction).await.unwrap();
    assert_eq!(committed.state.groups().count(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_host_that_keeps_rewriting_its_key_holds_up_no_other_host() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let link = DiscoveryCluster::new(Arc::clone(&backend));
    let _restless = link.join(host("restless", 100)).await.unwrap();
    let _calm = link.join(host("calm", 100)).await.unwrap();
    let cell = DiscoveryCluster::new(CutOff::over(backend));
    until(&cell, "both are there", |state| state.hosts().count() == 2).await;
    let transaction = Transaction::default()
        .put_group(group("g", GroupKind::Service { count: 3 }, 1))
        .start(job("j1", "g", "restless", 1))
        .start(job("j2", "g", "calm", 1))
        .start(job("j3", "g", "restless", 1))
        .with(Change::Note {
            group: group_id("g"),
            status: Arc::default(),
        })
        .start(job("j4", "g", "calm", 1))
        .start(job("j5", "other", "calm", 1));
    let expected = [1, 3, 4, 5].map(|at| transaction.changes[at].clone());
    let committed = cell.commit(transaction).await.unwrap();
    assert_eq!(committed.state.jobs().count(), 2);
    let refused: Vec<_> = committed.refused.into_iter().map(|no| no.change).collect();
    assert_eq!(refused, expected);
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_keeps_rewriting_its_key_is_avoided_for_a_minute() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let admit = Op::put(worker_key(&host_id("restless")), "");
    backend.commit(Vec::new(), vec![admit]).await.unwrap();
    let link = DiscoveryCluster::new(Arc::clone(&backend));
    let _restless = link.join(host("restless", 1000)).await.unwrap();
    let _calm = link.join(host("calm", 100)).await.unwrap();
    let cell = DiscoveryCluster::new(CutOff::over(backend));
    let put = Transaction::default().put_group(group("g", GroupKind::Service { count: 3 }, 40));
    let state = cell.commit(put).await.unwrap().state;
    let clock = Arc::new(ManualClock::at(5000));
    let mut driver = Driver::new(
        Arc::new(cell),
        Arc::clone(&clock) as Arc<dyn Clock>,
        Arc::new(TokioTimer),
        SeededIds::new(1),
    )
    .with_scheduler(ServiceScheduler::new());
    let first = driver.round(state).await.unwrap();
    clock.advance(Duration::from_secs(1));
    let second = driver.round(first.state).await.unwrap();
    assert!(!second.is_contended);
    assert_eq!(second.state.jobs_on(&host_id("calm")).count(), 2);
    assert_eq!(second.wake_at_ms, Some(65_000));
    clock.advance(Duration::from_secs(59));
    let third = driver.round(second.state).await.unwrap();
    assert!(third.is_contended, "the last job is tried on the worker");
}

#[tokio::test(start_paused = true)]
async fn a_change_that_is_too_large_holds_up_no_other_group() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let roomy = DiscoveryCluster::new(Arc::clone(&backend));
    let _member = roomy.join(host("a", 100)).await.unwrap();
    until(&roomy, "it is alive", |state| state.hosts().count() == 1).await;
    let mut large = job("large", "g", "a", 60);
    Arc::make_mut(&mut large.spec).args = vec!["x".repeat(Limits::LEAST.value_bytes)];
    let start = Transaction::default().start(large);
    let state = roomy.commit(start).await.unwrap().state;
    let transaction = Transaction::on(&state)
        .stop(job_id("large"))
        .start(job("same-group", "g", "a", 1))
        .start(job("needs-room", "h", "a", 60))
        .start(job("small", "i", "a", 1));
    let cell = DiscoveryCluster::new(CutOff::over(backend));
    let committed = cell.commit(transaction).await.unwrap();
    assert!(committed.state.job(&job_id("small")).is_some());
    let conflicts: Vec<_> = committed.refused.iter().map(|no| no.is_conflict).collect();
    assert_eq!(conflicts, [false, false, true]);
}

#[tokio::test]
async fn two_changes_that_are_too_large_are_both_refused() {
    let cell = DiscoveryCluster::new(CutOff::over(Arc::new(MemoryBackend::new())));
    let mut transaction = Transaction::default();
    for id in ["g", "h"] {
        let mut large = group(id, GroupKind::Service { count: 1 }, 1);
        Arc::make_mut(&mut large.spec).args = vec!["x".repeat(Limits::LEAST.value_bytes)];
        transaction = transaction.put_group(large);
    }
    assert_eq!(cell.commit(transaction).await.unwrap().refused.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn removing_what_is_gone_does_not_wait_for_changes_outside_the_cell() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let cell = DiscoveryCluster::new(Arc::clone(&backend));
    let state = cell.snapshot().await.unwrap();
    let other = Op::put(Key::parse("other").unwrap(), "value");
    backend.commit(Vec::new(), vec![other]).await.unwrap();
    let began = tokio::time::Instant::now();
    let removal = |state: &ClusterState| Transaction::on(state).remove_group(group_id("gone"));
    let state = cell.commit(removal(&state)).await.unwrap().state;
    cell.commit(removal(&state)).await.unwrap();
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test]
async fn a_damaged_value_hides_nothing_else() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let key = |key: &str| Key::parse(key).unwrap();
    for damaged in [
        "cell/hosts/bad",
        "cell/groups/bad",
        "cell/jobs/a/bad",
        "cell/later/x",
    ] {
        let value = Bytes::from_static(b"{nonsense");
        backend
            .put(&key(damaged), value, Condition::Any)
            .await
            .unwrap();
    }
    let cell = DiscoveryCluster::new(backend);
    let _member = cell.join(host("a", 100)).await.unwrap();
    let is_alive = |state: &ClusterState| state.host(&host_id("a")).is_some();
    until(&cell, "it is alive", is_alive).await;
    let start = Transaction::default().start(job("j", "g", "a", 1));
    let committed = cell.commit(start).await.unwrap();
    assert_eq!(committed.state.jobs().count(), 1);
    let mut assignments = cell.assignments(&host_id("a"));
    let jobs = assignments.next().await.unwrap().unwrap();
    assert!(jobs.iter().any(|job| job.id == job_id("j")));
}

#[tokio::test(start_paused = true)]
async fn a_host_reads_the_descriptions_of_many_jobs_at_once() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let cell = DiscoveryCluster::new(Arc::clone(&backend));
    let _member = cell.join(host("a", 100_000)).await.unwrap();
    until(&cell, "it is alive", |it| it.host(&host_id("a")).is_some()).await;
    let jobs = (1..=30).map(|mib| job(&format!("j{mib}"), "g", "a", mib));
    let start = jobs.fold(Transaction::default(), Transaction::start);
    cell.commit(start).await.unwrap();

    let slow = CutOff::over(backend);
    slow.is_slow.store(true, Ordering::SeqCst);
    let mut assignments = DiscoveryCluster::new(slow).assignments(&host_id("a"));
    let jobs = tokio::time::timeout(SLOW_READ * 2, assignments.next()).await;
    let jobs = jobs.expect("one round of reads").unwrap().unwrap();
    let is_read = |mib| jobs.iter().any(|job| job.spec.request == memory(mib));
    assert!((1..=30).all(is_read));
}

#[tokio::test]
async fn ids_that_are_no_keys_are_refused_by_name() {
    let cell = DiscoveryCluster::new(Arc::new(MemoryBackend::new()));
    let put = Transaction::default().put_group(group("..", GroupKind::Service { count: 1 }, 1));
    let error = cell.commit(put).await.unwrap_err();
    assert!(error.to_string().contains("cell/groups/.."), "{error}");
}

#[tokio::test(start_paused = true)]
async fn without_its_store_a_cell_says_so_in_time() {
    let silent = CutOff::over(Arc::new(MemoryBackend::new()));
    silent.is_silent.store(true, Ordering::SeqCst);
    let cell = DiscoveryCluster::new(silent);
    let error = cell.snapshot().await.unwrap_err();
    assert!(error.is_transient());
    assert!(error.to_string().contains("waiting for news"), "{error}");
}
