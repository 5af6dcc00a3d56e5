//! Connections to receivers that users name, such as those of log drains and alerts. The platform connects from inside the cell's
//! network, so the target is checked to prevent server-side request forgery.
//!
//! Each address is checked after the name was resolved, and the connection goes to that very address. No client certificate is
//! shown, no proxy is used, and no redirect is followed.

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use flynn_discovery::{Backend, Registry, ServiceName, resolve};
use flynn_sched::remote::{log_drain::Server, network::NetworkKey};
use rustix::net::sockopt;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject as _},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    task::spawn_blocking,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use crate::{
    BoxError,
    network::{AddressRange, is_cloud_metadata, machine_addrs},
};

/// A connection, encrypted or not.
pub trait Connection: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Connection for T {}

/// Connects to one server.
pub struct Dialer {
    server: Server,
    /// Is the connection kept out of the cell?
    is_fenced: bool,
    /// The cell as the store last described it.
    cell: Option<Cell>,
    own: Option<IpAddr>,
    store: Arc<dyn Backend>,
    tls: Option<TlsConnector>,
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.server.fmt(f)
    }
}

impl Dialer {
    /// A dialer on the host with the address `own`. If it `is_fenced`, it reaches no job, no loopback address, and only the public ports
    /// of the hosts in `store`. No dialer reaches link-local addresses.
    #[must_use]
    pub fn new(server: &Server, is_fenced: bool, own: &str, store: &Arc<dyn Backend>) -> Self {
        Self {
            server: server.clone(),
            is_fenced,
            cell: None,
            own: own.parse().ok(),
            store: Arc::clone(store),
            tls: None,
        }
    }

    /// Connects, with TLS if the server has it.
    ///
    /// # Errors
    ///
    /// A sentence for the user who named the server.
    pub async fn connect(&mut self) -> Result<Box<dyn Connection>, String> {
        let name = format!("{}:{}", self.server.host, self.server.port);
        let connected = self.try_connect().await;
        connected.map_err(|error| format!("no connection to {name}: {error}"))
    }

    async fn try_connect(&mut self) -> Result<Box<dyn Connection>, BoxError> {
        let stream = self.tcp().await?;
        stream.set_nodelay(true)?;
        // Lines in this buffer are lost with the connection: it must be much smaller than what is sent again.
        sockopt::set_socket_send_buffer_size(&stream, SEND_BUFFER_BYTES)?;
        // Without this, the kernel would take a quarter of an hour to notice a receiver that has vanished.
        sockopt::set_tcp_user_timeout(&stream, u32::try_from(TIMEOUT.as_millis())?)?;
        if !self.server.is_tls {
            return Ok(Box::new(stream));
        }
        let tls = match &self.tls {
            Some(tls) => tls,
            None => {
                let authority = self.server.authority.clone();
                let tls = spawn_blocking(move || connector(&authority)).await??;
                self.tls.insert(tls)
            }
        };
        let name = ServerName::try_from(self.server.host.clone())?;
        Ok(Box::new(tls.connect(name, stream).await?))
    }

    async fn tcp(&mut self) -> Result<TcpStream, BoxError> {
        if self.cell.is_some() {
            // Logs are needed most when the store is down.
            if let Ok(Ok(cell)) = timeout(STORE_TIMEOUT, self.read_cell()).await {
                self.cell = Some(cell);
            }
        } else if self.is_fenced {
            self.cell = Some(self.read_cell().await?);
        }
        let mut error: BoxError = "the name has no address".into();
        for addr in resolve(&self.server.host, self.server.port).await? {
            let addr = SocketAddr::new(addr.ip().to_canonical(), addr.port());
            error = match refusal(addr, is_local(addr), self.cell.as_ref()) {
                Some(why) => why.into(),
                None => match timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await {
                    Ok(Ok(stream)) => return Ok(stream),
                    Ok(Err(error)) => error.into(),
                    Err(_) => io::Error::from(io::ErrorKind::TimedOut).into(),
                },
            };
        }
        Err(error)
    }

    async fn read_cell(&self) -> Result<Cell, BoxError> {
        let registry = Registry::new(Arc::clone(&self.store));
        let hosts = registry
            .instances(&ServiceName::parse("flynn-host")?)
            .await?;
        let addrs = hosts.iter().filter_map(|it| it.addr.parse().ok());
        // A host whose daemon is down is not registered, but its jobs and other programs still listen.
        let machines = machine_addrs(&*self.store).await?;
        let range = self.store.get(&NetworkKey::Range.key()).await?;
        let range = range.map(|entry| String::from_utf8_lossy(&entry.value).parse());
        Ok(Cell {
            hosts: addrs
                .map(|it: SocketAddr| it.ip())
                .chain(machines)
                .chain(self.own)
                .collect(),
            jobs: range.transpose()?,
            is_on_loopback: self.own.is_some_and(|own| own.is_loopback()),
        })
    }
}

/// The addresses of the cell.
struct Cell {
    hosts: Vec<IpAddr>,
    jobs: Option<AddressRange>,
    /// A cell on one machine, as for a trial: other loopback addresses stand for other machines.
    is_on_loopback: bool,
}

