//! Databases for apps: their providers make them, each asked at its URL.

use std::{sync::Arc, time::Duration};

use super::{
    PURGE_MARGIN, Platform,
    providers::{CREATION_DEADLINE, builtin_kind, delete, is_refusal, provider_error},
    quotas::Admission,
};
use crate::{
    Error, Result,
    deploy::{irreplaceable_types, stranded_omni},
    model::{
        App, NewResource, Place, Primary, Provider, Resource, Rewind, Rewound, Role, Time, Upgrade,
        Upgraded, check_name, new_id,
    },
    provider::{Database, NewDatabase, Rotation},
    task::run_to_end,
};

/// How long a provider may take to restore or to upgrade a database. Routers wait as long for the answer.
const LONG_DEADLINE: Duration = Duration::from_secs(600);

/// How many rotations may be under way. The limit of open requests does not count those whose clients have hung up.
const MAX_ROTATIONS: usize = 64;

/// The same for one team, or for one app without a team.
const MAX_ROTATIONS_OF_TEAM: usize = 8;

/// A team with a quota of databases gets no new one while it has more removed ones than this, or than its quota if that is larger.
const MAX_REMOVED: u64 = 10;

impl Platform {
    /// The databases of all apps, newest first, with those that can be restored.
    pub async fn all_resources(&self) -> Result<Vec<Resource>> {
        let (mut all, now) = (self.store.resources().await?, Time::now());
        all.retain(|resource| !resource.external_id.is_empty() && resource.is_kept(now));
        let roles = self.roles().await?;
        let shown = all.into_iter().filter_map(|resource| {
            let of_apps = resource.apps.iter().map(|app| roles.of(app));
            Some(match of_apps.max().unwrap_or_else(|| roles.of(""))? {
                Role::Viewer => resource.without_env(),
                _ => resource,
            })
        });
        Ok(shown.collect())
    }

    /// The databases of an app, newest first.
    pub async fn resources(&self, app: &str) -> Result<Vec<Resource>> {
        let app = self.app(app).await?;
        let mut all = self.all_resources().await?;
        all.retain(|resource| resource.is_of(&app.id));
        Ok(all)
    }

    /// One database, by id or name. It has the time of its last verified backup, if its provider answers soon.
    pub async fn resource(&self, provider: &str, resource: &str) -> Result<Resource> {
        let (provider, mut resource) = self.resource_for(Role::Viewer, provider, resource).await?;
        let status = self.database_status(&provider, &resource).await;
        let status = status.unwrap_or_default();
        resource.backup_at = status.backup_at;
        resource.has_primary = status.has_primary;
        resource.has_copies = status.has_copies;
        Ok(resource)
    }

    /// Restores a database to an earlier time. The answer has the time that undoes this.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when the provider has nothing of that time; [`Error::Unavailable`] when
    /// it does not answer.
    pub async fn rewind_resource(
        &self,
        provider: &str,
        resource: &str,
        to: Rewind,
    ) -> Result<Rewound> {
        let (provider, resource) = self
            .resource_for(Role::Operator, provider, resource)
            .await?;
        // The servers' clocks may differ a little.
        if to.at > Time::now().after(Duration::from_secs(60)) {
            return Err(Error::refused(format!(
                "{} is in the future: name an earlier time, in UTC",
                to.at
            )));
        }
        self.ask_provider(&provider, &resource, "rewind", &to, LONG_DEADLINE)
            .await
    }

