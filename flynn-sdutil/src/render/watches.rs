//! Watches the topics that a template uses.

use std::{collections::BTreeSet, sync::Arc};

use flynn_discovery::{Backoff, Registry, ServiceEvent, Source as _};
use flynn_router::{DiscoveryRouteStore, RouteStore as _};
use futures::{
    StreamExt, future,
    stream::{self, BoxStream},
};
use minijinja::Value;
use tokio_stream::StreamMap;

use super::template::{self, Topic};
use crate::Result;

/// One watch for each topic.
pub(crate) struct Watches {
    registry: Registry,
    /// For a template that reads the routes: it may ask for the service of each.
    shared: Registry,
    followed: StreamMap<Topic, BoxStream<'static, Result<Value>>>,
}

impl Watches {
    pub(crate) fn new(registry: &Registry) -> Self {
        Self {
            registry: registry.clone(),
            shared: registry.clone().with_shared_watch(),
            followed: StreamMap::new(),
        }
    }

    /// Follows these topics and no others.
    pub(crate) fn follow(&mut self, topics: &BTreeSet<Topic>) {
        let old: Vec<Topic> = self.followed.keys().cloned().collect();
        for topic in old.iter().filter(|topic| !topics.contains(topic)) {
            self.followed.remove(topic);
        }
        let registry = match topics.contains(&Topic::Routes) {
            true => &self.shared,
            false => &self.registry,
        };
        for topic in topics.iter().filter(|topic| !old.contains(topic)) {
            let registry = registry.clone();
            let answers = persistent(topic.clone(), move |topic| answers(&registry, topic));
            self.followed.insert(topic.clone(), answers);
        }
    }

    /// The next answer. An error means that the last answer stays until discovery is back.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost when it is dropped.
    pub(crate) async fn next(&mut self) -> (Topic, Result<Value>) {
        match self.followed.next().await {
            Some(answer) => answer,
            None => future::pending().await,
        }
    }
}

/// A watch that starts again after an error.
fn persistent(
    topic: Topic,
    mut start: impl FnMut(&Topic) -> BoxStream<'static, Result<Value>> + Send + 'static,
) -> BoxStream<'static, Result<Value>> {
    let state = (start(&topic), start, Backoff::default(), false);
    stream::unfold(state, move |state| {
        let (mut answers, mut start, mut backoff, mut has_routes) = state;
        let topic = topic.clone();
        async move {
            let mut is_new = false;
            loop {
                match answers.next().await {
                    // The route store does the same within one watch, and the router between two.
                    Some(Ok(routes)) if is_new && has_routes && routes.len() == Some(0) => {
                        tracing::error!("{LOST}");
                    }
                    Some(answer) => {
                        if let Ok(value) = &answer {
                            backoff.reset();
                            has_routes = topic == Topic::Routes && value.len() != Some(0);
                        }
                        return Some((answer, (answers, start, backoff, has_routes)));
                    }
                    None => {
                        backoff.wait().await;
                        answers = start(&topic);
                        is_new = true;
                    }
                }
            }
        }
    })
    .boxed()
}

fn answers(registry: &Registry, topic: &Topic) -> BoxStream<'static, Result<Value>> {
    match topic {
        Topic::Service(service) => registry
            .follow(service)
            .map(|set| Ok(template::instances(&set?)))
            .boxed(),
        Topic::Metadata(service) => registry
            .watch(service)
            .filter_map(|event| {
                future::ready(match event {
                    Ok(ServiceEvent::Reset { metadata, .. } | ServiceEvent::Metadata(metadata)) => {
                        Some(Ok(template::metadata(metadata)))
                    }
                    Ok(_) => None,
                    Err(error) => Some(Err(error.into())),
                })
            })
            .boxed(),
        Topic::Routes => DiscoveryRouteStore::new(Arc::clone(registry.backend()))
            .watch()
            .map(|routes| Ok(template::routes(routes?)))
            .boxed(),
    }
}

const LOST: &str =
    "the store has lost all routes: restore it; the last known ones stay in the file";

#[cfg(test)]
mod tests {
    use flynn_discovery::ServiceName;

    use super::*;

    /// Each of `watches` tells lists of these lengths, and ends. Returns the lengths of the first three answers.
    async fn lengths(topic: Topic, watches: [Vec<usize>; 2]) -> Vec<usize> {
        let mut watches = watches.into_iter();
        let answers = persistent(topic, move |_| {
            let lengths = watches.next().expect("three answers in two watches");
            let list = |length: usize| Ok(vec!["a"; length].into_iter().collect::<Value>());
            stream::iter(lengths).map(list).boxed()
        });
        let lengths = answers.map(|answer| answer.unwrap().len().unwrap());
        lengths.take(3).collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn the_routes_stay_when_a_new_watch_finds_none() {
        let told = lengths(Topic::Routes, [vec![2], vec![0, 1, 0]]).await;
        assert_eq!(told, [2, 1, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_instances_go_when_a_new_watch_finds_none() {
        let web = Topic::Service(ServiceName::parse("web").unwrap());
        assert_eq!(lengths(web, [vec![2], vec![0, 1]]).await, [2, 0, 1]);
    }
}
