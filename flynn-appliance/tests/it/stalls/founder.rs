//! A founder that needs long to load the backup with which its cluster begins.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use flynn_appliance::Datastore as _;
use tokio::time::{Instant, sleep};

use super::{Server, Store, settings, start};

const LOAD: Duration = Duration::from_secs(100);

fn founder() -> Arc<Server> {
    let server = Server::new(1, None);
    server.create_s.store(LOAD.as_secs(), SeqCst);
    server
}

#[tokio::test(start_paused = true)]
async fn the_load_outlives_stalls_of_the_store() {
    for is_alone in [true, false] {
        let (store, server) = (Store::new(), founder());
        let mut members = Vec::new();
        if is_alone {
            members.push(start(&store, settings().singleton(), &server));
        } else {
            members.push(start(&store, settings(), &server));
            sleep(Duration::from_secs(1)).await;
            let copy = Server::new(2, Some(Arc::clone(&server)));
            members.push(start(&store, settings(), &copy));
        }
        let begun = Instant::now();
        while begun.elapsed() < LOAD * 3 / 2 {
            sleep(LOAD / 4).await;
            store.stall().await;
        }
        assert!(server.has_data(), "alone: {is_alone}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_founder_that_was_replaced_never_finishes_its_load() {
    let (store, server) = (Store::new(), founder());
    let connection = store.connection();
    let _first = start(&connection, settings(), &server);
    sleep(Duration::from_secs(1)).await;
    let _others = [2, 3].map(|it| start(&store, settings(), &Server::new(it, None)));
    sleep(LOAD / 10).await;
    connection.delay_ms.store(3000, SeqCst);
    sleep(LOAD * 2).await;
    connection.delay_ms.store(0, SeqCst);
    sleep(LOAD).await;
    assert!(!server.has_data());
}
