//! Lists of active formations and jobs, and the records that they read.

use super::*;

#[tokio::test]
async fn active_formations_and_jobs_are_listed() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let client = world.client().await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let release = client
        .create_release(&release_of(&app, "ok"))
        .await
        .unwrap();
    assert!(client.active_formations().await.unwrap().is_empty());
    let formation = Formation {
        app: "blog".to_owned(),
        release: release.id.clone(),
        processes: [("web".to_owned(), 1)].into(),
        ..Formation::default()
    };
    let formation = client.put_formation(&formation).await.unwrap();
    assert_eq!(
        (formation.app.as_str(), formation.processes["web"]),
        (&*app.id, 1)
    );
    world.until_up(&release, "web", 1).await;
    let active = client.active_formations().await.unwrap();
    assert_eq!(active[0].app.as_ref().unwrap().name, "blog");
    assert_eq!(active[0].release.as_ref().unwrap().id, release.id);
    let expanded = world.platform.expanded_formation("blog", &release.id).await;
    assert_eq!(expanded.unwrap().processes["web"], 1);
    assert_eq!(client.active_jobs().await.unwrap().len(), 1);
    assert_eq!(client.formations("blog").await.unwrap(), [formation]);
    client.delete_formation("blog", &release.id).await.unwrap();
    world.until_up(&release, "web", 0).await;
    assert!(
        client
            .delete_formation("blog", &release.id)
            .await
            .unwrap_err()
            .is_not_found()
    );
}

/// A client, and the backend that its requests read.
async fn observed_client(world: &mut World) -> (Client, Arc<Faulty>) {
    let backend = Arc::new(Faulty::over(Arc::clone(&world.backend)));
    let cluster = Arc::clone(world.platform.cluster());
    let platform = flynn_controller::Platform::new(Arc::<Faulty>::clone(&backend), cluster);
    (world.client_of(platform).await, backend)
}

#[tokio::test]
async fn active_formations_and_the_alerts_of_an_app_read_no_history_of_other_apps() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    world.blog(1).await;
    let (client, backend) = observed_client(&mut world).await;
    assert_eq!(client.active_formations().await.unwrap().len(), 1);
    client.alerts("blog").await.unwrap();
    for kind in ["artifacts", "deployments", "releases", "scales"] {
        let key = format!("controller/state/{kind}/other/old");
        assert!(!backend.has_listed(&key), "{key}");
    }
}

#[tokio::test]
async fn active_jobs_get_their_names_without_reading_finished_jobs() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let app = world.blog(1).await.app_id;
    let mut events = world.store().watch_events(Some(0));
    event_where(&mut events, "the job is named", |event| {
        event.kind == EventKind::Job && event.data["name"] == "web.1"
    })
    .await;
    let (client, backend) = observed_client(&mut world).await;
    assert_eq!(client.active_jobs().await.unwrap()[0].name, "web.1");
    assert!(!backend.has_listed(&format!("controller/jobs/{app}/old")));
}
