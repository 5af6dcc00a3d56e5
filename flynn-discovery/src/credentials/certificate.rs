//! A certificate with its key, and TLS with it.

use std::{
    collections::HashMap,
    fmt, io,
    pin::Pin,
    str::FromStr,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
    client::{
        ResolvesClientCert, Resumption, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::CryptoProvider,
    pki_types::{
        CertificateDer, PrivateKeyDer, ServerName, UnixTime,
        pem::{self, PemObject},
    },
    server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier},
    sign::CertifiedKey,
    version::TLS13,
};
use sha2::{Digest, Sha256};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use super::{Identity, KeyPair, Stream};
use crate::{Error, Result, Secret, mutex::Mutex};

/// A certificate with its key and the authority's certificate. Clones share renewals and the list of admitted hosts.
#[derive(Clone)]
pub struct Certificate(Arc<Inner>);

struct Inner {
    pem: Secret,
    shown: Arc<CurrentKey>,
    identity: Identity,
    authority: Fingerprint,
    server: Arc<ServerConfig>,
    admitted: Arc<Admitted>,
}

/// The hosts in the cell with their admissions; everybody with a certificate is let in until they are known.
#[derive(Debug, Default)]
struct Admitted(Mutex<Option<HashMap<String, u64>>>);

impl Admitted {
    /// # Errors
    ///
    /// When this host was removed, or has joined again since.
    fn check(&self, identity: &Identity) -> io::Result<()> {
        let hosts = self.0.lock();
        let is_in = |hosts: &HashMap<_, _>| hosts.get(&identity.host) == Some(&identity.admission);
        match hosts.as_ref().is_none_or(is_in) {
            true => Ok(()),
            false => Err(io::Error::other(format!(
                "the {identity} is no longer in the cell"
            ))),
        }
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Certificate({})", self.0.identity)
    }
}

/// The certificate for new connections; a renewal replaces it.
#[derive(Debug)]
struct CurrentKey(Mutex<Arc<CertifiedKey>>);

impl ResolvesServerCert for CurrentKey {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.lock()))
    }
}

impl ResolvesClientCert for CurrentKey {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.lock()))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl Certificate {
    /// Reads a key, its certificate, and the certificate of the authority, in this order.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when they are not there, or do not belong together.
    pub fn from_pem(pem: &Secret) -> Result<Self> {
        let bytes = pem.expose().as_bytes();
        let key = PrivateKeyDer::from_pem_slice(bytes).map_err(invalid)?;
        let chain = CertificateDer::pem_slice_iter(bytes);
        let chain = chain
            .collect::<Result<Vec<_>, pem::Error>>()
            .map_err(invalid)?;
        let [own, authority] = &*chain else {
            return Err(invalid("two certificates are expected"));
        };
        let identity = identity(own).ok_or_else(|| invalid("it names nobody"))?;
        let fingerprint = Fingerprint::of(authority);
        let certified = CertifiedKey::from_der(chain.clone(), key, &provider()).map_err(invalid)?;
        let shown = Arc::new(CurrentKey(Mutex::new(Arc::new(certified))));
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone()).map_err(invalid)?;
        let roots = Arc::new(roots);
        // A joining host has no certificate yet.
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider())
            .allow_unauthenticated()
            .build()
            .map_err(invalid)?;
        let server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(invalid)?
            .with_client_cert_verifier(clients)
            .with_cert_resolver(Arc::clone(&shown) as _);
        Ok(Self(Arc::new(Inner {
            pem: pem.clone(),
            shown,
            identity,
            authority: fingerprint,
            server: Arc::new(server),
            admitted: Arc::default(),
        })))
    }

    /// The key and both certificates, for [`from_pem`](Self::from_pem).
    #[must_use]
    pub fn to_pem(&self) -> Secret {
        self.0.pem.clone()
    }

    /// The certificates without the key, as they were first [signed](super::Authority::sign), for
    /// [`Authority::read`](super::Authority::read).
    #[must_use]
    pub fn signed(&self) -> &str {
        let pem = self.0.pem.expose();
        let begin = pem.find("-----BEGIN CERTIFICATE");
        &pem[begin.unwrap_or(pem.len())..]
    }

    /// Uses a new certificate for the same key, from [`Authority::sign`](super::Authority::sign), in all new
    /// connections.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when that is another key's, or names somebody else.
    pub fn renew(&self, signed: &str) -> Result<()> {
        let new = KeyPair::from_pem(&self.0.pem)?.with_certificate(signed)?;
        if new.identity() != self.identity() || new.authority() != self.authority() {
            return Err(invalid(format!("it is for the {}", new.identity())));
        }
        let certified = Arc::clone(&new.0.shown.0.lock());
        *self.0.shown.0.lock() = certified;
        Ok(())
    }

    /// The identity in the certificate.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.0.identity
    }

    /// The fingerprint of the authority that signed this certificate.
    #[must_use]
    pub fn authority(&self) -> Fingerprint {
        self.0.authority
    }

    /// Sets the hosts of the cell, each with the number of its admission. From now on, certificates of other hosts are
    /// refused, also on the connections that they have opened.
    pub fn admit(&self, hosts: HashMap<String, u64>) {
        *self.0.admitted.0.lock() = Some(hosts);
    }

    pub(super) async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Box<dyn Stream>, Option<Identity>)> {
        let greeting = TlsAcceptor::from(Arc::clone(&self.0.server)).accept(stream);
        let stream = within(greeting).await?;
        let chain = stream.get_ref().1.peer_certificates();
        let caller = chain.and_then(|chain| identity(chain.first()?));
        let Some(caller) = caller else {
            return Ok((Box::new(stream), None));
        };
        let admitted = Arc::clone(&self.0.admitted);
        admitted.check(&caller)?;
        let stream = AdmittedStream {
            stream,
            other: caller.clone(),
            admitted,
        };
        Ok((Box::new(stream), Some(caller)))
    }

    /// Connects to a host's daemon, and returns its identity.
    #[cfg(feature = "raft")]
    pub(super) async fn connect(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Box<dyn Stream>, Option<Identity>)> {
        let role = ServerName::try_from(Identity::HOST).map_err(io::Error::other)?;
        let connector = tokio_rustls::TlsConnector::from(Arc::new(self.client(None)));
        let stream = within(connector.connect(role, stream)).await?;
        let chain = stream.get_ref().1.peer_certificates();
        let other = chain.and_then(|chain| identity(chain.first()?));
        Ok((Box::new(stream), other))
    }

    /// TLS with servers of the cell, or only with those on `host`.
    pub(crate) fn client(&self, host: Option<&str>) -> ClientConfig {
        let mut client = cell_client(self.0.authority, Arc::clone(&self.0.admitted), host);
        client.client_auth_cert_resolver = Arc::clone(&self.0.shown) as _;
        client
    }
}

