//! The major versions of PostgreSQL that are installed.

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Mutex,
};

use super::{Postgres, client::Connection, settings::INSTALL};
use crate::{Error, Result, user_files};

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
        remedy: "install that major version; if your Debian has another, take it from PostgreSQL's own packages",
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
        let version = user_files::read_to_string(&self.data().join("PG_VERSION")).ok()?;
        version.trim().parse().ok()
    }

    /// A program of the version that made the data.
    pub(super) fn program(&self, name: &str) -> Result<PathBuf> {
        program(self.version().map_or_else(newest, Ok)?, name)
    }
}
