//! A user with an SSH key who pushes apps.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context as _, Result, ensure};
use tokio::{process::Command, time::Instant};

use super::{Options, say, seconds};
use crate::testbed::Testbed;

/// Makes an app of the sample of that name.
pub(super) async fn create(bed: &Testbed, options: &Options, app: &str, key: &Path) -> Result<()> {
    let work = repository(bed, app);
    copy_tree(&options.apps.join(app), &work)?;
    git(&work, &["init", "-q", "-b", "main"], key).await?;
    git(&work, &["add", "-A"], key).await?;
    let author = ["-c", "user.name=Demo", "-c", "user.email=demo@example.com"];
    let commit = [&author[..], &["commit", "-qm", "The sample app"]].concat();
    git(&work, &commit, key).await?;
    let mut create = Command::from(bed.command("flynn"));
    create.args(["create", app]).current_dir(&work);
    let status = create.kill_on_drop(true).status().await?;
    ensure!(status.success(), "flynn create {app} ended with {status}");
    Ok(())
}

/// Pushes an app; how many seconds that took.
pub(super) async fn push(bed: &Testbed, app: &str, key: &Path) -> Result<f64> {
    say(&format!("git push flynn main   ({app})"));
    let started = Instant::now();
    let push = ["push", "flynn", "main"];
    git(&repository(bed, app), &push, key).await?;
    Ok(seconds(started))
}

fn repository(bed: &Testbed, app: &str) -> PathBuf {
    bed.dir().join("push").join(app)
}

/// Runs git with our SSH key. Its output is ours.
async fn git(dir: &Path, args: &[&str], key: &Path) -> Result<()> {
    let status = Command::new("git")
        .args(args)
        .current_dir(dir)
        .env("GIT_SSH_COMMAND", ssh_command(key))
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .status()
        .await
        .context("git cannot be started")?;
    ensure!(
        status.success(),
        "git {} ended with {status}",
        args.join(" ")
    );
    Ok(())
}

/// The host keys of a cluster made a moment ago are known to nobody yet.
fn ssh_command(key: &Path) -> String {
    format!(
        "ssh -i '{}' -o IdentitiesOnly=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR",
        key.display()
    )
}

pub(super) async fn make_ssh_key(bed: &Testbed) -> Result<PathBuf> {
    let key = bed.dir().join("id_ed25519");
    let status = Command::new("ssh-keygen")
        .args(["-q", "-t", "ed25519", "-N", "", "-C", "demo", "-f"])
        .arg(&key)
        .status()
        .await
        .context("ssh-keygen cannot be started: install openssh-client")?;
    ensure!(status.success(), "ssh-keygen ended with {status}");
    Ok(key)
}

fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from).with_context(|| format!("{} cannot be read", from.display()))? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
