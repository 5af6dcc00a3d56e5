//! Deployments: one at a time per app, taken forward by whoever holds the claim.

use std::{collections::btree_map::Entry, time::Duration};

use flynn_discovery::backend::{Condition, Key, Revision};

use super::{
    MAX_FINISHED_DEPLOYMENTS, Store, Stored, Txn,
    claims::claim_key,
    formations::{check_types, empty_formation, formation_key},
    key, prefix,
};
use crate::{
    Error, Result,
    deploy::{CANARY, DEFAULT_STRATEGY, DEFAULT_TIMEOUT, ONE_DOWN_ONE_UP, Rollout, Wait, has_jobs},
    model::{
        App, Counts, Deployment, DeploymentEvent, DeploymentStatus, EventKind, Formation,
        NewDeployment, ProcessType, Release, Time,
    },
    secret,
    store::{Claim, DeploymentRecord},
};

impl Store {
    pub(super) async fn find_deployment(
        &self,
        id: &str,
    ) -> Result<Option<Stored<DeploymentRecord>>> {
        match self.lookup::<String>(index_key(id)).await? {
            Some(app) => self.read(&record_key(&app, id)?).await,
            None => Ok(None),
        }
    }

    /// The deployment of an app that is not over.
    pub(crate) async fn open_deployment(&self, app: &str) -> Result<Option<DeploymentRecord>> {
        match self.read::<String>(&deploying_key(app)?).await? {
            Some(open) => self.deployment(&open.value).await,
            None => Ok(None),
        }
    }

    /// Creates a deployment. Its strategy, timeout and batch size come from the app, its counts and tags from the
    /// formation of the current release; process types that were never scaled get the counts of `new`. When there is
    /// nothing to start or to stop it is complete at once, and its release current, with the formation of the one before.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`] when the release is [based on](NewDeployment::based_on) another than
    /// the current one. [`Error::Invalid`] while another one of the app is running, for counts of
    /// process types that the release does not have, and when nothing of a critical app would run.
    pub async fn create_deployment(&self, app: &str, new: &NewDeployment) -> Result<Deployment> {
        let first = &new.processes;
        self.change(app, || async {
            let stored = self.existing_app(app).await?;
            let app = &stored.value;
            let release = self.release_of(&app.id, &new.release).await?;
            check_types(&release.value, first.keys())?;
            let deploying = deploying_key(&app.id)?;
            self.check_not_deploying(app).await?;
            let mut txn = Txn::default();
            self.expect_alive(&mut txn, app).await?;
            txn.expect(&deploying, Condition::Absent)
                .expect(&release.key, Condition::Present)
                .unchanged(&stored);
            self.plan_history_trim(&mut txn, &app.id).await?;

            let is_current = app.release.as_ref() == Some(&release.value.id);
            check_base(app, new, &release.value)?;
            let old = match &app.release {
                Some(old) => self.find_formation(&app.id, old).await?,
                None => None,
            };
            if let Some(current) = &app.release {
                txn.unchanged_or_absent(&formation_key(&app.id, current)?, old.as_ref());
            }
            let present = old.as_ref().map(|old| old.value.clone());
            let next = self.next_formation(app, &release.value).await?;
            let running = self.release(app.release.as_deref().unwrap_or_default());
            let running = running.await?;
            let checks = self.checks(app, running.as_ref(), &release.value).await?;
            let mut record = new_record(app, &release.value, present, next, first, checks);
            if let Some(new) = self.find_formation(&app.id, &release.value.id).await?
                && !is_current
            {
                txn.unchanged(&new);
                record.rollout.new.clone_from(&new.value.processes);
                record.scaled_by_hand = Some(new.value).filter(Formation::is_active);
            }
            let has_goal = has_jobs(&record.deployment.processes);
            if app.is_critical() && has_jobs(&record.rollout.old) && !has_goal {
                return Err(Error::refused(format!(
                    "app {} is critical to the platform, and release {} has none of the process types that run now; deploy a release that has one",
                    app.name,
                    release.value.name()
                )));
            }
            let moves =
                has_jobs(&record.rollout.old) || has_goal || record.rollout.wait != Wait::Nothing;
            if moves && !is_current {
                txn.put(deploying, &record.deployment.id);
            } else {
                record.deployment.status = DeploymentStatus::Complete;
                record.deployment.finished_at = Some(Time::now());
            }
            let deployment = &record.deployment;
            if !moves && !is_current {
                // The scale of an app that is stopped goes with its releases, too.
                if let Some(old) = &old {
                    self.plan_formation_removal(&mut txn, old).await?;
                }
                let has_counts = old.is_some() || !deployment.processes.is_empty();
                if has_counts && record.rollout.new.is_empty() {
                    self.write_counts(
                        &mut txn,
                        deployment,
                        &deployment.new_release,
                        &deployment.processes,
                    )
                    .await?;
                }
                self.plan_current_release(&mut txn, &stored, &release.value).await?;
            } else {
                txn.changed("release", running.as_ref().map(Release::name), release.value.name());
            }
            txn.put(index_key(&deployment.id)?, &app.id)
                .put(record_key(&app.id, &deployment.id)?, &record)
                .status_changed(deployment);
            Ok((txn, record.deployment))
        })
        .await
    }

