//! Unpacking untrusted archives.

use std::{
    cell::Cell,
    ffi::OsStr,
    fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions},
    io::{self, BufRead, BufReader, Read},
    os::unix::{
        ffi::OsStrExt,
        fs::{
            DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown,
            symlink,
        },
    },
    path::{Component, Path, PathBuf},
    rc::Rc,
    time::{Duration, SystemTime},
};

use flate2::bufread::MultiGzDecoder;
use rustix::fs::{
    CWD, FileType, Mode, OFlags, ResolveFlags, XattrFlags, lsetxattr, makedev, mknodat, openat2,
};
use tar::{Archive, Entry, EntryType};

use crate::{BoxError, host::check_room, runtime::Image};

/// Limits on the content of an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnpackLimits {
    /// Files, directories and links, together.
    pub entries: u64,
    /// Bytes, unpacked.
    pub bytes: u64,
    /// Directories within directories.
    pub depth: usize,
}

/// The limit that an archive has exceeded, inside an [`io::Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OverLimit {
    /// [`UnpackLimits::entries`].
    #[error("it has more than {0} entries")]
    Entries(u64),
    /// [`UnpackLimits::bytes`].
    #[error("it unpacks to more than {0} bytes")]
    Bytes(u64),
}

impl Default for UnpackLimits {
    /// 500,000 entries, 8 GiB, 64 deep.
    fn default() -> Self {
        Self {
            entries: 500_000,
            bytes: 8 << 30,
            depth: 64,
        }
    }
}

/// Unpacks a tar archive, gzipped or not, into `root`.
///
/// No entry is written through a symbolic link, and no hard link leads out of `root`. Symbolic links may lead
/// anywhere, so do not follow them unchecked: a Python environment names the system's interpreter by one. Devices and
/// pipes are refused, owners are ignored, set-user bits are dropped, times are kept.
pub(super) fn unpack(file: impl Read, root: &Path, limits: UnpackLimits) -> io::Result<()> {
    Unpacker::new(root, limits).unpack(file).map(drop)
}

/// Unpacks a tar archive of source code, gzipped or not, into the directory `root`. It blocks.
///
/// Nothing is written outside of `root`. Symbolic links may lead anywhere, so do not follow them unchecked. Devices and pipes are
/// skipped; owners, times and set-user bits are dropped. A hard link counts as the copy that it becomes when the tree is packed.
///
/// # Errors
///
/// One that holds an [`OverLimit`]; [`io::ErrorKind::StorageFull`]; others for a damaged or hostile archive.
pub fn unpack_source(file: impl Read, root: &Path, limits: UnpackLimits) -> io::Result<()> {
    let unpacker = Unpacker {
        is_source: true,
        ..Unpacker::new(root, limits)
    };
    unpacker.unpack(file).map(drop)
}

/// Unpacks an archive into a file tree that is mounted over others, those `below`, the lowest first. Returns what is left of
/// `limits` for those above.
///
/// Unlike in [`unpack`], an image's layer may have whiteouts. Devices are
/// skipped; jobs have their own `/dev`.
pub(super) fn unpack_over(
    file: impl Read,
    root: &Path,
    limits: UnpackLimits,
    owner: Owner,
    below: &[PathBuf],
) -> io::Result<UnpackLimits> {
    let unpacker = Unpacker {
        owner: Some(owner),
        below,
        ..Unpacker::new(root, limits)
    };
    unpacker.unpack(file)
}

/// The owner of a shared tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// The users of images.
    Image,
    /// This user of the machine.
    User(u32),
    /// A user of the machine that is not known yet: the files stay ours.
    Unknown,
}

impl Owner {
    /// Changes the owner of a file that has this `user` and `group` in its archive.
    pub(super) fn give(self, path: &Path, user: u64, group: u64) -> io::Result<()> {
        let (user, group) = match self {
            Self::Image => (in_image(user)?, in_image(group)?),
            Self::User(user) => (user, user),
            Self::Unknown => return Ok(()),
        };
        lchown(path, Some(user), Some(group))
    }
}

/// A reader that fails when its budget is used up. `tar` reads long names and other headers into memory whole.
struct Metered<R>(R, Rc<Cell<u64>>);

impl<R: Read> Read for Metered<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        match self.1.get().checked_sub(count as u64) {
            Some(left) => self.1.set(left),
            None => return refuse("it has a name that is too long".to_owned()),
        }
        Ok(count)
    }
}

