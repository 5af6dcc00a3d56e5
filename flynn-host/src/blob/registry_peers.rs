//! Finds the blob servers of a cell in discovery.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    fmt,
    sync::Arc,
};

use async_trait::async_trait;
use flynn_discovery::{Credentials, Identity, Registry, ServiceName};
use parking_lot::Mutex;

use super::{Error, HttpBlobStore, Peer, Peers, Result};

/// The blob servers in discovery, except the one at our own address.
pub struct RegistryPeers {
    registry: Registry,
    own_addr: String,
    credentials: Credentials,
    /// Clients by address, so that connections are kept.
    known: Mutex<BTreeMap<String, Peer>>,
}

impl RegistryPeers {
    /// The attribute of a host's instance in discovery that says that it serves blobs.
    pub const ATTRIBUTE: &'static str = "blobs";

    /// `own_addr` is what we are registered under. Peers are shown `credentials`.
    #[must_use]
    pub fn new(
        registry: Registry,
        own_addr: impl Into<String>,
        credentials: impl Into<Credentials>,
    ) -> Self {
        Self {
            registry,
            own_addr: own_addr.into(),
            credentials: credentials.into(),
            known: Mutex::default(),
        }
    }

    /// A client of the replicated store; `None` if there is no server.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] when discovery does not answer.
    pub async fn store(&self) -> Result<Option<HttpBlobStore>> {
        let addrs = self.addrs().await?;
        let urls: Vec<String> = addrs.iter().map(|addr| self.url(addr)).collect();
        let store = (!urls.is_empty()).then(|| self.client(urls));
        store.transpose()
    }

    async fn addrs(&self) -> Result<BTreeSet<String>> {
        let service = ServiceName::parse("flynn-host").expect("it is a service name");
        let instances = self.registry.instances(&service).await;
        let instances = instances.map_err(|error| Error::Unavailable {
            what: "discovery",
            why: error.to_string(),
        })?;
        let others = instances.into_iter();
        let others = others
            .filter(|it| it.addr != self.own_addr && it.attributes.contains_key(Self::ATTRIBUTE));
        Ok(others.map(|it| it.addr).collect())
    }

    fn url(&self, addr: &str) -> String {
        self.credentials.url(addr) + HttpBlobStore::PATH
    }

    fn client(&self, urls: Vec<String>) -> Result<HttpBlobStore> {
        let store = HttpBlobStore::new(urls)?;
        Ok(store.with_credentials(self.credentials.clone(), Identity::HOST))
    }
}

#[async_trait]
impl Peers for RegistryPeers {
    async fn peers(&self) -> Result<Vec<Peer>> {
        let addrs = self.addrs().await?;
        let mut known = self.known.lock();
        known.retain(|addr, _| addrs.contains(addr));
        for addr in addrs {
            if let Entry::Vacant(place) = known.entry(addr) {
                let id = place.key().clone();
                let store = Arc::new(self.client(vec![self.url(&id)])?.one_replica());
                place.insert(Peer { id, store });
            }
        }
        Ok(known.values().cloned().collect())
    }
}

impl fmt::Debug for RegistryPeers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegistryPeers")
            .field("own_addr", &self.own_addr)
            .finish_non_exhaustive()
    }
}
