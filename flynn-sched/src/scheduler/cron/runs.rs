//! The batch groups that are runs of cron groups, and their names.

use jiff::{Timestamp, civil::DateTime};

use crate::{ClusterState, Error, Group, GroupId, GroupKind, Result, group::Cron};

/// A run that the cell has.
#[derive(Debug)]
pub(super) struct Run<'s> {
    pub(super) group: &'s Group,
    pub(super) is_complete: bool,
    has_failed: bool,
}

/// Is the group a run?
pub(super) fn is_run(group: &Group) -> bool {
    group.owner == OWNER
}

/// The id of the cron group that this is a run of.
pub(super) fn timetable_of(run: &GroupId) -> Option<GroupId> {
    GroupId::parse(parse(run.as_str())?).ok()
}

/// The runs of a cron group, the oldest first: their ids sort by time.
pub(super) fn of<'s>(cell: &'s ClusterState, timetable: &GroupId) -> Vec<Run<'s>> {
    let prefix = format!("{timetable}.");
    let below = cell.groups_below(&prefix);
    let runs = below.filter(|group| is_run(group)).filter_map(|group| {
        let of = parse(group.id.as_str())?;
        let status = cell.group_status(&group.id);
        (of == timetable.as_str()).then(|| Run {
            group,
            is_complete: status.is_some_and(|status| status.is_complete),
            has_failed: status.is_some_and(|status| status.failed > 0),
        })
    });
    runs.collect()
}

/// The oldest runs that have ended, beyond what is to be kept.
pub(super) fn surplus<'r, 's>(cron: &Cron, runs: &'r [Run<'s>]) -> Vec<&'r Run<'s>> {
    let mut surplus = Vec::new();
    for (has_failed, keep) in [(false, cron.keep_succeeded), (true, cron.keep_failed)] {
        let is_it = |run: &&Run<'_>| run.is_complete && run.has_failed == has_failed;
        let mut ended: Vec<&Run<'_>> = runs.iter().filter(is_it).collect();
        let keep = usize::try_from(keep).unwrap_or(usize::MAX);
        ended.truncate(ended.len().saturating_sub(keep));
        surplus.append(&mut ended);
    }
    surplus
}

/// The batch group that is a run.
///
/// # Errors
///
/// [`Error::Invalid`] when the cron group's id is too long to have the time appended.
pub(super) fn new_run(group: &Group, cron: &Cron, due_ms: u64) -> Result<Group> {
    let stamp = i64::try_from(due_ms)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok())
        .map(|time| time.strftime(STAMP).to_string())
        .unwrap_or_default();
    let id = GroupId::parse(format!("{}.{stamp}", group.id)).map_err(|_| Error::Invalid {
        what: format!("group id {}", group.id),
        why: format!(
            "is too long for a cron group: its runs append the time, so use at most {} bytes",
            200 - STAMP_LEN
        ),
    })?;
    let kind = GroupKind::Batch {
        count: cron.count,
        retries: cron.retries,
    };
    Ok(Group {
        priority: group.priority,
        max_unavailable: group.max_unavailable,
        owner: OWNER.to_owned(),
        ..Group::new(id, kind, std::sync::Arc::clone(&group.spec))
    })
}

/// The cron group of a run.
fn parse(id: &str) -> Option<&str> {
    let (cron, stamp) = id.rsplit_once('.')?;
    DateTime::strptime(STAMP, stamp).is_ok().then_some(cron)
}

/// Who writes runs.
const OWNER: &str = "cron-scheduler";
const STAMP: &str = "%Y%m%dT%H%M%SZ";
/// The length of `.20261121T023000Z`.
const STAMP_LEN: usize = 17;
