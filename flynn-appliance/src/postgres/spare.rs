//! What restores and upgrades share: spare servers, dumps of their databases, and the users that load those.

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::sync::Mutex;

use super::{
    Postgres,
    client::Connection,
    settings::{Settings, USER, quoted},
};
use crate::{Error, Result, disk::file, disk_probe::DiskProbe, server::spare_addr};

impl Postgres {
    /// A server without data in our subdirectory `name`, on a loopback address. It ends when it is dropped.
    pub(super) fn spare(&self, name: &str) -> Result<Self> {
        let dir = self.settings.dir.join(name);
        // Our directory may be new, and PostgreSQL's user must be able to enter it.
        self.runner.own_dir(&self.settings.dir)?;
        self.runner.own_dir(&dir)?;
        let (addr, port) = spare_addr().map_err(|source| file(&dir, source))?;
        let mut settings = Settings {
            addr,
            dir,
            tls: None,
            archive_mode: None,
            // Apps have their passwords here, too, and jobs may share the host's loopback.
            users: USER.to_owned(),
            databases: "all",
            ..self.settings.clone()
        };
        settings.set("shared_buffers", "64MB");
        // A subscription in the data would take the publisher's changes away from the real server.
        settings.set("max_logical_replication_workers", "0");
        // Autovacuum would run apps' functions, which can change a schema during its dump, or prevent a clean stop.
        settings.set("autovacuum", "off");
        settings.write_credentials(&self.runner)?;
        Ok(Self {
            id: self.id.clone(),
            runner: self.runner.clone(),
            settings,
            running: Mutex::default(),
            disk: DiskProbe::default(),
            archive: None,
            restoring: Mutex::default(),
            restores: Mutex::default(),
            is_behind: false.into(),
            _port: Some(port),
        })
    }

    /// Makes room for `pg_dump`, which locks all tables of a database at once: for 60,000, with 100 connections. Not for data that
    /// go into use: copies with a lower setting could not replay their log.
    pub(super) fn allow_many_locks(&mut self) {
        let locks = self.settings.others.get("max_locks_per_transaction");
        if locks.is_none_or(|locks| locks.parse().is_ok_and(|locks: u32| locks < 512)) {
            self.settings.set("max_locks_per_transaction", "512");
        }
    }

    /// How a tool reaches one of our databases.
    pub(super) fn conninfo(&self, database: &str) -> String {
        self.conninfo_at(&self.settings.addr.to_string(), database)
    }

    /// How a tool reaches a database of the server at `addr`. Values of `money` change if dump and load use different locales.
    pub(super) fn conninfo_at(&self, addr: &str, database: &str) -> String {
        let server = self.settings.conninfo(&self.id, addr);
        format!(
            "{server} options='-c lc_monetary=C' dbname={}",
            quoted(database)
        )
    }

    /// A connection to one of our databases, without the defaults that let its owner mislead a superuser.
    pub(super) async fn enter(&self, database: &str) -> Result<Connection> {
        self.enter_at(&self.settings.addr.to_string(), database)
            .await
    }

    /// The same for the server at `addr`.
    pub(super) async fn enter_at(&self, addr: &str, database: &str) -> Result<Connection> {
        let server = Connection::open(addr, &self.settings.secret, database).await?;
        let defaults = "SET statement_timeout = 0; SET search_path = ''; SET role = none; SET default_transaction_read_only = off";
        server.run(defaults).await?;
        Ok(server)
    }

    /// The arguments of `pg_dump` for one of our databases, and a connection that must live until the dump has ended.
    ///
    /// `pg_dump` selects from sequences by their names. If a table took such a name, the superuser would run the functions of its
    /// indexes. A vacuum against wraparound runs the owner's functions although autovacuum is off, so the connection locks all names.
    pub(super) async fn dump_args(&self, database: &str) -> Result<(Vec<String>, Connection)> {
        let server = self.enter(database).await?;
        server.run(NO_TIMEOUTS).await?;
        server.run(LOCK_NAMES).await?;
        if server.ask(END_WRITERS).await? == "f" {
            return Err(Error::backup(format!(
                "a vacuum of {database} does not end: try again"
            )));
        }
        let mut args = vec![
            "--format=custom".to_owned(),
            format!("--role={USER}"),
            format!("--encoding={}", server.ask("SHOW server_encoding").await?),
            format!("--dbname={}", self.conninfo(database)),
        ];
        // The owner may not write to these tables, so even a load of no rows would fail.
        for [table, condition] in server.rows(EXTENSION_TABLES).await? {
            let has_rows = format!("SELECT EXISTS (SELECT FROM {table} {condition})");
            if server.ask(&has_rows).await? == "f" {
                args.push(format!("--exclude-table-data={table}"));
            }
        }
        Ok((args, server))
    }

