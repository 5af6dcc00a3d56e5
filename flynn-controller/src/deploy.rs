//! Deployments, decided without clocks or sockets: which counts come next, whether they were reached, when to give up.
//!
//! The app's strategy says in which order jobs move; a [`Rollout`] carries it out step by step. Each step is gated by
//! health: new jobs must be up before old ones stop. A rollout that fails is taken back as a whole.
//!
//! ```text
//!            next counts            reached?                 next counts
//!   start ───────────────▶ waiting ──────────▶ (strategy) ───────────────▶ waiting … ──▶ complete
//!                             │ crashes ≥ 5, or too long
//!                             ▼
//!                          failed: old counts restored, new jobs removed
//! ```
//!
//! Before that come the [release command](crate::model::ProcessType::RELEASE) and the canary, where a deployment has them. Their jobs are
//! the deployment's own: the formations change only when both have done well.

mod observe;
mod strategy;

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

pub use self::strategy::STRATEGIES;
pub(crate) use self::{
    observe::{JobFailure, Observed, UpSince, irreplaceable_types, observe, stranded_omni},
    strategy::{CANARY, DeployStrategy, ONE_DOWN_ONE_UP, merged},
};
use crate::model::{Counts, Deployment, ProcessType};

/// The strategy of an app that does not name one.
pub(crate) const DEFAULT_STRATEGY: &str = "all-at-once";

/// How long a step may take if the app does not say, in seconds.
pub(crate) const DEFAULT_TIMEOUT: u32 = 120;

/// How often jobs of the new release may crash before the deployment is given up.
pub(crate) const MAX_CRASHES: u32 = 5;

/// How far a deployment is. It is stored after each step, so that any controller can go on with it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Rollout {
    /// How many steps were taken. None is taken twice, though a controller may not have heard of the last one.
    pub steps: u64,
    /// How many jobs of the old release are wanted now.
    pub old: Counts,
    /// How many jobs of the new release are wanted now.
    pub new: Counts,
    /// What the present step waits for.
    pub wait: Wait,
    /// When the present step began, in milliseconds since the Unix epoch; `None` if its time begins with the next look.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// The process types that the present step moves.
    pub moving: Vec<String>,
    /// How often each job of the new release has crashed, by job.
    pub crashes: BTreeMap<String, u32>,
    /// Was a job of the old release up since the deployment began?
    pub has_old_served: bool,
    /// If true, the deployment is cancelled as soon as its release command is not running.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_abandoned: bool,
}

/// What a step waits for before the next one is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Wait {
    /// Nothing.
    #[default]
    Nothing,
    /// The new jobs are up.
    Up,
    /// The old jobs that are not wanted are gone.
    Down,
    /// The release command has ended well.
    Command,
    /// A canary of each process type is up.
    Canary,
    /// The canaries have served for a while.
    Trial,
}

impl Wait {
    /// What a deployment waits for first.
    pub(crate) fn first(has_command: bool, has_canary: bool) -> Self {
        match (has_command, has_canary) {
            (true, _) => Self::Command,
            (false, true) => Self::Canary,
            (false, false) => Self::Nothing,
        }
    }

    /// Are the jobs it is about the deployment's own, and not those of a formation?
    pub(crate) fn is_about_own_jobs(self) -> bool {
        matches!(self, Self::Command | Self::Canary | Self::Trial)
    }
}

/// Counts to set, and what to wait for then.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Step {
    /// How many jobs of the old release.
    pub old: Counts,
    /// How many jobs of the new release.
    pub new: Counts,
    /// What to wait for.
    pub wait: Wait,
}

/// What does not change in the course of a deployment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan<'a> {
    /// In which order jobs move.
    pub strategy: DeployStrategy,
    /// The counts to reach.
    pub goal: &'a Counts,
    /// How long a step may take.
    pub timeout: Duration,
    /// How long canaries have to serve before the other jobs follow, if there are any.
    pub trial: Option<Duration>,
    /// Did nothing of the app run before?
    pub is_first: bool,
}

