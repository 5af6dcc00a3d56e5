//! A journal in memory.

use std::{collections::BTreeMap, sync::Arc};

use async_trait::async_trait;
use flynn_sched::JobId;
use parking_lot::Mutex;

use super::{Change, Journal, Record};
use crate::Result;

/// A journal in memory. Clones share it, so a clone is what a restarted daemon finds.
#[derive(Debug, Clone, Default)]
pub struct MemoryJournal {
    records: Arc<Mutex<BTreeMap<JobId, Record>>>,
}

#[async_trait]
impl Journal for MemoryJournal {
    async fn load(&self) -> Result<Vec<Record>> {
        Ok(self.records.lock().values().cloned().collect())
    }

    async fn apply(&self, changes: Vec<Change>) -> Result<()> {
        let mut records = self.records.lock();
        for change in changes {
            match change {
                Change::Put(record) => drop(records.insert(record.job.id.clone(), *record)),
                Change::Remove(id) => drop(records.remove(&id)),
            }
        }
        Ok(())
    }
}
