//! UDP routes, TLS that is not decrypted here, and the PROXY protocol, which HAProxy speaks on the other side.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    process::Stdio,
    sync::Arc,
};

use flynn_discovery::backend::Condition;
use flynn_router::{Domain, Limits, Route, RouteStore as _};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, crypto::aws_lc_rs,
    pki_types::pem::PemObject as _,
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, UdpSocket},
    process::{Child, Command},
    task::JoinSet,
};
use tokio_rustls::TlsAcceptor;

use crate::{
    backend::{Backend, unused_addr},
    client::Client,
    curl::Authority,
    https,
    stage::{Scene, http, service},
    until, within,
};

const IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Sends back what it gets, with its name in front, until it is dropped.
async fn udp_echo(name: &'static str) -> (SocketAddr, JoinSet<()>) {
    let socket = UdpSocket::bind((IP, 0)).await.unwrap();
    let addr = socket.local_addr().unwrap();
    let mut server = JoinSet::new();
    server.spawn(async move {
        let mut buffer = [0; 2048];
        while let Ok((n, client)) = socket.recv_from(&mut buffer).await {
            let answer = [name.as_bytes(), &buffer[..n]].concat();
            socket.send_to(&answer, client).await.unwrap();
        }
    });
    (addr, server)
}

#[tokio::test]
async fn datagrams_of_a_client_go_to_one_backend_until_that_is_gone() {
    let ((a, a_server), (b, _b_server)) = (udp_echo("a:").await, udp_echo("b:").await);
    let port = unused_addr().port();
    let scene = Scene::new()
        .route(Route::udp(port, service("dns")).unwrap())
        .await;
    let scene = scene.instance_of("udp", "dns", a).await;
    let scene = scene.instance_of("udp", "dns", b).await;
    let stage = scene
        .start_with(|builder| builder.with_tcp_routes(IP, |_| true))
        .await;
    let client = async || {
        let client = UdpSocket::bind((IP, 0)).await.unwrap();
        client.connect((IP, port)).await.unwrap();
        client
    };
    let ask = async |client: &UdpSocket, text: &str| {
        let mut buffer = [0; 2048];
        client.send(text.as_bytes()).await.ok()?;
        let receiving = client.recv(&mut buffer);
        let patience = std::time::Duration::from_millis(200);
        let n = tokio::time::timeout(patience, receiving).await.ok()?.ok()?;
        Some(String::from_utf8_lossy(&buffer[..n]).into_owned())
    };
    let mut clients = Vec::new();
    for _ in 0..20 {
        let client = client().await;
        let first = until("an answer", async || ask(&client, "x").await).await;
        let second = until("another answer", async || ask(&client, "x").await).await;
        assert_eq!(second, first);
        clients.push((client, first));
    }
    let names: std::collections::BTreeSet<_> = clients.iter().map(|(_, name)| &**name).collect();
    assert_eq!(names, ["a:x", "b:x"].into());
    drop(a_server);
    for (client, _) in &clients {
        // An answer to an "x" that was sent twice may still come.
        let ask = async || ask(client, "y").await.filter(|text| text.ends_with('y'));
        let answer = until("the other backend", ask).await;
        assert_eq!(answer, "b:y");
    }
    assert!(stage.monitor.stats().connections >= 20);
}

/// Clients of DNS send one datagram from each port.
#[tokio::test]
async fn a_backend_that_refuses_single_datagrams_is_ejected() {
    let ((sound, _server), port) = (udp_echo("a:").await, unused_addr().port());
    let scene = Scene::new()
        .route(Route::udp(port, service("dns")).unwrap())
        .await;
    let scene = scene.instance_of("udp", "dns", sound).await;
    let scene = scene.instance_of("udp", "dns", unused_addr()).await;
    let stage = scene
        .start_with(|builder| builder.with_tcp_routes(IP, |_| true))
        .await;
    // They stay, so that no port is used twice.
    let mut clients = Vec::new();
    until("the ejection", async || {
        if clients.len() < 200 {
            let client = UdpSocket::bind((IP, 0)).await.unwrap();
            client.send_to(b"x", (IP, port)).await.unwrap();
            clients.push(client);
        }
        let backends = stage.monitor.backends();
        backends.iter().find_map(|it| it.ejected_until)
    })
    .await;
}

