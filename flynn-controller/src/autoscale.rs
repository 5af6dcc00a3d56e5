//! How many jobs a process type should have for its load: decided without clocks or sockets.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::model::{Autoscale, Job};

/// Loads that differ from the target by no more than this share of it change nothing.
const TOLERANCE: f64 = 0.1;

/// The jobs of the last round, by their ids.
#[derive(Debug, Default)]
pub(crate) struct Readings(BTreeMap<String, Job>);

impl Readings {
    /// Replaces each job's processor use by its mean since the last round. A host measures only a moment, in which a job that
    /// works in bursts is either idle or fully busy.
    ///
    /// If one job has no mean or has gone, all jobs of its type keep their momentary figures: work has moved between them since,
    /// and their means would count it twice or not at all.
    pub(crate) fn average(&mut self, jobs: &mut [Job]) {
        let by_id = jobs.iter().map(|job| (job.id.clone(), job.clone()));
        let earlier = std::mem::replace(&mut self.0, by_id.collect());
        let mean = |job: &Job| {
            let then = earlier
                .get(&job.id)
                .filter(|it| it.restarts == job.restarts);
            let (then, now) = (then?.usage?, job.usage?);
            let used_ms = now.cpu_total_ms?.checked_sub(then.cpu_total_ms?)?;
            let passed_ms = now.measured_at_ms.checked_sub(then.measured_at_ms)?;
            used_ms.saturating_mul(1000).checked_div(passed_ms)
        };
        let type_of = |job: &Job| (job.release.clone(), job.process_type.clone());
        let without_mean = jobs.iter().filter(|job| mean(job).is_none());
        let gone = earlier.values().filter(|job| !self.0.contains_key(&job.id));
        let momentary: BTreeSet<_> = without_mean.chain(gone).map(type_of).collect();
        for job in jobs {
            if !momentary.contains(&type_of(job))
                && let Some(mean) = mean(job)
                && let Some(usage) = &mut job.usage
            {
                usage.cpu_millis = mean;
            }
        }
    }
}

/// The processor use of a job that is up, or was up and fails its health check now.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) cpu_millis: u64,
    pub(crate) is_up: bool,
}

impl Load {
    /// The load of each of `present` jobs. Jobs that are not up yet will take their part. An unresponsive job takes none, so it
    /// counts as at least as busy as those that are up.
    pub(crate) fn mean_millis(jobs: &[Self], present: u32) -> f64 {
        let up = || jobs.iter().filter(|it| it.is_up);
        // A worker may tell any figure, so a sum of integers could overflow.
        let usual = up().map(|it| it.cpu_millis as f64).sum::<f64>() / up().count().max(1) as f64;
        let each = jobs.iter().map(|it| match it.is_up {
            true => it.cpu_millis as f64,
            false => usual.max(it.cpu_millis as f64),
        });
        each.sum::<f64>() / jobs.len().max(present as usize) as f64
    }
}

/// The counts that one process type needed within its [cooldown](Autoscale::cooldown).
#[derive(Debug)]
pub(crate) struct Scaler {
    since_ms: u64,
    wanted: VecDeque<(u64, u32)>,
}

impl Scaler {
    pub(crate) fn new(now_ms: u64) -> Self {
        Self {
            since_ms: now_ms,
            wanted: VecDeque::new(),
        }
    }

    /// How many whole minutes of history [`recalling`](Self::recalling) needs.
    pub(crate) const MINUTES: u32 = 5;

    /// A scaler that has seen these minutes already: for each its start, its jobs, and their thousandths of a processor
    /// together. One job may use `limit_millis`.
    pub(crate) fn recalling(
        policy: &Autoscale,
        minutes: &[(u64, f32, f32)],
        limit_millis: f64,
        now_ms: u64,
    ) -> Self {
        let mut scaler = Self::new(minutes.first().map_or(now_ms, |first| first.0));
        for (start_ms, jobs, cpu_millis) in minutes {
            let jobs = (1..policy.max).find(|count| *count as f32 >= *jobs);
            let jobs = jobs.unwrap_or(policy.max);
            let percent = 100.0 * f64::from(*cpu_millis) / (limit_millis * f64::from(jobs));
            scaler.next(policy, jobs, percent, now_ms.min(start_ms + 60_000));
        }
        scaler
    }

