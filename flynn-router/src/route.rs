//! A route: which traffic goes to which service.

mod basic_auth;
mod names;
mod policy;
mod wire;

use std::fmt;

use flynn_discovery::ServiceName;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub(crate) use self::names::{escape, unescape};
use self::wire::Wire;
pub use self::{
    basic_auth::BasicAuth,
    names::{Domain, PathPrefix, RouteId},
    policy::{Delay, HttpPolicy, RateLimit, RedirectTo, Split},
};
use crate::{Certificate, Result, error::invalid, table::is_same_prefix};

/// Sends the traffic that fits [`rule`](Self::rule) to the instances of a service.
///
/// Its JSON is flat, as in Flynn's API: `type` and `id` apart, the fields of the rule beside the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Wire", into = "Wire")]
pub struct Route {
    /// Its identity. JSON without an id makes a new one.
    pub id: RouteId,
    /// Its owner, for example `controller/apps/<id>`; empty if it has none.
    pub parent_ref: String,
    /// The service whose instances answer.
    pub service: ServiceName,
    /// Only the service's leader answers.
    pub leader: bool,
    /// A backend should finish this route's requests before it is stopped: see [`Monitor::uses`](crate::Monitor::uses).
    pub drain_backends: bool,
    /// Which traffic.
    pub rule: Rule,
    /// When the route was created, if its writer set this.
    pub created_at: Option<Timestamp>,
    /// When the route was last changed, if its writer set this.
    pub updated_at: Option<Timestamp>,
}

impl Route {
    /// A route for all paths of a domain.
    #[must_use]
    pub fn http(domain: Domain, service: ServiceName) -> Self {
        Self::new(RouteKind::Http, service, Rule::Http(HttpRule::new(domain)))
    }

    /// A route for a UDP port.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`](crate::Error::Invalid) for port 0.
    pub fn udp(port: u16, service: ServiceName) -> Result<Self> {
        if port == 0 {
            return Err(invalid("UDP route", "name a port from 1 to 65535"));
        }
        Ok(Self::new(RouteKind::Udp, service, Rule::Udp { port }))
    }

    /// A route for HTTPS connections to a domain that the service itself decrypts.
    #[must_use]
    pub fn tls(domain: Domain, service: ServiceName) -> Self {
        let proxy_protocol = false;
        let rule = Rule::Tls {
            domain,
            proxy_protocol,
        };
        Self::new(RouteKind::Tls, service, rule)
    }

    /// A route for a TCP port.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`](crate::Error::Invalid) for port 0.
    pub fn tcp(port: u16, service: ServiceName) -> Result<Self> {
        if port == 0 {
            return Err(invalid("TCP route", "name a port from 1 to 65535"));
        }
        let proxy_protocol = false;
        let rule = Rule::Tcp {
            port,
            proxy_protocol,
        };
        Ok(Self::new(RouteKind::Tcp, service, rule))
    }

    fn new(kind: RouteKind, service: ServiceName, rule: Rule) -> Self {
        Self {
            id: RouteId::random(kind),
            parent_ref: String::new(),
            service,
            leader: false,
            drain_backends: false,
            rule,
            created_at: None,
            updated_at: None,
        }
    }

    /// Limits an HTTP route to the paths under `prefix`. Other routes stay as they are.
    #[must_use]
    pub fn with_path(mut self, prefix: PathPrefix) -> Self {
        if let Rule::Http(rule) = &mut self.rule {
            rule.path = prefix;
        }
        self
    }

    /// Keeps each client of an HTTP route on one backend. Other routes stay as they are.
    #[must_use]
    pub fn with_sticky(mut self) -> Self {
        if let Rule::Http(rule) = &mut self.rule {
            rule.sticky = true;
        }
        self
    }

    /// Sets the certificate of an HTTP route. Other routes stay as they are.
    #[must_use]
    pub fn with_certificate(mut self, certificate: Certificate) -> Self {
        if let Rule::Http(rule) = &mut self.rule {
            rule.certificate = Some(certificate);
        }
        self
    }

    /// Has the certificate of an HTTP route obtained automatically. Other routes stay as they are.
    #[must_use]
    pub fn with_auto_tls(mut self) -> Self {
        if let Rule::Http(rule) = &mut self.rule {
            rule.auto_tls = true;
        }
        self
    }

    /// Sets the policy of an HTTP route. Other routes stay as they are.
    #[must_use]
    pub fn with_policy(mut self, policy: HttpPolicy) -> Self {
        if let Rule::Http(rule) = &mut self.rule {
            *rule.policy = policy;
        }
        self
    }

    /// Removes the hash of the route's password, so that the route can be shown to users.
    #[must_use]
    pub fn without_password(mut self) -> Self {
        if let Rule::Http(rule) = &mut self.rule {
            rule.policy.basic_auth = rule.policy.basic_auth.take().map(BasicAuth::without_hash);
        }
        self
    }

    /// Sends a PROXY protocol header to the backends of a TCP or TLS route. Other routes stay as they are.
    #[must_use]
    pub fn with_proxy_protocol(mut self) -> Self {
        if let Rule::Tcp { proxy_protocol, .. } | Rule::Tls { proxy_protocol, .. } = &mut self.rule
        {
            *proxy_protocol = true;
        }
        self
    }

