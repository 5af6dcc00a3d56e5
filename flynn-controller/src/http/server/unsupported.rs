//! Routes of the original Flynn that this platform lacks. Each answer says what to do instead.

use axum::{Router, routing::any};
use flynn_discovery::http::Failure;
use http::StatusCode;

use super::Server;

pub(super) fn routes() -> Router<Server> {
    let paths = [
        ("/domain", DOMAIN),
        ("/backup", BACKUP),
        ("/apps/{app}/gc", GARBAGE),
    ];
    let mut routes = Router::new();
    for (path, why) in paths {
        routes = routes.route(path, any(async move || unsupported(why)));
    }
    routes
}

fn unsupported(why: &str) -> Failure {
    Failure::new(StatusCode::NOT_IMPLEMENTED, "not_implemented", why)
}

const DOMAIN: &str =
    "the platform keeps its domain: give an app another one with `flynn route add http DOMAIN`";
/// What the original saves with `flynn cluster backup`.
pub(super) const BACKUP: &str =
    "the platform is saved on one of its servers: type `flynn-host backup FILE` there";
const GARBAGE: &str = "old releases are deleted without being asked: `flynn meta set gc.max_inactive_slug_releases=N` says how many stay";
