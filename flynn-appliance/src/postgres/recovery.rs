//! Restores from backups. A spare server beside ours replays the log up to the wanted time.

use std::{fs::File, process::Stdio, sync::Arc};

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::{
    fs,
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines, duplex},
    net::unix::pipe,
    time::sleep,
};

use super::{
    IS_COPY, Postgres, RETRY, STANDBY,
    archive::{Moment, moment, no_good_backup},
    client::{Connection, end_lockers},
    relax::relax,
    remove, versions,
};
use crate::{
    Datastore as _, Error, Restored, Result, Stop,
    archive::{Archive, BLOCK, Base, Good, now_ms},
    backups::no_archive,
    cluster::{Role, Writes},
    disk::{clear, file, lock_dir},
    server::runs,
    user_files,
};

impl Postgres {
    /// See [`Backups::restore_at`](crate::Backups::restore_at). After an error, the database is as it was.
    pub(super) async fn restore_database(
        &self,
        primary: &str,
        database: &str,
        time: &str,
    ) -> Result<Restored> {
        let archive = self.archive.as_ref().ok_or_else(no_archive)?;
        if database.len() > MAX_NAME {
            return Err(Error::Invalid {
                what: database.to_owned(),
                why: "the name is too long for a restore, which needs one of at most 61 bytes",
            });
        }
        if database == "postgres" {
            return Err(Error::Invalid {
                what: database.to_owned(),
                why: "the members work in this database, so it cannot be restored: keep your data in another database",
            });
        }
        let begun_ms = now_ms();
        let busy = || Error::backup("another restore of this database has not ended: wait for it");
        // Before connecting: many requests that wait for the lock below would take all of the primary's connections.
        let _claim = self.claim(database).await.ok_or_else(busy)?;
        let server = Connection::open(primary, &self.settings.secret, "postgres").await?;
        // The lock ends with the connection. Apps cannot take it, because they do not get into this database.
        let lock = format!(
            "SET LOCAL lock_timeout = '5s'; SELECT pg_advisory_lock(hashtextextended({}, 0))",
            escape_literal(database)
        );
        if server.run(&lock).await.is_err() && !server.is_closed() {
            return Err(busy());
        }
        let turn = self.restoring.lock().await;
        // A time without a zone is in UTC, whatever the server's settings say.
        server.run("SET timezone = 'UTC'").await?;
        let time = format!("{}::timestamptz", escape_literal(time));
        let time = moment(&server, &time).await?;
        // Recovery reaches its target time only when it sees a later write, which this makes.
        let now = store_present(archive, &server, primary).await?;
        let all = archive.good().await?;
        let oldest = all.first().ok_or_else(no_good_backup)?;
        let uncovered = |why: &str| Error::backup(format!("no backup covers {}: {why}", time.text));
        if time.ms >= now.ms {
            return Err(uncovered("that is in the future"));
        }
        let good = all.iter().rfind(|good| good.at_ms <= time.ms);
        let good = good.ok_or_else(|| {
            uncovered(&format!("the earliest possible time is {}", oldest.time()))
        })?;
        let load = async |turn, schema| {
            let lock = lock_dir(&self.settings.dir).await?;
            self.make_room(&server, PAST).await?;
            let past = self.recover_database(archive, &good.base, database, &time.text);
            let dumped = match past.await {
                Ok(past) => {
                    let dumped = self.dump(&server, &past, database, schema).await;
                    past.stop(Stop::AtOnce).await?;
                    dumped
                }
                Err(error) => Err(error),
            };
            clear(&self.settings.dir.join(PAST)).await?;
            // Loading runs the owner's functions, which may never end. Restores of other databases must not wait for that.
            drop((turn, lock));
            let dump = dumped?;
            server.drop_copies(database).await?;
            self.fill(archive, &server, primary, dump, database).await
        };
        let replaced = async {
            match load(turn, Schema::Unchanged).await {
                Err(Error::Program { program, output }) if program.ends_with("pg_restore") => {
                    tracing::info!(
                        database,
                        output,
                        "the load has failed; trying again with a relaxed schema"
                    );
                    server.drop_copies(database).await?;
                    load(self.restoring.lock().await, Schema::Relaxed).await?;
                }
                loaded => loaded?,
            }
            let last = swap(&server, database).await?;
            // The database is replaced, so this must not fail.
            let first = archive
                .first_undo(database, &time.text, &last, begun_ms)
                .await;
            Ok::<_, Error>(first.unwrap_or_else(|error| {
                tracing::warn!(database, %error, "the time that undoes a restore was not recorded");
                last
            }))
        };
        let undo = replaced.await;
        // The outcome matters more. The next restore or the removal of the database tries again.
        if let Err(error) = server.drop_copies(database).await {
            tracing::warn!(database, %error, "the copies of a restore are left behind");
        }
        Ok(Restored {
            to: time.text,
            undo: undo?,
            no_undo: None,
        })
    }

