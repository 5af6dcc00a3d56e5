//! Filters: checks that may answer a request before it reaches a backend.

mod basic_auth;
mod limiter;
mod route;

use std::{fmt, net::IpAddr, time::Instant};

pub use self::limiter::client_key;
pub(crate) use self::route::RouteFilters;

/// Looks at the head of each request before it is passed on, and may answer it in the router's name.
///
/// A filter runs on the request path, so it must not block. It gets the time as an argument, so that tests need not wait.
pub trait HttpFilter: fmt::Debug + Send + Sync + 'static {
    /// The answer that the client gets; `None` passes the request on.
    fn check(&self, request: &HttpRequest<'_>, now: Instant) -> Option<HttpAnswer>;
}

/// The head of a request, as a filter sees it.
#[derive(Clone, Copy)]
pub struct HttpRequest<'r> {
    /// Such as `GET`.
    pub method: &'r str,
    /// `http` or `https`.
    pub scheme: &'r str,
    /// The host in lower case, without a port.
    pub host: &'r str,
    /// The path and query as the client sent them, not normalised: most apps read `/%61dmin` and `//admin` as `/admin`. So base
    /// access rules on the host, not on the path.
    pub path: &'r str,
    /// The header lines as they came; [`header`](Self::header) finds one.
    pub headers: &'r [u8],
    /// The client's address. Behind a trusted proxy, this is the address that the proxy reports.
    pub client: IpAddr,
}

impl<'r> HttpRequest<'r> {
    /// The value of the first header line with this name that is text.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&'r str> {
        self.headers.split(|byte| *byte == b'\n').find_map(|line| {
            let colon = line.iter().position(|byte| *byte == b':')?;
            let (found, value) = line.split_at(colon);
            let is_it = found.eq_ignore_ascii_case(name.as_bytes());
            let value = std::str::from_utf8(&value[1..]).ok()?;
            is_it.then(|| value.trim())
        })
    }
}

/// Leaves out the headers, which may hold passwords.
impl fmt::Debug for HttpRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            method,
            scheme,
            host,
            client,
            ..
        } = self;
        write!(f, "HttpRequest({method} {scheme}://{host} from {client})")
    }
}

/// What a filter answers: a status and one sentence, which browsers are shown as a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpAnswer {
    pub(crate) status: u16,
    pub(crate) sentence: String,
    pub(crate) headers: Vec<(&'static str, String)>,
    /// The connection ends after it.
    pub(crate) closes: bool,
}

impl HttpAnswer {
    /// An answer with a status such as 403.
    #[must_use]
    pub fn new(status: u16, sentence: impl Into<String>) -> Self {
        Self {
            status,
            sentence: sentence.into(),
            headers: Vec::new(),
            closes: false,
        }
    }

    /// Adds a header line. A value with characters that headers cannot hold is left out.
    #[must_use]
    pub fn with_header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}
