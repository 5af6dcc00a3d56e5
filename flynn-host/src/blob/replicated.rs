//! One blob store over many replicas.
//!
//! ```text
//!            put                                   get
//!   writer ──────► replica A ──► disk      reader ─────► replica B: sound here? ──► read
//!                     │                                     │ no
//!                     ├──► replica B   a majority of        ▼
//!                     └──► replica C   the live has it   fetch from a peer, keep, read
//! ```
//!
//! Every replica has everything. A put is acknowledged when a majority of the live replicas has it on disk, so that
//! losing one of them loses nothing; one that was away fetches what it missed when it is back.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{debug, info, warn};

use super::{
    Blob, BlobInfo, BlobName, BlobStore, BlobStream, DeleteOptions, Error, FsBlobStore,
    ListOptions, Page, Peer, Peers, PutOptions, Result, Version,
    copy::{self, copy_newer},
};

/// A blob store that keeps a copy of everything on every replica.
#[derive(Debug)]
pub struct ReplicatedBlobStore {
    local: FsBlobStore,
    peers: Arc<dyn Peers>,
    put_deadline: Duration,
    /// Copies to replicas that were not waited for.
    stragglers: TaskTracker,
    closing: CancellationToken,
}

impl ReplicatedBlobStore {
    /// A replica that keeps its copies in `local`.
    #[must_use]
    pub fn new(local: FsBlobStore, peers: Arc<dyn Peers>) -> Self {
        Self {
            local,
            peers,
            put_deadline: PUT_DEADLINE,
            stragglers: TaskTracker::new(),
            closing: CancellationToken::new(),
        }
    }

    /// How long a put tries to reach a majority, and a get, delete or renewal waits for a peer's answer; default [`PUT_DEADLINE`].
    #[must_use]
    pub const fn with_put_deadline(mut self, deadline: Duration) -> Self {
        self.put_deadline = deadline;
        self
    }

    /// This replica's own store.
    #[must_use]
    pub const fn local(&self) -> &FsBlobStore {
        &self.local
    }

    /// Fetches what peers have and this replica lacks, now and every [`SYNC_INTERVAL`], until `shutdown`.
    pub async fn run(&self, shutdown: impl Future<Output = ()>) {
        tokio::pin!(shutdown);
        loop {
            let pass = async {
                match self.sync().await {
                    Ok(0) => {}
                    Ok(fetched) => info!(fetched, "fetched blobs that peers had"),
                    Err(error) => warn!(%error, "could not compare blobs with the peers"),
                }
                if let Err(error) = self.local.forget_expired().await {
                    warn!(%error, "could not forget deleted blobs");
                }
                tokio::time::sleep(SYNC_INTERVAL).await;
            };
            tokio::select! {
                () = pass => {}
                () = &mut shutdown => break,
            }
        }
        self.closing.cancel();
        self.stragglers.close();
        self.stragglers.wait().await;
    }

    /// One comparison with every live peer. Returns how many blobs were fetched or deleted here.
    ///
    /// # Errors
    ///
    /// The first error met; the other peers are compared nevertheless.
    pub async fn sync(&self) -> Result<usize> {
        let mut changed = 0;
        let mut failed = None;
        for peer in self.peers.peers().await? {
            match copy_newer(&*peer.store, &self.local).await {
                Ok(n) => changed += n,
                Err(error) => {
                    debug!(peer = peer.id, %error, "comparison broke off");
                    failed.get_or_insert(error);
                }
            }
        }
        match failed {
            Some(error) if changed == 0 => Err(error),
            _ => Ok(changed),
        }
    }

