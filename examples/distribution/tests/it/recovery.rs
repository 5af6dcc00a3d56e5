//! What is killed comes back, and nobody notices.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::{
    Scenario,
    fixture::{Cluster, checked, eventually, is_soak, pushed, refused, says, web_app},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Own: a_dead_host_goes_unnoticed_and_a_power_cut_is_survived,
    Beside: an_app_waits_for_the_host_of_its_volume_and_finds_its_data_there,
    Beside: a_host_joins_later_and_runs_jobs,
    Beside: jobs_outlive_their_daemon_and_are_found_again,
    Beside: a_followed_log_has_each_line_once_when_the_daemon_or_the_controller_restarts,
    Own: a_daemon_that_stood_still_does_not_end_the_leases_of_others,
};

/// A fourth host is a client of the store.
fn a_host_joins_later_and_runs_jobs() -> Result<()> {
    let cluster = Cluster::boot(3)?;
    let first = &cluster.bed.hosts()[0];
    let data_dir = cluster.dir().join("host4");
    let addr = first.addr.to_string();
    let addr = format!("{}.4", addr.rsplit_once('.').context("an IPv4 address")?.0);
    let token = cluster.host_json(0, &["token"])?;
    let command = token["command"].as_str().context("it is a command")?;
    let output = cluster
        .command("flynn-host")
        .args(command.split(' ').skip(1))
        .args(["--id", "host4", "--addr", &addr, "--data-dir"])
        .arg(&data_dir)
        .output()?;
    checked(output, "flynn-host join")?;
    let _daemon = Daemon::start(&cluster, &data_dir)?;
    let role = || -> Result<String> {
        let hosts = cluster.host_json(0, &["list"])?;
        let fourth = hosts
            .as_array()
            .context("a list")?
            .iter()
            .find(|host| host["id"] == "host4")
            .context("it is not listed")?;
        ensure!(fourth["state"] == "up", "{fourth}");
        Ok(fourth["raft"].as_str().unwrap_or_default().to_owned())
    };
    eventually("the fourth host to be a client of the store", || {
        let role = role()?;
        ensure!(role == "client", "{role}");
        Ok(())
    })?;
    eventually("a router on the fourth host", || {
        let jobs = up(&cluster, 0)?;
        ensure!(
            jobs.iter()
                .any(|job| job["app"] == "router" && job["host"] == "host4"),
            "{jobs:?}"
        );
        Ok(())
    })?;
    Ok(())
}

/// A daemon beside those of the testbed; it and its jobs end with the test.
pub(crate) struct Daemon<'a>(std::process::Child, &'a Cluster, std::path::PathBuf);

impl<'a> Daemon<'a> {
    pub(crate) fn start(cluster: &'a Cluster, data_dir: &std::path::Path) -> Result<Self> {
        let child = cluster
            .command("flynn-host")
            .args(["daemon", "--data-dir"])
            .arg(data_dir)
            .stderr(std::process::Stdio::null())
            .spawn()?;
        Ok(Self(child, cluster, data_dir.to_owned()))
    }
}

impl Drop for Daemon<'_> {
    fn drop(&mut self) {
        let _ = self
            .1
            .runtime
            .block_on(flynn_demo::testbed::kill_all(std::slice::from_ref(&self.2)));
        let _ = self.0.wait();
    }
}

fn up(cluster: &Cluster, host: usize) -> Result<Vec<Value>> {
    let mut jobs = cluster.host_rows(host, &["ps"])?;
    jobs.retain(|job| job["state"] == "up");
    Ok(jobs)
}

fn deploy(cluster: &Cluster, app: &str, copies: u32) -> Result<()> {
    pushed(cluster, app)?;
    cluster.flynn(&["-a", app, "scale", &format!("web={copies}")])?;
    Ok(())
}

