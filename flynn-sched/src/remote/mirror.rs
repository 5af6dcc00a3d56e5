//! The mirror: a copy of the stored cell that one watch keeps up to date.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use flynn_discovery::{
    Backend,
    backend::{Change, Entry, Revision, WatchEvent},
};
use futures::{StreamExt, stream::BoxStream};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    ClusterState, Error, Group, GroupId, GroupKind, Host, HostId, Job, JobId, JobSpec, Resources,
    clock::Clock,
    cluster::Published,
    remote::{
        AdmittedWorker,
        keys::CellKey,
        specs::{SpecHash, Specs, StoredJob, described},
        versions::Versions,
    },
};

/// The cell at one revision, with the versions of the keys that commits compare.
#[derive(Debug, Clone, Default)]
pub(super) struct Mirror {
    pub(super) state: Arc<ClusterState>,
    versions: Versions,
    specs: Specs,
    /// The description of each job.
    described: imbl::OrdMap<JobId, SpecHash>,
    workers: imbl::OrdMap<HostId, AdmittedWorker>,
    /// Records of jobs and groups as another release wrote them, where this one would not write the same.
    unread: imbl::OrdMap<CellKey, Bytes>,
}

impl Mirror {
    /// The version of a key, if it exists.
    pub(super) fn version(&self, key: &CellKey) -> Option<Revision> {
        match key {
            CellKey::Job(host, id) => {
                let is_there = self.state.job(id).is_some_and(|job| job.host == *host);
                let version = self.state.job_version(id).filter(|_| is_there);
                version.map(Revision)
            }
            key => self.versions.get(key),
        }
    }

    /// `value`, plus the fields of the stored record that only another release understands.
    pub(super) fn rewritten<T>(&self, key: &CellKey, value: Vec<u8>) -> Vec<u8>
    where
        T: Serialize + DeserializeOwned,
    {
        match self.unread.get(key) {
            Some(record) => flynn_discovery::rewritten::<T>(record, value),
            None => value,
        }
    }

    /// The keys of stored descriptions that no job needs, with their versions.
    pub(super) fn unneeded_descriptions(&self) -> impl Iterator<Item = (CellKey, Revision)> {
        self.specs.unneeded().filter_map(|hash| {
            let key = CellKey::Spec(*hash);
            let version = self.versions.get(&key)?;
            Some((key, version))
        })
    }

    /// The cell after one event.
    pub(super) fn after(&self, event: WatchEvent, now_ms: u64) -> Self {
        match event {
            WatchEvent::Reset {
                entries, revision, ..
            } => {
                let mut next = Self::default();
                let parsed = |entry: Entry| Some((CellKey::parse(&entry.key)?, entry));
                let mut entries: Vec<_> = entries.into_iter().filter_map(parsed).collect();
                entries.sort_by(|(a, _), (b, _)| a.cmp(b));
                for (key, entry) in entries {
                    next.put(key, &entry, now_ms);
                }
                next.state_mut().remember(&self.state);
                next.state_mut().reach(revision.0);
                next
            }
            WatchEvent::Changes { changes, revision } => {
                let mut next = self.clone();
                // First, since another job may have the id of one that was removed.
                for (host, id) in removed_jobs(&changes) {
                    next.remove_job(&host, &id, revision);
                }
                let (puts, deletes) = sorted(changes);
                for (key, entry) in puts {
                    next.put(key, &entry, now_ms);
                }
                for key in deletes {
                    next.delete(&key, revision, now_ms);
                }
                next.state_mut().reach(revision.0);
                next
            }
            _ => self.clone(),
        }
    }
}

/// The jobs that were removed, also if another job was started under the same key since. A status is deleted only together
/// with its job.
fn removed_jobs(changes: &[Change]) -> Vec<(HostId, JobId)> {
    let removed = changes.iter().filter_map(|change| match change {
        Change::Delete(key) => match CellKey::parse(key)? {
            CellKey::Job(host, id) | CellKey::Status(host, id) => Some((host, id)),
            _ => None,
        },
        _ => None,
    });
    removed.collect()
}

