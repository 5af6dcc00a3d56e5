//! What a drain has sent of each job's log, and what it must send next. No IO: the caller passes `now`.
//!
//! ```text
//!  a job's log:  deleted │ start ······ confirmed ───── next ────────── end
//!                                       sent, not confirmed   lag
//! ```

use std::{
    cmp::{max_by_key, min_by_key},
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use flynn_sched::{JobId, remote::log_drain::DrainStatus};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::log::position::{Extent, Position};

/// The progress of one drain on one host. The serialized part survives a restart.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Ledger {
    jobs: BTreeMap<JobId, Progress>,
    /// Lines that were dropped, without those that [`Progress::deleted`] still counts.
    dropped: u64,
    /// Batches that were sent and may not have arrived, oldest first.
    #[serde(skip)]
    window: VecDeque<(Instant, Sent)>,
    #[serde(skip)]
    window_bytes: usize,
    /// The next batch begins behind this job, so that a busy job starves no other.
    #[serde(skip)]
    last_job: Option<JobId>,
    #[serde(skip)]
    is_failing: bool,
    last_error: Option<(String, u64)>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Progress {
    /// Sending starts here again after a failure or a restart.
    confirmed: Position,
    #[serde(skip)]
    next: Position,
    /// How far the receiver had read when it last closed an idle connection.
    #[serde(skip)]
    read_once: Position,
    /// The highest sequence number that was ever sent, skipped or counted as dropped.
    highest: u64,
    #[serde(skip)]
    extent: Extent,
}

impl Progress {
    /// Lines that are gone and were never sent.
    fn deleted(&self) -> u64 {
        self.extent.start.line.saturating_sub(self.highest)
    }

    fn is_behind(&self) -> bool {
        self.next.cursor < self.extent.end.cursor
    }
}

/// A log with lines to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Due {
    pub(super) job: JobId,
    pub(super) from: Position,
    /// Lines up to this one were sent before.
    pub(super) highest: u64,
}

/// What a batch covers.
#[derive(Debug, Default)]
pub(super) struct Sent {
    /// Where it ends in each log.
    pub(super) ends: BTreeMap<JobId, Position>,
    /// The last of those logs to be read.
    pub(super) last_job: Option<JobId>,
    pub(super) bytes: usize,
    /// Lines that were deleted before they were read, or that the receiver refused.
    pub(super) dropped: u64,
}

impl Ledger {
    /// Takes up a saved ledger. `recover` may move a position back, if the end of the log was lost.
    pub(super) fn resume(&mut self, mut recover: impl FnMut(&JobId, Position) -> Position) {
        for (job, progress) in &mut self.jobs {
            progress.next = recover(job, progress.confirmed);
            if progress.next != progress.confirmed {
                progress.confirmed = progress.next;
                progress.highest = progress.next.line;
            }
        }
    }

    /// Learns how long a log is. Of a job that `is_older` than the drain, lines that are gone already do not count as dropped.
    pub(super) fn observe(&mut self, job: &JobId, extent: Extent, is_older: bool) {
        let first = match is_older {
            true => extent.start,
            false => Position::default(),
        };
        let progress = self.jobs.entry(job.clone()).or_insert(Progress {
            confirmed: first,
            next: first,
            read_once: first,
            highest: first.line,
            extent,
        });
        progress.extent = extent;
    }

    /// Forgets the logs that no longer exist, and counts their unsent lines.
    pub(super) fn retain(&mut self, exists: impl Fn(&JobId) -> bool) {
        for (_, gone) in self.jobs.extract_if(.., |job, _| !exists(job)) {
            self.dropped += gone.extent.end.line.saturating_sub(gone.highest);
        }
    }

    /// Does the log have lines that are not confirmed? They may have to be sent again.
    pub(super) fn needs(&self, job: &JobId) -> bool {
        let is_open = |it: &Progress| it.confirmed.cursor < it.extent.end.cursor;
        self.jobs.get(job).is_some_and(is_open)
    }

    /// Should lines be sent without a pause? Yes if many wait, or if they are in a file that may soon be deleted.
    pub(super) fn is_pressing(&self) -> bool {
        let has_rotated = |it: &Progress| it.next.cursor.file.max(1) < it.extent.end.cursor.file;
        self.status().lag_lines >= HURRY_LINES || self.jobs.values().any(has_rotated)
    }

    /// The logs to read, in their turn.
    pub(super) fn due(&self) -> Vec<Due> {
        let behind = self.jobs.iter().filter(|(_, it)| it.is_behind());
        let due = behind.map(|(job, progress)| Due {
            job: job.clone(),
            from: progress.next,
            highest: progress.highest,
        });
        let mut due: Vec<Due> = due.collect();
        let served = due.partition_point(|due| Some(&due.job) <= self.last_job.as_ref());
        due.rotate_left(served);
        due
    }

