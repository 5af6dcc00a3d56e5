//! Log drains: the controller keeps them, and each host ships the lines of its own jobs.

mod url;

use std::time::Duration;

use flynn_sched::remote::log_drain::{DrainStatus, LogDrain, Target};
use futures::future::join_all;
use tokio::time::timeout;

use super::{
    Platform,
    receiver_url::{MAX_AUTHORITY_BYTES, MAX_URL_BYTES},
};
use crate::{
    Error, Result,
    model::{Drain, NewDrain, Place, Role, Time, check_type, new_id},
    store::drains::{DrainScope, drained, shown},
};

/// How long a host may take to tell how its drains are doing.
const STATUS_DEADLINE: Duration = Duration::from_secs(2);

const MAX_TYPES: usize = 32;

impl Platform {
    /// The drains of an app, newest first, and how they are doing.
    pub async fn drains(&self, app: &str) -> Result<Vec<Drain>> {
        self.drains_with_status(DrainScope::App(&self.app(app).await?))
            .await
    }

    /// The drains that have the lines of all apps, newest first, and how they are doing.
    pub async fn cluster_drains(&self) -> Result<Vec<Drain>> {
        self.require(Role::Admin, &Place::CLUSTER)?;
        self.drains_with_status(DrainScope::Cluster).await
    }

    /// Sends an app's lines to a receiver from now on, and the routers' lines about its requests.
    pub async fn add_drain(&self, app: &str, new: NewDrain) -> Result<Drain> {
        let app = self.app_for(Role::Operator, app).await?;
        Ok(shown(&self.create_drain(DrainScope::App(&app), new).await?))
    }

    /// Sends the lines of all apps to a receiver from now on, those of the platform included.
    pub async fn add_cluster_drain(&self, new: NewDrain) -> Result<Drain> {
        self.require(Role::Admin, &Place::CLUSTER)?;
        Ok(shown(&self.create_drain(DrainScope::Cluster, new).await?))
    }

    /// Removes a drain of an app. Lines that still wait are not sent.
    pub async fn remove_drain(&self, app: &str, id: &str) -> Result<Drain> {
        let app = self.app_for(Role::Operator, app).await?;
        Ok(shown(
            &self.store.remove_drain(DrainScope::App(&app), id).await?,
        ))
    }

    /// Removes a drain that has the lines of all apps.
    pub async fn remove_cluster_drain(&self, id: &str) -> Result<Drain> {
        self.require(Role::Admin, &Place::CLUSTER)?;
        Ok(shown(
            &self.store.remove_drain(DrainScope::Cluster, id).await?,
        ))
    }

    /// The drains that have the lines of all apps of a team, newest first, and how they are doing.
    pub async fn team_drains(&self, team: &str) -> Result<Vec<Drain>> {
        self.team_for(Role::Viewer, team).await?;
        self.drains_with_status(DrainScope::Team(team)).await
    }

    /// Sends the lines of all apps of a team to a receiver from now on, also of those that come later.
    pub async fn add_team_drain(&self, team: &str, new: NewDrain) -> Result<Drain> {
        self.team_for(Role::Operator, team).await?;
        let drain = self.create_drain(DrainScope::Team(team), new).await?;
        self.store.copy_team_drains(Some(team)).await?;
        Ok(shown(&drain))
    }

    /// Removes a drain of a team.
    pub async fn remove_team_drain(&self, team: &str, id: &str) -> Result<Drain> {
        self.team_for(Role::Operator, team).await?;
        let drain = self.store.remove_drain(DrainScope::Team(team), id).await?;
        self.store.copy_team_drains(Some(team)).await?;
        Ok(shown(&drain))
    }

    pub(crate) async fn create_drain(&self, of: DrainScope<'_>, new: NewDrain) -> Result<LogDrain> {
        for (field, text) in [
            ("url", &new.url),
            ("text", &new.text),
            ("prefix", &new.prefix),
        ] {
            if text.len() > MAX_URL_BYTES || text.contains('\n') {
                let why = format!("must be one line of at most {MAX_URL_BYTES} bytes");
                return Err(Error::invalid(field, why));
            }
        }
        if new.authority.len() > MAX_AUTHORITY_BYTES || new.process_types.len() > MAX_TYPES {
            return Err(Error::refused(format!(
                "a drain has at most {MAX_TYPES} process types and {MAX_AUTHORITY_BYTES} bytes of authorities"
            )));
        }
        new.process_types.iter().try_for_each(|it| check_type(it))?;
        let (target, shown_url) = url::parse(&new.url, &new.authority)?;
        if !matches!(of, DrainScope::Cluster) && matches!(target, Target::File { .. }) {
            let why = "only a drain for all apps may write files on the hosts: add --all-apps";
            return Err(Error::refused(why));
        }
        let drain = LogDrain {
            id: new_id(),
            app: match of {
                DrainScope::App(app) => Some(drained(app)?),
                _ => None,
            },
            target,
            shown_url,
            process_types: new.process_types,
            text: new.text,
            uses_ids: new.use_ids,
            prefix: new.prefix,
            created_ms: Time::now().as_millis(),
        };
        self.store.add_drain(of, &drain).await?;
        Ok(drain)
    }

    async fn drains_with_status(&self, of: DrainScope<'_>) -> Result<Vec<Drain>> {
        let mut drains: Vec<Drain> = self.store.drains(of).await?.iter().map(shown).collect();
        let Some(streams) = self.streams.as_ref().filter(|_| !drains.is_empty()) else {
            return Ok(drains);
        };
        let state = self.cluster.snapshot().await?;
        let asked = state.hosts().map(|host| async {
            let statuses = timeout(STATUS_DEADLINE, streams.drains(&host.host)).await;
            (host.id().to_string(), statuses.ok().and_then(Result::ok))
        });
        for (host, statuses) in join_all(asked).await {
            for drain in &mut drains {
                let Some(statuses) = &statuses else {
                    drain.silent_hosts.push(host.clone());
                    continue;
                };
                // With the copies that a team's apps have.
                for (id, status) in statuses {
                    if id.starts_with(&drain.id) {
                        add_status(drain, &host, status);
                    }
                }
            }
        }
        Ok(drains)
    }
}

/// Adds one host's figures. The error of a host that still fails goes before a later one of a host that works again.
fn add_status(drain: &mut Drain, host: &str, status: &DrainStatus) {
    drain.lag_lines = drain.lag_lines.saturating_add(status.lag_lines);
    drain.dropped_lines = drain.dropped_lines.saturating_add(status.dropped_lines);
    let Some((error, at_ms)) = &status.last_error else {
        return;
    };
    let at = Some(Time::from_millis(*at_ms));
    if (status.is_failing, at) > (drain.failing, drain.last_error_at) {
        (drain.failing, drain.last_error_at) = (status.is_failing, at);
        drain.last_error = format!("{host}: {error}");
    }
}
