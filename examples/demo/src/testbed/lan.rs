//! Machines that are network namespaces, each with an address of its own and the firewall of `docs/three-servers.md`. A bridge joins
//! them, in one more namespace.
//!
//! ```text
//!   lan-demo-host1        lan-demo-host2        this machine, 198.18.0.254
//!   eth0 198.18.0.1 ──┐   eth0 198.18.0.2 ──┐   lan-demo ──┐
//!                     └─────────────────────┴──────────────┴── the bridge in lan-demo
//! ```

use std::{
    ffi::OsStr,
    fs,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Result, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// Machines on one bridge.
#[derive(Debug)]
pub struct Lan {
    /// The namespace of the bridge; names of machines follow it.
    name: String,
    network: [u8; 3],
}

/// Which packets of a machine are dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cut {
    /// All that come in.
    Incoming,
    /// All between it and the other machines. Users on this machine still reach it.
    Others,
}

impl Lan {
    /// Makes the bridge, anew if there is one of this owner: `demo`, or the id of a process. What processes that are dead by now have
    /// left is removed, too.
    ///
    /// # Errors
    ///
    /// When this is not root, hosts of this owner run, or `ip` fails.
    pub fn start(owner: &str, network: [u8; 3]) -> Result<Self> {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "hosts in network namespaces need root: run this with sudo, or leave out HOSTS=netns"
        );
        let is_left = |name: &&String| {
            let mut words = name.split('-').skip(1);
            let pid = words.next().and_then(|owner| owner.parse::<u32>().ok());
            pid.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists())
        };
        remove_all(namespaces().iter().filter(is_left))?;
        let lan = Self::of(owner, network);
        for namespace in lan.own() {
            let is_host = |pid: &str| {
                let name = fs::read_to_string(format!("/proc/{pid}/comm"));
                name.is_ok_and(|name| name.starts_with("flynn-host"))
            };
            ensure!(
                !processes(&namespace)?.split_whitespace().any(is_host),
                "another cluster runs on this machine: stop it with `make stop`"
            );
        }
        lan.remove()?;
        sh(&format!(
            "ip netns add {0}
             ip -n {0} link add lan type bridge
             ip -n {0} link set lan up",
            lan.name
        ))?;
        Ok(lan)
    }

    /// The one that this owner has made.
    #[must_use]
    pub fn of(owner: &str, network: [u8; 3]) -> Self {
        Self {
            name: format!("lan-{owner}"),
            network,
        }
    }

    /// Lets programs of this machine reach the others, and those the world.
    ///
    /// # Errors
    ///
    /// When `ip` or `nft` fails.
    pub fn join(&self) -> Result<()> {
        let Self { name, network } = self;
        let [a, b, c] = network;
        sh(&format!(
            "ip link add {name} type veth peer name outside netns {name}
             ip -n {name} link set outside master lan up
             ip addr add {a}.{b}.{c}.254/24 dev {name}
             ip link set {name} up
             echo 1 > /proc/sys/net/ipv4/ip_forward
             nft 'add table ip {name}
                  add chain ip {name} out {{ type nat hook postrouting priority srcnat; }}
                  add rule ip {name} out ip saddr {a}.{b}.{c}.0/24 oifname != \"{name}\" masquerade'"
        ))
    }

    /// Switches a machine on that is off. Its address ends with this number.
    ///
    /// # Errors
    ///
    /// When `ip` or `nft` fails.
    pub fn switch_on(&self, machine: &str, number: u8) -> Result<()> {
        let cable = format!("ip -n {} link show {machine}", self.name);
        if checked(Command::new("sh").args(["-c", &cable])).is_ok() {
            return Ok(());
        }
        // Whoever switched it off may have been interrupted.
        self.switch_off(machine)?;
        let [a, b, c] = self.network;
        // A real machine keeps its hardware address, which its neighbours remember for half a minute.
        let mac = format!("02:00:{a:02x}:{b:02x}:{c:02x}:{number:02x}");
        sh(&format!(
            "lan={} machine={}
             ip netns add $machine
             ip -n $lan link add {machine} type veth peer name eth0 address {mac} netns $machine
             ip -n $lan link set {machine} master lan up
             ip -n $machine addr add {a}.{b}.{c}.{number}/24 dev eth0
             ip -n $machine link set eth0 up
             ip -n $machine link set lo up
             ip -n $machine route add default via {a}.{b}.{c}.254",
            self.name,
            self.namespace(machine)
        ))?;
        self.nft(machine, &self.firewall())
    }

    /// Ends all that runs in the network of a machine, and removes that.
    ///
    /// # Errors
    ///
    /// When `ip` fails.
    pub fn switch_off(&self, machine: &str) -> Result<()> {
        // First the cable: nobody is to hear how one process notices the death of another.
        let unplug = format!("ip -n {} link del {machine}", self.name);
        let _ = Command::new("sh")
            .args(["-c", &unplug])
            .stderr(Stdio::null())
            .status();
        let own = self.namespace(machine);
        remove_all(namespaces().iter().filter(|name| **name == own))
    }

    /// Drops packets of a machine.
    ///
    /// # Errors
    ///
    /// When `nft` fails.
    pub fn cut(&self, machine: &str, cut: Cut) -> Result<()> {
        let [a, b, c] = self.network;
        let dropped = match cut {
            Cut::Incoming => vec!["input iifname eth0".to_owned()],
            Cut::Others => vec![
                format!("input iifname eth0 ip saddr != {a}.{b}.{c}.254"),
                format!("output oifname eth0 ip daddr != {a}.{b}.{c}.254"),
            ],
        };
        let rules = dropped
            .iter()
            .map(|dropped| format!("add rule inet cut {dropped} drop\n"));
        let tables = "add table inet cut
             add chain inet cut input { type filter hook input priority -300; }
             add chain inet cut output { type filter hook output priority -300; }\n";
        self.nft(machine, &(tables.to_owned() + &rules.collect::<String>()))
    }

    /// Ends a [`cut`](Self::cut).
    ///
    /// # Errors
    ///
    /// When `nft` fails.
    pub fn mend(&self, machine: &str) -> Result<()> {
        self.nft(machine, "delete table inet cut")
    }

    /// A program on a machine.
    #[must_use]
    pub fn command(&self, machine: &str, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={NAMESPACES}/{}", self.namespace(machine)))
            .arg("--")
            .arg(program);
        command
    }

    /// The words that run a command of a shell on a machine.
    #[must_use]
    pub fn shell(&self, machine: &str) -> String {
        format!("nsenter --net={NAMESPACES}/{}", self.namespace(machine))
    }

    /// Stops all that runs in the network of a machine, or lets it go on.
    ///
    /// # Errors
    ///
    /// When `ip` fails.
    pub fn signal(&self, machine: &str, signal: Signal) -> Result<()> {
        for pid in processes(&self.namespace(machine))?.split_whitespace() {
            // It may have ended meanwhile.
            let _ = kill(Pid::from_raw(pid.parse()?), signal);
        }
        Ok(())
    }

    /// Switches all machines off, and removes everything.
    ///
    /// # Errors
    ///
    /// When `ip` fails.
    pub fn remove(&self) -> Result<()> {
        remove_all(&self.own())
    }

    /// The namespaces of the bridge and of all machines.
    fn own(&self) -> Vec<String> {
        let machines = format!("{}-", self.name);
        let is_own = |name: &String| *name == self.name || name.starts_with(&machines);
        namespaces().into_iter().filter(is_own).collect()
    }

    fn namespace(&self, machine: &str) -> String {
        format!("{}-{machine}", self.name)
    }

    /// The firewall that the guide gives each server.
    fn firewall(&self) -> String {
        let guide = include_str!("../../../../docs/three-servers.md");
        let rules = guide.split("\n```nft\n").nth(1);
        let rules = rules.and_then(|rules| rules.split("\n```").next());
        let [a, b, c] = self.network;
        let rules = rules.expect("the guide has rules for nftables");
        rules.replace("10.0.0.", &format!("{a}.{b}.{c}."))
    }

    fn nft(&self, machine: &str, rules: &str) -> Result<()> {
        checked(self.command(machine, "nft").arg(rules)).map(drop)
    }
}

