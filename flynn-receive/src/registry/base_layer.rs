//! The base layer of an exported slug, copied from this machine: hosts run slugs with the same programs.

use std::{
    collections::BTreeSet,
    env::consts::ARCH,
    ffi::OsStr,
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Read as _},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, symlink},
    },
    path::{Path, PathBuf},
};

/// Copies into `below` what the slug in `own/app` needs: a shell with the usual tools, and the languages that its files
/// name. The libraries that only its own programs need go to `own`.
pub(super) fn copy_for(own: &Path, below: &Path) -> io::Result<()> {
    for dir in ["etc", "tmp", "usr/bin", "var/tmp"] {
        fs::create_dir_all(below.join(dir))?;
    }
    fs::write(below.join("etc/passwd"), "root:x:0:0:root:/app:/bin/sh\n")?;
    for dir in ["bin", "lib", "lib32", "lib64", "libx32", "sbin"] {
        // Recreate this machine's links, such as `/bin` to `/usr/bin`.
        if let Ok(target) = fs::read_link(Path::new("/").join(dir)) {
            symlink(target, below.join(dir))?;
        }
    }
    let (app, mut scripted) = (own.join("app"), BTreeSet::new());
    for_each_file(&app, &mut |file| {
        let line = first_line(file);
        let languages = LANGUAGES.iter().map(|(language, _)| *language);
        scripted.extend(languages.filter(|language| line.contains(language)));
        Ok(())
    })?;
    let named = |language: &str| {
        scripted.contains(language) || has_file(&app, &format!(".profile.d/{language}.sh"))
    };
    let mut chosen = BTreeSet::new();
    let languages = LANGUAGES.iter().filter(|(language, paths)| {
        let is_there = || found(Path::new(paths[0])).iter().any(|it| it.exists());
        named(language) && is_there() && chosen.insert(language)
    });
    let wanted = languages.flat_map(|(_, paths)| *paths).chain(SYSTEM);
    for path in wanted {
        for path in found(Path::new(path)) {
            copy(&path, &[below])?;
        }
    }
    for tool in TOOLS.split_whitespace() {
        copy(&Path::new("/usr/bin").join(tool), &[below])?;
    }
    if named("java") {
        let java = fs::canonicalize("/usr/bin/java")?;
        copy(java.ancestors().nth(2).unwrap_or(&java), &[below])?;
    }
    if has_file(&app, ".flynn/static-server") {
        // It is looked for by this name.
        let server = below.join("usr/bin/flynn-receive");
        // Not by its path, where a new package may have replaced it.
        fs::copy("/proc/self/exe", &server)?;
        copy_libraries(&server, &[below])?;
    }
    let mut libraries = BTreeSet::new();
    for_each_file(&app, &mut |file| add_libraries(file, &mut libraries))?;
    copy_named(&libraries, &[below, own])
}

/// Has the slug this file? Links do not count: they would tell its maker which files this machine has.
fn has_file(app: &Path, file: &str) -> bool {
    let is_real =
        |path: &Path| fs::symlink_metadata(app.join(path)).is_ok_and(|it| !it.is_symlink());
    Path::new(file).ancestors().all(is_real)
}

/// Visits all regular files below a directory. A list of their paths might not fit into memory.
fn for_each_file(dir: &Path, visit: &mut impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            for_each_file(&entry.path(), visit)?;
        } else if kind.is_file() {
            visit(&entry.path())?;
        }
    }
    Ok(())
}

/// The `#!` line of a script; empty for other files.
fn first_line(file: &Path) -> String {
    let mut line = Vec::new();
    let read =
        File::open(file).and_then(|it| BufReader::new(it.take(200)).read_until(b'\n', &mut line));
    match read {
        Ok(_) if line.starts_with(b"#!") => String::from_utf8_lossy(&line).into_owned(),
        _ => String::new(),
    }
}

/// The paths that match `path`, whose last part may end in `*`.
fn found(path: &Path) -> Vec<PathBuf> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let Some(prefix) = name.strip_suffix('*') else {
        return vec![path.to_owned()];
    };
    let entries = path.parent().map(fs::read_dir).into_iter().flatten();
    let entries = entries.flatten().flatten();
    let named = entries.filter(|it| it.file_name().to_string_lossy().starts_with(prefix));
    named.map(|it| it.path()).collect()
}

