//! HTTP/2 from clients.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use h2::{
    Reason, SendStream,
    client::{self, SendRequest},
    ext::Protocol,
};
use http::{HeaderMap, Request, Response};
use tokio::{net::TcpStream, sync::Notify, task::JoinSet};

use crate::{
    backend::Backend,
    curl::Authority,
    https,
    stage::{Scene, Stage, http},
    until, upgrade, within,
};

/// A connection that ends when it is dropped.
pub(crate) struct Client {
    send: SendRequest<Bytes>,
    _connection: JoinSet<()>,
}

impl Client {
    /// Speaks HTTP/2 without having agreed on it.
    pub(crate) async fn connect(addr: SocketAddr) -> Self {
        let stream = TcpStream::connect(addr).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let (send, connection) = within("a handshake", client::handshake(stream))
            .await
            .unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            // What ends it is what its user sees.
            let _ = connection.await;
        });
        Self {
            send,
            _connection: tasks,
        }
    }

    pub(crate) async fn ready(&mut self) -> Result<&mut SendRequest<Bytes>, h2::Error> {
        self.send = within("room for a request", self.send.clone().ready()).await?;
        Ok(&mut self.send)
    }

    /// Makes a request that the router answers itself.
    pub(crate) async fn round_trip(&mut self) {
        let request = Request::get("http://nobody/").body(()).unwrap();
        let sender = self.ready().await.unwrap();
        let (answer, _) = sender.send_request(request, true).unwrap();
        assert_eq!(read(answer).await.unwrap().0.status(), 404);
    }

    /// Sends more small frames than `h2` lets wait, and checks that the connection stays usable.
    pub(crate) async fn send_small_frames(&mut self, stream: &mut SendStream<Bytes>) {
        for _ in 0..20 {
            for _ in 0..250 {
                stream.send_data(vec![0; 20].into(), false).unwrap();
            }
            self.round_trip().await;
        }
    }

    pub(crate) async fn get(
        &mut self,
        path: &str,
    ) -> Result<(Response<()>, String, HeaderMap), h2::Error> {
        let request = Request::get(format!("http://test{path}")).body(()).unwrap();
        let (response, _) = self.ready().await?.send_request(request, true)?;
        read(response).await
    }
}

pub(crate) async fn read(
    response: client::ResponseFuture,
) -> Result<(Response<()>, String, HeaderMap), h2::Error> {
    let (head, mut body) = within("a response", response).await?.into_parts();
    let mut text = Vec::new();
    while let Some(data) = within("the body", body.data()).await {
        let data = data?;
        body.flow_control().release_capacity(data.len())?;
        text.extend_from_slice(&data);
    }
    let trailers = within("the trailers", body.trailers()).await?;
    let text = String::from_utf8(text).unwrap();
    Ok((
        Response::from_parts(head, ()),
        text,
        trailers.unwrap_or_default(),
    ))
}

#[tokio::test]
async fn curl_speaks_http2_encrypted_and_not() {
    let backend = Backend::mirror().await;
    let ca = Authority::new();
    let route = http("a.test", "www").with_certificate(ca.certify(&["a.test"]));
    let scene = Scene::new().instance("www", backend.addr).await;
    let (stage, addr) = https::start(scene.route(route).await).await;
    let body = "0123456789abcdef".repeat(100_000);
    let file = format!("@{}", ca.file("body", body.as_bytes()).display());
    let version = ["--write-out", "HTTP/%{http_version}"];
    for (addr, url, option) in [
        (addr, "https://a.test/x?y", "--http2"),
        (stage.addr, "http://a.test/x?y", "--http2-prior-knowledge"),
    ] {
        let args = [option, version[0], version[1], "--cookie", "a=b"];
        let seen = ca.curl(addr, &args, url).await.unwrap();
        assert!(
            seen.starts_with("GET /x?y HTTP/1.1\r\nhost: a.test\r\n"),
            "{seen}"
        );
        assert!(seen.contains("\r\ncookie: a=b\r\n"), "{seen}");
        assert!(seen.ends_with("\r\n\r\nHTTP/2"), "{seen}");
        for more in ["x-plain: 1", "content-length:"] {
            let args = [option, "--data-binary", &file, "-H", more];
            let seen = ca.curl(addr, &args, url).await.unwrap();
            assert!(seen.ends_with(&format!("\r\n\r\n{body}")), "{}", seen.len());
        }
    }
}

