//! Databases, and who makes them. Both are kept by their names, which are unique.

use std::collections::BTreeSet;

use flynn_discovery::backend::{Condition, Key};

use super::{Store, Stored, Txn, key, prefix, values};
use crate::{
    Error, Result,
    model::{App, EventKind, Provider, Release, Resource, Time},
    secret,
};

impl Store {
    /// All providers, newest first.
    pub async fn providers(&self) -> Result<Vec<Provider>> {
        self.list(&prefix("providers")?).await.map(values)
    }

    /// Adds a provider; the same one may be added again.
    pub(crate) async fn add_provider(&self, provider: Provider) -> Result<Provider> {
        let path = key(format_args!("providers/{}", provider.name))?;
        self.change(&provider.name, || async {
            let mut txn = Txn::default();
            if let Some(known) = self.read::<Provider>(&path).await?
                && known.value.url == provider.url
            {
                return Ok((txn, known.value));
            }
            let what = format!("provider {}", provider.name);
            self.expect_new(&mut txn, &path, &what).await?;
            txn.changed("provider", (), &provider.name);
            txn.put(path.clone(), &provider);
            txn.event(EventKind::Provider, "", &provider.id, &provider);
            Ok((txn, provider.clone()))
        })
        .await
    }

    /// All databases, newest first, with those that were removed, and those that the provider has not made yet.
    pub async fn resources(&self) -> Result<Vec<Resource>> {
        self.list(&prefix("resources")?).await.map(values)
    }

    /// Puts a database on record before its provider is asked for it, unless it [was begun](Self::name_resource) before.
    pub(crate) async fn begin_resource(
        &self,
        wanted: Resource,
        is_named: bool,
    ) -> Result<Resource> {
        self.change(&wanted.name, || async {
            let mut txn = Txn::default();
            let (resource, is_begun) = self.name_resource(&wanted, is_named).await?;
            if !is_begun {
                for app in &resource.apps {
                    let app = self.existing_app(app).await?.value;
                    self.expect_alive(&mut txn, &app).await?;
                }
                let path = resource_key(&resource.name)?;
                txn.expect(&path, Condition::Absent).put(path, &resource);
            }
            Ok((txn, resource))
        })
        .await
    }

    /// Returns `wanted` with a free name; or, with `true`, the database that was begun before for the same apps, if the
    /// provider's answer to that was lost. If `is_named` is false, a number may be added to the name.
    pub(crate) async fn name_resource(
        &self,
        wanted: &Resource,
        is_named: bool,
    ) -> Result<(Resource, bool)> {
        let mut resource = wanted.clone();
        let mut number = 1;
        loop {
            let path = resource_key(&resource.name)?;
            let Some(known) = self.read::<Resource>(&path).await? else {
                return Ok((resource, false));
            };
            let known = known.value;
            if known.external_id.is_empty()
                && (&known.provider, &known.apps) == (&resource.provider, &resource.apps)
            {
                return Ok((known, true));
            }
            if is_named {
                let what = format!("resource {}", resource.name);
                return Err(Error::Exists { what });
            }
            number += 1;
            resource.name = format!("{}-{number}", wanted.name);
        }
    }

    /// Changes a database, and returns it. The event is about `app`, which may be empty.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`]; [`Error::Conflict`] if the change gives the database to an app that is being deleted.
    pub(crate) async fn change_resource(
        &self,
        resource: &Resource,
        app: &str,
        change: &(dyn Fn(&mut Resource) + Send + Sync),
    ) -> Result<Resource> {
        self.change(&resource.name, || async {
            let mut txn = Txn::default();
            let (before, after) = self
                .plan_resource_change(&mut txn, resource, app, change)
                .await?;
            if !before.is_of(app) && after.is_of(app) {
                let app = self.existing_app(app).await?.value;
                self.expect_alive(&mut txn, &app).await?;
            }
            Ok((txn, after))
        })
        .await
    }

    /// Adds a change of a database to `txn`; returns the database before and after it.
    /// A removed database that comes back also returns to its former apps that still use it.
    pub(super) async fn plan_resource_change(
        &self,
        txn: &mut Txn,
        resource: &Resource,
        app: &str,
        change: &(dyn Fn(&mut Resource) + Send + Sync),
    ) -> Result<(Resource, Resource)> {
        let stored = self
            .read::<Resource>(&resource_key(&resource.name)?)
            .await?;
        // One that was purged since the caller read it is gone, though its record is still there.
        let is_purged = |it: &Resource| it.removed_at == Some(Time::EXPIRED);
        let stored = stored
            .filter(|it| it.value.id == resource.id && is_purged(&it.value) == is_purged(resource));
        let stored =
            stored.ok_or_else(|| Error::missing(format_args!("resource {}", resource.name)))?;
        let mut after = stored.value.clone();
        change(&mut after);
        // Or the app that gets a removed database could delete it under those that still use it.
        if stored.value.removed_at.is_some() && after.removed_at.is_none() {
            for user in self.users_of(&stored.value).await? {
                after.attach(&user);
            }
        }
        plan_write(txn, &stored, &after, app);
        Ok((stored.value, after))
    }

