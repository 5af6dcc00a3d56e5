//! The platform's own parts are apps: what `flynn scale` does to them while requests go on.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use flynn_demo::testbed::{load::Load, processes_of};

use crate::{
    Scenario,
    fixture::{Cluster, eventually, is_soak, pushed, says},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Heavy: its_parts_are_scaled_up_and_down_and_no_request_fails,
    Heavy: a_new_release_of_the_router_takes_over_without_a_gap,
    Heavy: apps_and_parts_of_the_platform_restart_and_no_request_fails,
    Heavy: deployments_in_a_row_fail_no_request,
    Heavy: top_shows_the_requests_of_an_app_as_the_routers_tell_them,
    Heavy: a_log_that_nobody_reads_does_not_stop_the_router,
    Heavy: a_part_that_nobody_can_do_without_is_not_scaled_to_nothing,
};

/// How many jobs of an app are up on each host, as the hosts' own command tells it.
fn on_hosts(cluster: &Cluster, app: &str) -> Result<BTreeMap<String, usize>> {
    let jobs = cluster.host_json(0, &["ps"])?;
    let mut hosts = BTreeMap::new();
    for job in jobs.as_array().context("jobs are a list")? {
        if job["app"] == app {
            ensure!(job["state"] == "up", "{job}");
            *hosts.entry(job["host"].to_string()).or_default() += 1;
        }
    }
    Ok(hosts)
}

/// The ids of an app's jobs that are up.
fn up(cluster: &Cluster, app: &str) -> Result<Vec<String>> {
    let jobs = cluster.flynn_json(&["-a", app, "ps"])?;
    let up = jobs.as_array().context("jobs are a list")?.iter();
    let up = up.filter(|job| job["state"] == "up");
    Ok(up.map(|job| job["id"].to_string()).collect())
}

pub(crate) fn load(cluster: &Cluster, app: &str) -> Load {
    cluster.load(app, "/", 4, 2)
}

fn its_parts_are_scaled_up_and_down_and_no_request_fails(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "runner")?;
    let hosts = cluster.bed.hosts().len();
    let load = load(cluster, "runner");
    // The router runs its count on every host: two of them share the host's port.
    for (app, process, is_omni, counts) in [
        ("controller", "web", false, [3, 1, 2]),
        ("scheduler", "scheduler", false, [1, 3, 2]),
        ("router", "edge", true, [2, 3, 1]),
    ] {
        for count in counts {
            let context = || format!("scaling {app} to {process}={count}");
            let wish = format!("{process}={count}");
            let output = cluster
                .flynn_output(&["-a", app, "scale", &wish])
                .with_context(context)?;
            let said = String::from_utf8_lossy(&output.stderr).into_owned();
            ensure!(output.status.success(), "{}: {said}", context());
            says(
                &said,
                &[&format!("Scaling {process}"), &format!("to {count}")],
            )?;
            let each = if is_omni { hosts } else { 1 };
            eventually("the hosts' ps to show the new count", || {
                let seen = on_hosts(cluster, app)?;
                ensure!(seen.values().sum::<usize>() == count * each, "{seen:?}");
                ensure!(!is_omni || seen.values().all(|n| *n == count), "{seen:?}");
                Ok(())
            })
            .with_context(context)?;
            let shown = cluster.flynn_json(&["-a", app, "scale"])?;
            ensure!(shown[process] == count, "{shown}");
        }
    }
    cluster.none_failed(load)
}

fn a_new_release_of_the_router_takes_over_without_a_gap(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "runner")?;
    let before = up(cluster, "router")?;
    let load = load(cluster, "runner");
    cluster.flynn(&["-a", "router", "env", "set", "TRUSTED_PROXIES=0.0.0.0/0"])?;
    eventually("the old routers to be gone", || {
        let now = up(cluster, "router")?;
        ensure!(
            now.len() == before.len() && now.iter().all(|job| !before.contains(job)),
            "{now:?}"
        );
        Ok(())
    })?;
    cluster.none_failed(load)?;
    // The new ones believe a proxy that its client came by HTTPS.
    let domain = format!("runner.{}", cluster.bed.domain());
    let redirect = |whether: &str| {
        let option = format!("--redirect-http={whether}");
        cluster.flynn(&["-a", "runner", "route", "update", &domain, &option])
    };
    let status = |router: &str, scheme: &str| -> Result<String> {
        let mut curl = Command::new("curl");
        curl.args(["-s", "-o", "/dev/null", "-w", "%{http_code}"]);
        curl.args(["-H", &format!("Host: {domain}")]);
        curl.args(["-H", &format!("X-Forwarded-Proto: {scheme}")]);
        curl.arg(format!("http://{router}/"));
        Ok(String::from_utf8(curl.output()?.stdout)?)
    };
    let routers = cluster.bed.router_addrs();
    redirect("yes")?;
    let answers = eventually("clients of HTTP to be sent to HTTPS", || {
        let answers = [status(&routers[0], "http")?, status(&routers[0], "https")?];
        ensure!(answers == ["308", "200"], "{answers:?}");
        Ok(())
    });
    redirect("no")?;
    // For the next scenario.
    for router in &routers {
        eventually("HTTP to be served again", || {
            says(&status(router, "http")?, &["200"])
        })?;
    }
    answers
}

