//! Log drains: real jobs write, and other people's programs read.

use std::{collections::BTreeMap, net::SocketAddr, process::Stdio, sync::Arc, time::Duration};

use flynn_discovery::{
    Backend, Secret,
    backend::{Condition, MemoryBackend},
    http::{Keys, serve},
};
use flynn_host::{
    blob::Bucket,
    http::Client,
    log::{FileLogs, LogDrains},
    runtime::Signal,
};
use flynn_sched::{
    Cluster as _, JobId, JobSpec, Namespace, Phase, Transaction,
    remote::log_drain::{DrainStatus, DrainedApp, LogDrain, Resource, Server, Target},
    spec::RestartPolicy,
};
use futures::StreamExt as _;
use object_store::{ObjectStore as _, ObjectStoreExt as _};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, copy_bidirectional},
    net::{TcpListener, TcpStream},
    process::Command,
    task::JoinSet,
    time::sleep,
};

use crate::{
    fixture::{Cell, eventually, left_in, sh},
    seaweedfs,
    syslog_server::{Received, SyslogServer, read_lines, tally},
};

/// A host that ships its logs.
struct Shipping {
    cell: Cell,
    logs: FileLogs,
    store: Arc<dyn Backend>,
    tasks: JoinSet<()>,
    client: Option<Client>,
}

impl Shipping {
    /// Each job has four files of `file_bytes`. The host remembers one job that is over.
    async fn start(file_bytes: u64) -> Self {
        let cell = Cell::without_host();
        let mut it = Self {
            logs: FileLogs::new(cell.dir.path().join("logs")).with_limits(4, file_bytes),
            cell,
            store: Arc::new(MemoryBackend::new()),
            tasks: JoinSet::new(),
            client: None,
        };
        let drains = it.drains();
        let logs = drains.logs();
        it.cell
            .start_host(|host| host.with_logs(logs).with_past_jobs(1))
            .await;
        it.run(drains).await;
        it
    }

    fn drains(&self) -> LogDrains {
        LogDrains::new(self.logs.clone(), self.cell.dir.path().join("drains"))
    }

    async fn run(&mut self, drains: LogDrains) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        self.client = Some(Client::new(&url, Secret::new(KEY)).unwrap());
        let routes = drains.routes().guarded(Keys::new(vec![Secret::new(KEY)]));
        let served = serve(listener, routes, std::future::pending());
        self.tasks.spawn(async { served.await.unwrap() });
        let host = self.cell.host().handle().clone();
        self.tasks.spawn(drains.run(host, Arc::clone(&self.store)));
    }

    async fn add(&self, drain: LogDrain) {
        let prefix = LogDrain::of(drain.app.as_ref().map(|app| &app.namespace));
        let (key, json) = (prefix.key(&drain.id), serde_json::to_vec(&drain).unwrap());
        self.store
            .put(&key.unwrap(), json.into(), Condition::Any)
            .await
            .unwrap();
    }

    async fn until(
        &self,
        drain: &str,
        is_wanted: impl Fn(&DrainStatus) -> bool + Send + Sync,
    ) -> DrainStatus {
        eventually(&format!("drain {drain} is as wanted"), async || {
            let mut all = self.client.as_ref().unwrap().log_drains().await.unwrap();
            all.remove(drain).filter(&is_wanted)
        })
        .await
    }

    /// A job that writes the next `count` numbers whenever it is told to.
    async fn counter(&self, app: &str, process_type: &str, count: u64) -> Counter {
        // The signal also ends `sleep`, and the shell may say so after the last number.
        let script = format!(
            "exec 2>/dev/null; n=0; trap 'seq $((n+1)) $((n+{count})); n=$((n+{count}))' USR1; echo ready; while :; do sleep 1 & wait $!; done"
        );
        let job = self.cell.place(spec(app, process_type, &script)).await;
        self.cell.until_logged(&job, "ready").await;
        // A job can write before its shim takes signals for it.
        self.cell.until_phase(&job, Phase::Up).await;
        let written = 0;
        Counter {
            job,
            count,
            written,
        }
    }

    async fn write(&self, counter: &mut Counter) {
        let host = self.cell.host().handle();
        host.signal(&counter.job, Signal::parse(10).unwrap())
            .await
            .unwrap();
        counter.written += counter.count;
        let last = flynn_host::log::TailOptions::default().with_lines(1);
        eventually("the job has written", async || {
            let tail = host.log(&counter.job, last.clone()).await.unwrap();
            (tail.lines.last()?.text() == counter.written.to_string()).then_some(())
        })
        .await;
    }

    async fn end(mut self) {
        self.tasks.shutdown().await;
        self.cell.end().await;
    }
}

