//! An app: a name, its settings, and which release is current.

use std::{collections::BTreeMap, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Canary, Cron, Time, empty_is_none, is_empty, nullable, time};

/// An app.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct App {
    /// Its identity.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub id: String,
    /// Its name, unique among the apps that are not deleted.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub name: String,
    /// The name that it was created with, if it has another one now. It is still found by it, and the names of its services and
    /// volumes have it in them: see [`App::first_name`].
    #[serde(deserialize_with = "empty_is_none", skip_serializing_if = "is_empty")]
    pub first_name: Option<String>,
    /// The team that owns it.
    #[serde(deserialize_with = "empty_is_none", skip_serializing_if = "is_empty")]
    pub team: Option<String>,
    /// Free-form facts; see [`App::SYSTEM`] and the other constants for those with a meaning.
    #[serde(deserialize_with = "nullable")]
    pub meta: BTreeMap<String, String>,
    /// How deployments proceed: `all-at-once`, `one-by-one`, `one-down-one-up`, `in-batches` or `canary`.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub strategy: String,
    /// The current release.
    #[serde(deserialize_with = "empty_is_none", skip_serializing_if = "is_empty")]
    pub release: Option<String>,
    /// How long each step of a deployment may take, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deploy_timeout: Option<u32>,
    /// The commands that run by a timetable.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub crons: Vec<Cron>,
    /// The process types whose counts follow their load.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "is_empty")]
    pub autoscale: BTreeMap<String, Autoscale>,
    /// When it was created.
    #[serde(deserialize_with = "time::optional", skip_serializing_if = "is_empty")]
    pub created_at: Option<Time>,
    /// When it was last changed.
    #[serde(deserialize_with = "time::optional", skip_serializing_if = "is_empty")]
    pub updated_at: Option<Time>,
}

impl App {
    /// The meta key that marks a part of the platform: its processes run in the system partition and are given the cell's
    /// credentials (its one-off jobs are not), and it gets no automatic route. It is set when the app is created and never changes.
    pub const SYSTEM: &str = "flynn-system-app";
    /// The meta key that marks an app which must not be scaled to nothing.
    pub const CRITICAL: &str = "flynn-system-critical";
    /// The meta key with the number of releases that an app keeps beside those that it needs; 10 if absent.
    pub const MAX_OLD_RELEASES: &str = "gc.max_inactive_slug_releases";
    /// The meta key with the number of jobs that `in-batches` moves at a time.
    pub const BATCH_SIZE: &str = "flynn-deploy-batch-size";
    /// The meta key with the [percentage of the requests](super::Canary::percent) that a canary gets.
    pub const CANARY_PERCENT: &str = "flynn-deploy-canary-percent";
    /// The meta key with the [time that a canary serves](super::Canary::seconds) before the other jobs follow.
    pub const CANARY_SECONDS: &str = "flynn-deploy-canary-seconds";

    /// The meta key with the most of the cluster that the app's processes may ask for together, in percent.
    pub const SHARE: &str = "flynn-cluster-share";
    /// The meta key with the [most jobs](Share::jobs) that the app may have.
    pub const MAX_JOBS: &str = "flynn-max-jobs";
    /// The meta key with the [most routes](Share::routes) that the app may have.
    pub const MAX_ROUTES: &str = "flynn-max-routes";

    /// The meta key with the app's webhook. It holds a secret, so viewers and events do not have it. The login in its URL is
    /// shown as `***` to all but the receiver.
    pub const WEBHOOK: &str = "webhook";

    /// The meta key with the account that set the webhook, whose role it deploys with. Only the controller writes it.
    pub const WEBHOOK_OWNER: &str = "webhook.owner";

    /// The meta key with the time when that account set the webhook. Only the controller writes it; older webhooks lack it.
    pub(crate) const WEBHOOK_SET_AT: &str = "webhook.set_at";

