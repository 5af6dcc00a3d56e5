//! HTTP/2 bodies: received frames are read as HTTP/1 text, and HTTP/1 text is sent as frames.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use h2::{RecvStream, SendStream, server::SendResponse};
use http::{HeaderMap, HeaderValue, Response};
use parking_lot::Mutex;
use tokio::{io::ReadBuf, sync::oneshot};

use crate::{
    body::{BadChunk, Body, Part},
    forward::translate,
};

/// A body that arrives.
#[derive(Debug)]
pub(super) struct Incoming {
    frames: RecvStream,
    is_chunked: bool,
    /// What was received and not read yet, with the framing of HTTP/1 around it.
    text: VecDeque<Bytes>,
    /// The data of the frames that were [read ahead](Self::read_ahead), in pieces that are freed one by one.
    ahead: VecDeque<Vec<u8>>,
    pub(super) has_ended: bool,
}

impl Incoming {
    /// Small frames are joined up to the size of a full one.
    const PIECE_BYTES: usize = 16 * 1024;

    /// A body that follows `head`.
    pub(super) fn new(frames: RecvStream, is_chunked: bool, head: Option<Bytes>) -> Self {
        Self {
            has_ended: frames.is_end_stream(),
            frames,
            is_chunked,
            text: head.into_iter().collect(),
            ahead: VecDeque::new(),
        }
    }

    /// Reads some text. Returns `false` at the end of the body.
    pub(super) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<bool>> {
        while self.text.is_empty() {
            if self.has_ended {
                return Poll::Ready(Ok(false));
            }
            ready!(self.poll_frame(context))?;
        }
        while let Some(text) = self.text.front_mut()
            && buffer.remaining() > 0
        {
            let n = text.len().min(buffer.remaining());
            buffer.put_slice(&text.split_to(n));
            if text.is_empty() {
                self.text.pop_front();
            }
        }
        Poll::Ready(Ok(true))
    }

    /// Whether the last frame has arrived. Discards the data that wait.
    pub(super) fn has_arrived(&mut self) -> bool {
        // A body with a length is read only up to its last byte, and an empty frame may follow.
        let mut context = Context::from_waker(Waker::noop());
        loop {
            match self.frames.poll_data(&mut context) {
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(None) => return true,
                Poll::Ready(Some(Err(_))) | Poll::Pending => return false,
            }
        }
    }

    /// Discards the rest of the body, without opening the flow control window.
    pub(super) async fn discard(&mut self) {
        while let Some(Ok(_)) = poll_fn(|context| self.frames.poll_data(context)).await {}
    }

    /// Copies the frames that have arrived, without opening the flow control window. A frame that waits in `h2` keeps a whole read
    /// buffer, however small it is, and `h2` closes a connection on which many small frames wait.
    pub(super) fn read_ahead(&mut self, context: &mut Context<'_>) {
        while !self.has_ended
            && let Poll::Ready(Some(Ok(data))) = self.frames.poll_data(context)
        {
            match self.ahead.back_mut() {
                Some(last) if last.len() + data.len() <= Self::PIECE_BYTES => {
                    last.extend_from_slice(&data);
                }
                _ => self.ahead.push_back(data.to_vec()),
            }
        }
    }

    /// Appends the next frame to `text`.
    fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let data = match self.ahead.pop_front() {
            None => ready!(self.frames.poll_data(context)),
            Some(piece) => Some(Ok(piece.into())),
        };
        if let Some(data) = data {
            let data = data.map_err(io::Error::other)?;
            // The window opens before the frame is passed on, so memory holds at most the window and one frame.
            let released = self.frames.flow_control().release_capacity(data.len());
            released.map_err(io::Error::other)?;
            if self.is_chunked && !data.is_empty() {
                let size = format!("{:x}\r\n", data.len());
                let chunk = [size.into(), data, Bytes::from_static(b"\r\n")];
                self.text.extend(chunk);
            } else if !data.is_empty() {
                self.text.push_back(data);
            }
            return Poll::Ready(Ok(()));
        }
        let trailers = ready!(self.frames.poll_trailers(context)).map_err(io::Error::other)?;
        if self.is_chunked {
            self.text.push_back(translate::last_chunk(trailers).into());
        }
        self.has_ended = true;
        Poll::Ready(Ok(()))
    }
}

/// The sending side of a stream. Both halves of an exchange run in one task, so the lock is never contended.
#[derive(Debug)]
pub(crate) struct Outgoing {
    stage: Mutex<Stage>,
    queue: Mutex<Queue>,
}

/// Bounds the frames that wait to be written. Flow control counts only their data, and each takes some hundred bytes more.
#[derive(Debug, Default)]
struct Queue {
    frames: usize,
    /// About the memory that the frames take.
    bytes: usize,
    /// Ends when the last frame is written. `None` while the frames are few and small.
    written: Option<oneshot::Receiver<()>>,
}

