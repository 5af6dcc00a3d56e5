//! One service as the router sees it: followed in the background, read without a lock.

use std::{collections::HashMap, fmt, net::SocketAddr, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use aws_lc_rs::hmac;
use flynn_discovery::{Instance, InstanceId, InstanceSet, ServiceName, Source, follow_always};
use futures::StreamExt as _;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

use crate::{
    balance::{Balancer, Pick},
    endpoint::{Endpoint, outliers},
    retry::Budget,
    stats::Counters,
};

/// A service whose endpoints are followed until it is dropped.
#[derive(Debug)]
pub(crate) struct Service {
    state: Arc<State>,
    follower: JoinHandle<()>,
}

/// What all services of a router share.
#[derive(Debug, Clone)]
pub(crate) struct ServiceContext {
    pub(crate) source: Arc<dyn Source>,
    pub(crate) balancer: Arc<dyn Balancer>,
    pub(crate) key: CookieKey,
    /// The router's zone.
    pub(crate) zone: Option<Arc<str>>,
    pub(crate) counters: Arc<Counters>,
}

#[derive(Debug)]
struct State {
    name: ServiceName,
    view: ArcSwap<View>,
    /// Endpoints that have left the service, as long as they have requests.
    leaving: Mutex<Vec<Arc<Endpoint>>>,
    budget: Budget,
    counters: Arc<Counters>,
    /// Has the first set of instances arrived?
    is_known: watch::Sender<bool>,
}

impl Service {
    /// Follows `name`.
    pub(crate) fn start(name: ServiceName, context: ServiceContext) -> Self {
        let view = View::build(&[], None, &*context.balancer);
        let state = Arc::new(State {
            name,
            view: ArcSwap::from_pointee(view),
            leaving: Mutex::default(),
            budget: Budget::default(),
            counters: Arc::clone(&context.counters),
            is_known: watch::Sender::new(false),
        });
        let follower = Follower {
            context,
            state: Arc::clone(&state),
        };
        let follower = tokio::spawn(follower.run());
        Self { state, follower }
    }

    pub(crate) fn name(&self) -> &ServiceName {
        &self.state.name
    }

    /// How many of its requests may be sent again.
    pub(crate) fn budget(&self) -> &Budget {
        &self.state.budget
    }

    /// Notes that an endpoint lost a request.
    pub(crate) fn lost_by(&self, endpoint: &Endpoint, now: Instant) {
        endpoint.health().failed();
        self.state.eject_outliers(now);
    }

    /// The endpoints as they are now.
    pub(crate) fn view(&self) -> Arc<View> {
        self.state.view.load_full()
    }

    /// Is this instance in the service, or has it left with requests still in flight?
    pub(crate) fn uses(&self, id: &InstanceId) -> bool {
        let leaving = self.state.leaving.lock();
        let is_left = leaving.iter().any(|e| e.id() == id && e.requests() > 0);
        is_left || self.view().endpoints().iter().any(|e| e.id() == id)
    }

    /// Waits until the source has said which endpoints there are.
    pub(crate) async fn known(&self) {
        let mut is_known = self.state.is_known.subscribe();
        // The sender is in `self.state`: it outlives this call.
        let _ = is_known.wait_for(|known| *known).await;
    }
}

impl State {
    /// Ejects the endpoints that fail while others are healthy.
    fn eject_outliers(&self, now: Instant) {
        let view = self.view.load();
        for (i, fault) in outliers(view.endpoints.iter().map(|e| e.health()), now) {
            let endpoint = &view.endpoints[i];
            endpoint.health().eject(fault, now);
            self.counters.ejections.add();
            let (service, id, addr) = (&self.name, endpoint.id(), endpoint.addr());
            tracing::warn!(%service, %id, %addr, ?fault, "a backend is ejected for a while");
        }
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.follower.abort();
        let view = self.state.view.load();
        view.endpoints.iter().for_each(|endpoint| endpoint.retire());
    }
}

/// A set of endpoints and the choice among them; immutable, replaced whole.
#[derive(Debug)]
pub(crate) struct View {
    endpoints: Vec<Arc<Endpoint>>,
    leader: Option<Arc<Endpoint>>,
    by_cookie: HashMap<Box<str>, Arc<Endpoint>>,
    pick: Arc<dyn Pick>,
    /// Some are in the router's zone, and others are not.
    has_choice_of_zones: bool,
    /// The share of the requests that those on trial get together.
    trial_percent: u8,
}

/// The inputs for choosing an endpoint.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Criteria<'w> {
    pub(crate) leader: bool,
    /// What the client's cookie says.
    pub(crate) sticky: Option<&'w str>,
    pub(crate) random: u64,
    pub(crate) now: Instant,
}