struct Unpacker<'a> {
    root: &'a Path,
    limits: UnpackLimits,
    entries: u64,
    bytes: u64,
    /// Their modes are set last: one without write permission must still be filled. By their paths in the root.
    directories: Vec<(PathBuf, u32)>,
    /// The length of all those paths.
    name_bytes: usize,
    owner: Option<Owner>,
    below: &'a [PathBuf],
    is_source: bool,
}

impl<'a> Unpacker<'a> {
    fn new(root: &'a Path, limits: UnpackLimits) -> Self {
        Self {
            root,
            limits,
            entries: 0,
            bytes: 0,
            directories: Vec::new(),
            name_bytes: 0,
            owner: None,
            below: &[],
            is_source: false,
        }
    }

    fn unpack(mut self, file: impl Read) -> io::Result<UnpackLimits> {
        let mut file = BufReader::with_capacity(64 * 1024, file);
        let is_gzip = file.fill_buf()?.starts_with(&[0x1f, 0x8b]);
        let reader: Box<dyn Read> = if is_gzip {
            Box::new(MultiGzDecoder::new(file))
        } else {
            Box::new(file)
        };
        let budget = Rc::new(Cell::new(MAX_HEADER_BYTES));
        let mut archive = Archive::new(Metered(reader, Rc::clone(&budget)));
        for entry in archive.entries()? {
            let mut entry = entry?;
            let header_bytes = MAX_HEADER_BYTES - budget.replace(u64::MAX);
            self.entry(&mut entry, header_bytes)?;
            io::copy(&mut entry, &mut io::sink())?;
            budget.set(MAX_HEADER_BYTES);
        }
        self.finish()
    }

