//! Predicts the effect of a change by running the real schedulers on a copy of the cell.
//!
//! | sentence | what is imagined |
//! |---|---|
//! | `lose host h3`, `lose zone b` | these hosts vanish |
//! | `drain host h1`, `drain zone b` | these hosts give their jobs away |
//! | `add 10 hosts like h1` | more hosts of that size, in that zone |
//! | `scale shop.web to 200` | a group has another count; an app with one process type needs no `.web` |

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use flynn_sched::{
    ClusterState, Group, GroupKind, Host, HostId, JobId, Resources, Scheduler, Transaction,
    placement::HostState, snapshot::run_to_rest,
};
use serde::Serialize;

use super::{APP, TYPE, is_live, name};
use crate::{Error, Result};

/// What would become of a cell's jobs. Its [`Display`](fmt::Display) is a report for a person.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Outcome {
    /// What was imagined, sentence by sentence.
    pub r#if: Vec<String>,
    /// The jobs that would move, start or stop.
    pub jobs: Vec<Moved>,
    /// The groups that would have fewer jobs than they should.
    pub unplaced: Vec<Unplaced>,
    /// How full the cell is.
    pub before: Fullness,
    /// How full it would be.
    pub after: Fullness,
}

/// Jobs of one group that would all fare the same.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Moved {
    /// The group's display name.
    pub group: String,
    /// Where they are; `None`: they would be new.
    pub from: Option<HostId>,
    /// Where others would take their place; `None`: nowhere.
    pub to: Option<HostId>,
    /// How many.
    pub jobs: u32,
}

/// A group that would have fewer jobs than it should.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Unplaced {
    /// The group's display name.
    pub group: String,
    /// How many jobs would be missing.
    pub missing: u32,
    /// How many are missing now.
    pub missing_before: u32,
    /// Why, in one sentence.
    pub why: String,
}

/// What is promised to jobs on the hosts that take any.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Fullness {
    /// How many hosts take jobs.
    pub hosts: usize,
    /// The share of their processors that is promised.
    pub cpu_percent: u64,
    /// The share of their memory that is promised.
    pub memory_percent: u64,
}

/// What would become of the jobs of `state` if the sentences of `text`, separated by `;`, came true one after the other.
///
/// Give the schedulers that run on the real cell, the most important first, and the time in milliseconds since the Unix
/// epoch.
///
/// # Errors
///
/// [`Error::Invalid`] when a sentence cannot be read, or names what is not in the cell.
pub fn what_if(
    state: &ClusterState,
    text: &str,
    now_ms: u64,
    schedulers: &mut [Box<dyn Scheduler>],
) -> Result<Outcome> {
    let sentences = text.split(';').map(str::trim);
    let sentences: Vec<&str> = sentences.filter(|part| !part.is_empty()).collect();
    let mut imagined = state.clone();
    for sentence in &sentences {
        imagined = imagine(&imagined, sentence, now_ms)?;
    }
    let schedulers = schedulers.iter_mut();
    let mut schedulers: Vec<_> = schedulers
        .map(|scheduler| &mut **scheduler as &mut dyn Scheduler)
        .collect();
    let after = run_to_rest(&imagined, now_ms, HORIZON, &mut schedulers);
    let after = after.ok_or_else(|| invalid(text, "the schedulers would never come to rest"))?;
    Ok(Outcome {
        r#if: sentences.into_iter().map(str::to_owned).collect(),
        jobs: moved(state, &after),
        unplaced: unplaced(state, &after),
        before: Fullness::of(state),
        after: Fullness::of(&after),
    })
}

fn invalid(sentence: &str, why: impl Into<String>) -> Error {
    Error::invalid(format!("{sentence:?}"), why)
}