/// The endpoints that a request has tried already.
#[derive(Debug, Default)]
pub(crate) struct Tried(SmallVec<(Arc<Endpoint>, HowTried), 2>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HowTried {
    /// The connection was refused.
    Refused,
    /// The connection broke, or was not accepted in time.
    Lost,
    /// A pooled connection was closed, as a healthy backend does after some idle seconds.
    Stale,
}

impl HowTried {
    /// A backend whose backlog is full for a moment lets a connection time out. It is worth another attempt.
    pub(crate) fn connecting(error: &std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::TimedOut => Self::Lost,
            _ => Self::Refused,
        }
    }
}

impl Tried {
    pub(crate) fn push(&mut self, endpoint: Arc<Endpoint>, how: HowTried) {
        self.0.push((endpoint, how));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn contains(&self, endpoint: &Endpoint) -> bool {
        self.outcomes(endpoint).next().is_some()
    }

    fn has_failed_near(&self) -> bool {
        let mut all = self.0.iter();
        all.any(|(endpoint, how)| endpoint.is_near() && *how != HowTried::Stale)
    }

    fn refused(&self, endpoint: &Endpoint) -> bool {
        self.outcomes(endpoint).any(|how| how == HowTried::Refused)
    }

    fn outcomes(&self, endpoint: &Endpoint) -> impl Iterator<Item = HowTried> {
        let own = self.0.iter().filter(|(e, _)| std::ptr::eq(&**e, endpoint));
        own.map(|(_, how)| *how)
    }
}

impl View {
    fn build(
        endpoints: &[Arc<Endpoint>],
        leader: Option<&InstanceId>,
        balancer: &dyn Balancer,
    ) -> Self {
        let by_cookie = endpoints
            .iter()
            .map(|endpoint| (endpoint.cookie().into(), Arc::clone(endpoint)));
        Self {
            endpoints: endpoints.to_vec(),
            leader: endpoints.iter().find(|e| Some(e.id()) == leader).cloned(),
            by_cookie: by_cookie.collect(),
            pick: balancer.rebuild(endpoints),
            has_choice_of_zones: endpoints.iter().any(|e| e.is_near())
                && endpoints.iter().any(|e| !e.is_near()),
            trial_percent: endpoints
                .iter()
                .filter_map(|e| e.trial_percent())
                .max()
                .unwrap_or(0),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.endpoints.is_empty()
    }

    pub(crate) fn endpoints(&self) -> &[Arc<Endpoint>] {
        &self.endpoints
    }

    /// Can `endpoint` be chosen, for a route to the leader or to all?
    pub(crate) fn has(&self, endpoint: &Arc<Endpoint>, leader: bool) -> bool {
        let is_it = |other: &Arc<Endpoint>| Arc::ptr_eq(other, endpoint);
        match leader {
            true => self.leader.iter().any(is_it),
            false => self.endpoints.iter().any(is_it),
        }
    }

    /// The endpoint for the next attempt: one that was not tried and is not ejected, else one that was not tried, else
    /// one that has not refused a connection.
    pub(crate) fn choose(&self, criteria: Criteria<'_>, tried: &Tried) -> Option<Arc<Endpoint>> {
        if criteria.leader {
            return self.leader.clone().filter(|leader| !tried.refused(leader));
        }
        let is_good = |e: &Endpoint| !tried.contains(e) && !e.is_ejected(criteria.now);
        if let Some(endpoint) = criteria
            .sticky
            .and_then(|cookie| self.by_cookie.get(cookie))
            && tried.outcomes(endpoint).all(|how| how == HowTried::Stale)
            && endpoint.health().keeps_sessions(criteria.now)
        {
            return Some(Arc::clone(endpoint));
        }
        let is_for_trial = criteria.random % 100 < u64::from(self.trial_percent);
        let is_due = |e: &Endpoint| e.trial_percent().is_some() == is_for_trial && is_good(e);
        let is_far = |e: &Endpoint| !e.is_near() && is_due(e);
        let preferred = match tried.has_failed_near() {
            // All endpoints of the zone may be on one dead host.
            true => self.pick.pick(criteria.random, &is_far),
            false => self.near(criteria.random, &is_due),
        };
        let chosen = preferred
            .or_else(|| self.pick.pick(criteria.random, &is_due))
            .or_else(|| self.pick.pick(criteria.random, &is_good))
            .or_else(|| self.pick.pick(criteria.random, &|e| !tried.contains(e)))
            .or_else(|| self.pick.pick(criteria.random, &|e| !tried.refused(e)));
        chosen.cloned()
    }

    /// An endpoint in the router's zone, unless it is overloaded. Other zones are slower to reach, and their traffic costs money.
    fn near(&self, random: u64, is_good: &dyn Fn(&Endpoint) -> bool) -> Option<&Arc<Endpoint>> {
        /// A near endpoint is overloaded with more than this in flight, if that is also over twice the load of another.
        const FEW: usize = 4;
        if !self.has_choice_of_zones {
            return None;
        }
        let near = |endpoint: &Endpoint| endpoint.is_near() && is_good(endpoint);
        let near = self.pick.pick(random, &near)?;
        let load = near.in_flight();
        let has_room = load <= FEW || load <= 2 * self.pick.pick(!random, is_good)?.in_flight();
        has_room.then_some(near)
    }
}

/// Keeps the view of one service up to date.
struct Follower {
    context: ServiceContext,
    state: Arc<State>,
}

impl Follower {
    async fn run(self) {
        const SWEEP: Duration = Duration::from_secs(2);
        let mut sweep = interval(SWEEP);
        sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut sets = follow_always(Arc::clone(&self.context.source), &self.state.name);
        let mut retry: Option<(InstanceSet, Instant)> = None;
        loop {
            tokio::select! {
                Some(set) = sets.next() => retry = self.apply(set, &[]).await,
                now = sweep.tick() => {
                    self.state.budget.age();
                    self.state.eject_outliers(now);
                    self.state.view.load().endpoints.iter().for_each(|e| e.pool().sweep(now));
                    self.state.leaving.lock().retain(|e| e.requests() > 0);
                    if let Some((set, _)) = retry.take_if(|(_, at)| *at <= now) {
                        let view = self.state.view.load_full();
                        retry = self.apply(set, &view.endpoints).await;
                    }
                }
            }
        }
    }

