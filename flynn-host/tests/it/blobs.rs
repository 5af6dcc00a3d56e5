//! Blob stores: the contract, damage, the server.

mod replicas;

use std::{
    fs::{self, OpenOptions},
    future::ready,
    io::{Seek, SeekFrom, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use axum::{extract::RawQuery, routing::MethodRouter};
use flynn_discovery::{
    Identity,
    http::{Keys, Secret, serve},
};
use flynn_host::{
    blob::{
        BlobName, BlobServer, BlobStore, Bucket, CapabilityKey, DeleteOptions, Digest, Error,
        FsBlobStore, Grant, HttpBlobStore, ListOptions, PutOptions, Result, S3BlobStore, Version,
        body_of, copy_newer, list_all,
    },
    conformance::Skip,
};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::seaweedfs;

type Fixture<T> = (Arc<dyn BlobStore>, T);

async fn on_disk() -> Result<Fixture<TempDir>, Skip> {
    let (store, dir) = disk().await;
    Ok((Arc::new(store), dir))
}

async fn disk() -> (FsBlobStore, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    (FsBlobStore::open(dir.path()).await.unwrap(), dir)
}

pub(crate) async fn in_s3() -> Result<Fixture<TempDir>, Skip> {
    let bucket = tokio::task::spawn_blocking(seaweedfs::bucket);
    let (staging, dir) = disk().await;
    let store = S3BlobStore::new(&bucket.await.unwrap()?, staging).unwrap();
    Ok((Arc::new(store), dir))
}

async fn over_http() -> Result<Fixture<(DropGuard, TempDir)>, Skip> {
    let (store, dir) = disk().await;
    let (url, guard) = serve_blobs(BlobServer::new(Arc::new(store), keys())).await;
    let store = HttpBlobStore::new(vec![url])
        .unwrap()
        .with_credentials(Secret::new("s3cret"), Identity::HOST);
    Ok((Arc::new(store), (guard, dir)))
}

mod disk {
    flynn_host::blob_store_conformance!(super::on_disk());
}
mod http {
    flynn_host::blob_store_conformance!(super::over_http());
}

#[tokio::test]
async fn a_bucket_without_bulk_delete_is_rid_of_old_versions() {
    let listing = listing_of((1..=2).map(|version| format!("a/version={version},deleted")));
    let (removals, removed) = std::sync::mpsc::channel();
    // Refuses POST, which a bulk delete is.
    let methods = axum::routing::get(move || ready(listing.clone()))
        .put(|| ready([("etag", "1")]))
        .delete(move || {
            removals.send(()).unwrap();
            ready(())
        });
    let (store, _dir) = in_fake_bucket(methods).await;
    store
        .delete(&name("a"), DeleteOptions::default())
        .await
        .unwrap();
    assert_eq!(removed.try_iter().count(), 1);
}

/// A week of PostgreSQL's log is that large, and a backup lists it within a time limit.
#[tokio::test]
async fn a_large_directory_of_a_bucket_is_read_once_and_only_from_the_wanted_name() {
    let listing = listing_of((10_000..20_000).map(|it| format!("log/{it}/version=1,deleted")));
    let (queries, asked) = std::sync::mpsc::channel();
    let (store, _dir) = in_fake_bucket(axum::routing::get(move |RawQuery(query)| {
        queries.send(query.unwrap()).unwrap();
        ready(listing.clone())
    }))
    .await;
    let mut options = ListOptions::prefix("log/");
    (options.after, options.deleted) = (Some(name("log/10000")), true);
    assert_eq!(list_all(&store, options).await.unwrap().len(), 9_999);
    let asked: Vec<String> = asked.try_iter().collect();
    assert_eq!(asked.len(), 1);
    assert!(asked[0].contains("start-after=log%2F10000"), "{asked:?}");
}

fn listing_of(keys: impl Iterator<Item = String>) -> String {
    let rest = "<Size>0</Size><LastModified>2026-01-01T00:00:00Z</LastModified>";
    let objects = keys.map(|key| format!("<Contents><Key>{key}</Key>{rest}</Contents>"));
    let objects = Vec::from_iter(objects).concat();
    format!("<ListBucketResult>{objects}</ListBucketResult>")
}

async fn in_fake_bucket(methods: MethodRouter) -> (S3BlobStore, TempDir) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let bucket = Bucket {
        name: "blobs".to_owned(),
        endpoint: Some(format!("http://{}", listener.local_addr().unwrap())),
        region: "here".to_owned(),
        access_key_id: "id".to_owned(),
        secret_access_key: "s3cret".to_owned(),
    };
    let router = axum::Router::new().route("/{*path}", methods);
    tokio::spawn(serve(listener, router, std::future::pending()));
    let (staging, dir) = disk().await;
    (S3BlobStore::new(&bucket, staging).unwrap(), dir)
}

fn keys() -> Keys {
    Keys::new(vec![Secret::new("s3cret")])
}

async fn serve_blobs(server: BlobServer) -> (String, DropGuard) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let stop = CancellationToken::new();
    tokio::spawn(serve(
        listener,
        server.router(),
        stop.clone().cancelled_owned(),
    ));
    (url, stop.drop_guard())
}

