//! A store of artifacts: fetched once, verified, cached, unpacked.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    fs::{self, DirBuilder, File},
    io::{self, BufRead as _, BufReader, Seek as _},
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use flynn_sched::spec::{Artifact, is_image};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::{Semaphore, watch},
    time::{Instant, timeout},
};
use uuid::Uuid;

use super::{
    ArtifactReader, ArtifactSource, CELL_IMAGE, Files, JobImage,
    checksum::Checksum,
    early::EarlyUnpack,
    manifest::{MAX_JSON, Manifest, Part, is_sha256},
    skopeo, trees,
    unpack::{OverLimit, Owner, UnpackLimits, unpack},
};
use crate::{Error, Result, clock::wall, error::is_disk_full, host::check_room, tree};

/// Fetches artifacts from sources by the scheme of their URI, keeps them by their checksum, and unpacks them.
///
/// It has no source by default: an artifact's URI may come from a user who must not read this machine's files or reach its network.
/// **The URIs of images are the exception**: skopeo opens `docker://`, `docker-archive:` and `oci:`, so refuse those of such users yourself.
/// It refuses an archive with more than 500,000 entries or 8 GiB.
#[derive(Debug)]
pub struct ArtifactStore {
    dir: PathBuf,
    sources: BTreeMap<String, Arc<dyn ArtifactSource>>,
    max_cache_bytes: u64,
    /// One lock per artifact, so that concurrent requests share one fetch.
    fetching: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// The start times of the `prepare` calls under way.
    preparing: Mutex<Vec<SystemTime>>,
    /// Bounds the threads that unpack layers during a fetch. They go on when their job is stopped.
    unpackers: Arc<Semaphore>,
    needed: OnceLock<Needed>,
}

/// Lists the artifacts of the jobs that may start, or start again.
struct Needed(Box<dyn Fn() -> Vec<Artifact> + Send + Sync>);

impl fmt::Debug for Needed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Needed")
    }
}

impl ArtifactStore {
    /// The default size of the cache.
    pub const DEFAULT_CACHE_BYTES: u64 = 4 << 30;