/// Copies a file or directory of this machine into the last of `layers`, unless one of them has it. The targets of links and the
/// libraries of programs are copied too. Files that are missing, or that not everybody may read, are skipped.
fn copy(path: &Path, layers: &[&Path]) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok(());
    };
    let Ok(parent) = fs::canonicalize(parent) else {
        return Ok(());
    };
    let path = parent.join(name);
    let Ok(kind) = fs::symlink_metadata(&path).map(|it| it.file_type()) else {
        return Ok(());
    };
    if !is_public(&path) {
        return Ok(());
    }
    if kind.is_dir() {
        for entry in fs::read_dir(&path)? {
            let entry = entry?.path();
            let name = entry.file_name().unwrap_or_default().to_string_lossy();
            if !LEFT_OUT.iter().any(|it| name.starts_with(it)) {
                copy(&entry, layers)?;
            }
        }
        return Ok(());
    }
    let inside = path.strip_prefix("/").unwrap_or(&path);
    let is_there = |layer: &&Path| fs::symlink_metadata(layer.join(inside)).is_ok();
    let Some(to) = layers.last().map(|layer| layer.join(inside)) else {
        return Ok(());
    };
    if layers.iter().any(is_there) {
        return Ok(());
    }
    fs::create_dir_all(to.parent().unwrap_or(&to))?;
    if kind.is_symlink() {
        let target = fs::read_link(&path)?;
        symlink(&target, to)?;
        return copy(&parent.join(target), layers);
    }
    if kind.is_file() {
        fs::copy(&path, &to)?;
        copy_libraries(&to, layers)?;
    }
    Ok(())
}

/// May every user of this machine read it? Operators keep private keys in `/etc/ssl/certs`, too.
fn is_public(path: &Path) -> bool {
    let allows = |path, bit| fs::symlink_metadata(path).is_ok_and(|it| it.mode() & bit != 0);
    allows(path, 0o004) && path.ancestors().skip(1).all(|dir| allows(dir, 0o001))
}

/// Copies the libraries that a program or library names.
fn copy_libraries(program: &Path, layers: &[&Path]) -> io::Result<()> {
    let mut libraries = BTreeSet::new();
    add_libraries(program, &mut libraries)?;
    copy_named(&libraries, layers)
}

fn copy_named(libraries: &BTreeSet<Vec<u8>>, layers: &[&Path]) -> io::Result<()> {
    let multiarch = format!("/usr/lib/{ARCH}-linux-gnu");
    for name in libraries {
        for dir in [&*multiarch, "/usr/lib", "/usr/lib64"] {
            copy(&Path::new(dir).join(OsStr::from_bytes(name)), layers)?;
        }
    }
    Ok(())
}

/// Adds the names of the libraries that a program needs, also of those that it only opens when it runs. The names are read
/// and nothing is run: the program may be anybody's.
fn add_libraries(program: &Path, libraries: &mut BTreeSet<Vec<u8>>) -> io::Result<()> {
    const MAX_LIBRARIES: usize = 10_000;
    let (mut file, mut text) = (BufReader::new(File::open(program)?), Vec::new());
    if !file.fill_buf()?.starts_with(b"\x7fELF") {
        return Ok(());
    }
    loop {
        text.clear();
        file.by_ref().take(100).read_until(0, &mut text)?;
        match text.pop() {
            None => return Ok(()),
            Some(0) => {}
            // Too long for a name.
            Some(_) => {
                file.skip_until(0)?;
                continue;
            }
        }
        let is_library = (text.starts_with(b"lib") || text.starts_with(b"ld-"))
            && text.windows(3).any(|it| it == b".so")
            && !text.contains(&b'/');
        if is_library && libraries.insert(text.clone()) && libraries.len() > MAX_LIBRARIES {
            let why = format!("the app's programs name more than {MAX_LIBRARIES} libraries");
            return Err(io::Error::other(why));
        }
    }
}

/// The programs of `/usr/bin` that every slug gets.
const TOOLS: &str = "awk basename bash cat chmod cp cut date dirname env find grep head hostname id ln ls mkdir \
    mktemp mv nproc readlink rm sed seq sh sleep sort tail tee touch tr uname wc xargs";

/// The other files that every slug gets.
const SYSTEM: &[&str] = &[
    "/etc/mime.types",
    "/usr/lib/locale/C.utf8",
    "/usr/lib/ssl/certs",
    "/usr/lib/ssl/openssl.cnf",
    "/usr/share/zoneinfo",
];

/// The files for each language. A slug gets them if it has the language's profile or scripts. Of several entries for a language, it
/// gets the first whose first path exists, as `PATH` would choose.
const LANGUAGES: &[(&str, &[&str])] = &[
    ("java", &["/usr/bin/java"]),
    (
        "node",
        &[
            "/usr/local/bin/node",
            "/usr/local/bin/npm",
            "/usr/local/lib/node_modules/npm",
        ],
    ),
    (
        "node",
        &[
            "/usr/bin/node",
            "/usr/bin/npm",
            "/usr/lib/node_modules/npm",
            "/usr/share/nodejs",
        ],
    ),
    (
        "php",
        &[
            "/usr/bin/php*",
            "/usr/lib/lighttpd",
            "/usr/lib/php",
            "/usr/sbin/lighttpd",
            "/usr/share/php*",
        ],
    ),
    ("python", &["/usr/bin/python3*", "/usr/lib/python3.*"]),
    (
        "ruby",
        &[
            "/usr/bin/ruby*",
            "/usr/bin/bundle*",
            "/usr/bin/puma",
            "/usr/bin/rackup",
            "/usr/lib/aarch64-linux-gnu/ruby*",
            "/usr/lib/ruby",
            "/usr/lib/x86_64-linux-gnu/ruby*",
            "/usr/share/rubygems-integration",
        ],
    ),
];

