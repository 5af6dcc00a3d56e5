//! Bodies in both directions: streamed, bounded, early and late.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::{backend::Backend, skip, stage::Stage, until, within};

const MIB: usize = 1024 * 1024;

/// What a router that buffers nothing can still have on the way: the system's buffers of four sockets.
const ON_THE_WAY: usize = 64 * MIB;

#[tokio::test]
async fn the_time_for_an_answer_begins_with_the_end_of_the_request() {
    const LIMIT: Duration = Duration::from_secs(20);
    let backend = Backend::start(|mut conn| async move {
        conn.head().await.unwrap();
        conn.client.exactly(2).await.unwrap();
        skip(LIMIT / 2).await;
        conn.respond("in time").await;
    })
    .await;
    let limited = |limits: &mut flynn_router::Limits| {
        limits.response_timeout = LIMIT;
        limits.connect_timeout = LIMIT * 10;
    };
    let stage = Stage::limited(&[backend.addr], limited).await;
    let mut client = stage.connect().await;
    let head = "POST / HTTP/1.1\r\nHost: test\r\nContent-Length: 2\r\n\r\na";
    client.send(head).await;
    until("the head to arrive", async || {
        (backend.requests() == 1).then_some(())
    })
    .await;
    skip(LIMIT * 4 / 5).await;
    client.send("b").await;
    assert_eq!(client.response().await.text(), "in time");
}

#[tokio::test]
async fn a_backend_that_stops_reading_a_body_times_out() {
    let backend = Backend::start(|mut conn| async move {
        conn.head().await;
        std::future::pending::<()>().await;
    })
    .await;
    let limited = |limits: &mut flynn_router::Limits| limits.idle_timeout = Duration::from_secs(1);
    let stage = Stage::limited(&[backend.addr], limited).await;
    let mut client = stage.connect().await;
    let head = format!(
        "PUT / HTTP/1.1\r\nHost: test\r\nContent-Length: {}\r\n\r\n",
        512 * MIB
    );
    client.send(head).await;
    let (mut read, mut write) = client.stream.split();
    let upload = async {
        let piece = vec![0; MIB];
        while write.write_all(&piece).await.is_ok() {}
        std::future::pending::<()>().await;
    };
    let mut status = [0; 12];
    tokio::select! {
        read = within("the answer", read.read_exact(&mut status)) => assert!(read.is_ok()),
        () = upload => {}
    }
    assert_eq!(&status, b"HTTP/1.1 504");
}

