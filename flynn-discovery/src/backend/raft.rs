//! A replicated [`Backend`] inside your own processes: Raft, with its log and state on their disks.
//!
//! ```text
//!   callers ──▶ RaftBackend ──▶ driver thread ──▶ LogStore (RocksDB, memory)
//!      ▲             │            core, machine
//!      │ watch,      │              │   ▲
//!      │ answers ◀───┴──────────────┘   │ frames
//!                                 Transport (TCP, channels) ◀──▶ the other members
//! ```
//!
//! Every member takes every call. A write goes to the leader's log, and the member that was asked answers once it has
//! applied the write. The leader confirms a read, and the member serves it from its own state. Watches follow the
//! member's own state.
//!
//! [`MemberId`] and [`Peer`] name members, [`RaftConfig`] says whether this member founds the cluster, a [`LogStore`]
//! keeps its log, and a [`Transport`] carries frames.

mod config;
mod core;
mod driver;
mod event;
pub mod log;
mod log_view;
mod machine;
mod member;
mod replica;
mod sessions;
#[cfg(test)]
mod simulation;
mod status;
mod survivor;
pub mod transport;
pub mod voters;
mod wire;

use std::{
    fmt,
    sync::{Arc, mpsc},
    time::Duration,
};

use async_trait::async_trait;
use futures::{StreamExt, stream::BoxStream};
use parking_lot::RwLock;
use tokio::sync::{Semaphore, oneshot, watch};

#[cfg(feature = "raft-rocksdb")]
pub use self::log::RocksLog;
pub use self::{
    config::RaftConfig,
    log::{LogStore, MemoryLog},
    member::{MAX_VOTERS, Member, MemberId, MemberRole, Peer},
    status::{RaftRole, RaftStatus},
    survivor::Survivor,
    transport::{ChannelNetwork, ChannelTransport, TcpTransport, Transport},
};
use self::{
    core::{Call, encode_command},
    driver::{Driver, Shared},
    event::{Event, Reply},
    machine::Machine,
    member::MemberChange,
    transport::{Inbox, Refusals},
};
use super::{
    Backend, Compare, Entry, Key, Lease, LeaseId, Limits, ListOptions, Op, Page, Prefix, Revision,
    WatchEvent,
    kv::{Command, Outcome},
    watch::WatchHub,
};
use crate::{Error, Result};

/// One member of a Raft cluster, as a [`Backend`].
///
/// Dropping it stops the member at once, as a crash would. [`shutdown`](Self::shutdown) hands the leadership over
/// first, so that the others need not wait for an election timeout.
pub struct RaftBackend {
    me: Peer,
    shared: Arc<Shared>,
    caller: Caller,
    refusals: Refusals,
}

/// Sends calls to the driver thread.
#[derive(Clone)]
struct Caller {
    events: mpsc::Sender<Event>,
    /// Bounds the calls under way, in units of [`CALL_COST`].
    calls: Arc<Semaphore>,
    ended: watch::Receiver<Option<Result<(), Arc<Error>>>>,
}

impl RaftBackend {
    /// Opens the store and joins the cluster. It does not wait for a leader: see
    /// [`wait_for_leader`](Self::wait_for_leader).
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when the configuration contradicts itself; [`Error::Storage`] when the store is damaged,
    /// full, in use, or another member's; [`Error::Protocol`] when a later release wrote it.
    pub async fn start(
        config: RaftConfig,
        store: impl LogStore,
        transport: impl Transport,
    ) -> Result<Self> {
        config.check()?;
        // Used only if the store is new.
        let member = MemberId::new_on(&config.host);
        let addr = config.addr.clone();
        let (events, receiver) = mpsc::channel();
        let shared = Arc::new(Shared {
            machine: RwLock::new(Machine::default()),
            hub: WatchHub::new(NAME),
            status: watch::Sender::new(RaftStatus {
                member,
                role: RaftRole::Follower,
                leader: None,
                term: 0,
                committed: 0,
                applied: 0,
                members: Vec::new(),
                is_removed: false,
                is_full: false,
                problem: None,
            }),
        });
        let refusals = Refusals::default();
        let transport: Arc<dyn Transport> = Arc::new(transport);
        let inbox = Inbox::new(events.clone(), Arc::clone(&refusals));
        let driver = Driver::new(
            config,
            Box::new(store),
            Arc::clone(&transport),
            inbox,
            Arc::clone(&shared),
            receiver,
        );
        let (opened, is_open) = oneshot::channel();
        let (end, ended) = watch::channel(None);
        let hub = shared.hub.clone();
        let body = move || {
            let run = std::panic::AssertUnwindSafe(|| driver.run(opened));
            let result = std::panic::catch_unwind(run).unwrap_or_else(|_| {
                Err(Error::Storage {
                    backend: NAME,
                    why: "the member stopped because of a bug: see its log, and start it again"
                        .to_owned(),
                    source: None,
                })
            });
            if let Err(error) = &result {
                tracing::error!(%error, "the member stopped");
            }
            transport.stop();
            hub.close();
            end.send_replace(Some(result.map_err(Arc::new)));
        };
        std::thread::Builder::new()
            .name("raft".to_owned())
            .spawn(body)
            .map_err(|error| core::unavailable(format!("no thread for it: {error}")))?;
        let caller = Caller {
            events,
            calls: Arc::new(Semaphore::new(MAX_CALLS)),
            ended,
        };
        let mut this = Self {
            me: Peer::new(member, addr),
            shared,
            caller,
            refusals,
        };
        this.me.id = match is_open.await {
            Ok(opened) => opened?,
            Err(_) => return Err(this.caller.why_ended()),
        };
        Ok(this)
    }