#[tokio::test]
async fn a_client_that_never_pauses_leaves_a_backend_that_has_left_the_service() {
    let ((a, _a_server), (b, _b_server)) = (udp_echo("a:").await, udp_echo("b:").await);
    let port = unused_addr().port();
    let scene = Scene::new()
        .route(Route::udp(port, service("dns")).unwrap())
        .await;
    let mut stage = scene
        .instance_of("udp", "dns", a)
        .await
        .start_with(|builder| builder.with_tcp_routes(IP, |_| true))
        .await;
    let client = UdpSocket::bind((IP, 0)).await.unwrap();
    client.connect((IP, port)).await.unwrap();
    let ask = async || {
        let mut buffer = [0; 16];
        client.send(b"x").await.ok()?;
        let patience = std::time::Duration::from_millis(200);
        let receiving = tokio::time::timeout(patience, client.recv(&mut buffer));
        let n = receiving.await.ok()?.ok()?;
        Some(String::from_utf8_lossy(&buffer[..n]).into_owned())
    };
    assert_eq!(until("an answer", async || ask().await).await, "a:x");
    stage.register("dns", b).await;
    stage.deregister(a).await;
    until("the other backend", async || {
        (ask().await? == "b:x").then_some(())
    })
    .await;
}

/// Hosts of a demo share a machine: a job that listens on all addresses answers from 127.0.0.1, whichever it was asked at.
#[tokio::test]
async fn an_answer_may_come_from_another_loopback_address_and_from_no_other_port() {
    let [server, stranger] = [(); 2].map(|()| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)));
    let (server, stranger) = (server.await.unwrap(), stranger.await.unwrap());
    let addr = SocketAddr::from(([127, 0, 0, 2], server.local_addr().unwrap().port()));
    let port = unused_addr().port();
    let scene = Scene::new()
        .route(Route::udp(port, service("dns")).unwrap())
        .await;
    let _stage = scene
        .instance_of("udp", "dns", addr)
        .await
        .start_with(|builder| builder.with_tcp_routes(IP, |_| true))
        .await;
    let client = UdpSocket::bind((IP, 0)).await.unwrap();
    client.connect((IP, port)).await.unwrap();
    let mut buffer = [0; 16];
    let router = until("the question", async || {
        client.send(b"question").await.ok()?;
        let patience = std::time::Duration::from_millis(200);
        let receiving = tokio::time::timeout(patience, server.recv_from(&mut buffer));
        Some(receiving.await.ok()?.unwrap().1)
    })
    .await;
    stranger.send_to(b"forged", router).await.unwrap();
    server.send_to(b"answer", router).await.unwrap();
    let n = within("the answer", client.recv(&mut buffer))
        .await
        .unwrap();
    assert_eq!(&buffer[..n], b"answer");
}

#[tokio::test]
async fn one_client_with_many_ports_has_a_share_of_the_sessions() {
    let (addr, _server) = udp_echo("").await;
    let port = unused_addr().port();
    let scene = Scene::new()
        .route(Route::udp(port, service("dns")).unwrap())
        .await;
    let stage = scene
        .instance_of("udp", "dns", addr)
        .await
        .start_with(|builder| builder.with_tcp_routes(IP, |_| true))
        .await;
    let mut clients = Vec::new();
    for sent in 1..=300 {
        let client = UdpSocket::bind((IP, 0)).await.unwrap();
        client.send_to(b"x", (IP, port)).await.unwrap();
        clients.push(client);
        until("a session", async || {
            (stage.monitor.stats().connections >= sent).then_some(())
        })
        .await;
    }
    // The oldest ended for the last ones.
    let sessions = stage.monitor.backends()[0].in_flight;
    assert!((200..300).contains(&sessions), "{sessions}");
}