    /// Copies a blob to the peers, and returns once a majority has it. The other copies go on in the background.
    async fn replicate(&self, info: &BlobInfo) -> Result<()> {
        let deadline = Instant::now() + self.put_deadline;
        let mut have = BTreeSet::new();
        loop {
            let why = match self.peers.peers().await {
                Ok(peers) => {
                    let live = peers.len() + 1;
                    have.retain(|id| peers.iter().any(|peer| peer.id == *id));
                    self.copy_to(&peers, info, live / 2 + 1, &mut have).await;
                    // This replica counts as one.
                    if have.len() + 1 > live / 2 {
                        return Ok(());
                    }
                    format!("only {} of {live} replicas have it", have.len() + 1)
                }
                Err(error) => error.to_string(),
            };
            if Instant::now() + PUT_RETRY > deadline {
                return Err(Error::Unavailable {
                    what: "blob store",
                    why: format!("blob {} is not safe yet: {why}", info.name),
                });
            }
            tokio::time::sleep(PUT_RETRY).await;
        }
    }

    async fn copy_to(
        &self,
        peers: &[Peer],
        info: &BlobInfo,
        majority: usize,
        have: &mut BTreeSet<String>,
    ) {
        let mut copies: FuturesUnordered<_> = peers
            .iter()
            .filter(|peer| !have.contains(&peer.id))
            .map(|peer| {
                let (peer, name, local) = (peer.clone(), info.name.clone(), self.local.clone());
                let copy = async move {
                    let copied = copy::copy(&local, &*peer.store, &name).await;
                    // If it was deleted meanwhile, there is nothing to copy any more.
                    let is_gone = matches!(local.head(&name).await, Err(Error::NotFound { .. }));
                    (if is_gone { Ok(()) } else { copied.map(drop) }, peer.id)
                };
                let closing = self.closing.clone();
                // A task of its own: it goes on when the majority is reached and nobody waits any more.
                self.stragglers
                    .spawn(async move { closing.run_until_cancelled_owned(copy).await })
            })
            .collect();
        let mut awaited: BTreeSet<String> = peers.iter().map(|peer| peer.id.clone()).collect();
        awaited.retain(|id| !have.contains(id));
        loop {
            // No deadline: a large blob may take long. A frozen replica loses its registration instead.
            let copied = tokio::select! {
                copied = copies.next() => copied,
                () = self.until_gone(&awaited) => None,
            };
            let Some(copied) = copied else { return };
            match copied {
                Ok(Some((Ok(()), id))) => {
                    awaited.remove(&id);
                    have.insert(id);
                }
                Ok(Some((Err(error), id))) => {
                    awaited.remove(&id);
                    warn!(peer = id, blob = %info.name, %error, "could not copy a blob");
                }
                Ok(None) | Err(_) => {}
            }
            if have.len() + 1 >= majority {
                return;
            }
        }
    }

    /// Waits until none of these peers is live.
    async fn until_gone(&self, ids: &BTreeSet<String>) {
        loop {
            tokio::time::sleep(LIVENESS_INTERVAL).await;
            let live = self.peers.peers().await;
            if live.is_ok_and(|live| live.iter().all(|peer| !ids.contains(&peer.id))) {
                return;
            }
        }
    }

    /// Sends a change to all peers. A peer that misses it catches up at its next sync.
    async fn tell<F: Future<Output = Result<()>> + Send>(&self, tell: impl Fn(Peer) -> F + Send) {
        let peers = self.peers.peers().await.unwrap_or_default();
        let told = peers.into_iter().map(|peer| {
            let id = peer.id.clone();
            tell(peer).map(move |told| {
                told.inspect_err(|error| debug!(peer = id, %error, "not told of a change"))
            })
        });
        let _ = timeout(self.put_deadline, futures::future::join_all(told)).await;
    }
}

#[async_trait]
impl BlobStore for ReplicatedBlobStore {
    async fn put(
        &self,
        name: &BlobName,
        body: BlobStream,
        options: PutOptions,
    ) -> Result<BlobInfo> {
        let info = self.local.put(name, body, options).await?;
        // An older version than a delete that is known here has nothing to tell anyone.
        if !info.deleted {
            self.replicate(&info).await?;
        }
        Ok(info)
    }

