//! Requests that the API refuses, and its answers to them.

use super::*;

#[tokio::test]
async fn a_wrong_key_a_missing_one_and_an_unknown_path_are_refused() {
    let mut world = World::with_hosts(0).await;
    let endpoint = world.serve(world.platform.clone()).await;
    let wrong = Client::new(vec![endpoint.clone()], Secret::new("wrong")).unwrap();
    wrong.ping().await.unwrap();
    assert!(matches!(
        wrong.apps().await,
        Err(ClientError::Denied { .. })
    ));
    assert!(matches!(
        wrong.status().await,
        Err(ClientError::Denied { .. })
    ));
    let none = flynn_discovery::http::Client::new(vec![endpoint.clone()]).unwrap();
    let answer = none.get::<serde_json::Value>("/no-such-path").await;
    assert!(
        matches!(answer, Err(ClientError::Denied { .. })),
        "what exists is nobody's business"
    );
    let right = none.with_key(Secret::new(KEY));
    let answer = right.get::<serde_json::Value>("/no-such-path").await;
    assert!(matches!(answer, Err(ClientError::NotFound { .. })));
}

#[tokio::test]
async fn missing_objects_are_bare_404s() {
    let mut world = World::with_hosts(0).await;
    let client = world.client().await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let id = "00000000-0000-4000-8000-000000000000";
    let job = NewJob {
        args: vec!["x".to_owned()],
        ..NewJob::default()
    };
    for (what, error) in [
        ("app", client.app("nope").await.unwrap_err()),
        (
            "update",
            client
                .update_app("nope", &AppUpdate::default())
                .await
                .unwrap_err(),
        ),
        ("delete", client.delete_app("nope").await.unwrap_err()),
        ("artifact", client.artifact(id).await.unwrap_err()),
        ("release", client.release(id).await.unwrap_err()),
        ("jobs", client.jobs("nope").await.unwrap_err()),
        ("job", client.job("blog", id).await.unwrap_err()),
        ("kill", client.kill("blog", id).await.unwrap_err()),
        ("run", client.run("nope", &job).await.unwrap_err()),
        ("deployment", client.deployment(id).await.unwrap_err()),
        ("deploy", client.deploy("nope", id).await.unwrap_err()),
        (
            "route",
            client
                .route("blog", &format!("http/{id}"))
                .await
                .unwrap_err(),
        ),
        (
            "odd route",
            client.route("blog", "udp/x").await.unwrap_err(),
        ),
        ("event", client.event(99).await.unwrap_err()),
        ("key", client.delete_key(&"0".repeat(64)).await.unwrap_err()),
        (
            "scale",
            client
                .scale(&scale_to(
                    &Release {
                        app_id: app.id,
                        id: id.to_owned(),
                        ..Release::default()
                    },
                    1,
                ))
                .await
                .unwrap_err(),
        ),
    ] {
        assert_eq!(code(&error), (404, "bare"), "{what}: {error}");
    }
    assert_eq!(client.formation("blog", id).await.unwrap(), None);
    assert_eq!(client.key("nonsense").await.unwrap(), None);
}

#[tokio::test]
async fn bad_input_is_refused_with_the_field_and_what_would_be_right() {
    let mut world = World::with_hosts(0).await;
    let client = world.client().await;
    let app = client.create_app(&App::named("blog")).await.unwrap();
    let release = client
        .create_release(&release_of(&app, "ok"))
        .await
        .unwrap();
    let strategy = App {
        strategy: "sirenia".to_owned(),
        ..App::named("x")
    };
    let timeout = AppUpdate {
        deploy_timeout: Some(0),
        ..AppUpdate::default()
    };
    let mut bad_env = release_of(&app, "ok");
    bad_env.env = [("", "x")].into();
    let mut bad_type = release_of(&app, "ok");
    bad_type
        .processes
        .insert("a.b".to_owned(), Default::default());
    let unknown = Release {
        artifacts: vec!["nope".to_owned()],
        ..release_of(&app, "ok")
    };
    let hash = Artifact::slug("blob:x", "short", 1);
    for (error, status, message) in [
        (
            client
                .create_app(&App::named("Bad_Name"))
                .await
                .unwrap_err(),
            400,
            "name must be at most 100 of a-z and 0-9, in parts joined by single dashes",
        ),
        (
            client.create_app(&App::named("blog")).await.unwrap_err(),
            409,
            "app blog already exists",
        ),
        (
            client.create_app(&strategy).await.unwrap_err(),
            400,
            "strategy must be one of all-at-once, one-by-one, one-down-one-up, in-batches, canary",
        ),
        (
            client.update_app("blog", &timeout).await.unwrap_err(),
            400,
            "deploy_timeout must be between 1 and 86400 seconds",
        ),
        (
            client
                .create_release(&Release::default())
                .await
                .unwrap_err(),
            400,
            "app_id must name the release's app",
        ),
        (
            client.create_release(&bad_env).await.unwrap_err(),
            400,
            "env has a variable whose name is empty or has '=' in it",
        ),
        (
            client.create_release(&bad_type).await.unwrap_err(),
            400,
            "processes has a type \"a.b\": use 1 to 63 letters, digits, dashes and underscores",
        ),
        (
            client.create_release(&unknown).await.unwrap_err(),
            400,
            "artifact nope does not exist",
        ),
        (
            client.create_artifact(&hash).await.unwrap_err(),
            400,
            "hashes has a sha256 that is not 64 hexadecimal digits",
        ),
        (
            client
                .create_artifact(&Artifact::slug("ftp://x", "", 1))
                .await
                .unwrap_err(),
            400,
            "uri must begin with blob:, image:, http://, https:// or file:///",
        ),
        (
            client.deploy("blog", "nope").await.unwrap_err(),
            400,
            "release nope does not exist in app blog",
        ),
        (
            client.set_release("blog", "nope").await.unwrap_err(),
            400,
            "release nope does not exist in app blog",
        ),
        (
            client
                .put_formation(&Formation {
                    app: app.id.clone(),
                    release: release.id.clone(),
                    processes: [("foo".to_owned(), 1)].into(),
                    ..Formation::default()
                })
                .await
                .unwrap_err(),
            400,
            "requested scale includes process types that do not exist in the release: foo",
        ),
        (
            client.add_key("not a key").await.unwrap_err(),
            400,
            "key must be one line of a .pub file, such as \"ssh-ed25519 AAAA… you@example\"",
        ),
    ] {
        assert_eq!(
            (error.status().unwrap().as_u16(), error.to_string().as_str()),
            (status, message)
        );
    }
    assert_eq!(client.apps().await.unwrap().len(), 1, "nothing was created");
}

