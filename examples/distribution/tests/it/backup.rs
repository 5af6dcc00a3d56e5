//! A platform in a file, and out of it again.

use std::{
    fs,
    path::Path,
    process::{Command, Output},
};

use anyhow::{Context as _, Result, ensure};
use flynn_discovery::{
    Backend as _,
    backend::{Condition, Key},
};

use crate::{
    Scenario,
    fixture::{Cluster, checked, curl, eventually, pushed, refused, says, web_app},
    images,
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Beside: a_platform_is_restored_on_other_hosts_and_a_damaged_backup_starts_no_app,
    Beside: a_damaged_record_does_not_stop_a_backup,
    Beside: an_incomplete_backup_replaces_no_file,
    Beside: a_restore_does_not_wait_for_what_was_down_at_the_backup,
    Beside: a_volume_that_cannot_be_read_or_written_stops_no_backup_and_no_restore,
    Beside: a_restore_sends_no_key_to_the_old_floating_address,
    Beside: a_damaged_blob_does_not_stop_a_backup,
    Beside: a_restore_starts_no_app_before_each_server_has_the_blobs,
    Beside: a_missing_volume_is_reported_and_begins_empty_only_on_request,
};

fn a_damaged_record_does_not_stop_a_backup() -> Result<()> {
    let cluster = Cluster::boot(1)?;
    put(&cluster, "controller/state/releases/damaged", "{")?;
    let made = checked(back_up(&cluster, "whole")?, "backup")?;
    says(&String::from_utf8(made.stderr)?, &["releases/damaged"])?;

    // A link or a device is not replaced.
    std::os::unix::fs::symlink("whole", cluster.dir().join("link"))?;
    refused(&back_up(&cluster, "link")?, &["not a regular file"])?;

    // The data of an app may be missing then.
    put(&cluster, "controller/state/volumes/damaged", "{")?;
    refused(
        &back_up(&cluster, "partial")?,
        &["was written", "volumes/damaged"],
    )?;
    ensure!(cluster.dir().join("partial").exists(), "there is no file");
    Ok(())
}

fn an_incomplete_backup_replaces_no_file() -> Result<()> {
    let cluster = Cluster::boot(1)?;
    // A database without servers.
    let provider = r#"{"id": "1", "name": "lost", "url": "discovery://datastores/redis"}"#;
    put(&cluster, "controller/providers/lost", provider)?;
    let resource = r#"{"id": "2", "name": "lost", "provider": "1", "external_id": "dblost"}"#;
    put(&cluster, "controller/resources/lost", resource)?;
    let file = cluster.dir().join("nightly");
    fs::write(&file, "complete")?;
    let output = back_up(&cluster, "nightly")?;
    ensure!(fs::read(&file)? == b"complete", "it was replaced");
    refused(&output, &["has nothing of", "nightly.incomplete"])?;
    ensure!(file.with_extension("incomplete").exists(), "it is lost");

    let small = cluster.dir().join("small");
    fs::create_dir(&small)?;
    let _disk = crate::faults::Mounted::new(&small, "size=4k")?;
    refused(&back_up(&cluster, "small/nightly")?, &["does not fit"])
}

fn a_damaged_blob_does_not_stop_a_backup() -> Result<()> {
    let cluster = Cluster::boot(1)?;
    let data_dir = &cluster.bed.hosts()[0].data_dir;
    pushed(&cluster, "diary")?;
    deploy_pictured(&cluster)?;
    for entry in fs::read_dir(data_dir.join("blobs/blobs"))? {
        let entry = entry?;
        let is_kind = |kind| entry.file_name().to_string_lossy().starts_with(kind);
        let is_layer = is_kind("images%") && entry.metadata()?.len() > 100_000;
        if is_kind("slugs%") || is_layer {
            fs::remove_file(entry.path())?;
        }
    }
    put_on_host(&cluster, "/blobs/slugs/rotten", "content")?;
    let blob = data_dir.join("blobs/blobs/slugs%rotten");
    let mut bytes = fs::read(&blob)?;
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&blob, bytes)?;
    put_on_host(&cluster, "/blobs/images/short", "content")?;
    fs::write(data_dir.join("blobs/blobs/images%short"), "")?;
    refused(
        &back_up(&cluster, "partial")?,
        &[
            "was written",
            "slugs/rotten",
            "images/short",
            "the current release of diary",
            "the current release of pictured",
        ],
    )?;
    ensure!(cluster.dir().join("partial").exists(), "there is no file");
    Ok(())
}

