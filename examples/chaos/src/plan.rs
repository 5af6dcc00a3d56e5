//! What a fault may hit. Plans are data: they are checked against the blast radius, and can be shown, before anything is harmed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cell::{Cell, Host, Job};

/// A kind of experiment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
    /// Kill one job of an app.
    Monkey,
    /// Take the power from all hosts of a zone.
    Gorilla,
    /// Cut a host off from the other hosts.
    SplitBrain,
    /// Let a host hear nothing from the other hosts, which still hear it.
    OneWay,
    /// Let the routers delay each request to an app.
    Latency,
    /// Fill the disk of a host.
    FullDisk,
    /// Stop all processes of a host for a while.
    Frozen,
    /// Put the clock of a host's daemon an hour ahead.
    Clock,
    /// Stop each part of the platform on all hosts, one part after the other.
    Parts,
}

impl Fault {
    /// As on the command line.
    pub(crate) fn name(self) -> String {
        let value = clap::ValueEnum::to_possible_value(&self);
        value.map(|it| it.get_name().to_owned()).unwrap_or_default()
    }
}

/// The meta key of an app that has opted out.
pub(crate) const OPTED_OUT: &str = "flynn-chaos-opt-out";

/// What an agent does to its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Harm {
    KillJob(String),
    FreezeJobs(Vec<String>),
    FreezeDaemon,
    FreezeHost,
    PowerOff,
    Cut {
        peers: Vec<String>,
        is_one_way: bool,
    },
    FillDisk,
    SkewClock,
}

/// One experiment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) fault: Fault,
    /// The app, host, zone or part, as `--target` names it.
    pub(crate) target: String,
    /// What happens, as the report tells it: `host2 died`.
    pub(crate) event: String,
    /// By host. Empty for a delay, which the routers do.
    pub(crate) harms: BTreeMap<String, Harm>,
    /// The jobs that stop serving, or might.
    pub(crate) jobs: Vec<Job>,
    /// No app can work without the target, so requests may fail.
    pub(crate) hits_all_apps: bool,
}

/// An app, as far as plans need it.
#[derive(Debug, Clone, Default)]
pub(crate) struct App {
    pub(crate) name: String,
    pub(crate) is_platform: bool,
    pub(crate) is_opted_out: bool,
    pub(crate) is_probed: bool,
}

/// Makes plans, and refuses those that would do too much harm.
#[derive(Debug)]
pub(crate) struct Planner {
    /// By id.
    pub(crate) apps: BTreeMap<String, App>,
    /// The blast radius: the largest share of the hosts, and of the jobs of any process type, that a plan may hit. In percent.
    pub(crate) radius: u8,
}

/// The part that is no app: the daemons of the hosts, with the store and DNS.
const DAEMONS: &str = "daemons";
/// The parts that running apps do not need.
const NOT_NEEDED: [&str; 4] = ["controller", "scheduler", "receive", "dashboard"];

impl Planner {
    /// A plan for each target that this fault could have.
    pub(crate) fn plans(&self, cell: &Cell, fault: Fault) -> Vec<Plan> {
        let hosts = cell.hosts.iter();
        let each_host = |event: &str, harm: &dyn Fn(&Host) -> Harm| {
            let plan = |host: &Host| {
                let event = format!("{} {event}", host.id);
                on_hosts(cell, fault, &host.id, event, &[host], &harm(host))
            };
            hosts.clone().map(plan).collect()
        };
        let cut = |host: &Host, is_one_way| {
            let others = hosts.clone().filter(|other| other.id != host.id);
            let peers = others.map(|other| other.addr.clone()).collect();
            Harm::Cut { peers, is_one_way }
        };
        match fault {
            Fault::Monkey => self.monkeys(cell),
            Fault::Gorilla => gorillas(cell),
            Fault::SplitBrain => {
                each_host("was cut off from the other hosts", &|it| cut(it, false))
            }
            Fault::OneWay => each_host("stopped hearing the other hosts", &|it| cut(it, true)),
            Fault::Latency => self.delays(cell),
            Fault::FullDisk => each_host("ran out of disk space", &|_| Harm::FillDisk),
            Fault::Frozen => each_host("froze", &|_| Harm::FreezeHost),
            Fault::Clock => each_host("had its clock put an hour ahead", &|_| Harm::SkewClock),
            Fault::Parts => self.parts(cell),
        }
    }

    /// Says why a plan must not be carried out, if it must not.
    pub(crate) fn check(&self, cell: &Cell, plan: &Plan) -> Result<(), String> {
        let all = &cell.jobs;
        for job in if plan.hits_all_apps { all } else { &plan.jobs } {
            match self.apps.get(&job.app) {
                Some(app) if app.is_opted_out => return Err(format!("{} has opted out", app.name)),
                Some(_) => {}
                None => {
                    return Err(format!(
                        "{} runs a job of no app that you can see",
                        job.host
                    ));
                }
            }
        }
        match plan.fault {
            Fault::Parts if plan.hits_all_apps && self.radius < 100 => {
                Err("apps need it; --radius 100 allows that".to_owned())
            }
            Fault::Parts | Fault::Latency => Ok(()),
            Fault::Monkey => self.check_jobs(cell, plan),
            _ => self
                .check_hosts(cell, plan)
                .and_then(|()| self.check_jobs(cell, plan)),
        }
    }

