//! Apps, releases, jobs and keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
};

use flynn_controller::{
    Error, Store,
    model::{
        App, AppUpdate, Artifact, Counts, Cron, EventKind, EventQuery, Job, JobState, Key, Release,
        ScaleRequest, Time, new_id,
    },
};
use flynn_discovery::{
    Backend as _,
    backend::{self, MemoryBackend, Op},
};

use super::{a_release, an_app, deploy, events_of, store, to};
use crate::faulty::Faulty;

/// By id, by name; not by anything else.
#[tokio::test]
async fn an_app_is_found_by_id_and_by_name() {
    let store = store();
    let app = an_app(&store, "blog").await;
    assert_eq!(store.app(&app.id).await.unwrap(), Some(app.clone()));
    assert_eq!(store.app("blog").await.unwrap(), Some(app.clone()));
    assert_eq!(store.app("blo").await.unwrap(), None);
    let other = an_app(&store, "shop").await;
    assert_eq!(store.apps().await.unwrap(), [other, app], "newest first");
    assert_eq!(events_of(&store, EventKind::App).await.len(), 2);
}

/// However many try at once.
#[tokio::test]
async fn of_many_apps_of_one_name_one_is_created() {
    let store = store();
    let attempts = (0..8).map(|_| {
        store.create_app(
            App {
                id: new_id(),
                ..App::named("blog")
            },
            None,
        )
    });
    let results = futures::future::join_all(attempts).await;
    assert_eq!(results.iter().filter(|r| r.is_ok()).count(), 1);
    for result in results.into_iter().filter_map(Result::err) {
        assert!(matches!(result, Error::Exists { .. }), "{result}");
    }
    assert_eq!(store.apps().await.unwrap().len(), 1);
}

/// What is absent from the update stays; an empty meta clears it.
#[tokio::test]
async fn an_update_changes_only_what_it_names() {
    let store = store();
    let app = an_app(&store, "blog").await;
    let meta: BTreeMap<String, String> = [("a".to_owned(), "1".to_owned())].into();
    let update = AppUpdate {
        meta: Some(meta.clone()),
        ..AppUpdate::default()
    };
    store.update_app("blog", update, None).await.unwrap();
    let update = AppUpdate {
        strategy: Some("one-by-one".to_owned()),
        deploy_timeout: Some(7),
        ..AppUpdate::default()
    };
    let changed = store.update_app(&app.id, update, None).await.unwrap();
    assert_eq!(
        (
            changed.meta,
            changed.strategy.as_str(),
            changed.deploy_timeout
        ),
        (meta, "one-by-one", Some(7))
    );
    let update = AppUpdate {
        meta: Some(BTreeMap::new()),
        ..AppUpdate::default()
    };
    assert!(
        store
            .update_app("blog", update.clone(), None)
            .await
            .unwrap()
            .meta
            .is_empty()
    );
    assert!(matches!(
        store.update_app("nope", update, None).await,
        Err(Error::NotFound { .. })
    ));
}

/// Releases, formations, deployments and jobs go with the app; the event tells which releases.
#[tokio::test]
async fn a_deleted_app_leaves_its_name_free_and_nothing_behind() {
    let store = store();
    let app = an_app(&store, "blog").await;
    let release = a_release(&store, &app).await;
    let deployment = deploy(&store, &release).await.unwrap();
    store.scale(to(&release, &[("web", 1)])).await.unwrap();
    store
        .record_jobs(vec![job(&app, JobState::Up)], &BTreeSet::new())
        .await
        .unwrap();
    store.begin_deletion("blog").await.unwrap();
    store.begin_deletion("blog").await.unwrap();
    store.finish_deletion(&app.id).await.unwrap();
    store.finish_deletion(&app.id).await.unwrap();

    assert_eq!(store.app("blog").await.unwrap(), None);
    assert_eq!(store.app(&app.id).await.unwrap(), None);
    assert_eq!(
        store.releases(None).await.unwrap().len(),
        1,
        "it is kept for a restore"
    );
    assert_eq!(store.formations(None).await.unwrap(), []);
    assert!(store.deployment(&deployment.id).await.unwrap().is_none());
    assert_eq!(store.jobs(None).await.unwrap(), []);
    let told = events_of(&store, EventKind::AppDeletion).await;
    assert_eq!(told.len(), 1, "told once");
    assert_eq!(
        (told[0].app.as_str(), told[0].object_id.as_str()),
        (&*app.id, &*app.id)
    );
    assert_eq!(
        told[0].data["app_deletion"]["deleted_releases"][0]["id"],
        *release.id
    );
    assert_ne!(an_app(&store, "blog").await.id, app.id);
}

