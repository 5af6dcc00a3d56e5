//! Clients that know several router addresses and try the next when one refuses, as a browser with several address records does.

use std::{
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::{Method, Request, client::conn::http1};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::TlsConnector;

/// What a load run saw.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Requests made.
    pub requests: u64,
    /// Requests that did not get a 200, in spite of all addresses being tried.
    pub failed: u64,
    /// The slowest, from the first attempt to the end of the body.
    pub slowest: Duration,
    /// The median.
    pub median: Duration,
    /// The 99th percentile.
    pub p99: Duration,
    /// How often another address was tried because one refused or broke the connection.
    pub switched: u64,
    /// What went wrong first, if anything did.
    pub first_failure: Option<String>,
}

/// A running load.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    clients: JoinSet<Client>,
}

/// What clients ask for, and how often.
#[derive(Debug, Clone)]
pub struct LoadOptions {
    /// The routers' addresses.
    pub addrs: Vec<String>,
    /// The Host header.
    pub host: String,
    /// The path.
    pub path: String,
    /// Speak HTTPS, and trust the authorities of this machine.
    pub is_tls: bool,
    /// Clients side by side, each with one connection.
    pub clients: usize,
    /// The pause of a client between two requests.
    pub pause: Duration,
}

impl Load {
    /// Starts the clients. They end when the load is finished or dropped.
    #[must_use]
    pub fn start(options: &LoadOptions) -> Self {
        Self::start_all([options])
    }

    /// Starts the clients of several URLs, which are reported together.
    #[must_use]
    pub fn start_all<'a>(all: impl IntoIterator<Item = &'a LoadOptions>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut clients = JoinSet::new();
        for options in all {
            for n in 0..options.clients {
                let mut client = Client::new(Method::GET, options.clone());
                client.address = n % options.addrs.len();
                clients.spawn(client.run(Arc::clone(&stop)));
            }
        }
        Self { stop, clients }
    }

    /// Lets every client finish its request and adds up what they saw.
    pub async fn finish(mut self) -> Report {
        self.stop.store(true, Ordering::Relaxed);
        let mut sum = Report::default();
        let mut times = Vec::new();
        while let Some(client) = self.clients.join_next().await {
            match client {
                Ok(client) => {
                    sum.requests += client.report.requests;
                    sum.failed += client.report.failed;
                    sum.switched += client.report.switched;
                    sum.first_failure = sum.first_failure.or(client.report.first_failure);
                    times.extend(client.times);
                }
                Err(error) => {
                    sum.failed += 1;
                    sum.first_failure.get_or_insert_with(|| error.to_string());
                }
            }
        }
        times.sort_unstable();
        let at = |part: usize| {
            times
                .get((times.len().saturating_sub(1)) * part / 100)
                .copied()
                .unwrap_or_default()
        };
        sum.slowest = at(100);
        sum.median = at(50);
        sum.p99 = at(99);
        sum
    }
}

/// Asks once, trying each address in turn; the answer's status and body.
///
/// # Errors
///
/// When no address answers.
pub async fn get(addrs: &[String], host: &str, path: &str) -> Result<(u16, Bytes)> {
    ask(Method::GET, addrs, host, path).await
}

/// The same with any method, without a body. Several addresses may get it.
///
/// # Errors
///
/// When no address answers.
pub async fn ask(method: Method, addrs: &[String], host: &str, path: &str) -> Result<(u16, Bytes)> {
    let options = LoadOptions {
        addrs: addrs.to_vec(),
        host: host.to_owned(),
        path: path.to_owned(),
        is_tls: false,
        clients: 1,
        pause: Duration::ZERO,
    };
    Client::new(method, options).request().await
}

/// Asks once.
///
/// # Errors
///
/// When the answer is not a 200.
pub async fn expect_ok(options: &LoadOptions) -> Result<()> {
    Client::new(Method::GET, options.clone()).expect_ok().await
}

#[derive(Debug)]
struct Client {
    method: Method,
    address: usize,
    options: LoadOptions,
    connection: Option<http1::SendRequest<Empty<Bytes>>>,
    report: Report,
    times: Vec<Duration>,
}

