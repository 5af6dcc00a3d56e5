//! Archives and layers that reach outside of their root, or exceed a limit.

use super::*;
use crate::image::unpack::unpack_over;

#[tokio::test]
async fn nothing_is_written_outside_of_the_root() {
    use EntryType::{Directory, Fifo, Link, Regular, Symlink};
    let evil: &[&[(&str, EntryType, &str)]] = &[
        &[("../evil", Regular, "x")],
        &[("/evil", Regular, "x")],
        &[("a/../../evil", Regular, "x")],
        &[("out", Symlink, ".."), ("out/evil", Regular, "x")],
        &[("out", Symlink, "/tmp"), ("out/evil", Regular, "x")],
        &[("hard", Link, "../evil")],
        &[("hard", Link, "/etc/passwd")],
        &[("soft", Symlink, "/etc"), ("hard", Link, "soft/passwd")],
        &[("soft", Symlink, "/etc/passwd"), ("hard", Link, "soft")],
        &[("pipe", Fifo, "")],
        &[
            ("d", Symlink, "/tmp"),
            ("d/", Directory, ""),
            ("d/../../evil", Regular, "x"),
        ],
    ];
    for entries in evil {
        let f = fixture();
        let error = f.unpack(entries).await.unwrap_err();
        assert!(
            matches!(error, Error::Artifact { .. }),
            "{entries:?}: {error}"
        );
        assert!(!f.dir.path().join("evil").exists(), "{entries:?}");
    }
}

#[tokio::test]
async fn a_relative_link_may_lead_out_as_an_absolute_one_may() {
    let f = fixture();
    let link = ("a/out", EntryType::Symlink, "../../usr/bin/env");
    f.unpack(&[link]).await.unwrap();
    assert!(f.root.join("a/out").is_symlink());
}

#[tokio::test]
async fn a_link_is_replaced_not_written_through() {
    let f = fixture();
    let victim = f.dir.path().join("victim");
    fs::write(&victim, "untouched").unwrap();
    let target = victim.display().to_string();
    f.unpack(&[
        ("file", EntryType::Symlink, &target),
        ("file", EntryType::Regular, "new"),
        ("python", EntryType::Symlink, "/usr/bin/python3"),
    ])
    .await
    .unwrap();
    assert_eq!(fs::read_to_string(&victim).unwrap(), "untouched");
    assert_eq!(fs::read_to_string(f.root.join("file")).unwrap(), "new");
    let python = fs::read_link(f.root.join("python")).unwrap();
    assert_eq!(python, Path::new("/usr/bin/python3"));
}

#[test]
fn an_archive_beyond_the_limits_is_refused() {
    let f = fixture();
    let bytes = archive(&[
        ("a", EntryType::Regular, "12345"),
        ("b", EntryType::Regular, "12345"),
    ]);
    for (entries, max_bytes, why) in [(1, 10, "more than 1 entries"), (2, 9, "more than 9 bytes")] {
        let limits = UnpackLimits {
            entries,
            bytes: max_bytes,
            ..UnpackLimits::default()
        };
        let error = unpack(&*bytes, &f.root, limits).unwrap_err();
        assert!(error.to_string().contains(why), "{error}");
    }
}

#[tokio::test]
async fn a_small_archive_does_not_become_a_large_file() {
    let f = fixture();
    let hole = File::create(f.dir.path().join("hole")).unwrap();
    hole.set_len(1 << 30).unwrap();
    let packed = std::process::Command::new("tar")
        .args(["--create", "--sparse", "--format=gnu", "hole"])
        .current_dir(f.dir.path())
        .output()
        .unwrap();
    let artifact = f.artifact(&packed.stdout);
    let error = f
        .store()
        .prepare(&[artifact], Some(&f.root))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("sparse"), "{error}");
}

#[test]
fn a_sparse_file_in_the_pax_format_is_refused() {
    let f = fixture();
    let hole = File::create(f.dir.path().join("hole")).unwrap();
    hole.set_len(1 << 20).unwrap();
    let packed = std::process::Command::new("tar")
        .args(["--create", "--sparse", "--format=pax", "hole"])
        .current_dir(f.dir.path())
        .output()
        .unwrap();
    let error = unpack(&*packed.stdout, &f.root, UnpackLimits::default()).unwrap_err();
    assert!(error.to_string().contains("is a sparse file"), "{error}");
}

#[tokio::test]
async fn a_layer_changes_the_mode_of_nothing_outside() {
    if !rustix::process::geteuid().is_root() {
        return; // nobody else may give files to the users of images
    }
    let f = fixture();
    let victim = f.dir.path().join("victim");
    fs::create_dir_all(victim.join("inner")).unwrap();
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    fs::set_permissions(victim.join("inner"), fs::Permissions::from_mode(0o700)).unwrap();
    let target = victim.display().to_string();
    let layer = archive(&[
        ("x/inner", EntryType::Directory, ""),
        ("x", EntryType::Symlink, &target),
    ]);
    let limits = UnpackLimits::default();
    unpack_over(&*layer, &f.root, limits, Owner::Image, &[]).unwrap();
    assert_eq!(fs::read_link(f.root.join("x")).unwrap(), victim);
    assert_eq!(mode(&victim.join("inner")), 0o700);
}

