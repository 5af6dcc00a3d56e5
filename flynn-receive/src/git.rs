//! One bare repository for each app, and the `git` commands that work on it.
//!
//! A repository is only a cache: the controller knows which commit is deployed. If a repository is lost, the next push sends
//! everything again.

mod hook;
mod repository;
mod update;
mod user;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use flynn_host::host::check_room;
use percent_encoding::percent_decode_str;
use tempfile::TempDir;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    process::Command,
};
use tracing::info;

use crate::{
    Error, ProcessGroup, Result,
    blob::remove_leftovers,
    builder::build_env,
    process::{Group, write_script},
    slug::Limits,
};

pub(crate) use hook::{Hook, Pushed};
pub(crate) use repository::Repository;
pub(crate) use update::{Update, deployable};
pub(crate) use user::{PRIVATE, make_dir, own_files};

/// The repositories below one directory.
#[derive(Debug, Clone)]
pub(crate) struct Repositories {
    /// All that git may reach: repositories, the hook, the template, and temporary directories.
    git_dir: PathBuf,
    /// The logs and promises of webhooks.
    dir: PathBuf,
    /// The temporary directories with apps' files.
    scratch: PathBuf,
    path: String,
    push_limit: u64,
}

impl Repositories {
    /// Keeps repositories in `dir`; `path` is where programs are found.
    pub(crate) async fn open(dir: &Path, path: &str, push_limit: u64) -> Result<Self> {
        let failed = || Error::storage(format!("prepare {}", dir.display()));
        let dir = std::path::absolute(dir).map_err(failed())?;
        let this = Self {
            git_dir: dir.join("git"),
            dir: dir.join("repositories"),
            scratch: dir.join("scratch"),
            path: path.to_owned(),
            push_limit,
        };
        let temporary = this.git_dir.join(TEMPORARY);
        for dir in [&dir, &this.git_dir, &temporary, &this.git_dir.join(APPS)] {
            make_dir(dir, user::PASSABLE).map_err(failed())?;
        }
        for dir in [&this.dir, &this.scratch] {
            make_dir(dir, PRIVATE).map_err(failed())?;
        }
        for dir in [&this.scratch, &temporary] {
            remove_leftovers(dir).await?;
        }
        for (name, text) in FILES {
            let file = this.git_dir.join(name);
            for dir in file.ancestors().skip(1) {
                if dir == this.git_dir {
                    break;
                }
                make_dir(dir, 0o755).map_err(failed())?;
            }
            // Written aside and renamed: a push of another process may be reading it.
            let fresh = temporary.join(uuid::Uuid::new_v4().to_string());
            write_script(&fresh, text)?;
            fs::rename(&fresh, file).map_err(failed())?;
        }

        let trial = this.temporary("trial")?;
        let repository = this.at(trial.path())?;
        let mut version = repository.git(["-C"]);
        version.arg(trial.path()).arg("version");
        let version = output(version).await.map_err(|error| match error {
            Error::Upstream { source: None, .. } if repository.user.is_some() => {
                let why = format!(
                    "git runs as other users, who cannot reach {}: run `chmod o+x` on the directories above it",
                    dir.display()
                );
                Error::upstream(why, error)
            }
            error => error,
        })?;
        info!(git = version.trim(), "git is there");
        Ok(this)
    }

    /// The repository of an app, made anew if it is absent, damaged, shallow or full of tags: it only saves clients from sending everything again. No push
    /// may be under way.
    pub(crate) async fn of_app(&self, app_id: &str) -> Result<Repository> {
        let is_name = !app_id.is_empty()
            && app_id
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
        if !is_name {
            return Err(Error::invalid(
                format!("app id {app_id:?}"),
                "it cannot be a directory's name",
            ));
        }
        let path = self.git_dir.join(APPS).join(app_id);
        let mut repository = self.at(&path)?;
        if !repository.is_sound().await {
            // If something stays, git says what is wrong with it.
            let _ = tokio::fs::remove_dir_all(&path).await;
            repository = self.at(&path)?;
            let mut init = repository.git(["init", "--quiet", "--bare", "--initial-branch=main"]);
            init.arg(self.template());
            output(init).await?;
        }
        Ok(repository)
    }

