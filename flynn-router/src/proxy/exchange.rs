//! A request and its answer: choose a backend, connect, attempt, repeat where that is safe, answer.
//!
//! Messages have the form of HTTP/1 in here, whatever the two sides speak.

mod answering;
mod receiving;
mod request;
mod sending;
mod sticky_cookie;

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::Instant;

use self::{receiving::Receiving, request::Request, sending::Sending};
use super::{
    HttpTarget, Proxy,
    downstream::Downstream,
    origin::Origin,
    upgrade,
    upstream::{SMALL_BYTES, Upstream},
};
use crate::{
    HttpAnswer,
    access_log::{Facts, Record},
    buffer::Buffer,
    endpoint::Endpoint,
    forward,
    head::{Refusal, RequestHead, ResponseHead},
    monitor::RouteCounts,
    retry::{Failure, History, may_repeat},
    service::{Criteria, HowTried, Service, Tried},
    timer::{Elapsed, Timer},
};

/// The state and buffers of a request. They are reused for the next request of the connection.
#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) proxy: Arc<Proxy>,
    /// Bytes from the client.
    pub(super) down: Buffer,
    /// Bytes from the backend.
    up: Buffer,
    /// The head for the backend, with the body if that was there as a whole.
    out: Vec<u8>,
    /// The head for the client.
    reply: Vec<u8>,
    pub(super) head: RequestHead,
    response: ResponseHead,
    /// The host of the present request.
    pub(super) host: String,
    /// The id of the present request.
    id: String,
    /// The id of its trace, if the client has one.
    trace: String,
    /// The other end of the connection.
    peer: Arc<Origin>,
    /// The sender of the current request: the peer, or the client that a trusted proxy reports.
    origin: Arc<Origin>,
    pub(super) timer: Timer,
}

/// What becomes of the client's connection after a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// It waits for the next one.
    Request,
    /// It ends, and the client is given time to read to the end.
    Close,
    /// It is reset, so that the client does not take a partial answer for a complete one.
    Abort,
}

/// How an attempt ended.
enum Outcome {
    /// The answer was passed on to its end.
    Done {
        client_stays: bool,
        backend_stays: bool,
    },
    /// The backend changed protocols.
    Upgraded,
    /// Nothing of an answer was passed on.
    Failed(Failure),
    /// The answer was cut short by the backend.
    Broken,
    /// The client went away, or broke the rules of its body.
    Client(ClientFault),
}

#[derive(Debug, Clone, Copy)]
enum ClientFault {
    Gone,
    BadHead,
    BadBody,
    LargeBody,
    SlowBody,
}

/// The state that the sending and the receiving half of an attempt share.
#[derive(Default)]
struct Progress {
    /// The kernel has accepted some bytes of the request.
    was_sent: AtomicBool,
    /// A piece of a streamed body was read or sent since the receiving half last cleared this.
    has_moved: AtomicBool,
    /// A piece of the answer was read since the sending half last cleared this.
    has_answer_moved: AtomicBool,
    /// The whole request is sent.
    is_sent: AtomicBool,
    /// An answer to the client has begun, so that the router cannot give one of its own. A whole interim response does not count.
    was_answered: AtomicBool,
}

/// Waits for `more` of a body. The time limit begins anew if the other direction has moved meanwhile.
async fn wait_for_body<T>(
    more: impl Future<Output = T> + Send,
    (timer, limit): (&mut Timer, Duration),
    has_other_moved: &AtomicBool,
) -> Result<T, Elapsed> {
    let mut more = pin!(more);
    loop {
        has_other_moved.store(false, Ordering::Relaxed);
        match timer.limit(limit, more.as_mut()).await {
            Err(Elapsed) if has_other_moved.load(Ordering::Relaxed) => {}
            filled => return filled,
        }
    }
}

/// The facts of a request for the access log and the metrics.
#[derive(Debug)]
struct Access {
    started: Instant,
    status: u16,
    /// The length of the response body that went to the client.
    bytes: u64,
    backend: Option<Arc<Endpoint>>,
}

