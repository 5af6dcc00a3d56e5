//! Every way in for code needs a developer of the app.

use std::{collections::BTreeMap, fs, net::SocketAddr};

use flynn_controller::{
    http::{Client, Secret},
    model::{App, AppUpdate, AuditQuery, Grant, Login, NewAccount, Place, Role},
};
use flynn_discovery::http::Client as Http;
use http::{HeaderMap, Method, header};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{
    interruptions::Slow,
    tiny::Tiny,
    town::eventually,
    uploads::archive,
    webhooks::{call, serve_repository},
};

/// A person with a role for one app, and the SSH key of the checkout. Returns their token.
pub(crate) async fn person(tiny: &mut Tiny, name: &str, role: Role, app: &str) -> String {
    let town = &tiny.town;
    let new = NewAccount {
        name: name.to_owned(),
        is_service: false,
        grant: Grant {
            role,
            place: Place::app(app),
        },
    };
    let login = Login {
        name: name.to_owned(),
        password: town.client.create_account(&new).await.unwrap().secret,
        new_password: Some("correct horse".to_owned()),
    };
    let token = town.client.login(&login).await.unwrap().secret;
    town.make_key(name).await;
    tiny.checkout.key = town.key_path(name);
    let key = fs::read_to_string(tiny.checkout.key.with_extension("pub")).unwrap();
    let own = Client::over(town.http.clone().with_key(Secret::new(&*token)));
    own.add_key(key.trim()).await.unwrap();
    token
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_developers_push_and_a_removed_one_does_not() {
    let mut tiny = Tiny::new().await;
    tiny.town
        .client
        .create_app(&App::named("own"))
        .await
        .unwrap();
    for (name, role, app, why) in [
        (
            "eve",
            Role::Viewer,
            "tiny",
            "eve lacks the role developer for app tiny",
        ),
        ("mallory", Role::Admin, "own", "app tiny does not exist"),
    ] {
        let token = person(&mut tiny, name, role, app).await;
        tiny.push().await.refused().shows(why);
        let url = format!("http://any:{token}@{}/tiny.git", tiny.checkout.http);
        let said = tiny.checkout.git(&["push", &url, "main"]).await;
        said.refused().shows(why);
    }

    person(&mut tiny, "bob", Role::Developer, "tiny").await;
    tiny.push().await.ok();
    assert_eq!(tiny.release().await.unwrap().created_by, "bob");
    let of_bob = AuditQuery {
        who: Some("bob".to_owned()),
        ..AuditQuery::default()
    };
    let last = tiny.town.client.audit(&of_bob).await.unwrap().remove(0);
    assert!(
        last.action.ends_with("/deploy") && last.credential.starts_with("SSH key"),
        "{last:?}"
    );

    tiny.town.client.delete_account("bob").await.unwrap();
    tiny.push_with(&[("version", "2")]).await.refused();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uploads_images_and_webhooks_refuse_all_but_developers() {
    let mut tiny = Tiny::new().await;
    tiny.town
        .client
        .create_app(&App::named("own"))
        .await
        .unwrap();
    let blobs = tiny.town.blobs.clone();
    let change = |it: flynn_receive::ReceiverBuilder| it.with_images(blobs, BTreeMap::new());
    let receiver = tiny.town.second_receiver(change).await;
    let viewer = person(&mut tiny, "eve", Role::Viewer, "tiny").await;
    let stranger = person(&mut tiny, "mallory", Role::Admin, "own").await;
    let digest = "0".repeat(64);
    for request in [
        "POST /apps/tiny/check",
        "POST /apps/tiny/deploy",
        r#"POST /apps/tiny/image {"image":"any"}"#,
        "GET /apps/tiny/webhook",
        r#"PUT /apps/tiny/webhook {"repository":"https://a.test/","branch":"main"}"#,
        "DELETE /apps/tiny/webhook",
        "POST /apps/tiny/webhook/deploy",
        "POST /v2/tiny/blobs/uploads/",
        "PATCH /v2/tiny/blobs/uploads/1",
        "PUT /v2/tiny/blobs/uploads/1?digest=sha256:D",
        "GET /v2/tiny/blobs/sha256:D",
        "GET /v2/tiny/manifests/latest",
        "PUT /v2/tiny/manifests/latest {}",
        "DELETE /v2/tiny/manifests/latest",
        "GET /v2/tiny/tags/list",
        "GET /layer/D",
        "POST /layer/D",
        r#"POST /artifact {"rootfs":[]}"#,
    ] {
        let mut words = request.splitn(3, ' ');
        let (method, path) = (words.next().unwrap(), words.next().unwrap());
        let (path, body) = (path.replace('D', &digest), words.next().unwrap_or_default());
        for token in [&viewer, &stranger] {
            let http = Http::new(vec![format!("http://{}", receiver.http)]).unwrap();
            let http = http.with_key(Secret::new(&**token));
            let json =
                HeaderMap::from_iter([(header::CONTENT_TYPE, "application/json".parse().unwrap())]);
            let (status, text) = match http.bytes(method.parse().unwrap(), &path, json, body).await
            {
                Ok(answer) => {
                    let body =
                        axum::body::to_bytes(axum::body::Body::new(answer.into_body()), 4096);
                    (
                        200,
                        String::from_utf8_lossy(&body.await.unwrap()).into_owned(),
                    )
                }
                Err(error) => (error.status().unwrap().as_u16(), error.to_string()),
            };
            let is_refused = match *token == viewer || !path.contains("tiny") {
                true => status == 403 || text.contains("lacks the role"),
                false => status == 404 || text.contains("does not exist"),
            };
            assert!(is_refused, "{request}: {status} {text}");
        }
    }
}

/// Begins a request, and waits until the receiver asks for its body. The result sends the body, and returns the answer.
async fn hold_back(
    receiver: SocketAddr,
    request: &str,
    token: &str,
    body: &[u8],
) -> impl AsyncFnOnce() -> String {
    let head = format!(
        "{request} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\n\
         Content-Length: {}\r\nExpect: 100-continue\r\nConnection: close\r\n\r\n",
        body.len()
    );
    let mut stream = TcpStream::connect(receiver).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut go_on = *b"HTTP/1.1 ??? Continue\r\n\r\n";
    stream.read_exact(&mut go_on).await.unwrap();
    assert!(go_on.starts_with(b"HTTP/1.1 100"));
    async move || {
        stream.write_all(body).await.unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
        String::from_utf8_lossy(&answer).into_owned()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_that_is_held_back_gets_no_rights_from_the_next_app_with_its_name() {
    let mut tiny = Tiny::new().await;
    let token = person(&mut tiny, "bob", Role::Developer, "tiny").await;
    let blobs = tiny.town.blobs.clone();
    let change = |it: flynn_receive::ReceiverBuilder| it.with_images(blobs, BTreeMap::new());
    let receiver = tiny.town.second_receiver(change).await;
    let (client, own) = (&tiny.town.client, tiny.town.app("own").await);
    let grant = Grant {
        role: Role::Developer,
        place: Place::app(&*own.name),
    };
    client.grant("bob", &grant).await.unwrap();
    let rename = async |app: &str, name: &str| {
        let update = AppUpdate {
            name: Some(name.to_owned()),
            ..AppUpdate::default()
        };
        client.update_app(app, &update).await.unwrap();
    };

    rename("tiny", "tmp").await;
    let code = archive(&tiny.checkout.dir).await;
    let upload = hold_back(receiver.http, "POST /apps/tmp/deploy", &token, &code).await;
    let manifest = hold_back(receiver.http, "PUT /v2/tmp/manifests/a", &token, b"{}").await;
    rename("tmp", "tiny").await;
    for route in client.routes("tiny").await.unwrap() {
        let id = route.id.to_string();
        client.delete_route("tiny", &id).await.unwrap();
    }
    rename("own", "tmp").await;
    client.revoke("bob", &Place::app("tiny")).await.unwrap();

    for answer in [upload().await, manifest().await] {
        assert!(answer.contains("does not exist"), "{answer}");
        assert!(!answer.contains("app detected"), "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_that_is_held_back_gives_up_its_turn_with_its_account() {
    let mut tiny = Tiny::new().await;
    let token = person(&mut tiny, "bob", Role::Developer, "tiny").await;
    let request = "POST /tiny.git/git-receive-pack";
    let _held = hold_back(tiny.checkout.http, request, &token, b"0000").await;
    person(&mut tiny, "ann", Role::Developer, "tiny").await;
    tiny.push().await.refused().shows("under way");
    tiny.town.client.delete_account("bob").await.unwrap();
    let url = format!(
        "http://any:{}@{}/tiny.git",
        crate::town::ALICE,
        tiny.checkout.http
    );
    eventually("the turn is free", async || {
        tiny.checkout.git(&["push", &url, "main"]).await;
        tiny.release().await.is_some()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_build_of_a_push_ends_with_its_account() {
    let mut slow = Slow::new().await;
    person(&mut slow.tiny, "bob", Role::Developer, "tiny").await;
    let remove = async {
        assert!(slow.is_running().await);
        slow.tiny.town.client.delete_account("bob").await.unwrap();
        eventually("the build is stopped", async || !slow.is_running().await).await;
    };
    let (said, ()) = tokio::join!(slow.tiny.push(), remove);
    said.refused().shows("was removed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_build_of_an_upload_ends_with_its_account() {
    let mut slow = Slow::new().await;
    let token = person(&mut slow.tiny, "bob", Role::Developer, "tiny").await;
    let files = archive(&slow.tiny.checkout.dir).await;
    let url = format!("http://{}", slow.tiny.checkout.http);
    let http = Http::new(vec![url]).unwrap().with_key(Secret::new(token));
    let answer = http.bytes(Method::POST, "/apps/tiny/deploy", HeaderMap::new(), files);
    let _answer = answer.await.unwrap();
    assert!(slow.is_running().await);
    slow.tiny.town.client.delete_account("bob").await.unwrap();
    eventually("the build is stopped", async || !slow.is_running().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manifest_that_is_held_back_does_not_outlive_its_account() {
    let mut tiny = Tiny::new().await;
    let token = person(&mut tiny, "bob", Role::Developer, "tiny").await;
    let blobs = tiny.town.blobs.clone();
    let change = |it: flynn_receive::ReceiverBuilder| it.with_images(blobs, BTreeMap::new());
    let receiver = tiny.town.second_receiver(change).await;
    let held = hold_back(
        receiver.http,
        "PUT /v2/tiny/manifests/latest",
        &token,
        b"{}",
    )
    .await;
    tiny.town.client.delete_account("bob").await.unwrap();
    let answer = held().await;
    assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_developer_has_nothing_fetched_from_the_receivers_own_machine() {
    let mut tiny = Tiny::new().await;
    let token = person(&mut tiny, "bob", Role::Developer, "tiny").await;
    let blobs = tiny.town.blobs.clone();
    let change = |it: flynn_receive::ReceiverBuilder| it.with_images(blobs, BTreeMap::new());
    let receiver = tiny.town.second_receiver(change).await;
    let at = |addr| {
        let http = Http::new(vec![format!("http://{addr}")]).unwrap();
        http.with_key(Secret::new(&*token))
    };
    let image = json!({"image": "127.0.0.1:7/a/b"}).to_string();
    let json = HeaderMap::from_iter([(header::CONTENT_TYPE, "application/json".parse().unwrap())]);
    let answer = at(receiver.http)
        .bytes(Method::POST, "/apps/tiny/image", json, image)
        .await;
    let answer = axum::body::Body::new(answer.unwrap().into_body());
    let answer = axum::body::to_bytes(answer, 4096).await.unwrap();
    assert!(
        String::from_utf8_lossy(&answer).contains("own machine"),
        "{answer:?}"
    );

    let (http, path) = (at(tiny.checkout.http), "/apps/tiny/webhook");
    // The second could be the job of another team.
    for (url, why) in [
        ("https://127.0.0.1:7/a", "own machine"),
        ("http://192.0.2.1:7/reset?a=", "without HTTPS"),
    ] {
        let new = json!({"repository": url, "branch": "main"});
        let made: Value = http.put(path, &new).await.unwrap();
        let secret = made["secret"].as_str().unwrap();
        call(&tiny, secret, &json!({"ref": "refs/heads/main"})).await;
        eventually("the fetch is refused", async || {
            let shown: Value = http.get(path).await.unwrap();
            shown.to_string().contains(why)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_webhooks_branch_is_deployed_with_the_rights_of_who_asks_for_it() {
    let mut tiny = Tiny::new().await;
    let stop = tokio_util::sync::CancellationToken::new();
    let _stop = stop.clone().drop_guard();
    let repository = serve_repository(&tiny.checkout.dir, &stop).await;
    let token = person(&mut tiny, "bob", Role::Developer, "tiny").await;
    let http = Http::new(vec![format!("http://{}", tiny.checkout.http)]).unwrap();
    let owner = http.clone().with_key(Secret::new(crate::town::ALICE));
    let new = json!({"repository": repository, "branch": "main"});
    let _: Value = owner.put("/apps/tiny/webhook", &new).await.unwrap();

    let (bob, deploy) = (
        http.with_key(Secret::new(token)),
        "/apps/tiny/webhook/deploy",
    );
    let () = bob.post(deploy, &json!({})).await.unwrap();
    eventually("the branch is deployed", async || {
        tiny.release().await.is_some()
    })
    .await;
    assert_eq!(tiny.release().await.unwrap().created_by, "bob");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_deploys_the_repository_of_a_removed_person_by_mistake() {
    let mut tiny = Tiny::new().await;
    let token = person(&mut tiny, "bob", Role::Developer, "tiny").await;
    let http = Http::new(vec![format!("http://{}", tiny.checkout.http)]).unwrap();
    let [bob, alice] =
        [&*token, crate::town::ALICE].map(|it| http.clone().with_key(Secret::new(it)));
    let new = json!({"repository": "https://forge.test/bob/tiny", "branch": "main"});
    let _: Value = bob.put("/apps/tiny/webhook", &new).await.unwrap();
    tiny.town.client.delete_account("bob").await.unwrap();
    let deployed = alice
        .post::<()>("/apps/tiny/webhook/deploy", &json!({}))
        .await;
    let why = deployed.unwrap_err().to_string();
    assert!(why.contains("connect it again"), "{why}");
}
