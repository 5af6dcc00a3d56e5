//! Logs leave the platform: from `flynn drain add` to a real rsyslog.

use anyhow::{Result, ensure};

use crate::{
    Scenario,
    fixture::{Cluster, eventually, pushed, says},
    syslog_server::{SyslogServer, tally},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Light: an_app_has_its_requests_in_its_log_and_its_drain_and_no_others,
    Beside: no_line_is_lost_when_the_daemon_is_killed_or_the_power_is_cut,
};

/// Adds a drain to an rsyslog at an address that no host has.
pub(crate) fn drained(cluster: &Cluster, app: &str) -> Result<SyslogServer> {
    let mut rsyslog = SyslogServer::rsyslog("127.0.0.99");
    rsyslog.start();
    cluster.flynn(&[
        "-a",
        app,
        "drain",
        "add",
        &format!("syslog://{}", rsyslog.addr),
    ])?;
    Ok(rsyslog)
}

fn an_app_has_its_requests_in_its_log_and_its_drain_and_no_others(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "logged")?;
    let rsyslog = drained(cluster, "logged")?;
    cluster.get("controller", "/ping")?;
    cluster.get("logged", "/needle")?;
    cluster.get("logged", "/hay")?;
    eventually("the job's and the router's line in the drain", || {
        let lines = rsyslog.lines();
        for (process, text) in [("web.", "GET /needle"), ("router.", "path=\"/needle\"")] {
            let mut lines = lines.iter().filter(|it| it.process.starts_with(process));
            ensure!(lines.any(|it| it.app == "logged" && it.text.contains(text)));
        }
        Ok(())
    })?;
    let lines = rsyslog.lines();
    ensure!(
        lines.iter().all(|it| !it.text.contains("controller.")),
        "{lines:?}"
    );

    let log = |args: &[&str]| cluster.flynn(&[&["-a", "logged", "logs"], args].concat());
    let found = log(&["--grep", "/needle", "--since", "1h"])?;
    says(
        &found,
        &[" app[web.", " router[host", "]: id=", "status=200"],
    )?;
    ensure!(found.lines().count() == 2, "{found}");
    // Hosts search first, and then count.
    says(
        &log(&["--grep", "/needle", "-n", "1", "-t", "web"])?,
        &["GET /needle"],
    )?;
    let requests = log(&["-t", "router"])?;
    ensure!(
        requests.lines().all(|it| it.contains("host=\"logged.")),
        "{requests}"
    );

    let api = format!("https://{}:1113/host/jobs", cluster.bed.hosts()[1].addr);
    cluster.flynn(&["-a", "logged", "drain", "add", &api])?;
    eventually("the drain to a host to be refused", || {
        cluster.get("logged", "/")?;
        says(
            &cluster.flynn(&["-a", "logged", "drain"])?,
            &["failing", "own machines only"],
        )
    })?;
    for drain in cluster
        .flynn_json(&["-a", "logged", "drain"])?
        .as_array()
        .into_iter()
        .flatten()
    {
        let id = drain["id"].as_str().unwrap_or_default();
        cluster.flynn(&["-a", "logged", "drain", "remove", id])?;
    }
    Ok(())
}

fn no_line_is_lost_when_the_daemon_is_killed_or_the_power_is_cut() -> Result<()> {
    let mut cluster = Cluster::boot(1)?;
    let count = "#!/bin/sh\nwhile :; do seq 50; sleep 0.1; done\n";
    let files = [("Procfile", "count: ./count\n"), ("count", count)];
    let repository = cluster.repository("counter", &files)?;
    let mut rsyslog = drained(&cluster, "counter")?;
    cluster.push(&repository)?;
    cluster.flynn(&["-a", "counter", "scale", "count=1"])?;
    // The checker fails at the first sequence number that is missing.
    let mut last = 0;
    let mut goes_on = |rsyslog: &SyslogServer| {
        last = eventually("more lines", || {
            let lines = rsyslog.lines();
            let jobs = tally(&lines);
            let now: u64 = jobs.values().map(|job| job.last).sum();
            ensure!(
                now > last + 1000 && jobs.values().all(|job| job.dropped == 0),
                "{jobs:?}"
            );
            Ok(now)
        })?;
        anyhow::Ok(())
    };
    goes_on(&rsyslog)?;

    rsyslog.kill();
    eventually("the drain to fail", || {
        says(
            &cluster.flynn(&["-a", "counter", "drain"])?,
            &["failing", "host1: "],
        )
    })?;
    cluster.bed.kill_daemon(0)?;
    cluster.bed.start_host(0)?;
    rsyslog.start();
    goes_on(&rsyslog)?;

    cluster.runtime.block_on(cluster.bed.cut_power(&[0]))?;
    cluster.bed.start_host(0)?;
    goes_on(&rsyslog)?;
    eventually("the drain to be well", || {
        let drains = cluster.flynn_json(&["-a", "counter", "drain"])?;
        let drain = &drains[0];
        ensure!(
            drain["failing"].is_null()
                && drain["silent_hosts"].is_null()
                && drain["dropped_lines"] == 0,
            "{drain}"
        );
        Ok(())
    })?;
    goes_on(&rsyslog)
}
