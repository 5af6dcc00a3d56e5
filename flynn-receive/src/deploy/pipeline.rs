//! Builds, releases and deploys a directory of code. Pushes, uploads and webhooks all end here.

use std::{collections::HashMap, path::Path, pin::pin, sync::Arc};

use flynn_controller::{
    http::Client,
    model::{App, Artifact, NewResource, ProcessType, Release, Resource, SecretValue},
};
use flynn_discovery::one_line;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::{
    Deployer, Outcome, Settings,
    slots::{Slot, Slots},
};
use crate::{
    Console, Error, Result,
    build::{BuildOrder, BuildRunner, Product, with_progress},
    pusher::Pusher,
    registry::Image,
    release::{
        build_resources, next_dockerfile_release, next_image_release, next_release,
        raise_start_timeouts,
    },
    submodules,
};

/// Builds, releases and deploys code.
#[derive(Debug)]
pub(crate) struct Pipeline {
    controller: Client,
    runner: Arc<dyn BuildRunner>,
    deployer: Deployer,
    under_way: Arc<watch::Sender<UnderWay>>,
    slots: Slots,
}

/// Who holds the [`Turn`] of each app, by the app's id.
type UnderWay = HashMap<String, Holder>;

#[derive(Debug)]
enum Holder {
    /// A person, who pushes to an app of this team.
    Client {
        name: String,
        team: Option<String>,
    },
    Webhook,
}

/// Refuses a pusher or a team with too many pushes under way. Each stalled push keeps an SSH session or a thread.
fn check_share(under_way: &UnderWay, pusher: &str, app: &App) -> Result<()> {
    const MOST_OF_PUSHER: usize = 32;
    const MOST_OF_TEAM: usize = 128;
    let (mut of_pusher, mut of_team) = (0, 0);
    for holder in under_way.values() {
        if let Holder::Client { name, team } = holder {
            of_pusher += usize::from(name == pusher);
            of_team += usize::from(*team == app.team);
        }
    }
    let who = match &app.team {
        _ if of_pusher >= MOST_OF_PUSHER => format!("{pusher} has {of_pusher}"),
        _ if of_team < MOST_OF_TEAM => return Ok(()),
        Some(team) => format!("team {team} has {of_team}"),
        None => format!("the apps without a team have {of_team}"),
    };
    Err(Error::refused(format!(
        "{who} pushes under way: wait for one to end and push again"
    )))
}

/// The exclusive right to deploy an app through this receiver.
#[derive(Debug)]
pub(crate) struct Turn {
    pub(crate) app: App,
    pub(crate) pusher: Pusher,
    /// The commit that was deployed before a webhook's branch was fetched; empty if there was none. Another receiver may deploy a
    /// newer commit during the build, and that one must not be replaced.
    pub(crate) replaces: Option<String>,
    under_way: Arc<watch::Sender<UnderWay>>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        let free = |apps: &mut UnderWay| apps.remove(&self.app.id).is_some();
        self.under_way.send_if_modified(free);
    }
}

impl Pipeline {
    pub(crate) fn new(runner: Arc<dyn BuildRunner>, deployer: Deployer) -> Self {
        Self {
            controller: deployer.controller.clone(),
            runner,
            deployer,
            under_way: Arc::default(),
            slots: Slots::default(),
        }
    }

    /// Lets `pusher` deploy the app, unless somebody else does.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] with a sentence for the pusher.
    pub(crate) async fn turn(&self, name: &str, pusher: &Pusher) -> Result<Turn> {
        pusher.check_role(name).await?;
        let app = self.app(name).await?;
        check_share(&self.under_way.borrow(), &pusher.name, &app)?;
        let holder = Holder::Client {
            name: pusher.name.clone(),
            team: app.team.clone(),
        };
        self.take_turn(&app, pusher, holder).ok_or_else(|| {
            Error::refused(format!(
                "another push to {} is under way: wait for it to end and push again",
                app.name
            ))
        })
    }

