//! The ports of TCP and UDP routes: bound while there is a route, given back when it is gone.

use std::{
    collections::{BTreeSet, HashMap},
    io,
    net::SocketAddr,
    sync::Arc,
};

use arc_swap::ArcSwap;
use tokio::{sync::oneshot, task::JoinSet};

use super::{
    PortAddrs, accept,
    listen::{bind_shared, listen_shared},
};
use crate::proxy::{Proxy, RawTarget, tcp, udp};

/// A port of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum PortId {
    Tcp(u16),
    Udp(u16),
}

/// The listeners of routes with ports of their own.
pub(super) struct Ports {
    addrs: PortAddrs,
    proxy: Arc<Proxy>,
    /// The router's HTTP and HTTPS ports. Routes must not take them, and with `SO_REUSEPORT` the kernel would allow it.
    own: BTreeSet<u16>,
    open: HashMap<PortId, Port>,
    /// Routes whose port could not be bound yet.
    waiting: HashMap<PortId, RawTarget>,
    /// One for each open port, and for each closed one that still has connections.
    acceptors: JoinSet<()>,
}

struct Port {
    target: Arc<ArcSwap<RawTarget>>,
    /// Dropping it closes the port; its connections go on.
    _open: oneshot::Sender<()>,
}

impl Ports {
    pub(super) fn new(addrs: PortAddrs, proxy: Arc<Proxy>, own: BTreeSet<u16>) -> Self {
        Self {
            addrs,
            proxy,
            own,
            open: HashMap::new(),
            waiting: HashMap::new(),
            acceptors: JoinSet::new(),
        }
    }

    /// Makes the open ports those of `targets`. A port whose route only changed stays open, and so do its connections.
    pub(super) fn apply(&mut self, targets: HashMap<PortId, RawTarget>) {
        self.open.retain(|port, _| targets.contains_key(port));
        self.waiting.clear();
        for (port, target) in targets {
            match self.open.get(&port) {
                Some(open) => open.target.store(Arc::new(target)),
                None => {
                    self.waiting.insert(port, target);
                }
            }
        }
        self.bind(true);
    }

    /// Tries to bind what could not be bound before.
    pub(super) fn try_again(&mut self) {
        while self.acceptors.try_join_next().is_some() {}
        if !self.waiting.is_empty() {
            self.bind(false);
        }
    }

    /// Waits until all connections have ended; the drain has closed the ports.
    pub(super) async fn drained(mut self) {
        while self.acceptors.join_next().await.is_some() {}
    }

    fn bind(&mut self, is_first: bool) {
        for (id, target) in std::mem::take(&mut self.waiting) {
            let service = Arc::clone(&target.service);
            match self.open_port(id, &target) {
                Ok(open) => {
                    tracing::info!(port = ?id, service = %service.name(), "a route's port is open");
                    self.open.insert(id, open);
                }
                Err(error) => {
                    if is_first {
                        tracing::error!(port = ?id, %error, "a route is left out: its port cannot be bound");
                    }
                    self.waiting.insert(id, target);
                }
            }
        }
        let unbound = u64::try_from(self.waiting.len()).unwrap_or(u64::MAX);
        self.proxy.counters.unbound_routes.set(unbound);
    }

    fn open_port(&mut self, id: PortId, target: &RawTarget) -> io::Result<Port> {
        let (PortId::Tcp(port) | PortId::Udp(port)) = id;
        let addr = SocketAddr::new(self.addrs.ip, port);
        let is_own = matches!(id, PortId::Tcp(port) if self.own.contains(&port));
        if is_own || !(self.addrs.may_bind)(port) {
            return Err(io::Error::other("the port is not one for routes"));
        }
        let target = Arc::new(ArcSwap::from_pointee(target.clone()));
        let (open, dropped) = oneshot::channel();
        let closed = async { _ = dropped.await };
        let proxy = Arc::clone(&self.proxy);
        let current = Arc::clone(&target);
        match id {
            PortId::Tcp(_) => {
                let serve = move |proxy, stream, peer, local| {
                    let target = RawTarget::clone(&current.load());
                    tcp::serve(proxy, target, stream, peer, local)
                };
                let (permits, target) = (Arc::clone(&proxy.raw_permits), Arc::clone(&target));
                let acquire = move || {
                    let owner = Arc::clone(&target.load().owner);
                    Arc::clone(&permits).acquire(owner)
                };
                let accepting = accept::run(listen_shared(addr)?, acquire, proxy, closed, serve);
                self.acceptors.spawn(accepting);
            }
            PortId::Udp(_) => {
                let socket = bind_shared(addr)?;
                let draining = proxy.drain.listen();
                self.acceptors.spawn(async move {
                    tokio::select! {
                        () = udp::serve(proxy, current, socket) => {}
                        () = closed => {}
                        () = draining => {}
                    }
                });
            }
        }
        Ok(Port {
            target,
            _open: open,
        })
    }
}
