//! Omni groups whose new job does not fit beside the old one.

use std::{sync::Arc, time::Duration};

use flynn_sched::{Constraint, Group, GroupKind, Phase, SimCluster, scheduler::ServiceScheduler};

use crate::fixture::{MIB, group, group_id, host};

/// A host of 100 MiB, of which `g` has 40 and `other` has 50.
fn cell(priority: u8) -> SimCluster {
    let cell = SimCluster::new(1);
    cell.join(host("a", 100)).unwrap();
    cell.put_group(group("other", GroupKind::Service { count: 1 }, 50));
    resize(&cell, priority, 40);
    cell
}

fn resize(cell: &SimCluster, priority: u8, mib: u64) {
    cell.put_group(Group {
        priority,
        ..group("g", GroupKind::Omni { per_host: 1 }, mib)
    });
    run(cell);
}

fn run(cell: &SimCluster) {
    cell.run(&mut [&mut ServiceScheduler::new()], Duration::from_secs(5));
}

/// The requests of the jobs of `g` that are up.
fn up_mib(cell: &SimCluster) -> Vec<u64> {
    let (state, id) = (cell.state(), group_id("g"));
    let jobs = state.jobs_of(&id);
    let up = jobs.filter(|job| job.status.phase == Phase::Up && !job.is_stopping);
    up.map(|job| job.spec.request.memory_bytes / MIB).collect()
}

#[test]
fn an_old_job_stays_until_its_successor_fits_in_its_place() {
    let cell = cell(Group::PRIORITY);
    resize(&cell, Group::PRIORITY, 70);
    assert_eq!(up_mib(&cell), [40], "{}", cell.log());
    let state = cell.state();
    let status = state.group_status(&group_id("g")).unwrap();
    assert_eq!(
        status.blocked.as_deref(),
        Some("host a: needs 70 MiB of memory, 50 MiB is free")
    );
    cell.remove_group(group_id("other"));
    run(&cell);
    assert_eq!(up_mib(&cell), [70], "{}", cell.log());
}

#[test]
fn the_old_job_of_an_important_group_stops_only_if_preemption_can_make_room() {
    let cell = cell(90);
    resize(&cell, 90, 101);
    assert_eq!(up_mib(&cell), [40], "{}", cell.log());
    assert_eq!(cell.counters().preempted, 0);
    resize(&cell, 90, 70);
    assert_eq!(up_mib(&cell), [70], "{}", cell.log());
}

#[test]
fn old_jobs_stay_while_the_group_matches_no_host() {
    let cell = cell(Group::PRIORITY);
    let mut group = group("g", GroupKind::Omni { per_host: 1 }, 40);
    let (key, value) = ("zone".to_owned(), "typo".to_owned());
    Arc::make_mut(&mut group.spec).constraints = vec![Constraint::Tag { key, value }];
    cell.put_group(group);
    run(&cell);
    assert_eq!(up_mib(&cell), [40], "{}", cell.log());
    let state = cell.state();
    let blocked = &state.group_status(&group_id("g")).unwrap().blocked;
    assert!(blocked.as_ref().unwrap().contains("zone"), "{blocked:?}");
}