    fn take_turn(&self, app: &App, pusher: &Pusher, holder: Holder) -> Option<Turn> {
        let take = |apps: &mut UnderWay| {
            let is_free = !apps.contains_key(&app.id);
            if is_free {
                apps.insert(app.id.clone(), holder);
            }
            is_free
        };
        self.under_way.send_if_modified(take).then(|| Turn {
            app: app.clone(),
            pusher: pusher.clone(),
            replaces: None,
            under_way: Arc::clone(&self.under_way),
        })
    }

    /// Waits for the app's turn, for a webhook's build.
    pub(crate) async fn next_turn(&self, app: &App, pusher: &Pusher) -> Turn {
        let mut under_way = self.under_way.subscribe();
        loop {
            if let Some(turn) = self.take_turn(app, pusher, Holder::Webhook) {
                return turn;
            }
            let _ = under_way.wait_for(|apps| !apps.contains_key(&app.id)).await;
        }
    }

    /// The pusher that acts for an app's webhook.
    pub(crate) fn webhook_of(&self, app: &App) -> Pusher {
        // Builds take turns by this name.
        let owner = app.meta.get(App::WEBHOOK_OWNER);
        Pusher {
            name: owner.map_or_else(|| "webhook".to_owned(), |it| format!("webhook of {it}")),
            controller: self.controller.for_webhook(app),
            may_set_limits: false,
        }
    }

    /// Looks up an app, and refuses the platform's own apps.
    pub(crate) async fn app(&self, name: &str) -> Result<App> {
        let app = self.controller.app(name).await.map_err(|error| {
            if error.is_not_found() {
                Error::no_app(name)
            } else {
                Error::upstream("the app could not be looked up", error)
            }
        })?;
        if app.is_system() {
            return Err(Error::refused(format!(
                "app {name} is part of the platform and is not deployed with git push"
            )));
        }
        Ok(app)
    }

    /// The commit of the app that is deployed, if it came with git.
    pub(crate) async fn deployed(&self, app: &App) -> Result<Option<String>> {
        let current = self.current_release(app).await?;
        Ok(current.and_then(|release| release.meta.get(Release::COMMIT).cloned()))
    }

    /// Builds the code in `source`, which is of `commit` if it came with git, and makes it what the app runs.
    ///
    /// The outcome is [`Outcome::Overtaken`] only if the deployed commit is no longer the one that [`Turn::replaces`] names.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] with a sentence for the pusher; [`Error::Stopped`] when `over` is cancelled before the deployment is
    /// complete. The previous release still runs, unless the error says that the deployment may go on.
    pub(crate) async fn deploy(
        &self,
        turn: &Turn,
        source: &Path,
        commit: Option<&str>,
        console: &Console,
        over: &CancellationToken,
    ) -> Result<Outcome> {
        let work = async |console: Console| {
            self.build_and_release(turn, source, commit, &console, over)
                .await
        };
        with_progress(console, work).await
    }

