//! How the programs of a cell authenticate each other.

#[cfg(feature = "tls")]
mod authority;
#[cfg(feature = "tls")]
mod certificate;

use std::{fmt, io};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

#[cfg(all(feature = "tls", feature = "http"))]
pub(crate) use self::certificate::trusting;
#[cfg(feature = "tls")]
pub use self::{
    authority::{Authority, KeyPair},
    certificate::{Certificate, Fingerprint},
};
use crate::Secret;
#[cfg(feature = "raft")]
use crate::backend::raft::MemberId;

/// A program's proof of identity within its cell: a shared secret or a certificate. A [`Secret`] converts into it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Credentials {
    /// A shared secret. Connections are not encrypted.
    Secret(Secret),
    /// A certificate of the cell's authority, which names its holder. Connections are encrypted.
    #[cfg(feature = "tls")]
    Certificate(Certificate),
    /// Only the fingerprint of the cell's authority: enough to request a certificate.
    #[cfg(feature = "tls")]
    Fingerprint(Fingerprint),
}

impl From<Secret> for Credentials {
    fn from(secret: Secret) -> Self {
        Self::Secret(secret)
    }
}

#[cfg(feature = "tls")]
impl From<Certificate> for Credentials {
    fn from(certificate: Certificate) -> Self {
        Self::Certificate(certificate)
    }
}

/// The holder of a certificate: its role and its host.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Identity {
    /// Its role, such as `host` or `router`.
    pub role: String,
    /// The host it is on.
    pub host: String,
    /// Which admission of that host to the cell it belongs to. A host that was removed and joins again has a new one.
    pub admission: u64,
}

impl Identity {
    /// The role of a host's daemon. The host may have a member of the store.
    pub const HOST: &str = "host";
    /// The role of a worker's daemon. A worker has no member of the store, and its certificate is not accepted as a
    /// server's.
    pub const WORKER: &str = "worker";
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.role, self.host)
    }
}

/// A connection, encrypted or not.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Credentials {
    /// Parses the text of a file or variable: a certificate with its key in PEM, or else a secret.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`](crate::Error::Invalid) when it begins like a certificate and is none.
    pub fn parse(text: Secret) -> crate::Result<Self> {
        #[cfg(feature = "tls")]
        if text.expose().starts_with("-----BEGIN ") {
            return Certificate::from_pem(&text).map(Self::Certificate);
        }
        Ok(Self::Secret(text))
    }

    /// The URL of an HTTP server at `addr`, encrypted if these credentials say so.
    #[must_use]
    pub fn url(&self, addr: &(impl fmt::Display + ?Sized)) -> String {
        let scheme = match self {
            Self::Secret(_) => "http",
            #[cfg(feature = "tls")]
            _ => "https",
        };
        format!("{scheme}://{addr}")
    }

    /// Whether callers identify themselves by certificates.
    #[cfg(feature = "http")]
    pub(crate) fn identify_callers(&self) -> bool {
        !matches!(self, Self::Secret(_))
    }

    /// Accepts a connection, and returns the caller's identity if it has shown a certificate.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Box<dyn Stream>, Option<Identity>)> {
        match self {
            Self::Secret(_) => Ok((Box::new(stream), None)),
            #[cfg(feature = "tls")]
            Self::Certificate(certificate) => certificate.accept(stream).await,
            #[cfg(feature = "tls")]
            Self::Fingerprint(_) => Err(io::Error::other(NO_CERTIFICATE)),
        }
    }

    /// Connects to a host's daemon, and returns its identity if it has shown a certificate.
    #[cfg(feature = "raft")]
    pub(crate) async fn connect(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Box<dyn Stream>, Option<Identity>)> {
        match self {
            Self::Secret(_) => Ok((Box::new(stream), None)),
            #[cfg(feature = "tls")]
            Self::Certificate(certificate) => certificate.connect(stream).await,
            #[cfg(feature = "tls")]
            Self::Fingerprint(_) => Err(io::Error::other(NO_CERTIFICATE)),
        }
    }

    /// Is this the certificate of this member of the store? With a secret, nobody shows one.
    #[cfg(feature = "raft")]
    pub(crate) fn is_member(&self, shown: Option<&Identity>, member: MemberId) -> bool {
        match (self, shown) {
            (Self::Secret(_), _) => {
                let _ = member;
                true
            }
            #[cfg(feature = "tls")]
            (Self::Certificate(_), Some(shown)) => {
                shown.role == Identity::HOST && member.is_on(&shown.host)
            }
            #[cfg(feature = "tls")]
            _ => false,
        }
    }

    /// The shared secret; empty with certificates.
    #[cfg(feature = "raft")]
    pub(crate) fn shared_secret(&self) -> &str {
        match self {
            Self::Secret(secret) => secret.expose(),
            #[cfg(feature = "tls")]
            _ => "",
        }
    }
}

#[cfg(feature = "tls")]
const NO_CERTIFICATE: &str = "a certificate is needed for this";
