//! The daemon of a host: found, killed, and started again as it was.

use std::{
    ffi::{OsStr, OsString},
    fs,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _, process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use flynn_distribution::settings::settings_path;
use nix::sys::signal::Signal;
use tokio::time::sleep;

use super::output;
use crate::processes::{job_of, processes, read, signal_all};

#[derive(Debug)]
pub(super) struct Daemon {
    pub(super) data_dir: PathBuf,
    /// `None` while it is dead.
    pub(super) pid: Option<i32>,
    start: Start,
}

/// How a daemon is started again.
#[derive(Debug)]
enum Start {
    /// By systemd, as this unit.
    Unit(String),
    /// By the agent.
    Process {
        program: PathBuf,
        args: Vec<OsString>,
        env: Vec<OsString>,
        dir: PathBuf,
        log: PathBuf,
    },
}

/// A daemon has so many times 20 ms to die or to start.
const MOST_POLLS: u32 = 500;

impl Daemon {
    /// The daemons on this machine.
    pub(super) fn all() -> impl Iterator<Item = Self> {
        processes().filter_map(Self::of)
    }

    /// Anybody can call a process `flynn-host daemon`, also one of a setuid program, and its variables must never be given to a
    /// program of root. So a daemon runs that program, wholly as our own user, and holds the lock of its data directory.
    fn of(pid: i32) -> Option<Self> {
        let words = |file| -> Vec<OsString> {
            let text = read(pid, file);
            let words = text
                .strip_suffix(&[0])
                .unwrap_or(&text)
                .split(|byte| *byte == 0);
            words
                .map(|word| OsStr::from_bytes(word).to_owned())
                .collect()
        };
        let link = |name: &str| fs::read_link(format!("/proc/{pid}/{name}")).ok();
        let args = words("cmdline");
        let program = link("exe")?;
        // The name ends with " (deleted)" after a later release was installed.
        let is_daemon = program.file_name()?.as_bytes().starts_with(b"flynn-host")
            && args.iter().any(|arg| arg == "daemon")
            && is_ours(pid)
            && job_of(pid).is_none();
        let data_dir = is_daemon.then(|| locked_dir(pid))??;
        let start = match unit_of(pid) {
            Some(unit) => Start::Unit(unit),
            None => Start::Process {
                program: program.with_file_name("flynn-host"),
                args: args[1..].to_vec(),
                env: words("environ"),
                dir: link("cwd").filter(|dir| dir.is_dir())?,
                log: link("fd/2")
                    .filter(|log| log.is_file())
                    .unwrap_or_else(|| data_dir.join("daemon.log")),
            },
        };
        Some(Self {
            data_dir,
            pid: Some(pid),
            start,
        })
    }

    pub(super) fn is_in_our_network(&self) -> bool {
        let network = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
        self.pid
            .is_some_and(|pid| network(&pid.to_string()) == network("self"))
    }

    /// Kills it with SIGKILL. It stays dead until [`start`](Self::start).
    pub(super) async fn kill(&mut self) -> Result<()> {
        let Some(pid) = self.pid.take() else {
            return Ok(());
        };
        signal_all(&[pid], Signal::SIGKILL);
        if let Start::Unit(unit) = &self.start {
            output("systemctl", &["stop", unit])?;
        }
        // The next daemon needs the lock, which goes when the last thread has ended.
        let settings = fs::File::open(settings_path(&self.data_dir))?;
        for _ in 0..MOST_POLLS {
            if settings.try_lock().is_ok() {
                return Ok(());
            }
            sleep(Duration::from_millis(20)).await;
        }
        bail!("the daemon does not die: restart the machine")
    }

    /// Starts it, if it is dead, with some more variables.
    pub(super) async fn start(&mut self, variables: &[(&str, String)]) -> Result<()> {
        if self.pid.is_some() {
            return Ok(());
        }
        let started = match &self.start {
            Start::Unit(unit) => start_unit(unit, variables),
            Start::Process {
                program,
                args,
                env,
                dir,
                log,
            } => {
                let log = fs::OpenOptions::new().create(true).append(true).open(log)?;
                let mut command = Command::new(program);
                command
                    .args(args)
                    .env_clear()
                    .envs(env.iter().filter_map(|it| it.to_str()?.split_once('=')))
                    .envs(variables.iter().cloned())
                    .current_dir(dir)
                    .stdin(Stdio::null())
                    .stdout(log.try_clone()?)
                    .stderr(log)
                    .process_group(0);
                command.spawn().map(drop).map_err(Into::into)
            }
        };
        started.context("the daemon cannot be started again: start it by hand")?;
        for _ in 0..MOST_POLLS {
            sleep(Duration::from_millis(20)).await;
            if let Some(daemon) = Self::all().find(|it| it.data_dir == self.data_dir) {
                self.pid = daemon.pid;
                return Ok(());
            }
        }
        bail!("the daemon does not start again: read its log")
    }
}

/// Are the real, effective, saved and file user of a process all our own?
fn is_ours(pid: i32) -> bool {
    let status = String::from_utf8_lossy(&read(pid, "status")).into_owned();
    let users = status.lines().find_map(|line| line.strip_prefix("Uid:"));
    let own = nix::unistd::geteuid().to_string();
    users.is_some_and(|users| users.split_whitespace().all(|user| user == own))
}

/// The data directory whose settings a process has locked.
fn locked_dir(pid: i32) -> Option<PathBuf> {
    let inode = |path: &Path| fs::metadata(path).map(|it| (it.dev(), it.ino())).ok();
    let mut open = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    open.find_map(|descriptor| {
        let file = fs::read_link(descriptor.path()).ok()?;
        let dir = file.parent().filter(|dir| settings_path(dir) == file)?;
        let info = read(pid, &format!("fdinfo/{}", descriptor.file_name().to_str()?));
        let is_locked = info
            .split(|byte| *byte == b'\n')
            .any(|line| line.starts_with(b"lock:"));
        // In another mount namespace, the same name is another file.
        (is_locked && inode(&file)? == inode(&descriptor.path())?).then(|| dir.to_owned())
    })
}

/// The unit of systemd whose main process this is.
fn unit_of(pid: i32) -> Option<String> {
    let cgroups = String::from_utf8(read(pid, "cgroup")).ok()?;
    let unit = cgroups
        .rsplit(['/', '\n'])
        .find(|name| name.ends_with(".service"))?;
    let main = output(
        "systemctl",
        &["show", "--value", "--property=MainPID", unit],
    )
    .ok()?;
    (main == pid.to_string()).then(|| unit.to_owned())
}

/// The variables are in a drop-in only while the unit starts: its next start is a normal one.
fn start_unit(unit: &str, variables: &[(&str, String)]) -> Result<()> {
    let systemctl = |args: &[&str]| output("systemctl", args).map(drop);
    if variables.is_empty() {
        return systemctl(&["start", unit]);
    }
    let dir = PathBuf::from(format!("/run/systemd/system/{unit}.d"));
    let drop_in = dir.join("flynn-chaos.conf");
    let lines = variables.iter();
    let lines = lines.map(|(name, value)| format!("Environment=\"{name}={value}\"\n"));
    fs::create_dir_all(&dir)?;
    fs::write(
        &drop_in,
        format!("[Service]\n{}", lines.collect::<String>()),
    )?;
    let started = systemctl(&["daemon-reload"]).and_then(|()| systemctl(&["start", unit]));
    fs::remove_file(drop_in)?;
    systemctl(&["daemon-reload"]).and(started)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_only_looks_like_a_daemon_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        let program = dir.join("flynn-host");
        output("cp", &["/bin/sh", program.to_str().unwrap()]).unwrap();
        let settings = fs::File::create(settings_path(&dir)).unwrap();
        let mut process = Command::new(program)
            .args(["-c", "echo; read line", "daemon"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(settings.try_clone().unwrap())
            .spawn()
            .unwrap();
        std::io::Read::read_exact(process.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        let found = || Daemon::of(process.id().try_into().unwrap()).map(|it| it.data_dir);

        assert_eq!(found(), None, "it does not hold the lock");
        settings.lock().unwrap();
        assert_eq!(found(), Some(dir));
        process.kill().unwrap();
        process.wait().unwrap();
    }
}
