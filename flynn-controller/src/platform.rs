//! What can be done with a platform: the operations behind every route of the API, for programs that embed it.
#![expect(
    clippy::missing_errors_doc,
    reason = "the type names the errors that all operations have"
)]

#[cfg(feature = "http")]
mod alerts;
#[cfg(feature = "http")]
mod app_load;
mod app_share;
mod apps;
mod artifacts;
mod auto_tls;
mod autoscale;
#[cfg(feature = "http")]
mod canaries;
mod crons;
mod deleted;
mod deployments;
mod domains;
#[cfg(feature = "http")]
mod drains;
mod events;
mod formations;
mod jobs;
mod limits;
mod logs;
#[cfg(feature = "http")]
mod metric_history;
#[cfg(feature = "http")]
mod metrics;
#[cfg(feature = "http")]
mod otlp;
mod people;
#[cfg(feature = "http")]
mod providers;
mod quotas;
#[cfg(feature = "http")]
mod receiver_url;
mod releases;
#[cfg(feature = "http")]
mod resources;
mod rights;
mod routes;
mod secrets;
mod tokens;
mod volumes;
mod webhook_login;

use std::{net::IpAddr, sync::Arc, time::Duration};

use flynn_discovery::Backend;
use flynn_router::{Domain, Route};
use flynn_sched::Cluster;

pub(crate) use self::autoscale::Scalers;
pub use self::{
    jobs::PLACEMENT_DEADLINE,
    routes::{ROUTE_PORTS, is_route_port},
    tokens::{INVITATION_LASTS, LOGIN_LASTS},
    volumes::MAX_VOLUMES,
};
pub(crate) use self::{jobs::jobs_of, logs::request_marker};
use crate::{
    Error, Result,
    auth::Caller,
    model::{App, AuditRecord, Place, Role, cut},
    store::Store,
    streams::JobStreams,
};

/// How much longer deleted data is kept than it can be restored: clocks of controllers differ.
const PURGE_MARGIN: Duration = Duration::from_secs(3600);

/// Apps, releases, formations, jobs, deployments and routes as operations, over a store and a cell.
///
/// It changes the desired state and answers questions; a [`Controller`](crate::Controller) makes the cell follow.
/// Clones are handles on the same platform.
///
/// Each operation checks the [`Role`] of its caller. What the caller may not see is [`Error::NotFound`], or left out of a list; what
/// the caller may see and not do is [`Error::Forbidden`]. Every operation may also fail with [`Error::NotFound`] when an object
/// that it names does not exist, with [`Error::Invalid`] for input that is not acceptable, with [`Error::Exists`] when a name is
/// taken, and with [`Error::Store`], [`Error::Routes`] or [`Error::Cluster`] when those cannot be reached.
/// [`Error::Unavailable`] says that a host, a provider or another component does not answer. Nothing can be added to an app that is
/// being deleted, and volumes and the formations of a deployment cannot be changed while it runs: that is [`Error::Conflict`].
#[derive(Debug, Clone)]
pub struct Platform {
    caller: Caller,
    store: Store,
    cluster: Arc<dyn Cluster>,
    streams: Option<Arc<dyn JobStreams>>,
    log_shares: Arc<logs::Shares>,
    #[cfg(feature = "http")]
    routers: Option<crate::http::Routers>,
    #[cfg(feature = "http")]
    credentials: Option<flynn_discovery::Credentials>,
    #[cfg(feature = "http")]
    courier: Option<Arc<dyn crate::alert::Courier>>,
    /// The team, or else the app, of each rotation of a password. A rotation holds a clone of its entry until it ends.
    #[cfg(feature = "http")]
    rotations: Arc<parking_lot::Mutex<Vec<Arc<str>>>>,

    default_route_domain: Option<Arc<str>>,
    auto_tls: Option<Domain>,
}

impl Platform {
    /// The platform whose apps and routes lie in this backend, and whose jobs run in this cell.
    #[must_use]
    pub fn new(backend: Arc<dyn Backend>, cluster: Arc<dyn Cluster>) -> Self {
        Self {
            caller: Caller::platform("platform"),
            store: Store::new(backend),
            cluster,
            streams: None,
            log_shares: Arc::default(),
            #[cfg(feature = "http")]
            routers: None,
            #[cfg(feature = "http")]
            credentials: None,
            #[cfg(feature = "http")]
            courier: None,
            #[cfg(feature = "http")]
            rotations: Arc::default(),

            default_route_domain: None,
            auto_tls: None,
        }
    }

