//! Hosts on machines of their own: network namespaces that a bridge joins. WireGuard links their jobs.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::Path,
    process::Command,
    sync::Arc,
};

use flynn_discovery::{
    Backend,
    backend::{Condition, MemoryBackend},
};
use flynn_host::{
    conformance::{self, Skip},
    host::Shutdown,
    network::{HostNetwork, Network as _, RoutedNetwork, default_range},
    runtime::Oci,
};
use flynn_sched::{
    ClusterState, HostId, JobId, JobSpec, Phase,
    remote::worker_key,
    spec::{Partition, Port},
};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use serde_json::{Value, json};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    task::spawn_blocking,
};

use crate::{
    fixture::{self, Cell, eventually, sh},
    network::{enter, ip, of, run, server, visitor},
};

#[test]
fn jobs_of_different_machines_talk_and_nobody_between_them_can_read_it() {
    on_machines(async |lan, [one, two, three]| {
        let wire = lan.listen();
        for host in [&mut *one, two, three] {
            host.start(None).await;
        }
        // On their hosts' network, as all of the platform.
        let web = JobSpec {
            ports: vec![Port::default()],
            ..sh("echo s3cret > index.html; exec python3 -m http.server --bind $EXTERNAL_IP $PORT")
        };
        let addrs = [
            one.address(&one.cell().place(web.clone()).await).await,
            two.address(&two.cell().place(web.clone()).await).await,
            three.address(&three.cell().place(web).await).await,
        ];
        for host in [&*one, two, three] {
            for addr in addrs {
                let ask = format!(
                    "until curl -sf -m 5 http://{addr}/; do sleep 0.1; done; exec sleep 1000"
                );
                let job = host.cell().place(sh(&ask)).await;
                host.cell().until_logged(&job, "s3cret").await;
            }
        }
        // What is not sent by a job shows that the wire was listened to until now.
        let plain = one.within(|| {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            socket.send_to(b"the end", (Machine::addr(2), 9)).unwrap();
        });
        plain.await;
        let heard = spawn_blocking(move || {
            let mut heard = Vec::new();
            let mut frame = [0; 65536];
            while !contains(&heard, b"the end") {
                let length = wire.recv(&mut frame).unwrap();
                heard.extend_from_slice(&frame[..length]);
            }
            heard
        });
        let heard = heard.await.unwrap();
        assert!(
            !contains(&heard, b"s3cret"),
            "a job's words are on the wire"
        );
    });
}

#[test]
fn connections_of_jobs_outlive_the_daemon_the_device_and_its_key() {
    on_machines(async |_, [one, two, _]| {
        one.start(None).await;
        two.start(None).await;
        let listen = "import os, socket\n\
            listener = socket.create_server((os.environ['EXTERNAL_IP'], int(os.environ['PORT'])))\n\
            for line in listener.accept()[0].makefile(): print(line, end='', flush=True)\n\
            print('lost', flush=True)";
        let listener = one.cell().place(python(listen)).await;
        let addr = one.address(&listener).await;
        let talk = format!(
            "import itertools, socket, time\n\
             while True:\n\
             \x20 try: stream = socket.create_connection(('{}', {})); break\n\
             \x20 except OSError: time.sleep(0.1)\n\
             for number in itertools.count(): stream.sendall(b'%d\\n' % number); time.sleep(0.05)",
            addr.ip(),
            addr.port()
        );
        two.cell().place(python(&talk)).await;
        one.until_heard(&listener).await;

        one.stop().await;
        // Without a daemon.
        one.until_heard(&listener).await;
        one.start(None).await;
        one.until_heard(&listener).await;

        // As when networking is restarted.
        one.within(|| ip(&["route", "flush", "dev", "flynn-wg"]))
            .await;
        one.until_heard(&listener).await;

        // So ends `wireguard-go`, too.
        one.within(|| ip(&["link", "del", "flynn-wg"])).await;
        one.until_heard(&listener).await;

        one.stop().await;
        // As a power cut may leave it.
        std::fs::write(one.cell().dir.path().join("wireguard.key"), "half").unwrap();
        one.start(None).await;
        one.until_heard(&listener).await;
    });
}

