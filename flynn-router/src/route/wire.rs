//! The JSON of a route, and of its parts that are written as text.

use flynn_discovery::ServiceName;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    Domain, HttpPolicy, HttpRule, PathPrefix, RateLimit, RedirectTo, Route, RouteId, RouteKind,
    Rule, invalid,
};
use crate::{Certificate, Error, PrivateKey, Result};

/// The JSON of a route, field by field.
#[derive(Serialize, Deserialize)]
pub(super) struct Wire {
    #[serde(rename = "type")]
    kind: RouteKind,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    parent_ref: Option<String>,
    service: ServiceName,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    port: Option<i64>,
    #[serde(default)]
    leader: Option<bool>,
    #[serde(default)]
    created_at: Option<Timestamp>,
    #[serde(default)]
    updated_at: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    domain: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sticky: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    path: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    proxy_protocol: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    drain_backends: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    disable_keep_alives: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    redirect_http: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    hsts: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    auto_tls: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tls_problem: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    certificate: Option<WireCertificate>,
    #[serde(flatten)]
    policy: Box<HttpPolicy>,
}

#[derive(Serialize, Deserialize)]
struct WireCertificate {
    #[serde(default)]
    id: Option<String>,
    cert: String,
    /// Read and never written.
    #[serde(default, skip_serializing)]
    key: Option<String>,
}

impl WireCertificate {
    fn parse(self) -> Result<Option<Certificate>> {
        match self.key.filter(|key| !key.is_empty()) {
            Some(key) => Certificate::new(&self.cert, PrivateKey::new(key)).map(Some),
            None if self.cert.is_empty() => Ok(None),
            None => Certificate::without_key(&self.cert).map(Some),
        }
    }
}

impl TryFrom<Wire> for Route {
    type Error = Error;

    fn try_from(wire: Wire) -> Result<Self> {
        let uuid = match wire.id.as_deref() {
            None | Some("") => Uuid::new_v4(),
            // Command lines write `type/uuid`, the API writes the two apart.
            Some(id) => match Uuid::parse_str(id) {
                Ok(uuid) => uuid,
                Err(_) => {
                    let id = RouteId::parse(id)?;
                    if id.kind != wire.kind {
                        return Err(invalid(
                            format!("route id {id}"),
                            "the type before the slash must be that of the route",
                        ));
                    }
                    id.uuid
                }
            },
        };
        let given = |text: &Option<String>| text.as_deref().is_some_and(|t| !t.is_empty());
        let certificate = match wire.certificate {
            Some(certificate) => certificate.parse()?,
            None => None,
        };
        let port = wire.port.unwrap_or(0);
        let rule = match wire.kind {
            RouteKind::Http => {
                if port != 0 {
                    return Err(invalid(
                        "HTTP route",
                        "leave out the port: HTTP routes share the router's",
                    ));
                }
                let Some(domain) = wire.domain.filter(|d| !d.is_empty()) else {
                    return Err(invalid("HTTP route", "name a domain"));
                };
                Rule::Http(HttpRule {
                    domain: Domain::parse(domain)?,
                    path: PathPrefix::parse(wire.path.unwrap_or_default())?,
                    sticky: wire.sticky.unwrap_or_default(),
                    disable_keep_alives: wire.disable_keep_alives.unwrap_or_default(),
                    certificate,
                    auto_tls: wire.auto_tls.unwrap_or_default(),
                    tls_problem: wire.tls_problem,
                    redirect_http: wire.redirect_http.unwrap_or_default(),
                    hsts: wire.hsts.unwrap_or_default(),
                    policy: wire.policy,
                })
            }
            kind => {
                let what = format!("{} route", kind.as_str().to_uppercase());
                if given(&wire.path) || (kind != RouteKind::Tls && given(&wire.domain)) {
                    return Err(invalid(what, "leave out domain and path"));
                }
                if certificate.is_some() {
                    return Err(invalid(what, "leave out the certificate"));
                }
                let flags = [wire.sticky, wire.disable_keep_alives, wire.redirect_http];
                let is_http =
                    flags.contains(&Some(true)) || [wire.hsts, wire.auto_tls].contains(&Some(true));
                if is_http || *wire.policy != HttpPolicy::default() {
                    let why =
                        "leave out what is done with HTTP requests, such as a redirect or a limit";
                    return Err(invalid(what, why));
                }
                let proxy_protocol = wire.proxy_protocol.unwrap_or_default();
                if kind == RouteKind::Tls {
                    Rule::Tls {
                        domain: Domain::parse(wire.domain.unwrap_or_default())?,
                        proxy_protocol,
                    }
                } else {
                    let port = u16::try_from(port).ok().filter(|port| *port > 0);
                    let Some(port) = port else {
                        return Err(invalid(what, "name a port from 1 to 65535"));
                    };
                    match kind {
                        RouteKind::Udp => Rule::Udp { port },
                        _ => Rule::Tcp {
                            port,
                            proxy_protocol,
                        },
                    }
                }
            }
        };
        Ok(Self {
            id: RouteId {
                kind: wire.kind,
                uuid,
            },
            parent_ref: wire.parent_ref.unwrap_or_default(),
            service: wire.service,
            leader: wire.leader.unwrap_or_default(),
            drain_backends: wire.drain_backends.unwrap_or_default(),
            rule,
            // Go's zero time means "not said".
            created_at: wire.created_at.filter(|t| *t > Timestamp::UNIX_EPOCH),
            updated_at: wire.updated_at.filter(|t| *t > Timestamp::UNIX_EPOCH),
        })
    }
}

