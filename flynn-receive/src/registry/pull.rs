//! Copies images from other registries. Layers that the app has already are not fetched again.

use std::{io, path::Path};

use flynn_controller::model::App;
use flynn_discovery::http::Secret;
use serde::{Deserialize, Deserializer};
use tokio::{
    process::Command,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    DEPLOYED, Image, Registry, image,
    loopback::{is_local, login_as},
    tag,
};
use crate::{
    BoxError, Console, Error, ProcessGroup, Result, build::with_progress, builder::BUILD_TIMEOUT,
    process::Launcher, slug::temporary_dir,
};

/// The name of an image in another registry, with a login for it.
#[derive(Debug, Deserialize)]
pub(crate) struct ImageSource {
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
pub(super) const DOCKER_HUB: &str = "docker.io";

impl ImageSource {
    pub(super) fn name(&self) -> &str {
        self.image.trim_start_matches("docker://")
    }

    pub(super) fn login(&self) -> Option<(&str, &Secret)> {
        self.username.as_deref().zip(self.password.as_ref())
    }
}

impl Registry {
    /// Copies an image here, and connects to no address that the [filter](crate::address_filter) refuses. The errors are those of
    /// [`pull`](Self::pull). `scratch` is an empty directory that other users can pass through.
    pub(crate) async fn pull_fenced(
        &self,
        app: &App,
        wanted: &ImageSource,
        scratch: &Path,
        console: &Console,
        cancel: &CancellationToken,
    ) -> Result<Image> {
        let download = async |console: Console| self.download(app, wanted, scratch, &console).await;
        let download = timeout(BUILD_TIMEOUT, with_progress(console, download));
        let digest = cancel.run_until_cancelled(download).await;
        let digest = digest.ok_or(Error::Stopped { what: "the copy" })?;
        let digest = digest.map_err(|_| Error::refused("the image was not copied in time"))??;
        let tag = tag(app, DEPLOYED)?;
        self.put(&tag, digest.to_string().into()).await?;
        image(&*self.blobs, &app.id, digest, wanted.name()).await
    }

    /// Copies an image here from any address, with `skopeo`.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] with a sentence for the user; [`Error::Stopped`] after `cancel`.
    pub(crate) async fn pull(
        &self,
        app: &App,
        wanted: &ImageSource,
        console: &Console,
        cancel: &CancellationToken,
    ) -> Result<Image> {
        let name = wanted.name();
        let registry = registry_of(name);
        let scratch = temporary_dir("image")?;
        let login = wanted.login();
        let login = login.map(|(user, password)| (registry.to_owned(), login_as(user, password)));
        // Serve only this app: the image's name may lead to the loopback registry itself.
        let mut of_app = self.clone();
        of_app.apps = super::Apps::One(Box::new(app.clone()));
        let own = of_app
            .serve_on_loopback(scratch.path(), login.into_iter().collect())
            .await?;
        let digest_file = scratch.path().join("digest");
        let mut command = Command::new("skopeo");
        command
            .env_clear()
            .envs(&self.env)
            .args(["--insecure-policy", "--tmpdir"])
            .arg(scratch.path())
            .args(["copy", "--dest-compress-format=gzip"])
            .args(["--dest-tls-verify=false", "--authfile"])
            .arg(&own.logins)
            .arg("--digestfile")
            .arg(&digest_file)
            // A registry of this machine's own needs no certificate.
            .arg(format!("--src-tls-verify={}", !is_local(registry)))
            .arg(format!("docker://{}", without_needless_tag(name)))
            .arg(format!("docker://{}/{}:{DEPLOYED}", own.addr, app.name));
        let launcher = Launcher {
            group: ProcessGroup::Own,
            console,
            deadline: Instant::now() + BUILD_TIMEOUT,
            cancel,
        };
        let what = format!("copying {name}");
        match launcher.run(&what, command).await {
            Ok(status) if status.success() => self.pushed_image(app, &digest_file, name).await,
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

/// `IMAGE@DIGEST` for `IMAGE:TAG@DIGEST`, which Docker takes and `skopeo` refuses.
fn without_needless_tag(name: &str) -> String {
    let Some((image, digest)) = name.split_once('@') else {
        return name.to_owned();
    };
    let tagged = image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    format!("{}@{digest}", tagged.map_or(image, |(image, _)| image))
}

/// Is there no such program?
fn is_missing(error: &BoxError) -> bool {
    let error = error.downcast_ref::<io::Error>();
    error.is_some_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// The registry in an image's name; without one it is Docker's.
pub(super) fn registry_of(name: &str) -> &str {
    let first = name.split_once('/').map_or("", |(first, _)| first);
    match first.contains(['.', ':']) || first == "localhost" {
        true => first,
        false => DOCKER_HUB,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_replaces_a_tag_but_no_port() {
        for (name, expected) in [
            ("a.test:1/shop:2@sha256:0", "a.test:1/shop@sha256:0"),
            ("a.test:1/shop@sha256:0", "a.test:1/shop@sha256:0"),
            ("shop:2", "shop:2"),
        ] {
            assert_eq!(without_needless_tag(name), expected);
        }
    }
}
