//! The rules that find problems. No IO and no clock.
//!
//! `metrics/rules.yml` has most of these rules for Prometheus, and a test keeps their thresholds equal. It has none for crons, for a
//! backup of unknown age, or for `flynn-host backup`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flynn_router::{Certificate, Domain, HttpRule};
use flynn_sched::shell_word;

use crate::{
    model::{
        Alert, AlertKind, App, Cron, Deployment, DeploymentStatus, Job, JobState, Overlap, Route,
        Time,
    },
    platform::app_of,
    store::Catalog,
};

/// Everything that the rules look at.
#[derive(Debug, Default)]
pub(crate) struct Facts {
    /// For a request, it has only the records that `find_problems_now` reads.
    pub(crate) catalog: Catalog,
    pub(crate) jobs: Vec<Job>,
    pub(crate) routes: Vec<Route>,
    pub(crate) hosts: Vec<HostFacts>,
    /// The addresses of the store's voters; none for a store that others run. `None` if nobody answered.
    pub(crate) voters: Option<Vec<String>>,
    pub(crate) backup_at: Option<Time>,
    pub(crate) databases: Vec<DatabaseFacts>,
}

#[derive(Debug, Default)]
pub(crate) struct HostFacts {
    pub(crate) id: String,
    pub(crate) addr: String,
    pub(crate) is_lost: bool,
    pub(crate) is_worker: bool,
    /// `None` if the host did not answer.
    pub(crate) disk_used_percent: Option<u64>,
}

/// A database that the platform backs up.
#[derive(Debug)]
pub(crate) struct DatabaseFacts {
    pub(crate) name: String,
    pub(crate) provider: String,
    /// The ids of its apps.
    pub(crate) apps: Vec<String>,
    /// The time of its last good backup, or else of its creation. `None` if its provider was not asked or did not answer.
    pub(crate) safe_at: Option<Time>,
    /// Was its provider asked?
    pub(crate) is_asked: bool,
}

/// The result of one look.
#[derive(Debug, Default, Clone)]
pub(crate) struct Findings {
    /// Each with the id of its app, which is empty for the cluster. The cluster's come first.
    pub(crate) problems: Vec<(String, Alert)>,
    /// Subjects that could not be judged: their problems neither begin nor end.
    pub(crate) unknown: BTreeSet<(AlertKind, String)>,
    /// The ids of the platform's own apps.
    pub(crate) system: BTreeSet<String>,
    /// The teams of the apps that have problems, by the apps' ids.
    pub(crate) teams: BTreeMap<String, String>,
    /// Is a critical part of the platform down?
    pub(crate) is_platform_down: bool,
}

impl Findings {
    /// The problems of the app with this id; all problems for an empty id.
    pub(crate) fn of<'f>(&'f self, app: &'f str) -> impl Iterator<Item = &'f (String, Alert)> {
        let problems = self.problems.iter();
        problems.filter(move |(id, _)| app.is_empty() || id == app)
    }

    /// Lesser problems leave room in a ledger for those of a higher rank, so that one team's failed deployments hide no outage.
    pub(crate) fn rank(&self, app: &str, alert: &Alert) -> usize {
        match alert.kind {
            _ if app.is_empty() || self.system.contains(app) => 3,
            AlertKind::DeploymentFailed | AlertKind::CronFailed => 1,
            _ => 2,
        }
    }

    fn add(&mut self, app: Option<&App>, alert: Option<Alert>) {
        let with_problem = app.filter(|_| alert.is_some());
        self.teams
            .extend(with_problem.and_then(|it| Some((it.id.clone(), it.team.clone()?))));
        let (id, app) = app
            .map(|it| (it.id.clone(), it.name.clone()))
            .unwrap_or_default();
        self.problems
            .extend(alert.map(|alert| (id, Alert { app, ..alert })));
    }
}

