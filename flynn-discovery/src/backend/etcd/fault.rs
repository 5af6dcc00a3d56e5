//! The errors of etcd's client, as ours.

use super::NAME;
use crate::Error;

/// Why a request failed, by what can be done about it.
#[derive(Debug)]
pub(super) enum Fault {
    /// It was certainly not carried out; a retry may succeed.
    NotDone(String),
    /// It may have been carried out.
    InDoubt(String),
    LeaseGone,
    /// The answer does not fit into a message.
    TooLarge(String),
    Invalid(String),
    Denied(String),
    /// An operator must act.
    Full,
    /// etcd lacks changes that this client has seen.
    Lost,
    /// etcd has compacted the requested revision.
    Compacted(String),
}

impl Fault {
    pub(super) fn of(error: etcd_client::Error) -> Self {
        let why = error.to_string();
        match error {
            etcd_client::Error::GRpcStatus(status) => {
                let said = status.message();
                let is = |part: &str| said.contains(part);
                match status.code() as i32 {
                    _ if is("lease not found") => Self::LeaseGone,
                    _ if is("has been compacted") => Self::Compacted(why),
                    _ if is("database space exceeded") => Self::Full,
                    PERMISSION_DENIED | UNAUTHENTICATED => Self::Denied(why),
                    INVALID_ARGUMENT if is("auth") || is("user") => Self::Denied(why),
                    INVALID_ARGUMENT => Self::Invalid(why),
                    OUT_OF_RANGE => Self::TooLarge(why),
                    RESOURCE_EXHAUSTED if is("larger than max") => Self::TooLarge(why),
                    _ if is("no leader") || is("too many requests") => Self::NotDone(why),
                    _ if was_refused(&status) => Self::NotDone(why),
                    _ => Self::InDoubt(why),
                }
            }
            etcd_client::Error::LeaseKeepAliveError(why) if why.contains("not found") => {
                Self::LeaseGone
            }
            etcd_client::Error::TransportError(_) => Self::NotDone(why),
            etcd_client::Error::InvalidArgs(_) | etcd_client::Error::InvalidUri(_) => {
                Self::Invalid(why)
            }
            _ => Self::InDoubt(why),
        }
    }

    /// Whatever became of the login, the request was not carried out.
    pub(super) fn of_login(error: etcd_client::Error) -> Self {
        match Self::of(error) {
            Self::InDoubt(why) => Self::NotDone(why),
            fault => fault,
        }
    }

    /// The error of a request that changes nothing, or that may be repeated without harm.
    pub(super) fn certain(self) -> Error {
        match self {
            Self::NotDone(why) | Self::InDoubt(why) | Self::Compacted(why) => unavailable(why),
            Self::LeaseGone => Error::Protocol {
                why: "etcd spoke of a lease where there is none".to_owned(),
            },
            Self::TooLarge(why) | Self::Invalid(why) => Error::Invalid {
                what: "a request to etcd".to_owned(),
                why,
            },
            Self::Denied(why) => Error::Denied { why },
            Self::Full => Error::Storage {
                backend: NAME,
                why: "etcd is full: before you restart any client, compact and defragment it, disarm its alarm, and start it with --auto-compaction-retention".to_owned(),
                source: None,
            },
            Self::Lost => Error::Storage {
                backend: NAME,
                why: "etcd has lost changes that it had acknowledged: put its newest data back if you have them, then restart every program that connects to it".to_owned(),
                source: None,
            },
        }
    }
}

/// Did no server take the connection?
fn was_refused(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut source = Some(error);
    while let Some(error) = source {
        if let Some(io) = error.downcast_ref::<std::io::Error>()
            && io.kind() == std::io::ErrorKind::ConnectionRefused
        {
            return true;
        }
        source = error.source();
    }
    false
}

fn unavailable(why: String) -> Error {
    Error::Unavailable { backend: NAME, why }
}

// Codes of gRPC.
const INVALID_ARGUMENT: i32 = 3;
const PERMISSION_DENIED: i32 = 7;
const RESOURCE_EXHAUSTED: i32 = 8;
const OUT_OF_RANGE: i32 = 11;
const UNAUTHENTICATED: i32 = 16;
