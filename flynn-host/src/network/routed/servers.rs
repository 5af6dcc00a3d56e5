//! Which hosts are servers. Only they have routers, so only they may connect to the jobs of other hosts.

use std::{collections::BTreeSet, net::Ipv4Addr, sync::Arc, time::Duration};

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
            match read(&*backend, &entries).await {
                Ok(servers) => {
                    let servers = Some(servers);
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

async fn read(backend: &dyn Backend, subnets: &[Entry]) -> Result<BTreeSet<Ipv4Addr>, StoreError> {
    let workers = match list_all(backend, &Prefix::parse("cell/workers/")?).await {
        // Servers of the previous release do not tell a worker. It admits all hosts until they are upgraded.
        Err(StoreError::Denied { .. }) => Vec::new(),
        workers => workers?,
    };
    Ok(server_gateways(subnets, &workers))
}

/// The shortest time between two readings.
const PAUSE: Duration = Duration::from_millis(200);
/// How often the workers are read though no subnet has changed.
const REREAD: Duration = Duration::from_secs(60);
