//! The map: zones, their hosts, and the jobs on each that the person may see.

use std::collections::BTreeMap;

use askama::Template;
use flynn_controller::model::{HostSummary, Place, Role};
use futures::try_join;

use super::{Page, page};
use crate::{
    person::Person,
    words::{self, State},
};

#[derive(Template)]
#[template(path = "hosts.html")]
struct Hosts {
    me: Person,
    zones: BTreeMap<Option<String>, Vec<Host>>,
    has_plots: bool,
}

struct Host {
    summary: HostSummary,
    state: State,
    promised_cpu_millis: u64,
    promised_memory_bytes: u64,
    /// The count of jobs, by whether the app is the platform's, and its name.
    jobs: BTreeMap<(bool, String), usize>,
}

pub(super) async fn show(me: Person) -> Page {
    let client = &me.client;
    let (hosts, all_jobs, apps) = try_join!(client.hosts(), client.active_jobs(), client.apps())?;
    let apps: BTreeMap<_, _> = apps.iter().map(|app| (&app.id, app)).collect();
    let mut zones = BTreeMap::<_, Vec<_>>::new();
    for summary in hosts {
        let mut jobs = BTreeMap::new();
        let here = all_jobs.iter().filter(|job| job.host_id == summary.id);
        for app in here.filter_map(|job| apps.get(&job.app)) {
            *jobs.entry((app.is_system(), app.name.clone())).or_default() += 1;
        }
        let state = match (&summary.lost_since, &summary.unhealthy) {
            (since @ Some(_), _) => State::new("bad", format!("lost {}", words::ago(since))),
            (None, Some(_)) => State::new("bad", "unhealthy"),
            _ if summary.network_problem.is_some() => State::new("bad", "cut off"),
            _ if summary.is_draining => State::new("busy", "draining"),
            _ => State::new("good", "up"),
        };
        zones.entry(summary.zone.clone()).or_default().push(Host {
            state,
            promised_cpu_millis: summary.cpu_millis.saturating_sub(summary.free_cpu_millis),
            promised_memory_bytes: summary
                .memory_bytes
                .saturating_sub(summary.free_memory_bytes),
            jobs,
            summary,
        });
    }
    let has_plots = me.has(Role::Viewer, &Place::CLUSTER);
    page(&Hosts {
        me,
        zones,
        has_plots,
    })
}
