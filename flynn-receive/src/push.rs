//! One push, from the client's first byte to the ref that changes, or does not.
//!
//! ```text
//! client ── git push ──► git receive-pack ── pre-receive ──► build ─► release ─► deploy
//!    ▲                          ▲   objects in quarantine                        │
//!    └── remote: -----> … ──────┴──── accepted, or refused with a sentence ◄─────┘
//! ```
//!
//! Everything happens before the ref changes, so that a push that fails can be pushed again.

use std::{io, process::ExitStatus, sync::Arc, time::Duration};

use flynn_controller::model::App;
use flynn_discovery::one_line;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    Console, Error, ProcessGroup, Result,
    deploy::{Pipeline, Turn},
    git::{Hook, Pushed, Repositories, Repository, Update, deployable},
    process::Group,
    pusher::Pusher,
    slug::Limits,
    ssh::{GitCommand, Streams},
};

/// Takes pushes.
#[derive(Debug)]
pub(crate) struct Pushes {
    pub(crate) repositories: Repositories,
    pub(crate) pipeline: Arc<Pipeline>,
    pub(crate) source_limits: Limits,
}

/// How a client reaches `git receive-pack`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    /// Over one connection.
    Ssh,
    /// In one request, after it has asked for the refs in another.
    Http,
}

impl Pushes {
    /// Runs the command of an SSH client, and returns its exit status. `gone` is cancelled when the client leaves.
    pub(crate) async fn run_ssh(
        &self,
        pusher: &Pusher,
        command: GitCommand,
        mut streams: Streams,
        gone: CancellationToken,
    ) -> u32 {
        let GitCommand::ReceivePack { app } = command else {
            tell(&mut streams.stderr, NOTHING_TO_FETCH).await;
            return 1;
        };
        self.push(&app, pusher, Transport::Ssh, streams, gone).await
    }

    /// Takes one push, and returns its exit status.
    pub(crate) async fn push(
        &self,
        app: &str,
        pusher: &Pusher,
        transport: Transport,
        mut streams: Streams,
        gone: CancellationToken,
    ) -> u32 {
        let turn = match self.pipeline.turn(app, pusher).await {
            Ok(turn) => turn,
            Err(error) => {
                info!(app, pusher = pusher.name, %error, "push refused");
                tell(&mut streams.stderr, &one_line(&error)).await;
                return 1;
            }
        };
        let (app, pusher) = (&turn.app.name, &turn.pusher.name);
        match self.run_git(&turn, transport, &mut streams, &gone).await {
            Ok(status) => {
                let code = status.code().and_then(|code| u32::try_from(code).ok());
                info!(app, pusher, ?code, "push ended");
                code.unwrap_or(1)
            }
            Err(error @ Error::Stopped { .. }) => {
                info!(app, pusher, %error, "push ended early");
                1
            }
            Err(error) => {
                let why = one_line(&error);
                warn!(app, pusher, why, "push failed");
                tell(&mut streams.stderr, &why).await;
                1
            }
        }
    }

    /// The advertisement of refs that precedes a push over HTTP.
    pub(crate) async fn offer(&self, app: &str, pusher: &Pusher) -> Result<Vec<u8>> {
        let turn = self.pipeline.turn(app, pusher).await?;
        self.repository(&turn.app).await?.refs().await
    }

    /// Removes the repositories and build logs of deleted apps, now and each hour.
    pub(crate) async fn sweep(&self) {
        loop {
            for id in self.repositories.apps() {
                if let Err(Error::Refused { .. }) = self.pipeline.app(&id).await
                    && let Err(error) = self.repositories.remove(&id).await
                {
                    warn!(id, %error, "the repository of a deleted app cannot be removed");
                }
            }
            sleep(Duration::from_secs(3600)).await;
        }
    }

    /// The app's repository, with only the deployed commit as a branch.
    async fn repository(&self, app: &App) -> Result<Repository> {
        let repository = self.repositories.of_app(&app.id).await?;
        repository.clear_quarantine().await;
        repository.check_room()?;
        let deployed = self.pipeline.deployed(app).await?;
        repository.offer(deployed.as_deref()).await?;
        Ok(repository)
    }