#[test]
fn connections_to_a_dead_machine_end_and_those_to_a_machine_without_a_daemon_stay() {
    on_machines(async |lan, [one, two, three]| {
        let oci = match fixture::oci("runc") {
            Ok(oci) => oci,
            Err(skip) => return conformance::run(async { Err(skip) }, async |()| ()).await,
        };
        one.start(Some(oci)).await;
        two.start(None).await;
        three.start(None).await;
        // Databases that never answer.
        let listen = || TcpListener::bind("0.0.0.0:1432").unwrap();
        let _listeners = [two.within(listen).await, three.within(listen).await];
        let mut clients = Vec::new();
        // With a network of its own, and on the host's. Java has IPv6 sockets for IPv4 addresses, too.
        for (machine, prefix, partition) in [
            (&*two, "", Partition::System),
            (two, "", Partition::User),
            (three, "", Partition::System),
            (three, "::ffff:", Partition::User),
        ] {
            let wait = format!(
                "import socket, time\n\
                 while True:\n\
                 \x20 try: stream = socket.create_connection(('{prefix}{}', 1432)); break\n\
                 \x20 except OSError: time.sleep(0.1)\n\
                 print('connected', flush=True)\n\
                 try: stream.recv(1)\n\
                 except OSError: print('aborted', flush=True); time.sleep(1000)",
                machine.inner_addr()
            );
            let spec = JobSpec {
                partition,
                ..sh(&format!("exec python3 -c \"{wait}\""))
            };
            let client = one.cell().place(spec).await;
            one.cell().until_logged(&client, "connected").await;
            clients.push(client);
        }
        let listener = one.within(listen).await;
        let server = SocketAddr::new(one.inner_addr(), 1432);
        let _client = three
            .within(move || TcpStream::connect(server).unwrap())
            .await;
        let (incoming, _) = listener.accept().unwrap();
        two.stop().await;
        ip(&["-n", &lan.name, "link", "set", "port3", "down"]);
        for client in &clients[2..] {
            one.cell().until_logged(client, "aborted").await;
        }
        for client in &clients[..2] {
            assert_eq!(one.cell().log(client).await, ["connected"]);
        }
        assert!(
            incoming.peer_addr().is_ok(),
            "the server has given up as soon as clients do"
        );
        eventually("the server gives up, too", async || {
            incoming.take_error().unwrap()
        })
        .await;

        // The second machine has no daemon, but is not silent.
        let is_told = |state: &ClusterState, peers: Value| {
            state
                .hosts()
                .any(|it| it.is_schedulable() && json!(*it.host)["silent_peers"] == peers)
        };
        one.cell()
            .until_state("the cell to know the silent host", |state| {
                is_told(state, json!(["10.99.0.3"]))
            })
            .await;
        one.stop().await;
        let (dir, store) = (one.cell().dir.path().to_owned(), Arc::clone(&one.store));
        let restarted = async move {
            let network = network(1, &dir, store).await.unwrap();
            network.silent_peers().borrow().clone()
        };
        let remembered = one.runtime.spawn(restarted).await.unwrap();
        assert_eq!(Vec::from_iter(remembered), [Machine::addr(3)]);
        one.start(None).await;
        ip(&["-n", &lan.name, "link", "set", "port3", "up"]);
        one.cell()
            .until_state("the silence to end", |state| is_told(state, Value::Null))
            .await;
    });
}

