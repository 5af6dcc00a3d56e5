//! A request to a backend in HTTP/2, on a connection that many requests share.

use std::{
    future::Future as _,
    io,
    pin::Pin,
    sync::OnceLock,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use h2::{
    Reason,
    client::{self, ResponseFuture, SendRequest},
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, ReadBuf},
    net::TcpStream,
};

use super::body::{Incoming, Outgoing, Stage, Unsent};
use crate::{body::Body, forward::translate};

/// The HTTP/2 connections to one backend.
#[derive(Debug, Default)]
pub(crate) struct Http2Pool(Mutex<Vec<SendRequest<Bytes>>>);

impl Http2Pool {
    /// The most connections; more requests wait for others to end.
    const MAX: usize = 16;
    /// The requests that share a connection; most servers allow no more streams.
    const STREAMS: usize = 100;

    /// The connection to use while the backend has `in_flight` requests; `None` if it has to be opened.
    fn find(&self, in_flight: usize) -> Option<SendRequest<Bytes>> {
        let connections = self.0.lock();
        let wanted = (in_flight / Self::STREAMS).min(Self::MAX - 1);
        connections.get(wanted).cloned()
    }

    fn keep(&self, connection: SendRequest<Bytes>) {
        let mut connections = self.0.lock();
        if connections.len() == Self::MAX {
            connections.remove(0);
        }
        connections.push(connection);
    }

    /// Drops the connections from the pool. Each ends with its last request.
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }
}

/// One request to an HTTP/2 backend, and its answer.
#[derive(Debug)]
pub(crate) struct Backend {
    connection: SendRequest<Bytes>,
    request: OnceLock<Outgoing>,
    answer: Mutex<Answer>,
}

#[derive(Debug)]
enum Answer {
    /// The request is not sent yet.
    None,
    /// Waiting for the final head, with the unread text of an interim response.
    Head(ResponseFuture, Bytes),
    Body(Incoming),
    /// The request could not be sent.
    Unsent,
}

impl Backend {
    /// Takes a pooled connection if `may_reuse` allows it, or else makes one with `connect`.
    pub(crate) async fn open(
        http2_pool: &Http2Pool,
        in_flight: usize,
        may_reuse: bool,
        connect: impl Future<Output = io::Result<TcpStream>>,
    ) -> io::Result<Self> {
        let found = may_reuse.then(|| http2_pool.find(in_flight)).flatten();
        let connection = match found {
            Some(connection) => connection,
            None => {
                let handshake = client::Builder::new()
                    .enable_push(false)
                    .handshake(connect.await?);
                let (connection, driver) = handshake.await.map_err(io::Error::other)?;
                // The task ends when the connection has left the pool and its last request has ended.
                tokio::spawn(async move {
                    if let Err(error) = driver.await {
                        tracing::debug!(%error, "a connection to a backend has ended");
                    }
                });
                http2_pool.keep(connection.clone());
                connection
            }
        };
        Ok(Self {
            connection,
            request: OnceLock::new(),
            answer: Mutex::new(Answer::None),
        })
    }

    /// Sends the request whose HTTP/1 head is in `text`. With `as_a_whole`, the complete body follows in `text` and is sent too.
    pub(crate) async fn ask(&self, text: &[u8], as_a_whole: bool) -> Result<(), Unsent> {
        let asked = async {
            let (head, framing, len) = translate::request(text)?;
            let mut connection = self.connection.clone().ready().await.ok()?;
            let (answer, body) = connection.send_request(head, framing.is_empty()).ok()?;
            Some((answer, body, framing, len))
        };
        let Some((answer, body, framing, len)) = asked.await else {
            *self.answer.lock() = Answer::Unsent;
            return Err(Unsent::Refused);
        };
        *self.answer.lock() = Answer::Head(answer, Bytes::new());
        let request = self
            .request
            .get_or_init(|| Outgoing::new(Stage::Body(body)));
        if as_a_whole && !framing.is_empty() {
            let mut body = Body::new(framing);
            request
                .pass_on(&mut body, &text[len..], &mut Vec::new())
                .await?;
        }
        Ok(())
    }

    /// Sends the part of the body that is in `text`. Returns how many bytes of `text` were used.
    pub(crate) async fn pass_on(
        &self,
        body: &mut Body,
        text: &[u8],
        framing: &mut Vec<u8>,
    ) -> Result<usize, Unsent> {
        let request = self.request.get().ok_or(Unsent::Refused)?;
        let (taken, _) = request.pass_on(body, text, framing).await?;
        Ok(taken)
    }
}

/// Reads the answer as HTTP/1 text. `NotConnected` means that the connection had ended before the request was sent, and
/// `ConnectionRefused` that the backend did not process the request.
impl AsyncRead for &Backend {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut answer = self.answer.lock();
        if let Answer::Head(head, word) = &mut *answer {
            // An error is left for the final head below, which tells whether the request was processed.
            if word.is_empty()
                && let Poll::Ready(Some(Ok(informed))) = head.poll_informational(context)
            {
                let (informed, ()) = informed.into_parts();
                let mut text = Vec::new();
                translate::write_response(&mut text, &informed, false);
                *word = text.into();
            }
            if !word.is_empty() {
                let n = word.len().min(buffer.remaining());
                buffer.put_slice(&word.split_to(n));
                return Poll::Ready(Ok(()));
            }
            let response = ready!(Pin::new(head).poll(context)).map_err(|error| {
                let is_refused = error.reason() == Some(Reason::REFUSED_STREAM)
                    || (error.is_go_away() && error.reason() == Some(Reason::NO_ERROR));
                match is_refused {
                    true => io::ErrorKind::ConnectionRefused.into(),
                    false => io::Error::other(error),
                }
            })?;
            let (head, body) = response.into_parts();
            let mut text = Vec::new();
            let is_chunked = translate::write_response(&mut text, &head, !body.is_end_stream());
            *answer = Answer::Body(Incoming::new(body, is_chunked, Some(text.into())));
        }
        match &mut *answer {
            // No waker is needed: the same task sends the request, and polls here afterwards.
            Answer::None | Answer::Head(..) => Poll::Pending,
            Answer::Body(body) => body.poll_read(context, buffer).map_ok(drop),
            Answer::Unsent => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}
