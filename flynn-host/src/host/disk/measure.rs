//! Measures the disk usage of jobs by scanning their files.

use std::{
    collections::{HashMap, HashSet},
    ffi::OsString,
    fs::{self, File, Metadata},
    io::{self, BufRead as _, BufReader, Read as _},
    iter::successors,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use flynn_sched::{Exceeded, JobId};
use rustix::{fs::statfs, io::Errno};

use crate::runtime::{Container, ContainerState};

/// Directories that a job writes to, and their limit.
#[derive(Debug, Clone)]
pub(in crate::host) struct Quota {
    pub(in crate::host) job: JobId,
    pub(in crate::host) dirs: Vec<PathBuf>,
    /// Only files changed since this time count, not the job's artifacts. In milliseconds since the Unix epoch.
    pub(in crate::host) since_ms: u64,
    pub(in crate::host) limit_bytes: u64,
    /// The volume's name; `None` for the files that are deleted with the job.
    pub(in crate::host) volume: Option<String>,
}

impl Quota {
    pub(in crate::host) fn exceeded(&self, used_bytes: u64) -> Exceeded {
        let limit_bytes = self.limit_bytes;
        match self.volume.clone() {
            None => Exceeded::Disk {
                limit_bytes,
                used_bytes,
            },
            Some(name) => Exceeded::Volume {
                name,
                limit_bytes,
                used_bytes,
            },
        }
    }
}

/// The unit that a scan counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(in crate::host) enum Unit {
    /// Each file with its size, and at least [`INODE_BYTES`].
    #[default]
    Bytes,
    /// Each file as [`INODE_BYTES`], so that limits in bytes apply.
    Inodes,
}

/// The usage of each quota, from at most `max_files` per directory. Jobs keep running meanwhile, and may try to mislead the scan.
pub(in crate::host) fn measure(
    quotas: &[Quota],
    jobs_dir: &Path,
    containers: &[Container],
    max_files: usize,
    unit: Unit,
) -> Vec<u64> {
    let mut unlinked = unlinked(jobs_dir, containers, max_files, unit);
    let held = quotas.iter().map(|quota| {
        let below = |dir: &PathBuf| below(dir, quota.since_ms, max_files, unit);
        let named: u64 = quota.dirs.iter().map(below).sum();
        match quota.volume {
            Some(_) => named,
            None => named + unlinked.remove(&quota.job).unwrap_or(0),
        }
    });
    held.collect()
}

/// The size of the files below `dir` that changed since `since_ms`. A job cannot forge their ctime.
///
/// No link is followed. A job that puts one in the place of a directory while we look is charged for what it leads to.
fn below(dir: &Path, since_ms: u64, max_files: usize, unit: Unit) -> u64 {
    let Ok(top) = fs::symlink_metadata(dir) else {
        return 0;
    };
    let (mut bytes, mut files) = (0, 0);
    let mut linked = HashSet::new();
    // Breadth first, so that a quick scan sees the large files near the top.
    // Only names are kept: a job can make a long path for each directory, and for each parent too.
    let mut dirs = vec![(None, dir.as_os_str().to_owned())];
    let mut next = 0;
    while next < dirs.len() {
        let index = next;
        next += 1;
        let entries = match fs::read_dir(path_of(&dirs, index)) {
            Ok(entries) => entries,
            Err(e) if e.raw_os_error() == Some(Errno::NAMETOOLONG.raw_os_error()) => {
                bytes += HIDDEN_BYTES;
                continue;
            }
            Err(_) => continue, // it has vanished
        };
        for entry in entries.flatten() {
            files += 1;
            if files > max_files {
                return bytes + charge_beyond(max_files);
            }
            let Ok(file) = entry.metadata() else { continue };
            if file.dev() != top.dev() {
                continue;
            }
            if file.is_dir() {
                dirs.push((Some(index), entry.file_name()));
            }
            let is_first = file.is_dir() || file.nlink() == 1 || linked.insert(file.ino());
            if is_first && changed_ms(&file) >= since_ms {
                bytes += size(&file, unit);
            }
        }
    }
    bytes
}

