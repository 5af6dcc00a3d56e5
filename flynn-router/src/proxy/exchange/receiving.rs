//! The answer, on its way to the client.

use std::{
    future::{Future as _, poll_fn},
    io,
    pin::pin,
    sync::atomic::Ordering,
    time::Duration,
};

use futures::FutureExt as _;
use jiff::Timestamp;
use tokio::{io::AsyncReadExt as _, net::TcpStream, time::Instant};

use super::{Access, ClientFault, Outcome, Progress, request::Request, wait_for_body};
use crate::{
    body::{Body, Framing},
    buffer::Buffer,
    endpoint::Endpoint,
    forward::{self, ResponseFacts, translate},
    head::{BadResponse, ResponseHead, may_be_complete},
    proxy::{
        Proxy,
        downstream::ToClient,
        http2::{Outgoing, Unsent},
        splice::{self, Spliced},
        upstream::FromBackend,
    },
    retry::Failure,
    stream::Writer,
    timer::{Elapsed, Timer},
};

/// The most bytes of one read of a head, if the body behind it may be spliced.
const FIRST_READ: usize = 8 * 1024;

/// Fewer bytes are copied faster than they are spliced.
const MIN_SPLICED: u64 = 16 * 1024;

/// From the backend to the client.
pub(super) struct Receiving<'a> {
    pub(super) proxy: &'a Proxy,
    pub(super) from: FromBackend<'a>,
    pub(super) to: ToClient<'a>,
    pub(super) up: &'a mut Buffer,
    pub(super) reply: &'a mut Vec<u8>,
    pub(super) response: &'a mut ResponseHead,
    pub(super) timer: &'a mut Timer,
    pub(super) request: &'a Request,
    pub(super) endpoint: &'a Endpoint,
    pub(super) progress: &'a Progress,
    pub(super) access: &'a mut Access,
}

