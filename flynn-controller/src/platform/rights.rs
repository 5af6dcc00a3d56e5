//! What the caller may see and do. Operations load what they are about through these functions.
//!
//! What the caller may not see does not exist: the answer is [`Error::NotFound`]. What the caller sees and may not change is
//! [`Error::Forbidden`].

use std::collections::{BTreeMap, BTreeSet};

use super::{Platform, apps::check_service};
use crate::{
    Error, Result,
    model::{App, Artifact, Place, ProcessType, Release, Rights, Role, Team},
};

impl Platform {
    /// Who the caller is, and what they may do.
    pub async fn rights(&self) -> Result<Rights> {
        let mut rights = self.caller.rights().clone();
        for grant in rights.grants.iter_mut().chain(&mut rights.scope) {
            grant.place = self.current_place(&grant.place).await?;
        }
        if let Some(scope) = &rights.scope {
            let meets = |place: &Place| place.contains(&scope.place) || scope.place.contains(place);
            rights.grants.retain(|it| meets(&it.place));
        }
        Ok(rights)
    }

    /// The caller's role for an app.
    pub async fn role(&self, app: &str) -> Result<Role> {
        let app = self.app(app).await?;
        Ok(self.role_for(&app).unwrap_or(Role::Viewer))
    }

    pub(crate) fn role_for(&self, app: &App) -> Option<Role> {
        self.caller.rights().role_for(app)
    }

    pub(crate) fn has(&self, role: Role, place: &Place) -> bool {
        self.caller.rights().role_in(place) >= Some(role)
    }

    /// Refuses a caller who lacks this role in a place that they may see.
    pub(crate) fn require(&self, role: Role, place: &Place) -> Result<()> {
        self.store.set_audit_place(place);
        match self.has(role, place) {
            true => Ok(()),
            false => Err(self.lacks(role, place)),
        }
    }

    /// The same for one part of a request, which the refusal names.
    pub(crate) fn require_for(&self, what: &str, role: Role, place: &Place) -> Result<()> {
        let why = |error| format!("{what}: {error}");
        let required = self.require(role, place);
        required.map_err(|error| Error::Forbidden { why: why(error) })
    }

    fn lacks(&self, role: Role, place: &Place) -> Error {
        let why = self.caller.rights().lacks(role, place);
        Error::Forbidden { why }
    }

    /// The app with this id or name, if the caller has this role for it.
    pub(crate) async fn app_for(&self, role: Role, id_or_name: &str) -> Result<App> {
        let app = self.store.app(id_or_name).await?;
        let app = app.and_then(|app| self.shown_app(app));
        let app = app.ok_or_else(|| Error::missing(format_args!("app {id_or_name}")))?;
        let place = Place::from(&app);
        self.store.set_audit_place(&place);
        match self.role_for(&app) >= Some(role) {
            true => Ok(app),
            false if app.is_system() => Err(self.lacks(Role::Admin, &Place::CLUSTER)),
            false => Err(self.lacks(role, &place)),
        }
    }

    /// The app that a field of a request's body names, for one of its developers.
    pub(super) async fn named_app(&self, field: &'static str, app: &str) -> Result<App> {
        match self.app_for(Role::Developer, app).await {
            Err(Error::NotFound { .. }) => Err(Error::invalid(
                field,
                format!("names {app}, which does not exist"),
            )),
            found => found,
        }
    }

    /// The team with this name, if the caller has this role in it.
    pub(crate) async fn team_for(&self, role: Role, name: &str) -> Result<Team> {
        let place = Place::team(name);
        let team = self.store.team(name).await?;
        let team = team.filter(|_| self.has(Role::Viewer, &place));
        let team = team.ok_or_else(|| Error::missing(&place))?;
        self.require(role, &place)?;
        Ok(team)
    }

    /// The place that a request names, if the caller has this role in it.
    pub(crate) async fn place_for(&self, role: Role, named: &Place) -> Result<Place> {
        // A place with only the name of an app must not stand for the cluster.
        match (named.app.as_ref().or(named.app_name.as_ref()), &named.team) {
            (Some(app), _) => Ok(Place::from(&self.app_for(role, app).await?)),
            (None, Some(team)) => Ok(Place::team(self.team_for(role, team).await?.name)),
            (None, None) => self.require(role, named).map(|()| Place::CLUSTER),
        }
    }

    /// A stored place with the name and the team that its app has now. A purged app is in no team.
    pub(super) async fn current_place(&self, place: &Place) -> Result<Place> {
        let Some(id) = &place.app else {
            return Ok(place.clone());
        };
        let app = self.store.app_or_deleted(id).await?;
        Ok(app.as_ref().map_or_else(
            || Place {
                team: None,
                ..place.clone()
            },
            Place::from,
        ))
    }

    /// The caller's role for each app, deleted ones included.
    pub(super) async fn roles(&self) -> Result<Roles> {
        let deleted = self.store.tombstones().await?.into_iter().map(|it| it.app);
        let apps = deleted.chain(self.store.apps().await?);
        Ok(Roles {
            of_apps: apps
                .map(|app| (app.id.clone(), self.role_for(&app)))
                .collect(),
            of_cluster: self.caller.rights().role_in(&Place::CLUSTER),
        })
    }

