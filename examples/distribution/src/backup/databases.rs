//! The cell's own databases in a backup of the platform: the blobs from which their servers begin anew.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Seek as _, Write},
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::{Result, ensure};
use flynn_controller::model::{App, Provider, Release, Resource};
use flynn_discovery::{
    Backend, Registry, Secret,
    backend::{Prefix, list_all},
};
use flynn_host::{
    blob::{BlobStore, HttpBlobStore},
    operator::Operator,
};
use rustix::{
    fs::{MemfdFlags, memfd_create},
    stdio::dup2_stderr,
};
use tokio::time::{Instant, sleep};

use super::{PROVIDERS, RESOURCES, Store, Writer, add_blob, values};
use crate::components::datastores::{Cluster, Kind, MONGOD, SECRET};

/// The databases of apps that the cell's own servers have.
pub(super) fn all(store: &Store) -> Vec<(Kind, Resource)> {
    let providers: Vec<Provider> = values(store, PROVIDERS);
    let with_kind = |resource: Resource| Some((Kind::of(&resource, &providers)?, resource));
    let resources: Vec<Resource> = values(store, RESOURCES);
    resources.into_iter().filter_map(with_kind).collect()
}

/// Backs these databases up as they are now, and copies the blobs that hold them into the file.
///
/// One database must not keep the platform from its backup. If it fails, what its servers have stored before is taken, and a sentence is added to `problems`.
pub(super) async fn add<W: Write + Send>(
    file: &mut Writer<W>,
    databases: &[(Kind, Resource)],
    operator: &Operator,
    blobs: &HttpBlobStore,
    apps: &[App],
    releases: &[Release],
    problems: &mut Vec<String>,
) -> Result<()> {
    let store: Arc<dyn BlobStore> = Arc::new(blobs.clone());
    let mut done = BTreeSet::new();
    for (kind, resource) in databases {
        let app = apps
            .iter()
            .find(|app| app.is_system() && app.name == kind.name());
        let current = app.and_then(|app| app.release.as_ref());
        let release = releases.iter().find(|it| Some(&it.id) == current);
        let Some(secret) = release.and_then(|release| release.env.get(SECRET)) else {
            let (name, app) = (&resource.name, kind.name());
            problems.push(format!("it lacks {name} (the app {app} has no {SECRET})"));
            continue;
        };
        let cluster = Cluster::of(
            *kind,
            &resource.external_id,
            &Secret::new(&**secret),
            &store,
        )?;
        if done.insert(cluster.service.clone()) {
            let saved = async {
                let primary = cluster.primary(operator.backend()).await?;
                let dir = crate::tempdir_on_disk()?;
                let mongod = release.and_then(|release| release.env.get(MONGOD));
                let backups = cluster.backups(dir.path(), mongod.map(Path::new))?;
                let log = HeldLog::begin()?;
                let saved = backups.back_up_now(&primary).await?;
                log.discard();
                anyhow::Ok(saved)
            };
            let names = match saved.await {
                Ok(saved) => saved,
                Err(error) => {
                    let older = cluster.archive.newest_blobs().await.unwrap_or_default();
                    let has = if older.is_empty() {
                        "nothing"
                    } else {
                        "only an older copy"
                    };
                    let sharing = databases.iter().filter(|(kind, it)| {
                        Cluster::service_of(*kind, &it.external_id)
                            .is_ok_and(|it| it == cluster.service)
                    });
                    let sharing: Vec<_> = sharing.map(|(_, it)| &*it.name).collect();
                    problems.push(format!(
                        "it has {has} of {} ({error:#})",
                        sharing.join(", ")
                    ));
                    older
                }
            };
            // Now: the next cluster's backup may take longer than this one is kept.
            for name in names {
                if !add_blob(file, blobs, &name, problems).await? {
                    problems.push(format!("a database needs {name}"));
                }
            }
        }
    }
    if !databases.is_empty() {
        let unknown = |error| {
            vec![format!(
                "a database may have had a new password meanwhile ({error:#})"
            )]
        };
        problems.extend(
            rotated(databases, &**operator.backend())
                .await
                .unwrap_or_else(unknown),
        );
    }
    Ok(())
}

