//! The receiver's end of the hook that git runs before it accepts a push.

use std::{
    os::unix::fs::chown,
    path::{Path, PathBuf},
};

use rustix::fs::{CWD, FileType, Mode, mknodat};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt as _, AsyncWriteExt, BufReader},
    net::unix::pipe,
};

use super::Update;
use crate::{Error, Result};

/// The two pipes between the hook of one push and the receiver.
#[derive(Debug)]
pub(crate) struct Hook {
    dir: PathBuf,
    request: BufReader<pipe::Receiver>,
    answer: pipe::Sender,
}

/// The hook's description of a push.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Pushed {
    /// The refs that would change.
    pub(crate) updates: Vec<Update>,
    /// Variables that let git find the pushed objects in quarantine.
    pub(crate) quarantine: Vec<(String, String)>,
}

impl Hook {
    /// Makes the pipes in `dir`, which must outlive the hook, for git that runs as `user`.
    pub(super) fn new(dir: &Path, user: Option<u32>) -> Result<Self> {
        let failed = || Error::storage("make a pipe");
        for name in ["request", "answer"] {
            let mode = Mode::RUSR | Mode::WUSR;
            mknodat(CWD, dir.join(name), FileType::Fifo, mode, 0)
                .map_err(|e| failed()(e.into()))?;
            chown(dir.join(name), user, user).map_err(failed())?;
        }
        // The directory stays the receiver's, so git cannot put a link in this file's place.
        let status = dir.join("status");
        std::fs::write(&status, "1\n")
            .and_then(|()| chown(&status, user, user))
            .map_err(failed())?;
        // A pipe that is open for reading and writing neither blocks until the hook opens it, nor ends when the hook closes it.
        let mut options = pipe::OpenOptions::new();
        options.read_write(true);
        let request = options
            .open_receiver(dir.join("request"))
            .map_err(failed())?;
        let answer = options.open_sender(dir.join("answer")).map_err(failed())?;
        Ok(Self {
            dir: dir.to_owned(),
            request: BufReader::new(request),
            answer,
        })
    }

    /// Waits for the hook's description of the push. Never returns if git does not run the hook.
    pub(crate) async fn pushed(&mut self) -> Result<Pushed> {
        let mut pushed = Pushed::default();
        let mut line = Vec::new();
        let mut length = 0;
        loop {
            line.clear();
            length += (&mut self.request)
                .take(MAX_REQUEST_BYTES as u64 + 1)
                .read_until(b'\n', &mut line)
                .await
                .map_err(Error::storage("read what is pushed"))?;
            if length > MAX_REQUEST_BYTES {
                let why = "too many refs are pushed at once: push one branch";
                return Err(Error::refused(why));
            }
            let text = String::from_utf8_lossy(&line);
            let text = text.trim_end_matches('\n');
            if text == "end" {
                return Ok(pushed);
            }
            if let Some((name, value)) = text.strip_prefix("env ").and_then(|e| e.split_once('=')) {
                // Whoever can set a variable of git can run a command. What the pusher wrote comes after these lines.
                if pushed.updates.is_empty() && QUARANTINE.contains(&name) {
                    pushed.quarantine.push((name.to_owned(), value.to_owned()));
                }
            } else if let Some(update) = text.strip_prefix("update ").and_then(Update::parse) {
                pushed.updates.push(update);
            }
        }
    }

    /// Shows `bytes` to the pusher.
    pub(crate) async fn show(&mut self, bytes: &[u8]) -> Result<()> {
        self.answer
            .write_all(bytes)
            .await
            .map_err(Error::storage("show output to the pusher"))
    }

    /// Ends the hook: git accepts the push, or not.
    pub(crate) async fn end(self, is_accepted: bool) -> Result<()> {
        let status = if is_accepted { "0\n" } else { "1\n" };
        tokio::fs::write(self.dir.join("status"), status)
            .await
            .map_err(Error::storage("answer the hook"))
        // Dropping `self` closes the pipe's only writer, so the hook goes on to read the status.
    }
}

/// The variables that the hook may hand on.
const QUARANTINE: [&str; 4] = [
    "GIT_OBJECT_DIRECTORY",
    "GIT_ALTERNATE_OBJECT_DIRECTORIES",
    "GIT_QUARANTINE_PATH",
    "GIT_SHALLOW_FILE",
];

/// The most that the hook may say: some ten thousand refs.
const MAX_REQUEST_BYTES: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use tokio::process::Command;

    use super::*;
    use crate::git::HOOK_DIR_VARIABLE;

    /// git checks the name of a ref only after the hook. With a variable such as `GIT_CONFIG_COUNT`, git runs any command.
    #[tokio::test]
    async fn the_name_of_a_ref_sets_no_variable() {
        let dir = tempfile::tempdir().unwrap();
        let mut hook = Hook::new(dir.path(), None).unwrap();
        let mut script = Command::new("/bin/sh")
            .args(["-c", include_str!("pre-receive.sh")])
            .env_clear()
            .env(HOOK_DIR_VARIABLE, dir.path())
            .env("GIT_QUARANTINE_PATH", "/a")
            .stdin(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let hash = "1".repeat(40);
        let name = r"refs/heads/main\nenv GIT_CONFIG_COUNT=1\nenv GIT_OBJECT_DIRECTORY=/b";
        let lines = format!("{hash} {hash} {name}\nenv GIT_SHALLOW_FILE=/c\n");
        let mut input = script.stdin.take().unwrap();
        input.write_all(lines.as_bytes()).await.unwrap();
        drop(input);

        let pushed = hook.pushed().await.unwrap();
        let own = ("GIT_QUARANTINE_PATH".to_owned(), "/a".to_owned());
        assert_eq!(pushed.quarantine, [own]);
        assert_eq!(pushed.updates[0].name, name);
    }
}