    /// Puts `set` into use. If an instance had to be left out, returns the set and the time to apply it again.
    ///
    /// The instances in `known` keep their addresses, so that a second attempt cannot lose those that the first one found.
    async fn apply(
        &self,
        set: InstanceSet,
        known: &[Arc<Endpoint>],
    ) -> Option<(InstanceSet, Instant)> {
        /// Long enough for lookups that timed out to give their threads back.
        const LOOK_AGAIN: Duration = Duration::from_secs(30);
        /// How many names are looked up at a time; each lookup takes a thread.
        const MAX_LOOKUPS: usize = 64;
        let lookups: Vec<_> = set.instances.iter().map(|it| resolve(it, known)).collect();
        let addrs: Vec<_> = futures::stream::iter(lookups)
            .buffered(MAX_LOOKUPS)
            .collect()
            .await;
        let old = self.state.view.load_full();
        let mut endpoints: Vec<Arc<Endpoint>> = Vec::with_capacity(set.instances.len());
        for (instance, addr) in set.instances.iter().zip(addrs) {
            match addr {
                Ok(addr) => endpoints.push(self.endpoint(&old, instance, addr)),
                Err(error) => {
                    let service = &self.state.name;
                    let (id, addr) = (&instance.id, &instance.addr);
                    tracing::warn!(%service, %id, addr, %error, "this instance has no address and is left out");
                }
            }
        }
        let is_gone = |e: &&Arc<Endpoint>| !endpoints.iter().any(|new| Arc::ptr_eq(new, e));
        let gone: Vec<_> = old.endpoints.iter().filter(is_gone).cloned().collect();
        // Before the view is replaced, so that `uses` never misses these endpoints.
        self.state.leaving.lock().extend(gone.iter().cloned());
        let view = View::build(&endpoints, set.leader.as_ref(), &*self.context.balancer);
        self.state.view.store(Arc::new(view));
        self.state.is_known.send_replace(true);
        gone.iter().for_each(|e| e.retire());
        let is_incomplete = endpoints.len() < set.instances.len();
        is_incomplete.then(|| (set, Instant::now() + LOOK_AGAIN))
    }