    /// The ids of the apps that have a repository, or the output of a webhook.
    pub(crate) fn apps(&self) -> BTreeSet<String> {
        let logs =
            file_names(&self.dir).filter_map(|name| name.strip_suffix(LOG).map(str::to_owned));
        file_names(&self.git_dir.join(APPS)).chain(logs).collect()
    }

    /// Removes the repository of an app, and the output of its webhook.
    pub(crate) async fn remove(&self, app_id: &str) -> io::Result<()> {
        let _ = tokio::fs::remove_file(self.log_of(app_id)).await;
        match tokio::fs::remove_dir_all(self.git_dir.join(APPS).join(app_id)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// The repository that is or will be in `path`.
    fn at(&self, path: &Path) -> Result<Repository> {
        let failed = Error::storage(format!("give {} to a user for git", path.display()));
        Ok(Repository {
            user: user::own(path).map_err(failed)?,
            owner: self.clone(),
            path: path.to_owned(),
        })
    }

    /// Clones a remote branch into the directory `to`, and returns its commit. If `is_fenced`, the URL must pass the
    /// [filter](crate::address_filter), and no redirect is followed.
    pub(crate) async fn fetch(
        &self,
        (url, branch): (&str, &str),
        is_fenced: bool,
        to: &Path,
        limits: Limits,
    ) -> Result<String> {
        // As in the copy of an app that was read through the API.
        if url.contains("://***@") {
            let why = "the webhook has *** in the place of its login: add it again with `flynn webhook add`";
            return Err(Error::refused(why));
        }
        let dir = self.temporary("clone")?;
        let repository = self.at(dir.path())?;
        let (url, login) = without_login(url);
        let mut clone = repository.command("prlimit");
        clone
            // One pack holds all of it.
            .arg(format!("--fsize={MAX_PUSH_BYTES}"))
            .args(["--", "git"])
            // In version 2, a server can send git to any URL for a pack.
            .args(["-c", "protocol.version=0"])
            .args(["-c", "http.lowSpeedLimit=1", "-c", "http.lowSpeedTime=120"]);
        if is_fenced {
            let addresses = crate::address_filter::check(&url).await?;
            clone.args(["-c", "http.followRedirects=false", "-c"]);
            clone.arg(format!("http.curloptResolve={addresses}"));
        }
        clone
            .args(["clone", "--quiet", "--bare", "--depth=1"])
            .arg(self.template())
            .arg(format!("--branch={branch}"))
            .arg("--")
            .arg(&url)
            .arg(dir.path())
            .envs(build_env(std::env::vars()))
            .envs(self.env())
            // Other protocols run programs, or read this host's files.
            .env("GIT_ALLOW_PROTOCOL", "http:https");
        if let Some(login) = login {
            // Use the environment: other users can read a program's arguments.
            clone
                .env("GIT_CONFIG_COUNT", "1")
                .env("GIT_CONFIG_KEY_0", format!("http.{url}.extraHeader"))
                .env(
                    "GIT_CONFIG_VALUE_0",
                    format!("Authorization: Basic {login}"),
                );
        }
        tokio::select! {
            cloned = output_within(CLONE_TIMEOUT, clone) => cloned?,
            error = repository.until_full() => return Err(error),
        };
        let head = output(repository.git(["rev-parse", "HEAD"])).await?;
        let commit = head.trim();
        repository.checkout(commit, &[], to, limits).await?;
        Ok(commit.to_owned())
    }

    /// Is the disk too full for a [`fetch`](Self::fetch)?
    pub(crate) fn is_full(&self) -> bool {
        check_room(&self.git_dir.join(TEMPORARY), 0).is_err()
    }

    /// The file with the output of the app's last build that a webhook began.
    pub(crate) fn log_of(&self, app_id: &str) -> PathBuf {
        self.dir.join(format!("{app_id}{LOG}"))
    }

    /// The file that exists from the acceptance of a webhook's build until its end.
    pub(crate) fn promise_of(&self, app_id: &str) -> PathBuf {
        self.dir.join(format!("{app_id}{PROMISE}"))
    }

    /// The ids of the apps whose builds were promised.
    pub(crate) fn promised(&self) -> Vec<String> {
        let names = file_names(&self.dir);
        let ids = names.filter_map(|name| name.strip_suffix(PROMISE).map(str::to_owned));
        ids.collect()
    }

    /// A temporary directory for an app's files.
    pub(crate) fn scratch(&self) -> Result<TempDir> {
        TempDir::with_prefix_in("source-", &self.scratch).map_err(Error::storage(MAKE_TEMPORARY))
    }

    /// A temporary directory that git and curl can reach.
    pub(crate) fn temporary(&self, purpose: &str) -> Result<TempDir> {
        let dir = TempDir::with_prefix_in(format!("{purpose}-"), self.git_dir.join(TEMPORARY));
        let dir = dir.and_then(|dir| make_dir(dir.path(), user::PASSABLE).map(|()| dir));
        dir.map_err(Error::storage(MAKE_TEMPORARY))
    }

    /// The option with which git makes a repository.
    fn template(&self) -> String {
        format!("--template={}/template", self.git_dir.display())
    }

    fn env(&self) -> BTreeMap<&'static str, String> {
        BTreeMap::from([
            ("PATH", self.path.clone()),
            ("HOME", self.git_dir.to_string_lossy().into_owned()),
            ("LC_ALL", "C".to_owned()),
            ("GIT_CONFIG_NOSYSTEM", "1".to_owned()),
            (
                "GIT_CONFIG_GLOBAL",
                format!("{}/config", self.git_dir.display()),
            ),
            ("GIT_TERMINAL_PROMPT", "0".to_owned()),
        ])
    }
}

fn file_names(dir: &Path) -> impl Iterator<Item = String> + use<> {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.map(|file| file.file_name().to_string_lossy().into_owned())
}

async fn output(command: Command) -> Result<String> {
    output_within(GIT_TIMEOUT, command).await
}

async fn output_within(time: Duration, mut command: Command) -> Result<String> {
    let run = async {
        let piped = command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut git = piped.process_group(0).spawn()?;
        // A clone leaves the download to another program.
        let _helpers = Group::of(&git, ProcessGroup::Own);
        let stderr = git.stderr.take().expect("standard error was asked for");
        let stdout = git.stdout.take().expect("standard output was asked for");
        let stdout = async move {
            let mut text = Vec::new();
            // The pipe closes afterwards, which ends a git that has more to say.
            let mut stdout = stdout.take(MAX_OUTPUT_BYTES as u64 + 1);
            stdout.read_to_end(&mut text).await.map(|_| text)
        };
        let (stdout, stderr) = tokio::join!(stdout, complaints(stderr));
        io::Result::Ok((git.wait().await?, stdout?, stderr))
    };
    let (status, stdout, stderr) = tokio::time::timeout(time, run)
        .await
        .map_err(|e| Error::upstream("git did not answer in time", e))?
        .map_err(|e| {
            let why = "git could not be run: install it (apt-get install git)";
            Error::upstream(why, e)
        })?;
    if stdout.len() > MAX_OUTPUT_BYTES {
        return Err(Error::misbehaved("git has written too much".to_owned()));
    }
    if status.success() {
        return Ok(String::from_utf8_lossy(&stdout).into_owned());
    }
    let why = cause(&stderr);
    Err(Error::misbehaved(format!("git failed: {why}")))
}

/// The line that says why git failed. Warnings may precede it, and consequences and advice may follow.
fn cause(stderr: &str) -> &str {
    let is_cause = |line: &&str| {
        matches!(
            line.split_once(':'),
            Some(("fatal" | "error" | "remote", _))
        )
    };
    let line = stderr.lines().find(is_cause);
    line.or_else(|| stderr.lines().next())
        .unwrap_or("no message")
}

/// The end of what git writes to standard error. A pusher or a server can make it write without end.
pub(crate) async fn complaints(mut stderr: impl AsyncRead + Send + Unpin) -> String {
    let mut text = Vec::new();
    while let Ok(1..) = stderr.read_buf(&mut text).await {
        text.drain(..text.len().saturating_sub(4096));
    }
    String::from_utf8_lossy(&text).into_owned()
}

/// Takes the login out of a URL, as the header needs it.
pub(crate) fn without_login(url: &str) -> (String, Option<String>) {
    let parts = url.split_once("://").and_then(|(scheme, rest)| {
        let host = rest.find('/').unwrap_or(rest.len());
        let at = rest[..host].rfind('@')?;
        let mut login: Vec<u8> = percent_decode_str(&rest[..at]).collect();
        // A token alone is a user with an empty password.
        if !login.contains(&b':') {
            login.push(b':');
        }
        Some((format!("{scheme}://{}", &rest[at + 1..]), login))
    });
    match parts {
        Some((url, login)) => (url, Some(BASE64_STANDARD.encode(login))),
        None => (url.to_owned(), None),
    }
}

/// The files that all repositories share.
const FILES: [(&str, &str); 3] = [
    // Each thread has a cache of 96 MiB, and git's memory is limited.
    ("config", "[pack]\nthreads = 2\n"),
    ("hooks/pre-receive", include_str!("git/pre-receive.sh")),
    // Overrides the app's `.gitattributes`, by which `git archive` leaves out and rewrites files.
    (
        "template/info/attributes",
        "* -export-ignore -export-subst\n",
    ),
];
const APPS: &str = "apps";
const TEMPORARY: &str = "temporary";
const MAKE_TEMPORARY: &str = "make a temporary directory";
pub(crate) const NO_ROOM: &str =
    "the receiver's disk is nearly full: ask an operator to make room, and try again";

/// The suffix of the files that mark promised builds.
const PROMISE: &str = ".promised";
/// The suffix of the files with the output of webhooks' builds.
const LOG: &str = ".log";

/// Where the hook finds the receiver.
pub(crate) const HOOK_DIR_VARIABLE: &str = "FLYNN_PUSH";

/// How long a local git command may take.
const GIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The most bytes of a git command's output that are kept in memory: a list of some ten thousand refs.
const MAX_OUTPUT_BYTES: usize = 1 << 20;

/// How long a clone may take.
const CLONE_TIMEOUT: Duration = Duration::from_secs(600);

/// The most bytes of one push: 1 GiB.
pub const MAX_PUSH_BYTES: u64 = 1 << 30;

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[tokio::test]
    async fn little_is_kept_of_endless_complaints() {
        let mut loud = Command::new("sh")
            .args(["-c", "head -c 1000000 /dev/zero >&2"])
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        assert_eq!(complaints(loud.stderr.take().unwrap()).await.len(), 4096);
        assert!(loud.wait().await.unwrap().success());
    }

