//! Upper bounds for the limits that a process type or a one-off job asks for.

use flynn_sched::{Bytes, ClusterState, Resources};

use super::Platform;
use crate::{
    Error, Result,
    model::{Limits, Place, ProcessResources, Role},
};

impl Platform {
    /// Refuses more memory or processor time for `name` than the largest host has, and very many processes to all but operators.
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
        if raised_above(MAX_PROCESSES, |it| it.max_procs).is_some() {
            let what = format!("{name} asks for more than {MAX_PROCESSES} processes");
            self.require_for(&what, Role::Operator, &Place::CLUSTER)?;
        }
        Ok(())
    }
}

/// The most processes and threads that a developer can give one job. All jobs of a host share its process ids.
const MAX_PROCESSES: u64 = 8192;
