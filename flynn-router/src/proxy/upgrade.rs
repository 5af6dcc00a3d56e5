//! Two connections joined, byte for byte.

use std::{
    io,
    pin::Pin,
    sync::atomic::{AtomicBool, Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use rustix::net::sockopt::set_socket_linger;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf, copy_bidirectional_with_sizes},
    net::TcpStream,
    time::sleep,
};

use super::{downstream::Downstream, upstream::Upstream};
use crate::buffer::Buffer;

/// Copies bytes both ways, starting with those already buffered. Ends when both sides have closed, or after no bytes have moved for
/// between one and two `idle_timeout`s.
pub(super) async fn join(
    client: &mut Downstream<'_>,
    backend: &mut Upstream,
    from_client: &mut Buffer,
    from_backend: &mut Buffer,
    idle_timeout: Duration,
) -> io::Result<()> {
    let Upstream::H1(backend) = backend else {
        // An HTTP/2 backend is never asked to upgrade.
        return Err(io::ErrorKind::InvalidInput.into());
    };
    super::connect::make_tunnel(backend);
    let activity = &Activity::new();
    match client {
        Downstream::H1(stream) => {
            let client = Watched {
                stream,
                activity,
                on_end: |_| {},
            };
            carry(client, backend, from_client, from_backend, idle_timeout).await
        }
        Downstream::H2(stream) => {
            let client = Watched {
                stream,
                activity,
                on_end: |_| {},
            };
            carry(client, backend, from_client, from_backend, idle_timeout).await
        }
    }
}

async fn carry<S: AsyncRead + AsyncWrite + Unpin>(
    mut client: Watched<'_, S>,
    backend: &mut TcpStream,
    from_client: &mut Buffer,
    from_backend: &mut Buffer,
    idle_timeout: Duration,
) -> io::Result<()> {
    let activity = client.activity;
    let copying = async {
        backend.write_all(from_client.bytes()).await?;
        client.write_all(from_backend.bytes()).await?;
        client.flush().await?;
        for buffer in [from_client, from_backend] {
            buffer.consume(buffer.len());
            buffer.release();
        }
        copy_bidirectional_with_sizes(&mut client, backend, Buffer::LARGE, Buffer::LARGE).await
    };
    let idle = async {
        while activity.has_moved.swap(false, Ordering::Relaxed) {
            sleep(idle_timeout).await;
        }
    };
    tokio::select! {
        copied = copying => copied.map(drop),
        () = idle => Ok(()),
    }
}

/// Copies bytes both ways, and returns how many went up and down. The connections may be silent for ever while the backend's side
/// is open. After its end the client may go on sending, until no bytes have moved for between one and two `idle_timeout`s.
///
/// A side that has not got the other's end is reset when it is closed, also if this future is dropped or the process is killed.
pub(super) async fn join_raw(
    stream: &mut TcpStream,
    backend: &mut TcpStream,
    idle_timeout: Duration,
) -> io::Result<(u64, u64)> {
    // A clean end would make a cut-off stream look whole.
    let _ = (stream.set_zero_linger(), backend.set_zero_linger());
    let activity = &Activity::new();
    // A whole stream gets no reset, which would discard its unsent bytes.
    let on_end = |stream: &TcpStream| _ = set_socket_linger(stream, None);
    let mut client = Watched {
        stream,
        activity,
        on_end,
    };
    let mut backend = Watched {
        stream: backend,
        activity: &Activity::new(),
        on_end,
    };
    let copying =
        copy_bidirectional_with_sizes(&mut client, &mut backend, Buffer::LARGE, Buffer::LARGE);
    let abandoned = async {
        while activity.has_moved.swap(false, Ordering::Relaxed)
            || !activity.is_shut_down.load(Ordering::Relaxed)
        {
            sleep(idle_timeout).await;
        }
    };
    tokio::select! {
        copied = copying => copied,
        () = abandoned => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// The traffic of a connection so far.
struct Activity {
    has_moved: AtomicBool,
    /// The other side's end was passed on to this connection.
    is_shut_down: AtomicBool,
}

impl Activity {
    fn new() -> Self {
        Self {
            has_moved: AtomicBool::new(true),
            is_shut_down: AtomicBool::new(false),
        }
    }
}

/// A connection that tells whether anything has moved on it.
struct Watched<'s, S> {
    stream: &'s mut S,
    activity: &'s Activity,
    /// Called when the other side's end was passed on to it.
    on_end: fn(&S),
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut *self.stream).poll_read(context, buffer))?;
        self.activity.has_moved.store(true, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<'_, S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut *self.stream).poll_write(context, bytes))?;
        self.activity.has_moved.store(true, Ordering::Relaxed);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut *self.stream).poll_shutdown(context))?;
        self.activity.has_moved.store(true, Ordering::Relaxed);
        self.activity.is_shut_down.store(true, Ordering::Relaxed);
        (self.on_end)(self.stream);
        Poll::Ready(Ok(()))
    }
}
