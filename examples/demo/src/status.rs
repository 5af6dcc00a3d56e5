//! The cluster's state, as `flynn` and `flynn-host` print it.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::testbed::{TestHost, Testbed};

/// Everything a user would miss: apps, their releases, routes and running jobs.
pub(super) async fn inventory(bed: &Testbed) -> Result<Value> {
    let mut apps = BTreeMap::new();
    for app in rows(flynn_json(bed, &["apps"]).await?)? {
        let name = app["name"].as_str().context("an app has a name")?;
        let routes = rows(flynn_json(bed, &["-a", name, "route"]).await?)?;
        let domain = |route: &Value| (route["id"].to_string(), route["domain"].clone());
        let routes: BTreeMap<String, Value> = routes.iter().map(domain).collect();
        let facts = json!({ "release": app["release"], "routes": routes });
        apps.insert(name.to_owned(), facts);
    }
    Ok(json!({ "apps": apps, "jobs": jobs_up(bed).await? }))
}

/// How many jobs of each app and type are up, and whether there is one on every host.
pub(super) async fn jobs_up(bed: &Testbed) -> Result<BTreeMap<String, (u64, bool)>> {
    let mut sums = BTreeMap::new();
    for job in host_rows(bed, "ps").await?.into_iter().filter(is_up) {
        let [app, process] = ["app", "type"].map(|name| job[name].as_str().unwrap_or("-"));
        let (count, is_omni) = sums.entry(format!("{app}/{process}")).or_insert((0, false));
        *count += 1;
        *is_omni = job["omni"] == true;
    }
    Ok(sums)
}

/// Is any job up on this host?
pub(super) async fn on_host(bed: &Testbed, host: &str) -> Result<bool> {
    let jobs = host_rows(bed, "ps").await?;
    Ok(jobs.iter().any(|job| job["host"] == host && is_up(job)))
}

pub(super) async fn hosts_up(bed: &Testbed, count: usize) -> Result<()> {
    let hosts = host_rows(bed, "list").await?;
    let up = hosts.into_iter().filter(is_up).count();
    ensure!(up == count, "{up} of {count} hosts are up");
    Ok(())
}

fn is_up(row: &Value) -> bool {
    row["state"] == "up"
}

/// The position of the host that leads the store; `None` if no host does.
pub(super) async fn leader(bed: &Testbed) -> Result<Option<usize>> {
    let hosts = host_rows(bed, "list").await?;
    let leader = hosts.iter().find(|host| host["raft"] == "leader");
    let is_it = |host: &TestHost| leader.is_some_and(|l| l["id"] == host.id.as_str());
    Ok(bed.hosts().iter().position(is_it))
}

/// What `flynn` prints with `--json`.
pub(super) async fn flynn_json(bed: &Testbed, args: &[&str]) -> Result<Value> {
    let mut command = Command::from(bed.command("flynn"));
    json_of(command.args(args).arg("--json")).await
}

/// The rows that `flynn-host list` or `ps` prints.
async fn host_rows(bed: &Testbed, name: &str) -> Result<Vec<Value>> {
    let mut last = anyhow::anyhow!("there is no host");
    // Any host can tell. A dead machine is silent, so it is asked last.
    let mut hosts: Vec<&TestHost> = bed.hosts().iter().collect();
    hosts.sort_by_key(|host| !host.is_started());
    for host in hosts {
        let mut command = Command::from(bed.command("flynn-host"));
        command
            .args([name, "--json", "--data-dir"])
            .arg(&host.data_dir);
        match json_of(&mut command).await {
            Ok(value) => return rows(value),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn rows(list: Value) -> Result<Vec<Value>> {
    serde_json::from_value(list).context("--json prints a list")
}

async fn json_of(command: &mut Command) -> Result<Value> {
    let output = command.kill_on_drop(true).output().await?;
    if !output.status.success() {
        bail!(
            "{:?} ended with {}: {}",
            command.as_std().get_args().collect::<Vec<_>>(),
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    serde_json::from_slice(&output.stdout).context("--json prints JSON")
}
