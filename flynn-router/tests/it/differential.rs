//! Hostile requests through the router to foreign servers: does one of them see a request that the router did not send?
//!
//! Each hostile request is followed by a harmless one, and connections to the servers are used again. So whoever reads another end
//! of a request than the router takes the rest for a request, or waits for more of it. Both are found by comparing the server's log
//! with the router's.
//!
//! `FLYNN_SEED` chooses other requests, `FLYNN_REQUESTS` how many: 20,000, or 100,000 with `FLYNN_SOAK`.

mod hostile;
#[rustfmt::skip]
mod parts;
mod servers;

use std::{collections::BTreeMap, env, net::SocketAddr, thread, time::Duration};

use flynn_router::Limits;
use futures::{StreamExt as _, stream};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::Instant,
};

use self::servers::{Seen, Server};
use crate::{
    access_log::Lines,
    stage::{Scene, Stage, http},
};

/// How many routers share the work, each on a thread of its own.
const ROUTERS: u64 = 2;

#[test]
fn no_server_sees_a_request_that_the_router_did_not_send() {
    let setting = |name, default| env::var(name).map_or(default, |text| text.parse().unwrap());
    let usual = env::var_os("FLYNN_SOAK").map_or(20_000, |_| 100_000);
    let (seed, requests) = (setting("FLYNN_SEED", 1), setting("FLYNN_REQUESTS", usual));
    let started = Instant::now();
    let servers = Server::start_all();
    let shares: Vec<Share> = thread::scope(|scope| {
        let workers = (0..ROUTERS).map(|first| {
            let numbers = (first..requests).step_by(usize::try_from(ROUTERS).unwrap());
            let servers = &servers;
            scope.spawn(move || Share::run(seed, numbers, servers))
        });
        let workers: Vec<_> = workers.collect();
        let shares = workers.into_iter().map(|worker| worker.join().unwrap());
        shares.collect()
    });
    let mut sent = BTreeMap::new();
    let mut waiting = Vec::new();
    for share in shares {
        sent.extend(share.sent);
        waiting.extend(share.waiting);
    }
    println!(
        "{requests} hostile requests and as many harmless ones in {:?}: {} of them passed on to {} servers",
        started.elapsed(),
        sent.len(),
        servers.len(),
    );
    let mut faults = waiting;
    for server in servers {
        let (name, addr) = (server.name, server.addr);
        faults.extend(compare(name, &server.stop(), sent_to(&sent, addr)));
    }
    for fault in &faults {
        println!("{fault}");
        if let Some(n) = fault.number() {
            let request = hostile::request(seed, n, &format!("{}.test", fault.server));
            println!("    it was in \"{}\"", request.escape_ascii());
        }
    }
    assert!(
        faults.is_empty(),
        "{} disagreements, seed {seed}",
        faults.len()
    );
}

/// A server and the router understood different requests.
#[derive(Debug, Clone)]
struct Fault {
    server: &'static str,
    what: &'static str,
    request: String,
}

impl Fault {
    /// The number of the hostile request, which is in all its paths.
    fn number(&self) -> Option<u64> {
        let (_, rest) = self.request.split_once("case-")?;
        let end = rest.find(|c: char| !c.is_ascii_digit());
        rest[..end.unwrap_or(rest.len())].parse().ok()
    }
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}: {:?}", self.server, self.what, self.request)
    }
}

/// What one router did.
struct Share {
    sent: BTreeMap<String, Sent>,
    /// Requests that a server took for incomplete.
    waiting: Vec<Fault>,
}

impl Share {
    #[tokio::main(flavor = "current_thread")]
    async fn run(seed: u64, numbers: impl Iterator<Item = u64>, servers: &[Server]) -> Self {
        /// Connections at a time.
        const TOGETHER: usize = 32;
        let log = Lines::default();
        let mut stage = stage(servers, log.clone()).await;
        let addr = stage.addr;
        let server = |n| &servers[usize::try_from(n).unwrap() % servers.len()];
        let is_waited_for = async |n| {
            let answer = answer(addr, seed, n, server(n)).await;
            String::from_utf8_lossy(&answer).contains("HTTP/1.1 504")
        };
        let slow = stream::iter(numbers).map(async |n| is_waited_for(n).await.then_some(n));
        let slow: Vec<Option<u64>> = slow.buffer_unordered(TOGETHER).collect().await;
        // A busy machine is slow as well: only who is slow again, and alone, waits for more of the request.
        let mut waiting = Vec::new();
        for n in slow.into_iter().flatten() {
            if is_waited_for(n).await {
                waiting.push(Fault {
                    server: server(n).name,
                    what: "waits for more of a request than the router sent",
                    request: format!("case-{n}"),
                });
            }
        }
        stage.stop();
        stage.ended().await;
        assert_eq!(stage.monitor.stats().dropped_lines, 0);
        let lines = log.all();
        let sent = lines.iter().filter_map(|line| Sent::read(line)).collect();
        Self { sent, waiting }
    }
}

