//! Upgrades to a new major version, in one of two ways.
//!
//! `pg_upgrade` is fast. But it defines all tables as a superuser, and a definition can run an app's
//! code. So by default each database is dumped from a spare server of the old version, and loaded with its owner's rights.

use std::{fs, io, path::Path, process::Stdio, time::Duration};

use flynn_discovery::one_line;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tokio::time::timeout;
use uuid::Uuid;

use super::{
    Postgres,
    client::Connection,
    settings::{SPOOL, USER},
    versions::{newest, program},
};
use crate::{
    Datastore as _, Error, Result, Stop,
    cluster::Writes,
    disk::{clear, file, free_bytes, remove},
    server::Runner,
    user_files,
};

impl Postgres {
    /// Stops the server, and leaves a converted copy of its data in [`NEW`].
    pub(super) async fn convert(&self, trusts_apps: bool) -> Result<()> {
        // The copy of the data would link to the same files.
        let dirs = [self.data(), self.data().join("pg_wal")];
        if let Some(link) = dirs.iter().find(|dir| dir.is_symlink()) {
            return Err(Error::backup(format!(
                "{} is a link, so the data cannot be copied: put the directory itself there",
                link.display()
            )));
        }
        let addr = self.settings.addr.to_string();
        let server = Connection::open(&addr, &self.settings.secret, "postgres").await?;
        server.run("SET lock_timeout = '10s'").await?;
        self.make_room_to_convert(&server).await?;
        check(&server, trusts_apps).await?;
        if let Some(archive) = &self.archive {
            // The old version's backups reach up to the upgrade.
            let late = |_| Error::backup("the last writes were not backed up in time");
            let marked = timeout(LAST_BACKUP, archive.mark(&addr, "upgrade")).await;
            marked.map_err(late)??;
        }
        // A checkpoint now lets the server stop in time.
        server.run("CHECKPOINT").await?;
        self.stop(Stop::Cleanly).await?;

        let dir = self.settings.dir.join(UPGRADE);
        self.runner.own_dir(&dir)?;
        let (mut old, mut new) = (self.spare(OLD)?, self.spare(NEW)?);
        old.allow_many_locks();
        // A copy, so that no interruption harms the data.
        let paths = [self.data(), old.data()].map(|path| path.display().to_string());
        let copy = ["-a", "--reflink=auto"].map(str::to_owned).into_iter();
        self.runner.run(Path::new("cp"), copy.chain(paths)).await?;
        new.initdb(&program(newest()?, "initdb")?, &new.data())
            .await?;
        if trusts_apps {
            let script = ["-ec", PG_UPGRADE, "upgrade", USER].map(str::to_owned);
            let paths =
                [dir, old.program("")?, new.program("")?].map(|path| path.display().to_string());
            let io = (Stdio::null(), Stdio::null());
            let tool = self
                .runner
                .spawn(Path::new("sh"), script.into_iter().chain(paths), io)?;
            return self.runner.finish(Path::new("pg_upgrade"), tool).await;
        }
        for spare in [&mut old, &mut new] {
            for (name, value) in LOADING {
                spare.settings.set(name, value);
            }
            let mut running = spare.running.lock().await;
            spare
                .configure(&running, None, Some(&Writes::Alone))
                .await?;
            spare.start(&mut running)?;
            spare.new_connection(&running).await?;
        }
        let loaded = new.load_all(&old).await;
        old.stop(Stop::AtOnce).await?;
        let stop = match loaded {
            Ok(()) => Stop::Cleanly,
            Err(_) => Stop::AtOnce,
        };
        new.stop(stop).await?;
        loaded
    }

    /// Clears the remains of an earlier upgrade, and checks that the disk has room for this one.
    async fn make_room_to_convert(&self, server: &Connection) -> Result<()> {
        let dir = &self.settings.dir;
        clear(&dir.join(UPGRADE)).await?;
        let needed: u64 = server.ask(NEEDED_BYTES).await?.parse().unwrap_or(u64::MAX);
        let free = free_bytes(dir)?;
        if free < needed {
            return Err(Error::backup(format!(
                "two copies of the databases and their write-ahead logs need {} MiB of free disk in {}, which has {} MiB: make room, and try again",
                needed.div_ceil(1 << 20),
                dir.display(),
                free >> 20
            )));
        }
        Ok(())
    }

    /// Exchanges the data with the converted copy in one step, so that a crash leaves one or the other.
    pub(super) async fn take_converted(&self) -> Result<()> {
        let dir = &self.settings.dir;
        remove(&dir.join(SPOOL))?;
        let new = dir.join(NEW).join("data");
        let exchange = || {
            let (new, old) = (user_files::pin(&new)?, user_files::pin(&self.data())?);
            renameat_with(CWD, new.as_ref(), CWD, old.as_ref(), RenameFlags::EXCHANGE)?;
            fs::File::open(dir)?.sync_all()
        };
        exchange().map_err(|source| file(&new, source))?;
        clear(&dir.join(UPGRADE)).await
    }

