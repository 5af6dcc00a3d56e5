//! Volumes as tar archives. The program `tar` packs and unpacks them: it handles sparse files, hard links, owners, attributes, and files
//! that change meanwhile.

use std::{io, path::Path, process::Stdio};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use tokio::process::{Child, Command};
use tokio_util::io::{ReaderStream, StreamReader};

/// The archive of a directory. An `Err` item is the last, and means that the archive is incomplete.
pub(crate) fn pack(dir: &Path) -> io::Result<impl Stream<Item = io::Result<Bytes>> + use<>> {
    let mut tar = tar("--create", dir);
    tar.args(["--sparse", "--one-file-system", "--warning=no-file-changed"]);
    let mut tar = tar.arg(".").stdout(Stdio::piped()).spawn()?;
    let stdout = tar.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
    // 1: a file has changed while it was read.
    let ended = async move { ended("tar", tar, &[0, 1]).await.err().map(Err) };
    let ended = stream::once(ended).filter_map(std::future::ready);
    Ok(ReaderStream::with_capacity(stdout, BLOCK).chain(ended))
}

/// Unpacks an archive into a directory, without devices and without the set-user and set-group bits of files. When this returns,
/// all of it is on the disk.
pub(crate) async fn unpack(
    archive: impl Stream<Item = io::Result<Bytes>> + Send,
    dir: &Path,
) -> io::Result<()> {
    let mut tar = tar("--extract", dir);
    tar.args(["--same-permissions", "--delay-directory-restore"]);
    let mut tar = tar.stdin(Stdio::piped()).spawn()?;
    let mut stdin = tar.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let mut archive = std::pin::pin!(StreamReader::new(archive));
    match tokio::io::copy(&mut archive, &mut stdin).await {
        // It has ended, and its status says why.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
        copied => drop(copied?),
    }
    drop(stdin);
    ended("tar", tar, &[0]).await?;
    // Jobs cannot create devices, so a device in the archive is an attempt to reach the host's disk.
    let mut find = Command::new("find");
    // Relative paths, so that none is too long for `chmod`.
    find.current_dir(dir).arg(".");
    find.args(["(", "-type", "b", "-o", "-type", "c", ")", "-delete"]);
    // A set-user or set-group program would give its owner's rights, even root's, to a user of the host.
    find.args(["-o", "-type", "f", "-perm", "/6000"]);
    find.args(["-exec", "chmod", "ug-s", "{}", "+"]);
    ended("find", find.kill_on_drop(true).spawn()?, &[0]).await?;
    let dir = std::fs::File::open(dir)?;
    let synced = tokio::task::spawn_blocking(move || rustix::fs::syncfs(dir));
    Ok(synced.await.map_err(io::Error::other)??)
}

fn tar(what: &str, dir: &Path) -> Command {
    let mut command = Command::new("tar");
    command
        .args([what, "--file=-", "--numeric-owner", "--acls", "--xattrs"])
        .arg("--directory")
        .arg(dir)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .kill_on_drop(true);
    command
}

async fn ended(program: &str, mut child: Child, fine: &[i32]) -> io::Result<()> {
    let status = child.wait().await?;
    if status.code().is_some_and(|code| fine.contains(&code)) {
        return Ok(());
    }
    let why = format!("{program} ended with {status}: the log of the host's daemon says why");
    Err(io::Error::other(why))
}

const BLOCK: usize = 256 * 1024;

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, File, Permissions},
        os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink},
    };

    use super::*;

    #[tokio::test]
    async fn an_archive_keeps_owners_modes_links_and_holes() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        fs::create_dir_all(from.join("closed")).unwrap();
        fs::create_dir(&to).unwrap();
        fs::write(from.join("closed/file"), "kept").unwrap();
        fs::hard_link(from.join("closed/file"), from.join("same")).unwrap();
        symlink("/nowhere", from.join("link")).unwrap();
        let sparse = File::create(from.join("sparse")).unwrap();
        sparse.set_len(1 << 40).unwrap();
        let is_root = rustix::process::geteuid().is_root();
        if is_root {
            chown(from.join("same"), Some(1234), Some(5678)).unwrap();
            chown(&from, Some(1234), Some(5678)).unwrap();
            let disk = from.join("closed/disk");
            let made = std::process::Command::new("mknod")
                .arg(disk)
                .args(["b", "7", "0"])
                .status();
            assert!(made.unwrap().success());
        }
        fs::set_permissions(from.join("closed"), Permissions::from_mode(0o500)).unwrap();

        unpack(pack(&from).unwrap(), &to).await.unwrap();
        let seen = |name: &str| fs::symlink_metadata(to.join(name)).unwrap();
        assert_eq!(fs::read(to.join("closed/file")).unwrap(), b"kept");
        assert_eq!(seen("closed/file").ino(), seen("same").ino());
        assert_eq!(seen("closed").mode() & 0o777, 0o500);
        assert_eq!(
            fs::read_link(to.join("link")).unwrap(),
            Path::new("/nowhere")
        );
        assert_eq!(
            (seen("sparse").len(), seen("sparse").blocks()),
            (1 << 40, 0)
        );
        if is_root {
            assert_eq!((seen("same").uid(), seen("").gid()), (1234, 5678));
            assert!(!to.join("closed/disk").exists(), "a device");
        }
    }

    #[tokio::test]
    async fn files_lose_their_set_user_and_set_group_bits() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir(from.path().join("shared")).unwrap();
        fs::write(from.path().join("shell"), "").unwrap();
        for (name, mode) in [("shared", 0o2775), ("shell", 0o6755)] {
            fs::set_permissions(from.path().join(name), Permissions::from_mode(mode)).unwrap();
        }
        unpack(pack(from.path()).unwrap(), to.path()).await.unwrap();
        let mode = |name: &str| fs::metadata(to.path().join(name)).unwrap().mode() & 0o7777;
        assert_eq!((mode("shared"), mode("shell")), (0o2775, 0o755));
    }

    #[tokio::test]
    async fn an_archive_that_breaks_off_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), vec![1; 1 << 20]).unwrap();
        let whole: Vec<_> = pack(dir.path()).unwrap().collect().await;
        let part = stream::iter(whole.into_iter().take(2));
        let to = tempfile::tempdir().unwrap();
        unpack(part, to.path()).await.unwrap_err();
        let missing = pack(&dir.path().join("missing")).unwrap();
        assert!(missing.collect::<Vec<_>>().await.last().unwrap().is_err());
    }
}