    /// An app as the caller may see it.
    pub(crate) fn shown_app(&self, app: App) -> Option<App> {
        Some(match self.role_for(&app)? {
            Role::Viewer => app.without_webhook(),
            _ => self.hide_login(app),
        })
    }

    /// A release of `app` as the caller may see it.
    pub(crate) fn shown_release(&self, app: &App, release: Release) -> Release {
        match self.role_for(app) >= Some(Role::Developer) {
            true => release,
            false => release.without_env(),
        }
    }

    /// The same platform with an admin's rights, for a step of an operation that the caller may ask for. Events still name the caller.
    pub(crate) fn with_all_rights(&self) -> Self {
        self.for_caller(self.caller.with_all_rights())
    }

    /// The same for work that the caller has not asked for, and that the audit log leaves out.
    pub(super) fn in_background(&self) -> Self {
        let mut platform = self.with_all_rights();
        platform.store = platform.store.unaudited();
        platform
    }

    /// May the caller read and run these files? They are the code of the app that they were built for.
    pub(super) async fn may_use(&self, artifact: &Artifact) -> Result<bool> {
        if self.has(Role::Developer, &Place::CLUSTER) {
            return Ok(true);
        }
        let app = self.store.app(&artifact.app).await?;
        Ok(app.is_some_and(|app| self.role_for(&app) >= Some(Role::Developer)))
    }

    /// Refuses the artifacts of apps that the caller does not develop, as if they did not exist.
    pub(super) async fn check_artifacts(&self, app: &App, ids: &[String]) -> Result<()> {
        const MAX_ARTIFACTS: usize = 64;
        if ids.len() > MAX_ARTIFACTS {
            return Err(Error::invalid(
                "artifacts",
                format!("must be at most {MAX_ARTIFACTS}"),
            ));
        }
        for id in ids {
            let missing = || Error::refused(format!("artifact {id} does not exist"));
            let artifact = self.store.artifact(id).await?.ok_or_else(missing)?;
            if self.may_use(&artifact).await? {
                continue;
            }
            let releases = self.store.releases(Some(&app.id)).await?;
            if !releases.iter().any(|it| it.artifacts.contains(id)) {
                return Err(missing());
            }
        }
        Ok(())
    }

    /// Lets only developers of the cluster take a free service name that others may need: one that does not begin with the app's
    /// name, that begins with another app's, or that an operator's jobs announce.
    pub(super) async fn check_service_name(&self, app: &App, service: &str) -> Result<()> {
        if self.has(Role::Developer, &Place::CLUSTER)
            || self.store.owner_of_service(service).await?.is_some()
        {
            return Ok(());
        }
        let own = format!("{}-", app.first_name());
        if !service.starts_with(&own) {
            let what = format!("the service {service} does not begin with {own}");
            return self.require_for(&what, Role::Developer, &Place::CLUSTER);
        }
        for (end, _) in service.match_indices('-').filter(|it| it.0 >= own.len()) {
            let other = self.store.app(&service[..end]).await?;
            let other = other.filter(|other| other.first_name() == &service[..end]);
            if other.is_some_and(|other| self.role_for(&other) < Some(Role::Developer)) {
                let what = format!("the service {service} begins with another app's name");
                return self.require_for(&what, Role::Developer, &Place::CLUSTER);
            }
        }
        let state = self.cluster.snapshot().await?;
        check_service(&state, service)
    }

    /// Refuses a release that newly asks for something of the hosts, unless an operator of the cluster makes it.
    pub(super) fn check_privileges(&self, current: &Release, release: &Release) -> Result<()> {
        let privileges = |release: &Release| -> BTreeSet<String> {
            let of_type = |(name, process): (&String, &ProcessType)| {
                let ports = process.ports.iter().filter(|_| process.host_network);
                let ports = ports.map(|port| format!("the hosts' port {}", port.port));
                let scheduler = process.scheduler.iter().map(|it| format!("scheduler {it}"));
                let omni = process.omni.then(|| "a job on every host".to_owned());
                // Also without ports: an operator's push would add the one that the image exposes.
                let network = process
                    .host_network
                    .then(|| "the network of the hosts".to_owned());
                let all = ports.chain(network).chain(scheduler).chain(omni);
                all.map(|what| format!("{name} asks for {what}"))
                    .collect::<Vec<_>>()
            };
            release.processes.iter().flat_map(of_type).collect()
        };
        match privileges(release).difference(&privileges(current)).next() {
            Some(new) => self.require_for(new, Role::Operator, &Place::CLUSTER),
            None => Ok(()),
        }
    }
}

/// The caller's roles for all apps, to filter a list with.
#[derive(Debug)]
pub(super) struct Roles {
    of_apps: BTreeMap<String, Option<Role>>,
    of_cluster: Option<Role>,
}

impl Roles {
    /// The role for the app with this id. An object without an app belongs to the cluster.
    pub(super) fn of(&self, app: &str) -> Option<Role> {
        self.of_apps.get(app).copied().unwrap_or(self.of_cluster)
    }
}
