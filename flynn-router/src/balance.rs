//! Which endpoint gets the next request.

use std::{
    fmt,
    num::NonZero,
    ptr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use crate::endpoint::Endpoint;

/// Chooses among endpoints.
///
/// A [`Pick`] is built once for each set of endpoints and shared by all requests, so that the request path takes no
/// lock.
pub trait Balancer: fmt::Debug + Send + Sync + 'static {
    /// Builds the [`Pick`] for a new set of endpoints.
    fn rebuild(&self, endpoints: &[Arc<Endpoint>]) -> Arc<dyn Pick>;
}

/// A choice among one set of endpoints.
pub trait Pick: fmt::Debug + Send + Sync + 'static {
    /// One of the endpoints that are `eligible`; `None` only if none is.
    ///
    /// `random` is the only source of randomness: the same number and the same loads give the same choice.
    fn pick(&self, random: u64, eligible: &dyn Fn(&Endpoint) -> bool) -> Option<&Arc<Endpoint>>;
}

/// Takes two endpoints at random and of these the one with fewer requests in flight. The default.
///
/// This balances nearly as well as comparing all endpoints, and does not send a burst of requests to the same one.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct LeastLoaded;

impl Balancer for LeastLoaded {
    fn rebuild(&self, endpoints: &[Arc<Endpoint>]) -> Arc<dyn Pick> {
        Arc::new(BestOfTwo(endpoints.to_vec()))
    }
}

#[derive(Debug)]
struct BestOfTwo(Vec<Arc<Endpoint>>);

impl Pick for BestOfTwo {
    fn pick(&self, random: u64, eligible: &dyn Fn(&Endpoint) -> bool) -> Option<&Arc<Endpoint>> {
        let (high, low) = halves(random);
        let one = self.draw(high, eligible)?;
        let other = self.draw(low, |it| !ptr::eq(it, &**one) && eligible(it));
        let less_loaded = other.filter(|it| it.in_flight() < one.in_flight());
        Some(less_loaded.unwrap_or(one))
    }
}

impl BestOfTwo {
    /// One of the eligible endpoints, each with the same chance.
    fn draw(&self, random: u32, eligible: impl Fn(&Endpoint) -> bool) -> Option<&Arc<Endpoint>> {
        let (position, random) = below(self.0.len(), random);
        let first = self.0.get(position)?;
        if eligible(first) {
            return Some(first);
        }
        let all = || self.0.iter().filter(|it| eligible(it));
        let (position, _) = below(all().count(), random);
        // Not `nth`: one may have been ejected since they were counted.
        all().take(position + 1).last()
    }
}

/// Takes one endpoint after the other.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct RoundRobin;

impl Balancer for RoundRobin {
    fn rebuild(&self, endpoints: &[Arc<Endpoint>]) -> Arc<dyn Pick> {
        Arc::new(Round {
            endpoints: endpoints.to_vec(),
            next: AtomicUsize::new(0),
        })
    }
}

#[derive(Debug)]
struct Round {
    endpoints: Vec<Arc<Endpoint>>,
    next: AtomicUsize,
}

impl Pick for Round {
    fn pick(&self, _random: u64, eligible: &dyn Fn(&Endpoint) -> bool) -> Option<&Arc<Endpoint>> {
        let all = || self.endpoints.iter().filter(|it| eligible(it));
        let count = NonZero::new(all().count())?;
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        all().take(turn % count + 1).last()
    }
}

/// A random position below `len`, and a random number that does not depend on it.
fn below(len: usize, random: u32) -> (usize, u32) {
    let (position, rest) = halves(u64::from(random) * len as u64);
    (position as usize, rest)
}

/// The two halves of a random number.
#[expect(clippy::cast_possible_truncation, reason = "halves are what is wanted")]
fn halves(random: u64) -> (u32, u32) {
    ((random >> 32) as u32, random as u32)
}

#[cfg(test)]
mod tests;
