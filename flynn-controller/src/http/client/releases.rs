//! Changes that take several requests: a release that is made from another one, and deployed.

use std::collections::BTreeSet;

use flynn_discovery::http::ClientError;
use flynn_sched::shell_word;

use super::{Answer, Client};
use crate::{
    model::{App, Deployment, Env, NewDeployment, ProcessType, Release, Resource, Role},
    secret,
};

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
                    // The release was made only for this deployment. A refusal to delete it would go into the audit log.
                    if self
                        .role(&app.id)
                        .await
                        .is_ok_and(|it| it >= Role::Operator)
                    {
                        let _ = self.delete_release(&app.id, &release.id).await;
                    }
                    if !error.is_conflict() || attempt == MAX_ATTEMPTS {
                        return Err(error.into());
                    }
                    attempt += 1;
                    // If another release came first, make the change again from that one. A retry mends no other conflict.
                    let before = app.release;
                    app = self.app(&app.id).await?;
                    if app.release == before {
                        return Err(error.into());
                    }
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

    /// Begins to deploy the earlier release, or a new copy of it if the rollback changes it.
    ///
    /// # Errors
    ///
    /// Those of the requests.
    pub async fn begin_rollback(&self, app: &App, rollback: Rollback) -> Answer<Deployment> {
        let release = match rollback.release {
            copy if copy.id.is_empty() => self.create_release(&copy).await?,
            same => same,
        };
        self.begin_deployment(app, &release).await
    }
}

/// What going back to an earlier release would deploy, and what its user should know first.
#[derive(Debug)]
pub struct Rollback {
    /// Without an id if it is a changed copy.
    release: Release,
    warnings: Vec<String>,
}

impl Rollback {
    /// Plans to go from `current` to `old`, with the present passwords of the app's databases. `all` are the databases that the
    /// user sees.
    #[must_use]
    pub fn new(app: &App, current: &Release, old: &Release, all: &[Resource]) -> Self {
        let (mut release, mut warnings, name) = (old.clone(), Vec::new(), old.name());
        let (databases, others): (Vec<_>, Vec<_>) = all.iter().partition(|it| it.is_of(&app.id));
        for database in &databases {
            database.update_release(&mut release);
        }
        if release.envs().ne(old.envs()) {
            release.id.clear();
            warnings.push(format!(
                "A database's password has changed since {name}: a copy with the new one is deployed."
            ));
        } else if databases
            .iter()
            .any(|it| may_hide_former_password(it, current, old))
        {
            release.id.clear();
            warnings.push(format!(
                "A variable of {name} may have a database's former password: a copy is deployed, in which the present one replaces it."
            ));
        }
        for database in others.iter().filter(|it| !it.apps.contains(&app.id)) {
            let is_in = |env: &Env| {
                env.values()
                    .any(|it| secret::owner(it) == Some(&database.id))
            };
            // A viewer is not shown its variables: then the controller refuses the release.
            if !database.env.is_empty() && is_in(&release.env) && !is_in(&current.env) {
                let own: Vec<Resource> = databases.iter().copied().cloned().collect();
                database.take_from(&mut release.env, &own);
                release
                    .env
                    .retain(|_, it| secret::owner(it) != Some(&database.id));
                for (name, value) in current.env.iter() {
                    let mut variables = own.iter().flat_map(|it| it.env.iter());
                    let is_own =
                        variables.any(|own| own.1 == value && name.ends_with(own.0.as_str()));
                    if is_own && !release.env.contains_key(name) {
                        release.env.insert(name.clone(), value.clone());
                    }
                }
                release.id.clear();
                let (app, database) = (&app.name, &database.name);
                warnings.push(format!(
                    "Release {name} uses {database}, which {app} no longer has: a copy with the present databases is deployed instead. \
                     If it needs {database}, type `flynn -a {app} resource attach {database}` first, then `flynn -a {app} release rollback {name}`."
                ));
            }
        }
        let changed = changed_variables(current, &release).join(", ");
        if !changed.is_empty() {
            warnings.push(format!(
                "Going back to {name} also changes the variables {changed}."
            ));
        }
        warnings.extend(changed_types(current, &release, &name));
        for (variable, value) in release.env.iter() {
            let now = current.env.get(variable);
            if now.is_some_and(|now| now != value && secret::owner(now) == Some(&app.id)) {
                warnings.push(format!(
                    "The secret {variable} gets its earlier value again: if that was replaced for a reason, type `flynn -a {} env set --secret {}` afterwards.",
                    app.name,
                    shell_word(variable)
                ));
            }
        }
        for variable in secrets(app, current).difference(&secrets(app, &release)) {
            warnings.push(format!(
                "{variable} will no longer be a secret, so developers can read its next value: to prevent that, set it with `flynn -a {} env set --secret {}`.",
                app.name,
                shell_word(variable)
            ));
        }
        for database in databases {
            if let Some(advice) = way_back_to(database, &app.name, current, &release) {
                warnings.push(format!(
                    "Release {name} does not lead to the database {}: afterwards, {advice} gives it the variables again.",
                    database.name
                ));
            }
        }
        for database in others {
            if database.apps.contains(&app.id) && database.url_variable(&release.env).is_some() {
                let (app, database) = (&app.name, &database.name);
                warnings.push(format!(
                    "Release {name} uses the removed database {database}: afterwards, have an operator type `flynn -a {app} resource restore {database}`."
                ));
            }
        }
        Self { release, warnings }
    }

