//! One repository: it offers refs, takes a push, and checks a commit out.

use std::{
    io::{self, BufRead as _, BufReader, Read as _},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use flynn_host::host::check_room;
use tempfile::TempDir;
use tokio::{
    process::{ChildStderr, Command},
    runtime::Handle,
};

use super::{
    HOOK_DIR_VARIABLE, Hook, NO_ROOM, Repositories, cause, complaints, file_names, output, update,
    user,
};
use crate::{
    Error, Result,
    push::Transport,
    slug::{Limits, blocking, unpack},
    submodules,
};

/// The repository of one app.
#[derive(Debug, Clone)]
pub(crate) struct Repository {
    pub(super) owner: Repositories,
    pub(super) path: PathBuf,
    /// The user that git runs as, if not the receiver's.
    pub(super) user: Option<u32>,
}

impl Repository {
    /// Offers as branches only what is `deployed`, so that a push of anything else is not "up to date".
    ///
    /// After a roll-back, or a push through another receiver, a branch here may name a commit that is no longer deployed. The
    /// commit is kept under another ref, so that the client need not send it again.
    pub(crate) async fn offer(&self, deployed: Option<&str>) -> Result<()> {
        let mut list = self.git(["for-each-ref", "--format=%(objectname) %(refname)"]);
        list.arg("refs/heads").args(update::MISTAKEN_TAGS);
        for line in output(list).await?.lines() {
            let Some((commit, name)) = line.split_once(' ') else {
                continue;
            };
            // Git would take such a tag for the branch.
            if update::MISTAKEN_TAGS.contains(&name) {
                output(self.git(["update-ref", "-d", name])).await?;
            }
            if deployed == Some(commit) || !name.starts_with("refs/heads/") {
                continue;
            }
            let kept = name.replacen("refs/heads/", "refs/pushed/", 1);
            for args in [["update-ref", &kept, commit], ["update-ref", "-d", name]] {
                output(self.git(args)).await?;
            }
        }
        Ok(())
    }

    /// Can git read all refs, are they not too many, has no killed git left a lock, and is the history whole? A client does not send the ancestors of the
    /// commits that we offer, and a push from a shallow clone has not brought them.
    pub(super) async fn is_sound(&self) -> bool {
        let has_lock = |dir| file_names(&self.path.join(dir)).any(|name| name.ends_with(".lock"));
        let refs = self.git(["rev-list", "--no-walk", "--all"]);
        self.path.join("HEAD").is_file()
            && !self.path.join("shallow").exists()
            && !["", "refs/heads", "refs/pushed"].into_iter().any(has_lock)
            && output(refs).await.is_ok()
            // Each push may add tags, and all of them are offered to the next.
            && self.refs().await.is_ok()
    }

    /// Removes what killed pushes have received. No push may be under way.
    pub(crate) async fn clear_quarantine(&self) {
        let objects = self.path.join("objects");
        for name in file_names(&objects).filter(|name| name.contains("incoming-")) {
            // What stays goes after the next push.
            let _ = tokio::fs::remove_dir_all(objects.join(name)).await;
        }
    }

    /// Resolves when the disk has no more than its reserve.
    pub(crate) async fn until_full(&self) -> Error {
        loop {
            if let Err(error) = self.check_room() {
                return error;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Refuses to take the disk's reserve.
    pub(crate) fn check_room(&self) -> Result<()> {
        check_room(&self.path, 0).map_err(|_| Error::refused(NO_ROOM))
    }

    /// The advertisement of refs that precedes a push over HTTP.
    pub(crate) async fn refs(&self) -> Result<Vec<u8>> {
        let mut command = self.receive_pack(Path::new(""), Transport::Http);
        command.arg("--http-backend-info-refs");
        output(command).await.map(String::into_bytes)
    }

    /// The hook of one push, and its directory, which must outlive git.
    pub(crate) fn hook(&self) -> Result<(Hook, TempDir)> {
        let dir = self.owner.temporary("push")?;
        Ok((Hook::new(dir.path(), self.user)?, dir))
    }

    /// The program that takes a push. Its hook finds `hook_dir`.
    pub(crate) fn receive_pack(&self, hook_dir: &Path, transport: Transport) -> Command {
        let mut command = self.command("git");
        let hooks = self.owner.git_dir.join("hooks");
        for (name, value) in [
            ("core.hooksPath", hooks.display().to_string()),
            ("receive.maxInputSize", self.owner.push_limit.to_string()),
            // Keep the pack as it came. Unpacking it would compress each object again.
            ("receive.unpackLimit", "1".to_owned()),
            ("receive.shallowUpdate", "true".to_owned()),
            ("receive.advertisePushOptions", "false".to_owned()),
            ("gc.autoDetach", "false".to_owned()),
            // By default, `gc` takes a thread for each core, and each thread its own memory.
            ("pack.threads", "1".to_owned()),
        ] {
            command.arg("-c").arg(format!("{name}={value}"));
        }
        command
            .arg("receive-pack")
            .args((transport == Transport::Http).then_some("--stateless-rpc"))
            .arg(&self.path)
            .env(HOOK_DIR_VARIABLE, hook_dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Refuses an `object` that is no commit. Git itself would refuse it only after the deployment.
    pub(crate) async fn check_commit(
        &self,
        object: &str,
        quarantine: &[(String, String)],
    ) -> Result<()> {
        let mut git = self.git(["cat-file", "-t", object]);
        git.envs(quarantine.iter().cloned());
        match output(git).await?.trim() {
            "commit" => Ok(()),
            kind => Err(Error::refused(format!(
                "a {kind} was pushed in place of a commit: {}",
                update::TO_DEPLOY_A_TAG
            ))),
        }
    }

    /// Is `ancestor` known to be in the history of `commit`? `quarantine` says where git has put what was just pushed.
    pub(crate) async fn is_ancestor(
        &self,
        ancestor: &str,
        commit: &str,
        quarantine: &[(String, String)],
    ) -> bool {
        let mut git = self.git(["merge-base", "--is-ancestor", "--", ancestor, commit]);
        git.envs(quarantine.iter().cloned());
        output(git).await.is_ok()
    }

    /// Refuses an update whose branch has changed since the client looked. Git would refuse it only after the deployment.
    pub(crate) async fn check_current(&self, update: &update::Update) -> Result<()> {
        let named = self.git(["for-each-ref", "--format=%(objectname)", &update.name]);
        let is_current = match output(named).await?.trim() {
            "" => update.old.bytes().all(|digit| digit == b'0'),
            commit => commit == update.old,
        };
        if is_current {
            return Ok(());
        }
        Err(Error::refused(
            "something else was deployed since this push began: check `flynn release`, and push again",
        ))
    }

    /// Writes the files of `commit` into the directory `to`. `quarantine` says where git has put what was just pushed.
    pub(crate) async fn checkout(
        &self,
        commit: &str,
        quarantine: &[(String, String)],
        to: &Path,
        limits: Limits,
    ) -> Result<()> {
        let git = |args: &[&str], stderr: Stdio| {
            let mut git = self.git([]).into_std();
            git.args(args)
                .arg(commit)
                .envs(quarantine.iter().cloned())
                .stdout(Stdio::piped())
                .stderr(stderr);
            git
        };
        let names = git(&["ls-tree", "-r", "-t", "-z", "--name-only"], Stdio::null());
        let mut links = git(&["ls-tree", "-r", "-z"], Stdio::null());
        let mut git = git(&["archive", "--format=tar"], Stdio::piped());
        let to = to.to_owned();
        blocking(move || {
            count_files(names, limits)?;
            let mut git = git
                .spawn()
                .map_err(|e| Error::upstream("git could not be run", e))?;
            let mut stdout = git.stdout.take().expect("standard output was asked for");
            // Read meanwhile: git waits when the pipe is full, and warns of each bad line of a `.gitattributes`.
            let stderr = git.stderr.take().expect("standard error was asked for");
            let stderr = ChildStderr::from_std(stderr)
                .map_err(|e| Error::upstream("git could not be run", e))?;
            let complaint = tokio::spawn(complaints(stderr));
            let unpacked = unpack(&mut stdout, &to, limits);
            if unpacked.is_err() {
                let _ = git.kill();
            }
            // An archive ends with more zeros than `unpack` reads: git would die of SIGPIPE while it writes them.
            let _ = io::copy(&mut stdout, &mut io::sink());
            let status = git
                .wait()
                .map_err(|e| Error::upstream("git could not be waited for", e))?;
            unpacked?;
            if !status.success() {
                let complaint = Handle::current().block_on(complaint).unwrap_or_default();
                let why = cause(&complaint);
                return Err(Error::refused(format!(
                    "git could not read the commit that was pushed: {why}"
                )));
            }
            // A pushed link is not followed: the output would tell whether its target exists here.
            if to.join(".gitmodules").symlink_metadata().is_ok() {
                let listed = links
                    .output()
                    .and_then(|it| submodules::note(&it.stdout, &to));
                listed.map_err(Error::storage("note the submodules"))?;
            }
            Ok(())
        })
        .await
    }

    pub(super) fn git<const N: usize>(&self, args: [&str; N]) -> Command {
        let mut command = self.command("git");
        command.args(args).env("GIT_DIR", &self.path);
        command
    }

    pub(super) fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .env_clear()
            .envs(self.owner.env())
            .current_dir("/")
            .stdin(Stdio::null())
            .kill_on_drop(true);
        if let Some(user) = self.user {
            command.uid(user).gid(user);
        }
        user::limit(&mut command, self.user.is_some());
        command
    }
}

/// Refuses a tree with too many files or too long paths before any is written: a few of git's objects can name each other without end, and
/// `git archive` reads them all before its first byte.
fn count_files(mut listing: std::process::Command, limits: Limits) -> Result<()> {
    let failed = |e| Error::upstream("git could not be run", e);
    let mut git = listing.spawn().map_err(failed)?;
    let names = git.stdout.take().expect("standard output was asked for");
    let mut names = BufReader::new(names.take(MAX_LISTING_BYTES));
    let mut count = 0;
    while count <= limits.entries && matches!(names.skip_until(0), Ok(1..)) {
        count += 1;
    }
    let _ = git.kill();
    let _ = git.wait();
    if count > limits.entries {
        return Err(Error::TooLarge {
            what: "the number of files".to_owned(),
            limit: limits.entries,
        });
    }
    if names.get_ref().limit() == 0 {
        let why = "the paths of the files are too long together: keep what is large out of the repository";
        return Err(Error::refused(why));
    }
    Ok(())
}

/// The most bytes of all paths of a commit.
const MAX_LISTING_BYTES: u64 = 64 << 20;
