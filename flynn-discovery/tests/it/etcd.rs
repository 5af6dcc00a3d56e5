//! `EtcdBackend` against real servers.

use std::{
    path::Path,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use etcd_client::{AlarmAction, AlarmType};
use flynn_discovery::{
    Backend, Error, Secret,
    backend::{
        Condition, EtcdBackend, Key, Prefix, PrefixedBackend, Revision, StoreOptions, WatchEvent,
    },
    conformance::{Harness, Skip},
};
use futures::{StreamExt, future::join_all};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    process::Command,
    sync::OnceCell,
    time::timeout,
};

use crate::server::{Server, own_loopback};

/// Servers that are one cluster.
pub(crate) struct Cluster {
    members: Vec<Option<Server>>,
    addrs: Vec<String>,
}

/// The arguments of a member that is at `peers[member]` for the others.
pub(crate) fn arguments(peers: &[&str], member: usize, client: &str, dir: &Path) -> Vec<String> {
    let all: Vec<_> = peers
        .iter()
        .map(|peer| format!("{peer}=http://{peer}:2380"))
        .collect();
    let (client, peer) = (
        format!("http://{client}:2379"),
        format!("http://{}:2380", peers[member]),
    );
    let args = [
        ("--name", peers[member]),
        ("--data-dir", &dir.join("data").display().to_string()),
        ("--listen-client-urls", &client),
        ("--advertise-client-urls", &client),
        ("--listen-peer-urls", &peer),
        ("--initial-advertise-peer-urls", &peer),
        ("--initial-cluster", &all.join(",")),
    ];
    args.into_iter()
        .flat_map(|(name, value)| [name.to_owned(), value.to_owned()])
        // These tests are not about the disk.
        .chain(["--unsafe-no-fsync".to_owned()])
        .collect()
}

impl Cluster {
    pub(crate) fn start(size: usize) -> std::io::Result<Self> {
        let hosts: Vec<String> = (0..size).map(|_| own_loopback()).collect();
        let peers: Vec<&str> = hosts.iter().map(String::as_str).collect();
        let member = |i: usize| {
            let dir = tempfile::tempdir()?.keep();
            let args = arguments(&peers, i, peers[i], &dir);
            Server::start(&dir, "etcd", &args).map(Some)
        };
        Ok(Self {
            members: (0..size).map(member).collect::<Result<_, _>>()?,
            addrs: hosts.iter().map(|host| format!("{host}:2379")).collect(),
        })
    }

    /// A namespace that nobody else uses.
    pub(crate) async fn fresh(&self) -> Result<Arc<dyn Backend>, Skip> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let skip = |error: Error| Skip::new("etcd", error.to_string());
        let mut connected = EtcdBackend::connect(&self.addrs, StoreOptions::default()).await;
        for _ in 0..3 {
            if connected.is_err() {
                connected = EtcdBackend::connect(&self.addrs, StoreOptions::default()).await;
            }
        }
        let namespace = format!("case-{}/", NEXT.fetch_add(1, Ordering::Relaxed));
        let namespace = Prefix::parse(namespace).map_err(skip)?;
        let etcd = Arc::new(connected.map_err(skip)?);
        Ok(Arc::new(PrefixedBackend::new(etcd, namespace)))
    }
}

/// One server for all cases.
struct Etcd(usize);

#[async_trait]
impl Harness for Etcd {
    async fn fresh(&self) -> Result<Arc<dyn Backend>, Skip> {
        static CLUSTERS: [OnceCell<Result<Cluster, String>>; 2] =
            [const { OnceCell::const_new() }; 2];
        let start = async || Cluster::start(self.0).map_err(|error| error.to_string());
        match CLUSTERS[self.0 / 2].get_or_init(start).await {
            Ok(cluster) => cluster.fresh().await,
            Err(why) => Err(Skip::new("etcd", format!("{why}: install etcd-server"))),
        }
    }
}

mod one_member {
    use super::*;

    flynn_discovery::backend_conformance!(Etcd(1));
}

mod three_members {
    use super::*;

    flynn_discovery::backend_conformance!(Etcd(3));
}

/// Starts an empty etcd that has only the user `root`.
async fn start_with_root(host: &str, dir: &Path, more: &[String]) -> Server {
    let mut args = arguments(&[host], 0, host, dir);
    args.push("--bcrypt-cost=4".to_owned());
    args.extend_from_slice(more);
    let server = Server::start(dir, "etcd", &args).unwrap();
    let addrs = [format!("{host}:2379")];
    connect(&addrs, StoreOptions::default()).await;
    let mut admin = etcd_client::Client::connect(&addrs, None).await.unwrap();
    admin.user_add("root", "password", None).await.unwrap();
    admin.user_grant_role("root", "root").await.unwrap();
    admin.auth_enable().await.unwrap();
    server
}

