//! A store that fails, and one whose answers are lost.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use flynn_controller::{
    Controller, Platform, Store,
    http::{Client, EventQuery, Secret},
    model::{App, NewDeployment, NewJob, ProcessType, new_id},
};
use flynn_discovery::backend::{Key, MemoryBackend};
use flynn_sched::{Cluster as _, DiscoveryCluster, GroupKind};
use futures::{FutureExt as _, StreamExt as _};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpListener,
};

use crate::{
    faulty::Faulty,
    world::{KEY, World, controller_of, event_where, job_of, release_of, scale_to},
};

#[tokio::test]
async fn a_change_whose_answer_was_lost_happens_once() {
    let faulty = Arc::new(Faulty::over(Arc::new(MemoryBackend::new())));
    let store = Store::new(Arc::<Faulty>::clone(&faulty));
    for (n, fault) in [&faulty.answers_lost, &faulty.requests_lost]
        .into_iter()
        .enumerate()
    {
        fault.store(1, Ordering::SeqCst);
        let app = App {
            id: new_id(),
            ..App::named(format!("app-{n}"))
        };
        assert_eq!(
            store.create_app(app.clone(), None).await.unwrap(),
            app,
            "it is known to have happened"
        );
        assert_eq!(
            store.events(&EventQuery::default()).await.unwrap().len(),
            n + 1
        );
    }
    let error = store
        .create_app(
            App {
                id: new_id(),
                ..App::named("app-0")
            },
            None,
        )
        .await
        .unwrap_err();
    assert_eq!(error.to_string(), "app app-0 already exists");
}

#[tokio::test]
async fn a_store_that_is_out_of_reach_is_a_transient_error() {
    let faulty = Arc::new(Faulty::over(Arc::new(MemoryBackend::new())));
    let store = Store::new(Arc::<Faulty>::clone(&faulty));
    faulty.refused.store(1, Ordering::SeqCst);
    let error = store
        .create_app(
            App {
                id: new_id(),
                ..App::named("blog")
            },
            None,
        )
        .await
        .unwrap_err();
    assert!(error.is_transient(), "{error}");
    assert!(store.apps().await.unwrap().is_empty());
}

#[tokio::test]
async fn a_controller_outlives_an_outage_of_its_store() {
    let world = World::with_hosts(1).await;
    let faulty = Arc::new(Faulty::over(Arc::clone(&world.backend)));
    let platform = Platform::new(
        Arc::<Faulty>::clone(&faulty),
        Arc::<DiscoveryCluster>::clone(&world.cluster),
    );
    let controller = Controller::new(platform)
        .with_claim_ttl(Duration::from_millis(600))
        .start();
    let app = world
        .platform
        .create_app(App {
            strategy: "one-by-one".to_owned(),
            ..App::named("blog")
        })
        .await
        .unwrap();
    let old = world
        .platform
        .create_release(release_of(&app, "ok"))
        .await
        .unwrap();
    world.platform.deploy("blog", &old.id).await.unwrap();
    world.platform.scale(scale_to(&old, 3)).await.unwrap();
    world.until_up(&old, "web", 3).await;
    let new = world
        .platform
        .create_release(release_of(&app, "ok"))
        .await
        .unwrap();
    world.platform.deploy("blog", &new.id).await.unwrap();
    let deployed = new.clone();
    world
        .until("it is on its way", move |state| {
            crate::world::up(state, &deployed, "web") >= 1
        })
        .await;
    // Some answers are lost and then a good many calls are refused: the claims may run out meanwhile.
    faulty.answers_lost.store(2, Ordering::SeqCst);
    faulty.refused.store(15, Ordering::SeqCst);
    world.until_up(&new, "web", 3).await;
    world.until_up(&old, "web", 0).await;
    assert_eq!(
        faulty.refused.load(Ordering::SeqCst),
        0,
        "the outage was noticed"
    );
    controller.stop().await;
}

#[tokio::test]
async fn a_controller_that_has_lost_the_lead_without_knowing_changes_no_group() {
    let world = World::with_hosts(1).await;
    let controller = Controller::new(world.platform.clone());
    let _controller = controller.with_claim_ttl(Duration::from_secs(3)).start();
    let blog = world.blog(1).await;
    let key = Key::parse("controller/claims/leader").unwrap();
    let claim = async || world.backend.get(&key).await.unwrap();
    let lost = claim().await.unwrap().lease.unwrap();
    world.backend.revoke(lost).await.unwrap();

    world.platform.scale(scale_to(&blog, 2)).await.unwrap();
    world.until_up(&blog, "web", 2).await;
    assert!(claim().await.is_some(), "it has not taken the lead again");
}

