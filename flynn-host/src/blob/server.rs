//! The blob store's HTTP API.
//!
//! `PUT`, `GET`, `HEAD` and `DELETE` on `/<name>`, and `POST` to renew it; `GET /?dir=<prefix>` lists. A caller presents a key of the
//! cluster, a certificate, or a [`Capability`] in the query, which is valid for one path and a short time. A certificate with only the
//! right to read blobs can fetch slugs, sources and images by name.

use std::{
    collections::HashMap,
    mem::{Discriminant, discriminant},
    sync::Arc,
};

use axum::{
    Router,
    body::{Body, Bytes},
    extract::{Request, State},
    response::{IntoResponse, Response},
};
use flynn_discovery::{
    Identity,
    http::{Failure, Health, Json, Keys, Right, status_route},
};
use futures::{StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header, request::Parts};
use parking_lot::Mutex;
use tracing::warn;

use super::{
    BlobInfo, BlobName, BlobStore, Capability, CapabilityKey, DeleteOptions, Digest, Error,
    FOR_JOBS, Grant, HttpBlobStore, LINKS, ListOptions, MAX_BLOB_BYTES, PutOptions, Result,
    Version, body_of, copy, link_name, receipt_name,
    wire::{LIMIT, SCOPE, SHA256, SIZE, VERSION},
};
use crate::clock::wall_ms;

/// The HTTP API over a blob store.
#[derive(Debug, Clone)]
pub struct BlobServer {
    /// What clients see.
    store: Arc<dyn BlobStore>,
    /// What this replica alone has.
    local: Arc<dyn BlobStore>,
    keys: Keys,
    capabilities: Option<CapabilityKey>,
    uploads: Uploads,
}

/// For each build and kind of grant: the bytes that it has uploaded, and when its capability expires, in milliseconds since 1970.
type Uploads = Arc<Mutex<HashMap<(BlobName, Discriminant<Grant>), (u64, u64)>>>;

impl BlobServer {
    /// Serves `store` to those who have one of `keys`.
    #[must_use]
    pub fn new(store: Arc<dyn BlobStore>, keys: Keys) -> Self {
        Self {
            local: Arc::clone(&store),
            store,
            keys,
            capabilities: None,
            uploads: Uploads::default(),
        }
    }

    /// Sets the store that other replicas access: this replica's own, without replication.
    #[must_use]
    pub fn with_local(mut self, local: Arc<dyn BlobStore>) -> Self {
        self.local = local;
        self
    }

    /// Accepts capabilities signed with `key`.
    #[must_use]
    pub fn with_capabilities(mut self, key: CapabilityKey) -> Self {
        self.capabilities = Some(key);
        self
    }

    /// The routes, for [`flynn_discovery::http::serve`].
    pub fn router(&self) -> Router {
        Router::new()
            .fallback(handle)
            .with_state(Arc::new(self.clone()))
            .merge(status_route(env!("CARGO_PKG_VERSION"), || async {
                Health::healthy()
            }))
    }

    /// Answers one request, whose path is the name of a blob.
    pub async fn answer(&self, request: Request) -> Response {
        self.try_answer(request).await.unwrap_or_else(refuse)
    }

    /// The right that a certificate needs for each route below [`HttpBlobStore::PATH`].
    pub fn rights() -> impl Iterator<Item = (Method, String, Right)> {
        let for_jobs = FOR_JOBS.map(|dir| (Method::GET, format!("{dir}/{{name}}")));
        let others = [Method::GET, Method::PUT, Method::POST, Method::DELETE];
        let others = others.map(|method| (method, "{name}".to_owned()));
        let all = for_jobs.into_iter().chain(others);
        let all = all.chain([(Method::GET, String::new())]);
        all.map(|(method, name)| {
            let right = right(&method, &name);
            (method, format!("{}/{name}", HttpBlobStore::PATH), right)
        })
    }