    /// Refuses a second deployment of an app.
    pub(crate) async fn check_not_deploying(&self, app: &App) -> Result<()> {
        if self.backend.get(&deploying_key(&app.id)?).await?.is_some() {
            return Err(Error::refused(format!(
                "Cannot create deploy, there is already one in progress for this app. Wait for its end, or end it with `flynn -a {} deployment cancel`.",
                app.name
            )));
        }
        Ok(())
    }

    /// Would a deployment of `release` run its release command?
    pub(crate) async fn runs_command(&self, app: &App, release: &Release) -> Result<bool> {
        let current = self.release(app.release.as_deref().unwrap_or_default());
        let checks = self.checks(app, current.await?.as_ref(), release).await?;
        Ok(checks.has_command)
    }

    /// The checks that `release` must pass before it replaces the `current` one.
    async fn checks(
        &self,
        app: &App,
        current: Option<&Release>,
        release: &Release,
    ) -> Result<Checks> {
        let checks = Checks {
            has_command: release.processes.contains_key(ProcessType::RELEASE),
            // A rollback is urgent.
            has_canary: app.strategy == CANARY && release.served_at.is_none(),
        };
        let Some(current) = current.filter(|_| checks.has_command || checks.has_canary) else {
            return Ok(checks);
        };
        let mut databases = self.resources().await?;
        databases.retain(|it| it.is_of(&app.id));
        let is_outdated = |release| databases.iter().any(|it| it.is_outdated_in(release));
        if !is_outdated(current) || is_outdated(release) {
            return Ok(checks);
        }
        let mut renewed = current.env.clone();
        for database in &databases {
            database.update_password(&mut renewed);
        }
        // The release brings a new password to jobs that have lost their database, so it is urgent, too. If nothing else changes,
        // its command has run already, and a failure of it would only keep the app locked out.
        let command = |it: &Release| {
            it.processes
                .get(ProcessType::RELEASE)
                .map(ProcessType::full_args)
        };
        let keeps = |(name, value): (&String, &String)| {
            // A user's own variable with the password in it is sealed anew.
            let is_own = current.env.get(name) == Some(value);
            release.env.get(name).is_some_and(|it| {
                it == value || (is_own && secret::owner(it) == Some(app.id.as_str()))
            })
        };
        let keeps_variables = renewed.len() == release.env.len() && renewed.iter().all(keeps);
        let is_same = keeps_variables
            && current.artifacts == release.artifacts
            && command(current) == command(release);
        Ok(Checks {
            has_command: checks.has_command && !is_same,
            has_canary: false,
        })
    }

