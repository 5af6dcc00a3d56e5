//! What the router tells of itself, and what backends learn of a request's trace.

use flynn_discovery::http::{Client, serve};
use flynn_router::{BackendStatus, RouteStatus, api};
use futures::StreamExt as _;
use serde_json::Value;
use tokio::{net::TcpListener, task::JoinSet};

use crate::{
    backend::{Backend, unused_addr},
    stage::{Scene, Stage, http, service},
    until, within,
};

/// The API of a router, until the tasks are dropped.
async fn serve_api(stage: &Stage) -> (String, JoinSet<std::io::Result<()>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let mut tasks = JoinSet::new();
    let api = api::routes(stage.monitor.clone());
    tasks.spawn(serve(listener, api, std::future::pending()));
    (url, tasks)
}

#[tokio::test]
async fn the_api_tells_routes_backends_changes_and_numbers() {
    let backend = Backend::named("hello").await;
    let mut stage = Stage::simple(&[backend.addr]).await;
    let (url, _serving) = serve_api(&stage).await;
    let client = Client::new(vec![url]).unwrap();

    let mut events = client.events::<Value>("/events", None).await.unwrap();
    let mut next = async || within("an event", events.next()).await.unwrap().unwrap();
    let first = [next().await, next().await];
    assert_eq!([&first[0]["kind"], &first[1]["kind"]], ["backend", "route"]);
    assert_eq!(first[0]["at"], backend.addr.to_string());
    stage.deregister(backend.addr).await;
    let gone = next().await;
    assert_eq!([&gone["kind"], &gone["state"]], ["backend", "gone"]);
    stage.register("www", backend.addr).await;
    assert_eq!(next().await["state"], "up");

    let backends: Vec<BackendStatus> = client.get("/backends").await.unwrap();
    assert_eq!(backends.len(), 1);
    assert_eq!(backends[0].service, service("www"));
    assert_eq!(
        (backends[0].in_flight, backends[0].ejected_until),
        (0, None)
    );

    assert_eq!(stage.get("test", "/").await.0, 200);
    assert_eq!(stage.get("nobody", "/of/any/route").await.0, 404);
    let metrics = stage.monitor.metrics();
    let route = stage.monitor.routes().remove(0);
    let labels = format!("id=\"{}\",route=\"test/\",service=\"www\"", route.id);
    for line in [
        format!("flynn_router_route_requests_total{{{labels},status=\"2xx\"}} 1\n"),
        format!("flynn_router_route_response_bytes_total{{{labels}}} 5\n"),
        format!("flynn_router_route_duration_seconds_bucket{{{labels},le=\"+Inf\"}} 1\n"),
        "# TYPE flynn_router_requests_total counter\nflynn_router_requests_total 2\n".to_owned(),
    ] {
        assert!(metrics.contains(&line), "{line} in {metrics}");
    }
    assert!(!metrics.contains("nobody"), "{metrics}");

    until("the last seconds to have a request", async || {
        assert_eq!(stage.get("test", "/").await.0, 200);
        let routes: Vec<RouteStatus> = client.get("/routes").await.unwrap();
        assert_eq!((routes[0].backends, routes[0].backends_up), (1, 1));
        let traffic = &routes[0].traffic;
        (traffic.requests > 0.0 && traffic.quantile(0.5).is_some()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_route_has_its_numbers_as_long_as_it_is_there() {
    let backend = Backend::named("hello").await;
    let stage = Stage::simple(&[backend.addr]).await;
    assert_eq!(stage.get("test", "/").await.0, 200);
    let other = http("other", "www");
    let put = flynn_router::RouteStore::put(
        &stage.routes,
        other,
        flynn_discovery::backend::Condition::Absent,
    );
    put.await.unwrap();
    until("the new route", async || {
        (stage.monitor.routes().len() == 2).then_some(())
    })
    .await;
    let metrics = stage.monitor.metrics();
    assert!(
        metrics.contains("route=\"test/\",service=\"www\",status=\"2xx\"} 1"),
        "{metrics}"
    );
}

#[tokio::test]
async fn requests_of_a_shared_route_are_counted_for_the_service_that_answered() {
    let (old, new) = (Backend::named("old").await, unused_addr());
    let split = serde_json::from_str(r#"{"split":{"new":100}}"#).unwrap();
    let scene = Scene::new().route(http("test", "old").with_policy(split));
    let scene = scene.await.instance("old", old.addr).await;
    let mut stage = scene.instance("new", new).await.start().await;
    assert_eq!(stage.get("test", "/").await.0, 503);
    // A service without instances leaves its share to the other.
    stage.deregister(new).await;
    until("the old one", async || {
        (stage.get("test", "/").await.0 == 200).then_some(())
    })
    .await;
    let metrics = stage.monitor.metrics();
    for (service, status, count) in [
        ("old", "2xx", "1"),
        ("old", "5xx", "0"),
        ("new", "2xx", "0"),
    ] {
        let line = format!("route=\"test/\",service=\"{service}\",status=\"{status}\"}} {count}\n");
        assert!(metrics.contains(&line), "{line} in {metrics}");
    }
    let routes = stage.monitor.routes();
    let services: Vec<_> = routes.iter().map(|route| route.service.as_str()).collect();
    assert_eq!(services, ["old", "new"]);
}

#[tokio::test]
async fn the_trace_of_a_request_is_the_clients() {
    const TRACE: &str = "traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00\r\ntracestate: a=1\r\n";
    let mirror = Backend::mirror().await;
    let stage = Stage::simple(&[mirror.addr]).await;
    let mut client = stage.connect().await;
    for given in [TRACE, ""] {
        let request = format!("GET / HTTP/1.1\r\nHost: test\r\n{given}\r\n");
        client.send(request).await;
        let seen = client.response().await.text();
        assert!(seen.contains(given), "{seen}");
        assert_eq!(seen.contains("traceparent"), !given.is_empty(), "{seen}");
    }
}

#[tokio::test]
async fn a_backend_is_in_use_until_it_has_answered() {
    let (ask, mut asked) = tokio::sync::mpsc::channel(1);
    let go = std::sync::Arc::new(tokio::sync::Notify::new());
    let answered = std::sync::Arc::clone(&go);
    let backend = Backend::start(move |mut conn| {
        let (ask, go) = (ask.clone(), std::sync::Arc::clone(&answered));
        async move {
            while conn.request().await.is_some() {
                ask.send(()).await.unwrap();
                go.notified().await;
                conn.respond("done").await;
            }
        }
    })
    .await;
    let mut route = http("test", "www");
    route.drain_backends = true;
    let scene = Scene::new().route(route).await;
    let mut stage = scene.instance("www", backend.addr).await.start().await;
    let (url, _serving) = serve_api(&stage).await;
    let client = Client::new(vec![url]).unwrap();
    let path = format!("/backends/www/i{}/used", backend.addr.port());
    let is_used = async || client.get::<bool>(&path).await.unwrap();
    assert!(is_used().await);

    let mut visitor = stage.connect().await;
    visitor.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n").await;
    within("the request", asked.recv()).await;
    stage.deregister(backend.addr).await;
    until("it to leave", async || {
        stage.monitor.backends().is_empty().then_some(())
    })
    .await;
    assert!(is_used().await);
    go.notify_one();
    assert_eq!(visitor.response().await.text(), "done");
    until("it to have answered", async || {
        (!is_used().await).then_some(())
    })
    .await;
}
