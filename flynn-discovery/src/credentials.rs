//! What a program shows to the others of its cell, and by what it knows them.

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
pub(crate) use self::certificate::trusts_nobody;
#[cfg(feature = "tls")]
pub use self::{
    authority::{Authority, KeyPair},
    certificate::{Certificate, Fingerprint},
};
use crate::Secret;
#[cfg(feature = "raft")]
use crate::backend::raft::MemberId;

/// What a program shows to the others of its cell, and by what it knows them. A [`Secret`] converts into it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Credentials {
    /// A secret that all share. What they say is not encrypted.
    Secret(Secret),
    /// A certificate of the cell's authority: it says who its holder is, and everything is encrypted.
    #[cfg(feature = "tls")]
    Certificate(Certificate),
    /// Nothing yet, but the fingerprint of the cell's authority: enough to ask for a certificate.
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

/// Who the holder of a certificate is: what it does, and on which host.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Identity {
    /// What it does, such as `host` or `router`.
    pub role: String,
    /// The host it is on.
    pub host: String,
    /// Which admission of that host to the cell it belongs to. A host that was removed and joins again has a new one.
    pub admission: u64,
}

impl Identity {
    /// The role of a host's daemon. The host may have a member of the store.
    pub const HOST: &str = "host";
    /// The role of the daemon of a host that must not have one. What it shows does not pass for the store's servers.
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
    /// What a file or variable holds: a certificate with its key, or else a secret.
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

    /// Do callers show who they are?
    #[cfg(feature = "http")]
    pub(crate) fn identify_callers(&self) -> bool {
        !matches!(self, Self::Secret(_))
    }

    /// Begins a conversation that somebody else opened. Tells who that is, if it has shown a certificate.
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

    /// Begins a conversation with a program of this role. Tells which one it is, if it has shown a certificate.
    #[cfg(feature = "raft")]
    pub(crate) async fn connect(
        &self,
        stream: TcpStream,
        role: &'static str,
    ) -> io::Result<(Box<dyn Stream>, Option<Identity>)> {
        match self {
            Self::Secret(_) => {
                let _ = role;
                Ok((Box::new(stream), None))
            }
            #[cfg(feature = "tls")]
            Self::Certificate(certificate) => {
                let (stream, other) = certificate.connect(stream, role).await?;
                Ok((stream, Some(other)))
            }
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

    /// What both sides of a conversation know; nothing, where certificates say who they are.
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
