//! The first bytes of a connection: the PROXY protocol header, and the server name in a TLS hello.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ppp::{HeaderResult, PartialResult as _, v1, v2};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::sleep,
};

/// Reads and removes the PROXY protocol header. Returns the client's address and the address that it connected to, or `None` if the
/// proxy connects for itself.
pub(super) async fn proxied(
    stream: &mut TcpStream,
) -> io::Result<Option<(SocketAddr, SocketAddr)>> {
    let (len, addrs) = peek(stream, |bytes| {
        let header = HeaderResult::parse(bytes);
        if header.is_incomplete() {
            return Ok(None);
        }
        let invalid = |error: String| io::Error::new(io::ErrorKind::InvalidData, error);
        match header {
            HeaderResult::V1(header) => {
                let header = header.map_err(|error| invalid(error.to_string()))?;
                let addrs = match header.addresses {
                    v1::Addresses::Tcp4(a) => pair(
                        (a.source_address, a.source_port),
                        (a.destination_address, a.destination_port),
                    ),
                    v1::Addresses::Tcp6(a) => pair(
                        (a.source_address, a.source_port),
                        (a.destination_address, a.destination_port),
                    ),
                    v1::Addresses::Unknown => None,
                };
                Ok(Some((header.header.len(), addrs)))
            }
            HeaderResult::V2(header) => {
                let header = header.map_err(|error| invalid(error.to_string()))?;
                let addrs = match header.addresses {
                    _ if header.command == v2::Command::Local => None,
                    v2::Addresses::IPv4(a) => pair(
                        (a.source_address, a.source_port),
                        (a.destination_address, a.destination_port),
                    ),
                    v2::Addresses::IPv6(a) => pair(
                        (a.source_address, a.source_port),
                        (a.destination_address, a.destination_port),
                    ),
                    v2::Addresses::Unix(_) | v2::Addresses::Unspecified => None,
                };
                Ok(Some((header.header.len(), addrs)))
            }
        }
    })
    .await?;
    stream.read_exact(&mut vec![0; len]).await?;
    Ok(addrs)
}

/// Sends a PROXY protocol header to a backend.
pub(super) async fn announce(
    backend: &mut TcpStream,
    client: SocketAddr,
    local: SocketAddr,
) -> io::Result<()> {
    let canonical = |addr: SocketAddr| SocketAddr::new(addr.ip().to_canonical(), addr.port());
    let addrs = (canonical(client), canonical(local));
    let version = v2::Version::Two | v2::Command::Proxy;
    let header = v2::Builder::with_addresses(version, v2::Protocol::Stream, addrs).build()?;
    backend.write_all(&header).await
}

/// The server name in the client's TLS hello; empty if there is none. The bytes stay on the connection.
pub(super) async fn server_name(stream: &TcpStream) -> io::Result<String> {
    peek(stream, |mut bytes| {
        let mut acceptor = rustls::server::Acceptor::default();
        while !bytes.is_empty() {
            acceptor.read_tls(&mut bytes)?;
            match acceptor.accept() {
                Ok(None) => {}
                Ok(Some(hello)) => {
                    let hello = hello.client_hello();
                    let name = hello.server_name().unwrap_or_default();
                    return Ok(Some(name.to_ascii_lowercase()));
                }
                // Leave the error to the TLS handshake, which sends an alert.
                Err(_) => return Ok(Some(String::new())),
            }
        }
        Ok(None)
    })
    .await
}

/// Peeks at the received bytes until `read` returns a value.
async fn peek<T>(
    stream: &TcpStream,
    mut read: impl FnMut(&[u8]) -> io::Result<Option<T>>,
) -> io::Result<T> {
    const MOST: usize = 16 * 1024;
    /// Polls with a growing pause, because the socket stays readable while peeked bytes are in it.
    const PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(200)];
    let [mut pause, longest] = PAUSES;
    let mut bytes = vec![0; MOST];
    loop {
        let n = stream.peek(&mut bytes).await?;
        if let Some(found) = read(&bytes[..n])? {
            return Ok(found);
        }
        if n == 0 || n == MOST {
            return Err(io::ErrorKind::InvalidData.into());
        }
        sleep(pause).await;
        pause = longest.min(pause * 2);
    }
}

fn pair<A: Into<IpAddr>>(client: (A, u16), local: (A, u16)) -> Option<(SocketAddr, SocketAddr)> {
    Some((client.into(), local.into()))
}

#[cfg(test)]
mod tests {
    use tokio::{net::TcpListener, time::timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_that_stops_after_a_byte_is_looked_at_rarely() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(addr).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        client.write_all(&[22]).await.unwrap();
        let mut looks = 0;
        let never = |_: &[u8]| {
            looks += 1;
            Ok(None::<()>)
        };
        let patience = Duration::from_secs(30);
        assert!(timeout(patience, peek(&stream, never)).await.is_err());
        assert!((1..200).contains(&looks), "{looks}");
    }
}
