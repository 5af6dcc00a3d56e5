//! The terms in which a policy says what a caller may do with the store.

use serde::Deserialize;

use super::Key;

/// A kind of access to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access {
    /// They are read, watched or compared.
    Read,
    /// They are written.
    Write,
    /// They are deleted.
    Delete,
}

/// A further condition for a change, beside the right to change its key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Claim {
    /// No further condition.
    Nothing,
    /// The caller's host must own this key: its value is a JSON object whose field `host` names that
    /// host. If this is the changed key itself, it may also be absent.
    Named(Key),
    /// This key must exist.
    Exists(Key),
    /// The value is not allowed under this key: the change is denied.
    Other,
}

impl Claim {
    /// The host that owns a [named](Self::Named) key with this value.
    ///
    /// Use no other parser to learn the owner: a host can write a value that two parsers read differently.
    #[must_use]
    pub fn owner(value: &[u8]) -> Option<String> {
        let owner: Owner = serde_json::from_slice(value).ok()?;
        Some(owner.host)
    }
}

/// The field of a value that names its owner.
#[derive(Deserialize)]
struct Owner {
    host: String,
}
