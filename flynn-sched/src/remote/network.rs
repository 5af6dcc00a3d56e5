//! The network of a cell whose jobs have addresses of their own: who has which, and who may talk to whom.
//!
//! | Key below `network/` | Value | Written by |
//! |---|---|---|
//! | `range` | the range that all addresses are from | the first host |
//! | `subnets/<address>` | the host whose jobs have addresses of it, and how other machines reach them; leased | that host |
//! | `namespaces/<namespace>/jobs/<address>` | nothing, leased | the host of that job |
//! | `namespaces/<namespace>/links/<other>` | nothing | whoever links two namespaces, in both directions |
//!
//! A host follows all namespaces with one watch. Its rules name only its own jobs and those that may talk to them.

use std::{collections::BTreeSet, net::Ipv4Addr};

use flynn_discovery::backend::{Claim, Entry, Key, Prefix};

use super::worker_key;
use crate::{HostId, Namespace};

/// A key of the cell's network.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum NetworkKey {
    /// The range that all addresses are from.
    Range,
    /// A host's part of it, by its first address.
    Subnet(Ipv4Addr),
    /// A job of the namespace has this address.
    Job(Namespace, Ipv4Addr),
    /// Jobs of the first namespace may talk to those of the second.
    Link(Namespace, Namespace),
}

impl NetworkKey {
    /// The subnets of all hosts.
    #[must_use]
    pub fn subnets() -> Prefix {
        prefix("network/subnets/".to_owned())
    }

    /// The jobs and links of all namespaces.
    #[must_use]
    pub fn namespaces() -> Prefix {
        prefix("network/namespaces/".to_owned())
    }

    /// The links of a namespace.
    #[must_use]
    pub fn links(namespace: &Namespace) -> Prefix {
        prefix(format!("network/namespaces/{namespace}/links/"))
    }

    /// The two keys that let jobs of two namespaces talk to each other.
    #[must_use]
    pub fn link(a: &Namespace, b: &Namespace) -> [Key; 2] {
        [(a, b), (b, a)].map(|(from, to)| Self::Link(from.clone(), to.clone()).key())
    }

    /// As the store's key.
    #[must_use]
    #[expect(clippy::missing_panics_doc, reason = "its parts are segments")]
    pub fn key(&self) -> Key {
        let key = match self {
            Self::Range => "network/range".to_owned(),
            Self::Subnet(first) => format!("network/subnets/{first}"),
            Self::Job(namespace, addr) => format!("network/namespaces/{namespace}/jobs/{addr}"),
            Self::Link(from, to) => format!("network/namespaces/{from}/links/{to}"),
        };
        Key::parse(key).expect("namespaces and addresses are segments")
    }

    /// Reads a key; `None` for others, such as those of a later version of this program.
    #[must_use]
    pub fn parse(key: &Key) -> Option<Self> {
        let segments: Vec<&str> = key.as_str().strip_prefix("network/")?.split('/').collect();
        Some(match segments[..] {
            ["range"] => Self::Range,
            ["subnets", first] => Self::Subnet(first.parse().ok()?),
            ["namespaces", of, "jobs", addr] => {
                Self::Job(Namespace::parse(of).ok()?, addr.parse().ok()?)
            }
            ["namespaces", of, "links", to] => {
                Self::Link(Namespace::parse(of).ok()?, Namespace::parse(to).ok()?)
            }
            _ => return None,
        })
    }
}

/// The addresses that servers have in their `subnets`. `workers` are the entries below `cell/workers/`; read them after the
/// subnets, so that no new worker passes for a server.
#[must_use]
pub fn server_gateways(subnets: &[Entry], workers: &[Entry]) -> BTreeSet<Ipv4Addr> {
    let gateway = |subnet: &Entry| {
        let Some(NetworkKey::Subnet(first)) = NetworkKey::parse(&subnet.key) else {
            return None;
        };
        let mark = worker_key(&HostId::parse(Claim::owner(&subnet.value)?).ok()?);
        let is_server = workers.iter().all(|worker| worker.key != mark);
        let [a, b, c, _] = first.octets();
        is_server.then_some(Ipv4Addr::new(a, b, c, 1))
    };
    subnets.iter().filter_map(gateway).collect()
}

fn prefix(text: String) -> Prefix {
    Prefix::parse(text).expect("namespaces are segments")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_read_as_it_was_written() {
        let name = |text| Namespace::parse(text).unwrap();
        let addr = Ipv4Addr::new(10, 213, 5, 2);
        for key in [
            NetworkKey::Range,
            NetworkKey::Subnet(addr),
            NetworkKey::Job(name("a"), addr),
            NetworkKey::Link(name("a"), name("b")),
        ] {
            assert_eq!(NetworkKey::parse(&key.key()), Some(key));
        }
        let later = Key::parse("network/namespaces/a/names/b").unwrap();
        assert_eq!(NetworkKey::parse(&later), None);
    }
}
