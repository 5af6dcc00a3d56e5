//! Where builds run: in a job of the cluster, or in this process.

mod job;
mod local;
mod progress;
pub(crate) use progress::with_progress;

use std::{collections::BTreeMap, fmt, path::PathBuf};

use async_trait::async_trait;
use flynn_controller::model::ProcessResources;
use tokio_util::sync::CancellationToken;

use crate::{Console, Result, builder::Built};

pub use crate::registry::Image;
pub use job::JobBuildRunner;
pub use local::LocalBuildRunner;

/// Carries out builds.
#[async_trait]
pub trait BuildRunner: fmt::Debug + Send + Sync + 'static {
    /// Runs a build and stores its product in the blob store. The build's output goes to `console`.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`](crate::Error::Refused) with a sentence for the pusher when the build fails;
    /// [`Error::Stopped`](crate::Error::Stopped) after `cancel`, when nothing of the build runs any more.
    async fn build(
        &self,
        order: BuildOrder,
        console: &Console,
        cancel: &CancellationToken,
    ) -> Result<Product>;
}

/// The result of a build.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Product {
    /// Files for the hosts' default stack, stored as the blob `slugs/<sha256>.tgz`.
    Slug(Built),
    /// A container image.
    Image(Image),
}

/// The input of a build.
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
    /// The build's resource limits.
    pub resources: ProcessResources,
    /// The file in `source` that an image is built from, instead of a slug.
    pub dockerfile: Option<PathBuf>,
}
