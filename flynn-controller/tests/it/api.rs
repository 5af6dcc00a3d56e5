//! The API through its client.

mod lists;
mod refusals;
mod services;

use std::sync::Arc;

use flynn_controller::{
    http::{Client, EventQuery, Secret},
    model::{
        App, AppUpdate, Artifact, DeploymentStatus, EventKind, Formation, NewJob, Port,
        PortService, ProcessType, Release, VolumeRequest, new_id,
    },
};
use flynn_discovery::http::ClientError;
use futures::StreamExt as _;

use crate::{
    faulty::Faulty,
    world::{DEADLINE, KEY, RECEIVER_KEY, World, event_where, is_scaled, release_of, scale_to},
};

pub(crate) fn code(error: &ClientError) -> (u16, &str) {
    match error {
        ClientError::Status { status, code, .. } => (status.as_u16(), code),
        ClientError::NotFound { .. } => (404, "bare"),
        ClientError::Denied { .. } => (401, ""),
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn an_app_is_created_scaled_deployed_and_deleted() {
    let mut world = World::with_hosts(2).await;
    let _controller = world.controller();
    let client = world.client().await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    assert_eq!(
        (app.strategy.as_str(), app.deploy_timeout),
        ("all-at-once", Some(120))
    );
    let artifact = Artifact::slug("blob:slugs/a.tgz", "0".repeat(64), 7);
    let artifact = client.create_artifact(&artifact).await.unwrap();
    let mut release = release_of(&app, "ok");
    release.app_id = "blog".to_owned();
    release.artifacts = vec![artifact.id.clone()];
    let first = client.create_release(&release).await.unwrap();
    assert_eq!(first.app_id, app.id);
    assert_eq!(first.legacy_artifact, Some(artifact.id.clone()));
    assert_eq!(client.current_release("blog").await.unwrap(), None);
    let deployment = client.deploy("blog", &first.id).await.unwrap();
    assert_eq!(deployment.status, DeploymentStatus::Complete);
    assert_eq!(
        client.current_release("blog").await.unwrap(),
        Some(first.clone())
    );

    // As the receiver does it: subscribe, scale, wait.
    let query = EventQuery::of("blog").only(&[EventKind::Job, EventKind::ScaleRequest]);
    let mut events = client.events(&query, Some(0)).await.unwrap();
    let request = client.scale(&scale_to(&first, 2)).await.unwrap();
    let done = event_where(&mut events, "the scale completes", is_scaled).await;
    assert_eq!(done.object_id, request.id);
    world.until_up(&first, "web", 2).await;

    let second = client.create_release(&release).await.unwrap();
    let deployment = client.deploy("blog", &second.id).await.unwrap();
    assert_eq!(deployment.status, DeploymentStatus::Pending);
    let events = client.deployment_events(&deployment);
    let events: Vec<_> = tokio::time::timeout(DEADLINE, events.collect::<Vec<_>>())
        .await
        .unwrap();
    let last = events.last().unwrap().as_ref().unwrap();
    assert_eq!(last.status, DeploymentStatus::Complete);
    assert_eq!(
        client.deployment(&deployment.id).await.unwrap().status,
        DeploymentStatus::Complete
    );
    assert_eq!(client.deployments("blog").await.unwrap().len(), 2);
    assert_eq!(client.releases("blog").await.unwrap().len(), 2);
    client.delete_release("blog", &first.id).await.unwrap();

    let query = EventQuery::of(&app.id).only(&[EventKind::AppDeletion]);
    let mut events = client.events(&query, Some(0)).await.unwrap();
    client.delete_app("blog").await.unwrap();
    event_where(&mut events, "the deletion ends", |_| true).await;
    assert!(client.app("blog").await.unwrap_err().is_not_found());
}

#[tokio::test]
async fn a_release_has_a_number_for_good_and_is_found_by_it_below_its_app() {
    let mut world = World::with_hosts(0).await;
    let url = world.serve(world.platform.clone()).await;
    let [client, receiver] =
        [KEY, RECEIVER_KEY].map(|key| Client::new(vec![url.clone()], Secret::new(key)).unwrap());
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let first = client
        .create_release(&release_of(&app, "ok"))
        .await
        .unwrap();
    // As `git push` does it, from what was read of the release before.
    let copy = Release {
        id: String::new(),
        ..first.clone()
    };
    let second = receiver.create_release(&copy).await.unwrap();
    let made = |release: &Release| (release.name(), release.created_by.clone());
    assert_eq!(made(&first), ("v1".to_owned(), "ci".to_owned()));
    assert_eq!(made(&second), ("v2".to_owned(), "receive".to_owned()));

    assert_eq!(client.release_of("blog", "v2").await.unwrap(), second);
    assert_eq!(client.set_release("blog", "v2").await.unwrap(), second);
    let deployment = client.deploy("blog", "v1").await.unwrap();
    assert_eq!(deployment.new_release, first.id);
    let mut request = scale_to(&second, 1);
    request.release = "v2".to_owned();
    assert_eq!(client.scale(&request).await.unwrap().release, second.id);
    let formation = client.formation("blog", "v2").await.unwrap().unwrap();
    assert_eq!(formation.release, second.id);
    client.delete_formation("blog", "v2").await.unwrap();
    client.delete_release("blog", "v2").await.unwrap();
    let error = client.release_of("blog", "v2").await.unwrap_err();
    assert!(error.is_not_found(), "{error}");
    let third = client.create_release(&copy).await.unwrap();
    assert_eq!(made(&third), ("v3".to_owned(), "ci".to_owned()));
    let other = client.create_app(&App::named("shop")).await.unwrap();
    let other = client
        .create_release(&release_of(&other, "ok"))
        .await
        .unwrap();
    assert_eq!(other.name(), "v1", "each app counts for itself");
}

#[tokio::test]
async fn a_job_is_called_after_its_place() {
    let mut world = World::with_hosts(2).await;
    let _controller = world.controller();
    let client = world.client().await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let first = client
        .create_release(&release_of(&app, "ok"))
        .await
        .unwrap();
    client.deploy("blog", &first.id).await.unwrap();
    let query = EventQuery::of("blog").only(&[EventKind::Job]);
    let mut events = client.events(&query, Some(0)).await.unwrap();
    client.scale(&scale_to(&first, 3)).await.unwrap();
    for _ in 0..3 {
        event_where(&mut events, "a job comes up", |event| {
            event.data["state"] == "up"
        })
        .await;
    }
    let jobs = client.jobs("blog").await.unwrap();
    let mut names: Vec<_> = jobs.iter().map(|job| job.name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["web.1", "web.2", "web.3"]);

    let killed = client.job("blog", "web.2").await.unwrap();
    client.kill("blog", "web.2").await.unwrap();
    let next = event_where(&mut events, "its successor comes up", |event| {
        event.data["state"] == "up"
    })
    .await;
    assert_eq!(next.data["name"], "web.2");
    let next = client.job("blog", "web.2").await.unwrap();
    assert_ne!(next.uuid, killed.uuid);

    let second = client
        .create_release(&release_of(&app, "ok"))
        .await
        .unwrap();
    client.deploy("blog", &second.id).await.unwrap();
    world.until_up(&second, "web", 3).await;
    let job = client.job("blog", "web.1").await.unwrap();
    assert_eq!(job.release, second.id, "the new release's job wins");

    let run = NewJob {
        args: vec!["finish".to_owned()],
        ..NewJob::default()
    };
    for name in ["run.1", "run.2"] {
        assert_eq!(client.run("blog", &run).await.unwrap().name, name);
    }
}

#[tokio::test]
async fn ssh_keys_are_found_by_fingerprint() {
    let mut world = World::with_hosts(0).await;
    let client = world.client().await;
    let line = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl me@example";
    let key = client.add_key(line).await.unwrap();
    assert_eq!(
        (key.comment.as_str(), client.add_key(line).await.unwrap()),
        ("me@example", key.clone())
    );
    for name in [
        key.id.clone(),
        key.fingerprint(),
        key.fingerprint().replace('+', "-").replace('/', "_"),
    ] {
        assert_eq!(
            client.key(&name).await.unwrap().as_ref(),
            Some(&key),
            "{name}"
        );
    }
    client.delete_key(&key.fingerprint()).await.unwrap();
    assert!(client.keys().await.unwrap().is_empty());
}

#[tokio::test]
async fn a_stream_of_events_is_taken_up_where_it_was_left() {
    let mut world = World::with_hosts(0).await;
    let client = world.client().await;
    for n in 0..5 {
        client
            .create_app(&App::named(format!("app-{n}")))
            .await
            .unwrap();
    }
    let apps = EventQuery::default().only(&[EventKind::App]);
    let listed = client.list_events(&apps).await.unwrap();
    assert_eq!(listed.len(), 5);
    let third = &listed[2];
    let mut events = client.events(&apps, Some(third.id)).await.unwrap();
    let fourth = event_where(&mut events, "the fourth comes", |_| true).await;
    assert_eq!(fourth.id, listed[1].id);
    assert_eq!(client.event(fourth.id).await.unwrap(), fourth);

    let mut past = client
        .events(&apps.clone().with_past(), Some(0))
        .await
        .unwrap();
    assert_eq!(
        event_where(&mut past, "the past comes first", |_| true)
            .await
            .id,
        listed[4].id
    );

    let two = EventQuery {
        count: Some(2),
        ..apps.clone()
    };
    let mut newest = client.events(&two, None).await.unwrap();
    assert_eq!(
        event_where(&mut newest, "two of the past", |_| true)
            .await
            .id,
        listed[1].id
    );
    assert_eq!(
        event_where(&mut newest, "two of the past", |_| true)
            .await
            .id,
        listed[0].id
    );
    let mut live = client.events(&apps, Some(0)).await.unwrap();
    let created = client.create_app(&App::named("late")).await.unwrap();
    for stream in [&mut newest, &mut live] {
        assert_eq!(
            event_where(stream, "what is new", |_| true).await.object_id,
            created.id
        );
    }
}
