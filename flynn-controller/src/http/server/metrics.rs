//! Scrapes, and the history of metrics.

use axum::extract::{Path, Query};
use flynn_discovery::http::{Json, metrics::Metrics};
use http::{HeaderMap, header};

use super::For;
use crate::{
    Error, Result,
    model::{History, HistoryQuery, ScrapeTarget},
};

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

pub(in crate::http) async fn of_app(
    For(platform): For,
    Path(app): Path<String>,
    Query(query): Query<HistoryQuery>,
) -> Result<Json<History>> {
    Ok(Json(platform.app_history(&app, query).await?))
}

pub(in crate::http) async fn of_host(
    For(platform): For,
    Path(host): Path<String>,
    Query(query): Query<HistoryQuery>,
) -> Result<Json<History>> {
    Ok(Json(platform.host_history(&host, query).await?))
}
