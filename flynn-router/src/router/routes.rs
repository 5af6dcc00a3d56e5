//! Following the routes: each new list becomes a table, the services it names, and the ports it needs.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use flynn_discovery::{Backoff, ServiceName};
use futures::{StreamExt as _, future::join_all, stream};
use rustls::sign::CertifiedKey;
use tokio::time::{Instant, sleep, timeout};

use super::{
    Builder,
    ports::{PortId, Ports},
};
use crate::{
    Certificate, HttpRule, PathPrefix, Route, RouteId, Rule,
    filter::RouteFilters,
    monitor::KnownRoute,
    proxy::{HttpTarget, OpenRequests, Proxy, RawTarget, Share},
    service::{Service, ServiceContext},
    store::LOST,
    table::RouteTable,
};

/// Keeps the router's table, services and ports up to date.
pub(super) struct Follower {
    parts: Builder,
    proxy: Arc<Proxy>,
    services: HashMap<ServiceName, Arc<Service>>,
    ports: Option<Ports>,
    certified: HashMap<RouteId, Certified>,
    /// Kept across updates, so that a change of one route does not reset the rate limits of others.
    filters: HashMap<RouteId, Arc<RouteFilters>>,
    /// By [`owner`]. Kept while a table or a request uses them, so that a change of routes gives no owner a new share.
    open_requests: HashMap<String, Arc<OpenRequests>>,
}

/// A certificate with its key, as it was read last.
struct Certified {
    certificate: Certificate,
    key: Arc<CertifiedKey>,
}

impl Follower {
    pub(super) fn new(parts: Builder, proxy: Arc<Proxy>, own_ports: BTreeSet<u16>) -> Self {
        let ports = parts
            .tcp
            .map(|addrs| Ports::new(addrs, Arc::clone(&proxy), own_ports));
        Self {
            parts,
            proxy,
            services: HashMap::new(),
            ports,
            certified: HashMap::new(),
            filters: HashMap::new(),
            open_requests: HashMap::new(),
        }
    }

    /// Follows the routes until the drain begins, then waits for the connections of TCP routes to end.
    pub(super) async fn run(mut self) {
        tokio::select! {
            () = self.proxy.drain.listen() => {}
            () = self.follow() => {}
        }
        if let Some(ports) = self.ports {
            ports.drained().await;
        }
    }

    async fn follow(&mut self) {
        /// A port that another process has may be free later.
        const TRY_PORTS_AGAIN: Duration = Duration::from_secs(1);
        /// After building a table, pause for this multiple of the time it took. So constant changes use a tenth of a thread.
        const REST: u32 = 9;
        const MOST_REST: Duration = Duration::from_secs(1);
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        let mut has_routes = false;
        loop {
            let mut lists = self.parts.routes.watch();
            let mut is_first = true;
            loop {
                let Ok(item) = timeout(TRY_PORTS_AGAIN, lists.next()).await else {
                    if let Some(ports) = &mut self.ports {
                        ports.try_again();
                    }
                    continue;
                };
                match item {
                    Some(Ok(routes)) => {
                        if is_first && has_routes && routes.is_empty() {
                            tracing::error!("{LOST}");
                            continue;
                        }
                        (is_first, has_routes) = (false, !routes.is_empty());
                        let has_keys = self.follow_certificates(&routes).await;
                        let spent = self.apply(routes).await;
                        if !has_keys {
                            break;
                        }
                        backoff.reset();
                        sleep((spent * REST).min(MOST_REST)).await;
                    }
                    Some(Err(error)) => {
                        tracing::warn!(
                            error = &error as &dyn std::error::Error,
                            "routes are not known to be current"
                        );
                        break;
                    }
                    None => break,
                }
            }
            backoff.wait().await;
        }
    }

