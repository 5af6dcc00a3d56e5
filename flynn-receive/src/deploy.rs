//! Deploys a release, and shows the progress to the pusher.

mod pipeline;
mod routers;
mod settings;
mod slots;

use std::{collections::HashSet, time::Duration};

use flynn_controller::{
    http::{Client, LogQuery},
    model::{
        App, Counts, Deployment, DeploymentEvent, DeploymentStatus, JobState, LogLine,
        NewDeployment, ProcessType, Release,
    },
};
use flynn_sched::shell_word;
use futures::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{Console, Error, Result, release::first_type};

pub(crate) use pipeline::{MAX_OVERTAKEN, Pipeline, Turn};
pub(crate) use routers::Routers;
pub(crate) use settings::Settings;

/// Starts the first release of an app, and deploys the later ones.
#[derive(Debug, Clone)]
pub(crate) struct Deployer {
    pub(crate) controller: Client,
    pub(crate) routers: Routers,
    /// The domain in which each app has its name.
    pub(crate) domain: Option<String>,
    /// How long a push waits for a deployment that is under way.
    pub(crate) turn_timeout: Duration,
}

/// How a deployment ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(crate) enum Outcome {
    /// It serves.
    Live,
    /// Another deployment began first; nothing was changed.
    Overtaken,
}

impl Deployer {
    /// Waits until no deployment of the app is under way. Somebody else may have begun one, or a new controller may still have to
    /// resume one.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] when that takes too long; [`Error::Stopped`] when the pusher leaves.
    pub(crate) async fn wait_for_turn(
        &self,
        app: &App,
        console: &Console,
        over: &CancellationToken,
    ) -> Result<()> {
        let deadline = Instant::now() + self.turn_timeout;
        let mut is_told = false;
        while let Some(deployment) = self.under_way(app).await? {
            let is_paused = deployment.status == DeploymentStatus::Paused;
            if is_paused || Instant::now() >= deadline {
                let (name, waited) = (&app.name, self.turn_timeout);
                return Err(Error::refused(match is_paused {
                    true => format!(
                        "a deployment of {name} is paused: let it go on with `flynn -a {name} deployment resume`, or end it with `flynn -a {name} deployment cancel`, and push again"
                    ),
                    false => format!(
                        "deployment {} of {name} is still under way after {waited:?}: push again when it has ended, or cancel it with `flynn -a {name} deployment cancel`",
                        deployment.id
                    ),
                }));
            }
            if !is_told {
                is_told = true;
                let line = "-----> Waiting for the deployment under way to end...";
                console.line(line).await;
            }
            tokio::select! {
                () = sleep(POLL) => {}
                () = over.cancelled() => return Err(Error::Stopped { what: "the push" }),
            }
        }
        Ok(())
    }

