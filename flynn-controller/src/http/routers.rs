//! The way to the routers' own API.

use std::{collections::BTreeMap, time::Duration};

use flynn_discovery::{
    Credentials, Instance, InstanceId, Registry, ServiceName, Source as _,
    http::{Client, ClientError},
};
use flynn_router::{BackendStatus, RouteId, RouteStatus};
use futures::{StreamExt as _, future::join_all};
use serde::de::DeserializeOwned;

use crate::Result;

/// The routers of the cell, which are asked what goes through them.
#[derive(Debug, Clone)]
pub struct Routers {
    registry: Registry,
    credentials: Credentials,
}

/// How long a router may take to answer.
const DEADLINE: Duration = Duration::from_secs(1);

impl Routers {
    /// The service whose instances serve [`flynn_router`'s API](https://docs.rs/flynn-router).
    pub const SERVICE: &str = "router-api";

    /// Those that are registered here, asked with these credentials. With a certificate, they must have the role `router`.
    #[must_use]
    pub fn new(registry: Registry, credentials: impl Into<Credentials>) -> Self {
        Self {
            registry,
            credentials: credentials.into(),
        }
    }

    /// What all of them together see of each route, by its services. One that does not answer soon is left out.
    pub(crate) async fn routes(&self) -> Result<BTreeMap<RouteId, Vec<RouteStatus>>> {
        let mut all: BTreeMap<RouteId, Vec<RouteStatus>> = BTreeMap::new();
        let seen = self.ask::<Vec<RouteStatus>>("/routes").await?;
        for route in seen.into_iter().flatten() {
            let sides = all.entry(route.id).or_default();
            match sides
                .iter_mut()
                .find(|known| known.service == route.service)
            {
                Some(known) => {
                    known.traffic.add(&route.traffic);
                    known.backends_up = known.backends_up.min(route.backends_up);
                }
                None => sides.push(route),
            }
        }
        Ok(all)
    }

    /// The instances that one of them leaves alone because they fail their requests, while others of their services do
    /// well.
    pub(crate) async fn failing(&self) -> Result<Vec<InstanceId>> {
        let seen = self.ask::<Vec<BackendStatus>>("/backends").await?;
        let failing = seen.into_iter().flatten().filter(|it| it.is_failing);
        Ok(failing.map(|it| it.id).collect())
    }

    /// Does one of them send requests to this instance, or wait for its answers? One that is too slow to say so may.
    ///
    /// # Errors
    ///
    /// When the routers are not known.
    pub async fn use_instance(&self, service: &ServiceName, id: &InstanceId) -> Result<bool> {
        let path = format!("/backends/{service}/{id}/used");
        // Longer than a connection may take, so that a dead machine does not count as slow.
        let answers = self.ask_all(&path, 2 * DEADLINE).await?;
        Ok(answers
            .iter()
            .any(|it| matches!(it, Ok(true) | Err(ClientError::Timeout { .. }))))
    }

    async fn ask_all<T: DeserializeOwned>(
        &self,
        path: &str,
        deadline: Duration,
    ) -> Result<Vec<Result<T, ClientError>>> {
        let service = ServiceName::parse(Self::SERVICE)?;
        let routers = self.registry.follow(&service).next().await;
        let routers = routers.transpose()?.unwrap_or_default().instances;
        Ok(join_all(
            routers
                .iter()
                .map(|router| self.ask_one(router, path, deadline)),
        )
        .await)
    }

    async fn ask<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        let answers = self
            .ask_all(path, DEADLINE)
            .await?
            .into_iter()
            .filter_map(|answer| {
                answer
                    .inspect_err(
                        |error| tracing::debug!(%error, "a router does not tell what it sees"),
                    )
                    .ok()
            });
        Ok(answers.collect())
    }

    async fn ask_one<T: DeserializeOwned>(
        &self,
        router: &Instance,
        path: &str,
        deadline: Duration,
    ) -> Result<T, ClientError> {
        let url = self.credentials.url(&router.addr);
        let client = Client::new(vec![url])?
            .with_credentials(self.credentials.clone(), "router")
            .with_noun("router")
            .with_timeout(deadline);
        client.get(path).await
    }
}
