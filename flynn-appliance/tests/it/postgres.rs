//! PostgreSQL in a program that embeds it.

pub(crate) mod disks;
mod tenants;

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
    sync::Arc,
    time::Duration,
};

use flynn_appliance::{
    Database, Databases, Datastore, Link, Member, Postgres, PostgresDatabases, Settings, Status,
    Stop, Tls,
    cluster::{Peer, Role, Writes},
};
use flynn_discovery::{
    Backend, Registry, ServiceName,
    backend::{Condition, Key, MemoryBackend},
    http::Secret,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client, NoTls, error::SqlState};

pub(crate) const SECRET: &str = "s3c:r\\et'";
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

fn server(dir: &Path, tls: &Tls, number: u8) -> Arc<Postgres> {
    let dir = dir.join(number.to_string());
    let server = Postgres::new(dir, address(0, number), Secret::new(SECRET)).unwrap();
    Arc::new(server.with_tls(tls.clone()))
}

/// Where a server listens, of which each test has its own.
pub(crate) fn address(test: u8, number: u8) -> SocketAddr {
    let process = std::process::id() % 200 + 20;
    let addr = format!("127.{process}.{test}.{number}:5432");
    addr.parse().unwrap()
}

/// A directory that the servers' users get into. It is in memory if there is room: these tests kill only processes, so waiting
/// for a disk shows nothing.
pub(crate) fn directory() -> TempDir {
    let dir = match rustix::fs::statvfs("/dev/shm") {
        Ok(memory) if memory.f_bavail * memory.f_frsize >= 4 << 30 => {
            tempfile::tempdir_in("/dev/shm")
        }
        _ => tempfile::tempdir(),
    };
    let dir = dir.unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    dir
}

pub(crate) async fn reaches(member: &Member, what: &str, is_so: impl Fn(&Status) -> bool) {
    let mut status = member.status();
    let reached = timeout(DEADLINE, status.wait_for(is_so)).await;
    reached
        .unwrap_or_else(|_| panic!("waited for {what}"))
        .unwrap();
}

