//! Creating, changing and deleting apps.

use std::collections::BTreeMap;

use flynn_router::{Route, RouteStore as _, Rule};
use flynn_sched::ClusterState;

use super::{Platform, app_of, webhook_login::identity};
use crate::{
    Error, Result,
    deploy::{DEFAULT_STRATEGY, DEFAULT_TIMEOUT, ONE_DOWN_ONE_UP, STRATEGIES},
    model::{
        App, AppUpdate, NewRoute, Place, Role, Time, check_id, check_name, check_text, new_id,
    },
    reconcile::{OWNER, web_service},
};

/// The longest time a step of a deployment may be given, in seconds.
const MAX_TIMEOUT: u32 = 24 * 60 * 60;

impl Platform {
    /// Creates an app: fills in what is missing (a name, too) and gives a user's app its route.
    ///
    /// An app with [`App::SYSTEM`] becomes part of the platform, and its jobs are given the cell's credentials. Only a part of the
    /// platform can make such apps, and choose the id of an app.
    pub async fn create_app(&self, mut app: App) -> Result<App> {
        if !self.caller.is_platform() {
            if app.meta.contains_key(App::SYSTEM) {
                let why = format!(
                    "must not have {}: only the bootstrap makes apps that are part of the platform",
                    App::SYSTEM
                );
                return Err(Error::invalid("meta", why));
            }
            // Hosts derive the Unix user of a job from the app's id: a caller who chose the id could get another app's user.
            app.id.clear();
            // The first name selects the app's volumes and services.
            app.first_name = None;
            self.check_limits_kept(&BTreeMap::new(), &app.meta)?;
            self.note_webhook_owner(&BTreeMap::new(), &mut app.meta);
            // These are checked when they are added.
            (app.crons, app.autoscale) = Default::default();
        }
        app.team = self.team_of_new_app(app.team.as_deref()).await?;
        let is_named = !app.name.is_empty();
        if app.id.is_empty() {
            app.id = new_id();
        }
        check_id("id", &app.id)?;
        if app.strategy.is_empty() {
            app.strategy = DEFAULT_STRATEGY.to_owned();
        }
        check_settings(Some(&app.strategy), app.deploy_timeout)?;
        check_text("meta", app.meta.iter().flat_map(<[_; 2]>::from))?;
        app.deploy_timeout.get_or_insert(DEFAULT_TIMEOUT);
        app.release = None;
        app.created_at = Some(Time::now());
        app.updated_at = app.created_at;
        let state = self.cluster.snapshot().await?;
        loop {
            if !is_named {
                app.name = random_name();
            }
            check_name(&app.name)?;
            check_service(&state, &web_service(&app))?;
            match self.check_domains_of_name(&app, &app.name).await {
                Err(Error::Conflict { .. }) if !is_named => continue,
                other => other?,
            }
            let route = self.route_of(&app, None).await;
            self.store.set_audit_place(&Place::from(&app));
            match self.store.create_app(app.clone(), route.as_ref()).await {
                Err(Error::Exists { .. }) if !is_named => {}
                other => return other,
            }
        }
    }

    /// The route that leads to a user's app by its name. `before` is that of its former name.
    async fn route_of(&self, app: &App, before: Option<&Route>) -> Option<Route> {
        let name = &app.name;
        let domain = self.default_route_domain.as_ref();
        let domain = domain.filter(|_| !app.is_system())?;
        let route = NewRoute {
            // All routes of a service must agree in this.
            drain_backends: before.is_none_or(|it| it.drain_backends),
            ..NewRoute::http(format!("{name}.{domain}"), web_service(app))
        };
        match self.new_route(app, &route).await {
            Ok(route) => Some(route),
            Err(error) => {
                // The app can be given a route by hand.
                tracing::warn!(app = %name, %error, "the app has no default route");
                None
            }
        }
    }

    /// The route of an app's new name, with the rules for visitors that its old name has among `routes`. The new name gets none
    /// unless the old one has a single route, to `web`: it would open what other routes keep closed.
    pub(super) async fn route_of_new_name(
        &self,
        old: &App,
        app: &App,
        routes: &[Route],
    ) -> Option<Route> {
        let domain = self.default_route_domain.as_deref()?;
        let of_name = |name: &str| {
            let domain = format!("{name}.{domain}");
            let rules = routes
                .iter()
                .filter_map(|it| Some((it.rule.as_http()?, it)));
            rules
                .filter(|(it, _)| it.domain.as_str() == domain)
                .collect()
        };
        let [new, last, first]: [Vec<_>; 3] =
            [&*app.name, &old.name, old.first_name()].map(of_name);
        let before = if last.is_empty() { first } else { last };
        let ([], [(before, old_route)]) = (&new[..], &before[..]) else {
            return None;
        };
        if old_route.service.as_str() != web_service(old) {
            return None;
        }
        let mut route = self.route_of(app, Some(old_route)).await?;
        if let Rule::Http(rule) = &mut route.rule {
            rule.policy.clone_from(&before.policy);
            rule.policy.split = None;
            rule.auto_tls = before.auto_tls;
            (rule.redirect_http, rule.hsts) = (before.redirect_http, before.hsts);
        }
        Some(route)
    }

