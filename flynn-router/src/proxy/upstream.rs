//! The backend's side of an exchange.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use rustix::net::sockopt;
use tokio::{
    io::{AsyncRead, ReadBuf},
    net::{
        TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    time::{Instant, timeout},
};

use super::{Proxy, connect::connect, http2};
use crate::endpoint::Endpoint;

/// See [`Upstream::limit_unacknowledged`].
pub(super) const SMALL_BYTES: usize = 16 * 1024;

/// A backend that is to answer one request.
#[derive(Debug)]
pub(super) enum Upstream {
    H1(TcpStream),
    H2(http2::Backend),
}

/// What comes from a backend, in the form of HTTP/1.
#[derive(Debug)]
pub(super) enum FromBackend<'b> {
    H1(ReadHalf<'b>),
    H2(&'b http2::Backend),
}

/// What goes to a backend.
#[derive(Debug)]
pub(super) enum ToBackend<'b> {
    H1(WriteHalf<'b>),
    H2(&'b http2::Backend),
}

impl Upstream {
    /// Takes a pooled connection if `may_reuse` allows it, or else connects. Also returns whether the connection may be a reused
    /// one, which the backend can close at any time. `may_repeat`: the request can be retried in that case.
    pub(super) async fn open(
        proxy: &Proxy,
        endpoint: &Endpoint,
        may_reuse: bool,
        may_repeat: bool,
        now: Instant,
    ) -> io::Result<(Self, bool)> {
        if let Some(http2_pool) = endpoint.http2_pool() {
            let connect = connect(proxy, endpoint);
            let opening = http2::Backend::open(http2_pool, may_reuse, connect);
            // The backend may accept the connection and never complete the handshake.
            let opened = timeout(proxy.limits.connect_timeout * 2, opening).await;
            return opened?.map(|(backend, is_pooled)| (Self::H2(backend), is_pooled));
        }
        let take = || endpoint.pool().take(now, may_repeat);
        let idle = may_reuse.then(take).flatten();
        match idle {
            Some(stream) => Ok((Self::H1(stream), true)),
            None => Ok((Self::H1(connect(proxy, endpoint).await?), false)),
        }
    }

    /// Has an HTTP/1 connection fail when its data are not acknowledged for six seconds. Keep-alive sends no probes then.
    ///
    /// The kernel also gives up on a live backend that does not accept or does not read. So this is only for pooled
    /// connections, and for requests of at most [`SMALL_BYTES`], which fit into the backend's socket.
    pub(super) fn limit_unacknowledged(&self, is_limited: bool) {
        if let Self::H1(stream) = self {
            // A sandbox may lack this option.
            let _ = sockopt::set_tcp_user_timeout(stream, if is_limited { 6000 } else { 0 });
        }
    }

    /// Keeps the connection for the next request.
    pub(super) fn keep(self, proxy: &Proxy, endpoint: &Endpoint, owner: &Arc<str>) {
        match self {
            Self::H1(stream) => {
                let pool = endpoint.pool();
                pool.put(stream, Instant::now(), &proxy.idle_permits, owner);
            }
            // The connection never left its pool.
            Self::H2(_) => {}
        }
    }

    /// Both directions, to be used at the same time.
    pub(super) fn split(&mut self) -> (FromBackend<'_>, ToBackend<'_>) {
        match self {
            Self::H1(stream) => {
                let (read, write) = stream.split();
                (FromBackend::H1(read), ToBackend::H1(write))
            }
            Self::H2(backend) => (FromBackend::H2(backend), ToBackend::H2(backend)),
        }
    }
}

impl<'b> FromBackend<'b> {
    /// See [`http2::Backend::read_ahead`]. For HTTP/1 it never returns.
    pub(super) fn read_ahead(&self) -> impl Future<Output = ()> + use<'b> {
        let backend = match self {
            Self::H1(_) => None,
            Self::H2(backend) => Some(*backend),
        };
        async move {
            match backend {
                Some(backend) => backend.read_ahead().await,
                None => std::future::pending().await,
            }
        }
    }

    /// Waits until there may be something to read. A task that never has to wait still lets others run, unlike with `readable`.
    pub(super) async fn ready(&self) -> io::Result<()> {
        match self {
            Self::H1(stream) => poll_fn(|context| stream.as_ref().poll_read_ready(context)).await,
            Self::H2(_) => Ok(()),
        }
    }
}

impl AsyncRead for FromBackend<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::H1(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::H2(backend) => Pin::new(backend).poll_read(context, buffer),
        }
    }
}
