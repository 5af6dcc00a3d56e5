//! The controller: its API, and the loop that turns apps into jobs.

mod host_streams;

use std::{env, sync::Arc};

use anyhow::Result;
use async_trait::async_trait;
use flynn_controller::{
    Controller, Platform, Store,
    alert::NetworkCourier,
    auth::BackendKeys,
    http::{Routers, Secret, Server},
};
use flynn_discovery::{Backend, cli::program, http::serve};
use flynn_router::{
    DiscoveryRouteStore, Domain, Route,
    acme::{Acme, Teams},
};

use self::host_streams::HostStreams;
use crate::components::job_env::JobEnv;

/// The controller as a job of the platform. Several may run.
///
/// # Errors
///
/// When the environment is not that of a job of the platform, or the port is taken.
pub async fn main() -> Result<()> {
    let stop = program::shutdown()?;
    let job = JobEnv::from_env()?;
    let listener = job.listen("PORT", "controller").await?;
    let _following = job.follow_admissions();
    let streams = HostStreams::new(
        job.certificate.clone(),
        job.urls.clone(),
        Arc::clone(&job.backend),
    )?;
    let courier = NetworkCourier::new(Arc::clone(&job.backend), job.host_addr.to_string());
    let routers = Routers::new(job.registry.clone(), job.certificate.clone());
    let mut platform = Platform::new(Arc::clone(&job.backend), job.cluster())
        .with_streams(Arc::new(streams))
        .with_routers(routers)
        .with_courier(Arc::new(courier))
        .with_credentials(job.certificate.clone());
    let mut acme = None;
    if let Ok(domain) = env::var("DEFAULT_ROUTE_DOMAIN") {
        platform = platform.with_default_route_domain(&domain);
        // A name that leads to the routers, as all of the domain do.
        let address = Domain::parse(format!("controller.{domain}"))?;
        let teams = Arc::new(AppTeams(platform.store().clone()));
        acme = authority(&job.backend, &address)?.map(|acme| acme.with_teams(teams));
        if acme.is_some() {
            platform = platform.with_auto_tls(address);
        }
    }
    let keys = BackendKeys::follow(job.backend);
    let mut server = Server::new(platform.clone(), Arc::new(keys));
    if let Ok(secret) = env::var("DASHBOARD_SECRET") {
        server = server.with_dashboard(Secret::new(secret));
    }
    let controller = Controller::new(platform).start();
    // One of all controllers works, and the others wait until it is gone.
    let acme = acme.map(|acme| tokio::spawn(acme.run()));
    tracing::info!(addr = %listener.local_addr()?, "controlling");
    serve(listener, server.into_router(), stop).await?;
    controller.stop().await;
    if let Some(acme) = acme {
        acme.abort();
    }
    Ok(())
}

/// The ACME client, if any. The operator configures it with `flynn -a controller env set`.
///
/// - `ACME_CONTACT`: the operator's address. Without it, there are no certificates; with it, the authority's terms are accepted.
/// - `ACME_DIRECTORY`: another authority than Let's Encrypt, by its URL.
/// - `ACME_ROOT`: the root certificate of that URL, in PEM.
/// - `ACME_DNS_COMMAND`: a program that sets DNS records, for wildcards.
fn authority(store: &Arc<dyn Backend>, address: &Domain) -> Result<Option<Acme>> {
    let choice = |name| env::var(name).ok().filter(|choice| !choice.is_empty());
    let Some(contact) = choice("ACME_CONTACT") else {
        return Ok(None);
    };
    let directory = choice("ACME_DIRECTORY").unwrap_or_else(|| Acme::LETS_ENCRYPT.to_owned());
    let routes = Arc::new(DiscoveryRouteStore::new(Arc::clone(store)));
    let mut acme = Acme::new(routes, Arc::clone(store), directory)
        .with_contact(format!("mailto:{contact}"))
        .with_address(address.clone());
    if let Some(root) = choice("ACME_ROOT") {
        acme = acme.with_root(&root)?;
    }
    if let Some(command) = choice("ACME_DNS_COMMAND") {
        acme = acme.with_dns_command(command);
    }
    Ok(Some(acme))
}

/// The teams of routes' apps. A developer can create any number of apps, but no team.
#[derive(Debug)]
struct AppTeams(Store);

#[async_trait]
impl Teams for AppTeams {
    async fn of(&self, route: &Route) -> Option<String> {
        let app = route.parent_ref.rsplit('/').next()?;
        self.0.app(app).await.ok()??.team
    }
}

#[cfg(test)]
mod tests {
    use flynn_controller::model::{App, Team};
    use flynn_discovery::backend::MemoryBackend;

    use super::*;

    #[tokio::test]
    async fn a_route_belongs_to_the_team_of_its_app() {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let cell = flynn_sched::remote::DiscoveryCluster::new(Arc::clone(&store));
        let platform = Platform::new(store, Arc::new(cell)).with_default_route_domain("a.test");
        let team = Team {
            name: "blue".to_owned(),
            ..Team::default()
        };
        platform.create_team(team).await.unwrap();
        let app = App {
            team: Some("blue".to_owned()),
            ..App::named("shop")
        };
        platform.create_app(app).await.unwrap();
        let routes = platform.routes("shop").await.unwrap();
        let team = AppTeams(platform.store().clone()).of(&routes[0]).await;
        assert_eq!(team.as_deref(), Some("blue"));
    }
}
