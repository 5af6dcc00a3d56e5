//! Rewrites the heads of requests and responses for the next hop. Pure.
//!
//! Method, path and query pass byte for byte. Header lines keep their order and case, except hop-by-hop ones (RFC 9110, 7.6.1) and
//! those that the router sets itself.

pub(crate) mod translate;

use std::io::Write as _;

use jiff::{Timestamp, fmt::rfc2822::DateTimePrinter};

use crate::{
    body::Framing,
    head::{Field, Fields, RequestHead, ResponseHead, Role, Span},
};

/// What the router adds to a request.
#[derive(Debug)]
pub(crate) struct RequestFacts<'f> {
    /// The client's address, without port. Behind a trusted proxy, this is the address that the proxy reports.
    ///
    /// It is appended to `X-Forwarded-For` although the proxy has named it already. Cutting the list after the client would make
    /// an app that counts proxies from the end read a forged entry.
    pub(crate) client: &'f str,
    /// The port of the router that the client used.
    pub(crate) port: &'f str,
    /// `http` or `https`.
    pub(crate) scheme: &'f str,
    pub(crate) request_id: &'f str,
    /// Milliseconds since 1970.
    pub(crate) started_ms: u128,
    /// The backend is not to keep its connection.
    pub(crate) close: bool,
}

/// Writes the head that the backend gets for `head`, which is in `buffer`.
pub(crate) fn write_request(
    out: &mut Vec<u8>,
    head: &RequestHead,
    buffer: &[u8],
    facts: &RequestFacts<'_>,
) {
    let piece = |span: &Span| &buffer[span.clone()];
    for part in [
        piece(&head.method),
        b" ",
        head.path_and_query(buffer).as_bytes(),
        b" HTTP/1.1\r\n",
    ] {
        out.extend_from_slice(part);
    }
    let upgrade = head.upgrade(buffer);
    if head.fields.with(Role::Host).next().is_none() {
        // An HTTP/1.0 request may lack a Host, but the backend gets HTTP/1.1.
        line(out, b"Host", head.authority(buffer).unwrap_or(b"localhost"));
    }
    for field in head.fields.iter() {
        match field.role {
            // `traceparent` passes unchanged, because the router records no spans of its own.
            Role::EndToEnd
            | Role::Host
            | Role::Cookie
            | Role::Expect
            | Role::ContentLength
            | Role::TraceParent => {
                line(out, piece(&field.name), piece(&field.value));
            }
            Role::HopByHop
            | Role::Connection
            | Role::TransferEncoding
            | Role::Upgrade
            | Role::RequestId
            | Role::RequestStart
            | Role::ForwardedFor
            | Role::ForwardedProto
            | Role::ForwardedPort
            | Role::ForwardedHost => {}
        }
    }
    if head.framing == Framing::Chunked {
        line(out, b"Transfer-Encoding", b"chunked");
    }
    match upgrade {
        Some(protocol) => {
            line(out, b"Connection", b"upgrade");
            line(out, b"Upgrade", piece(&protocol));
        }
        None if facts.close => line(out, b"Connection", b"close"),
        None => {}
    }
    out.extend_from_slice(b"X-Forwarded-For: ");
    for prior in head.fields.with(Role::ForwardedFor) {
        out.extend_from_slice(piece(&prior.value));
        out.extend_from_slice(b", ");
    }
    out.extend_from_slice(facts.client.as_bytes());
    out.extend_from_slice(b"\r\n");
    // One value each: Django takes a list for HTTP, and Express believes its first value, which the client chose.
    line(out, b"X-Forwarded-Proto", facts.scheme.as_bytes());
    line(out, b"X-Forwarded-Port", facts.port.as_bytes());
    // Replace the client's value: frameworks build links from this header.
    if let Some(host) = head.fields.with(Role::Host).next() {
        line(out, b"X-Forwarded-Host", piece(&host.value));
    }
    line(out, b"X-Request-Id", facts.request_id.as_bytes());
    // Writing to a vector cannot fail.
    let _ = write!(out, "X-Request-Start: {}\r\n\r\n", facts.started_ms);
}

/// What the router decides about the client's side of a response.
#[derive(Debug)]
pub(crate) struct ResponseFacts<'f> {
    /// The client's connection ends after this.
    pub(crate) close: bool,
    /// The client speaks HTTP/1.0: it has to be told that the connection stays, and knows no chunks.
    pub(crate) is_http_10: bool,
    /// A `Set-Cookie` to add.
    pub(crate) cookie: Option<&'f str>,
    /// The route tells clients to use HTTPS only.
    pub(crate) hsts: bool,
    pub(crate) now: Timestamp,
}

