//! Several hosts on one machine, each with its own directory, and a loopback address or a network namespace. The demo shows itself on
//! them, and the distribution's tests break them.

pub mod disks;
mod engine;
pub mod lan;
mod processes;
mod store;

use std::{
    collections::BTreeMap,
    env, fs,
    net::{IpAddr, Ipv4Addr},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::ValueEnum as _;
use flynn_discovery::{Backend, Identity, backend::MemoryBackend, credentials::Authority};
use flynn_distribution::{
    components::scheduler,
    daemon,
    settings::{self, DISCOVERY_PORT, Network, Runtime, Settings},
};
use flynn_sched::{HostId, remote::DiscoveryCluster};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use self::lan::{Lan, checked};
pub use self::processes::{clear_jobs, kill_all, kill_job, memory_of, rss_by_program};
pub use self::store::StoreKind;
pub use flynn_chaos::{load, processes::processes_of};

/// Hosts on one machine.
#[derive(Debug)]
pub struct Testbed {
    options: TestbedOptions,
    /// Where our programs are.
    programs: PathBuf,
    hosts: Vec<TestHost>,
    /// The network of hosts that have no loopback addresses.
    lan: Option<Lan>,
    /// Hosts without a process of their own.
    in_process: JoinSet<()>,
    /// See [`Self::use_sessions`].
    has_sessions: bool,
}

/// One of them.
#[derive(Debug)]
pub struct TestHost {
    /// Its id.
    pub id: HostId,
    /// Its address.
    pub addr: IpAddr,
    /// Its data directory.
    pub data_dir: PathBuf,
    zone: Option<&'static str>,
    runtime: Runtime,
    store: Option<StoreKind>,
    daemon: Option<Child>,
}

/// What a testbed is made of.
#[derive(Debug, Clone)]
pub struct TestbedOptions {
    /// Where everything is kept.
    pub dir: PathBuf,
    /// The network of new hosts: host n gets the address of this number in it.
    pub network: [u8; 3],
    /// Who owns the machines of the hosts, see [`Lan::start`]; they are on loopback addresses if it is left out.
    pub lan: Option<String>,
    /// How many hosts.
    pub hosts: u8,
    /// The router's HTTP port on each host.
    pub http_port: u16,
    /// The port on each host that apps are pushed to.
    pub ssh_port: u16,
    /// What runs the jobs of new hosts.
    pub runtime: Runtime,
    /// Where users' jobs of new hosts are reached.
    pub job_network: Network,
    /// The store of new hosts, if not the embedded one.
    pub store: Option<StoreKind>,
}

impl TestbedOptions {
    /// Hosts on loopback addresses, with the ports 8080 and 2222, the best runtime that works here, and their own store.
    #[must_use]
    pub fn new(dir: PathBuf, network: [u8; 3], hosts: u8) -> Self {
        Self {
            dir,
            network,
            lan: None,
            hosts,
            http_port: 8080,
            ssh_port: 2222,
            runtime: Runtime::detect().0,
            job_network: Network::default(),
            store: None,
        }
    }
}

impl Testbed {
    /// The routers' HTTPS port on each host.
    pub const HTTPS_PORT: u16 = 8443;

    /// Writes the settings of new hosts, or opens a testbed made earlier in the same directory. Starts nothing.
    ///
    /// # Errors
    ///
    /// When the directory cannot be written or holds something else.
    pub fn open(options: TestbedOptions) -> Result<Self> {
        if let Some(owner) = &options.lan {
            return Self::open_in_lan(owner.clone(), options);
        }
        let [a, b, c] = options.network;
        let first = Ipv4Addr::new(a, b, c, 1).into();
        let authority = Authority::generate();
        let founders = (1..=options.hosts).map(|n| Ok((HostId::parse(format!("host{n}"))?, 1)));
        let founders: BTreeMap<HostId, u64> = founders.collect::<Result<_>>()?;
        let mut hosts = Vec::new();
        for n in 1..=options.hosts {
            let id = HostId::parse(format!("host{n}"))?;
            let addr: IpAddr = Ipv4Addr::new(a, b, c, n).into();
            let data_dir = options.dir.join(id.as_str());
            if !settings::settings_path(&data_dir).exists() {
                let settings = Settings {
                    id: id.clone(),
                    addr,
                    cell: "default".to_owned(),
                    founders: if n == 1 {
                        founders.clone()
                    } else {
                        BTreeMap::new()
                    },
                    // The others find the cell through it.
                    voters: match n {
                        1 => Vec::new(),
                        _ => vec![settings::at(first, DISCOVERY_PORT)],
                    },
                    store: options.store.map(StoreKind::url),
                    tags: BTreeMap::from([("host".to_owned(), id.to_string())]),
                    zone: None,
                    runtime: options.runtime,
                    network: options.job_network,
                    no_dns: false,
                };
                let host = Identity {
                    role: Identity::HOST.to_owned(),
                    host: id.to_string(),
                    admission: 1,
                };
                let authorizes = (n == 1).then_some(&authority);
                settings.create(&data_dir, &authority.issue(&host)?, authorizes, None)?;
            }
            let settings = Settings::load(&data_dir)?;
            hosts.push(TestHost {
                id,
                addr: settings.addr,
                zone: None,
                runtime: settings.runtime,
                store: settings.store.as_ref().and_then(StoreKind::at),
                data_dir,
                daemon: None,
            });
        }
        Ok(Self {
            options,
            programs: bin_dir(),
            hosts,
            lan: None,
            in_process: JoinSet::new(),
            has_sessions: false,
        })
    }

    /// Hosts that are set up when they are started first: with the commands that operators type.
    fn open_in_lan(owner: String, options: TestbedOptions) -> Result<Self> {
        let [a, b, c] = options.network;
        let host = |n| {
            let id = HostId::parse(format!("host{n}"))?;
            Ok(TestHost {
                addr: Ipv4Addr::new(a, b, c, n).into(),
                zone: None,
                runtime: options.runtime,
                store: None,
                data_dir: options.dir.join(id.as_str()),
                daemon: None,
                id,
            })
        };
        let hosts: Vec<TestHost> = (1..=options.hosts).map(host).collect::<Result<_>>()?;
        let dirs: Vec<PathBuf> = hosts.iter().map(|host| host.data_dir.clone()).collect();
        let lan = match processes_of(&dirs).is_empty() {
            true => {
                let lan = Lan::start(&owner, options.network)?;
                lan.join()?;
                lan
            }
            false => Lan::of(&owner, options.network),
        };
        Ok(Self {
            options,
            programs: bin_dir(),
            hosts,
            lan: Some(lan),
            in_process: JoinSet::new(),
            has_sessions: false,
        })
    }

    /// The network of the hosts' machines, if they have some.
    #[must_use]
    pub fn lan(&self) -> Option<&Lan> {
        self.lan.as_ref()
    }

    /// Puts the machines that are not hosts yet into these zones, one into each.
    pub fn use_zones(&mut self, zones: &[&'static str]) {
        for (host, zone) in self.hosts.iter_mut().zip(zones) {
            host.zone = Some(zone);
        }
    }

    /// Runs the programs of another directory from now on.
    pub fn use_programs(&mut self, dir: PathBuf) {
        self.programs = dir;
    }

    /// The hosts.
    #[must_use]
    pub fn hosts(&self) -> &[TestHost] {
        &self.hosts
    }

    /// The data directories of all hosts.
    #[must_use]
    pub fn data_dirs(&self) -> Vec<PathBuf> {
        self.hosts.iter().map(|it| it.data_dir.clone()).collect()
    }

    /// The directory of everything.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.options.dir
    }

    /// The domain apps get their names in.
    #[must_use]
    pub fn domain(&self) -> &'static str {
        "flynn.localhost"
    }

    /// The routers' addresses.
    #[must_use]
    pub fn router_addrs(&self) -> Vec<String> {
        self.hosts
            .iter()
            .map(|host| settings::at(host.addr, self.options.http_port))
            .collect()
    }

    /// One of our programs, with the users' configuration inside the testbed.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        self.prepared(Command::new(self.programs.join(program)))
    }

    /// One of our programs on the machine of host `n`.
    #[must_use]
    pub fn command_on(&self, n: usize, program: &str) -> Command {
        match &self.lan {
            Some(lan) => {
                let program = self.programs.join(program);
                self.prepared(lan.command(self.hosts[n].id.as_str(), program))
            }
            None => self.command(program),
        }
    }

    fn prepared(&self, mut command: Command) -> Command {
        command
            .env("FLYNNRC", self.flynnrc())
            .env_remove("FLYNN_APP")
            .env_remove("FLYNN_CLUSTER")
            .stdin(Stdio::null());
        command
    }

    /// The command that makes a platform of the hosts.
    #[must_use]
    pub fn bootstrap(&self) -> Command {
        let min_hosts = if self.hosts.len() < 3 { "1" } else { "3" };
        let mut command = self.command("flynn-host");
        command
            .args(["bootstrap", "--min-hosts", min_hosts])
            .args(["--domain", self.domain()])
            .args(["--http-port", &self.options.http_port.to_string()])
            .args(["--https-port", &Self::HTTPS_PORT.to_string()])
            .args(["--ssh-port", &self.options.ssh_port.to_string()])
            .arg("--data-dir")
            .arg(&self.hosts[0].data_dir);
        command
    }

    /// Where the users' command line keeps its configuration.
    #[must_use]
    pub fn flynnrc(&self) -> PathBuf {
        self.dir().join("flynnrc")
    }

    /// Starts each daemon in a session of its own. With autogroup scheduling, a session gets as much of busy processors as each
    /// of the cgroups `flynn` and `flynn-system`. In one session all daemons get only a third, and a slow machine starves the store.
    pub fn use_sessions(&mut self) {
        self.has_sessions = true;
    }

    /// Starts the daemon of host `n` (from 0). Its output goes to `daemon.log` in its directory.
    ///
    /// # Errors
    ///
    /// When it runs already or cannot be started.
    pub fn start_host(&mut self, n: usize) -> Result<()> {
        if let Some(lan) = &self.lan {
            lan.switch_on(self.hosts[n].id.as_str(), u8::try_from(n + 1)?)?;
            if !settings::settings_path(&self.hosts[n].data_dir).exists() {
                self.set_up(n)?;
            }
        }
        let mut command = self.command_on(n, "flynn-host");
        let host = &mut self.hosts[n];
        ensure!(host.daemon.is_none(), "{} runs already", host.id);
        if host.runtime == Runtime::Docker
            && let Some(socket) = engine::start_engine(&self.options.dir)?
        {
            command.env("DOCKER_HOST", format!("unix://{}", socket.display()));
        }
        if let Some(store) = host.store {
            store.start(&self.options.dir)?;
        }
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(host.log_path())?;
        command
            .args(["daemon", "--data-dir"])
            .arg(&host.data_dir)
            .stdout(log.try_clone()?)
            .stderr(log);
        if self.has_sessions {
            #[expect(unsafe_code, reason = "std has no stable way to begin a session")]
            // SAFETY: `setsid` is async-signal-safe, and nothing is allocated or locked.
            unsafe {
                command.pre_exec(|| Ok(nix::unistd::setsid().map(drop)?));
            }
        } else {
            command.process_group(0);
        }
        let daemon = command.spawn().context("flynn-host cannot be started")?;
        host.daemon = Some(daemon);
        Ok(())
    }

    /// Makes a new machine a host: the first one founds the cell, and the others join it.
    fn set_up(&self, n: usize) -> Result<()> {
        let host = &self.hosts[n];
        let mut command = self.command_on(n, "flynn-host");
        if n == 0 {
            command.args(["init", "--addr", &host.addr.to_string()]);
        } else {
            let mut token = self.command_on(0, "flynn-host");
            token.arg("token").arg("--data-dir");
            let token = checked(token.arg(&self.hosts[0].data_dir))?;
            command.args(token.split_whitespace().skip(1));
        }
        let runtime = host.runtime.to_possible_value();
        let runtime = runtime.context("each runtime has a name")?;
        command
            .args(["--id", host.id.as_str()])
            .args(["--tag", &format!("host={}", host.id)])
            .args(host.zone.iter().flat_map(|zone| ["--zone", zone]))
            .args(["--runtime", runtime.get_name()])
            .args(["--network", &String::from(self.options.job_network)])
            .arg("--data-dir")
            .arg(&host.data_dir);
        checked(&mut command).map(drop)
    }

    /// Starts all that do not run.
    ///
    /// # Errors
    ///
    /// As [`start_host`](Self::start_host).
    pub fn start_all(&mut self) -> Result<()> {
        for n in 0..self.hosts.len() {
            if self.hosts[n].daemon.is_none() {
                self.start_host(n)?;
            }
        }
        Ok(())
    }

    /// Runs all hosts inside this process, over one store in memory: quicker, for tests that kill no host. Their jobs are
    /// processes as ever.
    ///
    /// # Panics
    ///
    /// Outside of a Tokio runtime.
    pub fn start_in_process(&mut self) {
        let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let cluster = Arc::new(DiscoveryCluster::new(Arc::clone(&backend)));
        self.in_process
            .spawn(scheduler::run(cluster, std::future::pending()));
        for host in &self.hosts {
            let (backend, data_dir) = (Arc::clone(&backend), host.data_dir.clone());
            let log = host.log_path();
            self.in_process.spawn(async move {
                if let Err(error) = daemon::run_on(backend, &data_dir, &bin_dir()).await {
                    // Whoever waits for the host in vain looks there.
                    let _ = fs::write(log, format!("{error:#}\n"));
                }
            });
        }
    }

    /// Takes the power from hosts: every process that belongs to them is killed at once, daemon and jobs alike.
    ///
    /// # Errors
    ///
    /// When `/proc` cannot be read or a process does not die.
    pub async fn cut_power(&mut self, hosts: &[usize]) -> Result<()> {
        let dirs: Vec<PathBuf> = hosts
            .iter()
            .map(|n| self.hosts[*n].data_dir.clone())
            .collect();
        for n in hosts {
            if let Some(lan) = &self.lan {
                lan.switch_off(self.hosts[*n].id.as_str())?;
            }
            if let Some(mut daemon) = self.hosts[*n].daemon.take() {
                // First, or it would see its jobs die and tell the others.
                daemon.kill()?;
                daemon.wait()?;
            }
        }
        kill_all(&dirs).await
    }

    /// Kills only the daemon of host `n`; its jobs go on.
    ///
    /// # Errors
    ///
    /// When it does not run.
    pub fn kill_daemon(&mut self, n: usize) -> Result<()> {
        let daemon = self.hosts[n].daemon.take();
        let mut daemon = daemon.context("the host does not run")?;
        daemon.kill()?;
        daemon.wait()?;
        Ok(())
    }

    /// Stops the daemon of host `n` as systemd does; its jobs go on.
    ///
    /// # Errors
    ///
    /// When it does not run.
    pub fn stop_daemon(&mut self, n: usize) -> Result<()> {
        let daemon = self.hosts[n].daemon.take();
        let mut daemon = daemon.context("the host does not run")?;
        let pid = nix::unistd::Pid::from_raw(daemon.id().try_into()?);
        nix::sys::signal::kill(pid, nix::sys::signal::SIGTERM)?;
        daemon.wait()?;
        Ok(())
    }

    /// The exit status of host `n`'s daemon, if it has ended by itself; then it can be started again.
    ///
    /// # Errors
    ///
    /// When the system cannot tell.
    pub fn daemon_exit(&mut self, n: usize) -> Result<Option<ExitStatus>> {
        let daemon = &mut self.hosts[n].daemon;
        let status = match daemon {
            Some(daemon) => daemon.try_wait()?,
            None => None,
        };
        if status.is_some() {
            *daemon = None;
        }
        Ok(status)
    }

    /// Does `work` while the daemons run.
    ///
    /// # Errors
    ///
    /// Those of `work`; when a daemon ends, the last line of its log.
    pub async fn while_running<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let ended = async {
            loop {
                for n in 0..self.hosts.len() {
                    if let Some(status) = self.daemon_exit(n)? {
                        let host = &self.hosts[n];
                        let log = fs::read_to_string(host.log_path()).unwrap_or_default();
                        let why = log.lines().last().unwrap_or("it said nothing");
                        bail!("the daemon of {} ended ({status}): {why}", host.id);
                    }
                }
                sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            done = work => done,
            ended = ended => ended,
        }
    }

    /// Lets go of the daemons without stopping them.
    pub fn leave_running(&mut self) {
        self.lan = None;
        for host in &mut self.hosts {
            host.daemon = None;
        }
    }

    /// Kills everything that belongs to the testbed.
    ///
    /// # Errors
    ///
    /// As [`cut_power`](Self::cut_power).
    pub async fn stop_all(&mut self) -> Result<()> {
        self.in_process.shutdown().await;
        let all: Vec<usize> = (0..self.hosts.len()).collect();
        self.cut_power(&all).await?;
        clear_jobs(&self.data_dirs()).await?;
        if let Some(lan) = self.lan.take() {
            lan.remove()?;
        }
        stop_services(self.dir())
    }
}