/// A sentence for each database whose password has changed since its record was read. Its apps would be restored with the old one.
async fn rotated(databases: &[(Kind, Resource)], store: &dyn Backend) -> Result<Vec<String>> {
    let records = list_all(store, &Prefix::parse(RESOURCES)?).await?;
    let now = records
        .iter()
        .flat_map(|it| serde_json::from_slice(&it.value));
    let is_rotated = |now: &Resource| {
        let mut before = databases.iter().map(|(_, it)| it);
        let rotations = |it: &Resource| (it.rotations, it.begun_rotation);
        before.any(|it| it.id == now.id && rotations(it) != rotations(now))
    };
    let told = |it: Resource| {
        format!(
            "the password of {} was changed meanwhile: make another backup",
            it.name
        )
    };
    Ok(now.filter(is_rotated).map(told).collect())
}

/// Holds back what this process and the trial servers that it starts write to standard error. Dropping it shows all that.
struct HeldLog {
    stderr: OwnedFd,
    held: Option<File>,
}

impl HeldLog {
    fn begin() -> io::Result<Self> {
        let stderr = io::stderr().as_fd().try_clone_to_owned()?;
        // In memory: the log may have to say that the disk is full.
        let held = File::from(memfd_create("log", MemfdFlags::CLOEXEC)?);
        dup2_stderr(&held)?;
        let held = Some(held);
        Ok(Self { stderr, held })
    }

    fn discard(mut self) {
        self.held = None;
    }
}

impl Drop for HeldLog {
    fn drop(&mut self) {
        // There is nowhere to report a failure of these.
        let _ = dup2_stderr(&self.stderr);
        if let Some(held) = &mut self.held {
            let _ = held
                .rewind()
                .and_then(|()| io::copy(held, &mut io::stderr()));
        }
    }
}

/// Waits until each database in use has a primary. The jobs of its servers are up before they have loaded the backup.
///
/// A database that was down at the backup is awaited, too: new servers load its last copy.
pub(super) async fn all_answer(
    databases: &[(Kind, Resource)],
    store: &Arc<dyn Backend>,
    limit: Duration,
) -> Result<()> {
    let (registry, deadline) = (Registry::new(Arc::clone(store)), Instant::now() + limit);
    let mut missing = Vec::new();
    for (kind, resource) in databases {
        let service = Cluster::service_of(*kind, &resource.external_id)?;
        while resource.removed_at.is_none() && registry.leader(&service).await?.is_none() {
            if Instant::now() >= deadline {
                missing.push(format!(
                    "{} has no primary (`flynn -a {} log` says why)",
                    resource.name,
                    kind.name()
                ));
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
    ensure!(
        missing.is_empty(),
        "after {limit:?}, {}; a large database may still be loading",
        missing.join(", ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use flynn_discovery::{Instance, RegisterOptions, ServiceName, backend::MemoryBackend};

    use super::*;

    #[tokio::test]
    async fn a_restore_waits_until_each_database_has_a_primary() {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let resource = Resource {
            name: "shop-postgres".to_owned(),
            ..Resource::default()
        };
        let other = Resource {
            name: "blog-postgres".to_owned(),
            ..Resource::default()
        };
        let databases = [(Kind::Postgres, resource), (Kind::Postgres, other)];
        let waited = all_answer(&databases, &store, Duration::ZERO).await;
        let error = waited.unwrap_err().to_string();
        assert!(error.contains("shop-postgres has no primary"), "{error}");
        assert!(error.contains("blog-postgres has no primary"), "{error}");

        let registry = Registry::new(Arc::clone(&store));
        let service = ServiceName::parse("postgres").unwrap();
        let primary = Instance::new("one", "10.0.0.1:1114", "tcp").unwrap();
        let registered = registry.register(&service, primary, RegisterOptions::default());
        let _registration = registered.await.unwrap();
        all_answer(&databases, &store, Duration::ZERO)
            .await
            .unwrap();
    }
}