    /// What the next release of an app is to run: the present formation, with the counts and tags that other process
    /// types had when a release last had them. Those of an app that is stopped stay stopped. So does a type that comes back in
    /// a new `release` without its own variables: its jobs would use the app's instead, such as another database.
    pub(crate) async fn next_formation(&self, app: &App, release: &Release) -> Result<Formation> {
        let current = app.release.as_deref().unwrap_or_default();
        let Some(mut next) = self.formation(&app.id, current).await? else {
            return Ok(Formation::default());
        };
        let records: Vec<DeploymentRecord> =
            self.list_of("state/deployments", Some(&app.id)).await?;
        // Nobody stopped an app whose last deployment with jobs has dropped all their process types.
        let last = records.iter().find(|it| {
            it.deployment.status == DeploymentStatus::Complete
                && it.before.as_ref().is_some_and(Formation::is_active)
        });
        let was_emptied = last.is_some_and(|it| !has_jobs(&it.deployment.processes));
        let is_stopped = !next.processes.is_empty() && !next.is_active() && !was_emptied;
        for past in records.into_iter().filter_map(|record| record.before) {
            for (name, count) in past.processes {
                if let Entry::Vacant(missing) = next.processes.entry(name) {
                    let tags = past.tags.get_key_value(missing.key());
                    next.tags
                        .extend(tags.map(|(name, tags)| (name.clone(), tags.clone())));
                    let stays_stopped = is_stopped
                        || self
                            .loses_variables(missing.key(), &past.release, release)
                            .await?;
                    missing.insert(if stays_stopped { 0 } else { count });
                }
            }
        }
        Ok(next)
    }

    /// Had a process type variables of its own in the release with the id `past`, and has none in `new`?
    async fn loses_variables(&self, name: &str, past: &str, new: &Release) -> Result<bool> {
        let has_variables = |it: &Release| it.processes.get(name).map(|own| !own.env.is_empty());
        // A release that has served is known to work as it is.
        if new.served_at.is_some() || has_variables(new) != Some(false) {
            return Ok(false);
        }
        let past = self.release(past).await?;
        // A release that is no longer kept may have had some.
        Ok(past.is_none_or(|it| has_variables(&it) == Some(true)))
    }

    /// Adds to `txn` that deployments which ended long ago are forgotten.
    async fn plan_history_trim(&self, txn: &mut Txn, app: &str) -> Result<()> {
        let records = self
            .list::<DeploymentRecord>(&prefix(format!("state/deployments/{app}"))?)
            .await?;
        for old in records.into_iter().skip(MAX_FINISHED_DEPLOYMENTS - 1) {
            if old.value.deployment.status.is_final() && !txn.is_full(&self.backend.limits()) {
                txn.delete(index_key(&old.value.deployment.id)?)
                    .delete(old.key);
            }
        }
        Ok(())
    }

    /// Takes a deployment a step further, with `events`, if `claim` is still held and the deployment is not over. A step is taken
    /// only once. Returns the deployment as it is now. Both releases get the counts of the rollout. The last step makes the new
    /// release current, removes the old formation, and marks the releases that served.
    ///
    /// # Errors
    ///
    /// [`Error::ClaimLost`]; nothing is changed then.
    pub async fn advance_deployment(
        &self,
        claim: &Claim,
        record: DeploymentRecord,
        events: Vec<DeploymentEvent>,
    ) -> Result<DeploymentRecord> {
        let deployment = &record.deployment;
        let (app, new) = (&deployment.app, &deployment.new_release);
        self.change(app, || async {
            let mut txn = Txn::default();
            let stored = self
                .open_under_claim(&mut txn, claim, &deployment.id)
                .await?;
            if stored.value.rollout.steps + 1 != record.rollout.steps {
                return Ok((Txn::default(), stored.value));
            }
            txn.put(stored.key, &record);
            for event in &events {
                txn.event(EventKind::Deployment, app, &deployment.id, event);
            }
            if deployment.status == DeploymentStatus::Complete {
                let mut replaced = None;
                if let Some(old) = &deployment.old_release {
                    self.drop_formation(&mut txn, app, old).await?;
                    // Releases of earlier versions were never marked, and a rollback looks for the mark.
                    if record.rollout.has_old_served {
                        replaced = self.find_release(old).await?;
                    }
                }
                if record.rollout.new.is_empty() && !deployment.processes.is_empty() {
                    // The app is stopped: only the release command ran.
                    self.write_counts(&mut txn, deployment, new, &deployment.processes)
                        .await?;
                }
                let stored = self.existing_app(app).await?;
                let mut release = self.release_of(app, new).await?;
                let mut served: Vec<_> = replaced.iter_mut().collect();
                if has_jobs(&record.rollout.new) {
                    served.push(&mut release);
                }
                self.mark_served(&mut txn, app, served).await?;
                self.plan_current_release(&mut txn, &stored, &release.value)
                    .await?;
                txn.delete(deploying_key(app)?);
            } else if !record.rollout.wait.is_about_own_jobs() {
                // No step names a type with the count 0. Without its count, it would pass for one that was never scaled.
                let mut counts = deployment.processes.clone();
                counts.retain(|_, count| *count == 0);
                counts.extend(record.rollout.new.clone());
                self.write_counts(&mut txn, deployment, new, &counts)
                    .await?;
                if let Some(old) = &deployment.old_release {
                    self.write_counts(&mut txn, deployment, old, &record.rollout.old)
                        .await?;
                }
            }
            Ok((txn, record.clone()))
        })
        .await
    }

