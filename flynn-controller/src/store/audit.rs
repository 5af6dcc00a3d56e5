//! The audit log. A record is written in the same transaction as its change, and nothing but time and their number removes one.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flynn_discovery::backend::{Entry, Key, ListOptions};
use parking_lot::Mutex;

use super::{Store, Stored, Txn, key, prefix};
use crate::{
    Result,
    model::{AuditRecord, Change, Place, Time},
};

/// How many records are kept.
pub const MAX_AUDIT_RECORDS: usize = 100_000;

/// How long a record is kept.
pub const AUDIT_KEPT: Duration = Duration::from_secs(400 * 24 * 60 * 60);

/// How many fields a record names.
const MAX_CHANGES: usize = 40;

/// How much of a command a record keeps.
const MAX_COMMAND_BYTES: usize = 4096;

/// A request whose changes go into the audit log.
#[derive(Debug)]
pub(super) struct Request {
    /// The part that all its records have in common.
    common: AuditRecord,
    /// How many records it has written.
    records: usize,
}

impl Store {
    /// The same store for one request: each change writes a record like `common`.
    pub(crate) fn audited(&self, common: AuditRecord) -> Self {
        let request = Request { common, records: 0 };
        Self {
            request: Some(Arc::new(Mutex::new(request))),
            ..self.clone()
        }
    }

    /// The same store for the same request, with records that the admins of a second place read.
    pub(crate) fn audited_in(&self, place: Place) -> Self {
        let common = self.request.as_ref().map(|it| it.lock().common.clone());
        common.map_or_else(
            || self.clone(),
            |it| self.audited(AuditRecord { place, ..it }),
        )
    }

    /// The same store, for changes that the audit log leaves out.
    pub(crate) fn unaudited(&self) -> Self {
        Self {
            request: None,
            ..self.clone()
        }
    }

    /// Notes the place that the request is about, unless it has named one before.
    pub(crate) fn set_audit_place(&self, place: &Place) {
        if let Some(request) = &self.request {
            let known = &mut request.lock().common.place;
            if *known == Place::CLUSTER {
                known.clone_from(place);
            }
        }
    }

    /// Records what the request is about to do outside of the store, such as to run a command.
    pub(crate) async fn audit(&self, what: &str, text: &str) -> Result<()> {
        if self.request.is_some() {
            let mut txn = Txn::default();
            let end = text.floor_char_boundary(MAX_COMMAND_BYTES);
            let more = if end < text.len() { "…" } else { "" };
            txn.changed.push(Change {
                field: what.to_owned(),
                after: format!("{}{more}", &text[..end]).into(),
                ..Change::default()
            });
            self.commit(&txn).await?;
        }
        Ok(())
    }

    /// How many records the request has written.
    #[cfg(feature = "http")]
    pub(crate) fn audit_count(&self) -> usize {
        self.request.as_ref().map_or(0, |it| it.lock().records)
    }

    /// Records a request that has written no record, or was refused.
    pub(crate) async fn audit_end(&self, is_refused: bool) -> Result<()> {
        let is_missing = self.request.as_ref().is_some_and(|request| {
            let mut request = request.lock();
            request.common.is_refused = is_refused;
            is_refused || request.records == 0
        });
        if is_missing {
            self.commit(&Txn::default()).await?;
        }
        Ok(())
    }

    /// The record of a change that is about to be committed, and its key.
    pub(super) fn audit_record(&self, changes: &[Change]) -> Result<Option<(Key, AuditRecord)>> {
        let Some(request) = &self.request else {
            return Ok(None);
        };
        let (common, is_recorded) = {
            let request = request.lock();
            (request.common.clone(), request.records > 0)
        };
        // It would say nothing new. With a commit for each release, one request could push a team's records out.
        if changes.is_empty() && is_recorded && !common.is_refused {
            return Ok(None);
        }
        let now = Time::now();
        let mut record = AuditRecord {
            id: format!("{}-{:08x}", id_at(now), rand::random::<u32>()),
            time: Some(now),
            who: self.caller.to_string(),
            changes: changes.iter().take(MAX_CHANGES).cloned().collect(),
            ..common
        };
        if changes.len() > MAX_CHANGES {
            record.changes.push(Change {
                field: "more fields".to_owned(),
                after: (changes.len() - MAX_CHANGES).into(),
                ..Change::default()
            });
        }
        Ok(Some((record_key(&record.id)?, record)))
    }

