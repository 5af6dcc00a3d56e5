//! The registry of images, as its clients' requests find it. That real clients can use it, the distribution's scenarios show.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::body::Body;
use flynn_controller::model::{Artifact, Release, Role};
use flynn_discovery::http::{Client as Http, ClientError, Keys, Secret, serve};
use flynn_receive::{
    blob::{
        self, Blob, BlobInfo, BlobName, BlobServer, BlobStore, BlobStream, CapabilityKey,
        DeleteOptions, Digest, FsBlobStore, Grant, HttpBlobStore, ListOptions, Page, PutOptions,
        Version, body_of,
    },
    garbage::collect,
};
use http::{HeaderMap, Method, Response, header};
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::{
    roles::person,
    tiny::Tiny,
    town::{ALICE, RunningReceiver, SmallDisk},
};

struct Registry {
    tiny: Tiny,
    receiver: RunningReceiver,
}

impl Registry {
    async fn new() -> Self {
        let tiny = Tiny::new().await;
        let blobs = tiny.town.blobs.clone();
        let change = |b: flynn_receive::ReceiverBuilder| b.with_images(blobs, BTreeMap::new());
        let receiver = tiny.town.receiver_in("registry", change).await;
        Self { tiny, receiver }
    }

    async fn ask(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Vec<u8>>,
    ) -> Result<Response<Body>, ClientError> {
        let http = Http::new(vec![format!("http://{}", self.receiver.http)])?;
        let http = http.with_key(Secret::new(ALICE));
        let answer = http.bytes(method, path, HeaderMap::new(), body.into());
        Ok(answer.await?.map(Body::new))
    }

    /// Pushes a blob; its digest.
    async fn push(&self, bytes: &str) -> Result<String, ClientError> {
        let digest = format!("sha256:{}", Digest::of(bytes.as_bytes()));
        let begun = self
            .ask(Method::POST, "/v2/tiny/blobs/uploads/", "")
            .await?;
        let upload = begun.headers()[header::LOCATION]
            .to_str()
            .unwrap()
            .to_owned();
        let (first, rest) = bytes.split_at(bytes.len() / 2);
        self.ask(Method::PATCH, &upload, first).await?;
        let end = format!("{upload}?digest={digest}");
        self.ask(Method::PUT, &end, rest).await?;
        Ok(digest)
    }

    /// Pushes the manifest of an image with this layer.
    async fn tag(&self, tag: &str, layer: &str) -> Result<String, ClientError> {
        let config = self.push("{}").await?;
        let manifest =
            json!({"config": {"digest": config}, "layers": [{"digest": layer}]}).to_string();
        let path = format!("/v2/tiny/manifests/{tag}");
        self.ask(Method::PUT, &path, &*manifest).await?;
        Ok(format!("sha256:{}", Digest::of(manifest.as_bytes())))
    }

    async fn has(&self, digest: &str) -> bool {
        self.tiny.town.blobs.head(&name_of(digest)).await.is_ok()
    }
}