    /// Adds to `txn` that these releases of an app served, in this order. A rollback chooses the release that served last.
    ///
    /// Each mark is later than all other marks of the app, which may come from a clock that was ahead.
    pub(super) async fn mark_served(
        &self,
        txn: &mut Txn,
        app: &str,
        served: Vec<&mut Stored<Release>>,
    ) -> Result<()> {
        let all = self.releases(Some(app)).await?;
        let mut latest = all.into_iter().filter_map(|it| it.served_at).max();
        for release in served {
            let next = latest.map(|it| it.after(Duration::from_millis(1)));
            latest = next.max(Some(Time::now()));
            release.value.served_at = latest;
            txn.unchanged(release)
                .put(release.key.clone(), &release.value);
        }
        Ok(())
    }

    /// Pauses or resumes a deployment. Nothing changes if it is over, or in that state already.
    pub async fn pause_deployment(&self, id: &str, is_paused: bool) -> Result<Deployment> {
        self.change(id, || async {
            let stored = self.known_deployment(id).await?;
            let mut record = stored.value.clone();
            let status = &mut record.deployment.status;
            if status.is_final() || (*status == DeploymentStatus::Paused) == is_paused {
                return Ok((Txn::default(), record.deployment));
            }
            *status = if is_paused {
                DeploymentStatus::Paused
            } else {
                DeploymentStatus::Running
            };
            // This invalidates a step that the leader decided before it knew of the change.
            record.rollout.steps += 1;
            record.rollout.since_ms = None;
            let mut txn = Txn::default();
            txn.unchanged(&stored)
                .put(stored.key.clone(), &record)
                .status_changed(&record.deployment);
            Ok((txn, record.deployment))
        })
        .await
    }

    /// Marks a deployment to be cancelled after its release command. Returns `None` if it does not wait for that command.
    pub(crate) async fn abandon_deployment(&self, id: &str) -> Result<Option<Deployment>> {
        self.change(id, || async {
            let stored = self.known_deployment(id).await?;
            let (mut record, mut txn) = (stored.value.clone(), Txn::default());
            let status = record.deployment.status;
            if status.is_final() || record.rollout.wait != Wait::Command {
                return Ok((txn, None));
            }
            if status == DeploymentStatus::Paused {
                record.deployment.status = DeploymentStatus::Running;
                txn.status_changed(&record.deployment);
            }
            record.rollout.is_abandoned = true;
            if record != stored.value {
                // This invalidates a step that the leader decided before it knew of the change. The command's timeout begins anew.
                record.rollout.steps += 1;
                txn.unchanged(&stored).put(stored.key.clone(), &record);
            }
            Ok((txn, Some(record.deployment)))
        })
        .await
    }

