//! Events: what happened, in one numbered sequence.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Counts, Release, Resource, Time, commas, is_empty, nullable, time};

/// Something that happened. `Debug` leaves out the data.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Event {
    /// Its number; a later event has a higher one.
    #[serde(default)]
    pub id: i64,
    /// The app it is about.
    #[serde(default)]
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub app: String,
    /// What kind of object it is about.
    #[serde(rename = "object_type")]
    pub kind: EventKind,
    /// The object's identity.
    #[serde(default, deserialize_with = "nullable")]
    pub object_id: String,
    /// The object, or what became of it.
    #[serde(default)]
    pub data: Value,
    /// Who caused it: an account, the name of an API key, whoever pushed, or `platform`.
    #[serde(default)]
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub caller: String,
    /// When it happened.
    #[serde(default)]
    #[serde(deserialize_with = "time::optional", skip_serializing_if = "is_empty")]
    pub created_at: Option<Time>,
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Event({} {} {} of app {:?})",
            self.id, self.kind, self.object_id, self.app
        )
    }
}

/// What kind of object an event is about.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum EventKind {
    /// An app was created or changed; the data is the [`App`](super::App).
    App,
    /// An app was deleted; [`AppDeletionEvent`].
    AppDeletion,
    /// A deleted app was purged before its week was over; the data is the [`App`](super::App).
    AppPurge,
    /// Another release is current; [`AppRelease`].
    AppRelease,
    /// [`Artifact`](super::Artifact).
    Artifact,
    /// [`Release`], without the values of its variables.
    Release,
    /// [`ReleaseDeletionEvent`].
    ReleaseDeletion,
    /// [`DeploymentEvent`](super::DeploymentEvent).
    Deployment,
    /// [`Job`](super::Job).
    Job,
    /// [`ScaleRequest`](super::ScaleRequest).
    ScaleRequest,
    /// A scale request that was overtaken; [`ScaleRequest`](super::ScaleRequest).
    ScaleRequestCancelation,
    /// [`Scale`], for old clients.
    Scale,
    /// [`Key`](super::Key).
    Key,
    /// [`Key`](super::Key).
    KeyDeletion,
    /// A volume was made, moved, removed or restored; [`Volume`](super::Volume).
    Volume,
    /// [`Provider`](super::Provider).
    Provider,
    /// A database was made, or other apps have it; [`Resource`](super::Resource), without the values of its variables.
    Resource,
    /// A database was removed, and can be restored; [`Resource`](super::Resource), in the same way.
    ResourceDeletion,
    /// A route was created or changed; the data is the route.
    Route,
    /// A route was deleted; the data is the route.
    RouteDeletion,
    /// A log drain was added; [`Drain`](super::Drain).
    Drain,
    /// A log drain was removed; [`Drain`](super::Drain).
    DrainDeletion,
    /// The roles or tokens of an account have changed; its open streams check their rights.
    Access,
    /// An app has moved to another team; its [`Place`](super::Place)s before and after.
    AppMove,
    /// [`AuditRecord`](super::AuditRecord); only for those who ask for this kind.
    Audit,
    /// A team has other limits; [`TeamLimits`](super::TeamLimits).
    Quota,
    /// A receiver of alerts was added; [`AlertReceiver`](super::AlertReceiver).
    AlertReceiver,
    /// A receiver of alerts was removed; [`AlertReceiver`](super::AlertReceiver).
    AlertReceiverDeletion,
    /// [`MetricsExport`](super::MetricsExport), or `null` when it has ended.
    MetricsExport,
    /// A kind that this version does not know.
    #[serde(other)]
    Other,
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Another release is current.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AppRelease {
    /// The one before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prev_release: Option<Release>,
    /// The current one.
    pub release: Release,
}

/// Counts changed, as old clients know it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Scale {
    /// The counts before.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub prev_processes: Counts,
    /// The counts now.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub processes: Counts,
    /// The release.
    pub release: String,
}

/// What the deletion of an app removed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AppDeletion {
    /// The app's identity.
    pub app: String,
    /// Its routes.
    #[serde(deserialize_with = "nullable")]
    pub deleted_routes: Vec<Value>,
    /// The resources that no other app had. They can be restored.
    #[serde(deserialize_with = "nullable")]
    pub deleted_resources: Vec<Resource>,
    /// The ids of its releases, which are kept until it is purged; of the newest 1,000 if there are more.
    #[serde(deserialize_with = "nullable")]
    pub deleted_releases: Vec<Release>,
}

/// How the deletion of an app ended.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AppDeletionEvent {
    /// What it removed.
    pub app_deletion: Option<AppDeletion>,
    /// Why it failed; empty if it did not.
    #[serde(deserialize_with = "nullable")]
    pub error: String,
}

/// What the deletion of a release removed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReleaseDeletion {
    /// The app's identity.
    pub app: String,
    /// The release's identity.
    pub release: String,
    /// Other apps that still use it.
    #[serde(deserialize_with = "nullable")]
    pub remaining_apps: Vec<String>,
    /// Files that were removed with it.
    #[serde(deserialize_with = "nullable")]
    pub deleted_files: Vec<String>,
}

/// How the deletion of a release ended.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReleaseDeletionEvent {
    /// What it removed.
    pub release_deletion: Option<ReleaseDeletion>,
    /// Why it failed; empty if it did not.
    #[serde(deserialize_with = "nullable")]
    pub error: String,
}

/// Which events. Those of the kind [`EventKind::Audit`] fit only if `kinds` names it. Only the HTTP API reads `past`, and
/// the [`Store`](crate::Store) knows an app only by its id.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EventQuery {
    /// Only those about this app, by id or name.
    #[serde(rename = "app_id")]
    pub app: Option<String>,
    /// Only these kinds, in a URL with commas between them; empty: all but `audit`.
    #[serde(rename = "object_types", with = "commas")]
    #[schemars(with = "Option<String>")]
    pub kinds: Vec<EventKind>,
    /// Only those about this object.
    pub object_id: Option<String>,
    /// Begin a stream with the past events.
    pub past: bool,
    /// At most so many.
    pub count: Option<usize>,
    /// Only those before this one.
    #[serde(rename = "before_id")]
    pub before: Option<i64>,
    /// Only those after this one.
    #[serde(rename = "since_id")]
    pub since: Option<i64>,
}

impl EventQuery {
    /// All events of an app.
    #[must_use]
    pub fn of(app: impl Into<String>) -> Self {
        Self {
            app: Some(app.into()),
            ..Self::default()
        }
    }

    /// Only these kinds.
    #[must_use]
    pub fn only(mut self, kinds: &[EventKind]) -> Self {
        self.kinds = kinds.to_vec();
        self
    }

    /// Only those about this object.
    #[must_use]
    pub fn about(mut self, object_id: impl Into<String>) -> Self {
        self.object_id = Some(object_id.into());
        self
    }

    /// With the past events.
    #[must_use]
    pub fn with_past(mut self) -> Self {
        self.past = true;
        self
    }

    /// Does `event` fit? `count` and `past` are not looked at.
    #[must_use]
    pub fn admits(&self, event: &Event) -> bool {
        self.app.as_ref().is_none_or(|app| *app == event.app)
            && (self.kinds.is_empty() && event.kind != EventKind::Audit
                || self.kinds.contains(&event.kind))
            && self
                .object_id
                .as_ref()
                .is_none_or(|id| *id == event.object_id)
            && self.before.is_none_or(|id| event.id < id)
            && self.since.is_none_or(|id| event.id > id)
    }
}
