//! The data path: serving connections, and the state that they share.
//!
//! ```text
//! client ── head ── parse ── route ── choose ── connect or reuse ──▶ backend     head.rs, table.rs, service.rs, pool.rs
//!    │                         ▲          │                             │
//!    │                         └─ again ──┴── failed before an answer ◀─┤        retry.rs
//!    ├── body ─────────────────────────────────────────────────────────▶│        body.rs
//!    │◀───────────────────────── head, body ────────────────────────────┤        forward.rs
//!    └── next request                            back to the pool ◀─────┘
//! ```
//!
//! One task carries a request from the client to the backend and the answer back. Only an HTTP/2 backend has a task of its own.

mod answer;
mod connect;
mod downstream;
mod exchange;
pub(crate) mod http;
mod http1;
pub(crate) mod http2;
mod origin;
mod permits;
mod preamble;
mod splice;
pub(crate) mod tcp;
pub(crate) mod udp;
mod upgrade;
mod upstream;

use std::{sync::Arc, time::Duration};

use arc_swap::{ArcSwap, ArcSwapOption};
use tokio::sync::{Semaphore, watch};

pub(crate) use self::permits::{FairPermit, FairPermits, OpenRequests};
use crate::{
    Network,
    access_log::AccessLog,
    challenges::Challenges,
    drain::Drain,
    filter::RouteFilters,
    limits::Limits,
    monitor::{KnownRoute, RouteService},
    pool::MAX_IDLE,
    service::Service,
    stats::Counters,
    table::RouteTable,
    traffic::Counts,
};

/// What all connections share.
#[derive(Debug)]
pub(crate) struct Proxy {
    pub(crate) table: ArcSwap<RouteTable<Arc<HttpTarget>>>,
    /// True once the first routes are in use. Until then, an unknown host gets 503, not 404.
    pub(crate) is_ready: watch::Sender<bool>,
    pub(crate) limits: Limits,
    pub(crate) counters: Arc<Counters>,
    /// All routes, for the [`Monitor`](crate::Monitor).
    pub(crate) routes: ArcSwap<Vec<KnownRoute>>,
    /// The counters of the routes that have no series of their own in the metrics.
    pub(crate) rest: Arc<Counts>,
    pub(crate) log: Option<AccessLog>,
    pub(crate) drain: Arc<Drain>,
    /// One permit for each connection to an HTTP or HTTPS port, and each HTTP/2 stream beyond the first of its connection.
    pub(crate) permits: Arc<Semaphore>,
    /// The same connections and streams, by the client's address, so that one client cannot take all. Those of trusted proxies do not count.
    pub(crate) client_permits: Arc<FairPermits>,
    /// One permit for each connection or session of a TCP, UDP or TLS passthrough route. These may last for ever, so they have
    /// a bound of their own and cannot lock HTTP out.
    pub(crate) raw_permits: Arc<FairPermits>,
    /// The UDP sessions among those. They cost a client no more than a forged datagram, so they leave a quarter to connections.
    pub(crate) udp_permits: Arc<FairPermits>,
    /// The connections among `raw_permits`, by the client's address, as in `client_permits`.
    pub(crate) raw_client_permits: Arc<FairPermits>,
    /// One permit for each idle HTTP/1 connection to a backend, so that these cannot use up the router's files.
    pub(crate) idle_permits: Arc<FairPermits>,
    pub(crate) challenges: Arc<Challenges>,
    /// The networks of proxies whose `X-Forwarded-*` headers are believed.
    pub(crate) trusted: Vec<Network>,
    /// Trusted proxies begin each connection with a PROXY protocol header.
    pub(crate) has_proxy_protocol: bool,
    /// The TLS passthrough routes, if there are any.
    pub(crate) tls: ArcSwapOption<RouteTable<RawTarget>>,
}

