//! Builds as jobs in containers: what they see, and how those that want too much end.

use anyhow::{Result, ensure};

use crate::{
    Scenario,
    fixture::{Cluster, eventually, says, web_app},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Heavy: a_build_has_the_code_in_app_and_the_variables_of_its_app,
    Heavy: a_build_that_wants_too_much_fails_and_the_old_release_serves,
};

fn a_build_has_the_code_in_app_and_the_variables_of_its_app(cluster: &Cluster) -> Result<()> {
    let package = r#"{"scripts": {"build": "mkdir dist && echo built in $PWD with $GREETING | tee dist/index.html && echo and $TOKEN"}}"#;
    let repository = cluster.repository("front", &[("package.json", package)])?;
    cluster.flynn(&["-a", "front", "env", "set", "GREETING=a smile"])?;
    cluster.flynn(&["-a", "front", "env", "set", "--secret", "TOKEN=a wink"])?;
    let shown = cluster.push(&repository)?;
    says(
        &shown,
        &[
            "built in /app with a smile",
            "and a wink",
            "Application deployed",
        ],
    )?;
    eventually("the site to answer", || {
        let (status, body) = cluster.get("front", "/")?;
        ensure!(
            status == 200 && body == "built in /app with a smile\n",
            "{status} {body}"
        );
        Ok(())
    })
}

fn a_build_that_wants_too_much_fails_and_the_old_release_serves(cluster: &Cluster) -> Result<()> {
    let repository = cluster.repository("greedy", &web_app("one"))?;
    cluster.push(&repository)?;
    // Processes without end, and memory without end.
    for (script, why) in [
        ("while :; do sleep 1000 & done", "Cannot fork"),
        (
            "node -e 'for (const all = [];;) all.push(Buffer.alloc(9e6, 1))'",
            "used more memory than builds may: `flynn limit set slugbuilder memory=2G`",
        ),
    ] {
        let package = format!(r#"{{"scripts": {{"build": "{script}"}}}}"#);
        let files = [("package.json", &*package), (".buildpacks", "node\n")];
        cluster.commit(&repository, &files)?;
        let shown = cluster.push_refused(&repository)?;
        says(&shown, &[why, " !     the node build failed"])?;
    }
    let (status, body) = cluster.get("greedy", "/")?;
    ensure!(status == 200 && body.starts_with("one "), "{status} {body}");
    Ok(())
}
