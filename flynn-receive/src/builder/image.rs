//! An image from a Dockerfile, built by `buildah` inside of a build job.
//!
//! The job serves `buildah` a registry on the loopback, backed by the blob store. The result of each step is stored there too, so
//! the next build, on any host, repeats only the steps that changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use flynn_controller::model::App;
use rustix::{
    process::{Resource, getrlimit},
    system::uname,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::process::Command;

use super::own_file;
use crate::{
    Error, Result,
    blob::{BlobStore, Digest},
    cache,
    process::Launcher,
    procfile::{ProcessTypes, parse_procfile},
    registry::{Apps, DEPLOYED, Registry, is_local},
    submodules,
};

/// The part of a job's order that is about building an image.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ImageOrder {
    pub(crate) app_id: String,
    pub(crate) app_name: String,
    pub(crate) dockerfile: PathBuf,
    /// The query that permits to read and write the app's images.
    pub(crate) images: String,
}

/// An image that was built and stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BuiltImage {
    pub(crate) digest: Digest,
    /// The commands of a Procfile, by process type.
    pub(crate) processes: ProcessTypes,
}

pub(super) struct ImageBuild<'a> {
    pub(super) order: &'a ImageOrder,
    pub(super) dir: &'a Path,
    pub(super) scratch: &'a Path,
    pub(super) env: &'a BTreeMap<String, String>,
    pub(super) app_env: &'a BTreeMap<String, String>,
    pub(super) launcher: Launcher<'a>,
}

impl ImageBuild<'_> {
    pub(super) async fn run(&self, blobs: Arc<dyn BlobStore>) -> Result<BuiltImage> {
        submodules::fetch(self.dir, self.env, self.launcher).await?;
        let procfile = own_file(self.dir, Path::new("Procfile"))?;
        let processes = procfile.map(|text| parse_procfile(&text)).transpose()?;
        let path = &self.order.dockerfile;
        let text = own_file(self.dir, path)?;
        let text = text.ok_or_else(|| {
            let why = format!("there is no {}, which flynn.toml names", path.display());
            Error::refused(why)
        })?;
        let app = App {
            id: self.order.app_id.clone(),
            name: self.order.app_name.clone(),
            ..App::default()
        };
        let uploads = self.scratch.join("uploads");
        let registry = Registry::new(
            blobs,
            Apps::One(Box::new(app.clone())),
            uploads,
            BTreeMap::new(),
        );
        let own = registry
            .serve_on_loopback(self.scratch, logins(self.app_env)?)
            .await?;
        let failed = || Error::storage("prepare to build the image");
        let policy = json!({"default": [{"type": "insecureAcceptAnything"}]}).to_string();
        fs::write(self.scratch.join(POLICY), policy).map_err(failed())?;
        let lines = one_line_each(&text);
        let value = |name: &str| {
            self.app_env
                .get(name)
                .or_else(|| self.env.get(name).filter(|_| name == "SOURCE_VERSION"))
        };
        let mut given = arguments(&lines);
        given.retain(|name| value(name).is_some());
        let values = given.iter().filter_map(|name| Some(&**value(name)?));
        let registries = registries(&lines, values, &own.addr);
        fs::write(self.scratch.join(REGISTRIES), registries).map_err(failed())?;

        let mut secrets = secrets(&lines);
        secrets.retain(|name| self.app_env.contains_key(*name));
        // Where the Dockerfile asks for a variable, the app's value wins against the host's, unless buildah needs that.
        let mut asked = self.app_env.clone();
        asked.retain(|name, _| {
            let is_asked = given.iter().chain(&secrets).any(|it| it == name);
            is_asked && !["PATH", "HOME"].contains(&&**name)
        });

        let repository = format!("{}/{}", own.addr, app.name);
        let image = format!("{repository}:{DEPLOYED}");
        let buildah = async |verb: &str, args: &[&str]| {
            let mut command = Command::new("buildah");
            command
                .env_clear()
                // Where `--build-arg` and `--secret` find them.
                .envs(self.app_env)
                .envs(self.env)
                .envs(&asked)
                .env("CONTAINERS_REGISTRIES_CONF", self.scratch.join(REGISTRIES))
                .env("REGISTRY_AUTH_FILE", &own.logins)
                .env("TMPDIR", self.scratch)
                .args(["--storage-driver", "overlay", "--root"])
                .arg(self.scratch.join("storage"))
                .arg("--runroot")
                .arg(self.scratch.join("state"))
                .args([verb, "--signature-policy"])
                .arg(self.scratch.join(POLICY))
                .args(args)
                .current_dir(self.dir);
            let ended = self.launcher.run("buildah", command).await?;
            match ended.success() {
                true => Ok(()),
                false => Err(Error::refused(
                    "the Dockerfile could not be built: the last lines above say why",
                )),
            }
        };
        let (mut file, ignore_file) = (path.clone(), format!("{}.dockerignore", path.display()));
        if let Some(text) = without_links(&text) {
            file = self.scratch.join("Dockerfile");
            fs::write(&file, text).map_err(failed())?;
        }
        let mut args = vec![
            "--isolation=chroot".to_owned(),
            "--layers".to_owned(),
            // The format of OCI has no `SHELL` and no `ONBUILD`.
            "--format=docker".to_owned(),
            format!("--file={}", file.display()),
            format!("--tag={image}"),
            format!("--cache-to={repository}"),
            format!(
                "--add-host={}:127.0.0.1",
                uname().nodename().to_string_lossy()
            ),
        ];
        if file != *path && self.dir.join(&ignore_file).is_file() {
            args.push(format!("--ignorefile={ignore_file}"));
        }
        // Its default is 1024.
        let files = getrlimit(Resource::Nofile).maximum;
        args.extend(files.map(|files| format!("--ulimit=nofile={files}:{files}")));
        if cache::is_off(self.app_env) {
            self.launcher.console.line(cache::IS_OFF).await;
        } else if mounts_source(&lines) {
            let why = "-----> All steps are run: buildah would not notice a change of what RUN --mount=type=bind reads";
            self.launcher.console.line(why).await;
        } else {
            args.push(format!("--cache-from={repository}"));
        }
        args.extend(given.iter().map(|name| format!("--build-arg={name}")));
        args.extend(
            secrets
                .iter()
                .map(|name| format!("--secret=id={name},env={name}")),
        );
        let args: Vec<&str> = args.iter().map(String::as_str).chain(["."]).collect();
        buildah("build", &args).await?;
        self.launcher.console.line("-----> Storing the image").await;
        let digest_file = self.scratch.join("digest");
        let write_digest = format!("--digestfile={}", digest_file.display());
        buildah("push", &["--quiet", &write_digest, &image]).await?;
        let pushed = registry.pushed_image(&app, &digest_file, &app.name).await?;
        Ok(BuiltImage {
            digest: pushed.digest,
            processes: processes.unwrap_or_default(),
        })
    }
}

