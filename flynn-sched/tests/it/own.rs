//! What the first scheduler of a newcomer meets.

use std::time::Duration;

use flynn_sched::{
    ClusterState, Group, GroupKind, GroupStatus, Host, JobSpec, Placer, Proposal, Resources,
    Scheduler, SimCluster, spec::RestartPolicy, transaction::Change,
};

use crate::fixture::{group_id, host_id};

#[test]
fn a_host_does_not_restart_the_job_of_a_batch() {
    assert_eq!(batch().spec.restart, RestartPolicy::Never);
}

#[test]
fn a_batch_stays_complete_in_whichever_order_it_is_started_and_noted() {
    fn start(cell: &ClusterState, group: &Group, proposal: &mut Proposal<'_>) {
        let missing = 1 - cell.jobs_of(&group.id).count();
        proposal.start(group, missing, &Placer::default());
    }
    fn note(cell: &ClusterState, group: &Group, proposal: &mut Proposal<'_>) {
        let is_complete = cell
            .jobs_of(&group.id)
            .any(|job| job.status.phase.is_final());
        let status = GroupStatus {
            is_complete,
            ..GroupStatus::default()
        };
        proposal.note(group, status);
    }
    for steps in [[start as Step, note], [note, start]] {
        let cell = run(steps.into());
        assert_eq!(cell.counters().livelocks, 0, "{}", cell.log());
        assert!(
            cell.log().ends_with("report is complete\n"),
            "{}",
            cell.log()
        );
    }
}

#[test]
fn the_log_says_why_a_scheduler_does_not_come_to_rest() {
    let cell = run(vec![|_, group, proposal| {
        let job = proposal.new_job(group, host_id("unknown"));
        proposal.change(&group.id, Change::Start(job.into()));
    }]);
    let log = cell.log();
    let last = log.lines().last().unwrap();
    assert!(
        last.contains("not come to rest") && last.contains("unknown"),
        "{log}"
    );
}

type Step = fn(&ClusterState, &Group, &mut Proposal<'_>);

#[derive(Debug)]
struct Steps(Vec<Step>);

impl Scheduler for Steps {
    fn name(&self) -> &'static str {
        "own"
    }

    fn schedule(&mut self, cell: &ClusterState, proposal: &mut Proposal<'_>) {
        for group in proposal.groups() {
            for step in &self.0 {
                step(cell, &group, proposal);
            }
        }
    }
}

fn batch() -> Group {
    let kind = GroupKind::Batch {
        count: 1,
        retries: 0,
    };
    Group {
        scheduler: Some("own".into()),
        ..Group::new(group_id("report"), kind, JobSpec::default())
    }
}

fn run(steps: Vec<Step>) -> SimCluster {
    let cell = SimCluster::new(1);
    cell.join(Host::new(host_id("h1"), Resources::default()))
        .unwrap();
    cell.put_group(batch());
    cell.run(&mut [&mut Steps(steps)], Duration::from_secs(60));
    cell
}
