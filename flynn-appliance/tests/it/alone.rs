//! The last member of a cluster takes writes alone, when it is told that the other one is gone for good.

use std::{path::Path, sync::Arc, time::Duration};

use flynn_appliance::{
    Datastore, Mariadb, Member, Mongodb, Postgres, Redis, Settings, Status, go_on_alone,
};
use flynn_discovery::{Backend, ServiceName, backend::MemoryBackend, http::Secret};
use tokio::time::{sleep, timeout};

use crate::{
    client::Kind,
    hosts::SECRET,
    mongodb,
    postgres::{DEADLINE, address, directory, reaches},
};

#[tokio::test(flavor = "multi_thread")]
async fn the_last_member_of_postgres_takes_writes() {
    a_sync_and_then_a_primary_go_on_alone(Kind::Postgres).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_member_of_mariadb_takes_writes() {
    a_sync_and_then_a_primary_go_on_alone(Kind::Mariadb).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_member_of_redis_takes_writes() {
    a_sync_and_then_a_primary_go_on_alone(Kind::Redis).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_member_of_mongodb_takes_writes() {
    if mongodb::is_installed() {
        a_sync_and_then_a_primary_go_on_alone(Kind::Mongodb).await;
    }
}

async fn a_sync_and_then_a_primary_go_on_alone(kind: Kind) {
    let dir = directory();
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let service = ServiceName::parse("db").unwrap();
    let [first, last] = [1, 2].map(|number| server(kind, dir.path(), number));
    let [first_host, last_host] = [&first, &last].map(|it| it.addr().ip().to_string());
    let start = |server: &Arc<dyn Datastore>| {
        let settings = Settings::new(service.clone()).with_lease(DEADLINE);
        Member::start(Arc::clone(&backend), settings, Arc::clone(server)).unwrap()
    };
    let has_sync = |status: &Status| status.state.as_ref().is_some_and(|it| it.sync.is_some());

    // The oldest member founds the cluster.
    let leaving = start(&first);
    reaches(&leaving, "its record", |status| status.peers.len() == 1).await;
    let staying = start(&last);
    reaches(&staying, "a sync", has_sync).await;
    let created = async {
        while kind.create(&first_host).await.is_none() {
            sleep(RETRY).await;
        }
    };
    timeout(DEADLINE, created).await.expect("a database");
    let with_sync = write(kind, &first_host, 1000).await;
    assert!(!go_on_alone(&*backend, &service, last.id()).await.unwrap());

    leaving.shutdown().await;
    leave_alone(&*backend, &service, &*last).await;
    let as_former_sync = write(kind, &last_host, 2000).await;

    // The former primary returns as the sync, and leaves again. The next write is left waiting for it.
    let leaving = start(&first);
    reaches(&leaving, "a sync again", has_sync).await;
    write(kind, &last_host, 3000).await;
    let mut waiting = kind.connect(&last_host).await.unwrap();
    leaving.shutdown().await;
    let _ = timeout(RETRY, waiting.write(0)).await;
    leave_alone(&*backend, &service, &*last).await;
    let as_primary = write(kind, &last_host, 4000).await;

    let mut client = kind.connect(&last_host).await.unwrap();
    let numbers = client.numbers().await.unwrap();
    for number in [with_sync, as_former_sync, as_primary] {
        assert!(numbers.contains(&number), "{number} is lost: {numbers:?}");
    }
    staying.shutdown().await;
}

fn server(kind: Kind, dir: &Path, number: u8) -> Arc<dyn Datastore> {
    let (dir, secret) = (dir.join(number.to_string()), Secret::new(SECRET));
    let ip = address(120 + kind as u8, number).ip();
    match kind {
        Kind::Postgres => Arc::new(Postgres::new(dir, (ip, 5432).into(), secret).unwrap()),
        Kind::Mariadb => Arc::new(Mariadb::new(dir, (ip, 3306).into(), secret).unwrap()),
        Kind::Redis => Arc::new(Redis::new(dir, (ip, 6379).into(), secret).unwrap()),
        Kind::Mongodb => Arc::new(Mongodb::new(dir, (ip, 27017).into(), secret, None).unwrap()),
    }
}

/// Asks again when the member has changed its record meanwhile.
async fn leave_alone(backend: &dyn Backend, service: &ServiceName, last: &dyn Datastore) {
    let changed = async {
        while !matches!(go_on_alone(backend, service, last.id()).await, Ok(true)) {
            sleep(RETRY).await;
        }
    };
    timeout(DEADLINE, changed).await.expect("it goes on alone");
}

/// Tries the numbers from `number` on. Returns the first one that `host` acknowledges.
async fn write(kind: Kind, host: &str, mut number: u64) -> u64 {
    let acknowledged = async {
        loop {
            if let Some(mut client) = kind.connect(host).await
                && client.write(number).await.is_ok()
            {
                return number;
            }
            number += 1;
            sleep(RETRY).await;
        }
    };
    let acknowledged = timeout(DEADLINE, acknowledged).await;
    acknowledged.expect("a write is acknowledged")
}

const RETRY: Duration = Duration::from_millis(100);
