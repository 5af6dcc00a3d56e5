//! `flynn.toml`: an app's settings, kept with its code.
//!
//! Each key is called like the command that does the same by hand.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    fs, io, panic,
    path::{Component, Path, PathBuf},
    thread,
};

use flynn_controller::{
    http::{Client, ClientError},
    model::{App, Counts, Cron, Limits, NewRoute, ProcessResources, ProcessType, Release},
};
use flynn_router::{Domain, Route};
use flynn_sched::Bytes;
use serde::{Deserialize, Deserializer};
use toml::{Table, Value};

use crate::{
    Console, Error, Result,
    builder::process_args,
    release::{IMAGE, in_image, service_name},
};

/// The content of `flynn.toml`.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    /// Where in the repository the app is.
    directory: Option<ByApp<PathBuf>>,
    /// The kinds of databases that the app has.
    #[serde(deserialize_with = "one_or_more")]
    pub(crate) database: Vec<String>,
    /// The Dockerfile to build, instead of using buildpacks.
    pub(crate) dockerfile: Option<PathBuf>,
    /// The command that runs once in each deployment, before any new process.
    pub(super) release: Option<String>,
    /// Domains, with a path or without.
    route: Option<ByApp<Vec<String>>>,
    /// The counts of process types that were never scaled.
    pub(crate) scale: Counts,
    limit: BTreeMap<String, Limit>,
    /// The paths that process types must answer.
    health: BTreeMap<String, String>,
    cron: BTreeMap<String, Timetable>,
}

fn one_or_more<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Names {
        One(String),
        More(Vec<String>),
    }
    Ok(match Names::deserialize(from)? {
        Names::One(name) => vec![name],
        Names::More(mut names) => {
            let mut seen = BTreeSet::new();
            names.retain(|name| seen.insert(name.clone()));
            names
        }
    })
}

/// A setting that may differ between the apps of one repository.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(
    untagged,
    expecting = "give one value for all apps, or a table with one for each app's name"
)]
enum ByApp<T> {
    All(T),
    Each(BTreeMap<String, T>),
}

impl<T> ByApp<T> {
    fn of(&self, app: &App) -> Option<&T> {
        match self {
            Self::All(value) => Some(value),
            Self::Each(by_name) => {
                (by_name.get(&*app.name)).or_else(|| by_name.get(app.first_name()))
            }
        }
    }
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Limit {
    cpu: Option<i64>,
    max_fd: Option<i64>,
    max_pids: Option<i64>,
    memory: Option<String>,
    temp_disk: Option<String>,
}

#[derive(Debug, PartialEq, Deserialize)]
struct Timetable {
    schedule: String,
    command: String,
    #[serde(default)]
    zone: String,
}

impl Timetable {
    fn args(&self, release: &Release) -> Vec<String> {
        match release.meta.contains_key(IMAGE) {
            true => in_image(&self.command),
            false => ["sh", "-c", &self.command].map(str::to_owned).to_vec(),
        }
    }
}

impl Settings {
    /// The directory of the app in `source`, and its settings: those in that directory, or else those at the top.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] names the wrong key or value, and suggests a correction.
    pub(crate) fn of(source: &Path, app: &App) -> Result<(PathBuf, Self)> {
        let top = Self::read(source)?.unwrap_or_default();
        let Some(directory) = &top.directory else {
            return Ok((source.to_owned(), top));
        };
        let inside = directory.of(app).ok_or_else(|| {
            let name = &app.name;
            refused(format!(
                "directory names none for {name}; add `{name} = \"PATH\"`"
            ))
        })?;
        let mut parts = inside.components();
        let is_inside = parts.all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
        let dir = source.join(inside);
        // A link could lead out of the code.
        let real = dir.canonicalize().ok().zip(source.canonicalize().ok());
        if !is_inside || !dir.is_dir() || !real.is_some_and(|(dir, top)| dir.starts_with(top)) {
            let inside = inside.display();
            return Err(refused(format!("directory {inside} is not in the code")));
        }
        // `directory = "."` leads back to the file at the top.
        if dir == source {
            return Ok((source.to_owned(), top));
        }
        let own = Self::read(&dir)?;
        if own.as_ref().is_some_and(|own| own.directory.is_some()) {
            return Err(refused("directory belongs into the file at the top only"));
        }
        Ok((dir, own.unwrap_or(top)))
    }