fn a_dead_host_goes_unnoticed_and_a_power_cut_is_survived() -> Result<()> {
    let mut cluster = Cluster::boot(3)?;
    deploy(&cluster, "steady", 3)?;
    let releases = cluster.flynn_json(&["-a", "steady", "release"])?;

    let load = cluster.load("steady", "/", 8, 10);
    let dead = 2;
    let id = cluster.bed.hosts()[dead].id.to_string();
    cluster.runtime.block_on(cluster.bed.cut_power(&[dead]))?;
    eventually("three copies on the hosts that are left", || {
        let jobs = up(&cluster, 0)?;
        let copies = jobs
            .iter()
            .filter(|job| job["app"] == "steady" && job["host"] != id.as_str())
            .count();
        ensure!(copies == 3, "{copies} copies");
        Ok(())
    })?;
    cluster.none_failed(load)?;

    // The host comes back, and then the power goes for all.
    cluster.bed.start_host(dead)?;
    cluster.leader_of_three()?;
    cluster
        .runtime
        .block_on(cluster.bed.cut_power(&[0, 1, 2]))?;
    cluster.bed.start_all()?;
    eventually("the app to answer after the power cut", || {
        let (status, body) = cluster.get("steady", "/")?;
        ensure!(status == 200 && body.starts_with("one "), "{status} {body}");
        let jobs = up(&cluster, 0)?;
        ensure!(
            jobs.iter().filter(|job| job["app"] == "steady").count() == 3,
            "{jobs:?}"
        );
        Ok(())
    })?;
    // The app may be back before any controller is.
    let now = eventually("a controller to answer", || {
        cluster.flynn_json(&["-a", "steady", "release"])
    })?;
    ensure!(now == releases, "the releases are others");
    Ok(())
}

fn an_app_waits_for_the_host_of_its_volume_and_finds_its_data_there() -> Result<()> {
    let mut cluster = Cluster::boot(3)?;
    deploy(&cluster, "diary", 1)?;
    let flynn = |args: &[&str]| cluster.flynn(&[&["-a", "diary"], args].concat());
    // Not the first one, which commands ask.
    let (home, id) = (2, cluster.bed.hosts()[2].id.to_string());
    let told = flynn(&["volume", "add", "web", "/data", "1G", "--host", &id])?;
    says(&told, &[&id, "$FLYNN_VOLUME_DATA"])?;
    let in_volume = |cluster: &Cluster, command: &str| {
        let args = ["run", "--mounts-from", "web", "sh", "-c", command];
        cluster.flynn(&[&["-a", "diary"], &args[..]].concat())
    };
    in_volume(&cluster, "echo dear diary > $FLYNN_VOLUME_DATA/page")?;

    // A release that shows what the volume holds.
    let content = web_app("two");
    let show = "open(os.environ['FLYNN_VOLUME_DATA'] + '/page').read() + 'two ' +";
    let serve = content[1].1.replace("'two ' +", show);
    let repository = cluster.dir().join("diary");
    cluster.commit(&repository, &[("serve", &serve)])?;
    cluster.push(&repository)?;
    let is_read = |cluster: &Cluster| {
        let (status, body) = cluster.get("diary", "/")?;
        ensure!(
            status == 200 && body.starts_with("dear diary\n") && body.contains(&id),
            "{status} {body}"
        );
        Ok(())
    };
    eventually("the new release to answer", || is_read(&cluster))?;

    cluster.runtime.block_on(cluster.bed.cut_power(&[home]))?;
    let lost = format!("its volume /data is on {id}, which is down");
    eventually("the app to wait for its volume", || {
        says(&cluster.flynn(&["-a", "diary", "ps"])?, &["blocked", &lost])
    })?;
    let listed = cluster.flynn(&["-a", "diary", "volume"])?;
    says(&listed, &["/data", "1 GiB", &format!("{id} is down")])?;
    // All else is backed up.
    std::fs::write(cluster.dir().join("passphrase"), "correct horse")?;
    let backup = ["backup", "backup", "--passphrase-file", "passphrase"];
    let backup = cluster.flynn_host(0, &backup).output()?;
    refused(
        &backup,
        &["was written, but it lacks volume /data of diary"],
    )?;
    cluster.bed.start_host(home)?;
    eventually("the app to have its data again", || is_read(&cluster))?;

    // Without its data it can go on elsewhere.
    let moved = cluster.flynn(&["-a", "diary", "volume", "move", "/data", "--yes"])?;
    says(&moved, &[&format!("What /data held is still on {id}")])?;
    Ok(())
}

