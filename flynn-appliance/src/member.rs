//! A member of a replicated database: the task that runs beside one server, and carries out the decisions of [`cluster`].

mod copying;
mod crashes;
mod failover;
mod presence;
mod probe;
mod status;
mod transition;
mod upgrade;
mod view;

use std::{pin::pin, sync::Arc, time::Duration};

use flynn_discovery::{
    Backend, Backoff, Error as StoreError, Instance, InstanceId, LeaderPolicy, RegisterOptions,
    Registration, Registry, ServiceEvent, ServiceName,
    backend::{Compare, Condition, LeaseId, Op, Revision, WatchEvent},
    one_line,
};
use futures::{StreamExt, stream::BoxStream};
use serde::Serialize;
use tokio::{
    sync::{oneshot, watch},
    task::{JoinHandle, JoinSet},
    time::{Instant, sleep, timeout},
};

use self::{copying::Copying, crashes::Crashes, presence::Presence, view::View};
pub use self::{
    failover::{fail_over, go_on_alone},
    status::Status,
    upgrade::upgrade,
};
use crate::{
    Datastore, Error, Link, Result, Stop,
    cluster::{self, Local, MAX_DETACHED, Peer, Role, State, Step, Writes},
};

/// The settings of a member.
#[derive(Debug, Clone)]
pub struct Settings {
    service: ServiceName,
    is_singleton: bool,
    founders: usize,
    lease: Duration,
}

impl Settings {
    /// The default lease: how long the others wait for a silent member.
    pub const LEASE: Duration = Duration::from_millis(2500);

    /// A member of the cluster `service`. Clients find its primary as the leader of the service of that name, and its state
    /// lies in the store below `datastores/<service>/`.
    #[must_use]
    pub fn new(service: ServiceName) -> Self {
        Self {
            service,
            is_singleton: false,
            founders: 2,
            lease: Self::LEASE,
        }
    }

    /// Lets the member found the cluster alone, also with data that the store does not know, if no other member has started
    /// before it. It acknowledges writes alone until another member has caught up. From then on, writes need a sync.
    #[must_use]
    pub fn singleton(mut self) -> Self {
        self.is_singleton = true;
        self
    }

    /// Lets a new cluster begin only when so many members are alive, instead of two. Give the number of all hosts: after the loss of
    /// the store, two empty ones would otherwise begin anew, and the one with the data would copy theirs.
    #[must_use]
    pub fn with_founders(mut self, members: usize) -> Self {
        self.founders = members;
        self
    }

    /// Sets the lease: how long the others wait for a silent member. A primary stops if it cannot renew its lease in that time.
    #[must_use]
    pub fn with_lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }
}