    /// The same platform with the rights of another caller, whom the events then name.
    #[must_use]
    pub fn for_caller(&self, caller: Caller) -> Self {
        Self {
            store: self.store.for_caller(&caller),
            caller,
            ..self.clone()
        }
    }

    /// The same platform for one request: the audit log records its changes as `action` from these addresses.
    #[must_use]
    pub fn audited(&self, action: &str, credential: String, from: Vec<IpAddr>) -> Self {
        let common = AuditRecord {
            action: cut(action).to_owned(),
            credential,
            from,
            ..AuditRecord::default()
        };
        Self {
            store: self.store.audited(common),
            ..self.clone()
        }
    }

    /// With the way to jobs' output; without it there are no logs and no attached jobs, and no volume is made on its host.
    #[must_use]
    pub fn with_streams(mut self, streams: Arc<dyn JobStreams>) -> Self {
        self.streams = Some(streams);
        self
    }

    /// With access to the routers, which report the traffic of apps and canaries that fail.
    #[cfg(feature = "http")]
    #[must_use]
    pub fn with_routers(mut self, routers: crate::http::Routers) -> Self {
        self.routers = Some(routers);
        self
    }

    /// With the credentials for the cell's own [providers](crate::provider) of databases, and for scraping components. Without
    /// them, only external providers are asked, and no metrics are recorded.
    #[cfg(feature = "http")]
    #[must_use]
    pub fn with_credentials(
        mut self,
        credentials: impl Into<flynn_discovery::Credentials>,
    ) -> Self {
        self.credentials = Some(credentials.into());
        self
    }

    /// With a way to send alerts and to push metrics. Without it, problems are only listed, and nothing is pushed.
    #[cfg(feature = "http")]
    #[must_use]
    pub fn with_courier(mut self, courier: Arc<dyn crate::alert::Courier>) -> Self {
        self.courier = Some(courier);
        self
    }

    /// Gives each new app of a user the route `<name>.<domain>`. A new name may then have at most 63 characters.
    #[must_use]
    pub fn with_default_route_domain(mut self, domain: &str) -> Self {
        // It is compared with the domains of routes, which `Domain::parse` has changed in the same way.
        let domain = domain.strip_suffix('.').unwrap_or(domain);
        self.default_route_domain = Some(domain.to_ascii_lowercase().into());
        self
    }

    /// Lets routes ask for certificates, which something else obtains, such as `flynn_router::acme::Acme`. A route's domain must
    /// resolve to the same addresses as `address`.
    #[must_use]
    pub fn with_auto_tls(mut self, address: Domain) -> Self {
        self.auto_tls = Some(address);
        self
    }

    /// The store.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The cell.
    #[must_use]
    pub fn cluster(&self) -> &Arc<dyn Cluster> {
        &self.cluster
    }

    /// All apps, newest first.
    pub async fn apps(&self) -> Result<Vec<App>> {
        let apps = self.store.apps().await?.into_iter();
        Ok(apps.filter_map(|app| self.shown_app(app)).collect())
    }

    /// So many apps in the order of their names, and only those that come after the name `after`.
    pub async fn apps_by_name(&self, count: usize, after: Option<&str>) -> Result<Vec<App>> {
        if self.has(Role::Developer, &Place::CLUSTER) {
            let apps = self.store.apps_by_name(count, after).await?.into_iter();
            return Ok(apps.filter_map(|app| self.shown_app(app)).collect());
        }
        let mut apps = self.apps().await?;
        apps.retain(|app| Some(&*app.name) > after);
        apps.sort_by(|a, b| a.name.cmp(&b.name));
        apps.truncate(count);
        Ok(apps)
    }

    /// The app with this id or name.
    pub async fn app(&self, id_or_name: &str) -> Result<App> {
        self.app_for(Role::Viewer, id_or_name).await
    }

    fn streams(&self) -> Result<&Arc<dyn JobStreams>> {
        self.streams.as_ref().ok_or_else(|| Error::Unavailable {
            why: "this controller has no way to the output of jobs: it was started without one"
                .to_owned(),
        })
    }
}

/// The `parent_ref` of an app's routes.
pub(crate) fn parent_ref(app: &str) -> String {
    format!("controller/apps/{app}")
}

/// The id of a route's app.
pub(crate) fn app_of(route: &Route) -> &str {
    route.parent_ref.rsplit('/').next().unwrap_or_default()
}