    /// A batch was sent. Unless the receiver `has_confirmed` it, it counts as delivered only when [`WINDOW_BYTES`] more were sent.
    pub(super) fn sent(&mut self, now: Instant, batch: Sent, has_confirmed: bool) {
        for (job, end) in &batch.ends {
            if let Some(progress) = self.jobs.get_mut(job) {
                progress.next = *end;
                progress.highest = progress.highest.max(end.line);
            }
        }
        self.last_job.clone_from(&batch.last_job);
        self.is_failing &= batch.bytes == 0;
        self.dropped += batch.dropped;
        self.window_bytes += batch.bytes;
        // Small batches are joined, which bounds the length of the window.
        match self.window.back_mut() {
            Some((_, last)) if batch.bytes == 0 => last.ends.extend(batch.ends),
            Some((at, last)) if last.bytes < JOINED_BYTES && now - *at < JOINED_PAUSE => {
                last.ends.extend(batch.ends);
                last.bytes += batch.bytes;
                *at = now;
            }
            _ => self.window.push_back((now, batch)),
        }
        let age = match has_confirmed {
            true => Duration::ZERO,
            false => WINDOW_AGE,
        };
        self.confirm(now, age);
    }

    /// Counts the batches as delivered that have left the window, or were sent at least `age` ago.
    pub(super) fn confirm(&mut self, now: Instant, age: Duration) {
        while let Some((at, oldest)) = self.window.front()
            && (oldest.bytes == 0
                || self.window_bytes - oldest.bytes >= WINDOW_BYTES
                || now - *at >= age)
        {
            for (job, end) in &oldest.ends {
                if let Some(progress) = self.jobs.get_mut(job) {
                    progress.confirmed = *end;
                }
            }
            self.window_bytes -= oldest.bytes;
            self.window.pop_front();
        }
    }

    /// The receiver has read everything and closed the connection. Confirms the lines that are [`SETTLED`], and those that it has
    /// now read twice: otherwise a receiver that closes idle connections would get the same lines for ever.
    pub(super) fn closed_in_order(&mut self, now: Instant) {
        let was_idle = self.window.back().is_some_and(|(at, _)| now - *at >= IDLE);
        self.confirm(now, SETTLED);
        if !was_idle {
            return;
        }
        for it in self.jobs.values_mut() {
            let read_twice = min_by_key(it.read_once, it.next, |at| at.cursor);
            it.confirmed = max_by_key(it.confirmed, read_twice, |at| at.cursor);
            it.read_once = it.next;
        }
        if self.jobs.values().all(|it| it.confirmed == it.next) {
            self.confirm(now, Duration::ZERO);
        }
    }

    /// The connection ended: everything that is not confirmed will be sent again. Returns whether there is any such line.
    pub(super) fn rewind(&mut self) -> bool {
        for progress in self.jobs.values_mut() {
            progress.next = progress.confirmed;
        }
        self.window.clear();
        std::mem::take(&mut self.window_bytes) > 0
    }

    /// Notes an error. Returns whether it is news.
    pub(super) fn failed(&mut self, why: String, now_ms: u64) -> bool {
        let is_same = self.last_error.as_ref().is_some_and(|last| last.0 == why);
        self.last_error = Some((why, now_ms));
        !(std::mem::replace(&mut self.is_failing, true) && is_same)
    }

    pub(super) fn status(&self) -> DrainStatus {
        let lag = |it: &Progress| {
            let Extent { start, end } = it.extent;
            end.line.saturating_sub(it.next.line.max(start.line))
        };
        DrainStatus {
            lag_lines: self.jobs.values().map(lag).sum(),
            dropped_lines: self.dropped + self.jobs.values().map(Progress::deleted).sum::<u64>(),
            is_failing: self.is_failing,
            last_error: self.last_error.clone(),
        }
    }
}

