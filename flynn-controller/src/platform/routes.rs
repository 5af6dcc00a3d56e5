//! Routes of apps.

use std::{collections::BTreeMap, ops::RangeInclusive};

use flynn_discovery::backend::Condition;
use flynn_router::{
    Certificate, Domain, HttpPolicy, PathPrefix, PrivateKey, RateLimit, Route, RouteId,
    RouteStore as _, Rule, Split, StoredRoute,
};

use super::{
    Platform, app_of,
    domains::{check_domain_owner, check_tls},
    parent_ref,
};
use crate::{
    Error, Result,
    model::{App, NewCertificate, NewRoute, Place, Role, Time},
};

/// The ports that TCP and UDP routes without one are given. A new route with another port needs a developer of the cluster.
pub const ROUTE_PORTS: RangeInclusive<u16> = 3000..=3500;

/// The most PEM text of a certificate, its chain and its key. A router keeps a copy of the chain for each handshake.
const MAX_CERTIFICATE_BYTES: usize = 32 << 10;

/// The most services in a route's split. Every router follows each of them.
const MAX_SHARES: usize = 10;

/// Whether a TCP or UDP route may have this port.
///
/// The others belong to the platform: 22 to the servers' own SSH, 53 to its name servers, 80 and 443 to the routers' HTTP, 1024 to 1999 to hosts, and those from 10000 to the
/// jobs and to outgoing connections. A router would take them from a host whose daemon restarts.
#[must_use]
pub fn is_route_port(port: u16) -> bool {
    matches!(port, 1..=1023 | 2000..=9999) && !matches!(port, 22 | 53 | 80 | 443)
}

impl Platform {
    /// All routes, newest first.
    pub async fn all_routes(&self) -> Result<Vec<Route>> {
        let (mut routes, roles) = (self.routes_unfiltered().await?, self.roles().await?);
        routes.retain(|route| roles.of(app_of(route)).is_some());
        Ok(routes)
    }

    /// All routes, newest first, whatever the caller may see.
    pub(crate) async fn routes_unfiltered(&self) -> Result<Vec<Route>> {
        let stored = self.store.routes().list().await?.into_iter().rev();
        let mut routes: Vec<_> = stored.map(|it| it.route.without_password()).collect();
        // Restored routes are stored in another order than they were created in.
        routes.sort_by_key(|route| std::cmp::Reverse(route.created_at));
        Ok(routes)
    }

    /// The routes of an app, newest first.
    pub async fn routes(&self, app: &str) -> Result<Vec<Route>> {
        let parent = parent_ref(&self.app(app).await?.id);
        let mut routes = self.routes_unfiltered().await?;
        routes.retain(|route| route.parent_ref == parent);
        Ok(routes)
    }

    /// One route of an app.
    pub async fn route(&self, app: &str, id: &RouteId) -> Result<Route> {
        let stored = self.stored_route(app, id).await?;
        Ok(stored.route.without_password())
    }

    async fn stored_route(&self, app: &str, id: &RouteId) -> Result<StoredRoute> {
        let parent = parent_ref(&self.app(app).await?.id);
        let stored = self.store.routes().get(id).await?;
        stored
            .filter(|stored| stored.route.parent_ref == parent)
            .ok_or_else(|| Error::missing(format_args!("route {id}")))
    }

    /// Creates a route of an app; a TCP or UDP route without a port is given the first free one of [`ROUTE_PORTS`].
    ///
    /// # Errors
    ///
    /// [`Error::DuplicateRoute`] when the traffic is taken, [`Error::Exists`] when the id is; [`Error::Invalid`] says what is
    /// wrong with it, such as a service or a domain that belongs to another app.
    pub async fn create_route(&self, app: &str, new: NewRoute) -> Result<Route> {
        let app = self.app_for(Role::Developer, app).await?;
        if !matches!(&*new.kind, "tcp" | "udp") || new.port != 0 {
            return self.create_exact_route(&app, &new).await;
        }
        for port in ROUTE_PORTS {
            let candidate = NewRoute {
                port: port.into(),
                ..new.clone()
            };
            match self.create_exact_route(&app, &candidate).await {
                Err(Error::DuplicateRoute { .. } | Error::Conflict { .. }) => {}
                other => return other,
            }
        }
        Err(Error::Conflict {
            why: format!(
                "all ports from {} to {} are taken; remove such a route first",
                ROUTE_PORTS.start(),
                ROUTE_PORTS.end()
            ),
        })
    }

