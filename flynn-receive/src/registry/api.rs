//! The registry's HTTP API: who may call it, its handlers, and its errors.

use std::collections::BTreeMap;

use axum::{
    Extension, Router,
    body::{Body, to_bytes},
    extract::{Path, Query, Request, State},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{get, patch, post},
};
use flynn_controller::model::{App, Place, Rights, Role};
use flynn_discovery::{http::Json, one_line};
use http::{HeaderName, StatusCode, header};
use serde::Deserialize;
use serde_json::json;

use super::{
    Apps, Registry, SHA256, TAGS, claim, is_step,
    manifest::{MAX_MANIFEST_BYTES, Manifest},
    part, read, tag, tags, tarreceive,
};
use crate::{
    Error, Result,
    blob::{self, BlobInfo, DeleteOptions, Digest, PutOptions, link_name},
    pusher::Pusher,
};

impl Registry {
    /// Its API for [`Pusher`]s. An image is an app's code, so pulling needs a developer, too.
    pub(crate) fn guarded_router(self) -> Router {
        let original: Router = tarreceive::router().with_state(self.clone());
        self.router()
            .merge(original)
            .route_layer(middleware::from_fn(check_role))
    }

    /// Its API, without the routes for the original's client: those reach the layers of all apps.
    pub(crate) fn router(self) -> Router {
        Router::new()
            .route("/v2/", get(version))
            .route("/v2/{app}/blobs/uploads/", post(begin))
            .route("/v2/{app}/blobs/uploads/{upload}", patch(more).put(finish))
            .route("/v2/{app}/blobs/{digest}", get(blob).head(has_blob))
            .route(
                "/v2/{app}/manifests/{reference}",
                get(manifest).put(put_manifest).delete(untag),
            )
            .route("/v2/{app}/tags/list", get(list_tags))
            .with_state(self)
    }

    /// Lets the app use a blob of the app `from`, if the pusher is a developer of that one.
    async fn mount(
        &self,
        pusher: Option<&Pusher>,
        from: &str,
        app: &App,
        digest: Digest,
    ) -> Result<(), Refusal> {
        if let Some(pusher) = pusher {
            pusher.check_role(from).await?;
        }
        let from = self.app(from).await?;
        claim(&*self.blobs, &from.id, digest).await?;
        Ok(self.link(app, digest).await?)
    }

    pub(super) async fn app(&self, name: &str) -> Result<App, Refusal> {
        let unknown = |why| Refusal::new(StatusCode::NOT_FOUND, "NAME_UNKNOWN", why);
        let app = match &self.apps {
            Apps::All(controller) => controller.app(name).await,
            Apps::One(app) if app.name == name => return Ok(App::clone(app)),
            Apps::One(app) => {
                let why = format!("this build has only images of {}", app.name);
                return Err(unknown(why));
            }
        };
        app.map_err(|error| match error.is_not_found() {
            true => unknown(Error::no_app(name).to_string()),
            false => Error::upstream("the app could not be looked up", error).into(),
        })
    }
}

async fn check_role(
    Extension(pusher): Extension<Pusher>,
    Extension(rights): Extension<Rights>,
    Path(names): Path<BTreeMap<String, String>>,
    request: Request,
    next: Next,
) -> Result<Response, Refusal> {
    if let Some(app) = names.get("app") {
        let is_change = !request.method().is_safe();
        let tag = names.get("reference").filter(|_| is_change);
        let what = tag.map(|tag| format!("{} image {tag}", request.method()));
        check_developer(&pusher, app, what).await?;
    } else if request.uri().path() != "/v2/"
        && rights.role_in(&Place::CLUSTER) < Some(Role::Developer)
    {
        // The original's client does not say which app its layers are for.
        let why = "this needs a developer of the whole cluster: use `docker push images.DOMAIN/APP` instead";
        return Err(Refusal::new(
            StatusCode::FORBIDDEN,
            "DENIED",
            why.to_owned(),
        ));
    }
    Ok(next.run(request).await)
}

/// Refuses a pusher who is no developer of the app. The audit log gets `what`.
async fn check_developer(pusher: &Pusher, app: &str, what: Option<String>) -> Result<(), Refusal> {
    pusher.ask(app, what).await.map_err(|error| {
        let (status, error) = (error.status(), pusher.refusal(app, error));
        let refused = |status, code| Refusal::new(status, code, one_line(&error));
        match status {
            Some(status @ StatusCode::NOT_FOUND) => refused(status, "NAME_UNKNOWN"),
            Some(StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED) => {
                refused(StatusCode::FORBIDDEN, "DENIED")
            }
            _ => error.into(),
        }
    })
}

async fn version() -> Response {
    ([(API_VERSION, "registry/2.0")], Json(json!({}))).into_response()
}

#[derive(Debug, Deserialize)]
struct Begin {
    /// A blob that an image of another app may have.
    mount: Option<String>,
    /// That other app.
    from: Option<String>,
}

