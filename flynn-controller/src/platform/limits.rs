//! Bounds for the limits that a process type or a one-off job asks for.

use flynn_sched::{Bytes, ClusterState, Resources};

use super::Platform;
use crate::{
    Error, Result,
    model::{Limits, Place, ProcessResources, Release, Role},
};

impl Platform {
    /// Refuses more memory or processor time for `name` than the largest host has, next to no processor time, and very many
    /// processes to all but operators.
    ///
    /// A limit that one of `before` has stays allowed, so that an app can be pushed after the largest host has left.
    pub(super) fn check_limits(
        &self,
        state: &ClusterState,
        name: &str,
        wanted: &ProcessResources,
        before: &[&ProcessResources],
    ) -> Result<()> {
        let largest = |amount: fn(&Resources) -> u64| {
            let amounts = state.hosts().map(|host| amount(&host.host.capacity));
            amounts.max().unwrap_or(u64::MAX)
        };
        let raised_above = |most: u64, pick: fn(&ProcessResources) -> Option<Limits>| {
            let limit = |of: &ProcessResources| u64::try_from(pick(of)?.limit?).ok();
            let allowed = before
                .iter()
                .filter_map(|it| limit(it))
                .fold(most, u64::max);
            limit(wanted).filter(|wanted| *wanted > allowed)
        };
        let refused = |wanted: String, most: String| {
            Err(Error::refused(format!(
                "no host has {wanted} for {name}; the most is {most}"
            )))
        };
        let memory = largest(|capacity| capacity.memory_bytes);
        if let Some(wanted) = raised_above(memory, |it| it.memory) {
            let wanted = format!("{} of memory", Bytes(wanted));
            return refused(wanted, Bytes(memory).to_string());
        }
        let cpu = largest(|capacity| capacity.cpu_millis);
        if let Some(wanted) = raised_above(cpu, |it| it.cpu) {
            let wanted = format!("{wanted} thousandths of a processor");
            return refused(wanted, cpu.to_string());
        }
        check_least_cpu(name, wanted, before)?;
        if raised_above(MAX_PROCESSES, |it| it.max_procs).is_some() {
            let what = format!("{name} asks for more than {MAX_PROCESSES} processes");
            self.require_for(&what, Role::Operator, &Place::CLUSTER)?;
        }
        Ok(())
    }
}

/// Refuses next to no processor time, unless one of `before` has as little.
pub(super) fn check_least_cpu(
    name: &str,
    wanted: &ProcessResources,
    before: &[&ProcessResources],
) -> Result<()> {
    let cpu = |of: &ProcessResources| of.cpu?.limit;
    if let Some(wanted @ 1..MIN_CPU) = cpu(wanted)
        && !before.iter().any(|it| cpu(it) == Some(wanted))
    {
        return Err(Error::refused(format!(
            "the cpu of {name} counts thousandths of a processor, and must be at least {MIN_CPU}: write {wanted}000 for {wanted} processors"
        )));
    }
    Ok(())
}

/// Refuses to lower the memory of a part of the platform so far that it would start, and then be killed under load. The command that
/// undoes it needs the platform.
pub(super) fn check_platform_memory(current: &Release, new: &Release) -> Result<()> {
    let memory = |release: &Release, name| release.processes.get(name)?.resources.memory?.limit;
    for name in new.processes.keys() {
        if let Some(wanted @ 1..MIN_PLATFORM_MEMORY) = memory(new, name)
            && memory(current, name) != Some(wanted)
        {
            return Err(Error::refused(format!(
                "{name} is a part of the platform, and could be killed with so little memory: give it at least {}M",
                MIN_PLATFORM_MEMORY >> 20
            )));
        }
    }
    Ok(())
}

const MIN_PLATFORM_MEMORY: i64 = 128 << 20;
/// In thousandths of a processor. The kernel gives no less.
const MIN_CPU: i64 = 10;
/// The most processes and threads that a developer can give one job. All jobs of a host share its process ids.
const MAX_PROCESSES: u64 = 8192;
