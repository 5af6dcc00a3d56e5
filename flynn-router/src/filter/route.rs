//! The filters of one route.

use std::{sync::Arc, time::Instant};

use tokio::sync::Mutex;

use super::{HttpAnswer, HttpFilter, HttpRequest, basic_auth::PasswordCheck, limiter::Limiter};
use crate::{HttpPolicy, HttpRule, RedirectTo};

/// The filters of one route, with their state, such as rate limits.
#[derive(Debug)]
pub(crate) struct RouteFilters {
    policy: Box<HttpPolicy>,
    redirect_http: bool,
    filters: Vec<Arc<dyn HttpFilter>>,
    password: Option<PasswordCheck>,
}

impl RouteFilters {
    /// The embedder's filters, then those of `rule`; `None` if there are none.
    pub(crate) fn new(
        rule: &HttpRule,
        embedded: &[Arc<dyn HttpFilter>],
        https_port: Option<u16>,
    ) -> Option<Self> {
        let mut filters = embedded.to_vec();
        let policy = &rule.policy;
        if let Some(limit) = &policy.rate_limit {
            filters.push(Arc::new(Limiter::new(limit)));
        }
        if let Some(to) = &policy.redirect_to {
            filters.push(Arc::new(to.clone()));
        }
        if let Some(port) = https_port.filter(|_| rule.redirect_http) {
            filters.push(Arc::new(ToHttps { port }));
        }
        if let Some(sentence) = &policy.maintenance {
            let end = sentence.floor_char_boundary(HttpPolicy::MAX_MAINTENANCE_BYTES);
            filters.push(Arc::new(Maintenance(sentence[..end].to_owned())));
        }
        let password = policy.basic_auth.clone().map(PasswordCheck::new);
        (!filters.is_empty() || password.is_some() || policy.delay.is_some()).then(|| Self {
            policy: policy.clone(),
            redirect_http: rule.redirect_http,
            filters,
            password,
        })
    }

    /// Were these filters built for the same settings as `rule` has?
    pub(crate) fn fit(&self, rule: &HttpRule) -> bool {
        self.policy == rule.policy && self.redirect_http == rule.redirect_http
    }

    /// Runs the filters in order, until one answers.
    pub(crate) async fn check(
        &self,
        request: &HttpRequest<'_>,
        owners_turn: &Arc<Mutex<()>>,
        now: Instant,
    ) -> Option<HttpAnswer> {
        let mut filters = self.filters.iter();
        let answer = filters.find_map(|filter| filter.check(request, now));
        let answer = match &self.password {
            Some(password) if answer.is_none() => {
                password.learn(request, owners_turn, now).await;
                password.check(request, now)
            }
            _ => answer,
        };
        if answer.is_none()
            && let Some(delay) = self.policy.delay.and_then(|delay| delay.current())
        {
            tokio::time::sleep(delay).await;
        }
        answer
    }
}

/// Sends clients that come by HTTP to HTTPS.
#[derive(Debug)]
struct ToHttps {
    port: u16,
}

impl HttpFilter for ToHttps {
    fn check(&self, request: &HttpRequest<'_>, _now: Instant) -> Option<HttpAnswer> {
        if request.scheme != "http" {
            return None;
        }
        let port = match self.port {
            443 => String::new(),
            port => format!(":{port}"),
        };
        let url = format!("https://{}{port}{}", request.host, request.path);
        Some(moved("this is at HTTPS only", url))
    }
}

impl HttpFilter for RedirectTo {
    fn check(&self, request: &HttpRequest<'_>, _now: Instant) -> Option<HttpAnswer> {
        // Avoid a loop: a route for `*.example.test` may redirect to a name that it also serves.
        let authority = request.header("host").unwrap_or(request.host);
        let is_there = self.is_at(request.scheme, authority);
        (!is_there).then(|| moved("this has moved", format!("{self}{}", request.path)))
    }
}

fn moved(sentence: &str, url: String) -> HttpAnswer {
    HttpAnswer::new(308, sentence).with_header("Location", url)
}

/// Answers in place of a service that is being worked on.
#[derive(Debug)]
struct Maintenance(String);

impl HttpFilter for Maintenance {
    fn check(&self, _request: &HttpRequest<'_>, _now: Instant) -> Option<HttpAnswer> {
        const RETRY_AFTER: &str = "300";
        Some(HttpAnswer::new(503, &*self.0).with_header("Retry-After", RETRY_AFTER))
    }
}
