//! Directories as archives: the slug of an app, its source, its cache.
//!
//! Packing is deterministic: the same files give the same bytes, so that an unchanged cache is not sent again. Only sources
//! and slugs have the time of their build. Unpacking trusts nothing: names stay inside, sizes and counts have bounds.

mod gzip;
mod ignore;

use std::{
    ffi::OsString,
    fs,
    io::{self, BufWriter, Read, Write},
    os::unix::fs::PermissionsExt,
    path::Path,
    rc::Rc,
};

use flynn_host::image::{self, UnpackLimits, unpack_source};
use futures::StreamExt as _;
use tar::{EntryType, Header};
use tokio::io::AsyncWriteExt as _;

use crate::{
    Error, Result,
    blob::{self, Blob, BlobName, BlobStore, Digest, Hasher, PutOptions, body_of_file},
    git::PRIVATE,
};

pub use ignore::Ignore;

/// Bounds of an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The most bytes of all files together.
    pub bytes: u64,
    /// The most files and directories.
    pub entries: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            bytes: MAX_UNPACKED_BYTES,
            entries: MAX_ENTRIES,
        }
    }
}

/// The size and digest of an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packed {
    /// The size of the archive.
    pub size: u64,
    /// Its SHA-256.
    pub sha256: Digest,
}

/// Packs the directory `dir` into the gzipped archive `to`. It blocks.
///
/// `.git` and the paths in `ignore` are left out, but never `.profile.d/*.sh` or the platform's files in `.flynn`.
/// All entries get the owner 0 and the year 1980.
///
/// # Errors
///
/// [`Error::TooLarge`] when the archive would be larger than `limit`; [`Error::Storage`].
pub fn pack(dir: &Path, to: &Path, ignore: &Ignore, limit: u64) -> Result<Packed> {
    pack_dated(dir, to, ignore, limit, MTIME)
}

/// As [`pack`], with `mtime` seconds since the Unix epoch as the time of all entries.
pub(crate) fn pack_dated(
    dir: &Path,
    to: &Path,
    ignore: &Ignore,
    limit: u64,
    mtime: u64,
) -> Result<Packed> {
    let operation = || Error::storage(format!("pack {}", dir.display()));
    let file = fs::File::create(to).map_err(operation())?;
    let counted = Counted {
        inner: BufWriter::new(file),
        hasher: Hasher::default(),
        size: 0,
        limit,
    };
    let mut archive = tar::Builder::new(gzip::Encoder::new(counted));
    let packed = add_tree(&mut archive, dir, ignore, mtime)
        .and_then(|()| archive.into_inner()?.finish())
        .and_then(|mut counted| {
            counted.inner.flush()?;
            Ok(counted)
        });
    match packed {
        Ok(counted) => Ok(Packed {
            size: counted.size,
            sha256: counted.hasher.finish(),
        }),
        Err(error) if error.get_ref().is_some_and(|e| e.is::<OverLimit>()) => {
            Err(Error::TooLarge {
                what: "the archive".to_owned(),
                limit,
            })
        }
        Err(error) => Err(operation()(error)),
    }
}

/// The time of the first entry of a gzipped archive, or [`MTIME`] if there is none. It blocks.
///
/// Call it only after [`unpack`] has taken the archive: it reads a name of any length into memory.
pub(crate) fn mtime_of(file: fs::File) -> u64 {
    let mut archive = tar::Archive::new(flate2::read::MultiGzDecoder::new(file));
    let first = archive.entries().ok().and_then(|mut all| all.next()?.ok());
    let mtime = first.and_then(|entry| entry.header().mtime().ok());
    mtime.unwrap_or(MTIME)
}

