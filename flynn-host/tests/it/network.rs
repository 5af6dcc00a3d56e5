//! Jobs with addresses of their own. Each test has a machine of its own: a network namespace in which its hosts are.

mod recovery;

use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::fd::AsFd as _,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    thread,
    time::Duration,
};

use flynn_discovery::{
    Backend, ServiceName, StaticSource,
    backend::{Condition, MemoryBackend, Op},
    dns,
};
use flynn_host::{
    attach::Frame,
    conformance::{self, Skip},
    network::{FloatingAddress, HostNetwork, Network as _, RoutedNetwork, default_range},
    runtime::{Oci, Process},
};
use flynn_sched::{
    HostId, JobId, JobSpec, Namespace, Phase,
    remote::network::NetworkKey,
    spec::{Partition, Port},
};
use futures::FutureExt as _;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::fixture::{self, Cell, eventually, sh};

#[test]
fn jobs_of_two_apps_are_strangers_until_they_are_linked() {
    on_a_machine(async |oci, _| {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let (one, two) = (
            Machine::start(&oci, &store, "one").await,
            Machine::start(&oci, &store, "two").await,
        );
        let server = one.cell.place(of("shop", server(80))).await;
        let addr = one.address(&server).await;
        assert_eq!(addr.port(), 80, "it has the port it wants");
        // The router and health checks are on the host.
        eventually("the host reaches the job", async || {
            TcpStream::connect(addr).ok()
        })
        .await;

        let sibling = two.cell.place(of("shop", visitor(addr))).await;
        two.cell.until_logged(&sibling, "in").await;
        let strangers = [
            (&one, one.cell.place(of("blog", visitor(addr))).await),
            (&two, two.cell.place(of("blog", visitor(addr))).await),
        ];
        for (host, stranger) in &strangers {
            host.cell.until_logged(stranger, "out").await;
        }
        // A build is on its host's network, but it is not the host.
        let build = JobSpec {
            partition: Partition::Background,
            ..of("shop", visitor(addr))
        };
        let build = one.cell.place(build).await;
        one.cell.until_logged(&build, "out").await;
        let name = |name| Namespace::parse(name).unwrap();
        let link = NetworkKey::link(&name("blog"), &name("shop"));
        let ops = link.iter().map(|key| Op::put(key.clone(), ""));
        store.commit(Vec::new(), ops.collect()).await.unwrap();
        for (host, stranger) in &strangers {
            host.until_log(stranger, &["out", "in"]).await;
        }
        for key in &link {
            store.delete(key, Condition::Present).await.unwrap();
        }
        for (host, stranger) in &strangers {
            host.until_log(stranger, &["out", "in", "out"]).await;
        }
        // Its very first attempt may have come before this host had heard of it.
        let sibling = two.cell.log(&sibling).await;
        assert_eq!(sibling.last().map(String::as_str), Some("in"));
        assert_eq!(one.cell.log(&build).await, ["out"]);
        // As `systemctl restart nftables` does.
        run("nft", &["flush", "ruleset"]);
        eventually("the rules are back", async || {
            let tables = run("nft", &["list", "tables"]);
            (tables.matches("flynn_").count() == 4).then_some(())
        })
        .await;
        // As `sysctl --system` does on a hardened server.
        let forward = "/proc/sys/net/ipv4/ip_forward";
        fs::write(forward, "0").unwrap();
        eventually("the host forwards again", async || {
            (fs::read_to_string(forward).unwrap() == "1\n").then_some(())
        })
        .await;
        one.end().await;
        two.end().await;
    });
}

