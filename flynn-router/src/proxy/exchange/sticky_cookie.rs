//! The cookie of sticky routes.
//!
//! All routes of a host share it, so it lists one endpoint for each service, separated by dots, the newest first. A cookie for each
//! path would send a client to two endpoints where two paths lead to one service.

use std::iter;

/// A client's cookie, as one route reads it.
pub(super) struct StickyCookie {
    /// The endpoint for this route; empty if the client has none.
    pub(super) endpoint: String,
    /// The endpoints of other services.
    others: Vec<String>,
}

impl StickyCookie {
    pub(super) const NAME: &str = "_backend";

    /// The cookie forgets the oldest endpoints beyond this number.
    const MAX_ENDPOINTS: usize = 16;

    /// Reads `value` for a route whose services have these `prefixes`.
    pub(super) fn new(value: &str, prefixes: &[String]) -> Self {
        let is_own = |entry: &&str| prefixes.iter().any(|it| entry.starts_with(it.as_str()));
        let entries = value.split('.').take(Self::MAX_ENDPOINTS);
        let endpoint = entries.clone().find(is_own).unwrap_or_default().to_owned();
        let others = entries.filter(|it| !is_own(it)).map(str::to_owned);
        Self {
            endpoint,
            others: others.collect(),
        }
    }

    /// The `Set-Cookie` value that leads to `endpoint`, unless the client has it already.
    pub(super) fn update(&self, endpoint: &str) -> Option<String> {
        if self.endpoint == endpoint {
            return None;
        }
        // The client wrote these, and they go into a header.
        let is_valid =
            |it: &&str| it.len() == endpoint.len() && it.bytes().all(|b| b.is_ascii_hexdigit());
        let others = self.others.iter().map(String::as_str).filter(is_valid);
        let entries = iter::once(endpoint).chain(others).take(Self::MAX_ENDPOINTS);
        let (name, value) = (Self::NAME, entries.collect::<Vec<_>>().join("."));
        Some(format!("{name}={value}; Path=/; HttpOnly; SameSite=Lax"))
    }
}
