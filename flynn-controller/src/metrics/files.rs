//! One server's copy of the history: a file for each ring.
//!
//! ```text
//! apps/<app id>/requests        requests and errors per second, p50 and p99 in milliseconds
//! apps/<app id>/process-<type>  jobs, thousandths of a processor, bytes of memory and of disk
//! hosts/<host id>/machine       the same of a machine
//! ```

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    io,
    ops::Range,
    os::unix::fs::{DirBuilderExt as _, FileExt as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use axum::{body::Body, extract::State};
use flynn_discovery::http::{Failure, Json, Right, Routes, read_body};
use http::Method;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::task::spawn_blocking;

use super::ring::{self, MINUTES, RECORD_BYTES, RING_BYTES, Row, Rows};
use crate::model::Time;

/// Keeps seven days of metrics for the controller, in files of 197 KiB: one for each host, one for the requests of each app,
/// and one for each process type. Serve its [`routes`](Self::routes) with the API of every host that is not a worker.
///
/// Nothing is synced: a power cut loses the last minute of this copy.
#[derive(Debug)]
pub struct HistoryFiles {
    dir: PathBuf,
    /// A hash of the hour, the apps and the rings of the last batch that pruned.
    pruned: AtomicU64,
}

/// The rows of one minute. A later batch of the same minute replaces them.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Batch {
    pub(crate) minute: u32,
    /// By the paths of their rings.
    pub(crate) rows: BTreeMap<String, Row>,
    /// The ids of all apps. The rings of other apps are deleted.
    pub(crate) apps: BTreeSet<String>,
}

/// Which rows to read.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Selection {
    /// Rings, or directories of rings.
    pub(crate) paths: Vec<String>,
    pub(crate) minutes: Range<u32>,
}

/// Rows by the paths of their rings.
pub(crate) type Rings = BTreeMap<String, Rows>;

pub(crate) const WRITE_PATH: &str = "/host/history";
pub(crate) const READ_PATH: &str = "/host/history/read";

/// The most rings of one app. Those that were written longest ago go first.
pub(crate) const MAX_RINGS: usize = 16;

impl HistoryFiles {
    /// Keeps the files in `dir`, which is made with the first of them.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            pruned: AtomicU64::new(0),
        }
    }

    /// `POST /host/history` and `POST /host/history/read`.
    #[must_use]
    pub fn routes(self) -> Routes {
        let write = async |State(files), body| answer(files, body, Self::write).await;
        let read = async |State(files), body| answer(files, body, Self::read).await;
        Routes::default()
            .on(Right::Control, Method::POST, WRITE_PATH, write)
            .on(Right::Observe, Method::POST, READ_PATH, read)
            .map(|router| router.with_state(Arc::new(self)))
    }

    fn write(&self, batch: &Batch) -> io::Result<()> {
        // Pruning looks at every file, so it is done once an hour, and when apps or rings come or go. It comes first, since a
        // full disk ends the writing.
        let mut hasher = DefaultHasher::new();
        (
            batch.minute / 60,
            &batch.apps,
            Vec::from_iter(batch.rows.keys()),
        )
            .hash(&mut hasher);
        if self.pruned.load(Relaxed) != hasher.finish() {
            self.prune(batch)?;
            self.pruned.store(hasher.finish(), Relaxed);
        }
        for (name, row) in &batch.rows {
            // An app that was deleted in this minute still has rows.
            let app = name
                .strip_prefix("apps/")
                .and_then(|it| it.split('/').next());
            if app.is_some_and(|app| !batch.apps.contains(app)) {
                continue;
            }
            let path = self.path(name)?;
            let mut dirs = fs::DirBuilder::new();
            let dir = path.parent().unwrap_or(&self.dir);
            dirs.recursive(true).mode(0o700).create(dir)?;
            let mut options = File::options();
            let file = options.write(true).create(true).open(path)?;
            file.set_len(RING_BYTES)?;
            file.write_all_at(
                &ring::encode(batch.minute, *row),
                ring::offset(batch.minute),
            )?;
        }
        Ok(())
    }

    /// Deletes the rings of deleted apps, those without a row for a week, and those beyond [`MAX_RINGS`].
    fn prune(&self, batch: &Batch) -> io::Result<()> {
        // One clock that is ahead, the controller's or ours, must not make all rings look old.
        let now = batch.minute.min(ring::minute(Time::now().as_millis()));
        for kind in ["apps", "hosts"] {
            for owner in names(&self.dir.join(kind)) {
                let dir = self.dir.join(kind).join(&owner);
                let mut rings: Vec<_> = names(&dir).map(|name| dir.join(name)).collect();
                rings.sort_by_cached_key(|ring| Reverse(written(ring)));
                let is_gone = kind == "apps" && !batch.apps.contains(&owner);
                let is_fresh = |ring: &&PathBuf| now.saturating_sub(written(ring)) < MINUTES;
                match rings.iter().take(MAX_RINGS).take_while(is_fresh).count() {
                    kept if kept == 0 || is_gone => fs::remove_dir_all(dir)?,
                    kept => rings[kept..].iter().try_for_each(fs::remove_file)?,
                }
            }
        }
        Ok(())
    }

    fn read(&self, selection: &Selection) -> io::Result<Rings> {
        let mut rings = Rings::new();
        for name in &selection.paths {
            let path = self.path(name)?;
            let below = names(&path).map(|ring| format!("{name}/{ring}"));
            for name in below.chain(path.is_file().then(|| name.clone())) {
                // A ring that is being made or deleted hides no other.
                if let Ok(rows) = read_ring(&self.dir.join(&name), &selection.minutes) {
                    rings.insert(name, rows);
                }
            }
        }
        Ok(rings)
    }

    fn path(&self, name: &str) -> io::Result<PathBuf> {
        match name.split('/').any(|it| it.is_empty() || it == "..") {
            true => Err(io::Error::other(format!("{name:?} is not a ring"))),
            false => Ok(self.dir.join(name)),
        }
    }
}