fn a_restore_starts_no_app_before_each_server_has_the_blobs() -> Result<()> {
    let mut old = Cluster::boot(1)?;
    put_on_host(&old, "/blobs/slugs/one", "content")?;
    checked(back_up(&old, "backup")?, "backup")?;
    old.stop()?;

    let new = Cluster::hosts(3)?;
    let last = &new.bed.hosts()[2];
    let blob = last.data_dir.join("blobs/blobs/slugs%one");
    fs::create_dir_all(blob.join("in the way"))?;
    let mut restore = new.flynn_host(0, &["restore", "backup", "-n", "3"]);
    restore.args(["--passphrase-file", "passphrase"]);
    restore.current_dir(old.dir());
    let why = ["only the platform's own apps run", &last.addr.to_string()];
    refused(&restore.output()?, &why)?;
    let bootstrap = new.bed.bootstrap().output()?;
    refused(&bootstrap, &["a restore has not finished"])?;
    refused(&back_up(&new, "half")?, &["a restore has not finished"])?;
    fs::remove_dir_all(&blob)?;
    checked(restore.output()?, "restore")?;
    ensure!(blob.is_file(), "the last server lacks the blob");
    Ok(())
}

fn a_restore_does_not_wait_for_what_was_down_at_the_backup() -> Result<()> {
    let mut old = Cluster::boot(1)?;
    let request =
        serde_json::json!({"cpu_millis": 0, "memory_bytes": 1_u64 << 50, "disk_bytes": 0});
    let service = serde_json::json!({"args": ["true"], "request": request});
    put_on_host(&old, "/cell/services/giant", &service.to_string())?;
    checked(back_up(&old, "backup")?, "backup")?;
    old.stop()?;

    let new = Cluster::hosts(1)?;
    let mut restore = new.flynn_host(0, &["restore", "backup"]);
    restore.args(["--passphrase-file", "passphrase"]);
    let restored = checked(restore.current_dir(old.dir()).output()?, "restore")?;
    says(
        &String::from_utf8(restored.stderr)?,
        &["The backup was made at 2", "giant was down at the backup"],
    )
}

/// A stranger may have that address by now.
fn a_restore_sends_no_key_to_the_old_floating_address() -> Result<()> {
    let mut old = Cluster::boot(1)?;
    // No host takes this address, because the hosts have IPv4.
    old.flynn(&["-a", "router", "env", "set", "FLOATING_ADDRESS=::1"])?;
    checked(back_up(&old, "backup")?, "backup")?;
    old.stop()?;

    let new = Cluster::hosts(1)?;
    let restore = |more: &[&str]| {
        let mut restore = new.flynn_host(0, &["restore", "backup"]);
        restore.args(["--passphrase-file", "passphrase"]).args(more);
        restore.current_dir(old.dir()).output()
    };
    refused(
        &restore(&["--without-volume", "typo"])?,
        &["no volume typo"],
    )?;
    let said = String::from_utf8(checked(restore(&[])?, "restore")?.stderr)?;
    ensure!(!said.contains("An earlier restore"), "{said}");
    let config = fs::read_to_string(new.bed.flynnrc())?;
    ensure!(!config.contains("::1"), "the key goes to that address");
    Ok(())
}

