//! explain: why an app is not as wanted.

use anyhow::Result;
use flynn_sched::shell_word;
use futures::TryStreamExt as _;
use serde::Serialize;

use super::{
    context::{Context, release},
    database_problems::{database_problems, outdated_variables, unused_database},
    output::{ago, red},
    problem::{Problem, name_cluster, texts},
    release::{name_in, process_of},
    route::name_of,
};
use crate::{
    alert::rules::{failed_crons, failure, sentence},
    http::{Client, LogQuery},
    model::{
        App, Deployment, DeploymentStatus, Formation, Job, JobState, ProcessType, Release, Route,
        Time, Volume,
    },
};

/// An app, and why it is not as wanted.
#[derive(Serialize)]
struct Explained {
    app: String,
    types: Vec<TypeCount>,
    problems: Vec<Problem>,
}

#[derive(Serialize)]
struct TypeCount {
    name: String,
    wanted: u32,
    /// So many on every host.
    is_omni: bool,
    up: usize,
}

pub(super) async fn run(context: &Context, process_type: Option<&str>) -> Result<()> {
    let (client, app) = context.on_app().await?;
    let deployments = client.deployments(&app.name).await?;
    let newest = deployments.first();
    let is_paused = newest.is_some_and(|newest| newest.status == DeploymentStatus::Paused);
    // While a deployment is paused, each release is to have what its formation says, and no more.
    let open = newest.filter(|deployment| !deployment.status.is_final() && !is_paused);
    let releases = client.releases(&app.name).await?;
    let mut explained = Explained {
        app: app.name.clone(),
        types: Vec::new(),
        problems: Vec::new(),
    };
    let problem = newest.and_then(|deployment| deployment_problem(&app, &releases, deployment));
    explained.problems.extend(problem);
    let wanted = open.map(|deployment| deployment.new_release.as_str());
    let Some(id) = wanted.or(app.release.as_deref()) else {
        if explained.problems.is_empty() {
            explained.problems.push(no_release(&app));
        }
        return print(explained, context);
    };
    let mut release = release(&client, &app, Some(id)).await?;
    if let Some(name) = process_type {
        process_of(&mut release, name)?;
    }
    let databases = client.all_resources().await?;
    let outdated = outdated_variables(&app, &release, &databases);
    explained.problems.extend(outdated);
    // A database is attached before its release is deployed, and removed after that.
    if open.is_none() && !is_paused {
        let unused = databases
            .iter()
            .filter_map(|it| unused_database(&app, &release, it));
        explained.problems.extend(unused.map(Problem::new));
    }
    let unserved = database_problems(&client, std::slice::from_ref(&app)).await?;
    explained.problems.extend(unserved);
    let routes = client.routes(&app.name).await?;
    let closed = routes
        .iter()
        .filter_map(|route| in_maintenance(&app, route));
    explained.problems.extend(closed);
    let counts = match open {
        Some(deployment) => deployment.processes.clone(),
        None => {
            let formation = client.formation(&app.name, id).await?;
            formation.unwrap_or_default().processes
        }
    };
    let jobs = client.jobs(&app.name).await?;
    if process_type.is_none() {
        let failed = failed_crons(&app, &Vec::from_iter(&jobs), Time::now()).into_iter();
        explained.problems.extend(failed.map(Problem::from));
    }
    let volumes = client.volumes(&app.name).await?;
    let unseen = volumes
        .iter()
        .filter_map(|it| unseen_volume(&app, &release, it));
    if open.is_none() && !is_paused {
        explained.problems.extend(unseen);
    }
    let types = release.processes.iter().filter(|(name, _)| {
        process_type.map_or_else(|| ProcessType::is_scaled(name), |wanted| *name == wanted)
    });
    for (name, process) in types {
        let mut facts = Facts {
            app: &app.name,
            name,
            process,
            wanted: counts.get(name).copied().unwrap_or(0),
            jobs: match open {
                // Jobs of the old release count until the new ones have replaced them.
                Some(_) => jobs
                    .iter()
                    .filter(|job| job.process_type == *name && job.is_active())
                    .collect(),
                None => jobs_of(&jobs, id, name),
            },
            volumes: &volumes,
            failed: jobs.iter().find(|job| {
                job.release == id && job.process_type == *name && job.state == JobState::Failed
            }),
            output: Vec::new(),
            next_look: "flynn doctor",
        };
        if let Some(job) = facts.that_are(JobState::Crashed).first() {
            facts.output = last_lines(&client, &app, job).await;
        }
        explained.types.push(TypeCount {
            name: name.clone(),
            wanted: facts.wanted,
            is_omni: process.omni,
            up: facts.that_are(JobState::Up).len(),
        });
        explained.problems.extend(facts.problems());
        // Of several types, some may well have none.
        let is_asked_for = process_type.is_some() || counts.values().all(|count| *count == 0);
        if facts.wanted == 0 && is_asked_for && !is_paused {
            let cause = format!("{name} is scaled to 0, so none of its jobs is to run.");
            let least = app.autoscale.get(name).map_or(1, |it| it.min.max(1));
            let scale = format!("flynn -a {} scale {name}={least}", app.name);
            explained
                .problems
                .push(Problem::new(cause).try_command(scale));
        }
    }
    // A deployment that has not ended has jobs of two releases on purpose.
    if open.is_none() && !is_paused {
        let mut others = client.formations(&app.name).await?;
        others.retain(|formation| formation.release != id);
        for mut formation in others {
            let counts = &mut formation.processes;
            counts.retain(|name, count| *count > 0 && process_type.is_none_or(|it| name == it));
            let problem = other_release(&app, &releases, &formation, &jobs);
            explained.problems.extend(problem);
        }
    }
    print(explained, context)
}