    /// Puts `routes` into use. Returns the time that building the tables took.
    async fn apply(&mut self, routes: Vec<Route>) -> Duration {
        self.follow_services(&routes).await;
        let begin = Instant::now();
        self.follow_filters(&routes);
        self.follow_owners(&routes);
        let named = |name: &ServiceName| Arc::clone(&self.services[name]);
        let old = self.proxy.routes.load();
        let known = KnownRoute::all(&routes, &old, &self.proxy.rest, named);
        let (mut http, mut tls) = (RouteTable::default(), None);
        let (mut ports, count) = (HashMap::new(), routes.len());
        let mut next = &known[..];
        // Consuming the routes one by one keeps the peak memory low.
        for route in routes {
            let services;
            (services, next) = next.split_at(route.services().count());
            let target = |proxy_protocol| RawTarget {
                owner: owner(&route).into(),
                service: named(&route.service),
                leader: route.leader,
                proxy_protocol,
            };
            match &route.rule {
                Rule::Http(rule) => {
                    let target = self.http_target(&route, rule, services);
                    http.insert(&rule.domain, &rule.path, Arc::new(target));
                }
                Rule::Tcp {
                    port,
                    proxy_protocol,
                } => drop(ports.insert(PortId::Tcp(*port), target(*proxy_protocol))),
                Rule::Udp { port } => drop(ports.insert(PortId::Udp(*port), target(false))),
                Rule::Tls {
                    domain,
                    proxy_protocol,
                } => {
                    let tls: &mut RouteTable<RawTarget> = tls.get_or_insert_default();
                    tls.insert(domain, &PathPrefix::root(), target(*proxy_protocol));
                }
            }
        }
        self.proxy.tls.store(tls.map(Arc::new));
        self.proxy.routes.store(Arc::new(known));
        self.proxy.table.store(Arc::new(http));
        tracing::info!(routes = count, "routes are in use");
        match &mut self.ports {
            Some(open) => open.apply(ports),
            None if ports.is_empty() => {}
            None => tracing::warn!(
                routes = ports.len(),
                "TCP and UDP routes are not served by this router"
            ),
        }
        self.proxy.is_ready.send_replace(true);
        begin.elapsed()
    }

    /// Where a route leads; `known` are its services.
    fn http_target(&self, route: &Route, rule: &HttpRule, known: &[KnownRoute]) -> HttpTarget {
        let timeout = rule.policy.timeout_ms;
        let timeout = timeout.map(|ms| Duration::from_millis(ms.get()));
        let prefix = |it: &KnownRoute| self.parts.cookie_key.service(it.via.service.name());
        HttpTarget {
            own: known[0].via.clone(),
            parent: route.parent_ref.clone(),
            owner: owner(route).into(),
            open_requests: Arc::clone(&self.open_requests[owner(route)]),
            leader: route.leader,
            sticky: rule.sticky.then(|| known.iter().map(prefix).collect()),
            disable_keep_alives: rule.disable_keep_alives,
            hsts: rule.hsts,
            is_guarded: rule.policy.is_closed()
                || rule.policy.rate_limit.is_some()
                || rule.policy.max_body_bytes.is_some(),
            filters: self.filters.get(&route.id).cloned(),
            shares: self.shares(route, rule, known),
            max_body: rule.policy.max_body_bytes.unwrap_or(u64::MAX),
            response_timeout: timeout.unwrap_or(self.parts.limits.response_timeout),
        }
    }

    /// What each service of a route gets, if there are several.
    fn shares(&self, route: &Route, rule: &HttpRule, known: &[KnownRoute]) -> Vec<Share> {
        let Some(split) = &rule.policy.split else {
            return Vec::new();
        };
        let rest = split.iter().fold(100, |rest, (_, percent)| rest - percent);
        let all = split.iter().chain([(&route.service, rest)]);
        let share = |(name, percent)| {
            let mut all = known.iter().map(|known| &known.via);
            let via = all.find(|via| via.service.name() == name);
            Share {
                via: via.expect("each service of the route is known").clone(),
                percent,
                cookie: self.parts.cookie_key.service(name),
            }
        };
        all.map(share).collect()
    }

