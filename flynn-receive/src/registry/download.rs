//! Downloads an image from a registry that is not trusted, checking the address of every request.
//!
//! `skopeo` cannot do this: it follows redirects, token URLs and layer URLs to any address, and bypasses a proxy for loopback addresses.
//! So `curl` makes one request at a time, to the addresses that [`address_filter::check`] has allowed.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::Stdio,
};

use bytes::Bytes;
use flynn_controller::model::App;
use flynn_host::host::check_room;
use http::StatusCode;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tokio::{
    fs,
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    process::Command,
};

use super::{
    LATEST, Registry, SHA256, claim,
    loopback::basic_auth,
    manifest::{MAX_BYTES, MAX_MANIFEST_BYTES, Manifest},
    pull::{DOCKER_HUB, ImageSource, registry_of},
};
use crate::{
    Console, Error, Result, address_filter,
    blob::{Digest, MAX_BLOB_BYTES, PutOptions, body_of, body_of_file},
    git::own_files,
};

impl Registry {
    /// Stores the image for this machine's architecture, and returns the digest of its manifest.
    pub(super) async fn download(
        &self,
        app: &App,
        wanted: &ImageSource,
        scratch: &Path,
        console: &Console,
    ) -> Result<Digest> {
        let (head, body) = (scratch.join("head"), scratch.join("body"));
        let user = own_files(&[&head, &body]).map_err(Error::storage("make files for curl"))?;
        let (server, repository, reference) = split(wanted.name());
        let mut remote = Remote {
            base: format!("https://{server}/v2/{repository}/"),
            scope: format!("repository:{repository}:pull"),
            login: wanted.login().map(|(user, key)| basic_auth(user, key)),
            authorization: None,
            env: &self.env,
            user,
            head,
            body,
        };
        let mut manifest = remote.manifest(reference).await?;
        if manifest.config()?.is_none() {
            let own = format!("{SHA256}{}", manifest.for_this_machine()?);
            manifest = remote.manifest(&own).await?;
        }
        for digest in manifest.parts()? {
            if claim(&*self.blobs, &app.id, digest).await.is_ok() {
                continue;
            }
            console.line(format!("-----> Copying blob {digest}")).await;
            let path = format!("blobs/{SHA256}{digest}");
            // curl may write no more than was announced.
            let size = manifest.size_of(digest).min(MAX_BLOB_BYTES);
            check_room(scratch, size).map_err(Error::storage("download the image"))?;
            remote.get(&path, size.max(MAX_BYTES)).await?;
            let body = body_of_file(&remote.body).await?;
            self.store(app, digest, body, PutOptions::new()).await?;
        }
        let digest = Digest::of(&manifest.text);
        let body = body_of(manifest.text);
        self.store(app, digest, body, PutOptions::new()).await?;
        Ok(digest)
    }
}

/// A repository in another registry.
struct Remote<'a> {
    /// The URL that all its paths begin with. No other URL gets the `authorization`.
    base: String,
    scope: String,
    /// The user and password, in base64.
    login: Option<String>,
    authorization: Option<String>,
    env: &'a BTreeMap<String, String>,
    /// The user that curl runs as, if not the receiver's.
    user: Option<u32>,
    /// The file with the head of the last response.
    head: PathBuf,
    /// The file with the body of the last response.
    body: PathBuf,
}

struct Response {
    status: StatusCode,
    /// The absolute URL of a redirect, or empty.
    location: String,
    /// The header `WWW-Authenticate`, or empty.
    challenge: String,
}

