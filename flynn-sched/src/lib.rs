#![doc = include_str!("../README.md")]

mod budget;
pub mod clock;
pub mod cluster;
#[cfg(feature = "conformance")]
pub mod conformance;
mod constraint;
pub mod driver;
mod error;
pub mod group;
pub mod host;
mod id;
mod job;
mod named;
mod obstacle;
pub mod placement;
pub mod quota;
#[cfg(feature = "remote")]
pub mod remote;
mod resources;
pub mod scheduler;
mod shell;
#[cfg(feature = "sim")]
pub mod sim;
pub mod snapshot;
pub mod spec;
mod state;
mod taint;
pub mod transaction;

pub use cluster::{Cluster, HostLink, LocalCluster};
pub use constraint::Constraint;
pub use driver::Driver;
pub use error::{Error, Result};
pub use group::{Group, GroupKind, GroupStatus};
pub use host::Host;
pub use id::{GroupId, HostId, JobId, Namespace};
pub use job::{Eviction, Exceeded, Job, JobStatus, JobUsage, Phase};
pub use placement::Placer;
#[cfg(feature = "remote")]
#[doc(inline)]
pub use remote::DiscoveryCluster;
pub use resources::{Bytes, Resources};
pub use scheduler::{Proposal, Scheduler};
pub use shell::shell_word;
#[cfg(feature = "sim")]
#[doc(inline)]
pub use sim::SimCluster;
pub use spec::JobSpec;
pub use state::ClusterState;
pub use transaction::Transaction;
