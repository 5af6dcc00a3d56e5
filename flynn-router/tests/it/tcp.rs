//! TCP routes.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::atomic::{AtomicU16, Ordering},
    time::Duration,
};

use flynn_discovery::backend::Condition;
use flynn_router::{Limits, Route, RouteStore as _};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
};

use crate::{
    backend::{Backend, unused_addr},
    client::Client,
    skip,
    stage::{Scene, Stage, http, service},
    until, within,
};

const IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

async fn free_port() -> u16 {
    unused_addr().port()
}

/// Sends back what it gets, with its name in front, when the client has ended.
///
/// Some tests bind the same port for UDP, so it is not one that the system gives to the UDP clients of other tests.
async fn echo(name: &'static str) -> Backend {
    Backend::start_on(unused_addr(), move |mut conn| async move {
        conn.client.send(name).await;
        let everything = conn.client.rest().await;
        conn.client.send(everything).await;
    })
    .await
}

async fn start(scene: Scene) -> Stage {
    scene
        .start_with(|builder| builder.with_tcp_routes(IP, |_| true))
        .await
}

async fn call(addr: SocketAddr, text: &str) -> Option<String> {
    let stream = TcpStream::connect(addr).await.ok()?;
    let mut client = Client::new(stream);
    client.stream.write_all(text.as_bytes()).await.ok()?;
    client.stream.shutdown().await.ok()?;
    let answer = String::from_utf8(client.rest().await).unwrap();
    (!answer.is_empty()).then_some(answer)
}

#[tokio::test]
async fn a_route_opens_its_port_and_closes_it_when_it_is_removed() {
    let backend = echo("a:").await;
    let port = free_port().await;
    let addr = SocketAddr::new(IP, port);
    let mut stage = start(Scene::new()).await;
    assert!(TcpStream::connect(addr).await.is_err());
    stage.register("db", backend.addr).await;
    let route = Route::tcp(port, service("db")).unwrap();
    stage
        .routes
        .put(route.clone(), Condition::Absent)
        .await
        .unwrap();
    let answer = until("the port to open", async || call(addr, "hello").await).await;
    assert_eq!(answer, "a:hello");
    // A connection that is there stays when its route goes.
    let mut open = Client::connect(addr).await;
    assert_eq!(open.exactly(2).await.unwrap(), b"a:");
    stage
        .routes
        .remove(&route.id, Condition::Any)
        .await
        .unwrap();
    until("the port to close", async || {
        TcpStream::connect(addr).await.is_err().then_some(())
    })
    .await;
    open.send("still here").await;
    open.stream.shutdown().await.unwrap();
    assert_eq!(open.rest().await, b"still here");
}

#[tokio::test]
async fn silence_ends_a_connection_only_after_the_backend_has_closed_its_side() {
    let idle = Duration::from_secs(60);
    let listener = TcpListener::bind((IP, 0)).await.unwrap();
    let port = free_port().await;
    let route = Route::tcp(port, service("db")).unwrap();
    let scene = Scene::new().route(route).await;
    let scene = scene.instance("db", listener.local_addr().unwrap()).await;
    let mut limits = Limits::default();
    limits.idle_timeout = idle;
    let _stage = scene
        .start_with(|builder| builder.with_tcp_routes(IP, |_| true).with_limits(limits))
        .await;
    let mut client = Client::connect(SocketAddr::new(IP, port)).await;
    let accepted = within("the router's connection", listener.accept()).await;
    let mut backend = Client::new(accepted.unwrap().0);
    let long_silence = async || {
        for _ in 0..3 {
            skip(idle).await;
        }
    };
    long_silence().await;
    backend.send("bye").await;
    backend.stream.shutdown().await.unwrap();
    assert_eq!(client.rest().await, b"bye");
    for _ in 0..20 {
        client.send("x").await;
        assert_eq!(within("a byte", backend.exactly(1)).await.unwrap(), b"x");
        skip(idle / 8).await;
    }
    // The client stays, and says no more.
    long_silence().await;
    backend.ended().await;
}

