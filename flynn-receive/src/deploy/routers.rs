//! The addresses that are shown after a push.

use flynn_controller::{
    http::Client,
    model::{App, Release},
};
use flynn_router::{HttpRule, Rule};

use crate::{Console, release::service_name};

/// The platform's routers, as browsers find them.
#[derive(Debug, Clone)]
pub(crate) struct Routers {
    /// With the receiver's own rights: a pusher may not see the platform's routes.
    pub(crate) controller: Client,
    pub(crate) http_port: u16,
    pub(crate) https_port: u16,
}

impl Routers {
    /// Shows the app's addresses.
    pub(super) async fn say_where(&self, app: &App, release: &Release, console: &Console) {
        let web = service_name(app.first_name(), "web");
        let has_web = release.processes.contains_key("web");
        for route in self.controller.routes(&app.id).await.unwrap_or_default() {
            let address = match &route.rule {
                Rule::Http(rule) if has_web && route.service.as_str() == web => {
                    self.url(rule).await
                }
                Rule::Tcp { port, .. } => {
                    format!("{} answers on the router's TCP port {port}", route.service)
                }
                _ => continue,
            };
            console.line(format!("=====> {address}")).await;
        }
    }

    async fn url(&self, rule: &HttpRule) -> String {
        let is_https = rule.certificate.is_some() || self.has_common_certificate(rule).await;
        let HttpRule { domain, path, .. } = rule;
        match (is_https, self.https_port, self.http_port) {
            (true, 443, _) => format!("https://{domain}{path}"),
            (true, port, _) => format!("https://{domain}:{port}{path}"),
            (false, _, 80) => format!("http://{domain}{path}"),
            (false, _, port) => format!("http://{domain}:{port}{path}"),
        }
    }

    /// Do browsers accept the controller's certificate for this route? Routers show it where a route has none.
    async fn has_common_certificate(&self, rule: &HttpRule) -> bool {
        let routes = self.controller.routes("controller").await;
        let routes = routes.unwrap_or_default();
        routes
            .iter()
            .filter_map(|route| route.rule.as_http()?.certificate.as_ref())
            .filter(|certificate| certificate.is_for(&rule.domain))
            .filter_map(|certificate| certificate.validity())
            .any(|(start, end)| end.as_second() - start.as_second() < CENTURY_SECONDS)
    }
}

/// The certificate that the platform makes for itself lasts longer than this. No authority's does.
const CENTURY_SECONDS: i64 = 100 * 365 * 24 * 3600;
