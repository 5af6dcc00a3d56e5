//! Connecting to a backend.

use std::{io, net::SocketAddr, time::Duration};

use rustix::net::sockopt;
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};

use crate::{endpoint::Endpoint, proxy::Proxy};

/// Connects, and records the result in the endpoint's health.
pub(super) async fn connect(
    proxy: &Proxy,
    endpoint: &Endpoint,
    patience: Patience,
) -> io::Result<TcpStream> {
    let connecting = timeout(
        proxy.limits.connect_timeout,
        open(endpoint.addr(), patience),
    );
    let result = match connecting.await {
        Ok(result) => result,
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    };
    match &result {
        Ok(_) => {
            proxy.counters.backend_connections.add();
            endpoint.health().accepted();
        }
        Err(error) => {
            let (id, addr) = (endpoint.id(), endpoint.addr());
            tracing::debug!(%id, %addr, %error, "a backend could not be connected to");
            if endpoint.refused(Instant::now()) {
                proxy.counters.ejections.add();
            }
        }
    }
    result
}

async fn open(addr: SocketAddr, patience: Patience) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(addr).await?;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepintvl(&stream, KEEPALIVE_EVERY)?;
    sockopt::set_tcp_keepcnt(&stream, KEEPALIVE_PROBES)?;
    patience.apply(&stream);
    Ok(stream)
}

/// How long a connection waits for a backend's machine that acknowledges nothing.
#[derive(Debug, Clone, Copy)]
pub(super) enum Patience {
    /// Six seconds, so that there is time to repeat the request. Only for data that fit into the backend's socket: the kernel
    /// gives up as soon on a backend that lives and does not read.
    Short,
    /// 16 seconds while all data are acknowledged; else as long as the kernel retransmits.
    Long,
}

impl Patience {
    /// The largest request that fits into a socket that is not read.
    pub(super) const SHORT_BYTES: usize = 32 * 1024;

    pub(super) fn apply(self, stream: &TcpStream) {
        let (first_probe, unacknowledged_ms) = match self {
            Self::Short => (Duration::from_secs(4), 6000),
            Self::Long => (Duration::from_secs(10), 0),
        };
        // A sandbox may lack these options. The connection works without them.
        let _ = sockopt::set_tcp_keepidle(stream, first_probe);
        let _ = sockopt::set_tcp_user_timeout(stream, unacknowledged_ms);
    }
}

const KEEPALIVE_EVERY: Duration = Duration::from_secs(2);
const KEEPALIVE_PROBES: u32 = 3;
