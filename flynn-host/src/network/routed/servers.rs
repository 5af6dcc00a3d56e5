//! Which hosts are servers. Only they have routers, so only they may connect to the jobs of other hosts.

use std::{sync::Arc, time::Duration};

use flynn_discovery::{
    Backend, Error as StoreError,
    backend::{Entry, Prefix, WatchEvent, list_all},
};
use flynn_sched::remote::network::{NetworkKey, server_gateways};
use futures::StreamExt as _;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::Plan;

/// Runs for ever: keeps the servers' addresses in the plan.
pub(super) async fn follow(backend: Arc<dyn Backend>, plan: Arc<watch::Sender<Plan>>) {
    loop {
        // A new watch each time, so that a flood of changes leaves no backlog.
        let mut changes = backend.watch(&NetworkKey::subnets());
        if let Some(Ok(WatchEvent::Reset { entries, .. })) = changes.next().await {
            match workers(&*backend).await {
                Ok(workers) => {
                    let servers = Some(server_gateways(&entries, &workers));
                    plan.send_if_modified(|plan| {
                        let is_new = plan.servers != servers;
                        plan.servers = servers;
                        is_new
                    });
                    let _ = timeout(REREAD, changes.next()).await;
                }
                Err(error) => {
                    tracing::warn!(%error, "the list of workers cannot be read, trying again");
                }
            }
        }
        sleep(PAUSE).await;
    }
}

/// The addresses of the machines that have a subnet. A host keeps its subnet for a day after its daemon has stopped.
#[cfg(feature = "dial")]
pub(crate) async fn machine_addrs(
    backend: &dyn Backend,
) -> Result<Vec<std::net::IpAddr>, StoreError> {
    use flynn_discovery::backend::Claim;
    use flynn_sched::{
        HostId,
        remote::{AdmittedWorker, worker_key},
    };

    // In this order, so that no new worker passes for a server.
    let subnets = list_all(backend, &NetworkKey::subnets()).await?;
    let workers = workers(backend).await?;
    let addr = |subnet: &Entry| {
        let (_, peer) = super::subnet::peer(subnet)?;
        let key = worker_key(&HostId::parse(Claim::owner(&subnet.value)?).ok()?);
        let Some(worker) = workers.iter().find(|it| it.key == key) else {
            return Some(peer.addr);
        };
        // An intruder on a worker can name any address in its subnet's record.
        let admitted: AdmittedWorker = serde_json::from_slice(&worker.value).ok()?;
        admitted.addr.parse().ok()
    };
    Ok(subnets.iter().filter_map(addr).collect())
}

async fn workers(backend: &dyn Backend) -> Result<Vec<Entry>, StoreError> {
    list_all(backend, &Prefix::parse("cell/workers/")?).await
}

/// The shortest time between two readings.
const PAUSE: Duration = Duration::from_millis(200);
/// How often the workers are read though no subnet has changed.
const REREAD: Duration = Duration::from_secs(60);
