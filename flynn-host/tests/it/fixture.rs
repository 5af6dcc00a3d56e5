//! A cell of one host, with what tests ask of it.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use flynn_discovery::{Instance, Registry, ServiceName, backend::MemoryBackend};
use flynn_host::{
    Host, HostBuilder,
    conformance::Skip,
    host::Shutdown,
    log::{LogLine, TailOptions},
    runtime::{ContainerRuntime, Oci, process::ProcessRuntime},
};
use flynn_sched::{
    Cluster, ClusterState, GroupId, HostId, HostLink, Job, JobId, JobSpec, JobStatus, LocalCluster,
    Phase, Resources, Transaction,
    clock::ManualClock,
    spec::{Check, Port, Service},
};
use futures::StreamExt;
use tokio::time::{sleep, timeout};

/// Generous, since many builds may share the machine. No test waits for it to pass.
pub(crate) const DEADLINE: Duration = Duration::from_secs(30);

pub(crate) struct Cell {
    pub(crate) cluster: LocalCluster,
    pub(crate) registry: Registry,
    pub(crate) dir: tempfile::TempDir,
    pub(crate) host: Option<Host>,
}

impl Cell {
    pub(crate) async fn start() -> Self {
        Self::start_with(|builder| builder).await
    }

    pub(crate) async fn start_with(configure: impl FnOnce(HostBuilder) -> HostBuilder) -> Self {
        let mut cell = Self::without_host();
        cell.start_host(configure).await;
        cell
    }

    /// A host whose jobs are in containers.
    pub(crate) async fn start_in(oci: Oci) -> Self {
        Self::start_on(|dir| runtime(dir).in_containers(oci)).await
    }

    /// A host with this runtime in its directory.
    pub(crate) async fn start_on<R: ContainerRuntime>(runtime: impl FnOnce(&Path) -> R) -> Self {
        let mut cell = Self::without_host();
        let builder = cell.builder_for(runtime(cell.dir.path()), cell.dir.path());
        cell.go(builder).await;
        cell
    }

    pub(crate) async fn start_host_in(
        &mut self,
        oci: Oci,
        configure: impl FnOnce(HostBuilder) -> HostBuilder,
    ) {
        let runtime = runtime(self.dir.path()).in_containers(oci);
        let builder = self.builder_for(runtime, self.dir.path());
        self.go(configure(builder)).await;
    }

    pub(crate) fn without_host() -> Self {
        Self {
            cluster: LocalCluster::new(Arc::new(ManualClock::at(1))),
            registry: Registry::new(Arc::new(MemoryBackend::new())),
            dir: tempfile::tempdir().unwrap(),
            host: None,
        }
    }

    pub(crate) fn builder(&self) -> HostBuilder {
        self.builder_in(self.dir.path())
    }

    pub(crate) fn builder_in(&self, dir: &Path) -> HostBuilder {
        self.builder_for(runtime(dir), dir)
    }

    pub(crate) fn builder_for(&self, runtime: impl ContainerRuntime, dir: &Path) -> HostBuilder {
        Host::builder(runtime)
            .id("h1")
            .link(self.cluster.clone())
            .registry(self.registry.clone())
            .data_dir(dir)
            .with_capacity(Resources {
                cpu_millis: 100_000,
                memory_bytes: 1 << 40,
                disk_bytes: 1 << 40,
            })
            .with_ports(ports())
            .with_drain_delay(Duration::from_millis(50))
            .with_stop_grace(Duration::from_secs(20))
    }

    pub(crate) async fn start_host(&mut self, configure: impl FnOnce(HostBuilder) -> HostBuilder) {
        self.go(configure(self.builder())).await;
    }

    pub(crate) async fn go(&mut self, builder: HostBuilder) {
        let host = builder.start().await.unwrap();
        timeout(DEADLINE, host.joined()).await.unwrap().unwrap();
        self.host = Some(host);
    }

    pub(crate) fn host(&self) -> &Host {
        self.host.as_ref().unwrap()
    }

    /// Places a job; returns its id.
    pub(crate) async fn place(&self, spec: JobSpec) -> JobId {
        let id = JobId::parse(uuid::Uuid::new_v4().to_string()).unwrap();
        let job = job(&id, spec);
        self.commit(Transaction::default().start(job)).await;
        id
    }

    /// Places a job before the host is in the cell, as if that had only just gone.
    pub(crate) async fn place_as(&self, id: &JobId, spec: JobSpec) {
        let host = flynn_sched::Host {
            addr: "127.0.0.1".to_owned(),
            api_url: String::new(),
            incarnation: 1,
            ..flynn_sched::Host::new(HostId::parse("h1").unwrap(), Resources::default())
        };
        let _stay = self.cluster.join(host).await.unwrap();
        self.commit(Transaction::default().start(job(id, spec)))
            .await;
    }

