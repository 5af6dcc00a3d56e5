//! Who is the primary, and who may become it: every decision of a member, without IO.
//!
//! The members of a cluster are a chain: the primary, its synchronous standby, and others that each follow the one before.
//! So nobody has more than the one it follows, and all go on with their upstream when that is promoted.
//!
//! Safety rests on one sentence: **the sync has all that was ever acknowledged.** It is named only when it has, at a moment in
//! which the primary acknowledges nothing, and from then on nothing is acknowledged that it lacks. So it may take over at any
//! time, and nobody else ever may. What the old primary does meanwhile is acknowledged by nobody: its sync follows it no more.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use flynn_discovery::InstanceId;
use serde::{Deserialize, Serialize};

use crate::Link;

/// What the members of a cluster agree on; one value in the store, changed only by compare and set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// Counts the changes of the primary and the sync.
    pub generation: u64,
    /// The one that takes writes.
    pub primary: InstanceId,
    /// The one that has all acknowledged writes, and takes over.
    pub sync: Option<InstanceId>,
    /// The others, each following the one before.
    #[serde(default)]
    pub asyncs: Vec<InstanceId>,
    /// Does the primary acknowledge alone? It has no sync then, and nobody takes over.
    #[serde(default)]
    pub is_singleton: bool,
}

/// What a member tells of itself, for as long as it is alive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Its identity.
    pub id: InstanceId,
    /// Where its server listens, as `host:port`.
    pub addr: String,
    /// Does its server run?
    pub is_online: bool,
    /// Did it have data when it began?
    #[serde(default)]
    pub has_data: bool,
    /// Is its disk full?
    #[serde(default)]
    pub is_full: bool,
    /// The major version to which it could upgrade its data.
    #[serde(default)]
    pub newer_version: Option<u32>,
    /// Position in the order of registration; the lowest is the oldest. Set by the store.
    #[serde(skip)]
    pub created: u64,
}

/// What a member knows of itself only.
#[derive(Debug, Clone)]
pub struct Local {
    /// Its identity.
    pub id: InstanceId,
    /// May it begin alone, and acknowledge alone?
    pub is_singleton: bool,
    /// The role that its server has, as far as that is known.
    pub role: Option<Role>,
    /// How its server is linked, since it has that role.
    pub link: Option<Link>,
    /// Since when its server follows without being attached.
    pub detached_since: Option<Instant>,
}

impl Local {
    /// A member whose server does nothing yet.
    #[must_use]
    pub fn new(id: InstanceId, is_singleton: bool) -> Self {
        Self {
            id,
            is_singleton,
            role: None,
            link: None,
            detached_since: None,
        }
    }

    /// Forgets what the server does: it is given another role.
    pub fn forget(&mut self) {
        *self = Self::new(self.id.clone(), self.is_singleton);
    }
}

/// What a member's server is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// Go on as it is: there is nobody to follow.
    Wait,
    /// Be the primary.
    Lead(Writes),
    /// Copy this member.
    Follow {
        /// The one before it in the chain that is alive.
        upstream: InstanceId,
        /// Is this member the sync?
        is_sync: bool,
    },
    /// Become a member: drop what the primary has not, and copy the last of the chain.
    Join {
        /// The primary.
        primary: InstanceId,
        /// The last one of the chain.
        upstream: InstanceId,
        /// How often that was tried in vain; what the server has is relied upon only the first time.
        failures: u32,
    },
}

/// When a primary acknowledges a write.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Writes {
    /// Never: there is nobody who could take over.
    Refused,
    /// When this member has it on its disk, too.
    With(InstanceId),
    /// When it is on the primary's disk.
    Alone,
}

/// What is to be done next.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// Have the server do this.
    Be(Role),
    /// Write this state, if the one that was read is still there.
    Change(State),
    /// The same, if this member is still gone.
    TakeOver {
        /// The state to write.
        state: State,
        /// The former primary.
        from: InstanceId,
    },
}

/// How long a server may be unable to follow an upstream that is online, before it joins anew.
pub const MAX_DETACHED: Duration = Duration::from_secs(10);

