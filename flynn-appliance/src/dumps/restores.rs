//! Restores in place. Each one is recorded in the archive before it changes anything, so that a member finishes it if the
//! program that began it dies.

use std::{collections::BTreeSet, time::Duration};

use flynn_discovery::one_line;
use flynn_host::blob::{MEMORY_OF_DELETED, Version};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout},
};
use uuid::Uuid;

use super::{DEADLINE, Dump, RECENT_MS, Spare, back_up, in_time, load_limit, make_room, parse};
use crate::{
    Archive, Error, Restored, Result,
    archive::{Good, MARGIN_MS, hash, now_ms},
};

/// A restore that has not ended. The program that runs it rewrites the record every [`HEARTBEAT`].
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    /// Names the note of its [`end`]. A restore that replaces an interrupted one keeps the id, and so ends both.
    #[serde(default = "new_id")]
    id: String,
    database: String,
    /// The name of the backup.
    from: String,
    undo: Undo,
    /// The number of attempts that may have changed the database.
    attempts: u32,
}

impl Record {
    /// The times of the source and of the undo.
    fn backups_ms(&self) -> Vec<u64> {
        let from = Good::parse(&self.from).map(|good| good.at_ms);
        let undo = parse(&self.undo.time).ok();
        from.into_iter().chain(undo).collect()
    }

    fn end_note(&self) -> String {
        format!("{ENDED}{}", self.id)
    }
}

/// See [`Restored`].
#[derive(Debug, Serialize, Deserialize)]
struct Undo {
    time: String,
    why_earlier: Option<String>,
}

impl Archive {
    /// Gives up an interrupted restore of a database. Call it before the database is removed: a member would make it again.
    ///
    /// # Errors
    ///
    /// When the store does not answer.
    pub async fn give_up_restore(&self, database: &str) -> Result<()> {
        if is_recorded(self, database).await?
            && let Some(record) = read(self, &name_of(database)).await?
        {
            end(self, &record).await?;
        }
        Ok(())
    }
}

/// See [`Backups::restore_at`](crate::Backups::restore_at).
pub(super) async fn restore_at(
    server: &impl Dump,
    archive: &Archive,
    primary: &str,
    database: &str,
    time: &str,
) -> Result<Restored> {
    let begun_ms = now_ms();
    let (time_ms, all) = (parse(time)?, archive.good().await?);
    let earlier = &all[..all.partition_point(|good| good.at_ms <= time_ms)];
    let good = archive.last_with(earlier, database).await?;
    let good = good.ok_or_else(|| match all.first() {
        None => Error::backup("there is no backup yet"),
        Some(oldest) if earlier.is_empty() => Error::backup(format!(
            "no backup covers {time}: the oldest is of {}",
            oldest.time()
        )),
        Some(_) => Error::backup(format!(
            "the backups before {time} lack this database: choose a later time"
        )),
    })?;
    make_room(server.dir(), server.bytes(primary).await.unwrap_or(0)).await?;
    let name = name_of(database);
    let seen = version(archive, &name).await?.filter(|it| !is_stale(*it));
    let mut interrupted = match seen {
        None => None,
        Some(seen) if is_abandoned(archive, &name, seen).await? => read(archive, &name).await?,
        Some(_) => return Err(another_is_running()),
    };
    if let Some(record) = &interrupted
        && let Some(seen) = seen
    {
        let is_over = has_ended(server, archive, primary, record).await?;
        if !is_unchanged(archive, &name, seen).await? {
            return Err(another_is_running());
        }
        if is_over {
            delete_ended(archive, &name, seen, record).await?;
            interrupted = None;
        }
    }
    let (id, undo, attempts) = if let Some(record) = interrupted {
        (record.id, record.undo, 1)
    } else {
        let last = archive.last_with(&all, database).await?.unwrap_or(good);
        // A record cannot keep the source yet: the dump would count the database as incomplete.
        let saved = Box::pin(save(server, archive, primary, database, last));
        let undo = holding(archive, &[good.at_ms, last.at_ms], saved).await;
        // If that dump has failed for a fail-over, the new primary must not be overwritten without one.
        check_leads(server, primary).await?;
        // Another host may have begun a restore during that dump.
        if version(archive, &name)
            .await?
            .is_some_and(|it| !is_stale(it) && Some(it) != seen)
        {
            return Err(another_is_running());
        }
        (new_id(), undo, 0)
    };
    let mut record = Record {
        id,
        database: database.to_owned(),
        from: good.to_string(),
        undo,
        attempts,
    };
    let undo = run(server, archive, primary, &mut record, begun_ms).await?;
    Ok(Restored {
        to: good.time(),
        undo,
        no_undo: record.undo.why_earlier,
    })
}