    /// Adds to `txn` that an app's databases are taken away with it. Returns those that are removed, since no other app
    /// has them, and that can be restored. One that the provider never finished cannot.
    pub(super) async fn plan_resources_removal(
        &self,
        txn: &mut Txn,
        app: &str,
    ) -> Result<Vec<Resource>> {
        let mut removed = Vec::new();
        for stored in self.list::<Resource>(&prefix("resources")?).await? {
            if stored.value.is_of(app) {
                let mut after = stored.value.clone();
                after.detach(app);
                plan_write(txn, &stored, &after, app);
                if after.removed_at.is_some() && !after.external_id.is_empty() {
                    removed.push(after.without_env());
                }
            }
        }
        Ok(removed)
    }

    /// The apps that [lead to](Self::leads_to) a database. Only those that had it last count: anybody can guess some of its variables.
    pub(crate) async fn users_of(&self, resource: &Resource) -> Result<Vec<String>> {
        let (all, mut users) = (self.resources().await?, Vec::new());
        for id in &resource.apps {
            if let Some(app) = self.app(id).await?
                && self.leads_to(&app, resource, &all).await?
            {
                users.push(app.id);
            }
        }
        Ok(users)
    }

    /// Does a release of the app lead to a database: the current one, one that has jobs, or the one that is being deployed?
    pub(crate) async fn leads_to(
        &self,
        app: &App,
        resource: &Resource,
        all: &[Resource],
    ) -> Result<bool> {
        let open = self.open_deployment(&app.id).await?;
        let new = open.map(|it| it.deployment.new_release);
        // Read after the deployment, which may have just ended.
        let stored = self.find_app(&app.id).await?;
        let app = stored.as_ref().map_or(app, |it| &it.value);
        let formations = self.formations(Some(&app.id)).await?;
        let active = formations.iter().filter(|it| it.is_active());
        let ids = active.map(|it| &it.release).chain(&app.release).chain(&new);
        for id in BTreeSet::from_iter(ids) {
            let release = self.release(id).await?.unwrap_or_default();
            if self.is_in(app, release, resource, all).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// A user's copy of a password equals the original only when both are unsealed.
    async fn is_in(
        &self,
        app: &App,
        mut release: Release,
        resource: &Resource,
        all: &[Resource],
    ) -> Result<bool> {
        let keyring = self.keyring();
        for env in release.envs_mut() {
            for value in env.values_mut() {
                if secret::owner(value) == Some(app.id.as_str())
                    && let Some(clear) = unless_damaged(keyring.unseal(value).await)?
                {
                    *value = clear;
                }
            }
        }
        let clear = unless_damaged(self.unsealed(resource.clone()).await)?;
        Ok(clear.as_ref().unwrap_or(resource).is_in(&release, all))
    }

    /// A database with its variables in the clear.
    pub(crate) async fn unsealed(&self, mut resource: Resource) -> Result<Resource> {
        let keyring = self.keyring();
        for env in std::iter::once(&mut resource.env).chain(&mut resource.former_envs) {
            for value in env.values_mut() {
                *value = keyring.unseal(value).await?;
            }
        }
        Ok(resource)
    }

    /// Forgets a database that its provider does not have any more.
    pub(crate) async fn forget_resource(&self, resource: &Resource) -> Result<()> {
        let path = resource_key(&resource.name)?;
        self.change(&resource.name, || async {
            let mut txn = Txn::default();
            let stored = self.read::<Resource>(&path).await?;
            if let Some(stored) = stored.filter(|stored| stored.value == *resource) {
                txn.unchanged(&stored).delete(path.clone());
            }
            Ok((txn, ()))
        })
        .await
    }
}

fn plan_write(txn: &mut Txn, stored: &Stored<Resource>, after: &Resource, app: &str) {
    if *after == stored.value {
        return;
    }
    let kind = match after.removed_at {
        Some(_) => EventKind::ResourceDeletion,
        None => EventKind::Resource,
    };
    let what = format!("database {}", after.name);
    txn.unchanged(stored)
        .changed(&what, stored.value.without_env(), after.without_env())
        .put(stored.key.clone(), after)
        .event(kind, app, &after.id, &after.without_env());
}

/// `None` for a damaged secret. It must not keep an app or a database from being deleted.
fn unless_damaged<T>(clear: Result<T>) -> Result<Option<T>> {
    match clear {
        Err(Error::Invalid { .. }) => Ok(None),
        other => other.map(Some),
    }
}

fn resource_key(name: &str) -> Result<Key> {
    key(format_args!("resources/{name}"))
}