    /// Changes what `update` names and leaves the rest. An app with a new name keeps its routes, and is given that of the name, with
    /// the password and the other rules of the old name's route.
    pub async fn update_app(&self, app: &str, mut update: AppUpdate) -> Result<App> {
        let before = self.app_for(Role::Developer, app).await;
        let is_forbidden = matches!(before, Err(Error::Forbidden { .. }));
        if is_forbidden && let Some(meta) = &update.meta {
            // The refusal names the higher role, if a developer would be refused too.
            let seen = self.app_for(Role::Viewer, app).await?;
            if !seen.is_system() {
                self.check_limits_kept(&seen.meta, meta)?;
            }
        }
        let before = before?;
        check_settings(update.strategy.as_deref(), update.deploy_timeout)?;
        if before.is_system() && update.strategy.as_deref() == Some(ONE_DOWN_ONE_UP) {
            return Err(Error::refused(format!(
                "app {} is part of the platform, and {ONE_DOWN_ONE_UP} can stop all its jobs before a new one runs: choose another strategy",
                before.name
            )));
        }

        if let Some(meta) = &mut update.meta {
            self.note_webhook_owner(&before.meta, meta);
            check_text("meta", meta.iter().flat_map(<[_; 2]>::from))?;
            self.check_limits_kept(&before.meta, meta)?;
            let is_changed = |key: &&str| meta.get(*key) != before.meta.get(*key);
            let fixed = [App::SYSTEM, App::CRITICAL];
            let fixed = &fixed[..if before.is_system() { 2 } else { 1 }];
            if let Some(key) = fixed.iter().copied().find(is_changed) {
                let why = format!(
                    "must leave {key} as it is: an app is part of the platform from its creation, or never"
                );
                return Err(Error::invalid("meta", why));
            }
            self.restore_login(&before.id, meta).await?;
        }
        // An operator may have changed a limit since `before` was read.
        let check = |stored: &App| match &update.meta {
            Some(meta) => self.check_limits_kept(&stored.meta, meta),
            None => Ok(()),
        };
        let Some(name) = &update.name else {
            let changed = self.store.update_app_if(&before.id, &update, None, &check);
            return Ok(self.hide_login(changed.await?));
        };
        check_name(name)?;
        if before.is_system() && *name != before.name {
            return Err(Error::refused(format!(
                "app {} is part of the platform, which finds it by its name",
                before.name
            )));
        }
        let mut route = None;
        if *name != before.name && name != before.first_name() {
            self.check_domains_of_name(&before, name).await?;
            let mut renamed = before.clone();
            renamed.rename(name);
            let stored = self.store.routes().list().await?.into_iter();
            let routes = stored.map(|stored| stored.route);
            let routes: Vec<_> = routes.filter(|it| app_of(it) == before.id).collect();
            route = self.route_of_new_name(&before, &renamed, &routes).await;
        }
        let changed = self
            .store
            .update_app_if(&before.id, &update, route.as_ref(), &check);
        Ok(self.hide_login(changed.await?))
    }

    /// A webhook belongs to the account that last set its repository or its secret, and ends with that account's role.
    /// Another branch or login leaves it with that account, which may still control the repository and knows the secret.
    fn note_webhook_owner(
        &self,
        before: &BTreeMap<String, String>,
        after: &mut BTreeMap<String, String>,
    ) {
        let keys = [App::WEBHOOK_OWNER, App::WEBHOOK_SET_AT];
        let [old, new] = [before, &*after].map(|it| it.get(App::WEBHOOK).map(|it| identity(it)));
        let values = match (new, self.caller.token()) {
            (same @ Some(_), _) if same == old => keys.map(|key| before.get(key).cloned()),
            (Some(_), Some((account, _))) => {
                [Some(account.to_owned()), Some(Time::now().to_string())]
            }
            _ => [None, None],
        };
        for (key, value) in keys.into_iter().zip(values) {
            after.remove(key);
            after.extend(value.map(|value| (key.to_owned(), value)));
        }
    }

    /// Lets only operators of the cluster change how much of it an app may use.
    fn check_limits_kept(
        &self,
        before: &BTreeMap<String, String>,
        after: &BTreeMap<String, String>,
    ) -> Result<()> {
        let limits = [
            (App::SHARE, "changing an app's share"),
            (App::MAX_JOBS, "changing an app's limit of jobs"),
            (App::MAX_ROUTES, "changing an app's limit of routes"),
            (App::CRITICAL, App::CRITICAL),
        ];
        match limits
            .iter()
            .find(|(key, _)| before.get(*key) != after.get(*key))
        {
            Some((_, what)) => self.require_for(what, Role::Operator, &Place::CLUSTER),
            None => Ok(()),
        }
    }