/// Finishes the restores whose program has died.
pub(super) async fn finish(server: &impl Dump, archive: &Archive, primary: &str) -> Result<()> {
    for name in names(archive).await? {
        let seen = match version(archive, &name).await? {
            Some(seen) if is_stale(seen) => {
                let database = read(archive, &name).await?.map(|record| record.database);
                tracing::error!(
                    database,
                    "a restore that was interrupted a week ago is not repeated: if the database is incomplete, restore it again"
                );
                archive.delete(&name, |it| it.version == seen).await?;
                continue;
            }
            Some(seen) if is_abandoned(archive, &name, seen).await? => seen,
            _ => continue,
        };
        let Some(mut record) = read(archive, &name).await? else {
            tracing::error!(
                name,
                "a restore cannot be finished, and its database may be incomplete: restore it again"
            );
            archive.delete(&name, |_| true).await?;
            continue;
        };
        let is_over = has_ended(server, archive, primary, &record).await?;
        if !is_unchanged(archive, &name, seen).await? {
            continue;
        }
        if is_over {
            delete_ended(archive, &name, seen, &record).await?;
            continue;
        }
        let (database, undo) = (record.database.clone(), record.undo.time.clone());
        if record.attempts >= MAX_ATTEMPTS {
            tracing::error!(
                database,
                undo,
                "a restore failed too often, and the database is incomplete: restore it again"
            );
            end(archive, &record).await?;
            continue;
        }
        tracing::warn!(database, undo, "finishing a restore that was interrupted");
        match run(server, archive, primary, &mut record, now_ms()).await {
            Ok(_) => tracing::info!(database, "the restore is finished"),
            Err(error) => tracing::warn!(database, error = %one_line(&error), "the restore failed"),
        }
    }
    Ok(())
}

/// Is a restore of this database running or interrupted?
pub(super) async fn is_recorded(archive: &Archive, database: &str) -> Result<bool> {
    archive.has(&name_of(database)).await
}

/// Has a member restore a database later.
pub(super) async fn request(archive: &Archive, database: &str, good: &Good) -> Result<()> {
    let record = Record {
        id: new_id(),
        database: database.to_owned(),
        from: good.to_string(),
        undo: Undo {
            time: good.time(),
            why_earlier: Some("the newest backup lacks this database".to_owned()),
        },
        attempts: 1,
    };
    write(archive, &record).await
}

/// The databases that may be incomplete. That of a damaged record is looked for among the `known` ones.
pub(super) async fn unfinished(
    archive: &Archive,
    known: &BTreeSet<String>,
) -> Result<BTreeSet<String>> {
    let mut databases = BTreeSet::new();
    for name in names(archive).await? {
        let recorded = read(archive, &name).await?.map(|record| record.database);
        let named = || known.iter().find(|it| name_of(it) == name).cloned();
        databases.extend(recorded.or_else(named));
    }
    Ok(databases)
}

/// The times of the backups that unfinished and recent restores need.
pub(super) async fn held(archive: &Archive, now_ms: u64) -> Result<BTreeSet<u64>> {
    let mut held = BTreeSet::new();
    for name in names(archive).await? {
        if let Some(record) = read(archive, &name).await? {
            held.extend(record.backups_ms());
        }
    }
    for blob in archive.list(HELD).await? {
        if now_ms <= blob.version.0 + RENEWAL_MS + RECENT_MS
            && let Some((_, end)) = blob.name.as_str().rsplit_once('/')
            && let Ok(at_ms) = end.parse::<u64>()
        {
            held.insert(at_ms);
        }
    }
    Ok(held)
}