/// The charge for the files that a scan leaves out after `max_files`. They could be large, but a quick scan blames nobody for that.
fn charge_beyond(max_files: usize) -> u64 {
    match max_files {
        FULL_SCAN => HIDDEN_BYTES,
        _ => 0,
    }
}

/// The path of the directory at `index`. Each of `dirs` is the index of its parent, and its name.
fn path_of(dirs: &[(Option<usize>, OsString)], index: usize) -> PathBuf {
    let upwards = successors(Some(index), |&at| dirs[at].0);
    let names: Vec<&OsString> = upwards.map(|at| &dirs[at].1).collect();
    names.iter().rev().collect()
}

/// The size of deleted files that are still open or mapped, by job, from a bounded number of descriptors and mappings of each.
fn unlinked(
    jobs_dir: &Path,
    containers: &[Container],
    max_files: usize,
    unit: Unit,
) -> HashMap<JobId, u64> {
    let mut held = HashMap::new();
    let Ok(disk) = fs::metadata(jobs_dir) else {
        return held;
    };
    let mut seen = HashSet::new();
    let processes = processes(containers);
    let is_user = |pid: u32| fs::metadata(format!("/proc/{pid}")).is_ok_and(|it| it.uid() != 0);
    let of_users = processes.iter().filter(|(pid, _)| is_user(*pid));
    let of_users: HashSet<&JobId> = of_users.map(|(_, job)| *job).collect();
    // A process has hundreds of mappings, so a quick scan takes more of them than of files.
    let whole_budget = (max_files * 100).min(FULL_SCAN);
    let mut budgets = HashMap::new();
    for (pid, job) in processes {
        let budget = budgets.entry(job).or_insert(whole_budget);
        if *budget == 0 {
            continue;
        }
        let (mut files, sent) = open_files(pid, budget);
        files.extend(mapped_files(pid, budget));
        if *budget == 0 {
            *held.entry(job.clone()).or_default() += charge_beyond(max_files);
        }
        if sent > 0 {
            *held.entry(job.clone()).or_default() += sent * HIDDEN_BYTES;
        }
        for path in files {
            let Ok(file) = fs::metadata(&path) else {
                continue;
            };
            // The job has not written it: it is a file of the host that an update has replaced, such as Java's modules.
            if file.uid() == 0 && of_users.contains(job) {
                continue;
            }
            // The file system of a job in an image lies on the disk, but has a device number of its own.
            let is_on_disk = file.dev() == disk.dev()
                || statfs(&path).is_ok_and(|fs| fs.f_type as u64 == OVERLAYFS);
            if file.nlink() == 0 && is_on_disk && seen.insert((file.dev(), file.ino())) {
                *held.entry(job.clone()).or_default() += size(&file, unit);
            }
        }
    }
    held
}

/// The processes of all jobs that run.
fn processes(containers: &[Container]) -> Vec<(u32, &JobId)> {
    let (mut parents, mut children) = (HashMap::new(), HashMap::<u32, Vec<u32>>::new());
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let pid = process.file_name().to_str().and_then(|it| it.parse().ok());
        // A process chooses its name, which need not be UTF-8.
        let status = fs::read(process.path().join("status")).unwrap_or_default();
        let status = String::from_utf8_lossy(&status);
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"));
        if let (Some(pid), Some(parent)) = (pid, parent.and_then(|it| it.trim().parse().ok())) {
            parents.insert(pid, parent);
            children.entry(parent).or_default().push(pid);
        }
    }
    let first = containers.iter().filter_map(|container| {
        let ContainerState::Running(started) = &container.state else {
            return None;
        };
        // The shim above a job's first process adopts the job's orphans, and starts other commands in the job.
        let pid = started.pid?;
        let shim = parents.get(&pid).copied().filter(|parent| *parent > 1);
        Some((shim.unwrap_or(pid), &container.id))
    });
    let mut found: Vec<_> = first.collect();
    let mut at = 0;
    while let Some(&(pid, job)) = found.get(at) {
        // Taken out: ids that are used again meanwhile could make a circle.
        let below = children.remove(&pid).unwrap_or_default();
        found.extend(below.into_iter().map(|child| (child, job)));
        at += 1;
    }
    found
}