fn jobs_outlive_their_daemon_and_are_found_again() -> Result<()> {
    let mut cluster = Cluster::boot(1)?;
    deploy(&cluster, "survivor", 1)?;
    let (_, before) = cluster.get("survivor", "/")?;
    cluster.bed.kill_daemon(0)?;
    // Without a daemon the job and the router go on.
    let (status, during) = cluster.get("survivor", "/")?;
    ensure!(status == 200 && during == before, "{status} {during}");
    cluster.bed.start_host(0)?;
    eventually("the daemon to know its jobs again", || {
        let jobs = up(&cluster, 0)?;
        ensure!(
            jobs.iter()
                .any(|job| job["app"] == "survivor" && job["restarts"] == 0),
            "{jobs:?}"
        );
        Ok(())
    })?;
    let (_, after) = cluster.get("survivor", "/")?;
    ensure!(
        after == before,
        "another job answers: {after}, not {before}"
    );
    Ok(())
}

fn a_followed_log_has_each_line_once_when_the_daemon_or_the_controller_restarts() -> Result<()> {
    let mut cluster = Cluster::boot(1)?;
    let count = "#!/bin/sh\ni=0; while :; do i=$((i+1)); echo $i; sleep 0.1; done\n";
    let files = [("Procfile", "count: ./count\n"), ("count", count)];
    cluster.push(&cluster.repository("counter", &files)?)?;
    cluster.flynn(&["-a", "counter", "scale", "count=1"])?;
    let path = cluster.dir().join("followed");
    let mut follow = cluster.command("flynn");
    follow.args(["-a", "counter", "log", "-f", "-r", "-t", "count"]);
    // After a failure it ends by itself, for want of a controller.
    let mut follow = follow.stdout(std::fs::File::create(&path)?).spawn()?;
    let numbers = || -> Result<Vec<usize>> {
        let text = std::fs::read_to_string(&path)?;
        let lines = text
            .split_inclusive('\n')
            .filter_map(|it| it.strip_suffix('\n'));
        Ok(lines.filter_map(|it| it.parse().ok()).collect())
    };
    let goes_on = || {
        let before = numbers()?.len();
        eventually("more lines", || {
            ensure!(numbers()?.len() > before + 10, "there are {before}");
            Ok(())
        })
    };
    goes_on()?;
    cluster.bed.stop_daemon(0)?;
    cluster.bed.start_host(0)?;
    goes_on()?;
    cluster.bed.kill_daemon(0)?;
    cluster.bed.start_host(0)?;
    goes_on()?;
    let controllers = || -> Result<Vec<Value>> {
        let jobs = up(&cluster, 0)?.into_iter();
        let jobs = jobs.filter(|job| job["app"] == "controller");
        Ok(jobs.map(|job| job["id"].clone()).collect())
    };
    let old = controllers()?;
    eventually("a new release of the controller", || {
        cluster.flynn(&["-a", "controller", "env", "set", "A=1"])
    })?;
    eventually("the old controller to end", || {
        ensure!(controllers()?.iter().all(|id| !old.contains(id)), "{old:?}");
        Ok(())
    })?;
    goes_on()?;
    follow.kill()?;
    follow.wait()?;
    let numbers = numbers()?;
    ensure!(numbers.iter().copied().eq(1..=numbers.len()), "{numbers:?}");
    Ok(())
}

fn a_daemon_that_stood_still_does_not_end_the_leases_of_others() -> Result<()> {
    use flynn_demo::testbed::processes_of;
    use nix::{
        sys::signal::{Signal, kill},
        unistd::Pid,
    };
    /// Longer than a host's lease, which ends after three seconds.
    const STILL: Duration = Duration::from_secs(5);
    let cluster = Cluster::hosts(3)?;
    let losses = |host| cluster.daemon_log(host).matches("lease was lost").count();
    let leader = cluster.leader_of_three()?;
    // Only the leader ends leases.
    let turns = if is_soak() { 3 } else { 1 };
    for still in (0..turns).map(|turn| (leader + turn) % 3) {
        let others = [(still + 1) % 3, (still + 2) % 3];
        let before = others.map(losses);
        let daemons = processes_of(&[cluster.bed.hosts()[still].data_dir.clone()]);
        ensure!(!daemons.is_empty(), "host {still} does not run");
        for pid in &daemons {
            kill(Pid::from_raw(*pid), Signal::SIGSTOP)?;
        }
        std::thread::sleep(STILL);
        for pid in &daemons {
            kill(Pid::from_raw(*pid), Signal::SIGCONT)?;
        }
        cluster.leader_of_three()?;
        // A lease that was ended wrongly is missed at its next renewal.
        std::thread::sleep(Duration::from_secs(2));
        ensure!(
            others.map(losses) == before,
            "the leases of {others:?} were lost when host {still} went on"
        );
    }
    Ok(())
}