/// Keeps the backups of these times during `work`, and for [`RECENT_MS`] after it.
async fn holding<T>(archive: &Archive, backups_ms: &[u64], work: impl Future<Output = T>) -> T {
    hold(archive, backups_ms).await;
    tokio::select! {
        done = work => done,
        never = renew(archive, backups_ms) => never,
    }
}

async fn renew(archive: &Archive, backups_ms: &[u64]) -> ! {
    loop {
        sleep(Duration::from_millis(RENEWAL_MS)).await;
        hold(archive, backups_ms).await;
    }
}

async fn hold(archive: &Archive, backups_ms: &[u64]) {
    for at_ms in backups_ms {
        let name = format!("{HELD}{at_ms}");
        if let Err(error) = archive.put(&name, Vec::new()).await {
            tracing::warn!(error = %one_line(&error), "a backup that a restore needs may expire");
        }
    }
}

/// Backs up the present state of a database. If that fails, the restore goes on, and `last` is all that can be returned to.
async fn save(
    server: &impl Dump,
    archive: &Archive,
    primary: &str,
    database: &str,
    last: &Good,
) -> Undo {
    let saved = async {
        let good = back_up(server, archive, primary).await?;
        match archive.trial_of(&good).await?.has(database) {
            true => Ok(good),
            false => Err(Error::backup("the database could not be dumped")),
        }
    };
    let saved = saved.await.map_err(|error| one_line(&for_tenant(error)));
    if let Err(error) = &saved {
        tracing::warn!(database, error, "restoring without an undo");
    }
    Undo {
        time: saved.as_ref().unwrap_or(last).time(),
        why_earlier: saved.err(),
    }
}

/// Moves what a tool or a server has said about all databases into the log: the caller of a restore owns only one of them.
fn for_tenant(error: Error) -> Error {
    let who = match &error {
        Error::Program { program, .. } => program,
        Error::Server { .. } => "a server",
        _ => return error,
    };
    tracing::warn!(error = %one_line(&error), "a step of a restore has failed");
    Error::backup(format!(
        "{who} failed: an admin finds the cause in the log of the databases' servers"
    ))
}

/// Returns the time that undoes the restore.
async fn run(
    server: &impl Dump,
    archive: &Archive,
    primary: &str,
    record: &mut Record,
    begun_ms: u64,
) -> Result<String> {
    let backups_ms = record.backups_ms();
    let work = Box::pin(attempt(server, archive, primary, record, begun_ms));
    holding(archive, &backups_ms, work).await
}

