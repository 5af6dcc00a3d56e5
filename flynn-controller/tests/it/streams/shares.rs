//! How many connections for logs a team gets to a host.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use flynn_controller::http::LogQuery;
use futures::{StreamExt as _, future::join_all};

use super::FakeStreams;
use crate::world::{DEADLINE, World};

#[tokio::test(start_paused = true)]
async fn a_team_reads_four_past_logs_from_one_host_at_once() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    world.blog(1).await;
    let streams = Arc::new(FakeStreams {
        is_silent: true,
        ..FakeStreams::new()
    });
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let reads = (0..24).map(|_| platform.log("blog", LogQuery::default()));
    let ended = tokio::time::timeout(Duration::from_secs(1), join_all(reads)).await;
    assert!(ended.is_err(), "the host has answered");
    assert_eq!(streams.opened.load(Ordering::SeqCst), 4);
}

#[tokio::test]
async fn a_team_follows_a_bounded_number_of_logs_at_one_host() {
    const MOST: usize = 384;
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    world.blog(1).await;
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let mut logs = Vec::new();
    for _ in 0..MOST + 2 {
        let query = LogQuery {
            follow: true,
            ..LogQuery::default()
        };
        logs.push(platform.log("blog", query).await.unwrap());
    }
    let jobs = platform.jobs("blog").await.unwrap();
    streams.write(&jobs[0].uuid, 1, "stdout", "hello");
    // A log connects to the host when it is first read.
    let mut open = Vec::new();
    for mut log in logs {
        let line = tokio::time::timeout(DEADLINE, log.next()).await;
        let text = line.expect("a line comes").unwrap().unwrap().msg;
        if open.len() == MOST {
            assert!(text.starts_with("the log is not followed"), "{text}");
            open.pop();
        } else {
            assert_eq!(text, "hello");
            open.push(log);
        }
    }
}

#[tokio::test]
async fn a_slow_reader_gets_the_lines_that_were_written_before_its_follow_began() {
    let world = World::with_hosts(1).await;
    let _controller = world.controller();
    world.blog(1).await;
    let streams = Arc::new(FakeStreams::new());
    let platform = world.platform_with(Arc::<FakeStreams>::clone(&streams));
    let job = platform.jobs("blog").await.unwrap().remove(0).uuid;
    streams.write(&job, 1, "stdout", "past");
    let query = LogQuery {
        follow: true,
        ..LogQuery::default()
    };
    let lines = platform.log("blog", query).await.unwrap();
    for number in 0..1500 {
        streams.write(&job, 2 + number, "stdout", &number.to_string());
    }
    let first = lines.take(2).map(|line| line.unwrap().msg);
    assert_eq!(first.collect::<Vec<_>>().await, ["past", "0"]);
}
