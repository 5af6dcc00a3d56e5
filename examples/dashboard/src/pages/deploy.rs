//! An app's repository and its build, the deployment under way, and the releases to go back to.

use askama::Template;
use axum::{
    http::StatusCode,
    response::{IntoResponse as _, Response},
};
use flynn_controller::{
    deploy::STRATEGIES,
    http::{Client, ClientError, EventQuery, Rollback},
    model::{App, AppUpdate, Deployment, DeploymentStatus, EventKind, Job, Release},
};
use flynn_discovery::http::segment;
use futures::{join, try_join};
use serde::Deserialize;
use serde_json::json;

use super::{Form, Page, ask, briefly, page};
use crate::{
    person::{OnApp, Person},
    problem::{Answer, Problem},
    words::{self, State},
};

#[derive(Template)]
#[template(path = "deploy.html")]
struct Deploy {
    me: Person,
    app: App,
    source: Option<Source>,
    /// Why the receiver did not tell the source. Rolling back must work without it.
    no_receiver: Option<String>,
    /// The oldest one that is under way, or else the last one.
    deployment: Option<Deployment>,
    steps: Vec<String>,
    releases: Vec<Release>,
}

impl Deploy {
    /// The percentage of the requests that the new release gets, while it is tried.
    fn canary_percent(&self) -> Option<u8> {
        let open = self.deployment.as_ref().filter(|it| !it.status.is_final());
        open?.canary.as_ref().map(|canary| canary.percent)
    }

    fn is_current(&self, release: &Release) -> bool {
        self.app.release.as_ref() == Some(&release.id)
    }
}

/// The app's webhook, as the receiver shows it.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Source {
    repository: String,
    branch: String,
    secret: String,
    output: String,
    is_building: bool,
}

impl Source {
    /// The end of the build's output, without the codes for colours.
    fn tail(&self) -> String {
        let start = self.output.len().saturating_sub(MAX_OUTPUT_BYTES);
        let mut parts = self.output[self.output.floor_char_boundary(start)..].split("\x1b[");
        let first = parts.next().unwrap_or_default();
        let rest = parts.map(|part| part.split_once(char::is_alphabetic).unwrap_or_default().1);
        [first].into_iter().chain(rest).collect()
    }
}

pub(super) async fn show(OnApp(me, app): OnApp) -> Page {
    let client = &me.client;
    let source = async {
        match me.develops(&app) && !app.is_system() {
            true => briefly("receiver", me.receiver.get(&webhook(&app))).await,
            false => Ok(None),
        }
    };
    let needed = async { try_join!(client.deployments(&app.id), client.releases(&app.id)) };
    let (needed, source) = join!(needed, source);
    let (deployments, releases) = needed?;
    let (source, no_receiver) = match source {
        Ok(source) => (source, None),
        Err(error) => (None, Some(error)),
    };
    let open = deployments.iter().rfind(|it| !it.status.is_final());
    let deployment = open.or_else(|| deployments.first()).cloned();
    let steps = match &deployment {
        Some(deployment) => {
            let steps = briefly("controller", steps(client, deployment, &releases)).await;
            steps.unwrap_or_else(|why| vec![format!("The steps cannot be shown: {why}")])
        }
        None => Vec::new(),
    };
    page(&Deploy {
        me,
        app,
        source,
        no_receiver,
        deployment,
        steps,
        releases,
    })
}

/// The log of a deployment: what became of the app's jobs while it was under way.
async fn steps(
    client: &Client,
    deployment: &Deployment,
    releases: &[Release],
) -> Result<Vec<String>, ClientError> {
    let of_app = EventQuery {
        count: Some(MAX_STEPS),
        ..EventQuery::of(&deployment.app)
    };
    let own = of_app
        .clone()
        .only(&[EventKind::Deployment])
        .about(&deployment.id);
    let own = client.list_events(&own).await?;
    let last_lines = deployment.last_lines.iter().map(|line| format!("| {line}"));
    // The events of an old deployment are gone.
    let Some((last, first)) = own.first().zip(own.last()) else {
        return Ok(last_lines.collect());
    };
    let meanwhile = EventQuery {
        since: Some(first.id),
        before: deployment.status.is_final().then_some(last.id),
        ..of_app.only(&[EventKind::Job])
    };
    let events = client.list_events(&meanwhile).await?.into_iter().rev();
    let steps = events.filter_map(|event| {
        let job: Job = serde_json::from_value(event.data).ok()?;
        let (time, release) = (
            words::utc(&event.created_at),
            words::release(releases, &job.release),
        );
        Some(format!(
            "{time}  {} of {release} is {}",
            job.name, job.state
        ))
    });
    Ok(steps.chain(last_lines).collect())
}

/// Connects the repository if it is a new one, and deploys its branch.
pub(super) async fn build(OnApp(me, app): OnApp, Form(new): Form<Source>) -> Answer<String> {
    let known: Option<Source> = me.receiver.get(&webhook(&app)).await?;
    let known = known.unwrap_or_default();
    let mut said = building(&new.branch, &known.branch);
    if (&new.repository, &new.branch) != (&known.repository, &known.branch) {
        let body = json!({ "repository": new.repository, "branch": new.branch });
        let stored: Source = me.receiver.put(&webhook(&app), &body).await?;
        if !known.secret.is_empty() && stored.secret != known.secret {
            said.push_str(" The webhook has a new secret: enter it at the repository.");
        }
    }
    let () = me
        .receiver
        .post(&format!("{}/deploy", webhook(&app)), &json!({}))
        .await?;
    Ok(said)
}

