//! A registry of images, as the distribution specification of the Open Container Initiative has it.
//!
//! `docker push images.example.com/shop:1.4` stores an image for the app `shop`. Manifests, configurations and layers are blobs
//! named by their digests, shared by all apps. A tag is a blob that names a manifest.
//!
//! A digest is no secret, so it gives no access: an app uses only the blobs that it has a [link](link_name) to. It gets a link when the
//! bytes are uploaded or pulled for it, when a developer of both apps mounts the blob from another, and to the images of its releases.
//! A tag or a stored manifest proves nothing, because a build job can write them.

mod base_layer;
mod download;
mod export;
mod loopback;
mod manifest;
mod pull;
mod tarreceive;
mod uploads;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
};

use axum::{
    Extension, Json, Router,
    body::{Body, to_bytes},
    extract::{Path, Query, Request, State},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{get, patch, post},
};
use bytes::Bytes;
use flynn_controller::{
    http::Client,
    model::{App, Artifact, Place, Rights, Role},
};
use http::{HeaderName, StatusCode, header};
use serde::Deserialize;
use serde_json::json;

pub(crate) use self::{loopback::is_local, pull::ImageSource};
use self::{
    manifest::{MAX_BYTES, Manifest},
    uploads::Uploads,
};
use crate::{
    Error, Result,
    blob::{
        self, BlobInfo, BlobName, BlobStore, BlobStream, DeleteOptions, Digest, ListOptions,
        PutOptions, body_of, link_name,
    },
    error::one_line,
    procfile::ProcessTypes,
    ssh::Pusher,
};

/// The images of all apps.
#[derive(Debug, Clone)]
pub(crate) struct Registry {
    blobs: Arc<dyn BlobStore>,
    apps: Apps,
    uploads: Uploads,
    /// For the program that copies images.
    env: BTreeMap<String, String>,
    /// Held while a slug becomes an image.
    exporting: Arc<tokio::sync::Mutex<()>>,
}

/// The apps that a registry serves.
#[derive(Debug, Clone)]
pub(crate) enum Apps {
    All(Box<Client>),
    /// Only the app that is being built or copied for.
    One(Box<App>),
}

/// An image that hosts can run.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Image {
    /// The name that users see.
    pub name: String,
    /// The SHA-256 of its manifest.
    pub digest: Digest,
    /// The lowest TCP port that it exposes.
    pub port: Option<u16>,
    /// The commands of its Procfile, by process type.
    pub processes: ProcessTypes,
}

impl Image {
    /// The image as an artifact of the controller.
    pub(crate) fn artifact(&self) -> Artifact {
        Artifact::image(&self.name, &self.digest.to_string())
    }
}

impl Registry {
    /// Keeps images in `blobs`, and unfinished uploads in `dir`. `env` is the environment of the programs that copy images.
    pub(crate) fn new(
        blobs: Arc<dyn BlobStore>,
        apps: Apps,
        dir: PathBuf,
        env: BTreeMap<String, String>,
    ) -> Self {
        Self {
            blobs,
            apps,
            uploads: Uploads::new(dir),
            env,
            exporting: Arc::default(),
        }
    }

    /// Its API for [`Pusher`]s. An image is an app's code, so pulling needs a developer, too.
    pub(crate) fn guarded_router(self) -> Router {
        self.router().route_layer(middleware::from_fn(check_role))
    }

