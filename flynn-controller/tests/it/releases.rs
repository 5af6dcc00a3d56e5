//! Platforms that other releases wrote.

use std::{collections::BTreeSet, sync::Arc};

use flynn_controller::{
    Catalog, Store,
    model::{App, AppUpdate, Cron, Job, JobState, NewJob},
    reconcile::reconcile,
};
use flynn_discovery::{
    Backend,
    backend::{Condition, Key, MemoryBackend},
};
use flynn_router::{DiscoveryRouteStore, RouteStore as _};
use flynn_sched::{Cluster as _, Group, transaction::Change};
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::world::{DEADLINE, World, event_where, is_scaled, job_of, release_of, scale_to};

/// As the release before this one wrote it: the app `router` with its release, and two routes.
const BEFORE: &str = include_str!("../testdata/platform-0.json");
const APP: &str = "controller/state/apps/5b7db2e4-2df8-4205-8d41-9698074531c5";
const RELEASE: &str = "controller/state/releases/5b7db2e4-2df8-4205-8d41-9698074531c5/9fd746fe-e9a5-43b5-9839-4b6ecb690008";
const ROUTE: &str = "router/routes/http/24b67db5-9bdd-4dee-9d18-3b6797bc9144";

fn before() -> Value {
    serde_json::from_str(BEFORE).unwrap()
}

async fn stored(platform: &Value) -> Arc<dyn Backend> {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    for (key, value) in platform.as_object().unwrap() {
        let key = Key::parse(key).unwrap();
        let value = match value.as_str() {
            // The index of names holds plain text.
            Some(text) if key.as_str().starts_with("router/") => text.to_owned(),
            _ => value.to_string(),
        };
        let put = backend.put(&key, value.into(), Condition::Any);
        put.await.unwrap();
    }
    backend
}

async fn catalog(platform: &Value) -> Catalog {
    let store = Store::new(stored(platform).await);
    store.watch().next().await.unwrap().unwrap()
}

/// The groups of the cell that the platform of the release before asks for.
async fn groups() -> Vec<Arc<Group>> {
    let changes = reconcile(&catalog(&before()).await, []);
    let groups = changes.into_iter().map(|change| match change {
        Change::PutGroup(group) => group,
        other => panic!("{other:?}"),
    });
    groups.collect()
}

#[tokio::test]
async fn a_platform_of_the_release_before_is_read() {
    let groups = groups().await;
    assert_eq!(groups.len(), 1);
    assert_eq!(groups[0].spec.args, ["flynn-router"]);
    let routes = DiscoveryRouteStore::new(stored(&before()).await);
    assert_eq!(routes.list().await.unwrap().len(), 2);
}

#[tokio::test]
async fn no_job_ends_because_a_later_release_wrote_a_record_that_cannot_be_read() {
    let groups = groups().await;
    for (key, field, value) in [
        (APP, "mood", json!("good")),
        (APP, "meta", json!("much")),
        (RELEASE, "processes", json!(["edge"])),
    ] {
        let mut later = before();
        later[key][field] = value;
        let changes = reconcile(&catalog(&later).await, &groups);
        assert_eq!(changes, [], "{key} {field}");
    }
}

#[tokio::test]
async fn crons_and_one_off_jobs_stay_when_their_app_cannot_be_read() {
    assert_eq!(
        groups_after_damage(|app, _| format!("apps/{app}")).await,
        ["cron", "run"]
    );
}

#[tokio::test]
async fn crons_and_one_off_jobs_stay_when_their_release_cannot_be_read() {
    let key = |app: &str, release: &str| format!("releases/{app}/{release}");
    assert_eq!(groups_after_damage(key).await, ["cron", "run"]);
}