fn apps_and_parts_of_the_platform_restart_and_no_request_fails(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "runner")?;
    let load = load(cluster, "runner");
    // The app ends as soon as it is asked to, whatever it has to answer.
    let slow = cluster.load("runner", "/slow", 4, 2);
    for app in ["runner", "scheduler", "controller", "router"] {
        let before = up(cluster, app)?;
        cluster.flynn(&["-a", app, "restart"])?;
        let now = up(cluster, app)?;
        ensure!(
            now.len() == before.len() && now.iter().all(|job| !before.contains(job)),
            "{app}: {now:?}"
        );
    }
    cluster.none_failed(slow)?;
    cluster.none_failed(load)
}

/// Three of them, or a hundred with `FLYNN_SOAK`.
fn deployments_in_a_row_fail_no_request(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "runner")?;
    let count = if is_soak() { 100 } else { 3 };
    let load = load(cluster, "runner");
    for n in 0..count {
        cluster.flynn(&["-a", "runner", "env", "set", &format!("TURN={n}")])?;
    }
    cluster.none_failed(load)
}

fn top_shows_the_requests_of_an_app_as_the_routers_tell_them(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "runner")?;
    let load = load(cluster, "runner");
    eventually("top to show requests", || {
        let shown = cluster.flynn_json(&["-a", "runner", "top"])?;
        let route = &shown[0]["routes"][0];
        ensure!(route["requests_per_second"].as_f64() > Some(0.0), "{shown}");
        ensure!(route["p99_ms"].is_number(), "{shown}");
        ensure!(shown[0]["memory_bytes"].as_u64() > Some(0), "{shown}");
        Ok(())
    })?;
    cluster.none_failed(load)?;
    let table = cluster.flynn(&["top"])?;
    says(&table, &["REQ/S", "controller", "runner"])
}

/// A stopped shim stands for a disk that stalls: it does not take the lines that the router writes for each request.
fn a_log_that_nobody_reads_does_not_stop_the_router(cluster: &Cluster) -> Result<()> {
    const AT_ONCE: usize = 100;
    let host = &cluster.bed.hosts()[0];
    // An old router may still be on its way out.
    let shims: Vec<String> = processes_of(std::slice::from_ref(&host.data_dir))
        .into_iter()
        .filter_map(|pid| {
            let above = |pid: &str| {
                let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
                let mut lines = status.lines();
                let name = lines.next()?.strip_prefix("Name:\t")?.to_owned();
                let parent = lines.find_map(|line| line.strip_prefix("PPid:"))?;
                Some((name, parent.trim().to_owned()))
            };
            let (name, parent) = above(&pid.to_string())?;
            // In a container, its init stands between the two.
            let parent = match above(&parent)? {
                (init, shim) if init == ".init" => shim,
                _ => parent,
            };
            (name == "flynn-router").then_some(parent)
        })
        .collect();
    let signal = |name: &str| Command::new("kill").arg(name).args(&shims).status();
    signal("-STOP")?;
    let asked = (|| {
        let mut stream = TcpStream::connect(&cluster.bed.router_addrs()[0])?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        let requests = "GET / HTTP/1.1\r\nHost: nobody\r\n\r\n".repeat(AT_ONCE);
        for _ in 0..60 {
            stream.write_all(requests.as_bytes())?;
            let mut answers = String::new();
            while answers.matches(" (request ").count() < AT_ONCE || !answers.ends_with(")\n") {
                let mut some = [0; 65536];
                let read = stream.read(&mut some)?;
                ensure!(read > 0, "the router ended the connection");
                answers.push_str(std::str::from_utf8(&some[..read])?);
            }
        }
        Ok(())
    })();
    signal("-CONT")?;
    asked.context("requests while the log is not read")?;
    eventually("the log to say what it lacks", || {
        says(
            &cluster.flynn(&["-a", "router", "log"])?,
            &["lines of this log were dropped"],
        )
    })
}

/// Without a router nobody could undo it.
fn a_part_that_nobody_can_do_without_is_not_scaled_to_nothing(cluster: &Cluster) -> Result<()> {
    for (app, wish) in [
        ("router", "edge=0"),
        ("controller", "web=0"),
        ("scheduler", "scheduler=0"),
    ] {
        let before = cluster.flynn_json(&["-a", app, "scale"])?;
        let refused = cluster.flynn_output(&["-a", app, "scale", wish])?;
        ensure!(refused.status.code() == Some(1), "{refused:?}");
        let said = String::from_utf8_lossy(&refused.stderr).into_owned();
        ensure!(said.trim().lines().count() == 1, "{said}");
        says(
            &said,
            &[app, "cannot be scaled to nothing", "1 is the least"],
        )?;
        let after = cluster.flynn_json(&["-a", app, "scale"])?;
        ensure!(after == before, "{app}: {before} became {after}");
    }
    Ok(())
}
