//! The servers that have a database, and what controllers ask of them: backups, fail-over and upgrades.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};

use axum::extract::{Query, State};
use flynn_appliance::{
    Archive, Backups, Error, Mariadb, Member, Mongodb, Postgres, Redis, Settings, Status,
    go_on_alone,
};
use flynn_controller::{
    model::{Primary, Rewind, Rewound, Time, Upgrade, Upgraded},
    provider::{DatabaseId, DatabaseStatus},
};
use flynn_discovery::{
    Backend, InstanceId, Registry, ServiceName,
    backend::{Claim, Prefix, list_all},
    http::{Failure, Json, Secret, metrics::Metrics},
};
use flynn_host::blob::BlobStore;
use flynn_sched::remote::network::{NetworkKey, server_gateways};
use tokio::{sync::watch, time::sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{Kind, Provider, derived, name_of};
use crate::identity;

/// A primary with its copies, and their backups.
#[derive(Debug)]
pub(crate) struct Cluster {
    kind: Kind,
    /// Its leader is the primary.
    pub(crate) service: ServiceName,
    pub(super) secret: Secret,
    pub(crate) archive: Archive,
}

impl Cluster {
    /// The cluster of the database `name`. Each Redis has its own; the databases of other kinds share one.
    pub(crate) fn of(
        kind: Kind,
        name: &str,
        secret: &Secret,
        blobs: &Arc<dyn BlobStore>,
    ) -> flynn_discovery::Result<Self> {
        let service = Self::service_of(kind, name)?;
        let secret = match kind {
            // Apps must not pass for members.
            Kind::Redis => Secret::new(derived(secret, &format!("members of {name}"))),
            _ => secret.clone(),
        };
        let archive = Archive::new(Arc::clone(blobs), &service, secret.clone());
        Ok(Self {
            kind,
            service,
            secret,
            archive,
        })
    }

    /// The service whose leader is the primary of the database `name`.
    pub(crate) fn service_of(kind: Kind, name: &str) -> flynn_discovery::Result<ServiceName> {
        match kind {
            Kind::Redis => super::redis::service(name),
            _ => ServiceName::parse(kind.name()),
        }
    }

    /// Makes and restores backups without being a member. Spare servers run in `dir`; those of MongoDB are `mongod`, if it is named.
    pub(crate) fn backups(
        &self,
        dir: &Path,
        mongod: Option<&Path>,
    ) -> Result<Arc<dyn Backups>, Error> {
        let unused = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let (secret, archive) = (self.secret.clone(), self.archive.clone());
        Ok(match self.kind {
            Kind::Postgres => Arc::new(Postgres::new(dir, unused, secret)?.with_archive(archive)),
            Kind::Mariadb => Arc::new(Mariadb::new(dir, unused, secret)?.with_archive(archive)),
            Kind::Mongodb => {
                Arc::new(Mongodb::new(dir, unused, secret, mongod)?.with_archive(archive))
            }
            Kind::Redis => Arc::new(Redis::new(dir, unused, secret)?.with_archive(archive)),
        })
    }

    /// The address of the primary.
    pub(crate) async fn primary(&self, store: &Arc<dyn Backend>) -> anyhow::Result<String> {
        let primary = Registry::new(Arc::clone(store))
            .leader(&self.service)
            .await?;
        let (service, app) = (&self.service, self.kind.name());
        let none = || {
            anyhow::anyhow!(
                "{service} has no primary: try again in a minute; an admin sees why with `flynn -a {app} log`"
            )
        };
        Ok(primary.ok_or_else(none)?.addr)
    }

    /// Starts this host's member. With `is_alone`, a new cluster takes writes before it has a copy.
    pub(super) fn join(
        &self,
        store: &Arc<dyn Backend>,
        server: Arc<dyn Backups>,
        is_alone: bool,
    ) -> Result<Running, Error> {
        let settings = Settings::new(self.service.clone());
        let settings = if is_alone {
            settings.singleton()
        } else {
            settings
        };
        let member = Member::start(Arc::clone(store), settings, Arc::clone(&server) as _)?;
        let status = member.status();
        let (store, service) = (Arc::clone(store), self.service.clone());
        let chores = tokio::spawn(async move {
            let alone = outlive_removals(&*store, &service, server.id(), status.clone());
            tokio::join!(
                alone,
                explain_waits(&service, status.clone()),
                explain_refusals(&service, status.clone()),
                server.keep_backups(status)
            );
        });
        let chores = AbortOnDropHandle::new(chores);
        Ok(Running { member, chores })
    }
}

/// Has the member `id` take writes alone whenever its host is the cell's only server: no copy will come.
async fn outlive_removals(
    store: &dyn Backend,
    service: &ServiceName,
    id: &InstanceId,
    mut status: watch::Receiver<Status>,
) {
    let needs_copy = |status: &Status| {
        status.peers.len() == 1 && !status.state.as_ref().is_some_and(|it| it.is_singleton)
    };
    let mut has_warned = false;
    while status.wait_for(needs_copy).await.is_ok() {
        let state = status.borrow().state.clone();
        let may_lack_writes =
            state.is_some_and(|it| it.primary != *id && it.sync.as_ref() != Some(id));
        let changed = async {
            let is_last = identity::has_one_server(store).await?;
            anyhow::Ok((is_last, is_last && go_on_alone(store, service, id).await?))
        };
        match changed.await {
            Ok((_, true)) => tracing::warn!(%service, "one server is left: writes have no copy"),
            Ok((true, false)) if may_lack_writes && !has_warned => {
                has_warned = true;
                tracing::error!(
                    %service,
                    "the database stays down, because the last server was neither its primary nor its synchronous copy and may lack writes: make a backup, and restore it into a new cell with `flynn-host restore`"
                );
            }
            Ok(_) => {}
            Err(error) => tracing::info!(%service, %error, "cannot decide whether to go on alone"),
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Logs why the cluster is down, each time that it loses all members with its latest writes.
async fn explain_waits(service: &ServiceName, mut status: watch::Receiver<Status>) {
    let waits = |it: &Status| !it.peers.is_empty() && it.lacks_latest_data();
    while status.wait_for(waits).await.is_ok() {
        tracing::error!(
            %service,
            "the database waits for the member that has all writes, which may only be restarting: if this lasts, start or undrain the servers that are not up in `flynn-host list`, and do not remove them; if one is gone for good, make a backup, and restore it into a new cell"
        );
        let _ = status.wait_for(|it| !waits(it)).await;
    }
}

/// Logs why the cluster takes no writes, each time that it loses its last copy.
async fn explain_refusals(service: &ServiceName, mut status: watch::Receiver<Status>) {
    let refuses = |it: &Status| {
        let needs_copy = it.state.as_ref().is_some_and(|state| !state.is_singleton);
        needs_copy && it.peers.len() == 1 && !it.lacks_latest_data()
    };
    while status.wait_for(refuses).await.is_ok() {
        tracing::warn!(
            %service,
            "the database takes no writes while it runs on only one server: start or undrain another; if the others are gone for good, take them out with `flynn-host remove`"
        );
        let _ = status.wait_for(|it| !refuses(it)).await;
    }
}

/// The clusters that would lack their latest writes without the members on some servers. `gone` has the id and the address of each.
pub(crate) async fn waiting_clusters(
    store: &Arc<dyn Backend>,
    gone: &[&str],
) -> anyhow::Result<Vec<String>> {
    affected_clusters(store, gone, |_, after| after.lacks_latest_data()).await
}

/// The clusters in use that would lose a member with the servers in `gone`, and then lack the two that writes need.
pub(crate) async fn clusters_without_reserve(
    store: &Arc<dyn Backend>,
    gone: &[&str],
) -> anyhow::Result<Vec<String>> {
    let mut short = Vec::new();
    for service in affected_clusters(store, gone, lacks_reserve).await? {
        let name = ServiceName::parse(service.as_str())?;
        if has_database(store, &name, |it| it.removed_at.is_none()).await? {
            short.push(service);
        }
    }
    Ok(short)
}

/// The clusters of a kind that would lack the two members that writes need without the member at `addr`, in use or not.
pub(super) async fn clusters_that_need(
    store: &dyn Backend,
    kind: Kind,
    addr: IpAddr,
) -> anyhow::Result<Vec<String>> {
    let mut needy = Vec::new();
    for service in services(store).await? {
        if service.as_str().starts_with(kind.name()) {
            let status = Status::read(store, &service).await?;
            let mut after = status.clone();
            let is_here = |peer: &str| peer.parse().is_ok_and(|it: SocketAddr| it.ip() == addr);
            after.peers.retain(|peer| !is_here(&peer.addr));
            // One that is down for good must not hold up the others.
            let is_needy = lacks_reserve(&status, &after) && !status.lacks_latest_data();
            needy.extend(is_needy.then(|| service.to_string()));
        }
    }
    Ok(needy)
}

/// Does a member leave between `now` and `after` that writes need? They need two others that are in the chain and attached.
/// A primary or sync that stays must be one of them, or a fail-over is still under way.
fn lacks_reserve(now: &Status, after: &Status) -> bool {
    let Some(state) = now.state.as_ref().filter(|it| !it.is_singleton) else {
        return false;
    };
    let has = |status: &Status, id: &InstanceId| status.peers.iter().any(|it| it.id == *id);
    let leaves = |id: &InstanceId| has(now, id) && !has(after, id);
    let is_fit = |id| after.is_fit(id);
    // The copies behind one that lags look fit, and lack the same writes. A new primary or sync applies those first.
    let is_behind = |id: &InstanceId| now.peers.iter().any(|it| it.id == *id && it.is_behind);
    let stalls = state.chain().take(2).any(leaves) && state.chain().take(3).any(is_behind);
    let has_reserve = state.sync.is_some()
        && !stalls
        && state.chain().take(2).all(|id| leaves(id) || is_fit(id))
        && state.chain().filter(|id| is_fit(id)).count() >= 2;
    after.peers.len() < now.peers.len() && !has_reserve
}

/// The services of all clusters that were founded.
async fn services(store: &dyn Backend) -> anyhow::Result<Vec<ServiceName>> {
    let prefix = Prefix::parse("datastores/")?;
    let entries = list_all(store, &prefix).await?;
    let names = entries.iter();
    let names = names.filter_map(|it| prefix.strip(&it.key)?.strip_suffix("/state"));
    Ok(names.filter_map(|it| ServiceName::parse(it).ok()).collect())
}

/// The clusters for which `is_affected` holds, given their status now and without the servers in `gone`.
async fn affected_clusters(
    store: &Arc<dyn Backend>,
    gone: &[&str],
    is_affected: fn(&Status, &Status) -> bool,
) -> anyhow::Result<Vec<String>> {
    // A member listens at the gateway of its server's subnet, unless the server has a loopback address.
    let mut subnets = list_all(&**store, &NetworkKey::subnets()).await?;
    subnets.retain(|it| Claim::owner(&it.value).is_some_and(|host| gone.contains(&host.as_str())));
    let gateways = server_gateways(&subnets, &[]);
    let is_gone = |addr: &str| {
        addr.parse().is_ok_and(|it: SocketAddr| {
            gone.contains(&&*it.ip().to_string())
                || matches!(it, SocketAddr::V4(it) if gateways.contains(it.ip()))
        })
    };
    let mut affected = Vec::new();
    for service in services(&**store).await? {
        let status = Status::read(&**store, &service).await?;
        // A stopped cluster needs the same members when it starts again. Only a deleted Redis never starts again.
        if !status.peers.is_empty()
            || Kind::named(service.as_str()).is_some()
            || has_database(store, &service, |_| true).await?
        {
            let mut after = status.clone();
            // Their leases may not have ended yet.
            after.peers.retain(|peer| !is_gone(&peer.addr));
            affected.extend(is_affected(&status, &after).then(|| service.to_string()));
        }
    }
    Ok(affected)
}

/// Has the cluster `service` a database for which `counts` holds? Removed ones are offered too, until they are deleted.
async fn has_database(
    store: &Arc<dyn Backend>,
    service: &ServiceName,
    counts: fn(&flynn_controller::model::Resource) -> bool,
) -> anyhow::Result<bool> {
    let apps = flynn_controller::Store::new(Arc::clone(store));
    let (providers, resources) = (apps.providers().await?, apps.resources().await?);
    Ok(resources.iter().any(|resource| {
        counts(resource)
            && Kind::of(resource, &providers)
                .and_then(|kind| Cluster::service_of(kind, &resource.external_id).ok())
                .is_some_and(|it| it == *service)
    }))
}

/// A member, and the task that makes its backups and follows removals of servers.
pub(super) struct Running {
    member: Member,
    chores: AbortOnDropHandle<()>,
}

impl Running {
    pub(super) async fn shutdown(self) {
        drop(self.chores);
        self.member.shutdown().await;
    }
}

pub(super) async fn status(
    State(provider): State<Provider>,
    Query(which): Query<DatabaseId>,
) -> Result<Json<DatabaseStatus>, Failure> {
    let name = name_of(which)?;
    let cluster = provider.cluster(&name)?;
    let verified = cluster.archive.verified_at(&name).await;
    let backup_at = verified.map_err(refused)?.map(Time::from_millis);
    let (has_primary, copies) = health(&provider.store, &cluster.service).await?;
    let servers = identity::servers(&*provider.store).await.map(|it| it.len());
    // With a third member, one can go while the other two take writes.
    let wanted = servers.map_err(refused)?.min(3);
    Ok(Json(DatabaseStatus {
        backup_at,
        has_primary: Some(has_primary),
        has_copies: Some(1 + copies >= wanted),
    }))
}

/// Whether the cluster has a primary that takes writes, and how many copies.
async fn health(store: &Arc<dyn Backend>, service: &ServiceName) -> Result<(bool, usize), Failure> {
    let leader = Registry::new(Arc::clone(store)).leader(service).await?;
    let status = Status::read(&**store, service).await.map_err(refused)?;
    Ok((leader.is_some() && !status.lacks_sync(), status.copies()))
}

/// The members of each cluster of this kind, and whether it has a primary.
pub(super) async fn metrics(State(provider): State<Provider>) -> Result<Metrics, Failure> {
    let (prefix, mut members) = (Prefix::parse("datastores/")?, BTreeMap::new());
    for entry in list_all(&*provider.store, &prefix).await? {
        let key = prefix.strip(&entry.key).and_then(|key| key.split_once('/'));
        if let Some((service, rest)) = key
            && service.starts_with(provider.kind.name())
            && (rest == "state" || rest.starts_with("peers/"))
        {
            *members.entry(ServiceName::parse(service)?).or_default() += f64::from(rest != "state");
        }
    }
    let mut metrics = Metrics::default();
    for (service, count) in members {
        let (has_primary, _) = health(&provider.store, &service).await?;
        let labels = [("cluster", service.as_str())];
        let family = metrics.gauge("flynn_database_members", "Live members of a cluster.");
        family.add(&labels, count);
        let family = metrics.gauge(
            "flynn_database_has_primary",
            "1 if a cluster has a primary that takes writes.",
        );
        family.add(&labels, has_primary.into());
    }
    Ok(metrics)
}

pub(super) async fn rewind(
    State(provider): State<Provider>,
    Query(which): Query<DatabaseId>,
    Json(to): Json<Rewind>,
) -> Result<Json<Rewound>, Failure> {
    let name = name_of(which)?;
    let cluster = provider.cluster(&name)?;
    let backups = provider.databases.backups(&cluster).map_err(refused)?;
    let turn = match provider.kind {
        // It takes turns by itself, and only for the part that an app cannot prolong.
        Kind::Postgres => None,
        _ => Some(provider.restoring.lock_owned().await),
    };
    let primary = cluster.primary(&provider.store).await.map_err(refused)?;
    // In a task, so that a client that goes away leaves no database half restored.
    let restoring = tokio::spawn(async move {
        let restored = backups
            .restore_at(&primary, &name, &to.at.to_string())
            .await;
        tracing::info!(name, ?restored, "a restore has ended");
        drop(turn);
        restored
    });
    let restored = restoring.await.map_err(refused)?.map_err(refused)?;
    let times = Time::parse(&restored.to).zip(Time::parse(&restored.undo));
    let (at, undo) =
        times.ok_or_else(|| refused(anyhow::anyhow!("{restored:?} names no times")))?;
    let no_undo = restored.no_undo;
    Ok(Json(Rewound { at, undo, no_undo }))
}

pub(super) async fn fail_over(
    State(provider): State<Provider>,
    Query(which): Query<DatabaseId>,
) -> Result<Json<Primary>, Failure> {
    let service = provider.cluster(&name_of(which)?)?.service;
    let primary = flynn_appliance::fail_over(&*provider.store, &service).await;
    let addr = primary.map_err(refused)?.addr;
    Ok(Json(Primary { addr }))
}

pub(super) async fn upgrade(
    State(provider): State<Provider>,
    Query(which): Query<DatabaseId>,
    Json(upgrade): Json<Upgrade>,
) -> Result<Json<Upgraded>, Failure> {
    let service = provider.cluster(&name_of(which)?)?.service;
    let version = flynn_appliance::upgrade(&*provider.store, &service, upgrade.trusts_apps).await;
    let version = version.map_err(refused)?.to_string();
    Ok(Json(Upgraded { version }))
}

/// A final error: the controller does not repeat the request at the provider on another host.
fn refused(error: impl Into<anyhow::Error>) -> Failure {
    Failure::validation("", &format!("{:#}", error.into()))
}

#[cfg(test)]
mod tests {
    use flynn_discovery::backend::{Condition, Key, MemoryBackend};
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_cluster_waits_if_only_copies_are_left_that_may_lack_writes() {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let put = async |key: String, value: serde_json::Value| {
            let key = Key::parse(format!("datastores/{key}")).unwrap();
            store
                .put(&key, value.to_string().into(), Condition::Any)
                .await
                .unwrap();
        };
        for (service, sync) in [("growing", None), ("replicated", Some("2"))] {
            put(
                format!("{service}/state"),
                json!({ "generation": 2, "primary": "1", "sync": sync }),
            )
            .await;
            for id in ["1", "2", "3"] {
                let peer =
                    json!({ "id": id, "addr": format!("10.0.0.{id}:5432"), "is_online": true });
                put(format!("{service}/peers/{id}"), peer).await;
            }
        }
        let without = async |gone| waiting_clusters(&store, gone).await.unwrap().join(" ");
        assert_eq!(without(&["10.0.0.2"][..]).await, "");
        assert_eq!(without(&["10.0.0.1"]).await, "growing");
        assert_eq!(
            without(&["10.0.0.1", "10.0.0.2"]).await,
            "growing replicated"
        );
        assert_ne!(without(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]).await, "");
    }

    #[tokio::test]
    async fn a_cluster_in_use_spares_a_member_only_if_two_others_have_its_data() {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let put = async |key: &str, value: serde_json::Value| {
            let (key, value) = (Key::parse(key).unwrap(), value.to_string().into());
            store.put(&key, value, Condition::Any).await.unwrap();
        };
        let is_short = async |gone: &str| {
            let short = clusters_without_reserve(&store, &[gone]).await.unwrap();
            !short.is_empty()
        };
        for id in ["1", "2", "3"] {
            let peer = json!({ "id": id, "addr": format!("10.0.0.{id}:5432"), "is_online": true });
            put(&format!("datastores/postgres/peers/{id}"), peer).await;
        }
        let key = "datastores/postgres/state";
        let pair = json!({ "generation": 2, "primary": "1", "sync": "2" });
        put(key, pair).await;
        assert!(!is_short("10.0.0.1").await, "no app uses it");

        let url = "discovery://datastores/postgres";
        let provider = json!({ "id": "postgres", "name": "postgres", "url": url });
        put("controller/providers/postgres", provider).await;
        let resource = json!({ "id": "dbblog", "name": "dbblog", "provider": "postgres", "external_id": "dbblog" });
        put("controller/resources/dbblog", resource).await;
        assert!(is_short("10.0.0.1").await);
        assert!(!is_short("10.0.0.3").await, "it does not follow");

        let no_pair = json!({ "generation": 3, "primary": "1", "sync": null });
        put(key, no_pair).await;
        assert!(is_short("10.0.0.2").await, "writes wait for its copy");
        assert!(!is_short("10.0.0.4").await, "it has no member");

        let alone = json!({ "generation": 1, "primary": "1", "sync": null, "is_singleton": true });
        put(key, alone).await;
        assert!(!is_short("10.0.0.2").await, "writes need no copy");

        let three = json!({ "generation": 2, "primary": "1", "sync": "2", "asyncs": ["3"] });
        put(key, three).await;
        assert!(!is_short("10.0.0.1").await);

        let copying =
            json!({ "id": "2", "addr": "10.0.0.2:5432", "is_online": true, "is_detached": true });
        put("datastores/postgres/peers/2", copying).await;
        assert!(is_short("10.0.0.1").await, "its sync gets all data anew");

        let lagging =
            json!({ "id": "2", "addr": "10.0.0.2:5432", "is_online": true, "is_behind": true });
        put("datastores/postgres/peers/2", lagging).await;
        assert!(is_short("10.0.0.2").await, "the next copy lags as much");
    }

    #[tokio::test]
    async fn a_member_at_the_gateway_of_a_subnet_is_gone_with_its_host() {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let put = async |key: String, value: serde_json::Value| {
            let (key, value) = (Key::parse(key).unwrap(), value.to_string().into());
            store.put(&key, value, Condition::Any).await.unwrap();
        };
        let state = json!({ "generation": 2, "primary": "1", "sync": null });
        put("datastores/growing/state".to_owned(), state).await;
        for id in ["1", "2"] {
            let holder = json!({ "host": format!("server{id}") });
            put(format!("network/subnets/10.213.{id}.0"), holder).await;
            let peer =
                json!({ "id": id, "addr": format!("10.213.{id}.1:5432"), "is_online": true });
            put(format!("datastores/growing/peers/{id}"), peer).await;
        }
        let without = async |gone| waiting_clusters(&store, gone).await.unwrap().join(" ");
        assert_eq!(without(&["server2", "10.0.0.2"][..]).await, "");
        assert_eq!(without(&["server1", "10.0.0.1"]).await, "growing");
    }

    #[tokio::test]
    async fn a_cluster_without_members_waits_unless_it_is_a_deleted_redis() {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let put = async |key: String, value: serde_json::Value| {
            let (key, value) = (Key::parse(key).unwrap(), value.to_string().into());
            store.put(&key, value, Condition::Any).await.unwrap();
        };
        for service in [
            "mariadb",
            "postgres",
            "redis-dbkept",
            "redis-dbold",
            "redis-dbshop",
        ] {
            let state = json!({ "generation": 2, "primary": "1", "sync": "2" });
            put(format!("datastores/{service}/state"), state).await;
        }
        for (kind, name) in [("postgres", "dbblog"), ("redis", "dbshop")] {
            let url = format!("discovery://datastores/{kind}");
            let provider = json!({ "id": kind, "name": kind, "url": url });
            put(format!("controller/providers/{kind}"), provider).await;
            let resource =
                json!({ "id": name, "name": name, "provider": kind, "external_id": name });
            put(format!("controller/resources/{name}"), resource).await;
        }
        let now = Time::now();
        let removed = json!({ "id": "dbkept", "name": "dbkept", "provider": "redis", "external_id": "dbkept", "removed_at": now });
        put("controller/resources/dbkept".to_owned(), removed).await;
        let waiting = waiting_clusters(&store, &["10.0.0.1"]).await.unwrap();
        assert_eq!(
            waiting,
            ["mariadb", "postgres", "redis-dbkept", "redis-dbshop"]
        );
    }
}
