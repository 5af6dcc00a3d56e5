//! The URLs of receivers: of log drains, alerts and metrics. No error repeats a URL, since it may hold a password.

use flynn_sched::remote::log_drain::{Resource, Server};
use http::Uri;
use percent_encoding::percent_decode_str;

use crate::{Error, Result};

/// The longest URL of a drain or of an alert receiver.
pub(super) const MAX_URL_BYTES: usize = 2048;

/// The most PEM text for the authorities of a drain or of an alert receiver.
pub(super) const MAX_AUTHORITY_BYTES: usize = 32 * 1024;

/// A receiver's URL, and the certificate authority to trust about the receiver.
pub(super) struct ReceiverUrl<'a> {
    uri: Uri,
    /// In PEM; empty for the system's authorities.
    authority: &'a str,
}

impl<'a> ReceiverUrl<'a> {
    /// `expected` is the error for a text that is no URL.
    pub(super) fn parse(url: &str, authority: &'a str, expected: &str) -> Result<Self> {
        if !authority.is_empty() && !authority.contains("-----BEGIN CERTIFICATE-----") {
            return Err(Error::invalid("authority", "must be a certificate in PEM"));
        }
        // The text is stored, and that of a drain is sent to hosts.
        if authority.contains("PRIVATE KEY-----") {
            let why = "must not hold a private key: give only the certificate";
            return Err(Error::invalid("authority", why));
        }
        let uri = url.parse().map_err(|_| invalid(expected))?;
        let parsed = Self { uri, authority };
        // A password with one of these signs would end the login early, and be taken for a host or a path.
        let is_cut = parsed.path().contains('@') || url.contains('#');
        let has_bad_port =
            parsed.host_and_port() != parsed.host() && parsed.uri.port_u16().is_none();
        if is_cut || has_bad_port {
            return Err(invalid(
                "is not understood: check the port, and write / ? # and @ in a password as %2F %3F %23 and %40",
            ));
        }
        Ok(parsed)
    }

    pub(super) fn scheme(&self) -> &str {
        self.uri.scheme_str().unwrap_or_default()
    }

    pub(super) fn host(&self) -> &str {
        self.uri.host().unwrap_or_default()
    }

    pub(super) fn path(&self) -> &str {
        self.uri.path()
    }

    /// The query with its `?`, or nothing.
    pub(super) fn query(&self) -> String {
        self.uri
            .query()
            .map(|query| format!("?{query}"))
            .unwrap_or_default()
    }

    pub(super) fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs = self.uri.query()?.split('&');
        pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=').map(decoded))
    }

    /// The user and the password.
    pub(super) fn login(&self) -> Option<(String, String)> {
        let (login, _) = self.uri.authority()?.as_str().rsplit_once('@')?;
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        Some((decoded(user), decoded(password)))
    }

    /// Scheme, host and port: the part that holds no secret.
    pub(super) fn origin(&self) -> String {
        format!("{}://{}", self.scheme(), self.host_and_port())
    }

    /// The origin, with `/…` in place of a path or a query: services put their tokens there.
    pub(super) fn redacted(&self) -> String {
        let is_root = self.path() == "/" && self.uri.query().is_none();
        format!("{}{}", self.origin(), if is_root { "" } else { "/…" })
    }

    pub(super) fn server(&self, is_tls: bool, default_port: u16) -> Result<Server> {
        let host = self.host().trim_matches(['[', ']']);
        if host.is_empty() {
            return Err(invalid("must name a host"));
        }
        if !is_tls && !self.authority.is_empty() {
            let why = "needs a URL with TLS, such as syslog+tls:// or https://";
            return Err(Error::invalid("authority", why));
        }
        Ok(Server {
            host: host.to_owned(),
            port: self.uri.port_u16().unwrap_or(default_port),
            is_tls,
            authority: self.authority.to_owned(),
        })
    }

    /// Where HTTP requests go. The scheme must end in `http` or `https`.
    pub(super) fn resource(&self) -> Result<Resource> {
        let server = match self.scheme().rsplit('+').next() {
            Some("https") => self.server(true, 443)?,
            Some("http") => self.server(false, 80)?,
            _ => {
                return Err(invalid(
                    "must have an endpoint that begins with https:// or http://",
                ));
            }
        };
        let (path, login) = (format!("{}{}", self.path(), self.query()), self.login());
        Ok(Resource {
            server,
            path,
            login,
        })
    }

    fn host_and_port(&self) -> &str {
        let authority = self.uri.authority().map_or("", |it| it.as_str());
        authority.rsplit('@').next().unwrap_or_default()
    }
}

pub(super) fn invalid(why: &str) -> Error {
    Error::invalid("url", why)
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}