fn name(text: &str) -> BlobName {
    BlobName::parse(text).unwrap()
}

async fn put(store: &dyn BlobStore, at: &str, bytes: impl Into<bytes::Bytes>) {
    store
        .put(&name(at), body_of(bytes), PutOptions::new())
        .await
        .unwrap();
}

async fn read(store: &dyn BlobStore, at: &str) -> Result<bytes::Bytes> {
    store.get(&name(at)).await?.bytes(1 << 30).await
}

/// The one file of a store on disk whose name has this in it.
fn file_of(dir: &Path, part: &str) -> PathBuf {
    fs::read_dir(dir.join("blobs"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .find(|path| path.to_string_lossy().contains(part))
        .unwrap()
}

fn flip_last_byte(path: &Path) {
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .unwrap();
    file.seek(SeekFrom::End(-1)).unwrap();
    file.write_all(&[0xff]).unwrap();
}

#[tokio::test]
async fn no_other_user_reads_a_store_and_nobody_the_key_to_a_bucket() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let store = FsBlobStore::open(&path).await.unwrap();
    assert_eq!(fs::metadata(path).unwrap().mode() & 0o777, 0o700);
    let bucket = Bucket {
        name: "blobs".to_owned(),
        endpoint: Some("http://127.0.0.1:1".to_owned()),
        region: "us-east-1".to_owned(),
        access_key_id: "key".to_owned(),
        secret_access_key: "s3cret".to_owned(),
    };
    let store = S3BlobStore::new(&bucket, store).unwrap();
    let shown = format!("{bucket:?} {store:?}");
    assert!(
        shown.contains("blobs") && !shown.contains("s3cret"),
        "{shown}"
    );
}

#[tokio::test]
async fn a_flipped_bit_is_never_read_as_if_it_were_sound() {
    let (store, dir) = disk().await;
    put(&store, "a", vec![1; 200_000]).await;
    flip_last_byte(&file_of(dir.path(), "a"));
    let error = read(&store, "a").await.unwrap_err();
    assert!(matches!(error, Error::Corrupt { .. }), "{error}");
}

#[tokio::test]
async fn damaged_blobs_of_a_server_keep_no_other_from_being_copied() {
    let (from, (_server, dir)) = over_http().await.unwrap();
    // As many as are copied at a time, and the first in the list.
    for at in ["damaged0", "damaged1", "damaged2", "damaged3"] {
        put(&*from, at, vec![1; 1 << 20]).await;
        flip_last_byte(&file_of(dir.path(), at));
    }
    put(&*from, "sound", "whole").await;
    let (to, _dir) = disk().await;
    copy_newer(&*from, &to).await.unwrap_err();
    assert_eq!(read(&to, "sound").await.unwrap(), "whole");
}

#[tokio::test]
async fn a_blob_that_the_disk_cannot_read_keeps_no_other_from_being_copied() {
    let (from, dir) = disk().await;
    put(&from, "sound", "whole").await;
    // It can be opened and not read, as a file with a bad sector.
    fs::create_dir(dir.path().join("blobs/bad")).unwrap();
    let error = from.head(&name("bad")).await.unwrap_err();
    assert!(matches!(error, Error::Corrupt { .. }), "{error}");
    let (to, _dir) = disk().await;
    let _ = copy_newer(&from, &to).await;
    assert_eq!(read(&to, "sound").await.unwrap(), "whole");
}

#[tokio::test]
async fn a_blob_that_cannot_be_opened_is_not_taken_for_absent() {
    let (store, dir) = disk().await;
    // Opening a link to itself fails, as opening any file does when the process has too many open.
    std::os::unix::fs::symlink("a", dir.path().join("blobs/a")).unwrap();
    let stored = store
        .put(&name("a"), body_of("older"), PutOptions::new())
        .await;
    assert!(matches!(stored, Err(Error::Storage { .. })), "{stored:?}");
}

#[tokio::test]
async fn a_blob_cut_short_is_known_at_once() {
    let (store, dir) = disk().await;
    put(&store, "a", vec![1; 1000]).await;
    for length in [900, 192, 100, 0] {
        OpenOptions::new()
            .write(true)
            .open(file_of(dir.path(), "a"))
            .unwrap()
            .set_len(length)
            .unwrap();
        let error = store.head(&name("a")).await.unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. }), "{length}: {error}");
    }
    put(&store, "a", "whole").await;
    assert_eq!(read(&store, "a").await.unwrap(), "whole");
}

