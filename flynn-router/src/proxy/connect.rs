//! Connecting to a backend.

use std::{io, net::SocketAddr, time::Duration};

use rustix::{io::Errno, net::sockopt};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};

use crate::{endpoint::Endpoint, proxy::Proxy};

/// Connects, and records the result in the endpoint's health.
pub(super) async fn connect(proxy: &Proxy, endpoint: &Endpoint) -> io::Result<TcpStream> {
    let connecting = timeout(proxy.limits.connect_timeout, open(endpoint.addr()));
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
            if !is_own_shortage(error) && endpoint.refused(Instant::now()) {
                proxy.counters.ejections.add();
            }
        }
    }
    result
}

/// Has the router itself run out of files or memory? That says nothing about the backend.
pub(super) fn is_own_shortage(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE | Errno::NOBUFS | Errno::NOMEM)
    )
}

async fn open(addr: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(addr).await?;
    stream.set_nodelay(true)?;
    // Keep-alive probes detect a dead machine after six seconds, so that there is time to repeat the request.
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, Duration::from_secs(3))?;
    sockopt::set_tcp_keepintvl(&stream, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(&stream, 3)?;
    Ok(stream)
}

/// Probes less often and waits longer: tunnels are many, and cannot be repeated.
pub(super) fn make_tunnel(stream: &TcpStream) {
    // The connection works without these.
    let _ = sockopt::set_tcp_keepidle(stream, Duration::from_secs(10));
    let _ = sockopt::set_tcp_keepintvl(stream, Duration::from_secs(2));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_of_files_is_not_the_fault_of_the_backend() {
        assert!(is_own_shortage(&Errno::MFILE.into()));
        assert!(!is_own_shortage(&Errno::CONNREFUSED.into()));
        assert!(!is_own_shortage(&io::ErrorKind::TimedOut.into()));
    }
}
