//! A weak role gets nothing by a detour.

use std::sync::Arc;

use axum::{
    middleware::{Next, from_fn},
    response::IntoResponse as _,
};
use flynn_controller::model::{
    App, AuditQuery, Grant, NewCertificate, NewDeployment, NewExec, NewJob, NewResource, NewRoute,
    Place, PrivatePem, Provider, Role,
};
use flynn_discovery::http::{ClientError, Failure};
use flynn_sched::JobId;
use serde_json::json;

use super::token;
use crate::{
    faulty::{Fault, Faulty},
    rights::{People, Scene, person},
    streams::FakeStreams,
    world::{KEY, platform, release_of},
};

#[tokio::test]
async fn a_token_that_only_reads_does_not_use_up_the_changes_of_its_account() {
    let scene = Scene::new(&People::new().await).await;
    let login = person(&scene.client(KEY), "ann", Role::Admin, Place::CLUSTER).await;
    let scope = Grant {
        role: Role::Viewer,
        place: Place::CLUSTER,
    };
    let reader = token(&scene.client(&login), "ann", Some(scope), None).await;
    let large = format!("POST /apps {}", " ".repeat(1_000_000));
    while !scene.send(&reader, &large).await.1.contains("within a day") {}
    let created = scene.client(&login).create_app(&App::named("new")).await;
    created.unwrap();
}

#[tokio::test]
async fn a_token_learns_no_place_outside_its_scope() {
    let scene = Scene::new(&People::new().await).await;
    let admin = scene.client(KEY);
    let grant = |place| Grant {
        role: Role::Developer,
        place,
    };
    let shop = Place::from(&admin.app("crimson-shop").await.unwrap());
    let secret = Place::from(&admin.create_app(&App::named("secret")).await.unwrap());
    let login = person(&admin, "ann", Role::Developer, shop.clone()).await;
    admin.grant("ann", &grant(secret)).await.unwrap();
    let ann = scene.client(&login);
    let of_ci = token(&ann, "ann", Some(grant(shop.clone())), None).await;
    assert_eq!(ann.rights().await.unwrap().grants.len(), 2);
    let rights = scene.client(&of_ci).rights().await.unwrap();
    assert_eq!(rights.grants, [grant(shop)]);
}

#[tokio::test]
async fn only_who_may_start_a_build_s_job_runs_a_command_in_it() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let build = NewJob {
        args: vec!["ok".to_owned()],
        partition: "background".to_owned(),
        ..NewJob::default()
    };
    let _controller = scene.world.controller();
    let job = scene.world.platform.run("crimson-shop", &build).await;
    let id = JobId::parse(job.unwrap().uuid).unwrap();
    let placed = scene
        .world
        .until("the build's job", |it| it.job(&id).is_some());
    placed.await;
    let shell = NewExec {
        args: vec!["sh".to_owned()],
        ..NewExec::default()
    };
    for (who, may) in [("developer", false), ("cluster operator", true)] {
        let client = scene.client(people.token(who));
        let ran = client.exec("crimson-shop", id.as_str(), &shell).await;
        assert_eq!(ran.is_ok(), may, "{who}: {:?}", ran.err());
    }
}

#[tokio::test]
async fn a_request_does_not_flood_the_audit_log_with_records_that_say_nothing() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let client = scene.client(people.token("developer"));
    let app = client.app("crimson-shop").await.unwrap();
    for _ in 0..5 {
        let mut release = release_of(&app, "ok");
        release.env.insert("PLAIN".to_owned(), "1".to_owned());
        client.create_release(&release).await.unwrap();
    }
    client.mark_secret(&app.id, "PLAIN").await.unwrap();
    let records = scene.client(KEY).audit(&AuditQuery::default()).await;
    let mut records = records.unwrap();
    records.retain(|it| it.action.ends_with("/secrets/PLAIN"));
    assert_eq!(records.len(), 1);
}

