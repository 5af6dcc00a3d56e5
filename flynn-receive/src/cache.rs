//! The build cache of an app: a directory, stored as a blob. Errors are only logged: a build without its cache is just slower.

use std::{fs, path::Path};

use tracing::debug;

use crate::{
    Error, Result,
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
    match try_fetch(blobs, name, dir, scratch).await {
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

async fn try_fetch(
    blobs: &dyn BlobStore,
    name: &BlobName,
    dir: &Path,
    scratch: &Path,
) -> Result<Digest> {
    let blob = blobs.get(name).await?;
    let digest = blob.info.sha256;
    let file = scratch.join("cache-in.tgz");
    download(blob, &file).await?;
    let dir = dir.to_owned();
    blocking(move || {
        let archive = fs::File::open(&file).map_err(Error::storage("read the cache"))?;
        unpack(archive, &dir, Limits::default())?;
        let _ = fs::remove_file(&file);
        Ok(())
    })
    .await?;
    Ok(digest)
}

/// Stores `dir` as the cache `name`, unless its digest is still `was`.
pub(crate) async fn keep(
    blobs: &dyn BlobStore,
    name: &BlobName,
    dir: &Path,
    scratch: &Path,
    was: Option<Digest>,
) {
    if let Err(error) = try_keep(blobs, name, dir, scratch, was).await {
        debug!(%error, "the cache is not kept");
    }
}

async fn try_keep(
    blobs: &dyn BlobStore,
    name: &BlobName,
    dir: &Path,
    scratch: &Path,
    was: Option<Digest>,
) -> Result<()> {
    let file = scratch.join("cache-out.tgz");
    let packed = {
        let (dir, file) = (dir.to_owned(), file.clone());
        blocking(move || pack(&dir, &file, &Ignore::default(), MAX_CACHE_BYTES)).await?
    };
    if was == Some(packed.sha256) {
        return Ok(());
    }
    upload(blobs, name, &file, packed).await
}