#[test]
fn a_gateway_is_refused_as_the_floating_address() {
    on_a_machine(async |_, _| {
        ip(&["link", "add", "out", "up", "type", "veth", "peer", "in"]);
        for (net, length) in [("198.51.100.", 24), ("fd00::", 64)] {
            let [gateway, host, free] = [1, 2, 3].map(|n| format!("{net}{n}"));
            ip(&["addr", "add", &format!("{host}/{length}"), "dev", "out"]);
            ip(&["route", "add", "default", "via", &gateway]);
            let new = |it: &str| FloatingAddress::new(it.parse().unwrap(), host.parse().unwrap());
            let why = new(&gateway).unwrap_err().to_string();
            assert!(why.contains("a gateway of this machine"), "{why}");
            new(&free).unwrap();
        }
    });
}

#[test]
fn a_job_reaches_the_outside_and_the_router_but_no_other_port_of_its_host() {
    on_a_machine(async |oci, machine| {
        let outside = Outside::new(machine);
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let host = Machine::start(&oci, &store, "one").await;
        // As Docker does.
        if Path::new("/usr/sbin/iptables").exists() {
            run("iptables", &["-P", "FORWARD", "DROP"]);
        }
        // As the daemon does, and as badly written programs do.
        let internal = [
            TcpListener::bind("127.0.0.1:1113").unwrap(),
            TcpListener::bind("0.0.0.0:1111").unwrap(),
        ];
        let router = JobSpec {
            partition: Partition::System,
            ports: vec![Port {
                port: Some(8080),
                ..Port::default()
            }],
            ..sh("exec python3 -m http.server --bind $LISTEN_IP $PORT")
        };
        let router = host.cell.place(router).await;
        assert_eq!(host.address(&router).await.ip(), Ipv4Addr::LOCALHOST);
        let ask = format!(
            "gateway=$(python3 -c 'import socket, struct; \
                 ways = [line.split() for line in open(\"/proc/net/route\")][1:]; \
                 print(next(socket.inet_ntoa(struct.pack(\"<L\", int(way[2], 16))) for way in ways if way[1] == \"00000000\"))'); \
             until curl -sf -m 5 -o /dev/null http://$gateway:8080/; do sleep 0.1; done; echo router; \
             for port in 1111 1113; do for host in $gateway {machine}; do \
                 curl -s -m 5 -o /dev/null http://$host:$port/ && echo $host:$port; \
             done; done; \
             curl -s -m 5 http://{outside}/; echo; exec sleep 1000",
            machine = Outside::MACHINE,
            outside = outside.addr,
        );
        let job = host.cell.place(of("shop", sh(&ask))).await;
        // From outside, a job looks like its host.
        host.until_log(&job, &["router", &format!("hello {}", Outside::MACHINE)])
            .await;
        // Another command in the job has its network, too.
        let process = Process {
            args: ["sh", "-c", "grep -q eth0 /proc/net/dev && exit 5"]
                .map(String::from)
                .to_vec(),
            ..Process::default()
        };
        let handle = host.cell.host().handle();
        let mut command = handle.exec(&job, &process, None).await.unwrap();
        let mut ended = None;
        while let Some(frame) = command.recv().await.unwrap() {
            ended = Some(frame);
        }
        assert_eq!(ended, Some(Frame::Exit(5)));
        // Only a job with a network of its own has counters of traffic.
        let metrics = flynn_host::host::Meter::start(handle.clone()).read().await;
        let sent = metrics.samples("flynn_job_network_sent_bytes_total");
        let apps: Vec<_> = sent.iter().map(|it| it.label("app")).collect();
        assert_eq!(apps, ["shop"]);
        drop(internal);
        // A dead job's clients must not meet somebody outside.
        let gone = host.cell.place(of("shop", server(80))).await;
        let gone_addr = host.address(&gone).await;
        eventually("the job listens", async || {
            TcpStream::connect(gone_addr).ok()
        })
        .await;
        host.cell.stop(&gone).await;
        eventually("nobody answers for the job", async || {
            TcpStream::connect(gone_addr).err()
        })
        .await;
        host.cell
            .until_state("the job is over", |cell| {
                cell.job(&gone)
                    .is_none_or(|job| job.status.phase == Phase::Done)
            })
            .await;
        eventually("its address is free", async || {
            (host.namespaces().len() == 1).then_some(())
        })
        .await;
        TcpStream::connect(gone_addr).unwrap_err();
        host.end().await;
    });
}