fn as_root() -> StoreOptions {
    let mut options = StoreOptions::default();
    options.user = Some(("root".to_owned(), Secret::new("password")));
    options
}

/// Connects as soon as the server has started.
async fn connect(addrs: &[String], options: StoreOptions) -> EtcdBackend {
    for _ in 0..3 {
        if let Ok(backend) = EtcdBackend::connect(addrs, options.clone()).await {
            return backend;
        }
    }
    panic!("etcd does not answer");
}

/// A token holds a Raft index, and etcd keeps silent until it has reached that index.
#[tokio::test]
async fn no_client_hangs_or_takes_the_older_data_after_etcd_has_lost_changes() {
    if Etcd(1).fresh().await.is_err() {
        return; // the suite has said so
    }
    let (host, dir) = (own_loopback(), || tempfile::tempdir().unwrap().keep());
    let addrs = [format!("{host}:2379")];
    let server = start_with_root(&host, &dir(), &[]).await;
    let writer = connect(&addrs, as_root()).await;
    let key = Key::parse("key").unwrap();
    for _ in 0..50 {
        writer.put(&key, "1".into(), Condition::Any).await.unwrap();
    }
    let backend = connect(&addrs, as_root()).await;
    drop(server);
    let _server = start_with_root(&host, &dir(), &[]).await;

    // Its program would take the empty store for news.
    let reset = writer.watch(&Prefix::root()).next().await.unwrap();
    let written = writer.put(&key, "2".into(), Condition::Any).await;
    for error in [reset.unwrap_err(), written.unwrap_err()] {
        assert!(error.to_string().contains("has lost changes"), "{error}");
    }

    // The other client has read nothing, but its token is newer. As a registration does, give up before the backend's own timeout.
    let ttl = Duration::from_secs(3);
    for _ in 0..3 {
        if let Ok(granted) = timeout(ttl, backend.grant(ttl)).await {
            granted.unwrap();
            return;
        }
    }
    panic!("no grant was answered");
}

/// etcd then refuses all tokens of this kind that it has issued.
#[tokio::test]
async fn a_client_with_a_jwt_goes_on_after_a_user_is_added() {
    if Etcd(1).fresh().await.is_err() {
        return; // the suite has said so
    }
    let (host, dir) = (own_loopback(), tempfile::tempdir().unwrap().keep());
    std::fs::write(dir.join("key"), "secret").unwrap();
    let jwt = format!(
        "--auth-token=jwt,sign-method=HS256,ttl=8h,priv-key={}/key",
        dir.display()
    );
    let more = [jwt, "--max-txn-ops=4096".to_owned()];
    let _server = start_with_root(&host, &dir, &more).await;
    let addrs = [format!("{host}:2379")];
    let backend = connect(&addrs, as_root()).await;
    let key = Key::parse("key").unwrap();
    backend.put(&key, "1".into(), Condition::Any).await.unwrap();

    let root = etcd_client::ConnectOptions::new().with_user("root", "password");
    let mut admin = etcd_client::Client::connect(&addrs, Some(root))
        .await
        .unwrap();
    admin.user_add("another", "password", None).await.unwrap();
    backend.put(&key, "2".into(), Condition::Any).await.unwrap();
    let mut watch = backend.watch(&Prefix::root());
    watch.next().await.unwrap().unwrap();
    backend.delete(&key, Condition::Any).await.unwrap();
    watch.next().await.unwrap().unwrap();

    // The new user may read no key, and still learns the server's limit.
    let mut another = StoreOptions::default();
    another.user = Some(("another".to_owned(), Secret::new("password")));
    assert_eq!(connect(&addrs, another).await.limits().ops, 4096);
}

#[tokio::test]
async fn a_silent_member_delays_no_renewal_beyond_its_lease() {
    let Ok(cluster) = Cluster::start(1) else {
        return; // the suite has said so
    };
    cluster.fresh().await.unwrap();
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = silent.local_addr().unwrap().to_string();
    let addrs = [silent, cluster.addrs[0].clone()];
    let backend = EtcdBackend::connect(&addrs, StoreOptions::default()).await;
    let (backend, key) = (backend.unwrap(), Key::parse("key").unwrap());
    let lease = backend.grant(Duration::from_secs(60)).await.unwrap().id;
    for _ in 0..20 {
        let renewed = timeout(Duration::from_secs(3), backend.keep_alive(lease));
        renewed.await.unwrap().unwrap();
        backend.put(&key, "1".into(), Condition::Any).await.unwrap();
    }
}