    async fn create_exact_route(&self, app: &App, new: &NewRoute) -> Result<Route> {
        let create = async {
            let route = self.new_route(app, new).await?;
            // The store would report a race, and clients would try again.
            if !new.id.is_empty() && self.store.routes().get(&route.id).await?.is_some() {
                let what = format!("a route with the id {}", route.id);
                return Err(Error::Exists { what });
            }
            self.write_route(&app.id, route, Condition::Absent).await
        };
        match create.await {
            Err(Error::DuplicateRoute { route })
                if self.roles().await?.of(app_of(&route)).is_none() =>
            {
                let why = format!(
                    "another app has the route {}: choose another one",
                    route.rule
                );
                Err(Error::Conflict { why })
            }
            written => written,
        }
    }

    /// A route that can be created, unless its traffic is taken.
    pub(super) async fn new_route(&self, app: &App, new: &NewRoute) -> Result<Route> {
        let mut route = parse(new)?;
        if let Rule::Tcp { port, .. } | Rule::Udp { port } = route.rule {
            self.check_port(port).await?;
            // Another program of the servers, such as etcd, may use the port. A router would take it when that program restarts.
            if !ROUTE_PORTS.contains(&port) {
                let (first, last) = ROUTE_PORTS.into_inner();
                let what = format!("port {port} is not one from {first} to {last}");
                self.require_for(&what, Role::Developer, &Place::CLUSTER)?;
            }
        }
        route.parent_ref = parent_ref(&app.id);
        let now = Time::now().timestamp();
        route.created_at = Some(now);
        route.updated_at = Some(now);
        let present: Vec<Route> = self.routes_unfiltered().await?;
        check_root(&route, &present)?;
        check_domain_owner(&route, &present)?;
        check_against_others(&route, &present)?;
        check_number(app, &present)?;
        check_lockout(app, &route)?;
        self.check_plain_http(app, &route)?;
        self.check_service_name(app, route.service.as_str()).await?;
        self.check_overlap(app, &route, &present).await?;
        self.check_split(app, &route, None).await?;
        self.prepare_auto_tls(&mut route, None).await?;
        Ok(route)
    }

    /// Refuses a redirect to HTTPS on the domains that the dashboard and the receiver ask their host's router for, by plain HTTP.
    fn check_plain_http(&self, app: &App, route: &Route) -> Result<()> {
        let Some(rule) = route.rule.as_http().filter(|rule| rule.redirect_http) else {
            return Ok(());
        };
        let domain = rule.domain.as_str();
        let is_used = matches!(
            domain.split_once('.'),
            Some(("controller" | "git", rest)) if self.default_route_domain.as_deref() == Some(rest)
        );
        if is_used && app.is_system() {
            return Err(Error::refused(format!(
                "parts of the platform reach {domain} by plain HTTP, and a redirect to HTTPS would break them: use `--redirect-http=no`"
            )));
        }
        Ok(())
    }

    async fn write_route(&self, app: &str, route: Route, condition: Condition) -> Result<Route> {
        self.store.put_route(app, &route, condition).await?;
        Ok(route.without_password())
    }

    /// Refuses a split to a service without an owner, since any app could take that name later. Also refuses splits from or to the
    /// platform's own apps.
    async fn check_split(&self, app: &App, route: &Route, before: Option<&Route>) -> Result<()> {
        let before: Vec<_> = before
            .and_then(split)
            .into_iter()
            .flat_map(Split::iter)
            .collect();
        let shares = split(route).into_iter().flat_map(Split::iter);
        let shares: Vec<_> = shares.collect();
        if shares.len() > MAX_SHARES.max(before.len()) {
            return Err(Error::refused(format!(
                "Invalid route: it may share requests with at most {MAX_SHARES} services"
            )));
        }
        for (service, _) in shares.iter().filter(|share| !before.contains(share)) {
            if app.is_system() {
                return Err(Error::refused(format!(
                    "Invalid route: app {} is part of the platform, and only its own jobs answer its requests",
                    app.name
                )));
            }
            let owner = self.store.owner_of_service(service.as_str()).await?;
            // It would open another team's service to the world.
            let owner = owner.filter(|owner| self.role_for(owner) >= Some(Role::Developer));
            if owner.is_none_or(|owner| owner.is_system()) {
                return Err(Error::refused(format!(
                    "Invalid route: no app of yours has a service {service} to share requests with: name the service of an app, such as APP-web"
                )));
            }
        }
        Ok(())
    }

