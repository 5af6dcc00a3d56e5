//! Unseals the secret variables of a host's jobs, with keys from the store.

use std::{collections::BTreeMap, time::Duration};

use async_trait::async_trait;
use flynn_controller::{
    Error,
    secret::{Keyring, is_sealed},
};
use flynn_discovery::Backoff;
use flynn_host::host::SecretEnv;
use flynn_sched::Job;
use tokio::time::timeout;

/// How long a key is asked for. The store refuses it until the asked host has heard of the job.
const KEY_DEADLINE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Secrets(pub(super) Keyring);

#[async_trait]
impl SecretEnv for Secrets {
    async fn unseal(&self, job: &Job) -> flynn_host::Result<BTreeMap<String, String>> {
        let mut values = BTreeMap::new();
        for (name, value) in job.spec.env.iter().filter(|(_, value)| is_sealed(value)) {
            let mut backoff = Backoff::default();
            let unsealed = async {
                loop {
                    match self.0.unseal(value).await {
                        Err(Error::Store(error)) => tracing::debug!(%error, "no key yet"),
                        other => return other,
                    }
                    backoff.wait().await;
                }
            };
            let unsealed = timeout(KEY_DEADLINE, unsealed).await;
            let unsealed = unsealed.map_err(|_| flynn_host::Error::Network {
                operation: "read the key of the job's secrets",
                why: "the store does not give it".to_owned(),
            })?;
            let clear = unsealed.map_err(|error| flynn_host::Error::Invalid {
                what: format!("variable {name}"),
                why: error.to_string(),
            })?;
            values.insert(name.clone(), clear);
        }
        Ok(values)
    }
}
