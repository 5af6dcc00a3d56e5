//! Translates HTTP/2 messages into HTTP/1 text, and back.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use h2::ext::Protocol;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, Uri, header, request, response,
};

use super::{ResponseFacts, kept, line, missing};
use crate::{
    body::Framing,
    head::{Fields, RequestHead, ResponseHead, Role},
};

/// Writes a request head as HTTP/1. Contradictions are left in, for the strict parser to refuse.
pub(crate) fn write_request(out: &mut Vec<u8>, head: &request::Parts, has_body: bool) {
    let target = head
        .uri
        .path_and_query()
        .map_or("", |target| target.as_str());
    let authority = head.uri.authority().map(|authority| authority.as_str());
    // Unlike a header, it may hold a line break. Without a protocol, the parser refuses CONNECT.
    let is_word = |it: &&Protocol| it.as_str().bytes().all(|b| b.is_ascii_graphic());
    let protocol = head.extensions.get::<Protocol>().filter(is_word);
    let method = match protocol {
        Some(_) => "GET",
        None => head.method.as_str(),
    };
    out.extend_from_slice(method.as_bytes());
    out.extend_from_slice(b" ");
    // CONNECT has no path. Write its authority, so that the parser refuses it with 405.
    let target = match target {
        "" => authority.unwrap_or("/"),
        target => target,
    };
    out.extend_from_slice(target.as_bytes());
    out.extend_from_slice(b" HTTP/1.1\r\n");
    if let Some(authority) = authority {
        line(out, b"host", authority.as_bytes());
    }
    if let Some(protocol) = protocol {
        line(out, b"connection", b"upgrade");
        line(out, b"upgrade", protocol.as_str().as_bytes());
        // RFC 8441 has no use for it, but a server of HTTP/1.1 asks for one. Apps tell their clients apart by it.
        let key = BASE64_STANDARD.encode(rand::random::<[u8; 16]>());
        line(out, b"sec-websocket-key", key.as_bytes());
    }
    for (name, value) in &head.headers {
        let is_said = *name == header::HOST
            && authority.is_some_and(|it| value.as_bytes().eq_ignore_ascii_case(it.as_bytes()));
        if !is_said && *name != header::COOKIE {
            line(out, name.as_str().as_bytes(), value.as_bytes());
        }
    }
    // Join the cookie headers into one line (RFC 9113, 8.2.3).
    let mut cookies = head.headers.get_all(header::COOKIE).iter();
    if let Some(first) = cookies.next() {
        out.extend_from_slice(b"cookie: ");
        out.extend_from_slice(first.as_bytes());
        for cookie in cookies {
            out.extend_from_slice(b"; ");
            out.extend_from_slice(cookie.as_bytes());
        }
        out.extend_from_slice(b"\r\n");
    }
    if has_body && !head.headers.contains_key(header::CONTENT_LENGTH) {
        line(out, b"transfer-encoding", b"chunked");
    }
    out.extend_from_slice(b"\r\n");
}

/// Translates the request head at the start of `text` for an HTTP/2 backend. Also returns the body's framing and offset in `text`.
pub(crate) fn request(text: &[u8]) -> Option<(Request<()>, Framing, usize)> {
    let (mut head, mut host) = (RequestHead::default(), String::new());
    head.parse(text, &mut host).ok().filter(|is_all| *is_all)?;
    let uri = Uri::builder()
        .scheme("http")
        .authority(head.authority(text)?)
        .path_and_query(head.path_and_query(text));
    let mut request = Request::new(());
    *request.uri_mut() = uri.build().ok()?;
    *request.method_mut() = Method::from_bytes(&text[head.method.clone()]).ok()?;
    let headers = request.headers_mut();
    for field in head.fields.iter() {
        match field.role {
            Role::HopByHop
            | Role::Connection
            | Role::TransferEncoding
            | Role::Upgrade
            | Role::Host => {}
            _ => append(
                headers,
                &text[field.name.clone()],
                &text[field.value.clone()],
            ),
        }
    }
    // The router passes trailers on, and gRPC requires this header.
    append(headers, b"te", b"trailers");
    Some((request, head.framing, head.len))
}

/// Writes the head of a response; returns whether its body is to follow in chunks. `is_head`: the request's method was `HEAD`.
pub(crate) fn write_response(
    out: &mut Vec<u8>,
    head: &response::Parts,
    has_body: bool,
    is_head: bool,
) -> bool {
    let may_have_body = !is_head && !matches!(head.status.as_u16(), 100..200 | 204 | 304);
    // In HTTP/1, trailers cannot follow a body with a length. `h2` still checks that length.
    let drops_length = may_have_body && has_body && expects_trailers(&head.headers);
    let has_length = !drops_length && head.headers.contains_key(header::CONTENT_LENGTH);
    let lacks_length = may_have_body && !has_length;
    let is_chunked = lacks_length && has_body;
    out.extend_from_slice(b"HTTP/1.1 ");
    out.extend_from_slice(head.status.as_str().as_bytes());
    out.extend_from_slice(b" \r\n");
    for (name, value) in &head.headers {
        if !(drops_length && *name == header::CONTENT_LENGTH) {
            line(out, name.as_str().as_bytes(), value.as_bytes());
        }
    }
    if is_chunked {
        line(out, b"transfer-encoding", b"chunked");
    } else if lacks_length {
        // So the head ends the stream of an HTTP/2 client, too. gRPC reads an error's status only from such a head.
        line(out, b"content-length", b"0");
    }
    out.extend_from_slice(b"\r\n");
    is_chunked
}

