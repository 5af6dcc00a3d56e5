//! Sinks that take a batch in one HTTP request: Heroku's logplex format, Elasticsearch's bulk API, and S3.

use std::{collections::BTreeMap, io::Write as _, time::Duration};

use async_trait::async_trait;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use flynn_sched::{HostId, remote::log_drain::Resource};
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use object_store::{
    aws::{AmazonS3, AmazonS3Builder},
    path::Path,
    signer::Signer as _,
};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use tokio::task::spawn_blocking;
use tokio_util::task::AbortOnDropHandle;

use super::{Batch, Format, Outcome, Sink, Terms, within_timeout};
use crate::{BoxError, clock::wall, dial::Dialer};

pub(super) struct HttpSink {
    dialer: Dialer,
    resource: Resource,
    api: Api,
    connection: Option<(Sender, AbortOnDropHandle<hyper::Result<()>>)>,
}

type Sender = SendRequest<Full<Bytes>>;

/// What the server expects.
pub(super) enum Api {
    Logplex {
        token: String,
    },
    Bulk,
    S3 {
        /// Only signs requests. They are sent by the [`Dialer`], which checks where they go.
        signer: AmazonS3,
        prefix: String,
        host: HostId,
    },
}

impl Api {
    pub(super) fn logplex(drain: &str) -> Self {
        let token = format!("d.{drain}");
        Self::Logplex { token }
    }

    pub(super) fn s3(resource: &Resource, region: &str, host: &HostId) -> Result<Self, String> {
        let path = resource.path.trim_start_matches('/');
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        // Without a key, the builder would look for the credentials of the machine.
        let (key, secret) = resource.login.as_ref().ok_or("the bucket has no key")?;
        let signer = AmazonS3Builder::new()
            .with_endpoint(format!("https://{}", resource.server.host_header()))
            .with_bucket_name(bucket)
            .with_region(region)
            .with_access_key_id(key)
            .with_secret_access_key(secret)
            .build();
        Ok(Self::S3 {
            signer: signer.map_err(|error| format!("the bucket is not valid: {error}"))?,
            prefix: prefix.to_owned(),
            host: host.clone(),
        })
    }

    /// How long the body of the answer to `batch` may be.
    fn max_answer_bytes(&self, batch: &Batch) -> usize {
        let Self::Bulk = self else {
            return MAX_ANSWER_BYTES;
        };
        // An error may quote its line several times.
        let items = batch.sequences.len() * ITEM_BYTES + 4 * batch.bytes.len();
        MAX_ANSWER_BYTES.min(BUFFER_BYTES + items)
    }
}

impl HttpSink {
    pub(super) fn new(dialer: Dialer, resource: Resource, api: Api) -> Self {
        Self {
            dialer,
            resource,
            api,
            connection: None,
        }
    }

    async fn request(
        resource: &Resource,
        api: &Api,
        batch: Batch,
    ) -> Result<Request<Full<Bytes>>, BoxError> {
        // The same for a batch that is sent again.
        let digest = |bytes: &[u8]| hex::encode_upper(&Sha256::digest(bytes)[..16]);
        let request = Request::builder()
            .header(header::HOST, resource.server.host_header())
            .header(header::USER_AGENT, "Flynn");
        let mut request = match api {
            Api::Logplex { token } => request
                .header(header::CONTENT_TYPE, "application/logplex-1")
                .header("logplex-msg-count", batch.sequences.len())
                .header("logplex-frame-id", digest(&batch.bytes))
                .header("logplex-drain-token", token)
                // The format has no field for them.
                .header("flynn-sequences", batch.ranges()),
            Api::Bulk => request.header(header::CONTENT_TYPE, "application/x-ndjson"),
            Api::S3 {
                signer,
                prefix,
                host,
            } => {
                let body = spawn_blocking(move || gzip(&batch.bytes)).await??;
                let time = Timestamp::try_from(wall())?.strftime("%Y/%m/%d/%H%M%S%.3f");
                let name = format!("{prefix}/{time}-{host}-{}.ndjson.gz", digest(&body));
                let name = Path::from(name);
                let url = signer
                    .signed_url(Method::PUT, &name, SIGNATURE_LIFE)
                    .await?;
                let path = format!("{}?{}", url.path(), url.query().unwrap_or_default());
                return Ok(request.method(Method::PUT).uri(path).body(body.into())?);
            }
        };
        if let Some((user, password)) = &resource.login {
            let login = BASE64_STANDARD.encode(format!("{user}:{password}"));
            request = request.header(header::AUTHORIZATION, format!("Basic {login}"));
        }
        // hyper leaves it out for an empty batch, and some servers refuse such a POST.
        let request = request.header(header::CONTENT_LENGTH, batch.bytes.len());
        let request = request.method(Method::POST).uri(&resource.path);
        Ok(request.body(batch.bytes.into())?)
    }

    async fn post(&mut self, batch: Batch) -> Result<(StatusCode, Vec<u8>), String> {
        let max_answer_bytes = self.api.max_answer_bytes(&batch);
        let request = Self::request(&self.resource, &self.api, batch).await;
        let request = request.map_err(|error| format!("no request can be made: {error}"))?;
        within_timeout(self.exchange(request, max_answer_bytes)).await
    }

