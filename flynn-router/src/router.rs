//! The router: follows routes and services, accepts connections, and drains when it stops.

mod accept;
mod listen;
mod ports;
mod routes;

use std::{collections::BTreeSet, future::pending, io, net::IpAddr, sync::Arc, time::Duration};

use flynn_discovery::Source;
use tokio::{
    net::TcpListener,
    sync::Semaphore,
    task::JoinSet,
    time::{interval, sleep, timeout},
};

pub use self::listen::listen_shared;
use self::routes::Follower;
use crate::{
    Domain, HttpFilter, Limits, Monitor, Network, Result,
    access_log::AccessLog,
    balance::{Balancer, LeastLoaded},
    challenges::Challenges,
    error::invalid,
    proxy::{Proxy, http},
    service::CookieKey,
    store::RouteStore,
    tls::{Acceptor, Certificates},
};

/// Passes requests and connections on to the instances of services.
#[derive(Debug)]
pub struct Router {
    parts: Builder,
    proxy: Arc<Proxy>,
}

/// What a router is built from.
#[derive(Debug)]
pub struct Builder {
    routes: Arc<dyn RouteStore>,
    endpoints: Arc<dyn Source>,
    balancer: Arc<dyn Balancer>,
    limits: Limits,
    tcp: Option<PortAddrs>,
    cookie_key: CookieKey,
    https: Option<Https>,
    http1_hosts: Vec<Domain>,
    filters: Vec<Arc<dyn HttpFilter>>,
    trusted: Vec<Network>,
    has_proxy_protocol: bool,
    challenges: Arc<Challenges>,
    zone: Option<Arc<str>>,
    log: Option<AccessLog>,
    #[cfg(feature = "acme")]
    challenge_store: Option<Arc<dyn flynn_discovery::Backend>>,
}

/// Where HTTPS is served.
#[derive(Debug)]
struct Https {
    listeners: Vec<TcpListener>,
    /// The port in redirects to HTTPS.
    port: Option<u16>,
    certificates: Arc<Certificates>,
}

/// Where TCP and UDP routes are served.
#[derive(Debug, Clone, Copy)]
struct PortAddrs {
    ip: IpAddr,
    may_bind: fn(u16) -> bool,
}

impl Router {
    /// Starts to build a router from its routes and its source of endpoints.
    pub fn builder(routes: Arc<dyn RouteStore>, endpoints: Arc<dyn Source>) -> Builder {
        Builder {
            routes,
            endpoints,
            balancer: Arc::new(LeastLoaded),
            limits: Limits::default(),
            tcp: None,
            cookie_key: CookieKey::new([0; 32]),
            https: None,
            http1_hosts: Vec::new(),
            filters: Vec::new(),
            trusted: Vec::new(),
            has_proxy_protocol: false,
            challenges: Arc::default(),
            zone: None,
            log: None,
            #[cfg(feature = "acme")]
            challenge_store: None,
        }
    }

    /// A handle for the router's status and metrics.
    #[must_use]
    pub fn monitor(&self) -> Monitor {
        Monitor {
            proxy: Arc::clone(&self.proxy),
        }
    }