#[test]
fn jobs_with_addresses_reach_their_siblings_on_other_machines_but_no_host() {
    on_machines(async |_, [one, two, three]| {
        let oci = match fixture::oci("runc") {
            Ok(oci) => oci,
            Err(skip) => return conformance::run(async { Err(skip) }, async |()| ()).await,
        };
        one.start(Some(oci.clone())).await;
        two.start(Some(oci)).await;
        let web = one.cell().place(of("shop", server(80))).await;
        let web = one.address(&web).await;
        let sibling = two.cell().place(of("shop", visitor(web))).await;
        two.cell().until_logged(&sibling, "in").await;
        let stranger = two.cell().place(of("blog", visitor(web))).await;
        two.cell().until_logged(&stranger, "out").await;
        // A router.
        let open = move || TcpStream::connect_timeout(&web, fixture::DEADLINE).is_ok();
        assert!(two.within(open).await);

        // An app's public name may lead to the very host that asks.
        let router = JobSpec {
            partition: Partition::System,
            ports: vec![Port {
                port: Some(8080),
                ..Port::default()
            }],
            ..sh("exec python3 -m http.server --bind 10.99.0.1 $PORT")
        };
        let router = one.cell().place(router).await;
        one.cell().until_phase(&router, Phase::Up).await;
        for addr in [one.inner_addr(), Machine::addr(1)] {
            let visitor = visitor(SocketAddr::new(addr, 8080));
            let guest = one.cell().place(of("shop", visitor)).await;
            one.cell().until_logged(&guest, "in").await;
        }

        // The platform is there for hosts, and for no job with an address of its own.
        let platform = SocketAddr::new(one.inner_addr(), 4000);
        let listener = one.within(|| TcpListener::bind("0.0.0.0:4000").unwrap());
        let _listener = listener.await;
        let open = move || TcpStream::connect_timeout(&platform, fixture::DEADLINE).is_ok();
        assert!(two.within(open).await);
        let ask = format!(
            "python3 -c 'import socket; socket.create_connection((\"{}\", 4000), 5)' && echo in || echo out; exec sleep 1000",
            platform.ip()
        );
        let job = two.cell().place(of("shop", sh(&ask))).await;
        two.cell().until_logged(&job, "out").await;

        // A worker has no router: it reaches the platform, and no job.
        let mark = worker_key(&HostId::parse("host3").unwrap());
        let marked = three.store.put(&mark, "".into(), Condition::Any);
        marked.await.unwrap();
        three.start(None).await;
        let reaches = |addr: SocketAddr| {
            three.within(move || TcpStream::connect_timeout(&addr, fixture::DEADLINE).is_ok())
        };
        eventually("the worker is linked", async || {
            reaches(platform).await.then_some(())
        })
        .await;
        assert!(!reaches(web).await, "a worker reaches a job");
    });
}

#[test]
fn nobody_else_on_the_wire_passes_for_a_host_or_reaches_what_is_for_hosts() {
    on_machines(async |lan, [one, ..]| {
        one.start(None).await;
        // As programs do that do not care for the address that they are given.
        let listen = "import os, socket\n\
            listener = socket.socket(type=socket.SOCK_DGRAM)\n\
            listener.bind(('', int(os.environ['PORT'])))\n\
            print('bound', flush=True)\n\
            while True: print(listener.recv(100).decode(), flush=True)";
        let listener = one.cell().place(python(listen)).await;
        one.cell().until_logged(&listener, "bound").await;
        let inner = one.address(&listener).await;
        let open = one
            .within(|| UdpSocket::bind("0.0.0.0:4000").unwrap())
            .await;
        let (machine, port) = (Machine::addr(1), inner.port());
        eventually("the rules know the job's port", async || {
            let rules = one.within(|| run("nft", &["list", "ruleset"])).await;
            rules.contains(&port.to_string()).then_some(())
        })
        .await;
        let send = |from: &str, to: (IpAddr, u16)| {
            let sender = UdpSocket::bind((from, 0)).unwrap();
            let text = format!("from {from} to {}", to.0);
            sender.send_to(text.as_bytes(), to).unwrap();
        };
        lan.within(|| {
            ip(&["addr", "add", "10.213.255.1/32", "dev", "lo"]);
            ip(&[
                "route",
                "add",
                &format!("{}/32", inner.ip()),
                "via",
                &machine.to_string(),
            ]);
            send("10.213.255.1", (machine, 4000));
            send("10.99.0.254", (inner.ip(), 4000));
            send("10.99.0.254", (machine, port));
            send("10.99.0.254", (machine, 4000));
        });
        open.set_read_timeout(Some(fixture::DEADLINE)).unwrap();
        let mut heard = [0; 100];
        let length = open.recv(&mut heard).unwrap();
        let heard = String::from_utf8_lossy(&heard[..length]);
        assert_eq!(heard, "from 10.99.0.254 to 10.99.0.1");
        // What came before would have been heard.
        one.within(move || send("127.0.0.1", (machine, port))).await;
        one.cell().until_logged(&listener, "from").await;
        assert_eq!(
            one.cell().log(&listener).await,
            ["bound", "from 127.0.0.1 to 10.99.0.1"]
        );
    });
}