    fn check_hosts(&self, cell: &Cell, plan: &Plan) -> Result<(), String> {
        let voters = cell.hosts.iter().filter(|host| host.is_voter);
        let hit = voters.clone();
        let hit = hit.filter(|host| plan.harms.contains_key(&host.id)).count();
        let (voters, hosts) = (voters.count(), cell.hosts.len());
        if plan.harms.len() == hosts || (hit > 0 && hit * 2 >= voters) {
            return Err("the other hosts would have no majority; add servers or zones".to_owned());
        }
        self.check_share(plan.harms.len(), hosts, "hosts")
    }

    fn check_jobs(&self, cell: &Cell, plan: &Plan) -> Result<(), String> {
        for (id, group) in &cell.groups {
            let hit = plan.jobs.iter();
            let hit = hit.filter(|job| job.is_up && job.group == *id).count();
            let all = cell.up_in(id).count();
            self.check_share(hit, all, &format!("jobs of {}", group.name))?;
        }
        Ok(())
    }

    fn check_share(&self, hit: usize, all: usize, what: &str) -> Result<(), String> {
        match (hit * 100).div_ceil(all.max(1)) {
            share if share <= self.radius.into() => Ok(()),
            share => Err(format!(
                "it would hit {hit} of {all} {what}; --radius {share} allows that"
            )),
        }
    }

    fn monkeys(&self, cell: &Cell) -> Vec<Plan> {
        let plan = |job: &Job| {
            let app = self.apps.get(&job.app).filter(|app| !app.is_platform)?;
            let unmeasured = if app.is_probed {
                ""
            } else {
                ", whose requests are not measured,"
            };
            Some(Plan {
                fault: Fault::Monkey,
                target: app.name.clone(),
                event: format!(
                    "a job of {}{unmeasured} was killed on {}",
                    app.name, job.host
                ),
                harms: [(job.host.clone(), Harm::KillJob(job.id.clone()))].into(),
                jobs: vec![job.clone()],
                hits_all_apps: false,
            })
        };
        cell.serving().filter_map(plan).collect()
    }

    fn delays(&self, cell: &Cell) -> Vec<Plan> {
        let probed = self.apps.iter().filter(|(_, app)| app.is_probed);
        let plan = |(id, app): (&String, &App)| Plan {
            fault: Fault::Latency,
            target: app.name.clone(),
            event: format!("the routers slowed {} down", app.name),
            harms: BTreeMap::new(),
            jobs: jobs_of(cell, |job| job.app == *id),
            hits_all_apps: false,
        };
        probed.map(plan).collect()
    }

    fn parts(&self, cell: &Cell) -> Vec<Plan> {
        let running: BTreeSet<&String> = cell.serving().map(|job| &job.app).collect();
        let parts = self.apps.iter();
        let parts = parts.filter(|(id, app)| app.is_platform && running.contains(id));
        let plan = |(id, app): (&String, &App)| {
            let jobs = jobs_of(cell, |job| job.app == *id);
            let mut by_host = BTreeMap::<String, Vec<String>>::new();
            for job in &jobs {
                let ids = by_host.entry(job.host.clone()).or_default();
                ids.push(job.id.clone());
            }
            let harms = by_host.into_iter();
            let harms = harms.map(|(host, jobs)| (host, Harm::FreezeJobs(jobs)));
            Plan {
                fault: Fault::Parts,
                target: app.name.clone(),
                event: format!("every copy of {} stopped", app.name),
                harms: harms.collect(),
                jobs,
                hits_all_apps: !NOT_NEEDED.contains(&&*app.name),
            }
        };
        let mut plans: Vec<Plan> = parts.map(plan).collect();
        plans.sort_by_key(|plan| (plan.hits_all_apps, plan.target.clone()));
        let hosts = cell.hosts.iter();
        let harms = hosts.map(|host| (host.id.clone(), Harm::FreezeDaemon));
        plans.push(Plan {
            fault: Fault::Parts,
            target: DAEMONS.to_owned(),
            event: "every host's daemon stopped, with the store and DNS,".to_owned(),
            harms: harms.collect(),
            jobs: Vec::new(),
            hits_all_apps: true,
        });
        plans
    }
}