    /// Copies all users and databases from `old` to this empty server.
    async fn load_all(&mut self, old: &Self) -> Result<()> {
        let source = old.enter("postgres").await?;
        // Again: apps could write until the stop.
        check(&source, false).await?;
        let mut databases = Vec::new();
        for [database, owner, mebibytes] in source.rows(DATABASES).await? {
            let limit = LOAD + LOAD_PER_MIB * mebibytes.parse().unwrap_or(0);
            let settings = source.settings_for_load(&database).await?;
            databases.push((database, owner, settings, limit));
        }
        // All settings are copied last, as they are stored. Some would change the data on their way, such as `array_nulls`.
        let settings = source.rows(TAKE_SETTINGS).await?;
        self.load_users(old).await?;
        for (database, owner, settings, limit) in &databases {
            tracing::info!(database, ?limit, "converting a database");
            let loading = self.load_database(old, database, owner, settings);
            let loaded = timeout(*limit, loading).await.map_err(|_| {
                let seconds = limit.as_secs();
                Error::backup(format!(
                    "the database {database} was not converted within {seconds} s: drop its slow indexes and materialized views until after the upgrade"
                ))
            })?;
            loaded.map_err(|error| {
                let error = one_line(&error);
                Error::backup(format!(
                    "the database {database} was not converted: {error}. {REMEDY}"
                ))
            })?;
        }
        let server = self.enter("postgres").await?;
        server.run("DELETE FROM pg_db_role_setting").await?;
        for setting in settings {
            let [database, user, values] = setting.map(|it: String| escape_literal(&it));
            let insert = format!(
                "INSERT INTO pg_db_role_setting SELECT databases.oid, users.oid, {values}
                 FROM (SELECT oid, datname FROM pg_database UNION SELECT 0, '') AS databases,
                      (SELECT oid, rolname FROM pg_roles UNION SELECT 0, '') AS users
                 WHERE datname = {database} AND rolname = {user}"
            );
            server.run(&insert).await?;
        }
        // Dumps have no statistics. If this fails, autovacuum makes them.
        // Not `vacuumdb`: it looks up operators in the owner's search path, as the superuser.
        let analyze = async {
            for (database, ..) in &databases {
                if let Ok(database) = self.enter(database).await {
                    let _ = database.run("ANALYZE").await;
                }
            }
        };
        let _ = timeout(ANALYZE, analyze).await;
        server.run("CHECKPOINT").await
    }

    /// Copies the users with their passwords.
    async fn load_users(&self, old: &Self) -> Result<()> {
        let path = self.settings.dir.join("users");
        let dump = [
            "--roles-only".to_owned(),
            format!("--file={}", path.display()),
            format!("--dbname={}", old.conninfo("postgres")),
        ];
        self.runner.run(&self.program("pg_dumpall")?, dump).await?;
        let users = user_files::read_to_string(&path).map_err(|source| file(&path, source))?;
        // `initdb` has made this one.
        let users = users.replacen(&format!("\nCREATE ROLE {USER};\n"), "\n", 1);
        self.runner.write(&path, &users)?;
        let load = [
            "--no-psqlrc".to_owned(),
            "--set=ON_ERROR_STOP=1".to_owned(),
            format!("--file={}", path.display()),
            format!("--dbname={}", self.conninfo("postgres")),
        ];
        self.runner.run(&self.program("psql")?, load).await
    }

    async fn load_database(
        &mut self,
        old: &Self,
        database: &str,
        owner: &str,
        settings: &str,
    ) -> Result<()> {
        // In databases from before version 15, the schema `public` belongs to the superuser. Their owners could not load that.
        let source = old.enter(database).await?;
        if source
            .has("pg_namespace WHERE nspowner = 10 AND nspname", "public")
            .await?
        {
            let give = format!("ALTER SCHEMA public OWNER TO {}", escape_identifier(owner));
            source.run(&give).await?;
        }
        // The superuser makes only the empty database, with its rights: no schema can have this name.
        let empty = ["--clean", "--if-exists", "--create", "--schema=pg_none"];
        let other = match database {
            "postgres" => "template1",
            _ => "postgres",
        };
        let to = format!("--dbname={}", self.conninfo(other));
        let empty = empty.map(str::to_owned).into_iter().chain([to]);
        let (mut dump, _names) = old.dump_args(database).await?;
        dump.extend(["--create", "--compress=0"].map(str::to_owned));
        let schema = dump.iter().cloned().chain(["--schema-only".to_owned()]);
        self.pipe(schema, empty).await?;

        let server = self.enter("postgres").await?;
        let loader = format!("upgrade_{}", Uuid::new_v4().simple());
        self.settings.users = format!("{USER},{loader}");
        // Not `configure`: its connection would stay, and prevent the drop of the database `postgres`.
        self.settings
            .write(&self.runner, &self.id, None, Some(&Writes::Alone))?;
        server.run("SELECT pg_reload_conf()").await?;
        let to = self.conninfo(database);
        let as_owner = self
            .create_loader(&server, &loader, owner, settings, &to)
            .await?;
        self.pipe(dump, as_owner).await?;
        server.drop_role(&loader).await
    }

