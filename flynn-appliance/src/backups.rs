//! Backups, as all kinds of databases offer them.

use std::time::Duration;

use async_trait::async_trait;
use flynn_discovery::InstanceId;
use flynn_host::blob::BlobName;
use tokio::{sync::watch, time::timeout};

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

/// Runs `work` with the primary's address whenever [`primary_of_last`] returns one. Ends with the member.
///
/// The work ends at once when another member becomes the primary. While there is no address, it goes on for `patience`.
pub(crate) async fn while_last<F: Future<Output = ()>>(
    mut status: watch::Receiver<Status>,
    own: &InstanceId,
    patience: Duration,
    work: impl Fn(String) -> F,
) {
    let leader = |status: &Status| status.state.as_ref().map(|it| it.primary.clone());
    let turn = |status: &Status| Some((primary_of_last(status, own)?, leader(status)));
    loop {
        let begun = status.wait_for(|it| turn(it).is_some()).await;
        let Some(begun) = begun.ok().and_then(|it| turn(&it)) else {
            return;
        };
        let is_due = |status: &Status| turn(status).as_ref() == Some(&begun);
        let ended = async {
            while status.wait_for(|it| !is_due(it)).await.is_ok() {
                let decided = status.wait_for(|it| is_due(it) || leader(it) != begun.1);
                let goes_on = async { decided.await.is_ok_and(|it| is_due(&it)) };
                if timeout(patience, goes_on).await != Ok(true) {
                    break;
                }
            }
        };
        tokio::select! {
            () = ended => {}
            () = work(begun.0.clone()) => {}
        }
        if status.has_changed().is_err() {
            return;
        }
    }
}

/// The pause after an attempt at a backup that `took` so long. Backups get a small part of the time, and a new database soon has one.
pub(crate) fn pause_after(took: Duration) -> Duration {
    (took * 5).max(BETWEEN_LOOKS)
}

pub(crate) fn no_archive() -> Error {
    Error::backup("the cluster keeps no backups")
}

pub(crate) const BETWEEN_LOOKS: Duration = Duration::from_secs(20);

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::pending};

    use serde_json::{from_value, json};
    use tokio::time::sleep;

    use super::*;

    /// A cluster whose last member is `last`.
    fn status(primary: &str, alive: &[&str]) -> Status {
        let state = json!({ "generation": 2, "primary": primary, "sync": "last" });
        let peer = |id| from_value(json!({ "id": id, "addr": id, "is_online": true })).unwrap();
        Status {
            state: from_value(state).unwrap(),
            peers: alive.iter().map(peer).collect(),
            role: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn work_outlives_a_short_absence_of_the_primary() {
        let (told, watched) = watch::channel(status("a", &["a", "last"]));
        let (own, begun) = (InstanceId::parse("last").unwrap(), &Cell::new(0));
        let working = while_last(watched, &own, Duration::from_secs(30), |_| {
            begun.set(begun.get() + 1);
            pending()
        });
        let changing = async move {
            for (away_s, primary, expected) in [(20, "a", 1), (40, "a", 2), (1, "b", 3)] {
                told.send_replace(status("a", &["last"]));
                sleep(Duration::from_secs(away_s)).await;
                told.send_replace(status(primary, &[primary, "last"]));
                sleep(Duration::from_secs(1)).await;
                assert_eq!(begun.get(), expected, "after {away_s} s");
            }
        };
        tokio::join!(biased; working, changing);
    }
}
