//! How fast a host starts jobs, against the bare container runtime and Docker; and what 500 jobs cost it.
//!
//! `make bench BENCH=host`, as root; needs Debian's runc, tini, docker.io and busybox-static. Jobs start one
//! at a time with pauses, as they do in life: the kernel moves processes into cgroups faster when it has just done so.
#![allow(
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "a bench talks to its terminal"
)]

#[path = "host/agent.rs"]
mod agent;

use std::{
    env, fs,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use flynn_benches::{Docker, Metric, Report, version, workspace_root};
use flynn_demo::testbed::bin_dir;
use flynn_host::runtime::{ContainerRuntime, ContainerSpec, Oci, Process, process::ProcessRuntime};
use flynn_sched::JobId;
use tokio::time::Instant;

const ROUNDS: usize = 21;
const PAUSE: Duration = Duration::from_millis(200);

fn main() -> ExitCode {
    let mut args = env::args_os().skip(1).peekable();
    let result = match args.next_if(|arg| arg == agent::AGENT) {
        Some(_) => agent::run(args),
        None => bench(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench host: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn bench() -> Result<()> {
    // On the disk of the build, which is a real one; a temporary directory may be memory.
    let target = workspace_root().join("target");
    fs::create_dir_all(&target)?;
    let dir = tempfile::tempdir_in(target)?;
    let dir = dir.path();
    let mut report = Report::new("host");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(starts(&mut report, dir))?;
    let cases = [
        ("in containers by runc", "runc"),
        ("among processes", "process"),
    ];
    for (how, name) in cases {
        let case = |what: &str| format!("{} jobs {how}{what}", agent::JOBS);
        let metrics = [
            Metric::lower(case(""), "s"),
            Metric::lower(case(", memory of the agent"), "MiB"),
            Metric::lower(case(", the agent at rest"), "% of a core"),
            Metric::lower(case(", private memory of a shim"), "MiB"),
        ];
        let measure = async || agent::measure(&dir.join(name), name);
        runtime.block_on(report.alone(1, &metrics, measure))?;
    }
    report.write()
}

async fn starts(report: &mut Report, dir: &Path) -> Result<()> {
    let job = Job::new(&dir.join("process"), processes(&dir.join("process")))?;
    let metrics = [Metric::lower("start of a job among processes", "ms")];
    report
        .alone(ROUNDS, &metrics, async || job.start().await)
        .await?;

    let docker = Docker::start(dir)?;
    for name in ["runc", "crun", "runsc"] {
        let dir = dir.join(name);
        let containers = processes(&dir).in_containers(Oci::find(name, Vec::new())?);
        let job = Job::new(&dir, containers)?;
        let metrics = [Metric::lower(
            format!("start of a job in a container by {name}"),
            "ms",
        )];
        // Alone, crun does not work on hosts that have both versions of cgroups.
        if name == "crun" && Path::new("/sys/fs/cgroup/unified").exists() {
            report
                .alone(ROUNDS, &metrics, async || job.start().await)
                .await?;
        } else {
            let bare = Bare::new(name, &dir, &job).await?;
            let peer = format!("{}, the same bundle", version(name, "--version")?);
            report
                .compare(
                    &peer,
                    ROUNDS,
                    &metrics,
                    async || job.start().await,
                    async || bare.start(),
                )
                .await?;
        }
        // Docker starts its containers by runc, so it is no peer of the others.
        if name == "runc" {
            report
                .compare(
                    &docker.name,
                    ROUNDS,
                    &metrics,
                    async || job.start().await,
                    async || docker_run(&docker),
                )
                .await?;
        }
    }
    Ok(())
}

/// With the platform's shim. This program would start more slowly as one: it loads RocksDB.
fn processes(dir: &Path) -> ProcessRuntime {
    let shim = bin_dir().join("flynn-job-shim");
    ProcessRuntime::new(dir.join("run"), vec![shim.into()])
}

fn docker_run(docker: &Docker) -> Result<Vec<f64>> {
    let args = "run --detach --network=host --name=job bench /bin/busybox sleep 1000";
    let took = timed(|| run(docker.client().args(args.split(' '))))?;
    run(docker.client().args(["rm", "--force", "job"]))?;
    Ok(took)
}

/// Takes the time of something after a pause, in milliseconds.
fn timed(work: impl FnOnce() -> Result<()>) -> Result<Vec<f64>> {
    thread::sleep(PAUSE);
    let began = Instant::now();
    work()?;
    Ok(vec![began.elapsed().as_secs_f64() * 1000.0])
}

/// A job that is started and removed again and again.
struct Job {
    runtime: ProcessRuntime,
    id: JobId,
    spec: ContainerSpec,
}

impl Job {
    fn new(dir: &Path, runtime: ProcessRuntime) -> Result<Self> {
        let root = dir.join("root");
        fs::create_dir_all(&root)?;
        let args = COMMAND.map(str::to_owned).to_vec();
        let process = Process {
            args,
            ..Process::default()
        };
        let spec = ContainerSpec {
            process,
            root,
            ..ContainerSpec::default()
        };
        let id = JobId::parse("job")?;
        Ok(Self { runtime, id, spec })
    }

    async fn start(&self) -> Result<Vec<f64>> {
        tokio::time::sleep(PAUSE).await;
        let began = Instant::now();
        self.runtime.create(&self.id, &self.spec).await?;
        self.runtime.start(&self.id).await?;
        let took = began.elapsed();
        self.runtime.delete(&self.id).await?;
        Ok(vec![took.as_secs_f64() * 1000.0])
    }
}

/// A container runtime without us.
struct Bare {
    program: &'static str,
    bundle: PathBuf,
    /// The group that the container knows as its own; runsc must be in it.
    group: u32,
}

impl Bare {
    /// With the description that `job` has of its container.
    async fn new(program: &'static str, dir: &Path, job: &Job) -> Result<Self> {
        let bundle = dir.join("bare");
        fs::create_dir(&bundle)?;
        job.runtime.create(&job.id, &job.spec).await?;
        // The description names files in the job's directory, which goes with the job.
        let own = dir.join("run").join(job.id.as_str());
        for file in fs::read_dir(&own)? {
            let file = file?;
            if file.file_type()?.is_file() {
                fs::copy(file.path(), bundle.join(file.file_name()))?;
            }
        }
        let config = fs::read_to_string(own.join("config.json"))?;
        let config = config.replace(&*own.to_string_lossy(), &bundle.to_string_lossy());
        fs::write(bundle.join("config.json"), &config)?;
        let config: serde_json::Value = serde_json::from_str(&config)?;
        let group = config["linux"]["gidMappings"][0]["hostID"].as_u64();
        job.runtime.delete(&job.id).await?;
        Ok(Self {
            program,
            bundle,
            group: u32::try_from(group.unwrap_or(0))?,
        })
    }

    fn start(&self) -> Result<Vec<f64>> {
        let took = timed(|| {
            self.call(&[
                "run",
                "--detach",
                "--bundle",
                ".",
                "--pid-file",
                "pid",
                "job",
            ])
        })?;
        self.call(&["delete", "--force", "job"])?;
        Ok(took)
    }

    fn call(&self, args: &[&str]) -> Result<()> {
        let mut command = Command::new(self.program);
        command.args(["--root", "containers"]);
        if self.program == "runsc" {
            command
                .args(["--network=host", "--overlay2=none"])
                .gid(self.group);
        }
        run(command.args(args).current_dir(&self.bundle))
    }
}

/// Runs a command that prints nothing of interest.
fn run(command: &mut Command) -> Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let status = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()
        .with_context(|| format!("could not run {name}: is it installed?"))?;
    ensure!(status.success(), "{name} ended with {status}");
    Ok(())
}

const COMMAND: [&str; 2] = ["/usr/bin/sleep", "1000"];
