//! Making backups of PostgreSQL, and restoring each one on trial.

use std::{fs, future::pending, io::ErrorKind, path::Path, time::Duration};

use async_trait::async_trait;
use flynn_discovery::one_line;
use flynn_host::blob::BlobName;
use futures::future::join;
use tokio::{
    io::duplex,
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use super::{
    IS_COPY, Postgres, SIZE,
    archive::{TRIALS, databases, moment},
    client::Connection,
    recovery::{PAST, Until},
    remove,
    settings::SPOOL,
};
use crate::{
    Backups, Datastore as _, Error, Restored, Result, Status, Stop,
    archive::{Archive, BLOCK, Base, Good, MARGIN_MS, Trial},
    backups::{BETWEEN_LOOKS, no_archive, pause_after, primary_of_last},
    cluster::{Role, Writes},
    disk::{check_room, clear, file, free_bytes},
    user_files,
};

impl Postgres {
    /// With backups in `archive`, which all members of the cluster need. [`Backups::keep_backups`] makes
    /// them. A new cluster begins with what the archive holds, if there is anything.
    #[must_use]
    pub fn with_archive(mut self, archive: Archive) -> Self {
        // Copies have the finished files of the log, too, so that none is lost with a primary.
        self.settings.archive_mode = Some("always");
        self.archive = Some(archive);
        self
    }

    async fn store_log(&self, archive: &Archive, status: &watch::Receiver<Status>) {
        let mut is_failing = false;
        loop {
            let role = status.borrow().role.clone();
            let stored = self.store_finished(archive, role.as_ref()).await;
            match &stored {
                Err(error) if !is_failing => {
                    tracing::warn!(error = %one_line(error), "cannot store the write-ahead log; trying again");
                }
                Ok(()) if is_failing => tracing::info!("the write-ahead log is stored again"),
                _ => {}
            }
            is_failing = stored.is_err();
            sleep(LOOK).await;
        }
    }

    /// Runs beside [`store_log`](Self::store_log), because the disk can fill up during a slow upload.
    async fn protect_disk(&self) {
        let spool = self.settings.dir.join(SPOOL);
        loop {
            // `store_log` reports a spool that cannot be read or emptied.
            let _ = free_bytes(&spool).and_then(|free| drop_if_short(&spool, free));
            sleep(LOOK).await;
        }
    }

    /// Stores the finished files of the log. Copies have them, too, and store those that the primary has missed.
    pub(super) async fn store_finished(
        &self,
        archive: &Archive,
        role: Option<&Role>,
    ) -> Result<()> {
        let is_primary = matches!(role, Some(Role::Lead(_)));
        let spool = self.settings.dir.join(SPOOL);
        let names = waiting(&spool)?;
        let is_due = |name: &String| {
            let written = spool.join(name).metadata().and_then(|it| it.modified());
            is_primary || !written.is_ok_and(|it| it.elapsed().unwrap_or_default() < HEAD_START)
        };
        if !names.iter().any(is_due) {
            return Ok(());
        }
        let known = self.settings.dir.join(FORK);
        let own = user_files::read_to_string(&known).unwrap_or_default();
        let (system, last) = (self.system()?, archive.last_fork().await?);
        let is_forked = last > own;
        // The first files after a fork go to the old series: those of a copy may hold writes that were given up. Those of the
        // primary begin the new series, too.
        let forks = [Some(&own), (is_forked && is_primary).then_some(&last)];
        // The file of a copy can differ from the primary's, and still have the same writes.
        let compares = !is_forked && role == Some(&Role::Lead(Writes::Alone));
        for name in names.iter().filter(|name| is_forked || is_due(name)) {
            let path = spool.join(name);
            for fork in forks.iter().flatten() {
                let stored = format!("log/{system}{fork}/{name}");
                let is_stored = archive.has(&stored).await?;
                if compares
                    && has_other_writes(archive, &stored, is_stored.then_some(&*path)).await?
                {
                    tracing::warn!(
                        "the backups have other writes than this server, as when a snapshot of its disk is put back: beginning a new series of backups"
                    );
                    return Archive::fork(&*archive.blobs).await;
                }
                if !is_stored {
                    let content = read(&path).await?;
                    let put = timeout(UPLOAD, archive.put(&stored, content)).await;
                    put.map_err(|_| {
                        Error::backup(format!("{stored} was not stored within {UPLOAD:?}"))
                    })??;
                }
            }
            // On another thread: a stall of the disk must not hold up the renewal of the lease.
            clear(&path).await?;
        }
        if is_forked {
            self.runner.write_synced(&known, &last)?;
        }
        Ok(())
    }

    async fn make_backups(&self, archive: &Archive, status: &watch::Receiver<Status>) {
        loop {
            let turn = || primary_of_last(&status.borrow(), &self.id);
            let Some(primary) = turn() else {
                sleep(LOOK).await;
                continue;
            };
            let begun = Instant::now();
            let made = self.back_up_if_due(archive, &primary).await;
            if let Err(error) = &made {
                tracing::warn!(error = %one_line(error), "the backup failed; trying again later");
            }
            let until = Instant::now() + pause_after(begun.elapsed());
            // An upgrade ends the pause. So does another primary: the death of the last one may have failed the backup.
            let version = self.version();
            let mut looked = Instant::now();
            while Instant::now() < until
                && self.version() == version
                && turn().is_none_or(|it| it == primary)
            {
                // No write after a hole can be restored until the next base. After a failure the hole may be an old one.
                if made.is_ok() && looked.elapsed() >= BETWEEN_LOOKS {
                    match archive.newest().await {
                        // The bucket was replaced.
                        Ok(None) => break,
                        Ok(Some(good))
                            if matches!(archive.is_whole_since(&good).await, Ok(false)) =>
                        {
                            break;
                        }
                        _ => looked = Instant::now(),
                    }
                }
                sleep(LOOK).await;
            }
        }
    }

    /// Makes a base once a day and after an upgrade, and restores it on trial, also when there is a new database.
    async fn back_up_if_due(&self, archive: &Archive, primary: &str) -> Result<()> {
        let server = Connection::open(primary, &self.settings.secret, "postgres").await?;
        let now = moment(&server, "clock_timestamp()").await?;
        let series = self.system()? + &*archive.last_fork().await?;
        let failed = self.settings.dir.join(FAILED);
        let mut newest = archive.newest_until(now.ms).await?;
        if let Some(good) = &newest {
            if good.base.begun_ms + DAY_MS <= now.ms
                || good.base.begun_ms > now.ms + MARGIN_MS
                || good.base.series != series
                || failed.exists()
                || !archive.is_whole_since(good).await?
            {
                newest = None;
            } else if databases(&server)
                .await?
                .is_subset(&archive.trial_of(good).await?.databases)
            {
                return Ok(());
            }
        }
        archive.prune(now.ms).await?;
        // A restore may have been given up before its end.
        if let Ok(_turn) = self.restoring.try_lock() {
            clear(&self.settings.dir.join(PAST)).await?;
        }
        self.make_room(&server, TRIAL).await?;
        let is_new = newest.is_none();
        if is_new {
            self.catch_up(&server).await?;
        }
        let (base, made) = match newest {
            Some(newest) => (newest.base, Ok(())),
            None => {
                let begun_ms = now.ms;
                let base = Base { series, begun_ms };
                let made = self.make_base(archive, &base).await;
                (base, made)
            }
        };
        let tried = match made {
            Ok(()) => self.try_out(archive, primary, base.clone()).await,
            Err(error) => Err(error),
        };
        clear(&self.settings.dir.join(TRIAL)).await?;
        if tried.is_err() {
            // The next attempt makes a new base.
            self.runner.write(&failed, "")?;
            if is_new {
                archive.delete_base(&base).await?;
            }
        }
        let (good, trial) = tried?;
        // The base stays if this fails: a failed write may have left the record on one replica.
        archive.add_good(&good, trial).await?;
        tracing::info!("a backup was restored on trial, and is good");
        remove(&failed)
    }

    /// Clears the directory `name`, where an interrupted restore may have left data, and checks that the disk has room
    /// for another one.
    pub(super) async fn make_room(&self, server: &Connection, name: &str) -> Result<()> {
        clear(&self.settings.dir.join(name)).await?;
        let bytes = server.ask(SIZE).await?;
        check_room(&self.settings.dir, bytes.parse().unwrap_or(u64::MAX))
    }

    /// Waits until this server has all that `primary` has written so far.
    ///
    /// Backups and pruning choose the log of a base by the time at which it was begun. A base with older data would need older log.
    async fn catch_up(&self, primary: &Connection) -> Result<()> {
        let position = primary.ask("SELECT pg_current_wal_flush_lsn()").await?;
        let lags = format!("{IS_COPY} AND pg_last_wal_replay_lsn() < '{position}'");
        let addr = self.settings.addr.to_string();
        let own = Connection::open(&addr, &self.settings.secret, "postgres").await?;
        let deadline = Instant::now() + CATCH_UP;
        while own.ask(&lags).await? == "t" {
            if Instant::now() >= deadline {
                return Err(Error::backup(
                    "this server lags over half an hour behind the primary, so it makes no backup now",
                ));
            }
            sleep(LOOK).await;
        }
        Ok(())
    }

    /// Stores a copy of all files. It ends with the log that was written meanwhile, so a slot holds that log until then.
    ///
    /// A base without log would depend on archived files of any age: on an idle copy it begins at an old checkpoint.
    async fn make_base(&self, archive: &Archive, base: &Base) -> Result<()> {
        // The trial needs up to half of the free disk for the data, and room for the held log once more.
        let most_bytes = free_bytes(&self.settings.dir)? / 8;
        let addr = self.settings.addr.to_string();
        let holder = async {
            let holder = Connection::open(&addr, &self.settings.secret, "postgres").await?;
            holder.run(HOLD_LOG).await.map(|()| holder)
        };
        // Without a free slot or connection, `wal_keep_size` is mostly enough.
        let holder = holder.await.inspect_err(|error| {
            tracing::warn!(error = %one_line(error), "cannot hold the write-ahead log, so the backup may fail if there are many writes");
        });
        let holding = async {
            if let Ok(holder) = holder {
                until_log_has_grown(&holder, most_bytes).await;
                tracing::warn!(
                    "the write-ahead log has taken an eighth of the free disk during the backup, so it is no longer held: if the backup fails, make more room"
                );
            }
            pending().await
        };
        let (mut to, from) = duplex(BLOCK);
        let made = async move {
            // The content ends when `to` is dropped.
            self.back_up(&mut to).await
        };
        tokio::select! {
            (made, stored) = join(made, archive.put_base(base, from)) => stored.and(made),
            never = holding => never,
        }
    }

    /// Restores a base as of a moment at which there was a row that is gone now.
    async fn try_out(&self, archive: &Archive, primary: &str, base: Base) -> Result<(Good, Trial)> {
        let (then, log) = archive.mark(primary, self.id.as_str()).await?;
        let past = self
            .recover(archive, TRIAL, &base, Until::Time(&then.text))
            .await?;
        let found = async {
            let mut running = past.running.lock().await;
            let server = past.connect(&mut running).await?;
            let row = format!("SELECT count(*) FROM {TRIALS} WHERE id = '{}'", self.id);
            Ok::<_, Error>((server.ask(&row).await?, databases(server).await?))
        };
        let found = found.await;
        past.stop(Stop::AtOnce).await?;
        let (found, databases) = found?;
        if found != "1" {
            return Err(Error::backup(
                "the restored copy lacks a row that the primary had written",
            ));
        }
        let at_ms = then.ms;
        let trial = Trial {
            databases,
            log,
            ..Trial::default()
        };
        Ok((Good { at_ms, base }, trial))
    }

    /// The system identifier of our data, which is the first thing in this file in all versions.
    pub(super) fn system(&self) -> Result<String> {
        let path = self.data().join("global/pg_control");
        let control = user_files::read(&path).map_err(|source| file(&path, source))?;
        let id = control.first_chunk().copied().unwrap_or_default();
        Ok(u64::from_ne_bytes(id).to_string())
    }
}

/// Is the log in `archive` not ours? If it has the file `stored`, that is compared with `ours`. Otherwise it must have no later one.
async fn has_other_writes(archive: &Archive, stored: &str, ours: Option<&Path>) -> Result<bool> {
    if let Some(ours) = ours {
        return archive.differs(stored, &read(ours).await?).await;
    }
    // Other names are those of notes about bases and timelines, which come in no order.
    let is_segment = |name: &str| name.rsplit('/').next().is_some_and(|it| it.len() == 24);
    let Some((dir, _)) = stored.rsplit_once('/').filter(|_| is_segment(stored)) else {
        return Ok(false);
    };
    let (dir, after) = (format!("{dir}/"), archive.name(stored)?);
    let later = archive.list_after(&dir, Some(after)).await?;
    Ok(later.iter().any(|it| is_segment(it.name.as_str())))
}

/// Reads a file of the log on another thread.
async fn read(path: &Path) -> Result<Vec<u8>> {
    let log = path.to_owned();
    let read = spawn_blocking(move || user_files::read(&log)).await;
    let content = read.unwrap_or_else(|cancelled| Err(cancelled.into()));
    content.map_err(|source| file(path, source))
}

/// Returns when the server's log takes `bytes` more of the disk than now. The free disk would not tell: the backup may go there, too.
async fn until_log_has_grown(server: &Connection, bytes: u64) {
    let mut first = None;
    loop {
        let sum = server.ask(super::data_dir::LOG_SIZE).await;
        if let Some(size) = sum.ok().and_then(|it| it.parse::<u64>().ok())
            && size > *first.get_or_insert(size) + bytes
        {
            return;
        }
        sleep(Duration::from_secs(1)).await;
    }
}

#[async_trait]
impl Backups for Postgres {
    /// Stores each finished part of the log of writes, and once a day a copy of all files, if this member is the last
    /// of the chain. Each copy is restored on trial. Ends with the member that tells `status`.
    async fn keep_backups(&self, status: watch::Receiver<Status>) {
        let Some(archive) = &self.archive else {
            return;
        };
        for left in [PAST, TRIAL] {
            if let Err(error) = clear(&self.settings.dir.join(left)).await {
                tracing::warn!(error = %one_line(&error), "cannot remove the files of an earlier restore");
            }
        }
        let mut member = status.clone();
        let gone = async { while member.changed().await.is_ok() {} };
        tokio::select! {
            () = gone => {}
            () = self.store_log(archive, &status) => {}
            () = self.protect_disk() => {}
            () = self.make_backups(archive, &status) => {}
        }
    }

    async fn restore_at(&self, primary: &str, database: &str, time: &str) -> Result<Restored> {
        self.restore_database(primary, database, time).await
    }

    async fn back_up_now(&self, primary: &str) -> Result<Vec<BlobName>> {
        let archive = self.archive.as_ref().ok_or_else(no_archive)?;
        archive.back_up_now(primary).await
    }
}

/// The names of the finished files in `spool`, the oldest first.
fn waiting(spool: &Path) -> Result<Vec<String>> {
    let entries = match fs::read_dir(spool) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|source| file(spool, source))?,
    };
    let names = entries
        .flatten()
        .map(|it| it.file_name().to_string_lossy().into_owned());
    let mut names: Vec<_> = names.filter(|name| !name.ends_with(".new")).collect();
    names.sort();
    Ok(names)
}

