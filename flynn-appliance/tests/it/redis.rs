//! When Redis takes writes, and what its clients may do.

use std::{
    fs,
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};

use flynn_appliance::{
    Archive, Backups as _, Datastore, Link, Member, Redis, Settings, Status, Stop,
    cluster::{MAX_DETACHED, Peer, Writes},
};
use flynn_discovery::{InstanceId, ServiceName, backend::MemoryBackend, http::Secret};
use flynn_host::blob::FsBlobStore;
use jiff::Timestamp;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

use crate::{
    hosts::SECRET,
    postgres::{DEADLINE, directory, peer, reaches},
};

/// Servers of Redis, as members would have them.
struct Servers {
    dir: tempfile::TempDir,
    subnet: u8,
}

impl Servers {
    fn new(subnet: u8) -> Self {
        let dir = directory();
        Self { dir, subnet }
    }

    async fn server(&self, host: u8) -> Redis {
        let server = self.without_clients(host).await;
        server.with_clients(Secret::new("client"))
    }

    async fn without_clients(&self, host: u8) -> Redis {
        let process = u8::try_from(std::process::id() % 200).unwrap() + 20;
        let addr = ([127, process, self.subnet, host], 6379).into();
        let dir = self.dir.path().join(host.to_string());
        let server = Redis::new(dir, addr, Secret::new(SECRET)).unwrap();
        server.create().await.unwrap();
        server
    }
}

/// What the server answers to a client.
fn ask(server: &Redis, args: &[&str]) -> String {
    let host = server.addr().ip().to_string();
    let mut client = Command::new("redis-cli");
    client.args(["-h", &host]).args(args).stdin(Stdio::null());
    let answer = client.env("REDISCLI_AUTH", "client").output().unwrap();
    String::from_utf8(answer.stdout).unwrap().trim().to_owned()
}