    async fn try_answer(&self, request: Request) -> Result<Response> {
        let (head, body) = request.into_parts();
        let query = head.uri.query().unwrap_or_default();
        let path = head.uri.path().strip_prefix('/').unwrap_or_default();
        let permit = self.permit(&head, path, query).await?;
        let store = if head.headers.contains_key(SCOPE) {
            &self.local
        } else {
            &self.store
        };
        if path.is_empty() {
            return match head.method {
                Method::GET | Method::HEAD => list(&**store, query).await,
                _ => Ok(StatusCode::METHOD_NOT_ALLOWED.into_response()),
            };
        }
        let name = BlobName::parse(path)?;
        match head.method {
            Method::GET => {
                let blob = store.get(&name).await?;
                let length = [(header::CONTENT_LENGTH, blob.info.size)];
                Ok((describe(&blob.info), length, Body::from_stream(blob.body)).into_response())
            }
            Method::HEAD => {
                let info = store.head(&name).await?;
                Ok((describe(&info), [(header::CONTENT_LENGTH, info.size)]).into_response())
            }
            Method::PUT => {
                let options = put_options(&head.headers, &permit)?;
                // The build may end during the upload, which its sender can make as slow as it likes.
                let (sources, during) = (Arc::clone(&self.store), permit.during.clone());
                let end = stream::once(async move {
                    if let Some(during) = during {
                        check_build(&*sources, &during).await?;
                    }
                    Ok::<_, Error>(Bytes::new())
                });
                let body = body
                    .into_data_stream()
                    .map_err(|e| Error::upstream("the upload broke off", e))
                    .chain(end)
                    .boxed();
                let info = store.put(&name, body, options).await?;
                if let Some(proof) = &permit.proof {
                    let text = body_of(info.sha256.to_string());
                    store.put(proof, text, PutOptions::new()).await?;
                }
                Ok(describe(&info).into_response())
            }
            Method::POST => {
                let version = number(&head.headers, VERSION)?.map(Version);
                let info = store.renew(&name, version).await?;
                Ok(describe(&info).into_response())
            }
            Method::DELETE => {
                let version = number(&head.headers, VERSION)?.map(Version);
                store.delete(&name, DeleteOptions { version }).await?;
                Ok(StatusCode::OK.into_response())
            }
            _ => Ok(StatusCode::METHOD_NOT_ALLOWED.into_response()),
        }
    }

    /// May the caller do this, and how much of it?
    async fn permit(&self, head: &Parts, path: &str, query: &str) -> Result<Permit> {
        let (method, headers) = (&head.method, &head.headers);
        if self.keys.opens(headers) || self.keys.lets(&head.extensions, right(method, path)) {
            return Ok(Permit {
                limit: MAX_BLOB_BYTES,
                digest: None,
                proof: None,
                during: None,
            });
        }
        let denied = |why: &str| Error::Denied {
            why: why.to_owned(),
        };
        let (Some(key), Some(capability)) = (&self.capabilities, Capability::from_query(query))
        else {
            return Err(match head.extensions.get::<Identity>() {
                Some(caller) => denied(&format!("the {caller} may not do this with blobs")),
                None => denied(NO_KEY),
            });
        };
        key.check(&capability)?;
        check_build(&*self.store, &capability.during).await?;
        // A capability writes one version after the other; it is not a replica.
        if headers.contains_key(SCOPE) || headers.contains_key(VERSION) {
            return Err(denied("a capability does not copy versions"));
        }
        let mut permit = Permit {
            limit: capability.limit,
            digest: None,
            proof: None,
            during: Some(capability.during.clone()),
        };
        let granted = match &capability.grant {
            Grant::Get(on) => method == Method::GET && on == path,
            Grant::Put(on) => {
                let is_upload = method == Method::PUT && on == path;
                if is_upload {
                    self.count_upload(&capability, headers, 0)?;
                }
                is_upload
            }
            Grant::PutByDigest(dir) => {
                permit.digest = path
                    .strip_prefix(dir.as_str())
                    .and_then(|rest| rest.strip_prefix('/')?.strip_suffix(".tgz"))
                    .and_then(|digest| Digest::parse(digest).ok());
                let is_upload = method == Method::PUT && permit.digest.is_some();
                if is_upload {
                    self.count_upload(&capability, headers, 0)?;
                    permit.proof = Some(receipt_name(&capability.during)?);
                }
                is_upload
            }
            Grant::Images(app) => {
                let digest = path.strip_prefix("images/").map(Digest::parse);
                permit.digest = digest.and_then(Result::ok);
                let tag = path
                    .strip_prefix("tags/")
                    .and_then(|tag| tag.split_once('/'));
                if tag.is_some() {
                    // It is the digest of an image.
                    permit.limit = 64;
                }
                if method == Method::PUT {
                    self.count_upload(&capability, headers, SMALLEST)?;
                }
                permit.proof = permit.digest.map(|it| link_name(app, it)).transpose()?;
                if let Some(link) = &permit.proof
                    && method != Method::PUT
                {
                    // Without a link, the blob does not exist for this app.
                    self.store.head(link).await?;
                }
                let is_link = path.starts_with(&format!("{LINKS}/{app}/"));
                let is_its = permit.digest.is_some()
                    || tag.is_some_and(|(of, _)| of == app)
                    || (is_link && method != Method::PUT);
                method != Method::DELETE && is_its
            }
        };
        if granted {
            Ok(permit)
        } else {
            Err(denied("the URL was signed for something else"))
        }
    }

