//! A request as it goes to the backend.

use std::time::{Duration, SystemTime};

use super::{ClientFault, Exchange, sticky_cookie::StickyCookie};
use crate::{
    body::{BadChunk, Body, Framing},
    forward::{self, RequestFacts},
    proxy::HttpTarget,
    retry::is_idempotent,
};

/// The facts about a request that are needed after its head was rewritten.
pub(super) struct Request {
    pub(super) is_head: bool,
    pub(super) is_http_10: bool,
    pub(super) keeps_alive: bool,
    pub(super) wants_upgrade: bool,
    pub(super) is_idempotent: bool,
    /// The body, if it has to be streamed because it had not arrived completely.
    pub(super) streamed: Option<Body>,
    /// The limit for a chunked body. Other bodies were checked by their length.
    pub(super) max_body: u64,
    pub(super) response_timeout: Duration,
    /// What the client's cookie says, on a sticky route.
    pub(super) sticky: Option<StickyCookie>,
    /// The client is told to use HTTPS only.
    pub(super) hsts: bool,
}

impl Request {
    /// The endpoint that the client's cookie names, on a sticky route.
    pub(super) fn sticky_endpoint(&self) -> Option<&str> {
        self.sticky.as_ref().map(|it| it.endpoint.as_str())
    }
}

impl Exchange {
    /// Writes the request for the backend into `out`, with the body if that is there as a whole.
    pub(super) fn prepare(&mut self, target: &HttpTarget) -> Result<Request, ClientFault> {
        let bytes = self.down.bytes();
        let head = &self.head;
        let method = &bytes[head.method.clone()];
        let sticky = target.sticky.as_deref().map(|prefixes| {
            let value = forward::cookie(&head.fields, bytes, StickyCookie::NAME);
            StickyCookie::new(value.unwrap_or_default(), prefixes)
        });
        let mut request = Request {
            is_head: method == b"HEAD",
            is_http_10: head.is_http_10,
            keeps_alive: head.keeps_alive(),
            wants_upgrade: head.upgrade(bytes).is_some(),
            is_idempotent: is_idempotent(method),
            streamed: None,
            max_body: match head.framing {
                Framing::Chunked => target.max_body,
                _ => u64::MAX,
            },
            response_timeout: target.response_timeout,
            sticky,
            hsts: target.hsts && self.origin.scheme == "https",
        };
        let facts = RequestFacts {
            client: &self.origin.client,
            port: &self.origin.port,
            scheme: self.origin.scheme,
            request_id: &self.id,
            started_ms: unix_millis(),
            close: target.disable_keep_alives,
        };
        self.out.clear();
        forward::write_request(&mut self.out, head, bytes, &facts);
        let rest = &bytes[head.len..];
        let body = Body::new(head.framing);
        let is_large = match head.framing {
            Framing::Length(length) => length > target.max_body,
            _ => request.max_body < u64::MAX && body.data_in(rest)? > request.max_body,
        };
        if is_large {
            return Err(ClientFault::LargeBody);
        }
        let mut probe = body.clone();
        let there = probe.scan(rest)?;
        let mut used = head.len;
        if probe.is_done() {
            self.out.extend_from_slice(&rest[..there]);
            used += there;
        } else {
            request.streamed = Some(body);
        }
        self.down.consume(used);
        Ok(request)
    }
}

impl From<BadChunk> for ClientFault {
    fn from(_: BadChunk) -> Self {
        Self::BadBody
    }
}

/// The time of day, for `X-Request-Start`.
#[expect(
    clippy::disallowed_methods,
    reason = "a header with wall time is what is asked for"
)]
fn unix_millis() -> u128 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.unwrap_or_default().as_millis()
}