    /// Runs `git receive-pack` between the client and the hook.
    async fn run_git(
        &self,
        turn: &Turn,
        transport: Transport,
        streams: &mut Streams,
        gone: &CancellationToken,
    ) -> Result<ExitStatus> {
        let repository = self.repository(&turn.app).await?;
        let (hook, dir) = repository.hook()?;
        let mut command = repository.receive_pack(dir.path(), transport);
        command.process_group(0);
        let mut git = command
            .spawn()
            .map_err(|e| Error::upstream("git could not be run", e))?;
        let mut group = Group::of(&git, ProcessGroup::Own);
        let (Some(mut stdin), Some(mut stdout), Some(mut stderr)) =
            (git.stdin.take(), git.stdout.take(), git.stderr.take())
        else {
            unreachable!("all three were asked for");
        };

        let over = gone.child_token();
        let Streams {
            stdin: from_client,
            stdout: to_client,
            stderr: to_person,
        } = streams;
        let talking = async {
            let incoming = async {
                let _ = tokio::io::copy(from_client, &mut stdin).await;
                drop(stdin);
                // The client's input ends first; only the end of git's output ends the push.
                std::future::pending::<()>().await;
            };
            let outgoing = async {
                let passed = tokio::try_join!(
                    pass_on(&mut stdout, to_client),
                    pass_on(&mut stderr, to_person)
                );
                match passed {
                    Ok(_) => Some(git.wait().await),
                    Err(error) => {
                        info!(app = turn.app.name, %error, "the client takes no output");
                        None
                    }
                }
            };
            tokio::select! {
                status = outgoing => status,
                () = incoming => unreachable!("it never ends"),
            }
        };
        let working = self.answer_hook(hook, turn, &repository, &over);
        let working = self.pipeline.while_allowed(turn, &over, working);
        tokio::pin!(talking, working);
        let mut worked = None;
        let status = loop {
            tokio::select! {
                status = &mut talking => break status,
                done = &mut working, if worked.is_none() => worked = Some(done),
                () = over.cancelled() => break None,
            }
        };
        // Git has ended, or the client has left or stalls: stop the build or deployment, and wait for that.
        over.cancel();
        group.kill();
        let worked = match worked {
            Some(worked) => worked,
            None => working.await,
        };
        let room = repository.check_room();
        repository.clear_quarantine().await;
        worked?;
        match status {
            Some(status) => status.map_err(|e| Error::upstream("git could not be waited for", e)),
            None => room.and(Err(Error::Stopped { what: "the push" })),
        }
    }

    /// Waits for the hook, deploys the push, and answers the hook. Cancels `over` if the push does not arrive in time, or fills the disk.
    async fn answer_hook(
        &self,
        mut hook: Hook,
        turn: &Turn,
        repository: &Repository,
        over: &CancellationToken,
    ) {
        let pushed = tokio::select! {
            pushed = hook.pushed() => pushed,
            _ = repository.until_full() => {
                over.cancel();
                return;
            }
            () = over.cancelled() => return,
            () = sleep(UPLOAD_TIMEOUT) => {
                info!(app = turn.app.name, "the push did not arrive in time");
                over.cancel();
                return;
            }
        };
        let (console, mut written) = Console::new();
        let work = async {
            let result = match pushed {
                Ok(pushed) => self.deploy(turn, repository, pushed, &console, over).await,
                Err(error) => Err(error),
            };
            if let Err(error) = &result {
                console.line(format!(" !     {}", one_line(error))).await;
            }
            drop(console);
            result
        };
        let show = async {
            while let Some(bytes) = written.recv().await {
                tokio::select! {
                    shown = hook.show(&bytes) => if shown.is_err() { break },
                    () = over.cancelled() => break,
                }
            }
            // The pusher has left: later output must not block.
            drop(written);
        };
        let (result, ()) = tokio::join!(work, show);
        if let Err(error) = &result {
            info!(app = turn.app.name, %error, "push refused");
        }
        if let Err(error) = hook.end(result.is_ok()).await {
            warn!(%error, "the hook was not answered");
        }
    }

