use std::{collections::BTreeMap, fmt::Write as _, fs, sync::Arc};

use axum::{body::Body, extract::Request};
use flynn_discovery::{
    Backend, LeaderPolicy, Registry, StaticSource,
    backend::{MemoryBackend, RestrictedBackend},
    credentials::Authority,
    http::{Keys, Routes, discovery_router},
};
use flynn_host::{
    blob::{BlobServer, FsBlobStore, HttpBlobStore},
    host::Shutdown,
    runtime::recording::RecordingRuntime,
};
use flynn_router::{MemoryRouteStore, Router};
use flynn_sched::{
    GroupId, Host, HostLink as _, JobId, JobSpec, Namespace, Resources, Transaction,
    cluster::Membership,
    spec::{Port, Service},
};
use http::{Method, StatusCode};
use tokio::sync::watch;
use tower::ServiceExt as _;

use super::*;
use crate::{
    components::datastores::{self, Provider},
    daemon::floating_address::Floating,
    identity::Admissions,
    settings::Settings,
};

const ROLES: [&str; 7] = [
    "controller",
    "datastores",
    "host",
    "receive",
    "router",
    "scheduler",
    "worker",
];

fn identity(role: &str, host: &str) -> Identity {
    Identity {
        role: role.to_owned(),
        host: host.to_owned(),
        admission: 1,
    }
}

fn roles_of_empty_cell() -> Roles {
    Roles::new(DiscoveryCluster::new(Arc::new(MemoryBackend::new())))
}

/// A guarded API, and its routes.
type Api = (axum::Router, Vec<(Method, String, Right)>);

/// All APIs of the two ports of a host, which this starts in `dir`, of a router, and of a provider of databases.
async fn apis(dir: &std::path::Path, roles: &Roles) -> (flynn_host::Host, Vec<Api>) {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let cell = DiscoveryCluster::new(Arc::clone(&backend));
    let host = flynn_host::Host::builder(RecordingRuntime::new()).id("host1");
    let host = host.link(cell.clone()).data_dir(dir).start().await.unwrap();
    let (settings, store) = (Settings::of_test(), Arc::clone(&backend));
    let admissions = Admissions::new(store, cell.clone(), None, dir, &settings, None);
    let backups = FsBlobStore::open(dir.join("backups")).await.unwrap();
    let databases = datastores::routes(Provider::of_test(Arc::clone(&backend), Arc::new(backups)));
    let discovery = discovery_router(Registry::new(Arc::clone(&backend)), backend, None);
    let api = flynn_host::http::router(host.handle().clone());
    let api = api.merge(flynn_host::operator::cell_router(Arc::new(cell)));
    let authority = Authority::generate();
    let own = authority.issue(&identity(Identity::HOST, "host1"));
    let addr = Settings::of_test().addr;
    let floating = Floating::new(addr, own.unwrap(), None, watch::Sender::default());
    let drains = flynn_host::log::LogDrains::new(flynn_host::log::FileLogs::new(dir), dir);
    let api = api.merge(floating.routes()).merge(drains.routes());
    let api = api.merge(flynn_controller::metrics::HistoryFiles::new(dir).routes());
    let routes = Arc::new(MemoryRouteStore::new());
    let router = Router::builder(routes, Arc::new(StaticSource::new())).build();
    let router = flynn_router::api::routes(router.unwrap().monitor());
    let keys = Keys::default().with_policy(roles.clone());
    let guarded = |api: Routes| {
        let rights = api.rights();
        let rights = rights.map(|(method, path, right)| (method.clone(), path.to_owned(), right));
        (rights.collect(), api.guarded(keys.clone()))
    };
    let apis = [discovery.merge(admissions.routes()), api, router, databases].map(guarded);
    let store = FsBlobStore::open(dir.join("blobs")).await.unwrap();
    let blobs = BlobServer::new(Arc::new(store), keys.clone()).router();
    let blobs = axum::Router::new().nest_service(HttpBlobStore::PATH, blobs);
    let blobs = (BlobServer::rights().collect(), blobs);
    let apis = apis.into_iter().chain([blobs]);
    (
        host,
        apis.map(|(rights, router)| (router, rights)).collect(),
    )
}