    /// How many jobs there should be from now on, if there are `present` ones and each uses so many percent of its processors' limit.
    ///
    /// More jobs are wanted at once, at most twice as many or four more. Fewer are wanted when they were enough all through the
    /// cooldown. A type that was scaled to nothing stays so.
    pub(crate) fn next(
        &mut self,
        policy: &Autoscale,
        present: u32,
        percent: f64,
        now_ms: u64,
    ) -> u32 {
        if present == 0 {
            return 0;
        }
        let ratio = percent / f64::from(policy.cpu.max(1));
        let fitting = match (ratio - 1.0).abs() <= TOLERANCE {
            true => present,
            false => (1..policy.max)
                .find(|count| f64::from(*count) >= f64::from(present) * ratio)
                .unwrap_or(policy.max),
        };
        let most = present.saturating_mul(2).max(present.saturating_add(4));
        let fitting = fitting.min(most).clamp(policy.min, policy.max);
        let cooldown_ms = u64::try_from(policy.cooldown().as_millis()).unwrap_or(u64::MAX);
        self.wanted.push_back((now_ms, fitting));
        while let Some((at, _)) = self.wanted.front()
            && at.saturating_add(cooldown_ms) < now_ms
        {
            self.wanted.pop_front();
        }
        let highest = self.wanted.iter().map(|(_, count)| *count).max();
        let highest = highest.unwrap_or(fitting).min(policy.max);
        match fitting >= present {
            true => fitting,
            false if now_ms < self.since_ms.saturating_add(cooldown_ms) => present.min(policy.max),
            false => highest.min(present),
        }
    }
}

#[cfg(test)]
mod tests {
    use flynn_sched::JobUsage;

    use super::*;

    const POLICY: Autoscale = Autoscale {
        min: 2,
        max: 10,
        cpu: 60,
        cooldown_seconds: None,
    };
    const MINUTE: u64 = 60_000;

    /// A job that uses 70 thousandths of a processor at the moment when it is measured.
    fn measured(id: &str, second: u64, cpu_total_ms: Option<u64>) -> Job {
        Job {
            id: id.to_owned(),
            usage: Some(JobUsage {
                cpu_millis: 70,
                cpu_total_ms,
                measured_at_ms: second * 1000,
                ..JobUsage::default()
            }),
            ..Job::default()
        }
    }

    fn first_load(readings: &mut Readings, mut jobs: Vec<Job>) -> Option<u64> {
        readings.average(&mut jobs);
        Some(jobs[0].usage?.cpu_millis)
    }

    #[test]
    fn a_jobs_load_is_its_mean_since_the_last_round() {
        let mut readings = Readings::default();
        let mut read = |job| first_load(&mut readings, vec![job]);
        assert_eq!(read(measured("a", 0, Some(9000))), Some(70));
        assert_eq!(read(measured("a", 10, Some(12_000))), Some(300));
        assert_eq!(read(measured("a", 30, Some(20_000))), Some(400));
        let restarted = Job {
            restarts: Some(1),
            ..measured("a", 40, Some(21_000))
        };
        assert_eq!(read(restarted), Some(70));
        for second in [50, 60] {
            assert_eq!(read(measured("a", second, None)), Some(70), "an older host");
        }
    }

    #[test]
    fn no_mean_spans_a_round_in_which_the_host_was_silent() {
        let mut readings = Readings::default();
        let mut read = |job| first_load(&mut readings, vec![job]);
        read(measured("a", 0, Some(0)));
        let unknown = Job {
            usage: None,
            ..measured("a", 15, None)
        };
        assert_eq!(read(unknown), None);
        assert_eq!(read(measured("a", 600, Some(600))), Some(70));
    }

    #[test]
    fn no_mean_spans_a_round_in_which_a_job_came_or_went() {
        let mut readings = Readings::default();
        let mut read = |jobs| first_load(&mut readings, jobs);
        read(vec![measured("a", 0, Some(0))]);
        let both = |second, total| ["a", "b"].map(|id| measured(id, second, Some(total)));
        assert_eq!(read(both(10, 9000).into()), Some(70));
        assert_eq!(read(both(20, 14_000).into()), Some(500));
        assert_eq!(read(vec![measured("a", 30, Some(19_000))]), Some(70));
    }

