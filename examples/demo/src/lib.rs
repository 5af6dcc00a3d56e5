//! `make demo`: three hosts boot, apps are pushed, one is scaled, a whole host is killed under load, the power goes, a database
//! outlives each host, and a table says how long each took. The cluster is left running for whoever wants to try it, and started again by the next `make demo`.

mod acme;
mod databases;
mod dead_host;
mod detection;
mod git_push;
mod status;
mod table;
pub mod testbed;

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use flynn_discovery::ServiceName;
use flynn_distribution::settings::{DISCOVERY_PORT, Network, Runtime, Settings, settings_path};
use tokio::{
    net::{TcpListener, TcpStream},
    process::Command,
    time::Instant,
};

use self::{
    dead_host::kill_a_host,
    detection::crash,
    git_push::{create, make_ssh_key, push},
    status::{flynn_json, hosts_up, inventory},
    table::Table,
    testbed::{StoreKind, Testbed, TestbedOptions, disks, eventually, lan::Lan, load},
};

/// How the demo is run.
#[derive(Debug, clap::Parser)]
#[command(
    name = "flynn-demo",
    about = "Boots three hosts on this machine and shows what Flynn does"
)]
pub struct Options {
    /// Delete the cluster of an earlier run with all its apps, and begin anew.
    #[arg(long)]
    new: bool,
    /// Use a cluster of its own, stop it at the end, and fail if anything fell short.
    #[arg(long, conflicts_with = "new")]
    once: bool,
    /// Stop the cluster that an earlier run left running, and do nothing else.
    #[arg(long)]
    stop: bool,
    /// Where the sample apps are.
    #[arg(long, default_value = "examples/apps")]
    apps: PathBuf,
    /// Where the cluster lives.
    #[arg(long, default_value = "target/demo")]
    dir: PathBuf,
    /// Where the table is written as JSON.
    #[arg(long, default_value = "target/demo.json")]
    table: PathBuf,
    /// The router's port on each host.
    #[arg(long, default_value_t = 8080)]
    http_port: u16,
    /// What runs the jobs of a new cluster; containers by runc where they work, if it is left out.
    #[arg(long, value_enum)]
    runtime: Option<Runtime>,
    /// Where jobs of apps of a new cluster are reached: `host`, or `own` for an address each.
    #[arg(long, default_value = "host")]
    network: Network,
    /// The store of a new cluster, if not the embedded one.
    #[arg(long, value_enum)]
    store: Option<StoreKind>,
    /// Where the hosts of a new cluster live.
    #[arg(long, value_enum, default_value = "loopback")]
    hosts: Hosts,
    /// The port on each host that apps are pushed to.
    #[arg(long, default_value_t = 2222)]
    ssh_port: u16,
    /// Which demo to run.
    #[arg(long, value_enum, default_value = "samples")]
    topology: Topology,
}

/// What is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Topology {
    /// Sample apps, a dead host and a power cut.
    Samples,
    /// An airline over three zones, its autoscaler, and each fault of flynn-chaos. It has a cluster of its own, and needs root.
    Acme,
}

/// What hosts are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Hosts {
    /// Addresses of this machine.
    Loopback,
    /// Network namespaces, with addresses of their own and a firewall between them.
    Netns,
}

/// The networks of the hosts. The second one is for trying out network devices: nobody has servers there.
const LOOPBACK: [u8; 3] = [127, 0, 0];
const LAN: [u8; 3] = [198, 18, 0];
const LAN_ONCE: [u8; 3] = [198, 19, 0];
/// Who the machines belong to.
const OWNER: &str = "demo";

/// The sample apps, in the order they are pushed, with the process type that is scaled.
const APPS: [(&str, &str); 4] = [
    ("python-web", "web"),
    ("node-web", "web"),
    ("static-site", "web"),
    ("tcp-echo", "echo"),
];
/// How many copies of the first app stand against the death of a host.
const COPIES: usize = 3;
/// A file in the directory of a cluster whose first run has not ended well yet: nobody has apps there.
const UNFINISHED: &str = "unfinished";
/// The goal; a run that misses it fails.
const FIRST_ANSWER_LIMIT_S: f64 = 10.0;

