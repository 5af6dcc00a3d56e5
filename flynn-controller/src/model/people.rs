//! People, teams and service accounts, and what they may do.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{App, Time, is_empty};

/// What somebody may do in a [`Place`]. Each role may do all that the ones before it may.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[expect(clippy::exhaustive_enums, reason = "there are four roles, for good")]
pub enum Role {
    /// Sees apps, jobs, logs, metrics and events, but no variables and no code.
    Viewer,
    /// Deploys, scales, sets variables, runs commands, and adds routes, volumes and databases.
    Developer,
    /// Reveals secrets, sends logs elsewhere, and removes and restores apps, volumes and databases.
    Operator,
    /// Gives and takes rights, reads the audit log, and purges what was deleted.
    Admin,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Where a role holds: an app, else a team with all its apps, else the whole cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Place {
    /// The team's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub team: Option<String>,
    /// The app's id; in requests, its name will do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    /// The app's name, for people.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app_name: Option<String>,
}

impl Place {
    /// The whole cluster.
    pub const CLUSTER: Self = Self {
        team: None,
        app: None,
        app_name: None,
    };

    /// A team with all its apps.
    #[must_use]
    pub fn team(name: impl Into<String>) -> Self {
        Self {
            team: Some(name.into()),
            ..Self::CLUSTER
        }
    }

    /// One app, by id or name.
    #[must_use]
    pub fn app(app: impl Into<String>) -> Self {
        Self {
            app: Some(app.into()),
            ..Self::CLUSTER
        }
    }

    /// Does a role here hold for `inner`, too? An app lies within the team that `inner` names.
    #[must_use]
    pub fn contains(&self, inner: &Self) -> bool {
        match (&self.app, &self.team) {
            (Some(_), _) => self.app == inner.app,
            (None, Some(_)) => self.team == inner.team,
            (None, None) => true,
        }
    }

    /// Is it the same app, the same team, or the cluster both times?
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        self.contains(other) && other.contains(self)
    }
}

impl From<&App> for Place {
    fn from(app: &App) -> Self {
        Self {
            team: app.team.clone(),
            app: Some(app.id.clone()),
            app_name: Some(app.name.clone()),
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.app_name.as_ref().or(self.app.as_ref()), &self.team) {
            (Some(app), _) => write!(f, "app {app}"),
            (None, Some(team)) => write!(f, "team {team}"),
            (None, None) => f.write_str("the cluster"),
        }
    }
}

/// A role in a place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Grant {
    /// What may be done.
    pub role: Role,
    /// Where.
    pub place: Place,
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.role, self.place)
    }
}

/// Who a caller is, and all that they may do.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Rights {
    /// The name of the account or of the API key.
    pub name: String,
    /// The account's roles, as far as they reach into the scope.
    pub grants: Vec<Grant>,
    /// The [scope](Token::scope) of the caller's token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<Grant>,
}

impl Rights {
    /// The highest role in a place, as far as the token's scope allows.
    #[must_use]
    pub fn role_in(&self, place: &Place) -> Option<Role> {
        let there = |grant: &Grant| grant.place.contains(place).then_some(grant.role);
        let granted = self.grants.iter().filter_map(there).max();
        match &self.scope {
            Some(scope) => granted.min(there(scope)),
            None => granted,
        }
    }

    /// Names a missing role, and the remedy.
    pub(crate) fn lacks(&self, role: Role, place: &Place) -> String {
        let mut granted = self.grants.iter();
        match granted.any(|it| it.place.contains(place) && it.role >= role) {
            true => {
                format!("this token's scope lacks the role {role} for {place}: use another token")
            }
            false => format!(
                "{} lacks the role {role} for {place}: an admin gives it with `flynn user grant`",
                self.name
            ),
        }
    }

    /// The role for an app. The platform's own apps hold the cluster's keys, so only admins do more than view them.
    #[must_use]
    pub fn role_for(&self, app: &App) -> Option<Role> {
        match app.is_system() {
            true => self.role_in(&Place::CLUSTER).map(|role| match role {
                Role::Admin => role,
                _ => Role::Viewer,
            }),
            false => self.role_in(&app.into()),
        }
    }
}

