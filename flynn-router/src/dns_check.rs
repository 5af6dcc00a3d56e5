//! Checks that a domain resolves to the routers, and says which DNS record to set if not.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use flynn_discovery::resolve;
use tokio::time::timeout;

use crate::Domain;

/// Where a domain resolves to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DnsTarget {
    /// To the routers, or their address is unknown.
    Here,
    /// To these other addresses, which may still be a proxy in front of the routers.
    Elsewhere(String),
    Nowhere,
}

/// Says which DNS record to set so that `domain` resolves like `address`. `None` if it does already, or `address` does not resolve.
pub async fn dns_problem(domain: &Domain, address: &Domain) -> Option<String> {
    let (_, problem) = look_up(domain, address).await;
    problem
}

/// Resolves `domain`, and returns the advice of [`dns_problem`] too.
pub(crate) async fn look_up(domain: &Domain, address: &Domain) -> (DnsTarget, Option<String>) {
    let name = domain.sample_host();
    let (there, here) = tokio::join!(addresses(&name), addresses(address.as_str()));
    let target = compare(&there, &here);
    let problem = problem(domain, address, &target, &here);
    (target, problem)
}

async fn addresses(name: &str) -> BTreeSet<IpAddr> {
    /// Short, because a user waits for the result.
    const PATIENCE: Duration = Duration::from_secs(5);
    let found = timeout(PATIENCE, resolve(name, 443)).await;
    let found = found.into_iter().flatten().flatten();
    found.map(|addr| addr.ip()).collect()
}

fn compare(there: &BTreeSet<IpAddr>, here: &BTreeSet<IpAddr>) -> DnsTarget {
    if here.is_empty() || !there.is_disjoint(here) {
        DnsTarget::Here
    } else if there.is_empty() {
        DnsTarget::Nowhere
    } else {
        DnsTarget::Elsewhere(list(there))
    }
}

fn problem(
    domain: &Domain,
    address: &Domain,
    target: &DnsTarget,
    here: &BTreeSet<IpAddr>,
) -> Option<String> {
    let state = match target {
        DnsTarget::Here => return None,
        DnsTarget::Elsewhere(there) => format!("leads to {there}, not here"),
        DnsTarget::Nowhere => "leads nowhere yet".to_owned(),
    };
    let here = list(here);
    let parent = address.as_str().split_once('.').map(|(_, parent)| parent);
    if parent.is_some() && domain.wildcard() == parent {
        return Some(format!(
            "{domain} {state}: set a DNS record with the address {here}"
        ));
    }
    // Also offer the addresses: the apex of a zone cannot have a CNAME.
    Some(format!(
        "{domain} {state}: set the DNS record \"{domain} CNAME {address}\", or one with the address {here}"
    ))
}

fn list(addrs: &BTreeSet<IpAddr>) -> String {
    /// The text is stored in the route, and a domain's owner chooses its addresses.
    const MOST: usize = 16;
    let addrs: Vec<String> = addrs.iter().take(MOST).map(IpAddr::to_string).collect();
    addrs.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_to_set_a_record_is_told_which() {
        let addrs = |list: &[&str]| list.iter().map(|a| a.parse().unwrap()).collect();
        let (www, apps) = (Domain::parse("www.a.test"), Domain::parse("apps.test"));
        let (www, apps) = (www.unwrap(), apps.unwrap());
        let here = addrs(&["192.0.2.1", "192.0.2.2"]);
        let say = |there: &[&str]| problem(&www, &apps, &compare(&addrs(there), &here), &here);
        assert_eq!(say(&["192.0.2.2", "192.0.2.9"]), None);
        let set = "set the DNS record \"www.a.test CNAME apps.test\", or one with the address 192.0.2.1, 192.0.2.2";
        assert_eq!(
            say(&[]),
            Some(format!("www.a.test leads nowhere yet: {set}"))
        );
        let elsewhere = format!("www.a.test leads to 192.0.2.9, not here: {set}");
        assert_eq!(say(&["192.0.2.9"]), Some(elsewhere));
        // The name that it would point to may exist only through this wildcard.
        let all = Domain::parse("*.test").unwrap();
        let advice = problem(&all, &apps, &DnsTarget::Nowhere, &here).unwrap();
        assert!(!advice.contains("CNAME"), "{advice}");
        // Without an address of our own there is nothing to compare with.
        assert_eq!(compare(&addrs(&[]), &addrs(&[])), DnsTarget::Here);
    }
}