/// Each sees the other; no app is linked with itself or the platform.
#[tokio::test]
async fn two_apps_are_linked_until_one_ends_it_or_is_deleted() {
    let store = store();
    let [blog, shop] = ["blog", "shop"].map(|name| an_app(&store, name));
    let (blog, shop) = (blog.await, shop.await);
    let system = App {
        id: new_id(),
        meta: [(App::SYSTEM.to_owned(), "true".to_owned())].into(),
        ..App::named("router")
    };
    store.create_app(system, None).await.unwrap();
    for other in ["blog", "router"] {
        let refused = store.link("blog", other).await;
        assert!(matches!(refused, Err(Error::Invalid { .. })), "{refused:?}");
    }
    let missing = store.link("blog", "shopp").await;
    assert!(
        matches!(missing, Err(Error::NotFound { .. })),
        "{missing:?}"
    );

    assert_eq!(store.link("blog", "shop").await.unwrap(), shop);
    store.link(&shop.id, &blog.id).await.unwrap();
    assert_eq!(store.links("blog").await.unwrap(), [shop]);
    assert_eq!(store.links("shop").await.unwrap(), [blog]);
    store.unlink("shop", "blog").await.unwrap();
    assert_eq!(store.links("blog").await.unwrap(), []);
    let again = store.unlink("shop", "blog").await;
    assert!(matches!(again, Err(Error::NotFound { .. })), "{again:?}");

    store.link("blog", "shop").await.unwrap();
    store.begin_deletion("shop").await.unwrap();
    store.finish_deletion("shop").await.unwrap();
    assert_eq!(store.links("blog").await.unwrap(), []);
}

/// Neither releases nor formations nor deployments.
#[tokio::test]
async fn nothing_new_is_made_of_an_app_that_is_being_deleted() {
    let store = store();
    let app = an_app(&store, "blog").await;
    let release = a_release(&store, &app).await;
    store.scale(to(&release, &[("web", 1)])).await.unwrap();
    store.begin_deletion(&app.id).await.unwrap();
    assert_eq!(
        store.formations(Some(&app.id)).await.unwrap(),
        [],
        "formations go at once"
    );
    let another = Release {
        id: new_id(),
        ..release.clone()
    };
    for error in [
        store.create_release(another).await.unwrap_err(),
        store.scale(to(&release, &[("web", 2)])).await.unwrap_err(),
        deploy(&store, &release).await.unwrap_err(),
        store.set_release(&app.id, &release.id).await.unwrap_err(),
    ] {
        assert_eq!(error.to_string(), "app blog is being deleted");
    }
}

/// The kind and the URI make an artifact.
#[tokio::test]
async fn the_same_artifact_is_registered_once() {
    let store = store();
    let artifact = || Artifact {
        id: new_id(),
        ..Artifact::slug("blob:a", "", 1)
    };
    let first = store.create_artifact(artifact()).await.unwrap();
    let again = store.create_artifact(artifact()).await.unwrap();
    assert_eq!(first, again);
    let mut other = artifact();
    other.kind = Artifact::FLYNN.to_owned();
    assert_ne!(store.create_artifact(other).await.unwrap().id, first.id);
    assert_eq!(store.artifacts().await.unwrap().len(), 2);
    assert_eq!(store.artifact(&first.id).await.unwrap(), Some(first));
    assert_eq!(events_of(&store, EventKind::Artifact).await.len(), 2);
}

