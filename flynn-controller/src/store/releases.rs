//! Artifacts and releases.

use std::collections::BTreeSet;

use flynn_discovery::backend::{Condition, Key};
use sha2::{Digest, Sha256};

use super::{Store, Stored, Txn, apps::app_key, key};
use crate::{
    Error, Result,
    model::{
        AppRelease, Artifact, EventKind, Formation, Release, ReleaseDeletion, ReleaseDeletionEvent,
        Time,
    },
    reconcile::services,
};

impl Store {
    /// Registers an artifact; the one with this kind, URI and app is returned if there is one.
    pub async fn create_artifact(&self, artifact: Artifact) -> Result<Artifact> {
        let unique = uri_key(&artifact)?;
        self.change(&artifact.uri, || async {
            let mut txn = Txn::default();
            if let Some(id) = self.read::<String>(&unique).await?
                && let Some(existing) = self.read::<Artifact>(&artifact_key(&id.value)?).await?
            {
                // Renew its age, so that the purge of unused artifacts spares it until the release is created.
                let mut renewed = existing.value.clone();
                renewed.created_at = artifact.created_at;
                txn.unchanged(&existing).put(existing.key.clone(), &renewed);
                return Ok((txn, renewed));
            }
            let own = artifact_key(&artifact.id)?;
            self.expect_new(&mut txn, &own, &format!("artifact {}", artifact.id))
                .await?;
            txn.expect(&unique, Condition::Absent)
                .put(unique.clone(), &artifact.id)
                .put(own, &artifact)
                .event(EventKind::Artifact, "", &artifact.id, &artifact);
            Ok((txn, artifact.clone()))
        })
        .await
    }

    /// Deletes an artifact that no release names, unless it was registered again.
    pub(crate) async fn delete_artifact(&self, artifact: &Artifact) -> Result<()> {
        let stored = self.read::<Artifact>(&artifact_key(&artifact.id)?).await?;
        if let Some(stored) = stored.filter(|stored| stored.value == *artifact) {
            let mut txn = Txn::default();
            txn.unchanged(&stored)
                .delete(stored.key.clone())
                .delete(uri_key(artifact)?);
            self.commit(&txn).await?;
        }
        Ok(())
    }

    pub(super) async fn find_release(&self, id: &str) -> Result<Option<Stored<Release>>> {
        match self.lookup::<String>(index_key(id)).await? {
            Some(app) => self.read(&release_key(&app, id)?).await,
            None => Ok(None),
        }
    }

    /// A release of this app, or an error that names it.
    pub(super) async fn release_of(&self, app: &str, release: &str) -> Result<Stored<Release>> {
        self.read(&release_key(app, release)?)
            .await?
            .ok_or_else(|| Error::missing(format_args!("release {release}")))
    }

    /// Creates a release whose fields were filled in and checked by the caller, and gives it the next number of its app,
    /// which no release had before. Its commands and values never change. The services that it announces belong to its app from then on,
    /// until the app is deleted.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`] names the app or artifact that is missing,
    /// [`Error::Invalid`] a service that belongs to another app or to the platform, or says that the release is too large.
    pub async fn create_release(&self, release: Release) -> Result<Release> {
        // The last step of a deployment writes two releases and its events in one commit.
        let most = self.backend.limits().commit_bytes / 3;
        let bytes = serde_json::to_vec(&release).unwrap_or_default().len();
        if bytes > most {
            return Err(Error::refused(format!(
                "the release takes {} KiB with its variables, and this cluster's store allows {} KiB: move large values into files",
                bytes.div_ceil(1024),
                most / 1024
            )));
        }
        let index = index_key(&release.id)?;
        self.change(&release.app_id, || async {
            let mut release = release.clone();
            let app = self.existing_app(&release.app_id).await?.value;
            let mut txn = Txn::default();
            self.expect_alive(&mut txn, &app).await?;
            self.expect_new(&mut txn, &index, &format!("release {}", release.id))
                .await?;
            for artifact in &release.artifacts {
                let known = artifact_key(artifact)?;
                if self.backend.get(&known).await?.is_none() {
                    return Err(Error::missing(format_args!("artifact {artifact}")));
                }
                txn.expect(&known, Condition::Present);
            }
            for (service, process) in services(&app, &release) {
                if let Some(owner) = self.plan_service_owner(&mut txn, &app, &service).await? {
                    return Err(Error::invalid(
                        "processes",
                        format!(
                            "has a type {process} with the service {service}, which belongs to {owner}: give the type another name"
                        ),
                    ));
                }
            }
            let last_number = last_number_key(&app.id)?;
            let last = self.read::<u64>(&last_number).await?;
            txn.unchanged_or_absent(&last_number, last.as_ref());
            let number = last.map_or(0, |last| last.value) + 1;
            release.number = Some(number);
            let current = self.release(app.release.as_deref().unwrap_or_default());
            txn.release_changed(&current.await?.unwrap_or_default(), &release);
            txn.put(last_number, &number)
                .put(index.clone(), &app.id)
                .put(release_key(&app.id, &release.id)?, &release)
                .event(
                    EventKind::Release,
                    &app.id,
                    &release.id,
                    &release.without_env(),
                );
            Ok((txn, release))
        })
        .await
    }

