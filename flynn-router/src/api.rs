//! The router's status API, for operators and programs. Serve it at a private address, or guard it.
//!
//! | path | answer |
//! |---|---|
//! | `GET /routes` | the routes in use, with their requests of the last seconds ([`RouteStatus`]) |
//! | `GET /backends` | the instances that they lead to ([`BackendStatus`]) |
//! | `GET /backends/{service}/{id}/used` | does this instance get requests, or has it some to answer ([`Monitor::uses`])? |
//! | `GET /events` | server-sent events: routes and backends that are there, and each change |
//! | `GET /metrics` | all numbers in the text format of Prometheus |

use std::{collections::BTreeMap, time::Duration};

use axum::{
    extract::{Path, State},
    response::{IntoResponse, Response},
};
use flynn_discovery::http::{Failure, Json, Right, Routes, events};
use flynn_discovery::{InstanceId, ServiceName};
use futures::{StreamExt as _, stream};
use http::{Method, header::CONTENT_TYPE};
use serde::Serialize;
use tokio::time::{MissedTickBehavior, interval};

use crate::{BackendStatus, Monitor, RouteStatus};

/// The routes of the API.
#[must_use]
pub fn routes(monitor: Monitor) -> Routes {
    Routes::default()
        .on(Right::Observe, Method::GET, "/routes", all_routes)
        .on(Right::Observe, Method::GET, "/backends", backends)
        .on(
            Right::Discover,
            Method::GET,
            "/backends/{service}/{id}/used",
            is_used,
        )
        .on(Right::Observe, Method::GET, "/events", changes)
        .on(Right::Observe, Method::GET, "/metrics", metrics)
        .map(|router| router.with_state(monitor))
}

async fn all_routes(State(monitor): State<Monitor>) -> Json<Vec<RouteStatus>> {
    Json(monitor.routes())
}

async fn backends(State(monitor): State<Monitor>) -> Json<Vec<BackendStatus>> {
    Json(monitor.backends())
}

async fn is_used(
    State(monitor): State<Monitor>,
    Path((service, id)): Path<(ServiceName, InstanceId)>,
) -> Json<bool> {
    Json(monitor.uses(&service, &id))
}

async fn metrics(State(monitor): State<Monitor>) -> Response {
    let kind = [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    (kind, monitor.metrics()).into_response()
}

async fn changes(State(monitor): State<Monitor>) -> Response {
    /// How often the state is compared with the previous one.
    const INTERVAL: Duration = Duration::from_millis(500);
    let mut looks = interval(INTERVAL);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let begin = (monitor, looks, BTreeMap::new());
    let changes = stream::unfold(begin, |(monitor, mut looks, before)| async move {
        looks.tick().await;
        let now = seen(&monitor);
        let changes = differences(&before, &now);
        Some((stream::iter(changes), (monitor, looks, now)))
    });
    events(changes.flatten().map(Ok::<_, Failure>))
}

/// What `GET /events` tells of a route or backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Seen {
    kind: &'static str,
    id: String,
    service: String,
    /// The rule of a route, the address of a backend.
    at: String,
    /// `up`, `ejected` or `gone`.
    state: &'static str,
}

type Key = (&'static str, String, String);

fn seen(monitor: &Monitor) -> BTreeMap<Key, Seen> {
    let routes = monitor.routes().into_iter().map(|route| Seen {
        kind: "route",
        id: route.id.to_string(),
        service: route.service.to_string(),
        at: route.rule,
        state: "up",
    });
    let backends = monitor.backends().into_iter().map(|backend| Seen {
        kind: "backend",
        id: backend.id.to_string(),
        service: backend.service.to_string(),
        at: backend.addr.to_string(),
        state: match backend.ejected_until {
            Some(_) => "ejected",
            None => "up",
        },
    });
    let with_key = |seen: Seen| ((seen.kind, seen.service.clone(), seen.id.clone()), seen);
    routes.chain(backends).map(with_key).collect()
}

/// The removals, then the additions and changes.
fn differences(before: &BTreeMap<Key, Seen>, now: &BTreeMap<Key, Seen>) -> Vec<Seen> {
    let gone = before.iter().filter(|(key, _)| !now.contains_key(*key));
    let gone = gone.map(|(_, seen)| Seen {
        state: "gone",
        ..seen.clone()
    });
    let new = now
        .iter()
        .filter(|(key, seen)| before.get(*key) != Some(*seen));
    gone.chain(new.map(|(_, seen)| seen.clone())).collect()
}
