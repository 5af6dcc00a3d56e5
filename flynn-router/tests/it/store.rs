//! The route stores against their contract.

use std::sync::Arc;

use flynn_discovery::backend::{Backend as _, MemoryBackend, Prefix, list_all};
use flynn_router::{DiscoveryRouteStore, MemoryRouteStore, RouteStore as _};

use crate::stage::http;

flynn_router::route_store_conformance!(memory, async { Arc::new(MemoryRouteStore::new()) });
flynn_router::route_store_conformance!(discovery, async {
    Arc::new(DiscoveryRouteStore::new(Arc::new(MemoryBackend::new())))
});

#[tokio::test]
async fn a_removed_route_leaves_no_keys_behind() {
    use flynn_discovery::backend::Condition::{Absent, Any, Present};
    let backend = Arc::new(MemoryBackend::new());
    let store = DiscoveryRouteStore::new(Arc::clone(&backend) as Arc<_>);
    let mut route = http("a.com", "www");
    store.put(route.clone(), Absent).await.unwrap();
    route.rule = http("b.com", "www").rule;
    store.put(route.clone(), Present).await.unwrap();
    let root = Prefix::root();
    assert_eq!(list_all(&*backend, &root).await.unwrap().len(), 2);
    store.remove(&route.id, Any).await.unwrap();
    assert_eq!(list_all(&*backend, &root).await.unwrap(), []);
}

#[tokio::test]
async fn a_damaged_entry_does_not_take_the_other_routes_off_the_air() {
    use flynn_discovery::backend::{Condition::Any, Key};
    use futures::StreamExt as _;
    let backend = Arc::new(MemoryBackend::new());
    let store = DiscoveryRouteStore::new(Arc::clone(&backend) as Arc<_>);
    let route = http("a.com", "www");
    store.put(route.clone(), Any).await.unwrap();
    let key = Key::parse("router/routes/http/broken").unwrap();
    backend.put(&key, "not JSON".into(), Any).await.unwrap();
    let list = crate::within("the routes", store.watch().next()).await;
    assert_eq!(list.unwrap().unwrap(), [route]);
    assert_eq!(store.list().await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_slow_reader_gets_the_latest_list_and_not_each_one() {
    use flynn_discovery::backend::Condition::Any;
    use futures::StreamExt as _;
    let store = DiscoveryRouteStore::new(Arc::new(MemoryBackend::new()));
    let mut lists = store.watch();
    let mut next = async || {
        crate::within("the routes", lists.next())
            .await
            .unwrap()
            .unwrap()
    };
    assert_eq!(next().await, []);
    let routes = ["c.com", "a.com", "b.com"].map(|domain| http(domain, "www"));
    for route in &routes {
        store.put(route.clone(), Any).await.unwrap();
    }
    assert_eq!(next().await, routes);
}

#[tokio::test]
async fn a_damaged_route_is_removed_with_its_name_and_its_key() {
    use flynn_discovery::backend::{Condition::Any, Key};
    let backend = Arc::new(MemoryBackend::new());
    let store = DiscoveryRouteStore::new(Arc::clone(&backend) as Arc<_>);
    store.put(http("b.com", "www"), Any).await.unwrap();
    let root = Prefix::root();
    let others = list_all(&*backend, &root).await.unwrap();
    let route = http("a.com", "www");
    store.put(route.clone(), Any).await.unwrap();
    for kind in ["routes", "keys"] {
        let key = Key::parse(format!("router/{kind}/{}", route.id)).unwrap();
        backend.put(&key, "not JSON".into(), Any).await.unwrap();
    }
    store.remove(&route.id, Any).await.unwrap();
    assert_eq!(list_all(&*backend, &root).await.unwrap(), others);
}

/// The router rests after each list. With one list for each change, it would fall minutes behind.
#[tokio::test]
async fn a_resting_reader_gets_many_remote_changes_in_one_list() {
    use flynn_discovery::{
        backend::{Condition::Any, RemoteBackend},
        http::{kv_router, serve},
    };
    use futures::StreamExt as _;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let api = kv_router(Arc::new(MemoryBackend::new()));
    tokio::spawn(serve(listener, api, std::future::pending()));
    let store = DiscoveryRouteStore::new(Arc::new(RemoteBackend::new(vec![url], None).unwrap()));
    let mut lists = store.watch();
    let mut next = async || crate::within("routes", lists.next()).await.unwrap();
    assert_eq!(next().await.unwrap(), []);
    for n in 0..100 {
        let route = http(&format!("{n}.com"), "www");
        store.put(route, Any).await.unwrap();
    }
    let count = next().await.unwrap().len();
    assert!(count > 20, "only {count} of 100 routes");
}
