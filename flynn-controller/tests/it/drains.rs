//! Log drains, and the search in logs.

use std::sync::Arc;

use flynn_controller::{
    http::EventQuery,
    model::{App, EventKind, NewDrain, Time},
};
use flynn_discovery::backend::list_all;
use flynn_sched::remote::log_drain::LogDrain;
use futures::StreamExt as _;

use crate::{
    cli::User,
    streams::FakeStreams,
    world::{World, event_where},
};

#[tokio::test]
async fn a_drain_is_added_listed_and_removed_and_its_password_is_never_told() {
    let mut world = World::with_hosts(1).await;
    let client = world.client().await;
    client.create_app(&App::named("blog")).await.unwrap();
    client.create_app(&App::named("shop")).await.unwrap();
    let user = world.user().await;
    let add = "-a blog drain add https://me:hunter2@logs.example.com/hunter2 -t web --grep error --prefix hunter2";
    let mut told = user.says(add).await;
    told += &user.is_told(add).await;
    told += &user.says("-a blog drain").await;
    told += &user.says("-a blog drain --json").await;
    for part in [
        "already exists",
        "https://logs.example.com/…",
        "web \"error\"",
    ] {
        assert!(told.contains(part), "{part} in {told}");
    }
    let id = client.drains("blog").await.unwrap().remove(0).id;
    assert_eq!(client.drains("shop").await.unwrap(), []);
    assert!(
        client
            .remove_drain("shop", &id)
            .await
            .unwrap_err()
            .is_not_found()
    );
    user.says(&format!("-a blog drain remove {}", &id[..8]))
        .await;
    assert_eq!(client.drains("blog").await.unwrap(), []);

    let kinds = [EventKind::Drain, EventKind::DrainDeletion];
    let query = EventQuery::of("blog").only(&kinds).with_past();
    let mut events = client.events(&query, None).await.unwrap();
    for kind in kinds {
        let event = events.next().await.unwrap().unwrap();
        assert!(event.kind == kind && !event.caller.is_empty(), "{event:?}");
        told += &event.data.to_string();
    }
    assert!(!told.contains("hunter2"), "{told}");

    let refusal = user.is_told("-a blog drain add file:mine").await;
    assert!(refusal.contains("--all-apps"), "{refusal}");
    user.says("drain add --all-apps file:all").await;
    assert!(user.says("drain --all-apps").await.contains("file:all"));
    user.says("drain --all-apps remove file:all").await;
}

#[tokio::test]
async fn an_app_has_a_bounded_number_of_drains_and_they_go_with_it() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let client = world.client().await;
    client.create_app(&App::named("blog")).await.unwrap();
    for port in 1..=9 {
        let url = format!("syslog://logs.example.com:{port}");
        let new = NewDrain {
            url,
            ..NewDrain::default()
        };
        assert_eq!(client.add_drain("blog", &new).await.is_ok(), port <= 8);
    }
    let mut events = client.events(&EventQuery::of("blog"), None).await.unwrap();
    client.delete_app("blog").await.unwrap();
    event_where(&mut events, "the deletion", |it| {
        it.kind == EventKind::AppDeletion
    })
    .await;
    assert_eq!(
        list_all(&*world.backend, &LogDrain::all()).await.unwrap(),
        []
    );
}

#[tokio::test]
async fn a_log_is_searched_by_text_and_time() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let release = world.blog(1).await;
    world.until_up(&release, "web", 1).await;
    let job = platform.jobs("blog").await.unwrap().remove(0).uuid;
    let now = Time::now().as_millis();
    streams.write(&job, 1000, "stdout", "a&b long ago");
    streams.write(&job, now - 7_200_000, "stdout", "earlier");
    streams.write(&job, now, "stdout", "a&b now");
    let user = User::of(&mut world, platform).await;
    for (options, found) in [
        ("--grep a&b", "a&b long ago\na&b now\n"),
        ("--since 1h", "a&b now\n"),
        ("--since 1d --until 30m", "earlier\n"),
        ("--until 1970-01-01T00:00:02Z", "a&b long ago\n"),
    ] {
        assert_eq!(
            user.says(&format!("-a blog logs -r {options}")).await,
            found
        );
    }
    assert!(
        user.is_told("-a blog logs --since lately")
            .await
            .contains("10m")
    );
}

#[tokio::test]
async fn each_app_of_a_team_has_its_drains_as_long_as_it_is_in_the_team() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let (user, client) = (world.user().await, world.client().await);
    for command in [
        "team create red",
        "team create blue",
        "create old --team red",
        "create other",
    ] {
        user.says(command).await;
    }
    user.says("drain --team red add syslog://logs.test:514")
        .await;
    user.says("create new --team red").await;
    let drained = async || {
        let mut names = Vec::new();
        for app in client.apps_by_name(10, None).await.unwrap() {
            let drains = client.drains(&app.id).await.unwrap();
            names.extend(drains.iter().map(|_| app.name.clone()));
        }
        names
    };
    assert_eq!(drained().await, ["new", "old"]);
    let told = user
        .is_told("-a new drain remove syslog://logs.test:514")
        .await;
    assert!(told.contains("belongs to the app's team"), "{told}");

    for command in [
        "-a old team move blue",
        "-a other team move red",
        "-a new delete -y",
        "restore new",
    ] {
        user.says(command).await;
    }
    assert_eq!(drained().await, ["new", "other"]);
    user.says("drain --team red remove syslog://logs.test:514")
        .await;
    assert_eq!(drained().await, [""; 0]);
}
