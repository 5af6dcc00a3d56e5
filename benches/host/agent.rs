//! A host with many jobs, in a process of its own.

use std::{env, ffi::OsString, fs, path::Path, process::Command, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use flynn_benches::{kib, median};
use flynn_host::{Host, host::Shutdown, runtime::Oci};
use flynn_sched::{
    Cluster as _, GroupId, Job, JobId, JobSpec, LocalCluster, Phase, Resources, Transaction,
    clock::ManualClock,
};

use tokio::time::Instant;

use super::{COMMAND, processes};

/// The first argument of this program when it is the agent.
pub(super) const AGENT: &str = "--agent";
pub(super) const JOBS: usize = 500;
const REST: Duration = Duration::from_secs(10);

/// Seconds to start all jobs, the agent's memory, its processor use at rest, and the median of its shims' private memory.
pub(super) fn measure(dir: &Path, runtime: &str) -> Result<Vec<f64>> {
    let output = Command::new(env::current_exe()?)
        .arg(AGENT)
        .arg(dir)
        .arg(runtime)
        .output()?;
    let why = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "the agent failed: {why}");
    Ok(serde_json::from_slice(&output.stdout)?)
}

pub(super) fn run(mut args: impl Iterator<Item = OsString>) -> Result<()> {
    let dir = args.next().context("the agent wants a directory")?;
    let runtime = args.next().context("the agent wants a runtime")?;
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?
        .block_on(work(Path::new(&dir), &runtime.to_string_lossy()))
}

async fn work(dir: &Path, runtime: &str) -> Result<()> {
    let dir = dir.join("agent");
    let mut jobs = processes(&dir);
    if runtime != "process" {
        jobs = jobs.in_containers(Oci::find(runtime, Vec::new())?);
    }
    let cell = LocalCluster::new(Arc::new(ManualClock::at(1)));
    let host = Host::builder(jobs)
        .id("h1")
        .link(cell.clone())
        .data_dir(&dir)
        .with_capacity(Resources {
            cpu_millis: 1 << 40,
            memory_bytes: 1 << 50,
            disk_bytes: 1 << 50,
        })
        .start()
        .await?;
    host.joined().await?;

    let began = Instant::now();
    let spec = Arc::new(JobSpec {
        args: COMMAND.map(str::to_owned).to_vec(),
        ..JobSpec::default()
    });
    let mut wanted = Transaction::default();
    let mut ids = Vec::new();
    for n in 0..JOBS {
        let id = JobId::parse(format!("job-{n}"))?;
        ids.push(id.clone());
        wanted = wanted.start(Job::new(
            id,
            GroupId::parse("g")?,
            host.id().clone(),
            Arc::clone(&spec),
        ));
    }
    let committed = cell.commit(wanted).await?;
    ensure!(committed.refused.is_empty(), "{:?}", committed.refused);
    for id in &ids {
        let is_up = |job: &flynn_host::host::JobView| job.status.phase == Phase::Up;
        host.handle().wait_for(id, is_up).await?;
    }
    let took = began.elapsed();

    // Wait until the work of starting the jobs is over.
    tokio::time::sleep(REST / 2).await;
    let (before, began) = (own_cpu()?, Instant::now());
    tokio::time::sleep(REST).await;
    let busy = (own_cpu()? - before) / began.elapsed().as_secs_f64();
    let memory = kib("/proc/self/status", &["VmRSS:"])?;
    let mut shims = Vec::new();
    for id in &ids {
        let shim = fs::read(dir.join("run").join(id.as_str()).join("shim.json"))?;
        let shim: serde_json::Value = serde_json::from_slice(&shim)?;
        let rollup = format!("/proc/{}/smaps_rollup", shim["pid"]);
        shims.push(kib(&rollup, &["Private_Clean:", "Private_Dirty:"])? / 1024.0);
    }
    let figures = [
        took.as_secs_f64(),
        memory / 1024.0,
        busy * 100.0,
        median(&shims),
    ];
    println!("{}", serde_json::to_string(&figures)?);
    host.shutdown(Shutdown::StopJobs).await;
    Ok(())
}

/// The processor time of this process without its children, in seconds. Threads that have ended count, too.
fn own_cpu() -> Result<f64> {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Ok(Duration::try_from(time)?.as_secs_f64())
}
