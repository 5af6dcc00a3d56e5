//! The accept loop of every API, with connection limits, request logs and graceful shutdown.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    panic::AssertUnwindSafe,
    sync::Arc,
    time::Duration,
};

use axum::{
    Router,
    body::Body,
    extract::ConnectInfo,
    response::{IntoResponse, Response},
};
use futures::{FutureExt, StreamExt};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustix::process::{Resource, getrlimit};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::Instant,
};
use tower::ServiceExt;

use super::{Failure, Secret, stream::Endless};
use crate::{Credentials, Identity, credentials::Stream, handshakes::Handshakes, shares::Shares};

/// Serves `app` over HTTP/1.1 with keep-alive and upgrades until `shutdown`.
///
/// At shutdown no connection is accepted any more, event streams end, and requests in progress may go on for ten
/// seconds. A connection from another machine is closed at once if its address has 1024, or the server has 4096.
/// The server's own address and the loopback have a reserve beyond that.
/// Each request is one log line, debug level for what succeeds; its id is the caller's `X-Request-ID` or a new
/// one, and is in the answer. A handler that panics is a 500. The caller's address is in the request's extensions as
/// [`ConnectInfo`].
///
/// # Errors
///
/// The listener is broken.
///
/// # Cancel safety
///
/// Dropping the future closes all connections at once, except those that a handler has upgraded.
pub async fn serve(
    listener: TcpListener,
    app: impl Into<Router>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    serve_as(listener, Secret::new("").into(), app, shutdown).await
}

/// As [`serve`], with credentials. With a certificate, connections are encrypted, and the request's extensions hold the
/// [`Identity`] of a caller that has shown a certificate of the same cell. Callers without a certificate have their own
/// limit of 2048 connections, beyond which an old one is closed; they do not count for their address. Callers with one get a
/// quarter of the files that the process may open, from 4096 to 16,384 connections.
///
/// # Errors
///
/// The listener is broken.
///
/// # Cancel safety
///
/// As [`serve`].
pub async fn serve_as(
    listener: TcpListener,
    credentials: Credentials,
    app: impl Into<Router>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    // Accepted sockets inherit this. Without it, an attached job would outlive a client whose machine has died.
    let probes = TcpKeepalive::new().with_time(Duration::from_secs(15));
    let probes = probes.with_interval(Duration::from_secs(5)).with_retries(3);
    if let Err(error) = SockRef::from(&listener).set_tcp_keepalive(&probes) {
        tracing::warn!(%error, "dead clients will not be noticed");
    }
    let app = app.into();
    let (closing, is_closing) = watch::channel(false);
    let mut handshakes = Handshakes::new(MAX_STRANGERS);
    let mut connections = JoinSet::new();
    let mut shares = Shares::of(MAX_CONNECTIONS);
    let (most, reserve) = match credentials.identify_callers() {
        // Handshakes that are under way when the server becomes full can take half of this reserve.
        true => (
            max_identified(getrlimit(Resource::Nofile).current),
            2 * MAX_STRANGERS,
        ),
        false => (MAX_CONNECTIONS, MAX_CONNECTIONS / 4),
    };
    let mut next_warning = Instant::now();
    tokio::pin!(shutdown);
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < most + reserve => match accepted {
                Ok((stream, remote)) => {
                    let is_full = connections.len() >= most;
                    if is_full && next_warning <= Instant::now() {
                        next_warning = Instant::now() + WARNING_INTERVAL;
                        tracing::warn!(most, "too many connections: new ones from other machines are closed at once");
                    }
                    let own = stream.local_addr().ok().map(|own| own.ip());
                    // Refuse before the handshake, so that the caller knows that its request was not sent.
                    if take_share(&mut shares, remote.ip(), own, is_full).is_none() {
                        continue;
                    }
                    let connection = Connection {
                        app: app.clone(),
                        credentials: credentials.clone(),
                        remote,
                        is_closing: is_closing.clone(),
                    };
                    let greeting = connection.greet(stream);
                    handshakes.spawn(remote.ip(), greeting.map(move |known| (known, remote, own)));
                }
                // Not a listening socket: accepting again cannot mend it.
                Err(e) if e.kind() == io::ErrorKind::InvalidInput => return Err(e),
                Err(cause) => {
                    // Out of descriptors, most likely: wait for some to be closed.
                    tracing::warn!(%cause, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            Some((known, remote, own)) = handshakes.next() => {
                // Count only known callers: a host's jobs have its address, and must not lock it out.
                if let Some(serving) = known
                    && let Some(share) = take_share(&mut shares, remote.ip(), own, false)
                {
                    connections.spawn(serving.map(|()| drop(share)));
                }
            }
            Some(_) = connections.join_next() => {}
            () = &mut shutdown => break,
        }
    }
    drop(listener);
    closing.send_replace(true);
    let drained = async {
        while let Some((known, ..)) = handshakes.next().await {
            connections.extend(known);
        }
        while connections.join_next().await.is_some() {}
    };
    if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        tracing::warn!("requests were still in progress at shutdown and are cut off");
    }
    Ok(())
}

