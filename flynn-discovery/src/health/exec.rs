//! A health check that runs a program: exit status zero is healthy.

use std::{
    ffi::{OsStr, OsString},
    process::Stdio,
};

use async_trait::async_trait;
use tokio::process::{Child, Command};

use super::{HealthCheck, Unhealthy};

/// Runs a program. It inherits the environment; a check that takes too long is killed with its children.
#[derive(Debug, Clone)]
pub struct ExecCheck {
    program: OsString,
    args: Vec<OsString>,
}

impl ExecCheck {
    /// Runs `program` without arguments.
    #[must_use]
    pub fn new(program: impl AsRef<OsStr>) -> Self {
        Self {
            program: program.as_ref().to_owned(),
            args: Vec::new(),
        }
    }

    /// With these arguments after those there are.
    #[must_use]
    pub fn with_args<A: AsRef<OsStr>>(mut self, args: impl IntoIterator<Item = A>) -> Self {
        self.args
            .extend(args.into_iter().map(|arg| arg.as_ref().to_owned()));
        self
    }
}

#[async_trait]
impl HealthCheck for ExecCheck {
    async fn check(&self) -> Result<(), Unhealthy> {
        let program = self.program.display();
        let failed = |error| Unhealthy::new(format!("could not run {program}: {error}"));
        let mut command = Command::new(&self.program);
        // The program inherits standard error.
        command
            .args(&self.args)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .kill_on_drop(true);
        #[cfg(unix)]
        command.process_group(0);
        let mut group = Group(command.spawn().map_err(failed)?);
        let status = group.0.wait().await.map_err(failed)?;
        if status.success() {
            return Ok(());
        }
        Err(Unhealthy::new(format!("{program} ended with {status}")))
    }
}

/// A child that leads a process group. Dropping it before its end kills the group.
struct Group(Child);

#[cfg(unix)]
impl Drop for Group {
    fn drop(&mut self) {
        // A child that was reaped has no id, so no signal reaches a reused one.
        if let Some(id) = self.0.id() {
            #[expect(unsafe_code, reason = "a safe wrapper would slow the default build")]
            // SAFETY: the call takes two numbers, and touches no memory.
            let _ = unsafe { libc::killpg(id.cast_signed(), libc::SIGKILL) };
        }
    }
}