    /// Fails a deployment, with the cause and the last lines of the job to blame. The old release gets its formation back. The
    /// new one keeps only the process types that it had before and that have not grown; none, if old jobs were stopped
    /// to make room. A deployment that is over stays as it is. Cancelling needs no claim.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`]; [`Error::ClaimLost`] when a claim is given
    /// and not held.
    pub async fn fail_deployment(
        &self,
        claim: Option<&Claim>,
        id: &str,
        why: &str,
        last_lines: &[String],
    ) -> Result<Deployment> {
        self.change(id, || async {
            let mut txn = Txn::default();
            let stored = match claim {
                Some(claim) => self.open_under_claim(&mut txn, claim, id).await?,
                None => self.known_deployment(id).await?,
            };
            if stored.value.deployment.status.is_final() {
                return Ok((Txn::default(), stored.value.deployment));
            }
            let failed = plan_failure(&mut txn, &stored, why, last_lines.to_vec())?;
            let app = &failed.app;
            let reached = &stored.value.rollout.new;
            let mut kept = stored.value.scaled_by_hand.clone().unwrap_or_default();
            // A type that has grown goes as a whole: only then do its jobs stand in until the old ones are up.
            kept.processes
                .retain(|name, count| reached.get(name) <= Some(count));
            // The new jobs may have taken the room of the old ones that were stopped for them.
            let needs_room = failed.strategy == ONE_DOWN_ONE_UP
                && stored.value.before.as_ref().is_some_and(|before| {
                    let left = &stored.value.rollout.old;
                    let mut counts = before.processes.iter();
                    counts.any(|(name, count)| left.get(name).unwrap_or(&0) < count)
                });
            if kept.is_active() && !needs_room {
                txn.put(formation_key(app, &kept.release)?, &kept)
                    .scaled(&kept, reached);
            } else {
                self.drop_formation(&mut txn, app, &failed.new_release)
                    .await?;
            }
            if let Some(before) = &stored.value.before {
                let key = formation_key(app, &before.release)?;
                txn.put(key, before)
                    .scaled(before, &stored.value.rollout.old);
            }
            Ok((txn, failed))
        })
        .await
    }

    async fn known_deployment(&self, id: &str) -> Result<Stored<DeploymentRecord>> {
        let stored = self.find_deployment(id).await?;
        stored.ok_or_else(|| Error::missing(format_args!("deployment {id}")))
    }

    /// A deployment that is not over; `txn` depends on that, and on `claim` being held.
    async fn open_under_claim(
        &self,
        txn: &mut Txn,
        claim: &Claim,
        id: &str,
    ) -> Result<Stored<DeploymentRecord>> {
        let key = claim_key(&claim.name)?;
        let holds = self.backend.get(&key).await?;
        let holds = holds.is_some_and(|entry| entry.version == Revision(claim.token));
        let stored = self.find_deployment(id).await?;
        let open = stored.filter(|stored| holds && !stored.value.deployment.status.is_final());
        let open = open.ok_or_else(|| Error::ClaimLost {
            name: claim.name.clone(),
        })?;
        txn.expect(&key, Condition::Version(Revision(claim.token)))
            .unchanged(&open);
        Ok(open)
    }

    pub(super) async fn drop_formation(
        &self,
        txn: &mut Txn,
        app: &str,
        release: &str,
    ) -> Result<()> {
        if let Some(stored) = self.find_formation(app, release).await? {
            txn.unchanged(&stored);
            self.plan_formation_removal(txn, &stored).await?;
        }
        Ok(())
    }

    /// Adds to `txn` that a release has these counts from now on.
    async fn write_counts(
        &self,
        txn: &mut Txn,
        deployment: &Deployment,
        release: &str,
        counts: &Counts,
    ) -> Result<()> {
        let app = &deployment.app;
        let key = formation_key(app, release)?;
        let now = Time::now();
        let stored = self.find_formation(app, release).await?;
        txn.unchanged_or_absent(&key, stored.as_ref());
        let mut formation =
            stored.map_or_else(|| empty_formation(app, release, now), |it| it.value);
        if release == deployment.new_release {
            formation.tags = deployment.tags.clone();
        }
        let before = std::mem::replace(&mut formation.processes, counts.clone());
        formation.updated_at = Some(now);
        txn.put(key, &formation).scaled(&formation, &before);
        Ok(())
    }
}

