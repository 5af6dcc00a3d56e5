//! A TCP connection to a port of the router, carried to a backend.

use std::{net::SocketAddr, sync::Arc};

use tokio::{net::TcpStream, time::Instant};

use super::{
    Proxy, RawTarget,
    connect::{connect, make_tunnel},
    origin::Origin,
    preamble,
    upgrade::join_raw,
};
use crate::{
    retry::MAX_ATTEMPTS,
    service::{Criteria, HowTried, Tried},
};

/// Carries one connection until both sides have ended, or the backend has and the client stays silent.
///
/// Another backend is tried only while connecting: from the first byte on, the connection belongs to one.
pub(crate) async fn serve(
    proxy: Arc<Proxy>,
    target: RawTarget,
    mut client: TcpStream,
    peer: SocketAddr,
    local: SocketAddr,
) {
    let origin = Origin::new(peer.ip(), local.port(), "tcp", &proxy.trusted);
    let share = origin.share();
    let share = share.map(|it| proxy.raw_client_permits.try_acquire(&it));
    if matches!(share, Some(None)) {
        tracing::debug!(%peer, "this address has its share of the connections");
        return;
    }
    // Without this, small writes would be delayed.
    if client.set_nodelay(true).is_err() {
        return;
    }
    let started = Instant::now();
    let mut tried = Tried::default();
    for attempt in 0..MAX_ATTEMPTS {
        let criteria = Criteria {
            leader: target.leader,
            sticky: None,
            random: rand::random(),
            now: Instant::now(),
        };
        let Some(endpoint) = target.service.view().choose(criteria, &tried) else {
            break;
        };
        if attempt > 0 {
            proxy.counters.retries.add();
        }
        let _in_flight = endpoint.begin().into_tunnel();
        let mut backend = match connect(&proxy, &endpoint).await {
            Ok(backend) => backend,
            Err(error) => {
                tried.push(endpoint, HowTried::connecting(&error));
                continue;
            }
        };
        if target.proxy_protocol && preamble::announce(&mut backend, peer, local).await.is_err() {
            tried.push(endpoint, HowTried::Lost);
            continue;
        }
        make_tunnel(&backend);
        let copied = join_raw(&mut client, &mut backend, proxy.limits.idle_timeout);
        let (up, down, error) = match copied.await {
            Ok((up, down)) => (up, down, None),
            Err(error) => (0, 0, Some(error)),
        };
        let backend = endpoint.addr();
        let error = error.as_ref().map(tracing::field::display);
        let duration_us = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
        let service = target.service.name();
        tracing::info!(
            target: "flynn_router::access",
            %service, client = %peer, %backend, up, down, duration_us, error,
            "connection"
        );
        return;
    }
    proxy.counters.no_backend.add();
    let service = target.service.name();
    tracing::info!(target: "flynn_router::access", %service, client = %peer, "connection without a backend");
    // TCP has no error message, but a reset tells the client that nothing was served.
    let _ = client.set_zero_linger();
}