    /// Limits all uploads of a capability to twice its limit, which allows one retry.
    fn count_upload(
        &self,
        capability: &Capability,
        headers: &HeaderMap,
        at_least: u64,
    ) -> Result<()> {
        let now = wall_ms();
        let mut uploads = self.uploads.lock();
        uploads.retain(|_, (_, end)| *end > now);
        let (used, _) = uploads
            .entry((capability.during.clone(), discriminant(&capability.grant)))
            .or_insert((0, capability.expires));
        // Without a length it could be as much as is allowed.
        let size = number(headers, header::CONTENT_LENGTH)?.unwrap_or(capability.limit);
        *used = used.saturating_add(size.max(at_least));
        if *used > capability.limit.saturating_mul(2) {
            return Err(Error::TooLarge {
                what: "all that this build has uploaded".to_owned(),
                limit: capability.limit.saturating_mul(2),
            });
        }
        Ok(())
    }
}

async fn handle(State(server): State<Arc<BlobServer>>, request: Request) -> Response {
    server.answer(request).await
}

/// Refuses a capability whose blob `during` is deleted.
async fn check_build(store: &dyn BlobStore, during: &BlobName) -> Result<()> {
    match store.head(during).await {
        Err(Error::NotFound { .. }) => Err(Error::Denied {
            why: "the URL ended with its build".to_owned(),
        }),
        stored => stored.map(drop),
    }
}

/// What a caller with a certificate needs for this.
fn right(method: &Method, path: &str) -> Right {
    let dir = path.split_once('/').map_or("", |(dir, _)| dir);
    match *method {
        Method::GET | Method::HEAD if FOR_JOBS.contains(&dir) => Right::ReadBlobs,
        _ => Right::WriteBlobs,
    }
}

/// The least that one upload of an image counts, in bytes.
const SMALLEST: u64 = 4096;

#[derive(Debug)]
struct Permit {
    limit: u64,
    /// The SHA-256 that the body must have, because the name says so.
    digest: Option<Digest>,
    /// The link or the receipt that an upload of these bytes earns.
    proof: Option<BlobName>,
    /// The blob with which the caller's capability ends.
    during: Option<BlobName>,
}

fn put_options(headers: &HeaderMap, permit: &Permit) -> Result<PutOptions> {
    let asked = number(headers, LIMIT)?.unwrap_or(MAX_BLOB_BYTES);
    let announced = text(headers, SHA256).map(Digest::parse).transpose()?;
    Ok(PutOptions {
        sha256: permit.digest.or(announced),
        size: number(headers, header::CONTENT_LENGTH)?,
        // A capability's limit may be for many blobs together.
        limit: Some(asked.min(permit.limit).min(MAX_BLOB_BYTES)),
        version: number(headers, VERSION)?.map(Version),
    })
}

