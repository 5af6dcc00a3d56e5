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
pub(super) fn plain() -> Connector {
    tcp()
}

#[cfg(feature = "tls")]
pub(super) fn plain() -> Connector {
    let tls = crate::credentials::trusting(rustls::RootCertStore::empty());
    hyper_rustls::HttpsConnector::from((tcp(), tls))
}

/// For a server that shows a certificate for `name` from an authority that this machine trusts.
#[cfg(feature = "tls")]
pub(super) fn public(name: ServerName<'static>) -> Connector {
    let mut authorities = rustls::RootCertStore::empty();
    authorities.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    https_only(tcp(), crate::credentials::trusting(authorities), name)
}

/// For a server that has `role` in the cell.
#[cfg(feature = "tls")]
pub(super) fn encrypted(tls: rustls::ClientConfig, role: &'static str) -> Connector {
    let role = ServerName::try_from(role).expect("a role is a name");
    let mut tcp = tcp();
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

fn tcp() -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    connector.set_keepalive(Some(PROBE_AFTER));
    connector.set_keepalive_interval(Some(PROBE_EVERY));
    connector.set_keepalive_retries(Some(PROBES));
    connector
}

/// How long connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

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