#[tokio::test]
async fn each_audit_record_counts_as_a_change_of_the_day_also_if_the_client_hangs_up() {
    let people = People::new().await;
    let mut scene = Scene::new(&people).await;
    let (key, name) = (people.token("cluster admin"), "many-volumes");
    let client = scene.client(key);
    let app = client.create_app(&App::named(name)).await.unwrap();
    let mut release = release_of(&app, "ok");
    let volume = |number| serde_json::from_value(json!({ "path": format!("/v{number}") }));
    let web = release.processes.get_mut("web").unwrap();
    web.volumes = (0..40).map(|it| volume(it).unwrap()).collect();
    let release = client.create_release(&release).await.unwrap();

    // A second controller, which drops a request at its 30th commit, as when the connection ends.
    let mut store = Faulty::over(Arc::clone(&scene.world.backend));
    store.planned = Some((30, Fault::DiesAfter));
    let store = Arc::new(store);
    let second = platform(&(Arc::clone(&store) as _), Arc::clone(&scene.world.cluster));
    let second = second.with_streams(Arc::new(FakeStreams::new()));
    let hang_up = from_fn(move |request, next: Next| {
        let store = Arc::clone(&store);
        async move {
            tokio::select! {
                response = next.run(request) => response,
                () = store.death.notified() => Failure::validation("", "hung up").into_response(),
            }
        }
    });
    let url = scene.world.serve_wrapped(second, |api| api.layer(hang_up));
    scene.url = url.await;
    // Each counts as 249 changes, so 40 are left.
    let large = format!("POST /apps {}", " ".repeat(248 << 12));
    for _ in 0..40 {
        scene.send(key, &large).await;
    }

    let new = NewDeployment {
        processes: [("web".to_owned(), 1)].into(),
        ..NewDeployment::of(&release.id)
    };
    let client = scene.client(key);
    let dropped = client.create_deployment(name, &new).await.unwrap_err();
    assert!(dropped.to_string().contains("hung up"), "{dropped}");
    // These 35 would fit, had the deployment counted as one.
    let more = format!("POST /apps {}", " ".repeat(34 << 12));
    let (_, refused) = scene.send(key, &more).await;
    assert!(refused.contains("within a day"), "{refused}");
}

#[tokio::test]
async fn the_holder_of_a_wildcard_does_not_choose_the_certificate_of_other_apps() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let (admin, developer) = (scene.client(KEY), scene.client(people.token("developer")));
    for (domain, covers_others) in [
        ("*.example.com", true),
        ("*.crimson-shop.example.com", false),
        ("*.shop.test", false),
    ] {
        let mut new = NewRoute::http(domain, "crimson-shop-web");
        let route = admin.create_route("crimson-shop", &new).await.unwrap();
        let names = [domain, "*.example.com"].map(str::to_owned);
        let pair = rcgen::generate_simple_self_signed(names).unwrap();
        new.certificate = Some(NewCertificate {
            cert: pair.cert.pem(),
            key: PrivatePem(pair.signing_key.serialize_pem()),
        });
        let updated = developer
            .update_route("crimson-shop", &route.id, &new)
            .await;
        assert_eq!(updated.is_err(), covers_others, "{domain}: {updated:?}");
        // Other changes leave the certificate as it is.
        for client in [&admin, &developer] {
            let updated = client.update_route("crimson-shop", &route.id, &new);
            updated.await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_change_that_must_wait_for_a_deployment_is_not_audited_as_a_forbidden_deletion() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let developer = scene.client(people.token("developer"));
    let other = &scene.names["other_release"];
    let under_way = scene.world.platform.deploy("crimson-shop", other);
    under_way.await.unwrap();
    let app = developer.app("crimson-shop").await.unwrap();
    let change = developer.begin_change(app, |release| {
        release.env.insert("A".to_owned(), "1".to_owned());
        Ok::<_, ClientError>(())
    });
    let error = change.await.unwrap_err();
    assert!(error.to_string().contains("in progress"), "{error}");
    let records = scene.client(KEY).audit(&AuditQuery::default()).await;
    let records = json!(records.unwrap()).to_string();
    assert!(!records.contains("DELETE"), "{records}");
}

#[tokio::test]
async fn only_a_developer_of_the_cluster_adds_a_database_of_mariadb_or_mongodb() {
    let people = People::new().await;
    let scene = Scene::new(&people).await;
    let new = NewResource {
        apps: vec!["crimson-shop".to_owned()],
        ..NewResource::default()
    };
    for (kind, is_isolated) in [("mariadb", false), ("mongodb", false), ("redis", true)] {
        let provider = Provider {
            name: format!("other-{kind}"),
            url: format!("discovery://datastores/{kind}"),
            ..Provider::default()
        };
        scene.client(KEY).add_provider(&provider).await.unwrap();
        for (who, may) in [("admin", is_isolated), ("cluster developer", true)] {
            let client = scene.client(people.token(who));
            let error = client.add_resource(&provider.name, &new).await.unwrap_err();
            let answer = match may {
                true => "nothing runs that makes databases",
                false => "can get at those of all other apps",
            };
            assert!(error.to_string().contains(answer), "{who}, {kind}: {error}");
        }
    }
}
