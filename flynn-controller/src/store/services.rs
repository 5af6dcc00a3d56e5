//! Names of services: each belongs to the app that used it first, until that app is deleted.

use flynn_discovery::backend::{Condition, Key};

use super::{Store, Txn, key, prefix};
use crate::{Result, model::App, provider::SERVICE};

/// The services of the platform. No user's app may have one of these names, even while nobody has it: whoever answers
/// under it is sent keys.
const PLATFORM: [&str; 11] = [
    "blobstore",
    "controller",
    "flynn-host",
    "gitreceive",
    "gitreceive-http",
    "mariadb",
    "mongodb",
    "postgres",
    "router-api",
    "router-http",
    "router-status",
];

impl Store {
    /// Whether this name of a service is reserved for the platform.
    #[must_use]
    pub fn is_platform_service(service: &str) -> bool {
        let of_provider = service.strip_prefix(SERVICE);
        PLATFORM.contains(&service)
            || is_redis_database(service)
            || of_provider.is_some_and(|rest| rest.starts_with('-'))
    }

    /// The app that a service belongs to, if it belongs to any.
    pub async fn owner_of_service(&self, service: &str) -> Result<Option<App>> {
        let claim = owner_key(service)?;
        let Some(owner) = self.read::<String>(&claim).await? else {
            return Ok(None);
        };
        Ok(self.find_app(&owner.value).await?.map(|app| app.value))
    }

    /// Adds to `txn` that a service belongs to `app`. If it belongs to somebody else, the result says whether to the platform or to another app.
    pub(super) async fn plan_service_owner(
        &self,
        txn: &mut Txn,
        app: &App,
        service: &str,
    ) -> Result<Option<String>> {
        if Self::is_platform_service(service) && !app.is_system() {
            return Ok(Some("the platform".to_owned()));
        }
        let claim = owner_key(service)?;
        match self.read::<String>(&claim).await? {
            None => txn.expect(&claim, Condition::Absent).put(claim, &app.id),
            Some(owner) if owner.value == app.id => txn.unchanged(&owner),
            // The caller may have no role for that app, so it is not named.
            Some(_) => return Ok(Some("another app".to_owned())),
        };
        Ok(None)
    }

    /// The keys that say which services belong to an app.
    pub(super) async fn service_keys_of(&self, app: &str) -> Result<Vec<Key>> {
        let claims = self.list::<String>(&prefix("index/services")?).await?;
        let own = claims.into_iter().filter(|claim| claim.value == app);
        Ok(own.map(|claim| claim.key).collect())
    }
}

/// Each Redis database has a service of its own: `redis-db` and 1 to 32 letters and digits.
fn is_redis_database(service: &str) -> bool {
    let id = service.strip_prefix("redis-db").unwrap_or_default();
    (1..=32).contains(&id.len())
        && id
            .bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
}

fn owner_key(service: &str) -> Result<Key> {
    key(format_args!("index/services/{service}"))
}
