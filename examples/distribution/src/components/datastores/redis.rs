//! Redis: each app has servers of its own, since a server keeps apps apart only by the names of their keys.

use std::{
    collections::{BTreeMap, VecDeque},
    fs,
    marker::PhantomData,
    net::{IpAddr, SocketAddr},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use async_trait::async_trait;
use flynn_appliance::{Backups, Redis, Status};
use flynn_discovery::{
    Backend, Error, Registry, ServiceName,
    backend::{Condition, Key, Prefix},
    http::{Failure, Secret},
};
use flynn_host::blob::BlobStore;
use futures::{StreamExt as _, future::join_all};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    Cluster, Databases, Kind, PATIENCE, Place, RETRY, Started, Variables, cluster::Running,
    password,
};
use crate::identity;

pub(super) fn redis(place: Place<'_>, memory: String) -> Result<Started> {
    let restores = place.data_dir.join("restore");
    let databases = Clusters::new(&place.job.backend, place.secret.clone(), restores);
    let servers = Servers {
        wanted: databases.wanted.clone(),
        removed: databases.removed.clone(),
        blobs: place.blobs,
        registry: place.job.registry.clone(),
        addr: place.job.addr,
        dir: place.data_dir.join("databases"),
        secret: place.secret,
        memory,
        running: BTreeMap::new(),
    };
    fs::create_dir_all(&servers.dir)?;
    // The servers are another user.
    fs::set_permissions(&place.data_dir, fs::Permissions::from_mode(0o711))?;
    Ok((Arc::new(databases), Box::pin(servers.run(place.stopping))))
}

/// A JSON value in the store.
#[derive(Debug, Clone)]
struct Stored<T> {
    store: Arc<dyn Backend>,
    key: Key,
    value: PhantomData<T>,
}

/// The port of each database that is wanted: one value in the store, so that no two get the same.
type Ports = BTreeMap<String, Entry>;

/// The names of the last [`MAX_REMOVED`] databases that were removed, the oldest first.
type Removed = VecDeque<String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    port: u16,
    /// How often the password was changed.
    rotations: u32,
}

impl<T: Default + Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync> Stored<T> {
    fn new(store: &Arc<dyn Backend>, key: &str) -> Self {
        Self {
            store: Arc::clone(store),
            key: Key::parse(key).expect("it is a key"),
            value: PhantomData,
        }
    }

    async fn read(&self) -> Result<(T, Condition), Error> {
        Ok(match self.store.get(&self.key).await? {
            Some(entry) => {
                let value = serde_json::from_slice(&entry.value);
                let unreadable = |error| Error::Protocol {
                    why: format!("{}: {error}", self.key),
                };
                (
                    value.map_err(unreadable)?,
                    Condition::Version(entry.version),
                )
            }
            None => (T::default(), Condition::Absent),
        })
    }