#[tokio::test]
async fn no_client_makes_an_app_part_of_the_platform_or_takes_it_out() {
    let mut world = World::with_hosts(0).await;
    let client = world.client().await;
    let mut system = App::named("router");
    system.meta = [(App::SYSTEM.to_owned(), "true".to_owned())].into();
    let error = client.create_app(&system).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "meta must not have flynn-system-app: only the bootstrap makes apps that are part of the platform"
    );
    client.create_app(&App::named("blog")).await.unwrap();
    let error = client.set_meta("blog", &system.meta).await.unwrap_err();
    assert_eq!(code(&error), (400, "validation_error"), "{error}");

    let router = world.platform.create_app(system).await.unwrap();
    let error = client
        .set_meta("router", &Default::default())
        .await
        .unwrap_err();
    assert_eq!(code(&error), (400, "validation_error"), "{error}");
    let mut meta = router.meta;
    meta.insert("note".to_owned(), "mine".to_owned());
    let changed = client.set_meta("router", &meta).await.unwrap();
    assert_eq!(changed.meta, meta);

    // Nor does one have another program run with the cluster's token.
    let first = world.platform.create_release(release_of(&changed, "ok"));
    let first = first.await.unwrap();
    client.set_release("router", &first.id).await.unwrap();
    let mut next = Release {
        id: String::new(),
        ..first
    };
    next.env = [("NOTE".to_owned(), "mine".to_owned())]
        .into_iter()
        .collect();
    client.create_release(&next).await.unwrap();
    next.processes.get_mut("web").unwrap().args = vec!["env".to_owned()];
    let error = client.create_release(&next).await.unwrap_err();
    assert!(
        error.to_string().contains("part of the platform"),
        "{error}"
    );
}

#[tokio::test]
async fn a_process_type_that_the_cell_cannot_store_is_refused_and_holds_up_no_other_app() {
    let mut world = World::with_hosts(1).await;
    let _controller = world.controller();
    let client = world.client().await;
    let huge = client.create_app(&App::named("huge")).await.unwrap();
    let mut release = release_of(&huge, "ok");
    let volume = VolumeRequest {
        path: "/a".to_owned(),
        ..VolumeRequest::default()
    };
    release.processes.get_mut("web").unwrap().volumes = vec![volume; 10_000];
    let mut long = release_of(&huge, "ok");
    long.env.insert("LONG".to_owned(), "x".repeat(512 << 10));
    let error = client.create_release(&long).await.unwrap_err().to_string();
    let why = "processes has a type web that is too large: env takes";
    assert!(error.starts_with(why), "{error}");

    // One that was made by an earlier version is there all the same.
    release.id = new_id();
    let release = world.store().create_release(release).await.unwrap();
    client.scale(&scale_to(&release, 1)).await.unwrap();
    let blog = client.create_app(&App::named("blog")).await.unwrap();
    let release = client
        .create_release(&release_of(&blog, "ok"))
        .await
        .unwrap();
    let query = EventQuery::of("blog").with_past();
    let mut events = client.events(&query, None).await.unwrap();
    client.scale(&scale_to(&release, 1)).await.unwrap();
    event_where(&mut events, "the other app's scale completes", is_scaled).await;
}

#[tokio::test]
async fn a_part_of_the_platform_cannot_be_made_to_stop_its_jobs_first() {
    let mut world = World::with_hosts(0).await;
    let client = world.client().await;
    let mut system = App::named("controller");
    system.meta = [(App::SYSTEM.to_owned(), "true".to_owned())].into();
    world.platform.create_app(system).await.unwrap();
    let to = |strategy: &str| AppUpdate {
        strategy: Some(strategy.to_owned()),
        ..AppUpdate::default()
    };
    let (stops_first, starts_first) = (to("one-down-one-up"), to("one-by-one"));
    let refused = client.update_app("controller", &stops_first).await;
    let why = refused.unwrap_err().to_string();
    assert!(why.contains("choose another strategy"), "{why}");
    client
        .update_app("controller", &starts_first)
        .await
        .unwrap();
}
