//! deploy, webhook, git-credentials: other ways for code to come than `git push` over SSH.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs,
    io::{self, Write as _},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    process::{ExitCode, Stdio},
};

use anyhow::{Context as _, Result, bail, ensure};
use axum::body::Body;
use flynn_discovery::http::{Client as Http, segment};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Method, header};
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, process::Command};
use tokio_util::io::{ReaderStream, StreamReader};

use super::{
    args::webhook::{DeployCommand, WebhookCommand},
    config::Cluster,
    context::{Context, behind_routers, git, git_command, read_password},
    output::{line, note},
};
use crate::http::attach::{self, FromJob};

/// Sends a directory to be built, and shows what the build writes.
pub(super) async fn deploy(
    context: &Context,
    dir: Option<PathBuf>,
    command: Option<DeployCommand>,
) -> Result<ExitCode> {
    ensure!(
        dir.is_none() || command.is_none(),
        "a deployment takes a directory or an image, not both: leave one of them out"
    );
    let dir = dir.unwrap_or_else(|| PathBuf::from("."));
    ensure!(dir.is_dir(), "{} is not a directory", dir.display());
    if context.named_app()?.is_none()
        && let Some(here) = repository_of(Path::new("."))
        && let Some(there) = repository_of(&dir)
    {
        ensure!(
            here == there,
            "{} is in another git repository, so the git remotes here do not tell its app: name the app with -a, or run `flynn deploy` there",
            dir.display()
        );
    }
    let (_, app) = context.on_app().await?;
    let path = |what| format!("/apps/{}/{what}", segment(&app.id));
    let mut headers = HeaderMap::new();
    let receiver = receiver(context.cluster()?)?;
    let (path, body) = match command {
        None => {
            // What is wrong is better known before all is sent.
            let settings = Body::from(settings_of(&dir).unwrap_or_default());
            let check = path("check");
            let checked = receiver.bytes(Method::POST, &check, HeaderMap::new(), settings);
            checked.await?;
            (path("deploy"), archive(&dir).await?)
        }
        Some(DeployCommand::Image { image, username }) => {
            let password = match &username {
                Some(user) => Some(read_password(&format!("Password of {user}: "))?),
                None => None,
            };
            let kind = HeaderValue::from_static("application/json");
            headers.insert(header::CONTENT_TYPE, kind);
            let wanted = json!({"image": image, "username": username, "password": password});
            (path("image"), Body::from(wanted.to_string()))
        }
    };
    let answer = receiver.bytes(Method::POST, &path, headers, body);
    let answer = Body::new(answer.await?.into_body()).into_data_stream();
    let mut answer = StreamReader::new(answer.map_err(io::Error::other));
    let broken = "the connection broke, which stops a build, but a deployment may go on: `flynn deployment` shows whether it did";
    loop {
        match attach::read(&mut answer).await.context(broken)? {
            Some(FromJob::Stdout(bytes) | FromJob::Stderr(bytes)) => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(&bytes)?;
                stdout.flush()?;
            }
            Some(FromJob::Exit(status)) => return Ok(u8::try_from(status).unwrap_or(1).into()),
            Some(FromJob::Error(why)) => bail!(why),
            None => bail!(broken),
        }
    }
}

