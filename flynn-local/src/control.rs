//! Everything but the hosts: the store, the schedulers, the controller and the router.

use std::{future::pending, net::SocketAddr, sync::Arc, time::Duration};

use flynn_controller::{
    Controller, Platform, Running,
    auth::StaticKeys,
    http::{Secret, Server},
};
use flynn_discovery::{Backend, Registry, backend::MemoryBackend, http::serve};
use flynn_router::{DiscoveryRouteStore, Monitor, Router};
use flynn_sched::{
    DiscoveryCluster, Driver,
    scheduler::{BatchScheduler, CronScheduler, ServiceScheduler},
};
use tokio::net::TcpListener;
use uuid::Uuid;

use crate::{error::BoxError, streams::Streams};

/// The domain of apps' default routes.
pub(crate) const DOMAIN: &str = "localhost";

#[derive(Debug)]
pub(crate) struct Control {
    pub(crate) backend: Arc<dyn Backend>,
    /// The cell as the controller sees it.
    pub(crate) cell: Arc<DiscoveryCluster>,
    pub(crate) streams: Arc<Streams>,
    pub(crate) url: String,
    pub(crate) key: Secret,
    pub(crate) router_addr: SocketAddr,
    pub(crate) router: Monitor,
    _controller: Running,
}

impl Control {
    /// Its tasks end with the runtime that it is started on.
    pub(crate) async fn start() -> Result<Self, BoxError> {
        let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        // The first lease starts the task that ends all leases. That task must run here, not on a host that will be killed.
        backend.grant(Duration::from_secs(1)).await?;

        let cell = Arc::new(DiscoveryCluster::new(Arc::clone(&backend)));
        let schedulers = Driver::on_tokio(Arc::<DiscoveryCluster>::clone(&cell))
            .with_scheduler(ServiceScheduler::new().with_lost_grace(Duration::ZERO))
            .with_scheduler(BatchScheduler::new())
            .with_scheduler(CronScheduler::new());
        tokio::spawn(schedulers.run(pending()));

        let streams = Arc::new(Streams::default());
        let platform = Platform::new(Arc::clone(&backend), Arc::<DiscoveryCluster>::clone(&cell))
            .with_streams(Arc::<Streams>::clone(&streams))
            .with_default_route_domain(DOMAIN);
        // Random, because every user of this machine can reach the port, and the API runs commands.
        let key = Secret::new(Uuid::new_v4().simple().to_string());
        let keys = StaticKeys::new([("test", key.expose())])?;
        let api = Server::new(platform.clone(), Arc::new(keys)).into_router();
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        tokio::spawn(serve(listener, api, pending()));

        let routes = Arc::new(DiscoveryRouteStore::new(Arc::clone(&backend)));
        let registry = Arc::new(Registry::new(Arc::clone(&backend)));
        let router = Router::builder(routes, registry).build()?;
        let mut monitor = router.monitor();
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let router_addr = listener.local_addr()?;
        tokio::spawn(router.run(vec![listener], pending()));
        monitor.ready().await;

        Ok(Self {
            backend,
            cell,
            streams,
            url,
            key,
            router_addr,
            router: monitor,
            _controller: Controller::new(platform).start(),
        })
    }
}
