//! Kinds of databases whose servers all apps share. Each app has a database and a user of its own.

use std::{env, net::SocketAddr, path::Path, sync::Arc};

use anyhow::Result;
use async_trait::async_trait;
use flynn_appliance::{
    Backups, Database, Databases as Appliance, Mariadb, MariadbDatabases, Mongodb,
    MongodbDatabases, Postgres, PostgresDatabases, Tls,
};
use flynn_discovery::{
    Backend,
    http::{Failure, Secret},
};
use futures::{FutureExt as _, future::BoxFuture};
use tokio::time::{sleep, timeout};

use super::{
    Cluster, Databases, Kind, MONGOD, PATIENCE, Place, RETRY, Started, Variables, password,
};
use crate::components::job_env::{JobEnv, variable};

/// How apps find the databases of a kind.
#[derive(Debug)]
struct Access {
    /// The same everywhere, since a name tells no port. Jobs of all hosts may reach it, also those that have addresses of their own.
    port: u16,
    /// The variables of the database `name` on `host`. Its user has the same name.
    variables: fn(host: &str, port: u16, name: &str, password: &str) -> Variables,
}

const POSTGRES: Access = Access {
    port: 1114,
    variables: |host, port, name, password| {
        [
            (
                "DATABASE_URL",
                format!("postgres://{name}:{password}@{host}:{port}/{name}"),
            ),
            ("FLYNN_POSTGRES", "postgres".to_owned()),
            ("PGDATABASE", name.to_owned()),
            ("PGHOST", host.to_owned()),
            ("PGPASSWORD", password.to_owned()),
            ("PGPORT", port.to_string()),
            ("PGUSER", name.to_owned()),
        ]
        .into()
    },
};

const MARIADB: Access = Access {
    port: 1115,
    variables: |host, port, name, password| {
        [
            (
                "DATABASE_URL",
                format!("mysql://{name}:{password}@{host}:{port}/{name}"),
            ),
            ("FLYNN_MYSQL", "mariadb".to_owned()),
            ("MYSQL_DATABASE", name.to_owned()),
            ("MYSQL_HOST", host.to_owned()),
            ("MYSQL_PWD", password.to_owned()),
            ("MYSQL_TCP_PORT", port.to_string()),
            ("MYSQL_USER", name.to_owned()),
        ]
        .into()
    },
};

const MONGODB: Access = Access {
    port: 1116,
    variables: |host, port, name, password| {
        [
            (
                "DATABASE_URL",
                // Without the set's name, Java's driver stays with a server that is no longer the primary.
                format!("mongodb://{name}:{password}@{host}:{port}/{name}?replicaSet=flynn"),
            ),
            ("FLYNN_MONGO", "mongodb".to_owned()),
            ("MONGO_DATABASE", name.to_owned()),
            ("MONGO_HOST", host.to_owned()),
            ("MONGO_PORT", port.to_string()),
            ("MONGO_PWD", password.to_owned()),
            ("MONGO_USER", name.to_owned()),
        ]
        .into()
    },
};

pub(super) fn mongodb(place: Place<'_>, cache_gb: f64) -> Result<Started> {
    let cluster = Cluster::of(Kind::Mongodb, "", &place.secret, &place.blobs)?;
    let cache = "storage.wiredTiger.engineConfig.cacheSizeGB";
    let server = mongod(place.job, &place.data_dir, &place.secret)?
        .with_setting(cache, cache_gb.to_string())
        .with_archive(cluster.archive.clone());
    let databases = Arc::new(MongodbDatabases::new(place.secret.clone()));
    start(place, &MONGODB, cluster, Arc::new(server), databases)
}

/// This host's server of MongoDB, which does not run yet.
pub(super) fn mongod(job: &JobEnv, dir: &Path, secret: &Secret) -> Result<Mongodb> {
    let (addr, named) = (SocketAddr::new(job.addr, MONGODB.port), env::var_os(MONGOD));
    let named = named.as_ref().map(Path::new);
    Ok(Mongodb::new(dir, addr, secret.clone(), named)?)
}

