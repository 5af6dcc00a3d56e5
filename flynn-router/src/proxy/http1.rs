//! A client's connection in HTTP/1: one request after the other.

use std::{future::poll_fn, io::Cursor, sync::Arc, task::Poll, time::Duration};

use futures::FutureExt as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{Instant, timeout},
};

use super::{
    Proxy,
    downstream::Downstream,
    exchange::{Exchange, Next},
    http2,
    origin::Origin,
};
use crate::{
    buffer::Buffer,
    drain::Draining,
    head::{Refusal, may_be_complete},
    stream::Stream,
};

/// Serves a client until it leaves, or the router stops.
pub(super) async fn serve(proxy: Arc<Proxy>, stream: Stream, origin: Arc<Origin>) {
    let connection = Connection {
        stream,
        draining: proxy.drain.listen(),
        exchange: Exchange::new(Arc::clone(&proxy), Arc::clone(&origin)),
        served: 0,
    };
    if let Some((down, stream)) = connection.run().await {
        let (read, write) = tokio::io::split(stream);
        let read = Cursor::new(down.bytes().to_vec()).chain(read);
        http2::serve(proxy, tokio::io::join(read, write), origin).await;
    }
}

/// A client's connection.
struct Connection {
    stream: Stream,
    exchange: Exchange,
    draining: Draining,
    served: u64,
}

/// What came from a client.
enum Received {
    Request,
    /// It speaks HTTP/2.
    Preface,
    End,
}

impl Connection {
    /// Serves requests. If the client sends the HTTP/2 preface, returns the connection and the bytes read so far.
    async fn run(mut self) -> Option<(Buffer, Stream)> {
        loop {
            let head = self.read_head().await;
            let mut client = Downstream::H1(&mut self.stream);
            let next = match head {
                Ok(Received::Request) => self.exchange.serve(&mut client).await,
                Ok(Received::Preface) => return Some((self.exchange.down, self.stream)),
                Ok(Received::End) => return None,
                Err(refusal) => self.exchange.refuse(&mut client, refusal).await,
            };
            self.served += 1;
            match next {
                Next::Request => {}
                Next::Close => {
                    self.linger().await;
                    return None;
                }
                Next::Abort => {
                    self.stream.reset_when_dropped();
                    return None;
                }
            }
        }
    }

    /// Waits for a request and reads its head.
    async fn read_head(&mut self) -> Result<Received, Refusal> {
        let mut seen = 0;
        let mut first_byte = None;
        loop {
            let limits = &self.exchange.proxy.limits;
            let bytes = self.exchange.down.bytes();
            let is_preface = self.served == 0 && !bytes.is_empty() && {
                let n = bytes.len().min(http2::PREFACE.len());
                bytes[..n] == http2::PREFACE[..n]
            };
            if is_preface && bytes.len() >= http2::PREFACE.len() {
                return Ok(Received::Preface);
            }
            if !is_preface && !bytes.is_empty() && may_be_complete(bytes, seen) {
                let is_complete = self.exchange.head.parse(bytes, &mut self.exchange.host)?;
                let len = if is_complete {
                    self.exchange.head.len
                } else {
                    bytes.len()
                };
                if len > limits.max_head_bytes {
                    return Err(too_large(bytes));
                }
                if is_complete {
                    return Ok(Received::Request);
                }
            }
            seen = bytes.len();
            if seen >= limits.max_head_bytes {
                return Err(too_large(bytes));
            }
            if seen == 0 {
                let limit = match self.served {
                    0 => limits.head_timeout,
                    _ => self.exchange.proxy.keep_alive(),
                };
                if !self.wait(limit).await {
                    return Ok(Received::End);
                }
                continue;
            }
            let since: &mut Instant = first_byte.get_or_insert_with(Instant::now);
            let limit = limits.head_timeout.saturating_sub(since.elapsed());
            let most = self.exchange.proxy.limits.max_head_bytes;
            let fill = self.exchange.down.fill(&mut self.stream, most);
            match self.exchange.timer.limit(limit, fill).await {
                Ok(Ok(0) | Err(_)) => return Ok(Received::End),
                Ok(Ok(_)) => {}
                Err(_) => return Err(TOO_SLOW),
            }
        }
    }

    /// Waits for the first bytes of a request, without holding a buffer. Returns `false` if none come.
    async fn wait(&mut self, limit: Duration) -> bool {
        self.exchange.release();
        let (stream, draining) = (&mut self.stream, &mut self.draining);
        let down = &mut self.exchange.down;
        let first_bytes = poll_fn(|context| {
            if let Poll::Ready(read) = down.poll_fill(context, stream) {
                return Poll::Ready(Some(read.is_ok_and(|n| n > 0)));
            }
            draining.poll_unpin(context).map(|()| None)
        });
        match self.exchange.timer.limit(limit, first_bytes).await {
            Ok(Some(is_there)) => is_there,
            // The drain has begun. A request may be on its way, so wait briefly; its answer closes the connection.
            Ok(None) => {
                let first_bytes = poll_fn(|context| down.poll_fill(context, stream));
                let limit = limit.min(LAST_REQUEST);
                matches!(self.exchange.timer.limit(limit, first_bytes).await, Ok(Ok(n)) if n > 0)
            }
            Err(_) => false,
        }
    }

    /// Closes our side, then reads until the client closes too. Otherwise more bytes from the client would cause a reset, which may
    /// destroy the answer before the client reads it.
    async fn linger(&mut self) {
        let (stream, down) = (&mut self.stream, &mut self.exchange.down);
        let (began, proxy) = (Instant::now(), &self.exchange.proxy);
        let drain = async {
            if stream.shutdown().await.is_err() {
                return;
            }
            loop {
                down.consume(down.len());
                let read = timeout(LINGER, down.fill(stream, Buffer::SMALL)).await;
                let delays_stop = proxy.drain.has_begun() && began.elapsed() > LINGER;
                if delays_stop || !matches!(read, Ok(Ok(1..))) {
                    return;
                }
            }
        };
        // After the time limit, close anyway.
        let _ = self.exchange.timer.limit(MAX_LINGER, drain).await;
    }
}

/// How long the router discards a client's bytes after its answer, so that the client can read the answer.
pub(super) const LINGER: Duration = Duration::from_secs(2);

/// The same for an HTTP/1 client that keeps sending: many read the answer only after their upload.
const MAX_LINGER: Duration = Duration::from_secs(30);

/// How long a client may take for one more request when the router has begun to stop.
const LAST_REQUEST: Duration = Duration::from_secs(1);

/// Refuses a head that begins with `bytes`.
fn too_large(bytes: &[u8]) -> Refusal {
    match bytes.contains(&b'\n') {
        true => Refusal {
            status: 431,
            why: "the head of the request is too large",
        },
        false => Refusal {
            status: 414,
            why: "the request line is too long",
        },
    }
}

const TOO_SLOW: Refusal = Refusal {
    status: 408,
    why: "the head of the request did not arrive in time",
};
