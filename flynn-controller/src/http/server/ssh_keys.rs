//! SSH keys.

use axum::extract::Path;
use flynn_discovery::http::Json;

use super::{For, Object};
use crate::{Result, model::Key};

pub(in crate::http) async fn add(
    For(platform): For,
    Object(key): Object<Key>,
) -> Result<Json<Key>> {
    Ok(Json(platform.add_key(&key.key).await?))
}

pub(in crate::http) async fn one(For(platform): For, Path(id): Path<String>) -> Result<Json<Key>> {
    Ok(Json(platform.key(&id).await?))
}
