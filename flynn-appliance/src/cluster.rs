//! Every decision of a member, without IO: which member is the primary, and which may take over.
//!
//! The members form a chain: the primary, its synchronous standby (the *sync*), and asynchronous copies. Each follows the member
//! before it, and keeps its upstream when that is promoted. A copy that gets another upstream may have writes that this one lacks.
//!
//! Safety rests on one rule: **the sync has every acknowledged write.** The primary names a sync only while it refuses writes, and
//! only when that member has caught up. From then on, every write waits for the sync. So the sync may take over at any time, and no
//! other member ever may. After a take-over the old primary can acknowledge nothing, because its sync has left it.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use flynn_discovery::InstanceId;
use serde::{Deserialize, Serialize};

use crate::Link;

/// The roles of a cluster's members: one value in the store, changed only by compare and set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// Counts the changes of the primary and the sync.
    pub generation: u64,
    /// The member that takes writes.
    pub primary: InstanceId,
    /// The synchronous standby: it has all acknowledged writes, and may take over.
    pub sync: Option<InstanceId>,
    /// The asynchronous copies, each following the member before it.
    #[serde(default)]
    pub asyncs: Vec<InstanceId>,
    /// Does the primary acknowledge alone? It has no sync then, and nobody takes over.
    #[serde(default)]
    pub is_singleton: bool,
}

/// A member's record in the store, which exists as long as its lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Its identity.
    pub id: InstanceId,
    /// Where its server listens, as `host:port`.
    pub addr: String,
    /// Does its server run?
    pub is_online: bool,
    /// Does it have data, or did it have any when it started?
    #[serde(default)]
    pub has_data: bool,
    /// Is its disk full?
    #[serde(default)]
    pub is_full: bool,
    /// Has its server stopped at a write that it cannot apply, or does its disk hang? It cannot lead then.
    #[serde(default)]
    pub is_stalled: bool,
    /// Is it a copy whose server runs, but does not receive its upstream's writes as they come? It may lack many then.
    #[serde(default)]
    pub is_detached: bool,
    /// See [`Datastore::is_behind`](crate::Datastore::is_behind).
    #[serde(default)]
    pub is_behind: bool,
    /// Is it a primary without a sync whose server has missed its last poll? The copies wait for it.
    #[serde(default)]
    pub is_silent: bool,
    /// See [`Local::misses_primary`].
    #[serde(default)]
    pub misses_primary: bool,
    /// The major version to which it could upgrade its data.
    #[serde(default)]
    pub newer_version: Option<u32>,
    /// Position in the order of registration; the lowest is the oldest. Set by the store.
    #[serde(skip)]
    pub created: u64,
}

impl Peer {
    /// Could its server take writes?
    fn is_fit(&self) -> bool {
        self.is_online && !self.is_full && !self.is_stalled
    }
}

/// The state that only the member itself knows.
#[derive(Debug, Clone)]
pub struct Local {
    /// Its identity.
    pub id: InstanceId,
    /// May it found the cluster alone? It then acknowledges alone until it has a copy.
    pub is_singleton: bool,
    /// How many members must be alive before it founds a cluster that the store does not know.
    pub founders: usize,
    /// The role of its server, if known.
    pub role: Option<Role>,
    /// The last link that its server reported in that role.
    pub link: Option<Link>,
    /// Since when its server follows without being attached.
    pub detached_since: Option<Instant>,
    /// Have the crashes of its server gone on for too long, without it being attached in between?
    pub keeps_crashing: bool,
    /// Is it a detached sync that cannot connect to the primary, but can to the next copy? `None` until it has tried.
    pub misses_primary: Option<bool>,
}

impl Local {
    /// A member whose server does nothing yet.
    #[must_use]
    pub fn new(id: InstanceId, is_singleton: bool) -> Self {
        Self {
            id,
            is_singleton,
            founders: 2,
            role: None,
            link: None,
            detached_since: None,
            keeps_crashing: false,
            misses_primary: None,
        }
    }

    /// Forgets the server's role and link, before the server gets another role.
    pub fn forget(&mut self) {
        (self.role, self.link, self.detached_since) = (None, None, None);
        self.misses_primary = None;
    }
}