/// The bridge is in a namespace of its own, with the address 10.99.0.254.
struct Lan {
    name: String,
}

impl Lan {
    fn new() -> Self {
        let lan = Self {
            name: format!("test-{}", uuid::Uuid::new_v4()),
        };
        ip(&["netns", "add", &lan.name]);
        ip(&["-n", &lan.name, "link", "add", "lan", "type", "bridge"]);
        ip(&[
            "-n",
            &lan.name,
            "addr",
            "add",
            "10.99.0.254/24",
            "dev",
            "lan",
        ]);
        ip(&["-n", &lan.name, "link", "set", "lan", "up"]);
        ip(&["-n", &lan.name, "link", "set", "lo", "up"]);
        for number in 1..=3 {
            let (machine, port) = (lan.machine(number), format!("port{number}"));
            let addr = format!("{}/24", Machine::addr(number));
            ip(&["netns", "add", &machine]);
            ip(&[
                "-n", &lan.name, "link", "add", &port, "type", "veth", "peer", "name", "eth0",
                "netns", &machine,
            ]);
            ip(&["-n", &lan.name, "link", "set", &port, "master", "lan", "up"]);
            ip(&["-n", &machine, "addr", "add", &addr, "dev", "eth0"]);
            ip(&["-n", &machine, "link", "set", "eth0", "up"]);
            ip(&["-n", &machine, "link", "set", "lo", "up"]);
        }
        lan
    }

    fn machine(&self, number: u8) -> String {
        format!("{}-{number}", self.name)
    }

    fn within<T: Send>(&self, act: impl FnOnce() -> T + Send) -> T {
        let acting = || {
            enter(&self.name);
            act()
        };
        std::thread::scope(|scope| scope.spawn(acting).join().unwrap())
    }

    /// Hears all that passes the bridge.
    fn listen(&self) -> UdpSocket {
        let (family, flags) = (AddressFamily::Packet, SockFlag::SOCK_CLOEXEC);
        let wire = self.within(|| socket(family, SockType::Raw, flags, SockProtocol::EthAll));
        let wire = UdpSocket::from(wire.unwrap());
        nix::sys::socket::setsockopt(&wire, nix::sys::socket::sockopt::RcvBufForce, &(64 << 20))
            .unwrap();
        wire.set_read_timeout(Some(fixture::DEADLINE)).unwrap();
        wire
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        for number in 1..=3 {
            let machine = self.machine(number);
            // `wireguard-go`, and what a failed test has left.
            for pid in run("ip", &["netns", "pids", &machine]).lines() {
                let _ = Command::new("kill").arg(pid).status();
            }
            ip(&["netns", "del", &machine]);
        }
        ip(&["netns", "del", &self.name]);
    }
}

/// A machine and the host on it.
struct Machine {
    number: u8,
    namespace: String,
    runtime: Handle,
    store: Arc<dyn Backend>,
    cell: Option<Cell>,
}

impl Machine {
    fn addr(number: u8) -> IpAddr {
        Ipv4Addr::new(10, 99, 0, number).into()
    }

    /// Its jobs have addresses of their own if they are in containers.
    async fn start(&mut self, oci: Option<Oci>) {
        let (number, store) = (self.number, Arc::clone(&self.store));
        let mut cell = self.cell.take().unwrap_or_else(Cell::without_host);
        let starting = self.runtime.spawn(async move {
            let network = network(number, cell.dir.path(), store).await.unwrap();
            match oci {
                Some(oci) => {
                    cell.start_host_in(oci, |builder| builder.with_network(network))
                        .await;
                }
                None => {
                    let network = network.with_jobs_on_host();
                    cell.start_host(|builder| builder.with_network(network))
                        .await;
                }
            }
            cell
        });
        self.cell = Some(starting.await.unwrap());
    }

    /// Ends the daemon.
    async fn stop(&mut self) {
        let host = self.cell.as_mut().unwrap().host.take().unwrap();
        host.shutdown(Shutdown::LeaveJobs).await;
    }