/// The kinds of groups that an app with a cron and a one-off job has left, after a new leader has found this record damaged.
async fn groups_after_damage(record: fn(&str, &str) -> String) -> Vec<String> {
    let world = World::with_hosts(1).await;
    let platform = &world.platform;
    let with_release = async |name| {
        let app = platform.create_app(App::named(name)).await.unwrap();
        let release = platform
            .create_release(release_of(&app, "ok"))
            .await
            .unwrap();
        platform.set_release(name, &release.id).await.unwrap()
    };
    let (blog, shop) = (with_release("blog").await, with_release("shop").await);
    let controller = world.controller();
    let args = vec!["ok".to_owned()];
    let cron = Cron {
        schedule: "@yearly".to_owned(),
        args: args.clone(),
        ..Cron::default()
    };
    platform.put_cron("blog", cron).await.unwrap();
    platform
        .run(
            "blog",
            &NewJob {
                args,
                ..NewJob::default()
            },
        )
        .await
        .unwrap();
    world
        .until("both are in the cell", |state| state.groups().count() == 2)
        .await;
    controller.stop().await;

    let key = Key::parse(format!(
        "controller/state/{}",
        record(&blog.app_id, &blog.id)
    ))
    .unwrap();
    world
        .backend
        .put(&key, "{".into(), Condition::Any)
        .await
        .unwrap();
    let _controller = world.controller();
    // A scale takes the leader more than one pass over all apps.
    platform.scale(scale_to(&shop, 1)).await.unwrap();
    let mut events = world.store().watch_events(Some(0));
    event_where(&mut events, "shop is scaled", is_scaled).await;

    let state = world.cluster.snapshot().await.unwrap();
    let kinds = state.groups().filter_map(|group| {
        let rest = group.id.as_str().strip_prefix(&blog.app_id)?;
        rest.split('.').nth(1).map(str::to_owned)
    });
    kinds.collect()
}

#[tokio::test]
async fn what_a_later_release_says_is_still_there_when_this_one_has_changed_the_record() {
    let mut later = before();
    later[APP]["mood"] = json!("good");
    later[ROUTE]["mood"] = json!("good");
    let backend = stored(&later).await;
    let read = async |key: &str| {
        let entry = backend.get(&Key::parse(key).unwrap()).await.unwrap();
        serde_json::from_slice::<Value>(&entry.unwrap().value).unwrap()
    };

    let update = AppUpdate {
        deploy_timeout: Some(7),
        ..AppUpdate::default()
    };
    let store = Store::new(Arc::clone(&backend));
    store.update_app("router", update, None).await.unwrap();
    let app = read(APP).await;
    assert_eq!(
        (&app["deploy_timeout"], &app["mood"]),
        (&json!(7), &json!("good"))
    );

    let routes = DiscoveryRouteStore::new(Arc::clone(&backend));
    let all = routes
        .list()
        .await
        .unwrap()
        .into_iter()
        .map(|stored| stored.route);
    for mut route in all {
        route.leader = true;
        routes.put(route, Condition::Present).await.unwrap();
    }
    let route = read(ROUTE).await;
    assert_eq!(
        (&route["leader"], &route["mood"]),
        (&json!(true), &json!("good"))
    );
}

/// The app `blog`, whose record cannot be read, and the app `shop`.
async fn with_a_damaged_app(world: &World) -> (App, App) {
    let blog = world.platform.create_app(App::named("blog")).await.unwrap();
    let shop = world.platform.create_app(App::named("shop")).await.unwrap();
    let key = Key::parse(format!("controller/state/apps/{}", blog.id)).unwrap();
    let damage = world.backend.put(&key, "{".into(), Condition::Any);
    damage.await.unwrap();
    (blog, shop)
}

#[tokio::test]
async fn an_app_that_cannot_be_read_hides_no_other_on_its_page() {
    let world = World::with_hosts(0).await;
    let (_, shop) = with_a_damaged_app(&world).await;
    assert_eq!(world.platform.apps_by_name(10, None).await.unwrap(), [shop]);
}

#[tokio::test]
async fn the_build_of_an_app_that_cannot_be_read_keeps_no_job_from_being_recorded() {
    let world = World::with_hosts(0).await;
    let (blog, shop) = with_a_damaged_app(&world).await;
    // Their host has gone.
    let builds = [blog, shop].map(|app| Job {
        uuid: app.name,
        app: app.id,
        state: JobState::Up,
        meta: [(NewJob::BUILD_META.to_owned(), "1".to_owned())].into(),
        ..Job::default()
    });
    let (store, known) = (world.store(), BTreeSet::new());
    store.record_jobs(builds.into(), &known).await.unwrap();
    let mut events = store.watch_events(Some(0));
    let _controller = world.controller();
    let ended = event_where(&mut events, "the build of shop has ended", |event| {
        job_of(event).is_some_and(|(state, job)| state == JobState::Down && job.uuid == "shop")
    });
    tokio::time::timeout(DEADLINE / 2, ended).await.unwrap();
}
