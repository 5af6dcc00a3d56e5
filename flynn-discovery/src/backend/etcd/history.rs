//! Notices that etcd has lost changes, as after a restore of older data: it answers with a lower revision than before.
//!
//! The client then fails all requests. It does not pass the older state on: its program would take that for news, and act on it.

use std::sync::atomic::{AtomicI64, Ordering::SeqCst};

use etcd_client::{Client, ResponseHeader};
use futures::future::BoxFuture;
use tokio::sync::watch;

use super::{Etcd, Fault, Kind};

/// What a client has seen of etcd.
#[derive(Default)]
pub(super) struct History {
    newest: AtomicI64,
    is_lost: watch::Sender<bool>,
}

impl History {
    pub(super) fn remember(&self, revision: i64) {
        self.newest.fetch_max(revision, SeqCst);
    }

    pub(super) fn is_lost(&self) -> bool {
        *self.is_lost.borrow()
    }

    /// Resolves when a request has noticed the loss.
    pub(super) async fn lost(&self) {
        let _ = self.is_lost.subscribe().wait_for(|it| *it).await;
    }
}

impl Etcd {
    /// As [`request`](Self::request), for reads and writes: their `header` has at least the revision of each earlier answer.
    pub(super) async fn request_in_order<T>(
        &self,
        kind: Kind,
        header: fn(&T) -> Option<&ResponseHeader>,
        send: impl Fn(Client) -> BoxFuture<'static, Result<T, etcd_client::Error>> + Sync,
    ) -> Result<T, Fault> {
        let before = self.history.newest.load(SeqCst);
        let revision = |answer: &T| header(answer).map_or(before, ResponseHeader::revision);
        let mut answer = self.request(kind, &send).await?;
        // Some releases of etcd answer one read with old data after their process was paused.
        if revision(&answer) < before && kind != Kind::Commit {
            answer = self.request(kind, &send).await?;
        }
        if revision(&answer) < before {
            if !self.history.is_lost.send_replace(true) {
                tracing::error!("{}", Fault::Lost.certain());
            }
            return Err(Fault::Lost);
        }
        self.history.remember(revision(&answer));
        Ok(answer)
    }
}