/// Applies all rules.
pub(crate) fn judge(facts: &Facts, now: Time) -> Findings {
    let (mut found, catalog) = (Findings::default(), &facts.catalog);
    let system = catalog.apps.values().filter(|app| app.is_system());
    found.system = system.map(|app| app.id.clone()).collect();
    match &facts.voters {
        Some(voters) => found.add(None, reserve(voters, &facts.hosts)),
        None => found
            .unknown
            .extend([(AlertKind::StoreWithoutReserve, STORE.to_owned())]),
    }
    for host in &facts.hosts {
        match host.disk_used_percent {
            Some(percent) => found.add(None, disk(&host.id, percent)),
            None => found
                .unknown
                .extend([(AlertKind::DiskNearlyFull, host.id.clone())]),
        }
    }
    let founded = catalog.apps.values().filter_map(|app| app.created_at).min();
    found.add(None, platform_backup(facts.backup_at, founded, now));

    let app = |id: &str| {
        let app = catalog.apps.get(id).map(|app| &**app);
        app.filter(|_| !catalog.deletions.contains_key(id))
    };
    let mut jobs: BTreeMap<(&str, &str), Vec<&Job>> = BTreeMap::new();
    for job in &facts.jobs {
        jobs.entry((&job.app, &job.process_type))
            .or_default()
            .push(job);
    }
    let open = catalog.open_deployments().map(|it| &it.deployment);
    let goals: BTreeMap<_, _> = open.map(|it| (&*it.app, &it.processes)).collect();
    for ((id, release), formation) in &*catalog.formations {
        let Some(app) = app(id).filter(|app| app.release.as_ref() == Some(release)) else {
            continue;
        };
        // A deployment lowers the counts of the current release.
        let goal = goals.get(&**id);
        let is_wanted = |(name, count): &(&String, &u32)| {
            **count > 0 || goal.is_some_and(|it| it.get(*name) > Some(&0))
        };
        for (name, _) in formation.processes.iter().filter(is_wanted) {
            let jobs = jobs.get(&(id, name)).map_or(&[][..], Vec::as_slice);
            let alert = down(&app.name, name, jobs);
            found.is_platform_down |= alert.is_some() && app.is_critical();
            found.add(Some(app), alert);
        }
    }
    for (id, deployment) in last_ended(catalog.deployments.values().map(|it| &it.deployment)) {
        if let Some((app, why)) = app(id).zip(failure(deployment)) {
            let release = catalog.releases.get(&deployment.new_release);
            let release = release.map_or_else(|| "a release".to_owned(), |it| it.name());
            let text = format!("The deployment of {release} failed: {}", sentence(why));
            let title = "the last deployment failed";
            let alert = alert(AlertKind::DeploymentFailed, "deployment", title, text);
            found.add(
                Some(app),
                alert.with(format!("flynn -a {} explain", app.name)),
            );
        }
    }
    for ((id, _), jobs) in &jobs {
        if let Some(app) = app(id) {
            for alert in failed_crons(app, jobs, now) {
                found.add(Some(app), Some(alert));
            }
        }
    }
    for route in &facts.routes {
        if let Some(app) = app(app_of(route)) {
            found.add(Some(app), certificate(&app.name, route, now));
        }
    }
    for database in &facts.databases {
        let name = &database.name;
        if !database.is_asked {
            found
                .unknown
                .insert((AlertKind::BackupUnknown, name.clone()));
        }
        if database.safe_at.is_none() {
            found
                .unknown
                .insert((AlertKind::BackupTooOld, name.clone()));
        }
        for app in database.apps.iter().filter_map(|id| app(id)) {
            let alert = match database.safe_at {
                Some(safe_at) => database_backup(database, safe_at, now),
                None if database.is_asked => {
                    let title = format!("the backups of {name} cannot be checked");
                    let text = format!(
                        "The provider of {name} does not say when its last backup was. Its blob store may be away. An admin sees why with:"
                    );
                    alert(AlertKind::BackupUnknown, name, &title, text)
                        .with(format!("flynn -a {} log", database.provider))
                }
                None => None,
            };
            found.add(Some(app), alert);
        }
    }
    found
}

/// The last deployment of each app that completed or failed. One that is under way or was cancelled ends no problem.
pub(crate) fn last_ended<'d>(
    all: impl Iterator<Item = &'d Deployment>,
) -> BTreeMap<&'d str, &'d Deployment> {
    let ended = all.filter(|it| it.status == DeploymentStatus::Complete || failure(it).is_some());
    let mut ended: Vec<&Deployment> = ended.collect();
    ended.sort_by_key(|it| it.created_at);
    ended.into_iter().map(|it| (&*it.app, it)).collect()
}

