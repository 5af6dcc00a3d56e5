//! A client of any Flynn API: keeps connections, tries each endpoint, says clearly what went wrong.

mod connector;
mod exchange;
mod payload;

use std::{fmt, sync::Arc, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use futures::stream::BoxStream;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client as Pool;
use serde::{Serialize, de::DeserializeOwned};

use self::{connector::Connector, payload::Payload};
use super::{
    ClientError, STREAM_SILENCE, Secret, Upgraded,
    auth::authorization,
    client_error::root_cause,
    endpoints::Endpoints,
    stream_reader::{self, Format},
    upgrade::PendingUpgrade,
};
use crate::Credentials;

/// A client of one service at one or more endpoints. Copies share connections.
///
/// Endpoints are tried in turn, beginning with the one that worked last, until one takes the connection. One that
/// answers 503 with `service_unavailable` and `retry`, or in plain text as a router does, has not carried out the request, so the next is asked.
/// Do not name several proxies that answer so after they have passed a request on. A request
/// that was sent and not answered is sent again only if it is a `GET` or `HEAD`. A 307 is followed with the same body, but to another
/// server only if no key is shown.
#[derive(Clone)]
pub struct Client {
    pool: Pool<Connector, Body>,
    endpoints: Endpoints,
    authorization: Option<HeaderValue>,
    headers: HeaderMap,
    noun: Arc<str>,
    timeout: Duration,
    /// Kept for the methods that replace the pool.
    #[cfg(feature = "tls")]
    connect_timeout: Duration,
}

/// A stream of a server; it ends after its first error.
pub(crate) type Items<T> = BoxStream<'static, Result<T, ClientError>>;

/// How long an answer may take: its head, and then its body (of a stream, only its head).
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

impl Client {
    /// A client of the service at `endpoints`, each a URL like `http://127.0.0.1:1111` or `host:port`.
    ///
    /// Does not connect yet.
    ///
    /// # Errors
    ///
    /// [`ClientError::Invalid`] when one is not a URL, or there is none.
    pub fn new(endpoints: Vec<String>) -> Result<Self, ClientError> {
        Self::connecting_within(endpoints, connector::CONNECT_TIMEOUT)
    }

    /// As [`new`](Self::new), for a service that may be on another continent: connecting to an endpoint may take 4 s, not 1 s.
    ///
    /// # Errors
    ///
    /// As [`new`](Self::new).
    pub fn from_afar(endpoints: Vec<String>) -> Result<Self, ClientError> {
        Self::connecting_within(endpoints, connector::CONNECT_TIMEOUT_FROM_AFAR)
    }

    fn connecting_within(
        endpoints: Vec<String>,
        connect_timeout: Duration,
    ) -> Result<Self, ClientError> {
        Ok(Self {
            pool: connector::pool(connector::plain(connect_timeout)),
            endpoints: Endpoints::parse(&endpoints)?,
            authorization: None,
            headers: HeaderMap::new(),
            noun: Arc::from("server"),
            timeout: REQUEST_TIMEOUT,
            #[cfg(feature = "tls")]
            connect_timeout,
        })
    }

    /// Presents `key` with every request.
    #[must_use]
    pub fn with_key(mut self, key: Secret) -> Self {
        self.authorization = Some(authorization(&key));
        self
    }

    /// Presents these credentials with every request. With a certificate, everything is encrypted, and the servers must have
    /// this role in the same cell.
    #[must_use]
    pub fn with_credentials(self, credentials: impl Into<Credentials>, role: &'static str) -> Self {
        self.with_credentials_for(credentials.into(), role, None)
    }

    /// As [`with_credentials`](Self::with_credentials), for a server on this host: with a certificate, no other host is asked,
    /// whatever the endpoint leads to.
    #[must_use]
    pub fn with_credentials_on(
        self,
        credentials: impl Into<Credentials>,
        role: &'static str,
        host: &str,
    ) -> Self {
        self.with_credentials_for(credentials.into(), role, Some(host))
    }

    fn with_credentials_for(
        self,
        credentials: Credentials,
        role: &'static str,
        host: Option<&str>,
    ) -> Self {
        #[cfg(not(feature = "tls"))]
        {
            let _ = (role, host);
            let Credentials::Secret(secret) = credentials;
            self.with_key(secret)
        }
        #[cfg(feature = "tls")]
        {
            let tls = match credentials {
                Credentials::Secret(secret) => return self.with_key(secret),
                Credentials::Certificate(own) => own.client(host),
                Credentials::Fingerprint(cell) => cell.client(host),
            };
            Self {
                pool: connector::pool(connector::encrypted(tls, role, self.connect_timeout)),
                ..self
            }
        }
    }

    /// Speaks only HTTPS, and only to servers with a certificate for `name` from an authority that this machine trusts.
    /// `SSL_CERT_FILE` or `SSL_CERT_DIR` name other authorities.
    ///
    /// # Errors
    ///
    /// [`ClientError::Invalid`] when `name` is neither a DNS name nor an IP address.
    #[cfg(feature = "tls")]
    pub fn with_https(mut self, name: &str) -> Result<Self, ClientError> {
        let server = name.to_owned().try_into();
        let server = server.map_err(|_| ClientError::Invalid {
            what: format!("server name {name:?}"),
            why: "it is neither a DNS name nor an IP address".to_owned(),
        })?;
        self.pool = connector::pool(connector::public(server, self.connect_timeout));
        Ok(self)
    }

    /// Names this host (`host:port`) in requests instead of the endpoint's, for a service behind a router whose name has
    /// no address of its own. A name that cannot be a header's value is left out.
    #[must_use]
    pub fn with_host(self, host: &str) -> Self {
        match HeaderValue::from_str(host) {
            Ok(host) => self.with_header(header::HOST, host),
            Err(_) => self,
        }
    }

    /// Sends this header with every request.
    #[must_use]
    pub fn with_header(mut self, name: header::HeaderName, value: HeaderValue) -> Self {
        self.headers.insert(name, value);
        self
    }

    /// Waits at most `timeout` for an answer; default 30 s.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Calls the service by this noun in messages, for example `controller`; default `server`.
    #[must_use]
    pub fn with_noun(mut self, noun: &str) -> Self {
        self.noun = Arc::from(noun);
        self
    }

    /// The endpoints, joined by commas.
    #[must_use]
    pub fn endpoints(&self) -> String {
        self.endpoints.list()
    }

    /// `GET`, answered with JSON.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.json(Method::GET, path, Bytes::new()).await
    }

    /// `PUT` with a JSON body. An empty answer is `()`; [`serde::de::IgnoredAny`] ignores what comes.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn put<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &(impl Serialize + Sync + ?Sized),
    ) -> Result<T, ClientError> {
        self.json(Method::PUT, path, encode(body)?).await
    }

    /// `POST` with a JSON body.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &(impl Serialize + Sync + ?Sized),
    ) -> Result<T, ClientError> {
        self.json(Method::POST, path, encode(body)?).await
    }

    /// `DELETE`.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.json(Method::DELETE, path, Bytes::new()).await
    }

    /// Any method, with or without a JSON body.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&(impl Serialize + Sync + ?Sized)>,
    ) -> Result<T, ClientError> {
        let body = body.map(encode).transpose()?.unwrap_or_default();
        self.json(method, path, body).await
    }

    /// `GET` of a stream of server-sent events.
    ///
    /// The stream ends when the server ends it, and after its first error. A server that is silent for
    /// [`STREAM_SILENCE`] is taken for lost.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn events<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &str,
        last_event_id: Option<i64>,
    ) -> Result<BoxStream<'static, Result<T, ClientError>>, ClientError> {
        let mut headers = accept("text/event-stream");
        if let Some(id) = last_event_id {
            headers.insert("last-event-id", HeaderValue::from(id));
        }
        let (events, _) = self
            .stream(path, headers, Format::Events, STREAM_SILENCE)
            .await?;
        Ok(events)
    }

    /// `GET` of a stream of JSON lines.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn lines<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &str,
    ) -> Result<BoxStream<'static, Result<T, ClientError>>, ClientError> {
        let headers = accept("application/x-ndjson");
        let (lines, _) = self
            .stream(path, headers, Format::Lines, STREAM_SILENCE)
            .await?;
        Ok(lines)
    }

    /// As [`lines`](Self::lines), read ahead and with another timeout for a silent server. Also returns the endpoint that sends them.
    pub(crate) async fn watch<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &str,
        silence: Duration,
    ) -> Result<(Items<T>, String), ClientError> {
        let headers = accept("application/x-ndjson");
        self.stream(path, headers, Format::Watch, silence).await
    }

    /// Clients that each begin with another endpoint than this one would.
    pub(crate) fn others(&self) -> impl Iterator<Item = Self> {
        self.endpoints.others().map(|endpoints| Self {
            endpoints,
            ..self.clone()
        })
    }

    /// Begins from now on with the endpoint that worked last for one of its [`others`](Self::others).
    pub(crate) fn prefer(&self, other: &Self) {
        if let Some((index, _)) = other.endpoints.in_turn().next() {
            self.endpoints.worked(index);
        }
    }

    /// The endpoint that answers a request without an error. The request has no body.
    pub(crate) async fn who_answers(
        &self,
        method: Method,
        path: &str,
    ) -> Result<String, ClientError> {
        let (headers, payload) = (HeaderMap::new(), Payload::Whole(Bytes::new()));
        let (response, target) = self.exchange(&method, path, &headers, &payload).await?;
        // Read the body, so that the connection can be used again.
        self.collect(response, &target).await?;
        Ok(target.endpoint)
    }

    /// Streams a request body and returns the streaming answer. Statuses other than 2xx and 3xx are errors.
    ///
    /// The timeout counts from the last part of the body. If an endpoint refuses the connection before the body is
    /// read, the next endpoint gets the request.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn bytes(
        &self,
        method: Method,
        path: &str,
        headers: HeaderMap,
        body: impl Into<Body>,
    ) -> Result<Response<Incoming>, ClientError> {
        let payload = Payload::streaming(body.into());
        let (response, _) = self.exchange(&method, path, &headers, &payload).await?;
        Ok(response)
    }

    /// Turns a connection into a raw one: sends `body` with the headers of an upgrade to `protocol`.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; [`ClientError::Protocol`] when the server does not switch.
    pub async fn upgrade<B: Serialize + Sync + ?Sized>(
        &self,
        method: Method,
        path: &str,
        protocol: &str,
        body: &B,
    ) -> Result<Upgraded, ClientError> {
        let mut headers = accept("application/json");
        headers.insert(header::CONTENT_TYPE, APPLICATION_JSON);
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        let value = HeaderValue::from_str(protocol).map_err(|_| ClientError::Invalid {
            what: format!("protocol {protocol:?}"),
            why: "it cannot be a header's value".to_owned(),
        })?;
        headers.insert(header::UPGRADE, value);
        let payload = Payload::Whole(encode(body)?);
        let (response, target) = self.exchange(&method, path, &headers, &payload).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            let why = format!("{} instead of switching to {protocol}", response.status());
            return Err(target.protocol(why));
        }
        PendingUpgrade::of_response(response)
            .connected()
            .await
            .map_err(|e| target.lost(root_cause(&e)))
    }

    async fn json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<T, ClientError> {
        let mut headers = accept("application/json");
        if !body.is_empty() {
            headers.insert(header::CONTENT_TYPE, APPLICATION_JSON);
        }
        let payload = Payload::Whole(body);
        let (response, target) = self.exchange(&method, path, &headers, &payload).await?;
        let body = self.collect(response, &target).await?;
        let text: &[u8] = if body.is_empty() { b"null" } else { &body };
        serde_json::from_slice(text).map_err(|e| target.protocol(e.to_string()))
    }

    async fn stream<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &str,
        headers: HeaderMap,
        format: Format,
        silence: Duration,
    ) -> Result<(Items<T>, String), ClientError> {
        let payload = Payload::Whole(Bytes::new());
        let (response, target) = self
            .exchange(&Method::GET, path, &headers, &payload)
            .await?;
        let endpoint = target.endpoint.clone();
        let items = stream_reader::items(response.into_body(), target, format, silence);
        Ok((items, endpoint))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("noun", &self.noun)
            .field("endpoints", &self.endpoints.list())
            .field("has_key", &self.authorization.is_some())
            .finish_non_exhaustive()
    }
}

