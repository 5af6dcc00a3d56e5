//! What MariaDB's copies have, and who gets into them.

pub(crate) mod hostile;

use std::{collections::VecDeque, fs, path::Path, time::Duration};

use flynn_appliance::{
    Databases as _, Datastore, Link, Mariadb, MariadbDatabases, Stop, cluster::Writes,
};
use flynn_discovery::{InstanceId, http::Secret};
use mysql_async::{Conn, OptsBuilder, Row, prelude::Queryable as _};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::{
    client::Kind,
    hosts::SECRET,
    postgres::{directory, disks::SmallDisk, peer},
};

const DEADLINE: Duration = Duration::from_secs(60);

/// A primary with its sync, each as a member would have it.
struct Pair {
    primary: Mariadb,
    sync: Mariadb,
    dir: tempfile::TempDir,
}

impl Pair {
    async fn start(subnet: u8) -> Self {
        let dir = directory();
        let server = |host: u8| server(&dir.path().join(host.to_string()), subnet, host);
        let (primary, sync) = (server(1), server(2));
        primary.create().await.unwrap();
        primary.lead(&Writes::Alone).await.unwrap();
        Kind::Mariadb.create(&address(&primary)).await.unwrap();
        sync.copy(&peer(&primary), false).await.unwrap();
        sync.follow(&peer(&primary), true).await.unwrap();
        let writes = Writes::With(sync.id().clone());
        primary.lead(&writes).await.unwrap();
        until("the sync is attached", || async {
            sync.link().await.unwrap() == Link::Follows { is_attached: true }
        })
        .await;
        Self { primary, sync, dir }
    }
}

/// As when a copy has outlived a lease, in a cluster that began from a backup.
#[tokio::test]
async fn a_server_that_was_just_copied_is_not_copied_again_although_it_has_no_position() {
    let dir = directory();
    let server = |host: u8| server(&dir.path().join(host.to_string()), 250, host);
    let (primary, copy) = (server(1), server(2));
    primary.create().await.unwrap();
    primary.lead(&Writes::Refused).await.unwrap();
    copy.copy(&peer(&primary), false).await.unwrap();
    let mark = dir.path().join("2/data/mark");
    fs::write(&mark, "").unwrap();
    copy.copy(&peer(&primary), false).await.unwrap();
    assert!(mark.exists());
    for server in [copy, primary] {
        server.stop(Stop::AtOnce).await.unwrap();
    }
}

fn server(dir: &Path, subnet: u8, host: u8) -> Mariadb {
    let process = u8::try_from(std::process::id() % 200).unwrap() + 20;
    let addr = ([127, process, subnet, host], 3306).into();
    Mariadb::new(dir, addr, Secret::new(SECRET)).unwrap()
}

fn address(server: &Mariadb) -> String {
    server.addr().ip().to_string()
}

async fn until<F>(what: &str, is_so: impl Fn() -> F + Send + Sync)
where
    F: Future<Output = bool> + Send,
{
    let wait = async {
        while !is_so().await {
            sleep(Duration::from_millis(5)).await;
        }
    };
    let waited = timeout(DEADLINE, wait).await;
    waited.unwrap_or_else(|_| panic!("waited until {what}"));
}

async fn log_in(server: &Mariadb, user: &str, password: Option<&str>) -> mysql_async::Result<Conn> {
    log_in_at(&address(server), user, password).await
}