fn print(mut explained: Explained, context: &Context) -> Result<()> {
    name_cluster(&mut explained.problems, context);
    context.format.print(&explained, show)
}

fn show(explained: &Explained) -> String {
    let lines = explained.types.iter().map(|it| {
        let wanted = usize::try_from(it.wanted).unwrap_or(usize::MAX);
        let jobs = if wanted == 1 { "job" } else { "jobs" };
        let count = match it.is_omni {
            _ if wanted == 0 => "scaled to 0".to_owned(),
            true => format!("{} up, {wanted} wanted on each host", it.up),
            false => format!("{} of {wanted} {jobs} up", it.up),
        };
        let count = if it.up < wanted { red(&count) } else { count };
        format!("{}: {count}", it.name)
    });
    let mut lines: Vec<String> = lines.collect();
    match explained.problems.is_empty() {
        true => lines.push(format!("{} is as wanted.", explained.app)),
        false => lines.push(texts(&explained.problems)),
    }
    lines.join("\n")
}

fn no_release(app: &App) -> Problem {
    let app = &app.name;
    let cause = format!(
        "{app} has no release yet, so nothing of it can run. Push its code with git, or deploy its directory:"
    );
    Problem::new(cause).try_command(format!("flynn -a {app} deploy DIRECTORY"))
}

pub(super) fn in_maintenance(app: &App, route: &Route) -> Option<Problem> {
    route.rule.as_http()?.policy.maintenance.as_ref()?;
    let (app, name) = (&app.name, name_of(route));
    let cause = format!("{name} is in maintenance, so its visitors reach no job. This ends that:");
    let name = shell_word(&name);
    let end = format!("flynn -a {app} route update {name} --no-maintenance");
    Some(Problem::new(cause).try_command(end))
}

/// Names the jobs of a formation whose release is not the current one; `None` if it has none.
fn other_release(
    app: &App,
    releases: &[Release],
    formation: &Formation,
    jobs: &[Job],
) -> Option<Problem> {
    let release = name_in(releases, &formation.release);
    let mut command = format!("flynn -a {} scale --release {release}", app.name);
    let mut names: Vec<&str> = Vec::new();
    for name in formation.processes.keys() {
        command.push_str(&format!(" {name}=0"));
        let of_type = jobs_of(jobs, &formation.release, name);
        names.extend(of_type.into_iter().map(Job::called));
    }
    let cause = format!(
        "{release} is not the current release, but still has jobs: {}. When the current release serves, stop them with:",
        names.join(", ")
    );
    (!names.is_empty()).then(|| Problem::new(cause).try_command(command))
}

