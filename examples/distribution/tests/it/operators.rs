//! What operators ask of a running cell.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::{
    Scenario,
    fixture::{Cluster, checked, curl, eventually, pushed, refused, says},
    platform::load,
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Heavy: what_if_tells_what_would_become_of_jobs_and_changes_nothing,
    Heavy: a_drained_host_gives_its_jobs_away_and_no_request_fails_until_it_has_jobs_again,
    Heavy: the_cell_is_shown_without_secrets_and_only_to_operators,
    Heavy: an_operators_jobs_do_not_join_a_service_that_an_app_has_a_route_to,
};

fn what_if_tells_what_would_become_of_jobs_and_changes_nothing(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "runner")?;
    let wanted = |cluster: &Cluster| cluster.flynn(&["-a", "runner", "scale"]);
    let before = wanted(cluster)?;
    let outcome = cluster.host_json(
        0,
        &["what-if", "lose host host3", "scale runner.web to 500"],
    )?;
    let fates = outcome["jobs"].as_array().context("fates are a list")?;
    let from_host3 = |fate: &&Value| fate["from"] == "host3";
    ensure!(fates.iter().any(|fate| from_host3(&fate)), "{outcome}");
    ensure!(
        fates.iter().all(|fate| fate["to"] != "host3"),
        "something would be placed on a lost host: {outcome}"
    );
    let started = |fate: &&Value| fate["group"] == "runner.web" && fate["from"].is_null();
    let started = fates.iter().filter(started);
    let started: Option<u64> = started.map(|fate| fate["jobs"].as_u64()).sum();
    ensure!(started > Some(10), "{outcome}");
    // Nobody tests on machines with room for so many, and the report says what is lacking.
    let unplaced = outcome["unplaced"].as_array().context("it is a list")?;
    let unplaced = unplaced.iter().find(|it| it["group"] == "runner.web");
    let why = &unplaced.context("all were placed")?["why"];
    says(&why.to_string(), &["hosts can take it", "is free"])?;

    // The same from a file, for a person.
    let snapshot = checked(
        cluster.flynn_host(0, &["cell"]).output()?,
        "flynn-host cell",
    )?;
    let file = cluster.bed.hosts()[0].data_dir.join("cell.json");
    std::fs::write(&file, snapshot.stdout)?;
    let report = cluster
        .command("flynn-host")
        .args(["what-if", "drain host host2", "--cell"])
        .arg(&file)
        .output()?;
    std::fs::remove_file(&file)?;
    let report = checked(report, "flynn-host what-if")?;
    says(
        &String::from_utf8_lossy(&report.stdout),
        &["If you drain host host2", " from host2"],
    )?;
    ensure!(wanted(cluster)? == before, "it scaled the app");
    let hosts = cluster.host_rows(0, &["list"])?;
    ensure!(
        hosts.iter().all(|host| host["state"] == "up"),
        "it drained or lost a host: {hosts:?}"
    );

    let typo = cluster
        .flynn_host(0, &["what-if", "loose zone b"])
        .output()?;
    refused(&typo, &["loose zone b", "say `lose zone b`"])
}

fn a_drained_host_gives_its_jobs_away_and_no_request_fails_until_it_has_jobs_again(
    cluster: &Cluster,
) -> Result<()> {
    pushed(cluster, "runner")?;
    cluster.flynn(&["-a", "runner", "scale", "web=3"])?;
    let host3 = || -> Result<Value> {
        let hosts = cluster.host_rows(0, &["list"])?;
        let host = hosts.iter().find(|host| host["id"] == "host3");
        Ok(host.context("host3 is listed")?.clone())
    };
    ensure!(host3()?["jobs"] != 0, "nothing runs on host3");
    let load = load(cluster, "runner");

    let drained = eventually("the databases of earlier scenarios to be copied", || {
        let drained = cluster.flynn_host(0, &["drain", "host3"]).output()?;
        let said = String::from_utf8_lossy(&drained.stderr).into_owned();
        ensure!(!said.contains("has a copy yet"), "{said}");
        Ok(drained)
    })?;
    let said = String::from_utf8_lossy(&drained.stderr).into_owned();
    ensure!(drained.status.success(), "{said}");
    says(&said, &["Host host3 drains", "has no jobs any more"])?;
    let seen = host3()?;
    ensure!(seen["state"] == "draining" && seen["jobs"] == 0, "{seen}");
    ensure!(
        cluster.flynn_json(&["-a", "runner", "scale"])?["web"] == 3,
        "the app was scaled"
    );
    // What is started now is started elsewhere.
    cluster.flynn(&["-a", "runner", "scale", "web=4"])?;
    ensure!(host3()?["jobs"] == 0, "a job was placed on it");

    checked(
        cluster.flynn_host(0, &["undrain", "host3"]).output()?,
        "undrain",
    )?;
    eventually("host3 to have a router again", || {
        let seen = host3()?;
        ensure!(seen["state"] == "up" && seen["jobs"] != 0, "{seen}");
        Ok(())
    })?;
    cluster.flynn(&["-a", "runner", "scale", "web=1"])?;
    cluster.none_failed(load)?;

    for command in ["drain", "undrain"] {
        let typo = cluster.flynn_host(0, &[command, "host33"]).output()?;
        refused(&typo, &["host33 is not in the cell", "flynn-host list"])?;
    }
    Ok(())
}

