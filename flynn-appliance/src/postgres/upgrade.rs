//! Upgrades to a new major version: each database is dumped from a spare server of the old version, and loaded into one of the new.
//!
//! `pg_upgrade` would be faster. But it defines all tables as a superuser, and a definition can run an app's code.

use std::{fs, path::Path, process::Stdio, time::Duration};

use flynn_discovery::one_line;
use postgres_protocol::escape::escape_identifier;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tokio::time::timeout;
use uuid::Uuid;

use super::{
    Postgres,
    client::Connection,
    settings::{SPOOL, USER, quoted},
    versions::{newest, program},
};
use crate::{
    Datastore as _, Error, Result, Stop,
    cluster::Writes,
    server::{clear, file, remove},
};

impl Postgres {
    /// Stops the server, and leaves a converted copy of its data in [`UPGRADE`].
    pub(super) async fn convert(&self) -> Result<()> {
        let addr = self.settings.addr.to_string();
        let server = Connection::open(&addr, &self.settings.secret, "postgres").await?;
        self.make_room(&server, UPGRADE).await?;
        if let Some(archive) = &self.archive {
            // The old version's backups reach up to the upgrade.
            let late = |_| Error::backup("the last writes were not backed up in time");
            let marked = timeout(LAST_BACKUP, archive.mark(&addr, "upgrade")).await;
            marked.map_err(late)??;
        }
        // A checkpoint now lets the server stop in time.
        server.run("CHECKPOINT").await?;
        self.stop(Stop::Cleanly).await?;

        self.runner.own_dir(&self.settings.dir.join(UPGRADE))?;
        let mut old = self.spare(&format!("{UPGRADE}/old"))?;
        let mut new = self.spare(NEW)?;
        for spare in [&mut old, &mut new] {
            spare.settings.set("wal_keep_size", "0");
            spare.settings.write_credentials(&self.runner)?;
        }
        // A copy, so that no interruption harms the data.
        let paths = [self.data(), old.data()].map(|path| path.display().to_string());
        let copy = ["-a", "--reflink=auto"].map(str::to_owned).into_iter();
        self.runner.run(Path::new("cp"), copy.chain(paths)).await?;
        let initdb = program(newest()?, "initdb")?;
        new.initdb(&initdb, &new.data()).await?;
        let loaded = new.load_all(&old).await;
        old.stop(Stop::AtOnce).await?;
        new.stop(Stop::Cleanly).await?;
        loaded
    }

    /// Exchanges the data with the converted copy in one step, so that a crash leaves one or the other.
    pub(super) async fn take_converted(&self) -> Result<()> {
        let dir = &self.settings.dir;
        remove(&dir.join(SPOOL))?;
        let new = dir.join(NEW).join("data");
        let exchange = || {
            renameat_with(CWD, &new, CWD, self.data(), RenameFlags::EXCHANGE)?;
            fs::File::open(dir)?.sync_all()
        };
        exchange().map_err(|source| file(&new, source))?;
        clear(&dir.join(UPGRADE)).await
    }

    /// Starts this empty spare server and `old`, and copies all users and databases from there.
    async fn load_all(&self, old: &Self) -> Result<()> {
        for spare in [old, self] {
            let mut running = spare.running.lock().await;
            spare.configure(&mut running, None, &Writes::Alone).await?;
            spare.start(&mut running)?;
        }
        let source = old.open().await?;
        if source.ask("SELECT count(*) FROM pg_prepared_xacts").await? != "0" {
            return Err(Error::backup(
                "a dump would lose the prepared transactions: commit them, or roll them back",
            ));
        }
        // Waits until our server has started.
        self.open().await?;
        self.load_users(old).await?;
        for [database, owner] in source.rows(DATABASES).await? {
            tracing::info!(database, "converting a database");
            let loaded = self.load_database(old, &database, &owner).await;
            loaded.map_err(|error| {
                Error::backup(format!(
                    "the database {database} cannot be loaded with the rights of its owner {owner}: {}",
                    one_line(&error)
                ))
            })?;
        }
        // Dumps have no statistics. The server makes those itself that are missing after this.
        let vacuumdb = self.program("vacuumdb")?;
        let analyze = ["--all", "--analyze-only", "--maintenance-db"].map(str::to_owned);
        let analyze = analyze.into_iter().chain([self.conninfo("postgres")]);
        let _ = timeout(STATISTICS, self.runner.run(&vacuumdb, analyze)).await;
        self.open().await?.run("CHECKPOINT").await
    }

