//! Submodules of what is pushed. A push holds no more of them than the names of their commits: the build fetches the
//! rest, and can reach no more than builds may.

use std::{collections::BTreeMap, fs, io, io::Write as _, path::Path};

use tokio::{process::Command, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{Console, Error, ProcessGroup, Result, process};

/// Leaves the commits of the submodules for the build, as `git ls-tree -r -z` lists them, in the source that was
/// unpacked into `dir`.
pub(crate) fn note(listing: &[u8], dir: &Path) -> io::Result<()> {
    let entries = listing.split(|byte| *byte == 0);
    let links = entries.filter_map(|entry| entry.strip_prefix(b"160000 commit "));
    let path = dir.join(COMMITS);
    // The source is a stranger's, and this name in it may be a link to anywhere.
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = fs::File::create_new(path)?;
    for link in links {
        file.write_all(link)?;
        file.write_all(b"\n")?;
    }
    Ok(())
}

/// Fetches the submodules that were noted in the source in `dir`.
///
/// # Errors
///
/// [`Error::Refused`] when one cannot be fetched; see [`process::run`].
pub(crate) async fn fetch(
    dir: &Path,
    env: &BTreeMap<String, String>,
    group: ProcessGroup,
    console: &Console,
    deadline: Instant,
    cancel: &CancellationToken,
) -> Result<()> {
    if !dir.join(COMMITS).exists() {
        return Ok(());
    }
    console.line("-----> Fetching submodules").await;
    let mut git = Command::new("sh");
    git.args(["-euc", FETCH, COMMITS])
        .current_dir(dir)
        .env_clear()
        .envs(env)
        .env("GIT_TERMINAL_PROMPT", "0")
        // Others run programs, or read what is on this host.
        .env("GIT_ALLOW_PROTOCOL", "http:https");
    let status = process::run("git submodule", git, group, console, deadline, cancel).await?;
    match status.success() {
        true => Ok(()),
        false => Err(Error::refused(
            "a submodule could not be fetched: its last lines above say why. Builds have no SSH key: .gitmodules must name it with https://",
        )),
    }
}

/// The file with the commits and paths of submodules.
pub(crate) const COMMITS: &str = ".gitmodules.commits";

/// The source becomes a repository for that time.
const FETCH: &str = r#"
git init --quiet
while read -r commit path; do git update-index --add --cacheinfo "160000,$commit,$path"; done <"$0"
git submodule --quiet update --init --recursive --depth=1
find . -name .git -prune -exec rm -rf {} +
rm "$0"
"#;