    /// Creates the user `loader`, with the rights of `owner` and [`settings`](Connection::settings_for_load). Returns the
    /// arguments that make `pg_restore` load as that user into the database `conninfo`.
    ///
    /// Constraints, indexes and triggers call the owner's functions, which can undo `--role`. So the user that
    /// loads must have no more rights than the owner. They can also change that user's password: the limit keeps
    /// the app from taking all connections with it.
    pub(super) async fn create_loader(
        &self,
        server: &Connection,
        loader: &str,
        owner: &str,
        settings: &str,
        conninfo: &str,
    ) -> Result<[String; 2]> {
        let [name, role] = [loader, owner].map(escape_identifier);
        let create = format!("CREATE ROLE {name} LOGIN CONNECTION LIMIT 1 IN ROLE {role}");
        server.run(&create).await?;
        // PostgreSQL does not expect an empty array there.
        if settings != "{}" {
            let [name, settings] = [&*name, settings].map(escape_literal);
            let insert =
                format!("INSERT INTO pg_db_role_setting VALUES (0, {name}::regrole, {settings})");
            server.run(&insert).await?;
        }
        // A large index needs more than apps may use. The setting holds only for logins as this user.
        let lift = format!("ALTER ROLE {name} SET temp_file_limit = -1");
        server.run(&lift).await?;
        server.set_password(loader, &self.settings.secret).await?;
        let to = format!("--dbname={conninfo} user={}", quoted(loader));
        Ok([format!("--role={owner}"), to])
    }
}

impl Connection {
    /// The owner's settings in `database` on which indexes, constraints and materialized views may depend, as an array.
    /// It is bounded, because the owner can make it larger than our memory.
    pub(super) async fn settings_for_load(&self, database: &str) -> Result<String> {
        let settings = format!(
            "SELECT ARRAY(
                 SELECT DISTINCT ON (name) setting
                 FROM pg_database, pg_db_role_setting, unnest(setconfig) AS setting, lower(split_part(setting, '=', 1)) AS name
                 WHERE datname = {} AND setdatabase IN (0, pg_database.oid) AND setrole IN (0, datdba)
                   AND (name IN ('timezone', 'datestyle', 'default_text_search_config') OR name LIKE '%.%')
                   AND octet_length(setting) <= 16384
                 ORDER BY name, setrole DESC, setdatabase DESC LIMIT 1000)",
            escape_literal(database)
        );
        self.ask(&settings).await
    }
}

/// The owner may have set these for the database. Not all versions have them all.
const NO_TIMEOUTS: &str = "
    SELECT set_config(name, '0', false) FROM pg_settings WHERE name IN ('idle_in_transaction_session_timeout', 'transaction_timeout')";

const LOCK_NAMES: &str =
    "BEGIN; SET LOCAL lock_timeout = '60s'; LOCK pg_class, pg_namespace IN SHARE MODE";

/// A transaction that has already changed a name holds no lock on the catalogs, and could commit later.
const END_WRITERS: &str = "
    SELECT bool_and(pg_terminate_backend(pid, 5000)) FROM pg_stat_activity
    WHERE datname = current_database() AND backend_xid IS NOT NULL AND pid <> pg_backend_pid()";

/// The superuser's tables of extensions, such as `spatial_ref_sys`, each with the extension's condition for the rows that are dumped.
const EXTENSION_TABLES: &str = "
    SELECT pg_class.oid::regclass, condition
    FROM pg_extension, unnest(extconfig, extcondition) AS config (id, condition), pg_class
    WHERE pg_class.oid = id AND relkind = 'r' AND relowner = 10";

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use flynn_discovery::{http::Secret, one_line};

    use super::*;
    use crate::{Datastore as _, Stop, cluster::Writes};

    #[tokio::test]
    async fn no_name_changes_on_a_spare_server_while_it_is_dumped() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let unused = "127.0.0.1:1".parse().unwrap();
        let server = Postgres::new(dir.path().join("1"), unused, Secret::new("secret")).unwrap();
        let spare = server.spare("past").unwrap();
        spare.create().await.unwrap();
        spare.lead(&Writes::Alone).await.unwrap();
        let other = spare.enter("postgres").await.unwrap();
        let early = spare.enter("postgres").await.unwrap();
        assert_eq!(other.ask("SHOW autovacuum").await.unwrap(), "off");
        let prepare = "CREATE SEQUENCE public.s; SET lock_timeout = '200ms';
                       ALTER DATABASE postgres SET idle_in_transaction_session_timeout = 1";
        other.run(prepare).await.unwrap();
        let rename = "BEGIN; ALTER SEQUENCE public.s RENAME TO t";
        early.run(rename).await.unwrap();

        let _dumping = spare.dump_args("postgres").await.unwrap();
        early.run("COMMIT").await.unwrap_err();
        for what in ["SEQUENCE public.s", "SCHEMA public"] {
            let renamed = other.run(&format!("ALTER {what} RENAME TO t")).await;
            let error = one_line(&renamed.unwrap_err());
            assert!(error.contains("lock timeout"), "{error}");
        }
        spare.stop(Stop::AtOnce).await.unwrap();
    }
}
