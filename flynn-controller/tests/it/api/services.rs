//! Which app may announce a service.

use super::*;

/// A release with one type that announces this service.
fn announcing(app: &App, process: &str, service: &str) -> Release {
    let mut web = ProcessType::command(["ok"]);
    web.ports.push(Port {
        service: Some(PortService {
            name: service.to_owned(),
            ..PortService::default()
        }),
        ..Port::default()
    });
    Release {
        app_id: app.id.clone(),
        processes: [(process.to_owned(), web)].into(),
        ..Release::default()
    }
}

#[tokio::test]
async fn a_service_belongs_to_the_app_that_claimed_it_first_until_that_is_deleted() {
    let mut world = World::with_hosts(0).await;
    let _controller = world.controller();
    let client = world.client().await;
    let shop = client.create_app(&App::named("shop")).await.unwrap();
    client.create_app(&App::named("shop-admin")).await.unwrap();
    // What `git push` makes of a Procfile with the type admin-web.
    let release = announcing(&shop, "admin-web", "shop-admin-web");
    assert_eq!(
        client
            .create_release(&release)
            .await
            .unwrap_err()
            .to_string(),
        "processes has a type admin-web with the service shop-admin-web, which belongs to another app: give the type another name"
    );

    let query = EventQuery::of("shop-admin").only(&[EventKind::AppDeletion]);
    let mut events = client.events(&query, Some(0)).await.unwrap();
    client.delete_app("shop-admin").await.unwrap();
    event_where(&mut events, "the owner is deleted", |_| true).await;
    client.create_release(&release).await.unwrap();
    let again = client.create_app(&App::named("shop-admin")).await;
    assert_eq!(
        again.unwrap_err().to_string(),
        "name must be another one: the service shop-admin-web of an app called shop-admin belongs to another app"
    );
}

#[tokio::test]
async fn no_users_app_answers_under_a_name_that_is_sent_keys() {
    let mut world = World::with_hosts(0).await;
    let client = world.client().await;
    let blog = client.create_app(&App::named("blog")).await.unwrap();
    let mut receive = App::named("receive");
    receive.meta = [(App::SYSTEM.to_owned(), "true".to_owned())].into();
    let receive = world.platform.create_app(receive).await.unwrap();
    for service in [
        "blobstore",
        "flynn-host",
        "controller",
        "gitreceive",
        "redis-db0a1b",
        "router-http",
        "router-status",
    ] {
        let error = client
            .create_release(&announcing(&blog, "web", service))
            .await;
        let why = error.unwrap_err().to_string();
        assert!(why.contains("which belongs to the platform"), "{why}");
        let own = world
            .platform
            .create_release(announcing(&receive, "web", service));
        own.await.unwrap();
    }
    for service in ["redis-db", "redis-db1-web", "redis-cache"] {
        let release = announcing(&blog, "web", service);
        client.create_release(&release).await.unwrap();
    }
}
