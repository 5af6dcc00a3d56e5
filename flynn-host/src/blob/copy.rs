//! Copying blobs between stores.

use std::collections::BTreeMap;

use futures::StreamExt;
use tracing::warn;

use super::{
    BlobInfo, BlobName, BlobStore, DeleteOptions, Error, ListOptions, PutOptions, Result, Version,
};

/// Copies the blobs and tombstones that are newer in `from`, and returns their number. Damaged blobs are skipped.
///
/// # Errors
///
/// The first error met; what was copied stays. After [`Error::Upstream`] or [`Error::Storage`], the others are still copied.
pub async fn copy_newer(from: &dyn BlobStore, to: &dyn BlobStore) -> Result<usize> {
    let known = &versions(to).await?;
    let mut newer = list_all(from, with_deleted()).await?;
    newer.retain(|blob| known.get(&blob.name).is_none_or(|it| *it < blob.version));
    // Tags first: the garbage collection deletes an image whose tag it does not see. Then tombstones, which take no time: a
    // deleted blob may ask for work that is done. The other blobs keep their order.
    newer.sort_by_key(|blob| (!blob.name.as_str().starts_with("tags/"), !blob.deleted));
    let mut copies = futures::stream::iter(newer)
        .map(|blob| catch_up(from, to, blob))
        .buffer_unordered(CONCURRENCY);
    let (mut copied, mut failed) = (0, None);
    while let Some(done) = copies.next().await {
        match done {
            // A server breaks off the body of a damaged blob in every pass. A full disk needs the tombstones that follow.
            Err(error @ (Error::Upstream { .. } | Error::Storage { .. })) => {
                failed = failed.or(Some(error));
            }
            done => copied += usize::from(done?),
        }
    }
    failed.map_or(Ok(copied), Err)
}

/// The versions of all blobs and tombstones of a store.
pub(super) async fn versions(store: &dyn BlobStore) -> Result<BTreeMap<BlobName, Version>> {
    let blobs = list_all(store, with_deleted()).await?.into_iter();
    Ok(blobs.map(|blob| (blob.name, blob.version)).collect())
}

/// All pages of a list. A damaged blob is in it if the store finds a sound copy: what it names must not pass for garbage.
///
/// # Errors
///
/// As [`BlobStore::list`].
pub async fn list_all(store: &dyn BlobStore, mut options: ListOptions) -> Result<Vec<BlobInfo>> {
    let mut blobs = Vec::new();
    loop {
        let page = store.list(options.clone()).await?;
        options.after = page.blobs.last().map(|blob| blob.name.clone());
        blobs.extend(page.blobs);
        for name in page.damaged {
            blobs.extend(store.head(&name).await.ok());
        }
        if !page.more {
            blobs.sort_by(|a, b| a.name.cmp(&b.name));
            // The next page may name a damaged blob again.
            blobs.dedup_by(|a, b| a.name == b.name);
            return Ok(blobs);
        }
    }
}

fn with_deleted() -> ListOptions {
    ListOptions {
        deleted: true,
        ..ListOptions::default()
    }
}

async fn catch_up(from: &dyn BlobStore, to: &dyn BlobStore, blob: BlobInfo) -> Result<bool> {
    if blob.deleted {
        let options = DeleteOptions::default().with_version(blob.version);
        to.delete(&blob.name, options).await?;
        return Ok(true);
    }
    match copy(from, to, &blob.name).await {
        Ok(_) => Ok(true),
        // Deleted between the list and now: the next pass sees to it.
        Err(Error::NotFound { .. }) => Ok(false),
        Err(error @ Error::Storage { .. }) => Err(error),
        Err(error) => match read(from, &blob.name).await {
            Err(damage @ Error::Corrupt { .. }) => {
                warn!(%damage, "not copied");
                Ok(false)
            }
            _ => Err(error),
        },
    }
}

/// Copies one blob as it is, with its version.
pub(super) async fn copy(
    from: &dyn BlobStore,
    to: &dyn BlobStore,
    name: &BlobName,
) -> Result<BlobInfo> {
    let blob = from.get(name).await?;
    let options = PutOptions::new()
        .with_sha256(blob.info.sha256)
        .with_size(blob.info.size)
        .with_version(blob.info.version);
    to.put(name, blob.body, options).await
}

/// Reads all of a blob, which shows whether it is sound.
pub(super) async fn read(store: &dyn BlobStore, name: &BlobName) -> Result<BlobInfo> {
    let mut blob = store.get(name).await?;
    while let Some(chunk) = blob.body.next().await {
        chunk?;
    }
    Ok(blob.info)
}

/// How many blobs are copied at a time.
const CONCURRENCY: usize = 4;
