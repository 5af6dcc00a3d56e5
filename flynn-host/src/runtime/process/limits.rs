//! A job's limits: cgroups where the daemon may create them, and rlimits.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io,
    os::{fd::IntoRawFd as _, unix::process::CommandExt},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use nix::{
    libc,
    sys::signal::{self, SigHandler, SigSet},
};
use rustix::{
    fs::{Mode, OFlags},
    io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd},
    process::{Pid, Resource, Rlimit, Signal, geteuid, getrlimit, kill_process, setrlimit},
};

use crate::runtime::{
    ContainerSpec, Limits,
    oci::{CPU_PERIOD_MICROS, cpu_quota_micros},
};

/// Limits that a command was given. Keep it until the job has ended: then the cgroups are removed.
#[derive(Debug)]
pub(super) struct Applied {
    cgroups: Vec<PathBuf>,
}

impl Applied {
    /// Creates the cgroups of a job without a container. `name` is unique on this machine.
    pub(super) fn new(spec: &ContainerSpec, name: &str) -> Self {
        Self {
            cgroups: make_cgroups(&spec.limits, &spec.parent_cgroup(), name),
        }
    }

    /// Adopts the cgroup that a container runtime has created.
    pub(super) fn in_cgroup(cgroup: Option<PathBuf>) -> Self {
        Self {
            cgroups: cgroup.into_iter().collect(),
        }
    }

    /// Has the kernel killed a process of this job for lack of memory, and whose memory was it?
    pub(super) fn lack_of_memory(&self, limit_bytes: u64) -> Option<Lack> {
        self.cgroups.iter().find_map(|cgroup| {
            let read = |file| fs::read_to_string(cgroup.join(file));
            let events = read("memory.events").or_else(|_| read("memory.oom_control"));
            // Version 1 does not count how often the limit was the cause.
            let peak = number(&cgroup.join("memory.max_usage_in_bytes"));
            lack_of_memory(&events.ok()?, peak, limit_bytes)
        })
    }

    /// Kills what is left of the job, or at least keeps it from growing.
    pub(super) fn kill_at_once(&self) {
        kill_at_once(&self.cgroups);
    }

    /// The directories of the cgroups.
    pub(super) fn cgroups(&self) -> &[PathBuf] {
        &self.cgroups
    }
}

impl Drop for Applied {
    fn drop(&mut self) {
        for cgroup in &self.cgroups {
            let _ = fs::remove_dir(cgroup);
        }
    }
}

/// Whose memory ran out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lack {
    Job,
    Host,
}

fn lack_of_memory(events: &str, peak_bytes: Option<u64>, limit_bytes: u64) -> Option<Lack> {
    field(events, "oom_kill").filter(|kills| *kills > 0)?;
    let was_at_limit = match field(events, "oom") {
        Some(times) => times > 0,
        None => limit_bytes > 0 && peak_bytes.is_none_or(|peak| peak >= limit_bytes / 10 * 9),
    };
    Some(if was_at_limit { Lack::Job } else { Lack::Host })
}

