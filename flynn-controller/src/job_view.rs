//! Jobs of the cell as clients of the controller see them, and what is new about them. Decided without clocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flynn_sched::{ClusterState, Exceeded, Group, JobSpec, Phase};
use sha2::{Digest, Sha256};

use crate::{
    deploy::{UpSince, observe},
    model::{Cron, Job, JobState, Time},
    reconcile::{META_APP, META_RELEASE, META_TYPE, OWNER},
};

/// The jobs of all apps as clients see them. A group with jobs that no host can take appears as one more job, which is blocked and
/// says why.
pub(crate) fn jobs(state: &ClusterState) -> impl Iterator<Item = Job> {
    let placed = state.jobs().filter_map(|job| describe(state, job));
    placed.chain(blocked_jobs(state))
}

/// A job of the cell as clients see it, without its name; `None` if no app owns it.
pub(crate) fn describe(state: &ClusterState, job: &flynn_sched::Job) -> Option<Job> {
    let status = &job.status;
    let (job_state, host_error) = if is_lost(state, job) && !status.phase.is_final() {
        (
            JobState::Failed,
            Some(format!("host {} was lost", job.host)),
        )
    } else {
        (phase_state(status.phase, job.is_stopping), last_error(job))
    };
    Some(Job {
        id: format!("{}-{}", job.host, job.id),
        uuid: job.id.to_string(),
        host_id: job.host.to_string(),
        state: job_state,
        exit_status: status.exit_status,
        host_error,
        restarts: (status.restarts > 0).then_some(status.restarts),
        created_at: Some(Time::from_millis(job.placed_at_ms)),
        updated_at: Some(Time::from_millis(status.since_ms.max(job.placed_at_ms))),
        ..of_spec(&job.spec)?
    })
}

/// What went wrong with a job last, and the command that mends it if the job went over a limit.
pub(crate) fn last_error(job: &flynn_sched::Job) -> Option<String> {
    let status = &job.status;
    let kind = job.spec.metadata.get(META_TYPE).map_or("", String::as_str);
    let Some(exceeded) = &status.exceeded else {
        return status.error.clone();
    };
    let why = exceeded.to_string();
    // Something else may have gone wrong since.
    if let Some(error) = status.error.as_ref().filter(|error| **error != why) {
        return Some(error.clone());
    }
    let double = |limit_bytes: u64| limit_bytes.saturating_mul(2).div_ceil(1 << 20);
    let limit = match &**exceeded {
        Exceeded::Memory { limit_bytes } => format!("memory={}M", double(*limit_bytes)),
        Exceeded::Disk {
            limit_bytes,
            used_bytes,
        } if used_bytes > limit_bytes => format!("disk={}M", double(*limit_bytes)),
        _ => return Some(why),
    };
    Some(match kind.is_empty() {
        true => why,
        false => format!("{why}; `flynn limit set {kind} {limit}` raises it"),
    })
}

/// The runs of crons that no host can take. They are not among [`jobs`]: one that waited for a moment would be recorded as stopped.
pub(crate) fn waiting_runs(state: &ClusterState) -> impl Iterator<Item = Job> {
    let is_run = |it: &&Arc<Group>| it.owner != OWNER && it.spec.metadata.contains_key(Cron::META);
    let runs = state.groups().filter(is_run);
    runs.filter_map(|run| blocked(state, run))
}

/// One job for each of our groups that is blocked.
fn blocked_jobs(state: &ClusterState) -> impl Iterator<Item = Job> {
    let own = state.groups().filter(|group| group.owner == OWNER);
    own.filter_map(|group| blocked(state, group))
}

fn blocked(state: &ClusterState, group: &Group) -> Option<Job> {
    let status = state.group_status(&group.id)?;
    let why = status.blocked.as_ref().filter(|_| status.missing > 0)?;
    // The same as long as the group is there, so that it is announced once.
    let digest = Sha256::digest(group.id.as_str());
    let id = uuid::Builder::from_slice(&digest[..16]).ok()?.into_uuid();
    let since = Some(Time::from_millis(status.since_ms));
    let job = of_spec(&group.spec)?;
    Some(Job {
        uuid: id.to_string(),
        name: job.process_type.clone(),
        state: JobState::Blocked,
        host_error: Some(match status.missing {
            1 => why.clone(),
            missing => format!("{missing} jobs wait: {why}"),
        }),
        created_at: since,
        updated_at: since,
        ..job
    })
}