    /// A store that keeps artifacts below `dir`.
    #[must_use]
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            sources: BTreeMap::new(),
            max_cache_bytes: Self::DEFAULT_CACHE_BYTES,
            fetching: Mutex::default(),
            preparing: Mutex::default(),
            unpackers: Arc::new(Semaphore::new(UNPACKERS)),
            needed: OnceLock::new(),
        }
    }

    /// Fetches URIs that begin with `scheme:` from `source`.
    #[must_use]
    pub fn with_source(mut self, scheme: &str, source: impl ArtifactSource) -> Self {
        self.sources.insert(scheme.to_owned(), Arc::new(source));
        self
    }

    /// Keeps at most so many bytes; those used least recently go first. A host keeps the artifacts of its jobs, even if they are more.
    #[must_use]
    pub fn with_cache_bytes(mut self, bytes: u64) -> Self {
        self.max_cache_bytes = bytes;
        self
    }

    /// From now on, keeps the artifacts that `needed` lists, and their trees. Their source may be gone when a job starts again.
    pub(crate) fn spare(&self, needed: impl Fn() -> Vec<Artifact> + Send + Sync + 'static) {
        self.needed.get_or_init(|| Needed(Box::new(needed)));
    }

    /// The artifact's file, fetched unless it is here already. With `makes_tree`, it is unpacked during the fetch.
    async fn open(&self, artifact: &Artifact, makes_tree: bool) -> Result<(PathBuf, File)> {
        let key = artifact.sha256.as_ref().unwrap_or(&artifact.uri);
        self.in_turn(key, self.open_or_fetch(artifact, makes_tree))
            .await
    }

    async fn in_turn<T>(&self, key: &str, work: impl Future<Output = T>) -> T {
        let turn = Arc::clone(self.fetching.lock().entry(key.to_owned()).or_default());
        let done = {
            let _turn = turn.lock().await;
            work.await
        };
        drop(turn);
        let mut fetching = self.fetching.lock();
        fetching.retain(|_, turn| Arc::strong_count(turn) > 1);
        done
    }

    async fn open_or_fetch(
        &self,
        artifact: &Artifact,
        makes_tree: bool,
    ) -> Result<(PathBuf, File)> {
        if let Some(sha256) = &artifact.sha256 {
            if !is_sha256(sha256) {
                return Err(failed(artifact, format!("{sha256:?} is no SHA-256"), false));
            }
            if let Some(found) = self.find(sha256) {
                return Ok(found);
            }
        }
        let scheme = artifact.uri.split(':').next().unwrap_or_default();
        let Some(source) = self.sources.get(scheme) else {
            let known = self.sources.keys().map(|scheme| format!("{scheme}:"));
            let known = known.collect::<Vec<_>>().join(" and ");
            let why = format!("this host has jobs made only of {known} artifacts");
            return Err(failed(artifact, why, false));
        };
        let reader = source.open(&artifact.uri).await?;
        let temporary = self.temporary()?;
        let early = artifact.sha256.as_ref().filter(|_| makes_tree);
        let early = early.map(|it| EarlyUnpack::start(cached(&self.dir, &it.to_lowercase())));
        let sha256 = self
            .fetch_to(artifact, reader, STALL, &temporary.0, early.as_ref())
            .await?;
        if let Some(expected) = &artifact.sha256
            && !expected.eq_ignore_ascii_case(&sha256)
        {
            let why = format!("its SHA-256 is {sha256} and should be {expected}");
            return Err(failed(artifact, why, false));
        }
        if let Some(early) = early {
            early.finish().await;
        }
        let disk = |e: io::Error| Error::file("write", &temporary.0, e);
        let (file, path) = (File::open(&temporary.0), cached(&self.dir, &sha256));
        fs::rename(&temporary.0, &path).map_err(disk)?;
        // Sets the file's time from our clock. The kernel's is some milliseconds late, so `shrink` could take the file for an old one.
        self.find(&sha256);
        self.shrink(self.max_cache_bytes).await;
        Ok((path, file.map_err(disk)?))
    }

    /// A name for a new file in the cache, whose directory is made if it is missing.
    fn temporary(&self) -> Result<Temporary> {
        let made = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir);
        made.map_err(|e| Error::file("write", &self.dir, e))?;
        Ok(Temporary::new(&self.dir))
    }

    /// Writes what is read to a file and to its disk. Returns its SHA-256. Fails when nothing comes for `max_silence`.
    async fn fetch_to(
        &self,
        artifact: &Artifact,
        mut reader: ArtifactReader,
        max_silence: Duration,
        temporary: &Path,
        early: Option<&EarlyUnpack>,
    ) -> Result<String> {
        let disk = |e: io::Error| Error::file("write", temporary, e);
        let mut file = tokio::fs::File::create(temporary).await.map_err(disk)?;
        let mut hash = Checksum::default();
        let mut size = 0u64;
        let mut buffer = vec![0; BLOCK];
        loop {
            let read = timeout(max_silence, reader.read(&mut buffer)).await;
            let count = match read {
                Ok(Ok(0)) => break,
                Ok(Ok(count)) => count,
                Ok(Err(e)) => {
                    return Err(failed(artifact, format!("the fetch broke off: {e}"), true));
                }
                Err(_) => {
                    let why = format!("nothing came for {} s", max_silence.as_secs());
                    return Err(failed(artifact, why, true));
                }
            };
            size += count as u64;
            let max_bytes = UnpackLimits::default().bytes;
            if artifact.size.is_some_and(|expected| size > expected) || size > max_bytes {
                return Err(failed(
                    artifact,
                    "it is larger than announced".to_owned(),
                    false,
                ));
            }
            if let Some(early) = early {
                early.add(&buffer[..count]).await;
            }
            hash.update(&buffer[..count]);
            // The block before may still be on its way to the disk.
            check_room(temporary, 2 * BLOCK as u64).map_err(disk)?;
            file.write_all(&buffer[..count]).await.map_err(disk)?;
        }
        if let Some(expected) = artifact.size.filter(|expected| *expected != size) {
            let why = format!("it has {size} bytes where {expected} were announced");
            return Err(failed(artifact, why, true));
        }
        // Only `flush` reports an error of the last write. Cached archives are not verified before use, so sync before the rename.
        file.flush().await.map_err(disk)?;
        file.sync_all().await.map_err(disk)?;
        Ok(hash.finish())
    }

    /// An image with all its parts, of which those are fetched that are missing.
    async fn image(&self, image: &Artifact, makes_trees: bool) -> Result<JobImage> {
        let mut image = image.clone();
        if image.sha256.is_none() {
            image = skopeo::resolve(&image.uri).await?;
        }
        let sha256 = image.sha256.as_deref().unwrap_or_default().to_lowercase();
        let bad = |e: io::Error| failed(&image, e.to_string(), false);
        let manifest = match image.uri.starts_with(CELL_IMAGE) {
            true => {
                self.verify(&sha256).await?;
                let (path, _) = self.open(&part_of_cell(&sha256, None), false).await?;
                let manifest = Manifest::read(&path).map_err(bad)?;
                let config = manifest.config.sha256().map_err(bad)?;
                self.verify(config).await?;
                let parts = manifest.parts();
                let parts = parts.map(|part| Ok(part_of_cell(part.sha256()?, Some(part.size))));
                let parts = parts.collect::<io::Result<Vec<_>>>().map_err(bad)?;
                self.fetch_parts(&parts, makes_trees).await?;
                manifest
            }
            false => {
                let kept = self.in_turn(&sha256, self.fetch_image(&image, &sha256));
                Manifest::read(&kept.await?).map_err(bad)?
            }
        };
        JobImage::read(&self.dir, &manifest).map_err(bad)
    }

    /// Deletes a small cached file if it is damaged, so that it is fetched again. A large file is skipped: a job can name any layer as
    /// its manifest or configuration, and each start would hash it.
    async fn verify(&self, sha256: &str) -> Result<()> {
        if is_sha256(sha256)
            && let Some((path, file)) = self.find(sha256)
            && file.metadata().is_ok_and(|it| it.len() <= MAX_JSON)
        {
            let checked = tokio::task::spawn_blocking(move || delete_if_damaged(&path, &file));
            checked.await.map_err(|_| Error::Closed)?;
        }
        Ok(())
    }

    /// Fetches the configuration and the layers of an image. With `makes_trees`, each layer is unpacked while later ones arrive.
    async fn fetch_parts(&self, parts: &[Artifact], makes_trees: bool) -> Result<()> {
        let (fetched, mut arrived) = watch::channel(Vec::new());
        let fetches: Vec<_> = parts.iter().map(|part| self.open(part, false)).collect();
        let fetching = async move {
            let mut fetches = stream::iter(fetches).buffered(FETCHES);
            while let Some((path, _)) = fetches.try_next().await? {
                fetched.send_modify(|paths| paths.push(path));
            }
            Ok(())
        };
        let unpacking = async {
            while makes_trees && arrived.changed().await.is_ok() {
                let layers = arrived.borrow_and_update()[1..].to_vec();
                // The runtime unpacks what is left.
                let Ok(permit) = Arc::clone(&self.unpackers).try_acquire_owned() else {
                    break;
                };
                let unpacked = tokio::task::spawn_blocking(move || {
                    let _permit = permit;
                    trees::trees(&layers, Owner::Image)
                });
                // The runtime tries again, and reports the error.
                if !matches!(unpacked.await, Ok(Ok(_))) {
                    break;
                }
            }
            Ok(())
        };
        tokio::try_join!(fetching, unpacking).map(drop)
    }

    /// Has `skopeo` fetch an image unless all of it is here. Returns where its manifest is.
    async fn fetch_image(&self, image: &Artifact, sha256: &str) -> Result<PathBuf> {
        let path = cached(&self.dir, sha256);
        let has = |part: &Part| part.sha256().is_ok_and(|it| self.find(it).is_some());
        let manifest = self.find(sha256).and_then(|_| Manifest::read(&path).ok());
        if let Some(config) = manifest.as_ref().and_then(|it| it.config.sha256().ok()) {
            self.verify(config).await?;
        }
        if !manifest.is_some_and(|manifest| manifest.parts().all(has)) {
            let archive = skopeo::open(&image.uri, sha256).await?;
            // This reader is silent while a layer arrives, and fails by itself when the layer stalls.
            self.keep_archive(image, archive, Duration::MAX).await?;
            self.shrink(self.max_cache_bytes).await;
        }
        Ok(path)
    }

    /// Opens a cached file and marks it as used.
    fn find(&self, sha256: &str) -> Option<(PathBuf, File)> {
        let path = cached(&self.dir, &sha256.to_lowercase());
        let file = File::open(&path).ok()?;
        let _ = file.set_modified(wall());
        Some((path, file))
    }

    /// Marks an artifact as used, and all parts of an image.
    fn mark_used(&self, artifact: &Artifact) {
        let sha256 = artifact.sha256.as_deref().filter(|it| is_sha256(it));
        if let Some((path, _)) = sha256.and_then(|it| self.find(it))
            && is_image(&artifact.uri)
            && let Ok(manifest) = Manifest::read(&path)
        {
            for part in manifest.parts().filter_map(|part| part.sha256().ok()) {
                self.find(part);
            }
        }
    }

    /// Drops what was used least recently, until the rest is within `max_bytes`. Returns whether it dropped anything.
    async fn shrink(&self, max_bytes: u64) -> bool {
        let _preparing = Preparing::new(self);
        for artifact in self.needed.get().map(|it| it.0()).unwrap_or_default() {
            self.mark_used(&artifact);
        }
        // Files used since the oldest running `prepare` began are still needed.
        let since = self.preparing.lock().iter().copied().min();
        let (dir, since) = (self.dir.clone(), since.unwrap_or_else(wall));
        let dropped = tokio::task::spawn_blocking(move || drop_oldest(&dir, max_bytes, since));
        dropped.await.unwrap_or(false)
    }
}

