//! Deployments: creating, pausing and cancelling them. The leading controller takes their steps.

use super::{
    Platform,
    app_share::for_share,
    quotas::{command_usage, for_quota},
};
use crate::{
    Error, Result,
    deploy::{ONE_DOWN_ONE_UP, irreplaceable_types, merged, stranded_omni},
    model::{Deployment, NewDeployment, Release, Role, TeamUsage},
    store::{check_base, check_types},
};

impl Platform {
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
        check_types(&release, new.processes.keys())?;
        let current = app.release.as_deref().unwrap_or_default();
        let admission = self.lock_quota(&app).await?;
        // Before the counts are read: those of an open deployment can go up again.
        self.store.check_not_deploying(&app).await?;
        let mut wanted = self.store.next_formation(&app, &release).await?;
        wanted.processes.retain(|name, _| release.has_scaled(name));
        for (name, count) in &new.processes {
            if !wanted.processes.contains_key(name) && *count > 1 {
                self.check_second_job(&app, name).await?;
            }
            wanted.processes.entry(name.clone()).or_insert(*count);
        }
        // A deployment stops only the jobs of the current release.
        for other in self.store.formations(Some(&app.id)).await? {
            if other.release == current || other.release == release.id {
                continue;
            }
            for (name, _) in wanted.processes.iter().filter(|it| *it.1 > 0) {
                if other.processes.get(name) == Some(&1) && self.total_jobs(&app, name).await? == 1
                {
                    self.check_second_job(&app, name).await?;
                }
            }
        }
        let state = self.cluster.snapshot().await?;
        let old = match self.current_release(&app.id).await {
            // A deployment is how a damaged release is replaced.
            Err(error) if !error.is_transient() => Release::default(),
            found => found?.unwrap_or_default(),
        };
        if let Some(why) = stranded_omni(&state, &app, &old) {
            return Err(Error::refused(why));
        }
        if app.strategy == ONE_DOWN_ONE_UP {
            // The rollout would fail, too, but only after the release command.
            let closed = irreplaceable_types(&state, &app, &old);
            if let Some(why) = wanted.processes.keys().find_map(|it| closed.get(it)) {
                return Err(Error::refused(why.clone()));
            }
        }
        let scaled = self.store.formation(&app.id, &release.id).await?;
        let counts = &merged(&scaled.unwrap_or_default().processes, &wanted.processes);
        let demand = |measure| TeamUsage::of_formation(&state, &app, &release, counts, measure);
        let replaced = [&*release.id, current];
        self.check_share(&state, &app, demand(for_share), &replaced)
            .await?;
        let jobs = demand(for_quota);
        self.check_quota(&admission, &app, jobs, &replaced).await?;
        let command = jobs.zip(command_usage(&app, &release), u64::max);
        if command != jobs && self.store.runs_command(&app, &release).await? {
            let checked = self.check_quota(&admission, &app, command, &replaced).await;
            checked.map_err(|error| match error {
                Error::Invalid { field: None, why } => Error::refused(format!(
                    "with the release command, {why}. `flynn limit set release memory=SIZE` lowers that command's limit"
                )),
                other => other,
            })?;
        }
        self.make_named_volumes(&app, &release, &wanted).await?;
        // The store reads the app and its formation again. If those have changed, no other counts may begin than the admitted ones.
        let new = NewDeployment {
            release: release.id,
            processes: wanted.processes,
            based_on: Some(current.to_owned()),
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

    /// Cancels a deployment, but lets its release command end first. A migration that is stopped halfway can leave a database that
    /// fits neither release.
    pub async fn abandon_deployment(&self, id: &str) -> Result<Deployment> {
        self.deployment_for(Role::Developer, id).await?;
        match self.store.abandon_deployment(id).await? {
            Some(waiting) => Ok(waiting),
            None => self.cancel_deployment(id).await,
        }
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
