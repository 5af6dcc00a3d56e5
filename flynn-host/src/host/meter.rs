//! The metrics of a host: its machine, and its jobs by app and process type.

use std::{collections::BTreeMap, fs, sync::Arc, time::Duration};

use flynn_discovery::http::metrics::Metrics;
use flynn_sched::{Job, JobId};
use futures::{StreamExt as _, stream};
use rustix::{fs::statvfs, param::clock_ticks_per_second};
use tokio::{
    sync::{Mutex, watch},
    task::spawn_blocking,
    time::{Instant, sleep, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    HostHandle, JobView,
    disk::{Unit, measure},
};
use crate::{clock::wall_ms, runtime::ContainerState};

/// Measures a host and its jobs. The number of series follows the number of process types that run, not that of jobs.
#[derive(Debug)]
pub struct Meter {
    host: HostHandle,
    /// Held for a whole reading, so that readings are added in their order.
    totals: Mutex<Totals>,
    disks: watch::Receiver<BTreeMap<JobId, u64>>,
    _measuring: AbortOnDropHandle<()>,
}

/// The labels `app` and `process`.
type Process = (String, String);

/// A value for each of [`COUNTERS`], where the host knows it.
type Counts = [Option<f64>; 4];

const COUNTERS: [(&str, &str); 4] = [
    ("flynn_job_cpu_seconds_total", "Processor time of jobs."),
    ("flynn_job_restarts_total", "Restarts of jobs in place."),
    (
        "flynn_job_network_received_bytes_total",
        "Bytes that jobs with addresses of their own received.",
    ),
    (
        "flynn_job_network_sent_bytes_total",
        "Bytes that jobs with addresses of their own sent.",
    ),
];

impl Meter {
    /// Starts to measure the jobs' files in the background, until the meter is dropped.
    #[must_use]
    pub fn start(host: HostHandle) -> Self {
        let (measured, disks) = watch::channel(BTreeMap::new());
        let measuring = tokio::spawn(measure_disks(host.clone(), measured));
        Self {
            host,
            totals: Mutex::new(Totals {
                began_ms: wall_ms(),
                ..Totals::default()
            }),
            disks,
            _measuring: AbortOnDropHandle::new(measuring),
        }
    }

    /// The metrics now.
    pub async fn read(&self) -> Metrics {
        let mut totals = self.totals.lock().await;
        let (machine, jobs) = (&self.host.machine, self.host.jobs());
        let containers = machine.runtime.list().await.unwrap_or_default();
        let pids = containers.into_iter().filter_map(|it| match it.state {
            ContainerState::Running(started) => Some((it.id, started.pid?)),
            _ => None,
        });
        let (pids, dir): (Vec<_>, _) = (pids.collect(), machine.jobs_dir.clone());
        let read = spawn_blocking(move || {
            let of_job = |(id, pid)| Some((id, network(pid)?));
            let networks: BTreeMap<_, _> = pids.into_iter().filter_map(of_job).collect();
            (machine_metrics(&dir), networks)
        });
        let (mut metrics, networks) = read.await.unwrap_or_default();

        let live = jobs.values().filter(|it| !it.status.phase.is_final());
        let live: Vec<&JobView> = live.collect();
        let deadline = Instant::now() + USAGE_TIMEOUT;
        let usages = live
            .iter()
            .map(|view| timeout_at(deadline, machine.runtime.usage(&view.job.id)));
        let usages = stream::iter(usages.collect::<Vec<_>>()).buffered(READS);
        let usages: Vec<_> = usages.collect().await;
        let (mut readings, mut held) = (Vec::new(), BTreeMap::<Process, [Option<u64>; 2]>::new());
        for (view, usage) in live.into_iter().zip(usages) {
            let (job, usage) = (&*view.job, usage.ok().and_then(Result::ok));
            let network = networks.get(&job.id);
            let counts = [
                usage.map(|it| it.cpu.as_secs_f64()),
                Some(view.status.restarts.into()),
                network.map(|it| it.0),
                network.map(|it| it.1),
            ];
            readings.push((job, counts));
            let disk = self.disks.borrow().get(&job.id).copied();
            let sums = held.entry(process(job)).or_default();
            for (sum, bytes) in sums.iter_mut().zip([usage.map(|it| it.memory_bytes), disk]) {
                *sum = bytes.map(|bytes| bytes + sum.unwrap_or(0)).or(*sum);
            }
        }
        totals.add(&readings);
        for ((app, process), counts) in &totals.processes {
            for ((name, help), count) in COUNTERS.into_iter().zip(counts) {
                if let Some(count) = count {
                    let family = metrics.counter(name, help);
                    family.add(&[("app", app), ("process", process)], *count);
                }
            }
        }
        let gauges = [
            ("flynn_job_memory_bytes", "Memory of jobs."),
            (
                "flynn_job_disk_bytes",
                "Files that jobs wrote, with their volumes.",
            ),
        ];
        for ((app, process), sums) in &held {
            for ((name, help), bytes) in gauges.into_iter().zip(sums) {
                if let Some(bytes) = bytes {
                    let family = metrics.gauge(name, help);
                    family.add(&[("app", app), ("process", process)], *bytes as f64);
                }
            }
        }
        metrics
    }
}

/// Counters by process type. A plain sum over the jobs would fall whenever one ends, and Prometheus would see a reset.
#[derive(Debug, Default)]
struct Totals {
    /// An earlier daemon has reported the past of jobs that were placed before this time.
    began_ms: u64,
    jobs: BTreeMap<JobId, Counts>,
    processes: BTreeMap<Process, Counts>,
}

impl Totals {
    /// Adds the increase since the last readings, and forgets process types without jobs.
    fn add(&mut self, readings: &[(&Job, Counts)]) {
        let (mut jobs, mut processes) = (BTreeMap::new(), BTreeMap::new());
        for (job, counts) in readings {
            let totals = processes.entry(process(job));
            let totals: &mut Counts =
                totals.or_insert_with_key(|key| self.processes.remove(key).unwrap_or_default());
            let mut last = self.jobs.remove(&job.id).unwrap_or_default();
            for ((total, last), now) in totals.iter_mut().zip(&mut last).zip(*counts) {
                let Some(now) = now else { continue };
                let is_old = job.placed_at_ms < self.began_ms;
                let before = last.replace(now).unwrap_or(if is_old { now } else { 0.0 });
                *total.get_or_insert(0.0) += (now - before).max(0.0);
            }
            jobs.insert(job.id.clone(), last);
        }
        (self.jobs, self.processes) = (jobs, processes);
    }
}

fn process(job: &Job) -> Process {
    let meta = |key: &str| job.spec.metadata.get(key).filter(|it| !it.is_empty());
    let app = meta("flynn-controller.app_name").cloned();
    let process = meta("flynn-controller.type").map_or("run", String::as_str);
    let app = app.unwrap_or_else(|| job.spec.namespace.to_string());
    (app, process.to_owned())
}

/// Measures the jobs' files again and again, for at most a fiftieth of the time.
async fn measure_disks(host: HostHandle, measured: watch::Sender<BTreeMap<JobId, u64>>) {
    loop {
        let began = Instant::now();
        let mut quotas = Vec::new();
        let jobs = host.jobs();
        for view in jobs.values() {
            if view.has_container {
                quotas.extend(host.machine.quotas(view).await);
            }
        }
        let machine = Arc::clone(&host.machine);
        let looked = spawn_blocking(move || {
            let mut jobs = BTreeMap::new();
            let used = measure(&quotas, &machine.jobs_dir, &[], MAX_FILES, Unit::Bytes);
            for (quota, bytes) in quotas.into_iter().zip(used) {
                *jobs.entry(quota.job).or_default() += bytes;
            }
            jobs
        });
        measured.send_replace(looked.await.unwrap_or_default());
        sleep(MIN_PAUSE.max(began.elapsed() * 50)).await;
    }
}

/// The bytes that a process's network has received and sent; `None` if it shares that of the host.
fn network(pid: u32) -> Option<(f64, f64)> {
    let namespace = |of: &str| fs::read_link(format!("/proc/{of}/ns/net")).ok();
    if namespace(&pid.to_string())? == namespace("thread-self")? {
        return None;
    }
    let devices = fs::read_to_string(format!("/proc/{pid}/net/dev")).ok()?;
    let devices = devices.lines().filter_map(|line| line.split_once(':'));
    let mut sums = (0.0, 0.0);
    for (_, counts) in devices.filter(|(name, _)| name.trim() != "lo") {
        let counts = numbers(counts);
        sums = (sums.0 + counts.first()?, sums.1 + counts.get(8)?);
    }
    Some(sums)
}

/// The processors and the memory of this machine, and the disk that has `dir`.
fn machine_metrics(dir: &std::path::Path) -> Metrics {
    let mut metrics = Metrics::default();
    let [stat, memory] = ["/proc/stat", "/proc/meminfo"].map(fs::read_to_string);
    let (stat, memory) = (stat.unwrap_or_default(), memory.unwrap_or_default());
    let line = |text: &str, start| {
        text.lines()
            .find_map(|it| it.strip_prefix(start))
            .map(numbers)
    };
    if let Some([user, nice, system, _idle, _wait, irq, soft, ..]) = line(&stat, "cpu ").as_deref()
    {
        let help = "Processor time of all processes of the machine.";
        let seconds = (user + nice + system + irq + soft) / clock_ticks_per_second() as f64;
        metrics
            .counter("flynn_host_cpu_seconds_total", help)
            .set(seconds);
        let cpus = stat.lines().filter(|it| it.starts_with("cpu")).count() - 1;
        let family = metrics.gauge("flynn_host_cpus", "Processors of the machine.");
        family.set(cpus as f64);
    }
    let kib = |start| Some(line(&memory, start)?.first()? * 1024.0);
    let disk = statvfs(dir).ok();
    let (size, free) = disk
        .map(|it| (it.f_blocks * it.f_frsize, it.f_bavail * it.f_frsize))
        .unzip();
    for (name, help, bytes) in [
        ("memory_size", "Memory of the machine.", kib("MemTotal:")),
        ("memory_free", "Available memory.", kib("MemAvailable:")),
        (
            "disk_size",
            "Size of the data directory's disk.",
            size.map(|it| it as f64),
        ),
        (
            "disk_free",
            "Available space on that disk.",
            free.map(|it| it as f64),
        ),
    ] {
        if let Some(bytes) = bytes {
            let family = metrics.gauge(&format!("flynn_host_{name}_bytes"), help);
            family.set(bytes);
        }
    }
    metrics
}

fn numbers(text: &str) -> Vec<f64> {
    let words = text.split_whitespace();
    words.map_while(|word| word.parse().ok()).collect()
}

/// How many jobs are read at once.
const READS: usize = 16;
/// How long the runtime may take for all jobs together. A frozen engine must not hold up the other metrics: the controller waits 5 s.
const USAGE_TIMEOUT: Duration = Duration::from_secs(3);
/// How many files of a job or a volume are counted.
const MAX_FILES: usize = 100_000;
const MIN_PAUSE: Duration = Duration::from_secs(15);

#[cfg(test)]
mod tests {
    use flynn_sched::{GroupId, HostId, JobSpec};

    use super::*;

    #[test]
    fn a_counter_neither_falls_when_a_job_ends_nor_jumps_when_the_daemon_restarts() {
        let job = |id, placed_at_ms| {
            let (group, host) = (GroupId::parse("g").unwrap(), HostId::parse("h").unwrap());
            let mut job = Job::new(JobId::parse(id).unwrap(), group, host, JobSpec::default());
            job.placed_at_ms = placed_at_ms;
            job
        };
        let (old, new) = (job("old", 1), job("new", 3));
        let mut totals = Totals {
            began_ms: 2,
            ..Totals::default()
        };
        let mut add = |readings: &[(&Job, Option<f64>)]| {
            let counts = readings.iter().map(|it| (it.0, [it.1, None, None, None]));
            totals.add(&counts.collect::<Vec<_>>());
            totals.processes.values().next().and_then(|it| it[0])
        };
        assert_eq!(add(&[(&old, Some(900.0))]), Some(0.0));
        assert_eq!(add(&[(&old, Some(901.0)), (&new, Some(2.0))]), Some(3.0));
        assert_eq!(add(&[(&new, None)]), Some(3.0));
        assert_eq!(add(&[(&new, Some(4.0))]), Some(5.0));
        // It was restarted in place.
        assert_eq!(add(&[(&new, Some(0.0))]), Some(5.0));
        assert_eq!(add(&[]), None);
    }
}
