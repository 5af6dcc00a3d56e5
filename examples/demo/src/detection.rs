//! Measures how soon every host reports that instances are gone.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, bail};
use flynn_discovery::{
    Instance, InstanceId, Registry, ServiceEvent, ServiceName, backend::RemoteBackend,
};
use flynn_distribution::settings::{self, DISCOVERY_PORT};
use futures::StreamExt as _;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};

use crate::testbed::{TestHost, Testbed, kill_job};

/// Watches of one service, one at each host that is to notice something.
pub(super) struct Watches(JoinSet<Result<Instant>>);

impl Watches {
    /// Waits at `hosts` until the instances of these jobs are gone.
    pub(super) async fn begin(
        hosts: impl Iterator<Item = &TestHost>,
        service: &ServiceName,
        is_awaited: impl Fn(&str) -> bool,
    ) -> Result<Self> {
        let mut watches = JoinSet::new();
        for host in hosts {
            let mut events = registry(host)?.watch(service);
            let first = events.next().await.context("the watch ended")??;
            let ServiceEvent::Reset { instances, .. } = first else {
                bail!("a watch began with {first:?}");
            };
            let awaited = instances.iter().filter(|i| job(i).is_some_and(&is_awaited));
            let mut awaited: BTreeSet<InstanceId> = awaited.map(|i| i.id.clone()).collect();
            watches.spawn(async move {
                while !awaited.is_empty() {
                    match events.next().await.context("the watch ended")?? {
                        ServiceEvent::Down(instance) => _ = awaited.remove(&instance.id),
                        ServiceEvent::Reset { instances, .. } => {
                            awaited.retain(|id| instances.iter().any(|i| i.id == *id));
                        }
                        _ => {}
                    }
                }
                Ok(Instant::now())
            });
        }
        Ok(Self(watches))
    }

    /// How long after `since` the last host knew.
    pub(super) async fn took(mut self, since: Instant) -> Result<Duration> {
        let mut last = since;
        while let Some(known) = timeout(LIMIT, self.0.join_next()).await? {
            last = last.max(known??);
        }
        Ok(last - since)
    }
}

/// Kills a job of a service with -9, and waits until all hosts tell that its instance is gone.
pub(super) async fn crash(bed: &Testbed, service: &ServiceName) -> Result<Duration> {
    let host = bed.hosts().first().context("there is a host")?;
    let instances = registry(host)?.instances(service).await?;
    let victim = instances.iter().find_map(job);
    let victim = victim.context("no job of the service is up")?;
    let watches = Watches::begin(bed.hosts().iter(), service, |job| job == victim).await?;
    let killed = Instant::now();
    kill_job(victim)?;
    watches.took(killed).await
}

/// Services as a host tells them.
fn registry(host: &TestHost) -> Result<Registry> {
    let certificate = settings::read_certificate(&host.data_dir)?;
    let api = format!("https://{}", settings::at(host.addr, DISCOVERY_PORT));
    let backend = RemoteBackend::new(vec![api], Some(certificate.into()))?;
    Ok(Registry::new(Arc::new(backend)))
}

fn job(instance: &Instance) -> Option<&str> {
    instance.attributes.get("FLYNN_JOB_ID").map(String::as_str)
}

const LIMIT: Duration = Duration::from_secs(30);
