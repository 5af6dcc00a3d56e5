//! The first page: all apps, with their state, last deployment and address.

use askama::Template;
use axum::{
    extract::Query,
    response::{IntoResponse as _, Redirect, Response},
};
use flynn_controller::model::{
    App, DeletedApp, Deployment, ExpandedFormation, Job, Place, Restore, Role,
};
use futures::{StreamExt as _, stream, try_join};
use serde::Deserialize;

use super::{ASKED_AT_ONCE, Form, Named, Page, app::up_and_wanted, given, page, routes::Address};
use crate::{
    person::Person,
    problem::Answer,
    words::{self, State},
};

#[derive(Template)]
#[template(path = "apps.html")]
struct Apps {
    me: Person,
    rows: Vec<Row>,
    platform: Vec<Row>,
    /// The name after which the next page begins.
    next: Option<String>,
    deleted: Vec<DeletedApp>,
    /// Where the person may create apps; the empty name is no team.
    teams: Vec<String>,
}

struct Row {
    app: App,
    state: State,
    deployment: Option<Deployment>,
    address: Option<Address>,
}

#[derive(Deserialize)]
pub(super) struct Which {
    after: Option<String>,
}

pub(super) async fn show(me: Person, Query(which): Query<Which>) -> Page {
    let client = &me.client;
    let (mut apps, jobs, formations, routes, mut deleted, teams) = try_join!(
        client.apps_by_name(PAGE + 1, which.after.as_deref()),
        client.active_jobs(),
        client.active_formations(),
        client.all_routes(),
        client.deleted_apps(),
        client.teams(),
    )?;
    let next = (apps.len() > PAGE).then(|| apps[PAGE - 1].name.clone());
    apps.truncate(PAGE);
    deleted.truncate(PAGE);
    let last = stream::iter(apps).map(async |app| {
        // The app may have been deleted just now.
        let deployments = client.deployments(&app.id).await.unwrap_or_default();
        (app, deployments.into_iter().next())
    });
    let apps: Vec<_> = last.buffered(ASKED_AT_ONCE).collect().await;
    let rows = apps.into_iter().map(|(app, deployment)| {
        let own = routes
            .iter()
            .filter(|route| route.parent_ref.ends_with(&app.id));
        Row {
            state: state(&app, &jobs, &formations),
            deployment,
            address: own.rev().find_map(|route| Address::of(&me.site, route)),
            app,
        }
    });
    let (platform, rows) = rows.partition(|row| row.app.is_system());
    let places = teams.into_iter().map(|team| Place::team(team.name));
    let places = [Place::CLUSTER].into_iter().chain(places);
    let places = places.filter(|place| me.has(Role::Developer, place));
    let teams = places.map(|place| place.team.unwrap_or_default()).collect();
    page(&Apps {
        me,
        rows,
        platform,
        next,
        deleted,
        teams,
    })
}

fn state(app: &App, jobs: &[Job], formations: &[ExpandedFormation]) -> State {
    let jobs: Vec<_> = jobs
        .iter()
        .filter(|job| job.app == app.id)
        .cloned()
        .collect();
    let own = formations
        .iter()
        .filter(|it| it.app.as_ref().is_some_and(|of| of.id == app.id));
    let sums = own.map(|formation| {
        let each = formation.processes.iter().map(|(name, count)| {
            let process = formation
                .release
                .as_ref()
                .and_then(|it| it.processes.get(name));
            up_and_wanted(&jobs, name, *count, process.is_some_and(|it| it.omni))
        });
        each.fold((0, 0), |sum, (up, wanted)| (sum.0 + up, sum.1 + wanted))
    });
    // In a deployment there are two, and each is on its way.
    match sums.max_by_key(|(_, wanted)| *wanted) {
        Some((up, wanted)) => State::of_count(up, wanted),
        None if app.release.is_some() => State::of_count(0, 0),
        None => State::new("idle", "not deployed"),
    }
}

#[derive(Deserialize)]
pub(super) struct NewApp {
    name: String,
    #[serde(default)]
    team: String,
}

pub(super) async fn create(me: Person, Form(new): Form<NewApp>) -> Answer<Redirect> {
    let app = App {
        team: given(new.team),
        ..App::named(new.name)
    };
    let app = me.client.create_app(&app).await?;
    Ok(Redirect::to(&format!("/apps/{}/deploy", app.name)))
}

pub(super) async fn restore(me: Person, Form(app): Form<Named>) -> Answer<Response> {
    let restored = me
        .client
        .restore_app(&app.name, &Restore::default())
        .await?;
    let (name, notes) = (restored.app.name, restored.notes.join(" "));
    Ok(match notes.is_empty() {
        true => Redirect::to(&format!("/apps/{name}")).into_response(),
        false => {
            format!("{name} is restored, but not with all that it had. {notes}").into_response()
        }
    })
}

/// How many apps a page has.
const PAGE: usize = 50;
