//! Nothing is left of a platform, however it ends.

use std::{
    env, fs,
    io::{BufRead as _, BufReader},
    net::TcpStream,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use flynn_local::{Flynn, controller::model::NewJob};
use tokio::time::{sleep, timeout};

use crate::{serving, start};

#[tokio::test]
async fn nothing_is_left_after_drop() {
    let flynn = start(1).await;
    let (dir, port) = deploy_a_stubborn_app(&flynn).await;
    let addrs = [
        format!("127.0.0.1:{port}"),
        flynn.router_addr().to_string(),
        flynn.controller_url().replace("http://", ""),
    ];
    assert!(addrs.iter().all(|addr| TcpStream::connect(addr).is_ok()));
    // The janitor, the shim, the server and its child.
    assert!(processes_of(&dir).len() >= 4, "{:?}", processes_of(&dir));

    drop(flynn);
    assert_eq!(processes_of(&dir), [""; 0]);
    assert!(!dir.exists());
    // A process that another test is starting has copies of our sockets for a moment.
    let are_closed = || addrs.iter().all(|addr| TcpStream::connect(addr).is_err());
    until("the ports are closed", are_closed).await;
}

#[tokio::test]
async fn nothing_is_left_of_jobs_that_were_just_starting() {
    let flynn = start(1).await;
    let (dir, _) = deploy_a_stubborn_app(&flynn).await;
    let job = NewJob {
        args: vec!["sleep".to_owned(), "600".to_owned()],
        ..NewJob::default()
    };
    for _ in 0..10 {
        flynn.client().run("shop", &job).await.unwrap();
    }
    drop(flynn);
    assert_eq!(processes_of(&dir), [""; 0]);
    assert!(!dir.exists());
}

#[tokio::test]
async fn nothing_is_left_when_the_test_is_killed() {
    if env::var_os("IS_VICTIM").is_some() {
        let flynn = start(1).await;
        let (dir, _) = deploy_a_stubborn_app(&flynn).await;
        println!("dir={}", dir.display());
        return sleep(Flynn::DEADLINE).await;
    }
    let mut victim = Command::new("/proc/self/exe");
    victim.args(["nothing_is_left_when_the_test_is_killed", "--nocapture"]);
    victim.env("IS_VICTIM", "1").stdout(Stdio::piped());
    let mut victim = victim.spawn().unwrap();
    let mut lines = BufReader::new(victim.stdout.take().unwrap()).lines();
    let dir = lines.find_map(|line| Some(PathBuf::from(line.unwrap().split_once("dir=")?.1)));
    victim.kill().unwrap();
    victim.wait().unwrap();
    let dir = dir.unwrap();
    until("all is gone", || {
        !dir.exists() && processes_of(&dir).is_empty()
    })
    .await;
}

/// An app that ignores SIGTERM, has a child in another session, and makes a read-only directory. Returns its host's directory and its port.
async fn deploy_a_stubborn_app(flynn: &Flynn) -> (PathBuf, String) {
    let mut command = serving("$PORT $PWD");
    let before = "trap '' TERM; setsid sleep 600 & mkdir -p a/b; chmod 500 a; ";
    command[2].insert_str(0, before);
    flynn.deploy("shop", command).await.unwrap();
    let answer = flynn.get("shop", "/").await.unwrap();
    let (port, dir) = answer.split_once(' ').unwrap();
    let (dir, _) = dir.rsplit_once("/jobs/").unwrap();
    (dir.into(), port.to_owned())
}

/// The command lines of the processes that name `dir` in an argument or a variable.
fn processes_of(dir: &Path) -> Vec<String> {
    let found = fs::read_dir("/proc").unwrap().filter_map(|process| {
        let process = process.ok()?.path();
        let [args, env] = ["cmdline", "environ"].map(|name| {
            String::from_utf8_lossy(&fs::read(process.join(name)).unwrap_or_default()).into_owned()
        });
        let dir = dir.to_str()?;
        (args.contains(dir) || env.contains(dir)).then_some(args)
    });
    found.collect()
}

async fn until(what: &str, holds: impl Fn() -> bool + Send + Sync) {
    let waiting = async {
        while !holds() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    let waited = timeout(Flynn::DEADLINE, waiting).await;
    assert!(waited.is_ok(), "waited in vain until {what}");
}