/// Such a member answers pings, and keeps its watches open.
#[tokio::test]
async fn a_watch_leaves_a_member_whose_disk_hangs() {
    // The script freezes the disk after a line of input, and thaws it at the end of the input.
    const DISK: &str = "cd $0; truncate -s 1G image; mkfs.ext4 -q image; mkdir data; mount -o loop image data || exit
        echo; read _ && fsfreeze -f data && echo && read _; fsfreeze -u data; umount -l data";
    let hosts = [(); 3].map(|()| own_loopback());
    let peers = hosts.each_ref().map(String::as_str);
    let addrs = peers.map(|host| format!("{host}:2379"));
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let start = |i: usize| {
        let dir = dirs[i].path();
        Server::start(dir, "etcd", &arguments(&peers, i, peers[i], dir)).unwrap()
    };
    // Declared before the disk: a server cannot end while its disk is frozen.
    let mut servers = Vec::new();
    let mut sh = Command::new("sh");
    sh.args(["-c", DISK]).arg(dirs[0].path());
    sh.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut disk = sh.spawn().unwrap();
    let (mut orders, mut done) = (disk.stdin.take().unwrap(), disk.stdout.take().unwrap());
    if done.read_u8().await.is_err() || Etcd(1).fresh().await.is_err() {
        return eprintln!("skipped: this test needs etcd, root and loop devices");
    }
    // The first member starts last, so it does not lead.
    servers.extend([start(1), start(2)]);
    let writer = connect(&addrs[1..], StoreOptions::default()).await;
    servers.push(start(0));
    connect(&addrs[..1], StoreOptions::default()).await;
    let backend = connect(&addrs, StoreOptions::default()).await;
    let key = Key::parse("key").unwrap();
    let mut watches = [(); 2].map(|()| backend.watch(&Prefix::root()));
    join_all(watches.iter_mut().map(StreamExt::next)).await;
    let mut tell_change = async || {
        let put = writer.put(&key, "1".into(), Condition::Any).await.unwrap();
        let told = join_all(watches.iter_mut().map(StreamExt::next));
        for event in timeout(Duration::from_secs(60), told).await.unwrap() {
            let event = event.unwrap().unwrap();
            assert!(matches!(event, WatchEvent::Changes { revision, .. } if revision == put));
        }
    };
    tell_change().await;
    orders.write_u8(b'\n').await.unwrap();
    done.read_u8().await.unwrap();
    // The member may tell of the first change before it writes to its disk.
    tell_change().await;
    tell_change().await;
    drop(orders);
    disk.wait().await.unwrap();
}

/// All calls to a member share one HTTP/2 connection, and unread messages count against its window.
#[tokio::test]
async fn watches_that_nobody_reads_stop_no_request() {
    let Ok(backend) = Etcd(1).fresh().await else {
        return; // the suite has said so
    };
    let key = Key::parse("key").unwrap();
    let mut unread = Vec::new();
    for _ in 0..4 {
        let mut watch = backend.watch(&Prefix::root());
        watch.next().await.unwrap().unwrap();
        // A watch opens its stream only when it is asked for the first change.
        backend.put(&key, "1".into(), Condition::Any).await.unwrap();
        watch.next().await.unwrap().unwrap();
        unread.push(watch);
    }

    let mut last = Revision(0);
    for _ in 0..16 {
        let value = vec![0_u8; 256 * 1024].into();
        last = backend.put(&key, value, Condition::Any).await.unwrap();
    }
    let lease = backend.grant(Duration::from_secs(60)).await.unwrap().id;
    backend.keep_alive(lease).await.unwrap();

    // One watch catches up while the others stay unread.
    let catching_up = async {
        loop {
            let event = unread[0].next().await.unwrap().unwrap();
            if matches!(event, WatchEvent::Changes { revision, .. } if revision == last) {
                break;
            }
        }
    };
    let caught_up = timeout(Duration::from_secs(60), catching_up).await;
    caught_up.expect("the watch tells the last change");
}

#[tokio::test]
async fn a_full_etcd_is_reported_in_plain_words() {
    if Etcd(1).fresh().await.is_err() {
        return; // the suite has said so
    }
    let cluster = Cluster::start(1).unwrap();
    let backend = cluster.fresh().await.unwrap();
    let admin = etcd_client::Client::connect(&cluster.addrs, None).await;
    let mut admin = admin.unwrap();
    let alarm = admin.alarm(AlarmAction::Activate, AlarmType::Nospace, None);
    alarm.await.unwrap();
    let key = Key::parse("key").unwrap();
    let refused = backend.put(&key, "1".into(), Condition::Any).await;
    let why = refused.unwrap_err().to_string();
    assert!(why.contains("etcd is full: before you restart"), "{why}");
    assert!(!why.contains("grpc"), "{why}");
}

#[tokio::test]
async fn each_address_is_checked_at_the_start() {
    for addrs in [vec![], vec!["a:2379".to_owned(), " b:2379".to_owned()]] {
        let refused = EtcdBackend::connect(&addrs, StoreOptions::default()).await;
        assert!(matches!(refused, Err(Error::Invalid { .. })), "{refused:?}");
    }
}

