//! An app at a glance: its load, its process types with their counts, and its jobs.

use std::collections::BTreeSet;

use askama::Template;
use axum::response::Redirect;
use flynn_controller::model::{
    Alert, App, Counts, Job, JobState, ProcessType, Release, ScaleRequest,
};
use futures::{join, try_join};
use serde::Deserialize;

use super::{Form, Named, Page, briefly, page, routes::Address};
use crate::{
    person::{OnApp, Person},
    problem::{Answer, Problem},
    words::{self, State},
};

#[derive(Template)]
#[template(path = "overview.html")]
struct Overview {
    me: Person,
    app: App,
    addresses: Vec<Address>,
    /// Or why they are unknown.
    problems: Result<Vec<Alert>, String>,
    /// A label and a figure each.
    figures: Vec<(&'static str, String)>,
    processes: Vec<Process>,
    jobs: Vec<Job>,
    releases: Vec<Release>,
}

struct Process {
    name: String,
    command: String,
    count: u32,
    is_omni: bool,
    state: State,
}

pub(super) async fn show(OnApp(me, app): OnApp) -> Page {
    let client = &me.client;
    let jobs = async {
        // A host that is down does not tell what its jobs use.
        match briefly("controller", client.jobs_with_usage(&app.id)).await {
            Ok(jobs) => Ok(jobs),
            Err(_) => client.jobs(&app.id).await,
        }
    };
    let needed = async {
        try_join!(
            jobs,
            client.releases(&app.id),
            client.formations(&app.id),
            client.routes(&app.id),
        )
    };
    let (needed, alerts, load) = join!(
        needed,
        briefly("controller", client.alerts(&app.id)),
        briefly("controller", client.load_of(&app.id)),
    );
    let (mut jobs, releases, formations, routes) = needed?;
    let load = load.unwrap_or_default();
    jobs.retain(Job::is_active);
    jobs.sort_by(|a, b| {
        (&a.process_type, a.name.len(), &a.name).cmp(&(&b.process_type, b.name.len(), &b.name))
    });
    let current = releases
        .iter()
        .find(|it| Some(&it.id) == app.release.as_ref());
    let formation = formations
        .into_iter()
        .find(|it| Some(&it.release) == app.release.as_ref());
    let counts = formation.unwrap_or_default().processes;
    let types = current.iter().flat_map(|release| &release.processes);
    let processes =
        types
            .filter(|(name, _)| ProcessType::is_scaled(name))
            .map(|(name, process)| {
                let count = counts.get(name).copied().unwrap_or(0);
                let (up, wanted) = up_and_wanted(&jobs, name, count, process.omni);
                Process {
                    name: name.clone(),
                    command: command(process),
                    is_omni: process.omni,
                    count,
                    state: State::of_count(up, wanted),
                }
            });
    let processes = processes.collect();
    let traffic = || load.iter().flat_map(|load| &load.routes);
    let requests = traffic()
        .filter_map(|it| it.requests_per_second)
        .reduce(|a, b| a + b);
    let slowest = traffic().filter_map(|it| it.p99_ms).reduce(f64::max);
    let memory = load.iter().find_map(|load| load.memory_bytes);
    let figures = [
        ("Release", current.map(Release::name)),
        ("Requests", requests.map(|rate| format!("{rate:.1} /s"))),
        ("Latency, p99", slowest.map(|ms| format!("{ms:.0} ms"))),
        ("Memory", memory.as_ref().map(words::bytes)),
    ];
    page(&Overview {
        addresses: routes
            .iter()
            .rev()
            .filter_map(|it| Address::of(&me.site, it))
            .collect(),
        problems: alerts.map(|alerts| alerts.problems),
        figures: figures
            .map(|(label, figure)| (label, figure.unwrap_or_else(|| "–".to_owned())))
            .into(),
        processes,
        jobs,
        releases,
        me,
        app,
    })
}

/// How many of an app's active jobs of one type are up, and how many should be. An omni type has its count on each host with a job of it.
pub(super) fn up_and_wanted(jobs: &[Job], name: &str, count: u32, is_omni: bool) -> (usize, usize) {
    let own = || jobs.iter().filter(|job| job.process_type == name);
    let hosts: BTreeSet<_> = own().map(|job| &job.host_id).collect();
    let times = if is_omni { hosts.len().max(1) } else { 1 };
    let up = own().filter(|job| job.state == JobState::Up).count();
    (up, count as usize * times)
}

/// The command as it is in the Procfile, without the script that builds put in front of it.
fn command(process: &ProcessType) -> String {
    let args = process.full_args();
    let runner = args.iter().position(|arg| arg == Release::RUNNER);
    args[runner.map_or(0, |at| at + 1)..].join(" ")
}

#[derive(Deserialize)]
pub(super) struct Count {
    name: String,
    count: u32,
}

pub(super) async fn scale(
    OnApp(me, app): OnApp,
    Form(Count { name, count }): Form<Count>,
) -> Answer<String> {
    let request = ScaleRequest::to(
        &app.id,
        current(&app)?,
        Counts::from([(name.clone(), count)]),
    );
    me.client.scale(&request.while_current()).await?;
    Ok(format!("Scaling {name} to {count}."))
}

pub(super) async fn restart(
    OnApp(me, app): OnApp,
    Form(Named { name }): Form<Named>,
) -> Answer<String> {
    let request = ScaleRequest {
        app: app.id.clone(),
        release: current(&app)?.to_owned(),
        restart: vec![name.clone()],
        ..ScaleRequest::default()
    };
    me.client.scale(&request.while_current()).await?;
    Ok(format!("The jobs of {name} are being replaced."))
}

pub(super) async fn stop_job(
    OnApp(me, app): OnApp,
    Form(job): Form<Named>,
) -> Answer<&'static str> {
    me.client.kill(&app.id, &job.name).await?;
    Ok("The job is being stopped.")
}

pub(super) async fn delete(OnApp(me, app): OnApp) -> Answer<Redirect> {
    me.client.delete_app(&app.id).await?;
    Ok(Redirect::to("/"))
}

/// The id of the app's current release.
pub(super) fn current(app: &App) -> Answer<&str> {
    let release = app.release.as_deref();
    release.ok_or_else(|| Problem::invalid(format!("{} has no release: deploy it first", app.name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_omni_type_is_wanted_on_each_host() {
        let jobs = [("a", JobState::Up), ("b", JobState::Starting)].map(|(host, state)| Job {
            process_type: "edge".to_owned(),
            host_id: host.to_owned(),
            state,
            ..Job::default()
        });
        assert_eq!(up_and_wanted(&jobs, "edge", 1, true), (1, 2));
        assert_eq!(up_and_wanted(&jobs, "edge", 1, false), (1, 1));
        assert_eq!(up_and_wanted(&jobs, "web", 3, false), (0, 3));
    }
}
