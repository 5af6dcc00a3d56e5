//! What a host reads and writes of its jobs, without a mirror of the whole cell.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use flynn_discovery::{
    Backend, Error as StoreError,
    backend::{Change, Compare, Condition, Entry, ListOptions, Op, WatchEvent, list_all},
};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};

use crate::{
    Error, GroupId, HostId, Job, JobId, JobSpec, JobStatus, Phase, Result,
    cluster::Assignments,
    remote::{
        keys::CellKey,
        specs::{SpecHash, StoredJob},
        store_error,
    },
};

/// A host's jobs, kept up to date by one watch.
struct Assigned {
    backend: Arc<dyn Backend>,
    host: HostId,
    events: BoxStream<'static, flynn_discovery::Result<WatchEvent>>,
    jobs: BTreeMap<JobId, Arc<Job>>,
    /// The descriptions of its jobs, and of some that it had.
    specs: HashMap<SpecHash, Arc<JobSpec>>,
    sent: Assignments,
    /// The revision of the last list that the host was given, by this watch or an earlier one. Zero until it had jobs.
    given: Arc<AtomicU64>,
    has_ended: bool,
}

pub(super) fn assignments(
    backend: Arc<dyn Backend>,
    host: HostId,
    given: Arc<AtomicU64>,
) -> BoxStream<'static, Result<Vec<Arc<Job>>>> {
    let assigned = Assigned {
        events: backend.watch(&CellKey::jobs_of(&host)),
        backend,
        host,
        jobs: BTreeMap::new(),
        specs: HashMap::new(),
        sent: Assignments::default(),
        given,
        has_ended: false,
    };
    stream::unfold(assigned, |mut assigned| async move {
        let item = assigned.next().await?;
        Some((item, assigned))
    })
    .boxed()
}

impl Assigned {
    /// The next list that the host must be sent.
    async fn next(&mut self) -> Option<Result<Vec<Arc<Job>>>> {
        while !self.has_ended {
            let taken = match self.events.next().await? {
                Ok(event) => self.take(event).await,
                Err(error) => Err(error),
            };
            if let Err(error) = taken {
                self.has_ended = true;
                return Some(Err(store_error("following assignments", error)));
            }
            if let Some(jobs) = self.sent.changed(self.jobs.values().cloned()) {
                return Some(Ok(jobs));
            }
        }
        None
    }

    async fn take(&mut self, event: WatchEvent) -> flynn_discovery::Result<()> {
        let given = self.given.load(Ordering::Relaxed);
        let revision = match event {
            WatchEvent::Reset {
                entries, revision, ..
            } => {
                if entries.is_empty() && given > 0 {
                    check_that_there_is_a_cell(self.backend.as_ref()).await?;
                }
                // A restarted host needs the statuses that it reported before.
                let prefix = CellKey::statuses_of(&self.host);
                let statuses = list_all(self.backend.as_ref(), &prefix).await?;
                let statuses: HashMap<JobId, JobStatus> =
                    statuses.iter().filter_map(read_status).collect();
                if revision.0 < given {
                    check_current(self.backend.as_ref(), &self.host, &entries).await?;
                }
                self.read_specs(entries.iter().collect()).await?;
                self.jobs.clear();
                for entry in &entries {
                    self.put(entry, &statuses);
                }
                revision
            }
            WatchEvent::Changes { changes, revision } => {
                let entries = changes.iter().filter_map(|change| match change {
                    Change::Put(entry) => Some(entry),
                    _ => None,
                });
                self.read_specs(entries.collect()).await?;
                for change in changes {
                    match change {
                        Change::Put(entry) => self.put(&entry, &HashMap::new()),
                        Change::Delete(key) => {
                            if let Some(CellKey::Job(_, id)) = CellKey::parse(&key) {
                                self.jobs.remove(&id);
                            }
                        }
                        _ => {}
                    }
                }
                revision
            }
            _ => return Ok(()),
        };
        if given > 0 || !self.jobs.is_empty() {
            self.given.store(revision.0, Ordering::Relaxed);
        }
        self.specs.retain(|_, spec| Arc::strong_count(spec) > 1);
        Ok(())
    }

    fn put(&mut self, entry: &Entry, statuses: &HashMap<JobId, JobStatus>) {
        let Some(CellKey::Job(host, id)) = CellKey::parse(&entry.key) else {
            return;
        };
        let Some(mut job) = self.decode(&id, &host, entry) else {
            self.jobs.insert(id.clone(), unreadable(id, host));
            return;
        };
        if let Some(status) = statuses.get(&id) {
            job.status = status.clone();
        } else if let Some(known) = self.jobs.get(&id)
            && known.placed_at_ms == job.placed_at_ms
        {
            job.status = known.status.clone();
        }
        self.jobs.insert(id, Arc::new(job));
    }

    /// A job with its description.
    fn decode(&self, id: &JobId, host: &HostId, entry: &Entry) -> Option<Job> {
        let stored = match serde_json::from_slice::<StoredJob>(&entry.value) {
            Ok(stored) => stored,
            Err(error) => {
                tracing::error!(key = %entry.key, %error, "cannot read a job: it is not started, and goes on if it runs");
                return None;
            }
        };
        let spec = Arc::clone(self.specs.get(&stored.spec)?);
        Some(stored.with(id.clone(), host.clone(), spec))
    }