    async fn deploy(
        &self,
        turn: &Turn,
        repository: &Repository,
        pushed: Pushed,
        console: &Console,
        over: &CancellationToken,
    ) -> Result<()> {
        let update = deployable(&pushed.updates)?;
        if pushed.updates.iter().any(Update::is_tag) {
            console
                .line("-----> Tags are ignored: only main or master is deployed")
                .await;
        }
        let Some(update @ Update { new: commit, .. }) = update else {
            return Ok(());
        };
        // Over HTTP, others may deploy between the list of refs and the push.
        repository.check_current(update).await?;
        repository.check_commit(commit, &pushed.quarantine).await?;
        // Only a warning: git does not tell the server whether a push was forced.
        if let Some(deployed) = self.pipeline.deployed(&turn.app).await?
            && !repository
                .is_ancestor(&deployed, commit, &pushed.quarantine)
                .await
        {
            let warning = format!(
                "-----> Warning: this push does not contain the deployed commit {deployed}. If that is a mistake, press Ctrl-C, or type `flynn -a REMOTE rollback` afterwards, with the git remote of this push"
            );
            console.line(warning).await;
        }
        let source = self.repositories.scratch()?;
        repository
            .checkout(commit, &pushed.quarantine, source.path(), self.source_limits)
            .await
            .map_err(|error| match error {
                Error::TooLarge { limit, .. } => Error::refused(format!(
                    "the pushed files are more than the {limit} allowed: keep what is large out of the repository"
                )),
                error => error,
            })?;
        let source = source.path();
        self.pipeline
            .deploy(turn, source, Some(commit), console, over)
            .await
            .map(drop)
    }
}

/// Copies git's output to the client. Fails if the client stalls, because the push holds the app's turn.
async fn pass_on(
    from: &mut (impl AsyncRead + Send + Unpin),
    to: &mut (impl AsyncWrite + Send + Unpin),
) -> io::Result<()> {
    let mut buffer = vec![0; 8 << 10];
    loop {
        let length = from.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        write_within(OUTPUT_TIMEOUT, to, &buffer[..length]).await?;
    }
}

/// Writes a sentence to the pusher, outside git's protocol.
async fn tell(stderr: &mut (impl AsyncWrite + Send + Unpin), why: &str) {
    /// A client that takes no output must not keep its SSH session busy for ever.
    const PATIENCE: Duration = Duration::from_secs(5);
    let line = format!("flynn: {why}\n");
    let _ = write_within(PATIENCE, stderr, line.as_bytes()).await;
}

async fn write_within(
    limit: Duration,
    to: &mut (impl AsyncWrite + Send + Unpin),
    bytes: &[u8],
) -> io::Result<()> {
    let writing = async {
        to.write_all(bytes).await?;
        to.flush().await
    };
    timeout(limit, writing).await?
}

/// How long a client may take to send its push. It is no limit on silence: git is silent while its `pre-push` hook runs tests.
pub(crate) const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3600);

/// How long a client may take for one piece of output. A person may have paused the terminal.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(300);

/// The answer to a clone or fetch.
pub(crate) const NOTHING_TO_FETCH: &str = "code is not kept to be fetched from here, only `git push` works: clone from where the app's repository lives";

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_may_be_slow_to_take_output_but_not_stall() {
        let (mut to, mut client) = duplex(1);
        let mut output: &[u8] = b"ab";
        let slow = async {
            sleep(OUTPUT_TIMEOUT / 2).await;
            client.read_u8().await.unwrap()
        };
        let (passed, first) = tokio::join!(pass_on(&mut output, &mut to), slow);
        passed.unwrap();
        assert_eq!(first, b'a');

        let mut output: &[u8] = b"c";
        let error = pass_on(&mut output, &mut to).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