    /// The first process of a job.
    pub(crate) fn pid(&self, id: &JobId) -> nix::unistd::Pid {
        self.process(id, "job.json", "/process/pid")
    }

    pub(crate) fn shim_pid(&self, id: &JobId) -> nix::unistd::Pid {
        self.process(id, "shim.json", "/pid")
    }

    /// The cgroups a job was given, where the system lets us make some.
    pub(crate) fn cgroups(&self, id: &JobId) -> Vec<PathBuf> {
        serde_json::from_value(self.record(id, "job.json")["cgroups"].take()).unwrap()
    }

    fn record(&self, id: &JobId, file: &str) -> serde_json::Value {
        let path = self.dir.path().join("run").join(id.as_str()).join(file);
        // The shim writes `job.json` after the start, so a job's first lines may be in the log before it.
        let began = tokio::time::Instant::now();
        while !path.exists() {
            assert!(began.elapsed() < DEADLINE, "{file} of {id} is missing");
            std::thread::sleep(Duration::from_millis(5));
        }
        serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap()
    }

    fn process(&self, id: &JobId, file: &str, field: &str) -> nix::unistd::Pid {
        let pid = self
            .record(id, file)
            .pointer(field)
            .unwrap()
            .as_i64()
            .unwrap();
        nix::unistd::Pid::from_raw(i32::try_from(pid).unwrap())
    }

    pub(crate) async fn stop(&self, id: &JobId) {
        self.commit(Transaction::default().stop(id.clone())).await;
    }

    async fn commit(&self, transaction: Transaction) {
        let committed = self.cluster.commit(transaction).await.unwrap();
        assert!(committed.refused.is_empty(), "{:?}", committed.refused);
    }

    /// Waits until the cell knows the job as wanted.
    pub(crate) async fn until(
        &self,
        id: &JobId,
        what: &str,
        is_wanted: impl Fn(&JobStatus) -> bool + Send + Sync,
    ) -> JobStatus {
        let mut states = self.cluster.watch();
        let mut last = None;
        let found = timeout(DEADLINE, async {
            while let Some(state) = states.next().await {
                let status = state.unwrap().job(id).unwrap().status.clone();
                if is_wanted(&status) {
                    return status;
                }
                last = Some(status);
            }
            unreachable!("a cell's watch does not end")
        });
        match found.await {
            Ok(status) => status,
            Err(_) => panic!(
                "job {id} is not {what}, but {last:?}; log: {:?}",
                self.log(id).await
            ),
        }
    }

    pub(crate) async fn until_phase(&self, id: &JobId, phase: Phase) -> JobStatus {
        self.until(id, &format!("{phase:?}"), |status| status.phase == phase)
            .await
    }

    /// Waits until the cell is as wanted.
    pub(crate) async fn until_state(
        &self,
        what: &str,
        is_wanted: impl Fn(&ClusterState) -> bool + Send + Sync,
    ) {
        eventually(what, async || {
            let state = self.cluster.snapshot().await.unwrap();
            is_wanted(&state).then_some(())
        })
        .await;
    }

    /// Waits until the instances of a service are as wanted.
    pub(crate) async fn until_instances(
        &self,
        service: &str,
        is_wanted: impl Fn(&[Instance]) -> bool + Send + Sync,
    ) -> Vec<Instance> {
        let service = ServiceName::parse(service).unwrap();
        let found = timeout(DEADLINE, async {
            loop {
                let instances = self.registry.instances(&service).await.unwrap();
                if is_wanted(&instances) {
                    return instances;
                }
                sleep(Duration::from_millis(20)).await;
            }
        });
        found.await.expect("the instances become as wanted")
    }

    pub(crate) async fn log(&self, id: &JobId) -> Vec<String> {
        let logs = flynn_host::log::FileLogs::new(self.dir.path().join("logs"));
        let tail = flynn_host::log::LogSink::tail(&logs, id, TailOptions::default()).await;
        tail.unwrap().lines.iter().map(LogLine::text).collect()
    }

    /// Waits until a line of the job's log is as wanted.
    pub(crate) async fn until_logged(&self, id: &JobId, part: &str) -> String {
        eventually(&format!("{part:?} is in the log"), async || {
            let lines = self.log(id).await;
            lines.into_iter().find(|line| line.contains(part))
        })
        .await
    }

    /// Stops all jobs, so that nothing outlives the test.
    pub(crate) async fn end(mut self) {
        if let Some(host) = self.host.take() {
            timeout(DEADLINE, host.shutdown(Shutdown::StopJobs))
                .await
                .unwrap();
        }
        assert_eq!(left_in(&self.dir.path().join("run")), Vec::<String>::new());
    }
}