#[tokio::test]
async fn each_route_is_refused_to_every_role_that_is_not_listed_beside_it() {
    let dir = tempfile::tempdir().unwrap();
    let roles = roles_of_empty_cell();
    let (host, apis) = apis(dir.path(), &roles).await;
    let mut table = BTreeMap::new();
    for (router, routes) in apis {
        for (method, path, right) in routes {
            let mut allowed = Vec::new();
            for role in ROLES {
                let caller = identity(role, "host1");
                if roles.may(&caller, right) {
                    allowed.push(role);
                    continue;
                }
                let request = Request::builder().method(&method).uri(&path);
                let request = request.extension(caller).body(Body::empty()).unwrap();
                let answer = router.clone().oneshot(request).await.unwrap();
                assert_eq!(
                    answer.status(),
                    StatusCode::FORBIDDEN,
                    "{role} {method} {path}"
                );
            }
            table.insert((path, method.to_string()), allowed.join(", "));
        }
    }
    host.shutdown(Shutdown::StopJobs).await;
    let mut text = String::new();
    for ((path, method), allowed) in table {
        let line = format!("{method:6} {path:38} {allowed}");
        writeln!(text, "{}", line.trim_end()).unwrap();
    }
    // Read the difference before you take it over.
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/access.txt");
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        fs::write(file, &text).unwrap();
    }
    let expected = fs::read_to_string(file).unwrap_or_default();
    assert_eq!(text, expected, "UPDATE_EXPECT=1 rewrites {file}");
}

/// Gives host1 a job in this cell, as long as what is returned is kept.
pub(crate) async fn start_on_host1(cell: &DiscoveryCluster, spec: JobSpec) -> Box<dyn Membership> {
    let host = HostId::parse("host1").unwrap();
    let room = Resources {
        cpu_millis: 1000,
        ..Resources::default()
    };
    let mut own = Host::new(host.clone(), room);
    own.addr = "10.0.0.1".to_owned();
    let joined = cell.join(own).await.unwrap();
    let id = JobId::parse("job1").unwrap();
    let job = Job::new(id, GroupId::parse("shop").unwrap(), host, spec);
    let state = cell.snapshot().await.unwrap();
    let started = cell.commit(Transaction::on(&state).start(job)).await;
    assert!(started.is_ok(), "{started:?}");
    joined
}

#[tokio::test]
async fn a_host_registers_itself_and_the_services_of_its_jobs() {
    let cell = DiscoveryCluster::new(Arc::new(MemoryBackend::new()));
    let service = Service {
        name: "shop-web".to_owned(),
        check: None,
    };
    let port = Port {
        service: Some(service),
        ..Port::default()
    };
    let spec = JobSpec {
        ports: vec![port],
        ..JobSpec::default()
    };
    let _joined = start_on_host1(&cell, spec).await;
    let roles = Roles::new(cell);
    let may = |host: &str, key: &str| {
        let host = identity(Identity::HOST, host);
        roles.may_touch(&host, Access::Write, key)
    };
    while roles.state().is_none() {
        sleep(Duration::from_millis(1)).await;
    }
    let own = [
        "services/shop-web/instances/job1-0",
        "services/shop-web/config",
        "services/flynn-host/instances/host1",
    ];
    for key in own {
        assert!(may("host1", key), "{key}");
        assert!(!may("host2", key), "{key}");
    }
    let others = [
        "services/",
        "services/shop-web/",
        "services/shop-web/instances/job1-1",
        "services/shop-web/instances/job2-0",
        "services/shop-web/leader",
        "services/controller/instances/job1-0",
        "services/controller/config",
        "services/flynn-host/instances/host2",
        "network/namespaces/shop/links/blog",
        "network/range",
    ];
    for key in others {
        assert!(!may("host1", key), "{key}");
    }
}

