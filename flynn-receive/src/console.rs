//! The output that the pusher sees.

use std::fmt;

use bytes::Bytes;
use flynn_discovery::terminal::harmless;
use tokio::sync::mpsc;

/// Writes to the pusher's terminal. Clones write to the same one.
///
/// Output is discarded after the pusher has left. That alone stops no work.
#[derive(Clone, Debug)]
pub struct Console {
    output: mpsc::Sender<Bytes>,
}

impl Console {
    /// A console, and the receiver of its output.
    #[must_use]
    pub fn new() -> (Self, mpsc::Receiver<Bytes>) {
        let (output, written) = mpsc::channel(BACKLOG);
        (Self { output }, written)
    }

    /// Writes one line, [`harmless`] to the terminal whatever an app has put into it.
    pub async fn line(&self, text: impl fmt::Display + Send) {
        let text = text.to_string();
        self.write(format!("{}\n", harmless(&text))).await;
    }

    /// Writes bytes as they are. Waits when the terminal is slow.
    pub async fn write(&self, bytes: impl Into<Bytes> + Send) {
        let _ = self.output.send(bytes.into()).await;
    }
}

/// How many writes may be under way to a slow terminal.
const BACKLOG: usize = 256;