    /// The deployment of the app that has not ended, if there is one.
    async fn under_way(&self, app: &App) -> Result<Option<Deployment>> {
        let deployments = match self.controller.deployments(&app.id).await {
            Ok(deployments) => deployments,
            // A deleted app has no deployment. The next step reports the deletion.
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) => {
                let what = "the app's deployments could not be looked up";
                return Err(Error::upstream(what, error));
            }
        };
        let mut deployments = deployments.into_iter();
        Ok(deployments.find(|deployment| deployment.finished_at.is_none()))
    }

    /// Makes `release` the app's, in the place of `current`. An app that was never scaled is started with one job, or as
    /// `scale` says. Later, `scale` gives the counts of new process types.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] when the release does not come up; the previous one still runs. [`Error::Stopped`] when the pusher
    /// leaves before the deployment is complete. It is cancelled once its release command has ended.
    pub(crate) async fn deploy(
        &self,
        app: &App,
        current: Option<&Release>,
        release: &Release,
        scale: &Counts,
        console: &Console,
        over: &CancellationToken,
    ) -> Result<Outcome> {
        let running = match current {
            Some(current) => self.counts(app, current).await?,
            None => Counts::new(),
        };
        // A buildpack may only have failed to guess its command.
        let has_web = |release: &Release| release.processes.contains_key("web");
        if running.get("web") > Some(&0) && current.is_some_and(has_web) && !has_web(release) {
            // By its name, the command may find an app of another cluster.
            return Err(Error::refused(
                "this release has no process type web, so the app would stop serving: write a line `web: COMMAND` into the Procfile, or first type `flynn -a REMOTE scale web=0`, with the git remote of this app",
            ));
        }
        let mut counts = Counts::new();
        if running.is_empty() {
            counts.extend(first_type(release).map(|first| (first.to_owned(), 1)));
            counts.extend(scale.clone());
        }
        let first: Vec<_> = counts.iter().filter(|(_, count)| **count > 0).collect();
        let types = first.iter().map(|(name, count)| format!("{name}={count}"));
        let types = types.collect::<Vec<_>>().join(" ");
        let names: Vec<_> = first.iter().map(|(name, _)| name.as_str()).collect();
        let first = (!names.is_empty()).then(|| names.join(" and "));
        if let Some(first) = &first {
            console
                .line(format!("=====> Scaling initial release to {types}"))
                .await;
            console
                .line(format!(
                    "-----> Waiting for initial {first} job to start..."
                ))
                .await;
        } else {
            console.line("-----> Deploying the release...").await;
        }
        self.warn_of_missing_types(app, current, release, console)
            .await;
        let has_command =
            |release: &Release| release.processes.get("web").map(|it| !it.args.is_empty());
        if (current.and_then(has_command), has_command(release)) == (Some(true), Some(false)) {
            let line = "-----> web runs the image's own command now; `flynn -a REMOTE scale web=0`, with the git remote of this app, stops it";
            console.line(line).await;
        }
        let new = NewDeployment {
            // The controller takes only the counts of types that were never scaled.
            processes: counts.into_iter().chain(scale.clone()).collect(),
            ..NewDeployment::of(&release.id).based_on(current.map(|current| &*current.id))
        };
        let output = self.output(app, release).await;
        if over.is_cancelled() {
            return Err(Error::Stopped { what: "the push" });
        }
        let begun = self.controller.create_deployment(&app.id, &new);
        let deployment = match begun.await {
            Ok(deployment) => deployment,
            // Either another deployment came first, or ours began and the answer was lost.
            Err(error) => match self.under_way(app).await? {
                Some(ours) if ours.new_release == release.id => ours,
                Some(_) => return Ok(Outcome::Overtaken),
                // Another release is current by now, and ours would undo what it changed.
                None if error.is_conflict() => return Ok(Outcome::Overtaken),
                None => return Err(Error::upstream("the deployment could not begin", error)),
            },
        };
        if let Some(canary) = deployment.canary {
            console
                .line(format!(
                    "-----> One new job gets {} % of the requests for {} s, then the others follow...",
                    canary.percent, canary.seconds
                ))
                .await;
        }
        if output.is_some() {
            console
                .line("-----> Running the release command first...")
                .await;
        }
        tokio::select! {
            ended = self.follow(&deployment, output, console) => ended?,
            () = over.cancelled() => match self.controller.abandon_deployment(&deployment.id).await {
                // Too late. The live release must still get the routes and crons of its flynn.toml.
                Ok(ended) if ended.status == DeploymentStatus::Complete => {}
                ended => {
                    if let Err(error) = ended {
                        warn!(app = app.name, %error, "the deployment of a push that ended could not be cancelled");
                    }
                    return Err(Error::Stopped { what: "the deployment" });
                }
            },
        }
        if let Some(first) = first {
            console
                .line(format!("=====> Initial {first} job started"))
                .await;
        }
        console.line("=====> Application deployed").await;
        if let Some(current) =
            current.filter(|it| it.processes.keys().any(|name| ProcessType::is_scaled(name)))
        {
            for line in idle_types(app, current, release, &deployment.processes, scale) {
                console.line(line).await;
            }
        }
        if deployment.processes.values().any(|count| *count > 0) {
            self.routers.say_where(app, release, console).await;
        } else {
            let types = release.processes.keys().map(String::as_str);
            let types: Vec<_> = types.filter(|name| ProcessType::is_scaled(name)).collect();
            let (name, types) = (&app.name, types.join("=1 "));
            console
                .line(format!(
                    "=====> Nothing of it runs yet: start it with `flynn -a {name} scale {types}=1`"
                ))
                .await;
        }
        Ok(Outcome::Live)
    }

    /// Names the process types that `release` drops, and the volumes whose process type it lacks.
    async fn warn_of_missing_types(
        &self,
        app: &App,
        current: Option<&Release>,
        release: &Release,
        console: &Console,
    ) {
        let before = current.iter().flat_map(|current| current.processes.keys());
        for name in before.filter(|name| !release.processes.contains_key(*name)) {
            let line = format!(
                " !     This release has no process type {name}, so {name} does not run any more"
            );
            console.line(line).await;
        }
        // A warning is not worth a failed push.
        let volumes = self.controller.volumes(&app.id).await.unwrap_or_default();
        for volume in volumes {
            let (name, path) = (&volume.job_type, &volume.path);
            if volume.decommissioned_at.is_none() && !release.processes.contains_key(name) {
                let word = shell_word(path);
                let line = format!(
                    " !     No job sees the volume {path} of {name}: this release has no such process type. \
                     Its files stay; `flynn volume add TYPE {word}` gives another type an empty volume"
                );
                console.line(line).await;
            }
        }
    }

    /// The counts of the release; none if the app was never scaled.
    async fn counts(&self, app: &App, release: &Release) -> Result<Counts> {
        self.controller
            .formation(&app.id, &release.id)
            .await
            .map(|formation| formation.unwrap_or_default().processes)
            .map_err(|e| Error::upstream("the app's scale could not be looked up", e))
    }

    /// Follows the output of the release command; `None` if `release` has no such command.
    async fn output(&self, app: &App, release: &Release) -> Option<BoxStream<'static, LogLine>> {
        release.processes.get(ProcessType::RELEASE)?;
        let query = LogQuery {
            follow: true,
            lines: Some(0),
            process_type: Some(ProcessType::RELEASE.to_owned()),
            ..LogQuery::default()
        };
        let log = self.controller.log(&app.id, &query).await;
        let lines = stream::iter(log).flatten();
        Some(lines.filter_map(async |line| line.ok()).boxed())
    }

    /// Watches a deployment to its end, and shows the `output` of its release command.
    async fn follow(
        &self,
        deployment: &Deployment,
        output: Option<BoxStream<'static, LogLine>>,
        console: &Console,
    ) -> Result<()> {
        // A deployment of nothing is over at once.
        if deployment.finished_at.is_some() {
            return Ok(());
        }
        let has_command = output.is_some();
        let mut is_command_over = !has_command;
        let mut output = output.unwrap_or_else(|| stream::empty().boxed()).fuse();
        // The whole log is shown when the command ends. Skip the stream's lines that it included.
        let (mut output_lines, mut log_lines) = (0, 0);
        let mut told = HashSet::new();
        let mut events = self.controller.deployment_events(deployment);
        loop {
            let event = tokio::select! {
                Some(line) = output.next() => {
                    output_lines += 1;
                    if output_lines > log_lines {
                        quote(&line.msg, console).await;
                    }
                    continue;
                }
                event = events.next() => event,
            };
            let lost =
                "the deployment could not be followed, and may go on (`flynn deployment` shows it)";
            let event = event.ok_or_else(|| Error::refused(lost))?;
            let mut event = event.map_err(|e| Error::upstream(lost, e))?;
            let is_command = event.job_type == ProcessType::RELEASE;
            if !is_command_over && (is_command || event.status.is_final()) {
                is_command_over = true;
                let log = self.command_log(deployment).await.unwrap_or_default();
                log_lines = log.len();
                for line in log.iter().skip(output_lines) {
                    quote(&line.msg, console).await;
                }
                if !log.is_empty() {
                    event.last_lines.clear();
                }
            }
            // Lines of progress name the last step, which is no longer the command.
            let next_step = "-----> Starting the new jobs...";
            let is_other_job = !is_command && !event.job_type.is_empty();
            if has_command && is_other_job && told.insert(next_step.to_owned()) {
                console.line(next_step).await;
            }
            if let Some(line) = describe(&event)
                && told.insert(line.clone())
            {
                console.line(line).await;
            }
            match event.status {
                DeploymentStatus::Complete => return Ok(()),
                DeploymentStatus::Failed => {
                    if !event.last_lines.is_empty() {
                        console.line("       The last lines it wrote:").await;
                    }
                    for line in &event.last_lines {
                        quote(line, console).await;
                    }
                    let why = event.error;
                    return Err(Error::refused(format!("Deployment failed: {why}")));
                }
                _ => {}
            }
        }
    }

    /// The whole output of a deployment's release command. The followed stream may lack the end.
    async fn command_log(&self, deployment: &Deployment) -> Option<Vec<LogLine>> {
        let jobs = self.controller.jobs(&deployment.app).await.ok()?;
        let job = jobs.into_iter().find(|job| {
            job.release == deployment.new_release && job.process_type == ProcessType::RELEASE
        });
        let query = LogQuery {
            job: Some(job?.uuid),
            ..LogQuery::default()
        };
        let log = self.controller.log(&deployment.app, &query).await.ok()?;
        // A notice about missing lines has no job.
        let own = log.try_filter(|line| std::future::ready(!line.job_id.is_empty()));
        let log = timeout(LOG_TIMEOUT, own.try_collect());
        log.await.ok()?.ok()
    }
}

