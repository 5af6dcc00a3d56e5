//! Replicated blob stores: the contract, and replicas that are dead, frozen or behind.

use std::{fs, sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::Router;
use flynn_discovery::{
    Identity, Instance, RegisterOptions, Registry, ServiceName,
    backend::MemoryBackend,
    http::{Secret, serve},
};
use flynn_host::{
    blob::{
        BlobServer, BlobStore, DeleteOptions, Error, FsBlobStore, HttpBlobStore, ListOptions, Peer,
        Peers, PutOptions, RegistryPeers, ReplicatedBlobStore, Result, StaticPeers, body_of,
        list_all,
    },
    conformance::Skip,
};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Fixture, disk, file_of, flip_last_byte, keys, name, put, read, serve_blobs};

async fn replicated() -> Result<Fixture<Cluster>, Skip> {
    let cluster = Cluster::of(3).await;
    Ok((
        Arc::<ReplicatedBlobStore>::clone(&cluster.replicas[0].store),
        cluster,
    ))
}

flynn_host::blob_store_conformance!(replicated());

/// Replicas that see each other over HTTP; the test decides which replicas are live.
struct Cluster {
    replicas: Vec<Replica>,
    live: Arc<Mutex<Vec<Peer>>>,
}

struct Replica {
    store: Arc<ReplicatedBlobStore>,
    id: String,
    dir: TempDir,
    server: Option<DropGuard>,
}

#[derive(Debug)]
struct LivePeers {
    own: String,
    live: Arc<Mutex<Vec<Peer>>>,
}

#[async_trait]
impl Peers for LivePeers {
    async fn peers(&self) -> Result<Vec<Peer>> {
        let live = self.live.lock().clone();
        Ok(live.into_iter().filter(|p| p.id != self.own).collect())
    }
}

impl Cluster {
    async fn of(count: usize) -> Self {
        let live: Arc<Mutex<Vec<Peer>>> = Arc::default();
        let mut replicas = Vec::new();
        for index in 0..count {
            let dir = tempfile::tempdir().unwrap();
            let local = FsBlobStore::open(dir.path()).await.unwrap();
            let id = format!("replica-{index}");
            let peers = LivePeers {
                own: id.clone(),
                live: Arc::clone(&live),
            };
            let store = ReplicatedBlobStore::new(local.clone(), Arc::new(peers))
                .with_put_deadline(Duration::from_secs(6));
            let store = Arc::new(store);
            let server = BlobServer::new(Arc::<ReplicatedBlobStore>::clone(&store), keys())
                .with_local(Arc::new(local));
            let (url, guard) = serve_blobs(server).await;
            let client = HttpBlobStore::new(vec![url])
                .unwrap()
                .with_credentials(Secret::new("s3cret"), Identity::HOST)
                .one_replica();
            live.lock().push(Peer {
                id: id.clone(),
                store: Arc::new(client),
            });
            replicas.push(Replica {
                store,
                id,
                dir,
                server: Some(guard),
            });
        }
        Self { replicas, live }
    }

    fn local(&self, index: usize) -> &FsBlobStore {
        self.replicas[index].store.local()
    }

    /// The server dies; discovery has not noticed.
    fn kill(&mut self, index: usize) {
        self.replicas[index].server = None;
    }

    /// Discovery has noticed.
    fn forget(&self, index: usize) {
        let id = self.replicas[index].id.clone();
        self.live.lock().retain(|peer| peer.id != id);
    }
}