#[tokio::test]
async fn a_worker_gives_addresses_to_its_own_jobs_in_their_own_networks() {
    let cell = DiscoveryCluster::new(Arc::new(MemoryBackend::new()));
    let spec = JobSpec {
        namespace: Namespace::parse("shop").unwrap(),
        ..JobSpec::default()
    };
    let _joined = start_on_host1(&cell, spec).await;
    let roles = Roles::new(cell);
    while roles.state().is_none() {
        sleep(Duration::from_millis(1)).await;
    }
    let (own, other) = (
        identity(Identity::WORKER, "host1"),
        identity(Identity::WORKER, "work2"),
    );
    let shop = "network/namespaces/shop/jobs/10.213.5.2";
    let blog = "network/namespaces/blog/jobs/10.213.5.2";
    let subnet = "network/subnets/10.213.5.0";
    assert!(roles.may_touch(&own, Access::Write, shop));
    assert!(!roles.may_touch(&own, Access::Write, blog));
    assert!(!roles.may_touch(&other, Access::Write, shop));
    let delete = |key| Op::delete(Key::parse(key).unwrap());
    for key in [shop, blog, subnet] {
        assert!(roles.may_touch(&own, Access::Delete, key), "{key}");
        // Whose the subnet is tells who may.
        let claim = roles.claim(&own, &delete(key));
        assert_eq!(claim, Claim::Named(Key::parse(subnet).unwrap()));
    }
    let filled = Op::put(Key::parse(shop).unwrap(), "ballast");
    assert_eq!(roles.claim(&own, &filled), Claim::Other);
    assert!(roles.may_touch(&own, Access::Write, subnet));
    roles.know_jobs(AddressRange::DEFAULT);
    for key in [
        "network/subnets/",
        "network/subnets/10.213.5.1",
        "network/subnets/99.1.1.0",
    ] {
        assert!(!roles.may_touch(&own, Access::Write, key), "{key}");
    }
    let links = delete("network/namespaces/shop/links/blog");
    let claim = roles.claim(&identity("controller", "host1"), &links);
    assert_eq!(claim, Claim::Nothing);
}

#[tokio::test]
async fn a_worker_registers_only_what_is_at_its_own_addresses() {
    let cell = DiscoveryCluster::new(Arc::new(MemoryBackend::new()));
    let _joined = start_on_host1(&cell, JobSpec::default()).await;
    let roles = Roles::new(cell);
    while roles.state().is_none() {
        sleep(Duration::from_millis(1)).await;
    }
    let at = |role: &str, addr: &str| {
        let caller = identity(role, "host1");
        let instance = Instance::new("job1-0", addr, "http").unwrap();
        let instance = instance.with_attribute("FLYNN_JOB_ID", "host1-job1");
        let key = Key::parse("services/shop-web/instances/job1-0").unwrap();
        roles.claim(
            &caller,
            &Op::put(key, serde_json::to_vec(&instance).unwrap()),
        )
    };
    let worker = |addr| at(Identity::WORKER, addr);
    assert_eq!(worker("10.0.0.1:8001"), Claim::Nothing);
    assert_eq!(worker("10.213.5.2:8080"), Claim::Other);
    roles.know_jobs(AddressRange::DEFAULT);
    let subnet = Key::parse("network/subnets/10.213.5.0").unwrap();
    assert_eq!(worker("10.213.5.2:8080"), Claim::Named(subnet));
    let instance = Instance::new("host1", "10.0.0.1:1113", "http").unwrap();
    let key = Key::parse("services/flynn-host/instances/host1").unwrap();
    let caller = identity(Identity::WORKER, "host1");
    let itself = Op::put(key.clone(), serde_json::to_vec(&instance).unwrap());
    assert_eq!(roles.claim(&caller, &itself), Claim::Nothing);
    // Its instances are found by this attribute when their jobs are gone.
    for job in ["", "host2-job1", "host1-job2"] {
        let key = Key::parse("services/shop-web/instances/job1-0").unwrap();
        let disguised = instance.clone().with_attribute("FLYNN_JOB_ID", job);
        let put = Op::put(key, serde_json::to_vec(&disguised).unwrap());
        assert_eq!(roles.claim(&caller, &put), Claim::Other, "{job}");
    }
    let instance = instance.with_attribute(RegistryPeers::ATTRIBUTE, "");
    let serves_blobs = Op::put(key, serde_json::to_vec(&instance).unwrap());
    assert_eq!(roles.claim(&caller, &serves_blobs), Claim::Other);
    for others in [
        "10.0.0.2:8001",
        "127.0.0.1:1113",
        "169.254.169.254:80",
        "[::ffff:169.254.169.254]:80",
        "metadata.internal:80",
    ] {
        assert_eq!(worker(others), Claim::Other, "{others}");
        assert_eq!(at(Identity::HOST, others), Claim::Nothing);
    }
}

