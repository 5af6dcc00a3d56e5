//! Metrics leave the platform and stay in it: a real Prometheus, a receiver of OTLP, and `flynn metrics`.

use std::{
    fs,
    future::pending,
    net::TcpListener,
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc,
};

use anyhow::{Context as _, Result, ensure};
use axum::{body::Bytes, routing::post};
use flynn_controller::cli::config::Config;
use http::HeaderMap;
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    Scenario,
    fixture::{Cluster, after_a_pause, checked, eventually, pushed, says},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Waiting: prometheus_finds_every_component_and_the_platform_keeps_and_pushes_them,
};

fn prometheus_finds_every_component_and_the_platform_keeps_and_pushes_them(
    cluster: &Cluster,
) -> Result<()> {
    pushed(cluster, "measured")?;
    cluster.add_database("measured", "postgres")?;
    let dir = tempfile::tempdir()?;
    let prometheus = Prometheus::start(cluster, dir.path())?;
    pushes_reach_a_receiver_and_no_port_of_a_host(cluster)?;

    for query in [
        r#"count(count by (job) (up{job=~"flynn-(controller|host|router|scheduler|receive|postgres)"})) == 6"#,
        "min(up) == 1",
        "count(flynn_host_disk_free_bytes > 0) == 3",
        r#"flynn_router_route_requests_total{app="measured", status="2xx"} > 0"#,
        r#"flynn_job_cpu_seconds_total{app="measured", process="web"} > 0"#,
        r#"flynn_job_memory_bytes{app="measured", process="web"} > 1e6"#,
        r#"flynn_job_disk_bytes{app="measured", process="web"}"#,
        r#"flynn_app_jobs_up{app="measured"} == flynn_app_jobs_wanted"#,
        r#"flynn_app_deployment_failed{app="measured"} == 0"#,
        r#"flynn_route_certificate_expiry_timestamp_seconds{app="controller"} > time()"#,
        r#"flynn_database_backup_age_seconds{database="measured-postgres"}"#,
        r#"flynn_database_has_primary{cluster="postgres"} == 1"#,
        "flynn_receive_builds_total",
        "flynn_scheduler_placements_total",
    ] {
        after_a_pause(query, || {
            cluster.get("measured", "/")?;
            let found = prometheus.ask("query", &format!("query={query}"))?;
            ensure!(found["result"][0].is_object(), "{found}");
            Ok(())
        })?;
    }
    eventually("all targets to pass the linter", || {
        let targets = prometheus.ask("targets", "state=active")?;
        for target in targets["activeTargets"].as_array().context("no targets")? {
            let url = target["scrapeUrl"].as_str().context("no URL")?;
            let lint = r#"set -o pipefail; curl -fsS --noproxy '' -x "$0" -u ":$(cat flynn.key)" "$1" | promtool check metrics"#;
            let mut bash = Command::new("bash");
            bash.args(["-c", lint, &cluster.bed.router_addrs()[0], url]);
            checked(bash.current_dir(&dir).output()?, url)?;
        }
        Ok(())
    })?;

    eventually("the app's history", || {
        cluster.get("measured", "/")?;
        let shown = cluster.flynn(&["-a", "measured", "metrics", "web"])?;
        says(&shown, &["requests/s", "p99", "web cpu", "web memory", "█"])
    })?;
    // These commands leave out servers that answer late.
    eventually("the history of a host, and in `top`", || {
        let host = cluster.flynn(&["metrics", "--host", "host1", "--since", "7d"])?;
        says(&host, &["jobs", "cpu", "memory", "disk"])?;
        says(&cluster.flynn(&["-a", "measured", "top"])?, &["█"])
    })?;
    cluster.flynn(&["-a", "measured", "delete", "-y"]).map(drop)
}

fn pushes_reach_a_receiver_and_no_port_of_a_host(cluster: &Cluster) -> Result<()> {
    let otlp = |args: &[&str]| cluster.flynn(&[&["metrics", "otlp"], args].concat());
    otlp(&[&format!("http://{}:1113", cluster.bed.hosts()[1].addr)])?;
    eventually("the push to a host to be refused", || {
        says(&otlp(&[])?, &["failing", "own machines only"])
    })?;
    let (sender, received) = mpsc::sync_channel(100);
    let receive = async move |headers: HeaderMap, body: Bytes| {
        let _ = sender.try_send((headers, body));
    };
    let receiver = axum::Router::new().route("/v1/metrics", post(receive));
    // No host has this address.
    let listener = tokio::net::TcpListener::bind("127.0.0.99:0");
    let listener = cluster.runtime.block_on(listener)?;
    let url = format!("http://{}", listener.local_addr()?);
    let serving = flynn_discovery::http::serve(listener, receiver, pending());
    let _serving = AbortOnDropHandle::new(cluster.runtime.spawn(serving));
    otlp(&[&url, "-H", "Api-Key: s3cret"])?;
    eventually("the push to arrive", || says(&otlp(&[])?, &[" ok"]))?;
    let mut all = String::new();
    // A push lacks the components that answered late.
    after_a_pause("a push with hosts and the controller", || {
        for (headers, body) in received.try_iter() {
            assert_eq!(headers["api-key"], "s3cret");
            all += &String::from_utf8_lossy(&body);
        }
        says(&all, &["flynn_job_memory_bytes", "flynn_app_jobs_up"])
    })?;
    otlp(&["--off"]).map(drop)
}

/// A Prometheus with the configuration and the rules that `flynn metrics` prints.
struct Prometheus {
    process: Child,
    addr: String,
}

impl Prometheus {
    fn start(cluster: &Cluster, dir: &Path) -> Result<Self> {
        let key = Config::load(&cluster.bed.flynnrc())?
            .cluster(None)?
            .key
            .clone();
        let mut config = String::new();
        for line in cluster.flynn(&["metrics", "prometheus"])?.lines() {
            // No name leads to the routers of a test.
            if let Some(indent) = line.strip_suffix("authorization:") {
                config += &format!(
                    "{indent}proxy_url: http://{}\n",
                    cluster.bed.router_addrs()[0]
                );
            }
            config += &format!("{}\n", line.replace("30s", "5s"));
        }
        fs::write(dir.join("prometheus.yml"), config)?;
        fs::write(dir.join("flynn.key"), key)?;
        fs::write(
            dir.join("flynn.rules.yml"),
            cluster.flynn(&["metrics", "rules"])?,
        )?;
        // No other test binds this address, so none takes the port before Prometheus does.
        let addr = TcpListener::bind("127.0.0.98:0")?.local_addr()?.to_string();
        let process = Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .args(["--log.level=error", "--web.listen-address", &addr])
            .current_dir(dir)
            .stdin(Stdio::null())
            .spawn()
            .context("prometheus is missing: run .ci/setup test")?;
        Ok(Self { process, addr })
    }

    fn ask(&self, what: &str, parameter: &str) -> Result<Value> {
        let mut curl = Command::new("curl");
        curl.args(["-fsSG", "--noproxy", "*", "--data-urlencode", parameter]);
        curl.arg(format!("http://{}/api/v1/{what}", self.addr));
        let answer = checked(curl.output()?, "curl")?.stdout;
        Ok(serde_json::from_slice::<Value>(&answer)?["data"].take())
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