fn encode(body: &(impl Serialize + ?Sized)) -> Result<Bytes, ClientError> {
    serde_json::to_vec(body)
        .map(Bytes::from)
        .map_err(|e| ClientError::Invalid {
            what: "the request's body".to_owned(),
            why: e.to_string(),
        })
}

fn accept(kind: &'static str) -> HeaderMap {
    HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_static(kind))])
}

const APPLICATION_JSON: HeaderValue = HeaderValue::from_static("application/json");

#[cfg(test)]
#[cfg(all(feature = "tls", target_os = "linux"))]
mod tests {
    use tokio::{net::TcpSocket, time::Instant};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_from_afar_waits_longer_for_a_connection() {
        // Linux does not answer while a listener's backlog is full.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap();
        let addr = listener.local_addr().unwrap();
        let _waiting = std::net::TcpStream::connect(addr).unwrap();
        let at = |scheme: &str| vec![format!("{scheme}://{addr}")];
        let encrypted = Client::from_afar(at("https")).unwrap();
        for (client, seconds) in [
            (Client::new(at("http")), 1),
            (Client::from_afar(at("http")), 4),
            (encrypted.with_https("example.com"), 4),
        ] {
            let start = Instant::now();
            let error = client.unwrap().get::<()>("/").await.unwrap_err();
            assert_eq!(start.elapsed().as_secs(), seconds, "{error}");
        }
    }
}