/// The app's logins for the registries of private base images, in the form of Docker's `config.json`.
fn logins(app_env: &BTreeMap<String, String>) -> Result<BTreeMap<String, Value>> {
    #[derive(Deserialize)]
    struct Config {
        auths: BTreeMap<String, Value>,
    }
    let Some(text) = app_env.get("DOCKER_AUTH_CONFIG") else {
        return Ok(BTreeMap::new());
    };
    // The parser's message could quote a password.
    let config: Config = serde_json::from_str(text).map_err(|_| {
        Error::refused(
            r#"DOCKER_AUTH_CONFIG cannot be read: set it to {"auths": {"REGISTRY": {"auth": "USER:PASSWORD in base64"}}}"#,
        )
    })?;
    Ok(config.auths)
}

/// A Dockerfile without comments, and with each instruction on one line.
fn one_line_each(dockerfile: &str) -> String {
    let lines = dockerfile.lines().map(str::trim);
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.collect::<Vec<_>>().join("\n").replace("\\\n", " ")
}

/// A Dockerfile without `--link`, if it has any. Debian 12's `buildah` refuses that option, which only helps BuildKit's cache.
fn without_links(dockerfile: &str) -> Option<String> {
    let lines = dockerfile.split_inclusive('\n').map(|line| {
        match ["COPY", "ADD"]
            .iter()
            .any(|it| words_after(it, line).next().is_some())
        {
            true => line
                .replacen(" --link=true ", " ", 1)
                .replacen(" --link ", " ", 1),
            false => line.to_owned(),
        }
    });
    Some(lines.collect()).filter(|changed| changed != dockerfile)
}

