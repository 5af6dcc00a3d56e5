//! Which route is worked on next. Pure: no clock, no store, no network.

use std::{collections::HashMap, time::Instant};

use crate::{Route, RouteId};

/// The routes that ask for a certificate.
#[derive(Default)]
pub(super) struct Agenda(HashMap<RouteId, Entry>);

struct Entry {
    parent: String,
    /// `None` while it is worked on.
    due: Option<Instant>,
}

impl Agenda {
    /// Keeps only `routes`. New ones are due `now`.
    pub(super) fn set<'r>(&mut self, routes: impl Iterator<Item = &'r Route>, now: Instant) {
        let entries = routes.map(|route| {
            let entry = self.0.remove(&route.id).unwrap_or_else(|| Entry {
                parent: route.parent_ref.clone(),
                due: Some(now),
            });
            (route.id, entry)
        });
        self.0 = entries.collect();
    }

    /// Takes a route that is due: of the parents with the fewest routes at work, the one that has waited longest. So slow routes of
    /// one parent do not hold up the others.
    pub(super) fn take(&mut self, now: Instant) -> Option<RouteId> {
        let at_work = self.0.values().filter(|it| it.due.is_none());
        let at_work: Vec<&str> = at_work.map(|it| &*it.parent).collect();
        let due = self
            .0
            .iter()
            .filter(|(_, it)| it.due.is_some_and(|at| at <= now));
        let (&id, _) = due.min_by_key(|(_, it)| {
            let own = at_work.iter().filter(|parent| **parent == it.parent);
            (own.count(), it.due)
        })?;
        self.0.get_mut(&id)?.due = None;
        Some(id)
    }

    /// Sets when a route that was taken is due again.
    pub(super) fn put_off(&mut self, id: &RouteId, until: Instant) {
        if let Some(entry) = self.0.get_mut(id) {
            entry.due = Some(until);
        }
    }

    /// When the next route is due.
    pub(super) fn next(&self) -> Option<Instant> {
        self.0.values().filter_map(|it| it.due).min()
    }
}
