//! Finds the address to register for this host.

use std::{
    io,
    net::{IpAddr, UdpSocket},
};

use nix::ifaddrs::getifaddrs;

use crate::{Error, Result};

/// The host part of the address to register; IPv6 addresses are in brackets. It is `host` (`-h`), or the address of
/// `interface` (`-i`), or `external` (`EXTERNAL_IP`), or this host's address towards `discovery` (`host:port`).
///
/// # Errors
///
/// [`Error::Usage`] when both `host` and `interface` are given; [`Error::NoAddress`] for an interface that is not there or
/// has no address; [`Error::System`] when there is no way to the discovery service.
pub fn own_host(
    host: Option<&str>,
    interface: Option<&str>,
    external: Option<&str>,
    discovery: &str,
) -> Result<String> {
    let [host, external] = [host, external].map(|it| it.filter(|text| !text.is_empty()));
    let host = match (host, interface, external) {
        (Some(_), Some(_), _) => {
            return Err(Error::Usage {
                what: "-h and -i".to_owned(),
                why: "give the host or the interface, not both".to_owned(),
            });
        }
        (Some(host), None, _) | (None, None, Some(host)) => host.to_owned(),
        (None, Some(interface), _) => interface_address(interface)?.to_string(),
        (None, None, None) => local_address(discovery)?.to_string(),
    };
    if host.contains(':') && !host.starts_with('[') {
        return Ok(format!("[{host}]"));
    }
    Ok(host)
}

/// The address of a network interface: the first IPv4 address, else the first IPv6 address that others can use.
fn interface_address(name: &str) -> Result<IpAddr> {
    let no_address = |why: &str| Error::NoAddress {
        interface: name.to_owned(),
        why: why.to_owned(),
    };
    let all = getifaddrs().map_err(|e| no_address(&format!("cannot be looked up: {e}")))?;
    let mut exists = false;
    let mut fallback = None;
    for interface in all.filter(|interface| interface.interface_name == name) {
        exists = true;
        let Some(address) = interface.address else {
            continue;
        };
        if let Some(v4) = address.as_sockaddr_in() {
            return Ok(v4.ip().into());
        }
        if let Some(v6) = address.as_sockaddr_in6()
            && !v6.ip().is_unicast_link_local()
        {
            fallback.get_or_insert_with(|| IpAddr::from(v6.ip()));
        }
    }
    fallback.ok_or_else(|| {
        no_address(if exists {
            "has no address"
        } else {
            "does not exist"
        })
    })
}

/// The local address of the route to `peer`. Connecting a UDP socket sends nothing.
fn local_address(peer: &str) -> Result<IpAddr> {
    let from = |any: &str| -> io::Result<IpAddr> {
        let socket = UdpSocket::bind(any)?;
        socket.connect(peer)?;
        Ok(socket.local_addr()?.ip())
    };
    from("0.0.0.0:0")
        .or_else(|_| from("[::]:0"))
        .map_err(|source| Error::System {
            operation: "find this host's address (give it with -h or -i)",
            source,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(host: Option<&str>, interface: Option<&str>, external: Option<&str>) -> Result<String> {
        own_host(host, interface, external, "127.0.0.1:1111")
    }

    #[test]
    fn a_host_or_an_interface_but_not_both() {
        assert_eq!(find(Some("a"), None, Some("b")).unwrap(), "a");
        assert_eq!(find(None, None, Some("b")).unwrap(), "b");
        let error = find(Some("a"), Some("lo"), None).unwrap_err();
        assert_eq!(error.exit_status(), 1);
    }

    #[test]
    fn an_empty_host_counts_as_not_given() {
        assert_eq!(find(Some(""), None, Some("b")).unwrap(), "b");
    }

    #[test]
    fn ipv6_addresses_get_brackets() {
        assert_eq!(find(Some("::1"), None, None).unwrap(), "[::1]");
        assert_eq!(find(Some("[::1]"), None, None).unwrap(), "[::1]");
        assert_eq!(find(Some("a.example"), None, None).unwrap(), "a.example");
    }

    #[test]
    fn an_interface_has_an_address_or_the_exit_status_is_65() {
        assert_eq!(find(None, Some("lo"), None).unwrap(), "127.0.0.1");
        let error = find(None, Some("nosuch0"), None).unwrap_err();
        assert_eq!(error.exit_status(), 65);
        assert_eq!(error.to_string(), "interface nosuch0 does not exist");
    }

    #[test]
    fn without_options_it_is_the_address_towards_discovery() {
        assert_eq!(find(None, None, None).unwrap(), "127.0.0.1");
    }
}
