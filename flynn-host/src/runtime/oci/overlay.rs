//! A job's overlayfs: the shared trees of its image or artifacts, with the job's changes on top.
//!
//! The shim mounts the overlay in a mount namespace of its own, so the mount ends with the job. On the host, the files of images belong
//! to uids from [`Image::FIRST_USER`] on; the container's user namespace maps them back.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown},
    },
    path::{Path, PathBuf},
};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use rustix::{
    fs::{Mode, OFlags, ResolveFlags, StatVfsMountFlags, openat2, statvfs},
    process::{Uid, geteuid},
    thread::{capabilities, set_capabilities, set_thread_res_uid},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{INIT, RESOLV_CONF, View, config::of_images, resolv_conf::HOSTS, stack::PROCESSORS};
use crate::{
    image::{trees::trees, unpack::Owner},
    runtime::{ContainerSpec, Image, Mount, process::check_unused},
    tree,
};

/// The directories that are mounted as one.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Overlay {
    /// The shared trees (`lowerdir`), the lowest first.
    shared: Vec<PathBuf>,
    /// The job's changes (`upperdir`).
    own: PathBuf,
    /// The kernel's `workdir`.
    work: PathBuf,
    /// The mount point. Only the shim and the job see the mount.
    pub(super) place: PathBuf,
    /// May the job use the blocks that the file system keeps for root?
    #[serde(default)]
    is_trusted: bool,
}

impl Overlay {
    /// Unpacks the image unless that was done before, and gives the job in `dir` its files.
    pub(super) fn of_image(image: &Image, spec: &ContainerSpec, dir: &Path) -> io::Result<Self> {
        let shared = trees(&image.layers, Owner::Image)?;
        let overlay = Self::new(shared, spec, "image", Image::FIRST_USER, 0o755)?;
        // These hide links of the same names in the image. runc would follow them, and make `ptmx` and other files on the host.
        let places = ["dev", "sys/fs/cgroup", &PROCESSORS[1..]].map(Path::new);
        let names = places.into_iter().flat_map(Path::ancestors);
        for dir in names.map(|name| overlay.own.join(name)) {
            fs::create_dir_all(&dir)?;
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
            chown(&dir, Some(Image::FIRST_USER), Some(Image::FIRST_USER))?;
        }
        for mount in &spec.mounts {
            let is_tmp = mount.target == Path::new(ContainerSpec::TMP);
            let name = spec.process.user.as_deref().filter(|_| !is_tmp);
            let user = name.map(|name| overlay.user(name)).transpose()?;
            // The image chooses the number, and must not reach the host's users with it.
            let user = user
                .map(|user| user.uid)
                .filter(|uid| (1..Image::USERS).contains(uid));
            // A volume that belongs to users of the image keeps its owners, unless that locks the job out.
            // With the mode of a new volume, no job has opened it to other users.
            let volume = fs::metadata(&mount.source)?;
            let (owner, wanted) = (volume.uid(), Image::FIRST_USER + user.unwrap_or(0));
            let is_private = matches!(volume.mode() & 0o777, 0o700 | 0o711);
            let is_locked_out = user.is_some() && owner != wanted && is_private;
            let is_mixed = user.is_some() && is_private && tree::is_mixed(&mount.source);
            // While root's job runs, it goes on creating files. A later start takes them.
            let is_other = |it: &ContainerSpec| it.process.user != spec.process.user;
            let stays_mixed = is_mixed && check_unused(&mount.source, dir, is_other).is_err();
            if is_locked_out && Image::has_user(owner) && owner != Image::FIRST_USER {
                check_unused(&mount.source, dir, |_| true).map_err(io::Error::other)?;
            }
            let is_for_root = user.is_none() && !is_tmp && is_private;
            if is_for_root && !Image::has_user(owner) {
                overlay.give_as_in_image(mount)?;
            } else if is_locked_out || (is_mixed && !stays_mixed) || !Image::has_user(owner) {
                tree::give(&mount.source, wanted)?;
            }
            if is_for_root || stays_mixed {
                tree::mark_mixed(&mount.source);
            }
            if is_tmp {
                fs::set_permissions(&mount.source, fs::Permissions::from_mode(0o1777))?;
            }
        }
        Ok(overlay)
    }