/// Why a dialer may not connect to `addr`, which `is_local` if this machine has it. A fenced one is kept out of the `cell`.
fn refusal(addr: SocketAddr, is_local: bool, cell: Option<&Cell>) -> Option<&'static str> {
    let ip = addr.ip();
    let is_special = is_cloud_metadata(ip) || matches!(ip, IpAddr::V4(ip) if ip.octets()[0] == 0);
    if is_special || ip.is_unspecified() || ip.is_multicast() {
        return Some("a receiver may not have a link-local or other special address");
    }
    let cell = cell?;
    let is_host = cell.hosts.contains(&ip);
    let is_refused = if cell.jobs.is_some_and(|jobs| jobs.contains(ip)) {
        true
    } else if ip.is_loopback() && !is_host {
        !cell.is_on_loopback
    } else {
        (is_host || is_local) && !OPEN_PORTS.contains(&addr.port())
    };
    is_refused.then_some("the platform sends to the cluster's own machines only at their public addresses, on the ports 80, 443, 514 and 6514")
}

/// Does this machine have the address? Only then can it be bound.
fn is_local(addr: SocketAddr) -> bool {
    UdpSocket::bind((addr.ip(), 0)).is_ok()
}

fn connector(authority: &str) -> Result<TlsConnector, BoxError> {
    let mut roots = RootCertStore::empty();
    if authority.is_empty() {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    for certificate in CertificateDer::pem_slice_iter(authority.as_bytes()) {
        roots.add(certificate?)?;
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}

/// How long a receiver may take for a batch of lines, with the connection.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// The ports of routers, and those of a syslog server that an operator runs on a host.
const OPEN_PORTS: [u16; 4] = [80, 443, 514, 6514];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the store may take before the last known addresses are used.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
const SEND_BUFFER_BYTES: usize = 256 * 1024;

#[cfg(test)]
mod tests {
    use flynn_discovery::backend::{Condition, MemoryBackend};
    use flynn_sched::{
        HostId, Resources,
        remote::{AdmittedWorker, worker_key},
    };
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn the_last_known_addresses_are_used_when_the_store_cannot_tell_them() {
        let listener = std::net::TcpListener::bind("127.0.0.99:0").unwrap();
        let server = Server {
            host: "127.0.0.99".to_owned(),
            port: listener.local_addr().unwrap().port(),
            is_tls: false,
            authority: String::new(),
        };
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let dialer = || Dialer::new(&server, true, "127.0.0.1", &store);
        let mut informed = dialer();
        assert!(informed.connect().await.is_ok());
        let (key, garbage) = (NetworkKey::Range.key(), b"garbage".to_vec());
        store
            .put(&key, garbage.into(), Condition::Any)
            .await
            .unwrap();
        assert!(informed.connect().await.is_ok());
        assert!(dialer().connect().await.is_err());
    }

    #[tokio::test]
    async fn a_host_whose_daemon_is_down_is_refused_at_its_true_address() {
        const RECEIVER: &str = "127.0.0.99";
        const OTHER: &str = "127.0.0.98";
        let listener = std::net::TcpListener::bind((RECEIVER, 0)).unwrap();
        let server = Server {
            host: RECEIVER.to_owned(),
            port: listener.local_addr().unwrap().port(),
            is_tls: false,
            authority: String::new(),
        };
        // The address that the host names, and the one that it was admitted with if it is a worker.
        for (named, admitted, is_refused) in [
            (RECEIVER, None, true),
            (OTHER, None, false),
            (OTHER, Some(RECEIVER), true),
            (RECEIVER, Some(OTHER), false),
        ] {
            let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
            let peer = json!({ "key": format!("{}=", "A".repeat(43)), "addr": named });
            let holder = json!({ "host": "down", "peer": peer }).to_string();
            let subnet = NetworkKey::Subnet([10, 213, 5, 0].into()).key();
            let put = store.put(&subnet, holder.into(), Condition::Any);
            put.await.unwrap();
            if let Some(addr) = admitted {
                let worker = AdmittedWorker {
                    addr: addr.to_owned(),
                    capacity: Resources::default(),
                };
                let key = worker_key(&HostId::parse("down").unwrap());
                let value = serde_json::to_vec(&worker).unwrap();
                store.put(&key, value.into(), Condition::Any).await.unwrap();
            }
            let mut dialer = Dialer::new(&server, true, "127.0.0.1", &store);
            let why = dialer.connect().await.err();
            assert_eq!(why.is_some(), is_refused, "{named}, {admitted:?}: {why:?}");
        }
    }

    #[test]
    fn a_fenced_drain_is_kept_out_of_the_cell_and_no_drain_reaches_link_local_addresses() {
        let cell = Cell {
            hosts: vec![[10, 0, 0, 2].into()],
            jobs: Some("10.213.0.0/16".parse().unwrap()),
            is_on_loopback: false,
        };
        for (addr, is_local, if_fenced, if_free) in [
            ("203.0.113.5:1113", false, true, true),
            ("10.0.0.9:514", false, true, true),
            ("10.0.0.2:443", false, true, true),
            ("10.0.0.2:1113", false, false, true),
            ("192.168.0.1:5432", true, false, true),
            ("10.213.4.2:80", false, false, true),
            ("127.0.0.1:514", true, false, true),
            ("[::1]:80", true, false, true),
            ("0.0.0.0:80", false, false, false),
            ("169.254.169.254:80", false, false, false),
            ("[fe80::1]:80", false, false, false),
            ("[fd00:ec2::254]:80", false, false, false),
        ] {
            let may = |cell| refusal(addr.parse().unwrap(), is_local, cell).is_none();
            assert_eq!(
                (may(Some(&cell)), may(None)),
                (if_fenced, if_free),
                "{addr}"
            );
        }
    }
}
