//! Connections whose other side has not said who it is.

use std::collections::VecDeque;

use tokio::task::{AbortHandle, JoinSet};

/// Greetings under way. When there are too many, the oldest is ended, so that silent callers block nobody.
#[derive(Debug)]
pub(crate) struct Handshakes<T> {
    tasks: JoinSet<T>,
    oldest_first: VecDeque<AbortHandle>,
    most: usize,
}

impl<T: Send + 'static> Handshakes<T> {
    /// None yet, and never more than `most`.
    pub(crate) fn new(most: usize) -> Self {
        Self {
            tasks: JoinSet::new(),
            oldest_first: VecDeque::new(),
            most,
        }
    }

    /// Begins a greeting.
    pub(crate) fn spawn(&mut self, handshake: impl Future<Output = T> + Send + 'static) {
        self.oldest_first.push_back(self.tasks.spawn(handshake));
        if self.oldest_first.len() > self.most {
            self.oldest_first
                .retain(|handshake| !handshake.is_finished());
        }
        if self.oldest_first.len() > self.most
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            oldest.abort();
        }
    }

    /// What the next greeting led to; `None` when none is under way.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost.
    pub(crate) async fn next(&mut self) -> Option<T> {
        loop {
            if let Ok(outcome) = self.tasks.join_next().await? {
                return Some(outcome);
            }
        }
    }
}