    /// Unpacks the artifacts for this user unless that was done before.
    pub(super) fn of_artifacts(spec: &ContainerSpec, user: u32) -> io::Result<Self> {
        let shared = trees(&spec.shared, Owner::User(user))?;
        Self::new(shared, spec, "app", user, 0o700)
    }

    fn new(
        shared: Vec<PathBuf>,
        spec: &ContainerSpec,
        place: &str,
        user: u32,
        mode: u32,
    ) -> io::Result<Self> {
        let overlay = Self {
            shared,
            own: spec.root.join("changes"),
            work: spec.root.join("work"),
            place: Path::new(PLACES).join(place),
            is_trusted: spec.is_trusted,
        };
        // A volatile mount leaves a mark there that refuses the next one.
        let _ = tree::remove(&overlay.work);
        for dir in [&overlay.place, &overlay.own, &overlay.work] {
            fs::create_dir_all(dir)?;
            fs::set_permissions(dir, fs::Permissions::from_mode(mode))?;
        }
        chown(&overlay.own, Some(user), Some(user))?;
        Ok(overlay)
    }

    /// Can an overlay have its `upperdir` in this directory? Not all file systems allow that.
    pub(super) fn works_in(dir: &Path) -> bool {
        let spec = ContainerSpec {
            root: dir.join(format!("try-{}", uuid::Uuid::new_v4())),
            // The answer must not depend on whether the disk is full.
            is_trusted: true,
            ..ContainerSpec::default()
        };
        let shared = spec.root.join("shared");
        let mut made = fs::DirBuilder::new();
        let tried = made.recursive(true).mode(0o700).create(&shared);
        let tried = tried.and_then(|()| {
            let overlay = Self::new(vec![shared], &spec, "app", 0, 0o700)?;
            apart(|| overlay.mount().map(drop))
        });
        let _ = fs::remove_dir_all(&spec.root);
        tried.is_ok()
    }

    /// What a container in the image sees, once it is mounted.
    pub(super) fn view(&self, spec: &ContainerSpec) -> View {
        let root = Mount {
            source: self.place.clone(),
            target: "/".into(),
        };
        let own = spec.mounts.iter().cloned();
        View {
            mounts: std::iter::once(root).chain(own).collect(),
            dir: spec.process.dir.as_deref().unwrap_or("/").into(),
            is_trusted: spec.is_trusted,
        }
    }

    /// Mounts the overlay for this thread and its children. The returned files are locks that keep the shared trees from being removed.
    pub(super) fn mount(&self) -> io::Result<Vec<File>> {
        enter_own_namespace()?;
        let (own, work) = (File::open(&self.own)?, File::open(&self.work)?);
        let [own, work] = [&own, &work].map(by_descriptor);
        let options = format!(",upperdir={own},workdir={work},redirect_dir=on");
        // The changes end with the run. Without `volatile`, which needs Linux 5.10, the kernel syncs each shared file that the job
        // changes or renames, and the host's whole file system when the job ends.
        let mount = || {
            self.mount_with(&format!("{options},volatile"))
                .or_else(|_| self.mount_with(&options))
        };
        let shared = match self.is_trusted {
            true => mount()?,
            false => without_reserve(mount)?,
        };
        // On a full disk the kernel mounts it read-only, and it would stay so.
        match statvfs(&self.place)?
            .f_flag
            .contains(StatVfsMountFlags::RDONLY)
        {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => Ok(shared),
        }
    }