    /// Makes a release the current one of its app, without starting or stopping anything. Refused while a deployment replaces the current one.
    pub async fn set_release(&self, app: &str, release: &str) -> Result<Release> {
        self.change(app, || async {
            let stored = self.existing_app(app).await?;
            let target = self.release_of(&stored.value.id, release).await?;
            let mut txn = Txn::default();
            self.expect_alive(&mut txn, &stored.value).await?;
            let current = stored.value.release.as_deref().unwrap_or_default();
            self.expect_not_deploying(&mut txn, &stored.value, current)
                .await?;
            txn.unchanged(&target);
            self.plan_current_release(&mut txn, &stored, &target.value)
                .await?;
            Ok((txn, target.value))
        })
        .await
    }

    /// Adds to `txn` that `release` becomes the current one of its app.
    pub(super) async fn plan_current_release(
        &self,
        txn: &mut Txn,
        stored: &Stored<crate::model::App>,
        release: &Release,
    ) -> Result<()> {
        let mut app = stored.value.clone();
        let previous = match &app.release {
            Some(id) => self.read::<Release>(&release_key(&app.id, id)?).await?,
            None => None,
        };
        app.release = Some(release.id.clone());
        app.updated_at = Some(Time::now());
        let told = AppRelease {
            prev_release: previous.map(|stored| stored.value.without_env()),
            release: release.without_env(),
        };
        let before = told.prev_release.as_ref().map(Release::name);
        txn.changed("release", before, release.name());
        txn.unchanged(stored).put(app_key(&app.id)?, &app);
        txn.event(EventKind::AppRelease, &app.id, &release.id, &told);
        Ok(())
    }

    /// Deletes a release with its formation.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for the current release, [`Error::Conflict`]
    /// for one that is being deployed.
    pub async fn delete_release(&self, app: &str, release: &str) -> Result<()> {
        self.change(app, || async {
            let stored = self.existing_app(app).await?;
            let id = &stored.value.id;
            let target = self.release_of(id, release).await?;
            if stored.value.release.as_deref() == Some(&target.value.id) {
                return Err(Error::refused("cannot delete current app release"));
            }
            let mut txn = Txn::default();
            self.expect_not_deploying(&mut txn, &stored.value, &target.value.id)
                .await?;
            self.guard_critical(&stored.value, &target.value, &Formation::default())
                .await?;
            let deletion = ReleaseDeletionEvent {
                release_deletion: Some(ReleaseDeletion {
                    app: id.clone(),
                    release: target.value.id.clone(),
                    ..ReleaseDeletion::default()
                }),
                error: String::new(),
            };
            self.drop_formation(&mut txn, id, &target.value.id).await?;
            txn.unchanged(&stored)
                .unchanged(&target)
                .delete(target.key.clone())
                .delete(index_key(&target.value.id)?)
                .event(EventKind::ReleaseDeletion, id, &target.value.id, &deletion);
            Ok((txn, ()))
        })
        .await
    }
}

impl Txn {
    /// Tells the audit log how a new release differs from the current one. Of variables it learns the names only.
    fn release_changed(&mut self, current: &Release, new: &Release) {
        let what = new.name();
        let mut envs = vec![(format!("{what}.env"), Some(&current.env), &new.env)];
        for (name, process) in &new.processes {
            let before = current.processes.get(name).map(|it| &it.env);
            envs.push((format!("{what}.processes.{name}.env"), before, &process.env));
        }
        for (field, before, after) in envs {
            let before = before.cloned().unwrap_or_default();
            for name in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
                let (old, new) = (before.get(name), after.get(name));
                if old != new {
                    let (old, new) = (old.map(|_| "(old)"), new.map(|_| "(new)"));
                    self.changed(&format!("{field}.{name}"), old, new);
                }
            }
        }
        let told = |release: &Release| {
            let Release {
                meta,
                artifacts,
                processes,
                ..
            } = release.without_env();
            serde_json::json!({ "artifacts": artifacts, "meta": meta, "processes": processes })
        };
        self.changed(&what, told(current), told(new));
    }
}

/// What makes artifacts unique.
fn uri_key(artifact: &Artifact) -> Result<Key> {
    let mut hash = Sha256::new();
    hash.update(&artifact.kind);
    hash.update([0]);
    hash.update(&artifact.uri);
    if !artifact.app.is_empty() {
        hash.update([0]);
        hash.update(&artifact.app);
    }
    let hash = hex::encode(hash.finalize());
    key(format_args!("state/artifact-uris/{hash}"))
}

pub(super) fn artifact_key(id: &str) -> Result<Key> {
    key(format_args!("state/artifacts/{id}"))
        .map_err(|_| Error::missing(format_args!("artifact {id}")))
}

pub(super) fn last_number_key(app: &str) -> Result<Key> {
    key(format_args!("index/last-release/{app}"))
}

pub(super) fn release_key(app: &str, release: &str) -> Result<Key> {
    key(format_args!("state/releases/{app}/{release}"))
        .map_err(|_| Error::missing(format_args!("release {release}")))
}

pub(super) fn index_key(release: &str) -> Result<Key> {
    key(format_args!("index/releases/{release}"))
}
