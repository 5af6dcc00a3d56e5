//! The uid of a job on the host, and the directories that it owns.

use std::io;

use flynn_sched::JobId;

use super::hash;
use crate::{
    runtime::{ContainerSpec, Image, Mount},
    tree,
};

/// Makes a job the owner of its directories. Returns its uid on the host; `None` for jobs of the platform, which are root.
pub(in crate::runtime) fn give_files(id: &JobId, spec: &ContainerSpec) -> io::Result<Option<u32>> {
    if spec.is_trusted {
        return Ok(None);
    }
    let user = match spec.makes_containers {
        true => Image::FIRST_USER,
        false => user(spec.owner.as_deref().unwrap_or(id.as_str())),
    };
    for mount in own_mounts(spec) {
        tree::give(&mount.source, user)?;
    }
    Ok(Some(user))
}

/// The directories that the job may write to.
pub(in crate::runtime) fn own_mounts(spec: &ContainerSpec) -> impl Iterator<Item = Mount> {
    let root = Mount {
        source: spec.root.clone(),
        target: ContainerSpec::APP.into(),
    };
    std::iter::once(root).chain(spec.mounts.clone())
}

/// The uid of this owner's jobs on the host. About one in a hundred million pairs of owners collides.
fn user(owner: &str) -> u32 {
    FIRST_USER + (hash(owner) & 0x0fff_fffe)
}

/// The job's user, as the job sees it.
pub(super) const USER: u32 = 1000;
/// The lowest uid of any job on the host, far above those of people and system services.
pub(crate) const FIRST_USER: u32 = 0x1000_0000;