#[test]
fn a_job_does_not_get_what_a_visitor_sends_to_a_port_of_its_host() {
    on_a_machine(async |oci, machine| {
        let outside = Outside::new(machine);
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let host = Machine::start(&oci, &store, "one").await;
        let route = UdpSocket::bind((Outside::MACHINE, 3000)).unwrap();
        let (namespace, ip) = (outside.namespace.clone(), outside.addr.ip());
        let visitor = thread::spawn(move || {
            enter(&namespace);
            UdpSocket::bind((ip, 7000)).unwrap()
        });
        let visitor = visitor.join().unwrap();
        let receive = async |socket: &UdpSocket| {
            socket.set_nonblocking(true).unwrap();
            eventually("a packet arrives", async || socket.recv(&mut [0]).ok()).await
        };
        let send = format!(
            "exec python3 -c 'import socket, time; it = socket.socket(type=socket.SOCK_DGRAM); \
             it.bind((\"\", 3000)); it.sendto(b\"x\", (\"{ip}\", 7000)); time.sleep(1000)'"
        );
        host.cell.place(of("shop", sh(&send))).await;
        receive(&visitor).await;
        visitor.send_to(b"y", route.local_addr().unwrap()).unwrap();
        receive(&route).await;
        host.end().await;
    });
}

#[test]
fn jobs_find_each_other_by_name_without_a_library() {
    on_a_machine(async |oci, _| {
        let server = dns::listen("127.0.0.1:53".parse().unwrap()).await.unwrap();
        let services = ServiceName::parse("shop-web").unwrap();
        let services = StaticSource::new().with(services, ["10.213.0.9:80"]);
        let (services, others) = (Arc::new(services), dns::Resolvers::These(Vec::new()));
        tokio::spawn(dns::serve(server, services, others, std::future::pending()));

        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let host = Machine::start(&oci, &store, "one").await;
        let ask = "python3 -c 'import socket; print(socket.gethostbyname(\"web.shop.discoverd\"))'; \
                   dig +short +tcp web.shop.discoverd; exec sleep 1000";
        let job = host.cell.place(of("blog", sh(ask))).await;
        // On its host's network.
        let build = JobSpec {
            partition: Partition::Background,
            ..of("blog", sh(ask))
        };
        let build = host.cell.place(build).await;
        for job in [job, build] {
            host.until_log(&job, &["10.213.0.9", "10.213.0.9"]).await;
        }
        host.end().await;
    });
}

#[test]
fn neither_jobs_nor_builds_reach_the_metadata_of_a_cloud() {
    on_a_machine(async |oci, _| {
        ip(&["addr", "add", "169.254.169.254/32", "dev", "lo"]);
        let metadata = tokio::net::TcpListener::bind("169.254.169.254:80");
        let metadata = metadata.await.unwrap();
        let addr = metadata.local_addr().unwrap();
        tokio::spawn(axum::serve(metadata, axum::Router::new()).into_future());
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let host = Machine::start(&oci, &store, "one").await;
        let build = JobSpec {
            partition: Partition::Background,
            ..of("shop", visitor(addr))
        };
        for job in [of("shop", visitor(addr)), build] {
            let job = host.cell.place(job).await;
            host.until_log(&job, &["out"]).await;
        }
        // The machine itself may need them.
        TcpStream::connect(addr).unwrap();
        host.end().await;
    });
}

#[test]
fn a_new_job_gets_no_address_before_the_rules_hold() {
    on_a_machine(async |_, _| {
        let dir = tempfile::tempdir().unwrap();
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let id = HostId::parse("one").unwrap();
        let network = network(&id, dir.path(), &store).await.unwrap();
        assert!(run("nft", &["list", "ruleset"]).contains("chain to_job"));
        let id = JobId::parse("job-1").unwrap();
        let job = fixture::job(&id, of("shop", sh("true")));
        let mut attaching = network.attach(&job);
        assert!(attaching.as_mut().now_or_never().is_none());
        network.settle();
        let endpoint = attaching.await.unwrap();
        // Its first request must not come before its host lets it through.
        let rules = run("nft", &["list", "ruleset"]);
        assert!(rules.contains(&endpoint.addr.to_string()), "{rules}");
        network.detach(&id);
    });
}

