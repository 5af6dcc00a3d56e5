//! How far a batch is.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    ClusterState, Group, GroupId, GroupStatus, HostId, Job, JobId, Phase, Transaction,
    group::Forgotten,
    scheduler::{
        BatchScheduler, Proposal,
        backoff::{delay_ms, ended_ms, how_it_ended},
        roster::is_lost,
    },
    transaction::Change,
};

/// How far a batch is, by attempt.
#[derive(Debug, Default)]
pub(super) struct Progress<'s> {
    /// Jobs at their end, remembered or still there.
    ended: Vec<Forgotten>,
    /// Of the failed ones, those whose delay has not passed.
    early: Vec<u32>,
    /// Jobs that are not at their end.
    pub(super) live: Vec<&'s Arc<Job>>,
    live_by_attempt: Vec<u32>,
    /// What will be remembered of jobs that are removed, after this round.
    pub(super) forgotten: Vec<Forgotten>,
    /// Jobs that `forgotten` counts, and that are still in the cell.
    pub(super) removing: BTreeSet<JobId>,
    /// Failed jobs whose successors are waiting for their delay.
    pub(super) waiting: u32,
    /// How a job failed last.
    pub(super) last_failure: Option<String>,
}

impl<'s> Progress<'s> {
    /// Counts the jobs of the group; removes those that need not be kept.
    pub(super) fn of(
        cell: &'s ClusterState,
        group: &Group,
        grace_ms: u64,
        proposal: &mut Proposal<'_>,
    ) -> Self {
        let known = cell.group_status(&group.id).cloned().unwrap_or_default();
        let left_over = known.removing.iter().filter(|id| cell.job(id).is_some());
        let mut progress = Self {
            removing: left_over.cloned().collect(),
            ended: known.forgotten.clone(),
            forgotten: known.forgotten.clone(),
            last_failure: known.last_failure.clone(),
            ..Self::default()
        };
        let mut ended: Vec<&Arc<Job>> = Vec::new();
        for job in cell.jobs_of(&group.id) {
            if known.removing.contains(&job.id) {
                // An earlier round has counted it.
            } else if job.status.phase.is_final() {
                ended.push(job);
            } else if is_lost(cell.host(&job.host), grace_ms, group, proposal)
                && progress.removing.len() < MAX_REMOVING
            {
                progress.give_up_lost(job);
            } else {
                progress.live.push(job);
                *at(&mut progress.live_by_attempt, job.attempt) += 1;
            }
        }
        ended.sort_by_key(|job| ended_ms(job, proposal.now_ms()));
        let surplus = ended.len().saturating_sub(BatchScheduler::HISTORY);
        for (nth, job) in ended.into_iter().enumerate() {
            progress.count_end(job, proposal);
            if nth < surplus && progress.removing.len() < MAX_REMOVING {
                progress.removing.insert(job.id.clone());
                count(at(&mut progress.forgotten, job.attempt), job);
            }
        }
        if !progress.removing.is_subset(&known.removing) {
            // Write the counts before the removals. A transaction may be applied only in part, and the work of a job that is
            // removed but not counted would be done again.
            let status = GroupStatus {
                forgotten: progress.forgotten.clone(),
                removing: progress.removing.clone(),
                last_failure: progress.last_failure.clone(),
                ..GroupStatus::clone(&known)
            };
            proposal.note(group, status);
        }
        for job in progress.removing.iter().filter_map(|id| cell.job(id)) {
            if job.status.phase.is_final() || !cell.is_there(&job.host) {
                proposal.remove(&group.id, &job.id);
            } else if !job.is_stopping {
                // Its host came back after the job was given up.
                proposal.stop(&group.id, &job.id);
            }
        }
        progress
    }

    fn count_end(&mut self, job: &Job, proposal: &mut Proposal<'_>) {
        count(at(&mut self.ended, job.attempt), job);
        if has_failed(job) {
            self.last_failure = Some(how_it_ended(job));
            let delay = delay_ms(job.attempt.saturating_add(1));
            let due = ended_ms(job, proposal.now_ms()).saturating_add(delay);
            if due > proposal.now_ms() {
                *at(&mut self.early, job.attempt) += 1;
                proposal.wake_at(&job.group, due);
            }
        }
    }

    /// Removes a job whose host is lost, and counts it as failed. If the host returns, it stops the job.
    fn give_up_lost(&mut self, job: &Job) {
        self.removing.insert(job.id.clone());
        if was_evicted(job) {
            return;
        }
        for counts in [&mut self.ended, &mut self.forgotten] {
            let counts = at(counts, job.attempt);
            if job.is_stopping {
                counts.stopped += 1;
            } else {
                counts.failed += 1;
            }
        }
        self.last_failure = Some(format!("its host {} was lost", job.host));
    }

