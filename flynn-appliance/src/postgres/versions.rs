//! The major versions of PostgreSQL that are installed, and upgrades from one to the next.

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Mutex,
    time::Duration,
};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use tokio::time::timeout;

use super::{
    Postgres,
    client::Connection,
    settings::{INSTALL, SPOOL, USER},
};
use crate::{
    Datastore as _, Error, Result, Stop,
    server::{clear, file, remove},
};

/// The directories with PostgreSQL's programs, by major version: those of Debian's packages, and those on `PATH`.
pub(super) fn installed() -> BTreeMap<u32, PathBuf> {
    let packages = fs::read_dir("/usr/lib/postgresql").into_iter().flatten();
    let packages = packages.flatten().map(|entry| entry.path().join("bin"));
    let path = env::var_os("PATH").unwrap_or_default();
    let dirs = env::split_paths(&path).chain(packages);
    dirs.filter(|dir| dir.join("initdb").exists())
        .filter_map(|dir| Some((version_of(&dir.join("postgres"))?, dir)))
        .collect()
}

/// Each program is asked once, because members look for new versions all the time.
fn version_of(server: &Path) -> Option<u32> {
    static KNOWN: Mutex<BTreeMap<PathBuf, u32>> = Mutex::new(BTreeMap::new());
    let server = server.canonicalize().ok()?;
    let mut known = KNOWN.lock().expect("no panic while the lock is held");
    if !known.contains_key(&server) {
        let said = Command::new(&server).arg("--version").output().ok()?;
        let said = String::from_utf8_lossy(&said.stdout);
        let mut numbers = said.split(|letter: char| !letter.is_ascii_digit());
        known.insert(server.clone(), numbers.find_map(|it| it.parse().ok())?);
    }
    known.get(&server).copied()
}

/// A program of one major version.
pub(super) fn program(version: u32, name: &str) -> Result<PathBuf> {
    let missing = || Error::Missing {
        program: format!("PostgreSQL {version}"),
        remedy: INSTALL,
    };
    Ok(installed().get(&version).ok_or_else(missing)?.join(name))
}

pub(super) fn newest() -> Result<u32> {
    let missing = || Error::Missing {
        program: "PostgreSQL".to_owned(),
        remedy: INSTALL,
    };
    installed().into_keys().last().ok_or_else(missing)
}

impl Connection {
    /// The server's major version.
    pub(super) async fn version(&self) -> Result<u32> {
        let number = self.ask("SHOW server_version_num").await?;
        Ok(number.parse::<u32>().unwrap_or_default() / 10_000)
    }
}

impl Postgres {
    /// The major version that made the data, if there are any.
    pub(super) fn version(&self) -> Option<u32> {
        let version = fs::read_to_string(self.data().join("PG_VERSION")).ok()?;
        version.trim().parse().ok()
    }

    /// A program of the version that made the data.
    pub(super) fn program(&self, name: &str) -> Result<PathBuf> {
        program(self.version().map_or_else(newest, Ok)?, name)
    }

    /// Stops the server, and leaves a converted copy of its data in [`UPGRADE`].
    pub(super) async fn convert(&self) -> Result<()> {
        let addr = self.settings.addr.to_string();
        let server = Connection::open(&addr, &self.settings.secret, "postgres").await?;
        self.make_room(&server, UPGRADE).await?;
        self.check_functions(&server).await?;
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
        let (old, new) = (self.program("")?, program(newest()?, "")?);
        self.initdb(&new.join("initdb"), &dir.join("new")).await?;
        let script = ["-ec", CONVERT, "upgrade", USER].map(str::to_owned);
        let paths = [&dir, &old, &new].map(|path| path.display().to_string());
        let args = script.into_iter().chain(paths);
        let io = (Stdio::null(), Stdio::null());
        let tool = self.runner.spawn(Path::new("sh"), args, io)?;
        self.runner.finish(Path::new("pg_upgrade"), tool).await
    }

