//! Artifacts, releases, formations and deployments.

use std::{collections::BTreeSet, time::Duration};

use flynn_sched::JobSpec;

use super::{Platform, apps::check_service, autoscale::check_bounds, share::Demand};
use crate::{
    Error, Result,
    model::{
        App, Artifact, Counts, Deployment, Env, ExpandedFormation, Formation, NewDeployment, Place,
        Release, Role, ScaleRequest, ScaleState, Time, check_id, new_id,
    },
    reconcile::{process_spec, services},
    store::{Catalog, check_base},
};

/// How long an artifact may wait for the release that it was made for.
const ARTIFACT_PATIENCE: Duration = Duration::from_secs(24 * 60 * 60);

/// How large a process type may be with its variables, as the cell stores it. The cell's store takes 1 MiB.
const MAX_PROCESS_BYTES: usize = 512 << 10;

/// How large a release may be without its variables. Events carry up to two, and thousands of events are kept.
const MAX_RELEASE_BYTES: usize = 64 << 10;

impl Platform {
    /// Registers an artifact; the one with this kind, URI and app is returned if there is one.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] names the field.
    pub async fn create_artifact(&self, mut artifact: Artifact) -> Result<Artifact> {
        // Its URI may name any blob of the cluster.
        self.require(Role::Operator, &Place::CLUSTER)?;

        if artifact.uri.is_empty() {
            return Err(Error::invalid("uri", "must not be empty"));
        }
        if !["blob:", "image:", "http://", "https://", "file:///"]
            .iter()
            .any(|s| artifact.uri.starts_with(s))
        {
            return Err(Error::invalid(
                "uri",
                "must begin with blob:, image:, http://, https:// or file:///",
            ));
        }
        if !matches!(
            artifact.kind.as_str(),
            Artifact::SLUG | Artifact::FLYNN | Artifact::IMAGE
        ) {
            return Err(Error::invalid("type", "must be file, flynn or docker"));
        }
        if let Some(hash) = artifact.hashes.get("sha256")
            && (hash.len() != 64 || !hash.bytes().all(|b| b.is_ascii_hexdigit()))
        {
            return Err(Error::invalid(
                "hashes",
                "has a sha256 that is not 64 hexadecimal digits",
            ));
        }
        if artifact.id.is_empty() {
            artifact.id = new_id();
        }
        check_id("id", &artifact.id)?;
        artifact.created_at = Some(Time::now());
        self.store.create_artifact(artifact).await
    }

    /// One artifact.
    pub async fn artifact(&self, id: &str) -> Result<Artifact> {
        match self.store.artifact(id).await? {
            Some(artifact) if self.may_use(&artifact).await? => Ok(artifact),
            _ => Err(Error::missing(format_args!("artifact {id}"))),
        }
    }

    /// All artifacts, newest first.
    pub async fn artifacts(&self) -> Result<Vec<Artifact>> {
        let (mut all, roles) = (self.store.artifacts().await?, self.roles().await?);
        all.retain(|artifact| roles.of(&artifact.app) >= Some(Role::Developer));
        Ok(all)
    }

    /// Deletes the artifacts that no release names any more.
    pub async fn purge_artifacts(&self, catalog: &Catalog, now: Time) -> Result<()> {
        if catalog.unread.iter().any(|it| it.starts_with("releases/")) {
            // The unreadable release may name any artifact.
            return Ok(());
        }
        let releases = catalog.releases.values();
        let named: BTreeSet<&String> = releases.flat_map(|it| &it.artifacts).collect();
        for artifact in catalog.artifacts.values() {
            let is_old = artifact
                .created_at
                .is_none_or(|at| at.after(ARTIFACT_PATIENCE) < now);
            if is_old && !named.contains(&artifact.id) {
                self.store.delete_artifact(artifact).await?;
            }
        }
        Ok(())
    }

    /// One release.
    pub async fn release(&self, id: &str) -> Result<Release> {
        let missing = || Error::missing(format_args!("release {id}"));
        let release = self.store.release(id).await?.ok_or_else(missing)?;
        let app = self.store.app(&release.app_id).await?;
        let app = app
            .and_then(|app| self.shown_app(app))
            .ok_or_else(missing)?;
        Ok(self.shown_release(&app, release))
    }