/// Deletes archives and trees that were last used before `since`. Open files stay readable.
fn drop_oldest(dir: &Path, max_bytes: u64, since: SystemTime) -> bool {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let archives = entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(KEPT))
        .filter_map(|entry| Some((entry.path(), entry.metadata().ok()?.len())));
    let modified = |path: &Path| fs::metadata(path).and_then(|meta| meta.modified()).ok();
    // A job that waits for its restart has no lock on its tree, and a full disk would have no room to unpack it again. So the
    // newest tree of an archive counts as used with that archive. Only one: an app can have any number made of the same layer.
    let mut unused = trees::unused(dir);
    unused.sort_by_cached_key(|(tree, _)| modified(tree));
    let named = unused
        .iter()
        .filter_map(|(tree, _)| Some((trees::archive_of(tree)?, tree.clone())));
    let newest: HashMap<_, _> = named.collect();
    let used = |path: &Path| {
        let archive =
            trees::archive_of(path).filter(|it| newest.get(it).is_some_and(|it| it == path));
        modified(path).max(archive.and_then(|name| modified(&dir.join(name))))
    };
    let mut all: Vec<_> = archives
        .chain(unused)
        .filter_map(|(path, size)| Some((used(&path)?, size, path)))
        .collect();
    all.sort();
    let before: u64 = all.iter().map(|(_, size, _)| size).sum();
    let mut total = before;
    for (_, size, path) in all {
        // Deleting takes a while, and a job may have asked for this one meanwhile.
        if total <= max_bytes || used(&path).is_some_and(|used| used >= since) {
            continue;
        }
        let is_gone = match path.is_dir() {
            true => trees::forget(&path),
            false => fs::remove_file(&path).is_ok(),
        };
        total -= if is_gone { size } else { 0 };
    }
    total < before
}

