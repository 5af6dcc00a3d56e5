//! The size limits of a backend, and their check.

use std::{collections::HashSet, time::Duration};

use serde::{Deserialize, Serialize};

use super::{Compare, Op};
use crate::{Error, Result};

/// How much fits into one transaction of a backend, and how short a lease can be. Callers split their work by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The most compares and ops in one commit, together.
    pub ops: usize,
    /// The most bytes of keys and values in one commit.
    pub commit_bytes: usize,
    /// The longest value, in bytes.
    pub value_bytes: usize,
    /// The shortest lease.
    #[serde(with = "super::milliseconds", rename = "min_ttl_ms")]
    pub min_ttl: Duration,
}

impl Limits {
    /// The limits that every backend supports.
    pub const LEAST: Self = Self {
        ops: 128,
        commit_bytes: 900 * 1024,
        value_bytes: 896 * 1024,
        min_ttl: Duration::from_secs(2),
    };

    /// The limits of stores that keep their state in a [`KvState`](super::kv::KvState): whole transactions must fit into
    /// memory, and into one message, several times over.
    #[must_use]
    pub const fn of_memory(min_ttl: Duration) -> Self {
        Self {
            ops: 4096,
            commit_bytes: 8 * 1024 * 1024,
            value_bytes: 1024 * 1024,
            min_ttl,
        }
    }

    /// Refuses a transaction over a limit, or with two ops on one key. Call it before the transaction is sent or
    /// logged: replicas apply it without checking.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] names the limit.
    pub fn check(&self, compares: &[Compare], ops: &[Op]) -> Result<()> {
        let refuse = |what: String, why: String| Err(Error::Invalid { what, why });
        let count = compares.len() + ops.len();
        if count > self.ops {
            return refuse(
                format!("a transaction of {count} compares and ops"),
                format!("at most {} are allowed: split it", self.ops),
            );
        }
        let mut bytes: usize = compares.iter().map(|c| c.key.as_str().len()).sum();
        let mut keys = HashSet::with_capacity(ops.len());
        for op in ops {
            let key = op.key();
            let len = match op {
                Op::Put { value, .. } => value.len(),
                Op::Delete { .. } => 0,
            };
            if len > self.value_bytes {
                return refuse(
                    format!("the value of {key}, {len} bytes"),
                    format!(
                        "a value has at most {} bytes: keep large data elsewhere",
                        self.value_bytes
                    ),
                );
            }
            if !keys.insert(key) {
                return refuse(
                    format!("a transaction with two ops on {key}"),
                    "one transaction changes a key at most once".to_owned(),
                );
            }
            bytes += key.as_str().len() + len;
        }
        if bytes > self.commit_bytes {
            return refuse(
                format!("a transaction of {bytes} bytes"),
                format!("at most {} are allowed: split it", self.commit_bytes),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::Key;

    #[test]
    fn limits_are_named() {
        let limits = Limits::of_memory(Duration::ZERO);
        let put = |key: &str, len: usize| Op::put(Key::parse(key).unwrap(), vec![b'x'; len]);
        let refused = |ops: Vec<Op>| limits.check(&[], &ops).unwrap_err().to_string();
        assert_eq!(
            refused((0..4097).map(|i| put(&i.to_string(), 1)).collect()),
            "a transaction of 4097 compares and ops: at most 4096 are allowed: split it"
        );
        assert_eq!(
            refused(vec![put("a", (1 << 20) + 1)]),
            "the value of a, 1048577 bytes: a value has at most 1048576 bytes: keep large data elsewhere"
        );
        assert_eq!(
            refused((0..8).map(|i| put(&i.to_string(), 1 << 20)).collect()),
            "a transaction of 8388616 bytes: at most 8388608 are allowed: split it"
        );
        assert_eq!(
            refused(vec![put("a", 1), put("a", 1)]),
            "a transaction with two ops on a: one transaction changes a key at most once"
        );
    }
}
