//! A route to be made; what becomes of it is the router's [`Route`](flynn_router::Route).

use std::{collections::BTreeMap, num::NonZeroU64};

use flynn_router::{HttpPolicy, HttpRule, PathPrefix, Route};
use flynn_sched::shell_word;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{is_empty, nullable, opaque_debug};

/// A route to be made.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NewRoute {
    /// `http`, `tcp`, `udp` or `tls`.
    #[serde(rename = "type", deserialize_with = "nullable")]
    pub kind: String,
    /// Its identity, if it is to have this one.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub id: String,
    /// The service whose instances answer.
    #[serde(deserialize_with = "nullable")]
    pub service: String,
    /// The port of a TCP or UDP route; 0 for the first that is free.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub port: i64,
    /// The host of an HTTP or TLS route.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub domain: String,
    /// The paths of an HTTP route; all if empty.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub path: String,
    /// Only the service's leader answers.
    #[serde(deserialize_with = "nullable")]
    pub leader: bool,
    /// Keep each client on one backend.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub sticky: bool,
    /// Let requests end before a backend stops.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub drain_backends: bool,
    /// Tell the backends of a TCP or TLS route by the PROXY protocol who the client is.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub proxy_protocol: bool,
    /// Use a new backend connection for each request.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub disable_keep_alives: bool,
    /// Obtain a certificate for the domain, and renew it.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub auto_tls: bool,
    /// Send clients that come by HTTP to HTTPS.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub redirect_http: bool,
    /// Tell clients that come by HTTPS to use nothing else for a year.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub hsts: bool,
    /// What clients of the domain are shown that come by HTTPS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<NewCertificate>,
    /// What else is done with HTTP requests. A password that the route has already need not be there.
    #[serde(flatten)]
    #[schemars(with = "Policy")]
    pub policy: HttpPolicy,
    /// A certificate as old clients send it.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub tls_cert: PrivatePem,
    /// Its private key.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub tls_key: PrivatePem,
}

/// The JSON of an [`HttpPolicy`].
#[derive(JsonSchema)]
#[expect(dead_code, reason = "it only describes")]
struct Policy {
    /// Send clients elsewhere: `https://www.example.test`.
    redirect_to: Option<String>,
    /// Refuse clients that ask more often: `10/s`.
    rate_limit: Option<String>,
    /// Ask for a password.
    basic_auth: Option<BasicAuth>,
    /// Answer with this sentence in place of the service.
    maintenance: Option<String>,
    /// Give other services so many percent of the requests.
    split: Option<BTreeMap<String, u8>>,
    /// The largest body of a request.
    max_body_bytes: Option<u64>,
    /// How long the service may take to begin its answer.
    timeout_ms: Option<NonZeroU64>,
    /// Hold each request back for `ms`, until the Unix time `until_ms`.
    delay: Option<BTreeMap<String, u64>>,
}

/// The JSON of a [`flynn_router::BasicAuth`].
#[derive(JsonSchema)]
#[expect(dead_code, reason = "it only describes")]
struct BasicAuth {
    user: String,
    /// As [`flynn_router::BasicAuth`] makes it of the password.
    hash: Option<String>,
}

/// A certificate to be used, in PEM.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NewCertificate {
    /// The certificate, and those that lead from it to an authority.
    #[serde(deserialize_with = "nullable")]
    pub cert: String,
    /// Its private key; a certificate that the route has already needs none.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub key: PrivatePem,
}

// `cert` may be a file that also holds the key.
opaque_debug!(NewCertificate);

/// PEM that may hold a private key. It is never printed.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct PrivatePem(pub String);

opaque_debug!(PrivatePem);

impl NewRoute {
    /// All paths of a domain.
    #[must_use]
    pub fn http(domain: impl Into<String>, service: impl Into<String>) -> Self {
        Self {
            kind: "http".to_owned(),
            domain: domain.into(),
            service: service.into(),
            drain_backends: true,
            ..Self::default()
        }
    }

    /// What there is, to be changed.
    ///
    /// # Panics
    ///
    /// Never: both are the same JSON.
    #[must_use]
    pub fn of(route: &Route) -> Self {
        let value = serde_json::to_value(route).expect("the model is JSON");
        serde_json::from_value(value).expect("a route is like one to be made")
    }

    /// The certificate, however it was sent.
    pub(crate) fn take_certificate(&mut self) -> Option<NewCertificate> {
        let (cert, key) = (
            std::mem::take(&mut self.tls_cert).0,
            std::mem::take(&mut self.tls_key),
        );
        let old = NewCertificate { cert, key };
        let new = self.certificate.take().unwrap_or(old);
        (new != NewCertificate::default()).then_some(new)
    }

    /// A TCP port; the first that is free if none is given.
    #[must_use]
    pub fn tcp(port: Option<u16>, service: impl Into<String>) -> Self {
        Self {
            kind: "tcp".to_owned(),
            port: port.unwrap_or_default().into(),
            service: service.into(),
            drain_backends: true,
            ..Self::default()
        }
    }
}

/// Warnings about paths that lack a protection of their domain, after `changed` was added to `routes` or updated.
///
/// A path has rules of its own, so that a site with a password can have an open path for health checks or webhooks.
#[must_use]
pub fn open_paths(routes: &[Route], changed: &Route) -> Vec<String> {
    let protections = |rule: &HttpRule| {
        [
            ("--basic-auth", rule.policy.basic_auth.is_some()),
            ("--maintenance", rule.policy.maintenance.is_some()),
            ("--redirect-http", rule.redirect_http),
            ("--hsts", rule.hsts),
        ]
    };
    let all = routes
        .iter()
        .filter_map(|route| Some((route.id, route.rule.as_http()?)));
    let (domains, paths): (Vec<_>, Vec<_>) = all.partition(|(_, it)| it.path == PathPrefix::root());
    let mut warnings = Vec::new();
    for (outer_id, outer) in domains {
        for (inner_id, inner) in paths.iter().filter(|(_, it)| it.domain == outer.domain) {
            let both = protections(outer).into_iter().zip(protections(inner));
            let lacking =
                both.filter_map(|((option, has), (_, too))| (has && !too).then_some(option));
            let lacking = lacking.collect::<Vec<_>>().join(", ");
            if !lacking.is_empty() && [outer_id, *inner_id].contains(&changed.id) {
                let (domain, path) = (&outer.domain, inner.path.to_string());
                let path = format!("{domain}{}", path.trim_end_matches('/'));
                let word = shell_word(&path);
                warnings.push(format!(
                    "{path} does not take {lacking} from {domain}: set that with `flynn route update {word}`, if you want it."
                ));
            }
        }
    }
    warnings
}
