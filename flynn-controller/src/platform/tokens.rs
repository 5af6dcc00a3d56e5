//! How accounts prove who they are: passwords, invitations, tokens and SSH keys.
//!
//! A token's secret is `flynn_<account>_<64 hex digits>`. The store has its digest only.

use std::{net::IpAddr, time::Duration};

use argon2::{Argon2, PasswordHasher as _, PasswordVerifier as _};
use subtle::ConstantTimeEq as _;
use tokio::sync::Semaphore;

use super::Platform;
use crate::{
    Error, Result,
    auth::{Caller, StaticKeys},
    model::{App, Grant, Issued, Key, Login, Place, Rights, Role, Time, Token, check_text},
    store::{AccountRecord, TokenRecord},
};

/// How long a login lasts.
pub const LOGIN_LASTS: Duration = Duration::from_secs(30 * DAY);
/// How long an invitation can be accepted.
pub const INVITATION_LASTS: Duration = Duration::from_secs(7 * DAY);
const DAY: u64 = 24 * 60 * 60;

/// How many tokens an account may have, and as many logins. A token that has ended makes room for a new one, and so does the
/// login that was unused for the longest time.
const MAX_TOKENS: usize = 50;
/// How many SSH keys an account may have: all go in the transaction that removes it.
const MAX_KEYS: usize = 20;
const MAX_NAME_BYTES: usize = 100;
const MIN_PASSWORD_CHARS: usize = 10;
const MAX_PASSWORD_BYTES: usize = 1024;

/// How exact the last use of a token is.
const USE_NOTED_EVERY: Duration = Duration::from_secs(60);

/// One password is hashed at a time, and few wait: each takes 19 MiB and a processor for some 30 ms.
static HASHING: Semaphore = Semaphore::const_new(1);
static WAITING: Semaphore = Semaphore::const_new(64);

/// What the limits on failed logins depend on.
pub(crate) struct LoginFacts {
    /// The account has a login that was made from the client's address.
    pub(crate) is_known: bool,
    /// The client shows the account's invitation.
    pub(crate) is_invitation: bool,
    /// The hash of the account's password.
    pub(crate) hash: Option<String>,
}

impl Platform {
    /// The account whose token has this secret; `None` if there is no such token, or it has ended.
    pub async fn caller_with(&self, secret: &str) -> Result<Option<Caller>> {
        let name = secret
            .strip_prefix("flynn_")
            .and_then(|it| it.split_once('_'));
        let Some(record) = self.store.account(name.unwrap_or_default().0).await? else {
            return Ok(None);
        };
        let now = Time::now();
        let is_shown = |it: &&TokenRecord| matches_secret(it, secret, now);
        let Some(TokenRecord { token, .. }) = record.tokens.iter().find(is_shown) else {
            return Ok(None);
        };
        if token
            .last_used_at
            .is_none_or(|at| at.after(USE_NOTED_EVERY) < now)
        {
            let used = |record: &mut AccountRecord| {
                let mut tokens = record.tokens.iter_mut();
                if let Some(used) = tokens.find(|it| it.token.id == token.id) {
                    used.token.last_used_at = Some(now);
                }
                Ok(())
            };
            if let Err(error) = self.store.change_account(&record.account.name, &used).await {
                tracing::warn!(%error, "the use of a token was not noted");
            }
        }
        let caller = Caller::with_token(&record.account, token);
        Ok(Some(caller.since(self.store.last_event().await?)))
    }

    /// The caller on whose behalf the receiver asks: `key:<id>` is the owner of an SSH key, `webhook:<app's id>` an app's webhook.
    ///
    /// `stamp` is the [stamp](App::webhook_stamp) of the webhook that the build began with. Older receivers send none.
    pub(crate) async fn pusher(&self, named: &str, stamp: Option<&str>) -> Result<Option<Caller>> {
        if let Some(app) = named.strip_prefix("webhook:") {
            let stored = self.store.app(app).await?.unwrap_or_default();
            let meta = &stored.meta;
            let is_replaced = stamp.is_some_and(|it| it != stored.webhook_stamp());
            if is_replaced || !meta.contains_key(App::WEBHOOK) {
                return Err(Error::Forbidden {
                    why: "the webhook was removed or changed during this build: build the present one with `flynn webhook deploy`".to_owned(),
                });
            }
            let Some(owner) = meta.get(App::WEBHOOK_OWNER) else {
                return Ok(Some(Caller::webhook(app, None)));
            };
            let set_at = meta.get(App::WEBHOOK_SET_AT).and_then(|it| Time::parse(it));
            let owner = self.store.account(owner).await?;
            // A later account of the same name is somebody else's.
            let owner = owner.filter(|it| set_at.is_none() || it.account.created_at <= set_at);
            return Ok(owner.map(|owner| Caller::webhook(app, Some(&owner.account))));
        }
        let Some(key) = self.store.key(named.trim_start_matches("key:")).await? else {
            return Ok(None);
        };
        if key.account.is_empty() {
            return Ok(Some(Caller::with_ssh_key(&key, None)));
        }
        let record = self.store.account(&key.account).await?;
        Ok(record.map(|record| Caller::with_ssh_key(&key, Some(&record.account))))
    }