/// A client gives up on a request after this long.
const REQUEST_LIMIT: Duration = Duration::from_secs(10);
const MAX_BODY: usize = 64 << 20;
const CONNECT_LIMIT: Duration = Duration::from_secs(1);
/// It tries the next address after this long.
pub const ATTEMPT_LIMIT: Duration = Duration::from_secs(2);

impl Client {
    fn new(method: Method, options: LoadOptions) -> Self {
        Self {
            method,
            address: 0,
            options,
            connection: None,
            report: Report::default(),
            times: Vec::new(),
        }
    }

    async fn run(mut self, stop: Arc<AtomicBool>) -> Self {
        while !stop.load(Ordering::Relaxed) {
            let started = Instant::now();
            let answer = self.expect_ok().await;
            self.times.push(started.elapsed());
            self.report.requests += 1;
            if let Err(error) = answer {
                self.report.failed += 1;
                self.report
                    .first_failure
                    .get_or_insert_with(|| format!("{error:#}"));
                self.connection = None;
            }
            sleep(self.options.pause).await;
        }
        self
    }

    async fn expect_ok(&mut self) -> Result<()> {
        let answer = timeout(REQUEST_LIMIT, self.request()).await;
        let (status, body) =
            answer.map_err(|_| anyhow!("no answer within {REQUEST_LIMIT:?}"))??;
        if status != 200 {
            // An app wrote this, and a terminal will show it.
            let body = String::from_utf8_lossy(&body);
            let start = body.chars().take_while(|letter| !letter.is_control());
            let start: String = start.take(120).collect();
            bail!("{} answered {status} {start}", self.options.host);
        }
        Ok(())
    }

    /// One GET. An address that refuses, breaks the connection before it has answered in full, or is silent, is left for the next:
    /// a GET may be asked again. A whole answer, good or bad, is final.
    async fn request(&mut self) -> Result<(u16, Bytes)> {
        let mut last = String::new();
        for _ in 0..=self.options.addrs.len() * 2 {
            let attempt = timeout(ATTEMPT_LIMIT, self.attempt()).await;
            match attempt.map_err(anyhow::Error::from).flatten() {
                Ok(answer) => return Ok(answer),
                Err(error) => {
                    last = format!("{}: {error:#}", self.options.addrs[self.address]);
                    self.connection = None;
                    self.report.switched += 1;
                    self.address = (self.address + 1) % self.options.addrs.len();
                }
            }
        }
        bail!("no address answered; the last said {last}")
    }

    async fn attempt(&mut self) -> Result<(u16, Bytes)> {
        if self
            .connection
            .as_ref()
            .is_none_or(http1::SendRequest::is_closed)
        {
            let stream = timeout(
                CONNECT_LIMIT,
                TcpStream::connect(&self.options.addrs[self.address]),
            )
            .await??;
            stream.set_nodelay(true)?;
            self.connection = Some(match self.options.is_tls {
                true => {
                    let name = self.options.host.clone().try_into()?;
                    handshake(tls()?.connect(name, stream).await?).await?
                }
                false => handshake(stream).await?,
            });
        }
        let Some(sender) = &mut self.connection else {
            bail!("not connected")
        };
        sender.ready().await?;
        let request = Request::builder()
            .method(self.method.clone())
            .uri(&self.options.path)
            .header("Host", &self.options.host)
            .body(Empty::new())?;
        let response = sender.send_request(request).await?;
        let status = response.status().as_u16();
        let body = Limited::new(response.into_body(), MAX_BODY).collect().await;
        Ok((status, body.map_err(|error| anyhow!(error))?.to_bytes()))
    }
}

async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<http1::SendRequest<Empty<Bytes>>> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // Ends with the connection, whose other end `sender` is.
    tokio::spawn(connection);
    Ok(sender)
}

fn tls() -> Result<TlsConnector> {
    static ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    });
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(Arc::clone(&ROOTS))
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}
