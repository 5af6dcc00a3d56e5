//! Clocks, for timestamps that people read and other processes compare.

use std::time::{Duration, SystemTime};

use rustix::time::{ClockId, clock_gettime};

/// The current time, also for the timestamps of files.
#[expect(
    clippy::disallowed_methods,
    reason = "the one place that reads the wall clock; timers use tokio's"
)]
pub(crate) fn wall() -> SystemTime {
    SystemTime::now()
}

fn since_epoch() -> Duration {
    wall()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
}

pub(crate) fn wall_ms() -> u64 {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}

/// The time since the machine started. Setting the wall clock does not change it.
pub(crate) fn monotonic_ms() -> u64 {
    let since_boot = Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default();
    u64::try_from(since_boot.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(feature = "process")]
pub(crate) fn wall_micros() -> u64 {
    u64::try_from(since_epoch().as_micros()).unwrap_or(u64::MAX)
}
