//! Apps.

use axum::extract::{Path, Query};
use flynn_discovery::http::Json;
use schemars::JsonSchema;
use serde::Deserialize;

use super::{For, Object};
use crate::{
    Result,
    model::{App, AppUpdate},
};

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct Which {
    /// At most so many, in the order of their names.
    count: Option<usize>,
    /// With `count`: only those that come after this name.
    after: Option<String>,
}

pub(in crate::http) async fn all(
    For(platform): For,
    Query(which): Query<Which>,
) -> Result<Json<Vec<App>>> {
    Ok(Json(match which.count {
        Some(count) => platform.apps_by_name(count, which.after.as_deref()).await?,
        None => platform.apps().await?,
    }))
}

/// Clients send the whole app here; only its meta counts.
pub(in crate::http) async fn set_meta(
    For(platform): For,
    Path(app): Path<String>,
    Object(sent): Object<AppUpdate>,
) -> Result<Json<App>> {
    let update = AppUpdate {
        meta: sent.meta,
        ..AppUpdate::default()
    };
    Ok(Json(platform.update_app(&app, update).await?))
}
