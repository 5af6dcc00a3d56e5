//! Errors of the controller as answers: one place where a kind of error becomes a status.

use axum::response::{IntoResponse, Response};
use flynn_discovery::http::Failure;
use http::StatusCode;

use super::unsupported::BACKUP;
use crate::Error;

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        match self {
            // The original's `flynn cluster backup` saves this app's database, and would only say that something is not found.
            Self::NotFound { what } if what == "app postgres" => {
                Failure::not_found(format!("{what} does not exist; {BACKUP}")).into_response()
            }
            // Existing clients take a bare 404 for "does not exist" and one with an envelope for something else.
            Self::NotFound { .. } => StatusCode::NOT_FOUND.into_response(),
            error => failure(error).into_response(),
        }
    }
}

/// The envelope of an error.
pub(in crate::http) fn failure(error: Error) -> Failure {
    match error {
        Error::NotFound { .. } => Failure::not_found(error.to_string()),
        Error::Forbidden { why } => Failure::new(StatusCode::FORBIDDEN, "unauthorized", why),
        Error::Exists { .. } => Failure::exists(error.to_string()),
        Error::DuplicateRoute { ref route } => {
            let detail = serde_json::to_value(route).expect("a route is JSON");
            Failure::conflict(error.to_string()).with_detail(detail)
        }
        Error::Conflict { .. } => Failure::conflict(error.to_string()),
        Error::Invalid { field, why } => Failure::validation(field.unwrap_or_default(), &why),
        Error::Contended { .. } => Failure::conflict(error.to_string()).with_retry(),
        Error::Unavailable { why } => Failure::unavailable(why),
        Error::Lagged => Failure::unavailable(error.to_string()),
        Error::Store(source) => source.into(),
        Error::Cluster(source) => match source {
            flynn_sched::Error::Invalid { .. } => Failure::validation("", &source.to_string()),
            flynn_sched::Error::Conflict { .. } => {
                Failure::conflict(source.to_string()).with_retry()
            }
            _ if source.is_transient() => unavailable("the cell", &source),
            _ => Failure::unknown(&source),
        },
        Error::Routes(source) => {
            if source.is_transient() {
                unavailable("the routes", &source)
            } else {
                Failure::unknown(&source)
            }
        }
        Error::ClaimLost { .. } | Error::Damaged { .. } => Failure::unknown(&error),
    }
}

/// The answer to a transient error. If the store is the cause, its message is shown: it may name a remedy, as for a full disk.
fn unavailable(what: &str, error: &dyn std::error::Error) -> Failure {
    let cause = error.source();
    match cause.and_then(|it| it.downcast_ref::<flynn_discovery::Error>()) {
        Some(cause) => Failure::unavailable(cause.to_string()),
        None => Failure::unavailable(format!("{what} cannot be reached just now")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_of_the_store_is_named_through_errors_of_the_cell_and_of_routes() {
        let full = || flynn_discovery::Error::Unavailable {
            backend: "raft",
            why: "no space is left: make room".to_owned(),
        };
        let of_cell = Error::Cluster(flynn_sched::Error::Store {
            operation: "committing a transaction",
            is_transient: true,
            source: Box::new(full()),
        });
        let of_routes = Error::Routes(flynn_router::Error::Discovery {
            operation: "adding a route",
            source: full(),
        });
        for error in [of_cell, of_routes] {
            assert_eq!(failure(error), Failure::unavailable(full().to_string()));
        }
    }
}
