//! The backend in this process's memory: for tests, for one process, and as the reference for the others.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use async_trait::async_trait;
use futures::{StreamExt, stream::BoxStream};
use tokio::{
    sync::Notify,
    task::JoinHandle,
    time::{Instant, timeout_at},
};

use super::{
    Backend, Compare, Entry, Key, Lease, LeaseId, Limits, ListOptions, Op, Page, Prefix, Revision,
    WatchEvent,
    deadlines::Deadlines,
    kv::{Command, KvState, Outcome},
    watch::WatchHub,
};
use crate::{Error, Result, mutex::Mutex};

/// A complete [`Backend`] in this process's memory. Dropping it discards the data and ends the watches.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> flynn_discovery::Result<()> {
/// use flynn_discovery::backend::{Backend, Condition, Key, MemoryBackend};
///
/// let backend = MemoryBackend::new();
/// let key = Key::parse("greeting")?;
/// let version = backend.put(&key, "hello".into(), Condition::Absent).await?;
/// backend.put(&key, "hello, world".into(), Condition::Version(version)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct MemoryBackend {
    shared: Arc<Shared>,
    /// Ends leases. Started with the first one, so that a backend can be made outside of a runtime.
    expiry: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Debug)]
struct Shared {
    store: Mutex<Store>,
    hub: WatchHub,
    /// Wakes the expiry task when a lease was granted.
    sooner: Notify,
}

#[derive(Debug)]
struct Store {
    state: KvState,
    deadlines: Deadlines,
}

impl MemoryBackend {
    /// An empty store.
    ///
    /// Its revisions and lease ids begin at the present time in microseconds. So the clients of a served store that was restarted do
    /// not take the leases and versions of others for their own, and fencing numbers keep growing.
    #[must_use]
    pub fn new() -> Self {
        let now_us = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
        let store = Store {
            state: KvState::after(u64::try_from(now_us).unwrap_or_default()),
            deadlines: Deadlines::default(),
        };
        Self {
            shared: Arc::new(Shared {
                store: Mutex::new(store),
                hub: WatchHub::new(NAME),
                sooner: Notify::new(),
            }),
            expiry: Mutex::default(),
        }
    }

    fn ensure_expiry(&self) {
        let mut expiry = self.expiry.lock();
        // A finished task belonged to a runtime that is gone.
        if expiry.as_ref().is_none_or(JoinHandle::is_finished) {
            *expiry = Some(tokio::spawn(expire(Arc::clone(&self.shared))));
        }
    }
}

impl Default for MemoryBackend {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for MemoryBackend {
    fn drop(&mut self) {
        if let Some(expiry) = self.expiry.get_mut() {
            expiry.abort();
        }
        self.shared.hub.close();
    }
}

#[async_trait]
impl Backend for MemoryBackend {
    fn name(&self) -> &'static str {
        NAME
    }

    fn limits(&self) -> Limits {
        LIMITS
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>> {
        Ok(self.shared.store.lock().state.get(key).cloned())
    }

    async fn list(&self, prefix: &Prefix, options: ListOptions) -> Result<Page> {
        let state = self.shared.snapshot();
        Ok(state.list(prefix, &options))
    }

    async fn commit(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Revision> {
        LIMITS.check(&compares, &ops)?;
        self.shared.revise(Command::Commit { compares, ops })
    }

    async fn grant(&self, ttl: Duration) -> Result<Lease> {
        self.ensure_expiry();
        let command = Command::grant(ttl.max(LIMITS.min_ttl));
        let now = Instant::now();
        let mut store = self.shared.store.lock();
        let lease = self.shared.apply(&mut store, command)?.lease();
        store.deadlines.insert(lease.id, lease.ttl, now);
        drop(store);
        self.shared.sooner.notify_one();
        Ok(lease)
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<()> {
        let now = Instant::now();
        if self.shared.store.lock().deadlines.renew(lease, now) {
            Ok(())
        } else {
            Err(Error::LeaseLost { lease })
        }
    }

    async fn revoke(&self, lease: LeaseId) -> Result<()> {
        self.shared.revise(Command::Revoke { lease }).map(drop)
    }

    fn watch_pages(
        &self,
        prefix: &Prefix,
        after: Option<Revision>,
    ) -> BoxStream<'static, Result<WatchEvent>> {
        let shared = Arc::clone(&self.shared);
        self.shared
            .hub
            .watch(prefix, after, move || shared.snapshot())
            .boxed()
    }
}

impl Shared {
    fn snapshot(&self) -> KvState {
        self.store.lock().state.clone()
    }

    fn revise(&self, command: Command) -> Result<Revision> {
        Ok(self.apply(&mut self.store.lock(), command)?.revision())
    }

    /// Applies and publishes under the store's lock, so that watchers hear of commits in the order of revisions.
    fn apply(&self, store: &mut Store, command: Command) -> Result<Outcome> {
        match &command {
            Command::Revoke { lease } => store.deadlines.remove(*lease),
            Command::Expire { leases } => {
                for lease in leases {
                    store.deadlines.remove(*lease);
                }
            }
            Command::Commit { .. } | Command::Grant { .. } => {}
        }
        let applied = store.state.apply(command);
        if let Some((revision, changes)) = applied.changes {
            self.hub.publish(revision, changes);
        }
        applied.result
    }
}

/// Ends each lease at its deadline, until the backend aborts it.
async fn expire(shared: Arc<Shared>) {
    loop {
        let next = {
            let now = Instant::now();
            let mut store = shared.store.lock();
            let leases: Vec<LeaseId> = store.deadlines.due(now).collect();
            if !leases.is_empty() {
                tracing::debug!(?leases, "leases expired");
                // An expiry has no limit to exceed and nobody to answer.
                let _ = shared.apply(&mut store, Command::Expire { leases });
            }
            store.deadlines.next()
        };
        let sooner = shared.sooner.notified();
        match next {
            Some(next) => drop(timeout_at(next, sooner).await),
            None => sooner.await,
        }
    }
}

const NAME: &str = "memory";

/// The leases are short enough for tests, and long enough to be renewed in time on a busy machine.
const LIMITS: Limits = Limits::of_memory(Duration::from_millis(10));