/// Paths to the deleted files that a process has open, and how many files it has sent over sockets that nobody has received yet:
/// those have no path. Each descriptor takes one from `budget`.
fn open_files(pid: u32, budget: &mut usize) -> (Vec<PathBuf>, u64) {
    let (mut found, mut sent, mut scanned) = (Vec::new(), 0, None);
    // Each thread may have files of its own.
    for (id, thread) in threads(pid) {
        if scanned.is_some_and(|scanned| share_files(scanned, id)) {
            continue;
        }
        let mut waiting = 0;
        let descriptors = fs::read_dir(thread.join("fd")).into_iter().flatten();
        for open in descriptors.flatten().take(*budget) {
            *budget -= 1;
            // Not before: a thread that has ended shows no descriptors, and compares with no other.
            scanned = Some(id);
            // Only deleted files are asked further: others may not answer.
            let shown = fs::read_link(open.path()).unwrap_or_default();
            let shown = shown.as_os_str().as_encoded_bytes();
            if shown.ends_with(DELETED) {
                found.push(open.path());
            } else if shown.starts_with(b"socket:") {
                let info = thread.join("fdinfo").join(open.file_name());
                let info = fs::read_to_string(info).unwrap_or_default();
                let files = info.lines().find_map(|line| line.strip_prefix("scm_fds:"));
                waiting += files.and_then(|it| it.trim().parse().ok()).unwrap_or(0);
            }
        }
        sent = sent.max(waiting);
    }
    (found, sent)
}

/// Paths to the deleted files that a process has mapped. Each mapping takes one from `budget`, and more if its path is long.
fn mapped_files(pid: u32, budget: &mut usize) -> Vec<PathBuf> {
    // A thread that has ended shows nothing, also the first one.
    let maps = threads(pid).find_map(|(_, thread)| {
        let mut maps = BufReader::new(File::open(thread.join("maps")).ok()?);
        (!maps.fill_buf().ok()?.is_empty()).then_some(maps)
    });
    let Some(mut maps) = maps else {
        return Vec::new();
    };
    let (mut found, mut line) = (Vec::new(), Vec::new());
    while *budget > 0 {
        line.clear();
        let mut rest = (&mut maps).take((*budget * MAPPING_BYTES) as u64);
        let Ok(length @ 1..) = rest.read_until(b'\n', &mut line) else {
            break;
        };
        *budget -= length.div_ceil(MAPPING_BYTES);
        if line.trim_ascii_end().ends_with(DELETED) {
            found.extend(mapped_file(pid, &line));
        }
    }
    found
}

/// The file of a line `00400000-00452000 …` of `maps`, which is under `400000-452000`.
fn mapped_file(pid: u32, line: &[u8]) -> Option<PathBuf> {
    let range = str::from_utf8(line.split(|byte| *byte == b' ').next()?).ok()?;
    let (begin, end) = range.split_once('-')?;
    let [begin, end] = [begin, end].map(|it| it.trim_start_matches('0'));
    Some(format!("/proc/{pid}/map_files/{begin}-{end}").into())
}

/// The ids and directories of the threads of a process.
fn threads(pid: u32) -> impl Iterator<Item = (u32, PathBuf)> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten();
    threads
        .flatten()
        .filter_map(|it| Some((it.file_name().to_str()?.parse().ok()?, it.path())))
}

