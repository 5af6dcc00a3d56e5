//! The dashboard: the platform in a browser. `flynn-host bootstrap` runs it at `https://dashboard.DOMAIN`.
//!
//! It has no key and keeps nothing. Each request brings the token of a person, and is answered with what the public API tells them.

mod assets;
mod guard;
mod pages;
mod person;
mod problem;
mod words;

use std::{
    env,
    net::{IpAddr, SocketAddr},
    process::ExitCode,
    str::FromStr,
    sync::Arc,
};

use anyhow::{Context as _, Result};
use axum::middleware;
use flynn_discovery::{
    cli::program,
    http::{Client as Http, serve},
};
use tokio::net::TcpListener;

use crate::person::Streams;

/// The platform that the dashboard shows.
#[derive(Debug)]
struct Site {
    /// A router. The controller and the receiver are behind it.
    router: Http,
    /// The domain that apps get their names in.
    domain: String,
    http_port: u16,
    https_port: u16,
    streams: Streams,
}

impl Site {
    /// Where browsers find a host name.
    fn url(&self, host: &str, is_https: bool) -> String {
        match (is_https, self.https_port, self.http_port) {
            (true, 443, _) => format!("https://{host}"),
            (true, port, _) => format!("https://{host}:{port}"),
            (false, _, 80) => format!("http://{host}"),
            (false, _, port) => format!("http://{host}:{port}"),
        }
    }

    /// Where browsers find a part of the platform, such as `git`.
    fn url_of_part(&self, name: &str) -> String {
        self.url(&format!("{name}.{}", self.domain), true)
    }
}

fn main() -> ExitCode {
    program::service("flynn-dashboard", run())
}

async fn run() -> Result<()> {
    let stop = program::shutdown()?;
    let addr: IpAddr = variable("EXTERNAL_IP")?;
    let http_port = variable("HTTP_PORT")?;
    // This host's own router: tokens do not leave the machine on the way to it, and the controller believes whom we ask for.
    let router = format!("http://{}", SocketAddr::new(addr, http_port));
    let site = Site {
        router: Http::new(vec![router])?,
        domain: variable("DOMAIN")?,
        http_port,
        https_port: variable("HTTPS_PORT")?,
        streams: Streams::default(),
    };
    let routes = pages::routes()
        .merge(assets::routes())
        .layer(middleware::from_fn(guard::guard))
        .with_state(Arc::new(site));
    let addr = SocketAddr::new(addr, variable("PORT")?);
    let listener = TcpListener::bind(addr).await;
    let listener = listener.with_context(|| format!("cannot listen on {addr}"))?;
    tracing::info!(%addr, "serving the dashboard");
    Ok(serve(listener, routes, stop).await?)
}

fn variable<T: FromStr>(name: &str) -> Result<T> {
    let value = env::var(name).ok().and_then(|text| text.parse().ok());
    value.with_context(|| {
        format!("{name} is missing or wrong: this program is started by a host, as a job of the platform")
    })
}
