//! `RemoteBackend` against a real server over `MemoryBackend`.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::{
    Router,
    http::Uri,
    response::Redirect,
    routing::{get, post},
};
use bytes::Bytes;
use flynn_discovery::{
    Backend, Error,
    backend::{
        Change, Condition, Key, LeaseId, Limits, MemoryBackend, Op, Prefix, RemoteBackend,
        WatchEvent,
    },
    conformance::{Harness, Skip},
    http::{Client, Keys, Secret, kv_router, serve as serve_http},
};
use futures::{StreamExt, future::join_all};

use crate::{
    breakable::{Breakable, Fault},
    http::{TestServer, dead_endpoint, within},
};

struct Remote;

#[async_trait]
impl Harness for Remote {
    /// A server of its own, which ends with the case's runtime.
    async fn fresh(&self) -> Result<Arc<dyn Backend>, Skip> {
        let app = kv_router(Arc::new(MemoryBackend::new()));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(serve_http(listener, app, std::future::pending()));
        let remote = RemoteBackend::connect(vec![url], None).await.unwrap();
        Ok(Arc::new(remote))
    }
}

flynn_discovery::backend_conformance!(Remote);

fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

async fn serve(store: &Arc<MemoryBackend>) -> TestServer {
    TestServer::start(kv_router(Arc::clone(store) as Arc<dyn Backend>)).await
}

/// The keys of a reset, or the keys of changes with their sign.
fn said(event: &WatchEvent) -> String {
    match event {
        WatchEvent::Reset { entries, .. } => {
            let keys: Vec<_> = entries.iter().map(|e| e.key.as_str()).collect();
            format!("reset {}", keys.join(" "))
        }
        WatchEvent::Changes { changes, .. } => {
            let changes: Vec<_> = changes
                .iter()
                .map(|change| match change {
                    Change::Put(entry) => format!("+{}", entry.key),
                    Change::Delete(key) => format!("-{key}"),
                    _ => unreachable!(),
                })
                .collect();
            changes.join(" ")
        }
        _ => unreachable!(),
    }
}

/// A reader that does much work for each batch of events would otherwise fall far behind.
#[tokio::test]
async fn the_events_that_came_while_a_watcher_was_busy_are_ready_together() {
    let server = serve(&Arc::new(MemoryBackend::new())).await;
    let remote = RemoteBackend::new(vec![server.url()], None).unwrap();
    let mut batches = remote
        .watch(&Prefix::parse("a/").unwrap())
        .ready_chunks(100);
    within(batches.next()).await.unwrap();
    for n in 0..100 {
        let put = vec![Op::put(key(&format!("a/{n}")), "")];
        remote.commit(Vec::new(), put).await.unwrap();
    }
    let count = within(batches.next()).await.unwrap().len();
    assert!(count > 20, "only {count} of 100 events");
}