    fn entry(&mut self, entry: &mut Entry<'_, impl Read>, header_bytes: u64) -> io::Result<()> {
        let kind = entry.header().entry_type();
        // A few bytes of it would become as many as it likes. In the pax format, it would get a wrong name and content.
        if is_sparse(entry)? {
            return refuse(format!(
                "{} is a sparse file: pack it without `--sparse`",
                entry.path()?.display()
            ));
        }
        self.count_entry()?;
        let unusual = header_bytes.saturating_sub(USUAL_HEADER_BYTES);
        self.count(entry.size().saturating_add(unusual))?;
        if matches!(kind, EntryType::XGlobalHeader | EntryType::XHeader) {
            return Ok(());
        }
        let shown = entry.path()?.into_owned();
        let relative = self.inside(&shown)?;
        if relative.as_os_str().is_empty() {
            return Ok(()); // the root itself
        }
        let path = self.root.join(&relative);
        self.make_parents(&relative)?;
        let is_layer = self.owner == Some(Owner::Image);
        let kept = if is_layer { 0o1777 } else { 0o777 };
        let mode = entry.header().mode().unwrap_or(0o644) & kept;
        if is_layer {
            let name = path.file_name().unwrap_or_default().as_encoded_bytes();
            if let Some(hidden) = name.strip_prefix(WHITEOUT) {
                return hide(&path, hidden);
            }
            if kind != EntryType::Directory && is_real_dir(&path) {
                fs::remove_dir_all(&path)?;
            }
        }
        match kind {
            EntryType::Directory => {
                if !is_real_dir(&path) {
                    let found = fs::symlink_metadata(&path);
                    clear(&path)?;
                    DirBuilder::new().mode(0o700).create(&path)?;
                    if found.is_ok_and(|it| is_whiteout(&it)) {
                        hide_below(&path)?;
                    }
                }
                self.name_bytes += relative.as_os_str().len();
                if self.name_bytes > MAX_NAME_BYTES {
                    let mib = MAX_NAME_BYTES >> 20;
                    return refuse(format!("the names of its directories take over {mib} MiB"));
                }
                self.directories.push((relative.clone(), mode));
            }
            EntryType::Symlink => {
                let target = target(entry, &shown)?;
                clear(&path)?;
                symlink(target, &path)?;
            }
            EntryType::Link => {
                let target = target(entry, &shown)?;
                let source = self.inside(&target)?;
                // The parents first: through a link among them, the layer could ask for the host's files.
                let found = (self.check_parents(&source))
                    .and_then(|()| fs::symlink_metadata(self.root.join(&source)));
                if is_layer && found.is_err() {
                    return self.copy_from_below(&source, &path);
                }
                let source = self.root.join(source);
                // `hard_link` does not follow a symbolic link.
                let may_link = |it: &Metadata| it.is_file() || is_layer && it.is_symlink();
                let Some(found) = found.ok().filter(may_link) else {
                    let shown = shown.display();
                    return refuse(format!("{shown} links to what is no file within it"));
                };
                if self.is_source {
                    self.count(found.len())?;
                }
                clear(&path)?;
                fs::hard_link(source, &path)?;
            }
            EntryType::Regular | EntryType::Continuous => {
                clear(&path)?;
                let mut file = OpenOptions::new()
                    .write(true)
                    .create_new(true)
                    .mode(0o600)
                    .open(&path)?;
                let copied = self.copy(entry, &mut file)?;
                if copied != entry.size() {
                    return refuse(format!("it ends within {}", shown.display()));
                }
                file.set_permissions(Permissions::from_mode(mode))?;
                let time = entry.header().mtime().unwrap_or(0);
                let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(time));
                if let Some(time) = time.filter(|_| !self.is_source) {
                    let _ = file.set_modified(time);
                }
            }
            _ if is_layer || self.is_source => return Ok(()),
            _ => {
                return refuse(format!(
                    "{} is neither file, directory nor link",
                    shown.display()
                ));
            }
        }
        match self.owner {
            Some(owner) if kind != EntryType::Link => {
                owner.give(&path, entry.header().uid()?, entry.header().gid()?)
            }
            _ => Ok(()),
        }
    }

    /// Copies in pieces, because others may fill the disk meanwhile.
    fn copy(&self, from: &mut impl Read, to: &mut File) -> io::Result<u64> {
        const PIECE: u64 = 8 << 20;
        let mut copied = 0;
        loop {
            let count = io::copy(&mut from.take(PIECE), to)?;
            copied += count;
            if count < PIECE {
                return Ok(copied);
            }
            check_room(self.root, 0)?;
        }
    }

    fn count_entry(&mut self) -> io::Result<()> {
        self.entries += 1;
        match self.limits.entries {
            limit if self.entries > limit => refuse(OverLimit::Entries(limit)),
            _ => Ok(()),
        }
    }

    fn count(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes = self.bytes.saturating_add(bytes);
        match self.limits.bytes {
            limit if self.bytes > limit => refuse(OverLimit::Bytes(limit)),
            _ => check_room(self.root, bytes),
        }
    }

    fn finish(self) -> io::Result<UnpackLimits> {
        // Innermost first, so that one that becomes unreadable does not hide the next.
        let root = File::open(self.root)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let inside = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        for (path, mode) in self.directories.into_iter().rev() {
            // A link may be in its place by now, or in that of a directory above it.
            if let Ok(dir) = openat2(&root, &path, flags, Mode::empty(), inside) {
                // We must be able to remove it some day.
                File::from(dir).set_permissions(Permissions::from_mode(mode | 0o700))?;
            }
        }
        Ok(UnpackLimits {
            entries: self.limits.entries - self.entries,
            bytes: self.limits.bytes - self.bytes,
            ..self.limits
        })
    }

    /// The path below the root; refused if it is not.
    fn inside(&self, path: &Path) -> io::Result<PathBuf> {
        let mut inside = PathBuf::new();
        for component in path.components() {
            match component {
                Component::CurDir => {}
                // Some builders, such as kaniko, write absolute names. They begin at the image's root.
                Component::RootDir if self.owner == Some(Owner::Image) => {}
                Component::Normal(name) => inside.push(name),
                _ => return refuse(format!("{} leads out of it", path.display())),
            }
        }
        if inside.components().count() > self.limits.depth {
            let depth = self.limits.depth;
            return refuse(format!("a name in it has more than {depth} directories"));
        }
        Ok(inside)
    }

    fn make_parents(&mut self, relative: &Path) -> io::Result<()> {
        let mut path = self.root.to_owned();
        for name in relative.parent().into_iter().flat_map(Path::components) {
            path.push(name);
            match fs::symlink_metadata(&path) {
                Ok(meta) if meta.is_dir() => {}
                Ok(_) => {
                    return refuse(format!(
                        "{} is to be written through what is no directory",
                        relative.display()
                    ));
                }
                Err(_) => {
                    self.count_entry()?;
                    DirBuilder::new().mode(0o755).create(&path)?;
                    let Some(owner) = self.owner else { continue };
                    // Whatever our umask is.
                    fs::set_permissions(&path, Permissions::from_mode(0o755))?;
                    owner.give(&path, 0, 0)?;
                    // This directory hides the one in the lower layer, so it takes that one's owner and mode.
                    let inside = path.strip_prefix(self.root).unwrap_or(&path);
                    if let Some((_, meta)) = self.below(inside).filter(|it| it.1.is_dir()) {
                        lchown(&path, Some(meta.uid()), Some(meta.gid()))?;
                        fs::set_permissions(&path, meta.permissions())?;
                    }
                }
            }
        }
        Ok(())
    }

    /// What is at this path in the trees below.
    fn below(&self, path: &Path) -> Option<(File, Metadata)> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let inside = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        self.below.iter().rev().find_map(|tree| {
            let tree = File::open(tree).ok()?;
            let file = File::from(openat2(tree, path, flags, Mode::empty(), inside).ok()?);
            let meta = file.metadata().ok()?;
            Some((file, meta))
        })
    }

    /// A hard link to a file of a lower layer becomes a copy.
    fn copy_from_below(&mut self, source: &Path, path: &Path) -> io::Result<()> {
        let Some((mut file, meta)) = self.below(source).filter(|(_, meta)| meta.is_file()) else {
            return refuse(format!("{} is not within it", source.display()));
        };
        self.count(meta.len())?;
        clear(path)?;
        let mut copy = OpenOptions::new().write(true).create_new(true).open(path)?;
        self.copy(&mut file, &mut copy)?;
        lchown(path, Some(meta.uid()), Some(meta.gid()))?;
        copy.set_permissions(meta.permissions())
    }

    fn check_parents(&self, relative: &Path) -> io::Result<()> {
        let mut path = self.root.to_owned();
        for name in relative.parent().into_iter().flat_map(Path::components) {
            path.push(name);
            if !is_real_dir(&path) {
                return refuse(format!("{} is not within it", relative.display()));
            }
        }
        Ok(())
    }
}

