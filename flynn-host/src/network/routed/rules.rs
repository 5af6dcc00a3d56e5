//! The nftables rules: one table per host, replaced as a whole on every change, and one that counts connections.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    net::{IpAddr, Ipv4Addr},
};

use flynn_sched::Namespace;

use super::{AddressRange, devices::run, range, wireguard::DEVICE};
use crate::{Error, Result, runtime::FIRST_USER};

/// The addresses and names of a host's network.
#[derive(Debug, Clone)]
pub(super) struct Layout {
    /// What the host's devices are called after.
    pub(super) name: String,
    pub(super) range: AddressRange,
    pub(super) subnet: Ipv4Addr,
    /// The address that the router listens on.
    pub(super) host: IpAddr,
    /// Jobs reach port 53 of that address, too.
    pub(super) has_name_server: bool,
}

/// The jobs of a namespace on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Group {
    pub(super) jobs: BTreeSet<Ipv4Addr>,
    /// The addresses that may connect to these jobs.
    pub(super) allowed: BTreeSet<Ipv4Addr>,
}

/// Ports of a host that jobs reach, by protocol.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenPorts {
    /// The TCP ports.
    pub tcp: BTreeSet<u16>,
    /// The UDP ports.
    pub udp: BTreeSet<u16>,
}

/// Who may connect to the host and its jobs.
#[derive(Debug, Default)]
pub(super) struct Access {
    /// The ports of the host that all jobs reach.
    pub(super) ports: OpenPorts,
    /// The ports of the host that only the cell reaches.
    pub(super) inner: BTreeSet<u16>,
    /// Each build's address, with the TCP port of the host that it reaches.
    pub(super) builds: BTreeMap<Ipv4Addr, u16>,
    pub(super) groups: BTreeMap<Namespace, Group>,
    /// The other hosts that may connect to jobs.
    pub(super) servers: BTreeSet<Ipv4Addr>,
}

impl Layout {
    /// The host's own address in the subnet.
    pub(super) fn gateway(&self) -> Ipv4Addr {
        range::host(self.subnet, 1)
    }