/// The problem with an app's newest deployment; `None` if it completed or was cancelled.
pub(super) fn deployment_problem(
    app: &App,
    releases: &[Release],
    deployment: &Deployment,
) -> Option<Problem> {
    let new = name_in(releases, &deployment.new_release);
    let is_empty = |id: &String| releases.iter().any(|it| it.id == *id && !it.has_code());
    let present = match app.release.as_ref().filter(|id| !is_empty(id)) {
        Some(id) => format!("{} is still the current release.", name_in(releases, id)),
        None => "Nothing of the app is running.".to_owned(),
    };
    let name = &app.name;
    match deployment.status {
        DeploymentStatus::Pending | DeploymentStatus::Running => {
            let begun = ago(deployment.created_at);
            let cause = format!(
                "The deployment of {new} is under way; it began {begun}. {present} This stops it:"
            );
            let cancel = format!("flynn -a {name} deployment cancel");
            Some(
                Problem::new(cause)
                    .since(deployment.created_at)
                    .try_command(cancel),
            )
        }
        DeploymentStatus::Paused => {
            let cause = format!("The deployment of {new} is paused. This lets it go on:");
            let resume = format!("flynn -a {name} deployment resume");
            Some(Problem::new(cause).try_command(resume))
        }
        DeploymentStatus::Failed => {
            let why = failure(deployment)?;
            let (when, why) = (ago(deployment.finished_at), sentence(why));
            let mut cause = format!("The deployment of {new} failed {when}: {why}");
            if !why.contains(&present) {
                cause = format!("{cause} {present}");
            }
            Some(Problem::new(cause).try_command(format!("flynn -a {name} log")))
        }
        DeploymentStatus::Complete => None,
    }
}

/// Names a volume whose process type the release lacks, as after that was renamed.
fn unseen_volume(app: &App, release: &Release, volume: &Volume) -> Option<Problem> {
    let (path, name) = (&volume.path, &volume.job_type);
    (volume.decommissioned_at.is_none() && !release.processes.contains_key(name)).then(|| {
        let cause = format!(
            "No job sees the volume {path} of {name}, because {} has no such process type. Deploy one of that name, or have an operator remove the volume:",
            release.name()
        );
        let path = shell_word(path);
        let remove = format!("flynn -a {} volume remove {name} {path}", app.name);
        Problem::new(cause).try_command(remove)
    })
}

/// The jobs of a process type that a release has.
pub(super) fn jobs_of<'j>(jobs: &'j [Job], release: &str, name: &str) -> Vec<&'j Job> {
    let is_of = |job: &&Job| job.release == release && job.process_type == name && job.is_active();
    jobs.iter().filter(is_of).collect()
}

/// What a job wrote last; nothing if its host does not say.
async fn last_lines(client: &Client, app: &App, job: &Job) -> Vec<String> {
    let query = LogQuery {
        job: Some(job.uuid.clone()),
        lines: Some(5),
        ..LogQuery::default()
    };
    let Ok(lines) = client.log(&app.name, &query).await else {
        return Vec::new();
    };
    let lines: Result<Vec<_>, _> = lines.try_collect().await;
    let lines = lines.unwrap_or_default().into_iter();
    let own = lines.filter(|line| !line.job_id.is_empty());
    own.map(|line| line.msg).collect()
}

/// What is known of a process type.
pub(super) struct Facts<'f> {
    pub(super) app: &'f str,
    pub(super) name: &'f str,
    pub(super) process: &'f ProcessType,
    /// How many jobs it should have.
    pub(super) wanted: u32,
    pub(super) jobs: Vec<&'f Job>,
    pub(super) volumes: &'f [Volume],
    /// The last job that could not be run, if that is known. Others are held back after such a one.
    pub(super) failed: Option<&'f Job>,
    /// What a crashed job wrote last.
    pub(super) output: Vec<String>,
    /// The command that looks further if nothing explains missing jobs.
    pub(super) next_look: &'static str,
}