impl Access {
    fn new(started: Instant) -> Self {
        Self {
            started,
            status: 0,
            bytes: 0,
            backend: None,
        }
    }
}

impl Exchange {
    pub(super) fn new(proxy: Arc<Proxy>, origin: Arc<Origin>) -> Self {
        Self {
            proxy,
            down: Buffer::default(),
            up: Buffer::default(),
            out: Vec::new(),
            reply: Vec::new(),
            head: RequestHead::default(),
            response: ResponseHead::default(),
            host: String::new(),
            id: String::new(),
            peer: Arc::clone(&origin),
            trace: String::new(),
            origin,
            timer: Timer::new(),
        }
    }

    /// Gives back the memory of the last request.
    pub(super) fn release(&mut self) {
        self.up.release();
        self.out.clear();
        self.out.shrink_to(Buffer::SMALL);
        self.reply.clear();
        self.reply.shrink_to(Buffer::SMALL / 2);
        self.down.release();
    }

    /// Answers the request whose head was parsed, and is in `down`.
    pub(super) async fn serve(&mut self, client: &mut Downstream<'_>) -> Next {
        self.proxy.counters.requests.add();
        let mut access = Access::new(Instant::now());
        if self.peer.is_trusted {
            let (fields, bytes) = (&self.head.fields, self.down.bytes());
            self.origin = Arc::new(self.peer.behind(fields, bytes, &self.proxy.trusted));
        }
        self.id.clear();
        self.trace.clear();
        match forward::request_id(&self.head.fields, self.down.bytes()) {
            Some(id) => self.id.push_str(id),
            None => self.new_id(),
        }
        let trace = forward::trace_id(&self.head.fields, self.down.bytes());
        self.trace.push_str(trace.unwrap_or_default());
        let path = self.head.path(self.down.bytes());
        let challenge = self.proxy.challenges.by_http(path);
        let (target, may_reach_guarded_route) = self.look_up(path);
        let mut counts = target.as_ref().map(|target| &*target.own.counts);
        let free = self.proxy.permits.available_permits();
        // Counted before the filters run, because they may delay the request.
        let admitted = target
            .as_ref()
            .and_then(|it| it.open_requests.try_add(free));
        let routed = match (challenge, target.as_deref()) {
            (Some(proof), _) => Err(HttpAnswer::new(200, &*proof)),
            _ if self.is_misdirected() => Err(HttpAnswer::new(
                421,
                "this host needs a connection of its own",
            )),
            (None, None) => Err(self.no_route()),
            (None, Some(_)) if may_reach_guarded_route => {
                let why = "apps disagree on what this path is: write it without `..`, `\\`, `//` and needless escapes";
                Err(HttpAnswer::new(400, why))
            }
            (None, Some(_)) if admitted.is_none() => Err(self.over_share()),
            (None, Some(target)) => match &target.filters {
                None => Ok(target),
                Some(filters) => {
                    let now = access.started.into_std();
                    let turn = &target.open_requests.password_turn;
                    let answer = filters.check(&self.request(), turn, now).await;
                    answer.map_or(Ok(target), Err)
                }
            },
        };
        let next = match routed {
            Err(mut answer) => {
                // Otherwise browsers would never get HSTS from a domain that only redirects.
                if self.origin.scheme == "https" && target.as_ref().is_some_and(|it| it.hsts) {
                    answer.headers.push(forward::hsts_header());
                }
                self.answer_unforwarded(client, &mut access, &answer).await
            }
            Ok(target) => match self.prepare(target) {
                Ok(request) => {
                    let via = target.choose(request.sticky_endpoint());
                    counts = Some(&via.counts);
                    let service = &via.service;
                    self.forward(client, target, service, &request, &mut access)
                        .await
                }
                Err(fault) => self.client_fault(client, fault, &mut access, false).await,
            },
        };
        self.log(&access, counts, target.as_ref().map_or("", |it| &it.parent));
        next
    }

