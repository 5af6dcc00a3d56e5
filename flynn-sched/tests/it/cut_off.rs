//! A store that fails on request.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use flynn_discovery::{
    Backend,
    backend::{
        Compare, Entry, Key, Lease, LeaseId, Limits, ListOptions, MemoryBackend, Op, Page, Prefix,
        Revision, WatchEvent,
    },
};
use futures::{StreamExt, stream::BoxStream};

/// A backend with the least limits, which a host cannot reach for a while. The host `restless` rewrites its key before
/// each commit.
#[derive(Debug)]
pub(crate) struct CutOff {
    backend: Arc<dyn Backend>,
    pub(crate) is_cut: AtomicBool,
    /// Reads of one key take [`SLOW_READ`].
    pub(crate) is_slow: AtomicBool,
    /// New watches tell nothing.
    pub(crate) is_silent: AtomicBool,
    /// New watches show this store.
    pub(crate) behind: OnceLock<MemoryBackend>,
}

pub(crate) const SLOW_READ: Duration = Duration::from_secs(3600);

impl CutOff {
    pub(crate) fn over(backend: Arc<dyn Backend>) -> Arc<Self> {
        Arc::new(Self {
            backend,
            is_cut: AtomicBool::new(false),
            is_slow: AtomicBool::new(false),
            is_silent: AtomicBool::new(false),
            behind: OnceLock::new(),
        })
    }

    fn check(&self) -> flynn_discovery::Result<()> {
        if self.is_cut.load(Ordering::SeqCst) {
            return Err(flynn_discovery::Error::Unavailable {
                backend: "cut-off",
                why: "the test has cut it off".to_owned(),
            });
        }
        Ok(())
    }
}

#[async_trait]
impl Backend for CutOff {
    fn name(&self) -> &'static str {
        "cut-off"
    }

    fn limits(&self) -> Limits {
        Limits::LEAST
    }

    async fn get(&self, key: &Key) -> flynn_discovery::Result<Option<Entry>> {
        self.check()?;
        if self.is_slow.load(Ordering::SeqCst) {
            tokio::time::sleep(SLOW_READ).await;
        }
        self.backend.get(key).await
    }

    async fn list(&self, prefix: &Prefix, options: ListOptions) -> flynn_discovery::Result<Page> {
        self.check()?;
        self.backend.list(prefix, options).await
    }

    async fn commit(
        &self,
        compares: Vec<Compare>,
        ops: Vec<Op>,
    ) -> flynn_discovery::Result<Revision> {
        self.check()?;
        let restless = Key::parse("cell/hosts/restless").unwrap();
        if let Some(entry) = self.backend.get(&restless).await? {
            let rewrite = vec![Op::put(restless, entry.value)];
            self.backend.commit(Vec::new(), rewrite).await?;
        }
        self.limits().check(&compares, &ops)?;
        self.backend.commit(compares, ops).await
    }

    async fn grant(&self, ttl: Duration) -> flynn_discovery::Result<Lease> {
        self.check()?;
        self.backend.grant(ttl).await
    }

    async fn keep_alive(&self, lease: LeaseId) -> flynn_discovery::Result<()> {
        self.check()?;
        self.backend.keep_alive(lease).await
    }

    async fn revoke(&self, lease: LeaseId) -> flynn_discovery::Result<()> {
        self.check()?;
        self.backend.revoke(lease).await
    }

    fn watch_pages(
        &self,
        prefix: &Prefix,
        after: Option<Revision>,
    ) -> BoxStream<'static, flynn_discovery::Result<WatchEvent>> {
        if self.is_silent.load(Ordering::SeqCst) {
            return futures::stream::pending().boxed();
        }
        if let Some(behind) = self.behind.get() {
            return behind.watch_pages(prefix, after);
        }
        self.backend.watch_pages(prefix, after)
    }
}