const KEY: &str = "key";

struct Counter {
    job: JobId,
    count: u64,
    written: u64,
}

impl Counter {
    /// Waits for the job's last number, and returns all that was received.
    async fn arrived(&self, read: impl Fn() -> Vec<Received> + Send + Sync) -> Vec<Received> {
        let last = self.written.to_string();
        let is_last = |it: &Received| it.process.ends_with(self.job.as_str()) && it.text == last;
        eventually(&format!("number {last} has arrived"), async || {
            sleep(Duration::from_millis(100)).await;
            Some(read()).filter(|lines| lines.iter().any(is_last))
        })
        .await
    }
}

fn spec(app: &str, process_type: &str, script: &str) -> JobSpec {
    let metadata = [
        ("flynn-controller.app_name", app),
        ("flynn-controller.type", process_type),
    ];
    JobSpec {
        namespace: Namespace::parse(app).unwrap(),
        metadata: BTreeMap::from(metadata.map(|(key, value)| (key.to_owned(), value.to_owned()))),
        ..sh(script)
    }
}

fn drain(id: &str, target: Target) -> LogDrain {
    LogDrain {
        id: id.to_owned(),
        app: None,
        target,
        shown_url: String::new(),
        process_types: Vec::new(),
        text: String::new(),
        uses_ids: false,
        prefix: String::new(),
        created_ms: 0,
    }
}

fn of_shop(drain: LogDrain) -> LogDrain {
    let app = Some(DrainedApp {
        namespace: Namespace::parse("shop").unwrap(),
        name: "shop".to_owned(),
        request_marker: "ready".to_owned(),
    });
    LogDrain { app, ..drain }
}

fn plain(addr: SocketAddr) -> Server {
    Server {
        host: addr.ip().to_string(),
        port: addr.port(),
        is_tls: false,
        authority: String::new(),
    }
}

fn encrypted(addr: SocketAddr, authority: &str) -> Server {
    Server {
        is_tls: true,
        authority: authority.to_owned(),
        ..plain(addr)
    }
}

/// A certificate for 127.0.0.1 and 127.0.0.99 that is its own authority, and its key.
fn identity() -> (String, String) {
    let pair =
        rcgen::generate_simple_self_signed(["127.0.0.1", "127.0.0.99"].map(str::to_owned)).unwrap();
    (pair.cert.pem(), pair.signing_key.serialize_pem())
}