    /// An app to create, with this name.
    #[must_use]
    pub fn named(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// Tells the app's webhook from earlier and later ones, by who set it and when; in hex. All that an API key set have the same.
    pub(crate) fn webhook_stamp(&self) -> String {
        let [owner, set_at] = [Self::WEBHOOK_OWNER, Self::WEBHOOK_SET_AT]
            .map(|key| self.meta.get(key).map_or("", String::as_str));
        hex::encode(format!("{owner} {set_at}"))
    }

    /// The name that it was created with. Nothing that runs has to change when the app is renamed: its services, such as
    /// `<first name>-web`, its volumes and `FLYNN_APP_NAME` of its jobs go by this one.
    #[must_use]
    pub fn first_name(&self) -> &str {
        self.first_name.as_deref().unwrap_or(&self.name)
    }

    /// Gives it another name; the first one stays its own.
    pub(crate) fn rename(&mut self, name: &str) {
        let first = self.first_name().to_owned();
        self.first_name = (name != first).then_some(first);
        name.clone_into(&mut self.name);
    }

    pub(crate) fn without_webhook(mut self) -> Self {
        self.meta.remove(Self::WEBHOOK);
        self
    }

    /// Is it a part of the platform?
    #[must_use]
    pub fn is_system(&self) -> bool {
        self.has(Self::SYSTEM)
    }

    /// Would the platform be harmed if nothing of it ran?
    #[must_use]
    pub fn is_critical(&self) -> bool {
        self.has(Self::CRITICAL)
    }

    /// How much it may ask for. Nothing limits the parts of the platform.
    #[must_use]
    pub fn share(&self) -> Share {
        let number = |key: &str| self.meta.get(key)?.parse().ok();
        let percent = number(Self::SHARE).and_then(|n| u8::try_from(n).ok());
        Share {
            percent: percent.unwrap_or(50),
            jobs: number(Self::MAX_JOBS).unwrap_or(200),
            routes: number(Self::MAX_ROUTES).unwrap_or(200),
        }
    }

    /// How its deployments try a canary, if that is its strategy.
    #[must_use]
    pub fn canary(&self) -> Canary {
        let number = |key: &str| self.meta.get(key)?.parse().ok();
        let default = Canary::default();
        let percent = number(Self::CANARY_PERCENT).and_then(|n| u8::try_from(n).ok());
        Canary {
            percent: percent.unwrap_or(default.percent),
            seconds: number(Self::CANARY_SECONDS).unwrap_or(default.seconds),
        }
    }

    fn has(&self, flag: &str) -> bool {
        self.meta.get(flag).is_some_and(|value| value == "true")
    }
}

/// How much one app may ask for, so that it leaves room for the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Share {
    /// The most of the cluster's processors and memory that its jobs may ask for together, in percent; half of it if nobody said.
    pub percent: u8,
    /// The most jobs, one-off ones among them; 200 if nobody said.
    pub jobs: u64,
    /// The most routes; 200 if nobody said.
    pub routes: u64,
}

/// A partial change of an app; what is absent stays as it is.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AppUpdate {
    /// Renames the app. It is still found by the name that it was created with.
    #[serde(deserialize_with = "empty_is_none", skip_serializing_if = "is_empty")]
    pub name: Option<String>,
    /// Replaces all of the meta.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub meta: Option<BTreeMap<String, String>>,
    /// Replaces the strategy.
    #[serde(deserialize_with = "empty_is_none", skip_serializing_if = "is_empty")]
    pub strategy: Option<String>,
    /// Replaces the time a step of a deployment may take, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deploy_timeout: Option<u32>,
}

/// How the count of a process type follows its load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Autoscale {
    /// The fewest jobs.
    pub min: u32,
    /// The most jobs.
    pub max: u32,
    /// How much of its processors' limit each job should use, in percent.
    pub cpu: u8,
    /// How long fewer jobs must have been enough before some are stopped, in seconds; 300 if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cooldown_seconds: Option<u16>,
}

impl Autoscale {
    /// How long fewer jobs must have been enough before some are stopped.
    #[must_use]
    pub fn cooldown(&self) -> Duration {
        Duration::from_secs(self.cooldown_seconds.unwrap_or(300).into())
    }
}
