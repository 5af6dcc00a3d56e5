//! Where a job may start.

use std::sync::Arc;

use crate::{
    Job, JobStatus,
    placement::{Need, obstacle},
};

use super::{Applying, Refusal, RefusalKind};

impl Applying<'_> {
    pub(super) fn start(&mut self, job: &Arc<Job>) -> Result<(), Refusal> {
        self.check_guard(&job.group)?;
        if let Some(other) = self.state.job(&job.id) {
            let host = &other.host;
            return Err(Refusal::invalid(format!(
                "a job with this id exists already on host {host}"
            )));
        }
        if job.is_stopping || job.evicted.is_some() {
            return Err(Refusal::invalid("it is marked as stopping or evicted"));
        }
        let Some(host) = self.state.host(&job.host) else {
            return Err(Refusal {
                host: Some(job.host.clone()),
                kind: RefusalKind::Unknown,
                why: "is not in the cluster".to_owned(),
            });
        };
        let group = self.state.group(&job.group);
        let need = Need {
            group: &job.group,
            spec: &job.spec,
            priority: group.map_or(0, |group| group.priority),
        };
        if let Some(obstacle) = obstacle(host, &need) {
            return Err(Refusal::conflict(&job.host, obstacle.describe(host, &need)));
        }
        self.quota(job)?;
        let mut job = Arc::clone(job);
        if job.status != JobStatus::default() {
            // Only the host may report a status.
            Arc::make_mut(&mut job).status = JobStatus::default();
        }
        self.budgets.remove(&job.group);
        self.state.add_job(job, 0, self.revision, 0);
        Ok(())
    }

    fn quota(&self, job: &Job) -> Result<(), Refusal> {
        let namespace = &job.spec.namespace;
        let quota = self.state.quota(namespace);
        let exceeded = quota.and_then(|quota| {
            let usage = self.state.usage(namespace);
            quota.exceeded(&usage, &job.spec)
        });
        exceeded.map_or(Ok(()), |why| {
            Err(Refusal {
                host: None,
                kind: RefusalKind::Quota(namespace.clone()),
                why,
            })
        })
    }
}
