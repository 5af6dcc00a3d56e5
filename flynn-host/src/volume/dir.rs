//! Volumes as plain directories.

use std::{
    fs::{self, DirBuilder, File},
    os::unix::fs::DirBuilderExt,
    path::PathBuf,
};

use async_trait::async_trait;
use flynn_sched::spec::Volume;

use super::VolumeProvider;
use crate::{Error, Result, error::blocking, tree};

/// Volumes as directories `<owner>/<name>`.
#[derive(Debug, Clone)]
pub struct DirVolumes {
    dir: PathBuf,
}

impl DirVolumes {
    /// Volumes below `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into() }
    }

    fn path(&self, volume: &Volume) -> Result<PathBuf> {
        for (what, name) in [("name", &volume.name), ("owner", &volume.owner)] {
            let fits = !name.is_empty()
                && name.len() <= 128
                && !name.starts_with('.')
                && name
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
            if !fits {
                return Err(Error::invalid(
                    format!("volume {what} {name:?}"),
                    "use 1 to 128 of letters, digits, '-', '_' and '.', not beginning with '.'",
                ));
            }
        }
        Ok(self.dir.join(&volume.owner).join(&volume.name))
    }
}

#[async_trait]
impl VolumeProvider for DirVolumes {
    async fn open(&self, volume: &Volume) -> Result<PathBuf> {
        if let Some(path) = self.find(volume).await? {
            return Ok(path);
        }
        let path = self.path(volume)?;
        blocking(move || {
            // The user of a job may have to get through to its volume.
            for (dir, mode) in [(path.parent().unwrap_or(&path), 0o711), (&path, 0o700)] {
                let made = DirBuilder::new().recursive(true).mode(mode).create(dir);
                // After a power cut, a volume that was not synced would count as lost.
                made.and_then(|()| File::open(dir.join(".."))?.sync_all())
                    .map_err(|e| Error::file("create", dir, e))?;
            }
            Ok(path)
        })
        .await
    }

    async fn remove(&self, volume: &Volume) -> Result<()> {
        let path = self.path(volume)?;
        blocking(move || {
            let removed = tree::remove(&path);
            // The owner's directory goes with its last volume.
            let _ = path.parent().map(fs::remove_dir);
            removed.map_err(|e| Error::file("remove", path, e))
        })
        .await
    }

    async fn find(&self, volume: &Volume) -> Result<Option<PathBuf>> {
        let path = self.path(volume)?;
        let is_there = path.try_exists();
        let is_there = is_there.map_err(|e| Error::file("find", &path, e))?;
        Ok(is_there.then_some(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(owner: &str, name: &str) -> Volume {
        Volume {
            name: name.to_owned(),
            owner: owner.to_owned(),
            ..Volume::default()
        }
    }

    #[tokio::test]
    async fn the_same_owner_and_name_are_the_same_directory() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = DirVolumes::new(dir.path().join("volumes"));
        let data = volumes.open(&volume("app", "data")).await.unwrap();
        fs::write(data.join("file"), "kept").unwrap();
        assert_eq!(volumes.open(&volume("app", "data")).await.unwrap(), data);
        assert_ne!(volumes.open(&volume("other", "data")).await.unwrap(), data);
        let found = volumes.find(&volume("app", "data")).await.unwrap();
        assert_eq!(found.as_ref(), Some(&data));
        volumes.remove(&volume("app", "data")).await.unwrap();
        volumes.remove(&volume("app", "data")).await.unwrap();
        assert_eq!(volumes.find(&volume("app", "data")).await.unwrap(), None);
        assert!(!data.parent().unwrap().exists());
    }

    #[tokio::test]
    async fn names_that_lead_elsewhere_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = DirVolumes::new(dir.path());
        for (owner, name) in [("..", "x"), ("a", "../x"), ("a", ""), ("a/b", "x")] {
            let error = volumes.open(&volume(owner, name)).await.unwrap_err();
            assert!(matches!(error, Error::Invalid { .. }), "{owner}/{name}");
        }
    }
}