/// The cell right after this, before any scheduler has seen it.
fn imagine(state: &ClusterState, sentence: &str, now_ms: u64) -> Result<ClusterState> {
    let wrong = |why: String| invalid(sentence, why);
    let words: Vec<&str> = sentence.split_whitespace().collect();
    match words[..] {
        ["lose", kind @ ("host" | "zone"), name] => {
            let lost = hosts(state, kind, name).map_err(wrong)?;
            let lose = |state: ClusterState, host: Arc<Host>| state.host_lost(&host.id, now_ms);
            Ok(lost.into_iter().fold(state.clone(), lose))
        }
        ["drain", kind @ ("host" | "zone"), name] => {
            let mut drained = state.clone();
            for host in hosts(state, kind, name).map_err(wrong)? {
                let mut host = Host::clone(&host);
                host.is_draining = true;
                drained = drained.host_joined(host, now_ms)?;
            }
            Ok(drained)
        }
        ["add", count, "host" | "hosts", "like", name] => {
            let count = count.parse().ok().filter(|count| *count <= MAX_ADDED);
            let count = count.ok_or_else(|| wrong(format!("say a number up to {MAX_ADDED}")))?;
            let like = hosts(state, "host", name).map_err(wrong)?;
            let like = like.first().expect("no host is an error");
            let mut larger = state.clone();
            let ids = (1..).filter_map(|n: u32| HostId::parse(format!("new{n}")).ok());
            for id in ids.filter(|id| state.host(id).is_none()).take(count) {
                let host = Host {
                    addr: format!("{id}.example"),
                    id,
                    is_draining: false,
                    drain_by_ms: None,
                    unhealthy: None,
                    ..Host::clone(like)
                };
                larger = larger.host_joined(host, now_ms)?;
            }
            Ok(larger)
        }
        ["scale", name, "to", count] => {
            let count = count.parse().ok();
            let count = count.ok_or_else(|| wrong("the count is not a number".to_owned()))?;
            let mut group = Group::clone(find_group(state, name).map_err(wrong)?);
            match &mut group.kind {
                GroupKind::Service { count: number }
                | GroupKind::Omni { per_host: number }
                | GroupKind::Batch { count: number, .. } => *number = count,
                _ => return Err(wrong(format!("{name} has no count"))),
            }
            let scaled = state.apply(&Transaction::on(state).put_group(group))?;
            Ok(scaled.state)
        }
        _ => Err(wrong(SENTENCES.to_owned())),
    }
}

/// The host or the hosts of the zone that are called so and are not lost.
fn hosts(state: &ClusterState, kind: &str, name: &str) -> Result<Vec<Arc<Host>>, String> {
    let name_of = |host: &HostState| match kind {
        "zone" => host.host.zone.clone(),
        _ => Some(host.host.id.to_string()),
    };
    let there = state.hosts().filter(|host| host.lost_since_ms.is_none());
    let (found, others): (Vec<_>, Vec<_>) =
        there.partition(|host| name_of(host).as_deref() == Some(name));
    if found.is_empty() {
        let names: BTreeSet<String> = others.into_iter().filter_map(name_of).collect();
        let names = Vec::from_iter(names).join(", ");
        return Err(format!("there is no {kind} {name}, but these: {names}"));
    }
    Ok(found.iter().map(|host| Arc::clone(&host.host)).collect())
}

/// The group of this name, of this id, or the only one of the app. An app's name does not stand for its crons and one-off jobs.
fn find_group<'s>(state: &'s ClusterState, wanted: &str) -> Result<&'s Group, String> {
    let is_meant = |group: &&Arc<Group>| {
        let metadata = &group.spec.metadata;
        let is_one_off = metadata.get(TYPE).is_some_and(String::is_empty);
        let is_of_app = metadata.get(APP).is_some_and(|app| app == wanted);
        group.id.as_str() == wanted || name(group) == wanted || (is_of_app && !is_one_off)
    };
    let found: Vec<&Arc<Group>> = state.groups().filter(is_meant).collect();
    match found[..] {
        [group] => Ok(group),
        [] => Err(format!("there is no group {wanted}")),
        _ => {
            let names = found.iter().map(|group| match name(group) {
                same if same == wanted => group.id.to_string(),
                other => other,
            });
            let names: Vec<String> = names.collect();
            Err(format!("{wanted} may be any of {}", names.join(", ")))
        }
    }
}

/// The jobs of each group that serve, or will, on hosts that are there.
fn serving(state: &ClusterState) -> BTreeMap<String, BTreeMap<&JobId, &HostId>> {
    let mut groups: BTreeMap<String, BTreeMap<&JobId, &HostId>> = BTreeMap::new();
    for group in state.groups() {
        let jobs = state.jobs_of(&group.id).filter(|job| is_live(state, job));
        let serving = groups.entry(name(group)).or_default();
        serving.extend(jobs.map(|job| (&job.id, &job.host)));
    }
    groups
}

