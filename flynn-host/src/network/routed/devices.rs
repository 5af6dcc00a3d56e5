//! Network namespaces and the devices that lead to them, by the program `ip`.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    net::{Ipv4Addr, UdpSocket},
    os::fd::AsFd as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use futures::{StreamExt as _, stream};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use sha2::{Digest, Sha256};
use tokio::{io::AsyncWriteExt, process::Command, time::timeout};

use super::rules;
use crate::{Error, Result, error::blocking};

/// The namespaces and devices of one host. Their names contain the host's `name`.
#[derive(Debug, Clone)]
pub(super) struct Devices {
    /// Six hexadecimal digits, made of the host's directory.
    pub(super) name: String,
    /// The same as a number.
    pub(super) number: u32,
    gateway: Ipv4Addr,
}

impl Devices {
    pub(super) fn new(dir: &Path) -> Result<Self> {
        let dir = std::path::absolute(dir).map_err(|e| Error::file("find", dir, e))?;
        let digest = Sha256::digest(dir.as_os_str().as_encoded_bytes());
        let number = u32::from_be_bytes([0, digest[0], digest[1], digest[2]]);
        Ok(Self {
            name: format!("{number:06x}"),
            number,
            gateway: Ipv4Addr::UNSPECIFIED,
        })
    }

    /// Does this machine have routes into the subnet? Then somebody else uses it.
    pub(super) async fn is_in_use(&self, subnet: Ipv4Addr) -> Result<bool> {
        let subnet = format!("{subnet}/24");
        let ways = run(
            "ip",
            &["-4", "route", "show", "table", "all", "root", &subnet],
            "",
        )
        .await?;
        Ok(!ways.is_empty())
    }

    /// Gives the host its address among the jobs.
    pub(super) async fn begin(&mut self, gateway: Ipv4Addr) -> Result<()> {
        self.gateway = gateway;
        let label = self.label();
        let present = run("ip", &["-4", "addr", "show", "label", &label], "").await?;
        // The host's jobs may be using it.
        if !present.contains(&format!(" {gateway}/32 ")) {
            // The address of a subnet that was lost is gone then, too.
            let script =
                format!("addr flush label {label}\naddr add {gateway}/32 dev lo label {label}\n");
            run("ip", &["-batch", "-"], &script).await?;
        }
        admit().await
    }

    /// Makes the network namespace of a job, anew if there is something of it, and has the host pass on what it sends.
    pub(super) async fn make(&self, addr: Ipv4Addr) -> Result<()> {
        forward()?;
        self.remove(addr).await?;
        let (namespace, device, gateway) =
            (self.namespace_name(addr), self.device(addr), self.gateway);
        // All namespaces share the kernel's table of neighbours. Permanent entries work also when that is full.
        let [host_mac, job_mac] = [0, 1].map(|end| mac(end, addr));
        let outside = format!(
            "netns add {namespace}\n\
             link add {device} address {host_mac} type veth peer name eth0 address {job_mac} netns {namespace}\n\
             {}\
             neigh replace {addr} lladdr {job_mac} dev {device} nud permanent\n",
            self.route_script(addr)
        );
        run("ip", &["-batch", "-"], &outside).await?;
        let inside = format!(
            "link set lo up\n\
             addr add {addr}/32 dev eth0\n\
             link set eth0 up\n\
             neigh replace {gateway} lladdr {host_mac} dev eth0 nud permanent\n\
             route add {gateway}/32 dev eth0\n\
             route add default via {gateway} dev eth0\n"
        );
        run("ip", &["-netns", &namespace, "-batch", "-"], &inside).await?;
        // The router may listen on a loopback address; a job sends only as itself.
        for setting in ["route_localnet", "rp_filter"] {
            let path = format!("/proc/sys/net/ipv4/conf/{device}/{setting}");
            fs::write(&path, "1").map_err(|e| Error::file("write", path, e))?;
        }
        let path = self.namespace(addr);
        blocking(move || configure(&path)).await
    }

    /// Those of the jobs whose device has lost its route. The route also goes when the device is set down or loses its address.
    /// No route works while the machine does not forward.
    pub(super) fn without_route(&self, jobs: impl Iterator<Item = Ipv4Addr>) -> Vec<Ipv4Addr> {
        let routed = match forwards() {
            true => with_route(),
            false => BTreeSet::new(),
        };
        let is_lost = |device: String| !routed.contains(&device) && exists(&device);
        jobs.filter(|addr| is_lost(self.device(*addr))).collect()
    }

    /// Does any device have the host's address among the jobs?
    pub(super) fn has_gateway(&self) -> bool {
        let bound = UdpSocket::bind((self.gateway, 0));
        !bound.is_err_and(|e| e.kind() == io::ErrorKind::AddrNotAvailable)
    }

