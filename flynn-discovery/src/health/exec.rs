//! A health check that runs a program: exit status zero is healthy.

use std::{
    ffi::{OsStr, OsString},
    process::Stdio,
};

use async_trait::async_trait;
use tokio::process::Command;

use super::{HealthCheck, Unhealthy};

/// Runs a program. It inherits the environment; a check that takes too long is killed.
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
        // The program inherits standard error.
        let status = Command::new(&self.program)
            .args(&self.args)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .status()
            .await
            .map_err(|error| Unhealthy::new(format!("could not run {program}: {error}")))?;
        if status.success() {
            return Ok(());
        }
        Err(Unhealthy::new(format!("{program} ended with {status}")))
    }
}