    /// Puts a record that was committed into the controller's log, where drains find it.
    pub(super) fn audit_written(&self, record: &AuditRecord) {
        if let Some(request) = &self.request {
            request.lock().records += 1;
        }
        let json = serde_json::to_string(record).expect("the model is JSON");
        tracing::info!("audit {json}");
    }

    /// The newest `count` records that fit, and are older than the one with the id `before`.
    pub(crate) async fn audit_records(
        &self,
        before: Option<&str>,
        count: usize,
        fits: &(dyn Fn(&AuditRecord) -> bool + Sync),
    ) -> Result<Vec<AuditRecord>> {
        let (mut after, mut found) = (before.map(record_key).transpose()?, Vec::new());
        loop {
            let entries = self.next_audit_page(&mut after).await?;
            let records = entries.iter().flat_map(Stored::<AuditRecord>::parse);
            found.extend(records.map(|it| it.value).filter(fits));
            if after.is_none() || found.len() >= count {
                found.truncate(count);
                return Ok(found);
            }
        }
    }

    /// Deletes the records that are older than [`AUDIT_KEPT`], and keeps no more than `most`. The team with the most records loses
    /// its oldest, so that it cannot push out those of others. Records without a team count as one more team.
    pub async fn purge_audit(&self, now: Time, most: usize) -> Result<()> {
        let kept_ms = u64::try_from(AUDIT_KEPT.as_millis()).unwrap_or(u64::MAX);
        let horizon = Time::from_millis(now.as_millis().saturating_sub(kept_ms));
        let horizon = record_key(&id_at(horizon))?;
        let mut by_team: BTreeMap<Option<String>, Vec<Key>> = BTreeMap::new();
        let (mut after, mut surplus) = (None, Vec::new());
        loop {
            for entry in self.next_audit_page(&mut after).await? {
                let record = Stored::<AuditRecord>::parse(&entry).ok();
                let team = record.and_then(|it| it.value.place.team);
                match entry.key > horizon {
                    true => surplus.push(entry.key),
                    false => by_team.entry(team).or_default().push(entry.key),
                }
            }
            if after.is_none() {
                break;
            }
        }
        let kept: usize = by_team.values().map(Vec::len).sum();
        for _ in most..kept {
            let largest = by_team.values_mut().max_by_key(|keys| keys.len());
            surplus.extend(largest.and_then(Vec::pop));
        }
        let mut txn = Txn::default();
        for key in surplus {
            if txn.delete(key).is_full(&self.backend.limits()) {
                self.commit(&std::mem::take(&mut txn)).await?;
            }
        }
        if !txn.is_empty() {
            self.commit(&txn).await?;
        }
        Ok(())
    }

    /// The page of records after a key, newest first. `after` moves to its end, or becomes `None` if it is the last page.
    async fn next_audit_page(&self, after: &mut Option<Key>) -> Result<Vec<Entry>> {
        let options = ListOptions {
            after: after.take(),
            ..ListOptions::default()
        };
        let page = self.backend.list(&prefix("audit")?, options).await?;
        let last = page.entries.last().filter(|_| page.more);
        *after = last.map(|entry| entry.key.clone());
        Ok(page.entries)
    }
}

/// Counts down, because a backend lists its keys in rising order only.
fn id_at(time: Time) -> String {
    format!("{:014x}", (1_u64 << 56).saturating_sub(time.as_micros()))
}

fn record_key(id: &str) -> Result<Key> {
    key(format_args!("audit/{id}"))
}
