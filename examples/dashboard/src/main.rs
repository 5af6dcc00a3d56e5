//! The dashboard: the platform in a browser. `flynn-host bootstrap` runs it at `https://dashboard.DOMAIN`.
//!
//! It has no role and keeps nothing. Each request brings the token of a person, and is answered with what the public API tells them.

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
    time::Duration,
};

use anyhow::{Context as _, Result};
use axum::{
    extract::State,
    http::{HeaderValue, StatusCode},
    middleware,
    routing::get,
};
use flynn_discovery::{
    cli::program,
    http::{Client as Http, SlowBodies, serve},
};
use tokio::net::TcpListener;

use crate::{
    person::Streams,
    problem::{Answer, Problem},
};

/// The platform that the dashboard shows.
#[derive(Debug)]
struct Site {
    /// A router. The controller and the receiver are behind it.
    router: Http,
    /// Proves to the controller that the dashboard asks. It gives no role.
    secret: HeaderValue,
    /// The domain that apps get their names in.
    domain: String,
    http_port: u16,
    https_port: u16,
    streams: Streams,
    slow_forms: SlowBodies,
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
    // This host's own router: tokens do not leave the machine on the way to it.
    let router = format!("http://{}", SocketAddr::new(addr, http_port));
    let mut secret: HeaderValue = variable("DASHBOARD_SECRET")?;
    secret.set_sensitive(true);
    let site = Site {
        router: Http::new(vec![router])?,
        secret,
        domain: variable("DOMAIN")?,
        http_port,
        https_port: variable("HTTPS_PORT")?,
        streams: Streams::default(),
        slow_forms: SlowBodies::default(),
    };
    let routes = pages::routes()
        .route("/ping", get(ping))
        .merge(assets::routes())
        .layer(middleware::from_fn(guard::guard))
        .with_state(Arc::new(site));
    let addr = SocketAddr::new(addr, variable("PORT")?);
    let listener = TcpListener::bind(addr).await;
    let listener = listener.with_context(|| format!("cannot listen on {addr}"))?;
    tracing::info!(%addr, "serving the dashboard");
    Ok(serve(listener, routes, stop).await?)
}

/// Fails while this host's router does not answer, so that the other routers use another copy. The host does not restart this one.
///
/// Any answer will do, also "no route": a bootstrap starts the dashboard before there are routes.
async fn ping(State(site): State<Arc<Site>>) -> Answer<()> {
    let router = site.router.clone().with_noun("router");
    match router.with_timeout(ROUTER_WAIT).get::<()>("/").await {
        Err(error) if error.status().is_none() => Err(Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            error.to_string(),
        )),
        _ => Ok(()),
    }
}

fn variable<T: FromStr>(name: &str) -> Result<T> {
    let value = env::var(name).ok().and_then(|text| text.parse().ok());
    value.with_context(|| {
        format!("{name} is missing or wrong: this program is started by a host, as a job of the platform")
    })
}

const ROUTER_WAIT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_copy_is_healthy_only_while_its_router_answers() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let site = Arc::new(Site {
            router: Http::new(vec![listener.local_addr().unwrap().to_string()]).unwrap(),
            secret: HeaderValue::from_static("secret"),
            domain: "a.test".to_owned(),
            http_port: 80,
            https_port: 443,
            streams: Streams::default(),
            slow_forms: SlowBodies::default(),
        });
        assert!(ping(State(Arc::clone(&site))).await.is_err(), "frozen");
        tokio::spawn(serve(listener, axum::Router::new(), std::future::pending()));
        ping(State(site)).await.unwrap();
    }
}
