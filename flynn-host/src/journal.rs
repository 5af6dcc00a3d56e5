//! The journal: a host's jobs and their statuses, kept across restarts.

mod file;
mod memory;

use std::fmt;

use async_trait::async_trait;
use flynn_sched::{Job, JobId, JobStatus};
use serde::{Deserialize, Serialize};

pub use file::FileJournal;
pub use memory::MemoryJournal;

use crate::Result;

/// Remembers a host's jobs.
#[async_trait]
pub trait Journal: fmt::Debug + Send + Sync + 'static {
    /// All records, ordered by job id.
    ///
    /// # Errors
    ///
    /// [`Error::File`](crate::Error::File) when the journal cannot be read at all. A torn end is no error: it was never acknowledged.
    /// Any other unreadable record is skipped, and its job keeps running until the cell says whether it is wanted.
    async fn load(&self) -> Result<Vec<Record>>;

    /// Makes changes, in order, and returns once they would survive a power cut.
    ///
    /// # Errors
    ///
    /// [`Error::DiskFull`](crate::Error::DiskFull), [`Error::File`](crate::Error::File): some of the changes may be
    /// lost; what was remembered before is not.
    async fn apply(&self, changes: Vec<Change>) -> Result<()>;
}

/// The journal's record of one job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The job as it was assigned.
    pub job: Job,
    /// The job's status, with its ports and its number of restarts.
    pub status: JobStatus,
}

impl Record {
    /// Does the record have the job's address and ports? A container cannot be adopted without them.
    pub(crate) fn has_endpoint(&self) -> bool {
        self.status.addr.is_some() && self.status.ports.len() == self.job.spec.ports.len()
    }
}

/// A change to the journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Change {
    /// Add or replace a record.
    Put(Box<Record>),
    /// Remove a job's record.
    Remove(JobId),
}