/// A person, or a program such as a CI.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Account {
    /// Its name, which never changes.
    pub name: String,
    /// A service account has tokens only: no password, and no SSH keys.
    #[serde(skip_serializing_if = "is_empty")]
    pub is_service: bool,
    /// The person has no password yet.
    #[serde(skip_serializing_if = "is_empty")]
    pub is_invited: bool,
    /// Its roles, at most one in each place.
    pub grants: Vec<Grant>,
    /// The account that made it; empty if an API key did.
    pub created_by: String,
    /// When it was made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_at: Option<Time>,
}

/// An account to make, with its first role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NewAccount {
    /// Its name.
    pub name: String,
    /// See [`Account::is_service`].
    #[serde(default)]
    pub is_service: bool,
    /// Its first role.
    pub grant: Grant,
}

/// A group of apps that people have roles for.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Team {
    /// Its name, which never changes.
    pub name: String,
    /// When it was made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_at: Option<Time>,
}

/// A key to the API that belongs to an account.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Token {
    /// Its identity, which is no secret.
    pub id: String,
    /// What it is for, in its maker's words; [`Token::LOGIN`] if it was given for a password.
    pub name: String,
    /// The most that it may do. It never may do more than its account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<Grant>,
    /// When it ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Time>,
    /// When it was last used, to the minute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_used_at: Option<Time>,
    /// The account that made it; empty if an API key did.
    pub created_by: String,
    /// When it was made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_at: Option<Time>,
}

impl Token {
    /// The name of tokens that were given for a password.
    pub const LOGIN: &str = "login";

    pub(crate) fn has_ended(&self, now: Time) -> bool {
        self.expires_at.is_some_and(|end| end <= now)
    }
}

/// A token, or an invitation, with its secret. The secret is told this once.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Issued {
    /// Whose it is.
    pub account: String,
    /// Its description.
    pub token: Token,
    /// The secret.
    pub secret: String,
}

impl fmt::Debug for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Issued({}, {:?})", self.account, self.token)
    }
}

/// What a person gives for a token.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Login {
    /// The account's name.
    pub name: String,
    /// The password, or the secret of an invitation.
    pub password: String,
    /// The password from now on. An invitation needs one. It ends all earlier logins.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub new_password: Option<String>,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Login({})", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn app(id: &str, team: &str) -> App {
        App {
            id: id.to_owned(),
            team: Some(team.to_owned()),
            ..App::default()
        }
    }

    fn grant(role: Role, place: Place) -> Grant {
        Grant { role, place }
    }

    #[test]
    fn the_highest_role_around_an_app_holds() {
        let rights = Rights {
            grants: vec![
                grant(Role::Viewer, Place::team("red")),
                grant(Role::Operator, Place::app("a")),
            ],
            ..Rights::default()
        };
        assert_eq!(rights.role_for(&app("a", "red")), Some(Role::Operator));
        assert_eq!(rights.role_for(&app("b", "red")), Some(Role::Viewer));
        assert_eq!(rights.role_for(&app("c", "blue")), None);
        assert_eq!(rights.role_in(&Place::team("red")), Some(Role::Viewer));
        assert_eq!(rights.role_in(&Place::CLUSTER), None);
    }

    #[test]
    fn a_scope_takes_rights_away_and_gives_none() {
        let scoped = |scope| Rights {
            grants: vec![grant(Role::Developer, Place::team("red"))],
            scope: Some(scope),
            ..Rights::default()
        };
        let wide = scoped(grant(Role::Admin, Place::CLUSTER));
        assert_eq!(wide.role_for(&app("a", "red")), Some(Role::Developer));
        assert_eq!(wide.role_for(&app("c", "blue")), None);
        let narrow = scoped(grant(Role::Viewer, Place::app("a")));
        assert_eq!(narrow.role_for(&app("a", "red")), Some(Role::Viewer));
        assert_eq!(narrow.role_for(&app("b", "red")), None);
    }

    #[test]
    fn only_admins_of_the_cluster_do_more_than_view_the_platform() {
        let mut router = app("r", "red");
        router.meta.insert(App::SYSTEM.into(), "true".into());
        for (role, place, expected) in [
            (Role::Admin, Place::CLUSTER, Some(Role::Admin)),
            (Role::Operator, Place::CLUSTER, Some(Role::Viewer)),
            (Role::Admin, Place::team("red"), None),
            (Role::Admin, Place::app("r"), None),
        ] {
            let rights = Rights {
                grants: vec![grant(role, place)],
                ..Rights::default()
            };
            assert_eq!(rights.role_for(&router), expected);
        }
    }
}
