//! One HTTP/2 stream of a client.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use h2::{Reason, RecvStream, server::SendResponse};
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::timeout,
};

use super::body::{Incoming, Outgoing, Stage};
use crate::proxy::http1::LINGER;

/// A client that waits for the answer to its request.
#[derive(Debug)]
pub(crate) struct Client {
    /// Only the task of the connection takes this lock, so it is never contended.
    body: Mutex<Incoming>,
    answer: Outgoing,
}

impl Client {
    pub(super) fn new(body: RecvStream, is_chunked: bool, respond: SendResponse<Bytes>) -> Self {
        Self {
            body: Mutex::new(Incoming::new(body, is_chunked, None)),
            answer: Outgoing::new(Stage::Head(respond)),
        }
    }

    /// Both directions, to be used at the same time.
    pub(crate) fn split(&self) -> (FromClient<'_>, &Outgoing) {
        (FromClient(self), &self.answer)
    }

    /// Does `work`, and [reads ahead](Incoming::read_ahead) whenever it waits.
    pub(super) async fn reading_ahead<T>(&self, mut work: Pin<&mut impl Future<Output = T>>) -> T {
        poll_fn(|context| {
            let polled = work.as_mut().poll(context);
            if polled.is_pending() {
                self.body.lock().read_ahead(context);
            }
            polled
        })
        .await
    }

    /// Has the client reset the stream?
    pub(super) async fn is_gone(&self) -> bool {
        poll_fn(|context| Poll::Ready(self.answer.poll_gone(context).is_ready())).await
    }

    /// Keeps the stream open until the client has finished sending: many clients drop the answer when the stream is reset.
    pub(super) async fn linger(&mut self) {
        let body = self.body.get_mut();
        if body.has_ended {
            return;
        }
        // After the time limit, close anyway.
        let _ = timeout(LINGER, body.discard()).await;
    }

    pub(super) fn reset(&self, reason: Reason) {
        self.answer.reset(reason);
    }
}

/// After an upgrade, the stream is read and written like a connection.
impl AsyncRead for &Client {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.body.lock().poll_read(context, buffer).map_ok(drop)
    }
}

impl AsyncWrite for &Client {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.answer.poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.answer.end(HeaderMap::new()))
    }
}

/// Reads the request body. After its end, reading waits until the client resets the stream, and then fails.
#[derive(Debug)]
pub(crate) struct FromClient<'c>(&'c Client);

impl FromClient<'_> {
    /// Waits until the client resets the stream, or its connection ends.
    pub(crate) async fn gone(&self) {
        poll_fn(|context| self.0.answer.poll_gone(context)).await;
    }
}

impl AsyncRead for FromClient<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if ready!(self.0.body.lock().poll_read(context, buffer))? {
            return Poll::Ready(Ok(()));
        }
        ready!(self.0.answer.poll_gone(context));
        Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
    }
}