/// Does a head announce trailers? gRPC has its status there, and does not say so.
fn expects_trailers(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    let is_grpc = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    is_grpc || headers.contains_key(header::TRAILER)
}

/// The end of a body in chunks.
pub(crate) fn last_chunk(trailers: Option<HeaderMap>) -> Vec<u8> {
    let mut out = b"0\r\n".to_vec();
    for (name, value) in trailers.iter().flatten() {
        line(&mut out, name.as_str().as_bytes(), value.as_bytes());
    }
    out.extend_from_slice(b"\r\n");
    out
}

/// The head that the client gets for `head`, which is in `buffer`.
pub(crate) fn response(
    head: &ResponseHead,
    buffer: &[u8],
    facts: &ResponseFacts<'_>,
) -> Response<()> {
    let mut response = Response::new(());
    // In HTTP/2, a successful upgrade is a 200 (RFC 8441, 5). The status was validated when it was parsed.
    let status = if head.status == 101 { 200 } else { head.status };
    *response.status_mut() = http::StatusCode::from_u16(status).unwrap_or_default();
    let headers = response.headers_mut();
    headers.reserve(head.fields.iter().len());
    let is_of_http1 = |role| matches!(role, Role::TransferEncoding | Role::Upgrade);
    for field in kept(head, buffer, facts.hsts).filter(|field| !is_of_http1(field.role)) {
        append(
            headers,
            &buffer[field.name.clone()],
            &buffer[field.value.clone()],
        );
    }
    if let Some(cookie) = facts.cookie {
        append(headers, b"set-cookie", cookie.as_bytes());
    }
    for (name, value) in missing(head, buffer, facts) {
        append(headers, name.as_bytes(), value.as_bytes());
    }
    response
}

/// Parses the trailers of a chunked body. `text` is everything after the last byte of data.
pub(crate) fn trailers(text: &[u8]) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    let text = text.strip_prefix(b"\r\n").unwrap_or(text);
    let Some(end) = text.windows(2).position(|pair| pair == b"\r\n") else {
        return trailers;
    };
    let mut lines = [httparse::EMPTY_HEADER; crate::head::MAX_FIELDS];
    if let Ok(httparse::Status::Complete((_, lines))) =
        httparse::parse_headers(&text[end + 2..], &mut lines)
    {
        let mut fields = Fields::default();
        fields.read(text, lines);
        for field in fields.iter().filter(|field| field.role == Role::EndToEnd) {
            append(
                &mut trailers,
                &text[field.name.clone()],
                &text[field.value.clone()],
            );
        }
    }
    trailers
}

/// Cannot drop a header in practice: whatever the HTTP/1 parser accepts is valid here.
fn append(headers: &mut HeaderMap, name: &[u8], value: &[u8]) {
    if let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(value)) {
        headers.append(name, value);
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn written(request: Request<()>, has_body: bool) -> String {
        let mut out = Vec::new();
        write_request(&mut out, &request.into_parts().0, has_body);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn a_protocol_adds_no_line() {
        let request = Request::connect("https://a.test/").extension(Protocol::from("a\r\nb: c"));
        let text = written(request.body(()).unwrap(), false);
        assert_eq!(text, "CONNECT / HTTP/1.1\r\nhost: a.test\r\n\r\n");
    }

    #[test]
    fn a_request_has_its_host_and_one_line_of_cookies() {
        let request = Request::get("https://a.test:8443/b?c")
            .header("cookie", "a=1")
            .header("host", "A.test:8443")
            .header("accept", "*/*")
            .header("cookie", "b=2")
            .body(());
        assert_eq!(
            written(request.unwrap(), false),
            "GET /b?c HTTP/1.1\r\nhost: a.test:8443\r\naccept: */*\r\ncookie: a=1; b=2\r\n\r\n"
        );
    }

    #[test]
    fn a_body_without_a_length_is_in_chunks_and_two_hosts_are_left_for_the_parser() {
        let request = Request::post("http://a.test/").header("host", "b.test");
        assert_eq!(
            written(request.body(()).unwrap(), true),
            "POST / HTTP/1.1\r\nhost: a.test\r\nhost: b.test\r\ntransfer-encoding: chunked\r\n\r\n"
        );
        let request = Request::post("http://a.test/").header("content-length", "3");
        assert_eq!(
            written(request.body(()).unwrap(), true),
            "POST / HTTP/1.1\r\nhost: a.test\r\ncontent-length: 3\r\n\r\n"
        );
    }

    #[test]
    fn trailers_go_both_ways_and_say_nothing_about_the_message() {
        let mut sent = HeaderMap::new();
        append(&mut sent, b"grpc-status", b"0");
        let text = last_chunk(Some(sent.clone()));
        assert_eq!(text, b"0\r\ngrpc-status: 0\r\n\r\n");
        assert_eq!(trailers(&text), sent);
        assert_eq!(
            trailers(b"\r\n0;x=y\r\nGrpc-Status:0\r\nHost: b\r\n\r\n"),
            sent
        );
        assert_eq!(trailers(b"\r\n0\r\n\r\n"), HeaderMap::new());
    }
}
