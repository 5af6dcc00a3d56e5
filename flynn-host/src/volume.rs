//! Directories that outlive jobs.

pub(crate) mod archive;

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use flynn_sched::spec::Volume;
use parking_lot::Mutex;

use crate::{Error, Result, error::blocking, tree};

/// Volumes as directories `<owner>/<name>`.
#[derive(Debug, Clone)]
pub(crate) struct Volumes {
    dir: PathBuf,
    /// Held while an owner's directory is made and still empty, and while it is removed.
    owners: Arc<Mutex<()>>,
}

impl Volumes {
    /// Volumes below `dir`.
    pub(crate) fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            owners: Arc::default(),
        }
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

    /// The directory of a volume, made if it is not there yet.
    pub(crate) async fn open(&self, volume: &Volume) -> Result<PathBuf> {
        if let Some(path) = self.find(volume).await? {
            return Ok(path);
        }
        let path = self.path(volume)?;
        let owners = Arc::clone(&self.owners);
        blocking(move || {
            let _owners = owners.lock();
            create_owner(&path)?;
            create(&path, 0o700)?;
            Ok(path)
        })
        .await
    }

    /// Deletes a volume and what it holds. Deleting an absent one succeeds.
    pub(crate) async fn remove(&self, volume: &Volume) -> Result<()> {
        let path = self.path(volume)?;
        let owners = Arc::clone(&self.owners);
        blocking(move || {
            let removed = remove_at_once(&path);
            let _owners = owners.lock();
            // The owner's directory goes with its last volume.
            let _ = path.parent().map(fs::remove_dir);
            removed.map_err(|e| Error::file("remove", path, e))
        })
        .await
    }

    /// The directory of a volume, if it is there.
    pub(crate) async fn find(&self, volume: &Volume) -> Result<Option<PathBuf>> {
        let path = self.path(volume)?;
        let is_there = path.try_exists();
        let is_there = is_there.map_err(|e| Error::file("find", &path, e))?;
        Ok(is_there.then_some(path))
    }

    /// Turns the volume `from` into `to`, at once and durably. Fails if `to` has content.
    pub(crate) async fn rename(&self, from: &Volume, to: &Volume) -> Result<()> {
        let (from, to) = (self.path(from)?, self.path(to)?);
        let owners = Arc::clone(&self.owners);
        blocking(move || {
            let _owners = owners.lock();
            create_owner(&to)?;
            let renamed = fs::rename(&from, &to).and_then(|()| sync_parent(&to));
            let _ = from.parent().map(fs::remove_dir);
            renamed.map_err(|e| Error::file("write", to, e))
        })
        .await
    }
}

/// Renames a volume before it is emptied, so that no job starts on the half that an interruption leaves.
fn remove_at_once(volume: &Path) -> io::Result<()> {
    // No volume's name begins with a dot.
    let name = volume.file_name().unwrap_or_default();
    let hidden = volume.with_file_name(format!(".{}", name.display()));
    tree::remove(&hidden)?;
    // A full disk may refuse the new name. The volume is then emptied in place.
    if !volume.is_symlink() && fs::rename(volume, &hidden).is_ok() {
        sync_parent(&hidden)?;
        return tree::remove(&hidden);
    }
    tree::remove(volume)
}

/// The user of a job may have to get through this directory to its volume.
fn create_owner(volume: &Path) -> Result<()> {
    create(volume.parent().unwrap_or(volume), 0o711)
}

fn create(dir: &Path, mode: u32) -> Result<()> {
    let made = DirBuilder::new().recursive(true).mode(mode).create(dir);
    made.and_then(|()| sync_parent(dir))
        .map_err(|e| Error::file("create", dir, e))
}

/// After a power cut, a volume that was not synced would count as lost.
fn sync_parent(dir: &Path) -> io::Result<()> {
    File::open(dir.parent().unwrap_or(dir))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::{fd::AsRawFd as _, unix::fs::MetadataExt as _};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_volume_is_reachable_although_another_of_its_owner_was_removed_meanwhile() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = Volumes::new(dir.path());
        for owner in (0..100).map(|it| format!("app{it}")) {
            let (new, old) = (volume(&owner, "new"), volume(&owner, "old"));
            let removals = async {
                loop {
                    volumes.remove(&old).await.unwrap();
                }
            };
            tokio::select! {
                opened = volumes.open(&new) => drop(opened.unwrap()),
                () = removals => {}
            }
            let mode = fs::metadata(dir.path().join(owner)).unwrap().mode();
            assert_eq!(mode & 0o777, 0o711);
        }
    }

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
        let volumes = Volumes::new(dir.path().join("volumes"));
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
    async fn a_volume_loses_its_name_before_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let (volumes, data) = (Volumes::new(dir.path()), volume("app", "data"));
        let held = File::open(volumes.open(&data).await.unwrap()).unwrap();
        // An interrupted removal has left this.
        fs::create_dir_all(dir.path().join("app/.data/half")).unwrap();
        volumes.remove(&data).await.unwrap();
        let last = fs::read_link(format!("/proc/self/fd/{}", held.as_raw_fd())).unwrap();
        assert!(last.ends_with(".data (deleted)"), "{}", last.display());
        assert!(!dir.path().join("app").exists());
    }

    #[tokio::test]
    async fn names_that_lead_elsewhere_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = Volumes::new(dir.path());
        for (owner, name) in [("..", "x"), ("a", "../x"), ("a", ""), ("a/b", "x")] {
            let error = volumes.open(&volume(owner, name)).await.unwrap_err();
            assert!(matches!(error, Error::Invalid { .. }), "{owner}/{name}");
        }
    }
}