    fn read(dir: &Path) -> Result<Option<Self>> {
        let path = dir.join("flynn.toml");
        // The code is a stranger's: a link would lead to files of this host.
        match path.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Ok(file) if file.is_file() && file.len() <= MAX_BYTES => {}
            _ => return Err(refused("it must be a file, of 64 KiB at most")),
        }
        let text = fs::read_to_string(path);
        Self::parse(&text.map_err(|error| refused(format!("it cannot be read: {error}")))?)
            .map(Some)
    }

    /// # Errors
    ///
    /// As [`of`](Self::of).
    pub(crate) fn parse(text: &str) -> Result<Self> {
        if text.len() as u64 > MAX_BYTES {
            return Err(refused("it must have 64 KiB at most"));
        }
        thread::scope(|scope| {
            thread::Builder::new()
                .stack_size(PARSER_STACK_BYTES)
                .spawn_scoped(scope, || Self::parse_on_large_stack(text))
                .map_err(|error| Error::upstream("cannot start a thread for flynn.toml", error))?
                .join()
                .unwrap_or_else(|payload| panic::resume_unwind(payload))
        })
    }

    /// No [`Table`] may leave this function: dropping one recurses, too.
    fn parse_on_large_stack(text: &str) -> Result<Self> {
        let broken = |error: toml::de::Error| {
            let line = error
                .span()
                .map(|at| text[..at.start].matches('\n').count() + 1);
            let line = line.map_or_else(String::new, |line| format!("line {line}: "));
            // The errors of `toml` differ only in their text.
            let why = match error.message() {
                "recursion limit" | "cannot recurse further; max recursion depth met" => {
                    "a key or value is nested too deeply: use fewer dots, brackets and braces"
                }
                other => other,
            };
            refused(format!("{line}{}", why.replace('\n', ", ")))
        };
        let table: Table = text.parse().map_err(broken)?;
        if let Some(name) = table.keys().find(|name| DATABASES.contains(&&***name)) {
            return Err(refused(format!(
                "{name}: databases are named like `database = [\"postgres\"]`"
            )));
        }
        let tables = |name: &str| {
            let tables = table.get(name).and_then(Value::as_table);
            tables
                .into_iter()
                .flatten()
                .filter_map(|(of, it)| Some((of.clone(), it.as_table()?)))
        };
        check_names("", &table, &KEYS)?;
        for (of, limits) in tables("limit") {
            check_names(&format!("limit.{of}."), limits, &LIMITS)?;
        }
        for (of, cron) in tables("cron") {
            check_names(
                &format!("cron.{of}."),
                cron,
                &["command", "schedule", "zone"],
            )?;
        }
        let settings: Self = toml::from_str(text).map_err(broken)?;
        for (of, limit) in &settings.limit {
            limit.parse(of)?;
        }
        // Crons are set when the app is live, and the push can no longer fail.
        for (of, cron) in &settings.cron {
            let zone = Some(&*cron.zone).filter(|it| !it.is_empty());
            flynn_sched::scheduler::Timetable::parse(&cron.schedule, zone.unwrap_or("UTC"))
                .map_err(|error| refused(format!("cron.{of}: {error}")))?;
        }
        Ok(settings)
    }

    /// The limits `before`, changed by `[limit.slugbuilder]`. See [`change`](Self::change) for `is_trusted`.
    pub(crate) fn build_resources(
        &self,
        mut before: ProcessResources,
        is_trusted: bool,
    ) -> Result<ProcessResources> {
        let of = ProcessType::BUILD;
        let processes = |of: &ProcessResources| of.max_procs.and_then(|it| it.limit);
        let allowed = processes(&before).unwrap_or(0).max(MAX_PROCESSES);
        if let Some(limit) = self.limit.get(of) {
            limit.change(&mut before, of, is_trusted)?;
        }
        match processes(&before).filter(|wanted| *wanted > allowed) {
            Some(wanted) => Err(refused(format!(
                "limit.{of} asks for {wanted} processes where {allowed} is the most: an operator can raise that with `flynn limit set {of}`"
            ))),
            None => Ok(before),
        }
    }