/// What a rollout asks of the world. This enum is everything a deployment can do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// Set the counts of both releases to those in the rollout.
    Scale,
    /// All has moved: make the new release current.
    Complete,
    /// Restore the old counts, remove the new jobs, and tell why.
    Fail {
        /// Why, in one sentence.
        reason: String,
        /// The process type of the new release whose jobs are to blame.
        process: String,
    },
    /// Look again at this time at the latest, in milliseconds since the Unix epoch.
    WakeAt(u64),
}

/// More than a job gets to end after it was told to.
const LONGEST_STOP: Duration = Duration::from_secs(60);

impl Rollout {
    /// Takes the state of the jobs; returns what must be done about it.
    pub(crate) fn step(&mut self, plan: Plan<'_>, now_ms: u64, observed: &Observed) -> Action {
        self.has_old_served |= observed.old.values().any(|state| state.up > 0);
        let since_ms = *self.since_ms.get_or_insert(now_ms);
        if let Some(failure) = self.count_crashes(plan, observed) {
            return failure;
        }
        if let Some(failure) = self.failed_canary(plan, observed) {
            return failure;
        }
        let is_reached = self.is_reached(plan, observed);
        if self.is_abandoned && (is_reached || !observed.is_command_running) {
            return Action::fail(Deployment::CANCELLED.to_owned(), ProcessType::RELEASE);
        }
        if !is_reached {
            let trial = plan.trial.unwrap_or_default();
            let are_canaries_up =
                self.wait == Wait::Trial && self.missing(plan, observed).next().is_none();
            let timeout = match self.wait {
                Wait::Trial if are_canaries_up => trial,
                // A canary that moves to another host gets time to come up there.
                Wait::Trial => trial.saturating_add(plan.timeout),
                // The old job may hold a lock that its successor needs.
                Wait::Down if matches!(plan.strategy, DeployStrategy::OneDownOneUp) => {
                    plan.timeout.max(LONGEST_STOP)
                }
                _ => plan.timeout,
            };
            let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
            let deadline = since_ms.saturating_add(timeout_ms);
            if now_ms < deadline {
                return Action::WakeAt(
                    observed
                        .settles_at_ms
                        .map_or(deadline, |at| at.min(deadline)),
                );
            }
            // Old jobs that stop slowly are no fault of the new release: the deployment goes on without waiting.
            if self.wait != Wait::Down && !are_canaries_up {
                return self.timed_out(plan, observed);
            }
        }
        self.steps += 1;
        let next = match self.wait {
            Wait::Command if plan.trial.is_some() => Some(Wait::Canary),
            Wait::Canary => Some(Wait::Trial),
            // The new release was scaled before its deployment. Its jobs must be up before old ones stop, unless they wait for those.
            Wait::Nothing | Wait::Command | Wait::Trial
                if has_jobs(&self.old)
                    && has_jobs(&self.new)
                    && !matches!(plan.strategy, DeployStrategy::OneDownOneUp) =>
            {
                Some(Wait::Up)
            }
            _ => None,
        };
        if let Some(next) = next {
            self.wait = next;
            self.since_ms = Some(now_ms);
            return Action::Scale;
        }
        match plan.strategy.next(plan.goal, &self.old, &self.new) {
            Some(step) => {
                self.moving = match step.wait {
                    Wait::Up => changed(&self.new, &step.new),
                    _ => changed(&self.old, &step.old),
                };
                let stops_first = matches!(plan.strategy, DeployStrategy::OneDownOneUp)
                    && step.wait == Wait::Down;
                if stops_first
                    && let Some(name) = self.moving.first().filter(|it| plan.goal.contains_key(*it))
                    && let Some(why) = observed.irreplaceable_types.get(name)
                {
                    return Action::fail(format!("{why}. {}", self.outlook(plan)), name);
                }
                self.old = step.old;
                self.new = step.new;
                self.wait = step.wait;
                self.since_ms = Some(now_ms);
                Action::Scale
            }
            // New jobs that were scaled by hand have had no step that waited for them.
            None if matches!(plan.strategy, DeployStrategy::OneDownOneUp)
                && self.wait == Wait::Down
                && self.missing(plan, observed).next().is_some() =>
            {
                self.wait = Wait::Up;
                self.since_ms = Some(now_ms);
                Action::Scale
            }
            None => Action::Complete,
        }
    }

