//! SSH keys.

use flynn_discovery::backend::Condition;

use super::{Outcome, Store, Txn, key};
use crate::{
    Error, Result,
    model::{EventKind, Key},
};

impl Store {
    /// Adds an SSH key; adding it again changes nothing.
    pub async fn add_key(&self, ssh: Key) -> Result<Key> {
        let path = key(format_args!("keys/{}", ssh.id))?;
        self.change(&format!("key {}", ssh.id), || async {
            if let Some(existing) = self.read::<Key>(&path).await? {
                if !ssh.account.is_empty() && existing.value.account != ssh.account {
                    let why = "this key is somebody else's already: an admin removes it with `flynn key remove`";
                    return Err(Error::Conflict { why: why.to_owned() });
                }
                return Ok((Txn::default(), existing.value));
            }
            let mut txn = Txn::default();
            if !ssh.account.is_empty() {
                self.touch_account(&mut txn, &ssh.account).await?;
            }
            txn.changed("key", (), ssh.fingerprint());
            txn.expect(&path, Condition::Absent)
                .put(path.clone(), &ssh)
                .event(EventKind::Key, "", &ssh.id, &ssh);
            Ok((txn, ssh.clone()))
        })
        .await
    }

    /// Removes an SSH key.
    pub async fn delete_key(&self, id: &str) -> Result<()> {
        let missing = || Error::missing(format_args!("key {id}"));
        let path = key(format_args!("keys/{id}")).map_err(|_| missing())?;
        let stored = self.read::<Key>(&path).await?.ok_or_else(missing)?;
        let mut txn = Txn::default();
        txn.changed("key", stored.value.fingerprint(), ());
        txn.unchanged(&stored)
            .delete(path)
            .event(EventKind::KeyDeletion, "", id, &stored.value);
        match self.commit(&txn).await? {
            Outcome::Done(_) => Ok(()),
            // A key is written once and removed once.
            Outcome::Stale => Err(missing()),
        }
    }
}
