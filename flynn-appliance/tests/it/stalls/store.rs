//! A store that is slow on request.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use async_trait::async_trait;
use flynn_discovery::{
    Backend, Result,
    backend::{
        Compare, Entry, Key, Lease, LeaseId, Limits, ListOptions, MemoryBackend, Op, Page, Prefix,
        Revision, WatchEvent,
    },
};
use futures::stream::BoxStream;
use tokio::time::sleep;

/// A store whose writes and renewals wait for its disk.
#[derive(Debug)]
pub(super) struct Store {
    inner: Arc<MemoryBackend>,
    pub(super) delay_ms: AtomicU64,
}

impl Store {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            inner: Arc::new(MemoryBackend::new()),
            delay_ms: AtomicU64::new(0),
        })
    }

    /// The same data, with a delay of its own.
    pub(super) fn connection(&self) -> Arc<Self> {
        Arc::new(Self {
            inner: Arc::clone(&self.inner),
            delay_ms: AtomicU64::new(0),
        })
    }

    /// Answers too late for any lease, for a while.
    pub(super) async fn stall(&self) {
        self.delay_ms.store(3000, SeqCst);
        sleep(Duration::from_secs(4)).await;
        self.delay_ms.store(0, SeqCst);
    }

    async fn disk(&self) -> &MemoryBackend {
        sleep(Duration::from_millis(self.delay_ms.load(SeqCst))).await;
        &self.inner
    }
}

#[async_trait]
impl Backend for Store {
    fn name(&self) -> &'static str {
        "slow"
    }
    fn limits(&self) -> Limits {
        self.inner.limits()
    }
    async fn get(&self, key: &Key) -> Result<Option<Entry>> {
        self.inner.get(key).await
    }
    async fn list(&self, prefix: &Prefix, options: ListOptions) -> Result<Page> {
        self.inner.list(prefix, options).await
    }
    async fn commit(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Revision> {
        self.disk().await.commit(compares, ops).await
    }
    async fn grant(&self, ttl: Duration) -> Result<Lease> {
        self.disk().await.grant(ttl).await
    }
    async fn keep_alive(&self, lease: LeaseId) -> Result<()> {
        self.disk().await.keep_alive(lease).await
    }
    async fn revoke(&self, lease: LeaseId) -> Result<()> {
        self.disk().await.revoke(lease).await
    }
    fn watch_pages(
        &self,
        prefix: &Prefix,
        after: Option<Revision>,
    ) -> BoxStream<'static, Result<WatchEvent>> {
        self.inner.watch_pages(prefix, after)
    }
}
