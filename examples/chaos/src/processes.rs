//! The processes of hosts and of jobs, found in `/proc`.

use std::{
    ffi::OsStr,
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// The processes that belong to a host with one of these data directories, ourselves left out.
#[must_use]
pub fn processes_of(data_dirs: &[PathBuf]) -> Vec<i32> {
    let own = i32::try_from(std::process::id()).unwrap_or(0);
    processes()
        .filter(|pid| *pid != own && belongs(*pid, data_dirs))
        .collect()
}

/// The processes of jobs. An id may have its host's in front.
#[must_use]
pub fn processes_of_jobs(jobs: &[String]) -> Vec<i32> {
    let is_wanted = |job: String| jobs.iter().any(|id| id.ends_with(&job));
    processes()
        .filter(|pid| job_of(*pid).is_some_and(is_wanted))
        .collect()
}

/// Sends a signal to processes. Those that have ended meanwhile do not matter.
pub fn signal_all(pids: &[i32], signal: Signal) {
    for pid in pids {
        let _ = kill(Pid::from_raw(*pid), signal);
    }
}

/// The file name of a process's program; the kernel's own name is cut at 15 bytes.
#[must_use]
pub fn program(pid: i32) -> Option<String> {
    let cmdline = read(pid, "cmdline");
    let first = OsStr::from_bytes(cmdline.split(|byte| *byte == 0).next()?);
    Some(Path::new(first).file_name()?.to_str()?.to_owned())
}

/// Every process of this machine.
pub(crate) fn processes() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The UUID of a process's job: the name of its cgroup, or else its variable, because a Docker Engine names cgroups as it likes.
pub(crate) fn job_of(pid: i32) -> Option<String> {
    const UUID_LEN: usize = 36;
    let cgroups = String::from_utf8_lossy(&read(pid, "cgroup")).into_owned();
    let is_ours = |line: &&str| line.contains("/flynn/") || line.contains("/flynn-system/");
    let ours = cgroups.lines().find(is_ours);
    let named = ours.and_then(|line| line.rsplit('/').next()?.get(..UUID_LEN));
    let is_uuid = |id: &&str| {
        id.bytes()
            .all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
    };
    if let Some(job) = named.filter(is_uuid) {
        return Some(job.to_owned());
    }
    let environ = read(pid, "environ");
    let mut variables = environ.split(|byte| *byte == 0);
    let id = variables.find_map(|variable| variable.strip_prefix(b"FLYNN_JOB_ID="))?;
    let job = str::from_utf8(id.get(id.len().checked_sub(UUID_LEN)?..)?).ok();
    job.filter(is_uuid).map(str::to_owned)
}

/// A file of a process; empty if the process has ended.
pub(crate) fn read(pid: i32, file: &str) -> Vec<u8> {
    fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()
}

/// A host's processes are its daemon and the shims, which name the directory in their command line, and the jobs, which are given
/// these variables. Others that name it, such as an editor that was started there, are not ours to kill.
fn belongs(pid: i32, data_dirs: &[PathBuf]) -> bool {
    let is_below = |path: &[u8]| {
        let path = Path::new(OsStr::from_bytes(path));
        data_dirs.iter().any(|dir| path.starts_with(dir))
    };
    let runs = |job: String| {
        data_dirs
            .iter()
            .any(|dir| dir.join("run").join(&job).is_dir())
    };
    let is_flynn =
        program(pid).is_some_and(|name| name.starts_with("flynn-") && name != "flynn-chaos");
    (is_flynn && read(pid, "cmdline").split(|byte| *byte == 0).any(is_below))
        || job_of(pid).is_some_and(runs)
        || read(pid, "environ")
            .split(|byte| *byte == 0)
            .any(|variable| {
                ["HOME=", "TMPDIR="]
                    .iter()
                    .filter_map(|name| variable.strip_prefix(name.as_bytes()))
                    .any(is_below)
            })
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read as _,
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn only_what_the_daemon_started_belongs_to_a_host() {
        let dir = Path::new("/nowhere/host1");
        for (variable, value, is_job) in [
            ("TMPDIR", "/nowhere/host1/jobs/j/tmp", true),
            ("TMPDIR", "/nowhere/host10/jobs/j/tmp", false),
            ("PWD", "/nowhere/host1", false),
            ("OLDPWD", "/nowhere/host1", false),
        ] {
            let mut process = Command::new("sh")
                .args(["-c", "echo; read line"])
                .env(variable, value)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            // The system shows the environment only once the program runs.
            let mut stdout = process.stdout.take().unwrap();
            stdout.read_exact(&mut [0]).unwrap();
            let pid = i32::try_from(process.id()).unwrap();
            let found = processes_of(&[dir.to_owned()]).contains(&pid);
            process.kill().unwrap();
            process.wait().unwrap();
            assert_eq!(found, is_job, "{variable}={value}");
        }
    }
}
