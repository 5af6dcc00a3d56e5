//! The status and metrics of a running router.

use std::{
    collections::HashMap,
    fmt::Write as _,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use flynn_discovery::{InstanceId, ServiceName};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    Stats, Traffic,
    proxy::Proxy,
    route::{Route, RouteId, RouteKind},
    service::Service,
    traffic::{self, Counts},
};

/// A handle that reports the status and metrics of a running router.
#[derive(Debug, Clone)]
pub struct Monitor {
    pub(crate) proxy: Arc<Proxy>,
}

/// A route in use, with its traffic. A route that is split between services has one status for each.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RouteStatus {
    /// Its id.
    pub id: RouteId,
    /// Which traffic it takes.
    pub rule: String,
    /// The service that answers.
    pub service: ServiceName,
    /// The number of the service's instances.
    pub backends: usize,
    /// The number of instances that are not ejected.
    pub backends_up: usize,
    /// The route's HTTP traffic; empty for other kinds of routes.
    pub traffic: Traffic,
}

/// An instance that the router sends traffic to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackendStatus {
    /// Its service.
    pub service: ServiceName,
    /// Its id.
    pub id: InstanceId,
    /// Its address.
    pub addr: SocketAddr,
    /// Its requests and connections in flight.
    pub in_flight: usize,
    /// The end of its ejection, if it refused connections, failed or did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ejected_until: Option<Timestamp>,
    /// It is ejected for errors or silence, not for refusing connections.
    #[serde(default)]
    pub is_failing: bool,
}

impl Monitor {
    /// The counters since the router was built.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.proxy.counters.read()
    }

    /// Does the router know its routes, and for each the endpoints?
    #[must_use]
    pub fn is_ready(&self) -> bool {
        *self.proxy.is_ready.borrow()
    }

    /// Waits until the router knows its routes. Never ends if the router ends before.
    pub async fn ready(&mut self) {
        self.proxy.ready().await;
    }

    /// The routes in use. For a split route, its own service comes first.
    #[must_use]
    pub fn routes(&self) -> Vec<RouteStatus> {
        let now = Instant::now();
        let status = |route: &KnownRoute| {
            let view = route.via.service.view();
            let endpoints = view.endpoints();
            RouteStatus {
                id: route.id,
                rule: route.rule.to_string(),
                service: route.via.service.name().clone(),
                backends: endpoints.len(),
                backends_up: endpoints.iter().filter(|e| !e.is_ejected(now)).count(),
                traffic: route
                    .via
                    .counts
                    .seen()
                    .map(Counts::traffic)
                    .unwrap_or_default(),
            }
        };
        self.proxy.routes.load().iter().map(status).collect()
    }

    /// The instances of the services that routes lead to.
    #[must_use]
    pub fn backends(&self) -> Vec<BackendStatus> {
        let now = Instant::now();
        let routes = self.proxy.routes.load();
        let mut services: Vec<_> = routes.iter().map(|route| &route.via.service).collect();
        services.sort_by_key(|service| service.name());
        services.dedup_by_key(|service| service.name());
        let mut all = Vec::new();
        for service in services {
            all.extend(service.view().endpoints().iter().map(|endpoint| {
                let left = endpoint.health().ejected_for(now);
                BackendStatus {
                    service: service.name().clone(),
                    id: endpoint.id().clone(),
                    addr: endpoint.addr(),
                    in_flight: endpoint.in_flight(),
                    ejected_until: left.map(|left| Timestamp::now() + left),
                    is_failing: left.is_some() && !endpoint.health().refuses(),
                }
            }));
        }
        all
    }

    /// Does a route that [drains](Route::drain_backends) still use this instance, for new requests or for requests in flight? To
    /// stop an instance safely, deregister it and wait until this is `false`.
    #[must_use]
    pub fn uses(&self, service: &ServiceName, id: &InstanceId) -> bool {
        let routes = self.proxy.routes.load();
        let mut routes = routes.iter().filter(|route| route.drains);
        routes.any(|route| route.via.service.name() == service && route.via.service.uses(id))
    }

    /// The metrics in the text format of Prometheus. At most [`MAX_SERIES`](Self::MAX_SERIES) routes have series of their own.
    #[must_use]
    pub fn metrics(&self) -> String {
        let mut out = String::new();
        // Writing to a string cannot fail.
        for (name, help, kind, value) in self.stats().all() {
            let total = if kind == "counter" { "_total" } else { "" };
            let name = format!("flynn_router_{name}{total}");
            let _ = writeln!(
                out,
                "# HELP {name}{help}\n# TYPE {name} {kind}\n{name} {value}"
            );
        }
        let routes = self.proxy.routes.load();
        let listed = routes.iter().filter(|route| route.is_listed());
        let listed = listed.map(|route| {
            let (rule, service) = (&route.rule, route.via.service.name().as_str());
            let labels = format!("id=\"{}\",route={rule:?},service={service:?}", route.id);
            (labels, route.via.counts.own())
        });
        let rest = (
            "id=\"other\",route=\"other\",service=\"other\"".to_owned(),
            &*self.proxy.rest,
        );
        let all: Vec<(String, &Counts)> = listed.chain([rest]).collect();
        let family = |out: &mut String, name: &str, kind: &str, help: &str| {
            let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
        };
        let name = "flynn_router_route_requests_total";
        family(
            &mut out,
            name,
            "counter",
            "Requests of a route by class of status.",
        );
        for (labels, counts) in &all {
            for (class, count) in (1..).zip(&counts.statuses) {
                let _ = writeln!(
                    out,
                    "{name}{{{labels},status=\"{class}xx\"}} {}",
                    count.read()
                );
            }
        }
        let name = "flynn_router_route_response_bytes_total";
        family(&mut out, name, "counter", "Bytes of response bodies.");
        for (labels, counts) in &all {
            let _ = writeln!(out, "{name}{{{labels}}} {}", counts.bytes.read());
        }
        let name = "flynn_router_route_duration_seconds";
        family(
            &mut out,
            name,
            "histogram",
            "From the head of a request to the end of its response.",
        );
        for (labels, counts) in &all {
            let mut sum = 0;
            for (class, count) in counts.durations.iter().enumerate() {
                sum += count.read();
                let end = traffic::upper_end(class);
                let end = end.map_or_else(|| "+Inf".to_owned(), |end| end.to_string());
                let _ = writeln!(out, "{name}_bucket{{{labels},le=\"{end}\"}} {sum}");
            }
            let seconds = Duration::from_micros(counts.micros.read()).as_secs_f64();
            let _ = writeln!(
                out,
                "{name}_sum{{{labels}}} {seconds}\n{name}_count{{{labels}}} {sum}"
            );
        }
        out
    }

    /// How many routes have series of their own in [`metrics`](Self::metrics). The others are summed up as `other`.
    pub const MAX_SERIES: usize = 1000;
}

