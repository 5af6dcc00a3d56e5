//! Artifacts and images: fetched, verified, cached and unpacked.

#[cfg(feature = "blob")]
mod blob;
mod checksum;
mod early;
mod file;
mod manifest;
pub mod skopeo;
mod store;
pub(crate) mod trees;
#[cfg_attr(
    not(feature = "process"),
    expect(dead_code, reason = "only the runtimes of that feature share files")
)]
pub(crate) mod unpack;

use std::{fmt, path::PathBuf};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncRead;

#[cfg(feature = "blob")]
pub use blob::BlobSource;
pub use file::FileSource;
pub use manifest::JobImage;
pub(crate) use manifest::is_sha256;
pub use store::ArtifactStore;
pub use unpack::{OverLimit, UnpackLimits, unpack_source};

use crate::Result;

/// A job's artifacts that were fetched, but not unpacked into its directory.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Files {
    /// The job's image.
    pub image: Option<JobImage>,
    /// The archives with its files, the lowest first.
    pub shared: Vec<PathBuf>,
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
    /// [`Error::Artifact`](crate::Error::Artifact).
    async fn open(&self, uri: &str) -> Result<ArtifactReader>;
}

/// The bytes of an artifact.
pub type ArtifactReader = Box<dyn AsyncRead + Send + Unpin>;
