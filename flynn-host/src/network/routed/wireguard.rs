//! The encrypted way to other hosts: a device of WireGuard, by the kernel or by the program `wireguard-go`.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::{
    AddressRange,
    devices::{exists, run, with_route},
};
use crate::{Error, Result, durable};

/// What a host tells others, so that they reach it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Peer {
    pub(super) key: PublicKey,
    pub(super) addr: IpAddr,
}

/// In base64, as `wg` writes it. Checked when it is read, since `wg` refuses the whole configuration because of one bad key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct PublicKey(String);

/// The device that links this host with others.
#[derive(Debug)]
pub(super) struct WireGuard {
    /// What `wireguard-go` calls the device. Its control socket keeps that name, and is seen in all network namespaces of the
    /// machine: each host needs one of its own.
    name: String,
    key_file: PathBuf,
    pub(super) me: Peer,
    mtu: u32,
}

impl WireGuard {
    /// For the host at `addr`, whose devices are called after `name`. Its key is made once and stays in its directory.
    pub(super) async fn new(dir: &Path, name: &str, addr: IpAddr) -> Result<Self> {
        let key_file = dir.join(KEY_FILE);
        let known = read(&key_file).unwrap_or_default();
        let key = match run("wg", &["pubkey"], &known).await {
            Ok(key) => key,
            // There is none yet, or it is damaged. The others are told of the new one.
            Err(_) => {
                let new = run("wg", &["genkey"], "").await?;
                durable::replace(&key_file, new.as_bytes())
                    .map_err(|e| Error::file("write", &key_file, e))?;
                run("wg", &["pubkey"], &new).await?
            }
        };
        let device = run("ip", &["addr", "show", "to", &addr.to_string()], "").await?;
        let mut words = device.split_whitespace().skip_while(|word| *word != "mtu");
        let mtu = words.nth(1).and_then(|mtu| mtu.parse().ok());
        Ok(Self {
            name: format!("wg{name}"),
            key_file,
            me: Peer {
                key: key.trim().to_owned().try_into()?,
                addr,
            },
            mtu: mtu.unwrap_or(1500) - OVERHEAD,
        })
    }

    /// A device of `wireguard-go` goes with its process.
    pub(super) fn is_there(&self) -> bool {
        exists(DEVICE)
    }

    /// The route to other hosts goes with the device, and when the device is set down.
    pub(super) fn has_route(&self) -> bool {
        with_route().contains(DEVICE)
    }

    /// Makes the device unless it is there, and gives it these peers and no others, by the first addresses of their subnets.
    pub(super) async fn link(
        &self,
        range: AddressRange,
        gateway: Ipv4Addr,
        peers: &BTreeMap<Ipv4Addr, Peer>,
    ) -> Result<()> {
        if !exists(DEVICE) && !exists(&self.name) {
            let device = ["link", "add", DEVICE, "type", "wireguard"];
            if run("ip", &device, "").await.is_err() {
                run("wireguard-go", &[&self.name], "").await?;
            }
        }
        let config = self.config(&read(&self.key_file)?, peers);
        // `wireguard-go` answers when it has opened its device. It fails if the device is renamed before.
        run("wg", &["syncconf", self.device(), "/dev/stdin"], &config).await?;
        let mut script = String::new();
        if exists(&self.name) {
            let _ = writeln!(script, "link set {} name {DEVICE}", self.name);
        }
        let _ = write!(
            script,
            "link set {DEVICE} mtu {} up\nroute replace {range} dev {DEVICE} src {gateway}\n",
            self.mtu
        );
        run("ip", &["-batch", "-"], &script).await.map(drop)
    }

    /// The number of bytes that each peer has sent us.
    pub(super) async fn received_bytes(&self) -> Result<BTreeMap<PublicKey, u64>> {
        let peers = run("wg", &["show", self.device(), "transfer"], "").await?;
        let peers = peers.lines().filter_map(|line| {
            let mut words = line.split_whitespace();
            let key = PublicKey(words.next()?.to_owned());
            Some((key, words.next()?.parse().ok()?))
        });
        Ok(peers.collect())
    }

    /// What `wg` calls the device.
    fn device(&self) -> &str {
        let socket = format!("/run/wireguard/{}.sock", self.name);
        match Path::new(&socket).exists() {
            true => &self.name,
            false => DEVICE,
        }
    }

    fn config(&self, key: &str, peers: &BTreeMap<Ipv4Addr, Peer>) -> String {
        let mut text = format!("[Interface]\nPrivateKey = {key}\nListenPort = {PORT}\n");
        for (subnet, Peer { key, addr }) in peers.iter().filter(|(_, peer)| peer.key != self.me.key)
        {
            // A new device sends its first keepalive at once, so that peers replace the sessions that they had with the old one. They
            // would notice only after 15 s.
            let _ = write!(
                text,
                "[Peer]\nPublicKey = {}\nAllowedIPs = {subnet}/24\nEndpoint = {}\nPersistentKeepalive = 25\n",
                key.0,
                SocketAddr::new(*addr, PORT)
            );
        }
        text
    }

    /// Removes the device of the host with this directory, if it has one. `wireguard-go` ends with it.
    pub(super) async fn remove(dir: &Path) -> Result<()> {
        match dir.join(KEY_FILE).exists() && exists(DEVICE) {
            true => run("ip", &["link", "del", DEVICE], "").await.map(drop),
            false => Ok(()),
        }
    }
}

impl TryFrom<String> for PublicKey {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        let is_digit = |c: char| c.is_ascii_alphanumeric() || c == '+' || c == '/';
        let digits = text.strip_suffix('=').unwrap_or_default();
        // 32 bytes: the last digit has four bits of them.
        let is_key = digits.len() == 43
            && digits.chars().all(is_digit)
            && digits.ends_with(|last| "AEIMQUYcgkosw048".contains(last));
        match is_key {
            true => Ok(Self(text)),
            false => Err(Error::invalid(
                format!("WireGuard's public key {text:?}"),
                "it is not 32 bytes in base64",
            )),
        }
    }
}

fn read(key_file: &Path) -> Result<String> {
    fs::read_to_string(key_file).map_err(|e| Error::file("read", key_file, e))
}

/// The rules let through what comes from devices whose names begin like this.
pub(super) const DEVICE: &str = "flynn-wg";
/// For UDP, the same on all hosts.
const PORT: u16 = 51820;
const KEY_FILE: &str = "wireguard.key";
/// What WireGuard adds to a packet, in one of IPv6.
const OVERHEAD: u32 = 80;