pub(crate) async fn primary(backend: &Arc<dyn Backend>, service: &ServiceName) -> String {
    let registry = Registry::new(Arc::clone(backend));
    let found = async {
        loop {
            if let Some(leader) = registry.leader(service).await.unwrap() {
                return leader.addr;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(DEADLINE, found).await.expect("there is a primary")
}

pub(crate) async fn client(
    addr: &str,
    user: &str,
    password: &str,
) -> Result<Client, tokio_postgres::Error> {
    let (host, port) = addr.split_once(':').unwrap();
    let mut config = tokio_postgres::Config::new();
    config.host(host).port(port.parse().unwrap());
    config.user(user).password(password).dbname("shop");
    let (client, connection) = config.connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_server_keeps_users_apart_and_gets_copies() {
    let dir = directory();
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let service = ServiceName::parse("db").unwrap();
    let mut expired = rcgen::CertificateParams::new(["db".to_owned()]).unwrap();
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    let tls = Tls {
        certificate: expired.self_signed(&key).unwrap().pem(),
        key: Secret::new(key.serialize_pem()),
    };
    let first = server(dir.path(), &tls, 1);
    let settings = Settings::new(service.clone())
        .singleton()
        .with_lease(DEADLINE);
    let member = Member::start(Arc::clone(&backend), settings, Arc::clone(&first) as _).unwrap();
    let databases = PostgresDatabases::new(Secret::new(SECRET));
    let addr = primary(&backend, &service).await;
    for (name, password) in [("shop", "first"), ("other", "x"), ("shop", "second")] {
        let database = Database {
            name: name.to_owned(),
            user: name.to_owned(),
            password: Secret::new(password),
        };
        databases.create(&addr, &database).await.unwrap();
    }
    assert!(
        client(&addr, "shop", "first").await.is_err(),
        "an old password"
    );
    assert!(
        client(&addr, "other", "x").await.is_err(),
        "another one's database"
    );
    let shop = client(&addr, "shop", "second").await.unwrap();
    let fill = "CREATE TABLE sales (number int); INSERT INTO sales VALUES (7)";
    shop.batch_execute(fill).await.unwrap();
    let stems = shop.query_one("SELECT to_tsvector('dogs') @@ to_tsquery('dog')", &[]);
    assert!(stems.await.unwrap().get::<_, bool>(0));
    // This setting exists only when the library is loaded.
    let preloaded = shop.batch_execute("SHOW plpgsql.variable_conflict").await;
    preloaded.expect("a new session does not need the file of PL/pgSQL");
    let extensions = "CREATE EXTENSION pgcrypto; CREATE EXTENSION hstore; CREATE EXTENSION pg_trgm";
    shop.batch_execute(extensions).await.unwrap();
    let hinder = "BEGIN; ALTER ROLE shop PASSWORD 'stolen'";
    shop.batch_execute(hinder).await.unwrap();
    databases
        .set_password(&addr, "shop", &Secret::new("third"))
        .await
        .unwrap();
    assert!(
        client(&addr, "shop", "second").await.is_err(),
        "the password before"
    );
    assert!(
        shop.batch_execute("SELECT pg_sleep(10)").await.is_err(),
        "an old connection"
    );
    let all = client(&addr, "flynn", SECRET).await.unwrap();
    let see = "CREATE TEMP TABLE env (line text); COPY env FROM PROGRAM 'env'";
    all.batch_execute(see).await.unwrap();
    let ours = "SELECT count(*) FROM env WHERE line LIKE 'CARGO%'";
    let ours: i64 = all.query_one(ours, &[]).await.unwrap().get(0);
    assert_eq!(ours, 0, "the server has our environment");
    // An interrupted restore has left a database that the user owns.
    let left = all.batch_execute(r#"CREATE DATABASE "other.new" OWNER other IS_TEMPLATE true"#);
    left.await.unwrap();
    databases.remove(&addr, "other", "other").await.unwrap();
    databases.remove(&addr, "other", "other").await.unwrap();
    member.shutdown().await;

    // Started anew without being alone, it gets a copy, and from then on needs it.
    let settings = Settings::new(service.clone()).with_lease(DEADLINE);
    let member = Member::start(Arc::clone(&backend), settings.clone(), first).unwrap();
    let copy = Member::start(backend, settings, server(dir.path(), &tls, 3)).unwrap();
    reaches(&member, "a copy", |status| {
        let state = status.state.as_ref();
        state.is_some_and(|it| it.sync.is_some() && !it.is_singleton)
    })
    .await;
    let shop = client(&addr, "shop", "third").await.unwrap();
    let insert = shop.batch_execute("INSERT INTO sales VALUES (8)");
    timeout(DEADLINE, insert)
        .await
        .expect("the copy has it")
        .unwrap();
    let all = client(&addr, "flynn", SECRET).await.unwrap();
    let copies = "SELECT ssl FROM pg_stat_ssl JOIN pg_stat_replication USING (pid)";
    let copies = all.query(copies, &[]).await.unwrap();
    assert!(copies[0].get::<_, bool>(0), "the copy is sent encrypted");
    copy.shutdown().await;
    member.shutdown().await;
}

/// Otherwise it keeps its place for ever, and the copies behind it get nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_whose_upstream_lacks_the_log_that_it_needs_is_copied_anew() {
    let dir = directory();
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let start = |number: u8| {
        let dir = dir.path().join(number.to_string());
        let server = Postgres::new(dir, address(51, number), Secret::new(SECRET));
        let server = Arc::new(server.unwrap().with_setting("wal_keep_size", "0"));
        let settings = Settings::new(ServiceName::parse("db").unwrap()).with_lease(DEADLINE);
        let settings = if number == 1 {
            settings.singleton()
        } else {
            settings
        };
        Member::start(Arc::clone(&backend), settings, server).unwrap()
    };
    let first = start(1);
    let addr = primary(&backend, &ServiceName::parse("db").unwrap()).await;
    create_shop(&addr).await;
    let copy = start(2);
    let has_copy = |status: &Status| status.state.as_ref().is_some_and(|it| it.sync.is_some());
    reaches(&first, "a copy", has_copy).await;
    copy.shutdown().await;
    let all = client(&addr, "flynn", SECRET).await.unwrap();
    let without_sync = all.batch_execute("SET synchronous_commit = local");
    without_sync.await.unwrap();
    for _ in 0..4 {
        let write = "SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal()";
        all.batch_execute(write).await.unwrap();
        all.batch_execute("CHECKPOINT").await.unwrap();
    }

    let copy = start(2);
    reaches(&copy, "a new copy", |status| {
        matches!(status.role, Some(Role::Join { failures: 1.., .. }))
    })
    .await;
    copy.shutdown().await;
    first.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_import_does_not_outrun_a_slow_copy() {
    let dir = directory();
    let primary = alone(dir.path(), 199).await;
    let copy = Postgres::new(dir.path().join("2"), address(199, 2), Secret::new(SECRET)).unwrap();
    copy.copy(&peer(&primary), true).await.unwrap();
    copy.follow(&peer(&primary), false).await.unwrap();
    let (all, behind) = (connect(&primary).await, connect(&copy).await);
    for setting in ["wal_keep_size = 0", "wal_sender_timeout = 0"] {
        let alter = format!("ALTER SYSTEM SET {setting}");
        all.batch_execute(&alter).await.unwrap();
    }
    all.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    let row = async |of: &Client, query: &str| {
        let found = async {
            loop {
                match of.query_opt(query, &[]).await.unwrap() {
                    Some(row) => return row,
                    None => sleep(Duration::from_millis(20)).await,
                }
            }
        };
        timeout(DEADLINE, found).await.expect(query)
    };
    let receiver = "SELECT pid FROM pg_stat_wal_receiver WHERE status = 'streaming'";
    let receiver = Pid::from_raw(row(&behind, receiver).await.get(0)).unwrap();

    kill_process(receiver, Signal::STOP).unwrap();
    for _ in 0..4 {
        let write = "SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal()";
        all.batch_execute(write).await.unwrap();
        all.batch_execute("CHECKPOINT").await.unwrap();
    }
    all.batch_execute("CREATE TABLE imported ()").await.unwrap();
    kill_process(receiver, Signal::CONT).unwrap();

    row(
        &behind,
        "SELECT FROM pg_tables WHERE tablename = 'imported'",
    )
    .await;

    // Such a copy says that it is behind, so that nobody asks for a fail-over.
    for (call, is_behind) in [("pause", true), ("resume", false)] {
        let call = format!("SELECT pg_wal_replay_{call}()");
        behind.batch_execute(&call).await.unwrap();
        for _ in 0..10 * u8::from(is_behind) {
            let write = "SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal()";
            all.batch_execute(write).await.unwrap();
        }
        let noticed = async {
            while copy.is_behind() != is_behind {
                sleep(Duration::from_millis(20)).await;
                copy.link().await.unwrap();
            }
        };
        timeout(DEADLINE, noticed).await.expect(&call);
    }
    copy.stop(Stop::AtOnce).await.unwrap();
    primary.stop(Stop::AtOnce).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_whose_server_crashes_at_each_start_is_copied_anew() {
    let dir = directory();
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let settings = Settings::new(ServiceName::parse("db").unwrap()).with_lease(DEADLINE);
    let start = |number: u8, settings: Settings| {
        let dir = dir.path().join(number.to_string());
        let server = Postgres::new(dir, address(62, number), Secret::new(SECRET)).unwrap();
        Member::start(Arc::clone(&backend), settings, Arc::new(server)).unwrap()
    };
    let first = start(1, settings.clone().singleton());
    primary(&backend, &ServiceName::parse("db").unwrap()).await;
    let copy = start(2, settings.clone());
    reaches(&first, "a copy", |it| it.copies() == 1).await;
    copy.shutdown().await;
    reaches(&first, "no copy", Status::lacks_sync).await;

    fs::write(dir.path().join("2/data/global/pg_control"), "damaged").unwrap();
    let copy = start(2, settings);
    reaches(&first, "a new copy", |it| it.copies() == 1).await;
    tokio::join!(first.shutdown(), copy.shutdown());
}

/// A copy that lacks log for a consistent state, and follows a server that is gone. It lets nobody in.
async fn inconsistent(dir: &Path, test: u8, primary: &Postgres) -> Postgres {
    let copy = Postgres::new(dir.join("2"), address(test, 2), Secret::new(SECRET)).unwrap();
    copy.copy(&peer(primary), true).await.unwrap();
    for file in fs::read_dir(dir.join("2/data/pg_wal")).unwrap().flatten() {
        if file.file_name().len() == 24 {
            fs::remove_file(file.path()).unwrap();
        }
    }
    let mut gone = peer(primary);
    gone.addr = address(test, 3).to_string();
    copy.follow(&gone, false).await.unwrap();
    copy
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_is_not_consistent_yet_changes_its_upstream() {
    let dir = directory();
    let primary = alone(dir.path(), 63).await;
    let copy = inconsistent(dir.path(), 63, &primary).await;
    let early = timeout(Duration::from_secs(1), copy.link()).await;
    assert!(early.is_err(), "{early:?}");
    let follows = async {
        copy.follow(&peer(&primary), false).await.unwrap();
        copy.link().await.unwrap()
    };
    timeout(DEADLINE, follows).await.expect("it gets the log");
}

/// Its member then starts it again, and in the end copies all data anew.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_never_becomes_consistent_ends() {
    let dir = directory();
    let primary = alone(dir.path(), 64).await;
    let copy = inconsistent(dir.path(), 64, &primary).await;
    let polls = async { while timeout(Duration::from_secs(1), copy.link()).await.is_err() {} };
    timeout(DEADLINE, polls).await.expect("it gives up");
    timeout(DEADLINE, copy.ended()).await.expect("it has ended");
}

/// It lets nobody in while the primary has a transaction with more than 64 subtransactions.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_streams_and_lets_nobody_in_stays_and_starts_when_writes_wait_for_it() {
    let dir = directory();
    let primary = alone(dir.path(), 65).await;
    let shop = connect(&primary).await;
    let writes = "SAVEPOINT it; INSERT INTO it DEFAULT VALUES;".repeat(70);
    let open = format!("BEGIN; CREATE TABLE it (); {writes}");
    shop.batch_execute(&open).await.unwrap();
    let copy = Postgres::new(dir.path().join("2"), address(65, 2), Secret::new(SECRET)).unwrap();
    copy.copy(&peer(&primary), true).await.unwrap();
    copy.follow(&peer(&primary), false).await.unwrap();
    for _ in 0..34 {
        let link = timeout(Duration::from_secs(1), copy.link()).await;
        assert!(link.is_err(), "{link:?}");
        primary.link().await.unwrap();
    }

    primary.lead(&Writes::Refused).await.unwrap();
    let starts = async {
        while timeout(Duration::from_secs(1), copy.link()).await.is_err() {
            primary.link().await.unwrap();
        }
    };
    let both = async { tokio::join!(shop.batch_execute("COMMIT"), starts) };
    let (committed, ()) = timeout(DEADLINE, both).await.expect("the copy starts");
    assert!(committed.is_err(), "no sync has the write");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sync_that_lets_nobody_in_takes_over_with_all_acknowledged_writes() {
    let dir = directory();
    let primary = alone(dir.path(), 208).await;
    let importing = connect(&primary).await;
    let writes = "SAVEPOINT it; INSERT INTO it DEFAULT VALUES;".repeat(70);
    let open = format!("BEGIN; CREATE TABLE it (); {writes}");
    importing.batch_execute(&open).await.unwrap();
    let sync = Postgres::new(dir.path().join("2"), address(208, 2), Secret::new(SECRET)).unwrap();
    sync.copy(&peer(&primary), true).await.unwrap();
    sync.follow(&peer(&primary), true).await.unwrap();
    // As a member does. Only this call waits until no write is acknowledged alone.
    primary.lead(&Writes::Refused).await.unwrap();
    primary.lead(&Writes::With(peer(&sync).id)).await.unwrap();
    let shop = connect(&primary).await;
    shop.batch_execute("CREATE TABLE kept ()").await.unwrap();
    let link = timeout(Duration::from_secs(1), sync.link()).await;
    assert!(link.is_err(), "{link:?}");
    primary.stop(Stop::AtOnce).await.unwrap();

    let stood_by = timeout(2 * DEADLINE, sync.stand_by()).await;
    stood_by.expect("it can take over").unwrap();
    let link = sync.link().await.unwrap();
    assert_eq!(link, Link::Follows { is_attached: false });
    let is_copy = dir.path().join("2/data/standby.signal").exists();
    assert!(is_copy, "the primary may still come back");
    sync.lead(&Writes::Alone).await.unwrap();
    let shop = connect(&sync).await;
    shop.batch_execute("INSERT INTO kept DEFAULT VALUES")
        .await
        .unwrap();
    sync.stop(Stop::AtOnce).await.unwrap();
}

/// The WAL sender then waits for room in its socket, also to say that it ends.
#[tokio::test(flavor = "multi_thread")]
async fn a_primary_gives_up_a_sync_that_has_stopped_reading() {
    let dir = directory();
    let primary = alone(dir.path(), 57).await;
    let sync = Postgres::new(dir.path().join("2"), address(57, 2), Secret::new(SECRET)).unwrap();
    sync.copy(&peer(&primary), true).await.unwrap();
    sync.follow(&peer(&primary), true).await.unwrap();
    primary.lead(&Writes::With(peer(&sync).id)).await.unwrap();
    let all = connect(&primary).await;
    all.batch_execute("CREATE TABLE it ()").await.unwrap();
    let receiver = "SELECT pid FROM pg_stat_wal_receiver";
    let receiver = connect(&sync).await.query_one(receiver, &[]).await.unwrap();
    let receiver = Pid::from_raw(receiver.get(0)).unwrap();
    kill_process(receiver, Signal::STOP).unwrap();
    let flood = "SET synchronous_commit = local; SELECT pg_logical_emit_message(true, '', repeat('x', 40000000))";
    all.batch_execute(flood).await.unwrap();
    let sent = "SELECT coalesce(max(sent_lsn)::text, '') FROM pg_stat_replication";
    let mut before = None;
    loop {
        let now: String = all.query_one(sent, &[]).await.unwrap().get(0);
        if before.replace(now.clone()) == Some(now) {
            break;
        }
        sleep(Duration::from_millis(300)).await;
    }

    let refused = timeout(DEADLINE / 2, primary.lead(&Writes::Refused)).await;
    kill_process(receiver, Signal::CONT).unwrap();
    refused.expect("the primary does not wait for it").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_primary_that_an_old_state_calls_the_sync_becomes_a_copy() {
    let dir = directory();
    let [old, new] = [1, 2].map(|number| {
        let dir = dir.path().join(number.to_string());
        Arc::new(Postgres::new(dir, address(61, number), Secret::new(SECRET)).unwrap())
    });
    old.create().await.unwrap();
    old.lead(&Writes::Alone).await.unwrap();
    create_shop(&peer(&*old).addr).await;
    new.copy(&peer(&*old), true).await.unwrap();
    old.stop(Stop::AtOnce).await.unwrap();
    new.lead(&Writes::Alone).await.unwrap();
    new.stop(Stop::AtOnce).await.unwrap();

    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let state = json!({"generation": 2, "primary": old.id(), "sync": new.id()});
    let key = Key::parse("datastores/db/state").unwrap();
    let put = backend.put(&key, state.to_string().into(), Condition::Any);
    put.await.unwrap();
    let settings = Settings::new(ServiceName::parse("db").unwrap()).with_lease(DEADLINE);
    let start = |server: &Arc<Postgres>| {
        Member::start(
            Arc::clone(&backend),
            settings.clone(),
            Arc::clone(server) as _,
        )
        .unwrap()
    };
    let first = start(&old);
    reaches(&first, "the primary", |it| it.primary().is_some()).await;
    let second = start(&new);
    reaches(&first, "a sync that has joined anew", |status| {
        let state = status.state.as_ref();
        state.is_some_and(|it| it.generation > 2 && it.sync.is_some())
    })
    .await;
    let shop = connect(&old).await;
    let written = timeout(DEADLINE, shop.batch_execute("CREATE TABLE later ()"));
    written.await.unwrap().unwrap();
    tokio::join!(first.shutdown(), second.shutdown());
}

/// Against a server that is not promoted yet, `pg_rewind` sees one history and changes nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_former_primary_is_repaired_only_when_its_successor_is_promoted() {
    let dir = directory();
    let [old, new] = [1, 2].map(|number| {
        let dir = dir.path().join(number.to_string());
        Postgres::new(dir, address(52, number), Secret::new(SECRET)).unwrap()
    });
    old.create().await.unwrap();
    old.lead(&Writes::Alone).await.unwrap();
    create_shop(&peer(&old).addr).await;
    new.copy(&peer(&old), true).await.unwrap();
    let lost = "CREATE TABLE lost (); SELECT pg_switch_wal(); INSERT INTO lost DEFAULT VALUES";
    connect(&old).await.batch_execute(lost).await.unwrap();
    old.stop(Stop::AtOnce).await.unwrap();
    new.follow(&peer(&old), true).await.unwrap();
    new.link().await.unwrap();

    let inode = || fs::metadata(dir.path().join("1/data")).unwrap().ino();
    let (successor, data) = (peer(&new), inode());
    let mut repair = old.copy(&successor, false);
    let early = timeout(Duration::from_secs(3), &mut repair).await;
    assert!(early.is_err(), "it did not wait: {early:?}");
    new.lead(&Writes::Alone).await.unwrap();
    repair.await.unwrap();
    assert_eq!(inode(), data, "all data were copied anew");
    old.follow(&successor, false).await.unwrap();
    let tables = "SELECT FROM pg_tables WHERE tablename = 'lost'";
    assert!(
        connect(&old)
            .await
            .query(tables, &[])
            .await
            .unwrap()
            .is_empty()
    );
    for server in [old, new] {
        server.stop(Stop::AtOnce).await.unwrap();
    }
}

/// It would otherwise count as detached, and be copied anew.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_applies_a_backlog_without_a_receiver_reports_its_progress() {
    let dir = directory();
    let [primary, copy] = [1, 2].map(|number| {
        let dir = dir.path().join(number.to_string());
        Postgres::new(dir, address(52, 10 + number), Secret::new(SECRET)).unwrap()
    });
    primary.create().await.unwrap();
    primary.lead(&Writes::Alone).await.unwrap();
    create_shop(&peer(&primary).addr).await;
    copy.copy(&peer(&primary), true).await.unwrap();
    copy.follow(&peer(&primary), false).await.unwrap();
    let reports = async |link: Link| {
        let polls = async {
            while copy.link().await.unwrap() != link {
                sleep(Duration::from_millis(20)).await;
            }
        };
        assert!(timeout(DEADLINE, polls).await.is_ok(), "never {link:?}");
    };
    let run = async |sql| connect(&copy).await.batch_execute(sql).await.unwrap();
    reports(Link::Follows { is_attached: true }).await;
    run("SELECT pg_wal_replay_pause()").await;
    let write = "CREATE TABLE backlog ()";
    connect(&primary).await.batch_execute(write).await.unwrap();
    primary.stop(Stop::Cleanly).await.unwrap();
    reports(Link::Follows { is_attached: false }).await;
    run("SELECT pg_wal_replay_resume()").await;
    reports(Link::Copying).await;
    reports(Link::Follows { is_attached: false }).await;
    copy.stop(Stop::AtOnce).await.unwrap();
}

/// Its receiver keeps running, and fetches the end of the old timeline again and again.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_is_past_the_fork_of_its_upstreams_timeline_is_not_attached() {
    let dir = directory();
    let [old, new, ahead, behind] = [1, 2, 3, 4].map(|number| {
        let dir = dir.path().join(number.to_string());
        Postgres::new(dir, address(53, number), Secret::new(SECRET)).unwrap()
    });
    old.create().await.unwrap();
    old.lead(&Writes::Alone).await.unwrap();
    create_shop(&peer(&old).addr).await;
    for copy in [&new, &ahead, &behind] {
        copy.copy(&peer(&old), true).await.unwrap();
    }
    for copy in [&new, &ahead] {
        copy.follow(&peer(&old), false).await.unwrap();
    }
    let write = async |table: &str, bytes: u32, copy: &Postgres| {
        let write = format!(
            "SELECT pg_logical_emit_message(false, '', repeat('x', {bytes})); CREATE TABLE {table} ()"
        );
        connect(&old).await.batch_execute(&write).await.unwrap();
        let (copy, read) = (connect(copy).await, format!("TABLE {table}"));
        let replayed = async {
            while copy.batch_execute(&read).await.is_err() {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(DEADLINE, replayed).await.expect("the copy has it");
    };
    // The more log there is before the fork, the longer each round of streaming takes.
    write("kept", 12 << 20, &new).await;
    new.lead(&Writes::Alone).await.unwrap();
    write("lost", 1, &ahead).await;
    old.stop(Stop::AtOnce).await.unwrap();

    let attached = Link::Follows { is_attached: true };
    for copy in [&ahead, &behind] {
        copy.follow(&peer(&new), false).await.unwrap();
    }
    let attaches = async {
        while behind.link().await.unwrap() != attached {
            sleep(Duration::from_millis(20)).await;
        }
    };
    let attaches = timeout(DEADLINE, attaches).await;
    attaches.expect("a copy from before the fork follows");
    let server = connect(&ahead).await;
    let knows_fork = "SELECT FROM pg_ls_waldir() WHERE name LIKE '%.history'";
    let was_told = async {
        while server.query(knows_fork, &[]).await.unwrap().is_empty() {
            sleep(Duration::from_millis(20)).await;
        }
        // The first message of the new upstream comes a moment later.
        while ahead.link().await.unwrap() == attached {}
    };
    timeout(DEADLINE, was_told).await.expect("it is detached");
    for _ in 0..200 {
        assert_ne!(ahead.link().await.unwrap(), attached);
        sleep(Duration::from_millis(5)).await;
    }
    for server in [new, ahead, behind] {
        server.stop(Stop::AtOnce).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_copy_lets_apps_in_only_when_it_leads() {
    let dir = directory();
    let first = alone(dir.path(), 59).await;
    let copy = Postgres::new(dir.path().join("2"), address(59, 2), Secret::new(SECRET));
    let copy = copy.unwrap().with_private_copies();
    copy.copy(&peer(&first), true).await.unwrap();
    copy.follow(&peer(&first), false).await.unwrap();
    connect(&copy).await;
    let addr = copy.addr().to_string();
    let error = client(&addr, "shop", "x").await.unwrap_err();
    let refused = SqlState::INVALID_AUTHORIZATION_SPECIFICATION;
    assert_eq!(error.code(), Some(&refused), "{error:?}");

    first.stop(Stop::AtOnce).await.unwrap();
    copy.stop(Stop::AtOnce).await.unwrap();
    copy.stand_by().await.unwrap();
    let error = client(&addr, "shop", "x").await.unwrap_err();
    assert_eq!(error.code(), Some(&refused), "{error:?}");
    copy.lead(&Writes::Alone).await.unwrap();
    client(&addr, "shop", "x").await.unwrap();
    copy.stop(Stop::AtOnce).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_another_cluster_are_kept_aside_once() {
    let dir = directory();
    let primary = alone(dir.path(), 149).await;
    let home = dir.path().join("2");
    let other = Postgres::new(&home, address(149, 2), Secret::new(SECRET)).unwrap();
    other.create().await.unwrap();
    fs::write(home.join("data/mark"), "").unwrap();
    for anew in [false, true] {
        other.copy(&peer(&primary), anew).await.unwrap();
    }
    let entries = fs::read_dir(&home).unwrap().flatten();
    let kept: Vec<_> = entries
        .filter(|it| it.file_name().to_string_lossy().starts_with("data.kept-"))
        .collect();
    assert_eq!(kept.len(), 1);
    assert!(kept[0].path().join("mark").exists());
    assert!(other.has_data() && !home.join("data/mark").exists());
    primary.stop(Stop::AtOnce).await.unwrap();
}

/// After a power cut, a container gives out the same few process ids again.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_starts_with_any_lock_file_that_a_power_cut_leaves() {
    let dir = directory();
    let server = alone(dir.path(), 196).await;
    let lock = dir.path().join("1/data/postmaster.pid");
    let (left, owner) = (fs::read_to_string(&lock), fs::metadata(&lock));
    let (left, owner) = (left.unwrap(), owner.unwrap().uid());
    server.stop(Stop::AtOnce).await.unwrap();
    // Such as a server of Debian's own cluster.
    let program = dir.path().join("postgres");
    std::os::unix::fs::symlink("/bin/sleep", &program).unwrap();
    let mut other = tokio::process::Command::new(program);
    let other = other.arg("60").uid(owner).kill_on_drop(true).spawn();
    let (other, (_, rest)) = (other.unwrap(), left.split_once('\n').unwrap());
    let reused = format!("{}\n{rest}", other.id().unwrap());
    for left in [reused, String::new(), "\0".repeat(90)] {
        fs::write(&lock, left).unwrap();
        std::os::unix::fs::chown(&lock, Some(owner), None).unwrap();
        server.lead(&Writes::Alone).await.unwrap();
        server.stop(Stop::AtOnce).await.unwrap();
    }
}

/// A primary without a member or copies, which has the database `shop`.
async fn alone(dir: &Path, test: u8) -> Postgres {
    let server = Postgres::new(dir.join("1"), address(test, 1), Secret::new(SECRET)).unwrap();
    server.create().await.unwrap();
    server.lead(&Writes::Alone).await.unwrap();
    create_shop(&server.addr().to_string()).await;
    server
}

pub(crate) fn peer(server: &impl Datastore) -> Peer {
    let peer = json!({"id": server.id(), "addr": server.addr(), "is_online": true});
    serde_json::from_value(peer).unwrap()
}

/// Connects as the superuser, when the server has started.
async fn connect(server: &Postgres) -> Client {
    server.link().await.unwrap();
    let addr = server.addr().to_string();
    client(&addr, "flynn", SECRET).await.unwrap()
}

async fn create_shop(addr: &str) {
    let shop = Database {
        name: "shop".to_owned(),
        user: "shop".to_owned(),
        password: Secret::new("x"),
    };
    let databases = PostgresDatabases::new(Secret::new(SECRET));
    databases.create(addr, &shop).await.unwrap();
}
