//! Backends that speak HTTP/2, such as gRPC servers.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use h2::{RecvStream, server::SendResponse};
use http::{HeaderMap, Request, Response};
use tokio::{net::TcpListener, task::JoinSet};

use crate::{
    http2::{Client, read},
    stage::{Scene, Stage, http},
};

/// Sends back what it gets, and the number of its connections. After a request for `/last` it lets no more come on that connection.
/// It refuses `/refused` on its first connection.
struct Echo {
    addr: SocketAddr,
    connections: Arc<AtomicUsize>,
    _server: JoinSet<()>,
}

impl Echo {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let connections = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&connections);
        let mut server = JoinSet::new();
        server.spawn(async move {
            let mut tasks = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let is_first = count.fetch_add(1, Ordering::SeqCst) == 0;
                tasks.spawn(async move {
                    let mut connection = h2::server::handshake(stream).await.unwrap();
                    let mut requests = JoinSet::new();
                    while let Some(Ok((request, mut respond))) = connection.accept().await {
                        if is_first && request.uri().path() == "/refused" {
                            respond.send_reset(h2::Reason::REFUSED_STREAM);
                            continue;
                        }
                        if request.uri().path() == "/last" {
                            connection.graceful_shutdown();
                        }
                        requests.spawn(echo(request, respond));
                    }
                });
            }
        });
        Self {
            addr,
            connections,
            _server: server,
        }
    }

    async fn stage(&self) -> Stage {
        let scene = Scene::new().route(http("test", "www")).await;
        let scene = scene.instance_of("h2c", "www", self.addr).await;
        scene.start().await
    }
}

async fn echo(request: Request<RecvStream>, mut respond: SendResponse<Bytes>) {
    let (head, mut body) = request.into_parts();
    if head.headers.contains_key("expect") {
        let go_on = Response::builder().status(100).body(()).unwrap();
        respond.send_informational(go_on).unwrap();
        // The answer does not begin before the client has heard that.
        let first = body.data().await.unwrap().unwrap();
        assert_eq!(first, "body");
    }
    let response = Response::builder()
        .header("x-path", head.uri.path())
        .header("x-authority", head.uri.authority().unwrap().as_str())
        .header("x-te", &head.headers["te"])
        .header("x-proto", &head.headers["x-forwarded-proto"]);
    let response = response.body(()).unwrap();
    let mut answer = respond.send_response(response, false).unwrap();
    while let Some(Ok(data)) = body.data().await {
        body.flow_control().release_capacity(data.len()).unwrap();
        answer.send_data(data, false).unwrap();
    }
    let mut trailers = body.trailers().await.unwrap().unwrap_or_default();
    trailers.insert("grpc-status", "0".parse().unwrap());
    answer.send_trailers(trailers).unwrap();
}

#[tokio::test]
async fn grpc_passes_with_its_trailers_on_one_connection() {
    let backend = Echo::start().await;
    let stage = backend.stage().await;
    let mut client = Client::connect(stage.addr).await;
    for i in 0..10 {
        let request = Request::post(format!("http://test/{i}")).header("te", "trailers");
        let (response, mut body) = client
            .ready()
            .await
            .unwrap()
            .send_request(request.body(()).unwrap(), false)
            .unwrap();
        body.send_data("first ".into(), false).unwrap();
        body.send_data("second".into(), false).unwrap();
        let mut trailers = HeaderMap::new();
        trailers.insert("x-sum", "2".parse().unwrap());
        body.send_trailers(trailers).unwrap();
        let (head, text, trailers) = read(response).await.unwrap();
        assert_eq!(text, "first second");
        assert_eq!(
            (&trailers["grpc-status"], &trailers["x-sum"]),
            (&"0".parse().unwrap(), &"2".parse().unwrap())
        );
        assert_eq!(head.headers()["x-path"], format!("/{i}"));
        assert_eq!(head.headers()["x-authority"], "test");
        assert_eq!(
            (&head.headers()["x-te"], &head.headers()["x-proto"]),
            (&"trailers".parse().unwrap(), &"http".parse().unwrap())
        );
    }
    assert_eq!(backend.connections.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_client_of_http1_is_answered_in_its_own_way() {
    let backend = Echo::start().await;
    let stage = backend.stage().await;
    let long = "0123456789abcdef".repeat(20_000);
    for body in ["", "short", &long] {
        let head = format!(
            "POST / HTTP/1.1\r\nHost: test\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        // An answer that begins before the end of the request ends the connection.
        let mut client = stage.connect().await;
        client.send(head + body).await;
        let answer = client.response().await;
        assert_eq!((answer.status, answer.text().as_str()), (200, body));
        assert_eq!(answer.header("transfer-encoding"), Some("chunked"));
    }
    let mut client = stage.connect().await;
    assert_eq!(client.get("/").await.text(), "");
    assert_eq!(client.request("HEAD", "/").await.status, 200);
}

#[tokio::test]
async fn a_client_that_waits_is_told_to_continue() {
    let backend = Echo::start().await;
    let stage = backend.stage().await;
    let mut client = stage.connect().await;
    let head = "POST / HTTP/1.1\r\nHost: test\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n";
    client.send(head).await;
    assert_eq!(client.response().await.status, 100);
    client.send("body").await;
    assert_eq!(client.response().await.status, 200);
}

#[tokio::test]
async fn a_backend_that_ends_its_connection_is_asked_on_a_new_one() {
    let backend = Echo::start().await;
    let stage = backend.stage().await;
    let mut client = stage.connect().await;
    for _ in 0..10 {
        assert_eq!(client.request("POST", "/last").await.status, 200);
    }
    assert!(backend.connections.load(Ordering::SeqCst) > 1);
    assert_eq!(stage.monitor.stats().bad_gateway, 0);
}

#[tokio::test]
async fn a_request_that_the_backend_did_not_process_is_sent_again_whatever_its_method() {
    let backend = Echo::start().await;
    let stage = backend.stage().await;
    let mut client = stage.connect().await;
    assert_eq!(client.request("POST", "/refused").await.status, 200);
    assert_eq!(stage.monitor.stats().retries, 1);
}
