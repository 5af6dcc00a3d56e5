//! Reports the jobs' statuses to the cell.

use std::{collections::BTreeMap, sync::Arc};

use flynn_discovery::{Backoff, one_line};
use flynn_sched::{HostId, HostLink, JobId, JobStatus};
use tokio::sync::watch;

/// Statuses that the cell does not know yet: the newest of each job, however long the store is away.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// A status stays here until the cell has taken it.
    pending: watch::Sender<BTreeMap<JobId, JobStatus>>,
}

/// The beginning of an error. It may quote a program's output or an image, and the cell refuses long records.
pub(super) fn shortened(error: String) -> String {
    match error.len() > MAX_ERROR_BYTES {
        true => error[..error.floor_char_boundary(MAX_ERROR_BYTES)].to_owned(),
        false => error,
    }
}

impl Reports {
    pub(super) fn add(&self, id: JobId, mut status: JobStatus) {
        status.error = status.error.map(shortened);
        self.pending.send_modify(|all| drop(all.insert(id, status)));
    }

    /// Waits until all statuses are reported.
    pub(super) async fn flushed(&self) {
        let mut pending = self.pending.subscribe();
        let _ = pending.wait_for(|all| all.is_empty()).await;
    }

    /// Runs for ever: sends the pending statuses in batches.
    pub(super) async fn run(self: Arc<Self>, host: HostId, link: Arc<dyn HostLink>) {
        let mut backoff = Backoff::default();
        let mut pending = self.pending.subscribe();
        while pending.wait_for(|all| !all.is_empty()).await.is_ok() {
            let batch = pending.borrow().clone();
            let statuses: Vec<_> = batch.clone().into_iter().collect();
            match link.report(&host, statuses).await {
                Ok(()) => {
                    backoff.reset();
                    self.pending
                        .send_modify(|all| all.retain(|id, now| batch.get(id) != Some(&*now)));
                }
                Err(error) => {
                    tracing::warn!(error = %one_line(&error), jobs = batch.len(), "could not report, trying again");
                    backoff.wait().await;
                }
            }
        }
    }
}

/// How much of a job's error the cell is told.
const MAX_ERROR_BYTES: usize = 2048;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_error_is_cut_between_two_letters() {
        let reports = Reports::default();
        let id = JobId::parse("job1").unwrap();
        let status = JobStatus {
            error: Some(format!("x{}", "é".repeat(MAX_ERROR_BYTES))),
            ..JobStatus::default()
        };
        reports.add(id.clone(), status);
        let pending = reports.pending.borrow();
        let told = pending[&id].error.as_ref().unwrap();
        assert_eq!(told.len(), MAX_ERROR_BYTES - 1);
    }
}