#[test]
fn a_rule_that_was_removed_from_iptables_comes_back_and_no_other_is_doubled() {
    if !Path::new("/usr/sbin/iptables").exists() {
        eprintln!("skipped: iptables is not installed");
        return;
    }
    on_a_machine(async |_, _| {
        let dir = tempfile::tempdir().unwrap();
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let id = HostId::parse("one").unwrap();
        let _network = network(&id, dir.path(), &store).await.unwrap();
        let rules = || run("iptables", &["-w", "-S", "FORWARD"]);
        let before = rules();
        run("iptables", &["-w", "-D", "FORWARD", "1"]);
        // Skips the wait for the next check.
        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(30)).await;
        tokio::time::resume();
        eventually("the rules are as before", async || {
            (rules() == before).then_some(())
        })
        .await;
    });
}

#[test]
fn the_connections_of_a_job_still_count_when_the_rules_have_changed() {
    on_a_machine(async |oci, _| {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let host = Machine::start(&oci, &store, "one").await;
        let job = host.cell.place(of("shop", server(80))).await;
        let addr = host.address(&job).await;
        eventually("the job listens", async || TcpStream::connect(addr).ok()).await;
        let hold = format!(
            "exec python3 -uc 'import socket, time; held = socket.create_connection((\"{}\", 80)); print(\"in\"); time.sleep(1000)'",
            addr.ip()
        );
        let holder = host.cell.place(of("shop", sh(&hold))).await;
        host.cell.until_logged(&holder, "in").await;
        let other = host.cell.place(of("blog", server(80))).await;
        host.address(&other).await;
        let holder = host.cell.until_phase(&holder, Phase::Up).await;
        let rules = run("nft", &["list", "ruleset"]);
        let counted = format!("{} ct count", holder.addr.unwrap());
        assert!(rules.contains(&counted), "{rules}");
        host.end().await;
    });
}

#[test]
fn a_job_holds_no_entries_of_the_table_of_neighbours_and_needs_none() {
    on_a_machine(async |oci, _| {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let host = Machine::start(&oci, &store, "one").await;
        let flood = "exec python3 -uc 'import socket, time; it = socket.socket(type=socket.SOCK_DGRAM); \
             it.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b\"eth0\"); \
             [it.sendto(b\"x\", socket.MSG_DONTROUTE, (f\"192.0.2.{n}\", 1)) for n in range(1, 50)]; \
             print(\"sent\"); time.sleep(1000)'";
        let job = host.cell.place(of("shop", sh(flood))).await;
        host.cell.until_logged(&job, "sent").await;
        let namespace = host.namespaces().remove(0);
        let inside = run("ip", &["-4", "-n", &namespace, "neigh"]);
        assert!(!inside.contains("INCOMPLETE"), "{inside}");
        for neighbours in [inside, run("ip", &["-4", "neigh"])] {
            assert!(neighbours.contains("PERMANENT"), "{neighbours}");
        }
        host.end().await;
    });
}

#[test]
fn the_tracked_connections_of_a_job_end_with_it() {
    on_a_machine(async |oci, machine| {
        let outside = Outside::new(machine);
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let host = Machine::start(&oci, &store, "one").await;
        host.address(&host.cell.place(of("blog", server(80))).await)
            .await;
        // The kernel would keep the entry of a closed connection for two minutes.
        let visit = format!(
            "curl -s http://{}/ && echo && echo in; sleep 1000",
            outside.addr
        );
        let job = host.cell.place(of("shop", sh(&visit))).await;
        host.cell.until_logged(&job, "in").await;
        let to = outside.addr.ip().to_string();
        let tracked = || run("conntrack", &["--dump", "--orig-dst", &to]);
        assert_ne!(tracked(), "");
        host.cell.stop(&job).await;
        eventually("the entry is gone", async || {
            tracked().is_empty().then_some(())
        })
        .await;
        host.end().await;
    });
}