    /// Looks up what the limits on failed logins depend on.
    pub(crate) async fn before_login(
        &self,
        login: &Login,
        from: Option<IpAddr>,
    ) -> Result<LoginFacts> {
        let record = self.store.account(&login.name).await?.unwrap_or_default();
        let is_shown = |it| matches_secret(it, &login.password, Time::now());
        Ok(LoginFacts {
            is_known: from.is_some() && record.tokens.iter().any(|it| it.from == from),
            is_invitation: record.invitation.as_ref().is_some_and(is_shown),
            hash: record.password,
        })
    }

    /// Gives a person a token for their password or their invitation, and notes the client's address with it. It asks nothing of
    /// the caller.
    ///
    /// # Errors
    ///
    /// [`Error::Forbidden`] when the name or the password is wrong, and never says which; [`Error::Invalid`] for a new password
    /// that is too short.
    pub async fn login(&self, login: Login, from: Option<IpAddr>) -> Result<Issued> {
        let Login {
            name,
            password,
            new_password,
        } = login;
        if new_password.as_ref().is_some_and(|new| {
            new.chars().count() < MIN_PASSWORD_CHARS || new.len() > MAX_PASSWORD_BYTES
        }) {
            return Err(Error::refused(format!(
                "a password has {MIN_PASSWORD_CHARS} to {MAX_PASSWORD_BYTES} characters: choose another one"
            )));
        }
        let known = self.store.account(&name).await?.unwrap_or_default();
        let is_invited = new_password.is_some() && self.is_invited(&known, &password).await?;
        let wrong = || {
            Error::Forbidden {
            why: "the name, the password or the invitation is wrong: an admin invites you anew with `flynn user reset`".to_owned(),
        }
        };
        if !is_invited && !is_password(known.password.clone(), password).await? {
            return Err(wrong());
        }
        let new_hash = match new_password {
            Some(new) => Some(hashing(move || hash(&new)).await?),
            None => None,
        };
        let (issued, mut token) = issue(&name, Token::LOGIN, &name, Some(LOGIN_LASTS));
        token.from = from;
        let change = |record: &mut AccountRecord| {
            if (&record.password, &record.invitation) != (&known.password, &known.invitation) {
                return Err(wrong());
            }
            let mut room = MAX_TOKENS - 1;
            if new_hash.is_some() {
                record.password.clone_from(&new_hash);
                (record.invitation, record.account.is_invited, room) = (None, false, 0);
            }
            let is_login = |it: &TokenRecord| it.token.name == Token::LOGIN;
            let now = Time::now();
            record
                .tokens
                .retain(|it| !(is_login(it) && it.token.has_ended(now)));
            let mut logins = record.tokens.clone();
            logins.retain(is_login);
            logins.sort_by_key(|it| it.token.last_used_at.or(it.token.created_at));
            logins.truncate(logins.len().saturating_sub(room));
            record.tokens.retain(|it| !logins.contains(it));
            record.tokens.push(token.clone());
            Ok(())
        };
        let person = self.for_caller(Caller::with_token(&known.account, &token.token));
        person.store.change_account(&name, &change).await?;
        Ok(issued)
    }

    /// Is `secret` the account's invitation? Its maker knows the secret, so the invitation is valid only while the maker still has
    /// the right to make it.
    async fn is_invited(&self, known: &AccountRecord, secret: &str) -> Result<bool> {
        let invitation = known.invitation.as_ref();
        let Some(invitation) = invitation.filter(|it| matches_secret(it, secret, Time::now()))
        else {
            return Ok(false);
        };
        let Some(rights) = self.rights_of_maker(&invitation.token).await? else {
            return Ok(true);
        };
        let grants = self
            .account_with_current_places(known.account.clone())
            .await?
            .grants;
        let is_admin = |place: &Place| rights.role_in(place) == Some(Role::Admin);
        Ok(is_admin(&Place::CLUSTER)
            || !grants.is_empty() && grants.iter().all(|it| is_admin(&it.place)))
    }

