//! The cell's blobs, as a host keeps, serves and reads them.

use std::{net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

use anyhow::Result;
use async_trait::async_trait;
use axum::{
    Router,
    extract::{Request, State},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use flynn_discovery::{
    Backend, Registry,
    backend::{Key, Prefix},
    credentials::Certificate,
    http::{Failure, Keys},
};
use flynn_host::blob::{
    self, BlobServer, BlobStore, Bucket, CapabilityKey, FsBlobStore, HttpBlobStore, Peer, Peers,
    RegistryPeers, ReplicatedBlobStore, S3BlobStore,
};
use futures::StreamExt as _;
use tokio::{sync::watch, time::sleep};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{
    blobs::{BUCKET, CAPABILITIES, SETTINGS},
    settings::{self, HOST_PORT},
};

/// Where this host's jobs get their files from: its own store if it is a server, then others.
#[derive(Debug, Clone)]
pub(super) struct Blobs {
    /// What this host serves. Until it knows the cell's settings, it serves nothing.
    served: watch::Sender<Option<Served>>,
    hosts: Arc<RegistryPeers>,
}

#[derive(Debug, Clone)]
struct Served {
    store: Arc<dyn BlobStore>,
    server: BlobServer,
}

impl Blobs {
    pub(super) fn new(registry: &Registry, addr: IpAddr, own: &Certificate) -> Self {
        let addr = settings::at(addr, HOST_PORT);
        Self {
            served: watch::Sender::default(),
            hosts: Arc::new(RegistryPeers::new(registry.clone(), addr, own.clone())),
        }
    }

    /// The API over them, for those who may by `keys`, and for builds.
    pub(super) fn router(&self) -> Router {
        let router = Router::new()
            .fallback(answer)
            .with_state(self.served.subscribe());
        Router::new().nest_service(HttpBlobStore::PATH, router)
    }

    /// Keeps them in `dir`, or where the cell's settings say, until `stop`.
    pub(super) async fn keep(
        self,
        dir: PathBuf,
        backend: Arc<dyn Backend>,
        keys: Keys,
        stop: CancellationToken,
    ) -> Result<()> {
        let disk = FsBlobStore::open(dir).await?;
        let (told, known) = watch::channel(None);
        let _following = AbortOnDropHandle::new(tokio::spawn(follow(backend, told)));
        let kept = async {
            loop {
                self.keep_as_settings_say(&disk, &keys, known.clone())
                    .await?;
            }
        };
        stop.run_until_cancelled(kept).await.unwrap_or(Ok(()))
    }

    /// Returns when the blobs are to be elsewhere.
    async fn keep_as_settings_say(
        &self,
        disk: &FsBlobStore,
        keys: &Keys,
        mut known: watch::Receiver<Option<Settings>>,
    ) -> Result<()> {
        known.wait_for(Option::is_some).await?;
        let bucket = known.borrow().clone().unwrap_or_default().bucket;
        let in_bucket = match &bucket {
            Some(bucket) => Some(Arc::new(S3BlobStore::new(bucket, disk.clone())?)),
            None => None,
        };
        let peers = Arc::clone(&self.hosts) as _;
        let on_disks = Arc::new(ReplicatedBlobStore::new(disk.clone(), peers));
        let (store, own): (Arc<dyn BlobStore>, Arc<dyn BlobStore>) = match &in_bucket {
            Some(store) => (Arc::clone(store) as _, Arc::clone(store) as _),
            None => (Arc::clone(&on_disks) as _, Arc::new(disk.clone())),
        };
        let elsewhere = async {
            loop {
                let settings = known.borrow_and_update().clone().unwrap_or_default();
                if settings.bucket != bucket {
                    break;
                }
                let mut server = BlobServer::new(Arc::clone(&store), keys.clone());
                server = server.with_local(Arc::clone(&own));
                if let Some(secret) = settings.capabilities {
                    server = server.with_capabilities(CapabilityKey::derive(&secret));
                }
                let store = Arc::clone(&store);
                self.served.send_replace(Some(Served { store, server }));
                if known.changed().await.is_err() {
                    break;
                }
            }
        };
        match in_bucket {
            Some(store) => store.run(elsewhere).await,
            None => on_disks.run(elsewhere).await,
        }
        Ok(())
    }
}

#[async_trait]
impl Peers for Blobs {
    async fn peers(&self) -> blob::Result<Vec<Peer>> {
        let own = self.served.borrow().as_ref().map(|served| Peer {
            id: String::new(),
            store: Arc::clone(&served.store),
        });
        let mut all: Vec<Peer> = own.into_iter().collect();
        // Workers read through the replicated store first: only that path repairs a damaged copy.
        if all.is_empty()
            && let Ok(Some(store)) = self.hosts.store().await
        {
            let (id, store) = (String::new(), Arc::new(store));
            all.push(Peer { id, store });
        }
        // What is here needs no discovery.
        all.extend(self.hosts.peers().await.unwrap_or_default());
        Ok(all)
    }
}

async fn answer(
    State(served): State<watch::Receiver<Option<Served>>>,
    request: Request,
) -> Response {
    let served = served.borrow().clone();
    match served {
        Some(served) => served.server.answer(request).await,
        None => Failure::unavailable("this host waits for the cell's store").into_response(),
    }
}

#[derive(Clone, Default, PartialEq, Eq)]
struct Settings {
    capabilities: Option<Bytes>,
    bucket: Option<Bucket>,
}

/// Tells the cell's settings whenever they change.
async fn follow(backend: Arc<dyn Backend>, told: watch::Sender<Option<Settings>>) {
    let prefix = Prefix::parse(SETTINGS).expect("it is a prefix");
    loop {
        let mut changes = backend.watch(&prefix);
        // It ends with its first error.
        while let Some(change) = changes.next().await {
            let read = match change {
                Ok(_) => read(&*backend).await,
                Err(error) => Err(error.into()),
            };
            let settings = match read {
                Ok(settings) => settings,
                Err(error) => {
                    tracing::warn!(%error, "the settings of the blob store cannot be read; trying again");
                    // No further change may come, so begin a new watch.
                    break;
                }
            };
            let settings = Some(settings);
            told.send_if_modified(|known| {
                let is_new = *known != settings;
                *known = settings;
                is_new
            });
        }
        sleep(Duration::from_secs(1)).await;
    }
}

async fn read(backend: &dyn Backend) -> Result<Settings> {
    let capabilities = backend.get(&Key::parse(CAPABILITIES)?).await?;
    let bucket = backend.get(&Key::parse(BUCKET)?).await?;
    let bucket = bucket.map(|entry| serde_json::from_slice(&entry.value));
    Ok(Settings {
        capabilities: capabilities.map(|entry| entry.value),
        bucket: bucket.transpose()?,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use flynn_discovery::{
        Error, Result,
        backend::{
            Compare, Entry, Lease, LeaseId, Limits, ListOptions, MemoryBackend, Op, Page, Revision,
            WatchEvent,
        },
    };
    use futures::stream::BoxStream;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_settings_are_read_again_after_a_failure() {
        let store = FailsOnce(MemoryBackend::new(), AtomicBool::new(true));
        let (told, mut known) = watch::channel(None);
        let _following = AbortOnDropHandle::new(tokio::spawn(follow(Arc::new(store), told)));
        let read = timeout(Duration::from_secs(60), known.changed()).await;
        assert!(read.is_ok(), "the host would never serve blobs");
    }

    /// A store whose first read fails, as during an election.
    #[derive(Debug)]
    struct FailsOnce(MemoryBackend, AtomicBool);

    #[async_trait]
    impl Backend for FailsOnce {
        fn name(&self) -> &'static str {
            self.0.name()
        }

        fn limits(&self) -> Limits {
            self.0.limits()
        }

        async fn get(&self, key: &Key) -> Result<Option<Entry>> {
            if self.1.swap(false, Ordering::Relaxed) {
                let (backend, why) = (self.name(), "it has no leader".to_owned());
                return Err(Error::Unavailable { backend, why });
            }
            self.0.get(key).await
        }

        async fn list(&self, prefix: &Prefix, options: ListOptions) -> Result<Page> {
            self.0.list(prefix, options).await
        }

        async fn commit(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Revision> {
            self.0.commit(compares, ops).await
        }

        async fn grant(&self, ttl: Duration) -> Result<Lease> {
            self.0.grant(ttl).await
        }

        async fn keep_alive(&self, lease: LeaseId) -> Result<()> {
            self.0.keep_alive(lease).await
        }

        async fn revoke(&self, lease: LeaseId) -> Result<()> {
            self.0.revoke(lease).await
        }

        fn watch_pages(
            &self,
            prefix: &Prefix,
            after: Option<Revision>,
        ) -> BoxStream<'static, Result<WatchEvent>> {
            self.0.watch_pages(prefix, after)
        }
    }
}
