//! How a member is set up.

use std::time::Duration;

use crate::{Error, Result};

/// How a member of a Raft cluster is set up.
#[derive(Debug, Clone)]
pub struct RaftConfig {
    pub(crate) addr: String,
    pub(crate) cell: String,
    pub(crate) host: String,
    pub(crate) is_founding: bool,
    pub(crate) election_timeout: Duration,
    pub(crate) request_timeout: Duration,
    pub(crate) max_log_entries: usize,
    pub(crate) max_log_bytes: usize,
}

impl RaftConfig {
    /// The unit of all other times.
    pub const TICK: Duration = Duration::from_millis(50);
    /// Default of [`with_election_timeout`](Self::with_election_timeout).
    pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
    /// Default of [`with_request_timeout`](Self::with_request_timeout).
    pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
    /// Default of [`with_max_log`](Self::with_max_log).
    pub const MAX_LOG_ENTRIES: usize = 50_000;
    /// Default of [`with_max_log`](Self::with_max_log).
    pub const MAX_LOG_BYTES: usize = 32 << 20;

    /// A member of the cell `cell` that the others reach at `addr`, which is `host:port`. With an empty store it waits until one
    /// of them adds it: see [`add_learner`](super::RaftBackend::add_learner).
    pub fn new(addr: impl Into<String>, cell: impl Into<String>) -> Self {
        Self {
            addr: addr.into(),
            cell: cell.into(),
            host: String::new(),
            is_founding: false,
            election_timeout: Self::ELECTION_TIMEOUT,
            request_timeout: Self::REQUEST_TIMEOUT,
            max_log_entries: Self::MAX_LOG_ENTRIES,
            max_log_bytes: Self::MAX_LOG_BYTES,
        }
    }

    /// The host that this member's certificate names. Members without certificates have none.
    #[must_use]
    pub fn with_host(mut self, host: impl Into<String>) -> Self {
        self.host = host.into();
        self
    }

    /// Founds a cluster, of which this member is the only voter at first, unless its store holds a cluster's data.
    ///
    /// Use it only for the first start of the first member. Otherwise, after the loss of its disk, that member founds
    /// an empty cluster beside the existing one.
    #[must_use]
    pub fn founding(mut self) -> Self {
        self.is_founding = true;
        self
    }

    /// How long a leader may be silent before the others elect a new one: between once and twice this time. If their
    /// connections to it break, they wait at most once this time.
    #[must_use]
    pub fn with_election_timeout(mut self, timeout: Duration) -> Self {
        self.election_timeout = timeout;
        self
    }

    /// How long a call waits for its answer.
    #[must_use]
    pub fn with_request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = timeout;
        self
    }

    /// The size at which the log is compacted. Members that lag further behind need a snapshot.
    #[must_use]
    pub fn with_max_log(mut self, entries: usize, bytes: usize) -> Self {
        self.max_log_entries = entries;
        self.max_log_bytes = bytes;
        self
    }

    pub(crate) fn heartbeat_ticks(&self) -> usize {
        (self.election_ticks() / 5).max(1)
    }

    pub(crate) fn election_ticks(&self) -> usize {
        ticks(self.election_timeout)
    }

    pub(crate) fn request_ticks(&self) -> u64 {
        ticks(self.request_timeout) as u64
    }

    pub(crate) fn check(&self) -> Result<()> {
        let refuse = |what: &str, why: String| {
            Err(Error::Invalid {
                what: what.to_owned(),
                why,
            })
        };
        if self.election_ticks() < 3 {
            let why = "it is at least three ticks, so that one lost heartbeat is no reason to vote";
            return refuse("raft election timeout", why.to_owned());
        }
        if self.request_ticks() == 0 {
            return refuse("raft request timeout", "it is at least one tick".to_owned());
        }
        if self.cell.is_empty() {
            return refuse("raft cell", "a cell has a name".to_owned());
        }
        Ok(())
    }
}

fn ticks(time: Duration) -> usize {
    let ticks = time.as_nanos().div_ceil(RaftConfig::TICK.as_nanos());
    usize::try_from(ticks).unwrap_or(usize::MAX)
}
