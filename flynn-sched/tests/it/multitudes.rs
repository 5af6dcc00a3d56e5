//! As much as anybody could ask for at once: the answer is clear, and costs no more than what is there.
//!
//! The whole million in one transaction is placed, applied and verified by the bench `sched`, case `place_1m_10k`; without
//! optimisation a tenth of it is what a test has time for.

use std::sync::Arc;

use flynn_sched::{
    Cluster, ClusterState, Error, Group, GroupKind, GroupStatus, Host, HostLink, Job, LocalCluster,
    Phase, Scheduler, Transaction,
    clock::ManualClock,
    scheduler::{Agenda, BatchScheduler, SeededIds, ServiceScheduler},
    transaction::Change,
};

use crate::fixture::{group, group_id, host, host_id, job, phase, spec};

const MANY: u32 = 20_000;
const HOSTS: u32 = 100;

fn cell(hosts: u32, jobs_a_host: u32) -> ClusterState {
    (0..hosts).fold(ClusterState::default(), |state, n| {
        let host = host(&format!("h{n}"), jobs_a_host.into());
        state.host_joined(host, 0).unwrap()
    })
}

/// What a scheduler proposes for one group on a cell, and the cell after it.
fn round(scheduler: &mut dyn Scheduler, state: &ClusterState) -> (Transaction, ClusterState) {
    let mut ids = SeededIds::new(state.revision());
    let mut proposed = Agenda::default().round(scheduler, state, 120_000, &mut ids);
    let transaction = proposed.pop().unwrap_or_default();
    assert!(proposed.is_empty());
    let applied = state.apply(&transaction).unwrap();
    assert!(applied.refused.is_empty());
    (transaction, applied.state)
}

fn starts(transaction: &Transaction) -> usize {
    let is_start = |change: &&Change| matches!(change, Change::Start(_));
    transaction.changes.iter().filter(is_start).count()
}

fn status(state: &ClusterState) -> GroupStatus {
    let status = state.group_status(&group_id("g"));
    GroupStatus::clone(status.expect("there is something to say"))
}

fn with(state: &ClusterState, group: Group) -> ClusterState {
    let put = Transaction::on(state).put_group(group);
    state.apply(&put).unwrap().state
}

#[tokio::test]
async fn a_multitude_of_starts_in_one_call_is_taken_as_far_as_there_is_room() {
    let cell = LocalCluster::new(Arc::new(ManualClock::at(1000)));
    let mut members = Vec::new();
    for n in 0..HOSTS {
        let host = host(&format!("h{n}"), (MANY / HOSTS).into());
        members.push(cell.join(host).await.unwrap());
    }
    let description = spec(1);
    let before = cell.state();
    let start = (0..MANY + 7).fold(Transaction::on(&before), |transaction, n| {
        transaction.start(Job {
            spec: Arc::clone(&description),
            ..job(&format!("j{n}"), "g", &format!("h{}", n % HOSTS), 0)
        })
    });
    let whole = start.clone().all_or_nothing();
    let error = cell.commit(whole).await.unwrap_err();
    assert!(matches!(error, Error::Conflict { .. }), "{error}");
    assert_eq!(
        error.to_string(),
        "host h0: needs 1 MiB of memory, 0 B is free"
    );
    assert_eq!(
        cell.state().revision(),
        before.revision(),
        "nothing happened"
    );
    let committed = cell.commit(start).await.unwrap();
    assert_eq!(committed.state.jobs().count(), MANY as usize);
    assert_eq!(committed.refused.len(), 7);
    for refused in &committed.refused {
        assert!(refused.host.is_some() && refused.is_conflict);
        assert_eq!(refused.why, "needs 1 MiB of memory, 0 B is free");
    }
    for host in committed.state.hosts() {
        assert_eq!(host.promised, host.host.capacity);
    }
}

#[test]
fn a_group_of_millions_on_a_cell_for_ten_gets_ten_and_is_told_what_the_rest_lacks() {
    for count in [1_000_000, u32::MAX] {
        let retries = 0;
        let cases: [(GroupKind, Box<dyn Scheduler>); 2] = [
            (
                GroupKind::Service { count },
                Box::new(ServiceScheduler::new()),
            ),
            (
                GroupKind::Batch { count, retries },
                Box::new(BatchScheduler::new()),
            ),
        ];
        for (kind, mut scheduler) in cases {
            let state = with(&cell(2, 5), group("g", kind.clone(), 1));
            let (transaction, state) = round(scheduler.as_mut(), &state);
            assert_eq!(starts(&transaction), 10, "{kind:?}");
            assert!(transaction.changes.len() < 20, "{kind:?}");
            let status = status(&state);
            assert_eq!(status.missing, count - 10, "{kind:?}");
            let blocked = status.blocked.unwrap();
            assert!(
                blocked.contains("none of 2 hosts has room for it"),
                "{blocked}"
            );
            assert!(
                blocked.contains("needs 1 MiB of memory, 0 B is free"),
                "{blocked}"
            );
            let (transaction, _) = round(scheduler.as_mut(), &state);
            assert_eq!(starts(&transaction), 0, "{kind:?}");
        }
    }
}

#[test]
fn as_many_on_every_host_as_there_are_numbers_are_as_many_as_fit() {
    let kind = GroupKind::Omni { per_host: u32::MAX };
    let state = with(&cell(2, 5), group("g", kind, 1));
    let (transaction, state) = round(&mut ServiceScheduler::new(), &state);
    assert_eq!(starts(&transaction), 10);
    assert!(status(&state).blocked.unwrap().contains("of memory"));
}

