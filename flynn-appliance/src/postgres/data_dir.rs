//! Making, copying and replacing the data directory, with `initdb`, `pg_basebackup` and `pg_rewind`.

use std::{fs, io::ErrorKind, path::Path, process::Stdio};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{sleep, timeout},
};

use super::{
    IS_COPY, Postgres, SIZE, SLOW_LOGIN, STANDBY, WRITE_LOG,
    archive::SYSTEM,
    client::{Connection, KEEP_USERS_OUT},
    settings, versions,
};
use crate::{
    Datastore as _, Error, Result,
    archive::now_ms,
    cluster::Peer,
    disk::{bytes_in_dirs, file, free_bytes, is_full, remove},
    server::RETRY,
    user_files,
};

pub(super) const LOG_SIZE: &str = "SELECT sum(size) FROM pg_ls_waldir()";

/// Takes `pg_logical_emit_message` from apps. It writes a record of any size, whose replay takes that size twice. Beyond the limit
/// of memory, no copy could follow, and no server recover from a crash or a backup.
///
/// All databases are made from `template0`, also by restores and upgrades. Dumps leave out rights that `pg_init_privs` has: an
/// owner could not load them. `pg_upgrade` expects all rows of `template0` to be frozen.
const FORBID_MESSAGES: &str = "\
    UPDATE pg_proc SET proacl = ARRAY[makeaclitem(proowner, proowner, 'EXECUTE', false)] WHERE proname = 'pg_logical_emit_message'
    INSERT INTO pg_init_privs SELECT oid, tableoid, 0, 'i', proacl FROM pg_proc WHERE proname = 'pg_logical_emit_message'
    VACUUM FREEZE pg_proc, pg_init_privs";

impl Postgres {
    /// Fails on a full disk. A rewind or a copy would fail too, but only after it has forced a checkpoint on the primary.
    pub(super) fn check_disk(&self) -> Result<()> {
        if is_full(&self.settings.dir) {
            let why = "its disk is full: make room, and it goes on by itself";
            return Err(Error::server(self.settings.addr, "copy its primary", why));
        }
        Ok(())
    }

    /// Fails if only new data can free a full disk, so that the member fetches them.
    pub(super) async fn check_leftovers(&self, upstream: &Peer) -> Result<()> {
        let asked = async {
            let upstream = Connection::open(&upstream.addr, &self.settings.secret, "postgres");
            self.has_leftovers(&upstream.await?).await
        };
        if self.is_full() && matches!(timeout(SLOW_LOGIN, asked).await, Ok(Ok(true))) {
            let why = "its disk is full of files that its upstream no longer has, so it must copy all data anew";
            return Err(Error::server(self.settings.addr, "follow", why));
        }
        Ok(())
    }

    /// Do our tables and our log take far more room than those of `other`?
    ///
    /// A large statement can fill the disk, and then fail on the primary. A copy never gets to the record that deletes its files.
    async fn has_leftovers(&self, other: &Connection) -> Result<bool> {
        let mut surplus = 0;
        // The log is nearly all that the first one counts.
        for (dir, size) in [(self.data(), LOG_SIZE), (self.data().join("base"), SIZE)] {
            let theirs = other.ask(size).await?.parse().unwrap_or(u64::MAX);
            surplus += bytes_in_dirs(&dir).saturating_sub(theirs);
        }
        Ok(surplus >= 1 << 30)
    }

    /// Removes the lock file of a dead server if a power cut has emptied it, or if its process id now belongs to another program.
    /// PostgreSQL would refuse to start. It still notices surviving processes by their shared memory.
    pub(super) fn remove_stale_lock(&self) -> Result<()> {
        let lock = self.data().join("postmaster.pid");
        let Ok(text) = user_files::read_to_string(&lock) else {
            return Ok(());
        };
        // A server in single-user mode writes a negative number.
        let Ok(pid) = text.lines().next().unwrap_or_default().parse::<i32>() else {
            return remove(&lock);
        };
        let holder = format!("/proc/{}", pid.unsigned_abs());
        let name = fs::read_to_string(format!("{holder}/comm"));
        // A server works in its data directory. Without the right to look, only its name tells.
        let dirs = [format!("{holder}/cwd").into(), self.data()].map(fs::canonicalize);
        let works_elsewhere = matches!(dirs, [Ok(its), Ok(ours)] if its != ours);
        match name.as_deref().map(str::trim) {
            Err(_) => Ok(()),
            Ok("postgres" | "postmaster") if !works_elsewhere => Ok(()),
            Ok(_) => remove(&lock),
        }
    }

