//! `flynn-chaos agent` runs on a host. It does one harm, and undoes it when its input ends, on a signal, or when its time is over.
//!
//! ```text
//!   caller                      agent
//!   an order, as JSON    →      checks that it can do the harm
//!                        ←      ready
//!   go                   →      does it
//!                        ←      begun
//!   hold                 →      or else undoes it soon: the harm may have cut the caller off
//!   end of input         →      undoes it
//!                        ←      undone
//! ```

mod daemon;
mod firewall;
mod watch;

use std::{
    fs,
    io::Write as _,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use flynn_discovery::cli::program;
use flynn_distribution::settings::Settings;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, stdin},
    signal::unix::{SignalKind, signal},
    time::{sleep, timeout},
};

use self::daemon::Daemon;
use crate::{
    plan::Harm,
    processes::{processes_of, processes_of_jobs, signal_all},
};

/// The first line that an agent reads.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    /// The id of the host that is meant.
    pub(crate) host: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) task: Task,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Task {
    /// Print the cell after each change.
    Watch,
    /// Do harm, for at most this long.
    Harm(Harm, Duration),
}

/// How often a lasting harm is renewed: a stopped job is started again, and a full disk gets room.
const RENEW_EVERY: Duration = Duration::from_millis(250);
/// How long the caller may take to confirm that it still reaches the agent.
const CONFIRM_LIMIT: Duration = Duration::from_secs(3);

pub(crate) async fn run() -> Result<()> {
    let (shutdown, mut hangup) = (program::shutdown()?, signal(SignalKind::hangup())?);
    let mut input = BufReader::new(stdin()).lines();
    let order = input.next_line().await?.unwrap_or_default();
    let Order {
        host,
        data_dir,
        task,
    } = serde_json::from_str(&order)
        .context("this order is not understood: install the same release on all machines")?;
    let data_dir = fs::canonicalize(&data_dir).with_context(|| {
        format!(
            "{} is no data directory: name it with --data-dir",
            data_dir.display()
        )
    })?;
    let id = Settings::load(&data_dir)?.id;
    ensure!(
        id.as_str() == host,
        "the shell leads to {id}: let --shell lead to {{host}}"
    );
    let (harm, limit) = match task {
        Task::Harm(harm, limit) => (harm, limit),
        Task::Watch => {
            return tokio::select! {
                failed = watch::run(&data_dir) => failed,
                _ = input.next_line() => Ok(()),
                () = shutdown => Ok(()),
            };
        }
    };
    let mut victim = Victim::prepare(data_dir, harm)?;
    say("ready");
    tokio::pin!(shutdown);
    tokio::select! {
        line = input.next_line() => if line?.is_none() {
            return Ok(());
        },
        () = &mut shutdown => return Ok(()),
        () = sleep(Duration::from_secs(60)) => return Ok(()),
    }
    let mut begun = victim.begin(limit).await;
    if begun.is_ok() {
        say("begun");
        let renewing = async {
            loop {
                sleep(RENEW_EVERY).await;
                victim.renew();
            }
        };
        let holding = async {
            let held = timeout(CONFIRM_LIMIT, input.next_line()).await;
            let held = held.context(
                "the fault cut this connection and was ended early: reach the host by plain SSH",
            )?;
            if let Ok(Some(_)) = held {
                let _ = input.next_line().await;
            }
            Ok(())
        };
        tokio::select! {
            held = holding => begun = held,
            () = shutdown => {}
            _ = hangup.recv() => {}
            () = sleep(limit) => {}
            () = renewing => {}
        }
    }
    victim.undo().await.and(begun)?;
    say("undone");
    Ok(())
}

/// A caller that is gone must not keep the agent from undoing its harm, so errors do not count.
fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// A host that is harmed.
#[derive(Debug)]
struct Victim {
    data_dir: PathBuf,
    harm: Harm,
    daemon: Daemon,
    /// Has no name, so the disk has room again however this program ends.
    filler: Option<fs::File>,
}

impl Victim {
    /// Refuses a harm that would hit other hosts on the same machine, or that lacks a program.
    fn prepare(data_dir: PathBuf, harm: Harm) -> Result<Self> {
        let (own, others): (Vec<_>, Vec<_>) = Daemon::all().partition(|it| it.data_dir == data_dir);
        let daemon = own.into_iter().next().with_context(|| {
            format!(
                "no daemon of this user runs in {}: start it, or be root",
                data_dir.display()
            )
        })?;
        let mut filler = None;
        match harm {
            Harm::PowerOff | Harm::Cut { .. } => {
                ensure!(
                    daemon.is_in_our_network() && !others.iter().any(Daemon::is_in_our_network),
                    "this host has no network of its own: use real servers, or `make demo TOPOLOGY=acme`"
                );
                firewall::clear()?;
            }
            Harm::FillDisk => {
                let disk = |dir: &Path| fs::metadata(dir).map(|it| it.dev()).ok();
                ensure!(
                    others
                        .iter()
                        .all(|it| disk(&it.data_dir) != disk(&data_dir)),
                    "this host has no disk of its own: use real servers, or `make demo TOPOLOGY=acme`"
                );
                filler = Some(tempfile::tempfile_in(&data_dir)?);
            }
            Harm::SkewClock => drop(libfaketime()?),
            _ => {}
        }
        Ok(Self {
            data_dir,
            harm,
            daemon,
            filler,
        })
    }

