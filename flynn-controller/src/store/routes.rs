//! Routes of apps. The router keeps them in the same backend: a route and its event are one change, and an app begins with
//! its route.

use std::sync::Arc;

use flynn_discovery::backend::Condition;
use flynn_router::{DiscoveryRouteStore, Route, RouteStore as _};

use super::{Store, Txn, apps::deletion_key};
use crate::{Error, Result, model::EventKind, store::Deletion};

impl Store {
    /// The routes.
    #[must_use]
    pub fn routes(&self) -> DiscoveryRouteStore {
        DiscoveryRouteStore::new(Arc::clone(&self.backend))
    }

    /// Creates or replaces a route of an app, if `condition` holds of the one that is there. Its service is the app's own from then on.
    pub(crate) async fn put_route(
        &self,
        app: &str,
        route: &Route,
        condition: Condition,
    ) -> Result<()> {
        self.change(app, || async {
            let app = self.existing_app(app).await?.value;
            let mut txn = Txn::default();
            self.expect_alive(&mut txn, &app).await?;
            let service = route.service.as_str();
            if let Some(owner) = self.plan_service_owner(&mut txn, &app, service).await? {
                let name = &app.name;
                let why = format!("must be one of app {name}: {service} belongs to {owner}");
                return Err(Error::invalid("service", why));
            }
            self.plan_route(&mut txn, &app.id, route, condition).await?;
            Ok((txn, ()))
        })
        .await
    }

    /// Removes a route of an app, if it is there. That of an app which is being deleted is noted for the event of the end.
    pub(crate) async fn remove_route(&self, app: &str, route: &Route) -> Result<()> {
        let routes = self.routes();
        let id = route.id.uuid.to_string();
        let removed = serde_json::to_value(route).expect("a route is JSON");
        self.change(app, || async {
            let change = routes.plan_removal(&route.id, Condition::Any).await?;
            if change.ops.is_empty() {
                return Ok((Txn::default(), ()));
            }
            let mut txn = Txn::default();
            txn.route(change)
                .event(EventKind::RouteDeletion, app, &id, route);
            txn.changed("route", route.rule.to_string(), ());
            if let Some(mut deletion) = self.read::<Deletion>(&deletion_key(app)?).await? {
                self.plan_kept_route(&mut txn, app, route).await?;
                // The record must stay small enough to be stored, or the deletion would never end.
                if deletion.json.len() + removed.to_string().len() < MAX_DELETION_BYTES {
                    deletion.value.routes.push(removed.clone());
                }
                txn.unchanged(&deletion)
                    .put(deletion.key.clone(), &deletion.value);
            }
            Ok((txn, ()))
        })
        .await
    }

    /// Adds a route and its event to `txn`.
    pub(super) async fn plan_route(
        &self,
        txn: &mut Txn,
        app: &str,
        route: &Route,
        condition: Condition,
    ) -> Result<()> {
        let change = self.routes().plan(route.clone(), condition).await?;
        txn.route(change);
        let route = route.clone().without_password();
        txn.event(EventKind::Route, app, &route.id.uuid.to_string(), &route);
        match self.routes().get(&route.id).await? {
            Some(before) => {
                let what = format!("route {}", route.rule);
                txn.changed(&what, before.route.without_password(), &route)
            }
            None => txn.changed("route", (), route.rule.to_string()),
        };
        Ok(())
    }
}

/// Routes that would make the record of an app's deletion larger than this are left out of it.
const MAX_DELETION_BYTES: usize = 256 << 10;
