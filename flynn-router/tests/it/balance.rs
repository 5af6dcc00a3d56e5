//! Which backends get requests, when some are far, fail or hang.

use std::{sync::Arc, time::Duration};

use flynn_discovery::{Instance, RegisterOptions};
use flynn_router::RoundRobin;
use tokio::time::timeout;

use crate::{
    backend::{Backend, Conn, unused_addr},
    stage::{Scene, Stage, service},
    until,
};

/// Do so many requests in a row get this answer?
async fn all_are(stage: &Stage, expected: &str) -> bool {
    for _ in 0..20 {
        if stage.get("test", "/").await != (200, expected.to_owned()) {
            return false;
        }
    }
    true
}

/// A backend that reads requests and says nothing, as a program that was stopped.
async fn hung() -> Backend {
    Backend::start(|mut conn: Conn| async move {
        conn.request().await;
        std::future::pending::<()>().await;
    })
    .await
}

#[tokio::test]
async fn a_backend_that_only_fails_is_left_alone() {
    let good = Backend::named("good").await;
    let bad = Backend::start(|mut conn: Conn| async move {
        while conn.request().await.is_some() {
            let answer = "HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n";
            conn.client.send(answer).await;
        }
    });
    let stage = Stage::simple(&[bad.await.addr, good.addr]).await;
    until("the good one to get all requests", async || {
        all_are(&stage, "good").await.then_some(())
    })
    .await;
    assert!(stage.monitor.stats().ejections > 0);
}

#[tokio::test]
async fn a_backend_that_hangs_is_left_alone_though_it_accepts_connections() {
    let (good, hung) = tokio::join!(Backend::named("good"), hung());
    let stage = Stage::simple(&[hung.addr, good.addr]).await;
    until("the router to notice", async || {
        // Clients that do not wait for ever.
        let _ = timeout(Duration::from_millis(100), stage.get("test", "/")).await;
        (stage.monitor.stats().ejections > 0).then_some(())
    })
    .await;
    assert!(all_are(&stage, "good").await);
}

#[tokio::test]
async fn a_service_that_dies_is_not_asked_several_times_as_often() {
    const REQUESTS: usize = 200;
    let mute = || {
        Backend::start(|mut conn: Conn| async move {
            conn.request().await;
        })
    };
    let (a, b) = tokio::join!(mute(), mute());
    let stage = Stage::simple(&[a.addr, b.addr]).await;
    for _ in 0..REQUESTS {
        assert_eq!(stage.get("test", "/").await.0, 502);
    }
    let sent = a.requests() + b.requests();
    assert!(sent < REQUESTS * 3 / 2, "{sent}");
}

#[tokio::test]
async fn backends_of_the_same_zone_are_preferred_while_there_are_any() {
    let (near, far) = tokio::join!(Backend::named("near"), Backend::named("far"));
    let scene = Scene::simple(&[]).await;
    let stage = scene.start_with(|builder| builder.with_zone("a")).await;
    let (mut registrations, www) = (Vec::new(), service("www"));
    for (backend, zone) in [(&near, "a"), (&far, "b")] {
        let instance = Instance::new(format!("in-{zone}"), backend.addr.to_string(), "http");
        let instance = instance.unwrap().with_attribute("zone", zone);
        let options = RegisterOptions::default();
        let registering = stage.registry.register(&www, instance, options);
        registrations.push(registering.await.unwrap());
    }
    until("the router to know both", async || {
        (stage.monitor.backends().len() == 2).then_some(())
    })
    .await;
    assert!(all_are(&stage, "near").await);
    registrations.remove(0).deregister().await.unwrap();
    until("the far one to answer", async || {
        all_are(&stage, "far").await.then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_dead_host_of_the_same_zone_does_not_use_up_the_attempts() {
    let far = Backend::named("far").await;
    let scene = Scene::simple(&[]).await;
    let stage = scene.start_with(|builder| builder.with_zone("a")).await;
    let (mut registrations, www) = (Vec::new(), service("www"));
    let dead = (0..8).map(|_| (unused_addr(), "a"));
    for (n, (addr, zone)) in dead.chain([(far.addr, "b")]).enumerate() {
        let instance = Instance::new(format!("job-{n}"), addr.to_string(), "http");
        let instance = instance.unwrap().with_attribute("zone", zone);
        let options = RegisterOptions::default();
        let registering = stage.registry.register(&www, instance, options);
        registrations.push(registering.await.unwrap());
    }
    until("the router to know all", async || {
        (stage.monitor.backends().len() == 9).then_some(())
    })
    .await;
    assert!(all_are(&stage, "far").await);
}

#[tokio::test]
async fn the_given_balancer_chooses_the_backends() {
    let (a, b) = tokio::join!(Backend::named("a"), Backend::named("b"));
    let scene = Scene::simple(&[a.addr, b.addr]).await;
    let balancer = Arc::new(RoundRobin::default());
    let stage = scene
        .start_with(|builder| builder.with_balancer(balancer))
        .await;
    until("the router to know both", async || {
        (stage.monitor.backends().len() == 2).then_some(())
    })
    .await;
    // The default balancer chooses at random between idle backends.
    let mut last = stage.get("test", "/").await;
    for _ in 0..20 {
        let next = stage.get("test", "/").await;
        assert_eq!(next.0, 200);
        assert_ne!(next, last);
        last = next;
    }
}