    /// The endpoint that is there already, with its connections and its health, or a new one.
    fn endpoint(&self, old: &View, instance: &Instance, addr: SocketAddr) -> Arc<Endpoint> {
        let id = &instance.id;
        let zone = instance.attributes.get("zone");
        let is_near = zone.is_some() && zone.map(|zone| &**zone) == self.context.zone.as_deref();
        let trial = instance.attributes.get("trial_percent");
        let trial = trial.and_then(|percent| percent.parse().ok());
        let same = |e: &&Arc<Endpoint>| {
            (e.id(), e.addr(), e.is_near(), e.trial_percent()) == (id, addr, is_near, trial)
                && e.speaks(&instance.proto)
        };
        match old.endpoints.iter().find(same) {
            Some(endpoint) => Arc::clone(endpoint),
            None => {
                let cookie = self.context.key.cookie(&self.state.name, id);
                let endpoint = Endpoint::new(id.clone(), addr, cookie, &instance.proto);
                Arc::new(endpoint.with_near(is_near).with_trial(trial))
            }
        }
    }
}

/// The address of an instance, looked up if it is a name and not `known`.
async fn resolve(instance: &Instance, known: &[Arc<Endpoint>]) -> std::io::Result<SocketAddr> {
    const LIMIT: Duration = Duration::from_secs(5);
    if let Ok(addr) = instance.addr.parse() {
        return Ok(addr);
    }
    if let Some(endpoint) = known.iter().find(|it| *it.id() == instance.id) {
        return Ok(endpoint.addr());
    }
    let mut addrs = timeout(LIMIT, tokio::net::lookup_host(&instance.addr)).await??;
    addrs
        .next()
        .ok_or_else(|| std::io::ErrorKind::NotFound.into())
}

/// Makes the values of sticky cookies: opaque, and not to be guessed.
#[derive(Clone)]
pub(crate) struct CookieKey([u8; 32]);

impl fmt::Debug for CookieKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CookieKey(..)")
    }
}

impl CookieKey {
    pub(crate) fn new(key: [u8; 32]) -> Self {
        Self(key)
    }

    fn cookie(&self, service: &ServiceName, id: &InstanceId) -> String {
        let endpoint = self.digits(&format!("{service}/{id}"), 12);
        self.service(service) + &endpoint
    }

    /// What all cookies of a service begin with.
    pub(crate) fn service(&self, service: &ServiceName) -> String {
        self.digits(service.as_str(), 4)
    }

    fn digits(&self, of: &str, bytes: usize) -> String {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), of.as_bytes());
        tag.as_ref()
            .iter()
            .take(bytes)
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }
}

#[cfg(test)]
mod tests;