impl Queue {
    const MAX: usize = 128;
    /// Nobody waits for this much to be written, which keeps small answers cheap. All streams of a connection hold 1 MiB of it.
    const UNWATCHED_BYTES: usize = 8 * 1024;
    /// Counted for each frame and each header, beyond its text.
    const OVERHEAD_BYTES: usize = 128;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        match self.frames < Self::MAX {
            true => Poll::Ready(()),
            false => self.poll_written(context),
        }
    }

    fn poll_written(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let Some(written) = &mut self.written {
            let _ = ready!(Pin::new(written).poll(context));
            *self = Self::default();
        }
        Poll::Ready(())
    }

    /// Counts a frame, and returns its data.
    fn push(&mut self, data: &[u8]) -> Bytes {
        struct Last {
            data: Vec<u8>,
            _written: oneshot::Sender<()>,
        }
        impl AsRef<[u8]> for Last {
            fn as_ref(&self) -> &[u8] {
                &self.data
            }
        }
        let data = data.to_vec();
        self.frames += 1;
        self.bytes += data.len() + Self::OVERHEAD_BYTES;
        if self.frames < Self::MAX && self.bytes <= Self::UNWATCHED_BYTES {
            return data.into();
        }
        let (sender, receiver) = oneshot::channel();
        self.written = Some(receiver);
        Bytes::from_owner(Last {
            data,
            _written: sender,
        })
    }

    /// Counts a head or trailers. They have no data, so one of their values tells when `h2` has written them.
    fn push_headers(&mut self, headers: &mut HeaderMap) {
        for (name, value) in &*headers {
            self.bytes += name.as_str().len() + value.len() + Self::OVERHEAD_BYTES;
        }
        if self.bytes > Self::UNWATCHED_BYTES
            && let Some(value) = headers.values_mut().next()
            && let Ok(watched) = HeaderValue::from_maybe_shared(self.push(value.as_bytes()))
        {
            *value = watched;
            // Otherwise the HPACK table would keep the value.
            value.set_sensitive(true);
        }
    }
}

#[derive(Debug)]
pub(super) enum Stage {
    /// The head of the answer is not sent yet.
    Head(SendResponse<Bytes>),
    Body(SendStream<Bytes>),
}

/// Why a body was not sent.
#[derive(Debug)]
pub(crate) enum Unsent {
    /// It broke the rules of its coding.
    BadChunk,
    /// The other side takes no more.
    Refused,
}

impl From<BadChunk> for Unsent {
    fn from(_: BadChunk) -> Self {
        Self::BadChunk
    }
}

impl From<io::Error> for Unsent {
    fn from(_: io::Error) -> Self {
        Self::Refused
    }
}

impl Outgoing {
    pub(super) fn new(stage: Stage) -> Self {
        Self {
            stage: Mutex::new(stage),
            queue: Mutex::default(),
        }
    }

    /// Ready when the other side has reset the stream.
    pub(super) fn poll_gone(&self, context: &mut Context<'_>) -> Poll<()> {
        let gone = match &mut *self.stage.lock() {
            Stage::Head(respond) => respond.poll_reset(context),
            Stage::Body(body) => body.poll_reset(context),
        };
        gone.map(drop)
    }

    /// Waits until `h2` has written or dropped all that was sent, except for a few kilobytes.
    pub(super) async fn written(&self) {
        poll_fn(|context| self.queue.lock().poll_written(context)).await;
    }

    /// Was the head sent?
    pub(super) fn has_begun(&self) -> bool {
        matches!(*self.stage.lock(), Stage::Body(_))
    }

    pub(super) fn reset(&self, reason: h2::Reason) {
        match &mut *self.stage.lock() {
            Stage::Head(respond) => respond.send_reset(reason),
            Stage::Body(body) => body.send_reset(reason),
        }
    }

    /// Sends the head of a response; `is_all`: there is no more.
    pub(crate) fn send_head(&self, mut head: Response<()>, is_all: bool) -> io::Result<()> {
        self.queue.lock().push_headers(head.headers_mut());
        let mut stage = self.stage.lock();
        let Stage::Head(respond) = &mut *stage else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        if head.status().is_informational() {
            let sent = respond.send_informational(head);
            return sent.map_err(io::Error::other);
        }
        let body = respond.send_response(head, is_all);
        *stage = Stage::Body(body.map_err(io::Error::other)?);
        Ok(())
    }

    /// Sends the part of a body that is in `text`, in HTTP/1 form. Returns the bytes used of `text`, and the bytes of data sent.
    ///
    /// `framing` collects the chunk framing since the last byte of data. At the end it holds the trailers.
    pub(crate) async fn pass_on(
        &self,
        body: &mut Body,
        text: &[u8],
        framing: &mut Vec<u8>,
    ) -> Result<(usize, u64), Unsent> {
        let (mut taken, mut sent) = (0, 0);
        while taken < text.len() {
            match body.next(&text[taken..])? {
                Part::Frame(n) => {
                    framing.extend_from_slice(&text[taken..taken + n]);
                    taken += n;
                }
                Part::Data(n) => {
                    framing.clear();
                    let piece = &text[taken..taken + n];
                    self.send(piece, body.is_done()).await?;
                    taken += n;
                    sent += n as u64;
                }
                Part::End => break,
            }
        }
        if matches!(body, Body::Chunked(_)) && body.is_done() {
            self.end(translate::trailers(framing))?;
        }
        Ok((taken, sent))
    }