    /// Puts back the host's address and the routes to these jobs. Their namespaces and the settings of their devices need no repair.
    ///
    /// It may run beside [`make`](Self::make) and [`remove`](Self::remove): it creates no device, and sets only what `make` sets.
    pub(super) async fn repair(&self, jobs: &[Ipv4Addr]) -> Result<()> {
        if !jobs.is_empty() {
            forward()?;
        }
        let (gateway, label) = (self.gateway, self.label());
        let mut script = format!("addr replace {gateway}/32 dev lo label {label}\n");
        script.extend(jobs.iter().map(|addr| self.route_script(*addr)));
        let repaired = run("ip", &["-force", "-batch", "-"], &script).await;
        repaired.map(drop)
    }

    /// The commands of `ip` that route to a job through its device. They may run twice.
    fn route_script(&self, addr: Ipv4Addr) -> String {
        let (device, gateway) = (self.device(addr), self.gateway);
        format!(
            "addr replace {gateway}/32 dev {device}\n\
             link set {device} up\n\
             route replace {addr}/32 dev {device} src {gateway}\n"
        )
    }

    /// Removes what there is of a job. That nothing is there is no error.
    pub(super) async fn remove(&self, addr: Ipv4Addr) -> Result<()> {
        let namespace = self.namespace(addr);
        if !namespace.exists() {
            return Ok(());
        }
        // The device first: that of a namespace alone would go some time later. It may be gone, or never have been.
        let (device, name) = (self.device(addr), self.namespace_name(addr));
        let script = format!("link del {device}\nnetns del {name}\n");
        let removed = run("ip", &["-force", "-batch", "-"], &script).await;
        if namespace.exists() {
            return removed.map(drop);
        }
        forget_connections(addr).await;
        Ok(())
    }

    /// The addresses of all namespaces of this host.
    pub(super) fn left(&self) -> Vec<Ipv4Addr> {
        let names = fs::read_dir(NAMESPACES).into_iter().flatten().flatten();
        let names = names.filter_map(|entry| entry.file_name().into_string().ok());
        let prefix = format!("flynn-{}-", self.name);
        names
            .filter_map(|name| name.strip_prefix(&prefix)?.parse().ok())
            .collect()
    }

    /// Aborts the TCP connections of this host and its jobs that match a filter of `ss`. Returns their number.
    pub(super) async fn abort_connections(&self, filter: &str) -> usize {
        let jobs = self.left().into_iter();
        let jobs = jobs.map(|addr| Some(format!("--net={}", self.namespace_name(addr))));
        let end = |namespace: Option<String>| async move {
            let mut args = vec!["--kill", "--tcp", "--numeric", "--no-header", filter];
            args.extend(namespace.as_deref());
            let ended = run("ss", &args, "").await.inspect_err(|error| {
                tracing::warn!(%error, namespace, "connections to a silent host may be left");
            });
            ended.map_or(0, |ended| ended.lines().count())
        };
        let ended = stream::iter([None].into_iter().chain(jobs)).map(end);
        let ended: Vec<usize> = ended.buffer_unordered(4).collect().await;
        ended.iter().sum()
    }

    /// Removes everything of this host.
    pub(super) async fn clear(&self, jobs: Vec<Ipv4Addr>) -> Result<()> {
        for addr in jobs {
            self.remove(addr).await?;
        }
        run("ip", &["addr", "flush", "label", &self.label()], "").await?;
        rules::remove(&self.name).await
    }

    /// The path of a job's network namespace.
    pub(super) fn namespace(&self, addr: Ipv4Addr) -> PathBuf {
        Path::new(NAMESPACES).join(self.namespace_name(addr))
    }

    fn namespace_name(&self, addr: Ipv4Addr) -> String {
        format!("flynn-{}-{addr}", self.name)
    }

    /// At most 15 bytes. The first number is that of the cell's range.
    fn device(&self, addr: Ipv4Addr) -> String {
        format!("fly{}{:06x}", self.name, u32::from(addr) & 0x00ff_ffff)
    }

    fn label(&self) -> String {
        format!("lo:fly{}", self.name)
    }
}

/// Does the machine pass on packets? `sysctl --system` may have turned that off.
fn forwards() -> bool {
    fs::read_to_string(FORWARD).is_ok_and(|on| on.trim() == "1")
}

fn forward() -> Result<()> {
    if !forwards() {
        fs::write(FORWARD, "1").map_err(|e| Error::file("write", FORWARD, e))?;
    }
    Ok(())
}

pub(super) fn exists(device: &str) -> bool {
    Path::new("/proc/sys/net/ipv4/conf").join(device).exists()
}

/// The names of the devices that have a route.
pub(super) fn with_route() -> BTreeSet<String> {
    // `/proc/net` shows the network namespace of the first thread.
    let routes = fs::read_to_string("/proc/thread-self/net/route").unwrap_or_default();
    let devices = routes.lines().filter_map(|route| route.split_once('\t'));
    devices.map(|(device, _)| device.to_owned()).collect()
}