    /// Runs `pg_dump`, and `pg_restore` on its output.
    async fn pipe(
        &self,
        dump: impl IntoIterator<Item = String>,
        load: impl IntoIterator<Item = String>,
    ) -> Result<()> {
        let runner = &self.runner;
        let (pg_dump, pg_restore) = (self.program("pg_dump")?, self.program("pg_restore")?);
        let (input, output) = io::pipe().map_err(|source| file(&pg_dump, source))?;
        let dump = runner.spawn(&pg_dump, dump, (Stdio::null(), output.into()))?;
        let load = load.into_iter().chain(["--exit-on-error".to_owned()]);
        let load = runner.spawn(&pg_restore, load, (input.into(), Stdio::null()))?;
        let ended = tokio::join!(
            runner.finish(&pg_dump, dump),
            runner.finish(&pg_restore, load)
        );
        match ended {
            // A broken pipe ends `pg_dump` without a word.
            (Err(Error::Program { output, .. }), Err(error)) if output.is_empty() => Err(error),
            (dumped, loaded) => dumped.and(loaded),
        }
    }
}

/// Removes the remains of an upgrade from the server's directory `dir`.
pub(super) async fn discard(runner: &Runner, dir: &Path) -> Result<()> {
    let dir = dir.join(UPGRADE);
    if dir.exists() {
        let args = ["-c", STOP_SERVERS, &dir.display().to_string()].map(str::to_owned);
        // A server that is missed ends within a minute after its files.
        let _ = runner.run(Path::new("sh"), args).await;
    }
    clear(&dir).await
}

/// Refuses data that the upgrade would harm, or that would give an app more rights.
async fn check(server: &Connection, trusts_apps: bool) -> Result<()> {
    // The copy of the data would link to the same files.
    let tablespace = server
        .ask("SELECT spcname FROM pg_tablespace WHERE spcname !~ '^pg_'")
        .await?;
    let prepared = server.ask("SELECT database FROM pg_prepared_xacts").await?;
    let shared = server.ask(SHARED_WITH_SUPERUSER).await?;
    let costly = server.ask(COSTLY_USERS).await?;
    let why = if !tablespace.is_empty() {
        format!("the tablespace {tablespace} cannot be converted: move its tables, and drop it")
    } else if !prepared.is_empty() {
        format!("the database {prepared} has prepared transactions: commit them, or roll them back")
    } else if !costly.is_empty() {
        format!(
            "the user {costly} has settings of over 64 KiB, or a password of over a million SCRAM iterations: reset them"
        )
    } else if !shared.is_empty() && !trusts_apps {
        format!(
            "the database {shared} belongs to a superuser, who would run the code of other users in it. {REMEDY}"
        )
    } else {
        return Ok(());
    };
    Err(Error::backup(why))
}

/// The directory in which data are converted.
const UPGRADE: &str = "upgrade";
const OLD: &str = "upgrade/old";
const NEW: &str = "upgrade/new";
const LAST_BACKUP: Duration = Duration::from_secs(60);
const ANALYZE: Duration = Duration::from_secs(60);
/// The time limit for a database, whose load runs an app's functions while all databases are away.
const LOAD: Duration = Duration::from_secs(60);
/// Added to that limit. Plain tables load about 25 times as fast.
const LOAD_PER_MIB: Duration = Duration::from_secs(1);
const REMEDY: &str = "Change that. --trust-apps would take another way, but gives a hostile app all rights, and such an app can provoke this failure";

/// The settings of both spare servers.
const LOADING: &[(&str, &str)] = &[("temp_file_limit", "-1"), ("wal_keep_size", "0")];

/// The disk for an upgrade: the old data with their log, and the new data with the log of their load.
const NEEDED_BYTES: &str = "
    SELECT 2 * sum(pg_database_size(oid)) + (SELECT sum(size) FROM pg_ls_waldir())
         + least(2 * sum(pg_database_size(oid)), pg_size_bytes(current_setting('max_wal_size')))
    FROM pg_database";