/// Do two threads have the same table of descriptors? Almost all do, so that is assumed if the kernel does not tell.
fn share_files(one: u32, other: u32) -> bool {
    let [one, other, files] = [one, other, KCMP_FILES].map(|it| it as usize);
    #[expect(unsafe_code, reason = "no library offers this system call")]
    // SAFETY: the call takes only numbers, and changes nothing.
    let order = unsafe { libc::syscall(libc::SYS_kcmp, one, other, files, 0_usize, 0_usize) };
    match order {
        -1 => io::Error::last_os_error().raw_os_error() != Some(libc::ESRCH),
        order => order == 0,
    }
}

fn changed_ms(file: &Metadata) -> u64 {
    let ms = file.ctime() * 1000 + file.ctime_nsec() / 1_000_000;
    u64::try_from(ms).unwrap_or(0)
}

fn size(file: &Metadata, unit: Unit) -> u64 {
    match unit {
        Unit::Bytes => (file.blocks() * 512).max(INODE_BYTES),
        Unit::Inodes => INODE_BYTES,
    }
}

/// The charge for an inode. A disk has not many more inodes than it has room for files of this size.
pub(super) const INODE_BYTES: u64 = 4096;
/// How many files of a job are looked at.
pub(in crate::host) const FULL_SCAN: usize = 1_000_000;
/// The charge for a directory whose path is too long to be opened, and for each file on its way through a socket: their sizes cannot be
/// read. Honest programs pass files too, but only for a moment. It is more than any shortage lacks, so that no limit protects such a job.
const HIDDEN_BYTES: u64 = 2 * super::RESERVED_BYTES + 1;
/// The length of a line of `maps` that counts as one file.
const MAPPING_BYTES: usize = 128;
/// The end of the path that the kernel shows for a deleted file.
const DELETED: &[u8] = b" (deleted)";
const KCMP_FILES: u32 = 2;
/// The kernel's number for file systems that are mounted over others.
const OVERLAYFS: u64 = 0x794c_7630;

#[cfg(test)]
mod tests {
    use std::{
        os::unix::fs::symlink,
        process::{Command, Stdio},
    };

    use super::*;
    use crate::runtime::Started;

    #[test]
    fn files_count_once_and_links_lead_nowhere() {
        let dir = tempfile::tempdir().unwrap();
        let (own, other) = (dir.path().join("own"), dir.path().join("other"));
        fs::create_dir_all(own.join("sub")).unwrap();
        fs::create_dir(&other).unwrap();
        fs::write(other.join("large"), vec![1; 1 << 20]).unwrap();
        let empty = below(&own, 0, 100, Unit::Bytes);
        fs::write(own.join("sub/file"), vec![1; 64 << 10]).unwrap();
        fs::hard_link(own.join("sub/file"), own.join("again")).unwrap();
        symlink(&other, own.join("other")).unwrap();
        symlink(&own, own.join("sub/loop")).unwrap();
        let used = below(&own, 0, 100, Unit::Bytes) - empty;
        assert!((64 << 10..128 << 10).contains(&used), "{used}");
        assert_eq!(below(&own, 0, 100, Unit::Inodes), 4 * INODE_BYTES);
        assert_eq!(
            below(&own, u64::MAX, 100, Unit::Bytes),
            0,
            "nothing is newer"
        );
        assert_eq!(below(&own.join("absent"), 0, 100, Unit::Bytes), 0);
    }

