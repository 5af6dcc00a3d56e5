//! `GET /.well-known/status`, which every service answers.

use axum::{
    Router,
    response::{IntoResponse, Response},
    routing::get,
};
use http::{HeaderValue, StatusCode, header};
use serde_json::{Value, json};

/// The health of a service.
#[derive(Debug, Clone, PartialEq)]
pub struct Health {
    problem: Option<Value>,
}

impl Health {
    /// All is well: 200.
    #[must_use]
    pub fn healthy() -> Self {
        Self { problem: None }
    }

    /// Something is wrong: 500, with what.
    #[must_use]
    pub fn unhealthy(detail: impl Into<Value>) -> Self {
        let problem = Some(detail.into());
        Self { problem }
    }
}

/// A router with one route, `GET /.well-known/status`, that asks `check` each time.
///
/// `version` is `dev` or `vYYYYMMDD.N`: clients gate features on it.
pub fn status_route<F, Fut>(version: &'static str, check: F) -> Router
where
    F: Fn() -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Health> + Send + 'static,
{
    let answer = move || async move { render(version, check().await) };
    Router::new().route("/.well-known/status", get(answer))
}

fn render(version: &str, health: Health) -> Response {
    let (status, data) = match health.problem {
        None => (
            StatusCode::OK,
            json!({ "status": "healthy", "version": version }),
        ),
        Some(detail) => (
            StatusCode::INTERNAL_SERVER_ERROR,
            json!({ "status": "unhealthy", "version": version, "detail": detail }),
        ),
    };
    let body = serde_json::to_string_pretty(&json!({ "data": data })).expect("values are JSON");
    let json = HeaderValue::from_static("application/json");
    (status, [(header::CONTENT_TYPE, json)], body).into_response()
}
