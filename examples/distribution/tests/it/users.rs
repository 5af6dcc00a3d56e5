//! The users' command line on a running cluster.

use std::{
    io::{Read as _, Write as _},
    net::TcpListener,
    process::Command,
    thread,
};

use anyhow::{Context as _, Result, ensure};
use flynn_demo::testbed::Testbed;
use flynn_distribution::settings::Runtime;

use crate::{
    Scenario,
    fixture::{Cluster, checked, eventually, pushed, refused, says, web_app},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Light: variables_are_set_shown_and_reach_the_app,
    Light: an_app_is_scaled_and_its_jobs_are_listed,
    Light: a_command_runs_attached_and_its_exit_status_is_ours,
    Light: a_database_s_client_needs_only_to_be_on_the_hosts,
    Light: a_job_finds_another_app_by_name,
    Light: a_log_shows_what_the_jobs_wrote,
    Light: a_killed_job_is_replaced,
    Light: a_job_that_keeps_crashing_is_shown_with_its_reason,
    Light: a_release_is_rolled_back,
    Light: routes_are_added_and_removed,
    Light: bad_usage_and_failure_have_different_exit_codes,
    Light: a_wrong_key_is_told_in_one_sentence,
};

fn jobs(cluster: &Cluster, app: &str) -> Result<Vec<serde_json::Value>> {
    Ok(cluster
        .flynn_json(&["-a", app, "ps"])?
        .as_array()
        .context("jobs are a list")?
        .clone())
}

fn variables_are_set_shown_and_reach_the_app(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "vars")?;
    cluster.flynn(&[
        "-a",
        "vars",
        "env",
        "set",
        "GREETING=good morning",
        "OTHER=1",
    ])?;
    ensure!(
        cluster.flynn(&["-a", "vars", "env", "get", "GREETING"])? == "good morning\n",
        "get"
    );
    eventually("the variable to reach the app", || {
        let (_, body) = cluster.get("vars", "/")?;
        ensure!(body.contains("good morning"), "{body}");
        Ok(())
    })?;
    cluster.flynn(&["-a", "vars", "env", "unset", "OTHER"])?;
    let env = cluster.flynn(&["-a", "vars", "env"])?;
    ensure!(
        env.contains("GREETING=") && !env.contains("OTHER="),
        "{env}"
    );
    Ok(())
}

fn an_app_is_scaled_and_its_jobs_are_listed(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "scaled")?;
    let shown = cluster.flynn_output(&["-a", "scaled", "scale", "web=3"])?;
    ensure!(
        shown.status.success(),
        "{}",
        String::from_utf8_lossy(&shown.stderr)
    );
    says(
        &String::from_utf8_lossy(&shown.stderr),
        &["Scaling web from 1 to 3"],
    )?;
    let listed = jobs(cluster, "scaled")?;
    ensure!(
        listed.iter().filter(|job| job["state"] == "up").count() == 3,
        "{listed:?}"
    );
    let hosts: std::collections::BTreeSet<_> = listed
        .iter()
        .map(|job| job["host_id"].to_string())
        .collect();
    ensure!(hosts.len() == 3, "three jobs are on {hosts:?}");
    cluster.flynn(&["-a", "scaled", "scale", "web=1"])?;
    eventually("one job to be left", || {
        let listed = jobs(cluster, "scaled")?;
        ensure!(listed.len() == 1, "{listed:?}");
        Ok(())
    })?;
    let unknown = cluster.flynn_output(&["-a", "scaled", "scale", "worker=1"])?;
    refused(&unknown, &["the app has no process type worker", "web"])
}