    /// Marks `database` as being restored until the result is dropped. `None` if it is marked already.
    async fn claim(&self, database: &str) -> Option<Arc<str>> {
        let name: Arc<str> = Arc::from(database);
        let mut restores = self.restores.lock().await;
        restores.retain(|it| Arc::strong_count(it) > 1);
        restores.insert(Arc::clone(&name)).then_some(name)
    }

    /// Dumps `database` from `past` for the primary `server`.
    async fn dump(
        &self,
        server: &Connection,
        past: &Self,
        database: &str,
        schema: Schema,
    ) -> Result<Dump> {
        let owner = format!(
            "SELECT pg_get_userbyid(datdba) FROM pg_database WHERE datname = {}",
            escape_literal(database)
        );
        let source = past.enter("postgres").await?;
        let owner = source.ask(&owner).await?;
        if owner.is_empty() {
            return Err(Error::backup(format!(
                "there was no database {database} at that time"
            )));
        }
        let owner = safe_owner(server, &source, database, owner).await?;
        let tighten = match schema {
            Schema::Unchanged => None,
            Schema::Relaxed => Some(relax(&past.enter(database).await?).await?),
        };
        // Use the primary's version of the tools: others may write statements that it does not know.
        let program = versions::program(server.version().await?, "pg_dump")?;
        let path = past.settings.dir.join("dump");
        let (mut args, _names) = past.dump_args(database).await?;
        args.extend(["--compress=1", "--no-sync"].map(str::to_owned));
        args.push(format!("--file={}", path.display()));
        self.runner.run(&program, args).await?;
        Ok(Dump {
            file: user_files::open(&path).map_err(|source| file(&path, source))?,
            owner,
            tighten,
        })
    }

    /// Loads `dump` into `<database>.new` on the primary, and checks that it may replace `database`.
    async fn fill(
        &self,
        archive: &Archive,
        server: &Connection,
        primary: &str,
        dump: Dump,
        database: &str,
    ) -> Result<()> {
        let copy = format!("{database}.new");
        server.create_database(&copy, &dump.owner).await?;
        let restore = versions::program(server.version().await?, "pg_restore")?;
        self.settings.write_credentials(&self.runner)?;
        let to = self.conninfo_at(primary, &copy);
        let settings = server.settings_for_load(database).await?;
        // The user has the name of the copy, because it may be let into no other database.
        let as_owner = self
            .create_loader(server, &copy, &dump.owner, &settings, &to)
            .await?;
        let args = ["--exit-on-error", "--no-owner"].map(str::to_owned);
        let args = args.into_iter().chain(as_owner);
        let restoring = self
            .runner
            .spawn(&restore, args, (dump.file.into(), Stdio::null()))?;
        let loaded = self.runner.finish(&restore, restoring).await;
        loaded.map_err(|error| match error {
            Error::Program { program, output } => Error::Program {
                program,
                output: format!(
                    "{output}; the database is as it was. If a function, constraint or view is the cause, see \"Databases of apps\" in docs/operators.md"
                ),
            },
            other => other,
        })?;
        if let Some(tighten) = &dump.tighten {
            self.enter_at(primary, &copy).await?.run(tighten).await?;
        }
        // The load writes much log, which servers with a short disk drop.
        store_present(archive, server, primary).await?;
        let owned = "pg_shdepend JOIN pg_database ON pg_database.oid = dbid JOIN pg_roles ON pg_roles.oid = refobjid \
                     WHERE deptype = 'o' AND rolname = datname AND datname";
        if server.has(owned, &copy).await? {
            return Err(Error::backup(
                "a function of the database made objects as the user that restores it",
            ));
        }
        Ok(())
    }

