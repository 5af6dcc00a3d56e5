//! The output that the pusher sees.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flynn_discovery::terminal::harmless;
use tokio::{sync::mpsc, time::timeout};

/// Writes to the pusher's terminal. Clones write to the same one.
///
/// Output is discarded after the pusher has left. That alone stops no work.
#[derive(Clone, Debug)]
pub struct Console {
    output: mpsc::Sender<Bytes>,
    max_wait: Duration,
    /// A write has waited for `max_wait`. No later write waits, or a slow reader could hold a build slot for ever.
    has_stalled: Arc<AtomicBool>,
}

impl Console {
    /// A console, and the receiver of its output.
    #[must_use]
    pub fn new() -> (Self, mpsc::Receiver<Bytes>) {
        Self::waiting(MAX_WAIT)
    }

    /// A console that always waits for its reader: for output that this crate passes on.
    pub(crate) fn lossless() -> (Self, mpsc::Receiver<Bytes>) {
        Self::waiting(Duration::MAX)
    }

    fn waiting(max_wait: Duration) -> (Self, mpsc::Receiver<Bytes>) {
        let (output, written) = mpsc::channel(BACKLOG);
        let console = Self {
            output,
            max_wait,
            has_stalled: Arc::default(),
        };
        (console, written)
    }

    /// Writes one line, [`harmless`] to the terminal whatever an app has put into it.
    pub async fn line(&self, text: impl fmt::Display + Send) {
        let text = text.to_string();
        self.write(format!("{}\n", harmless(&text))).await;
    }

    /// Writes bytes as they are. Waits when the terminal is slow.
    ///
    /// Once the terminal has taken nothing for a minute, output that it has no room for is discarded.
    pub async fn write(&self, bytes: impl Into<Bytes> + Send) {
        let bytes: Bytes = bytes.into();
        if self.has_stalled.load(Ordering::Relaxed) {
            let _ = self.output.try_send(bytes);
            return;
        }
        let sent = timeout(self.max_wait, self.output.send(bytes)).await;
        if sent.is_err() {
            self.stop_waiting();
        }
    }

    /// From now on, discards output that the terminal has no room for.
    pub(crate) fn stop_waiting(&self) {
        self.has_stalled.store(true, Ordering::Relaxed);
    }
}

/// How many writes may be under way to a slow terminal.
const BACKLOG: usize = 256;

/// How long a write waits for a terminal that takes nothing.
const MAX_WAIT: Duration = Duration::from_secs(60);
