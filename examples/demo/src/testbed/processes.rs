//! Killing the processes of hosts, and measuring their memory.

use std::{collections::BTreeMap, fs, path::PathBuf, time::Duration};

use anyhow::{Result, bail, ensure};
use flynn_chaos::processes::{processes_of, processes_of_jobs, program, signal_all};
use flynn_distribution::settings::{Network, Settings};
use flynn_host::{
    network::RoutedNetwork,
    runtime::{ContainerRuntime as _, process::ProcessRuntime},
};
use futures::future::try_join_all;
use nix::sys::signal::Signal;
use tokio::time::{Instant, sleep};

/// Kills all of a host's processes with SIGKILL and waits until none is left. The networks of their jobs go as they would with
/// the power.
///
/// # Errors
///
/// When some are left after ten seconds.
pub async fn kill_all(data_dirs: &[PathBuf]) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        if kill_all_now(data_dirs) == 0 {
            break;
        }
        if Instant::now() > deadline {
            bail!("processes {:?} do not die", processes_of(data_dirs));
        }
        sleep(Duration::from_millis(5)).await;
    }
    for dir in data_dirs {
        if Settings::load(dir).is_ok_and(|settings| settings.network != Network::Host) {
            RoutedNetwork::remove(dir).await?;
        }
    }
    Ok(())
}

/// Removes what the jobs of dead hosts have left outside of these directories: after a power cut nothing would be there, and a host
/// that starts again removes it itself. Call it before the directories are deleted.
///
/// # Errors
///
/// When something cannot be removed.
pub async fn clear_jobs(data_dirs: &[PathBuf]) -> Result<()> {
    for dir in data_dirs {
        let runtime = ProcessRuntime::new(dir.join("run"), Vec::new());
        let jobs = runtime.list().await?;
        try_join_all(jobs.iter().map(|job| runtime.delete(&job.id))).await?;
    }
    Ok(())
}

/// Kills the processes of one job with SIGKILL, as a crash would.
///
/// # Errors
///
/// When it has none.
pub fn kill_job(id: &str) -> Result<()> {
    let pids = processes_of_jobs(&[id.to_owned()]);
    ensure!(!pids.is_empty(), "{id} has no processes");
    signal_all(&pids, Signal::SIGKILL);
    Ok(())
}

/// One round of [`kill_all`]: how many were found.
pub(super) fn kill_all_now(data_dirs: &[PathBuf]) -> usize {
    let pids = processes_of(data_dirs);
    signal_all(&pids, Signal::SIGKILL);
    pids.len()
}

/// The resident memory of a host's processes in bytes, summed by program name.
#[must_use]
pub fn rss_by_program(data_dirs: &[PathBuf]) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    for pid in processes_of(data_dirs) {
        let Ok(status) = fs::read_to_string(format!("/proc/{pid}/status")) else {
            continue;
        };
        let field = |name: &str| {
            status
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .map(str::trim)
        };
        let Some(kib) =
            field("VmRSS:").and_then(|rss| rss.split_whitespace().next()?.parse::<u64>().ok())
        else {
            continue;
        };
        let program = match program(pid).or_else(|| field("Name:").map(str::to_owned)) {
            // What containers call it.
            Some(name) if name == ".init" => "tini".to_owned(),
            name => name.unwrap_or_default(),
        };
        *sums.entry(program).or_insert(0) += kib * 1024;
    }
    sums
}

/// The memory of the hosts' processes in bytes. A page that several of them share counts once.
#[must_use]
pub fn memory_of(data_dirs: &[PathBuf]) -> u64 {
    let kib = |pid| -> Option<u64> {
        let sums = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
        let share = sums.lines().find_map(|line| line.strip_prefix("Pss:"))?;
        share.split_whitespace().next()?.parse().ok()
    };
    processes_of(data_dirs)
        .into_iter()
        .filter_map(kib)
        .sum::<u64>()
        * 1024
}
