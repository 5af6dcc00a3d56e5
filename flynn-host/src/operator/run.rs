//! Jobs without a platform: services that the cell keeps up by itself, and commands that run once.

use std::{sync::Arc, time::Duration};

use flynn_discovery::ServiceName;
use flynn_sched::{
    Cluster, ClusterState, Group, GroupId, GroupKind, Job, JobSpec, Phase, Transaction,
    spec::{self, Check, RestartPolicy},
    transaction::Change,
};
use futures::stream::{BoxStream, StreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use uuid::Uuid;

use super::{JobSummary, Operator, is_live, job_summary};
use crate::{
    Error, Result,
    attach::{Attached, flags},
    host::AttachRequest,
    image::skopeo,
};

/// Jobs that the cell keeps up under a name, and replaces when their host dies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// How many, spread over the hosts.
    #[serde(default = "one")]
    pub count: u32,
    /// What each of them is. Its first argument may be an image, such as `docker://nginx`, which is looked up once for all jobs. The
    /// first port is announced in discovery under this service's name, if it names no other.
    #[serde(flatten)]
    pub job: JobSpec,
}

fn one() -> u32 {
    1
}

/// The status of a [`Service`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ServiceStatus {
    /// Its name.
    pub name: String,
    /// How many jobs it should have.
    pub count: u32,
    /// Are that many jobs up, all with the newest spec?
    pub is_complete: bool,
    /// How many jobs of an earlier description are still up.
    pub outdated: usize,
    /// Why it is not complete, as far as the schedulers or a host can say.
    pub problem: Option<String>,
    /// Its jobs that run or are about to.
    pub jobs: Vec<JobSummary>,
}

impl Service {
    /// Creates or updates the service of this name. Jobs with an older spec are replaced one by one.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when it has no command, or the name is that of an app's service; [`Error::Artifact`] when its image
    /// cannot be found; [`Error::Cluster`].
    pub async fn run(mut self, cluster: &dyn Cluster, name: &ServiceName) -> Result<ServiceStatus> {
        find_image(&mut self.job).await?;
        let id = group_id(name)?;
        let state = cluster.snapshot().await?;
        let announces = |group: &&Arc<Group>| {
            let services = group.spec.ports.iter().flat_map(|port| &port.service);
            group.id != id && services.into_iter().any(|it| it.name == name.as_str())
        };
        if let Some(other) = state.groups().find(announces) {
            return Err(Error::invalid(
                format!("service {name}"),
                format!(
                    "{} has this name already: choose another",
                    super::name(other)
                ),
            ));
        }
        if let Some(port) = self.job.ports.first_mut() {
            port.service.get_or_insert_with(|| spec::Service {
                name: name.to_string(),
                check: Some(Check::default()),
            });
        }
        let kind = GroupKind::Service { count: self.count };
        let group = Group {
            owner: OWNER.to_owned(),
            ..Group::new(id, kind, self.job)
        };
        let state = commit(cluster, Change::PutGroup(Arc::new(group))).await?;
        ServiceStatus::of(&state, name)
    }
}

impl ServiceStatus {
    /// The status of the service of this name.
    ///
    /// # Errors
    ///
    /// [`Error::NotInCell`].
    pub fn of(state: &ClusterState, name: &ServiceName) -> Result<Self> {
        let group = find(state, name.as_str()).ok_or_else(|| missing(name))?;
        let count = match group.kind {
            GroupKind::Service { count } => count,
            _ => 0,
        };
        let jobs = state.jobs_of(&group.id);
        let jobs: Vec<&Arc<Job>> = jobs.filter(|job| is_live(state, job)).collect();
        let up = jobs.iter().filter(|job| job.status.phase == Phase::Up);
        let (up, current) = up.fold((0, 0), |(up, current), job| {
            (up + 1, current + usize::from(job.spec == group.spec))
        });
        let is_complete = usize::try_from(count) == Ok(jobs.len()) && current == jobs.len();
        let of_jobs = jobs.iter().find_map(|job| job.status.error.clone());
        let blocked = state.group_status(&group.id);
        Ok(Self {
            name: name.to_string(),
            count,
            is_complete,
            outdated: up - current,
            problem: of_jobs.or_else(|| blocked?.blocked.clone()),
            jobs: jobs.iter().map(|job| job_summary(state, job)).collect(),
        })
    }

    /// The status now, and after each change of the cell.
    ///
    /// # Errors
    ///
    /// In the stream, as [`of`](Self::of), and [`Error::Cluster`].
    pub fn watch(cluster: &dyn Cluster, name: &ServiceName) -> BoxStream<'static, Result<Self>> {
        let name = name.clone();
        let states = cluster.watch();
        states.map(move |state| Self::of(&*state?, &name)).boxed()
    }
}

