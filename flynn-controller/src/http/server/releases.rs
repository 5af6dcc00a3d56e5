//! Releases.

use axum::extract::{Path, Query};
use flynn_discovery::http::Json;
use schemars::JsonSchema;
use serde::Deserialize;

use super::{For, Object};
use crate::{Error, Result, model::Release};

/// The id or name of a release to choose.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct Chosen {
    id: String,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct Maker {
    /// Whose push it was, if the receiver asks.
    created_by: Option<String>,
}

pub(in crate::http) async fn create(
    For(platform): For,
    Query(maker): Query<Maker>,
    Object(release): Object<Release>,
) -> Result<Json<Release>> {
    let platform = match maker.created_by {
        Some(maker) => platform.speaking_for(&maker)?,
        None => platform,
    };
    Ok(Json(platform.create_release(release).await?))
}

pub(in crate::http) async fn current(
    For(platform): For,
    Path(app): Path<String>,
) -> Result<Json<Release>> {
    let release = platform.current_release(&app).await?;
    Ok(Json(
        release.ok_or_else(|| Error::missing("a current release"))?,
    ))
}

pub(in crate::http) async fn set_current(
    For(platform): For,
    Path(app): Path<String>,
    Object(chosen): Object<Chosen>,
) -> Result<Json<Release>> {
    Ok(Json(platform.set_release(&app, &chosen.id).await?))
}
