//! Backups of a server whose disk was set back to a snapshot.

use std::{process::Command, sync::Arc, time::Duration};

use flynn_appliance::Backups as _;
use flynn_discovery::{Backend, backend::MemoryBackend};
use tokio::time::{sleep, timeout};

use super::{World, create, sales};
use crate::postgres::{DEADLINE, client, primary};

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
