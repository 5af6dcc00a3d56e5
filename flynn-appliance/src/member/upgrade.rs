//! Upgrades of the data to a new major version, on request.
//!
//! The primary stops its server and converts a copy of its data. Until that is done, the sync may take over as always. Then the
//! primary drops all copies from the state and switches to the converted data. The other members join again and copy them.

use std::{pin::pin, sync::Arc, time::Duration};

use flynn_discovery::{
    Backend, InstanceId, ServiceName,
    backend::{Compare, Condition, Op},
    one_line,
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{Events, Worker, next, to_json, view::View};
use crate::{Error, Result};

/// A request for an upgrade, as it is stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Request {
    /// No other member follows the request.
    primary: InstanceId,
    #[serde(default)]
    trusts_apps: bool,
    /// The primary's answer, if the upgrade failed.
    failure: Option<String>,
}

/// Upgrades the cluster `service` to the newest major version that is installed, and returns that version when the cluster
/// takes writes again. If it `trusts_apps`, PostgreSQL uses `pg_upgrade`: that is faster, but a hostile
/// app can become a superuser in it.
///
/// # Errors
///
/// [`Error::Invalid`] when a member lacks the new version, or the upgrade takes longer than ten minutes: it goes on then.
/// [`Error::Upgrade`] when it failed, and the old version runs on.
pub async fn upgrade(
    backend: &dyn Backend,
    service: &ServiceName,
    trusts_apps: bool,
) -> Result<u32> {
    let refused = |why| Error::Invalid {
        what: service.to_string(),
        why,
    };
    let (mut view, mut events) = View::watch(backend, service).await?;
    let state = view.state.clone();
    let state = state.ok_or_else(|| refused("no server runs yet"))?;
    let version = state.upgrade_to(&view.peers).map_err(refused)?;
    let lease = backend.grant(PATIENCE).await?.id;
    let request = Request {
        primary: state.primary.clone(),
        trusts_apps,
        failure: None,
    };
    let request = Op::Put {
        key: view.upgrade_key.clone(),
        value: to_json(&request).into(),
        lease: Some(lease),
    };
    let asked = backend
        .commit(vec![view.is_current()], vec![request])
        .await?;
    let done = async {
        loop {
            view.apply(next(&mut events).await?);
            if let Some((request, answered)) = &view.upgrade
                && let (Some(why), true) = (request.failure.clone(), *answered > asked)
            {
                return Err(Error::Upgrade { why });
            }
            let now = view.state.as_ref().unwrap_or(&state);
            let primary = view.peers.get(&now.primary);
            if now.takes_writes()
                && primary.is_some_and(|it| it.is_online && it.newer_version.is_none())
            {
                return Ok(version);
            }
            if now.primary != state.primary {
                let why = "another server became the primary".to_owned();
                return Err(Error::Upgrade { why });
            }
        }
    };
    let late = |_| refused("the upgrade has not ended yet: follow it in the servers' log");
    let done = timeout(PATIENCE, done).await.map_err(late)?;
    // If this fails, the request ends with its lease.
    let _ = backend.revoke(lease).await;
    done
}

impl Worker {
    /// Follows a request for an upgrade, if there is a new one for this member.
    pub(super) async fn upgrade(&mut self, events: &mut Events) -> Result<()> {
        let (Some((mut request, asked)), Some(state)) =
            (self.view.upgrade.clone(), self.view.state.clone())
        else {
            return Ok(());
        };
        let is_ours = request.primary == self.local.id && state.primary == self.local.id;
        if !is_ours || request.failure.is_some() || !self.is_online {
            return Ok(());
        }
        // A restart breaks an upgrade off: this member's record is then newer than the request.
        let record = self.view.peers.get(&self.local.id);
        let has_restarted = record.is_some_and(|it| it.created > asked.0);
        let was_begun = self.upgraded.replace(asked) == Some(asked) || has_restarted;
        let prepared = match state.upgrade_to(&self.view.peers) {
            _ if was_begun && self.datastore.newer_version().is_none() => return Ok(()),
            _ if was_begun => Err("it was interrupted".to_owned()),
            Ok(version) => self.convert(version, request.trusts_apps, events).await?,
            Err(why) => Err(why.to_owned()),
        };
        let Err(why) = prepared else {
            return self.switch().await;
        };
        tracing::warn!(why, "the upgrade failed: the old version runs on");
        request.failure = Some(why);
        let unchanged = Compare {
            key: self.view.upgrade_key.clone(),
            condition: Condition::Version(asked),
        };
        let answer = Op::Put {
            key: unchanged.key.clone(),
            value: to_json(&request).into(),
            lease: self.lease,
        };
        match self.backend.commit(vec![unchanged], vec![answer]).await {
            Ok(answered) => self.view.upgrade = Some((request, answered)),
            Err(error) => tracing::info!(%error, "the request for the upgrade was not answered"),
        }
        Ok(())
    }

    /// The outer error is the store's. The inner one says why the data were not converted.
    async fn convert(
        &mut self,
        version: u32,
        trusts_apps: bool,
        events: &mut Events,
    ) -> Result<Result<(), String>> {
        tracing::info!(version, "upgrading, as requested");
        // Copies keep their places while they know that the primary's server is away.
        (self.is_online, self.registration) = (false, None);
        self.has_led = false;
        self.local.forget();
        self.announce().await?;
        let known = self.view.failover.map(|(_, request)| request);
        let datastore = Arc::clone(&self.datastore);
        let mut preparing = pin!(datastore.prepare_upgrade(trusts_apps));
        loop {
            tokio::select! {
                prepared = &mut preparing => return Ok(prepared.map_err(|error| one_line(&error))),
                event = next(events) => self.view.apply(event?),
            }
            if self
                .view
                .failover
                .is_some_and(|(_, request)| Some(request) != known)
            {
                return Ok(Err("a fail-over was requested".to_owned()));
            }
        }
    }

    /// Drops the copies from the state, and only then takes the converted data.
    async fn switch(&mut self) -> Result<()> {
        let state = self.view.state.as_ref();
        let state = state.filter(|state| state.primary == self.local.id);
        let alone = state.map(crate::cluster::State::without_copies);
        let alone =
            alone.ok_or_else(|| self.failed("stay the primary", "the cluster has changed"))?;
        let compares = vec![self.view.is_current(), self.view.is_alive(&self.local.id)];
        let put = Op::put(self.view.state_key.clone(), to_json(&alone));
        // After an error the member starts anew, with the old data.
        let version = self.backend.commit(compares, vec![put]).await?;
        self.view.changed(alone, version);
        self.datastore.finish_upgrade().await?;
        tracing::info!("the data are upgraded: the other servers copy them now");
        Ok(())
    }
}

/// How long the end of an upgrade is waited for.
const PATIENCE: Duration = Duration::from_secs(590);
