//! Resources: databases that providers make for apps.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Env, Release, Time, Volume, empty_is_none, is_empty, nullable, time};
use crate::{
    provider::Config,
    secret::{is_sealed, owner},
};

/// Who makes databases of one kind.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Provider {
    /// Its identity.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub id: String,
    /// Where it is asked: `http://…`, or `discovery://datastores/KIND` for one of the cell's own. See
    /// [`provider`](crate::provider).
    #[serde(deserialize_with = "nullable")]
    pub url: String,
    /// The kind of its databases, such as `postgres`.
    #[serde(deserialize_with = "nullable")]
    pub name: String,
    /// When it was added.
    #[serde(deserialize_with = "time::optional", skip_serializing_if = "is_empty")]
    pub created_at: Option<Time>,
}

/// A database of one or several apps.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Resource {
    /// Its identity, and its [key](crate::provider::NewDatabase::key) at the provider.
    #[serde(deserialize_with = "nullable")]
    pub id: String,
    /// What people call it, such as `shop-postgres`.
    #[serde(deserialize_with = "nullable")]
    pub name: String,
    /// The provider's identity.
    #[serde(deserialize_with = "nullable")]
    pub provider: String,
    /// What the provider knows it by; empty until the provider has made it.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub external_id: String,
    /// The variables with which apps find it; passwords are [sealed](crate::secret).
    #[serde(deserialize_with = "nullable")]
    pub env: Env,
    /// The number of its last password. Each rotation raises it, and so may the restore of a cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rotations: Option<u32>,
    /// The number of the last rotation that was begun. While it is higher than `rotations`, the password may have stopped working.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub begun_rotation: Option<u32>,
    /// Its variables before the last changes of the password. Earlier releases have them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub former_envs: Vec<Env>,
    /// The apps that have it, by id; of a removed one, those that had it last.
    #[serde(deserialize_with = "nullable")]
    pub apps: Vec<String>,
    /// When it was made.
    #[serde(deserialize_with = "time::optional", skip_serializing_if = "is_empty")]
    pub created_at: Option<Time>,
    /// When it was removed. It can be restored for [`Volume::KEPT`].
    #[serde(deserialize_with = "time::optional", skip_serializing_if = "is_empty")]
    pub removed_at: Option<Time>,
    /// When its newest backup was made that was restored on trial; only in answers about one resource.
    #[serde(deserialize_with = "time::optional", skip_serializing_if = "is_empty")]
    pub backup_at: Option<Time>,
    /// Is one of its servers the primary, and takes writes? Only in answers about one resource, and only if its provider says.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_primary: Option<bool>,
    /// Has it all the copies that it should have? Only in answers about one resource, and only if its provider says.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_copies: Option<bool>,
}

impl Resource {
    /// Is it meant by `text`, its id or its name?
    #[must_use]
    pub fn is_called(&self, text: &str) -> bool {
        self.id == text || self.name == text
    }

    /// Is it one of the app's?
    #[must_use]
    pub fn is_of(&self, app: &str) -> bool {
        self.removed_at.is_none() && self.apps.iter().any(|id| id == app)
    }

    /// Until when it can be restored; `None` if it was not removed.
    #[must_use]
    pub fn kept_until(&self) -> Option<Time> {
        self.removed_at.map(|removed| removed.after(Volume::KEPT))
    }

    /// Is it in use at `now`, or can it still be restored?
    pub(crate) fn is_kept(&self, now: Time) -> bool {
        self.kept_until().is_none_or(|until| now < until)
    }

    /// Adds its variables to those of an app. If the app has another value for any of them, all that it lacks get the resource's
    /// name in front: `SHOP_CACHE_REDIS_URL`. Otherwise a client would combine the host of one database with the port of another.
    pub fn add_to(&self, env: &mut Env) {
        self.update_password(env);
        let is_any_taken = self
            .env
            .iter()
            .any(|(name, value)| env.get(name).is_some_and(|other| other != value));
        for (name, value) in self.env.iter() {
            let name = if is_any_taken && env.get(name) != Some(value) {
                self.own(name)
            } else {
                name.clone()
            };
            env.insert(name, value.clone());
        }
    }

