//! Turns accepted changes into the compares and ops of one commit of the store. Pure.
//!
//! A commit compares the keys on which its decision rests: those of the hosts on which it places jobs, of the groups that
//! it guards, and of the quotas that it uses. It also writes a sequence key for each host and group whose placements it
//! changes. So of two commits that rest on the same host or group, the store refuses the second.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use flynn_discovery::backend::{Compare, Condition, Limits, Op};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    ClusterState, Error, Eviction, Group, GroupId, GroupStatus, HostId, Job, JobId, Result,
    Transaction,
    remote::{
        keys::CellKey,
        mirror::Mirror,
        specs::{Descriptions, StoredJob},
    },
    transaction::{Applied, Change, Mode},
};

/// What one commit compares and writes.
#[derive(Debug, Default)]
pub(super) struct Writes {
    /// What must hold, as the mirror has it.
    compares: BTreeMap<CellKey, Condition>,
    /// New values; `None` deletes the key.
    ops: BTreeMap<CellKey, Option<Bytes>>,
    /// Of all new values together.
    bytes: usize,
}

impl Writes {
    /// What carries out the accepted changes of a transaction.
    pub(super) fn of(
        mirror: &Mirror,
        transaction: &Transaction,
        applied: &Applied,
    ) -> Result<Self> {
        let guarded = transaction
            .changes
            .iter()
            .filter_map(|change| match change {
                Change::ExpectGroup { group, .. } => Some(group),
                _ => None,
            });
        let mut writer = Writer {
            mirror,
            after: &applied.state,
            guarded: guarded.collect(),
            descriptions: Descriptions::default(),
            writes: Self::default(),
        };
        for change in &applied.accepted {
            writer.change(change)?;
        }
        if transaction.mode == Mode::AllOrNothing && !writer.writes.ops.is_empty() {
            // The whole rests on its guards, also on those of groups that it does not change.
            for group in writer.guarded.clone() {
                writer.expect_group(group);
            }
        }
        Ok(writer.writes)
    }

    /// Does it change a key? It does not if it only deletes keys that the mirror lacks.
    pub(super) fn has_effect(&self, mirror: &Mirror) -> bool {
        self.ops.iter().any(|(key, value)| match key {
            _ if value.is_some() => true,
            CellKey::Note(group) => mirror.state.group_status(group).is_some(),
            key => mirror.version(key).is_some(),
        })
    }

    /// The groups whose versions it changes.
    pub(super) fn groups(&self) -> impl Iterator<Item = &GroupId> {
        self.ops.keys().filter_map(|key| match key {
            CellKey::Group(group) | CellKey::GroupSeq(group) => Some(group),
            _ => None,
        })
    }

    /// As the store wants it. `None` if it is too large for the store, or would delay other writers.
    pub(super) fn for_store(&self, limits: &Limits) -> Result<Option<(Vec<Compare>, Vec<Op>)>> {
        if self.compares.len() + self.ops.len() > limits.ops || self.bytes > MAX_BYTES {
            return Ok(None);
        }
        let compare = |(key, condition): (&CellKey, &Condition)| {
            let (key, condition) = (key.key()?, *condition);
            Ok(Compare { key, condition })
        };
        let op = |(key, value): (&CellKey, &Option<Bytes>)| {
            let key = key.key()?;
            Ok(match value {
                Some(value) => Op::put(key, value.clone()),
                None => Op::delete(key),
            })
        };
        let compares: Vec<_> = self.compares.iter().map(compare).collect::<Result<_>>()?;
        let ops: Vec<_> = self.ops.iter().map(op).collect::<Result<_>>()?;
        let fits = limits.check(&compares, &ops).is_ok();
        Ok(fits.then_some((compares, ops)))
    }

    fn put_bytes(&mut self, key: CellKey, value: Bytes) {
        self.bytes += value.len();
        if let Some(Some(before)) = self.ops.insert(key, Some(value)) {
            self.bytes -= before.len();
        }
    }

