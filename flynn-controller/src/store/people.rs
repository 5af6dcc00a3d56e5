//! Accounts and teams. An account is one record with all its secrets' digests: one read lets somebody in, and one deletion ends
//! all their tokens.

use std::{net::IpAddr, sync::Arc};

use flynn_discovery::backend::Key;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{
    Store, Txn,
    drains::{DrainScope, drains_prefix},
    key, prefix,
    quotas::quota_key,
    values,
};
use crate::{
    Error, Result,
    auth::Caller,
    model::{self, Account, EventKind, Team, Token},
};

/// An account as it is stored. It has no `Debug`, and never leaves the controller.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AccountRecord {
    pub(crate) account: Account,
    /// Argon2's hash, in the PHC format.
    pub(crate) password: Option<String>,
    /// Lets the person choose a password, once.
    pub(crate) invitation: Option<TokenRecord>,
    /// Oldest first.
    pub(crate) tokens: Vec<TokenRecord>,
}

/// A token, and the hex SHA-256 of its secret.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TokenRecord {
    pub(crate) token: Token,
    pub(crate) digest: String,
    /// The address of the client, if the token was given for a login.
    pub(crate) from: Option<IpAddr>,
}

impl AccountRecord {
    /// What the audit log may say of it.
    fn audited(&self) -> Value {
        let mut roles = Map::new();
        for grant in &self.account.grants {
            let mut place = grant.place.to_string();
            // A deleted app may have had the same name. Each role must show here, or its loss ends no stream.
            if roles.contains_key(&place) {
                place = format!(
                    "{place} ({})",
                    grant.place.app.as_deref().unwrap_or_default()
                );
            }
            roles.insert(place, json!(grant.role));
        }
        let tokens = self.tokens.iter().chain(&self.invitation).map(|it| {
            let scope = it.token.scope.iter().map(|scope| format!(", as {scope}"));
            let told = format!("{}{}", it.token.name, scope.collect::<String>());
            (it.token.id.clone(), json!(told))
        });
        json!({
            "role": roles,
            "token": Value::Object(tokens.collect()),
        })
    }
}

impl Store {
    pub(crate) async fn account(&self, name: &str) -> Result<Option<AccountRecord>> {
        self.lookup(account_key(name)).await
    }

    /// All accounts, newest first.
    pub(crate) async fn accounts(&self) -> Result<Vec<Account>> {
        let records: Vec<AccountRecord> = values(self.list(&prefix("people/accounts")?).await?);
        Ok(records.into_iter().map(|record| record.account).collect())
    }

    pub(crate) async fn create_account(&self, record: &AccountRecord) -> Result<()> {
        let name = &record.account.name;
        let (key, what) = (account_key(name)?, format!("account {name}"));
        self.change(&what, || async {
            let mut txn = Txn::default();
            self.expect_new(&mut txn, &key, &what).await?;
            txn.put(key.clone(), record)
                .changed(&what, (), record.audited());
            Ok((txn, ()))
        })
        .await
    }

    /// Changes an account. `change` is called again if another change came first.
    pub(crate) async fn change_account(
        &self,
        name: &str,
        change: &(dyn Fn(&mut AccountRecord) -> Result<()> + Send + Sync),
    ) -> Result<Account> {
        let (key, what) = (account_key(name)?, format!("account {name}"));
        self.change(&what, || async {
            let stored = self.read::<AccountRecord>(&key).await?;
            let stored = stored.ok_or_else(|| Error::missing(&what))?;
            let mut changed = stored.value.clone();
            change(&mut changed)?;
            let (before, after) = (stored.value.audited(), changed.audited());
            let mut txn = Txn::default();
            txn.unchanged(&stored).put(key.clone(), &changed);
            if changed.password != stored.value.password {
                txn.changed(&format!("{what}.password"), (), "changed");
            }
            if before != after {
                txn.changed(&what, before, after)
                    .event(EventKind::Access, "", name, &());
            }
            Ok((txn, changed.account))
        })
        .await
    }

    /// Removes an account with its tokens and SSH keys.
    pub(crate) async fn delete_account(&self, name: &str) -> Result<()> {
        let (key, what) = (account_key(name)?, format!("account {name}"));
        self.change(&what, || async {
            let stored = self.read::<AccountRecord>(&key).await?;
            let stored = stored.ok_or_else(|| Error::missing(&what))?;
            let mut txn = Txn::default();
            // Read after the account: adding a key writes the account, too.
            for ssh in self.list::<model::Key>(&prefix("keys")?).await? {
                if ssh.value.account == name {
                    txn.delete(ssh.key);
                }
            }
            txn.unchanged(&stored)
                .delete(key.clone())
                .changed(&what, stored.value.audited(), ())
                .event(EventKind::Access, "", name, &());
            Ok((txn, ()))
        })
        .await
    }

    /// The same store, for making a credential: its changes are refused once the caller's token is gone. Otherwise a request that
    /// is under way during a reset of the account would leave a way in.
    pub(crate) fn while_logged_in(&self, caller: &Caller) -> Self {
        Self {
            logged_in: Some(Arc::new(caller.clone())),
            ..self.clone()
        }
    }

    /// Makes `txn` depend on the token of [`Self::while_logged_in`], if there is one.
    pub(super) async fn expect_login(&self, txn: &mut Txn) -> Result<()> {
        let Some((name, token)) = self.logged_in.as_deref().and_then(Caller::token) else {
            return Ok(());
        };
        let stored = self.read::<AccountRecord>(&account_key(name)?).await?;
        let is_shown = |it: &TokenRecord| it.token.id == token.id;
        let Some(stored) = stored.filter(|it| it.value.tokens.iter().any(is_shown)) else {
            return Err(Error::Forbidden {
                why: "your login or token has just ended: log in with `flynn login`".to_owned(),
            });
        };
        txn.unchanged(&stored);
        Ok(())
    }

    /// Makes `txn` and the removal of an account exclude each other.
    pub(super) async fn touch_account(&self, txn: &mut Txn, name: &str) -> Result<()> {
        let stored = self.read::<AccountRecord>(&account_key(name)?).await?;
        let stored = stored.ok_or_else(|| Error::missing(format_args!("account {name}")))?;
        txn.unchanged(&stored)
            .put(stored.key.clone(), &stored.value);
        Ok(())
    }

    /// One team.
    pub async fn team(&self, name: &str) -> Result<Option<Team>> {
        self.lookup(team_key(name)).await
    }

    /// All teams, newest first.
    pub async fn teams(&self) -> Result<Vec<Team>> {
        self.list(&prefix("people/teams")?).await.map(values)
    }

    pub(crate) async fn create_team(&self, team: &Team) -> Result<()> {
        let (key, what) = (team_key(&team.name)?, format!("team {}", team.name));
        self.change(&what, || async {
            let mut txn = Txn::default();
            self.expect_new(&mut txn, &key, &what).await?;
            txn.put(key.clone(), team).changed("team", (), &team.name);
            Ok((txn, ()))
        })
        .await
    }

    pub(crate) async fn delete_team(&self, name: &str) -> Result<()> {
        let mut txn = Txn::default();
        for key in self
            .keys_below(&drains_prefix(DrainScope::Team(name))?)
            .await?
        {
            txn.delete(key);
        }
        txn.delete(team_key(name)?)
            .delete(quota_key(name)?)
            .changed("team", name, ());
        self.commit(&txn).await.map(drop)
    }
}

fn account_key(name: &str) -> Result<Key> {
    key(format_args!("people/accounts/{name}"))
}

fn team_key(name: &str) -> Result<Key> {
    key(format_args!("people/teams/{name}"))
}