#[test]
fn a_worker_creates_services_but_neither_changes_nor_deletes_them() {
    let (roles, worker) = (roles_of_empty_cell(), identity(Identity::WORKER, "work1"));
    let key = Key::parse("services/flynn-host/config").unwrap();
    let put = |leader| {
        let config = ServiceConfig::new(leader);
        Op::put(key.clone(), serde_json::to_vec(&config).unwrap())
    };
    let usual = put(LeaderPolicy::default());
    assert_eq!(roles.claim(&worker, &usual), Claim::Nothing);
    for op in [put(LeaderPolicy::Manual), Op::delete(key.clone())] {
        assert_eq!(roles.claim(&worker, &op), Claim::Other, "{op:?}");
    }
}

#[test]
fn a_host_keeps_one_short_status_of_each_of_its_jobs() {
    let roles = roles_of_empty_cell();
    let write = |role: &str, length: usize| {
        let caller = identity(role, "host1");
        let key = Key::parse("cell/status/host1/job1").unwrap();
        roles.claim(&caller, &Op::put(key, vec![b' '; length]))
    };
    let job = Key::parse("cell/jobs/host1/job1").unwrap();
    for role in [Identity::HOST, Identity::WORKER] {
        assert_eq!(write(role, 200), Claim::Exists(job.clone()));
        assert_eq!(write(role, MAX_RECORD_BYTES + 1), Claim::Other);
    }
    assert_eq!(write("scheduler", 200), Claim::Nothing);
}

#[test]
fn a_host_cannot_hide_a_job_by_deleting_its_status() {
    let roles = roles_of_empty_cell();
    let key = Key::parse("cell/status/host1/job1").unwrap();
    let leased = Op::Put {
        key: key.clone(),
        value: "{}".into(),
        lease: Some(flynn_discovery::backend::LeaseId(7)),
    };
    let worker = identity(Identity::WORKER, "host1");
    let scheduler = identity("scheduler", "host1");
    for op in [Op::delete(key), leased] {
        assert_eq!(roles.claim(&worker, &op), Claim::Other);
        assert_eq!(roles.claim(&scheduler, &op), Claim::Nothing);
    }
}

