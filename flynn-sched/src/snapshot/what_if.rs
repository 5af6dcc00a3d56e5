//! Runs schedulers on a state until they have nothing more to do.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    ClusterState, HostId, JobId, JobStatus, Phase, Scheduler,
    clock::millis,
    scheduler::{Agenda, SeededIds},
};

/// The state that schedulers make of this one, from `now_ms` (milliseconds since the Unix epoch) for at most the simulated
/// time `horizon`; `None` if they do not come to rest.
///
/// Give the schedulers that run on the real cell, the most important first. When they have nothing to do, time goes on to
/// the next moment at which one of them wants to be called. Hosts are perfect: a job that is placed is up at once, and one
/// that is told to stop has stopped. No job ends by itself, so that batches never finish.
///
/// ```
/// use flynn_sched::{ClusterState, Group, GroupId, GroupKind, Host, HostId, JobSpec, Resources, Transaction};
/// use flynn_sched::{scheduler::ServiceScheduler, snapshot::run_to_rest};
/// use std::time::Duration;
///
/// # fn main() -> flynn_sched::Result<()> {
/// let mut cell = ClusterState::default();
/// for id in ["h1", "h2"] {
///     cell = cell.host_joined(Host::new(HostId::parse(id)?, Resources::default()), 0)?;
/// }
/// let web = Group::new(GroupId::parse("web")?, GroupKind::Service { count: 2 }, JobSpec::default());
/// let cell = cell.apply(&Transaction::on(&cell).put_group(web))?.state;
/// let mut run = |cell: &ClusterState| {
///     let horizon = Duration::from_secs(60);
///     run_to_rest(cell, 0, horizon, &mut [&mut ServiceScheduler::new()]).expect("it comes to rest")
/// };
/// let cell = run(&cell);
/// assert_eq!(cell.jobs_on(&HostId::parse("h1")?).count(), 1);
/// // What if the other host were lost?
/// let cell = run(&cell.host_lost(&HostId::parse("h2")?, 0));
/// assert_eq!(cell.jobs_on(&HostId::parse("h1")?).count(), 2);
/// # Ok(()) }
/// ```
#[must_use]
pub fn run_to_rest(
    state: &ClusterState,
    mut now_ms: u64,
    horizon: Duration,
    schedulers: &mut [&mut dyn Scheduler],
) -> Option<ClusterState> {
    let end = now_ms.saturating_add(millis(horizon));
    let mut ids = SeededIds::new(state.revision());
    let mut agendas: Vec<Agenda> = schedulers.iter().map(|_| Agenda::default()).collect();
    let mut state = obey(state.clone(), now_ms);
    for _ in 0..MAX_ROUNDS {
        let mut is_quiet = true;
        for (scheduler, agenda) in schedulers.iter_mut().zip(&mut agendas) {
            for transaction in agenda.round(*scheduler, &state, now_ms, &mut ids) {
                // Nobody else commits: what is refused now would be refused again.
                if let Ok(applied) = state.apply(&transaction)
                    && !applied.accepted.is_empty()
                {
                    is_quiet = false;
                    state = obey(applied.state, now_ms);
                }
            }
        }
        if is_quiet {
            let wake_times = agendas.iter().filter_map(Agenda::wakes_at);
            match wake_times.min().map(|at_ms| at_ms.max(now_ms + 1)) {
                Some(at_ms) if at_ms <= end => now_ms = at_ms,
                _ => return Some(state),
            }
        }
    }
    None
}

/// The state after all living hosts have started and stopped jobs as they were told.
fn obey(state: ClusterState, now_ms: u64) -> ClusterState {
    let mut reports: BTreeMap<HostId, Vec<(JobId, JobStatus)>> = BTreeMap::new();
    for job in state.jobs() {
        let phase = if job.is_stopping {
            Phase::Done
        } else {
            Phase::Up
        };
        let status = &job.status;
        let is_known = status.phase == phase && state.is_confirmed(&job.id);
        if status.phase.is_final() || is_known || !state.is_there(&job.host) {
            continue;
        }
        let is_new = status.phase != phase;
        let status = JobStatus {
            phase,
            since_ms: if is_new { now_ms } else { status.since_ms },
            started_at_ms: status.started_at_ms.or(Some(now_ms)),
            ..status.clone()
        };
        let report = reports.entry(job.host.clone()).or_default();
        report.push((job.id.clone(), status));
    }
    let report = |state: ClusterState, (host, statuses)| state.reported(&host, statuses);
    reports.into_iter().fold(state, report)
}

/// How often schedulers are called until they count as restless.
const MAX_ROUNDS: usize = 10_000;