/// Adds all entries below `root`, depth first and by name. It does not recurse: a pushed tree can be deep enough to overflow the stack.
fn add_tree<W: Write>(
    archive: &mut tar::Builder<W>,
    root: &Path,
    ignore: &Ignore,
    mtime: u64,
) -> io::Result<()> {
    let mut pending = children(root, Path::new(""))?;
    while let Some(Child { dir, name, kind }) = pending.pop() {
        let path = dir.join(name);
        if ignore.leaves_out(&path, kind.is_dir()) {
            continue;
        }
        let mut header = Header::new_gnu();
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(mtime);
        if kind.is_dir() {
            header.set_entry_type(EntryType::Directory);
            header.set_mode(0o755);
            header.set_size(0);
            archive.append_data(&mut header, &path, io::empty())?;
            pending.extend(children(root, &path)?);
        } else if kind.is_symlink() {
            header.set_entry_type(EntryType::Symlink);
            header.set_mode(0o777);
            header.set_size(0);
            archive.append_link(&mut header, &path, fs::read_link(root.join(&path))?)?;
        } else if kind.is_file() {
            let file = fs::File::open(root.join(&path))?;
            let metadata = file.metadata()?;
            let is_executable = metadata.permissions().mode() & 0o111 != 0;
            header.set_entry_type(EntryType::Regular);
            header.set_mode(if is_executable { 0o755 } else { 0o644 });
            header.set_size(metadata.len());
            archive.append_data(&mut header, &path, file.take(metadata.len()))?;
        }
        // Sockets, pipes and devices are no part of an app.
    }
    Ok(())
}

/// An entry that waits to be packed.
struct Child {
    /// Siblings share this path, which may be long.
    dir: Rc<Path>,
    name: OsString,
    kind: fs::FileType,
}

/// The entries of the directory `dir` below `root`, the first name last.
fn children(root: &Path, dir: &Path) -> io::Result<Vec<Child>> {
    let shared: Rc<Path> = Rc::from(dir);
    let mut children = Vec::new();
    for entry in fs::read_dir(root.join(dir))? {
        let entry = entry?;
        children.push(Child {
            dir: Rc::clone(&shared),
            name: entry.file_name(),
            kind: entry.file_type()?,
        });
    }
    children.sort_by(|a, b| b.name.cmp(&a.name));
    Ok(children)
}

/// Unpacks the archive `from`, gzipped or not, into the directory `dir`, which should be empty. It blocks.
///
/// Only files, directories and links are made; nothing is written outside `dir`.
///
/// # Errors
///
/// [`Error::Invalid`] when `from` is not an archive, has too many entries, or one of its names leaves `dir`;
/// [`Error::TooLarge`] when it has too many bytes; [`Error::Storage`].
pub fn unpack(from: impl Read, dir: &Path, limits: Limits) -> Result<()> {
    fs::create_dir_all(dir).map_err(Error::storage(format!("create {}", dir.display())))?;
    let limits = UnpackLimits {
        entries: limits.entries,
        bytes: limits.bytes,
        depth: MAX_DEPTH,
    };
    unpack_source(from, dir, limits).map_err(|error| {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(&image::OverLimit::Bytes(limit)) => Error::TooLarge {
                what: "the unpacked archive".to_owned(),
                limit,
            },
            _ if error.raw_os_error().is_some() || error.kind() == io::ErrorKind::StorageFull => {
                Error::storage("unpack an archive")(error)
            }
            _ => Error::invalid("archive", error.to_string()),
        }
    })
}

/// Stores the archive `file` as the blob `name`.
pub(crate) async fn upload(
    blobs: &dyn BlobStore,
    name: &BlobName,
    file: &Path,
    packed: Packed,
) -> Result<()> {
    /// A client of several servers goes on with the next one when a disk is full.
    const SERVERS: usize = 3;
    let mut tries = 1;
    loop {
        let options = PutOptions::new()
            .with_sha256(packed.sha256)
            .with_size(packed.size);
        match blobs.put(name, body_of_file(file).await?, options).await {
            Err(blob::Error::Storage { .. }) if tries < SERVERS => tries += 1,
            stored => return Ok(stored.map(drop)?),
        }
    }
}

