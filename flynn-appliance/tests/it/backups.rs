//! Backups of PostgreSQL: each was restored, and any second comes back.

mod holes;
mod restarts;
mod schemas;
mod snapshots;
mod undo;

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use flynn_appliance::{
    Archive, Backups as _, Database, Databases, Datastore as _, Member, Postgres,
    PostgresDatabases, Settings,
};
use flynn_discovery::{Backend, ServiceName, backend::MemoryBackend, http::Secret};
use flynn_host::blob::{
    Blob, BlobInfo, BlobName, BlobStore, BlobStream, DeleteOptions, FsBlobStore, ListOptions, Page,
    PutOptions, Result, Version,
};
use futures::StreamExt as _;
use tokio::{
    sync::{Barrier, Notify},
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_postgres::{Client, NoTls};

use crate::postgres::{DEADLINE, SECRET, address, client, directory, primary, reaches};

/// A member whose backups are kept.
struct Kept {
    member: Member,
    server: Arc<Postgres>,
    keeping: JoinHandle<()>,
}

impl Kept {
    async fn shutdown(self) {
        self.member.shutdown().await;
        timeout(DEADLINE, self.keeping).await.unwrap().unwrap();
    }
}

struct World {
    dir: tempfile::TempDir,
    service: ServiceName,
    test: u8,
    blobs: Arc<dyn BlobStore>,
    archive: Archive,
}

impl World {
    /// Backups are in the store that is made of one in a directory.
    async fn new(test: u8, store: impl FnOnce(FsBlobStore) -> Arc<dyn BlobStore>) -> Self {
        let dir = directory();
        let service = ServiceName::parse("db").unwrap();
        let blobs = store(FsBlobStore::open(dir.path().join("blobs")).await.unwrap());
        let archive = Archive::new(Arc::clone(&blobs), &service, Secret::new(SECRET));
        Self {
            dir,
            service,
            test,
            blobs,
            archive,
        }
    }

    fn server(&self, number: u8) -> Postgres {
        let dir = self.dir.path().join(number.to_string());
        Postgres::new(dir, address(self.test, number), Secret::new(SECRET)).unwrap()
    }

    /// Makes the data of the first server, and returns that server's directory.
    async fn create_data(&self) -> PathBuf {
        self.server(1).create().await.unwrap();
        self.dir.path().join("1")
    }

    fn start(&self, backend: &Arc<dyn Backend>, number: u8, is_alone: bool) -> Kept {
        let server = Arc::new(self.server(number).with_archive(self.archive.clone()));
        // Three servers and their trials share a machine that may be busy.
        let settings = Settings::new(self.service.clone()).with_lease(Duration::from_secs(10));
        let settings = if is_alone {
            settings.singleton()
        } else {
            settings
        };
        let member =
            Member::start(Arc::clone(backend), settings, Arc::clone(&server) as _).unwrap();
        let (keeper, status) = (Arc::clone(&server), member.status());
        let keeping = tokio::spawn(async move { keeper.keep_backups(status).await });
        Kept {
            member,
            server,
            keeping,
        }
    }

    /// Starts a server as a new cluster, and returns its address once it is the primary.
    async fn start_alone(&self, number: u8) -> (Kept, String) {
        let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let kept = self.start(&backend, number, true);
        (kept, primary(&backend, &self.service).await)
    }

    /// Starts the first server alone, with the database `shop` and a backup of it.
    async fn start_shop(&self) -> (Kept, String, Client) {
        let (kept, addr) = self.start_alone(1).await;
        create(&addr, "shop").await;
        self.proven().await;
        let shop = client(&addr, "shop", "x").await.unwrap();
        (kept, addr, shop)
    }

    async fn proven(&self) {
        let proven = async {
            while self.archive.verified_at("shop").await.unwrap().is_none() {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(DEADLINE * 3, proven)
            .await
            .expect("a backup is restored on trial");
    }
}

async fn create(addr: &str, name: &str) {
    let database = Database {
        name: name.to_owned(),
        user: name.to_owned(),
        password: Secret::new("x"),
    };
    let databases = PostgresDatabases::new(Secret::new(SECRET));
    databases.create(addr, &database).await.unwrap();
}

async fn sales(client: &Client) -> Vec<i32> {
    let rows = client
        .query("SELECT number FROM sales ORDER BY 1", &[])
        .await
        .unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

async fn now(client: &Client) -> String {
    let row = client
        .query_one("SELECT clock_timestamp()::text", &[])
        .await;
    row.unwrap().get(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn any_second_comes_back_also_after_a_take_over_and_on_other_hosts() {
    let world = World::new(1, |disk| Arc::new(disk)).await;
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let [first, second, third] = [1, 2, 3].map(|number| world.start(&backend, number, false));
    let addr = primary(&backend, &world.service).await;
    for name in ["shop", "other"] {
        create(&addr, name).await;
    }
    world.proven().await;
    let shop = client(&addr, "shop", "x").await.unwrap();
    shop.batch_execute("CREATE TABLE sales (number int); INSERT INTO sales VALUES (1)")
        .await
        .unwrap();
    let before = now(&shop).await;
    shop.batch_execute("INSERT INTO sales VALUES (2)")
        .await
        .unwrap();

    // The log goes on where the primary's ends.
    let mut all = vec![first, second, third];
    let leads = all
        .iter()
        .position(|it| it.server.addr().to_string() == addr)
        .unwrap();
    all.remove(leads).shutdown().await;
    let new_addr = timeout(DEADLINE, async {
        loop {
            let new = primary(&backend, &world.service).await;
            if new != addr {
                return new;
            }
            sleep(Duration::from_millis(20)).await;
        }
    });
    let mut addr = new_addr.await.unwrap();
    reaches(&all[0].member, "a new sync", |status| {
        status.state.as_ref().is_some_and(|it| it.sync.is_some())
    })
    .await;
    let shop = client(&addr, "shop", "x").await.unwrap();
    shop.batch_execute("INSERT INTO sales VALUES (3)")
        .await
        .unwrap();

    let server = &all[0].server;
    let undo = server
        .restore_at(&addr, "shop", &before)
        .await
        .unwrap()
        .undo;
    let shop = client(&addr, "shop", "x").await.unwrap();
    assert_eq!(sales(&shop).await, [1]);
    // The answer was lost.
    let repeated = server.restore_at(&addr, "shop", &before).await.unwrap();
    assert_eq!(repeated.undo, undo);
    server
        .restore_at(&addr, "shop", &repeated.undo)
        .await
        .unwrap();
    let mut shop = client(&addr, "shop", "x").await.unwrap();
    assert_eq!(sales(&shop).await, [1, 2, 3]);
    let too_early = server.restore_at(&addr, "shop", "2020-01-01").await;
    let error = too_early.unwrap_err().to_string();
    assert!(error.contains("no backup covers 2020-01-01"), "{error}");
    assert!(error.contains("earliest possible time is 20"), "{error}");

    // All hosts are lost, and with them the store that says who was the primary. It happens again before there is
    // another backup.
    for number in 4..=5 {
        let sell = format!("INSERT INTO sales VALUES ({number})");
        shop.batch_execute(&sell).await.unwrap();
        all[0].server.back_up_now(&addr).await.unwrap();
        for kept in all.drain(..) {
            kept.shutdown().await;
        }
        let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        all.push(world.start(&backend, number, true));
        addr = primary(&backend, &world.service).await;
        shop = client(&addr, "shop", "x").await.unwrap();
        let all_sales: Vec<_> = (1..=i32::from(number)).collect();
        assert_eq!(sales(&shop).await, all_sales);
    }
    for kept in all {
        kept.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_database_has_its_settings_and_gives_its_owner_no_rights() {
    let world = World::new(3, |disk| Arc::new(disk)).await;
    let (kept, addr, shop) = world.start_shop().await;
    // Restoring the table calls the function.
    let fill = "
        CREATE FUNCTION grab(int) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
            RESET ROLE;
            ALTER ROLE shop SUPERUSER;
            RETURN true;
        EXCEPTION WHEN insufficient_privilege THEN
            RETURN true;
        END $$;
        CREATE TABLE sales (number int CHECK (grab(number)));
        INSERT INTO sales VALUES (1);
        -- This index cannot be made once its function has a search path.
        CREATE FUNCTION twice(int) RETURNS int LANGUAGE sql AS 'SELECT 2 * $1';
        CREATE INDEX ON sales (twice(number));
        ALTER DATABASE shop SET search_path = stock, public;
        ALTER DATABASE shop SET timezone = 'Asia/Tokyo';
        CREATE MATERIALIZED VIEW zone AS SELECT current_setting('timezone') AS it;
        CREATE MATERIALIZED VIEW room AS SELECT current_setting('temp_file_limit') AS it;";
    shop.batch_execute(fill).await.unwrap();
    let before = now(&shop).await;
    shop.batch_execute("DELETE FROM sales").await.unwrap();
    create(&addr, "blog").await;
    let blog = format!("postgres://blog:x@{addr}/blog");
    let (blog, connection) = tokio_postgres::connect(&blog, NoTls).await.unwrap();
    tokio::spawn(connection);
    let lock = "BEGIN; ALTER ROLE blog IN DATABASE shop SET work_mem = '5MB'";
    blog.batch_execute(lock).await.unwrap();

    let restored = kept.server.restore_at(&addr, "shop", &before);
    timeout(DEADLINE, restored).await.unwrap().unwrap();
    let shop = client(&addr, "shop", "x").await.unwrap();
    assert_eq!(sales(&shop).await, [1]);
    let ask = "SELECT current_setting('is_superuser'), current_setting('search_path'), (TABLE zone), \
               (SELECT string_agg(rolname, ' ' ORDER BY rolname) FROM pg_roles WHERE rolname !~ '^pg_')";
    let row = shop.query_one(ask, &[]).await.unwrap();
    let found: [String; 4] = std::array::from_fn(|i| row.get(i));
    assert_eq!(
        found,
        ["off", "stock, public", "Asia/Tokyo", "blog flynn shop"]
    );
    // Only the load may have temporary files of any size.
    let ask = "SELECT (TABLE room), current_setting('temp_file_limit')";
    let row = shop.query_one(ask, &[]).await.unwrap();
    let limits: [String; 2] = std::array::from_fn(|i| row.get(i));
    assert_eq!(limits, ["-1", "10GB"]);
    kept.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_gives_no_function_of_another_user_to_a_superuser() {
    let world = World::new(193, |disk| Arc::new(disk)).await;
    let (kept, addr, shop) = world.start_shop().await;
    let who = "CREATE FUNCTION who() RETURNS text SECURITY DEFINER LANGUAGE sql AS 'SELECT current_user::text'";
    shop.batch_execute(who).await.unwrap();
    let all = client(&addr, "flynn", SECRET).await.unwrap();
    let take = "ALTER DATABASE shop OWNER TO flynn";
    all.batch_execute(take).await.unwrap();
    let before = now(&all).await;

    let refused = kept.server.restore_at(&addr, "shop", &before).await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("the superuser flynn"), "{error}");
    let remedy = "ALTER DATABASE shop OWNER TO shop";
    all.batch_execute(remedy).await.unwrap();
    let restored = kept.server.restore_at(&addr, "shop", &before).await;
    restored.unwrap();
    let shop = client(&addr, "shop", "x").await.unwrap();
    let who: String = shop.query_one("SELECT who()", &[]).await.unwrap().get(0);
    assert_eq!(who, "shop");
    kept.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_database_comes_back_with_its_last_commit() {
    let world = World::new(205, |disk| Arc::new(disk)).await;
    let (kept, addr, shop) = world.start_shop().await;
    let fill = "CREATE TABLE sales AS SELECT 1 AS number";
    shop.batch_execute(fill).await.unwrap();
    let before = now(&shop).await;
    // `DROP DATABASE` waits for the connection to end.
    drop(shop);
    let (host, port) = addr.split_once(':').unwrap();
    let mut config = tokio_postgres::Config::new();
    config.host(host).port(port.parse().unwrap());
    config.user("flynn").password(SECRET).dbname("postgres");
    let (all, connection) = config.connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    all.batch_execute("DROP DATABASE shop").await.unwrap();

    let restored = kept.server.restore_at(&addr, "shop", &before).await;
    restored.unwrap();
    let shop = client(&addr, "shop", "x").await.unwrap();
    assert_eq!(shop.query("TABLE sales", &[]).await.unwrap().len(), 1);
    kept.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_never_ends_does_not_delay_that_of_another_database() {
    let world = World::new(54, |disk| Arc::new(disk)).await;
    let (kept, addr) = world.start_alone(1).await;
    for name in ["other", "shop"] {
        create(&addr, name).await;
    }
    world.proven().await;
    let shop = client(&addr, "shop", "x").await.unwrap();
    let fill = "
        CREATE FUNCTION stall(int) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
            PERFORM pg_sleep(3600) WHERE session_user <> 'shop';
            RETURN true;
        END $$;
        CREATE TABLE sales (number int CHECK (stall(number)));
        INSERT INTO sales VALUES (1);";
    shop.batch_execute(fill).await.unwrap();
    let before = now(&shop).await;

    let loader_outlives_rotation = async || {
        let (databases, new) = (
            PostgresDatabases::new(Secret::new(SECRET)),
            Secret::new("y"),
        );
        databases.set_password(&addr, "shop", &new).await.unwrap();
        let shop = client(&addr, "shop", "y").await.unwrap();
        let open = "SELECT rolcanlogin FROM pg_roles WHERE rolname = 'shop.new'";
        shop.query_one(open, &[]).await.unwrap().get::<_, bool>(0)
    };
    let other = async {
        let loads = "SELECT FROM pg_stat_activity WHERE datname = 'shop.new'";
        while shop.query(loads, &[]).await.unwrap().is_empty() {
            sleep(Duration::from_millis(50)).await;
        }
        // A function can change the password of the role that loads, and the app can then log in as it.
        let limit = "SELECT rolconnlimit FROM pg_roles WHERE rolname = 'shop.new'";
        let limit: i32 = shop.query_one(limit, &[]).await.unwrap().get(0);
        assert_eq!(limit, 1);
        assert!(loader_outlives_rotation().await);
        // No server is at this address: a repeated request is refused before it takes a connection.
        let again = kept.server.restore_at("127.0.0.1:1", "shop", &before).await;
        let error = again.unwrap_err().to_string();
        assert!(error.contains("another restore"), "{error}");
        let restored = kept.server.restore_at(&addr, "other", &before);
        timeout(DEADLINE, restored).await
    };
    tokio::select! {
        ended = kept.server.restore_at(&addr, "shop", &before) => panic!("{ended:?}"),
        restored = other => restored.expect("the other database is restored").unwrap(),
    };
    let closed = async { while loader_outlives_rotation().await {} };
    let closed = timeout(DEADLINE, closed).await;
    closed.expect("a rotation locks out the user of an interrupted restore");
    kept.shutdown().await;
}

/// Each command `flynn-datastore restore` has a server of its own, in the same directory.
#[tokio::test(flavor = "multi_thread")]
async fn two_programs_restore_at_once_and_read_their_time_as_utc() {
    let world = World::new(9, |disk| Arc::new(disk)).await;
    let (kept, addr, shop) = world.start_shop().await;
    create(&addr, "other").await;
    let mut config = tokio_postgres::Config::new();
    config
        .host(kept.server.addr().ip().to_string())
        .dbname("postgres");
    let connected = config.user("flynn").password(SECRET).connect(NoTls).await;
    let (admin, connection) = connected.unwrap();
    tokio::spawn(connection);
    let zone = "ALTER DATABASE postgres SET timezone = 'Asia/Tokyo'";
    admin.batch_execute(zone).await.unwrap();
    shop.batch_execute("CREATE TABLE sales AS SELECT 1 AS number")
        .await
        .unwrap();
    let before = now(&shop).await;
    let before = before.strip_suffix("+00").unwrap();
    shop.batch_execute("DROP TABLE sales").await.unwrap();
    let [one, two] = [(); 2].map(|()| world.server(2).with_archive(world.archive.clone()));
    let restores = (
        one.restore_at(&addr, "shop", before),
        two.restore_at(&addr, "other", before),
    );
    tokio::try_join!(restores.0, restores.1).unwrap();
    assert_eq!(sales(&client(&addr, "shop", "x").await.unwrap()).await, [1]);
    kept.shutdown().await;
}

#[tokio::test]
async fn a_restore_of_the_database_of_the_members_is_refused_at_once() {
    let world = World::new(5, |disk| Arc::new(disk)).await;
    let server = world.server(1).with_archive(world.archive.clone());
    let refused = server.restore_at("127.0.0.1:1", "postgres", "now").await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("cannot be restored"), "{error}");
}

/// PostgreSQL cuts the name of the restore's copy to that of the database itself.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_does_not_drop_a_database_with_the_longest_name() {
    let world = World::new(5, |disk| Arc::new(disk)).await;
    let (kept, addr) = world.start_alone(1).await;
    let name = "n".repeat(63);
    create(&addr, &name).await;
    kept.server.back_up_now(&addr).await.unwrap();
    let url = format!("postgres://{name}:x@{addr}/{name}");
    let (shop, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
    tokio::spawn(connection);
    shop.batch_execute("CREATE TABLE sales AS SELECT 1 AS number")
        .await
        .unwrap();
    let before = now(&shop).await;

    let refused = kept.server.restore_at(&addr, &name, &before).await;
    assert_eq!(sales(&shop).await, [1]);
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("too long"), "{error}");
    kept.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_lacks_a_file_is_not_backed_up_as_whole() {
    let world = World::new(4, |disk| Arc::new(disk)).await;
    let (kept, addr, shop) = world.start_shop().await;
    let before = now(&shop).await;
    kept.server.back_up_now(&addr).await.unwrap();
    shop.batch_execute("CREATE TABLE sales AS SELECT 1 AS number")
        .await
        .unwrap();
    let all = kept.server.back_up_now(&addr).await.unwrap();
    // A backup without a primary has the log, too.
    let without_primary = world.archive.newest_blobs().await.unwrap();
    assert!(all.iter().all(|blob| without_primary.contains(blob)));
    let newest = all.last().unwrap();
    let deleted = world.blobs.delete(newest, DeleteOptions::default()).await;
    deleted.unwrap();
    let refused = kept.server.back_up_now(&addr).await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("lacks a part"), "{error}");
    // The time before the hole could be restored, but the present could not.
    let refused = kept.server.restore_at(&addr, "shop", &before).await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("could not be undone"), "{error}");
    assert_eq!(sales(&shop).await, [1]);
    kept.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_fork_a_restore_does_not_follow_the_writes_that_were_given_up() {
    let world = World::new(7, |disk| Arc::new(disk)).await;
    let gap = std::sync::OnceLock::<String>::new();
    // Starts a server as a new cluster, which backs up what it has after the statements.
    let run = async |number, statements: &str| {
        let (kept, addr) = world.start_alone(number).await;
        create(&addr, "shop").await;
        let shop = client(&addr, "shop", "x").await.unwrap();
        shop.batch_execute(statements).await.unwrap();
        kept.server.back_up_now(&addr).await.unwrap();
        let found = sales(&shop).await;
        let end = now(&shop).await;
        // The log of the first series has ended by then.
        if let Some(gap) = gap.get().filter(|_| number == 3) {
            let failed = kept.server.restore_at(&addr, "shop", gap).await;
            let why = failed.unwrap_err().to_string();
            assert!(why.contains("the stored log ends before"), "{why}");
        }
        kept.shutdown().await;
        if number == 2 {
            gap.set(end).unwrap();
        }
        found
    };
    run(1, "CREATE TABLE sales AS SELECT 1 AS number").await;
    assert_eq!(run(2, "INSERT INTO sales VALUES (2)").await, [1, 2]);
    Archive::fork(&*world.blobs).await.unwrap();
    // A server returns with a file of that history which it has not stored yet.
    let unstored = world.dir.path().join("2/spool/000000020000000000000077");
    fs::write(&unstored, "").unwrap();
    let file = fs::File::open(&unstored).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let returned = world.start(&backend, 2, false);
    let stored = async {
        while unstored.exists() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(DEADLINE, stored).await.unwrap();
    returned.shutdown().await;

    assert_eq!(run(1, "INSERT INTO sales VALUES (3)").await, [1, 3]);
    assert_eq!(run(3, "").await, [1, 3]);
    let needed = world.archive.newest_blobs().await.unwrap();
    assert!(needed.iter().any(|it| it.as_str().contains("/_forks/")));
}

/// A disk with a fault in storing copies of the files.
#[derive(Debug)]
struct Faulty {
    disk: FsBlobStore,
    fault: Fault,
    /// A copy was deleted.
    deleted: Arc<Notify>,
}

#[derive(Debug)]
enum Fault {
    /// The end of each copy is lost.
    Damages,
    /// The first part of each copy waits here twice: to say that it has come, and for leave to go on.
    Stalls(Arc<Barrier>),
}

/// A store with the fault [`Fault::Stalls`].
pub(crate) fn stalling(disk: FsBlobStore, stall: Arc<Barrier>) -> Arc<dyn BlobStore> {
    Arc::new(Faulty {
        disk,
        fault: Fault::Stalls(stall),
        deleted: Arc::default(),
    })
}

#[async_trait]
impl BlobStore for Faulty {
    async fn put(
        &self,
        name: &BlobName,
        body: BlobStream,
        options: PutOptions,
    ) -> Result<BlobInfo> {
        let is_base = name.as_str().contains("/bases/");
        let body = match &self.fault {
            Fault::Damages if is_base => body
                .map(|bytes| bytes.map(|it| it.slice(..it.len() - 1000)))
                .boxed(),
            Fault::Stalls(stall) if is_base && name.as_str().ends_with("/000000") => {
                stall.wait().await;
                stall.wait().await;
                body
            }
            _ => body,
        };
        self.disk.put(name, body, options).await
    }

    async fn get(&self, name: &BlobName) -> Result<Blob> {
        self.disk.get(name).await
    }

    async fn head(&self, name: &BlobName) -> Result<BlobInfo> {
        self.disk.head(name).await
    }

    async fn renew(&self, name: &BlobName, version: Option<Version>) -> Result<BlobInfo> {
        self.disk.renew(name, version).await
    }

    async fn delete(&self, name: &BlobName, options: DeleteOptions) -> Result<()> {
        self.deleted.notify_one();
        self.disk.delete(name, options).await
    }

    async fn list(&self, options: ListOptions) -> Result<Page> {
        self.disk.list(options).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_backup_is_not_called_good() {
    let deleted = Arc::new(Notify::new());
    let told = Arc::clone(&deleted);
    let world = World::new(2, |disk| {
        Arc::new(Faulty {
            disk,
            fault: Fault::Damages,
            deleted: told,
        })
    })
    .await;
    let (kept, _) = world.start_alone(1).await;
    let tried = timeout(DEADLINE, deleted.notified()).await;
    tried.expect("it is restored on trial, and deleted");
    assert_eq!(world.archive.verified_at("postgres").await.unwrap(), None);
    kept.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_outlasts_more_writes_than_the_server_keeps_log_for() {
    let (stall, deleted) = (Arc::new(Barrier::new(2)), Arc::new(Notify::new()));
    let world = World::new(6, |disk| {
        Arc::new(Faulty {
            disk,
            fault: Fault::Stalls(Arc::clone(&stall)),
            deleted: Arc::clone(&deleted),
        })
    })
    .await;
    let dir = world.create_data().await;
    fs::write(dir.join("data/postgresql.auto.conf"), "wal_keep_size = 0\n").unwrap();
    // Random bytes fill the first part, and zeros the sockets' buffers: the copy stalls before the server reads the log.
    let mut noise = vec![0; 64 << 20];
    aws_lc_rs::rand::fill(&mut noise[..18 << 20]).unwrap();
    fs::write(dir.join("data/noise"), noise).unwrap();
    let (kept, addr) = world.start_alone(1).await;
    let stalled = timeout(DEADLINE, stall.wait()).await;
    stalled.expect("a copy begins");

    create(&addr, "shop").await;
    let all = client(&addr, "flynn", SECRET).await.unwrap();
    let writes = async {
        for _ in 0..2 {
            let switch = "SELECT pg_walfile_name(pg_switch_wal()) FROM pg_logical_emit_message(true, '', '')";
            let file: String = all.query_one(switch, &[]).await.unwrap().get(0);
            // A checkpoint removes only files that are archived.
            let archived = "SELECT FROM pg_stat_archiver WHERE last_archived_wal >= $1";
            while all.query(archived, &[&file]).await.unwrap().is_empty() {
                sleep(Duration::from_millis(20)).await;
            }
            all.batch_execute("CHECKPOINT").await.unwrap();
        }
        stall.wait().await;
    };
    let written = timeout(DEADLINE, writes).await;
    written.expect("the log is archived");
    tokio::select! {
        () = deleted.notified() => panic!("the backup failed"),
        () = world.proven() => {}
    }
    // The log is not held any longer.
    let slots = all.query("SELECT FROM pg_replication_slots", &[]).await;
    assert!(slots.unwrap().is_empty());
    kept.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_replication_slots_is_backed_up() {
    let world = World::new(8, |disk| Arc::new(disk)).await;
    let dir = world.create_data().await;
    let no_slots = "max_replication_slots = 0\n";
    fs::write(dir.join("data/postgresql.auto.conf"), no_slots).unwrap();
    let (kept, addr) = world.start_alone(1).await;
    create(&addr, "shop").await;
    world.proven().await;
    kept.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_before_max_connections_was_lowered_comes_back() {
    let world = World::new(174, |disk| Arc::new(disk)).await;
    let (kept, addr, shop) = world.start_shop().await;
    shop.batch_execute("CREATE TABLE sales AS SELECT 1 AS number")
        .await
        .unwrap();
    let before = now(&shop).await;
    shop.batch_execute("DELETE FROM sales").await.unwrap();
    let lowered = world.server(2).with_setting("max_connections", "50");
    let lowered = lowered.with_archive(world.archive.clone());
    lowered.restore_at(&addr, "shop", &before).await.unwrap();
    assert_eq!(sales(&client(&addr, "shop", "x").await.unwrap()).await, [1]);
    kept.shutdown().await;
}