impl ArtifactStore {
    /// Fetches `artifacts` and unpacks them in order into the existing directory `root`; later ones replace files of earlier ones.
    /// Without a `root`, returns their archives for a runtime that [unpacks them once for all
    /// jobs](crate::runtime::ContainerRuntime::shares_files). An image is always returned, and must be the only artifact.
    ///
    /// Nothing is written outside of `root`, whatever the artifacts hold.
    ///
    /// # Errors
    ///
    /// [`Error::Artifact`] when one cannot be fetched, is not what its checksum says, or cannot
    /// be unpacked; [`Error::DiskFull`].
    pub async fn prepare(&self, artifacts: &[Artifact], root: Option<&Path>) -> Result<Files> {
        let _preparing = Preparing::new(self);
        let mut files = Files::default();
        if let Some(image) = artifacts.iter().find(|artifact| is_image(&artifact.uri)) {
            if artifacts.len() > 1 {
                let why = "a job in an image has no other artifacts".to_owned();
                return Err(failed(image, why, false));
            }
            files.image = Some(self.image(image, root.is_none()).await?);
            return Ok(files);
        }
        let mut time_left = UNPACK_TIMEOUT;
        for artifact in artifacts {
            // The tree of a later artifact depends on the trees below it.
            let makes_tree = root.is_none() && files.shared.is_empty();
            let (path, file) = self.open(artifact, makes_tree).await?;
            let Some(root) = root else {
                files.shared.push(path);
                continue;
            };
            let root = root.to_owned();
            let unpacked = tokio::task::spawn_blocking({
                let root = root.clone();
                move || {
                    unpack(&file, &root, UnpackLimits::default())
                        .map_err(|e| (may_be_damage(&e) && delete_if_damaged(&path, &file), e))
                }
            });
            let began = Instant::now();
            let Ok(unpacked) = timeout(time_left, unpacked).await else {
                let why = format!("unpacking took more than {} s", UNPACK_TIMEOUT.as_secs());
                return Err(failed(artifact, why, true));
            };
            time_left = time_left.saturating_sub(began.elapsed());
            unpacked
                .map_err(|_| Error::Closed)?
                .map_err(|(was_damaged, e)| {
                    if is_disk_full(&e) {
                        Error::DiskFull { dir: root }
                    } else {
                        failed(artifact, e.to_string(), was_damaged)
                    }
                })?;
        }
        Ok(files)
    }