impl From<Route> for Wire {
    fn from(route: Route) -> Self {
        let flag = |is_set: bool| is_set.then_some(true);
        let (domain, port, proxy_protocol) = match &route.rule {
            Rule::Http(rule) => (Some(&rule.domain), None, false),
            Rule::Tcp {
                port,
                proxy_protocol,
            } => (None, Some(*port), *proxy_protocol),
            Rule::Udp { port } => (None, Some(*port), false),
            Rule::Tls {
                domain,
                proxy_protocol,
            } => (Some(domain), None, *proxy_protocol),
        };
        let http = route.rule.as_http();
        let certificate = http.and_then(|rule| rule.certificate.as_ref());
        Self {
            kind: route.id.kind,
            id: Some(route.id.uuid.to_string()),
            parent_ref: (!route.parent_ref.is_empty()).then_some(route.parent_ref),
            service: route.service,
            port: port.map(i64::from),
            leader: Some(route.leader),
            created_at: Some(route.created_at.unwrap_or_else(go_zero_time)),
            updated_at: Some(route.updated_at.unwrap_or_else(go_zero_time)),
            domain: domain.map(Domain::to_string),
            sticky: http.and_then(|rule| flag(rule.sticky)),
            path: http.map(|rule| rule.path.to_string()),
            proxy_protocol: flag(proxy_protocol),
            drain_backends: flag(route.drain_backends),
            disable_keep_alives: http.and_then(|rule| flag(rule.disable_keep_alives)),
            redirect_http: http.and_then(|rule| flag(rule.redirect_http)),
            hsts: http.and_then(|rule| flag(rule.hsts)),
            auto_tls: http.and_then(|rule| flag(rule.auto_tls)),
            tls_problem: http.and_then(|rule| rule.tls_problem.clone()),
            certificate: certificate.map(|certificate| WireCertificate {
                id: Some(certificate.id()),
                cert: certificate.chain().to_owned(),
                key: None,
            }),
            policy: http.map(|rule| rule.policy.clone()).unwrap_or_default(),
        }
    }
}

/// 0001-01-01T00:00:00Z, which existing clients read as "no time".
fn go_zero_time() -> Timestamp {
    Timestamp::from_second(-62_135_596_800).expect("the year 1 is in range")
}

/// The conversions that `#[serde(try_from = "String", into = "String")]` needs.
macro_rules! as_text {
    ($($type:ty),*) => {$(
        impl TryFrom<String> for $type {
            type Error = Error;

            fn try_from(text: String) -> Result<Self> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(value: $type) -> Self {
                value.to_string()
            }
        }
    )*};
}

as_text!(Domain, PathPrefix, RateLimit, RedirectTo, RouteId);
