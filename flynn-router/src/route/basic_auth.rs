//! A user name with its password, of which only a hash is known.

use std::{fmt, num::NonZeroU32};

use aws_lc_rs::pbkdf2;
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use serde::{Deserialize, Serialize};

use super::invalid;
use crate::{Error, Result};

/// The user name and the password that a route asks for.
///
/// Only a salted, slow hash of the password is kept. APIs remove even that with [`without_hash`](Self::without_hash); a value
/// without a hash lets no client pass.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Unchecked")]
pub struct BasicAuth {
    user: String,
    /// As `$pbkdf2-sha256$i=ITERATIONS$SALT$HASH`.
    #[serde(skip_serializing_if = "Option::is_none")]
    hash: Option<String>,
}

#[derive(Deserialize)]
struct Unchecked {
    user: String,
    #[serde(default)]
    hash: Option<String>,
}

const ALGORITHM: pbkdf2::Algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
const NAME: &str = "$pbkdf2-sha256$i=";
/// What OWASP recommends.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).expect("it is not zero");

impl BasicAuth {
    /// Keeps a hash of `password`. That takes about a tenth of a second.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for a user name with a colon, and for an empty one or an empty password.
    pub fn new(user: impl Into<String>, password: &str) -> Result<Self> {
        if password.is_empty() {
            return Err(invalid("password", "it must not be empty"));
        }
        let (salt, mut hash) = (rand::random::<[u8; 16]>(), [0; 32]);
        pbkdf2::derive(ALGORITHM, ITERATIONS, &salt, password.as_bytes(), &mut hash);
        let [salt, hash] = [&salt[..], &hash].map(|bytes| STANDARD_NO_PAD.encode(bytes));
        let hash = Some(format!("{NAME}{ITERATIONS}${salt}${hash}"));
        let user = user.into();
        Unchecked { user, hash }.try_into()
    }

    /// The user name.
    #[must_use]
    pub fn user(&self) -> &str {
        &self.user
    }

    /// Is there a hash of the password?
    #[must_use]
    pub fn has_hash(&self) -> bool {
        self.hash.is_some()
    }

    /// Removes the hash, so that the value can be shown to users.
    #[must_use]
    pub fn without_hash(self) -> Self {
        Self { hash: None, ..self }
    }

    /// Is `shown` the user name and the password, with a colon between them? Takes long.
    pub(crate) fn fits(&self, shown: &[u8]) -> bool {
        let Some((iterations, salt, hash)) = self.hash.as_deref().and_then(parse) else {
            return false;
        };
        let password = shown.strip_prefix(self.user.as_bytes());
        let password = password.and_then(|rest| rest.strip_prefix(b":"));
        // A wrong name takes as long as a wrong password.
        let fits = pbkdf2::verify(ALGORITHM, iterations, &salt, password.unwrap_or(b""), &hash);
        // HMAC pads a short password with zeros, and hashes a long one. Those other spellings must not fit.
        let is_text = str::from_utf8(shown).is_ok_and(|it| !it.contains('\0'));
        password.is_some() && fits.is_ok() && is_text
    }
}

impl TryFrom<Unchecked> for BasicAuth {
    type Error = Error;

    fn try_from(Unchecked { user, hash }: Unchecked) -> Result<Self> {
        if user.is_empty() || user.contains(|c: char| c == ':' || c.is_control()) {
            let why = "it must not be empty, nor have a colon";
            return Err(invalid(format!("user name {user:?}"), why));
        }
        if hash.as_deref().is_some_and(|hash| parse(hash).is_none()) {
            let why = format!("write it as {NAME}{ITERATIONS}$SALT$HASH, both in base64");
            return Err(invalid("hash of the password", why));
        }
        Ok(Self { user, hash })
    }
}

fn parse(text: &str) -> Option<(NonZeroU32, Vec<u8>, Vec<u8>)> {
    let mut parts = text.strip_prefix(NAME)?.split('$');
    let iterations: NonZeroU32 = parts.next()?.parse().ok()?;
    let salt = STANDARD_NO_PAD.decode(parts.next()?).ok()?;
    let hash = STANDARD_NO_PAD.decode(parts.next()?).ok()?;
    // More iterations would overload the router; fewer would make a stolen hash easy to crack.
    let is_good = (100_000..=2_000_000).contains(&iterations.get());
    let is_long = salt.len() >= 8 && hash.len() == 32 && parts.next().is_none();
    (is_good && is_long).then_some((iterations, salt, hash))
}

impl fmt::Debug for BasicAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BasicAuth({}, …)", self.user)
    }
}
