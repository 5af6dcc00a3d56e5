//! TLS: which certificate a client is shown, and its connection once that is agreed on.

use std::{
    fmt, io,
    sync::{Arc, LazyLock},
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::{
    ServerConfig,
    crypto::{CryptoProvider, aws_lc_rs},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use crate::{Domain, challenges::Challenges, stream::Stream, table::RouteTable};

/// Not the process's default one: a program that embeds this may have chosen another, or two.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(aws_lc_rs::default_provider()));
    Arc::clone(&PROVIDER)
}

/// The certificates by name. A name has that of the route which answers for it.
pub(crate) struct Certificates {
    table: ArcSwap<RouteTable<Arc<CertifiedKey>>>,
    /// Whoever names no host, or one without a certificate, is shown the certificate of this name.
    fallback: Domain,
    challenges: Arc<Challenges>,
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Certificates")
    }
}

impl Certificates {
    pub(crate) fn new(fallback: Domain, challenges: Arc<Challenges>) -> Arc<Self> {
        let table = ArcSwap::default();
        Arc::new(Self {
            table,
            fallback,
            challenges,
        })
    }

    pub(crate) fn replace(&self, table: RouteTable<Arc<CertifiedKey>>) {
        self.table.store(Arc::new(table));
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let table = self.table.load();
        let name = hello.server_name().unwrap_or_default().to_ascii_lowercase();
        // An authority asks for this protocol alone, and wants no other certificate.
        if hello.alpn().is_some_and(|asked| asked.eq([ACME_TLS])) {
            return self.challenges.by_tls(&name);
        }
        let found = table.lookup(&name, "/");
        found
            .or_else(|| table.lookup(self.fallback.as_str(), "/"))
            .cloned()
    }
}

/// The protocol in which authorities ask for an answer (RFC 8737).
const ACME_TLS: &[u8] = b"acme-tls/1";

/// Begins conversations in TLS 1.2 and 1.3.
pub(crate) fn acceptor(certificates: Arc<Certificates>) -> TlsAcceptor {
    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has the suites of both versions");
    let mut config = config
        .with_no_client_auth()
        .with_cert_resolver(certificates);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), ACME_TLS.to_vec()];
    // Without them clients that come back shake hands anew, which is slower, but works.
    if let Ok(tickets) = aws_lc_rs::Ticketer::new() {
        config.ticketer = tickets;
    }
    TlsAcceptor::from(Arc::new(config))
}

/// An encrypted connection. One task uses both directions at the same time, so each takes the lock for a moment, and never waits.
pub(crate) type TlsStream = Mutex<tokio_rustls::server::TlsStream<TcpStream>>;

/// Agrees with a client on how to encrypt.
pub(crate) async fn accept(acceptor: &TlsAcceptor, stream: TcpStream) -> io::Result<Stream> {
    let stream = acceptor.accept(stream).await?;
    Ok(Stream::Tls(Box::new(Mutex::new(stream))))
}
