//! What a real router tells the controller: for `flynn top`, and of canaries.

use std::{future::pending, sync::Arc, time::Duration};

use flynn_controller::{
    Platform,
    http::{Routers, Secret},
    model::{App, AppLoad},
    reconcile::META_TRIAL,
};
use flynn_discovery::{
    Instance, RegisterOptions, Registration, Registry, ServiceName,
    http::{Client, Health, Keys, serve, status_route},
};
use flynn_router::{DiscoveryRouteStore, Router, api};
use flynn_sched::{Cluster as _, ClusterState, Job};
use serde_json::Value;
use tokio::{net::TcpListener, task::JoinSet, time::timeout};

use crate::{
    cli::User,
    world::{DEADLINE, World, controller_of, release_of, scale_to},
};

/// A real router before a world's services, and the platform that asks it.
struct Edge {
    registry: Registry,
    platform: Platform,
    url: String,
    tasks: JoinSet<()>,
    registrations: Vec<Registration>,
}

impl Edge {
    async fn of(world: &World) -> Self {
        let registry = Registry::new(Arc::clone(&world.backend));
        let edge = listen().await;
        let routers = Routers::new(registry.clone(), Secret::new("of-routers"));
        let mut all = Self {
            platform: world.platform.clone().with_routers(routers),
            url: format!("http://{}", edge.local_addr().unwrap()),
            registry: registry.clone(),
            tasks: JoinSet::new(),
            registrations: Vec::new(),
        };
        let routes = DiscoveryRouteStore::new(Arc::clone(&world.backend));
        let router = Router::builder(Arc::new(routes), Arc::new(registry));
        let router = router.build().unwrap();
        let keys = Keys::new(vec![Secret::new("of-routers")]);
        let api = api::routes(router.monitor()).guarded(keys);
        all.serve(Routers::SERVICE, "1", None, api).await;
        all.tasks.spawn(router.run(vec![edge], pending()));
        all
    }

    /// Serves this as an instance of a service.
    async fn serve(
        &mut self,
        service: &str,
        id: &str,
        trial_percent: Option<&str>,
        answers: impl Into<axum::Router>,
    ) {
        let listener = listen().await;
        let addr = listener.local_addr().unwrap().to_string();
        let mut instance = Instance::new(id, addr, "http").unwrap();
        if let Some(percent) = trial_percent {
            instance = instance.with_attribute("trial_percent", percent);
        }
        let service = ServiceName::parse(service).unwrap();
        let options = RegisterOptions::default();
        let registered = self.registry.register(&service, instance, options);
        self.registrations.push(registered.await.unwrap());
        let answers = answers.into();
        self.tasks
            .spawn(async { serve(listener, answers, pending()).await.unwrap() });
    }
}

async fn listen() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

#[tokio::test]
async fn top_shows_what_goes_through_the_routes_of_an_app() {
    let mut world = World::with_hosts(0).await;
    for name in ["blog", "idle"] {
        world.platform.create_app(App::named(name)).await.unwrap();
    }
    let mut edge = Edge::of(&world).await;
    let well = status_route("dev", async || Health::healthy());
    edge.serve("blog-web", "1", None, well).await;
    let user = User::of(&mut world, edge.platform.clone()).await;
    let visitor = Client::new(vec![edge.url.clone()])
        .unwrap()
        .with_host("blog.example.com");
    let seen = async {
        loop {
            let _: Value = visitor.get("/.well-known/status").await.unwrap();
            let load: Vec<AppLoad> = serde_json::from_str(&user.says("--json top").await).unwrap();
            if load[0].routes[0].requests_per_second > Some(0.0) {
                return load;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let load = timeout(DEADLINE, seen).await.expect("top to show requests");
    // The busiest first.
    assert_eq!([&*load[0].app, &*load[1].app], ["blog", "idle"]);
    let route = &load[0].routes[0];
    assert_eq!(route.route, "blog.example.com");
    assert_eq!((route.backends_up, route.backends), (Some(1), Some(1)));
    assert!(route.p50_ms.is_some_and(|p50| Some(p50) <= route.p99_ms));
    let table = user.says("-a blog top").await;
    assert!(table.starts_with("APP "), "{table}");
    assert!(
        table.contains("blog.example.com") && !table.contains("idle"),
        "{table}"
    );
    assert!(!user.flynn("-a nobody top").await.status.success());
    // Who tries a new version sees both beside each other.
    user.says("-a blog route update blog.example.com --split idle-web=1")
        .await;
    let shared = async {
        loop {
            let table = user.says("-a blog top").await;
            if table.contains("blog.example.com to blog-web") {
                return table;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let table = timeout(DEADLINE, shared).await.expect("two lines");
    assert!(table.contains("blog.example.com to idle-web"), "{table}");
}

/// Though it is healthy for its host, whose checks ask for less.
#[tokio::test]
async fn a_canary_that_fails_requests_is_taken_back() {
    let world = World::with_hosts(1).await;
    let mut edge = Edge::of(&world).await;
    let platform = edge.platform.clone();
    let _controller = controller_of(platform.clone());
    let settings = [(App::CANARY_PERCENT, "50"), (App::CANARY_SECONDS, "600")];
    let app = App {
        strategy: "canary".to_owned(),
        meta: settings
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
        ..App::named("blog")
    };
    let app = platform.create_app(app).await.unwrap();
    let release = async || {
        let release = platform.create_release(release_of(&app, "sleep"));
        release.await.unwrap()
    };
    let old = release().await;
    platform.deploy("blog", &old.id).await.unwrap();
    platform.scale(scale_to(&old, 1)).await.unwrap();
    world.until_up(&old, "web", 1).await;
    let well = status_route("dev", async || Health::healthy());
    edge.serve("blog-web", "old-0", None, well).await;

    let deployment = platform.deploy("blog", &release().await.id).await.unwrap();
    let is_canary = |job: &Arc<Job>| job.spec.metadata.contains_key(META_TRIAL);
    let is_tried = |state: &ClusterState| state.jobs().any(is_canary);
    world.until("the canary is there", is_tried).await;
    let state = world.cluster.snapshot().await.unwrap();
    let canary = state.jobs().find(|job| is_canary(job)).unwrap();
    let ill = status_route("dev", async || Health::unhealthy("no database"));
    let id = format!("{}-0", canary.id);
    edge.serve("blog-web", &id, Some("50"), ill).await;

    let visitor = Client::new(vec![edge.url.clone()])
        .unwrap()
        .with_host("blog.example.com");
    let ended = async {
        loop {
            // Some are answered with errors.
            let _: Result<Value, _> = visitor.get("/.well-known/status").await;
            let deployment = platform.deployment(&deployment.id).await.unwrap();
            if deployment.status.is_final() {
                return deployment;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let ended = timeout(DEADLINE, ended).await.expect("it is taken back");
    assert_eq!(
        ended.error.unwrap(),
        "`web` answered requests with errors or not at all, and the previous release did not. The previous release is still running."
    );
    world.until_up(&old, "web", 1).await;
}

#[tokio::test]
async fn a_router_that_is_too_slow_to_answer_may_still_use_an_instance() {
    let world = World::with_hosts(1).await;
    let mut edge = Edge::of(&world).await;
    let routers = Routers::new(edge.registry.clone(), Secret::new("of-routers"));
    let (service, id) = (ServiceName::parse("web").unwrap(), "1".parse().unwrap());
    let stalls = axum::Router::new().fallback(pending::<()>);
    edge.serve(Routers::SERVICE, "2", None, stalls).await;
    assert!(routers.use_instance(&service, &id).await.unwrap());
}