    /// Makes the data directory from the newest backup and all that was stored since.
    pub(super) async fn begin_from(&self, archive: &Archive, good: &Good) -> Result<()> {
        let past = self.recover(archive, RESTORED, &good.base, Until::End);
        let past = past.await?;
        past.stop(Stop::Cleanly).await?;
        // Store the new timeline before anything is written on it: later restores look for it, and a cluster that
        // begins after this one must not take the same number.
        let role = Role::Lead(Writes::Refused);
        past.store_finished(archive, Some(&role)).await?;
        self.replace_data(&past.data())?;
        remove(&past.settings.dir)
    }

    /// Starts a spare server that has `database` as it was at `time`.
    ///
    /// A recovery to a time replays all that precedes the next commit. If that commit is the one of `DROP DATABASE`, the files are
    /// gone by then. So the recovery is repeated: once to find the position of the commit before, and once to stop there.
    async fn recover_database(
        &self,
        archive: &Archive,
        base: &Base,
        database: &str,
        time: &str,
    ) -> Result<Self> {
        const LAST_COMMIT: &str = "SELECT pg_last_xact_replay_timestamp()";
        const HALF_DROPPED: &str = "pg_database WHERE datconnlimit = -2 AND datname";
        let recover = async |until| {
            let past = self.recover(archive, PAST, base, until).await?;
            let server = past.enter("postgres").await?;
            Ok::<_, Error>((past, server))
        };
        let (past, server) = recover(Until::Time(time)).await?;
        if !server.has(HALF_DROPPED, database).await? {
            return Ok(past);
        }
        let last = server.ask(LAST_COMMIT).await?;
        past.stop(Stop::AtOnce).await?;
        let (past, server) = recover(Until::Before(&last)).await?;
        // A place within that commit's record, which has at least 40 bytes and may follow a page's header of 24.
        let position = server.ask("SELECT pg_last_wal_replay_lsn() + 32").await?;
        past.stop(Stop::AtOnce).await?;
        let (past, server) = recover(Until::Position(&position)).await?;
        // Concurrent commits may be logged in another order than that of their times.
        if server.ask(LAST_COMMIT).await? == last && !server.has(HALF_DROPPED, database).await? {
            return Ok(past);
        }
        past.stop(Stop::AtOnce).await?;
        Err(Error::backup(format!(
            "the database {database} was being dropped at that time: choose one before {last}"
        )))
    }

    /// Starts a spare server in the directory `name`, and recovers it. It ends when it is dropped.
    pub(super) async fn recover(
        &self,
        archive: &Archive,
        name: &str,
        base: &Base,
        until: Until<'_>,
    ) -> Result<Self> {
        clear(&self.settings.dir.join(name)).await?;
        let mut past = self.spare(name)?;
        if name == PAST {
            past.allow_many_locks();
        }
        // The archive has the files that are replayed.
        past.settings.archive_mode = Some("on");
        // A hot standby refuses a log that was written with a higher `max_connections`, or the like, than its own.
        past.settings.hot_standby = "off";
        past.settings.set("restore_command", RESTORE);
        past.settings.set("recovery_target_action", "promote");
        match until {
            Until::End => {}
            Until::Time(time) => past.settings.set("recovery_target_time", time),
            Until::Before(time) => {
                past.settings.set("recovery_target_time", time);
                past.settings.set("recovery_target_inclusive", "off");
            }
            // An inclusive target would not note the time of its commit.
            Until::Position(position) => {
                past.settings.set("recovery_target_lsn", position);
                past.settings.set("recovery_target_inclusive", "off");
            }
        }
        let (to, mut from) = duplex(BLOCK);
        let restored = async move { past.restore(&mut from).await.map(|()| past) };
        let (read, restored) = tokio::join!(archive.get_base(base, to), restored);
        read?;
        let past = restored?;
        remove(&past.data().join(STANDBY))?;
        let signal = past.data().join("recovery.signal");
        self.runner.write(&signal, "")?;
        let log = Log::open(&past)?;
        let recovered = async {
            let mut running = past.running.lock().await;
            past.configure(&running, None, Some(&Writes::Alone)).await?;
            past.start(&mut running)?;
            let ready = async {
                // The server deletes the file when it has recovered. Before that, it would refuse and log each login.
                while signal.exists() && runs(running.server.as_ref()) {
                    sleep(RETRY).await;
                }
                while past.connect(&mut running).await?.ask(IS_COPY).await? == "t" {
                    sleep(RETRY).await;
                }
                Ok::<(), Error>(())
            };
            let ready = tokio::select! {
                biased;
                Err(error) = log.serve(archive, &base.series) => return Err(error),
                ready = ready => ready,
            };
            // The server's reason is only in its log.
            ready.map_err(|error| match until {
                Until::Time(until) | Until::Before(until) => Error::backup(format!(
                    "the recovery to {until} has failed, most likely because the stored log ends before that time: choose an earlier one, or one after the newest backup. The servers' log has the cause, which may also be a full disk"
                )),
                Until::End | Until::Position(_) => error,
            })
        };
        let recovered = recovered.await;
        if recovered.is_err() {
            // Its directory is removed next.
            past.stop(Stop::AtOnce).await?;
        }
        recovered.map(|()| past)
    }
}

