//! Buildpacks turn source code into a runnable app.
//!
//! A buildpack is a directory with three programs, as Heroku's are:
//! `bin/detect <build>` succeeds for source it knows and prints its kind; `bin/compile <build> <cache> <env>` makes the
//! source runnable in place; `bin/release <build>` prints the process types it suggests. What `bin/compile` exports in
//! the file `export` beside `bin` is there for the buildpacks after it.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use tokio::process::Command;

use crate::{
    Error, Result,
    process::{spawn, write_script},
    procfile::{Suggestion, parse_release},
};

/// One buildpack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Buildpack {
    name: String,
    dir: PathBuf,
}

impl Buildpack {
    /// The buildpacks in `dir`, in the order in which they are asked: as the file `order` there says, the rest by name.
    pub(crate) fn all(dir: &Path) -> Result<Vec<Self>> {
        let failed = || Error::storage(format!("read buildpacks in {}", dir.display()));
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(dir).map_err(failed())? {
            let path = entry.map_err(failed())?.path();
            let Some(name) = path.file_name().and_then(OsStr::to_str) else {
                continue;
            };
            if path.join("bin/detect").is_file() {
                found.insert(name.to_owned(), path.clone());
            }
        }
        let mut packs = Vec::new();
        let order = fs::read_to_string(dir.join("order")).unwrap_or_default();
        for name in order.lines().map(str::trim) {
            if name.is_empty() || name.starts_with('#') {
                continue;
            }
            let dir = found.remove(name).ok_or_else(|| {
                Error::invalid(
                    format!("{}", dir.join("order").display()),
                    format!("it names the buildpack {name}, which is not there"),
                )
            })?;
            let name = name.to_owned();
            packs.push(Self { name, dir });
        }
        packs.extend(found.into_iter().map(|(name, dir)| Self { name, dir }));
        if packs.is_empty() {
            return Err(Error::invalid(
                format!("{}", dir.display()),
                "there is no buildpack in it: one is a directory with bin/detect, bin/compile and bin/release",
            ));
        }
        Ok(packs)
    }

    /// The one buildpack in `dir`, or in the only directory there, as archives often have it.
    pub(crate) fn in_dir(name: &str, dir: &Path) -> Option<Self> {
        let below = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
        let mut dirs = std::iter::once(dir.to_owned()).chain(below);
        let dir = dirs.find(|dir| dir.join("bin/compile").is_file())?;
        let name = name.to_owned();
        Some(Self { name, dir })
    }

    /// The buildpacks of this crate, which are written into `dir`.
    pub(crate) fn builtin(dir: &Path) -> Result<Vec<Self>> {
        for (name, text) in SHARED.iter().chain(BUILTIN.iter().flatten()) {
            write_script(&dir.join(name), text)?;
        }
        Self::all(dir)
    }

    /// Its name: that of its directory.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the kind of app in `build`, if this buildpack can build it.
    pub(crate) async fn detect(
        &self,
        build: &Path,
        env: &BTreeMap<String, String>,
    ) -> Result<Option<String>> {
        let (succeeded, output) = self.ask("detect", build, env).await?;
        let kind = output.lines().next().unwrap_or_default().trim();
        let kind = if kind.is_empty() { &self.name } else { kind };
        Ok(succeeded.then(|| kind.to_owned()))
    }

    /// The program that compiles the source in `build`.
    pub(crate) fn compile(
        &self,
        build: &Path,
        cache: &Path,
        env_dir: &Path,
        env: &BTreeMap<String, String>,
    ) -> Command {
        let mut command = self.program("compile", build, env);
        command.arg(cache).arg(env_dir);
        command
    }

    /// The process types it suggests for the source in `build`, once that is compiled.
    pub(crate) async fn release(
        &self,
        build: &Path,
        env: &BTreeMap<String, String>,
    ) -> Result<Suggestion> {
        if !self.dir.join("bin/release").is_file() {
            return Ok(Suggestion::default());
        }
        let (succeeded, output) = self.ask("release", build, env).await?;
        if !succeeded {
            let name = &self.name;
            return Err(Error::refused(format!(
                "bin/release of the buildpack {name} failed"
            )));
        }
        parse_release(&output)
    }

    /// Returns `env` with the variables that this buildpack exports for later ones.
    pub(crate) async fn exported(
        &self,
        build: &Path,
        env: BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>> {
        let export = self.dir.join("export");
        if !export.is_file() {
            return Ok(env);
        }
        let mut command = Command::new("bash");
        command
            .args(["-c", ". \"$0\" >&2; env -0"])
            .arg(export)
            .current_dir(build)
            .env_clear()
            .envs(&env);
        let (_, output) = self.answer("export", command).await?;
        let pairs = output.split('\0').filter_map(|pair| pair.split_once('='));
        Ok(pairs
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect())
    }

    async fn ask(
        &self,
        program: &str,
        build: &Path,
        env: &BTreeMap<String, String>,
    ) -> Result<(bool, String)> {
        let command = self.program(program, build, env);
        self.answer(&format!("bin/{program}"), command).await
    }

    async fn answer(&self, program: &str, mut command: Command) -> Result<(bool, String)> {
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true);
        let what = || format!("run {program} of the buildpack {}", self.name);
        let output = async { spawn(&mut command).await?.wait_with_output().await };
        let output = tokio::time::timeout(ANSWER_TIMEOUT, output)
            .await
            .map_err(|e| Error::upstream(format!("could not {} in time", what()), e))?
            .map_err(|e| Error::upstream(format!("could not {}", what()), e))?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok((output.status.success(), text))
    }

    fn program(&self, program: &str, build: &Path, env: &BTreeMap<String, String>) -> Command {
        let mut command = Command::new(self.dir.join("bin").join(program));
        command.arg(build).current_dir(build).env_clear().envs(env);
        command
    }
}

/// How long `detect` and `release` may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

macro_rules! files {
    ($($name:expr),* $(,)?) => {
        [$(($name, include_str!(concat!("../buildpacks/", $name)))),*]
    };
}

macro_rules! buildpacks {
    ($($name:literal),* $(,)?) => {
        &[$(files![
            concat!($name, "/bin/detect"),
            concat!($name, "/bin/compile"),
            concat!($name, "/bin/release"),
        ]),*]
    };
}

/// Files that all built-in buildpacks use.
const SHARED: [(&str, &str); 2] = files!["order", "shared.sh"];

const BUILTIN: &[[(&str, &str); 3]] = buildpacks![
    "ruby", "python", "java", "php", "go", "node", "static", "procfile"
];
