//! Bounds on what a client or a backend can ask of the router.

use std::time::Duration;

use rustix::process::{Resource, getrlimit};

/// Bounds on what a client or a backend can ask of the router. Change what you need of the defaults:
///
/// ```
/// let mut limits = flynn_router::Limits::default();
/// limits.max_connections = 100;
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Limits {
    /// Connections to the HTTP and HTTPS ports at a time; more wait for their turn.
    ///
    /// TCP, UDP and TLS passthrough routes together have a separate bound of half this number, so they cannot lock HTTP out. TLS
    /// passthrough counts for both bounds.
    ///
    /// Of each bound, the routes of one [`parent_ref`](crate::Route::parent_ref) (without one: of one service) get at most half of
    /// what the others leave free, but always 64 HTTP requests. Beyond that share, HTTP requests get 503, TCP clients wait, and
    /// the others are dropped.
    ///
    /// One client address (for IPv6: one /64 network) gets, of each bound, at most a quarter of the connections that other addresses
    /// leave free, as if there were at least 512. Further HTTP/2 streams count as connections. Beyond that share, connections are closed
    /// and streams refused. This does not apply to [trusted proxies](crate::Builder::with_trusted_proxies), but to the clients that they name with the PROXY protocol.
    ///
    /// Idle HTTP/1 connections to backends have a bound of half this number too, but of at least 512. The routes of one
    /// `parent_ref` keep at most half of what the others leave free; further connections are closed after their request.
    ///
    /// Default 16,384, or a third of the files that the process may open, since each client takes a connection to a backend, too.
    pub max_connections: usize,
    /// The longest head of a request or response, in bytes. Default 64 KiB; no more than 100 header lines.
    pub max_head_bytes: usize,
    /// From the first byte of a request's head to its last. Default 30 s.
    pub head_timeout: Duration,
    /// How long a client connection may wait for its next request. Default 5 min. While more than half of `max_connections` are in
    /// use it is 5 s, so that idle clients cannot lock others out.
    pub keep_alive_timeout: Duration,
    /// How long connecting to a backend may take before the next one is tried. Default 750 ms, so that a request is answered within
    /// two seconds even if two backends are unreachable.
    pub connect_timeout: Duration,
    /// From the last byte of a request to the head of its response. Default 10 min.
    pub response_timeout: Duration,
    /// How long nothing may move in either body of an exchange, or on a connection that changed its protocol, such as a WebSocket. Also on
    /// a connection of a TCP or TLS passthrough route, once the backend has closed its side. An exchange whose two bodies
    /// both moved may be silent for up to twice as long. Default 5 min.
    pub idle_timeout: Duration,
    /// How long requests in flight may take when the router stops. Default 30 s.
    pub drain_timeout: Duration,
}

impl Limits {
    /// Longer timeouts are cut to this, a year, so that adding one to the present cannot overflow.
    pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
}

impl Default for Limits {
    fn default() -> Self {
        const MOST: usize = 16 * 1024;
        let files = getrlimit(Resource::Nofile).current;
        let files = files.and_then(|files| usize::try_from(files).ok());
        Self {
            max_connections: files.map_or(MOST, |files| MOST.min(files / 3)).max(1),
            max_head_bytes: 64 * 1024,
            head_timeout: Duration::from_secs(30),
            keep_alive_timeout: Duration::from_secs(300),
            connect_timeout: Duration::from_millis(750),
            response_timeout: Duration::from_secs(600),
            idle_timeout: Duration::from_secs(300),
            drain_timeout: Duration::from_secs(30),
        }
    }
}