#[tokio::test]
async fn a_wrong_key_is_denied_in_every_operation() {
    let store = Arc::new(MemoryBackend::new());
    let keys = Keys::new(vec![Secret::new("right")]);
    let server = TestServer::start(kv_router(store).guarded(keys)).await;
    let right = Some(Secret::new("right").into());
    let remote = RemoteBackend::connect(vec![server.url()], right).await;
    remote.unwrap().get(&key("a")).await.unwrap();
    for wrong in [None, Some(Secret::new("wrong").into())] {
        let denied = RemoteBackend::connect(vec![server.url()], wrong.clone()).await;
        assert!(matches!(denied, Err(Error::Denied { .. })));
        let remote = RemoteBackend::new(vec![server.url()], wrong).unwrap();
        let denied = [
            remote.get(&key("a")).await.map(drop),
            remote
                .put(&key("a"), Bytes::new(), Condition::Any)
                .await
                .map(drop),
            remote.keep_alive(LeaseId(1)).await,
            remote.grant(Duration::from_secs(1)).await.map(drop),
        ];
        for result in denied {
            assert!(matches!(result, Err(Error::Denied { .. })), "{result:?}");
        }
        let mut watch = remote.watch(&Prefix::root());
        assert!(matches!(
            within(watch.next()).await,
            Some(Err(Error::Denied { .. }))
        ));
        assert!(
            within(watch.next()).await.is_none(),
            "the error is the last"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn what_was_never_sent_is_unavailable_and_what_was_sent_is_unknown() {
    let remote = RemoteBackend::new(vec![dead_endpoint()], None).unwrap();
    let refused = remote.put(&key("a"), Bytes::new(), Condition::Any).await;
    assert!(matches!(refused, Err(Error::Unavailable { .. })));

    // A server that takes the commit and dies.
    let (arrived, mut arrivals) = tokio::sync::mpsc::unbounded_channel();
    let limits = serde_json::to_string(&Limits::LEAST).unwrap();
    let app = Router::new()
        .route("/kv/limits", get(async move || limits))
        .fallback(async move || {
            arrived.send(()).unwrap();
            std::future::pending::<()>().await;
        });
    let server = TestServer::start(app).await;
    let remote = Arc::new(RemoteBackend::new(vec![server.url()], None).unwrap());
    let commit = tokio::spawn({
        let remote = Arc::clone(&remote);
        async move { remote.put(&key("a"), Bytes::new(), Condition::Any).await }
    });
    let read = tokio::spawn(async move { remote.get(&key("a")).await });
    for _ in 0..2 {
        within(arrivals.recv()).await.unwrap();
    }
    server.kill().await;
    let unknown = within(commit).await.unwrap();
    assert!(
        matches!(
            unknown,
            Err(Error::Unknown {
                operation: "commit",
                ..
            })
        ),
        "{unknown:?}"
    );
    let unavailable = within(read).await.unwrap();
    assert!(
        matches!(unavailable, Err(Error::Unavailable { .. })),
        "{unavailable:?}"
    );
}

#[tokio::test]
async fn one_of_two_endpoints_may_be_dead() {
    let store = Arc::new(MemoryBackend::new());
    let server = serve(&store).await;
    let endpoints = vec![dead_endpoint(), server.url()];
    let remote = RemoteBackend::connect(endpoints, None).await.unwrap();
    remote
        .put(&key("a"), "1".into(), Condition::Absent)
        .await
        .unwrap();
    let mut watch = remote.watch(&Prefix::root());
    assert_eq!(
        said(&within(watch.next()).await.unwrap().unwrap()),
        "reset a"
    );
    server.stop().await;
}

#[tokio::test]
async fn a_lease_is_renewed_in_time_while_the_first_server_is_silent() {
    let store = Arc::new(MemoryBackend::new());
    let silent = Router::new().fallback(std::future::pending::<()>);
    let (silent, server) = (TestServer::start(silent).await, serve(&store).await);
    let endpoints = vec![silent.url(), dead_endpoint(), server.url()];
    let remote = RemoteBackend::new(endpoints, None).unwrap();
    let lease = store.grant(Duration::from_secs(60)).await.unwrap().id;
    // A request to the silent server fails only after 15 s.
    let renew = || tokio::time::timeout(Duration::from_secs(10), remote.keep_alive(lease));
    renew().await.unwrap().unwrap();
    // Other requests go to the server that has answered.
    let key = key("a");
    let read = tokio::time::timeout(Duration::from_secs(10), remote.get(&key));
    read.await.unwrap().unwrap();
    store.revoke(lease).await.unwrap();
    assert!(matches!(renew().await, Ok(Err(Error::LeaseLost { .. }))));
}

#[tokio::test]
async fn requests_move_to_the_other_server_when_one_dies() {
    let store = Arc::new(MemoryBackend::new());
    let (first, second) = (serve(&store).await, serve(&store).await);
    let endpoints = vec![first.url(), second.url()];
    let remote = RemoteBackend::new(endpoints, None).unwrap();
    remote
        .put(&key("a"), "1".into(), Condition::Any)
        .await
        .unwrap();
    let mut watch = remote.watch(&Prefix::root());
    assert_eq!(
        said(&within(watch.next()).await.unwrap().unwrap()),
        "reset a"
    );
    first.kill().await;
    let found = within(remote.get(&key("a"))).await.unwrap();
    assert_eq!(found.unwrap().value, "1");
    within(remote.put(&key("b"), "2".into(), Condition::Any))
        .await
        .unwrap();
    // The watch has moved too, and goes on where it was.
    let event = within(watch.next()).await.unwrap().unwrap();
    assert_eq!(said(&event), "+b");
    second.stop().await;
}

#[tokio::test]
async fn a_commit_moves_on_from_a_server_without_a_majority() {
    let lonely = kv_router(Arc::new(Breakable::with(Fault::Unavailable)));
    let (lonely, store) = (
        TestServer::start(lonely).await,
        Arc::new(MemoryBackend::new()),
    );
    let server = serve(&store).await;
    let remote = RemoteBackend::new(vec![lonely.url(), server.url()], None).unwrap();
    let a = key("a");
    within(remote.put(&a, "1".into(), Condition::Any))
        .await
        .unwrap();
    assert!(store.get(&a).await.unwrap().is_some());
    lonely.stop().await;
    server.stop().await;
}

#[tokio::test]
async fn a_watch_stays_while_no_server_has_a_majority_and_then_moves_to_one_that_has() {
    let stores = [Fault::CutOff; 2].map(|fault| Arc::new(Breakable::with(fault)));
    let start = |n: usize| TestServer::start(kv_router(Arc::clone(&stores[n]) as Arc<dyn Backend>));
    let servers = [start(0).await, start(1).await];
    let urls = servers.iter().map(TestServer::url).collect();
    let remote = RemoteBackend::new(urls, None).unwrap();
    let mut watch = remote.watch(&Prefix::root());
    let mut next = async || {
        let event = tokio::time::timeout(Duration::from_secs(20), watch.next()).await;
        said(&event.expect("the watch goes on").unwrap().unwrap())
    };
    let write = async |n: usize, name: &str| {
        let ops = vec![Op::put(key(name), "1")];
        stores[n].inner.commit(vec![], ops).await.unwrap();
    };
    let skip_to_the_next_probe = async || {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(6)).await;
        tokio::time::resume();
    };
    assert_eq!(next().await, "reset ");

    skip_to_the_next_probe().await;
    let early = tokio::time::timeout(Duration::from_millis(200), next()).await;
    assert!(early.is_err(), "{early:?}");
    write(0, "a").await;
    assert_eq!(next().await, "+a");

    write(1, "a").await;
    write(1, "b").await;
    *stores[1].fault.lock().unwrap() = Fault::None;
    skip_to_the_next_probe().await;
    // The second store has revisions of its own.
    assert_eq!(next().await, "reset a b");
}

#[tokio::test]
async fn a_watch_moves_at_once_to_the_server_that_has_renewed_a_lease() {
    let (stale, store) = (
        Arc::new(MemoryBackend::new()),
        Arc::new(MemoryBackend::new()),
    );
    // The first server keeps its watches open, and answers no renewal.
    let cut_off = Router::new()
        .route("/kv/leases/{id}", post(std::future::pending::<()>))
        .fallback_service(Router::from(kv_router(stale)));
    let servers = [TestServer::start(cut_off).await, serve(&store).await];
    let urls = servers.iter().map(TestServer::url).collect();
    let remote = RemoteBackend::new(urls, None).unwrap();
    let mut watch = remote.watch(&Prefix::root());
    within(watch.next()).await.unwrap().unwrap();

    let ops = vec![Op::put(key("a"), "1")];
    store.commit(vec![], ops).await.unwrap();
    let lease = store.grant(Duration::from_secs(60)).await.unwrap().id;
    within(remote.keep_alive(lease)).await.unwrap();
    // The first probe comes five seconds after the watch is polled again.
    let event = tokio::time::timeout(Duration::from_secs(4), watch.next()).await;
    assert!(said(&event.unwrap().unwrap().unwrap()).ends_with('a'));
}

#[tokio::test]
async fn a_new_server_without_a_majority_takes_over_no_watch() {
    let server = TestServer::start(kv_router(Arc::new(Breakable::with(Fault::CutOff)))).await;
    let client = Client::new(vec![server.url()]).unwrap();
    let path = "/kv/watch?after=7&age_ms=3600000";
    let error = within(client.get::<serde_json::Value>(path))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("it is broken"), "{error}");
}

#[tokio::test]
async fn a_watch_that_was_redirected_moves_when_the_redirect_leads_elsewhere() {
    let stores = [(); 2].map(|()| Arc::new(MemoryBackend::new()));
    let servers = [serve(&stores[0]).await, serve(&stores[1]).await];
    let (lead, leader) = tokio::sync::watch::channel(servers[0].url());
    let redirect = move |uri: Uri| {
        let to = format!("{}{uri}", *leader.borrow());
        async move { Redirect::temporary(&to) }
    };
    let worker = TestServer::start(Router::new().fallback(redirect)).await;
    let remote = RemoteBackend::new(vec![worker.url()], None).unwrap();
    let mut watch = remote.watch(&Prefix::root());
    let mut next = async || {
        let event = tokio::time::timeout(Duration::from_secs(20), watch.next()).await;
        said(&event.expect("the watch goes on").unwrap().unwrap())
    };
    assert_eq!(next().await, "reset ");

    let ops = vec![Op::put(key("a"), "1")];
    stores[1].commit(vec![], ops).await.unwrap();
    lead.send_replace(servers[1].url());
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(6)).await;
    tokio::time::resume();
    assert!(next().await.ends_with('a'));
}