/// The next step of the member `local`, given the cluster's state and all members that are alive.
#[must_use]
pub fn next(
    state: Option<&State>,
    peers: &BTreeMap<InstanceId, Peer>,
    local: &Local,
    now: Instant,
) -> Step {
    let me = &local.id;
    let is_alive = |id: &InstanceId| peers.contains_key(id);
    let Some(state) = state else {
        // Where there are data, the store has lost the state, and only a person can say who was the primary.
        let is_new = local.is_singleton || !peers.values().any(|peer| peer.has_data);
        return match found(peers, local) {
            Some(state) if is_new => Step::Change(state),
            _ => Step::Be(Role::Wait),
        };
    };
    if state.primary == *me {
        return lead(state, peers, local);
    }
    // Its founder never had a sync, so nothing was ever acknowledged.
    if state.generation == 1 && !state.is_singleton && !is_alive(&state.primary) {
        let from = state.primary.clone();
        return match found(peers, local) {
            Some(state) => Step::TakeOver { state, from },
            None => Step::Be(Role::Wait),
        };
    }
    if state.sync.as_ref() == Some(me) && !is_alive(&state.primary) {
        // Alone it could not acknowledge anything either, and the primary may come back.
        return match peers.keys().any(|peer| peer != me) {
            true => Step::TakeOver {
                state: state.led_by(me, is_alive),
                from: state.primary.clone(),
            },
            false => Step::Be(Role::Wait),
        };
    }
    let chain: Vec<&InstanceId> = state.chain().collect();
    let place = chain.iter().position(|id| *id == me);
    let before = &chain[..place.unwrap_or(chain.len())];
    let upstream = before.iter().rev().find(|id| is_alive(id));
    let Some(upstream) = upstream.map(|id| (*id).clone()) else {
        return Step::Be(Role::Wait);
    };
    let is_stuck = peers[&upstream].is_online
        && local
            .detached_since
            .is_some_and(|since| now.saturating_duration_since(since) >= MAX_DETACHED);
    if place.is_some() {
        let is_sync = state.sync.as_ref() == Some(me);
        let follow = Role::Follow { upstream, is_sync };
        return match is_stuck && local.role.as_ref() == Some(&follow) {
            true => Step::Change(state.without(me)),
            false => Step::Be(follow),
        };
    }
    let join = |failures| Role::Join {
        primary: state.primary.clone(),
        upstream: upstream.clone(),
        failures,
    };
    let failures = match local.role {
        Some(Role::Join { failures, .. }) if local.role == Some(join(failures)) => failures,
        _ if !peers.get(&state.primary).is_some_and(|it| it.is_online) => {
            return Step::Be(Role::Wait);
        }
        _ => return Step::Be(join(0)),
    };
    match local.link {
        Some(Link::Follows { is_attached: true }) => Step::Change(state.with_last(me)),
        _ => Step::Be(join(failures + u32::from(is_stuck))),
    }
}

/// There is no cluster yet: the oldest of several begins it.
fn found(peers: &BTreeMap<InstanceId, Peer>, local: &Local) -> Option<State> {
    let oldest = peers.values().min_by_key(|peer| (peer.created, &peer.id))?;
    let is_mine = oldest.id == local.id && (peers.len() >= 2 || local.is_singleton);
    is_mine.then(|| State {
        generation: 1,
        primary: local.id.clone(),
        sync: None,
        asyncs: Vec::new(),
        is_singleton: local.is_singleton,
    })
}