/// Why a deployment failed; `None` if it did not, or if somebody cancelled it.
pub(crate) fn failure(deployment: &Deployment) -> Option<&str> {
    let why = deployment.error.as_deref().unwrap_or_default();
    (deployment.status == DeploymentStatus::Failed && why != Deployment::CANCELLED).then_some(why)
}

/// An alert for each cron whose last run failed, and for each whose run hangs or waits, and for each that cannot run.
pub(crate) fn failed_crons(app: &App, jobs: &[&Job], now: Time) -> Vec<Alert> {
    // By the app's crons: any one-off job can call itself a run, with any name.
    let alerts = app.crons.iter().flat_map(|cron| {
        let is_run = |job: &&Job| job.meta.get(Cron::META) == Some(&cron.name);
        let runs = jobs.iter().copied().filter(is_run);
        let active = runs.clone().filter(|run| run.is_active());
        let oldest = active.min_by_key(|run| run.created_at);
        let held =
            waiting_run(app, cron, runs.clone(), now).or_else(|| hung_run(app, cron, oldest?, now));
        let failed = unreadable(app, cron).or_else(|| failed_run(app, &cron.name, runs));
        [failed, held]
    });
    alerts.flatten().collect()
}

/// Has an earlier release accepted an expression that this one refuses?
fn unreadable(app: &App, cron: &Cron) -> Option<Alert> {
    cron.timetable().err()?;
    let name = &cron.name;
    let title = format!("cron {name} does not run");
    let text = format!("The schedule of the cron {name} cannot be read. This says why:");
    alert(AlertKind::CronFailed, name, &title, text).with(format!("flynn -a {} cron", app.name))
}

/// Did the last run fail? A run that is under way or was stopped ends no problem.
fn failed_run<'j>(app: &App, name: &str, runs: impl Iterator<Item = &'j Job>) -> Option<Alert> {
    let ended = runs.filter(|job| job.has_failed() || job.exit_status == Some(0));
    ended
        .max_by_key(|job| job.created_at)
        .filter(|job| job.has_failed())?;
    let title = format!("cron {name} failed");
    let text = format!("The last run of the cron {name} failed. This shows its runs:");
    alert(AlertKind::CronFailed, name, &title, text).with(format!("flynn -a {} cron", app.name))
}

/// Has a run waited for a host for too long?
fn waiting_run<'j>(
    app: &App,
    cron: &Cron,
    runs: impl Iterator<Item = &'j Job>,
    now: Time,
) -> Option<Alert> {
    let (waiting, placed): (Vec<_>, Vec<_>) = runs.partition(|run| run.state == JobState::Blocked);
    let mut since = waiting.iter().filter_map(|run| run.created_at).min()?;
    // Each run takes the place of the one before, so the wait began when the first was due.
    // A cron that has never run is at least as old as the app's last change.
    let times = placed.iter().filter_map(|run| run.created_at);
    if cron.overlap == Overlap::Replace
        && let Some(last) = times.max().or(app.updated_at)
        && let Some(due_ms) = cron.timetable().ok()?.next_after(last.as_millis())
    {
        since = since.min(Time::from_millis(due_ms));
    }
    if now <= since.after(CRON_DELAY) {
        return None;
    }
    let name = &cron.name;
    let title = format!("cron {name} cannot start");
    let text =
        format!("A run of the cron {name} has found no host for over an hour. This says why:");
    alert(AlertKind::CronFailed, &format!("{name} run"), &title, text)
        .with(format!("flynn -a {} cron", app.name))
}

/// Has this active run kept the next one from starting for too long?
fn hung_run(app: &App, cron: &Cron, run: &Job, now: Time) -> Option<Alert> {
    let began = run.created_at.filter(|_| cron.overlap == Overlap::Skip)?;
    let next_ms = cron.timetable().ok()?.next_after(began.as_millis())?;
    if now <= Time::from_millis(next_ms).after(CRON_DELAY) {
        return None;
    }
    let name = &cron.name;
    let title = format!("cron {name} is held up");
    let text = format!(
        "A run of the cron {name} has not ended, so later runs have been left out for over an hour. If it hangs, this ends it:"
    );
    alert(AlertKind::CronFailed, &format!("{name} run"), &title, text)
        .with(format!("flynn -a {} kill {}", app.name, run.uuid))
}