/// The prefixes of files that only developers need.
const LEFT_OUT: &[&str] = &["config-3", "ct.sym", "jmods", "src.zip"];

#[cfg(test)]
mod tests {
    use std::{io::Write as _, os::unix::fs::PermissionsExt as _};

    use super::*;

    #[test]
    fn a_slug_that_names_libraries_without_end_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let [own, below] = ["own", "below"].map(|name| dir.path().join(name));
        fs::create_dir_all(own.join("app")).unwrap();
        let mut file = io::BufWriter::new(File::create(own.join("app/program")).unwrap());
        file.write_all(b"\x7fELF\0").unwrap();
        (0..20_000).for_each(|number| write!(file, "lib{number}.so\0").unwrap());
        drop(file);
        let error = copy_for(&own, &below).unwrap_err();
        assert!(error.to_string().contains("libraries"), "{error}");
    }

    #[test]
    fn a_slug_gets_only_the_node_that_its_jobs_run() {
        let dir = tempfile::tempdir().unwrap();
        let [own, below] = ["own", "below"].map(|name| dir.path().join(name));
        fs::create_dir_all(own.join("app/.profile.d")).unwrap();
        fs::write(own.join("app/.profile.d/node.sh"), "").unwrap();
        copy_for(&own, &below).unwrap();
        let places = ["usr/local/bin/node", "usr/bin/node"];
        let found_in = |root: &Path| places.map(|it| root.join(it).exists());
        let [local, debian] = found_in(Path::new("/"));
        assert_eq!(found_in(&below), [local, debian && !local]);
    }

    #[test]
    fn a_link_in_a_slug_does_not_tell_whether_the_host_has_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let [own, below] = ["own", "below"].map(|name| dir.path().join(name));
        for (dir, link) in [(".profile.d", "node.sh"), (".flynn", "static-server")] {
            fs::create_dir_all(own.join("app").join(dir)).unwrap();
            symlink("/etc/passwd", own.join("app").join(dir).join(link)).unwrap();
        }
        copy_for(&own, &below).unwrap();
        for program in ["local/bin/node", "bin/node", "bin/flynn-receive"] {
            assert!(!below.join("usr").join(program).exists(), "{program}");
        }
    }

    #[test]
    fn only_files_that_everybody_may_read_are_copied() {
        let dir = tempfile::tempdir().unwrap();
        let [certs, private, layer] = ["certs", "private", "layer"].map(|it| dir.path().join(it));
        for (dir, mode) in [(dir.path(), 0o755), (&certs, 0o755), (&private, 0o710)] {
            fs::create_dir_all(dir).unwrap();
            fs::set_permissions(dir, fs::Permissions::from_mode(mode)).unwrap();
        }
        let files = [certs.join("ca"), certs.join("key"), private.join("key")];
        for (file, mode) in files.iter().zip([0o644, 0o600, 0o644]) {
            fs::write(file, "").unwrap();
            fs::set_permissions(file, fs::Permissions::from_mode(mode)).unwrap();
        }
        symlink(&files[2], certs.join("link")).unwrap();
        copy(&certs, &[&layer]).unwrap();
        let copied = files.map(|it| layer.join(it.strip_prefix("/").unwrap()).exists());
        assert_eq!(copied, [true, false, false]);
    }

    #[test]
    fn a_large_program_is_not_held_in_memory() {
        let peak_mib = || {
            let status = fs::read_to_string("/proc/self/status").unwrap();
            let mut words = status.split_once("VmHWM:").unwrap().1.split_whitespace();
            words.next().unwrap().parse::<u64>().unwrap() / 1024
        };
        let dir = tempfile::tempdir().unwrap();
        let (program, layer) = (dir.path().join("program"), dir.path().join("layer"));
        let mut file = File::create(&program).unwrap();
        file.write_all(b"\x7fELF").unwrap();
        let mib = vec![b'x'; 1 << 20];
        (0..256).for_each(|_| file.write_all(&mib).unwrap());
        file.write_all(b"\0libc.so.6\0").unwrap();

        let before = peak_mib();
        copy_libraries(&program, &[&layer]).unwrap();
        assert!(peak_mib() - before < 128);
        assert!(layer.join("usr").exists(), "the library is found");
    }
}
