//! Blobs as files in one directory.
//!
//! A blob is one file: a header of [`HEADER_LEN`] bytes that says what follows, then the bytes. It is written
//! elsewhere, synced, and renamed into place, so that a reader sees the old blob or the new one and a crash leaves
//! nothing between. A deleted blob leaves its header for [`MEMORY_OF_DELETED`], so that a replica that was away does
//! not bring it back.

use std::{
    io::{self, SeekFrom},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use async_trait::async_trait;
use futures::StreamExt;
use tokio::{
    fs::{self, File},
    io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt},
    sync::{Mutex, MutexGuard},
};
use tracing::{debug, warn};

use super::{
    Blob, BlobInfo, BlobName, BlobStore, BlobStream, DeleteOptions, Digest, Error, Hasher,
    ListOptions, MAX_BLOB_BYTES, Page, PutOptions, Result, Version, chunks,
    copy::{self, copy_newer},
};
use crate::host::{check_ample_room, check_room};

/// Room on the disk is checked whenever so much of a blob has arrived. A smaller one may pass through the disk's reserve on its way to
/// a bucket: sending a database's log there frees the disk.
const UNCHECKED_BYTES: u64 = 32 << 20;

/// Blobs as files in one directory, checksummed, written whole or not at all.
///
/// Clones share the directory, and so may two processes, as when one replaces the other.
#[derive(Debug, Clone)]
pub struct FsBlobStore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    /// Finished blobs, one file each; `/` in a name is `%` in the file's.
    blobs: PathBuf,
    /// Blobs on their way in.
    incoming: PathBuf,
    /// The path of a file that is locked between the comparison of versions and the rename, against other processes. The
    /// mutex lets one task at a time wait for it.
    commit: Mutex<PathBuf>,
}

