//! Commands that change which hosts there are, interrupted at any moment and repeated.

use std::{
    process::{Command, Output, Stdio},
    thread::sleep,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use flynn_discovery::backend::{Prefix, list_all};
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    Scenario,
    fixture::{Cluster, PATIENCE, checked, eventually, says},
    recovery::Daemon,
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Own: what_is_interrupted_ends_well_when_it_is_repeated_and_leaves_nothing,
};

fn what_is_interrupted_ends_well_when_it_is_repeated_and_leaves_nothing() -> Result<()> {
    let mut cluster = Cluster::not_started(3, |_| Ok(()))?;
    cluster.bed.start_host(0)?;
    cluster.bed.start_host(1)?;
    promoted(&mut cluster, 2)?;
    joined_and_removed(&cluster)?;
    recovered(&mut cluster)
}

/// Kills a daemon ever later, until it lives long enough for its host to become a voter.
fn promoted(cluster: &mut Cluster, host: usize) -> Result<()> {
    let mut lives = Duration::from_millis(100);
    let began = Instant::now();
    loop {
        lives = lives * 3 / 2;
        cluster.bed.start_host(host)?;
        let until = Instant::now() + lives;
        while Instant::now() < until {
            if voters(cluster).is_ok_and(|voters| voters == 3) {
                return Ok(());
            }
            sleep(Duration::from_millis(10));
        }
        ensure!(began.elapsed() < PATIENCE, "{}", cluster.daemon_log(host));
        cluster.bed.kill_daemon(host)?;
    }
}

fn joined_and_removed(cluster: &Cluster) -> Result<()> {
    let token = cluster.host_json(0, &["token"])?;
    let token = token["command"].as_str().context("it is a command")?;
    let addr = cluster.bed.hosts()[0].addr.to_string();
    let addr = format!("{}.4", addr.rsplit_once('.').context("an IPv4 address")?.0);
    let data_dir = cluster.dir().join("host4");
    let joined = until_ended(|| {
        let mut join = cluster.command("flynn-host");
        join.args(token.split(' ').skip(1))
            .args(["--id", "host4", "--addr", &addr, "--data-dir"])
            .arg(&data_dir);
        join
    })?;
    checked(joined, "join, when repeated")?;
    let state = || {
        let hosts = cluster.host_json(0, &["list"])?;
        let mut hosts = hosts.as_array().context("a list")?.iter();
        let host = hosts.find(|host| host["id"] == "host4");
        Ok::<_, anyhow::Error>(host.map(|host| host["state"].clone()))
    };
    let becomes = |wanted: &str| {
        eventually(&format!("host4 to be {wanted}"), || {
            let state = state()?;
            ensure!(state == Some(wanted.into()), "{state:?}");
            Ok(())
        })
    };
    let daemon = Daemon::start(cluster, &data_dir)?;
    becomes("up")?;
    drop(daemon);
    becomes("lost")?;

    let removed = until_ended(|| cluster.flynn_host(0, &["remove", "host4"]))?;
    if !removed.status.success() {
        // The one before was killed when all was done.
        let why = String::from_utf8_lossy(&removed.stderr);
        says(&why, &["host4 is not in the cell"])?;
    }
    ensure!(state()?.is_none(), "it is still there");
    eventually("nothing to be left of host4", || {
        let left = keys(cluster, "host4")?;
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })
}

fn recovered(cluster: &mut Cluster) -> Result<()> {
    for host in 0..3 {
        cluster.bed.kill_daemon(host)?;
    }
    let recovered = until_ended(|| cluster.flynn_host(1, &["recover", "--yes"]))?;
    checked(recovered, "recover, when repeated")?;
    cluster.bed.start_host(1)?;
    eventually("the daemon to answer", || cluster.host_json(1, &["list"]))?;
    // The leases of the dead hosts have begun anew, and have not ended yet.
    for host in ["host1", "host3"] {
        checked(cluster.flynn_host(1, &["remove", host]).output()?, "remove")?;
    }
    let hosts = cluster.host_json(1, &["list"])?;
    ensure!(
        hosts.as_array().is_some_and(|hosts| hosts.len() == 1) && hosts[0]["raft"] == "leader",
        "{hosts}"
    );
    Ok(())
}

/// Runs a command again and again, and kills it ever later, until it has ended by itself.
fn until_ended(command: impl Fn() -> Command) -> Result<Output> {
    let mut lives = Duration::from_millis(2);
    loop {
        lives = lives * 6 / 5;
        let mut child = command()
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let until = Instant::now() + lives;
        while Instant::now() < until {
            if child.try_wait()?.is_some() {
                return Ok(child.wait_with_output()?);
            }
            sleep(Duration::from_micros(200));
        }
        child.kill()?;
        child.wait()?;
    }
}

fn voters(cluster: &Cluster) -> Result<usize> {
    let hosts = cluster.host_rows(0, &["list"])?;
    let votes = |host: &&Value| host["raft"] == "leader" || host["raft"] == "follower";
    Ok(hosts.iter().filter(votes).count())
}

/// The keys of the store in which this word is.
fn keys(cluster: &Cluster, word: &str) -> Result<Vec<String>> {
    let store = cluster.store()?;
    let every = Prefix::root();
    let entries = cluster.runtime.block_on(list_all(&store, &every))?;
    let keys = entries.into_iter().map(|entry| entry.key.to_string());
    Ok(keys.filter(|key| key.contains(word)).collect())
}
