//! What happens to a cell apart from transactions: hosts come, change, vanish and return, and report on their jobs.
//!
//! These pure operations are public for your own implementation of `Cluster`. Each returns a new state at the next revision.

use std::sync::Arc;

use crate::{Error, Host, HostId, JobId, JobStatus, Result};

use super::ClusterState;

impl ClusterState {
    /// The cell with `host` in it and alive: it joined, returned, or says something new about itself.
    ///
    /// # Errors
    ///
    /// [`Error::HostTaken`] when a host with this id and another incarnation is alive at another address.
    pub fn host_joined(&self, host: Host, now_ms: u64) -> Result<Self> {
        if let Some(known) = self.host(&host.id) {
            let is_other =
                known.host.incarnation != host.incarnation && known.host.addr != host.addr;
            if known.lost_since_ms.is_none() && is_other {
                return Err(Error::HostTaken {
                    host: host.id,
                    addr: known.host.addr.clone(),
                });
            }
        }
        let mut next = self.clone();
        next.revision += 1;
        next.put_host(Arc::new(host), next.revision, next.revision, now_ms);
        Ok(next)
    }

    /// The cell after `host` stopped renewing its lease. Its jobs stay listed until a scheduler removes them.
    #[must_use]
    pub fn host_lost(&self, host: &HostId, now_ms: u64) -> Self {
        if self.host(host).is_none_or(|h| h.lost_since_ms.is_some()) {
            return self.clone();
        }
        let mut next = self.clone();
        next.revision += 1;
        next.lose_host(host, now_ms);
        next
    }

    /// The cell after `host` reported on its jobs. Reports on jobs of other hosts, on jobs that were removed and on jobs
    /// that have ended change nothing.
    #[must_use]
    pub fn reported(&self, host: &HostId, statuses: Vec<(JobId, JobStatus)>) -> Self {
        let mut next = self.clone();
        let revision = self.revision + 1;
        for (id, status) in statuses {
            if self.job(&id).is_some_and(|job| job.host == *host)
                && next.put_status(&id, status, revision)
            {
                next.revision = revision;
            }
        }
        next
    }
}
