//! Buildpacks as they were written for Heroku and the first Flynn, unchanged.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

use tempfile::TempDir;

use crate::{
    builds::{Workshop, copy_dir},
    process::Process,
};

/// A buildpack as people publish them: in bash, with a library, a cache, a runtime of its own, and a profile script.
fn hello() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/hello-buildpack")
}

/// Publishes a directory in a repository, as the tag `v1`; its branch has no buildpack any more.
fn publish(files: &Path) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    copy_dir(files, dir.path());
    git(dir.path(), "init -q -b main");
    git(dir.path(), "add -A");
    git(dir.path(), "commit -q -m first");
    git(dir.path(), "tag v1");
    git(dir.path(), "rm -q -r bin");
    git(dir.path(), "commit -q --allow-empty -m second");
    dir
}

fn git(dir: &Path, args: &str) {
    let mut command = Command::new("git");
    command.args(["-c", "user.name=a", "-c", "user.email=a@example.test"]);
    command.args(args.split(' ')).current_dir(dir);
    assert!(command.status().unwrap().success(), "git {args}");
}

fn url(dir: &TempDir, rest: &str) -> String {
    format!("file://{}{rest}", dir.path().display())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_public_buildpack_is_fetched_by_url_and_runs_unchanged() {
    let published = publish(&hello());
    let mut workshop = Workshop::new();
    workshop.file("hello.txt", "Hello from a public buildpack");
    let named = url(&published, "#v1");
    workshop.app_env.insert("BUILDPACK_URL".to_owned(), named);
    workshop.build().await.unwrap();
    let built = workshop.build().await.unwrap();
    assert_eq!(built.kind, "Hello");
    for line in [
        "-----> Hello app detected\n",
        "-----> Installing Hello for heroku-22\n",
        "       build 2 with from the app\n",
        "       web: hello, from the buildpack\n",
    ] {
        assert!(workshop.output.contains(line), "{}", workshop.output);
    }
    let slug = workshop.unpack();
    let mut web = Process::start(slug.path(), &built.processes["web"], &[]);
    let answer = web.get("/hello.txt").await;
    assert!(
        answer.ends_with("Hello from a public buildpack"),
        "{answer}"
    );

    assert_eq!(built.config_vars["GREETING"], "it's on");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_buildpacks_build_in_a_row_and_each_finds_what_those_before_it_export() {
    let published = publish(&hello());
    let files = tempfile::tempdir().unwrap();
    fs::create_dir(files.path().join("bin")).unwrap();
    for (name, text) in [
        ("bin/detect", "#!/bin/sh\necho Second\n"),
        (
            "bin/compile",
            "#!/bin/sh\ncommand -v hello\necho \"EXPORTED=$EXPORTED\"\n",
        ),
    ] {
        let path = files.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    // An archive as code hosts make it, with one directory in it.
    let second = publish(files.path());
    git(
        second.path(),
        "archive --prefix=second-1.0/ -o second.tgz v1",
    );

    let mut workshop = Workshop::new();
    let first = url(&published, "#v1");
    let list = format!(
        "# in this order\n{first}\n{}\nprocfile\n",
        url(&second, "/second.tgz")
    );
    workshop
        .file("hello.txt", "")
        .file("Procfile", "work: sleep 1\n")
        .file(".buildpacks", &list);
    let built = workshop.build().await.unwrap();
    assert_eq!(built.kind, "Hello and Second and Procfile");
    let types: Vec<_> = built.processes.keys().collect();
    assert_eq!(types, ["web", "work"]);
    for line in ["/.hello/bin/hello\n", "\nEXPORTED=a b\n"] {
        assert!(workshop.output.contains(line), "{}", workshop.output);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_buildpack_that_cannot_be_had_is_a_sentence() {
    let published = publish(&hello());
    let nothing = tempfile::tempdir().unwrap();
    for (name, sentence) in [
        (
            url(&published, "#v1"),
            "does not know this app: see what its bin/detect looks for",
        ),
        (
            url(&published, ""),
            "is no buildpack: one has the programs bin/detect, bin/compile and bin/release",
        ),
        (
            url(&nothing, "/shop.git"),
            "the buildpack shop could not be fetched: the last lines above say why",
        ),
        (
            "heroku/nodejs".to_owned(),
            "there is no buildpack heroku/nodejs here",
        ),
        (
            "perl".to_owned(),
            "there is no buildpack perl here: name one of ruby, python, java, php, go, node, static, procfile, or the URL of another",
        ),
    ] {
        let mut workshop = Workshop::new();
        workshop.app_env.insert("BUILDPACK_URL".to_owned(), name);
        let why = workshop.refusal().await;
        assert!(why.contains(sentence), "{why}");
    }
}