/// What a member's server is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// Change nothing: there is no member to follow.
    Wait,
    /// Run without an upstream: the primary is gone, and the sync must know that its server works before it takes over.
    StandBy,
    /// Be the primary.
    Lead(Writes),
    /// Replicate from another member.
    Follow {
        /// The nearest living member before this one in the chain.
        upstream: InstanceId,
        /// Is this member the sync?
        is_sync: bool,
    },
    /// Join the chain: discard writes that the primary lacks, and follow the last member.
    Join {
        /// The primary.
        primary: InstanceId,
        /// The last one of the chain.
        upstream: InstanceId,
        /// The number of failed attempts. Only the first attempt reuses the server's data.
        failures: u32,
    },
}

/// When a primary acknowledges a write.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Writes {
    /// Never: no member could take over.
    Refused,
    /// When this member has it on its disk, too.
    With(InstanceId),
    /// When it is on the primary's disk.
    Alone,
}

/// A member's next step.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// Have the server do this.
    Be(Role),
    /// Write this state, unless the stored state has changed.
    Change(State),
    /// Write this state, unless the stored state has changed or the former primary is back.
    TakeOver {
        /// The state to write.
        state: State,
        /// The former primary.
        from: InstanceId,
    },
}

/// How long a server may be unable to follow an upstream that is online, before it joins anew. Each failed join doubles
/// this, five times at most.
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
        // If members have data, the store has lost the state. Only an operator knows which member was the primary.
        // A member that is not alive yet may have data, too.
        let are_empty = peers.len() >= local.founders && !peers.values().any(|peer| peer.has_data);
        let is_new = local.is_singleton || are_empty;
        return match found(peers, local) {
            Some(state) if is_new => Step::Change(state),
            _ => Step::Be(Role::Wait),
        };
    };
    if state.primary == *me {
        return lead(state, peers, local);
    }
    // The founder never had a sync, so no write was acknowledged: another member may found the cluster.
    if state.generation == 1 && !state.is_singleton && !is_alive(&state.primary) {
        let from = state.primary.clone();
        return match found(peers, local) {
            Some(state) => Step::TakeOver { state, from },
            None => Step::Be(Role::Wait),
        };
    }
    if state.sync.as_ref() == Some(me) && !is_alive(&state.primary) {
        // The primary could not return after a sync that fails to lead.
        return match (&local.role, &local.link) {
            // Keep the role: a new one forgets the link.
            (Some(role), Some(Link::Stalled)) => Step::Be(role.clone()),
            // Alone, the sync could acknowledge no write. So it waits: the primary may come back.
            _ if peers.keys().all(|peer| peer == me) => Step::Be(Role::Wait),
            (_, None) => Step::Be(Role::StandBy),
            (_, Some(_)) => Step::TakeOver {
                state: state.led_by(me, is_alive),
                from: state.primary.clone(),
            },
        };
    }
    let chain: Vec<&InstanceId> = state.chain().collect();
    let place = chain.iter().position(|id| *id == me);
    let before = &chain[..place.unwrap_or(chain.len())];
    let upstream = before.iter().rev().find(|id| is_alive(id));
    let Some(upstream) = upstream.map(|id| (*id).clone()) else {
        return Step::Be(Role::Wait);
    };
    // If new data did not help, the machine may only be slow.
    let patience = match local.role {
        Some(Role::Join { failures, .. }) => MAX_DETACHED * 2_u32.pow(failures.min(5)),
        _ => MAX_DETACHED,
    };
    // A primary that was asked to hand over gets time for that: no member could take over if the sync gave up its place.
    let patience = patience * (1 + u32::from(local.misses_primary == Some(true)));
    let is_detached = (local.detached_since)
        .is_some_and(|since| now.saturating_duration_since(since) >= patience);
    // New data would not fit either. If all copies gave up theirs, only the primary would have any.
    let is_full = |id| peers.get(id).is_some_and(|it| it.is_full);
    let are_both_full = is_full(me) && is_full(&state.primary);
    let is_stuck =
        peers[&upstream].is_online && (is_detached || local.keeps_crashing) && !are_both_full;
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

/// The first state of a new cluster, if this member is the oldest and so founds it.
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

/// The state in which the member `me` acknowledges alone, if it is the only one alive and has all acknowledged writes.
pub(crate) fn alone(
    state: Option<&State>,
    peers: &BTreeMap<InstanceId, Peer>,
    me: &InstanceId,
) -> Option<State> {
    let own = peers
        .get(me)
        .filter(|it| peers.len() == 1 && !it.is_stalled)?;
    let generation = match state {
        Some(state) if state.is_singleton => return None,
        // No write was acknowledged yet: the cluster is founded anew.
        Some(state) if state.generation == 1 => 1,
        None if !own.has_data => 1,
        Some(state) if state.primary == *me || state.sync.as_ref() == Some(me) => {
            state.generation + 1
        }
        _ => return None,
    };
    Some(State {
        generation,
        primary: me.clone(),
        sync: None,
        asyncs: Vec::new(),
        is_singleton: true,
    })
}

