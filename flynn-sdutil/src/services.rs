//! Looks services up.

use std::{collections::BTreeMap, time::Duration};

use flynn_discovery::{
    Instance, Registry, ServiceName, Source,
    backend::{ListOptions, Prefix},
};
use futures::StreamExt;

use crate::{Error, Result};

/// Which instances are looked for.
#[derive(Debug, Clone)]
pub struct Query {
    /// The service.
    pub service: ServiceName,
    /// Attributes each must have.
    pub attributes: BTreeMap<String, String>,
    /// How long to wait for one.
    pub timeout: Duration,
}

impl Query {
    fn matching(&self, mut instances: Vec<Instance>) -> Vec<Instance> {
        for (name, value) in &self.attributes {
            instances.retain(|it| it.attributes.get(name) == Some(value));
        }
        instances
    }
}

/// The instances that fit, the oldest first. Waits until there is one.
///
/// # Errors
///
/// [`Error::Nobody`] when none comes in time; [`Error::Discovery`] when discovery cannot be asked.
pub async fn services(registry: &Registry, query: &Query) -> Result<Vec<Instance>> {
    // Asked once without waiting, so that an unreachable discovery service is an error and not an absent service.
    let found = query.matching(registry.instances(&query.service).await?);
    if !found.is_empty() {
        return Ok(found);
    }
    let wait = async {
        let mut sets = registry.follow(&query.service);
        while let Some(set) = sets.next().await {
            let found = query.matching(set?.instances);
            if !found.is_empty() {
                return Ok(found);
            }
        }
        Err(nobody(query))
    };
    let found = tokio::time::timeout(query.timeout, wait).await;
    found.unwrap_or_else(|_| Err(nobody(query)))
}

fn nobody(query: &Query) -> Error {
    let wanted: Vec<String> = query
        .attributes
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    Error::Nobody {
        service: query.service.to_string(),
        matching: if wanted.is_empty() {
            String::new()
        } else {
            format!(" with {}", wanted.join(", "))
        },
        waited_s: query.timeout.as_secs(),
    }
}

/// Can discovery be reached, and does it answer?
///
/// # Errors
///
/// [`Error::Discovery`] says why not.
pub async fn ping(registry: &Registry) -> Result<()> {
    let options = ListOptions {
        limit: 1,
        ..ListOptions::default()
    };
    registry.backend().list(&Prefix::root(), options).await?;
    Ok(())
}