    #[test]
    fn a_lying_host_cannot_take_away_the_load_of_other_jobs() {
        let loads = [u64::MAX - 899, 900].map(|cpu_millis| Load {
            cpu_millis,
            is_up: true,
        });
        assert!(Load::mean_millis(&loads, 2) > 450.0);
    }

    #[test]
    fn an_unresponsive_job_does_not_lower_the_load_but_one_that_starts_does() {
        let mean = |jobs: &[(u64, bool)]| {
            let loads = jobs
                .iter()
                .map(|&(cpu_millis, is_up)| Load { cpu_millis, is_up });
            Load::mean_millis(&loads.collect::<Vec<_>>(), 2).to_string()
        };
        assert_eq!(mean(&[(1000, true)]), "500");
        assert_eq!(mean(&[(1000, true), (0, false)]), "1000");
        assert_eq!(mean(&[(900, false), (700, false)]), "800");
    }

    #[test]
    fn more_load_brings_more_jobs_at_once_and_not_all_that_there_may_be() {
        let mut scaler = Scaler::new(0);
        assert_eq!(scaler.next(&POLICY, 2, 62.0, 0), 2);
        assert_eq!(scaler.next(&POLICY, 2, 90.0, 1), 3);
        assert_eq!(scaler.next(&POLICY, 3, 600.0, 2), 7);
        assert_eq!(scaler.next(&POLICY, 7, 600.0, 3), 10);
        assert_eq!(scaler.next(&POLICY, 10, 600.0, 4), 10);
    }

    #[test]
    fn jobs_are_stopped_when_fewer_were_enough_for_five_minutes() {
        let mut scaler = Scaler::new(0);
        assert_eq!(scaler.next(&POLICY, 8, 60.0, 0), 8);
        for minute in 1..=5 {
            assert_eq!(scaler.next(&POLICY, 8, 30.0, minute * MINUTE), 8);
        }
        // A short peak counts for five minutes, too.
        assert_eq!(scaler.next(&POLICY, 8, 45.0, 6 * MINUTE), 6);
        assert_eq!(scaler.next(&POLICY, 6, 1.0, 7 * MINUTE), 6);
        assert_eq!(scaler.next(&POLICY, 6, 1.0, 13 * MINUTE), 2);
    }

    #[test]
    fn a_shorter_cooldown_stops_jobs_sooner() {
        let policy = Autoscale {
            cooldown_seconds: Some(20),
            ..POLICY
        };
        let mut scaler = Scaler::new(0);
        assert_eq!(scaler.next(&policy, 8, 60.0, 0), 8);
        assert_eq!(scaler.next(&policy, 8, 1.0, 15_000), 8);
        assert_eq!(scaler.next(&policy, 8, 1.0, 30_000), 2);
    }

    #[test]
    fn a_new_leader_stops_nothing_before_it_has_looked_for_five_minutes() {
        let mut scaler = Scaler::new(7 * MINUTE);
        assert_eq!(scaler.next(&POLICY, 8, 1.0, 8 * MINUTE), 8);
        assert_eq!(scaler.next(&POLICY, 8, 1.0, 13 * MINUTE), 2);
    }

    #[test]
    fn a_new_leader_goes_on_from_the_history() {
        let next = |peak_millis| {
            let mut minutes: Vec<_> = (0..5).map(|at| (at * MINUTE, 8.0, 80.0)).collect();
            minutes[3].2 = peak_millis;
            Scaler::recalling(&POLICY, &minutes, 1000.0, 5 * MINUTE).next(
                &POLICY,
                8,
                1.0,
                5 * MINUTE,
            )
        };
        assert_eq!(next(80.0), 2);
        assert_eq!(next(3500.0), 6);
    }

    #[test]
    fn bounds_hold_whatever_the_load_and_nothing_stays_nothing() {
        let mut scaler = Scaler::new(0);
        assert_eq!(scaler.next(&POLICY, 1, 1.0, 0), 2);
        assert_eq!(scaler.next(&POLICY, 20, 1.0, 1), 10);
        assert_eq!(scaler.next(&POLICY, 0, 100.0, 2), 0);
    }
}
