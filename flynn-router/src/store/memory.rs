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
#[derive(Debug, Clone)]
pub struct MemoryRouteStore {
    // The channel is the store: its value is behind a lock, and every change of it is an event.
    routes: Arc<watch::Sender<Routes>>,
}

impl Default for MemoryRouteStore {
    fn default() -> Self {
        let routes = Arc::new(watch::Sender::new(Routes::default()));
        Self { routes }
    }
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
    /// By id: creation, last write, route.
    by_id: BTreeMap<RouteId, (Revision, Revision, Route)>,
    /// The private keys of the routes' certificates.
    keys: BTreeMap<RouteId, PrivateKey>,
    revision: Revision,
}

impl Routes {
    fn get(&self, id: &RouteId) -> Option<StoredRoute> {
        let (_, version, route) = self.by_id.get(id)?;
        Some(StoredRoute {
            route: route.clone(),
            version: *version,
        })
    }

    fn in_order(&self) -> Vec<StoredRoute> {
        let mut routes: Vec<_> = self.by_id.values().collect();
        routes.sort_by_key(|(created, ..)| *created);
        let stored = |(_, version, route): &(Revision, Revision, Route)| StoredRoute {
            route: route.clone(),
            version: *version,
        };
        routes.into_iter().map(stored).collect()
    }

    fn put(&mut self, mut route: Route, condition: Condition) -> Result<Revision> {
        let id = route.id;
        self.check(&id, condition)?;
        let others = self.by_id.values().map(|(.., other)| other);
        if let Some(other) = others
            .filter(|other| other.id != id)
            .find(|other| other.rule.collides(&route.rule))
        {
            let route = Box::new(other.clone());
            return Err(Error::Duplicate { route });
        }
        let present = self.by_id.get(&id).map(|(.., route)| route);
        match KeyChange::take(&mut route, present)? {
            KeyChange::Keep => {}
            KeyChange::Put(key) => drop(self.keys.insert(id, key)),
            KeyChange::Delete => drop(self.keys.remove(&id)),
        }
        self.revision.0 += 1;
        let created = self
            .by_id
            .get(&id)
            .map_or(self.revision, |(created, ..)| *created);
        self.by_id.insert(id, (created, self.revision, route));
        Ok(self.revision)
    }

    /// Was there anything to remove?
    fn remove(&mut self, id: &RouteId, condition: Condition) -> Result<bool> {
        self.check(id, condition)?;
        self.keys.remove(id);
        Ok(self.by_id.remove(id).is_some())
    }

    fn check(&self, id: &RouteId, condition: Condition) -> Result<()> {
        let version = self.by_id.get(id).map(|(_, version, _)| *version);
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