/// How much is sent again to a receiver that confirms nothing.
const WINDOW_BYTES: usize = 4 << 20;
/// Lines that were sent longer ago, on a connection that is still open, are not sent again.
pub(super) const WINDOW_AGE: Duration = Duration::from_secs(3600);
/// A receiver that closes in order has stored the lines that are this old.
const SETTLED: Duration = Duration::from_secs(20);
/// A connection that is closed sooner after a batch was not idle: a proxy without a server behind it does that.
const IDLE: Duration = Duration::from_secs(1);
const JOINED_BYTES: usize = 64 * 1024;
const JOINED_PAUSE: Duration = Duration::from_secs(10);
/// So many waiting lines are sent at once, without waiting for more.
const HURRY_LINES: u64 = 2000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::Cursor;

    fn job(name: &str) -> JobId {
        JobId::parse(name).unwrap()
    }

    fn at(line: u64) -> Position {
        Position {
            cursor: Cursor {
                file: 1,
                offset: line,
            },
            line,
            at_micros: line,
        }
    }

    fn extent(start: u64, end: u64) -> Extent {
        Extent {
            start: at(start),
            end: at(end),
        }
    }

    fn batch(name: &str, end: u64, bytes: usize) -> Sent {
        Sent {
            ends: [(job(name), at(end))].into(),
            last_job: Some(job(name)),
            bytes,
            dropped: 0,
        }
    }

    fn ledger_of(names: &[&str]) -> Ledger {
        let mut ledger = Ledger::default();
        for name in names {
            ledger.observe(&job(name), extent(0, 100), false);
        }
        ledger
    }

    #[test]
    fn the_last_four_mebibytes_are_sent_again_after_a_lost_connection_and_after_a_restart() {
        let (mut ledger, now) = (ledger_of(&["a"]), Instant::now());
        for end in 1..=10 {
            ledger.sent(now, batch("a", end, 1 << 20), false);
        }
        assert_eq!(ledger.due()[0].from, at(10));
        let mut restarted: Ledger =
            serde_json::from_slice(&serde_json::to_vec(&ledger).unwrap()).unwrap();
        restarted.resume(|_, saved| saved);
        restarted.observe(&job("a"), extent(0, 100), false);
        assert!(ledger.rewind());
        assert_eq!((ledger.due()[0].from, ledger.due()[0].highest), (at(6), 10));
        assert_eq!(restarted.due(), ledger.due());
    }

    #[test]
    fn confirmed_lines_and_old_lines_are_not_sent_again() {
        let (mut ledger, now) = (ledger_of(&["a"]), Instant::now());
        ledger.sent(now, batch("a", 1, 10), true);
        assert!(!ledger.rewind());
        ledger.sent(now, batch("a", 2, 10), false);
        ledger.sent(now + WINDOW_AGE, batch("a", 3, 10), false);
        ledger.rewind();
        assert_eq!(ledger.due()[0].from, at(2));
    }

    #[test]
    fn a_receiver_that_closes_idle_connections_gets_a_line_twice_and_no_more() {
        let (mut ledger, mut now) = (ledger_of(&["a"]), Instant::now());
        let mut connection = |end, idle| {
            ledger.sent(now, batch("a", end, 10), false);
            now += idle;
            ledger.closed_in_order(now);
            (ledger.rewind(), ledger.due()[0].from.line)
        };
        for _ in 0..3 {
            assert_eq!(connection(5, Duration::ZERO), (true, 0));
        }
        assert_eq!(connection(5, IDLE), (true, 0));
        assert_eq!(connection(7, IDLE), (true, 5));
        assert_eq!(connection(7, IDLE), (false, 7));
        assert_eq!(connection(9, SETTLED), (false, 9));
    }

    #[test]
    fn a_log_is_needed_until_its_last_line_is_confirmed() {
        let (mut ledger, now) = (ledger_of(&["a"]), Instant::now());
        ledger.sent(now, batch("a", 100, 10), false);
        assert!(ledger.needs(&job("a")));
        ledger.confirm(now + WINDOW_AGE, WINDOW_AGE);
        assert!(!ledger.needs(&job("a")));
    }

    #[test]
    fn many_small_batches_take_little_memory() {
        let (mut ledger, start) = (ledger_of(&["a"]), Instant::now());
        for n in 0..50_000 {
            let now = start + Duration::from_millis(200 * n);
            ledger.sent(now, batch("a", n, usize::from(n % 60 == 0)), false);
            assert!(ledger.window.len() <= 361);
        }
    }

    #[test]
    fn a_busy_job_starves_no_other() {
        let mut ledger = ledger_of(&["a", "b", "c"]);
        for (end, name) in (1..).zip(["a", "b", "c", "a"]) {
            assert_eq!(ledger.due()[0].job, job(name));
            ledger.sent(Instant::now(), batch(name, end, 10), true);
        }
    }

    #[test]
    fn a_dropped_line_is_counted_at_once_and_only_once() {
        let mut ledger = ledger_of(&["a"]);
        ledger.observe(&job("older"), extent(500, 500), true);
        ledger.observe(&job("a"), extent(30, 100), false);
        let counts = |it: &Ledger| (it.status().dropped_lines, it.status().lag_lines);
        assert_eq!(counts(&ledger), (30, 70));
        let mut sent = batch("a", 60, 10);
        sent.dropped = 30;
        ledger.sent(Instant::now(), sent, false);
        ledger.rewind();
        assert_eq!(counts(&ledger), (30, 70));
        ledger.retain(|_| false);
        assert_eq!(counts(&ledger), (70, 0));
    }
}