/// Says what is built, and whether the webhook follows another branch than `before`, which is empty if there was no webhook.
fn building(branch: &str, before: &str) -> String {
    if before.is_empty() || before == branch {
        return format!("Building {branch}.");
    }
    format!(
        "Building {branch}. From now on, pushes to {branch} are deployed, and pushes to {before} are not."
    )
}

pub(super) async fn disconnect(OnApp(me, app): OnApp) -> Answer<&'static str> {
    let () = me.receiver.delete(&webhook(&app)).await?;
    Ok("The repository is disconnected.")
}

#[derive(Deserialize)]
pub(super) struct Steer {
    deployment: String,
    to: Direction,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Direction {
    Pause,
    Resume,
    Cancel,
}

pub(super) async fn steer(
    me: Person,
    Form(Steer { deployment, to }): Form<Steer>,
) -> Answer<String> {
    let changed = match to {
        Direction::Pause => me.client.pause_deployment(&deployment).await?,
        Direction::Resume => me.client.resume_deployment(&deployment).await?,
        Direction::Cancel => me.client.cancel_deployment(&deployment).await?,
    };
    let status = changed.status;
    Ok(changed
        .error
        .unwrap_or_else(|| format!("The deployment is {status}.")))
}

#[derive(Deserialize)]
pub(super) struct Back {
    name: String,
    /// After a yes to the warnings: the id of the release that was current when they were written.
    sure: Option<String>,
}

impl Back {
    fn is_outdated(&self, current: &Release) -> bool {
        self.sure.as_ref().is_some_and(|seen| *seen != current.id)
    }
}

pub(super) async fn roll_back(OnApp(me, app): OnApp, Form(to): Form<Back>) -> Answer<Response> {
    let client = &me.client;
    let (current, old, databases) = try_join!(
        client.current_release(&app.id),
        client.release_of(&app.id, &to.name),
        client.all_resources()
    )?;
    let current = current.unwrap_or_default();
    if to.is_outdated(&current) {
        let why = "the app got another release while the question was open, so nothing was changed: roll back again to see the new warnings";
        return Err(Problem::new(StatusCode::CONFLICT, why));
    }
    let rollback = Rollback::new(&app, &current, &old, &databases);
    let warnings = rollback.warnings().join(" ");
    if !warnings.is_empty() && to.sure.is_none() {
        let question = format!("{warnings} Roll back all the same?");
        return Ok(ask(question, &current.id));
    }
    client.begin_rollback(&app, rollback).await?;
    Ok(format!("Rolling back to {}.", old.name()).into_response())
}

#[derive(Deserialize)]
pub(super) struct Strategy {
    strategy: String,
    percent: u8,
    seconds: u32,
    #[serde(default)]
    sure: bool,
}

pub(super) async fn set_strategy(
    OnApp(me, app): OnApp,
    Form(new): Form<Strategy>,
) -> Answer<Response> {
    if new.strategy != app.strategy
        && !new.sure
        && let Some(warning) = me.client.strategy_warning(&app, &new.strategy).await?
    {
        return Ok(ask(format!("{warning} Change it all the same?"), "true"));
    }
    let mut meta = app.meta;
    meta.insert(App::CANARY_PERCENT.to_owned(), new.percent.to_string());
    meta.insert(App::CANARY_SECONDS.to_owned(), new.seconds.to_string());
    let update = AppUpdate {
        strategy: Some(new.strategy),
        meta: Some(meta),
        ..AppUpdate::default()
    };
    me.client.update_app(&app.id, &update).await?;
    Ok("The next deployment will use this.".into_response())
}

fn webhook(app: &App) -> String {
    format!("/apps/{}/webhook", segment(&app.id))
}

const MAX_OUTPUT_BYTES: usize = 32 << 10;
const MAX_STEPS: usize = 100;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_shown_without_its_colours() {
        let source = Source {
            output: "a \x1b[1;31mred\x1b[0m word".to_owned(),
            ..Source::default()
        };
        assert_eq!(source.tail(), "a red word");
    }

    #[test]
    fn a_yes_to_a_rollback_holds_only_for_the_release_that_it_was_about() {
        let current = Release {
            id: "new".to_owned(),
            ..Release::default()
        };
        for (form, is_outdated) in [
            ("name=v1", false),
            ("name=v1&sure=new", false),
            ("name=v1&sure=old", true),
        ] {
            let back: Back = serde_urlencoded::from_str(form).unwrap();
            assert_eq!(back.is_outdated(&current), is_outdated, "{form}");
        }
    }

    #[test]
    fn a_change_of_the_branch_is_told() {
        assert_eq!(building("main", ""), "Building main.");
        assert_eq!(building("main", "main"), "Building main.");
        assert!(building("try", "main").contains("pushes to try are deployed"));
    }
}
