//! A stored cell and a local one that get the same changes give the same answers.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flynn_discovery::{Backend, backend::MemoryBackend};
use flynn_sched::{
    Cluster, ClusterState, DiscoveryCluster, GroupKind, GroupStatus, HostLink, LocalCluster, Phase,
    Transaction, clock::ManualClock, cluster::Membership, transaction::Change,
};
use proptest::prelude::*;

use crate::fixture::{group, group_id, host, host_id, job, job_id, phase, until};

#[derive(Debug, Clone)]
enum Step {
    Commit(Vec<Draft>, bool),
    Join(usize),
    Leave(usize),
    Report(usize, Phase),
}

/// A change that can be made of either cell's snapshot.
#[derive(Debug, Clone)]
enum Draft {
    Guard(usize, bool),
    Start(usize, usize, usize, u64),
    Stop(usize),
    Remove(usize),
    Put(usize),
    RemoveGroup(usize),
    Note(usize, u32),
    Forget(usize),
}

fn name(prefix: &str, n: usize) -> String {
    format!("{prefix}{n}")
}

impl Draft {
    fn on(&self, state: &ClusterState) -> Change {
        let g = |n: &usize| group_id(&name("g", *n));
        match self {
            Self::Guard(n, holds) => Change::ExpectGroup {
                version: state.group_version(&g(n)) + u64::from(!holds),
                group: g(n),
            },
            Self::Start(j, n, h, mib) => Change::Start(Arc::new(job(
                &name("j", *j),
                &name("g", *n),
                &name("h", *h),
                *mib,
            ))),
            Self::Stop(j) => Change::Stop(job_id(&name("j", *j))),
            Self::Remove(j) => Change::Remove(job_id(&name("j", *j))),
            Self::Put(n) => Change::PutGroup(Arc::new(group(
                &name("g", *n),
                GroupKind::Service { count: 1 },
                1,
            ))),
            Self::RemoveGroup(n) => Change::RemoveGroup(g(n)),
            Self::Note(n, missing) => Change::Note {
                group: g(n),
                status: Arc::new(GroupStatus {
                    missing: *missing,
                    ..GroupStatus::default()
                }),
            },
            Self::Forget(h) => Change::ForgetHost(host_id(&name("h", *h))),
        }
    }
}

fn any_draft() -> impl Strategy<Value = Draft> {
    prop_oneof![
        1 => (0..3_usize, prop::bool::weighted(0.8)).prop_map(|(g, holds)| Draft::Guard(g, holds)),
        5 => (0..20_usize, 0..3_usize, 0..4_usize, 0..70_u64)
            .prop_map(|(j, g, h, mib)| Draft::Start(j, g, h, mib)),
        2 => (0..20_usize).prop_map(Draft::Stop),
        2 => (0..20_usize).prop_map(Draft::Remove),
        1 => (0..3_usize).prop_map(Draft::Put),
        1 => (0..3_usize).prop_map(Draft::RemoveGroup),
        1 => (0..3_usize, 0..3_u32).prop_map(|(g, missing)| Draft::Note(g, missing)),
        1 => (0..3_usize).prop_map(Draft::Forget),
    ]
}

fn any_step() -> impl Strategy<Value = Step> {
    let phases = prop_oneof![Just(Phase::Up), Just(Phase::Done), Just(Phase::Crashed)];
    prop_oneof![
        6 => (prop::collection::vec(any_draft(), 1..6), any::<bool>())
            .prop_map(|(drafts, all)| Step::Commit(drafts, all)),
        2 => (0..3_usize).prop_map(Step::Join),
        1 => (0..3_usize).prop_map(Step::Leave),
        2 => (0..20_usize, phases).prop_map(|(j, p)| Step::Report(j, p)),
    ]
}

/// All but revisions, which count differently.
fn visible(state: &ClusterState) -> String {
    let hosts: Vec<_> = state
        .hosts()
        .map(|host| {
            let is_lost = host.lost_since_ms.is_some();
            (&host.host, is_lost, host.promised, &host.jobs)
        })
        .collect();
    let jobs: Vec<_> = state.jobs().collect();
    let groups: Vec<_> = state.groups().collect();
    let notes: Vec<_> = state.group_statuses().collect();
    format!("{hosts:#?} {jobs:#?} {groups:#?} {notes:#?}")
}