async fn attempt(
    server: &impl Dump,
    archive: &Archive,
    primary: &str,
    record: &mut Record,
    begun_ms: u64,
) -> Result<String> {
    let unknown = || Error::backup(format!("{} is no backup", record.from));
    let base = Good::parse(&record.from).ok_or_else(unknown)?.base;
    let mut is_changed = record.attempts > 0;
    record.attempts += 1;
    let record = &*record;
    if let Err(error) = write(archive, record).await {
        // A failed write may have left the record on one replica. No member must run a restore that was refused.
        if !is_changed {
            let _ = end_when_possible(archive, record).await;
        }
        return Err(error);
    }
    let mut undo = record.undo.time.clone();
    let (running, mut ended) = oneshot::channel::<()>();
    let work = async {
        let _running = running;
        let limit = in_time(DEADLINE, load_limit(archive, &base)).await?;
        let begun = Instant::now();
        // This host may be slower than the host of the trial.
        let spare = in_time(limit * 2, Spare::load(server, archive, &base));
        let spare = spare.await.map_err(for_tenant)?;
        let limit = limit + begun.elapsed() * SEND_PER_LOAD;
        let checked = async {
            check_leads(server, primary).await?;
            spare.server.check_send(&record.database, primary).await
        };
        let mut sent = in_time(DEADLINE, checked).await;
        if sent.is_ok() && record.undo.why_earlier.is_none() {
            let first =
                archive.first_undo(&record.database, &record.from, &record.undo.time, begun_ms);
            sent = in_time(DEADLINE, first).await.map(|first| undo = first);
        }
        let is_over = async || match is_changed {
            // The program of the earlier attempt may have been alive, and have finished while the dump was loaded.
            true => has_ended(server, archive, primary, record).await,
            // The database may have been removed. Do not ask the primary: a Redis that waits for its sync would refuse.
            false => archive.has(&record.end_note()).await,
        };
        if sent.is_ok() && is_over().await? {
            is_changed = false;
            sent = Err(Error::backup(
                "another program has ended this restore meanwhile: check the database before you restore it again",
            ));
        }
        if sent.is_ok() {
            is_changed = true;
            sent = in_time(limit, spare.server.send(&record.database, primary)).await;
        }
        Ok::<_, Error>((sent, spare))
    };
    // A write is never dropped half-way: it could bring the record back after its deletion.
    let heartbeat = async {
        while timeout(HEARTBEAT, &mut ended).await.is_err() {
            if let Err(error) = write(archive, record).await {
                tracing::warn!(error = %one_line(&error), "the record of a restore was not renewed");
            }
        }
    };
    let (sent, ()) = tokio::join!(work, heartbeat);
    let (sent, spare) = match sent {
        Ok((sent, spare)) => (sent, Some(spare)),
        Err(error) => (Err(error), None),
    };
    // Delete the record at once: the app writes again, and a repeated restore would discard those writes.
    let deleted = match (&sent, is_changed) {
        (Ok(()), _) => end_when_possible(archive, record).await,
        (Err(_), false) => end(archive, record).await,
        (Err(_), true) => Ok(()),
    };
    // The time for a repeat counts from the end of the restore, which may have taken hours.
    if sent.is_ok() && record.undo.why_earlier.is_none() && undo == record.undo.time {
        let _ = archive
            .note_undo(&record.database, &record.from, &undo)
            .await;
    }
    if let Some(spare) = spare
        && let Err(error) = spare.remove().await
    {
        tracing::warn!(error = %one_line(&error), "the spare server of a restore was not removed");
    }
    // After an error, too, the app writes again. Wait only now: the spare server may have filled the disk.
    if sent.is_err() && deleted.is_err() {
        end_when_possible(archive, record).await?;
    }
    match sent {
        Err(error) if is_changed => {
            let way_back = match record.undo.why_earlier {
                None => format!(", or restore to {undo} to undo it"),
                Some(_) => format!(". This cannot be undone; its last backup before is of {undo}"),
            };
            Err(Error::backup(format!(
                "the database is restored only in part ({}): a member tries again, but may give up, so repeat the restore until it succeeds{way_back}",
                one_line(&error)
            )))
        }
        sent => sent.and(deleted),
    }?;
    // A new cluster would otherwise begin with the data that were just replaced.
    if let Err(error) = back_up(server, archive, primary).await {
        tracing::warn!(primary, error = %one_line(&error), "the backup after a restore failed");
    }
    Ok(undo)
}

async fn check_leads(server: &impl Dump, primary: &str) -> Result<()> {
    match in_time(DEADLINE, server.leads(primary)).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(super::no_longer_leads()),
        Err(error) => Err(Error::backup(format!(
            "the primary does not answer ({}): try again",
            one_line(&error)
        ))),
    }
}

/// Calls [`end`] until it succeeds. It tries for as long as a member would repeat the restore, and more often than a
/// member needs to take the record for abandoned.
async fn end_when_possible(archive: &Archive, record: &Record) -> Result<()> {
    let deadline = Instant::now() + MEMORY_OF_DELETED;
    let mut is_logged = false;
    loop {
        match end(archive, record).await {
            Err(error) if Instant::now() < deadline => {
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::warn!(
                        database = record.database,
                        error = %one_line(&error),
                        "the record of a restore cannot be deleted: bring the blob store back before this program restarts, or the restore is repeated"
                    );
                }
                sleep(HEARTBEAT).await;
            }
            deleted => return deleted,
        }
    }
}

/// Notes that a restore must not run again, and deletes its record. The deletion alone is not enough: a replica of the blob
/// store that has missed it still lists the record, and a member that rewrites the record there brings it back for all.
async fn end(archive: &Archive, record: &Record) -> Result<()> {
    let noted = archive.put(&record.end_note(), Vec::new()).await;
    archive.delete(&name_of(&record.database), |_| true).await?;
    // Do not wait for the note: a full disk refuses it until the spare server is removed.
    if let Err(error) = noted {
        tracing::warn!(
            database = record.database,
            error = %one_line(&error),
            "the end of a restore was not noted, so a member that is cut off may repeat it: repair the blob store"
        );
    }
    Ok(())
}