#[tokio::test]
async fn what_a_crash_left_half_written_is_cleared_away_after_a_day() {
    let (store, dir) = disk().await;
    put(&store, "slugs/a.tgz", "whole").await;
    let [old, new] = ["old", "new"].map(|name| dir.path().join("incoming").join(name));
    for path in [&old, &new] {
        fs::write(path, "flynn-blob 1 stored").unwrap();
    }
    let file = OpenOptions::new().write(true).open(&old).unwrap();
    let now = file.metadata().unwrap().modified().unwrap();
    file.set_modified(now - Duration::from_secs(48 * 3600))
        .unwrap();
    drop(store);
    let store = FsBlobStore::open(dir.path()).await.unwrap();
    assert!(!old.exists());
    // Another process may be writing it.
    assert!(new.exists());
    // The daemon may run for months.
    let file = OpenOptions::new().write(true).open(&new).unwrap();
    file.set_modified(now - Duration::from_secs(48 * 3600))
        .unwrap();
    put(&store, "slugs/b.tgz", "whole").await;
    assert!(!new.exists());
    assert_eq!(read(&store, "slugs/a.tgz").await.unwrap(), "whole");
}

#[tokio::test]
async fn a_failed_put_leaves_no_file_behind() {
    let (store, dir) = disk().await;
    let wrong = PutOptions::new().with_sha256(Digest::of(b"other"));
    let error = store
        .put(&name("a"), body_of("bytes"), wrong)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("its SHA-256 is"), "{error}");
    for part in ["incoming", "blobs"] {
        assert_eq!(fs::read_dir(dir.path().join(part)).unwrap().count(), 0);
    }
}

