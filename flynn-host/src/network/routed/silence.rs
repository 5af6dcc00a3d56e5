//! Ends the TCP connections to a host that has fallen silent.
//!
//! A machine that dies closes nothing. Its peers would wait for answers for 15 minutes or longer, and most apps have no timeout
//! of their own. The store is not asked: a host that has lost its lease may still run its jobs.

use std::{collections::BTreeMap, io::ErrorKind, net::Ipv4Addr, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::{
    net::TcpStream,
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    devices::Devices,
    range,
    wireguard::{Peer, WireGuard},
};

/// Runs for ever: probes the other hosts, and ends the connections of this host and its jobs to those that are silent.
pub(super) async fn watch(
    peers: watch::Receiver<BTreeMap<Ipv4Addr, Peer>>,
    wireguard: Arc<WireGuard>,
    devices: Devices,
) {
    let mut silence = Silence::default();
    let mut probed = BTreeMap::new();
    loop {
        // A host that was removed is probed until its connections are ended.
        probed.retain(|subnet, _| !silence.is_ended(*subnet));
        probed.extend(peers.borrow().clone());
        probed.retain(|_, peer| *peer != wireguard.me);
        let probes = join_all(probed.keys().map(|subnet| is_unanswered(*subnet)));
        let (probes, ()) = tokio::join!(probes, sleep(INTERVAL));
        let unanswered = probed.iter().zip(probes).filter(|(_, it)| *it);
        let unanswered: Vec<_> = unanswered.map(|(peer, _)| peer).collect();
        // A probe is a new connection. A full conntrack table or a firewall drops it while the old ones work.
        let mut received = BTreeMap::new();
        if unanswered.iter().any(|(it, _)| !silence.is_ended(**it)) {
            // Without the device nothing is received.
            received = wireguard.received_bytes().await.unwrap_or_default();
        }
        let unanswered = unanswered.into_iter();
        let unanswered =
            unanswered.map(|(subnet, peer)| (*subnet, received.get(&peer.key).copied()));
        for subnet in silence.note(unanswered) {
            let host = probed[&subnet].addr;
            let connections = devices.end_connections_to(subnet).await;
            tracing::warn!(%host, connections, "a host is silent: ended the connections to it and its jobs");
        }
    }
}

/// Nobody listens at the probe's port: the host's kernel refuses, also while its daemon is away.
async fn is_unanswered(subnet: Ipv4Addr) -> bool {
    let probe = TcpStream::connect((range::host(subnet, 1), DISCARD_PORT));
    match timeout(INTERVAL, probe).await {
        Ok(Ok(_)) => false,
        // Other errors, such as a lack of file descriptors, say nothing about the host.
        Ok(Err(error)) => matches!(
            error.kind(),
            ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable
        ),
        Err(_) => true,
    }
}

/// The hosts that did not answer their last probe, by subnet.
#[derive(Debug, Default)]
struct Silence(BTreeMap<Ipv4Addr, Quiet>);

#[derive(Debug, Clone, Copy)]
struct Quiet {
    received_bytes: Option<u64>,
    /// The number of probes since `received_bytes` has changed.
    probes: u8,
}

impl Silence {
    /// Takes the hosts that did not answer, each with the bytes ever received from it. Returns those that have become silent.
    fn note(&mut self, unanswered: impl Iterator<Item = (Ipv4Addr, Option<u64>)>) -> Vec<Ipv4Addr> {
        let before = std::mem::take(&mut self.0);
        let mut silent = Vec::new();
        for (subnet, received_bytes) in unanswered {
            let probes = match before.get(&subnet) {
                Some(quiet) if quiet.probes == PROBES => PROBES,
                Some(quiet) if quiet.received_bytes == received_bytes => {
                    silent.extend((quiet.probes + 1 == PROBES).then_some(subnet));
                    quiet.probes + 1
                }
                _ => 0,
            };
            let quiet = Quiet {
                received_bytes,
                probes,
            };
            self.0.insert(subnet, quiet);
        }
        silent
    }

    /// Were the connections to this host ended, and has it not answered since?
    fn is_ended(&self, subnet: Ipv4Addr) -> bool {
        self.0.get(&subnet).is_some_and(|it| it.probes == PROBES)
    }
}

/// The time between two probes, and the time that a probe waits.
const INTERVAL: Duration = Duration::from_secs(2);
/// A host is silent when nothing has come from it during so many probes. WireGuard itself answers a packet within 10 s.
const PROBES: u8 = 6;
const DISCARD_PORT: u16 = 9;

#[cfg(test)]
mod tests {
    use super::*;

    /// The rounds in which a host becomes silent. A round is `None` if it answers, and else the bytes received from it.
    fn silent_in(rounds: impl IntoIterator<Item = Option<u64>>) -> Vec<usize> {
        let mut silence = Silence::default();
        let is_silent = |(_, bytes): &(usize, Option<u64>)| {
            let unanswered = bytes.map(|bytes| (Ipv4Addr::new(10, 213, 5, 0), Some(bytes)));
            !silence.note(unanswered.into_iter()).is_empty()
        };
        let rounds = rounds.into_iter().enumerate().filter(is_silent);
        rounds.map(|(round, _)| round).collect()
    }

    #[test]
    fn connections_are_ended_once_in_each_silence() {
        let dead = [Some(7); 300];
        let rounds = dead.into_iter().chain([None]).chain(dead);
        assert_eq!(silent_in(rounds), [6, 307]);
    }

    #[test]
    fn a_host_that_answers_now_and_then_is_not_silent() {
        let rounds = (0..100).map(|round| (round % 7 != 0).then_some(7));
        assert_eq!(silent_in(rounds), [0; 0]);
    }

    #[test]
    fn a_host_that_sends_something_is_not_silent_though_no_probe_gets_through() {
        assert_eq!(silent_in((0..100).map(|round| Some(round / 6))), [0; 0]);
    }
}
