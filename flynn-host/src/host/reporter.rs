//! Reports the jobs' statuses to the cell.

use std::{collections::BTreeMap, sync::Arc};

use flynn_discovery::Backoff;
use flynn_sched::{HostId, HostLink, JobId, JobStatus};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Statuses that the cell does not know yet: the newest of each job, however long the store is away.
#[derive(Debug, Default)]
pub(super) struct Reports {
    pending: Mutex<Pending>,
    changed: Notify,
    sent: Notify,
}

#[derive(Debug, Default)]
struct Pending {
    statuses: BTreeMap<JobId, JobStatus>,
    is_sending: bool,
}

impl Reports {
    pub(super) fn add(&self, id: JobId, mut status: JobStatus) {
        // The error may quote a program's output, and the cell refuses long records.
        if let Some(error) = &mut status.error {
            error.truncate(error.floor_char_boundary(MAX_ERROR_BYTES));
        }
        self.pending.lock().statuses.insert(id, status);
        self.changed.notify_one();
    }

    /// Waits until all statuses are reported.
    pub(super) async fn flushed(&self) {
        loop {
            let sent = self.sent.notified();
            {
                let pending = self.pending.lock();
                if pending.statuses.is_empty() && !pending.is_sending {
                    return;
                }
            }
            sent.await;
        }
    }

    /// Runs for ever: sends the pending statuses in batches.
    pub(super) async fn run(self: Arc<Self>, host: HostId, link: Arc<dyn HostLink>) {
        let mut backoff = Backoff::default();
        loop {
            let batch = {
                let mut pending = self.pending.lock();
                pending.is_sending = !pending.statuses.is_empty();
                std::mem::take(&mut pending.statuses)
            };
            if batch.is_empty() {
                self.sent.notify_waiters();
                self.changed.notified().await;
                continue;
            }
            let statuses: Vec<_> = batch
                .iter()
                .map(|(id, status)| (id.clone(), status.clone()))
                .collect();
            match link.report(&host, statuses).await {
                Ok(()) => backoff.reset(),
                Err(error) => {
                    tracing::warn!(%error, jobs = batch.len(), "could not report, trying again");
                    {
                        let mut pending = self.pending.lock();
                        for (id, status) in batch {
                            pending.statuses.entry(id).or_insert(status);
                        }
                    }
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
        let pending = reports.pending.lock();
        let told = pending.statuses[&id].error.as_ref().unwrap();
        assert_eq!(told.len(), MAX_ERROR_BYTES - 1);
    }
}
