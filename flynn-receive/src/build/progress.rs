//! Prints a line of progress while a build or a deployment is silent.
//!
//! This also keeps the connection open. A router closes one that is silent for five minutes, which would cancel the deployment.

use std::{future::Future, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};

use crate::Console;

/// Runs `work` and passes its output on to `console`. After each [`SILENCE`] without output, prints the current step.
pub(crate) async fn with_progress<T, F: Future<Output = T>>(
    console: &Console,
    work: impl FnOnce(Console) -> F,
) -> T {
    let (inner, written) = Console::lossless();
    let (result, ()) = tokio::join!(work(inner), pass_on(written, console));
    result
}

async fn pass_on(mut written: mpsc::Receiver<Bytes>, console: &Console) {
    let mut step = Step::new();
    loop {
        match timeout(SILENCE, written.recv()).await {
            Ok(Some(bytes)) => {
                step.read(&bytes);
                console.write(bytes).await;
            }
            Ok(None) => return,
            Err(_) => {
                // End an unfinished line first.
                let begin = if step.line.is_empty() { "" } else { "\n" };
                step.line.clear();
                let (name, seconds) = (&step.name, step.since.elapsed().as_secs());
                let line = format!("{begin}       (for {seconds} s: {name})\n");
                console.write(line).await;
            }
        }
    }
}

/// The current step of a build: the last line that began with `----->`.
#[derive(Debug)]
struct Step {
    name: String,
    since: Instant,
    /// The beginning of the current line.
    line: Vec<u8>,
}

impl Step {
    fn new() -> Self {
        Self {
            name: "Starting the build".to_owned(),
            since: Instant::now(),
            line: Vec::new(),
        }
    }

    fn read(&mut self, bytes: &[u8]) {
        for part in bytes.split_inclusive(|b| *b == b'\n') {
            let room = MAX_LINE.saturating_sub(self.line.len());
            self.line.extend(part.iter().take(room));
            if !part.ends_with(b"\n") {
                continue;
            }
            let line = String::from_utf8_lossy(&self.line);
            if let Some(name) = line.strip_prefix("-----> ") {
                self.name = name.trim_end().to_owned();
                self.since = Instant::now();
            }
            self.line.clear();
        }
    }
}

/// The time without output after which progress is printed.
const SILENCE: Duration = Duration::from_secs(10);

/// The most of a line that is kept to find its step.
const MAX_LINE: usize = 200;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_build_that_writes_nothing_says_every_ten_seconds_what_it_does() {
        let (console, mut written) = Console::new();
        let work = async |console: Console| {
            tokio::time::sleep(Duration::from_secs(15)).await;
            console.line("-----> Installing packages").await;
            console.write("..").await;
            tokio::time::sleep(Duration::from_secs(25)).await;
            console.line("").await;
        };
        with_progress(&console, work).await;
        drop(console);
        let mut all = Vec::new();
        while let Some(bytes) = written.recv().await {
            all.extend_from_slice(&bytes);
        }
        let expected = "       (for 10 s: Starting the build)
-----> Installing packages
..
       (for 10 s: Installing packages)
       (for 20 s: Installing packages)

";
        assert_eq!(String::from_utf8(all).unwrap(), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn a_build_ends_although_its_client_reads_nothing() {
        let (console, _unread) = Console::new();
        let work = async |console: Console| {
            for _ in 0..2000 {
                console.line("compiling").await;
            }
        };
        let push = async {
            with_progress(&console, work).await;
            console.line("-----> Creating release...").await;
        };
        let ended = timeout(Duration::from_secs(100), push).await;
        ended.expect("the client is not waited for");
    }
}