/// `?dir=` answers a sorted list of names, as the original does; with `info=true` a [`Page`](super::Page).
async fn list(store: &dyn BlobStore, query: &str) -> Result<Response> {
    let query: HashMap<&str, &str> = query
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .collect();
    let mut options = ListOptions::prefix(
        query
            .get("dir")
            .map(|dir| dir.trim_start_matches('/').replace("%2F", "/"))
            .unwrap_or_default(),
    );
    options.deleted = query.get("deleted") == Some(&"true");
    if let Some(limit) = query.get("limit") {
        options.limit = limit
            .parse()
            .map_err(|_| Error::invalid("limit", "a number is needed"))?;
    }
    if let Some(after) = query.get("after") {
        options.after = Some(BlobName::parse(*after)?);
    }
    if query.get("info") == Some(&"true") {
        return Ok(Json(store.list(options).await?).into_response());
    }
    let blobs = copy::list_all(store, options).await?.into_iter();
    let names: Vec<BlobName> = blobs.map(|blob| blob.name).collect();
    Ok(Json(names).into_response())
}

fn describe(info: &BlobInfo) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let etag = format!("\"{}\"", info.sha256);
    if let Ok(etag) = HeaderValue::try_from(etag) {
        headers.insert(header::ETAG, etag);
    }
    headers.insert(VERSION, HeaderValue::from(info.version.0));
    headers.insert(SIZE, HeaderValue::from(info.size));
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    headers
}

fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

fn number(headers: &HeaderMap, name: HeaderName) -> Result<Option<u64>> {
    let what = name.to_string();
    text(headers, name)
        .map(|text| {
            text.parse()
                .map_err(|_| Error::invalid(what, "a number is needed"))
        })
        .transpose()
}

fn refuse(error: Error) -> Response {
    let (status, code) = match &error {
        Error::NotFound { .. } => {
            return (StatusCode::NOT_FOUND, "NotFound\n").into_response();
        }
        Error::Denied { why } if why == NO_KEY => {
            let challenge = HeaderValue::from_static("Basic realm=\"flynn\"");
            return (
                StatusCode::UNAUTHORIZED,
                [(header::WWW_AUTHENTICATE, challenge)],
            )
                .into_response();
        }
        Error::Denied { .. } => (StatusCode::FORBIDDEN, "unauthorized"),
        Error::Invalid { .. } => {
            return Failure::validation("", &error.to_string()).into_response();
        }
        Error::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "request_body_too_big"),
        Error::Unavailable { .. } => {
            return Failure::unavailable(error.to_string()).into_response();
        }
        Error::Storage { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => {
            (StatusCode::INSUFFICIENT_STORAGE, "storage_full")
        }
        Error::Storage { .. } | Error::Corrupt { .. } | Error::Upstream { .. } => {
            (StatusCode::INTERNAL_SERVER_ERROR, "unknown_error")
        }
    };
    let message = match &error {
        Error::Upstream {
            source: Some(source),
            ..
        } => format!("{error}: {source}"),
        _ => error.to_string(),
    };
    if status.is_server_error() {
        warn!(message, "a blob request failed");
    }
    Failure::new(status, code, message).into_response()
}

const NO_KEY: &str = "a key is needed";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_upload_may_be_larger_than_a_copy_or_a_restore_takes() {
        let headers = HeaderMap::from_iter([(LIMIT, HeaderValue::from(u64::MAX))]);
        let permit = Permit {
            limit: 2 * MAX_BLOB_BYTES,
            digest: None,
            proof: None,
            during: None,
        };
        let options = put_options(&headers, &permit).unwrap();
        assert_eq!(options.limit, Some(MAX_BLOB_BYTES));
    }
}
