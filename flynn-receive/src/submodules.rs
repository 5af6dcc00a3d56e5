//! Submodules. A push holds only the ids of their commits. The build fetches their content, with no more access than any build has.

use std::{collections::BTreeMap, fs, io, io::Write as _, path::Path};

use tokio::process::Command;

use crate::{Error, Result, process::Launcher};

/// Writes the submodules' commits from `listing`, the output of `git ls-tree -r -z`, to a file in `dir` for the build.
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
/// [`Error::Refused`] when one cannot be fetched; see [`Launcher::run`].
pub(crate) async fn fetch(
    dir: &Path,
    env: &BTreeMap<String, String>,
    launcher: Launcher<'_>,
) -> Result<()> {
    if !dir.join(COMMITS).exists() {
        return Ok(());
    }
    launcher.console.line("-----> Fetching submodules").await;
    let mut git = Command::new("sh");
    git.args(["-euc", FETCH, COMMITS])
        .current_dir(dir)
        .env_clear()
        .envs(env)
        .env("GIT_TERMINAL_PROMPT", "0")
        // Other protocols run programs, or read this host's files.
        .env("GIT_ALLOW_PROTOCOL", "http:https");
    let status = launcher.run("git submodule", git).await?;
    match status.success() {
        true => Ok(()),
        false => Err(Error::refused(
            "a submodule could not be fetched: its last lines above say why. Builds have no SSH key: .gitmodules must name it with https://",
        )),
    }
}

/// The file with the commits and paths of submodules.
pub(crate) const COMMITS: &str = ".gitmodules.commits";

/// Makes the source a temporary repository, and fetches its submodules.
const FETCH: &str = r#"
git init --quiet
while read -r commit path; do git update-index --add --cacheinfo "160000,$commit,$path"; done <"$0"
git submodule --quiet update --init --recursive --depth=1
find . -name .git -prune -exec rm -rf {} +
rm "$0"
"#;