/// Is the certificate of a route missing, or does it end soon?
pub(crate) fn certificate(app: &str, route: &Route, now: Time) -> Option<Alert> {
    let rule = route.rule.as_http()?;
    let domain = rule.domain.as_str();
    let alert = |title: String, text| alert(AlertKind::Certificate, domain, &title, text);
    let Some((begin, end)) = rule.certificate.as_ref().and_then(Certificate::validity) else {
        let why = rule.tls_problem.as_deref().filter(|_| rule.auto_tls)?;
        let text = format!("{domain} has no certificate yet: {why}.");
        return Some(alert(format!("{domain} has no certificate"), text));
    };
    // An automatic one is renewed when a third of its life is left, however short that is.
    let quarter = end.duration_since(begin).unsigned_abs() / 4;
    let notice = match rule.auto_tls {
        true => CERTIFICATE_NOTICE.min(quarter),
        false => CERTIFICATE_NOTICE,
    };
    if end >= now.after(notice).timestamp() {
        return None;
    }
    let ends = if end < now.timestamp() {
        "ended"
    } else {
        "ends"
    };
    let title = format!(
        "certificate of {domain} {ends} on {}",
        end.strftime("%Y-%m-%d")
    );
    let alert = |remedy| alert(format!("the {title}"), format!("The {title}. {remedy}"));
    let word = shell_word(domain);
    let update = format!("flynn -a {app} route update {word}");
    match (&rule.tls_problem, shared_wildcard(app, rule)) {
        (Some(why), _) => Some(alert(format!("It could not be renewed: {why}."))),
        (None, _) if rule.auto_tls => {
            alert("Nobody has tried to renew it. See that ACME_CONTACT is set:".to_owned())
                .with("flynn -a controller env".to_owned())
        }
        // `--auto-tls` would replace it with a certificate for this one name.
        (None, Some(all)) => alert(format!(
            "Other apps use it, too. This uploads a new one for {all}:"
        ))
        .with(format!("{update} --tls-cert FILE --tls-key FILE")),
        (None, None) => alert("This obtains one that is renewed by itself:".to_owned())
            .with(format!("{update} --auto-tls")),
    }
}

/// The routers serve routes without a certificate with the controller's. Returns `*.DOMAIN` if that one is for it.
fn shared_wildcard(app: &str, rule: &HttpRule) -> Option<Domain> {
    let parent = rule.domain.as_str().strip_prefix("controller.")?;
    let all = Domain::parse(format!("*.{parent}")).ok()?;
    (app == "controller" && rule.certificate.as_ref()?.is_for(&all)).then_some(all)
}

/// Is no job up of a process type that should have some? `jobs` are those of that type, of any release.
pub(crate) fn down(app: &str, name: &str, jobs: &[&Job]) -> Option<Alert> {
    if jobs.iter().any(|job| job.state == JobState::Up) {
        return None;
    }
    let failed = jobs.iter().filter(|job| job.host_error.is_some());
    let why = failed
        .max_by_key(|job| job.updated_at)
        .and_then(|job| job.host_error.as_deref());
    let why = why.map_or_else(|| ".".to_owned(), |why| format!(": {}", sentence(why)));
    let text = format!("No job of {name} is up{why} This shows the cause and the remedy:");
    alert(AlertKind::AppDown, name, &format!("{name} is down"), text)
        .with(format!("flynn -a {app} explain {name}"))
}

