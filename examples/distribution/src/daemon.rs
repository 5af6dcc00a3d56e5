//! The daemon of a host: a member of the cell's store, the discovery API over it, and the host that runs jobs.

mod blobs;
pub(crate) mod floating_address;
mod name_server;
mod recover;
mod routers;
mod secrets;
mod store;

use std::{
    collections::BTreeMap,
    fs::File,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use axum::{
    extract::{Request, State},
    middleware::{self, Next},
    response::{IntoResponse as _, Redirect, Response},
};
use flynn_controller::{metrics::HistoryFiles, secret::Keyring};
use flynn_discovery::{
    Backend, Credentials, Identity, Registry,
    cli::program,
    credentials::Certificate,
    http::{Failure, Keys, RaftInfo, discovery_router, serve_as},
};
use flynn_host::{
    Host,
    blob::RegistryPeers,
    host::HostBuilder,
    image::{ArtifactStore, BlobSource},
    log::{FileLogs, LogDrains},
    network::{HostNetwork, OpenPorts, RoutedNetwork, default_range},
    operator::cell_router,
    runtime::{DockerRuntime, Oci, process::ProcessRuntime},
};
use flynn_router::{DiscoveryRouteStore, RouteStore as _, Rule};
use flynn_sched::remote::DiscoveryCluster;
use futures::{Stream, StreamExt as _, TryStreamExt as _, future::ready, stream};
use tokio::{net::TcpListener, sync::watch, task::JoinSet, time::timeout};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

pub use self::recover::recover;
use self::{
    blobs::Blobs,
    floating_address::Floating,
    name_server::NameServer,
    routers::{Routers, Senders},
    store::Store,
};
use crate::{
    access::Roles,
    identity::{self, Admissions, JOIN, PartsEnv, RENEW},
    listen, metrics,
    settings::{self, DISCOVERY_PORT, HOST_PORT, Network, Runtime, Settings},
    upgrade::RELEASE,
};

/// Runs a host until it is told to stop. Its jobs go on: a daemon that is replaced finds them again.
///
/// # Errors
///
/// When the host cannot start, or can no longer do its work; the error says why in one sentence.
pub async fn run(data_dir: PathBuf) -> Result<()> {
    let exe = std::env::current_exe().context("our own program cannot be found")?;
    let bin_dir = exe.parent().context("a program lies in a directory")?;
    let home = Home::open(&data_dir, bin_dir).await?;
    let mut stop = std::pin::pin!(program::shutdown()?);
    let store = tokio::select! {
        store = Store::open(&home.settings, &home.data_dir, &home.certificate) => store?,
        () = &mut stop => return Ok(()),
    };
    let until = async {
        tokio::select! {
            () = stop => Ok(()),
            error = store.failed() => Err(error),
        }
    };
    let _scheduling = AbortOnDropHandle::new(tokio::spawn(store.schedule()));
    let mut servers = JoinSet::new();
    let outcome = home.serve(&store, until, &mut servers).await;
    store.close().await;
    // Nobody renews the host's lease now, so a long transfer must not hold up the next daemon.
    let answered = async { while servers.join_next().await.is_some() {} };
    let _ = timeout(LAST_ANSWERS, answered).await;
    outcome
}

/// Runs a host on a store that is there already, until this is dropped: several hosts of a test share one in memory.
///
/// # Errors
///
/// As [`run`].
pub async fn run_on(backend: Arc<dyn Backend>, data_dir: &Path, bin_dir: &Path) -> Result<()> {
    let home = Home::open(data_dir, bin_dir).await?;
    let (store, until) = (Store::External(backend), std::future::pending());
    home.serve(&store, until, &mut JoinSet::new()).await
}

/// A host before it has a store: its settings, its lock and its listeners.
struct Home {
    settings: Settings,
    certificate: Certificate,
    data_dir: PathBuf,
    /// Where the platform's binaries are.
    bin_dir: PathBuf,
    discovery: TcpListener,
    api: TcpListener,
    /// `None` if it does not answer DNS.
    names: Option<NameServer>,
    routers: watch::Sender<Routers>,
    /// Locked as long as the daemon runs: `make clean` looks.
    _settings: File,
}

impl Home {
    async fn open(data_dir: &Path, bin_dir: &Path) -> Result<Self> {
        let settings = Settings::load(data_dir)?;
        let certificate = settings::read_certificate(data_dir)?;
        let known = &certificate.identity().host;
        ensure!(
            settings.id.as_str() == known,
            "the cell knows this host as {known}, and a host cannot be renamed: write `id = \"{known}\"` in {}",
            settings::settings_path(data_dir).display()
        );
        let data_dir = std::fs::canonicalize(data_dir)?;
        // Only a warning, so that an upgrade stops no host.
        if let Err(why) = settings::ensure_private(settings.runtime, &data_dir) {
            tracing::warn!("{why}");
        }
        let file = File::open(settings::settings_path(&data_dir))?;
        ensure!(
            file.try_lock().is_ok(),
            "another daemon runs with the data directory {}: stop it first, or give this one a directory of its own",
            data_dir.display()
        );
        // Such jobs run as other users and need a way through the directory, so the host closes its entries instead.
        let jobs_pass =
            settings.runtime == Runtime::Process && rustix::process::geteuid().is_root();
        if !jobs_pass && let Err(why) = settings::close(&data_dir) {
            tracing::warn!("{why:#}");
        }
        // Before anything is started, so that a port in use is told at once.
        let discovery = listen(settings.addr, DISCOVERY_PORT, "discovery API").await?;
        let api = listen(settings.addr, HOST_PORT, "host API").await?;
        let routers = watch::Sender::default();
        let names = match settings.no_dns {
            true => None,
            false => NameServer::serve(settings.addr, &data_dir, routers.subscribe()).await,
        };
        Ok(Self {
            names,
            routers,
            settings,
            certificate,
            data_dir,
            bin_dir: bin_dir.to_owned(),
            discovery,
            api,
            _settings: file,
        })
    }

    /// Serves discovery, waits until the store is ready, and runs jobs `until` it is told to stop. Then `servers` only finish
    /// what they have begun.
    async fn serve(
        self,
        store: &Store,
        until: impl Future<Output = Result<()>>,
        servers: &mut JoinSet<std::io::Result<()>>,
    ) -> Result<()> {
        let (backend, info) = (store.backend(), store.info());
        let mut until = std::pin::pin!(until);
        // Before anything is served: this host's router would read an empty store, and drop its routes.
        let known =
            identity::wait_for_cell(&*backend, &self.settings, &self.data_dir, &self.certificate);
        tokio::select! {
            known = known => known?,
            ended = &mut until => return ended,
        }
        let registry = Registry::new(Arc::clone(&backend));
        let stopped = CancellationToken::new();
        // The servers end with this function, also when it fails.
        let stopping = stopped.clone().drop_guard();
        let password = settings::read_store_password(&self.data_dir)?;
        // Its clones share one copy of the cell.
        let cell = DiscoveryCluster::new(Arc::clone(&backend));
        let admissions = Admissions::new(
            Arc::clone(&backend),
            cell.clone(),
            info.clone(),
            &self.data_dir,
            &self.settings,
            password.as_ref(),
        );
        let own = self.certificate.identity();
        let is_worker = own.role == Identity::WORKER;
        let admitted_as = own.clone();
        let has_external_store = self.settings.store.is_some();
        let (known, knows_hosts) = watch::channel(false);
        let opened = async {
            store.ready().await?;
            admissions.found(&self.settings.founders).await?;
            identity::read_hosts(&*backend, &self.certificate).await;
            if has_external_store {
                identity::check_admitted(&*backend, &admitted_as).await?;
            }
            known.send_replace(true);
            anyhow::Ok(())
        };
        let roles = Roles::new(cell.clone());
        let keys = Keys::default().with_policy(roles.clone());
        let open = ["/ping", JOIN, RENEW].into_iter();
        let open = open.fold(keys.clone(), Keys::with_open_path);
        let router = discovery_router(registry.clone(), store.served(), info.clone())
            .merge(Arc::clone(&admissions).routes())
            .guarded(open)
            .layer(middleware::from_fn_with_state(knows_hosts, wait_for_hosts));
        let letting = Arc::clone(&admissions).let_operator_in(own.clone());
        let _letting = AbortOnDropHandle::new(tokio::spawn(letting));
        let router = match info.clone() {
            Some(info) => router.layer(middleware::from_fn_with_state(info, redirect)),
            None => router,
        };
        let blobs = Blobs::new(&registry, self.settings.addr, &self.certificate);
        let logs = FileLogs::new(self.data_dir.join("logs"));
        let mut drains = LogDrains::new(logs, self.data_dir.join("drains"));
        if is_worker {
            drains = drains.on_worker();
        }
        let host = start_host(
            &self.settings,
            (&self.data_dir, &self.bin_dir, drains.logs()),
            PartsEnv {
                own: self.certificate.clone(),
                settings: self.settings.clone(),
                data_dir: self.data_dir.clone(),
                env: parts_env(self.settings.addr, self.settings.zone.as_ref()),
            },
            Arc::clone(&backend),
            &roles,
            self.names.as_ref(),
            blobs.clone(),
        );
        let id = &self.settings.id;
        let credentials = Credentials::from(self.certificate.clone());
        servers.spawn(serve_as(
            self.discovery,
            credentials.clone(),
            router,
            stopped.clone().cancelled_owned(),
        ));
        if let Some(names) = &self.names {
            names.know(registry);
        }
        tracing::info!(host = %id, addr = %self.settings.addr, "host is starting");
        tokio::select! {
            ready = opened => ready?,
            ended = &mut until => return ended,
        }
        let following = identity::follow(Arc::clone(&backend), self.certificate.clone());
        let _following = AbortOnDropHandle::new(tokio::spawn(following));
        // The blob store outlives the host API, so that uploads under way are still replicated.
        let blobs_stop = CancellationToken::new();
        let api_ended = blobs_stop.clone().drop_guard();
        let mut open = axum::Router::new();
        if !is_worker {
            open = blobs.router();
            let dir = self.data_dir.join("blobs");
            let kept = blobs.keep(dir, Arc::clone(&backend), keys.clone(), blobs_stop);
            servers.spawn(async move { kept.await.map_err(std::io::Error::other) });
        }
        let host = host.await?;
        let mut router = flynn_host::http::router(host.handle().clone()).merge(drains.routes());
        let own = self.certificate.clone();
        router = router.merge(metrics::of_daemon(
            host.handle(),
            &drains,
            info.clone(),
            own,
        ));
        let shipping = drains.run(host.handle().clone(), Arc::clone(&backend));
        let _shipping = AbortOnDropHandle::new(tokio::spawn(shipping));
        let mut of_servers = JoinSet::new();
        // A worker may not see the whole cell, and has no router.
        if !is_worker {
            of_servers.spawn(Arc::clone(&admissions).sweep_instances());
            let cell = Arc::new(cell);
            let routers = self.routers.clone();
            of_servers.spawn(routers::follow(Arc::clone(&cell) as _, routers.clone()));
            let floating = Floating::new(self.settings.addr, self.certificate, info, routers);
            of_servers.spawn(Arc::clone(&floating).run());
            router = router.merge(cell_router(cell)).merge(floating.routes());
            router = router.merge(HistoryFiles::new(self.data_dir.join("metrics")).routes());
        }
        let router = router.guarded(keys.with_open_path("/.well-known/status"));
        let served = serve_as(
            self.api,
            credentials,
            router.merge(open),
            stopped.cancelled_owned(),
        );
        servers.spawn(async move {
            let _ended = api_ended;
            served.await
        });
        tracing::info!(host = %id, "host is running");

        let removed = async {
            loop {
                tokio::time::sleep(ADMISSION_CHECK).await;
                identity::check_admitted(&*backend, &admitted_as).await?;
            }
        };
        let outcome = tokio::select! {
            outcome = &mut until => outcome,
            removed = removed, if has_external_store => removed,
            error = host.failed() => Err(error.into()),
            Some(ended) = servers.join_next() => match ended {
                Ok(Ok(())) => Err(anyhow::anyhow!("an API of the host ended")),
                Ok(Err(error)) => Err(error.into()),
                Err(error) => Err(error.into()),
            },
        };
        drop(stopping);
        host.shutdown(flynn_host::host::Shutdown::LeaveJobs).await;
        outcome
    }
}

/// How often a host with an external store asks whether it was removed.
pub(crate) const ADMISSION_CHECK: Duration = Duration::from_secs(2);

/// How long a daemon that stops goes on answering the requests that it has.
const LAST_ANSWERS: Duration = Duration::from_millis(500);

/// How long a caller waits for a store without a leader.
const PATIENCE: Duration = Duration::from_secs(10);

/// Holds requests to the store until the list of admitted hosts is loaded: some may have been removed while this host was off.
async fn wait_for_hosts(
    State(mut knows_hosts): State<watch::Receiver<bool>>,
    request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path();
    let is_for_store = path.starts_with("/kv/") || path.starts_with("/services");
    if !is_for_store
        || timeout(PATIENCE, knows_hosts.wait_for(|known| *known))
            .await
            .is_ok_and(|known| known.is_ok())
    {
        return next.run(request).await;
    }
    let why = "this host waits for the cell's store: are a majority of the hosts running?";
    Failure::unavailable(why).into_response()
}

/// A host without a member of the store redirects callers to one that has. As a proxy it would hide who calls.
async fn redirect(State(info): State<Arc<dyn RaftInfo>>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let is_for_this = path == "/ping" || path.starts_with("/raft/");
    match info.elsewhere().filter(|_| !is_for_this) {
        Some(api) => {
            Redirect::temporary(&format!("https://{api}{}", request.uri())).into_response()
        }
        None => next.run(request).await,
    }
}

async fn start_host(
    settings: &Settings,
    (data_dir, bin_dir, logs): (&Path, &Path, FileLogs),
    parts: PartsEnv,
    backend: Arc<dyn Backend>,
    roles: &Roles,
    names: Option<&NameServer>,
    blobs: Blobs,
) -> Result<Host> {
    let program = |name: &str| {
        let path = bin_dir.join(name);
        ensure!(
            path.is_file(),
            "{} is missing, which every job needs: put all programs of the platform into one directory",
            path.display()
        );
        Ok(path)
    };
    let shim = program("flynn-job-shim")?.into_os_string();
    let runtime = ProcessRuntime::new(data_dir.join("run"), vec![shim]);
    let (binaries, languages) = (binaries(bin_dir), languages());
    let path = path(bin_dir, &languages);
    let find = |name| {
        let binaries = binaries.clone();
        tokio::task::spawn_blocking(move || Oci::find(name, binaries))
    };
    let builder = match settings.runtime {
        Runtime::Process => Host::builder(runtime.with_shared([binaries, languages].concat())),
        Runtime::Runc => Host::builder(runtime.in_containers(find("runc").await??)),
        Runtime::Crun => Host::builder(runtime.in_containers(find("crun").await??)),
        Runtime::Runsc => Host::builder(runtime.in_containers(find("runsc").await??)),
        Runtime::Docker => {
            let client = program("flynn-docker-run")?;
            let runtime = DockerRuntime::new(runtime, client, binaries)?;
            Host::builder(runtime.with_socket(docker_socket()?))
        }
    };
    let is_worker = parts.own.identity().role == Identity::WORKER;
    let registry = Registry::new(Arc::clone(&backend));
    let images = ArtifactStore::new(data_dir.join("images"))
        .with_source("blob", BlobSource::new(Arc::new(blobs)));
    let mut builder = builder
        .id(settings.id.as_str())
        .link(DiscoveryCluster::new(Arc::clone(&backend)).with_lease_ttl(HOST_LEASE))
        .data_dir(data_dir)
        .with_callers(Senders::new(flynn_controller::http::Routers::new(
            registry.clone(),
            parts.own.clone(),
        )))
        .registry(registry)
        .with_addr(settings.addr)
        .with_api_url(format!(
            "https://{}",
            settings::at(settings.addr, HOST_PORT)
        ))
        .with_release(RELEASE)
        .with_tags(settings.tags.clone())
        .with_images(images)
        .with_logs(logs)
        .with_path(path)
        .with_secret_env(secrets::Secrets(Keyring::new(Arc::clone(&backend))))
        .with_system_env(parts);
    if let Some(zone) = &settings.zone {
        builder = builder.with_zone(zone.as_str());
    }
    if !is_worker {
        builder = builder.with_attribute(RegistryPeers::ATTRIBUTE, "");
    }
    let ports = default_range(settings.addr);
    let mut shared = HostNetwork::new(settings.addr, ports, settings.id.as_str());
    if names.is_some() {
        shared = shared.with_name_server();
    }
    let (id, store) = (&settings.id, Arc::clone(&backend));
    if settings.network.check_addr(settings.addr).is_err() {
        tracing::warn!(
            "jobs find neither databases nor other apps, because this host has an IPv6 address and gives them addresses of their own: set `network = \"host\"` in host.toml, which lets apps reach each other, or replace the host with one that has an IPv4 address"
        );
    }
    let range = match settings.network {
        Network::Host if settings.addr.is_loopback() => {
            return Ok(builder.with_network(shared).start().await?);
        }
        Network::Host => None,
        Network::Own(range) => range,
    };
    let network = RoutedNetwork::start(shared, id, data_dir, store, range).await?;
    // Builds store their results through the host API.
    let network = network.with_builds_apart(HOST_PORT);
    roles.know_jobs(network.range());
    if let Some(names) = names {
        names.know_jobs(network.range(), data_dir);
    }
    builder = builder.with_network(match settings.network {
        Network::Host => network.with_jobs_on_host(),
        // No router runs there.
        Network::Own(_) if is_worker => network,
        Network::Own(_) => network.with_open_ports(ports_of_routes(backend)),
    });
    Ok(builder.start().await?)
}

/// What every part of the platform is told: the address where users come, the host's zone, and how this machine's package managers reach their
/// registries, which is for builds to know.
fn parts_env(addr: IpAddr, zone: Option<&String>) -> BTreeMap<String, String> {
    let mut env = flynn_receive::builder::build_env(std::env::vars());
    for own in ["PATH", "HOME", "LANG", "TZ", "TMPDIR"] {
        env.remove(own);
    }
    env.insert("HOST_IP".to_owned(), addr.to_string());
    env.extend(zone.map(|zone| ("HOST_ZONE".to_owned(), zone.clone())));
    env
}

/// Where the Docker Engine listens, told as to every client of it.
fn docker_socket() -> Result<PathBuf> {
    let Ok(url) = std::env::var("DOCKER_HOST") else {
        return Ok(DockerRuntime::DEFAULT_SOCKET.into());
    };
    let path = url.strip_prefix("unix://").with_context(|| {
        format!("DOCKER_HOST is {url:?}, but jobs need an engine on this machine: name its socket, as in unix:///var/run/docker.sock")
    })?;
    Ok(path.into())
}

/// The ports on which the router listens for TCP and UDP routes.
fn ports_of_routes(backend: Arc<dyn Backend>) -> impl Stream<Item = OpenPorts> {
    let store = DiscoveryRouteStore::new(backend);
    // A watch ends with its first error.
    let pauses = std::iter::once(Duration::ZERO).chain(std::iter::repeat(Duration::from_secs(1)));
    let begun = stream::iter(pauses).then(tokio::time::sleep);
    let routes = begun
        .flat_map(move |()| store.watch())
        .inspect_err(|error| {
            tracing::warn!(%error, "the ports of routes cannot be followed; trying again");
        });
    routes
        .filter_map(|routes| ready(routes.ok()))
        .map(|routes| {
            let mut ports = OpenPorts::default();
            for route in routes {
                match route.rule {
                    Rule::Tcp { port, .. } => ports.tcp.extend([port]),
                    Rule::Udp { port } => ports.udp.extend([port]),
                    _ => {}
                }
            }
            ports
        })
}

/// The platform's programs, which jobs see too: some of them are its parts, and builds run one.
fn binaries(bin_dir: &Path) -> Vec<PathBuf> {
    let names = [
        "controller",
        "dashboard",
        "datastores",
        "host",
        "receive",
        "router",
        "scheduler",
    ];
    let names = names.map(|name| bin_dir.join(format!("flynn-{name}")));
    names.into_iter().filter(|path| path.is_file()).collect()
}

/// How long a host may be silent before its jobs are placed elsewhere: long enough for an election of the store's leader.
const HOST_LEASE: Duration = Duration::from_secs(3);

/// What version managers have installed in the daemon's home, which jobs without containers may read and run. Nothing else of a
/// home is for them: it holds keys.
fn languages() -> Vec<PathBuf> {
    let home = std::env::home_dir().unwrap_or_default();
    let managers = [".asdf", ".nvm", ".pyenv", ".rbenv", ".sdkman"].map(|name| home.join(name));
    managers.into_iter().filter(|dir| dir.is_dir()).collect()
}

/// The `PATH` of jobs: the platform's binaries, which lie beside ours, and what of the daemon's own `PATH` they may run.
fn path(bin_dir: &Path, languages: &[PathBuf]) -> String {
    let inherited = std::env::var("PATH").unwrap_or_else(|_| HostBuilder::DEFAULT_PATH.to_owned());
    let system = ["/usr", "/bin", "/sbin", "/opt"].map(Path::new);
    let may_run = |dir: &&str| {
        let mut shared = system
            .into_iter()
            .chain(languages.iter().map(PathBuf::as_path));
        shared.any(|shared| Path::new(dir).starts_with(shared))
    };
    let inherited = inherited.split(':').filter(may_run).map(str::to_owned);
    let all = std::iter::once(bin_dir.display().to_string()).chain(inherited);
    all.collect::<Vec<_>>().join(":")
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use flynn_discovery::{backend::MemoryBackend, credentials::Authority};
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn a_daemon_that_stops_before_it_knows_the_hosts_lets_nobody_reach_the_store() {
        for (path, is_known, status) in [
            ("/kv/a", false, 503_u16),
            ("/services", false, 503),
            ("/kv/a", true, 200),
        ] {
            let (known, knows_hosts) = watch::channel(is_known);
            drop(known);
            let router: axum::Router = axum::Router::new()
                .route(path, axum::routing::get(async || "value"))
                .layer(middleware::from_fn_with_state(knows_hosts, wait_for_hosts));
            let request = http::Request::get(path).body(Body::empty()).unwrap();
            let answer = router.oneshot(request).await.unwrap();
            assert_eq!(answer.status().as_u16(), status);
        }
    }

    #[tokio::test]
    async fn a_daemon_closes_its_directory_to_other_users() {
        use std::{fs, os::unix::fs::PermissionsExt as _};
        let dir = tempfile::tempdir().unwrap();
        let settings = Settings {
            addr: IpAddr::from([127, 254, 254, 20]),
            ..Settings::of_test()
        };
        let identity = Identity {
            role: Identity::HOST.to_owned(),
            host: settings.id.to_string(),
            admission: 1,
        };
        let own = Authority::generate().issue(&identity).unwrap();
        settings.create(dir.path(), &own, None, None).unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        Home::open(dir.path(), dir.path()).await.unwrap();
        let mode = fs::metadata(dir.path()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
    }

    #[tokio::test]
    async fn a_daemon_refuses_an_external_store_that_does_not_know_its_cell() {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let (ours, other) = (Authority::generate(), Authority::generate());
        for (n, cell, is_first_start, is_accepted) in [
            (1_u8, &ours, false, false),
            (2, &ours, true, true),
            // The first start was interrupted after its write to the store.
            (3, &ours, true, true),
            (4, &ours, false, true),
            (5, &other, false, false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let settings = Settings {
                addr: IpAddr::from([127, 254, 254, n]),
                ..Settings::of_test()
            };
            let identity = Identity {
                role: Identity::HOST.to_owned(),
                host: settings.id.to_string(),
                admission: 1,
            };
            let own = cell.issue(&identity).unwrap();
            let authority = is_first_start.then_some(cell);
            settings.create(dir.path(), &own, authority, None).unwrap();
            let daemon = run_on(Arc::clone(&store), dir.path(), dir.path());
            let patience = Duration::from_secs(if is_accepted { 60 } else { 1 });
            let ended = timeout(patience, daemon).await;
            // A daemon that accepts the store ends when it looks for its programs.
            let why = ended.ok().map(|ended| ended.unwrap_err().to_string());
            let has_gone_on = why
                .as_ref()
                .map(|it| it.contains("flynn-job-shim is missing"));
            assert_eq!(
                has_gone_on,
                is_accepted.then_some(true),
                "start {n}: {why:?}"
            );
        }
    }
}