/// Writes a blob into the file `to`.
pub(crate) async fn download(mut blob: Blob, to: &Path) -> Result<()> {
    let failed = || Error::storage(format!("write {}", to.display()));
    let mut file = tokio::fs::File::create(to).await.map_err(failed())?;
    while let Some(chunk) = blob.body.next().await {
        file.write_all(&chunk?).await.map_err(failed())?;
    }
    file.flush().await.map_err(failed())
}

/// Runs blocking work, such as [`pack`] or [`unpack`], on a thread of its own.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|e| Error::upstream("work on files broke off", e))?
}

/// Makes a temporary directory that no other user may enter.
pub(crate) fn temporary_dir(purpose: &str) -> Result<tempfile::TempDir> {
    tempfile::Builder::new()
        .prefix(&format!("flynn-{purpose}-"))
        .permissions(fs::Permissions::from_mode(PRIVATE))
        .tempdir()
        .map_err(Error::storage("make a temporary directory"))
}

/// The digest of a gzipped file's content.
pub(crate) fn unzipped_digest(file: fs::File) -> io::Result<Digest> {
    let mut counted = Counted {
        inner: io::sink(),
        hasher: Hasher::default(),
        size: 0,
        limit: u64::MAX,
    };
    io::copy(&mut flate2::read::MultiGzDecoder::new(file), &mut counted)?;
    Ok(counted.hasher.finish())
}

struct Counted<W> {
    inner: W,
    hasher: Hasher,
    size: u64,
    limit: u64,
}

impl<W: Write> Write for Counted<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        self.size += written as u64;
        if self.size > self.limit {
            return Err(io::Error::other(OverLimit));
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the archive is over its limit")]
struct OverLimit;

/// The most parts of a name in an archive. The time to unpack an entry grows with the cube of that number.
const MAX_DEPTH: usize = 100;

/// The first moment of 1980 in UTC: earlier times cannot be stored in ZIP files, which some package tools make.
pub(crate) const MTIME: u64 = 315_532_800;

/// The most bytes that are unpacked: 2 GiB.
pub const MAX_UNPACKED_BYTES: u64 = 2 << 30;

/// The most entries that are unpacked.
pub const MAX_ENTRIES: u64 = 300_000;

/// The largest slug: 1 GiB.
pub const MAX_SLUG_BYTES: u64 = 1 << 30;

/// The largest cache that is kept between builds: 512 MiB.
pub const MAX_CACHE_BYTES: u64 = 512 << 20;

#[cfg(test)]
mod tests {
    use axum::Router;
    use flynn_discovery::http::{Failure, Keys, Secret, serve};
    use http::StatusCode;
    use tokio::net::TcpListener;

    use super::*;
    use crate::blob::{BlobServer, FsBlobStore, HttpBlobStore};

    #[tokio::test]
    async fn an_upload_goes_to_the_next_server_when_a_disk_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let store = FsBlobStore::open(dir.path().join("blobs")).await.unwrap();
        let full = async |_: bytes::Bytes| {
            Failure::new(StatusCode::INSUFFICIENT_STORAGE, "storage_full", "full")
        };
        let roomy = BlobServer::new(
            std::sync::Arc::new(store.clone()),
            Keys::new(vec![Secret::new("key")]),
        );
        let mut urls = Vec::new();
        for routes in [Router::new().fallback(full), roomy.router()] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            urls.push(listener.local_addr().unwrap().to_string());
            tokio::spawn(serve(listener, routes, std::future::pending()));
        }
        let (name, file) = (BlobName::parse("a").unwrap(), dir.path().join("a"));
        fs::write(&file, "slug").unwrap();
        let packed = Packed {
            size: 4,
            sha256: Digest::of(b"slug"),
        };
        let blobs = HttpBlobStore::new(urls)
            .unwrap()
            .with_credentials(Secret::new("key"), "host");
        upload(&blobs, &name, &file, packed).await.unwrap();
        store.head(&name).await.unwrap();
    }
}