/// The number in a file of the kernel; `None` for `max`.
pub(super) fn number(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// The number in the line `name number`.
pub(super) fn field(text: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines().filter_map(|line| line.split_once(' '));
    lines.find(|(key, _)| *key == name)?.1.parse().ok()
}

/// The root of the cgroups that have this controller.
pub(super) fn hierarchy(controller: &str) -> Option<PathBuf> {
    let roots = [Path::new(CGROUPS).join(controller), CGROUPS.into()];
    roots.into_iter().find(|root| is_hierarchy(root))
}

/// The directories of the cgroup with this path. Version 1 has a hierarchy for each controller.
pub(super) fn in_all_hierarchies(path: &Path) -> Vec<PathBuf> {
    let controllers = fs::read_dir(CGROUPS).into_iter().flatten().flatten();
    // A link is a second name of a hierarchy.
    let controllers = controllers.filter(|it| it.file_type().is_ok_and(|it| it.is_dir()));
    let roots = controllers.map(|it| it.path()).chain([CGROUPS.into()]);
    let cgroups = roots.map(|root| root.join(path));
    cgroups.filter(|cgroup| cgroup.is_dir()).collect()
}

/// Kills the processes of the job with this name, and removes its cgroups: ours, and those of container runtimes.
pub(super) fn clear(spec: Option<&ContainerSpec>, name: &str) {
    // Earlier releases had no cgroups of owners.
    let mut parents = BTreeSet::from(ContainerSpec::TOP_CGROUPS.map(str::to_owned));
    parents.extend(spec.map(ContainerSpec::parent_cgroup));
    let own = |parent: &String| in_all_hierarchies(&Path::new(parent).join(name));
    let cgroups: Vec<PathBuf> = parents.iter().flat_map(own).collect();
    kill_at_once(&cgroups);
    for cgroup in cgroups {
        for _ in 0..CLEAR_ROUNDS {
            let members = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
            for pid in members.lines().filter_map(|line| line.parse().ok()) {
                if let Some(pid) = Pid::from_raw(pid) {
                    let _ = kill_process(pid, Signal::KILL);
                }
            }
            match fs::remove_dir(&cgroup) {
                Err(e) if e.kind() == io::ErrorKind::ResourceBusy => {
                    std::thread::sleep(Duration::from_millis(5));
                }
                _ => break,
            }
        }
    }
}

/// Kills all processes at once where the kernel has `cgroup.kill`. Elsewhere forbids forking: a process that keeps forking and exiting
/// cannot be killed by pid.
fn kill_at_once(cgroups: &[PathBuf]) {
    for cgroup in cgroups {
        // One file is missing in version 1, the other where the job has no limit of processes.
        let _ = fs::write(cgroup.join("pids.max"), "0");
        let _ = fs::write(cgroup.join("cgroup.kill"), "1");
    }
}

const CLOSE_ON_EXEC: libc::c_int = libc::CLOSE_RANGE_CLOEXEC as libc::c_int;
const CGROUPS: &str = "/sys/fs/cgroup";
/// Together five seconds.
const CLEAR_ROUNDS: usize = 1000;

/// Makes a command of a job run within `limits` and in the job's `cgroups`.
pub(super) fn apply(
    limits: &Limits,
    oom_score_adj: i64,
    cgroups: &[PathBuf],
    command: &mut Command,
) {
    let oom_score_adj = oom_score_adj.to_string();
    let members: Vec<File> = cgroups
        .iter()
        .filter_map(|dir| writable(&dir.join("cgroup.procs")))
        .collect();
    let files = limits
        .max_files
        .map(|files| lowered(Resource::Nofile, files));
    // The kernel counts the processes of a user, so this limits a job only where it has a user of its own. Root is exempt.
    let has_cgroup = cgroups.iter().any(|dir| dir.join("pids.max").exists());
    let processes = limits
        .max_processes
        .filter(|_| !has_cgroup && geteuid().is_root())
        .map(|processes| lowered(Resource::Nproc, processes));
    let no_signals = SigSet::empty();
    let in_child = move || -> io::Result<()> {
        // Jobs must not inherit which signals the shim blocks, and which its caller ignores: `nohup` ignores SIGHUP, and a
        // shell SIGINT for what it runs in the background.
        for signal in signal::Signal::iterator() {
            #[expect(unsafe_code, reason = "a handler could be unsafe; none is installed")]
            // SAFETY: the default action runs no code of ours. It cannot be set for SIGKILL and SIGSTOP, which always have it.
            let _ = unsafe { signal::signal(signal, SigHandler::SigDfl) };
        }
        no_signals.thread_set_mask()?;
        // Jobs must not inherit descriptors that the daemon was started with. Needs Linux 5.11.
        #[expect(unsafe_code, reason = "rustix has no safe call for this")]
        // SAFETY: it closes nothing now, and what is closed by `exec` nobody uses any more.
        let _ = unsafe { libc::close_range(3, u32::MAX, CLOSE_ON_EXEC) };
        for members in &members {
            rustix::io::write(members, b"0")?;
        }
        let score = rustix::fs::open(c"/proc/self/oom_score_adj", OFlags::WRONLY, Mode::empty());
        if let Ok(score) = score {
            let _ = rustix::io::write(score, oom_score_adj.as_bytes());
        }
        if let Some(files) = files {
            setrlimit(Resource::Nofile, files)?;
        }
        if let Some(processes) = processes {
            setrlimit(Resource::Nproc, processes)?;
        }
        Ok(())
    };
    #[expect(
        unsafe_code,
        reason = "limits must hold before the job's first instruction; the closure only makes plain system calls on \
                  values made before the fork"
    )]
    // SAFETY: `sigaction`, `pthread_sigmask`, `open`, `write` and `setrlimit` are async-signal-safe, and nothing is allocated or locked.
    unsafe {
        command.pre_exec(in_child);
    }
}

/// Lets `command` and its children inherit `/dev/null` at a high number, and with it a large table of descriptors. Call it after
/// [`apply`].
///
/// A process with threads waits for an RCU grace period whenever its table grows. The tables of runsc's processes grow three
/// times, which takes 35 ms.
pub(super) fn grow_descriptor_table(command: &mut Command) {
    let in_child = || -> io::Result<()> {
        let null = rustix::fs::open(c"/dev/null", OFlags::CLOEXEC, Mode::empty())?;
        let high = fcntl_dupfd_cloexec(null, 500)?;
        fcntl_setfd(&high, FdFlags::empty())?;
        let _stays_open = high.into_raw_fd();
        Ok(())
    };
    #[expect(unsafe_code, reason = "only the new process may inherit it")]
    // SAFETY: `open`, `fcntl` and `close` are async-signal-safe, and nothing is allocated or locked.
    unsafe {
        // Ignore a failure: the command then only starts more slowly.
        command.pre_exec(move || in_child().or(Ok(())));
    }
}

