//! The server of the controller's API: thin handlers over a [`Platform`].

pub(super) mod apps;
pub(super) mod auth;
mod body;
mod error;
pub(super) mod events;
pub(super) mod formations;
pub(super) mod jobs;
pub(super) mod logs;
pub(super) mod metrics;
pub(super) mod releases;
pub(super) mod routes;
pub(super) mod sinks;
pub(super) mod ssh_keys;
mod unsupported;
pub(super) mod volumes;

use std::{fmt, sync::Arc};

use axum::{
    Router,
    extract::FromRequestParts,
    middleware,
    response::{IntoResponse, Response},
    routing::get,
};
use flynn_discovery::http::{Failure, Health, MAX_JSON_BYTES, SlowBodies, read_body, status_route};
use http::{HeaderMap, HeaderName, Method, StatusCode, Uri, header, request::Parts};
use parking_lot::Mutex;
use tokio::task::JoinSet;

pub(super) use self::body::Object;
use super::{api, openapi};
use crate::{Platform, auth::Authenticator};

/// The version that clients gate features on.
const VERSION: &str = "dev";

/// The server of the controller's API.
///
/// Its routes are an [`axum::Router`]: serve them with [`flynn_discovery::http::serve`].
#[derive(Clone)]
pub struct Server {
    platform: Platform,
    authenticator: Arc<dyn Authenticator>,
    /// Attached connections; they end with the server.
    attached: Arc<Mutex<JoinSet<()>>>,
    /// How many changes each account has asked for.
    changes: Arc<auth::Throttle>,
    /// How many logins have failed.
    failures: Arc<auth::Throttle>,
    open: Arc<super::OpenRequests>,
    /// Bounds the logins and revocations that wait for their bodies.
    slow_bodies: SlowBodies,
    /// The secret that only the dashboard has.
    dashboard: Option<super::Secret>,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server")
            .field("platform", &self.platform)
            .field("authenticator", &self.authenticator)
            .finish_non_exhaustive()
    }
}

impl Server {
    /// The API of a platform, for its accounts and for those whom the authenticator knows.
    #[must_use]
    pub fn new(platform: Platform, authenticator: Arc<dyn Authenticator>) -> Self {
        Self {
            platform,
            authenticator,
            attached: Arc::default(),
            changes: Arc::new(auth::Throttle::new(auth::DAY)),
            failures: Arc::new(auth::Throttle::new(auth::FAILURES_COUNT_FOR)),
            open: Arc::default(),
            slow_bodies: SlowBodies::default(),
            dashboard: None,
        }
    }

    /// Believes a client that shows this secret about the address of its browser. The secret gives no role.
    #[must_use]
    pub fn with_dashboard(mut self, secret: super::Secret) -> Self {
        self.dashboard = Some(secret).filter(|secret| !secret.expose().is_empty());
        self
    }

    /// The routes.
    pub fn into_router(self) -> Router {
        let platform = self.platform.clone();
        let status = status_route(VERSION, move || health(platform.clone()));
        // Anybody may ask for it, so it is written only once.
        let document = bytes::Bytes::from(openapi::document().to_string());
        let document = ([(header::CONTENT_TYPE, "application/json")], document);
        api::routes()
            .route("/ping", get(|| async {}))
            .route("/openapi.json", get(async move || document))
            .route("/ca-cert", get(routes::authority))
            .merge(unsupported::routes())
            .fallback(async || StatusCode::NOT_FOUND)
            .method_not_allowed_fallback(async |method: Method, uri: Uri| {
                Failure::new(
                    StatusCode::METHOD_NOT_ALLOWED,
                    "method_not_allowed",
                    format!("{} does not take {method}", uri.path()),
                )
            })
            .with_state(self.clone())
            .merge(status)
            .layer(middleware::map_response(in_envelope))
            .layer(middleware::from_fn_with_state(self, auth::authenticate))
    }
}

/// The platform, for whoever sent the request.
#[derive(Clone)]
pub(in crate::http) struct For(pub(in crate::http) Platform);

impl FromRequestParts<Server> for For {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _: &Server) -> Result<Self, StatusCode> {
        parts.extensions.remove().ok_or(StatusCode::UNAUTHORIZED)
    }
}

/// The value of a header; empty if it is missing or is no text.
fn header_text(headers: &HeaderMap, name: HeaderName) -> &str {
    let value = headers.get(name);
    value.and_then(|it| it.to_str().ok()).unwrap_or_default()
}

/// Puts axum's own refusals, such as of a query that it cannot read, into the JSON envelope that clients expect.
async fn in_envelope(response: Response) -> Response {
    let kind = response.headers().get(header::CONTENT_TYPE);
    let is_text = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/plain"));
    if !(is_text && response.status().is_client_error()) {
        return response;
    }
    match read_body(response.into_body(), MAX_JSON_BYTES).await {
        Ok(text) => {
            let text = String::from_utf8_lossy(&text);
            let why = text
                .strip_prefix("Failed to deserialize query string: ")
                .unwrap_or(&text);
            Failure::validation("", why).into_response()
        }
        Err(failure) => failure.into_response(),
    }
}

async fn health(platform: Platform) -> Health {
    // Cheap reads that need the store and the cell to answer.
    let reads = async {
        platform.store().app("flynn-controller").await?;
        platform.cluster().snapshot().await?;
        Ok::<_, crate::Error>(())
    };
    match reads.await {
        Ok(()) => Health::healthy(),
        Err(error) => Health::unhealthy(error.to_string()),
    }
}