/// What a job's specification tells of it.
fn of_spec(spec: &JobSpec) -> Option<Job> {
    let meta = &spec.metadata;
    let user_meta = meta
        .iter()
        .filter(|(key, _)| !key.starts_with("flynn-controller."))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    Some(Job {
        app: meta.get(META_APP)?.clone(),
        release: meta.get(META_RELEASE).cloned().unwrap_or_default(),
        process_type: meta.get(META_TYPE).cloned().unwrap_or_default(),
        args: shown_args(&spec.args),
        meta: user_meta,
        ..Job::default()
    })
}

/// The beginning of a command. Each job has a copy in lists, in its record and in each of its events.
fn shown_args(args: &[String]) -> Vec<String> {
    const MAX_ARGS: usize = 64;
    const MAX_BYTES: usize = 1024;
    let mut bytes = 0;
    let fitting = args.iter().take(MAX_ARGS).take_while(|arg| {
        bytes += arg.len();
        bytes <= MAX_BYTES
    });
    let mut shown: Vec<String> = fitting.cloned().collect();
    if shown.len() < args.len() {
        shown.push("…".to_owned());
    }
    shown
}

fn phase_state(phase: Phase, is_stopping: bool) -> JobState {
    match phase {
        Phase::Done => JobState::Down,
        Phase::Failed => JobState::Failed,
        // A job that was told to stop may well end with another status than 0.
        Phase::Crashed if is_stopping => JobState::Down,
        Phase::Crashed => JobState::Crashed,
        _ if is_stopping => JobState::Stopping,
        Phase::Starting => JobState::Starting,
        Phase::Up => JobState::Up,
        Phase::Restarting => JobState::Crashed,
        Phase::Stopping => JobState::Stopping,
        _ => JobState::Pending,
    }
}

/// Is the job's host lost, or gone from the cell?
pub(crate) fn is_lost(state: &ClusterState, job: &flynn_sched::Job) -> bool {
    let host = state.host(&job.host);
    host.is_none_or(|host| host.lost_since_ms.is_some())
}

/// What is new: jobs whose state differs from the record, and recorded jobs that the cell has forgotten. Jobs that are not
/// recorded yet are given their names here.
///
/// `recorded` are the jobs as last announced, by UUID; `now` is when a forgotten job counts as ended.
pub(crate) fn news(recorded: &BTreeMap<String, Job>, state: &ClusterState, now: Time) -> Vec<Job> {
    let mut news = Vec::new();
    let mut unnamed = Vec::new();
    let mut names = BTreeSet::new();
    for cell_job in state.jobs() {
        let Some(mut job) = describe(state, cell_job) else {
            continue;
        };
        let Some(known) = recorded
            .get(&job.uuid)
            .filter(|known| !known.name.is_empty())
            // A lost job may return after its successor has taken its name.
            .filter(|known| {
                has_left(state, cell_job) || names.insert((&cell_job.group, &known.name))
            })
        else {
            unnamed.push((&**cell_job, job));
            continue;
        };
        let is_known = known.state == job.state
            && known.exit_status == job.exit_status
            && known.host_error == job.host_error
            && known.restarts == job.restarts;
        if !is_known {
            job.name.clone_from(&known.name);
            news.push(job);
        }
    }
    if !unnamed.is_empty() {
        news.extend(with_names(unnamed, recorded, state));
    }
    let blocked = blocked_jobs(state);
    let blocked: BTreeMap<String, Job> = blocked.map(|job| (job.uuid.clone(), job)).collect();
    for job in blocked.values() {
        let is_known =
            |known: &Job| (known.state, &known.host_error) == (job.state, &job.host_error);
        if !recorded.get(&job.uuid).is_some_and(is_known) {
            news.push(job.clone());
        }
    }
    for known in recorded.values() {
        let is_placed =
            flynn_sched::JobId::parse(&*known.uuid).is_ok_and(|uuid| state.job(&uuid).is_some());
        if !is_placed && !blocked.contains_key(&known.uuid) && known.is_active() {
            let mut job = known.clone();
            if job.state == JobState::Blocked {
                job.host_error = None;
            }
            job.state = JobState::Down;
            job.updated_at = Some(now);
            news.push(job);
        }
    }
    news
}

