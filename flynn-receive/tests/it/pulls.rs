//! A developer deploys images of another registry, which may be hostile.

use std::{
    collections::BTreeMap, fs, net::UdpSocket, os::unix::fs::PermissionsExt as _, process::Stdio,
};

use axum::body::{Body, to_bytes};
use flynn_controller::model::Role;
use flynn_discovery::http::{Client as Http, Secret};
use flynn_receive::blob::{BlobName, BlobStore as _, Digest};
use http::{HeaderMap, Method, header};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
};

use crate::{roles::person, tiny::Tiny};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registry_may_redirect_the_receiver_but_not_to_its_own_machine() {
    // Connecting sends nothing; it only chooses the address of this machine.
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    if socket.connect("198.51.100.1:9").is_err() {
        return println!("skipped: this machine has only loopback addresses");
    }
    let ip = socket.local_addr().unwrap().ip().to_string();
    let mut tiny = Tiny::new().await;
    let dir = tiny.town.dir.path().to_owned();
    let certify = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=registry -keyout key.pem -out certificate.pem -addext";
    let mut openssl = Command::new("openssl");
    openssl.args(certify.split(' ')).current_dir(&dir);
    let made = openssl.arg(format!("subjectAltName=IP:{ip}")).output();
    assert!(made.await.unwrap().status.success());
    let mut registry = Command::new("python3")
        .args(["-c", include_str!("../data/registry.py"), &ip])
        .arg(&dir)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut printed = BufReader::new(registry.stdout.take().unwrap()).lines();
    let port = printed.next_line().await.unwrap().unwrap();

    let certificate = dir.join("certificate.pem").display().to_string();
    let env = BTreeMap::from([("SSL_CERT_FILE".to_owned(), certificate)]);
    let http = developer(&mut tiny, env).await;

    let other_digest = format!("good/app@sha256:{}", "0".repeat(64));
    for (image, password, expected) in [
        ("manifest/app", "pw", "own machine"),
        ("layer", "pw", "own machine"),
        ("realm/app", "pw", "own machine"),
        ("plain/app", "pw", "without HTTPS"),
        ("lines/app", "pw", "is no token"),
        ("large/app", "pw", "could not be downloaded"),
        ("good/app:1", "wrong", "--username"),
        (&other_digest, "pw", "another digest"),
        ("good/app:1", "pw", "the image is for linux/s390x"),
    ] {
        let output = deploy(&http, &format!("{ip}:{port}/{image}"), password).await;
        assert!(output.contains(expected), "{image}: {output}");
    }
    let layer = BlobName::parse(format!("images/{}", Digest::of(b"layer"))).unwrap();
    tiny.town.blobs.head(&layer).await.unwrap();
    registry.kill().await.unwrap();
    assert_eq!(printed.next_line().await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn curl_does_not_run_as_root() {
    let mut tiny = Tiny::new().await;
    let curl = tiny.town.dir.path().join("curl");
    fs::write(&curl, "#!/bin/sh\nid >&2\n").unwrap();
    fs::set_permissions(curl, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:/usr/bin:/bin", tiny.town.dir.path().display());
    let http = developer(&mut tiny, BTreeMap::from([("PATH".to_owned(), path)])).await;
    let output = deploy(&http, "198.51.100.1/app", "pw").await;
    assert!(output.contains("uid="), "{output}");
    assert!(!output.contains("uid=0"), "{output}");
}

/// A developer's client of a receiver that copies images with the environment `env`.
async fn developer(tiny: &mut Tiny, env: BTreeMap<String, String>) -> Http {
    let blobs = tiny.town.blobs.clone();
    let receiver = tiny.town.second_receiver(|it| it.with_images(blobs, env));
    let url = format!("http://{}", receiver.await.http);
    let token = person(tiny, "bob", Role::Developer, "tiny").await;
    Http::new(vec![url]).unwrap().with_key(Secret::new(token))
}

async fn deploy(http: &Http, image: &str, password: &str) -> String {
    let wanted = json!({"image": image, "username": "bob", "password": password});
    let json = [(header::CONTENT_TYPE, "application/json".parse().unwrap())];
    let (path, json) = ("/apps/tiny/image", HeaderMap::from_iter(json));
    let answer = http.bytes(Method::POST, path, json, wanted.to_string());
    let output = to_bytes(Body::new(answer.await.unwrap().into_body()), 1 << 16);
    String::from_utf8_lossy(&output.await.unwrap()).into_owned()
}