#[tokio::test]
async fn a_watch_outlives_its_connections_and_misses_nothing() {
    let store = Arc::new(MemoryBackend::new());
    let app = kv_router(Arc::clone(&store) as Arc<dyn Backend>);
    let server = TestServer::start(app.clone()).await;
    let addr = server.addr;
    let remote = RemoteBackend::new(vec![server.url()], None).unwrap();
    let mut watch = remote.watch(&Prefix::parse("w/").unwrap());
    assert_eq!(
        said(&within(watch.next()).await.unwrap().unwrap()),
        "reset "
    );
    remote
        .commit(
            vec![],
            vec![
                Op::put(key("w/a"), "1"),
                Op::put(key("x"), "1"),
                Op::delete(key("w/b")),
            ],
        )
        .await
        .unwrap();
    assert_eq!(said(&within(watch.next()).await.unwrap().unwrap()), "+w/a");
    // Once it dies, once it shuts down in order.
    server.kill().await;
    store
        .put(&key("w/missed"), "1".into(), Condition::Any)
        .await
        .unwrap();
    let server = TestServer::start_at(addr, app.clone()).await;
    let event = within(watch.next()).await.unwrap().unwrap();
    assert_eq!(said(&event), "+w/missed");
    server.stop().await;
    store.delete(&key("w/a"), Condition::Any).await.unwrap();
    let server = TestServer::start_at(addr, app).await;
    let event = within(watch.next()).await.unwrap().unwrap();
    assert_eq!(said(&event), "-w/a");
    server.stop().await;
}