    /// Applies the release command, limits and health checks to `release`. Only a pusher who `is_trusted` may raise a limit above
    /// both the default and the present value: limits protect other apps.
    pub(crate) fn change(&self, release: &mut Release, is_trusted: bool) -> Result<()> {
        if let Some(command) = &self.release {
            let release_command = release.processes.entry(ProcessType::RELEASE.to_owned());
            release_command.or_default().args = match release.meta.contains_key(IMAGE) {
                true => in_image(command),
                false => process_args(command),
            };
        }
        let known: Vec<_> = release.processes.keys().cloned().collect();
        let process_of = |section: &str, name: &String| {
            let known = known.join(", ");
            refused(format!(
                "{section}.{name}: the app has no process type {name}, only {known}"
            ))
        };
        if let Some(name) = self.scale.keys().find(|name| !known.contains(name)) {
            return Err(process_of("scale", name));
        }
        for (name, limit) in &self.limit {
            if name == ProcessType::BUILD {
                continue;
            }
            let process = release.processes.get_mut(name);
            let process = process.ok_or_else(|| process_of("limit", name))?;
            limit.change(&mut process.resources, name, is_trusted)?;
        }
        for (name, path) in &self.health {
            let process = release.processes.get_mut(name);
            let process = process.ok_or_else(|| process_of("health", name))?;
            if !process.set_check("http", path) {
                return Err(refused(format!(
                    "health.{name}: {name} has no port that gets requests; remove the line, or use $PORT in its command"
                )));
            }
        }
        Ok(())
    }

    /// Applies routes and crons, once the release is live. All apps have their names in `shared_domain`.
    pub(crate) async fn apply(
        &self,
        controller: &Client,
        app: &App,
        release: &Release,
        shared_domain: Option<&str>,
        console: &Console,
    ) -> Result<()> {
        let routes = self.add_routes(controller, app, shared_domain, console);
        let routes = routes.await;
        // One failure does not keep the rest from being applied.
        let crons = self.put_crons(controller, app, release, console).await;
        crons.and(routes)
    }

    async fn add_routes(
        &self,
        controller: &Client,
        app: &App,
        shared_domain: Option<&str>,
        console: &Console,
    ) -> Result<()> {
        let Some(names) = self.route.as_ref().and_then(|it| it.of(app)) else {
            return Ok(());
        };
        let known = controller.routes(&app.id).await.map_err(failed("route"))?;
        let add = async |name: &String| {
            let (domain, path) = name.split_once('/').unwrap_or((name, ""));
            let new = NewRoute {
                path: format!("/{path}"),
                ..NewRoute::http(domain, service_name(app.first_name(), "web"))
            };
            let parsed = Domain::parse(domain).ok();
            let is_there = known
                .iter()
                .filter_map(|route| route.rule.as_http())
                .any(|rule| {
                    let path = rule.path.to_string();
                    parsed.as_ref() == Some(&rule.domain)
                        && path.trim_matches('/') == new.path.trim_matches('/')
                });
            if is_there {
                return Ok(());
            }
            if let Some(closed) = known.iter().find(|route| is_closed(route)) {
                return Err(Error::refused(format!(
                    "the app is live, but route {name} of its flynn.toml would be open to all while {} is closed: add it with `flynn route add`, and close it with `--basic-auth` or `--maintenance` if it should be",
                    closed.rule
                )));
            }
            let all = controller.all_routes().await;
            let all = all.map_err(failed(format!("route {name}")))?;
            let others = all
                .iter()
                .filter(|it| known.iter().all(|own| own.id != it.id));
            let wildcards = others.filter_map(|it| it.rule.as_http()?.domain.wildcard());
            let wildcards: Vec<_> = wildcards.filter(|it| !it.is_empty()).collect();
            if concerns_others(domain, app, &wildcards, shared_domain) {
                return Err(Error::refused(format!(
                    "the app is live, but route {name} of its flynn.toml could take requests for other apps, and only `flynn route add` adds such a route"
                )));
            }
            let made = controller.create_route(&app.id, &new).await;
            made.map_err(failed(format!("route {name}")))?;
            console
                .line(format!("=====> {name} leads to the app"))
                .await;
            Ok(())
        };
        // A path needs the route of its domain. A refused route does not keep the others from being added.
        let mut names = Vec::from_iter(names);
        names.sort_by_key(|name| name.trim_end_matches('/').contains('/'));
        let mut refused = Vec::new();
        for name in names {
            refused.extend(add(name).await.err());
            if refused.len() == MAX_REFUSED {
                break;
            }
        }
        tell(refused, console).await
    }