/// Waits until the condition holds, for 30 s at most.
async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), waiting)
        .await
        .unwrap_or_else(|_| panic!("waited in vain: {what}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_reaches_every_replica() {
    let cluster = Cluster::of(3).await;
    put(&*cluster.replicas[0].store, "slugs/a.tgz", "slug").await;
    for index in 0..3 {
        eventually("every replica has it", async || {
            read(cluster.local(index), "slugs/a.tgz").await.is_ok()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_one_of_three_dead_puts_succeed_and_any_other_one_may_then_die() {
    let mut cluster = Cluster::of(3).await;
    cluster.kill(2);
    put(&*cluster.replicas[0].store, "slugs/a.tgz", "slug").await;
    // The acknowledged slug is on both that live.
    assert_eq!(read(cluster.local(0), "slugs/a.tgz").await.unwrap(), "slug");
    assert_eq!(read(cluster.local(1), "slugs/a.tgz").await.unwrap(), "slug");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_without_a_majority_is_not_acknowledged_until_discovery_knows_who_is_gone() {
    let mut cluster = Cluster::of(2).await;
    cluster.kill(1);
    let store = Arc::clone(&cluster.replicas[0].store);
    let refused = store
        .put(&name("a"), body_of("x"), PutOptions::new())
        .await
        .unwrap_err();
    assert!(refused.is_transient(), "{refused}");
    assert!(
        refused.to_string().contains("only 1 of 2 replicas"),
        "{refused}"
    );

    let waiting = tokio::spawn(async move {
        let options = PutOptions::new();
        store.put(&name("b"), body_of("x"), options).await
    });
    eventually("it is on the only replica that lives", async || {
        read(cluster.local(0), "b").await.is_ok()
    })
    .await;
    assert!(!waiting.is_finished());
    cluster.forget(1);
    waiting.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_without_a_blob_takes_it_from_a_peer() {
    let cluster = Cluster::of(2).await;
    put(cluster.local(1), "slugs/a.tgz", "slug").await;
    let got = read(&*cluster.replicas[0].store, "slugs/a.tgz").await;
    assert_eq!(got.unwrap(), "slug");
    // And keeps it.
    assert_eq!(read(cluster.local(0), "slugs/a.tgz").await.unwrap(), "slug");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_copy_is_replaced_from_a_peer() {
    let cluster = Cluster::of(3).await;
    put(&*cluster.replicas[0].store, "slugs/a.tgz", vec![3; 100_000]).await;
    eventually("every replica has it", async || {
        cluster.local(2).verify(&name("slugs/a.tgz")).await.is_ok()
            && cluster.local(1).verify(&name("slugs/a.tgz")).await.is_ok()
    })
    .await;
    for index in [0, 1] {
        flip_last_byte(&file_of(cluster.replicas[index].dir.path(), "slugs"));
    }
    let got = read(&*cluster.replicas[0].store, "slugs/a.tgz").await;
    assert_eq!(got.unwrap(), vec![3; 100_000]);
    cluster.local(0).verify(&name("slugs/a.tgz")).await.unwrap();
    // A list does not leave out one whose header is damaged.
    fs::write(file_of(cluster.replicas[0].dir.path(), "slugs"), "").unwrap();
    let listed = list_all(&*cluster.replicas[0].store, ListOptions::default());
    assert_eq!(listed.await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_copy_is_replaced_by_the_same_bytes_of_an_older_version() {
    let (layer, (own, dir)) = (name("layer"), disk().await);
    put(&own, "layer", "bytes").await;
    let older = own.head(&layer).await.unwrap().version;
    put(&own, "layer", "bytes").await;
    let newer = own.head(&layer).await.unwrap().version;
    flip_last_byte(&file_of(dir.path(), "layer"));
    let mut options = PutOptions::new();
    options.version = Some(older);
    own.put(&layer, body_of("other"), options.clone())
        .await
        .unwrap();
    own.verify(&layer).await.unwrap_err();
    own.put(&layer, body_of("bytes"), options).await.unwrap();
    assert_eq!(read(&own, "layer").await.unwrap(), "bytes");
    assert_eq!(own.head(&layer).await.unwrap().version, newer);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_was_away_catches_up_with_puts_and_deletes() {
    let cluster = Cluster::of(2).await;
    put(&*cluster.replicas[0].store, "deleted", "x").await;
    eventually("both have it", async || {
        cluster.local(1).head(&name("deleted")).await.is_ok()
    })
    .await;
    let present = cluster.live.lock().clone();
    cluster.forget(1);
    for index in 0..20 {
        put(
            &*cluster.replicas[0].store,
            &format!("slugs/{index}"),
            vec![index; 10],
        )
        .await;
    }
    cluster.replicas[0]
        .store
        .delete(&name("deleted"), DeleteOptions::default())
        .await
        .unwrap();
    assert!(cluster.local(1).head(&name("deleted")).await.is_ok());

    *cluster.live.lock() = present;
    assert_eq!(cluster.replicas[1].store.sync().await.unwrap(), 21);
    assert_eq!(
        read(cluster.local(1), "slugs/19").await.unwrap(),
        vec![19; 10]
    );
    assert!(cluster.local(1).head(&name("deleted")).await.is_err());
    // Nothing is left to do, in either direction: what was deleted does not come back.
    assert_eq!(cluster.replicas[1].store.sync().await.unwrap(), 0);
    assert_eq!(cluster.replicas[0].store.sync().await.unwrap(), 0);
    assert!(read(&*cluster.replicas[0].store, "deleted").await.is_err());
}

#[tokio::test]
async fn a_store_moves_into_another_without_what_is_old_or_damaged() {
    let ((old, dir), (new, _dir)) = (disk().await, disk().await);
    for name in ["moved", "damaged", "deleted", "newer"] {
        put(&old, name, format!("old {name}")).await;
    }
    old.delete(&name("deleted"), DeleteOptions::default())
        .await
        .unwrap();
    flip_last_byte(&file_of(dir.path(), "damaged"));
    put(&new, "newer", "new").await;
    assert_eq!(old.move_to(&new).await.unwrap(), 2);
    assert_eq!(read(&new, "moved").await.unwrap(), "old moved");
    assert_eq!(read(&new, "newer").await.unwrap(), "new");
    for gone in ["damaged", "deleted"] {
        let error = new.head(&name(gone)).await.unwrap_err();
        assert!(matches!(error, Error::NotFound { .. }), "{error}");
    }
    let file = fs::read_dir(dir.path().join("blobs")).unwrap().next();
    assert!(file.is_none(), "{file:?}");
    assert_eq!(old.move_to(&new).await.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_find_each_other_in_discovery() {
    let registry = Registry::new(Arc::new(MemoryBackend::new()));
    let service = ServiceName::parse("flynn-host").unwrap();
    let mut stores = Vec::new();
    let mut alive = Vec::new();
    for index in 0..3 {
        let dir = tempfile::tempdir().unwrap();
        let local = FsBlobStore::open(dir.path()).await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let peers = RegistryPeers::new(registry.clone(), &*addr, Secret::new("s3cret"));
        let store = Arc::new(ReplicatedBlobStore::new(local.clone(), Arc::new(peers)));
        let server = BlobServer::new(Arc::<ReplicatedBlobStore>::clone(&store), keys())
            .with_local(Arc::new(local));
        let stop = CancellationToken::new();
        let router = Router::new().nest_service(HttpBlobStore::PATH, server.router());
        tokio::spawn(serve(listener, router, stop.clone().cancelled_owned()));
        let instance = Instance::new(format!("host{index}"), addr, "http").unwrap();
        let instance = instance.with_attribute(RegistryPeers::ATTRIBUTE, "");
        let registration = registry
            .register(&service, instance, RegisterOptions::default())
            .await
            .unwrap();
        alive.push((stop.drop_guard(), registration, dir));
        stores.push(store);
    }
    // A worker serves none.
    let worker = Instance::new("worker", "127.0.0.1:1", "http").unwrap();
    let worker = registry.register(&service, worker, RegisterOptions::default());
    let _worker = worker.await.unwrap();
    put(&*stores[0], "slugs/a.tgz", "slug").await;
    for store in &stores {
        eventually("every replica has it", async || {
            store.local().head(&name("slugs/a.tgz")).await.is_ok()
        })
        .await;
    }
}

#[tokio::test]
async fn a_lonely_replica_is_a_majority_of_itself() {
    let dir = tempfile::tempdir().unwrap();
    let local = FsBlobStore::open(dir.path()).await.unwrap();
    let store = ReplicatedBlobStore::new(local, Arc::new(StaticPeers::default()));
    put(&store, "a", "x").await;
    assert_eq!(read(&store, "a").await.unwrap(), "x");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_replica_holds_up_no_renewal_and_no_delete() {
    let (local, _dir) = disk().await;
    put(&local, "a", "x").await;
    let (peer, _listener) = frozen_peer().await;
    let store = ReplicatedBlobStore::new(local, Arc::new(StaticPeers(vec![peer])))
        .with_put_deadline(Duration::from_millis(100));
    let changes = async {
        store.renew(&name("a"), None).await.unwrap();
        let options = DeleteOptions::default();
        store.delete(&name("a"), options).await.unwrap();
    };
    let changed = tokio::time::timeout(crate::fixture::DEADLINE, changes).await;
    changed.expect("the frozen replica is not waited for");
}

/// A replica that never answers while the listener lives: only the kernel accepts its connections.
async fn frozen_peer() -> (Peer, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let peer = Peer {
        id: "frozen".to_owned(),
        store: Arc::new(HttpBlobStore::new(vec![url]).unwrap()),
    };
    (peer, listener)
}

#[tokio::test]
async fn a_frozen_replica_holds_up_no_get_of_a_blob_that_another_has() {
    let (local, _dir) = disk().await;
    let (other, _other_dir) = disk().await;
    put(&other, "a", "x").await;
    let (frozen, _listener) = frozen_peer().await;
    let sound = Peer {
        id: "sound".to_owned(),
        store: Arc::new(other),
    };
    let store = ReplicatedBlobStore::new(local, Arc::new(StaticPeers(vec![frozen, sound])));
    let got = tokio::time::timeout(crate::fixture::DEADLINE, read(&store, "a")).await;
    let got = got.expect("the frozen replica is not waited for");
    assert_eq!(got.unwrap(), "x");
}

#[tokio::test]
async fn a_blob_counts_as_absent_unless_a_majority_is_silent() {
    let (local, _dir) = disk().await;
    let (frozen, _listener) = frozen_peer().await;
    for (peers, is_absent) in [
        (vec![frozen.clone()], true),
        (vec![frozen.clone(), frozen], false),
    ] {
        let store = ReplicatedBlobStore::new(local.clone(), Arc::new(StaticPeers(peers)))
            .with_put_deadline(Duration::from_millis(50));
        let error = store.head(&name("a")).await.unwrap_err();
        assert_eq!(
            matches!(error, Error::NotFound { .. }),
            is_absent,
            "{error}"
        );
        assert_eq!(error.is_transient(), !is_absent, "{error}");
    }
}

/// Peers that are live only when they are first asked for.
#[derive(Debug)]
struct LeavingPeers(Mutex<Vec<Peer>>);

#[async_trait]
impl Peers for LeavingPeers {
    async fn peers(&self) -> Result<Vec<Peer>> {
        Ok(std::mem::take(&mut *self.0.lock()))
    }
}

#[tokio::test]
async fn a_put_waits_for_a_frozen_replica_only_while_that_counts_as_live() {
    let (local, _dir) = disk().await;
    let (frozen, _listener) = frozen_peer().await;
    let peers = LeavingPeers(Mutex::new(vec![frozen]));
    let store = ReplicatedBlobStore::new(local, Arc::new(peers));
    let done = tokio::time::timeout(crate::fixture::DEADLINE, put(&store, "a", "x")).await;
    done.expect("the frozen replica is not waited for");
}

#[tokio::test]
async fn an_older_blob_of_a_peer_does_not_pass_for_the_repair_of_a_damaged_one() {
    let ((old, _dir), (local, dir)) = (disk().await, disk().await);
    put(&old, "tag", "older").await;
    put(&local, "tag", "first").await;
    put(&local, "tag", "newer").await;
    flip_last_byte(&file_of(dir.path(), "tag"));
    let peer = Peer {
        id: "old".to_owned(),
        store: Arc::new(old),
    };
    let store = ReplicatedBlobStore::new(local, Arc::new(StaticPeers(vec![peer])));
    let error = store.get(&name("tag")).await.err();
    assert!(matches!(error, Some(Error::Corrupt { .. })), "{error:?}");
}
