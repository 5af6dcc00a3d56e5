//! Datagrams to a port of the router, carried to a backend and back.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::{
    io::Interest,
    net::UdpSocket,
    sync::mpsc,
    task::JoinSet,
    time::{Instant, timeout},
};

use super::{FairPermits, Proxy, RawTarget};
use crate::{
    endpoint::Endpoint,
    filter::client_key,
    service::{Criteria, Tried},
};

/// A client belongs to its backend until both were silent for so long.
const SILENCE: Duration = Duration::from_secs(30);

/// The most sessions of a port. Source addresses are easily forged, so datagrams that need a further session are dropped.
const MAX_SESSIONS: usize = 4096;

/// The most sessions of one [`client_key`]. A further one replaces the session that was idle longest.
const MAX_SESSIONS_PER_CLIENT: usize = 256;

/// The most datagrams that wait in a session; further ones are dropped.
const MAX_QUEUED: usize = 64;

/// The longest datagram.
const MAX_DATAGRAM: usize = 64 * 1024;

/// A client, by its address and port, and its backend.
struct Session {
    endpoint: Arc<Endpoint>,
    /// Dropping it ends the session.
    datagrams: mpsc::Sender<Vec<u8>>,
    last_used: Instant,
}

/// Serves one port until it is dropped.
pub(crate) async fn serve(proxy: Arc<Proxy>, target: Arc<ArcSwap<RawTarget>>, socket: UdpSocket) {
    let socket = Arc::new(socket);
    let mut clients: HashMap<IpAddr, HashMap<SocketAddr, Session>> = HashMap::new();
    let mut sessions = JoinSet::new();
    let mut buffer = vec![0; MAX_DATAGRAM];
    let answers = Arc::new(Mutex::new(vec![0; MAX_DATAGRAM]));
    loop {
        tokio::select! {
            received = socket.recv_from(&mut buffer) => {
                // An error here is about an earlier datagram to a client that is gone.
                let Ok((n, client)) = received else { continue };
                let datagram = buffer[..n].to_vec();
                let now = Instant::now();
                let (view, leader) = (target.load().service.view(), target.load().leader);
                let client_key = client_key(client.ip());
                let known = clients.get_mut(&client_key);
                // A client that never pauses must not keep a backend that has left the service.
                if let Some(session) = known.and_then(|known| known.get_mut(&client))
                    && view.has(&session.endpoint, leader)
                {
                    session.last_used = now;
                    let _ = session.datagrams.try_send(datagram);
                    continue;
                }
                let criteria = Criteria {
                    leader,
                    sticky: None,
                    random: rand::random(),
                    now,
                };
                let Some(endpoint) = view.choose(criteria, &Tried::default()) else {
                    proxy.counters.no_backend.add();
                    continue;
                };
                let acquire = |permits: &Arc<FairPermits>| permits.try_acquire(&target.load().owner);
                let permit = acquire(&proxy.udp_permits).zip(acquire(&proxy.raw_permits));
                let (Some(permit), true) = (permit, sessions.len() < MAX_SESSIONS) else {
                    continue;
                };
                let (sender, datagrams) = mpsc::channel(MAX_QUEUED);
                let _ = sender.try_send(datagram);
                let known = clients.entry(client_key).or_default();
                if known.len() >= MAX_SESSIONS_PER_CLIENT {
                    let oldest = known.iter().min_by_key(|(_, session)| session.last_used);
                    let oldest = oldest.map(|(client, _)| *client);
                    oldest.and_then(|client| known.remove(&client));
                }
                let session = Session {
                    endpoint: Arc::clone(&endpoint),
                    datagrams: sender,
                    last_used: now,
                };
                known.insert(client, session);
                proxy.counters.connections.add();
                let (socket, answers) = (Arc::clone(&socket), Arc::clone(&answers));
                sessions.spawn(async move {
                    if let Err(error) = carry(&socket, client, &endpoint, datagrams, &answers).await {
                        let (id, addr) = (endpoint.id(), endpoint.addr());
                        tracing::debug!(%id, %addr, %error, "a backend takes no datagrams");
                        // A datagram that is too large says nothing of the backend.
                        if error.raw_os_error() != Some(Errno::MSGSIZE.raw_os_error())
                            && !super::connect::is_own_shortage(&error)
                        {
                            endpoint.refused(Instant::now());
                        }
                    }
                    drop(permit);
                    client_key
                });
            }
            Some(Ok(client_key)) = sessions.join_next() => {
                if let Some(known) = clients.get_mut(&client_key) {
                    // The client may have another session by now.
                    known.retain(|_, session| !session.datagrams.is_closed());
                    if known.is_empty() {
                        clients.remove(&client_key);
                    }
                }
            }
        }
    }
}

/// Carries the datagrams of one client, and the answers. Fails if the backend does.
async fn carry(
    socket: &UdpSocket,
    client: SocketAddr,
    endpoint: &Arc<Endpoint>,
    mut datagrams: mpsc::Receiver<Vec<u8>>,
    answers: &Mutex<Vec<u8>>,
) -> io::Result<()> {
    let _in_flight = endpoint.begin().into_tunnel();
    let to = endpoint.addr();
    // A server that listens on all addresses answers from 127.0.0.1, whichever loopback address it was sent to. A connected socket
    // would drop those answers. So use an unconnected socket on loopback, and match answers by port. Such a socket gets no error
    // when nothing listens.
    let is_loose = to.is_ipv4() && to.ip().is_loopback() && to.ip() != Ipv4Addr::LOCALHOST;
    let from = match to.ip() {
        _ if is_loose => IpAddr::from(Ipv4Addr::LOCALHOST),
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let Ok(backend) = UdpSocket::bind((from, 0)).await else {
        // The router has no more sockets.
        return Ok(());
    };
    if !is_loose {
        backend.connect(to).await?;
    }
    let send = async |datagram: Vec<u8>| match is_loose {
        true => backend.send_to(&datagram, to).await,
        false => backend.send(&datagram).await,
    };
    loop {
        let next = async {
            tokio::select! {
                datagram = datagrams.recv() => match datagram {
                    Some(datagram) => send(datagram).await.map(|_| true),
                    None => Ok(false),
                },
                answer = receive(&backend, to.port(), answers) => {
                    // If that fails, the client is gone, and the backend has done its part.
                    let _ = socket.send_to(&answer?, client).await;
                    endpoint.health().accepted();
                    Ok(true)
                }
            }
        };
        match timeout(SILENCE, next).await {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) | Err(_) => return Ok(()),
            Ok(Err(error)) => return Err(error),
        }
    }
}

/// Receives a datagram that comes from `port`. All sessions share `buffer`, so a waiting session holds none.
async fn receive(socket: &UdpSocket, port: u16, buffer: &Mutex<Vec<u8>>) -> io::Result<Vec<u8>> {
    loop {
        // "Port unreachable" does not make a socket readable.
        let ready = socket.ready(Interest::READABLE | Interest::ERROR).await?;
        if ready.is_error() {
            let error = socket.take_error()?;
            return Err(error.unwrap_or_else(|| io::ErrorKind::ConnectionRefused.into()));
        }
        let mut buffer = buffer.lock();
        match socket.try_recv_from(&mut buffer) {
            Ok((n, from)) if from.port() == port => return Ok(buffer[..n].to_vec()),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}