#[tokio::test]
async fn a_one_off_job_stays_though_the_leader_has_not_heard_of_its_app() {
    let world = World::with_hosts(1).await;
    let platform = &world.platform;
    let blog = world.blog(0).await;
    platform.scale(scale_to(&blog, 1)).await.unwrap();
    let mut late = Faulty::over(Arc::clone(&world.backend));
    late.lag = Duration::from_secs(1);
    let cluster = Arc::<DiscoveryCluster>::clone(&world.cluster);
    let _controller = controller_of(Platform::new(Arc::new(late), cluster));
    // Now the leader has a catalog, without the next app.
    world.until_up(&blog, "web", 1).await;

    let shop = platform.create_app(App::named("shop")).await.unwrap();
    let shop = platform.create_release(release_of(&shop, "ok")).await;
    let mut events = world.store().watch_events(Some(0));
    // When the second job is recorded, the leader has finished the look that recorded the first.
    for release in [shop.unwrap(), blog] {
        let new = NewJob {
            release: release.id,
            args: vec!["ok".to_owned()],
            ..NewJob::default()
        };
        let run = platform.run(&release.app_id, &new).await.unwrap();
        event_where(&mut events, "the job is recorded", |event| {
            job_of(event).is_some_and(|(_, job)| job.uuid == run.uuid)
        })
        .await;
    }
    let state = world.cluster.snapshot().await.unwrap();
    let kinds = state.groups().map(|group| &group.kind);
    let runs = kinds.filter(|kind| matches!(kind, GroupKind::Batch { .. }));
    assert_eq!(runs.count(), 2);
}

#[tokio::test]
async fn events_are_followed_across_a_break_after_a_quiet_minute() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (cut, mut is_cut) = tokio::sync::mpsc::channel(1);
    // Each connection has one event, and is cut in the middle of its answer.
    let server = tokio::spawn(async move {
        for id in [1, 2] {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            let event = format!(r#"data: {{"id":{id},"object_type":"app"}}"#);
            let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: 999\r\n\r\n{event}\n\n");
            lines.get_mut().write_all(answer.as_bytes()).await.unwrap();
            is_cut.recv().await;
        }
    });
    let client = Client::new(vec![url], Secret::new(KEY)).unwrap();
    let mut events = client.follow(EventQuery::default());
    assert_eq!(events.next().await.unwrap().unwrap().id, 1);

    assert!(events.next().now_or_never().is_none());
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(61)).await;
    tokio::time::resume();
    cut.send(()).await.unwrap();
    assert_eq!(events.next().await.unwrap().unwrap().id, 2);
    server.abort();
}

#[tokio::test]
async fn a_deployment_with_more_events_than_a_commit_takes_completes() {
    let world = World::with_hosts(1).await;
    let mut small = Faulty::over(Arc::clone(&world.backend));
    small.limits = flynn_discovery::backend::Limits::LEAST;
    let platform = Platform::new(
        Arc::new(small),
        Arc::<DiscoveryCluster>::clone(&world.cluster),
    );
    let _controller = controller_of(platform);
    let app = App {
        strategy: "all-at-once".to_owned(),
        meta: [(App::SHARE.to_owned(), "100".to_owned())].into(),
        ..App::named("many")
    };
    let app = world.platform.create_app(app).await.unwrap();
    let names = || (0..60).map(|number| format!("w{number}"));
    for _ in 0..2 {
        let process = ProcessType::command(["sleep"]);
        let mut release = release_of(&app, "sleep");
        release.processes = names().map(|name| (name, process.clone())).collect();
        let release = world.platform.create_release(release).await.unwrap();
        let new = NewDeployment {
            processes: names().map(|name| (name, 1)).collect(),
            ..NewDeployment::of(&release.id)
        };
        let deployment = world.platform.create_deployment("many", new).await;
        crate::deploy::ended(world.store(), &deployment.unwrap()).await;
        let current = world.platform.app("many").await.unwrap().release;
        assert_eq!(current, Some(release.id));
    }
}