/// Writes the head that the client gets for `head`, which is in `buffer`.
pub(crate) fn write_response(
    out: &mut Vec<u8>,
    head: &ResponseHead,
    buffer: &[u8],
    facts: &ResponseFacts<'_>,
) {
    let piece = |span: &Span| &buffer[span.clone()];
    // Writing to a vector cannot fail.
    let _ = write!(out, "HTTP/1.1 {} ", head.status);
    out.extend_from_slice(piece(&head.reason));
    out.extend_from_slice(b"\r\n");
    for field in kept(head, buffer, facts.hsts) {
        // HTTP/1.0 has no Transfer-Encoding, not even in a response to HEAD.
        if !(field.role == Role::TransferEncoding && facts.is_http_10) {
            line(out, piece(&field.name), piece(&field.value));
        }
    }
    if let Some(cookie) = facts.cookie {
        line(out, b"Set-Cookie", cookie.as_bytes());
    }
    for (name, value) in missing(head, buffer, facts) {
        line(out, name.as_bytes(), value.as_bytes());
    }
    if head.status == 101 {
        line(out, b"Connection", b"upgrade");
    } else if head.is_interim() {
    } else if facts.close {
        line(out, b"Connection", b"close");
    } else if facts.is_http_10 {
        line(out, b"Connection", b"keep-alive");
    }
    out.extend_from_slice(b"\r\n");
}

/// The header lines of a response that are passed on.
fn kept<'h>(
    head: &'h ResponseHead,
    buffer: &'h [u8],
    hsts: bool,
) -> impl Iterator<Item = &'h Field> {
    let mut has_length = false;
    // These responses must not have a length.
    let is_bare = matches!(head.status, 100..200 | 204);
    head.fields.iter().filter(move |field| match field.role {
        Role::HopByHop | Role::Connection => false,
        Role::Upgrade => head.status == 101,
        Role::ContentLength | Role::TransferEncoding if is_bare => false,
        // Keep only the first of several equal lengths.
        Role::ContentLength => !std::mem::replace(&mut has_length, true),
        _ => !(hsts && is_short_hsts(field, buffer)),
    })
}

/// Does this line ask for less than the router's HSTS header, and for nothing else? Then the router's header replaces it.
fn is_short_hsts(field: &Field, buffer: &[u8]) -> bool {
    let seconds = || {
        let digits = buffer[field.value.clone()].strip_prefix(b"max-age=")?;
        str::from_utf8(digits).ok()?.parse::<u32>().ok()
    };
    buffer[field.name.clone()].eq_ignore_ascii_case(HSTS.as_bytes())
        && seconds().is_some_and(|seconds| seconds < HSTS_SECONDS)
}

/// The headers that the router adds if the backend did not send them.
fn missing(
    head: &ResponseHead,
    buffer: &[u8],
    facts: &ResponseFacts<'_>,
) -> impl Iterator<Item = (&'static str, String)> {
    let is_said = |name: &str| {
        let mut fields = kept(head, buffer, facts.hsts);
        fields.any(|field| buffer[field.name.clone()].eq_ignore_ascii_case(name.as_bytes()))
    };
    let hsts = (facts.hsts && !is_said(HSTS)).then(hsts_header);
    // A proxy must add a missing Date (RFC 9110, 6.6.1).
    let is_dated = head.status < 200 || is_said("date");
    let date = (!is_dated).then(|| ("Date", date(facts.now)));
    hsts.into_iter().chain(date)
}

/// Tells browsers to use HTTPS only.
pub(crate) fn hsts_header() -> (&'static str, String) {
    (HSTS, format!("max-age={HSTS_SECONDS}"))
}

const HSTS: &str = "Strict-Transport-Security";
/// A year.
const HSTS_SECONDS: u32 = 365 * 24 * 3600;

/// A time as HTTP writes it.
pub(crate) fn date(now: Timestamp) -> String {
    let text = DateTimePrinter::new().timestamp_to_rfc9110_string(&now);
    text.expect("the year has four digits")
}

fn line(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    for part in [name, b": ", value, b"\r\n"] {
        out.extend_from_slice(part);
    }
}

/// The client's request id if it gave a good one: 20 to 200 of letters, digits, `+`, `/`, `=` and `-`.
pub(crate) fn request_id<'b>(fields: &Fields, buffer: &'b [u8]) -> Option<&'b str> {
    let is_allowed = |b: &u8| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'/' | b'=' | b'-');
    let value = buffer.get(fields.with(Role::RequestId).next()?.value.clone())?;
    let fits = (20..=200).contains(&value.len()) && value.iter().all(is_allowed);
    std::str::from_utf8(value).ok().filter(|_| fits)
}

/// The id of the client's trace (W3C trace context), which is the second part of `00-<32 digits>-<16 digits>-<2 digits>`.
pub(crate) fn trace_id<'b>(fields: &Fields, buffer: &'b [u8]) -> Option<&'b str> {
    let value = buffer.get(fields.with(Role::TraceParent).next()?.value.clone())?;
    let id = std::str::from_utf8(value.get(3..35)?).ok()?;
    id.bytes().all(|b| b.is_ascii_hexdigit()).then_some(id)
}

/// The value of the cookie `name`.
pub(crate) fn cookie<'b>(fields: &Fields, buffer: &'b [u8], name: &str) -> Option<&'b str> {
    fields
        .with(Role::Cookie)
        .filter_map(|line| buffer.get(line.value.clone()))
        .flat_map(|line| line.split(|byte| *byte == b';'))
        .filter_map(|pair| std::str::from_utf8(pair).ok()?.trim_ascii().split_once('='))
        .find_map(|(key, value)| (key == name).then_some(value))
}

#[cfg(test)]
mod tests;
