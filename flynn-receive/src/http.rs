//! The receiver's HTTP API. Callers authenticate with a token or key of the controller.
//!
//! It speaks plain HTTP, as the controller does: the routers have the certificate, and speak TLS with clients.

mod git;
mod upload;
pub(crate) mod webhook;

use std::{collections::HashMap, sync::Arc, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use flynn_controller::http::{Client, OpenRequests};
use flynn_discovery::http::{Client as Http, Failure, SlowBodies, presented_key, unauthorized};
use http::{StatusCode, header};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{push::Pushes, pusher::Pusher, registry::Registry};

/// The state of the handlers.
#[derive(Debug)]
pub(crate) struct Api {
    pub(crate) pushes: Arc<Pushes>,
    pub(crate) registry: Option<Registry>,
    /// Apps whose webhook was called and that wait for their turn, by id; with the person who asked for the build, if one did.
    pub(crate) waiting: Mutex<HashMap<String, Option<Pusher>>>,
    /// The permits for webhooks' clones, by the account that has set them.
    pub(crate) clones: Mutex<HashMap<Option<String>, Arc<Semaphore>>>,
    /// A permit for each byte that calls of webhooks may hold in memory.
    pub(crate) buffered: Semaphore,
    pub(crate) slow_calls: SlowBodies,
    /// Cancelled when the receiver shuts down.
    pub(crate) closing: CancellationToken,
    /// The work begun for clients. It ends when they leave, or the receiver shuts down.
    pub(crate) tasks: TaskTracker,
}

/// The routes of the API.
pub(crate) fn router(api: Arc<Api>, controller: Http) -> Router {
    let routes = Router::new()
        .route("/{repository}/info/refs", get(git::offer))
        .route("/{repository}/git-receive-pack", post(git::receive))
        .route("/apps/{app}/check", post(upload::check))
        .route("/apps/{app}/deploy", post(upload::deploy))
        .route("/apps/{app}/image", post(upload::deploy_image))
        .route(
            "/apps/{app}/webhook",
            get(webhook::show).put(webhook::set).delete(webhook::remove),
        )
        .route("/apps/{app}/webhook/deploy", post(webhook::deploy))
        .with_state(Arc::clone(&api));
    let images = api.registry.clone().map(Registry::guarded_router);
    let routes = routes.merge(images.unwrap_or_default());
    // Webhooks are authenticated by their signature.
    let signed = Router::new()
        .route("/webhooks/{app}", post(webhook::called))
        .with_state(api);
    guarded(routes, controller).merge(signed)
}

/// Requires a token or key of the controller, as the password of any user. Handlers find the [`Pusher`] and its rights in an
/// [`Extension`](axum::Extension).
pub(crate) fn guarded(routes: Router, controller: Http) -> Router {
    let guard = Arc::new(Guard {
        controller,
        lookups: Semaphore::new(MAX_LOOKUPS),
        open: OpenRequests::default(),
    });
    routes.layer(middleware::from_fn_with_state(guard, authenticate))
}

/// The state of [`authenticate`].
struct Guard {
    controller: Http,
    lookups: Semaphore,
    open: OpenRequests,
}

async fn authenticate(
    State(guard): State<Arc<Guard>>,
    mut request: Request,
    next: Next,
) -> Response {
    // A browser remembers a token that was typed into its prompt, and adds it to the requests of any page.
    if request.headers().contains_key(header::ORIGIN) {
        let why = "web pages may not call the receiver: use git, docker or flynn";
        return Failure::new(StatusCode::FORBIDDEN, "unauthorized", why).into_response();
    }
    let Some(key) = presented_key(request.headers()) else {
        return unauthorized();
    };
    let controller = Client::over(guard.controller.clone().with_key(key));
    let Ok(lookup) = timeout(LOOKUP_WAIT, guard.lookups.acquire()).await else {
        return Failure::unavailable("too many keys are being checked: try again").into_response();
    };
    let rights = match controller.rights().await {
        Ok(rights) => rights,
        Err(error) if error.status() == Some(StatusCode::UNAUTHORIZED) => return unauthorized(),
        Err(error) => {
            let why = format!("your key cannot be checked at present: {error}");
            return Failure::unavailable(why).into_response();
        }
    };
    drop(lookup);
    let open = match guard.open.add(&rights) {
        Ok(open) => open,
        Err(failure) => return failure.into_response(),
    };
    let pusher = Pusher {
        name: rights.name.clone(),
        controller,
        may_set_limits: true,
    };
    request.extensions_mut().insert(rights);
    request.extensions_mut().insert(pusher);
    // The request counts until its answer is sent. `map_err` keeps the length of the body; a stream would lose it.
    let counted = move |error| {
        let _ = &open;
        error
    };
    let response = next.run(request).await;
    response.map(|body| Body::new(body.map_err(counted)))
}

/// How many keys are checked at once. The controller takes 128 from our address, and the pushes under way need some of those.
const MAX_LOOKUPS: usize = 32;
/// How long a request waits for its turn to be checked.
const LOOKUP_WAIT: Duration = Duration::from_secs(5);