/// Is there a note of the restore's [`end`]? A replica that lacks the note asks the others.
///
/// This may take so long that another program takes the restore over, so ask [`is_unchanged`] afterwards.
async fn has_ended(
    server: &impl Dump,
    archive: &Archive,
    primary: &str,
    record: &Record,
) -> Result<bool> {
    // A host that is cut off finds no note. It must fail here instead, so the primary is asked first.
    in_time(DEADLINE, server.marks(primary)).await?;
    archive.has(&record.end_note()).await
}

/// Deletes a record that is still there, or is back, although its restore [`has_ended`].
async fn delete_ended(archive: &Archive, name: &str, seen: Version, record: &Record) -> Result<()> {
    // One attempt may have ended the restore while another one was writing.
    if record.attempts > 1 {
        tracing::warn!(
            database = record.database,
            undo = record.undo.time,
            "a restore has ended after several attempts, and is not repeated: if the database is incomplete, restore it again"
        );
    }
    archive.delete(name, |it| it.version == seen).await
}

fn another_is_running() -> Error {
    Error::backup("another restore of this database is running: try again when it has ended")
}

/// May the tombstone of such a record have expired? A returning server can then bring back the record of a finished restore.
fn is_stale(version: Version) -> bool {
    Duration::from_millis((now_ms() + MARGIN_MS).saturating_sub(version.0)) > MEMORY_OF_DELETED
}

/// Is the record still at the version `seen` after [`SILENCE`]? Then its program has died, or this host is cut off from it.
async fn is_abandoned(archive: &Archive, name: &str, seen: Version) -> Result<bool> {
    sleep(SILENCE).await;
    is_unchanged(archive, name, seen).await
}

async fn is_unchanged(archive: &Archive, name: &str, seen: Version) -> Result<bool> {
    Ok(version(archive, name).await? == Some(seen))
}

async fn version(archive: &Archive, name: &str) -> Result<Option<Version>> {
    Ok(archive.list(name).await?.first().map(|blob| blob.version))
}

async fn names(archive: &Archive) -> Result<Vec<String>> {
    let blobs = archive.list(DIR).await?;
    let ends = blobs
        .iter()
        .filter_map(|it| it.name.as_str().rsplit_once('/'));
    Ok(ends.map(|(_, end)| format!("{DIR}{end}")).collect())
}

/// `None` if the record is damaged.
async fn read(archive: &Archive, name: &str) -> Result<Option<Record>> {
    let record = match archive.get(name).await {
        Ok(content) => serde_json::from_slice(&content).map_err(|error| error.to_string()),
        Err(Error::Backup { why }) => Err(why),
        Err(error) => return Err(error),
    };
    if let Err(error) = &record {
        tracing::warn!(name, error, "the record of a restore cannot be read");
    }
    Ok(record.ok())
}

async fn write(archive: &Archive, record: &Record) -> Result<()> {
    let content = serde_json::to_vec(record).expect("plain data is always JSON");
    archive.put(&name_of(&record.database), content).await
}

fn name_of(database: &str) -> String {
    format!("{DIR}{}", hash(database))
}

fn new_id() -> String {
    Uuid::new_v4().simple().to_string()
}

const DIR: &str = "restores/";
/// Has an empty blob for each restore that has ended. Old ones are deleted as strays, a week after a record [`is_stale`].
const ENDED: &str = "ended/";
/// Has an empty blob for each backup that a restore has used. Old ones are deleted as strays.
const HELD: &str = "held/";
/// How often a running restore rewrites those blobs.
const RENEWAL_MS: u64 = 10 * 60 * 1000;
const HEARTBEAT: Duration = Duration::from_secs(2);
/// A restore whose record is not rewritten for so long was interrupted.
const SILENCE: Duration = Duration::from_secs(15);
/// The primary may be so many times as slow as the spare server: it serves apps, and waits for its copies.
const SEND_PER_LOAD: u32 = 10;
const MAX_ATTEMPTS: u32 = 5;

#[cfg(test)]
mod tests;