    /// Caches an image's archive as if it had been fetched by its digest. The content is not verified.
    /// Nothing is dropped for it: a restore sends all images before any job needs them.
    ///
    /// # Errors
    ///
    /// [`Error::Artifact`] when it breaks off; [`Error::DiskFull`].
    pub async fn keep(&self, image: &Artifact, archive: ArtifactReader) -> Result<()> {
        self.keep_archive(image, archive, STALL).await
    }

    async fn keep_archive(
        &self,
        image: &Artifact,
        archive: ArtifactReader,
        max_silence: Duration,
    ) -> Result<()> {
        let _preparing = Preparing::new(self);
        let temporary = self.temporary()?;
        self.fetch_to(image, archive, max_silence, &temporary.0, None)
            .await?;
        let (dir, sha256) = (self.dir.clone(), image.sha256.clone().unwrap_or_default());
        let taken_apart = tokio::task::spawn_blocking(move || {
            let manifest = Manifest::take_apart(File::open(&temporary.0)?, &dir)?;
            // The manifest comes last: if it exists, so do all parts.
            fs::write(&temporary.0, serde_json::to_vec(&manifest)?)?;
            File::open(&temporary.0)?.sync_all()?;
            fs::rename(&temporary.0, cached(&dir, &sha256.to_lowercase()))?;
            io::Result::Ok(())
        });
        let taken_apart = taken_apart.await.map_err(|_| Error::Closed)?;
        taken_apart.map_err(|e| match is_disk_full(&e) {
            true => Error::DiskFull {
                dir: self.dir.clone(),
            },
            false => failed(image, e.to_string(), false),
        })?;
        self.mark_used(image);
        Ok(())
    }

    /// The disk is almost full: deletes all cached files that no job needs. Returns whether anything was deleted.
    pub(crate) async fn make_room(&self) -> bool {
        self.shrink(0).await
    }

    /// Removes the leftovers of an interrupted daemon. Call it once, before anything is prepared.
    pub async fn clear_up(&self) {
        self.remove_unfinished().await;
        self.remove_old_trees().await;
    }

    /// Removes the trees of earlier boots, which no job uses. One at a time, so that a shutdown waits for one at most.
    pub(crate) async fn remove_old_trees(&self) {
        let dir = self.dir.clone();
        let listed = tokio::task::spawn_blocking(move || trees::of_earlier_boots(&dir));
        for old in listed.await.unwrap_or_default() {
            let _ = tokio::task::spawn_blocking(move || tree::remove(&old)).await;
        }
    }

