//! Formations and the requests that change them.

use flynn_discovery::backend::{Condition, Key};

use super::{Store, Stored, Txn, deployments::deploying_key, key, releases::release_key};
use crate::{
    Error, Result,
    model::{
        App, Counts, EventKind, Formation, ProcessType, Release, Scale, ScaleRequest, ScaleState,
        Time,
    },
};

impl Store {
    pub(super) async fn find_formation(
        &self,
        app: &str,
        release: &str,
    ) -> Result<Option<Stored<Formation>>> {
        match formation_key(app, release) {
            Ok(key) => self.read(&key).await,
            Err(_) => Ok(None),
        }
    }

    /// Carries out a scale request: merges its counts and tags into the formation, which is created if absent.
    /// A request for the same formation that is still pending is cancelled. The result tells the counts before.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`] for an unknown app or release, [`Error::Invalid`]
    /// for process types that the release does not have, [`Error::Conflict`] while the release
    /// is part of a running deployment, or is not the current one although the request asks for that.
    pub async fn scale(&self, request: ScaleRequest) -> Result<ScaleRequest> {
        self.scale_from(&Counts::new(), request).await
    }

    /// The same, but [`Error::Conflict`] unless the types in `seen` still have those counts.
    pub(crate) async fn scale_from(
        &self,
        seen: &Counts,
        request: ScaleRequest,
    ) -> Result<ScaleRequest> {
        self.change(&request.app, || async {
            let stored = self.existing_app(&request.app).await?;
            let app = &stored.value;
            let release = self.release_of(&app.id, &request.release).await?;
            let mut txn = Txn::default();
            self.expect_alive(&mut txn, app).await?;
            self.expect_not_deploying(&mut txn, app, &release.value.id)
                .await?;
            txn.expect(&release.key, Condition::Present);
            if request.if_current {
                if app.release.as_ref() != Some(&release.value.id) {
                    return Err(Error::Conflict {
                        why: format!("{} has just got another release: try again", app.name),
                    });
                }
                txn.unchanged(&stored);
            }

            let request = self
                .plan_scale(&mut txn, app, &release.value, request.clone())
                .await?;
            let before = request.old_processes.clone().unwrap_or_default();
            if seen
                .iter()
                .any(|(name, count)| before.get(name) != Some(count))
            {
                return Err(Error::Conflict {
                    why: format!("{} has just been scaled: try again", app.name),
                });
            }
            Ok((txn, request))
        })
        .await
    }

    /// Adds to `txn` what carries out a scale request.
    async fn plan_scale(
        &self,
        txn: &mut Txn,
        app: &App,
        release: &Release,
        mut request: ScaleRequest,
    ) -> Result<ScaleRequest> {
        check_types(release, request.types())?;
        let now = Time::now();
        let stored = self.find_formation(&app.id, &release.id).await?;
        let mut formation = stored.as_ref().map_or_else(
            || empty_formation(&app.id, &release.id, now),
            |stored| stored.value.clone(),
        );
        request.app.clone_from(&app.id);
        request.release.clone_from(&release.id);
        request.state = ScaleState::Pending;
        request.if_current = false;
        request.old_processes = Some(formation.processes.clone());
        request.old_tags = Some(formation.tags.clone());
        request.created_at = Some(now);
        request.updated_at = Some(now);
        formation
            .processes
            .extend(request.new_processes.clone().unwrap_or_default());
        for (process, tags) in request.new_tags.clone().unwrap_or_default() {
            if tags.is_empty() {
                formation.tags.remove(&process);
            } else {
                formation.tags.insert(process, tags);
            }
        }
        let restarted = request.restart.iter().map(|name| (name.clone(), now));
        formation.restarted.extend(restarted);
        formation.updated_at = Some(now);
        self.guard_critical(app, release, &formation).await?;

        let last_key = scale_key(&app.id, &release.id)?;
        let last = self.read::<ScaleRequest>(&last_key).await?;
        txn.unchanged_or_absent(&last_key, last.as_ref());
        if let Some(last) = last.filter(|last| last.value.state == ScaleState::Pending) {
            cancel(txn, last.value, now);
        }
        let formation_key = formation_key(&app.id, &release.id)?;
        txn.unchanged_or_absent(&formation_key, stored.as_ref());
        let before = request.old_processes.clone().unwrap_or_default();
        txn.changed("scale", &before, &formation.processes);
        txn.changed("tags", &request.old_tags, &formation.tags);
        for name in &request.restart {
            txn.changed("restart", (), name);
        }
        txn.put(last_key, &request)
            .put(formation_key, &formation)
            .event(EventKind::ScaleRequest, &app.id, &request.id, &request)
            .scaled(&formation, &before);
        Ok(request)
    }

    /// A critical app must not be scaled to nothing while nothing else of it runs.
    pub(super) async fn guard_critical(
        &self,
        app: &App,
        release: &Release,
        next: &Formation,
    ) -> Result<()> {
        if !app.is_critical() || next.is_active() {
            return Ok(());
        }
        let formations = self.formations(Some(&app.id)).await?;
        let active = formations.iter().filter(|it| it.is_active());
        if active.map(|it| &it.release).eq([&release.id]) {
            return Err(Error::refused(format!(
                "app {} is critical to the platform and cannot be scaled to nothing; 1 is the least",
                app.name
            )));
        }
        Ok(())
    }