/// Small ones first, so that a failure comes early. The limit -2 marks a database whose drop was interrupted.
const DATABASES: &str = "
    SELECT datname, pg_get_userbyid(datdba), pg_database_size(oid) >> 20 FROM pg_database
    WHERE datname <> 'template0' AND datconnlimit <> -2 ORDER BY pg_database_size(oid)";

/// A superuser's databases in which other users own something.
const SHARED_WITH_SUPERUSER: &str = "
    SELECT datname FROM pg_shdepend JOIN pg_database ON pg_database.oid = dbid
    WHERE deptype = 'o' AND datdba IN (SELECT oid FROM pg_roles WHERE rolsuper)
      AND refobjid IN (SELECT oid FROM pg_roles WHERE NOT rolsuper)";

/// Users whose password would take very long to load, or whose settings would take much memory.
const COSTLY_USERS: &str = r"
    SELECT rolname FROM pg_authid WHERE rolpassword !~ '^(md5|SCRAM-SHA-256\$(\d{1,6}|1000000):)'
    UNION SELECT pg_get_userbyid(coalesce(nullif(setrole, 0), datdba))
    FROM pg_db_role_setting LEFT JOIN pg_database ON pg_database.oid = setdatabase
    GROUP BY 1 HAVING sum(octet_length(setconfig::text)) > 65536";

/// An empty name means all databases, or all users. A dropped one has no name either, so its settings are left out.
const TAKE_SETTINGS: &str = "
    DELETE FROM pg_db_role_setting
    WHERE setdatabase IN (SELECT oid FROM pg_database UNION SELECT 0) AND setrole IN (SELECT oid FROM pg_roles UNION SELECT 0)
    RETURNING
    (SELECT datname FROM pg_database WHERE oid = setdatabase), (SELECT rolname FROM pg_roles WHERE oid = setrole), setconfig";

/// `pg_upgrade` may keep no statistics, and writes the reasons of a failure into files.
const PG_UPGRADE: &str = r#"
exec >&2
user=$1 old=$3 new=$4
cd "$2"
echo 'local all all trust' | tee old/data/pg_hba.conf >new/data/pg_hba.conf
"$new/pg_upgrade" --link --username "$user" --socketdir "$PWD" -b "$old" -B "$new" -d old/data -D new/data \
    -o '-c max_locks_per_transaction=512' ||
    { cat new/data/pg_upgrade_output.d/*/*.txt 2>/dev/null; exit 1; }
"$new/pg_ctl" start -s -D new/data -l log -o "-h '' -k '$PWD'"
timeout 60 "$new/vacuumdb" --quiet --all --analyze-only --host "$PWD" --username "$user" || true
"$new/pg_ctl" stop -s -D new/data -t 3600
"#;

/// `pg_ctl` starts servers in sessions of their own, so they outlive an interrupted [`PG_UPGRADE`].
/// A pid in a file may be stale: only a process that works in the data directory is the server.
const STOP_SERVERS: &str = r#"
for data in "$0"/*/data; do
    read -r pid <"$data/postmaster.pid" && [ "/proc/$pid/cwd" -ef "$data" ] && kill -QUIT "$pid"
done
"#;

#[cfg(test)]
mod tests {
    use std::{io::Read as _, process::Command};

    use super::*;

    #[tokio::test]
    async fn data_behind_a_link_are_not_converted() {
        let dir = tempfile::tempdir().unwrap();
        let (addr, secret) = ("127.0.0.1:1".parse().unwrap(), "secret");
        let server = Postgres::new(dir.path(), addr, flynn_discovery::Secret::new(secret)).unwrap();
        std::os::unix::fs::symlink("elsewhere", server.data()).unwrap();
        let error = server.convert(false).await.unwrap_err().to_string();
        assert!(error.contains("is a link"), "{error}");
    }

    #[tokio::test]
    async fn discarding_an_upgrade_stops_its_servers_and_no_other_process() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = [OLD, NEW].map(|name| dir.path().join(name).join("data"));
        let start = |data: &Path, working_dir: &Path| {
            fs::create_dir_all(data).unwrap();
            let script = "trap 'exit 3' QUIT; echo; read -r end; exit 0";
            // Tests that run in the background inherit an ignored SIGQUIT.
            let mut server = Command::new("env")
                .args(["--default-signal=QUIT", "sh", "-c", script])
                .current_dir(working_dir)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            server.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
            fs::write(data.join("postmaster.pid"), format!("{}\n", server.id())).unwrap();
            server
        };
        let mut server = start(&new, &new);
        let mut stranger = start(&old, dir.path());
        let runner = Runner::new("root", "").unwrap();
        discard(&runner, dir.path()).await.unwrap();
        // `wait` closes the input, which ends the script.
        assert_eq!(server.wait().unwrap().code(), Some(3));
        assert_eq!(stranger.wait().unwrap().code(), Some(0));
        assert!(!dir.path().join(UPGRADE).exists());
    }
}
