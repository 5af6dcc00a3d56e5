//! How fast the controller follows what is asked of it, with 10,000 apps: over a store of one member on disk, as on a
//! single server. The controller is a process of its own that reaches the store by HTTP, as in the platform.
//!
//! `cargo bench -p flynn-benches --bench controller`. No peer runs here: the original needs PostgreSQL and hosts of its own.
#![allow(
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "a bench talks to its terminal"
)]

use std::{
    env, fs,
    process::{Command, ExitCode},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result};
use flynn_benches::{Metric, Program, Report, free_port, workspace_root};
use flynn_controller::{
    Controller, Platform,
    auth::StaticKeys,
    http::{Client, EventQuery, Secret, Server},
    model::{App, EventKind, ProcessType, Release, ScaleRequest},
    store::NewEvent,
};
use flynn_discovery::{
    Backend, Registry,
    backend::{
        RemoteBackend,
        raft::{RaftBackend, RaftConfig, RocksLog, TcpTransport},
    },
    http::{discovery_router, serve},
};
use flynn_sched::{
    Cluster as _, DiscoveryCluster, Driver, Host, HostId, HostLink as _, Resources,
    scheduler::ServiceScheduler,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::{net::TcpListener, time::Instant};

const APPS: usize = 10_000;
const STREAMS: usize = 1_000;
const ROUNDS: usize = 20;
const KEY: &str = "bench";

/// The variable that tells the controller's process where the store is, and the one with its own address.
const STORE: &str = "FLYNN_BENCH_STORE";
const ADDR: &str = "FLYNN_BENCH_ADDR";

fn main() -> ExitCode {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime");
    let done = match (env::var(STORE), env::var(ADDR)) {
        (Ok(store), Ok(addr)) => runtime.block_on(controller(store, &addr)),
        _ => runtime.block_on(bench()),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench controller: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn controller(store: String, addr: &str) -> Result<()> {
    let backend: Arc<dyn Backend> = Arc::new(RemoteBackend::new(vec![store], None)?);
    let cluster = Arc::new(DiscoveryCluster::new(Arc::clone(&backend)));
    let platform = Platform::new(backend, cluster);
    let _controller = Controller::new(platform.clone()).start();
    let keys = Arc::new(StaticKeys::new([("bench", KEY)])?);
    let router = Server::new(platform, keys).into_router();
    serve(
        TcpListener::bind(addr).await?,
        router,
        std::future::pending(),
    )
    .await?;
    Ok(())
}

async fn bench() -> Result<()> {
    let target = workspace_root().join("target");
    fs::create_dir_all(&target)?;
    let dir = tempfile::tempdir_in(target)?;
    let addr = format!("127.0.0.1:{}", free_port()?);
    let backend = RaftBackend::start(
        RaftConfig::new(&addr, "bench").founding(),
        RocksLog::new(dir.path()),
        TcpTransport::new(TcpListener::bind(&addr).await?, Secret::new(KEY)),
    )
    .await?;
    backend.wait_for_leader(Duration::from_secs(20)).await?;
    let backend: Arc<dyn Backend> = Arc::new(backend);
    let cluster = Arc::new(DiscoveryCluster::new(Arc::clone(&backend)));
    let platform = Platform::new(
        Arc::clone(&backend),
        Arc::<DiscoveryCluster>::clone(&cluster),
    );

    // One host that takes whatever it is given, and the scheduler.
    let host = Host::new(
        HostId::parse("host")?,
        Resources {
            cpu_millis: 64_000_000,
            memory_bytes: 64 << 40,
            disk_bytes: 64 << 40,
        },
    );
    let id = host.id.clone();
    let _member = cluster.join(host).await?;
    let driver = Driver::on_tokio(Arc::<DiscoveryCluster>::clone(&cluster));
    let driver = driver.with_scheduler(ServiceScheduler::new());
    tokio::spawn(driver.run(std::future::pending()));

    let apps = stream::iter(0..APPS).map(async |n| an_app(&platform, n).await);
    let apps: Vec<Release> = apps.buffer_unordered(64).try_collect().await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let store = format!("http://{}", listener.local_addr()?);
    let registry = Registry::new(Arc::clone(&backend));
    let router = discovery_router(registry, Arc::clone(&backend), None);
    tokio::spawn(serve(listener, router, std::future::pending()));
    let addr = format!("127.0.0.1:{}", free_port()?);
    let mut command = Command::new(env::current_exe()?);
    let command = command.env(STORE, store).env(ADDR, &addr);
    let controller = Program::start(command, addr.parse()?)?;
    let client = Client::new(vec![format!("http://{addr}")], Secret::new(KEY))?;

    let mut report = Report::new("controller");
    let case = |what: &str| format!("{APPS} apps, {what}");
    let lists = ["the first page of 100", "the list of them"];
    let lists = lists.map(|what| Metric::lower(case(what), "ms"));
    let listed = async || {
        let began = Instant::now();
        client.apps_by_name(100, None).await?;
        let page = millis(began);
        let began = Instant::now();
        client.apps().await?;
        Ok(vec![page, millis(began)])
    };
    report.alone(ROUNDS, &lists, listed).await?;

    let mut turn = 0;
    let follows = Metric::lower(case("from a scale request to the cell's group"), "ms");
    let reconciled = async || {
        let release = &apps[turn];
        turn += 1;
        let mut states = cluster.watch();
        let request =
            ScaleRequest::to(&release.app_id, &release.id, [("web".to_owned(), 1)].into());
        platform.scale(request).await?;
        let began = Instant::now();
        let group = flynn_controller::reconcile::group_id(&release.app_id, &release.id, "web")?;
        while let Some(state) = states.next().await {
            if state?.group(&group).is_some() {
                break;
            }
        }
        Ok(vec![millis(began)])
    };
    report.alone(ROUNDS, &[follows], reconciled).await?;

    let mut turn = ROUNDS;
    let starts = Metric::lower(case("from a deployment's request to its first job"), "ms");
    let deployed = async || {
        let release = &apps[turn];
        turn += 1;
        let counts = [("web".to_owned(), 1)].into();
        let mut new = flynn_controller::model::NewDeployment::of(&release.id);
        new.processes = counts;
        let mut jobs = cluster.assignments(&id);
        let began = Instant::now();
        client.create_deployment(&release.app_id, &new).await?;
        while let Some(jobs) = jobs.next().await {
            let is_its = |job: &Arc<flynn_sched::Job>| job.group.as_str().contains(&*release.id);
            if jobs?.iter().any(is_its) {
                break;
            }
        }
        Ok(vec![millis(began)])
    };
    report.alone(ROUNDS, &[starts], deployed).await?;

    let query = EventQuery::default().only(&[EventKind::Route]);
    let opened = stream::iter(0..STREAMS).map(async |_| client.events(&query, None).await);
    let mut streams: Vec<_> = opened.buffered(32).try_collect().await?;
    let heard = Metric::lower(format!("event until {STREAMS} streams have it, p99"), "ms");
    let told = async || {
        let began = Instant::now();
        let event = NewEvent::new(EventKind::Route, "", "bench", &());
        platform.store().record(event).await?;
        let heard = streams.iter_mut().map(async |events| {
            let event = events.next().await.context("a stream has ended")?;
            event.map(|_| millis(began)).map_err(anyhow::Error::from)
        });
        let mut heard = futures::future::try_join_all(heard).await?;
        heard.sort_by(f64::total_cmp);
        Ok(vec![heard[STREAMS * 99 / 100]])
    };
    report.alone(ROUNDS, &[heard], told).await?;

    let memory = format!("{STREAMS} streams and {}", case("memory"));
    let memory = Metric::lower(memory, "MiB");
    report
        .alone(1, &[memory], async || Ok(vec![controller.resident_mib()?]))
        .await?;
    report.write()
}

/// An app with a release that does not run yet.
async fn an_app(platform: &Platform, n: usize) -> Result<Release> {
    let app = platform.create_app(App::named(format!("app-{n}"))).await?;
    let release = Release {
        app_id: app.id,
        env: [(
            "DATABASE_URL",
            "postgres://user:password@db.example.com/app",
        )]
        .into(),
        processes: [("web".to_owned(), ProcessType::command(["./server"]))].into(),
        ..Release::default()
    };
    Ok(platform.create_release(release).await?)
}

fn millis(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1000.0
}
