//! From an error's envelope back to the error: the reverse of `From<Error> for Failure`.

use http::StatusCode;
use serde::Deserialize;
use serde_json::Value;

use crate::Error;

/// The error an envelope was made from. One that none of ours can have been made from is a protocol error.
pub(crate) fn rebuild(
    status: StatusCode,
    code: &str,
    message: String,
    detail: Option<&Value>,
) -> Error {
    known(code, &message, detail).unwrap_or_else(|| {
        if status.is_server_error() {
            Error::Unavailable {
                backend: "the store",
                why: format!("{status}: {message}"),
            }
        } else {
            Error::Protocol {
                why: format!("{status}: {message}"),
            }
        }
    })
}

/// The error an envelope was made from, if it was made from one of ours.
pub(crate) fn known(code: &str, message: &str, detail: Option<&Value>) -> Option<Error> {
    let sent = detail.and_then(|detail| Error::deserialize(detail).ok());
    sent.or_else(|| match code {
        "validation_error" | "syntax_error" | "request_body_too_big" => Some(Error::Invalid {
            what: "the request".to_owned(),
            why: message.to_owned(),
        }),
        // A request that did not arrive whole was not carried out.
        "service_unavailable" | "request_timeout" => Some(Error::Unavailable {
            backend: "the store",
            why: message.to_owned(),
        }),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        backend::{Key, LeaseId},
        http::Failure,
    };

    #[test]
    fn every_error_survives_the_way_over_the_wire() {
        let why = || "disk full".to_owned();
        for error in [
            Error::Conflict {
                key: Key::parse("a/b").unwrap(),
            },
            Error::LeaseLost {
                lease: LeaseId(u64::MAX),
            },
            Error::Invalid {
                what: "value".into(),
                why: why(),
            },
            Error::Unknown {
                operation: "the operation",
                after: Duration::from_millis(1500),
            },
            Error::Closed {
                backend: "the store",
            },
            Error::Storage {
                backend: "cluster",
                why: why(),
                source: None,
            },
        ] {
            let text = format!("{error:?}");
            let failure = Failure::from(error);
            let detail = failure.detail.as_ref();
            let rebuilt = rebuild(failure.status, &failure.code, failure.message, detail);
            assert_eq!(format!("{rebuilt:?}"), text);
        }
    }

    #[test]
    fn what_is_not_ours_is_unavailable_or_a_protocol_error() {
        let error = rebuild(StatusCode::BAD_GATEWAY, "", "upstream".into(), None);
        assert!(error.is_transient());
        let error = rebuild(StatusCode::IM_A_TEAPOT, "teapot", "short".into(), None);
        assert!(matches!(error, Error::Protocol { .. }));
    }
}
