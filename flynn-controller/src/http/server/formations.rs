//! Formations and scale requests.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    extract::{Path, Query},
    response::{IntoResponse, Response},
};
use flynn_discovery::http::{Json, events, wants_events};
use futures::{StreamExt as _, stream};
use http::HeaderMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{For, Object, error::failure};
use crate::{
    Error, Platform, Result,
    model::{ExpandedFormation, Formation, Place, Role, ScaleRequest, Time},
    store::Catalog,
};

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct Which {
    /// Only those with a count above zero.
    active: bool,
    /// With the app, the release and its artifacts.
    expand: bool,
    /// Begin a stream with those that changed since this time.
    since: Option<String>,
}

/// A list with `?active=true`, a stream for a client that accepts events.
pub(in crate::http) async fn all(
    For(platform): For,
    Query(which): Query<Which>,
    headers: HeaderMap,
) -> Result<Response> {
    if wants_events(&headers) {
        // Each stream keeps its own copy of the whole catalog.
        platform.require_for("the stream of formations", Role::Admin, &Place::CLUSTER)?;
        return Ok(follow(
            &platform,
            which.since.as_deref().and_then(Time::parse),
        ));
    }
    if !which.active {
        return Err(Error::refused(
            "ask for ?active=true, or accept text/event-stream",
        ));
    }
    let (store, mut catalog) = (platform.store(), Catalog::default());
    let _turn = store.turn().await?;
    let paths = vec!["apps/".to_owned(), "formations/".to_owned()];
    store.read_into(&mut catalog, paths).await?;
    let (mut active, mut paths) = (Vec::new(), Vec::new());
    for ((app, release), formation) in &*catalog.formations {
        let role = catalog.apps.get(app).and_then(|app| platform.role_for(app));
        if formation.is_active() && role.is_some() {
            active.push(Arc::clone(formation));
            paths.extend(["releases", "scales"].map(|kind| format!("{kind}/{app}/{release}")));
        }
    }
    store.read_into(&mut catalog, paths).await?;
    let paths = catalog
        .releases
        .values()
        .flat_map(|release| &release.artifacts)
        .map(|id| format!("artifacts/{id}"))
        .collect();
    store.read_into(&mut catalog, paths).await?;
    let active: Vec<ExpandedFormation> = active
        .iter()
        .filter_map(|f| platform.expand(&catalog, f))
        .collect();
    Ok(Json(active).into_response())
}

/// Formations that changed since, an empty one that says "that is all so far", then those that change.
fn follow(platform: &Platform, since: Option<Time>) -> Response {
    let mut known: Option<Catalog> = None;
    let platform = platform.clone();
    let news = platform.store().watch().map(move |catalog| {
        let catalog = match catalog {
            Ok(catalog) => catalog,
            Err(error) => return vec![Err(failure(error))],
        };
        let news = match &known {
            None => {
                let changed = catalog
                    .formations
                    .values()
                    .filter(|f| f.updated_at >= since);
                let mut news: Vec<_> = changed
                    .filter_map(|f| platform.expand(&catalog, f))
                    .map(Ok)
                    .collect();
                news.push(Ok(ExpandedFormation::default()));
                news
            }
            Some(before) => changes(&platform, before, &catalog)
                .into_iter()
                .map(Ok)
                .collect(),
        };
        known = Some(catalog);
        news
    });
    events(news.flat_map(stream::iter))
}

fn changes(platform: &Platform, before: &Catalog, after: &Catalog) -> Vec<ExpandedFormation> {
    type Formations = BTreeMap<(String, String), Arc<Formation>>;
    let (old, new): (&Formations, &Formations) = (&before.formations, &after.formations);
    let gone = old
        .iter()
        .filter(|(key, _)| !new.contains_key(*key))
        .filter_map(|(_, formation)| {
            let mut deleted = platform.expand(before, formation)?;
            deleted.deleted = true;
            deleted.processes.clear();
            deleted.updated_at = Some(Time::now());
            Some(deleted)
        });
    let changed = new
        .iter()
        .filter(|(key, formation)| old.get(*key) != Some(formation))
        .filter_map(|(_, formation)| platform.expand(after, formation));
    gone.chain(changed).collect()
}

pub(in crate::http) async fn one(
    For(platform): For,
    Path((app, release)): Path<(String, String)>,
    Query(which): Query<Which>,
) -> Result<Json<Asked>> {
    Ok(Json(match which.expand {
        true => Asked::Expanded(Box::new(platform.expanded_formation(&app, &release).await?)),
        false => Asked::Plain(platform.formation(&app, &release).await?),
    }))
}

#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub(in crate::http) enum Asked {
    Plain(Formation),
    Expanded(Box<ExpandedFormation>),
}

pub(in crate::http) async fn replace(
    For(platform): For,
    Path((app, release)): Path<(String, String)>,
    Object(mut formation): Object<Formation>,
) -> Result<Json<Formation>> {
    formation.app = app;
    formation.release = release;
    Ok(Json(platform.put_formation(formation).await?))
}

pub(in crate::http) async fn scale(
    For(platform): For,
    Path((app, release)): Path<(String, String)>,
    Object(mut request): Object<ScaleRequest>,
) -> Result<Json<ScaleRequest>> {
    request.app = app;
    request.release = release;
    Ok(Json(platform.scale(request).await?))
}
