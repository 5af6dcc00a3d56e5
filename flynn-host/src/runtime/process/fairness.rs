//! Shares a machine between apps: the jobs of one [owner](ContainerSpec::owner) are in one cgroup.
//!
//! ```text
//! flynn-system/JOB        the platform's jobs
//! flynn/                  users' jobs: three quarters of the processes that the machine allows
//!     owner-APP/JOB       a third of those, and the same CPU weight as each other app
//! ```
//!
//! A shim makes the owner's cgroup, and a [`Watcher`] removes it once it is empty. They exclude each other with a lock on its
//! directory in the hierarchy of `pids`.

use std::{
    fs::{self, DirBuilder, File},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use tokio::time::Instant;

use super::limits::{self, number};
use crate::runtime::ContainerSpec;

/// Makes the cgroups above a job's own, if we may. Keep the returned lock until the job's cgroups exist.
///
/// Fails if the job could start no processes there.
pub(super) fn make_parents(spec: &ContainerSpec) -> Result<Option<File>, String> {
    let Some(root) = limits::hierarchy("pids") else {
        return Ok(None);
    };
    // Make both now: runsc would later try to remove any that it had to make.
    let [users, _] = ContainerSpec::TOP_CGROUPS.map(|it| limits::make_parent(&root, it, "pids"));
    if spec.is_trusted {
        return Ok(None);
    }
    let most = bound_processes(&users);
    check_room(&users, "all apps together")?;
    let parent = root.join(spec.parent_cgroup());
    let Some(most) = most.filter(|_| parent != users) else {
        return Ok(None);
    };
    let lock = (0..MAKE_TRIES).find_map(|_| make_and_lock(&parent));
    let _ = fs::write(parent.join("pids.max"), (most / 3).to_string());
    check_room(&parent, "the jobs of its app")?;
    Ok(lock)
}

/// Leaves a quarter of the machine's processes to the platform and its operator. A bound that is there already stays.
fn bound_processes(users: &Path) -> Option<u64> {
    let file = users.join("pids.max");
    number(&file).or_else(|| {
        let kernel = Path::new("/proc/sys/kernel");
        let [ids, threads] = ["pid_max", "threads-max"].map(|name| number(&kernel.join(name)));
        let most = (ids? / IDS_OF_A_PROCESS).min(threads?) / 4 * 3;
        fs::write(&file, most.to_string()).ok().map(|()| most)
    })
}

/// A container runtime that cannot start a thread only prints a stack trace.
fn check_room(cgroup: &Path, whose: &str) -> Result<(), String> {
    match ["pids.current", "pids.max"].map(|file| number(&cgroup.join(file))) {
        [Some(used), Some(most)] if used + PROCESSES_TO_START > most => Err(format!(
            "{whose} have {used} of the {most} processes and threads that this host allows them: stop some jobs"
        )),
        _ => Ok(()),
    }
}

/// `None` if a watcher removed the cgroup meanwhile.
fn make_and_lock(cgroup: &Path) -> Option<File> {
    // Jobs without containers must not be able to open it, and take the lock.
    let _ = DirBuilder::new().mode(0o711).create(cgroup);
    let lock = File::open(cgroup).ok()?;
    lock.lock_shared().ok()?;
    is_at(&lock, cgroup).then_some(lock)
}

fn is_at(opened: &File, path: &Path) -> bool {
    let inodes = [opened.metadata(), fs::metadata(path)].map(|it| Some(it.ok()?.ino()));
    inodes[0].is_some() && inodes[0] == inodes[1]
}

/// Until it is dropped, removes owners' empty cgroups, and tells the kernel which app to kill when memory runs out.
#[derive(Debug)]
pub(super) struct Watcher {
    _running: mpsc::Sender<()>,
}

impl Watcher {
    pub(super) fn start() -> Self {
        lift_shared_limits();
        let (running, dropped) = mpsc::channel();
        let watch = move || {
            let (mut marked, mut pause) = (None, LEAST_PAUSE);
            while dropped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                let began = Instant::now();
                remove_empty_owners();
                mark_largest(&mut marked);
                // Many apps or processes make a round long.
                pause = (began.elapsed() * 200).clamp(LEAST_PAUSE, MOST_PAUSE);
            }
        };
        if let Err(error) = thread::Builder::new().name("cgroups".into()).spawn(watch) {
            tracing::warn!(%error, "could not start the thread that watches the apps' cgroups");
        }
        Self { _running: running }
    }
}

/// Raises the [`SHARED_LIMITS`], if we may.
fn lift_shared_limits() {
    for (path, wanted) in SHARED_LIMITS {
        if number(Path::new(path)).is_some_and(|most| most < wanted) {
            let _ = fs::write(path, wanted.to_string());
        }
    }
}

fn owners_cgroups(controller: &str) -> Vec<PathBuf> {
    let users = limits::hierarchy(controller).map(|root| root.join(ContainerSpec::USERS_CGROUP));
    let mut all = users.as_deref().map(children).unwrap_or_default();
    // The others are jobs without an owner, and those of earlier releases, which may be the platform's.
    all.retain(|cgroup| {
        let name = cgroup.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(ContainerSpec::OWNER_PREFIX)
    });
    all
}

