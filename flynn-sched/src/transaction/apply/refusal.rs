//! Why a change does not fit: the errors of the rules, and the refusals made of them.

use crate::{
    Error, GroupId, HostId,
    transaction::{Change, Refused},
};

/// The host has changed since the snapshot.
pub(super) fn conflict(host: &HostId, why: impl Into<String>) -> Error {
    let (host, why) = (host.clone(), why.into());
    Error::Conflict { host, why }
}

/// The group has changed since the snapshot.
pub(super) fn group_changed(group: &GroupId, why: impl Into<String>) -> Error {
    let (group, why) = (group.clone(), why.into());
    Error::GroupChanged { group, why }
}

/// The change is wrong in itself. `ClusterState::apply` fills in which change it is.
pub(super) fn invalid(why: impl Into<String>) -> Error {
    let (what, why) = (String::new(), why.into());
    Error::Invalid { what, why }
}

impl Refused {
    pub(super) fn new(change: &Change, error: Error) -> Self {
        let is_conflict = !matches!(error, Error::Invalid { .. });
        let (host, why) = match error {
            Error::Conflict { host, why } => (Some(host), why),
            Error::UnknownHost { host } => (Some(host), "is not in the cluster".to_owned()),
            Error::GroupChanged { why, .. } | Error::Invalid { why, .. } => (None, why),
            other => (None, other.to_string()),
        };
        Self {
            change: change.clone(),
            host,
            why,
            is_conflict,
        }
    }
}

impl Change {
    /// What the change is about, for messages and logs. `Debug` would show the variables of a job.
    pub(crate) fn subject(&self) -> String {
        match self {
            Self::Start(job) => format!("start of job {}", job.id),
            Self::Stop(job) => format!("stop of job {job}"),
            Self::Evict { job, .. } => format!("eviction of job {job}"),
            Self::Remove(job) => format!("removal of job {job}"),
            Self::PutGroup(group) => format!("group {}", group.id),
            Self::RemoveGroup(group) => format!("removal of group {group}"),
            Self::ExpectGroup { group, .. } => format!("guard of group {group}"),
            Self::Note { group, .. } => format!("note of group {group}"),
            Self::PutQuota(quota) => format!("quota of namespace {}", quota.namespace),
            Self::RemoveQuota(namespace) => format!("removal of the quota of {namespace}"),
            Self::ForgetHost(host) => format!("forgetting host {host}"),
        }
    }
}