/// A host without a zone is a zone by itself.
fn gorillas(cell: &Cell) -> Vec<Plan> {
    let mut zones = BTreeMap::<&str, Vec<&Host>>::new();
    for host in &cell.hosts {
        let zone = host.zone.as_ref().unwrap_or(&host.id);
        zones.entry(zone).or_default().push(host);
    }
    let plan = |(zone, hosts): (&str, Vec<&Host>)| {
        let names: Vec<&str> = hosts.iter().map(|host| &*host.id).collect();
        let event = match names == [zone] {
            true => format!("{zone} died"),
            false => format!("zone {zone} ({}) died", names.join(", ")),
        };
        on_hosts(cell, Fault::Gorilla, zone, event, &hosts, &Harm::PowerOff)
    };
    zones.into_iter().map(plan).collect()
}

fn on_hosts(
    cell: &Cell,
    fault: Fault,
    target: &str,
    event: String,
    hosts: &[&Host],
    harm: &Harm,
) -> Plan {
    let harms = hosts.iter().map(|host| (host.id.clone(), harm.clone()));
    let harms: BTreeMap<_, _> = harms.collect();
    Plan {
        fault,
        target: target.to_owned(),
        event,
        jobs: jobs_of(cell, |job| harms.contains_key(&job.host)),
        harms,
        hits_all_apps: false,
    }
}

fn jobs_of(cell: &Cell, is_hit: impl Fn(&Job) -> bool) -> Vec<Job> {
    let jobs = cell.jobs.iter();
    jobs.filter(|job| is_hit(job)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For each plan its target, and why it is refused.
    fn verdicts(cell: &Cell, fault: Fault, radius: u8) -> Vec<String> {
        let app = |name: &str| App {
            name: name.to_owned(),
            is_platform: ["router", "controller"].contains(&name),
            is_opted_out: name == "bank",
            is_probed: true,
        };
        let apps = ["shop", "bank", "router", "controller"];
        let apps = apps.map(|name| (name.to_owned(), app(name))).into();
        let planner = Planner { apps, radius };
        let verdict = |plan: &Plan| match planner.check(cell, plan) {
            Ok(()) => plan.target.clone(),
            Err(why) => format!("{}: {why}", plan.target),
        };
        planner.plans(cell, fault).iter().map(verdict).collect()
    }

    #[test]
    fn no_fault_hits_an_app_that_has_opted_out() {
        let cell = Cell::of_test(&[("bank", 1), ("bank", 2), ("router", 3)]);
        let refused = |target: &str| format!("{target}: bank has opted out");
        assert_eq!(
            verdicts(&cell, Fault::Monkey, 100),
            ["bank"; 2].map(refused)
        );
        assert_eq!(verdicts(&cell, Fault::Latency, 100)[0], refused("bank"));
        assert_eq!(
            verdicts(&cell, Fault::Parts, 100),
            ["router", "daemons"].map(refused)
        );
        let gorillas = verdicts(&cell, Fault::Gorilla, 100);
        assert_eq!(gorillas, [refused("a"), refused("b"), "c".to_owned()]);
    }

    #[test]
    fn a_host_with_a_job_of_an_unknown_app_is_spared() {
        let cell = Cell::of_test(&[("hidden", 1)]);
        let refusal = "host1: host1 runs a job of no app that you can see";
        assert_eq!(
            verdicts(&cell, Fault::Frozen, 100),
            [refusal, "host2", "host3"]
        );
    }

    #[test]
    fn the_radius_bounds_jobs_and_hosts() {
        let cell = Cell::of_test(&[("shop", 1), ("shop", 1), ("shop", 2)]);
        let refusal = "host1: it would hit 2 of 3 jobs of shop.web; --radius 67 allows that";
        assert_eq!(
            verdicts(&cell, Fault::FullDisk, 50),
            [refusal, "host2", "host3"]
        );
        assert_eq!(verdicts(&cell, Fault::FullDisk, 67)[0], "host1");
        assert_eq!(verdicts(&cell, Fault::Monkey, 34), ["shop"; 3]);
        let refusal = "host3: it would hit 1 of 3 hosts; --radius 34 allows that";
        assert_eq!(verdicts(&cell, Fault::FullDisk, 33)[2], refusal);
    }

    #[test]
    fn no_radius_takes_the_majority_of_the_voters() {
        let mut cell = Cell::of_test(&[]);
        cell.hosts[1].zone = Some("a".to_owned());
        let refusal = "a: the other hosts would have no majority; add servers or zones";
        assert_eq!(verdicts(&cell, Fault::Gorilla, 100), [refusal, "c"]);
    }

    #[test]
    fn parts_that_apps_need_are_stopped_only_with_the_whole_radius() {
        let cell = Cell::of_test(&[("router", 1), ("controller", 1), ("shop", 1)]);
        assert_eq!(
            verdicts(&cell, Fault::Parts, 100),
            ["controller", "router", "daemons"]
        );
        let refusal = "router: apps need it; --radius 100 allows that";
        assert_eq!(
            verdicts(&cell, Fault::Parts, 99)[..2],
            ["controller", refusal]
        );
    }
}