impl FsBlobStore {
    /// Opens the store in `dir`, making it if absent, and removes what a crash left half written.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] when the directory cannot be made or read.
    pub async fn open(dir: impl AsRef<Path>) -> Result<Self> {
        let dir = dir.as_ref();
        let inner = Inner {
            blobs: dir.join("blobs"),
            incoming: dir.join("incoming"),
            commit: Mutex::new(dir.join("lock")),
        };
        for path in [&inner.blobs, &inner.incoming] {
            // Jobs may get through to the directories of their host.
            let mut private = fs::DirBuilder::new();
            let made = private.recursive(true).mode(0o700).create(path);
            made.await
                .map_err(Error::storage(format!("create {}", path.display())))?;
        }
        remove_leftovers(&inner.incoming).await?;
        sync_dir(dir).await?;
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Reads all of `name` and compares it with its checksum.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`]; [`Error::Corrupt`] when a single bit is wrong.
    pub async fn verify(&self, name: &BlobName) -> Result<BlobInfo> {
        copy::read(self, name).await
    }

    /// Moves what is here into another store. Returns how many blobs were newer than what that one had.
    ///
    /// # Errors
    ///
    /// As [`copy_newer`]. Everything is still here then.
    pub async fn move_to(&self, other: &dyn BlobStore) -> Result<usize> {
        let held = copy::versions(self).await?;
        if held.is_empty() {
            return Ok(0);
        }
        let moved = copy_newer(self, other).await?;
        // Blobs that changed meanwhile stay until the next call.
        self.forget(|info| held.get(&info.name) == Some(&info.version))
            .await?;
        Ok(moved)
    }

    /// Removes the tombstones that are older than [`MEMORY_OF_DELETED`]. Call it regularly: each listing reads all tombstones.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] when the directory cannot be read or changed.
    pub async fn forget_expired(&self) -> Result<()> {
        self.forget(BlobInfo::is_expired).await
    }

    /// Removes the blobs and tombstones that are over.
    async fn forget(&self, is_over: impl Fn(&BlobInfo) -> bool + Send + Sync) -> Result<()> {
        for name in self.names("").await? {
            let _lock = self.lock().await?;
            if self.header(&name).await.is_ok_and(|info| is_over(&info)) {
                let removed = fs::remove_file(self.path(&name)).await;
                removed.map_err(Error::storage(format!("forget blob {name}")))?;
            }
        }
        Ok(())
    }

    fn path(&self, name: &BlobName) -> PathBuf {
        self.inner.blobs.join(name.as_str().replace('/', "%"))
    }

    async fn names(&self, prefix: &str) -> Result<Vec<BlobName>> {
        let failed = || Error::storage(format!("list {}", self.inner.blobs.display()));
        let mut dir = fs::read_dir(&self.inner.blobs).await.map_err(failed())?;
        let mut names = Vec::new();
        while let Some(entry) = dir.next_entry().await.map_err(failed())? {
            let Some(name) = entry.file_name().to_str().map(|n| n.replace('%', "/")) else {
                continue;
            };
            match BlobName::parse(name) {
                Ok(name) if name.as_str().starts_with(prefix) => names.push(name),
                Ok(_) => {}
                Err(error) => debug!(%error, "a file among the blobs is not one"),
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    /// The metadata of `name`, also of a tombstone.
    pub(super) async fn header(&self, name: &BlobName) -> Result<BlobInfo> {
        Ok(self.open_file(name).await?.1)
    }

    async fn open_file(&self, name: &BlobName) -> Result<(File, BlobInfo)> {
        let failed = || Error::storage(format!("read blob {name}"));
        let mut file = match File::open(self.path(name)).await {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(Error::NotFound { name: name.clone() });
            }
            Err(error) => return Err(failed()(error)),
        };
        let corrupt = |why: &str| Error::Corrupt {
            name: name.clone(),
            why: why.to_owned(),
        };
        let mut header = [0; HEADER_LEN];
        match file.read_exact(&mut header).await {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(corrupt("its header is cut short"));
            }
            Err(error) => return Err(unreadable(name, &error)),
        }
        let info = parse_header(name, &header).ok_or_else(|| corrupt("its header is not one"))?;
        let len = file.metadata().await.map_err(failed())?.len();
        if len != info.size + HEADER_LEN as u64 {
            return Err(corrupt(&format!(
                "it has {} bytes where {} were written",
                len.saturating_sub(HEADER_LEN as u64),
                info.size
            )));
        }
        Ok((file, info))
    }

    /// Takes the commit lock, against other tasks and other processes.
    async fn lock(&self) -> Result<(MutexGuard<'_, PathBuf>, std::fs::File)> {
        let path = self.inner.commit.lock().await;
        let file = path.clone();
        let locked = blocking(move || {
            let locked = std::fs::File::create(&file).and_then(|file| file.lock().map(|()| file));
            locked.map_err(Error::storage(format!("lock {}", file.display())))
        });
        Ok((path, locked.await?))
    }

    /// Puts `staged` in the place of what is stored, unless that is as new; `info.version` 0 takes the next version.
    async fn commit(&self, staged: Staged, mut info: BlobInfo) -> Result<BlobInfo> {
        let _lock = self.lock().await?;
        let name = info.name.clone();
        let failed = || Error::storage(format!("store blob {name}"));
        let present = match self.header(&name).await {
            Ok(present) => Some(present),
            Err(Error::NotFound { .. } | Error::Corrupt { .. }) => None,
            // The stored blob may be sound and newer.
            Err(error) => return Err(error),
        };
        let version = present.as_ref().map(|p| p.version);
        if info.version == Version::default() {
            info.version = Version::next(version);
        } else if let Some(present) = present
            && present.version >= info.version
        {
            // The blob may be damaged here: then a copy of the same version, or with the same bytes, replaces it.
            let is_same =
                present.version == info.version || !info.deleted && present.sha256 == info.sha256;
            if present.deleted || !is_same || self.verify(&name).await.is_ok() {
                return Ok(present);
            }
            info.version = present.version;
        }
        let mut file = staged.file;
        file.seek(SeekFrom::Start(0)).await.map_err(failed())?;
        file.write_all(&header_of(&info)).await.map_err(failed())?;
        file.flush().await.map_err(failed())?;
        file.sync_all().await.map_err(failed())?;
        fs::rename(&staged.path.0, self.path(&name))
            .await
            .map_err(failed())?;
        sync_dir(&self.inner.blobs).await?;
        Ok(info)
    }

    async fn stage(&self) -> Result<Staged> {
        // After a crash the store is opened too soon to know what is left over.
        remove_leftovers(&self.inner.incoming).await?;
        let path = self
            .inner
            .incoming
            .join(uuid::Uuid::new_v4().simple().to_string());
        let failed = || Error::storage(format!("write {}", path.display()));
        let mut file = File::create_new(&path).await.map_err(failed())?;
        let path = TempPath(path.clone());
        file.write_all(&[b' '; HEADER_LEN])
            .await
            .map_err(failed())?;
        Ok(Staged { file, path })
    }

    fn check_room(&self, name: &BlobName, bytes: u64) -> Result<()> {
        check_room(&self.inner.incoming, bytes)
            .map_err(Error::storage(format!("store blob {name}")))
    }

    /// Writes `body` to the disk, and sees that it is what `options` say. Its version is still open.
    pub(super) async fn receive(
        &self,
        name: &BlobName,
        mut body: BlobStream,
        options: &PutOptions,
    ) -> Result<(Staged, BlobInfo)> {
        let limit = options.limit.unwrap_or(MAX_BLOB_BYTES);
        let mut staged = self.stage().await?;
        let mut hasher = Hasher::default();
        let (mut size, mut checked) = (0, 0);
        while let Some(chunk) = body.next().await {
            let chunk = chunk?;
            size += chunk.len() as u64;
            if size > limit {
                return Err(Error::TooLarge {
                    what: format!("blob {name}"),
                    limit,
                });
            }
            hasher.update(&chunk);
            if size - checked > UNCHECKED_BYTES {
                self.check_room(name, chunk.len() as u64)?;
                checked = size;
            }
            staged
                .file
                .write_all(&chunk)
                .await
                .map_err(Error::storage(format!("store blob {name}")))?;
        }
        let written = staged.file.flush().await;
        written.map_err(Error::storage(format!("store blob {name}")))?;
        let sha256 = hasher.finish();
        if let Some(expected) = options.size.filter(|expected| *expected != size) {
            return Err(Error::invalid(
                format!("blob {name}"),
                format!("{size} bytes came where {expected} were announced"),
            ));
        }
        if let Some(expected) = options.sha256.filter(|expected| *expected != sha256) {
            return Err(Error::invalid(
                format!("blob {name}"),
                format!("its SHA-256 is {sha256} where {expected} was announced"),
            ));
        }
        let info = BlobInfo {
            name: name.clone(),
            version: options.version.unwrap_or_default(),
            size,
            sha256,
            deleted: false,
        };
        Ok((staged, info))
    }
}

#[async_trait]
impl BlobStore for FsBlobStore {
    async fn put(
        &self,
        name: &BlobName,
        body: BlobStream,
        options: PutOptions,
    ) -> Result<BlobInfo> {
        // While a database's backups fail, nothing prunes its log, which would fill the disks of all servers at once.
        if name.as_str().starts_with("databases/") && name.as_str().contains("/log/") {
            check_ample_room(&self.inner.incoming)
                .map_err(Error::storage(format!("store blob {name}")))?;
        }
        // A full replica still takes its copy of a tag. Without it, its collector would delete the tag's image on all replicas.
        let is_copy_of_tag = options.version.is_some() && name.as_str().starts_with("tags/");
        let check_room = |bytes| match is_copy_of_tag {
            true => Ok(()),
            false => self.check_room(name, bytes),
        };
        check_room(options.size.unwrap_or(0).min(UNCHECKED_BYTES))?;
        let (staged, info) = self.receive(name, body, &options).await?;
        check_room(0)?;
        self.commit(staged, info).await
    }

    async fn get(&self, name: &BlobName) -> Result<Blob> {
        let (file, info) = self.open_file(name).await?;
        if info.deleted {
            return Err(Error::NotFound { name: name.clone() });
        }
        let name = name.clone();
        let body = chunks(file, move |error| unreadable(&name, &error));
        Ok(Blob::checked(info, body))
    }

    async fn head(&self, name: &BlobName) -> Result<BlobInfo> {
        let info = self.header(name).await?;
        if info.deleted {
            return Err(Error::NotFound { name: name.clone() });
        }
        Ok(info)
    }

    async fn renew(&self, name: &BlobName, version: Option<Version>) -> Result<BlobInfo> {
        let _lock = self.lock().await?;
        let mut info = self.head(name).await?;
        let version = version.unwrap_or_else(|| Version::next(Some(info.version)));
        if version > info.version {
            info.version = version;
            let failed = || Error::storage(format!("renew blob {name}"));
            // In place: only some digits change, within one sector of the disk.
            let file = File::options().write(true).open(self.path(name)).await;
            let mut file = file.map_err(failed())?;
            file.write_all(&header_of(&info)).await.map_err(failed())?;
            file.flush().await.map_err(failed())?;
            file.sync_all().await.map_err(failed())?;
        }
        Ok(info)
    }

    async fn delete(&self, name: &BlobName, options: DeleteOptions) -> Result<()> {
        if options.version.is_none() && !fs::try_exists(self.path(name)).await.unwrap_or(true) {
            return Ok(());
        }
        let staged = self.stage().await?;
        let info = BlobInfo::deleted(name, options.version.unwrap_or_default());
        self.commit(staged, info).await?;
        Ok(())
    }

    async fn list(&self, options: ListOptions) -> Result<Page> {
        // Each blob's file is read, and the client of a slow disk must not time out.
        let limit = options.limit.clamp(1, 1000);
        let mut page = Page::default();
        for name in self.names(&options.prefix).await? {
            if options.after.as_ref().is_some_and(|after| name <= *after) {
                continue;
            }
            match self.header(&name).await {
                Ok(info) if info.deleted && !options.deleted => {}
                Ok(_) if page.blobs.len() == limit => return Ok(Page { more: true, ..page }),
                Ok(info) => page.blobs.push(info),
                Err(Error::NotFound { .. }) => {}
                Err(error @ Error::Corrupt { .. }) => {
                    warn!(%error, "left out of a list");
                    page.damaged.push(name);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(page)
    }
}

/// A blob on its way in; dropped before its commit, it leaves nothing.
pub(super) struct Staged {
    file: File,
    path: TempPath,
}

#[cfg(feature = "s3")]
impl Staged {
    /// Its bytes, from the first one on. They are on the disk as long as this is not dropped.
    pub(super) async fn content(&self) -> Result<File> {
        let failed = || Error::storage(format!("read {}", self.path.0.display()));
        let mut file = File::open(&self.path.0).await.map_err(failed())?;
        let first = SeekFrom::Start(HEADER_LEN as u64);
        file.seek(first).await.map_err(failed())?;
        Ok(file)
    }
}

struct TempPath(PathBuf);

impl Drop for TempPath {
    fn drop(&mut self) {
        // After the rename there is nothing to remove.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// A file that was opened and cannot be read, as with a bad sector. A sound copy may replace it.
fn unreadable(name: &BlobName, error: &io::Error) -> Error {
    Error::Corrupt {
        name: name.clone(),
        why: format!("the disk cannot read it ({error})"),
    }
}

fn header_of(info: &BlobInfo) -> Vec<u8> {
    let state = if info.deleted { "deleted" } else { "stored" };
    let mut header = format!(
        "flynn-blob 1 {state} version={} size={} sha256={}",
        info.version, info.size, info.sha256
    )
    .into_bytes();
    header.resize(HEADER_LEN - 1, b' ');
    header.push(b'\n');
    header
}

fn parse_header(name: &BlobName, header: &[u8]) -> Option<BlobInfo> {
    let text = std::str::from_utf8(header).ok()?.strip_suffix('\n')?;
    let mut words = text.strip_prefix("flynn-blob 1 ")?.split_ascii_whitespace();
    let deleted = match words.next()? {
        "stored" => false,
        "deleted" => true,
        _ => return None,
    };
    let mut field = |key: &str| words.next()?.strip_prefix(key)?.strip_prefix('=');
    Some(BlobInfo {
        name: name.clone(),
        version: Version(field("version")?.parse().ok()?),
        size: field("size")?.parse().ok()?,
        sha256: Digest::parse(field("sha256")?).ok()?,
        deleted,
    })
}

async fn sync_dir(dir: &Path) -> Result<()> {
    let failed = || Error::storage(format!("sync {}", dir.display()));
    let file = File::open(dir).await.map_err(failed())?;
    file.sync_all().await.map_err(failed())
}

/// Removes the entries of `dir` that are older than a day, and therefore belong to no running process.
///
/// # Errors
///
/// [`Error::Storage`] when the directory cannot be read.
pub async fn remove_leftovers(dir: &Path) -> Result<()> {
    const OLD: Duration = Duration::from_secs(24 * 3600);
    let dir = dir.to_owned();
    blocking(move || {
        let failed = || Error::storage(format!("clear {}", dir.display()));
        for entry in std::fs::read_dir(&dir).map_err(failed())? {
            let path = entry.map_err(failed())?.path();
            let is_old = |modified: SystemTime| modified.elapsed().is_ok_and(|age| age > OLD);
            if path.metadata().and_then(|m| m.modified()).is_ok_and(is_old) {
                // One of the two fits; what stays is tried again at the next start.
                let _ = std::fs::remove_file(&path).or_else(|_| std::fs::remove_dir_all(&path));
            }
        }
        Ok(())
    })
    .await
}

/// Runs what blocks on its own thread.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|e| Error::upstream("work on files broke off", e))?
}

/// The length of the header before a blob's bytes.
const HEADER_LEN: usize = 192;

/// How long a deleted blob is remembered, from the version of its tombstone: a replica that is away for longer brings the blob back.
///
/// That version is usually the time of the delete. A garbage collector gives the blob's own version plus one, so its tombstone of an
/// old blob is forgotten at once. If that blob comes back, it is collected again.
pub const MEMORY_OF_DELETED: Duration = Duration::from_secs(7 * 24 * 3600);