    /// Without further `options`, the overlay is read-only. Linux 6.1 refuses `ro` among them.
    fn mount_with(&self, options: &str) -> io::Result<Vec<File>> {
        let mut shared = Vec::new();
        for dir in self.shared.iter().rev() {
            let file = File::open(dir)?;
            file.lock_shared()?;
            // It may have been removed before it was locked.
            fs::metadata(dir)?;
            shared.push(file);
        }
        let lower: Vec<_> = shared.iter().map(by_descriptor).collect();
        let options = format!("lowerdir={}{options}", lower.join(":"));
        let kind = Some("overlay");
        mount(kind, &self.place, kind, MsFlags::empty(), Some(&*options))?;
        Ok(shared)
    }

    /// Gives a volume to the owner of the directory that it hides, as Docker does: an image that starts as root may go on as that
    /// user. Other users may pass through it, unless that directory forbids it.
    fn give_as_in_image(&self, volume: &Mount) -> io::Result<()> {
        let hidden = self.read(|root| {
            let dir = open(root, &volume.target, OFlags::PATH | OFlags::DIRECTORY);
            Ok(dir.and_then(|dir| File::from(dir).metadata()).ok())
        })?;
        let hidden = hidden.filter(|it| Image::has_user(it.uid()));
        let (owner, mode) = hidden.map_or((Image::FIRST_USER, 0o711), |it| (it.uid(), it.mode()));
        let mode = if mode & 0o001 == 0 { 0o700 } else { 0o711 };
        fs::set_permissions(&volume.source, fs::Permissions::from_mode(mode))?;
        tree::give(&volume.source, owner)
    }

    /// The numbers of a user and its groups by the names that the image has for them.
    fn user(&self, name: &str) -> io::Result<User> {
        self.read(|root| user(root, name))
    }

    /// Runs `look` on a directory with the files of all layers.
    fn read<T: Send>(&self, look: impl FnOnce(&Path) -> io::Result<T> + Send) -> io::Result<T> {
        match &*self.shared {
            [only] => look(only),
            _ => apart(|| {
                enter_own_namespace()?;
                let _shared = self.mount_with("")?;
                look(&self.place)
            }),
        }
    }

    /// Changes the OCI `config` of a container from the default stack to this image.
    pub(super) fn describe(&self, spec: &ContainerSpec, config: &mut Value) -> io::Result<()> {
        // By its source, too: a volume may have the path of a host's directory, whose links `check_mounts` does not see.
        let is_own = |bind: &Value| {
            let [source, target] = ["source", "destination"]
                .map(|key| Path::new(bind[key].as_str().unwrap_or_default()));
            let files = [INIT, HOSTS, PROCESSORS, RESOLV_CONF].map(Path::new);
            let mut own = spec.mounts.iter();
            files.contains(&target) || own.any(|it| it.source == source && it.target == target)
        };
        if let Some(mounts) = config["mounts"].as_array_mut() {
            mounts.retain(|mount| mount["type"] != "bind" || is_own(mount));
        }
        config["root"] = json!({"path": self.place, "readonly": false});
        config["linux"]["uidMappings"] = users_of_images();
        config["linux"]["gidMappings"] = users_of_images();
        let User { uid, gid, groups } = self.user(spec.process.user.as_deref().unwrap_or("0"))?;
        let process = &mut config["process"];
        process["user"] = json!({"uid": uid, "gid": gid, "additionalGids": groups});
        process["cwd"] = json!(spec.process.dir.as_deref().unwrap_or("/"));
        // Many images begin as root and go on as another user.
        let held = if uid == 0 { of_images() } else { Vec::new() };
        process["capabilities"] =
            json!({"bounding": of_images(), "effective": held, "permitted": held});
        Ok(())
    }
}

/// The users of images, as a container sees them.
pub(super) fn users_of_images() -> Value {
    json!([{"containerID": 0, "hostID": Image::FIRST_USER, "size": Image::USERS}])
}

