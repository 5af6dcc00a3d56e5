//! The cell's own databases: the servers of one kind on this host, and the API by which controllers manage apps' databases.

mod cluster;
mod handover;
mod redis;
mod settings;
mod shared;

use std::{collections::BTreeMap, env, fmt, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use axum::extract::{Query, State};
use flynn_appliance::Backups;
use flynn_controller::{
    model,
    provider::{Database, DatabaseId, NewDatabase, Rotation},
};
use flynn_discovery::{
    Backend,
    cli::program,
    http::{Failure, Json, Right, Routes, Secret, serve_as},
};
use flynn_host::blob::BlobStore;
use futures::future::BoxFuture;
use hmac::{Hmac, KeyInit as _, Mac as _};
use http::Method;
use sha2::Sha256;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

pub(crate) use self::cluster::{Cluster, clusters_without_reserve, waiting_clusters};
use self::{handover::Handover, settings::Settings};
use crate::{
    blobs,
    components::job_env::{self, JobEnv},
    identity,
};

/// The servers of one kind of database as a job of the platform. The kind is the only argument.
///
/// # Errors
///
/// When the environment is not that of a job of the platform, a setting is wrong, a port is taken, or the database's server is not installed.
pub async fn main() -> Result<()> {
    let mut stop = Box::pin(program::shutdown()?);
    let kind = env::args().nth(1).and_then(|name| Kind::named(&name));
    let kind = kind.context("name a kind of database: postgres, mariadb, mongodb or redis")?;
    let job = JobEnv::from_env()?;
    let data_dir = PathBuf::from(job_env::variable("FLYNN_VOLUME_DATA")?);
    // The server is another user, who may not see our directory.
    env::set_current_dir("/")?;
    // Before we listen, so that a job with a wrong setting neither replaces a server that runs nor is taken for a provider.
    let (settings, secret) = Settings::read(kind, |name| env::var(name).ok())?;
    settings::check_secret(&secret, &data_dir)?;
    if matches!(kind, Kind::Mongodb) {
        let server = shared::mongod(&job, &data_dir, &secret)?;
        server.check_program().await?;
    }
    let _following = job.follow_admissions();

    let release = job_env::variable("FLYNN_RELEASE_ID")?;
    let mut handover = Handover::new(&data_dir, release, job_env::variable("FLYNN_JOB_ID")?)?;
    let taking_over = async {
        handover.begin(&job.backend, kind, job.addr).await;
        let listener = job.listen("PORT", "provider of databases").await?;
        handover.finish().await;
        anyhow::Ok(listener)
    };
    let listener = tokio::select! {
        biased;
        () = &mut stop => return Ok(()),
        listener = taking_over => listener?,
    };
    let stopping = CancellationToken::new();
    let blobs: Arc<dyn BlobStore> = Arc::new(blobs::of_part(&job)?);
    let place = Place {
        blobs: Arc::clone(&blobs),
        is_alone: identity::has_one_server(&*job.backend).await?,
        job: &job,
        data_dir,
        secret: secret.clone(),
        stopping: stopping.clone(),
    };
    let (databases, running) = match settings {
        Settings::Mariadb => shared::mariadb(place)?,
        Settings::Mongodb { cache_gb } => shared::mongodb(place, cache_gb)?,
        Settings::Postgres { tls } => shared::postgres(place, tls)?,
        Settings::Redis { memory } => redis::redis(place, memory)?,
    };
    let running = tokio::spawn(running);
    let provider = Provider {
        kind,
        databases,
        secret,
        store: Arc::clone(&job.backend),
        blobs,
        restoring: Arc::default(),
    };
    let api = routes(provider).guarded(job.keys());
    tracing::info!(?kind, "serving databases");
    let stopped = stopping.clone().cancelled_owned();
    let leaving = async {
        stop.await;
        handover.begin_to_leave(&job.backend, kind, job.addr).await;
        stopping.cancel();
        Ok(())
    };
    let serving = serve_as(listener, job.certificate.into(), api, stopped);
    tokio::try_join!(serving, leaving)?;
    running.await?;
    handover.leave().await;
    Ok(())
}

/// Where servers run, and for how long.
struct Place<'m> {
    job: &'m JobEnv,
    blobs: Arc<dyn BlobStore>,
    data_dir: PathBuf,
    secret: Secret,
    /// Was this the only host that can have servers when the job began? Then clusters begin without waiting for a copy.
    is_alone: bool,
    stopping: CancellationToken,
}

/// A kind of database.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    Postgres,
    Mariadb,
    Mongodb,
    Redis,
}

impl Kind {
    pub(crate) fn named(name: &str) -> Option<Self> {
        let all = [Self::Postgres, Self::Mariadb, Self::Mongodb, Self::Redis];
        all.into_iter().find(|kind| kind.name() == name)
    }

    /// The kind of a database, if the cell's own servers have made it.
    pub(crate) fn of(resource: &model::Resource, providers: &[model::Provider]) -> Option<Self> {
        let provider = providers.iter().find(|it| it.id == resource.provider)?;
        let kind = Self::named(provider.url.strip_prefix("discovery://datastores/")?)?;
        (!resource.external_id.is_empty()).then_some(kind)
    }

    /// Also the name of the app that runs its servers.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::Mariadb => "mariadb",
            Self::Mongodb => "mongodb",
            Self::Redis => "redis",
        }
    }
}