    /// Copies the users with their passwords and settings.
    async fn load_users(&self, old: &Self) -> Result<()> {
        let path = self.settings.dir.join("users");
        let dump = [
            "--roles-only".to_owned(),
            format!("--file={}", path.display()),
            format!("--dbname={}", old.conninfo("postgres")),
        ];
        self.runner.run(&self.program("pg_dumpall")?, dump).await?;
        let users = fs::read_to_string(&path).map_err(|source| file(&path, source))?;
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

    async fn load_database(&self, old: &Self, database: &str, owner: &str) -> Result<()> {
        if old.version() < Some(15) {
            old.give_public_schema(database, owner).await?;
        }
        // The superuser makes only the empty database, with its settings and rights: no schema can have this name.
        let empty = ["--clean", "--if-exists", "--create", "--schema=pg_none"];
        let other = match database {
            "postgres" => "template1",
            _ => "postgres",
        };
        let to = format!("--dbname={}", self.conninfo(other));
        let empty = empty.map(str::to_owned).into_iter().chain([to]);
        let from = old.conninfo(database);
        self.pipe(&from, "--schema-only", empty).await?;

        let server = self.open().await?;
        let loader = format!("upgrade_{}", Uuid::new_v4().simple());
        let to = self.conninfo(database);
        let as_owner = self.create_loader(&server, &loader, owner, &to).await?;
        self.pipe(&from, "--compress=0", as_owner).await?;
        server.drop_role(&loader).await
    }

    /// Before version 15, the schema `public` belongs to the superuser. The database's owner could not load that.
    async fn give_public_schema(&self, database: &str, owner: &str) -> Result<()> {
        let addr = self.settings.addr.to_string();
        let server = Connection::open(&addr, &self.settings.secret, database).await?;
        // The owner may have set other defaults.
        let defaults =
            "SET search_path = ''; SET role = none; SET default_transaction_read_only = off";
        server.run(defaults).await?;
        if server
            .has("pg_namespace WHERE nspowner = 10 AND nspname", "public")
            .await?
        {
            let owner = escape_identifier(owner);
            server
                .run(&format!("ALTER SCHEMA public OWNER TO {owner}"))
                .await?;
        }
        Ok(())
    }

    /// Runs `pg_dump` with an option on the database `from`, and `pg_restore` with `args` on its output.
    async fn pipe(
        &self,
        from: &str,
        option: &str,
        args: impl IntoIterator<Item = String>,
    ) -> Result<()> {
        let (pg_dump, pg_restore) = (self.program("pg_dump")?, self.program("pg_restore")?);
        let (input, output) = std::io::pipe().map_err(|source| file(&pg_dump, source))?;
        let dump = ["--format=custom", "--create", option, "--dbname", from].map(str::to_owned);
        let dump = { &self.runner }.spawn(&pg_dump, dump, (Stdio::null(), output.into()))?;
        let args = args.into_iter().chain(["--exit-on-error".to_owned()]);
        let load = { &self.runner }.spawn(&pg_restore, args, (input.into(), Stdio::null()))?;
        let ended = tokio::join!(
            self.runner.finish(&pg_dump, dump),
            self.runner.finish(&pg_restore, load)
        );
        match ended {
            // The broken pipe has ended `pg_dump`.
            (Err(Error::Program { output, .. }), Err(error)) if output.is_empty() => Err(error),
            (dumped, loaded) => dumped.and(loaded),
        }
    }

    /// A connection to our server. It is not kept, because it would prevent dropping the database `postgres`.
    async fn open(&self) -> Result<Connection> {
        self.new_connection(&*self.running.lock().await).await
    }

    /// How a tool reaches one of our databases, whatever defaults its owner has set.
    fn conninfo(&self, database: &str) -> String {
        let addr = self.settings.addr.to_string();
        let server = self.settings.conninfo(&self.id, &addr);
        let database = quoted(database);
        format!("{server} dbname={database} options='{OPTIONS}'")
    }
}

/// The directory in which data are converted.
pub(super) const UPGRADE: &str = "upgrade";
/// The directory of the new version's spare server.
const NEW: &str = "upgrade/new";
const LAST_BACKUP: Duration = Duration::from_secs(60);
const STATISTICS: Duration = Duration::from_secs(60);
/// The last checkpoint makes the load durable.
const OPTIONS: &str = "-c role=none -c default_transaction_read_only=off -c synchronous_commit=off";

/// The limit -2 marks a database whose drop was interrupted.
const DATABASES: &str = "SELECT datname, pg_get_userbyid(datdba) FROM pg_database \
                         WHERE datname <> 'template0' AND datconnlimit <> -2 ORDER BY oid";