#[tokio::test]
async fn a_name_that_is_too_long_and_directories_without_end_are_refused() {
    let f = fixture();
    let mut long = Header::new_gnu();
    long.set_entry_type(EntryType::GNULongName);
    let name = vec![b'a'; 2 << 20];
    long.set_size(name.len() as u64);
    long.set_cksum();
    let mut builder = Builder::new(Vec::new());
    builder.append(&long, &*name).unwrap();
    let artifact = f.artifact(&builder.into_inner().unwrap());
    let error = f.store().prepare(&[artifact], Some(&f.root)).await;
    assert!(error.unwrap_err().to_string().contains("too long"));

    let deep = archive(&[("a/b/c/d/e/f", EntryType::Regular, "")]);
    let limits = UnpackLimits {
        entries: 5,
        ..UnpackLimits::default()
    };
    let error = unpack(&*deep, &f.root, limits);
    assert!(
        error
            .unwrap_err()
            .to_string()
            .contains("more than 5 entries")
    );
}

/// `count` entries of one directory, whose name is `name`.
fn directories(name: &str, count: usize) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    for _ in 0..count {
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::Directory);
        header.set_size(0);
        builder.append_data(&mut header, name, io::empty()).unwrap();
    }
    builder.into_inner().unwrap()
}

#[test]
fn the_names_of_directories_do_not_fill_the_memory() {
    let name = format!("{}/", "a".repeat(250)).repeat(15);
    let many = directories(&name, 10_000);
    let error = unpack(&*many, &fixture().root, UnpackLimits::default()).unwrap_err();
    assert!(error.to_string().contains("names"), "{error}");
}

#[test]
fn large_headers_count_as_content() {
    let mut builder = Builder::new(Vec::new());
    let comment = [("comment", &*vec![b'a'; 100_000])];
    builder.append_pax_extensions(comment).unwrap();
    let padded = [&builder.get_ref()[..], &directories("a", 1)].concat();
    let limits = UnpackLimits {
        bytes: 50_000,
        ..UnpackLimits::default()
    };
    let error = unpack(&*padded, &fixture().root, limits).unwrap_err();
    assert!(error.to_string().contains("50000 bytes"), "{error}");
}

#[test]
fn a_layer_does_not_learn_which_files_the_host_has() {
    if !rustix::process::geteuid().is_root() {
        return; // nobody else may give files to the users of images
    }
    let f = fixture();
    let below = f.dir.path().join("below");
    fs::create_dir_all(below.join("host/etc")).unwrap();
    fs::write(below.join("host/etc/passwd"), "its own").unwrap();
    let layer = archive(&[
        ("host", EntryType::Symlink, "/"),
        ("x", EntryType::Link, "host/etc/passwd"),
    ]);
    let limits = UnpackLimits::default();
    unpack_over(&*layer, &f.root, limits, Owner::Image, &[below]).unwrap();
    assert_eq!(fs::read_to_string(f.root.join("x")).unwrap(), "its own");
}

#[test]
fn absolute_names_in_a_layer_begin_at_its_root() {
    if !rustix::process::geteuid().is_root() {
        return; // nobody else may give files to the users of images
    }
    let f = fixture();
    let victim = f.dir.path().join("victim");
    fs::write(&victim, "untouched").unwrap();
    let name = victim.to_str().unwrap();
    let layer = archive(&[
        ("/", EntryType::Directory, ""),
        (name, EntryType::Regular, "its own"),
        ("again", EntryType::Link, name),
    ]);
    let limits = UnpackLimits::default();
    unpack_over(&*layer, &f.root, limits, Owner::Image, &[]).unwrap();
    assert_eq!(fs::read_to_string(f.root.join("again")).unwrap(), "its own");
    assert_eq!(fs::read_to_string(&victim).unwrap(), "untouched");

    for entry in [
        ("/../victim", EntryType::Regular, "x"),
        ("hard", EntryType::Link, "/etc/passwd"),
    ] {
        let layer = archive(&[entry]);
        unpack_over(&*layer, &f.root, limits, Owner::Image, &[]).unwrap_err();
    }
}

#[test]
fn a_hard_link_to_a_symbolic_link_in_a_layer_is_not_followed() {
    if !rustix::process::geteuid().is_root() {
        return; // nobody else may give files to the users of images
    }
    let f = fixture();
    let layer = archive(&[
        ("soft", EntryType::Symlink, "/etc/passwd"),
        ("hard", EntryType::Link, "soft"),
    ]);
    unpack_over(&*layer, &f.root, UnpackLimits::default(), Owner::Image, &[]).unwrap();
    assert!(f.root.join("hard").is_symlink());
}

#[tokio::test]
async fn all_layers_of_an_image_share_one_limit() {
    if !rustix::process::geteuid().is_root() {
        return; // nobody else may give files to the users of images
    }
    let f = fixture();
    let layer = archive(&[("a", EntryType::Regular, "12345")]);
    let limits = UnpackLimits {
        bytes: 9,
        ..UnpackLimits::default()
    };
    let unpack = |limits| unpack_over(&*layer, &f.root, limits, Owner::Image, &[]);
    let left = unpack(limits).unwrap();
    unpack(left).unwrap_err();
}
