//! The instances that workers register. A worker chooses their leases, so the servers must end them.

use std::{collections::HashSet, sync::Arc, time::Duration};

use flynn_discovery::{
    Backend, Error, Instance,
    backend::{Condition, Key, Prefix, list_all},
};
use tokio::time::sleep;

use super::Admissions;

/// The host and the job that an instance is of, if its key and its attribute name the same job. A worker may register no other
/// instances for its jobs.
pub(crate) fn registrant<'k>(key: &'k Key, value: &[u8]) -> Option<(String, &'k str)> {
    let job = job_of(key)?;
    let instance: Instance = serde_json::from_slice(value).ok()?;
    let both = instance.attributes.get("FLYNN_JOB_ID")?;
    let host = both.strip_suffix(job)?.strip_suffix('-')?;
    Some((host.to_owned(), job))
}

/// The job in `services/<service>/instances/<job>-<port's index>`.
pub(super) fn job_of(key: &Key) -> Option<&str> {
    let (_, name) = key.as_str().rsplit_once("/instances/")?;
    name.rsplit_once('-').map(|(job, _)| job)
}

impl Admissions {
    /// Runs for ever: while this host has the store, deletes the instances of workers' jobs that are gone.
    pub(crate) async fn sweep_instances(self: Arc<Self>) {
        loop {
            sleep(INTERVAL).await;
            if self.has_store()
                && let Err(error) = sweep(&*self.backend).await
            {
                tracing::warn!(%error, "the instances of workers could not be checked");
            }
        }
    }
}

async fn sweep(store: &dyn Backend) -> Result<(), Error> {
    let workers = list_all(store, &Prefix::parse("cell/workers/")?).await?;
    if workers.is_empty() {
        return Ok(());
    }
    // Before the jobs: a job is older than its instances, so none of a new job is deleted.
    let instances = list_all(store, &Prefix::parse("services/")?).await?;
    let mut names = HashSet::new();
    let mut jobs = HashSet::new();
    for worker in &workers {
        let name = worker.key.as_str().rsplit('/').next().unwrap_or_default();
        let own = list_all(store, &Prefix::parse(format!("cell/jobs/{name}/"))?).await?;
        jobs.extend(own.iter().map(|job| job.key.to_string()));
        names.insert(name);
    }
    for instance in &instances {
        let is_left = registrant(&instance.key, &instance.value).is_some_and(|(host, job)| {
            names.contains(host.as_str()) && !jobs.contains(&format!("cell/jobs/{host}/{job}"))
        });
        if is_left {
            let unchanged = Condition::Version(instance.version);
            match store.delete(&instance.key, unchanged).await {
                Ok(_) | Err(Error::Conflict { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

const INTERVAL: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use flynn_discovery::backend::{MemoryBackend, Op};

    use super::*;

    #[tokio::test]
    async fn an_instance_of_a_worker_ends_with_its_job() {
        let store = MemoryBackend::new();
        let put = |key: &str, value: Vec<u8>| Op::put(Key::parse(key).unwrap(), value);
        let mut ops = vec![
            put("cell/workers/work1", Vec::new()),
            put("cell/jobs/work1/a", Vec::new()),
        ];
        for (host, job) in [("work1", "a"), ("work1", "b"), ("host1", "c")] {
            let instance = Instance::new(job, "10.0.0.7:80", "http").unwrap();
            let instance = instance.with_attribute("FLYNN_JOB_ID", format!("{host}-{job}"));
            let key = format!("services/web/instances/{job}-0");
            ops.push(put(&key, serde_json::to_vec(&instance).unwrap()));
        }
        store.commit(Vec::new(), ops).await.unwrap();
        sweep(&store).await.unwrap();
        let services = Prefix::parse("services/").unwrap();
        let left = list_all(&store, &services).await.unwrap();
        let left: Vec<&str> = left.iter().filter_map(|it| job_of(&it.key)).collect();
        assert_eq!(left, ["a", "c"]);
    }
}
