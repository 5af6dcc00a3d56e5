//! Cells that other releases wrote.

use std::sync::Arc;

use flynn_discovery::{
    Backend,
    backend::{Condition, Key, MemoryBackend, Prefix, list_all},
};
use flynn_sched::{
    Cluster, ClusterState, DiscoveryCluster, Driver, Group, GroupKind, Phase, Transaction,
    scheduler::ServiceScheduler, transaction::Change,
};
use serde_json::{Value, json};

use crate::fixture::{group_id, host_id, job_id};

/// As the release before this one wrote it: a host with a job of the service `web`.
const BEFORE: &str = include_str!("../testdata/cell-0.json");
const JOB: &str = "16f52424-2ff1-460a-8eab-e742d8c8aa11";
const SPEC: &str = "639c1a21b467c6e61a1877d2e129e0d3";

fn before() -> Value {
    serde_json::from_str(BEFORE).unwrap()
}

async fn stored(cell: &Value) -> Arc<dyn Backend> {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    for (key, value) in cell.as_object().unwrap() {
        let value = match value.as_str() {
            Some(text) => text.to_owned(),
            None => value.to_string(),
        };
        let key = Key::parse(key).unwrap();
        let put = backend.put(&key, value.into(), Condition::Any);
        put.await.unwrap();
    }
    backend
}

/// The only job of the cell.
fn phase(state: &ClusterState) -> Phase {
    let job = state.job(&job_id(JOB)).expect("the job is there");
    assert_eq!(state.jobs().count(), 1);
    assert!(!job.is_stopping && job.evicted.is_none());
    job.status.phase
}

/// What schedulers of this release make of it.
async fn scheduled(cell: &DiscoveryCluster) -> Arc<ClusterState> {
    let driver = Driver::on_tokio(Arc::new(cell.clone()));
    let mut driver = driver.with_scheduler(ServiceScheduler::new());
    let state = cell.snapshot().await.unwrap();
    driver.round(state).await.unwrap().state
}

#[tokio::test]
async fn a_cell_of_the_release_before_goes_on() {
    let cell = DiscoveryCluster::new(stored(&before()).await);
    let state = scheduled(&cell).await;
    assert_eq!(phase(&state), Phase::Up);
    let host = state.host(&host_id("host1")).unwrap();
    assert_eq!((host.lost_since_ms, host.is_schedulable()), (None, true));
}

#[tokio::test]
async fn nothing_ends_because_a_later_release_says_more_of_it() {
    for (key, pointer, value) in [
        ("cell/hosts/host1", "/mood", json!("good")),
        (
            "cell/hosts/host1",
            "/taints",
            json!([{"key": "a", "effect": "slow"}]),
        ),
        ("cell/hosts/host1", "/capacity", json!("much")),
        ("cell/groups/web", "/kind", json!({"type": "tidal"})),
        ("cell/groups/web", "/tide", json!("low")),
        ("cell/groups/web", "/spec/restart", json!("on_tuesdays")),
        ("cell/groups/web", "/spec/gpu_share", json!(3)),
        (&format!("cell/specs/{SPEC}"), "/gpu_share", json!(3)),
        (&format!("cell/jobs/host1/{JOB}"), "/mood", json!("good")),
        (
            &format!("cell/jobs/host1/{JOB}"),
            "/evicted",
            json!({"type": "tidal"}),
        ),
        (&format!("cell/status/host1/{JOB}"), "/mood", json!("good")),
    ] {
        let mut cell = before();
        let (parent, field) = pointer.rsplit_once('/').unwrap();
        cell[key].pointer_mut(parent).unwrap()[field] = value;
        let cell = DiscoveryCluster::new(stored(&cell).await);
        let state = scheduled(&cell).await;
        assert_eq!(phase(&state), Phase::Up, "{key} {pointer}");
    }
}

#[tokio::test]
async fn what_a_later_release_says_is_still_there_when_this_one_has_changed_the_record() {
    let mut written = before();
    let job = format!("cell/jobs/host1/{JOB}");
    written[&job]["mood"] = json!("good");
    written["cell/groups/web"]["tide"] = json!("low");
    written["cell/groups/web"]["spec"]["gpu_share"] = json!(3);
    let backend = stored(&written).await;
    let cell = DiscoveryCluster::new(Arc::clone(&backend));
    let state = cell.snapshot().await.unwrap();
    let group = Group {
        kind: GroupKind::Service { count: 2 },
        ..Group::clone(state.group(&group_id("web")).unwrap())
    };
    let change = Transaction::on(&state).with(Change::PutGroup(Arc::new(group)));
    cell.commit(change.stop(job_id(JOB))).await.unwrap();
    scheduled(&cell).await;

    let all = list_all(&*backend, &Prefix::parse("cell/").unwrap()).await;
    let all = all.unwrap().into_iter();
    let records: Vec<(String, Value)> = all
        .filter_map(|entry| {
            Some((
                entry.key.to_string(),
                serde_json::from_slice(&entry.value).ok()?,
            ))
        })
        .collect();
    let record = |key: &str| &records.iter().find(|(known, _)| known == key).unwrap().1;
    assert_eq!(record(&job)["is_stopping"], true);
    assert_eq!(record(&job)["mood"], "good");
    assert_eq!(record("cell/groups/web")["kind"]["count"], 2);
    assert_eq!(record("cell/groups/web")["tide"], "low");
    let is_new = |(key, _): &&(String, Value)| key.starts_with("cell/jobs/") && *key != job;
    let new: Vec<_> = records.iter().filter(is_new).collect();
    assert!(!new.is_empty());
    for (_, job) in new {
        let spec = record(&format!("cell/specs/{}", job["spec"].as_str().unwrap()));
        assert_eq!(spec["gpu_share"], 3);
    }
}