    /// How many jobs to start now, by attempt.
    pub(super) fn wanted(&mut self, count: u32, retries: u32) -> Vec<u32> {
        let mut wanted = Vec::new();
        let open = count.saturating_sub(self.succeeded());
        let mut room = open.saturating_sub(self.live_count());
        let attempts = u32::try_from(self.ended.len().max(1)).unwrap_or(u32::MAX);
        let mut due_here = count;
        for attempt in 0..=attempts.min(retries) {
            let ended = get(&self.ended, attempt);
            let n = due_here.saturating_sub(self.started(attempt)).min(room);
            room -= n;
            wanted.push(n);
            let early = get(&self.early, attempt);
            due_here = ended.failed.saturating_sub(early);
            if attempt < retries {
                let started_next = self.started(attempt + 1);
                self.waiting += ended.failed.saturating_sub(started_next).min(early);
            }
        }
        wanted
    }

    /// How many jobs of this attempt were started, whether they have ended or not.
    fn started(&self, attempt: u32) -> u32 {
        let ended = get(&self.ended, attempt);
        let live = get(&self.live_by_attempt, attempt);
        let counts = [ended.succeeded, ended.failed, ended.stopped, live];
        counts.into_iter().fold(0, u32::saturating_add)
    }

    fn live_count(&self) -> u32 {
        u32::try_from(self.live.len()).unwrap_or(u32::MAX)
    }

    pub(super) fn succeeded(&self) -> u32 {
        self.ended.iter().map(|ended| ended.succeeded).sum()
    }

    /// How many jobs failed for the last time or were stopped.
    pub(super) fn given_up(&self, retries: u32) -> u32 {
        let stopped: u32 = self.ended.iter().map(|ended| ended.stopped).sum();
        let failed: u32 = (0_u32..)
            .zip(&self.ended)
            .filter(|(attempt, _)| *attempt >= retries)
            .map(|(_, ended)| ended.failed)
            .sum();
        stopped.saturating_add(failed)
    }

    pub(super) fn reason(&self, failed: u32, retries: u32) -> String {
        let tries = match retries {
            0 => "once".to_owned(),
            1 => "twice".to_owned(),
            n => format!("{} times", u64::from(n) + 1),
        };
        match &self.last_failure {
            Some(last) => format!("{failed} given up after being tried {tries}: {last}"),
            None => format!("{failed} given up: stopped"),
        }
    }
}

/// Counts and removes some of the group's jobs on the host, all or nothing.
pub(super) fn removal(cell: &ClusterState, group: &GroupId, host: &HostId) -> Transaction {
    /// So few fit into one commit of each store.
    const MOST: usize = 30;
    let known = cell.group_status(group);
    let mut status = known.map(|it| (**it).clone()).unwrap_or_default();
    let mut removal = Transaction::on(cell).all_or_nothing();
    let (group, version) = (group.clone(), cell.group_version(group));
    removal.changes.push(Change::ExpectGroup {
        group: group.clone(),
        version,
    });
    for job in cell
        .jobs_of(&group)
        .filter(|job| job.host == *host)
        .take(MOST)
    {
        removal.changes.push(Change::Remove(job.id.clone()));
        if !status.removing.contains(&job.id) {
            count(at(&mut status.forgotten, job.attempt), job);
            if !job.status.phase.is_final() {
                status.last_failure = Some(format!("its host {host} was removed"));
            }
        }
    }
    let status = Arc::new(status);
    removal.with(Change::Note { group, status })
}

/// A job that was told to stop is not to blame for how it ended.
fn has_failed(job: &Job) -> bool {
    !job.is_stopping && job.status.phase != Phase::Done
}

/// Did the cell evict the job? Then it counts neither as succeeded nor failed nor stopped, and its successor is the same
/// attempt.
fn was_evicted(job: &Job) -> bool {
    job.is_stopping && job.evicted.is_some()
}

fn count(counts: &mut Forgotten, job: &Job) {
    if was_evicted(job) {
        // Its successor is counted instead.
    } else if job.is_stopping {
        counts.stopped += 1;
    } else if has_failed(job) {
        counts.failed += 1;
    } else {
        counts.succeeded += 1;
    }
}

fn index(attempt: u32) -> usize {
    usize::try_from(attempt).unwrap_or(usize::MAX)
}

fn at<T: Default + Clone>(by_attempt: &mut Vec<T>, attempt: u32) -> &mut T {
    let index = index(attempt).min(MAX_ATTEMPTS);
    if by_attempt.len() <= index {
        by_attempt.resize(index + 1, T::default());
    }
    &mut by_attempt[index]
}

fn get<T: Default + Copy>(by_attempt: &[T], attempt: u32) -> T {
    by_attempt.get(index(attempt)).copied().unwrap_or_default()
}

/// Attempts beyond this are counted together; with delays of a minute it takes weeks to get here.
const MAX_ATTEMPTS: usize = 10_000;
/// How many jobs a round removes at most. The status names them all, and must stay small enough to store.
const MAX_REMOVING: usize = 2000;
