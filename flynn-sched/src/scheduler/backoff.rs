//! How long to wait before a job that ended by itself is placed anew. (A host restarts a job in place; this is about jobs that
//! the host has given up.)

use std::time::Duration;

use crate::{Job, clock::millis};

/// How many jobs are not started yet because others failed recently.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Held {
    /// How many jobs are not to be placed yet.
    pub(super) count: usize,
    /// When the first of them may be.
    pub(super) until_ms: Option<u64>,
    /// How many failures are remembered.
    pub(super) failures: usize,
}

impl Held {
    /// The n-th of these failures (from the oldest) holds one job back for the n-th delay.
    pub(super) fn by<'j>(failures: impl Iterator<Item = &'j Job>, now_ms: u64) -> Self {
        let mut ends: Vec<u64> = failures
            .map(|job| ended_ms(job, now_ms))
            .filter(|end| now_ms - end < millis(WINDOW))
            .collect();
        ends.sort_unstable();
        let mut held = Self {
            failures: ends.len(),
            ..Self::default()
        };
        for (end, n) in ends.into_iter().zip(1..) {
            let due = end.saturating_add(delay_ms(n));
            if due > now_ms {
                held.count += 1;
                held.until_ms = Some(held.until_ms.map_or(due, |until| until.min(due)));
            }
        }
        held
    }
}

/// The delay before attempt `n`, from 1.
pub(super) fn delay_ms(n: u32) -> u64 {
    let factor = 1_u64.checked_shl(n.saturating_sub(1)).unwrap_or(u64::MAX);
    millis(BASE).saturating_mul(factor).min(millis(MAX))
}

/// When a final job ended, as far as is known. A time in the future is from a wrong clock, and is ignored: a delay would never end.
pub(super) fn ended_ms(job: &Job, now_ms: u64) -> u64 {
    let times = [job.status.since_ms, job.placed_at_ms].into_iter();
    times.filter(|ms| *ms <= now_ms).max().unwrap_or(0)
}

/// Was the job placed within the time for which failures are remembered?
pub(super) fn is_young(job: &Job, now_ms: u64) -> bool {
    now_ms.saturating_sub(job.placed_at_ms) < millis(WINDOW)
}

/// How it ended, in a few words.
pub(super) fn how_it_ended(job: &Job) -> String {
    match (&job.status.error, job.status.exit_status) {
        (Some(error), _) => error.clone(),
        (None, Some(status)) => format!("exit status {status}"),
        (None, None) => "no reason given".to_owned(),
    }
}

/// The delay after the first failure; each further failure doubles it.
const BASE: Duration = Duration::from_secs(1);
/// The longest delay.
const MAX: Duration = Duration::from_secs(60);
/// Older failures are forgotten.
const WINDOW: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::JobSpec;

    #[test]
    fn a_host_whose_clock_is_ahead_holds_no_replacement_back() {
        let (id, group, host) = ("j".parse(), "g".parse(), "a".parse());
        let spec = Arc::new(JobSpec::default());
        let mut job = Job::new(id.unwrap(), group.unwrap(), host.unwrap(), spec);
        (job.placed_at_ms, job.status.since_ms) = (10_000, 3_600_000);
        let held = |now_ms| Held::by([&job].into_iter(), now_ms).count;
        assert_eq!((held(10_500), held(12_000)), (1, 0));
    }
}
