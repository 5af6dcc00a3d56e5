//! Debounces the results of health checks. No IO.

use std::time::Duration;

/// How often to check, and how many results in a row change the state.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MonitorConfig {
    /// The time between checks after the first success. Until then it is 100 ms.
    pub interval: Duration,
    /// How many results in a row change the state; at least one.
    pub threshold: u32,
    /// How long one check may take.
    pub timeout: Duration,
    /// The instance is known to be up, so failures count from the first check on.
    pub is_up: bool,
}

impl Default for MonitorConfig {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(2),
            threshold: 2,
            timeout: Duration::from_secs(2),
            is_up: false,
        }
    }
}

impl MonitorConfig {
    /// With another [`interval`](Self::interval).
    #[must_use]
    pub fn with_interval(self, interval: Duration) -> Self {
        Self { interval, ..self }
    }

    /// With another [`threshold`](Self::threshold).
    #[must_use]
    pub fn with_threshold(self, threshold: u32) -> Self {
        Self { threshold, ..self }
    }

    /// With another [`timeout`](Self::timeout).
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Health {
    Starting,
    Up,
    Down,
}

/// Turns the results of checks into a state that does not flap.
///
/// ```text
///              first success                threshold failures in a row
///  Starting ───────────────────▶ Up ─────────────────────────────────────▶ Down
///   ↺ failures                    ◀──────────────────────────────────────
///                                          threshold successes in a row
/// ```
#[derive(Debug)]
pub(super) struct Monitor {
    pub(super) config: MonitorConfig,
    health: Health,
    /// Results in a row that contradict `health`.
    contrary: u32,
}

impl Monitor {
    pub(super) fn new(config: MonitorConfig) -> Self {
        Self {
            health: match config.is_up {
                true => Health::Up,
                false => Health::Starting,
            },
            config,
            contrary: 0,
        }
    }

    /// Takes the result of one check, and returns whether the state changed.
    pub(super) fn record(&mut self, is_healthy: bool) -> bool {
        let (needed, other) = match (self.health, is_healthy) {
            (Health::Starting, true) => (1, Health::Up),
            (Health::Up, false) => (self.config.threshold, Health::Down),
            (Health::Down, true) => (self.config.threshold, Health::Up),
            (Health::Starting | Health::Down, false) | (Health::Up, true) => {
                self.contrary = 0;
                return false;
            }
        };
        self.contrary += 1;
        if self.contrary < needed {
            return false;
        }
        self.contrary = 0;
        self.health = other;
        true
    }

    /// How long to wait before the next check.
    pub(super) fn interval(&self) -> Duration {
        match self.health {
            Health::Starting => START_INTERVAL,
            Health::Up | Health::Down => self.config.interval,
        }
    }
}

/// An instance that has just started is found soon.
const START_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The belief after each result: `.` starting, `+` up, `-` down. Results: `s` success, `f` failure.
    fn believed(threshold: u32, results: &str) -> String {
        let mut monitor = Monitor::new(MonitorConfig::default().with_threshold(threshold));
        let believe = |result| {
            let before = monitor.health;
            let flipped = monitor.record(result == 's');
            assert_eq!(flipped, before != monitor.health);
            match monitor.health {
                Health::Starting => '.',
                Health::Up => '+',
                Health::Down => '-',
            }
        };
        results.chars().map(believe).collect()
    }

    #[test]
    fn the_first_success_counts_at_once_and_later_changes_need_a_row() {
        assert_eq!(believed(2, "fffs"), "...+");
        assert_eq!(believed(2, "sfsffsfss"), "++++----+");
        assert_eq!(believed(3, "sffsfffssfsss"), "++++++------+");
        assert_eq!(believed(1, "sfsf"), "+-+-");
        assert_eq!(believed(0, "sfsf"), "+-+-", "zero is as good as one");
    }

    #[test]
    fn checks_are_frequent_only_until_the_first_success() {
        let mut monitor = Monitor::new(MonitorConfig::default());
        assert_eq!(monitor.interval(), Duration::from_millis(100));
        monitor.record(false);
        assert_eq!(monitor.interval(), Duration::from_millis(100));
        monitor.record(true);
        assert_eq!(monitor.interval(), Duration::from_secs(2));
        monitor.record(false);
        monitor.record(false);
        assert_eq!(
            (monitor.health, monitor.interval()),
            (Health::Down, Duration::from_secs(2))
        );
    }

    proptest! {
        /// Steady results win, whatever came before.
        #[test]
        fn it_converges(results in prop::collection::vec(any::<bool>(), 0..50), last: bool, threshold in 1..5_u32) {
            let mut monitor = Monitor::new(MonitorConfig::default().with_threshold(threshold));
            for result in results { monitor.record(result); }
            for _ in 0..threshold { monitor.record(last); }
            prop_assert_eq!(monitor.health == Health::Up, last);
        }
    }
}