    async fn put_crons(
        &self,
        controller: &Client,
        app: &App,
        release: &Release,
        console: &Console,
    ) -> Result<()> {
        if self.cron.is_empty() {
            return Ok(());
        }
        let known = controller.crons(&app.id).await.map_err(failed("cron"))?;
        let mut refused = Vec::new();
        for (name, timetable) in &self.cron {
            let old = known.iter().find(|cron| cron.name == *name);
            // The file has no key for the rest, such as the overlap.
            let new = Cron {
                name: name.clone(),
                schedule: timetable.schedule.clone(),
                time_zone: timetable.zone.clone(),
                args: timetable.args(release),
                ..old.cloned().unwrap_or_default()
            };
            if old == Some(&new) || refused.len() == MAX_REFUSED {
                continue;
            }
            match controller.put_cron(&app.id, &new).await {
                Ok(_) => {
                    console
                        .line(format!("=====> {name} runs at {}", new.schedule))
                        .await;
                }
                Err(error) => refused.push(failed(format!("cron {name}"))(error)),
            }
        }
        tell(refused, console).await
    }
}

/// Shows all errors but the last, which is returned.
async fn tell(mut refused: Vec<Error>, console: &Console) -> Result<()> {
    let last = refused.pop();
    for error in refused {
        console
            .line(format!(" !     {}", flynn_discovery::one_line(&error)))
            .await;
    }
    last.map_or(Ok(()), Err)
}

impl Limit {
    /// The limits that are named, each with its place in a process type's resources.
    fn parse(&self, of: &str) -> Result<Vec<(Slot, i64)>> {
        let size = |name: &str, text: &Option<String>| {
            let bytes = text.as_ref().map(|text| text.parse::<Bytes>()).transpose();
            let bytes = bytes.map_err(|why| refused(format!("limit.{of}.{name}: {why}")))?;
            Ok::<_, Error>(bytes.map(|Bytes(bytes)| i64::try_from(bytes).unwrap_or(i64::MAX)))
        };
        let all: [(Slot, Option<i64>); 5] = [
            (|it| &mut it.cpu, self.cpu),
            (|it| &mut it.max_fd, self.max_fd),
            (|it| &mut it.max_procs, self.max_pids),
            (|it| &mut it.memory, size("memory", &self.memory)?),
            (|it| &mut it.temp_disk, size("temp_disk", &self.temp_disk)?),
        ];
        Ok(all
            .into_iter()
            .filter_map(|(slot, limit)| Some((slot, limit?)))
            .collect())
    }