#[tokio::test]
async fn many_requests_share_a_connection_and_answers_come_as_they_are_ready() {
    let go = Arc::new(Notify::new());
    let patient = Arc::clone(&go);
    let backend = Backend::start(move |mut conn| {
        let go = Arc::clone(&patient);
        async move {
            while let Some(request) = conn.request().await {
                if request.request_line().contains("/slow") {
                    go.notified().await;
                }
                conn.respond(request.request_line()).await;
            }
        }
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = Client::connect(stage.addr).await;
    let slow = Request::get("http://test/slow").body(()).unwrap();
    let (slow, _) = client
        .ready()
        .await
        .unwrap()
        .send_request(slow, true)
        .unwrap();
    for i in 0..20 {
        let (head, body, _) = client.get(&format!("/{i}")).await.unwrap();
        assert_eq!(
            (head.status().as_u16(), body),
            (200, format!("GET /{i} HTTP/1.1"))
        );
    }
    go.notify_one();
    assert_eq!(read(slow).await.unwrap().1, "GET /slow HTTP/1.1");
    assert_eq!(stage.monitor.stats().connections, 1);
    let nothing = Request::get("http://other/").body(()).unwrap();
    let (nothing, _) = client
        .ready()
        .await
        .unwrap()
        .send_request(nothing, true)
        .unwrap();
    let (head, body, _) = read(nothing).await.unwrap();
    assert_eq!(head.status(), 404);
    assert!(body.starts_with("there is nothing at other"), "{body}");
}

#[tokio::test]
async fn trailers_pass_both_ways_and_so_does_word_to_continue() {
    let seen = Arc::new(Mutex::new(String::new()));
    let heard = Arc::clone(&seen);
    let backend = Backend::start(move |mut conn| {
        let heard = Arc::clone(&heard);
        async move {
            let head = conn.head().await.unwrap();
            conn.client.send("HTTP/1.1 100 Continue\r\n\r\n").await;
            let body = conn.client.exactly(4 + 3 + 2 + 3 + 10 + 2).await.unwrap();
            *heard.lock().unwrap() = head + std::str::from_utf8(&body).unwrap();
            let answer = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: grpc-status\r\n\r\n\
                          2\r\nhe\r\n3\r\nllo\r\n0\r\ngrpc-status: 0\r\n\r\n";
            conn.client.send(answer).await;
            conn.client.rest().await;
        }
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = Client::connect(stage.addr).await;
    let request = Request::post("http://test/").header("expect", "100-continue");
    let request = request.header("cookie", "a=1").header("cookie", "b=2");
    let (mut response, mut body) = client
        .ready()
        .await
        .unwrap()
        .send_request(request.body(()).unwrap(), false)
        .unwrap();
    let informed = std::future::poll_fn(|context| response.poll_informational(context));
    let informed = within("word to continue", informed).await.unwrap().unwrap();
    assert_eq!(informed.status(), 100);
    body.send_data("body".into(), false).unwrap();
    let mut trailers = HeaderMap::new();
    trailers.insert("x-sum", "1".parse().unwrap());
    body.send_trailers(trailers).unwrap();
    let (_, text, trailers) = read(response).await.unwrap();
    assert_eq!(
        (text.as_str(), &trailers["grpc-status"]),
        ("hello", &"0".parse().unwrap())
    );
    let seen = seen.lock().unwrap().clone();
    assert!(seen.contains("\r\ncookie: a=1; b=2\r\n"), "{seen}");
    assert!(
        seen.ends_with("\r\n\r\n4\r\nbody\r\n0\r\nx-sum: 1\r\n\r\n"),
        "{seen}"
    );
}

#[tokio::test]
async fn a_websocket_passes_where_the_backend_takes_it() {
    let (shouter, deaf) = tokio::join!(upgrade::shouter(), Backend::named("deaf"));
    for (backend, expected) in [
        (&shouter, (200, "welcome EARLY LATE goodbye")),
        (
            &deaf,
            (502, "test answered with something that is not HTTP"),
        ),
    ] {
        let stage = Stage::simple(&[backend.addr]).await;
        let mut client = Client::connect(stage.addr).await;
        until("leave to ask for a protocol", async || {
            let send = client.ready().await.unwrap();
            send.is_extended_connect_protocol_enabled().then_some(())
        })
        .await;
        let mut ask = Request::connect("http://test/ws").body(()).unwrap();
        ask.extensions_mut()
            .insert(Protocol::from_static("websocket"));
        let send = client.ready().await.unwrap();
        let (response, mut body) = send.send_request(ask, false).unwrap();
        body.send_data("early ".into(), false).unwrap();
        body.send_data("late".into(), true).unwrap();
        let (head, text, _) = read(response).await.unwrap();
        let text = text.split(" (").next().unwrap();
        assert_eq!((head.status().as_u16(), text), expected);
    }
}

#[tokio::test]
async fn an_answer_that_is_cut_short_is_a_reset_and_the_connection_stays() {
    let backend = Backend::start(|mut conn| async move {
        let request = conn.request().await.unwrap();
        match request.request_line().contains("/cut") {
            true => {
                let part = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\npart";
                conn.client.send(part).await;
            }
            false => conn.respond("whole").await,
        }
    })
    .await;
    let stage = Stage::simple(&[backend.addr]).await;
    let mut client = Client::connect(stage.addr).await;
    let error = client.get("/cut").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::INTERNAL_ERROR));
    assert_eq!(client.get("/").await.unwrap().1, "whole");
}

#[tokio::test]
async fn a_router_that_stops_finishes_what_it_began() {
    let go = Arc::new(Notify::new());
    let patient = Arc::clone(&go);
    let backend = Backend::start(move |mut conn| {
        let go = Arc::clone(&patient);
        async move {
            while conn.request().await.is_some() {
                go.notified().await;
                conn.respond("at last").await;
            }
        }
    })
    .await;
    let mut stage = Stage::simple(&[backend.addr]).await;
    let idle = Client::connect(stage.addr).await;
    let mut busy = Client::connect(stage.addr).await;
    let request = Request::get("http://test/").body(()).unwrap();
    let (response, _) = busy
        .ready()
        .await
        .unwrap()
        .send_request(request, true)
        .unwrap();
    until("the request to arrive", async || {
        (backend.requests() == 1).then_some(())
    })
    .await;
    stage.stop();
    until("new requests to be refused", async || {
        busy.ready().await.err()
    })
    .await;
    go.notify_one();
    assert_eq!(read(response).await.unwrap().1, "at last");
    stage.ended().await;
    drop(idle);
    assert_eq!(stage.monitor.stats().open_connections, 0);
}