fn children(cgroup: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(cgroup).into_iter().flatten().flatten();
    let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|it| it.is_dir()));
    dirs.map(|entry| entry.path()).collect()
}

fn remove_empty_owners() {
    for cgroup in owners_cgroups("pids") {
        // Each cgroup below it adds a link.
        if !fs::metadata(&cgroup).is_ok_and(|it| it.nlink() == 2) {
            continue;
        }
        let lock = File::open(&cgroup).ok();
        let Some(_lock) = lock.filter(|it| it.try_lock().is_ok() && is_at(it, &cgroup)) else {
            continue;
        };
        let name = cgroup.file_name().unwrap_or_default();
        let mut others =
            limits::in_all_hierarchies(&Path::new(ContainerSpec::USERS_CGROUP).join(name));
        others.retain(|other| *other != cgroup && fs::remove_dir(other).is_err());
        // This one goes last, so that the next round tries the others again.
        if others.is_empty() {
            let _ = fs::remove_dir(&cgroup);
        }
    }
}

/// Gives the highest OOM score to the app that uses most memory. The kernel by itself kills the largest process, and so spares an
/// app with many small ones. `marked` is the cgroup of the app that was largest before.
fn mark_largest(marked: &mut Option<PathBuf>) {
    let apps = owners_cgroups("memory");
    let Some(largest) = apps.iter().max_by_key(|app| memory_used(app)) else {
        return;
    };
    // In each round, because it may have new jobs.
    set_oom_score(largest, ContainerSpec::OOM_SCORE_OF_LARGEST);
    // Visiting the processes of all apps is too costly for a host at rest.
    if marked.replace(largest.clone()).as_ref() != Some(largest) {
        for app in apps.iter().filter(|app| *app != largest) {
            set_oom_score(app, ContainerSpec::OOM_SCORE_OF_USERS);
        }
    }
}

/// The page cache counts, because a job can pin it. The kernel takes back the rest of it before it kills.
fn memory_used(cgroup: &Path) -> u64 {
    let files = ["memory.current", "memory.usage_in_bytes"];
    let used = files.iter().find_map(|file| number(&cgroup.join(file)));
    used.unwrap_or_default()
}

fn set_oom_score(app: &Path, score: i64) {
    let score = format!("{score}\n");
    for job in children(app) {
        let members = fs::read_to_string(job.join("cgroup.procs")).unwrap_or_default();
        for pid in members.lines() {
            let file = format!("/proc/{pid}/oom_score_adj");
            // A write may make the kernel visit all processes of the machine.
            if fs::read_to_string(&file).is_ok_and(|present| present != score) {
                let _ = fs::write(file, &score);
            }
        }
    }
}

const LEAST_PAUSE: Duration = Duration::from_millis(250);
const MOST_PAUSE: Duration = Duration::from_secs(1);
/// Its own, and those of the dead leaders of its group and its session.
const IDS_OF_A_PROCESS: u64 = 3;
/// The kernel's limits for each user, with the values that we raise them to. Many jobs share a user, so one app could use them up for all.
const SHARED_LIMITS: [(&str, u64); 5] = [
    // A job's memory bounds these.
    ("/proc/sys/fs/epoll/max_user_watches", 1 << 40),
    // The namespaces that a build makes count for root, who needs some to start any container.
    ("/proc/sys/user/max_mnt_namespaces", i32::MAX as u64),
    ("/proc/sys/user/max_uts_namespaces", i32::MAX as u64),
    // runc makes a keyring for each container. The values are those that root has by default.
    ("/proc/sys/kernel/keys/maxkeys", 1_000_000),
    ("/proc/sys/kernel/keys/maxbytes", 25_000_000),
];
const MAKE_TRIES: usize = 10;
/// About as many threads as runc needs to start a container.
const PROCESSES_TO_START: u64 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_that_jobs_share_are_raised() {
        drop(Watcher::start());
        for (path, wanted) in SHARED_LIMITS {
            if File::options().write(true).open(path).is_ok() {
                assert!(number(Path::new(path)) >= Some(wanted), "{path}");
            }
        }
    }

    #[test]
    fn a_job_is_refused_in_words_where_it_could_start_no_processes() {
        let cgroup = tempfile::tempdir().unwrap();
        let check = |used: &str, most: &str| {
            fs::write(cgroup.path().join("pids.current"), used).unwrap();
            fs::write(cgroup.path().join("pids.max"), most).unwrap();
            check_room(cgroup.path(), "they")
        };
        assert_eq!(check("900\n", "1000\n"), Ok(()));
        assert_eq!(check("995\n", "max\n"), Ok(()));
        let why = check("995\n", "1000\n").unwrap_err();
        assert!(why.starts_with("they have 995 of the 1000 "), "{why}");
    }
}