impl Drop for Cell {
    /// Also after a failed test nothing of its jobs may stay.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for job in left_in(&self.dir.path().join("run")) {
            let job = self.dir.path().join("run").join(job);
            for file in ["job.json", "shim.json"] {
                let Ok(text) = std::fs::read_to_string(job.join(file)) else {
                    continue;
                };
                let value: serde_json::Value = serde_json::from_str(&text).unwrap();
                let process = value.get("process").unwrap_or(&value);
                let pid = i32::try_from(process["pid"].as_i64().unwrap()).unwrap();
                let pid = nix::unistd::Pid::from_raw(pid);
                let _ = nix::sys::signal::killpg(pid, nix::sys::signal::SIGKILL);
            }
        }
    }
}

/// Ports that no other test of this run has, and hardly one of another run.
fn ports() -> std::ops::RangeInclusive<u16> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let slot = (std::process::id() * 41 + NEXT.fetch_add(1, Ordering::Relaxed)) % 600;
    let first = 20_000 + u16::try_from(slot).unwrap() * 20;
    first..=first + 19
}

pub(crate) fn job(id: &JobId, spec: JobSpec) -> Job {
    let (group, host) = (GroupId::parse("g"), HostId::parse("h1"));
    Job::new(id.clone(), group.unwrap(), host.unwrap(), spec)
}

pub(crate) fn runtime(dir: &Path) -> ProcessRuntime {
    ProcessRuntime::new(dir.join("run"), vec![shim().into()])
}

/// A program that makes containers; it is tried out once.
pub(crate) fn oci(program: &'static str) -> Result<Oci, Skip> {
    static FOUND: Mutex<BTreeMap<&str, Result<Oci, Skip>>> = Mutex::new(BTreeMap::new());
    let find = || Oci::find(program, Vec::new()).map_err(|e| Skip::new(program, e.to_string()));
    let mut found = FOUND.lock().unwrap();
    found.entry(program).or_insert_with(find).clone()
}

pub(crate) fn shim() -> PathBuf {
    env!("CARGO_BIN_EXE_flynn-job-shim").into()
}

pub(crate) fn left_in(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.file_name().into_string().unwrap())
        .collect()
}

/// A small file system, until it is dropped.
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts one over an existing directory; says so if that cannot be done here.
    pub(crate) fn mount(over: &Path, size: &str) -> Option<Self> {
        Self::mount_with(
            over,
            &["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"],
        )
    }

    /// Mounts a directory over itself, read-only. A remount would be refused while files are open for writing.
    pub(crate) fn read_only(dir: &Path) -> Option<Self> {
        Self::mount_with(dir, &["--bind", "-o", "ro", dir.to_str().unwrap()])
    }

    #[expect(clippy::print_stderr, reason = "a skipped test says so aloud")]
    fn mount_with(over: &Path, args: &[&str]) -> Option<Self> {
        let mounted = std::process::Command::new("mount")
            .args(args)
            .arg(over)
            .status();
        if mounted.is_ok_and(|status| status.success()) {
            return Some(Self(over.to_owned()));
        }
        eprintln!("skipped: no small file system could be mounted (this needs root)");
        None
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let mut unmount = std::process::Command::new("umount");
        let _ = unmount.arg("-l").arg(&self.0).status();
        // A temporary directory could not remove itself while this was mounted over it.
        let _ = std::fs::remove_dir(&self.0);
    }
}

/// Asks again and again until there is an answer.
pub(crate) async fn eventually<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let answered = timeout(DEADLINE, async {
        loop {
            if let Some(answer) = ask().await {
                return answer;
            }
            sleep(Duration::from_millis(20)).await;
        }
    });
    match answered.await {
        Ok(answer) => answer,
        Err(_) => panic!("{what}: not within {DEADLINE:?}"),
    }
}

/// A job that runs a script.
pub(crate) fn sh(script: &str) -> JobSpec {
    JobSpec {
        args: ["sh", "-c", script].map(String::from).to_vec(),
        ..JobSpec::default()
    }
}

/// A web server with a service `web` that must pass a check to be up.
pub(crate) fn web(check: Option<Check>) -> JobSpec {
    JobSpec {
        args: vec![
            "sh".to_owned(),
            "-c".to_owned(),
            "echo hello > index.html; exec python3 -m http.server --bind $LISTEN_IP $PORT"
                .to_owned(),
        ],
        ports: vec![Port {
            proto: "http".to_owned(),
            service: Some(Service {
                name: "web".to_owned(),
                check,
            }),
            ..Port::default()
        }],
        metadata: BTreeMap::from([
            ("flynn-controller.app".to_owned(), "app-1".to_owned()),
            ("flynn-controller.type".to_owned(), "web".to_owned()),
        ]),
        ..JobSpec::default()
    }
}