    /// Changes the password of a database. Its apps need a release with the new variables: see [`Resource::update_release`].
    ///
    /// # Errors
    ///
    /// As [`rewind_resource`](Self::rewind_resource). The old password may have stopped working: ask again.
    /// [`Error::Conflict`] while one of its apps cannot be deployed, or too many rotations are under way; nothing is changed then.
    pub async fn rotate_resource(&self, provider: &str, resource: &str) -> Result<Resource> {
        let (provider, resource) = self
            .resource_for(Role::Operator, provider, resource)
            .await?;
        for app in &resource.apps {
            self.check_takes_password(app).await?;
        }
        let turn = self.admit_rotation(&resource).await?;
        let number = resource.rotations.unwrap_or(0) + 1;
        let platform = self.clone();
        // A rotation that stops halfway locks the apps out.
        run_to_end(async move {
            let _turn = turn;
            let rotation = Rotation { number };
            // So that `flynn doctor` can say so, if this controller dies.
            let unaudited = platform.store.unaudited();
            let begin = |it: &mut Resource| it.begun_rotation = Some(number);
            unaudited.change_resource(&resource, "", &begin).await?;
            let changed: Result<Database> = platform
                .ask_provider(&provider, &resource, "rotate", &rotation, CREATION_DEADLINE)
                .await;
            let is_refusal = |error: &Error| !matches!(error, Error::Unavailable { .. });
            if changed.as_ref().is_err_and(is_refusal) {
                let undo = |it: &mut Resource| it.begun_rotation = resource.begun_rotation;
                unaudited.change_resource(&resource, "", &undo).await?;
            }
            let mut changed = changed?;
            platform
                .seal_passwords(&resource.id, &mut changed.env)
                .await?;
            let rotate = |it: &mut Resource| it.rotate(number, &changed.env);
            platform.store.change_resource(&resource, "", &rotate).await
        })
        .await
    }

    /// Refuses a rotation if the deployment with the new password could not succeed: the app would be locked out of its database.
    async fn check_takes_password(&self, app: &str) -> Result<()> {
        let Some(app) = self.store.app(app).await? else {
            return Ok(());
        };
        let name = &app.name;
        if self.store.open_deployment(&app.id).await?.is_some() {
            let why = format!(
                "app {name} is being deployed, and could not get the new password: wait for the end, or type `flynn -a {name} deployment cancel`"
            );
            return Err(Error::Conflict { why });
        }
        let current = self.current_release(&app.id).await?.unwrap_or_default();
        let state = self.cluster.snapshot().await?;
        if let Some(why) = stranded_omni(&state, &app, &current) {
            let why = format!("{why}. The password is unchanged");
            return Err(Error::Conflict { why });
        }
        if let Some((process, why)) = irreplaceable_types(&state, &app, &current).pop_first() {
            let why = format!(
                "{why}. The password is unchanged. If it cannot wait, first type `flynn -a {name} scale {process}=0`: `{process}` then stays down until a host takes it"
            );
            return Err(Error::Conflict { why });
        }
        Ok(())
    }

    /// Counts a rotation until the result is dropped. It never waits for room: after a wait, the number of the rotation could
    /// stand for an old password.
    async fn admit_rotation(&self, resource: &Resource) -> Result<Arc<str>> {
        let app = resource.apps.first().unwrap_or(&resource.id);
        let team = self.current_place(&Place::app(app)).await?.team;
        let owner: Arc<str> = team.as_ref().unwrap_or(app).as_str().into();
        let mut all = self.rotations.lock();
        all.retain(|it| Arc::strong_count(it) > 1);
        let of_owner = all.iter().filter(|it| **it == owner).count();
        if all.len() >= MAX_ROTATIONS || of_owner >= MAX_ROTATIONS_OF_TEAM {
            let why = "too many passwords are being changed: try again in a minute".to_owned();
            return Err(Error::Conflict { why });
        }
        all.push(Arc::clone(&owner));
        Ok(owner)
    }

    /// Makes another server the primary of a database, and of all that share its servers.
    pub async fn fail_over_resource(&self, provider: &str, resource: &str) -> Result<Primary> {
        let (provider, resource) = self.resource_for(Role::Viewer, provider, resource).await?;
        // Other apps' databases share the servers.
        self.require(Role::Operator, &Place::CLUSTER)?;
        self.ask_provider(&provider, &resource, "failover", &(), CREATION_DEADLINE)
            .await
    }

    /// Converts a database to the newest major version that its servers have, with all databases that share them.
    pub async fn upgrade_resource(
        &self,
        provider: &str,
        resource: &str,
        upgrade: Upgrade,
    ) -> Result<Upgraded> {
        let (provider, resource) = self.resource_for(Role::Viewer, provider, resource).await?;
        // Other apps' databases share the servers.
        self.require(Role::Operator, &Place::CLUSTER)?;
        if upgrade.trusts_apps {
            // An operator could use an app of their own to become the database's superuser.
            self.require(Role::Admin, &Place::CLUSTER)?;
        }
        self.ask_provider(&provider, &resource, "upgrade", &upgrade, LONG_DEADLINE)
            .await
    }

