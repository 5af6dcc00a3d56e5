//! Workers: hosts that only run apps.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Output,
};

use anyhow::{Context as _, Result, ensure};
use flynn_controller::cli::{client, config::Config};
use flynn_discovery::{
    Backend as _, Error,
    backend::{Condition, Entry, Key, Op, Prefix, RemoteBackend, list_all},
};
use flynn_distribution::settings::{self, DISCOVERY_PORT, HOST_PORT};
use serde_json::Value;

use crate::{
    Scenario,
    fixture::{Cluster, checked, eventually, pushed, says},
    recovery::Daemon,
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Beside: a_worker_runs_apps_and_learns_nothing_but_what_they_need,
};

fn a_worker_runs_apps_and_learns_nothing_but_what_they_need() -> Result<()> {
    let cluster = Cluster::hosts(2)?;
    let data_dir = join(&cluster)?;
    let _daemon = Daemon::start(&cluster, &data_dir)?;
    eventually("the worker to be up", || {
        let worker = listed(&cluster)?;
        ensure!(worker["state"] == "up", "{worker}");
        Ok(())
    })?;
    // The worker is no third server.
    let said = String::from_utf8(cluster.bootstrap(&[])?.stderr)?;
    says(&said, &["has two servers"])?;
    let key = cluster.key.with_extension("pub").display().to_string();
    cluster.flynn(&["key", "add", &key])?;
    pushed(&cluster, "hello")?;
    cluster.flynn(&["-a", "hello", "env", "set", "--secret", "GREETING=welcome"])?;
    let rsyslog = crate::drains::drained(&cluster, "hello")?;
    move_to_worker(&cluster, "hello")?;
    eventually("the app to answer from the worker", || {
        says(&cluster.get("hello", "/")?.1, &["welcome", "work1-"])
    })?;
    says(&cluster.flynn(&["-a", "hello", "log"])?, &["serving one"])?;
    eventually("the worker to ship the app's lines", || {
        ensure!(rsyslog.lines().iter().any(|line| line.host == WORKER));
        Ok(())
    })?;

    starts_beside_a_damaged_slug(&cluster, &data_dir)?;

    // Three hosts would have three voters, and the platform on each, if this one were no worker.
    let jobs = cluster.host_json(0, &["ps", "--all"])?;
    let mut jobs = jobs.as_array().context("jobs are a list")?.iter();
    let is_part = |job: &&Value| job["host"] == WORKER && job["app"] != "hello";
    let part = jobs.find(is_part);
    ensure!(part.is_none(), "{part:?}");
    let worker = listed(&cluster)?;
    ensure!(worker["raft"] == "worker", "{worker}");
    ensure!(
        !data_dir.join("store").exists() && !data_dir.join("store.removed").exists(),
        "it had a member of the store"
    );
    let server = settings::at(cluster.bed.hosts()[0].addr, DISCOVERY_PORT);
    // Whoever has taken the worker over has its certificate.
    let certificate = settings::read_certificate(&data_dir)?;
    let store = RemoteBackend::new(vec![format!("https://{server}")], Some(certificate.into()))?;
    reads_only_its_own(&cluster, &store)?;
    changes_nothing_of_others(&cluster, &store)?;
    leads_nobody_elsewhere(&cluster, &store)?;

    let typed = |command: &str| -> Result<Output> {
        let mut flynn_host = cluster.command("flynn-host");
        let typed = flynn_host.arg(command).arg("--data-dir").arg(&data_dir);
        Ok(typed.output()?)
    };
    for command in ["list", "token"] {
        let refused = typed(command)?;
        ensure!(!refused.status.success(), "{command} was not refused");
        let server = format!("type it on {}", cluster.bed.hosts()[0].addr);
        says(&String::from_utf8_lossy(&refused.stderr), &[&server])?;
    }
    let upgraded = checked(typed("upgrade")?, "upgrade")?;
    says(
        &String::from_utf8_lossy(&upgraded.stderr),
        &["Worker work1 runs", "typed on a server"],
    )?;

    // The second time it is not in the cell, as after a removal without `--force`.
    for _ in 0..2 {
        let mut remove = cluster.flynn_host(0, &["remove", "--force", WORKER]);
        checked(remove.output()?, "remove --force")?;
    }
    Ok(())
}