    /// Sends the traffic to the service's leader only.
    #[must_use]
    pub fn with_leader(mut self) -> Self {
        self.leader = true;
        self
    }

    /// Sets the route's owner.
    #[must_use]
    pub fn with_parent_ref(mut self, parent_ref: impl Into<String>) -> Self {
        self.parent_ref = parent_ref.into();
        self
    }

    /// All services that get some of its traffic, each once; its own is the first.
    pub(crate) fn services(&self) -> impl Iterator<Item = &ServiceName> {
        let policy = self.rule.as_http().map(|rule| &rule.policy);
        let split = policy.and_then(|policy| policy.split.as_ref());
        let others = split.into_iter().flat_map(Split::iter);
        let others = others.map(|(service, _)| service);
        std::iter::once(&self.service).chain(others.filter(|other| **other != self.service))
    }
}

/// Which traffic a route takes. No two routes of a store have the same.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rule {
    /// HTTP requests by host and path.
    Http(HttpRule),
    /// Connections to a port of the router.
    Tcp {
        /// The port.
        port: u16,
        /// Send the client's address to the backend in a PROXY protocol header.
        proxy_protocol: bool,
    },
    /// Datagrams to a port of the router.
    Udp {
        /// The port.
        port: u16,
    },
    /// HTTPS connections by host, passed on as they are: the backend has the certificate.
    Tls {
        /// The host.
        domain: Domain,
        /// Send the client's address to the backend in a PROXY protocol header.
        proxy_protocol: bool,
    },
}

impl Rule {
    /// The HTTP rule, if it is one.
    #[must_use]
    pub fn as_http(&self) -> Option<&HttpRule> {
        match self {
            Self::Http(rule) => Some(rule),
            Self::Tcp { .. } | Self::Udp { .. } | Self::Tls { .. } => None,
        }
    }

    /// The TCP port, if it is a TCP rule.
    #[must_use]
    pub fn tcp_port(&self) -> Option<u16> {
        match self {
            Self::Tcp { port, .. } => Some(*port),
            Self::Http(_) | Self::Udp { .. } | Self::Tls { .. } => None,
        }
    }

    /// Do both take the same traffic? The paths `/admin` and `/%61dmin` do.
    #[must_use]
    pub fn collides(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Http(a), Self::Http(b)) => {
                a.domain == b.domain && is_same_prefix(a.path.as_str(), b.path.as_str())
            }
            (Self::Tcp { port: a, .. }, Self::Tcp { port: b, .. })
            | (Self::Udp { port: a }, Self::Udp { port: b }) => a == b,
            (Self::Tls { domain: a, .. }, Self::Tls { domain: b, .. }) => a == b,
            (Self::Http(_) | Self::Tcp { .. } | Self::Udp { .. } | Self::Tls { .. }, _) => false,
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(rule) => write!(f, "{}{}", rule.domain, rule.path),
            Self::Tcp { port, .. } => write!(f, "TCP port {port}"),
            Self::Udp { port } => write!(f, "UDP port {port}"),
            Self::Tls { domain, .. } => write!(f, "TLS for {domain}"),
        }
    }
}

/// HTTP requests by host and path, and how they are passed on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpRule {
    /// The host.
    pub domain: Domain,
    /// The paths.
    pub path: PathPrefix,
    /// Keep each client on one backend by a cookie.
    pub sticky: bool,
    /// Use a new backend connection for each request.
    pub disable_keep_alives: bool,
    /// The certificate for HTTPS. A domain uses the certificate of its route for `/`.
    pub certificate: Option<Certificate>,
    /// Obtain the certificate from an authority, and renew it: see the module `acme` (feature `acme`).
    pub auto_tls: bool,
    /// Why the last attempt to obtain a certificate failed, and what to do about it.
    pub tls_problem: Option<String>,
    /// Send clients that come by HTTP to HTTPS.
    pub redirect_http: bool,
    /// Tell clients that come by HTTPS to use nothing else for a year. A backend's own header is kept if it asks for a longer
    /// time, or for more than a time, such as `includeSubDomains`.
    pub hsts: bool,
    /// Redirects, limits and other rules.
    pub policy: Box<HttpPolicy>,
}

impl HttpRule {
    /// All requests to a domain.
    #[must_use]
    pub fn new(domain: Domain) -> Self {
        Self {
            domain,
            path: PathPrefix::root(),
            sticky: false,
            disable_keep_alives: false,
            certificate: None,
            auto_tls: false,
            tls_problem: None,
            redirect_http: false,
            hsts: false,
            policy: Box::default(),
        }
    }
}

/// The kind of traffic that a route takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum RouteKind {
    /// By host and path.
    Http,
    /// By port.
    Tcp,
    /// By port.
    Udp,
    /// By host, without being decrypted.
    Tls,
}

impl RouteKind {
    /// `http`, `tcp`, `udp` or `tls`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Tls => "tls",
        }
    }
}

impl fmt::Display for RouteKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

#[cfg(test)]
mod tests;
