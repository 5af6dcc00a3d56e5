//! Routes in discovery's store.

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use flynn_discovery::{
    Backend,
    backend::{Change, Compare, Condition, Entry, Key, Op, Prefix, Revision, WatchEvent, list_all},
    rewritten,
};
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};

use super::{KeyChange, LOST, RouteStore, StoredRoute, certificate};
use crate::{
    Error, PrivateKey, Result, Route, RouteId, Rule,
    error::discovery_error,
    route::{escape, unescape},
    table::is_same_prefix,
};

/// Routes in discovery's store: a typed view over a [`Backend`].
///
/// A route is the key `router/routes/<type>/<uuid>`. A second key below `router/names/` claims its traffic, so that two routes
/// cannot take the same. The private key of its certificate is below `router/keys/`, which only routers and writers of routes need
/// to read. All three are written in one transaction.
#[derive(Debug, Clone)]
pub struct DiscoveryRouteStore {
    backend: Arc<dyn Backend>,
    routes: Prefix,
    names: Prefix,
    keys: Prefix,
}

impl DiscoveryRouteStore {
    /// How often a change is tried while others change the same routes.
    pub const MAX_ATTEMPTS: usize = 8;

    /// The routes in `backend`.
    #[must_use]
    #[expect(clippy::missing_panics_doc, reason = "the literals are prefixes")]
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        let prefix = |text| Prefix::parse(text).expect("a literal that is a prefix");
        Self {
            backend,
            routes: prefix("router/routes/"),
            names: prefix("router/names/"),
            keys: prefix("router/keys/"),
        }
    }

    fn route_key(&self, id: &RouteId) -> Key {
        self.routes.key(id).expect("a route id fits into a key")
    }

    /// Where the private key of its certificate is.
    fn secret_key(&self, id: &RouteId) -> Key {
        self.keys.key(id).expect("a route id fits into a key")
    }

    fn name(&self, rule: &Rule) -> Result<Key> {
        let key = match rule {
            Rule::Http(rule) => self.names.key(format_args!(
                "http/{}/{}",
                rule.domain,
                escape(rule.path.as_str())
            )),
            Rule::Tcp { port, .. } => self.names.key(format_args!("tcp/{port}")),
            Rule::Udp { port } => self.names.key(format_args!("udp/{port}")),
            Rule::Tls { domain, .. } => self.names.key(format_args!("tls/{domain}")),
        };
        key.map_err(discovery_error("naming a route"))
    }

    /// The names whose holders would collide with `rule`. A name has the path as it was written, and a path has many spellings.
    ///
    /// A transaction can only require that one name is free. So two spellings that are written at the same moment may both be stored.
    async fn colliding_names(&self, rule: &Rule) -> Result<Vec<Key>> {
        let Some(http) = rule.as_http() else {
            return Ok(vec![self.name(rule)?]);
        };
        let domain = self.names.prefix(format!("http/{}/", http.domain));
        let domain = domain.map_err(discovery_error("naming a route"))?;
        let names = list_all(&*self.backend, &domain).await;
        let names = names.map_err(discovery_error("listing the names of routes"))?;
        let is_same = |path: &str| is_same_prefix(&unescape(path), http.path.as_str());
        let names = names.into_iter().map(|entry| entry.key);
        Ok(names
            .filter(|name| domain.strip(name).is_some_and(is_same))
            .collect())
    }

    async fn entry(&self, id: &RouteId) -> Result<Option<Entry>> {
        let entry = self.backend.get(&self.route_key(id)).await;
        entry.map_err(discovery_error("reading a route"))
    }

    /// The route that holds `name`, if it still does.
    async fn holder(&self, name: &Key) -> Result<Option<Route>> {
        let entry = self.backend.get(name).await;
        let Some(entry) = entry.map_err(discovery_error("reading a route's name"))? else {
            return Ok(None);
        };
        let id = std::str::from_utf8(&entry.value).unwrap_or_default();
        Ok(self.get(&RouteId::parse(id)?).await?.map(|it| it.route))
    }

    /// Plans the transaction of [`put`](RouteStore::put), so that the caller can commit it together with other changes. After a
    /// conflict, plan again.
    ///
    /// # Errors
    ///
    /// As [`put`](RouteStore::put).
    #[expect(clippy::missing_panics_doc, reason = "every route is JSON")]
    pub async fn plan(&self, mut route: Route, condition: Condition) -> Result<RouteChange> {
        let id = route.id;
        let (entry, mut change) = self.begin(&id, condition).await?;
        let stored = entry.as_ref().map(decode).transpose()?;
        let present = stored.as_ref().map(|stored| &stored.route);
        let key_change = KeyChange::take(&mut route, present)?;
        let value = serde_json::to_vec(&route).expect("a route is JSON");
        let value = match &entry {
            Some(entry) => rewritten::<Route>(&entry.value, value),
            None => value,
        };
        change.ops.push(Op::put(self.route_key(&id), value));
        match key_change {
            KeyChange::Keep => {}
            KeyChange::Put(secret) => {
                let secret = Op::put(self.secret_key(&id), secret.expose().to_owned());
                change.ops.push(secret);
            }
            KeyChange::Delete => change.ops.push(Op::delete(self.secret_key(&id))),
        }
        let name = self.name(&route.rule)?;
        let old_name = present.map(|old| self.name(&old.rule)).transpose()?;
        if old_name.as_ref() != Some(&name) {
            for other in self.colliding_names(&route.rule).await? {
                if old_name.as_ref() != Some(&other)
                    && let Some(route) = self.holder(&other).await?
                {
                    let route = Box::new(route);
                    return Err(Error::Duplicate { route });
                }
            }
            change.compares.extend(Condition::Absent.on(&name));
            change.ops.push(Op::put(name, id.to_string()));
            change.ops.extend(old_name.map(Op::delete));
        }
        Ok(change)
    }

    /// Plans the transaction of [`remove`](RouteStore::remove), see [`plan`](Self::plan).
    ///
    /// # Errors
    ///
    /// As [`remove`](RouteStore::remove).
    pub async fn plan_removal(&self, id: &RouteId, condition: Condition) -> Result<RouteChange> {
        let (entry, mut change) = self.begin(id, condition).await?;
        let Some(entry) = entry else {
            return Ok(change);
        };
        change.ops.push(Op::delete(self.route_key(id)));
        if let Ok(old) = decode(&entry) {
            change.ops.push(Op::delete(self.name(&old.route.rule)?));
            if certificate(&old.route).is_some() {
                change.ops.push(Op::delete(self.secret_key(id)));
            }
        } else {
            // A damaged record tells neither its name nor whether it has a private key.
            let names = list_all(&*self.backend, &self.names).await;
            let names = names.map_err(discovery_error("listing the names of routes"))?;
            let holder = id.to_string();
            let held = names.into_iter().filter(|name| name.value == holder);
            change.ops.extend(held.map(|name| Op::delete(name.key)));
            change.ops.push(Op::delete(self.secret_key(id)));
        }
        Ok(change)
    }

    /// Reads a route and checks `condition`. Also returns an empty change that requires the route to stay as it was read.
    async fn begin(
        &self,
        id: &RouteId,
        condition: Condition,
    ) -> Result<(Option<Entry>, RouteChange)> {
        let entry = self.entry(id).await?;
        if !condition.holds(entry.as_ref()) {
            return Err(Error::Conflict { id: *id });
        }
        let version = entry.as_ref().map(|entry| entry.version);
        let unchanged = version.map_or(Condition::Absent, Condition::Version);
        let change = RouteChange {
            compares: unchanged.on(&self.route_key(id)).into_iter().collect(),
            ops: Vec::new(),
        };
        Ok((entry, change))
    }

    /// Commits a change. Returns `None` after a conflict: plan it again.
    async fn commit(&self, change: RouteChange) -> Result<Option<Revision>> {
        match self.backend.commit(change.compares, change.ops).await {
            Ok(revision) => Ok(Some(revision)),
            Err(flynn_discovery::Error::Conflict { .. }) => Ok(None),
            Err(error) => Err(discovery_error("writing a route")(error)),
        }
    }
}

