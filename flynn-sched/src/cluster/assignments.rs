//! When to send a host the list of its jobs again.

use std::sync::Arc;

use crate::Job;

/// Remembers the list that a host was sent last. The next one is sent when it asks for other jobs to run or to stop.
/// Statuses, which come from the host itself, make no difference.
#[derive(Debug, Default)]
pub(crate) struct Assignments {
    sent: Option<Vec<Arc<Job>>>,
}

impl Assignments {
    /// The list, if it must be told. `jobs` come in the order of their ids.
    pub(crate) fn changed(
        &mut self,
        jobs: impl Iterator<Item = Arc<Job>>,
    ) -> Option<Vec<Arc<Job>>> {
        let jobs: Vec<Arc<Job>> = jobs.collect();
        let is_same = self.sent.as_ref().is_some_and(|sent| {
            sent.len() == jobs.len() && sent.iter().zip(&jobs).all(|(a, b)| wants_the_same(a, b))
        });
        (!is_same).then(|| {
            self.sent = Some(jobs.clone());
            jobs
        })
    }
}

fn wants_the_same(a: &Arc<Job>, b: &Arc<Job>) -> bool {
    Arc::ptr_eq(a, b)
        || a.id == b.id
            // Another one may have the id of a job that ended and was removed.
            && a.placed_at_ms == b.placed_at_ms
            && a.is_stopping == b.is_stopping
            && (Arc::ptr_eq(&a.spec, &b.spec) || a.spec == b.spec)
}
