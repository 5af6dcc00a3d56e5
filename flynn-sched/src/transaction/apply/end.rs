//! Stopping and removing jobs, and forgetting hosts.

use std::sync::Arc;

use crate::{HostId, Job, JobId, Result};

use super::{Applying, conflict};

impl Applying<'_> {
    pub(super) fn stop(&mut self, id: &JobId) -> Result<()> {
        let Some(job) = self.state.job(id).cloned() else {
            return Ok(());
        };
        self.check_guard(&job.group)?;
        if !job.is_stopping {
            let stopping = Job {
                is_stopping: true,
                ..(*job).clone()
            };
            self.budgets.remove(&job.group);
            self.state.put_job(Arc::new(stopping), self.revision, 0);
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, id: &JobId) -> Result<()> {
        let Some(job) = self.state.job(id).cloned() else {
            return Ok(());
        };
        self.check_guard(&job.group)?;
        if !job.status.phase.is_final() && self.state.is_there(&job.host) {
            return Err(conflict(
                &job.host,
                format!("job {id} is not at its end there: stop it first"),
            ));
        }
        self.budgets.remove(&job.group);
        self.state.remove_job(id, self.revision);
        Ok(())
    }

    pub(super) fn forget_host(&mut self, id: &HostId) -> Result<()> {
        let Some(host) = self.state.host(id) else {
            return Ok(());
        };
        if host.lost_since_ms.is_none() {
            return Err(conflict(id, "is alive"));
        }
        if !host.jobs.is_empty() {
            return Err(conflict(
                id,
                format!("has {} jobs: remove them first", host.jobs.len()),
            ));
        }
        self.state.remove_host(id, 0);
        Ok(())
    }
}
