//! The host itself in discovery: an instance of the service `flynn-host`, with its free resources.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flynn_discovery::{Backoff, Instance, RegisterOptions, Registration, Registry, ServiceName};
use flynn_sched::{Host, Resources};
use tokio::{sync::watch, time::sleep};

use super::{Jobs, registrar::LEASE};

/// Keeps the host registered, and its attributes up to date.
pub(super) async fn run(
    registry: Registry,
    host: Host,
    own: BTreeMap<String, String>,
    mut jobs: watch::Receiver<Arc<Jobs>>,
    mut is_joined: watch::Receiver<bool>,
) {
    // Before that, another host may have the id.
    if is_joined.wait_for(|joined| *joined).await.is_err() {
        return;
    }
    let attributes = |jobs: &Jobs| {
        let mut all = attributes(&host, jobs);
        all.extend(own.clone());
        all
    };
    let mut told = attributes(&jobs.borrow_and_update());
    let (_, addr) = host.api_url.split_once("://").unwrap_or_default();
    let instance = match Instance::new(host.id.as_str(), addr.trim_end_matches('/'), "http") {
        Ok(instance) => instance,
        Err(error) => return tracing::error!(%error, "the host is not registered in discovery"),
    };
    let mut registration = register(&registry, instance.clone(), told.clone()).await;
    loop {
        let now = attributes(&jobs.borrow_and_update());
        if now == told {
            if jobs.changed().await.is_err() {
                return;
            }
            continue;
        }
        match registration.update(now.clone()).await {
            Ok(()) => told = now,
            // A daemon that this one replaced has registered the host once more.
            Err(flynn_discovery::Error::Conflict { .. }) => {
                registration = register(&registry, instance.clone(), now.clone()).await;
                told = now;
            }
            Err(error) => {
                tracing::warn!(%error, "could not tell discovery what is free, trying again");
            }
        }
        sleep(INTERVAL).await;
    }
}

async fn register(
    registry: &Registry,
    mut instance: Instance,
    attributes: BTreeMap<String, String>,
) -> Registration {
    let service = ServiceName::parse("flynn-host").expect("it is a service name");
    instance.attributes = attributes;
    let mut backoff = Backoff::default();
    loop {
        let options = RegisterOptions::default().with_ttl(LEASE);
        match registry.register(&service, instance.clone(), options).await {
            Ok(registration) => return registration,
            Err(error) => tracing::warn!(%error, "could not register the host, trying again"),
        }
        backoff.wait().await;
    }
}

/// The attributes of the host's instance. `id` and `tag:…` are the names that Flynn's clients know.
fn attributes(host: &Host, jobs: &Jobs) -> BTreeMap<String, String> {
    let running = jobs.values().filter(|view| !view.status.phase.is_final());
    let promised = running.fold(Resources::default(), |sum, view| {
        sum.saturating_add(&view.job.spec.room())
    });
    let free = host.capacity.saturating_sub(&promised);
    let tags = host.tags.iter();
    let mut attributes: BTreeMap<_, _> = tags
        .map(|(tag, value)| (format!("tag:{tag}"), value.clone()))
        .collect();
    attributes.insert("id".to_owned(), host.id.to_string());
    attributes.insert("free_cpu_millis".to_owned(), free.cpu_millis.to_string());
    attributes.insert(
        "free_memory_bytes".to_owned(),
        free.memory_bytes.to_string(),
    );
    if let Some(zone) = &host.zone {
        attributes.insert("zone".to_owned(), zone.clone());
    }
    attributes
}

/// The shortest time between two updates.
const INTERVAL: Duration = Duration::from_secs(2);
