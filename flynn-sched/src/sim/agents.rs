//! The simulated hosts: what becomes of jobs, and when.

use std::{cmp::Reverse, collections::BinaryHeap, ops::Range, sync::Arc};

use rand::RngExt;

use crate::{
    HostId, Job, JobId, JobStatus, Phase,
    clock::millis,
    sim::{Behaviour, Sim},
};

/// Events to come, the soonest first; those of one moment in the order in which they were planned.
#[derive(Debug, Default)]
pub(super) struct Events {
    heap: BinaryHeap<Reverse<(u64, u64, Planned)>>,
    planned: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Planned {
    job: JobId,
    /// The revision at which the host had joined. If it was lost and came back since, its jobs run anew, and this event is
    /// dropped.
    joined: u64,
    phase: Phase,
    exit_status: Option<i32>,
}

impl Events {
    pub(super) fn next_ms(&self) -> Option<u64> {
        self.heap.peek().map(|Reverse((at, ..))| *at)
    }
}

impl Sim {
    /// Lets time pass, and carries out the planned events.
    pub(super) fn pass_until(&mut self, end: u64) {
        while self.events.next_ms().is_some_and(|at| at <= end) {
            let Some(Reverse((at, _, planned))) = self.events.heap.pop() else {
                break;
            };
            self.now_ms = self.now_ms.max(at);
            self.happen(&planned);
        }
        self.now_ms = self.now_ms.max(end);
    }

    /// The host begins with a job.
    pub(super) fn plan_start(&mut self, job: &Job) {
        let up = self.plan(job, 20..400, Phase::Up, None);
        let behaviour = self.behaviours.get(&job.group).copied();
        let is_batch = self
            .state
            .group(&job.group)
            .is_some_and(|group| group.kind.ends());
        let behaviour = behaviour.unwrap_or_else(|| {
            if is_batch {
                Behaviour::Completes(std::time::Duration::from_millis(
                    self.rng.random_range(500..5000),
                ))
            } else {
                Behaviour::Runs
            }
        });
        let (lasts, has_failed) = match behaviour {
            Behaviour::Runs => return,
            Behaviour::Completes(lasts) => (lasts, false),
            Behaviour::Fails(lasts) => (lasts, true),
            Behaviour::Flaky(lasts, share) => (lasts, self.rng.random_bool(share.clamp(0.0, 1.0))),
        };
        let end = up - self.now_ms + millis(lasts).max(1);
        if has_failed {
            self.plan(job, end..end + 1, Phase::Crashed, Some(1));
        } else {
            self.plan(job, end..end + 1, Phase::Done, Some(0));
        }
    }

    /// A host came back: jobs that are still wanted run again, and those that were told to stop have stopped.
    pub(super) fn restart_jobs(&mut self, host: &HostId) {
        let jobs: Vec<Arc<Job>> = self.state.jobs_on(host).cloned().collect();
        for job in jobs {
            if job.status.phase.is_final() {
                continue;
            }
            if job.is_stopping {
                self.plan(&job, 10..200, Phase::Done, None);
            } else {
                self.plan_start(&job);
            }
        }
    }

    /// Plans that the host reports this phase of the job. Returns when.
    pub(super) fn plan(
        &mut self,
        job: &Job,
        after_ms: Range<u64>,
        phase: Phase,
        exit_status: Option<i32>,
    ) -> u64 {
        let at = self.now_ms + self.rng.random_range(after_ms);
        let joined = self.state.host(&job.host).map_or(0, |host| host.joined);
        self.events.planned += 1;
        let planned = Planned {
            job: job.id.clone(),
            joined,
            phase,
            exit_status,
        };
        let order = self.events.planned;
        self.events.heap.push(Reverse((at, order, planned)));
        at
    }

    fn happen(&mut self, planned: &Planned) {
        let Some(job) = self.state.job(&planned.job).cloned() else {
            return;
        };
        let host = self.state.host(&job.host);
        let is_running_there =
            host.is_some_and(|host| host.lost_since_ms.is_none() && host.joined == planned.joined);
        let is_late = job.is_stopping && planned.phase == Phase::Up;
        if !is_running_there || is_late || job.status.phase.is_final() {
            return;
        }
        let status = JobStatus {
            phase: planned.phase,
            exit_status: planned.exit_status,
            since_ms: self.now_ms,
            ..JobStatus::default()
        };
        self.report(&job, status);
    }
}
