//! Keeps the ports of one job in discovery.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use flynn_discovery::{
    Backoff, Instance, InstanceId, RegisterOptions, Registration, Registry, ServiceName,
};
use flynn_sched::{Job, JobId};
use futures::future::join_all;
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};

use super::{callers, environment::attributes, machine::Machine};
use crate::{network::Endpoint, supervisor::Event};

/// A request to a registrar.
#[derive(Debug)]
pub(super) enum Request {
    /// Register these instances, instead of any earlier ones, then send [`Event::Registered`].
    Register(Vec<(ServiceName, Instance)>),
    /// Deregister all instances, then send [`Event::Deregistered`] for this run.
    Deregister(u32),
    /// Exit, and leave the instances registered for [`RESTART`], because the job keeps running. Answers when done.
    Abandon(oneshot::Sender<()>),
}

/// One instance for each of the job's ports that has a service.
pub(super) fn instances(
    machine: &Machine,
    job: &Job,
    endpoint: &Endpoint,
) -> Vec<(ServiceName, Instance)> {
    let mut attributes = attributes(&machine.id, job);
    let zone = machine.zone.iter();
    attributes.extend(zone.map(|zone| ("zone".to_owned(), zone.clone())));
    let trial = job.spec.metadata.get("flynn-controller.trial_percent");
    attributes.extend(trial.map(|percent| ("trial_percent".to_owned(), percent.clone())));
    let mut instances = Vec::new();
    for (index, (port, number)) in job.spec.ports.iter().zip(&endpoint.ports).enumerate() {
        let Some(service) = &port.service else {
            continue;
        };
        let name = ServiceName::parse(service.name.clone());
        let id = InstanceId::parse(format!("{}-{index}", job.id));
        match (name, id) {
            (Ok(name), Ok(id)) => instances.push((
                name,
                Instance {
                    id,
                    addr: SocketAddr::new(endpoint.addr, *number).to_string(),
                    proto: match port.proto.as_str() {
                        "" => "tcp".to_owned(),
                        proto => proto.to_owned(),
                    },
                    attributes: attributes.clone(),
                    created: 0,
                },
            )),
            (Err(error), _) | (_, Err(error)) => {
                tracing::warn!(job = %job.id, %error, "a port cannot be registered");
            }
        }
    }
    instances
}

/// Serves requests. A new request cancels a registration that still waits for the store.
pub(super) async fn run(
    id: JobId,
    machine: Arc<Machine>,
    mut requests: mpsc::Receiver<Request>,
    events: mpsc::Sender<Event>,
) {
    let mut wanted: Vec<(ServiceName, Instance)> = Vec::new();
    let mut held: Vec<Registration> = Vec::new();
    let mut backoff = Backoff::default();
    let (mut is_awaited, mut is_told) = (false, false);
    let registry = &machine.registry;
    loop {
        if is_awaited && (registry.is_none() || held.len() == wanted.len()) {
            is_awaited = false;
            let (events, event) = (events.clone(), Event::Registered(id.clone()));
            // In a task of its own: a host that shuts down reads no events, and waits for this registrar.
            tokio::spawn(async move { events.send(event).await.is_ok() });
        }
        let request = match (registry, wanted.get(held.len())) {
            (Some(registry), Some((service, instance))) => {
                let options = RegisterOptions::default().with_ttl(LEASE);
                let registering = registry.register(service, instance.clone(), options);
                tokio::select! {
                    request = requests.recv() => request,
                    registered = registering => {
                        match registered {
                            Ok(registration) => {
                                tracing::info!(job = %id, %service, addr = %instance.addr, "registered");
                                held.push(registration);
                                backoff.reset();
                                continue;
                            }
                            Err(error) => {
                                tracing::warn!(job = %id, %service, %error, "could not register, trying again");
                                // Only the first failure: each new text would be another status update.
                                let failed = Event::NotRegistered(id.clone(), error.to_string());
                                is_told = is_told || events.try_send(failed).is_ok();
                                tokio::select! {
                                    request = requests.recv() => request,
                                    () = sleep(backoff.next().unwrap_or_default()) => continue,
                                }
                            }
                        }
                    }
                }
            }
            _ => requests.recv().await,
        };
        is_told = false;
        is_awaited = matches!(request, Some(Request::Register(_)));
        match request {
            Some(Request::Register(instances)) => {
                if instances != wanted {
                    end(registry.as_ref(), &wanted, std::mem::take(&mut held)).await;
                    wanted = instances;
                }
            }
            Some(Request::Deregister(run)) => {
                let ended = end(registry.as_ref(), &wanted, std::mem::take(&mut held));
                if timeout(TIMEOUT, ended).await.is_err() {
                    tracing::warn!(job = %id, "the store was not told in time: the lease will end the registration");
                }
                let (left, callers) = (std::mem::take(&mut wanted), machine.callers.clone());
                let (events, event) = (events.clone(), Event::Deregistered(id.clone(), run));
                // In a task of its own, so that the next request does not wait for the callers.
                tokio::spawn(async move {
                    if let Some(callers) = callers {
                        let gone = left.iter().map(|(name, it)| callers.gone(name, &it.id));
                        let _ = timeout(callers::TIMEOUT, join_all(gone)).await;
                    }
                    let _ = events.send(event).await;
                });
            }
            Some(Request::Abandon(done)) => {
                let leaving = held.into_iter().map(async |registration| {
                    if let Err(error) = registration.abandon(RESTART).await {
                        tracing::warn!(job = %id, %error, "the registration will end before a daemon that starts later");
                    }
                });
                join_all(leaving).await;
                let _ = done.send(());
                return;
            }
            None => return, // what is held is deregistered as it is dropped
        }
    }
}

async fn end(
    registry: Option<&Registry>,
    wanted: &[(ServiceName, Instance)],
    held: Vec<Registration>,
) {
    let count = held.len();
    let ending = held.into_iter().map(|registration| async move {
        if let Err(error) = registration.deregister().await {
            tracing::warn!(%error, "could not deregister: the lease will");
        }
    });
    join_all(ending).await;
    // The one that was just being registered may have arrived.
    if let (Some(registry), Some((service, instance))) = (registry, wanted.get(count)) {
        let _ = registry.remove_instance(service, &instance.id).await;
    }
}

/// A job's registrar, and how to talk to it.
#[derive(Debug)]
pub(super) struct Registrar {
    requests: mpsc::Sender<Request>,
}

impl Registrar {
    pub(super) fn start(
        id: JobId,
        machine: Arc<Machine>,
        events: mpsc::Sender<Event>,
        tasks: &mut tokio::task::JoinSet<()>,
    ) -> Self {
        let (requests, received) = mpsc::channel(MAX_REQUESTS);
        tasks.spawn(run(id, machine, received, events));
        Self { requests }
    }

    /// Never waits: see [`MAX_REQUESTS`].
    pub(super) fn request(&self, request: Request) {
        if self.requests.try_send(request).is_err() {
            tracing::error!("a registrar does not keep up");
        }
    }
}

/// How long the instances of a host stay when it is dead.
pub(super) const LEASE: Duration = Duration::from_millis(2500);

/// How long they stay while its daemon restarts.
const RESTART: Duration = Duration::from_secs(15);

/// A registrar takes a request within [`TIMEOUT`], and a job sends only a few in that time.
const MAX_REQUESTS: usize = 64;

const TIMEOUT: Duration = Duration::from_secs(4);