    /// This member.
    #[must_use]
    pub fn member(&self) -> MemberId {
        self.me.id
    }

    /// This member and where the others reach it, as [`add_learner`](Self::add_learner) wants it.
    #[must_use]
    pub fn peer(&self) -> Peer {
        self.me.clone()
    }

    /// This member's view of itself and its cluster.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        let mut status = self.shared.status.borrow().clone();
        // The driver may not have published the last applied entries yet.
        let machine = self.shared.machine.read();
        status.applied = machine.applied.index;
        status.members = machine.membership.members();
        status
    }

    /// Follows [`status`](Self::status).
    #[must_use]
    pub fn watch_status(&self) -> watch::Receiver<RaftStatus> {
        self.shared.status.subscribe()
    }

    /// Waits until a leader is known.
    ///
    /// # Errors
    ///
    /// [`Error::Denied`] with their reason when most voters refuse this member;
    /// [`Error::Unavailable`] when there was no leader in time; why the member stopped, if it did.
    pub async fn wait_for_leader(&self, at_most: Duration) -> Result<MemberId> {
        let mut status = self.watch_status();
        let mut ended = self.caller.ended.clone();
        let found = async {
            let known = status.wait_for(|status| status.leader.is_some()).await;
            known.ok().and_then(|status| status.leader)
        };
        tokio::select! {
            found = tokio::time::timeout(at_most, found) => match found {
                Ok(Some(leader)) => return Ok(leader),
                Ok(None) => return Err(self.caller.why_ended()),
                Err(_) => {}
            },
            _ = ended.wait_for(Option::is_some) => return Err(self.caller.why_ended()),
        }
        if let Some(why) = self.refused_by_most() {
            return Err(Error::Denied { why });
        }
        let problem = self.status().problem;
        let problem = problem.unwrap_or_else(|| {
            format!("no leader within {at_most:?}: a majority of the voters must be up and reach each other")
        });
        Err(core::unavailable(
            match self.refusals.lock().values().next() {
                Some(refusal) => format!("{problem}; besides, {refusal}"),
                None => problem,
            },
        ))
    }

    /// The reason why most voters refuse this member, if they do. A single refusal may be the other member's fault.
    fn refused_by_most(&self) -> Option<String> {
        let members = self.status().members;
        let voters = members.iter().filter(|m| m.role == MemberRole::Voter);
        let voters: Vec<MemberId> = voters.map(|voter| voter.id).collect();
        let refusals = self.refusals.lock();
        let reasons: Vec<&String> = voters.iter().filter_map(|id| refusals.get(id)).collect();
        let is_most = 2 * reasons.len() > voters.len();
        reasons.first().filter(|_| is_most).copied().cloned()
    }

    /// Adds a member without a vote; [`promote`](Self::promote) makes it a voter. For an existing member, this updates
    /// the address. If another member has this address and does not answer, it has lost its store, and the new one
    /// replaces it.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when it cannot be added; else as [`Backend::commit`].
    pub async fn add_learner(&self, peer: Peer) -> Result<()> {
        self.change(MemberChange::AddLearner(peer)).await
    }

    /// Gives a learner a vote, as soon as it has nearly caught up.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when it is no member or there are [`MAX_VOTERS`]; else as [`Backend::commit`].
    pub async fn promote(&self, member: MemberId) -> Result<()> {
        self.change(MemberChange::Promote(member)).await
    }

    /// Takes a voter's vote; it goes on as a learner.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when it is no member or the last voter; else as [`Backend::commit`].
    pub async fn demote(&self, member: MemberId) -> Result<()> {
        self.change(MemberChange::Demote(member)).await
    }

    /// Adds a member, and gives it a vote as soon as it has caught up.
    ///
    /// # Errors
    ///
    /// As [`add_learner`](Self::add_learner) and [`promote`](Self::promote).
    pub async fn add_voter(&self, peer: Peer) -> Result<()> {
        let member = peer.id;
        self.add_learner(peer).await?;
        self.promote(member).await
    }

    /// Removes a member for good: its store must not be used again. Removing one that is gone succeeds.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when it is the last voter; else as [`Backend::commit`].
    pub async fn remove(&self, member: MemberId) -> Result<()> {
        self.change(MemberChange::Remove(member)).await
    }

    /// Hands the leadership to another voter, if this member leads, and stops.
    ///
    /// # Errors
    ///
    /// The member's error, if it had failed before.
    pub async fn shutdown(&self) -> Result<(), Arc<Error>> {
        // Fails only if the member has stopped already.
        let _ = self.caller.events.send(Event::Shutdown);
        self.closed().await
    }

    /// Resolves when the member has stopped. The future does not keep the backend alive.
    ///
    /// # Errors
    ///
    /// The member's error, if it failed.
    pub fn closed(&self) -> impl Future<Output = Result<(), Arc<Error>>> + Send + 'static {
        let mut ended = self.caller.ended.clone();
        async move {
            match ended.wait_for(Option::is_some).await {
                Ok(result) => result.clone().unwrap_or(Ok(())),
                Err(_) => Ok(()),
            }
        }
    }

    async fn change(&self, change: MemberChange) -> Result<()> {
        self.caller.call(Call::Change(change), 0).await.map(drop)
    }

    async fn command(&self, command: Command) -> Result<Outcome> {
        let body = encode_command(&command);
        let len = body.len();
        match self.caller.call(Call::Command(body), len).await? {
            Some(outcome) => Ok(outcome),
            None => unreachable!("a command is answered with an outcome"),
        }
    }
}