/// A route that is in use, and one of the services that get its traffic.
#[derive(Debug)]
pub(crate) struct KnownRoute {
    id: RouteId,
    rule: Box<str>,
    drains: bool,
    pub(crate) via: RouteService,
}

/// One service of a route, with the counters of the route's requests to it.
#[derive(Debug, Clone)]
pub(crate) struct RouteService {
    pub(crate) service: Arc<Service>,
    pub(crate) counts: Arc<RouteCounts>,
}

/// The counters of a route's requests to one service.
#[derive(Debug, Default)]
pub(crate) struct RouteCounts {
    /// Allocated on first use: in a large table, most routes never get a request.
    own: OnceLock<Box<Counts>>,
    /// The shared `other` series, if the route has no series of its own.
    rest: Option<Arc<Counts>>,
}

impl RouteCounts {
    pub(crate) fn own(&self) -> &Counts {
        self.own.get_or_init(Box::default)
    }

    /// The counters, if they were allocated.
    pub(crate) fn seen(&self) -> Option<&Counts> {
        self.own.get().map(|counts| &**counts)
    }

    pub(crate) fn add(&self, status: u16, bytes: u64, duration: Duration) {
        self.own().add(status, bytes, duration);
        if let Some(rest) = &self.rest {
            rest.add(status, bytes, duration);
        }
    }
}

impl KnownRoute {
    fn is_listed(&self) -> bool {
        self.id.kind == RouteKind::Http && self.via.counts.rest.is_none()
    }

    fn key(&self) -> (RouteId, &ServiceName) {
        (self.id, self.via.service.name())
    }

    /// One entry for each route and [service](Route::services). Entries that are in `old` keep their counters.
    pub(crate) fn all(
        routes: &[Route],
        old: &[Self],
        rest: &Arc<Counts>,
        service: impl Fn(&ServiceName) -> Arc<Service>,
    ) -> Vec<Self> {
        let old: HashMap<_, _> = old.iter().map(|known| (known.key(), known)).collect();
        let all = || {
            let routes = routes.iter();
            routes.flat_map(|route| route.services().map(move |service| (route, service)))
        };
        let still = all().filter_map(|(route, service)| old.get(&(route.id, service)));
        let mut listed = still.filter(|known| known.is_listed()).count();
        let known = |(route, name): (&Route, &ServiceName)| {
            let counts = match old.get(&(route.id, name)) {
                Some(known) => Arc::clone(&known.via.counts),
                None => {
                    let rest = (listed >= Monitor::MAX_SERIES).then(|| Arc::clone(rest));
                    listed += usize::from(rest.is_none());
                    Arc::new(RouteCounts {
                        own: OnceLock::new(),
                        rest,
                    })
                }
            };
            Self {
                id: route.id,
                rule: route.rule.to_string().into(),
                drains: route.drain_backends,
                via: RouteService {
                    service: service(name),
                    counts,
                },
            }
        };
        all().map(known).collect()
    }
}
