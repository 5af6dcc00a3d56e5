//! Backups of MariaDB, MongoDB and Redis.

mod mariadb;

use std::{path::PathBuf, sync::Arc, time::Duration};

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, RandomizedNonceKey},
    hmac,
};
use bson::doc;
use flynn_appliance::{
    Archive, Backups, Database, Databases as _, Mariadb, Member, Mongodb, MongodbDatabases, Redis,
    Settings,
};
use flynn_discovery::{ServiceName, backend::MemoryBackend, http::Secret};
use flynn_host::blob::{
    BlobName, BlobStore as _, FsBlobStore, ListOptions, PutOptions, Version, body_of,
};
use jiff::Timestamp;
use mysql_async::prelude::Queryable as _;
use tokio::time::{sleep, timeout};

use crate::{
    client::{Client, Kind},
    hosts::SECRET,
    mongodb,
    postgres::{DEADLINE, address, directory},
    wire::Wire,
};

/// Runs a server alone until it answers.
async fn start(
    kind: Kind,
    dir: PathBuf,
    host: &str,
    archive: &Archive,
) -> (Member, Arc<dyn Backups>) {
    let (secret, archive) = (Secret::new(SECRET), archive.clone());
    let addr = |port| format!("{host}:{port}").parse().unwrap();
    let server: Arc<dyn Backups> = match kind {
        Kind::Mariadb => Arc::new(
            Mariadb::new(dir, addr(3306), secret)
                .unwrap()
                .with_archive(archive),
        ),
        Kind::Redis => Arc::new(
            Redis::new(dir, addr(6379), secret)
                .unwrap()
                .with_archive(archive),
        ),
        Kind::Mongodb => Arc::new(
            Mongodb::new(dir, addr(27017), secret, None)
                .unwrap()
                .with_archive(archive),
        ),
        Kind::Postgres => unreachable!("it has tests of its own"),
    };
    let settings = Settings::new(ServiceName::parse("db").unwrap())
        .singleton()
        .with_lease(DEADLINE);
    let backend = Arc::new(MemoryBackend::new());
    let member = Member::start(backend, settings, Arc::clone(&server) as _).unwrap();
    until("writes", async || kind.create(host).await.is_some()).await;
    (member, server)
}

