//! A registry of images, as the distribution specification of the Open Container Initiative has it.
//!
//! `docker push images.example.com/shop:1.4` stores an image for the app `shop`. Manifests, configurations and layers are blobs
//! named by their digests, shared by all apps. A tag is a blob that names a manifest.
//!
//! A digest is no secret, so it gives no access: an app uses only the blobs that it has a [link](link_name) to. It gets a link when the
//! bytes are uploaded or pulled for it, when a developer of both apps mounts the blob from another, and to the images of its releases.
//! A tag or a stored manifest proves nothing, because a build job can write them.

mod api;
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
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use flynn_controller::{
    http::Client,
    model::{App, Artifact},
};

pub(crate) use self::{loopback::is_local, pull::ImageSource};
use self::{
    manifest::{MAX_BYTES, MAX_MANIFEST_BYTES, Manifest},
    uploads::Uploads,
};
use crate::{
    Error, Result,
    blob::{
        self, BlobInfo, BlobName, BlobStore, BlobStream, Digest, ListOptions, PutOptions, body_of,
        link_name,
    },
    procfile::ProcessTypes,
    pusher::Pusher,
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
    /// The paths that it declares by `VOLUME`.
    pub volumes: Vec<String>,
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
        // In `APP:TAG@DIGEST`, the digest counts.
        let digest = reference.split_once('@').map(|(_, digest)| digest);
        let reference = digest.or_else(|| reference.get(1..)).unwrap_or(LATEST);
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

    /// The image that `skopeo` or `buildah` has pushed, by its `--digestfile`. Errors as [`image`](Self::image).
    pub(crate) async fn pushed_image(
        &self,
        app: &App,
        digest_file: &Path,
        name: &str,
    ) -> Result<Image> {
        let digest = tokio::fs::read_to_string(digest_file).await;
        let digest = digest.map_err(Error::storage("read the image's digest"))?;
        self.image(app, digest.trim(), name).await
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
        // Not the list of all artifacts: requests for it take turns, and all users would share the receiver's turn.
        let ids: BTreeSet<String> = releases.into_iter().flat_map(|it| it.artifacts).collect();
        let image = image.to_string();
        for id in ids {
            match controller.artifact(&id).await {
                Ok(artifact) if artifact.image_digest() == Some(image.as_str()) => return Ok(true),
                Err(error) if !error.is_not_found() => return Err(failed(error)),
                _ => {}
            }
        }
        Ok(false)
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
        self.put(&name, digest.to_string().into()).await
    }

    /// Stores a small blob: a link, a tag, a manifest or a configuration.
    async fn put(&self, name: &BlobName, text: Bytes) -> Result<()> {
        let options = PutOptions::new().with_size(text.len() as u64);
        self.blobs.put(name, body_of(text), options).await?;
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
        volumes: manifest::volumes(&config),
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
    Manifest::parse(blob.bytes(MAX_MANIFEST_BYTES).await?)
}

/// The tags of the app with this id, and the images that they name.
///
/// # Errors
///
/// When the store fails.
pub(crate) async fn tags(blobs: &dyn BlobStore, app: &str) -> Result<Vec<(BlobName, Digest)>> {
    let mut tags = Vec::new();
    let of_app = ListOptions::prefix(format!("{TAGS}/{app}/"));
    for BlobInfo { name, .. } in blob::list_all(blobs, of_app).await? {
        let text = match blobs.get(&name).await {
            // It was deleted after the listing.
            Err(blob::Error::NotFound { .. }) => continue,
            blob => blob?.bytes(64).await?,
        };
        match Digest::parse(&String::from_utf8_lossy(&text)) {
            Ok(digest) => tags.push((name, digest)),
            // One app's malformed tag must not stop the collection for all apps.
            Err(error) => tracing::warn!(tag = %name, %error, "a tag names no image"),
        }
    }
    Ok(tags)
}

/// Does this tag name a step of a Dockerfile, which the next build need not repeat?
pub(crate) fn is_step(tag: &BlobName) -> bool {
    let tag = tag.as_str().rsplit('/').next();
    tag.is_some_and(|tag| Digest::parse(tag).is_ok())
}

/// The blobs that these images are made of: manifests, configurations and layers. Only manifests are read.
///
/// # Errors
///
/// When the store fails.
pub async fn parts_of(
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
    // Listings take the last segment of the name for the tag.
    if tag.contains('/') {
        return Err(Error::invalid("the tag", "it has a slash; use another tag"));
    }
    Ok(BlobName::parse(format!("{TAGS}/{}/{tag}", app.id))?)
}

/// The directory of manifests, configurations and layers in the blob store.
pub(crate) const IMAGES: &str = "images";
/// The directory of tags, by the ids of apps.
pub(crate) const TAGS: &str = "tags";
pub(crate) const SHA256: &str = "sha256:";
/// The tag of the last built or copied image. Never deploy by it: another receiver may have replaced it.
pub(crate) const DEPLOYED: &str = "deployed";
/// The default tag. Unless it was pushed, it names the app's current release.
const LATEST: &str = "latest";
