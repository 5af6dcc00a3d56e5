//! Routes that ask for a certificate.

use flynn_router::{PathPrefix, Route, Rule, dns_problem};

use super::Platform;
use crate::{Error, Result};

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
        let Some(address) = &self.auto_tls else {
            return Err(Error::refused(
                "this platform obtains no certificates yet: its operator types `flynn -a controller env set ACME_CONTACT=you@example.com`",
            ));
        };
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
            rule.tls_problem = dns_problem(&rule.domain, address).await;
        }
        // An update without a certificate keeps the present one.
        if rule.certificate.is_none() {
            rule.certificate = present.and_then(|present| present.certificate.clone());
        }
        Ok(())
    }
}