/// The options of each `RUN --mount`.
fn mounts(dockerfile: &str) -> impl Iterator<Item = BTreeMap<&str, &str>> {
    let flags = words_after("RUN", dockerfile)
        .flat_map(|words| words.take_while(|it| it.starts_with("--")));
    let mounts = flags.filter_map(|flag| flag.strip_prefix("--mount="));
    mounts.map(|mount| {
        mount
            .split(',')
            .filter_map(|it| it.split_once('='))
            .collect()
    })
}

/// Does a step mount files of the repository, or of an earlier stage?
fn mounts_source(dockerfile: &str) -> bool {
    mounts(dockerfile).any(|mount| mount.get("type").is_none_or(|kind| *kind == "bind"))
}

/// The ids of the secrets that steps mount.
fn secrets(dockerfile: &str) -> BTreeSet<&str> {
    let secrets = mounts(dockerfile).filter(|mount| mount.get("type") == Some(&"secret"));
    secrets
        .filter_map(|mount| mount.get("id").copied())
        .collect()
}

/// The names that a Dockerfile takes from outside.
fn arguments(dockerfile: &str) -> BTreeSet<&str> {
    let arguments = words_after("ARG", dockerfile).flatten();
    arguments
        .filter_map(|word| word.split('=').next())
        .collect()
}

/// The text of `registries.conf`. No certificate is needed by our registry `own`, nor by loopback registries that the Dockerfile or
/// the `values` of its arguments name.
fn registries<'a>(
    dockerfile: &'a str,
    values: impl Iterator<Item = &'a str>,
    own: &'a str,
) -> String {
    let bases = words_after("FROM", dockerfile).flatten().chain(values);
    let bases = bases.filter_map(|word| word.split_once('/'));
    let local = bases
        .map(|(registry, _)| registry)
        .filter(|it| is_local(it));
    let all: BTreeSet<&str> = local.chain([own]).collect();
    let mut text = "unqualified-search-registries = [\"docker.io\"]\n".to_owned();
    for registry in all {
        let name = toml::Value::from(registry);
        let _ = write!(text, "[[registry]]\nlocation = {name}\ninsecure = true\n");
    }
    text
}

fn words_after<'a>(
    instruction: &'a str,
    dockerfile: &'a str,
) -> impl Iterator<Item = impl Iterator<Item = &'a str>> {
    dockerfile.lines().filter_map(move |line| {
        let mut words = line.split_whitespace();
        let is_it = words.next()?.eq_ignore_ascii_case(instruction);
        is_it.then_some(words)
    })
}

const POLICY: &str = "policy.json";
const REGISTRIES: &str = "registries.conf";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instructions_go_on_over_lines() {
        let text = "ARG A \\\n  # why\n  B\nRUN --mount=type=cache,target=/c \\\n  --mount=type=secret,id=KEY echo --mount=target=/x\n";
        let lines = one_line_each(text);
        assert_eq!(arguments(&lines), BTreeSet::from(["A", "B"]));
        assert_eq!(secrets(&lines), BTreeSet::from(["KEY"]));
        assert!(!mounts_source(&lines) && mounts_source("RUN --mount=target=/src make"));
        assert_eq!(without_links(text), None);
        let linked = without_links("COPY --from=a --link b c\nRUN cp --link b d\n");
        assert_eq!(linked.unwrap(), "COPY --from=a b c\nRUN cp --link b d\n");
        assert_eq!(without_links("ADD --link=true a b").unwrap(), "ADD a b");
    }

    #[test]
    fn a_dockerfile_says_which_variables_and_registries_it_needs() {
        let text = "arg API_URL\nARG A=1 B\nFROM --platform=linux/amd64 localhost:5000/base AS x\nFROM debian:12\nRUN echo ARG C\n";
        assert_eq!(arguments(text), BTreeSet::from(["API_URL", "A", "B"]));
        let conf = registries(text, ["127.0.0.2:5/x"].into_iter(), "127.0.0.1:7");
        let locations: Vec<_> = conf
            .lines()
            .filter(|it| it.starts_with("location"))
            .collect();
        let wanted =
            ["127.0.0.1:7", "127.0.0.2:5", "localhost:5000"].map(|it| format!("location = {it:?}"));
        assert_eq!(locations, wanted);
    }
}
