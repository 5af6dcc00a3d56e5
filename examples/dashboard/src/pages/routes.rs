//! An app's routes, their certificates, and the weights of their services.

use std::collections::BTreeMap;

use askama::Template;
use flynn_controller::model::{App, NewCertificate, NewRoute, PrivatePem, Route, Time, open_paths};
use flynn_discovery::ServiceName;
use flynn_router::{Certificate, HttpRule, PathPrefix, Split};
use serde::Deserialize;

use super::{Form, Named, Page, page};
use crate::{
    Site,
    person::{OnApp, Person},
    problem::{Answer, Problem},
    words::State,
};

/// Where browsers find a route.
pub(super) struct Address {
    pub(super) url: String,
    pub(super) name: String,
}

impl Address {
    pub(super) fn of(site: &Site, route: &Route) -> Option<Self> {
        let rule = route.rule.as_http()?;
        let (domain, path) = (rule.domain.to_string(), rule.path.to_string());
        let path = path.trim_end_matches('/');
        (!domain.starts_with('*')).then(|| Self {
            url: site.url(&domain, rule.certificate.is_some() || rule.redirect_http) + path,
            name: domain + path,
        })
    }
}

#[derive(Template)]
#[template(path = "routes.html")]
struct Routes {
    me: Person,
    app: App,
    routes: Vec<Route>,
}

fn certificate(rule: &HttpRule) -> State {
    let now = i128::from(Time::now().as_millis());
    match rule.certificate.as_ref().and_then(Certificate::validity) {
        Some((_, end)) if i128::from(end.as_millisecond()) < now => {
            State::new("bad", end.strftime("ended on %Y-%m-%d"))
        }
        Some((_, end)) => State::new("good", end.strftime("valid until %Y-%m-%d")),
        None if rule.auto_tls => State::new("busy", "being obtained"),
        None => State::new("idle", "none of its own"),
    }
}

/// The other services of a route, as in `shop-next-web=10`.
fn weights(rule: &HttpRule) -> String {
    let shares = rule.policy.split.iter().flat_map(Split::iter);
    let shares = shares.map(|(service, percent)| format!("{service}={percent}"));
    shares.collect::<Vec<_>>().join(" ")
}

pub(super) async fn show(OnApp(me, app): OnApp) -> Page {
    let mut routes = me.client.routes(&app.id).await?;
    routes.reverse();
    page(&Routes { me, app, routes })
}

#[derive(Deserialize)]
pub(super) struct New {
    /// A domain with or without a path, or the number of a TCP port.
    address: String,
    service: String,
    auto_tls: Option<String>,
}

pub(super) async fn add(OnApp(me, app): OnApp, Form(new): Form<New>) -> Answer<String> {
    let address = new.address.trim();
    let (domain, path) = address.split_at(address.find('/').unwrap_or(address.len()));
    let route = match address.parse() {
        Ok(port) => NewRoute::tcp(Some(port), new.service),
        Err(_) => NewRoute {
            path: path.to_owned(),
            auto_tls: new.auto_tls.is_some(),
            ..NewRoute::http(domain, new.service)
        },
    };
    let route = me.client.create_route(&app.id, &route).await?;
    let routes = me.client.routes(&app.id).await.unwrap_or_default();
    let warnings = open_paths(&routes, &route).join(" ");
    Ok(format!("Added {}. {warnings}", route.rule))
}

#[derive(Deserialize)]
pub(super) struct Pem {
    name: String,
    cert: String,
    key: String,
}

/// Without a certificate in the form, one is obtained.
pub(super) async fn set_certificate(
    OnApp(me, app): OnApp,
    Form(pem): Form<Pem>,
) -> Answer<&'static str> {
    let route = me.client.route(&app.id, &pem.name).await?;
    let mut changed = NewRoute::of(&route);
    changed.auto_tls = pem.cert.is_empty() && pem.key.is_empty();
    if !changed.auto_tls {
        changed.certificate = Some(NewCertificate {
            cert: lines(&pem.cert),
            key: PrivatePem(lines(&pem.key)),
        });
    }
    me.client.update_route(&app.id, &route.id, &changed).await?;
    Ok(if changed.auto_tls {
        "A certificate is being obtained."
    } else {
        "The route has the certificate."
    })
}

/// Browsers end the lines of a text area with CR LF.
pub(super) fn lines(text: &str) -> String {
    text.replace("\r\n", "\n")
}

#[derive(Deserialize)]
pub(super) struct Weights {
    name: String,
    weights: String,
}

pub(super) async fn set_weights(
    OnApp(me, app): OnApp,
    Form(new): Form<Weights>,
) -> Answer<&'static str> {
    let share = |word: &str| {
        let (service, percent) = word.split_once('=')?;
        Some((ServiceName::parse(service).ok()?, percent.parse().ok()?))
    };
    // `flynn route` prints them with commas.
    let weights = new.weights.replace(',', " ");
    let shares: Option<BTreeMap<_, u8>> = weights.split_whitespace().map(share).collect();
    let shares = shares.ok_or_else(|| Problem::invalid("write each weight as SERVICE=PERCENT"))?;
    let split = (!shares.is_empty()).then(|| Split::try_from(shares));
    let route = me.client.route(&app.id, &new.name).await?;
    let mut changed = NewRoute::of(&route);
    changed.policy.split = split.transpose().map_err(Problem::invalid)?;
    me.client.update_route(&app.id, &route.id, &changed).await?;
    Ok("The route has these weights.")
}

pub(super) async fn remove(
    OnApp(me, app): OnApp,
    Form(route): Form<Named>,
) -> Answer<&'static str> {
    me.client.delete_route(&app.id, &route.name).await?;
    Ok("The route is removed.")
}
