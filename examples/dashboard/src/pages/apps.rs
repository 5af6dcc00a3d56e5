//! The first page: all apps, with their state, last deployment and address.

use askama::Template;
use axum::{extract::Query, response::Redirect};
use flynn_controller::model::{App, DeletedApp, Deployment, Job, JobState, Place, Restore, Role};
use futures::{future::join_all, try_join};
use serde::Deserialize;

use super::{Form, Named, Page, given, page, routes::Address};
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
    let rows = apps.into_iter().map(async |app| {
        let is_up = |job: &&Job| {
            job.app == app.id && job.state == JobState::Up && !job.process_type.is_empty()
        };
        let formations = formations
            .iter()
            .filter(|it| it.app.as_ref().is_some_and(|of| of.id == app.id));
        // In a deployment there are two, and each is on its way.
        let wanted = formations
            .map(|it| it.processes.values().sum::<u32>())
            .max();
        let state = match (&app.release, wanted) {
            (None, None) => State::new("idle", "not deployed"),
            _ => State::of_count(
                jobs.iter().filter(is_up).count(),
                wanted.unwrap_or(0) as usize,
            ),
        };
        // The app may have been deleted just now.
        let deployments = client.deployments(&app.id).await.unwrap_or_default();
        let own = routes
            .iter()
            .filter(|route| route.parent_ref.ends_with(&app.id));
        Row {
            state,
            deployment: deployments.into_iter().next(),
            address: own.rev().find_map(|route| Address::of(&me.site, route)),
            app,
        }
    });
    let (platform, rows) = join_all(rows)
        .await
        .into_iter()
        .partition(|row| row.app.is_system());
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

pub(super) async fn restore(me: Person, Form(app): Form<Named>) -> Answer<Redirect> {
    let restored = me
        .client
        .restore_app(&app.name, &Restore::default())
        .await?;
    Ok(Redirect::to(&format!("/apps/{}", restored.app.name)))
}

/// How many apps a page has.
const PAGE: usize = 50;
