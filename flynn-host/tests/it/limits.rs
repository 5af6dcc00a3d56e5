//! What a job may use, and what becomes of one that uses more.

use std::fs;

use flynn_host::{
    conformance::{self, Skip},
    runtime::Oci,
};
use flynn_sched::{
    ClusterState, Exceeded, HostId, JobSpec, Phase, Resources,
    spec::{RestartPolicy, Volume},
};

use crate::fixture::{Cell, SmallDisk, eventually, sh};

async fn limits_hold_in(program: &'static str) {
    let oci =
        async { Oci::find(program, Vec::new()).map_err(|e| Skip::new(program, e.to_string())) };
    conformance::run(oci, |oci| async {
        let cell = Cell::start_in(oci).await;
        let limit = |cpu_millis, memory_bytes| Resources {
            cpu_millis,
            memory_bytes,
            disk_bytes: 0,
        };
        let busy = JobSpec {
            limit: limit(200, 64 << 20),
            max_files: Some(123),
            max_processes: Some(20),
            ..sh("ulimit -n; for i in $(seq 30); do sleep 1000 & done; while :; do :; done")
        };
        // A shell that cannot fork ends.
        let forks = JobSpec {
            restart: RestartPolicy::Never,
            ..busy.clone()
        };
        let forks = cell.place(forks).await;
        cell.until_logged(&forks, "123").await;
        cell.until_logged(&forks, "ork").await;
        let busy = JobSpec {
            max_processes: None,
            ..busy
        };
        let busy = cell.place(busy).await;
        cell.until_phase(&busy, Phase::Up).await;
        let handle = cell.host().handle();
        eventually("the job is held back", async || {
            let usage = *handle.usage().await.get(&busy)?;
            let later = *handle.usage().await.get(&busy)?;
            let used_ms = later.cpu_total_ms? - usage.cpu_total_ms?;
            let mean = used_ms * 1000 / (later.measured_at_ms - usage.measured_at_ms);
            let is_held = |millis| (100..=300).contains(&millis);
            (usage.processes > 30 && is_held(usage.cpu_millis) && is_held(mean)).then_some(())
        })
        .await;

        let eats = JobSpec {
            limit: limit(0, 32 << 20),
            ..sh(
                "[ -e $FLYNN_VOLUME_SEEN/it ] && exec sleep 1000; touch $FLYNN_VOLUME_SEEN/it; \
                  exec python3 -c 'x = bytearray(1 << 30); print(len(x))'",
            )
        };
        let eats = JobSpec {
            volumes: vec![volume("seen", None)],
            ..eats
        };
        let eats = cell.place(eats).await;
        let status = cell
            .until(&eats, "up again", |s| {
                s.restarts == 1 && s.phase == Phase::Up
            })
            .await;
        let limit_bytes = 32 << 20;
        assert_eq!(
            status.exceeded.as_deref(),
            Some(&Exceeded::Memory { limit_bytes })
        );
        cell.until_logged(
            &eats,
            "used more memory than its limit of 32 MiB; started again",
        )
        .await;
        cell.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_hold_in_containers_of_runc() {
    limits_hold_in("runc").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_hold_in_containers_of_crun() {
    limits_hold_in("crun").await;
}

fn volume(name: &str, size_bytes: Option<u64>) -> Volume {
    Volume {
        name: name.to_owned(),
        owner: "app-1".to_owned(),
        size_bytes,
        ..Volume::default()
    }
}

/// A cell whose host has this much disk.
async fn on_a_small_disk(size: &str) -> Option<(Cell, SmallDisk)> {
    let mut cell = Cell::without_host();
    let disk = SmallDisk::mount(cell.dir.path(), size)?;
    cell.start_host(|builder| builder).await;
    Some((cell, disk))
}

pub(crate) fn has_room(state: &ClusterState) -> bool {
    let host = state.host(&HostId::parse("h1").unwrap()).unwrap();
    host.host.unhealthy.is_none()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_fills_the_disk_is_killed_and_its_neighbours_go_on() {
    let Some((cell, _disk)) = on_a_small_disk("100m").await else {
        return;
    };
    let writes = |mib: u64, limit_mib: u64, then: &str| JobSpec {
        limit: Resources {
            disk_bytes: limit_mib << 20,
            ..Resources::default()
        },
        ..sh(&format!(
            "head -c {mib}M /dev/zero > file; echo ready; {then}"
        ))
    };
    let within = cell.place(writes(20, 30, "exec sleep 1000")).await;
    let over = cell.place(writes(5, 1, "exec sleep 1000")).await;
    for id in [&within, &over] {
        cell.until_logged(id, "ready").await;
    }
    // As fast as it can, once in a file and once in one that has no name any more.
    for script in [
        "cat /dev/zero > $TMPDIR/file; exec sleep 1000",
        "exec 3> file; rm file; cat /dev/zero >&3; exec sleep 1000",
    ] {
        let fills = cell.place(writes(1, 10, script)).await;
        let status = cell.until(&fills, "killed", |s| s.restarts > 0).await;
        let Some(Exceeded::Disk {
            limit_bytes,
            used_bytes,
        }) = status.exceeded.as_deref().cloned()
        else {
            panic!("{status:?}");
        };
        assert_eq!(limit_bytes, 10 << 20);
        assert!(used_bytes > 50 << 20, "{used_bytes}");
        cell.until_logged(
            &fills,
            "to an almost full disk, and its limit is 10 MiB; started again",
        )
        .await;
        cell.stop(&fills).await;
        cell.until_phase(&fills, Phase::Done).await;
        cell.until_state("room", has_room).await;
    }
    for id in [&within, &over] {
        assert_eq!(cell.until_phase(id, Phase::Up).await.restarts, 0);
    }
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_is_relieved_of_cached_artifacts() {
    let Some((cell, _disk)) = on_a_small_disk("100m").await else {
        return;
    };
    let cache = cell.dir.path().join("artifacts");
    let old = cache.join(format!("sha256-{}", "0".repeat(64)));
    fs::create_dir_all(cache).unwrap();
    fs::write(&old, vec![1; 50 << 20]).unwrap();
    fs::write(cell.dir.path().join("data"), vec![1; 49 << 20]).unwrap();
    let is_gone = async || (!old.exists()).then_some(());
    eventually("the artifact is deleted", is_gone).await;
    cell.until_state("room", has_room).await;
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_larger_than_the_disk_does_not_protect_a_job_that_fills_it() {
    let Some((cell, _disk)) = on_a_small_disk("200m").await else {
        return;
    };
    let fills = JobSpec {
        limit: Resources {
            disk_bytes: 1 << 50,
            ..Resources::default()
        },
        ..sh("cat /dev/zero > file; exec sleep 1000")
    };
    let fills = cell.place(fills).await;
    let status = cell.until(&fills, "killed", |s| s.restarts > 0).await;
    let why = status.exceeded.unwrap().to_string();
    assert!(
        why.contains("the disk was full, and it had written"),
        "{why}"
    );
    cell.stop(&fills).await;
    cell.until_phase(&fills, Phase::Done).await;
    cell.until_state("room", has_room).await;
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_whose_volume_is_over_its_size_waits_for_room_and_loses_nothing() {
    let Some((cell, _disk)) = on_a_small_disk("100m").await else {
        return;
    };
    let keeps = JobSpec {
        volumes: vec![volume("data", Some(10 << 20))],
        ..sh(
            "cd $FLYNN_VOLUME_DATA; [ -e file ] && exec sleep 1000; cat /dev/zero > file; exec sleep 1000",
        )
    };
    let keeps = cell.place(keeps).await;
    let waits = |error: &Option<String>| {
        let error = error.as_deref().unwrap_or_default();
        error.starts_with("its volume data holds") && error.contains("its size is 10 MiB")
    };
    cell.until(&keeps, "kept from starting", |s| waits(&s.error))
        .await;
    let file = cell.dir.path().join("volumes/app-1/data/file");
    assert!(fs::metadata(&file).unwrap().len() > 50 << 20);
    fs::File::options()
        .write(true)
        .open(&file)
        .unwrap()
        .set_len(1 << 20)
        .unwrap();
    cell.until_phase(&keeps, Phase::Up).await;
    assert_eq!(fs::metadata(&file).unwrap().len(), 1 << 20);
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_whose_volume_grows_on_a_full_disk_waits_for_room_and_a_larger_one_goes_on() {
    let Some((cell, _disk)) = on_a_small_disk("100m").await else {
        return;
    };
    let large = JobSpec {
        volumes: vec![volume("large", None)],
        ..sh("head -c 20M /dev/zero > $FLYNN_VOLUME_LARGE/file; echo ready; exec sleep 1000")
    };
    let large = cell.place(large).await;
    cell.until_logged(&large, "ready").await;
    // The host's reserve is 2 MiB.
    let disk = rustix::fs::statvfs(cell.dir.path()).unwrap();
    let ballast = cell.dir.path().join("ballast");
    let ballast_bytes = disk.f_bavail * disk.f_frsize - (3 << 20);
    fs::write(&ballast, vec![1; usize::try_from(ballast_bytes).unwrap()]).unwrap();
    let grows = JobSpec {
        volumes: vec![volume("data", None)],
        ..sh(
            "cd $FLYNN_VOLUME_DATA; while head -c 32K /dev/zero >> file; do sleep 0.02; done; exec sleep 1000",
        )
    };
    let grows = cell.place(grows).await;
    let waits = |error: &Option<String>| {
        let error = error.as_deref().unwrap_or_default();
        error.starts_with("its volume data grew")
    };
    let status = cell.until(&grows, "held back", |s| waits(&s.error)).await;
    let why = status.exceeded.unwrap().to_string();
    assert!(why.contains("its volume data grew fastest"), "{why}");
    let file = cell.dir.path().join("volumes/app-1/data/file");
    assert!(fs::metadata(file).unwrap().len() > 1 << 20);
    fs::remove_file(ballast).unwrap();
    cell.until_phase(&grows, Phase::Up).await;
    assert_eq!(cell.until_phase(&large, Phase::Up).await.restarts, 0);
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_takes_all_inodes_is_killed_and_one_with_more_bytes_goes_on() {
    let Some((cell, _disk)) = on_a_small_disk("200m,nr_inodes=30000").await else {
        return;
    };
    let unlimited = |script: &str| JobSpec {
        limit: Resources {
            disk_bytes: 1 << 50,
            ..Resources::default()
        },
        restart: RestartPolicy::Never,
        ..sh(script)
    };
    let large = unlimited("head -c 130M /dev/zero > file; echo ready; exec sleep 1000");
    let large = cell.place(large).await;
    cell.until_logged(&large, "ready").await;
    let many = unlimited("seq 30000 | xargs touch 2> /dev/null; exec sleep 1000");
    let many = cell.place(many).await;
    cell.until(&many, "killed", |s| s.exceeded.is_some()).await;
    cell.until_state("room", has_room).await;
    cell.until_phase(&large, Phase::Up).await;
    cell.end().await;
}