/// Drops the files in `spool` if they take more than half of the disk's room beyond [`RESERVE_BYTES`].
fn drop_if_short(spool: &Path, free_bytes: u64) -> Result<()> {
    let names = waiting(spool)?;
    let files = names.iter().filter_map(|it| spool.join(it).metadata().ok());
    let bytes: u64 = files.map(|it| it.len()).sum();
    if names.len() <= ALWAYS_KEPT || free_bytes >= RESERVE_BYTES + bytes {
        return Ok(());
    }
    // The disk is for the databases. The next backup ends this gap. Keep the histories of timelines: they are
    // small, and restores need them to find later writes.
    for name in names.iter().filter(|it| !it.ends_with(".history")) {
        // Not `remove`: a sync for each file is too slow while the disk fills up.
        if let Err(source) = user_files::pin(&spool.join(name)).and_then(fs::remove_file)
            && source.kind() != ErrorKind::NotFound
        {
            return Err(file(spool, source));
        }
    }
    tracing::warn!(
        "dropped write-ahead log files because the disk is short: unless another server stores them, no restore to a time between them and the next backup"
    );
    Ok(())
}

/// Where a backup is restored on trial.
const TRIAL: &str = "trial";
/// This file names the last fork of the archive that this server has followed.
const FORK: &str = "fork";
/// This file exists from a failed trial until one succeeds.
const FAILED: &str = "failed";

