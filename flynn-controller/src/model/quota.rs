//! Quotas: how much all apps of a team may have together.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Time;

/// The limits of a team; an absent one is unbounded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TeamLimits {
    /// The sum of the jobs' limits of memory, in bytes.
    pub memory_bytes: Option<u64>,
    /// The processor time that jobs request, in thousandths of a core.
    pub cpu_millis: Option<u64>,
    /// Jobs. A cron counts as the runs that it can have at once; builds and release commands do not count.
    pub jobs: Option<u64>,
    /// Databases that are not removed.
    pub databases: Option<u64>,
    /// Minutes of builds in a calendar month, by UTC.
    pub build_minutes: Option<u64>,
}

/// What a team uses of each of its [`TeamLimits`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TeamUsage {
    /// Memory, in bytes.
    pub memory_bytes: u64,
    /// Processor time, in thousandths of a core.
    pub cpu_millis: u64,
    /// Jobs.
    pub jobs: u64,
    /// Databases.
    pub databases: u64,
    /// Whole minutes of builds in this month.
    pub build_minutes: u64,
}

impl TeamUsage {
    /// Combines each amount with the same one of `other`.
    pub(crate) fn zip(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            memory_bytes: combine(self.memory_bytes, other.memory_bytes),
            cpu_millis: combine(self.cpu_millis, other.cpu_millis),
            jobs: combine(self.jobs, other.jobs),
            databases: combine(self.databases, other.databases),
            build_minutes: combine(self.build_minutes, other.build_minutes),
        }
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        self.zip(other, u64::saturating_add)
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        self.zip(other, u64::saturating_sub)
    }
}

impl TeamLimits {
    /// Why `team` may not go from one usage to another; `None` if it may. An amount that does not grow is never refused, so a team
    /// that is over its quota can deploy and scale down.
    pub(crate) fn refusal(
        &self,
        team: &str,
        before: TeamUsage,
        after: TeamUsage,
    ) -> Option<String> {
        let exceeded = |limit: Option<u64>, amount: fn(TeamUsage) -> u64| {
            let limit = limit.filter(|limit| amount(after) > amount(before).max(*limit));
            limit.map(|limit| (amount(after), limit))
        };
        let fewer = "scale one of its apps down";
        let refusal = |cause: String, remedy: &str, option: &str| {
            let ask = format!("ask an admin of the cluster for `flynn quota {team} {option}`");
            Some(format!("team {team} {cause}; {remedy}, or {ask}"))
        };
        if let Some((wanted, limit)) = exceeded(self.jobs, |it| it.jobs) {
            let cause = format!("would have {wanted} jobs, and its quota is {limit}");
            return refusal(cause, fewer, "--jobs N");
        }
        if let Some((wanted, limit)) = exceeded(self.memory_bytes, |it| it.memory_bytes) {
            let (wanted, limit) = (flynn_sched::Bytes(wanted), flynn_sched::Bytes(limit));
            let cause = format!("would have {wanted} of memory limits, and its quota is {limit}");
            let remedy = format!("{fewer}, lower a limit with `flynn limit set` or in flynn.toml");
            return refusal(cause, &remedy, "--memory SIZE");
        }
        if let Some((wanted, limit)) = exceeded(self.cpu_millis, |it| it.cpu_millis) {
            let (wanted, limit) = (cores(wanted), cores(limit));
            let cause = format!("would request {wanted} processors, and its quota is {limit}");
            return refusal(cause, fewer, "--cpu N");
        }
        if let Some((wanted, limit)) = exceeded(self.databases, |it| it.databases) {
            let cause = format!("would have {wanted} databases, and its quota is {limit}");
            return refusal(cause, "remove one", "--databases N");
        }
        let (_, limit) = exceeded(self.build_minutes, |it| it.build_minutes)?;
        let cause = format!("has used its {limit} build minutes of this month");
        refusal(cause, "wait for the next month", "--build-minutes N")
    }
}

/// Thousandths of a core as cores, such as `0.25`.
pub(crate) fn cores(millis: u64) -> String {
    (millis as f64 / 1000.0).to_string()
}

/// The limits of a team, what it uses, and what it was refused.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TeamQuota {
    /// Its limits.
    pub limits: TeamLimits,
    /// What it uses now.
    pub used: TeamUsage,
    /// The last requests that the limits refused, newest first.
    pub refusals: Vec<Refusal>,
}

/// A request that a quota refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Refusal {
    /// When it was last refused.
    pub at: Time,
    /// The name of the app.
    pub app: String,
    /// Who asked.
    pub caller: String,
    /// What the caller was told.
    pub why: String,
}