/// Stops what a testbed in `dir` needs beside its hosts, if it was started there: a Docker Engine, a store.
///
/// # Errors
///
/// When the engine does not end.
pub fn stop_services(dir: &Path) -> Result<()> {
    store::stop_store(dir);
    engine::stop_engine(dir)
}

/// Where our programs are: beside this one, or above it if it is a test's.
#[must_use]
pub fn bin_dir() -> PathBuf {
    let mut dir = env::current_exe().unwrap_or_default();
    dir.pop();
    // How deep cargo puts a test depends on its release.
    let above = dir.ancestors().find(|it| it.join("flynn-host").is_file());
    above.unwrap_or(&dir).to_owned()
}

impl TestHost {
    /// Was its daemon started here, and not killed since?
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.daemon.is_some()
    }

    /// Where its daemon's output goes.
    #[must_use]
    pub fn log_path(&self) -> PathBuf {
        self.data_dir.join("daemon.log")
    }
}

impl Drop for Testbed {
    /// A test that fails must not leave daemons behind.
    fn drop(&mut self) {
        if self.hosts.iter().any(|host| host.daemon.is_some()) {
            processes::kill_all_now(&self.data_dirs());
            let _ = stop_services(self.dir());
        }
        if let Some(lan) = &self.lan {
            let _ = lan.remove();
        }
    }
}

/// Asks again and again until `probe` gives a value, at most for `limit`.
///
/// # Errors
///
/// When the time is over; the message says what was awaited and what the last attempt said.
pub async fn eventually<T, F, Fut>(what: &str, limit: Duration, mut probe: F) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let deadline = Instant::now() + limit;
    loop {
        match probe().await {
            Ok(value) => return Ok(value),
            Err(error) if Instant::now() >= deadline => {
                return Err(error.context(format!("waited {limit:?} for {what}")));
            }
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
    }
}
