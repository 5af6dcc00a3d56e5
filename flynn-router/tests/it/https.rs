//! Encrypted connections, as curl sees them.

use std::{net::SocketAddr, sync::Arc};

use flynn_discovery::backend::Condition;
use flynn_router::{Domain, Route, RouteStore as _, Rule};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs, pki_types::ServerName};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsConnector;

use crate::{
    backend::Backend,
    curl::Authority,
    stage::{Scene, Stage, http},
    until, within,
};

/// A router that serves HTTPS too, at the address that is returned. `own.test` is the name whose certificate everybody gets.
pub(crate) async fn start(scene: Scene) -> (Stage, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let own = Domain::parse("own.test").unwrap();
    let stage = scene.start_with(|builder| builder.with_https(vec![listener], own));
    (stage.await, addr)
}

fn with_rule(mut route: Route, change: impl FnOnce(&mut flynn_router::HttpRule)) -> Route {
    if let Rule::Http(rule) = &mut route.rule {
        change(rule);
    }
    route
}

#[tokio::test]
async fn each_domain_shows_its_certificate_and_the_others_the_platforms_own() {
    let backend = Backend::mirror().await;
    let ca = Authority::new();
    let scene = Scene::new()
        .instance("www", backend.addr)
        .await
        .route(http("a.test", "www").with_certificate(ca.certify(&["a.test"])))
        .await
        .route(http("*.b.test", "www").with_certificate(ca.certify(&["*.b.test"])))
        .await
        .route(http("own.test", "www").with_certificate(ca.certify(&["own.test", "c.test"])))
        .await
        .route(http("c.test", "www"))
        .await;
    let (_stage, addr) = start(scene).await;
    for version in ["1.2", "1.3"] {
        let (least, most) = (format!("--tlsv{version}"), ["--tls-max", version]);
        for host in ["a.test", "x.b.test", "c.test", "own.test"] {
            let url = format!("https://{host}/x?y");
            let args = [&least, most[0], most[1], "--http1.1"];
            let seen = ca.curl(addr, &args, &url).await.unwrap();
            assert!(seen.starts_with("GET /x?y HTTP/1.1\r\n"), "{seen}");
            assert!(seen.contains("X-Forwarded-Proto: https\r\n"), "{seen}");
        }
    }
    let refused = ca.curl(addr, &[], "https://d.test/").await.unwrap_err();
    assert!(refused.contains("subject name"), "{refused}");
    let refused = ca.curl(addr, &["--tls-max", "1.1"], "https://a.test/");
    assert!(refused.await.is_err());
}

#[tokio::test]
async fn a_wildcard_further_up_does_not_hide_the_platforms_certificate() {
    let backend = Backend::named("hello").await;
    let ca = Authority::new();
    let own = ca.certify(&["own.test", "*.apps.b.test"]);
    let scene = Scene::new()
        .instance("www", backend.addr)
        .await
        .route(http("*.b.test", "www").with_certificate(ca.certify(&["*.b.test"])))
        .await
        .route(http("own.test", "www").with_certificate(own))
        .await
        .route(http("shop.apps.b.test", "www"))
        .await;
    let (_stage, addr) = start(scene).await;
    for url in ["https://shop.apps.b.test/", "https://x.b.test/"] {
        assert_eq!(ca.curl(addr, &[], url).await.unwrap(), "hello");
    }
}

#[tokio::test]
async fn a_new_certificate_is_used_at_once_and_without_any_there_is_no_conversation() {
    let backend = Backend::named("hello").await;
    let ca = Authority::new();
    let route = http("a.test", "www");
    let scene = Scene::new().instance("www", backend.addr).await;
    let (stage, addr) = start(scene.route(route.clone()).await).await;
    let get = async || ca.curl(addr, &[], "https://a.test/").await;
    assert!(get().await.is_err());
    let put = async |route| stage.routes.put(route, Condition::Present).await.unwrap();
    put(route.clone().with_certificate(ca.certify(&["a.test"]))).await;
    let answer = until("the certificate", async || get().await.ok()).await;
    assert_eq!(answer, "hello");
    put(route.clone().with_certificate(ca.certify(&["b.test"]))).await;
    until("the other one", async || get().await.err()).await;
    put(route).await;
    let error = until("none", async || {
        let error = get().await.err();
        error.filter(|error| !error.contains("subject name"))
    });
    assert!(error.await.contains("alert"));
}

#[tokio::test]
async fn a_route_may_lead_from_http_to_https_and_keep_browsers_there() {
    let backend = Backend::named("hello").await;
    let ca = Authority::new();
    let route = http("a.test", "www").with_certificate(ca.certify(&["a.test"]));
    let route = with_rule(route, |rule| {
        rule.redirect_http = true;
        rule.hsts = true;
    });
    let scene = Scene::new().instance("www", backend.addr).await;
    let (stage, addr) = start(scene.route(route).await).await;
    let mut client = stage.connect().await;
    for target in ["/b?c=d", "http://a.test/b?c=d"] {
        let request = format!("POST {target} HTTP/1.1\r\nHost: a.test\r\n\r\n");
        client.send(request).await;
        let answer = client.response().await;
        let location = format!("https://a.test:{}/b?c=d", addr.port());
        let there = answer.header("location");
        assert_eq!((answer.status, there), (308, Some(location.as_str())));
        assert_eq!(answer.header("strict-transport-security"), None);
    }
    assert_eq!(backend.requests(), 0);
    let answer = ca.curl(addr, &["--include"], "https://a.test/").await;
    let answer = answer.unwrap().to_ascii_lowercase();
    assert!(
        answer.contains("\nstrict-transport-security: max-age=31536000\r\n"),
        "{answer}"
    );
}