/// A host whose jobs have addresses of their own.
struct Machine {
    cell: Cell,
    id: HostId,
}

impl Machine {
    async fn start(oci: &Oci, store: &Arc<dyn Backend>, id: &str) -> Self {
        let mut host = Self {
            cell: Cell::without_host(),
            id: HostId::parse(id).unwrap(),
        };
        host.restart(oci, store).await;
        host
    }

    async fn restart(&mut self, oci: &Oci, store: &Arc<dyn Backend>) {
        let network = network(&self.id, self.cell.dir.path(), store)
            .await
            .unwrap();
        let configure = |builder: flynn_host::HostBuilder| builder.with_network(network);
        self.cell.start_host_in(oci.clone(), configure).await;
    }

    async fn address(&self, job: &JobId) -> SocketAddr {
        let status = self.cell.until_phase(job, Phase::Up).await;
        SocketAddr::new(status.addr.unwrap(), status.ports[0])
    }

    async fn until_log(&self, job: &JobId, lines: &[&str]) {
        eventually(&format!("the log is {lines:?}"), async || {
            (self.cell.log(job).await == lines).then_some(())
        })
        .await;
    }

    /// The names of its jobs' network namespaces.
    fn namespaces(&self) -> Vec<String> {
        let jobs = self.cell.dir.path().join("run");
        let configs = fs::read_dir(jobs).unwrap().flatten();
        let configs =
            configs.filter_map(|job| fs::read_to_string(job.path().join("spec.json")).ok());
        let own = configs.filter_map(|config| {
            let (_, name) = config.split_once("/run/netns/flynn-")?;
            Some(name.split_once('-')?.0.to_owned())
        });
        let own: Vec<String> = own.collect();
        let names = fs::read_dir("/run/netns").unwrap().flatten();
        let names = names.map(|entry| entry.file_name().into_string().unwrap());
        names
            .filter(|name| own.iter().any(|own| name.contains(own)))
            .collect()
    }

    /// Nothing of its network may be left.
    async fn end(self) {
        let namespaces = self.namespaces();
        assert!(!namespaces.is_empty());
        self.cell.end().await;
        for name in namespaces {
            assert!(!Path::new("/run/netns").join(&name).exists(), "{name}");
        }
    }
}

async fn network(
    id: &HostId,
    dir: &Path,
    store: &Arc<dyn Backend>,
) -> flynn_host::Result<RoutedNetwork> {
    let addr = IpAddr::from(Ipv4Addr::LOCALHOST);
    let host = HostNetwork::new(addr, default_range(addr), id.as_str()).with_name_server();
    RoutedNetwork::start(host, id, dir, Arc::clone(store), None).await
}

/// Something that is not of this machine: it tells who visits it.
struct Outside {
    addr: SocketAddr,
    namespace: String,
}

impl Outside {
    /// The machine's address there.
    const MACHINE: &str = "198.51.100.1";

