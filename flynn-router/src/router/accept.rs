//! Accepting the connections of one TCP listener.

use std::{io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use rustix::net::sockopt;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::sleep,
};

use crate::proxy::Proxy;

/// Serves each connection in a task until `closed` is ready or the drain begins, then waits for the tasks. Dropping this future
/// ends them.
pub(super) async fn run<F>(
    listener: TcpListener,
    proxy: Arc<Proxy>,
    closed: impl Future<Output = ()> + Send,
    serve: impl Fn(Arc<Proxy>, TcpStream, SocketAddr, SocketAddr) -> F + Send + Sync,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let mut connections = JoinSet::new();
    let (mut closed, mut draining) = (pin!(closed), proxy.drain.listen());
    let spawn = |connections: &mut JoinSet<()>, (stream, peer, local, permit): Accepted| {
        proxy.counters.connections.add();
        let open = Open::new(&proxy);
        let serving = serve(Arc::clone(&proxy), stream, peer, local);
        connections.spawn(async move {
            serving.await;
            drop((open, permit));
        });
    };
    loop {
        tokio::select! {
            accepted = accept(&listener, &proxy.permits) => {
                if let Some(accepted) = accepted {
                    spawn(&mut connections, accepted);
                }
            }
            () = &mut closed => break,
            _ = connections.join_next(), if !connections.is_empty() => {}
            () = &mut draining => break,
        }
    }
    // Serve the backlog: its clients are connected already, and closing the listener would reset them.
    for accepted in queued(listener, &proxy.permits) {
        spawn(&mut connections, accepted);
    }
    while connections.join_next().await.is_some() {}
}

/// Waits for a permit, then accepts a connection.
async fn accept(listener: &TcpListener, permits: &Arc<Semaphore>) -> Option<Accepted> {
    /// Out of file descriptors: some will be free again soon.
    const PAUSE: Duration = Duration::from_millis(50);
    let permit = Arc::clone(permits).acquire_owned().await.ok()?;
    match listener.accept().await {
        Ok((stream, peer)) => admit(stream, peer, permit).ok(),
        Err(error) if is_connection_error(&error) => None,
        Err(error) => {
            tracing::warn!(%error, "connections cannot be accepted");
            sleep(PAUSE).await;
            None
        }
    }
}

/// Accepts the listener's backlog, as far as there are permits, and then closes the listener.
///
/// This asks the kernel directly, because tokio may not have seen the newest connections yet.
fn queued(listener: TcpListener, permits: &Arc<Semaphore>) -> impl Iterator<Item = Accepted> {
    let listener = listener.into_std().ok();
    std::iter::from_fn(move || {
        let permit = Arc::clone(permits).try_acquire_owned().ok()?;
        let (stream, peer) = listener.as_ref()?.accept().ok()?;
        stream.set_nonblocking(true).ok()?;
        admit(TcpStream::from_std(stream).ok()?, peer, permit).ok()
    })
}

fn admit(
    stream: TcpStream,
    peer: SocketAddr,
    permit: OwnedSemaphorePermit,
) -> io::Result<Accepted> {
    let local = stream.local_addr()?;
    // Keep-alive probes detect a client that vanished without closing.
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, CLIENT_KEEPALIVE)?;
    Ok((stream, peer, local, permit))
}

/// The idle time before the first keep-alive probe.
const CLIENT_KEEPALIVE: Duration = Duration::from_secs(60);

type Accepted = (TcpStream, SocketAddr, SocketAddr, OwnedSemaphorePermit);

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