/// A line for each process type that `release` adds to `current`, and that gets no jobs from the deployment's `counts`, unless the
/// `scale` of `flynn.toml` asks for none.
fn idle_types(
    app: &App,
    current: &Release,
    release: &Release,
    counts: &Counts,
    scale: &Counts,
) -> Vec<String> {
    let app = &app.name;
    let line = |name: &String| {
        let command = format!("flynn -a {app} scale {name}=1");
        match counts.get(name) {
            _ if scale.get(name) == Some(&0) => None,
            None => Some(format!(
                "-----> {name} is new and has no jobs: start one with `{command}`"
            )),
            Some(0) => Some(format!(
                " !     {name} is back without jobs, and without the variables and limits that it may have had: set those with `flynn -a {app} env -t {name} set` and `flynn -a {app} limit set {name}`, then start a job with `{command}`"
            )),
            _ => None,
        }
    };
    let is_added =
        |name: &&String| ProcessType::is_scaled(name) && !current.processes.contains_key(*name);
    release
        .processes
        .keys()
        .filter(is_added)
        .filter_map(line)
        .collect()
}

/// Shows a line that a job wrote.
async fn quote(line: &str, console: &Console) {
    console.line(format!("       | {line}")).await;
}

fn describe(event: &DeploymentEvent) -> Option<String> {
    if event.status == DeploymentStatus::Paused {
        return Some("       Paused: `flynn deployment resume` lets it go on".to_owned());
    }
    let state = event.job_state?;
    Some(match state {
        JobState::Down if event.job_type == ProcessType::RELEASE => {
            "       release job ended".to_owned()
        }
        _ => format!("       {} job {state}", event.job_type),
    })
}