#[tokio::test]
async fn a_reset_of_one_side_reaches_the_other_as_a_reset() {
    let listener = TcpListener::bind((IP, 0)).await.unwrap();
    let port = free_port().await;
    let route = Route::tcp(port, service("db")).unwrap();
    let scene = Scene::new().route(route).await;
    let _stage = start(scene.instance("db", listener.local_addr().unwrap()).await).await;
    for side in ["client", "backend"] {
        let client = Client::connect(SocketAddr::new(IP, port)).await;
        let accepted = within("the router's connection", listener.accept()).await;
        let backend = Client::new(accepted.unwrap().0);
        let (mut sender, mut receiver) = match side {
            "client" => (client, backend),
            _ => (backend, client),
        };
        sender.send("half").await;
        let half = within("the first bytes", receiver.exactly(4)).await;
        assert_eq!(half.unwrap(), b"half");
        sender.stream.set_zero_linger().unwrap();
        drop(sender);
        let end = within("the reset", receiver.stream.read_u8()).await;
        assert_eq!(
            end.unwrap_err().kind(),
            ErrorKind::ConnectionReset,
            "{side}"
        );
    }
}

#[tokio::test]
async fn a_router_that_stops_resets_only_the_streams_that_it_cuts_off() {
    let listener = TcpListener::bind((IP, 0)).await.unwrap();
    let port = free_port().await;
    let route = Route::tcp(port, service("db")).unwrap();
    let scene = Scene::new().route(route).await;
    let scene = scene.instance("db", listener.local_addr().unwrap()).await;
    let mut limits = Limits::default();
    limits.drain_timeout = Duration::from_millis(100);
    let mut stage = scene
        .start_with(|builder| builder.with_tcp_routes(IP, |_| true).with_limits(limits))
        .await;
    let mut client = Client::connect(SocketAddr::new(IP, port)).await;
    let accepted = within("the router's connection", listener.accept()).await;
    let mut backend = Client::new(accepted.unwrap().0);
    client.send("half").await;
    within("the first bytes", backend.exactly(4)).await.unwrap();
    // Most of this answer waits in the router's socket.
    let slow = TcpSocket::new_v4().unwrap();
    slow.set_recv_buffer_size(1024).unwrap();
    let mut slow = slow.connect(SocketAddr::new(IP, port)).await.unwrap();
    let accepted = within("the router's connection", listener.accept()).await;
    accepted.unwrap().0.write_all(&[0; 8192]).await.unwrap();
    stage.stop();
    stage.ended().await;
    let whole = within("the answer", slow.read_to_end(&mut Vec::new())).await;
    assert_eq!(whole.unwrap(), 8192);
    for mut side in [client, backend] {
        let end = within("the reset", side.stream.read_u8()).await;
        assert_eq!(end.unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
}

#[tokio::test]
async fn large_streams_pass_both_ways() {
    let backend = echo("").await;
    let port = free_port().await;
    let scene = Scene::new()
        .route(Route::tcp(port, service("db")).unwrap())
        .await;
    let stage = start(scene.instance("db", backend.addr).await).await;
    let text = "0123456789abcdef".repeat(256 * 1024);
    let answer = call(SocketAddr::new(IP, port), &text).await.unwrap();
    assert!(answer == text, "{} of {} bytes", answer.len(), text.len());
    assert_eq!(stage.monitor.stats().connections, 1);
}

#[tokio::test]
async fn a_backend_that_refuses_is_passed_over() {
    let backend = echo("a:").await;
    let port = free_port().await;
    let scene = Scene::new()
        .route(Route::tcp(port, service("db")).unwrap())
        .await;
    let scene = scene.instance("db", unused_addr()).await;
    let _stage = start(scene.instance("db", backend.addr).await).await;
    for _ in 0..10 {
        assert_eq!(
            call(SocketAddr::new(IP, port), "x").await.as_deref(),
            Some("a:x")
        );
    }
}

#[tokio::test]
async fn without_a_backend_the_connection_is_reset() {
    let port = free_port().await;
    let scene = Scene::new()
        .route(Route::tcp(port, service("db")).unwrap())
        .await;
    let stage = start(scene.instance("db", unused_addr()).await).await;
    assert_eq!(call(SocketAddr::new(IP, port), "x").await, None);
    until("the loss to be counted", async || {
        (stage.monitor.stats().no_backend == 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_route_may_change_its_service_while_its_port_is_open() {
    let (a, b) = tokio::join!(echo("a:"), echo("b:"));
    let port = free_port().await;
    let mut route = Route::tcp(port, service("a")).unwrap();
    let scene = Scene::new().route(route.clone()).await;
    let scene = scene
        .instance("a", a.addr)
        .await
        .instance("b", b.addr)
        .await;
    let stage = start(scene).await;
    let addr = SocketAddr::new(IP, port);
    assert_eq!(call(addr, "x").await.as_deref(), Some("a:x"));
    route.service = service("b");
    stage.routes.put(route, Condition::Present).await.unwrap();
    until("the other service", async || {
        call(addr, "x").await.filter(|a| a == "b:x")
    })
    .await;
}

#[tokio::test]
async fn a_port_that_another_has_is_taken_when_it_is_free() {
    let backend = echo("a:").await;
    let other = TcpListener::bind(unused_addr()).await.unwrap();
    let addr = other.local_addr().unwrap();
    let scene = Scene::new()
        .route(Route::tcp(addr.port(), service("db")).unwrap())
        .await;
    let stage = start(scene.instance("db", backend.addr).await).await;
    assert_eq!(stage.monitor.stats().unbound_routes, 1);
    drop(other);
    let answer = until("the port to be taken", async || call(addr, "x").await).await;
    assert_eq!(answer, "a:x");
    assert_eq!(stage.monitor.stats().unbound_routes, 0);
}

/// Ports are shared with other routers, so the system would let it.
#[tokio::test]
async fn a_route_cannot_have_the_port_of_the_router_itself() {
    let backend = echo("a:").await;
    let scene = Scene::new().route(http("test", "db")).await;
    let stage = scene
        .instance("db", backend.addr)
        .await
        .start_shared(0, |builder| builder.with_tcp_routes(IP, |_| true))
        .await;
    let route = Route::tcp(stage.addr.port(), service("db")).unwrap();
    stage.routes.put(route, Condition::Absent).await.unwrap();
    until("the route to be refused", async || {
        (stage.monitor.stats().unbound_routes == 1).then_some(())
    })
    .await;
    for _ in 0..10 {
        assert_eq!(stage.get("nowhere", "/").await.0, 404);
    }
}

#[tokio::test]
async fn a_route_on_a_port_that_is_not_for_routes_is_left_out() {
    let (kept, open) = (free_port().await, free_port().await);
    static KEPT: AtomicU16 = AtomicU16::new(0);
    KEPT.store(kept, Ordering::Relaxed);
    let backend = echo("a:").await;
    let scene = Scene::new()
        .route(Route::tcp(kept, service("db")).unwrap())
        .await
        .route(Route::tcp(open, service("db")).unwrap())
        .await
        .instance("db", backend.addr)
        .await;
    let may_bind = |port| port != KEPT.load(Ordering::Relaxed);
    let stage = scene
        .start_with(|builder| builder.with_tcp_routes(IP, may_bind))
        .await;
    let answer = call(SocketAddr::new(IP, open), "x").await;
    assert_eq!(answer.as_deref(), Some("a:x"));
    assert!(TcpStream::connect((IP, kept)).await.is_err());
    assert_eq!(stage.monitor.stats().unbound_routes, 1);
}

#[tokio::test]
async fn ports_without_clients_use_up_no_connections() {
    let backend = Backend::named("hello").await;
    let mut scene = Scene::simple(&[backend.addr]).await;
    for _ in 0..2 {
        let route = Route::tcp(free_port().await, service("db")).unwrap();
        scene = scene.route(route).await;
    }
    let mut limits = Limits::default();
    limits.max_connections = 2;
    let stage = scene
        .start_with(|builder| builder.with_tcp_routes(IP, |_| true).with_limits(limits))
        .await;
    for _ in 0..3 {
        let answer = tokio::time::timeout(Duration::from_secs(10), stage.get("test", "/"));
        assert_eq!(answer.await.expect("a connection is free").0, 200);
    }
}

/// A router for two connections that has this route to `db`, and an HTTP route to `www`.
async fn crowded(route: Route, db: &Backend, www: &Backend) -> Stage {
    let scene = Scene::simple(&[www.addr]).await.route(route).await;
    let mut limits = Limits::default();
    limits.max_connections = 2;
    scene
        .instance("db", db.addr)
        .await
        .start_with(|builder| builder.with_tcp_routes(IP, |_| true).with_limits(limits))
        .await
}

#[tokio::test]
async fn idle_connections_of_a_tcp_route_do_not_lock_http_out() {
    let (db, www) = (echo("a:").await, Backend::named("hello").await);
    let addr = SocketAddr::new(IP, free_port().await);
    let stage = crowded(Route::tcp(addr.port(), service("db")).unwrap(), &db, &www).await;
    let mut first = Client::connect(addr).await;
    let mut second = Client::connect(addr).await;
    assert_eq!(first.exactly(2).await.unwrap(), b"a:");
    let answer = tokio::time::timeout(Duration::from_secs(10), stage.get("test", "/"));
    assert_eq!(answer.await.expect("a connection is free").0, 200);
    // The second client has waited for its turn.
    drop(first);
    assert_eq!(second.exactly(2).await.unwrap(), b"a:");
}

#[tokio::test]
async fn udp_sessions_do_not_lock_http_out() {
    let (db, www) = (echo("a:").await, Backend::named("hello").await);
    // It takes the datagrams, so that the sessions last.
    let _silent = UdpSocket::bind(db.addr).await.unwrap();
    let port = free_port().await;
    let stage = crowded(Route::udp(port, service("db")).unwrap(), &db, &www).await;
    let mut clients = Vec::new();
    for _ in 0..2 {
        let client = UdpSocket::bind((IP, 0)).await.unwrap();
        client.send_to(b"x", (IP, port)).await.unwrap();
        clients.push(client);
    }
    until("a session", async || {
        (stage.monitor.stats().connections > 0).then_some(())
    })
    .await;
    let answer = tokio::time::timeout(Duration::from_secs(10), stage.get("test", "/"));
    assert_eq!(answer.await.expect("a connection is free").0, 200);
}

/// A router whose TCP, UDP and TLS routes have two permits together. The route at the returned address is another app's.
async fn beside_another_app(greedy: Route, db: &Backend) -> (Stage, SocketAddr) {
    let addr = SocketAddr::new(IP, free_port().await);
    let other = Route::tcp(addr.port(), service("db")).unwrap();
    let scene = Scene::new().route(greedy.with_parent_ref("greedy")).await;
    let scene = scene.route(other.with_parent_ref("other")).await;
    let mut limits = Limits::default();
    limits.max_connections = 4;
    let scene = scene.instance("db", db.addr).await;
    let stage =
        scene.start_with(|builder| builder.with_tcp_routes(IP, |_| true).with_limits(limits));
    (stage.await, addr)
}

async fn is_served(addr: SocketAddr) -> bool {
    let answer = tokio::time::timeout(Duration::from_secs(10), call(addr, "x"));
    answer.await.is_ok_and(|answer| answer.is_some())
}

#[tokio::test]
async fn the_tcp_connections_of_one_app_do_not_lock_another_out() {
    let db = echo("a:").await;
    let addr = SocketAddr::new(IP, free_port().await);
    let route = Route::tcp(addr.port(), service("db")).unwrap();
    let (_stage, other) = beside_another_app(route, &db).await;
    let mut first = Client::connect(addr).await;
    let mut second = Client::connect(addr).await;
    assert_eq!(first.exactly(2).await.unwrap(), b"a:");
    assert!(is_served(other).await);
    // The second client has waited for its turn.
    drop(first);
    let greeting = within("the second client's turn", second.exactly(2));
    assert_eq!(greeting.await.unwrap(), b"a:");
}

#[tokio::test]
async fn the_tcp_connections_of_one_address_leave_room_in_the_share_of_the_app() {
    let db = echo("a:").await;
    let addr = SocketAddr::new(IP, free_port().await);
    let route = Route::tcp(addr.port(), service("db")).unwrap();
    let scene = Scene::new().route(route).await;
    let scene = scene.instance("db", db.addr).await;
    // The app gets a quarter of them.
    let mut limits = Limits::default();
    limits.max_connections = 4 * 140;
    let _stage = scene
        .start_with(|builder| builder.with_tcp_routes(IP, |_| true).with_limits(limits))
        .await;
    let mut silent = Vec::new();
    for _ in 0..140 {
        let mut client = Client::connect(addr).await;
        if client.exactly(2).await.is_none() {
            break;
        }
        silent.push(client);
    }
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let mut other = Client::new(socket.connect(addr).await.unwrap());
    let greeting = tokio::time::timeout(Duration::from_secs(10), other.exactly(2)).await;
    assert_eq!(greeting.expect("another address is served").unwrap(), b"a:");
}

#[tokio::test]
async fn the_udp_sessions_of_one_app_do_not_lock_another_out() {
    let db = echo("a:").await;
    // It takes the datagrams, so that the sessions last.
    let _silent = UdpSocket::bind(db.addr).await.unwrap();
    let port = free_port().await;
    let route = Route::udp(port, service("db")).unwrap();
    let (stage, other) = beside_another_app(route, &db).await;
    let clients = [(); 2].map(|()| std::net::UdpSocket::bind((IP, 0)).unwrap());
    for client in &clients {
        client.send_to(b"x", (IP, port)).unwrap();
    }
    until("a session", async || {
        (stage.monitor.stats().connections > 0).then_some(())
    })
    .await;
    assert!(is_served(other).await);
}