async fn answer<Q: DeserializeOwned + 'static, A: Send + 'static>(
    files: Arc<HistoryFiles>,
    body: Body,
    work: fn(&HistoryFiles, &Q) -> io::Result<A>,
) -> Result<Json<A>, Failure> {
    /// Enough for 50,000 apps.
    const MAX_BODY_BYTES: usize = 32 << 20;
    let body = read_body(body, MAX_BODY_BYTES).await?;
    let done = spawn_blocking(move || work(&files, &serde_json::from_slice(&body)?)).await;
    let done = done.unwrap_or_else(|error| Err(error.into()));
    done.map(Json)
        .map_err(|error| Failure::unavailable(format!("the history of metrics: {error}")))
}

fn read_ring(path: &Path, minutes: &Range<u32>) -> io::Result<Rows> {
    let (file, mut rows) = (File::open(path)?, Rows::new());
    for run in ring::runs(minutes) {
        let mut bytes = vec![0; run.len() * RECORD_BYTES];
        file.read_exact_at(&mut bytes, ring::offset(run.start))?;
        rows.extend(ring::decode(run.start, &bytes));
    }
    Ok(rows)
}

/// The entries of a directory; none if there is no such directory.
fn names(dir: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

/// The minute in which a ring was last written.
fn written(ring: &Path) -> u32 {
    let time = fs::metadata(ring).and_then(|file| file.modified()).ok();
    let since = time.and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    since.map_or(u32::MAX, |since| ring::minute(since.as_secs() * 1000))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    const ROW: Row = [Some(1.0); 4];

    fn batch(apps: usize, rings: usize) -> Batch {
        let apps: BTreeSet<_> = (0..apps).map(|app| app.to_string()).collect();
        let of = |app| (0..rings).map(move |ring| (format!("apps/{app}/{ring}"), ROW));
        Batch {
            minute: ring::minute(Time::now().as_millis()),
            rows: apps.iter().flat_map(of).collect(),
            apps,
        }
    }

    /// As `du` counts.
    fn used_bytes(path: &Path) -> u64 {
        let below = names(path).map(|name| used_bytes(&path.join(name)));
        fs::metadata(path).unwrap().blocks() * 512 + below.sum::<u64>()
    }

    #[test]
    fn a_week_of_100_apps_with_four_process_types_each_takes_less_than_100_mib() {
        let dir = tempfile::tempdir().unwrap();
        let (files, mut batch) = (HistoryFiles::new(dir.path()), batch(100, 5));
        // Some 200 records share a block of the disk, so this fills every block, and goes around the ring.
        let now = batch.minute;
        let last_record = now - now % MINUTES - MINUTES - 1;
        let minutes = (0..54).rev().map(|step| now - step * 200);
        for minute in [last_record].into_iter().chain(minutes) {
            batch.minute = minute;
            files.write(&batch).unwrap();
        }
        let mib = used_bytes(dir.path()) as f64 / f64::from(1 << 20);
        println!("{mib:.1} MiB");
        assert!(mib <= 100.0, "{mib}");
        let selection = Selection {
            paths: vec!["apps/7".to_owned(), "apps/8/0".to_owned()],
            minutes: 0..now + 1,
        };
        let rings = files.read(&selection).unwrap();
        assert_eq!((rings.len(), rings["apps/8/0"].len()), (6, 51));
    }

    #[test]
    fn files_are_pruned_once_an_hour_while_apps_and_rings_stay_the_same() {
        let dir = tempfile::tempdir().unwrap();
        let (files, mut batch) = (HistoryFiles::new(dir.path()), batch(1, 1));
        files.write(&batch).unwrap();
        let stray = dir.path().join("apps/gone");
        fs::create_dir(&stray).unwrap();
        for (later, stays) in [(0, true), (60, false)] {
            batch.minute += later;
            files.write(&batch).unwrap();
            assert_eq!(stray.exists(), stays);
        }
    }

    #[test]
    fn rings_go_with_their_app_after_a_week_without_rows_and_when_they_are_too_many() {
        let dir = tempfile::tempdir().unwrap();
        let files = HistoryFiles::new(dir.path());
        let count = |path| names(&dir.path().join(path)).count();
        let mut first = batch(2, MAX_RINGS + 5);
        first.rows.insert("hosts/a/machine".to_owned(), ROW);
        files.write(&first).unwrap();
        let mut later = batch(1, 0);
        later.rows.insert("apps/1/0".to_owned(), ROW);
        files.write(&later).unwrap();
        assert_eq!(["apps", "apps/0", "hosts"].map(count), [1, MAX_RINGS, 1]);
        // The controller's clock is a week ahead.
        later.minute += MINUTES + 1;
        files.write(&later).unwrap();
        assert_eq!(["apps", "apps/0", "hosts"].map(count), [1, MAX_RINGS, 1]);
        let week = std::time::Duration::from_secs(u64::from(MINUTES) * 60);
        for owner in ["apps/0", "hosts/a"].map(|it| dir.path().join(it)) {
            for name in names(&owner) {
                let file = File::open(owner.join(name)).unwrap();
                let modified = file.metadata().unwrap().modified().unwrap();
                file.set_modified(modified - week).unwrap();
            }
        }
        later.minute += 60;
        files.write(&later).unwrap();
        assert_eq!(["apps", "hosts"].map(count), [0, 0]);
        for outside in ["../a", "/a", "hosts/../../a"] {
            later.rows = [(outside.to_owned(), ROW)].into();
            files.write(&later).unwrap_err();
        }
    }
}
