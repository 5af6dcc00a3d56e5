//! A connection, below HTTP.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf},
    net::{
        TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
};

use crate::tls::TlsStream;

/// A connection to a client, encrypted or not.
#[derive(Debug)]
pub(crate) enum Stream {
    Tcp(TcpStream),
    Tls(Box<TlsStream>),
}

impl Stream {
    /// Both directions, to be used at the same time by one task.
    pub(crate) fn split(&mut self) -> (Reader<'_>, Writer<'_>) {
        match self {
            Self::Tcp(stream) => {
                let (read, write) = stream.split();
                (Reader::Tcp(read), Writer::Tcp(write))
            }
            Self::Tls(stream) => (Reader::Tls(stream), Writer::Tls(stream)),
        }
    }

    /// Makes the connection end with a reset, so that the client does not take a partial answer for a complete one.
    pub(crate) fn reset_when_dropped(&self) {
        // If that fails, the connection is gone already.
        let _ = match self {
            Self::Tcp(stream) => stream.set_zero_linger(),
            Self::Tls(stream) => stream.lock().get_ref().0.set_zero_linger(),
        };
    }

    /// Did ALPN choose HTTP/2?
    pub(crate) fn is_for_http2(&self) -> bool {
        match self {
            Self::Tcp(_) => false,
            Self::Tls(stream) => stream.lock().get_ref().1.alpn_protocol() == Some(b"h2"),
        }
    }

    /// Ready when there may be something to read. For TLS that is always, because rustls may hold decrypted bytes.
    pub(crate) fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Tcp(stream) => stream.poll_read_ready(context),
            Self::Tls(_) => Poll::Ready(Ok(())),
        }
    }
}

/// What comes from a connection.
#[derive(Debug)]
pub(crate) enum Reader<'s> {
    Tcp(ReadHalf<'s>),
    Tls(&'s TlsStream),
}

/// What goes to a connection.
#[derive(Debug)]
pub(crate) enum Writer<'s> {
    Tcp(WriteHalf<'s>),
    Tls(&'s TlsStream),
}

impl Writer<'_> {
    /// Sends all of `bytes`. An encrypted stream may have taken them without having sent them, so it is flushed.
    pub(crate) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes).await?;
        self.flush().await
    }

    /// As [`send`](Self::send), one after the other, in one write if the system takes as much.
    pub(crate) async fn send_both(&mut self, first: &[u8], second: &[u8]) -> io::Result<()> {
        let sent = match second.is_empty() {
            true => 0,
            false => {
                let pieces = [IoSlice::new(first), IoSlice::new(second)];
                self.write_vectored(&pieces).await?
            }
        };
        for piece in [
            first.get(sent..),
            second.get(sent.saturating_sub(first.len())..),
        ] {
            self.write_all(piece.unwrap_or_default()).await?;
        }
        self.flush().await
    }
}

macro_rules! read_by_variant {
    ($type:ty) => {
        impl AsyncRead for $type {
            fn poll_read(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                buffer: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    Self::Tcp(stream) => Pin::new(stream).poll_read(context, buffer),
                    Self::Tls(stream) => Pin::new(&mut *stream.lock()).poll_read(context, buffer),
                }
            }
        }
    };
}

macro_rules! write_by_variant {
    ($type:ty) => {
        impl AsyncWrite for $type {
            fn poll_write(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                bytes: &[u8],
            ) -> Poll<io::Result<usize>> {
                match self.get_mut() {
                    Self::Tcp(stream) => Pin::new(stream).poll_write(context, bytes),
                    Self::Tls(stream) => Pin::new(&mut *stream.lock()).poll_write(context, bytes),
                }
            }

            fn poll_write_vectored(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
                pieces: &[IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                match self.get_mut() {
                    Self::Tcp(stream) => Pin::new(stream).poll_write_vectored(context, pieces),
                    Self::Tls(stream) => {
                        Pin::new(&mut *stream.lock()).poll_write_vectored(context, pieces)
                    }
                }
            }

            fn is_write_vectored(&self) -> bool {
                true
            }

            fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    Self::Tcp(stream) => Pin::new(stream).poll_flush(context),
                    Self::Tls(stream) => Pin::new(&mut *stream.lock()).poll_flush(context),
                }
            }

            fn poll_shutdown(
                self: Pin<&mut Self>,
                context: &mut Context<'_>,
            ) -> Poll<io::Result<()>> {
                match self.get_mut() {
                    Self::Tcp(stream) => Pin::new(stream).poll_shutdown(context),
                    Self::Tls(stream) => Pin::new(&mut *stream.lock()).poll_shutdown(context),
                }
            }
        }
    };
}

read_by_variant!(Stream);
read_by_variant!(Reader<'_>);
write_by_variant!(Stream);
write_by_variant!(Writer<'_>);