async fn until<F: Future<Output = bool>>(what: &str, is_so: impl Fn() -> F + Sync) {
    let waiting = async {
        while !is_so().await {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(DEADLINE * 3, waiting).await.expect(what);
}

async fn numbers(kind: Kind, host: &str) -> Vec<u64> {
    let all = kind.connect(host).await.unwrap().numbers().await.unwrap();
    all.into_iter().filter(|number| *number > 0).collect()
}

/// Encrypts a blob as an archive does.
fn sealed(name: &BlobName, content: &str) -> Vec<u8> {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes());
    let key = hmac::sign(&secret, b"backups");
    let key = RandomizedNonceKey::new(&AES_256_GCM, key.as_ref()).unwrap();
    let mut content = content.as_bytes().to_vec();
    let nonce = key.seal_in_place_append_tag(Aad::from(name.as_str()), &mut content);
    content.extend(nonce.unwrap().as_ref());
    content
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_of_no_known_backup_is_kept_for_two_weeks() {
    let dir = directory();
    let blobs = Arc::new(FsBlobStore::open(dir.path().join("blobs")).await.unwrap());
    let service = ServiceName::parse("db").unwrap();
    let archive = Archive::new(Arc::clone(&blobs) as _, &service, Secret::new(SECRET));
    let host = address(118, 1).ip().to_string();
    let (member, server) = start(Kind::Redis, dir.path().join("1"), &host, &archive).await;
    // A new server has fetched them, and not yet the blobs that say that they are good.
    let fetched = async |number: u8, days: u64| {
        let name = BlobName::parse(format!("{}db/bases/0/{number}/0", Archive::DIR)).unwrap();
        let now_ms = u64::try_from(Timestamp::now().as_millisecond()).unwrap();
        let mut old = PutOptions::new();
        old.version = Some(Version(now_ms - days * 86_400_000));
        blobs.put(&name, body_of("dump"), old).await.unwrap();
        name
    };
    let (expired, dump) = (fetched(1, 30).await, fetched(2, 1).await);
    // The one of 250 hours ago is the last one before the week that can be restored. Earlier ones have expired.
    let now_ms = Timestamp::now().as_millisecond();
    let good = |hours: i64| {
        let at_ms = now_ms - hours * 3_600_000;
        BlobName::parse(format!("{}db/good/{at_ms:014}/1/{at_ms}", Archive::DIR)).unwrap()
    };
    for hours in [300, 2] {
        blobs
            .put(&good(hours), body_of(""), PutOptions::new())
            .await
            .unwrap();
    }
    let whole = r#"{"databases": ["shop", "wiki"], "log": ""}"#;
    let partial = r#"{"databases": ["wiki"], "left_out": ["shop"], "log": ""}"#;
    for (hours, trial) in [(450, whole), (400, whole), (250, partial)] {
        let name = good(hours);
        let trial = body_of(sealed(&name, trial));
        blobs.put(&name, trial, PutOptions::new()).await.unwrap();
    }
    tokio::select! {
        () = server.keep_backups(member.status()) => panic!("the member has ended"),
        () = until("the oldest is deleted", async || blobs.head(&expired).await.is_err()) => {}
    }
    blobs.head(&dump).await.unwrap();
    blobs.head(&good(300)).await.unwrap_err();
    blobs.head(&good(250)).await.unwrap();
    blobs.head(&good(450)).await.unwrap_err();
    let substitute = blobs.head(&good(400)).await;
    substitute.expect("it has the database that a kept dump lacks");

    // With frequent backups on request, no regular one is ever due.
    let expired = fetched(3, 30).await;
    let primary = server.addr().to_string();
    server.back_up_now(&primary).await.unwrap();
    tokio::select! {
        () = server.keep_backups(member.status()) => panic!("the member has ended"),
        () = until("the next is deleted", async || blobs.head(&expired).await.is_err()) => {}
    }
    blobs.head(&good(400)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_by_a_clock_that_was_ahead_does_not_stop_the_next_ones() {
    let dir = directory();
    let blobs = Arc::new(FsBlobStore::open(dir.path().join("blobs")).await.unwrap());
    let service = ServiceName::parse("db").unwrap();
    let archive = Archive::new(Arc::clone(&blobs) as _, &service, Secret::new(SECRET));
    let host = address(116, 1).ip().to_string();
    let (member, server) = start(Kind::Redis, dir.path().join("1"), &host, &archive).await;
    let good = format!("{}db/good/", Archive::DIR);
    let at_ms = Timestamp::now().as_millisecond() + 30 * 86_400_000;
    let ahead = BlobName::parse(format!("{good}{at_ms:014}/1/{at_ms}")).unwrap();
    let put = blobs.put(&ahead, body_of(""), PutOptions::new());
    put.await.unwrap();
    let mut client = Kind::Redis.connect(&host).await.unwrap();
    client.write(7).await.unwrap();
    let backups = async || blobs.list(ListOptions::prefix(&*good)).await.unwrap().blobs;
    tokio::select! {
        () = server.keep_backups(member.status()) => panic!("the member has ended"),
        () = until("another backup", async || backups().await.len() == 2) => {}
    }
    member.shutdown().await;
    assert!(archive.verified_at("shop").await.unwrap().is_some());
    assert!(!archive.newest_blobs().await.unwrap().contains(&ahead));
    let new = address(116, 2).ip().to_string();
    let (member, _) = start(Kind::Redis, dir.path().join("2"), &new, &archive).await;
    assert_eq!(numbers(Kind::Redis, &new).await, [7]);
    member.shutdown().await;

    // No backup was made after this one, so it is the newest. Our own clock may be behind.
    let at_ms = at_ms + 1;
    let last = BlobName::parse(format!("{good}{at_ms:014}/1/{at_ms}")).unwrap();
    let trial = body_of(sealed(&last, r#"{"databases": [], "log": ""}"#));
    blobs.put(&last, trial, PutOptions::new()).await.unwrap();
    assert_eq!(archive.newest_blobs().await.unwrap(), [last]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_record_of_a_restore_that_a_server_brings_back_after_a_week_restores_nothing() {
    let dir = directory();
    let blobs = Arc::new(FsBlobStore::open(dir.path().join("blobs")).await.unwrap());
    let service = ServiceName::parse("db").unwrap();
    let archive = Archive::new(Arc::clone(&blobs) as _, &service, Secret::new(SECRET));
    let host = address(117, 1).ip().to_string();
    let (member, server) = start(Kind::Redis, dir.path().join("1"), &host, &archive).await;
    let primary = server.addr().to_string();
    let write = async |number| {
        let mut client = Kind::Redis.connect(&host).await.unwrap();
        client.write(number).await.unwrap();
    };
    write(7).await;
    server.back_up_now(&primary).await.unwrap();
    let records = async || {
        let options = ListOptions::prefix(format!("{}db/restores/", Archive::DIR));
        blobs.list(options).await.unwrap().blobs
    };
    let now = Timestamp::now().to_string();
    // What the server had when it died.
    let copied = async {
        loop {
            if let Some(record) = records().await.pop() {
                let content = blobs.get(&record.name).await.unwrap().bytes(9999).await;
                return (record, content.unwrap());
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    let mut restoring = server.restore_at(&primary, "shop", &now);
    let (record, content) = tokio::select! {
        biased;
        copied = copied => copied,
        ended = &mut restoring => panic!("{ended:?}"),
    };
    restoring.await.unwrap();
    write(8).await;

    // The tombstone has expired.
    let file = record.name.as_str().replace('/', "%");
    std::fs::remove_file(dir.path().join("blobs/blobs").join(file)).unwrap();
    let mut old = PutOptions::new();
    old.version = Some(Version(record.version.0 - 7 * 86_400_000));
    blobs
        .put(&record.name, body_of(content), old)
        .await
        .unwrap();
    assert_eq!(records().await.len(), 1);
    tokio::select! {
        () = server.keep_backups(member.status()) => panic!("the member has ended"),
        () = until("the record is gone", async || records().await.is_empty()) => {}
    }
    assert_eq!(numbers(Kind::Redis, &host).await, [7, 8]);
    member.shutdown().await;
}

async fn dumps_come_back(kind: Kind) {
    let dir = directory();
    let blobs = Arc::new(FsBlobStore::open(dir.path().join("blobs")).await.unwrap());
    let service = ServiceName::parse("db").unwrap();
    let archive = Archive::new(Arc::clone(&blobs) as _, &service, Secret::new(SECRET));
    let [old, new] = [1, 2].map(|host| address(100 + kind as u8, host).ip().to_string());
    let (member, server) = start(kind, dir.path().join("1"), &old, &archive).await;
    let primary = server.addr().to_string();
    let mut client = kind.connect(&old).await.unwrap();
    client.write(7).await.unwrap();
    if let Client::Mariadb(client) = &mut client {
        let awkward = "CREATE TABLE odd (n int CHECK (n > 0), large longblob); SET check_constraint_checks=0; \
                       INSERT INTO odd VALUES (0, REPEAT('\\0', 34000000))";
        client.query_drop(awkward).await.unwrap();
    }
    tokio::select! {
        () = server.keep_backups(member.status()) => panic!("the member has ended"),
        () = until("a backup", async || archive.verified_at("shop").await.unwrap().is_some()) => {}
    }
    let before = Timestamp::now().to_string();
    client.write(8).await.unwrap();
    if let Client::Mariadb(client) = &mut client {
        let left_open = "BEGIN; SELECT * FROM sales";
        client.query_drop(left_open).await.unwrap();
        // A damaged record of another restore does not prevent the backup for the undo.
        let record = BlobName::parse(format!("{}db/restores/0", Archive::DIR)).unwrap();
        blobs
            .put(&record, body_of(vec![0; 99]), PutOptions::new())
            .await
            .unwrap();
    }

    let too_early = server
        .restore_at(&primary, "shop", "2020-01-01 10:00")
        .await;
    let error = too_early.unwrap_err().to_string();
    assert!(error.contains("the oldest is of 20"), "{error}");
    // The primary has died since the command looked it up. No member must finish this restore, which has no undo.
    let gone = server
        .restore_at(&format!("{old}:1"), "shop", &before)
        .await;
    let error = gone.unwrap_err().to_string();
    assert!(!error.contains("a member tries again"), "{error}");
    let restored = server.restore_at(&primary, "shop", &before).await.unwrap();
    assert_eq!(restored.no_undo, None);
    assert_eq!(numbers(kind, &old).await, [7]);

    // These steps are the same for all kinds, and Redis starts sooner.
    if let Client::Redis(client) = &mut client {
        // The answer was lost.
        let repeated = server.restore_at(&primary, "shop", &before).await;
        assert_eq!(repeated.unwrap(), restored);
        redis::cmd("CONFIG")
            .arg(("SET", "maxmemory", 100_000_000))
            .exec_async(client)
            .await
            .unwrap();
        let limit_changes = async {
            let mut get = redis::cmd("CONFIG");
            get.arg(("GET", "maxmemory"));
            loop {
                let (_, limit): (String, u64) = get.query_async(client).await.unwrap();
                if limit != 100_000_000 {
                    break;
                }
            }
        };
        tokio::select! {
            () = limit_changes => panic!("an interrupted restore would leave another limit"),
            undone = server.restore_at(&primary, "shop", &restored.undo) => drop(undone.unwrap()),
        }
        let damaged = server.back_up_now(&primary).await.unwrap();
        blobs
            .put(&damaged[0], body_of(vec![0; 99]), PutOptions::new())
            .await
            .unwrap();
        let now = Timestamp::now().to_string();
        // A server whose memory is full is backed up, too.
        redis::cmd("CONFIG")
            .arg(("SET", "maxmemory", 1))
            .exec_async(client)
            .await
            .unwrap();
        let error = server.restore_at(&primary, "shop", &now).await.unwrap_err();
        assert!(error.to_string().contains("is damaged"), "{error}");
        assert_eq!(numbers(kind, &old).await, [7, 8]);
    }
    let last = numbers(kind, &old).await;
    member.shutdown().await;

    let (member, _) = start(kind, dir.path().join("2"), &new, &archive).await;
    assert_eq!(numbers(kind, &new).await, last);
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_mariadb_comes_back_in_place_and_on_another_host() {
    dumps_come_back(Kind::Mariadb).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_mongodb_comes_back_in_place_and_on_another_host() {
    if mongodb::is_installed() {
        dumps_come_back(Kind::Mongodb).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_that_mongodump_cannot_write_stops_only_the_backups_of_its_database() {
    if !mongodb::is_installed() {
        return;
    }
    let dir = directory();
    let blobs = Arc::new(FsBlobStore::open(dir.path().join("blobs")).await.unwrap());
    let service = ServiceName::parse("db").unwrap();
    let archive = Archive::new(blobs, &service, Secret::new(SECRET));
    let [old, new] = [1, 2].map(|host| address(119, host).ip().to_string());
    let (member, server) = start(Kind::Mongodb, dir.path().join("1"), &old, &archive).await;
    let primary = server.addr().to_string();
    let wiki = Database {
        name: "wiki".to_owned(),
        user: "wiki".to_owned(),
        password: Secret::new("wiki"),
    };
    let databases = MongodbDatabases::new(Secret::new(SECRET));
    databases.create(&primary, &wiki).await.unwrap();
    let mut wiki = Wire::open(&primary, "wiki", "wiki", "wiki").await.unwrap();
    let page = doc! { "insert": "pages", "documents": [{ "_id": 1 }] };
    wiki.run("wiki", page).await.unwrap().unwrap();
    server.back_up_now(&primary).await.unwrap();
    let odd = doc! { "$project": { "a": { "$literal": { "$oid": "no" } } } };
    let view = doc! { "create": "odd", "viewOn": "pages", "pipeline": [odd] };
    wiki.run("wiki", view).await.unwrap().unwrap();
    let mut shop = Kind::Mongodb.connect(&old).await.unwrap();
    shop.write(7).await.unwrap();

    let error = server.back_up_now(&primary).await.unwrap_err().to_string();
    assert!(error.contains("the backup lacks wiki:"), "{error}");
    assert_eq!(archive.verified_at("wiki").await.unwrap(), None);
    member.shutdown().await;
    let (member, _) = start(Kind::Mongodb, dir.path().join("2"), &new, &archive).await;
    assert_eq!(numbers(Kind::Mongodb, &new).await, [7]);
    let primary = format!("{new}:27017");
    let mut wiki = Wire::open(&primary, "wiki", "wiki", "wiki").await.unwrap();
    let pages = wiki.run("wiki", doc! { "count": "pages" }).await;
    assert_eq!(pages.unwrap().unwrap().get_i32("n").unwrap(), 1);
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn documents_that_are_deleted_and_inserted_again_do_not_stop_a_backup_of_mongodb() {
    if !mongodb::is_installed() {
        return;
    }
    let dir = directory();
    let blobs = Arc::new(FsBlobStore::open(dir.path().join("blobs")).await.unwrap());
    let service = ServiceName::parse("db").unwrap();
    let archive = Archive::new(blobs, &service, Secret::new(SECRET));
    let host = address(181, 1).ip().to_string();
    let (member, server) = start(Kind::Mongodb, dir.path().join("1"), &host, &archive).await;
    let primary = server.addr().to_string();
    let Some(Client::Mongodb(mut shop)) = Kind::Mongodb.connect(&host).await else {
        panic!("no connection to the shop");
    };
    let ids = 0..50_000_i32;
    let all: Vec<_> = ids.clone().map(|id| doc! { "_id": id }).collect();
    let fill = doc! { "insert": "carts", "documents": all };
    shop.run("shop", fill).await.unwrap().unwrap();

    // Each round moves the first document to the end, where the dump reads it again.
    let moving = Box::pin(async {
        for id in ids.cycle() {
            let delete =
                doc! { "delete": "carts", "deletes": [{ "q": { "_id": id }, "limit": 1 }] };
            shop.run("shop", delete).await.unwrap().unwrap();
            let insert = doc! { "insert": "carts", "documents": [{ "_id": id }] };
            shop.run("shop", insert).await.unwrap().unwrap();
        }
    });
    tokio::select! {
        () = moving => panic!("the writes have ended"),
        made = server.back_up_now(&primary) => drop(made.unwrap()),
    }
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_redis_comes_back_in_place_and_on_another_host() {
    dumps_come_back(Kind::Redis).await;
}
