//! The cell over HTTP.

use std::sync::Arc;

use ::http::Method;
use axum::extract::{Path, Request, State};
use flynn_discovery::{
    ServiceName,
    http::{Failure, Json, MAX_JSON_BYTES, Right, Routes, read_body},
};
use flynn_sched::{Cluster, snapshot::CellSnapshot};

use super::run::{self, Service, ServiceStatus};
use crate::Error;

/// The part of the host API that is about the whole cell.
///
/// | Route | |
/// |---|---|
/// | `GET /cell` | what schedulers look at, as a [`CellSnapshot`] without secrets |
/// | `PUT /cell/services/<name>` | keeps a [`Service`] up under this name |
/// | `GET /cell/services/<name>` | its [`ServiceStatus`] |
/// | `DELETE /cell/services/<name>` | ends it |
pub fn cell_router(cluster: Arc<dyn Cluster>) -> Routes {
    let service = "/cell/services/{name}";
    Routes::default()
        .on(Right::Operate, Method::GET, "/cell", cell)
        .on(Right::Operate, Method::GET, service, status)
        .on(Right::Operate, Method::PUT, service, put)
        .on(Right::Operate, Method::DELETE, service, stop)
        .map(|router| router.with_state(cluster))
}

type Shared = State<Arc<dyn Cluster>>;
type Answer<T> = Result<Json<T>, Failure>;

async fn cell(State(cluster): Shared) -> Answer<CellSnapshot> {
    let state = cluster.snapshot().await.map_err(Error::from)?;
    Ok(Json(CellSnapshot::redacted(&state)))
}

async fn status(State(cluster): Shared, Path(name): Path<String>) -> Answer<ServiceStatus> {
    let state = cluster.snapshot().await.map_err(Error::from)?;
    Ok(Json(ServiceStatus::of(&state, &parse(name)?)?))
}

async fn put(
    State(cluster): Shared,
    Path(name): Path<String>,
    request: Request,
) -> Answer<ServiceStatus> {
    let body = read_body(request.into_body(), MAX_JSON_BYTES).await?;
    let service: Service =
        serde_json::from_slice(&body).map_err(|e| Failure::validation("", &e.to_string()))?;
    Ok(Json(service.run(&*cluster, &parse(name)?).await?))
}

async fn stop(State(cluster): Shared, Path(name): Path<String>) -> Answer<serde_json::Value> {
    run::stop(&*cluster, &parse(name)?).await?;
    Ok(Json(serde_json::json!({})))
}

fn parse(name: String) -> Result<ServiceName, Failure> {
    ServiceName::parse(name).map_err(|e| Failure::validation("name", &e.to_string()))
}