    /// Marks a scale request complete, if it is still pending.
    pub async fn finish_scale(&self, request: &ScaleRequest) -> Result<()> {
        let Some(stored) = self
            .read::<ScaleRequest>(&scale_key(&request.app, &request.release)?)
            .await?
        else {
            return Ok(());
        };
        if stored.value.id != request.id || stored.value.state != ScaleState::Pending {
            return Ok(());
        }
        let mut done = stored.value.clone();
        done.state = ScaleState::Complete;
        done.updated_at = Some(Time::now());
        let mut txn = Txn::default();
        let formation = self.find_formation(&done.app, &done.release).await?;
        if formation.is_some_and(|formation| formation.value.is_active()) {
            let mut release = self.release_of(&done.app, &done.release).await?;
            self.mark_served(&mut txn, &done.app, vec![&mut release])
                .await?;
        }
        txn.unchanged(&stored).put(stored.key.clone(), &done);
        txn.event(EventKind::ScaleRequest, &done.app, &done.id, &done);
        // On a conflict the other writer has recorded the event.
        self.commit(&txn).await.map(|_| ())
    }

    /// Deletes a formation; deleting an absent one succeeds.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`] while the release is part of a running deployment.
    pub async fn delete_formation(&self, app: &str, release: &str) -> Result<()> {
        self.change(app, || async {
            let app = self.existing_app(app).await?.value;
            let Some(stored) = self.find_formation(&app.id, release).await? else {
                return Ok((Txn::default(), ()));
            };
            let mut txn = Txn::default();
            self.expect_not_deploying(&mut txn, &app, release).await?;
            if let Some(target) = self.find_release(release).await? {
                let nothing = Formation::default();
                self.guard_critical(&app, &target.value, &nothing).await?;
            }
            txn.unchanged(&stored);
            self.plan_formation_removal(&mut txn, &stored).await?;
            Ok((txn, ()))
        })
        .await
    }

    /// Adds to `txn` that a formation goes, with its pending scale request.
    pub(super) async fn plan_formation_removal(
        &self,
        txn: &mut Txn,
        stored: &Stored<Formation>,
    ) -> Result<()> {
        let Formation { app, release, .. } = &stored.value;
        let last_key = scale_key(app, release)?;
        if let Some(last) = self.read::<ScaleRequest>(&last_key).await? {
            txn.unchanged(&last).delete(last_key);
            if last.value.state == ScaleState::Pending {
                cancel(txn, last.value, Time::now());
            }
        }
        let nothing = empty_formation(app, release, Time::now());
        txn.delete(stored.key.clone())
            .scaled(&nothing, &stored.value.processes);
        Ok(())
    }

    /// Refuses a release that is part of a running deployment.
    pub(crate) async fn check_not_moving(&self, app: &App, release: &str) -> Result<()> {
        let mut unused = Txn::default();
        self.expect_not_deploying(&mut unused, app, release).await
    }

    /// Makes `txn` depend on `release` not being part of a running deployment. For an app without a release, `release` is empty.
    pub(super) async fn expect_not_deploying(
        &self,
        txn: &mut Txn,
        app: &App,
        release: &str,
    ) -> Result<()> {
        let deploying = deploying_key(&app.id)?;
        let Some(open) = self.read::<String>(&deploying).await? else {
            txn.expect(&deploying, Condition::Absent);
            return Ok(());
        };
        if let Some(record) = self.find_deployment(&open.value).await? {
            let deployment = &record.value.deployment;
            let is_part = deployment.new_release == release
                || deployment.old_release.as_deref().unwrap_or_default() == release;
            if is_part {
                let name = &app.name;
                return Err(Error::Conflict {
                    why: format!(
                        "deployment {} of app {name} is in progress; try again when it has ended, or end it with `flynn -a {name} deployment cancel`",
                        deployment.id,
                    ),
                });
            }
        }
        txn.unchanged(&open);
        Ok(())
    }
}

/// Adds to `txn` that a pending request was overtaken. Told in both ways: existing clients wait for one of them only.
fn cancel(txn: &mut Txn, mut request: ScaleRequest, now: Time) {
    request.state = ScaleState::Cancelled;
    request.updated_at = Some(now);
    for kind in [EventKind::ScaleRequestCancelation, EventKind::ScaleRequest] {
        txn.event(kind, &request.app, &request.id, &request);
    }
}

pub(super) fn empty_formation(app: &str, release: &str, now: Time) -> Formation {
    Formation {
        app: app.to_owned(),
        release: release.to_owned(),
        created_at: Some(now),
        ..Formation::default()
    }
}

impl Txn {
    /// Adds the event that a formation has other counts than `before`.
    pub(super) fn scaled(&mut self, formation: &Formation, before: &Counts) -> &mut Self {
        let Formation { app, release, .. } = formation;
        let scale = Scale {
            prev_processes: before.clone(),
            processes: formation.processes.clone(),
            release: release.clone(),
        };
        self.event(EventKind::Scale, app, &format!("{app}:{release}"), &scale)
    }
}

/// All these process types must be those of the release.
pub(crate) fn check_types<'a>(
    release: &Release,
    types: impl Iterator<Item = &'a String>,
) -> Result<()> {
    let types: Vec<&String> = types.collect();
    if let Some(name) = types.iter().find(|name| !ProcessType::is_scaled(name)) {
        return Err(Error::refused(format!(
            "process type {name} cannot be scaled: the platform starts its jobs itself"
        )));
    }
    let mut unknown: Vec<&str> = types
        .into_iter()
        .filter(|name| !release.processes.contains_key(*name))
        .map(String::as_str)
        .collect();
    unknown.sort_unstable();
    unknown.dedup();
    if unknown.is_empty() {
        return Ok(());
    }
    Err(Error::refused(format!(
        "requested scale includes process types that do not exist in the release: {}",
        unknown.join(", ")
    )))
}

pub(super) fn formation_key(app: &str, release: &str) -> Result<Key> {
    release_key(app, release)?;
    key(format_args!("state/formations/{app}/{release}"))
}

fn scale_key(app: &str, release: &str) -> Result<Key> {
    key(format_args!("state/scales/{app}/{release}"))
}
