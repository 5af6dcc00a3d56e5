//! Builds as jobs in containers: what they see, and how those that want too much end.

use std::fs;

use anyhow::{Result, ensure};
use flynn_distribution::settings::{DISCOVERY_PORT, HOST_PORT, Network};

use crate::{
    Scenario,
    fixture::{Cluster, eventually, says, web_app},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Heavy: a_build_has_the_code_in_app_and_the_variables_of_its_app,
    Heavy: a_build_that_wants_too_much_fails_and_the_old_release_serves,
    Beside: with_an_own_network_a_build_reaches_only_the_blobs_of_its_host,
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

fn with_an_own_network_a_build_reaches_only_the_blobs_of_its_host() -> Result<()> {
    let Some(mut cluster) = Cluster::machines(1, Network::Own(None), |_| Ok(()))? else {
        return Ok(());
    };
    cluster.bed.start_all()?;
    let mut cluster = cluster.with_platform()?;
    let host = cluster.bed.hosts()[0].addr;
    let knock = format!(
        "for port in {DISCOVERY_PORT} {HOST_PORT}; do \
             busybox nc -w 5 {host} $port -e busybox true && echo $port=open || echo $port=closed; \
         done; echo devices=$(busybox grep -c : /proc/net/dev)"
    );
    let package = format!(
        r#"{{"scripts": {{"build": "{knock}; mkdir dist; echo hello > dist/index.html"}}}}"#
    );
    let repository = cluster.repository("nosy", &[("package.json", &package)])?;
    // It has `lo` and `eth0`, and none of the host's.
    let of_build = ["1111=closed", "1113=open", "devices=2"];
    says(&cluster.push(&repository)?, &of_build)?;
    let of_job = cluster.flynn(&["-a", "nosy", "run", "sh", "-c", &knock])?;
    says(&of_job, &["1111=closed", "1113=closed"])?;

    fs::copy("/bin/busybox", repository.join("busybox"))?;
    let dockerfile = format!(
        "FROM scratch\nCOPY busybox /bin/\n\
         RUN [\"busybox\", \"sh\", \"-c\", {knock:?}]\n\
         CMD [\"busybox\", \"sh\", \"-c\", \"busybox httpd -f -p $PORT\"]\n"
    );
    let files = [
        ("Dockerfile", &*dockerfile),
        ("flynn.toml", "dockerfile = \"Dockerfile\""),
    ];
    cluster.commit(&repository, &files)?;
    let shown = cluster.push(&repository)?;
    says(&shown, &of_build)?;
    says(&shown, &["COPY busybox", "Application deployed"])?;
    cluster.stop()
}
