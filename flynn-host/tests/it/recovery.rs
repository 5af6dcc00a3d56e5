//! The daemon goes and comes back; jobs do not care.

use std::{
    io::{BufRead, BufReader, Read as _},
    path::PathBuf,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use flynn_discovery::backend::MemoryBackend;
use flynn_host::{
    Error, Host, conformance,
    host::{Drain, Shutdown},
    runtime::{ContainerRuntime as _, Oci, recording::RecordingRuntime},
};
use flynn_sched::{
    Cluster as _, ClusterState, DiscoveryCluster, HostId, HostLink, Job, JobId, JobSpec, JobStatus,
    LocalCluster, Phase, Resources,
    cluster::Membership,
    spec::{Artifact, RestartPolicy},
};
use futures::stream::BoxStream;
use rustix::process::{Resource, Rlimit, setrlimit};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::fixture::{Cell, DEADLINE, SmallDisk, eventually, left_in, oci, runtime, sh, web};

const TICKS: &str = "i=0; while :; do echo tick $i; i=$((i+1)); sleep 0.02; done";

fn ticks(lines: &[String]) -> Vec<u64> {
    lines
        .iter()
        .filter_map(|line| line.strip_prefix("tick ")?.parse().ok())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_stay_up_and_registered_while_the_daemon_restarts() {
    let mut cell = Cell::start().await;
    let id = cell.place(web(None)).await;
    cell.until_phase(&id, Phase::Up).await;
    let before = cell.until_instances("web", |i| i.len() == 1).await;
    let pid = cell.pid(&id);

    let host = cell.host.take().unwrap();
    timeout(DEADLINE, host.shutdown(Shutdown::LeaveJobs))
        .await
        .unwrap();
    assert_eq!(cell.pid(&id), pid, "it runs without a daemon");
    let between = cell.until_instances("web", |i| i.len() == 1).await;
    assert_eq!(between, before, "and its lease still holds");

    cell.start_host(|builder| builder).await;
    let handle = cell.host().handle().clone();
    let up = handle.wait_for(&id, |view| view.status.phase == Phase::Up);
    let view = timeout(DEADLINE, up).await.unwrap().unwrap();
    assert_eq!(view.status.restarts, 0);
    assert_eq!(cell.pid(&id), pid);
    // It is under the new daemon's care: it can be stopped, and is taken out of discovery.
    cell.stop(&id).await;
    cell.until_phase(&id, Phase::Done).await;
    cell.until_instances("web", <[_]>::is_empty).await;
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_drains_until_it_is_told_otherwise_whatever_becomes_of_its_daemon() {
    let mut cell = Cell::start().await;
    let id = HostId::parse("h1").unwrap();
    let handle = cell.host().handle().clone();
    assert_eq!(handle.drain(), None);
    let drain = Drain { by_ms: Some(7) };
    handle.set_drain(Some(drain)).await.unwrap();
    let drains = |state: &ClusterState| {
        let host = &state.host(&id).unwrap().host;
        host.is_draining && host.drain_by_ms == Some(7)
    };
    cell.until_state("the cell to know", drains).await;

    let host = cell.host.take().unwrap();
    timeout(DEADLINE, host.shutdown(Shutdown::LeaveJobs))
        .await
        .unwrap();
    cell.start_host(|builder| builder).await;
    let handle = cell.host().handle().clone();
    assert_eq!(handle.drain(), Some(drain));
    assert!(drains(&cell.cluster.snapshot().await.unwrap()));

    // Ended twice, as by two operators.
    for _ in 0..2 {
        handle.set_drain(None).await.unwrap();
    }
    cell.until_state("the cell to know", |state| {
        let host = &state.host(&id).unwrap().host;
        !host.is_draining && host.drain_by_ms.is_none()
    })
    .await;
    drop(cell.host.take());
    cell.start_host(|builder| builder).await;
    assert_eq!(cell.host().handle().drain(), None);
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_ends_while_the_daemon_is_away_is_known_afterwards() {
    let mut cell = Cell::start().await;
    let go = cell.dir.path().join("go");
    let script = format!(
        "echo ready; while ! [ -e {} ]; do sleep 0.02; done; echo last words; exit 6",
        go.display()
    );
    let once = JobSpec {
        restart: RestartPolicy::Never,
        ..sh(&script)
    };
    let once = cell.place(once).await;
    let always = cell.place(sh(&script)).await;
    cell.until_logged(&once, "ready").await;
    cell.until_logged(&always, "ready").await;
    drop(cell.host.take());
    std::fs::write(&go, "").unwrap();
    for id in [&once, &always] {
        let exit = cell
            .dir
            .path()
            .join("run")
            .join(id.as_str())
            .join("exit.json");
        eventually("it has ended", async || exit.exists().then_some(())).await;
    }
    cell.start_host(|builder| builder).await;
    let status = cell.until_phase(&once, Phase::Crashed).await;
    assert_eq!(status.exit_status, Some(6));
    cell.until_logged(&once, "last words").await;
    cell.until(&always, "started again", |s| s.restarts >= 1)
        .await;
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_run_on_though_the_journal_cannot_be_read() {
    let mut cell = Cell::start().await;
    let wanted = [
        cell.place(web(None)).await,
        cell.place(sh("exec sleep 1000")).await,
    ];
    let unwanted = cell.place(sh("exec sleep 1000")).await;
    for id in wanted.iter().chain([&unwanted]) {
        cell.until_phase(id, Phase::Up).await;
    }
    let before = cell.until_instances("web", |i| i.len() == 1).await;
    let pids = wanted.each_ref().map(|id| cell.pid(id));
    let host = cell.host.take().unwrap();
    timeout(DEADLINE, host.shutdown(Shutdown::LeaveJobs))
        .await
        .unwrap();
    // As if a newer version had written it.
    let journal = cell.dir.path().join("journal");
    let text = std::fs::read_to_string(&journal).unwrap();
    std::fs::write(&journal, text.replace(r#""phase":""#, r#""phase":"un"#)).unwrap();

    cell.stop(&unwanted).await;
    cell.start_host(|builder| builder).await;
    let handle = cell.host().handle().clone();
    for (id, pid) in wanted.iter().zip(pids) {
        let up = handle.wait_for(id, |view| view.status.phase == Phase::Up);
        let view = timeout(DEADLINE, up).await.unwrap().unwrap();
        assert_eq!((view.status.restarts, cell.pid(id)), (0, pid));
    }
    cell.until_phase(&unwanted, Phase::Done).await;
    let ports = |instances: &[flynn_discovery::Instance]| instances[0].addr.clone();
    let after = cell.until_instances("web", |i| i.len() == 1).await;
    assert_eq!(ports(&after), ports(&before));
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_with_torn_records_begin_anew_and_the_others_run_on() {
    let mut cell = Cell::start().await;
    let mut jobs = Vec::new();
    // What a crash of the machine may leave of a file. That a job has ended is not to be taken from one without words.
    for (file, torn) in [
        ("shim.json", ""),
        ("job.json", "{\"process\":"),
        ("exit.json", ""),
    ] {
        let id = cell.place(sh("exec sleep 1000")).await;
        cell.until_phase(&id, Phase::Up).await;
        jobs.push((cell.pid(&id), id, file, torn));
    }
    let host = cell.host.take().unwrap();
    host.shutdown(Shutdown::LeaveJobs).await;
    for (_, id, file, torn) in &jobs {
        let record = cell.dir.path().join("run").join(id.as_str()).join(file);
        std::fs::write(record, torn).unwrap();
    }
    cell.start_host(|builder| builder).await;
    for (pid, id, file, _) in &jobs {
        if *file == "exit.json" {
            assert_eq!(cell.pid(id), *pid, "it runs on");
            continue;
        }
        cell.until(id, "up again", |s| s.restarts == 1 && s.phase == Phase::Up)
            .await;
        assert_ne!(cell.pid(id), *pid);
        // A zombie has no command line. Its shim is dead too, so init reaps it, at any time.
        let cmdline = std::fs::read(format!("/proc/{pid}/cmdline"));
        let is_alive = cmdline.is_ok_and(|cmdline| !cmdline.is_empty());
        assert!(!is_alive, "the process before was killed: {file}");
    }
    cell.end().await;
}

/// runsc kills the pids that it has saved, whichever processes have them now.
#[tokio::test]
async fn a_container_runtime_is_not_called_for_a_container_of_an_earlier_boot() {
    let this_boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    // No process has this pid.
    let shim = |boot: &str| json!({"pid": i32::MAX, "start_ticks": 0, "boot": boot}).to_string();
    for (record, is_client, is_called) in [
        (shim("earlier"), false, false),
        // Torn by a power cut.
        (String::new(), false, false),
        // Docker's containers outlast a boot.
        (shim("earlier"), true, true),
        (shim(this_boot.trim()), false, true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        // A child writes the program: a file that we had open could still be busy in another test's fork.
        let script = r#"printf '#!/bin/sh\n: > "$0.called"\n' > runsc && chmod +x runsc"#;
        let mut writer = Command::new("sh");
        writer.args(["-c", script]).current_dir(dir.path());
        assert!(writer.status().unwrap().success());
        let job = dir.path().join("run/old");
        std::fs::create_dir_all(job.join("containers")).unwrap();
        let program = dir.path().join("runsc");
        let bundle = json!({"program": program, "cgroup": "old", "is_client": is_client});
        std::fs::write(job.join("bundle.json"), bundle.to_string()).unwrap();
        std::fs::write(job.join("shim.json"), &record).unwrap();

        let jobs = runtime(dir.path());
        let found = jobs.list().await.unwrap();
        jobs.delete(&found[0].id).await.unwrap();
        let was_called = dir.path().join("runsc.called").exists();
        assert_eq!(was_called, is_called, "{record:?}, {bundle}");
        assert!(!job.exists(), "the runtime's state is left");
    }
}

/// At a reboot, systemd sends SIGTERM to every process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_a_shutdown_interrupts_is_not_done_although_it_exits_with_0() {
    let cell = Cell::start().await;
    let once = JobSpec {
        restart: RestartPolicy::Never,
        ..sh("trap 'exit 0' TERM; echo ready; while :; do sleep 0.02; done")
    };
    let id = cell.place(once).await;
    cell.until_logged(&id, "ready").await;
    cell.until_phase(&id, Phase::Up).await;
    nix::sys::signal::kill(cell.shim_pid(&id), nix::sys::signal::SIGTERM).unwrap();
    let status = cell.until(&id, "over", |s| s.phase.is_final()).await;
    assert_eq!(status.phase, Phase::Failed);
    let error = status.error.unwrap();
    assert!(error.contains("was interrupted"), "{error}");
    cell.end().await;
}

/// With one thread, no task of the host runs before the test awaits something.
#[tokio::test]
async fn a_start_waits_for_the_removal_of_old_trees_only_if_the_disk_needs_their_room() {
    for (used_bytes, waits) in [(0, false), (1 << 20, true)] {
        let cell = Cell::without_host();
        let Some(_unmount) = SmallDisk::mount(cell.dir.path(), "2m") else {
            return;
        };
        let old = cell.dir.path().join("artifacts/trees/an-earlier-boot");
        std::fs::create_dir_all(old.join("tree/files")).unwrap();
        std::fs::write(old.join("tree/files/file"), vec![1; used_bytes]).unwrap();
        let builder = cell.builder_for(RecordingRuntime::new(), cell.dir.path());
        let host = builder.start().await.unwrap();
        assert_eq!(old.exists(), !waits);
        eventually("the trees are gone", async || (!old.exists()).then_some(())).await;
        host.shutdown(Shutdown::LeaveJobs).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_no_longer_wanted_when_the_daemon_is_back_is_stopped() {
    let mut cell = Cell::start().await;
    let id = cell.place(sh("exec sleep 1000")).await;
    cell.until_phase(&id, Phase::Up).await;
    drop(cell.host.take());
    cell.stop(&id).await;
    cell.start_host(|builder| builder).await;
    cell.until_phase(&id, Phase::Done).await;
    cell.end().await;
}

/// Not a test by itself: the daemon that [`a_daemon_killed_with_9_leaves_its_jobs_running`] kills.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn daemon_to_be_killed() {
    let Ok(dir) = std::env::var("FLYNN_TEST_DAEMON_DIR") else {
        return;
    };
    let mut cell = Cell::without_host();
    let host = cell.builder_in(dir.as_ref()).start().await.unwrap();
    host.joined().await.unwrap();
    cell.host = Some(host);
    let id = cell.place(sh(TICKS)).await;
    cell.until_phase(&id, Phase::Up).await;
    println!("\nup {id}");
    std::future::pending::<()>().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_killed_with_9_leaves_its_jobs_running() {
    let mut cell = Cell::without_host();
    let mut daemon = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "recovery::daemon_to_be_killed", "--nocapture"])
        .env("FLYNN_TEST_DAEMON_DIR", cell.dir.path())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let stdout = BufReader::new(daemon.stdout.take().unwrap());
    let id = tokio::task::spawn_blocking(move || {
        stdout
            .lines()
            .map_while(Result::ok)
            .find_map(|line| line.strip_prefix("up ").map(str::to_owned))
    })
    .await
    .unwrap();
    let id = JobId::parse(id.expect("the daemon says that the job is up")).unwrap();
    let pid = cell.pid(&id);
    daemon.kill().unwrap(); // SIGKILL
    daemon.wait().unwrap();

    let at_death = ticks(&cell.log(&id).await).len();
    eventually("the log goes on without a daemon", async || {
        (ticks(&cell.log(&id).await).len() > at_death + 5).then_some(())
    })
    .await;
    // The cell of the daemon died with it; in this one the job is placed as it was.
    cell.place_as(&id, sh(TICKS)).await;
    cell.start_host(|builder| builder).await;
    let status = cell.until_phase(&id, Phase::Up).await;
    assert_eq!(status.restarts, 0);
    assert_eq!(cell.pid(&id), pid, "it is the same process");
    let seen = ticks(&cell.log(&id).await);
    let expected: Vec<u64> = (0..seen.len() as u64).collect();
    assert_eq!(seen, expected, "no line is missing or there twice");
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_whose_shim_is_killed_is_killed_too_and_started_again() {
    let cell = Cell::start().await;
    let id = cell.place(sh("echo ready; exec sleep 1000")).await;
    cell.until_logged(&id, "ready").await;
    cell.until_phase(&id, Phase::Up).await;
    let pid = cell.pid(&id);
    nix::sys::signal::kill(cell.shim_pid(&id), nix::sys::signal::SIGKILL).unwrap();
    cell.until(&id, "started again", |s| {
        s.restarts == 1 && s.phase == Phase::Up
    })
    .await;
    assert_ne!(cell.pid(&id), pid);
    let old = format!("/proc/{pid}/cmdline");
    let is_alive = std::fs::read(old).is_ok_and(|cmdline| cmdline.starts_with(b"sleep"));
    assert!(!is_alive, "there are two copies");
    cell.end().await;
}

/// As when a shim is killed before anybody knows which cgroups it has made.
async fn no_cgroup_is_left_of_a_killed_shim_without_records(oci: Option<Oci>) {
    let mut cell = match oci.clone() {
        Some(oci) => Cell::start_in(oci).await,
        None => Cell::start().await,
    };
    let mut spec = sh("exec sleep 1000");
    let app = ("flynn-controller.app".to_owned(), "shop".to_owned());
    spec.metadata.extend([app]);
    let job = cell.place(spec).await;
    cell.until_phase(&job, Phase::Up).await;
    let left = || {
        let roots = std::fs::read_dir("/sys/fs/cgroup").into_iter().flatten();
        let roots = roots.flatten().map(|root| root.path());
        let all = roots.chain([PathBuf::from("/sys/fs/cgroup")]);
        let mut all = all.flat_map(|root| left_in(&root.join("flynn/owner-shop")));
        all.any(|name| name.starts_with(job.as_str()))
    };
    let has_cgroups = left();
    let host = cell.host.take().unwrap();
    host.shutdown(Shutdown::LeaveJobs).await;
    let records = cell.dir.path().join("run").join(job.as_str());
    for pid in [cell.shim_pid(&job), cell.pid(&job)] {
        nix::sys::signal::kill(pid, nix::sys::signal::SIGKILL).unwrap();
    }
    std::fs::remove_file(records.join("job.json")).unwrap();
    let _ = std::fs::remove_dir_all(records.join("containers"));
    match oci {
        Some(oci) => cell.start_host_in(oci, |builder| builder).await,
        None => cell.start_host(|builder| builder).await,
    }
    let is_back = |status: &JobStatus| status.restarts == 1 && status.phase == Phase::Up;
    cell.until(&job, "up again", is_back).await;
    assert_eq!(left(), has_cgroups);
    cell.end().await;
    assert!(!left());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_cgroup_is_left_of_a_killed_shim() {
    no_cgroup_is_left_of_a_killed_shim_without_records(None).await;
    conformance::run(async { oci("runc") }, |oci| {
        no_cgroup_is_left_of_a_killed_shim_without_records(Some(oci))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_daemon_works_in_a_directory_at_a_time() {
    let cell = Cell::start().await;
    let error = cell.builder().start().await.unwrap_err();
    assert!(matches!(error, Error::DirTaken { .. }), "{error}");
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_host_with_the_same_id_is_refused_in_one_sentence() {
    let cell = Cell::start().await;
    let dir = tempfile::tempdir().unwrap();
    let second = Host::builder(RecordingRuntime::new())
        .id("h1")
        .link(cell.cluster.clone())
        .data_dir(dir.path())
        .with_addr([127, 0, 0, 2].into())
        .start()
        .await
        .unwrap();
    let error = timeout(DEADLINE, second.joined())
        .await
        .unwrap()
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("host id h1 is taken by the host at 127.0.0.1"),
        "{error}"
    );
    let error = timeout(DEADLINE, second.failed()).await.unwrap();
    second.shutdown(Shutdown::LeaveJobs).await;
    assert!(matches!(error, Error::Ended { .. }), "{error}");
    // The first is not disturbed.
    let id = cell.place(sh("exec sleep 1000")).await;
    cell.until_phase(&id, Phase::Up).await;
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_comes_back_at_another_address_as_soon_as_its_lease_has_ended() {
    let cell = DiscoveryCluster::new(Arc::new(MemoryBackend::new()));
    let dir = tempfile::tempdir().unwrap();
    for number in [1, 2] {
        let host = Host::builder(RecordingRuntime::new())
            .id("h1")
            .link(cell.clone().with_lease_ttl(Duration::from_secs(1)))
            .data_dir(dir.path())
            .with_addr([127, 0, 0, number].into())
            .start();
        let host = host.await.unwrap();
        timeout(DEADLINE, host.joined()).await.unwrap().unwrap();
        host.shutdown(Shutdown::LeaveJobs).await;
    }
}

/// A link that can be cut.
#[derive(Debug, Clone)]
struct Cut {
    inner: LocalCluster,
    is_cut: Arc<AtomicBool>,
}

#[async_trait]
impl HostLink for Cut {
    async fn join(&self, host: flynn_sched::Host) -> flynn_sched::Result<Box<dyn Membership>> {
        self.inner.join(host).await
    }

    fn assignments(&self, host: &HostId) -> BoxStream<'static, flynn_sched::Result<Vec<Arc<Job>>>> {
        self.inner.assignments(host)
    }

    async fn report(
        &self,
        host: &HostId,
        statuses: Vec<(JobId, JobStatus)>,
    ) -> flynn_sched::Result<()> {
        if self.is_cut.load(Ordering::SeqCst) {
            return Err(flynn_sched::Error::Store {
                operation: "reporting",
                is_transient: true,
                source: "cut".into(),
            });
        }
        self.inner.report(host, statuses).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_go_on_without_the_store_and_their_last_status_is_told_when_it_is_back() {
    let mut cell = Cell::without_host();
    let is_cut = Arc::new(AtomicBool::new(false));
    let link = Cut {
        inner: cell.cluster.clone(),
        is_cut: Arc::clone(&is_cut),
    };
    cell.start_host(|builder| builder.link(link)).await;
    let id = cell.place(sh("echo ready; exec sleep 1000")).await;
    cell.until_phase(&id, Phase::Up).await;
    is_cut.store(true, Ordering::SeqCst);
    nix::sys::signal::kill(cell.pid(&id), nix::sys::signal::SIGTERM).unwrap();
    let handle = cell.host().handle().clone();
    let again = handle.wait_for(&id, |view| {
        view.status.restarts == 1 && view.status.phase == Phase::Up
    });
    timeout(DEADLINE, again).await.unwrap().unwrap();
    let known = cell.cluster.state();
    assert_eq!(known.job(&id).unwrap().status.restarts, 0);
    is_cut.store(false, Ordering::SeqCst);
    cell.until(&id, "known as started again", |s| {
        s.restarts == 1 && s.phase == Phase::Up
    })
    .await;
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_fails_the_job_and_not_the_daemon() {
    let mut cell = Cell::without_host();
    let disk = cell.dir.path().join("disk");
    std::fs::create_dir(&disk).unwrap();
    let Some(unmount) = SmallDisk::mount(&disk, "2m") else {
        return;
    };
    let host = cell
        .builder_in(&disk)
        .with_capacity(Resources::default())
        .start()
        .await
        .unwrap();
    timeout(DEADLINE, host.joined()).await.unwrap().unwrap();
    cell.host = Some(host);
    let early = cell.place(sh("echo ready; exec sleep 1000")).await;
    cell.until_phase(&early, Phase::Up).await;

    // There is room until this job is unpacked.
    let large = cell.dir.path().join("large.tar");
    let mut tar = tar::Builder::new(std::fs::File::create(&large).unwrap());
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o644);
    header.set_size(8 << 20);
    tar.append_data(&mut header, "large", std::io::repeat(0).take(8 << 20))
        .unwrap();
    tar.finish().unwrap();
    let artifact = Artifact {
        uri: format!("file://{}", large.display()),
        sha256: None,
        size: None,
    };
    let id = cell
        .place(JobSpec {
            artifacts: vec![artifact],
            ..sh("exec sleep 1000")
        })
        .await;
    let status = cell.until_phase(&id, Phase::Failed).await;
    let error = status.error.unwrap();
    let named = format!("no space is left under {}", disk.display());
    assert!(error.starts_with(&named), "{error}");

    // The cell is told to choose other hosts while that is so.
    let ballast = disk.join("ballast");
    let filled = std::fs::write(&ballast, vec![0; 8 << 20]);
    assert!(filled.is_err(), "the disk is full");
    let unhealthy = |state: &ClusterState| {
        let host = state.host(&HostId::parse("h1").unwrap()).unwrap();
        host.host.unhealthy.clone()
    };
    cell.until_state("the cell to know that the disk is full", |state| {
        unhealthy(state).is_some_and(|why| why.contains(disk.to_str().unwrap()))
    })
    .await;

    // What runs goes on; with space, so does the rest.
    assert_eq!(
        cell.cluster.state().job(&early).unwrap().status.phase,
        Phase::Up
    );
    std::fs::remove_file(ballast).unwrap();
    cell.until_state("the cell to know that there is room", |state| {
        unhealthy(state).is_none()
    })
    .await;
    let id = cell.place(sh("exec sleep 1000")).await;
    cell.until_phase(&id, Phase::Up).await;
    let host = cell.host.take().unwrap();
    timeout(DEADLINE, host.shutdown(Shutdown::StopJobs))
        .await
        .unwrap();
    drop(unmount);
}

/// It could neither restart a job nor drain, and the cell replaces only the jobs of a host that is gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_whose_disk_becomes_read_only_ends() {
    let mut cell = Cell::without_host();
    cell.start_host(|builder| builder).await;
    let Some(disk) = SmallDisk::read_only(cell.dir.path()) else {
        return;
    };
    let error = timeout(DEADLINE, cell.host().failed()).await.unwrap();
    assert!(error.to_string().contains("takes no writes"), "{error}");
    drop(disk);
    cell.end().await;
}

/// In a process and as a user of its own: the system counts the threads of a user.
#[test]
fn a_host_that_is_refused_new_threads_goes_on() {
    const NAME: &str = "recovery::a_host_that_is_refused_new_threads_goes_on";
    const IS_CHILD: &str = "FLYNN_HOST_TEST_IS_CHILD";
    if !nix::unistd::getuid().is_root() {
        eprintln!("skipped: another user can be had by root only");
        return;
    }
    if std::env::var_os(IS_CHILD).is_none() {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args([NAME, "--exact", "--nocapture"]);
        let output = child.env(IS_CHILD, "1").output().unwrap();
        assert!(output.status.success(), "{output:?}");
        return;
    }
    nix::unistd::setuid(64_321.into()).unwrap();
    let idle = Duration::from_secs(5);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_keep_alive(idle)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let mut cell = Cell::without_host();
        let host = Host::builder(RecordingRuntime::new())
            .id("h1")
            .link(cell.cluster.clone())
            .data_dir(cell.dir.path())
            .start()
            .await
            .unwrap();
        timeout(DEADLINE, host.joined()).await.unwrap().unwrap();
        cell.host = Some(host);
        let one = Rlimit {
            current: Some(1),
            maximum: Some(1),
        };
        setrlimit(Resource::Nproc, one).unwrap();
        let refused = std::thread::Builder::new().spawn(|| {});
        assert!(refused.is_err(), "the limit holds");
        // Threads that had nothing to do for so long have ended.
        sleep(idle + Duration::from_secs(1)).await;
        let id = cell.place(sh("true")).await;
        cell.until_phase(&id, Phase::Up).await;
        cell.host().handle().set_drain(None).await.unwrap();
    });
}

#[test]
fn a_shim_understands_the_daemon_of_the_release_before() {
    let spec = r#"{"args":["sh"],"env":{},"root":"/jobs/j/root","log":null,
        "limits":{"memory_bytes":null,"max_files":10000},"has_stdin":false,"waits_for_readers":false}"#;
    let spec: flynn_host::runtime::ContainerSpec = serde_json::from_str(spec).unwrap();
    assert_eq!(spec.process.args, ["sh"]);
}