/// And one id is one release.
#[tokio::test]
async fn a_release_needs_its_app_and_its_artifacts() {
    let store = store();
    let app = an_app(&store, "blog").await;
    let first = a_release(&store, &app).await;
    let second = a_release(&store, &app).await;
    assert_eq!(
        store.releases(Some(&app.id)).await.unwrap(),
        [second.clone(), first.clone()]
    );
    let orphan = Release {
        id: new_id(),
        app_id: new_id(),
        ..Release::default()
    };
    assert!(matches!(
        store.create_release(orphan).await,
        Err(Error::NotFound { .. })
    ));
    let bare = Release {
        id: new_id(),
        app_id: app.id.clone(),
        artifacts: vec![new_id()],
        ..Release::default()
    };
    assert!(matches!(
        store.create_release(bare).await,
        Err(Error::NotFound { .. })
    ));
    let error = store.create_release(first.clone()).await.unwrap_err();
    assert!(matches!(error, Error::Exists { .. }), "{error}");
    assert_eq!(store.release(&first.id).await.unwrap(), Some(first));
}

/// Deleting takes the formation along.
#[tokio::test]
async fn the_current_release_cannot_be_deleted_and_others_can() {
    let store = store();
    let app = an_app(&store, "blog").await;
    let old = a_release(&store, &app).await;
    let new = a_release(&store, &app).await;
    store.set_release("blog", &old.id).await.unwrap();
    store.set_release("blog", &new.id).await.unwrap();
    let told = events_of(&store, EventKind::AppRelease).await;
    assert_eq!(told[0].data["prev_release"]["id"], *old.id);
    assert_eq!(told[0].data["release"]["id"], *new.id);
    let error = store.delete_release("blog", &new.id).await.unwrap_err();
    assert_eq!(error.to_string(), "cannot delete current app release");
    store.scale(to(&old, &[("web", 1)])).await.unwrap();
    store.delete_release("blog", &old.id).await.unwrap();
    assert_eq!(store.release(&old.id).await.unwrap(), None);
    assert_eq!(store.formations(Some(&app.id)).await.unwrap(), []);
    assert_eq!(events_of(&store, EventKind::ReleaseDeletion).await.len(), 1);
    assert!(matches!(
        store.delete_release("blog", &old.id).await,
        Err(Error::NotFound { .. })
    ));
}

/// Events are kept and shown to many.
#[tokio::test]
async fn values_of_variables_are_not_in_events() {
    let store = store();
    let app = an_app(&store, "blog").await;
    let release = a_release(&store, &app).await;
    store.set_release("blog", &release.id).await.unwrap();
    deploy(&store, &release).await.unwrap();
    store.begin_deletion("blog").await.unwrap();
    store.finish_deletion(&app.id).await.unwrap();
    for event in store.events(&EventQuery::default()).await.unwrap() {
        assert!(!event.data.to_string().contains("hunter2"), "{event:?}");
    }
}

/// Slashes, dots and the like name nothing.
#[tokio::test]
async fn what_comes_from_outside_cannot_name_other_records() {
    let store = store();
    let app = an_app(&store, "blog").await;
    let release = a_release(&store, &app).await;
    let sneaky = format!("../releases/{}/{}", app.id, release.id);
    for name in ["", ".", "..", "a/b", "a b", "ä", &sneaky, &"x".repeat(600)] {
        assert_eq!(store.app(name).await.unwrap(), None, "{name:?}");
        assert_eq!(store.release(name).await.unwrap(), None, "{name:?}");
        assert_eq!(store.artifact(name).await.unwrap(), None, "{name:?}");
        assert_eq!(store.key(name).await.unwrap(), None, "{name:?}");
        assert!(store.deployment(name).await.unwrap().is_none(), "{name:?}");
        assert_eq!(
            store.formation(&app.id, name).await.unwrap(),
            None,
            "{name:?}"
        );
        assert!(matches!(
            store.set_release(&app.id, name).await,
            Err(Error::NotFound { .. })
        ));
        assert!(matches!(
            store
                .scale(ScaleRequest::to(name, &*release.id, Counts::new()))
                .await,
            Err(Error::NotFound { .. })
        ));
    }
}

