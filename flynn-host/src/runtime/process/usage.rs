//! A job's use of resources: that of its cgroup, or else the sum over its processes.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use parking_lot::Mutex;
use rustix::param::{clock_ticks_per_second, page_size};
use tokio::time::Instant;

use super::{
    identity::{Identity, Stat, processes},
    limits,
    protocol::{JOB, Running, SHIM, read},
};
use crate::runtime::Usage;

/// What the job with this directory uses; `None` if it does not run.
pub(super) fn usage(dir: &Path, all: &Mutex<Processes>) -> io::Result<Option<Usage>> {
    let (Some(running), Some(shim)) = (read::<Running>(dir, JOB)?, read::<Identity>(dir, SHIM)?)
    else {
        fs::metadata(dir)?;
        return Ok(None);
    };
    if !running.process.is_alive() {
        return Ok(None);
    }
    let counted = running.cgroups.first().and_then(|dir| of_cgroup(dir));
    Ok(Some(counted.unwrap_or_else(|| all.lock().below(shim.pid))))
}

/// What the cgroup of a process uses; `None` if the process is gone.
#[cfg(feature = "docker")]
pub(in crate::runtime) fn of_cgroup_of(pid: i64) -> Option<Usage> {
    let listed = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    let path = |controller: &str| {
        listed
            .lines()
            .find_map(|line| Some(line.split_once(controller)?.1))
    };
    let in_version_1 = path(":memory:").map(|path| format!("/sys/fs/cgroup/memory{path}"));
    let dir = in_version_1.or_else(|| Some(format!("/sys/fs/cgroup{}", path("0::")?)))?;
    of_cgroup(Path::new(&dir))
}

/// `None` where the cgroup does not count processor time as well.
fn of_cgroup(dir: &Path) -> Option<Usage> {
    let number = |path: PathBuf| limits::number(&path);
    let field = |file, name| limits::field(&fs::read_to_string(dir.join(file)).ok()?, name);
    let (cpu, memory, cache, tasks) = if dir.join("memory.current").exists() {
        (
            Duration::from_micros(field("cpu.stat", "usage_usec")?),
            number(dir.join("memory.current"))?,
            field("memory.stat", "inactive_file")?,
            number(dir.join("pids.current"))?,
        )
    } else {
        // Version 1 has a hierarchy for each of them.
        let of = |controller: &str, file: &str| {
            let dir = dir.to_str()?.replacen("/memory/", controller, 1);
            number(Path::new(&dir).join(file))
        };
        (
            Duration::from_nanos(of("/cpuacct/", "cpuacct.usage")?),
            number(dir.join("memory.usage_in_bytes"))?,
            field("memory.stat", "total_inactive_file")?,
            of("/pids/", "pids.current")?,
        )
    };
    Some(Usage {
        cpu,
        memory_bytes: memory.saturating_sub(cache),
        processes: tasks,
    })
}

/// All processes by parent. Cached for a moment, because callers ask for many jobs in a row.
#[derive(Debug, Default)]
pub(super) struct Processes {
    children: BTreeMap<u32, Vec<(u32, Stat)>>,
    read_at: Option<Instant>,
}

impl Processes {
    /// The sum over all that descends from a process, without itself.
    fn below(&mut self, pid: u32) -> Usage {
        if self.read_at.is_none_or(|at| at.elapsed() > MAX_AGE) {
            self.children.clear();
            for (pid, stat) in processes() {
                self.children
                    .entry(stat.parent)
                    .or_default()
                    .push((pid, stat));
            }
            self.read_at = Some(Instant::now());
        }
        let mut usage = Usage::default();
        let mut ticks = 0;
        let mut parents = vec![pid];
        while let Some(parent) = parents.pop() {
            for (child, stat) in self.children.get(&parent).into_iter().flatten() {
                ticks += stat.cpu_ticks;
                usage.memory_bytes += stat.resident_pages * page_size() as u64;
                usage.processes += stat.threads;
                parents.push(*child);
            }
        }
        usage.cpu = Duration::from_millis(ticks * 1000 / clock_ticks_per_second());
        usage
    }
}

const MAX_AGE: Duration = Duration::from_millis(50);