#[tokio::test]
async fn a_connection_of_a_tls_route_is_decrypted_by_its_backend_only() {
    let ca = Authority::new();
    let (chain, key) = ca.pair(&["db.test"]);
    let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let config = config
        .with_single_cert(
            vec![rustls::pki_types::CertificateDer::from_pem_slice(chain.as_bytes()).unwrap()],
            rustls::pki_types::PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap(),
        )
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind((IP, 0)).await.unwrap();
    let addr = listener.local_addr().unwrap();
    let mut server = JoinSet::new();
    server.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(mut stream) = acceptor.accept(stream).await else {
                continue;
            };
            let _ = stream.read(&mut [0; 1024]).await;
            let answer =
                b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\nConnection: close\r\n\r\nbackend";
            stream.write_all(answer).await.unwrap();
            let _ = stream.shutdown().await;
        }
    });
    let www = Backend::named("router").await;
    let scene = Scene::new()
        .route(Route::tls(Domain::parse("db.test").unwrap(), service("db")))
        .await
        .route(http("a.test", "www").with_certificate(ca.certify(&["a.test"])))
        .await
        // Both may have the domain: without encryption there is nothing to decrypt.
        .route(http("db.test", "www").with_certificate(ca.certify(&["db.test"])))
        .await;
    let scene = scene.instance("db", addr).await;
    let scene = scene.instance("www", www.addr).await;
    let (stage, https) = https::start(scene).await;
    for (url, answer) in [
        ("https://db.test/", "backend"),
        ("https://a.test/", "router"),
    ] {
        assert_eq!(ca.curl(https, &[], url).await.unwrap(), answer);
    }
    let reused = ["-H", "Host: db.test", "--write-out", "%{http_code}"];
    let answer = ca.curl(https, &reused, "https://a.test/").await.unwrap();
    assert!(answer.ends_with("421"), "{answer}");
    assert_eq!(stage.get("db.test", "/").await, (200, "router".to_owned()));
}

/// A client that has sent a TLS hello for `name`.
async fn with_hello(addr: SocketAddr, name: &'static str) -> Client {
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let mut tls = ClientConnection::new(Arc::new(config), name.try_into().unwrap()).unwrap();
    let mut hello = Vec::new();
    tls.write_tls(&mut hello).unwrap();
    let mut client = Client::connect(addr).await;
    client.send(hello).await;
    client
}

#[tokio::test]
async fn connections_of_a_tls_route_lock_neither_http_nor_another_app_out() {
    let db = Backend::start(|mut conn| async move {
        conn.client.send("hi").await;
        conn.client.rest().await;
    })
    .await;
    let www = Backend::named("hello").await;
    let mut scene = Scene::simple(&[www.addr]).await;
    for name in ["greedy.test", "other.test"] {
        let route = Route::tls(Domain::parse(name).unwrap(), service("db"));
        scene = scene.route(route.with_parent_ref(name)).await;
    }
    let listener = TcpListener::bind((IP, 0)).await.unwrap();
    let addr = listener.local_addr().unwrap();
    let mut limits = Limits::default();
    limits.max_connections = 4;
    let own = Domain::parse("own.test").unwrap();
    let stage = scene
        .instance("db", db.addr)
        .await
        .start_with(|builder| builder.with_https(vec![listener], own).with_limits(limits))
        .await;

    let mut clients = Vec::new();
    for (name, is_served) in [
        ("greedy.test", true),
        ("greedy.test", false),
        ("other.test", true),
    ] {
        let mut client = with_hello(addr, name).await;
        let greeting = within("a greeting or the end", client.exactly(2)).await;
        assert_eq!(greeting.is_some(), is_served, "{name}");
        clients.push(client);
    }
    assert_eq!(stage.get("test", "/").await.0, 200);
}