    #[tokio::test]
    async fn warnings_do_not_hide_why_git_failed() {
        for warnings in ["1", "2000"] {
            let script = "exec >&2; seq -f 'warning: %g' $0; echo fatal: why; echo advice; exit 1";
            let mut git = Command::new("sh");
            git.args(["-c", script, warnings]);
            let error = output(git).await.unwrap_err().to_string();
            assert!(error.contains("fatal: why"), "{error}");
        }
    }

    #[tokio::test]
    async fn the_helpers_of_a_command_that_takes_too_long_end_with_it() {
        let (reader, writer) = io::pipe().unwrap();
        let mut slow = Command::new("sh");
        // The helper keeps the pipe open.
        slow.args(["-c", "exec 3<&0; sleep 20 & wait"])
            .stdin(writer);
        let time = Duration::from_millis(500);
        output_within(time, slow).await.unwrap_err();
        let mut reader = tokio::net::unix::pipe::Receiver::from_owned_fd(reader.into()).unwrap();
        let closed = tokio::time::timeout(time * 20, reader.read_u8()).await;
        assert!(closed.is_ok(), "the helper still runs");
    }

    /// A delta of 600 bytes copies its base of 8 MiB 300 times.
    #[tokio::test]
    async fn a_small_pack_does_not_make_git_use_gigabytes() {
        let zlib = |bytes: &[u8]| {
            let mut packed = Vec::new();
            let mut encoder = flate2::read::ZlibEncoder::new(bytes, flate2::Compression::best());
            encoder.read_to_end(&mut packed).unwrap();
            packed
        };
        let base = [&[0xb0, 0x80, 0x80, 0x20][..], &zlib(&vec![0; 8 << 20])].concat();
        let sizes = [0x80, 0x80, 0x80, 0x04, 0x80, 0x80, 0x80, 0xb0, 0x09];
        let delta = [&sizes[..], &[0xc0, 0x80].repeat(300)].concat();
        let [high, low] =
            [base.len() / 128 - 1, base.len() % 128].map(|it| u8::try_from(it).unwrap());
        let delta = [&[0xe1, 0x26, 0x80 | high, low][..], &zlib(&delta)].concat();

        let dir = tempfile::tempdir().unwrap();
        let repositories = Repositories::open(dir.path(), "/usr/bin:/bin", MAX_PUSH_BYTES);
        let repository = repositories.await.unwrap().of_app("a").await.unwrap();
        let pack = dir.path().join("pack");
        fs::write(
            &pack,
            [&b"PACK\0\0\0\x02\0\0\0\x02"[..], &base, &delta].concat(),
        )
        .unwrap();
        let seal = "sha1sum <$0 | cut -c-40 | tr a-f A-F | basenc --base16 -d >>$0";
        let sealed = Command::new("sh").args(["-c", seal]).arg(&pack).status();
        assert!(sealed.await.unwrap().success());
        let mut git = repository.git(["index-pack", "--stdin"]);
        git.stdin(fs::File::open(pack).unwrap());
        let error = output(git).await.unwrap_err().to_string();
        assert!(error.contains("Out of memory"), "{error}");
    }

