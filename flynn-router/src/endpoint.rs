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

/// The `proto` of an instance that speaks HTTP/2 without TLS.
const HTTP2: &str = "h2c";

/// An instance of a service, with its connections and its health.
#[derive(Debug)]
pub struct Endpoint {
    id: InstanceId,
    addr: SocketAddr,
    health: Health,
    pool: Pool,
    /// Set if the instance speaks HTTP/2.
    http2_pool: Option<Http2Pool>,
    cookie: Box<str>,
    /// It is in the router's zone.
    is_near: bool,
    /// The share of the requests that it gets, if it is on trial.
    trial_percent: Option<u8>,
    /// The part of `in_flight` that is TCP, UDP or upgraded connections.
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

    /// Sets whether it is in the router's zone.
    pub(crate) fn with_near(mut self, is_near: bool) -> Self {
        self.is_near = is_near;
        self
    }

    pub(crate) fn is_near(&self) -> bool {
        self.is_near
    }

    /// Sets its share of the requests while on trial.
    pub(crate) fn with_trial(mut self, percent: Option<u8>) -> Self {
        self.trial_percent = percent;
        self
    }

    pub(crate) fn trial_percent(&self) -> Option<u8> {
        self.trial_percent
    }

    /// The id of the instance.
    #[must_use]
    pub fn id(&self) -> &InstanceId {
        &self.id
    }

    /// Its address.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The number of its requests and connections in flight.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.health.in_flight.load(Ordering::Relaxed)
    }

    /// Its requests in flight. Tunnels do not count, because they may never end.
    pub(crate) fn requests(&self) -> usize {
        self.in_flight()
            .saturating_sub(self.tunnels.load(Ordering::Relaxed))
    }

    /// Is it ejected, because it refused connections, failed or did not answer?
    #[must_use]
    pub fn is_ejected(&self, now: Instant) -> bool {
        self.health.ejected_for(now).is_some()
    }

    /// What the router has learnt by using it.
    pub(crate) fn health(&self) -> &Health {
        &self.health
    }

    /// The value of the sticky cookie that leads to this endpoint.
    pub(crate) fn cookie(&self) -> &str {
        &self.cookie
    }

    /// Records a failed connection attempt. Returns whether that ejected the endpoint.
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

    /// Is it asked as an instance with this `proto` must be?
    pub(crate) fn speaks(&self, proto: &str) -> bool {
        self.http2_pool.is_some() == (proto == HTTP2)
    }

    /// Drops the pooled connections: one was dead, so the others probably are too.
    pub(crate) fn distrust_idle(&self) {
        self.pool.clear();
        self.http2_pool.iter().for_each(Http2Pool::clear);
    }

    /// The instance has left the service. Requests in flight continue; pooled connections are closed.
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

/// Counts as in flight at an endpoint until it is dropped.
#[derive(Debug)]
pub(crate) struct InFlight {
    endpoint: Arc<Endpoint>,
    is_tunnel: bool,
}

impl InFlight {
    /// Marks this as a long-lived connection instead of a request.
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