    /// Its API.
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
            .merge(tarreceive::router())
            .with_state(self)
    }

    /// The image `APP:TAG` or `APP@DIGEST` of this registry, for this machine's architecture. Users see it as `full_name`.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] when there is none.
    pub(crate) async fn own_image(
        &self,
        pusher: &Pusher,
        name: &str,
        full_name: &str,
    ) -> Result<Image> {
        let separator = name.find(['@', ':']).unwrap_or(name.len());
        let (app, reference) = name.split_at(separator);
        let reference = reference.get(1..).unwrap_or(LATEST);
        let missing = || Error::refused(format!("{full_name} was not pushed"));
        pusher.check_role(app).await?;
        let app = self.app(app).await.map_err(|_| missing())?;
        match self.image(&app, reference, full_name).await {
            Err(Error::Blob(blob::Error::NotFound { .. })) => Err(missing()),
            image => image,
        }
    }

    /// The app's image with this tag or digest, for this machine's architecture. Users see it as `name`.
    ///
    /// # Errors
    ///
    /// [`Error::Blob`]; [`Error::Refused`].
    pub(crate) async fn image(&self, app: &App, reference: &str, name: &str) -> Result<Image> {
        let digest = self.find(app, reference).await?;
        image(&*self.blobs, &app.id, digest, name).await
    }

    /// The digest of the app's manifest with this tag or digest.
    async fn find(&self, app: &App, reference: &str) -> Result<Digest> {
        let digest = match reference.strip_prefix(SHA256) {
            Some(digest) => Digest::parse(digest)?,
            None => match self.blobs.get(&tag(app, reference)?).await {
                Err(blob::Error::NotFound { name }) if reference == LATEST => {
                    let digest = self.export(app, name).await?;
                    self.link_image(app, digest).await?;
                    digest
                }
                tag => Digest::parse(&String::from_utf8_lossy(&tag?.bytes(64).await?))?,
            },
        };
        let linked = self.blobs.head(&link_name(&app.id, digest)?).await;
        let is_missing = matches!(linked, Err(blob::Error::NotFound { .. }));
        if is_missing && self.is_released(app, digest).await? {
            self.link_image(app, digest).await?;
        } else {
            linked?;
        }
        Ok(digest)
    }

    /// Does a release of the app have this image? It has no links if it came from another app, or is older than links are.
    async fn is_released(&self, app: &App, image: Digest) -> Result<bool> {
        let Apps::All(controller) = &self.apps else {
            return Ok(false);
        };
        let failed = |e| Error::upstream("the app's releases could not be looked up", e);
        let releases = controller.releases(&app.id).await.map_err(failed)?;
        let artifacts = controller.artifacts().await.map_err(failed)?;
        let image = image.to_string();
        Ok(artifacts.iter().any(|artifact| {
            artifact.image_digest() == Some(image.as_str())
                && releases
                    .iter()
                    .any(|it| it.artifacts.contains(&artifact.id))
        }))
    }

    /// Lets the app use all of an image.
    async fn link_image(&self, app: &App, image: Digest) -> Result<()> {
        let mut parts = parts_of(&*self.blobs, [image]).await?;
        parts.remove(&image);
        for digest in parts {
            self.link(app, digest).await?;
        }
        // The manifest is last, so that the next request repeats an interrupted attempt.
        self.link(app, image).await
    }

    /// Lets the app use a blob.
    async fn link(&self, app: &App, digest: Digest) -> Result<()> {
        let name = link_name(&app.id, digest)?;
        // A build job may not write links. The blob server made this one during the upload.
        match self.blobs.renew(&name, None).await {
            Err(blob::Error::NotFound { .. }) => {}
            renewed => return Ok(renewed.map(drop)?),
        }
        let text = body_of(digest.to_string());
        self.blobs.put(&name, text, PutOptions::new()).await?;
        Ok(())
    }

    /// Stores a blob for the app, if `body` has this digest.
    async fn store(
        &self,
        app: &App,
        digest: Digest,
        body: BlobStream,
        options: PutOptions,
    ) -> Result<()> {
        let options = options.with_sha256(digest);
        self.blobs.put(&part(digest)?, body, options).await?;
        self.link(app, digest).await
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

    async fn app(&self, name: &str) -> Result<App, Refusal> {
        let app = match &self.apps {
            Apps::All(controller) => controller.app(name).await,
            Apps::One(app) if app.name == name => return Ok(App::clone(app)),
            Apps::One(app) => {
                let why = format!("this build has only images of {}", app.name);
                return Err(Refusal::new(StatusCode::NOT_FOUND, "NAME_UNKNOWN", why));
            }
        };
        app.map_err(|error| match error.is_not_found() {
            true => Refusal::new(
                StatusCode::NOT_FOUND,
                "NAME_UNKNOWN",
                format!("app {name} does not exist; create it with `flynn create {name}`"),
            ),
            false => Error::upstream("the app could not be looked up", error).into(),
        })
    }
}