/// Accepts the jobs' traffic in iptables, where Docker and others drop unknown traffic. Our nftables rules filter it.
pub(super) async fn admit() -> Result<()> {
    if !Path::new(IPTABLES).exists() {
        return Ok(());
    }
    for way in ["-i", "-o"] {
        let rule = |action| ["-w", action, "FORWARD", way, "fly+", "-j", "ACCEPT"];
        if run(IPTABLES, &rule("-C"), "").await.is_err() {
            run(IPTABLES, &rule("-I"), "").await?;
        }
    }
    Ok(())
}

/// The hardware address of one `end` of a job's pair of devices. Some programs make ids of it, so each job has its own.
fn mac(end: u8, job: Ipv4Addr) -> String {
    let [a, b, c, d] = job.octets();
    format!("02:{end:02x}:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// Deletes an ended job's entries from the kernel's table of connections. A server outside could keep them alive: they would
/// fill the table, and lead to the next job at that address.
async fn forget_connections(job: Ipv4Addr) {
    let args = ["--delete", "--orig-src", &job.to_string()];
    for tries_left in (0..10).rev() {
        // It fails if there was no entry, and stops at one that expires meanwhile.
        match run("conntrack", &args, "").await.map_err(|e| e.to_string()) {
            Err(error) if error.contains("doesn't exist") && tries_left > 0 => {}
            Err(error) if !error.contains(" 0 flow entries") => {
                tracing::warn!(error, %job, "the connections of an ended job stay in the kernel's table");
                return;
            }
            _ => return,
        }
    }
}

/// Writes the kernel's settings for a job's namespace.
fn configure(namespace: &Path) -> Result<()> {
    let failed = |e| Error::file("enter", namespace, e);
    let opened = File::open(namespace).map_err(failed)?;
    // In a thread of its own, which never leaves the namespace.
    let entered = std::thread::Builder::new().spawn(move || {
        move_into_link_name_space(opened.as_fd(), Some(LinkNameSpaceType::Network))?;
        fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")?;
        // The job's only neighbour is known. Each search for another would hold an entry of the shared table for seconds.
        for family in ["ipv4", "ipv6"] {
            let path = format!("/proc/sys/net/{family}/neigh/eth0/mcast_solicit");
            if Path::new(&path).exists() {
                fs::write(path, "0")?;
            }
        }
        io::Result::Ok(())
    });
    let entered = entered.map_err(failed)?.join();
    entered.map_err(|_| Error::Closed)?.map_err(failed)
}

/// Runs a program that ends soon, with a script as its input. Returns what it printed.
pub(super) async fn run(program: &'static str, args: &[&str], script: &str) -> Result<String> {
    let failed = |why: String| Error::Network {
        operation: "set up the network of jobs",
        why,
    };
    let mut child = Command::new(program)
        .args(args)
        .env_clear()
        .env("PATH", PATH)
        // `wireguard-go` stays when the daemon is interrupted.
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => {
                let package = match program {
                    "ip" | "ss" => "iproute2",
                    "nft" => "nftables",
                    "wg" => "wireguard-tools",
                    other => other,
                };
                failed(format!(
                    "{program} is missing: install the package {package}"
                ))
            }
            _ => failed(format!("{program}: {e}")),
        })?;
    let mut stdin = child.stdin.take().expect("it was asked for");
    let writing = async move {
        // If it does not read all of it, it says why.
        let _ = stdin.write_all(script.as_bytes()).await;
    };
    let finished = async { tokio::join!(writing, child.wait_with_output()).1 };
    let output = match timeout(TIMEOUT, finished).await {
        Ok(output) => output.map_err(|e| failed(format!("{program}: {e}")))?,
        Err(_) => return Err(failed(format!("{program} does not end"))),
    };
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    // `wireguard-go` draws a banner in a box on standard error, and writes its errors to standard output.
    let printed = String::from_utf8_lossy(&output.stdout);
    let errors = printed.lines().filter(|line| line.starts_with("ERROR"));
    let mut lines = said.lines().chain(errors);
    let first = lines.find(|line| !line.trim().is_empty() && !line.starts_with(['┌', '│', '└']));
    let first = first.unwrap_or("it failed and said nothing").trim();
    Err(failed(format!("{program}: {first}")))
}

const IPTABLES: &str = "/usr/sbin/iptables";
const NAMESPACES: &str = "/run/netns";
const FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";
const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";
const TIMEOUT: Duration = Duration::from_secs(20);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_banner_of_wireguard_go_is_not_the_cause_of_its_failure() {
        let script = "printf '┌──┐\\n│ Running wireguard-go is not required │\\n└──┘\\n' >&2
            echo 'ERROR: Failed to create TUN device'; exit 1";
        let error = run("sh", &[], script).await.unwrap_err().to_string();
        assert!(error.contains("Failed to create TUN device"), "{error}");
    }
}
