//! A journal in a file.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use flynn_discovery::rewritten;
use flynn_sched::JobId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Change, Journal, Record};
use crate::{Error, Result, durable, error::blocking};

/// A journal in one file: a line of JSON per change, synced before it is acknowledged. The file is compacted when most lines are
/// outdated.
///
/// The first line holds the format's version; older releases do not write that line, and skip it. Lines and fields that this release
/// does not understand are preserved.
#[derive(Debug, Clone)]
pub struct FileJournal {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    /// `None` before the first use, and after a failure that left the file in doubt: it is then written anew.
    file: Option<File>,
    is_loaded: bool,
    jobs: BTreeMap<JobId, Kept>,
    /// Lines of a later release in which no job id was found.
    unknown_lines: Vec<Vec<u8>>,
    /// Lines in the file.
    lines: usize,
}

/// What the journal holds of a job.
#[derive(Debug)]
struct Kept {
    /// `None`: this release cannot read it.
    record: Option<Record>,
    /// The change that wrote it, as the file has it.
    line: Vec<u8>,
}

/// The first line.
#[derive(Debug, Serialize, Deserialize)]
struct Header {
    version: u32,
}

impl FileJournal {
    /// The version of the format that this release writes. A higher number says that the meaning of a field has changed.
    pub const VERSION: u32 = 1;

    /// A journal in the file `path`, which need not exist yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            inner: Arc::new(Mutex::new(Inner {
                path: path.into(),
                file: None,
                is_loaded: false,
                jobs: BTreeMap::new(),
                unknown_lines: Vec::new(),
                lines: 0,
            })),
        }
    }

    async fn with<T: Send + 'static>(
        &self,
        what: &'static str,
        action: impl FnOnce(&mut Inner) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let inner = Arc::clone(&self.inner);
        blocking(move || {
            let mut inner = inner.lock();
            action(&mut inner).map_err(|e| Error::file(what, &inner.path, e))
        })
        .await
    }
}

#[async_trait]
impl Journal for FileJournal {
    async fn load(&self) -> Result<Vec<Record>> {
        self.with("read", |inner| {
            inner.load()?;
            let records = inner.jobs.values().filter_map(|kept| kept.record.clone());
            Ok(records.collect())
        })
        .await
    }

    async fn apply(&self, changes: Vec<Change>) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        self.with("write", |inner| {
            inner.load()?;
            inner.apply(changes)
        })
        .await
    }
}

impl Inner {
    fn load(&mut self) -> io::Result<()> {
        if self.is_loaded {
            return Ok(());
        }
        let bytes = match fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(e) => return Err(e),
        };
        let path = self.path.display().to_string();
        for (index, line) in bytes.split_inclusive(|b| *b == b'\n').enumerate() {
            let Some(line) = line.strip_suffix(b"\n") else {
                // What a crash tore was not acknowledged.
                tracing::warn!(%path, "the journal's last line is torn and is left out");
                break;
            };
            if let Err(error) = self.take(line) {
                tracing::error!(%path, line = index + 1, %error, "a line of the journal cannot be read: its job runs on, and the cell says whether it is wanted");
            }
        }
        self.is_loaded = true;
        Ok(())
    }

    /// Takes in a line of the file, also one that it cannot read.
    fn take(&mut self, line: &[u8]) -> serde_json::Result<()> {
        // Of a damaged line nothing is kept.
        let value: Value = serde_json::from_slice(line)?;
        if Header::deserialize(&value).is_ok() {
            return Ok(());
        }
        let change = Change::deserialize(&value);
        let id = JobId::deserialize(&value["put"]["job"]["id"]);
        let line = line.to_owned();
        match (change, id) {
            (Ok(Change::Put(record)), _) => self.keep(record.job.id.clone(), Some(*record), line),
            (Ok(Change::Remove(id)), _) => drop(self.jobs.remove(&id)),
            (Err(error), Ok(id)) => {
                self.keep(id, None, line);
                return Err(error);
            }
            (Err(error), Err(_)) => {
                self.unknown_lines.push(line);
                return Err(error);
            }
        }
        Ok(())
    }

    fn keep(&mut self, id: JobId, record: Option<Record>, line: Vec<u8>) {
        self.jobs.insert(id, Kept { record, line });
    }

    fn apply(&mut self, changes: Vec<Change>) -> io::Result<()> {
        let mut lines = Vec::new();
        let count = changes.len();
        for change in changes {
            let mut line = serde_json::to_vec(&change)?;
            // Also when writing fails: the next attempt writes the whole state anew.
            match change {
                Change::Put(record) => {
                    let id = record.job.id.clone();
                    if let Some(before) = self.jobs.get(&id) {
                        line = rewritten::<Change>(&before.line, line);
                    }
                    self.keep(id, Some(*record), line.clone());
                }
                Change::Remove(id) => drop(self.jobs.remove(&id)),
            }
            lines.append(&mut line);
            lines.push(b'\n');
        }
        if self.lines + count > 2 * self.jobs.len() + COMPACT_SLACK {
            self.file = None;
        }
        let Some(file) = &mut self.file else {
            return self.rewrite();
        };
        let appended = file.write_all(&lines).and_then(|()| file.sync_data());
        match appended {
            Ok(()) => self.lines += count,
            // What the file holds now is in doubt.
            Err(_) => self.file = None,
        }
        appended
    }

    /// Writes the present state to a new file, which then takes the place of the old one.
    fn rewrite(&mut self) -> io::Result<()> {
        let dir = self.path.parent().unwrap_or_else(|| Path::new("."));
        fs::create_dir_all(dir)?;
        let header = serde_json::to_vec(&Header {
            version: FileJournal::VERSION,
        })?;
        let jobs = self.jobs.values().map(|kept| &kept.line);
        let all: Vec<&Vec<u8>> = [&header]
            .into_iter()
            .chain(jobs)
            .chain(&self.unknown_lines)
            .collect();
        let mut text = Vec::new();
        for line in &all {
            text.extend_from_slice(line);
            text.push(b'\n');
        }
        self.file = Some(durable::replace(&self.path, &text)?);
        self.lines = all.len();
        Ok(())
    }
}

