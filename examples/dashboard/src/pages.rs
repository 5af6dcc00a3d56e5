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
    response::Html,
    routing::{get, post},
};
use flynn_controller::{
    http::Client,
    model::{App, DeploymentStatus, Release},
};
use flynn_discovery::http::read_body;
use futures::TryStreamExt as _;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::time::timeout;

use crate::{
    Site,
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
        .route("/ping", get(async || ()))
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

impl<T: DeserializeOwned, S: Sync> FromRequest<S> for Form<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Answer<Self> {
        let body = read_body(request.into_body(), MAX_FORM_BYTES).await;
        let body =
            body.map_err(|_| Problem::invalid("the form is too large, or did not arrive"))?;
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

/// Does work of several steps to its end, even if the browser goes away. The browser waits only for a while.
async fn to_the_end(work: impl Future<Output = Answer<String>> + Send + 'static) -> Answer<String> {
    match timeout(BROWSER_WAITS, tokio::spawn(timeout(MAX_WORK, work))).await {
        Ok(Ok(Ok(outcome))) => outcome,
        Ok(_) => Err(Problem::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the work broke off: try again",
        )),
        Err(_) => {
            Ok("This takes longer, and goes on. The tab Deploy shows how it ends.".to_owned())
        }
    }
}

/// Enough for a chain of certificates.
const MAX_FORM_BYTES: usize = 128 << 10;
const BROWSER_WAITS: Duration = Duration::from_secs(20);
/// A deployment that is paused for longer is no longer waited for.
const MAX_WORK: Duration = Duration::from_secs(60 * 60);
