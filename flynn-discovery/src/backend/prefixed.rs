//! A namespace within another backend.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::{StreamExt, stream, stream::BoxStream};

use super::{
    Backend, Change, Compare, Entry, Key, Lease, LeaseId, Limits, ListOptions, Op, Page, Prefix,
    Revision, WatchEvent,
};
use crate::{Error, Result};

/// Puts a namespace before every key, so that several users of one store do not see each other.
///
/// Revisions and leases are those of the whole store.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> flynn_discovery::Result<()> {
/// use std::sync::Arc;
/// use flynn_discovery::backend::{Backend, Condition, Key, MemoryBackend, Prefix, PrefixedBackend};
///
/// let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
/// let blue = PrefixedBackend::new(Arc::clone(&store), Prefix::parse("blue/")?);
/// blue.put(&Key::parse("color")?, "#00f".into(), Condition::Any).await?;
/// assert!(store.get(&Key::parse("blue/color")?).await?.is_some());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct PrefixedBackend {
    inner: Arc<dyn Backend>,
    namespace: Prefix,
}

impl PrefixedBackend {
    /// The part of `inner` below `namespace`.
    #[must_use]
    pub fn new(inner: Arc<dyn Backend>, namespace: Prefix) -> Self {
        Self { inner, namespace }
    }

    fn outer(&self, key: &Key) -> Result<Key> {
        self.namespace.key(key)
    }
}

#[async_trait]
impl Backend for PrefixedBackend {
    fn name(&self) -> &'static str {
        self.inner.name()
    }

    fn limits(&self) -> Limits {
        self.inner.limits()
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>> {
        let mut entry = self.inner.get(&self.outer(key)?).await?;
        strip(
            &self.namespace,
            entry.iter_mut().map(|entry| &mut entry.key),
        )?;
        Ok(entry)
    }

    async fn list(&self, prefix: &Prefix, mut options: ListOptions) -> Result<Page> {
        if let Some(after) = &mut options.after {
            *after = self.outer(after)?;
        }
        let prefix = self.namespace.prefix(prefix)?;
        let mut page = self.inner.list(&prefix, options).await?;
        let keys = page.entries.iter_mut().map(|entry| &mut entry.key);
        strip(&self.namespace, keys)?;
        Ok(page)
    }

    async fn commit(&self, mut compares: Vec<Compare>, mut ops: Vec<Op>) -> Result<Revision> {
        for Compare { key, .. } in &mut compares {
            *key = self.outer(key)?;
        }
        for Op::Put { key, .. } | Op::Delete { key } in &mut ops {
            *key = self.outer(key)?;
        }
        let mut committed = self.inner.commit(compares, ops).await;
        if let Err(Error::Conflict { key }) = &mut committed {
            strip(&self.namespace, [key])?;
        }
        committed
    }

    async fn grant(&self, ttl: Duration) -> Result<Lease> {
        self.inner.grant(ttl).await
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<()> {
        self.inner.keep_alive(lease).await
    }

    async fn revoke(&self, lease: LeaseId) -> Result<()> {
        self.inner.revoke(lease).await
    }

    fn watch_pages(
        &self,
        prefix: &Prefix,
        after: Option<Revision>,
    ) -> BoxStream<'static, Result<WatchEvent>> {
        let namespace = self.namespace.clone();
        match namespace.prefix(prefix) {
            Ok(prefix) => self
                .inner
                .watch_pages(&prefix, after)
                .map(move |event| inner_event(&namespace, event?))
                .boxed(),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }
}

/// Takes the namespace off keys that the store has answered with.
fn strip<'k>(namespace: &Prefix, keys: impl IntoIterator<Item = &'k mut Key>) -> Result<()> {
    for key in keys {
        let Some(rest) = namespace.strip(key) else {
            let why = format!("the store answered with {key}, which is not below {namespace}");
            return Err(Error::Protocol { why });
        };
        *key = Key::parse(rest)?;
    }
    Ok(())
}

fn inner_event(namespace: &Prefix, mut event: WatchEvent) -> Result<WatchEvent> {
    match &mut event {
        WatchEvent::Reset { entries, .. } | WatchEvent::More { entries, .. } => {
            strip(namespace, entries.iter_mut().map(|entry| &mut entry.key))?;
        }
        WatchEvent::Changes { changes, .. } => {
            for Change::Put(Entry { key, .. }) | Change::Delete(key) in changes {
                strip(namespace, [key])?;
            }
        }
    }
    Ok(event)
}