/// A server with so many connections is full. It closes new ones from other machines, so that they try another server.
const MAX_CONNECTIONS: usize = 4096;

/// Replaces [`MAX_CONNECTIONS`] for callers with certificates, in a process that may open so many `files`.
fn max_identified(files: Option<u64>) -> usize {
    // Bounds memory: each connection has some tens of KiB of buffers for TLS and HTTP.
    const MOST: usize = 16 * 1024;
    let files = files.and_then(|files| usize::try_from(files).ok());
    files.map_or(MOST, |files| (files / 4).clamp(MAX_CONNECTIONS, MOST))
}

/// Between two warnings that the server is full.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Connections of callers that have not shown a certificate, where others have one. After a power cut many hosts greet at once.
const MAX_STRANGERS: usize = MAX_CONNECTIONS / 2;

/// Counts one more connection of an address; `None` for another machine that has too many, or finds the server full.
fn take_share(
    shares: &mut Shares,
    address: IpAddr,
    own: Option<IpAddr>,
    is_full: bool,
) -> Option<Arc<()>> {
    // All local programs share these addresses and may choose any of them, so a limit would isolate nobody. It would only let a
    // busy router lock out the health check of its host.
    if address.to_canonical().is_loopback() || Some(address) == own {
        return Some(Arc::default());
    }
    if is_full {
        return None;
    }
    let share = shares.take(address)?;
    if shares.take(address).is_none() {
        tracing::warn!(%address, "has its share of the connections: more are closed at once");
    }
    Some(share)
}

/// How long a request's head may take, and how long an idle connection is kept.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The most bytes and lines of a request's head; more is a 431.
const MAX_HEADER_BYTES: usize = 32 * 1024;
const MAX_HEADERS: usize = 100;

/// How long requests that are being answered may go on after shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Between two attempts to accept, after an error.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

struct Connection {
    app: Router,
    credentials: Credentials,
    remote: SocketAddr,
    is_closing: watch::Receiver<bool>,
}

impl Connection {
    /// Authenticates the caller, and returns the future that serves it. A caller without a required certificate is
    /// served right here, so that it stays under the limit for strangers.
    async fn greet(self, stream: TcpStream) -> Option<impl Future<Output = ()>> {
        if let Err(cause) = stream.set_nodelay(true) {
            tracing::debug!(%cause, "cannot set TCP_NODELAY");
        }
        let (stream, caller) = match self.credentials.accept(stream).await {
            Ok(accepted) => accepted,
            Err(cause) => {
                tracing::debug!(remote = %self.remote, %cause, "connection refused");
                return None;
            }
        };
        let is_stranger = caller.is_none() && self.credentials.identify_callers();
        let serving = self.serve(stream, caller).boxed();
        if !is_stranger {
            return Some(serving);
        }
        serving.await;
        None
    }

