//! The keys of ACME below `router/`: the worker writes them, and routers follow the challenges.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use flynn_discovery::{
    Backend, Backoff, Lock,
    backend::{Entry, Key, Op, Prefix, PrefixedBackend, list_all},
};
use futures::StreamExt as _;
use instant_acme::AccountCredentials;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::{pki_types::PrivatePkcs8KeyDer, sign::CertifiedKey};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sha2::{Digest as _, Sha256};

use super::schedule::Record;
use crate::{
    Result, RouteId,
    challenges::{Challenges, Responses},
    error::discovery_error,
    store::discovery::apply,
    tls::provider,
};

/// The worker's part of the store, with the lock that allows only one worker.
///
/// - `acme/account` and `acme/orders/<type>/<uuid>`: secrets, which only the worker needs.
/// - `challenges/<token>`: what all routers answer.
pub(super) struct Store {
    backend: Arc<dyn Backend>,
    pub(super) lock: Lock,
}

/// The account with an authority.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredAccount {
    pub(super) directory: String,
    pub(super) contact: Vec<String>,
    pub(super) credentials: AccountCredentials,
}

/// The response to a challenge: by HTTP for its token, or by TLS for `name`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Answer {
    pub(super) name: String,
    pub(super) text: String,
}

impl Store {
    /// Waits for the lock.
    pub(super) async fn acquire(backend: Arc<dyn Backend>) -> Result<Self> {
        /// A worker that died is replaced after this time.
        const TTL: Duration = Duration::from_secs(10);
        let backend: Arc<dyn Backend> = Arc::new(PrefixedBackend::new(backend, prefix("router/")));
        let lock = Lock::acquire(Arc::clone(&backend), "acme", TTL).await;
        let lock = lock.map_err(discovery_error("waiting to obtain certificates"))?;
        Ok(Self { backend, lock })
    }

    pub(super) async fn account(&self) -> Result<Option<StoredAccount>> {
        self.read(&account_key()).await
    }

    pub(super) async fn put_account(&self, account: &StoredAccount) -> Result<()> {
        self.write(Op::put(account_key(), json(account))).await
    }

    pub(super) async fn record(&self, id: &RouteId) -> Result<Record> {
        Ok(self.read(&record_key(id)).await?.unwrap_or_default())
    }

    pub(super) async fn put_record(&self, id: &RouteId, record: &Record) -> Result<()> {
        self.write(Op::put(record_key(id), json(record))).await
    }

    pub(super) async fn forget_record(&self, id: &RouteId) -> Result<()> {
        self.write(Op::delete(record_key(id))).await
    }

    /// The routes that have a record.
    pub(super) async fn recorded(&self) -> Result<Vec<RouteId>> {
        let orders = prefix("acme/orders/");
        let entries = self.list(&orders).await?;
        let ids = entries.iter().filter_map(|entry| orders.strip(&entry.key));
        Ok(ids.filter_map(|id| RouteId::parse(id).ok()).collect())
    }

    pub(super) async fn put_answer(&self, token: &str, answer: &Answer) -> Result<()> {
        self.write(Op::put(answer_key(token)?, json(answer))).await
    }

    pub(super) async fn delete_answer(&self, token: &str) -> Result<()> {
        self.write(Op::delete(answer_key(token)?)).await
    }

    /// Deletes the challenges that a previous worker left behind.
    pub(super) async fn delete_answers(&self) -> Result<()> {
        for entry in self.list(&prefix("challenges/")).await? {
            self.write(Op::delete(entry.key)).await?;
        }
        Ok(())
    }

    async fn list(&self, keys: &Prefix) -> Result<Vec<Entry>> {
        let entries = list_all(&*self.backend, keys).await;
        entries.map_err(discovery_error("listing what is known of certificates"))
    }

    async fn read<T: DeserializeOwned>(&self, key: &Key) -> Result<Option<T>> {
        let entry = self.backend.get(key).await;
        let entry = entry.map_err(discovery_error("reading what is known of certificates"))?;
        // A damaged value counts as absent, and is made anew.
        Ok(entry.and_then(|entry| serde_json::from_slice(&entry.value).ok()))
    }

    /// Writes only while the lock is still ours.
    async fn write(&self, op: Op) -> Result<()> {
        let written = self.backend.commit(vec![self.lock.held()], vec![op]).await;
        let written = written.map_err(discovery_error("writing what is known of certificates"));
        written.map(drop)
    }
}

/// Copies the challenges in the store to a router, for ever.
pub(crate) async fn follow_challenges(backend: Arc<dyn Backend>, challenges: Arc<Challenges>) {
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    let keys = prefix("router/challenges/");
    loop {
        let mut events = backend.watch(&keys);
        let mut present = BTreeMap::new();
        while let Some(Ok(event)) = events.next().await {
            backoff.reset();
            apply(&mut present, event);
            challenges.replace(read_challenges(&keys, present.values()));
        }
        tracing::debug!("answers to authorities are not known to be current");
        backoff.wait().await;
    }
}

fn read_challenges<'e>(keys: &Prefix, entries: impl Iterator<Item = &'e Entry>) -> Responses {
    let mut known = Responses::default();
    for entry in entries {
        let answer: Result<Answer, _> = serde_json::from_slice(&entry.value);
        let (Some(token), Ok(answer)) = (keys.strip(&entry.key), answer) else {
            continue;
        };
        if let Some(certificate) = certificate_of(&answer) {
            known
                .certificates
                .insert(answer.name, Arc::new(certificate));
        }
        known.texts.insert(token.to_owned(), answer.text.into());
    }
    known
}

/// The self-signed certificate that answers a TLS-ALPN challenge (RFC 8737, 3).
fn certificate_of(answer: &Answer) -> Option<CertifiedKey> {
    let digest = Sha256::digest(&answer.text);
    let mut params = CertificateParams::new([answer.name.clone()]).ok()?;
    params.custom_extensions = vec![CustomExtension::new_acme_identifier(&digest)];
    let key = KeyPair::generate().ok()?;
    let made = params.self_signed(&key).ok()?;
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let key = provider().key_provider.load_private_key(key.into()).ok()?;
    // Skips the check that key and certificate match: that check rejects the unknown critical extension.
    Some(CertifiedKey::new(vec![made.der().clone()], key))
}

fn json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("it is JSON").into()
}

fn prefix(text: &str) -> Prefix {
    Prefix::parse(text).expect("a literal that is a prefix")
}

fn account_key() -> Key {
    Key::parse("acme/account").expect("a literal that is a key")
}

fn record_key(id: &RouteId) -> Key {
    let key = prefix("acme/orders/").key(id);
    key.expect("a route id fits into a key")
}

/// This can fail, because tokens come from the authority.
fn answer_key(token: &str) -> Result<Key> {
    let key = prefix("challenges/").key(token);
    key.map_err(discovery_error("answering an authority"))
}
