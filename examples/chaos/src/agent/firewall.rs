//! Rules of nftables that drop packets. The kernel ends them at their limit, also when the agent is killed. SSH always gets through.

use std::{net::IpAddr, time::Duration};

use anyhow::Result;

use super::output;

/// Drops all that comes from other machines or goes to them.
pub(super) fn silence(limit: Duration) -> Result<()> {
    drop_packets(&["0.0.0.0/0".to_owned(), "::/0".to_owned()], false, limit)
}

/// Drops what comes from these addresses, and what goes to them unless the cut is one-way.
pub(super) fn cut(peers: &[String], is_one_way: bool, limit: Duration) -> Result<()> {
    // Hosts say their addresses themselves: nothing else may get into the rules.
    let peers = peers
        .iter()
        .map(|peer| Ok(peer.parse::<IpAddr>()?.to_string()));
    drop_packets(&peers.collect::<Result<Vec<_>>>()?, is_one_way, limit)
}

pub(super) fn clear() -> Result<()> {
    nft("add table inet flynn-chaos; delete table inet flynn-chaos")
}

fn drop_packets(addrs: &[String], is_one_way: bool, limit: Duration) -> Result<()> {
    let connection = std::env::var("SSH_CONNECTION").unwrap_or_default();
    let port = connection
        .rsplit(' ')
        .next()
        .and_then(|port| port.parse().ok());
    let ssh: u16 = port.unwrap_or(22);
    let chain = |hook: &str, device: &str, side: &str| {
        format!(
            "chain {hook} {{
                type filter hook {hook} priority -300
                {device} lo accept
                meta l4proto ipv6-icmp accept
                tcp dport {ssh} accept
                tcp sport {ssh} accept
                ip {side} @v4 drop
                ip6 {side} @v6 drop
            }}\n"
        )
    };
    let mut rules = "table inet flynn-chaos {
        set v4 { type ipv4_addr; flags interval, timeout; }
        set v6 { type ipv6_addr; flags interval, timeout; }\n"
        .to_owned();
    rules += &chain("prerouting", "iifname", "saddr");
    if !is_one_way {
        rules += &chain("postrouting", "oifname", "daddr");
    }
    rules += "}\n";
    for addr in addrs {
        let set = if addr.contains(':') { "v6" } else { "v4" };
        let seconds = limit.as_secs().max(1);
        rules += &format!("add element inet flynn-chaos {set} {{ {addr} timeout {seconds}s }}\n");
    }
    nft(&rules)
}

fn nft(rules: &str) -> Result<()> {
    output("nft", &[rules]).map(drop)
}
