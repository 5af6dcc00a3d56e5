//! When a job may be taken away from its host.

use std::sync::Arc;

use crate::{Eviction, Group, GroupId, Job, JobId, Result, budget::Budget, spec::Partition};

use super::{Applying, conflict, group_changed, invalid};

impl Applying<'_> {
    pub(super) fn evict(&mut self, id: &JobId, why: &Eviction) -> Result<()> {
        let Some(job) = self.state.job(id).cloned() else {
            return Ok(());
        };
        self.check_guard(&job.group)?;
        if job.is_stopping || job.status.phase.is_final() {
            return Ok(());
        }
        match why {
            Eviction::Preempted { by, priority } => {
                self.preempt(&job, by, *priority)?;
                // Two schedulers must not both make room for the same job.
                self.state.touch_group(by, self.revision);
            }
            Eviction::Moving { why } | Eviction::Emptying { why }
                if why.len() > Eviction::WHY_MAX =>
            {
                return Err(invalid(format!(
                    "the reason of its move has {} bytes: use at most {}",
                    why.len(),
                    Eviction::WHY_MAX
                )));
            }
            Eviction::Moving { .. } => self.may_move(&job)?,
            Eviction::Emptying { .. } => self.empty(&job)?,
        }
        let evicted = Job {
            is_stopping: why.is_at_once(),
            evicted: Some(why.clone()),
            ..(*job).clone()
        };
        // The budget has counted it out already: the next one need not be counted anew.
        self.state.put_job(Arc::new(evicted), self.revision, 0);
        Ok(())
    }

    /// May the job be preempted for this group? If so, its group's budget is one less.
    fn preempt(&mut self, job: &Job, by: &GroupId, priority: u8) -> Result<()> {
        self.check_guard(by)?;
        let no = |why: String| Err(conflict(&job.host, why));
        let Some(winner) = self.state.group(by) else {
            return Err(group_changed(by, "it is gone"));
        };
        if winner.priority != priority {
            return Err(group_changed(
                by,
                format!("its priority is {}, not {priority}", winner.priority),
            ));
        }
        let is_protected =
            job.spec.partition == Partition::System && winner.spec.partition != Partition::System;
        if is_protected {
            return no(format!(
                "job {} belongs to the system, and only groups of the system may preempt it",
                job.id
            ));
        }
        let Some(group) = self.state.group(&job.group).cloned() else {
            // It has no group any more, and is to stop anyway.
            return Ok(());
        };
        if group.priority >= priority {
            return no(format!(
                "job {} has the priority {}, and only a group with a higher one may preempt it, not one with {priority}",
                job.id, group.priority
            ));
        }
        self.take_from(&group, job)
    }

    /// A job that runs to its end is not moved: the one in its place would do the same work beside it.
    fn may_move(&self, job: &Job) -> Result<()> {
        match self.state.group(&job.group) {
            Some(group) if group.kind.ends() => Err(invalid(format!(
                "group {} runs to completion, and its jobs are not moved: a second one would do the same work; drain or \
                 taint the host instead",
                group.id
            ))),
            _ => Ok(()),
        }
    }

    /// May the job be told to go because its host is being emptied? If so, its group's
    /// budget is one less.
    fn empty(&mut self, job: &Job) -> Result<()> {
        let group = self.state.group(&job.group).cloned();
        if !self.state.must_leave_early(job) {
            return Err(conflict(
                &job.host,
                format!(
                    "job {} may stay: the host neither drains by a set time nor has a taint that drives it out",
                    job.id
                ),
            ));
        }
        // Without a group it is to stop anyway.
        group.map_or(Ok(()), |group| self.take_from(&group, job))
    }

    /// The group's budget allows that the job goes, and is one less from then on.
    fn take_from(&mut self, group: &Group, job: &Job) -> Result<()> {
        let known = self.budgets.get(&group.id).copied();
        let mut budget = known.unwrap_or_else(|| Budget::of(&self.state, group));
        if !budget.allows(&self.state, job) {
            return Err(conflict(
                &job.host,
                format!(
                    "job {} cannot be spared: group {} has {} up and needs at least {}",
                    job.id, group.id, budget.up, budget.floor
                ),
            ));
        }
        budget.take(&self.state, job);
        self.budgets.insert(group.id.clone(), budget);
        Ok(())
    }
}
