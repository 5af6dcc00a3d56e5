//! Listening on a port together with other routers.

use std::{io, net::SocketAddr};

use tokio::net::{TcpListener, TcpSocket, UdpSocket};

/// Listens on `addr` with `SO_REUSEPORT`. Routers of the same user can then share the address, and the kernel spreads new
/// connections over them. So a host can run several routers, and replace one without a gap.
///
/// There is no error if another program shares the port in the same way. Use [`TcpListener::bind`] to detect that.
///
/// # Errors
///
/// The errors of the system, such as [`io::ErrorKind::AddrInUse`] when another program has the port and does not share it.
///
/// # Panics
///
/// Outside of a Tokio runtime with IO.
pub fn listen_shared(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = match addr {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(true)?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)
}

/// Binds a UDP socket with `SO_REUSEPORT`. All datagrams of one client go to the same router.
pub(super) fn bind_shared(addr: SocketAddr) -> io::Result<UdpSocket> {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};
    let family = match addr {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(family, SocketType::DGRAM, flags, None)?;
    sockopt::set_socket_reuseport(&socket, true)?;
    bind(&socket, &addr)?;
    UdpSocket::from_std(std::os::fd::OwnedFd::into(socket))
}

/// How many connections wait to be accepted; as many as `TcpListener::bind` lets.
const BACKLOG: u32 = 1024;