#[tokio::test]
async fn the_datagrams_of_many_apps_do_not_lock_tcp_routes_out() {
    let ((echo, _server), www) = (udp_echo("").await, Backend::named("hello").await);
    let (tcp, udp) = (unused_addr(), [(); 8].map(|()| unused_addr()));
    let mut scene = Scene::new();
    for addr in udp {
        let route = Route::udp(addr.port(), service("dns")).unwrap();
        scene = scene.route(route.with_parent_ref(addr.to_string())).await;
    }
    let scene = scene
        .route(Route::tcp(tcp.port(), service("www")).unwrap())
        .await;
    let scene = scene.instance_of("udp", "dns", echo).await;
    let scene = scene.instance("www", www.addr).await;
    let mut limits = Limits::default();
    limits.max_connections = 16;
    let _stage = scene
        .start_with(|builder| builder.with_tcp_routes(IP, |_| true).with_limits(limits))
        .await;
    let (patience, mut clients) = (std::time::Duration::from_millis(50), Vec::new());
    for addr in udp.iter().flat_map(|addr| [addr; 4]) {
        let client = UdpSocket::bind((IP, 0)).await.unwrap();
        client.send_to(b"hi", addr).await.unwrap();
        let _ = tokio::time::timeout(patience, client.recv(&mut [0; 2])).await;
        clients.push(client);
    }
    let mut client = TcpStream::connect(tcp).await.unwrap();
    client
        .write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
        .await
        .unwrap();
    // Sooner than the sessions end by themselves.
    let answer = tokio::time::timeout(patience * 400, client.read_u8()).await;
    assert_eq!(answer.unwrap().unwrap(), b'H');
}

/// HAProxy with one listener, until it is dropped.
async fn haproxy(bind: &str, server: &str) -> (SocketAddr, Child, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let addr = unused_addr();
    let config = format!(
        "defaults\n mode http\n option forwardfor\n timeout connect 5s\n timeout client 30s\n timeout server 30s\n\
         listen all\n bind {addr} {bind}\n server one {server}\n"
    );
    let file = dir.path().join("haproxy.cfg");
    fs::write(&file, config).unwrap();
    let mut command = Command::new("haproxy");
    command.arg("-db").arg("-f").arg(&file);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let child = command.kill_on_drop(true).spawn().unwrap();
    until("HAProxy", async || TcpStream::connect(addr).await.ok()).await;
    (addr, child, dir)
}

#[tokio::test]
async fn a_trusted_proxy_says_by_the_proxy_protocol_who_the_client_is() {
    let backend = Backend::mirror().await;
    let scene = Scene::simple(&[backend.addr]).await;
    let trusted = vec!["127.0.0.1".parse().unwrap()];
    let stage = scene
        .start_with(|builder| builder.with_trusted_proxies(trusted).with_proxy_protocol())
        .await;
    for version in ["send-proxy", "send-proxy-v2"] {
        let (addr, _child, _dir) = haproxy("", &format!("{} {version}", stage.addr)).await;
        let client = tokio::net::TcpSocket::new_v4().unwrap();
        client.bind("127.0.0.9:0".parse().unwrap()).unwrap();
        let mut client = Client::new(client.connect(addr).await.unwrap());
        let seen = client.get("/").await.text();
        assert!(seen.contains("X-Forwarded-For: 127.0.0.9"), "{seen}");
    }
    // A trusted one that says nothing is not served, and another needs to say nothing.
    let mut silent = stage.connect().await;
    silent.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n").await;
    assert!(silent.try_response().await.is_none());
    let client = tokio::net::TcpSocket::new_v4().unwrap();
    client.bind("127.0.0.9:0".parse().unwrap()).unwrap();
    let mut other = Client::new(client.connect(stage.addr).await.unwrap());
    assert_eq!(other.get("/").await.status, 200);
}

#[tokio::test]
async fn a_backend_of_a_tcp_route_is_told_who_the_client_is() {
    let backend = Backend::mirror().await;
    let (addr, _child, _dir) = haproxy("accept-proxy", &backend.addr.to_string()).await;
    let port = unused_addr().port();
    let route = Route::tcp(port, service("db")).unwrap();
    let scene = Scene::new().instance("db", addr).await;
    let stage = scene
        .start_with(|builder| builder.with_tcp_routes(IP, |_| true))
        .await;
    let put = stage
        .routes
        .put(route.with_proxy_protocol(), Condition::Absent);
    put.await.unwrap();
    let to = SocketAddr::new(IP, port);
    until("the port", async || TcpStream::connect(to).await.ok()).await;
    let client = tokio::net::TcpSocket::new_v4().unwrap();
    client.bind("127.0.0.9:0".parse().unwrap()).unwrap();
    let mut client = Client::new(within("it", client.connect(to)).await.unwrap());
    let ask = "GET / HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n";
    client.send(ask).await;
    let seen = String::from_utf8(client.rest().await).unwrap();
    assert!(seen.contains("127.0.0.9"), "{seen}");
}
