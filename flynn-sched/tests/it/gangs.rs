//! Jobs that start all together, or not at all.

use std::time::Duration;

use flynn_sched::{
    ClusterState, Group, GroupKind, Host, JobSpec, Placer, Proposal, Resources, Scheduler,
    SimCluster, Transaction,
    scheduler::{Agenda, SeededIds},
    sim::Behaviour,
    transaction::Change,
};

use crate::fixture::{group, group_id, host, host_id};

#[derive(Debug, Default)]
struct Gangs(Placer);

impl Scheduler for Gangs {
    fn name(&self) -> &'static str {
        "gangs"
    }

    fn schedule(&mut self, cell: &ClusterState, proposal: &mut Proposal<'_>) {
        for group in proposal.groups() {
            if let GroupKind::Batch { count, .. } = group.kind {
                let missing = count as usize - cell.jobs_of(&group.id).count();
                proposal.start_all(&group, missing, &self.0);
            }
        }
    }
}

#[test]
fn a_gang_without_room_takes_none_and_starts_when_there_is_some() {
    let cores = |count: u32| Resources {
        cpu_millis: (1000 * count).into(),
        ..Resources::default()
    };
    let cell = SimCluster::new(1);
    cell.join(Host::new(host_id("h1"), cores(4))).unwrap();
    for (name, count) in [("a", 3), ("b", 3), ("c", 1)] {
        let spec = JobSpec {
            request: cores(1),
            ..JobSpec::default()
        };
        let kind = GroupKind::Batch { count, retries: 0 };
        cell.put_group(Group {
            scheduler: Some("gangs".into()),
            ..Group::new(group_id(name), kind, spec)
        });
        let completes = Behaviour::Completes(Duration::from_secs(10));
        cell.behave(group_id(name), completes);
    }
    let mut gangs = Gangs::default();
    cell.run(&mut [&mut gangs], Duration::from_secs(5));
    assert_eq!(cell.counters().started, 4, "{}", cell.log());
    cell.run(&mut [&mut gangs], Duration::from_secs(10));
    assert_eq!(cell.counters().started, 7, "{}", cell.log());
}

#[test]
fn a_change_after_a_gang_has_a_guard_of_its_own() {
    #[derive(Debug)]
    struct GangAndOne;
    impl Scheduler for GangAndOne {
        fn name(&self) -> &'static str {
            "gangs"
        }

        fn schedule(&mut self, _: &ClusterState, proposal: &mut Proposal<'_>) {
            for group in proposal.groups() {
                proposal.start_all(&group, 2, &Placer::default());
                proposal.start(&group, 1, &Placer::default());
            }
        }
    }
    let cell = SimCluster::new(1);
    cell.join(host("h1", 100)).unwrap();
    cell.put_group(Group {
        scheduler: Some("gangs".into()),
        ..group("g", GroupKind::Service { count: 3 }, 1)
    });
    let mut ids = SeededIds::new(1);
    let round = Agenda::default().round(&mut GangAndOne, &cell.state(), 0, &mut ids);
    let is_guarded = |it: &Transaction| matches!(it.changes[0], Change::ExpectGroup { .. });
    assert_eq!(round.iter().map(is_guarded).collect::<Vec<_>>(), [true; 2]);
}
