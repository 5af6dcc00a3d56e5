//! The dashboard as a part of the platform. What it shows is tested in its own crate.

use std::fs;

use anyhow::{Result, ensure};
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
    checked(upgrade.output()?, "upgrade")?;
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