    /// Fetches the blob from a peer first, if it is absent or damaged here.
    ///
    /// Fails with [`Error::Unavailable`] if a peer has the blob but cannot send it, or if a majority of the replicas does not answer:
    /// a put may have reached only those.
    async fn get(&self, name: &BlobName) -> Result<Blob> {
        let missing = match self.local.verify(name).await {
            Ok(_) => return self.local.get(name).await,
            Err(damage @ Error::Corrupt { .. }) => {
                warn!(%damage, "looking for a sound copy");
                damage
            }
            Err(error @ Error::NotFound { .. }) => error,
            Err(error) => return Err(error),
        };
        // What was deleted here must not come back from a peer that does not know yet.
        let deleted = match self.local.header(name).await {
            Ok(info) if info.deleted => Some(info.version),
            _ => None,
        };
        // All peers are asked at once, so that a frozen one does not hide the others.
        let mut heads = FuturesUnordered::new();
        for peer in self.peers.peers().await? {
            heads.push(async move {
                let head = timeout(self.put_deadline, peer.store.head(name)).await;
                (peer, head)
            });
        }
        let live = heads.len() + 1;
        let (mut silent, mut is_held) = (0, false);
        let is_damaged = matches!(missing, Error::Corrupt { .. });
        while let Some((peer, head)) = heads.next().await {
            let Ok(head) = head else {
                debug!(peer = peer.id, "no answer in time");
                silent += 1;
                continue;
            };
            match head {
                Ok(theirs) if deleted.is_none_or(|version| theirs.version > version) => {}
                Ok(_) | Err(Error::NotFound { .. }) => continue,
                Err(error) => {
                    debug!(peer = peer.id, %error, "no usable answer");
                    silent += 1;
                    continue;
                }
            }
            match copy::copy(&*peer.store, &self.local, name).await {
                // An older version does not replace a damaged blob.
                Ok(_) if is_damaged && self.local.verify(name).await.is_err() => {}
                Ok(_) => {
                    info!(peer = peer.id, blob = %name, "took a copy from a peer");
                    return self.local.get(name).await;
                }
                Err(error @ Error::Storage { .. }) => {
                    warn!(%error, "cannot keep a copy; passing the peer's on");
                    return peer.store.get(name).await;
                }
                Err(error) => {
                    debug!(peer = peer.id, %error, "its copy is no good");
                    is_held |= !matches!(error, Error::NotFound { .. });
                }
            }
        }
        if !is_damaged && (is_held || silent > live / 2) {
            return Err(Error::Unavailable {
                what: "blob store",
                why: format!(
                    "no replica that may have blob {name} sends it; check the hosts and try again"
                ),
            });
        }
        Err(missing)
    }

    async fn head(&self, name: &BlobName) -> Result<BlobInfo> {
        match self.local.head(name).await {
            Err(Error::NotFound { .. } | Error::Corrupt { .. }) => {
                self.get(name).await.map(|blob| blob.info)
            }
            known => known,
        }
    }

    async fn renew(&self, name: &BlobName, version: Option<Version>) -> Result<BlobInfo> {
        // Fetches the blob if this replica lacks it.
        self.head(name).await?;
        let info = self.local.renew(name, version).await?;
        let version = Some(info.version);
        self.tell(|peer| async move { peer.store.renew(name, version).await.map(drop) })
            .await;
        Ok(info)
    }

    async fn delete(&self, name: &BlobName, options: DeleteOptions) -> Result<()> {
        let present = self.local.header(name).await.ok().map(|info| info.version);
        let version = options.version.unwrap_or_else(|| Version::next(present));
        let options = DeleteOptions::default().with_version(version);
        self.local.delete(name, options.clone()).await?;
        self.tell(|peer| {
            let options = options.clone();
            async move { peer.store.delete(name, options).await }
        })
        .await;
        Ok(())
    }

    async fn list(&self, options: ListOptions) -> Result<Page> {
        self.local.list(options).await
    }
}

/// How long a put tries to reach a majority: longer than a dead replica stays registered.
pub const PUT_DEADLINE: Duration = Duration::from_secs(30);

/// Between two attempts to reach a majority.
const PUT_RETRY: Duration = Duration::from_millis(250);

/// How often a put that waits for peers checks that they are still live.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);

/// Between two comparisons with the peers.
pub const SYNC_INTERVAL: Duration = Duration::from_secs(60);
