//! The ACME challenges that the router answers, by HTTP (RFC 8555, 8.3) and by TLS (RFC 8737).

use std::{collections::HashMap, sync::Arc};

use arc_swap::ArcSwap;
use rustls::sign::CertifiedKey;

/// The open challenges. Empty, except while a certificate is being obtained.
#[derive(Debug, Default)]
pub(crate) struct Challenges(ArcSwap<Responses>);

#[derive(Debug, Default)]
pub(crate) struct Responses {
    /// HTTP responses by token.
    pub(crate) texts: HashMap<String, Arc<str>>,
    /// TLS certificates by server name.
    pub(crate) certificates: HashMap<String, Arc<CertifiedKey>>,
}

impl Challenges {
    #[cfg(feature = "acme")]
    pub(crate) fn replace(&self, known: Responses) {
        self.0.store(Arc::new(known));
    }

    /// The response for this path, if the path is that of an open challenge.
    pub(crate) fn by_http(&self, path: &str) -> Option<Arc<str>> {
        let token = path.strip_prefix("/.well-known/acme-challenge/")?;
        self.0.load().texts.get(token).cloned()
    }

    /// The challenge certificate for this server name.
    pub(crate) fn by_tls(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        self.0.load().certificates.get(name).cloned()
    }
}
