//! The services that are asked for, followed so that answers come from memory.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::StreamExt;
use tokio::sync::watch;

use crate::{InstanceSet, ServiceName, Source, follow_always, mutex::Mutex};

#[derive(Debug)]
pub(super) struct Services {
    source: Arc<dyn Source>,
    followed: Mutex<HashMap<ServiceName, Followed>>,
}

#[derive(Debug)]
struct Followed {
    /// The last known set; `None` until there is one. Following ends when this is dropped.
    set: watch::Receiver<Option<Arc<InstanceSet>>>,
    last_asked: Instant,
}

impl Followed {
    fn has_instances(&self) -> bool {
        let set = self.set.borrow();
        set.as_ref().is_some_and(|set| !set.instances.is_empty())
    }
}

impl Services {
    pub(super) fn new(source: Arc<dyn Source>) -> Self {
        Self {
            source,
            followed: Mutex::default(),
        }
    }

    /// The instances of a service as last known, also while the store is away. Waits for the store if the service was not asked for
    /// lately; `None` if it says nothing.
    pub(super) async fn instances(&self, service: &ServiceName) -> Option<Arc<InstanceSet>> {
        if !self.followed.lock().contains_key(service) {
            // The server drops the question here if its client has too many that wait.
            tokio::task::yield_now().await;
        }
        let mut set = self.follow(service, now());
        let known = set.wait_for(Option::is_some);
        tokio::time::timeout(PATIENCE, known)
            .await
            .ok()?
            .ok()?
            .clone()
    }

    fn follow(
        &self,
        service: &ServiceName,
        now: Instant,
    ) -> watch::Receiver<Option<Arc<InstanceSet>>> {
        let mut followed = self.followed.lock();
        if let Some(known) = followed.get_mut(service) {
            known.last_asked = now;
            return known.set.clone();
        }
        followed.retain(|_, it| now.saturating_duration_since(it.last_asked) < MAX_IDLE);
        let empty = followed.values().filter(|it| !it.has_instances()).count();
        if followed.len() >= MAX_FOLLOWED || empty >= MAX_EMPTY {
            // Names that somebody invents must not push out services that exist.
            let value = |it: &Followed| (it.has_instances(), it.last_asked);
            let least = followed.iter().min_by_key(|(_, it)| value(it));
            let least = least.map(|(name, _)| name.clone());
            least.and_then(|name| followed.remove(&name));
        }
        let (known, set) = watch::channel(None);
        tokio::spawn(keep_known(Arc::clone(&self.source), service.clone(), known));
        let new = Followed {
            set: set.clone(),
            last_asked: now,
        };
        followed.insert(service.clone(), new);
        set
    }
}

/// Keeps the last known set until nobody wants it.
async fn keep_known(
    source: Arc<dyn Source>,
    service: ServiceName,
    known: watch::Sender<Option<Arc<InstanceSet>>>,
) {
    let mut sets = follow_always(source, &service);
    loop {
        tokio::select! {
            Some(set) = sets.next() => {
                known.send_replace(Some(Arc::new(set)));
            }
            () = known.closed() => return,
        }
    }
}

fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// How many services are followed at once. Each may be a connection to the store, whose servers take 1024 of one host.
const MAX_FOLLOWED: usize = 512;
/// How many of them may have no instances.
const MAX_EMPTY: usize = 64;
/// How long a service is followed that nobody asks for.
const MAX_IDLE: Duration = Duration::from_secs(600);
/// How long the store may take to tell the instances of a service. Clients ask again after five seconds.
const PATIENCE: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures::{FutureExt, stream, stream::BoxStream};

    use super::*;
    use crate::{Error, Result, StaticSource};

    /// Knows its services once, and fails from then on.
    #[derive(Debug)]
    struct Failing(StaticSource, AtomicBool);

    impl Source for Failing {
        fn follow(&self, service: &ServiceName) -> BoxStream<'static, Result<InstanceSet>> {
            let error = stream::iter([Err(Error::Closed { backend: "test" })]);
            match self.1.swap(true, Ordering::Relaxed) {
                true => error.boxed(),
                false => self.0.follow(service).take(1).chain(error).boxed(),
            }
        }
    }

    fn name(text: &str) -> ServiceName {
        ServiceName::parse(text).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_known_instances_are_told_while_the_store_is_away() {
        let source = StaticSource::new().with(name("www"), ["10.0.0.1:80"]);
        let services = Services::new(Arc::new(Failing(source, AtomicBool::new(false))));
        let known = services.instances(&name("www")).await.unwrap();
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert_eq!(services.instances(&name("www")).await, Some(known));
        // Nobody knows this one.
        assert_eq!(services.instances(&name("api")).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn invented_names_push_out_no_service_and_idle_ones_go() {
        let source = StaticSource::new().with(name("www"), ["10.0.0.1:80"]);
        let services = Services::new(Arc::new(source));
        assert!(
            services
                .instances(&name("dropped"))
                .now_or_never()
                .is_none()
        );
        assert!(services.followed.lock().is_empty());
        services.instances(&name("www")).await.unwrap();
        for n in 0..2 * MAX_FOLLOWED {
            services.instances(&name(&format!("x{n}"))).await.unwrap();
        }
        assert_eq!(services.followed.lock().len(), 1 + MAX_EMPTY);
        let known = services.instances(&name("www")).now_or_never();
        assert!(known.is_some(), "it is still in memory");
        tokio::time::sleep(MAX_IDLE).await;
        services.instances(&name("www")).await.unwrap();
        services.instances(&name("new")).await.unwrap();
        assert_eq!(services.followed.lock().len(), 2);
    }
}