fn name_of(digest: &str) -> BlobName {
    BlobName::parse(digest.replace("sha256:", "images/")).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_that_is_refused_for_room_leaves_no_file() {
    let registry = Registry::new().await;
    let uploads = registry.tiny.town.dir.path().join("registry/uploads");
    let Some(disk) = SmallDisk::mount(uploads.clone()) else {
        return;
    };
    let begun = registry.ask(Method::POST, "/v2/tiny/blobs/uploads/", "");
    let begun = begun.await.unwrap();
    let upload = begun.headers()[header::LOCATION].to_str().unwrap();
    registry.ask(Method::PATCH, upload, "first").await.unwrap();
    let file = uploads.join(upload.rsplit('/').next().unwrap());
    assert!(file.exists());
    disk.fill();
    assert!(registry.ask(Method::PATCH, upload, "more").await.is_err());
    assert!(!file.exists());
}

#[tokio::test]
async fn old_uploads_are_removed_at_the_start() {
    let mut tiny = Tiny::new().await;
    tiny.town.receiver.stop().await;
    let uploads = tiny.town.dir.path().join("receiver/uploads");
    let old = std::fs::File::create(uploads.join("old")).unwrap();
    old.set_modified(std::time::UNIX_EPOCH).unwrap();
    std::fs::write(uploads.join("new"), "").unwrap();
    tiny.town.receiver_again().await.shut_down().await;
    assert!(!uploads.join("old").exists() && uploads.join("new").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_whole_images_are_taken() {
    let registry = Registry::new().await;
    let refused = async |method: Method, path: &str, body: &str, expected: &str| {
        let mut curl = tokio::process::Command::new("curl");
        curl.args(["-s", "-u", &format!("any:{ALICE}"), "-X", method.as_str()])
            .args(["--data-binary", body])
            .arg(format!("http://{}{path}", registry.receiver.http));
        let answer = curl.output().await.unwrap().stdout;
        let answer: Value = serde_json::from_slice(&answer).unwrap();
        let why = answer["errors"][0]["message"].as_str().unwrap();
        assert!(why.contains(expected), "{expected}: {why}");
    };
    let unknown = "app nothing does not exist";
    refused(Method::POST, "/v2/nothing/blobs/uploads/", "", unknown).await;
    let begun = registry
        .ask(Method::POST, "/v2/tiny/blobs/uploads/", "")
        .await;
    let begun = begun.unwrap();
    let upload = begun.headers()[header::LOCATION].to_str().unwrap();
    // As of a layer that was cut off.
    let whole = Digest::of(b"whole");
    let end = format!("{upload}?digest=sha256:{whole}");
    refused(Method::PUT, &end, "who", "SHA-256").await;
    assert!(!registry.has(&format!("sha256:{whole}")).await);
    refused(Method::PUT, &end, "le", "begin anew").await;
    let manifest = json!({"config": {"digest": format!("sha256:{whole}")}}).to_string();
    let tag = "/v2/tiny/manifests/latest";
    refused(Method::PUT, tag, &manifest, "was not pushed").await;
    refused(Method::PUT, tag, "{}", "push it with a newer client").await;
    let large = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&large, format!("{manifest}{}", " ".repeat(256 << 10))).unwrap();
    let large = format!("@{}", large.path().display());
    refused(Method::PUT, tag, &large, "larger than").await;
    refused(Method::GET, tag, "", "does not exist").await;

    let layer = registry.push("whole").await.unwrap();
    let pushed = registry.tag("latest", &layer).await.unwrap();
    let found = registry.ask(Method::GET, tag, "").await.unwrap();
    assert_eq!(found.headers()["docker-content-digest"], *pushed);

    let like_a_step = format!("/v2/tiny/manifests/{whole}");
    refused(Method::PUT, &like_a_step, &manifest, "use another tag").await;
    let nested = registry.tag("a%2Fb", &layer).await.unwrap_err();
    assert!(nested.status().unwrap().is_client_error(), "{nested}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn images_without_a_name_go_and_take_only_what_no_other_has() {
    let registry = Registry::new().await;
    let [shared, old, new] = ["shared", "old", "new"].map(|text| registry.push(text));
    let [shared, old, new] = [
        shared.await.unwrap(),
        old.await.unwrap(),
        new.await.unwrap(),
    ];
    let kept = registry.tag("kept", &shared).await.unwrap();
    let replaced = registry.tag("latest", &old).await.unwrap();
    registry.tag("latest", &new).await.unwrap();
    let town = &registry.tiny.town;
    let deleted = collect(&town.client, &*town.blobs, Duration::ZERO).await;
    assert_eq!(deleted.unwrap(), 2);
    for digest in [&shared, &new, &kept] {
        assert!(registry.has(digest).await, "{digest}");
    }
    assert!(!registry.has(&old).await && !registry.has(&replaced).await);

    // A tag goes by its name; a digest takes all its tags with it.
    registry.tag("other", &shared).await.unwrap();
    for (reference, gone) in [("latest", "latest"), (&*kept, "kept"), (&*kept, "other")] {
        let path = format!("/v2/tiny/manifests/{reference}");
        registry.ask(Method::DELETE, &path, "").await.unwrap();
        let path = format!("/v2/tiny/manifests/{gone}");
        assert!(
            registry.ask(Method::GET, &path, "").await.is_err(),
            "{gone}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn docker_push_of_the_originals_command_line_makes_an_image() {
    let registry = Registry::new().await;
    let layer = Digest::of(b"layer");
    let path = format!("/layer/{layer}");
    assert!(registry.ask(Method::GET, &path, "").await.is_err());
    assert!(registry.ask(Method::POST, &path, "lay").await.is_err());
    assert!(registry.ask(Method::GET, &path, "").await.is_err());
    registry.ask(Method::POST, &path, "layer").await.unwrap();
    let known = registry.ask(Method::GET, &path, "").await.unwrap();
    let known = known.into_body().collect().await.unwrap().to_bytes();
    let known: Value = serde_json::from_slice(&known).unwrap();
    assert_eq!(known["length"], 5);

    let url = format!("http://{}", registry.receiver.http);
    let http = Http::new(vec![url]).unwrap().with_key(Secret::new(ALICE));
    let run =
        json!({"_default": {"env": {"LANG": "C.UTF-8"}, "args": ["sleep", "1"], "cwd": "/srv"}});
    let image = json!({"_type": "application/vnd.flynn.image.manifest.v1+json", "entrypoints": run,
        "rootfs": [{"platform": {"architecture": "amd64", "os": "linux"}, "layers": [known]}]});
    let made: Artifact = http.post("/artifact", &image).await.unwrap();
    let town = &registry.tiny.town;
    let release = Release {
        app_id: registry.tiny.app.id.clone(),
        artifacts: vec![made.id.clone()],
        ..Release::default()
    };
    town.client.create_release(&release).await.unwrap();
    // What hosts fetch is whole, and stays as long as the release.
    let digest = made.image_digest().unwrap();
    let path = format!("/v2/tiny/manifests/sha256:{digest}");
    let manifest = registry.ask(Method::GET, &path, "").await.unwrap();
    let manifest = manifest.into_body().collect().await.unwrap().to_bytes();
    let manifest: Value = serde_json::from_slice(&manifest).unwrap();
    assert_eq!(manifest["layers"][0]["digest"], format!("sha256:{layer}"));
    let deleted = collect(&town.client, &*town.blobs, Duration::ZERO).await;
    assert_eq!(deleted.unwrap(), 0);
}

/// The store as a collector has it while somebody pushes: just before a blob is deleted, the pusher asks whether it is there.
#[derive(Debug)]
struct Busy {
    store: Arc<FsBlobStore>,
    registry: Http,
}

#[async_trait]
impl BlobStore for Busy {
    async fn delete(&self, name: &BlobName, options: DeleteOptions) -> blob::Result<()> {
        let (_, digest) = name.as_str().rsplit_once('/').unwrap();
        if digest == "gone" {
            return self.store.delete(name, options).await;
        }
        let path = format!("/v2/tiny/blobs/sha256:{digest}");
        let asked = self
            .registry
            .bytes(Method::HEAD, &path, HeaderMap::new(), Body::empty());
        let size = asked.await.unwrap().headers()[header::CONTENT_LENGTH].clone();
        assert_eq!(size, "3");
        self.store.delete(name, options).await
    }

    async fn put(
        &self,
        name: &BlobName,
        body: BlobStream,
        options: PutOptions,
    ) -> blob::Result<BlobInfo> {
        self.store.put(name, body, options).await
    }

    async fn get(&self, name: &BlobName) -> blob::Result<Blob> {
        // Its owner deletes this tag between the listing and the reading.
        if name.as_str().ends_with("/gone") {
            self.store.delete(name, DeleteOptions::default()).await?;
        }
        self.store.get(name).await
    }

    async fn head(&self, name: &BlobName) -> blob::Result<BlobInfo> {
        self.store.head(name).await
    }

    async fn renew(&self, name: &BlobName, version: Option<Version>) -> blob::Result<BlobInfo> {
        self.store.renew(name, version).await
    }

    async fn list(&self, options: ListOptions) -> blob::Result<Page> {
        self.store.list(options).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_layer_that_a_push_has_asked_for_is_not_collected() {
    let registry = Registry::new().await;
    let used = registry.push("used").await.unwrap();
    registry.tag("latest", &used).await.unwrap();
    registry.tag("gone", &used).await.unwrap();
    let old = registry.push("old").await.unwrap();
    let town = &registry.tiny.town;
    let http = Http::new(vec![format!("http://{}", registry.receiver.http)]).unwrap();
    let busy = Busy {
        store: town.blobs.clone(),
        registry: http.with_key(Secret::new(ALICE)),
    };
    collect(&town.client, &busy, Duration::ZERO).await.unwrap();
    assert!(registry.has(&old).await);
    registry.tag("next", &old).await.unwrap();
    // Nobody asks for it any more.
    registry
        .ask(Method::DELETE, "/v2/tiny/manifests/next", "")
        .await
        .unwrap();
    collect(&town.client, &*town.blobs, Duration::ZERO)
        .await
        .unwrap();
    assert!(!registry.has(&old).await);
}

/// Manifests are checked when they are pushed as such, but an index may name any blob.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_malformed_image_of_one_app_does_not_stop_the_collector() {
    let registry = Registry::new().await;
    let malformed = json!({"config": {"digest": "md5:0"}}).to_string();
    let malformed = registry.push(&malformed).await.unwrap();
    let index = json!({"manifests": [{"digest": malformed}]}).to_string();
    let tagged = registry.ask(Method::PUT, "/v2/tiny/manifests/odd", index);
    tagged.await.unwrap();
    let unused = registry.push("unused").await.unwrap();
    let town = &registry.tiny.town;
    collect(&town.client, &*town.blobs, Duration::ZERO)
        .await
        .unwrap();
    assert!(!registry.has(&unused).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_digest_gives_nothing_of_another_app() {
    let mut registry = Registry::new().await;
    let layer = registry.push("secret").await.unwrap();
    let image = registry.tag("latest", &layer).await.unwrap();
    registry.tiny.town.app("own").await;
    let token = person(&mut registry.tiny, "mallory", Role::Developer, "own").await;
    let http = Http::new(vec![format!("http://{}", registry.receiver.http)]).unwrap();
    let mallory = http.with_key(Secret::new(token));
    let status = async |method: Method, path: &str, body: &str| {
        let answer = mallory.bytes(method, path, HeaderMap::new(), body.to_owned());
        match answer.await {
            Ok(answer) => answer.status().as_u16(),
            Err(error) => error.status().unwrap().as_u16(),
        }
    };
    let blob = format!("/v2/own/blobs/{layer}");
    assert_eq!(status(Method::GET, &blob, "").await, 404);
    assert_eq!(status(Method::HEAD, &blob, "").await, 404);
    let manifest = format!("/v2/own/manifests/{image}");
    assert_eq!(status(Method::GET, &manifest, "").await, 404);
    let mount = format!("/v2/own/blobs/uploads/?mount={layer}&from=tiny");
    assert_eq!(status(Method::POST, &mount, "").await, 202);
    let naming = json!({"config": {"digest": layer}}).to_string();
    let tag = "/v2/own/manifests/1";
    assert_eq!(status(Method::PUT, tag, &naming).await, 404);

    // A manifest that is uploaded as a blob is checked when it is deployed.
    let hidden = format!("sha256:{}", Digest::of(naming.as_bytes()));
    let begun = registry.ask(Method::POST, "/v2/own/blobs/uploads/", "");
    let begun = begun.await.unwrap();
    let upload = begun.headers()[header::LOCATION].to_str().unwrap();
    let end = format!("{upload}?digest={hidden}");
    assert_eq!(status(Method::PUT, &end, &naming).await, 201);
    for digest in [&image, &hidden] {
        let wanted = json!({"image": format!("images.a.test/own@{digest}")});
        let mut curl = tokio::process::Command::new("curl");
        curl.args(["-s", "-u", &format!("any:{ALICE}")])
            .args(["-H", "Host: git.a.test"])
            .args(["-H", "Content-Type: application/json"])
            .args(["--data-binary", &wanted.to_string()])
            .arg(format!("http://{}/apps/own/image", registry.receiver.http));
        let said = curl.output().await.unwrap().stdout;
        let said = String::from_utf8_lossy(&said);
        assert!(said.contains("was not pushed"), "{said}");
    }

    // A developer of both apps may share a layer between them.
    let mounted = registry.ask(Method::POST, &mount, "").await.unwrap();
    assert_eq!(mounted.status().as_u16(), 201);
    assert_eq!(status(Method::GET, &blob, "").await, 200);
}

/// A build job runs the pusher's code, which may get at the job's capability.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_build_reads_only_the_layers_of_its_app() {
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(FsBlobStore::open(dir.path().join("blobs")).await.unwrap());
    let digest = Digest::of(b"secret");
    let layer = name_of(&format!("sha256:{digest}"));
    let put = store.put(&layer, body_of("secret"), PutOptions::new());
    put.await.unwrap();
    let key = CapabilityKey::derive(b"secret");
    let grant = Grant::Images("own".to_owned());
    let capability = key.grant(grant, &layer, Duration::from_secs(60), 1 << 20);
    let server = BlobServer::new(store, Keys::new(vec![Secret::new("key")]));
    let routes = server.with_capabilities(key).router();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(serve(listener, routes, std::future::pending()));
    let build = HttpBlobStore::new(vec![url]).unwrap();
    let build = build.with_capability(&capability);
    let put = async |name: &BlobName, text: &'static str| {
        let options = PutOptions::new().with_size(text.len() as u64);
        build.put(name, body_of(text), options).await
    };

    let link = BlobName::parse(format!("links/own/{digest}")).unwrap();
    put(&link, "forged").await.unwrap_err();
    put(&layer, "a guess").await.unwrap_err();
    build.get(&layer).await.unwrap_err();
    put(&layer, "secret").await.unwrap();
    build.get(&layer).await.unwrap();
    build.renew(&link, None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_web_page_cannot_use_the_token_that_its_browser_remembers() {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
    };

    let registry = Registry::new().await;
    let head = format!(
        "POST /v2/tiny/blobs/uploads/ HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {ALICE}\r\nOrigin: null\r\n\r\n"
    );
    let mut stream = TcpStream::connect(registry.receiver.http).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 403");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_uploads_of_one_account_cannot_take_all_connections() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    use tokio::{io::AsyncWriteExt as _, net::TcpStream};

    // Each upload takes three descriptors of this process.
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).unwrap();
    let registry = Registry::new().await;
    let begun = registry.ask(Method::POST, "/v2/tiny/blobs/uploads/", "");
    let begun = begun.await.unwrap();
    let upload = begun.headers()[header::LOCATION].to_str().unwrap();
    let head = format!(
        "PATCH {upload} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {ALICE}\r\nContent-Length: 9\r\n\r\n"
    );
    let is_refused = async || {
        let answer = registry.ask(Method::GET, "/v2/", "").await;
        answer.is_err_and(|error| error.to_string().contains("256 requests open"))
    };

    let mut stalled = Vec::new();
    while !is_refused().await {
        assert!(stalled.len() < 400, "no request was refused");
        let mut stream = TcpStream::connect(registry.receiver.http).await.unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();
        stalled.push(stream);
    }

    drop(stalled);
    crate::town::eventually("requests are taken again", async || !is_refused().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn docker_push_of_the_originals_command_line_renews_the_layers_that_it_reuses() {
    let registry = Registry::new().await;
    let layer = Digest::of(b"layer");
    let path = format!("/layer/{layer}");
    registry.ask(Method::POST, &path, "layer").await.unwrap();
    let name = BlobName::parse(format!("images/{layer}")).unwrap();
    let blobs = &registry.tiny.town.blobs;
    let stored = blobs.head(&name).await.unwrap().version;

    registry.ask(Method::GET, &path, "").await.unwrap();
    let asked_for = blobs.head(&name).await.unwrap().version;
    assert!(asked_for > stored);

    let url = format!("http://{}", registry.receiver.http);
    let http = Http::new(vec![url]).unwrap().with_key(Secret::new(ALICE));
    let image = json!({"rootfs": [{"layers": [{"id": layer.to_string()}]}]});
    let _: Artifact = http.post("/artifact", &image).await.unwrap();
    assert!(blobs.head(&name).await.unwrap().version > asked_for);
}
