//! Where apps, releases, formations and the rest are kept, and the record of what happened to them.
//!
//! ```text
//! controller/state/apps/<app>                    App
//! controller/state/names/<name>                  the app's id: what makes names unique
//! controller/state/artifacts/<artifact>          Artifact
//! controller/state/artifact-uris/<sha256>        the artifact's id: what makes artifacts unique
//! controller/state/releases/<app>/<release>      Release
//! controller/state/formations/<app>/<release>    Formation
//! controller/state/scales/<app>/<release>        the formation's last ScaleRequest
//! controller/state/deployments/<app>/<id>        DeploymentRecord
//! controller/state/deploying/<app>               the id of the app's running deployment
//! controller/state/deletions/<app>               Deletion
//! controller/state/volumes/<app's name>          its Volumes; under its id while it is deleted
//! controller/deleted/{apps,routes}/<app>         what a deleted app is restored from
//! controller/index/releases/<release>            the app's id
//! controller/index/last-release/<app>            the number of the app's last release
//! controller/index/deployments/<id>              the app's id
//! controller/index/services/<service>            the id of the app that the service belongs to
//! controller/jobs/<app>/<job>                    Job, as last announced
//! controller/keys/<fingerprint>                  Key
//! controller/people/accounts/<name>              an Account, with the digests of its password and tokens
//! controller/people/teams/<name>                 Team
//! controller/people/drains/<team>/<id>           a drain of all the team's apps
//! controller/audit/<id>                          AuditRecord
//! controller/providers/<name>                    Provider
//! controller/resources/<name>                    Resource
//! controller/quotas/<team>                       its limits, build minutes and refusals
//! secrets/<app or resource>                      the key of its secret variables, see crate::secret
//! controller/metrics/otlp                        where metrics are pushed, with its secrets
//! network/namespaces/<app>/links/<other>         nothing: what hosts follow, see flynn_sched::remote::network
//! drains/{cluster,apps/<app>}/<id>               what hosts follow, see flynn_sched::remote::log_drain
//! controller/alerts/{cluster,apps/<app>}/<id>    a receiver of alerts, and what it has been told
//! controller/last-backup                         the time of the platform's last backup
//! controller/claims/<name>                       who has it, under a lease
//! controller/event-seq                           the last event's number
//! controller/events/<number, 20 digits>          Event
//! ```
#![expect(
    clippy::missing_errors_doc,
    clippy::missing_panics_doc,
    reason = "the type says what can happen to every method, and none panics"
)]

#[cfg(feature = "http")]
pub(crate) mod alerts;
mod apps;
mod audit;
mod catalog;
mod claims;
mod deleted;
mod deployments;
pub(crate) mod drains;
mod events;
mod formations;
mod jobs;
mod links;
pub(crate) mod otlp;
mod people;
mod quotas;
mod releases;
mod resources;
mod routes;
mod secrets;
mod services;
mod ssh_keys;
mod turns;
mod txn;

mod volumes;

use std::sync::Arc;

use bytes::Bytes;
use flynn_discovery::{
    Backend,
    backend::{Entry, Key, ListOptions, Prefix, Revision, list_all},
};
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

pub use self::{
    audit::{AUDIT_KEPT, MAX_AUDIT_RECORDS},
    catalog::{Catalog, Deletion},
};
pub(crate) use self::{
    deleted::Tombstone,
    deployments::check_base,
    formations::check_types,
    people::{AccountRecord, TokenRecord},
    quotas::{AdmittedRun, QuotaRecord},
};
use self::{
    events::EventHub,
    txn::{Outcome, Sequence, Txn},
};
use crate::{
    Error, Result,
    auth::Caller,
    deploy::Rollout,
    model::{self, App, Artifact, Deployment, EventKind, Formation, Job, Release, Volume},
};