/// The last change of each key, puts and deletes apart, each in the order of [`CellKey`]. Hosts and descriptions are
/// deleted last, after the jobs that refer to them.
fn sorted(changes: Vec<Change>) -> (Vec<(CellKey, Entry)>, Vec<CellKey>) {
    let mut last = BTreeMap::new();
    for change in changes {
        let (key, entry) = match change {
            Change::Put(entry) => (CellKey::parse(&entry.key), Some(entry)),
            Change::Delete(key) => (CellKey::parse(&key), None),
            _ => continue,
        };
        if let Some(key) = key {
            last.insert(key, entry);
        }
    }
    let (mut puts, mut deletes) = (Vec::new(), Vec::new());
    for (key, entry) in last {
        match entry {
            Some(entry) => puts.push((key, entry)),
            None => deletes.push(key),
        }
    }
    deletes.sort_by_key(|key| matches!(key, CellKey::Known(_) | CellKey::Spec(_)));
    (puts, deletes)
}

/// How events change a mirror.
impl Mirror {
    fn state_mut(&mut self) -> &mut ClusterState {
        Arc::make_mut(&mut self.state)
    }

    /// Keeps the raw record if writing the parsed value again would change it: it may have fields of a later release.
    fn compare(&mut self, key: &CellKey, record: &Bytes, read: &impl Serialize) {
        if serde_json::to_vec(read).is_ok_and(|written| written == *record) {
            self.unread.remove(key);
        } else {
            self.unread.insert(key.clone(), record.clone());
        }
    }

    fn put(&mut self, key: CellKey, entry: &Entry, now_ms: u64) {
        let version = entry.version.0;
        match &key {
            CellKey::Host(id) => {
                let host = read::<Host>(&entry.value, &key).filter(|host| host.id == *id);
                let host = self.as_admitted(host.unwrap_or_else(|| unreadable_host(id)));
                let created = entry.created.0;
                self.state_mut()
                    .put_host(Arc::new(host), created, version, now_ms);
            }
            CellKey::Known(id) => {
                let is_alive = self.versions.get(&CellKey::Host(id.clone())).is_some();
                if !is_alive
                    && let Some(host) = read::<Host>(&entry.value, &key)
                    && host.id == *id
                {
                    let host = self.as_admitted(host);
                    self.state_mut().put_lost_host(Arc::new(host), now_ms);
                }
            }
            CellKey::Group(id) => {
                let group = read::<Group>(&entry.value, &key).filter(|group| group.id == *id);
                if let Some(group) = &group {
                    self.compare(&key, &entry.value, group);
                }
                let mut group = group.unwrap_or_else(|| unreadable(id));
                let before = self.state.group(id).map(|group| Arc::clone(&group.spec));
                if before.as_ref() != Some(&group.spec) {
                    self.unshare(before);
                }
                if let Some(hash) = hash_of(&group.spec) {
                    // A cell of many equal jobs keeps one description.
                    group.spec = self.specs.share(hash, group.spec);
                }
                self.state_mut().put_group(Arc::new(group), version);
            }
            CellKey::Spec(hash) => {
                // The description under a hash never changes.
                if self.specs.get(hash).is_none()
                    && let Some(spec) = read::<JobSpec>(&entry.value, &key)
                {
                    self.specs.share(*hash, Arc::new(spec));
                }
                self.specs.stored(hash);
            }
            CellKey::Job(host, id) => {
                match self.job(host, id, entry, &key) {
                    Some(job) => {
                        // A worker may have damaged or deleted its records, and is a worker all the same.
                        if self.state.host(host).is_none() {
                            let lost = Host::new(host.clone(), Resources::default());
                            let lost = self.as_admitted(lost);
                            self.state_mut().put_lost_host(Arc::new(lost), now_ms);
                        }
                        self.state_mut().put_job(Arc::new(job), version, now_ms);
                    }
                    None => self.specs.has_unread_jobs = true,
                }
                // The state knows its version.
                return;
            }
            CellKey::Status(host, id) => {
                if self.state.job(id).is_some_and(|job| job.host == *host)
                    && let Some(status) = read(&entry.value, &key)
                {
                    self.state_mut().put_status(id, status, version);
                }
                return;
            }
            CellKey::Note(group) => {
                if let Some(status) = read(&entry.value, &key) {
                    self.state_mut().put_note(group, Arc::new(status), version);
                }
                return;
            }
            CellKey::Quota(namespace) => {
                if let Some(quota) = read::<crate::quota::Quota>(&entry.value, &key)
                    && quota.namespace == *namespace
                {
                    self.state_mut().put_quota(Arc::new(quota));
                }
            }
            CellKey::Worker(host) => {
                self.workers.remove(host);
                if let Ok(admitted) = serde_json::from_slice(&entry.value) {
                    self.workers.insert(host.clone(), admitted);
                }
            }
            CellKey::HostSeq(_) | CellKey::QuotaSeq(_) => {}
            CellKey::GroupSeq(id) => self.state_mut().touch_group(id, version),
        }
        self.versions.insert(key, entry.version);
    }