    fn delete(&mut self, key: CellKey) {
        if let Some(Some(before)) = self.ops.insert(key, None) {
            self.bytes -= before.len();
        }
    }

    /// Gives the key a new version.
    fn touch(&mut self, key: CellKey) {
        self.put_bytes(key, Bytes::new());
    }
}

/// Writes down one change after the other.
struct Writer<'a> {
    mirror: &'a Mirror,
    /// The state after all of them.
    after: &'a ClusterState,
    guarded: BTreeSet<&'a GroupId>,
    descriptions: Descriptions,
    writes: Writes,
}

impl Writer<'_> {
    fn change(&mut self, change: &Change) -> Result<()> {
        match change {
            Change::Start(job) => self.start(job)?,
            Change::Stop(id) => {
                self.rewrite(id)?;
            }
            Change::Evict { job, why } => self.evict(job, why)?,
            Change::Remove(id) => self.remove(id),
            Change::PutGroup(group) => {
                self.put::<Group>(CellKey::Group(group.id.clone()), group)?;
                self.guard(&group.id);
            }
            Change::RemoveGroup(group) => {
                self.writes.delete(CellKey::Group(group.clone()));
                self.writes.delete(CellKey::Note(group.clone()));
                // The group and its last job may be removed at the same time: one of the two changes must delete this key.
                self.expect(CellKey::GroupSeq(group.clone()));
                self.touch_group(group);
            }
            Change::Note { group, status } => {
                self.expect_not_removed(group);
                self.guard(group);
                let note = CellKey::Note(group.clone());
                if **status == GroupStatus::default() {
                    self.writes.delete(note);
                } else {
                    self.put(note, status)?;
                }
            }
            Change::ForgetHost(id) => {
                self.expect_absent(CellKey::Host(id.clone()));
                self.expect(CellKey::HostSeq(id.clone()));
                self.writes.delete(CellKey::Known(id.clone()));
                self.writes.delete(CellKey::HostSeq(id.clone()));
            }
            Change::PutQuota(quota) => {
                let key = CellKey::Quota(quota.namespace.clone());
                self.put(key, quota)?;
            }
            Change::RemoveQuota(namespace) => {
                self.writes.delete(CellKey::Quota(namespace.clone()));
                self.writes.delete(CellKey::QuotaSeq(namespace.clone()));
            }
            Change::ExpectGroup { .. } => {}
        }
        Ok(())
    }

    fn start(&mut self, job: &Job) -> Result<()> {
        self.expect(CellKey::Host(job.host.clone()));
        self.expect(CellKey::HostSeq(job.host.clone()));
        self.touch_placements(&job.host, &job.group);
        let namespace = &job.spec.namespace;
        self.expect(CellKey::Quota(namespace.clone()));
        if self.after.quota(namespace).is_some() {
            // Only one placement of a namespace with a quota is committed at a time, or two could take the last free share.
            self.expect(CellKey::QuotaSeq(namespace.clone()));
            self.writes.touch(CellKey::QuotaSeq(namespace.clone()));
        }
        self.put_job(job)
    }

    fn evict(&mut self, id: &JobId, why: &Eviction) -> Result<()> {
        let Some(job) = self.rewrite(id)? else {
            return Ok(());
        };
        match why {
            Eviction::Preempted { by, .. } => {
                // The budget rests on the group and its placements, the right to preempt on both groups.
                self.expect_group(&job.group);
                self.expect(CellKey::Group(by.clone()));
                // Two schedulers must not both make room for the same job.
                self.touch_group(by);
            }
            Eviction::Emptying { .. } => {
                // The budget rests on the group and its placements, the right to evict on what the host says of itself.
                self.expect_group(&job.group);
                self.expect(CellKey::Host(job.host.clone()));
            }
            Eviction::Moving { .. } => {}
        }
        Ok(())
    }

    fn remove(&mut self, id: &JobId) {
        let Some(job) = self.mirror.state.job(id) else {
            return;
        };
        if !job.status.phase.is_final() {
            self.expect_absent(CellKey::Host(job.host.clone()));
        }
        self.touch_placements(&job.host, &job.group);
        if self.after.group(&job.group).is_some() {
            self.expect_not_removed(&job.group);
        }
        let (host, id) = (job.host.clone(), job.id.clone());
        self.writes.delete(CellKey::Job(host.clone(), id.clone()));
        self.writes.delete(CellKey::Status(host, id));
    }

    /// Writes the new record of a job in the mirror, and returns the job. `None` if there is nothing to write: the job is
    /// gone or stopping already, or this transaction starts it and writes it anyway.
    fn rewrite(&mut self, id: &JobId) -> Result<Option<Arc<Job>>> {
        let known = self.mirror.state.job(id);
        let Some(job) = known.filter(|job| !job.is_stopping).cloned() else {
            return Ok(None);
        };
        self.expect(CellKey::Job(job.host.clone(), job.id.clone()));
        self.touch_placements(&job.host, &job.group);
        self.put_job(&job)?;
        Ok(Some(job))
    }

    /// Writes what a job is after all changes, and its description with it.
    fn put_job(&mut self, job: &Job) -> Result<()> {
        let key = |job: &Job| CellKey::Job(job.host.clone(), job.id.clone());
        let Some(last) = self.after.job(&job.id) else {
            self.writes.delete(key(job));
            return Ok(());
        };
        let (hash, json) = self.descriptions.of(&last.spec)?;
        self.writes.put_bytes(CellKey::Spec(hash), json);
        self.put(key(last), &StoredJob::of(last, hash))
    }

    /// Writes a record that may be there already, also by a later release.
    fn put<T: Serialize + DeserializeOwned>(&mut self, key: CellKey, value: &T) -> Result<()> {
        let value = serde_json::to_vec(value).map_err(|error| Error::Invalid {
            what: key.to_string(),
            why: error.to_string(),
        })?;
        let value = self.mirror.rewritten::<T>(&key, value);
        self.writes.put_bytes(key, value.into());
        Ok(())
    }

    /// The placements on this host and of this group change.
    fn touch_placements(&mut self, host: &HostId, group: &GroupId) {
        if self.after.host(host).is_some() {
            self.writes.touch(CellKey::HostSeq(host.clone()));
        }
        self.touch_group(group);
    }

    fn touch_group(&mut self, group: &GroupId) {
        self.guard(group);
        let key = CellKey::GroupSeq(group.clone());
        if self.after.group_version(group) > 0 {
            self.writes.touch(key);
        } else {
            self.writes.delete(key);
        }
    }

    fn guard(&mut self, group: &GroupId) {
        if self.guarded.contains(group) {
            self.expect_group(group);
        }
    }

    /// The group and its placements are as the mirror has them.
    fn expect_group(&mut self, group: &GroupId) {
        self.expect(CellKey::Group(group.clone()));
        self.expect(CellKey::GroupSeq(group.clone()));
    }

    /// No other commit has removed the group. A group that this commit creates is not compared.
    fn expect_not_removed(&mut self, group: &GroupId) {
        let key = CellKey::Group(group.clone());
        if self.mirror.version(&key).is_some() {
            let compares = &mut self.writes.compares;
            compares.entry(key).or_insert(Condition::Present);
        }
    }

    /// The key is as the mirror has it.
    fn expect(&mut self, key: CellKey) {
        let version = self.mirror.version(&key);
        let condition = version.map_or(Condition::Absent, Condition::Version);
        self.writes.compares.insert(key, condition);
    }

    fn expect_absent(&mut self, key: CellKey) {
        self.writes.compares.insert(key, Condition::Absent);
    }
}

/// More bytes than this in one commit would hold up the store's other writers.
const MAX_BYTES: usize = 1 << 20;
