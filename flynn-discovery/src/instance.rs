//! One running copy of a service.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Error, InstanceId, Result};

/// One running copy of a service: where it listens and what it says about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// Its identity; registering the same id again replaces the earlier registration.
    pub id: InstanceId,
    /// `host:port` (IPv6 addresses in brackets).
    pub addr: String,
    /// The protocol spoken at `addr`: `tcp`, `http`, ….
    pub proto: String,
    /// Attributes, free to choose.
    #[serde(default, rename = "meta", deserialize_with = "null_is_empty")]
    pub attributes: BTreeMap<String, String>,
    /// Position in the order of registration; the lowest is the oldest. Set by the registry; 0 before.
    #[serde(default, rename = "index", skip_serializing_if = "is_zero")]
    pub created: u64,
}

impl Instance {
    /// An instance without attributes, at `addr` (`host:port`), which speaks `proto`.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when `id` is not an [`InstanceId`], or `addr` names no host, as in `:8080`.
    pub fn new(
        id: impl Into<String>,
        addr: impl Into<String>,
        proto: impl Into<String>,
    ) -> Result<Self> {
        let addr: String = addr.into();
        if addr.starts_with(':') {
            return Err(Error::Invalid {
                what: format!("address {addr:?}"),
                why: "write it as host:port, with a host that others can reach".to_owned(),
            });
        }
        Ok(Self {
            id: InstanceId::parse(id)?,
            addr,
            proto: proto.into(),
            attributes: BTreeMap::new(),
            created: 0,
        })
    }

    /// With one more attribute.
    #[must_use]
    pub fn with_attribute(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.attributes.insert(name.into(), value.into());
        self
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
fn is_zero(n: &u64) -> bool {
    *n == 0
}

/// Go clients send `null` for an empty map.
fn null_is_empty<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_without_a_host_is_refused() {
        let error = Instance::new("a", ":8080", "http").unwrap_err();
        assert!(error.to_string().contains("host:port"), "{error}");
        Instance::new("a", "[::1]:8080", "http").unwrap();
    }
}