    /// The present rights of the person who made an invitation; `None` if it was made with a key of the cluster.
    pub(super) async fn rights_of_maker(&self, invitation: &Token) -> Result<Option<Rights>> {
        if invitation.created_by.is_empty() {
            return Ok(None);
        }
        let maker = self
            .store
            .account(&invitation.created_by)
            .await?
            .map(|it| it.account);
        // A later account of the same name is somebody else's.
        let maker = maker.filter(|it| it.created_at <= invitation.created_at);
        Ok(Some(Rights {
            grants: maker.unwrap_or_default().grants,
            ..Rights::default()
        }))
    }

    /// Ends the caller's token.
    pub async fn logout(&self) -> Result<()> {
        let Some((account, token)) = self.caller.token() else {
            let why =
                "the cluster's key cannot log out: `flynn-host bootstrap --new-key` replaces it";
            return Err(Error::refused(why));
        };
        self.end_token(account, &token.id).await
    }

    /// The tokens of an account, newest first.
    ///
    /// # Errors
    ///
    /// [`Error::Forbidden`] unless it is the caller's own, or the caller administers it.
    pub async fn tokens(&self, account: &str) -> Result<Vec<Token>> {
        let tokens = self.own_or_administered(account).await?.tokens.into_iter();
        Ok(tokens.rev().map(|it| it.token).collect())
    }

    /// Makes a token of the caller's own account, or of a service account. Of `wanted`, name, scope and expiry count.
    pub async fn create_token(&self, account: &str, wanted: Token) -> Result<Issued> {
        self.require_login("another token")?;
        let known = self.own_or_administered(account).await?.account;
        // An admin could pass for a person.
        if !known.is_service && self.caller.account() != Some(account) {
            return Err(Error::Forbidden {
                why: "tokens are made by their person after `flynn login`, and for a service account by its admins"
                    .to_owned(),
            });
        }
        let name = &wanted.name;
        if name.is_empty() || name.len() > MAX_NAME_BYTES || name == Token::LOGIN {
            let why = format!(
                "must say in 1 to {MAX_NAME_BYTES} bytes what the token is for, and not be `login`"
            );
            return Err(Error::invalid("name", why));
        }
        if wanted.has_ended(Time::now()) {
            return Err(Error::invalid("expires_at", "must be in the future"));
        }
        let (mut issued, mut token) = issue(account, name, &self.maker(), None);
        token.token.expires_at = wanted.expires_at;
        if let Some(Grant { role, place }) = wanted.scope {
            let place = match place == Place::CLUSTER {
                true => place,
                false => self.place_for(Role::Viewer, &place).await?,
            };
            token.token.scope = Some(Grant { role, place });
        }
        issued.token = token.token.clone();
        let change = |record: &mut AccountRecord| {
            let is_made = |it: &TokenRecord| it.token.name != Token::LOGIN;
            if record.tokens.iter().filter(|it| is_made(it)).count() >= MAX_TOKENS {
                let has_ended = |it: &TokenRecord| is_made(it) && it.token.has_ended(Time::now());
                let Some(ended) = record.tokens.iter().position(has_ended) else {
                    let why =
                        format!("{account} has {MAX_TOKENS} tokens already: remove one first");
                    return Err(Error::Conflict { why });
                };
                record.tokens.remove(ended);
            }
            record.tokens.push(token.clone());
            Ok(())
        };
        let store = self.store.while_logged_in(&self.caller);
        store.change_account(account, &change).await?;
        Ok(issued)
    }

    /// Lets only a login or an API key make a credential: a token would escape its expiry by it.
    pub(super) fn require_login(&self, credential: &str) -> Result<()> {
        match self.caller.token().is_some() && self.caller.account().is_none() {
            true => Err(Error::Forbidden {
                why: format!("{credential} would outlive this token: log in with `flynn login`"),
            }),
            false => Ok(()),
        }
    }

    /// Ends a token of an account at once.
    pub async fn delete_token(&self, account: &str, id: &str) -> Result<()> {
        self.own_or_administered(account).await?;
        self.end_token(account, id).await
    }

    async fn end_token(&self, account: &str, id: &str) -> Result<()> {
        let change = |record: &mut AccountRecord| {
            let found = record.tokens.iter().position(|it| it.token.id == id);
            let found = found.ok_or_else(|| Error::missing(format_args!("token {id}")))?;
            record.tokens.remove(found);
            Ok(())
        };
        self.store.change_account(account, &change).await.map(drop)
    }

    async fn own_or_administered(&self, account: &str) -> Result<AccountRecord> {
        if self.caller.account() != Some(account) {
            return self.administered(account).await;
        }
        let record = self.store.account(account).await?;
        record.ok_or_else(|| Error::missing(format_args!("account {account}")))
    }

    /// The caller's account, as the maker of accounts and tokens; empty for the holder of an API key.
    pub(super) fn maker(&self) -> String {
        self.caller
            .token()
            .map(|(account, _)| account.to_owned())
            .unwrap_or_default()
    }