/// The desired state of a platform in a discovery backend, and the sequence of events that led to it. Clones are the same store.
///
/// Whatever changes is recorded as events in the same atomic change, so that whoever has seen all events knows all
/// changes. Several controllers may use one backend at once.
///
/// Every method may fail with [`Error::Store`] when the backend cannot be reached. Every change may fail with
/// [`Error::NotFound`] when its object does not exist, and with [`Error::Contended`] when others change it all the time.
#[derive(Debug, Clone)]
pub struct Store {
    pub(crate) backend: Arc<dyn Backend>,
    /// The number of the last event, as far as this process knows. Held while a change is committed, so that one
    /// process does not contend with itself.
    sequence: Arc<tokio::sync::Mutex<Sequence>>,
    hub: Arc<EventHub>,
    /// One permit for each request that reads the records of all apps.
    turns: Arc<tokio::sync::Semaphore>,
    readers: Arc<turns::Readers>,
    /// Whom events name.
    caller: Arc<str>,
    /// The caller whose token must still exist when a change is made: see [`Self::while_logged_in`].
    logged_in: Option<Arc<Caller>>,
    /// The request that changes are recorded for in the audit log.
    request: Option<Arc<parking_lot::Mutex<audit::Request>>>,
}

impl Store {
    /// How often a change is tried while others change the same things.
    pub const MAX_ATTEMPTS: usize = 64;