/// Asks the server how it is linked, as a member does, until that is so.
async fn until(what: &str, server: &Redis, is_so: impl Fn(Link) -> bool + Send + Sync) {
    let wait = async {
        while !is_so(server.link().await.unwrap()) {
            sleep(Duration::from_millis(50)).await;
        }
    };
    let waited = timeout(Duration::from_secs(60), wait).await;
    waited.unwrap_or_else(|_| panic!("waited until {what}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_takes_writes_only_while_its_sync_has_what_was_written() {
    let servers = Servers::new(94);
    let (primary, sync) = (servers.server(1).await, servers.server(2).await);
    let absent = InstanceId::parse("absent").unwrap();
    primary.lead(&Writes::With(absent)).await.unwrap();
    sync.follow(&peer(&primary), true).await.unwrap();
    until("the copy is attached", &sync, |link| {
        link == Link::Follows { is_attached: true }
    })
    .await;
    until("the primary has a copy", &primary, |link| match link {
        Link::Leads { followers, .. } => followers.contains_key(sync.id()),
        _ => false,
    })
    .await;
    // It is not the one that takes over.
    assert!(ask(&primary, &["set", "a", "b"]).contains("NOREPLICAS"));

    let writes = Writes::With(sync.id().clone());
    primary.lead(&writes).await.unwrap();
    until("the primary takes writes", &primary, |_| {
        ask(&primary, &["set", "a", "b"]) == "OK"
    })
    .await;
}

/// A sync that has the key `a`, and whose primary is stopped.
async fn orphan(servers: &Servers) -> (Redis, Redis) {
    let (primary, sync) = (servers.server(1).await, servers.server(2).await);
    primary.lead(&Writes::Alone).await.unwrap();
    assert_eq!(ask(&primary, &["set", "a", "b"]), "OK");
    sync.follow(&peer(&primary), true).await.unwrap();
    until("the copy is attached", &sync, |link| {
        link == Link::Follows { is_attached: true }
    })
    .await;
    primary.stop(Stop::AtOnce).await.unwrap();
    (primary, sync)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sync_of_redis_is_not_attached_until_its_second_copy_is_on_disk() {
    let servers = Servers::new(67);
    let (primary, sync) = orphan(&servers).await;
    let login = ["--user", "flynn", "--pass", SECRET];
    let ask_sync = |args: &[&str]| ask(&sync, &[&login, args].concat());
    let slow = ["config", "set", "rdb-key-save-delay", "60000000"];
    assert_eq!(ask_sync(&slow), "OK");
    primary.lead(&Writes::Alone).await.unwrap();
    until("the copy has arrived", &primary, |_| {
        ask_sync(&["info"]).contains("aof_rewrite_in_progress:1")
    })
    .await;
    assert_eq!(sync.link().await.unwrap(), Link::Copying);
    sync.stop(Stop::AtOnce).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sync_of_redis_that_cannot_read_a_newer_primary_leads_with_what_it_had() {
    let servers = Servers::new(85);
    let (primary, sync) = orphan(&servers).await;
    let newer = TcpListener::bind(primary.addr()).await.unwrap();
    let mut copy = timeout(DEADLINE, newer.accept()).await.unwrap().unwrap().0;
    // The answers to PING, AUTH, three REPLCONF and PSYNC.
    let history = "0".repeat(40);
    let answers = format!(
        "+PONG\r\n{}+FULLRESYNC {history} 0\r\n",
        "+OK\r\n".repeat(4)
    );
    copy.write_all(answers.as_bytes()).await.unwrap();
    copy.write_all(b"$9\r\nREDIS0099").await.unwrap();
    // It hangs up when it has deleted its keys and failed to load ours.
    _ = timeout(DEADLINE, copy.read_to_end(&mut Vec::new())).await;
    drop(newer);

    let as_copy = ask(&sync, &["get", "a"]);
    sync.lead(&Writes::Alone).await.unwrap();
    assert_eq!(ask(&sync, &["get", "a"]), "b");
    assert!(as_copy.contains("MASTERDOWN"), "{as_copy}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_whose_log_was_deleted_leads_only_after_a_new_copy() {
    let servers = Servers::new(79);
    let (primary, sync) = orphan(&servers).await;
    sync.stop(Stop::Cleanly).await.unwrap();
    let (data, away) = (
        servers.dir.path().join("2/data"),
        servers.dir.path().join("away"),
    );
    fs::rename(&data, &away).unwrap();
    let error = flynn_discovery::one_line(&sync.stand_by().await.unwrap_err());
    assert!(error.contains("were deleted"), "{error}");
    fs::rename(&away, &data).unwrap();
    fs::remove_file(data.join("appendonlydir/appendonly.aof.manifest")).unwrap();
    // As Redis leaves it when it is killed while it rewrites its log.
    fs::write(data.join("temp-rewriteaof-1.aof"), "").unwrap();
    sync.stand_by().await.unwrap_err();
    // A sync that runs would take over without standing by.
    sync.follow(&peer(&primary), true).await.unwrap_err();
    sync.lead(&Writes::Alone).await.unwrap_err();

    primary.lead(&Writes::Alone).await.unwrap();
    sync.copy(&peer(&primary), false).await.unwrap();
    sync.follow(&peer(&primary), false).await.unwrap();
    until("the copy is attached", &sync, |link| {
        link == Link::Follows { is_attached: true }
    })
    .await;
    sync.stop(Stop::AtOnce).await.unwrap();
    sync.stand_by().await.unwrap();
    sync.lead(&Writes::Alone).await.unwrap();
    assert_eq!(ask(&sync, &["get", "a"]), "b");
}

/// ext4 can store the new size of a file before its data.
#[tokio::test(flavor = "multi_thread")]
async fn redis_starts_with_a_log_that_a_power_cut_has_ended_with_zeros() {
    let servers = Servers::new(209);
    let server = servers.server(1).await;
    server.lead(&Writes::Alone).await.unwrap();
    assert_eq!(ask(&server, &["set", "a", "b"]), "OK");
    let log = servers.dir.path();
    let log = log.join("1/data/appendonlydir/appendonly.aof.1.incr.aof");
    for (half_a_command, zeros) in [("", 900), ("*3\r\n$3\r\nse", 10_000)] {
        server.stop(Stop::Cleanly).await.unwrap();
        let torn = fs::read_to_string(&log).unwrap() + half_a_command + &"\0".repeat(zeros);
        fs::write(&log, torn).unwrap();
        let snapshot = servers.dir.path().join("1/data/temp-rewriteaof-7.aof");
        fs::write(&snapshot, "half").unwrap();
        server.lead(&Writes::Alone).await.unwrap();
        assert!(!snapshot.exists());
        assert_eq!(ask(&server, &["get", "a"]), "b");
    }
    server.stop(Stop::AtOnce).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_deletes_no_data_while_its_primary_is_away() {
    let servers = Servers::new(82);
    let (primary, sync) = orphan(&servers).await;
    sync.copy(&peer(&primary), true).await.unwrap_err();
    sync.lead(&Writes::Alone).await.unwrap();
    assert_eq!(ask(&sync, &["get", "a"]), "b");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_is_still_loading_has_not_caught_up_with_a_restarted_redis() {
    let servers = Servers::new(81);
    let (primary, _) = orphan(&servers).await;
    primary.lead(&Writes::Refused).await.unwrap();
    let slow = servers.server(3).await;
    let slow = slow.with_setting("key-load-delay", "60000000");
    // The load may begin before the server has answered, and then `follow` waits for it.
    let following = async {
        slow.follow(&peer(&primary), false).await.unwrap();
        std::future::pending::<()>().await;
    };
    let has_data = until("the copy has got the data", &primary, |link| {
        let Link::Leads {
            position,
            followers,
        } = link
        else {
            unreachable!()
        };
        let received = followers.get(slow.id());
        assert!(received < Some(&position), "{received:?}");
        received.is_some()
    });
    tokio::select! {
        () = following => {}
        () = has_data => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_redis_disconnects_its_clients() {
    let servers = Servers::new(84);
    let (_, sync) = orphan(&servers).await;
    let mut client = TcpStream::connect(sync.addr()).await.unwrap();
    client.write_all(b"AUTH client\r\n").await.unwrap();
    client.read_exact(&mut [0; 5]).await.unwrap();
    sync.link().await.unwrap();
    let closed = timeout(Duration::from_secs(20), client.read(&mut [0])).await;
    assert_eq!(closed.unwrap().unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_of_redis_cannot_have_it_connect_elsewhere_or_fork() {
    let servers = Servers::new(95);
    let server = servers.server(1).await;
    server.lead(&Writes::Alone).await.unwrap();
    assert_eq!(ask(&server, &["set", "a", "b"]), "OK");
    assert!(ask(&server, &["client", "list"]).contains("addr="));
    let script = ask(&server, &["script", "load", "return 7"]);
    assert_eq!(ask(&server, &["evalsha", &script, "0"]), "7");
    for command in [
        &["migrate", "127.0.0.1", "1", "a", "0", "9"][..],
        &["replicaof", "127.0.0.1", "1"],
        // Each script would fork the server.
        &["script", "debug", "yes"],
    ] {
        let answer = ask(&server, command);
        assert!(answer.contains("NOPERM"), "{command:?}: {answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_of_redis_copies_keys_of_any_size_and_holds_few_at_a_time() {
    let servers = Servers::new(90);
    let blobs = FsBlobStore::open(servers.dir.path().join("blobs")).await;
    let service = ServiceName::parse("db").unwrap();
    let archive = Archive::new(Arc::new(blobs.unwrap()), &service, Secret::new(SECRET));
    // The spare server has the same settings: it disconnects a client that asks for 12 MB at once.
    let server = servers.server(1).await.with_archive(archive);
    let server = server.with_setting("client-output-buffer-limit", "normal 12mb 0 0");
    let server = server.with_setting("rdbcompression", "no");
    let server = server.with_setting("proto-max-bulk-len", "1mb");
    let server = server.with_setting("client-query-buffer-limit", "1mb");
    server.lead(&Writes::Alone).await.unwrap();
    let fill = "for i = 1, 12 do redis.call('SETRANGE', 'large' .. i, 999999, 'x') end return 'OK'";
    assert_eq!(ask(&server, &["eval", fill, "0"]), "OK");
    // A value and a name that are too large for one request.
    let huge = "for i = 1, 30 do redis.call('RPUSH', 'huge', string.rep('x', 100000)) end \
                return redis.call('SET', string.rep('k', 1200000), 'v')";
    assert_eq!(ask(&server, &["eval", huge, "0"]), "OK");
    let primary = server.addr().to_string();
    server.back_up_now(&primary).await.unwrap();
    let before = Timestamp::now().to_string();
    assert_eq!(ask(&server, &["flushdb"]), "OK");

    server.restore_at(&primary, "db", &before).await.unwrap();
    assert_eq!(ask(&server, &["dbsize"]), "14");
    assert_eq!(ask(&server, &["strlen", "large12"]), "1000000");
    assert_eq!(ask(&server, &["llen", "huge"]), "30");
    // The limit holds again.
    let refused = ask(&server, &["setrange", "a", "2000000", "x"]);
    assert!(refused.contains("maximum allowed size"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_is_backed_up_after_a_client_has_written_the_key_of_the_counter() {
    let servers = Servers::new(86);
    let blobs = FsBlobStore::open(servers.dir.path().join("blobs")).await;
    let service = ServiceName::parse("db").unwrap();
    let archive = Archive::new(Arc::new(blobs.unwrap()), &service, Secret::new(SECRET));
    let server = servers.server(1).await.with_archive(archive);
    server.lead(&Writes::Alone).await.unwrap();
    let primary = server.addr().to_string();
    for value in ["text", "-5"] {
        let set = ["-n", "15", "set", "flynn:backups", value];
        assert_eq!(ask(&server, &set), "OK");
        server.back_up_now(&primary).await.unwrap();
    }
}

/// The founder may die before another member has copied the backup that the cluster began with.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_copied_nothing_begins_with_the_backup() {
    let servers = Servers::new(87);
    let blobs = FsBlobStore::open(servers.dir.path().join("blobs")).await;
    let service = ServiceName::parse("db").unwrap();
    let archive = Archive::new(Arc::new(blobs.unwrap()), &service, Secret::new(SECRET));
    let founder = servers.server(1).await.with_archive(archive.clone());
    founder.lead(&Writes::Alone).await.unwrap();
    assert_eq!(ask(&founder, &["set", "kept", "yes"]), "OK");
    let primary = founder.addr().to_string();
    founder.back_up_now(&primary).await.unwrap();

    let joiner = servers.server(2).await.with_archive(archive);
    joiner.copy(&peer(&founder), true).await.unwrap();
    founder.stop(Stop::AtOnce).await.unwrap();
    joiner.follow(&peer(&founder), false).await.unwrap();
    joiner.create().await.unwrap();
    joiner.lead(&Writes::Alone).await.unwrap();
    assert_eq!(ask(&joiner, &["get", "kept"]), "yes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_loaded_whatever_the_log_is_called() {
    let servers = Servers::new(241);
    let blobs = FsBlobStore::open(servers.dir.path().join("blobs")).await;
    let service = ServiceName::parse("db").unwrap();
    let archive = Archive::new(Arc::new(blobs.unwrap()), &service, Secret::new(SECRET));
    let server = async |number| {
        let server = servers.server(number).await.with_archive(archive.clone());
        server.with_setting("appendfilename", "shop.aof")
    };
    let lost = server(1).await;
    lost.lead(&Writes::Alone).await.unwrap();
    assert_eq!(ask(&lost, &["set", "kept", "yes"]), "OK");
    lost.back_up_now(&lost.addr().to_string()).await.unwrap();
    lost.stop(Stop::AtOnce).await.unwrap();

    let new = server(2).await;
    new.create().await.unwrap();
    new.lead(&Writes::Alone).await.unwrap();
    assert_eq!(ask(&new, &["get", "kept"]), "yes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_redis_gets_a_copy() {
    let (servers, backend) = (Servers::new(89), Arc::new(MemoryBackend::new()));
    let settings = Settings::new(ServiceName::parse("db").unwrap()).with_lease(DEADLINE);
    let start = |settings, server| Member::start(Arc::clone(&backend) as _, settings, server);
    // Each key takes a second to send.
    let primary = servers.server(1).await;
    let primary = Arc::new(primary.with_setting("rdb-key-save-delay", "1000000"));
    primary.lead(&Writes::Alone).await.unwrap();
    for key in 0..MAX_DETACHED.as_secs() + 3 {
        assert_eq!(ask(&primary, &["set", &key.to_string(), "x"]), "OK");
    }
    let first = start(settings.clone().singleton(), primary).unwrap();
    reaches(&first, "a cluster", |status| status.state.is_some()).await;
    let second = start(settings, Arc::new(servers.server(2).await)).unwrap();
    let has_sync = |status: &Status| status.state.as_ref().is_some_and(|it| it.sync.is_some());
    reaches(&second, "a sync", has_sync).await;
    second.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_from_a_new_upstream_gets_its_time() {
    let servers = Servers::new(88);
    let primary = servers.server(1).await;
    let primary = primary.with_setting("rdb-key-save-delay", "30000000");
    primary.lead(&Writes::Alone).await.unwrap();
    assert_eq!(ask(&primary, &["set", "a", "b"]), "OK");
    let copy = servers.server(2).await;
    copy.follow(&peer(&primary), true).await.unwrap();
    until("it copies", &copy, |link| link == Link::Copying).await;

    let detached = Link::Follows { is_attached: false };
    let absent = Peer {
        addr: "127.0.0.1:1".to_owned(),
        ..peer(&primary)
    };
    copy.follow(&absent, true).await.unwrap();
    assert_eq!(copy.link().await.unwrap(), detached);
    copy.follow(&peer(&primary), true).await.unwrap();
    until("it copies again", &copy, |link| link == Link::Copying).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_of_an_interrupted_trial_go_also_on_a_member_that_makes_no_backups() {
    let servers = Servers::new(253);
    let server = Arc::new(backed_up(&servers).await);
    let spare = servers.dir.path().join("1/spare");
    fs::create_dir(&spare).unwrap();
    let settings = Settings::new(ServiceName::parse("db").unwrap());
    let backend = Arc::new(MemoryBackend::new());
    let member = Member::start(backend, settings, Arc::clone(&server) as _).unwrap();
    let gone = async {
        while spare.exists() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        () = server.keep_backups(member.status()) => panic!("the member has ended"),
        gone = timeout(DEADLINE, gone) => gone.unwrap(),
    }
    member.shutdown().await;
}

/// A primary with 5 MB of memory, and a backup that has the key `a`.
async fn backed_up(servers: &Servers) -> Redis {
    let blobs = FsBlobStore::open(servers.dir.path().join("blobs")).await;
    let service = ServiceName::parse("db").unwrap();
    let archive = Archive::new(Arc::new(blobs.unwrap()), &service, Secret::new(SECRET));
    let server = servers.server(1).await.with_archive(archive);
    let server = server.with_setting("maxmemory", "5mb");
    server.lead(&Writes::Alone).await.unwrap();
    assert_eq!(ask(&server, &["set", "a", "b"]), "OK");
    let primary = server.addr().to_string();
    server.back_up_now(&primary).await.unwrap();
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_of_redis_keeps_expiry_databases_and_functions() {
    let servers = Servers::new(78);
    let server = backed_up(&servers).await;
    let primary = server.addr().to_string();
    let (soon, latest) = ("4102444800123", i64::MAX.to_string());
    for (key, time) in [("soon", soon), ("latest", &latest)] {
        assert_eq!(
            ask(&server, &["-n", "3", "set", key, "", "pxat", time]),
            "OK"
        );
    }
    let many = "for i = 1, 3000 do redis.call('SET', i, i) end return 'OK'";
    assert_eq!(ask(&server, &["eval", many, "0"]), "OK");
    let library = "#!lua name=own\nredis.register_function('one', function() return 1 end)";
    assert_eq!(ask(&server, &["function", "load", library]), "own");
    server.back_up_now(&primary).await.unwrap();
    let before = Timestamp::now().to_string();
    assert_eq!(ask(&server, &["flushall"]), "OK");
    assert_eq!(ask(&server, &["function", "flush"]), "OK");

    server.restore_at(&primary, "db", &before).await.unwrap();
    assert_eq!(ask(&server, &["dbsize"]), "3001");
    assert_eq!(ask(&server, &["ttl", "a"]), "-1");
    assert_eq!(ask(&server, &["-n", "3", "pexpiretime", "soon"]), soon);
    assert_eq!(ask(&server, &["-n", "3", "exists", "latest"]), "1");
    assert_eq!(ask(&server, &["fcall", "one", "0"]), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_frees_the_keys_of_a_full_redis_in_the_background() {
    let servers = Servers::new(75);
    let server = backed_up(&servers).await;
    let (primary, before) = (server.addr().to_string(), Timestamp::now().to_string());
    let fill = "for i = 1, 50000 do redis.call('SETRANGE', i, 200, 'x') end return 'OK'";
    assert_eq!(ask(&server, &["eval", fill, "0"]), "OK");
    assert!(ask(&server, &["set", "a", "c"]).contains("OOM"));

    server.restore_at(&primary, "db", &before).await.unwrap();
    assert_eq!(ask(&server, &["keys", "*"]), "a");
    let memory = ask(&server, &["info", "memory"]);
    assert!(!memory.contains("lazyfreed_objects:0"), "{memory}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_of_redis_waits_while_the_primary_refuses_writes() {
    let servers = Servers::new(76);
    let server = backed_up(&servers).await;
    let (primary, before) = (server.addr().to_string(), Timestamp::now().to_string());
    assert_eq!(ask(&server, &["set", "a", "c"]), "OK");
    server.lead(&Writes::Refused).await.unwrap();
    let catch_up = async {
        until("a write of the restore is refused", &server, |_| {
            ask(&server, &["info", "commandstats"]).contains("cmdstat_flushall")
        })
        .await;
        server.lead(&Writes::Alone).await.unwrap();
    };
    let (restored, ()) = tokio::join!(server.restore_at(&primary, "db", &before), catch_up);
    restored.unwrap();
    assert_eq!(ask(&server, &["get", "a"]), "b");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_transfer_of_redis_may_use_the_whole_buffer() {
    let servers = Servers::new(77);
    let server = servers.server(1).await;
    server.lead(&Writes::Alone).await.unwrap();
    let login = ["--user", "flynn", "--pass", SECRET];
    let get = ["config", "get", "client-output-buffer-limit"];
    let limits = ask(&server, &[&login[..], &get[..]].concat());
    assert!(limits.contains(" 268435456 0 0 "), "{limits}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_without_clients_keeps_transactions_over_a_restart_and_lets_no_client_in() {
    let servers = Servers::new(80);
    let server = servers.without_clients(1).await;
    let as_member = |args: &[&str]| {
        let login = ["--user", "flynn", "--pass", SECRET];
        ask(&server, &[&login[..], args].concat())
    };
    server.lead(&Writes::Alone).await.unwrap();
    // The log has the two writes of a script as a transaction.
    let script = "redis.call('INCR', 'a') return redis.call('INCR', 'a')";
    assert_eq!(as_member(&["eval", script, "0"]), "2");
    server.stop(Stop::Cleanly).await.unwrap();
    server.lead(&Writes::Alone).await.unwrap();
    assert_eq!(as_member(&["get", "a"]), "2");
    let refused = ask(&server, &["get", "a"]);
    assert!(refused.contains("NOAUTH"), "{refused}");
}
