//! The keys of secrets, and the one change that the variables of a stored release can have.

use std::sync::Arc;

use super::{Store, Txn, releases::release_key};
use crate::{
    Result,
    model::Release,
    secret::{Keyring, is_sealed},
};

impl Store {
    pub(crate) fn keyring(&self) -> Keyring {
        Keyring::new(Arc::clone(&self.backend))
    }

    /// Seals the variable `name` in a stored release. Its jobs get the same value as before.
    pub(crate) async fn seal_in_release(&self, release: &Release, name: &str) -> Result<()> {
        let (key, keyring) = (release_key(&release.app_id, &release.id)?, self.keyring());
        self.change(&release.app_id, || async {
            let mut txn = Txn::default();
            let Some(stored) = self.read::<Release>(&key).await? else {
                return Ok((txn, ()));
            };
            let mut sealed = stored.value.clone();
            for env in sealed.envs_mut() {
                if let Some(value) = env.get_mut(name).filter(|value| !is_sealed(value)) {
                    *value = keyring.seal(&release.app_id, value).await?;
                }
            }
            if sealed != stored.value {
                txn.unchanged(&stored).put(key.clone(), &sealed);
            }
            Ok((txn, ()))
        })
        .await
    }
}
