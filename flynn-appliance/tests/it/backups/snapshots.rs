//! Backups of a server whose disk was set back to a snapshot.

use std::{process::Command, sync::Arc, time::Duration};

use flynn_appliance::{Backups as _, Datastore as _};
use flynn_discovery::{Backend, backend::MemoryBackend};
use flynn_host::blob::{BlobName, ListOptions, PutOptions, body_of, list_all};
use tokio::time::{sleep, timeout};

use super::{World, create, sales};
use crate::postgres::{DEADLINE, SECRET, client, primary};

#[tokio::test(flavor = "multi_thread")]
async fn the_writes_after_a_snapshot_is_put_back_are_backed_up() {
    let world = World::new(239, |disk| Arc::new(disk)).await;
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let run = async |statement: &str| {
        let kept = world.start(&backend, 1, true);
        let addr = primary(&backend, &world.service).await;
        create(&addr, "shop").await;
        let shop = client(&addr, "shop", "x").await.unwrap();
        shop.batch_execute(statement).await.unwrap();
        kept.server.back_up_now(&addr).await.unwrap();
        let spool = world.dir.path().join("1/spool");
        let stored = async {
            while spool.read_dir().unwrap().next().is_some() {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(DEADLINE, stored).await.expect("the log is stored");
        kept.shutdown().await;
    };
    let shell = |script| {
        let mut sh = Command::new("sh");
        let status = sh.args(["-ec", script]).current_dir(&world.dir).status();
        assert!(status.unwrap().success());
    };
    run("CREATE TABLE sales AS SELECT 1 AS number").await;
    shell("cp -a 1 snapshot");
    run("INSERT INTO sales VALUES (2)").await;
    shell("rm -r 1 && mv snapshot 1");
    run("INSERT INTO sales VALUES (3)").await;
    // A restart makes the next base at once.
    run("").await;

    let (kept, addr) = world.start_alone(2).await;
    let shop = client(&addr, "shop", "x").await.unwrap();
    assert_eq!(sales(&shop).await, [1, 3]);
    kept.shutdown().await;
}

/// The files that followed a snapshot are deleted after a week, so no name is there twice.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_is_behind_its_backups_begins_a_new_series() {
    let world = World::new(235, |disk| Arc::new(disk)).await;
    let (kept, _, shop) = world.start_shop().await;
    let all = world.archive.newest_blobs().await.unwrap();
    let log = all.iter().find(|it| it.as_str().contains("/log/")).unwrap();
    let (series, _) = log.as_str().rsplit_once('/').unwrap();
    let later = BlobName::parse(format!("{series}/000000010000000000000077")).unwrap();
    let put = world.blobs.put(&later, body_of(""), PutOptions::new());
    put.await.unwrap();

    shop.batch_execute("CREATE TABLE sales ()").await.unwrap();
    let admin = client(&kept.server.addr().to_string(), "flynn", SECRET).await;
    let switch = "SELECT pg_switch_wal()";
    admin.unwrap().batch_execute(switch).await.unwrap();
    let forks = || list_all(&*world.blobs, ListOptions::prefix("databases/_forks/"));
    let forked = async {
        while forks().await.unwrap().is_empty() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(DEADLINE, forked).await.expect("a series begins");
    kept.shutdown().await;
}
