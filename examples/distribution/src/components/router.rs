//! The router: HTTP and HTTPS on a port each, TCP routes on theirs, all on this host's address. HTTP and HTTPS are open for the
//! platform's own parts too, at the address where jobs of this host are reached.
//!
//! Several routers of a host share these ports, so a connection there says nothing about one router. Each has two ports of its
//! own: one for its health check, and one for its API about routes and backends.

use std::{
    collections::BTreeSet,
    env, io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use anyhow::{Context as _, Result, bail};
use flynn_controller::platform::is_route_port;
use flynn_discovery::{
    cli::program,
    http::{Health, serve, serve_as, status_route},
};
use flynn_router::{DiscoveryRouteStore, Domain, Limits, Network, Router, api, listen_shared};
use rustix::process::{Resource, getrlimit};
use sha2::{Digest as _, Sha256};
use tokio_util::sync::CancellationToken;

use crate::components::job_env::{self, JobEnv};

/// The operator allows more connections by allowing more open files.
fn limits() -> Limits {
    let mut limits = Limits::default();
    let files = getrlimit(Resource::Nofile).current;
    let files = files.and_then(|files| usize::try_from(files).ok());
    limits.max_connections = limits.max_connections.max(files.unwrap_or(0) / 4);
    limits
}

/// The router as a job of the platform.
///
/// # Errors
///
/// When the environment is not that of a job of the platform, or the port is taken.
pub async fn main() -> Result<()> {
    let stop = program::shutdown()?;
    let job = JobEnv::from_env()?;
    let port = job_env::port("HTTP_PORT", 80)?;
    let https_port = job_env::port("HTTPS_PORT", 443)?;
    // Before we listen, so that a router with a wrong setting gets no visitors and replaces no other.
    floating_addr(&env::var(FLOATING_ADDRESS).unwrap_or_default())?;
    let has_proxy_protocol = proxy_protocol(&env::var("PROXY_PROTOCOL").unwrap_or_default())?;
    let trusted = env::var("TRUSTED_PROXIES").unwrap_or_default();
    let trusted = trusted
        .split(',')
        .map(str::trim)
        .filter(|it| !it.is_empty());
    let trusted: Result<Vec<Network>, _> = trusted.map(str::parse).collect();
    let trusted = trusted.context("TRUSTED_PROXIES lists networks")?;
    let domain = job_env::variable("DOMAIN")?;
    // Routes without a certificate are served with the platform's.
    let own_name = Domain::parse(format!("controller.{domain}"))?;
    let addrs = BTreeSet::from([job.host_addr, job.addr]);
    let listen = |port| {
        let listen = |addr: &IpAddr| {
            let addr = SocketAddr::new(*addr, port);
            listen_shared(addr).with_context(|| {
                format!(
                    "the router cannot listen on {addr}: is the port taken, or reserved for root?"
                )
            })
        };
        addrs.iter().map(listen).collect::<Result<Vec<_>>>()
    };
    let listeners = listen(port)?;
    let encrypted = listen(https_port)?;
    let status_listener = job.listen("PORT_1", "router's status").await?;
    let api_listener = job.listen("PORT_3", "router's API").await?;
    let keys = job.keys();
    let _following = job.follow_admissions();
    let routes = Arc::new(DiscoveryRouteStore::new(Arc::clone(&job.backend)));
    let mut builder = Router::builder(routes, Arc::new(job.registry.with_shared_watch()))
        .with_limits(limits())
        .with_trusted_proxies(trusted);
    if has_proxy_protocol {
        builder = builder.with_proxy_protocol();
    }
    // The release of an older cluster has none until the upgrade renews it.
    if let Ok(secret) = env::var("COOKIE_SECRET") {
        builder = builder.with_cookie_key(Sha256::digest(secret).into());
    }
    let mut router = builder
        .with_acme(job.backend)
        .with_tcp_routes(job.host_addr, is_route_port)
        .with_https(encrypted, own_name)
        // Debian 12's git garbles most large pushes in HTTP/2.
        .without_http2_for(Domain::parse(format!("git.{domain}"))?)
        .with_access_log(io::stderr())?;
    if let Ok(zone) = env::var("HOST_ZONE") {
        router = router.with_zone(&zone);
    }
    let router = router.build()?;
    let monitor = router.monitor();
    let api = api::routes(monitor.clone()).guarded(keys);
    let status = status_route(env!("CARGO_PKG_VERSION"), move || {
        let is_ready = monitor.is_ready();
        async move {
            match is_ready {
                true => Health::healthy(),
                false => Health::unhealthy("the routes are not known yet"),
            }
        }
    });
    let stopping = CancellationToken::new();
    let stopped = stopping.clone().cancelled_owned();
    let serving = tokio::spawn(serve(status_listener, status, stopped));
    let (own, stopped) = (job.certificate.into(), stopping.clone().cancelled_owned());
    tokio::spawn(serve_as(api_listener, own, api, stopped));
    tracing::info!(addr = %job.host_addr, port, https_port, "routing");
    router.run(listeners, stop).await;
    stopping.cancel();
    serving.await??;
    Ok(())
}

/// Parses the variable [`FLOATING_ADDRESS`]. An empty one means none.
pub(crate) fn floating_addr(text: &str) -> Result<Option<IpAddr>> {
    let addr = (!text.is_empty()).then(|| text.parse::<IpAddr>());
    addr.transpose().with_context(|| {
        format!("{FLOATING_ADDRESS}={text} is not an address: give one such as 10.0.0.100, without a prefix length or a port")
    })
}

fn proxy_protocol(text: &str) -> Result<bool> {
    match text {
        "true" => Ok(true),
        "" | "false" => Ok(false),
        _ => bail!("PROXY_PROTOCOL={text} is not understood: give true or false"),
    }
}

/// The routers' variable from which the hosts' daemons learn the floating address.
pub(crate) const FLOATING_ADDRESS: &str = "FLOATING_ADDRESS";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_that_is_not_understood_is_refused() {
        assert_eq!(floating_addr("").unwrap(), None);
        assert!(floating_addr("10.0.0.100").unwrap().is_some());
        floating_addr("10.0.0.100/24").unwrap_err();
        assert!(proxy_protocol("true").unwrap());
        for text in ["", "false"] {
            assert!(!proxy_protocol(text).unwrap(), "{text}");
        }
        for text in ["1", "True"] {
            proxy_protocol(text).unwrap_err();
        }
    }
}
