//! Members that give up their place while they are alive.

use std::time::Duration;

use flynn_discovery::{
    Backend, InstanceId, ServiceName,
    backend::{Compare, Condition, Op},
};
use tokio::time::timeout;

use super::{DISK_HANGS, Worker, next, to_json, view::View};
use crate::{
    Error, Result, Stop,
    cluster::{self, MAX_DETACHED, Peer, State},
};

/// Asks the primary of the cluster `service` to hand over to its sync. Returns the new primary when that has a sync itself.
///
/// # Errors
///
/// [`Error::Invalid`] when fewer than three members are up, a copy is far behind, or the hand-over takes too long.
pub async fn fail_over(backend: &dyn Backend, service: &ServiceName) -> Result<Peer> {
    let refused = |why| Error::Invalid {
        what: service.to_string(),
        why,
    };
    let (mut view, mut events) = View::watch(backend, service).await?;
    // Writes would wait until that copy has all that it lacks.
    let is_detached = |view: &View| {
        let next = view.state.as_ref().and_then(|it| it.next_sync(&view.peers));
        next.is_some_and(|it| it.is_detached)
    };
    let attached = async {
        while is_detached(&view) {
            view.apply(next(&mut events).await?);
        }
        Ok::<_, Error>(())
    };
    let detached = |_| {
        refused("a copy does not follow yet, and nobody could write until it does: try again later")
    };
    timeout(MAX_DETACHED, attached).await.map_err(detached)??;
    let before = view
        .state
        .clone()
        .filter(|state| state.has_successors(&view.peers));
    let before = before.ok_or_else(|| refused("a fail-over needs two copies that are up and have free disk: add servers, or wait for them"))?;
    if before.do_successors_lag(&view.peers) {
        return Err(refused(
            "a copy is still applying earlier writes, and nobody could write until it has: try again later",
        ));
    }
    // The request ends by itself, so that no primary follows it later.
    let lease = backend.grant(DEADLINE).await?.id;
    let request = Op::Put {
        key: view.failover_key.clone(),
        value: to_json(&before.generation).into(),
        lease: Some(lease),
    };
    backend
        .commit(vec![view.is_current()], vec![request])
        .await?;
    let done = async {
        loop {
            view.apply(next(&mut events).await?);
            if let Some(state) = &view.state
                && state.primary != before.primary
                && state.sync.is_some()
                && let Some(primary) = view.peers.get(&state.primary)
            {
                return Ok(primary.clone());
            }
        }
    };
    let late = |_| refused("no other server has taken over yet: the servers' log says why");
    timeout(DEADLINE, done).await.map_err(late)?
}

/// Makes the member `id` a primary that acknowledges writes alone, until another member has joined and caught up. Call it when
/// all other members are gone for good.
///
/// Returns `false`, and changes nothing, if another member is alive, if this one may lack acknowledged writes, or if the cluster
/// needs no sync anyway.
///
/// # Errors
///
/// When the store does not answer, or the cluster changes meanwhile.
pub async fn go_on_alone(
    backend: &dyn Backend,
    service: &ServiceName,
    id: &InstanceId,
) -> Result<bool> {
    let (view, _) = View::watch(backend, service).await?;
    let Some(alone) = cluster::alone(view.state.as_ref(), &view.peers, id) else {
        return Ok(false);
    };
    let mut compares = vec![view.is_current(), view.is_alive(id)];
    for other in view.state.iter().flat_map(State::chain) {
        if other != id {
            let (key, condition) = (view.peer_key(other), Condition::Absent);
            compares.push(Compare { key, condition });
        }
    }
    let put = Op::put(view.state_key, to_json(&alone));
    backend.commit(compares, vec![put]).await?;
    Ok(true)
}

impl Worker {
    /// How to stop, if another member should take our place now.
    pub(super) fn hand_over(&mut self) -> Option<Stop> {
        let state = self.view.state.as_ref()?;
        // A copy leaves as if it had died. So a sync stays in the state until its successor has all writes.
        if self.datastore.disk_wait() >= DISK_HANGS
            && state.can_do_without(&self.local.id, &self.view.peers)
        {
            tracing::warn!(
                "the disk hangs: leaving until it answers, so that no other member waits for this copy"
            );
            return Some(Stop::AtOnce);
        }
        if state.primary != self.local.id || !state.has_successors(&self.view.peers) {
            return None;
        }
        if self.datastore.is_full() {
            tracing::warn!("the disk is full: handing over to the sync");
            // Only an abort deletes the files of the statement that has filled it, here and on the copies.
            return Some(Stop::Cleanly);
        }
        if self.datastore.disk_wait() >= DISK_HANGS && !state.do_successors_lag(&self.view.peers) {
            tracing::warn!("the disk hangs: handing over to the sync");
            return Some(Stop::AtOnce);
        }
        if state.is_primary_cut_off(&self.view.peers) {
            tracing::warn!("the sync does not reach this server: handing over to it");
            return Some(Stop::AtOnce);
        }
        let (generation, request) = self.view.failover?;
        if generation != state.generation || self.handed_over.replace(request) == Some(request) {
            return None;
        }
        tracing::info!("handing over to the sync, as requested");
        Some(Stop::Cleanly)
    }
}

const DEADLINE: Duration = Duration::from_secs(15);