fn reserve(voters: &[String], hosts: &[HostFacts]) -> Option<Alert> {
    let servers: Vec<&HostFacts> = hosts.iter().filter(|host| !host.is_worker).collect();
    let lives = |voter: &&String| servers.iter().any(|it| it.addr == **voter && !it.is_lost);
    let (living, all) = (voters.iter().filter(lives).count(), voters.len());
    let is_alone = all == 1 && servers.len() <= 1;
    if all == 0 || is_alone || living > all / 2 + 1 {
        return None;
    }
    let lost = servers.iter().filter(|it| it.is_lost).map(|it| &*it.id);
    let remedy = match lost.collect::<Vec<_>>().join(", ").as_str() {
        "" => "Add a server".to_owned(),
        lost => format!(
            "Start {lost} again. If a server is gone for good, take it out with `flynn-host remove`, and add another"
        ),
    };
    let text = format!(
        "The store has {living} of {all} voters: if one more is lost, nothing can be deployed or moved. {remedy}; this tells how, typed on a server:"
    );
    alert(
        AlertKind::StoreWithoutReserve,
        STORE,
        "the store has no reserve",
        text,
    )
    .with("flynn-host token".to_owned())
}

fn disk(host: &str, percent: u64) -> Option<Alert> {
    let title = format!("the disk of {host} is nearly full");
    let text = format!(
        "The disk of the data directory on {host} is {percent} % full, by bytes or by inodes. On a full disk, jobs and databases stop. Delete files there, or enlarge the disk."
    );
    (percent >= FULL_PERCENT).then(|| alert(AlertKind::DiskNearlyFull, host, &title, text))
}

fn platform_backup(backup_at: Option<Time>, founded: Option<Time>, now: Time) -> Option<Alert> {
    backup_at
        .or(founded)
        .filter(|at| at.after(BACKUP_AGE) < now)?;
    let cause = match backup_at {
        Some(at) => format!(
            "The last backup of the platform is {} hours old.",
            hours(at, now)
        ),
        None => "No backup of this platform is known.".to_owned(),
    };
    let text = format!("{cause} Run this every day on a server, and keep the file elsewhere:");
    alert(
        AlertKind::BackupTooOld,
        "the platform",
        "the platform has no recent backup",
        text,
    )
    .with("flynn-host backup --passphrase-file FILE platform.backup".to_owned())
}

fn database_backup(database: &DatabaseFacts, safe_at: Time, now: Time) -> Option<Alert> {
    if safe_at.after(BACKUP_AGE) >= now {
        return None;
    }
    let (name, hours) = (&database.name, BACKUP_AGE.as_secs() / 3600);
    let text = format!(
        "The last backup that passed its trial is over {hours} hours old, or lacks {name}. An admin sees why with:"
    );
    alert(
        AlertKind::BackupTooOld,
        name,
        &format!("{name} has no recent backup"),
        text,
    )
    .with(format!("flynn -a {} log", database.provider))
}

/// The alert of `flynn alert test`.
pub(crate) fn test() -> Alert {
    let text = "Somebody ran `flynn alert test`. Alerts arrive here; there is nothing to do.";
    alert(AlertKind::Test, "test", "this is a test", text.to_owned())
}

fn alert(kind: AlertKind, subject: &str, title: &str, mut text: String) -> Alert {
    // A control character takes six bytes in JSON, and all alerts of a receiver must fit into one record.
    text = text.replace(char::is_control, " ");
    text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
    Alert {
        kind,
        subject: subject.to_owned(),
        app: String::new(),
        title: title.to_owned(),
        text,
        command: None,
    }
}

impl Alert {
    fn with(self, command: String) -> Option<Self> {
        let command = Some(command);
        Some(Self { command, ..self })
    }
}

/// The end of a sentence that others wrote, with or without a full stop.
pub(crate) fn sentence(text: &str) -> String {
    let stop = if text.ends_with('.') { "" } else { "." };
    format!("{text}{stop}")
}

fn hours(from: Time, to: Time) -> u64 {
    to.as_millis().saturating_sub(from.as_millis()) / 3_600_000
}

const STORE: &str = "store";
const FULL_PERCENT: u64 = 90;
/// A daily backup may be late, but not be left out twice.
pub(crate) const BACKUP_AGE: Duration = Duration::from_hours(48);
/// Certificates that are renewed by themselves are renewed earlier.
const CERTIFICATE_NOTICE: Duration = Duration::from_hours(14 * 24);
/// A frequent cron may leave out some runs while it catches up.
const CRON_DELAY: Duration = Duration::from_hours(1);
const MAX_TEXT_BYTES: usize = 1000;

#[cfg(test)]
mod tests;