const POLL: Duration = Duration::from_millis(200);

const LOG_TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use axum::{Router, routing::get};
    use flynn_discovery::http::{Failure, Json, Secret, events, ndjson, serve};
    use serde_json::{Value, json};
    use tokio::net::TcpListener;

    use super::*;

    /// A controller whose release command has ended. It cancels `log_read` when it is asked for the command's log, and
    /// completes the deployment when `line_taken` is cancelled.
    fn controller(log_read: CancellationToken, line_taken: CancellationToken) -> Router {
        let event = |id: i64, data: Value| {
            Ok::<_, Failure>(json!({"id": id, "object_type": "deployment", "data": data}))
        };
        let told = move || {
            let line_taken = line_taken.clone();
            let ended = event(1, json!({"status": "running", "job_type": "release"}));
            let complete = stream::once(async move {
                line_taken.cancelled().await;
                event(2, json!({"status": "complete"}))
            });
            ready(events(stream::iter([ended]).chain(complete)))
        };
        let jobs = || {
            ready(Json(
                json!([{"uuid": "j", "release": "r", "type": "release"}]),
            ))
        };
        let log = move || {
            log_read.cancel();
            let line = json!({"job_id": "j", "msg": "migrated"});
            ready(ndjson(stream::iter([Ok::<_, Failure>(line)])))
        };
        Router::new()
            .route("/events", get(told))
            .route("/apps/a/jobs", get(jobs))
            .route("/apps/a/log", get(log))
    }

    #[tokio::test]
    async fn output_that_arrives_after_the_release_command_has_ended_is_shown_once() {
        let (log_read, line_taken) = (CancellationToken::new(), CancellationToken::new());
        let api = controller(log_read.clone(), line_taken.clone());
        let late = stream::once(async move {
            log_read.cancelled().await;
            line_taken.cancel();
            LogLine {
                msg: "migrated".to_owned(),
                ..LogLine::default()
            }
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let client = Client::new(vec![url], Secret::new("key")).unwrap();
        let deployer = Deployer {
            controller: client.clone(),
            routers: Routers {
                controller: client,
                http_port: 80,
                https_port: 443,
            },
            domain: None,
            turn_timeout: Duration::ZERO,
        };
        let deployment = Deployment {
            id: "d".to_owned(),
            app: "a".to_owned(),
            new_release: "r".to_owned(),
            ..Deployment::default()
        };
        let (console, mut written) = Console::new();
        tokio::select! {
            ended = deployer.follow(&deployment, Some(late.boxed()), &console) => ended.unwrap(),
            _ = serve(listener, api, pending()) => panic!("the server ended"),
            () = sleep(Duration::from_secs(20)) => panic!("the deployment did not end"),
        }
        assert_eq!(written.try_recv().unwrap(), "       | migrated\n");
        assert_eq!(written.try_recv().ok(), None);
    }
}
