//! Questions that are for other name servers.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::{
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use super::{answer::Transport, read_message, write_message};

/// The name servers that are asked for all other names.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Resolvers {
    /// Those in `/etc/resolv.conf`, as it is when a question comes.
    OfHost,
    /// These, the next one when one does not answer, refuses or fails. Without any, other names are refused.
    These(Vec<SocketAddr>),
}

impl Resolvers {
    pub(super) fn is_none(&self) -> bool {
        *self == Self::These(Vec::new())
    }

    /// The answer of the first server that has one, to be passed on as it is; else the last refusal or failure. `own` is
    /// where we listen ourselves.
    pub(super) async fn ask(
        &self,
        question: &[u8],
        transport: Transport,
        own: SocketAddr,
    ) -> Option<Vec<u8>> {
        let resolvers = match self {
            Self::These(resolvers) => resolvers.clone(),
            Self::OfHost => {
                let text = tokio::fs::read_to_string("/etc/resolv.conf").await;
                name_servers(&text.unwrap_or_default())
            }
        };
        let mut failure = None;
        // The host itself may use us.
        for resolver in resolvers.into_iter().filter(|it| !is_at(own, *it)) {
            let asked = async {
                match transport {
                    Transport::Udp => ask_udp(question, resolver).await,
                    Transport::Tcp => ask_tcp(question, resolver).await,
                }
            };
            match timeout(PATIENCE, asked).await {
                Ok(Ok(answer)) if is_failure(&answer) => failure = Some(answer),
                Ok(Ok(answer)) => return Some(answer),
                Ok(Err(error)) => tracing::debug!(%resolver, %error, "a name server fails"),
                Err(_) => tracing::debug!(%resolver, "a name server does not answer"),
            }
        }
        failure
    }
}

/// Is this SERVFAIL, NOTIMP or REFUSED? After these, glibc asks the next server too.
fn is_failure(answer: &[u8]) -> bool {
    matches!(answer.get(3).map(|flags| flags & 0x0f), Some(2 | 4 | 5))
}

/// Does a server that listens on `own` answer at `addr`?
fn is_at(own: SocketAddr, addr: SocketAddr) -> bool {
    // Only a machine's own addresses can be bound.
    let is_local = |ip| std::net::UdpSocket::bind((ip, 0)).is_ok();
    own.port() == addr.port()
        && (own.ip() == addr.ip() || own.ip().is_unspecified() && is_local(addr.ip()))
}

/// What a file like `/etc/resolv.conf` names.
fn name_servers(text: &str) -> Vec<SocketAddr> {
    let servers = text.lines().filter_map(|line| {
        let addr = line.strip_prefix("nameserver")?.split_whitespace().next()?;
        Some(SocketAddr::new(addr.parse().ok()?, 53))
    });
    servers.collect()
}

async fn ask_udp(question: &[u8], resolver: SocketAddr) -> io::Result<Vec<u8>> {
    // A port and a number of its own for each question, so that nobody else can guess an answer.
    let any: IpAddr = match resolver {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(resolver).await?;
    let id: [u8; 2] = rand::random();
    socket.send(&[&id, &question[2..]].concat()).await?;
    let mut answer = vec![0; usize::from(u16::MAX)];
    loop {
        let len = socket.recv(&mut answer).await?;
        if len >= 12 && answer[..2] == id {
            answer.truncate(len);
            answer[..2].copy_from_slice(&question[..2]);
            return Ok(answer);
        }
    }
}

async fn ask_tcp(question: &[u8], resolver: SocketAddr) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(resolver).await?;
    write_message(&mut stream, question).await?;
    read_message(&mut stream).await
}

/// How long a name server may take. Clients ask again after five seconds.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_on_all_addresses_does_not_ask_itself() {
        let at = |addr: &str| is_at("0.0.0.0:53".parse().unwrap(), addr.parse().unwrap());
        assert!(at("127.0.0.1:53") && at("127.0.0.9:53"));
        assert!(!at("127.0.0.1:5353") && !at("192.0.2.1:53"));
    }

    #[test]
    fn name_servers_are_read_from_the_hosts_file() {
        let text = "# nameserver 9.9.9.9\nsearch a.example\nnameserver 10.0.0.2\nnameserver fe80::1%eth0\nnameserver ::1\n";
        let expected = ["10.0.0.2:53", "[::1]:53"].map(|addr| addr.parse().unwrap());
        assert_eq!(name_servers(text), expected);
    }

    #[test]
    fn a_name_server_may_be_followed_by_a_comment() {
        let text = "nameserver 10.0.0.2 # office\nnameserver\t10.0.0.3\t; spare\n";
        let expected = ["10.0.0.2:53", "10.0.0.3:53"].map(|addr| addr.parse().unwrap());
        assert_eq!(name_servers(text), expected);
    }
}
