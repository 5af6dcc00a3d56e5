//! From the release before this one to this one, host by host, under load. `make upgrade-test` says in `FLYNN_PREVIOUS` where the
//! programs of the release before are.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead as _, BufReader},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context as _, Result, ensure};
use flynn_demo::testbed::{bin_dir, processes_of};
use serde_json::Value;

use crate::{
    Scenario,
    blobs::slugs,
    fixture::{Cluster, eventually, pushed, says, web_app},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Own: hosts_are_upgraded_one_after_the_other_and_no_request_fails,
};

/// The programs of the release before, if somebody built them.
pub(crate) fn previous() -> Option<PathBuf> {
    std::env::var_os("FLYNN_PREVIOUS").map(PathBuf::from)
}

fn hosts_are_upgraded_one_after_the_other_and_no_request_fails() -> Result<()> {
    let previous = previous().context("FLYNN_PREVIOUS is not set: run `make upgrade-test`")?;
    let mut cluster = Cluster::not_started(3, |_| Ok(()))?;
    // Not in `/tmp`, of which each job has its own; and jobs are users of their own, who must get through.
    let programs = tempfile::tempdir_in(bin_dir())?;
    fs::set_permissions(programs.path(), fs::Permissions::from_mode(0o755))?;
    install(&previous, programs.path())?;
    cluster.bed.use_programs(programs.path().to_owned());
    cluster.bed.start_all()?;
    let mut cluster = cluster.with_platform()?;
    pushed(&cluster, "hello")?;
    cluster.flynn(&["-a", "hello", "scale", "web=3"])?;

    let load = cluster.load("hello", "/", 4, 20);
    let mut users = jobs(&cluster, &["hello"])?;
    // Hosts of one machine share the programs: from now on, old daemons start jobs with new ones.
    install(&bin_dir(), programs.path())?;
    for host in 0..3 {
        // What breaks off is finished by the next attempt.
        let breaks_off = match host {
            0 => Some(RESTART),
            1 => None,
            _ => Some("The app scheduler runs"),
        };
        if let Some(here) = breaks_off {
            upgrade(&mut cluster, host, Some(here))?;
        }
        let said = upgrade(&mut cluster, host, None)?;
        same(&users, &jobs(&cluster, &["hello"])?)?;
        match host {
            0 => {
                says(&said, &["but host2 runs ", ", host3 runs "])?;
                // Both releases have a part in this.
                cluster.flynn(&["-a", "hello", "env", "set", "GREETING=mixed"])?;
                eventually("the variable to reach the app", || {
                    says(&cluster.get("hello", "/")?.1, &["mixed"])
                })?;
                push(&cluster, "two")?;
                users = jobs(&cluster, &["hello"])?;
            }
            1 => says(&said, &["but host3 runs "])?,
            _ => says(
                &said,
                &["The app router runs", "All hosts and the platform run"],
            )?,
        }
    }
    cluster.none_failed(load)?;
    same(&users, &jobs(&cluster, &["hello"])?)?;

    for host in 0..3 {
        let slugs = slugs(&cluster, host)?;
        ensure!(slugs.len() == 2, "host {host} has {slugs:?}");
    }
    push(&cluster, "three")?;
    all_are_new(&cluster, programs.path())?;
    // Whoever types it again learns that there is nothing to do.
    let before = jobs(&cluster, &[])?;
    let said = upgrade(&mut cluster, 0, None)?;
    ensure!(said.lines().count() == 1, "{said}");
    same(&before, &jobs(&cluster, &[])?)?;
    Ok(())
}

/// Pushes another version of the app.
fn push(cluster: &Cluster, version: &str) -> Result<()> {
    let repository = cluster.dir().join("hello");
    cluster.commit(&repository, &[("serve", &web_app(version)[1].1)])?;
    // Just after the receivers were replaced, nobody may take it yet.
    eventually("a push", || cluster.push(&repository))?;
    eventually("the new version to answer", || {
        says(&cluster.get("hello", "/")?.1, &[version])
    })
}