    /// The releases of an app, newest first.
    pub async fn releases(&self, app: &str) -> Result<Vec<Release>> {
        let app = self.app(app).await?;
        let releases = self.store.releases(Some(&app.id)).await?.into_iter();
        Ok(releases.map(|it| self.shown_release(&app, it)).collect())
    }

    /// Creates a release: fills in what is missing and checks it.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] names the field; also for an app or artifact that does not exist.
    pub async fn create_release(&self, mut release: Release) -> Result<Release> {
        // Clients copy the previous release, with its `created_by`.
        release.created_by = self.caller.name().to_owned();
        if release.app_id.is_empty() {
            return Err(Error::invalid("app_id", "must name the release's app"));
        }
        let app = self.named_app("app_id", &release.app_id).await?;
        release.app_id.clone_from(&app.id);
        if release.id.is_empty() {
            release.id = new_id();
        }
        check_id("id", &release.id)?;
        if release.artifacts.is_empty() {
            release.artifacts.extend(release.legacy_artifact.take());
        }
        release.legacy_artifact = release.artifacts.first().cloned();
        release.check()?;
        let state = self.cluster.snapshot().await?;
        let current = self.current_release(&app.id).await?.unwrap_or_default();
        if app.is_system() && !self.caller.is_platform() {
            check_programs(&app, &current, &release)?;
        }
        self.check_artifacts(&app, &release.artifacts).await?;
        self.check_privileges(&current, &release)?;
        for (name, process) in &release.processes {
            let before = current.processes.get(name).map(|it| &it.resources);
            self.check_limits(&state, name, &process.resources, before.as_slice())?;
        }
        self.seal_release(&app, &current, &mut release).await?;
        for process in release.processes.values_mut() {
            process.resources.fill_defaults();
        }
        for (name, process) in &release.processes {
            check_size(name, &process_spec(&app, &release, &[], name, process))?;
        }
        let json = serde_json::to_vec(&release.without_env()).unwrap_or_default();
        if json.len() > MAX_RELEASE_BYTES {
            let most = MAX_RELEASE_BYTES >> 10;
            let why = format!(
                "must take at most {most} KiB without variables; move long commands into scripts"
            );
            return Err(Error::invalid("processes", why));
        }
        for service in services(&app, &release).keys() {
            check_service(&state, service)?;
            self.check_service_name(&app, service).await?;
        }
        release.created_at = Some(Time::now());
        release.served_at = None;
        match self.store.create_release(release).await {
            Err(Error::NotFound { what }) => Err(Error::refused(format!("{what} does not exist"))),
            other => other,
        }
    }

    /// The current release of an app; `None` if it has none.
    pub async fn current_release(&self, app: &str) -> Result<Option<Release>> {
        let app = self.app(app).await?;
        let Some(id) = &app.release else {
            return Ok(None);
        };
        let release = self.store.release(id).await?;
        Ok(release.map(|release| self.shown_release(&app, release)))
    }

    /// The release of an app with this id or [name](Release::name), such as `v12`.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`], also for a release of another app.
    pub async fn release_of(&self, app: &str, release: &str) -> Result<Release> {
        let app = self.app(app).await?;
        let found = if release.starts_with('v') {
            let releases = self.store.releases(Some(&app.id)).await?;
            releases.into_iter().find(|found| found.is_called(release))
        } else {
            let found = self.store.release(release).await?;
            found.filter(|release| release.app_id == app.id)
        };
        let found = found.map(|release| self.shown_release(&app, release));
        found.ok_or_else(|| Error::missing(format_args!("release {release}")))
    }

    /// The release that the body of a request names. A missing one makes the request invalid, and is no 404.
    async fn chosen_release(&self, app: &App, release: &str) -> Result<Release> {
        match self.release_of(&app.id, release).await {
            Err(Error::NotFound { what }) => Err(Error::refused(format!(
                "{what} does not exist in app {}",
                app.name
            ))),
            other => other,
        }
    }