/// A connection that breaks when the other side's host is removed from the cell.
struct AdmittedStream {
    stream: TlsStream<TcpStream>,
    other: Identity,
    admitted: Arc<Admitted>,
}

impl AsyncRead for AdmittedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        Poll::Ready(self.admitted.check(&self.other))
    }
}

impl AsyncWrite for AdmittedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.admitted.check(&self.other)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// TLS of a client that has no certificate and trusts these authorities.
#[cfg(feature = "http")]
pub(crate) fn trusting(authorities: RootCertStore) -> ClientConfig {
    ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .expect(HAS_TLS13)
        .with_root_certificates(authorities)
        .with_no_client_auth()
}

/// The hash of an authority's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint([u8; 32]);

impl Fingerprint {
    pub(super) fn of(certificate: &CertificateDer<'_>) -> Self {
        Self(Sha256::digest(certificate).into())
    }

    /// TLS without a client certificate, with any server of this authority or only with those on `host`.
    #[cfg(feature = "http")]
    pub(crate) fn client(self, host: Option<&str>) -> ClientConfig {
        cell_client(self, Arc::default(), host)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Fingerprint {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let byte = |at: usize| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
        let bytes: Option<Vec<u8>> = (0..text.len()).step_by(2).map(byte).collect();
        let hash = bytes.and_then(|bytes| bytes.try_into().ok());
        hash.map(Self).ok_or_else(|| Error::Invalid {
            what: format!("fingerprint {text:?}"),
            why: "64 hexadecimal digits are expected".to_owned(),
        })
    }
}

/// TLS of a client that shows no certificate, and trusts as a [`CellVerifier`] does.
fn cell_client(
    authority: Fingerprint,
    admitted: Arc<Admitted>,
    host: Option<&str>,
) -> ClientConfig {
    let servers = CellVerifier {
        authority,
        admitted,
        host: host.map(str::to_owned),
    };
    let mut client = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .expect(HAS_TLS13)
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(servers))
        .with_no_client_auth();
    // A resumed session would skip the check of the server's certificate.
    client.resumption = Resumption::disabled();
    client
}

/// Trusts servers that show a certificate of this authority and the authority's own, as long as their hosts are in the cell.
#[derive(Debug)]
struct CellVerifier {
    authority: Fingerprint,
    admitted: Arc<Admitted>,
    /// Only those on this host.
    host: Option<String>,
}

impl ServerCertVerifier for CellVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let mut shown = intermediates.iter();
        let authority = shown.find(|it| Fingerprint::of(it) == self.authority);
        let authority = authority.ok_or_else(|| {
            rustls::Error::General("it is of another cell: its fingerprint differs".to_owned())
        })?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let refused = |error: &dyn fmt::Display| rustls::Error::General(error.to_string());
        let verified = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
            .build()
            .map_err(|error| refused(&error))?
            .verify_server_cert(end_entity, &[], server_name, ocsp_response, now)?;
        let server = identity(end_entity);
        if let Some(server) = &server {
            self.admitted
                .check(server)
                .map_err(|error| refused(&error))?;
        }
        if let Some(host) = &self.host
            && server.as_ref().is_none_or(|server| server.host != *host)
        {
            let other = server.map_or_else(|| "nobody".to_owned(), |server| server.to_string());
            return Err(refused(&format_args!(
                "host {host} was to answer, and it was the {other}"
            )));
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("only TLS 1.3 is spoken".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &provider().signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// The identity in a certificate. This does not verify the certificate.
pub(super) fn identity(certificate: &CertificateDer<'_>) -> Option<Identity> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let mut names = certificate.valid_dns_names();
    names.find_map(|name| {
        let mut labels = name.split('.');
        let admission = u64::from_str_radix(labels.next()?, 16).ok()?;
        Some(Identity {
            admission,
            host: labels.next()?.to_owned(),
            role: labels.next()?.to_owned(),
        })
    })
}

/// One provider for all: a program that has two would have to choose.
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

async fn within<T>(greeting: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let greeting = tokio::time::timeout(PATIENCE, greeting).await;
    greeting.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn invalid(error: impl fmt::Display) -> Error {
    Error::Invalid {
        what: "the certificate".to_owned(),
        why: error.to_string(),
    }
}

const HAS_TLS13: &str = "the provider has TLS 1.3";

/// The timeout of a TLS handshake.
const PATIENCE: Duration = Duration::from_secs(5);