/// The image with this digest, if the app with the id `app` may use all of it; of an index, the one for this machine's architecture.
/// Users see it as `name`.
///
/// # Errors
///
/// [`Error::Blob`]; [`Error::Refused`].
pub(crate) async fn image(
    blobs: &dyn BlobStore,
    app: &str,
    mut digest: Digest,
    name: &str,
) -> Result<Image> {
    let mut manifest = claim_manifest(blobs, app, digest).await?;
    if manifest.config()?.is_none() {
        digest = manifest.for_this_machine()?;
        manifest = claim_manifest(blobs, app, digest).await?;
    }
    let config = manifest
        .config()?
        .ok_or_else(|| Error::refused("the image has no configuration"))?;
    let config = blobs.get(&part(config)?).await?.bytes(MAX_BYTES).await?;
    manifest::check_machine(&config)?;
    Ok(Image {
        name: name.to_owned(),
        digest,
        port: manifest::port(&config),
        processes: ProcessTypes::new(),
    })
}

/// Reads a manifest, and claims it with the blobs that it names.
async fn claim_manifest(blobs: &dyn BlobStore, app: &str, digest: Digest) -> Result<Manifest> {
    claim(blobs, app, digest).await?;
    let manifest = read(blobs, digest).await?;
    for named in manifest.parts()? {
        claim(blobs, app, named).await?;
    }
    Ok(manifest)
}

/// Renews the age of a blob, so that the collector leaves it until a tag or a release names it. Fails unless the app with the id
/// `app` may use the blob.
async fn claim(blobs: &dyn BlobStore, app: &str, digest: Digest) -> Result<BlobInfo> {
    blobs.renew(&link_name(app, digest)?, None).await?;
    Ok(blobs.renew(&part(digest)?, None).await?)
}

async fn read(blobs: &dyn BlobStore, digest: Digest) -> Result<Manifest> {
    let blob = blobs.get(&part(digest)?).await?;
    Manifest::parse(blob.bytes(MAX_BYTES).await?)
}

