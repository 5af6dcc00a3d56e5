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

/// The connections to one backend.
#[derive(Debug, Default)]
pub(crate) struct Http2Pool(Mutex<Vec<SendRequest<Bytes>>>);

impl Http2Pool {
    /// The most connections; more requests wait for others to end.
    const MAX: usize = 16;
    /// So many requests at a time have a connection; most servers allow no more.
    const STREAMS: usize = 100;

    /// A connection with room for another request, where there are `in_flight`.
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

    /// Forgets them: they end when their last request has.
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }
}

/// A request, and the way for its answer.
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
    /// Word about the answer comes first, such as `100 Continue`, with what is not read of it yet.
    Head(ResponseFuture, Bytes),
    Body(Incoming),
    /// The request could not be sent.
    Unsent,
}

impl Backend {
    /// On a connection that is there, if one may be reused, or else a new one that `connect` makes.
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
                // It ends with the last request that uses it, once it was forgotten.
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

    /// Sends the head of a request, which is in `text` in the form of HTTP/1, with its body if that is there `as_a_whole`.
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

    /// Sends what `text` has of the body; returns how much of the text that was.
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

/// The answer in the form of HTTP/1. `NotConnected` means that the connection had ended before the request, and
/// `ConnectionRefused` that the backend has not looked at it.
impl AsyncRead for &Backend {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut answer = self.answer.lock();
        if let Answer::Head(head, word) = &mut *answer {
            if word.is_empty()
                && let Poll::Ready(Some(informed)) = head.poll_informational(context)
            {
                let (informed, ()) = informed.map_err(io::Error::other)?.into_parts();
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
            // The same task sends the request, and looks here again when it has.
            Answer::None | Answer::Head(..) => Poll::Pending,
            Answer::Body(body) => body.poll_read(context, buffer).map_ok(drop),
            Answer::Unsent => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}
