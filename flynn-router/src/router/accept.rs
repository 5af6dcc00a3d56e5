//! Accepting the connections of one TCP listener.

use std::{io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use futures::FutureExt as _;
use rustix::net::sockopt;
use tokio::{
    net::{TcpListener, TcpStream},
    task::{JoinSet, coop::unconstrained},
    time::sleep,
};

use crate::proxy::Proxy;

/// Serves each connection in a task, with a permit from `acquire`, until `closed` is ready or the drain begins. Then waits for
/// the tasks. Dropping this future ends them.
pub(super) async fn run<P, F>(
    listener: TcpListener,
    acquire: impl Fn() -> P + Send + Sync,
    proxy: Arc<Proxy>,
    closed: impl Future<Output = ()> + Send,
    serve: impl Fn(Arc<Proxy>, TcpStream, SocketAddr, SocketAddr) -> F + Send + Sync,
) where
    P: Future + Send,
    P::Output: Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let mut connections = JoinSet::new();
    let (mut closed, mut draining) = (pin!(closed), proxy.drain.listen());
    let spawn = |connections: &mut JoinSet<()>, accepted: Accepted, permit: P::Output| {
        let (stream, peer, local) = accepted;
        proxy.counters.connections.add();
        let open = Open::new(&proxy);
        let serving = serve(Arc::clone(&proxy), stream, peer, local);
        connections.spawn(async move {
            serving.await;
            drop((open, permit));
        });
    };
    loop {
        let accepted = tokio::select! {
            accepted = accept(&listener) => accepted,
            () = &mut closed => break,
            _ = connections.join_next(), if !connections.is_empty() => None,
            () = &mut draining => break,
        };
        // Take the permit only for a client that is there: idle listeners must not hold the permits that others need.
        let Some(accepted) = accepted else { continue };
        tokio::select! {
            biased;
            permit = acquire() => spawn(&mut connections, accepted, permit),
            () = &mut closed => break,
            () = &mut draining => break,
        }
    }
    // Serve the backlog, as far as there are permits: its clients are connected already, and closing the listener would reset them.
    for accepted in queued(listener) {
        // Otherwise tokio would make this task yield after some permits, which would look as if none were left.
        let Some(permit) = unconstrained(acquire()).now_or_never() else {
            break;
        };
        spawn(&mut connections, accepted, permit);
    }
    while connections.join_next().await.is_some() {}
}

async fn accept(listener: &TcpListener) -> Option<Accepted> {
    /// Out of file descriptors: some will be free again soon.
    const PAUSE: Duration = Duration::from_millis(50);
    match listener.accept().await {
        Ok((stream, peer)) => admit(stream, peer).ok(),
        Err(error) if is_connection_error(&error) => None,
        Err(error) => {
            tracing::warn!(%error, "connections cannot be accepted");
            sleep(PAUSE).await;
            None
        }
    }
}

/// Accepts the listener's backlog, and then closes the listener.
///
/// This asks the kernel directly, because tokio may not have seen the newest connections yet.
fn queued(listener: TcpListener) -> impl Iterator<Item = Accepted> {
    let listener = listener.into_std().ok();
    std::iter::from_fn(move || {
        let (stream, peer) = listener.as_ref()?.accept().ok()?;
        stream.set_nonblocking(true).ok()?;
        admit(TcpStream::from_std(stream).ok()?, peer).ok()
    })
}

fn admit(stream: TcpStream, peer: SocketAddr) -> io::Result<Accepted> {
    let local = stream.local_addr()?;
    // Keep-alive probes detect a client that vanished without closing.
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, CLIENT_KEEPALIVE)?;
    Ok((stream, peer, local))
}

/// The idle time before the first keep-alive probe.
const CLIENT_KEEPALIVE: Duration = Duration::from_secs(60);

/// A connection, with the address of the client and that of the router.
type Accepted = (TcpStream, SocketAddr, SocketAddr);

/// Does this error concern only one connection, and not the listener?
fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionRefused | ConnectionReset
    )
}

/// Counts an open connection, however its task ends.
struct Open(Arc<Proxy>);

impl Open {
    fn new(proxy: &Arc<Proxy>) -> Self {
        proxy.counters.open_connections.add();
        Self(Arc::clone(proxy))
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.counters.open_connections.subtract();
    }
}
