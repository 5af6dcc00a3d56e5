//! Artifacts: the slugs and images that releases run.

use std::{collections::BTreeSet, time::Duration};

use super::Platform;
use crate::{
    Error, Result,
    model::{Artifact, Place, Role, Time, check_id, new_id},
    store::Catalog,
};

/// How long an artifact may wait for the release that it was made for.
const ARTIFACT_PATIENCE: Duration = Duration::from_secs(24 * 60 * 60);

impl Platform {
    /// Registers an artifact; the one with this kind, URI and app is returned if there is one.
    pub async fn create_artifact(&self, mut artifact: Artifact) -> Result<Artifact> {
        // Its URI may name any blob of the cluster.
        self.require(Role::Operator, &Place::CLUSTER)?;

        if artifact.uri.is_empty() {
            return Err(Error::invalid("uri", "must not be empty"));
        }
        if !["blob:", "image:", "http://", "https://", "file:///"]
            .iter()
            .any(|s| artifact.uri.starts_with(s))
        {
            return Err(Error::invalid(
                "uri",
                "must begin with blob:, image:, http://, https:// or file:///",
            ));
        }
        if !matches!(
            artifact.kind.as_str(),
            Artifact::SLUG | Artifact::FLYNN | Artifact::IMAGE
        ) {
            return Err(Error::invalid("type", "must be file, flynn or docker"));
        }
        if let Some(hash) = artifact.hashes.get("sha256")
            && (hash.len() != 64 || !hash.bytes().all(|b| b.is_ascii_hexdigit()))
        {
            return Err(Error::invalid(
                "hashes",
                "has a sha256 that is not 64 hexadecimal digits",
            ));
        }
        if artifact.id.is_empty() {
            artifact.id = new_id();
        }
        check_id("id", &artifact.id)?;
        artifact.created_at = Some(Time::now());
        self.store.create_artifact(artifact).await
    }

    /// One artifact.
    pub async fn artifact(&self, id: &str) -> Result<Artifact> {
        match self.store.artifact(id).await? {
            Some(artifact) if self.may_use(&artifact).await? => Ok(artifact),
            _ => Err(Error::missing(format_args!("artifact {id}"))),
        }
    }

    /// All artifacts, newest first.
    pub async fn artifacts(&self) -> Result<Vec<Artifact>> {
        let _turn = self.store.turn().await?;
        let (mut all, roles) = (self.store.artifacts().await?, self.roles().await?);
        all.retain(|artifact| roles.of(&artifact.app) >= Some(Role::Developer));
        Ok(all)
    }

    /// Deletes the artifacts that no release names any more.
    pub async fn purge_artifacts(&self, catalog: &Catalog, now: Time) -> Result<()> {
        if catalog.unread.iter().any(|it| it.starts_with("releases/")) {
            // The unreadable release may name any artifact.
            return Ok(());
        }
        if self.store.is_restoring().await? {
            // A restore writes an artifact before its releases.
            return Ok(());
        }
        let releases = catalog.releases.values();
        let named: BTreeSet<&String> = releases.flat_map(|it| &it.artifacts).collect();
        for artifact in catalog.artifacts.values() {
            let is_old = artifact
                .created_at
                .is_none_or(|at| at.after(ARTIFACT_PATIENCE) < now);
            if is_old && !named.contains(&artifact.id) {
                self.store.delete_artifact(artifact).await?;
            }
        }
        Ok(())
    }
}