/// How many lines may be old before the file is written anew.
const COMPACT_SLACK: usize = 500;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flynn_sched::{GroupId, HostId, Job, JobStatus, Phase};

    use super::*;

    fn record(id: &str, restarts: u32) -> Change {
        Change::Put(Box::new(Record {
            job: Job::new(
                JobId::parse(id).unwrap(),
                GroupId::parse("g").unwrap(),
                HostId::parse("h").unwrap(),
                Arc::default(),
            ),
            status: JobStatus {
                restarts,
                ..JobStatus::default()
            },
        }))
    }

    async fn ids(journal: &FileJournal) -> Vec<String> {
        let records = journal.load().await.unwrap();
        records.iter().map(|r| r.job.id.to_string()).collect()
    }

    #[tokio::test]
    async fn what_was_applied_is_there_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let journal = FileJournal::new(&path);
        journal
            .apply(vec![record("a", 0), record("b", 0)])
            .await
            .unwrap();
        journal
            .apply(vec![Change::Remove(JobId::parse("a").unwrap())])
            .await
            .unwrap();
        assert_eq!(ids(&FileJournal::new(&path)).await, ["b"]);
    }

    #[tokio::test]
    async fn a_torn_end_is_cut_off_and_writing_goes_on() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let journal = FileJournal::new(&path);
        journal.apply(vec![record("a", 0)]).await.unwrap();
        journal.apply(vec![record("b", 0)]).await.unwrap();
        let whole = fs::read(&path).unwrap();
        let mut ends = whole.iter().enumerate().filter(|(_, b)| **b == b'\n');
        // Behind the version and the first job.
        let (begun, _) = ends.nth(1).unwrap();
        for cut in begun + 2..whole.len() {
            fs::write(&path, &whole[..cut]).unwrap();
            let journal = FileJournal::new(&path);
            assert_eq!(ids(&journal).await, ["a"], "cut at {cut}");
            journal.apply(vec![record("c", 0)]).await.unwrap();
            assert_eq!(ids(&FileJournal::new(&path)).await, ["a", "c"]);
        }
    }

    #[tokio::test]
    async fn a_line_that_cannot_be_read_costs_only_what_it_says() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let changes = ["a", "b", "c"].map(|id| record(id, 0)).to_vec();
        FileJournal::new(&path).apply(changes).await.unwrap();
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.replacen(r#""phase":""#, r#""phase":"un"#, 1)).unwrap();
        assert_eq!(ids(&FileJournal::new(&path)).await, ["b", "c"]);
    }

    /// What the release before this one wrote, and what one after it may write.
    const BEFORE: &str = include_str!("testdata/journal-0");
    const AFTER: &str = include_str!("testdata/journal-later");

    #[tokio::test]
    async fn what_the_release_before_wrote_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        fs::write(&path, BEFORE).unwrap();
        let records = FileJournal::new(&path).load().await.unwrap();
        let [web, done] = &records[..] else {
            panic!("{records:?}")
        };
        assert_eq!((web.job.spec.args.len(), web.status.phase), (3, Phase::Up));
        assert_eq!(web.status.ports, [11779]);
        assert_eq!(done.status.exit_status, Some(0));
    }

    #[tokio::test]
    async fn what_a_later_release_wrote_outlives_this_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        fs::write(&path, AFTER).unwrap();
        let journal = FileJournal::new(&path);
        let mut records = journal.load().await.unwrap();
        // The phase of the other job is not known yet.
        assert_eq!(records.len(), 1);
        let mut web = records.remove(0);
        assert_eq!((web.job.id.as_str(), web.status.phase), ("web", Phase::Up));
        web.status.restarts += 1;
        journal
            .apply(vec![Change::Put(Box::new(web))])
            .await
            .unwrap();

        let lines = |text: &str| -> Vec<Value> {
            let lines = text.lines().skip(1).map(serde_json::from_str);
            lines.collect::<Result<_, _>>().unwrap()
        };
        let mut expected = lines(AFTER);
        for line in &mut expected {
            if line["put"]["job"]["id"] == "web" {
                line["put"]["status"]["restarts"] = 3.into();
            }
        }
        assert_eq!(lines(&fs::read_to_string(&path).unwrap()), expected);
        let gone = JobId::parse("asleep").unwrap();
        journal.apply(vec![Change::Remove(gone)]).await.unwrap();
        let text = fs::read_to_string(&path).unwrap();
        FileJournal::new(&path)
            .apply(vec![record("new", 0)])
            .await
            .unwrap();
        let after = fs::read_to_string(&path).unwrap();
        assert!(
            text.contains("asleep") && !after.contains("asleep"),
            "{after}"
        );
    }

    #[tokio::test]
    async fn a_journal_with_many_changes_stays_small() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let journal = FileJournal::new(&path);
        for round in 0..60 {
            let changes = (0..20).map(|i| record("a", round * 20 + i)).collect();
            journal.apply(changes).await.unwrap();
        }
        let lines = fs::read_to_string(&path).unwrap().lines().count();
        assert!(lines <= COMPACT_SLACK + 22, "{lines} lines");
        let records = FileJournal::new(&path).load().await.unwrap();
        assert_eq!(records[0].status.restarts, 1199);
    }
}