/// Makes a slot that holds the log from the last checkpoint on, until the connection ends. The slot of an earlier
/// attempt may still exist, so the names differ.
const HOLD_LOG: &str = "SET idle_session_timeout = 0; \
     SELECT pg_create_physical_replication_slot('backup_' || pg_backend_pid(), true, true)";

/// So many files of the log may wait for the store even if the disk is short: up to 1 GiB.
const ALWAYS_KEPT: usize = 64;
/// More files must leave this much of the disk free. With half of it, a host takes no new jobs.
const RESERVE_BYTES: u64 = 2 << 30;
/// How long copies leave it to the primary to store the log.
const HEAD_START: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(250);
/// How long the store may take for a file of the log.
const UPLOAD: Duration = Duration::from_secs(60);
const CATCH_UP: Duration = Duration::from_secs(30 * 60);
const DAY_MS: u64 = 24 * 3600 * 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_backlog_on_a_short_disk_is_dropped() {
        let spool = tempfile::tempdir().unwrap();
        let left_with = |free_bytes| {
            drop_if_short(spool.path(), free_bytes).unwrap();
            waiting(spool.path()).unwrap()
        };
        for number in 0..64 {
            fs::write(spool.path().join(number.to_string()), "x").unwrap();
        }
        assert_eq!(left_with(0).len(), 64);
        fs::write(spool.path().join("2.history"), "x").unwrap();
        assert_eq!(left_with(RESERVE_BYTES + 65).len(), 65);
        assert_eq!(left_with(RESERVE_BYTES + 64), ["2.history"]);
    }
}