fn a_volume_that_cannot_be_read_or_written_stops_no_backup_and_no_restore() -> Result<()> {
    let mut old = Cluster::boot(1)?;
    pushed(&old, "diary")?;
    old.flynn(&["-a", "diary", "volume", "add", "web", "/data"])?;
    let listed = old.flynn_json(&["-a", "diary", "volume"])?;
    let field = |name: &str| listed[0][name].as_str().context("a volume has it");
    let (owner, id) = (field("app")?, field("id")?);
    let volumes = old.bed.hosts()[0].data_dir.join("volumes");
    checked(back_up(&old, "backup")?, "backup")?;
    // tar could not unpack such a path, and dies on much longer ones.
    let mut deep = Command::new("mkdir");
    deep.args(["-p", &format!("{}/", "x".repeat(250)).repeat(20)]);
    checked(
        deep.current_dir(volumes.join(owner).join(id)).output()?,
        "mkdir",
    )?;
    refused(
        &back_up(&old, "backup")?,
        &[
            "lacks volume /data of diary",
            "4,095 bytes",
            "backup.incomplete",
        ],
    )?;
    old.flynn(&["-a", "diary", "scale", "web=0"])?;
    old.flynn(&["-a", "diary", "volume", "remove", "/data"])?;
    let made = checked(back_up(&old, "without")?, "a backup after the removal")?;
    says(
        &String::from_utf8(made.stderr)?,
        &["lacks volume /data", "was removed"],
    )?;
    old.stop()?;

    let new = Cluster::hosts(1)?;
    let in_the_way = new.bed.hosts()[0].data_dir.join("volumes").join(owner);
    fs::create_dir_all(new.bed.hosts()[0].data_dir.join("volumes"))?;
    fs::write(&in_the_way, "")?;
    let mut restore = new.flynn_host(0, &["restore", "backup"]);
    restore.args(["--passphrase-file", "passphrase"]);
    restore.current_dir(old.dir());
    refused(&restore.output()?, &[&format!("--without-volume {id}")])?;
    fs::remove_file(in_the_way)?;
    let restored = checked(restore.args(["--without-volume", id]).output()?, "restore")?;
    says(
        &String::from_utf8(restored.stderr)?,
        &["Left empty: volume /data"],
    )
}

fn put_on_host(cluster: &Cluster, path: &str, body: &str) -> Result<()> {
    let mut put = curl(&cluster.bed.hosts()[0], path);
    put.args(["-f", "-X", "PUT", "-d", body]);
    checked(put.output()?, path).map(drop)
}

fn a_missing_volume_is_reported_and_begins_empty_only_on_request() -> Result<()> {
    let cluster = Cluster::boot(1)?;
    pushed(&cluster, "diary")?;
    let on_diary = |args: &[&str]| cluster.flynn(&[&["-a", "diary"], args].concat());
    on_diary(&["scale", "web=0"])?;
    on_diary(&["volume", "add", "web", "/data"])?;
    on_diary(&["scale", "web=1"])?;
    checked(back_up(&cluster, "nightly")?, "backup")?;

    let listed = cluster.flynn_json(&["-a", "diary", "volume"])?;
    let owner = listed[0]["app"].as_str().context("a volume has an app")?;
    let volumes = cluster.bed.hosts()[0].data_dir.join("volumes");
    fs::remove_dir_all(volumes.join(owner))?;
    refused(
        &back_up(&cluster, "nightly")?,
        &["lacks volume /data of diary", "nightly.incomplete"],
    )?;
    on_diary(&["scale", "web=0"])?;
    // A new size is no request for an empty volume.
    on_diary(&["volume", "add", "web", "/data", "2G"])?;
    says(&on_diary(&["volume"])?, &["missing on"])?;

    on_diary(&["volume", "remove", "/data"])?;
    on_diary(&["volume", "add", "web", "/data"])?;
    on_diary(&["scale", "web=1"])?;
    checked(back_up(&cluster, "nightly")?, "backup")?;

    let new = Cluster::hosts(1)?;
    let mut restore = new.flynn_host(0, &["restore", "nightly.incomplete"]);
    restore.args(["--passphrase-file", "passphrase", "--timeout", "40"]);
    let restored = checked(restore.current_dir(cluster.dir()).output()?, "restore")?;
    let id = listed[0]["id"].as_str().context("a volume has an id")?;
    says(
        &String::from_utf8(restored.stdout)?,
        &["Jobs still wait", id],
    )?;
    says(
        &String::from_utf8(restored.stderr)?,
        &[
            "The backup lacks volume /data of diary",
            id,
            "incomplete when it was made: it lacks volume /data",
        ],
    )
}

fn put(cluster: &Cluster, key: &str, value: &'static str) -> Result<()> {
    let (store, key) = (cluster.store()?, Key::parse(key)?);
    let put = store.put(&key, value.into(), Condition::Any);
    cluster.runtime.block_on(put)?;
    Ok(())
}

/// Backs up to a file in the cluster's directory.
fn back_up(cluster: &Cluster, file: &str) -> Result<Output> {
    fs::write(cluster.dir().join("passphrase"), "correct horse")?;
    let args = ["backup", file, "--passphrase-file", "passphrase"];
    Ok(cluster.flynn_host(0, &args).output()?)
}