#[test]
fn a_multitude_that_fits_is_placed_by_two_rounds_and_then_there_is_rest() {
    let kind = GroupKind::Service { count: MANY };
    let state = with(&cell(HOSTS, MANY / HOSTS), group("g", kind, 1));
    let mut scheduler = ServiceScheduler::new();
    let (first, state) = round(&mut scheduler, &state);
    let (second, state) = round(&mut scheduler, &state);
    assert_eq!(starts(&first) + starts(&second), MANY as usize);
    for host in state.hosts() {
        assert_eq!(host.promised, host.host.capacity);
    }
    let (transaction, _) = round(&mut scheduler, &state);
    assert_eq!(starts(&transaction), 0);
}

#[test]
fn a_huge_group_does_not_hold_up_the_others() {
    let kinds = [
        GroupKind::Service { count: 10_100 },
        GroupKind::Omni { per_host: 2525 },
    ];
    for kind in kinds {
        let state = with(&cell(4, 3000), group("g", kind, 1));
        let state = with(&state, group("small", GroupKind::Service { count: 1 }, 1));
        let mut scheduler = ServiceScheduler::new();
        let (transaction, state) = round(&mut scheduler, &state);
        assert_eq!(starts(&transaction), 10_001);
        assert_eq!(state.jobs_of(&group_id("small")).count(), 1);
        let status = status(&state);
        assert_eq!((status.missing, status.blocked), (100, None));
        let (transaction, _) = round(&mut scheduler, &state);
        assert_eq!(starts(&transaction), 100);
    }
}

#[test]
fn a_batch_remembers_its_removed_jobs_although_a_start_is_refused() {
    let (count, retries) = (60, 0);
    let batch = group("g", GroupKind::Batch { count, retries }, 1);
    let mut scheduler = BatchScheduler::new();
    let (_, state) = round(&mut scheduler, &with(&cell(1, 55), batch));
    let ends = state.jobs().map(|job| (job.id.clone(), phase(Phase::Done)));
    let state = state.reported(&host_id("h0"), ends.collect());
    // It removes five ended jobs and starts five. The host drains before that is committed.
    let (proposed, _) = round(&mut scheduler, &state);
    let draining = Host {
        is_draining: true,
        ..host("h0", 55)
    };
    let state = state.host_joined(draining, 0).unwrap();
    let applied = state.apply(&proposed).unwrap();
    assert!(!applied.refused.is_empty());
    let (_, state) = round(&mut scheduler, &applied.state);
    assert_eq!(status(&state).succeeded, 55);
}

/// A stored cell commits a large transaction in parts, and the scheduler may crash after any of them.
#[test]
fn a_batch_counts_each_job_once_wherever_its_transaction_is_cut() {
    let (count, retries) = (55, 0);
    let batch = group("g", GroupKind::Batch { count, retries }, 1);
    let mut scheduler = BatchScheduler::new();
    let (_, state) = round(&mut scheduler, &with(&cell(1, 55), batch));
    let ends = state.jobs().map(|job| (job.id.clone(), phase(Phase::Done)));
    let state = state.reported(&host_id("h0"), ends.collect());
    let (mut proposed, _) = round(&mut scheduler, &state);
    while proposed.changes.pop().is_some() {
        let cut = state.apply(&proposed).unwrap().state;
        let (next, after) = round(&mut scheduler, &cut);
        assert_eq!(starts(&next), 0);
        assert_eq!(status(&after).succeeded, 55);
        assert_eq!(after.jobs().count(), BatchScheduler::HISTORY);
    }
}

#[test]
fn a_job_that_was_counted_as_lost_is_stopped_if_its_host_returns_before_the_removal() {
    let (count, retries) = (1, 0);
    let batch = group("g", GroupKind::Batch { count, retries }, 1);
    let mut scheduler = BatchScheduler::new();
    let (_, state) = round(&mut scheduler, &with(&cell(1, 1), batch));
    let state = state.host_lost(&host_id("h0"), 1);
    let (mut proposed, _) = round(&mut scheduler, &state);
    // Only the guard and the counts are committed.
    proposed.changes.truncate(2);
    let state = state.apply(&proposed).unwrap().state;
    let state = state.host_joined(host("h0", 1), 2).unwrap();
    let (_, state) = round(&mut scheduler, &state);
    assert!(state.jobs().next().unwrap().is_stopping);
    assert_eq!(status(&state).failed, 1);
}

/// The store would refuse such a status in every round, and the group's changes behind it would wait for ever.
#[test]
fn a_long_text_of_a_host_does_not_make_a_status_too_large_to_store() {
    let (count, retries) = (1, 0);
    let batch = group("g", GroupKind::Batch { count, retries }, 1);
    let mut scheduler = BatchScheduler::new();
    let (_, state) = round(&mut scheduler, &with(&cell(1, 1), batch));
    let mut failed = phase(Phase::Failed);
    failed.error = Some("€".repeat(300_000));
    let id = state.jobs().next().unwrap().id.clone();
    let state = state.reported(&host_id("h0"), vec![(id, failed)]);
    let (_, state) = round(&mut scheduler, &state);
    let stored = serde_json::to_vec(&status(&state)).unwrap().len();
    assert!(stored < 16 * 1024, "{stored}");
    let (transaction, _) = round(&mut scheduler, &state);
    assert!(transaction.is_empty());
}
