//! The build cache of an app: a directory, stored as a blob. Errors do not fail a build: without its cache it is just slower.

use std::{fs, path::Path};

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

/// Unpacks the cache `name` into `dir`, and returns its digest.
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
pub(crate) async fn keep(
    blobs: &dyn BlobStore,
    name: &BlobName,
    dir: &Path,
    scratch: &Path,
    was: Option<Digest>,
    console: &Console,
) {
    let file = scratch.join("cache-out.tgz");
    let (dir, to) = (dir.to_owned(), file.clone());
    let kept = match blocking(move || pack(&dir, &to, &Ignore::default(), MAX_CACHE_BYTES)).await {
        Ok(packed) if was == Some(packed.sha256) => return,
        Ok(packed) => upload(blobs, name, &file, packed).await,
        Err(error) => Err(error),
    };
    if let Err(error) = kept {
        let why =
            format!("       The next build may be slower, because the cache is not kept: {error}");
        console.line(why).await;
    }
}