    /// Both tables.
    pub(super) fn rules(&self, access: &Access) -> String {
        let Access {
            ports,
            inner,
            builds,
            groups,
            servers,
        } = access;
        let (table, subnet, range) = (table(&self.name), self.subnet, self.range);
        let (ours, gateway) = (format!("\"fly{}*\"", self.name), self.gateway());
        let mut text =
            format!("table inet {table} {{}}\ndelete table inet {table}\ntable inet {table} {{\n");
        let mut jobs = Vec::new();
        for (namespace, Group { jobs: own, allowed }) in groups {
            let name = format!("of_{}", namespace.as_str().replace('-', "_"));
            let allowed = list(allowed);
            let _ = write!(
                text,
                "  set {name} {{ type ipv4_addr; elements = {{ {allowed} }} }}\n\
                 \x20 chain {name} {{ ip saddr @{name} accept; {REFUSE}; }}\n"
            );
            jobs.extend(own.iter().map(|addr| format!("{addr} : goto {name}")));
        }
        let (mut open, redirects) = self.opening(ports, &ours);
        for (build, port) in builds {
            let host = self.host;
            let _ = write!(
                open,
                "ip saddr {build} ip daddr {host} tcp dport {port} accept\n    "
            );
        }
        // Traffic to a job: answers from outside and from hosts, servers, and allowed jobs. Each packet is checked, so that removing a
        // link also ends open connections.
        let _ = writeln!(
            text,
            "  chain to_job {{\n    ip saddr != {range} ct state established,related accept\n\
             \x20   iifname \"{DEVICE}\" ip saddr {IS_HOST} ct state established,related accept"
        );
        if !servers.is_empty() {
            let servers = list(servers);
            let _ = writeln!(
                text,
                "    iifname \"{DEVICE}\" ip saddr {{ {servers} }} accept"
            );
        }
        if !jobs.is_empty() {
            let _ = writeln!(text, "    ip daddr vmap {{ {} }}", jobs.join(", "));
        }
        // Packets to a job that is gone must not leave the machine, where a stranger could answer. Jobs on the host's
        // network are recognized by their groups, and must not pass for the host. A source address of the range is accepted only from
        // our jobs, or from WireGuard, which checks the subnet.
        let _ = write!(
            text,
            "    {REFUSE}\n  }}\n\
             \x20 chain strangers {{\n    type filter hook prerouting priority mangle; policy accept;\n\
             \x20   iifname != {{ \"fly*\", \"lo\" }} ip saddr {range} drop\n\
             \x20   iifname != {{ \"fly*\", \"lo\" }} ip daddr {range} drop\n  }}\n\
             \x20 chain forward {{\n    type filter hook forward priority filter; policy accept;\n\
             \x20   iifname {ours} meta nfproto ipv6 drop\n\
             \x20   iifname {ours} ip daddr {METADATA} {REFUSE}\n\
             \x20   iifname {ours} oifname {{ \"docker0\", \"br-*\" }} {REFUSE}\n\
             \x20   iifname {ours} tcp flags syn tcp option maxseg size set rt mtu\n\
             \x20   iifname {ours} ip daddr {range} oifname != \"fly*\" {REFUSE}\n\
             \x20   ip daddr {subnet}/24 goto to_job\n  }}\n\
             \x20 chain input {{\n    type filter hook input priority filter; policy accept;\n\
             \x20   ct state established,related accept\n\
             \x20   ip saddr {range} ip daddr {gateway} tcp dport {PORTS_FOR_JOBS} accept\n\
             \x20   iifname \"{DEVICE}\" ip saddr {IS_JOB} {REFUSE}\n\
             \x20   iifname != {ours} accept\n\
             \x20   {open}{REFUSE}\n  }}\n\
             \x20 chain output {{\n    type filter hook output priority filter; policy accept;\n\
             \x20   ip daddr {range} oifname != {{ \"fly*\", \"lo\" }} {REFUSE}\n\
             \x20   ip daddr {subnet}/24 oifname \"{DEVICE}\" {REFUSE}\n\
             \x20   ip daddr {METADATA} th dport != {DNS_PORT} meta skgid >= {FIRST_USER} {REFUSE}\n\
             \x20   ip6 daddr {METADATA_V6} th dport != {DNS_PORT} meta skgid >= {FIRST_USER} {REFUSE}\n\
             \x20   ip daddr {range} ip daddr {IS_JOB} meta skgid >= {FIRST_USER} {REFUSE}\n  }}\n\
             \x20 chain postrouting {{\n    type nat hook postrouting priority srcnat;\n\
             \x20   ip saddr {subnet}/24 ip daddr != {range} meta l4proto {{ tcp, udp }} th sport {HIGH_PORTS} masquerade to :{HIGH_PORTS}\n\
             \x20   ip saddr {subnet}/24 ip daddr != {range} meta l4proto {{ tcp, udp }} masquerade to :{MIDDLE_PORTS}\n\
             \x20   ip saddr {subnet}/24 ip daddr != {range} masquerade\n  }}\n"
        );
        if !self.host.is_loopback() && !inner.is_empty() {
            // Many programs listen on every address, whatever they are told.
            let _ = writeln!(
                text,
                "  chain outside {{\n    type filter hook input priority filter; policy accept;\n\
                 \x20   iifname != {{ \"fly*\", \"lo\" }} ct state new meta l4proto {{ tcp, udp }} th dport {{ {} }} {REFUSE}\n  }}",
                list(inner)
            );
        }
        if !redirects.is_empty() {
            let _ = writeln!(
                text,
                "  chain prerouting {{\n    type nat hook prerouting priority dstnat;\n{redirects}  }}"
            );
        }
        text + "}\n" + &self.counting(&ours)
    }

    /// The rules that accept the traffic of jobs to `ports`, and those that lead it there from the host's other addresses.
    fn opening(&self, ports: &OpenPorts, ours: &str) -> (String, String) {
        let dns = self.has_name_server.then_some(DNS_PORT);
        let (mut open, mut redirects) = (String::new(), String::new());
        for (protocol, ports) in [("tcp", &ports.tcp), ("udp", &ports.udp)] {
            let ports: BTreeSet<u16> = ports.iter().copied().chain(dns).collect();
            if self.host.is_ipv4() && !ports.is_empty() {
                let (host, ports) = (self.host, list(&ports));
                // Matches the destination address, not the NAT status: a connection to the host's own address is not translated.
                let _ = write!(
                    open,
                    "ip daddr {host} {protocol} dport {{ {ports} }} accept\n    "
                );
                let _ = writeln!(
                    redirects,
                    "    iifname {ours} fib daddr type local {protocol} dport {{ {ports} }} dnat ip to {host}"
                );
            }
        }
        (open, redirects)
    }

    /// The table that bounds the connections of each job. A change of the rules keeps it, because its set has the counts.
    fn counting(&self, devices: &str) -> String {
        let table = counting_table(&self.name);
        format!(
            "table inet {table} {{\n  set connections {{ type ipv4_addr; flags dynamic; }}\n\
             \x20 chain count {{ type filter hook prerouting priority mangle; policy accept; }}\n}}\n\
             flush chain inet {table} count\n\
             add rule inet {table} count iifname {devices} ct state new add @connections {{ ip saddr ct count over {CONNECTIONS} }} drop\n"
        )
    }
}