    /// Deploys a copy without the release command, if there is one.
    #[must_use]
    pub fn without_release_command(mut self) -> Self {
        if self
            .release
            .processes
            .remove(ProcessType::RELEASE)
            .is_some()
        {
            self.release.id.clear();
            let warning = "A copy without the release command is deployed. Later releases have none either, until a push or a deployment names one.";
            self.warnings.push(warning.to_owned());
        }
        self
    }

    /// Sentences for the user.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let command = self.release.processes.get(ProcessType::RELEASE).map(|_| {
            "The earlier release command runs again. If that fails, use `flynn release rollback --without-release-command`.".to_owned()
        });
        self.warnings.iter().cloned().chain(command).collect()
    }
}

/// May `old` have a former password of `database` in a variable that a user has written? Only the controller can see it there,
/// and it replaces the password only in a new release.
fn may_hide_former_password(database: &Resource, current: &Release, old: &Release) -> bool {
    let has_password = |env: &Env| {
        env.values()
            .any(|it| secret::owner(it) == Some(&database.id))
    };
    let present: BTreeSet<&String> = current.envs().flat_map(|it| it.values()).collect();
    let mut values = old.envs().flat_map(|it| it.values());
    !database.former_envs.is_empty()
        && has_password(&database.env)
        // The database's own variables show whether the release is older than the password.
        && !has_password(&old.env)
        && values.any(|it| !present.contains(it))
}

/// The variables that differ between two releases: first the app's, then those of process types, as `TOKEN of worker`.
fn changed_variables(from: &Release, to: &Release) -> Vec<String> {
    let differing = |from: &Env, to: &Env| -> BTreeSet<String> {
        let names = from.keys().chain(to.keys());
        names
            .filter(|it| from.get(*it) != to.get(*it))
            .cloned()
            .collect()
    };
    let mut changed = Vec::from_iter(differing(&from.env, &to.env));
    let types: BTreeSet<_> = from.processes.keys().chain(to.processes.keys()).collect();
    let none = Env::default();
    for name in types {
        let [before, after] =
            [from, to].map(|it| it.processes.get(name).map_or(&none, |own| &own.env));
        let own = differing(before, after).into_iter();
        changed.extend(own.map(|variable| format!("{variable} of {name}")));
    }
    changed
}

/// The names of the app's own secrets in a release, without those of its databases.
fn secrets<'r>(app: &App, release: &'r Release) -> BTreeSet<&'r str> {
    let variables = release.envs().flat_map(|env| env.iter());
    let sealed = variables.filter(|(_, value)| secret::owner(value) == Some(&app.id));
    sealed.map(|(name, _)| name.as_str()).collect()
}

/// The command that leads the app to `database` again, if it has lost that by going from the release `left` to `now`.
fn way_back_to(database: &Resource, app: &str, left: &Release, now: &Release) -> Option<String> {
    let mut attached = now.env.clone();
    database.add_to(&mut attached);
    let url = database.url_variable(&now.env);
    if attached == now.env || (url.is_some() && url == database.url_variable(&left.env)) {
        return None;
    }
    // An earlier database may have the names that this one had.
    let is_taken = database.env.iter().any(|(name, value)| {
        left.env.get(name) == Some(value) && now.env.get(name).is_some_and(|it| it != value)
    });
    let replace = if is_taken { " --replace" } else { "" };
    Some(format!(
        "`flynn -a {app} resource attach {}{replace}`",
        database.name
    ))
}

/// A warning for each process type that goes, comes back, or gets another health check in `old`, which is called `name`.
fn changed_types(current: &Release, old: &Release, name: &str) -> Vec<String> {
    let paths = |of: &ProcessType| -> Vec<String> {
        let checks = of
            .ports
            .iter()
            .filter_map(|it| it.service.as_ref()?.check.as_ref());
        checks
            .map(|it| it.path.clone())
            .filter(|it| !it.is_empty())
            .collect()
    };
    let all = current.processes.keys().chain(old.processes.keys());
    let all: BTreeSet<_> = all.filter(|it| ProcessType::is_scaled(it)).collect();
    let warning = |kind: &String| match (current.processes.get(kind), old.processes.get(kind)) {
        (Some(_), None) => Some(format!("{name} has no process type {kind}: its jobs stop.")),
        (None, Some(_)) => Some(format!(
            "{name} has the process type {kind} again: its former jobs may start."
        )),
        (Some(now), Some(then)) if paths(now) != paths(then) => Some(format!(
            "Going back to {name} also changes the health path of {kind}: `flynn health` sets it again."
        )),
        _ => None,
    };
    all.into_iter().filter_map(warning).collect()
}

/// How often a change is begun again because another release became the current one.
const MAX_ATTEMPTS: u32 = 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollback_names_the_variables_of_process_types_that_it_changes() {
        let release = |value: &str| {
            let worker = ProcessType {
                env: [("QUEUE", "mail"), ("TOKEN", value)].into(),
                ..ProcessType::default()
            };
            Release {
                id: value.to_owned(),
                env: [("MODE", value)].into(),
                processes: [("worker".to_owned(), worker)].into(),
                ..Release::default()
            }
        };
        let rollback = Rollback::new(&App::named("shop"), &release("v2"), &release("v1"), &[]);
        let warning = "Going back to v1 also changes the variables MODE, TOKEN of worker.";
        assert_eq!(rollback.warnings(), [warning]);
    }

    #[test]
    fn a_rollback_names_the_process_types_that_go_and_come_back() {
        let with = |name: &str| Release {
            processes: [(name.to_owned(), ProcessType::default())].into(),
            ..Release::default()
        };
        let expected = [
            "v1 has the process type clock again: its former jobs may start.",
            "v1 has no process type web: its jobs stop.",
        ];
        assert_eq!(changed_types(&with("web"), &with("clock"), "v1"), expected);
    }
}
