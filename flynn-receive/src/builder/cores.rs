//! Keeps a build on as many cores as fit its limits.
//!
//! Go, Cargo, Gradle and `make -j$(nproc)` start a compiler for each core that they may use. On a large host, these would exceed the
//! build's memory. Not all tools read the limit of the cgroup, and those in a Dockerfile cannot.

use std::{
    fs,
    hash::{BuildHasher as _, RandomState},
    io,
};

use rustix::{
    process::Pid,
    thread::{CpuSet, sched_getaffinity, sched_setaffinity},
};

/// Restricts this process, and the programs that it starts from now on.
pub(super) fn keep_to(cpu_millis: Option<i64>) -> io::Result<()> {
    let allowed = sched_getaffinity(None)?;
    let all = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
    let mut chosen = CpuSet::new();
    for core in choose(all.collect(), cpu_millis) {
        chosen.set(core);
    }
    for thread in fs::read_dir("/proc/self/task")? {
        let id = thread?.file_name().to_str().and_then(|id| id.parse().ok());
        // It may have ended meanwhile.
        let _ = sched_setaffinity(id.and_then(Pid::from_raw), &chosen);
    }
    Ok(())
}

/// Two cores for each that the limit allows, since others may keep one busy. At random, so that builds rarely share them.
fn choose(mut cores: Vec<usize>, cpu_millis: Option<i64>) -> Vec<usize> {
    let millis = cpu_millis.and_then(|it| usize::try_from(it).ok());
    let random = RandomState::new();
    cores.sort_by_key(|core| random.hash_one(core));
    cores.truncate(2 * millis.unwrap_or(0).div_ceil(1000).max(1));
    cores
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_build_on_a_large_host_gets_cores_by_its_limit() {
        for (millis, cores) in [
            (None, 2),
            (Some(500), 2),
            (Some(3500), 8),
            (Some(99_000), 64),
        ] {
            assert_eq!(choose((0..64).collect(), millis).len(), cores);
        }
    }
}