    /// Refuses to move an app to `team` while a split joins it with an app outside that team: one team would get the other's requests.
    pub(super) async fn check_splits_for_move(&self, app: &App, team: &str) -> Result<()> {
        for route in self.routes_unfiltered().await? {
            for (service, _) in split(&route).into_iter().flat_map(Split::iter) {
                let owner = self.store.owner_of_service(service.as_str()).await?;
                let other = match owner {
                    owner if app_of(&route) == app.id => owner,
                    Some(owner) if owner.id == app.id => self.store.app(app_of(&route)).await?,
                    _ => None,
                };
                if let Some(other) = other
                    && other.id != app.id
                    && other.team.as_deref() != Some(team)
                {
                    let name = &app.name;
                    let why = if app_of(&route) == app.id || self.role_for(&other).is_some() {
                        format!(
                            "the route {} shares requests between {name} and an app outside team {team}: end that first with `flynn route update ROUTE --no-split`",
                            route.rule
                        )
                    } else {
                        format!(
                            "a route of an app that you do not see shares requests with {name}: ask an admin of the cluster to end that first with `flynn route update ROUTE --no-split`"
                        )
                    };
                    return Err(Error::Conflict { why });
                }
            }
        }
        Ok(())
    }

    /// Refuses the ports that hosts and jobs listen on.
    async fn check_port(&self, port: u16) -> Result<()> {
        if !is_route_port(port) {
            return Err(Error::Conflict {
                why: format!(
                    "port {port} belongs to the platform: choose one from 2000 to 9999, or one below 1024 other than 22, 53, 80 and 443"
                ),
            });
        }
        let state = self.cluster.snapshot().await?;
        let is_taken = state.groups().any(|group| {
            group
                .spec
                .ports
                .iter()
                .any(|taken| taken.port == Some(port))
        });
        if is_taken {
            return Err(Error::Conflict {
                why: format!("jobs listen on port {port} already: choose another one"),
            });
        }
        Ok(())
    }

    /// Changes a route; domain, path and port stay.
    pub async fn update_route(&self, app: &str, id: &RouteId, new: &NewRoute) -> Result<Route> {
        match self.try_to_update_route(app, id, new).await {
            // The ACME client may just have written the route's certificate.
            Err(Error::Contended { .. }) => self.try_to_update_route(app, id, new).await,
            other => other,
        }
    }

    async fn try_to_update_route(&self, app: &str, id: &RouteId, new: &NewRoute) -> Result<Route> {
        let mut new = new.clone();
        let app = self.app_for(Role::Developer, app).await?;
        let StoredRoute {
            route: present,
            version,
        } = self.stored_route(&app.id, id).await?;
        if let Rule::Tcp { port, .. } | Rule::Udp { port } = present.rule
            && new.port == 0
        {
            new.port = port.into();
        }
        new.kind = id.kind.to_string();
        new.id = id.uuid.to_string();
        // Clients never get the hash of the password, so they send the route back without it.
        if let Some(auth) = &mut new.policy.basic_auth
            && !auth.has_hash()
            && let Some(rule) = present.rule.as_http()
            && let Some(known) = &rule.policy.basic_auth
            && known.user() == auth.user()
        {
            auth.clone_from(known);
        }
        let mut route = parse(&new)?;
        if !route.rule.collides(&present.rule) {
            return Err(Error::missing(format_args!("route {id} of {}", route.rule)));
        }
        self.check_certificate(&route, &present)?;
        self.prepare_auto_tls(&mut route, Some(&present)).await?;
        route.parent_ref.clone_from(&present.parent_ref);
        route.created_at = present.created_at;
        route.updated_at = Some(Time::now().timestamp());
        let mut others = self.routes_unfiltered().await?;
        others.retain(|other| other.id != route.id);
        check_against_others(&route, &others)?;
        check_lockout(&app, &route)?;
        let has_certificate =
            |it: &Route| it.rule.as_http().is_some_and(|it| it.certificate.is_some());
        if self.is_main(&app, &route) && has_certificate(&present) && !has_certificate(&route) {
            return Err(Error::refused(
                "HTTPS to the controller needs this certificate, so removing it could lock everybody out: replace it with --tls-cert and --tls-key, or with --auto-tls",
            ));
        }
        self.check_plain_http(&app, &route)?;
        self.check_service_name(&app, route.service.as_str())
            .await?;
        self.check_split(&app, &route, Some(&present)).await?;
        self.write_route(&app.id, route, Condition::Version(version))
            .await
    }