fn a_command_runs_attached_and_its_exit_status_is_ours(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "runner")?;
    let output = cluster.flynn_output(&[
        "-a",
        "runner",
        "run",
        "--",
        "sh",
        "-c",
        "echo out; echo err >&2; test -f Procfile && exit 7",
    ])?;
    ensure!(output.status.code() == Some(7), "{output:?}");
    ensure!(
        output.stdout == b"out\n" && output.stderr == b"err\n",
        "{output:?}"
    );
    let log = cluster.flynn(&["-a", "runner", "log"])?;
    let is_there = log.contains(": out\n") || log.contains("status 7");
    ensure!(!is_there, "its output is in the log: {log}");
    // Standard input reaches it, and its end too.
    let mut command: Command = cluster.command("flynn");
    let mut child = command
        .args(["-a", "runner", "run", "--", "sort"])
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .spawn()?;
    std::io::Write::write_all(&mut child.stdin.take().context("it is piped")?, b"b\na\n")?;
    let output = child.wait_with_output()?;
    ensure!(
        output.status.success() && output.stdout == b"a\nb\n",
        "{output:?}"
    );
    Ok(())
}

fn a_database_s_client_needs_only_to_be_on_the_hosts(cluster: &Cluster) -> Result<()> {
    let provider = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}/cache", provider.local_addr()?);
    thread::spawn(move || -> Result<()> {
        let (mut client, _) = provider.accept()?;
        let read = client.read(&mut [0; 4096])?;
        ensure!(read > 0, "the controller asks for something");
        let body = r#"{"id":"1","env":{"REDIS_HOST":"redis"}}"#;
        let length = body.len();
        let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json";
        write!(client, "{head}\r\ncontent-length: {length}\r\n\r\n{body}")?;
        Ok(())
    });
    cluster.flynn(&["provider", "add", "cache", &url])?;
    cluster.flynn(&["create", "cached"])?;
    cluster.flynn(&["-a", "cached", "resource", "add", "cache"])?;
    let version = cluster.flynn(&["-a", "cached", "redis", "cli", "--", "--version"])?;
    says(&version, &["redis-cli "])
}

fn a_job_finds_another_app_by_name(cluster: &Cluster) -> Result<()> {
    if Runtime::detect().0 == Runtime::Process {
        eprintln!("skipped: jobs without containers ask their host's name servers");
        return Ok(());
    }
    pushed(cluster, "runner")?;
    pushed(cluster, "scaled")?;
    let ask = [
        "-a",
        "runner",
        "run",
        "--",
        "dig",
        "+short",
        "SRV",
        "web.scaled.discoverd",
    ];
    let told = cluster.flynn(&ask)?;
    let port = told.split(' ').nth(2).context("no instance is told")?;
    let visit = format!("curl -sS http://web.scaled.discoverd:{port}/");
    let visit = ["-a", "runner", "run", "--", "sh", "-c", &visit];
    says(&cluster.flynn(&visit)?, &["one "])
}

fn a_log_shows_what_the_jobs_wrote(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "runner")?;
    eventually("the job's line in the log", || {
        let log = cluster.flynn(&["-a", "runner", "log", "-t", "web"])?;
        ensure!(
            log.contains("serving one") && log.contains(" app[web.1]: "),
            "{log}"
        );
        Ok(())
    })
}

fn a_killed_job_is_replaced(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "runner")?;
    let before = jobs(cluster, "runner")?;
    let victim = before[0]["uuid"].clone();
    cluster.flynn(&["-a", "runner", "kill", "web.1"])?;
    eventually("another job in its place", || {
        let now = jobs(cluster, "runner")?;
        ensure!(
            now.iter()
                .any(|job| job["state"] == "up" && job["name"] == "web.1" && job["uuid"] != victim),
            "{now:?}"
        );
        Ok(())
    })
}

fn a_job_that_keeps_crashing_is_shown_with_its_reason(cluster: &Cluster) -> Result<()> {
    // The app needs a server: where jobs are in containers, they see nothing else of ours.
    let server = TcpListener::bind("127.0.0.1:0")?;
    let port = server.local_addr()?.port();
    let procfile = format!("web: bash -c '</dev/tcp/127.0.0.1/{port}' && exec ./serve\n");
    let mut files = web_app("one");
    files[0].1 = procfile;
    cluster.push(&cluster.repository("fragile", &files)?)?;
    drop(server);
    cluster.flynn(&["-a", "fragile", "kill", "web.1"])?;
    eventually("the crashed job in the list", || {
        let shown = cluster.flynn(&["-a", "fragile", "ps"])?;
        says(&shown, &["web.1", "crashed", "exited with status 1"])
    })?;
    let scaled = cluster.flynn_output(&["-a", "fragile", "scale", "web=2"])?;
    refused(&scaled, &["keeps crashing", "exited with status 1"])
}