/// Runs `mount` with all capabilities, but as another user than root. An overlay writes as the user who has mounted it, and ext4
/// would let a job fill the blocks that it keeps for root, which the store needs.
fn without_reserve<T>(mount: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let (root, held) = (geteuid(), capabilities(None)?);
    let unused = Uid::from_raw(u32::MAX - 1);
    // A user namespace may lack that uid. Its root gets no such blocks anyway.
    if set_thread_res_uid(None, unused, None).is_err() {
        return mount();
    }
    // The change of the user has dropped them.
    let mounted = set_capabilities(None, held)
        .map_err(io::Error::from)
        .and_then(|()| mount());
    set_thread_res_uid(None, root, None)?;
    mounted
}

/// Runs `work` in a thread of its own, whose mounts end with the thread.
fn apart<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let done = scope.spawn(work).join();
        done.unwrap_or_else(|_| Err(io::ErrorKind::Other.into()))
    })
}

/// Enters a new mount namespace. Only directories that are opened afterwards can be mounted.
fn enter_own_namespace() -> io::Result<()> {
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS)?;
    let inwards = MsFlags::MS_SLAVE | MsFlags::MS_REC;
    Ok(mount(none, "/", none, inwards, none)?)
}

/// A path for mount options. The real path may contain `,` or `:`.
fn by_descriptor(dir: &File) -> String {
    format!("/proc/self/fd/{}", dir.as_raw_fd())
}

/// Opens `path` as a job in this root would: links cannot lead out of the root.
fn open(root: &Path, path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
    let flags = flags | OFlags::CLOEXEC;
    let opened = openat2(
        File::open(root)?,
        path,
        flags,
        Mode::empty(),
        ResolveFlags::IN_ROOT,
    );
    Ok(opened?)
}

/// A user of an image.
struct User {
    uid: u32,
    gid: u32,
    /// The further groups that name it as a member. As in Docker, `user:group` has none.
    groups: Vec<u32>,
}

/// See [`Overlay::user`].
fn user(image: &Path, text: &str) -> io::Result<User> {
    let (user, group) = match text.split_once(':') {
        Some((user, group)) => (user, Some(group)),
        None => (text, None),
    };
    let read = |file: &str| {
        let mut bytes = Vec::new();
        let opened = open(image, Path::new(file), OFlags::RDONLY);
        // An image may have no users but root.
        if let Ok(file) = opened {
            File::from(file).take(MAX_USERS).read_to_end(&mut bytes)?;
        }
        io::Result::Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    // `name:password:number:group of a user…`
    let find = |file: &str, wanted: &str| {
        let text = read(file)?;
        let mut lines = text.lines().map(|line| line.split(':').collect::<Vec<_>>());
        let found =
            lines.find(|line| line.first() == Some(&wanted) || line.get(2) == Some(&wanted));
        let number = |at: usize| found.as_ref()?.get(at)?.parse().ok();
        let name = found.as_ref().map(|line| line[0].to_owned());
        io::Result::Ok((number(2).or_else(|| wanted.parse().ok()), number(3), name))
    };
    let unknown = |what: &str, name: &str| {
        io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("it has no {what} {name:?}"),
        )
    };
    let (uid, own_group, name) = find("/etc/passwd", user)?;
    let uid = uid.ok_or_else(|| unknown("user", user))?;
    let gid = match group {
        Some(group) => find("/etc/group", group)?
            .0
            .ok_or_else(|| unknown("group", group))?,
        None => own_group.unwrap_or(0),
    };
    let name = name.filter(|_| group.is_none());
    // `name:password:number:member,member…`
    let joined = |line: &str| {
        let mut fields = line.split(':').skip(2);
        let number = fields.next()?.parse().ok().filter(|it| *it < Image::USERS);
        let mut members = fields.next()?.split(',');
        number.filter(|_| members.any(|member| Some(member) == name.as_deref()))
    };
    let groups = read("/etc/group")?.lines().filter_map(joined).collect();
    Ok(User { uid, gid, groups })
}

