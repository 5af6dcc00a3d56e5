//! The body of every error answer.

use std::borrow::Cow;

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{ClientError, Json};
use crate::Error;

/// An error answer: a status and `{"code","message","detail"?,"retry"}`.
///
/// `message` is one sentence for a person; `code` is for programs.
#[derive(Debug, Clone, PartialEq, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct Failure {
    /// The HTTP status. It is not part of the JSON, from which a failure is read with status 500.
    #[serde(skip, default = "server_error")]
    pub status: StatusCode,
    /// What happened, for programs: `object_not_found`, `validation_error`, ….
    #[serde(default)]
    pub code: Cow<'static, str>,
    /// What happened, for people.
    #[serde(default)]
    pub message: String,
    /// More for programs, for example `{"field": "name"}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<Value>,
    /// May the client send the same request again, with a chance to succeed?
    #[serde(default)]
    pub retry: bool,
}

fn server_error() -> StatusCode {
    StatusCode::INTERNAL_SERVER_ERROR
}

impl Failure {
    /// A failure without detail that a retry cannot mend.
    #[must_use]
    pub fn new(
        status: StatusCode,
        code: impl Into<Cow<'static, str>>,
        message: impl Into<String>,
    ) -> Self {
        Self {
            status,
            code: code.into(),
            message: message.into(),
            detail: None,
            retry: false,
        }
    }

    /// 404: the object does not exist. (The controller answers a bare 404 instead: [`StatusCode::NOT_FOUND`].)
    #[must_use]
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "object_not_found", message)
    }

    /// 409: the object exists already.
    #[must_use]
    pub fn exists(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, "object_exists", message)
    }

    /// 409: the object is not in a state that allows this.
    #[must_use]
    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, "conflict", message)
    }

    /// 412: it changed since the caller looked.
    #[must_use]
    pub fn precondition(message: impl Into<String>) -> Self {
        Self::new(
            StatusCode::PRECONDITION_FAILED,
            "precondition_failed",
            message,
        )
    }

    /// 400: a field is not acceptable; the message is `<field> <text>`.
    #[must_use]
    pub fn validation(field: &str, text: &str) -> Self {
        let failure = |message| Self::new(StatusCode::BAD_REQUEST, "validation_error", message);
        match field {
            "" => failure(text.to_owned()),
            _ => failure(format!("{field} {text}")).with_detail(json!({ "field": field })),
        }
    }

    /// 503: certainly not carried out; try again.
    #[must_use]
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "service_unavailable",
            message,
        )
        .with_retry()
    }

    /// 500: something only the log can tell; the cause is logged here and not shown to the caller.
    ///
    /// An [`Error::Storage`] among the causes is shown: it names a remedy, as for a full store.
    #[must_use]
    pub fn unknown(cause: &(dyn std::error::Error + 'static)) -> Self {
        tracing::error!(cause, "request failed");
        let storage = std::iter::successors(Some(cause), |&cause| cause.source())
            .find(|cause| matches!(cause.downcast_ref::<Error>(), Some(Error::Storage { .. })));
        if let Some(storage) = storage {
            return Self::new(server_error(), "storage_error", storage.to_string());
        }
        Self::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "unknown_error",
            "Something went wrong",
        )
    }

    /// With a detail for programs.
    #[must_use]
    pub fn with_detail(mut self, detail: Value) -> Self {
        self.detail = Some(detail);
        self
    }

    /// Says that the same request may succeed later.
    #[must_use]
    pub fn with_retry(mut self) -> Self {
        self.retry = true;
        self
    }

    /// This answer as a client's error.
    pub(super) fn received(self) -> ClientError {
        ClientError::Status {
            status: self.status,
            code: self.code.into_owned(),
            message: self.message,
            detail: self.detail,
            retry: self.retry,
        }
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.status, Json(self)).into_response()
    }
}

/// The detail is the error itself, for a client that knows it.
impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let (status, code) = match error {
            Error::Conflict { .. } => (StatusCode::CONFLICT, "conflict"),
            Error::LeaseLost { .. } => (StatusCode::GONE, "lease_lost"),
            Error::NotFound { .. } => (StatusCode::NOT_FOUND, "object_not_found"),
            Error::Exists { .. } => (StatusCode::CONFLICT, "object_exists"),
            Error::Invalid { .. } => (StatusCode::BAD_REQUEST, "validation_error"),
            Error::Denied { .. } => (StatusCode::FORBIDDEN, "unauthorized"),
            Error::Unavailable { .. } => (StatusCode::SERVICE_UNAVAILABLE, "service_unavailable"),
            Error::Unknown { .. } => (StatusCode::GATEWAY_TIMEOUT, "unknown_outcome"),
            Error::Closed { .. } => (StatusCode::SERVICE_UNAVAILABLE, "closed"),
            Error::Storage { .. } => (StatusCode::INTERNAL_SERVER_ERROR, "storage_error"),
            Error::Protocol { .. } => (StatusCode::BAD_GATEWAY, "protocol_error"),
        };
        Self {
            status,
            code: code.into(),
            message: error.to_string(),
            detail: serde_json::to_value(&error).ok(),
            retry: error.is_transient(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("the cell's store failed")]
    struct Wrapped {
        source: crate::BoxError,
    }

    #[test]
    fn a_storage_error_is_shown_through_other_errors_and_nothing_else_is() {
        let shown = |error: Error| {
            let source = Box::new(error);
            Failure::unknown(&Wrapped { source }).message
        };
        let full = Error::Storage {
            backend: "etcd",
            why: "it is full".to_owned(),
            source: None,
        };
        assert_eq!(shown(full), "etcd storage: it is full");
        let why = "a secret".to_owned();
        assert_eq!(shown(Error::Protocol { why }), "Something went wrong");
    }
}
