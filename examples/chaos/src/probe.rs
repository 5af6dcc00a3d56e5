//! URLs that clients ask for all through an experiment.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use flynn_controller::{
    cli::config::Cluster,
    http::Client,
    model::{App, Route},
};
use flynn_discovery::cli::output::note;
use flynn_router::Rule;
use hyper::Uri;

use crate::{
    load::{self, LoadOptions},
    plan::OPTED_OUT,
};

#[derive(Debug, Clone)]
pub(crate) struct Probe {
    pub(crate) url: String,
    /// The app that answers, and the route that leads to it.
    pub(crate) app: App,
    pub(crate) route: Route,
    pub(crate) load: LoadOptions,
}

/// Each probe has so many clients, which pause between two requests: at most 60 requests a second.
const CLIENTS: usize = 6;
const PAUSE: Duration = Duration::from_millis(100);

/// At most so many apps are probed when nobody names URLs.
const MOST_PROBES: usize = 10;

impl Probe {
    /// The probes of these URLs, or without any, of the first page of each app. An app that does not answer is left out,
    /// unless its route is among the `earlier` probes: that is an outage, and an error.
    pub(crate) async fn all(
        client: &Client,
        cluster: &Cluster,
        urls: &[String],
        earlier: &[Self],
    ) -> Result<Vec<Self>> {
        let apps = client.apps().await?;
        let routes = client.all_routes().await?.into_iter().filter_map(|route| {
            let app = apps
                .iter()
                .find(|app| route.parent_ref.ends_with(&app.id))?;
            Some((app.clone(), route))
        });
        let mut routes: Vec<_> = routes.collect();
        let was_probed = |route: &Route| earlier.iter().any(|probe| probe.route.id == route.id);
        // Newer routes must not take the places of the earlier probes.
        routes.sort_by_key(|(_, route)| !was_probed(route));
        let mut probes = Vec::<Self>::new();
        for url in urls {
            probes.push(Self::of(url, cluster, &routes).await?);
        }
        for (app, route) in routes.iter().filter(|_| urls.is_empty()) {
            let is_wanted = !app.is_system()
                && !app.meta.contains_key(OPTED_OUT)
                && probes.len() < MOST_PROBES
                && probes.iter().all(|probe| probe.app.id != app.id);
            if let Some(url) = Self::url_of(route, cluster).filter(|_| is_wanted) {
                let answering = async {
                    let probe = Self::of(&url, cluster, &routes).await?;
                    load::expect_ok(&probe.load).await.map(|()| probe)
                };
                match answering.await {
                    Ok(probe) => probes.push(probe),
                    Err(error) if was_probed(route) => bail!(
                        "{url} no longer answers ({error:#}), so nothing was harmed: mend it, then start the schedule again"
                    ),
                    Err(error) => note(&format!("{url} is not measured: {error:#}")),
                }
            }
        }
        ensure!(
            !probes.is_empty(),
            "no app answers 200 on its first page, so nothing can be measured: name a URL with --probe"
        );
        Ok(probes)
    }

    /// The probe of a URL that one of these routes serves.
    async fn of(url: &str, cluster: &Cluster, routes: &[(App, Route)]) -> Result<Self> {
        let uri = url
            .parse::<Uri>()
            .ok()
            .filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
        let uri = uri.with_context(|| {
            format!("{url} is no URL: write it as https://shop.example.com/health")
        })?;
        let (host, is_tls) = (
            uri.host().unwrap_or_default(),
            uri.scheme_str() == Some("https"),
        );
        let fit = |(_, route): &&(App, Route)| match &route.rule {
            Rule::Http(rule) => {
                let (domain, path) = (rule.domain.to_string(), rule.path.to_string());
                let is_its = domain == host
                    || domain
                        .strip_prefix('*')
                        .is_some_and(|end| host.ends_with(end));
                (is_its && uri.path().starts_with(path.trim_end_matches('/')))
                    .then_some((domain == host, path.len()))
            }
            _ => None,
        };
        let best = routes.iter().filter(|it| fit(it).is_some()).max_by_key(fit);
        let (app, route) = best.with_context(|| {
            format!("no route leads to {url}: `flynn route` lists those of an app")
        })?;
        let port = uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let known = cluster
            .addresses
            .iter()
            .filter_map(|addr| addr.rsplit_once(':'));
        let mut addrs: Vec<String> = known.map(|(ip, _)| format!("{ip}:{port}")).collect();
        if addrs.is_empty() {
            let found = tokio::net::lookup_host((host, port)).await;
            addrs.extend(found.into_iter().flatten().map(|addr| addr.to_string()));
        }
        ensure!(
            !addrs.is_empty(),
            "{host} has no address: name another URL with --probe"
        );
        Ok(Self {
            url: url.to_owned(),
            app: app.clone(),
            route: route.clone(),
            load: LoadOptions {
                addrs,
                host: host.to_owned(),
                path: uri
                    .path_and_query()
                    .map_or("/", |path| path.as_str())
                    .to_owned(),
                is_tls,
                clients: CLIENTS,
                pause: PAUSE,
            },
        })
    }

    /// The URL of the first page behind a route.
    fn url_of(route: &Route, cluster: &Cluster) -> Option<String> {
        let Rule::Http(rule) = &route.rule else {
            return None;
        };
        let (domain, path) = (&rule.domain, &rule.path);
        let is_plain = cluster.controller_url.starts_with("http:");
        let url = match (rule.redirect_http, cluster.domain().1) {
            (true, Some(port)) if !is_plain => format!("https://{domain}:{port}{path}"),
            (true, _) => format!("https://{domain}{path}"),
            (false, Some(port)) if is_plain => format!("http://{domain}:{port}{path}"),
            (false, _) => format!("http://{domain}{path}"),
        };
        (!url.contains('*')).then_some(url)
    }
}