#[tokio::test]
async fn bodies_of_all_sizes_and_codings_arrive_whole() {
    let backend = Backend::start(|mut conn| async move {
        while let Some(request) = conn.request().await {
            let sum: u64 = request.body.iter().map(|b| u64::from(*b)).sum();
            conn.respond(&format!("{} {sum}", request.body.len())).await;
        }
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = stage.connect().await;
    for size in [0, 1, 100, 16 * 1024, 100_000, 3 * MIB] {
        let body: Vec<u8> = (0..size).map(|i| u8::try_from(i % 251).unwrap()).collect();
        let sum: u64 = body.iter().map(|b| u64::from(*b)).sum();
        let expected = format!("{size} {sum}");
        client
            .send(format!(
                "POST / HTTP/1.1\r\nHost: test\r\nContent-Length: {size}\r\n\r\n"
            ))
            .await;
        client.send(&body).await;
        assert_eq!(client.response().await.text(), expected);
        client
            .send("POST / HTTP/1.1\r\nHost: test\r\nTransfer-Encoding: chunked\r\n\r\n")
            .await;
        for chunk in body.chunks(70_000) {
            client.send(format!("{:X};ext=1\r\n", chunk.len())).await;
            client.send(chunk).await;
            client.send("\r\n").await;
        }
        client.send("0\r\nTrailer: 1\r\n\r\n").await;
        assert_eq!(client.response().await.text(), expected);
    }
    assert_eq!((backend.connections(), backend.requests()), (1, 12));
}

#[tokio::test]
async fn answers_of_all_sizes_and_codings_arrive_whole() {
    let backend = Backend::start(|mut conn| async move {
        while let Some(request) = conn.request().await {
            let size: usize = request
                .request_line()
                .split(['/', ' '])
                .nth(2)
                .unwrap()
                .parse()
                .unwrap();
            let body: Vec<u8> = (0..size).map(|i| u8::try_from(i % 251).unwrap()).collect();
            if request.request_line().contains("?chunked") {
                conn.client
                    .send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
                    .await;
                for chunk in body.chunks(30_000) {
                    conn.client.send(format!("{:x}\r\n", chunk.len())).await;
                    conn.client.send(chunk).await;
                    conn.client.send("\r\n").await;
                }
                conn.client.send("0\r\n\r\n").await;
            } else {
                conn.client
                    .send(format!("HTTP/1.1 200 OK\r\nContent-Length: {size}\r\n\r\n"))
                    .await;
                conn.client.send(&body).await;
            }
        }
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = stage.connect().await;
    for size in [0, 1, 8150, 16 * 1024, 17 * 1024, 25_000, 100_000, 3 * MIB] {
        for coding in ["", "?chunked"] {
            client
                .send(format!(
                    "GET /{size}/{coding} HTTP/1.1\r\nHost: test\r\n\r\n"
                ))
                .await;
            let body = client.response().await.body;
            assert_eq!(body.len(), size);
            assert!(
                body.iter()
                    .enumerate()
                    .all(|(i, b)| *b == u8::try_from(i % 251).unwrap())
            );
        }
    }
    assert_eq!(backend.connections(), 1);
}

/// Long answers pass through one pipe, and the clients' sockets are full again and again.
#[tokio::test]
async fn slow_clients_get_only_their_own_long_answers() {
    let body = |number: u8| -> Vec<u8> { (number..=250).cycle().take(6 * MIB).collect() };
    let backend = Backend::start(move |mut conn| async move {
        let request = conn.request().await.unwrap();
        let number = request.request_line().split(['/', ' ']).nth(2);
        let body = body(number.unwrap().parse().unwrap());
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
        // The router may close the connection of the client that leaves.
        let answer = [head.as_bytes(), &body, b"beyond the length"].concat();
        let _ = conn.client.stream.write_all(&answer).await;
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut clients = Vec::new();
    for number in 0..4 {
        let mut client = stage.connect().await;
        let request = format!("GET /{number} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
        client.send(request).await;
        client.stream.readable().await.unwrap();
        clients.push((number, client.stream));
    }
    drop(clients.pop());
    let read = async |(number, mut stream): (u8, tokio::net::TcpStream)| {
        let (mut answer, mut piece) = (Vec::new(), [0; 3000]);
        while let n @ 1.. = stream.read(&mut piece).await.unwrap() {
            answer.extend_from_slice(&piece[..n]);
            tokio::task::yield_now().await;
        }
        let (head, rest) = answer.split_at(answer.len() - 6 * MIB);
        assert!(head.ends_with(b"\r\n\r\n") && head.len() < 1000);
        assert!(rest == body(number));
    };
    let all = futures::future::join_all(clients.into_iter().map(read));
    within("the answers", all).await;
}

#[tokio::test]
async fn a_long_answer_that_is_cut_short_ends_with_a_reset() {
    let backend = Backend::start(|mut conn| async move {
        conn.request().await;
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {MIB}\r\n\r\n");
        conn.client.send(head).await;
        conn.client.send(vec![0; MIB - 1]).await;
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = stage.connect().await;
    client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n").await;
    let read = within("the end", client.stream.read_to_end(&mut Vec::new())).await;
    assert_eq!(
        read.unwrap_err().kind(),
        std::io::ErrorKind::ConnectionReset
    );
}

#[tokio::test]
async fn a_backend_that_does_not_read_holds_the_client_back() {
    const SIZE: usize = 512 * MIB;
    let release = Arc::new(tokio::sync::Notify::new());
    let released = Arc::clone(&release);
    let backend = Backend::start(move |conn| {
        let released = Arc::clone(&released);
        async move {
            released.notified().await;
            // The head first; its length is not known here, the client stops in the middle anyway.
            let mut stream = conn.client.stream;
            let mut buffer = vec![0; 64 * 1024];
            while stream.read(&mut buffer).await.unwrap_or(0) > 0 {}
        }
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = stage.connect().await;
    client
        .send(format!(
            "PUT / HTTP/1.1\r\nHost: test\r\nContent-Length: {SIZE}\r\n\r\n"
        ))
        .await;
    let (taken, chunk) = (AtomicUsize::new(0), vec![0; 64 * 1024]);
    let sending = async {
        while taken.load(Ordering::SeqCst) < SIZE {
            let n = client.stream.write(&chunk).await.unwrap();
            taken.fetch_add(n, Ordering::SeqCst);
        }
    };
    tokio::pin!(sending);
    // It stalls. A slow machine gets less far, never further.
    let _ = tokio::time::timeout(Duration::from_secs(1), &mut sending).await;
    let stalled = taken.load(Ordering::SeqCst);
    assert!(stalled < ON_THE_WAY, "{stalled}");
    release.notify_one();
    within("the body to flow again", async {
        tokio::select! {
            () = &mut sending => {}
            () = async { while taken.load(Ordering::SeqCst) < 2 * ON_THE_WAY { tokio::time::sleep(Duration::from_millis(5)).await; } } => {}
        }
    })
    .await;
}

#[tokio::test]
async fn a_client_that_does_not_read_holds_the_backend_back() {
    const SIZE: usize = 512 * MIB;
    let taken = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&taken);
    let backend = Backend::start(move |mut conn| {
        let count = Arc::clone(&count);
        async move {
            conn.request().await;
            conn.client
                .send(format!("HTTP/1.1 200 OK\r\nContent-Length: {SIZE}\r\n\r\n"))
                .await;
            let chunk = vec![0; 64 * 1024];
            while count.load(Ordering::SeqCst) < SIZE {
                match conn.client.stream.write(&chunk).await {
                    Ok(n) => count.fetch_add(n, Ordering::SeqCst),
                    Err(_) => return,
                };
            }
        }
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = stage.connect().await;
    client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n").await;
    // Nothing is taken for a while, after something was.
    let mut before = 0;
    let stalled = within("the answer to stall", async {
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            match taken.load(Ordering::SeqCst) {
                now if now > 0 && now == before => return now,
                now => before = now,
            }
        }
    })
    .await;
    assert!(stalled < ON_THE_WAY, "{stalled}");
    let mut buffer = vec![0; MIB];
    within("the body to flow again", async {
        while taken.load(Ordering::SeqCst) < 2 * ON_THE_WAY {
            let n = client.stream.read(&mut buffer).await.unwrap();
            assert!(n > 0, "the answer ended early");
        }
    })
    .await;
}

#[tokio::test]
async fn an_answer_arrives_piece_by_piece_as_it_is_made() {
    let backend = Backend::start(|mut conn| async move {
        conn.head().await;
        conn.client
            .send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
            .await;
        // Each piece is made only when the one before has arrived: the client says so on the same connection's other
        // direction, which carries the body of the request.
        for i in 0..5 {
            conn.client.send(format!("1\r\n{i}\r\n")).await;
            conn.client.exactly(4 + 2).await.unwrap();
        }
        conn.client.send("0\r\n\r\n").await;
        conn.client.exactly(5).await.unwrap();
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = stage.connect().await;
    client
        .send("POST / HTTP/1.1\r\nHost: test\r\nTransfer-Encoding: chunked\r\n\r\n")
        .await;
    within("the head", client.exactly(b"HTTP/1.1 200 OK\r\n".len()))
        .await
        .unwrap();
    let mut rest = String::new();
    for i in 0..5 {
        let piece = format!("1\r\n{i}\r\n");
        within("a piece", async {
            while !rest.ends_with(&piece) {
                rest.push(char::from(client.exactly(1).await.unwrap()[0]));
            }
        })
        .await;
        client.send(format!("1\r\n{i}\r\n")).await;
    }
    client.send("0\r\n\r\n").await;
    assert!(
        rest.contains("Connection: close\r\n"),
        "the request was not complete when the answer began: {rest}"
    );
}

#[tokio::test]
async fn a_refusal_that_comes_before_the_body_is_passed_on() {
    let backend = Backend::start(|mut conn| async move {
        conn.client.message("").await;
        let refusal = "HTTP/1.1 413 Content Too Large\r\nContent-Length: 7\r\nConnection: close\r\n\r\ntoo big";
        conn.client.send(refusal).await;
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    // A body that the test's reader would wait for, if it waited.
    let mut client = stage.connect().await;
    client
        .send("POST / HTTP/1.1\r\nHost: test\r\nTransfer-Encoding: chunked\r\nX-No-Body: 1\r\n\r\n")
        .await;
    client.send("5\r\nhello\r\n0\r\n\r\n").await;
    let response = client.response().await;
    assert_eq!(
        (response.status, response.text().as_str()),
        (413, "too big")
    );
}

#[tokio::test]
async fn an_early_refusal_of_a_long_body_is_not_lost() {
    let backend = Backend::start(|mut conn| async move {
        conn.head().await;
        conn.client
            .send("HTTP/1.1 401 Unauthorized\r\nContent-Length: 2\r\n\r\nno")
            .await;
        conn.client.rest().await;
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = stage.connect().await;
    client
        .send("POST / HTTP/1.1\r\nHost: test\r\nContent-Length: 10000000\r\n\r\n")
        .await;
    client.send(vec![0; 100_000]).await;
    let response = client.response().await;
    assert_eq!((response.status, response.text().as_str()), (401, "no"));
    assert!(response.closes(), "the rest of the body is not wanted");
}

#[tokio::test]
async fn a_client_may_wait_for_the_word_to_continue() {
    let backend = Backend::start(|mut conn| async move {
        while let Some(head) = conn.head().await {
            assert!(head.contains("Expect: 100-continue\r\n"));
            conn.client
                .send("HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 100 Continue\r\n\r\n")
                .await;
            let body = conn.client.exactly(5).await.unwrap();
            conn.respond(std::str::from_utf8(&body).unwrap()).await;
        }
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = stage.connect().await;
    for _ in 0..2 {
        client
            .send("POST / HTTP/1.1\r\nHost: test\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\n")
            .await;
        // No 103: Python's client, for one, would take it for the answer.
        assert_eq!(client.response().await.status, 100);
        client.send("hello").await;
        let response = client.response().await;
        assert_eq!((response.status, response.text().as_str()), (200, "hello"));
    }
    assert_eq!(backend.connections(), 1);
}

#[tokio::test]
async fn a_client_that_was_told_to_continue_learns_that_its_body_is_broken() {
    let backend = Backend::start(|mut conn| async move {
        conn.head().await;
        conn.client.send("HTTP/1.1 100 Continue\r\n\r\n").await;
        conn.client.rest().await;
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = stage.connect().await;
    client
        .send("POST / HTTP/1.1\r\nHost: test\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n")
        .await;
    assert_eq!(client.response().await.status, 100);
    client.send("no chunk\r\n").await;
    assert_eq!(client.response().await.status, 400);
}

#[tokio::test]
async fn a_client_that_reads_only_after_its_slow_upload_gets_the_early_refusal() {
    let stage = Stage::simple(&[]).await;
    let mut client = stage.connect().await;
    client
        .send("POST / HTTP/1.1\r\nHost: unknown\r\nContent-Length: 30000\r\n\r\n")
        .await;
    let mut pace = tokio::time::interval(Duration::from_millis(100));
    for _ in 0..30 {
        pace.tick().await;
        client.send([0; 1000]).await;
    }
    assert_eq!(client.response().await.status, 404);
}

#[tokio::test]
async fn a_body_that_stops_coming_is_given_up() {
    let backend = Backend::mirror().await;
    let short = Duration::from_millis(100);
    let stage = Stage::limited(&[backend.addr], |limits| limits.idle_timeout = short).await;
    let mut client = stage.connect().await;
    client
        .send("POST / HTTP/1.1\r\nHost: test\r\nContent-Length: 10\r\n\r\nhalf")
        .await;
    let response = client.response().await;
    assert_eq!(response.status, 408);
    client.ended().await;
}

#[tokio::test]
async fn a_body_may_be_silent_while_the_other_direction_is_busy() {
    const LIMIT: Duration = Duration::from_secs(3600);
    const PIECE: &str = "1\r\nx\r\n";
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let stage = Stage::limited(&[addr], |limits| limits.idle_timeout = LIMIT).await;
    let mut client = tokio::net::TcpStream::connect(stage.addr).await.unwrap();
    let pass =
        async |from: &mut tokio::net::TcpStream, to: &mut tokio::net::TcpStream, text: &str| {
            from.write_all(text.as_bytes()).await.unwrap();
            let mut came = Vec::new();
            while !came.ends_with(PIECE.as_bytes()) {
                came.push(within("a piece", to.read_u8()).await.unwrap());
            }
        };
    let chunked = "Transfer-Encoding: chunked\r\n\r\n";
    let head = format!("POST / HTTP/1.1\r\nHost: test\r\n{chunked}");
    client.write_all(head.as_bytes()).await.unwrap();
    let (mut backend, _) = listener.accept().await.unwrap();
    pass(&mut client, &mut backend, PIECE).await;
    let head = format!("HTTP/1.1 200 OK\r\n{chunked}{PIECE}");
    pass(&mut backend, &mut client, &head).await;
    for _ in 0..2 {
        for _ in 0..4 {
            skip(LIMIT * 2 / 3).await;
            pass(&mut backend, &mut client, PIECE).await;
        }
        std::mem::swap(&mut backend, &mut client);
    }
    skip(LIMIT * 2).await;
    skip(LIMIT * 2).await;
    let end = within("the end of a silent exchange", client.read_u8()).await;
    end.unwrap_err();
}
