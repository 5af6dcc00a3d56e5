//! Routes.

use axum::{
    extract::{Path, State},
    response::IntoResponse,
};
use flynn_discovery::http::Json;
use flynn_router::{Route, RouteId};
use http::{HeaderMap, header};
use tokio::sync::Semaphore;

use super::{For, Object, Server, header_text};
use crate::{Error, Result, model::NewRoute};

pub(in crate::http) async fn one(
    For(platform): For,
    Path((app, kind, id)): Path<(String, String, String)>,
) -> Result<Json<Route>> {
    Ok(Json(platform.route(&app, &route_id(&kind, &id)?).await?))
}

pub(in crate::http) async fn update(
    For(platform): For,
    Path((app, kind, id)): Path<(String, String, String)>,
    Object(route): Object<NewRoute>,
) -> Result<Json<Route>> {
    let id = route_id(&kind, &id)?;
    Ok(Json(platform.update_route(&app, &id, &route).await?))
}

pub(in crate::http) async fn delete(
    For(platform): For,
    Path((app, kind, id)): Path<(String, String, String)>,
) -> Result<()> {
    platform.delete_route(&app, &route_id(&kind, &id)?).await
}

/// The certificates that are shown to whoever comes by this name. Clients that know no other authority trust these.
pub(super) async fn authority(
    State(server): State<Server>,
    headers: HeaderMap,
) -> Result<impl IntoResponse> {
    let _turn = ANONYMOUS_READS.acquire().await;
    let name = header_text(&headers, header::HOST).split(':').next();
    let routes = server.platform.routes_unfiltered().await?;
    let mut rules = routes.iter().filter_map(|route| route.rule.as_http());
    let rule = rules.find(|rule| Some(rule.domain.as_str()) == name && rule.certificate.is_some());
    let certificate = rule.and_then(|rule| rule.certificate.as_ref());
    let certificate = certificate.ok_or_else(|| Error::missing("a certificate"))?;
    let kind = [(header::CONTENT_TYPE, "application/x-x509-ca-cert")];
    Ok((kind, certificate.chain().to_owned()))
}

/// `/ca-cert` needs no key, so only one such request at a time may read the routes.
static ANONYMOUS_READS: Semaphore = Semaphore::const_new(1);

/// A malformed id is "not found".
fn route_id(kind: &str, id: &str) -> Result<RouteId> {
    RouteId::parse(&format!("{kind}/{id}"))
        .map_err(|_| Error::missing(format_args!("route {kind}/{id}")))
}