fn job(app: &App, state: JobState) -> Job {
    let uuid = new_id();
    Job {
        id: format!("host1-{uuid}"),
        uuid,
        app: app.id.clone(),
        state,
        updated_at: Some(Time::now()),
        ..Job::default()
    }
}

/// Neither when it is recorded again nor among others that did.
#[tokio::test]
async fn a_job_that_did_not_change_causes_no_event() {
    let store = store();
    let app = an_app(&store, "blog").await;
    let mut one = job(&app, JobState::Pending);
    let two = job(&app, JobState::Up);
    store
        .record_jobs(vec![one.clone(), two.clone()], &BTreeSet::new())
        .await
        .unwrap();
    store
        .record_jobs(vec![one.clone(), two.clone()], &BTreeSet::new())
        .await
        .unwrap();
    one.state = JobState::Up;
    store
        .record_jobs(vec![one.clone(), two.clone()], &BTreeSet::new())
        .await
        .unwrap();
    let told = events_of(&store, EventKind::Job).await;
    let mut told: Vec<(&str, &str)> = told
        .iter()
        .map(|e| (&*e.object_id, e.data["state"].as_str().unwrap()))
        .collect();
    told[1..].sort_by_key(|(id, _)| *id != one.uuid);
    assert_eq!(
        told,
        [
            (&*one.uuid, "up"),
            (&*one.uuid, "pending"),
            (&*two.uuid, "up"),
            (&*two.uuid, "pending")
        ]
    );
    assert_eq!(store.jobs(Some(&app.id)).await.unwrap().len(), 2);
}