    /// Applies `change` and stores the result, if it differs. After a conflict, `change` is called again.
    async fn change<R>(&self, change: impl Fn(&mut T) -> Result<R, Failure>) -> Result<R, Failure> {
        loop {
            let (before, condition) = self.read().await?;
            let mut value = before.clone();
            let result = change(&mut value)?;
            if value == before {
                return Ok(result);
            }
            let value = serde_json::to_vec(&value).expect("plain data is always JSON");
            match self.store.put(&self.key, value.into(), condition).await {
                Ok(_) => return Ok(result),
                Err(Error::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct Clusters {
    wanted: Stored<Ports>,
    removed: Stored<Removed>,
    registry: Registry,
    secret: Secret,
    /// Where the spare servers of restores run.
    restores: PathBuf,
}

impl Clusters {
    pub(super) fn new(store: &Arc<dyn Backend>, secret: Secret, restores: PathBuf) -> Self {
        Self {
            wanted: Stored::new(store, WANTED),
            removed: Stored::new(store, REMOVED),
            registry: Registry::new(Arc::clone(store)),
            secret,
            restores,
        }
    }

    /// The variables of a database, as soon as it has a primary.
    async fn variables(&self, name: &str, entry: Entry) -> Result<Variables, Failure> {
        let (port, service) = (entry.port, service(name)?);
        let password = password(&self.secret, name, entry.rotations);
        let deadline = Instant::now() + PATIENCE;
        while self.registry.leader(&service).await?.is_none() {
            if Instant::now() > deadline {
                return Err(Failure::unavailable("Redis has no primary yet"));
            }
            sleep(RETRY).await;
        }
        let host = format!("leader.{service}.discoverd");
        // `redis-cli -u` cannot log in without the user's name.
        let url = format!("redis://default:{password}@{host}:{port}");
        Ok([
            ("FLYNN_REDIS", service.to_string()),
            ("REDIS_HOST", host),
            ("REDIS_PASSWORD", password),
            ("REDIS_PORT", port.to_string()),
            ("REDIS_URL", url),
        ]
        .into())
    }
}

#[async_trait]
impl Databases for Clusters {
    async fn create(&self, name: &str) -> Result<Variables, Failure> {
        let add = |ports: &mut Ports| {
            if let Some(entry) = ports.get(name) {
                return Ok(*entry);
            }
            let is_free = |port: &u16| !ports.values().any(|it| it.port == *port);
            let port = (FIRST_PORT..=LAST_PORT).find(is_free);
            let port = port.ok_or_else(|| Failure::unavailable("all ports for Redis are taken"))?;
            let entry = Entry { port, rotations: 0 };
            ports.insert(name.to_owned(), entry);
            Ok(entry)
        };
        self.variables(name, self.wanted.change(add).await?).await
    }

    async fn rotate(&self, name: &str, rotation: u32) -> Result<Variables, Failure> {
        let rotate = |ports: &mut Ports| {
            let entry = ports.get_mut(name);
            let entry = entry.ok_or_else(|| Failure::validation("id", "names no database"))?;
            entry.rotations = entry.rotations.max(rotation);
            Ok(*entry)
        };
        self.variables(name, self.wanted.change(rotate).await?)
            .await
    }

    fn backups(&self, cluster: &Cluster) -> flynn_appliance::Result<Arc<dyn Backups>> {
        cluster.backups(&self.restores, None)
    }

    async fn remove(&self, name: &str) -> Result<(), Failure> {
        let record = |removed: &mut Removed| {
            removed.retain(|it| it != name);
            removed.push_back(name.to_owned());
            removed.drain(..removed.len().saturating_sub(MAX_REMOVED));
            Ok(())
        };
        self.removed.change(record).await?;
        let remove = |ports: &mut Ports| {
            ports.remove(name);
            Ok(())
        };
        self.wanted.change(remove).await
    }
}

/// The servers on this host: one of each database that is wanted.
struct Servers {
    wanted: Stored<Ports>,
    removed: Stored<Removed>,
    registry: Registry,
    blobs: Arc<dyn BlobStore>,
    addr: IpAddr,
    /// Has a directory for each server.
    dir: PathBuf,
    secret: Secret,
    /// How much each may hold.
    memory: String,
    running: BTreeMap<String, Server>,
}

struct Server {
    member: Running,
    redis: Arc<Redis>,
    rotations: u32,
}

impl Servers {
    async fn run(mut self, stopping: CancellationToken) {
        let all = Prefix::parse(WANTED_IN).expect("it is a prefix");
        loop {
            // Before it is read, so that no change is missed.
            let mut changes = self.wanted.store.watch(&all);
            let follow = async {
                while let Some(Ok(_)) = changes.next().await {
                    if let Err(error) = self.update().await {
                        tracing::warn!(
                            error = format!("{error:#}"),
                            "cannot start or remove Redis servers; trying again"
                        );
                        break;
                    }
                }
                sleep(Duration::from_secs(1)).await;
            };
            tokio::select! {
                () = follow => {}
                () = stopping.cancelled() => break,
            }
        }
        join_all(self.running.into_values().map(|it| it.member.shutdown())).await;
    }

    /// Starts servers of databases that are wanted, and deletes those that were removed, also while this host was away.
    async fn update(&mut self) -> Result<()> {
        // Read `wanted` first: `remove` writes `removed` first.
        let (wanted, _) = self.wanted.read().await?;
        // One failure must not stop the other databases.
        let (removed, mut outcome) = match self.removed.read().await {
            Ok((removed, _)) => (removed, Ok(())),
            Err(error) => (Removed::new(), Err(error.into())),
        };
        let mut to_delete = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if wanted.contains_key(&name) {
                continue;
            }
            // Stop the server: a new database may be given the same port.
            if let Some(running) = self.running.remove(&name) {
                running.member.shutdown().await;
            }
            if removed.contains(&name) {
                to_delete.push(name);
            } else {
                tracing::warn!(
                    dir = %entry.path().display(),
                    "the store has no record of this Redis or of its removal, so its files stay: take what you need, and delete them"
                );
            }
        }
        for (name, entry) in wanted {
            outcome = outcome.and(self.keep(name, entry).await);
        }
        // Delete last: it waits for the blob store, which may be away.
        for name in to_delete {
            outcome = outcome.and(self.delete(&name).await);
        }
        outcome
    }

    /// Starts the server of a database, or changes its password.
    async fn keep(&mut self, name: String, Entry { port, rotations }: Entry) -> Result<()> {
        let password = Secret::new(password(&self.secret, &name, rotations));
        if let Some(server) = self.running.get_mut(&name) {
            let change = timeout(ANSWER, server.redis.set_clients(password.clone()));
            if server.rotations == rotations || matches!(change.await, Ok(Ok(()))) {
                server.rotations = rotations;
                return Ok(());
            }
        }
        // A client can keep a server too busy to change the password.
        if let Some(busy) = self.running.remove(&name) {
            busy.member.shutdown().await;
        }
        let cluster = Cluster::of(Kind::Redis, &name, &self.secret, &self.blobs)?;
        let (dir, addr) = (self.dir.join(&name), SocketAddr::new(self.addr, port));
        let redis = Redis::new(dir, addr, cluster.secret.clone())?
            .with_archive(cluster.archive.clone())
            .with_clients(password)
            .with_setting("maxmemory", &*self.memory);
        let redis = Arc::new(redis);
        let is_alone = identity::has_one_server(&*self.wanted.store).await?;
        let member = cluster.join(&self.wanted.store, Arc::clone(&redis) as _, is_alone)?;
        let server = Server {
            member,
            redis,
            rotations,
        };
        self.running.insert(name, server);
        Ok(())
    }

    async fn delete(&self, name: &str) -> Result<()> {
        tracing::info!(name, "deleting a database that was removed");
        // Each host clears the shared state, so nothing is left after the last one.
        let Cluster {
            service, archive, ..
        } = Cluster::of(Kind::Redis, name, &self.secret, &self.blobs)?;
        archive.clear().await?;
        Status::forget(&*self.wanted.store, &service).await?;
        match self.registry.remove_service(&service).await {
            Err(error) if !matches!(error, Error::NotFound { .. }) => return Err(error.into()),
            _ => {}
        }
        Ok(fs::remove_dir_all(self.dir.join(name))?)
    }
}

/// The service whose leader is a database's primary.
pub(super) fn service(name: &str) -> Result<ServiceName, Error> {
    ServiceName::parse(format!("redis-{name}"))
}

/// How long a server may take to change a password.
const ANSWER: Duration = Duration::from_secs(5);
const WANTED_IN: &str = "datastores/redis/";
const WANTED: &str = "datastores/redis/ports";
const REMOVED: &str = "datastores/redis/removed";
/// A host that misses more removals keeps the files of the earlier ones.
const MAX_REMOVED: usize = 1000;
/// Each database has a port of its own, the same on all hosts. Jobs of all hosts may reach them.
const FIRST_PORT: u16 = 1120;
const LAST_PORT: u16 = 1999;

#[cfg(test)]
mod tests {
    use std::{
        path::Path,
        process::{Command, Output},
    };

    use flynn_discovery::backend::{MemoryBackend, list_all};
    use flynn_host::blob::FsBlobStore;
    use tempfile::TempDir;
    use tokio::task::JoinHandle;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(60);

    struct World {
        store: Arc<dyn Backend>,
        blobs: Arc<dyn BlobStore>,
        dir: TempDir,
    }

    impl World {
        async fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
            let store = Arc::new(MemoryBackend::new());
            let blobs = Arc::new(FsBlobStore::open(dir.path().join("blobs")).await.unwrap());
            Self { store, blobs, dir }
        }

        fn dir(&self, host: u8) -> PathBuf {
            self.dir.path().join(host.to_string())
        }

        fn servers(&self, host: u8) -> Servers {
            fs::create_dir_all(self.dir(host)).unwrap();
            let process = u8::try_from(std::process::id() % 200).unwrap() + 20;
            Servers {
                wanted: Stored::new(&self.store, WANTED),
                removed: Stored::new(&self.store, REMOVED),
                registry: Registry::new(Arc::clone(&self.store)),
                blobs: Arc::clone(&self.blobs),
                addr: [127, process, 1, host].into(),
                dir: self.dir(host),
                secret: Secret::new("secret"),
                memory: "10mb".to_owned(),
                running: BTreeMap::new(),
            }
        }

        /// Runs the servers of a host, until the token is cancelled.
        fn run(&self, host: u8) -> (CancellationToken, JoinHandle<()>) {
            let stopping = CancellationToken::new();
            (
                stopping.clone(),
                tokio::spawn(self.servers(host).run(stopping)),
            )
        }
    }

    async fn until(what: &str, is_so: impl Fn() -> bool + Send + Sync) {
        let wait = async {
            while !is_so() {
                sleep(RETRY).await;
            }
        };
        let waited = timeout(DEADLINE, wait).await;
        waited.unwrap_or_else(|_| panic!("waited for {what}"));
    }

    fn is_empty(dir: &Path) -> bool {
        fs::read_dir(dir).unwrap().next().is_none()
    }

    #[tokio::test]
    async fn a_store_that_has_lost_writes_deletes_no_redis() {
        let world = World::new().await;
        fs::create_dir_all(world.dir(1).join("dbone")).unwrap();
        let mut servers = world.servers(1);
        servers.update().await.unwrap();
        // It is as it was before this database was made.
        let key = Key::parse(WANTED).unwrap();
        let put = world.store.put(&key, "{}".into(), Condition::Any);
        put.await.unwrap();
        servers.update().await.unwrap();
        assert!(!is_empty(&world.dir(1)));
    }

    #[tokio::test]
    async fn servers_start_before_removed_ones_are_deleted() {
        let world = World::new().await;
        let mut servers = world.servers(1);
        // Both steps fail, and the first failure is returned: one has a wrong name, the other a file for a directory.
        fs::write(world.dir(1).join("dbold"), "").unwrap();
        let wanted = r#"{"no name!":{"port":1120,"rotations":0}}"#;
        for (key, value) in [(WANTED, wanted), (REMOVED, r#"["dbold"]"#)] {
            let key = Key::parse(key).unwrap();
            let put = world.store.put(&key, value.into(), Condition::Any);
            put.await.unwrap();
        }
        let first = servers.update().await.unwrap_err();
        let of_start = service("no name!").unwrap_err();
        assert_eq!(first.to_string(), of_start.to_string());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_removed_redis_is_deleted_on_all_hosts_also_on_one_that_was_away() {
        let world = World::new().await;
        let hosts = [1, 2, 3].map(|host| world.run(host));
        let clusters = Clusters::new(&world.store, Secret::new("secret"), world.dir(0));
        let one = clusters.create("dbone").await.unwrap();
        let two = clusters.create("dbtwo").await.unwrap();
        assert_ne!(one["REDIS_PORT"], two["REDIS_PORT"]);
        let again = clusters.create("dbone").await.unwrap();
        assert_eq!(one, again);
        let primary = clusters.registry.leader(&service("dbone").unwrap()).await;
        let (host, port) = primary
            .unwrap()
            .unwrap()
            .addr
            .rsplit_once(':')
            .map(|(host, port)| (host.to_owned(), port.to_owned()))
            .unwrap();
        let ask = |auth: &str, args: &[&str]| -> Output {
            let mut client = Command::new("redis-cli");
            client.args(["-h", &host, "-p", &port]).args(args);
            client.env("REDISCLI_AUTH", auth).output().unwrap()
        };
        let writes =
            |env: &Variables| ask(&env["REDIS_PASSWORD"], &["set", "a", "b"]).stdout == b"OK\n";
        until("a write", || writes(&one)).await;
        let url = one["REDIS_URL"].replace(&one["REDIS_HOST"], &host);
        let by_url = Command::new("redis-cli")
            .args(["-u", &url, "get", "a"])
            .output();
        assert_eq!(by_url.unwrap().stdout, b"b\n");
        let rotated = clusters.rotate("dbone", 1).await.unwrap();
        until("the new password", || writes(&rotated)).await;
        assert!(!writes(&one));
        let refused = ask(&two["REDIS_PASSWORD"], &["get", "a"]).stdout;
        assert!(refused.starts_with(b"NOAUTH"), "{refused:?}");

        until("data on all hosts", || {
            (1..=3).all(|host| world.dir(host).join("dbone").exists())
        })
        .await;
        let [(stop, away), others @ ..] = hosts;
        stop.cancel();
        away.await.unwrap();
        clusters.remove("dbone").await.unwrap();
        clusters.remove("dbtwo").await.unwrap();
        until("no data", || {
            is_empty(&world.dir(2)) && is_empty(&world.dir(3))
        })
        .await;
        assert!(!is_empty(&world.dir(1)));
        let (stop, back) = world.run(1);
        until("no data on the first", || is_empty(&world.dir(1))).await;
        for (stop, host) in others.into_iter().chain([(stop, back)]) {
            stop.cancel();
            host.await.unwrap();
        }
        let left = list_all(&*world.store, &Prefix::root()).await.unwrap();
        let left: Vec<_> = left.iter().map(|entry| entry.key.as_str()).collect();
        assert_eq!(left, [WANTED, REMOVED]);
    }
}