/// Shows or changes what is deployed when somebody pushes elsewhere.
pub(super) async fn webhook(context: &Context, command: Option<WebhookCommand>) -> Result<()> {
    let (_, app) = context.on_app().await?;
    let cluster = context.cluster()?;
    let receiver = receiver(cluster)?;
    let path = format!("/apps/{}/webhook", segment(&app.id));
    let webhook: Option<Value> = match command.unwrap_or(WebhookCommand::Show) {
        WebhookCommand::Show => receiver.get(&path).await?,
        WebhookCommand::Add { repository, branch } => {
            let new = json!({ "repository": repository, "branch": branch });
            receiver.put(&path, &new).await?
        }
        WebhookCommand::Deploy => {
            let () = receiver.post(&format!("{path}/deploy"), &json!({})).await?;
            let name = &app.name;
            note(&format!(
                "The branch is being deployed; `flynn -a {name} webhook` shows how it goes."
            ));
            return Ok(());
        }
        WebhookCommand::Remove => {
            let () = receiver.delete(&path).await?;
            note(&format!(
                "Pushes elsewhere do not deploy {} any more.",
                app.name
            ));
            return Ok(());
        }
    };
    let Some(mut webhook) = webhook else {
        bail!(
            "{} has no webhook; `flynn webhook add https://…` makes one",
            app.name
        );
    };
    let url = format!(
        "{}://{}/webhooks/{}",
        cluster.scheme(),
        cluster.git_host(),
        app.name
    );
    webhook["url"] = url.into();
    context.format.print(&webhook, |webhook| {
        let text = |name: &str| webhook[name].as_str().unwrap_or_default();
        let shown = [
            format!(
                "Deploys:       {} of {}",
                text("branch"),
                text("repository")
            ),
            format!("Payload URL:   {}", text("url")),
            "Content type:  application/json".to_owned(),
            format!("Secret:        {}", text("secret")),
            text("output").trim_end().to_owned(),
        ];
        shown.join("\n").trim_end().to_owned()
    })
}

/// Answers git, which asks for the password of a URL.
pub(super) fn git_credentials(context: &Context, operation: &str) -> Result<()> {
    let asked = io::read_to_string(io::stdin())?;
    let value = |name| asked.lines().find_map(|line| line.strip_prefix(name));
    let (Some(protocol), Some(name)) = (value("protocol="), value("host=")) else {
        return Ok(());
    };
    let is_it = |cluster: &Cluster| cluster.scheme() == protocol && cluster.git_host() == name;
    // Answer only `get`, and only for the hosts of our clusters.
    if let Some(cluster) = context.find_cluster(is_it).filter(|_| operation == "get") {
        line(&credentials(&cluster.name, &cluster.key)?);
    }
    Ok(())
}

/// The answer to git. A line break in the key would add fields to it.
fn credentials(cluster: &str, key: &str) -> Result<String> {
    ensure!(
        !key.contains(char::is_control),
        "the key of cluster {cluster} has a control character: correct FLYNN_TOKEN, or add the cluster again with `flynn cluster add --force`"
    );
    Ok(format!("username=flynn\npassword={key}"))
}

/// The receiver behind the cluster's routers.
fn receiver(cluster: &Cluster) -> Result<Http> {
    Ok(behind_routers(cluster, &cluster.git_host(), "receiver")?)
}

/// The content of `flynn.toml`, if it is a regular file. A link could lead to any file of the user.
fn settings_of(dir: &Path) -> Option<Vec<u8>> {
    let path = dir.join("flynn.toml");
    path.symlink_metadata().ok().filter(fs::Metadata::is_file)?;
    fs::read(path).ok()
}

/// Where git keeps the repository that a directory is in. Worktrees share it, as they share the remotes.
fn repository_of(dir: &Path) -> Option<PathBuf> {
    let found = git(&["-C", dir.to_str()?, "rev-parse", "--git-common-dir"])?;
    dir.join(found).canonicalize().ok()
}