/// The prefix of a shortfall that is only a missed time limit, and so depends on the machine.
pub const SLOW: &str = "slow";

/// Runs the demo; `false` if something failed or fell short, which was said.
pub async fn run(options: Options) -> bool {
    let shortfalls = match demo(&options).await {
        Ok(shortfalls) => shortfalls,
        Err(error) => vec![format!("{error:#}")],
    };
    for shortfall in &shortfalls {
        say(&format!("failed: {shortfall}"));
    }
    shortfalls.is_empty()
}

/// Runs the demo, and returns what fell short.
///
/// # Errors
///
/// When it could not be run to its end.
pub async fn demo(options: &Options) -> Result<Vec<String>> {
    fs::create_dir_all(&options.dir)?;
    let samples = fs::canonicalize(&options.dir)?;
    let airline = samples.with_extension("acme");
    if options.stop {
        for dir in [&samples, &airline] {
            for dir in [dir, &dir.join("once")] {
                stop(dir).await?;
            }
        }
        Lan::of(OWNER, LAN).remove()?;
        say("nothing runs any more; `make demo` starts the cluster again, with its apps");
        return Ok(Vec::new());
    }
    let is_acme = options.topology == Topology::Acme;
    ensure!(
        !is_acme || nix::unistd::geteuid().is_root(),
        "the hosts of TOPOLOGY=acme have networks and disks of their own, which needs root: run this with sudo"
    );
    let mut dir = if is_acme { airline } else { samples };
    if options.once {
        // Nobody's apps are there.
        dir.push("once");
    }
    let is_new = options.new || options.once || !is_in_use(&dir);
    let is_in_lan = match is_new {
        _ if is_acme => true,
        true => options.hosts == Hosts::Netns,
        false => is_in_lan(&dir),
    };
    if is_new {
        fs::create_dir_all(&dir)?;
        testbed::kill_all(&hosts(&dir)).await?;
        testbed::clear_jobs(&hosts(&dir)).await?;
        stop(&dir).await?;
        fs::remove_dir_all(&dir)?;
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(UNFINISHED), "")?;
    }
    let runtime = options.runtime.unwrap_or_else(|| {
        let (runtime, obstacle) = Runtime::detect();
        if let Some(obstacle) = obstacle.filter(|_| is_new) {
            say(&format!("jobs will run without containers: {obstacle}"));
        }
        runtime
    });
    ensure!(
        !is_in_lan || (options.store.is_none() && runtime != Runtime::Docker),
        "a store or a Docker Engine on this machine is out of reach for hosts in network namespaces: leave out STORE and RUNTIME=docker"
    );
    ensure!(
        !is_acme || runtime != Runtime::Process,
        "the services of TOPOLOGY=acme find each other by DNS, which needs containers: install runc, and leave out RUNTIME"
    );
    if is_acme {
        hosts(&dir).iter().try_for_each(|host| disks::mount(host))?;
    }
    // A run that ends by itself leaves the network of a running demo alone.
    let (owner, lan) = match options.once {
        true => (std::process::id().to_string(), LAN_ONCE),
        false => (OWNER.to_owned(), LAN),
    };
    let mut bed = Testbed::open(TestbedOptions {
        dir: dir.clone(),
        network: if is_in_lan { lan } else { LOOPBACK },
        lan: is_in_lan.then_some(owner),
        hosts: 3,
        http_port: options.http_port,
        ssh_port: options.ssh_port,
        runtime,
        job_network: options.network,
        store: options.store,
    })?;
    if is_acme {
        bed.use_sessions();
    }
    let outcome = match is_new {
        true if is_acme => {
            bed.use_zones(&acme::ZONES);
            acme::show(&mut bed, options).await
        }
        true => show(&mut bed, options).await,
        false => start_again(&mut bed, options).await.map(|()| Vec::new()),
    };
    if outcome.is_err() {
        say(&format!(
            "the hosts' logs are {}/host*/daemon.log",
            dir.display()
        ));
    }
    match outcome.is_ok() && !options.once {
        true if is_acme => say(&acme::farewell(&bed)?),
        true => farewell(&bed, options),
        false => {}
    }
    if options.once {
        bed.stop_all().await?;
        // After a failure the disks stay, with the logs.
        if outcome.is_ok() {
            stop(&dir).await?;
        }
    } else if outcome.is_ok() || !is_new {
        bed.leave_running();
        if is_new {
            fs::remove_file(dir.join(UNFINISHED))?;
        }
    }
    outcome
}