/// The store may have been restored meanwhile, and have used the watch's revision again.
#[tokio::test]
async fn a_watch_begins_anew_at_a_server_that_started_after_its_last_event() {
    let store = Arc::new(MemoryBackend::new());
    let write = async |name| {
        let ops = vec![Op::put(key(name), "1")];
        store.commit(vec![], ops).await.unwrap();
    };
    let server = serve(&store).await;
    let addr = server.addr;
    let remote = RemoteBackend::new(vec![server.url()], None).unwrap();
    let mut watch = remote.watch(&Prefix::root());
    let mut next = async || said(&within(watch.next()).await.unwrap().unwrap());
    write("a").await;
    assert_eq!(next().await, "reset a");

    server.kill().await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::resume();
    write("b").await;
    let app = kv_router(Arc::clone(&store) as Arc<dyn Backend>);
    let server = TestServer::start_at(addr, app).await;
    assert_eq!(next().await, "reset a b");
    server.stop().await;
}

#[tokio::test]
async fn many_leases_are_renewed_and_each_hears_of_its_own_loss() {
    let store = Arc::new(MemoryBackend::new());
    let server = serve(&store).await;
    let remote = RemoteBackend::new(vec![server.url()], None).unwrap();
    let ttl = Duration::from_secs(60);
    let leases = join_all((0..200).map(|_| remote.grant(ttl))).await;
    let leases: Vec<LeaseId> = leases.into_iter().map(|l| l.unwrap().id).collect();
    remote.revoke(leases[7]).await.unwrap();
    let renewed = within(join_all(leases.iter().map(|l| remote.keep_alive(*l)))).await;
    for (n, result) in renewed.into_iter().enumerate() {
        match result {
            Ok(()) => assert_ne!(n, 7),
            Err(Error::LeaseLost { lease }) => assert_eq!(lease, leases[7]),
            Err(error) => panic!("{error}"),
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn a_large_store_arrives_whole_in_one_reset() {
    let store = Arc::new(MemoryBackend::new());
    let server = serve(&store).await;
    let remote = RemoteBackend::connect(vec![server.url()], None)
        .await
        .unwrap();
    let value = Bytes::from(vec![b'x'; 2000]);
    let ops = (0..3000).map(|n| Op::put(key(&format!("k/{n:05}")), value.clone()));
    let revision = remote.commit(vec![], ops.collect()).await.unwrap();
    let mut watch = remote.watch(&Prefix::parse("k/").unwrap());
    let event = within(watch.next()).await.unwrap().unwrap();
    let WatchEvent::Reset {
        entries,
        revision: at,
        ..
    } = event
    else {
        panic!("{event:?}")
    };
    assert_eq!((entries.len(), at), (3000, revision));
    assert!(
        entries
            .iter()
            .all(|e| e.value == value && e.version == revision)
    );
    server.stop().await;
}

#[tokio::test]
async fn keys_of_any_allowed_character_arrive_as_they_are() {
    let store = Arc::new(MemoryBackend::new());
    let server = serve(&store).await;
    let remote = RemoteBackend::new(vec![server.url()], None).unwrap();
    let odd = key("a&b=c/%41?#+\"<>\\/~");
    remote
        .put(&odd, Bytes::from_static(&[0, 255]), Condition::Absent)
        .await
        .unwrap();
    let found = remote.get(&odd).await.unwrap().unwrap();
    assert_eq!(found, store.get(&odd).await.unwrap().unwrap());
    let conflict = remote.put(&odd, Bytes::new(), Condition::Absent).await;
    assert!(matches!(conflict, Err(Error::Conflict { key }) if key == odd));
    server.stop().await;
}

#[tokio::test]
async fn a_request_with_too_many_commits_is_refused_whole() {
    let store = Arc::new(MemoryBackend::new());
    let server = serve(&store).await;
    let client = Client::new(vec![server.url()]).unwrap();
    let commit = serde_json::json!({"ops": [{"delete": {"key": "a"}}]});
    let commits = vec![commit; 5000];
    let answer: Result<serde_json::Value, _> = client.post("/kv/commit", &commits).await;
    let error = answer.map(drop).unwrap_err().to_string();
    assert!(error.contains("5000 transactions"), "{error}");
    server.stop().await;
}

/// Each read takes a connection. Too many would leave none for the renewal of a lease.
#[tokio::test]
async fn many_reads_are_not_all_sent_at_once() {
    let (open, (counted, mut counts)) = (Arc::new(()), tokio::sync::mpsc::unbounded_channel());
    let requests = Arc::downgrade(&open);
    let slow = move || async move {
        let request = requests.upgrade().unwrap();
        counted.send(Arc::strong_count(&request) - 1).unwrap();
        // Longer than a client waits before it connects again to a listener whose queue was full.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        "null"
    };
    let server = TestServer::start(Router::new().fallback(slow)).await;
    let remote = RemoteBackend::new(vec![server.url()], None).unwrap();
    let key = key("a");

    let read = join_all((0..200).map(|_| remote.get(&key))).await;

    assert!(read.iter().all(Result::is_ok), "{read:?}");
    let most = std::iter::from_fn(|| counts.try_recv().ok()).max();
    assert!(most <= Some(128), "{most:?}");
}
