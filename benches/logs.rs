//! What it costs to ship a job's lines to a syslog server over TCP, against rsyslog and Docker; and how soon a search finds a line.
//!
//! `cargo bench -p flynn-benches --bench logs`, after `.ci/setup bench`. On both sides a program writes lines of 200 bytes into a
//! pipe, a process stores them in a file (our shim; `cat`), and another one ships the file (our host; rsyslog with imfile and
//! omfwd). The processor time of those two counts. Docker stores with its json-file driver, and `docker logs --follow` writes to the
//! socket: dockerd, the container's shim and that command count, and they write no syslog headers. Run it as root.
//! The rate is fixed, and low enough that neither side drops a line.
#![allow(clippy::print_stderr, reason = "a bench talks to its terminal")]

use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    io::{self, Read as _},
    net::{SocketAddr, TcpListener, TcpStream},
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::Arc,
    thread,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result, ensure};
use flynn_benches::{Docker, Metric, Program, Report, kill_families, workspace_root};
use flynn_discovery::{
    Backend as _,
    backend::{Condition, MemoryBackend},
};
use flynn_host::{
    Host,
    log::{FileLogs, LogDrains, LogSink as _, TailOptions},
    runtime::process::{ProcessRuntime, shim},
};
use flynn_sched::{
    Cluster as _, GroupId, Job, JobId, JobSpec, LocalCluster, Transaction,
    clock::ManualClock,
    remote::log_drain::{LogDrain, Server, Target},
};
use serde_json::json;

const ROUNDS: usize = 5;
const LINES: usize = 150_000;
/// The first lines are not measured: programs start then.
const WARM_UP: usize = 10_000;

/// Writes up to 10,000 lines a second, each with one `~`, by which the sink counts them.
const WRITER: &str = "while :; do yes \"$(printf '%0198d~' 0)\" | head -n 500; sleep 0.05; done";

/// Runs beside the writer, and writes lines with a number and the time in nanoseconds.
const NEEDLES: &str = "for n in $(seq 12); do sleep 0.3; echo \"needle $n $(date +%s%N) \"; done";

fn main() -> ExitCode {
    let mut args = env::args_os().skip(1).peekable();
    if args.next_if(|arg| arg == "--job-shim").is_some() {
        return shim::run(args);
    }
    let result = tokio::runtime::Runtime::new()
        .map_err(Into::into)
        .and_then(|runtime| match args.next_if(|arg| arg == "--agent") {
            Some(_) => runtime.block_on(agent(args.collect())),
            None => runtime.block_on(bench()),
        });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench logs: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn bench() -> Result<()> {
    let mut report = Report::new("logs");
    let metrics = [Metric::higher(
        "job to syslog over TCP, lines of 200 bytes",
        "lines per CPU-second",
    )];
    let version = rsyslogd()?
        .arg("-v")
        .output()
        .context("rsyslog is missing: run .ci/setup bench")?;
    let version = String::from_utf8_lossy(&version.stdout);
    let peer = version
        .split_whitespace()
        .take(2)
        .collect::<Vec<_>>()
        .join(" ");
    // The path of a socket must be short.
    let dir = tempfile::tempdir_in("/var/tmp")?;
    let engine = Docker::start(dir.path())?;
    let (mut of_us, mut of_rsyslog, mut of_docker) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        of_us.push(with_host(WRITER, async |_, sink, pids| measure(sink, &pids)).await?);
        of_rsyslog.push(rsyslog()?);
        of_docker.push(docker(&engine)?);
    }
    report.ratios(&peer, &metrics, &of_us, &of_rsyslog)?;
    let peer = format!("{}, json-file", engine.name);
    report.ratios(&peer, &metrics, &of_us, &of_docker)?;
    let case =
        "until a search on the host finds a line, at 10,000 lines a second, the slowest of 12";
    let script = format!("{NEEDLES} & {WRITER}");
    let search = async || with_host(&script, async |dir, _, _| slowest_search(dir).await).await;
    report
        .alone(ROUNDS, &[Metric::lower(case, "ms")], search)
        .await?;
    report.write()
}