    /// Is it the route `controller.<domain>` of the controller?
    fn is_main(&self, app: &App, route: &Route) -> bool {
        let rule = route
            .rule
            .as_http()
            .filter(|it| it.path == PathPrefix::root());
        let rest = rule.and_then(|it| it.domain.as_str().strip_prefix("controller."));
        is_controller(app) && rest.is_some() && rest == self.default_route_domain.as_deref()
    }

    /// Deletes a route. An admin of the cluster can delete a damaged one, through any app.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for the root of a domain that has routes below it, and for the controller's route
    /// `controller.<domain>` or its last HTTP route.
    pub async fn delete_route(&self, app: &str, id: &RouteId) -> Result<()> {
        let app = self.app_for(Role::Developer, app).await?;
        let route = match self.route(&app.id, id).await {
            // The record is damaged, and does not tell whose route it is.
            Err(Error::Invalid { .. }) => {
                self.require_for("the route is damaged", Role::Admin, &Place::CLUSTER)?;
                return Ok(self.store.routes().remove(id, Condition::Any).await?);
            }
            found => found?,
        };
        if let Some(rule) = route
            .rule
            .as_http()
            .filter(|rule| rule.path == PathPrefix::root())
        {
            let routes = self.routes_unfiltered().await?;
            let has_dependents = routes
                .iter()
                .filter(|other| other.id != route.id)
                .filter_map(|other| other.rule.as_http())
                .any(|other| other.domain == rule.domain);
            if has_dependents {
                return Err(Error::refused("Route has dependent routes"));
            }
            let domain = rule.domain.as_str();
            if self.is_main(&app, &route) {
                return Err(Error::refused(format!(
                    "clients and parts of the platform reach the controller at {domain}, so removing that route could lock everybody out: change it with `flynn route update` instead"
                )));
            }
            let is_spare = |other: &Route| {
                other.id != route.id && app_of(other) == app.id && other.rule.as_http().is_some()
            };
            if is_controller(&app) && !routes.iter().any(is_spare) {
                return Err(Error::refused(
                    "removing the controller's last route would lock everybody out: add another one first, and log in through it",
                ));
            }
        }
        self.store.remove_route(&app.id, &route).await
    }

    /// Gives a restored app one of its routes again, unless it has it already. Other apps get no share of the requests: their
    /// services may have changed hands.
    pub(super) async fn restore_route(
        &self,
        app: &App,
        mut route: Route,
        deleted_at: Time,
    ) -> Result<()> {
        let present = self.routes_unfiltered().await?;
        let mut own = present
            .iter()
            .filter(|it| it.parent_ref == route.parent_ref);
        if own.any(|it| it.id == route.id || it.rule == route.rule) {
            return Ok(());
        }
        // Whoever creates a route may choose its id.
        if present.iter().any(|other| other.id == route.id) {
            route.id = RouteId::random(route.id.kind);
        }
        if let Rule::Http(rule) = &mut route.rule {
            rule.policy.split = None;
        }
        if let Rule::Tcp { port, .. } | Rule::Udp { port } = route.rule {
            self.check_port(port).await?;
        }
        check_domain_owner(&route, &present)?;
        check_against_others(&route, &present)?;
        self.check_service_name(app, route.service.as_str()).await?;
        self.check_overlap(app, &route, &present).await?;
        self.check_still_free(app, &route, deleted_at, &present)
            .await?;
        self.store
            .put_route(&app.id, &route, Condition::Absent)
            .await
    }

