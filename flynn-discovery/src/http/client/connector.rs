//! The connection pool of a client: TCP or TLS, with timeouts and keep-alive probes.

use std::time::Duration;

use axum::body::Body;
use hyper_util::{
    client::legacy::{Client as Pool, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
#[cfg(feature = "tls")]
use rustls::pki_types::ServerName;

/// Every connection of a client is made here.
pub(super) fn pool(connector: Connector) -> Pool<Connector, Body> {
    Pool::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE_TIMEOUT)
        .build(connector)
}

#[cfg(not(feature = "tls"))]
pub(super) type Connector = HttpConnector;
#[cfg(feature = "tls")]
pub(super) type Connector = hyper_rustls::HttpsConnector<HttpConnector>;

#[cfg(not(feature = "tls"))]
pub(super) fn plain(connect_timeout: Duration) -> Connector {
    tcp(connect_timeout)
}

#[cfg(feature = "tls")]
pub(super) fn plain(connect_timeout: Duration) -> Connector {
    let tls = crate::credentials::trusting(rustls::RootCertStore::empty());
    hyper_rustls::HttpsConnector::from((tcp(connect_timeout), tls))
}

/// For a server that shows a certificate for `name` from an authority that this machine trusts.
#[cfg(feature = "tls")]
pub(super) fn public(name: ServerName<'static>, connect_timeout: Duration) -> Connector {
    let mut authorities = rustls::RootCertStore::empty();
    authorities.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let tls = crate::credentials::trusting(authorities);
    https_only(tcp(connect_timeout), tls, name)
}

/// For a server that has `role` in the cell.
#[cfg(feature = "tls")]
pub(super) fn encrypted(
    tls: rustls::ClientConfig,
    role: &'static str,
    connect_timeout: Duration,
) -> Connector {
    let role = ServerName::try_from(role).expect("a role is a name");
    let mut tcp = tcp(connect_timeout);
    tcp.set_keepalive(Some(PROBE_IN_CELL));
    tcp.set_keepalive_interval(Some(PROBE_IN_CELL));
    tcp.set_keepalive_retries(Some(PROBES_IN_CELL));
    https_only(tcp, tls, role)
}

#[cfg(feature = "tls")]
fn https_only(
    mut tcp: HttpConnector,
    tls: rustls::ClientConfig,
    name: ServerName<'static>,
) -> Connector {
    tcp.enforce_http(false);
    hyper_rustls::HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_only()
        .with_server_name_resolver(hyper_rustls::FixedServerNameResolver::new(name))
        .enable_http1()
        .wrap_connector(tcp)
}

fn tcp(connect_timeout: Duration) -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(connect_timeout));
    connector.set_keepalive(Some(PROBE_AFTER));
    connector.set_keepalive_interval(Some(PROBE_EVERY));
    connector.set_keepalive_retries(Some(PROBES));
    connector
}

/// How long connecting may take. The addresses of a name are tried in turn, and each gets an equal part of this time.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The same across the internet. It is enough for a name with ten addresses that are 350 ms away.
pub(super) const CONNECT_TIMEOUT_FROM_AFAR: Duration = Duration::from_secs(4);

/// How long an idle connection is kept; servers keep theirs longer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Probes on a silent connection, so that a host that lost its power is noticed in the middle of a stream.
const PROBE_AFTER: Duration = Duration::from_secs(5);
const PROBE_EVERY: Duration = Duration::from_secs(2);
const PROBES: u32 = 3;

/// Faster probes within a cell: a watcher must notice a dead server by the time that its lease ends.
#[cfg(feature = "tls")]
const PROBE_IN_CELL: Duration = Duration::from_secs(1);
#[cfg(feature = "tls")]
const PROBES_IN_CELL: u32 = 2;
