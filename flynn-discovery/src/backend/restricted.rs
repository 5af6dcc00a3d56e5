//! Access control: a backend that enforces a policy for one caller.

use std::{fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::{StreamExt, stream, stream::BoxStream};
use serde::{Deserialize, Serialize};

use super::{
    Access, Backend, Claim, Compare, Condition, Entry, Key, Lease, LeaseId, Limits, ListOptions,
    Op, Page, Prefix, Revision, WatchEvent, list_all,
};
use crate::{Error, Identity, Result, http::Policy, registry::to_json};

/// Refuses what the policy does not allow the caller. Nothing of a transaction is carried out if any part is refused.
///
/// A [claim](Policy::claim) that does not hold is a [conflict](Error::Conflict), as if the transaction had a compare on
/// it. For each lease that it grants, the key `leases/<lease>` names its holder until the lease ends. Leases that
/// [count towards a limit](Policy::max_leases) are also listed under `leases/of/<host>/`.
#[derive(Debug, Clone)]
pub struct RestrictedBackend {
    inner: Arc<dyn Backend>,
    policy: Arc<dyn Policy>,
    caller: Identity,
}

impl RestrictedBackend {
    /// Restricts `inner` to what `policy` allows `caller`.
    #[must_use]
    pub fn new(inner: Arc<dyn Backend>, policy: Arc<dyn Policy>, caller: Identity) -> Self {
        Self {
            inner,
            policy,
            caller,
        }
    }

    /// Revokes all leases of `host` that [count towards its limit](Policy::max_leases).
    ///
    /// # Errors
    ///
    /// Those of `inner`.
    pub async fn revoke_leases(inner: &dyn Backend, host: &str) -> Result<()> {
        let listed = list_all(inner, &leases_of(host)?).await?;
        for lease in listed.iter().filter_map(|entry| entry.lease) {
            inner.revoke(lease).await?;
        }
        Ok(())
    }

    fn check(&self, access: Access, keys: &str) -> Result<()> {
        if self.policy.may_touch(&self.caller, access, keys) {
            return Ok(());
        }
        let verb = match access {
            Access::Read => "read",
            Access::Write => "write",
            Access::Delete => "delete",
        };
        Err(self.denied(format_args!("{verb} {keys}")))
    }

    fn denied(&self, what: fmt::Arguments<'_>) -> Error {
        Error::Denied {
            why: format!("the {} may not {what}", self.caller),
        }
    }

    fn is_own(&self, value: &[u8]) -> bool {
        Claim::owner(value).is_some_and(|host| host == self.caller.host)
    }

    /// Checks that the caller's host owns `claim`, and returns the compare that keeps this true until `key` is changed.
    async fn hold(&self, claim: Key, key: &Key) -> Result<Compare> {
        let condition = match self.inner.get(&claim).await? {
            Some(entry) if self.is_own(&entry.value) => Condition::Version(entry.version),
            None if claim == *key => Condition::Absent,
            _ => return Err(Error::Conflict { key: claim }),
        };
        Ok(Compare {
            key: claim,
            condition,
        })
    }

    /// Whether the caller may renew or revoke the lease. `false` if its holder is unknown: treat the lease as gone.
    async fn may_end(&self, lease: LeaseId) -> Result<bool> {
        let entry = self.inner.get(&lease_key(lease)).await?;
        let holder = entry.and_then(|entry| serde_json::from_slice(&entry.value).ok());
        let holder = holder.map(|Holder { host, role }| Identity {
            host,
            role,
            admission: self.caller.admission,
        });
        match holder {
            _ if self.policy.may_end(&self.caller, holder.as_ref()) => Ok(true),
            Some(holder) => Err(self.denied(format_args!("renew or end leases of the {holder}"))),
            None => Ok(false),
        }
    }
}

/// The value of `leases/<lease>`.
#[derive(Serialize, Deserialize)]
struct Holder {
    host: String,
    role: String,
}

fn lease_key(lease: LeaseId) -> Key {
    Key::parse(format!("leases/{lease}")).expect("a number is a segment")
}

fn leases_of(host: &str) -> Result<Prefix> {
    Prefix::parse(format!("leases/of/{host}/"))
}

#[async_trait]
impl Backend for RestrictedBackend {
    fn name(&self) -> &'static str {
        self.inner.name()
    }

    fn limits(&self) -> Limits {
        self.inner.limits()
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>> {
        self.check(Access::Read, key.as_str())?;
        self.inner.get(key).await
    }

    async fn list(&self, prefix: &Prefix, options: ListOptions) -> Result<Page> {
        self.check(Access::Read, prefix.as_str())?;
        self.inner.list(prefix, options).await
    }

    async fn commit(&self, mut compares: Vec<Compare>, ops: Vec<Op>) -> Result<Revision> {
        // First, because checking the claims takes quadratic time and a read of the store for each.
        self.limits().check(&compares, &ops)?;
        for compare in &compares {
            self.check(Access::Read, compare.key.as_str())?;
        }
        let mut held: Vec<Compare> = Vec::new();
        for op in &ops {
            let key = op.key();
            let access = match op {
                Op::Put { .. } => Access::Write,
                Op::Delete { .. } => Access::Delete,
            };
            self.check(access, key.as_str())?;
            let claim = match self.policy.claim(&self.caller, op) {
                Claim::Nothing => continue,
                Claim::Other => return Err(self.denied(format_args!("write this to {key}"))),
                Claim::Exists(key) => {
                    let condition = Condition::Present;
                    let compare = Compare { key, condition };
                    if !compares.contains(&compare) {
                        compares.push(compare);
                    }
                    continue;
                }
                Claim::Named(claim) => claim,
            };
            if let Op::Put { value, .. } = op
                && claim == *key
                && !self.is_own(value)
            {
                return Err(self.denied(format_args!("write {key} for another host")));
            }
            if held.iter().all(|held| held.key != claim) {
                held.push(self.hold(claim, key).await?);
            }
        }
        compares.extend(held);
        self.inner.commit(compares, ops).await
    }

    async fn grant(&self, ttl: Duration) -> Result<Lease> {
        let host = self.caller.host.clone();
        let mut list = None;
        // Concurrent grants can pass the limit together, but the HTTP API lets a caller have only a few.
        if let Some(max) = self.policy.max_leases(&self.caller) {
            let list = list.insert(leases_of(&host)?);
            if list_all(&*self.inner, list).await?.len() >= max {
                return Err(self.denied(format_args!("have more than {max} leases")));
            }
        }
        let lease = self.inner.grant(ttl).await?;
        let put = |key, value| Op::Put {
            key,
            value,
            lease: Some(lease.id),
        };
        let role = self.caller.role.clone();
        let mut puts = vec![put(lease_key(lease.id), to_json(&Holder { host, role }))];
        if let Some(list) = list {
            puts.push(put(Key::parse(format!("{list}{}", lease.id))?, "".into()));
        }
        if let Err(error) = self.inner.commit(Vec::new(), puts).await {
            // If this fails, the lease expires by itself.
            let _ = self.inner.revoke(lease.id).await;
            return Err(error);
        }
        Ok(lease)
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<()> {
        match self.may_end(lease).await? {
            true => self.inner.keep_alive(lease).await,
            false => Err(Error::LeaseLost { lease }),
        }
    }

    async fn revoke(&self, lease: LeaseId) -> Result<()> {
        match self.may_end(lease).await? {
            true => self.inner.revoke(lease).await,
            false => Ok(()),
        }
    }

    fn watch_pages(
        &self,
        prefix: &Prefix,
        after: Option<Revision>,
    ) -> BoxStream<'static, Result<WatchEvent>> {
        match self.check(Access::Read, prefix.as_str()) {
            Ok(()) => self.inner.watch_pages(prefix, after),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{backend::MemoryBackend, http::Right};

    #[derive(Debug)]
    struct ReadAllWriteOwn;

    impl Policy for ReadAllWriteOwn {
        fn may(&self, _: &Identity, _: Right) -> bool {
            true
        }

        fn may_touch(&self, _: &Identity, access: Access, keys: &str) -> bool {
            access == Access::Read || keys.starts_with("own/")
        }

        fn claim(&self, _: &Identity, op: &Op) -> Claim {
            match op {
                Op::Put { value, .. } if value.len() > 1 => Claim::Other,
                Op::Put { key, .. } if key.as_str().starts_with("own/of/") => {
                    Claim::Exists(Key::parse("others/a").unwrap())
                }
                _ => Claim::Nothing,
            }
        }

        fn may_end(&self, _: &Identity, _: Option<&Identity>) -> bool {
            false
        }
    }

    fn restrict(store: Arc<dyn Backend>) -> RestrictedBackend {
        let caller = Identity {
            role: "host".to_owned(),
            host: "h1".to_owned(),
            admission: 1,
        };
        RestrictedBackend::new(store, Arc::new(ReadAllWriteOwn), caller)
    }

    #[tokio::test]
    async fn a_transaction_with_one_forbidden_part_changes_nothing() {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let restricted = restrict(Arc::clone(&store));
        let put = |key: &str| Op::put(Key::parse(key).unwrap(), "1");
        restricted.commit(vec![], vec![put("own/a")]).await.unwrap();
        let both = vec![put("own/b"), put("others/b")];
        let error = restricted.commit(vec![], both).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "not authorized: the host of h1 may not write others/b"
        );
        let all = list_all(&*store, &Prefix::root()).await.unwrap();
        assert_eq!(all.len(), 1);
    }

    #[tokio::test]
    async fn a_change_may_rest_on_its_value_and_on_a_key_that_exists() {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let restricted = restrict(Arc::clone(&store));
        let [own, other] = ["own/of/a", "others/a"].map(|key| Key::parse(key).unwrap());
        let put = async |value: &'static str| {
            let put = restricted.put(&own, value.into(), Condition::Any);
            put.await
        };
        assert!(matches!(put("12").await, Err(Error::Denied { .. })));
        assert!(matches!(put("1").await, Err(Error::Conflict { .. })));
        let needed = store.put(&other, "1".into(), Condition::Any);
        needed.await.unwrap();
        put("1").await.unwrap();
    }

    #[tokio::test]
    async fn an_oversized_transaction_is_refused_before_the_rules_see_it() {
        let store: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let forbidden = |i| Op::delete(Key::parse(format!("others/{i}")).unwrap());
        let ops = (0..=store.limits().ops).map(forbidden).collect();
        let restricted = restrict(store);
        let refused = restricted.commit(vec![], ops).await;
        assert!(matches!(refused, Err(Error::Invalid { .. })), "{refused:?}");
    }
}
