//! A new connection to an HTTP or HTTPS port: PROXY protocol, TLS, and the choice of HTTP version.

use std::{net::SocketAddr, sync::Arc};

use tokio::{net::TcpStream, time::timeout};

use super::{
    Proxy, http1, http2,
    origin::{Origin, is_in},
    preamble, tcp,
};
use crate::{stream::Stream, tls::Acceptor};

/// Serves a client until it leaves or the router stops. With an `acceptor`, the client must use TLS.
pub(crate) async fn serve(
    proxy: Arc<Proxy>,
    acceptor: Option<Arc<Acceptor>>,
    mut stream: TcpStream,
    mut peer: SocketAddr,
    mut local: SocketAddr,
) {
    // Small answers must not wait for others to join them.
    if stream.set_nodelay(true).is_err() {
        return;
    }
    let patience = proxy.limits.head_timeout;
    if proxy.has_proxy_protocol && is_in(&proxy.trusted, peer.ip().to_canonical()) {
        match timeout(patience, preamble::proxied(&mut stream)).await {
            Ok(Ok(Some(addrs))) => (peer, local) = addrs,
            Ok(Ok(None)) => {}
            Ok(Err(_)) | Err(_) => {
                tracing::debug!(%peer, "a trusted proxy does not speak the PROXY protocol");
                return;
            }
        }
    }
    let scheme = match acceptor {
        Some(_) => "https",
        None => "http",
    };
    let origin = Origin::new(peer.ip(), local.port(), scheme, &proxy.trusted);
    let origin = Arc::new(origin);
    let share = origin
        .share()
        .map(|it| proxy.client_permits.try_acquire(&it));
    if matches!(share, Some(None)) {
        tracing::debug!(%peer, "this address has its share of the connections");
        return;
    }
    if acceptor.is_some()
        && let Some(table) = proxy.tls.load_full()
    {
        let Ok(Ok(name)) = timeout(patience, preamble::server_name(&stream)).await else {
            return;
        };
        if let Some(target) = table.lookup(&name, "/").cloned() {
            // Do not wait for this permit: the connection holds one of HTTP's already.
            let Some(_permit) = proxy.raw_permits.try_acquire(&target.owner) else {
                return;
            };
            return tcp::serve(Arc::clone(&proxy), target, stream, peer, local).await;
        }
    }
    let stream = match &acceptor {
        None => Stream::Tcp(stream),
        Some(acceptor) => {
            let accepting = timeout(proxy.limits.head_timeout, acceptor.accept(stream));
            match accepting.await {
                Ok(Ok(stream)) => stream,
                Ok(Err(error)) => {
                    let client = &origin.client;
                    tracing::debug!(client, %error, "a client could not agree on encryption");
                    return;
                }
                Err(_) => return,
            }
        }
    };
    match stream.is_for_http2() {
        true => http2::serve(proxy, stream, origin).await,
        false => http1::serve(proxy, stream, origin).await,
    }
}