/// The primary keeps its sync while that is alive, and else names the first of the others that can follow at once.
fn lead(state: &State, peers: &BTreeMap<InstanceId, Peer>, local: &Local) -> Step {
    if let Some(sync) = &state.sync
        && peers.contains_key(sync)
    {
        return Step::Be(Role::Lead(Writes::With(sync.clone())));
    }
    // Whoever is named already may come back, and has everything.
    let usual = match &state.sync {
        Some(sync) => Writes::With(sync.clone()),
        None if state.is_singleton => Writes::Alone,
        None => Writes::Refused,
    };
    let Some(Link::Leads {
        position,
        followers,
    }) = &local.link
    else {
        // Not known yet: no reason to do anything else than before.
        return Step::Be(match &local.role {
            Some(role @ Role::Lead(_)) => role.clone(),
            _ => Role::Lead(usual),
        });
    };
    let is_ready = |id: &&InstanceId| peers.contains_key(*id) && followers.contains_key(*id);
    let successor = state.asyncs.iter().find(is_ready);
    let refused = Role::Lead(Writes::Refused);
    match successor {
        Some(successor) if !state.is_singleton || !local.is_singleton => {
            match local.role.as_ref() == Some(&refused) && followers[successor] >= *position {
                true => Step::Change(state.with_sync(successor)),
                false => Step::Be(refused),
            }
        }
        _ => Step::Be(Role::Lead(usual)),
    }
}

impl State {
    /// The primary, the sync and the others, each following the one before.
    pub fn chain(&self) -> impl Iterator<Item = &InstanceId> {
        [&self.primary]
            .into_iter()
            .chain(&self.sync)
            .chain(&self.asyncs)
    }

    /// Could the sync and another copy take writes without the primary? Both must be up and have room on their disks.
    #[must_use]
    pub fn has_successors(&self, peers: &BTreeMap<InstanceId, Peer>) -> bool {
        let is_fit = |id| peers.get(id).is_some_and(|it| it.is_online && !it.is_full);
        self.sync.iter().any(is_fit) && self.asyncs.iter().any(is_fit)
    }

    /// Does the primary acknowledge writes, if it and its sync are up?
    #[must_use]
    pub fn takes_writes(&self) -> bool {
        self.sync.is_some() || self.is_singleton
    }

    /// The major version to which all members can upgrade.
    ///
    /// # Errors
    ///
    /// Why the cluster cannot be upgraded now.
    pub fn upgrade_to(&self, peers: &BTreeMap<InstanceId, Peer>) -> Result<u32, &'static str> {
        let is_up = |id| peers.get(id).is_some_and(|it| it.is_online);
        if !self.takes_writes() || !is_up(&self.primary) || !self.sync.iter().all(is_up) {
            return Err("an upgrade needs a primary that takes writes: wait for it");
        }
        let version = peers[&self.primary].newer_version;
        if peers.values().any(|peer| peer.newer_version != version) {
            return Err("the hosts have different versions: install the new one on all");
        }
        version.ok_or("no version is installed for which the data must be converted: install a newer one on all hosts")
    }

    /// The state after an upgrade: the copies have the old format, so none of them may take over.
    #[must_use]
    pub fn without_copies(&self) -> Self {
        Self {
            generation: self.generation + 1,
            sync: None,
            asyncs: Vec::new(),
            ..self.clone()
        }
    }

    fn led_by(&self, sync: &InstanceId, is_alive: impl Fn(&InstanceId) -> bool) -> Self {
        let asyncs = self.asyncs.iter().filter(|id| is_alive(id));
        Self {
            generation: self.generation + 1,
            primary: sync.clone(),
            sync: None,
            asyncs: asyncs.cloned().collect(),
            is_singleton: false,
        }
    }

    fn with_sync(&self, sync: &InstanceId) -> Self {
        let others = self.asyncs.iter().filter(|id| *id != sync);
        Self {
            generation: self.generation + 1,
            sync: Some(sync.clone()),
            asyncs: others.cloned().collect(),
            is_singleton: false,
            ..self.clone()
        }
    }

    fn with_last(&self, id: &InstanceId) -> Self {
        let mut state = self.clone();
        state.asyncs.push(id.clone());
        state
    }

    fn without(&self, id: &InstanceId) -> Self {
        let is_sync = self.sync.as_ref() == Some(id);
        Self {
            generation: self.generation + u64::from(is_sync),
            sync: self.sync.clone().filter(|_| !is_sync),
            asyncs: self.asyncs.iter().filter(|it| *it != id).cloned().collect(),
            ..self.clone()
        }
    }
}