/// Runs a job on our host, and gives `measure` the host's directory, the sink of its drain, and the processes of host and shim.
async fn with_host(
    script: &str,
    measure: impl AsyncFnOnce(&Path, &TcpListener, [u32; 2]) -> Result<Vec<f64>>,
) -> Result<Vec<f64>> {
    let (dir, sink) = (scratch()?, TcpListener::bind("127.0.0.1:0")?);
    let mut agent = Command::new(env::current_exe()?);
    agent
        .arg("--agent")
        .arg(dir.path())
        .arg(sink.local_addr()?.to_string())
        .arg(script);
    let shim = || {
        let record = fs::read(dir.path().join("run/job/shim.json")).ok()?;
        let record: serde_json::Value = serde_json::from_slice(&record).ok()?;
        u32::try_from(record["pid"].as_u64()?).ok()
    };
    let agent = Program::start_until(&mut agent, || shim().is_some())?;
    let shim = shim().context("the job has no shim")?;
    let measured = measure(dir.path(), &sink, [agent.id(), shim]).await;
    drop(agent);
    kill_families(&[shim])?;
    measured
}

async fn slowest_search(dir: &Path) -> Result<Vec<f64>> {
    let (logs, job) = (FileLogs::new(dir.join("logs")), JobId::parse("job")?);
    let mut slowest = Duration::ZERO;
    for number in 1..=12 {
        let (needle, mut options) = (format!("needle {number} "), TailOptions::default());
        options.search.texts = vec![needle.clone()];
        let found = async {
            loop {
                if let Some(line) = logs.tail(&job, options.clone()).await?.lines.pop() {
                    return anyhow::Ok(line.text());
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let line = tokio::time::timeout(Duration::from_secs(30), found).await??;
        let time = line
            .split(&needle)
            .nth(1)
            .and_then(|it| it.split(' ').next());
        let written = Duration::from_nanos(time.context("a needle has a time")?.parse()?);
        slowest = slowest.max((SystemTime::UNIX_EPOCH + written).elapsed()?);
    }
    Ok(vec![slowest.as_secs_f64() * 1000.0])
}

/// A host with a script as its job, and a drain.
async fn agent(args: Vec<OsString>) -> Result<()> {
    let [dir, sink, script] = &args[..] else {
        anyhow::bail!("the agent wants a directory, an address and a script");
    };
    let (dir, sink): (_, SocketAddr) = (Path::new(dir), sink.to_string_lossy().parse()?);
    let target = Target::Syslog(Server {
        host: sink.ip().to_string(),
        port: sink.port(),
        is_tls: false,
        authority: String::new(),
    });
    let drain = json!({ "id": "d", "target": target, "shown_url": "", "created_ms": 0 });
    let (store, key) = (MemoryBackend::new(), LogDrain::of(None).key("d")?);
    store
        .put(&key, drain.to_string().into(), Condition::Any)
        .await?;

    let drains = LogDrains::new(FileLogs::new(dir.join("logs")), dir.join("drains"));
    let shim = vec![env::current_exe()?.into(), "--job-shim".into()];
    let cell = LocalCluster::new(Arc::new(ManualClock::at(1)));
    let host = Host::builder(ProcessRuntime::new(dir.join("run"), shim))
        .id("h1")
        .link(cell.clone())
        .data_dir(dir)
        .with_logs(drains.logs())
        .start()
        .await?;
    host.joined().await?;
    let spec = JobSpec {
        args: ["sh", "-c", &script.to_string_lossy()]
            .map(str::to_owned)
            .to_vec(),
        ..JobSpec::default()
    };
    let job = Job::new(
        JobId::parse("job")?,
        GroupId::parse("g")?,
        host.id().clone(),
        spec,
    );
    cell.commit(Transaction::default().start(job)).await?;
    drains.run(host.handle().clone(), Arc::new(store)).await;
    Ok(())
}

fn rsyslog() -> Result<Vec<f64>> {
    let (dir, sink) = (scratch()?, TcpListener::bind("127.0.0.1:0")?);
    let (path, port) = (dir.path().display(), sink.local_addr()?.port());
    let config = format!(
        r#"global(workDirectory="{path}")
        module(load="imfile")
        input(type="imfile" file="{path}/log" tag="web" ruleset="ship")
        ruleset(name="ship") {{
            action(type="omfwd" target="127.0.0.1" port="{port}" protocol="tcp" TCP_Framing="octet-counted"
                template="RSYSLOG_SyslogProtocol23Format")
        }}
        *.* stop"#
    );
    fs::write(dir.path().join("config"), config)?;
    let log = File::create(dir.path().join("log"))?;
    let mut server = rsyslogd()?;
    server
        .args(["-n", "-iNONE", "-f"])
        .arg(dir.path().join("config"));
    let server = Program::start_until(&mut server, || true)?;
    let (output, input) = io::pipe()?;
    let mut cat = Command::new("cat").stdin(output).stdout(log).spawn()?;
    let writer = Program::start_until(
        Command::new("sh").args(["-c", WRITER]).stdout(input),
        || true,
    )?;
    let measured = measure(&sink, &[server.id(), cat.id()]);
    drop(writer);
    cat.wait()?;
    measured
}

fn docker(engine: &Docker) -> Result<Vec<f64>> {
    let ask = |args: &str, last: &str| {
        let output = engine.client().args(args.split(' ')).arg(last).output()?;
        ensure!(output.status.success(), "docker {args}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    };
    let run =
        "run --detach --network=host --log-driver=json-file --name=job bench /bin/busybox sh -c";
    ask(run, &format!("/bin/busybox --install -s /bin; {WRITER}"))?;
    let measured = (|| {
        let pid = ask("inspect --format={{.State.Pid}}", "job")?;
        let status = fs::read_to_string(format!("/proc/{}/status", pid.trim()))?;
        let shim = status.lines().find_map(|line| line.strip_prefix("PPid:"));
        let shim = shim.context("the container has no shim")?.trim().parse()?;
        let sink = TcpListener::bind("127.0.0.1:0")?;
        let socket = OwnedFd::from(TcpStream::connect(sink.local_addr()?)?);
        let mut follow = engine.client();
        follow.args(["logs", "--follow", "--timestamps", "job"]);
        let follow = Program::start_until(follow.stdout(socket), || true)?;
        measure(&sink, &[engine.id(), shim, follow.id()])
    })();
    ask("rm --force", "job")?;
    measured
}

/// rsyslogd as `.ci/setup` has unpacked it.
fn rsyslogd() -> Result<Command> {
    let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| Some(env::home_dir()?.join(".cache")));
    let root = cache
        .context("there is no home directory")?
        .join("flynn/syslog/usr");
    let libraries = root.join(format!("lib/{}-linux-gnu", env::consts::ARCH));
    let mut command = Command::new(root.join("sbin/rsyslogd"));
    command
        .arg("-M")
        .arg(libraries.join("rsyslog/"))
        .stdout(Stdio::piped());
    command.env("LD_LIBRARY_PATH", libraries);
    Ok(command)
}

/// Receives lines, and returns how many came for each second of processor time of these processes.
fn measure(sink: &TcpListener, pids: &[u32]) -> Result<Vec<f64>> {
    sink.set_nonblocking(true)?;
    let accept = |_| {
        sink.accept()
            .inspect_err(|_| thread::sleep(Duration::from_millis(100)))
            .ok()
    };
    let (mut stream, _) = (0..300)
        .find_map(accept)
        .context("nobody connected to the sink")?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    let (mut buffer, mut lines) = (vec![0; 1 << 20], 0);
    let mut receive = |until: usize| {
        while lines < until {
            let count = stream.read(&mut buffer)?;
            ensure!(count > 0, "the connection ended");
            lines += buffer[..count].iter().filter(|b| **b == b'~').count();
        }
        let seconds = pids.iter().map(|pid| own_cpu(*pid));
        Ok((lines, seconds.sum::<Result<f64>>()?))
    };
    let (before, after) = (receive(WARM_UP)?, receive(WARM_UP + LINES)?);
    Ok(vec![(after.0 - before.0) as f64 / (after.1 - before.1)])
}

/// The processor time of a process without its children, in seconds.
fn own_cpu(pid: u32) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(')').context("a process has a name")?;
    let ticks = fields
        .split_whitespace()
        .skip(11)
        .take(2)
        .map(str::parse::<f64>);
    Ok(ticks.sum::<Result<f64, _>>()? / 100.0)
}

/// On the disk of the build, which is a real one; a temporary directory may be memory.
fn scratch() -> Result<tempfile::TempDir> {
    let target = workspace_root().join("target");
    fs::create_dir_all(&target)?;
    Ok(tempfile::tempdir_in(target)?)
}
