//! The host's name server: services for its jobs, and the platform's domain for everybody.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
};

use flynn_discovery::{
    InstanceSet, Registry, ServiceName, Source,
    dns::{self, Domain, Public},
};
use flynn_host::network::AddressRange;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::routers::Routers;
use crate::settings::{DNS_PORT, read_job_range, write_job_range};

/// The name server. It answers before the store is ready: jobs that outlived the last daemon look up outside names here.
#[derive(Debug)]
pub(super) struct NameServer {
    registry: watch::Sender<Option<Registry>>,
    jobs: watch::Sender<Option<AddressRange>>,
    _server: AbortOnDropHandle<()>,
}

impl NameServer {
    /// Answers on port 53 of `addr`. A host that cannot do so does everything else.
    pub(super) async fn serve(
        addr: IpAddr,
        data_dir: &Path,
        routers: watch::Receiver<Routers>,
    ) -> Option<Self> {
        let addr = SocketAddr::new(addr, DNS_PORT);
        let listening = dns::listen(addr).await;
        let explain = |error: &std::io::Error| {
            tracing::warn!(%addr, %error, "this host does not answer DNS, so its jobs do not find each other or their databases by name: run it as root, and stop what listens there");
        };
        let mut sockets = listening.inspect_err(explain).ok()?;
        let (registry, known) = watch::channel(None);
        let (jobs, are_in) = watch::channel(read_job_range(data_dir));
        let (tell, public) = watch::channel(None);
        // Hosts on loopback addresses have no strangers.
        if !addr.ip().is_loopback() {
            sockets = sockets.with_public(public);
        }
        let server = tokio::spawn(async move {
            let (source, resolvers) = (Arc::new(Later(known)), dns::Resolvers::OfHost);
            let ended = lead(are_in, routers, tell);
            if let Err(error) = dns::serve(sockets, source, resolvers, ended).await {
                tracing::error!(%error, "this host answers DNS no more");
            }
        });
        Some(Self {
            registry,
            jobs,
            _server: AbortOnDropHandle::new(server),
        })
    }

    /// Answers for the services of this registry from now on.
    pub(super) fn know(&self, registry: Registry) {
        self.registry
            .send_replace(Some(registry.with_shared_watch()));
    }

    /// Treats clients in this range as jobs, which may look up more than the platform's domain. Saves the range, because the
    /// next daemon learns it only when the store answers.
    pub(super) fn know_jobs(&self, range: AddressRange, data_dir: &Path) {
        if self.jobs.send_replace(Some(range)) != Some(range)
            && let Err(error) = write_job_range(data_dir, range)
        {
            tracing::warn!(error = %format!("{error:#}"), "the range of the jobs' addresses is not saved");
        }
    }
}

/// Leads the platform's domain to its routers, for everybody who is no job, until the host ends.
async fn lead(
    mut jobs: watch::Receiver<Option<AddressRange>>,
    mut routers: watch::Receiver<Routers>,
    told: watch::Sender<Option<Public>>,
) {
    loop {
        let present = routers.borrow_and_update().clone();
        let addrs = present.living();
        told.send_replace(jobs.borrow_and_update().map(|range| Public {
            jobs: range.network(),
            domain: present.domain.map(|name| Domain { name, addrs }),
        }));
        let changed = tokio::select! {
            changed = routers.changed() => changed,
            changed = jobs.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// A registry that is there as soon as its store is.
#[derive(Debug)]
struct Later(watch::Receiver<Option<Registry>>);

impl Source for Later {
    fn follow(
        &self,
        service: &ServiceName,
    ) -> BoxStream<'static, flynn_discovery::Result<InstanceSet>> {
        let (mut registry, service) = (self.0.clone(), service.clone());
        let sets = async move {
            let known = registry.wait_for(Option::is_some).await;
            let known = known.ok().and_then(|registry| registry.clone());
            stream::iter(known).flat_map(move |registry| registry.follow(&service))
        };
        stream::once(sets).flatten().boxed()
    }
}
