//! Creating, changing and deleting apps.

use std::collections::BTreeMap;

use flynn_router::Route;
use flynn_sched::ClusterState;

use super::Platform;
use crate::{
    Error, Result,
    deploy::{DEFAULT_STRATEGY, DEFAULT_TIMEOUT, STRATEGIES},
    model::{App, AppUpdate, NewRoute, Time, check_id, check_name, new_id},
    reconcile::{OWNER, web_service},
};

/// The longest time a step of a deployment may be given, in seconds.
const MAX_TIMEOUT: u32 = 24 * 60 * 60;

/// How long an app's meta may be.
const MAX_META_BYTES: usize = 16 << 10;

impl Platform {
    /// Creates an app: fills in what is missing (a name, too) and gives a user's app its route.
    ///
    /// An app with [`App::SYSTEM`] becomes part of the platform, and its jobs are given the cell's credentials. Only a part of the
    /// platform can make such apps, and choose the id of an app.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] names the field; [`Error::Exists`] when the name is taken.
    pub async fn create_app(&self, app: App) -> Result<App> {
        let mut app = app;
        if !self.caller.is_platform() {
            if app.meta.contains_key(App::SYSTEM) {
                let why = format!(
                    "must not have {}: only the bootstrap makes apps that are part of the platform",
                    App::SYSTEM
                );
                return Err(Error::invalid("meta", why));
            }
            // Jobs are users whom their hosts derive from the id: who chose it could choose another app's user.
            app.id.clear();
        }
        let is_named = !app.name.is_empty();
        if app.id.is_empty() {
            app.id = new_id();
        }
        check_id("id", &app.id)?;
        if app.strategy.is_empty() {
            app.strategy = DEFAULT_STRATEGY.to_owned();
        }
        check_settings(Some(&app.strategy), app.deploy_timeout)?;
        check_meta(&app.meta)?;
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
            let route = self.route_of(&app, &app.name).await;
            match self.store.create_app(app.clone(), route.as_ref()).await {
                Err(Error::Exists { .. }) if !is_named => {}
                other => return other,
            }
        }
    }

    /// The route that leads to a user's app by this name.
    pub(super) async fn route_of(&self, app: &App, name: &str) -> Option<Route> {
        let domain = self.default_route_domain.as_ref();
        let domain = domain.filter(|_| !app.is_system())?;
        let route = NewRoute::http(format!("{name}.{domain}"), web_service(app));
        match self.new_route(app, &route).await {
            Ok(route) => Some(route),
            Err(error) => {
                // The app can be given a route by hand.
                tracing::warn!(app = %name, %error, "the app has no default route");
                None
            }
        }
    }

    /// Changes what `update` names and leaves the rest. An app with a new name keeps its routes, and is given that of the name.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] names the field; [`Error::NotFound`].
    pub async fn update_app(&self, app: &str, update: AppUpdate) -> Result<App> {
        check_settings(update.strategy.as_deref(), update.deploy_timeout)?;
        if let Some(meta) = &update.meta {
            check_meta(meta)?;
            let before = self.app(app).await?;
            let is_changed = |key: &&str| meta.get(*key) != before.meta.get(*key);
            let fixed = [App::SYSTEM, App::CRITICAL];
            let fixed = &fixed[..if before.is_system() { 2 } else { 1 }];
            if let Some(key) = fixed.iter().copied().find(is_changed) {
                let why = format!(
                    "must leave {key} as it is: an app is part of the platform from its creation, or never"
                );
                return Err(Error::invalid("meta", why));
            }
        }
        let Some(name) = &update.name else {
            return self.store.update_app(app, update, None).await;
        };
        check_name(name)?;
        let before = self.app(app).await?;
        if before.is_system() && *name != before.name {
            return Err(Error::refused(format!(
                "app {} is part of the platform, which finds it by its name",
                before.name
            )));
        }
        let is_new = *name != before.name && name != before.first_name();
        let route = match is_new {
            true => self.route_of(&before, name).await,
            false => None,
        };
        self.store
            .update_app(&before.id, update, route.as_ref())
            .await
    }

    /// The apps that are linked with this one, by name.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`].
    pub async fn links(&self, app: &str) -> Result<Vec<App>> {
        self.store.links(app).await
    }

    /// Lets the jobs of two apps talk to each other, where jobs have addresses of their own. Returns the other app.
    ///
    /// # Errors
    ///
    /// As [`Store::link`](crate::Store::link).
    pub async fn link(&self, app: &str, other: &str) -> Result<App> {
        self.store.link(app, other).await
    }

    /// Ends a link, from either side. Returns the other app.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`] when there is no such link.
    pub async fn unlink(&self, app: &str, other: &str) -> Result<App> {
        self.store.unlink(app, other).await
    }

    /// Begins to delete an app; an `app_deletion` event tells when it is done. It can be [restored](Self::restore_app) for a week.
    ///
    /// # Errors
    ///
    /// [`Error::NotFound`]; [`Error::Invalid`] for an app that is critical to the platform.
    pub async fn delete_app(&self, app: &str) -> Result<()> {
        let app = self.app(app).await?;
        if app.is_critical() || app.is_system() {
            return Err(Error::refused(format!(
                "app {} is part of the platform and cannot be deleted",
                app.name
            )));
        }
        self.store.begin_deletion(&app.id).await
    }
}

/// Refuses an app the name of a service that is no app's. An operator keeps it up, and its clients must not meet the app's jobs.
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

/// Each event of an app holds its meta, and thousands of events are kept.
fn check_meta(meta: &BTreeMap<String, String>) -> Result<()> {
    let bytes: usize = meta
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    match bytes <= MAX_META_BYTES {
        true => Ok(()),
        false => Err(Error::invalid(
            "meta",
            format!("must be shorter than {} KiB", MAX_META_BYTES >> 10),
        )),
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