    /// Removes partial fetches and trees. Nothing may be prepared meanwhile.
    pub(crate) async fn remove_unfinished(&self) {
        let dir = self.dir.clone();
        let cleared = tokio::task::spawn_blocking(move || {
            for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
                if entry.file_name().to_string_lossy().starts_with(FETCH) {
                    let _ = fs::remove_file(entry.path());
                }
            }
            trees::clear_up(&dir);
        });
        let _ = cleared.await;
    }
}

/// While this exists, files used since its creation stay in the cache, whatever the limit.
struct Preparing<'a> {
    store: &'a ArtifactStore,
    since: SystemTime,
}

impl<'a> Preparing<'a> {
    fn new(store: &'a ArtifactStore) -> Self {
        let since = wall();
        store.preparing.lock().push(since);
        Self { store, since }
    }
}

impl Drop for Preparing<'_> {
    fn drop(&mut self) {
        let mut preparing = self.store.preparing.lock();
        if let Some(own) = preparing.iter().position(|since| *since == self.since) {
            preparing.swap_remove(own);
        }
    }
}

/// A file that is deleted on drop, unless it was renamed. A fetch may be cancelled at any time.
pub(super) struct Temporary(pub(super) PathBuf);

impl Temporary {
    pub(super) fn new(dir: &Path) -> Self {
        Self(dir.join(format!("{FETCH}{}", Uuid::new_v4())))
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// The path of the cached file with this checksum.
pub(super) fn cached(dir: &Path, sha256: &str) -> PathBuf {
    dir.join(format!("{KEPT}{sha256}"))
}

/// Can a damaged archive be the cause of this failure to unpack it?
pub(super) fn may_be_damage(error: &io::Error) -> bool {
    let is_over_limit = matches!(error.get_ref(), Some(cause) if cause.is::<OverLimit>());
    !is_over_limit && !is_disk_full(error)
}

/// Deletes `file`, opened at `path` in the cache, if it no longer has its checksum. Returns whether it is damaged. It blocks.
pub(super) fn delete_if_damaged(path: &Path, file: &File) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let Some(expected) = name.strip_prefix(KEPT) else {
        return false;
    };
    // A manifest may be kept under its image's digest, and any job can name that as its archive.
    let is_intact = sha256_of(file)
        .and_then(|sha256| Ok(sha256.eq_ignore_ascii_case(expected) || Manifest::is_own(file)?))
        .unwrap_or_else(|e| e.raw_os_error() != Some(rustix::io::Errno::IO.raw_os_error()));
    if is_intact {
        return false;
    }
    // Another start may have deleted the file and fetched a new copy. The lock keeps it from doing so after the comparison.
    let _ = file.lock();
    if let (Ok(damaged), Ok(current)) = (file.metadata(), fs::metadata(path))
        && damaged.ino() == current.ino()
    {
        tracing::warn!(path = %path.display(), "deleting a damaged file from the cache");
        let _ = fs::remove_file(path);
    }
    true
}

fn sha256_of(mut file: &File) -> io::Result<String> {
    file.rewind()?;
    let mut file = BufReader::with_capacity(BLOCK, file);
    let mut hash = Checksum::default();
    while !file.fill_buf()?.is_empty() {
        hash.update(file.buffer());
        file.consume(file.buffer().len());
    }
    Ok(hash.finish())
}

/// A part of an image in the cell's blob store.
fn part_of_cell(sha256: &str, size: Option<u64>) -> Artifact {
    Artifact {
        uri: format!("blob:images/{sha256}"),
        sha256: Some(sha256.to_owned()),
        size,
    }
}

fn failed(artifact: &Artifact, why: String, is_transient: bool) -> Error {
    Error::artifact(&artifact.uri, why, is_transient)
}

/// The name prefix of files that are being fetched.
const FETCH: &str = "fetch-";
/// The name prefix of cached files.
const KEPT: &str = "sha256-";
pub(super) const BLOCK: usize = 256 * 1024;
/// How many parts of an image are fetched at a time.
const FETCHES: usize = 3;
/// How many images are unpacked during their fetch at once.
const UNPACKERS: usize = 4;

/// How long unpacking all artifacts of a job into its root may take. A job may name a large one many times, and other jobs wait for
/// their turn to start meanwhile.
const UNPACK_TIMEOUT: Duration = Duration::from_secs(300);

/// A fetch that brings nothing for so long is given up.
pub(super) const STALL: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests;
