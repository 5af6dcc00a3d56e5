//! The default *stack*: what containers see if they have no image of their own.

use std::{
    fs, io,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use super::{RESOLV_CONF, USER, View, hash, installed, invalid, own_mounts};
use crate::{
    Error, Result,
    runtime::{ContainerSpec, Mount},
};

/// The default *stack*: what containers see if they have no image of their own.
#[derive(Debug, Clone)]
pub(in crate::runtime) struct Stack {
    /// An empty root with the places where something is mounted.
    pub(in crate::runtime) dir: PathBuf,
    /// The first process of each container.
    pub(in crate::runtime) init: PathBuf,
    /// What is mounted read-only at the path that it has on the host.
    pub(in crate::runtime) read_only: Vec<PathBuf>,
}

impl Stack {
    /// The host's `/usr` and the files `shared`, for containers of `runtime`.
    pub(in crate::runtime) fn make(runtime: &str, shared: Vec<PathBuf>) -> Result<Self> {
        if !rustix::process::geteuid().is_root() {
            let why = "only root can use it here: run the host as root, or without containers";
            return Err(invalid(runtime, why.to_owned()));
        }
        let init = installed(runtime, "tini-static", "tini")?;
        let etc = fs::read_dir("/etc").into_iter().flatten().flatten();
        let mut etc: Vec<PathBuf> = etc
            .map(|entry| entry.path())
            .filter(|it| is_shared(it))
            .collect();
        etc.sort();
        let read_only = [PathBuf::from("/usr")].into_iter().chain(etc);
        let read_only = read_only.chain(shared).collect::<Vec<_>>();
        let dir = Path::new(STACKS).join(format!("stack-{:08x}", hash(&format!("{read_only:?}"))));
        make_stack(&dir, &read_only, &[]).map_err(|e| Error::file("create", &dir, e))?;
        Ok(Self {
            dir,
            init,
            read_only,
        })
    }

    /// The source and the target of each read-only mount, for a container whose [`RESOLV_CONF`] is the file `resolvers`.
    ///
    /// Skips entries of `/etc` that are gone: a package may have been purged since they were listed.
    pub(in crate::runtime) fn binds<'a>(
        &'a self,
        resolvers: &'a Path,
    ) -> impl Iterator<Item = (&'a Path, &'a Path)> {
        let targets = self.read_only.iter().map(PathBuf::as_path);
        targets.filter_map(move |target| {
            let source = match target == Path::new(RESOLV_CONF) {
                true => resolvers,
                false => target,
            };
            (!target.starts_with("/etc") || source.exists()).then_some((source, target))
        })
    }

    /// What a container sees that has this `root`.
    pub(in crate::runtime) fn view(&self, root: &Path, spec: &ContainerSpec) -> View {
        let mount = |source: &Path, target: &Path| Mount {
            source: source.to_owned(),
            target: target.to_owned(),
        };
        let shared = self.read_only.iter().map(|path| mount(path, path));
        let mounts = std::iter::once(mount(root, Path::new("/"))).chain(shared);
        View {
            mounts: mounts.chain(own_mounts(spec)).collect(),
            dir: ContainerSpec::APP.into(),
            is_trusted: spec.is_trusted,
        }
    }

    /// The root directory for the container `name`. A container with a volume at a custom path gets a root of its own, because a mount
    /// point that one app chose must not affect another app.
    pub(super) fn root(&self, mounts: &[Mount], name: &str) -> io::Result<PathBuf> {
        let has_place = |path: &Path| PLACES.iter().any(|place| path.starts_with(place));
        let targets = mounts.iter().map(|mount| &*mount.target);
        let places: Vec<&Path> = targets.filter(|path| !has_place(path)).collect();
        if places.is_empty() {
            return Ok(self.dir.clone());
        }
        if places
            .iter()
            .any(|path| path.iter().any(|part| part == ".."))
        {
            return Err(io::ErrorKind::InvalidFilename.into());
        }
        let stack = own_stack(name);
        remove_stack(name)?;
        make_stack(&stack, &self.read_only, &places)?;
        Ok(stack)
    }
}