impl Proxy {
    pub(crate) fn new(
        limits: Limits,
        challenges: Arc<Challenges>,
        trusted: Vec<Network>,
        has_proxy_protocol: bool,
        log: Option<AccessLog>,
    ) -> Self {
        let raw = limits.max_connections.div_ceil(2);
        Self {
            permits: Arc::new(Semaphore::new(limits.max_connections)),
            client_permits: Arc::new(FairPermits::for_addresses(limits.max_connections)),
            raw_permits: Arc::new(FairPermits::new(raw)),
            udp_permits: Arc::new(FairPermits::new(raw - raw / 4)),
            raw_client_permits: Arc::new(FairPermits::for_addresses(raw)),
            idle_permits: Arc::new(FairPermits::new(raw.max(2 * MAX_IDLE))),
            table: ArcSwap::default(),
            is_ready: watch::Sender::new(false),
            limits,
            counters: Arc::default(),
            routes: ArcSwap::default(),
            rest: Arc::default(),
            log,
            drain: Arc::default(),
            challenges,
            trusted,
            has_proxy_protocol,
            tls: ArcSwapOption::empty(),
        }
    }

    /// How long a connection may wait for its next request.
    pub(crate) fn keep_alive(&self) -> Duration {
        const CROWDED: Duration = Duration::from_secs(5);
        let is_crowded = self.permits.available_permits() < self.limits.max_connections / 2;
        match is_crowded {
            true => CROWDED.min(self.limits.keep_alive_timeout),
            false => self.limits.keep_alive_timeout,
        }
    }

    /// Waits until the first routes are in use.
    pub(crate) async fn ready(&self) {
        // This cannot fail: `self` holds the sender.
        let _ = self.is_ready.subscribe().wait_for(|ready| *ready).await;
    }
}

/// Where an HTTP route leads.
#[derive(Debug)]
pub(crate) struct HttpTarget {
    /// Has the route a password, a rate limit or a body limit, or is it in maintenance?
    pub(crate) is_guarded: bool,
    pub(crate) own: RouteService,
    /// The `parent_ref` of the route, for the access log.
    pub(crate) parent: String,
    /// Whose share of the idle connections it uses, as in [`RawTarget`].
    pub(crate) owner: Arc<str>,
    /// Shared by all HTTP routes of its owner.
    pub(crate) open_requests: Arc<OpenRequests>,
    pub(crate) leader: bool,
    /// On a sticky route, the cookie prefix of each of its services.
    pub(crate) sticky: Option<Vec<String>>,
    pub(crate) disable_keep_alives: bool,
    pub(crate) hsts: bool,
    /// `None` if the route has no filters.
    pub(crate) filters: Option<Arc<RouteFilters>>,
    /// Empty unless the route is split between services.
    pub(crate) shares: Vec<Share>,
    pub(crate) max_body: u64,
    pub(crate) response_timeout: Duration,
}

/// One service's share of a split route.
#[derive(Debug)]
pub(crate) struct Share {
    pub(crate) via: RouteService,
    pub(crate) percent: u8,
    /// The prefix of this service's sticky cookies.
    pub(crate) cookie: String,
}

impl HttpTarget {
    /// Chooses the service: by the sticky cookie, or else at random by the shares. A service without endpoints leaves its share to
    /// the route's own service.
    pub(crate) fn choose(&self, cookie: Option<&str>) -> &RouteService {
        if self.shares.is_empty() {
            return &self.own;
        }
        let of_cookie = cookie.and_then(|cookie| {
            let mut shares = self.shares.iter();
            shares.find(|share| cookie.starts_with(&share.cookie))
        });
        let by_share = || {
            let mut left = rand::random_range(0..100_u8);
            self.shares.iter().find(|share| {
                let is_it = left < share.percent;
                left = left.saturating_sub(share.percent);
                is_it
            })
        };
        let via = of_cookie.or_else(by_share).map(|share| &share.via);
        via.filter(|via| !via.service.view().is_empty())
            .unwrap_or(&self.own)
    }
}

/// Where a TCP, UDP or TLS passthrough route leads.
#[derive(Debug, Clone)]
pub(crate) struct RawTarget {
    /// Whose share of the permits its connections use: the `parent_ref` of the route, or else the name of its service.
    pub(crate) owner: Arc<str>,
    pub(crate) service: Arc<Service>,
    pub(crate) leader: bool,
    /// The backend gets a PROXY protocol header.
    pub(crate) proxy_protocol: bool,
}