    /// Refuses functions of apps that `pg_upgrade` would run with its own rights.
    async fn check_functions(&self, server: &Connection) -> Result<()> {
        let (addr, secret) = (self.settings.addr.to_string(), &self.settings.secret);
        let databases = "SELECT datname FROM pg_database WHERE datallowconn";
        for [name] in server.rows(databases).await? {
            let database = Connection::open(&addr, secret, &name).await?;
            // The database's owner may have set other defaults.
            database
                .run("SET search_path = ''; SET role = none")
                .await?;
            let uses = database.rows(RUN_IN_UPGRADES).await?;
            let uses = uses
                .iter()
                .map(|[user, function]| format!("{user} uses {function}"));
            let uses = uses.collect::<Vec<_>>().join("; ");
            if !uses.is_empty() {
                let why = format!(
                    "in the database {name}, the upgrade would run functions with all rights: {uses}. Drop these uses, and add them again after the upgrade"
                );
                return Err(Error::backup(why));
            }
        }
        Ok(())
    }

    /// Exchanges the data with the converted copy in one step, so that a crash leaves one or the other.
    pub(super) async fn take_converted(&self) -> Result<()> {
        let dir = &self.settings.dir;
        remove(&dir.join(SPOOL))?;
        let new = dir.join(UPGRADE).join("new");
        let exchange = || {
            renameat_with(CWD, &new, CWD, self.data(), RenameFlags::EXCHANGE)?;
            fs::File::open(dir)?.sync_all()
        };
        exchange().map_err(|source| file(&new, source))?;
        clear(&dir.join(UPGRADE)).await
    }
}

/// The directory in which data are converted. Servers that an interrupted `pg_upgrade` has left end when it is deleted.
pub(super) const UPGRADE: &str = "upgrade";
const LAST_BACKUP: Duration = Duration::from_secs(60);

/// The uses of apps' functions that a definition may evaluate. `SECURITY DEFINER` is no protection: such a function can change
/// the session's `search_path`.
///
/// Functions, views, policies, triggers and plain defaults are only stored. Indexes are built with their owner's rights.
/// PostgreSQL plans a table's constraint but does not run it. Planning runs immutable functions, also through default
/// arguments and inlined SQL.
const RUN_IN_UPGRADES: &str = "
    SELECT pg_describe_object(classid, objid, objsubid), pg_describe_object(refclassid, refobjid, 0)
    FROM pg_depend JOIN pg_proc ON refclassid = 'pg_proc'::regclass AND pg_proc.oid = refobjid
    JOIN pg_roles ON pg_roles.oid = proowner
    WHERE NOT rolsuper
      AND classid NOT IN ('pg_proc'::regclass, 'pg_rewrite'::regclass, 'pg_policy'::regclass, 'pg_trigger'::regclass)
      AND (classid, objid) NOT IN (SELECT 'pg_class'::regclass, indexrelid FROM pg_index)
      AND (classid, objid) NOT IN (SELECT 'pg_attrdef'::regclass, pg_attrdef.oid FROM pg_attrdef
        JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) WHERE attgenerated = '')
      AND NOT ((classid, objid) IN (SELECT 'pg_constraint'::regclass, oid FROM pg_constraint WHERE contypid = 0)
        AND provolatile <> 'i' AND pronargdefaults = 0 AND prolang <> (SELECT oid FROM pg_language WHERE lanname = 'sql'))
    LIMIT 20";

/// `pg_upgrade` works on a copy, so that no interruption harms the data. It keeps no statistics, and writes the reasons of a
/// failure into files.
const CONVERT: &str = r#"
exec >&2
user=$1 old=$3 new=$4
cd "$2"
cp -a --reflink=auto ../data old
echo 'local all all trust' | tee old/pg_hba.conf >new/pg_hba.conf
"$new/pg_upgrade" --link --username "$user" --socketdir "$PWD" -b "$old" -B "$new" -d old -D new ||
    { cat new/pg_upgrade_output.d/*/*.txt 2>/dev/null; exit 1; }
"$new/pg_ctl" start -s -D new -l log -o "-h '' -k '$PWD'"
timeout 60 "$new/vacuumdb" --quiet --all --analyze-only --host "$PWD" --username "$user" || true
"$new/pg_ctl" stop -s -D new -t 3600
"#;
