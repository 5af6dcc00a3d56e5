//! Run with `cargo run -p standalone-router -- 127.0.0.1:8080 '*=127.0.0.1:3000'`; `--help` tells the rest.
//!
//! flynn-router alone: no discovery, no platform, a list of addresses.
#![allow(clippy::print_stderr, reason = "a program talks to its terminal")]

mod file_store;

use std::{fs, net::SocketAddr, path::PathBuf, process::ExitCode, sync::Arc};

use anyhow::{Context as _, Result};
use clap::Parser;
use flynn_discovery::{
    Backend, ServiceName,
    backend::{Condition, MemoryBackend},
    http::serve as serve_http,
};
use flynn_router::{
    Builder, DiscoveryRouteStore, Domain, PathPrefix, Route, RouteStore, Router, StoredRoute,
    acme::Acme, api,
};
use tokio::net::TcpListener;

/// Serve domains and ports from a list of addresses. Ctrl-C lets what is in flight finish.
#[derive(Debug, Parser)]
struct Options {
    /// Listen for HTTP here, such as 127.0.0.1:8080
    #[arg(value_name = "ADDR:PORT")]
    listen: SocketAddr,
    /// Routes: DOMAIN[/PATH]=ADDR:PORT[,…] for HTTP, :PORT=ADDR:PORT[,…] for TCP
    #[arg(value_name = "ROUTE", required = true, value_parser = route)]
    routes: Vec<(Route, Vec<String>)>,
    /// Serve the status API and /metrics at this address, without authentication
    #[arg(long, value_name = "ADDR:PORT")]
    api: Option<SocketAddr>,
    /// Serve HTTPS too. This accepts the terms of the certificate authority, obtains a certificate for each domain, and keeps them
    /// in standalone-router.json
    #[arg(long, value_name = "YOU@EXAMPLE.COM")]
    acme_contact: Option<String>,
    /// Use another certificate authority than Let's Encrypt
    #[arg(long, value_name = "URL", default_value = Acme::LETS_ENCRYPT, hide_default_value = true)]
    acme_directory: String,
    /// Trust this root certificate (PEM) when connecting to the authority
    #[arg(long, value_name = "FILE")]
    acme_root: Option<PathBuf>,
    /// Listen for HTTPS on this port
    #[arg(long, value_name = "PORT", default_value_t = 443)]
    https_port: u16,
}

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    match serve(options).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("standalone-router: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn serve(options: Options) -> Result<()> {
    let store = match options.acme_contact {
        Some(_) => file_store::open("standalone-router.json").await?,
        None => Arc::new(MemoryBackend::new()),
    };
    let routes = Arc::new(DiscoveryRouteStore::new(Arc::clone(&store)));
    let mut endpoints = flynn_discovery::StaticSource::new();
    let mut known = routes.list().await?;
    for (number, (mut route, addrs)) in (1..).zip(options.routes.clone()) {
        route.service = ServiceName::parse(format!("service-{number}"))?;
        endpoints = endpoints.with(route.service.clone(), addrs);
        let same = |old: &StoredRoute| old.route.rule.collides(&route.rule);
        if let Some(old) = known.iter().position(same) {
            // Keep the stored certificate.
            let old = known.remove(old).route;
            (route.id, route.rule) = (old.id, old.rule);
        }
        if options.acme_contact.is_some() {
            route = route.with_auto_tls();
        }
        routes.put(route, Condition::Any).await?;
    }
    for gone in known {
        routes.remove(&gone.route.id, Condition::Any).await?;
    }
    let mut builder = Router::builder(Arc::clone(&routes) as _, Arc::new(endpoints))
        .with_tcp_routes(options.listen.ip(), |_| true)
        .with_access_log(std::io::stderr())?;
    if let Some(contact) = &options.acme_contact {
        builder = serve_https(builder, routes, store, contact, &options).await?;
    }
    let router = builder.build()?;
    if let Some(addr) = options.api {
        let listener = TcpListener::bind(addr).await;
        let listener = listener.with_context(|| format!("could not listen on {addr}"))?;
        eprintln!("API on http://{}", listener.local_addr()?);
        let api = api::routes(router.monitor());
        tokio::spawn(serve_http(listener, api, std::future::pending()));
    }
    let listener = TcpListener::bind(options.listen).await;
    let listener = listener.with_context(|| format!("could not listen on {}", options.listen))?;
    eprintln!("listening on http://{}", listener.local_addr()?);
    router
        .run(vec![listener], async {
            // Without signals it runs until it is killed.
            if tokio::signal::ctrl_c().await.is_err() {
                std::future::pending::<()>().await;
            }
        })
        .await;
    Ok(())
}

/// Serves HTTPS beside HTTP, with certificates that are obtained while the router runs.
async fn serve_https(
    builder: Builder,
    routes: Arc<dyn RouteStore>,
    store: Arc<dyn Backend>,
    contact: &str,
    options: &Options,
) -> Result<Builder> {
    let port = options.https_port;
    let listener = TcpListener::bind((options.listen.ip(), port)).await;
    let listener = listener.with_context(|| format!("could not listen on port {port}"))?;
    let mut acme = Acme::new(routes, Arc::clone(&store), &options.acme_directory);
    if let Some(root) = &options.acme_root {
        acme = acme.with_root(&fs::read_to_string(root)?)?;
    }
    tokio::spawn(acme.with_contact(format!("mailto:{contact}")).run());
    eprintln!("listening on https://{}", listener.local_addr()?);
    // A client that sends no server name gets no certificate.
    let builder = builder.with_https(vec![listener], Domain::any());
    Ok(builder.with_acme(store))
}

/// Parses a route and its backend addresses.
fn route(text: &str) -> Result<(Route, Vec<String>)> {
    let (from, to) = text.split_once('=').context("there is no =")?;
    // A placeholder: `serve` gives each route a service of its own.
    let service = ServiceName::parse("service")?;
    let route = match from.strip_prefix(':') {
        Some(port) => Route::tcp(port.parse().context("the port is not a number")?, service)?,
        None => {
            let path = from.find('/').unwrap_or(from.len());
            let (domain, path) = from.split_at(path);
            Route::http(Domain::parse(domain)?, service).with_path(PathPrefix::parse(path)?)
        }
    };
    Ok((route, to.split(',').map(str::to_owned).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> Result<Options, clap::Error> {
        Options::try_parse_from([&["standalone-router"], args].concat())
    }

    #[test]
    fn arguments_name_domains_paths_and_ports() {
        let options = parse(&[
            "127.0.0.1:80",
            "a.test/x=1.1.1.1:1,2.2.2.2:2",
            "*=[::1]:3",
            ":5432=db:5432",
        ])
        .unwrap();
        let rules: Vec<_> = options
            .routes
            .iter()
            .map(|(r, to)| (r.rule.to_string(), to.len()))
            .collect();
        let expected = [("a.test/x/", 2), ("*/", 1), ("TCP port 5432", 1)];
        assert_eq!(rules, expected.map(|(rule, n)| (rule.to_owned(), n)));
    }

    #[test]
    fn what_is_missing_or_wrong_is_said() {
        for (args, why) in [
            (&[][..], "<ADDR:PORT>"),
            (&["x", "*=a:1"], "invalid socket address"),
            (&["127.0.0.1:80"], "<ROUTE>"),
            (&["127.0.0.1:80", "*"], "no ="),
            (&["127.0.0.1:80", "a b=c:1"], "domain"),
            (&["127.0.0.1:80", ":0=c:1"], "1 to 65535"),
        ] {
            let error = parse(args).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