    /// Has a provider make a database for apps. They find it when their variables say where it is: see
    /// [`Resource::add_to`].
    ///
    /// Asking again after an error does not make another one.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if `new` has no name, and one of the apps has a database of this provider without its variables.
    pub async fn add_resource(&self, provider: &str, new: NewResource) -> Result<Resource> {
        let provider = self.with_all_rights().provider(provider).await?;
        if new.apps.is_empty() {
            self.require(Role::Operator, &Place::CLUSTER)?;
        }
        // Neither server can be set up to keep hostile users apart: see the README of flynn-appliance.
        if let Some(kind @ ("mariadb" | "mongodb")) = builtin_kind(&provider.url) {
            let why = format!(
                "an app with a {kind} database can get at those of all other apps, so only a developer of the cluster may add one: ask one to type `flynn -a APP resource add {}`",
                provider.name
            );
            let required = self.require(Role::Developer, &Place::CLUSTER);
            required.map_err(|_| Error::Forbidden { why })?;
        }
        // The provider gets them in one object. Some parsers take the later of two fields, whatever its case.
        let is_ours = |field: &String| ["key", "name"].contains(&&*field.to_lowercase());
        if new.config.others.keys().any(is_ours) {
            let why = "must have neither `key` nor `name`, which the controller sets";
            return Err(Error::invalid("config", why));
        }
        let (mut apps, mut usual_name) = (Vec::new(), provider.name.clone());
        for named in &new.apps {
            let app = self.named_app("apps", named).await?;
            if apps.contains(&app.id) {
                continue;
            }
            if apps.is_empty() {
                usual_name = format!("{}-{}", app.name, provider.name);
            }
            self.check_sharing(&apps, &app).await?;
            apps.push(app.id);
        }
        let is_named = new.name.is_some();
        let wanted = Resource {
            id: new_id(),
            name: new.name.unwrap_or(usual_name),
            provider: provider.id.clone(),
            apps,
            created_at: Some(Time::now()),
            ..Resource::default()
        };
        check_name(&wanted.name)?;
        if !is_named {
            self.check_all_used(&wanted).await?;
        }
        // A database that was begun for the same apps is counted already, and this request finishes it.
        let (found, is_begun) = self.store.name_resource(&wanted, is_named).await?;
        // No servers start for a request that is refused. The team's other requests do not wait for them.
        drop(self.admit_new_database(&wanted.apps, is_begun).await?);
        self.in_background().start_servers(&provider).await?;
        let client = self.client_of(&provider).await?;
        let admissions = self.admit_new_database(&wanted.apps, is_begun).await?;
        let begun = match is_begun {
            // Another request may have finished it by now, and a new one was not admitted.
            true => found,
            false => self.store.begin_resource(wanted.clone(), is_named).await?,
        };
        drop(admissions);
        let database = NewDatabase {
            key: begun.id.clone(),
            name: begun.name.clone(),
            config: new.config,
        };
        let made = client.post::<Database>("", &database).await;
        // After a refusal, keep the record of an earlier attempt: that attempt may have made the database.
        let is_new = begun.id == wanted.id;
        if made
            .as_ref()
            .is_err_and(|error| is_new && is_refusal(error))
        {
            self.store.forget_resource(&begun).await?;
        }
        let mut made = made.map_err(|error| provider_error(&provider, error))?;
        if made.id.is_empty() {
            return Err(Error::Unavailable {
                why: format!("provider {} did not say what it made", provider.name),
            });
        }
        self.seal_passwords(&begun.id, &mut made.env).await?;
        let finish = |it: &mut Resource| {
            if it.external_id.is_empty() {
                it.external_id.clone_from(&made.id);
                it.env.clone_from(&made.env);
            }
        };
        let done = self.store.change_resource(&begun, "", &finish).await;
        let is_needless = match &done {
            // Somebody else asked at the same time, and this provider makes a new one each time.
            Ok(done) => done.external_id != made.id,
            Err(error) => matches!(error, Error::NotFound { .. }),
        };
        if is_needless {
            let needless = Resource {
                external_id: made.id,
                ..begun
            };
            delete(&provider, &client, &needless).await?;
        }
        done
    }

    /// Admits a new database to the teams of `apps`, unless it was begun and so admitted before.
    async fn admit_new_database(&self, apps: &[String], is_begun: bool) -> Result<Vec<Admission>> {
        if is_begun {
            return Ok(Vec::new());
        }
        let admissions = self.admit_database(apps, &[]).await?;
        for app in apps {
            if let Some(team) = self.current_place(&Place::app(app)).await?.team {
                self.check_few_removed(&team).await?;
            }
        }
        Ok(admissions)
    }

