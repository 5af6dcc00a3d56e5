//! What a container sees of the host's files, so that the shim can find a missing command or a misleading link from outside.
//!
//! The shim is root: it must follow links as the job would, and tell nothing of files that the job cannot see.

use std::{
    ffi::{OsStr, OsString},
    fs::{File, Metadata},
    io,
    os::unix::{ffi::OsStringExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2, readlinkat};
use serde::{Deserialize, Serialize};

use crate::runtime::{ContainerSpec, Mount, Process};

/// The files of a container.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(in crate::runtime) struct View {
    /// Where they are on the host; first its root.
    pub(super) mounts: Vec<Mount>,
    /// Where its commands run.
    pub(super) dir: PathBuf,
    pub(super) is_trusted: bool,
}

impl View {
    /// Checks that the command exists and is executable. The runtime only starts our init, which would report a missing command in the
    /// job's log alone.
    pub(in crate::runtime) fn look_for(&self, process: &Process) -> Result<(), &'static str> {
        let command = process.command();
        let path = process.env.get("PATH").map_or("", String::as_str);
        let places: Vec<&str> = match command.contains('/') {
            true => vec![""],
            false => path.split(':').collect(),
        };
        let places = places.iter().map(|it| self.dir.join(it).join(command));
        let found = places.filter_map(|place| self.see(&place).ok().filter(Metadata::is_file));
        let modes: Vec<u32> = found.map(|file| file.mode()).collect();
        match modes.iter().any(|mode| mode & 0o111 != 0) {
            true => Ok(()),
            false if modes.is_empty() => Err("no such file or directory"),
            false => Err("permission denied"),
        }
    }

    /// Checks that no volume is among the host's files, and that no link leads one elsewhere. The runtime has more rights than the
    /// job: runsc makes a mount point also in the host's `/usr`, and runc follows the links of a volume that covers the root.
    ///
    /// Call it before the job runs. Until then only volumes can change, so no mount may be inside one.
    pub(in crate::runtime) fn check_mounts(&self, spec: &ContainerSpec) -> Result<(), String> {
        let mut files = self.clone();
        files.mounts.retain(|it| !spec.mounts.contains(it));
        let own: &[&str] = match spec.image {
            Some(_) => &["/"],
            None => &[ContainerSpec::APP, ContainerSpec::TMP],
        };
        let is_own = |place: &Path| {
            let parent = place.parent();
            parent.is_some_and(|parent| own.iter().any(|dir| parent.starts_with(dir)))
        };
        let mut taken = ["/dev", "/proc", "/sys"].map(PathBuf::from).to_vec();
        let shared = files.mounts.iter().map(|mount| mount.target.clone());
        taken.extend(
            shared.filter(|it| it != Path::new("/") && it != Path::new(ContainerSpec::APP)),
        );
        let tmp = Path::new(ContainerSpec::TMP);
        let mut targets: Vec<&Path> = spec.mounts.iter().map(|mount| &*mount.target).collect();
        // The first mount there is empty, so it has no links. A later one is a volume.
        if let Some(first) = targets.iter().position(|it| *it == tmp) {
            targets.remove(first);
        }
        // Both orders, because Docker sorts the mounts: each volume may be there before any other.
        for _ in 0..2 {
            let mut taken = taken.clone();
            for &target in &targets {
                let place = files.follow(target, &taken);
                // Docker mounts the host's files after a volume that is around them.
                let place = place.filter(|place| !taken.iter().any(|it| it.starts_with(place)));
                let Some(place) =
                    place.filter(|place| place == target || place == tmp || is_own(place))
                else {
                    return Err(format!(
                        "{} is inside or around another volume or files of the host, or a link leads it out of the job's own files: give the volume another path",
                        target.display()
                    ));
                };
                let found = files.open(&place).and_then(|file| file.metadata());
                // An empty mount hides what an image has in `/tmp`.
                if found.is_ok_and(|it| it.is_file()) && !place.starts_with(tmp) {
                    return Err(format!(
                        "{} is a file, but a volume is a directory: give the volume another path",
                        target.display()
                    ));
                }
                taken.push(place);
            }
            targets.reverse();
        }
        Ok(())
    }

    /// Where a path leads, as far as it exists. `None` if it passes through a place that is `taken`, or if that is not certain.
    fn follow(&self, path: &Path, taken: &[PathBuf]) -> Option<PathBuf> {
        let mut left = parts(path);
        let mut at = PathBuf::from("/");
        for _ in 0..MAX_PARTS {
            let Some(part) = left.pop() else {
                return Some(at);
            };
            if part == ".." {
                at.pop();
                continue;
            }
            // An empty mount may hide this part from the runtime, and a `..` would then lead it to another place than us.
            if left.iter().any(|part| part == "..") && part != "." {
                return None;
            }
            at.push(part);
            if taken.contains(&at) {
                return None;
            }
            let file = match self.open(&at) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
                opened => opened.ok()?,
            };
            if file.metadata().ok()?.is_symlink() {
                left.extend(link_parts(&file).ok()?);
                at.pop();
            }
        }
        None
    }

    /// What the job sees at a path. Links lead from one mount to another, so each part is looked at by itself.
    fn see(&self, path: &Path) -> io::Result<Metadata> {
        let mut left = parts(path);
        let mut at = PathBuf::from("/");
        for _ in 0..MAX_PARTS {
            let Some(part) = left.pop() else {
                return self.open(&at)?.metadata();
            };
            if part == ".." {
                at.pop();
                continue;
            }
            // The first part of an absolute path is `/`.
            at.push(part);
            let file = match self.open(&at) {
                // The runtime will create the directories that lead to a mount.
                Err(_) if self.mounts.iter().any(|it| it.target.starts_with(&at)) => continue,
                opened => opened?,
            };
            let found = file.metadata()?;
            if found.is_symlink() {
                left.extend(link_parts(&file)?);
                at.pop();
            } else if found.is_dir()
                && found.uid() == 0
                && found.mode() & 1 == 0
                && !self.is_trusted
            {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
        }
        Err(io::ErrorKind::NotFound.into())
    }

    /// Opens a path that contains no links. Fails if the job has just put one there.
    fn open(&self, path: &Path) -> io::Result<File> {
        let mounts = self.mounts.iter();
        let holding =
            mounts.filter_map(|it| Some((&it.source, path.strip_prefix(&it.target).ok()?)));
        let inner = holding.min_by_key(|(_, rest)| rest.iter().count());
        let (source, rest) = inner.ok_or(io::ErrorKind::NotFound)?;
        let source = File::open(source)?;
        if rest.as_os_str().is_empty() {
            return Ok(source);
        }
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        Ok(openat2(source, rest, flags, Mode::empty(), resolve)?.into())
    }
}

