//! Who leads a service: a pure function of its instances and, for manual services, of a choice.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Instance, InstanceId};

/// How a service gets its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum LeaderPolicy {
    /// The instance that is registered longest leads.
    #[default]
    Oldest,
    /// The instance that was chosen with [`Registry::set_leader`](crate::Registry::set_leader) leads, while it is
    /// registered.
    Manual,
}

impl LeaderPolicy {
    /// The leader among `candidates`, given what was `chosen` by hand.
    pub(crate) fn elect<'a>(
        self,
        candidates: &'a Candidates,
        chosen: Option<&InstanceId>,
    ) -> Option<&'a Instance> {
        match self {
            Self::Oldest => candidates.oldest_first().next(),
            Self::Manual => candidates.get(chosen?),
        }
    }
}

/// The instances of a service, by identity and by age.
#[derive(Debug, Clone, Default)]
pub(crate) struct Candidates {
    by_id: BTreeMap<InstanceId, Instance>,
    /// The same instances by [`Instance::created`]; the id decides between equals.
    by_age: BTreeSet<(u64, InstanceId)>,
}

impl Candidates {
    pub(crate) fn get(&self, id: &InstanceId) -> Option<&Instance> {
        self.by_id.get(id)
    }

    /// Adds an instance; returns the one of the same id that it replaces.
    pub(crate) fn insert(&mut self, instance: Instance) -> Option<Instance> {
        let previous = self.remove(&instance.id);
        self.by_age.insert((instance.created, instance.id.clone()));
        self.by_id.insert(instance.id.clone(), instance);
        previous
    }

    pub(crate) fn remove(&mut self, id: &InstanceId) -> Option<Instance> {
        let instance = self.by_id.remove(id)?;
        self.by_age.remove(&(instance.created, id.clone()));
        Some(instance)
    }

    pub(crate) fn oldest_first(&self) -> impl Iterator<Item = &Instance> {
        self.by_age.iter().filter_map(|(_, id)| self.by_id.get(id))
    }
}
