//! The head of a request.

use std::mem::MaybeUninit;

use super::{Fields, MAX_FIELDS, Refusal, Role, Span, content_length, fields::span};
use crate::body::Framing;

/// The head of a request, as places in the buffer it was read into.
#[derive(Debug, Default)]
pub(crate) struct RequestHead {
    /// How many bytes of the buffer it takes.
    pub(crate) len: usize,
    pub(crate) method: Span,
    /// The request target, byte for byte.
    pub(crate) target: Span,
    pub(crate) is_http_10: bool,
    pub(crate) fields: Fields,
    pub(crate) framing: Framing,
}

/// What a request target says.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Target<'t> {
    /// The authority of an absolute target.
    pub(crate) authority: Option<&'t str>,
    path_and_query: &'t str,
}

impl<'t> Target<'t> {
    fn parse(target: &'t str, method: &[u8]) -> Option<Self> {
        if target.starts_with('/') || (target == "*" && method == b"OPTIONS") {
            return Some(Self {
                authority: None,
                path_and_query: target,
            });
        }
        let (scheme, rest) = target.split_once("://")?;
        if !scheme.eq_ignore_ascii_case("http") && !scheme.eq_ignore_ascii_case("https") {
            return None;
        }
        let (authority, path_and_query) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        // In `http://host?query`, the query lands in the authority, which is then refused as a host name.
        Some(Self {
            authority: Some(authority),
            path_and_query: match (path_and_query, method) {
                // The absolute form of `OPTIONS *` (RFC 9112, 3.2.4).
                ("", b"OPTIONS") => "*",
                ("", _) => "/",
                _ => path_and_query,
            },
        })
    }
}

impl RequestHead {
    /// Parses the head at the beginning of `buffer`; `false` if it is not there as a whole yet.
    ///
    /// The host without its port goes to `host`, in lower case.
    pub(crate) fn parse(&mut self, buffer: &[u8], host: &mut String) -> Result<bool, Refusal> {
        let mut headers = [const { MaybeUninit::uninit() }; MAX_FIELDS];
        let mut request = httparse::Request::new(&mut []);
        match request.parse_with_uninit_headers(buffer, &mut headers) {
            Ok(httparse::Status::Complete(len)) => self.len = len,
            Ok(httparse::Status::Partial) => return Ok(false),
            Err(httparse::Error::Version) => {
                let as_known = with_known_version(buffer)?;
                return self.parse(&as_known, host);
            }
            Err(error) => return Err(refusal(error)),
        }
        let method = request.method.unwrap_or_default().as_bytes();
        let target = request.path.unwrap_or_default();
        self.method = span(buffer, method);
        self.target = span(buffer, target.as_bytes());
        self.is_http_10 = request.version == Some(0);
        self.fields.read(buffer, request.headers);
        self.framing = self.read_framing(buffer)?;
        self.read_host(buffer, method, target, host)?;
        Ok(true)
    }

    /// May the client's connection be used for another request?
    pub(crate) fn keeps_alive(&self) -> bool {
        match self.is_http_10 {
            true => self.fields.keep_alive && !self.fields.close,
            false => !self.fields.close,
        }
    }

    /// The protocol that the client wants to change to; a body goes before the change (RFC 9110, 7.8).
    ///
    /// An upgrade to HTTP/2 is ignored: later requests on that connection would bypass the router.
    pub(crate) fn upgrade(&self, buffer: &[u8]) -> Option<Span> {
        let is_asked = self.fields.upgrade && !self.is_http_10;
        let line = self.fields.single(Role::Upgrade).ok()??;
        let mut protocols = buffer.get(line.value.clone())?.split(|b| *b == b',');
        (is_asked && !protocols.any(is_http2)).then(|| line.value.clone())
    }

    fn read_framing(&self, buffer: &[u8]) -> Result<Framing, Refusal> {
        let length = self
            .fields
            .single(Role::ContentLength)
            .map_err(|()| Refusal::new(400, "the request has more than one Content-Length"))?;
        let encoding = self
            .fields
            .single(Role::TransferEncoding)
            .map_err(|()| Refusal::new(400, "the request has more than one Transfer-Encoding"))?;
        match (length, encoding) {
            (None, None) => Ok(Framing::None),
            (Some(_), Some(_)) => Err(Refusal::new(
                400,
                "the request has both Content-Length and Transfer-Encoding: send one of them",
            )),
            (Some(length), None) => match content_length(&buffer[length.value.clone()]) {
                Some(n) => Ok(Framing::Length(n)),
                None => Err(Refusal::new(400, "the Content-Length is not a number")),
            },
            (None, Some(_)) if self.is_http_10 => Err(Refusal::new(
                400,
                "an HTTP/1.0 request cannot have a Transfer-Encoding",
            )),
            (None, Some(encoding)) => {
                let mut codings = buffer[encoding.value.clone()].rsplit(|b| *b == b',');
                let is_last = codings.next().is_some_and(is_chunked);
                match (is_last, codings.next()) {
                    (true, None) => Ok(Framing::Chunked),
                    (true, Some(_)) => Err(Refusal::new(
                        501,
                        "the only Transfer-Encoding known here is chunked",
                    )),
                    // The end of the body is unknown.
                    (false, _) => Err(Refusal::new(400, "the Transfer-Encoding is not chunked")),
                }
            }
        }
    }