    fn new(machine: &str) -> Self {
        let namespace = format!("{machine}-outside");
        ip(&["netns", "add", &namespace]);
        ip(&[
            "link", "add", "out", "type", "veth", "peer", "name", "eth0", "netns", &namespace,
        ]);
        ip(&[
            "addr",
            "add",
            &format!("{}/24", Self::MACHINE),
            "dev",
            "out",
        ]);
        ip(&["link", "set", "out", "up"]);
        ip(&[
            "-n",
            &namespace,
            "addr",
            "add",
            "198.51.100.2/24",
            "dev",
            "eth0",
        ]);
        ip(&["-n", &namespace, "link", "set", "eth0", "up"]);
        // Whatever leaves the machine comes here and is answered.
        ip(&["route", "add", "default", "via", "198.51.100.2"]);
        ip(&["-n", &namespace, "link", "set", "lo", "up"]);
        ip(&[
            "-n",
            &namespace,
            "route",
            "add",
            "local",
            "10.0.0.0/8",
            "dev",
            "lo",
        ]);
        let inside = namespace.clone();
        let listener = thread::spawn(move || {
            enter(&inside);
            TcpListener::bind("0.0.0.0:80").unwrap()
        });
        let listener = listener.join().unwrap();
        let addr = SocketAddr::from(([198, 51, 100, 2], 80));
        // It ends with the test's process.
        thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let _ = stream.read(&mut [0; 1000]);
                let visitor = stream.peer_addr().unwrap().ip();
                let _ = write!(stream, "HTTP/1.0 200 OK\r\n\r\nhello {visitor}");
            }
        });
        Self { addr, namespace }
    }
}

impl Drop for Outside {
    fn drop(&mut self) {
        ip(&["netns", "del", &self.namespace]);
    }
}

/// Runs a test on a machine of its own, whose name it is told.
fn on_a_machine(test: impl AsyncFnOnce(Oci, &str) + Send + 'static) {
    let name = format!("test-{}", uuid::Uuid::new_v4());
    let machine = name.clone();
    let tested = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(conformance::run(tools(&machine), |oci| test(oci, &machine)));
    });
    let tested = tested.join();
    if Path::new("/run/netns").join(&name).exists() {
        ip(&["netns", "del", &name]);
    }
    if let Err(panic) = tested {
        std::panic::resume_unwind(panic);
    }
}

/// Takes this thread, and those that it starts, to a new machine, if that can be what a host needs.
async fn tools(machine: &str) -> Result<Oci, Skip> {
    let oci = Oci::find("runc", Vec::new()).map_err(|e| Skip::new("runc", e.to_string()))?;
    for program in ["ip", "nft", "conntrack"] {
        let found = Command::new(program).arg("-V").output();
        found.map_err(|e| {
            Skip::new(
                "nft",
                format!("{program}: {e}: install iproute2, nftables and conntrack"),
            )
        })?;
    }
    ip(&["netns", "add", machine]);
    enter(machine);
    ip(&["link", "set", "lo", "up"]);
    let dir = tempfile::tempdir().unwrap();
    let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let tried = network(&HostId::parse("h").unwrap(), dir.path(), &store).await;
    tried.map_err(|e| Skip::new("nft", e.to_string()))?;
    Ok(oci)
}

pub(crate) fn enter(namespace: &str) {
    let path: PathBuf = ["/run/netns", namespace].iter().collect();
    let namespace = File::open(path).unwrap();
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
}

pub(crate) fn ip(args: &[&str]) {
    run("ip", args);
}

pub(crate) fn run(program: &str, args: &[&str]) -> String {
    let done = Command::new(program).args(args).output().unwrap();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "{program} {args:?}: {said}");
    String::from_utf8(done.stdout).unwrap()
}

pub(crate) fn of(namespace: &str, spec: JobSpec) -> JobSpec {
    JobSpec {
        namespace: Namespace::parse(namespace).unwrap(),
        ..spec
    }
}

pub(crate) fn server(port: u16) -> JobSpec {
    JobSpec {
        ports: vec![Port {
            preferred: Some(port),
            ..Port::default()
        }],
        ..sh("exec python3 -m http.server $PORT")
    }
}

/// Knocks all the time, and writes down each change: `in` or `out`.
pub(crate) fn visitor(addr: SocketAddr) -> JobSpec {
    sh(&format!(
        "while :; do \
             if curl -s -m 5 -o /dev/null http://{addr}/; then now=in; else now=out; fi; \
             [ \"$now\" = \"$then\" ] || echo $now; then=$now; sleep 0.1; \
         done"
    ))
}