/// Takes a step on a cell; says what came of it.
async fn take<C: Cluster + HostLink>(
    cell: &C,
    members: &mut BTreeMap<usize, Box<dyn Membership>>,
    step: &Step,
) -> String {
    match step {
        Step::Commit(drafts, is_whole) => {
            let state = cell.snapshot().await.unwrap();
            let drafted = drafts
                .iter()
                .fold(Transaction::on(&state), |transaction, draft| {
                    transaction.with(draft.on(&state))
                });
            let committed = if *is_whole {
                cell.commit(drafted.all_or_nothing()).await
            } else {
                cell.commit(drafted).await
            };
            match committed {
                Ok(committed) => committed
                    .refused
                    .iter()
                    .map(|refused| format!("{:?} {}; ", refused.host, refused.why))
                    .collect(),
                Err(error) => error.to_string(),
            }
        }
        Step::Join(h) => {
            let host = host(&name("h", *h), 100);
            match members.get(h) {
                Some(member) => member.update(host.clone()).await.unwrap(),
                None => {
                    let member = cell.join(host.clone()).await.unwrap();
                    members.insert(*h, member);
                }
            }
            until(cell, "it has joined", |state| {
                state
                    .host(&host.id)
                    .is_some_and(|host| host.lost_since_ms.is_none())
            })
            .await;
            String::new()
        }
        Step::Leave(h) => {
            if let Some(member) = members.remove(h) {
                member.leave().await.unwrap();
                let id = host_id(&name("h", *h));
                until(cell, "it has left", |state| {
                    state
                        .host(&id)
                        .is_none_or(|host| host.lost_since_ms.is_some())
                })
                .await;
            }
            String::new()
        }
        Step::Report(j, p) => {
            let id = job_id(&name("j", *j));
            let state = cell.snapshot().await.unwrap();
            // What is said after an end is only dropped by those who saw the end, so hosts do not say it.
            let Some(job) = state.job(&id).filter(|job| !job.status.phase.is_final()) else {
                return String::new();
            };
            cell.report(&job.host, vec![(id.clone(), phase(*p))])
                .await
                .unwrap();
            until(cell, "it is reported", |state| {
                state.job(&id).unwrap().status.phase == *p
            })
            .await;
            String::new()
        }
    }
}

/// Takes the steps on a stored cell and on a local one. Both must answer the same and look the same, and so must an observer
/// that comes late and reads everything at once.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn compare(steps: &[Step]) {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let stored =
        DiscoveryCluster::new(Arc::clone(&backend)).with_lease_ttl(Duration::from_secs(600));
    let local = LocalCluster::new(Arc::new(ManualClock::at(1)));
    let (mut stored_members, mut local_members) = (BTreeMap::new(), BTreeMap::new());
    for step in std::iter::once(&Step::Join(0)).chain(steps) {
        let there = take(&stored, &mut stored_members, step).await;
        let here = take(&local, &mut local_members, step).await;
        assert_eq!(there, here, "{step:?}");
        let there = stored.snapshot().await.unwrap();
        assert_eq!(visible(&there), visible(&local.state()), "{step:?}");
    }
    let late = DiscoveryCluster::new(backend).snapshot().await.unwrap();
    assert_eq!(visible(&late), visible(&local.state()));
}

#[test]
fn one_transaction_creates_a_group_and_removes_a_job_of_it() {
    let (put, remove) = (Draft::Put(0), Draft::Remove(9));
    for drafts in [[put.clone(), remove.clone()], [remove, put]] {
        compare(&[
            Step::Commit(vec![Draft::Start(9, 0, 0, 0)], false),
            Step::Leave(0),
            Step::Commit(drafts.to_vec(), false),
        ]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn a_stored_cell_is_what_a_local_one_is(steps in prop::collection::vec(any_step(), 1..40)) {
        compare(&steps);
    }
}