/// Makes a root directory that holds only mount points, links and a minimal `/etc`.
pub(in crate::runtime) fn make_stack(
    stack: &Path,
    read_only: &[PathBuf],
    places: &[&Path],
) -> io::Result<()> {
    let all = [
        "/dev",
        "/etc",
        "/proc",
        PROCESSORS,
        "/run",
        "/sys/fs/cgroup",
        "/usr",
    ]
    .into_iter()
    .chain(PLACES);
    for dir in all.map(Path::new).chain(places.iter().copied()) {
        fs::create_dir_all(stack.join(dir.strip_prefix("/").unwrap_or(dir)))?;
    }
    for path in read_only {
        let own = stack.join(path.strip_prefix("/").unwrap_or(path));
        if path.is_dir() {
            fs::create_dir_all(own)?;
        } else {
            fs::create_dir_all(own.parent().unwrap_or(stack))?;
            fs::write(own, "")?;
        }
    }
    // The same links as on the host, and links to `/tmp`.
    let same = ["bin", "lib", "lib32", "lib64", "libx32", "sbin"];
    let same = same.map(|dir| (dir, fs::read_link(Path::new("/").join(dir)).ok()));
    fs::create_dir_all(stack.join("var"))?;
    let tmp = ["var/cache", "var/tmp"].map(|link| (link, Some(ContainerSpec::TMP.into())));
    for (link, target) in same.into_iter().chain(tmp) {
        match target.map_or(Ok(()), |target| symlink(target, stack.join(link))) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
            _ => {}
        }
    }
    let [passwd, group] = users(USER);
    for (file, text) in [
        ("etc/passwd", passwd),
        ("etc/group", group),
        (
            "etc/hosts",
            "127.0.0.1 localhost\n::1 localhost\n".to_owned(),
        ),
        (
            "etc/nsswitch.conf",
            "passwd: files\ngroup: files\nhosts: files dns\n".to_owned(),
        ),
        (&INIT[1..], String::new()),
    ] {
        // Running jobs read these files, and would find one empty for a moment.
        if !fs::read_to_string(stack.join(file)).is_ok_and(|it| it == text) {
            fs::write(stack.join(file), text)?;
        }
    }
    if let Some(parent) = stack.parent() {
        fs::set_permissions(parent, fs::Permissions::from_mode(0o755))?;
    }
    open_to_all(stack)
}

/// `/etc/passwd` and `/etc/group` of a container whose job is this user.
pub(in crate::runtime) fn users(user: u32) -> [String; 2] {
    let app = ContainerSpec::APP;
    let [mut passwd, mut group] = [
        format!(
            "root:x:0:0:root:/:/bin/sh\napp:x:{user}:{user}:app:{app}:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n"
        ),
        format!("root:x:0:\napp:x:{user}:\nnogroup:x:65534:\n"),
    ];
    // The platform runs database servers as the users that their packages created.
    for (file, text) in [("/etc/passwd", &mut passwd), ("/etc/group", &mut group)] {
        let known = fs::read_to_string(file).unwrap_or_default();
        let is_server = |line: &&str| {
            SERVERS
                .iter()
                .any(|name| line.split(':').next() == Some(name))
        };
        text.extend(
            known
                .lines()
                .filter(is_server)
                .flat_map(|line| [line, "\n"]),
        );
    }
    [passwd, group]
}

/// Lets every user read what is in the directory, whatever our umask is.
fn open_to_all(dir: &Path) -> io::Result<()> {
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755))?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            open_to_all(&entry.path())?;
        } else if kind.is_file() {
            fs::set_permissions(entry.path(), fs::Permissions::from_mode(0o644))?;
        }
    }
    Ok(())
}

/// The root directory of a container that does not share its root.
fn own_stack(name: &str) -> PathBuf {
    Path::new(STACKS).join(name)
}

/// Removes the root that only the container of this name had.
pub(in crate::runtime) fn remove_stack(name: &str) -> io::Result<()> {
    match fs::remove_dir_all(own_stack(name)) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

const SERVERS: [&str; 5] = ["mongodb", "mysql", "postgres", "redis", "valkey"];
const STACKS: &str = "/run/flynn";
/// Where every container has something mounted that it may write to.
const PLACES: [&str; 3] = [
    ContainerSpec::APP,
    ContainerSpec::TMP,
    ContainerSpec::VOLUMES,
];
/// Do containers see this file or directory of the host's `/etc`? Those of Java have its version in their names.
fn is_shared(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.exists() && (ETC.contains(&&*name) || name.starts_with("java-"))
}

const ETC: [&str; 14] = [
    "ImageMagick-6",
    "ImageMagick-7",
    "alternatives",
    "chromium.d",
    "fonts",
    "ld.so.cache",
    "localtime",
    "maven",
    "mime.types",
    "os-release",
    "protocols",
    "resolv.conf",
    "services",
    "ssl",
];
pub(super) const PROCESSORS: &str = "/sys/devices/system/cpu";
pub(in crate::runtime) const INIT: &str = "/.init";