    /// Copies all data from `primary`, which has this major version.
    ///
    /// The old data stay until the end if there is room: should the primary's disk break meanwhile, they may be the best that is left.
    pub(super) async fn copy_anew(
        &self,
        primary: &Peer,
        connection: &Connection,
        version: u32,
    ) -> Result<()> {
        let program = versions::program(version, "pg_basebackup")?;
        self.keep_foreign_data(connection, version).await?;
        if self.has_data() {
            // New data would need as much room.
            let is_whole = !self.unfinished().exists();
            if self.is_full() && is_whole && !self.has_leftovers(connection).await? {
                self.check_disk()?;
            }
            // The answer also shows that the primary, which has all acknowledged writes, is still there.
            let bytes: u64 = connection.ask(SIZE).await?.parse().unwrap_or_default();
            // The copy includes the log that is written meanwhile.
            let log_bytes = (bytes / 4).max(1 << 30);
            if free_bytes(&self.settings.dir)? < bytes + log_bytes {
                tracing::warn!(
                    "deleting the old data first, because the disk has no room for a second copy"
                );
                self.remove_data()?;
            }
        }
        self.check_disk()?;
        self.settings.write_credentials(&self.runner)?;
        let new = self.new_data();
        let args = [
            format!("--pgdata={}", new.display()),
            // The WAL streamer outlives a member that is killed. Under the member's name, it could count as the sync later.
            // With the usual timeout, one stall of our disk would end it, and the copy would begin anew.
            format!(
                "--dbname={} application_name=pg_basebackup options='-c wal_sender_timeout=10min'",
                self.settings.conninfo(&self.id, &primary.addr)
            ),
            "--wal-method=stream".to_owned(),
            "--checkpoint=fast".to_owned(),
        ];
        self.runner.run(&program, args).await?;
        self.runner.write_synced(&new.join(STANDBY), "")?;
        self.replace_data(&new)
    }

    /// Renames data that are of another cluster than `primary`, which has this major version.
    ///
    /// They may be the only real data: after the loss of the store, an operator may have chosen an empty host.
    async fn keep_foreign_data(&self, primary: &Connection, version: u32) -> Result<()> {
        let own = match self.system() {
            Err(Error::File { source, .. }) if source.kind() == ErrorKind::NotFound => {
                return Ok(());
            }
            // An unreadable identifier counts as another cluster's.
            own => own.unwrap_or_default(),
        };
        // An upgrade changes the system identifier, too. A restore from a backup keeps it.
        let is_upgraded = self.version().is_some_and(|it| it < version);
        if is_upgraded || own == primary.ask(SYSTEM).await? {
            return Ok(());
        }
        let kept = self.settings.dir.join(format!("data.kept-{}", now_ms()));
        user_files::rename(&self.data(), &kept).map_err(|source| file(&kept, source))?;
        tracing::warn!(
            path = %kept.display(),
            "the primary has the data of another cluster, so this member's data were moved aside: delete them if the primary has the right ones"
        );
        // This removes their spooled log.
        self.remove_data()
    }

    /// Runs `pg_rewind`: discards writes that `primary` lacks, and copies its changes.
    pub(super) async fn rewind(&self, primary: &Peer, connection: &Connection) -> Result<()> {
        // Until the primary is promoted, it has our history, and the tool would keep what only we have written.
        while connection.ask(IS_COPY).await? == "t" {
            sleep(RETRY).await;
        }
        // The tool reads the primary's timeline from its last checkpoint.
        connection.run("CHECKPOINT").await?;
        self.remove_stale_lock()?;
        self.runner.write_synced(&self.unfinished(), "")?;
        let args = [
            format!("--target-pgdata={}", self.data().display()),
            format!(
                "--source-server={} dbname=postgres",
                self.settings.conninfo(&self.id, &primary.addr)
            ),
        ];
        // After a crash the tool first runs the server, which without our settings deletes the log that the tool needs.
        let config = self.settings.dir.join(settings::CONFIG);
        let config = (self.version() >= Some(15) && config.exists())
            .then(|| format!("--config-file={}", config.display()));
        let args = args.into_iter().chain(config);
        let program = self.program("pg_rewind")?;
        tracing::info!("repairing the data with pg_rewind, which fetches all log of the primary");
        self.runner.run(&program, args).await?;
        self.runner.write_synced(&self.data().join(STANDBY), "")?;
        remove(&self.unfinished())?;
        // After a switch of the log, the data become consistent only with the primary's next record. Any later write does that, too.
        let _ = connection.run(WRITE_LOG).await;
        Ok(())
    }