/// Where a recovery stops.
#[derive(Clone, Copy)]
pub(super) enum Until<'a> {
    /// At the end of the stored log.
    End,
    /// Before the first commit after this time.
    Time(&'a str),
    /// Before the first commit at or after this time.
    Before(&'a str),
    /// Before the first record that begins at or after this position of the log.
    Position(&'a str),
}

/// How a database is dumped. [`relax`] is only the second choice: a function with a search path is no longer inlined, which some
/// indexes need, and no longer inherits its caller's path.
#[derive(Clone, Copy)]
enum Schema {
    Unchanged,
    Relaxed,
}

/// A database as it was.
struct Dump {
    /// It outlives the directory of the spare server.
    file: File,
    /// The owner that the database gets.
    owner: String,
    /// The statements that undo [`relax`] after the load.
    tighten: Option<String>,
}

/// The role that loads `database` and then owns all that is in it: usually `owner`, who owned it on `past`.
///
/// A superuser must not get the objects of other users, because their functions would run with its rights. The present owner
/// on `server` takes its place then: nobody can change the owner in a backup.
async fn safe_owner(
    server: &Connection,
    past: &Connection,
    database: &str,
    owner: String,
) -> Result<String> {
    let name = escape_literal(database);
    let other = format!(
        "SELECT rolname FROM pg_shdepend JOIN pg_database ON pg_database.oid = dbid JOIN pg_roles ON pg_roles.oid = refobjid
         WHERE deptype = 'o' AND refobjid <> datdba AND NOT rolsuper AND datname = {name}"
    );
    let other = past.ask(&other).await?;
    let superusers = "pg_roles WHERE rolsuper AND rolname";
    if other.is_empty() || !server.has(superusers, &owner).await? {
        return Ok(owner);
    }
    let present = format!(
        "SELECT rolname FROM pg_database JOIN pg_roles ON pg_roles.oid = datdba WHERE NOT rolsuper AND datname = {name}"
    );
    let present = server.ask(&present).await?;
    if present.is_empty() {
        return Err(Error::backup(format!(
            "the database {database} belonged to the superuser {owner}, who would run the code of the user {other} in it: give it to an ordinary user with ALTER DATABASE … OWNER TO, or create it for one if it is gone, and restore again"
        )));
    }
    Ok(present)
}

/// Waits until the present data can be restored from `archive`, and returns their time. Otherwise a restore could not be undone.
async fn store_present(archive: &Archive, server: &Connection, primary: &str) -> Result<Moment> {
    let newest = archive
        .newest_of(server)
        .await?
        .ok_or_else(no_good_backup)?;
    let (now, last) = archive.mark(primary, "now").await?;
    // After the mark: a hole shows only when a later file is stored.
    if archive.blobs_until(&newest, &last).await?.is_none() {
        return Err(Error::backup(
            "the log of writes lacks a part, so the restore could not be undone: make room if the servers' disks are short, and try again when there is a new backup",
        ));
    }
    Ok(now)
}

/// Renames the copy of `database` into its place. Returns the last time at which the old content was there.
async fn swap(server: &Connection, database: &str) -> Result<String> {
    let [name, new, old] =
        ["", ".new", ".old"].map(|end| escape_identifier(&format!("{database}{end}")));
    let away = match server.has("pg_database WHERE datname", database).await? {
        true => format!("ALTER DATABASE {name} RENAME TO {old};"),
        false => String::new(),
    };
    // Its settings are copied as they are stored: as text they would have to be quoted, each in its own way. Any user can
    // have added some to the copy.
    // The time is read last: a rename waits until no session of the database can commit any more.
    let swap = format!(
        "SET LOCAL lock_timeout = '1s'; {end_lockers};
         DELETE FROM pg_db_role_setting USING pg_database WHERE pg_database.oid = setdatabase AND datname = {copy};
         INSERT INTO pg_db_role_setting SELECT new.oid, setrole, setconfig
             FROM pg_db_role_setting JOIN pg_database AS old ON old.oid = setdatabase, pg_database AS new
             WHERE old.datname = {present} AND new.datname = {copy};
         SELECT pg_stat_clear_snapshot();
         SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = {present};
         {away} ALTER DATABASE {new} RENAME TO {name};
         SELECT clock_timestamp()",
        end_lockers = [database, &format!("{database}.new")].map(end_lockers).join("; "),
        present = escape_literal(database),
        copy = escape_literal(&format!("{database}.new")),
    );
    let mut tries = 0;
    loop {
        match server.rows(&swap).await {
            Ok(mut rows) => return Ok(rows.pop().map(|[last]| last).unwrap_or_default()),
            // Somebody connected in between.
            Err(_) if tries < 10 => tries += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Serves files of the archived log to a recovering server, through two named pipes.
struct Log<'s> {
    server: &'s Postgres,
    asked: Lines<BufReader<pipe::Receiver>>,
    told: pipe::Sender,
}

impl<'s> Log<'s> {
    fn open(server: &'s Postgres) -> Result<Self> {
        let [asked, told] = ["asked", "told"].map(|name| server.settings.dir.join(name));
        for path in [&asked, &told] {
            let made = server.runner.make_pipe(path);
            made.map_err(|source| file(path, source))?;
        }
        let mut open = pipe::OpenOptions::new();
        // So that neither side waits for the other one to open it.
        open.read_write(true);
        let receiver = open
            .open_receiver(&asked)
            .map_err(|source| file(&asked, source))?;
        let told = open
            .open_sender(&told)
            .map_err(|source| file(&told, source))?;
        Ok(Self {
            server,
            asked: BufReader::new(receiver).lines(),
            told,
        })
    }

    /// Ends only by an error: a file that is there and cannot be read must not be taken for the end of the log.
    async fn serve(mut self, archive: &Archive, series: &str) -> Result<!> {
        let path = self.server.settings.dir.join("log");
        let failed = |source| file(&path, source);
        loop {
            let name = self.asked.next_line().await.map_err(failed)?;
            let name = format!("log/{series}/{}", name.unwrap_or_default());
            let has = archive.has(&name).await?;
            if has {
                let content = archive.get(&name).await?;
                let log = self.server.runner.create(&path).map_err(failed)?;
                let mut log = fs::File::from_std(log);
                log.write_all(&content).await.map_err(failed)?;
                log.flush().await.map_err(failed)?;
            }
            let answer: &[u8] = if has { b"yes\n" } else { b"no\n" };
            self.told.write_all(answer).await.map_err(failed)?;
        }
    }
}

/// PostgreSQL cuts names to 63 bytes. With a longer name than this, `<name>.new` and `<name>.old` would be the same database, or the
/// original itself.
const MAX_NAME: usize = 61;
/// The `restore_command`. Servers run it in their data directory. They take a status of up to 125 for the end of the log.
const RESTORE: &str = "echo %f > ../asked && read found < ../told && test $found = yes && { gunzip < ../log > %p || exit 200; }";
/// The directories of spare servers: for a new cluster's first data, and for the restore of one database.
const RESTORED: &str = "restored";
pub(super) const PAST: &str = "past";