    /// Makes a release the current one of its app, without starting or stopping anything.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`] for an unknown app, [`Error::Invalid`] for an unknown release.
    pub async fn set_release(&self, app: &str, release: &str) -> Result<Release> {
        let app = self.app_for(Role::Developer, app).await?;
        let release = self.chosen_release(&app, release).await?;
        self.store.set_release(&app.id, &release.id).await
    }

    /// Deletes a release with its formation.
    ///
    /// # Errors
    ///
    /// See [`Store::delete_release`](crate::Store::delete_release).
    pub async fn delete_release(&self, app: &str, release: &str) -> Result<()> {
        let app = self.app_for(Role::Operator, app).await?;
        let release = self.release_of(&app.id, release).await?;
        let Release { app_id, id, .. } = &release;
        self.store.delete_release(app_id, id).await
    }

    /// The formations of an app, newest first.
    pub async fn formations(&self, app: &str) -> Result<Vec<Formation>> {
        let app = self.app(app).await?;
        self.store.formations(Some(&app.id)).await
    }

    /// Deletes a formation: its jobs stop.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`]; [`Error::Conflict`] while the release is part of a running deployment.
    pub async fn delete_formation(&self, app: &str, release: &str) -> Result<()> {
        let app = self.app_for(Role::Developer, app).await?;
        let Formation { app, release, .. } = self.formation(&app.id, release).await?;
        self.store.delete_formation(&app, &release).await
    }

    /// The formation of a release.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`], also for a release that was never scaled.
    pub async fn formation(&self, app: &str, release: &str) -> Result<Formation> {
        let release = self.release_of(app, release).await?;
        let found = self.store.formation(&release.app_id, &release.id).await?;
        found.ok_or_else(|| Error::missing("the formation"))
    }

    /// Carries out a scale request; types that are not named keep their counts.
    ///
    /// # Errors
    ///
    /// See [`Store::scale`](crate::Store::scale); [`Error::Invalid`] also for more jobs than the app's
    /// [share](App::share) of the cluster has room for.
    pub async fn scale(&self, mut request: ScaleRequest) -> Result<ScaleRequest> {
        let app = self.app_for(Role::Developer, &request.app).await?;

        if request.state != ScaleState::Pending {
            return Err(Error::invalid("state", "must be pending"));
        }
        if request.new_processes.is_none()
            && request.new_tags.is_none()
            && request.restart.is_empty()
        {
            return Err(Error::refused(
                "new_processes, new_tags or restart must be given",
            ));
        }
        if request.id.is_empty() {
            request.id = new_id();
        }
        check_id("id", &request.id)?;
        let release = self.release_of(&app.id, &request.release).await?;
        let admission = self.lock_quota(&app).await?;
        let present = self.store.formation(&app.id, &release.id).await?;
        let Formation {
            processes: present,
            mut tags,
            ..
        } = present.unwrap_or_default();
        tags.extend(request.new_tags.clone().unwrap_or_default());
        let mut wanted = present.clone();
        wanted.extend(request.new_processes.clone().unwrap_or_default());
        check_bounds(&app, &present, &wanted)?;
        let state = self.cluster.snapshot().await?;
        for (service, process) in services(&app, &release) {
            let count = |counts: &Counts| counts.get(&process).copied().unwrap_or_default();
            if count(&present) == 0 && count(&wanted) > 0 {
                check_service(&state, &service)?;
            }
        }
        let demand = Demand::of_formation(&state, &app, &release, &wanted);
        self.check_share(&state, &app, demand, &[&release.id])
            .await?;
        self.check_quota(&admission, &app, demand.into(), &[&release.id])
            .await?;
        let wanted = Formation {
            processes: wanted,
            tags,
            ..Formation::default()
        };
        self.make_named_volumes(&app, &release, &wanted).await?;
        request.app = release.app_id;
        request.release = release.id;
        self.store.scale(request).await
    }

