//! System tests: real daemons on three loopback addresses, real `git` and `ssh`, real kills.
//!
//! Scenarios that leave the cluster as they found it share one, and run first. Those that break hosts boot their own. [`Run`] says
//! which is which.
#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "these are tests")]

/// Lists the scenarios of a module, each as a variant of [`Run`] and a function, after which it is named.
macro_rules! scenarios {
    ($($run:ident: $name:ident,)*) => {
        &[$((concat!(module_path!(), "::", stringify!($name)), crate::Run::$run($name))),*]
    };
}

mod alerts;
mod alone;
mod apart;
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

use std::{process::ExitCode, sync::Arc, thread};

use anyhow::{Result, anyhow};
use libtest_mimic::{Arguments, Failed, Trial};
use tokio::time::Instant;

use self::{
    apart::Apart,
    fixture::{Cluster, Shared},
};

/// A sentence, and the function that shows that it is true.
type Scenario = (&'static str, Run);

/// Where and when a scenario runs. They take turns in this order, since they have only two cores.
#[derive(Clone, Copy)]
enum Run {
    /// On the shared cluster. It needs little processor time, and touches only its own apps.
    Light(fn(&Cluster) -> Result<()>),
    /// The same, but it mostly waits for timers of the platform. So it begins at once, beside the light ones.
    Waiting(fn(&Cluster) -> Result<()>),
    /// Alone on the shared cluster: it needs the cores, or changes the platform.
    Heavy(fn(&Cluster) -> Result<()>),
    /// On hosts of its own, which need no network but the loopback, and bear a busy machine. A second thread works through these
    /// from the last to the first, and begins at once. Those that are left at their turn run then, still two at a time.
    Beside(fn() -> Result<()>),
    /// On hosts of its own, while nothing else runs: it needs the network, or what it shows depends on time.
    Own(fn() -> Result<()>),
}

static SHARED: Shared = Shared::new();

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    arguments.test_threads = Some(1);
    let mut scenarios = [
        // Early: they need the cores, so the second thread comes to them last.
        package::SCENARIOS,
        backup::SCENARIOS,
        alone::SCENARIOS,
        push::SCENARIOS,
        images::SCENARIOS,
        builds::SCENARIOS,
        users::SCENARIOS,
        metrics::SCENARIOS,
        drains::SCENARIOS,
        people::SCENARIOS,
        alerts::SCENARIOS,
        certificates::SCENARIOS,
        terminal::SCENARIOS,
        dashboard::SCENARIOS,
        platform::SCENARIOS,
        // Late: their twelve servers stay, and take processor time from all later scenarios.
        databases::SCENARIOS,
        operators::SCENARIOS,
        faults::SCENARIOS,
        recovery::SCENARIOS,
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
    scenarios.sort_by_key(|(_, run)| match run {
        Run::Light(_) => 0,
        Run::Waiting(_) => 1,
        Run::Heavy(_) => 2,
        Run::Beside(_) => 3,
        Run::Own(_) => 4,
    });
    let mut beside = Vec::new();
    let trials = scenarios.into_iter();
    let trials = trials
        .map(|it| trial(it, &arguments, &mut beside))
        .collect();
    thread::spawn(move || {
        for scenario in beside.iter().rev() {
            // Its trial tells the outcome.
            let _ = scenario.outcome();
        }
    });
    let conclusion = libtest_mimic::run(&arguments, trials);
    SHARED.stop();
    conclusion.exit_code()
}

/// Adds the scenario to `beside` if the second thread may run it.
fn trial((path, run): Scenario, arguments: &Arguments, beside: &mut Vec<Arc<Apart>>) -> Trial {
    let name = path.trim_start_matches("it::");
    let carry_out = move || match run {
        Run::Light(scenario) | Run::Waiting(scenario) | Run::Heavy(scenario) => {
            scenario(&*SHARED.cluster()?)
        }
        Run::Beside(scenario) | Run::Own(scenario) => {
            SHARED.stop();
            scenario()
        }
    };
    let failed = |error: anyhow::Error| Failed::from(format!("{error:#}"));
    let trial = Trial::test(name, move || timed(carry_out).map_err(failed));
    let is_chosen = !arguments.list && !arguments.ignored && !arguments.is_filtered_out(&trial);
    if is_chosen && matches!(run, Run::Waiting(_)) {
        let running = thread::spawn(carry_out);
        return Trial::test(name, move || {
            let ended = timed(|| running.join()).map_err(|_| anyhow!("it panicked"));
            ended.flatten().map_err(failed)
        });
    }
    // With `--exact` it is the only one, as in the process that `Apart` starts.
    if is_chosen
        && matches!(run, Run::Beside(_))
        && !arguments.exact
        && let Some(apart) = Apart::new(name).map(Arc::new)
    {
        beside.push(Arc::clone(&apart));
        return Trial::test(name, move || {
            SHARED.stop();
            let note = timed(|| apart.outcome()).map_err(Failed::from)?;
            eprint!("({note}) ");
            Ok(())
        });
    }
    // `make upgrade-test` builds what it needs.
    trial.with_ignored_flag(name.starts_with("upgrade::") && upgrade::previous().is_none())
}

/// Says how long `work` holds up the run.
fn timed<T>(work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let outcome = work();
    eprint!("({:.1?}) ", began.elapsed());
    outcome
}