    #[tokio::test]
    async fn a_repository_with_very_many_tags_is_made_anew() {
        let dir = tempfile::tempdir().unwrap();
        let repositories = Repositories::open(dir.path(), "/usr/bin:/bin", MAX_PUSH_BYTES);
        let repositories = repositories.await.unwrap();
        let repository = repositories.of_app("a").await.unwrap();
        let blob = output(repository.git(["hash-object", "-w", "--stdin"]));
        let blob = blob.await.unwrap();
        for (count, is_kept) in [(100, true), (20_000, false)] {
            let tags = (0..count).map(|n| format!("{} refs/tags/{n:020}\n", blob.trim()));
            let tags: String = tags.collect::<Vec<_>>().concat();
            fs::write(repository.path.join("packed-refs"), tags).unwrap();
            let refs = repositories.of_app("a").await.unwrap().refs().await;
            let refs = String::from_utf8(refs.unwrap()).unwrap();
            assert_eq!(refs.contains("refs/tags/"), is_kept);
        }
    }

    /// A small `.gitattributes` can keep `git archive` busy for hours.
    #[tokio::test]
    async fn the_processor_time_of_git_is_limited() {
        let mut shell = Command::new("sh");
        user::limit(shell.args(["-c", "ulimit -t"]), false);
        assert_eq!(output(shell).await.unwrap(), "600\n");
    }

    #[tokio::test]
    async fn a_hidden_login_is_not_sent_to_the_repository() {
        let dir = tempfile::tempdir().unwrap();
        let repositories = Repositories::open(dir.path(), "/usr/bin:/bin", MAX_PUSH_BYTES);
        let repositories = repositories.await.unwrap();
        let remote = ("http://***@127.0.0.1:1/a.git", "main");
        let fetched = repositories.fetch(remote, false, dir.path(), Limits::default());
        let error = fetched.await.unwrap_err().to_string();
        assert!(error.contains("flynn webhook add"), "{error}");
    }

    #[test]
    fn a_login_is_taken_out_of_a_url() {
        let cases = [
            ("https://h/a.git", "https://h/a.git", None),
            ("https://TOKEN@h/a.git", "https://h/a.git", Some("VE9LRU46")),
            (
                "https://me:p%40ss@h:1/a@b",
                "https://h:1/a@b",
                Some("bWU6cEBzcw=="),
            ),
        ];
        for (url, without, login) in cases {
            let login = login.map(str::to_owned);
            assert_eq!(without_login(url), (without.to_owned(), login));
        }
    }
}