    /// Sets the counts of a formation; types of the release that are not named go to zero.
    ///
    /// # Errors
    ///
    /// As [`scale`](Self::scale).
    pub async fn put_formation(&self, wanted: Formation) -> Result<Formation> {
        let app = self.app_for(Role::Developer, &wanted.app).await?;
        let release = self.release_of(&app.id, &wanted.release).await?;
        let present = self
            .store
            .formation(&app.id, &release.id)
            .await?
            .unwrap_or_default();
        let mut processes = wanted.processes;
        for name in present.processes.keys() {
            processes.entry(name.clone()).or_insert(0);
        }
        let mut tags = wanted.tags;
        for name in present.tags.keys() {
            tags.entry(name.clone()).or_default();
        }
        let request = ScaleRequest {
            new_processes: Some(processes),
            new_tags: Some(tags),
            ..ScaleRequest::to(&app.id, &release.id, Default::default())
        };
        self.scale(request).await?;
        let formation = self.store.formation(&app.id, &release.id).await?;
        formation.ok_or_else(|| Error::missing("the formation"))
    }

    /// A formation with everything it refers to.
    pub async fn expanded_formation(&self, app: &str, release: &str) -> Result<ExpandedFormation> {
        let app = self.app(app).await?;
        let release = self.release_of(&app.id, release).await?;
        let formation = self.formation(&app.id, &release.id).await?;
        let mut artifacts = Vec::new();
        for id in &release.artifacts {
            artifacts.extend(self.store.artifact(id).await?);
        }
        Ok(self.shown_formation(app, Some(release), artifacts, &formation))
    }

    /// The same from a catalog, with the pending scale request; `None` if the caller may not see the app.
    pub(crate) fn expand(
        &self,
        catalog: &Catalog,
        formation: &Formation,
    ) -> Option<ExpandedFormation> {
        let app = self.shown_app(App::clone(catalog.apps.get(&formation.app)?))?;
        let release = catalog
            .releases
            .get(&formation.release)
            .map(|it| Release::clone(it));
        let ids = release.iter().flat_map(|release| &release.artifacts);
        let artifacts = ids
            .filter_map(|id| Some(Artifact::clone(catalog.artifacts.get(id)?)))
            .collect();
        let scale = catalog
            .scales
            .get(&(formation.app.clone(), formation.release.clone()));
        let pending = scale.filter(|it| it.state == ScaleState::Pending);
        Some(ExpandedFormation {
            pending_scale_request: pending.map(|it| ScaleRequest::clone(it)),
            ..self.shown_formation(app, release, artifacts, formation)
        })
    }

    /// Only developers see the variables and the artifacts.
    fn shown_formation(
        &self,
        app: App,
        release: Option<Release>,
        mut artifacts: Vec<Artifact>,
        formation: &Formation,
    ) -> ExpandedFormation {
        if self.role_for(&app) < Some(Role::Developer) {
            artifacts.clear();
        }
        ExpandedFormation {
            release: release.map(|it| self.shown_release(&app, it)),
            app: Some(app),
            artifacts,
            processes: formation.processes.clone(),
            tags: formation.tags.clone(),
            updated_at: formation.updated_at,
            ..ExpandedFormation::default()
        }
    }

    /// The deployments of an app, newest first; those that ended long ago are forgotten.
    pub async fn deployments(&self, app: &str) -> Result<Vec<Deployment>> {
        let app = self.app(app).await?;
        self.store.deployments(&app.id).await
    }

    /// One deployment.
    pub async fn deployment(&self, id: &str) -> Result<Deployment> {
        self.deployment_for(Role::Viewer, id).await
    }

    async fn deployment_for(&self, role: Role, id: &str) -> Result<Deployment> {
        let missing = || Error::missing(format_args!("deployment {id}"));
        let record = self.store.deployment(id).await?.ok_or_else(missing)?;
        match self.app_for(role, &record.deployment.app).await {
            Err(Error::NotFound { .. }) => Err(missing()),
            app => app.map(|_| record.deployment),
        }
    }

    /// Deploys a release with the scale of the one before. When there is nothing to start it is complete at once.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for an unknown release or while another deployment of the app is running.
    pub async fn deploy(&self, app: &str, release: &str) -> Result<Deployment> {
        self.create_deployment(app, NewDeployment::of(release))
            .await
    }

