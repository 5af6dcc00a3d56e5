//! When the crashes of a copy's server have gone on for so long that it needs new data.

use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::MAX_DETACHED;

/// The crashes of a copy's server since it was last attached.
#[derive(Debug)]
pub(super) struct Crashes {
    first_and_last: Option<(Instant, Instant)>,
    /// How long they must go on. It doubles each time that new data do not help.
    patience: Duration,
}

impl Default for Crashes {
    fn default() -> Self {
        Self {
            first_and_last: None,
            patience: MAX_DETACHED,
        }
    }
}

impl Crashes {
    pub(super) fn count(&mut self, now: Instant) {
        self.first_and_last.get_or_insert((now, now)).1 = now;
    }

    pub(super) fn forget(&mut self) {
        self.first_and_last = None;
    }

    /// Have they gone on for too long?
    pub(super) fn go_on(&self) -> bool {
        (self.first_and_last).is_some_and(|(first, last)| last - first >= self.patience)
    }

    /// Call it when the copy begins to fetch all data.
    pub(super) fn note_new_data(&mut self) {
        if self.go_on() {
            self.patience = MAX_PATIENCE.min(self.patience * 2);
        }
        self.forget();
    }
}

/// Each new copy loads the primary, and cures no wrong setting.
const MAX_PATIENCE: Duration = Duration::from_secs(3600);
