//! What is sent again, and what is not.

use std::time::Duration;

use socket2::{SockFilter, SockRef};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::{
    backend::{Backend, answer, unused_addr},
    client::Client,
    stage::Stage,
    until,
};

/// A backend that takes the first request of each connection and ends it without an answer.
async fn mute() -> Backend {
    Backend::start(|mut conn| async move {
        conn.request().await;
    })
    .await
}

/// A backend that answers one request of each connection and ends it at the second.
async fn forgetful() -> Backend {
    Backend::start(|mut conn| async move {
        conn.request().await;
        conn.respond("once").await;
        conn.request().await;
    })
    .await
}

#[tokio::test]
async fn a_backend_that_refuses_is_passed_over_whatever_the_method() {
    let alive = Backend::named("a").await;
    let stage = Stage::simple(&[unused_addr(), alive.addr]).await;
    let mut client = stage.connect().await;
    for method in ["GET", "POST", "PATCH"] {
        for _ in 0..5 {
            assert_eq!(client.request(method, "/").await.status, 200, "{method}");
        }
    }
    let body = "POST / HTTP/1.1\r\nHost: test\r\nTransfer-Encoding: chunked\r\n\r\n";
    client.send(body).await;
    client.send("5\r\nhello\r\n0\r\n\r\n").await;
    assert_eq!(client.response().await.status, 200);
}

#[tokio::test]
async fn when_all_refuse_the_service_is_unavailable() {
    let (a, b) = (unused_addr(), unused_addr());
    let stage = Stage::simple(&[a, b]).await;
    let mut client = stage.connect().await;
    for _ in 0..3 {
        let response = client.get("/").await;
        assert_eq!(response.status, 503);
        assert!(
            response.text().starts_with("test is not responding"),
            "{}",
            response.text()
        );
    }
    assert_eq!(stage.monitor.stats().no_backend, 3);
}

#[tokio::test]
async fn the_only_backend_is_tried_again_when_its_backlog_was_full() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(0).unwrap();
    let addr = listener.local_addr().unwrap();
    let _queued = TcpStream::connect(addr).await.unwrap();
    let stage = Stage::simple(&[addr]).await;
    let mut client = stage.connect().await;
    let late = async {
        let timed_out = async || (stage.monitor.stats().ejections > 0).then_some(());
        until("the first attempt to time out", timed_out).await;
        drop(listener.accept().await.unwrap());
        let mut conn = Client::new(listener.accept().await.unwrap().0);
        conn.message("").await;
        conn.send("HTTP/1.1 204 No Content\r\n\r\n").await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        response = client.request("POST", "/") => assert_eq!(response.status, 204),
        () = late => {}
    }
}

#[tokio::test]
async fn a_get_is_sent_again_when_the_machine_behind_a_kept_connection_has_died() {
    const NO_CONTENT: &str = "HTTP/1.1 204 No Content\r\n\r\n";
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stage = Stage::simple(&[listener.local_addr().unwrap()]).await;
    let serve_one = async || {
        let (stream, _) = listener.accept().await.unwrap();
        let socket = SockRef::from(&stream).try_clone().unwrap();
        let mut conn = Client::new(stream);
        conn.message("").await;
        conn.send(NO_CONTENT).await;
        socket
    };
    let mut client = stage.connect().await;
    let (kept, _) = tokio::join!(serve_one(), client.get("/"));
    // `ret 0`: the socket drops every packet.
    kept.attach_filter(&[SockFilter::new(6, 0, 0, 0)]).unwrap();
    let (_, response) = tokio::join!(serve_one(), client.get("/"));
    assert_eq!(response.status, 204);
}