const WORKER: &str = "work1";

/// Makes a worker beside the hosts of the testbed, with the command that a server prints. Its data directory.
fn join(cluster: &Cluster) -> Result<PathBuf> {
    let command = cluster.host_json(0, &["token", "--worker"])?;
    let command = command["command"].as_str().context("it is a command")?;
    let server = cluster.bed.hosts()[0].addr.to_string();
    let (network, _) = server.rsplit_once('.').context("an IPv4 address")?;
    let data_dir = cluster.dir().join("cluster").join(WORKER);
    let mut join = cluster.command("flynn-host");
    join.args(command.split(' ').skip(1))
        .args(["--id", WORKER, "--addr", &format!("{network}.9")])
        .args(["--tag", "host=work1", "--data-dir"])
        .arg(&data_dir);
    checked(join.output()?, "join")?;
    Ok(data_dir)
}

/// The worker, as `flynn-host list` shows it.
fn listed(cluster: &Cluster) -> Result<Value> {
    let hosts = cluster.host_json(0, &["list"])?;
    let mut hosts = hosts.as_array().context("hosts are a list")?.iter();
    let worker = hosts.find(|host| host["id"] == WORKER);
    Ok(worker.context("it is not listed")?.clone())
}

fn move_to_worker(cluster: &Cluster, app: &str) -> Result<()> {
    let config = Config::load(&cluster.bed.flynnrc())?;
    let client = client(config.cluster(None)?)?;
    cluster.runtime.block_on(async {
        let formations = client.formations(app).await?;
        let runs = |count: &u32| *count > 0;
        let mut formations = formations.into_iter();
        let formation = formations.find(|it| it.processes.values().any(runs));
        let mut formation = formation.context("the app does not run")?;
        let tag = ("host".to_owned(), WORKER.to_owned());
        formation.tags = [("web".to_owned(), [tag].into())].into();
        client.put_formation(&formation).await?;
        Ok(())
    })
}

/// The server that the worker asks first has a damaged copy.
fn starts_beside_a_damaged_slug(cluster: &Cluster, worker_dir: &Path) -> Result<()> {
    for entry in fs::read_dir(cluster.bed.hosts()[0].data_dir.join("blobs/blobs"))? {
        let path = entry?.path();
        if path.to_string_lossy().contains("/slugs%") {
            let mut bytes = fs::read(&path)?;
            *bytes.last_mut().context("it has a header")? ^= 1;
            fs::write(&path, bytes)?;
        }
    }
    for entry in fs::read_dir(worker_dir.join("images"))? {
        let path = entry?.path();
        if path.is_file() {
            fs::remove_file(path)?;
        }
    }
    cluster.flynn(&["-a", "hello", "restart"]).map(drop)
}

fn reads_only_its_own(cluster: &Cluster, store: &RemoteBackend) -> Result<()> {
    let list = |prefix: &str| -> Result<Vec<Entry>, Error> {
        let prefix = Prefix::parse(prefix)?;
        cluster.runtime.block_on(list_all(store, &prefix))
    };
    // The app may have been built there, too.
    let mut specs = String::new();
    for job in list("cell/jobs/work1/")? {
        let job: Value = serde_json::from_slice(&job.value)?;
        let spec = job["spec"].as_str().context("it names its description")?;
        let spec = Key::parse(format!("cell/specs/{spec}"))?;
        let spec = cluster.runtime.block_on(store.get(&spec))?;
        let spec = spec.context("it has a description")?.value;
        specs.push_str(&String::from_utf8_lossy(&spec));
    }
    says(&specs, &["GREETING", "flynn-sealed:"])?;
    ensure!(!specs.contains("welcome"), "{specs}");
    let others_key = Key::parse("secrets/00000000-0000-4000-8000-000000000000")?;
    let refused = cluster.runtime.block_on(store.get(&others_key));
    ensure!(matches!(refused, Err(Error::Denied { .. })), "{refused:?}");
    for others in [
        "",
        "cell/",
        "cell/groups/",
        "cell/jobs/host1/",
        "cell/specs/",
        "controller/",
        "drains/",
        "drains/apps/another/",
        "identity/",
        "router/routes/",
        "secrets/",
    ] {
        let refused = list(others);
        ensure!(
            matches!(refused, Err(Error::Denied { .. })),
            "{others}: {refused:?}"
        );
    }
    Ok(())
}

