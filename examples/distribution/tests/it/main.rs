//! System tests: real daemons on three loopback addresses, real `git` and `ssh`, real kills.
//!
//! Scenarios that leave the cluster as they found it share one, which is booted by the first of them. Those that break hosts
//! boot their own.
#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "these are tests")]

mod alerts;
mod alone;
mod backup;
mod blobs;
mod builds;
mod certificates;
mod dashboard;
mod databases;
mod drains;
mod faults;
mod fixture;
mod guide;
mod images;
mod machines;
mod membership;
mod metrics;
mod names;
mod operators;
mod package;
mod people;
mod platform;
mod push;
mod recovery;
mod store;
#[path = "../../../../flynn-host/tests/it/syslog_server.rs"]
mod syslog_server;
mod terminal;
mod upgrade;
mod users;
mod workers;

use std::process::ExitCode;

use libtest_mimic::{Arguments, Failed, Trial};

use self::fixture::Shared;

/// A scenario: a sentence, and what shows that it is true.
type Scenario = (&'static str, fn(&Shared) -> anyhow::Result<()>);

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    // They share a cluster and two cores.
    arguments.test_threads = Some(1);
    let shared: &'static Shared = Box::leak(Box::default());
    let scenarios = [
        package::SCENARIOS,
        alone::SCENARIOS,
        push::SCENARIOS,
        images::SCENARIOS,
        builds::SCENARIOS,
        databases::SCENARIOS,
        users::SCENARIOS,
        metrics::SCENARIOS,
        drains::SCENARIOS,
        people::SCENARIOS,
        alerts::SCENARIOS,
        certificates::SCENARIOS,
        terminal::SCENARIOS,
        dashboard::SCENARIOS,
        platform::SCENARIOS,
        operators::SCENARIOS,
        faults::SCENARIOS,
        recovery::SCENARIOS,
        backup::SCENARIOS,
        blobs::SCENARIOS,
        store::SCENARIOS,
        names::SCENARIOS,
        guide::SCENARIOS,
        machines::SCENARIOS,
        membership::SCENARIOS,
        workers::SCENARIOS,
        upgrade::SCENARIOS,
    ]
    .concat();
    let trials = scenarios
        .into_iter()
        .map(|(name, scenario): Scenario| {
            let trial = Trial::test(name, move || {
                scenario(shared).map_err(|error| Failed::from(format!("{error:#}")))
            });
            // `make upgrade-test` builds what it needs.
            let is_for_later = name.starts_with("upgrade::") && upgrade::previous().is_none();
            trial.with_ignored_flag(is_for_later)
        })
        .collect();
    let conclusion = libtest_mimic::run(&arguments, trials);
    shared.stop();
    conclusion.exit_code()
}