    /// Returns the status, and the body of a successful answer of the bulk API. Other APIs' bodies are discarded.
    async fn exchange(
        &mut self,
        request: Request<Full<Bytes>>,
        max_answer_bytes: usize,
    ) -> Result<(StatusCode, Vec<u8>), String> {
        let failed = |error: hyper::Error| format!("the request failed: {error}");
        let mut connection = self.connection.take();
        if let Some((sender, _)) = &mut connection
            && sender.ready().await.is_err()
        {
            connection = None;
        }
        let (mut sender, task) = match connection {
            Some(connection) => connection,
            None => {
                let stream = TokioIo::new(self.dialer.connect().await?);
                let mut builder = Builder::new();
                builder.max_buf_size(BUFFER_BYTES);
                let (sender, task) = builder.handshake(stream).await.map_err(failed)?;
                (sender, AbortOnDropHandle::new(tokio::spawn(task)))
            }
        };
        let answer = sender.send_request(request).await.map_err(failed)?;
        let status = answer.status();
        if !status.is_success() {
            return Ok((status, Vec::new()));
        }
        let mut body = Limited::new(answer.into_body(), max_answer_bytes);
        let mut kept = Vec::new();
        // The connection can be used again only after the whole body.
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| format!("the answer broke off: {error}"))?;
            if let (Api::Bulk, Some(data)) = (&self.api, frame.data_ref()) {
                kept.extend_from_slice(data);
            }
        }
        self.connection = Some((sender, task));
        Ok((status, kept))
    }
}

#[async_trait]
impl Sink for HttpSink {
    fn terms(&self) -> Terms {
        let (format, max_bytes, max_lines, linger_ms) = match self.api {
            Api::Logplex { .. } => (Format::Logplex, 512 * 1024, 500, 500),
            Api::Bulk => (Format::Bulk, 1 << 20, 2000, 1000),
            // Each object costs money.
            Api::S3 { .. } => (Format::Json, 4 << 20, usize::MAX, 60_000),
        };
        Terms {
            format,
            max_bytes,
            max_lines,
            linger: Duration::from_millis(linger_ms),
            confirms: true,
        }
    }

    async fn send(&mut self, batch: Batch) -> Result<Outcome, String> {
        let (status, answer) = self.post(batch).await?;
        // A web firewall refuses lines that look like an attack. With a wrong password, an empty batch is refused, too.
        if matches!(
            (status.as_u16(), &self.api),
            (403 | 406, Api::Logplex { .. })
        ) && self.post(Batch::default()).await?.0.is_success()
        {
            return Ok(Outcome::Refused(status));
        }
        match (status.as_u16(), &self.api) {
            (200..300, Api::Bulk) => {
                refused_items(&answer).map(|refused| Outcome::Taken { refused })
            }
            (200..300, _) => Ok(Outcome::Taken { refused: 0 }),
            // S3 does not read the lines: its 400 is about the request, such as a wrong region.
            (413, _) | (400 | 422, Api::Logplex { .. } | Api::Bulk) => Ok(Outcome::Refused(status)),
            _ => Err(format!("the receiver answered {status}")),
        }
    }
}

/// How many lines of a bulk request Elasticsearch will never take. Fails if it may take some later.
fn refused_items(answer: &[u8]) -> Result<u64, String> {
    #[derive(Deserialize)]
    struct Answer {
        items: Vec<BTreeMap<String, Item>>,
    }
    #[derive(Deserialize)]
    struct Item {
        status: u16,
    }
    let answer: Answer = serde_json::from_slice(answer)
        .map_err(|_| "the answer is not that of Elasticsearch's bulk API")?;
    let mut refused = 0;
    for item in answer.items.iter().flat_map(BTreeMap::values) {
        match item.status {
            // 409: it has the line from an earlier attempt.
            200..300 | 409 => {}
            400 => refused += 1,
            status => return Err(format!("the receiver answered {status} for a line")),
        }
    }
    Ok(refused)
}

fn gzip(bytes: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes)?;
    encoder.finish()
}

const MAX_ANSWER_BYTES: usize = 4 << 20;
/// The room for each line in an answer of the bulk API.
const ITEM_BYTES: usize = 2 * 1024;
/// The buffer of a connection. The head of an answer must fit into it.
const BUFFER_BYTES: usize = 32 * 1024;
const SIGNATURE_LIFE: Duration = Duration::from_secs(900);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flynn_discovery::{Backend, backend::MemoryBackend};
    use flynn_sched::remote::log_drain::Server;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    /// Sends `lines` to a receiver that pads the head and the body of its answer with so many bytes.
    async fn is_taken(api: Api, lines: usize, head_bytes: usize, body_bytes: usize) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Server {
            host: "127.0.0.1".to_owned(),
            port: listener.local_addr().unwrap().port(),
            is_tls: false,
            authority: String::new(),
        };
        let body = " ".repeat(body_bytes) + r#"{"items":[]}"#;
        let (padding, length) = ("x".repeat(head_bytes), body.len());
        let answer =
            format!("HTTP/1.1 200 OK\r\nx: {padding}\r\ncontent-length: {length}\r\n\r\n{body}");
        let _receiver = AbortOnDropHandle::new(tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            let _ = stream.write_all(answer.as_bytes()).await;
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }));
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let dialer = Dialer::new(&server, false, "", &store);
        let resource = Resource {
            server,
            path: "/".to_owned(),
            login: None,
        };
        let batch = Batch {
            bytes: vec![b'\n'; lines],
            sequences: vec![1; lines],
        };
        let mut sink = HttpSink::new(dialer, resource, api);
        matches!(sink.send(batch).await, Ok(Outcome::Taken { refused: 0 }))
    }

    #[tokio::test]
    async fn a_bulk_answer_must_be_in_proportion_to_its_batch() {
        assert!(is_taken(Api::Bulk, 1000, 1, 1 << 20).await);
        assert!(!is_taken(Api::Bulk, 1, 1, 1 << 20).await);
    }

    #[tokio::test]
    async fn a_logplex_answer_may_have_a_long_body_but_no_long_head() {
        assert!(is_taken(Api::logplex("d"), 1, 16 << 10, 1 << 20).await);
        assert!(!is_taken(Api::logplex("d"), 1, 256 << 10, 0).await);
    }
}
