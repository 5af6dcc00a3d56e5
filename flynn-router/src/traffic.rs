//! The request counters and the latency histogram of a route.

use std::{array, time::Duration};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::stats::Counter;

/// The requests of a route, per second, over the last few seconds.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Traffic {
    /// Finished requests.
    pub requests: f64,
    /// Requests that were answered with 5xx.
    pub errors: f64,
    /// A histogram: the first bucket ends at 128 µs, each further one at twice the previous, and the last holds the rest.
    pub durations: Vec<f64>,
}

impl Traffic {
    /// Adds another router's traffic of the same route.
    pub fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.errors += other.errors;
        let len = self.durations.len().max(other.durations.len());
        self.durations.resize(len, 0.0);
        for (sum, more) in self.durations.iter_mut().zip(&other.durations) {
            *sum += more;
        }
    }

    /// Estimates a quantile of the durations, such as 0.5 for the median. `None` without requests.
    ///
    /// ```
    /// # let traffic = flynn_router::Traffic::default();
    /// let (median, slowest) = (traffic.quantile(0.5), traffic.quantile(0.99));
    /// ```
    #[must_use]
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        let mut left = self.durations.iter().sum::<f64>() * share;
        let (mut from, mut to) = (0.0, FIRST_MICROS);
        let mut micros = None;
        for count in &self.durations {
            if *count > 0.0 {
                micros = Some(from + (to - from) * (left / count).min(1.0));
                if left <= *count {
                    break;
                }
            }
            left -= count;
            (from, to) = (to, to * 2.0);
        }
        micros.map(|micros| Duration::from_secs_f64(micros / 1e6))
    }
}

/// The upper end of the first bucket.
const FIRST_MICROS: f64 = 128.0;

/// The number of buckets; the last but one ends at two minutes.
pub(crate) const BUCKETS: usize = 22;

/// The counters of a route.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    /// By the first digit of the status, from 1 to 5.
    pub(crate) statuses: [Counter; 5],
    pub(crate) bytes: Counter,
    pub(crate) micros: Counter,
    pub(crate) durations: [Counter; BUCKETS],
    last_sample: Mutex<LastSample>,
}

/// The counters at the last sample, and the rates that were computed then.
#[derive(Debug, Default)]
struct LastSample {
    errors: u64,
    durations: [u64; BUCKETS],
    traffic: Traffic,
}

impl Counts {
    pub(crate) fn add(&self, status: u16, bytes: u64, duration: Duration) {
        self.statuses[usize::from(status / 100).clamp(1, 5) - 1].add();
        self.bytes.add_many(bytes);
        // How long a WebSocket was open says nothing about the app.
        if status != 101 {
            let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
            self.durations[bucket(micros)].add();
            self.micros.add_many(micros);
        }
    }

    /// The traffic up to the last [`sample`](Self::sample).
    pub(crate) fn traffic(&self) -> Traffic {
        self.last_sample.lock().traffic.clone()
    }

    /// Computes the rates since the last sample, which was `elapsed` ago.
    pub(crate) fn sample(&self, elapsed: Duration) {
        let mut last_sample = self.last_sample.lock();
        let now: [u64; BUCKETS] = array::from_fn(|bucket| self.durations[bucket].read());
        let errors = self.statuses[4].read();
        if now == last_sample.durations && last_sample.traffic.requests == 0.0 {
            return;
        }
        #[expect(clippy::cast_precision_loss, reason = "it is an estimate")]
        let rate = |now: u64, then: u64| (now - then) as f64 / elapsed.as_secs_f64();
        let durations = now.iter().zip(last_sample.durations);
        let durations: Vec<f64> = durations.map(|(now, then)| rate(*now, then)).collect();
        last_sample.traffic = Traffic {
            requests: durations.iter().sum(),
            errors: rate(errors, last_sample.errors),
            durations,
        };
        (last_sample.errors, last_sample.durations) = (errors, now);
    }
}

/// The first bucket whose upper end is not below `micros`.
fn bucket(micros: u64) -> usize {
    let above = u64::BITS - (micros.saturating_sub(1) >> 7).leading_zeros();
    (above as usize).min(BUCKETS - 1)
}

/// The upper end of a bucket, in seconds; `None` for the last.
pub(crate) fn upper_end(bucket: usize) -> Option<f64> {
    #[expect(clippy::cast_precision_loss, reason = "powers of two are exact")]
    let factor = (1_u64 << bucket) as f64;
    (bucket + 1 < BUCKETS).then(|| FIRST_MICROS * factor / 1e6)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_duration_is_in_the_first_class_that_reaches_it(micros in 0_u64..1 << 30) {
            let seconds = micros as f64 / 1e6;
            let reaches = |bucket: &usize| upper_end(*bucket).is_none_or(|end| seconds <= end);
            prop_assert_eq!(Some(bucket(micros)), (0..BUCKETS).find(reaches));
        }

        /// An estimate is wrong by the width of a class at most.
        #[test]
        fn quantiles_are_near_the_truth(mut micros in prop::collection::vec(200_u64..1 << 25, 1..50)) {
            let counts = Counts::default();
            for each in &micros {
                counts.add(200, 1, Duration::from_micros(*each));
            }
            counts.sample(Duration::from_secs(1));
            micros.sort_unstable();
            for share in [0.5, 0.99] {
                let slower = |at: &usize| (*at + 1) as f64 >= micros.len() as f64 * share;
                let at = (0..micros.len()).find(slower).unwrap();
                let truth = Duration::from_micros(micros[at]);
                let estimate = counts.traffic().quantile(share).unwrap();
                prop_assert!(estimate <= truth * 2 && truth <= estimate * 2, "{estimate:?} for {truth:?}");
            }
        }
    }

    #[test]
    fn what_two_routers_saw_is_added_up_and_an_old_look_is_forgotten() {
        let counts = Counts::default();
        counts.add(200, 5, Duration::from_millis(1));
        counts.add(502, 5, Duration::from_millis(1));
        counts.sample(Duration::from_secs(2));
        let mut sum = Traffic::default();
        assert_eq!(sum.quantile(0.5), None);
        sum.add(&counts.traffic());
        sum.add(&counts.traffic());
        assert_eq!((sum.requests, sum.errors), (2.0, 1.0));
        counts.sample(Duration::from_secs(2));
        assert_eq!(counts.traffic().requests, 0.0);
    }
}
