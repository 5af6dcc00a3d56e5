//! Chooses an app's buildpacks: those that it names, or the first built-in one that detects it.

use std::{collections::BTreeMap, path::Path};

use tokio::process::Command;

use super::{Build, own_file};
use crate::{Error, Result, blob::Digest, buildpack::Buildpack, process::Launcher};

/// A buildpack that is going to build an app.
#[derive(Debug)]
pub(super) struct Chosen {
    pub(super) pack: Buildpack,
    /// The kind of app, as the buildpack names it.
    pub(super) kind: String,
    /// Was it fetched by URL? Then it expects Heroku's environment.
    pub(super) is_fetched: bool,
}

impl Build {
    /// The buildpacks that the app names: in its variable `BUILDPACK_URL`, or one a line in its file `.buildpacks`.
    pub(super) fn named_buildpacks(&self) -> Result<Vec<String>> {
        let url = self.app_env.get("BUILDPACK_URL").cloned();
        let text = match url.filter(|url| !url.trim().is_empty()) {
            Some(url) => url,
            None => own_file(&self.dir, Path::new(".buildpacks"))?.unwrap_or_default(),
        };
        let lines = text.lines().map(str::trim);
        Ok(lines
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .map(str::to_owned)
            .collect())
    }

    /// The first of `ours` that knows the app.
    pub(super) async fn detect(&self, ours: &[Buildpack]) -> Result<Chosen> {
        for pack in ours {
            if let Some(kind) = pack.detect(&self.dir, &self.env).await? {
                return Ok(Chosen {
                    pack: pack.clone(),
                    kind,
                    is_fetched: false,
                });
            }
        }
        let remedy = match self.dir.join("Dockerfile").exists() {
            true => r#"to build its Dockerfile, put `dockerfile = "Dockerfile"` into flynn.toml"#,
            false => {
                "add a requirements.txt, a package.json, an index.html or a Procfile at its root"
            }
        };
        Err(Error::refused(format!(
            "no buildpack knows this app (asked: {}): {remedy}, or name a buildpack with `flynn env set BUILDPACK_URL=https://…`",
            names(ours)
        )))
    }

    /// The buildpack that the app calls `name`: one of `ours`, or the URL of another.
    pub(super) async fn obtain(
        &self,
        name: &str,
        ours: &[Buildpack],
        env: &BTreeMap<String, String>,
        launcher: Launcher<'_>,
    ) -> Result<Chosen> {
        let own = ours.iter().find(|pack| pack.name() == name);
        let pack = match own {
            Some(pack) => pack.clone(),
            // `heroku/nodejs` is a name in Heroku's registry, not a URL.
            None if name.contains([':', '/']) && !name.starts_with("heroku/") => {
                self.fetch(name, launcher).await?
            }
            None => {
                return Err(Error::refused(format!(
                    "there is no buildpack {name} here: name one of {}, or the URL of another",
                    names(ours)
                )));
            }
        };
        let kind = pack.detect(&self.dir, env).await?.ok_or_else(|| {
            let name = pack.name();
            Error::refused(format!(
                "the buildpack {name} does not know this app: see what its bin/detect looks for, or name another buildpack"
            ))
        })?;
        Ok(Chosen {
            pack,
            kind,
            is_fetched: own.is_none(),
        })
    }

    async fn fetch(&self, url: &str, launcher: Launcher<'_>) -> Result<Buildpack> {
        // Not the whole URL: it may hold a password.
        let path = url.split(['#', '?']).next().unwrap_or_default();
        let name = path.trim_end_matches('/').rsplit('/').next();
        let name = name.unwrap_or_default().trim_end_matches(".git");
        let line = format!("-----> Fetching the buildpack {name}");
        launcher.console.line(line).await;
        let digest = Digest::of(url.as_bytes());
        let to = self.scratch.join(format!("buildpack-{digest}"));
        let mut command = Command::new("/bin/sh");
        command
            .args(["-c", include_str!("fetch.sh"), "fetch", url])
            .arg(&to)
            .env_clear()
            .envs(&self.env)
            .current_dir(&self.scratch);
        let what = format!("fetching the buildpack {name}");
        let status = launcher.run(&what, command).await?;
        if !status.success() {
            return Err(Error::refused(format!(
                "the buildpack {name} could not be fetched: the last lines above say why"
            )));
        }
        Buildpack::in_dir(name, &to).ok_or_else(|| {
            Error::refused(format!(
                "{name} is no buildpack: one has the programs bin/detect, bin/compile and bin/release"
            ))
        })
    }
}

fn names(packs: &[Buildpack]) -> String {
    let names: Vec<_> = packs.iter().map(Buildpack::name).collect();
    names.join(", ")
}