    async fn build_and_release(
        &self,
        turn: &Turn,
        source: &Path,
        commit: Option<&str>,
        console: &Console,
        over: &CancellationToken,
    ) -> Result<Outcome> {
        let app = &turn.app;
        console
            .line(format!("-----> Building {}...", app.name))
            .await;
        let (dir, settings) = Settings::of(source, app)?;
        // A pushed link is not followed: that would tell which files this machine has.
        if settings.dockerfile.is_none() && dir.join(DOCKERFILE).symlink_metadata().is_ok() {
            let line = format!(
                "       Its {DOCKERFILE} is not used: `dockerfile = \"{DOCKERFILE}\"` in flynn.toml builds with it"
            );
            console.line(line).await;
        }
        for (file, what) in [
            (submodules::COMMITS, "Submodules are not fetched"),
            (".slugignore", "The .slugignore at the top is not used"),
        ] {
            if dir != source && source.join(file).symlink_metadata().is_ok() {
                let line = format!(" !     {what}: flynn.toml names a directory");
                console.line(line).await;
            }
        }
        let is_trusted = turn.pusher.may_set_limits;
        let mut built = {
            let _slot = self.build_slot(&turn.pusher, console, over).await?;
            // Check the pusher's role again: the wait may have been long, and a build sees the app's variables.
            let what = format!("build {}", commit.unwrap_or("of an upload"));
            turn.pusher.note(app, what).await?;
            let current = self.current_release(app).await?;
            let order = BuildOrder {
                app_id: app.id.clone(),
                app_name: app.name.clone(),
                commit: commit.unwrap_or_default().to_owned(),
                source: dir,
                resources: settings
                    .build_resources(build_resources(current.as_ref()), is_trusted)?,
                env: current
                    .map(|release| (*release.env).clone())
                    .unwrap_or_default(),
                dockerfile: settings.dockerfile.clone(),
            };
            self.runner.build(order, console, over).await?
        };
        if over.is_cancelled() {
            return Err(Error::Stopped { what: "the push" });
        }
        Self::seal_made_secrets(turn, &mut built).await?;
        let artifact = match &built {
            Product::Slug(slug) => {
                let uri = format!("blob:{}", slug.name()?);
                Artifact::slug(uri, slug.sha256.to_string(), slug.size)
            }
            Product::Image(image) => {
                self.mention_needs(turn, image, console).await;
                image.artifact()
            }
        };
        let databases = self.databases(turn, &settings, console).await?;
        let next = |app: &App, current: Option<&Release>, artifact: &str, known: &[Resource]| {
            let name = app.first_name();
            let mut release = match &built {
                Product::Slug(slug) => next_release(&app.id, name, current, slug, artifact),
                Product::Image(image) => {
                    next_dockerfile_release(&app.id, name, current, image, artifact)
                }
            };
            if let Some(commit) = commit {
                let meta = [("git", "true"), (Release::COMMIT, commit)];
                let meta = meta.map(|(name, value)| (name.to_owned(), value.to_owned()));
                release.meta.extend(meta);
            }
            // The release command of `flynn.toml` keeps its limits and variables, too.
            let before = current.and_then(|it| it.processes.get_key_value(ProcessType::RELEASE));
            if let (Some((name, before)), Some(_)) = (before, &settings.release) {
                let kept = ProcessType {
                    cmd: Vec::new(),
                    entrypoint: Vec::new(),
                    ..before.clone()
                };
                release.processes.insert(name.clone(), kept);
            }
            settings.change(&mut release, is_trusted)?;
            for chosen in &databases {
                if let Some(database) = known.iter().find(|it| it.id == chosen.id) {
                    give_database(database, &mut release);
                }
            }
            Ok(release)
        };
        self.release(turn, &artifact, &next, &settings, console, over)
            .await
    }

    /// The app's databases of the kinds that `flynn.toml` names. Missing ones are created.
    async fn databases(
        &self,
        turn: &Turn,
        settings: &Settings,
        console: &Console,
    ) -> Result<Vec<Resource>> {
        if settings.database.is_empty() {
            return Ok(Vec::new());
        }
        let (app, controller) = (&turn.app, &turn.pusher.controller);
        let failed = |e| Error::upstream("the app's databases could not be looked up", e);
        let providers = controller.providers().await.map_err(failed)?;
        let known = controller.resources(&app.id).await.map_err(failed)?;
        let current = self.current_release(app).await?.unwrap_or_default();
        let mut databases = Vec::new();
        for kind in &settings.database {
            let provider = providers.iter().find(|provider| provider.name == *kind);
            let provider = provider.ok_or_else(|| {
                let kinds = providers.iter().map(|provider| &*provider.name);
                let kinds = kinds.collect::<Vec<_>>().join(", ");
                let why = format!("flynn.toml: database: {kind} is not made here, only {kinds}");
                Error::refused(why)
            })?;
            let of_kind: Vec<_> = known
                .iter()
                .filter(|it| it.provider == provider.id)
                .collect();
            if let Some(chosen) = choose_database(&of_kind, &current) {
                if of_kind.len() > 1 && !chosen.is_used_by(&current) {
                    let (app, name) = (&app.name, &chosen.name);
                    let line = format!(
                        "-----> The app uses none of its {kind} databases, and gets the oldest: {name}. For another, type `flynn -a {app} resource attach NAME --replace`"
                    );
                    console.line(line).await;
                }
                databases.push(chosen.clone());
                continue;
            }
            console
                .line(format!("-----> Making a database: {kind}"))
                .await;
            let new = NewResource {
                apps: vec![app.id.clone()],
                ..NewResource::default()
            };
            let made = controller.add_resource(kind, &new).await;
            let made = made.map_err(|e| Error::upstream("the database could not be made", e))?;
            let mut release = self.current_release(app).await?.unwrap_or_default();
            for database in databases.iter().chain([&made]) {
                give_database(database, &mut release);
            }
            if let Some(name) = made.url_variable(&release.env) {
                let line = format!("       The app finds it at ${name}");
                console.line(line).await;
            }
            databases.push(made);
        }
        Ok(databases)
    }