/// The data directories of the cluster in `dir`.
fn hosts(dir: &Path) -> [PathBuf; 3] {
    [1, 2, 3].map(|n| dir.join(format!("host{n}")))
}

/// Stops the cluster in `dir`, and keeps its data.
async fn stop(dir: &Path) -> Result<()> {
    testbed::kill_all(&hosts(dir)).await?;
    testbed::stop_services(dir)?;
    hosts(dir).iter().try_for_each(|host| disks::unmount(host))
}

/// May somebody have apps in the cluster in `dir`?
fn is_in_use(dir: &Path) -> bool {
    let host = dir.join("host1");
    (settings_path(&host).exists() || host.with_extension("img").exists())
        && !dir.join(UNFINISHED).exists()
}

/// Are the hosts of the cluster in `dir` in network namespaces?
fn is_in_lan(dir: &Path) -> bool {
    Settings::load(&dir.join("host1")).is_ok_and(|settings| !settings.addr.is_loopback())
}

/// Starts the hosts of an earlier run that do not run, and waits for the platform.
async fn start_again(bed: &mut Testbed, options: &Options) -> Result<()> {
    say("starting the cluster of an earlier run; `make demo NEW=1` deletes it and begins anew");
    if testbed::processes_of(&bed.data_dirs()).is_empty() {
        ports_are_free(bed, options).await?;
    }
    for n in 0..bed.hosts().len() {
        let api = (bed.hosts()[n].addr, DISCOVERY_PORT);
        if TcpStream::connect(api).await.is_err() {
            bed.start_host(n)?;
        }
    }
    let answers = controller_answers(bed);
    bed.while_running(answers).await?;
    eventually("all hosts to be up", Duration::from_secs(60), || {
        hosts_up(bed, 3)
    })
    .await
}

/// The routers would wait for their ports for ever, and nothing would answer.
async fn ports_are_free(bed: &Testbed, options: &Options) -> Result<()> {
    if bed.lan().is_some() {
        // Nobody else is there.
        return Ok(());
    }
    for host in bed.hosts() {
        for port in [options.http_port, Testbed::HTTPS_PORT, options.ssh_port] {
            let free = TcpListener::bind((host.addr, port)).await;
            free.with_context(|| {
                format!(
                    "port {port} is in use on {}: stop the program that listens there, then run this again",
                    host.addr
                )
            })?;
        }
    }
    Ok(())
}

fn controller_answers(bed: &Testbed) -> impl Future<Output = Result<()>> + use<> {
    let addrs = bed.router_addrs();
    let host = format!("controller.{}", bed.domain());
    async move {
        let ping = || async {
            let (status, body) = load::get(&addrs, &host, "/ping").await?;
            let body = String::from_utf8_lossy(&body);
            ensure!(status == 200, "status {status}: {body}");
            Ok(())
        };
        let what = "the controller to answer through the router";
        eventually(what, Duration::from_secs(60), ping).await
    }
}