impl Remote<'_> {
    async fn manifest(&mut self, reference: &str) -> Result<Manifest> {
        self.get(&format!("manifests/{reference}"), MAX_MANIFEST_BYTES)
            .await?;
        let text = self.read_body().await?;
        let expected = reference.strip_prefix(SHA256);
        if expected.is_some_and(|it| it != Digest::of(&text).to_string()) {
            let why = "the registry sent an image with another digest";
            return Err(Error::refused(why));
        }
        Manifest::parse(text)
    }

    /// Downloads a path of the repository. Logs in when asked to: tokens expire during long copies.
    async fn get(&mut self, path: &str, limit: u64) -> Result<()> {
        let url = format!("{}{path}", self.base);
        let mut response = self.follow(&url, limit).await?;
        if response.status == StatusCode::UNAUTHORIZED {
            self.authorization = self.log_in(&response.challenge).await?;
            response = self.follow(&url, limit).await?;
        }
        match response.status {
            StatusCode::OK => Ok(()),
            status => Err(refused(status)),
        }
    }

    /// Answers a challenge: with a token if it names a token server, else with the login.
    async fn log_in(&self, challenge: &str) -> Result<Option<String>> {
        let basic = self.login.as_ref().map(|login| format!("Basic {login}"));
        let parameter = |name: &str| {
            let (_, rest) = challenge.split_once(&format!("{name}=\""))?;
            Some(rest.split_once('"')?.0)
        };
        let is_bearer = challenge.to_ascii_lowercase().starts_with("bearer");
        let Some(realm) = parameter("realm").filter(|_| is_bearer) else {
            return Ok(basic);
        };
        let [service, scope] = [parameter("service").unwrap_or_default(), &self.scope]
            .map(|value| utf8_percent_encode(value, NON_ALPHANUMERIC));
        let separator = if realm.contains('?') { '&' } else { '?' };
        let url = format!("{realm}{separator}service={service}&scope={scope}");
        let response = self
            .request(&url, basic.as_deref(), MAX_TOKEN_BYTES)
            .await?;
        let body = self.read_body().await.unwrap_or_default();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let token = body["token"]
            .as_str()
            .or_else(|| body["access_token"].as_str());
        let token = token.ok_or_else(|| refused(response.status))?;
        if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Error::refused(
                "the registry's answer to the login is no token",
            ));
        }
        Ok(Some(format!("Bearer {token}")))
    }

    /// Requests `url`, and follows redirects.
    async fn follow(&self, url: &str, limit: u64) -> Result<Response> {
        let mut url = url.to_owned();
        for _ in 0..MAX_REDIRECTS {
            let authorization = self.authorization.as_deref();
            let authorization = authorization.filter(|_| url.starts_with(&self.base));
            let response = self.request(&url, authorization, limit).await?;
            if response.location.is_empty() {
                return Ok(response);
            }
            url = response.location;
        }
        Err(Error::refused("the registry redirects too often"))
    }

    /// Makes one request. The body of the response may have `limit` bytes.
    async fn request(
        &self,
        url: &str,
        authorization: Option<&str>,
        limit: u64,
    ) -> Result<Response> {
        let addresses = address_filter::check(url).await?;
        let mut curl = Command::new("prlimit");
        curl.arg(format!("--fsize={limit}"))
            .args(["--", "curl", "--disable", "--silent", "--show-error"])
            .args(["--globoff", "--proto", "=https", "--header", "@-"])
            .args(["--speed-time", "60", "--resolve", &addresses, "--url", url])
            .args(["--write-out", "%{http_code} %{redirect_url}", "--output"])
            .arg(&self.body)
            .arg("--dump-header")
            .arg(&self.head)
            .env_clear()
            .envs(self.env)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        if let Some(user) = self.user {
            curl.uid(user).gid(user);
        }
        // Headers go through standard input, because other users can read a program's arguments.
        let authorization = authorization.map(|it| format!("Authorization: {it}\n"));
        let headers = format!("{ACCEPT}\n{}", authorization.unwrap_or_default());
        let ran = async {
            let mut curl = curl.spawn()?;
            let mut stdin = curl.stdin.take().expect("it is piped");
            // If curl has ended already, its output says why.
            let _ = stdin.write_all(headers.as_bytes()).await;
            drop(stdin);
            curl.wait_with_output().await
        };
        let output = ran.await.map_err(Error::storage("run curl"))?;
        let printed = String::from_utf8_lossy(&output.stdout);
        let (status, location) = printed.split_once(' ').unwrap_or_default();
        let (true, Ok(status)) = (output.status.success(), status.parse()) else {
            let why = String::from_utf8_lossy(&output.stderr);
            return Err(Error::refused(format!(
                "the image could not be downloaded ({}): {}",
                output.status,
                why.lines().next().unwrap_or_default()
            )));
        };
        let mut fields = Vec::new();
        if let Ok(head) = fs::File::open(&self.head).await {
            let _ = head.take(MAX_HEAD_BYTES).read_to_end(&mut fields).await;
        }
        let challenge = String::from_utf8_lossy(&fields).lines().find_map(|line| {
            let (name, value) = line.split_once(':')?;
            let is_challenge = name.eq_ignore_ascii_case("www-authenticate");
            is_challenge.then(|| value.trim().to_owned())
        });
        Ok(Response {
            status,
            location: location.to_owned(),
            challenge: challenge.unwrap_or_default(),
        })
    }

    async fn read_body(&self) -> Result<Bytes> {
        let body = fs::read(&self.body).await;
        Ok(body.map_err(Error::storage("read a download"))?.into())
    }
}

fn refused(status: StatusCode) -> Error {
    Error::refused(format!(
        "the registry answered {status}: check the image's name, and give --username if it needs a login"
    ))
}

/// Splits an image's name into the server, the repository, and the tag or digest.
fn split(name: &str) -> (&str, String, &str) {
    let registry = registry_of(name);
    let rest = name.strip_prefix(&format!("{registry}/")).unwrap_or(name);
    let (rest, digest) = rest
        .split_once('@')
        .map_or((rest, None), |(rest, digest)| (rest, Some(digest)));
    let (repository, tag) = rest.split_once(':').unwrap_or((rest, LATEST));
    let is_hub = [DOCKER_HUB, "index.docker.io"].contains(&registry);
    let server = if is_hub {
        "registry-1.docker.io"
    } else {
        registry
    };
    let repository = match is_hub && !repository.contains('/') {
        true => format!("library/{repository}"),
        false => repository.to_owned(),
    };
    (server, repository, digest.unwrap_or(tag))
}

const MAX_REDIRECTS: usize = 10;
/// The most bytes of the answer with a token.
const MAX_TOKEN_BYTES: u64 = 64 << 10;
/// How much of a response's head is read. An old curl takes one of any length.
const MAX_HEAD_BYTES: u64 = 64 << 10;
const ACCEPT: &str = "Accept: application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json, application/vnd.docker.distribution.manifest.list.v2+json, */*";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_docker_reads_them() {
        for (name, expected) in [
            ("nginx", "registry-1.docker.io library/nginx latest"),
            (
                "docker.io/nginx:1.27",
                "registry-1.docker.io library/nginx 1.27",
            ),
            ("me/shop:2", "registry-1.docker.io me/shop 2"),
            ("a.test:5000/shop", "a.test:5000 shop latest"),
            ("a.test/me/shop:2@sha256:0", "a.test me/shop sha256:0"),
        ] {
            let (server, repository, reference) = split(name);
            assert_eq!(format!("{server} {repository} {reference}"), expected);
        }
    }
}