#[tokio::test]
async fn the_routers_own_answers_keep_browsers_on_https_too() {
    let ca = Authority::new();
    let route = http("a.test", "www").with_certificate(ca.certify(&["a.test"]));
    let route = with_rule(route, |rule| {
        rule.hsts = true;
        rule.policy.redirect_to = Some("https://www.a.test".parse().unwrap());
    });
    let (_stage, addr) = start(Scene::new().route(route).await).await;
    for version in ["--http2", "--http1.1", "--http1.0"] {
        let args = ["--include", version];
        let answer = ca.curl(addr, &args, "https://a.test/").await.unwrap();
        let line = "\nstrict-transport-security: max-age=31536000\r\n";
        assert!(answer.to_ascii_lowercase().contains(line), "{answer}");
    }
}

#[tokio::test]
async fn long_bodies_pass_both_ways_encrypted() {
    let backend = Backend::mirror().await;
    let ca = Authority::new();
    let route = http("a.test", "www").with_certificate(ca.certify(&["a.test"]));
    let scene = Scene::new().instance("www", backend.addr).await;
    let (_stage, addr) = start(scene.route(route).await).await;
    let body = "0123456789abcdef".repeat(200_000);
    let file = ca.file("body", body.as_bytes());
    let file = format!("@{}", file.display());
    for more in ["X-Plain: 1", "Transfer-Encoding: chunked"] {
        let args = ["--http1.1", "--data-binary", &file, "-H", more];
        let seen = ca.curl(addr, &args, "https://a.test/").await.unwrap();
        assert!(seen.ends_with(&format!("\r\n\r\n{body}")), "{}", seen.len());
    }
}

#[tokio::test]
async fn an_encrypted_connection_may_change_its_protocol() {
    let backend = Backend::start(|mut conn| async move {
        conn.request().await;
        let changed = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: x\r\n\r\n";
        conn.client.send(changed).await;
        let ping = conn.client.exactly(4).await.unwrap();
        conn.client.send(ping.to_ascii_uppercase()).await;
    })
    .await;
    let ca = Authority::new();
    let route = http("a.test", "www").with_certificate(ca.certify(&["a.test"]));
    let scene = Scene::new().instance("www", backend.addr).await;
    let (_stage, addr) = start(scene.route(route).await).await;
    let mut stream = connect(&ca, addr, "a.test", &[]).await;
    let ask = "GET / HTTP/1.1\r\nHost: a.test\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\nping";
    stream.write_all(ask.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    // The backend's end is passed on as the connection's.
    let _ = within("the end", stream.read_to_end(&mut answer)).await;
    let answer = String::from_utf8(answer).unwrap();
    assert!(
        answer.starts_with("HTTP/1.1 101 ") && answer.ends_with("\r\n\r\nPING"),
        "{answer}"
    );
}

#[tokio::test]
async fn an_encrypted_connection_ends_with_word_of_it() {
    let backend = Backend::named("hello").await;
    let ca = Authority::new();
    let route = http("a.test", "www").with_certificate(ca.certify(&["a.test"]));
    let scene = Scene::new().instance("www", backend.addr).await;
    let (_stage, addr) = start(scene.route(route).await).await;
    let mut stream = connect(&ca, addr, "a.test", &[]).await;
    let ask = b"GET / HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n\r\n";
    stream.write_all(ask).await.unwrap();
    // An end without that is an error.
    let mut answer = Vec::new();
    within("the end", stream.read_to_end(&mut answer))
        .await
        .unwrap();
    assert!(answer.ends_with(b"\r\n\r\nhello"));
}

#[tokio::test]
async fn http2_is_not_offered_for_a_host_that_is_named() {
    let ca = Authority::new();
    let certificate = ca.certify(&["own.test", "git.test"]);
    let route = http("own.test", "www").with_certificate(certificate);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let [own, git] = ["own.test", "git.test"].map(|it| Domain::parse(it).unwrap());
    let scene = Scene::new().route(route).await;
    let stage = scene.start_with(|it| it.with_https(vec![listener], own).without_http2_for(git));
    let _stage = stage.await;
    for (host, expected) in [("own.test", "h2"), ("git.test", "http/1.1")] {
        let stream = connect(&ca, addr, host, &[b"h2", b"http/1.1"]).await;
        assert_eq!(
            stream.get_ref().1.alpn_protocol(),
            Some(expected.as_bytes())
        );
    }
}

/// An encrypted connection to the router.
pub(crate) async fn connect(
    ca: &Authority,
    addr: SocketAddr,
    name: &'static str,
    protocols: &[&[u8]],
) -> tokio_rustls::client::TlsStream<TcpStream> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.der().to_vec().into()).unwrap();
    let provider = Arc::new(aws_lc_rs::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    let stream = TcpStream::connect(addr).await.unwrap();
    let name = ServerName::try_from(name).unwrap();
    let connecting = TlsConnector::from(Arc::new(config)).connect(name, stream);
    within("encryption", connecting).await.unwrap()
}
