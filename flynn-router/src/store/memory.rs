//! Routes in this process.

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use flynn_discovery::backend::{Condition, Revision};
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use tokio::sync::watch;

use super::{KeyChange, RouteStore, StoredRoute};
use crate::{Error, PrivateKey, Result, Route, RouteId};

/// Routes in this process, for tests and for a router with a fixed list.
///
/// Clones share the routes.
#[derive(Debug, Clone, Default)]
pub struct MemoryRouteStore {
    // The channel is the store: its value is behind a lock, and every change of it is an event.
    routes: Arc<watch::Sender<Routes>>,
}

impl MemoryRouteStore {
    /// An empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
}

#[async_trait]
impl RouteStore for MemoryRouteStore {
    async fn list(&self) -> Result<Vec<StoredRoute>> {
        Ok(self.routes.borrow().in_order())
    }

    async fn get(&self, id: &RouteId) -> Result<Option<StoredRoute>> {
        Ok(self.routes.borrow().get(id))
    }

    async fn key(&self, id: &RouteId) -> Result<Option<PrivateKey>> {
        Ok(self.routes.borrow().keys.get(id).cloned())
    }

    async fn put(&self, route: Route, condition: Condition) -> Result<Revision> {
        let mut result = Ok(Revision(0));
        self.routes.send_if_modified(|routes| {
            result = routes.put(route, condition);
            result.is_ok()
        });
        result
    }

    async fn remove(&self, id: &RouteId, condition: Condition) -> Result<()> {
        let mut result = Ok(false);
        self.routes.send_if_modified(|routes| {
            result = routes.remove(id, condition);
            matches!(result, Ok(true))
        });
        result.map(drop)
    }

    fn watch(&self) -> BoxStream<'static, Result<Vec<Route>>> {
        let mut changes = self.routes.subscribe();
        changes.mark_changed();
        let lists = stream::unfold(changes, |mut changes| async move {
            changes.changed().await.ok()?;
            let stored = changes.borrow_and_update().in_order();
            let routes: Vec<Route> = stored.into_iter().map(|stored| stored.route).collect();
            Some((routes, changes))
        });
        lists.map(Ok).boxed()
    }
}

#[derive(Debug, Default)]
struct Routes {
    /// Each route, with the revision that created it.
    by_id: BTreeMap<RouteId, (Revision, StoredRoute)>,
    /// The private keys of the routes' certificates.
    keys: BTreeMap<RouteId, PrivateKey>,
    revision: Revision,
}

impl Routes {
    fn get(&self, id: &RouteId) -> Option<StoredRoute> {
        self.by_id.get(id).map(|(_, stored)| stored.clone())
    }

    fn in_order(&self) -> Vec<StoredRoute> {
        let mut routes: Vec<_> = self.by_id.values().collect();
        routes.sort_by_key(|(created, ..)| *created);
        routes.into_iter().map(|(_, it)| it.clone()).collect()
    }

    fn put(&mut self, mut route: Route, condition: Condition) -> Result<Revision> {
        let id = route.id;
        self.check(&id, condition)?;
        let others = self.by_id.values().map(|(_, other)| &other.route);
        if let Some(other) = others
            .filter(|other| other.id != id)
            .find(|other| other.rule.collides(&route.rule))
        {
            let route = Box::new(other.clone());
            return Err(Error::Duplicate { route });
        }
        let present = self.by_id.get(&id);
        match KeyChange::take(&mut route, present.map(|(_, stored)| &stored.route))? {
            KeyChange::Keep => {}
            KeyChange::Put(key) => drop(self.keys.insert(id, key)),
            KeyChange::Delete => drop(self.keys.remove(&id)),
        }
        self.revision.0 += 1;
        let version = self.revision;
        let created = present.map_or(version, |(created, _)| *created);
        let stored = StoredRoute { route, version };
        self.by_id.insert(id, (created, stored));
        Ok(version)
    }

    /// Was there anything to remove?
    fn remove(&mut self, id: &RouteId, condition: Condition) -> Result<bool> {
        self.check(id, condition)?;
        self.keys.remove(id);
        Ok(self.by_id.remove(id).is_some())
    }

    fn check(&self, id: &RouteId, condition: Condition) -> Result<()> {
        let version = self.by_id.get(id).map(|(_, stored)| stored.version);
        let holds = match condition {
            Condition::Absent => version.is_none(),
            Condition::Present => version.is_some(),
            Condition::Version(expected) => version == Some(expected),
            // `Any`, and whatever is added later.
            _ => true,
        };
        if holds {
            Ok(())
        } else {
            Err(Error::Conflict { id: *id })
        }
    }
}
