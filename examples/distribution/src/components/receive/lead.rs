//! When a receiver with a full disk gives up the lead.
//!
//! The oldest receiver leads. It gives up the lead by ending, so none of its pushes go on beside those of the next leader. Its
//! host starts it again, as the youngest.

use std::{path::Path, time::Duration};

use anyhow::Result;
use flynn_controller::{http::Client as Controller, model::HostSummary};
use flynn_discovery::{Instance, ServiceName};
use flynn_host::host::check_room;
use tokio::time::sleep;

use crate::components::job_env::JobEnv;

/// Returns when the disk of `dir` is full, and another receiver should lead instead of this one.
pub(super) async fn until_unfit(job: &JobEnv, controller: &Controller, dir: &Path) {
    let mut disk = Disk::default();
    loop {
        disk.note(check_room(dir, 0).is_ok());
        if disk.stays_full() {
            match is_unfit(job, controller, &disk).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "cannot look for a receiver with room"),
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn is_unfit(job: &JobEnv, controller: &Controller, disk: &Disk) -> Result<bool> {
    let hosts = controller.hosts().await?;
    // Receivers that started together may each lead one of the services.
    for service in ["gitreceive", "gitreceive-http"] {
        let service = ServiceName::parse(service)?;
        let receivers = job.registry.instances(&service).await?;
        if disk.should_give_up(&job.host, &receivers, &hosts) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The checks of the disk since this receiver started.
#[derive(Debug, Default)]
struct Disk {
    had_room: bool,
    /// How many checks in a row found no room.
    full_checks: u64,
}

impl Disk {
    fn note(&mut self, has_room: bool) {
        self.had_room |= has_room;
        self.full_checks = if has_room { 0 } else { self.full_checks + 1 };
    }

    /// One check is not enough: a push that fills the disk is stopped, and its files are removed.
    fn stays_full(&self) -> bool {
        self.full_checks >= FULL_CHECKS
    }

    /// Should the receiver on the host `own` give up the lead? The oldest of `receivers` is first.
    fn should_give_up(&self, own: &str, receivers: &[Instance], hosts: &[HostSummary]) -> bool {
        // A host with an almost full disk is unhealthy.
        let is_healthy = |id: &str| {
            let host = hosts.iter().find(|host| host.id == id);
            host.is_some_and(|host| host.lost_since.is_none() && host.unhealthy.is_none())
        };
        let leads = receivers.first().and_then(host_of) == Some(own);
        let mut candidates = receivers.iter().filter_map(host_of);
        // Without a successor the receiver stays, to tell users why their pushes are refused.
        let has_successor = candidates.any(|id| id != own && is_healthy(id));
        // Hosts do not report a separate disk for volumes, so all of those may be full. Then give up only once.
        let could_flap = is_healthy(own) && !self.had_room;
        leads && has_successor && !could_flap
    }
}

/// The host of an instance, whose id is `<job>-<port's index>` and whose `FLYNN_JOB_ID` is `<host>-<job>`.
fn host_of(instance: &Instance) -> Option<&str> {
    let (job, _) = instance.id.as_str().rsplit_once('-')?;
    let both = instance.attributes.get("FLYNN_JOB_ID")?;
    both.strip_suffix(job)?.strip_suffix('-')
}

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const FULL_CHECKS: u64 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_leader_gives_up_only_for_a_receiver_with_room() {
        for disk in [checked(&[true, false]), checked(&[false])] {
            assert!(a_gives_up(&disk, &["a", "b"], &["a"]));
            assert!(a_gives_up(&disk, &["a", "b", "a-2"], &["a", "b"]));
            assert!(!a_gives_up(&disk, &["a", "b"], &["a", "b"]));
            assert!(!a_gives_up(&disk, &["a"], &["a"]));
            assert!(!a_gives_up(&disk, &["a-2", "a", "b"], &["a"]));
        }
    }

    #[test]
    fn a_leader_gives_up_once_for_a_disk_that_its_host_does_not_report() {
        let (filled, restarted) = (checked(&[true, false]), checked(&[false]));
        assert!(a_gives_up(&filled, &["a", "b"], &[]));
        assert!(!a_gives_up(&filled, &["a"], &[]));
        assert!(!a_gives_up(&restarted, &["a", "b"], &[]));
    }

    #[test]
    fn a_disk_that_is_full_for_a_moment_does_not_count() {
        assert!(!checked(&[false, false, true, false, false]).stays_full());
        assert!(checked(&[true, false, false, false]).stays_full());
    }

    fn checked(room: &[bool]) -> Disk {
        let mut disk = Disk::default();
        for has_room in room {
            disk.note(*has_room);
        }
        disk
    }

    /// Does the receiver on the host `a` give up? Both lists name hosts.
    fn a_gives_up(disk: &Disk, receivers: &[&str], unhealthy: &[&str]) -> bool {
        let hosts = ["a", "b", "a-2"].map(|id| HostSummary {
            id: id.to_owned(),
            unhealthy: unhealthy.contains(&id).then(|| "full".to_owned()),
            ..HostSummary::default()
        });
        let receivers = receivers.iter().map(|host| {
            let instance = Instance::new("some-job-0", "10.0.0.1:22", "tcp").unwrap();
            instance.with_attribute("FLYNN_JOB_ID", format!("{host}-some-job"))
        });
        disk.should_give_up("a", &receivers.collect::<Vec<_>>(), &hosts)
    }
}