/// Deployments wait while the leader records jobs, and commits with events take turns.
#[tokio::test]
async fn the_jobs_of_many_apps_share_a_commit_and_a_damaged_one_holds_up_no_other() {
    let backend = Arc::new(Faulty::over(Arc::new(MemoryBackend::new())));
    let store = Store::new(Arc::<Faulty>::clone(&backend));
    let mut jobs = Vec::new();
    for n in 0..50 {
        jobs.push(job(
            &an_app(&store, &format!("app-{n}")).await,
            JobState::Up,
        ));
    }
    let damaged = format!("controller/jobs/{}/{}", jobs[7].app, jobs[7].uuid);
    let damaged = vec![Op::put(backend::Key::parse(damaged).unwrap(), "{")];
    backend.commit(Vec::new(), damaged).await.unwrap();
    backend.commits.store(0, Ordering::SeqCst);
    let recorded = store.record_jobs(jobs, &BTreeSet::new()).await;
    assert!(matches!(recorded, Err(Error::Damaged { .. })));
    assert_eq!(store.jobs(None).await.unwrap().len(), 49);
    assert_eq!(backend.commits.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn old_jobs_are_forgotten_though_each_commit_has_as_many_jobs_as_etcd_takes() {
    let mut backend = Faulty::over(Arc::new(MemoryBackend::new()));
    backend.limits.ops = 128;
    let store = Store::new(Arc::new(backend));
    let mut apps = Vec::new();
    for n in 0..12 {
        apps.push(an_app(&store, &format!("app-{n}")).await);
    }
    for _ in 0..30 {
        let ended = apps.iter().map(|app| job(app, JobState::Crashed)).collect();
        store.record_jobs(ended, &BTreeSet::new()).await.unwrap();
    }
    let kept = store.jobs(None).await.unwrap().len();
    assert_eq!(kept, 12 * flynn_controller::store::MAX_FINISHED_JOBS);
}

#[tokio::test]
async fn a_frequent_cron_pushes_out_no_other_job_and_no_last_run() {
    let store = store();
    let nightly = Cron {
        name: "nightly".to_owned(),
        ..Cron::default()
    };
    let app = App {
        id: new_id(),
        crons: vec![nightly],
        ..App::named("blog")
    };
    let app = store.create_app(app, None).await.unwrap();
    let first = [None, Some("removed"), Some("nightly"), Some("nightly")];
    for (ms, cron) in (1..).zip(first.into_iter().chain([Some("frequent"); 30])) {
        let mut over = job(&app, JobState::Crashed);
        over.updated_at = Some(Time::from_millis(ms));
        over.meta
            .extend(cron.map(|name| (Cron::META.to_owned(), name.to_owned())));
        let recorded = store.record_jobs(vec![over], &BTreeSet::new()).await;
        recorded.unwrap();
    }
    let kept = store.jobs(Some(&app.id)).await.unwrap();
    let kept = kept.iter().map(|job| job.updated_at.unwrap().as_millis());
    let expected = [1, 4].into_iter().chain(10..=34).collect();
    assert_eq!(kept.collect::<BTreeSet<_>>(), expected);
}

/// Those that run are not.
#[tokio::test]
async fn old_jobs_that_are_over_are_forgotten() {
    let store = store();
    let app = an_app(&store, "blog").await;
    store
        .record_jobs(vec![job(&app, JobState::Up)], &BTreeSet::new())
        .await
        .unwrap();
    for n in 0..40 {
        let mut over = job(&app, JobState::Crashed);
        over.updated_at = Some(Time::from_millis(1_000 + n));
        store
            .record_jobs(vec![over], &BTreeSet::new())
            .await
            .unwrap();
    }
    let kept = store.jobs(Some(&app.id)).await.unwrap();
    let (over, running): (Vec<_>, Vec<_>) = kept.iter().partition(|job| !job.state.is_active());
    assert_eq!(
        (over.len(), running.len()),
        (flynn_controller::store::MAX_FINISHED_JOBS, 1)
    );
    assert!(
        over.iter()
            .all(|job| job.updated_at >= Some(Time::from_millis(1_015))),
        "the newest stay"
    );
}

/// With an event each time.
#[tokio::test]
async fn a_key_is_added_once_and_removed_once() {
    let store = store();
    let line =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl me";
    let key = store.add_key(Key::parse(line).unwrap()).await.unwrap();
    assert_eq!(store.add_key(key.clone()).await.unwrap(), key);
    assert_eq!(store.keys().await.unwrap(), std::slice::from_ref(&key));
    assert_eq!(store.key(&key.id).await.unwrap(), Some(key.clone()));
    store.delete_key(&key.id).await.unwrap();
    assert!(matches!(
        store.delete_key(&key.id).await,
        Err(Error::NotFound { .. })
    ));
    assert_eq!(store.keys().await.unwrap(), []);
    assert_eq!(events_of(&store, EventKind::Key).await.len(), 1);
    assert_eq!(events_of(&store, EventKind::KeyDeletion).await.len(), 1);
}

#[tokio::test]
async fn the_events_of_a_job_leave_out_large_meta() {
    let store = store();
    let app = an_app(&store, "blog").await;
    let mut run = job(&app, JobState::Up);
    run.meta.insert("cron".to_owned(), "backup".to_owned());
    run.meta.insert("note".to_owned(), "x".repeat(2000));
    store
        .record_jobs(vec![run.clone()], &BTreeSet::new())
        .await
        .unwrap();
    let told = events_of(&store, EventKind::Job).await;
    assert_eq!(told.len(), 2);
    for event in told {
        assert_eq!(event.data["meta"], serde_json::json!({"cron": "backup"}));
    }
    assert_eq!(store.jobs(Some(&app.id)).await.unwrap()[0].meta, run.meta);
}