    /// The host's record, limited to what it was admitted with: a worker may be compromised.
    fn as_admitted(&self, mut host: Host) -> Host {
        let worker = CellKey::Worker(host.id.clone());
        host.is_worker = self.versions.get(&worker).is_some();
        if let Some(admitted) = self.workers.get(&host.id) {
            host.addr.clone_from(&admitted.addr);
            host.capacity = host.capacity.min(&admitted.capacity);
        }
        host
    }

    /// Reads a job, and counts that it needs its description.
    fn job(&mut self, host: &HostId, id: &JobId, entry: &Entry, key: &CellKey) -> Option<Job> {
        let stored = read::<StoredJob>(&entry.value, key)?;
        self.compare(key, &entry.value, &stored);
        let hash = stored.spec;
        let Some(spec) = self.specs.get(&hash).cloned() else {
            tracing::error!(%key, %hash, "a job's description is missing, and the job is left out");
            return None;
        };
        self.specs.hold(&hash);
        if let Some(before) = self.described.insert(id.clone(), hash) {
            self.specs.release(&before);
        }
        Some(stored.with(id.clone(), host.clone(), spec))
    }

    fn remove_job(&mut self, host: &HostId, id: &JobId, revision: Revision) {
        if self.state.job(id).is_some_and(|job| job.host == *host) {
            self.state_mut().remove_job(id, revision.0);
            self.unread.remove(&CellKey::Job(host.clone(), id.clone()));
            if let Some(hash) = self.described.remove(id) {
                self.specs.release(&hash);
            }
        }
    }

    fn delete(&mut self, key: &CellKey, revision: Revision, now_ms: u64) {
        self.versions.remove(key);
        let version = revision.0;
        match key {
            CellKey::Host(id) => self.state_mut().lose_host(id, now_ms),
            CellKey::Known(id) => {
                if self.versions.get(&CellKey::Host(id.clone())).is_none() {
                    self.state_mut().remove_host(id, now_ms);
                }
            }
            CellKey::Group(id) => {
                let spec = self.state.group(id).map(|group| Arc::clone(&group.spec));
                self.state_mut().remove_group(id, version);
                self.unread.remove(key);
                self.unshare(spec);
            }
            CellKey::Spec(hash) => self.specs.forget(hash),
            CellKey::Note(group) => self.state_mut().put_note(group, Arc::default(), version),
            CellKey::Quota(namespace) => self.state_mut().remove_quota(namespace),
            CellKey::Worker(host) => drop(self.workers.remove(host)),
            // Jobs were removed before anything else.
            CellKey::Job(..)
            | CellKey::Status(..)
            | CellKey::HostSeq(_)
            | CellKey::GroupSeq(_)
            | CellKey::QuotaSeq(_) => {}
        }
    }

    /// Forgets the description of a group that is no more, if no key and no job has it.
    fn unshare(&mut self, spec: Option<Arc<JobSpec>>) {
        if let Some(hash) = spec.and_then(|spec| hash_of(&spec))
            && self.versions.get(&CellKey::Spec(hash)).is_none()
        {
            self.specs.forget(&hash);
        }
    }
}

