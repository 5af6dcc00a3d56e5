//! Deployments: the way from one release to the next.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Counts, JobState, Tags, Time, empty_is_none, is_empty, nullable, time};

/// The way of an app from one release to another.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Deployment {
    /// Its identity.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub id: String,
    /// The app's identity.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub app: String,
    /// The release before; absent for the first.
    #[serde(deserialize_with = "empty_is_none", skip_serializing_if = "is_empty")]
    pub old_release: Option<String>,
    /// The release to come.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub new_release: String,
    /// How it proceeds.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub strategy: String,
    /// How far it is.
    pub status: DeploymentStatus,
    /// The counts to reach: those of the old release when it began.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub processes: Counts,
    /// The tags of the formation.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub tags: Tags,
    /// How long each step may take, in seconds.
    #[serde(rename = "deploy_timeout", skip_serializing_if = "Option::is_none")]
    pub timeout: Option<u32>,
    /// How many jobs `in-batches` moves at a time.
    #[serde(rename = "deploy_batch_size", skip_serializing_if = "Option::is_none")]
    pub batch_size: Option<u32>,
    /// How a canary is tried before the other jobs move, if that is done.
    #[serde(rename = "deploy_canary", skip_serializing_if = "Option::is_none")]
    pub canary: Option<Canary>,
    /// When it was created.
    #[serde(deserialize_with = "time::optional", skip_serializing_if = "is_empty")]
    pub created_at: Option<Time>,
    /// When it ended.
    #[serde(deserialize_with = "time::optional", skip_serializing_if = "is_empty")]
    pub finished_at: Option<Time>,
    /// Why it failed.
    #[serde(deserialize_with = "empty_is_none", skip_serializing_if = "is_empty")]
    pub error: Option<String>,
    /// The last lines that the job wrote which made it fail.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub last_lines: Vec<String>,
}

impl Deployment {
    /// The [error](Self::error) of a deployment that somebody cancelled.
    pub const CANCELLED: &str = "It was cancelled.";
}

/// How one new job of each process type is tried before the others follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Canary {
    /// The share of the requests that it gets, in percent.
    pub percent: u8,
    /// How long it has to serve without a crash.
    pub seconds: u32,
}

impl Default for Canary {
    fn default() -> Self {
        Self {
            percent: 10,
            seconds: 60,
        }
    }
}

/// A deployment to be made.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct NewDeployment {
    /// The release to come.
    #[serde(rename = "id")]
    pub release: String,
    /// The counts of process types that were never scaled. The other types keep theirs.
    #[serde(default)]
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub processes: Counts,
    /// The id of the release that the new one was made from, empty if the app had none. The deployment is refused if the
    /// app has another one by now, whose changes would be lost. `None`: nobody looks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub based_on: Option<String>,
}

impl NewDeployment {
    /// The deployment of a release, whichever is the current one.
    #[must_use]
    pub fn of(release: impl Into<String>) -> Self {
        Self {
            release: release.into(),
            ..Self::default()
        }
    }

    /// Refuses the deployment if `current` is not the app's current release any more.
    #[must_use]
    pub fn based_on(mut self, current: Option<&str>) -> Self {
        self.based_on = Some(current.unwrap_or_default().to_owned());
        self
    }
}

/// How far a deployment is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DeploymentStatus {
    /// No controller has taken it up yet.
    #[default]
    Pending,
    /// A controller moves jobs.
    Running,
    /// It stays as it is until somebody lets it go on: both releases serve. Under `one-down-one-up`, a pause can leave no job running.
    Paused,
    /// The new release is current.
    Complete,
    /// The old release is current, as before.
    Failed,
}

impl DeploymentStatus {
    /// Is it over?
    #[must_use]
    pub fn is_final(self) -> bool {
        matches!(self, Self::Complete | Self::Failed)
    }
}

impl fmt::Display for DeploymentStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// What happened to a deployment; the data of its events.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeploymentEvent {
    /// The app's identity.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub app: String,
    /// The deployment's identity.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub deployment: String,
    /// The release the event is about.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub release: String,
    /// How far the deployment is.
    pub status: DeploymentStatus,
    /// The process type that changed.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub job_type: String,
    /// What its job does now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_state: Option<JobState>,
    /// Why it failed, in one sentence.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub error: String,
    /// The last lines that the job wrote which made it fail.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub last_lines: Vec<String>,
}
