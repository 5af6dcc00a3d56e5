//! `GET /metrics` of the daemon and of the platform's parts.

use std::{future::pending, sync::Arc};

use anyhow::Result;
use flynn_discovery::{
    Identity,
    credentials::Certificate,
    http::{Client, RaftInfo, Right, Routes, metrics::Metrics, serve_as},
};
use flynn_host::{HostHandle, host::Meter, log::LogDrains};
use http::Method;
use tokio_util::task::AbortOnDropHandle;

use crate::components::job_env::JobEnv;

/// The metrics of a daemon: its machine, its jobs, its drains, and its member of the store.
pub(crate) fn of_daemon(
    host: &HostHandle,
    drains: &LogDrains,
    raft: Option<Arc<dyn RaftInfo>>,
    own: Certificate,
) -> Routes {
    let (meter, add_drains) = (Arc::new(Meter::start(host.clone())), drains.meter());
    let read = async move || {
        let mut metrics = meter.read().await;
        add_drains(&mut metrics);
        if let Some(raft) = &raft {
            let client = |voter: &str| {
                let client = Client::new(vec![format!("https://{voter}")])?;
                Ok(client.with_credentials(own.clone(), Identity::HOST))
            };
            metrics.add_store(&**raft, client).await;
        }
        metrics
    };
    Routes::default().on(Right::Observe, Method::GET, "/metrics", read)
}

/// Serves the metrics of a part at the port in the variable `port`, until the result is dropped.
pub(crate) async fn serve(
    job: &JobEnv,
    port: &str,
    read: impl Fn() -> Metrics + Clone + Send + Sync + 'static,
) -> Result<AbortOnDropHandle<std::io::Result<()>>> {
    let listener = job.listen(port, "API for metrics").await?;
    let read = move || std::future::ready(read());
    let api = Routes::default().on(Right::Observe, Method::GET, "/metrics", read);
    let api = api.guarded(job.keys());
    let serving = serve_as(listener, job.certificate.clone().into(), api, pending());
    Ok(AbortOnDropHandle::new(tokio::spawn(serving)))
}
