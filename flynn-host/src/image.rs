//! Artifacts and images: fetched, verified, cached and unpacked.

#[cfg(feature = "blob")]
mod blob;
mod early;
mod file;
#[cfg(feature = "http")]
mod http;
mod manifest;
pub mod skopeo;
mod store;
pub(crate) mod trees;
#[cfg_attr(
    not(feature = "process"),
    expect(dead_code, reason = "only the runtimes of that feature share files")
)]
pub(crate) mod unpack;

use std::{
    fmt,
    path::{Path, PathBuf},
};

use async_trait::async_trait;
use flynn_sched::spec::Artifact;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncRead;

#[cfg(feature = "blob")]
pub use blob::BlobSource;
pub use file::FileSource;
#[cfg(feature = "http")]
pub use http::HttpSource;
pub use manifest::JobImage;
pub(crate) use manifest::is_sha256;
pub use store::ArtifactStore;
pub use unpack::{OverLimit, UnpackLimits, unpack_source};

use crate::{Error, Result};

/// Provides the files of jobs.
#[async_trait]
pub trait ImageStore: fmt::Debug + Send + Sync + 'static {
    /// Fetches `artifacts` and unpacks them in order into the existing directory `root`; later ones replace files of earlier ones.
    /// Without a `root`, returns their archives for a runtime that [unpacks them once for all
    /// jobs](crate::runtime::ContainerRuntime::shares_files). An image is always returned, and must be the only artifact.
    ///
    /// Nothing is written outside of `root`, whatever the artifacts hold.
    ///
    /// # Errors
    ///
    /// [`Error::Artifact`] when one cannot be fetched, is not what its checksum says, or cannot
    /// be unpacked; [`Error::DiskFull`].
    async fn prepare(&self, artifacts: &[Artifact], root: Option<&Path>) -> Result<Files>;

    /// Caches an image's archive as if it had been fetched by its digest. The content is not verified.
    ///
    /// # Errors
    ///
    /// [`Error::Artifact`] when it breaks off, or this store keeps none;
    /// [`Error::DiskFull`].
    async fn keep(&self, image: &Artifact, _archive: ArtifactReader) -> Result<()> {
        Err(Error::artifact(
            &image.uri,
            "this host keeps no images",
            false,
        ))
    }

    /// The disk is almost full: deletes all cached files but those of `needed`. Returns whether anything was deleted.
    async fn make_room(&self, _needed: &[Artifact]) -> bool {
        false
    }

    /// Removes the leftovers of an interrupted daemon. Called once, before anything is prepared.
    async fn clear_up(&self) {}
}

/// A job's artifacts that were fetched, but not unpacked into its directory.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Files {
    /// The job's image.
    pub image: Option<JobImage>,
    /// The archives with its files, the lowest first.
    pub shared: Vec<PathBuf>,
}

/// Does the URI's scheme name an image, rather than an archive of files?
#[must_use]
pub fn is_image(uri: &str) -> bool {
    uri.starts_with(CELL_IMAGE) || skopeo::is_image(uri)
}

/// The URI prefix of images in the cell's blob store. The rest of the URI is only a label: the artifact's checksum names the manifest.
pub const CELL_IMAGE: &str = "image:";

/// Fetches artifacts of one URI scheme.
#[async_trait]
pub trait ArtifactSource: fmt::Debug + Send + Sync + 'static {
    /// Begins to read an artifact. `uri` has the scheme this source was registered for.
    ///
    /// # Errors
    ///
    /// [`Error::Artifact`].
    async fn open(&self, uri: &str) -> Result<ArtifactReader>;
}

/// The bytes of an artifact.
pub type ArtifactReader = Box<dyn AsyncRead + Send + Unpin>;