/// The names of the files that git would take, also from submodules and nested repositories. Each ends with a zero byte.
async fn git_files(dir: &Path) -> Result<Vec<u8>> {
    let mut files = Vec::new();
    let mut repositories = vec![PathBuf::new()];
    while let Some(repository) = repositories.pop() {
        let mut git = Command::from(git_command());
        git.args([
            "ls-files",
            "-zt",
            "--cached",
            "--others",
            "--exclude-standard",
        ]);
        git.current_dir(dir.join(&repository)).env("LC_ALL", "C");
        let Ok(output) = git.output().await else {
            ensure!(
                !is_in_checkout(&dir.join(&repository))?,
                "git could not be run in {}, so the files that it ignores are unknown: install git, or deploy a copy without `.git` and without secrets",
                dir.join(&repository).display()
            );
            break;
        };
        let why = String::from_utf8_lossy(&output.stderr);
        let is_plain = repository.as_os_str().is_empty() && why.contains("not a git repository");
        // If git fails, ignored files would be uploaded, too.
        ensure!(output.status.success() || is_plain, "git: {}", why.trim());
        let lines: BTreeSet<&[u8]> = output.stdout.split(|byte| *byte == 0).collect();
        for (tag, name) in lines.iter().filter_map(|line| line.split_at_checked(2)) {
            let path = repository.join(OsStr::from_bytes(name));
            if tag == b"? " {
                check_no_dump(&path.to_string_lossy(), "`git add` it")?;
            }
            let full = dir.join(&path);
            // What was deleted is listed until that is committed.
            let Ok(metadata) = full.symlink_metadata() else {
                continue;
            };
            // A submodule that is not initialised lists itself as `./`.
            if !metadata.is_dir() || name == b"./" {
                files.extend_from_slice(path.as_os_str().as_bytes());
                files.push(0);
            } else if full.join(".git").exists() {
                repositories.push(path);
            } else if full.read_dir()?.next().is_none() {
                bail!(
                    "the submodule {} is empty, so the app would lack its files: type `git submodule update --init --recursive`",
                    path.display()
                );
            } else {
                bail!(
                    "git knows {0} as a file or a submodule, but it is a plain directory, whose ignored files would be sent: type `git rm --cached {0}`",
                    path.display()
                );
            }
        }
    }
    Ok(files)
}

/// Refuses a file that looks like a dump. A site would serve it to everybody.
fn check_no_dump(name: &str, remedy: &str) -> Result<()> {
    // Heroku's command numbers its later downloads.
    let is_number = |rest: &str| rest.starts_with(|it: char| it.is_ascii_digit());
    let mut after_dump = name.split(".dump").skip(1);
    ensure!(
        !after_dump.any(|it| it.is_empty() || it.strip_prefix('.').is_some_and(is_number)),
        "{name} looks like the dump of a database, and would be sent with the app: move it away. If it is no dump, {remedy}"
    );
    Ok(())
}

/// Whether this directory, or one above it, has a `.git`.
fn is_in_checkout(dir: &Path) -> io::Result<bool> {
    let dir = dir.canonicalize()?;
    Ok(dir.ancestors().any(|it| it.join(".git").exists()))
}

