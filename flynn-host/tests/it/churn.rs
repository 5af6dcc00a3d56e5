//! Jobs come and go while the daemon is killed again and again, at any moment.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use flynn_discovery::{
    Backend,
    backend::{MemoryBackend, RemoteBackend},
    http::{kv_router, serve},
};
use flynn_host::Host;
use flynn_sched::{Cluster, DiscoveryCluster, JobId, JobSpec, Phase, Transaction};
use tokio::{net::TcpListener, time::sleep};

use crate::fixture::{eventually, job, left_in, runtime};

/// The daemon that the test below kills; not a test by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn daemon_under_churn() {
    let (Ok(dir), Ok(store)) = (std::env::var(DIR), std::env::var(STORE)) else {
        return;
    };
    let store = Arc::new(RemoteBackend::new(vec![store], None).unwrap());
    let host = Host::builder(runtime(dir.as_ref()))
        .id("h1")
        .link(DiscoveryCluster::new(store))
        .data_dir(dir)
        .with_drain_delay(Duration::from_millis(10))
        .start()
        .await
        .unwrap();
    host.failed().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_job_is_lost_doubled_or_left_when_the_daemon_is_killed_again_and_again() {
    let kills = match std::env::var_os("FLYNN_SOAK") {
        Some(_) => 100,
        None => 8,
    };
    let dir = tempfile::tempdir().unwrap();
    let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let serving = serve(
        listener,
        kv_router(Arc::clone(&store)),
        std::future::pending(),
    );
    let serving = tokio::spawn(serving);
    let cell = DiscoveryCluster::new(store);
    let mut town = Town::default();
    for kill in 0..=kills {
        let mut daemon = Daemon::start(dir.path(), &url);
        if kill == 0 {
            eventually("the host joins", async || {
                let state = cell.snapshot().await.unwrap();
                state.hosts().next().is_some().then_some(())
            })
            .await;
        }
        // Any moment: also before it has found its jobs again.
        let end = random(1500);
        let mut passed = 0;
        while passed < end {
            let pause = random(200);
            sleep(Duration::from_millis(pause)).await;
            passed += pause;
            town.change(&cell).await;
        }
        daemon.kill();
        town.look();
    }
    let daemon = Daemon::start(dir.path(), &url);
    eventually("all jobs are as wanted", async || {
        let state = cell.snapshot().await.unwrap();
        let is_right = |(id, wanted): (&JobId, &bool)| {
            state.job(id).is_some_and(|job| match wanted {
                true => job.status.phase == Phase::Up,
                false => job.status.phase.is_final(),
            })
        };
        town.jobs.iter().all(is_right).then_some(())
    })
    .await;
    town.look();
    let wanted = |town: &Town| -> BTreeSet<String> {
        let wanted = town.jobs.iter().filter(|(_, wanted)| **wanted);
        wanted.map(|(id, _)| id.to_string()).collect()
    };
    // A job is up while its shell still starts, and is found only once it sleeps.
    let running = eventually("all wanted jobs sleep", async || {
        let running: BTreeSet<String> = town.processes().into_keys().collect();
        running.is_superset(&wanted(&town)).then_some(running)
    })
    .await;
    assert_eq!(running, wanted(&town), "what runs is what should");
    eventually("nothing is left of jobs that were stopped", async || {
        let left: BTreeSet<String> = left_in(&dir.path().join("run")).into_iter().collect();
        (left == wanted(&town)).then_some(())
    })
    .await;
    for (id, wanted) in &mut town.jobs {
        if std::mem::take(wanted) {
            let stop = Transaction::default().stop(id.clone());
            cell.commit(stop).await.unwrap();
        }
    }
    eventually("all jobs have stopped", async || {
        let nothing = left_in(&dir.path().join("run")).is_empty();
        (nothing && town.processes().is_empty()).then_some(())
    })
    .await;
    drop(daemon);
    serving.abort();
}

/// The jobs that were placed, each with whether it should run.
#[derive(Default)]
struct Town {
    jobs: BTreeMap<JobId, bool>,
    /// The process of each job that was seen running.
    seen: BTreeMap<String, u32>,
}

impl Town {
    /// Places a job, or stops one.
    async fn change(&mut self, cell: &DiscoveryCluster) {
        let running: Vec<&JobId> = self
            .jobs
            .iter()
            .filter(|(_, on)| **on)
            .map(|(id, _)| id)
            .collect();
        let transaction = match random(12) {
            n if n < running.len() as u64 => {
                let id = running[usize::try_from(n).unwrap()].clone();
                self.jobs.insert(id.clone(), false);
                Transaction::default().stop(id)
            }
            _ => {
                let id = JobId::parse(uuid::Uuid::new_v4().to_string()).unwrap();
                let spec = JobSpec {
                    args: ["sh", "-c", "exec sleep 1000", id.as_str()]
                        .map(String::from)
                        .to_vec(),
                    env: BTreeMap::from([(JOB.to_owned(), id.to_string())]),
                    ..JobSpec::default()
                };
                self.jobs.insert(id.clone(), true);
                Transaction::default().start(job(&id, spec))
            }
        };
        let committed = cell.commit(transaction).await.unwrap();
        assert!(committed.refused.is_empty(), "{:?}", committed.refused);
    }

    /// The processes of our jobs, by the job.
    fn processes(&self) -> BTreeMap<String, u32> {
        let mut found = BTreeMap::new();
        for entry in std::fs::read_dir("/proc").unwrap().flatten() {
            let Ok(pid) = entry.file_name().to_string_lossy().parse::<u32>() else {
                continue;
            };
            let read = |file| std::fs::read(entry.path().join(file)).unwrap_or_default();
            if !read("cmdline").starts_with(b"sleep\0") {
                continue;
            }
            let environment = read("environ");
            let name = environment
                .split(|byte| *byte == 0)
                .find_map(|variable| variable.strip_prefix(format!("{JOB}=").as_bytes()));
            let Some(name) = name.map(|name| String::from_utf8_lossy(name).into_owned()) else {
                continue;
            };
            if self.jobs.keys().any(|id| id.as_str() == name) {
                let other = found.insert(name.clone(), pid);
                assert_eq!(other, None, "job {name} runs twice");
            }
        }
        found
    }

    /// A job that should run has the process that it had.
    fn look(&mut self) {
        let now = self.processes();
        for (id, wanted) in &self.jobs {
            if let (true, Some(before)) = (wanted, self.seen.get(id.as_str())) {
                assert_eq!(now.get(id.as_str()), Some(before), "job {id} was lost");
            }
        }
        self.seen = now;
    }
}

struct Daemon(Child);

impl Daemon {
    fn start(dir: &Path, store: &str) -> Self {
        let daemon = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "churn::daemon_under_churn", "--nocapture"])
            .env(DIR, dir)
            .env(STORE, store)
            .stdout(Stdio::null())
            .spawn();
        Self(daemon.unwrap())
    }

    fn kill(&mut self) {
        self.0.kill().unwrap(); // SIGKILL
        self.0.wait().unwrap();
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.kill();
    }
}

/// From 0 to below `end`.
fn random(end: u64) -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().1 % end
}

const DIR: &str = "FLYNN_TEST_CHURN_DIR";
const STORE: &str = "FLYNN_TEST_CHURN_STORE";
/// The variable by which a job's process is known.
const JOB: &str = "CHURN_JOB";