    /// Refuses a team that has too many removed databases. No quota counts them, but a Redis keeps its port and its memory until
    /// it is purged.
    async fn check_few_removed(&self, team: &str) -> Result<()> {
        let Some(quota) = self.store.quota(team).await?.limits.databases else {
            return Ok(());
        };
        let mut apps = self.store.apps().await?;
        apps.extend(self.store.tombstones().await?.into_iter().map(|it| it.app));
        apps.retain(|app| app.team.as_deref() == Some(team));
        let (mut removed, now) = (self.store.resources().await?, Time::now());
        removed.retain(|it| it.removed_at.is_some() && it.is_kept(now));
        removed.retain(|it| apps.iter().any(|app| it.apps.contains(&app.id)));
        let (count, most) = (removed.len() as u64, quota.max(MAX_REMOVED));
        if count > most {
            return Err(Error::refused(format!(
                "team {team} has {count} removed databases that are not purged, and gets no new one while it has more than {most}; an admin of the team purges one with `flynn -a APP resource remove NAME --purge`, or those of a deleted app with `flynn -a APP delete --purge`"
            )));
        }
        Ok(())
    }

    /// After an interrupted removal or addition, an app has a database without its variables. The empty `wanted` must not take
    /// its place.
    async fn check_all_used(&self, wanted: &Resource) -> Result<()> {
        for app in &wanted.apps {
            let release = self.current_release(app).await?.unwrap_or_default();
            for it in self.resources(app).await? {
                if it.provider == wanted.provider && it.is_missing_from(&release) {
                    let (app, name) = (self.app(app).await?.name, it.name);
                    return Err(Error::refused(format!(
                        "{app} has the database {name}, but not its variables; get them back with `flynn -a {app} resource attach {name}`, remove it, or add an empty database with --name NAME"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Gives a database to an app. A removed database also returns to its former apps that still use it.
    pub async fn attach_resource(
        &self,
        provider: &str,
        resource: &str,
        app: &str,
    ) -> Result<Resource> {
        let (_, found) = self.resource_for(Role::Viewer, provider, resource).await?;
        let app = self.app_for(Role::Developer, app).await?;
        // Clients ask again to get its variables back, after a rollback.
        if found.is_of(&app.id) {
            return Ok(found);
        }
        let (_, resource) = self
            .resource_for(Role::Operator, provider, resource)
            .await?;
        self.check_same_team(&resource, &app).await?;
        self.check_sharing(&resource.apps, &app).await?;
        let present = if resource.removed_at.is_none() {
            &*resource.apps
        } else {
            &[]
        };
        let _admissions = self
            .admit_database(std::slice::from_ref(&app.id), present)
            .await?;
        self.store
            .change_resource(&resource, &app.id, &|it| it.attach(&app.id))
            .await
    }

    /// Lets only operators of the cluster give `app` a database of `others` in another team. A team cannot take its database back
    /// from an app that it does not see, nor change the password then.
    async fn check_sharing(&self, others: &[String], app: &App) -> Result<()> {
        for other in others {
            if self.current_place(&Place::app(other)).await?.team != app.team {
                let what = "giving a database to another team";
                self.require_for(what, Role::Operator, &Place::CLUSTER)?;
            }
        }
        Ok(())
    }

    /// Takes a database away from an app. Without any other, it is removed, as by
    /// [`remove_resource`](Self::remove_resource).
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`] if other apps keep it while a variable of this app leads to it, and as [`remove_resource`](Self::remove_resource).
    pub async fn detach_resource(
        &self,
        provider: &str,
        resource: &str,
        app: &str,
    ) -> Result<Resource> {
        let (_, resource) = self.resource_for(Role::Viewer, provider, resource).await?;
        let app = self.app_for(Role::Operator, app).await?;
        if !resource.apps.contains(&app.id) {
            return Err(Error::missing(format_args!(
                "resource {} of app {}",
                resource.name, app.name
            )));
        }
        // A purge looks only at the apps that had the database last.
        let all = self.store.resources().await?;
        if resource.apps.len() > 1 && self.store.leads_to(&app, &resource, &all).await? {
            return Err(Error::Conflict {
                why: format!(
                    "a variable of {} still leads to {}, which its other apps could then delete: unset the variables that have its URL or password, stop the jobs of earlier releases, and repeat this",
                    app.name, resource.name
                ),
            });
        }
        if resource.apps.len() == 1 {
            self.check_not_copied(&resource).await?;
        }
        self.store
            .change_resource(&resource, &app.id, &|it| it.detach(&app.id))
            .await
    }

    /// Removes a database from all apps. It can be restored for [`Volume::KEPT`](crate::model::Volume::KEPT); then its
    /// provider deletes it.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`] if another app that the caller sees has a copy of its URL or password.
    pub async fn remove_resource(&self, provider: &str, resource: &str) -> Result<Resource> {
        let (_, resource) = self
            .resource_for(Role::Operator, provider, resource)
            .await?;
        self.check_not_copied(&resource).await?;
        self.store
            .change_resource(&resource, "", &Resource::remove)
            .await
    }

    /// Checks that a database could be [taken away](Self::detach_resource) from an app, before the app is deployed without it.
    ///
    /// # Errors
    ///
    /// As [`remove_resource`](Self::remove_resource), unless other apps keep the database.
    pub async fn check_detach(&self, provider: &str, resource: &str, app: &str) -> Result<()> {
        let (_, resource) = self.resource_for(Role::Viewer, provider, resource).await?;
        let app = self.app_for(Role::Operator, app).await?;
        match resource.apps == [app.id] {
            true => self.check_not_copied(&resource).await,
            false => Ok(()),
        }
    }

    /// Refuses to remove or purge a database whose URL another app has copied. That app would work until its data are deleted.
    async fn check_not_copied(&self, resource: &Resource) -> Result<()> {
        let (secrets, all) = (resource.with_only_secrets(), self.store.resources().await?);
        let apps = self.apps().await?.into_iter();
        for app in apps.filter(|app| !resource.apps.contains(&app.id)) {
            let has_copy = match self.store.leads_to(&app, &secrets, &all).await {
                // Another app's damaged record prevents nothing.
                Err(error) if !error.is_transient() => false,
                other => other?,
            };
            if !has_copy {
                continue;
            }
            let owner = Place::app(resource.apps.first().map_or("", String::as_str));
            let is_of_team = self.current_place(&owner).await?.team == app.team;
            let (app, name) = (&app.name, &resource.name);
            let remedy = match (is_of_team, resource.removed_at) {
                (true, Some(_)) => format!(
                    "unset that variable, or keep the database with `flynn -a {app} resource restore {name}`"
                ),
                (true, None) => format!(
                    "share it with `flynn -a {app} resource attach {name}`, or unset that variable"
                ),
                (false, Some(_)) => "have its team unset that variable".to_owned(),
                (false, None) => format!(
                    "have its team unset that variable, or lock it out with `flynn resource rotate {name}`"
                ),
            };
            let why = format!(
                "{app} has a copy of the URL or password of the database {name}, and would lose its data: {remedy}"
            );
            return Err(Error::Conflict { why });
        }
        Ok(())
    }

    /// Purges a removed database now. This cannot be undone.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`] while an app has it, its variables or a copy of its URL, and while a deleted app shares it.
    pub async fn purge_resource(&self, provider: &str, resource: &str) -> Result<()> {
        let (_, resource) = self.resource_for(Role::Admin, provider, resource).await?;
        self.check_no_deleted_app_shares(&resource).await?;
        self.check_not_copied(&resource).await?;
        let users = self.store.users_of(&resource).await?;
        let expire = self.store.change_resource(&resource, "", &Resource::expire);
        if !users.is_empty() || expire.await?.removed_at.is_none() {
            let name = &resource.name;
            return Err(Error::Conflict {
                why: format!(
                    "an app still uses {name}; remove it from all its apps first, with `flynn -a APP resource remove {name}`. After a rollback to it, type `flynn -a APP resource restore {name}` before that. Also unset your own variables that have its URL or password, and stop the jobs of earlier releases"
                ),
            });
        }
        self.purge_data().await;
        Ok(())
    }

    /// A deleted app is no longer among the apps of a database that others kept, but it gets the database back when it is restored.
    async fn check_no_deleted_app_shares(&self, resource: &Resource) -> Result<()> {
        let mut deleted = self.store.tombstones().await?;
        deleted.retain(|it| {
            Time::now() < it.kept_until()
                && it.resources.contains(&resource.id)
                && !resource.apps.contains(&it.app.id)
        });
        for app in &resource.apps {
            // It is restored only for a team that has it.
            let team = self.current_place(&Place::app(app)).await?.team;
            if let Some(found) = deleted.iter().find(|it| it.app.team == team) {
                let (name, app, id) = (&resource.name, &found.app.name, &found.app.id);
                return Err(Error::Conflict {
                    why: format!(
                        "{name} is not purged, because the deleted app {app} gets it back when it is restored: type `flynn -a {id} delete --purge` first, or let the week pass"
                    ),
                });
            }
        }
        Ok(())
    }

    /// Deletes the databases that can no longer be restored, and those whose creation never finished. If an app went back to a
    /// release with the variables of such a database, it gets the database again instead.
    ///
    /// # Errors
    ///
    /// When the store cannot be read. A provider that fails is logged.
    pub async fn purge_resources(&self, now: Time) -> Result<()> {
        if self.store.is_restoring().await? {
            // The release that still uses a database may not be written yet.
            return Ok(());
        }
        let is_due = |resource: &Resource| {
            let is_unfinished = resource.external_id.is_empty();
            let begun = resource.created_at.filter(|_| is_unfinished);
            let end = resource.kept_until().or(begun);
            end.is_some_and(|end| end.after(PURGE_MARGIN) < now)
        };
        let all = self.store.resources().await?;
        for resource in all.iter().filter(|it| is_due(it)) {
            if let Err(error) = self.delete_resource(resource).await {
                tracing::warn!(resource = %resource.name, %error, "a database cannot be deleted now; it is tried again");
            }
        }
        Ok(())
    }

    async fn delete_resource(&self, resource: &Resource) -> Result<()> {
        if let Some(app) = self.store.users_of(resource).await?.first() {
            return self
                .store
                .change_resource(resource, app, &|it| it.attach(app))
                .await
                .map(drop);
        }
        let provider = self.provider(&resource.provider).await?;
        delete(&provider, &self.client_of(&provider).await?, resource).await?;
        self.store.forget_resource(resource).await
    }

    /// Refuses to delete or purge an app if another one has copied the URL of a database that goes with it.
    pub(super) async fn check_none_copied(&self, app: &App) -> Result<()> {
        for resource in self.store.resources().await? {
            if resource.apps == [&*app.id] && resource.is_kept(Time::now()) {
                self.check_not_copied(&resource).await?;
            }
        }
        Ok(())
    }

    /// Gives an app back the removed databases that its releases lead to, so that they are kept as long as the deleted app.
    pub(super) async fn take_back_resources(&self, app: &App) -> Result<()> {
        let all = self.store.resources().await?;
        // Also after their week: `purge_resources` would have given them back a little later.
        let is_kept = |it: &&Resource| it.removed_at.is_some_and(|at| at != Time::EXPIRED);
        for resource in all.iter().filter(is_kept) {
            if resource.apps.contains(&app.id) && self.store.leads_to(app, resource, &all).await? {
                let attach = |it: &mut Resource| it.attach(&app.id);
                self.store
                    .change_resource(resource, &app.id, &attach)
                    .await?;
            }
        }
        Ok(())
    }

    /// A database and its provider. A role above the viewer's is needed for all apps that have it.
    async fn resource_for(
        &self,
        role: Role,
        provider: &str,
        named: &str,
    ) -> Result<(Provider, Resource)> {
        let provider = self.with_all_rights().provider(provider).await?;
        let mut all = self.all_resources().await?.into_iter();
        let found = all.find(|it| it.is_called(named) && it.provider == provider.id);
        let found = found.ok_or_else(|| Error::missing(format_args!("resource {named}")))?;
        if role > Role::Viewer {
            if found.apps.is_empty() {
                self.require(role, &Place::CLUSTER)?;
            }
            for app in &found.apps {
                let place = self.current_place(&Place::app(app)).await?;
                let is_seen = self.has(Role::Viewer, &place);
                match is_seen {
                    true => self.require(role, &place)?,
                    false => {
                        let what = "an app that you do not see has the database, too";
                        self.require_for(what, role, &Place::CLUSTER)?;
                    }
                }
            }
        }
        Ok((provider, found))
    }
}
