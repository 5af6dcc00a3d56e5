//! The cell's store, whichever way this host reaches it at present.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use flynn_discovery::{
    Backend, Result,
    backend::{
        Compare, Entry, Key, Lease, LeaseId, Limits, ListOptions, Op, Page, Prefix, Revision,
        WatchEvent,
    },
};
use futures::{StreamExt as _, stream::BoxStream};
use tokio::sync::watch;

/// A backend that can be exchanged for another one over the same store. Watches get a `Reset` then.
#[derive(Debug)]
pub(super) struct SwitchBackend(watch::Sender<Arc<dyn Backend>>);

impl SwitchBackend {
    pub(super) fn new(backend: Arc<dyn Backend>) -> Self {
        Self(watch::Sender::new(backend))
    }

    pub(super) fn switch(&self, backend: Arc<dyn Backend>) {
        self.0.send_replace(backend);
    }

    fn present(&self) -> Arc<dyn Backend> {
        Arc::clone(&self.0.borrow())
    }
}

#[async_trait]
impl Backend for SwitchBackend {
    fn name(&self) -> &'static str {
        self.present().name()
    }

    fn limits(&self) -> Limits {
        self.present().limits()
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>> {
        self.present().get(key).await
    }

    async fn list(&self, prefix: &Prefix, options: ListOptions) -> Result<Page> {
        self.present().list(prefix, options).await
    }

    async fn commit(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Revision> {
        self.present().commit(compares, ops).await
    }

    async fn grant(&self, ttl: Duration) -> Result<Lease> {
        self.present().grant(ttl).await
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<()> {
        self.present().keep_alive(lease).await
    }

    async fn revoke(&self, lease: LeaseId) -> Result<()> {
        self.present().revoke(lease).await
    }

    fn watch_pages(
        &self,
        prefix: &Prefix,
        after: Option<Revision>,
    ) -> BoxStream<'static, Result<WatchEvent>> {
        let mut backends = self.0.subscribe();
        let events = backends.borrow_and_update().watch_pages(prefix, after);
        let state = (backends, events, prefix.clone());
        futures::stream::unfold(state, async |(mut backends, mut events, prefix)| {
            loop {
                let switched = tokio::select! {
                    biased;
                    switched = backends.changed() => switched,
                    event = events.next() => return Some((event?, (backends, events, prefix))),
                };
                switched.ok()?;
                events = backends.borrow_and_update().watch_pages(&prefix, None);
            }
        })
        .boxed()
    }
}