    /// Removes all routes of an app, whatever depends on them, and its services from the routes of others.
    pub(crate) async fn remove_routes(&self, app: &str) -> Result<()> {
        let parent = parent_ref(app);
        for stored in self.store.routes().list().await? {
            self.remove_from_split(app, stored).await?;
        }
        let mut routes = self.routes_unfiltered().await?;
        routes.retain(|route| route.parent_ref == parent);
        routes.sort_by_key(precedence);
        for route in routes {
            self.store.remove_route(app, &route).await?;
        }
        Ok(())
    }

    /// Removes the app's services from a route's split: their next owner must not get another app's requests.
    async fn remove_from_split(&self, app: &str, stored: StoredRoute) -> Result<()> {
        let mut kept = BTreeMap::new();
        let Some(split) = split(&stored.route) else {
            return Ok(());
        };
        for (service, percent) in split.iter() {
            let owner = self.store.owner_of_service(service.as_str()).await?;
            if owner.is_some_and(|owner| owner.id != app) {
                kept.insert(service.clone(), percent);
            }
        }
        if kept.len() < split.iter().count() {
            let mut route = stored.route;
            if let Rule::Http(rule) = &mut route.rule {
                rule.policy.split = Split::try_from(kept).ok();
            }
            let condition = Condition::Version(stored.version);
            let put = self.store.put_route(app_of(&route), &route, condition);
            // The route's app may be in deletion, too: then write without an event.
            if put.await.is_err() {
                self.store.routes().put(route, condition).await?;
            }
        }
        Ok(())
    }
}

/// Refuses rules that would keep every client from the controller, also the one that removes them.
fn check_lockout(app: &App, route: &Route) -> Result<()> {
    let Some(rule) = route.rule.as_http().filter(|_| is_controller(app)) else {
        return Ok(());
    };
    let policy = &rule.policy;
    let is_tight = |it: RateLimit| it.interval().as_millis() > 100 || it.burst() < 10;
    let what = if route.service.as_str() != app.name {
        "another service"
    } else if policy.is_closed() || policy.redirect_to.is_some() {
        "maintenance, a password or a redirect"
    } else if policy.rate_limit.is_some_and(is_tight) {
        "a rate limit below 10/s or 10 at once"
    } else if policy.timeout_ms.is_some_and(|ms| ms.get() < 10_000) {
        "a timeout below 10 s"
    } else if policy.max_body_bytes.is_some_and(|bytes| bytes < (1 << 20)) {
        "a body limit below 1 MiB"
    } else {
        return Ok(());
    };
    Err(Error::refused(format!(
        "{what} on the controller's route could lock everybody out: set that only on the routes of your apps"
    )))
}

fn is_controller(app: &App) -> bool {
    app.is_system() && app.name == "controller"
}

/// Refuses an app of a user another route when it has as many as it may. Each router has all of them in memory.
fn check_number(app: &App, routes: &[Route]) -> Result<()> {
    let parent = parent_ref(&app.id);
    let own = routes.iter().filter(|route| route.parent_ref == parent);
    let (name, own) = (&app.name, own.count() as u64);
    if app.is_system() || own < app.share().routes {
        return Ok(());
    }
    Err(Error::refused(format!(
        "app {name} has {own} routes, and may have no more; remove one, or have an operator of the cluster raise the limit with `flynn -a {name} share --routes {}`",
        own.saturating_mul(2).max(1)
    )))
}

/// Of two routes that match a request, the greater one gets it. An app's routes go from the least and come back from the
/// greatest, so that an open route never gets the requests of one with a password.
pub(super) fn precedence(route: &Route) -> (usize, usize) {
    route
        .rule
        .as_http()
        .map_or((usize::MAX, usize::MAX), |rule| {
            let domain = rule.domain.wildcard().map_or(usize::MAX, str::len);
            (domain, rule.path.as_str().len())
        })
}

/// The services that a route shares its requests with.
fn split(route: &Route) -> Option<&Split> {
    route.rule.as_http()?.policy.split.as_ref()
}

