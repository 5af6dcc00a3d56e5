//! Undoing a restore.

use std::sync::Arc;

use flynn_appliance::Backups as _;

use super::{World, now};
use crate::postgres::client;

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_brings_back_the_last_write_before_the_restore() {
    let world = World::new(237, |disk| Arc::new(disk)).await;
    let (kept, addr, shop) = world.start_shop().await;
    // Without syncs, there is a write in each millisecond.
    let create = "CREATE TABLE sales (number int); SET synchronous_commit = off";
    shop.batch_execute(create).await.unwrap();
    let before = now(&shop).await;

    let writing = async {
        let loads = "SELECT FROM pg_database WHERE datname = 'shop.new'";
        while shop.query(loads, &[]).await.unwrap().is_empty() {}
        let mut acknowledged = 0_i64;
        while (shop.batch_execute("INSERT INTO sales VALUES (1)").await).is_ok() {
            acknowledged += 1;
        }
        acknowledged
    };
    let restoring = kept.server.restore_at(&addr, "shop", &before);
    let (acknowledged, restored) = tokio::join!(writing, restoring);
    let undo = restored.unwrap().undo;
    kept.server.restore_at(&addr, "shop", &undo).await.unwrap();

    let shop = client(&addr, "shop", "x").await.unwrap();
    let count = shop.query_one("SELECT count(*) FROM sales", &[]).await;
    let count: i64 = count.unwrap().get(0);
    assert!(count >= acknowledged, "{count} of {acknowledged}");
    kept.shutdown().await;
}