impl Receiving<'_> {
    pub(super) async fn run(&mut self) -> Outcome {
        /// The most interim responses for an HTTP/2 client. Heads have no flow control there, so a backend could fill the memory with
        /// them. Further ones are dropped, and so are those beyond the size of one head in total.
        const MAX_INTERIM: usize = 64;
        let (mut count, mut size) = (0, 0);
        loop {
            if let Err(failure) = self.read_head().await {
                return Outcome::Failed(failure);
            }
            if !self.response.is_interim() {
                break;
            }
            (count, size) = (count + 1, size + self.response.len);
            let is_wanted = match self.to {
                // Many of these clients take any other interim response for the answer, and browsers ignore them in HTTP/1.
                ToClient::H1(_) => self.response.status == 100 && !self.request.is_http_10,
                ToClient::H2(_) => count <= MAX_INTERIM && size <= self.proxy.limits.max_head_bytes,
            };
            if is_wanted && self.pass_on_head().await.is_err() {
                return Outcome::Client(ClientFault::Gone);
            }
            // The router can still answer by itself after a whole interim response.
            self.progress.was_answered.store(false, Ordering::Relaxed);
            self.up.consume(self.response.len);
        }
        self.access.status = self.response.status;
        if self.response.status == 101 {
            return self.pass_on_upgrade().await;
        }
        self.pass_on().await
    }

    async fn read_head(&mut self) -> Result<(), Failure> {
        let limits = &self.proxy.limits;
        let (health, is_sent) = (self.endpoint.health(), &self.progress.is_sent);
        let mut awaited = None;
        let mut seen = 0;
        let mut stalled = Duration::ZERO;
        let most = sockets(&self.from, &self.to).map_or(u64::MAX, |_| FIRST_READ as u64);
        loop {
            let bytes = self.up.bytes();
            if !bytes.is_empty() && may_be_complete(bytes, seen) {
                match self.response.parse(bytes, self.request.is_head) {
                    Ok(true) => {
                        health.answered(self.response.status);
                        return Ok(());
                    }
                    Ok(false) => {}
                    Err(BadResponse(why)) => return Err(self.bad_response(why)),
                }
            }
            seen = bytes.len();
            if seen >= limits.max_head_bytes {
                return Err(self.bad_response("a head that is too large"));
            }
            let was_complete = is_sent.load(Ordering::Relaxed);
            let is_h2 = matches!(self.from, FromBackend::H2(_));
            let (up, from) = (&mut *self.up, &mut self.from);
            // Take a buffer only when there is something to read: backends may take long.
            let mut fill = pin!(async {
                from.ready().await?;
                let mut from = from.take(most);
                up.fill_large(&mut from, limits.max_head_bytes).await
            });
            let fill = poll_fn(|context| {
                if awaited.is_none() && is_sent.load(Ordering::Relaxed) {
                    awaited = Some(health.asked(Instant::now()));
                }
                fill.as_mut().poll(context)
            });
            let timeout = self.request.response_timeout;
            let limit = match was_complete {
                true => timeout,
                false => timeout.max(SHORTEST_WAIT).min(limits.idle_timeout),
            };
            match self.timer.limit(limit, fill).await {
                Ok(Err(error)) if is_h2 && error.kind() == io::ErrorKind::NotConnected => {
                    return Err(Failure::Connect);
                }
                // A refused stream. On a socket of HTTP/1, this error can follow a request that was sent.
                Ok(Err(error)) if is_h2 && error.kind() == io::ErrorKind::ConnectionRefused => {
                    return Err(Failure::Closed { was_sent: false });
                }
                Ok(Ok(0) | Err(_)) => {
                    let was_sent = self.progress.was_sent.load(Ordering::Relaxed);
                    return Err(Failure::Closed { was_sent });
                }
                Ok(Ok(_)) => {}
                Err(_) if was_complete => return Err(Failure::TimedOut),
                // The response timeout starts at the end of the request, which may have come at any moment of this wait.
                Err(_) if is_sent.load(Ordering::Relaxed) => {}
                Err(_) if self.progress.has_moved.swap(false, Ordering::Relaxed) => {
                    stalled = Duration::ZERO;
                }
                // The backend takes no more of the request. For a slow client, the sending half would have timed out first.
                Err(_) => {
                    stalled += limit;
                    if stalled >= limits.idle_timeout {
                        return Err(Failure::TimedOut);
                    }
                }
            }
        }
    }

    fn bad_response(&self, why: &str) -> Failure {
        let (id, addr) = (self.endpoint.id(), self.endpoint.addr());
        tracing::warn!(%id, %addr, why, "a backend answered with something that is not an HTTP response");
        Failure::BadResponse
    }

    /// Passes on a head that has no body: an interim response such as `100 Continue`, or an upgrade.
    async fn pass_on_head(&mut self) -> io::Result<()> {
        self.progress.was_answered.store(true, Ordering::Relaxed);
        self.write_head(false, None)?;
        let send = self.to.send(self.reply);
        let sent = self.timer.limit(self.proxy.limits.idle_timeout, send).await;
        sent.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    async fn pass_on_upgrade(&mut self) -> Outcome {
        if !self.request.wants_upgrade {
            return Outcome::Failed(self.bad_response("an upgrade that nobody asked for"));
        }
        // What is left of the request's body would be taken for the new protocol.
        if !self.progress.is_sent.load(Ordering::Relaxed) {
            return Outcome::Failed(self.bad_response("an upgrade before the end of the request"));
        }
        if self.pass_on_head().await.is_err() {
            return Outcome::Client(ClientFault::Gone);
        }
        self.up.consume(self.response.len);
        Outcome::Upgraded
    }

    /// Passes on head and body.
    async fn pass_on(&mut self) -> Outcome {
        let framing = self.response.framing;
        if self.request.wants_upgrade
            && matches!(self.to, ToClient::H2(_))
            && self.response.status < 300
        {
            // In HTTP/2, any 2xx would tell the client that the upgrade succeeded.
            return Outcome::Failed(self.bad_response("no change of protocol"));
        }
        // An HTTP/1.0 client knows no chunks: it gets the bare data, and then the connection ends.
        let unwraps = framing == Framing::Chunked && self.request.is_http_10;
        let client_stays = self.request.keeps_alive
            && !unwraps
            && framing != Framing::UntilClose
            && self.progress.is_sent.load(Ordering::Relaxed)
            && !self.proxy.drain.has_begun();
        let cookie = self.cookie();
        if self.write_head(!client_stays, cookie.as_deref()).is_err() {
            return Outcome::Client(ClientFault::Gone);
        }
        self.up.consume(self.response.len);
        self.progress.was_answered.store(true, Ordering::Relaxed);
        let mut body = Body::of_answer(framing);
        let passed_on = match self.to {
            ToClient::H1(_) => match self.splice_body(&mut body).await {
                Ok(()) => self.pass_on_body(&mut body, unwraps).await,
                failed => failed,
            },
            ToClient::H2(_) if framing.is_empty() => Ok(()),
            ToClient::H2(answer) => self.pass_on_frames(answer, &mut body).await,
        };
        match passed_on {
            Ok(()) => Outcome::Done {
                client_stays,
                backend_stays: self.response.keeps_alive()
                    && self.up.is_empty()
                    && self.progress.is_sent.load(Ordering::Relaxed),
            },
            Err(outcome) => outcome,
        }
    }

    /// Splices a long body of a known length, if neither side needs its bytes in our memory. [`pass_on_body`](Self::pass_on_body)
    /// sends what is left, also in `reply`.
    async fn splice_body(&mut self, body: &mut Body) -> Result<(), Outcome> {
        if sockets(&self.from, &self.to).is_none() {
            return Ok(());
        }
        let buffered = self.up.len() as u64;
        let left = match body {
            Body::Length(left) if *left <= buffered => return Ok(()),
            Body::Length(left) if *left - buffered >= MIN_SPLICED => left,
            _ if self.response.len + self.up.len() < FIRST_READ => return Ok(()),
            // The first read was cut short in vain. A second read is cheaper than a second write.
            _ => {
                let more = self.up.fill(&mut self.from, Buffer::LARGE).now_or_never();
                return more.transpose().map(drop).map_err(|_| Outcome::Broken);
            }
        };
        self.reply.extend_from_slice(self.up.bytes());
        self.up.consume(self.up.len());
        self.up.release();
        *left -= buffered;
        self.access.bytes += buffered;
        let idle_timeout = self.proxy.limits.idle_timeout;
        while let Some((from, to)) = sockets(&self.from, &self.to) {
            let spliced = splice::pass_on(from, to, self.reply, *left);
            let Spliced::Taken(taken) = spliced.map_err(|_| Outcome::Broken)? else {
                break;
            };
            *left -= taken as u64;
            self.access.bytes += taken as u64;
            if *left == 0 {
                break;
            }
            let sent = self.timer.limit(idle_timeout, self.to.send(self.reply));
            let Ok(Ok(())) = sent.await else {
                return Err(Outcome::Client(ClientFault::Gone));
            };
            self.reply.clear();
            let progress = self.progress;
            progress.has_answer_moved.store(true, Ordering::Relaxed);
            let limit = (&mut *self.timer, idle_timeout);
            let ready = wait_for_body(self.from.ready(), limit, &progress.has_moved);
            let Ok(Ok(())) = ready.await else {
                return Err(Outcome::Broken);
            };
        }
        Ok(())
    }

    /// Sends the head in `reply` to an HTTP/1 client, together with the buffered part of the body, then streams the rest.
    async fn pass_on_body(&mut self, body: &mut Body, unwraps: bool) -> Result<(), Outcome> {
        /// A body up to this size is copied behind the head, which is cheaper than a vectored write.
        const TOGETHER: usize = 4 * 1024;
        let idle_timeout = self.proxy.limits.idle_timeout;
        let mut last = self.up.len();
        loop {
            let mut taken = 0;
            if unwraps {
                taken = self.unwrap_chunks(body)?;
            } else if !body.is_done() {
                taken = body.scan(self.up.bytes()).map_err(|_| Outcome::Broken)?;
                self.access.bytes += taken as u64;
                if taken <= TOGETHER && !self.reply.is_empty() {
                    self.reply.extend_from_slice(&self.up.bytes()[..taken]);
                    self.up.consume(taken);
                    taken = 0;
                }
            }
            let piece: &[u8] = match unwraps {
                true => &[],
                false => &self.up.bytes()[..taken],
            };
            if !self.reply.is_empty() || !piece.is_empty() {
                let write = self.to.send_both(self.reply, piece);
                match self.timer.limit(idle_timeout, write).await {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) | Err(_) => return Err(Outcome::Client(ClientFault::Gone)),
                }
            }
            self.reply.clear();
            self.up.consume(taken);
            if body.is_done() {
                return Ok(());
            }
            match self.fill(last).await {
                Ok(Ok(0)) if matches!(body, Body::UntilClose) => return Ok(()),
                Ok(Ok(0) | Err(_)) | Err(_) => return Err(Outcome::Broken),
                Ok(Ok(n)) => last = n,
            }
        }
    }

    /// Streams the body and its trailers to an HTTP/2 client, within its flow control.
    async fn pass_on_frames(&mut self, answer: &Outgoing, body: &mut Body) -> Result<(), Outcome> {
        let idle_timeout = self.proxy.limits.idle_timeout;
        let gone = || Outcome::Client(ClientFault::Gone);
        let mut framing = Vec::new();
        let mut last = self.up.len();
        loop {
            let passing = answer.pass_on(body, self.up.bytes(), &mut framing);
            let (taken, sent) = match self.timer.limit(idle_timeout, passing).await {
                Ok(Ok(passed)) => passed,
                Ok(Err(Unsent::BadChunk)) => return Err(Outcome::Broken),
                Ok(Err(Unsent::Refused)) | Err(_) => return Err(gone()),
            };
            self.up.consume(taken);
            self.access.bytes += sent;
            if body.is_done() {
                return Ok(());
            }
            match self.fill(last).await {
                Ok(Ok(0)) if matches!(body, Body::UntilClose) => {
                    return answer.end(http::HeaderMap::new()).map_err(|_| gone());
                }
                Ok(Ok(0) | Err(_)) | Err(_) => return Err(Outcome::Broken),
                Ok(Ok(n)) => last = n,
            }
        }
    }

    /// Reads more of the body. The last read, which was passed on just now, had `last` bytes.
    async fn fill(&mut self, last: usize) -> Result<io::Result<usize>, Elapsed> {
        self.progress
            .has_answer_moved
            .store(true, Ordering::Relaxed);
        let limit = (&mut *self.timer, self.proxy.limits.idle_timeout);
        let more = self.up.fill_after(&mut self.from, last);
        wait_for_body(more, limit, &self.progress.has_moved).await
    }

    /// Appends the data of the chunks in `up` to `reply`. Returns how many bytes of `up` were used.
    fn unwrap_chunks(&mut self, body: &mut Body) -> Result<usize, Outcome> {
        let taken = body.walk(self.up.bytes(), |data| {
            self.reply.extend_from_slice(data);
            self.access.bytes += data.len() as u64;
        });
        taken.map_err(|_| Outcome::Broken)
    }

    /// For an HTTP/1 client, writes the head into `reply`. For an HTTP/2 client, sends it and leaves `reply` empty.
    fn write_head(&mut self, close: bool, cookie: Option<&str>) -> io::Result<()> {
        let facts = ResponseFacts {
            close,
            is_http_10: self.request.is_http_10,
            cookie,
            hsts: self.request.hsts && !self.response.is_interim(),
            now: Timestamp::now(),
        };
        let (head, buffer) = (&*self.response, self.up.bytes());
        self.reply.clear();
        match self.to {
            ToClient::H1(_) => {
                forward::write_response(self.reply, head, buffer, &facts);
                Ok(())
            }
            ToClient::H2(answer) => answer.send_head(
                translate::response(head, buffer, &facts),
                head.framing.is_empty() && head.status != 101,
            ),
        }
    }

    /// The sticky cookie to set, unless the client has the right one already.
    fn cookie(&self) -> Option<String> {
        let given = self.request.sticky.as_ref()?;
        given.update(self.endpoint.cookie())
    }
}

/// Both sockets, if both sides speak HTTP/1 without TLS.
fn sockets<'s>(
    from: &'s FromBackend<'_>,
    to: &'s ToClient<'_>,
) -> Option<(&'s TcpStream, &'s TcpStream)> {
    match (from, to) {
        (FromBackend::H1(from), ToClient::H1(Writer::Tcp(to))) => {
            Some((from.as_ref(), to.as_ref()))
        }
        _ => None,
    }
}

/// While a request's body is under way, each wait for the answer lasts at least this long. A route may have a timeout of 1 ms.
const SHORTEST_WAIT: Duration = Duration::from_millis(100);
