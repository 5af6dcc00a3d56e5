//! Apps: unique names, partial changes, deletion.

use flynn_discovery::backend::{Condition, Key};
use flynn_router::Route;

use super::{
    Store, Stored, Txn,
    deployments::{self, deploying_key, plan_failure},
    drains::{DrainScope, drains_prefix},
    key, prefix,
};
use crate::{
    Error, Result,
    model::{App, AppDeletion, AppDeletionEvent, AppUpdate, EventKind, Place, Release, Time},
    reconcile::web_service,
    store::{Deletion, DeploymentRecord},
};

/// How many releases the event of an app's deletion lists: an event has to fit into one value of the backend.
const MAX_LISTED_RELEASES: usize = 1000;

impl Store {
    pub(super) async fn find_app(&self, id_or_name: &str) -> Result<Option<Stored<App>>> {
        let (Ok(by_id), Ok(by_name)) = (app_key(id_or_name), name_key(id_or_name)) else {
            return Ok(None);
        };
        if let Some(app) = self.read(&by_id).await? {
            return Ok(Some(app));
        }
        match self.read::<String>(&by_name).await? {
            Some(id) => self.read(&app_key(&id.value)?).await,
            None => Ok(None),
        }
    }

    /// Creates an app whose fields were filled in and checked by the caller, with its first route, if that domain is free. The
    /// service `<app>-web` is its own from then on.
    ///
    /// # Errors
    ///
    /// [`Error::Exists`] when the name or the id is taken, [`Error::Invalid`]
    /// when the service is.
    pub async fn create_app(&self, app: App, route: Option<&Route>) -> Result<App> {
        self.change(&app.name, || async {
            let mut txn = Txn::default();
            for key in [name_key(&app.name)?, app_key(&app.id)?] {
                self.expect_new(&mut txn, &key, &format!("app {}", app.name))
                    .await?;
            }
            txn.put(name_key(&app.name)?, &app.id)
                .put(app_key(&app.id)?, &app)
                .app_changed(None, &app);
            // The app's first route leads there, before there is a release.
            let service = web_service(&app);
            if let Some(owner) = self.plan_service_owner(&mut txn, &app, &service).await? {
                return Err(Error::invalid(
                    "name",
                    format!(
                        "must be another one: the service {service} of an app called {} belongs to {owner}",
                        app.name
                    ),
                ));
            }
            self.plan_team_drains(&mut txn, &app).await?;
            self.plan_first_route(&mut txn, &app, route).await?;
            Ok((txn, app.clone()))
        })
        .await
    }

    /// Adds the route that leads to an app by its name, unless somebody else has the domain.
    pub(super) async fn plan_first_route(
        &self,
        txn: &mut Txn,
        app: &App,
        route: Option<&Route>,
    ) -> Result<()> {
        let Some(route) = route else { return Ok(()) };
        match self
            .plan_route(txn, &app.id, route, Condition::Absent)
            .await
        {
            Err(Error::DuplicateRoute { .. }) => {
                tracing::warn!(app = %app.name, "the app has no route of its name: another one has the domain");
                Ok(())
            }
            other => other,
        }
    }

    /// Changes what `update` names and leaves the rest. `route` is added, if its domain is free.
    pub async fn update_app(
        &self,
        app: &str,
        update: AppUpdate,
        route: Option<&Route>,
    ) -> Result<App> {
        self.update_app_if(app, &update, route, &|_| Ok(())).await
    }

    /// The same, unless `check` refuses the app as it is stored at the moment of the change.
    pub(crate) async fn update_app_if(
        &self,
        app: &str,
        update: &AppUpdate,
        route: Option<&Route>,
        check: &(dyn Fn(&App) -> Result<()> + Send + Sync),
    ) -> Result<App> {
        let change = |app: &mut App| {
            check(app)?;
            if let Some(name) = &update.name {
                app.rename(name);
            }
            if let Some(meta) = &update.meta {
                app.meta.clone_from(meta);
            }
            if let Some(strategy) = &update.strategy {
                app.strategy.clone_from(strategy);
            }
            if let Some(timeout) = update.deploy_timeout {
                app.deploy_timeout = Some(timeout);
            }
            Ok(())
        };
        self.change_app_and_route(app, &change, route).await
    }