    /// Serves HTTP on `listeners`, and TCP routes on their ports, until `shutdown` is ready.
    ///
    /// Then it serves the listeners' backlog, closes idle connections, and gives requests in flight [`Limits::drain_timeout`] to
    /// end. Several routers may serve one port, see [`listen_shared`]. While discovery cannot be reached, the last known routes and
    /// endpoints stay in use. Clients that connect before the first routes are known wait for up to five seconds.
    pub async fn run(
        self,
        listeners: Vec<TcpListener>,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) {
        let Self { mut parts, proxy } = self;
        let mut listeners: Vec<_> = listeners.into_iter().map(|plain| (plain, None)).collect();
        if let Some(https) = &mut parts.https {
            let certificates = Arc::clone(&https.certificates);
            let tls = Arc::new(Acceptor::new(certificates, parts.http1_hosts.clone()));
            let with_tls = |listener| (listener, Some(Arc::clone(&tls)));
            listeners.extend(https.listeners.drain(..).map(with_tls));
        }
        // If that fails, so will accepting.
        let addrs = listeners.iter().filter_map(|(l, _)| l.local_addr().ok());
        let own_ports: BTreeSet<u16> = addrs.map(|addr| addr.port()).collect();
        let mut acceptors = JoinSet::new();
        for (listener, tls) in listeners {
            let proxy = Arc::clone(&proxy);
            let serve = move |proxy, stream, peer, local| {
                http::serve(proxy, tls.clone(), stream, peer, local)
            };
            acceptors.spawn(async move {
                first_routes(&proxy).await;
                let permits = Arc::clone(&proxy.permits);
                // Nobody closes the semaphore, so the result always holds a permit.
                let acquire = move || Arc::clone(&permits).acquire_owned();
                accept::run(listener, acquire, proxy, pending(), serve).await;
            });
        }
        #[cfg(feature = "acme")]
        if let Some(store) = parts.challenge_store.take() {
            let following = crate::acme::follow_challenges(store, Arc::clone(&proxy.challenges));
            let draining = proxy.drain.listen();
            acceptors.spawn(async move {
                tokio::select! {
                    () = following => {}
                    () = draining => {}
                }
            });
        }
        let follower = Follower::new(parts, Arc::clone(&proxy), own_ports);
        acceptors.spawn(follower.run());
        tokio::select! {
            () = shutdown => {}
            () = sample_traffic(&proxy) => {}
        }
        proxy.drain.begin();
        let all = async { while acceptors.join_next().await.is_some() {} };
        if timeout(proxy.limits.drain_timeout, all).await.is_err() {
            let open = proxy.counters.read().open_connections;
            tracing::warn!(
                open,
                "connections were still in use when the time to drain was over"
            );
        }
        acceptors.shutdown().await;
        if let Some(log) = &proxy.log {
            log.finish().await;
        }
    }
}

impl Builder {
    /// Chooses endpoints by `balancer`. Default: [`LeastLoaded`].
    #[must_use]
    pub fn with_balancer(mut self, balancer: Arc<dyn Balancer>) -> Self {
        self.balancer = balancer;
        self
    }

    /// Replaces the default [`Limits`].
    #[must_use]
    pub fn with_limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// Serves TCP and UDP routes, each on its port of `ip`. Routes whose port `may_bind` refuses are left out, so that other
    /// programs can use those ports. For UDP, name one address: with `0.0.0.0`, answers may leave from another one.
    /// Default: these routes are not served.
    #[must_use]
    pub fn with_tcp_routes(mut self, ip: IpAddr, may_bind: fn(u16) -> bool) -> Self {
        self.tcp = Some(PortAddrs { ip, may_bind });
        self
    }

    /// Serves HTTPS on `listeners`, with the certificates of the routes. A client that names no host, or a host without a
    /// certificate, gets the certificate of `fallback`. Default: only HTTP is served.
    #[must_use]
    pub fn with_https(mut self, listeners: Vec<TcpListener>, fallback: Domain) -> Self {
        let certificates = Certificates::new(fallback, Arc::clone(&self.challenges));
        let first = listeners.first();
        self.https = Some(Https {
            port: first.and_then(|first| Some(first.local_addr().ok()?.port())),
            listeners,
            certificates,
        });
        self
    }

    /// Does not offer HTTP/2 to clients that ask for exactly this host. Default: all clients of HTTPS are offered it.
    #[must_use]
    pub fn without_http2_for(mut self, host: Domain) -> Self {
        self.http1_hosts.push(host);
        self
    }

    /// Prefers instances whose attribute `zone` is this, as long as they keep up. Default: all are equally near.
    #[must_use]
    pub fn with_zone(mut self, zone: &str) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// Writes a line for each HTTP request. If `output` blocks, lines are dropped and requests go on. Default: no access log.
    ///
    /// # Errors
    ///
    /// The thread that writes the log cannot be started.
    pub fn with_access_log(mut self, output: impl io::Write + Send + 'static) -> io::Result<Self> {
        self.log = Some(AccessLog::start(output)?);
        Ok(self)
    }