/// Is the job over, lost, stopping, moving or outdated?
fn has_left(state: &ClusterState, job: &flynn_sched::Job) -> bool {
    let is_replaced = state
        .group(&job.group)
        .is_some_and(|group| !Arc::ptr_eq(&group.spec, &job.spec) && group.spec != job.spec);
    job.status.phase.is_final()
        || is_lost(state, job)
        || job.is_stopping
        || job.is_moving()
        || is_replaced
}

/// Gives each new job the lowest number that is free among the jobs of its type.
///
/// A job frees its number when it [`has_left`], so that its successor gets the same name. A one-off
/// job keeps its number until the cell forgets it.
fn with_names<'s>(
    mut jobs: Vec<(&'s flynn_sched::Job, Job)>,
    recorded: &BTreeMap<String, Job>,
    state: &'s ClusterState,
) -> impl Iterator<Item = Job> {
    // The jobs of one release and type are one group of the cell; each one-off job is a group of its own.
    fn numbered_with(job: &flynn_sched::Job) -> &str {
        let meta = &job.spec.metadata;
        match meta.get(META_TYPE).filter(|name| !name.is_empty()) {
            Some(_) => job.group.as_str(),
            None => meta.get(META_APP).map_or("", String::as_str),
        }
    }
    let mut taken: BTreeSet<(&str, u32)> = BTreeSet::new();
    for job in state.jobs() {
        let is_one_off = numbered_with(job) != job.group.as_str();
        if let Some(known) = recorded.get(job.id.as_str())
            && let Some((_, number)) = known.name.rsplit_once('.')
            && let Ok(number) = number.parse()
            && (is_one_off || !has_left(state, job))
        {
            taken.insert((numbered_with(job), number));
        }
    }
    jobs.sort_by(|(a, _), (b, _)| (a.placed_at_ms, &a.id).cmp(&(b.placed_at_ms, &b.id)));
    let mut next: BTreeMap<&str, u32> = BTreeMap::new();
    jobs.into_iter().map(move |(cell_job, mut job)| {
        let among = numbered_with(cell_job);
        let number = next.entry(among).or_insert(0);
        *number += 1;
        while taken.contains(&(among, *number)) {
            *number += 1;
        }
        let kind = if job.process_type.is_empty() {
            "run"
        } else {
            &job.process_type
        };
        job.name = format!("{kind}.{number}");
        job
    })
}

/// A process type that has too many jobs, or too few that are up.
pub(crate) struct Unsettled<'r> {
    pub(crate) name: &'r str,
    /// Do its jobs crash, or find no host?
    pub(crate) is_failing: bool,
}

/// The process types of a formation that do not have the jobs that it asks for.
pub(crate) fn unsettled<'r>(
    state: &ClusterState,
    release: &'r crate::model::Release,
    counts: &crate::model::Counts,
    up_since: &UpSince,
    now_ms: u64,
) -> impl Iterator<Item = Unsettled<'r>> {
    let observed = observe(state, None, release, &release.id, up_since, now_ms).new;
    release.processes.keys().filter_map(move |name| {
        let wanted = counts.get(name).copied().unwrap_or_default();
        let seen = observed.get(name);
        let wanted = wanted.saturating_mul(seen.map_or(1, |s| s.per_count));
        let is_failing = seen.is_some_and(|s| !s.failures.is_empty() || s.blocked.is_some());
        let is_settled = seen.map_or((0, 0), |s| (s.up, s.live)) == (wanted, wanted);
        (!is_settled).then_some(Unsettled { name, is_failing })
    })
}

#[cfg(test)]
mod tests;
