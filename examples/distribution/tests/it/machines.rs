//! What can befall a machine: its users notice nothing, and it ends without hands.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    thread::sleep,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use flynn_demo::testbed::{bin_dir, lan::Cut, processes_of};
use flynn_discovery::{
    Backend as _,
    backend::{Condition, Key},
};
use flynn_distribution::settings::Network;
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    Scenario,
    faults::Mounted,
    fixture::{Cluster, eventually, is_soak, pushed},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Own: whatever_befalls_one_no_request_fails_and_it_ends_without_hands,
};

/// What befalls a machine.
#[derive(Debug, Clone, Copy)]
enum Fault {
    /// Its power is cut.
    Killed,
    /// Packets get lost.
    CutOff(Cut),
    /// Nothing runs on it for a while.
    Frozen,
    /// There is no room on its disk.
    Full,
    /// Its clock is an hour ahead.
    Ahead,
}

/// The other hosts must take over from the leader.
const FAULTS: &[Fault] = &[Fault::Killed, Fault::CutOff(Cut::Others), Fault::Full];

/// These only last for a while. In `make test`, the tests of flynn-chaos cause them on a host that is chosen at random.
const SOAK_FAULTS: &[Fault] = &[Fault::CutOff(Cut::Incoming), Fault::Frozen, Fault::Ahead];

/// Between two looks at the cluster, which needs this machine's cores.
const PAUSE: Duration = Duration::from_millis(200);

/// Longer than a host may be silent before its jobs run elsewhere.
const LASTS: Duration = Duration::from_secs(4);

fn whatever_befalls_one_no_request_fails_and_it_ends_without_hands() -> Result<()> {
    let mut small_disks = Vec::new();
    let machines = Cluster::machines(3, Network::Host, |place| {
        for host in ["host1", "host2", "host3"].map(|host| place.join(host)) {
            fs::create_dir(&host)?;
            small_disks.push(Mounted::new(&host, "size=256m")?);
        }
        Ok(())
    })?;
    let Some(mut cluster) = machines else {
        return Ok(());
    };
    cluster.disks = small_disks;
    cluster.bed.start_all()?;
    let mut cluster = cluster.with_platform()?;
    pushed(&cluster, "steady")?;
    cluster.flynn(&["-a", "steady", "scale", "web=3"])?;
    let wanted = eventually("three instances", || {
        let jobs = jobs(&cluster, 0)?;
        ensure!(jobs.get("steady.web") == Some(&3), "{jobs:?}");
        is_settled(&cluster, &jobs)?;
        Ok(jobs)
    })?;
    let more = if is_soak() { SOAK_FAULTS } else { &[] };
    for fault in [FAULTS, more].concat() {
        befall(&mut cluster, fault, &wanted).with_context(|| format!("{fault:?}"))?;
    }
    Ok(())
}

fn befall(cluster: &mut Cluster, fault: Fault, wanted: &BTreeMap<String, usize>) -> Result<()> {
    // The store's leader is missed most.
    let victim = leader(cluster)?;
    // Sixty requests a second, while none of the clients waits.
    let load = cluster.load("steady", "/", 12, 200);
    let began = Instant::now();
    begin(cluster, fault, victim)?;
    match fault {
        Fault::Killed | Fault::CutOff(Cut::Others) => until_replaced(cluster, victim)?,
        Fault::CutOff(_) | Fault::Frozen | Fault::Ahead => sleep(LASTS),
        // It has been noticed by now.
        Fault::Full => {}
    }
    end(cluster, fault, victim)?;
    let ended = Instant::now();
    let settled = eventually("everything to be as before", || {
        sleep(PAUSE);
        is_settled(cluster, wanted)
    });
    let took = ended.elapsed();
    let report = cluster.runtime.block_on(load.finish());
    eprintln!(
        "{fault:?} of host{} for {:.1?}: {} requests, {} failed, the slowest {:.1?}; as before after {took:.1?}",
        victim + 1,
        ended - began,
        report.requests,
        report.failed,
        report.slowest
    );
    ensure!(report.failed == 0, "{report:?}");
    settled
}

fn begin(cluster: &mut Cluster, fault: Fault, victim: usize) -> Result<()> {
    let name = cluster.bed.hosts()[victim].id.to_string();
    let lan = cluster.bed.lan().context("the hosts are machines")?;
    match fault {
        Fault::Killed => cluster.runtime.block_on(cluster.bed.cut_power(&[victim])),
        Fault::CutOff(cut) => lan.cut(&name, cut),
        Fault::Frozen => lan.signal(&name, Signal::SIGSTOP),
        Fault::Full => {
            let mut filler = fs::File::create(filler(cluster, victim))?;
            while filler.write_all(&[0; 4096]).is_ok() {}
            write_until_another_leads(cluster, victim)
        }
        Fault::Ahead => {
            let programs = with_clock(cluster.dir())?;
            restart(cluster, victim, programs)?;
            fs::write(cluster.dir().join("clock"), "+3600")?;
            Ok(())
        }
    }
}