    /// Releases and deploys an image.
    ///
    /// # Errors
    ///
    /// As [`deploy`](Self::deploy).
    pub(crate) async fn deploy_image(
        &self,
        turn: &Turn,
        image: &Image,
        console: &Console,
        over: &CancellationToken,
    ) -> Result<()> {
        // This counts as a change of the pusher. The artifact is stored with the receiver's key, which has no daily limit.
        let what = format!("deploy image {}", image.name);
        turn.pusher.note(&turn.app, what).await?;
        let next = |app: &App, current: Option<&Release>, artifact: &str, _: &[Resource]| {
            let name = app.first_name();
            Ok(next_image_release(&app.id, name, current, image, artifact))
        };
        self.mention_needs(turn, image, console).await;
        let (artifact, settings) = (image.artifact(), Settings::default());
        let work = async |console: Console| {
            self.release(turn, &artifact, &next, &settings, &console, over)
                .await
        };
        with_progress(console, work).await.map(drop)
    }

    /// Waits until fewer builds run than the hosts have processors.
    async fn build_slot(
        &self,
        pusher: &Pusher,
        console: &Console,
        over: &CancellationToken,
    ) -> Result<Slot<'_>> {
        let waiting = async {
            let processors = self.processors().await?;
            if !self.slots.has_room(processors) {
                let why = "as many run as there are processors";
                console
                    .line(format!("-----> Waiting for other builds to end: {why}..."))
                    .await;
            }
            Ok(self.slots.take(&pusher.name, processors).await)
        };
        tokio::select! {
            place = waiting => place,
            () = over.cancelled() => Err(Error::Stopped { what: "the push" }),
        }
    }

    async fn processors(&self) -> Result<usize> {
        let hosts = self.controller.hosts().await;
        let hosts = hosts.map_err(|e| Error::upstream("the hosts could not be looked up", e))?;
        let hosts = hosts.iter().filter(|host| host.is_schedulable());
        let processors = hosts.map(|host| host.cpu_millis.div_ceil(1000));
        Ok(usize::try_from(processors.sum::<u64>())
            .unwrap_or(usize::MAX)
            .max(1))
    }

    async fn release(
        &self,
        turn: &Turn,
        artifact: &Artifact,
        next: &Next<'_>,
        settings: &Settings,
        console: &Console,
        over: &CancellationToken,
    ) -> Result<Outcome> {
        let Turn { app, pusher, .. } = turn;
        // All this is done with the pusher's rights, and events and the audit log name the pusher.
        let controller = &pusher.controller;
        let deployer = Deployer {
            controller: controller.clone(),
            ..self.deployer.clone()
        };
        for _ in 0..MAX_OVERTAKEN {
            // A release inherits the current one's environment, so wait until no deployment can change that.
            deployer.wait_for_turn(app, console, over).await?;
            console.line("-----> Creating release...").await;
            // Both may have changed while the build ran.
            let app = self.app_by_id(app).await?;
            let current = self.current_release(&app).await?;
            let deployed = current.as_ref().and_then(|it| it.meta.get(Release::COMMIT));
            let deployed = deployed.map_or("", String::as_str);
            if turn.replaces.as_deref().is_some_and(|it| it != deployed) {
                return Ok(Outcome::Overtaken);
            }
            let artifact = Artifact {
                app: app.id.clone(),
                ..artifact.clone()
            };
            let artifact = self
                .controller
                .create_artifact(&artifact)
                .await
                .map_err(|e| Error::upstream("the controller did not store the artifact", e))?;
            // A database may have got another password during the wait.
            let mut databases = Vec::new();
            if !settings.database.is_empty() {
                let failed = |e| Error::upstream("the app's databases could not be looked up", e);
                databases = controller.resources(&app.id).await.map_err(failed)?;
            }
            let mut release = next(&app, current.as_ref(), &artifact.id, &databases)?;
            raise_start_timeouts(&mut release, &app);
            let release = controller.create_release(&release).await;
            let release =
                release.map_err(|e| Error::upstream("the release could not be made", e))?;
            info!(app = app.name, release = release.id, "released");
            let deployed = deployer
                .deploy(
                    &app,
                    current.as_ref(),
                    &release,
                    &settings.scale,
                    console,
                    over,
                )
                .await?;
            if deployed == Outcome::Live {
                // The app is live, so an error here must not fail the push.
                let domain = deployer.domain.as_deref();
                let applied = settings.apply(controller, &app, &release, domain, console);
                if let Err(error) = applied.await {
                    let why = one_line(&error);
                    // Git does not push the same commit again.
                    let remedy =
                        "mend it and push a new commit (`git commit --allow-empty` makes one)";
                    console.line(format!(" !     {why}: {remedy}")).await;
                }
                return Ok(Outcome::Live);
            }
        }
        let name = &app.name;
        Err(Error::refused(format!(
            "other deployments of {name} kept starting first: push again when they have ended, `flynn -a {name} deployment` shows them"
        )))
    }

    /// Runs `work`. If the pusher loses the role meanwhile, cancels `over`, waits for the work to end, and fails. Otherwise a removed
    /// pusher would keep the app's turn.
    pub(crate) async fn while_allowed<T>(
        &self,
        turn: &Turn,
        over: &CancellationToken,
        work: impl Future<Output = T>,
    ) -> Result<T> {
        let mut work = pin!(work);
        let refusal = tokio::select! {
            done = &mut work => return Ok(done),
            refusal = turn.pusher.until_refused(&turn.app) => refusal,
        };
        over.cancel();
        work.await;
        self.app_by_id(&turn.app).await?;
        Err(refusal)
    }

    async fn app_by_id(&self, app: &App) -> Result<App> {
        self.controller.app(&app.id).await.map_err(|error| {
            if error.is_not_found() {
                let name = &app.name;
                Error::refused(format!(
                    "app {name} was deleted while it was built; `flynn restore {name}` brings it back, unless it was purged"
                ))
            } else {
                Error::upstream("the app could not be looked up", error)
            }
        })
    }

    async fn current_release(&self, app: &App) -> Result<Option<Release>> {
        self.controller
            .current_release(&app.id)
            .await
            .map_err(|e| Error::upstream("the app's release could not be looked up", e))
    }

    /// Says what an image declares and may not get.
    async fn mention_needs(&self, turn: &Turn, image: &Image, console: &Console) {
        if let Some(port) = image.port {
            let line = format!(
                "       The image exposes port {port}. Only hosts with `--network own` give it that port; on others it must listen on $PORT"
            );
            console.line(line).await;
        }
        if image.volumes.is_empty() {
            return;
        }
        let Ok(mut kept) = self.controller.volumes(&turn.app.id).await else {
            return;
        };
        kept.retain(|it| it.decommissioned_at.is_none());
        let is_kept = |path: &str| kept.iter().any(|it| Path::new(path).starts_with(&it.path));
        for path in image.volumes.iter().filter(|path| !is_kept(path)) {
            let line = format!(
                "       What the image writes to its VOLUME {path:?} is lost with each job. `flynn volume add` keeps it from then on"
            );
            console.line(line).await;
        }
    }

    /// Seals the secrets that a buildpack has made up, such as `SECRET_KEY_BASE`.
    ///
    /// Each one adds a record to the audit log, so their number is bounded, and they count as changes of the pusher.
    async fn seal_made_secrets(turn: &Turn, built: &mut Product) -> Result<()> {
        let Turn { app, pusher, .. } = turn;
        let Product::Slug(slug) = built else {
            return Ok(());
        };
        let count = slug.config_vars.len();
        if count > MAX_CONFIG_VARS {
            return Err(Error::refused(format!(
                "the buildpacks name {count} config_vars, and at most {MAX_CONFIG_VARS} are allowed: name fewer in bin/release, and set the others with `flynn env set`"
            )));
        }
        let made = slug.config_vars.iter_mut();
        for (_, value) in made.filter(|(name, _)| name.contains("SECRET")) {
            let clear = SecretValue {
                value: std::mem::take(value),
            };
            let sealed = pusher.controller.seal(&app.id, &clear).await;
            let sealed = sealed.map_err(|e| Error::upstream("a secret could not be sealed", e))?;
            *value = sealed.value;
        }
        Ok(())
    }
}

