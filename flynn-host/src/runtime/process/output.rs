//! Copies a job's output into its log and to attached clients.

use std::{
    io::{self, Read, Write},
    net::Shutdown,
    os::{fd::AsFd, unix::net::UnixStream},
    sync::Arc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, poll};

use crate::{
    attach::{Channel, Frame},
    clock::{wall_micros, wall_ms},
    log::{Cursor, LogLine, LogStream, LogTarget, writer::LogWriter},
    runtime::ExitStatus,
};

/// A job's two output streams.
#[derive(Debug)]
pub(super) struct Output {
    waits_for_readers: bool,
    inner: Mutex<Inner>,
    /// Told when a stream has ended.
    ended: Condvar,
}

#[derive(Debug)]
struct Inner {
    log: Option<LogWriter>,
    splitters: [crate::log::LineSplitter; 2],
    /// How many lines could not be written since the last successful write, and why.
    lost: Option<(u64, String)>,
    readers: Vec<Reader>,
    next_reader: u64,
    open_streams: usize,
    exit: Option<u32>,
}

#[derive(Debug, Clone)]
struct Reader {
    id: u64,
    queue: Arc<Queue>,
    stream: Arc<UnixStream>,
}

impl Output {
    pub(super) fn open(log: Option<&LogTarget>, waits_for_readers: bool) -> io::Result<Self> {
        Ok(Self {
            waits_for_readers,
            inner: Mutex::new(Inner {
                log: log.map(LogWriter::open).transpose()?,
                splitters: Default::default(),
                lost: None,
                readers: Vec::new(),
                next_reader: 0,
                open_streams: 0,
                exit: None,
            }),
            ended: Condvar::new(),
        })
    }

    /// Says that a stream will be pumped, before the job starts.
    pub(super) fn expect_stream(&self) {
        self.inner.lock().open_streams += 1;
    }

    /// Reads a stream to its end.
    pub(super) fn pump(&self, channel: Channel, mut pipe: impl Read + AsFd) {
        let mut buffer = vec![0; CHUNK];
        loop {
            match pipe.read(&mut buffer) {
                Ok(0) => break,
                Ok(count) => self.deliver(channel, &buffer[..count]),
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                // Terminals do not block: see `Streams::connect`.
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    let _ = poll(&mut [PollFd::new(&pipe, PollFlags::IN)], None);
                }
                Err(_) => break,
            }
        }
        self.deliver(channel, &[]);
        self.end_stream();
    }

    /// Says that nothing more comes of a stream that was expected.
    pub(super) fn end_stream(&self) {
        self.inner.lock().open_streams -= 1;
        self.ended.notify_all();
    }

    /// Takes bytes of a stream; empty ones end it.
    fn deliver(&self, channel: Channel, bytes: &[u8]) {
        let (index, stream) = match channel {
            Channel::Stderr => (1, LogStream::Stderr),
            Channel::Stdin | Channel::Stdout | Channel::Host => (0, LogStream::Stdout),
        };
        let readers = {
            let mut inner = self.inner.lock();
            if inner.log.is_some() {
                let mut records = Vec::new();
                let splitter = &mut inner.splitters[index];
                if bytes.is_empty() {
                    splitter.finish(wall_micros(), stream, false, &mut records);
                } else {
                    splitter.feed(wall_micros(), stream, bytes, &mut records);
                }
                inner.log(&records);
            }
            inner.readers.clone()
        };
        // Sent outside the lock, so that a slow reader blocks only this stream.
        let frame = Frame::Data(channel, Bytes::copy_from_slice(bytes));
        for reader in readers {
            if !reader.queue.push(&frame, self.waits_for_readers) {
                let _ = reader.stream.shutdown(Shutdown::Both);
                self.inner.lock().readers.retain(|r| r.id != reader.id);
            }
        }
    }

    /// Adds a reader, and returns the end of the log and the reader's queue: all output is in exactly one of the two. A job without a
    /// log has one reader at a time; a second one gets `None`.
    pub(super) fn attach(
        &self,
        stream: Arc<UnixStream>,
    ) -> io::Result<Option<(Option<Cursor>, Arc<Queue>)>> {
        let mut inner = self.inner.lock();
        inner
            .readers
            .retain(|reader| !reader.queue.state.lock().is_gone);
        if inner.log.is_none() && !inner.readers.is_empty() {
            return Ok(None);
        }
        let log_end = inner.log.as_mut().map(LogWriter::end).transpose()?;
        let queue = Arc::new(Queue::default());
        for (splitter, channel) in inner
            .splitters
            .iter()
            .zip([Channel::Stdout, Channel::Stderr])
        {
            if !splitter.partial().is_empty() {
                let begun = Bytes::copy_from_slice(splitter.partial());
                queue.push(&Frame::Data(channel, begun), false);
            }
        }
        if let Some(code) = inner.exit {
            queue.close([Frame::Exit(code)]);
        } else {
            let id = inner.next_reader;
            inner.next_reader += 1;
            inner.readers.push(Reader {
                id,
                queue: Arc::clone(&queue),
                stream,
            });
        }
        Ok(Some((log_end, queue)))
    }

    /// Waits until both streams of a command that has ended are read, however slow the clients are. The wait is bounded, because a
    /// child of the command may keep the streams open.
    pub(super) fn wait_until_read(&self) {
        let mut inner = self.inner.lock();
        for reader in &inner.readers {
            reader.queue.make_room_for_the_rest();
        }
        self.ended
            .wait_while_for(&mut inner, |i| i.open_streams > 0, PIPES_TIMEOUT);
    }

    /// Sends the exit status to all readers, and closes their queues.
    pub(super) fn finish(&self, status: &ExitStatus) {
        let code = u32::try_from(status.code).unwrap_or(255);
        let readers = {
            let mut inner = self.inner.lock();
            inner.exit = Some(code);
            std::mem::take(&mut inner.readers)
        };
        for reader in readers {
            let error = status.error.clone().map(Frame::Error);
            reader
                .queue
                .close(error.into_iter().chain([Frame::Exit(code)]));
        }
    }
}