fn changes_nothing_of_others(cluster: &Cluster, store: &RemoteBackend) -> Result<()> {
    let run = &cluster.runtime;
    let list = |prefix: &str| run.block_on(list_all(store, &Prefix::parse(prefix)?));
    let is_workers = |entry: &Entry| String::from_utf8_lossy(&entry.value).contains(WORKER);
    let hosts = list("services/flynn-host/instances/")?;
    let subnets = list("network/subnets/")?;
    let others = hosts.into_iter().chain(subnets);
    let others: Vec<Entry> = others.filter(|entry| !is_workers(entry)).collect();
    // Hosts whose jobs are no containers have no subnets.
    ensure!(others.len() >= 2, "two hosts are registered: {others:?}");
    for entry in others {
        let lease = entry.lease.context("it is leased")?;
        let renewed = run.block_on(store.keep_alive(lease));
        ensure!(renewed.is_err(), "renewed the lease of {}", entry.key);
        // Either refused, or as if there were none.
        let _ = run.block_on(store.revoke(lease));
        let deleted = run.block_on(store.delete(&entry.key, Condition::Any));
        ensure!(deleted.is_err(), "deleted {}", entry.key);
        let still = run.block_on(store.get(&entry.key))?;
        ensure!(still.is_some(), "{} is gone", entry.key);
    }
    let foreign = Key::parse("network/namespaces/controller/jobs/10.213.0.2")?;
    let put = run.block_on(store.put(&foreign, "".into(), Condition::Any));
    ensure!(matches!(put, Err(Error::Denied { .. })), "{put:?}");
    let unknown = Key::parse("cell/status/work1/unknown")?;
    let put = run.block_on(store.put(&unknown, "{}".into(), Condition::Any));
    ensure!(matches!(put, Err(Error::Conflict { .. })), "{put:?}");
    Ok(())
}

/// What is sent to the worker, or to an app of it, comes there or nowhere.
fn leads_nobody_elsewhere(cluster: &Cluster, store: &RemoteBackend) -> Result<()> {
    let run = &cluster.runtime;
    let changed = |key: &Key, name: &str, value: &str| -> Result<_> {
        let entry = run.block_on(store.get(key))?;
        let entry = entry.with_context(|| format!("{key} is missing"))?;
        let mut record: Value = serde_json::from_slice(&entry.value)?;
        record[name] = value.into();
        let put = Op::Put {
            key: key.clone(),
            value: record.to_string().into(),
            lease: entry.lease,
        };
        Ok(run.block_on(store.commit(Vec::new(), vec![put])))
    };
    let own = Key::parse("cell/hosts/work1")?;
    let server = &cluster.bed.hosts()[0];
    let api = |addr| format!("https://{}", settings::at(addr, HOST_PORT));
    let other = format!(".{}.host", server.id);
    eventually("a request to the worker to refuse another host", || {
        changed(&own, "api_url", &api(server.addr))??;
        let asked = std::thread::scope(|scope| {
            let mut undrain = cluster.flynn_host(0, &["undrain", WORKER]);
            let asked = scope.spawn(move || undrain.output());
            // The worker writes its true record again at each renewal of its lease, sooner than a slow command starts.
            while !asked.is_finished() {
                let _ = changed(&own, "api_url", &api(server.addr));
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            asked.join().expect("a command does not panic")
        })?;
        ensure!(!asked.status.success(), "{asked:?}");
        let why = String::from_utf8_lossy(&asked.stderr);
        says(&why, &["invalid peer certificate", &other])
    })?;

    let instances = Prefix::parse("services/hello-web/instances/")?;
    let instances = run.block_on(list_all(store, &instances))?;
    let is_workers = |entry: &&Entry| String::from_utf8_lossy(&entry.value).contains(WORKER);
    let instance = instances.iter().find(is_workers);
    let instance = &instance.context("the app is registered")?.key;
    let moved = changed(instance, "addr", "169.254.169.254:80")?;
    ensure!(matches!(moved, Err(Error::Denied { .. })), "{moved:?}");
    Ok(())
}