/// Are the programs there, and would the kernel take our rules?
pub(super) async fn try_out(name: &str, host: IpAddr) -> Result<()> {
    let range = AddressRange::DEFAULT;
    let layout = Layout {
        name: name.to_owned(),
        range,
        subnet: range.subnet(0),
        host,
        has_name_server: true,
    };
    let job = BTreeSet::from([layout.gateway()]);
    let group = Group {
        jobs: job.clone(),
        allowed: job,
    };
    let rules = layout.rules(&Access {
        ports: OpenPorts::default(),
        inner: BTreeSet::from([2]),
        builds: BTreeMap::new(),
        groups: BTreeMap::from([(Namespace::default(), group)]),
        servers: BTreeSet::from([layout.gateway()]),
    });
    let tried = async {
        run("ip", &["-Version"], "").await?;
        run("nft", &["--check", "--file", "-"], &rules).await
    };
    tried.await.map(drop).map_err(|error| Error::Invalid {
        what: "the network of jobs cannot be set up here".to_owned(),
        why: match error {
            Error::Network { why, .. } if why.contains("Could not process rule") => {
                format!("the kernel lacks a part of nftables ({why})")
            }
            Error::Network { why, .. } if why.contains("not permitted") => {
                format!("run the host as root ({why})")
            }
            Error::Network { why, .. } => why,
            other => other.to_string(),
        },
    })
}

/// Installs a table that refuses all traffic to jobs, unless the host has one from before a restart.
pub(super) async fn begin(layout: &Layout) -> Result<()> {
    if exist(layout).await {
        return Ok(());
    }
    apply(&layout.rules(&Access::default())).await
}

/// Does the kernel have the host's table?
pub(super) async fn exist(layout: &Layout) -> bool {
    let list = ["--terse", "list", "table", "inet", &table(&layout.name)];
    run("nft", &list, "").await.is_ok()
}

pub(super) async fn apply(rules: &str) -> Result<()> {
    run("nft", &["--file", "-"], rules).await.map(drop)
}

pub(super) async fn remove(name: &str) -> Result<()> {
    let removal = |table| format!("table inet {table} {{}}\ndelete table inet {table}\n");
    apply(&[table(name), counting_table(name)].map(removal).concat()).await
}

fn table(name: &str) -> String {
    format!("flynn_{name}")
}

fn counting_table(name: &str) -> String {
    format!("flynn_{name}_count")
}

fn list<T: ToString>(items: &BTreeSet<T>) -> String {
    let items: Vec<String> = items.iter().map(T::to_string).collect();
    items.join(", ")
}

/// The most connections of one job. The host's conntrack table is shared, and refuses everybody when it is full.
const CONNECTIONS: u32 = 16_384;
const DNS_PORT: u16 = 53;
/// Where clouds give a machine its credentials. Some have their name servers there, too.
const METADATA: &str = "{ 169.254.0.0/16, 100.100.100.200 }";
const METADATA_V6: &str = "{ fd00:ec2::254, fd20:ce::254, fe80::a9fe:a9fe }";
/// The platform's databases listen here. Jobs of all hosts may connect.
const PORTS_FOR_JOBS: &str = "1114-1999";
/// The ports of the host that jobs send from. The host and its jobs listen below these ranges, and WireGuard between them: if a job
/// sent from such a port, a visitor's packets to it would pass for answers, and go to the job.
const MIDDLE_PORTS: &str = "32768-51819";
const HIGH_PORTS: &str = "51821-65535";
/// The first address of each subnet is its host's.
const IS_HOST: &str = "& 0.0.0.255 == 0.0.0.1";
const IS_JOB: &str = "& 0.0.0.255 != 0.0.0.1";
const REFUSE: &str = "reject with icmpx admin-prohibited";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_open_only_for_its_protocol() {
        let layout = Layout {
            name: "a".to_owned(),
            range: AddressRange::DEFAULT,
            subnet: AddressRange::DEFAULT.subnet(0),
            host: Ipv4Addr::new(192, 0, 2, 1).into(),
            has_name_server: true,
        };
        let mut access = Access::default();
        access.ports.udp.insert(3000);
        let rules = layout.rules(&access);
        assert!(rules.contains("udp dport { 53, 3000 } accept"), "{rules}");
        assert!(rules.contains("tcp dport { 53 } accept"), "{rules}");
        let mut lines = rules.lines().filter(|line| line.contains("3000"));
        assert!(lines.all(|line| !line.contains("tcp")), "{rules}");
    }
}
