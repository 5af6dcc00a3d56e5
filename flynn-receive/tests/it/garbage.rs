//! What is deleted because nobody needs it, and what never is.

use std::{
    collections::BTreeMap,
    future::{pending, ready},
    time::Duration,
};

use axum::{Router, http::StatusCode, routing::get};
use flynn_controller::{
    http::{Client, Secret},
    model::{App, Artifact, Release},
};
use flynn_discovery::http::{Failure, Json, serve};
use flynn_receive::{
    blob::{BlobName, BlobStore, Digest, FsBlobStore, ListOptions, PutOptions, body_of},
    garbage::collect,
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::town::Town;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_releases_go_with_their_slugs_and_what_is_needed_stays() {
    let town = Town::new().await;
    let app = town.app("hello").await;
    let meta = BTreeMap::from([(App::MAX_OLD_RELEASES.to_owned(), "1".to_owned())]);
    town.client.set_meta("hello", &meta).await.unwrap();
    let slugs = ["zero", "one", "two", "three", "of no release"].map(|text| {
        let name = format!("slugs/{}.tgz", Digest::of(text.as_bytes()));
        (text, BlobName::parse(name).unwrap())
    });
    let mut releases = Vec::new();
    for (text, name) in &slugs {
        let body = body_of(*text);
        town.blobs.put(name, body, PutOptions::new()).await.unwrap();
        if *text == "of no release" {
            continue;
        }
        let digest = Digest::of(text.as_bytes()).to_string();
        let artifact = Artifact::slug(format!("blob:{name}"), digest, text.len() as u64);
        let artifact = town.client.create_artifact(&artifact).await.unwrap();
        let release = Release {
            app_id: app.id.clone(),
            artifacts: vec![artifact.id],
            meta: BTreeMap::from([("git".to_owned(), "true".to_owned())]),
            ..Release::default()
        };
        releases.push(town.client.create_release(&release).await.unwrap().id);
    }
    town.client
        .set_release("hello", &releases[1])
        .await
        .unwrap();
    let stored = async || {
        let page = town
            .blobs
            .list(ListOptions::prefix("slugs/"))
            .await
            .unwrap();
        let is_there = |name: &BlobName| page.blobs.iter().any(|blob| blob.name == *name);
        slugs
            .iter()
            .filter(|(_, name)| is_there(name))
            .map(|(text, _)| *text)
            .collect::<Vec<_>>()
    };

    let hour = Duration::from_secs(3600);
    assert_eq!(collect(&town.client, &*town.blobs, hour).await.unwrap(), 0);
    let nobody = Client::new(vec!["http://127.0.0.1:1".to_owned()], Secret::new("key")).unwrap();
    collect(&nobody, &*town.blobs, Duration::ZERO)
        .await
        .unwrap_err();
    assert_eq!(stored().await.len(), slugs.len());

    let deleted = collect(&town.client, &*town.blobs, Duration::ZERO).await;
    assert_eq!(deleted.unwrap(), 1);
    assert_eq!(
        stored().await,
        ["zero", "one", "two", "three"],
        "a rollback may have copied a release that was just deleted"
    );
    let deleted = collect(&town.client, &*town.blobs, Duration::ZERO).await;
    assert_eq!(deleted.unwrap(), 2);
    assert_eq!(
        stored().await,
        ["one", "three"],
        "the current one and the newest"
    );
    let left = town.client.releases("hello").await.unwrap();
    let left: Vec<_> = left.iter().map(|release| &release.id).collect();
    assert_eq!(left, [&releases[3], &releases[1]]);

    town.app("other").await;
    town.client.delete_app("hello").await.unwrap();
    while town.client.deleted_apps().await.unwrap().is_empty() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let round = async || {
        collect(&town.client, &*town.blobs, Duration::ZERO)
            .await
            .unwrap()
    };
    assert_eq!(round().await, 0, "a deleted app keeps its slugs");
    town.client.purge_app("hello").await.unwrap();
    assert_eq!(round().await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_record_keeps_only_what_it_may_name() {
    let app = |current: &str| json!({"id": "a", "name": "shop", "release": current});
    let slugs = ["slugs/unknown", "slugs/unlisted", "slugs/used"];
    for (app, with_jobs, expected) in [
        (app("whole"), "whole", &slugs[1..]),
        (app("damaged"), "whole", &slugs[..]),
        (app("lost"), "whole", &slugs[..]),
        (app("whole"), "lost", &slugs[..]),
    ] {
        let formations = json!([{"app": "a", "release": with_jobs, "processes": {"web": 1}}]);
        let releases = json!([
            {"id": "whole", "artifacts": ["used"]},
            {"id": "damaged", "artifacts": ["lost"]},
        ]);
        let artifacts = json!([
            {"id": "used", "uri": "blob:slugs/used"},
            {"id": "x", "app": "damaged", "uri": "blob:slugs/unlisted"},
            {"id": "y", "app": "purged", "uri": "blob:slugs/unknown"},
        ]);
        let answer = |value: Value| get(move || ready(Json(value.clone())));
        let routes = Router::new()
            .route("/apps", answer(json!([app])))
            .route("/apps/a/releases", answer(releases))
            .route("/apps/a/formations", answer(formations))
            .route("/artifacts", answer(artifacts));
        let controller = with_unreadable_apps(routes).await;
        let names = slugs.into_iter().chain(["caches/of-no-app"]);
        assert_eq!(left_of(&controller, names).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_app_whose_record_is_damaged_keeps_its_tags_and_their_images() {
    let controller = with_unreadable_apps(Router::new()).await;
    let dir = tempfile::tempdir().unwrap();
    let blobs = FsBlobStore::open(dir.path().join("blobs")).await.unwrap();
    let names = |app: &str| {
        [
            format!("images/{}", Digest::of(app.as_bytes())),
            format!("tags/{app}/v1"),
        ]
    };
    for app in ["damaged", "purged"] {
        for name in names(app) {
            let name = BlobName::parse(name).unwrap();
            let image = body_of(Digest::of(app.as_bytes()).to_string());
            blobs.put(&name, image, PutOptions::new()).await.unwrap();
        }
    }

    collect(&controller, &blobs, Duration::ZERO).await.unwrap();
    let left = blobs.list(ListOptions::default()).await.unwrap().blobs;
    let left: Vec<_> = left.iter().map(|blob| blob.name.as_str()).collect();
    assert_eq!(left, names("damaged"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_tag_keeps_all_images_but_no_slug() {
    let controller = with_unreadable_apps(Router::new()).await;
    let dir = tempfile::tempdir().unwrap();
    let blobs = FsBlobStore::open(dir.path()).await.unwrap();
    let names = ["images/any", "tags/damaged/v1", "slugs/unused"];
    for name in names {
        let name = BlobName::parse(name).unwrap();
        let put = blobs.put(&name, body_of("bytes"), PutOptions::new());
        put.await.unwrap();
    }
    let tag = dir.path().join("blobs/tags%damaged%v1");
    let mut bytes = std::fs::read(&tag).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(tag, bytes).unwrap();

    collect(&controller, &blobs, Duration::ZERO).await.unwrap();
    let left = blobs.list(ListOptions::default()).await.unwrap().blobs;
    let left: Vec<_> = left.iter().map(|blob| blob.name.as_str()).collect();
    assert_eq!(left, names[..2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_image_keeps_its_layers_when_another_names_its_manifest_as_a_layer() {
    let town = Town::new().await;
    let put = async |name: String, text: String| {
        let name = BlobName::parse(name).unwrap();
        let put = town.blobs.put(&name, body_of(text), PutOptions::new());
        put.await.unwrap();
        name
    };
    let manifest = |named: Digest, nonce: u32| {
        let part = json!({"digest": format!("sha256:{named}")});
        json!({"config": part, "layers": [part], "nonce": nonce}).to_string()
    };
    let layer = Digest::of(b"layer");
    let honest = manifest(layer, 0);
    let image = Digest::of(honest.as_bytes());
    // The manifest with the greater digest is read first.
    let mut tries = (0..u32::MAX).map(|nonce| manifest(image, nonce));
    let hostile = tries.find(|text| Digest::of(text.as_bytes()) > image);
    for (name, text) in [("shop", honest), ("other", hostile.unwrap())] {
        let (app, digest) = (town.app(name).await, Digest::of(text.as_bytes()));
        put(format!("images/{digest}"), text).await;
        put(format!("tags/{}/1", app.id), digest.to_string()).await;
    }
    let layer = put(format!("images/{layer}"), "layer".to_owned()).await;

    let deleted = collect(&town.client, &*town.blobs, Duration::ZERO).await;
    assert_eq!(deleted.unwrap(), 0);
    town.blobs.head(&layer).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_app_whose_releases_cannot_be_listed_keeps_only_what_they_may_name() {
    let slugs = ["slugs/unknown", "slugs/unlisted", "slugs/used"];
    for (current, expected) in [
        (json!({"id": "r", "artifacts": ["used"]}), &slugs[1..]),
        (json!({"id": "r", "artifacts": ["lost"]}), &slugs[..]),
        (json!("unreadable"), &slugs[..]),
    ] {
        let apps = json!([{"id": "a", "name": "shop", "release": "r"}]);
        let artifacts = json!([
            {"id": "used", "uri": "blob:slugs/used"},
            {"id": "x", "app": "purged", "uri": "blob:slugs/unlisted"},
        ]);
        let answer = |value: Value| get(move || ready(Json(value.clone())));
        let routes = Router::new()
            .route("/apps", answer(apps))
            .route("/apps/a/releases", answer(json!("unreadable")))
            .route("/releases/r", answer(current))
            .route("/artifacts", answer(artifacts));
        let controller = with_unreadable_apps(routes).await;
        assert_eq!(left_of(&controller, slugs).await, expected);
    }
}

/// A controller with these routes, the apps `damaged` and `purged`, and otherwise empty lists.
async fn with_unreadable_apps(routes: Router) -> Client {
    let fail = |status: StatusCode, code: &'static str| {
        get(move || ready(Failure::new(status, code, "no such app can be read")))
    };
    let routes = routes
        .route(
            "/apps/damaged",
            fail(StatusCode::INTERNAL_SERVER_ERROR, "unknown_error"),
        )
        .route(
            "/apps/purged",
            fail(StatusCode::NOT_FOUND, "object_not_found"),
        )
        .fallback(|| ready(Json(json!([]))));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(serve(listener, routes, pending()));
    Client::new(vec![url], Secret::new("key")).unwrap()
}

/// Stores blobs of these names, and returns those that a collection leaves.
async fn left_of(controller: &Client, names: impl IntoIterator<Item = &str>) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let blobs = FsBlobStore::open(dir.path().join("blobs")).await.unwrap();
    for name in names {
        let name = BlobName::parse(name).unwrap();
        let put = blobs.put(&name, body_of("bytes"), PutOptions::new());
        put.await.unwrap();
    }
    collect(controller, &blobs, Duration::ZERO).await.unwrap();
    let left = blobs.list(ListOptions::default()).await.unwrap().blobs;
    left.iter().map(|it| it.name.as_str().to_owned()).collect()
}