fn hash_of(spec: &JobSpec) -> Option<SpecHash> {
    described(spec).ok().map(|(hash, _)| hash)
}

/// Stands for a group whose record this program cannot read because a later version wrote it. No scheduler takes it, so its
/// jobs run on.
fn unreadable(id: &GroupId) -> Group {
    Group {
        scheduler: Some("unreadable".to_owned()),
        priority: u8::MAX,
        ..Group::new(
            id.clone(),
            GroupKind::Service { count: 0 },
            JobSpec::default(),
        )
    }
}

/// Stands for a live host whose record this program cannot read because a later version wrote it. Its jobs run on, and no other is
/// placed there.
fn unreadable_host(id: &HostId) -> Host {
    Host {
        unhealthy: Some("this release cannot read its record".to_owned()),
        ..Host::new(id.clone(), Resources::default())
    }
}

/// Reads a value. One that cannot be read is logged and left out, so that all others still count.
fn read<T: DeserializeOwned>(value: &Bytes, key: &CellKey) -> Option<T> {
    match serde_json::from_slice(value) {
        Ok(value) => Some(value),
        Err(error) => {
            tracing::error!(%key, %error, "a value of the cell cannot be read and is left out");
            None
        }
    }
}

/// What is known of the cell.
#[derive(Debug, Clone)]
pub(super) enum View {
    /// Nothing yet.
    Loading,
    /// The newest mirror.
    Ready(Arc<Mirror>),
    /// The watch ended with an error; it is begun anew after a pause.
    Failed(WatchFailed),
}

/// Why the watch ended.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{why}")]
pub(super) struct WatchFailed {
    why: String,
    /// Is it worth waiting for the next watch?
    pub(super) is_transient: bool,
}

impl WatchFailed {
    pub(super) fn into_error(self) -> Error {
        Error::Store {
            operation: "watching the cell",
            is_transient: self.is_transient,
            source: Box::new(self),
        }
    }
}

/// The task that keeps a mirror fresh, started on first use and ended with the last handle.
#[derive(Debug, Default)]
pub(super) struct Follow(OnceLock<Following>);

#[derive(Debug)]
struct Following {
    views: Published<View>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Following {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Follow {
    /// The present view and those that follow.
    pub(super) fn views(
        self: &Arc<Self>,
        backend: &Arc<dyn Backend>,
        clock: &Arc<dyn Clock>,
    ) -> BoxStream<'static, View> {
        let following = self.0.get_or_init(|| {
            let views = Published::new(View::Loading);
            let task = follow(Arc::clone(backend), Arc::clone(clock), views.clone());
            Following {
                views,
                task: tokio::spawn(task),
            }
        });
        // A stream keeps the task alive as a handle does.
        let owner = Arc::clone(self);
        following
            .views
            .follow()
            .inspect(move |_| {
                let _ = &owner;
            })
            .boxed()
    }
}

async fn follow(backend: Arc<dyn Backend>, clock: Arc<dyn Clock>, views: Published<View>) {
    let mut mirror = Arc::new(Mirror::default());
    loop {
        let mut events = backend.watch(&CellKey::prefix());
        let (why, is_transient) = loop {
            match events.next().await {
                Some(Ok(event)) => {
                    mirror = Arc::new(mirror.after(event, clock.now_ms()));
                    views.set(View::Ready(Arc::clone(&mirror)));
                    // Many events may wait: let other tasks run in between, such as those of the store.
                    tokio::task::yield_now().await;
                }
                Some(Err(error)) => break (error.to_string(), error.is_transient()),
                None => break ("the watch ended".to_owned(), true),
            }
        };
        tracing::warn!(%why, "the watch on the cell ended, beginning anew");
        views.set(View::Failed(WatchFailed { why, is_transient }));
        tokio::time::sleep(PAUSE).await;
    }
}

/// Between the end of a watch and the next.
const PAUSE: Duration = Duration::from_secs(1);
