//! Scrapes.

use axum::extract::Path;
use flynn_discovery::http::{Json, metrics::Metrics};
use http::{HeaderMap, header};

use super::For;
use crate::{Error, Result, model::ScrapeTarget};

pub(in crate::http) async fn own(For(platform): For) -> Result<Metrics> {
    platform.metrics().await
}

pub(in crate::http) async fn targets(
    For(platform): For,
    headers: HeaderMap,
) -> Result<Json<Vec<ScrapeTarget>>> {
    let address = headers.get(header::HOST).and_then(|it| it.to_str().ok());
    let address = address.ok_or_else(|| Error::refused("the request needs a Host header"))?;
    Ok(Json(platform.scrape_targets(address).await?))
}

pub(in crate::http) async fn of_component(
    For(platform): For,
    Path((component, instance)): Path<(String, String)>,
) -> Result<Metrics> {
    platform.component_metrics(&component, &instance).await
}
