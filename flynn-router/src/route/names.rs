//! What a route is named by: an id, a domain, a path. Parsed once at the edge.

use std::{
    fmt,
    str::FromStr,
    sync::{Arc, LazyLock},
};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{RouteKind, invalid};
use crate::{Error, Result};

/// The identity of a route, written as its type and a number: `http/<uuid>`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RouteId {
    /// The kind of the route.
    pub kind: RouteKind,
    /// The part that is unique.
    pub uuid: Uuid,
}

impl RouteId {
    /// A new id.
    #[must_use]
    pub fn random(kind: RouteKind) -> Self {
        let uuid = Uuid::new_v4();
        Self { kind, uuid }
    }

    /// Parses an id such as `http/<uuid>`.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] says what is allowed.
    pub fn parse(id: &str) -> Result<Self> {
        let parse = || {
            let (kind, uuid) = id.split_once('/')?;
            let kinds = [
                RouteKind::Http,
                RouteKind::Tcp,
                RouteKind::Udp,
                RouteKind::Tls,
            ];
            let kind = kinds.into_iter().find(|known| known.as_str() == kind)?;
            let uuid = Uuid::parse_str(uuid).ok()?;
            Some(Self { kind, uuid })
        };
        parse().ok_or_else(|| {
            let what = format!("route id {id:?}");
            invalid(
                what,
                "a route id is its type and a number, as in http/<uuid>",
            )
        })
    }
}

/// The host a route answers for: a name, `*.` and a name for every host below it, or `*` for every host.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Domain(Arc<str>);

impl Domain {
    /// The longest domain, in bytes.
    pub const MAX_LEN: usize = 253;

    /// The name, without a copy of it.
    pub(crate) fn shared(&self) -> Arc<str> {
        Arc::clone(&self.0)
    }

    /// Every host that no other route names.
    #[must_use]
    pub fn any() -> Self {
        Self(Arc::from("*"))
    }

    /// Parses a domain. Upper case becomes lower case, a dot at the end is dropped.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] says what is allowed.
    pub fn parse(domain: impl AsRef<str>) -> Result<Self> {
        let given = domain.as_ref();
        if given == "*" {
            return Ok(Self::any());
        }
        let domain = given.strip_suffix('.').unwrap_or(given);
        let domain = domain.to_ascii_lowercase();
        let labels = domain.strip_prefix("*.").unwrap_or(&domain);
        let fits = domain.len() <= Self::MAX_LEN
            && labels.split('.').all(|label| {
                !label.is_empty()
                    && label.len() <= 63
                    && label
                        .bytes()
                        .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
            });
        if fits {
            Ok(Self(domain.into()))
        } else {
            Err(invalid(
                format!("domain {given:?}"),
                "a domain is a host name without a port, *.name for all hosts below it, or * for all hosts",
            ))
        }
    }

    /// The domain as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// A host that this domain answers for: the name itself, or a made-up one below a wildcard.
    pub(crate) fn sample_host(&self) -> String {
        match self.wildcard() {
            Some(parent) => format!("any.{parent}"),
            None => self.to_string(),
        }
    }

    /// The parent of a wildcard: `Some("a.b")` for `*.a.b`, `Some("")` for `*`, and `None` for a single host.
    #[must_use]
    pub fn wildcard(&self) -> Option<&str> {
        match self.0.strip_prefix('*') {
            Some("") => Some(""),
            Some(rest) => rest.strip_prefix('.'),
            None => None,
        }
    }
}

/// A path and everything below it; begins and ends with `/`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PathPrefix(Arc<str>);

impl PathPrefix {
    /// The longest prefix, in bytes, counting `/` and `%` three times: a store may have to escape them.
    pub const MAX_LEN: usize = 200;

    /// Every path.
    #[must_use]
    pub fn root() -> Self {
        // Most routes have this prefix, so they share one copy.
        static ROOT: LazyLock<Arc<str>> = LazyLock::new(|| Arc::from("/"));
        Self(Arc::clone(&ROOT))
    }

    /// Parses a prefix; a `/` is added at the end if there is none, and an empty text is every path.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] says what is allowed.
    pub fn parse(path: impl AsRef<str>) -> Result<Self> {
        let given = path.as_ref();
        if matches!(given, "" | "/") {
            return Ok(Self::root());
        }
        let path = if given.ends_with('/') {
            given.to_owned()
        } else {
            format!("{given}/")
        };
        let wrong = if !path.starts_with('/') {
            Some("begin with a slash")
        } else if path
            .bytes()
            .any(|b| !b.is_ascii_graphic() || b == b'?' || b == b'#')
        {
            Some("use visible ASCII without ? and #, other characters percent-encoded")
        } else if path.split('/').any(|s| s == "." || s == "..") || path.contains("//") {
            Some("leave out empty, . and .. segments")
        } else if escape(&path).len() > Self::MAX_LEN {
            Some("use a shorter path")
        } else {
            None
        };
        match wrong {
            None => Ok(Self(path.into())),
            Some(why) => Err(invalid(format!("path {given:?}"), why)),
        }
    }

    /// The prefix as text, with the `/` at its end.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A text with `/` escaped, so that it can be one segment of a key.
pub(crate) fn escape(text: &str) -> String {
    text.replace('%', "%25").replace('/', "%2F")
}

/// The text that [`escape`] was given.
pub(crate) fn unescape(segment: &str) -> String {
    segment.replace("%2F", "/").replace("%25", "%")
}

/// Prints and parses names; each has a method `parse`.
macro_rules! name_like {
    ($($name:ident),*) => {$(
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{self}")
            }
        }

        impl FromStr for $name {
            type Err = Error;

            fn from_str(text: &str) -> Result<Self> {
                Self::parse(text)
            }
        }
    )*};
}

name_like!(Domain, PathPrefix, RouteId);

impl fmt::Display for Domain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Display for PathPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Display for RouteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind, self.uuid)
    }
}