impl Facts<'_> {
    fn that_are(&self, state: JobState) -> Vec<&Job> {
        let jobs = self.jobs.iter().copied();
        jobs.filter(|job| job.state == state).collect()
    }

    /// Why its jobs are not as wanted, one reason for all that share it.
    pub(super) fn problems(&self) -> Vec<Problem> {
        let blocked = self.that_are(JobState::Blocked);
        let mut problems: Vec<_> = blocked.iter().map(|job| self.blocked(job)).collect();
        // During a deployment, both releases may wait for the same reason.
        problems.dedup();
        problems.extend(self.crashing());
        problems.extend(self.starting());
        let wanted = usize::try_from(self.wanted).unwrap_or(usize::MAX);
        if problems.is_empty() && self.jobs.len() < wanted {
            let cause = format!(
                "{} has {} of {wanted} jobs, and nobody says why. If that stays so, a part of the platform may be down. An admin looks further with:",
                self.name,
                self.jobs.len()
            );
            problems.push(Problem::new(cause).try_command(self.next_look));
        }
        problems
    }

    fn blocked(&self, job: &Job) -> Problem {
        let (app, name) = (self.app, self.name);
        let why = job.host_error.as_deref().unwrap_or_default();
        let too_few = format!("{name} has too few jobs: {}", sentence(why));
        let is_lost = |volume: &&Volume| {
            let is_used = volume.job_type == name && volume.decommissioned_at.is_none();
            is_used && matches!(&volume.host_error, Some(it) if it.ends_with("is down"))
        };
        if let Some(volume) = self.volumes.iter().find(is_lost) {
            let cause = format!(
                "{too_few} If {} does not come back, put your last backup aside. Then an operator gives the app an EMPTY volume on another host with:",
                volume.host_id
            );
            let path = shell_word(&volume.path);
            let command = format!("flynn -a {app} volume move {name} {path}");
            return Problem::new(cause).try_command(command);
        }
        let drains = |it: &&Volume| why.ends_with(&format!(" {}, which drains", it.host_id));
        if let Some(Volume { host_id, .. }) = self.volumes.iter().find(drains) {
            let cause = format!(
                "{name} can get no new job: {} An admin ends that with:",
                sentence(why)
            );
            return Problem::new(cause).try_command(format!("flynn-host undrain {host_id}"));
        }
        if let Some(failed) = self.failed {
            let log = format!("flynn -a {app} log -j {}", failed.called());
            return Problem::new(too_few).try_command(log);
        }
        let cause = format!("{too_few} This shows what each job asks for:");
        Problem::new(cause).try_command(format!("flynn -a {app} limit -t {name}"))
    }

    fn crashing(&self) -> Option<Problem> {
        /// A job that is up is crashing if it was started again so often, and in the mean within this time. Hosts that were
        /// restarted have done it, too.
        const OFTEN: u32 = 5;
        const SOON_MS: u64 = 10 * 60 * 1000;
        let now = Time::now().as_millis();
        let within_ms = |time: Option<Time>| now.saturating_sub(time.map_or(0, Time::as_millis));
        let is_crashing = |job: &&Job| {
            let restarts = job.restarts.unwrap_or(0);
            let is_again = restarts >= OFTEN
                && within_ms(job.created_at) / u64::from(restarts) < SOON_MS
                && within_ms(job.updated_at) < SOON_MS;
            job.state == JobState::Crashed || job.state == JobState::Up && is_again
        };
        let jobs = self.jobs.iter().copied().filter(is_crashing);
        let jobs: Vec<&Job> = jobs.collect();
        let job = jobs.first()?;
        let why = match (&job.host_error, job.exit_status) {
            (Some(why), _) => format!(": {}", sentence(why)),
            (None, Some(status)) => format!(": exited with status {status}."),
            (None, None) => ".".to_owned(),
        };
        let others = match jobs.len() {
            1 => String::new(),
            2 => format!(" and another job of {}", self.name),
            several => format!(" and {} more jobs of {}", several - 1, self.name),
        };
        let again = match job.restarts.unwrap_or(0) {
            0 => "is started again soon".to_owned(),
            1 => "was started again once".to_owned(),
            times => format!("was started again {times} times"),
        };
        let name = job.called();
        let cause = format!("{name}{others} crashed{why} {name} {again}.");
        let log = format!("flynn -a {} log -j {}", self.app, job.called());
        let output = self.output.clone();
        Some(Problem {
            output,
            ..Problem::new(cause).try_command(log)
        })
    }

    fn starting(&self) -> Option<Problem> {
        let is_starting = |job: &&Job| matches!(job.state, JobState::Starting | JobState::Pending);
        let jobs = self.jobs.iter().copied().filter(is_starting);
        let job = jobs.min_by_key(|job| job.created_at)?;
        let has_port = self.name == "web" || !self.process.ports.is_empty();
        let until = match has_port {
            true => " until it listens on 0.0.0.0, on the port in $PORT",
            false => "",
        };
        let is_used = |it: &Volume| it.job_type == self.name && it.decommissioned_at.is_none();
        let waits = match self.that_are(JobState::Stopping).first() {
            Some(old) if self.volumes.iter().any(is_used) => format!(
                " The old {} is stopping, and new jobs get the volume only when it has ended.",
                old.called()
            ),
            _ => String::new(),
        };
        let cause = format!(
            "{} is starting{until}. It was placed on {} {}.{waits}",
            job.called(),
            job.host_id,
            ago(job.created_at)
        );
        let log = format!("flynn -a {} log -j {}", self.app, job.called());
        Some(Problem::new(cause).since(job.created_at).try_command(log))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_of_a_volume_is_no_shell_code_in_a_command() {
        let volume = Volume {
            job_type: "web".to_owned(),
            path: "/$(id)".to_owned(),
            ..Volume::default()
        };
        let problem = unseen_volume(&App::default(), &Release::default(), &volume);
        let command = problem.unwrap().command.unwrap();
        assert!(command.ends_with(" remove web '/$(id)'"), "{command}");
    }

    #[test]
    fn a_reason_that_two_releases_share_is_told_once() {
        let blocked = |release: &str| Job {
            release: release.to_owned(),
            state: JobState::Blocked,
            host_error: Some("no host has room".to_owned()),
            ..Job::default()
        };
        let (old, new) = (blocked("old"), blocked("new"));
        let facts = Facts {
            app: "blog",
            name: "web",
            process: &ProcessType::default(),
            wanted: 1,
            jobs: vec![&new, &old],
            volumes: &[],
            failed: None,
            output: Vec::new(),
            next_look: "flynn doctor",
        };
        assert_eq!(facts.problems().len(), 1);
    }

    #[test]
    fn advice_that_a_developer_cannot_follow_names_who_can() {
        let blocked = Job {
            state: JobState::Blocked,
            ..Job::default()
        };
        let lost = Volume {
            job_type: "web".to_owned(),
            host_error: Some("host1 is down".to_owned()),
            ..Volume::default()
        };
        for (jobs, who) in [(vec![&blocked], "an operator"), (Vec::new(), "An admin")] {
            let facts = Facts {
                app: "blog",
                name: "web",
                process: &ProcessType::default(),
                wanted: 1,
                jobs,
                volumes: std::slice::from_ref(&lost),
                failed: None,
                output: Vec::new(),
                next_look: "flynn-host ps",
            };
            let said = facts.problems().remove(0).cause;
            assert!(said.contains(who), "{said}");
        }
    }

    #[test]
    fn a_job_that_waits_for_a_volume_names_the_job_that_has_it() {
        let job = |name: &str, state| Job {
            name: name.to_owned(),
            state,
            ..Job::default()
        };
        let (old, new) = (
            job("web.1", JobState::Stopping),
            job("web.2", JobState::Starting),
        );
        let volume = Volume {
            job_type: "web".to_owned(),
            ..Volume::default()
        };
        let facts = Facts {
            app: "blog",
            name: "web",
            process: &ProcessType::default(),
            wanted: 1,
            jobs: vec![&new, &old],
            volumes: &[volume],
            failed: None,
            output: Vec::new(),
            next_look: "flynn doctor",
        };
        let said = facts.problems().remove(0).cause;
        assert!(said.contains("web.1 is stopping"), "{said}");
    }
}