    fn change(&self, resources: &mut ProcessResources, of: &str, is_trusted: bool) -> Result<()> {
        let mut usual = ProcessResources::default();
        usual.fill_defaults();
        usual.max_procs.get_or_insert_default().limit = Some(USUAL_PROCESSES);
        for (slot, limit) in self.parse(of)? {
            let most = [&mut usual, &mut *resources].map(|it| slot(it).and_then(|it| it.limit));
            let most = most.into_iter().flatten().max().unwrap_or_default();
            if limit > most && !is_trusted {
                // A push does not keep the limits of its build.
                let remedy = match of == ProcessType::BUILD {
                    true => format!("raise it with `flynn limit set {of}`"),
                    false => format!(
                        "deploy once with `git push` or `flynn deploy`, or use `flynn limit set {of}` if the app has {of} already"
                    ),
                };
                return Err(refused(format!(
                    "limit.{of} asks for {limit} where {most} is the most for a webhook or an SSH key without an account: as a developer of the app, {remedy}"
                )));
            }
            let slot = slot(resources).get_or_insert_default();
            slot.limit = Some(limit);
            slot.request = slot.request.map(|request| request.min(limit));
        }
        Ok(())
    }
}

/// The default limit of a job's processes and threads.
const USUAL_PROCESSES: i64 = 1024;
/// The most that a push can give its build. All jobs of a host share its process ids, and the controller trusts the receiver.
const MAX_PROCESSES: i64 = 8192;

type Slot = fn(&mut ProcessResources) -> &mut Option<Limits>;

/// Refuses a key that is none of `known`, and says which one is nearest.
fn check_names(place: &str, table: &Table, known: &[&str]) -> Result<()> {
    let Some(name) = table.keys().find(|name| !known.contains(&&***name)) else {
        return Ok(());
    };
    let distance = |known: &&&str| strsim::osa_distance(known, name);
    let nearest = known
        .iter()
        .min_by_key(distance)
        .expect("there is always one");
    Err(refused(match distance(&nearest) {
        0..=2 => format!("{place}{name} is not known: did you mean {place}{nearest}?"),
        _ => format!("{place}{name} is not known: use {}", known.join(", ")),
    }))
}

fn is_closed(route: &Route) -> bool {
    route.rule.as_http().is_some_and(|it| it.policy.is_closed())
}

/// Is `domain` a wildcard, an IP address, below the wildcard of another app, or a name that another app may get?
fn concerns_others(domain: &str, app: &App, wildcards: &[&str], shared: Option<&str>) -> bool {
    let domain = format!(".{}", domain.trim_end_matches('.').to_ascii_lowercase());
    let is_in = |parent: &str| domain.ends_with(&format!(".{parent}"));
    let is_own = |shared| is_in(&format!("{}.{shared}", app.first_name()));
    domain.contains('*')
        || domain.bytes().all(|it| it == b'.' || it.is_ascii_digit())
        || wildcards.iter().any(|it| is_in(it))
        || shared.is_some_and(|it| is_in(it) && !is_own(it))
}

fn refused(why: impl Display) -> Error {
    Error::refused(format!("flynn.toml: {why}"))
}

/// The error for a `key` that could not be applied after the deployment.
fn failed(key: impl Display) -> impl FnOnce(ClientError) -> Error {
    move |error| {
        Error::upstream(
            format!("the app is live, but {key} of its flynn.toml failed"),
            error,
        )
    }
}

const KEYS: [&str; 9] = [
    "cron",
    "database",
    "directory",
    "dockerfile",
    "health",
    "limit",
    "release",
    "route",
    "scale",
];

const LIMITS: [&str; 5] = ["cpu", "max_fd", "max_pids", "memory", "temp_disk"];

const MAX_BYTES: u64 = 64 << 10;

/// `toml` allows 80 nested braces, each with a key of 80 parts, and recurses through all of these tables. This is about 20 KiB for
/// each level; only the used part takes memory. Refusing deep tables beforehand would need a second parser.
const PARSER_STACK_BYTES: usize = 128 << 20;

/// Keys that people try when they want a database.
const DATABASES: [&str; 11] = [
    "addons",
    "databases",
    "mariadb",
    "mongodb",
    "mysql",
    "pg",
    "postgres",
    "postgresql",
    "redis",
    "resource",
    "resources",
];

/// How many refused routes, or crons, end the attempts. Each attempt at a route lists all routes of the cluster.
const MAX_REFUSED: usize = 10;

#[cfg(test)]
mod tests;