    /// The target for `path`, and whether an app could read `path` as one of another route, which is guarded.
    fn look_up(&self, path: &str) -> (Option<Arc<HttpTarget>>, bool) {
        let table = self.proxy.table.load();
        let Some(chosen) = table.lookup(&self.host, path) else {
            return (None, false);
        };
        let mut others = table.in_doubt(&self.host, path).into_iter();
        let is_doubtful = others.any(|it| it.is_guarded && !Arc::ptr_eq(it, chosen));
        (Some(Arc::clone(chosen)), is_doubtful)
    }

    /// Have we decrypted a request for the host of a TLS route? Browsers use one connection for all hosts of a certificate.
    fn is_misdirected(&self) -> bool {
        self.peer.scheme == "https"
            && (self.proxy.tls.load().as_ref())
                .is_some_and(|it| it.lookup(&self.host, "/").is_some())
    }

    /// Answers a request that cannot be parsed. The connection ends, because the start of the next request is unknown.
    pub(super) async fn refuse(&mut self, client: &mut Downstream<'_>, refusal: Refusal) -> Next {
        self.proxy.counters.requests.add();
        self.proxy.counters.refused.add();
        self.id.clear();
        self.trace.clear();
        self.new_id();
        self.origin = Arc::clone(&self.peer);
        // Keep the first bytes for the access log.
        self.out.clear();
        let known = self.down.bytes();
        self.out.extend_from_slice(&known[..known.len().min(256)]);
        self.host.clear();
        self.head.method = 0..0;
        self.head.is_http_10 = false;
        let mut access = Access::new(Instant::now());
        let answer = HttpAnswer::new(refusal.status, refusal.why);
        let next = self.answer(client, &mut access, &answer, false).await;
        self.log(&access, None, "");
        next
    }

    /// Counts the request for the service of its route, and writes it into the log.
    fn log(&self, access: &Access, counts: Option<&RouteCounts>, parent: &str) {
        let ended = Instant::now();
        let duration = ended - access.started;
        if let Some(counts) = counts {
            counts.add(access.status, access.bytes, duration);
        }
        let Some(log) = &self.proxy.log else { return };
        let is_kept = log.push(&Record {
            id: &self.id,
            parent,
            trace: &self.trace,
            host: &self.host,
            client: &self.origin.client,
            request: &self.out,
            facts: Facts {
                ended: ended.into_std(),
                duration,
                status: access.status,
                bytes: access.bytes,
                backend: access.backend.as_ref().map(|backend| backend.addr()),
            },
        });
        if !is_kept {
            self.proxy.counters.dropped_lines.add();
        }
    }

    fn new_id(&mut self) {
        let random = rand::random::<u128>().to_ne_bytes();
        let id = uuid::Builder::from_random_bytes(random).into_uuid();
        let mut text = uuid::Uuid::encode_buffer();
        self.id.push_str(id.as_hyphenated().encode_lower(&mut text));
    }

