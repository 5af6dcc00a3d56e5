//! Volumes.

use axum::extract::Path;
use flynn_discovery::http::Json;

use super::{For, Object};
use crate::{Result, model::Volume};

/// Of the volume that a client sends, only the host counts.
pub(in crate::http) async fn relocate(
    For(platform): For,
    Path((app, volume)): Path<(String, String)>,
    Object(wanted): Object<Volume>,
) -> Result<Json<Volume>> {
    let moved = platform.move_volume(&app, &volume, &wanted.host_id);
    Ok(Json(moved.await?))
}
