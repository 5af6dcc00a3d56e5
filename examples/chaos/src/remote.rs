//! An agent on a host, reached through a shell such as `ssh`.

use std::{process::Stdio, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

use crate::{
    agent::{Order, Task},
    cell::Cell,
};

/// How hosts are reached.
#[derive(Debug, clap::Args)]
pub(crate) struct Shell {
    /// Run commands as root on a host with this; {host} stands for its id.
    #[arg(
        long,
        value_name = "COMMAND",
        env = "FLYNN_CHAOS_SHELL",
        default_value = "ssh -o BatchMode=yes root@{host}"
    )]
    shell: String,
    /// Name the data directory of the hosts; it may hold {host}, too.
    #[arg(
        long,
        value_name = "DIR",
        env = "FLYNN_CHAOS_DATA_DIR",
        default_value = "/var/lib/flynn"
    )]
    data_dir: String,
}

/// A running agent. When this is dropped, the agent's input ends, and it undoes its harm.
#[derive(Debug)]
pub(crate) struct Remote {
    host: String,
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

/// How long an agent may take for one step.
const STEP_LIMIT: Duration = Duration::from_secs(30);

impl Remote {
    pub(crate) async fn start(shell: &Shell, host: &str, task: Task) -> Result<Self> {
        // The id becomes a word of a shell's command.
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "._-".contains(letter);
        ensure!(
            host.chars().all(is_plain) && !host.starts_with('-'),
            "{host:?} is not the id of a host"
        );
        let command = format!("{} flynn-chaos agent", shell.shell.replace("{host}", host));
        let mut child = Command::new("sh")
            .args(["-c", &command])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Ctrl-C must not reach it: it has to undo its harm.
            .process_group(0)
            .spawn()?;
        let stdout = child.stdout.take().context("it has a pipe")?;
        let mut remote = Self {
            host: host.to_owned(),
            child,
            lines: BufReader::new(stdout).lines(),
        };
        let data_dir = shell.data_dir.replace("{host}", host).into();
        remote
            .send(&serde_json::to_string(&Order { data_dir, task })?)
            .await;
        Ok(remote)
    }

    /// Sends a line. If the agent has ended, the next read tells why.
    pub(crate) async fn send(&mut self, line: &str) {
        if let Some(stdin) = &mut self.child.stdin {
            let _ = stdin.write_all(format!("{line}\n").as_bytes()).await;
        }
    }

    /// Waits until the agent has done its next step.
    pub(crate) async fn step(&mut self) -> Result<String> {
        let line = timeout(STEP_LIMIT, self.line()).await;
        line.map_err(|_| anyhow!("{} did not answer within {STEP_LIMIT:?}", self.host))?
    }

    /// The next state of the cell, from an agent that watches.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost.
    pub(crate) async fn cell(&mut self) -> Result<Cell> {
        let line = self.line().await?;
        Ok(serde_json::from_str(&line)?)
    }

    /// Has the agent undo its harm, and waits for that.
    pub(crate) async fn finish(mut self) -> Result<()> {
        drop(self.child.stdin.take());
        self.step().await.map(drop)
    }

    async fn line(&mut self) -> Result<String> {
        use tokio::io::AsyncReadExt as _;
        if let Some(line) = self.lines.next_line().await? {
            return Ok(line);
        }
        let mut said = String::new();
        if let Some(stderr) = self.child.stderr.take() {
            stderr.take(4096).read_to_string(&mut said).await?;
        }
        let said = said.lines().last().unwrap_or("the agent ended").trim();
        Err(match said.strip_prefix("flynn-chaos: ") {
            Some(why) => anyhow!("{}: {why}", self.host),
            None => anyhow!(
                "flynn-chaos cannot be run on {} ({said}): say with --shell how to become root there",
                self.host
            ),
        })
    }
}
