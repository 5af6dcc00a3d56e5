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
        let entry = self.inner.get(&self.outer(key)?).await?;
        entry
            .map(|entry| inner_entry(&self.namespace, entry))
            .transpose()
    }

    async fn list(&self, prefix: &Prefix, options: ListOptions) -> Result<Page> {
        let after = options.after.as_ref().map(|key| self.outer(key));
        let options = ListOptions {
            after: after.transpose()?,
            ..options
        };
        let page = self
            .inner
            .list(&self.namespace.prefix(prefix)?, options)
            .await?;
        Ok(Page {
            entries: inner_entries(&self.namespace, page.entries)?,
            ..page
        })
    }

    async fn commit(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Revision> {
        let compares = compares
            .into_iter()
            .map(|compare| {
                Ok(Compare {
                    key: self.outer(&compare.key)?,
                    ..compare
                })
            })
            .collect::<Result<_>>()?;
        let ops = ops
            .into_iter()
            .map(|op| {
                Ok(match op {
                    Op::Put { key, value, lease } => Op::Put {
                        key: self.outer(&key)?,
                        value,
                        lease,
                    },
                    Op::Delete { key } => Op::Delete {
                        key: self.outer(&key)?,
                    },
                })
            })
            .collect::<Result<_>>()?;
        match self.inner.commit(compares, ops).await {
            Err(Error::Conflict { key }) => Err(Error::Conflict {
                key: inner_key(&self.namespace, &key)?,
            }),
            other => other,
        }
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

fn inner_key(namespace: &Prefix, key: &Key) -> Result<Key> {
    match namespace.strip(key) {
        Some(rest) => Key::parse(rest),
        None => Err(Error::Protocol {
            why: format!("the store answered with {key}, which is not below {namespace}"),
        }),
    }
}

fn inner_entry(namespace: &Prefix, entry: Entry) -> Result<Entry> {
    Ok(Entry {
        key: inner_key(namespace, &entry.key)?,
        ..entry
    })
}

fn inner_entries(namespace: &Prefix, entries: Vec<Entry>) -> Result<Vec<Entry>> {
    entries
        .into_iter()
        .map(|entry| inner_entry(namespace, entry))
        .collect()
}

fn inner_event(namespace: &Prefix, event: WatchEvent) -> Result<WatchEvent> {
    Ok(match event {
        WatchEvent::Reset {
            entries,
            revision,
            has_more,
        } => WatchEvent::Reset {
            entries: inner_entries(namespace, entries)?,
            revision,
            has_more,
        },
        WatchEvent::More { entries, has_more } => WatchEvent::More {
            entries: inner_entries(namespace, entries)?,
            has_more,
        },
        WatchEvent::Changes { changes, revision } => WatchEvent::Changes {
            changes: changes
                .into_iter()
                .map(|change| {
                    Ok(match change {
                        Change::Put(entry) => Change::Put(inner_entry(namespace, entry)?),
                        Change::Delete(key) => Change::Delete(inner_key(namespace, &key)?),
                    })
                })
                .collect::<Result<_>>()?,
            revision,
        },
    })
}
