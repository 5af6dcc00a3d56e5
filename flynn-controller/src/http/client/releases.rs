//! Changes that take several requests: a release that is made from another one, and deployed.

use flynn_discovery::http::ClientError;

use super::{Answer, Client};
use crate::model::{App, Deployment, NewDeployment, Release, Resource};

impl Client {
    /// Makes a release from the app's current one by a change, and begins to deploy it. If nothing changes, returns the current
    /// release and no deployment.
    ///
    /// # Errors
    ///
    /// Those of `change`, and of the requests.
    pub async fn begin_change<E: From<ClientError>>(
        &self,
        mut app: App,
        change: impl Fn(&mut Release) -> Result<(), E>,
    ) -> Result<(Release, Option<Deployment>), E> {
        let mut attempt = 1;
        loop {
            let current = match &app.release {
                Some(id) => self.release_of(&app.id, id).await?,
                // An app can be given variables before it is first pushed.
                None => Release::default(),
            };
            let mut new = current.clone();
            change(&mut new)?;
            if new == current && app.release.is_some() {
                // A deployment that is under way may be about to change the same.
                let deployments = self.deployments(&app.id).await?;
                if deployments.iter().all(|one| one.status.is_final()) {
                    // A new release would restart every job, and a rollback lead to the same.
                    return Ok((current, None));
                }
            }
            new.id.clear();
            new.app_id.clone_from(&app.id);
            let release = self.create_release(&new).await?;
            match self.begin_deployment(&app, &release).await {
                Ok(deployment) => return Ok((release, Some(deployment))),
                Err(error @ ClientError::Status { .. }) => {
                    // Nobody has asked for it by itself.
                    let _ = self.delete_release(&app.id, &release.id).await;
                    // It would undo what another one changed: make it again, from that one.
                    if !error.is_conflict() || attempt == MAX_ATTEMPTS {
                        return Err(error.into());
                    }
                    attempt += 1;
                    app = self.app(&app.id).await?;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Begins to deploy a release.
    ///
    /// # Errors
    ///
    /// A conflict when the app has another release by now than `app` says.
    pub async fn begin_deployment(&self, app: &App, release: &Release) -> Answer<Deployment> {
        let new = NewDeployment::of(&release.id).based_on(app.release.as_deref());
        self.create_deployment(&app.name, &new).await
    }

    /// The release to roll back to: `old`, or a new copy of it if passwords of these databases have changed since it was made.
    ///
    /// # Errors
    ///
    /// When the copy cannot be created.
    pub async fn with_current_passwords(
        &self,
        old: &Release,
        databases: &[Resource],
    ) -> Answer<Release> {
        let mut new = old.clone();
        for database in databases {
            database.update_password(&mut new.env);
        }
        if new == *old {
            return Ok(new);
        }
        new.id.clear();
        self.create_release(&new).await
    }
}

/// How often a change is begun again because another release became the current one.
const MAX_ATTEMPTS: u32 = 20;
