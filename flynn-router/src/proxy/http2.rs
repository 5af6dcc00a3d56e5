//! A client's connection in HTTP/2: each of its streams is an exchange of its own.

mod backend;
mod body;
mod client;
mod write_batch;

use std::{
    future::{Future, pending, poll_fn},
    pin::pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use h2::{
    Reason, RecvStream,
    ext::Protocol,
    server::{self, Connection, SendResponse},
};
use http::Request;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, sleep_until, timeout},
};

pub(crate) use self::backend::Http2Pool;
use self::write_batch::WriteBatch;
pub(super) use self::{
    backend::Backend,
    body::{Outgoing, Unsent},
    client::{Client, FromClient},
};
use super::{
    Proxy,
    downstream::Downstream,
    exchange::{Exchange, Next},
    origin::Origin,
};
use crate::{body::Framing, forward::translate, limits::Limits};

/// What a client sends first that speaks HTTP/2 without having agreed on it.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The most requests of a connection at a time.
const MAX_STREAMS: u32 = 128;

/// How many requests a client may take back, beyond those it let be answered, before it is taken for an attacker: taking back is
/// cheap for it, and has cost a backend a connection.
const MAX_RESETS: u32 = 100;

/// Serves a client until it leaves, or the router stops.
pub(super) async fn serve(
    proxy: Arc<Proxy>,
    stream: impl AsyncRead + AsyncWrite + Unpin,
    origin: Arc<Origin>,
) {
    let stream = WriteBatch::new(stream);
    let handshake = settings(&proxy.limits).handshake(stream.clone());
    let handshake = sending(&stream, handshake);
    let Ok(Some(Ok(connection))) = timeout(proxy.limits.head_timeout, handshake).await else {
        return;
    };
    let streams = Streams {
        exchanges: FuturesUnordered::new(),
        spare: Vec::new(),
        resets: 0,
        proxy,
        origin,
    };
    streams.run(connection, stream).await;
}

/// Carries `work` on, and sends what it wrote whenever it has to wait. `None`: that failed.
async fn sending<T: AsyncWrite + Unpin, R>(
    stream: &WriteBatch<T>,
    work: impl Future<Output = R>,
) -> Option<R> {
    let mut work = pin!(work);
    poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Ready(done) => Poll::Ready(Some(done)),
        Poll::Pending => match stream.poll_send(context) {
            Poll::Ready(Err(_)) => Poll::Ready(None),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        },
    })
    .await
}

fn settings(limits: &Limits) -> server::Builder {
    /// What a client may send ahead of one stream, and of all.
    const WINDOWS: (u32, u32) = (256 * 1024, 1024 * 1024);
    /// The longest head: a few bytes can stand for all of it, and there may be one for each stream.
    const HEAD: u32 = 32 * 1024;
    /// What waits in memory for a client that reads slowly, for each stream.
    const UNSENT: usize = 64 * 1024;
    let mut builder = server::Builder::new();
    builder
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(
            u32::try_from(limits.max_head_bytes).map_or(HEAD, |most| most.min(HEAD)),
        )
        .initial_window_size(WINDOWS.0)
        .initial_connection_window_size(WINDOWS.1)
        .max_send_buffer_size(UNSENT)
        .enable_connect_protocol();
    builder
}

/// The streams of one connection. They are one task with it, so that answers that are ready together leave together.
struct Streams {
    /// Each says whether the client let its request be answered.
    exchanges: FuturesUnordered<BoxFuture<'static, (bool, Exchange)>>,
    /// Of requests that have ended, for the next ones.
    spare: Vec<Exchange>,
    resets: u32,
    proxy: Arc<Proxy>,
    origin: Arc<Origin>,
}

