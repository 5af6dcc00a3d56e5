//! Moves a body from one socket to another inside the kernel, which then need not copy it.
//!
//! `splice` needs a pipe between the sockets. Each thread has one, and empties it before anything else runs. So a slow client holds no
//! pipe, and no client gets another's bytes.

use std::{cell::Cell, io, os::fd::OwnedFd};

use rustix::{
    net::{SendFlags, send},
    pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice},
};
use tokio::{io::Interest, net::TcpStream};

use crate::buffer::Buffer;

/// The result of [`pass_on`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Spliced {
    /// So many bytes were taken from the sender. 0: it has none at present.
    Taken(usize),
    /// Nothing was taken, and the caller must copy the rest: the stream has ended or failed, or this system cannot splice.
    No,
}

/// Sends `unsent`, and then at most `most` bytes that `from` has ready. It never waits.
///
/// Bytes that `to` does not take are in `unsent` afterwards. Writing them also tells whether `to` has failed.
pub(super) fn pass_on(
    from: &TcpStream,
    to: &TcpStream,
    unsent: &mut Vec<u8>,
    most: u64,
) -> io::Result<Spliced> {
    let Some(pipe) = PIPE.take().or_else(Pipe::open) else {
        return Ok(Spliced::No);
    };
    let most = usize::try_from(most).map_or(Buffer::LARGE, |most| most.min(Buffer::LARGE));
    let flags = SpliceFlags::NONBLOCK;
    let fill = || Ok(splice(from, None, &pipe.write, None, most, flags)?);
    // The socket stays marked as readable after the last byte, so the pool looks for bytes beyond the body before it is used again.
    let spliced = match from.try_io(Interest::READABLE, fill) {
        Ok(taken @ 1..) => {
            // After an error the pipe is closed, because it may not be empty.
            pipe.empty(taken, to, unsent)?;
            Spliced::Taken(taken)
        }
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Spliced::Taken(0),
        Ok(0) | Err(_) => Spliced::No,
    };
    PIPE.set(Some(pipe));
    Ok(spliced)
}

struct Pipe {
    read: OwnedFd,
    write: OwnedFd,
}

thread_local! {
    static PIPE: Cell<Option<Pipe>> = const { Cell::new(None) };
}

impl Pipe {
    fn open() -> Option<Self> {
        let (read, write) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).ok()?;
        // Each packet takes the room of a page. A smaller pipe only needs more calls.
        let _ = fcntl_setpipe_size(&write, 4 * Buffer::LARGE);
        Some(Self { read, write })
    }

    /// Sends `unsent` and the `len` bytes in the pipe, as far as `to` takes them. The rest ends up in `unsent`.
    fn empty(&self, mut len: usize, to: &TcpStream, unsent: &mut Vec<u8>) -> io::Result<()> {
        if !unsent.is_empty() {
            let sent = send(to, unsent, SendFlags::MORE | SendFlags::NOSIGNAL);
            unsent.drain(..sent.unwrap_or(0));
        }
        if unsent.is_empty() {
            len -= splice(&self.read, None, to, None, len, SpliceFlags::NONBLOCK).unwrap_or(0);
        }
        let start = unsent.len();
        unsent.reserve_exact(len);
        unsent.resize(start + len, 0);
        match len == 0 || rustix::io::read(&self.read, &mut unsent[start..])? == len {
            true => Ok(()),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}