    /// The apps that are linked with this one, by name. Of those that the caller may not see, it gives name and id only.
    pub async fn links(&self, app: &str) -> Result<Vec<App>> {
        let others = self.store.links(&self.app(app).await?.id).await?;
        Ok(others.into_iter().map(|it| self.shown_link(it)).collect())
    }

    fn shown_link(&self, other: App) -> App {
        let bare = App {
            id: other.id.clone(),
            ..App::named(&other.name)
        };
        self.shown_app(other).unwrap_or(bare)
    }

    /// Lets the jobs of two apps talk to each other, where jobs have addresses of their own. Returns the other app.
    ///
    /// # Errors
    ///
    /// As [`Store::link`](crate::Store::link).
    pub async fn link(&self, app: &str, other: &str) -> Result<App> {
        let app = self.app_for(Role::Developer, app).await?;
        let other = self.app_for(Role::Developer, other).await?;
        if other.team != app.team {
            let store = self.store.audited_in(Place::from(&other));
            store.audit("link", &app.name).await?;
        }
        Ok(self.shown_link(self.store.link(&app.id, &other.id).await?))
    }

    /// Ends a link, from either side. Returns the other app.
    pub async fn unlink(&self, app: &str, other: &str) -> Result<App> {
        let app = self.app_for(Role::Developer, app).await?;
        Ok(self.shown_link(self.store.unlink(&app.id, other).await?))
    }

    /// Begins to delete an app; an `app_deletion` event tells when it is done. It can be [restored](Self::restore_app) for a week.
    /// Parts of the platform are refused, and so is an app whose database another one uses by a copy of its URL.
    pub async fn delete_app(&self, app: &str) -> Result<()> {
        let app = self.app_for(Role::Operator, app).await?;
        if app.is_critical() || app.is_system() {
            return Err(Error::refused(format!(
                "app {} is part of the platform and cannot be deleted",
                app.name
            )));
        }
        #[cfg(feature = "http")]
        {
            self.check_none_copied(&app).await?;
            self.take_back_resources(&app).await?;
        }
        self.store.begin_deletion(&app.id).await
    }
}

/// Refuses a service name that an operator's own jobs announce: their clients must not reach the app's jobs.
pub(super) fn check_service(state: &ClusterState, service: &str) -> Result<()> {
    let others = state.groups().filter(|group| group.owner != OWNER);
    let mut announced = others.flat_map(|group| {
        let services = group.spec.ports.iter().flat_map(|port| &port.service);
        services.map(move |service| (group, &service.name))
    });
    match announced.find(|(_, name)| *name == service) {
        None => Ok(()),
        Some((group, _)) => Err(Error::refused(format!(
            "the app needs the service name {service}, which an operator has given to other jobs: choose another name, or end those with `flynn-host stop {}`",
            group.id
        ))),
    }
}

fn check_settings(strategy: Option<&str>, timeout: Option<u32>) -> Result<()> {
    if let Some(name) = strategy
        && !STRATEGIES.contains(&name)
    {
        return Err(Error::invalid(
            "strategy",
            format!("must be one of {}", STRATEGIES.join(", ")),
        ));
    }
    if timeout.is_some_and(|seconds| seconds == 0 || seconds > MAX_TIMEOUT) {
        return Err(Error::invalid(
            "deploy_timeout",
            format!("must be between 1 and {MAX_TIMEOUT} seconds"),
        ));
    }
    Ok(())
}

/// Three words, such as `quiet-amber-otter`.
fn random_name() -> String {
    let pick = |words: &'static [&'static str]| words[rand::random_range(0..words.len())];
    format!("{}-{}-{}", pick(&MANNERS), pick(&COLOURS), pick(&ANIMALS))
}

const MANNERS: [&str; 24] = [
    "bold", "brave", "bright", "calm", "clever", "eager", "early", "fair", "gentle", "grand",
    "happy", "keen", "kind", "light", "lively", "lucky", "merry", "neat", "noble", "proud",
    "quick", "quiet", "steady", "warm",
];
const COLOURS: [&str; 24] = [
    "amber", "azure", "beige", "blue", "bronze", "coral", "cream", "crimson", "cyan", "golden",
    "green", "indigo", "ivory", "jade", "lilac", "lime", "olive", "pearl", "pink", "rose", "ruby",
    "silver", "teal", "violet",
];
const ANIMALS: [&str; 24] = [
    "badger", "bear", "beaver", "bison", "crane", "deer", "dolphin", "eagle", "falcon", "finch",
    "fox", "hare", "heron", "lynx", "marten", "moose", "otter", "owl", "raven", "seal", "sparrow",
    "swan", "trout", "wolf",
];