    fn follow_filters(&mut self, routes: &[Route]) {
        let mut known = std::mem::take(&mut self.filters);
        let https = self.parts.https.as_ref().and_then(|https| https.port);
        for route in routes {
            if let Some(rule) = route.rule.as_http() {
                let known = known.remove(&route.id).filter(|known| known.fit(rule));
                let new = || RouteFilters::new(rule, &self.parts.filters, https).map(Arc::new);
                let filters = known.or_else(new);
                self.filters
                    .extend(filters.map(|filters| (route.id, filters)));
            }
        }
    }

    fn follow_owners(&mut self, routes: &[Route]) {
        let known = &mut self.open_requests;
        known.retain(|_, open| Arc::strong_count(open) > 1);
        for route in routes {
            known.entry(owner(route).to_owned()).or_default();
        }
    }

    /// Reads the keys of new certificates. Returns `false` if some could not be read; those routes keep their old certificate.
    async fn follow_certificates(&mut self, routes: &[Route]) -> bool {
        /// How many keys are read at a time.
        const AT_ONCE: usize = 16;
        let Some(https) = &self.parts.https else {
            return true;
        };
        let with_certificate: Vec<(RouteId, &HttpRule, &Certificate)> = routes
            .iter()
            .filter_map(|route| {
                let rule = route.rule.as_http()?;
                Some((route.id, rule, rule.certificate.as_ref()?))
            })
            .collect();
        let mut new = Vec::new();
        for &(id, _, certificate) in &with_certificate {
            let known = self.certified.get(&id).map(|known| &known.certificate);
            if known != Some(certificate) {
                let (store, certificate) = (Arc::clone(&self.parts.routes), certificate.clone());
                new.push(async move { (id, certificate, store.key(&id).await) });
            }
        }
        let read: Vec<_> = stream::iter(new).buffer_unordered(AT_ONCE).collect().await;
        let mut has_all = true;
        for (id, certificate, key) in read {
            let certified = match key {
                Ok(Some(key)) => certificate.certify(&key),
                // The route has changed again, and the next list will show that.
                Ok(None) => continue,
                Err(error) => {
                    has_all = false;
                    Err(error)
                }
            };
            match certified {
                Ok(key) => {
                    let key = Arc::new(key);
                    self.certified.insert(id, Certified { certificate, key });
                }
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(%id, error, "the certificate of this route cannot be used");
                }
            }
        }
        let ids: HashSet<RouteId> = with_certificate.iter().map(|(id, ..)| *id).collect();
        let names = with_certificate.into_iter().filter_map(|(id, rule, _)| {
            let key = Arc::clone(&self.certified.get(&id)?.key);
            Some((&rule.domain, &rule.path, key))
        });
        https.certificates.replace(RouteTable::build(names));
        self.certified.retain(|id, _| ids.contains(id));
        has_all
    }

    /// Starts to follow newly named services, and stops following those that no route names.
    async fn follow_services(&mut self, routes: &[Route]) {
        /// A new route must not be answered with 503 only because its endpoints were not looked up yet.
        const LOOK_UP: Duration = Duration::from_secs(2);
        let context = ServiceContext {
            source: Arc::clone(&self.parts.endpoints),
            balancer: Arc::clone(&self.parts.balancer),
            key: self.parts.cookie_key.clone(),
            zone: self.parts.zone.clone(),
            counters: Arc::clone(&self.proxy.counters),
        };
        let mut new = Vec::new();
        let named: HashSet<&ServiceName> = routes.iter().flat_map(Route::services).collect();
        for &name in &named {
            if !self.services.contains_key(name) {
                let service = Arc::new(Service::start(name.clone(), context.clone()));
                new.push(Arc::clone(&service));
                self.services.insert(name.clone(), service);
            }
        }
        self.services.retain(|name, _| named.contains(name));
        // After the time limit, the routes go into use without waiting for their endpoints.
        let _ = timeout(LOOK_UP, join_all(new.iter().map(|s| s.known()))).await;
    }
}

/// Whose share of the connections a route uses: its `parent_ref`, or else the name of its service.
fn owner(route: &Route) -> &str {
    match route.parent_ref.as_str() {
        "" => route.service.as_str(),
        parent => parent,
    }
}
