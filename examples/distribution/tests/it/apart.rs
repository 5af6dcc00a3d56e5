//! A scenario in a process and a network namespace of its own, so that it can run beside others.
//!
//! Addresses of its own are not enough: hosts with the same number give their jobs the same ports, and apps listen on all addresses.

use std::{
    env, fs,
    process::{Command, Stdio},
    sync::{LazyLock, OnceLock},
};

use anyhow::{Result, ensure};
use tokio::time::Instant;

/// A scenario that runs once, for whoever asks first.
pub(crate) struct Apart {
    name: &'static str,
    outcome: OnceLock<Result<String, String>>,
}

impl Apart {
    /// `None` where no network namespace can be made.
    pub(crate) fn new(name: &'static str) -> Option<Self> {
        static IS_POSSIBLE: LazyLock<bool> = LazyLock::new(|| {
            let probe = in_own_network().arg("true").output();
            probe.is_ok_and(|probe| probe.status.success())
        });
        IS_POSSIBLE.then(|| Self {
            name,
            outcome: OnceLock::new(),
        })
    }

    /// Runs the scenario, or waits for the thread that does. Returns a note about the run, or why it failed.
    pub(crate) fn outcome(&self) -> Result<String, String> {
        let run = || self.run().map_err(|error| format!("{error:#}"));
        self.outcome.get_or_init(run).clone()
    }

    fn run(&self) -> Result<String> {
        // A pipe would stay open as long as any daemon that a failure leaves behind.
        let log = tempfile::NamedTempFile::new()?;
        let began = Instant::now();
        let status = in_own_network()
            .arg(env::current_exe()?)
            .args(["--exact", self.name])
            .stdout(log.as_file().try_clone()?)
            .stderr(log.as_file().try_clone()?)
            .status()?;
        let took = began.elapsed();
        let said = String::from_utf8_lossy(&fs::read(log.path())?).into_owned();
        let has_passed = status.success() && said.contains(" 1 passed;");
        ensure!(has_passed, "it ended with {status}:\n{said}");
        let skipped = said.lines().find_map(|line| line.split_once("skipped: "));
        Ok(match skipped {
            Some((_, why)) => format!("skipped: {why}"),
            None => format!("{took:.1?} beside others"),
        })
    }
}

/// Runs its arguments where there is only a loopback device.
fn in_own_network() -> Command {
    // Without a second address, the C library takes the machine for one without IPv4.
    let script = r#"ip link set lo up && ip addr add 192.0.2.1/32 dev lo && exec "$0" "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--net", "sh", "-c", script]);
    command.stdin(Stdio::null());
    command
}
