//! Keys in a discovery backend: their digests lie under `controller/auth/`, one entry for each.

use std::sync::Arc;

use async_trait::async_trait;
use flynn_discovery::{
    Backend, Backoff,
    backend::{Condition, Entry, Prefix, WatchEvent, list_all},
};
use futures::StreamExt as _;
use tokio::sync::watch;

use super::{Authenticator, Caller, StaticKeys};
use crate::Result;

const PREFIX: &str = "controller/auth/";

/// The holders of the keys in a backend; it follows them as they change.
#[derive(Debug, Clone)]
pub struct BackendKeys(watch::Receiver<Option<StaticKeys>>);

impl BackendKeys {
    /// Follows the keys in the background, until the last clone is dropped.
    #[must_use]
    pub fn follow(backend: Arc<dyn Backend>) -> Self {
        let (sender, receiver) = watch::channel(None);
        tokio::spawn(async move {
            let following = async {
                let mut delays = Backoff::default();
                loop {
                    if let Err(error) = follow(&*backend, &sender).await {
                        tracing::warn!(%error, "the controller's keys cannot be followed, trying again");
                    }
                    delays.wait().await;
                }
            };
            tokio::select! {
                () = following => {}
                () = sender.closed() => {}
            }
        });
        Self(receiver)
    }

    /// Is there a key of this name?
    ///
    /// # Errors
    ///
    /// [`Error::Store`](crate::Error::Store) when the backend cannot be read.
    pub async fn exists(backend: &dyn Backend, name: &str) -> Result<bool> {
        let keys = list_all(backend, &Prefix::parse(PREFIX)?).await?;
        Ok(keys.iter().any(|entry| name_of(entry) == name))
    }

    /// The keys as they are now.
    pub(crate) async fn read(backend: &dyn Backend) -> Result<StaticKeys> {
        Ok(keys_in(&list_all(backend, &Prefix::parse(PREFIX)?).await?))
    }

    /// Makes a key and lets its holder in; only the key's digest is kept. Earlier keys of this name are not valid any more.
    ///
    /// # Errors
    ///
    /// [`Error::Store`](crate::Error::Store) when the backend cannot be written.
    pub async fn create(backend: &dyn Backend, name: &str) -> Result<String> {
        Self::revoke(backend, name).await?;
        Self::add(backend, name).await
    }

    pub(crate) async fn revoke(backend: &dyn Backend, name: &str) -> Result<()> {
        let keys = list_all(backend, &Prefix::parse(PREFIX)?).await?;
        for entry in keys.iter().filter(|entry| name_of(entry) == name) {
            backend.delete(&entry.key, Condition::Any).await?;
        }
        Ok(())
    }

    /// Makes one more key of this name. Earlier ones stay valid, until [`create`](Self::create) replaces them all.
    ///
    /// # Errors
    ///
    /// [`Error::Store`](crate::Error::Store) when the backend cannot be written.
    pub async fn add(backend: &dyn Backend, name: &str) -> Result<String> {
        let key = hex::encode(rand::random::<[u8; 32]>());
        let digest = StaticKeys::digest_of(&key);
        let path = Prefix::parse(PREFIX)?.key(format_args!("{name}-{}", &digest[..12]))?;
        backend.put(&path, digest.into(), Condition::Any).await?;
        Ok(key)
    }
}

#[async_trait]
impl Authenticator for BackendKeys {
    async fn caller(&self, key: &str) -> Result<Option<Caller>> {
        let mut receiver = self.0.clone();
        // Before the first look at the store nobody can be judged.
        let keys = match receiver.wait_for(Option::is_some).await {
            Ok(keys) => keys.clone(),
            Err(_) => None,
        };
        match keys {
            Some(keys) => keys.caller(key).await,
            None => Ok(None),
        }
    }

    async fn until_revoked(&self, key: &str) {
        let mut changes = self.0.clone();
        while matches!(self.caller(key).await, Ok(Some(_))) && changes.changed().await.is_ok() {}
    }
}

async fn follow(backend: &dyn Backend, sender: &watch::Sender<Option<StaticKeys>>) -> Result<()> {
    let prefix = Prefix::parse(PREFIX)?;
    let mut events = backend.watch(&prefix);
    while let Some(event) = events.next().await {
        let entries = match event? {
            WatchEvent::Reset { entries, .. } => entries,
            // Keys change rarely: reading all of them again is simpler than keeping them in step.
            _ => list_all(backend, &prefix).await?,
        };
        sender.send_replace(Some(keys_in(&entries)));
    }
    Ok(())
}

/// The key's name; behind it is the beginning of the digest, see [`BackendKeys::create`].
fn name_of(entry: &Entry) -> &str {
    let path = entry.key.as_str().trim_start_matches(PREFIX);
    path.rsplit_once('-').map_or(path, |(name, _)| name)
}

fn keys_in(entries: &[Entry]) -> StaticKeys {
    let mut keys = StaticKeys::default();
    for entry in entries {
        let digest = String::from_utf8_lossy(&entry.value);
        if let Err(error) = keys.add_digest(name_of(entry), &digest) {
            tracing::error!(key = %entry.key, %error, "this API key is damaged and lets nobody in: delete it from the store");
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use flynn_discovery::backend::{Key, MemoryBackend};

    use super::*;

    #[tokio::test]
    async fn a_key_in_the_backend_is_let_in_and_no_other() {
        let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let key = BackendKeys::create(&*backend, "ci").await.unwrap();
        let damaged = Key::parse(format!("{PREFIX}damaged")).unwrap();
        let written = backend.put(&damaged, "{}".into(), Condition::Any);
        written.await.unwrap();
        let keys = BackendKeys::follow(backend);
        let holder = keys.caller(&key).await.unwrap();
        assert_eq!(holder, Some(Caller::holder("ci")));
        assert_eq!(keys.caller("another").await.unwrap(), None);
    }
}
