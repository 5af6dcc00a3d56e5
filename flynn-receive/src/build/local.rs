//! Builds in this process, for tests and for a receiver without a cluster.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use async_trait::async_trait;
use tokio_util::sync::CancellationToken;

use super::{BuildOrder, BuildRunner, Product};
use crate::{Console, Error, Result, blob::BlobStore, builder::Build, cache, slug::temporary_dir};

/// Builds in this process; the programs of buildpacks are its children.
///
/// Every pusher can run any code as the user of this process. Use it only for tests, or with trusted pushers.
#[derive(Debug)]
pub struct LocalBuildRunner {
    blobs: Arc<dyn BlobStore>,
    env: BTreeMap<String, String>,
    buildpacks: Option<PathBuf>,
}

impl LocalBuildRunner {
    /// Stores slugs in `blobs`; the buildpacks' programs have the environment `env`
    /// (see [`build_env`](crate::builder::build_env)).
    #[must_use]
    pub fn new(blobs: Arc<dyn BlobStore>, env: BTreeMap<String, String>) -> Self {
        Self {
            blobs,
            env,
            buildpacks: None,
        }
    }

    /// Takes the buildpacks from `dir` instead of those of this crate.
    #[must_use]
    pub fn with_buildpacks(mut self, dir: impl Into<PathBuf>) -> Self {
        self.buildpacks = Some(dir.into());
        self
    }
}

#[async_trait]
impl BuildRunner for LocalBuildRunner {
    async fn build(
        &self,
        order: BuildOrder,
        console: &Console,
        cancel: &CancellationToken,
    ) -> Result<Product> {
        if order.dockerfile.is_some() {
            let why = "Dockerfiles are built by jobs of a cluster, and this receiver has none";
            return Err(Error::refused(why));
        }
        // Only hosts unseal secrets.
        let mut app_env = order.env;
        app_env.retain(|_, value| !flynn_controller::secret::is_sealed(value));
        let scratch = temporary_dir("build")?;
        let scratch = scratch.path();
        let cache_name = cache::name_of(&order.app_id)?;
        let cache_dir = scratch.join("cache");
        let kept = cache::fetch(&*self.blobs, &cache_name, &cache_dir, scratch).await;
        let slug = scratch.join("slug.tgz");
        let built = Build::new(&order.source, &cache_dir, scratch, self.env.clone())
            .with_buildpacks(self.buildpacks.clone())
            .with_app_env(app_env.clone())
            .run(&slug, console, cancel)
            .await?;
        built.upload(&*self.blobs, &slug).await?;
        cache::keep(
            &*self.blobs,
            &cache_name,
            &cache_dir,
            scratch,
            kept,
            &app_env,
            console,
        )
        .await?;
        Ok(Product::Slug(built))
    }
}