    async fn begin(&mut self, limit: Duration) -> Result<()> {
        match &self.harm {
            Harm::KillJob(_) => {
                let processes = self.processes();
                ensure!(!processes.is_empty(), "the job has no processes");
                signal_all(&processes, Signal::SIGKILL);
            }
            Harm::PowerOff => {
                // First the network: nobody is to hear how one process notices the death of another.
                firewall::silence(limit)?;
                self.daemon.kill().await?;
            }
            Harm::Cut { peers, is_one_way } => firewall::cut(peers, *is_one_way, limit)?,
            Harm::SkewClock => {
                fs::write(self.clock(), "+3600")?;
                let variables = [
                    ("LD_PRELOAD", libfaketime()?.display().to_string()),
                    (
                        "FAKETIME_TIMESTAMP_FILE",
                        self.clock().display().to_string(),
                    ),
                    ("FAKETIME_CACHE_DURATION", "1".to_owned()),
                    ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
                ];
                self.daemon.kill().await?;
                self.daemon.start(&variables).await?;
            }
            Harm::FreezeJobs(_) => {
                ensure!(!self.processes().is_empty(), "the jobs have no processes");
            }
            Harm::FillDisk | Harm::FreezeDaemon | Harm::FreezeHost => {}
        }
        self.renew();
        if let Some(filler) = &self.filler {
            ensure!(
                takes_room(&filler.metadata()?),
                "this file system cannot be filled, because fallocate reserves no room on it: choose another host or fault"
            );
        }
        Ok(())
    }

    fn renew(&self) {
        match &self.harm {
            Harm::FreezeJobs(_) | Harm::FreezeDaemon | Harm::FreezeHost => {
                signal_all(&self.processes(), Signal::SIGSTOP);
            }
            Harm::PowerOff => signal_all(&self.processes(), Signal::SIGKILL),
            _ => self.filler.iter().for_each(fill),
        }
    }

    async fn undo(mut self) -> Result<()> {
        drop(self.filler.take());
        match &self.harm {
            Harm::KillJob(_) | Harm::FillDisk => Ok(()),
            Harm::FreezeJobs(_) | Harm::FreezeDaemon | Harm::FreezeHost => {
                signal_all(&self.processes(), Signal::SIGCONT);
                Ok(())
            }
            Harm::Cut { .. } => firewall::clear(),
            Harm::PowerOff => {
                let cleared = firewall::clear();
                self.daemon.start(&[]).await.and(cleared)
            }
            Harm::SkewClock => {
                // The file stays: shims that were started meanwhile go on reading it.
                let reset = fs::write(self.clock(), "+0");
                self.daemon.kill().await?;
                self.daemon.start(&[]).await?;
                Ok(reset?)
            }
        }
    }

    /// The processes that the harm is about.
    fn processes(&self) -> Vec<i32> {
        let daemon = self.daemon.pid.into_iter();
        match &self.harm {
            Harm::KillJob(job) => processes_of_jobs(std::slice::from_ref(job)),
            Harm::FreezeJobs(jobs) => processes_of_jobs(jobs),
            Harm::FreezeDaemon => daemon.collect(),
            _ => daemon
                .chain(processes_of(std::slice::from_ref(&self.data_dir)))
                .collect(),
        }
    }

    fn clock(&self) -> PathBuf {
        self.data_dir.join("chaos-clock")
    }
}

/// Takes all the room that is left on the disk of a file.
fn fill(file: &fs::File) {
    use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
    let mut step = fstatvfs(file).map_or(0, |disk| disk.f_bfree * disk.f_frsize);
    let blocks = || file.metadata().map_or(0, |file| file.blocks());
    while step >= 4096 {
        let end = file.metadata().map_or(0, |file| file.len());
        let before = blocks();
        // On ZFS, fallocate succeeds and reserves nothing.
        if fallocate(file, FallocateFlags::empty(), end, step).is_err() || blocks() <= before {
            step /= 2;
        }
    }
}

/// Does the file have blocks for most of its length? On ZFS, even an empty file has one block.
fn takes_room(file: &fs::Metadata) -> bool {
    file.len() > 0 && file.blocks() * 512 > file.len() / 2
}

fn libfaketime() -> Result<PathBuf> {
    let dirs = ["/usr/lib", "/usr/lib64"].into_iter().flat_map(|lib| {
        let below = fs::read_dir(lib).into_iter().flatten().flatten();
        below.map(|entry| entry.path()).chain([lib.into()])
    });
    let mut libraries = dirs.map(|dir| dir.join("faketime/libfaketimeMT.so.1"));
    let found = libraries.find(|library| library.exists());
    found.context("a wrong clock needs libfaketime: install that package")
}

/// What a program prints, which must succeed.
fn output(program: &str, args: &[&str]) -> Result<String> {
    let output = std::process::Command::new(program).args(args).output();
    let output = output.with_context(|| format!("{program} cannot be started: install it"))?;
    let why = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} failed: {}", why.trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_only_long_takes_no_room() {
        let file = tempfile::tempfile().unwrap();
        assert!(!takes_room(&file.metadata().unwrap()));
        file.set_len(1 << 20).unwrap();
        assert!(!takes_room(&file.metadata().unwrap()));
    }
}
