//! `make demo TOPOLOGY=acme`: an airline of two services and a database over three zones. Load scales it out and in, and each
//! fault of `flynn-chaos` runs once.

use std::{env, fs, process::Stdio, time::Duration};

use anyhow::{Context as _, Result, ensure};
use flynn_distribution::components::scheduler::LOST_GRACE;
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
    time::{Instant, sleep},
};

use super::{
    Options, SLOW, bootstrap, controller_answers, flynn, say, seconds,
    status::{flynn_json, jobs_up},
    table::Table,
};
use crate::testbed::{
    self, Testbed, eventually,
    load::{self, Load, LoadOptions},
};

pub(super) const ZONES: [&str; 3] = ["a", "b", "c"];
const WEB: &str = "acme-web";
const AUTH: &str = "acme-auth";
/// Only the loaded database and both services together give this answer.
const CORRECT: &str =
    r#"{"customer":"Customer 0","from":"ZRH","to":"JFK","flights":[{"number":"AA11161","day":1}"#;

/// The goals; a run that misses one fails.
const FIRST_ANSWER_LIMIT_S: f64 = 20.0;
const MEMORY_LIMIT_BYTES: u64 = 1_500_000_000;
const REPLACED_LIMIT: Duration = Duration::from_millis(1500);

/// Returns what fell short.
pub(super) async fn show(bed: &mut Testbed, options: &Options) -> Result<Vec<String>> {
    let mut table = Table::default();
    let mut shortfalls = Vec::new();
    let first_answer = start(bed, options, &mut table).await?;
    if first_answer > FIRST_ANSWER_LIMIT_S {
        shortfalls.push(format!(
            "{SLOW}: the first answer took {first_answer:.1} s, more than {FIRST_ANSWER_LIMIT_S} s"
        ));
    }
    let memory = scale_out_and_in(bed, &mut table).await?;
    table.number(
        "memory_mb",
        "MB of memory, scaled out and under load",
        memory / 1_000_000,
    );
    if memory > MEMORY_LIMIT_BYTES {
        shortfalls.push(format!(
            "it needs {memory} bytes of memory, more than {MEMORY_LIMIT_BYTES}"
        ));
    }
    shortfalls.extend(shake(bed, &mut table).await?);
    table.print();
    table.write(&options.table)?;
    Ok(shortfalls)
}

/// Starts everything. Returns the seconds to the first correct answer, without the builds.
async fn start(bed: &mut Testbed, options: &Options, table: &mut Table) -> Result<f64> {
    say("booting three hosts in the zones a, b and c, each with a network and a disk of its own");
    let started = Instant::now();
    bed.start_all()?;
    let bootstrapped = bootstrap(bed);
    bed.while_running(bootstrapped).await?;
    controller_answers(bed).await?;
    table.seconds(
        "bootstrap_s",
        "hosts up, platform bootstrapped",
        seconds(started),
    );

    let building = Instant::now();
    for app in [WEB, AUTH] {
        flynn(bed, &["create", "--remote", "", app]).await?;
        let code = options.apps.join(app).display().to_string();
        flynn(bed, &["-a", app, "deploy", &code]).await?;
    }
    let builds = seconds(building);
    table.seconds("builds_s", "two slugs built", builds);

    flynn(bed, &["-a", WEB, "resource", "add", "postgres"]).await?;
    let auth = async {
        flynn(
            bed,
            &["-a", AUTH, "resource", "attach", "acme-web-postgres"],
        )
        .await?;
        flynn(bed, &["-a", AUTH, "scale", "web=2"]).await
    };
    tokio::try_join!(
        auth,
        flynn(bed, &["-a", WEB, "run", "node", "load.js"]),
        flynn(bed, &["-a", WEB, "scale", "web=2"]),
    )?;
    let (addrs, host) = (bed.router_addrs(), host(bed));
    eventually(
        "the first correct answer",
        Duration::from_secs(60),
        || async {
            let (status, body) = load::get(&addrs, &host, "/").await?;
            let body = String::from_utf8_lossy(&body);
            ensure!(body.starts_with(CORRECT), "status {status}: {body}");
            Ok(())
        },
    )
    .await?;
    let took = seconds(started) - builds;
    table.seconds(
        "first_answer_s",
        "from nothing to the first correct answer, without the builds",
        took,
    );
    Ok(took)
}