/// Turns a whiteout of the image into one of overlayfs: hides one name of the lower layers, or a whole directory.
fn hide(mark: &Path, hidden: &[u8]) -> io::Result<()> {
    let dir = mark.parent().unwrap_or(mark);
    if hidden == OPAQUE {
        return hide_below(dir);
    }
    if matches!(hidden, b"" | b"." | b"..") {
        return refuse(format!("{} hides nothing", mark.display()));
    }
    let path = dir.join(OsStr::from_bytes(hidden));
    match fs::symlink_metadata(&path) {
        // The layer has something else there.
        Ok(own) if own.is_dir() => hide_below(&path),
        Ok(_) => Ok(()),
        Err(_) => Ok(mknodat(
            CWD,
            path,
            FileType::CharacterDevice,
            Mode::empty(),
            makedev(0, 0),
        )?),
    }
}

fn hide_below(dir: &Path) -> io::Result<()> {
    Ok(lsetxattr(
        dir,
        "trusted.overlay.opaque",
        b"y",
        XattrFlags::empty(),
    )?)
}

/// Is the file a whiteout of overlayfs?
fn is_whiteout(file: &Metadata) -> bool {
    file.file_type().is_char_device() && file.rdev() == 0
}

/// The user of this machine that stands for one of an image.
fn in_image(user: u64) -> io::Result<u32> {
    match u32::try_from(user) {
        Ok(user) if user < Image::USERS => Ok(Image::FIRST_USER + user),
        _ => refuse(format!(
            "it has files of the user {user}; the last is {}",
            Image::USERS - 1
        )),
    }
}

/// Is this a sparse file, in the GNU or the pax format?
fn is_sparse(entry: &mut Entry<'_, impl Read>) -> io::Result<bool> {
    let kind = entry.header().entry_type();
    // `pax_extensions` would read such an entry into memory, whatever its size.
    if matches!(kind, EntryType::XGlobalHeader | EntryType::XHeader) {
        return Ok(false);
    }
    let mut records = entry.pax_extensions()?.into_iter().flatten().flatten();
    Ok(
        kind == EntryType::GNUSparse
            || records.any(|it| it.key_bytes().starts_with(b"GNU.sparse.")),
    )
}

fn target(entry: &Entry<'_, impl Read>, shown: &Path) -> io::Result<PathBuf> {
    match entry.link_name()? {
        Some(target) if !target.as_os_str().is_empty() => Ok(target.into_owned()),
        _ => refuse(format!("the link {} leads nowhere", shown.display())),
    }
}

fn is_real_dir(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|meta| meta.is_dir())
}

/// Makes room for a new file or link. A directory is never replaced by one.
fn clear(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        cleared => cleared,
    }
}

/// The most bytes that are read before an entry.
const MAX_HEADER_BYTES: u64 = 1 << 20;
/// What is read before an entry beyond this counts as its content.
const USUAL_HEADER_BYTES: u64 = 4096;
/// The most bytes in the names of an archive's directories, which are kept in memory.
const MAX_NAME_BYTES: usize = 32 << 20;
/// The name prefix of whiteouts in a layer.
const WHITEOUT: &[u8] = b".wh.";
/// The rest of the name of a whiteout that hides a whole directory.
const OPAQUE: &[u8] = b".wh..opq";

fn refuse<T>(why: impl Into<BoxError>) -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::InvalidData, why))
}