#[async_trait]
impl Backend for RaftBackend {
    fn name(&self) -> &'static str {
        NAME
    }

    fn limits(&self) -> Limits {
        LIMITS
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>> {
        self.caller.call(Call::Read, 0).await?;
        Ok(self.shared.machine.read().kv.get(key).cloned())
    }

    async fn list(&self, prefix: &Prefix, options: ListOptions) -> Result<Page> {
        self.caller.call(Call::Read, 0).await?;
        let state = self.shared.machine.read().kv.clone();
        Ok(state.list(prefix, &options))
    }

    async fn commit(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Revision> {
        LIMITS.check(&compares, &ops)?;
        let command = Command::Commit { compares, ops };
        Ok(self.command(command).await?.revision())
    }

    async fn grant(&self, ttl: Duration) -> Result<Lease> {
        let command = Command::grant(ttl.max(LIMITS.min_ttl));
        Ok(self.command(command).await?.lease())
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<()> {
        self.caller.call(Call::KeepAlive(lease), 0).await.map(drop)
    }

    async fn revoke(&self, lease: LeaseId) -> Result<()> {
        self.command(Command::Revoke { lease }).await.map(drop)
    }

    fn watch_pages(
        &self,
        prefix: &Prefix,
        after: Option<Revision>,
    ) -> BoxStream<'static, Result<WatchEvent>> {
        let (shared, caller) = (Arc::clone(&self.shared), self.caller.clone());
        let prefix = prefix.clone();
        let watch = async move {
            // Catch up, so that the first reset holds every acknowledged write. Without a leader, start from the local
            // state: stale services are better than none. But a watcher that has seen a later state keeps it until a
            // majority answers: only that tells a restored store from a member that lags.
            while let Err(error) = caller.call(Call::Read, 0).await {
                let has_joined = shared.machine.read().cluster != 0;
                let revision = shared.machine.read().kv.revision();
                let is_usable = has_joined && after.is_none_or(|after| after <= revision);
                if !error.is_transient() || is_usable {
                    tracing::warn!(%prefix, %error, "a watch begins with what may be old");
                    break;
                }
                tokio::time::sleep(CATCH_UP_PAUSE).await;
            }
            let state = Arc::clone(&shared);
            let snapshot = move || state.machine.read().kv.clone();
            shared.hub.watch(&prefix, after, snapshot)
        };
        futures::stream::once(watch).flatten().boxed()
    }
}

impl Caller {
    async fn call(&self, call: Call, len: usize) -> Result<Option<Outcome>> {
        let cost = 1 + u32::try_from(len / CALL_COST).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.calls)
            .acquire_many_owned(cost)
            .await
            .map_err(|_| closed())?;
        let (answer, answered) = oneshot::channel();
        let event = Event::Call(call, Reply { answer, permit });
        if self.events.send(event).is_err() {
            return Err(self.why_ended());
        }
        match answered.await {
            Ok(result) => result,
            Err(_) => Err(self.why_ended()),
        }
    }

    fn why_ended(&self) -> Error {
        match &*self.ended.borrow() {
            Some(Err(error)) => Error::Storage {
                backend: NAME,
                why: match &**error {
                    Error::Storage { why, .. } => why.clone(),
                    error => error.to_string(),
                },
                source: None,
            },
            Some(Ok(())) | None => closed(),
        }
    }
}

impl Drop for RaftBackend {
    fn drop(&mut self) {
        let _ = self.caller.events.send(Event::Stop);
    }
}

impl fmt::Debug for RaftBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftBackend")
            .field("status", &*self.shared.status.borrow())
            .finish_non_exhaustive()
    }
}

fn closed() -> Error {
    Error::Closed { backend: NAME }
}

pub(crate) const NAME: &str = "raft";

/// The most calls under way at a member; further calls wait. A large call counts as several.
const MAX_CALLS: usize = 8192;

/// A call counts as one more for each of these bytes.
const CALL_COST: usize = 8 << 10;

/// Between two attempts of a watch to catch up with its watcher.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(250);

/// The shortest lease is long enough for a renewal to reach the leader on a busy machine.
const LIMITS: Limits = Limits::of_memory(Duration::from_secs(1));