/// The primary's step: keep a living sync, or else name the first copy that follows the primary directly.
fn lead(state: &State, peers: &BTreeMap<InstanceId, Peer>, local: &Local) -> Step {
    if let Some(sync) = &state.sync
        && peers.contains_key(sync)
    {
        return Step::Be(Role::Lead(Writes::With(sync.clone())));
    }
    // Keep a dead sync until there is a successor: it has every write, and may come back.
    // A joining copy may wait for a write that waits for that sync. Servers end such writes once they have given the sync up.
    let has_joiner = peers.keys().any(|id| state.chain().all(|it| it != id));
    let usual = match &state.sync {
        Some(sync) if !has_joiner => Writes::With(sync.clone()),
        None if state.is_singleton => Writes::Alone,
        _ => Writes::Refused,
    };
    let Some(Link::Leads {
        position,
        followers,
    }) = &local.link
    else {
        // The server has not reported its link yet: keep the role.
        return Step::Be(match &local.role {
            Some(role @ Role::Lead(_)) => role.clone(),
            _ => Role::Lead(usual),
        });
    };
    // Writes wait until the new sync has applied its backlog. A primary that needs none can go on meanwhile.
    let is_near = |peer: &Peer| !peer.is_behind || usual != Writes::Alone;
    let is_ready =
        |id: &&InstanceId| peers.get(*id).is_some_and(is_near) && followers.contains_key(*id);
    let Some(successor) = state.asyncs.iter().find(is_ready) else {
        return Step::Be(Role::Lead(usual));
    };
    let refused = Role::Lead(Writes::Refused);
    match local.role.as_ref() == Some(&refused) && followers[successor] >= *position {
        true => Step::Change(state.with_sync(successor)),
        false => Step::Be(refused),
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

    /// Could the sync and another copy take writes without the primary? Both must be up, not stalled, and have room on their disks.
    #[must_use]
    pub fn has_successors(&self, peers: &BTreeMap<InstanceId, Peer>) -> bool {
        let is_fit = |id| peers.get(id).is_some_and(Peer::is_fit);
        self.sync.iter().any(is_fit) && self.asyncs.iter().any(is_fit)
    }

    /// Would writes wait after a fail-over, until the sync or its next copy has applied its backlog?
    pub(crate) fn do_successors_lag(&self, peers: &BTreeMap<InstanceId, Peer>) -> bool {
        let sync = self.sync.iter().filter_map(|id| peers.get(id));
        sync.chain(self.next_sync(peers)).any(|it| it.is_behind)
    }

    /// The copy that follows the sync, if it could become the sync's own.
    pub(crate) fn next_sync<'p>(&self, peers: &'p BTreeMap<InstanceId, Peer>) -> Option<&'p Peer> {
        let first = self.asyncs.iter().find_map(|id| peers.get(id));
        first.filter(|it| it.is_fit())
    }

    /// Is `id` a copy that a sound primary can do without? A sync needs a successor.
    pub(crate) fn can_do_without(
        &self,
        id: &InstanceId,
        peers: &BTreeMap<InstanceId, Peer>,
    ) -> bool {
        self.primary != *id
            && peers.get(&self.primary).is_some_and(Peer::is_fit)
            && (self.sync.as_ref() != Some(id) || self.next_sync(peers).is_some())
    }

    /// Has the network cut the primary off from its sync, which could take writes without it?
    #[must_use]
    pub fn is_primary_cut_off(&self, peers: &BTreeMap<InstanceId, Peer>) -> bool {
        let sync = self.sync.as_ref().and_then(|id| peers.get(id));
        sync.is_some_and(|it| it.misses_primary) && self.has_successors(peers)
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
            return Err(
                "the hosts have different versions, or a new member still makes its first copy: install the new version on all, or wait for that copy",
            );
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_with_all_writes_goes_on_alone_and_only_as_the_last_one() {
        let [primary, sync, copy] = ["a", "b", "c"].map(|id| InstanceId::parse(id).unwrap());
        let state = State {
            generation: 2,
            primary: primary.clone(),
            sync: Some(sync.clone()),
            asyncs: vec![copy.clone()],
            is_singleton: false,
        };
        let peer = |id: &InstanceId| {
            let json = serde_json::json!({"id": id, "addr": "", "is_online": true});
            (id.clone(), serde_json::from_value::<Peer>(json).unwrap())
        };
        for me in [&primary, &sync] {
            let after = alone(Some(&state), &[peer(me)].into(), me).unwrap();
            assert_eq!((after.generation, after.is_singleton), (3, true));
            assert!(after.chain().eq([me]));
            assert_eq!(
                alone(Some(&state), &[peer(me), peer(&copy)].into(), me),
                None
            );
        }
        assert_eq!(alone(Some(&state), &[peer(&copy)].into(), &copy), None);
    }

    #[test]
    fn a_sync_that_has_asked_for_a_fail_over_keeps_its_place_for_longer_but_not_for_ever() {
        let [primary, sync] = ["a", "b"].map(|id| InstanceId::parse(id).unwrap());
        let peers = [&primary, &sync].map(|id| {
            let json = serde_json::json!({"id": id, "addr": "", "is_online": true});
            (id.clone(), serde_json::from_value::<Peer>(json).unwrap())
        });
        let since = tokio::time::Instant::now().into_std();
        let local = Local {
            role: Some(Role::Follow {
                upstream: primary.clone(),
                is_sync: true,
            }),
            detached_since: Some(since),
            misses_primary: Some(true),
            ..Local::new(sync.clone(), false)
        };
        let state = State {
            generation: 2,
            primary,
            sync: Some(sync),
            asyncs: Vec::new(),
            is_singleton: false,
        };
        let after = |time| next(Some(&state), &peers.clone().into(), &local, since + time);
        assert!(matches!(after(MAX_DETACHED), Step::Be(_)));
        assert!(matches!(after(MAX_DETACHED * 2), Step::Change(_)));
    }

    #[test]
    fn a_primary_with_a_dead_sync_refuses_writes_while_a_member_joins() {
        let [primary, sync, new] = ["a", "b", "c"].map(|id| InstanceId::parse(id).unwrap());
        let state = State {
            generation: 2,
            primary: primary.clone(),
            sync: Some(sync.clone()),
            asyncs: Vec::new(),
            is_singleton: false,
        };
        let local = Local::new(primary.clone(), false);
        let with_sync = Writes::With(sync.clone());
        for (alive, writes) in [
            (vec![&primary], with_sync.clone()),
            (vec![&primary, &new], Writes::Refused),
            (vec![&primary, &new, &sync], with_sync),
        ] {
            let peers = alive.into_iter().map(|id| {
                let json = serde_json::json!({"id": id, "addr": "", "is_online": true});
                (id.clone(), serde_json::from_value::<Peer>(json).unwrap())
            });
            let step = lead(&state, &peers.collect(), &local);
            assert_eq!(step, Step::Be(Role::Lead(writes)));
        }
    }

    #[test]
    fn a_primary_that_is_alone_takes_writes_until_its_first_copy_has_caught_up() {
        let [primary, copy] = ["a", "b"].map(|id| InstanceId::parse(id).unwrap());
        let state = State {
            generation: 1,
            primary: primary.clone(),
            sync: None,
            asyncs: vec![copy.clone()],
            is_singleton: true,
        };
        let local = Local {
            link: Some(Link::Leads {
                position: 9,
                followers: [(copy.clone(), 1)].into(),
            }),
            ..Local::new(primary, true)
        };
        for (is_behind, writes) in [(true, Writes::Alone), (false, Writes::Refused)] {
            let json = serde_json::json!({"id": copy, "addr": "", "is_online": true, "is_behind": is_behind});
            let peers = [(copy.clone(), serde_json::from_value(json).unwrap())];
            let step = lead(&state, &peers.into(), &local);
            assert_eq!(step, Step::Be(Role::Lead(writes)));
        }
    }

    #[test]
    fn a_stalled_sync_does_not_go_on_alone_and_is_no_successor() {
        let [primary, sync, copy] = ["a", "b", "c"].map(|id| InstanceId::parse(id).unwrap());
        let peer = |id: &InstanceId, is_stalled: bool| {
            let json = serde_json::json!({"id": id, "addr": "", "is_online": true, "is_stalled": is_stalled});
            (id.clone(), serde_json::from_value::<Peer>(json).unwrap())
        };
        let mut peers = BTreeMap::from([peer(&sync, true)]);
        let state = State {
            generation: 2,
            primary,
            sync: Some(sync.clone()),
            asyncs: vec![copy.clone()],
            is_singleton: false,
        };
        assert_eq!(alone(Some(&state), &peers, &sync), None);
        peers.extend([peer(&copy, false)]);
        assert!(!state.has_successors(&peers));
    }
}
