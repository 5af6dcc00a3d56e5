//! TLS termination: the choice of certificate, and the handshake.

use std::{
    io,
    sync::{Arc, LazyLock},
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::{
    ServerConfig,
    crypto::{CryptoProvider, aws_lc_rs},
    server::{self, ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;

use crate::{
    Domain, certificate::is_valid_for, challenges::Challenges, stream::Stream, table::RouteTable,
};

/// Not the process's default one: a program that embeds this may have chosen another, or two.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(aws_lc_rs::default_provider()));
    Arc::clone(&PROVIDER)
}

/// The certificates by host name, matched like routes.
#[derive(Debug)]
pub(crate) struct Certificates {
    table: ArcSwap<RouteTable<Arc<CertifiedKey>>>,
    /// A client that names no host, or a host without a certificate, gets the certificate of this name.
    fallback: Domain,
    challenges: Arc<Challenges>,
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
        // An ACME challenge offers only this protocol, and must get the challenge certificate.
        if hello.alpn().is_some_and(|asked| asked.eq([ACME_TLS])) {
            return self.challenges.by_tls(&name);
        }
        let found = [&name, self.fallback.as_str()].map(|name| table.lookup(name, "/"));
        let mut found = found.into_iter().flatten();
        // A wildcard route matches names of any depth, but its certificate is valid for only one level.
        let valid = found.clone().find(|it| is_valid_for(&it.cert, &name));
        valid.or_else(|| found.next()).cloned()
    }
}

/// The ALPN protocol of ACME challenges (RFC 8737).
const ACME_TLS: &[u8] = b"acme-tls/1";

/// Accepts TLS 1.2 and 1.3.
#[derive(Debug)]
pub(crate) struct Acceptor {
    usual: Arc<ServerConfig>,
    without_http2: Arc<ServerConfig>,
    http1_hosts: Vec<Domain>,
}

impl Acceptor {
    /// Clients that name one of `http1_hosts` are not offered HTTP/2.
    pub(crate) fn new(certificates: Arc<Certificates>, http1_hosts: Vec<Domain>) -> Self {
        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("the provider has the suites of both versions");
        let mut config = config
            .with_no_client_auth()
            .with_cert_resolver(certificates);
        let protocols = [b"http/1.1".as_slice(), b"http/1.0", ACME_TLS];
        config.alpn_protocols = protocols.map(<[u8]>::to_vec).into();
        // Without session tickets, returning clients need a full handshake: slower, but correct.
        if let Ok(tickets) = aws_lc_rs::Ticketer::new() {
            config.ticketer = tickets;
        }
        let without_http2 = Arc::new(config.clone());
        config.alpn_protocols.insert(0, b"h2".to_vec());
        Self {
            usual: Arc::new(config),
            without_http2,
            http1_hosts,
        }
    }

    /// Runs the TLS handshake.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Stream> {
        let begun = LazyConfigAcceptor::new(server::Acceptor::default(), stream).await?;
        let is_named = |host: &Domain| begun.client_hello().server_name() == Some(host.as_str());
        let config = match self.http1_hosts.iter().any(is_named) {
            true => &self.without_http2,
            false => &self.usual,
        };
        let stream = begun.into_stream(Arc::clone(config)).await?;
        Ok(Stream::Tls(Box::new(Mutex::new(stream))))
    }
}

/// A TLS connection. Both directions are polled by one task, so the lock is never contended.
pub(crate) type TlsStream = Mutex<tokio_rustls::server::TlsStream<TcpStream>>;