    /// Reads the unknown descriptions of these jobs. None of the jobs starts before the last one is read.
    async fn read_specs(&mut self, jobs: Vec<&Entry>) -> flynn_discovery::Result<()> {
        let unknown: HashSet<SpecHash> = jobs
            .into_iter()
            .filter_map(|job| Some(serde_json::from_slice::<StoredJob>(&job.value).ok()?.spec))
            .filter(|hash| !self.specs.contains_key(hash))
            .collect();
        let backend = &self.backend;
        let read = |hash| async move {
            let key = CellKey::Spec(hash).key().expect("a hash is a segment");
            (hash, backend.get(&key).await)
        };
        let mut reads = stream::iter(unknown).map(read).buffer_unordered(MAX_READS);
        while let Some((hash, entry)) = reads.next().await {
            let Some(entry) = entry? else {
                // The job has been removed meanwhile, and the watch will say so.
                continue;
            };
            match serde_json::from_slice(&entry.value) {
                Ok(spec) => drop(self.specs.insert(hash, spec)),
                Err(error) => {
                    tracing::error!(key = %entry.key, %error, "cannot read a description: its jobs are not started, and go on if they run");
                }
            }
        }
        Ok(())
    }
}

/// Tells a restored store from a member that is cut off. The old state of the latter would make the host stop its newer jobs.
async fn check_current(
    backend: &dyn Backend,
    host: &HostId,
    entries: &[Entry],
) -> flynn_discovery::Result<()> {
    let current = list_all(backend, &CellKey::jobs_of(host)).await?;
    let version = |entry: &Entry| entry.version;
    if current.iter().map(version).eq(entries.iter().map(version)) {
        return Ok(());
    }
    Err(StoreError::Unavailable {
        backend: backend.name(),
        why: "the watch began with an old state".to_owned(),
    })
}

/// A store that was emptied, or replaced by another, must not end all jobs of a cell.
async fn check_that_there_is_a_cell(backend: &dyn Backend) -> flynn_discovery::Result<()> {
    let options = ListOptions {
        limit: 1,
        ..ListOptions::default()
    };
    let placed = backend.list(&CellKey::sequences(), options).await?;
    if placed.entries.is_empty() {
        return Err(StoreError::Storage {
            backend: backend.name(),
            why: "the store has lost the cell: restore it. This host's jobs go on meanwhile; to begin anew, restart its daemon"
                .to_owned(),
            source: None,
        });
    }
    Ok(())
}

/// Stands for a job whose record or description this program cannot read because a later version wrote it. It is listed as
/// ended, but not as stopping: a host that runs the job lets it run, and a host that does not run it does not start it.
fn unreadable(id: JobId, host: HostId) -> Arc<Job> {
    let group = GroupId::parse("unreadable").expect("letters are an id");
    let mut job = Job::new(id, group, host, JobSpec::default());
    job.status.phase = Phase::Done;
    Arc::new(job)
}

fn read_status(entry: &Entry) -> Option<(JobId, JobStatus)> {
    let CellKey::Status(_, id) = CellKey::parse(&entry.key)? else {
        return None;
    };
    Some((id, serde_json::from_slice(&entry.value).ok()?))
}

pub(super) async fn report(
    backend: &dyn Backend,
    host: &HostId,
    statuses: Vec<(JobId, JobStatus)>,
) -> Result<()> {
    // The newest of each job.
    let statuses: BTreeMap<JobId, JobStatus> = statuses.into_iter().collect();
    let mut writes = Vec::with_capacity(statuses.len());
    for (id, status) in statuses {
        let value = serde_json::to_vec(&status).map_err(|error| Error::Invalid {
            what: format!("status of job {id}"),
            why: error.to_string(),
        })?;
        let compare = Compare {
            key: CellKey::Job(host.clone(), id.clone()).key()?,
            condition: Condition::Present,
        };
        let op = Op::put(CellKey::Status(host.clone(), id).key()?, value);
        writes.push((compare, op));
    }
    for batch in writes.chunks(backend.limits().ops / 2) {
        report_batch(backend, host, batch.to_vec()).await?;
    }
    Ok(())
}

async fn report_batch(
    backend: &dyn Backend,
    host: &HostId,
    mut batch: Vec<(Compare, Op)>,
) -> Result<()> {
    for _ in 0..MAX_ATTEMPTS {
        if batch.is_empty() {
            return Ok(());
        }
        let (compares, ops) = batch.iter().cloned().unzip();
        match backend.commit(compares, ops).await {
            Ok(_) => return Ok(()),
            Err(StoreError::Conflict { .. }) => {
                // The cell has forgotten some of these jobs: reports on them are dropped.
                let prefix = CellKey::jobs_of(host);
                let wanted = list_all(backend, &prefix)
                    .await
                    .map_err(|error| store_error("reporting", error))?;
                batch.retain(|(compare, _)| wanted.iter().any(|entry| entry.key == compare.key));
            }
            Err(error) => return Err(store_error("reporting", error)),
        }
    }
    Err(Error::Store {
        operation: "reporting",
        is_transient: true,
        source: "jobs were removed faster than they could be reported on".into(),
    })
}

/// How many descriptions a host reads at once.
const MAX_READS: usize = 32;
/// How often a report is tried while jobs are being removed.
const MAX_ATTEMPTS: usize = 8;