fn has_error(status: &DrainStatus, part: &str) -> bool {
    status
        .last_error
        .as_ref()
        .is_some_and(|it| it.0.contains(part))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rsyslog_misses_no_line_though_it_hangs_dies_and_stays_away_and_the_shipper_is_restarted() {
    let mut host = Shipping::start(FileLogs::DEFAULT_FILE_BYTES).await;
    let mut rsyslog = SyslogServer::rsyslog("127.0.0.1");
    rsyslog.start();
    host.add(drain("d", Target::Syslog(plain(rsyslog.addr))))
        .await;
    let mut web = host.counter("shop", "web", 40_000).await;
    let mut worker = host.counter("blog", "worker", 500).await;
    host.write(&mut web).await;
    web.arrived(|| rsyslog.lines()).await;

    // These lines are sent, and die in its socket.
    rsyslog.freeze();
    host.write(&mut worker).await;
    host.until("d", |it| it.lag_lines == 0).await;
    rsyslog.kill();
    host.write(&mut web).await;
    host.until("d", |it| has_error(it, "refused") && it.lag_lines > 40_000)
        .await;
    let away = if std::env::var_os("FLYNN_SOAK").is_some() {
        60
    } else {
        2
    };
    sleep(Duration::from_secs(away)).await;

    host.tasks.shutdown().await;
    host.write(&mut worker).await;
    host.run(host.drains()).await;
    rsyslog.start();
    worker.arrived(|| rsyslog.lines()).await;
    let lines = web.arrived(|| rsyslog.lines()).await;
    let jobs = tally(&lines);
    let (of_web, of_worker) = (
        &jobs[&*format!("web.{}", web.job)],
        &jobs[&*format!("worker.{}", worker.job)],
    );
    assert!(of_web.last > 80_000 && of_worker.last > 1000, "{jobs:?}");
    assert_eq!(of_web.dropped + of_worker.dropped, 0);
    assert!(
        (1..40_000).contains(&of_web.repeated),
        "only the window is sent again: {jobs:?}"
    );
    assert!(
        lines
            .iter()
            .all(|it| it.host == "h1" && (it.app == "shop") == it.process.starts_with("web."))
    );
    let status = host
        .until("d", |it| it.lag_lines == 0 && !it.is_failing)
        .await;
    assert_eq!(status.dropped_lines, 0);
    figures(format_args!("away for {away} s: {of_web:?}, {of_worker:?}"));
    host.end().await;
}

/// The figures of a run, for `--nocapture`.
#[allow(clippy::print_stderr, reason = "the harness captures it")]
fn figures(text: std::fmt::Arguments<'_>) {
    eprintln!("{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_stays_bounded_while_one_receiver_hangs_and_another_is_away() {
    // Other tests of this process would be weighed too, so it runs again in a process of its own.
    const ALONE: &str = "FLYNN_TEST_ALONE";
    if std::env::var_os(ALONE).is_none() {
        let mut again = Command::new(std::env::current_exe().unwrap());
        again.args(["drains::memory_stays_bounded", "--nocapture"]);
        let output = again
            .env(ALONE, "1")
            .kill_on_drop(true)
            .output()
            .await
            .unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && said.contains("KiB"),
            "{output:?}"
        );
        return figures(format_args!("{said}"));
    }
    let resident_kib = || -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find_map(|it| it.strip_prefix("RssAnon:"));
        line.unwrap().trim_end_matches("kB").trim().parse().unwrap()
    };
    let host = Shipping::start(FileLogs::DEFAULT_FILE_BYTES).await;
    let hanging = TcpListener::bind("127.0.0.1:0").await.unwrap();
    // On an address of its own: the process of the other tests hands out the same ports.
    let mut rsyslog = SyslogServer::rsyslog("127.0.0.2");
    for (id, addr) in [
        ("hangs", hanging.local_addr().unwrap()),
        ("away", rsyslog.addr),
    ] {
        host.add(drain(id, Target::Syslog(plain(addr)))).await;
    }
    // A round is 3 MB: it fits into the log, so that a drain could keep all of it.
    let script = "exec 2>/dev/null; trap 'yes $(printf %0999d 0) | head -n 3000' USR1; echo ready; while :; do sleep 1 & wait $!; done";
    let job = host.cell.place(spec("shop", "web", script)).await;
    host.cell.until_logged(&job, "ready").await;
    host.cell.until_phase(&job, Phase::Up).await;
    let rounds = std::env::var_os("FLYNN_SOAK").map_or(25, |_| 200);
    let mut weights = Vec::new();
    for round in 1..=rounds {
        let signal = Signal::parse(10).unwrap();
        host.cell
            .host()
            .handle()
            .signal(&job, signal)
            .await
            .unwrap();
        host.until("away", |it| it.lag_lines + it.dropped_lines > round * 3000)
            .await;
        weights.push(resident_kib());
    }
    let (early, most) = (weights[4], *weights.iter().max().unwrap());
    assert!(most < early + 24 * 1024, "KiB after each 3 MB: {weights:?}");

    host.until("hangs", |it| it.dropped_lines > 0).await;
    rsyslog.start();
    let tallied = eventually("the last line has arrived", async || {
        sleep(Duration::from_millis(100)).await;
        tally(&rsyslog.lines())
            .into_values()
            .find(|it| it.last > rounds * 3000)
    })
    .await;
    figures(format_args!(
        "{early} KiB after 15 MB, at most {most} KiB until {} MB: {tallied:?}",
        rounds * 3
    ));
    host.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn syslog_ng_is_told_by_tls_which_lines_a_full_log_has_lost() {
    let host = Shipping::start(10_000).await;
    let (certificate, key) = identity();
    let mut server = SyslogServer::syslog_ng("127.0.0.1", &certificate, &key);
    let target = |authority| Target::Syslog(encrypted(server.addr, authority));
    host.add(drain("d", target(&certificate))).await;
    host.add(drain("stranger", target(""))).await;
    let mut web = host.counter("shop", "web", 10_000).await;
    host.write(&mut web).await;
    host.until("d", |it| it.dropped_lines > 5000).await;
    server.start();
    let lines = web.arrived(|| server.lines()).await;
    let job = tally(&lines).into_values().next().unwrap();
    let status = host.until("d", |it| it.lag_lines == 0).await;
    assert!(job.last > 10_000 && job.repeated == 0, "{job:?}");
    assert_eq!(job.dropped, status.dropped_lines);
    host.until("stranger", |it| has_error(it, "invalid peer certificate"))
        .await;
    host.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn https_receivers_get_every_line_beside_a_receiver_that_never_answers() {
    let host = Shipping::start(FileLogs::DEFAULT_FILE_BYTES).await;
    let (dir, (certificate, key)) = (tempfile::tempdir().unwrap(), identity());
    std::fs::write(dir.path().join("identity.pem"), key + &certificate).unwrap();
    let mut python = Command::new("python3");
    python
        .args(["-c", include_str!("https_receiver.py")])
        .current_dir(dir.path());
    let mut python = python
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut said = BufReader::new(python.stdout.take().unwrap()).lines();
    let port = said.next_line().await.unwrap().unwrap().parse().unwrap();
    let resource = |addr, path: &str| Resource {
        server: encrypted(addr, &certificate),
        path: path.to_owned(),
        login: Some(("user".to_owned(), "s3cret".to_owned())),
    };
    let (addr, stuck) = (
        ([127, 0, 0, 99], port).into(),
        TcpListener::bind("127.0.0.99:0").await.unwrap(),
    );
    host.add(drain(
        "a",
        Target::Logplex(resource(stuck.local_addr().unwrap(), "/")),
    ))
    .await;
    host.add(drain(
        "logplex",
        Target::Logplex(resource(addr, "/logplex")),
    ))
    .await;
    host.add(drain(
        "bulk",
        Target::Elasticsearch(resource(addr, "/logs/_bulk")),
    ))
    .await;
    host.add(drain("picky", Target::Logplex(resource(addr, "/picky"))))
        .await;
    host.add(drain("locked", Target::Logplex(resource(addr, "/locked"))))
        .await;
    let mapped = Target::Elasticsearch(resource(addr, "/mapped/_bulk"));
    host.add(drain("mapped", mapped)).await;
    let of_host = resource(([127, 0, 0, 1], 2375).into(), "/containers/create");
    host.add(drain("local", Target::Logplex(of_host))).await;
    let mut web = host.counter("shop", "web", 5000).await;
    host.write(&mut web).await;
    host.until("local", |it| has_error(it, "own machines"))
        .await;
    let lines = web.arrived(|| read_lines(&dir.path().join("picky"))).await;
    let numbers = lines.iter().filter_map(|it| it.text.parse::<u64>().ok());
    assert!(numbers.eq((1..=5000).filter(|n| ![13, 14].contains(n))));
    let status = host.until("picky", |it| !it.is_failing).await;
    assert!(
        status.dropped_lines == 2 && has_error(&status, "dropped"),
        "{status:?}"
    );
    let status = host.until("locked", |it| has_error(it, "403")).await;
    assert_eq!(status.dropped_lines, 0);
    host.until("mapped", |it| it.is_failing && has_error(it, "refuses all"))
        .await;
    for (name, refused) in [("logplex", 0), ("bulk", 1)] {
        // The line that the index refuses may be alone in its batch.
        let has_failed = |it: &_| has_error(it, "503") || has_error(it, "refuses all");
        let status = host
            .until(name, |it| it.lag_lines == 0 && has_failed(it))
            .await;
        let lines = web.arrived(|| read_lines(&dir.path().join(name))).await;
        let job = tally(&lines).into_values().next().unwrap();
        assert!(job.last > 5000 && job.dropped == 0, "{job:?}");
        assert_eq!(
            job.repeated == 0,
            name == "bulk",
            "ids keep repeated lines out"
        );
        assert_eq!(status.dropped_lines, refused);
    }
    host.until("a", |it| it.lag_lines > 5000).await;
    host.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_drain_of_an_app_gets_only_its_chosen_lines_and_reaches_nothing_of_the_host() {
    let host = Shipping::start(FileLogs::DEFAULT_FILE_BYTES).await;
    // On a host at 127.0.0.1, this address stands for another machine.
    let mut rsyslog = SyslogServer::rsyslog("127.0.0.99");
    rsyslog.start();
    let mut chosen = of_shop(drain("d", Target::Syslog(plain(rsyslog.addr))));
    chosen.process_types = vec!["web".to_owned(), "router".to_owned()];
    chosen.text = "10".to_owned();
    host.add(chosen).await;
    // The second is no router: it is not a part of the platform.
    for (app, process_type) in [("blog", "web"), ("router", "web"), ("shop", "worker")] {
        let job = host
            .cell
            .place(spec(app, process_type, "echo ready 10; sleep 100"))
            .await;
        host.cell.until_logged(&job, "ready").await;
    }
    let mut web = host.counter("shop", "web", 100).await;
    host.write(&mut web).await;
    web.arrived(|| rsyslog.lines()).await;
    host.until("d", |it| it.lag_lines == 0).await;
    let lines = rsyslog.lines();
    assert!(
        lines
            .iter()
            .all(|it| it.process == format!("web.{}", web.job) && it.text.contains("10")),
        "{lines:?}"
    );

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to = |name: &str| {
        let (host, addr) = (name.to_owned(), listener.local_addr().unwrap());
        Target::Syslog(Server {
            host,
            ..plain(addr)
        })
    };
    let file = Target::File {
        name: "all".to_owned(),
    };
    let targets = [
        (to("127.0.0.1"), "own machines"),
        (to("2130706433"), "own machines"),
        (to("::ffff:127.0.0.1"), "own machines"),
        (to("0.0.0.0"), "special address"),
        (file, "that file"),
    ];
    for (n, (target, why)) in targets.into_iter().enumerate() {
        host.add(of_shop(drain(&n.to_string(), target))).await;
        host.until(&n.to_string(), |it| has_error(it, why)).await;
    }
    host.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_of_a_job_that_has_ended_is_kept_while_a_drain_may_need_it() {
    let host = Shipping::start(FileLogs::DEFAULT_FILE_BYTES).await;
    let mut rsyslog = SyslogServer::rsyslog("127.0.0.1");
    host.add(drain("d", Target::Syslog(plain(rsyslog.addr))))
        .await;
    for n in 0..4 {
        let mut spec = spec("shop", "", &format!("echo last words {n}"));
        spec.restart = RestartPolicy::Never;
        let job = host.cell.place(spec).await;
        host.cell.until_phase(&job, Phase::Done).await;
        host.cell
            .cluster
            .commit(Transaction::default().remove(job))
            .await
            .unwrap();
    }
    let handle = host.cell.host().handle();
    eventually("the host forgets three jobs", async || {
        (handle.jobs().len() == 1).then_some(())
    })
    .await;
    host.until("d", |it| it.is_failing).await;
    rsyslog.start();
    eventually("all last words have arrived", async || {
        let words = rsyslog
            .lines()
            .into_iter()
            .filter(|it| it.text.starts_with("last words"));
        (words.count() == 4).then_some(())
    })
    .await;
    let logs = || left_in(&host.cell.dir.path().join("logs")).len();
    assert_eq!(logs(), 4, "syslog has confirmed nothing");
    let key = LogDrain::of(None).key("d").unwrap();
    host.store.delete(&key, Condition::Any).await.unwrap();
    eventually("one log is left", async || (logs() == 1).then_some(())).await;
    host.end().await;
}

/// Lines of JSON, as files and buckets have them.
fn documents(text: &str) -> Vec<Received> {
    let document = |line| {
        let it: serde_json::Value = serde_json::from_str(line).ok()?;
        let text = |name: &str| it[name].as_str().unwrap().to_owned();
        Some(Received {
            host: text("host"),
            app: text("app"),
            process: text("job"),
            seq: it["seq"].as_u64().unwrap(),
            text: text("message"),
        })
    };
    text.lines().filter_map(document).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_gets_every_line_since_its_drain_was_added() {
    let host = Shipping::start(FileLogs::DEFAULT_FILE_BYTES).await;
    let mut web = host.counter("shop", "web", 100).await;
    let mut new = drain(
        "d",
        Target::File {
            name: "all".to_owned(),
        },
    );
    sleep(Duration::from_millis(2)).await;
    new.created_ms = jiff::Timestamp::now().as_millisecond().cast_unsigned();
    host.add(new).await;
    host.write(&mut web).await;
    let path = host.cell.dir.path().join("drains/files/all.log");
    let lines = web
        .arrived(|| documents(&std::fs::read_to_string(&path).unwrap_or_default()))
        .await;
    assert!(lines.iter().all(|it| it.text != "ready"));
    assert!(
        lines
            .iter()
            .filter_map(|it| it.text.parse::<u64>().ok())
            .eq(1..=100)
    );
    host.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_gets_every_line() {
    let bucket = async {
        tokio::task::spawn_blocking(seaweedfs::bucket)
            .await
            .unwrap()
    };
    flynn_host::conformance::run(bucket, ship_to).await;
}

async fn ship_to(bucket: Bucket) {
    let mut host = Shipping::start(FileLogs::DEFAULT_FILE_BYTES).await;
    let mut web = host.counter("shop", "web", 3000).await;
    host.write(&mut web).await;
    let endpoint = bucket.endpoint.clone().unwrap();
    // The server has the host's own address, which the drain may not reach.
    let server: SocketAddr = endpoint.strip_prefix("http://").unwrap().parse().unwrap();
    let relay = TcpListener::bind("127.0.0.99:0").await.unwrap();
    let addr = relay.local_addr().unwrap();
    host.tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut from, _)) = relay.accept().await {
            let mut to = TcpStream::connect(server).await.unwrap();
            connections.spawn(async move { copy_bidirectional(&mut from, &mut to).await });
        }
    });
    for (id, secret) in [("d", seaweedfs::SECRET), ("wrong", "s3cret")] {
        let resource = Resource {
            server: plain(addr),
            path: format!("/{}/my logs", bucket.name),
            login: Some((bucket.access_key_id.clone(), secret.to_owned())),
        };
        let region = bucket.region.clone();
        host.add(drain(id, Target::S3 { resource, region })).await;
    }
    host.until("wrong", |it| has_error(it, "403")).await;
    let reader = object_store::aws::AmazonS3Builder::new()
        .with_endpoint(endpoint)
        .with_allow_http(true)
        .with_bucket_name(bucket.name)
        .with_access_key_id(bucket.access_key_id)
        .with_secret_access_key(bucket.secret_access_key);
    let reader = reader.build().unwrap();
    let first = async || reader.list(Some(&"my logs".into())).next().await;
    let object = eventually("an object is there", first).await.unwrap();
    let bytes = reader
        .get(&object.location)
        .await
        .unwrap()
        .bytes()
        .await
        .unwrap();
    let text = std::io::read_to_string(flate2::read::GzDecoder::new(&*bytes)).unwrap();
    assert!(tally(&documents(&text))[web.job.as_str()].last > 3000);
    host.end().await;
}