/// Adds to `txn` that a deployment has failed. Its formations are the caller's to set right.
pub(super) fn plan_failure(
    txn: &mut Txn,
    stored: &Stored<DeploymentRecord>,
    why: &str,
    last_lines: Vec<String>,
) -> Result<Deployment> {
    let mut record = stored.value.clone();
    let deployment = &mut record.deployment;
    deployment.status = DeploymentStatus::Failed;
    deployment.finished_at = Some(Time::now());
    deployment.error = Some(why.to_owned());
    deployment.last_lines = last_lines;
    txn.unchanged(stored)
        .put(stored.key.clone(), &record)
        .delete(deploying_key(&record.deployment.app)?)
        .status_changed(&record.deployment);
    Ok(record.deployment)
}

/// What a deployment does before it moves the app's jobs.
#[derive(Debug, Clone, Copy)]
struct Checks {
    has_command: bool,
    has_canary: bool,
}

/// The deployment of `release`, from the app's settings and the formations of the release before and of the
/// [next](Store::next_formation).
fn new_record(
    app: &App,
    release: &Release,
    before: Option<Formation>,
    next: Formation,
    first: &Counts,
    checks: Checks,
) -> DeploymentRecord {
    let old = before.clone().unwrap_or_default().processes;
    // Process types that the new release does not have any more only stop.
    let Formation {
        mut processes,
        mut tags,
        ..
    } = next;
    processes.retain(|name, _| release.has_scaled(name));
    tags.retain(|name, _| release.processes.contains_key(name));
    for (name, count) in first {
        processes.entry(name.clone()).or_insert(*count);
    }
    let strategy = if app.strategy.is_empty() {
        DEFAULT_STRATEGY
    } else {
        &app.strategy
    };
    let is_tried = checks.has_canary && has_jobs(&old) && has_jobs(&processes);
    let canary = is_tried.then(|| app.canary());
    DeploymentRecord {
        before,
        scaled_by_hand: None,
        rollout: Rollout {
            old,
            wait: Wait::first(checks.has_command, canary.is_some()),
            ..Rollout::default()
        },
        deployment: Deployment {
            id: crate::model::new_id(),
            app: app.id.clone(),
            old_release: app.release.clone(),
            new_release: release.id.clone(),
            strategy: strategy.to_owned(),
            status: DeploymentStatus::Pending,
            processes,
            tags,
            timeout: Some(app.deploy_timeout.unwrap_or(DEFAULT_TIMEOUT)),
            batch_size: app
                .meta
                .get(App::BATCH_SIZE)
                .and_then(|size| size.parse().ok()),
            canary,
            created_at: Some(Time::now()),
            ..Deployment::default()
        },
    }
}

impl Txn {
    fn status_changed(&mut self, deployment: &Deployment) {
        let event = DeploymentEvent {
            app: deployment.app.clone(),
            deployment: deployment.id.clone(),
            release: deployment.new_release.clone(),
            status: deployment.status,
            error: deployment.error.clone().unwrap_or_default(),
            last_lines: deployment.last_lines.clone(),
            ..DeploymentEvent::default()
        };
        let Deployment { app, id, .. } = deployment;
        self.event(EventKind::Deployment, app, id, &event);
    }
}

pub(super) fn index_key(id: &str) -> Result<Key> {
    key(format_args!("index/deployments/{id}"))
}

fn record_key(app: &str, id: &str) -> Result<Key> {
    key(format_args!("state/deployments/{app}/{id}"))
}

pub(super) fn deploying_key(app: &str) -> Result<Key> {
    key(format_args!("state/deploying/{app}"))
}

/// Refuses a deployment that was made for another release than the current one.
pub(crate) fn check_base(app: &App, new: &NewDeployment, release: &Release) -> Result<()> {
    let current = app.release.as_deref().unwrap_or_default();
    match &new.based_on {
        Some(based_on) if current != release.id && based_on != current => Err(Error::Conflict {
            why: format!(
                "app {} got another release meanwhile: look at it with `flynn -a {} release`, and try again",
                app.name, app.name
            ),
        }),
        _ => Ok(()),
    }
}
