//! Answers that come from the router itself.

use jiff::Timestamp;

use super::{Access, ClientFault, Exchange, Next};
use crate::{
    filter::{HttpAnswer, HttpRequest},
    proxy::{
        answer::{Answer, accepts_html},
        downstream::Downstream,
    },
    retry::Failure,
    service::Service,
};

impl Exchange {
    pub(super) fn no_route(&self) -> HttpAnswer {
        self.proxy.counters.no_route.add();
        match *self.proxy.is_ready.borrow() {
            true => HttpAnswer::new(404, format!("there is nothing at {}", self.host)),
            false => HttpAnswer::new(503, "the router does not know its routes yet"),
        }
    }

    /// The answer for an app that has its share of the connections. It closes the connection, which others need.
    pub(super) fn over_share(&self) -> HttpAnswer {
        self.proxy.counters.no_backend.add();
        let sentence = format!("{} has too many open requests", self.host);
        HttpAnswer {
            closes: true,
            ..HttpAnswer::new(503, sentence)
        }
    }

    /// The request as filters see it.
    pub(super) fn request(&self) -> HttpRequest<'_> {
        let (head, bytes) = (&self.head, self.down.bytes());
        let rest = &bytes[head.target.end..head.len];
        let line_end = rest.iter().position(|byte| *byte == b'\n');
        HttpRequest {
            method: std::str::from_utf8(&bytes[head.method.clone()]).unwrap_or_default(),
            scheme: self.origin.scheme,
            host: &self.host,
            path: head.path_and_query(bytes),
            headers: &rest[line_end.map_or(0, |end| end + 1)..],
            client: self.origin.addr,
        }
    }

    /// Answers a request that no backend gets, and whose head is still in `down`.
    pub(super) async fn answer_unforwarded(
        &mut self,
        client: &mut Downstream<'_>,
        access: &mut Access,
        answer: &HttpAnswer,
    ) -> Next {
        self.out.clear();
        let head = self.head.method.start..self.head.len;
        self.out.extend_from_slice(&self.down.bytes()[head]);
        self.down.consume(self.head.len);
        let is_read = self.head.framing.is_empty();
        self.answer(client, access, answer, is_read).await
    }

    pub(super) async fn failed(
        &mut self,
        client: &mut Downstream<'_>,
        service: &Service,
        failure: Failure,
        access: &mut Access,
        is_read: bool,
    ) -> Next {
        let counters = &self.proxy.counters;
        let (status, what) = match failure {
            Failure::Connect if service.view().is_empty() => (503, "is not running"),
            Failure::Connect => (503, "is not responding"),
            Failure::Closed { .. } => (502, "ended the connection without an answer"),
            Failure::TimedOut => (504, "did not answer in time"),
            Failure::BadResponse => (502, "answered with something that is not HTTP"),
        };
        match status {
            502 => counters.bad_gateway.add(),
            503 => counters.no_backend.add(),
            _ => counters.timeouts.add(),
        }
        let name = public_name(&self.host, service.name().as_str());
        let answer = HttpAnswer::new(status, format!("{name} {what}"));
        self.answer(client, access, &answer, is_read).await
    }

    pub(super) async fn client_fault(
        &mut self,
        client: &mut Downstream<'_>,
        fault: ClientFault,
        access: &mut Access,
        was_answered: bool,
    ) -> Next {
        let counters = &self.proxy.counters;
        let (status, sentence) = match fault {
            ClientFault::Gone => {
                counters.client_gone.add();
                if !was_answered {
                    access.status = 499;
                }
                return Next::Abort;
            }
            ClientFault::BadHead => (
                400,
                "the URL has characters that must be percent-encoded, or the request has too many headers",
            ),
            ClientFault::BadBody => (400, "the body of the request is not in chunks as announced"),
            ClientFault::LargeBody => (413, "the body of the request is larger than allowed here"),
            ClientFault::SlowBody => (408, "the body of the request did not arrive in time"),
        };
        counters.refused.add();
        if was_answered {
            return Next::Abort;
        }
        let answer = HttpAnswer::new(status, sentence);
        self.answer(client, access, &answer, false).await
    }

    /// Sends an answer of the router itself. `out` must hold the request's head. `is_read`: the whole request was read.
    pub(super) async fn answer(
        &mut self,
        client: &mut Downstream<'_>,
        access: &mut Access,
        answer: &HttpAnswer,
        is_read: bool,
    ) -> Next {
        let close =
            answer.closes || !is_read || !self.head.keeps_alive() || self.proxy.drain.has_begun();
        access.status = answer.status;
        self.reply.clear();
        Answer {
            status: answer.status,
            sentence: &answer.sentence,
            headers: &answer.headers,
            request_id: &self.id,
            close,
            is_http_10: self.head.is_http_10,
            is_head: self.out.starts_with(b"HEAD "),
            is_page: accepts_html(&self.out),
            now: Timestamp::now(),
        }
        .write(&mut self.reply);
        let limit = self.proxy.limits.idle_timeout;
        let (_, mut to_client) = client.split();
        let write = to_client.send_response(&self.reply);
        match self.timer.limit(limit, write).await {
            Ok(Ok(())) if close => Next::Close,
            Ok(Ok(())) => Next::Request,
            Ok(Err(_)) | Err(_) => Next::Abort,
        }
    }
}

/// The name of a service in error pages: the first label of the host if the service is named after it, or else the whole host.
fn public_name<'h>(host: &'h str, service: &str) -> &'h str {
    let label = host.split('.').next().unwrap_or_default();
    match service.strip_prefix(label) {
        Some(rest) if !rest.starts_with(|c: char| c.is_ascii_alphanumeric()) => label,
        _ => host,
    }
}
