//! Releases.

use axum::extract::Path;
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
