//! Which app may have a domain.

use flynn_router::{Domain, Route, Rule};

use super::{Platform, app_of};
use crate::{
    Error, Result,
    model::{App, Place, Role, Time},
};

/// The longest part of a domain between two dots.
const MAX_LABEL_LEN: usize = 63;

impl Platform {
    /// Refuses a domain that takes requests from the wildcard of an app that the caller does not develop, or a wildcard around such
    /// an app's domain. Below the platform's domain an app has its own names only.
    /// An IP address is refused too: all apps share the addresses of the servers.
    /// `*` only gets what nobody else wants.
    pub(super) async fn check_overlap(
        &self,
        app: &App,
        route: &Route,
        present: &[Route],
    ) -> Result<()> {
        let Some(domain) = domain_of(route).filter(|_| !self.has(Role::Developer, &Place::CLUSTER))
        else {
            return Ok(());
        };
        let is_top_level = |name: &str| !name.is_empty() && !name.contains('.');
        if domain.wildcard().is_some_and(is_top_level) {
            let what = format!("{domain} is a whole top-level domain");
            return self.require_for(&what, Role::Developer, &Place::CLUSTER);
        }
        // Only addresses end in a number. This also finds a wildcard around one, such as `*.0.2.1`.
        let last_label = domain.as_str().rsplit('.').next().unwrap_or_default();
        if last_label.bytes().all(|b| b.is_ascii_digit()) {
            let what = format!("{domain} stands for an IP address");
            return self.require_for(&what, Role::Developer, &Place::CLUSTER);
        }
        let platform = self.default_route_domain.as_deref().unwrap_or_default();
        let below = format!(".{domain}");
        // The end of the domains that count. An app's own name is its own, even inside a wildcard of the whole platform.
        let mut scope = String::new();
        if let Some(names) = below.strip_suffix(&format!(".{platform}")) {
            let name = names.rsplit('.').next().unwrap_or_default();
            if ![&*app.name, app.first_name()].contains(&name) {
                let what = format!("{domain} overlaps the names of other apps");
                return self.require_for(&what, Role::Developer, &Place::CLUSTER);
            }
            scope = format!(".{name}.{platform}");
        }
        let roles = self.roles().await?;
        let foreign = present
            .iter()
            .filter(|it| roles.of(app_of(it)) < Some(Role::Developer));
        let overlaps = |other: &Domain| {
            other != domain
                && other.as_str().ends_with(&scope)
                && (covers(domain, other) || covers(other, domain) && other.wildcard() != Some(""))
        };
        if foreign.filter_map(domain_of).any(overlaps) {
            let what = format!("{domain} overlaps the domain of another app");
            return self.require_for(&what, Role::Developer, &Place::CLUSTER);
        }
        Ok(())
    }

    /// Refuses a new certificate for a wildcard that covers the apps' domains: all apps without their own use it.
    pub(super) fn check_certificate(&self, route: &Route, present: &Route) -> Result<()> {
        let [new, old] = [route, present].map(|it| it.rule.as_http()?.certificate.as_ref());
        let platform = self.default_route_domain.as_deref().unwrap_or_default();
        let Ok(apps) = Domain::parse(format!("*.{platform}")) else {
            return Ok(());
        };
        match domain_of(route) {
            Some(domain) if new.is_some() && new != old && covers(domain, &apps) => {
                let what = format!("the certificate of {domain} serves other apps, too");
                self.require_for(&what, Role::Developer, &Place::CLUSTER)
            }
            _ => Ok(()),
        }
    }

    /// Refuses a route of a deleted app if another team has added an overlapping domain since the deletion, whoever asks: that team
    /// found the domain free. Below the platform's domain, names are given out with the apps.
    pub(super) async fn check_still_free(
        &self,
        app: &App,
        route: &Route,
        deleted_at: Time,
        present: &[Route],
    ) -> Result<()> {
        let platform = self.default_route_domain.as_deref().unwrap_or_default();
        let counts = |domain: &&Domain| {
            domain.wildcard() != Some("") && !domain.as_str().ends_with(&format!(".{platform}"))
        };
        let Some(domain) = domain_of(route).filter(counts) else {
            return Ok(());
        };
        for other in present {
            let theirs = domain_of(other).filter(counts);
            if let Some(theirs) = theirs.filter(|it| covers(domain, it) || covers(it, domain))
                && other.created_at > Some(deleted_at.timestamp())
                && let Some(owner) = self.store.app(app_of(other)).await?
                && owner.team != app.team
            {
                return Err(Error::refused(format!(
                    "it overlaps {theirs}, which another team has added since the deletion; an admin can add it with `flynn route add`"
                )));
            }
        }
        Ok(())
    }

