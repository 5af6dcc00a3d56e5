//! One user must not hold up the server, or get at the database of another.

use std::{pin::pin, sync::Arc, time::Duration};

use flynn_appliance::{
    Database, Databases as _, Datastore as _, Member, Postgres, PostgresDatabases, Settings, Stop,
    cluster::Writes,
};
use flynn_discovery::{Backend, ServiceName, backend::MemoryBackend, http::Secret};
use futures::StreamExt as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional, duplex},
    net::TcpStream,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_postgres::{NoTls, error::SqlState};

use super::{DEADLINE, SECRET, address, alone, client, connect, create_shop, directory, primary};

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_takes_all_locks_or_too_much_memory_ends_no_other_connection() {
    let dir = directory();
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let service = ServiceName::parse("db").unwrap();
    let server = Postgres::new(dir.path().join("1"), address(50, 1), Secret::new(SECRET));
    let server = Arc::new(server.unwrap().with_memory_per_connection(200 << 20));
    let settings = Settings::new(service.clone()).singleton();
    let member =
        Member::start(Arc::clone(&backend), settings.with_lease(DEADLINE), server).unwrap();
    let addr = primary(&backend, &service).await;
    create_shop(&addr).await;
    let good = client(&addr, "shop", "x").await.unwrap();
    let greedy = client(&addr, "shop", "x").await.unwrap();

    let memory = greedy.batch_execute("SELECT length(repeat('x', 300000000))");
    let error = memory.await.unwrap_err();
    assert_eq!(error.code(), Some(&SqlState::OUT_OF_MEMORY), "{error:?}");
    let locks = "SELECT count(pg_advisory_lock(it)) FROM generate_series(1, 100000) it";
    greedy.batch_execute(locks).await.unwrap_err();
    let ended = timeout(DEADLINE, greedy.batch_execute("SELECT pg_sleep(600)")).await;
    ended.expect("its connection is ended").unwrap_err();
    // Its locks are freed a moment later.
    while let Err(error) = good.batch_execute("CREATE TABLE sales (number int)").await {
        assert_eq!(error.code(), Some(&SqlState::OUT_OF_MEMORY), "{error:?}");
    }
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_app_writes_log_that_is_too_large_to_be_replayed() {
    let dir = directory();
    let server = Postgres::new(dir.path().join("1"), address(211, 1), Secret::new(SECRET));
    let server = server.unwrap().with_memory_per_connection(100 << 20);
    server.create().await.unwrap();
    server.lead(&Writes::Alone).await.unwrap();
    let addr = server.addr().to_string();
    create_shop(&addr).await;
    let app = client(&addr, "shop", "x").await.unwrap();
    // It takes its size once, and twice in a replay. A constant would be copied.
    let large =
        "SELECT pg_logical_emit_message(false, '', repeat('x', 60000000 + (random() * 0)::int))";
    let written = app.batch_execute(large).await;
    app.batch_execute("CREATE TABLE sales ()").await.unwrap();
    server.stop(Stop::AtOnce).await.unwrap();
    let led = timeout(DEADLINE, server.lead(&Writes::Alone)).await;
    led.expect("the server starts again").unwrap();
    let error = written.unwrap_err();
    assert_eq!(error.code(), Some(&SqlState::INSUFFICIENT_PRIVILEGE));
}

/// As the migration of a deployment that is cancelled.
#[tokio::test(flavor = "multi_thread")]
async fn the_statement_of_a_killed_client_ends_and_frees_its_locks() {
    let dir = directory();
    let server = alone(dir.path(), 249).await;
    let addr = server.addr();
    let app = client(&addr.to_string(), "shop", "x").await.unwrap();
    app.batch_execute("CREATE TABLE sales ()").await.unwrap();
    let migration = tokio::process::Command::new("psql")
        .arg(format!("postgres://shop:x@{addr}/shop"))
        .args(["-c", "ALTER TABLE sales ADD n int; SELECT pg_sleep(600)"])
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let locked = "SELECT FROM pg_locks WHERE relation = 'sales'::regclass";
    let until_locked = async {
        while app.query(locked, &[]).await.unwrap().is_empty() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(DEADLINE, until_locked).await.unwrap();
    drop(migration);
    let read = timeout(DEADLINE, app.batch_execute("TABLE sales")).await;
    read.expect("the lock is freed").unwrap();
    server.stop(Stop::AtOnce).await.unwrap();
}

/// PostgreSQL asks for the lock before it checks the user's rights, and all logins wait behind that.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_waits_to_lock_a_shared_catalog_or_a_database_is_ended() {
    let dir = directory();
    let server = alone(dir.path(), 58).await;
    let addr = server.addr().to_string();
    let holder = client(&addr, "shop", "x").await.unwrap();
    let hold = "BEGIN; TABLE pg_roles; ALTER ROLE shop IN DATABASE postgres SET work_mem = '5MB'";
    holder.batch_execute(hold).await.unwrap();
    for lock in [
        "CREATE RULE it AS ON INSERT TO pg_authid DO NOTHING",
        "ALTER DATABASE postgres RENAME TO mine",
    ] {
        let locker = client(&addr, "shop", "x").await.unwrap();
        let watches = async {
            loop {
                server.link().await.unwrap();
                sleep(Duration::from_millis(20)).await;
            }
        };
        let error = tokio::select! {
            ended = timeout(DEADLINE, locker.batch_execute(lock)) => ended.expect(lock).unwrap_err(),
            never = watches => never,
        };
        assert_ne!(
            error.code(),
            Some(&SqlState::INSUFFICIENT_PRIVILEGE),
            "it has waited"
        );
    }
    holder.batch_execute("COMMIT").await.unwrap();
}

/// Such commits take turns, by a lock that looks like that of a database.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_waits_to_commit_a_notification_is_not_ended() {
    let dir = directory();
    let server = alone(dir.path(), 66).await;
    let (addr, all) = (server.addr().to_string(), connect(&server).await);
    let mut commits = JoinSet::new();
    server.lead(&Writes::Refused).await.unwrap();
    for _ in 0..2 {
        let shop = client(&addr, "shop", "x").await.unwrap();
        let notify = "SELECT lo_create(0); NOTIFY jobs";
        commits.spawn(async move { shop.batch_execute(notify).await });
    }
    let waiting = "SELECT FROM pg_lock_status() WHERE NOT granted";
    let waits = async {
        while all.query(waiting, &[]).await.unwrap().is_empty() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(DEADLINE, waits).await.expect("the second waits");
    server.link().await.unwrap();
    server.lead(&Writes::Alone).await.unwrap();
    for committed in timeout(DEADLINE, commits.join_all()).await.unwrap() {
        committed.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_waits_to_lock_a_shared_catalog_holds_up_no_change_of_the_sync() {
    let dir = directory();
    let server = alone(dir.path(), 60).await;
    let (addr, all) = (server.addr().to_string(), connect(&server).await);
    let holder = client(&addr, "shop", "x").await.unwrap();
    holder.batch_execute("BEGIN; TABLE pg_roles").await.unwrap();
    let sync = Writes::With("sync".parse().unwrap());
    let waiting = "SELECT FROM pg_lock_status() WHERE NOT granted";
    // The last change ends the WAL sender of the sync.
    for writes in [Writes::Refused, sync, Writes::Refused] {
        server.link().await.unwrap();
        let locker = client(&addr, "shop", "x").await.unwrap();
        let lock = "CREATE RULE it AS ON INSERT TO pg_authid DO NOTHING";
        tokio::spawn(async move { locker.batch_execute(lock).await });
        let changed = async {
            while all.query(waiting, &[]).await.unwrap().is_empty() {
                sleep(Duration::from_millis(20)).await;
            }
            server.lead(&writes).await.unwrap();
        };
        timeout(DEADLINE, changed).await.expect("it does not wait");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grant_by_another_user_does_not_keep_a_user_from_being_removed() {
    let dir = directory();
    let server = alone(dir.path(), 55).await;
    let (addr, all) = (server.addr().to_string(), connect(&server).await);
    // The second role is that of a restore.
    let roles =
        r#"CREATE ROLE other LOGIN; CREATE ROLE "other.new" LOGIN PASSWORD 'x' IN ROLE shop"#;
    all.batch_execute(roles).await.unwrap();
    let loader = client(&addr, "other.new", "x").await.unwrap();
    let shop = client(&addr, "shop", "x").await.unwrap();
    let grant = r#"CREATE TABLE sales (); GRANT SELECT ON sales TO "other.new""#;
    shop.batch_execute(grant).await.unwrap();
    let lock = "BEGIN; GRANT SELECT ON sales TO other";
    shop.batch_execute(lock).await.unwrap();

    let databases = PostgresDatabases::new(Secret::new(SECRET));
    let removed = timeout(DEADLINE, databases.remove(&addr, "other", "other")).await;
    removed.expect("it does not wait for the lock").unwrap();
    let left = "SELECT FROM pg_roles WHERE rolname LIKE 'other%' \
                OR rolcanlogin AND rolname NOT IN ('flynn', 'shop')";
    assert!(all.query(left, &[]).await.unwrap().is_empty());
    let kept = loader.batch_execute("SELECT pg_sleep(10)").await;
    assert!(kept.is_err(), "a removed role keeps its connection");
    server.stop(Stop::AtOnce).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_password_ends_all_logins_that_are_held_open() {
    let dir = directory();
    let server = alone(dir.path(), 243).await;
    let mut held = Vec::new();
    for _ in 0..80 {
        let (near, mut far) = duplex(4096);
        let mut config = tokio_postgres::Config::new();
        config.user("shop").password("x");
        let login = tokio::spawn(async move { config.connect_raw(near, NoTls).await.is_ok() });
        // The server has read the password's verifier when it first answers.
        let mut socket = TcpStream::connect(server.addr()).await.unwrap();
        let mut start = [0; 4096];
        let len = far.read(&mut start).await.unwrap();
        socket.write_all(&start[..len]).await.unwrap();
        socket.peek(&mut start).await.unwrap();
        held.push((login, far, socket));
    }

    let (addr, new) = (server.addr().to_string(), Secret::new("new"));
    let databases = PostgresDatabases::new(Secret::new(SECRET));
    databases.set_password(&addr, "shop", &new).await.unwrap();
    for (login, mut far, mut socket) in held {
        tokio::spawn(async move { copy_bidirectional(&mut far, &mut socket).await });
        assert!(!login.await.unwrap(), "the old password lets it in");
    }
    client(&addr, "shop", "new").await.unwrap();
    server.stop(Stop::AtOnce).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_login_does_not_set_the_old_password_again() {
    let dir = directory();
    let server = alone(dir.path(), 247).await;
    let (addr, all) = (server.addr().to_string(), connect(&server).await);
    // It has passed all checks, and the server does not list it yet.
    let mut thief = tokio::process::Command::new("psql")
        .arg(format!("postgres://shop:x@{addr}/shop"))
        .env("PGOPTIONS", "-c post_auth_delay=2")
        .args(["-c", "ALTER ROLE shop PASSWORD 'x'"])
        .spawn()
        .unwrap();
    let is_in = "SELECT FROM pg_locks JOIN pg_database ON database = oid OR objid = oid \
                 WHERE datname = 'shop' AND pid <> pg_backend_pid()";
    while all.query(is_in, &[]).await.unwrap().is_empty() && thief.try_wait().unwrap().is_none() {
        sleep(Duration::from_millis(20)).await;
    }

    let (databases, new) = (
        PostgresDatabases::new(Secret::new(SECRET)),
        Secret::new("new"),
    );
    databases.set_password(&addr, "shop", &new).await.unwrap();
    thief.wait().await.unwrap();
    client(&addr, "shop", "new").await.unwrap();
    server.stop(Stop::AtOnce).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_ends_a_client_that_reads_nothing_but_not_a_slow_one() {
    let dir = directory();
    let server = alone(dir.path(), 78).await;
    let (addr, all) = (server.addr().to_string(), connect(&server).await);
    let endless = "COPY (SELECT repeat('x', 100000), generate_series(1, 1000000000)) TO STDOUT";
    let stuck = client(&addr, "shop", "x").await.unwrap();
    let _unread = stuck.copy_out(endless).await.unwrap();
    let slow = client(&addr, "shop", "x").await.unwrap();
    let mut rows = pin!(slow.copy_out(endless).await.unwrap());

    let databases = PostgresDatabases::new(Secret::new(SECRET));
    let removal = async {
        // The first removals may pass: their signal wakes the session, which then finds some room in its socket.
        let copies = "SELECT FROM pg_stat_activity WHERE query LIKE 'COPY%'";
        while all.query(copies, &[]).await.unwrap().len() == 2 {
            all.batch_execute("CREATE DATABASE other").await.unwrap();
            databases.remove(&addr, "other", "other").await.unwrap();
        }
    };
    let reads_slowly = async {
        loop {
            rows.next().await.unwrap().unwrap();
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        removed = timeout(2 * DEADLINE, removal) => removed.expect("the stuck client is ended"),
        never = reads_slowly => never,
    }
    // More than the sockets hold.
    for _ in 0..500 {
        rows.next().await.unwrap().unwrap();
    }
    server.stop(Stop::AtOnce).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_other_user_gets_into_a_database_that_is_being_made() {
    let dir = directory();
    let server = alone(dir.path(), 56).await;
    let addr = server.addr().to_string();
    let (all, locker) = (connect(&server).await, connect(&server).await);
    // This delays the statement that revokes the rights of others.
    let lock = "BEGIN; ALTER DATABASE template1 CONNECTION LIMIT 9";
    locker.batch_execute(lock).await.unwrap();
    let databases = PostgresDatabases::new(Secret::new(SECRET));
    let other = Database {
        name: "other".to_owned(),
        user: "other".to_owned(),
        password: Secret::new("x"),
    };
    let look = async {
        let is_open = "SELECT datallowconn AND has_database_privilege('shop', oid, 'CONNECT') \
                       FROM pg_database WHERE datname = 'other'";
        loop {
            if let Some(row) = all.query_opt(is_open, &[]).await.unwrap() {
                locker.batch_execute("ROLLBACK").await.unwrap();
                return row.get::<_, bool>(0);
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    let (made, was_open) = tokio::join!(databases.create(&addr, &other), timeout(DEADLINE, look));
    made.unwrap();
    assert!(!was_open.expect("the database is made"));
    server.stop(Stop::AtOnce).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_database_of_the_members_is_closed_and_its_functions_are_not_called() {
    let dir = directory();
    let server = Postgres::new(dir.path().join("1"), address(194, 1), Secret::new(SECRET)).unwrap();
    server.create().await.unwrap();
    server.lead(&Writes::Alone).await.unwrap();
    let mut config = tokio_postgres::Config::new();
    config.host(server.addr().ip().to_string());
    config.user("flynn").password(SECRET).dbname("postgres");
    let (all, connection) = config.connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    let is_open = "SELECT has_database_privilege('public', 'postgres', 'CONNECT')";
    let is_open: bool = all.query_one(is_open, &[]).await.unwrap().get(0);
    assert!(!is_open);
    // For the argument `NULL`, PostgreSQL prefers this function to its own. A query of its columns would fail.
    let shadow =
        "CREATE FUNCTION public.pg_stat_get_activity(text) RETURNS int LANGUAGE sql AS 'SELECT 1'";
    all.batch_execute(shadow).await.unwrap();
    server.link().await.unwrap();
    server.stop(Stop::AtOnce).await.unwrap();
}

/// While writes wait for a copy, the apps' commits fill the server.
#[tokio::test(flavor = "multi_thread")]
async fn new_databases_that_would_wait_for_a_sync_leave_connections_for_the_copy() {
    let dir = directory();
    let server = Postgres::new(dir.path().join("1"), address(248, 1), Secret::new(SECRET));
    let server = server.unwrap().with_setting("max_connections", "10");
    let addr = server.addr().to_string();
    server.create().await.unwrap();
    server.lead(&Writes::Alone).await.unwrap();
    create_shop(&addr).await;
    server.lead(&Writes::Refused).await.unwrap();
    let admin = connect(&server).await;
    let used = "SELECT FROM pg_stat_activity WHERE backend_type = 'client backend'";
    let mut apps = Vec::new();
    let databases = PostgresDatabases::new(Secret::new(SECRET));
    for name in ["a", "b", "c"] {
        while admin.query(used, &[]).await.unwrap().len() < 7 {
            apps.extend(client(&addr, "shop", "x").await);
        }
        let database = Database {
            name: name.to_owned(),
            user: name.to_owned(),
            password: Secret::new("x"),
        };
        let created = timeout(DEADLINE, databases.create(&addr, &database)).await;
        let error = created.expect("it does not wait").unwrap_err();
        assert!(format!("{error:?}").contains("no connection to spare"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_the_password_that_finds_no_sync_leaves_the_old_one_working() {
    let dir = directory();
    let server = alone(dir.path(), 212).await;
    server.lead(&Writes::Refused).await.unwrap();
    let all = connect(&server).await;
    let waiting = async || {
        let sql = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
        all.query(sql, &[]).await.unwrap().len()
    };
    let before = waiting().await;
    let databases = PostgresDatabases::new(Secret::new(SECRET));
    let (addr, new) = (server.addr().to_string(), Secret::new("new"));
    tokio::select! {
        changed = databases.set_password(&addr, "shop", &new) => panic!("{changed:?}"),
        () = async { while waiting().await == before { sleep(Duration::from_millis(20)).await } } => {}
    }
    server.lead(&Writes::Alone).await.unwrap();
    // This waits for the lock of a change that was begun.
    let change = all.batch_execute("ALTER ROLE shop CONNECTION LIMIT 5");
    let _ = change.await;
    client(&addr, "shop", "x").await.unwrap();
    server.stop(Stop::AtOnce).await.unwrap();
}
