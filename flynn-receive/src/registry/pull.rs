//! Images from other registries: `skopeo` copies into this one what is not here yet, and knows logins and machines' kinds.

use std::{io, process::Command};

use flynn_controller::model::App;
use flynn_discovery::http::Secret;
use serde::{Deserialize, Deserializer};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    Image, Registry,
    lend::{is_local, login_as},
};
use crate::{
    BoxError, Console, Error, ProcessGroup, Result, builder::BUILD_TIMEOUT, script,
    slug::temporary_dir,
};

/// An image of a registry, and who may have it.
#[derive(Debug, Deserialize)]
pub(crate) struct Wanted {
    /// As `docker pull` takes it.
    pub(crate) image: String,
    pub(crate) username: Option<String>,
    #[serde(default, deserialize_with = "secret")]
    pub(crate) password: Option<Secret>,
}

fn secret<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Secret>, D::Error> {
    let text = Option::<String>::deserialize(from)?;
    Ok(text.map(Secret::new))
}

/// The registry of images that name none.
const DOCKER_HUB: &str = "docker.io";

impl Wanted {
    /// Refuses an image of a registry [inside](crate::outside).
    pub(crate) async fn check_outside(&self) -> Result<()> {
        match registry_of(self.image.trim_start_matches("docker://")) {
            DOCKER_HUB => Ok(()),
            registry => crate::outside::check(&format!("https://{registry}/"))
                .await
                .map(drop),
        }
    }
}

impl Registry {
    /// Copies an image here, as one of the app.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] with a sentence for who wants it; [`Error::Stopped`] after `cancel`.
    pub(crate) async fn pull(
        &self,
        app: &App,
        wanted: &Wanted,
        console: &Console,
        cancel: &CancellationToken,
    ) -> Result<Image> {
        let name = wanted.image.trim_start_matches("docker://");
        let registry = registry_of(name);
        let scratch = temporary_dir("image", None)?;
        let login = wanted.username.as_ref().zip(wanted.password.as_ref());
        let login = login.map(|(user, password)| (registry.to_owned(), login_as(user, password)));
        // The image's name may lead to the lent registry itself.
        let mut of_app = self.clone();
        of_app.apps = super::Apps::One(Box::new(app.clone()));
        let own = of_app
            .lend(scratch.path(), login.into_iter().collect())
            .await?;
        let mut command = Command::new("skopeo");
        command
            .env_clear()
            .envs(&self.env)
            .args(["--insecure-policy", "--tmpdir"])
            .arg(scratch.path())
            .args(["copy", "--dest-compress-format=gzip"])
            .args(["--dest-tls-verify=false", "--authfile"])
            .arg(&own.logins)
            // A registry of this machine's own needs no certificate.
            .arg(format!("--src-tls-verify={}", !is_local(registry)))
            .arg(format!("docker://{name}"))
            .arg(format!("docker://{}/{}:{PULLED}", own.addr, app.name));
        let deadline = Instant::now() + BUILD_TIMEOUT;
        let what = format!("copying {name}");
        let group = ProcessGroup::Own;
        let ended = script::run(&what, command.into(), group, console, deadline, cancel).await;
        match ended {
            Ok(status) if status.success() => self.image(app, PULLED, name).await,
            Ok(_) => Err(Error::refused(format!(
                "{name} could not be copied: its last lines above say why"
            ))),
            Err(Error::Upstream {
                source: Some(error),
                ..
            }) if is_missing(&error) => Err(Error::refused(
                "the hosts have no skopeo, which copies images: install the package skopeo there",
            )),
            Err(error) => Err(error),
        }
    }
}

/// Is there no such program?
fn is_missing(error: &BoxError) -> bool {
    let error = error.downcast_ref::<io::Error>();
    error.is_some_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// The registry in an image's name; without one it is Docker's.
fn registry_of(name: &str) -> &str {
    let first = name.split_once('/').map_or("", |(first, _)| first);
    match first.contains(['.', ':']) || first == "localhost" {
        true => first,
        false => DOCKER_HUB,
    }
}

/// The tag of what was copied last.
const PULLED: &str = "deployed";
