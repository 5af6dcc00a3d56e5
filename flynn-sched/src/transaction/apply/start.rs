//! Where a job may start.

use std::sync::Arc;

use crate::{
    Error, Job, JobStatus, Result,
    placement::{Need, obstacle},
};

use super::{Applying, conflict, invalid};

impl Applying<'_> {
    pub(super) fn start(&mut self, job: &Arc<Job>) -> Result<()> {
        self.check_guard(&job.group)?;
        if let Some(other) = self.state.job(&job.id) {
            let host = &other.host;
            return Err(invalid(format!(
                "a job with this id exists already on host {host}"
            )));
        }
        if job.is_stopping || job.evicted.is_some() {
            return Err(invalid("it is marked as stopping or evicted"));
        }
        let Some(host) = self.state.host(&job.host) else {
            let host = job.host.clone();
            return Err(Error::UnknownHost { host });
        };
        let group = self.state.group(&job.group);
        let need = Need {
            group: &job.group,
            spec: &job.spec,
            priority: group.map_or(0, |group| group.priority),
        };
        if let Some(obstacle) = obstacle(host, &need) {
            return Err(conflict(&job.host, obstacle.describe(host, &need)));
        }
        let namespace = &job.spec.namespace;
        if let Some(quota) = self.state.quota(namespace)
            && let Some(why) = quota.exceeded(&self.state.usage(namespace), &job.spec)
        {
            let namespace = namespace.clone();
            return Err(Error::QuotaExceeded { namespace, why });
        }
        let mut job = Arc::clone(job);
        if job.status != JobStatus::default() {
            // Only the host may report a status.
            Arc::make_mut(&mut job).status = JobStatus::default();
        }
        self.budgets.remove(&job.group);
        self.state.add_job(job, 0, self.revision, 0);
        Ok(())
    }
}
