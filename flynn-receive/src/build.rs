//! Who carries out a build: a job of the cluster, or this process.

mod job;
mod local;
mod progress;
pub(crate) use progress::with_progress;

use std::{collections::BTreeMap, fmt, path::PathBuf};

use async_trait::async_trait;
use flynn_controller::model::{Env, ProcessResources};
use tokio_util::sync::CancellationToken;

use crate::{
    Console, Result,
    blob::{BlobName, Digest},
    builder::Built,
    procfile::ProcessTypes,
};

pub use crate::registry::Image;
pub use job::JobBuildRunner;
pub use local::LocalBuildRunner;

/// Carries out builds.
#[async_trait]
pub trait BuildRunner: fmt::Debug + Send + Sync + 'static {
    /// Builds what `order` says and stores it in the blob store. What happens is written to `console`.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`](crate::Error::Refused) with a sentence for the one who pushed when the build fails;
    /// [`Error::Stopped`](crate::Error::Stopped) after `cancel`, when nothing of the build is left running.
    async fn build(
        &self,
        order: BuildOrder,
        console: &Console,
        cancel: &CancellationToken,
    ) -> Result<Product>;
}

/// What a build brings.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Product {
    /// Files for the hosts' default stack.
    Slug(Slug),
    /// A file system of its own.
    Image(Image),
}

/// What is to be built.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct BuildOrder {
    /// The app.
    pub app_id: String,
    /// Its name.
    pub app_name: String,
    /// The commit that was pushed.
    pub commit: String,
    /// The directory with its files. The build may change them.
    pub source: PathBuf,
    /// The environment of the app's current release.
    pub env: BTreeMap<String, String>,
    /// What the build may use.
    pub resources: ProcessResources,
    /// The file in `source` that an image is built from, instead of a slug.
    pub dockerfile: Option<PathBuf>,
}

/// A slug in the blob store.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Slug {
    /// Its name there.
    pub name: BlobName,
    /// Its size in bytes.
    pub size: u64,
    /// Its SHA-256.
    pub sha256: Digest,
    /// What kind of app it is, in the buildpack's words.
    pub kind: String,
    /// The commands, by process type.
    pub processes: ProcessTypes,
    /// Variables that the app gets if it lacks them.
    pub config_vars: Env,
}

impl Slug {
    pub(crate) fn new(name: BlobName, built: Built) -> Self {
        Self {
            name,
            size: built.size,
            sha256: built.sha256,
            kind: built.kind,
            processes: built.processes,
            config_vars: built.config_vars,
        }
    }
}