async fn begin(
    State(registry): State<Registry>,
    pusher: Option<Extension<Pusher>>,
    Path(name): Path<String>,
    Query(Begin { mount, from }): Query<Begin>,
) -> Result<Response, Refusal> {
    let app = registry.app(&name).await?;
    let (pusher, from) = (pusher.as_deref(), from.as_deref().unwrap_or(&name));
    // When a mount fails, the client uploads the blob.
    if let Some(digest) = mount.and_then(|it| parse(&it).ok())
        && registry.mount(pusher, from, &app, digest).await.is_ok()
    {
        return Ok(blob_created(&name, digest));
    }
    let upload = registry.uploads.begin().await?;
    Ok(accepted(&name, &upload, 0))
}

async fn more(
    State(registry): State<Registry>,
    Path((app, upload)): Path<(String, String)>,
    request: Request,
) -> Result<Response, Refusal> {
    let size = registry.uploads.add(&upload, request).await?;
    Ok(accepted(&app, &upload, size))
}

#[derive(Debug, Deserialize)]
struct Finish {
    digest: String,
}

async fn finish(
    State(registry): State<Registry>,
    Path((name, upload)): Path<(String, String)>,
    Query(Finish { digest }): Query<Finish>,
    request: Request,
) -> Result<Response, Refusal> {
    let app = registry.app(&name).await?;
    let digest = parse(&digest)?;
    let size = registry.uploads.add(&upload, request).await?;
    let file = registry.uploads.take(&upload)?;
    let options = PutOptions::new().with_size(size);
    let body = blob::body_of_file(&file).await?;
    registry.store(&app, digest, body, options).await?;
    Ok(blob_created(&name, digest))
}

/// A client skips the upload of a blob that exists, so the blob is renewed.
async fn has_blob(
    State(registry): State<Registry>,
    Path((app, digest)): Path<(String, String)>,
) -> Result<Response, Refusal> {
    let (app, digest) = (registry.app(&app).await?, parse(&digest)?);
    let info = claim(&*registry.blobs, &app.id, digest).await?;
    Ok(description(&info, digest).into_response())
}

async fn blob(
    State(registry): State<Registry>,
    Path((app, digest)): Path<(String, String)>,
) -> Result<Response, Refusal> {
    let (app, digest) = (registry.app(&app).await?, parse(&digest)?);
    registry.blobs.head(&link_name(&app.id, digest)?).await?;
    let blob = registry.blobs.get(&part(digest)?).await?;
    let headers = description(&blob.info, digest);
    Ok((headers, Body::from_stream(blob.body)).into_response())
}

fn description(info: &BlobInfo, digest: Digest) -> [(HeaderName, String); 3] {
    [
        (header::CONTENT_LENGTH, info.size.to_string()),
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (DIGEST, format!("{SHA256}{digest}")),
    ]
}

async fn manifest(
    State(registry): State<Registry>,
    Path((app, reference)): Path<(String, String)>,
) -> Result<Response, Refusal> {
    let app = registry.app(&app).await?;
    let digest = registry.find(&app, &reference).await?;
    let manifest = read(&*registry.blobs, digest).await?;
    let headers = [
        (header::CONTENT_TYPE, manifest.media_type().to_owned()),
        (DIGEST, format!("{SHA256}{digest}")),
    ];
    Ok((headers, manifest.text).into_response())
}

async fn put_manifest(
    State(registry): State<Registry>,
    pusher: Option<Extension<Pusher>>,
    Path((name, reference)): Path<(String, String)>,
    request: Request,
) -> Result<Response, Refusal> {
    let app = registry.app(&name).await?;
    let limit = usize::try_from(MAX_MANIFEST_BYTES).unwrap_or(usize::MAX);
    let text = to_bytes(request.into_body(), limit).await;
    let text = text.map_err(|_| {
        let why = format!("it was cut off, or is larger than {} KiB", limit >> 10);
        Error::invalid("the manifest", why)
    })?;
    // The pusher may have held the body back until after the loss of the role, and have given the name to another app.
    if let Some(pusher) = pusher {
        check_developer(&pusher, &app.id, None).await?;
        // Builds store their steps through a registry on the loopback, which has no pusher.
        if tag(&app, &reference).is_ok_and(|tag| is_step(&tag)) {
            let why =
                "tags of 64 hexadecimal digits are reserved for the build cache: use another tag";
            return Err(Refusal::new(
                StatusCode::BAD_REQUEST,
                "TAG_INVALID",
                why.to_owned(),
            ));
        }
    }
    let digest = Digest::of(&text);
    let manifest = Manifest::parse(text)?;
    for named in manifest.parts()? {
        if claim(&*registry.blobs, &app.id, named).await.is_err() {
            let why = format!("{SHA256}{named} was not pushed");
            return Err(Refusal::new(
                StatusCode::NOT_FOUND,
                "MANIFEST_BLOB_UNKNOWN",
                why,
            ));
        }
    }
    let named = reference
        .strip_prefix(SHA256)
        .map(Digest::parse)
        .transpose()?;
    if named.is_some_and(|named| named != digest) {
        return Err(Error::invalid("the manifest", "it has another digest").into());
    }
    registry.put(&part(digest)?, manifest.text).await?;
    registry.link(&app, digest).await?;
    if named.is_none() {
        let tag = tag(&app, &reference)?;
        registry.put(&tag, digest.to_string().into()).await?;
    }
    Ok(created(
        &format!("/v2/{name}/manifests/{reference}"),
        digest,
    ))
}