impl Inner {
    /// Writes records. Lines that cannot be written are counted, and the count is logged with the next successful write.
    fn log(&mut self, records: &[u8]) {
        let Some(log) = &mut self.log else { return };
        if records.is_empty() {
            return;
        }
        let lines = records.iter().filter(|b| **b == b'\n').count() as u64;
        let written = match &self.lost {
            None => log.append(records),
            Some((lost, why)) => {
                let notice = LogLine::host(wall_ms(), format!("{lost} lines were lost: {why}"));
                let mut all = Vec::new();
                crate::log::encode_line(&notice, &mut all);
                all.extend_from_slice(records);
                log.append(&all)
            }
        };
        self.lost = match (written, self.lost.take()) {
            (Ok(()), _) => None,
            (Err(e), before) => Some((before.map_or(0, |(n, _)| n) + lines, e.to_string())),
        };
    }
}

/// The encoded frames that wait for one reader, bounded in bytes.
#[derive(Debug, Default)]
pub(super) struct Queue {
    state: Mutex<Queued>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Queued {
    bytes: BytesMut,
    /// Room beyond [`QUEUE_BYTES`].
    extra: usize,
    /// Nothing more will come.
    is_closed: bool,
    /// Nobody reads any more.
    is_gone: bool,
}

impl Queue {
    /// Adds a frame; waits for room if `waits`. Returns false if the reader has gone or is too slow.
    fn push(&self, frame: &Frame, waits: bool) -> bool {
        let is_full = |q: &Queued| q.bytes.len() >= QUEUE_BYTES + q.extra;
        let mut state = self.state.lock();
        if waits {
            self.changed
                .wait_while(&mut state, |q| is_full(q) && !q.is_closed);
        }
        if state.is_closed {
            // The output of a process that has outlived the command.
            return !state.is_gone;
        }
        if is_full(&state) {
            return false;
        }
        frame.encode(&mut state.bytes);
        self.changed.notify_all();
        true
    }

    /// Makes room for what a process that has ended left in its pipes.
    fn make_room_for_the_rest(&self) {
        self.state.lock().extra = PIPES_BYTES;
        self.changed.notify_all();
    }

    /// Adds the last frames, however full the queue is.
    fn close(&self, last: impl IntoIterator<Item = Frame>) {
        let mut state = self.state.lock();
        for frame in last {
            frame.encode(&mut state.bytes);
        }
        state.is_closed = true;
        self.changed.notify_all();
    }

    /// Waits for bytes and takes all of them; `None` when the queue is closed.
    fn take(&self) -> Option<BytesMut> {
        let mut state = self.state.lock();
        self.changed
            .wait_while(&mut state, |q| q.bytes.is_empty() && !q.is_closed);
        let bytes = state.bytes.split();
        self.changed.notify_all();
        (!bytes.is_empty()).then_some(bytes)
    }

    /// Ends it from the reader's side.
    pub(super) fn leave(&self) {
        {
            let mut state = self.state.lock();
            state.is_gone = true;
            state.is_closed = true;
        }
        self.changed.notify_all();
    }

    /// Writes what comes to the reader, until its end or the reader's.
    pub(super) fn write_to(&self, mut reader: &UnixStream) {
        while let Some(bytes) = self.take() {
            if reader.write_all(&bytes).is_err() {
                break;
            }
        }
        self.leave();
        let _ = reader.shutdown(Shutdown::Both);
    }
}

/// How much is read from a stream at once.
const CHUNK: usize = 16 * 1024;

/// How much waits for one reader.
const QUEUE_BYTES: usize = 4 << 20;

/// How long streams may stay open after the last process of the job has gone.
const PIPES_TIMEOUT: Duration = Duration::from_secs(2);

/// Room for the content of both pipes. A process can enlarge each to 1 MiB.
const PIPES_BYTES: usize = 4 << 20;

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn a_reader_that_stalls_gets_the_last_output_before_the_status() {
        let output = Output::open(None, true).unwrap();
        let (stream, _other_end) = UnixStream::pair().unwrap();
        let (_, queue) = output.attach(Arc::new(stream)).unwrap().unwrap();
        for _ in 0..QUEUE_BYTES / CHUNK {
            output.deliver(Channel::Stdout, &[0; CHUNK]);
        }
        let (pipe, mut job) = io::pipe().unwrap();
        job.write_all(&[0; 3 * CHUNK]).unwrap();
        drop(job);
        output.expect_stream();

        thread::scope(|scope| {
            scope.spawn(|| output.pump(Channel::Stdout, pipe));
            output.wait_until_read();
            output.finish(&ExitStatus::now(0, None));
        });

        let mut received = queue.take().unwrap();
        let mut count = 0;
        let last = loop {
            match Frame::decode(&mut received).unwrap() {
                Some(Frame::Data(_, bytes)) => count += bytes.len(),
                other => break other,
            }
        };
        assert_eq!(
            (count, last),
            (QUEUE_BYTES + 3 * CHUNK, Some(Frame::Exit(0)))
        );
    }
}
