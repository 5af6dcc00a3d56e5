//! Log drains: where the lines of an app, or of all apps, are sent.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Time, is_empty, opaque_debug};

/// A drain to add. `Debug` leaves out everything: the URL may hold a password.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NewDrain {
    /// Where the lines go: `syslog://HOST`, `syslog+tls://HOST`, `https://USER:PASSWORD@HOST/PATH`,
    /// `elasticsearch+https://USER:PASSWORD@HOST/INDEX`, `s3://KEY:SECRET@BUCKET/PREFIX?region=…&endpoint=…`, or `file:NAME`.
    pub url: String,
    /// Only lines of these process types; empty for all. The routers' lines about an app have the type `router`.
    pub process_types: Vec<String>,
    /// Only lines that contain this text.
    pub text: String,
    /// The only authorities to trust about the receiver, in PEM; empty for those of the hosts' systems.
    pub authority: String,
    /// Name apps by their ids, not by their names.
    pub use_ids: bool,
    /// Put this text and a space before each line, such as the token of a log service.
    pub prefix: String,
}

opaque_debug!(NewDrain);

/// A drain, without its credentials. Lines are counted before the filter by text.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Drain {
    /// Its identity.
    pub id: String,
    /// The id of its app; empty if it has the lines of all apps.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub app: String,
    /// Its URL, without the parts that may hold credentials.
    pub url: String,
    /// Only lines of these process types; empty for all.
    pub process_types: Vec<String>,
    /// Only lines that contain this text.
    pub text: String,
    /// When it was added.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_at: Option<Time>,
    /// How many lines wait to be sent. This and the following fields are only filled in lists.
    pub lag_lines: u64,
    /// How many lines were deleted from full logs before they were sent, or were refused by the receiver.
    pub dropped_lines: u64,
    /// Did the last attempt of any host fail?
    #[serde(skip_serializing_if = "is_empty")]
    pub failing: bool,
    /// The last error, with the name of its host.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub last_error: String,
    /// The time of that error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error_at: Option<Time>,
    /// Hosts that did not answer: their lines are not counted here.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub silent_hosts: Vec<String>,
}
