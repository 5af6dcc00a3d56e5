//! Adopting a job after a restart of the daemon.

use std::sync::Arc;

use flynn_sched::{Phase, spec::RestartPolicy};

use super::{JobState, Running, Stage, Then};
use crate::{journal::Record, runtime::ContainerState, supervisor::event::Context};

impl JobState {
    /// The state of a job from before the restart, given its record and its container.
    pub(crate) fn recover(
        record: Record,
        container: Option<ContainerState>,
        cx: &mut Context<'_>,
    ) -> Self {
        let mut state = Self::new(Arc::new(record.job));
        let was_up = record.status.phase == Phase::Up;
        state.is_stopping = state.job.is_stopping || record.status.phase == Phase::Stopping;
        state.status = record.status;
        state.run = 1;
        match container {
            Some(ContainerState::Running(started)) => {
                state.enter_running(started, was_up, cx);
                if was_up {
                    for port in 0..state.job.spec.ports.len() {
                        state.healthy(port, cx);
                    }
                }
                if state.is_stopping || state.status.phase.is_final() {
                    state.stop(cx);
                }
            }
            Some(ContainerState::Exited(exit)) if !state.status.phase.is_final() => {
                state.stage = Stage::Running(Running::default());
                state.exited(&exit, cx);
            }
            _ => {
                let was_lost = state.status.started_at_ms.is_some();
                // The shim of a created container may have been starting its command.
                let may_have_run = was_lost || container == Some(ContainerState::Created);
                let then = if state.status.phase.is_final() || state.is_stopping {
                    state.set_final(Phase::Done);
                    Then::End
                } else if may_have_run && state.job.spec.restart == RestartPolicy::Never {
                    state.status.phase = Phase::Failed;
                    state.status.error = Some(LOST.to_owned());
                    Then::End
                } else {
                    if was_lost {
                        state.status.phase = Phase::Restarting;
                        state.status.error = Some(LOST.to_owned());
                    }
                    Then::BackOff { until: cx.now.at }
                };
                state.delete(then, cx);
            }
        }
        state
    }
}

const LOST: &str = "was lost when the host went down";