const PLACES: &str = "/run/flynn";
const MAX_USERS: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_changes_of_a_job_are_not_synced_also_in_its_second_run() {
        let dir = tempfile::tempdir().unwrap();
        if !Overlay::works_in(dir.path()) {
            eprintln!("skipped: overlayfs needs root");
            return;
        }
        let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
        let version = kernel.split('.').map_while(|it| it.parse::<u32>().ok());
        if version.lt([5, 10]) {
            eprintln!("skipped: a volatile overlayfs needs Linux 5.10");
            return;
        }
        let spec = ContainerSpec {
            root: dir.path().join("job"),
            ..ContainerSpec::default()
        };
        let shared = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            let overlay = Overlay::new(vec![shared.path().into()], &spec, "app", 0, 0o700).unwrap();
            let mounts = apart(|| {
                let _shared = overlay.mount()?;
                fs::read_to_string("/proc/thread-self/mounts")
            });
            let mounts = mounts.unwrap();
            let ours = mounts.lines().last().unwrap();
            assert!(ours.contains("volatile"), "{ours}");
        }
    }

    #[test]
    fn only_a_trusted_job_fills_the_blocks_that_ext4_keeps_for_root() {
        let dir = tempfile::tempdir().unwrap();
        if !Overlay::works_in(dir.path()) || !Path::new("/dev/loop-control").exists() {
            eprintln!("skipped: this needs root and loop devices");
            return;
        }
        let shared = tempfile::tempdir().unwrap();
        let free_after_filling = |is_trusted| {
            enter_own_namespace()?;
            let make = "mkdir -p disk; mkfs.ext4 -qF -m 25 file 64M && mount -o loop file disk";
            let mut shell = std::process::Command::new("sh");
            assert!(
                shell
                    .args(["-c", make])
                    .current_dir(&dir)
                    .status()?
                    .success()
            );
            let spec = ContainerSpec {
                root: dir.path().join("disk/job"),
                is_trusted,
                ..ContainerSpec::default()
            };
            let overlay = Overlay::new(vec![shared.path().into()], &spec, "app", 0, 0o700)?;
            let _shared = overlay.mount()?;
            let file = File::create(overlay.place.join("large"))?;
            rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, 1 << 30)
                .unwrap_err();
            let disk = statvfs(&spec.root)?;
            if !is_trusted {
                let root = dir.path().join("disk/late");
                let spec = ContainerSpec { root, ..spec };
                let late = Overlay::new(vec![shared.path().into()], &spec, "app", 0, 0o700)?;
                assert_eq!(late.mount().unwrap_err().kind(), io::ErrorKind::StorageFull);
            }
            fs::remove_file(dir.path().join("file"))?;
            Ok(disk.f_bfree * disk.f_frsize)
        };
        for is_trusted in [false, true] {
            let free = apart(|| free_after_filling(is_trusted)).unwrap();
            assert_eq!(free < 16 << 20, is_trusted, "{free}");
        }
    }

    #[test]
    fn users_are_found_by_name_and_by_number_in_the_image_alone() {
        let image = tempfile::tempdir().unwrap();
        let etc = image.path().join("etc");
        fs::create_dir(&etc).unwrap();
        fs::write(etc.join("users"), "root:x:0:0::/:\nweb:x:101:102::/:\n").unwrap();
        // Absolute, as the job would see it.
        std::os::unix::fs::symlink("/etc/users", etc.join("passwd")).unwrap();
        fs::write(etc.join("group"), b"adm:x:4:\nwww:x:33:ren\xe9,web\n").unwrap();
        let numbers = |it: User| [vec![it.uid, it.gid], it.groups].concat();
        let user = |text| {
            user(image.path(), text)
                .map(numbers)
                .map_err(|e| e.to_string())
        };
        assert_eq!(user("web"), Ok(vec![101, 102, 33]));
        assert_eq!(user("101"), Ok(vec![101, 102, 33]));
        assert_eq!(user("7:adm"), Ok(vec![7, 4]));
        assert_eq!(user("web:adm"), Ok(vec![101, 4]));
        assert_eq!(user("web2"), Err("it has no user \"web2\"".to_owned()));
        assert_eq!(user("web:x"), Err("it has no group \"x\"".to_owned()));
    }
}