/// A raw request, for what a well-behaved client cannot send.
async fn raw(url: &str, request: &str) -> String {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let addr = url.strip_prefix("http://").unwrap();
    let mut stream = tokio::net::TcpStream::connect(addr).await.unwrap();
    let request = format!("{request}\r\nhost: x\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn the_server_answers_as_the_original_does() {
    let (store, _dir) = disk().await;
    put(&store, "slugs/a.tgz", "hello").await;
    let (url, _guard) = serve_blobs(BlobServer::new(Arc::new(store), keys())).await;
    let key = "\r\nauthorization: Bearer s3cret";
    let status = |answer: &str| answer.lines().next().unwrap_or_default().to_owned();

    let got = raw(&url, &format!("GET /slugs/a.tgz HTTP/1.1{key}")).await;
    assert!(got.starts_with("HTTP/1.1 200"), "{got}");
    let etag = format!("etag: \"{}\"", Digest::of(b"hello"));
    assert!(got.contains(&etag), "{got}");
    assert!(got.contains("content-length: 5"), "{got}");
    assert!(got.ends_with("\r\n\r\nhello"), "{got}");

    let absent = raw(&url, &format!("GET /slugs/b.tgz HTTP/1.1{key}")).await;
    assert!(
        absent.starts_with("HTTP/1.1 404") && absent.ends_with("NotFound\n"),
        "{absent}"
    );

    let list = raw(&url, &format!("GET /?dir=/slugs HTTP/1.1{key}")).await;
    assert!(list.ends_with(r#"["slugs/a.tgz"]"#), "{list}");

    let health = raw(&url, "GET /.well-known/status HTTP/1.1").await;
    assert!(health.starts_with("HTTP/1.1 200"), "{health}");

    for no_key in ["", "\r\nauthorization: Bearer wrong"] {
        let denied = raw(&url, &format!("GET /slugs/a.tgz HTTP/1.1{no_key}")).await;
        assert!(denied.starts_with("HTTP/1.1 401"), "{denied}");
    }
    for out in [
        "/../secret",
        "/a/../../b",
        "/%2e%2e/x",
        "/.hidden",
        "//etc/passwd",
        "/a%00b",
    ] {
        for method in ["GET", "PUT", "DELETE"] {
            let answer = raw(&url, &format!("{method} {out} HTTP/1.1{key}")).await;
            assert_eq!(
                status(&answer),
                "HTTP/1.1 400 Bad Request",
                "{method} {out}"
            );
        }
    }
}

#[tokio::test]
async fn an_upload_that_outlasts_its_build_is_not_stored() {
    let (store, _dir) = disk().await;
    let signer = CapabilityKey::derive(b"cluster secret");
    let server = BlobServer::new(Arc::new(store.clone()), keys()).with_capabilities(signer.clone());
    let source = name("sources/build.tgz");
    put(&store, source.as_str(), "source").await;
    put(&store, "caches/app.tgz", "old").await;
    let grant = Grant::Put("caches/app.tgz".to_owned());
    let capability = signer.grant(grant, &source, Duration::from_secs(60), 5);
    let receiver = store.clone();
    let body = futures::stream::once(async move {
        let deleted = receiver.delete(&source, DeleteOptions::default()).await;
        deleted.map(|()| "late")
    });
    let request = ::http::Request::put(format!("/caches/app.tgz?{}", capability.to_query()));
    let request = request.body(axum::body::Body::from_stream(body)).unwrap();
    let answer = server.answer(request).await;
    assert_eq!(answer.status(), ::http::StatusCode::FORBIDDEN);
    assert_eq!(read(&store, "caches/app.tgz").await.unwrap(), "old");
}

#[tokio::test]
async fn a_capability_opens_one_path_and_nothing_else() {
    let (store, _dir) = disk().await;
    put(&store, "caches/app.tgz", "old").await;
    put(&store, "slugs/secret.tgz", "secret").await;
    let signer = CapabilityKey::derive(b"cluster secret");
    let server = BlobServer::new(Arc::new(store.clone()), keys()).with_capabilities(signer.clone());
    let (url, _guard) = serve_blobs(server).await;
    let source = name("sources/build.tgz");
    put(&store, source.as_str(), "source").await;
    let with = |grant, limit| {
        let capability = signer.grant(grant, &source, Duration::from_secs(60), limit);
        HttpBlobStore::new(vec![url.clone()])
            .unwrap()
            .with_capability(&capability)
    };
    let denied = |result: Result<()>| {
        let error = result.unwrap_err();
        assert!(matches!(error, Error::Denied { .. }), "{error:?}");
    };

    let reader = with(Grant::Get("caches/app.tgz".to_owned()), 0);
    assert_eq!(read(&reader, "caches/app.tgz").await.unwrap(), "old");
    denied(read(&reader, "slugs/secret.tgz").await.map(drop));
    let write = |store: HttpBlobStore, at: &'static str, bytes: &'static str| async move {
        store
            .put(&name(at), body_of(bytes), PutOptions::new())
            .await
            .map(drop)
    };
    denied(write(reader.clone(), "caches/app.tgz", "new").await);
    let cache = name("caches/app.tgz");
    denied(reader.delete(&cache, DeleteOptions::default()).await);

    let writer = with(Grant::Put("caches/app.tgz".to_owned()), 5);
    write(writer.clone(), "caches/app.tgz", "new")
        .await
        .unwrap();
    assert_eq!(read(&store, "caches/app.tgz").await.unwrap(), "new");
    denied(write(writer.clone(), "caches/other.tgz", "new").await);
    denied(read(&writer, "caches/app.tgz").await.map(drop));
    let too_large = write(writer.clone(), "caches/app.tgz", "six666").await;
    assert!(too_large.is_err());
    let third = write(writer, "caches/app.tgz", "third").await;
    assert!(third.is_err(), "many uploads at once would fill the disk");
    assert_eq!(read(&store, "caches/app.tgz").await.unwrap(), "new");

    let uploader = with(Grant::PutByDigest("slugs".to_owned()), 100);
    let own = format!("slugs/{}.tgz", Digest::of(b"slug"));
    uploader
        .put(&name(&own), body_of("slug"), PutOptions::new())
        .await
        .unwrap();
    assert_eq!(read(&store, &own).await.unwrap(), "slug");
    // Under the name of something else nothing can be stored, nor under a name that is no digest.
    let forged = uploader
        .put(&name(&own), body_of("other"), PutOptions::new())
        .await;
    assert!(forged.is_err());
    // A build stores one slug, not as many as it likes.
    let more = name(&format!("slugs/{}.tgz", Digest::of(b"more")));
    let more = uploader.put(&more, body_of("more"), PutOptions::new());
    more.await.unwrap_err();
    // Only the upload that succeeded has left a receipt, and the build cannot write one.
    let receipt = "sources/build.tgz.receipt";
    denied(write(uploader.clone(), receipt, "x").await);
    let uploaded = Digest::of(b"slug").to_string();
    assert_eq!(read(&store, receipt).await.unwrap(), uploaded);
    denied(write(uploader, "slugs/secret.tgz", "x").await);
    assert_eq!(read(&store, "slugs/secret.tgz").await.unwrap(), "secret");

    let other_key = CapabilityKey::derive(b"another cluster");
    let forged = other_key.grant(
        Grant::Get("slugs/secret.tgz".to_owned()),
        &source,
        Duration::from_secs(60),
        0,
    );
    let forged = HttpBlobStore::new(vec![url.clone()])
        .unwrap()
        .with_capability(&forged);
    denied(read(&forged, "slugs/secret.tgz").await.map(drop));

    // With the source of its build it ends.
    let writer = with(Grant::Put("caches/app.tgz".to_owned()), 100);
    write(writer.clone(), "caches/app.tgz", "last")
        .await
        .unwrap();
    let deleted = store.delete(&source, DeleteOptions::default());
    deleted.await.unwrap();
    denied(write(writer, "caches/app.tgz", "late").await);
    denied(read(&reader, "caches/app.tgz").await.map(drop));
    assert_eq!(read(&store, "caches/app.tgz").await.unwrap(), "last");
}

/// Reads a blob from a server that sends `answer` and freezes.
async fn read_from_a_server_that_freezes_after(answer: &str) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let store = HttpBlobStore::new(vec![url]).unwrap();
    let (opened, is_open) = tokio::sync::oneshot::channel();
    let reading = tokio::spawn(async move {
        let blob = store.get(&name("a")).await?;
        let _ = opened.send(());
        blob.bytes(100).await
    });
    let (mut connection, _) = listener.accept().await.unwrap();
    assert!(connection.read(&mut [0; 1024]).await.unwrap() > 0);
    if !answer.is_empty() {
        connection.write_all(answer.as_bytes()).await.unwrap();
        is_open.await.unwrap();
    }
    tokio::time::pause();
    let ended = tokio::time::timeout(Duration::from_secs(200), reading).await;
    let error = ended.expect("the client gives up").unwrap().unwrap_err();
    assert!(error.is_transient(), "{error}");
}

#[tokio::test]
async fn a_client_gives_up_on_a_server_that_never_answers() {
    read_from_a_server_that_freezes_after("").await;
}

#[tokio::test]
async fn a_client_gives_up_on_a_server_that_freezes_within_a_blob() {
    let answer = format!(
        "HTTP/1.1 200 OK\r\ncontent-length: 5\r\nblobstore-version: 1\r\netag: \"{}\"\r\n\r\nhe",
        Digest::of(b"hello")
    );
    read_from_a_server_that_freezes_after(&answer).await;
}

#[tokio::test]
async fn blobs_leave_the_end_of_the_disk_to_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let Some(_disk) = crate::fixture::SmallDisk::mount(dir.path(), "20m") else {
        return;
    };
    let store = FsBlobStore::open(dir.path()).await.unwrap();
    for number in 0.. {
        let name = BlobName::parse(format!("layer{number}")).unwrap();
        let body = body_of(vec![0; 64 << 10]);
        if store.put(&name, body, PutOptions::new()).await.is_err() {
            break;
        }
    }
    fs::write(dir.path().join("store"), vec![0; 128 << 10]).unwrap();

    let tag = name("tags/shop/2");
    let put = |options| store.put(&tag, body_of("digest"), options);
    put(PutOptions::new()).await.unwrap_err();
    let copy = put(PutOptions::new().with_version(Version(1))).await;
    copy.expect("a replica needs all tags");
}

#[tokio::test]
async fn a_full_copy_learns_of_deletions_behind_blobs_that_it_has_no_room_for() {
    let [small, large] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let Some(_disk) = crate::fixture::SmallDisk::mount(small.path(), "4m") else {
        return;
    };
    let copy = FsBlobStore::open(small.path()).await.unwrap();
    let store = FsBlobStore::open(large.path()).await.unwrap();
    let put = async |name: &str| {
        let name = BlobName::parse(name).unwrap();
        let body = body_of(vec![0; 3 << 20]);
        store.put(&name, body, PutOptions::new()).await.unwrap();
        name
    };
    let old = put("old").await;
    copy_newer(&store, &copy).await.unwrap();
    store.delete(&old, DeleteOptions::default()).await.unwrap();
    for number in 0..8 {
        put(&format!("new{number}")).await;
    }
    copy_newer(&store, &copy).await.unwrap_err();
    copy.head(&old).await.unwrap_err();
}

#[tokio::test]
async fn the_log_of_a_database_leaves_room_for_other_blobs() {
    let dir = tempfile::tempdir().unwrap();
    let Some(_disk) = crate::fixture::SmallDisk::mount(dir.path(), "4m") else {
        return;
    };
    let store = FsBlobStore::open(dir.path()).await.unwrap();
    let put = async |blob: &str, bytes: usize| {
        let body = body_of(vec![0; bytes]);
        store.put(&name(blob), body, PutOptions::new()).await
    };
    put("databases/postgres/log/1/a", 3800 << 10).await.unwrap();
    put("databases/postgres/log/1/b", 1).await.unwrap_err();
    put("slugs/a", 1).await.unwrap();
}

#[tokio::test]
async fn only_expired_tombstones_are_forgotten() {
    let (store, dir) = disk().await;
    put(&store, "kept", "content").await;
    put(&store, "recent", "content").await;
    let now = DeleteOptions::default();
    store.delete(&name("recent"), now).await.unwrap();
    let long_ago = DeleteOptions::default().with_version(Version(1));
    store.delete(&name("old"), long_ago).await.unwrap();
    let has = |file: &str| dir.path().join("blobs").join(file).exists();
    assert!(has("old"));
    store.forget_expired().await.unwrap();
    assert_eq!(["kept", "recent", "old"].map(has), [true, true, false]);
}

#[tokio::test]
async fn tags_and_tombstones_are_copied_before_images() {
    let ((from, _from), (to, _to)) = (disk().await, disk().await);
    for number in 0..8 {
        put(&from, &format!("images/{number}"), "layer").await;
    }
    put(&from, "tags/app/v1", "digest").await;
    put(&to, "restores/shop", "to do").await;
    let done = to.head(&name("restores/shop")).await.unwrap();
    let later = DeleteOptions::default().with_version(Version(done.version.0 + 1));
    from.delete(&done.name, later).await.unwrap();
    let hold_images = async |request: axum::extract::Request, next: axum::middleware::Next| {
        if request.uri().path().starts_with("/images/") {
            std::future::pending::<()>().await;
        }
        next.run(request).await
    };
    let routes = BlobServer::new(Arc::new(to.clone()), keys()).router();
    let routes = routes.layer(axum::middleware::from_fn(hold_images));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(serve(listener, routes, std::future::pending()));
    let slow = HttpBlobStore::new(vec![url]).unwrap();
    let slow = slow.with_credentials(Secret::new("s3cret"), Identity::HOST);
    tokio::spawn(async move { copy_newer(&from, &slow).await });
    crate::fixture::eventually("the tag and the tombstone are there", async || {
        to.head(&done.name).await.err()?;
        to.head(&name("tags/app/v1")).await.ok()
    })
    .await;
}
