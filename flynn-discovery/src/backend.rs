//! The store's trait: small values with leases, watches and transactions.
//!
//! Implement [`Backend`] to bring your own store; use `Registry` over it in an application.

mod claim;
pub mod deadlines;
#[cfg(feature = "etcd")]
mod etcd;
mod key;
pub mod kv;
mod limits;
mod memory;
mod prefixed;
#[cfg(feature = "raft")]
pub mod raft;
#[cfg(feature = "http")]
mod remote;
mod renewal;
#[cfg(feature = "http")]
mod restricted;
pub(crate) mod shared_watch;
#[cfg(any(feature = "etcd", feature = "zookeeper"))]
mod url;
pub mod watch;
#[cfg(feature = "zookeeper")]
mod zookeeper;

use std::{fmt, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use serde::{Deserialize, Serialize};

use crate::{Error, Result};

#[cfg(feature = "etcd")]
pub use self::etcd::EtcdBackend;
#[cfg(any(feature = "etcd", feature = "zookeeper"))]
pub use self::url::{StoreOptions, StoreUrl};
#[cfg(feature = "zookeeper")]
pub use self::zookeeper::ZooKeeperBackend;
pub use self::{
    claim::{Access, Claim},
    key::{Key, Prefix},
    limits::Limits,
    memory::MemoryBackend,
    prefixed::PrefixedBackend,
};
#[cfg(feature = "http")]
pub use self::{remote::RemoteBackend, restricted::RestrictedBackend};

/// A consistent store of small values with leases, watches and transactions.
///
/// All revisions of one store come from one counter: a later change has a higher revision, and
/// [`Entry::version`] of an entry is the revision of the transaction that last wrote it. Revisions survive restarts of
/// a durable backend.
///
/// # Contract
///
/// Each sentence below is a case of the conformance suite. The provided methods only call the required ones, so a wrapper
/// need not implement them.
#[async_trait]
pub trait Backend: fmt::Debug + Send + Sync + 'static {
    /// The kind of backend, for messages: `memory`, `raft`, `remote`, ….
    fn name(&self) -> &'static str;

    /// The size limits of its transactions, and its shortest lease.
    fn limits(&self) -> Limits;

    /// Reads one key: as it is after every write that was acknowledged before the call.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] when no quorum or no server can be reached.
    async fn get(&self, key: &Key) -> Result<Option<Entry>>;

    /// Reads one page of the keys under `prefix`, in the order of the keys.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    async fn list(&self, prefix: &Prefix, options: ListOptions) -> Result<Page>;

    /// Carries out all `ops` as one atomic change if every one of `compares` holds, or nothing. No two ops have the same
    /// key.
    ///
    /// Returns the revision of the change; every entry written has it as its version. Deleting an absent key succeeds.
    /// A transaction that changes nothing returns the store's present revision. A put of a key that exists replaces
    /// value and lease and keeps [`Entry::created`].
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`] names the first compare that does not hold; [`Error::LeaseLost`] when a put names a lease
    /// that is gone; [`Error::Invalid`] over one of the [`Limits`]: nothing is changed in these cases. [`Error::Unavailable`]: it was
    /// certainly not carried out. [`Error::Unknown`], [`Error::Storage`] and [`Error::Closed`]: it may have been.
    ///
    /// # Cancel safety
    ///
    /// A dropped call may or may not have been carried out.
    async fn commit(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Revision>;

    /// Grants a lease that lives for `ttl` from now and from each [`keep_alive`](Self::keep_alive).
    ///
    /// The backend may grant another time than was asked for: [`Lease::ttl`] says which. A lease may outlive its time
    /// (after a change of the store's leader it is given a full one anew), never the reverse.
    ///
    /// # Errors
    ///
    /// As [`commit`](Self::commit).
    async fn grant(&self, ttl: Duration) -> Result<Lease>;

    /// Renews a lease.
    ///
    /// # Errors
    ///
    /// [`Error::LeaseLost`] when it has expired or was revoked.
    async fn keep_alive(&self, lease: LeaseId) -> Result<()>;

    /// Ends a lease and deletes its keys as one atomic change. Revoking a lease that is gone succeeds.
    ///
    /// # Errors
    ///
    /// As [`commit`](Self::commit).
    async fn revoke(&self, lease: LeaseId) -> Result<()>;

    /// Follows the keys under `prefix`. Resumes after the revision `after`, if the backend still has the later changes.
    ///
    /// Otherwise the stream begins with [`WatchEvent::Reset`], and sends another reset whenever changes may have been
    /// missed (a slow consumer, a lost connection, a snapshot). A large set comes in pages. Between resets, each
    /// transaction that touched the prefix is one [`WatchEvent::Changes`], in the order of revisions, with none
    /// missing. The stream reconnects by itself. An `Err` is its last item (access denied, backend closed).
    /// While the store is unavailable the stream is silent: [`until_unavailable`] tells that.
    ///
    /// # Cancel safety
    ///
    /// Dropping the stream ends the watch; dropping a pending `next` loses nothing.
    fn watch_pages(
        &self,
        prefix: &Prefix,
        after: Option<Revision>,
    ) -> BoxStream<'static, Result<WatchEvent>>;

    /// Follows the keys under `prefix` from now on: [`watch_pages`](Self::watch_pages) with each reset in one piece.
    ///
    /// # Cancel safety
    ///
    /// As [`watch_pages`](Self::watch_pages).
    fn watch(&self, prefix: &Prefix) -> BoxStream<'static, Result<WatchEvent>> {
        in_one_piece(self.watch_pages(prefix, None))
    }

    /// Writes one key: [`commit`](Self::commit) with one put.
    ///
    /// # Errors
    ///
    /// As [`commit`](Self::commit).
    async fn put(&self, key: &Key, value: Bytes, condition: Condition) -> Result<Revision> {
        let compares = condition.on(key).into_iter().collect();
        self.commit(compares, vec![Op::put(key.clone(), value)])
            .await
    }

    /// Deletes one key: [`commit`](Self::commit) with one delete.
    ///
    /// # Errors
    ///
    /// As [`commit`](Self::commit).
    async fn delete(&self, key: &Key, condition: Condition) -> Result<Revision> {
        let compares = condition.on(key).into_iter().collect();
        self.commit(compares, vec![Op::Delete { key: key.clone() }])
            .await
    }
}

/// Reads all keys under `prefix`, page by page.
///
/// The pages may come from different revisions; follow [`Backend::watch`] for one consistent view.
///
/// # Errors
///
/// As [`Backend::list`]; [`Error::Protocol`] when the pages do not advance.
pub async fn list_all(backend: &dyn Backend, prefix: &Prefix) -> Result<Vec<Entry>> {
    let mut entries: Vec<Entry> = Vec::new();
    loop {
        let after = entries.last().map(|entry| entry.key.clone());
        let options = ListOptions {
            after: after.clone(),
            ..ListOptions::default()
        };
        let page = backend.list(prefix, options).await?;
        let goes_on = page
            .entries
            .first()
            .is_some_and(|e| Some(&e.key) > after.as_ref());
        if page.more && !goes_on {
            let why = format!("a page of {prefix} did not begin after {after:?}");
            return Err(Error::Protocol { why });
        }
        entries.extend(page.entries);
        if !page.more {
            return Ok(entries);
        }
    }
}

/// Reads below `prefix` every five seconds, and returns the first [`Error::Unavailable`].
///
/// A watch stays open and silent while its store has no majority or cannot be reached. Run this beside the watch to tell
/// stale data from data that did not change. A Raft member fails the read after its request timeout.
pub async fn until_unavailable(backend: &dyn Backend, prefix: &Prefix) -> Error {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let options = ListOptions {
            limit: 1,
            ..ListOptions::default()
        };
        // Other errors end the watch, too.
        if let Err(error @ Error::Unavailable { .. }) = backend.list(prefix, options).await {
            return error;
        }
    }
}

/// How often a watcher checks that the store has a majority.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Puts the pages of each reset together.
fn in_one_piece(
    pages: BoxStream<'static, Result<WatchEvent>>,
) -> BoxStream<'static, Result<WatchEvent>> {
    let whole = stream::try_unfold(pages, async |mut pages| {
        let mut reset = None;
        while let Some(event) = pages.try_next().await? {
            let event = match (reset.take(), event) {
                (
                    Some(WatchEvent::Reset {
                        mut entries,
                        revision,
                        ..
                    }),
                    WatchEvent::More {
                        entries: page,
                        has_more,
                    },
                ) => {
                    entries.extend(page);
                    WatchEvent::Reset {
                        entries,
                        revision,
                        has_more,
                    }
                }
                (_, event) => event,
            };
            match event {
                WatchEvent::Reset { has_more: true, .. } => reset = Some(event),
                _ => return Ok(Some((event, pages))),
            }
        }
        Ok::<_, Error>(None)
    });
    whole.boxed()
}

/// A position in the store's history. Zero is before every change.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Revision(pub u64);

impl Revision {
    /// The next revision.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// The identity of a lease.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct LeaseId(pub u64);

/// A lease as it was granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Its identity.
    pub id: LeaseId,
    /// How long it lives without being renewed.
    #[serde(with = "milliseconds", rename = "ttl_ms")]
    pub ttl: Duration,
}

/// A key with its value and history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The key.
    pub key: Key,
    /// The value, at most [`Limits::value_bytes`] long.
    #[serde(with = "value")]
    pub value: Bytes,
    /// The revision that last wrote it.
    pub version: Revision,
    /// The revision that created it; a deleted and re-created key is a new creation.
    pub created: Revision,
    /// The lease whose end deletes it.
    pub lease: Option<LeaseId>,
}

/// A condition on a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Condition {
    /// Always holds.
    Any,
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The key exists and was last written by this revision.
    Version(Revision),
}

impl Condition {
    /// This condition as a compare on `key`; `None` if it always holds.
    #[must_use]
    pub fn on(self, key: &Key) -> Option<Compare> {
        (self != Self::Any).then(|| Compare {
            key: key.clone(),
            condition: self,
        })
    }

    /// Whether the condition holds for `entry`; `None` is an absent key.
    #[must_use]
    pub fn holds(self, entry: Option<&Entry>) -> bool {
        match self {
            Self::Any => true,
            Self::Absent => entry.is_none(),
            Self::Present => entry.is_some(),
            Self::Version(version) => entry.is_some_and(|e| e.version == version),
        }
    }
}

/// A precondition of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The key it is about.
    pub key: Key,
    /// The condition on the key.
    pub condition: Condition,
}

/// One change of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Op {
    /// Writes a key.
    Put {
        /// The key.
        key: Key,
        /// Its new value.
        #[serde(with = "value")]
        value: Bytes,
        /// The lease to attach; `None` detaches it from any.
        lease: Option<LeaseId>,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: Key,
    },
}

impl Op {
    /// A put without a lease.
    #[must_use]
    pub fn put(key: Key, value: impl Into<Bytes>) -> Self {
        Self::Put {
            key,
            value: value.into(),
            lease: None,
        }
    }

    /// A delete.
    #[must_use]
    pub fn delete(key: Key) -> Self {
        Self::Delete { key }
    }

    /// The key that it changes.
    #[must_use]
    pub fn key(&self) -> &Key {
        match self {
            Self::Put { key, .. } | Self::Delete { key } => key,
        }
    }
}

/// Selects one page of a list.
#[derive(Debug, Clone)]
pub struct ListOptions {
    /// Only keys after this one.
    pub after: Option<Key>,
    /// The most entries to return, from one to [`ListOptions::MAX_LIMIT`], which is the default. A page of large values
    /// may hold fewer: [`Page::more`] says whether the list goes on.
    pub limit: usize,
}

impl ListOptions {
    /// The largest page.
    pub const MAX_LIMIT: usize = 1000;
}

impl Default for ListOptions {
    fn default() -> Self {
        Self {
            after: None,
            limit: Self::MAX_LIMIT,
        }
    }
}

/// One page of a list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The entries, in the order of their keys.
    pub entries: Vec<Entry>,
    /// The store's revision at the time of the read.
    pub revision: Revision,
    /// Are there keys after the last of `entries`?
    pub more: bool,
}

/// An event of a watch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum WatchEvent {
    /// The whole set as of `revision`. It replaces all earlier events.
    Reset {
        /// All entries under the prefix, in the order of their keys; the first page of them if there are more.
        entries: Vec<Entry>,
        /// The revision of this view.
        revision: Revision,
        /// Whether a [`More`](Self::More) with the next page follows. Only [`Backend::watch_pages`] sets this.
        has_more: bool,
    },
    /// The next page of a set that a [`Reset`](Self::Reset) began.
    More {
        /// The entries that follow those of the previous page.
        entries: Vec<Entry>,
        /// Does another page follow?
        has_more: bool,
    },
    /// What one transaction changed under the prefix, in the order of its ops.
    Changes {
        /// The changes.
        changes: Vec<Change>,
        /// The transaction's revision.
        revision: Revision,
    },
}

impl WatchEvent {
    /// Must a copy of the watched keys be emptied before this event's [changes](Self::into_changes) are applied?
    #[must_use]
    pub fn is_reset(&self) -> bool {
        matches!(self, Self::Reset { .. })
    }

    /// The event as changes. Each entry of a reset or of a further page is a [`Change::Put`].
    #[must_use]
    pub fn into_changes(self) -> Vec<Change> {
        match self {
            Self::Reset { entries, .. } | Self::More { entries, .. } => {
                entries.into_iter().map(Change::Put).collect()
            }
            Self::Changes { changes, .. } => changes,
        }
    }
}

/// One changed key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Change {
    /// The key was written.
    Put(Entry),
    /// The key was deleted, by a transaction or with its lease.
    Delete(Key),
}

impl Change {
    /// The key it is about.
    #[must_use]
    pub fn key(&self) -> &Key {
        match self {
            Self::Put(entry) => &entry.key,
            Self::Delete(key) => key,
        }
    }
}

/// Serializes a duration as whole milliseconds.
mod milliseconds {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(time: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        Ok(Duration::from_millis(u64::deserialize(from)?))
    }
}

/// Serializes a value as bytes, or as base64 in text formats such as JSON.
mod value {
    use std::borrow::Cow;

    use base64::{Engine, display::Base64Display, prelude::BASE64_STANDARD};
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    #[derive(Deserialize)]
    struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

    pub(super) fn serialize<S: Serializer>(value: &Bytes, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() {
            to.collect_str(&Base64Display::new(value, &BASE64_STANDARD))
        } else {
            value.serialize(to)
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
        if !from.is_human_readable() {
            return Bytes::deserialize(from);
        }
        let Text(text) = Text::deserialize(from)?;
        let value = BASE64_STANDARD.decode(&*text);
        value.map(Bytes::from).map_err(D::Error::custom)
    }
}

macro_rules! number_like {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    )*};
}
number_like!(Revision, LeaseId);