fn parse(new: &NewRoute) -> Result<Route> {
    check_size(&new.policy)?;
    let mut new = new.clone();
    let auth = new.policy.basic_auth.as_ref();
    if auth.is_some_and(|auth| !auth.has_hash()) {
        return Err(Error::refused(
            "Invalid route: the hash of the password is missing: `flynn route update ROUTE --basic-auth USER` asks for the password and sends it",
        ));
    }
    if new.service.is_empty() {
        return Err(Error::invalid(
            "service",
            "must name the service that answers",
        ));
    }
    let uploaded = new.take_certificate();
    let is_large = |it: &NewCertificate| it.cert.len() + it.key.0.len() > MAX_CERTIFICATE_BYTES;
    if uploaded.as_ref().is_some_and(is_large) {
        return Err(Error::refused(format!(
            "Invalid route: a certificate may have {} KiB with its chain and key: upload only the certificates between it and its root",
            MAX_CERTIFICATE_BYTES >> 10
        )));
    }
    // Without its key it is the present certificate, sent back with other changes. That one may have ended.
    let is_new = uploaded.as_ref().is_some_and(|it| !it.key.0.is_empty());
    let certificate = match uploaded {
        Some(NewCertificate { cert, .. }) if !is_new => Certificate::without_key(&cert),
        Some(NewCertificate { cert, key }) => Certificate::new(&cert, PrivateKey::new(key.0)),
        None => return deserialize(&new),
    };
    let certificate = certificate?;
    if let Ok(domain) = Domain::parse(&*new.domain)
        && !certificate.is_for(&domain)
    {
        return Err(Error::refused(format!(
            "Invalid route: the certificate is for other names than {domain}: upload one for it"
        )));
    }
    if let Some((_, end)) = certificate
        .validity()
        .filter(|(_, end)| is_new && *end < Time::now().timestamp())
    {
        return Err(Error::refused(format!(
            "Invalid route: the certificate has ended, at {end}: upload one that is valid"
        )));
    }
    match new.kind.as_str() {
        "http" => Ok(deserialize(&new)?.with_certificate(certificate)),
        _ => Err(Error::refused(
            "Invalid route: only HTTP routes have certificates",
        )),
    }
}

/// Every router keeps the rules of all routes in its memory.
fn check_size(policy: &HttpPolicy) -> Result<()> {
    const MAX_BYTES: usize = 4096;
    let most = HttpPolicy::MAX_MAINTENANCE_BYTES;
    if policy
        .maintenance
        .as_ref()
        .is_some_and(|it| it.len() > most)
    {
        return Err(Error::invalid(
            "maintenance",
            format!("may have {most} bytes"),
        ));
    }
    if serde_json::to_vec(policy).is_ok_and(|json| json.len() > MAX_BYTES) {
        return Err(Error::refused(format!(
            "Invalid route: its rules may have {MAX_BYTES} bytes: shorten them"
        )));
    }
    Ok(())
}

fn deserialize(new: &NewRoute) -> Result<Route> {
    let value = serde_json::to_value(new).expect("the model is JSON");
    serde_json::from_value(value).map_err(|error| Error::refused(format!("Invalid route: {error}")))
}

/// Refuses a route for a path of a domain that has no route itself.
fn check_root(route: &Route, present: &[Route]) -> Result<()> {
    let Some(rule) = route.rule.as_http() else {
        return Ok(());
    };
    let mut rules = present
        .iter()
        .filter_map(|it| it.rule.as_http())
        .chain([rule]);
    if rules.any(|it| it.domain == rule.domain && it.path == PathPrefix::root()) {
        return Ok(());
    }
    Err(Error::refused(format!(
        "Invalid route: a route for a path of {0} needs one for {0} itself first",
        rule.domain
    )))
}

fn check_against_others(route: &Route, present: &[Route]) -> Result<()> {
    check_tls(route, present)?;
    let Some(rule) = route.rule.as_http() else {
        return Ok(());
    };
    if rule.path != PathPrefix::root() && rule.certificate.is_some() {
        return Err(Error::refused(format!(
            "Invalid route: the certificate is shown before a path is known: give it to the route for {}",
            rule.domain
        )));
    }
    let differs = present.iter().any(|other| {
        other.rule.as_http().is_some()
            && other.service == route.service
            && other.drain_backends != route.drain_backends
    });
    if differs {
        return Err(Error::refused(format!(
            "Invalid route: drain_backends must be as in the other routes of service {}: {} --no-drain-backends",
            route.service,
            if route.drain_backends {
                "add"
            } else {
                "leave out"
            }
        )));
    }
    Ok(())
}
