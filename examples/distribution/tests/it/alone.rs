//! Hosts without a platform, and the first steps of one.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    process::{Command, Output, Stdio},
    slice,
};

use anyhow::{Context as _, Result, ensure};
use clap::Parser as _;
use flynn_demo::testbed::{bin_dir, processes_of};
use flynn_discovery::{
    Backend as _,
    backend::{Key, Op},
};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, Signal, kill_process},
};
use serde_json::{Value, json};

use crate::{
    Scenario,
    fixture::{Cluster, answers, checked, curl, eventually, refused, says},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Beside: hosts_keep_a_service_up_without_any_program_of_a_platform,
    Beside: a_bootstrap_can_be_repeated,
    Beside: a_demo_that_is_run_again_keeps_the_apps,
    Beside: the_receiver_of_a_single_host_can_be_updated,
    Light: without_a_cluster_the_cli_says_what_to_do,
    Beside: a_daemon_that_is_missing_is_told_at_once,
    Light: a_service_that_ends_at_once_is_not_up,
    Light: a_command_that_is_not_interactive_leaves_the_input_unread,
    Beside: who_drains_a_host_does_not_wait_for_jobs_that_must_stay,
    Beside: no_host_is_upgraded_while_another_is_lost,
    Light: a_second_daemon_in_one_directory_is_refused,
    Beside: a_host_that_waits_for_the_other_founders_stops_when_it_is_told_to,
};

fn no_host_is_upgraded_while_another_is_lost() -> Result<()> {
    let mut cluster = Cluster::not_started(3, |_| Ok(()))?;
    // The daemons run other files than those that are installed.
    let programs = cluster.dir().join("bin");
    fs::create_dir(&programs)?;
    for program in ["flynn-host", "flynn-job-shim"] {
        fs::copy(bin_dir().join(program), programs.join(program))?;
    }
    cluster.bed.use_programs(programs);
    cluster.bed.start_all()?;
    let until = |cluster: &Cluster, state: &str| {
        eventually(&format!("host3 to be {state}"), || {
            let hosts = cluster.host_json(0, &["list"])?;
            let host3 = hosts.as_array().and_then(|hosts| hosts.get(2));
            ensure!(host3.is_some_and(|host| host["state"] == state), "{hosts}");
            Ok(())
        })
    };
    until(&cluster, "up")?;
    upgrade_ends_without_its_lock(&cluster)?;
    let upgraded = eventually("an upgrade of hosts without a platform", || {
        checked(cluster.flynn_host(0, &["upgrade"]).output()?, "upgrade")
    })?;
    says(&String::from_utf8(upgraded.stderr)?, &["has no platform"])?;
    cluster.bed.kill_daemon(2)?;
    until(&cluster, "lost")?;

    let mut upgrade = Command::new(bin_dir().join("flynn-host"));
    let data_dir = &cluster.bed.hosts()[0].data_dir;
    upgrade.args(["upgrade", "--data-dir"]).arg(data_dir);
    let refusal = ["host3 is lost", "flynn-host remove host3"];
    refused(&upgrade.output()?, &refusal)?;

    cluster.forget(2)?;
    let listed = checked(cluster.flynn_host(0, &["list"]).output()?, "list")?;
    says(&String::from_utf8(listed.stderr)?, &["host3 is down"])?;
    refused(&upgrade.output()?, &refusal)?;
    // The daemon runs this program already, so the platform would be next.
    refused(&cluster.flynn_host(0, &["upgrade"]).output()?, &refusal)?;
    let own = cluster.flynn_host(0, &["remove", "host1"]).output()?;
    refused(&own, &["host1 is this one"])?;
    drain_is_refused_while_a_server_is_forgotten(&cluster)
}

/// A database needs two of the three servers, and host3 is down.
fn drain_is_refused_while_a_server_is_forgotten(cluster: &Cluster) -> Result<()> {
    let member = Key::parse("datastores/other/peers/1")?;
    let peer = json!({ "id": "1", "addr": "10.0.0.1:5432", "is_online": true });
    let (store, put) = (cluster.store()?, vec![Op::put(member, peer.to_string())]);
    cluster.runtime.block_on(store.commit(Vec::new(), put))?;
    refused(
        &cluster.flynn_host(0, &["drain", "host2"]).output()?,
        &["no writes", "flynn-host remove host3"],
    )
}