async fn check_role(
    Extension(pusher): Extension<Pusher>,
    Extension(rights): Extension<Rights>,
    Path(names): Path<BTreeMap<String, String>>,
    request: Request,
    next: Next,
) -> Result<Response, Refusal> {
    let denied = |why| Refusal::new(StatusCode::FORBIDDEN, "DENIED", why);
    if let Some(app) = names.get("app") {
        let is_change = !request.method().is_safe();
        let tag = names.get("reference").filter(|_| is_change);
        let what = tag.map(|tag| format!("{} image {tag}", request.method()));
        pusher.ask(app, what).await.map_err(|error| {
            let (status, error) = (error.status(), pusher.refusal(app, error));
            match status {
                Some(status @ StatusCode::NOT_FOUND) => {
                    Refusal::new(status, "NAME_UNKNOWN", one_line(&error))
                }
                Some(StatusCode::FORBIDDEN) => denied(one_line(&error)),
                _ => error.into(),
            }
        })?;
    } else if request.uri().path() != "/v2/"
        && rights.role_in(&Place::CLUSTER) < Some(Role::Developer)
    {
        // The original's client does not say which app its layers are for.
        let why = "this needs a developer of the whole cluster: use `docker push images.DOMAIN/APP` instead";
        return Err(denied(why.to_owned()));
    }
    Ok(next.run(request).await)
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
        return Ok(created(
            &format!("/v2/{name}/blobs/{SHA256}{digest}"),
            digest,
        ));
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
    Ok(created(
        &format!("/v2/{name}/blobs/{SHA256}{digest}"),
        digest,
    ))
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
    Path((app, reference)): Path<(String, String)>,
    request: Request,
) -> Result<Response, Refusal> {
    let name = app;
    let app = registry.app(&name).await?;
    let limit = usize::try_from(MAX_BYTES).unwrap_or(usize::MAX);
    let text = to_bytes(request.into_body(), limit).await;
    let text = text.map_err(|e| Error::invalid("the manifest", e.to_string()))?;
    let digest = Digest::of(&text);
    let manifest = Manifest::parse(text.clone())?;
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
    let put = async |name: BlobName, text: Bytes| {
        let options = PutOptions::new().with_size(text.len() as u64);
        registry.blobs.put(&name, body_of(text), options).await
    };
    put(part(digest)?, text).await?;
    registry.link(&app, digest).await?;
    if named.is_none() {
        put(tag(&app, &reference)?, digest.to_string().into()).await?;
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
    let all = tags(&*registry.blobs, &app).await?;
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
    let tags = tags(&*registry.blobs, &app).await?;
    let tags = tags
        .iter()
        .filter(|(tag, _)| !is_step(tag))
        .filter_map(|(tag, _)| tag.as_str().rsplit('/').next());
    let tags: Vec<&str> = tags.collect();
    Ok(Json(json!({"name": name, "tags": tags})).into_response())
}

/// The tags of an app, and the images that they name.
///
/// # Errors
///
/// When the store fails.
pub(crate) async fn tags(blobs: &dyn BlobStore, app: &App) -> Result<Vec<(BlobName, Digest)>> {
    let mut options = ListOptions::prefix(format!("{TAGS}/{}/", app.id));
    let mut tags = Vec::new();
    loop {
        let page = blobs.list(options.clone()).await?;
        for blob in page.blobs {
            let text = blobs.get(&blob.name).await?.bytes(64).await?;
            match Digest::parse(&String::from_utf8_lossy(&text)) {
                Ok(digest) => tags.push((blob.name.clone(), digest)),
                // One app's malformed tag must not stop the collection for all apps.
                Err(error) => tracing::warn!(tag = %blob.name, %error, "a tag names no image"),
            }
            options.after = Some(blob.name);
        }
        if !page.more {
            return Ok(tags);
        }
    }
}

/// Does this tag name a step of a Dockerfile, which the next build need not repeat?
pub(crate) fn is_step(tag: &BlobName) -> bool {
    let tag = tag.as_str().rsplit('/').next();
    tag.is_some_and(|tag| Digest::parse(tag).is_ok())
}

/// The blobs that these images are made of.
///
/// # Errors
///
/// When the store fails.
pub(crate) async fn parts_of(
    blobs: &dyn BlobStore,
    images: impl IntoIterator<Item = Digest>,
) -> Result<BTreeSet<Digest>> {
    let mut left: Vec<Digest> = images.into_iter().collect();
    let mut parts = BTreeSet::new();
    // Not the same as `parts`: one image may name the manifest of another as a layer, and that manifest must still be read.
    let mut visited = BTreeSet::new();
    while let Some(image) = left.pop() {
        if !visited.insert(image) {
            continue;
        }
        parts.insert(image);
        let text = match blobs.get(&part(image)?).await {
            Err(blob::Error::NotFound { .. }) => continue,
            blob => blob?.bytes(MAX_BYTES).await,
        };
        // An index may name any blob. One app's malformed image must not stop the collection for all apps.
        let manifest = match text {
            Err(blob::Error::TooLarge { .. }) => continue,
            text => Manifest::parse(text?),
        };
        let named = manifest.and_then(|it| Ok((it.config()?, it.parts()?)));
        match named {
            Ok((None, images)) => left.extend(images),
            Ok((Some(_), named)) => parts.extend(named),
            Err(error) => tracing::debug!(%image, %error, "an index names a blob that is no image"),
        }
    }
    Ok(parts)
}

/// The blob of a manifest, a configuration or a layer. Hosts fetch it by this name.
pub(crate) fn part(digest: Digest) -> Result<BlobName> {
    Ok(BlobName::parse(format!("{IMAGES}/{digest}"))?)
}

fn tag(app: &App, tag: &str) -> Result<BlobName> {
    Ok(BlobName::parse(format!("{TAGS}/{}/{tag}", app.id))?)
}

fn parse(digest: &str) -> Result<Digest, Refusal> {
    let digest = digest.strip_prefix(SHA256).map(Digest::parse);
    digest.and_then(Result::ok).ok_or_else(|| {
        let why = "a digest is sha256: and 64 hexadecimal digits".to_owned();
        Refusal::new(StatusCode::BAD_REQUEST, "DIGEST_INVALID", why)
    })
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
struct Refusal {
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

/// The directory of manifests, configurations and layers in the blob store.
pub(crate) const IMAGES: &str = "images";
/// The directory of tags, by the ids of apps.
pub(crate) const TAGS: &str = "tags";
pub(crate) const SHA256: &str = "sha256:";
/// The default tag. Unless it was pushed, it names the app's current release.
const LATEST: &str = "latest";
const API_VERSION: HeaderName = HeaderName::from_static("docker-distribution-api-version");
const DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
const UPLOAD: HeaderName = HeaderName::from_static("docker-upload-uuid");