    /// Changes an app. `change` is called again if another change came first.
    pub(crate) async fn change_app(
        &self,
        app: &str,
        change: &(dyn Fn(&mut App) -> Result<()> + Send + Sync),
    ) -> Result<App> {
        self.change_app_and_route(app, change, None).await
    }

    async fn change_app_and_route(
        &self,
        app: &str,
        change: &(dyn Fn(&mut App) -> Result<()> + Send + Sync),
        route: Option<&Route>,
    ) -> Result<App> {
        self.change(app, || async {
            let stored = self.existing_app(app).await?;
            let mut changed = stored.value.clone();
            change(&mut changed)?;
            let mut txn = Txn::default();
            self.plan_rename(&mut txn, &stored.value, &changed).await?;
            changed.updated_at = Some(Time::now());
            txn.unchanged(&stored)
                .put(stored.key.clone(), &changed)
                .app_changed(Some(&stored.value), &changed);
            if changed.team != stored.value.team {
                self.plan_team_drains(&mut txn, &changed).await?;
            }
            self.plan_first_route(&mut txn, &changed, route).await?;
            Ok((txn, changed))
        })
        .await
    }

    /// Adds to `txn` that an app is found by its new name, if it has one. The first name stays the app's, too: nobody
    /// else can have it, since services have it in their names.
    async fn plan_rename(&self, txn: &mut Txn, before: &App, after: &App) -> Result<()> {
        if after.name == before.name {
            return Ok(());
        }
        if before.name != before.first_name() {
            txn.delete(name_key(&before.name)?);
        }
        if after.name != after.first_name() {
            let key = name_key(&after.name)?;
            self.expect_new(txn, &key, &format!("app {}", after.name))
                .await?;
            txn.put(key, &after.id);
        }
        Ok(())
    }

    /// Makes `txn` depend on the app not being deleted meanwhile.
    pub(super) async fn expect_alive(&self, txn: &mut Txn, app: &App) -> Result<()> {
        if self.is_deleting(&app.id).await? {
            return Err(Error::Conflict {
                why: format!("app {} is being deleted", app.name),
            });
        }
        txn.expect(&deletion_key(&app.id)?, Condition::Absent);
        Ok(())
    }

    /// Begins to delete an app: its formations are gone at once, a running deployment has failed, and nothing new can
    /// be made of it. Beginning twice succeeds.
    pub async fn begin_deletion(&self, app: &str) -> Result<()> {
        self.change(app, || async {
            let stored = self.existing_app(app).await?;
            let id = &stored.value.id;
            let mark = deletion_key(id)?;
            if self.backend.get(&mark).await?.is_some() {
                return Ok((Txn::default(), ()));
            }
            let mut txn = Txn::default();
            txn.unchanged(&stored).expect(&mark, Condition::Absent).put(
                mark,
                &Deletion {
                    app: id.clone(),
                    begun_at: Time::now(),
                    routes: Vec::new(),
                },
            );
            self.plan_tombstone(&mut txn, &stored.value).await?;
            for kind in ["formations", "scales"] {
                let prefix = prefix(format_args!("state/{kind}/{id}"))?;
                for key in self.keys_below(&prefix).await? {
                    txn.delete(key);
                }
            }
            let deploying = deploying_key(id)?;
            if let Some(open) = self.read::<String>(&deploying).await? {
                txn.unchanged(&open);
                if let Some(record) = self.find_deployment(&open.value).await? {
                    plan_failure(&mut txn, &record, "The app was deleted.", Vec::new())?;
                }
            }
            Ok((txn, ()))
        })
        .await
    }