/// A member of a cluster, with its server. Dropping it stops the server, too.
#[derive(Debug)]
pub struct Member {
    status: watch::Receiver<Status>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Member {
    /// Starts the server of `datastore` and has it work with the other members in the same store.
    ///
    /// # Errors
    ///
    /// When the service's name is too long for the store. Whatever goes wrong later is logged, and tried again.
    pub fn start(
        backend: Arc<dyn Backend>,
        settings: Settings,
        datastore: Arc<dyn Datastore>,
    ) -> Result<Self> {
        let view = View::new(settings.service.as_str())?;
        let registry = Registry::new(Arc::clone(&backend));
        let (told, status) = watch::channel(Status::default());
        let (stop, stopped) = oneshot::channel();
        let worker = Worker {
            local: Local {
                founders: settings.founders,
                ..Local::new(datastore.id().clone(), settings.is_singleton)
            },
            had_data: datastore.has_data(),
            backend,
            registry,
            settings,
            datastore,
            view,
            lease: None,
            registration: None,
            leader: None,
            is_online: false,
            is_silent: false,
            is_silent_copy: false,
            hung_since: None,
            may_lead: false,
            has_led: false,
            has_failed: false,
            is_naming_sync: false,
            copying: None,
            creating: None,
            crashes: Crashes::default(),
            join_pauses: Backoff::new(PAUSE, MAX_JOIN_PAUSE),
            awaited: None,
            handed_over: None,
            upgraded: None,
            status: told,
        };
        Ok(Self {
            status,
            stop,
            task: tokio::spawn(worker.run(stopped)),
        })
    }

    /// The cluster's status, and its changes.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Stops the server. If it is the primary, its sync takes over at once. If the stop is slow, the sync waits only for 5 s and one lease.
    pub async fn shutdown(self) {
        let Self { stop, task, .. } = self;
        drop(stop);
        let _ = task.await;
    }
}

/// The task behind a member.
struct Worker {
    backend: Arc<dyn Backend>,
    registry: Registry,
    settings: Settings,
    datastore: Arc<dyn Datastore>,
    view: View,
    local: Local,
    lease: Option<LeaseId>,
    registration: Option<Registration>,
    /// The leader of our service, where clients go.
    leader: Option<InstanceId>,
    /// Did the server have data when this member started? That still counts while a new copy replaces them.
    had_data: bool,
    /// Has the server answered, and was not stopped since?
    is_online: bool,
    /// See [`Peer::is_silent`].
    is_silent: bool,
    /// Is the server a copy that has answered before, and has missed its last poll?
    is_silent_copy: bool,
    /// When the primary first missed the probe that follows a lost lease. Any answer clears it.
    hung_since: Option<Instant>,
    /// Was the server made the primary, and not stopped since?
    may_lead: bool,
    /// Has it also become the primary, and was not stopped since?
    has_led: bool,
    /// Did the server fail to take its role?
    has_failed: bool,
    /// Has this primary sent a state with a new sync to the store, and got no answer yet?
    is_naming_sync: bool,
    /// The copy of the primary's data that is under way. It must end before the server gets a role, or is stopped.
    copying: Option<Copying>,
    creating: Option<transition::Creating>,
    crashes: Crashes,
    /// The pauses between failed attempts to join the same members: each attempt loads the primary.
    join_pauses: Backoff,
    /// The generation in which this member lost its lease, and until when its primary may return.
    awaited: Option<(u64, Instant)>,
    /// The last request for a fail-over that we have followed.
    handed_over: Option<Revision>,
    /// The last request for an upgrade that we have followed.
    upgraded: Option<Revision>,
    status: watch::Sender<Status>,
}

impl Worker {
    async fn run(mut self, mut stopped: oneshot::Receiver<()>) {
        let mut lost_in = None;
        loop {
            let waits_since = Instant::now();
            let presence = tokio::select! {
                presence = self.wait_for_lease() => presence,
                _ = self.datastore.link(), if self.is_starting_primary() && !self.leads_alone() && self.creating.is_none() => {
                    tracing::warn!("the start has ended without a lease: stopping, because another one may take over");
                    self.stop(Stop::AtOnce).await;
                    continue;
                }
                // The record must not say that it is online while it starts again.
                () = self.datastore.ended(), if self.may_lead && self.is_online => {
                    tracing::warn!("the server has ended by itself");
                    self.stop(Stop::AtOnce).await;
                    continue;
                }
                _ = &mut stopped => return self.stop(Stop::Cleanly).await,
            };
            self.lease = Some(presence.lease);
            if let Some(generation) = lost_in {
                self.awaited = Some((generation, Instant::now() + self.settings.lease * 2));
            }
            // Ends when this is dropped.
            let mut renewing = JoinSet::new();
            renewing.spawn(presence.clone().keep());
            // The primary may have restarted unseen.
            if waits_since.elapsed() >= SLOW {
                self.end_copy().await;
            }
            let outcome = tokio::select! {
                _ = renewing.join_next() => None,
                ended = self.work() => Some(ended),
                _ = &mut stopped => {
                    self.leave(Stop::Cleanly, renewing).await;
                    return presence.end().await;
                }
            };
            // Followers go on: they acknowledge nothing by themselves. A stop would make a crash recovery begin anew.
            let goes_on = !self.may_lead || self.leads_alone() || self.is_starting_primary();
            // The store may have stalled for all. The primary stops its server before it registers again, so it returns last.
            lost_in = (self.view.state.as_ref())
                .filter(|it| outcome.is_none() && self.view.peers.contains_key(&it.primary))
                .map(|it| it.generation);
            if outcome.is_none() && !self.may_lead && self.local.link.is_some() {
                // Its server keeps its role. A stalled one must still know that it cannot lead.
                self.local.detached_since = None;
            } else {
                self.local.forget();
            }
            match outcome {
                None if goes_on => {
                    tracing::warn!("the lease was lost");
                    self.stop_if_hung().await;
                }
                None => {
                    tracing::warn!(
                        "the lease was lost: stopping, because another one may take over"
                    );
                    self.publish_status();
                    self.stop(Stop::AtOnce).await;
                }
                Some(ended) => {
                    if let Err(error) = &ended {
                        tracing::warn!(error = %one_line(error), "the server is started anew");
                    }
                    self.publish_status();
                    self.leave(ended.unwrap_or(Stop::AtOnce), renewing).await;
                    presence.end().await;
                    // If there is a sync, it takes over now.
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// Stops a primary's server that hangs across lost leases. The limits in [`Self::work`] begin anew with each lease.
    async fn stop_if_hung(&mut self) {
        if !self.has_led || matches!(timeout(ANSWER, self.datastore.link()).await, Ok(Ok(_))) {
            self.hung_since = None;
        } else if self.hung_since.get_or_insert_with(Instant::now).elapsed() >= SLOW {
            tracing::warn!("the server hangs, and is started anew");
            self.stop(Stop::AtOnce).await;
        }
    }

    /// Was the server started as the primary, and has not answered yet?
    fn is_starting_primary(&self) -> bool {
        self.may_lead && !self.has_led && !self.is_online
    }

    /// Is this a primary that nobody can replace? Only a sync could, and only the primary names one.
    fn leads_alone(&self) -> bool {
        let is_alone = |state: &State| {
            // Any member may replace a founder that never had a sync.
            let waits_for_sync = state.sync.is_none() && state.generation > 1 && self.has_led;
            state.primary == self.local.id && (state.is_singleton || waits_for_sync)
        };
        self.view.state.as_ref().is_some_and(is_alone) && !self.is_naming_sync
    }

    /// May the primary have lost its lease together with this member? One that was asked to hand over is not waited for.
    fn awaits_primary(&self) -> bool {
        self.awaited.is_some_and(|(generation, until)| {
            Instant::now() < until
                && (self.view.state.as_ref()).is_some_and(|it| it.generation == generation)
                && (self.view.failover).is_none_or(|(asked, _)| asked != generation)
        })
    }

    async fn wait_for_lease(&self) -> Presence {
        loop {
            // A member that has left because of its disk would get its place back, and writes would wait for it again.
            if self.is_online || self.datastore.disk_wait() < DISK_HANGS {
                match self.begin().await {
                    Ok(presence) => return presence,
                    Err(error) => tracing::warn!(%error, "waiting for the store"),
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Writes this member's record under a new lease.
    async fn begin(&self) -> Result<Presence, StoreError> {
        let created = self
            .registry
            .create_service(&self.settings.service, LeaderPolicy::Manual)
            .await;
        match created {
            Ok(()) | Err(StoreError::Exists { .. }) => {}
            Err(error) => return Err(error),
        }
        let key = self.view.peer_key(&self.local.id);
        let record = to_json(&self.record());
        Presence::begin(&self.backend, &key, record, self.settings.lease).await
    }

    /// Stops the server, and the renewal of the lease.
    async fn leave(&mut self, stop: Stop, renewing: JoinSet<()>) {
        let mut stopping = pin!(self.stop(stop));
        // Only a clean stop needs the lease: the sync must wait for the last writes.
        if stop == Stop::Cleanly && timeout(LAST_WRITES, &mut stopping).await.is_ok() {
            return;
        }
        // On a disk that hangs, the stop never ends. The sync may take over meanwhile, as after a lost lease.
        drop(renewing);
        stopping.await;
    }

    async fn stop(&mut self, stop: Stop) {
        // First, so that clients are not sent to a server that cannot be stopped.
        self.registration = None;
        self.end_copy().await;
        self.creating = None;
        if let Err(error) = self.datastore.stop(stop).await {
            tracing::warn!(error = %one_line(&error), "the server was not stopped");
        }
        self.may_lead = false;
        self.has_led = false;
        self.is_online = false;
        self.is_silent = false;
        self.is_silent_copy = false;
        self.hung_since = None;
        self.is_naming_sync = false;
    }

    /// Watches the cluster and the server, and carries out each step. Returns on an error, or with the way to stop for a hand-over.
    async fn work(&mut self) -> Result<Stop> {
        let mut events = self.backend.watch(&self.view.prefix);
        let mut leaders = self.registry.watch(&self.settings.service);
        let mut unanswered_since = None;
        let mut primary_silent_since = None;
        self.view.apply(next(&mut events).await?);
        // Changes of the primary may have been missed without a lease. So a new join follows, which checks the copied data.
        if let Some(Err(error)) = self.finish_copy(&mut events).await? {
            tracing::info!(error = %one_line(&error), "trying again");
        }
        loop {
            if let Some(stop) = self.hand_over() {
                return Ok(stop);
            }
            self.upgrade(&mut events).await?;
            // The time that the upstream takes to start, or the primary to answer, is not the copy's failure.
            if self.is_upstream_online() == Some(false) {
                self.local.detached_since = None;
            }
            if let Some(since) = primary_silent_since {
                self.excuse_detachment(since);
            }
            primary_silent_since = self.is_primary_silent().then(Instant::now);
            self.probe().await;
            if matches!(self.next_step(), Step::TakeOver { .. }) && !self.awaits_primary() {
                self.check_answer().await?;
            }
            let step = self.next_step();
            self.publish_status();
            match step {
                Step::Be(role) if self.has_failed || self.local.role.as_ref() != Some(&role) => {
                    // Stop a silent server first, or the join would wait for it for ever.
                    if self.is_silent_copy && matches!(role, Role::Join { .. }) {
                        self.stop(Stop::AtOnce).await;
                    }
                    if matches!(role, Role::Follow { .. } | Role::StandBy) {
                        self.check_answer().await?;
                    }
                    self.assume(role, &mut events).await?;
                    continue;
                }
                Step::Be(_) => {}
                Step::TakeOver { .. } if self.awaits_primary() => {}
                Step::Change(state) => self.change(state, None).await?,
                Step::TakeOver { state, from } => self.change(state, Some(&from)).await?,
            }
            if let Err(error) = self.announce().await {
                tracing::info!(%error, "the store was not told of the server");
            }
            let has_server =
                !self.has_failed && !matches!(self.local.role, None | Some(Role::Wait));
            let waits_online = self.is_online && self.local.role == Some(Role::Wait);
            tokio::select! {
                event = next(&mut events) => self.view.apply(event?),
                event = leaders.next() => match event {
                    Some(Ok(ServiceEvent::Reset { leader, .. } | ServiceEvent::Leader(leader))) => {
                        self.leader = leader.map(|leader| leader.id);
                    }
                    Some(Err(error)) => return Err(error.into()),
                    _ => {}
                },
                () = sleep(self.pause()) => {}
                () = self.datastore.ended(), if has_server || waits_online => {
                    self.count_crash();
                    return Err(self.failed("keep running", "it has ended by itself"));
                }
            }
            if !has_server {
                continue;
            }
            let now = Instant::now();
            match timeout(ANSWER, self.datastore.link()).await {
                Ok(Ok(link)) => {
                    (unanswered_since, self.is_silent_copy) = (None, false);
                    (self.is_online, self.is_silent, self.hung_since) = (true, false, None);
                    let is_detached =
                        matches!(link, Link::Follows { is_attached: false } | Link::Stalled);
                    let since = self.local.detached_since.unwrap_or_else(|| now.into_std());
                    self.local.detached_since = is_detached.then_some(since);
                    if !is_detached && link != Link::Copying {
                        self.crashes = Crashes::default();
                    }
                    self.local.link = Some(link);
                }
                // A slow server is no reason to copy all data: its silence does not count as detached, at first.
                Err(_)
                    if matches!(self.local.role, Some(Role::Join { .. }))
                        && unanswered_since.get_or_insert(now).elapsed() < SLOW =>
                {
                    self.is_silent_copy |= self.local.link.is_some();
                    self.excuse_detachment(now);
                }
                // A starting copy may be silent for long. A copy that has answered before counts as detached when it falls silent.
                _ if !self.may_lead => {
                    // A new upstream clears the link, but only a join starts the server anew.
                    let follows = matches!(self.local.role, Some(Role::Follow { .. }));
                    if self.local.link.is_some() || self.is_online && follows {
                        self.is_silent_copy = true;
                        self.local
                            .detached_since
                            .get_or_insert_with(|| now.into_std());
                    }
                }
                _ => {
                    let since = *unanswered_since.get_or_insert(now);
                    // Nobody could take over. A restart would only add an outage, and break off the copies that writes wait for.
                    let is_alone =
                        self.leads_alone() && matches!(self.local.role, Some(Role::Lead(_)));
                    self.is_silent = is_alone;
                    // It must not name a sync by an old answer.
                    self.local.link.take_if(|_| is_alone);
                    if since.elapsed() >= if is_alone { SLOW } else { SILENCE } {
                        return Err(self.failed("answer", "it hangs, or is overloaded"));
                    }
                }
            }
        }
    }

    /// Asks a server that has answered before for its link. Fails if it hangs: its next role would wait for it without limit.
    async fn check_answer(&mut self) -> Result<()> {
        if self.is_online {
            let link = timeout(MAX_DETACHED, self.datastore.link()).await;
            let link = link.map_err(|_| self.failed("answer", "it hangs, or is overloaded"))?;
            self.local.link = match link {
                // It has stood by already, so only a restart is left.
                Err(error) if self.local.role == Some(Role::StandBy) => return Err(error),
                link => link.ok(),
            };
        }
        Ok(())
    }

    /// Counts a crash of a copy, unless its upstream is down or its disk is full. If new data would free that disk, `follow` fails.
    fn count_crash(&mut self) {
        match self.is_upstream_online() == Some(true) && !self.datastore.is_full() {
            true => self.crashes.count(Instant::now()),
            false => self.crashes.forget(),
        }
    }

    /// Does not count the time from `start` until now as time in which the server was detached.
    fn excuse_detachment(&mut self, start: Instant) {
        if let Some(since) = &mut self.local.detached_since {
            *since = (*since + start.elapsed()).min(Instant::now().into_std());
        }
    }

    fn is_primary_silent(&self) -> bool {
        let state = self.view.state.as_ref();
        let primary = state.and_then(|it| self.view.peers.get(&it.primary));
        primary.is_some_and(|it| it.is_silent)
    }

    /// `None` if this member's role has no upstream.
    fn is_upstream_online(&self) -> Option<bool> {
        match &self.local.role {
            Some(Role::Follow { upstream, .. } | Role::Join { upstream, .. }) => {
                Some(self.view.peers.get(upstream).is_some_and(|it| it.is_online))
            }
            _ => None,
        }
    }

    fn next_step(&mut self) -> Step {
        self.local.keeps_crashing = self.crashes.go_on();
        let now = Instant::now().into_std();
        cluster::next(self.view.state.as_ref(), &self.view.peers, &self.local, now)
    }

    /// Writes a new state, unless the stored one has changed, our lease has ended, or the member `gone` is back.
    async fn change(&mut self, state: State, gone: Option<&InstanceId>) -> Result<()> {
        let mut compares = vec![self.view.is_current(), self.view.is_alive(&self.local.id)];
        compares.extend(gone.map(|gone| Compare {
            key: self.view.peer_key(gone),
            condition: Condition::Absent,
        }));
        // A sync must not give up its place by an old view: nobody else could replace a primary that has gone since.
        if let Some(before) = &self.view.state
            && before.sync.as_ref() == Some(&self.local.id)
            && state.primary == before.primary
        {
            compares.push(self.view.is_alive(&before.primary));
        }
        let put = Op::put(self.view.state_key.clone(), to_json(&state));
        self.is_naming_sync = state.primary == self.local.id && state.sync.is_some();
        match self.backend.commit(compares, vec![put]).await {
            Ok(version) => {
                tracing::info!(?state, "the cluster has changed");
                self.view.changed(state, version);
            }
            // The change may have been made. A primary must not go on with the state before it.
            Err(error @ StoreError::Unknown { .. }) => return Err(error.into()),
            Err(error) => tracing::info!(%error, "the cluster was not changed"),
        }
        self.is_naming_sync = false;
        Ok(())
    }

    /// Updates this member's record, and registers a primary as the leader of the service.
    async fn announce(&mut self) -> Result<(), StoreError> {
        let record = self.record();
        if let Some(known) = self.view.peers.get(&self.local.id)
            && (Peer {
                created: 0,
                ..known.clone()
            }) != record
        {
            let is_ours = self.view.is_alive(&self.local.id);
            let put = Op::Put {
                key: is_ours.key.clone(),
                value: to_json(&record).into(),
                lease: self.lease,
            };
            self.backend.commit(vec![is_ours], vec![put]).await?;
        }
        let (service, id) = (&self.settings.service, &self.local.id);
        if self.is_online && self.registration.is_none() && self.is_primary() {
            let addr = self.datastore.addr().to_string();
            let instance = Instance::new(id.as_str(), addr, self.datastore.protocol())?;
            let options = RegisterOptions::default().with_ttl(self.settings.lease);
            let registration = self.registry.register(service, instance, options);
            self.registration = Some(registration.await?);
        }
        let takes_writes = matches!(
            self.local.role,
            Some(Role::Lead(Writes::With(_) | Writes::Alone))
        );
        if takes_writes && self.registration.is_some() && self.leader.as_ref() != Some(id) {
            self.registry.set_leader(service, id).await?;
        }
        Ok(())
    }

    /// Only a primary is registered. The service names a former one as its leader until its successor takes writes, and it may
    /// have deleted its data by then.
    fn is_primary(&self) -> bool {
        matches!(self.local.role, Some(Role::Lead(_)))
    }

    /// This member's record for the store.
    fn record(&self) -> Peer {
        Peer {
            id: self.local.id.clone(),
            addr: self.datastore.addr().to_string(),
            is_online: self.is_online,
            has_data: self.had_data || self.datastore.has_data(),
            is_full: self.datastore.is_full(),
            is_stalled: self.local.link == Some(Link::Stalled)
                || self.datastore.disk_wait() >= DISK_HANGS / 2,
            is_detached: self.is_online
                && !self.is_primary()
                && self.local.link != Some(Link::Follows { is_attached: true }),
            is_behind: self.is_online && self.datastore.is_behind(),
            is_silent: self.is_silent,
            misses_primary: self.local.misses_primary == Some(true),
            newer_version: self.datastore.newer_version(),
            created: 0,
        }
    }

    /// The time until the server is polled again.
    fn pause(&self) -> Duration {
        let is_settled = match (&self.local.role, &self.local.link) {
            (Some(Role::Wait), _) => true,
            (Some(Role::Lead(Writes::With(sync))), Some(Link::Leads { followers, .. })) => {
                followers.contains_key(sync)
            }
            (Some(Role::Lead(Writes::Alone)), Some(_)) => self.view.peers.len() < 2,
            (Some(Role::Follow { .. }), Some(Link::Follows { is_attached })) => *is_attached,
            _ => false,
        };
        if is_settled { SETTLED } else { UNSETTLED }
    }

    fn publish_status(&self) {
        self.status
            .send_replace(Status::of(&self.view, self.local.role.clone()));
    }

    fn failed(&self, operation: &'static str, why: &str) -> Error {
        Error::server(self.datastore.addr(), operation, why)
    }
}

/// How long to wait after a failure.
const PAUSE: Duration = Duration::from_millis(500);
/// The longest pause between two attempts to join. Writes may be waiting for this member.
const MAX_JOIN_PAUSE: Duration = Duration::from_secs(30);
const SETTLED: Duration = Duration::from_secs(1);
const UNSETTLED: Duration = Duration::from_millis(50);
/// How long a server may take for an answer.
const ANSWER: Duration = Duration::from_secs(2);
/// How long a primary may give no answer. It is stopped when the next poll fails: after 5 s, if it hangs. Its lease must have ended
/// before [`MAX_DETACHED`], when its sync gives up its place.
const SILENCE: Duration = Duration::from_secs(3);
/// How long a server or the store may be silent before the member gives up work that would take long to repeat.
const SLOW: Duration = Duration::from_secs(30);
/// How long a write may wait for a member's disk; a busy disk is faster. A member counts as stalled after half of that, so that
/// nobody hands over if all disks hang together.
const DISK_HANGS: Duration = Duration::from_secs(20);
/// How long the lease is renewed during a clean stop. It must have ended before [`MAX_DETACHED`], too.
const LAST_WRITES: Duration = Duration::from_secs(5);

/// Changes of the cluster's keys in the store.
type Events = BoxStream<'static, flynn_discovery::Result<WatchEvent>>;

async fn next(events: &mut Events) -> Result<WatchEvent> {
    let closed = StoreError::Closed {
        backend: "the watch",
    };
    Ok(events.next().await.ok_or(closed)??)
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("plain data is always JSON")
}