    /// Passes the request on and the answer back, to one backend after the other where that is safe.
    async fn forward(
        &mut self,
        client: &mut Downstream<'_>,
        target: &HttpTarget,
        service: &Service,
        request: &Request,
        access: &mut Access,
    ) -> Next {
        let is_read = request.streamed.is_none();
        let is_large = !is_read || request.wants_upgrade || self.out.len() > SMALL_BYTES;
        let mut tried = Tried::default();
        let mut history = History {
            is_idempotent: request.is_idempotent,
            is_replayable: is_read,
            attempts: 0,
            sent: 0,
            spent: Duration::ZERO,
        };
        let mut last = Failure::Connect;
        let budget = service.budget();
        budget.earn();
        loop {
            let now = Instant::now();
            let view = service.view();
            let criteria = Criteria {
                leader: target.leader,
                sticky: request.sticky_endpoint(),
                random: rand::random(),
                now,
            };
            let Some(endpoint) = view.choose(criteria, &tried) else {
                return self.failed(client, service, last, access, is_read).await;
            };
            if history.attempts > 0 {
                self.proxy.counters.retries.add();
            }
            history.attempts += 1;
            access.backend = Some(Arc::clone(&endpoint));
            let in_flight = endpoint.begin();
            // A retry uses a new connection: the other pooled ones may be dead too.
            let may_reuse = !target.disable_keep_alives && tried.is_empty();
            let is_repeatable = history.is_idempotent && history.is_replayable;
            let opened =
                Upstream::open(&self.proxy, &endpoint, may_reuse, is_repeatable, now).await;
            let (mut backend, is_old) = match opened {
                Ok(opened) => opened,
                Err(error) => {
                    tried.push(endpoint, HowTried::connecting(&error));
                    last = Failure::Connect;
                    history.spent = access.started.elapsed();
                    if may_repeat(last, &history) {
                        continue;
                    }
                    return self.failed(client, service, last, access, is_read).await;
                }
            };
            if is_old && is_large {
                backend.limit_unacknowledged(false);
            }
            let progress = Progress::default();
            let outcome = self
                .attempt(client, &mut backend, &endpoint, request, &progress, access)
                .await;
            match outcome {
                Outcome::Done {
                    client_stays,
                    backend_stays,
                } => {
                    if backend_stays && !target.disable_keep_alives {
                        if !is_old || is_large {
                            backend.limit_unacknowledged(true);
                        }
                        backend.keep(&self.proxy, &endpoint, &target.owner);
                    }
                    return match client_stays {
                        true => Next::Request,
                        false => Next::Close,
                    };
                }
                Outcome::Upgraded => {
                    self.proxy.counters.upgrades.add();
                    let in_flight = in_flight.into_tunnel();
                    let idle_timeout = self.proxy.limits.idle_timeout;
                    let (down, up) = (&mut self.down, &mut self.up);
                    let joined = upgrade::join(client, &mut backend, down, up, idle_timeout).await;
                    drop(in_flight);
                    return match joined {
                        Ok(()) => Next::Close,
                        Err(_) => Next::Abort,
                    };
                }
                Outcome::Failed(failure) => {
                    drop(backend);
                    let how = if is_old && failure != Failure::TimedOut {
                        HowTried::Stale
                    } else {
                        service.lost_by(&endpoint, Instant::now());
                        HowTried::Lost
                    };
                    let was_sent = progress.was_sent.load(Ordering::Relaxed);
                    history.sent += u32::from(was_sent);
                    history.spent = access.started.elapsed();
                    endpoint.distrust_idle();
                    tried.push(Arc::clone(&endpoint), how);
                    last = failure;
                    if may_repeat(failure, &history) && (is_old || !was_sent || budget.spend()) {
                        continue;
                    }
                    return self.failed(client, service, failure, access, is_read).await;
                }
                Outcome::Broken => {
                    self.proxy.counters.bad_gateway.add();
                    return Next::Abort;
                }
                Outcome::Client(fault) => {
                    let was_answered = progress.was_answered.load(Ordering::Relaxed);
                    return self.client_fault(client, fault, access, was_answered).await;
                }
            }
        }
    }

    /// Sends the request and passes the answer on, both at once: an answer may come before the request is complete.
    async fn attempt(
        &mut self,
        client: &mut Downstream<'_>,
        backend: &mut Upstream,
        endpoint: &Endpoint,
        request: &Request,
        progress: &Progress,
        access: &mut Access,
    ) -> Outcome {
        // Discard bytes left over from the previous backend.
        self.up.consume(self.up.len());
        let (from_client, to_client) = client.split();
        let (from_backend, to_backend) = backend.split();
        let flooded = from_backend.read_ahead();
        let mut sending = Sending {
            from: from_client,
            to: to_backend,
            down: &mut self.down,
            head: &self.out,
            body: request.streamed.clone(),
            max_body: request.max_body,
            idle_timeout: self.proxy.limits.idle_timeout,
            progress,
        };
        let mut receiving = Receiving {
            proxy: &self.proxy,
            from: from_backend,
            to: to_client,
            up: &mut self.up,
            reply: &mut self.reply,
            response: &mut self.response,
            timer: &mut self.timer,
            request,
            endpoint,
            progress,
            access,
        };
        tokio::select! {
            biased;
            fault = sending.run() => Outcome::Client(fault),
            outcome = receiving.run() => outcome,
            () = flooded => Outcome::Broken,
        }
    }
}
