//! Canaries that are not up during their trial.

use std::time::Duration;

use super::{begun, counts, failure, plan, seen};
use crate::deploy::{Action, DeployStrategy, JobFailure, Observed, Plan, Rollout, Wait};

/// What a trial of 60 s does at `now_ms`, if `up` canaries are up.
fn trial_at(now_ms: u64, up: u32, failures: Vec<JobFailure>) -> Action {
    let goal = counts(&[("web", 3)]);
    let plan = Plan {
        trial: Some(Duration::from_secs(60)),
        ..plan(DeployStrategy::AllAtOnce, &goal)
    };
    let mut rollout = Rollout {
        wait: Wait::Trial,
        since_ms: Some(0),
        ..begun(&goal)
    };
    let mut new = seen(&[("web", up)]);
    new.get_mut("web").unwrap().failures = failures;
    let observed = Observed {
        old: seen(&[("web", 3)]),
        new,
        ..Observed::default()
    };
    rollout.step(plan, now_ms, &observed)
}

#[test]
fn a_canary_that_stops_answering_fails_the_deployment_at_once() {
    let failures = vec![failure("j", 0, "port 80 stopped answering")];
    let reason = "The canary of `web` failed: port 80 stopped answering. The previous release is still running.";
    assert_eq!(
        trial_at(1000, 0, failures),
        Action::fail(reason.to_owned(), "web")
    );
}

#[test]
fn a_canary_that_moves_must_come_up_before_the_other_jobs_follow() {
    assert_eq!(trial_at(60_000, 0, Vec::new()), Action::WakeAt(180_000));
    assert_eq!(trial_at(70_000, 1, Vec::new()), Action::Scale);
    let late = trial_at(180_000, 0, Vec::new());
    assert!(matches!(late, Action::Fail { .. }), "{late:?}");
}
