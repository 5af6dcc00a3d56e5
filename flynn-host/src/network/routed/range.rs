//! Ranges of addresses, and the subnets of hosts in them.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use crate::Error;

/// The addresses that a cell's jobs have, such as `10.213.0.0/16`. Each host has a subnet of 256.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AddressRange {
    first: Ipv4Addr,
    prefix_len: u8,
}

impl AddressRange {
    /// For 256 hosts, where few networks are.
    pub const DEFAULT: Self = Self {
        first: Ipv4Addr::new(10, 213, 0, 0),
        prefix_len: 16,
    };

    /// How many hosts it has room for.
    #[must_use]
    pub fn hosts(self) -> u32 {
        1 << (24 - self.prefix_len)
    }

    /// Its first address, and the length of its prefix.
    #[must_use]
    pub fn network(self) -> (Ipv4Addr, u8) {
        (self.first, self.prefix_len)
    }

    /// Is it one of them?
    #[must_use]
    pub fn contains(self, addr: IpAddr) -> bool {
        let IpAddr::V4(addr) = addr else { return false };
        (u32::from(addr) ^ u32::from(self.first)) >> (32 - self.prefix_len) == 0
    }

    /// The first address of a host's subnet.
    pub(super) fn subnet(self, number: u32) -> Ipv4Addr {
        (u32::from(self.first) + ((number % self.hosts()) << 8)).into()
    }
}

/// The address with this last number in the subnet of `addr`.
pub(super) fn host(addr: Ipv4Addr, number: u8) -> Ipv4Addr {
    let [a, b, c, _] = addr.octets();
    [a, b, c, number].into()
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.prefix_len)
    }
}

impl FromStr for AddressRange {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = || {
            let (first, prefix_len) = text.split_once('/')?;
            let (first, prefix_len): (Ipv4Addr, u8) =
                (first.parse().ok()?, prefix_len.parse().ok()?);
            let is_range = (8..=24).contains(&prefix_len)
                && u32::from(first).trailing_zeros() >= u32::from(32 - prefix_len);
            is_range.then_some(Self { first, prefix_len })
        };
        parse().ok_or_else(|| {
            Error::invalid(
                format!("range of addresses {text:?}"),
                "use the first address and a length from 8 to 24, as in 10.213.0.0/16",
            )
        })
    }
}

impl TryFrom<String> for AddressRange {
    type Error = Error;
    fn try_from(text: String) -> Result<Self, Error> {
        text.parse()
    }
}

impl From<AddressRange> for String {
    fn from(range: AddressRange) -> Self {
        range.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_host_of_a_range_has_a_subnet_of_its_own() {
        let range: AddressRange = "10.64.0.0/10".parse().unwrap();
        assert_eq!(range.hosts(), 16_384);
        assert_eq!(range.subnet(0), Ipv4Addr::new(10, 64, 0, 0));
        assert_eq!(range.subnet(16_383), Ipv4Addr::new(10, 127, 255, 0));
        assert!(range.contains([10, 127, 255, 1].into()));
        assert!(!range.contains([10, 128, 0, 1].into()));
        let default: AddressRange = "10.213.0.0/16".parse().unwrap();
        assert_eq!(default, AddressRange::DEFAULT);
    }

    #[test]
    fn what_is_no_range_is_refused() {
        for text in [
            "10.213.0.0",
            "10.213.0.1/16",
            "10.0.0.0/4",
            "10.213.5.0/25",
            "::/16",
        ] {
            assert!(text.parse::<AddressRange>().is_err(), "{text}");
        }
    }
}
