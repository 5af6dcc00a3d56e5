//! When the cell noticed a fault, and when its capacity was back.

use std::time::Duration;

use crate::{
    cell::{Cell, Job},
    plan::{Fault, Harm, Plan},
};

/// Follows the cell through one experiment.
#[derive(Debug)]
pub(crate) struct Recovery {
    before: Cell,
    /// The jobs that serve no more, whatever the cell still says of them.
    harmed: Vec<Job>,
    /// The hosts whose daemons the fault kills.
    restarted: Vec<String>,
    /// The incarnations of those daemons. A dead daemon's lease shows its host as well for some more seconds.
    killed: Vec<u64>,
    fault: Fault,
    /// When the cell first told that a harmed job is not up.
    pub(crate) noticed: Option<Duration>,
    /// Since when each service has all its jobs; `None` while some are missing.
    pub(crate) back: Option<Duration>,
}

impl Recovery {
    /// All times count from the fault's beginning.
    pub(crate) fn new(before: Cell, plan: &Plan) -> Self {
        let harmed = match plan.fault {
            Fault::Latency | Fault::FullDisk | Fault::Clock => Vec::new(),
            _ => plan.jobs.iter().filter(|job| job.is_up).cloned().collect(),
        };
        let harms = plan.harms.iter();
        let restarted = harms.filter(|(_, harm)| matches!(harm, Harm::PowerOff | Harm::SkewClock));
        let mut recovery = Self {
            before: before.clone(),
            harmed,
            restarted: restarted.map(|(host, _)| host.clone()).collect(),
            killed: Vec::new(),
            fault: plan.fault,
            noticed: None,
            back: None,
        };
        recovery.expect_restarts(&before);
        recovery.see(Duration::ZERO, &before);
        recovery
    }

    /// The daemons that the restarted hosts have in this cell will not outlive the fault.
    pub(crate) fn expect_restarts(&mut self, cell: &Cell) {
        for host in &cell.hosts {
            if self.restarted.contains(&host.id) {
                self.killed.push(host.incarnation);
            }
        }
    }

    pub(crate) fn see(&mut self, now: Duration, cell: &Cell) {
        let is_reported_up = |job: &Job| cell.serving().any(|told| is_same_process(told, job));
        if !self.harmed.iter().all(is_reported_up) {
            self.noticed.get_or_insert(now);
        }
        let is_lacking = self.lacking(cell).any(|(_, is_capacity)| is_capacity);
        self.back = (!is_lacking).then(|| self.back.unwrap_or(now));
    }

    /// The fault has ended.
    pub(crate) fn end(&mut self, now: Duration, cell: &Cell) {
        // Jobs that were not killed serve again.
        if !matches!(self.fault, Fault::Monkey | Fault::Gorilla) {
            self.harmed.clear();
        }
        self.see(now, cell);
    }

    /// The first thing that has not recovered: the store, a host, a group or a database.
    pub(crate) fn outstanding(&self, cell: &Cell) -> Option<String> {
        if cell.is_stale {
            return Some("the store does not answer".to_owned());
        }
        if let Some(host) = cell.hosts.iter().find(|host| !host.is_well) {
            return Some(format!("{} is not well", host.id));
        }
        let mut hosts = cell.hosts.iter();
        if let Some(host) = hosts.find(|host| self.killed.contains(&host.incarnation)) {
            return Some(format!("the new daemon of {} has not joined", host.id));
        }
        if let Some((group, _)) = self.lacking(cell).next() {
            return Some(format!("{group} lacks jobs"));
        }
        // Their jobs are up long before they have caught up, and until then the next fault would be the second at once.
        let mut copies = cell.copies.iter();
        let (database, _) =
            copies.find(|(name, count)| self.before.copies.get(*name) > Some(*count))?;
        Some(format!("{database} lacks a copy"))
    }

    /// The groups that have fewer jobs than before, each with whether that counts as lost capacity.
    fn lacking<'c>(&'c self, cell: &'c Cell) -> impl Iterator<Item = (&'c str, bool)> {
        cell.groups.iter().filter_map(|(id, group)| {
            let had = self.before.up_in(id).count();
            // An autoscaler may have lowered the count meanwhile.
            let wanted = group.count.map_or(had, |count| had.min(count as usize));
            let is_harmed = |job: &Job| self.harmed.iter().any(|it| is_same_process(it, job));
            let has = cell.up_in(id).filter(|job| !is_harmed(job)).count();
            // In a group that runs on every host, the job of a lost host is not replaced.
            let is_capacity = group.count.is_some() || self.fault == Fault::Monkey;
            (has < wanted).then_some((&*group.name, is_capacity))
        })
    }
}