    #[test]
    fn a_file_without_a_name_counts_for_the_job_that_has_it_open_or_mapped() {
        let dir = tempfile::tempdir().unwrap();
        let script = "import ctypes, mmap, os, socket, threading, time
for size, is_mapped in (1, False), (4, True):
    file = open('file', 'w+b')
    file.write(bytes(size << 20))
    file.flush()
    os.remove('file')
    if is_mapped:
        mapped = mmap.mmap(os.dup(file.fileno()), 0)
        os.closerange(file.fileno(), 100)
    else:
        kept = file
def hide():
    ctypes.CDLL(None).unshare(0x400) # a table of open files for this thread alone
    file = open('file', 'w+b')
    file.write(bytes(2 << 20))
    file.flush()
    os.remove('file')
    hidden.set()
    time.sleep(1000)
hidden = threading.Event()
threading.Thread(target=hide, daemon=True).start()
hidden.wait()
ours, other = socket.socketpair()
socket.send_fds(ours, [b'x'], [0])
print(flush=True)
os.read(0, 1)";
        let mut job = Command::new("python3")
            .args(["-c", script])
            .current_dir(dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let ready = job.stdout.as_mut().unwrap().read(&mut [0]).unwrap();
        let container = Container {
            id: JobId::parse("job-1").unwrap(),
            state: ContainerState::Running(Started {
                pid: Some(job.id()),
                at_ms: 0,
            }),
        };
        let held = unlinked(
            dir.path(),
            std::slice::from_ref(&container),
            FULL_SCAN,
            Unit::Bytes,
        );
        drop(job.stdin.take());
        job.wait().unwrap();
        assert_eq!(ready, 1);
        assert!(
            (7 << 20..8 << 20).contains(&(held[&container.id] - HIDDEN_BYTES)),
            "{held:?}"
        );
    }

    #[test]
    fn the_descriptors_of_many_threads_are_read_once_and_within_a_budget() {
        let script = "import os, tempfile, threading, time
files = [tempfile.TemporaryFile() for _ in range(100)]
for _ in range(20):
    threading.Thread(target=time.sleep, args=[1000], daemon=True).start()
print(flush=True)
os.read(0, 1)";
        let mut python = Command::new("python3");
        python.args(["-c", script]);
        python.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut job = python.spawn().unwrap();
        job.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let (mut large, mut small, mut tiny) = (FULL_SCAN, 10, 3);
        let (all, _) = open_files(job.id(), &mut large);
        let (some, _) = open_files(job.id(), &mut small);
        mapped_files(job.id(), &mut tiny);
        drop(job.stdin.take());
        job.wait().unwrap();
        assert!((100..110).contains(&all.len()), "{}", all.len());
        assert!(some.len() <= 10 && small == 0 && tiny == 0);
    }

    #[test]
    fn a_replaced_file_of_the_host_does_not_count_for_a_job() {
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let mut replaced = tempfile::tempfile_in(dir.path()).unwrap();
        io::Write::write_all(&mut replaced, &[1; 4096]).unwrap();
        let mut shell = Command::new("sh");
        std::os::unix::process::CommandExt::uid(&mut shell, 65534);
        // The outer shell stands for the shim.
        let script = "sh -c 'echo $$; read line'; :";
        shell.args(["-c", script]).stderr(replaced);
        shell.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut job = shell.spawn().unwrap();
        let output = BufReader::new(job.stdout.take().unwrap());
        let pid = output.lines().next().unwrap().unwrap();
        let containers = [Container {
            id: JobId::parse("job-1").unwrap(),
            state: ContainerState::Running(Started {
                pid: pid.parse().ok(),
                at_ms: 0,
            }),
        }];
        let held = unlinked(dir.path(), &containers, FULL_SCAN, Unit::Bytes);
        job.wait().unwrap();
        assert!(held.is_empty(), "{held:?}");
    }

    #[test]
    fn a_process_whose_name_is_not_utf8_is_charged_too() {
        let mut shell = Command::new("sh");
        shell.args(["-c", r"printf '\377' > /proc/self/comm; echo; read line"]);
        shell.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = shell.spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let containers = [Container {
            id: JobId::parse("job-1").unwrap(),
            state: ContainerState::Running(Started {
                pid: Some(std::process::id()),
                at_ms: 0,
            }),
        }];
        let found = processes(&containers);
        child.wait().unwrap();
        assert!(found.iter().any(|(pid, _)| *pid == child.id()));
    }
}