/// The databases of a kind, and its servers on this host, which run until they are told to stop.
type Started = (Arc<dyn Databases>, BoxFuture<'static, ()>);

/// The databases of one kind, wherever its primaries are.
#[async_trait]
pub(crate) trait Databases: fmt::Debug + Send + Sync + 'static {
    /// Makes a database, if it is not there. Returns the variables that lead to it.
    async fn create(&self, name: &str) -> Result<Variables, Failure>;

    /// Gives a database its [`password`] of this number, and closes its connections. Returns the new variables.
    async fn rotate(&self, name: &str, rotation: u32) -> Result<Variables, Failure>;

    /// Deletes a database. It may be gone.
    async fn remove(&self, name: &str) -> Result<(), Failure>;

    /// The server that restores a cluster's backups on this host.
    fn backups(&self, cluster: &Cluster) -> flynn_appliance::Result<Arc<dyn Backups>>;
}

type Variables = BTreeMap<&'static str, String>;

/// The state of the API that controllers call.
#[derive(Debug, Clone)]
pub(crate) struct Provider {
    kind: Kind,
    databases: Arc<dyn Databases>,
    secret: Secret,
    store: Arc<dyn Backend>,
    blobs: Arc<dyn BlobStore>,
    /// One restore at a time.
    restoring: Arc<Mutex<()>>,
}

impl Provider {
    fn cluster(&self, name: &str) -> Result<Cluster, Failure> {
        Ok(Cluster::of(self.kind, name, &self.secret, &self.blobs)?)
    }
}

pub(crate) fn routes(provider: Provider) -> Routes {
    Routes::default()
        .on(Right::Observe, Method::GET, "/metrics", cluster::metrics)
        .on(Right::Control, Method::POST, "/databases", create)
        .on(Right::Control, Method::GET, "/databases", cluster::status)
        .on(Right::Control, Method::DELETE, "/databases", delete)
        .on(
            Right::Control,
            Method::POST,
            "/databases/failover",
            cluster::fail_over,
        )
        .on(
            Right::Control,
            Method::POST,
            "/databases/rewind",
            cluster::rewind,
        )
        .on(Right::Control, Method::POST, "/databases/rotate", rotate)
        .on(
            Right::Control,
            Method::POST,
            "/databases/upgrade",
            cluster::upgrade,
        )
        .map(|router| router.with_state(provider))
}

async fn create(
    State(provider): State<Provider>,
    Json(new): Json<NewDatabase>,
) -> Result<Json<Database>, Failure> {
    if new.config.size.is_some() {
        let why = "cannot be chosen, because every server has a copy: leave it out";
        return Err(Failure::validation("size", why));
    }
    let id = name(&new.key)?;
    let env = provider.databases.create(&id).await?.into_iter().collect();
    Ok(Json(Database { id, env }))
}

async fn rotate(
    State(provider): State<Provider>,
    Query(which): Query<DatabaseId>,
    Json(rotation): Json<Rotation>,
) -> Result<Json<Database>, Failure> {
    let id = name_of(which)?;
    let env = provider.databases.rotate(&id, rotation.number).await?;
    let env = env.into_iter().collect();
    Ok(Json(Database { id, env }))
}

async fn delete(
    State(provider): State<Provider>,
    Query(which): Query<DatabaseId>,
) -> Result<Json<()>, Failure> {
    let name = name_of(which)?;
    provider.databases.remove(&name).await.map(Json)
}

fn name_of(which: DatabaseId) -> Result<String, Failure> {
    match which.id.is_empty() {
        true => name(&which.key),
        false => Ok(which.id),
    }
}

/// The name of the database with this key, so that a repeated request finds the same database.
fn name(key: &str) -> Result<String, Failure> {
    let name: String = key.chars().filter(char::is_ascii_alphanumeric).collect();
    match name.len() {
        1..=32 => Ok(format!("db{}", name.to_ascii_lowercase())),
        _ => Err(Failure::validation(
            "key",
            "must have 1 to 32 letters and digits",
        )),
    }
}

/// The password of a database with this number of rotations. It is derived, so that a repeated request gets the same one.
fn password(secret: &Secret, name: &str, rotations: u32) -> String {
    derived(secret, &format!("password {rotations} of {name}"))
}

/// A password for `what`, derived from the secret.
fn derived(secret: &Secret, what: &str) -> String {
    let mut password = Hmac::<Sha256>::new_from_slice(secret.expose().as_bytes())
        .expect("HMAC takes a key of any length");
    password.update(what.as_bytes());
    hex::encode(&password.finalize().into_bytes()[..16])
}

#[cfg(test)]
impl Provider {
    pub(crate) fn of_test(store: Arc<dyn Backend>, blobs: Arc<dyn BlobStore>) -> Self {
        let secret = Secret::new("");
        Self {
            kind: Kind::Redis,
            databases: Arc::new(redis::Clusters::new(&store, secret.clone(), PathBuf::new())),
            secret,
            store,
            blobs,
            restoring: Arc::default(),
        }
    }
}

/// The variable that has the secret of all servers of a kind.
pub(crate) const SECRET: &str = "SECRET";
/// The variable that names MongoDB's server, if that is not on `PATH`.
pub(crate) const MONGOD: &str = "MONGOD";
/// How long a database may take to be made or deleted. The controller waits for 20 s.
const PATIENCE: Duration = Duration::from_secs(15);
const RETRY: Duration = Duration::from_millis(100);