    fn read_host(
        &self,
        buffer: &[u8],
        method: &[u8],
        target: &str,
        host: &mut String,
    ) -> Result<(), Refusal> {
        host.clear();
        if method == b"CONNECT" {
            return Err(Refusal::new(
                405,
                "this is not a forward proxy: CONNECT is not allowed",
            ));
        }
        // Apps cut the path there, so they would see another one than the route was chosen by.
        if target.contains('#') {
            return Err(Refusal::new(
                400,
                "the request target has a #: write it as %23",
            ));
        }
        let Some(target) = Target::parse(target, method) else {
            return Err(Refusal::new(
                400,
                "the request target is neither a path nor an http URL",
            ));
        };
        let line = self
            .fields
            .single(Role::Host)
            .map_err(|()| Refusal::new(400, "the request has more than one Host"))?;
        let line = match line {
            Some(line) => Some(
                std::str::from_utf8(&buffer[line.value.clone()])
                    .map_err(|_| Refusal::new(400, "the Host is not a host name"))?,
            ),
            None if self.is_http_10 => None,
            None => return Err(Refusal::new(400, "the request has no Host")),
        };
        let authority = match (target.authority, line) {
            (Some(authority), Some(line)) if !authority.eq_ignore_ascii_case(line) => {
                return Err(Refusal::new(
                    400,
                    "the Host is not the one of the request target",
                ));
            }
            (Some(authority), _) => authority,
            (None, line) => line.unwrap_or_default(),
        };
        let name = host_name(authority).ok_or(Refusal::new(
            400,
            "the Host is not a host name with an optional port",
        ))?;
        host.push_str(name.strip_suffix('.').unwrap_or(name));
        host.make_ascii_lowercase();
        Ok(())
    }

    /// The request target in origin form, as the backend gets it (RFC 9112, 3.2.1).
    pub(crate) fn path_and_query<'b>(&self, buffer: &'b [u8]) -> &'b str {
        self.target(buffer)
            .map_or("", |target| target.path_and_query)
    }

    /// The path of the request, without its query.
    pub(crate) fn path<'b>(&self, buffer: &'b [u8]) -> &'b str {
        let whole = self.path_and_query(buffer);
        whole.split_once('?').map_or(whole, |(path, _)| path)
    }

    /// The host that the request is for, as it is written there. Only HTTP/1.0 may name none.
    pub(crate) fn authority<'b>(&self, buffer: &'b [u8]) -> Option<&'b [u8]> {
        let line = self.fields.with(Role::Host).next();
        let line = line.map(|field| &buffer[field.value.clone()]);
        line.or_else(|| Some(self.target(buffer)?.authority?.as_bytes()))
    }

    fn target<'b>(&self, buffer: &'b [u8]) -> Option<Target<'b>> {
        let text = std::str::from_utf8(&buffer[self.target.clone()]).ok()?;
        Target::parse(text, &buffer[self.method.clone()])
    }
}

/// Is this protocol of an `Upgrade` a name of HTTP/2? Drafts have names such as `h2c-17`, and a version may follow a slash.
fn is_http2(protocol: &[u8]) -> bool {
    let mut parts = protocol.trim_ascii().split(|b| !b.is_ascii_alphanumeric());
    let name = parts.next().unwrap_or_default();
    name.eq_ignore_ascii_case(b"h2c") || name.eq_ignore_ascii_case(b"h2")
}

/// The host of `authority` without its port; `None` if it is not one.
fn host_name(authority: &str) -> Option<&str> {
    let (name, port) = match authority.rfind(']') {
        Some(end) => {
            let rest = &authority[end + 1..];
            let port = rest.strip_prefix(':');
            if !authority.starts_with('[') || (port.is_none() && !rest.is_empty()) {
                return None;
            }
            (&authority[..=end], port)
        }
        None => match authority.split_once(':') {
            Some((name, port)) => (name, Some(port)),
            None => (authority, None),
        },
    };
    let is_name = name.len() <= 255
        && name.bytes().all(|b| {
            b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_' | b'[' | b']' | b':')
        });
    let is_port = port.is_none_or(|p| p.len() <= 5 && p.bytes().all(|b| b.is_ascii_digit()));
    (is_name && is_port).then_some(name)
}

fn is_chunked(coding: &[u8]) -> bool {
    coding.trim_ascii().eq_ignore_ascii_case(b"chunked")
}

/// Rewrites HTTP/1.2 to HTTP/1.9 as HTTP/1.1, which is how they must be read (RFC 9110, 2.5).
fn with_known_version(buffer: &[u8]) -> Result<Vec<u8>, Refusal> {
    let start = buffer.iter().position(|b| !b.is_ascii_whitespace());
    let start = start.unwrap_or_default();
    let line = buffer[start..].split(|b| matches!(b, b'\r' | b'\n')).next();
    let line = line.unwrap_or_default();
    let words: Vec<&[u8]> = line.split(|b| *b == b' ').collect();
    let version = match words[..] {
        [_, _, version] => version.strip_prefix(b"HTTP/"),
        _ => None,
    };
    match version {
        Some([b'1', b'.', b'2'..=b'9']) => {
            let mut known = buffer.to_vec();
            known[start + line.len() - 1] = b'1';
            Ok(known)
        }
        Some([b'0'..=b'9', b'.', b'0'..=b'9']) => Err(refusal(httparse::Error::Version)),
        _ => Err(refusal(httparse::Error::Token)),
    }
}

fn refusal(error: httparse::Error) -> Refusal {
    match error {
        httparse::Error::TooManyHeaders => {
            Refusal::new(431, "the request has too many header lines")
        }
        httparse::Error::Version => Refusal::new(505, "only HTTP/1.1 and HTTP/1.0 are spoken here"),
        httparse::Error::HeaderName => {
            Refusal::new(400, "a header name has a character that is not allowed")
        }
        httparse::Error::HeaderValue => {
            Refusal::new(400, "a header value has a character that is not allowed")
        }
        httparse::Error::NewLine | httparse::Error::Status | httparse::Error::Token => {
            Refusal::new(400, "this is not an HTTP request")
        }
    }
}