/// A router in front of all servers, each by the host of its name. It waits for nobody for long.
async fn stage(servers: &[Server], log: Lines) -> Stage {
    let mut limits = Limits::default();
    limits.head_timeout = Duration::from_millis(300);
    limits.idle_timeout = Duration::from_millis(300);
    limits.response_timeout = Duration::from_secs(1);
    let mut scene = Scene::new();
    for server in servers {
        let host = format!("{}.test", server.name);
        scene = scene
            .route(http(&host, server.name))
            .await
            .instance(server.name, server.addr)
            .await;
    }
    scene
        .start_with(|builder| builder.with_limits(limits).with_access_log(log).unwrap())
        .await
}

/// What comes back for the request number `n` and the harmless one, until the connection ends.
async fn answer(router: SocketAddr, seed: u64, n: u64, server: &Server) -> Vec<u8> {
    let bytes = hostile::with_harmless(seed, n, &format!("{}.test", server.name));
    let mut answer = Vec::new();
    let exchange = async {
        let mut stream = TcpStream::connect(router).await?;
        stream.write_all(&bytes).await?;
        stream.read_to_end(&mut answer).await
    };
    // Being cut off is an answer too.
    let _ = crate::within("the end of a hostile connection", exchange).await;
    answer
}

/// A request that the router says it sent.
#[derive(Debug, Clone)]
struct Sent {
    to: SocketAddr,
    method: String,
    path: String,
    status: u16,
}

impl Sent {
    /// Reads a line of the access log; `None`: the request had no backend.
    fn read(line: &str) -> Option<(String, Self)> {
        let field = |name| {
            let (_, rest) = line.split_once(name)?;
            Some(rest.split(' ').next()?.trim_matches('"').to_owned())
        };
        let sent = Self {
            to: field(" backend=")?.parse().unwrap(),
            method: field(" method=")?,
            path: field(" path=")?,
            status: field(" status=")?.parse().unwrap(),
        };
        Some((field(" id=")?, sent))
    }
}

fn sent_to(all: &BTreeMap<String, Sent>, addr: SocketAddr) -> BTreeMap<&str, &Sent> {
    let of_server = all.iter().filter(|(_, sent)| sent.to == addr);
    of_server.map(|(id, sent)| (id.as_str(), sent)).collect()
}

/// What a server saw and the router did not send, or the other way round.
fn compare(server: &'static str, seen: &[Seen], mut sent: BTreeMap<&str, &Sent>) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut fault = |what, request| {
        faults.push(Fault {
            server,
            what,
            request,
        });
    };
    let mut unnamed = 0_usize;
    let mut answered = BTreeMap::new();
    for Seen {
        id,
        status,
        request,
    } in seen
    {
        let is_same = |sent: &Sent| {
            let mut words = request.split(' ');
            words.next() == Some(&sent.method)
                && path(words.next().unwrap_or_default()) == path(&sent.path)
        };
        match sent
            .remove(id.as_str())
            .or_else(|| answered.get(id.as_str()).copied())
        {
            Some(it) if is_same(it) => {
                answered.insert(id.as_str(), it);
            }
            // What a server does not understand it cannot name.
            None if *status >= 400 && *status != 404 && id == "-" => unnamed += 1,
            _ => fault(
                "saw a request that the router did not send",
                format!("{id} {status} {request}"),
            ),
        }
    }
    let (refused, missed): (Vec<&Sent>, Vec<&Sent>) =
        sent.values().partition(|sent| sent.status >= 400);
    // What is asked of a server as a whole, Go answers unseen.
    for sent in missed.iter().filter(|sent| sent.path != "*") {
        fault(
            "never saw a request that it answered",
            format!("{} {}", sent.method, sent.path),
        );
    }
    if unnamed > refused.len() {
        fault(
            "refused more requests than it got",
            format!("{unnamed}, not {}", refused.len()),
        );
    }
    faults
}

/// The path of a request target, up to what some logs write in their own way.
fn path(target: &str) -> &str {
    let is_odd = |c: char| !c.is_ascii_alphanumeric() && !"/-.*%".contains(c);
    target.split(is_odd).next().unwrap_or_default()
}