fn moved(before: &ClusterState, after: &ClusterState) -> Vec<Moved> {
    let (before, after) = (serving(before), serving(after));
    let none = BTreeMap::new();
    let without = |jobs: &BTreeMap<&JobId, &HostId>, known: &BTreeMap<&JobId, &HostId>| {
        let new = jobs.iter().filter(|(id, _)| !known.contains_key(*id));
        let mut hosts: Vec<HostId> = new.map(|(_, host)| HostId::clone(host)).collect();
        hosts.sort();
        hosts
    };
    let mut counts = BTreeMap::new();
    for (group, new) in &after {
        let old = before.get(group).unwrap_or(&none);
        let (gone, started) = (without(old, new), without(new, old));
        for n in 0..gone.len().max(started.len()) {
            let way = (group.clone(), gone.get(n).cloned(), started.get(n).cloned());
            *counts.entry(way).or_insert(0) += 1;
        }
    }
    let moved = counts.into_iter().map(|((group, from, to), jobs)| Moved {
        group,
        from,
        to,
        jobs,
    });
    moved.collect()
}

fn unplaced(before: &ClusterState, after: &ClusterState) -> Vec<Unplaced> {
    let groups = after.groups().filter_map(|group| {
        let status = after.group_status(&group.id)?;
        (status.missing > 0).then(|| Unplaced {
            group: name(group),
            missing: status.missing,
            missing_before: before.group_status(&group.id).map_or(0, |it| it.missing),
            why: status.blocked.clone().unwrap_or_default(),
        })
    });
    groups.collect()
}

impl Fullness {
    fn of(state: &ClusterState) -> Self {
        let hosts: Vec<&HostState> = state.hosts().filter(|host| host.is_schedulable()).collect();
        let percent = |amount: fn(&Resources) -> u64| {
            let sum = |of: &dyn Fn(&HostState) -> u64| {
                hosts.iter().map(|host| u128::from(of(host))).sum::<u128>()
            };
            let all = sum(&|host| amount(&host.host.capacity));
            let promised = sum(&|host| amount(&host.promised));
            u64::try_from(promised * 100 / all.max(1)).unwrap_or(u64::MAX)
        };
        Self {
            hosts: hosts.len(),
            cpu_percent: percent(|it| it.cpu_millis),
            memory_percent: percent(|it| it.memory_bytes),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "If you {}:", self.r#if.join("; "))?;
        if self.jobs.is_empty() {
            writeln!(f, "  no job moves, starts or stops")?;
        }
        for moved in &self.jobs {
            let (group, jobs) = (&moved.group, moved.jobs);
            match (&moved.from, &moved.to) {
                (Some(from), Some(to)) => writeln!(f, "  {group}: {jobs} from {from} to {to}")?,
                (None, Some(to)) => writeln!(f, "  {group}: {jobs} more on {to}")?,
                (Some(from), None) => writeln!(f, "  {group}: {jobs} fewer on {from}")?,
                (None, None) => {}
            }
        }
        for it in &self.unplaced {
            let (group, missing, before) = (&it.group, it.missing, it.missing_before);
            writeln!(
                f,
                "  {group}: {missing} without a place ({before} now): {}",
                it.why
            )?;
        }
        let (now, then) = (&self.before, &self.after);
        let hosts = if then.hosts == 1 { "host" } else { "hosts" };
        writeln!(
            f,
            "Promised to jobs: {} % of the CPU ({} % now), {} % of the memory ({} % now), on {} {hosts} ({} now).",
            then.cpu_percent,
            now.cpu_percent,
            then.memory_percent,
            now.memory_percent,
            then.hosts,
            now.hosts
        )
    }
}

/// Longer than the graces that schedulers give, shorter than the time after which they forget a host.
const HORIZON: Duration = Duration::from_secs(300);
const MAX_ADDED: usize = 10_000;
const SENTENCES: &str = "say `lose zone b`, `lose host h1`, `drain host h1`, `add 10 hosts like h1` or `scale shop.web to 200`";