    /// Is the app being deleted?
    pub(crate) async fn is_deleting(&self, app: &str) -> Result<bool> {
        Ok(self.backend.get(&deletion_key(app)?).await?.is_some())
    }

    /// Removes an app whose deletion was begun, and keeps what it can be restored from; its name is free then.
    pub async fn finish_deletion(&self, app: &str) -> Result<()> {
        self.change(app, || async {
            let Some(stored) = self.find_app(app).await? else {
                return Ok((Txn::default(), ()));
            };
            let id = &stored.value.id;
            // Without the mark, the app was restored since the caller heard of its deletion.
            let Some(mark) = self.read::<Deletion>(&deletion_key(id)?).await? else {
                return Ok((Txn::default(), ()));
            };
            let releases = self
                .list::<Release>(&prefix(format!("state/releases/{id}"))?)
                .await?;
            let mut keys: Vec<Key> = Vec::new();
            let deployments = prefix(format_args!("state/deployments/{id}"))?;
            for record in self.list::<DeploymentRecord>(&deployments).await? {
                let deployment = &record.value.deployment.id;
                keys.push(deployments::index_key(deployment)?);
                keys.push(record.key);
            }
            keys.extend(self.service_keys_of(id).await?);
            keys.extend(self.links_of(&stored.value).await?);
            let drains = drains_prefix(DrainScope::App(&stored.value))?;
            keys.extend(self.keys_below(&drains).await?);
            for kind in ["state/formations", "state/scales", "jobs", "alerts/apps"] {
                let prefix = prefix(format_args!("{kind}/{id}"))?;
                keys.extend(self.keys_below(&prefix).await?);
            }
            // Full batches are committed on the way. The last one also removes the app.
            let mut txn = Txn::default();
            for key in keys {
                txn.delete(key);
                if txn.is_full(&self.backend.limits()) {
                    self.commit(txn.unchanged(&mark)).await?;
                    txn = Txn::default();
                }
            }
            let deleted_resources = self.plan_resources_removal(&mut txn, id).await?;
            let deletion = AppDeletionEvent {
                app_deletion: Some(AppDeletion {
                    app: id.clone(),
                    deleted_routes: mark.value.routes.clone(),
                    deleted_resources,
                    deleted_releases: releases
                        .into_iter()
                        .take(MAX_LISTED_RELEASES)
                        .map(|release| Release {
                            id: release.value.id,
                            ..Release::default()
                        })
                        .collect(),
                }),
                error: String::new(),
            };
            self.plan_deletion_end(&mut txn, &stored.value).await?;
            txn.unchanged(&stored)
                .unchanged(&mark)
                .delete(stored.key.clone())
                .delete(name_key(&stored.value.name)?)
                .delete(name_key(stored.value.first_name())?)
                .delete(deploying_key(id)?)
                .delete(deletion_key(id)?)
                .event(EventKind::AppDeletion, id, id, &deletion);
            Ok((txn, ()))
        })
        .await
    }
}

impl Txn {
    /// Tells events, the audit log and open streams that an app was created or changed.
    pub(super) fn app_changed(&mut self, before: Option<&App>, after: &App) {
        let told = after.clone().without_webhook();
        self.changed("app", before.cloned().map(App::without_webhook), &told)
            .event(EventKind::App, &after.id, &after.id, &told);
        let Some(before) = before else { return };
        if before.meta.get(App::WEBHOOK) != after.meta.get(App::WEBHOOK) {
            self.changed("app.webhook", (), "changed");
        }
        if before.team != after.team {
            let places = [before, after].map(Place::from);
            self.event(EventKind::AppMove, "", &after.id, &places);
        }
    }
}

pub(super) fn app_key(id: &str) -> Result<Key> {
    key(format_args!("state/apps/{id}"))
}

pub(super) fn name_key(name: &str) -> Result<Key> {
    key(format_args!("state/names/{name}"))
}

pub(super) fn deletion_key(app: &str) -> Result<Key> {
    key(format_args!("state/deletions/{app}"))
}
