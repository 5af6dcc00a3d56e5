//! What a test can do with the platform.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::{fs::MetadataExt as _, process::CommandExt as _},
    process::Command,
};

use flynn_local::{
    Error,
    controller::{
        http::{Client, LogQuery},
        model::{Release, SecretValue},
    },
    discovery::ServiceName,
};
use futures::TryStreamExt as _;
use tokio::time::Instant;

use crate::{serving, start};

#[tokio::test]
async fn all_hosts_have_joined_when_start_returns() {
    let began = Instant::now();
    let flynn = start(3).await;
    println!("started in {:?}", began.elapsed());
    let url = flynn.controller_url().to_owned();
    let client = Client::new(vec![url], flynn.key().clone()).unwrap();
    assert_eq!(client.hosts().await.unwrap().len(), 3);
}

#[tokio::test]
async fn an_app_is_deployed_scaled_and_replaced() {
    let flynn = start(3).await;
    let began = Instant::now();
    flynn.deploy("shop", serving("one")).await.unwrap();
    assert_eq!(flynn.get("shop", "/").await.unwrap(), "one");
    println!("deployed in {:?}", began.elapsed());

    flynn.scale("shop", 3).await.unwrap();
    flynn.deploy("shop", serving("two")).await.unwrap();
    for _ in 0..6 {
        assert_eq!(flynn.get("shop", "/").await.unwrap(), "two");
    }
    let service = ServiceName::parse("shop-web").unwrap();
    assert_eq!(flynn.registry().instances(&service).await.unwrap().len(), 3);

    flynn.scale("shop", 0).await.unwrap();
    assert!(flynn.get("shop", "/").await.is_err());
}

#[tokio::test]
async fn the_jobs_of_a_killed_host_are_replaced_and_no_request_fails() {
    let mut flynn = start(2).await;
    let server = serving("$FLYNN_HOST_ID");
    flynn.deploy("shop", server).await.unwrap();
    flynn.scale("shop", 2).await.unwrap();
    let mut hosts = BTreeSet::new();
    for _ in 0..50 {
        hosts.insert(flynn.get("shop", "/").await.unwrap());
    }
    assert_eq!(hosts.len(), 2);

    flynn.kill_host("host1");
    for _ in 0..10 {
        assert_eq!(flynn.get("shop", "/").await.unwrap(), "host2");
    }
    flynn.wait_until_up("shop").await.unwrap();
}

#[tokio::test]
async fn platforms_side_by_side_share_nothing() {
    let one = async |text: &str| {
        let flynn = start(2).await;
        flynn.deploy("shop", serving(text)).await.unwrap();
        flynn
    };
    let (red, blue) = tokio::join!(one("red"), one("blue"));
    assert_eq!(red.get("shop", "/").await.unwrap(), "red");
    drop(red);
    assert_eq!(blue.get("shop", "/").await.unwrap(), "blue");
}

#[tokio::test]
async fn a_failed_deployment_says_why() {
    let flynn = start(1).await;
    let failed = flynn.deploy("shop", ["sh", "-c", "echo no database; exit 3"]);
    let Err(Error::NotUp { why, .. }) = failed.await else {
        panic!("it must fail");
    };
    assert!(why.contains("status 3"), "{why}");
    assert!(why.contains("no database"), "{why}");
}

#[tokio::test]
async fn other_users_can_neither_list_nor_change_the_directory_of_a_host() {
    let flynn = start(1).await;
    flynn.deploy("shop", serving("$PWD")).await.unwrap();
    let answer = flynn.get("shop", "/").await.unwrap();
    let (dir, _) = answer.rsplit_once("/jobs/").unwrap();
    let mode = fs::metadata(dir).unwrap().mode();
    assert_eq!(mode & 0o066, 0, "{mode:o}");
}

#[tokio::test]
async fn a_missing_command_fails_before_the_deployment_times_out() {
    let flynn = start(1).await;
    let error = flynn.deploy("shop", ["/no/such"]).await.unwrap_err();
    let expected = "failed five times: could not start \"/no/such\"";
    assert!(error.to_string().contains(expected), "{error}");
}

#[tokio::test]
async fn the_client_reads_logs_and_sets_secrets() {
    let flynn = start(1).await;
    let client = flynn.client();
    let first = flynn.deploy("shop", serving("$TOKEN")).await.unwrap();
    let query = LogQuery {
        follow: true,
        streams: vec!["stdout".to_owned()],
        ..LogQuery::default()
    };
    let mut lines = client.log("shop", &query).await.unwrap();
    assert_eq!(lines.try_next().await.unwrap().unwrap().msg, "started");

    let value = "s3cret".to_owned();
    let sealed = client.seal("shop", &SecretValue { value }).await.unwrap();
    let mut release = Release {
        app_id: first.app_id,
        processes: first.processes,
        ..Release::default()
    };
    release.env.insert("TOKEN".to_owned(), sealed.value);
    let release = client.create_release(&release).await.unwrap();
    let deployment = client.deploy("shop", &release.id).await.unwrap();
    let events = client.deployment_events(&deployment);
    events.try_collect::<Vec<_>>().await.unwrap();
    flynn.deploy("shop", serving("is $TOKEN")).await.unwrap();
    assert_eq!(flynn.get("shop", "/").await.unwrap(), "is s3cret");
}

#[test]
fn it_needs_no_root_and_none_of_our_programs() {
    let mut tests = Command::new("/proc/self/exe");
    tests.args(["an_app_is_deployed", "nothing_is_left", "other_users"]);
    tests
        .env_clear()
        .env("PATH", "/usr/local/bin:/usr/bin:/bin");
    if nix::unistd::geteuid().is_root() {
        const NOBODY: u32 = 65534;
        tests.uid(NOBODY).gid(NOBODY);
    }
    let output = tests.current_dir("/").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("ok. 5 passed"), "{output:?}");
}