#[tokio::test]
async fn a_backend_may_leave_an_upload_unread_for_longer_than_a_machine_may_be_silent() {
    let backend = Backend::start(|mut conn| async move {
        conn.request().await;
        conn.respond("pooled").await;
        tokio::time::sleep(Duration::from_secs(8)).await;
        conn.request().await;
        conn.respond("read").await;
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = stage.connect().await;
    client.get("/").await;
    let body = "x".repeat(1 << 20);
    let length = body.len();
    let request =
        format!("POST / HTTP/1.1\r\nHost: test\r\nContent-Length: {length}\r\n\r\n{body}");
    client.send(request).await;
    assert_eq!(client.response().await.text(), "read");
}

#[tokio::test]
async fn an_ejected_backend_is_the_last_resort_and_comes_back() {
    let reserved = unused_addr();
    let stage = Stage::simple(&[reserved]).await;
    assert_eq!(stage.get("test", "/").await.0, 503);
    let _back = Backend::start_on(reserved, |conn| answer(conn, "back")).await;
    // At once: there is no other.
    assert_eq!(stage.get("test", "/").await, (200, "back".to_owned()));
}

#[tokio::test]
async fn a_get_whose_connection_dies_is_sent_to_another_backend() {
    let (mute, alive) = tokio::join!(mute(), Backend::named("a"));
    let stage = Stage::simple(&[mute.addr, alive.addr]).await;
    let mut client = stage.connect().await;
    for _ in 0..30 {
        let response = client.get("/").await;
        assert_eq!((response.status, response.text().as_str()), (200, "a"));
    }
    assert!(mute.requests() > 0, "some of them were there first");
    assert!(stage.monitor.stats().retries > 0);
}

#[tokio::test]
async fn an_idempotent_request_with_a_small_body_is_sent_again_with_it() {
    let (mute, alive) = tokio::join!(mute(), Backend::mirror());
    let stage = Stage::simple(&[mute.addr, alive.addr]).await;
    let mut client = stage.connect().await;
    for _ in 0..20 {
        client
            .send("PUT /x HTTP/1.1\r\nHost: test\r\nContent-Length: 5\r\n\r\nhello")
            .await;
        let response = client.response().await;
        assert_eq!(response.status, 200);
        assert!(
            response.text().starts_with("PUT /x ") && response.text().ends_with("\r\n\r\nhello")
        );
    }
    assert!(mute.requests() > 0);
}

#[tokio::test]
async fn a_post_that_was_sent_is_never_sent_again() {
    let (one, two) = tokio::join!(mute(), mute());
    let stage = Stage::simple(&[one.addr, two.addr]).await;
    let mut client = stage.connect().await;
    for i in 1..=10 {
        let response = client.request("POST", "/").await;
        assert_eq!(response.status, 502);
        assert!(
            response
                .text()
                .starts_with("test ended the connection without an answer")
        );
        assert_eq!(one.requests() + two.requests(), i);
    }
    assert_eq!(stage.monitor.stats().retries, 0);
}

#[tokio::test]
async fn a_request_that_kills_backends_does_not_kill_them_all() {
    let mut backends = Vec::new();
    for _ in 0..6 {
        backends.push(mute().await);
    }
    let addrs: Vec<_> = backends.iter().map(|b| b.addr).collect();
    let stage = Stage::simple(&addrs).await;
    let response = stage.connect().await.get("/").await;
    assert_eq!(response.status, 502);
    assert_eq!(backends.iter().map(Backend::requests).sum::<usize>(), 3);
}

#[tokio::test]
async fn a_kept_connection_that_the_backend_ends_costs_nobody_an_answer() {
    let backend = forgetful().await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = stage.connect().await;
    for _ in 0..20 {
        let response = client.get("/").await;
        assert_eq!((response.status, response.text().as_str()), (200, "once"));
    }
}

#[tokio::test]
async fn after_a_half_sent_head_of_an_answer_a_get_is_sent_again() {
    let broken = Backend::start(|mut conn| async move {
        conn.request().await;
        conn.client.send("HTTP/1.1 200 OK\r\nContent-").await;
    })
    .await;
    let alive = Backend::named("a").await;
    let stage = Stage::simple(&[broken.addr, alive.addr]).await;
    let mut client = stage.connect().await;
    for _ in 0..20 {
        assert_eq!(client.get("/").await.text(), "a");
    }
    assert!(broken.requests() > 0);
}