    /// Refuses a new name for an app if it is too long for a domain, or while another app has a
    /// [domain of that name](Self::taken_domain).
    pub(super) async fn check_domains_of_name(&self, app: &App, name: &str) -> Result<()> {
        // The store refuses the name of another app, with a plainer message.
        if self.store.app(name).await?.is_some() {
            return Ok(());
        }
        if name.len() > MAX_LABEL_LEN && self.default_route_domain.is_some() && !app.is_system() {
            let why = format!(
                "must be at most {MAX_LABEL_LEN} characters, because it is part of the app's domain: choose a shorter one"
            );
            return Err(Error::invalid("name", why));
        }
        // Also while the platform has no such route.
        if name == "git" && self.default_route_domain.is_some() {
            let what = "the dashboard sends people's tokens to the domain of an app called git";
            self.require_for(what, Role::Developer, &Place::CLUSTER)?;
        }
        match self.taken_domain(app, name).await? {
            None => Ok(()),
            Some(domain) => Err(Error::Conflict {
                why: format!(
                    "the name {name} is taken, because another app has a route for {domain}: choose another name, or have that route removed"
                ),
            }),
        }
    }

    /// The domain of `name` if another app has it, or one below it that an app of another team has. A renamed app keeps its domains.
    pub(super) async fn taken_domain(&self, app: &App, name: &str) -> Result<Option<Domain>> {
        let platform = self.default_route_domain.as_deref();
        let Some(platform) = platform.filter(|_| !app.is_system()) else {
            return Ok(None);
        };
        let own = format!("{name}.{platform}");
        let below = format!(".{own}");
        for route in self.routes_unfiltered().await? {
            let Some(domain) = domain_of(&route).filter(|_| app_of(&route) != app.id) else {
                continue;
            };
            let is_taken = match domain.as_str().ends_with(&below) {
                true => self.store.app(app_of(&route)).await?.is_none_or(|other| {
                    other.team != app.team || self.role_for(&other) < Some(Role::Developer)
                }),
                false => domain.as_str() == own,
            };
            if is_taken {
                return Ok(Some(domain.clone()));
            }
        }
        Ok(None)
    }
}

/// Keeps all paths of a domain with one app: clients send their keys and cookies to each.
pub(super) fn check_domain_owner(route: &Route, present: &[Route]) -> Result<()> {
    let Some(rule) = route.rule.as_http() else {
        return Ok(());
    };
    let is_foreign = |other: &Route| {
        other.parent_ref != route.parent_ref
            && other
                .rule
                .as_http()
                .is_some_and(|it| it.domain == rule.domain)
    };
    if !present.iter().any(is_foreign) {
        return Ok(());
    }
    // The store would not refuse it if the other app removed that route meanwhile.
    if let Some(other) = present.iter().find(|it| it.rule.collides(&route.rule)) {
        let route = Box::new(other.clone());
        return Err(Error::DuplicateRoute { route });
    }
    Err(Error::refused(format!(
        "Invalid route: {} belongs to another app: add the route to that one",
        rule.domain
    )))
}

/// Routers ask the TLS routes first, so one of them would take the HTTPS of another app, and could obtain certificates for it.
pub(super) fn check_tls(route: &Route, present: &[Route]) -> Result<()> {
    let foreign = present
        .iter()
        .filter(|other| other.parent_ref != route.parent_ref);
    for other in foreign {
        let (tls, http) = match (&route.rule, &other.rule) {
            (Rule::Tls { domain, .. }, Rule::Http(rule))
            | (Rule::Http(rule), Rule::Tls { domain, .. }) => (domain, &rule.domain),
            _ => continue,
        };
        if covers(tls, http) {
            return Err(Error::refused(format!(
                "Invalid route: a TLS route for {tls} takes the HTTPS of {http}, and these belong to two apps: choose another domain"
            )));
        }
    }
    Ok(())
}

fn domain_of(route: &Route) -> Option<&Domain> {
    match &route.rule {
        Rule::Http(rule) => Some(&rule.domain),
        Rule::Tls { domain, .. } => Some(domain),
        _ => None,
    }
}

/// Does a route for `domain` get all that is for `other`?
fn covers(domain: &Domain, other: &Domain) -> bool {
    domain == other
        || domain.wildcard().is_some_and(|name| {
            let below = other.as_str().strip_suffix(name);
            name.is_empty() || below.is_some_and(|rest| rest.ends_with('.'))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_duplicate_of_another_apps_route_is_refused_before_the_store_is_asked() {
        let of = |app: &str| {
            Route::http("shop.com".parse().unwrap(), "web".parse().unwrap()).with_parent_ref(app)
        };
        let refused = check_domain_owner(&of("thief"), &[of("shop")]);
        assert!(matches!(refused, Err(Error::DuplicateRoute { .. })));
    }
}