/// The oldest database that the release uses, or else the oldest of all.
fn choose_database<'r>(databases: &[&'r Resource], release: &Release) -> Option<&'r Resource> {
    databases
        .iter()
        .copied()
        .min_by_key(|it| (!it.is_used_by(release), it.created_at))
}

/// Adds the variables of a database. A release that uses it already only gets the present password: its user has chosen the variables.
fn give_database(database: &Resource, release: &mut Release) {
    if database.is_used_by(release) {
        database.update_release(release);
    } else {
        database.add_to(&mut release.env);
    }
}

/// Makes the release of an artifact, by its id, after an app's current one, with the app's databases as they are now.
type Next<'a> =
    dyn Fn(&App, Option<&Release>, &str, &[Resource]) -> Result<Release> + Send + Sync + 'a;

/// The usual name of a Dockerfile.
const DOCKERFILE: &str = "Dockerfile";

/// The most variables that the buildpacks of one build may give to an app.
const MAX_CONFIG_VARS: usize = 64;

/// How often a release is made anew because another deployment began first.
pub(crate) const MAX_OVERTAKEN: u32 = 5;

#[cfg(test)]
mod tests {
    use flynn_controller::model::Time;

    use super::*;

    #[test]
    fn a_push_takes_the_database_in_use_or_else_the_oldest() {
        let [new, old] = [2, 1].map(|number| Resource {
            id: format!("database{number}"),
            env: [("DATABASE_URL", format!("postgres://databases/{number}"))]
                .into_iter()
                .collect(),
            created_at: Some(Time::from_millis(number)),
            ..Resource::default()
        });
        let mut release = Release::default();
        assert_eq!(choose_database(&[&new, &old], &release), Some(&old));
        new.add_to(&mut release.env);
        assert_eq!(choose_database(&[&new, &old], &release), Some(&new));
        old.add_to(&mut release.env);
        assert_eq!(choose_database(&[&new, &old], &release), Some(&old));
    }

