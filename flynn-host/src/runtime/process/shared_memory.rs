//! Removes the IPC objects that jobs without containers leave behind. A container's go with its namespace.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::PathBuf,
    process::{Command, Stdio},
};

use super::identity::processes;
use crate::tree;

/// Removes the shared memory, semaphores and message queues of a user of whom no process is left.
pub(super) fn clear(user: u32) -> io::Result<()> {
    // Listed before the check for processes, so that the objects of a job that starts meanwhile are not removed.
    let files = ["/dev/shm", "/dev/mqueue"]
        .into_iter()
        .flat_map(fs::read_dir);
    let files = files.flatten().flatten();
    let files = files.filter(|file| file.metadata().is_ok_and(|it| it.uid() == user));
    let files: Vec<PathBuf> = files.map(|file| file.path()).collect();
    let mut remove = Command::new("ipcrm");
    for (kind, flag) in [("shm", "-m"), ("sem", "-s"), ("msg", "-q")] {
        let table = fs::read_to_string(format!("/proc/sysvipc/{kind}")).unwrap_or_default();
        let mut lines = table
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>());
        let names = lines.next().unwrap_or_default();
        let column = names.iter().position(|name| *name == "uid").unwrap_or(0);
        let own = lines.filter(|line| line.get(column).is_some_and(|uid| uid.parse() == Ok(user)));
        remove.args(own.flat_map(|line| [flag.to_owned(), line[1].to_owned()]));
    }
    let has_more = remove.get_args().len() > 0;
    let is_users = |pid: u32| fs::metadata(format!("/proc/{pid}")).is_ok_and(|it| it.uid() == user);
    if (files.is_empty() && !has_more) || processes().any(|(pid, _)| is_users(pid)) {
        return Ok(());
    }
    for file in files {
        fs::remove_file(&file).or_else(|_| tree::remove(&file))?;
    }
    if has_more {
        remove
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()?;
    }
    Ok(())
}