async fn show(bed: &mut Testbed, options: &Options) -> Result<Vec<String>> {
    let mut table = Table::default();
    let mut shortfalls = Vec::new();
    table.seconds("build_s", "build", build_seconds());

    if bed.lan().is_none() {
        let api = (bed.hosts()[0].addr, DISCOVERY_PORT);
        let free = TcpListener::bind(api).await;
        drop(free.context("another cluster runs on this machine: stop it with `make stop`")?);
    }
    ports_are_free(bed, options).await?;

    // One command boots it.
    let addrs: Vec<String> = bed.hosts().iter().map(|it| it.addr.to_string()).collect();
    say(&format!("booting three hosts on {}", addrs.join(", ")));
    let started = Instant::now();
    bed.start_all()?;
    let bootstrapped = bootstrap(bed);
    bed.while_running(bootstrapped).await?;
    table.seconds(
        "bootstrap_s",
        "hosts up, platform bootstrapped",
        seconds(started),
    );
    let addrs = bed.router_addrs();
    controller_answers(bed).await?;
    let first_answer = seconds(started);
    table.seconds(
        "first_answer_s",
        "first answer through the router",
        first_answer,
    );
    if first_answer > FIRST_ANSWER_LIMIT_S {
        shortfalls.push(format!(
            "the first answer took {first_answer:.1} s, more than {FIRST_ANSWER_LIMIT_S} s"
        ));
    }

    // One git push goes live.
    let key = make_ssh_key(bed).await?;
    let public = key.with_extension("pub").display().to_string();
    flynn(bed, &["key", "add", &public]).await?;
    for (app, _) in APPS {
        create(bed, options, app, &key).await?;
        let took = push(bed, app, &key).await?;
        table.push(app, took);
    }
    for (app, _) in APPS.iter().filter(|(_, process)| *process == "web") {
        let host = format!("{app}.{}", bed.domain());
        eventually(
            &format!("{app} to answer"),
            Duration::from_secs(10),
            || async {
                let (status, body) = load::get(&addrs, &host, "/").await?;
                ensure!(
                    status == 200 && !body.is_empty(),
                    "status {status}: {}",
                    String::from_utf8_lossy(&body)
                );
                Ok(())
            },
        )
        .await?;
    }
    let echo = echo_through_tcp_route(bed).await?;
    say(&format!("tcp-echo answered {echo:?} through its TCP route"));

    // Scale.
    let (app, process) = APPS[0];
    let started = Instant::now();
    flynn(bed, &["-a", app, "scale", &format!("{process}={COPIES}")]).await?;
    table.seconds(
        "scale_s",
        &format!("{app} scaled to {COPIES}"),
        seconds(started),
    );
    let before = inventory(bed).await?;

    // A crashed job leaves discovery at once, and comes back.
    let service = ServiceName::parse(format!("{app}-{process}"))?;
    let noticed = crash(bed, &service).await?;
    table.millis(
        "crash_noticed_ms",
        "a crashed job out of discovery",
        noticed,
    );
    eventually("the job to be back", Duration::from_secs(10), || async {
        ensure!(inventory(bed).await? == before, "one is missing");
        Ok(())
    })
    .await?;

    // One dead host goes unnoticed.
    shortfalls.extend(kill_a_host(bed, app, &service, &mut table).await?);
    bed.start_all()?;
    eventually(
        "the killed host to be back in the cluster",
        Duration::from_secs(30),
        || hosts_up(bed, 3),
    )
    .await?;

    // A power cut.
    say("cutting the power of all three hosts (kill -9), then starting them");
    bed.cut_power(&[0, 1, 2]).await?;
    let started = Instant::now();
    bed.start_all()?;
    eventually(
        "everything to be as before the power cut",
        Duration::from_secs(60),
        || async {
            let after = inventory(bed).await?;
            ensure!(after == before, "{after} is not {before}");
            let (status, _) = load::get(&addrs, &format!("{app}.{}", bed.domain()), "/").await?;
            ensure!(status == 200, "the app answers {status}");
            Ok(())
        },
    )
    .await?;
    table.seconds(
        "powercut_recovered_s",
        "back after a power cut of all hosts",
        seconds(started),
    );

    table.memory(
        &testbed::rss_by_program(&bed.data_dirs()),
        bed.hosts().len(),
    );

    // A database outlives each host.
    databases::show(bed, options, &key, &mut table).await?;

    table.print();
    table.write(&options.table)?;
    Ok(shortfalls)
}

fn bootstrap(bed: &Testbed) -> impl Future<Output = Result<()>> + use<> {
    let mut command = Command::from(bed.bootstrap());
    async move {
        let status = command.kill_on_drop(true).status().await?;
        ensure!(status.success(), "flynn-host bootstrap ended with {status}");
        Ok(())
    }
}

