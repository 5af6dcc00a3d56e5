//! The client's side of an exchange.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use jiff::Timestamp;
use tokio::io::{AsyncRead, ReadBuf};

use super::http2;
use crate::{
    forward::{ResponseFacts, translate},
    head::{BadResponse, ResponseHead},
    stream::{Reader, Stream, Writer},
};

/// A client that waits for the answer to its request.
#[derive(Debug)]
pub(super) enum Downstream<'c> {
    H1(&'c mut Stream),
    H2(&'c http2::Client),
}

/// What comes from a client, in the form of HTTP/1. An error or the end mean that the client is gone.
#[derive(Debug)]
pub(super) enum FromClient<'c> {
    H1(Reader<'c>),
    H2(http2::FromClient<'c>),
}

/// What goes to a client.
#[derive(Debug)]
pub(super) enum ToClient<'c> {
    H1(Writer<'c>),
    H2(&'c http2::Outgoing),
}

impl Downstream<'_> {
    /// Both directions, to be used at the same time.
    pub(super) fn split(&mut self) -> (FromClient<'_>, ToClient<'_>) {
        match self {
            Self::H1(stream) => {
                let (read, write) = stream.split();
                (FromClient::H1(read), ToClient::H1(write))
            }
            Self::H2(client) => {
                let (read, answer) = client.split();
                (FromClient::H2(read), ToClient::H2(answer))
            }
        }
    }
}

impl ToClient<'_> {
    /// Sends a head or a piece of a body.
    pub(super) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::H1(stream) => stream.send(bytes).await,
            Self::H2(answer) => answer.send(bytes, false).await,
        }
    }

    /// Sends one after the other, in one write if the system takes as much.
    pub(super) async fn send_both(&mut self, first: &[u8], second: &[u8]) -> io::Result<()> {
        match self {
            Self::H1(stream) => stream.send_both(first, second).await,
            Self::H2(answer) => {
                answer.send(first, false).await?;
                answer.send(second, false).await
            }
        }
    }

    /// Sends a whole response, which is in `text` in the form of HTTP/1.
    pub(super) async fn send_response(&mut self, text: &[u8]) -> io::Result<()> {
        let answer = match self {
            Self::H1(stream) => return stream.send(text).await,
            Self::H2(answer) => answer,
        };
        let mut head = ResponseHead::default();
        let parsed = head.parse(text, false);
        parsed.map_err(|BadResponse(why)| io::Error::other(why))?;
        let facts = ResponseFacts {
            close: false,
            is_http_10: false,
            cookie: None,
            hsts: false,
            now: Timestamp::now(),
        };
        let body = &text[head.len..];
        answer.send_head(translate::response(&head, text, &facts), body.is_empty())?;
        answer.send(body, true).await
    }
}

impl AsyncRead for FromClient<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::H1(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::H2(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}
