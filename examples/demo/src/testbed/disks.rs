//! A disk of its own for each host, which can be filled without harm to this machine: a sparse file beside the data directory.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path, process::Command};

use anyhow::{Context as _, Result};

use super::lan::checked;

const SIZE: u64 = 4 << 30;

/// Mounts the disk of a data directory, and makes it first if there is none.
///
/// # Errors
///
/// When this is not root, or the machine has no loop devices.
pub fn mount(data_dir: &Path) -> Result<()> {
    let image = data_dir.with_extension("img");
    fs::create_dir_all(data_dir)?;
    if !image.exists() {
        fs::File::create(&image)?.set_len(SIZE)?;
        checked(
            Command::new("mkfs.ext4")
                .args(["-q", "-m", "0"])
                .arg(&image),
        )?;
    }
    if !is_mounted(data_dir) {
        let mut mount = Command::new("mount");
        checked(mount.args(["-o", "loop"]).arg(&image).arg(data_dir))
            .context("the disk of a host cannot be mounted: this needs root and loop devices")?;
    }
    Ok(())
}

/// Unmounts the disk of a data directory, if it has one.
///
/// # Errors
///
/// When `umount` fails.
pub fn unmount(data_dir: &Path) -> Result<()> {
    if data_dir.with_extension("img").exists() && is_mounted(data_dir) {
        checked(Command::new("umount").arg("--lazy").arg(data_dir))?;
    }
    Ok(())
}

fn is_mounted(dir: &Path) -> bool {
    let device = |dir: &Path| fs::metadata(dir).map(|it| it.dev()).ok();
    dir.exists() && device(dir) != dir.parent().and_then(device)
}