pub(crate) async fn log_in_at(
    host: &str,
    user: &str,
    password: Option<&str>,
) -> mysql_async::Result<Conn> {
    let options = OptsBuilder::default()
        .ip_or_hostname(host)
        .user(Some(user))
        .pass(password)
        .prefer_socket(false);
    let mut client = Conn::new(options).await?;
    client.query_drop("DO 0").await?;
    Ok(client)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_primary_of_mariadb_lets_apps_in_and_nobody_is_root() {
    let pair = Pair::start(91).await;
    for server in [&pair.primary, &pair.sync] {
        assert!(log_in(server, "root", None).await.is_err(), "root gets in");
    }
    let mut shop = Kind::Mariadb.connect(&address(&pair.primary)).await;
    shop.as_mut().unwrap().write(1).await.unwrap();
    let on_copy = Kind::Mariadb.connect(&address(&pair.sync)).await;
    let numbers = match on_copy {
        Some(mut client) => client.numbers().await,
        None => None,
    };
    assert_eq!(numbers, None, "an app gets into a copy");
    pair.primary.stop(Stop::AtOnce).await.unwrap();
    pair.sync.lead(&Writes::Alone).await.unwrap();
    let mut shop = Kind::Mariadb.connect(&address(&pair.sync)).await.unwrap();
    assert!(shop.numbers().await.unwrap().contains(&1));
}

#[tokio::test(flavor = "multi_thread")]
async fn mariadb_answers_its_member_while_strangers_hold_all_connections() {
    let dir = directory();
    let server = server(dir.path(), 71, 1);
    server.create().await.unwrap();
    server.lead(&Writes::Alone).await.unwrap();
    server.link().await.unwrap();
    let mut admin = log_in(&server, "flynn", Some(SECRET)).await.unwrap();
    let few = "SET GLOBAL max_connections=10, connect_timeout=60";
    admin.query_drop(few).await.unwrap();
    let mut strangers = Vec::new();
    for _ in 0..20 {
        let stranger = TcpStream::connect(server.addr()).await.unwrap();
        stranger.readable().await.unwrap();
        strangers.push(stranger);
    }
    assert!(log_in(&server, "flynn", Some(SECRET)).await.is_err());
    let link = timeout(Duration::from_secs(20), server.link()).await;
    link.expect("it answers").unwrap();
}

/// Waits until a session on the server has a state like this.
async fn until_session(server: &Mariadb, state: &str) {
    let query = format!("SELECT 1 FROM information_schema.processlist WHERE state LIKE '{state}'");
    until(state, || async {
        let Ok(mut all) = log_in(server, "flynn", Some(SECRET)).await else {
            return false;
        };
        matches!(all.query_first::<u8, _>(&query).await, Ok(Some(_)))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_app_and_no_stranger_keeps_mariadb_from_choosing_a_sync() {
    let dir = directory();
    let primary = server(dir.path(), 72, 1);
    let lead = async |writes| {
        let led = timeout(DEADLINE, primary.lead(&writes)).await;
        led.expect("it is not held up").unwrap();
    };
    let password = "the password of the shop";
    let shop = async || log_in(&primary, "shop", Some(password)).await.unwrap();
    primary.create().await.unwrap();
    lead(Writes::Alone).await;
    Kind::Mariadb.create(&address(&primary)).await.unwrap();

    let mut locking = shop().await;
    let lock = "LOCK TABLES shop.sales WRITE";
    locking.query_drop(lock).await.unwrap();
    lead(Writes::Refused).await;

    // It holds the grant tables while it waits for a sync.
    let mut writing = shop().await;
    let (written, ()) = tokio::join!(
        writing.query_drop(format!("SET PASSWORD = PASSWORD('{password}')")),
        async {
            until_session(&primary, "%semi-sync ACK%").await;
            lead(Writes::With(InstanceId::parse("sync").unwrap())).await;
        }
    );
    assert!(written.is_err(), "no sync has acknowledged it");

    // Each claims to be the sync, asks for another way to log in, and then says nothing.
    let flags = 0x0008_8201_u32.to_le_bytes();
    let claim = [&flags[..], &[0; 28], b"sync\0\0other\0"].concat();
    let packet = [&[u8::try_from(claim.len()).unwrap(), 0, 0, 1], &claim[..]].concat();
    let strangers = async {
        let mut open = VecDeque::new();
        loop {
            let mut stranger = TcpStream::connect(primary.addr()).await.unwrap();
            _ = stranger.read(&mut [0; 256]).await;
            _ = stranger.write_all(&packet).await;
            _ = stranger.read(&mut [0; 256]).await;
            open.push_front(stranger);
            open.truncate(50);
        }
    };
    tokio::select! {
        () = lead(Writes::Refused) => {}
        () = strangers => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_that_waits_for_a_sync_does_not_stop_the_copy_that_becomes_it() {
    let dir = directory();
    let [primary, copy] = [1, 2].map(|it| server(&dir.path().join(it.to_string()), 207, it));
    primary.create().await.unwrap();
    primary.lead(&Writes::Alone).await.unwrap();
    Kind::Mariadb.create(&address(&primary)).await.unwrap();
    primary.lead(&Writes::Refused).await.unwrap();
    let shop = log_in(&primary, "shop", Some("the password of the shop"));
    let mut shop = shop.await.unwrap();
    let copied = async {
        until_session(&primary, "%semi-sync ACK%").await;
        copy.copy(&peer(&primary), true).await.unwrap();
    };
    let migrated = shop.query_drop("ALTER TABLE shop.sales ADD note text");
    let both = timeout(DEADLINE, futures::future::join(migrated, copied));
    let (migrated, ()) = both.await.expect("the copy is made");
    assert!(migrated.is_err(), "no sync has acknowledged it");
    let mut reader = log_in(&copy, "flynn", Some(SECRET)).await.unwrap();
    let read = reader.query_drop("SELECT note FROM shop.sales");
    read.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_of_mariadb_that_is_stopped_while_it_changes_its_sync_acknowledges_nothing() {
    let dir = directory();
    let primary = server(dir.path(), 74, 1);
    primary.create().await.unwrap();
    primary.lead(&Writes::Alone).await.unwrap();
    Kind::Mariadb.create(&address(&primary)).await.unwrap();
    primary.lead(&Writes::Refused).await.unwrap();
    let shop = log_in(&primary, "shop", Some("the password of the shop"));
    let mut shop = shop.await.unwrap();
    let stop = async {
        until_session(&primary, "%semi-sync ACK%").await;
        let writes = Writes::With(InstanceId::parse("sync").unwrap());
        tokio::select! {
            _ = primary.lead(&writes) => {}
            () = until_session(&primary, "%table level lock") => {}
        }
        primary.stop(Stop::Cleanly).await.unwrap();
    };
    let (written, ()) = tokio::join!(shop.query_drop("SET PASSWORD = PASSWORD('new')"), stop);
    assert!(written.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_the_password_that_finds_no_sync_leaves_the_old_one_working() {
    let dir = directory();
    let primary = server(dir.path(), 210, 1);
    primary.create().await.unwrap();
    primary.lead(&Writes::Alone).await.unwrap();
    Kind::Mariadb.create(&address(&primary)).await.unwrap();
    primary.lead(&Writes::Refused).await.unwrap();
    let databases = MariadbDatabases::new(Secret::new(SECRET));
    let (addr, new) = (primary.addr().to_string(), Secret::new("new"));
    tokio::select! {
        changed = databases.set_password(&addr, "shop", &new) => panic!("{changed:?}"),
        () = until_session(&primary, "%semi-sync ACK%") => {}
    }
    primary.lead(&Writes::Alone).await.unwrap();
    let shop = log_in(&primary, "shop", Some("the password of the shop"));
    shop.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_primary_of_mariadb_keeps_its_data_until_its_successor_has_applied_them() {
    let pair = Pair::start(73).await;
    let mut busy = log_in(&pair.sync, "flynn", Some(SECRET)).await.unwrap();
    busy.query_drop("STOP SLAVE SQL_THREAD").await.unwrap();
    let mut shop = Kind::Mariadb.connect(&address(&pair.primary)).await;
    shop.as_mut().unwrap().write(1).await.unwrap();
    pair.primary.stop(Stop::AtOnce).await.unwrap();
    let mark = pair.dir.path().join("1/data/mark");
    fs::write(&mark, "").unwrap();

    let successor = peer(&pair.sync);
    let early = timeout(Duration::from_secs(5), pair.primary.copy(&successor, false)).await;
    assert!(early.is_err(), "it does not wait");
    busy.query_drop("START SLAVE SQL_THREAD").await.unwrap();
    pair.sync.lead(&Writes::Alone).await.unwrap();
    assert!(mark.exists(), "its data were deleted");
}

/// The first copy is made before any write, and then follows a later copy, whose log lacks the first writes.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_mariadb_skips_no_write_that_its_upstream_has_only_from_a_dump() {
    let dir = directory();
    let [primary, early, late] =
        [1, 2, 3].map(|host| server(&dir.path().join(host.to_string()), 69, host));
    primary.create().await.unwrap();
    primary.lead(&Writes::Alone).await.unwrap();
    early.copy(&peer(&primary), false).await.unwrap();
    let mut admin = log_in(&primary, "flynn", Some(SECRET)).await.unwrap();
    admin.query_drop("CREATE DATABASE db1").await.unwrap();
    late.copy(&peer(&primary), false).await.unwrap();
    late.follow(&peer(&primary), false).await.unwrap();
    early.follow(&peer(&late), false).await.unwrap();
    admin.query_drop("CREATE DATABASE db2").await.unwrap();
    until("the early copy is refused", || async {
        let mut admin = log_in(&early, "flynn", Some(SECRET)).await.unwrap();
        let names: Vec<String> = admin.query("SHOW DATABASES LIKE 'db_'").await.unwrap();
        assert_ne!(names, ["db2"]);
        let status: Option<Row> = admin.query_first("SHOW SLAVE STATUS").await.unwrap();
        status.unwrap().get("Last_IO_Errno") == Some(1236)
    })
    .await;
    let detached = Link::Follows { is_attached: false };
    assert_eq!(early.link().await.unwrap(), detached);

    early.copy(&peer(&primary), false).await.unwrap();
    let mut admin = log_in(&early, "flynn", Some(SECRET)).await.unwrap();
    let names: Vec<String> = admin.query("SHOW DATABASES LIKE 'db_'").await.unwrap();
    assert_eq!(names, ["db1", "db2"], "it is copied anew");
}

#[tokio::test]
async fn only_a_copy_of_mariadb_refuses_a_secret_that_is_too_long_for_its_login() {
    let (dir, addr) = (tempfile::tempdir().unwrap(), ([127, 0, 0, 1], 1).into());
    let server = Mariadb::new(dir.path(), addr, Secret::new("x".repeat(97))).unwrap();
    let error = server.copy(&peer(&server), false).await.unwrap_err();
    assert!(error.to_string().contains("at most 96 bytes"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_copy_of_mariadb_waits_for_an_upstream_that_is_behind_it() {
    let pair = Pair::start(182).await;
    let mut shop = Kind::Mariadb.connect(&address(&pair.primary)).await;
    let mut busy = log_in(&pair.sync, "flynn", Some(SECRET)).await.unwrap();
    shop.as_mut().unwrap().write(1).await.unwrap();
    busy.query_drop("LOCK TABLES shop.sales READ")
        .await
        .unwrap();
    shop.as_mut().unwrap().write(2).await.unwrap();
    let (new, upstream) = (server(&pair.dir.path().join("3"), 182, 3), peer(&pair.sync));
    new.copy(&peer(&pair.primary), false).await.unwrap();
    let (followed, ()) = tokio::join!(new.follow(&upstream, false), async {
        sleep(Duration::from_secs(2)).await;
        busy.query_drop("UNLOCK TABLES").await.unwrap();
    });
    followed.unwrap();
    until("it is attached", || async {
        new.link().await.unwrap() == Link::Follows { is_attached: true }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_mariadb_that_still_applies_writes_goes_on_behind_them() {
    let pair = Pair::start(68).await;
    let primary = peer(&pair.primary);
    let mut shop = Kind::Mariadb.connect(&address(&pair.primary)).await;
    let mut busy = log_in(&pair.sync, "flynn", Some(SECRET)).await.unwrap();
    busy.query_drop("LOCK TABLES shop.sales READ")
        .await
        .unwrap();
    shop.as_mut().unwrap().write(1).await.unwrap();
    let (copied, ()) = tokio::join!(pair.sync.copy(&primary, false), async {
        until_session(&pair.sync, "%MASTER_GTID_WAIT%").await;
        busy.query_drop("UNLOCK TABLES").await.unwrap();
    });
    copied.unwrap();
    let is_at_end = busy.query_first("SELECT @@gtid_slave_pos = @@gtid_binlog_pos");
    assert_eq!(is_at_end.await.unwrap(), Some(true));
}

/// The member gives up following when the primary dies: it is to lead instead.
#[tokio::test(flavor = "multi_thread")]
async fn a_sync_of_mariadb_that_is_interrupted_while_it_starts_still_has_all_that_it_received() {
    let pair = Pair::start(92).await;
    let mut busy = log_in(&pair.sync, "flynn", Some(SECRET)).await.unwrap();
    busy.query_drop("FLUSH TABLES WITH READ LOCK")
        .await
        .unwrap();
    let mut shop = Kind::Mariadb.connect(&address(&pair.primary)).await;
    for number in 1..=500 {
        shop.as_mut().unwrap().write(number).await.unwrap();
    }
    pair.sync.stop(Stop::AtOnce).await.unwrap();

    let primary = peer(&pair.primary);
    tokio::select! {
        biased;
        () = until("the sync's server answers", || async {
            TcpStream::connect(pair.sync.addr()).await.is_ok()
        }) => {}
        _ = pair.sync.follow(&primary, true) => {}
    }
    pair.primary.stop(Stop::AtOnce).await.unwrap();
    until("the sync leads", || async {
        pair.sync.lead(&Writes::Alone).await.is_ok()
    })
    .await;
    let mut shop = Kind::Mariadb.connect(&address(&pair.sync)).await.unwrap();
    assert_eq!(shop.numbers().await.unwrap().len(), 500);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_mariadb_whose_relay_log_has_filled_its_disk_joins_again() {
    let dir = directory();
    let Some(disk) = SmallDisk::mount(dir.path().join("2"), "size=250m") else {
        return;
    };
    let [primary, copy] = [1, 2].map(|it| server(&dir.path().join(it.to_string()), 252, it));
    primary.create().await.unwrap();
    primary.lead(&Writes::Alone).await.unwrap();
    Kind::Mariadb.create(&address(&primary)).await.unwrap();
    let mut app = log_in(&primary, "flynn", Some(SECRET)).await.unwrap();
    let table = "CREATE TABLE shop.page (n int PRIMARY KEY, body longtext); INSERT INTO shop.page VALUES (0, '')";
    app.query_drop(table).await.unwrap();
    copy.copy(&peer(&primary), false).await.unwrap();
    copy.follow(&peer(&primary), false).await.unwrap();
    let mut busy = log_in(&copy, "flynn", Some(SECRET)).await.unwrap();
    busy.query_drop("STOP SLAVE SQL_THREAD").await.unwrap();
    let change = "UPDATE shop.page SET n = n + 1, body = repeat(n % 10, 1000000)";
    let other = dir.path().join("2/other");
    fs::write(&other, vec![1; 16 << 20]).unwrap();
    while !copy.is_full() {
        app.query_drop(change).await.unwrap();
    }
    copy.stop(Stop::AtOnce).await.unwrap();
    // There is room to start, but not to apply the log.
    fs::remove_file(other).unwrap();

    for is_sync in [true, false] {
        let followed = timeout(DEADLINE, copy.follow(&peer(&primary), is_sync)).await;
        followed.expect("the attempt ends").unwrap_err();
    }
    let joined = timeout(DEADLINE, copy.copy(&peer(&primary), false)).await;
    joined.expect("the join ends").unwrap();
    assert!(!copy.is_full());
    // The server has its limit now. Applied changes go into the binary log, for which this disk would be too small.
    disk.resize("1g");
    copy.follow(&peer(&primary), false).await.unwrap();
    // The same backlog must not fill the disk again, and the copy must get past that limit.
    let mut reader = log_in(&copy, "flynn", Some(SECRET)).await.unwrap();
    let limit = reader.query_first::<u64, _>("SELECT @@relay_log_space_limit");
    let limit = limit.await.unwrap().unwrap();
    assert!((1..40 << 20).contains(&limit), "{limit}");
    let last = app.query_first::<u32, _>("SELECT n FROM shop.page");
    let last = last.await.unwrap();
    until("the copy applies the changes", || async {
        let mut reader = log_in(&copy, "flynn", Some(SECRET)).await.unwrap();
        let applied = reader.query_first::<u32, _>("SELECT n FROM shop.page");
        applied.await.unwrap() == last
    })
    .await;
}

/// The server deletes a relay log that it has applied, and notes the next one without a sync.
#[tokio::test(flavor = "multi_thread")]
async fn a_sync_of_mariadb_takes_over_after_a_power_cut_has_lost_its_place_in_the_relay_log() {
    let pair = Pair::start(251).await;
    let place = pair.dir.path().join("2/data/relay-log.info");
    let old = fs::read_to_string(&place).unwrap();
    let old_log = old.lines().find_map(|it| it.strip_prefix("./"));
    let old_log = place.with_file_name(old_log.unwrap());
    let mut sync = log_in(&pair.sync, "flynn", Some(SECRET)).await.unwrap();
    let mut shop = Kind::Mariadb.connect(&address(&pair.primary)).await;
    let mut written = 0;
    while old_log.exists() {
        assert!(written < 1000, "the relay log is never deleted");
        sync.query_drop("FLUSH LOCAL RELAY LOGS").await.unwrap();
        written += 1;
        shop.as_mut().unwrap().write(written).await.unwrap();
    }
    sync.query_drop("STOP SLAVE SQL_THREAD").await.unwrap();
    shop.as_mut().unwrap().write(written + 1).await.unwrap();
    pair.sync.stop(Stop::AtOnce).await.unwrap();
    pair.primary.stop(Stop::AtOnce).await.unwrap();
    fs::write(place, old).unwrap();

    pair.sync.lead(&Writes::Alone).await.unwrap();
    let mut shop = Kind::Mariadb.connect(&address(&pair.sync)).await.unwrap();
    assert_eq!(shop.numbers().await.unwrap(), (1..=written + 1).collect());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sync_of_mariadb_drops_a_transaction_that_it_received_in_part() {
    /// The kind of an event in a log.
    const COMMIT: u8 = 16;
    // The log ends before the commit, or inside it.
    for (subnet, missing) in [(99, 31), (96, 10)] {
        let pair = Pair::start(subnet).await;
        let mut busy = log_in(&pair.sync, "flynn", Some(SECRET)).await.unwrap();
        busy.query_drop("STOP SLAVE SQL_THREAD").await.unwrap();
        let mut shop = Kind::Mariadb.connect(&address(&pair.primary)).await;
        for number in 1..=3 {
            shop.as_mut().unwrap().write(number).await.unwrap();
        }
        pair.sync.stop(Stop::AtOnce).await.unwrap();
        pair.primary.stop(Stop::AtOnce).await.unwrap();
        let data = pair.dir.path().join("2/data");
        let logs = fs::read_to_string(data.join("relay.index")).unwrap();
        let last = data.join(logs.lines().last().unwrap());
        let log = fs::read(&last).unwrap();
        // The primary's own first statement may come after the commits.
        let (mut end, mut committed) = (4, 0);
        while let Some(&[_, _, _, _, kind, _, _, _, _, a, b, c, d]) = log.get(end..end + 13) {
            end += u32::from_le_bytes([a, b, c, d]) as usize;
            if kind == COMMIT {
                committed = end;
            }
        }
        fs::write(last, &log[..committed - missing]).unwrap();

        pair.sync.lead(&Writes::Alone).await.unwrap();
        let mut shop = Kind::Mariadb.connect(&address(&pair.sync)).await.unwrap();
        assert_eq!(shop.numbers().await.unwrap(), [1, 2].into());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sync_of_mariadb_that_cannot_apply_a_write_is_stalled_until_it_is_copied_anew() {
    let pair = Pair::start(89).await;
    let shop = log_in(&pair.primary, "shop", Some("the password of the shop"));
    let mut shop = shop.await.unwrap();
    // The copy computes another value for the row, and then does not find the row.
    let stall = "USE shop; CREATE TABLE t (n int); INSERT INTO t VALUES (1); \
                 ALTER TABLE t ADD u char(36) DEFAULT UUID(); DELETE FROM t";
    shop.query_drop(stall).await.unwrap();
    until("the sync is stalled", || async {
        pair.sync.link().await.unwrap() == Link::Stalled
    })
    .await;

    let primary = peer(&pair.primary);
    pair.sync.copy(&primary, false).await.unwrap();
    pair.sync.follow(&primary, true).await.unwrap();
    until("the sync is attached", || async {
        pair.sync.link().await.unwrap() == Link::Follows { is_attached: true }
    })
    .await;
}

/// The founder may die while another member copies the backup that the cluster began with.
#[tokio::test(flavor = "multi_thread")]
async fn no_cluster_of_mariadb_begins_with_an_unfinished_copy() {
    let dir = directory();
    let founder = server(&dir.path().join("1"), 88, 1);
    founder.create().await.unwrap();
    founder.lead(&Writes::Alone).await.unwrap();
    Kind::Mariadb.create(&address(&founder)).await.unwrap();
    fs::write(dir.path().join("1/unfinished"), "").unwrap();

    founder.create().await.unwrap();
    founder.lead(&Writes::Alone).await.unwrap();
    let mut all = log_in(&founder, "flynn", Some(SECRET)).await.unwrap();
    let left: Vec<String> = all.query("SHOW DATABASES LIKE 'shop'").await.unwrap();
    assert!(left.is_empty(), "{left:?}");
}

/// An app may do all this, and must not keep others from having copies.
#[tokio::test(flavor = "multi_thread")]
async fn mariadb_is_copied_with_a_broken_view_a_large_row_and_odd_tables() {
    let pair = Pair::start(93).await;
    let mut shop = log_in(&pair.primary, "shop", Some("the password of the shop"))
        .await
        .unwrap();
    for statement in [
        "CREATE TABLE shop.gone (number int)",
        "CREATE VIEW shop.broken AS SELECT number FROM shop.gone",
        "DROP TABLE shop.gone",
        "CREATE TABLE shop.discarded (number int)",
        "ALTER TABLE shop.discarded DISCARD TABLESPACE",
        "CREATE TABLE shop.large (text longtext)",
        // Each of them is two characters in a dump.
        "INSERT INTO shop.large VALUES (REPEAT('\\'', 14000000))",
    ] {
        shop.query_drop(statement).await.unwrap();
    }
    // An earlier release allowed such tables. InnoDB refuses the key.
    let earlier = "SET sql_log_bin=0, enforce_storage_engine=NULL, max_heap_table_size=64000000; USE shop; \
                   CREATE TABLE numbered (a int, b int AUTO_INCREMENT, PRIMARY KEY (a, b)) ENGINE=MyISAM; \
                   CREATE TABLE merged (a int NOT NULL, b int NOT NULL) ENGINE=MERGE UNION=(numbered); \
                   CREATE TABLE heap (c char(255)) ENGINE=MEMORY; INSERT INTO heap SELECT 'x' FROM seq_1_to_30000";
    let mut all = log_in(&pair.primary, "flynn", Some(SECRET)).await.unwrap();
    all.query_drop(earlier).await.unwrap();
    let primary = peer(&pair.primary);
    pair.sync.copy(&primary, true).await.unwrap();
    pair.sync.follow(&primary, true).await.unwrap();
    let elsewhere = pair.dir.path().join("1/tmp");
    for statement in [
        "DROP VIEW shop.broken",
        "CREATE TABLE shop.fixed (n int) ENGINE=MyISAM ROW_FORMAT=FIXED",
        "CREATE TABLE shop.volatile (n int) ENGINE=MEMORY",
        &format!(
            "CREATE TABLE shop.elsewhere (n int) DATA DIRECTORY='{}'",
            elsewhere.display()
        ),
        "SET innodb_strict_mode=OFF; CREATE TABLE shop.lax (n int) KEY_BLOCK_SIZE=3",
    ] {
        shop.query_drop(statement).await.unwrap();
    }
    shop.query_drop("INSERT INTO shop.sales VALUES (7)")
        .await
        .unwrap();
    pair.primary.stop(Stop::AtOnce).await.unwrap();
    pair.sync.lead(&Writes::Alone).await.unwrap();
    let mut shop = Kind::Mariadb.connect(&address(&pair.sync)).await.unwrap();
    assert!(shop.numbers().await.unwrap().contains(&7));
    let mut all = log_in(&pair.sync, "flynn", Some(SECRET)).await.unwrap();
    let others = "SELECT table_name FROM information_schema.tables \
                  WHERE table_schema = 'shop' AND engine <> 'InnoDB' ORDER BY 1";
    let others: Vec<String> = all.query(others).await.unwrap();
    assert_eq!(others, ["heap", "merged", "numbered"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tables_of_an_earlier_major_version_are_upgraded_when_the_server_starts() {
    let pair = Pair::start(97).await;
    let loot = pair.dir.path().join("2/tmp/loot");
    hostile::attack(&address(&pair.primary), &loot).await;
    until("the sync has it all", || async {
        let mut all = log_in(&pair.sync, "flynn", Some(SECRET)).await.unwrap();
        all.query_drop("SHOW CREATE TRIGGER shop.u").await.is_ok()
    })
    .await;
    let mut all = log_in(&pair.sync, "flynn", Some(SECRET)).await.unwrap();
    // Only one version is installed, so the data are made to look like an earlier one's.
    let older = "SET sql_log_bin=0; DROP TABLE mysql.column_stats; \
                 CREATE TABLE shop.gone (n int); CREATE VIEW shop.broken AS SELECT n FROM shop.gone; DROP TABLE shop.gone";
    all.query_drop(older).await.unwrap();
    pair.sync.stop(Stop::Cleanly).await.unwrap();
    let data = pair.dir.path().join("2/data");
    let notes = ["mariadb_upgrade_info", "mysql_upgrade_info"].map(|name| data.join(name));
    let note = notes.iter().find(|it| it.exists()).unwrap();
    fs::write(note, "10.8.3-MariaDB").unwrap();

    pair.sync.follow(&peer(&pair.primary), true).await.unwrap();
    let mut all = log_in(&pair.sync, "flynn", Some(SECRET)).await.unwrap();
    let read = all.query_drop("SELECT * FROM mysql.column_stats");
    read.await.unwrap();
    assert!(!fs::read_to_string(note).unwrap().starts_with("10.8."));
    assert!(!loot.exists(), "the upgrade ran the app's function");
    let mut shop = Kind::Mariadb.connect(&address(&pair.primary)).await;
    let write = shop.as_mut().unwrap().write(1);
    timeout(DEADLINE, write).await.unwrap().unwrap();
}