/// The files of a directory that belong to the app: what git would take, or else all.
async fn archive(dir: &Path) -> Result<Body> {
    let mut files = git_files(dir).await?;
    if files.is_empty() {
        // No repository; or a directory that git ignores, such as one that another program has made.
        files = b".\0".to_vec();
        for file in dir.read_dir()?.flatten() {
            let name = file.file_name();
            check_no_dump(&name.to_string_lossy(), "put it into a subdirectory")?;
        }
    }
    let mut tar = Command::new("tar");
    tar.args(["-cz", "--exclude=.git", "--null", "-T", "-"])
        .current_dir(dir)
        .env("COPYFILE_DISABLE", "1")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    let mut tar = tar.spawn().context("tar could not be run: install it")?;
    let (Some(mut names), Some(packed)) = (tar.stdin.take(), tar.stdout.take()) else {
        unreachable!("both were asked for");
    };
    tokio::spawn(async move { names.write_all(&files).await });
    // An archive that lacks something must not look complete.
    let end = stream::once(async move {
        match tar.wait().await? {
            status if status.success() => Ok(Default::default()),
            status => Err(io::Error::other(format!("tar ended with {status}"))),
        }
    });
    Ok(Body::from_stream(ReaderStream::new(packed).chain(end)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_a_submodule_or_a_nested_repository_ignores_is_not_sent() {
        let dir = tempfile::tempdir().unwrap();
        let script = "git init -q && git init -q sub && git init -q sub/nested && mkdir empty
            for it in sub sub/nested; do echo .env >$it/.gitignore; touch $it/.env; done
            for it in sub empty; do git update-index --add --cacheinfo 160000,$(echo | git hash-object --stdin),$it; done";
        let mut sh = Command::new("sh");
        sh.args(["-ec", script]).current_dir(dir.path());
        assert!(sh.status().await.unwrap().success());
        let why = git_files(dir.path()).await.unwrap_err().to_string();
        assert!(why.contains("the submodule empty is empty"), "{why}");
        fs::remove_dir(dir.path().join("empty")).unwrap();
        let files = String::from_utf8(git_files(dir.path()).await.unwrap()).unwrap();
        assert_eq!(files, "sub/.gitignore\0sub/nested/.gitignore\0");
    }

    #[tokio::test]
    async fn an_untracked_dump_is_not_sent() {
        let dir = tempfile::tempdir().unwrap();
        let mut sh = Command::new("sh");
        sh.args(["-ec", "git init -q && touch index.php latest.dump"]);
        assert!(sh.current_dir(dir.path()).status().await.unwrap().success());
        let why = archive(dir.path()).await.unwrap_err().to_string();
        assert!(why.starts_with("latest.dump looks like"), "{why}");
        fs::write(dir.path().join(".gitignore"), "*.dump").unwrap();
        assert!(archive(dir.path()).await.is_ok());
        for name in ["latest.dump.1", "shop.dump.2026-01-05"] {
            fs::write(dir.path().join(name), "").unwrap();
            assert!(archive(dir.path()).await.is_err(), "{name}");
            fs::remove_file(dir.path().join(name)).unwrap();
        }
    }

    #[tokio::test]
    async fn no_dump_or_ignored_file_is_sent_from_an_inner_directory() {
        for (script, why) in [
            (
                "git init -q sub && touch sub/latest.dump",
                "sub/latest.dump looks like",
            ),
            (
                "touch config && git add config && rm config && mkdir config && touch config/.env",
                "git knows config as a file",
            ),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let mut sh = Command::new("sh");
            sh.args(["-ec", &format!("git init -q && {script}")]);
            assert!(sh.current_dir(dir.path()).status().await.unwrap().success());
            let said = archive(dir.path()).await.unwrap_err().to_string();
            assert!(said.starts_with(why), "{said}");
        }
    }

    #[tokio::test]
    async fn a_dump_at_the_top_of_a_plain_directory_is_not_sent() {
        let dir = tempfile::tempdir().unwrap();
        let (dump, inner) = (dir.path().join("latest.dump"), dir.path().join("seeds"));
        fs::write(&dump, "").unwrap();
        let why = archive(dir.path()).await.unwrap_err().to_string();
        assert!(why.starts_with("latest.dump looks like"), "{why}");
        fs::create_dir(&inner).unwrap();
        fs::rename(dump, inner.join("latest.dump")).unwrap();
        assert!(archive(dir.path()).await.is_ok());
    }

    #[tokio::test]
    async fn a_directory_that_looks_like_a_bare_repository_runs_no_program() {
        let dir = tempfile::tempdir().unwrap();
        let script = "git init -q && touch file && git add file && git config core.worktree .
            git config core.fsmonitor 'touch ran; false' && mv .git sub";
        let mut sh = Command::new("sh");
        sh.args(["-ec", script]).current_dir(dir.path());
        assert!(sh.status().await.unwrap().success());
        let sub = dir.path().join("sub");
        let files = git_files(&sub).await;
        assert!(!sub.join("ran").exists(), "{files:?}");
    }

    #[test]
    fn settings_are_not_read_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("flynn.toml"), dir.path().join("other"));
        fs::write(&path, "text").unwrap();
        assert_eq!(settings_of(dir.path()).unwrap(), b"text");
        fs::rename(&path, &other).unwrap();
        std::os::unix::fs::symlink(other, path).unwrap();
        assert_eq!(settings_of(dir.path()), None);
    }

    #[test]
    fn a_key_with_a_control_character_is_not_given_to_git() {
        let answer = credentials("eu", "key").unwrap();
        assert_eq!(answer, "username=flynn\npassword=key");
        for key in ["key\nhost=other", "key\r", "key\0"] {
            assert!(credentials("eu", key).is_err(), "{key:?}");
        }
    }

    #[test]
    fn a_checkout_is_recognised_without_git() {
        let dir = tempfile::tempdir().unwrap();
        for name in [".git", "site"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        assert!(is_in_checkout(dir.path()).unwrap());
        assert!(is_in_checkout(&dir.path().join("site")).unwrap());
    }
}