/// Takes the lock from an upgrade that waits for the restart of its daemon.
fn upgrade_ends_without_its_lock(cluster: &Cluster) -> Result<()> {
    cluster.leader_of_three()?;
    let (store, lock) = (cluster.store()?, Key::parse("locks/upgrade/holder")?);
    let log = cluster.dir().join("upgrade.log");
    let mut upgrade = Command::new(bin_dir().join("flynn-host"))
        .args(["upgrade", "--data-dir"])
        .arg(&cluster.bed.hosts()[0].data_dir)
        .stderr(fs::File::create(&log)?)
        .spawn()?;
    let said = |text: &str| eventually(text, || says(&fs::read_to_string(&log)?, &[text]));
    let ended = said("Restart this host's daemon").and_then(|()| {
        cluster
            .runtime
            .block_on(store.commit(Vec::new(), vec![Op::delete(lock)]))?;
        said("lost its turn")
    });
    upgrade.kill()?;
    upgrade.wait()?;
    ended
}

fn hosts_keep_a_service_up_without_any_program_of_a_platform() -> Result<()> {
    const SERVER: &str = r#"echo serving $WORD; exec python3 -m http.server "$PORT""#;
    let mut cluster = Cluster::not_started(3, |_| Ok(()))?;
    let programs = cluster.dir().join("bin");
    fs::create_dir(&programs)?;
    for program in ["flynn-host", "flynn-job-shim"] {
        let (from, to) = (bin_dir().join(program), programs.join(program));
        fs::hard_link(&from, &to).or_else(|_| fs::copy(&from, &to).map(drop))?;
    }
    cluster.bed.use_programs(programs);
    cluster.bed.start_all()?;

    let serve = ["sh", "-c", SERVER];
    let three = ["run", "--name", "web", "--count", "3", "-p", "80"];
    let three = [&three[..], &["-e", "WORD=one"], &serve].concat();
    let leader = cluster.leader_of_three()?;
    let service = cluster.host_json(0, &three)?;
    ensure!(answering(&service["jobs"])?.len() == 3, "{service}");

    // The host that schedules dies.
    cluster.runtime.block_on(cluster.bed.cut_power(&[leader]))?;
    let alive = (leader + 1) % 3;
    let up = |cluster: &Cluster, count: usize| {
        eventually(&format!("{count} jobs on two hosts"), || {
            let jobs = cluster.host_json(alive, &["ps", "web"])?;
            let up = jobs.as_array().context("jobs are a list")?.iter();
            let up: Value = up.filter(|job| job["state"] == "up").cloned().collect();
            ensure!(up.as_array().map(Vec::len) == Some(count), "{jobs}");
            ensure!(answering(&up)?.len() == 2, "{jobs}");
            Ok(())
        })
    };
    up(&cluster, 3)?;
    eventually("the metrics to say that a voter is missing", || {
        let metrics = curl(&cluster.bed.hosts()[alive], "/metrics").output()?;
        let wanted = ["store_voters 3\n", "store_voters_answering 2\n"];
        says(&String::from_utf8(metrics.stdout)?, &wanted)
    })?;

    // The same over HTTP, and its end.
    let on_host = |args: &[&str]| cluster.flynn_host(alive, args);
    let said = |output: Output| -> Result<String> {
        let output = checked(output, "flynn-host")?;
        Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let host = &cluster.bed.hosts()[alive];
    let body = json!({"count": 4, "args": serve, "env": {"WORD": "two"}, "ports": [{}]});
    let put = curl(host, "/cell/services/web")
        .args(["-f", "-X", "PUT", "-d", &body.to_string()])
        .output()?;
    checked(put, "curl")?;
    up(&cluster, 4)?;
    eventually("all jobs to be new", || {
        let get = curl(host, "/cell/services/web").arg("-f").output()?;
        let status: Value = serde_json::from_slice(&checked(get, "curl")?.stdout)?;
        ensure!(status["is_complete"] == true, "{status}");
        Ok(())
    })?;
    says(&said(on_host(&["log", "web"]).output()?)?, &["serving two"])?;
    let word = ["exec", "web", "--", "sh", "-c", "echo $WORD"];
    says(&said(on_host(&word).output()?)?, &["two"])?;
    for bytes in [64 << 10, 1 << 30] {
        interrupt_deaf_command(on_host(&["exec", "web", "--", "sleep", "1000"]), bytes)?;
    }
    says(
        &said(on_host(&["stop", "web"]).output()?)?,
        &["web has ended"],
    )?;
    eventually("no job to be left", || {
        let jobs = cluster.host_json(alive, &["ps", "web"])?;
        ensure!(jobs.as_array().is_some_and(Vec::is_empty), "{jobs}");
        Ok(())
    })?;

    // A command that runs once has its streams and its exit status here.
    let once = on_host(&["run", "-i", "sh", "-c", "read word; echo $word; exit 3"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    once.stdin
        .as_ref()
        .context("piped")?
        .write_all(b"hello\n")?;
    let once = once.wait_with_output()?;
    ensure!(
        once.status.code() == Some(3) && once.stdout == b"hello\n",
        "{once:?}"
    );
    if rustix::process::geteuid().is_root() {
        let eats = ["python3", "-c", "bytearray(1 << 30)"];
        let eats = on_host(&[&["run", "--memory", "64M"][..], &eats].concat()).output()?;
        let why = String::from_utf8_lossy(&eats.stderr);
        says(&why, &["more memory than its limit of 64 MiB"])?;
    }
    Ok(())
}

/// The hosts of these jobs, each of which answers a request.
fn answering(jobs: &Value) -> Result<BTreeSet<String>> {
    let jobs = jobs.as_array().context("jobs are a list")?.iter();
    let answer = |job: &Value| {
        let addr = job["reached_at"][0].as_str().context("it has no address")?;
        let mut stream = TcpStream::connect(addr)?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        says(&answer, &["200 OK"])?;
        Ok(job["host"].to_string())
    };
    jobs.map(answer).collect()
}

fn a_bootstrap_can_be_repeated() -> Result<()> {
    let cluster = Cluster::boot(1)?;
    let apps = cluster.flynn_json(&["apps"])?;
    // Without it, this user's configuration is not written: the key in it is the first one.
    let again = cluster.bootstrap(&["--no-config"])?;
    let said = String::from_utf8_lossy(&again.stderr);
    says(&said, &["valid as before", "--new-key"])?;
    ensure!(
        cluster.flynn_json(&["apps"])? == apps,
        "the second bootstrap changed the apps"
    );
    let mut homeless = cluster.flynn_host(0, &["bootstrap", "--domain", "x.localhost"]);
    homeless.env_remove("HOME").env_remove("FLYNNRC");
    refused(&homeless.output()?, &["HOME is not set"])?;
    let two = ["bootstrap", "--min-hosts", "2", "--domain", "x.localhost"];
    refused(
        &cluster.flynn_host(0, &two).output()?,
        &["losing either stops"],
    )
}

fn a_demo_that_is_run_again_keeps_the_apps() -> Result<()> {
    let mut cluster = Cluster::boot(3)?;
    cluster.flynn(&["create", "mine"])?;
    cluster.bed.leave_running();
    let dir = cluster.bed.dir().display().to_string();
    // Stopped, started, and run while it runs.
    for more in [&["--stop"][..], &[], &[]] {
        let args = [&["flynn-demo", "--dir", &dir], more].concat();
        let options = flynn_demo::Options::parse_from(args);
        ensure!(cluster.runtime.block_on(flynn_demo::run(options)));
    }
    says(&cluster.flynn(&["apps"])?, &["mine"])
}

fn a_host_that_waits_for_the_other_founders_stops_when_it_is_told_to() -> Result<()> {
    let mut cluster = Cluster::not_started(3, |_| Ok(()))?;
    cluster.bed.start_host(0)?;
    let data_dir = cluster.bed.hosts()[0].data_dir.clone();
    eventually("the host to start", || {
        says(&cluster.daemon_log(0), &["host is starting"])
    })?;
    for pid in processes_of(slice::from_ref(&data_dir)) {
        Command::new("kill").arg(pid.to_string()).status()?;
    }
    eventually("the host to stop", || {
        ensure!(processes_of(slice::from_ref(&data_dir)).is_empty());
        Ok(())
    })
}

fn the_receiver_of_a_single_host_can_be_updated() -> Result<()> {
    let cluster = Cluster::boot(1)?;
    let app = [("index.html", "one")];
    let repository = cluster.repository("site", &app)?;
    cluster.push(&repository)?;
    cluster.flynn(&["-a", "receive", "env", "set", "A=1"])?;
    cluster.commit(&repository, &[("index.html", "two")])?;
    cluster.push(&repository)?;
    answers(&cluster, "site", "two")
}

fn without_a_cluster_the_cli_says_what_to_do(cluster: &Cluster) -> Result<()> {
    let output = cluster
        .command("flynn")
        .env("FLYNNRC", cluster.dir().join("nothing"))
        .arg("apps")
        .output()?;
    refused(&output, &["no clusters configured", "flynn cluster add"])
}

fn a_daemon_that_is_missing_is_told_at_once() -> Result<()> {
    let mut cluster = Cluster::not_started(1, |_| Ok(()))?;
    let host = &cluster.bed.hosts()[0];
    for args in [
        &["list"][..],
        &["run", "true"],
        &["stop", "web"],
        &["bootstrap", "--domain", "x.localhost", "--timeout", "1"],
    ] {
        let output = cluster.flynn_host(0, args).output()?;
        refused(
            &output,
            &["no daemon runs here; start it with `flynn-host daemon"],
        )?;
    }

    // One that ends tells why, and whoever waits for it hears it.
    let _taken = TcpListener::bind((host.addr, 1111))?;
    cluster.bed.start_host(0)?;
    let waiting = cluster
        .bed
        .while_running(std::future::pending::<Result<()>>());
    let ended = cluster.runtime.block_on(waiting).unwrap_err().to_string();
    says(&ended, &["host1 ended", "the discovery API cannot listen"])
}

fn a_service_that_ends_at_once_is_not_up(cluster: &Cluster) -> Result<()> {
    let on_host = |args: &[&str]| cluster.flynn_host(0, args);
    let mut run = on_host(&["run", "--name", "short", "false"])
        .stderr(Stdio::piped())
        .spawn()?;
    let mut said = String::new();
    BufReader::new(run.stderr.take().context("piped")?).read_line(&mut said)?;
    run.kill()?;
    run.wait()?;
    checked(on_host(&["stop", "short"]).output()?, "flynn-host stop")?;
    says(&said, &["Service short: exited with status 1"])
}

fn a_command_that_is_not_interactive_leaves_the_input_unread(cluster: &Cluster) -> Result<()> {
    let path = cluster.dir().join("input-of-a-loop");
    fs::write(&path, "next line\n")?;
    // Both handles share one position, as a shell's loop and its commands do.
    let mut input = fs::File::open(&path)?;
    let mut run = cluster.flynn_host(0, &["run", "true"]);
    checked(run.stdin(input.try_clone()?).output()?, "flynn-host run")?;
    let mut left = String::new();
    input.read_to_string(&mut left)?;
    ensure!(left == "next line\n", "{left:?} is left of the input");
    Ok(())
}

fn who_drains_a_host_does_not_wait_for_jobs_that_must_stay() -> Result<()> {
    let cluster = Cluster::hosts(1)?;
    eventually("the host to be there", || {
        let hosts = cluster.host_json(0, &["list"])?;
        ensure!(hosts[0]["state"] == "up", "{hosts}");
        Ok(())
    })?;
    cluster.host_json(0, &["run", "--name", "idle", "sleep", "1000"])?;
    let mut drain = cluster.flynn_host(0, &["drain", "host1", "--timeout", "30"]);
    let said = [
        "only host1 has the cell's store",
        "no other host can take over 1 of idle",
    ];
    refused(&drain.output()?, &said)?;
    // The same when it drains already.
    refused(&drain.output()?, &said)
}

fn a_second_daemon_in_one_directory_is_refused(cluster: &Cluster) -> Result<()> {
    refused(
        &cluster.flynn_host(0, &["daemon"]).output()?,
        &["another daemon"],
    )
}

/// Ctrl-C ends `command`, although the remote program reads no input. It gets 160 KiB and up to `bytes` more.
fn interrupt_deaf_command(mut command: Command, bytes: usize) -> Result<()> {
    let mut child = command
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut input = child.stdin.take().context("piped")?;
    // More than our pipe holds, so the command has connected; and more than the remote program's.
    input.write_all(&vec![0; 160 << 10])?;
    let second = Timespec {
        tv_sec: 1,
        tv_nsec: 0,
    };
    for _ in 0..bytes / 4096 {
        if poll(&mut [PollFd::new(&input, PollFlags::OUT)], Some(&second))? == 0 {
            break;
        }
        input.write_all(&[0; 4096])?;
    }
    let ended = eventually("the command to end", || {
        kill_process(Pid::from_child(&child), Signal::INT)?;
        child.try_wait()?.context("it runs")
    });
    child.kill()?;
    ended.map(drop)
}
