//! How apps share a machine that runs short.

use std::{
    fs,
    path::{Path, PathBuf},
};

use flynn_sched::{JobId, JobSpec, Phase, spec::RestartPolicy};
use uuid::Uuid;

use crate::{
    containers::{cgroup_of, with},
    fixture::{Cell, eventually, sh},
};

fn job_of(app: Uuid, script: &str) -> JobSpec {
    let mut spec = JobSpec {
        metadata: [("flynn-controller.app".to_owned(), app.to_string())].into(),
        restart: RestartPolicy::Never,
        ..sh(script)
    };
    (spec.limit.cpu_millis, spec.limit.memory_bytes) = (1000, 1 << 30);
    spec
}

async fn start(cell: &Cell, app: Uuid, script: &str) -> JobId {
    let job = cell.place(job_of(app, script)).await;
    cell.until_phase(&job, Phase::Up).await;
    job
}

fn above(cell: &Cell, job: &JobId, controller: &str) -> PathBuf {
    let own = cgroup_of(cell.pid(job), controller);
    own.parent().unwrap().to_owned()
}

fn number(file: &Path) -> u64 {
    fs::read_to_string(file).unwrap().trim().parse().unwrap()
}

async fn check_shares(cell: Cell) {
    let [shop, blog] = [Uuid::new_v4(), Uuid::new_v4()];
    let mut jobs = Vec::new();
    for app in [shop, shop, blog] {
        jobs.push(start(&cell, app, "exec sleep 1000").await);
    }
    let [first, second, other] = [0, 1, 2].map(|n| above(&cell, &jobs[n], "cpu"));
    assert_eq!(first, second);
    assert_ne!(first, other);
    assert_eq!(first.parent(), other.parent());

    let pids = above(&cell, &jobs[0], "pids");
    let of_all = number(&pids.join("../pids.max"));
    assert_eq!(number(&pids.join("pids.max")), of_all / 3);

    let memory = above(&cell, &jobs[0], "memory");
    cell.stop(&jobs[0]).await;
    cell.stop(&jobs[1]).await;
    eventually("the app's cgroups are removed", async || {
        let is_left = [&first, &pids, &memory].iter().any(|it| it.exists());
        (!is_left).then_some(())
    })
    .await;
    assert!(other.exists());
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_apps_jobs_get_one_share_of_processors_and_process_ids_together() {
    for program in ["runc", "crun", "runsc"] {
        with(program, async |oci| {
            check_shares(Cell::start_in(oci).await).await;
        })
        .await;
    }
    // Only root may make cgroups.
    if nix::unistd::geteuid().is_root() {
        check_shares(Cell::start().await).await;
    }
}

/// No other app of this machine may hold 300 MiB for long.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_app_that_uses_most_memory_is_killed_first_although_its_processes_are_small() {
    with("runc", async |oci| {
        let cell = Cell::start_in(oci).await;
        let holds = |mib: u32| {
            format!("python3 -c 'import time; x = b\"x\" * ({mib} << 20); time.sleep(1000)'")
        };
        let until_score = async |job: &JobId, score: u64| {
            let file = PathBuf::from(format!("/proc/{}/oom_score_adj", cell.pid(job)));
            eventually(&format!("the score is {score}"), async || {
                (number(&file) == score).then_some(())
            })
            .await;
        };
        let large = start(&cell, Uuid::new_v4(), &holds(300)).await;
        until_score(&large, 1000).await;
        let script = format!("for n in 1 2 3 4 5 6; do {} & done; wait", holds(80));
        let many = start(&cell, Uuid::new_v4(), &script).await;
        until_score(&many, 1000).await;
        until_score(&large, 600).await;
        // A job can pin its page cache.
        let writes = "head -c 700M /dev/zero >file; exec sleep 1000";
        let app = Uuid::new_v4();
        until_score(&start(&cell, app, writes).await, 1000).await;
        // Its new job is marked too, although the app hardly grows.
        until_score(&start(&cell, app, "exec sleep 1000").await, 1000).await;
        cell.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_is_killed_within_its_limit_is_told_that_the_host_lacked_memory() {
    with("runc", async |oci| {
        let cell = Cell::start_in(oci).await;
        let app = Uuid::new_v4();
        // The app's cgroup stands in for a small machine without swap.
        let machine = above(&cell, &start(&cell, app, "exec sleep 1000").await, "memory");
        for (file, bytes) in [
            ("memory.limit_in_bytes", 128 << 20),
            ("memory.memsw.limit_in_bytes", 128 << 20),
            ("memory.max", 128 << 20),
            ("memory.swap.max", 0),
        ] {
            // Each version of cgroups has two of them.
            let _ = fs::write(machine.join(file), format!("{bytes}"));
        }
        let eats = job_of(app, "exec python3 -c 'x = b\"x\" * (512 << 20)'");
        let job = cell.place(eats).await;
        let status = cell.until_phase(&job, Phase::Crashed).await;
        assert_eq!(status.exceeded, None);
        let error = status.error.unwrap_or_default();
        assert!(error.contains("its host ran out of memory"), "{error}");
        cell.end().await;
    })
    .await;
}