/// Ends a [`Service`]: its jobs stop, and are not replaced.
///
/// # Errors
///
/// [`Error::NotInCell`]; [`Error::Cluster`].
pub async fn stop(cluster: &dyn Cluster, name: &ServiceName) -> Result<()> {
    let state = cluster.snapshot().await?;
    let group = find(&state, name.as_str()).ok_or_else(|| missing(name))?;
    commit(cluster, Change::RemoveGroup(group.id.clone())).await?;
    Ok(())
}

impl Operator {
    /// Runs a command once, on any host, attached to the returned streams. Its group is to be removed when they have ended.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] when there is no command; [`Error::Artifact`] when its image cannot be found; [`Error::Ended`] with
    /// the reason when no host takes the job; [`Error::Api`] when its host cannot be reached; [`Error::Refused`].
    pub async fn run_once(&self, id: &GroupId, mut job: JobSpec) -> Result<Attached> {
        find_image(&mut job).await?;
        job.restart = RestartPolicy::Never;
        // The attached client gets the output.
        job.waits_for_attach = true;
        job.disables_log = true;
        let stdin = if job.has_stdin { flags::STDIN } else { 0 };
        let kind = GroupKind::Batch {
            count: 1,
            retries: 0,
        };
        let group = Group {
            keep: Some(KEPT),
            owner: OWNER.to_owned(),
            ..Group::new(id.clone(), kind, job)
        };
        let cluster = &**self.cluster();
        commit(cluster, Change::PutGroup(Arc::new(group))).await?;
        let mut states = cluster.watch();
        let placed = async {
            while let Some(state) = states.next().await {
                let state = state?;
                if let Some(job) = state.jobs_of(id).next() {
                    return Ok((self.host(&state, &job.host)?, job.id.clone()));
                }
            }
            Err(Error::Closed)
        };
        let Ok(placed) = timeout(PLACEMENT, placed).await else {
            let state = cluster.snapshot().await?;
            let blocked = state.group_status(id).and_then(|it| it.blocked.clone());
            let why = blocked.unwrap_or_else(|| "no scheduler has looked at it".to_owned());
            return Err(Error::Ended {
                why: format!("no host takes the job: {why}"),
            });
        };
        let (host, job) = placed?;
        let wanted = flags::STDOUT | flags::STDERR | flags::LOGS | flags::STREAM | stdin;
        host.attach(
            job.as_str(),
            AttachRequest {
                flags: wanted,
                size: None,
            },
        )
        .await
    }
}

/// A new name for the group of a command that runs once.
///
/// # Panics
///
/// Never: it is a valid id.
#[must_use]
pub fn new_run() -> GroupId {
    GroupId::parse(format!("run.{}", Uuid::new_v4())).expect("it has no other characters")
}

/// The group of the service that is called so, if one is.
pub(super) fn find<'s>(state: &'s ClusterState, name: &str) -> Option<&'s Arc<Group>> {
    let group = state.group(&GroupId::parse(name).ok()?)?;
    let is_ours = group.owner == OWNER && matches!(group.kind, GroupKind::Service { .. });
    is_ours.then_some(group)
}

fn group_id(name: &ServiceName) -> Result<GroupId> {
    Ok(GroupId::parse(name.as_str())?)
}

fn missing(name: &ServiceName) -> Error {
    Error::NotInCell {
        what: format!("service {name}"),
        command: "ps",
    }
}

/// Takes the image out of the arguments, if they begin with one, and notes which it is now: all jobs get the same.
async fn find_image(job: &mut JobSpec) -> Result<()> {
    match job.args.first() {
        Some(image) if skopeo::is_image(image) => {
            job.artifacts = vec![skopeo::resolve(image).await?];
            job.args.remove(0);
            Ok(())
        }
        None if job.artifacts.is_empty() => Err(Error::invalid(
            "args",
            "name the command or the image to run",
        )),
        _ => Ok(()),
    }
}

async fn commit(cluster: &dyn Cluster, change: Change) -> Result<Arc<ClusterState>> {
    let committed = cluster.commit(Transaction::default().with(change)).await?;
    match committed.refused.into_iter().next() {
        None => Ok(committed.state),
        Some(refused) => Err(Error::Refused { why: refused.why }),
    }
}

/// The owner of the groups of this module.
pub const OWNER: &str = "flynn-host";
/// How long a command that runs once may wait for a host.
const PLACEMENT: Duration = Duration::from_secs(15);
/// How long its group is kept if its client is gone and cannot remove it.
const KEPT: Duration = Duration::from_secs(60);
