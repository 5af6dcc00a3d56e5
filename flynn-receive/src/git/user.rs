//! The users that git and curl run as.
//!
//! git reads what strangers send, and its variables and configuration can run any command. So a receiver that is root gives each
//! repository a user of its own, who can read neither the receiver's keys nor another app's code.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown},
    path::Path,
};

use rustix::process::{Resource, Rlimit, geteuid, getrlimit, setrlimit};
use tokio::process::Command;
use uuid::Uuid;

/// Makes the directory `dir` private, and returns the user who owns it. One that has no such user, as after a copy by hand, is emptied and
/// given to a new one.
///
/// `None` if the receiver is not root: git then runs as the receiver's user.
pub(super) fn own(dir: &Path) -> io::Result<Option<u32>> {
    make_dir(dir, PRIVATE)?;
    if !geteuid().is_root() {
        return Ok(None);
    }
    if fs::metadata(dir)?.uid() < FIRST_USER {
        if fs::read_dir(dir)?.next().is_some() {
            tracing::warn!(dir = %dir.display(), "a repository without a user of its own is emptied; the next push sends all commits");
        }
        fs::remove_dir_all(dir)?;
        make_dir(dir, PRIVATE)?;
        let user = random_user();
        chown(dir, Some(user), Some(user)).map_err(|error| {
            io::Error::other(format!(
                "{error}; where the uid {user} cannot be used, do not run the receiver as root"
            ))
        })?;
    }
    Ok(Some(fs::metadata(dir)?.uid()))
}

/// Makes private, empty `files` for a new user, and returns that user: `None` if the receiver is not root.
///
/// Their directory stays the receiver's, so the user cannot put a link in a file's place.
pub(crate) fn own_files(files: &[&Path]) -> io::Result<Option<u32>> {
    let user = geteuid().is_root().then(random_user);
    for file in files {
        fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(file)?;
        chown(file, user, user)?;
    }
    Ok(user)
}

fn random_user() -> u32 {
    // The first bits of such a UUID are random. About one in 270 million pairs of calls gets the same user.
    FIRST_USER + (Uuid::new_v4().as_fields().0 >> 4)
}

/// Bounds the memory and the processor time of each of git's processes, and their number if git has a user of its own. A small pack
/// can unfold to any size.
pub(super) fn limit(command: &mut Command, has_user: bool) {
    let lower = |resource, most: u64| {
        let most = Some(getrlimit(resource).current.map_or(most, |it| it.min(most)));
        let (current, maximum) = (most, most);
        setrlimit(resource, Rlimit { current, maximum })
    };
    let in_child = move || {
        if has_user {
            lower(Resource::Nproc, MAX_PROCESSES)?;
        }
        lower(Resource::Cpu, MAX_CPU_SECONDS)?;
        Ok(lower(Resource::Data, MAX_MEMORY_BYTES)?)
    };
    #[expect(unsafe_code, reason = "the limits must hold before git reads a byte")]
    // SAFETY: the closure only makes system calls; nothing is allocated or locked.
    unsafe {
        command.pre_exec(in_child);
    }
}

/// Makes `dir` if it is absent, and sets its mode whatever the umask is.
pub(crate) fn make_dir(dir: &Path, mode: u32) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(mode))
}

/// The mode of a directory that only its owner may enter.
pub(crate) const PRIVATE: u32 = 0o700;
/// The mode of a directory that others may pass through, but not list.
pub(super) const PASSABLE: u32 = 0o711;
/// Above the uids that a host gives to jobs.
const FIRST_USER: u32 = 0x3000_0000;
/// Twice the largest push.
const MAX_MEMORY_BYTES: u64 = 2 << 30;
const MAX_CPU_SECONDS: u64 = 600;
/// Threads count, too.
const MAX_PROCESSES: u64 = 512;
