//! What `flynn route` says of certificates.

use std::time::Duration;

use anyhow::{Context as _, Result};
use flynn_router::{Certificate, HttpRule};
use jiff::Timestamp;
use tokio::time::sleep;

use super::{log::is_temporary, output::note};
use crate::{http::Client, model::Route};

/// Until when a route's certificate is valid, or why there is none and what to do.
pub(super) fn state(rule: &HttpRule) -> Option<String> {
    let validity = rule.certificate.as_ref().and_then(Certificate::validity);
    let valid = validity.map(|(_, end)| {
        let ended = if end > Timestamp::now() {
            "until"
        } else {
            "ended on"
        };
        format!("certificate {ended} {}", end.strftime("%Y-%m-%d"))
    });
    match (valid, rule.tls_problem.clone()) {
        (Some(valid), Some(problem)) => Some(format!("{valid}; {problem}")),
        (None, None) => rule
            .auto_tls
            .then(|| "certificate being obtained".to_owned()),
        (valid, problem) => valid.or(problem),
    }
}

/// Waits until the route has its certificate, for at most ten minutes, and says what is missing meanwhile.
pub(super) async fn obtained(client: &Client, app: &str, mut route: Route) -> Result<()> {
    const LOOK_EVERY: Duration = Duration::from_secs(2);
    const LOOKS: u32 = 300;
    note(
        "Obtaining a certificate. Ctrl-C ends only the waiting; `flynn route` shows how it stands.",
    );
    let mut told = None;
    for _ in 0..LOOKS {
        let rule = route.rule.as_http().context("it is an HTTP route")?;
        if rule.certificate.is_some() {
            note(&format!(
                "https://{}{} works.",
                rule.domain,
                port(client).await
            ));
            return Ok(());
        }
        if rule.tls_problem.is_some() && rule.tls_problem != told {
            told.clone_from(&rule.tls_problem);
            note(told.as_deref().unwrap_or_default());
        }
        sleep(LOOK_EVERY).await;
        let mut routes = match client.routes(app).await {
            Err(error) if is_temporary(&error) => continue,
            routes => routes?.into_iter(),
        };
        route = routes
            .find(|other| other.id == route.id)
            .context("the route was removed")?;
    }
    anyhow::bail!(
        "the route has no certificate after ten minutes: the platform keeps trying, and `flynn route` says what is missing"
    )
}

/// What a URL needs where the platform's routers serve HTTPS on an unusual port, such as `:8443`.
async fn port(client: &Client) -> String {
    let release = client.current_release("router").await.ok().flatten();
    let port = release.and_then(|mut release| release.env.remove("HTTPS_PORT"));
    let port = port.filter(|port| !matches!(&**port, "" | "443"));
    port.map_or_else(String::new, |port| format!(":{port}"))
}

#[cfg(test)]
mod tests {
    use flynn_router::{Domain, Rule};

    use super::*;

    #[test]
    fn a_route_says_how_its_certificate_stands() {
        let (domain, service) = (Domain::parse("a.test").unwrap(), "www".parse().unwrap());
        let mut route = Route::http(domain, service);
        let said = |route: &Route| state(route.rule.as_http().unwrap());
        assert_eq!(said(&route), None);
        route = route.with_auto_tls();
        assert_eq!(said(&route).unwrap(), "certificate being obtained");
        if let Rule::Http(rule) = &mut route.rule {
            rule.tls_problem = Some("set the record".to_owned());
        }
        assert_eq!(said(&route).unwrap(), "set the record");
    }
}
