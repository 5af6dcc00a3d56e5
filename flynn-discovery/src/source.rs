//! Sources of a service's instances, for routers, DNS, rendered configurations and balancers.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use futures::{StreamExt, future, stream, stream::BoxStream};

use crate::{Backoff, Instance, InstanceId, Registry, Result, ServiceEvent, ServiceName};

/// Knows the instances of services, and says when they change.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> flynn_discovery::Result<()> {
/// use flynn_discovery::{ServiceName, Source, StaticSource};
/// use futures::StreamExt;
///
/// let www = ServiceName::parse("www")?;
/// let source = StaticSource::new().with(www.clone(), ["10.0.0.1:80", "10.0.0.2:80"]);
/// let set = source.follow(&www).next().await.expect("it begins with the whole set")?;
/// assert_eq!(set.instances.len(), 2);
/// # Ok(())
/// # }
/// ```
pub trait Source: fmt::Debug + Send + Sync + 'static {
    /// The whole set at once and again after each change; the empty set for a service that does not exist.
    ///
    /// An `Err` is the last item. Keep the last set then, and follow again.
    fn follow(&self, service: &ServiceName) -> BoxStream<'static, Result<InstanceSet>>;
}

/// Follows a service for ever: after an error, the last set counts until the source answers again.
pub fn follow_always(
    source: Arc<dyn Source>,
    service: &ServiceName,
) -> BoxStream<'static, InstanceSet> {
    let (sets, service) = (source.follow(service), service.clone());
    let backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    stream::unfold((sets, backoff), move |(mut sets, mut backoff)| {
        let (source, service) = (Arc::clone(&source), service.clone());
        async move {
            loop {
                match sets.next().await {
                    Some(Ok(set)) => {
                        backoff.reset();
                        return Some((set, (sets, backoff)));
                    }
                    Some(Err(error)) => {
                        tracing::warn!(%service, %error, "the instances may have changed, asking again");
                    }
                    None => {
                        backoff.wait().await;
                        sets = source.follow(&service);
                    }
                }
            }
        }
    })
    .boxed()
}

/// The instances of a service.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InstanceSet {
    /// All of them, the oldest first.
    pub instances: Vec<Instance>,
    /// Which one leads.
    pub leader: Option<InstanceId>,
}

impl InstanceSet {
    /// Keeps only the instances whose attribute `name` is `value`; no other instance leads then.
    ///
    /// ```
    /// # fn main() -> flynn_discovery::Result<()> {
    /// use flynn_discovery::{Instance, InstanceSet};
    ///
    /// let host = |id, zone| Ok(Instance::new(id, "10.0.0.1:1113", "http")?.with_attribute("zone", zone));
    /// let hosts = InstanceSet { instances: vec![host("h1", "a")?, host("h2", "b")?], leader: None };
    /// assert_eq!(hosts.with_attribute("zone", "b").instances[0].id.as_str(), "h2");
    /// # flynn_discovery::Result::Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_attribute(mut self, name: &str, value: &str) -> Self {
        self.instances
            .retain(|instance| instance.attributes.get(name).is_some_and(|v| v == value));
        let instances = &self.instances;
        self.leader
            .take_if(|leader| instances.iter().all(|instance| instance.id != *leader));
        self
    }

    /// The changes since `before`: first the instances that left, then the new and the changed ones.
    #[cfg(any(feature = "balance", feature = "mdns"))]
    pub(crate) fn changes_since(&self, before: &Self) -> Vec<ServiceEvent> {
        let mut left: BTreeMap<_, _> = before.instances.iter().map(|i| (&i.id, i)).collect();
        let mut came = Vec::new();
        for now in &self.instances {
            match left.remove(&now.id) {
                None => came.push(ServiceEvent::Up(now.clone())),
                Some(then) if then != now => came.push(ServiceEvent::Update(now.clone())),
                Some(_) => {}
            }
        }
        let left = left.into_values().cloned().map(ServiceEvent::Down);
        left.chain(came).collect()
    }

    fn apply(&mut self, event: ServiceEvent) {
        match event {
            ServiceEvent::Reset {
                instances, leader, ..
            } => {
                self.instances = instances;
                self.leader = leader.map(|leader| leader.id);
            }
            ServiceEvent::Up(new) | ServiceEvent::Update(new) => {
                self.instances.retain(|instance| instance.id != new.id);
                let place = self
                    .instances
                    .partition_point(|instance| instance.created <= new.created);
                self.instances.insert(place, new);
            }
            ServiceEvent::Down(gone) => self.instances.retain(|instance| instance.id != gone.id),
            ServiceEvent::Leader(leader) => self.leader = leader.map(|leader| leader.id),
            ServiceEvent::Metadata(_) => {}
        }
    }
}

impl Source for Registry {
    fn follow(&self, service: &ServiceName) -> BoxStream<'static, Result<InstanceSet>> {
        self.watch(service)
            .scan(InstanceSet::default(), |set, event| {
                let item = event.map(|event| {
                    set.apply(event);
                    set.clone()
                });
                future::ready(Some(item))
            })
            .boxed()
    }
}

/// A fixed list of services, for programs that run without discovery.
#[derive(Debug, Clone, Default)]
pub struct StaticSource {
    services: BTreeMap<ServiceName, InstanceSet>,
}

impl StaticSource {
    /// No services.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// This list with a service at `addrs`, each `host:port`. The first one leads.
    #[must_use]
    #[expect(
        clippy::missing_panics_doc,
        reason = "a number is always an instance id"
    )]
    pub fn with<A: Into<String>>(
        mut self,
        service: ServiceName,
        addrs: impl IntoIterator<Item = A>,
    ) -> Self {
        let instance = |(i, addr): (usize, A)| Instance {
            id: InstanceId::parse(i.to_string()).expect("a number is an instance id"),
            addr: addr.into(),
            proto: "tcp".to_owned(),
            attributes: BTreeMap::new(),
            created: i as u64,
        };
        let instances: Vec<_> = addrs.into_iter().enumerate().map(instance).collect();
        let leader = instances.first().map(|i| i.id.clone());
        self.services
            .insert(service, InstanceSet { instances, leader });
        self
    }
}

impl Source for StaticSource {
    fn follow(&self, service: &ServiceName) -> BoxStream<'static, Result<InstanceSet>> {
        let set = self.services.get(service).cloned().unwrap_or_default();
        stream::iter([Ok(set)]).chain(stream::pending()).boxed()
    }
}
