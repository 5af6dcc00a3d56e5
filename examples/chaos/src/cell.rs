//! Hosts and jobs, as far as experiments need them.

use std::collections::{BTreeMap, BTreeSet};

use flynn_controller::reconcile::{META_APP, META_APP_NAME, META_TYPE};
use flynn_sched::{ClusterState, GroupKind, Phase};
use serde::{Deserialize, Serialize};

/// The cell at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cell {
    pub(crate) hosts: Vec<Host>,
    /// The jobs that have not ended.
    pub(crate) jobs: Vec<Job>,
    /// The groups of long-running jobs, by id.
    pub(crate) groups: BTreeMap<String, Group>,
    /// For each replicated database, how many of its servers have joined and run; 0 while it takes no writes.
    pub(crate) copies: BTreeMap<String, usize>,
    /// The store has not answered for some seconds, so the other fields may be out of date.
    #[serde(default)]
    pub(crate) is_stale: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Host {
    pub(crate) id: String,
    pub(crate) addr: String,
    pub(crate) zone: Option<String>,
    pub(crate) is_voter: bool,
    /// It answers, and is healthy.
    pub(crate) is_well: bool,
    /// A number that its daemon draws at each start.
    pub(crate) incarnation: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) id: String,
    pub(crate) group: String,
    /// The id of its app; empty for a job of `flynn-host run`.
    pub(crate) app: String,
    pub(crate) host: String,
    /// It passes its checks, on a host that answers.
    pub(crate) is_up: bool,
    pub(crate) restarts: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Group {
    /// Such as `shop.web`.
    pub(crate) name: String,
    /// How many jobs it should have; `None` if it runs on every host.
    pub(crate) count: Option<u32>,
}

impl Cell {
    /// `voters` are the ids of the hosts that vote in the store.
    pub(crate) fn of(
        state: &ClusterState,
        voters: &BTreeSet<String>,
        copies: &BTreeMap<String, usize>,
    ) -> Self {
        let hosts = state.hosts().map(|host| Host {
            id: host.id().to_string(),
            addr: host.host.addr.clone(),
            zone: host.host.zone.clone(),
            is_voter: voters.contains(host.id().as_str()),
            is_well: host.lost_since_ms.is_none() && host.host.unhealthy.is_none(),
            incarnation: host.host.incarnation,
        });
        let jobs = state.jobs().filter(|job| !job.status.phase.is_final());
        let jobs = jobs.map(|job| Job {
            id: job.id.to_string(),
            group: job.group.to_string(),
            app: job.spec.metadata.get(META_APP).cloned().unwrap_or_default(),
            host: job.host.to_string(),
            is_up: job.status.phase == Phase::Up
                && state
                    .host(&job.host)
                    .is_some_and(|host| host.lost_since_ms.is_none()),
            restarts: job.status.restarts,
        });
        let groups = state.groups().filter_map(|group| {
            let count = match group.kind {
                GroupKind::Service { count } => Some(count),
                GroupKind::Omni { .. } => None,
                _ => return None,
            };
            let facts = &group.spec.metadata;
            let name = match (facts.get(META_APP_NAME), facts.get(META_TYPE)) {
                (Some(app), Some(process)) => format!("{app}.{process}"),
                _ => group.id.to_string(),
            };
            Some((group.id.to_string(), Group { name, count }))
        });
        Self {
            hosts: hosts.collect(),
            jobs: jobs.collect(),
            groups: groups.collect(),
            copies: copies.clone(),
            is_stale: false,
        }
    }

    /// The long-running jobs that are up.
    pub(crate) fn serving(&self) -> impl Iterator<Item = &Job> {
        let jobs = self.jobs.iter();
        jobs.filter(|job| job.is_up && self.groups.contains_key(&job.group))
    }

    /// The jobs of a group that are up.
    pub(crate) fn up_in<'c>(&'c self, group: &'c str) -> impl Iterator<Item = &'c Job> {
        self.serving().filter(move |job| job.group == group)
    }

    /// The first database that has fewer copies than hosts that run its servers.
    pub(crate) fn degraded_database(&self) -> Option<&str> {
        let (name, _) = self.copies.iter().find(|(name, copies)| {
            // The jobs of `redis.redis` run the servers of each `redis-NAME`.
            let kind = name.split('-').next().unwrap_or_default();
            let servers = format!("{kind}.{kind}");
            let jobs = self.serving();
            let jobs = jobs.filter(|job| self.groups[&job.group].name == servers);
            let hosts: BTreeSet<_> = jobs.map(|job| &job.host).collect();
            **copies < hosts.len()
        })?;
        Some(name)
    }
}

#[cfg(test)]
impl Cell {
    /// Three voters in the zones a, b and c, with jobs that are up: each an app and the number of its host.
    pub(crate) fn of_test(jobs: &[(&str, u8)]) -> Self {
        let mut cell = Self::default();
        for (n, zone) in (1..).zip(["a", "b", "c"]) {
            cell.hosts.push(Host {
                id: format!("host{n}"),
                addr: format!("10.0.0.{n}"),
                zone: Some(zone.to_owned()),
                is_voter: true,
                is_well: true,
                incarnation: 0,
            });
        }
        for (n, (app, host)) in jobs.iter().enumerate() {
            let group = cell.groups.entry((*app).to_owned()).or_default();
            group.name = format!("{app}.web");
            *group.count.get_or_insert(0) += 1;
            cell.jobs.push(Job {
                id: format!("job{n}"),
                group: (*app).to_owned(),
                app: (*app).to_owned(),
                host: format!("host{host}"),
                is_up: true,
                restarts: 0,
            });
        }
        cell
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_is_degraded_unless_each_host_with_its_job_has_a_copy() {
        // During a deployment, a host has two jobs.
        let mut cell = Cell::of_test(&[("redis", 1), ("redis", 2), ("redis", 3), ("redis", 3)]);
        cell.groups.get_mut("redis").unwrap().name = "redis.redis".to_owned();
        // This database was stopped.
        cell.copies.insert("postgres".to_owned(), 0);
        cell.copies.insert("redis-a-b".to_owned(), 3);
        assert_eq!(cell.degraded_database(), None);
        cell.copies.insert("redis-a-b".to_owned(), 2);
        assert_eq!(cell.degraded_database(), Some("redis-a-b"));
    }
}