fn a_platform_is_restored_on_other_hosts_and_a_damaged_backup_starts_no_app() -> Result<()> {
    let mut old = Cluster::in_process()?;
    let files = web_app("one");
    let page = "open(os.environ['FLYNN_VOLUME_DATA'] + '/page').read() + 'one ' +";
    let serve = files[1].1.replace("'one ' +", page);
    let repository = old.repository("diary", &[("Procfile", &files[0].1), ("serve", &serve)])?;
    old.push(&repository)?;
    let on_diary = |args: &[&str]| old.flynn(&[&["-a", "diary"], args].concat());
    on_diary(&["env", "set", "GREETING=hello"])?;
    on_diary(&["volume", "add", "web", "/data", "1G", "--host", "host3"])?;
    let write =
        "cd $FLYNN_VOLUME_DATA && echo dear diary > page && head -c 1000000 /dev/zero > large";
    on_diary(&["run", "--mounts-from", "web", "sh", "-c", write])?;

    old.add_database("diary", "postgres")?;
    let ask = |cluster: &Cluster, query: &str| {
        cluster.flynn(&["-a", "diary", "pg", "psql", "--", "-Atc", query])
    };
    eventually("the database to take writes", || {
        ask(
            &old,
            "create table if not exists notes as select 'dear database' as text",
        )
        .map(drop)
    })?;

    old.add_database("diary", "redis")?;
    on_diary(&["resource", "rotate", "redis"])?;
    eventually("Redis to take writes", || {
        says(
            &on_diary(&["redis", "cli", "set", "note", "dear Redis"])?,
            &["OK"],
        )
    })?;

    deploy_pictured(&old)?;

    // A service without an app, in an image whose source is gone later.
    let image = old.dir().join("image");
    let built = Command::new("sh")
        .args(["-ec", IMAGE])
        .arg(&image)
        .output()?;
    checked(built, "making an image")?;
    let uri = format!("docker-archive:{}", image.display());
    old.host_json(0, &["run", "--name", "keeper", &uri, "sleep", "1000"])?;

    let (file, passphrase) = (old.dir().join("backup"), old.dir().join("passphrase"));
    fs::write(&passphrase, "correct horse\n")?;
    let run = |cluster: &Cluster, command: &str, file: &Path, passphrase: &Path| {
        let mut command = cluster.flynn_host(0, &[command]);
        command.arg(file).arg("--passphrase-file");
        command.arg(passphrase).output()
    };
    let made = checked(run(&old, "backup", Path::new("-"), &passphrase)?, "backup")?;
    fs::write(&file, &made.stdout)?;
    let told = String::from_utf8_lossy(&made.stderr);
    says(
        &told,
        &["apps: 11", "slugs: 1, images: 2, volumes: 1, databases: 2;"],
    )?;
    // What is new in the store must be given a class.
    for warning in ["Left out:", "is damaged", "The backup lacks"] {
        ensure!(!told.contains(warning), "{told}");
    }
    // The log of a trial server is shown only if the trial fails.
    ensure!(!told.contains("Ready to accept connections"), "{told}");

    // Only the next backup has this.
    ask(&old, "update notes set text = 'too late'")?;

    // A database whose trial fails does not keep the platform from its backup.
    let broken = tempfile::tempdir()?;
    std::os::unix::fs::symlink("/bin/false", broken.path().join("redis-server"))?;
    let path = format!("{}:{}", broken.path().display(), std::env::var("PATH")?);
    let args = ["backup", "spoiled", "--passphrase-file", "passphrase"];
    // Nor does an image whose source is gone.
    fs::remove_file(&image)?;
    let spoiled = old.flynn_host(0, &args).env("PATH", path).output()?;

    refused(
        &spoiled,
        &[
            "was written, but it lacks the image",
            "it has only an older copy",
            "diary-redis",
        ],
    )?;
    let present = run(&old, "restore", &file, &passphrase)?;
    refused(&present, &["has a platform already"])?;
    old.stop()?;
    let new = Cluster::hosts(1)?;
    let wrong = old.dir().join("wrong");
    fs::write(&wrong, "battery staple")?;
    refused(
        &run(&new, "restore", &file, &wrong)?,
        &["the passphrase is not"],
    )?;
    // The later backup is damaged, so the operator falls back to the earlier one.
    let whole = fs::read(old.dir().join("spoiled"))?;
    let mut changed = whole.clone();
    changed[1000] ^= 1;
    let damaged = old.dir().join("damaged");
    fs::write(&damaged, changed)?;
    let output = run(&new, "restore", &damaged, &passphrase)?;
    refused(&output, &["damaged or cut off"])?;
    fs::write(&damaged, &whole[..whole.len() - 1])?;
    let output = run(&new, "restore", &damaged, &passphrase)?;
    let why = ["only the platform's own apps run", "damaged or cut off"];
    refused(&output, &why)?;

    let restored = run(&new, "restore", &file, &passphrase)?;
    let restored = checked(restored, "restore")?;
    says(
        &String::from_utf8(restored.stdout)?,
        &["apps: 11", "slugs: 1, images: 2, volumes: 1, databases: 2;"],
    )?;
    // At once, and with the key that the restore has made.
    for name in ["pictured", "keeper"] {
        let jobs = new.host_json(0, &["ps", name])?;
        ensure!(jobs[0]["state"] == "up", "{name}: {jobs}");
    }
    says(&new.flynn(&["apps"])?, &["diary", "pictured"])?;
    let in_registry = format!("docker://images.{}:8080/pictured:one", new.bed.domain());
    let pulled = format!("dir:{}", new.dir().join("pulled").display());
    eventually("the registry to have the tag", || {
        images::skopeo(&new, new.dir(), &in_registry, &pulled)
    })?;
    let answers = |version: &str| {
        let (status, body) = new.get("diary", "/")?;
        let expected = format!("dear diary\n{version} hello host1-");
        ensure!(
            status == 200 && body.starts_with(&expected),
            "{status} {body}"
        );
        Ok(())
    };
    eventually("the app to answer", || answers("one"))?;

    // The users' key is lost; theirs for git is as it was.
    new.bootstrap(&["--new-key"])?;
    says(&new.flynn(&["-a", "diary", "volume"])?, &["/data", "host1"])?;
    eventually("the database to be there", || {
        says(&ask(&new, "select text from notes")?, &["dear database"])?;
        let note = new.flynn(&["-a", "diary", "redis", "cli", "get", "note"])?;
        says(&note, &["dear Redis"])
    })?;
    let url = Command::new("git")
        .args(["remote", "get-url", "flynn"])
        .current_dir(&repository)
        .output()?;
    let url = String::from_utf8(checked(url, "git remote")?.stdout)?;
    let [from, to] = [&old, &new].map(|cluster| cluster.bed.hosts()[0].addr.to_string());
    let url = url.trim().replace(&from, &to);
    old.git(&repository, &["remote", "set-url", "flynn", &url])?;
    old.commit(
        &repository,
        &[("serve", &serve.replace("'one ' +", "'two ' +"))],
    )?;
    old.push(&repository)?;
    eventually("the new version to answer", || answers("two"))
}

/// Makes an image of one program.
const IMAGE: &str = r#"
cd "$(mktemp -d)"
mkdir -p root/bin
cp /bin/busybox root/bin/sleep
tar -C root -cf layer.tar .
layer=$(sha256sum layer.tar | cut -c-64)
echo '{"config":{"Env":["PATH=/bin"]},"rootfs":{"type":"layers","diff_ids":["sha256:'$layer'"]}}' > config.json
echo '[{"Config":"config.json","RepoTags":null,"Layers":["layer.tar"]}]' > manifest.json
tar -cf "$0" manifest.json config.json layer.tar
rm -r "$PWD"
"#;

/// Makes the app `pictured`, which runs an image of the platform's registry.
fn deploy_pictured(cluster: &Cluster) -> Result<()> {
    cluster.flynn(&["create", "pictured", "-y"])?;
    let tagged = format!("images.{}:8080/pictured:one", cluster.bed.domain());
    let layout = images::image(cluster.dir(), "one")?;
    images::skopeo(
        cluster,
        cluster.dir(),
        &layout,
        &format!("docker://{tagged}"),
    )?;
    cluster.flynn(&["-a", "pictured", "deploy", "image", &tagged])?;
    Ok(())
}