    #[test]
    fn a_push_changes_only_the_password_of_a_database_in_use() {
        let database = Resource {
            name: "other".to_owned(),
            env: [("DATABASE_URL", "postgres://:new@db"), ("PGPORT", "1114")].into(),
            former_envs: vec![[("DATABASE_URL", "postgres://:old@db")].into()],
            ..Resource::default()
        };
        let mut release = Release::default();
        give_database(&database, &mut release);
        assert_eq!(release.env, database.env);
        release.env = [("OTHER_DATABASE_URL", "postgres://:old@db")].into();
        give_database(&database, &mut release);
        assert_eq!(
            release.env,
            [("OTHER_DATABASE_URL", "postgres://:new@db")].into()
        );
    }

    #[test]
    fn the_accounts_of_one_team_leave_pushes_to_other_teams() {
        let of = |team: &str| App {
            team: Some(team.to_owned()),
            ..App::named("shop")
        };
        let push = |n| {
            let (name, team) = (format!("eve{n}"), of("red").team);
            (format!("app{n}"), Holder::Client { name, team })
        };
        let under_way: UnderWay = (0..128).map(push).collect();
        assert!(check_share(&under_way, "bob", &of("red")).is_err());
        assert!(check_share(&under_way, "bob", &of("blue")).is_ok());
    }
}