    /// The store in `backend`.
    #[must_use]
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        Self {
            hub: Arc::new(EventHub::new(Arc::clone(&backend))),
            backend,
            sequence: Arc::default(),
            turns: Arc::new(tokio::sync::Semaphore::new(turns::MAX_TURNS)),
            readers: Arc::default(),
            caller: "platform".into(),
            logged_in: None,
            request: None,
        }
    }

    /// The same store, whose events say that `caller` caused them.
    pub(crate) fn for_caller(&self, caller: &Caller) -> Self {
        Self {
            caller: caller.name().into(),
            ..self.clone()
        }
    }

    /// The app with this id or, if there is none, with this name.
    pub async fn app(&self, id_or_name: &str) -> Result<Option<App>> {
        Ok(self.find_app(id_or_name).await?.map(|stored| stored.value))
    }

    /// All apps, newest first.
    pub async fn apps(&self) -> Result<Vec<App>> {
        self.list(&prefix("state/apps")?).await.map(values)
    }

    /// So many apps in the order of their names, and only those that come after the name `after`.
    pub async fn apps_by_name(&self, count: usize, after: Option<&str>) -> Result<Vec<App>> {
        let names = &prefix("state/names")?;
        let mut after = after.map(apps::name_key).transpose()?;
        let mut apps = Vec::new();
        while apps.len() < count {
            let options = ListOptions {
                after,
                limit: count - apps.len(),
            };
            let page = self.backend.list(names, options).await?;
            after = page.entries.last().map(|entry| entry.key.clone());
            let reads = page.entries.iter().map(|entry| async move {
                let read = async { self.app(&Stored::<String>::parse(entry)?.value).await };
                let app = match read.await {
                    Err(error @ Error::Damaged { .. }) => {
                        tracing::error!(%error, "a record is left out");
                        None
                    }
                    read => read?,
                };
                // A renamed one is found by its first name, too.
                let name = names.strip(&entry.key);
                Ok::<_, Error>(app.filter(|app| Some(&*app.name) == name))
            });
            let reads: Vec<_> = reads.collect();
            let found: Vec<_> = stream::iter(reads).buffered(READS).try_collect().await?;
            apps.extend(found.into_iter().flatten());
            if !page.more {
                break;
            }
        }
        Ok(apps)
    }

    /// One artifact.
    pub async fn artifact(&self, id: &str) -> Result<Option<Artifact>> {
        self.lookup(releases::artifact_key(id)).await
    }

    /// All artifacts, newest first.
    pub async fn artifacts(&self) -> Result<Vec<Artifact>> {
        self.list(&prefix("state/artifacts")?).await.map(values)
    }

    /// One release.
    pub async fn release(&self, id: &str) -> Result<Option<Release>> {
        Ok(self.find_release(id).await?.map(|stored| stored.value))
    }

    /// The releases of an app, or of all, newest first.
    pub async fn releases(&self, app: Option<&str>) -> Result<Vec<Release>> {
        self.list_of("state/releases", app).await
    }

    /// One formation.
    pub async fn formation(&self, app: &str, release: &str) -> Result<Option<Formation>> {
        self.lookup(formations::formation_key(app, release)).await
    }

    /// The formations of an app, or of all, newest first.
    pub async fn formations(&self, app: Option<&str>) -> Result<Vec<Formation>> {
        self.list_of("state/formations", app).await
    }

    /// One deployment.
    pub async fn deployment(&self, id: &str) -> Result<Option<DeploymentRecord>> {
        Ok(self.find_deployment(id).await?.map(|stored| stored.value))
    }

    /// The deployments of an app, newest first; those that ended long ago are forgotten.
    pub async fn deployments(&self, app: &str) -> Result<Vec<Deployment>> {
        self.deployments_of(Some(app)).await
    }

    /// The deployments of an app, or of all, newest first.
    pub(crate) async fn deployments_of(&self, app: Option<&str>) -> Result<Vec<Deployment>> {
        let records: Vec<DeploymentRecord> = self.list_of("state/deployments", app).await?;
        Ok(records.into_iter().map(|it| it.deployment).collect())
    }

    /// The recorded jobs of an app, or of all. Of those that are over, only the newest are kept: see [`MAX_FINISHED_JOBS`].
    pub async fn jobs(&self, app: Option<&str>) -> Result<Vec<Job>> {
        self.list_of("jobs", app).await
    }

    /// One SSH key.
    pub async fn key(&self, id: &str) -> Result<Option<model::Key>> {
        self.lookup(key(format!("keys/{id}"))).await
    }

    /// All SSH keys, newest first.
    pub async fn keys(&self) -> Result<Vec<model::Key>> {
        self.list(&prefix("keys")?).await.map(values)
    }

    /// Is a backup being restored, or was its restore interrupted? Then records may be missing that name other records.
    pub(crate) async fn is_restoring(&self) -> Result<bool> {
        Ok(self.backend.get(&key("restoring")?).await?.is_some())
    }

    /// The services that are registered in the same backend.
    pub(crate) fn registry(&self) -> flynn_discovery::Registry {
        flynn_discovery::Registry::new(Arc::clone(&self.backend))
    }

    /// Follows the desired state: the present one at once, then the newest after every change (a slow reader skips
    /// states, never the last). An `Err` item is the last.
    pub fn watch(&self) -> BoxStream<'static, Result<Catalog>> {
        catalog::follow(&*self.backend)
    }

    async fn read<T: DeserializeOwned>(&self, key: &Key) -> Result<Option<Stored<T>>> {
        self.backend
            .get(key)
            .await?
            .as_ref()
            .map(Stored::parse)
            .transpose()
    }

    /// The record at a key that was made of a caller's text. If the text is not valid in a key, there is no such record.
    async fn lookup<T: DeserializeOwned>(&self, key: Result<Key>) -> Result<Option<T>> {
        let Ok(key) = key else { return Ok(None) };
        Ok(self.read(&key).await?.map(|stored| stored.value))
    }

    /// The entries at these paths below `parent`, in any order. A path that ends with a slash stands for all entries below it.
    fn entries(
        &self,
        parent: &'static str,
        paths: Vec<String>,
    ) -> BoxStream<'_, Result<Vec<Entry>>> {
        let reads = stream::iter(paths).map(move |path| async move {
            let path = format!("{parent}/{path}");
            let entries = if let Some(below) = path.strip_suffix('/') {
                let below = prefix(below)?;
                list_all(&*self.backend, &below).await?
            } else if let Ok(key) = key(&path) {
                Vec::from_iter(self.backend.get(&key).await?)
            } else {
                Vec::new()
            };
            Ok::<_, Error>(entries)
        });
        reads.buffer_unordered(READS).boxed()
    }

    /// All keys under a prefix, also those of records that cannot be read.
    async fn keys_below(&self, prefix: &Prefix) -> Result<Vec<Key>> {
        let entries = list_all(&*self.backend, prefix).await?;
        Ok(entries.into_iter().map(|entry| entry.key).collect())
    }

    /// All records under a prefix, newest first. One that cannot be read hides no other.
    async fn list<T: DeserializeOwned>(&self, prefix: &Prefix) -> Result<Vec<Stored<T>>> {
        let mut entries = list_all(&*self.backend, prefix).await?;
        entries.sort_by(|a, b| b.created.cmp(&a.created).then_with(|| a.key.cmp(&b.key)));
        Ok(entries.iter().filter_map(Stored::readable).collect())
    }

    /// The records below `path` that belong to an app, or all of them, newest first.
    async fn list_of<T: DeserializeOwned>(&self, path: &str, app: Option<&str>) -> Result<Vec<T>> {
        let prefix = app.map_or_else(|| prefix(path), |app| prefix(format!("{path}/{app}")))?;
        self.list(&prefix).await.map(values)
    }

    /// The app with this id or name, or an error that names it.
    async fn existing_app(&self, id_or_name: &str) -> Result<Stored<App>> {
        self.find_app(id_or_name)
            .await?
            .ok_or_else(|| Error::missing(format_args!("app {id_or_name}")))
    }
}

