//! Names, parsed once at the edge.

use std::{fmt, str::FromStr, sync::Arc};

use serde::{Deserialize, Serialize};

use crate::{Error, Result};

/// The name of a service: lower-case letters, digits and dashes, at most [`ServiceName::MAX_LEN`] bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ServiceName(Arc<str>);

impl ServiceName {
    /// The longest name, in bytes.
    pub const MAX_LEN: usize = 128;

    /// Parses a name.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] says which characters are allowed.
    pub fn parse(name: impl Into<String>) -> Result<Self> {
        let name = name.into();
        let fits = !name.is_empty()
            && name.len() <= Self::MAX_LEN
            && name
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
        if fits {
            Ok(Self(name.into()))
        } else {
            Err(Error::Invalid {
                what: format!("service name {name:?}"),
                why: format!("use 1 to {} of a-z, 0-9 and dashes", Self::MAX_LEN),
            })
        }
    }

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The identity of an instance within its service: 1 to 128 of letters, digits, `-`, `_` and `.`; not `.` or `..`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct InstanceId(Arc<str>);

impl InstanceId {
    /// Parses an id.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] says which characters are allowed.
    pub fn parse(id: impl Into<String>) -> Result<Self> {
        let id = id.into();
        // An id is a segment of a key, where the two names of directories have no place.
        let fits = !matches!(&*id, "" | "." | "..")
            && id.len() <= 128
            && id
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
        if fits {
            Ok(Self(id.into()))
        } else {
            Err(Error::Invalid {
                what: format!("instance id {id:?}"),
                why: "use 1 to 128 of letters, digits, '-', '_' and '.', but not '.' or '..'"
                    .to_owned(),
            })
        }
    }

    /// The id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Conversions from and to text, for a type that holds an `Arc<str>` and has `parse`.
macro_rules! text_like {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
        impl FromStr for $name {
            type Err = Error;
            fn from_str(text: &str) -> Result<Self> {
                Self::parse(text)
            }
        }
        impl TryFrom<String> for $name {
            type Error = Error;
            fn try_from(text: String) -> Result<Self> {
                Self::parse(text)
            }
        }
        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.0.as_ref().to_owned()
            }
        }
    )*};
}
pub(crate) use text_like;

text_like!(ServiceName, InstanceId);
