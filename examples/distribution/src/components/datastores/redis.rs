//! Redis: each app has servers of its own, since a server keeps apps apart only by the names of their keys.

use std::{
    collections::BTreeMap,
    fs,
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
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    Cluster, Databases, Kind, PATIENCE, Place, RETRY, Started, Variables, cluster::Running,
    password,
};
use crate::components::job_env::variable;

pub(super) fn redis(place: Place<'_>) -> Result<Started> {
    let restores = place.data_dir.join("restore");
    let databases = Clusters::new(&place.job.backend, place.secret.clone(), restores);
    let servers = Servers {
        wanted: databases.wanted.clone(),
        blobs: place.blobs,
        registry: place.job.registry.clone(),
        addr: place.job.addr,
        dir: place.data_dir.join("databases"),
        secret: place.secret,
        memory: variable("MAXMEMORY")?,
        is_alone: place.is_alone,
        running: BTreeMap::new(),
    };
    fs::create_dir_all(&servers.dir)?;
    // The servers are another user.
    fs::set_permissions(&place.data_dir, fs::Permissions::from_mode(0o711))?;
    Ok((Arc::new(databases), Box::pin(servers.run(place.stopping))))
}

/// The port of each database that is wanted: one value in the store, so that no two get the same.
#[derive(Debug, Clone)]
struct Wanted {
    store: Arc<dyn Backend>,
    key: Key,
}

type Ports = BTreeMap<String, Entry>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    port: u16,
    /// How often the password was changed.
    rotations: u32,
}

impl Wanted {
    async fn read(&self) -> Result<(Ports, Condition), Error> {
        Ok(match self.store.get(&self.key).await? {
            Some(entry) => {
                let ports = serde_json::from_slice(&entry.value);
                let unreadable = |error| Error::Protocol {
                    why: format!("{}: {error}", self.key),
                };
                (
                    ports.map_err(unreadable)?,
                    Condition::Version(entry.version),
                )
            }
            None => (Ports::new(), Condition::Absent),
        })
    }

    /// Applies `change` and stores the result, if it differs. After a conflict, `change` is called again.
    async fn change<T>(
        &self,
        change: impl Fn(&mut Ports) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        loop {
            let (before, condition) = self.read().await?;
            let mut ports = before.clone();
            let result = change(&mut ports)?;
            if ports == before {
                return Ok(result);
            }
            let value = serde_json::to_vec(&ports).expect("plain data is always JSON");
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
    wanted: Wanted,
    registry: Registry,
    secret: Secret,
    /// Where the spare servers of restores run.
    restores: PathBuf,
}

impl Clusters {
    pub(super) fn new(store: &Arc<dyn Backend>, secret: Secret, restores: PathBuf) -> Self {
        Self {
            wanted: Wanted {
                store: Arc::clone(store),
                key: Key::parse(WANTED).expect("it is a key"),
            },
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
        let remove = |ports: &mut Ports| {
            ports.remove(name);
            Ok(())
        };
        self.wanted.change(remove).await
    }
}

/// The servers on this host: one of each database that is wanted.
struct Servers {
    wanted: Wanted,
    registry: Registry,
    blobs: Arc<dyn BlobStore>,
    addr: IpAddr,
    /// Has a directory for each server.
    dir: PathBuf,
    secret: Secret,
    /// How much each may hold.
    memory: String,
    is_alone: bool,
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

    /// Starts servers of databases that are wanted, and deletes what there is of others: also of those that were removed while this
    /// host was away.
    async fn update(&mut self) -> Result<()> {
        let (wanted, condition) = self.wanted.read().await?;
        // The key stays after the last database is removed. Without it, the store may have lost its data: delete nothing.
        if condition == Condition::Absent {
            return Ok(());
        }
        // One database's failure must not stop the others.
        let mut outcome = Ok(());
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if !wanted.contains_key(&name) {
                outcome = outcome.and(self.delete(&name).await);
            }
        }
        for (name, entry) in wanted {
            outcome = outcome.and(self.keep(name, entry).await);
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
        let member = cluster.join(&self.wanted.store, Arc::clone(&redis) as _, self.is_alone)?;
        let server = Server {
            member,
            redis,
            rotations,
        };
        self.running.insert(name, server);
        Ok(())
    }

    async fn delete(&mut self, name: &str) -> Result<()> {
        tracing::info!(name, "deleting a database that was removed");
        if let Some(running) = self.running.remove(name) {
            running.member.shutdown().await;
        }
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

        fn wanted(&self) -> Wanted {
            Wanted {
                store: Arc::clone(&self.store),
                key: Key::parse(WANTED).unwrap(),
            }
        }

        fn dir(&self, host: u8) -> PathBuf {
            self.dir.path().join(host.to_string())
        }

        fn servers(&self, host: u8) -> Servers {
            fs::create_dir_all(self.dir(host)).unwrap();
            let process = u8::try_from(std::process::id() % 200).unwrap() + 20;
            Servers {
                wanted: self.wanted(),
                registry: Registry::new(Arc::clone(&self.store)),
                blobs: Arc::clone(&self.blobs),
                addr: [127, process, 1, host].into(),
                dir: self.dir(host),
                secret: Secret::new("secret"),
                memory: "10mb".to_owned(),
                is_alone: false,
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
    async fn an_emptied_store_deletes_no_redis() {
        let world = World::new().await;
        fs::create_dir_all(world.dir(1).join("dbone")).unwrap();
        world.servers(1).update().await.unwrap();
        assert!(!is_empty(&world.dir(1)));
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
        assert_eq!(left, [WANTED]);
    }
}