    /// The variable of an app that has its URL.
    #[must_use]
    pub fn url_variable<'e>(&self, env: &'e Env) -> Option<&'e str> {
        let is_own = |value| self.env.values().any(|own| own == value);
        let mut urls = env.iter().filter(|(name, _)| name.ends_with("_URL"));
        urls.find(|(_, value)| is_own(*value))
            .map(|(name, _)| &**name)
    }

    /// Does a variable of the release have its URL or its password, present or former?
    #[must_use]
    pub fn is_used_by(&self, release: &Release) -> bool {
        self.has_secret_in(release, |_| true)
    }

    /// Is it certain that the release does not use it, as after an interrupted removal? Never for a resource without a URL.
    pub(crate) fn is_missing_from(&self, release: &Release) -> bool {
        self.url_variable(&self.env).is_some() && !self.is_used_by(release)
    }

    /// As [`is_used_by`](Self::is_used_by), with only those URLs and passwords that `counts` accepts.
    fn has_secret_in(&self, release: &Release, counts: impl Fn(&String) -> bool) -> bool {
        let own = [&self.env].into_iter().chain(&self.former_envs);
        let own = own.flat_map(|it| it.iter()).filter(|it| is_unique(it.0));
        let own: Vec<&String> = own.map(|it| it.1).filter(|it| counts(it)).collect();
        release.envs().flat_map(|it| it.values()).any(|value| {
            owner(value) == Some(&self.id) || own.iter().any(|own| value.contains(*own))
        })
    }

    /// Takes its variables out of an app's, where they are unchanged and none of the app's `others` has the same.
    pub fn take_from(&self, env: &mut Env, others: &[Self]) {
        self.update_password(env);
        for (name, value) in self.env.iter() {
            let is_shared = others.iter().any(|it| it.env.get(name) == Some(value));
            env.retain(|known, present| {
                let is_its = *known == self.own(name) || (known == name && !is_shared);
                !(is_its && present == value)
            });
        }
    }

    /// Replaces its former passwords in the variables of a release and of its process types.
    pub fn update_release(&self, release: &mut Release) {
        for env in release.envs_mut() {
            self.update_password(env);
        }
    }

    /// Would [`update_release`](Self::update_release) change the release?
    pub(crate) fn is_outdated_in(&self, release: &Release) -> bool {
        release.envs().any(|env| {
            let mut renewed = env.clone();
            self.update_password(&mut renewed);
            renewed != *env
        })
    }

    /// Replaces its former passwords in an app's variables, also inside of URLs that people have written themselves.
    pub fn update_password(&self, env: &mut Env) {
        /// A shorter value could be part of another one by chance.
        const UNIQUE_LENGTH: usize = 16;
        for (name, old) in self.former_envs.iter().flat_map(|former| former.iter()) {
            let Some(new) = self.env.get(name) else {
                continue;
            };
            for (known, value) in env.iter_mut() {
                let is_its = value == old && (known == name || *known == self.own(name));
                // The controller replaces a sealed password inside of a value, when it creates the release.
                let is_visible = value == old || !(is_sealed(new) || is_sealed(value));
                if is_its || (old.len() >= UNIQUE_LENGTH && is_visible) {
                    // A query that only the new URL has is joined with the one that a user has added.
                    if let Some((url, query)) = new.split_once('?')
                        && !old.contains('?')
                    {
                        let joined = match value.contains(query) {
                            true => format!("{url}?"),
                            false => format!("{new}&"),
                        };
                        *value = value.replace(&format!("{old}?"), &joined);
                    }
                    *value = value.replace(old, new);
                }
            }
        }
    }

    /// Records the variables after a change of the password, unless they are recorded already.
    pub(crate) fn rotate(&mut self, number: u32, env: &Env) {
        const KEPT: usize = 20;
        if self.rotations < Some(number) {
            self.rotations = Some(number);
            let former = std::mem::replace(&mut self.env, env.clone());
            self.former_envs.insert(0, former);
            self.former_envs.truncate(KEPT);
        }
    }

    /// Has the release something that leads to it, and to no other of `all`?
    pub(crate) fn is_in(&self, release: &Release, all: &[Self]) -> bool {
        let env = &release.env;
        let is_own = |value: &String| {
            let mut others = all.iter().filter(|other| other.id != self.id);
            !others.any(|other| other.env.values().any(|it| it == value))
        };
        let has_variable = self.env.iter().any(|(name, value)| {
            let is_there = env.get(name) == Some(value) || env.get(&self.own(name)) == Some(value);
            is_there && is_own(value)
        });
        has_variable || self.has_secret_in(release, |value| !value.is_empty() && is_own(value))
    }

    /// Takes it away from all apps.
    pub(crate) fn remove(&mut self) {
        self.removed_at.get_or_insert_with(Time::now);
    }

    /// Ends the week of a removed one now.
    pub(crate) fn expire(&mut self) {
        self.removed_at = self.removed_at.map(|_| Time::EXPIRED);
    }

    /// Gives it to an app; to no other one if it had been removed.
    pub(crate) fn attach(&mut self, app: &str) {
        if self.removed_at.take().is_some() {
            self.apps.clear();
        }
        if !self.is_of(app) {
            self.apps.push(app.to_owned());
        }
    }

    /// Takes it away from an app. Without any other, it is removed.
    pub(crate) fn detach(&mut self, app: &str) {
        if self.apps.iter().all(|id| id == app) {
            self.remove();
        } else {
            self.apps.retain(|id| id != app);
        }
    }

    /// A variable's name where another one has the usual name.
    fn own(&self, variable: &str) -> String {
        let name = self.name.to_uppercase().replace('-', "_");
        format!("{name}_{variable}")
    }

    /// With only its present URL and password, which no app has by chance.
    pub(crate) fn with_only_secrets(&self) -> Self {
        let mut env = self.env.clone();
        env.retain(|name, _| is_unique(name));
        Self {
            env,
            ..self.without_env()
        }
    }

    /// Without the values of its variables, for events.
    pub(crate) fn without_env(&self) -> Self {
        Self {
            env: Env::default(),
            former_envs: Vec::new(),
            ..self.clone()
        }
    }
}

