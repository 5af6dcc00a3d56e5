//! Signing in with a password, an invitation or a token; and signing out.

use std::sync::Arc;

use askama::Template;
use axum::{
    extract::State,
    http::{HeaderMap, header},
    response::{IntoResponse, Redirect, Response},
};
use flynn_controller::{
    http::{Client, Secret},
    model::Login,
};
use serde::Deserialize;

use super::{Form, Page, page};
use crate::{
    Site,
    person::{Session, part},
    problem::Answer,
};

#[derive(Template)]
#[template(path = "sign_in.html")]
struct SignIn {
    domain: String,
}

pub(super) async fn show(State(site): State<Arc<Site>>) -> Page {
    page(&SignIn {
        domain: site.domain.clone(),
    })
}

/// An invitation is a password that comes with a new one.
pub(super) async fn with_password(
    State(site): State<Arc<Site>>,
    headers: HeaderMap,
    Form(login): Form<Login>,
) -> Answer<Response> {
    let client = Client::over(part(&site, "controller", &headers));
    let token = Secret::new(client.login(&login).await?.secret);
    Ok(enter(&Session {
        token,
        is_login: true,
    }))
}

#[derive(Deserialize)]
pub(super) struct Pasted {
    token: String,
}

pub(super) async fn with_token(
    State(site): State<Arc<Site>>,
    headers: HeaderMap,
    Form(pasted): Form<Pasted>,
) -> Answer<Response> {
    let token = Secret::new(pasted.token.trim());
    let client = Client::over(part(&site, "controller", &headers).with_key(token.clone()));
    client.rights().await?;
    Ok(enter(&Session {
        token,
        is_login: false,
    }))
}

pub(super) async fn sign_out(
    State(site): State<Arc<Site>>,
    headers: HeaderMap,
) -> impl IntoResponse {
    if let Some(session) = Session::of(&headers).filter(|session| session.is_login) {
        let client = Client::over(part(&site, "controller", &headers).with_key(session.token));
        // The browser must forget the token even when the controller is down.
        if let Err(error) = client.logout().await {
            tracing::warn!(%error, "a token was not ended at sign-out");
        }
    }
    (
        [(header::SET_COOKIE, Session::no_cookie())],
        Redirect::to("/sign-in"),
    )
}

fn enter(session: &Session) -> Response {
    ([(header::SET_COOKIE, session.cookie())], Redirect::to("/")).into_response()
}
