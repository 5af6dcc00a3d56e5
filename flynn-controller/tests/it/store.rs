//! What is kept, and what tells of its changes.

mod apps;
mod deployments;
mod events;
mod formations;

use std::{collections::BTreeSet, sync::Arc};

use flynn_controller::{
    Store,
    model::{
        App, Counts, Deployment, Event, EventKind, EventQuery, Job, JobState, NewDeployment,
        ProcessType, Release, ScaleRequest, Time, new_id,
    },
    store::{MAX_EVENTS, NewEvent},
};
use flynn_discovery::{
    Backend,
    backend::{Limits, MemoryBackend},
};
use futures::StreamExt as _;

use crate::faulty::Faulty;

fn store() -> Store {
    Store::new(Arc::new(MemoryBackend::new()))
}

async fn an_app(store: &Store, name: &str) -> App {
    let app = App {
        id: new_id(),
        created_at: Some(Time::now()),
        ..App::named(name)
    };
    store.create_app(app, None).await.unwrap()
}

async fn a_release(store: &Store, app: &App) -> Release {
    let processes = ["web", "worker"].map(|name| (name.to_owned(), ProcessType::command([name])));
    let release = Release {
        id: new_id(),
        app_id: app.id.clone(),
        env: [("SECRET", "hunter2")].into(),
        processes: processes.into(),
        created_at: Some(Time::now()),
        ..Release::default()
    };
    store.create_release(release).await.unwrap()
}

async fn deploy(store: &Store, release: &Release) -> flynn_controller::Result<Deployment> {
    let new = NewDeployment::of(&release.id);
    store.create_deployment(&release.app_id, &new).await
}

fn counts(pairs: &[(&str, u32)]) -> Counts {
    pairs
        .iter()
        .map(|(name, count)| ((*name).to_owned(), *count))
        .collect()
}

fn to(release: &Release, pairs: &[(&str, u32)]) -> ScaleRequest {
    ScaleRequest {
        id: new_id(),
        ..ScaleRequest::to(&release.app_id, &release.id, counts(pairs))
    }
}

async fn events_of(store: &Store, kind: EventKind) -> Vec<Event> {
    let filter = EventQuery {
        kinds: vec![kind],
        ..EventQuery::default()
    };
    store.events(&filter).await.unwrap()
}

#[tokio::test]
async fn two_controllers_write_one_sequence_of_events() {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let stores = [Store::new(Arc::clone(&backend)), Store::new(backend)];
    let writes = (0..60_usize).map(|n| {
        let app = App {
            id: new_id(),
            ..App::named(format!("app-{n}"))
        };
        stores[n % 2].create_app(app, None)
    });
    futures::future::try_join_all(writes).await.unwrap();
    let events = stores[0].events(&EventQuery::default()).await.unwrap();
    let ids: Vec<i64> = events.iter().map(|event| event.id).collect();
    assert_eq!(ids, (1..=60).rev().collect::<Vec<i64>>());
    let mut followed = stores[1].watch_events(Some(0));
    for id in 1..=60 {
        assert_eq!(followed.next().await.unwrap().unwrap().id, id);
    }
}

#[tokio::test]
async fn only_the_newest_events_are_kept() {
    let store = Store::new(Arc::new(MemoryBackend::new()));
    let last = i64::try_from(MAX_EVENTS).unwrap() + 5;
    for n in 0..last {
        store
            .record(NewEvent::new(EventKind::Route, "", "r", &n))
            .await
            .unwrap();
    }
    assert_eq!(store.event(5).await.unwrap(), None);
    assert!(store.event(6).await.unwrap().is_some());
    let all = store.events(&EventQuery::default()).await.unwrap();
    assert_eq!((all.len() as u64, all[0].id), (MAX_EVENTS, last));
}

#[tokio::test]
async fn an_app_with_large_releases_and_jobs_is_recorded_and_deleted() {
    let store = Store::new(Arc::new(MemoryBackend::new()));
    let app = App {
        id: new_id(),
        ..App::named("blog")
    };
    let app = store.create_app(app, None).await.unwrap();
    let args = vec!["x".repeat(300 << 10)];
    for _ in 0..5 {
        let release = Release {
            id: new_id(),
            app_id: app.id.clone(),
            processes: [("web".to_owned(), ProcessType::command(args.clone()))].into(),
            ..Release::default()
        };
        store.create_release(release).await.unwrap();
    }
    let jobs = (0..20).map(|_| Job {
        uuid: new_id(),
        app: app.id.clone(),
        args: args.clone(),
        state: JobState::Up,
        ..Job::default()
    });
    store
        .record_jobs(jobs.collect(), &BTreeSet::new())
        .await
        .unwrap();
    assert_eq!(store.jobs(Some(&app.id)).await.unwrap().len(), 20);
    store.begin_deletion(&app.id).await.unwrap();
    store.finish_deletion(&app.id).await.unwrap();
    assert_eq!(store.apps().await.unwrap(), []);
}

/// The last step of a deployment writes the old and the new release in one commit.
#[tokio::test]
async fn a_release_too_large_to_be_deployed_is_refused() {
    let mut small = Faulty::over(Arc::new(MemoryBackend::new()));
    small.limits = Limits::LEAST;
    let store = Store::new(Arc::new(small));
    let app = an_app(&store, "blog").await;
    let padded = |kib: usize| {
        let mut release = Release {
            id: new_id(),
            app_id: app.id.clone(),
            ..Release::default()
        };
        release.env.insert("LONG".to_owned(), "x".repeat(kib << 10));
        release
    };
    store.create_release(padded(299)).await.unwrap();
    let refused = store.create_release(padded(300)).await.unwrap_err();
    assert!(refused.to_string().contains("allows 300 KiB"), "{refused}");
}