    /// As [`deploy`](Self::deploy), with first counts and the release that must be the current one.
    ///
    /// # Errors
    ///
    /// As [`deploy`](Self::deploy); see also [`Store::create_deployment`](crate::Store::create_deployment).
    pub async fn create_deployment(&self, app: &str, new: NewDeployment) -> Result<Deployment> {
        let app = self.app_for(Role::Developer, app).await?;
        let release = self.chosen_release(&app, &new.release).await?;
        check_base(&app, &new, &release)?;
        let current = app.release.as_deref().unwrap_or_default();
        let admission = self.lock_quota(&app).await?;
        let mut wanted = self.store.next_formation(&app).await?;
        wanted.processes.retain(|name, _| release.has_scaled(name));
        // A release that has served may always come back with the present counts.
        let is_back = release.served_at.is_some() && !wanted.processes.is_empty();
        if wanted.processes.is_empty() {
            wanted.processes.clone_from(&new.processes);
        }
        let state = self.cluster.snapshot().await?;
        let demand = Demand::of_formation(&state, &app, &release, &wanted.processes);
        let replaced = [&*release.id, current];
        if !is_back {
            self.check_share(&state, &app, demand, &replaced).await?;
        }
        self.check_quota(&admission, &app, demand.into(), &replaced)
            .await?;
        self.make_named_volumes(&app, &release, &wanted).await?;
        let new = NewDeployment {
            release: release.id,
            ..new
        };
        self.store.create_deployment(&app.id, &new).await
    }

    /// Ends a deployment that is under way; the old release stays. One that is over stays as it is.
    pub async fn cancel_deployment(&self, id: &str) -> Result<Deployment> {
        self.deployment_for(Role::Developer, id).await?;
        self.store
            .fail_deployment(None, id, Deployment::CANCELLED, &[])
            .await
    }

    /// Lets a deployment stay as it is until it is [resumed](Self::resume_deployment) or cancelled, however long that takes.
    pub async fn pause_deployment(&self, id: &str) -> Result<Deployment> {
        self.deployment_for(Role::Developer, id).await?;
        self.store.pause_deployment(id, true).await
    }

    /// Lets a paused deployment go on.
    pub async fn resume_deployment(&self, id: &str) -> Result<Deployment> {
        self.deployment_for(Role::Developer, id).await?;
        self.store.pause_deployment(id, false).await
    }
}

/// Refuses a release that would run another program as a part of the platform, whose jobs hold its keys. Its variables and limits may
/// change.
fn check_programs(app: &App, current: &Release, release: &Release) -> Result<()> {
    let steering = |env: &Env| -> Vec<(String, String)> {
        let steers = |name: &str| name == "PATH" || name.starts_with("LD_");
        let found = env.iter().filter(|(name, _)| steers(name));
        found.map(|(k, v)| (k.clone(), v.clone())).collect()
    };
    let programs = |release: &Release| {
        let processes = release.processes.iter().map(|(name, process)| {
            let volumes = process.volumes.clone();
            (
                name.clone(),
                process.full_args(),
                volumes,
                steering(&process.env),
            )
        });
        let files = (release.artifacts.clone(), release.legacy_artifact.clone());
        (files, steering(&release.env), processes.collect::<Vec<_>>())
    };
    if programs(current) == programs(release) {
        return Ok(());
    }
    Err(Error::refused(format!(
        "app {} is a part of the platform: a release can change its variables and limits, but not what it runs",
        app.name
    )))
}

/// Refuses a process type that the cell could not store.
fn check_size(name: &str, spec: &JobSpec) -> Result<()> {
    let spec = serde_json::to_value(spec).expect("a job is JSON");
    let fields = spec.as_object().into_iter().flatten();
    let sizes: Vec<(usize, &String)> = fields
        .map(|(field, value)| (value.to_string().len(), field))
        .collect();
    let total: usize = sizes.iter().map(|(size, _)| size).sum();
    match sizes.iter().max() {
        Some((size, largest)) if total > MAX_PROCESS_BYTES => Err(Error::invalid(
            "processes",
            format!(
                "has a type {name} that is too large: {largest} takes {size} bytes, and all of it may take {MAX_PROCESS_BYTES}"
            ),
        )),
        _ => Ok(()),
    }
}
