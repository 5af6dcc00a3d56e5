//! Rate limits per client.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{HttpAnswer, HttpFilter, HttpRequest};
use crate::RateLimit;

/// A token bucket for each [`client_key`].
#[derive(Debug)]
pub(super) struct Limiter {
    /// The time in which one token is refilled.
    interval: Duration,
    burst: u32,
    clients: Mutex<Clients>,
}

/// When each client's bucket is full again. Two generations bound the memory; the last `MOST` clients are always known.
#[derive(Debug, Default)]
struct Clients {
    new: HashMap<IpAddr, Instant>,
    old: HashMap<IpAddr, Instant>,
}

/// The size of one generation.
const MOST: usize = 16 * 1024;

impl Limiter {
    pub(super) fn new(limit: &RateLimit) -> Self {
        Self {
            interval: limit.interval(),
            burst: limit.burst(),
            clients: Mutex::default(),
        }
    }

    /// Does the client have a token? The error is the time to wait for one.
    pub(super) fn peek(&self, client: IpAddr, now: Instant) -> Result<(), Duration> {
        self.next(&self.clients.lock(), client, now).map(drop)
    }

    /// Takes a token. The error is the time to wait for one.
    pub(super) fn take(&self, client: IpAddr, now: Instant) -> Result<(), Duration> {
        let mut clients = self.clients.lock();
        let whole = self.next(&clients, client, now)?;
        clients.insert(client_key(client), whole);
        Ok(())
    }

    /// When the client's bucket will be full again if it takes a token now.
    fn next(&self, clients: &Clients, client: IpAddr, now: Instant) -> Result<Instant, Duration> {
        let client = client_key(client);
        let known = clients
            .new
            .get(&client)
            .or_else(|| clients.old.get(&client));
        let missing = known.map_or(Duration::ZERO, |whole| whole.saturating_duration_since(now));
        let missing = missing + self.interval;
        match missing.saturating_sub(self.interval * self.burst) {
            Duration::ZERO => Ok(now + missing),
            wait => Err(wait),
        }
    }
}

impl Clients {
    fn insert(&mut self, client: IpAddr, whole: Instant) {
        if self.new.len() >= MOST {
            self.old = std::mem::take(&mut self.new);
        }
        self.new.insert(client, whole);
    }
}

impl HttpFilter for Limiter {
    fn check(&self, request: &HttpRequest<'_>, now: Instant) -> Option<HttpAnswer> {
        self.take(request.client, now).err().map(too_many)
    }
}

/// The answer for a client that has to wait.
pub(super) fn too_many(wait: Duration) -> HttpAnswer {
    let seconds = wait.as_secs() + u64::from(wait.subsec_nanos() > 0);
    let sentence = format!("too many requests from your address: try again in {seconds} s");
    HttpAnswer::new(429, sentence).with_header("Retry-After", seconds.to_string())
}

/// Identifies a client for limits: by its IPv4 address, or by its IPv6 /64 network, which usually belongs to one subscriber.
#[must_use]
pub fn client_key(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V4(addr) => addr.into(),
        IpAddr::V6(addr) => Ipv6Addr::from_bits(addr.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limiter(limit: &str) -> (Limiter, Instant) {
        let now = tokio::time::Instant::now().into_std();
        (Limiter::new(&limit.parse().unwrap()), now)
    }

    fn addr(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn a_client_has_its_burst_at_once_and_then_its_rate() {
        let (limiter, start) = limiter("2/s,3");
        let at = |ms| start + Duration::from_millis(ms);
        let client = addr("192.0.2.1");
        for _ in 0..3 {
            assert_eq!(limiter.take(client, start), Ok(()));
        }
        assert_eq!(limiter.take(client, start), Err(Duration::from_millis(500)));
        assert_eq!(limiter.take(addr("192.0.2.2"), start), Ok(()));
        assert!(limiter.take(client, at(499)).is_err());
        assert_eq!(limiter.take(client, at(500)), Ok(()));
        assert!(limiter.take(client, at(501)).is_err());
        // Who waits longer has no more than the burst.
        let passed = (0..9).filter(|_| limiter.take(client, at(60_000)).is_ok());
        assert_eq!(passed.count(), 3);
    }

    #[test]
    fn ipv4_clients_of_a_dual_stack_socket_are_not_one_client() {
        assert_eq!(client_key(addr("::ffff:192.0.2.1")), addr("192.0.2.1"));
    }

    #[test]
    fn a_network_of_ipv6_is_one_client_and_many_clients_take_bounded_memory() {
        let (limiter, now) = limiter("1/h");
        assert!(limiter.take(addr("2001:db8::1"), now).is_ok());
        assert!(limiter.take(addr("2001:db8::2"), now).is_err());
        for n in 0..100_000_u32 {
            assert!(limiter.take(IpAddr::V4(n.into()), now).is_ok());
        }
        let clients = limiter.clients.lock();
        assert!(clients.new.len() + clients.old.len() <= 2 * MOST);
        drop(clients);
        assert!(limiter.take(IpAddr::V4(99_999.into()), now).is_err());
    }
}
