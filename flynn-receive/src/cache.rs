//! The build cache of an app: a directory, stored as a blob. Errors do not fail a build: without its cache it is just slower.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use flynn_controller::model::Time;
use tracing::debug;

use crate::{
    Console, Error, Result,
    blob::{self, BlobName, BlobStore, Digest},
    slug::{Ignore, Limits, MAX_CACHE_BYTES, blocking, download, pack, unpack, upload},
};

/// The name of an app's cache.
pub(crate) fn name_of(app_id: &str) -> Result<BlobName> {
    Ok(BlobName::parse(format!("caches/{app_id}.tgz"))?)
}

/// Must the app's builds use nothing that earlier ones have left? Whoever could push may have put programs there.
pub(crate) fn is_off(app_env: &BTreeMap<String, String>) -> bool {
    app_env.get("BUILD_CACHE").is_some_and(|it| it == "off")
}

/// What a build says then.
pub(crate) const IS_OFF: &str = "-----> The cache is not used: BUILD_CACHE is off";

/// Unpacks the cache `name` into `dir`, and returns its digest. Its files look older than the source.
pub(crate) async fn fetch(
    blobs: &dyn BlobStore,
    name: &BlobName,
    dir: &Path,
    scratch: &Path,
) -> Option<Digest> {
    let fetched = async {
        let blob = blobs.get(name).await?;
        let digest = blob.info.sha256;
        let (dir, file) = (dir.to_owned(), scratch.join("cache-in.tgz"));
        download(blob, &file).await?;
        blocking(move || {
            let archive = fs::File::open(&file).map_err(Error::storage("read the cache"))?;
            unpack(archive, &dir, Limits::default())?;
            let now = UNIX_EPOCH + Duration::from_millis(Time::now().as_millis());
            set_times(&dir, now - AGE).map_err(Error::storage("set the times of the cache"))?;
            let _ = fs::remove_file(&file);
            Ok(digest)
        })
        .await
    };
    match fetched.await {
        Ok(digest) => Some(digest),
        Err(error) => {
            if !matches!(error, Error::Blob(blob::Error::NotFound { .. })) {
                debug!(%error, "building without a cache");
            }
            // Half a cache is worse than none.
            let _ = tokio::fs::remove_dir_all(dir).await;
            None
        }
    }
}

/// Stores `dir` as the cache `name`, unless its digest is still `was`.
///
/// # Errors
///
/// Only if the cache [`is_off`]: the stored one is not trusted then, and the next build would use it.
pub(crate) async fn keep(
    blobs: &dyn BlobStore,
    name: &BlobName,
    dir: &Path,
    scratch: &Path,
    was: Option<Digest>,
    app_env: &BTreeMap<String, String>,
    console: &Console,
) -> Result<()> {
    if let Err(error) = store(blobs, name, dir, scratch, was, MAX_CACHE_BYTES).await {
        if is_off(app_env) && !matches!(error, Error::TooLarge { .. }) {
            return Err(error);
        }
        let why =
            format!("       The next build may be slower, because the cache is not kept: {error}");
        console.line(why).await;
    }
    Ok(())
}

/// Empties a cache that has outgrown `limit`. Most tools only add to theirs, so the stored one would outgrow it in each build.
async fn store(
    blobs: &dyn BlobStore,
    name: &BlobName,
    dir: &Path,
    scratch: &Path,
    was: Option<Digest>,
    limit: u64,
) -> Result<()> {
    let put = |dir: PathBuf| async move {
        let file = scratch.join("cache-out.tgz");
        let to = file.clone();
        let packed = blocking(move || pack(&dir, &to, &Ignore::default(), limit)).await?;
        if was == Some(packed.sha256) {
            return Ok(());
        }
        upload(blobs, name, &file, packed).await
    };
    let stored = put(dir.to_owned()).await;
    if matches!(stored, Err(Error::TooLarge { .. })) {
        let empty = tempfile::tempdir_in(scratch).map_err(Error::storage("empty the cache"))?;
        put(empty.path().to_owned()).await?;
    }
    stored
}

/// Sets the time of the files and directories below `dir`, and follows no link. [`unpack`] has bounded the depth.
fn set_times(dir: &Path, time: SystemTime) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (path, kind) = (entry.path(), entry.file_type()?);
        if kind.is_dir() {
            set_times(&path, time)?;
        }
        if kind.is_dir() || kind.is_file() {
            fs::File::open(&path)?.set_modified(time)?;
        }
    }
    Ok(())
}

/// How old an unpacked cache looks. It must be older than the source, or `make` keeps the objects of an earlier push.
/// It must not be much older: Go deletes cached files after five days.
const AGE: Duration = Duration::from_secs(12 * 3600);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blob::FsBlobStore;

    #[tokio::test]
    async fn a_cache_looks_older_than_the_source_and_its_links_are_not_followed() {
        let scratch = tempfile::tempdir().unwrap();
        let scratch = scratch.path();
        let blobs = FsBlobStore::open(scratch.join("blobs")).await.unwrap();
        let [from, to, source] = ["from", "to", "main.c"].map(|name| scratch.join(name));
        fs::create_dir_all(from.join("objects")).unwrap();
        fs::write(from.join("objects/main.o"), "old").unwrap();
        fs::write(&source, "new").unwrap();
        std::os::unix::fs::symlink(&source, from.join("link")).unwrap();
        let time_of = |path: &Path| fs::metadata(path).unwrap().modified().unwrap();
        let pushed = time_of(&source);

        let name = name_of("app").unwrap();
        let (console, _written) = Console::new();
        keep(
            &blobs,
            &name,
            &from,
            scratch,
            None,
            &BTreeMap::new(),
            &console,
        )
        .await
        .unwrap();
        fetch(&blobs, &name, &to, scratch).await.unwrap();
        for path in ["objects", "objects/main.o"] {
            assert!(time_of(&to.join(path)) < pushed, "{path}");
        }
        assert_eq!(time_of(&source), pushed);
    }

    #[tokio::test]
    async fn only_a_cache_that_is_off_must_be_replaced() {
        let [scratch, dir, store] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let blobs = FsBlobStore::open(store.path()).await.unwrap();
        drop(store);
        let (name, (console, _written)) = (name_of("app").unwrap(), Console::new());
        for value in ["on", "off"] {
            let env = [("BUILD_CACHE".to_owned(), value.to_owned())].into();
            let kept = keep(
                &blobs,
                &name,
                dir.path(),
                scratch.path(),
                None,
                &env,
                &console,
            );
            assert_eq!(kept.await.is_err(), value == "off");
        }
    }

    #[tokio::test]
    async fn a_cache_that_has_grown_too_large_begins_anew() {
        let scratch = tempfile::tempdir().unwrap();
        let scratch = scratch.path();
        let blobs = FsBlobStore::open(scratch.join("blobs")).await.unwrap();
        let [from, to] = ["from", "to"].map(|name| scratch.join(name));
        let name = name_of("app").unwrap();
        fs::create_dir(&from).unwrap();
        for (file, content, fits) in [("old", "", true), ("new", include_str!("cache.rs"), false)] {
            fs::write(from.join(file), content).unwrap();
            let stored = store(&blobs, &name, &from, scratch, None, 500).await;
            assert_eq!(stored.is_ok(), fits, "{file}");
        }
        fetch(&blobs, &name, &to, scratch).await.unwrap();
        assert_eq!(fs::read_dir(to).unwrap().count(), 0);
    }
}
