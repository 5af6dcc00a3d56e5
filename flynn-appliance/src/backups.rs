//! Backups, as all kinds of databases offer them.

use std::time::Duration;

use async_trait::async_trait;
use flynn_discovery::InstanceId;
use flynn_host::blob::BlobName;
use tokio::sync::watch;

use crate::{Datastore, Error, Result, Status};

/// A server that keeps backups in an [`Archive`](crate::Archive). A backup counts only after it was restored on trial.
///
/// Only [`keep_backups`](Self::keep_backups) needs this server to run. The other methods start a spare one in its directory.
#[async_trait]
pub trait Backups: Datastore {
    /// Makes backups and finishes interrupted restores while this member is the last of the chain. Returns when the member behind
    /// `status` ends, or at once without an archive.
    async fn keep_backups(&self, status: watch::Receiver<Status>);

    /// Restores one database on the primary to `time`, such as `2026-12-24 10:00` in UTC, or to the last backup before it.
    ///
    /// # Errors
    ///
    /// [`Error::Backup`] when there is no backup from before that time.
    async fn restore_at(&self, primary: &str, database: &str, time: &str) -> Result<Restored>;

    /// Backs up all that the primary holds now, and returns the blobs from which a new cluster begins with it.
    async fn back_up_now(&self, primary: &str) -> Result<Vec<BlobName>>;
}

/// The outcome of [`Backups::restore_at`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// The database is as it was at this time.
    pub to: String,
    /// Restore to this time to undo the restore.
    pub undo: String,
    /// Why the replaced data could not be saved, if so. Then `undo` is only the time of their last backup.
    pub no_undo: Option<String>,
}

/// The primary's address, if the primary takes writes and the member `own` is the last of the chain.
pub(crate) fn primary_of_last(status: &Status, own: &InstanceId) -> Option<String> {
    let state = status.state.as_ref()?;
    let last = state.chain().filter_map(|id| status.peer(id)).last()?;
    let primary = status.primary()?;
    (state.takes_writes() && last.is_online && last.id == *own).then(|| primary.addr.clone())
}

/// The pause after an attempt at a backup that `took` so long. Backups get a small part of the time, and a new database soon has one.
pub(crate) fn pause_after(took: Duration) -> Duration {
    (took * 5).max(BETWEEN_LOOKS)
}

pub(crate) fn no_archive() -> Error {
    Error::backup("the cluster keeps no backups")
}

pub(crate) const BETWEEN_LOOKS: Duration = Duration::from_secs(20);