/// A change of a route, as a part of a transaction.
#[derive(Debug, Clone)]
pub struct RouteChange {
    /// The conditions of the transaction.
    pub compares: Vec<Compare>,
    /// Its writes.
    pub ops: Vec<Op>,
}

#[async_trait]
impl RouteStore for DiscoveryRouteStore {
    async fn list(&self) -> Result<Vec<StoredRoute>> {
        let entries = list_all(&*self.backend, &self.routes).await;
        let entries = entries.map_err(discovery_error("listing routes"))?;
        Ok(readable(entries.iter()).collect())
    }

    async fn get(&self, id: &RouteId) -> Result<Option<StoredRoute>> {
        self.entry(id).await?.as_ref().map(decode).transpose()
    }

    async fn key(&self, id: &RouteId) -> Result<Option<PrivateKey>> {
        let entry = self.backend.get(&self.secret_key(id)).await;
        let entry = entry.map_err(discovery_error("reading the key of a certificate"))?;
        Ok(entry.map(|entry| PrivateKey::new(String::from_utf8_lossy(&entry.value))))
    }

    async fn put(&self, route: Route, condition: Condition) -> Result<Revision> {
        for _ in 0..Self::MAX_ATTEMPTS {
            let change = self.plan(route.clone(), condition).await?;
            if let Some(revision) = self.commit(change).await? {
                return Ok(revision);
            }
        }
        Err(Error::Conflict { id: route.id })
    }