    /// Sends a piece of a body; `is_all`: it is the last one.
    pub(crate) async fn send(&self, mut piece: &[u8], is_all: bool) -> io::Result<()> {
        while !piece.is_empty() {
            let room = poll_fn(|context| self.poll_room(context, piece.len())).await?;
            let (now, later) = piece.split_at(room.min(piece.len()));
            piece = later;
            let is_last = is_all && later.is_empty();
            let data = self.queue.lock().push(now);
            self.with_body(|body| body.send_data(data, is_last))?;
        }
        Ok(())
    }

    /// Sends as much of `bytes` as flow control allows, and returns that length.
    pub(super) fn poll_write(
        &self,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let room = ready!(self.poll_room(context, bytes.len()))?;
        let now = &bytes[..room.min(bytes.len())];
        let data = self.queue.lock().push(now);
        self.with_body(|body| body.send_data(data, false))?;
        Poll::Ready(Ok(now.len()))
    }

    /// Ends the body.
    pub(crate) fn end(&self, mut trailers: HeaderMap) -> io::Result<()> {
        self.queue.lock().push_headers(&mut trailers);
        self.with_body(|body| match trailers.is_empty() {
            true => body.send_data(Bytes::new(), true),
            false => body.send_trailers(trailers),
        })
    }

    fn with_body(
        &self,
        send: impl FnOnce(&mut SendStream<Bytes>) -> Result<(), h2::Error>,
    ) -> io::Result<()> {
        match &mut *self.stage.lock() {
            Stage::Body(body) => send(body).map_err(io::Error::other),
            Stage::Head(_) => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    fn poll_room(&self, context: &mut Context<'_>, wanted: usize) -> Poll<io::Result<usize>> {
        ready!(self.queue.lock().poll_ready(context));
        let mut stage = self.stage.lock();
        let Stage::Body(body) = &mut *stage else {
            return Poll::Ready(Err(io::ErrorKind::InvalidInput.into()));
        };
        body.reserve_capacity(wanted);
        let room = body.capacity();
        if room > 0 {
            return Poll::Ready(Ok(room));
        }
        match ready!(body.poll_capacity(context)) {
            Some(room) => Poll::Ready(room.map_err(io::Error::other)),
            None => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use http::Request;
    use tokio::io::duplex;

    use super::*;

    #[tokio::test]
    async fn the_window_stays_closed_for_what_was_only_read_ahead() {
        let (ours, theirs) = duplex(256);
        let (mut send, client) = h2::client::handshake(theirs).await.unwrap();
        tokio::spawn(client);
        let request = Request::post("http://test/").body(()).unwrap();
        let (_response, mut upload) = send.send_request(request, false).unwrap();
        upload
            .send_data(Bytes::from(vec![0_u8; 48 * 1024]), true)
            .unwrap();
        let mut connection = h2::server::handshake(ours).await.unwrap();
        let (request, _respond) = connection.accept().await.unwrap().unwrap();
        tokio::spawn(async move { connection.accept().await.is_some() });
        let mut body = Incoming::new(request.into_body(), false, None);
        let first_byte = poll_fn(|context| {
            body.read_ahead(context);
            match body.frames.is_end_stream() {
                true => body.poll_read(context, &mut ReadBuf::new(&mut [0])),
                false => Poll::Pending,
            }
        });
        assert!(first_byte.await.unwrap());
        let held = body.frames.flow_control().used_capacity();
        assert!(held >= 32 * 1024, "{held}");
    }

    /// Flow control counts bytes only, and a frame that waits takes some hundred bytes of memory.
    #[tokio::test]
    async fn few_frames_wait_for_a_connection_that_is_not_written() {
        let (ours, theirs) = duplex(256);
        let (mut send, client) = h2::client::handshake(theirs).await.unwrap();
        tokio::spawn(client);
        let request = Request::get("http://test/").body(()).unwrap();
        let _response = send.send_request(request, true).unwrap();
        let mut connection = h2::server::handshake(ours).await.unwrap();
        let (_, respond) = connection.accept().await.unwrap().unwrap();
        let answer = Outgoing::new(Stage::Head(respond));
        answer.send_head(Response::new(()), false).unwrap();
        let mut waiting = 0;
        while let Some(sent) = answer.send(b"x", false).now_or_never() {
            sent.unwrap();
            waiting += 1;
        }
        assert!((1..=128).contains(&waiting), "{waiting}");
        tokio::select! {
            sent = answer.send(b"x", false) => sent.unwrap(),
            _ = connection.accept() => panic!("the connection has ended"),
        }
    }
}