    /// Answers the challenges that an [`Acme`](crate::acme::Acme) publishes in this store.
    #[cfg(feature = "acme")]
    #[must_use]
    pub fn with_acme(mut self, store: Arc<dyn flynn_discovery::Backend>) -> Self {
        self.challenge_store = Some(store);
        self
    }

    /// Lets `filter` look at the requests of all routes, before the filters that a route asks for, and after those added earlier.
    #[must_use]
    pub fn with_filter(mut self, filter: Arc<dyn HttpFilter>) -> Self {
        self.filters.push(filter);
        self
    }

    /// Trusts the proxies in these networks: their `X-Forwarded-For`, `-Proto` and `-Port` headers count for filters, redirects and
    /// the log. Backends get the client's address, not the proxy's, as the last entry of `X-Forwarded-For`. Default: no proxy is trusted.
    #[must_use]
    pub fn with_trusted_proxies(mut self, networks: Vec<Network>) -> Self {
        self.trusted = networks;
        self
    }

    /// Expects trusted proxies to begin each HTTP and HTTPS connection with a PROXY protocol header. Default: no header.
    #[must_use]
    pub fn with_proxy_protocol(mut self) -> Self {
        self.has_proxy_protocol = true;
        self
    }

    /// Sets the key for sticky cookies. Routers that share clients need the same key.
    ///
    /// Default: a fixed, public key. With that, a client can check guesses of service names and instance ids against its cookie. On
    /// a sticky route with a split, it can also reach each service whose name it guesses, even one whose share is 0 %.
    #[must_use]
    pub fn with_cookie_key(mut self, key: [u8; 32]) -> Self {
        self.cookie_key = CookieKey::new(key);
        self
    }

    /// Checks the settings.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`](crate::Error::Invalid) names the invalid setting.
    pub fn build(mut self) -> Result<Router> {
        let limits = &mut self.limits;
        if limits.max_connections == 0 || limits.max_connections > Semaphore::MAX_PERMITS {
            return Err(invalid("limit max_connections", "it must be at least 1"));
        }
        if limits.max_head_bytes < 1024 {
            return Err(invalid("limit max_head_bytes", "it must be at least 1024"));
        }
        let times = [
            &mut limits.head_timeout,
            &mut limits.keep_alive_timeout,
            &mut limits.connect_timeout,
            &mut limits.response_timeout,
            &mut limits.idle_timeout,
        ];
        for time in times {
            if time.is_zero() {
                return Err(invalid(
                    "limits",
                    "a timeout of zero leaves no time for anything",
                ));
            }
            *time = Limits::MAX_TIMEOUT.min(*time);
        }
        Ok(Router {
            proxy: Arc::new(Proxy::new(
                self.limits.clone(),
                Arc::clone(&self.challenges),
                self.trusted.clone(),
                self.has_proxy_protocol,
                self.log.take(),
            )),
            parts: self,
        })
    }
}

/// Samples the counters of all routes every few seconds, for [`RouteStatus::traffic`](crate::RouteStatus::traffic).
async fn sample_traffic(proxy: &Proxy) {
    const INTERVAL: Duration = Duration::from_secs(5);
    let mut ticks = interval(INTERVAL);
    let mut last = ticks.tick().await;
    loop {
        let now = ticks.tick().await;
        for route in proxy.routes.load().iter() {
            if let Some(counts) = route.via.counts.seen() {
                counts.sample(now - last);
            }
        }
        last = now;
    }
}

/// Waits for the first routes, but not for long. Clients wait in the listener's queue meanwhile, instead of getting 503 from a router
/// that has just started.
async fn first_routes(proxy: &Proxy) {
    const MAX_WAIT: Duration = Duration::from_secs(5);
    tokio::select! {
        () = proxy.ready() => {}
        () = proxy.drain.listen() => {}
        () = sleep(MAX_WAIT) => {}
    }
}
