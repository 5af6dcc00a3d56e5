//! Where to put a job.
//!
//! ```text
//! ClusterState ──► Board (hosts, with what this round has claimed already)
//!                    │
//!   obstacle and filters ──► scores × weights ──► best host ──► claimed on the Board
//! ```
//!
//! [`obstacle`] says which hosts can take a job at all, as it does for commits. A [`Placer`] chooses among these: the
//! one for services spreads jobs of a group over hosts and zones first, and evens out load second. A [`Score`] or a
//! [`Filter`] of your own looks at a host by itself. Suppose that hosts tell how warm they are in the tag `celsius`:
//!
//! ```
//! use std::sync::Arc;
//! use flynn_sched::{
//!     ClusterState, GroupId, Host, HostId, JobSpec, Placer, Resources,
//!     placement::{Board, Filter, HostState, Need, Score},
//! };
//!
//! fn celsius(host: &HostState) -> f64 {
//!     let tag = host.host.tags.get("celsius");
//!     tag.and_then(|text| text.parse().ok()).unwrap_or(20.0)
//! }
//!
//! /// No job that needs a core or more goes to a host of 80 °C.
//! #[derive(Debug)]
//! struct NotTooHot;
//!
//! impl Filter for NotTooHot {
//!     fn lack(&self, need: &Need<'_>, host: &HostState) -> Option<String> {
//!         let is_too_hot = need.spec.request.cpu_millis >= 1000 && celsius(host) >= 80.0;
//!         is_too_hot.then(|| format!("is {} °C warm, 80 is too much", celsius(host)))
//!     }
//! }
//!
//! /// 1 for a host at 0 °C, 0 for one at 100 °C.
//! #[derive(Debug)]
//! struct Cool;
//!
//! impl Score for Cool {
//!     fn score(&self, _: &Need<'_>, host: &HostState) -> f64 {
//!         1.0 - celsius(host) / 100.0
//!     }
//! }
//!
//! # fn main() -> flynn_sched::Result<()> {
//! let mut state = ClusterState::default();
//! for (id, celsius) in [("tick", "85"), ("trick", "60"), ("track", "40")] {
//!     let capacity = Resources { cpu_millis: 2000, ..Resources::default() };
//!     let mut host = Host::new(HostId::parse(id)?, capacity);
//!     host.tags.insert("celsius".into(), celsius.into());
//!     state = state.host_joined(host, 0)?;
//! }
//! let placer = Placer::new().with_filter(NotTooHot).with_score(Cool, 2.0);
//!
//! // Place three jobs of a core and a half. The board remembers what was claimed.
//! let group = GroupId::parse("sums")?;
//! let request = Resources { cpu_millis: 1500, ..Resources::default() };
//! let spec = Arc::new(JobSpec { request, ..JobSpec::default() });
//! let need = Need::new(&group, &spec);
//! let mut board = Board::of(&state);
//! assert_eq!(placer.place(&need, &mut board), Some(HostId::parse("track")?));
//! assert_eq!(placer.place(&need, &mut board), Some(HostId::parse("trick")?));
//! assert_eq!(placer.place(&need, &mut board), None);
//! assert_eq!(
//!     placer.why_not(&need, &mut board),
//!     "none of 3 hosts can take it (filters: 1, resources: 2); the nearest is tick: is 85 °C warm, 80 is too much"
//! );
//! # Ok(()) }
//! ```
//!
//! In a large cell not every host is looked at for every job: among some dozens that can take it, one is nearly as good as
//! the best of all (Mitzenmacher, "The Power of Two Choices", 2001).

mod board;
mod placer;
mod scores;

use std::fmt;

pub use crate::{
    obstacle::{Need, Obstacle, obstacle},
    state::HostState,
};

pub use board::Board;
pub use placer::Placer;
pub use scores::{Alignment, LeastLoaded};

/// A further condition on hosts, besides those of [`obstacle`].
pub trait Filter: fmt::Debug + Send + Sync {
    /// What the host lacks to take the job, in a sentence fragment; `None` if it can. Asked of many hosts, so it should be
    /// cheap.
    fn lack(&self, need: &Need<'_>, host: &HostState) -> Option<String>;
}

/// Says which of the hosts that can take a job is better.
pub trait Score: fmt::Debug + Send + Sync {
    /// How good the host is by itself, from 0 to 1; higher is better. Other values are clamped to that range, and NaN
    /// counts as 0. The scale should not depend on the other hosts, so that weights mean the same in every cell.
    fn score(&self, need: &Need<'_>, host: &HostState) -> f64;
}
