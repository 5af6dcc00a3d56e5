//! What the router answers to an authority that asks whether a name leads here (RFC 8555, 8.3; RFC 8737).

use std::{collections::HashMap, fmt, sync::Arc};

use arc_swap::ArcSwap;
use rustls::sign::CertifiedKey;

/// The present answers: none, but while a certificate is being obtained.
#[derive(Default)]
pub(crate) struct Challenges(ArcSwap<Responses>);

#[derive(Default)]
pub(crate) struct Responses {
    /// By the token that is asked for.
    pub(crate) texts: HashMap<String, Arc<str>>,
    /// By the name that is asked for.
    pub(crate) certificates: HashMap<String, Arc<CertifiedKey>>,
}

impl Challenges {
    #[cfg(feature = "acme")]
    pub(crate) fn replace(&self, known: Responses) {
        self.0.store(Arc::new(known));
    }

    /// The answer to a request for this path, if it is for the router.
    pub(crate) fn by_http(&self, path: &str) -> Option<Arc<str>> {
        let token = path.strip_prefix("/.well-known/acme-challenge/")?;
        self.0.load().texts.get(token).cloned()
    }

    /// The certificate that answers for this name.
    pub(crate) fn by_tls(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        self.0.load().certificates.get(name).cloned()
    }
}

impl fmt::Debug for Challenges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Challenges")
    }
}