    fn is_reached(&self, plan: Plan<'_>, observed: &Observed) -> bool {
        match self.wait {
            Wait::Nothing => true,
            Wait::Command => observed.command.succeeded > 0,
            Wait::Trial => false,
            Wait::Up | Wait::Canary => self.missing(plan, observed).next().is_none(),
            Wait::Down => self.old.iter().all(|(name, count)| {
                let state = observed.old.get(name);
                let live = state.map_or(0, |s| s.live);
                live <= count.saturating_mul(state.map_or(1, |s| s.per_count))
            }),
        }
    }

    /// The types of which too few new jobs are up, with how many there should be.
    fn missing<'a>(
        &'a self,
        plan: Plan<'a>,
        observed: &'a Observed,
    ) -> impl Iterator<Item = (&'a str, u32)> {
        let (counts, most) = match self.wait {
            Wait::Canary | Wait::Trial => (plan.goal, 1),
            _ => (&self.new, u32::MAX),
        };
        counts.iter().filter_map(move |(name, count)| {
            let state = observed.new.get(name);
            let count = *count.min(&most);
            // While no host takes jobs, a type that runs on all would be complete without any.
            let least = observed.old.get(name).map_or(0, |old| old.up.min(1));
            let wanted = count.saturating_mul(state.map_or(1, |s| s.per_count).max(least));
            (state.map_or(0, |s| s.up) < wanted).then_some((name.as_str(), wanted))
        })
    }

    /// Notes crashes of new jobs; says why the deployment is to be given up if there were too many, or if a job will
    /// plainly never come up.
    fn count_crashes(&mut self, plan: Plan<'_>, observed: &Observed) -> Option<Action> {
        if self.wait == Wait::Command && observed.command.failed > 0 {
            let cause = observed.command.last_failure.as_deref();
            let cause = cause.unwrap_or("somebody stopped it");
            let reason = format!(
                "The release command failed: {cause}. {}",
                self.outlook(plan)
            );
            return Some(Action::fail(reason, ProcessType::RELEASE));
        }
        let mut worst: Option<(&str, &JobFailure)> = None;
        for (name, state) in &observed.new {
            for failure in &state.failures {
                if failure.is_never_ready {
                    let cause = failure.cause.as_deref().unwrap_or("does not answer");
                    let check = match state.has_health_path {
                        true => {
                            " The check uses plain HTTP, sends an IP address as Host, and waits 2 s."
                        }
                        false => "",
                    };
                    let reason = format!(
                        "`{name}` {cause}. It must listen on 0.0.0.0, on the port in $PORT.{check} If it needs more time, raise `flynn deployment timeout` and push a new commit. {}",
                        self.outlook(plan)
                    );
                    return Some(Action::fail(reason, name));
                }
                let crashes = self.crashes.entry(failure.job.clone()).or_default();
                *crashes = (*crashes).max(failure.crashes);
                worst = match worst {
                    Some((_, w)) if w.crashes >= failure.crashes => worst,
                    _ => Some((name, failure)),
                };
            }
        }
        let total = self
            .crashes
            .values()
            .fold(0_u32, |sum, n| sum.saturating_add(*n));
        let most = match self.wait {
            Wait::Canary | Wait::Trial => 1,
            _ => MAX_CRASHES,
        };
        if total < most {
            return None;
        }
        let times = match total {
            1 => "once".to_owned(),
            5 => "five times".to_owned(),
            total => format!("{total} times"),
        };
        let (name, failure) = worst?;
        let mut hint = "";
        let what = match (failure.exit_status, &failure.cause) {
            (Some(status @ 0..=125), _) => {
                // Many programs end when they may not use the port that they want.
                if observed.new.get(name).is_some_and(|state| state.has_port) {
                    hint = " If it could not listen, let it use 0.0.0.0 and the port in $PORT.";
                }
                format!("`{name}` exited with status {status}, {times}")
            }
            (_, Some(cause)) => format!("`{name}` failed {times}: {cause}"),
            (_, None) => format!("`{name}` ended by itself, {times}"),
        };
        let reason = format!("{what}. {}{hint}", self.outlook(plan));
        Some(Action::fail(reason, name))
    }

    /// Fails the trial if a canary is not up and its host reports an error. A failed health check does not end a job, so it is no crash.
    fn failed_canary(&self, plan: Plan<'_>, observed: &Observed) -> Option<Action> {
        if self.wait != Wait::Trial {
            return None;
        }
        self.missing(plan, observed).find_map(|(name, _)| {
            let failures = &observed.new.get(name)?.failures;
            let cause = failures.iter().find_map(|it| it.cause.as_deref())?;
            let outlook = self.outlook(plan);
            let reason = format!("The canary of `{name}` failed: {cause}. {outlook}");
            Some(Action::fail(reason, name))
        })
    }

    fn timed_out(&self, plan: Plan<'_>, observed: &Observed) -> Action {
        let seconds = plan.timeout.as_secs();
        if self.wait == Wait::Command {
            let what = match &observed.command.blocked {
                Some(why) => format!("begin within {seconds} s: {why}"),
                None => {
                    format!("end within {seconds} s; `flynn deployment timeout` gives it longer")
                }
            };
            let reason = format!("The release command did not {what}. {}", self.outlook(plan));
            return Action::fail(reason, ProcessType::RELEASE);
        }
        let (name, wanted) = self.missing(plan, observed).next().unwrap_or_default();
        let state = observed.new.get(name).cloned().unwrap_or_default();
        let failure = state.failures.iter().find_map(|t| t.cause.as_deref());
        let cause = failure.or(state.blocked.as_deref());
        let cause = cause.unwrap_or(match state.live {
            0 => "no host has taken it",
            _ if state.has_health_path => "it has not passed its health check, or its host still fetches its image; `flynn deployment timeout` gives it longer",
            _ => "it is still starting, or does not listen on 0.0.0.0:$PORT; `flynn deployment timeout` gives it longer",
        });
        let came_up = match state.up {
            0 => format!("`{name}` did not come up"),
            up => format!("Only {up} of {wanted} jobs of `{name}` came up"),
        };
        let reason = format!(
            "{came_up} within {seconds} s: {cause}. {}",
            self.outlook(plan)
        );
        Action::fail(reason, name)
    }

    /// The sentence of a failure that says whether the app still runs.
    fn outlook(&self, plan: Plan<'_>) -> &'static str {
        let mut wanted = plan.goal.iter().filter(|(_, count)| **count > 0);
        if plan.is_first && self.wait == Wait::Command && has_jobs(&self.new) {
            "The jobs that were scaled by hand are still running."
        } else if plan.is_first {
            "Nothing of the app is running."
        } else if wanted.any(|(name, _)| self.old.get(name) == Some(&0)) {
            "The stopped jobs of the previous release start again."
        } else {
            "The previous release is still running."
        }
    }
}

impl Action {
    fn fail(reason: String, process: &str) -> Self {
        Self::Fail {
            reason,
            process: process.to_owned(),
        }
    }
}

/// Do these counts ask for any job?
pub(crate) fn has_jobs(counts: &Counts) -> bool {
    counts.values().any(|count| *count > 0)
}

/// The types whose counts differ.
fn changed(before: &Counts, after: &Counts) -> Vec<String> {
    let differs = |name: &&String| before.get(*name).unwrap_or(&0) != &after[*name];
    after.keys().filter(differs).cloned().collect()
}

#[cfg(test)]
mod tests;