/// Does a database's variable of this name hold its URL or its password?
fn is_unique(name: &str) -> bool {
    ["_URL", "PASSWORD", "_PWD"]
        .iter()
        .any(|it| name.ends_with(it))
}

/// A database to make for apps.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NewResource {
    /// The apps, by id or name.
    #[serde(deserialize_with = "nullable")]
    pub apps: Vec<String>,
    /// What to call it; `<app>-<provider>` if nobody says, with a number if that is taken.
    #[serde(deserialize_with = "empty_is_none", skip_serializing_if = "is_empty")]
    pub name: Option<String>,
    /// What is wanted of it.
    #[serde(deserialize_with = "nullable")]
    pub config: Config,
}

/// The time to which a database is restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rewind {
    /// The time.
    pub at: Time,
}

/// The outcome of a [`Rewind`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rewound {
    /// The database is as it was at this time: the one that was asked for, or that of the last backup before it.
    pub at: Time,
    /// Restore to this time to undo that.
    pub undo: Time,
    /// Why the replaced content could not be saved, if so. Then `undo` is the time of its last backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_undo: Option<String>,
}

/// The server that takes the writes of a database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Primary {
    /// Where it listens, as `host:port`.
    pub addr: String,
}

/// How a database is converted to a new major version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Upgrade {
    /// Allows a faster way, in which a hostile app can get all rights on the database's servers. Only for admins.
    #[serde(default)]
    pub trusts_apps: bool,
}

/// The outcome of an [`Upgrade`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Upgraded {
    /// The major version that runs now.
    pub version: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_that_a_user_has_added_to_a_url_joins_that_of_the_new_url() {
        let url = |url: &str| Env::from([("DATABASE_URL", url)]);
        let database = Resource {
            env: url("mongodb://:new@host/db?replicaSet=flynn"),
            former_envs: vec![url("mongodb://:old@host/db")],
            ..Resource::default()
        };
        for query in ["w=1", "replicaSet=flynn&w=1"] {
            let mut env = url(&format!("mongodb://:old@host/db?{query}"));
            database.update_password(&mut env);
            assert_eq!(env, url("mongodb://:new@host/db?replicaSet=flynn&w=1"));
        }
    }

    #[test]
    fn no_variable_of_a_database_mixes_with_those_of_another() {
        let database = Resource {
            name: "own".to_owned(),
            env: [("DATABASE_URL", "postgres://own"), ("PGPORT", "1114")].into(),
            ..Resource::default()
        };
        let external = Env::from([("DATABASE_URL", "postgres://external")]);
        let both = Env::from([
            ("DATABASE_URL", "postgres://external"),
            ("OWN_DATABASE_URL", "postgres://own"),
            ("OWN_PGPORT", "1114"),
        ]);
        let mut env = external.clone();
        for _ in 0..2 {
            database.add_to(&mut env);
            assert_eq!(env, both);
        }
        database.take_from(&mut env, &[]);
        assert_eq!(env, external);
    }
}
