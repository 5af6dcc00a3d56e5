//! An app's variables. A page never holds the value of a secret: it is asked for, one at a time.

use askama::Template;
use axum::http::StatusCode;
use flynn_controller::{
    model::{App, Env, Reveal, SecretValue},
    secret::is_sealed,
};
use serde::Deserialize;

use super::{Form, Named, Page, deploy_change, page, routes::lines, to_the_end};
use crate::{
    person::{OnApp, Person},
    problem::{Answer, Problem},
};

#[derive(Template)]
#[template(path = "variables.html")]
struct Variables {
    me: Person,
    app: App,
    env: Env,
}

/// The platform's own apps have keys in variables that are not sealed.
fn is_hidden(app: &App, value: &str) -> bool {
    is_sealed(value) || app.is_system()
}

/// A viewer gets releases without their variables. Removing one would then change nothing, and seem to succeed.
fn check_developer(me: &Person, app: &App) -> Answer<()> {
    if !me.develops(app) {
        let why = format!("only developers of {} see its variables", app.name);
        return Err(Problem::new(StatusCode::FORBIDDEN, why));
    }
    Ok(())
}

pub(super) async fn show(OnApp(me, app): OnApp) -> Page {
    check_developer(&me, &app)?;
    let release = me.client.current_release(&app.id).await?;
    page(&Variables {
        me,
        app,
        env: release.unwrap_or_default().env,
    })
}

#[derive(Deserialize)]
pub(super) struct Variable {
    name: String,
    value: String,
    secret: Option<String>,
}

pub(super) async fn set(OnApp(me, app): OnApp, Form(new): Form<Variable>) -> Answer<String> {
    let (name, mut value, id) = (
        new.name.trim().to_owned(),
        lines(&new.value),
        app.id.clone(),
    );
    // Enter does not send the form, but adds a line break that nobody sees.
    if value.trim_end_matches('\n').lines().count() <= 1 {
        value.retain(|it| it != '\n');
    }
    let is_secret = new.secret.is_some();
    if is_secret && value.is_empty() {
        me.client.mark_secret(&id, &name).await?;
        return Ok(format!("{name} keeps its value, and is secret now."));
    }
    let var = [(name.clone(), value.clone())];
    let warnings = me.client.database_warnings(&app, &var).await;
    if is_secret {
        value = me.client.seal(&id, &SecretValue { value }).await?.value;
    }
    let (client, what) = (me.client.clone(), format!("set {name} of {}", app.name));
    to_the_end(&me, what, async move {
        deploy_change(&client, app, |it| {
            it.env.insert(name.clone(), value.clone());
        })
        .await?;
        if is_secret {
            // Earlier releases may have the same variable unsealed.
            client.mark_secret(&id, &name).await?;
        }
        Ok([vec![format!("{name} is set.")], warnings]
            .concat()
            .join(" "))
    })
    .await
}

pub(super) async fn reveal(
    OnApp(me, app): OnApp,
    Form(Named { name }): Form<Named>,
) -> Answer<String> {
    Ok(me
        .client
        .reveal(&app.id, &name, &Reveal::default())
        .await?
        .value)
}

pub(super) async fn remove(
    OnApp(me, app): OnApp,
    Form(Named { name }): Form<Named>,
) -> Answer<String> {
    check_developer(&me, &app)?;
    let (client, what) = (me.client.clone(), format!("remove {name} of {}", app.name));
    to_the_end(&me, what, async move {
        deploy_change(&client, app, |it| drop(it.env.remove(&name))).await?;
        Ok(format!("{name} is removed."))
    })
    .await
}