#[tokio::test]
async fn a_part_of_the_platform_ends_only_its_own_leases() {
    let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let roles = Arc::new(roles_of_empty_cell());
    let seen_by = |role, host| -> Arc<dyn Backend> {
        let (store, roles) = (Arc::clone(&store), Arc::clone(&roles));
        Arc::new(RestrictedBackend::new(store, roles, identity(role, host)))
    };
    let ends = async |role, holder: &dyn Backend| {
        let lease = holder.grant(Duration::from_secs(60)).await.unwrap().id;
        let _ = seen_by(role, "host1").revoke(lease).await;
        store.keep_alive(lease).await.is_err()
    };
    for role in ROLES.into_iter().chain([OPERATOR]) {
        let is_operator = role == OPERATOR;
        assert!(ends(role, &*seen_by(role, "host1")).await, "{role}");
        let of_other_host = ends(role, &*seen_by(role, "host2")).await;
        assert_eq!(of_other_host, is_operator, "{role}");
        let of_database = ends(role, &*seen_by("datastores", "host1")).await;
        assert_eq!(of_database, is_operator || role == "datastores", "{role}");
        // A server's daemon gets its leases from the store itself.
        let of_server = ends(role, &*store).await;
        assert_eq!(of_server, is_operator || role == Identity::HOST, "{role}");
    }

    // A record without a role names no holder.
    let lease = store.grant(Duration::from_secs(60)).await.unwrap().id;
    let key = Key::parse(format!("leases/{lease}")).unwrap();
    let named = vec![Op::put(key, r#"{"host":"host1"}"#)];
    store.commit(vec![], named).await.unwrap();
    let [own, other] = ["host1", "host2"].map(|host| seen_by("controller", host));
    own.keep_alive(lease).await.unwrap_err();
    other.keep_alive(lease).await.unwrap_err();
}

#[test]
fn databases_register_under_no_name_of_an_app() {
    let (roles, caller) = (roles_of_empty_cell(), identity("datastores", "host1"));
    let may = |service| {
        let key = format!("services/{service}/instances/1");
        roles.may_touch(&caller, Access::Write, &key)
    };
    assert!(may("redis-db0a1b"));
    assert!(!may("redis-cache-web") && !may("redis-db0a1b-web"));
}

#[tokio::test]
async fn a_worker_reads_what_its_own_jobs_need() {
    let roles = roles_of_empty_cell();
    let worker = identity(Identity::WORKER, "work1");
    let may = |access, keys| roles.may_touch(&worker, access, keys);
    for own in [
        "cell/hosts/work1",
        "cell/jobs/work1/",
        "cell/jobs/work1/job",
        "cell/specs/0123456789abcdef0123456789abcdef",
        "cell/status/work1/",
        "identity/hosts/",
        "services/shop-web/instances/",
    ] {
        assert!(may(Access::Read, own), "{own}");
    }
    for others in [
        "",
        "cell/",
        "cell/groups/shop",
        "cell/hosts/",
        "cell/jobs/",
        "cell/jobs/work10/",
        "cell/specs/",
        "cell/specs/0123456789abcdef0123456789abcdef/",
        "cell/status/host1/job",
        "controller/state/apps/",
        "drains/",
        "drains/apps/shop/",
        "identity/",
        "identity/authority",
        "identity/tokens/",
        "leases/7",
        "router/routes/",
    ] {
        assert!(!may(Access::Read, others), "{others}");
    }
    for others in [
        "cell/jobs/work1/job",
        "cell/specs/0123456789abcdef0123456789abcdef",
        "cell/status/host1/job",
        "cell/workers/work1",
        "identity/hosts/work1",
        "leases/7",
    ] {
        assert!(!may(Access::Write, others), "{others}");
    }
    assert!(may(Access::Write, "cell/status/work1/job"));
}

#[tokio::test]
async fn a_host_writes_its_own_status_and_no_others() {
    let roles = roles_of_empty_cell();
    let host = identity(Identity::HOST, "host1");
    let may = |access, keys| roles.may_touch(&host, access, keys);
    for own in ["cell/hosts/host1", "cell/status/host1/job"] {
        assert!(may(Access::Write, own), "{own}");
    }
    for other in [
        "",
        "cell/",
        "cell/hosts/host10",
        "cell/status/host2/job",
        "cell/jobs/host1/job",
        "identity/hosts/host1",
        "controller/keys/1",
    ] {
        assert!(!may(Access::Write, other), "{other}");
    }
    for secret in [
        "",
        "identity/",
        "identity/authority",
        "controller/",
        "router/keys/",
    ] {
        assert!(!may(Access::Read, secret), "{secret}");
    }
}

#[tokio::test]
async fn only_controllers_have_the_account_with_an_authority() {
    let roles = roles_of_empty_cell();
    for role in ROLES {
        let caller = identity(role, "host1");
        let may = |key| roles.may_touch(&caller, Access::Read, key);
        assert_eq!(may("router/acme/account"), role == "controller", "{role}");
        let answers = ["controller", "router"].contains(&role);
        assert_eq!(may("router/challenges/"), answers, "{role}");
    }
}