    /// The caller's SSH keys, or all for an admin of the cluster; newest first.
    pub async fn keys(&self) -> Result<Vec<Key>> {
        let mut keys = self.store.keys().await?;
        keys.retain(|key| self.manages(key));
        Ok(keys)
    }

    /// One SSH key, by id or fingerprint.
    pub async fn key(&self, id: &str) -> Result<Key> {
        let missing = || Error::missing(format_args!("key {id}"));
        let key = self
            .store
            .key(&Key::id_from(id).ok_or_else(missing)?)
            .await?;
        key.filter(|key| self.manages(key)).ok_or_else(missing)
    }

    fn manages(&self, key: &Key) -> bool {
        self.caller.account() == Some(&key.account) || self.has(Role::Admin, &Place::CLUSTER)
    }

    /// Removes an SSH key, by id or fingerprint.
    pub async fn delete_key(&self, id: &str) -> Result<()> {
        self.store.delete_key(&self.key(id).await?.id).await
    }

    /// Adds an SSH key of the caller: one line of a `.pub` file. It pushes with the account's roles; one that the holder of an API
    /// key adds pushes to all apps.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] says what such a line looks like; [`Error::Conflict`] when it is somebody else's.
    pub async fn add_key(&self, line: &str) -> Result<Key> {
        let mut key = Key::parse(line)?;
        check_text("key", [&key.key, &key.comment])?;
        key.created_at = Some(Time::now());
        if self.caller.token().is_none() {
            self.require(Role::Admin, &Place::CLUSTER)?;
            return self.store.add_key(key).await;
        }
        let Some(own) = self.caller.account() else {
            let why = "a key would outlive this token and exceed its scope: log in with `flynn login`, or push over HTTPS";
            return Err(Error::Forbidden {
                why: why.to_owned(),
            });
        };
        own.clone_into(&mut key.account);
        let keys = self.store.keys().await?;
        if keys.iter().filter(|it| it.account == key.account).count() >= MAX_KEYS {
            let why = format!(
                "{} has {MAX_KEYS} keys already: remove one first",
                key.account
            );
            return Err(Error::Conflict { why });
        }
        let store = self.store.while_logged_in(&self.caller);
        store.add_key(key).await
    }
}

/// An invitation of a person, and what is stored of it.
pub(super) fn invitation(account: &str, maker: &str) -> (Issued, TokenRecord) {
    issue(account, "invitation", maker, Some(INVITATION_LASTS))
}

fn issue(account: &str, name: &str, maker: &str, lasts: Option<Duration>) -> (Issued, TokenRecord) {
    let now = Time::now();
    let token = Token {
        id: hex::encode(rand::random::<[u8; 4]>()),
        name: name.to_owned(),
        expires_at: lasts.map(|lasts| now.after(lasts)),
        created_by: maker.to_owned(),
        created_at: Some(now),
        ..Token::default()
    };
    let secret = format!(
        "flynn_{account}_{}",
        hex::encode(rand::random::<[u8; 32]>())
    );
    let record = TokenRecord {
        token: token.clone(),
        digest: StaticKeys::digest_of(&secret),
        from: None,
    };
    let account = account.to_owned();
    (
        Issued {
            account,
            token,
            secret,
        },
        record,
    )
}

fn matches_secret(record: &TokenRecord, secret: &str, now: Time) -> bool {
    let digest = StaticKeys::digest_of(secret);
    bool::from(record.digest.as_bytes().ct_eq(digest.as_bytes())) && !record.token.has_ended(now)
}

/// Takes as long for an account without a password, so that the time does not tell which accounts exist.
async fn is_password(known: Option<String>, password: String) -> Result<bool> {
    hashing(move || match known {
        Some(known) => Argon2::default()
            .verify_password(password.as_bytes(), known.as_str())
            .is_ok(),
        None => hash(&password).is_empty(),
    })
    .await
}

fn hash(password: &str) -> String {
    let salt = rand::random::<[u8; 16]>();
    let hash = Argon2::default().hash_password_with_salt(password.as_bytes(), &salt);
    hash.expect("a request is far shorter than 4 GiB")
        .to_string()
}

async fn hashing<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let busy = || Error::Unavailable {
        why: "too many people log in at once: try again in a moment".to_owned(),
    };
    let _waiting = WAITING.try_acquire().map_err(|_| busy())?;
    let turn = HASHING.acquire().await.map_err(|_| busy())?;
    // The permit moves into the task, which goes on when the client disconnects.
    let done = tokio::task::spawn_blocking(move || (work(), turn).0);
    done.await.map_err(|_| busy())
}