/// A record as it was read.
#[derive(Debug, Clone)]
struct Stored<T> {
    key: Key,
    /// As it is in the store.
    json: Bytes,
    value: T,
    version: Revision,
}

impl<T: DeserializeOwned> Stored<T> {
    fn parse(entry: &Entry) -> Result<Self> {
        let value = serde_json::from_slice(&entry.value).map_err(|source| Error::Damaged {
            what: entry.key.to_string(),
            source,
        })?;
        Ok(Self {
            key: entry.key.clone(),
            json: entry.value.clone(),
            value,
            version: entry.version,
        })
    }

    /// `None` for a record that cannot be read, which is logged.
    fn readable(entry: &Entry) -> Option<Self> {
        let log = |error: &Error| tracing::error!(%error, "a record is left out");
        Self::parse(entry).inspect_err(log).ok()
    }
}

fn values<T>(records: Vec<Stored<T>>) -> Vec<T> {
    records.into_iter().map(|record| record.value).collect()
}

/// A key below `controller/`. Text that is not valid in a key names nothing, so the error is "not found".
fn key(path: impl std::fmt::Display) -> Result<Key> {
    Key::parse(format!("controller/{path}")).map_err(|_| Error::missing("what was asked for"))
}

fn prefix(path: impl std::fmt::Display) -> Result<Prefix> {
    Prefix::parse(format!("controller/{path}/")).map_err(|_| Error::missing("what was asked for"))
}

/// A change of an app's volumes.
pub type VolumeChange<'c> = dyn Fn(&mut Vec<Volume>) -> Result<()> + Send + Sync + 'c;

/// How many records one request reads at once.
const READS: usize = 16;

/// How many events are kept.
pub const MAX_EVENTS: u64 = 10_000;

/// How many jobs of an app that are over are kept on record. Runs of crons count apart, and each cron keeps its last one.
pub const MAX_FINISHED_JOBS: usize = 25;

/// How many deployments of an app that are over are kept on record.
pub const MAX_FINISHED_DEPLOYMENTS: usize = 50;

/// A deployment and how far it is.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeploymentRecord {
    /// What clients see.
    pub deployment: Deployment,
    /// What the next step is decided from.
    #[serde(default)]
    pub rollout: Rollout,
    /// The formation of the old release when it began, which a failure restores.
    #[serde(default)]
    pub before: Option<Formation>,
    /// The formation of the new release when it began, if that had jobs already: see [`Store::fail_deployment`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaled_by_hand: Option<Formation>,
}

/// An event to record.
#[derive(Debug, Clone)]
pub struct NewEvent {
    /// What kind of object it is about.
    pub kind: EventKind,
    /// The app it is about; may be empty.
    pub app: String,
    /// The object's identity.
    pub object_id: String,
    /// The object, or what became of it.
    pub data: Value,
}

impl NewEvent {
    /// An event about `object`.
    ///
    /// # Panics
    ///
    /// When the object cannot be JSON, which everything in [`model`] can.
    #[must_use]
    pub fn new(
        kind: EventKind,
        app: impl Into<String>,
        object_id: impl Into<String>,
        object: &impl Serialize,
    ) -> Self {
        Self {
            kind,
            app: app.into(),
            object_id: object_id.into(),
            data: serde_json::to_value(object).expect("the model is JSON"),
        }
    }
}

/// The right to do a piece of work, for as long as it is renewed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// What was claimed.
    pub name: String,
    /// Tells this claim from earlier and later ones of the same name; the store refuses work under an old one.
    pub token: u64,
    /// The lease that keeps it.
    pub lease: u64,
}