    /// Fails unless a copy has all the log that makes its data consistent. A server that lets nobody in does not tell.
    pub(super) async fn check_log(&self) -> Result<()> {
        let data = self.data();
        let program = self.program("pg_controldata")?.display().to_string();
        let args = ["LC_ALL=C".to_owned(), program, data.display().to_string()];
        let control = self.runner.output(Path::new("env"), args).await?;
        let value = |name: &str| {
            let line = control.lines().find_map(|it| it.strip_prefix(name));
            line.unwrap_or_default().trim()
        };
        let args = [
            "--quiet".to_owned(),
            format!("--path={}", data.join("pg_wal").display()),
            format!(
                "--timeline={}",
                value("Min recovery ending loc's timeline:")
            ),
            format!("--start={}", value("Latest checkpoint's REDO location:")),
            format!("--end={}", value("Minimum recovery ending location:")),
        ];
        self.runner.run(&self.program("pg_waldump")?, args).await
    }

    pub(super) async fn promote_without_login(&self) -> Result<()> {
        let data = format!("--pgdata={}", self.data().display());
        let args = ["promote".to_owned(), "--no-wait".to_owned(), data];
        self.runner.run(&self.program("pg_ctl")?, args).await
    }

    /// Writes all files of the running server as a `tar.gz`.
    pub(super) async fn back_up(&self, to: &mut (dyn AsyncWrite + Send + Unpin)) -> Result<()> {
        let addr = self.settings.addr.to_string();
        let args = [
            "--pgdata=-".to_owned(),
            format!("--dbname={}", self.settings.conninfo(&self.id, &addr)),
            "--format=tar".to_owned(),
            "--wal-method=fetch".to_owned(),
            "--checkpoint=fast".to_owned(),
            "--compress=1".to_owned(),
        ];
        self.settings.write_credentials(&self.runner)?;
        let program = self.program("pg_basebackup")?;
        let streams = (Stdio::null(), Stdio::piped());
        let tool = self.runner.spawn(&program, args, streams)?;
        self.runner.finish_into(&program, tool, to).await
    }

    /// Makes the data directory from such an archive.
    pub(super) async fn restore(&self, from: &mut (dyn AsyncRead + Send + Unpin)) -> Result<()> {
        let _running = self.running.lock().await;
        let new = self.new_data();
        remove(&new)?;
        self.runner.own_dir(&self.settings.dir)?;
        self.runner.own_dir(&new)?;
        let program = Path::new("tar");
        let args = ["-xz".to_owned(), "-C".to_owned(), new.display().to_string()];
        let streams = (Stdio::piped(), Stdio::null());
        let tool = self.runner.spawn(program, args, streams)?;
        self.runner.finish_from(program, tool, from).await?;
        self.replace_data(&new)
    }

    /// Makes empty data in `new`, with the `initdb` at `program`.
    pub(super) async fn initdb(&self, program: &Path, new: &Path) -> Result<()> {
        let password = self.settings.dir.join("password.new");
        self.runner
            .write(&password, self.settings.secret.expose())?;
        let args = [
            format!("--pgdata={}", new.display()),
            format!("--pwfile={}", password.display()),
            format!("--username={}", settings::USER),
            "--encoding=UTF8".to_owned(),
            "--locale=C.UTF-8".to_owned(),
            "--auth=scram-sha-256".to_owned(),
            "--data-checksums".to_owned(),
        ];
        let made = self.runner.run(program, args).await;
        remove(&password)?;
        made?;
        let server = program.with_file_name("postgres");
        self.run_alone(&server, new, "template0", FORBID_MESSAGES)
            .await
    }

    /// Closes the members' database in the data `new`, before any server listens.
    pub(super) async fn keep_users_out(&self, new: &Path) -> Result<()> {
        let server = self.program("postgres")?;
        self.run_alone(&server, new, "postgres", KEEP_USERS_OUT)
            .await
    }

    /// Runs `statements`, one on each line, in single-user mode.
    async fn run_alone(
        &self,
        server: &Path,
        data: &Path,
        database: &str,
        statements: &str,
    ) -> Result<()> {
        let script = r#"echo "$3" | "$0" --single -D "$1" -c exit_on_error=on "$2""#;
        let [server, data] = [server, data].map(|path| path.display().to_string());
        let args = ["-c", script, &server, &data, database, statements];
        self.runner
            .run(Path::new("sh"), args.map(str::to_owned))
            .await
    }

    fn remove_data(&self) -> Result<()> {
        self.runner.write_synced(&self.unfinished(), "")?;
        remove(&self.data())?;
        // The spooled log belongs to the old data.
        remove(&self.settings.dir.join(settings::SPOOL))
    }

    pub(super) fn replace_data(&self, new: &Path) -> Result<()> {
        self.remove_data()?;
        user_files::rename(new, &self.data()).map_err(|source| file(new, source))?;
        remove(&self.unfinished())
    }
}