/// Returns the memory of all hosts at the peak.
async fn scale_out_and_in(bed: &Testbed, table: &mut Table) -> Result<u64> {
    // So low that a job reaches it on a slow machine, too.
    autoscale(bed, 3).await?;
    let counts = async || {
        // Each look is a program, which takes processor time from the apps.
        sleep(Duration::from_secs(1)).await;
        let jobs = jobs_up(bed).await?;
        let count = |app| {
            jobs.get(&format!("{app}/web"))
                .map_or(0, |(count, _)| *count)
        };
        Ok::<_, anyhow::Error>([WEB, AUTH].map(count))
    };
    say("customers come; waiting for the autoscaler");
    let started = Instant::now();
    let load = Load::start(&LoadOptions {
        addrs: bed.router_addrs(),
        host: host(bed),
        path: "/".to_owned(),
        is_tls: false,
        // More would only queue up on a slow machine, until the services give up on each other.
        clients: 4,
        pause: Duration::from_millis(1),
    });
    let scaled_out = eventually(
        "acme-web to be scaled out",
        Duration::from_secs(90),
        || async {
            ensure!(counts().await?[0] > 2, "it has two jobs");
            Ok(())
        },
    )
    .await;
    if let Err(error) = scaled_out {
        let jobs = flynn_json(bed, &["-a", WEB, "ps"]).await?;
        let usages = jobs.as_array().into_iter().flatten();
        let usages = Value::from_iter(usages.map(|job| job["usage"].clone()));
        return Err(error.context(format!("the jobs of acme-web use {usages}")));
    }
    table.seconds("scaled_out_s", "scaled out under load", seconds(started));
    let memory = testbed::memory_of(&bed.data_dirs());
    let report = load.finish().await;
    table.number("load_requests", "  requests meanwhile", report.requests);
    ensure!(report.failed == 0, "requests failed under load: {report:?}");

    say("acme-web has three jobs; the customers leave");
    let started = Instant::now();
    eventually(
        "both apps to be scaled in",
        Duration::from_secs(120),
        || async {
            let counts = counts().await?;
            ensure!(counts == [2, 2], "they have {counts:?} jobs");
            Ok(())
        },
    )
    .await?;
    table.seconds("scaled_in_s", "scaled in again", seconds(started));
    // The few requests of `flynn-chaos` must not start jobs.
    autoscale(bed, 60).await?;
    Ok(memory)
}

async fn autoscale(bed: &Testbed, percent: u8) -> Result<()> {
    for app in [WEB, AUTH] {
        let command =
            format!("-a {app} autoscale web --min 2 --max 3 --cpu {percent}% --cooldown 10");
        flynn(bed, &Vec::from_iter(command.split(' '))).await?;
    }
    Ok(())
}

