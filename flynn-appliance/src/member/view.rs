//! A member's copy of its cluster's keys in the store.

use std::collections::BTreeMap;

use flynn_discovery::{
    Backend, InstanceId, Result, ServiceName,
    backend::{Change, Compare, Condition, Entry, Key, Prefix, Revision, WatchEvent, list_all},
};
use serde::de::DeserializeOwned;

use super::{Events, next, upgrade::Request};
use crate::cluster::{Peer, State};

/// The cluster's state and the members that are alive, as last seen.
#[derive(Debug, Clone)]
pub(super) struct View {
    pub(super) prefix: Prefix,
    pub(super) state_key: Key,
    /// Holds the generation whose primary is asked to hand over to its sync.
    pub(super) failover_key: Key,
    /// That generation, and the revision of the request.
    pub(super) failover: Option<(u64, Revision)>,
    pub(super) upgrade_key: Key,
    /// A request for an upgrade, and its revision.
    pub(super) upgrade: Option<(Request, Revision)>,
    peers_prefix: Prefix,
    pub(super) state: Option<State>,
    /// The revision of `state`; an event about an older one comes late.
    pub(super) version: Revision,
    pub(super) peers: BTreeMap<InstanceId, Peer>,
    versions: BTreeMap<InstanceId, Revision>,
}

impl View {
    pub(super) fn new(service: &str) -> Result<Self> {
        let prefix = Prefix::parse(format!("datastores/{service}/"))?;
        Ok(Self {
            state_key: prefix.key("state")?,
            failover_key: prefix.key("failover")?,
            failover: None,
            upgrade_key: prefix.key("upgrade")?,
            upgrade: None,
            peers_prefix: prefix.prefix("peers/")?,
            prefix,
            state: None,
            version: Revision::default(),
            peers: BTreeMap::new(),
            versions: BTreeMap::new(),
        })
    }

    /// The present view of the cluster `service`, and the changes that follow.
    pub(super) async fn watch(
        backend: &dyn Backend,
        service: &ServiceName,
    ) -> crate::Result<(Self, Events)> {
        let mut view = Self::new(service.as_str())?;
        let mut events = backend.watch(&view.prefix);
        view.apply(next(&mut events).await?);
        Ok((view, events))
    }

    pub(super) async fn read(backend: &dyn Backend, service: &ServiceName) -> crate::Result<Self> {
        let mut view = Self::new(service.as_str())?;
        let entries = list_all(backend, &view.prefix).await?;
        entries.iter().for_each(|entry| view.put(entry));
        Ok(view)
    }

    pub(super) fn peer_key(&self, id: &InstanceId) -> Key {
        let key = self.peers_prefix.key(id);
        key.expect("an id is a segment of a key, and short")
    }

    pub(super) fn apply(&mut self, event: WatchEvent) {
        if event.is_reset() {
            (self.failover, self.upgrade) = (None, None);
            self.peers.clear();
            self.versions.clear();
        }
        for change in event.into_changes() {
            match change {
                Change::Put(entry) => self.put(&entry),
                change => self.delete(change.key()),
            }
        }
    }

    fn put(&mut self, entry: &Entry) {
        if entry.key == self.state_key {
            if let Some(state) = read(entry) {
                self.changed(state, entry.version);
            }
        } else if entry.key == self.failover_key {
            self.failover = read(entry).map(|generation| (generation, entry.version));
        } else if entry.key == self.upgrade_key {
            self.upgrade = read(entry).map(|request| (request, entry.version));
        } else if let Some(id) = self.peer_of(&entry.key)
            && let Some(peer) = read::<Peer>(entry)
        {
            let created = entry.created.0;
            self.peers.insert(id.clone(), Peer { created, ..peer });
            self.versions.insert(id, entry.version);
        }
    }

    fn delete(&mut self, key: &Key) {
        if *key == self.failover_key {
            self.failover = None;
        } else if *key == self.upgrade_key {
            self.upgrade = None;
        } else if let Some(id) = self.peer_of(key) {
            self.peers.remove(&id);
            self.versions.remove(&id);
        }
    }

    pub(super) fn changed(&mut self, state: State, version: Revision) {
        if version > self.version {
            (self.state, self.version) = (Some(state), version);
        }
    }

    fn peer_of(&self, key: &Key) -> Option<InstanceId> {
        InstanceId::parse(self.peers_prefix.strip(key)?).ok()
    }

    /// A compare that holds while the stored state is the one in this view.
    pub(super) fn is_current(&self) -> Compare {
        let condition = match self.state {
            Some(_) => Condition::Version(self.version),
            None => Condition::Absent,
        };
        Compare {
            key: self.state_key.clone(),
            condition,
        }
    }

    /// A compare that holds while the record of the member `id` is the one in this view.
    pub(super) fn is_alive(&self, id: &InstanceId) -> Compare {
        let version = self.versions.get(id).copied().unwrap_or_default();
        Compare {
            key: self.peer_key(id),
            condition: Condition::Version(version),
        }
    }
}

fn read<T: DeserializeOwned>(entry: &Entry) -> Option<T> {
    let value = serde_json::from_slice(&entry.value);
    if let Err(error) = &value {
        tracing::warn!(key = %entry.key, %error, "an entry of the cluster is not readable");
    }
    value.ok()
}
