//! Routes that ask for a certificate.

use flynn_router::{Domain, PathPrefix, Route, Rule, dns_problem};

use super::Platform;
use crate::{
    Error, Result,
    model::{Place, Role},
};

impl Platform {
    /// Prepares a route that asks for a certificate, before it takes the place of `present`: says which DNS record is missing.
    pub(super) async fn prepare_auto_tls(
        &self,
        route: &mut Route,
        present: Option<&Route>,
    ) -> Result<()> {
        let Rule::Http(rule) = &mut route.rule else {
            return Ok(());
        };
        if !rule.auto_tls {
            return Ok(());
        }
        if rule.path != PathPrefix::root() {
            return Err(Error::refused(format!(
                "Certificate invalid: ask for it with the route for {}",
                rule.domain
            )));
        }
        let present = present.and_then(|route| route.rule.as_http());
        if let Some(present) = present.filter(|present| present.auto_tls) {
            rule.tls_problem.clone_from(&present.tls_problem);
        } else {
            self.check_wildcard(&rule.domain)?;
            let Some(address) = &self.auto_tls else {
                return Err(Error::refused(
                    "this platform obtains no certificates yet: its operator types `flynn -a controller env set ACME_CONTACT=you@example.com`",
                ));
            };
            rule.tls_problem = dns_problem(&rule.domain, address).await;
        }
        // An update without a certificate keeps the present one.
        if rule.certificate.is_none() {
            rule.certificate = present.and_then(|present| present.certificate.clone());
        }
        Ok(())
    }

    /// A wildcard is proved with the operator's access to DNS, so nobody checks that its names lead here. Below the platform's
    /// domain, an app has only its own names anyway.
    fn check_wildcard(&self, domain: &Domain) -> Result<()> {
        let platform = self.default_route_domain.as_deref();
        let is_own = platform.is_some_and(|it| domain.as_str().ends_with(&format!(".{it}")));
        if domain.wildcard().is_none() || is_own {
            return Ok(());
        }
        let what =
            format!("a certificate for {domain} is obtained with the operator's access to DNS");
        self.require_for(&what, Role::Developer, &Place::CLUSTER)
    }
}