/// Runs each fault once, and keeps the report in the cluster's directory. Returns what fell short.
async fn shake(bed: &Testbed, table: &mut Table) -> Result<Vec<String>> {
    let mut shortfalls = Vec::new();
    let mut report = String::new();
    for args in [
        "run monkey --target acme-web",
        "run gorilla split-brain one-way frozen --radius 67 --duration 7",
        "run latency full-disk clock parts --radius 100 --duration 4",
    ] {
        say(&format!("flynn-chaos {args}"));
        let mut command = Command::from(bed.command("flynn-chaos"));
        command
            .args(args.split(' '))
            .args(["--json", "--probe", &probe(bed)]);
        command.envs(variables(bed)?).stdout(Stdio::piped());
        let mut chaos = command.kill_on_drop(true).spawn()?;
        let mut lines = BufReader::new(chaos.stdout.take().context("it has a pipe")?).lines();
        while let Some(line) = lines.next_line().await? {
            let outcome: Value = serde_json::from_str(&line)?;
            let text = outcome["text"].as_str().unwrap_or_default();
            flynn_discovery::cli::output::line(text);
            report += &format!("{text}\n");
            if outcome["passed"] != true {
                shortfalls.push(text.to_owned());
            }
            let [noticed, back] = ["noticed_ms", "capacity_back_ms"]
                .map(|key| outcome[key].as_u64().map(Duration::from_millis));
            let replaced = back.map(|back| back.saturating_sub(noticed.unwrap_or_default()));
            let since_known_dead = match (outcome["fault"].as_str(), replaced) {
                (Some("monkey"), Some(took)) => {
                    table.millis(
                        "job_replaced_ms",
                        "a job replaced, after its death was noticed",
                        took,
                    );
                    took
                }
                // A host whose lease has ended may still come back. It counts as dead after the schedulers' grace.
                (Some("gorilla"), Some(took)) => {
                    table.millis(
                        "zone_replaced_ms",
                        "a zone's jobs replaced, after its lease ended",
                        took,
                    );
                    table.millis(
                        "zone_grace_ms",
                        "  of this, the wait for it to come back",
                        LOST_GRACE,
                    );
                    took.saturating_sub(LOST_GRACE)
                }
                _ => continue,
            };
            if since_known_dead > REPLACED_LIMIT {
                shortfalls.push(format!("{SLOW}: dead jobs were replaced after {since_known_dead:?}, more than {REPLACED_LIMIT:?}"));
            }
        }
        let status = chaos.wait().await?;
        if !status.success() {
            shortfalls.push(format!("flynn-chaos ended with {status}"));
            break;
        }
    }
    fs::write(bed.dir().join("chaos.txt"), report)?;
    Ok(shortfalls)
}

/// The variables that tell `flynn-chaos` how to reach the hosts.
fn variables(bed: &Testbed) -> Result<[(&'static str, String); 3]> {
    let lan = bed.lan().context("the hosts are machines")?;
    let path = env::var("PATH").unwrap_or_default();
    Ok([
        ("FLYNN_CHAOS_SHELL", lan.shell("{host}")),
        (
            "FLYNN_CHAOS_DATA_DIR",
            format!("{}/{{host}}", bed.dir().display()),
        ),
        ("PATH", format!("{}:{path}", testbed::bin_dir().display())),
    ])
}

fn host(bed: &Testbed) -> String {
    format!("{WEB}.{}", bed.domain())
}

fn probe(bed: &Testbed) -> String {
    let addrs = bed.router_addrs();
    let port = addrs[0].rsplit(':').next().unwrap_or_default();
    format!("http://{}:{port}/", host(bed))
}

/// What to type next.
pub(super) fn farewell(bed: &Testbed) -> Result<String> {
    let [(shell_name, shell), (dir_name, dir), _] = variables(bed)?;
    Ok(format!(
        "the airline is running; try\n\
         \n    curl -H 'Host: {host}' 'http://{router}/?from=ZRH&to=JFK'\
         \n    export FLYNNRC={rc} PATH={bin}:$PATH\
         \n    export {shell_name}='{shell}' {dir_name}='{dir}'\
         \n    flynn-chaos run --all --dry-run\
         \n    flynn-chaos run gorilla --target b\
         \n\
         \nthe dashboard: chromium --host-resolver-rules='MAP *.{domain} {addr}' https://dashboard.{domain}:{https}/\
         \nsign in with the `Key` in {rc}\
         \nthe report of the faults is {report}\
         \n`make stop` stops it, `make demo TOPOLOGY=acme` starts it again, with NEW=1 from nothing\n",
        host = host(bed),
        router = bed.router_addrs()[0],
        addr = bed.hosts()[0].addr,
        domain = bed.domain(),
        https = Testbed::HTTPS_PORT,
        rc = bed.flynnrc().display(),
        bin = testbed::bin_dir().display(),
        report = bed.dir().join("chaos.txt").display(),
    ))
}
