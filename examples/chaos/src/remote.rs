//! An agent on a host, reached through a shell such as `ssh`.

use std::{pin::pin, process::Stdio, time::Duration};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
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
        default_value = "ssh -o BatchMode=yes -o ConnectTimeout=5 root@{host}"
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
    /// It has answered, so the shell works.
    is_reached: bool,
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
            is_reached: false,
            lines: BufReader::new(stdout).lines(),
        };
        let data_dir = shell.data_dir.replace("{host}", host).into();
        remote
            .send(&serde_json::to_string(&Order {
                host: host.to_owned(),
                data_dir,
                task,
            })?)
            .await;
        Ok(remote)
    }

    /// Sends a line. If the agent has ended, the next read tells why.
    pub(crate) async fn send(&mut self, line: &str) {
        if let Some(stdin) = &mut self.child.stdin {
            let _ = stdin.write_all(format!("{line}\n").as_bytes()).await;
        }
    }

    /// Waits until the agent says this word.
    pub(crate) async fn expect(&mut self, word: &str) -> Result<()> {
        self.wait_for(|line| (line == word).then_some(())).await
    }

    /// Has the agent undo its harm, and waits for that.
    pub(crate) async fn finish(mut self) -> Result<()> {
        drop(self.child.stdin.take());
        self.expect("undone").await
    }

    /// Skips the lines that `read` does not understand: shells print some at login.
    async fn wait_for<T>(&mut self, read: impl Fn(&str) -> Option<T> + Send + Sync) -> Result<T> {
        let reading = async {
            loop {
                if let Some(value) = read(&self.line().await?) {
                    self.is_reached = true;
                    return Ok(value);
                }
            }
        };
        let value = timeout(STEP_LIMIT, reading).await;
        value.map_err(|_| {
            anyhow!(
                "{} did not answer within {STEP_LIMIT:?}: see that --shell asks no questions",
                self.host
            )
        })?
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
            None if self.is_reached => anyhow!(
                "the agent on {} was lost ({said}), and its fault may go on: restart that machine if `flynn doctor` finds it unwell",
                self.host
            ),
            None => anyhow!(
                "flynn-chaos cannot be run on {} ({said}): say with --shell how to become root there",
                self.host
            ),
        })
    }
}

/// The cell, as an agent on one host tells it.
#[derive(Debug)]
pub(crate) struct Observer {
    agent: Remote,
    pub(crate) cell: Cell,
}

impl Observer {
    /// Asks the first of these hosts that can tell. Workers cannot.
    pub(crate) async fn start(
        shell: &Shell,
        hosts: impl IntoIterator<Item = &String>,
    ) -> Result<Self> {
        const MOST_TRIES: usize = 8;
        let mut first_error = None;
        for host in hosts.into_iter().take(MOST_TRIES) {
            let mut agent = Remote::start(shell, host, Task::Watch).await?;
            match agent.wait_for(|line| serde_json::from_str(line).ok()).await {
                Ok(cell) => return Ok(Self { agent, cell }),
                Err(error) => _ = first_error.get_or_insert(error),
            }
        }
        Err(first_error.unwrap_or_else(|| anyhow!("no host answers: see `flynn doctor`")))
    }

    /// Follows the cell while `work` is done. The work is finished also when the agent is lost, because it may have harm to undo.
    pub(crate) async fn during<T>(
        &mut self,
        work: impl Future<Output = T>,
        mut see: impl FnMut(&Cell),
    ) -> Result<T> {
        let mut work = pin!(work);
        loop {
            let line = tokio::select! {
                done = &mut work => return Ok(done),
                line = self.agent.line() => line,
            };
            let Some(cell) = line.ok().and_then(|line| serde_json::from_str(&line).ok()) else {
                work.await;
                bail!(
                    "the connection to {} broke, so nothing more was measured: see `flynn doctor`",
                    self.agent.host
                );
            };
            self.cell = cell;
            see(&self.cell);
        }
    }
}