pub(super) fn mariadb(place: Place<'_>) -> Result<Started> {
    let cluster = Cluster::of(Kind::Mariadb, "", &place.secret, &place.blobs)?;
    let addr = SocketAddr::new(place.job.addr, MARIADB.port);
    let server = Mariadb::new(&*place.data_dir, addr, place.secret.clone())?
        .with_archive(cluster.archive.clone());
    let databases = Arc::new(MariadbDatabases::new(place.secret.clone()));
    start(place, &MARIADB, cluster, Arc::new(server), databases)
}

pub(super) fn postgres(place: Place<'_>, tls: Tls) -> Result<Started> {
    let cluster = Cluster::of(Kind::Postgres, "", &place.secret, &place.blobs)?;
    let addr = SocketAddr::new(place.job.addr, POSTGRES.port);
    let server = Postgres::new(&*place.data_dir, addr, place.secret.clone())?
        .with_archive(cluster.archive.clone())
        .with_private_copies()
        .with_private_databases()
        .with_tls(tls);
    let server = match variable("FLYNN_MEMORY_BYTES") {
        Ok(bytes) => server.with_memory_per_connection(bytes.parse::<u64>()? / 2),
        Err(_) => server,
    };
    let databases = Arc::new(PostgresDatabases::new(place.secret.clone()));
    start(place, &POSTGRES, cluster, Arc::new(server), databases)
}

fn start(
    place: Place<'_>,
    access: &'static Access,
    cluster: Cluster,
    server: Arc<dyn Backups>,
    databases: Arc<dyn Appliance>,
) -> Result<Started> {
    let store = Arc::clone(&place.job.backend);
    let running = cluster.join(&store, Arc::clone(&server), place.is_alone)?;
    let shared = Shared {
        access,
        store,
        cluster,
        databases,
        server,
    };
    let stopping = place.stopping;
    let running = async move {
        stopping.cancelled().await;
        running.shutdown().await;
    };
    Ok((Arc::new(shared), Box::pin(running)))
}

#[derive(Debug)]
struct Shared {
    access: &'static Access,
    store: Arc<dyn Backend>,
    cluster: Cluster,
    databases: Arc<dyn Appliance>,
    /// The server on this host.
    server: Arc<dyn Backups>,
}

#[async_trait]
impl Databases for Shared {
    async fn create(&self, name: &str) -> Result<Variables, Failure> {
        let made = &Database {
            name: name.to_owned(),
            user: name.to_owned(),
            password: Secret::new(password(&self.cluster.secret, name, 0)),
        };
        self.on_primary(|addr| async move { self.databases.create(&addr, made).await }.boxed())
            .await?;
        Ok(self.variables(name, &made.password))
    }

    async fn rotate(&self, name: &str, rotation: u32) -> Result<Variables, Failure> {
        let new = &Secret::new(password(&self.cluster.secret, name, rotation));
        self.on_primary(|addr| {
            async move { self.databases.set_password(&addr, name, new).await }.boxed()
        })
        .await?;
        Ok(self.variables(name, new))
    }

    async fn remove(&self, name: &str) -> Result<(), Failure> {
        self.on_primary(|addr| {
            Box::pin(async move {
                self.cluster.archive.give_up_restore(name).await?;
                self.databases.remove(&addr, name, name).await
            })
        })
        .await
    }

    fn backups(&self, _: &Cluster) -> flynn_appliance::Result<Arc<dyn Backups>> {
        Ok(Arc::clone(&self.server))
    }
}

impl Shared {
    fn variables(&self, name: &str, password: &Secret) -> Variables {
        let host = format!("leader.{}.discoverd", self.cluster.service);
        (self.access.variables)(&host, self.access.port, name, password.expose())
    }

    /// Does this as soon as there is a primary on which it succeeds.
    async fn on_primary<'w>(
        &self,
        work: impl Fn(String) -> BoxFuture<'w, flynn_appliance::Result<()>> + Send + Sync,
    ) -> Result<(), Failure> {
        let mut why = format!("the primary of {} does not answer", self.cluster.service);
        let attempt =
            async || -> Result<()> { Ok(work(self.cluster.primary(&self.store).await?).await?) };
        let attempts = async {
            while let Err(error) = attempt().await {
                why = format!("{error:#}");
                sleep(RETRY).await;
            }
        };
        let done = timeout(PATIENCE, attempts).await;
        done.map_err(|_| Failure::unavailable(why))
    }
}
