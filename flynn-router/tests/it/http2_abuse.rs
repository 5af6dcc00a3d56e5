//! HTTP/2 clients that only want to cause work.

use std::{
    future::{Future as _, poll_fn},
    sync::{Arc, Mutex},
    task::Poll,
    time::Duration,
};

use flynn_router::Limits;
use h2::{Reason, ext::Protocol};
use http::Request;
use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use crate::{
    backend::Backend,
    http2::{Client, read},
    http2_rules::{
        CONTINUATION, DATA, END_HEADERS, END_STREAM, GET, HEADERS, PING, PREFACE, RST_STREAM,
        SETTINGS, WINDOW_UPDATE, frame,
    },
    stage::{Scene, Stage},
    until, within,
};

#[tokio::test]
async fn a_client_that_does_not_read_holds_the_backend_back() {
    let sent = Arc::new(Mutex::new(0));
    let count = Arc::clone(&sent);
    let backend = Backend::start(move |mut conn| {
        let count = Arc::clone(&count);
        async move {
            conn.request().await;
            let head = "HTTP/1.1 200 OK\r\nContent-Length: 1073741824\r\n\r\n";
            conn.client.stream.write_all(head.as_bytes()).await.unwrap();
            let piece = vec![0; 64 * 1024];
            while conn.client.stream.write_all(&piece).await.is_ok() {
                *count.lock().unwrap() += piece.len();
            }
        }
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = Client::connect(stage.addr).await;
    let request = Request::get("http://test/").body(()).unwrap();
    let (response, _) = client
        .ready()
        .await
        .unwrap()
        .send_request(request, true)
        .unwrap();
    let response = within("the head", response).await.unwrap();
    let mut last = 0;
    until("the backend to be held back", async || {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let now = *sent.lock().unwrap();
        (std::mem::replace(&mut last, now) == now && now > 0).then_some(())
    })
    .await;
    // What systems keep of a connection on the loopback is much, but far from all.
    assert!(last < 64 * 1024 * 1024, "{last}");
    drop(response);
    assert_eq!(stage.monitor.stats().open_connections, 1);
}

/// Heads have no flow control in HTTP/2, so each one that is passed on may wait in the router's memory.
#[tokio::test]
async fn a_flood_of_interim_responses_is_not_passed_on() {
    let backend = Backend::start(|mut conn| async move {
        conn.request().await;
        let hints = "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n";
        conn.client.send(hints.repeat(90)).await;
        conn.respond("at last").await;
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = Client::connect(stage.addr).await;
    let request = Request::get("http://test/").body(()).unwrap();
    let send = client.ready().await.unwrap();
    let (mut response, _) = send.send_request(request, true).unwrap();
    let mut hints = 0;
    while let Some(hint) = within(
        "a head",
        poll_fn(|context| response.poll_informational(context)),
    )
    .await
    {
        assert_eq!(hint.unwrap().status(), 103);
        hints += 1;
    }
    assert!((1..=64).contains(&hints), "{hints}");
    assert_eq!(read(response).await.unwrap().1, "at last");
}

#[tokio::test]
async fn a_client_that_takes_back_what_it_asks_for_is_sent_away() {
    let backend =
        Backend::start(|mut conn| async move { while conn.request().await.is_some() {} }).await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = Client::connect(stage.addr).await;
    let error = within("the end", async {
        loop {
            let send = match client.ready().await {
                Ok(send) => send,
                Err(error) => break error,
            };
            let request = Request::get("http://test/").body(()).unwrap();
            match send.send_request(request, true) {
                Ok((_, mut stream)) => stream.send_reset(Reason::CANCEL),
                Err(error) => break error,
            }
            tokio::task::yield_now().await;
        }
    })
    .await;
    // The system may tell the attacker of the end first, because it has sent more since.
    let said = error.reason().unwrap_or(Reason::ENHANCE_YOUR_CALM);
    assert_eq!(said, Reason::ENHANCE_YOUR_CALM, "{error}");
    // It took only its own requests with it, and others are served.
    until("the others", async || {
        (stage.get("none", "/").await.0 == 404).then_some(())
    })
    .await;
}

#[tokio::test]
async fn requests_count_as_connections_beyond_the_first_of_each() {
    let backend =
        Backend::start(|mut conn| async move { while conn.request().await.is_some() {} }).await;
    let stage = Stage::limited(&[backend.addr], |limits| limits.max_connections = 3).await;
    let mut client = Client::connect(stage.addr).await;
    let mut waiting = Vec::new();
    let refused = loop {
        let request = Request::get("http://test/").body(()).unwrap();
        let (response, _) = client
            .ready()
            .await
            .unwrap()
            .send_request(request, true)
            .unwrap();
        let mut response = Box::pin(response);
        let asked = waiting.len() + 1;
        let refused = until("the request to be served or refused", async || {
            let now = poll_fn(|context| Poll::Ready(response.as_mut().poll(context)));
            match now.await {
                Poll::Ready(answer) => Some(answer.err()),
                Poll::Pending => (backend.requests() == asked).then_some(None),
            }
        });
        match refused.await {
            Some(error) => break error,
            None => waiting.push(response),
        }
    };
    assert_eq!(refused.reason(), Some(Reason::REFUSED_STREAM));
    // The first request has the place of its connection.
    assert_eq!(waiting.len(), 3);
}

/// A whole answer may wait in the router's memory, if the client's window is open and its socket is full.
#[tokio::test]
async fn answers_that_are_not_read_count_as_connections() {
    const MANY: usize = 64;
    let long = "x".repeat(30 * 1024);
    let length = long.len();
    for answer in [
        format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{long}"),
        format!("HTTP/1.1 204 No Content\r\nLong: {long}\r\n\r\n"),
    ] {
        let backend = Backend::start(move |mut conn| {
            let answer = answer.clone();
            async move {
                while conn.request().await.is_some() {
                    conn.client.send(&answer).await;
                }
            }
        })
        .await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // Otherwise the kernel takes megabytes of the answers.
        SockRef::from(&listener)
            .set_send_buffer_size(32 * 1024)
            .unwrap();
        let mut limits = Limits::default();
        limits.max_connections = 6;
        let scene = Scene::simple(&[backend.addr]).await;
        let stage = scene.start_on(listener, |it| it.with_limits(limits)).await;

        // An answer that was read counts no longer.
        let mut good = Client::connect(stage.addr).await;
        for _ in 0..8 {
            assert!(good.get("/").await.unwrap().0.status().is_success());
        }

        let mut attacker = stage.connect().await;
        let window = frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
        let preface = [PREFACE, &frame(SETTINGS, 0, 0, &[]), &window].concat();
        attacker.send(preface).await;
        let mut served = 0;
        for stream in (1..).step_by(2).take(MANY) {
            let before = backend.requests();
            let request = frame(HEADERS, END_HEADERS | END_STREAM, stream, GET);
            attacker.send(request).await;
            let arrival = until("the request", async || {
                (backend.requests() > before).then_some(())
            });
            // A client that does not read cannot see the refusal.
            match tokio::time::timeout(Duration::from_millis(300), arrival).await {
                Ok(()) => served += 1,
                Err(_) => break,
            }
        }
        assert!(served < MANY, "all answers wait in the router");
    }
}

#[tokio::test]
async fn requests_count_for_the_share_of_their_address() {
    let backend =
        Backend::start(|mut conn| async move { while conn.request().await.is_some() {} }).await;
    let stage = Stage::limited(&[backend.addr], |limits| {
        limits.max_connections = 256;
        limits.head_timeout = Duration::from_secs(600);
    })
    .await;
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(stage.connect().await);
    }
    let mut client = Client::connect(stage.addr).await;
    let mut waiting = Vec::new();
    for _ in 0..40 {
        let request = Request::get("http://test/").body(()).unwrap();
        let send = client.ready().await.unwrap();
        waiting.push(send.send_request(request, true).unwrap().0);
    }
    let last = tokio::time::timeout(Duration::from_secs(10), waiting.pop().unwrap()).await;
    let refused = last.expect("an address gets only 128").unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::REFUSED_STREAM));
}

/// Frames that cost a client nothing: each kind must end in a refusal, or be answered as slowly as the client reads.
#[tokio::test]
async fn floods_of_frames_do_not_fill_the_memory() {
    type Flood = fn(u32) -> Vec<u8>;
    let floods: [(&str, Flood); 6] = [
        ("settings", |_| frame(SETTINGS, 0, 0, &[])),
        ("pings", |_| frame(PING, 0, 0, &[0; 8])),
        ("headers without end", |i| match i {
            1 => frame(HEADERS, 0, 1, &GET[..1]),
            _ => frame(CONTINUATION, 0, 1, &GET[1..2]),
        }),
        ("data without content", |i| match i {
            1 => frame(HEADERS, END_HEADERS, 1, GET),
            _ => frame(DATA, 0, 1, &[]),
        }),
        ("requests taken back", |i| {
            let reset = frame(RST_STREAM, 0, i, &8_u32.to_be_bytes());
            [frame(HEADERS, END_HEADERS | END_STREAM, i, GET), reset].concat()
        }),
        // Only the router resets these.
        ("requests gone wrong", |i| {
            let wrong = frame(WINDOW_UPDATE, 0, i, &[0; 4]);
            [frame(HEADERS, END_HEADERS, i, GET), wrong].concat()
        }),
    ];
    let backend = Backend::named("hello").await;
    let stage = Stage::simple(&[backend.addr]).await;
    for (name, flood) in floods {
        let mut attacker = TcpStream::connect(stage.addr).await.unwrap();
        let preface = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
        attacker.write_all(&preface).await.unwrap();
        let (mut streams, mut sent) = ((1..).step_by(2), 0);
        let blocked = loop {
            let frames: Vec<u8> = streams.by_ref().take(10_000).flat_map(flood).collect();
            let write = attacker.write_all(&frames);
            match tokio::time::timeout(Duration::from_millis(500), write).await {
                Ok(Ok(())) => sent += frames.len(),
                Ok(Err(_)) => break false,
                Err(_) => break true,
            }
            assert!(sent < 256 * 1024 * 1024, "nobody stops {name}");
        };
        if blocked {
            // It may go on when it reads.
            let mut answers = vec![0; 64 * 1024];
            assert!(attacker.read(&mut answers).await.unwrap() > 0);
        }
        let mut good = Client::connect(stage.addr).await;
        assert_eq!(good.get("/").await.unwrap().1, "hello");
    }
}

/// A frame that waits in `h2` keeps a whole read buffer. The test notices such frames because `h2` closes a connection with thousands
/// of small ones; an attacker avoids that by sending large frames in between.
#[tokio::test]
async fn the_frames_of_a_websocket_that_nobody_reads_do_not_pile_up() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stage = Stage::simple(&[silent.local_addr().unwrap()]).await;
    let mut client = Client::connect(stage.addr).await;
    client.round_trip().await;
    let ask = Request::connect("http://test/").extension(Protocol::from_static("websocket"));
    let sender = client.ready().await.unwrap();
    let (_answer, mut messages) = sender.send_request(ask.body(()).unwrap(), false).unwrap();
    client.send_small_frames(&mut messages).await;
}

#[tokio::test]
async fn what_contradicts_itself_is_refused_here_too() {
    let backend = Backend::mirror().await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = Client::connect(stage.addr).await;
    for (request, status) in [
        (Request::get("http://test/").header("host", "other"), 400),
        (Request::get("http://test/").header("host", "test"), 200),
        (Request::connect("test:80"), 405),
        (Request::options("http://test/*"), 200),
    ] {
        let request = request.body(()).unwrap();
        let (response, _) = client
            .ready()
            .await
            .unwrap()
            .send_request(request, true)
            .unwrap();
        let (head, body, _) = read(response).await.unwrap();
        assert_eq!(head.status().as_u16(), status, "{body}");
    }
}