fn is_same_process(one: &Job, other: &Job) -> bool {
    (&one.id, one.restarts) == (&other.id, other.restarts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Planner;

    fn begin(fault: Fault) -> (Cell, Recovery) {
        let cell = Cell::of_test(&[("shop", 1), ("shop", 2)]);
        let plan = Plan {
            fault,
            target: String::new(),
            event: String::new(),
            harms: [].into(),
            jobs: vec![cell.jobs[0].clone()],
            hits_all_apps: false,
        };
        (cell.clone(), Recovery::new(cell, &plan))
    }

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_dead_job_is_missing_before_the_cell_knows_it() {
        let (mut cell, mut recovery) = begin(Fault::Gorilla);
        recovery.see(s(1), &cell);
        assert_eq!((recovery.noticed, recovery.back), (None, None));
        cell.jobs[0].is_up = false;
        cell.hosts[0].is_well = false;
        recovery.see(s(2), &cell);
        cell.jobs.push(Job {
            id: "new".to_owned(),
            ..cell.jobs[1].clone()
        });
        recovery.see(s(3), &cell);
        recovery.end(s(9), &cell);
        assert_eq!((recovery.noticed, recovery.back), (Some(s(2)), Some(s(3))));
        assert_eq!(recovery.outstanding(&cell).unwrap(), "host1 is not well");
    }

    #[test]
    fn a_job_that_was_started_again_in_place_counts() {
        let (mut cell, mut recovery) = begin(Fault::Monkey);
        recovery.end(s(1), &cell);
        assert_eq!(recovery.outstanding(&cell).unwrap(), "shop.web lacks jobs");
        cell.jobs[0].restarts = 1;
        recovery.see(s(2), &cell);
        assert_eq!(
            (recovery.back, recovery.outstanding(&cell)),
            (Some(s(2)), None)
        );
    }

    #[test]
    fn a_frozen_job_counts_again_when_the_fault_ends() {
        let (cell, mut recovery) = begin(Fault::Frozen);
        recovery.end(s(5), &cell);
        assert_eq!((recovery.noticed, recovery.back), (None, Some(s(5))));
    }

    #[test]
    fn a_database_has_recovered_when_it_has_all_its_copies_again() {
        let (mut cell, mut recovery) = begin(Fault::Clock);
        recovery.before.copies.insert("postgres".to_owned(), 3);
        cell.copies.insert("postgres".to_owned(), 2);
        assert_eq!(
            recovery.outstanding(&cell).unwrap(),
            "postgres lacks a copy"
        );
    }

    #[test]
    fn a_cell_has_not_recovered_while_its_store_is_silent() {
        let (mut cell, mut recovery) = begin(Fault::Frozen);
        cell.is_stale = true;
        recovery.end(s(5), &cell);
        let outstanding = recovery.outstanding(&cell);
        assert_eq!(outstanding.unwrap(), "the store does not answer");
    }

    #[test]
    fn the_lease_of_a_killed_daemon_does_not_count_for_its_successor() {
        let with_daemon = |incarnation: u64| -> Cell {
            let mut cell = Cell::of_test(&[]);
            cell.hosts[0].incarnation = incarnation;
            cell
        };
        let planner = Planner {
            apps: [].into(),
            radius: 100,
        };
        let plans = planner.plans(&with_daemon(1), Fault::Clock);
        let mut recovery = Recovery::new(with_daemon(1), &plans[0]);
        let waiting = "the new daemon of host1 has not joined";
        assert_eq!(recovery.outstanding(&with_daemon(1)).unwrap(), waiting);
        // The daemon with the wrong clock.
        recovery.expect_restarts(&with_daemon(2));
        assert_eq!(recovery.outstanding(&with_daemon(2)).unwrap(), waiting);
        assert_eq!(recovery.outstanding(&with_daemon(3)), None);
    }

    #[test]
    fn a_group_that_was_short_of_jobs_before_can_lose_more() {
        let (mut cell, mut recovery) = begin(Fault::Monkey);
        cell.groups.get_mut("shop").unwrap().count = Some(3);
        recovery.before = cell.clone();
        recovery.see(s(1), &cell);
        assert_eq!(recovery.back, None);
    }

    #[test]
    fn a_count_that_was_lowered_is_no_loss() {
        let (mut cell, mut recovery) = begin(Fault::Clock);
        cell.jobs.pop();
        cell.groups.get_mut("shop").unwrap().count = Some(1);
        recovery.see(s(1), &cell);
        assert_eq!(recovery.back, Some(Duration::ZERO));
    }
}