    async fn remove(&self, id: &RouteId, condition: Condition) -> Result<()> {
        for _ in 0..Self::MAX_ATTEMPTS {
            let change = self.plan_removal(id, condition).await?;
            if change.ops.is_empty() || self.commit(change).await?.is_some() {
                return Ok(());
            }
        }
        Err(Error::Conflict { id: *id })
    }

    fn watch(&self) -> BoxStream<'static, Result<Vec<Route>>> {
        /// The most events that are applied before the routes are decoded again.
        const BATCH: usize = 1024;
        let mut view = BTreeMap::<Key, Entry>::new();
        let batches = self.backend.watch(&self.routes).ready_chunks(BATCH);
        let lists = batches.flat_map(move |events| {
            let (mut has_list, mut error) = (false, None);
            for event in events {
                match event {
                    Ok(event) => {
                        has_list = true;
                        if !view.is_empty() && is_empty_reset(&event) {
                            tracing::error!("{LOST}");
                            // Revisions may begin anew, and a new route must win against a lost one.
                            for lost in view.values_mut() {
                                lost.created = Revision::default();
                            }
                        } else {
                            apply(&mut view, event);
                        }
                    }
                    Err(source) => error = Some(Err(discovery_error("watching routes")(source))),
                }
            }
            let list = has_list.then(|| Ok(readable(view.values()).map(|it| it.route).collect()));
            stream::iter(list.into_iter().chain(error))
        });
        lists.boxed()
    }
}

/// The routes, oldest first. One damaged entry must not hide the others, or take them off the air.
fn readable<'e>(entries: impl Iterator<Item = &'e Entry>) -> impl Iterator<Item = StoredRoute> {
    let mut entries: Vec<_> = entries.collect();
    entries.sort_by_key(|entry| entry.created);
    entries.into_iter().filter_map(|entry| match decode(entry) {
        Ok(stored) => Some(stored),
        Err(error) => {
            tracing::error!(key = %entry.key, %error, "this route is damaged and is left out");
            None
        }
    })
}

fn is_empty_reset(event: &WatchEvent) -> bool {
    matches!(event, WatchEvent::Reset { entries, .. } if entries.is_empty())
}

/// Brings a copy of the watched keys up to date.
pub(crate) fn apply(view: &mut BTreeMap<Key, Entry>, event: WatchEvent) {
    if event.is_reset() {
        view.clear();
    }
    for change in event.into_changes() {
        match change {
            Change::Put(entry) => view.insert(entry.key.clone(), entry),
            change => view.remove(change.key()),
        };
    }
}

fn decode(entry: &Entry) -> Result<StoredRoute> {
    match serde_json::from_slice(&entry.value) {
        Ok(route) => Ok(StoredRoute {
            route,
            version: entry.version,
        }),
        Err(why) => Err(Error::Invalid {
            what: format!("the route stored at {}", entry.key),
            why: why.to_string(),
        }),
    }
}