/// Deletes a tag, or all tags of a digest. Their blobs are collected later.
async fn untag(
    State(registry): State<Registry>,
    Path((app, reference)): Path<(String, String)>,
) -> Result<StatusCode, Refusal> {
    let app = registry.app(&app).await?;
    let all = tags(&*registry.blobs, &app.id).await?;
    let named: Vec<_> = if let Some(digest) = reference.strip_prefix(SHA256) {
        let digest = Digest::parse(digest)?;
        all.into_iter().filter(|(_, of)| *of == digest).collect()
    } else {
        let tag = tag(&app, &reference)?;
        all.into_iter().filter(|(name, _)| *name == tag).collect()
    };
    for (name, _) in named {
        registry
            .blobs
            .delete(&name, DeleteOptions::default())
            .await?;
    }
    Ok(StatusCode::ACCEPTED)
}

async fn list_tags(
    State(registry): State<Registry>,
    Path(name): Path<String>,
) -> Result<Response, Refusal> {
    let app = registry.app(&name).await?;
    let tags = tags(&*registry.blobs, &app.id).await?;
    let tags = tags
        .iter()
        .filter(|(tag, _)| !is_step(tag))
        .filter_map(|(tag, _)| tag.as_str().rsplit('/').next());
    let tags: Vec<&str> = tags.collect();
    Ok(Json(json!({"name": name, "tags": tags})).into_response())
}

fn parse(digest: &str) -> Result<Digest, Refusal> {
    let digest = digest.strip_prefix(SHA256).map(Digest::parse);
    digest.and_then(Result::ok).ok_or_else(|| {
        let why = "a digest is sha256: and 64 hexadecimal digits".to_owned();
        Refusal::new(StatusCode::BAD_REQUEST, "DIGEST_INVALID", why)
    })
}

fn blob_created(app: &str, digest: Digest) -> Response {
    created(&format!("/v2/{app}/blobs/{SHA256}{digest}"), digest)
}

fn created(location: &str, digest: Digest) -> Response {
    let headers = [
        (header::LOCATION, location.to_owned()),
        (DIGEST, format!("{SHA256}{digest}")),
    ];
    (StatusCode::CREATED, headers).into_response()
}

fn accepted(app: &str, upload: &str, size: u64) -> Response {
    let headers = [
        (
            header::LOCATION,
            format!("/v2/{app}/blobs/uploads/{upload}"),
        ),
        (header::RANGE, format!("0-{}", size.saturating_sub(1))),
        (UPLOAD, upload.to_owned()),
    ];
    (StatusCode::ACCEPTED, headers).into_response()
}

/// An error as clients of registries understand it.
#[derive(Debug)]
pub(super) struct Refusal {
    status: StatusCode,
    code: &'static str,
    why: String,
}

impl Refusal {
    fn new(status: StatusCode, code: &'static str, why: String) -> Self {
        Self { status, code, why }
    }
}

impl<E: Into<Error>> From<E> for Refusal {
    fn from(error: E) -> Self {
        let error = error.into();
        let (status, code) = match &error {
            Error::Blob(blob::Error::NotFound { name }) if name.as_str().starts_with(TAGS) => {
                (StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN")
            }
            Error::Blob(blob::Error::NotFound { .. }) => (StatusCode::NOT_FOUND, "BLOB_UNKNOWN"),
            Error::Invalid { .. } | Error::Blob(blob::Error::Invalid { .. }) => {
                (StatusCode::BAD_REQUEST, "MANIFEST_INVALID")
            }
            Error::TooLarge { .. } | Error::Blob(blob::Error::TooLarge { .. }) => {
                (StatusCode::PAYLOAD_TOO_LARGE, "SIZE_INVALID")
            }
            error if error.is_transient() => (StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE"),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN"),
        };
        Self::new(status, code, one_line(&error))
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        if self.status.is_server_error() {
            tracing::warn!(why = self.why, "a request for an image failed");
        }
        let errors = json!({"errors": [{"code": self.code, "message": self.why}]});
        (self.status, Json(errors)).into_response()
    }
}

const API_VERSION: HeaderName = HeaderName::from_static("docker-distribution-api-version");
const DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
const UPLOAD: HeaderName = HeaderName::from_static("docker-upload-uuid");
