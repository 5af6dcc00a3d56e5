//! All pages, and the forms on them. A `GET` changes nothing; a `POST` answers with a sentence, or with the page to go to.

mod app;
mod apps;
mod audit;
mod databases;
mod deploy;
mod hosts;
mod logs;
mod metrics;
mod people;
mod routes;
mod sign_in;
mod terminal;
mod variables;

use std::{sync::Arc, time::Duration};

use askama::Template;
use axum::{
    Router,
    extract::{FromRequest, Request},
    http::StatusCode,
    response::{Html, IntoResponse as _, Response},
    routing::{get, post},
};
use flynn_controller::{
    http::{Client, ClientError},
    model::{App, DeploymentStatus, Release},
};
use flynn_discovery::http::read_body;
use futures::TryStreamExt as _;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::time::timeout;

use crate::{
    Site,
    person::Person,
    problem::{Answer, Problem},
};

pub(crate) fn routes() -> Router<Arc<Site>> {
    let of_app = Router::new()
        .route("/", get(app::show))
        .route("/scale", post(app::scale))
        .route("/restart", post(app::restart))
        .route("/stop-job", post(app::stop_job))
        .route("/delete", post(app::delete))
        .route("/deploy", get(deploy::show).post(deploy::build))
        .route("/deploy/disconnect", post(deploy::disconnect))
        .route("/deploy/steer", post(deploy::steer))
        .route("/deploy/roll-back", post(deploy::roll_back))
        .route("/deploy/strategy", post(deploy::set_strategy))
        .route("/logs", get(logs::show))
        .route("/logs/lines", get(logs::lines))
        .route("/metrics", get(metrics::of_app))
        .route("/routes", get(routes::show).post(routes::add))
        .route("/routes/certificate", post(routes::set_certificate))
        .route("/routes/weights", post(routes::set_weights))
        .route("/routes/remove", post(routes::remove))
        .route("/variables", get(variables::show).post(variables::set))
        .route("/variables/reveal", post(variables::reveal))
        .route("/variables/remove", post(variables::remove))
        .route("/databases", get(databases::of_app).post(databases::add))
        .route("/databases/remove", post(databases::remove))
        .route("/terminal", get(terminal::show))
        .route("/terminal/socket", get(terminal::connect));
    Router::new()
        .route("/", get(apps::show))
        .route("/apps", post(apps::create))
        .route("/restore", post(apps::restore))
        .nest("/apps/{app}", of_app)
        .route("/databases", get(databases::all))
        .route("/hosts", get(hosts::show))
        .route("/hosts/{host}", get(metrics::of_host))
        .route("/people", get(people::show).post(people::invite))
        .route("/people/grant", post(people::grant))
        .route("/people/revoke", post(people::revoke))
        .route("/people/remove", post(people::remove))
        .route("/teams", post(people::create_team))
        .route("/audit", get(audit::show))
        .route("/sign-in", get(sign_in::show).post(sign_in::with_password))
        .route("/sign-in/token", post(sign_in::with_token))
        .route("/sign-out", post(sign_in::sign_out))
        .fallback(async || Problem::new(StatusCode::NOT_FOUND, "there is no such page"))
}

pub(crate) type Page = Answer<Html<String>>;

pub(crate) fn page(template: &impl Template) -> Page {
    let failed =
        |error: askama::Error| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string());
    template.render().map(Html).map_err(failed)
}

/// The fields of a form.
struct Form<T>(T);

impl<T: DeserializeOwned> FromRequest<Arc<Site>> for Form<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, site: &Arc<Site>) -> Answer<Self> {
        let reading = read_body(request.into_body(), MAX_FORM_BYTES);
        let Ok(Ok(body)) = site.slow_forms.wait(reading).await else {
            return Err(Problem::invalid("the form is too large, or did not arrive"));
        };
        serde_urlencoded::from_bytes(&body)
            .map(Self)
            .map_err(Problem::invalid)
    }
}

/// A form that only names a thing.
#[derive(Deserialize)]
struct Named {
    name: String,
}

/// Has the page ask a question. After a yes, it sends the form again with this value in the field `sure`.
fn ask(question: String, sure: &str) -> Response {
    ([("flynn-question", sure)], question).into_response()
}

/// A field that was left empty is absent.
fn given(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

/// Deploys a changed copy of the current release, and waits for the end.
async fn deploy_change(
    client: &Client,
    app: App,
    change: impl Fn(&mut Release) + Send + Sync,
) -> Answer<()> {
    let change = |release: &mut Release| -> Answer<()> {
        change(release);
        Ok(())
    };
    let (_, deployment) = client.begin_change(app, change).await?;
    if let Some(deployment) = deployment.filter(|it| it.finished_at.is_none()) {
        let mut events = client.deployment_events(&deployment);
        while let Some(event) = events.try_next().await? {
            if event.status == DeploymentStatus::Failed {
                return Err(Problem::invalid(event.error).after("the deployment failed"));
            }
        }
    }
    Ok(())
}

/// Does work of several steps to its end, even if the browser goes away, and logs the outcome. The browser waits only for a while.
async fn to_the_end(
    me: &Person,
    what: String,
    work: impl Future<Output = Answer<String>> + Send + 'static,
) -> Answer<String> {
    let broke_off = || {
        let why = "the change was not finished: see what is missing, and try again";
        Problem::new(StatusCode::INTERNAL_SERVER_ERROR, why)
    };
    let (open, who) = (me.open_stream()?, me.rights.name.clone());
    let task = tokio::spawn(async move {
        let _while_open = open;
        let outcome = timeout(MAX_WORK, work).await;
        let outcome = outcome.unwrap_or_else(|_| Err(broke_off()));
        match outcome.clone().map_err(Problem::into_sentence) {
            Ok(_) => tracing::info!(who, what, "a change is done"),
            Err(why) => tracing::warn!(who, what, why, "a change failed"),
        }
        outcome
    });
    match timeout(BROWSER_WAITS, task).await {
        Ok(outcome) => outcome.unwrap_or_else(|_| Err(broke_off())),
        Err(_) => Ok(STILL_WORKING.to_owned()),
    }
}

/// Waits only briefly for a part that a page can do without: people must be able to scale and roll back while it is down.
async fn briefly<T>(
    part: &str,
    answer: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, String> {
    match timeout(PAGE_WAITS, answer).await {
        Ok(answer) => answer.map_err(|error| error.to_string()),
        Err(_) => Err(format!("the {part} does not answer")),
    }
}

const STILL_WORKING: &str = "This is not finished, and may still fail. Check the result here later; `flynn -a dashboard log` has the cause of a failure.";
/// How many calls a list makes at once for its rows.
const ASKED_AT_ONCE: usize = 4;
const PAGE_WAITS: Duration = Duration::from_secs(2);
/// Enough for a chain of certificates.
const MAX_FORM_BYTES: usize = 128 << 10;
const BROWSER_WAITS: Duration = Duration::from_secs(20);
/// A deployment that is paused for longer is no longer waited for.
const MAX_WORK: Duration = Duration::from_secs(60 * 60);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_page_does_not_wait_for_a_silent_part() {
        let silent = briefly::<()>("receiver", std::future::pending()).await;
        assert_eq!(silent.unwrap_err(), "the receiver does not answer");
    }
}
