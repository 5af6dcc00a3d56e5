//! Services on the local network beside Avahi, on a network that nobody else is on.

use std::{
    io::{BufRead as _, Write as _},
    net::UdpSocket,
    process::{Child, Command, Stdio},
    time::Duration,
};

use flynn_discovery::{
    Error, Instance, LeaderPolicy, RegisterOptions, Registration, Registry, Result, ServiceEvent,
    ServiceName, Source as _,
};
use futures::{StreamExt, stream::BoxStream};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    process::ChildStdout,
    time::timeout,
};

#[test]
fn avahi_finds_our_instance_until_it_says_goodbye() {
    alone(async || {
        let _avahi = avahi();
        let mut browser = Browser::start("_chat._tcp");
        let registry = Registry::on_local_network().unwrap();
        let registration = register(&registry, "web.1", "10.77.0.1:8080")
            .await
            .unwrap();
        let found = browser.line("=;").await;
        assert!(found.contains(r"web\.1;_chat._tcp;local;"), "{found}");
        assert!(found.contains(";10.77.0.1;8080;"), "{found}");
        assert!(found.contains(r#""zone=b""#), "{found}");
        assert!(found.contains(r#""proto=http""#), "{found}");

        registration.deregister().await.unwrap();
        let gone = browser.line("-;").await;
        assert!(gone.contains(r"web\.1;_chat._tcp;local"), "{gone}");
    });
}

#[test]
fn an_instance_that_avahi_publishes_is_up_until_it_ends() {
    alone(async || {
        let _avahi = avahi();
        let registry = Registry::on_local_network().unwrap();
        let mut events = registry.watch(&chat());
        let ServiceEvent::Reset { instances, .. } = next(&mut events).await else {
            panic!("a watch begins with the whole service");
        };
        assert_eq!(instances, []);

        let args = [
            "--no-fail",
            "-s",
            "Living Room",
            "_chat._tcp",
            "7000",
            "zone=b",
        ];
        let publisher = run(Command::new("avahi-publish").args(args));
        let room = Instance::new("Living-Room", "10.77.0.1:7000", "tcp").unwrap();
        let room = room.with_attribute("zone", "b");
        assert_eq!(next(&mut events).await, ServiceEvent::Up(room.clone()));
        assert_eq!(
            registry.instances(&chat()).await.unwrap(),
            std::slice::from_ref(&room)
        );
        drop(publisher);
        assert_eq!(next(&mut events).await, ServiceEvent::Down(room));
    });
}

#[test]
fn two_processes_see_each_others_instances_and_their_new_attributes() {
    alone(async || {
        let (here, there) = (
            Registry::on_local_network().unwrap(),
            Registry::on_local_network().unwrap(),
        );
        let mut events = there.watch(&chat());
        next(&mut events).await;
        let registration = register(&here, "one", "127.0.0.1:7000").await.unwrap();
        let ServiceEvent::Up(one) = next(&mut events).await else {
            panic!("the instance is up");
        };
        assert_eq!((one.id.as_str(), &*one.addr), ("one", "127.0.0.1:7000"));

        let attributes = [("zone".to_owned(), "c".to_owned())].into();
        registration.update(attributes).await.unwrap();
        let ServiceEvent::Update(one) = next(&mut events).await else {
            panic!("the instance has changed");
        };
        assert_eq!(one.attributes["zone"], "c");

        // Nobody takes the name from who has it, and everybody may have it afterwards.
        let taken = register(&there, "one", "127.0.0.1:7001").await;
        assert!(matches!(taken, Err(Error::Exists { .. })), "{taken:?}");
        let _two = register(&there, "two", "127.0.0.1:7002").await.unwrap();
        registration.deregister().await.unwrap();
        until_there_are(&here, &["two"]).await;
        let _one = register(&there, "one", "127.0.0.1:7001").await.unwrap();
        until_there_are(&here, &["one", "two"]).await;
    });
}

#[test]
fn an_instance_that_nobody_speaks_for_is_gone_after_its_time_to_live() {
    alone(async || {
        let registry = Registry::on_local_network().unwrap();
        let mut events = registry.watch(&chat());
        next(&mut events).await;
        // All that a process said before it crashed. Real ones say that it holds for two minutes.
        let socket = UdpSocket::bind("10.77.0.1:0").unwrap();
        socket
            .send_to(&announcement(2), "224.0.0.251:5353")
            .unwrap();
        let ServiceEvent::Up(ghost) = next(&mut events).await else {
            panic!("the instance is up");
        };
        assert_eq!((ghost.id.as_str(), &*ghost.addr), ("ghost", "10.77.0.1:80"));
        assert_eq!(next(&mut events).await, ServiceEvent::Down(ghost));
    });
}

#[test]
fn what_needs_a_store_is_refused_with_a_way_out() {
    alone(async || {
        let registry = Registry::on_local_network().unwrap();
        let refused = [
            registry.create_service(&chat(), LeaderPolicy::Manual).await,
            registry.set_leader(&chat(), &"one".parse().unwrap()).await,
            registry
                .set_metadata(&chat(), &json!({}), 0)
                .await
                .map(drop),
            registry.metadata(&chat()).await.map(drop),
        ];
        for refused in refused {
            let error = refused.unwrap_err().to_string();
            assert!(error.contains("keeps no data"), "{error}");
            assert!(error.contains("Registry::new"), "{error}");
        }
        assert_eq!(registry.leader(&chat()).await.unwrap(), None);
        let nowhere = register(&registry, "one", "203.0.113.1:80").await;
        let error = nowhere.unwrap_err().to_string();
        assert!(error.contains("an address of this machine"), "{error}");
        let instance = Instance::new("one", "127.0.0.1:80", "tcp").unwrap();
        let instance = instance.with_attribute("proto", "http");
        let options = RegisterOptions::default();
        let confusing = registry.register(&chat(), instance, options).await;
        let error = confusing.unwrap_err().to_string();
        assert!(error.contains("\"proto\""), "{error}");
    });
}

fn chat() -> ServiceName {
    ServiceName::parse("chat").unwrap()
}

async fn register(registry: &Registry, id: &str, addr: &str) -> Result<Registration> {
    let instance = Instance::new(id, addr, "http")?.with_attribute("zone", "b");
    let options = RegisterOptions::default();
    registry.register(&chat(), instance, options).await
}

async fn until_there_are(registry: &Registry, ids: &[&str]) {
    let mut sets = registry.follow(&chat());
    let there_are = async {
        while let Some(set) = sets.next().await {
            let mut instances = set.unwrap().instances;
            instances.sort_by(|a, b| a.id.cmp(&b.id));
            if instances
                .iter()
                .map(|i| i.id.as_str())
                .eq(ids.iter().copied())
            {
                return;
            }
        }
    };
    timeout(DEADLINE, there_are)
        .await
        .expect("they are there in time");
}

async fn next(events: &mut BoxStream<'static, Result<ServiceEvent>>) -> ServiceEvent {
    let event = timeout(DEADLINE, events.next()).await;
    event.expect("an event in time").unwrap().unwrap()
}

/// Runs `test` where there is one interface with multicast, and a `/run` of its own for the daemons.
fn alone(test: impl AsyncFnOnce() + Send + 'static) {
    let is_there = Command::new("avahi-daemon").arg("--version").output();
    if is_there.is_err() || !nix::unistd::geteuid().is_root() {
        let required = std::env::var("FLYNN_TEST_REQUIRE").unwrap_or_default();
        let missing = "avahi: it takes root and the packages avahi-daemon and avahi-utils";
        assert!(
            !required.split(',').any(|name| name == "avahi"),
            "{missing}"
        );
        eprintln!("skipped: {missing}");
        return;
    }
    // Namespaces belong to a thread, and to all that it starts.
    let thread = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).unwrap();
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(none, "/run", Some("tmpfs"), MsFlags::empty(), none).unwrap();
        let mut ip = Command::new("ip")
            .args(["-batch", "-"])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        ip.stdin.take().unwrap().write_all(DEVICES).unwrap();
        assert!(ip.wait().unwrap().success());
        // The link comes up a moment later; daemons that start before would look again only after seconds.
        let is_up = || {
            let output = Command::new("ip")
                .args(["-br", "link", "show", "mdns0"])
                .output();
            String::from_utf8_lossy(&output.unwrap().stdout).contains(" UP ")
        };
        let tries = (0..1000).find(|_| {
            std::thread::sleep(Duration::from_millis(10));
            is_up()
        });
        tries.expect("the link is up in time");
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime.unwrap().block_on(test());
    });
    thread.join().unwrap();
}

const DEVICES: &[u8] = b"link set lo up
link add mdns0 type veth peer name mdns1
link set mdns1 up
addr add 10.77.0.1/24 dev mdns0
link set mdns0 up multicast on
";

/// The daemon, and the bus that its commands reach it on.
fn avahi() -> [Killed; 2] {
    std::fs::create_dir("/run/dbus").unwrap();
    let bus = Command::new("dbus-daemon")
        .args(["--system", "--nofork", "--nopidfile", "--print-address"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn();
    let mut bus = Killed(bus.unwrap());
    // It prints when it listens.
    let mut address = String::new();
    let mut printed = std::io::BufReader::new(bus.0.stdout.as_mut().unwrap());
    printed.read_line(&mut address).unwrap();
    let config = "[server]\nallow-interfaces=mdns0\nuse-ipv6=no\n";
    std::fs::write("/run/avahi.conf", config).unwrap();
    let args = ["-f", "/run/avahi.conf", "--no-drop-root", "--no-chroot"];
    let daemon = run(Command::new("avahi-daemon").args(args));
    [daemon, bus]
}

fn run(command: &mut Command) -> Killed {
    let command = command.stdout(Stdio::null()).stderr(Stdio::null());
    Killed(command.spawn().unwrap())
}

struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// What Avahi's own browser prints.
struct Browser {
    lines: Lines<BufReader<ChildStdout>>,
    _process: tokio::process::Child,
}

impl Browser {
    fn start(kind: &str) -> Self {
        let mut process = tokio::process::Command::new("avahi-browse")
            .args(["--no-fail", "--resolve", "--parsable", kind])
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        Self {
            lines,
            _process: process,
        }
    }

    /// The next line that begins like this.
    async fn line(&mut self, start: &str) -> String {
        let found = async {
            loop {
                let line = self.lines.next_line().await.unwrap();
                let line = line.expect("avahi-browse goes on");
                if line.starts_with(start) {
                    return line;
                }
            }
        };
        timeout(DEADLINE, found).await.expect("a line in time")
    }
}

/// A response that announces the instance `ghost` at 10.77.0.1:80 for so many seconds.
fn announcement(ttl: u8) -> Vec<u8> {
    let name = |labels: &[&str]| -> Vec<u8> {
        let labels = labels.iter();
        let mut name = labels.fold(Vec::new(), |mut name, label| {
            name.push(u8::try_from(label.len()).unwrap());
            name.extend(label.bytes());
            name
        });
        name.push(0);
        name
    };
    let kind = name(&["_chat", "_tcp", "local"]);
    let ghost = name(&["ghost", "_chat", "_tcp", "local"]);
    let host = name(&["crashed", "local"]);
    let (a, ptr, txt, srv) = (1, 12, 16, 33);
    let records = [
        (&kind, ptr, ghost.clone()),
        (&ghost, srv, [&[0, 0, 0, 0, 0, 80], &*host].concat()),
        (&ghost, txt, vec![0]),
        (&host, a, vec![10, 77, 0, 1]),
    ];
    let mut packet = vec![0, 0, 0x84, 0, 0, 0, 0, 4, 0, 0, 0, 0];
    for (name, kind, data) in records {
        packet.extend(name);
        packet.extend([0, kind, 0, 1, 0, 0, 0, ttl, 0]);
        packet.push(u8::try_from(data.len()).unwrap());
        packet.extend(data);
    }
    packet
}

const DEADLINE: Duration = Duration::from_secs(30);