async fn echo_through_tcp_route(bed: &Testbed) -> Result<String> {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _};
    let add = ["route", "add", "tcp", "-s", "tcp-echo-echo"];
    let route = flynn_json(bed, &[&["-a", "tcp-echo"], &add[..]].concat()).await?;
    let port = route["port"].as_u64().context("a TCP route has a port")?;
    let addr = format!("{}:{port}", bed.hosts()[0].addr);
    eventually(
        "the TCP route to answer",
        Duration::from_secs(10),
        || async {
            let mut stream = tokio::io::BufReader::new(TcpStream::connect(&addr).await?);
            stream.write_all(b"hello\n").await?;
            let mut answer = String::new();
            tokio::time::timeout(Duration::from_secs(2), stream.read_line(&mut answer)).await??;
            ensure!(answer.contains("hello"), "it said {answer:?}");
            Ok(answer.trim().to_owned())
        },
    )
    .await
}

async fn flynn(bed: &Testbed, args: &[&str]) -> Result<()> {
    say(&format!("flynn {}", args.join(" ")));
    let mut command = Command::from(bed.command("flynn"));
    let status = command.args(args).kill_on_drop(true).status().await?;
    ensure!(
        status.success(),
        "flynn {} ended with {status}",
        args.join(" ")
    );
    Ok(())
}

/// The Makefile knows when the build began and ended; a run by hand did not build.
fn build_seconds() -> f64 {
    let at = |name| env::var(name).ok()?.parse::<f64>().ok();
    match (at("FLYNN_BUILD_STARTED"), at("FLYNN_BUILD_FINISHED")) {
        (Some(started), Some(finished)) => finished - started,
        _ => 0.0,
    }
}

fn seconds(since: Instant) -> f64 {
    since.elapsed().as_secs_f64()
}

fn farewell(bed: &Testbed, options: &Options) {
    let (app, _) = APPS[0];
    let addr = bed.hosts()[0].addr;
    let domain = bed.domain();
    let port = options.http_port;
    let ask = match addr.is_loopback() {
        true => format!(
            "http://{app}.{domain}:{port}/\n    curl -k https://{app}.{domain}:{}/",
            Testbed::HTTPS_PORT
        ),
        false => format!("-H 'Host: {app}.{domain}' http://{addr}:{port}/"),
    };
    say(&format!(
        "the cluster is running; try\n\
         \n    curl {ask}\
         \n    export FLYNNRC={rc} PATH={bin}:$PATH\
         \n    flynn apps\
         \n    flynn -a {app} ps\
         \n    flynn -a {app} log -f\
         \n    flynn -a {app} scale web=5\
         \n    flynn -a router scale\
         \n    flynn-host list --data-dir {data}\
         \n\
         \nrouters: {routers}\
         \nkey of the controller: the `Key` in {rc}\
         \n`make stop` stops it, `make demo` starts it again, `make demo NEW=1` deletes it and begins anew\
         \nif git refuses the new cluster's key: ssh-keygen -R '[{addr}]:{ssh_port}'\
         \neverything it wrote is in {dir}\n",
        ssh_port = options.ssh_port,
        rc = bed.flynnrc().display(),
        bin = testbed::bin_dir().display(),
        data = bed.hosts()[0].data_dir.display(),
        routers = bed.router_addrs().join(" "),
        dir = bed.dir().display(),
    ));
}

#[expect(clippy::print_stdout, reason = "the demo talks to a person")]
fn say(text: &str) {
    println!("demo: {text}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_in_use_unless_its_first_run_has_not_ended() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert!(!is_in_use(dir));
        let host = dir.join("host1");
        fs::create_dir(&host).unwrap();
        fs::write(settings_path(&host), "").unwrap();
        assert!(is_in_use(dir), "older versions left no other mark");
        fs::write(dir.join(UNFINISHED), "").unwrap();
        assert!(!is_in_use(dir));
    }
}