/// Whoever counts by compare and set counts right while a member dies, and a watch hears of every number.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_counter_is_exact_while_a_member_is_killed() {
    const WRITERS: usize = 4;
    const ROUNDS: usize = 100;
    let Ok(mut cluster) = Cluster::start(3) else {
        return; // the suite has said so
    };
    let backend = cluster.fresh().await.unwrap();
    let key = Key::parse("counter").unwrap();
    let start = backend.put(&key, "0".into(), Condition::Absent).await;
    start.unwrap();
    let mut watch = backend.watch(&Prefix::root());
    let writers: Vec<_> = (0..WRITERS)
        .map(|_| {
            let (backend, key) = (Arc::clone(&backend), key.clone());
            tokio::spawn(async move {
                let mut certain = 0;
                while certain < ROUNDS {
                    certain += usize::from(count(&*backend, &key).await);
                }
            })
        })
        .collect();
    let (mut last, mut told) = (Revision(0), 0);
    let mut heard = 0;
    while heard < WRITERS * ROUNDS {
        let event = timeout(Duration::from_secs(60), watch.next()).await;
        let (entries, revision) = match event.unwrap().unwrap().unwrap() {
            WatchEvent::Reset {
                entries, revision, ..
            } => (entries, revision),
            WatchEvent::Changes { changes, revision } => {
                let entries = changes.into_iter().filter_map(|change| match change {
                    flynn_discovery::backend::Change::Put(entry) => Some(entry),
                    _ => None,
                });
                (entries.collect(), revision)
            }
            other => panic!("{other:?}"),
        };
        assert!(revision > last, "{revision} after {last}");
        last = revision;
        heard = std::str::from_utf8(&entries[0].value)
            .unwrap()
            .parse()
            .unwrap();
        assert!(told == 0 || heard == told + 1, "{heard} after {told}");
        told = heard;
        if heard == 100 {
            cluster.members[0] = None;
        }
    }
    for writer in writers {
        writer.await.unwrap();
    }
    let end = backend.get(&key).await.unwrap().unwrap();
    let end: usize = std::str::from_utf8(&end.value).unwrap().parse().unwrap();
    assert!(
        end >= WRITERS * ROUNDS,
        "an acknowledged number is lost: {end}"
    );
}

/// Adds one; `false` if that is not certain.
async fn count(backend: &dyn Backend, key: &Key) -> bool {
    let Ok(Some(entry)) = backend.get(key).await else {
        return false;
    };
    let number: usize = std::str::from_utf8(&entry.value).unwrap().parse().unwrap();
    let next = (number + 1).to_string();
    let put = backend.put(key, next.into(), Condition::Version(entry.version));
    put.await.is_ok()
}

/// A machine that hangs still accepts connections. If it is then reset, nothing ends them.
#[cfg(feature = "tls")]
#[tokio::test]
async fn a_client_gives_up_a_tls_handshake_that_gets_no_answer() {
    use tokio::net::{TcpListener, TcpStream};

    if Etcd(1).fresh().await.is_err() {
        return; // the suite has said so
    }
    let host = own_loopback();
    let addrs = [format!("{host}:2379")];
    let own = rcgen::generate_simple_self_signed([host.clone()]).unwrap();
    let start = || {
        let dir = tempfile::tempdir().unwrap().keep();
        let args = arguments(&[&host], 0, &host, &dir).into_iter();
        let secure = |arg: String| match arg.ends_with(":2379") {
            true => arg.replace("http:", "https:"),
            false => arg,
        };
        let mut args: Vec<_> = args.map(secure).collect();
        for (name, pem) in [
            ("cert", own.cert.pem()),
            ("key", own.signing_key.serialize_pem()),
        ] {
            std::fs::write(dir.join(name), pem).unwrap();
            args.push(format!("--{name}-file={}", dir.join(name).display()));
        }
        Server::start(&dir, "etcd", &args).unwrap()
    };
    let server = start();
    let mut options = StoreOptions::default();
    options.authority = Some(own.cert.pem().into_bytes());
    let backend = connect(&addrs, options).await;
    drop(server);

    let key = Key::parse("key").unwrap();
    let read = async || while backend.get(&key).await.is_err() {};
    let silent = TcpListener::bind(&addrs[0]).await.unwrap();
    let steps = async {
        let connection = tokio::select! {
            connection = silent.accept() => connection.unwrap(),
            () = async { loop { read().await } } => unreachable!(),
        };
        drop(silent);
        // A child that another test is starting may hold the listener for a moment.
        while TcpStream::connect(&addrs[0]).await.is_ok() {}
        let _alive = (connection, start());
        read().await;
    };
    let ended = timeout(Duration::from_secs(60), steps).await;
    ended.expect("the client connects again");
}
