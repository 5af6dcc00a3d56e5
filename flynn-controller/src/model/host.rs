//! Hosts as clients see them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Time, is_empty, time};

/// A host of the cell.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HostSummary {
    /// Its identity.
    pub id: String,
    /// The zone that it fails with, if its operator named one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Since when it does not answer; absent while it does.
    #[serde(deserialize_with = "time::optional", skip_serializing_if = "is_empty")]
    pub lost_since: Option<Time>,
    /// Somebody empties it: it takes no new jobs.
    pub is_draining: bool,
    /// Why it takes no new jobs although it answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unhealthy: Option<String>,
    /// Which live hosts its jobs cannot reach, and the remedy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_problem: Option<String>,
    /// Processor time that the host has for jobs, in thousandths of a processor.
    pub cpu_millis: u64,
    /// Processor time that is left for new jobs, in thousandths of a processor.
    pub free_cpu_millis: u64,
    /// Memory that the host has for jobs.
    pub memory_bytes: u64,
    /// Memory that is left for new jobs.
    pub free_memory_bytes: u64,
}

impl HostSummary {
    /// Does it take new jobs?
    #[must_use]
    pub fn is_schedulable(&self) -> bool {
        self.lost_since.is_none() && !self.is_draining && self.unhealthy.is_none()
    }
}