fn end(cluster: &mut Cluster, fault: Fault, victim: usize) -> Result<()> {
    let name = cluster.bed.hosts()[victim].id.to_string();
    let lan = cluster.bed.lan().context("the hosts are machines")?;
    match fault {
        Fault::Killed => cluster.bed.start_host(victim),
        Fault::CutOff(_) => lan.mend(&name),
        Fault::Frozen => lan.signal(&name, Signal::SIGCONT),
        Fault::Full => Ok(fs::remove_file(filler(cluster, victim))?),
        Fault::Ahead => {
            fs::write(cluster.dir().join("clock"), "+0")?;
            Ok(())
        }
    }
}

/// Waits until three instances run on the other hosts.
fn until_replaced(cluster: &Cluster, lost: usize) -> Result<()> {
    let id = cluster.bed.hosts()[lost].id.as_str();
    eventually("three instances on the other hosts", || {
        sleep(PAUSE);
        let jobs = cluster.host_json((lost + 1) % 3, &["ps"])?;
        let jobs = jobs.as_array().context("jobs are a list")?.iter();
        let is_up =
            |job: &&Value| job["app"] == "steady" && job["state"] == "up" && job["host"] != id;
        ensure!(jobs.filter(is_up).count() >= 3, "some are missing");
        Ok(())
    })
}

fn filler(cluster: &Cluster, host: usize) -> PathBuf {
    cluster.bed.hosts()[host].data_dir.join("filler")
}

/// Writes until another host leads the store: the full one has used up the room that it took in advance.
fn write_until_another_leads(cluster: &Cluster, full: usize) -> Result<()> {
    let (store, key) = (cluster.store()?, Key::parse("test/much")?);
    eventually("another host to lead the store", || {
        for _ in 0..20 {
            let put = store.put(&key, vec![0; 100_000].into(), Condition::Any);
            cluster.runtime.block_on(put)?;
        }
        ensure!(leader(cluster)? != full, "it still leads");
        Ok(())
    })
}

fn restart(cluster: &mut Cluster, host: usize, programs: PathBuf) -> Result<()> {
    cluster.bed.kill_daemon(host)?;
    cluster.bed.use_programs(programs);
    let started = cluster.bed.start_host(host);
    cluster.bed.use_programs(bin_dir());
    started
}

/// A directory with a `flynn-host` whose clock is told by the file `clock`.
fn with_clock(dir: &Path) -> Result<PathBuf> {
    use std::os::unix::fs::PermissionsExt as _;
    let programs = dir.join("with-clock");
    fs::create_dir_all(&programs)?;
    fs::write(dir.join("clock"), "+0")?;
    let script = format!(
        "#!/bin/sh\n\
         export FAKETIME_TIMESTAMP_FILE='{}/clock' FAKETIME_CACHE_DURATION=1 FAKETIME_DONT_FAKE_MONOTONIC=1\n\
         export LD_PRELOAD=$(echo /usr/lib/*-linux-gnu*/faketime/libfaketimeMT.so.1)\n\
         exec '{}/flynn-host' \"$@\"\n",
        dir.display(),
        bin_dir().display()
    );
    let program = programs.join("flynn-host");
    fs::write(&program, script)?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    Ok(programs)
}

fn leader(cluster: &Cluster) -> Result<usize> {
    let hosts = cluster.host_rows(0, &["list"])?;
    let leader = hosts.iter().find(|host| host["raft"] == "leader");
    let leader = leader.context("nobody leads")?;
    let mut hosts = cluster.bed.hosts().iter();
    let is_it = |host: &flynn_demo::testbed::TestHost| leader["id"] == host.id.as_str();
    hosts.position(is_it).context("a stranger leads")
}

/// How many jobs of each process type are up.
fn jobs(cluster: &Cluster, host: usize) -> Result<BTreeMap<String, usize>> {
    let jobs = cluster.host_json(host, &["ps"])?;
    let mut counts = BTreeMap::new();
    for job in jobs.as_array().context("jobs are a list")? {
        ensure!(job["state"] == "up", "{job}");
        let [app, process] = ["app", "type"].map(|name| job[name].as_str().unwrap_or("-"));
        *counts.entry(format!("{app}.{process}")).or_default() += 1;
    }
    Ok(counts)
}

/// All hosts are up and vote, and as many jobs run as are wanted: as the cell tells, and as processes.
fn is_settled(cluster: &Cluster, wanted: &BTreeMap<String, usize>) -> Result<()> {
    let hosts = cluster.host_rows(0, &["list"])?;
    let is_well = |host: &Value| {
        host["state"] == "up"
            && host["unhealthy"].is_null()
            && ["leader", "follower"].contains(&host["raft"].as_str().unwrap_or_default())
    };
    ensure!(hosts.len() == 3 && hosts.iter().all(is_well), "{hosts:?}");
    let told = jobs(cluster, 0)?;
    ensure!(told == *wanted, "{told:?}, not {wanted:?}");
    let dirs = cluster.bed.data_dirs();
    let job = |pid: i32| {
        let environ = fs::read(format!("/proc/{pid}/environ")).ok()?;
        let mut variables = environ.split(|byte| *byte == 0);
        let job = variables.find_map(|variable| variable.strip_prefix(b"FLYNN_JOB_ID="))?;
        Some(job.to_owned())
    };
    let running: BTreeSet<Vec<u8>> = processes_of(&dirs).into_iter().filter_map(job).collect();
    let wanted: usize = wanted.values().sum();
    ensure!(running.len() == wanted, "{} run of {wanted}", running.len());
    Ok(())
}