/// Replaces programs as a package manager does: what runs goes on.
fn install(from: &Path, programs: &Path) -> Result<()> {
    for program in fs::read_dir(from)? {
        let program = program?.path();
        let name = program.file_name().context("a file has a name")?;
        let is_ours = name.to_string_lossy().starts_with("flynn") || name == "sdutil";
        if !is_ours || program.extension().is_some() || !program.is_file() {
            continue;
        }
        let new = programs.join("new");
        fs::hard_link(&program, &new).or_else(|_| fs::copy(&program, &new).map(drop))?;
        fs::rename(&new, programs.join(name))?;
        // Two links to one file are not renamed.
        let _ = fs::remove_file(&new);
    }
    Ok(())
}

/// Types `flynn-host upgrade` on a host, and restarts its daemon when that asks for it. What it said. It is killed as soon as it has
/// said `last`.
fn upgrade(cluster: &mut Cluster, host: usize, last: Option<&str>) -> Result<String> {
    let mut command = cluster.flynn_host(host, &["upgrade"]);
    let mut upgrade = command.stderr(Stdio::piped()).spawn()?;
    let said = BufReader::new(upgrade.stderr.take().context("it is piped")?);
    let mut all = String::new();
    for line in said.lines() {
        let line = line?;
        all = all + &line + "\n";
        if last.is_some_and(|last| line.contains(last)) {
            upgrade.kill()?;
            upgrade.wait()?;
            return Ok(all);
        }
        if line.contains(RESTART) {
            cluster.bed.kill_daemon(host)?;
            cluster.bed.start_host(host)?;
        }
    }
    let status = upgrade.wait()?;
    ensure!(
        status.success(),
        "flynn-host upgrade ended with {status}: {all}"
    );
    Ok(all)
}

const RESTART: &str = "Restart this host's daemon";

/// Every daemon, and every part of the platform, runs the programs that were installed last.
fn all_are_new(cluster: &Cluster, programs: &Path) -> Result<()> {
    let mut found = BTreeMap::new();
    for name in ["host", "controller", "scheduler", "router", "receive"] {
        let name = format!("flynn-{name}");
        found.insert(fs::metadata(programs.join(&name))?.ino(), (name, 0));
    }
    for process in processes_of(&cluster.bed.data_dirs()) {
        let exe = PathBuf::from(format!("/proc/{process}/exe"));
        let (Ok(file), Ok(path)) = (fs::metadata(&exe), fs::read_link(&exe)) else {
            continue;
        };
        match found.get_mut(&file.ino()) {
            Some((_, count)) => *count += 1,
            None => {
                let path = path.display().to_string();
                let is_part = found.values().any(|(name, _)| path.contains(name));
                ensure!(!is_part, "{path} is of the release before");
            }
        }
    }
    ensure!(found.values().all(|(_, count)| *count >= 2), "{found:?}");
    Ok(())
}

/// No job is another one, or was started again.
fn same<T: PartialEq + std::fmt::Debug>(before: &T, after: &T) -> Result<()> {
    ensure!(
        before == after,
        "jobs were restarted: {before:#?} became {after:#?}"
    );
    Ok(())
}

/// The jobs that are up, of one app or of all, and how often each was started again.
fn jobs(cluster: &Cluster, app: &[&str]) -> Result<BTreeMap<String, Value>> {
    let jobs = cluster.host_json(0, &[&["ps"], app].concat())?;
    let jobs = jobs.as_array().context("jobs are a list")?.iter();
    let job = |job: &Value| {
        Some((
            format!("{} {}", job["app"], job["id"].as_str()?),
            job["restarts"].clone(),
        ))
    };
    let is_up = |job: &&Value| job["state"] == "up";
    jobs.filter(is_up)
        .map(|it| job(it).context("a job has an id"))
        .collect()
}