    async fn serve(self, stream: Box<dyn Stream>, caller: Option<Identity>) {
        let service = service_fn(|request| self.exchange(request, caller.as_ref()));
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_READ_TIMEOUT)
            .max_header_size(MAX_HEADER_BYTES)
            .max_headers(MAX_HEADERS)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        tokio::pin!(connection);
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            () = closed(self.is_closing.clone()) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(cause) = ended {
            tracing::debug!(remote = %self.remote, %cause, "connection ended");
        }
    }

    async fn exchange(
        &self,
        request: Request<Incoming>,
        caller: Option<&Identity>,
    ) -> Result<Response, !> {
        let started = Instant::now();
        let mut request = request.map(Body::new);
        if let Some(caller) = caller {
            request.extensions_mut().insert(caller.clone());
        }
        let id = request_id(request.headers());
        request.headers_mut().insert(REQUEST_ID, id.clone());
        request.extensions_mut().insert(ConnectInfo(self.remote));
        let method = request.method().clone();
        let path = request.uri().path().to_owned();

        let answer = AssertUnwindSafe(self.app.clone().oneshot(request))
            .catch_unwind()
            .await;
        let mut response = match answer {
            Ok(Ok(response)) => response,
            Ok(Err(never)) => never,
            Err(_) => panicked(&method, &path, &id),
        };
        response.headers_mut().insert(REQUEST_ID, id.clone());
        if response.extensions().get::<Endless>().is_some() {
            response = response.map(|body| self.until_closing(body));
        }
        self.log(&method, &path, &id, response.status(), started);
        Ok(response)
    }

    /// Ends a body that would never end, when the server does.
    fn until_closing(&self, body: Body) -> Body {
        let closing = closed(self.is_closing.clone());
        Body::from_stream(body.into_data_stream().take_until(Box::pin(closing)))
    }

    fn log(
        &self,
        method: &Method,
        path: &str,
        id: &HeaderValue,
        status: StatusCode,
        from: Instant,
    ) {
        let (remote, status) = (self.remote, status.as_u16());
        let duration = from.elapsed();
        if status >= 500 {
            tracing::warn!(target: TARGET, %method, path, status, ?duration, ?id, %remote, "request");
        } else if status >= 400 {
            tracing::info!(target: TARGET, %method, path, status, ?duration, ?id, %remote, "request");
        } else {
            tracing::debug!(target: TARGET, %method, path, status, ?duration, ?id, %remote, "request");
        }
    }
}

/// Waits for the server to begin its shutdown, or to be gone altogether.
async fn closed(mut is_closing: watch::Receiver<bool>) {
    _ = is_closing.wait_for(|closing| *closing).await;
}

/// The target of the one log line per request, for filters.
const TARGET: &str = "flynn::request";

fn panicked(method: &Method, path: &str, id: &HeaderValue) -> Response {
    tracing::error!(%method, path, ?id, "a handler panicked");
    Failure::new(
        StatusCode::INTERNAL_SERVER_ERROR,
        "unknown_error",
        "Something went wrong",
    )
    .into_response()
}

/// The caller's id for the request, which follows it through every component, or a new one.
fn request_id(headers: &HeaderMap) -> HeaderValue {
    let given = headers.get(REQUEST_ID);
    given
        .filter(|id| (1..=MAX_ID_LEN).contains(&id.len()))
        .cloned()
        .unwrap_or_else(|| {
            HeaderValue::try_from(format!("{:032x}", rand::random::<u128>()))
                .expect("hexadecimal digits can be in a header")
        })
}

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Longer ids are replaced: they end up in every log line.
const MAX_ID_LEN: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_connections_of_other_machines_are_limited() {
        let (own, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let taken = |address, is_full| {
            let mut shares = Shares::of(MAX_CONNECTIONS);
            let held = (0..MAX_CONNECTIONS)
                .map_while(|_| take_share(&mut shares, address, Some(own), is_full));
            Vec::from_iter(held).len()
        };
        assert_eq!(
            [own, other].map(|address| taken(address, false)),
            [MAX_CONNECTIONS, MAX_CONNECTIONS / 4]
        );
        assert_eq!(
            [own, other].map(|address| taken(address, true)),
            [MAX_CONNECTIONS, 0]
        );
    }

    #[test]
    fn the_limit_for_callers_with_certificates_follows_the_open_files() {
        let files = [Some(1024), Some(20_000), Some(1 << 20), None];
        assert_eq!(files.map(max_identified), [4096, 5000, 16_384, 16_384]);
    }
}