/// The parts of a path, the last one first.
fn parts(path: &Path) -> Vec<OsString> {
    path.iter().rev().map(OsStr::to_owned).collect()
}

/// The [`parts`] of a link's target.
fn link_parts(link: &File) -> io::Result<Vec<OsString>> {
    let target = readlinkat(link, "", Vec::new())?.into_bytes();
    Ok(parts(Path::new(&OsString::from_vec(target))))
}

/// More components than any real path has; ends loops of links.
const MAX_PARTS: usize = 256;

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;
    use crate::runtime::oci::stack::{Stack, make_stack};

    #[test]
    fn a_mount_may_follow_links_only_within_the_jobs_own_files() {
        let dir = tempfile::tempdir().unwrap();
        let [root, app] = ["root", "app"].map(|name| dir.path().join(name));
        fs::create_dir(&root).unwrap();
        fs::create_dir_all(app.join("public")).unwrap();
        symlink("/tmp", root.join("cache")).unwrap();
        for (link, target) in [
            ("public/files", "./../storage/files"),
            ("usr", "/usr/lib"),
            ("app", "/app"),
            ("kernel", "/proc/self/root/app/data"),
            ("outer", "/data/link"),
            ("back", "/volumes/hidden/../../app/data"),
            ("loop", "loop"),
        ] {
            symlink(target, app.join(link)).unwrap();
        }
        let mount = |source: &Path, target: &str| Mount {
            source: source.to_owned(),
            target: target.into(),
        };
        let is_allowed = |path: &str| {
            let own = ["/tmp", "/data", path].map(|target| mount(dir.path(), target));
            let spec = ContainerSpec {
                mounts: own.to_vec(),
                ..ContainerSpec::default()
            };
            let view = View {
                mounts: [&[mount(&root, "/"), mount(&app, "/app")][..], &own].concat(),
                ..View::default()
            };
            view.check_mounts(&spec).is_ok()
        };
        for path in ["/srv/a", "/app/new/a", "/app/public/files", "/cache/a"] {
            assert!(is_allowed(path), "{path}");
        }
        for link in ["usr", "usr/new", "app", "kernel", "outer", "back", "loop"] {
            assert!(!is_allowed(&format!("/app/{link}")), "{link}");
        }
        assert!(!is_allowed("/data/inner"));
    }

    /// Docker mounts the outer one first, whatever their order is.
    #[test]
    fn a_volume_may_not_hold_an_earlier_one() {
        let root = tempfile::tempdir().unwrap();
        let mount = |target: &str| Mount {
            source: root.path().to_owned(),
            target: target.into(),
        };
        let view = View {
            mounts: vec![mount("/")],
            ..View::default()
        };
        let is_allowed = |targets: [&str; 2]| {
            let spec = ContainerSpec {
                mounts: targets.map(mount).to_vec(),
                ..ContainerSpec::default()
            };
            view.check_mounts(&spec).is_ok()
        };
        assert!(is_allowed(["/data-old/inner", "/data"]));
        assert!(!is_allowed(["/data/inner", "/data"]));
    }

    /// May a job on the default stack, with its files in `app`, have volumes at these paths?
    fn allows(app: &Path, paths: &[&str]) -> bool {
        let dir = tempfile::tempdir().unwrap();
        let stack = Stack {
            dir: dir.path().join("stack"),
            init: PathBuf::new(),
            read_only: vec!["/usr".into(), "/opt/flynn/flynn-host".into()],
        };
        make_stack(&stack.dir, &stack.read_only, &[]).unwrap();
        let mount = |target: &str| Mount {
            source: dir.path().to_owned(),
            target: target.into(),
        };
        let targets = std::iter::once(ContainerSpec::TMP).chain(paths.iter().copied());
        let spec = ContainerSpec {
            root: app.to_owned(),
            mounts: targets.map(mount).collect(),
            ..ContainerSpec::default()
        };
        stack.view(&stack.dir, &spec).check_mounts(&spec).is_ok()
    }

    #[test]
    fn a_volume_is_neither_inside_nor_around_the_hosts_files() {
        let app = tempfile::tempdir().unwrap();
        assert!(allows(app.path(), &["/opt/data", "/app/data", "/tmp/data"]));
        for path in ["/usr", "/usr/new", "/opt"] {
            assert!(!allows(app.path(), &[path]), "{path}");
        }
        // Unlike the job's own `/tmp`, this volume may hold a link to `/usr`.
        assert!(!allows(app.path(), &["/tmp", "/tmp/link/new"]));
    }

    #[test]
    fn a_volume_cannot_take_the_place_of_a_file() {
        let app = tempfile::tempdir().unwrap();
        fs::write(app.path().join("app.py"), "").unwrap();
        fs::create_dir(app.path().join("data")).unwrap();
        symlink("app.py", app.path().join("link")).unwrap();
        assert!(allows(app.path(), &["/app/data"]));
        for path in ["/app/app.py", "/app/link"] {
            assert!(!allows(app.path(), &[path]), "{path}");
        }
    }

    /// Under Docker all jobs have the same root, in which these paths are links to `/tmp`.
    #[test]
    fn a_volume_may_be_at_var_cache_or_var_tmp() {
        let app = tempfile::tempdir().unwrap();
        for path in ["/var/cache", "/var/tmp"] {
            assert!(allows(app.path(), &[path]), "{path}");
        }
        assert!(!allows(app.path(), &["/var/cache", "/var/tmp"]));
    }

    /// Docker mounts the shorter path first, and then follows that volume's links instead of those that the volume hides.
    #[test]
    fn the_way_to_a_volume_may_not_pass_through_a_later_one() {
        let app = tempfile::tempdir().unwrap();
        fs::create_dir(app.path().join("later")).unwrap();
        symlink("/app/later/link", app.path().join("way")).unwrap();
        symlink("/app/harmless", app.path().join("later/link")).unwrap();
        assert!(allows(app.path(), &["/app/way/data", "/app/other"]));
        assert!(!allows(app.path(), &["/app/way/data", "/app/later"]));
        assert!(!allows(app.path(), &["/var/cache/data", "/var"]));
    }
}
