//! Secret variables: their values are sealed in releases, databases' records, job specs and the journals of hosts.
//!
//! A sealed value is `flynn-sealed:<owner>:<ciphertext>`. The owner is the id of an app or of a database, and has a key of its own
//! at `secrets/<owner>`. Clients pass sealed values on like any others. A host unseals them when it starts a job, so it needs only
//! the keys that its own jobs name.
//!
//! The cipher is AES-256-GCM-SIV with a fixed nonce: equal values of one owner have equal ciphertexts. That is all they reveal
//! besides their length, and clients rely on it to see that a variable is unchanged.

use std::{collections::BTreeMap, sync::Arc};

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use flynn_discovery::{
    Backend,
    backend::{Condition, Key, Op},
};
use parking_lot::Mutex;

use crate::{
    Error, Result,
    model::{check_id, opaque_debug},
};

/// The id of the app or database that a value is sealed for; `None` if it is not sealed.
#[must_use]
pub fn owner(value: &str) -> Option<&str> {
    parts(value).map(|(owner, _)| owner)
}

/// Is the value sealed?
#[must_use]
pub fn is_sealed(value: &str) -> bool {
    parts(value).is_some()
}

/// Where the store has the key of an owner.
///
/// # Errors
///
/// When `owner` cannot be part of a key.
pub fn key_of(owner: &str) -> Result<Key> {
    Ok(Key::parse(format!("secrets/{owner}"))?)
}

/// Seals and unseals values with the keys in a store. It remembers keys, so jobs restart while the store is away.
pub struct Keyring {
    backend: Arc<dyn Backend>,
    known: Mutex<BTreeMap<String, Arc<LessSafeKey>>>,
}

impl Keyring {
    /// The keys in `backend`.
    #[must_use]
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        let known = Mutex::default();
        Self { backend, known }
    }

    /// The clear text of a value; a value that is not sealed is returned as it is.
    ///
    /// # Errors
    ///
    /// [`Error::Store`] when the key cannot be read; [`Error::Invalid`] when there is no key, or the value was changed.
    pub async fn unseal(&self, value: &str) -> Result<String> {
        let Some((owner, text)) = parts(value) else {
            return Ok(value.to_owned());
        };
        let opened = self.key(owner).await?.and_then(|key| {
            let mut bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
            let clear = key.open_in_place(nonce(), Aad::from(owner), &mut bytes);
            String::from_utf8(clear.ok()?.to_vec()).ok()
        });
        opened.ok_or_else(|| {
            Error::refused("a secret is damaged or from another cluster: set the variable again")
        })
    }

    /// Seals a value for `owner`, whose key is made at the first use.
    pub(crate) async fn seal(&self, owner: &str, value: &str) -> Result<String> {
        if self.key(owner).await?.is_none() {
            let path = key_of(owner)?;
            let absent = Condition::Absent.on(&path).into_iter().collect();
            let put = Op::put(path, hex::encode(rand::random::<[u8; 32]>()));
            match self.backend.commit(absent, vec![put]).await {
                // Another request has just made the key.
                Ok(_) | Err(flynn_discovery::Error::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let mut bytes = value.as_bytes().to_vec();
        let sealed = self.key(owner).await?.and_then(|key| {
            key.seal_in_place_append_tag(nonce(), Aad::from(owner), &mut bytes)
                .ok()
        });
        sealed.ok_or_else(|| Error::Unavailable {
            why: format!("the key secrets/{owner} is damaged: restore it from a backup"),
        })?;
        let text = BASE64_URL_SAFE_NO_PAD.encode(bytes);
        Ok(format!("{PREFIX}{owner}:{text}"))
    }

    async fn key(&self, owner: &str) -> Result<Option<Arc<LessSafeKey>>> {
        if let Some(key) = self.known.lock().get(owner) {
            return Ok(Some(Arc::clone(key)));
        }
        let entry = self.backend.get(&key_of(owner)?).await?;
        let bytes = entry.and_then(|entry| hex::decode(entry.value).ok());
        let key = bytes.and_then(|bytes| UnboundKey::new(&AES_256_GCM_SIV, &bytes).ok());
        let key = key.map(|key| Arc::new(LessSafeKey::new(key)));
        if let Some(key) = &key {
            let mut known = self.known.lock();
            if known.len() >= MAX_KNOWN_KEYS {
                known.pop_first();
            }
            known.insert(owner.to_owned(), Arc::clone(key));
        }
        Ok(key)
    }
}

opaque_debug!(Keyring);

fn parts(value: &str) -> Option<(&str, &str)> {
    let parts = value.strip_prefix(PREFIX)?.split_once(':');
    parts.filter(|(owner, _)| check_id("owner", owner).is_ok())
}

/// GCM-SIV derives the real nonce from the value, so one nonce may be used again.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

const PREFIX: &str = "flynn-sealed:";
const MAX_KNOWN_KEYS: usize = 4096;
