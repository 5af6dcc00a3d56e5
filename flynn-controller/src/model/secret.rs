//! The requests that seal a value and reveal one.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{empty_is_none, is_empty, opaque_debug};

/// The value of a [secret variable](crate::secret), clear or sealed. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SecretValue {
    /// The value.
    pub value: String,
}

opaque_debug!(SecretValue);

/// Where to look for the variable that is to be revealed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Reveal {
    /// Among the variables of this process type, instead of those of all types.
    #[serde(deserialize_with = "empty_is_none", skip_serializing_if = "is_empty")]
    pub process_type: Option<String>,
}
