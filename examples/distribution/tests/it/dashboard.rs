//! The dashboard as a part of the platform. What it shows is tested in its own crate.

use std::fs;

use anyhow::{Result, ensure};
use flynn_discovery::{
    Backend as _,
    backend::{Key, Op},
};
use serde_json::Value;

use crate::{
    Scenario,
    fixture::{Cluster, checked, eventually, says},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Beside: an_upgrade_adds_it_when_no_user_has_its_name,
};

fn an_upgrade_adds_it_when_no_user_has_its_name() -> Result<()> {
    let cluster = Cluster::hosts(1)?;
    let mut steps: Vec<Value> = serde_json::from_str(include_str!("../../bootstrap.json"))?;
    steps.retain(|step| step["id"] != "dashboard" && step["app"] != "dashboard");
    let manifest = cluster.dir().join("without.json");
    fs::write(&manifest, serde_json::to_string(&steps)?)?;
    cluster.bootstrap(&[&manifest.to_string_lossy()])?;
    let mut upgrade = cluster.flynn_host(0, &["upgrade"]);

    cluster.flynn(&["create", "dashboard"])?;
    let refused = String::from_utf8(upgrade.output()?.stderr)?;
    says(
        &refused,
        &[
            "app dashboard is a user's",
            "without what could not be added",
        ],
    )?;

    cluster.flynn(&["-a", "dashboard", "delete", "--yes"])?;
    cluster.flynn(&["-a", "router", "env", "unset", "FLOATING_ADDRESS"])?;
    // Neither a user's app at a domain of the platform nor a worker that is down stops an upgrade.
    let domain = cluster.bed.domain();
    let images = format!("images.{domain}");
    cluster.flynn(&["-a", "receive", "route", "remove", &images])?;
    cluster.flynn(&["create", "images"])?;
    let worker = vec![
        Op::put(Key::parse("identity/hosts/work1")?, "1"),
        Op::put(Key::parse("cell/workers/work1")?, ""),
    ];
    let store = cluster.store()?;
    cluster.runtime.block_on(store.commit(Vec::new(), worker))?;
    let said = String::from_utf8(checked(upgrade.output()?, "upgrade")?.stderr)?;
    says(
        &said,
        &[
            &format!("Added the route dashboard.{domain}"),
            &format!("does without its route {images}"),
            "gets any key",
            "These workers are down: work1.",
        ],
    )?;
    ensure!(said.matches("Added the route").count() == 1, "{said}");
    eventually("the dashboard to answer", || {
        let jobs = cluster.flynn_json(&["-a", "dashboard", "ps"])?;
        ensure!(jobs[0]["state"] == "up", "{jobs}");
        let (status, _) = cluster.get("dashboard", "/")?;
        ensure!(
            (300..400).contains(&status),
            "status {status} leads not to HTTPS"
        );
        Ok(())
    })
}