/// The names of all namespaces that are ours.
fn namespaces() -> Vec<String> {
    let names = fs::read_dir(NAMESPACES).into_iter().flatten().flatten();
    let names = names.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.starts_with("lan-")).collect()
}

/// The ids of what runs in a namespace.
fn processes(namespace: &str) -> Result<String> {
    checked(Command::new("ip").args(["netns", "pids", namespace]))
}

/// Removes namespaces with all that runs there, and what has their names on this machine.
fn remove_all<'a>(names: impl IntoIterator<Item = &'a String>) -> Result<()> {
    for name in names {
        sh(&format!(
            "while pids=$(ip netns pids {name}) && [ -n \"$pids\" ]; do kill -9 $pids 2>/dev/null || true; done
             ip link del {name} 2>/dev/null || true
             nft delete table ip {name} 2>/dev/null || true
             ip netns del {name}"
        ))?;
    }
    Ok(())
}

fn sh(script: &str) -> Result<()> {
    checked(Command::new("sh").args(["-euc", script])).map(drop)
}

/// What a command prints, which must succeed.
pub(super) fn checked(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output()?;
    let why = String::from_utf8_lossy(&output.stderr);
    let status = output.status;
    ensure!(status.success(), "{command:?} ended with {status}: {why}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Where `ip` keeps them.
const NAMESPACES: &str = "/run/netns";
