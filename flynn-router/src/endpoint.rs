//! Where a service's traffic can go.

mod health;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use flynn_discovery::InstanceId;
use tokio::time::Instant;

pub(crate) use self::health::{Health, outliers};
use crate::{pool::Pool, proxy::http2::Http2Pool};

/// What an instance says that speaks HTTP/2 without encryption.
const HTTP2: &str = "h2c";

/// An instance that traffic is sent to, with what the router has seen of it.
#[derive(Debug)]
pub struct Endpoint {
    id: InstanceId,
    addr: SocketAddr,
    health: Health,
    pool: Pool,
    /// If it speaks HTTP/2.
    http2_pool: Option<Http2Pool>,
    cookie: Box<str>,
    /// It is in the router's zone.
    is_near: bool,
    /// The share of the requests that it gets, if it is on trial.
    trial_percent: Option<u8>,
    /// Connections that it has and that are no requests.
    tunnels: AtomicUsize,
}

impl Endpoint {
    pub(crate) fn new(id: InstanceId, addr: SocketAddr, cookie: String, proto: &str) -> Self {
        Self {
            id,
            addr,
            health: Health::new(),
            pool: Pool::default(),
            http2_pool: (proto == HTTP2).then(Http2Pool::default),
            cookie: cookie.into(),
            is_near: false,
            trial_percent: None,
            tunnels: AtomicUsize::new(0),
        }
    }

    /// The same, in the router's zone or not.
    pub(crate) fn with_near(mut self, is_near: bool) -> Self {
        self.is_near = is_near;
        self
    }

    pub(crate) fn is_near(&self) -> bool {
        self.is_near
    }

    /// The same, on trial with this share of the requests, or like all others.
    pub(crate) fn with_trial(mut self, percent: Option<u8>) -> Self {
        self.trial_percent = percent;
        self
    }

    pub(crate) fn trial_percent(&self) -> Option<u8> {
        self.trial_percent
    }

    /// The instance.
    #[must_use]
    pub fn id(&self) -> &InstanceId {
        &self.id
    }

    /// Its address.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Requests and connections that are with it now.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.health.in_flight.load(Ordering::Relaxed)
    }

    /// Requests that it has yet to answer. Connections that only end when it does are none.
    pub(crate) fn requests(&self) -> usize {
        self.in_flight()
            .saturating_sub(self.tunnels.load(Ordering::Relaxed))
    }

    /// Is it left alone for now, because it refused connections, failed or did not answer?
    #[must_use]
    pub fn is_ejected(&self, now: Instant) -> bool {
        self.health.ejected_for(now).is_some()
    }

    /// What the router has learnt by using it.
    pub(crate) fn health(&self) -> &Health {
        &self.health
    }

    /// What a client's sticky cookie says if it belongs here.
    pub(crate) fn cookie(&self) -> &str {
        &self.cookie
    }

    /// It did not accept a connection. Is it left alone from now on?
    pub(crate) fn refused(&self, now: Instant) -> bool {
        self.pool.clear();
        self.health.refused(now)
    }

    /// Its idle HTTP/1 connections.
    pub(crate) fn pool(&self) -> &Pool {
        &self.pool
    }

    /// The connections that requests share, if it speaks HTTP/2.
    pub(crate) fn http2_pool(&self) -> Option<&Http2Pool> {
        self.http2_pool.as_ref()
    }

    /// Closes the idle connections: one of them was dead, and the others are as old.
    pub(crate) fn distrust_idle(&self) {
        self.pool.clear();
        self.http2_pool.iter().for_each(Http2Pool::clear);
    }

    /// It is no longer of the service: what is in flight goes on, nothing else is kept.
    pub(crate) fn retire(&self) {
        self.pool.close();
        self.http2_pool.iter().for_each(Http2Pool::clear);
    }

    /// Counts one request as in flight until the guard is dropped.
    pub(crate) fn begin(self: &Arc<Self>) -> InFlight {
        self.health.in_flight.fetch_add(1, Ordering::Relaxed);
        InFlight {
            endpoint: Arc::clone(self),
            is_tunnel: false,
        }
    }
}

/// A request or connection that is with an endpoint.
#[derive(Debug)]
pub(crate) struct InFlight {
    endpoint: Arc<Endpoint>,
    is_tunnel: bool,
}

impl InFlight {
    /// It is a connection, which ends when the client or the endpoint does.
    pub(crate) fn into_tunnel(mut self) -> Self {
        self.is_tunnel = true;
        self.endpoint.tunnels.fetch_add(1, Ordering::Relaxed);
        self
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let endpoint = &self.endpoint;
        endpoint.health.in_flight.fetch_sub(1, Ordering::Relaxed);
        if self.is_tunnel {
            endpoint.tunnels.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