    /// Nothing of its network may be left.
    async fn end(&mut self) {
        let Some(mut cell) = self.cell.take() else {
            return;
        };
        if let Some(host) = cell.host.take() {
            host.shutdown(Shutdown::StopJobs).await;
        }
        let dir = cell.dir.path().to_owned();
        let removing = async move { RoutedNetwork::remove(&dir).await };
        self.runtime.spawn(removing).await.unwrap().unwrap();
        cell.end().await;
        eventually("no process is left", async || {
            let left = run("ip", &["netns", "pids", &self.namespace]);
            left.is_empty().then_some(())
        })
        .await;
        assert!(!run("ip", &["-n", &self.namespace, "addr"]).contains("10.213."));
    }

    fn cell(&self) -> &Cell {
        self.cell.as_ref().unwrap()
    }

    async fn within<T: Send + 'static>(&self, act: impl FnOnce() -> T + Send + 'static) -> T {
        self.runtime.spawn_blocking(act).await.unwrap()
    }

    /// Where jobs on its own network are.
    fn inner_addr(&self) -> IpAddr {
        let show = ["-n", &self.namespace, "-brief", "-4", "addr", "show", "lo"];
        let addrs = run("ip", &show);
        let mut addrs = addrs.split_whitespace();
        let inner = addrs.find_map(|addr| addr.strip_suffix("/32"));
        inner.unwrap().parse().unwrap()
    }

    async fn address(&self, job: &JobId) -> SocketAddr {
        let status = self.cell().until_phase(job, Phase::Up).await;
        SocketAddr::new(status.addr.unwrap(), status.ports[0])
    }

    /// Waits until the job has heard more than now, on the same connection.
    async fn until_heard(&self, job: &JobId) {
        let heard = async || {
            let log = self.cell().log(job).await;
            assert!(!log.iter().any(|line| line == "lost"));
            log.last()
                .map_or(0, |number| number.parse::<u32>().unwrap())
        };
        let before = heard().await;
        eventually("the job hears the other one", async || {
            (heard().await > before + 5).then_some(())
        })
        .await;
    }
}

impl Drop for Machine {
    /// Removes what a failed test leaves of its jobs' networks.
    fn drop(&mut self) {
        if let Some(cell) = &self.cell {
            let dir = cell.dir.path().to_owned();
            let removing = self
                .runtime
                .spawn(async move { RoutedNetwork::remove(&dir).await });
            let _ = self.runtime.block_on(removing);
        }
    }
}

/// Runs a test with three machines, if they can be what hosts need.
fn on_machines(test: impl AsyncFnOnce(&Lan, &mut [Machine; 3])) {
    let lan = Lan::new();
    let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let runtimes = [1, 2, 3].map(|number| {
        let namespace = lan.machine(number);
        let mut runtime = Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all();
        runtime
            .on_thread_start(move || enter(&namespace))
            .build()
            .unwrap()
    });
    let mut machines = [1, 2, 3].map(|number| Machine {
        number,
        namespace: lan.machine(number),
        runtime: runtimes[usize::from(number) - 1].handle().clone(),
        store: Arc::clone(&store),
        cell: None,
    });
    let runtime = Runtime::new().unwrap();
    let tried = runtimes[0].spawn(async {
        let (dir, store) = (tempfile::tempdir().unwrap(), Arc::new(MemoryBackend::new()));
        let tried = network(1, dir.path(), store).await;
        let tried = tried
            .map(drop)
            .map_err(|e| Skip::new("wireguard", e.to_string()));
        RoutedNetwork::remove(dir.path()).await.unwrap();
        tried
    });
    let tried = async { tried.await.unwrap() };
    runtime.block_on(conformance::run(tried, async |()| {
        test(&lan, &mut machines).await;
        for machine in &mut machines {
            machine.end().await;
        }
    }));
}

async fn network(
    number: u8,
    dir: &Path,
    store: Arc<dyn Backend>,
) -> flynn_host::Result<RoutedNetwork> {
    let (addr, id) = (Machine::addr(number), format!("host{number}"));
    let host = HostNetwork::new(addr, default_range(addr), &id);
    RoutedNetwork::start(host, &HostId::parse(id).unwrap(), dir, store, None).await
}

/// A job with a port.
fn python(script: &str) -> JobSpec {
    JobSpec {
        args: ["python3", "-c", script].map(String::from).to_vec(),
        ports: vec![Port::default()],
        ..JobSpec::default()
    }
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}