fn the_cell_is_shown_without_secrets_and_only_to_operators(cluster: &Cluster) -> Result<()> {
    let host = &cluster.bed.hosts()[0];
    let cell = checked(
        cluster.flynn_host(0, &["cell"]).output()?,
        "flynn-host cell",
    )?
    .stdout;
    let cell = String::from_utf8(cell)?;
    ensure!(!cell.contains("BEGIN"), "a certificate or a key is in it");
    let said = |mut curl: Command| -> Result<String> {
        let output = curl.args(["-w", "\n%{http_code}"]).output()?;
        Ok(String::from_utf8(checked(output, "curl")?.stdout)?)
    };
    let mut nobody = Command::new("curl");
    nobody.args(["-sSk", &format!("https://{}:1113/cell", host.addr)]);
    says(&said(nobody)?, &["401"])?;
    // Parts of the platform renew their certificates without showing one. If they could not, they would fail only after 30 days.
    let mut renewal = Command::new("curl");
    let signed = std::fs::read_to_string(host.data_dir.join("certificate.pem"))?;
    let begin = signed.find("-----BEGIN CERTIFICATE").context("it is PEM")?;
    renewal.args(["-sSk", &format!("https://{}:1111/renew", host.addr)]);
    renewal.args(["--json", &serde_json::to_string(&signed[begin..])?]);
    says(&said(renewal)?, &["403", "runs no part of the platform"])?;
    let mut other_host = curl(host, "/cell");
    other_host
        .arg("--cert")
        .arg(host.data_dir.join("certificate.pem"));
    says(
        &said(other_host)?,
        &["403", "the host of host1 may not do this"],
    )?;
    let shown = said(curl(host, "/cell"))?;
    let (json, status) = shown.rsplit_once('\n').context("curl adds the status")?;
    ensure!(status == "200", "{shown}");
    let shown: Value = serde_json::from_str(json)?;
    let jobs = shown["jobs"].as_array().context("jobs are a list")?;
    ensure!(!jobs.is_empty() && shown["version"] == 1, "{shown}");
    let specs = shown["specs"].as_array().context("specs are a list")?;
    let is_bare = |spec: &Value| {
        let empty = |part: &Value| {
            part.is_null() || part.as_object().is_some_and(serde_json::Map::is_empty)
        };
        empty(&spec["env"])
    };
    ensure!(specs.iter().all(is_bare), "an environment is in it");
    Ok(())
}

fn an_operators_jobs_do_not_join_a_service_that_an_app_has_a_route_to(
    cluster: &Cluster,
) -> Result<()> {
    cluster.flynn(&["create", "--remote", "", "lurker"])?;
    let route = [
        "route",
        "add",
        "http",
        "--service",
        "lurker-db",
        "lurker.test",
    ];
    cluster.flynn(&[&["-a", "lurker"], &route[..]].concat())?;
    let run = ["run", "--name", "lurker-db", "sleep", "1000"];
    refused(
        &cluster.flynn_host(0, &run).output()?,
        &["belongs to app lurker"],
    )?;
    let run = ["run", "--name", "blobstore", "sleep", "1000"];
    refused(
        &cluster.flynn_host(0, &run).output()?,
        &["belongs to the platform"],
    )?;

    // An admin may publish an operator's service, and the operator may still change it.
    let run = |count| {
        let run = ["run", "--name", "wiki", "--count", count, "sleep", "1000"];
        let output = cluster.flynn_host(0, &run).output()?;
        anyhow::ensure!(output.status.success(), "{output:?}");
        Ok(())
    };
    run("1")?;
    let route = "-a lurker route add http --service wiki wiki.test";
    cluster.flynn(&Vec::from_iter(route.split(' ')))?;
    run("2")?;
    cluster.flynn_host(0, &["stop", "wiki"]).output()?;
    Ok(())
}