/// A limit no higher than what we may give.
fn lowered(resource: Resource, wanted: u64) -> Rlimit {
    let hard = getrlimit(resource).maximum;
    let value = Some(hard.map_or(wanted, |hard| wanted.min(hard)));
    Rlimit {
        current: value,
        maximum: value,
    }
}

/// Cgroups with these limits: one for each controller in version 1, one for all in version 2. Those that we may not make are
/// left out.
fn make_cgroups(limits: &Limits, parent: &str, name: &str) -> Vec<PathBuf> {
    let quota = limits.cpu_millis.map(cpu_quota_micros);
    let text = |limit: Option<u64>| limit.map(|limit| limit.to_string());
    let memory = text(limits.memory_bytes);
    let processes = text(limits.max_processes);
    // For each controller, its file in either version with what belongs there.
    let controllers = [
        (
            "memory",
            ("memory.limit_in_bytes", memory.clone()),
            ("memory.max", memory),
        ),
        (
            "cpu",
            ("cpu.cfs_quota_us", text(quota)),
            (
                "cpu.max",
                quota.map(|quota| format!("{quota} {CPU_PERIOD_MICROS}")),
            ),
        ),
        (
            "pids",
            ("pids.max", processes.clone()),
            ("pids.max", processes),
        ),
    ];
    let root = Path::new(CGROUPS);
    let mut made = Vec::new();
    for (controller, first, second) in controllers {
        for (root, (file, limit)) in [(root.join(controller), first), (root.to_owned(), second)] {
            let Some(limit) = limit.filter(|_| is_hierarchy(&root)) else {
                continue;
            };
            let dir = make_parent(&root, parent, controller).join(name);
            let _ = fs::create_dir(&dir);
            if dir.is_dir() && !made.contains(&dir) {
                made.push(dir.clone());
            }
            let _ = fs::write(dir.join(file), &limit);
            if controller == "memory" {
                // Otherwise a job over its limit fills the host's swap. Each version has one of the files.
                let _ = fs::write(dir.join("memory.memsw.limit_in_bytes"), limit);
                let _ = fs::write(dir.join("memory.swap.max"), "0");
            }
            if let Some(shares) = limits.cpu_shares().filter(|_| controller == "cpu") {
                let _ = fs::write(dir.join("cpu.shares"), shares.to_string());
                let _ = fs::write(
                    dir.join("cpu.weight"),
                    (shares / 10).min(10_000).to_string(),
                );
            }
        }
    }
    made
}

fn is_hierarchy(root: &Path) -> bool {
    root.join("cgroup.procs").exists()
}

/// Makes the cgroup above those of jobs, with all above it, if we may.
pub(super) fn make_parent(root: &Path, path: &str, controller: &str) -> PathBuf {
    // Version 2 hands a controller down only when told to; version 1 has no such file.
    let hand_down = |cgroup: &Path| {
        let file = cgroup.join("cgroup.subtree_control");
        let lacks_it = |listed: String| listed.split_whitespace().all(|it| it != controller);
        // Write only if needed: a write blocks while `warm_up_cgroups` holds the kernel's lock.
        if fs::read_to_string(&file).is_ok_and(lacks_it) {
            let _ = fs::write(file, format!("+{controller}"));
        }
    };
    let mut parent = root.to_owned();
    hand_down(&parent);
    for name in path.split('/') {
        parent.push(name);
        let _ = fs::create_dir(&parent);
        hand_down(&parent);
    }
    parent
}

/// Makes the next move into a cgroup fast. The first move in a while waits for an RCU grace period, up to 20 ms; this spends that time
/// while the container is prepared.
pub(super) fn warm_up_cgroups() {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    // `4:memory:/path` in the first version of cgroups, `0::/path` in the second.
    let own = groups.lines().find_map(|line| {
        let (controller, path) = line.split_once(':')?.1.split_once(':')?;
        let is_known = matches!(controller, "memory" | "");
        is_known.then(|| format!("/sys/fs/cgroup/{controller}{path}/cgroup.procs"))
    });
    if let Some(own) = own {
        // Moves this process into the cgroup that it is in already.
        let _ = fs::write(own, "0");
    }
}

fn writable(path: &Path) -> Option<File> {
    OpenOptions::new().write(true).open(path).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kill_below_the_limit_is_put_down_to_the_host() {
        let (job, host) = (Some(Lack::Job), Some(Lack::Host));
        for (events, peak, limit, lack) in [
            ("max 9\noom 0\noom_kill 0\n", None, 1000, None),
            ("max 9\noom 1\noom_kill 1\n", None, 1000, job),
            ("max 9\noom 0\noom_kill 1\n", None, 1000, host),
            ("oom_kill_disable 0\noom_kill 0\n", Some(1000), 1000, None),
            ("oom_kill_disable 0\noom_kill 1\n", Some(990), 1000, job),
            ("oom_kill_disable 0\noom_kill 1\n", Some(500), 1000, host),
            ("oom_kill_disable 0\noom_kill 1\n", Some(500), 0, host),
        ] {
            assert_eq!(lack_of_memory(events, peak, limit), lack, "{events}");
        }
    }
}