impl Streams {
    async fn run<T: AsyncRead + AsyncWrite + Unpin>(
        mut self,
        mut connection: Connection<WriteBatch<T>, Bytes>,
        stream: WriteBatch<T>,
    ) {
        /// How long a client may take to hear that the connection ends.
        const LAST: Duration = Duration::from_secs(2);
        let mut draining = self.proxy.drain.listen();
        let (mut is_draining, mut is_ending) = (false, false);
        let mut idle_since = Instant::now();
        loop {
            let most = match (is_ending, self.exchanges.is_empty()) {
                (true, _) => Some(LAST),
                (false, true) => Some(self.proxy.keep_alive()),
                (false, false) => None,
            };
            let idle = async {
                match most {
                    Some(most) => sleep_until(idle_since + most).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                Some((was_answered, exchange)) = self.exchanges.next() => {
                    idle_since = Instant::now();
                    self.keep(exchange);
                    if self.is_abused(was_answered) && !is_ending {
                        connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
                        is_ending = true;
                    }
                }
                accepted = sending(&stream, connection.accept()) => match accepted.flatten() {
                    Some(Ok((request, respond))) => self.begin(request, respond),
                    Some(Err(_)) | None => break,
                },
                () = &mut draining, if !is_draining => {
                    connection.graceful_shutdown();
                    is_draining = true;
                }
                () = idle => {
                    if is_ending {
                        break;
                    }
                    connection.abrupt_shutdown(Reason::NO_ERROR);
                    (is_ending, idle_since) = (true, Instant::now());
                }
            }
        }
        drop((connection, stream));
        // What was asked for hears that the client is gone, and says so in the log.
        let all = async { while self.exchanges.next().await.is_some() {} };
        let _ = timeout(LAST, all).await;
    }

    /// Keeps what a request needed for the next one, but little of it while nobody asks for anything.
    fn keep(&mut self, mut exchange: Exchange) {
        const MOST: usize = 16;
        exchange.down.consume(exchange.down.len());
        exchange.release();
        if self.exchanges.is_empty() {
            self.spare.clear();
        }
        if self.spare.len() < MOST {
            self.spare.push(exchange);
        }
    }

    /// Counts a request that has ended.
    fn is_abused(&mut self, was_answered: bool) -> bool {
        self.resets = match was_answered {
            true => self.resets.saturating_sub(1),
            false => self.resets + 1,
        };
        self.resets > MAX_RESETS
    }

    /// Serves a request, if there is room: one of a connection has that of the connection itself.
    fn begin(&mut self, request: Request<RecvStream>, mut respond: SendResponse<Bytes>) {
        let permit = match self.exchanges.is_empty() {
            true => None,
            false => match Arc::clone(&self.proxy.permits).try_acquire_owned() {
                Ok(permit) => Some(permit),
                // It was not looked at: the client may send it again.
                Err(_) => return respond.send_reset(Reason::REFUSED_STREAM),
            },
        };
        let new = || Exchange::new(Arc::clone(&self.proxy), Arc::clone(&self.origin));
        let mut exchange = self.spare.pop().unwrap_or_else(new);
        self.exchanges.push(Box::pin(async move {
            let was_answered = serve_stream(&mut exchange, request, respond).await;
            drop(permit);
            (was_answered, exchange)
        }));
    }
}

/// Answers one request; `false`: the client has taken it back.
async fn serve_stream(
    exchange: &mut Exchange,
    request: Request<RecvStream>,
    respond: SendResponse<Bytes>,
) -> bool {
    let (head, body) = request.into_parts();
    // What follows a request for another protocol is in that protocol.
    let is_upgrade = head.extensions.get::<Protocol>().is_some();
    let has_body = !body.is_end_stream() && !is_upgrade;
    let down = &mut exchange.down;
    down.write(|text| translate::write_request(text, &head, has_body));
    let parsed = exchange.head.parse(down.bytes(), &mut exchange.host);
    let is_chunked = exchange.head.framing == Framing::Chunked;
    let mut client = Client::new(body, is_chunked, respond);
    if client.is_gone().await {
        return false;
    }
    let mut downstream = Downstream::H2(&mut client);
    let next = match parsed {
        Ok(_) => exchange.serve(&mut downstream).await,
        Err(refusal) => exchange.refuse(&mut downstream, refusal).await,
    };
    let is_gone = client.is_gone().await;
    if next == Next::Abort && !is_gone {
        client.reset(Reason::INTERNAL_ERROR);
    } else if !is_gone {
        client.linger().await;
    }
    !is_gone
}