fn a_release_is_rolled_back(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "back")?;
    cluster.flynn(&["-a", "back", "env", "set", "GREETING=second"])?;
    // It has this value already: no release, and no restart.
    let again = cluster.flynn(&["-a", "back", "env", "set", "GREETING=second"])?;
    says(&again, &["Nothing changes"])?;
    cluster.flynn(&["-a", "back", "release", "rollback", "-y"])?;
    eventually("the first release to answer", || {
        let (status, body) = cluster.get("back", "/")?;
        ensure!(status == 200 && !body.contains("second"), "{body}");
        Ok(())
    })?;
    let releases = cluster.flynn(&["-a", "back", "release"])?;
    says(&releases, &["v2       before", "+GREETING", "v1       now"])?;
    ensure!(
        releases.lines().all(|line| line.chars().count() <= 80),
        "{releases}"
    );
    Ok(())
}

fn routes_are_added_and_removed(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "runner")?;
    let domain = format!("other.{}", cluster.bed.domain());
    let added = cluster.flynn(&["-a", "runner", "route", "add", "http", &domain])?;
    ensure!(added.trim() == domain, "{added}");
    eventually("the new domain to answer", || {
        let (status, body) = cluster.get("other", "/")?;
        ensure!(status == 200, "{status} {body}");
        Ok(())
    })?;
    // With the platform's certificate, as it has none of its own.
    let routes = cluster.flynn_json(&["-a", "controller", "route"])?;
    let certificate = routes[0]["certificate"]["cert"].as_str();
    let file = cluster.dir().join("platform.pem");
    std::fs::write(
        &file,
        certificate.context("the platform has a certificate")?,
    )?;
    let (addr, port) = (cluster.bed.hosts()[0].addr, Testbed::HTTPS_PORT);
    let visit = Command::new("curl")
        .args([
            "-sSf",
            "--connect-to",
            &format!("::{addr}:{port}"),
            "--cacert",
        ])
        .arg(file)
        .arg(format!("https://{domain}/"))
        .output()?;
    checked(visit, "curl")?;
    let duplicate = cluster.flynn_output(&["-a", "runner", "route", "add", "http", &domain])?;
    refused(&duplicate, &["Duplicate route"])?;
    cluster.flynn(&["-a", "runner", "route", "remove", &domain])?;
    eventually("the domain to be gone", || {
        let (status, body) = cluster.get("other", "/")?;
        ensure!(status == 404, "{status} {body}");
        Ok(())
    })
}

fn bad_usage_and_failure_have_different_exit_codes(cluster: &Cluster) -> Result<()> {
    ensure!(
        cluster
            .flynn_output(&["scale", "--nonsense"])?
            .status
            .code()
            == Some(2),
        "bad usage"
    );
    let unknown = cluster.flynn_output(&["-a", "no-such-app", "ps"])?;
    refused(&unknown, &["no-such-app does not exist", "flynn create"])
}

fn a_wrong_key_is_told_in_one_sentence(cluster: &Cluster) -> Result<()> {
    let rc = cluster.dir().join("wrong-key");
    let text = std::fs::read_to_string(cluster.bed.flynnrc())?;
    let text: Vec<String> = text
        .lines()
        .map(|line| {
            if line.starts_with("Key = ") {
                "Key = \"wrong\"".to_owned()
            } else {
                line.to_owned()
            }
        })
        .collect();
    std::fs::write(&rc, text.join("\n"))?;
    let output = cluster
        .command("flynn")
        .env("FLYNNRC", &rc)
        .arg("apps")
        .output()?;
    ensure!(output.status.code() == Some(1), "{output:?}");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(said.trim().lines().count() == 1, "{said}");
    says(&said, &["key"])
}
