//! A bounded set of connections whose peers are not authenticated yet.

use std::collections::VecDeque;

use tokio::task::{AbortHandle, JoinSet};

/// Handshakes under way. When there are too many, the oldest is aborted, so that silent peers block nobody.
#[derive(Debug)]
pub(crate) struct Handshakes<T> {
    tasks: JoinSet<T>,
    oldest_first: VecDeque<AbortHandle>,
    most: usize,
}

impl<T: Send + 'static> Handshakes<T> {
    /// An empty set that holds at most `most` handshakes.
    pub(crate) fn new(most: usize) -> Self {
        Self {
            tasks: JoinSet::new(),
            oldest_first: VecDeque::new(),
            most,
        }
    }

    /// Begins a handshake.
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

    /// The outcome of the next handshake that ends; `None` when none is under way.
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
