//! How a job ends: because it is told to, because the host must end it, or by itself.

use std::time::Duration;

use flynn_sched::{Exceeded, Phase, spec::RestartPolicy};

use super::{JobState, Running, Stage, Step, Stopping, Then, seconds};
use crate::{
    runtime::{ExitStatus, Signal},
    supervisor::event::{Command, Context, Failure, FailureKind},
};

impl JobState {
    /// Stops the job for good.
    pub(crate) fn stop(&mut self, cx: &mut Context<'_>) {
        self.is_stopping = true;
        if !self.status.phase.is_final() {
            self.status.phase = Phase::Stopping;
        }
        match &mut self.stage {
            // The step under way finishes first; its event then sees `is_stopping`.
            Stage::Preparing | Stage::Creating | Stage::Starting => {}
            Stage::Queued | Stage::BackOff { .. } => {
                self.stage = Stage::Ended;
                self.set_final(Phase::Done);
            }
            Stage::Waiting { .. } => {
                self.set_final(Phase::Done);
                self.delete(Then::End, cx);
            }
            Stage::Running(_) => self.end(None, cx),
            Stage::Stopping(stopping) => {
                stopping.why = None;
                self.status.error = None;
            }
            Stage::Deleting(then) => {
                *then = Then::End;
                self.set_final(Phase::Done);
            }
            Stage::Ended => self.set_final(Phase::Done),
        }
    }

    /// Ends a running job: deregistration first, then SIGTERM, then SIGKILL.
    pub(super) fn end(&mut self, why: Option<String>, cx: &mut Context<'_>) {
        let Stage::Running(running) = &self.stage else {
            return;
        };
        self.withdraw(running, cx);
        if let Some(why) = &why {
            self.note(format!("{why}; stopping it"), cx);
        }
        if running.is_registered || running.is_leaving {
            self.stage = Stage::Stopping(Stopping {
                step: Step::Draining {
                    until: cx.now.at + cx.options.leave_timeout,
                },
                why,
            });
        } else {
            self.terminate(why, cx);
        }
    }

    /// Stops the job's health checks and takes it out of discovery.
    fn withdraw(&self, running: &Running, cx: &mut Context<'_>) {
        if !running.healthy.is_empty() {
            cx.commands.push(Command::StopChecks(self.id()));
        }
        if running.is_registered {
            cx.commands.push(Command::Deregister(self.id(), self.run));
        }
    }

    /// Kills a job that is over a limit. It gets no grace period, in which it would only take more.
    pub(crate) fn exceeded(&mut self, exceeded: Exceeded, cx: &mut Context<'_>) {
        match &self.stage {
            Stage::Running(running) => {
                self.withdraw(running, cx);
                self.stage = Stage::Stopping(Stopping {
                    step: Step::Killing {
                        again_at: cx.now.at,
                    },
                    why: Some(exceeded.to_string()),
                });
                self.status.exceeded = Some(Box::new(exceeded));
            }
            Stage::Stopping(_) => {}
            _ => return,
        }
        self.kill(cx);
    }

    pub(super) fn terminate(&mut self, why: Option<String>, cx: &mut Context<'_>) {
        let grace = self.job.spec.stop_grace.unwrap_or(cx.options.stop_grace);
        cx.commands
            .push(Command::Kill(self.id(), self.run, Signal::TERM));
        self.stage = Stage::Stopping(Stopping {
            step: Step::Terminating {
                kill_at: cx.now.at + grace,
            },
            why,
        });
    }

    /// It is out of discovery: clients have this long to notice.
    pub(crate) fn deregistered(&mut self, cx: &Context<'_>) {
        match &mut self.stage {
            Stage::Stopping(Stopping {
                step: Step::Draining { until },
                ..
            }) => *until = (*until).min(cx.now.at + cx.options.drain_delay),
            Stage::Running(running) => running.is_leaving = false,
            _ => {}
        }
    }

    pub(super) fn kill(&mut self, cx: &mut Context<'_>) {
        cx.commands
            .push(Command::Kill(self.id(), self.run, Signal::KILL));
        if let Stage::Stopping(stopping) = &mut self.stage {
            stopping.step = Step::Killing {
                again_at: cx.now.at + KILL_AGAIN,
            };
        }
    }

    /// It has ended.
    pub(crate) fn exited(&mut self, exit: &ExitStatus, cx: &mut Context<'_>) {
        self.status.is_unresponsive = false;
        let why = match &self.stage {
            Stage::Running(running) => {
                self.withdraw(running, cx);
                None
            }
            Stage::Stopping(stopping) => stopping.why.clone(),
            _ => return,
        };
        let ran_ms = self
            .status
            .started_at_ms
            .map_or(0, |started| exit.at_ms.saturating_sub(started));
        let ran = Duration::from_millis(ran_ms);
        self.status.exit_status = Some(exit.code);
        if ran >= SETTLED {
            self.failures = 0;
        }
        self.status.exceeded = match (&why, self.status.exceeded.take()) {
            (Some(why), Some(exceeded)) => Some(exceeded).filter(|it| it.to_string() == *why),
            _ => exit.is_out_of_memory.then(|| {
                Box::new(Exceeded::Memory {
                    limit_bytes: self.job.spec.limit.memory_bytes,
                })
            }),
        };
        let how = match &self.status.exceeded {
            Some(exceeded) => exceeded.to_string(),
            None => format!("{exit} after {}", seconds(ran)),
        };
        if self.is_stopping {
            self.note("stopped".to_owned(), cx);
            self.set_final(Phase::Done);
            self.delete(Then::End, cx);
            return;
        }
        if exit.is_lost && self.job.spec.restart == RestartPolicy::Never {
            self.note(how, cx);
            self.fail(exit.to_string(), cx);
            return;
        }
        let error = why.unwrap_or_else(|| how.clone());
        self.end_run(&error, &how, cx);
    }

    /// Something failed on the way to running.
    pub(crate) fn failed(&mut self, failure: &Failure, cx: &mut Context<'_>) {
        if !self.is_starting() {
            return;
        }
        if self.is_stopping {
            self.set_final(Phase::Done);
            self.delete(Then::End, cx);
            return;
        }
        let attempts = match (failure.kind, self.job.spec.restart) {
            (FailureKind::Command, _) => {
                self.status.exit_status = Some(127);
                return self.end_run(&failure.error, &failure.error, cx);
            }
            // The command may have run.
            (_, RestartPolicy::Never) if self.stage == Stage::Starting => 1,
            (FailureKind::Transient, RestartPolicy::Always) => u32::MAX,
            (FailureKind::Transient, _) => TRANSIENT_ATTEMPTS,
            (FailureKind::Permanent, _) => PERMANENT_ATTEMPTS,
        };
        if self.failures + 1 < attempts {
            self.restart(&failure.error, &failure.error, cx);
        } else {
            self.note(failure.error.clone(), cx);
            self.fail(failure.error.clone(), cx);
        }
    }

    /// The run has ended without a stop request: restarts the job, or ends it for good.
    fn end_run(&mut self, error: &str, note: &str, cx: &mut Context<'_>) {
        if self.job.spec.restart == RestartPolicy::Always {
            self.restart(error, note, cx);
            return;
        }
        self.note(note.to_owned(), cx);
        if self.status.exit_status == Some(0) && error == note {
            self.status.error = None;
            self.set_final(Phase::Done);
        } else {
            self.status.error = Some(error.to_owned());
            self.set_final(Phase::Crashed);
        }
        self.delete(Then::End, cx);
    }

    fn restart(&mut self, error: &str, note: &str, cx: &mut Context<'_>) {
        let factor = 2_u32.saturating_pow(self.failures);
        let delay = FIRST_BACK_OFF.saturating_mul(factor).min(MAX_BACK_OFF);
        self.failures = self.failures.saturating_add(1);
        let text = format!("{note}; started again in {}", seconds(delay));
        self.note(text, cx);
        self.status.error = Some(error.to_owned());
        self.status.phase = Phase::Restarting;
        let until = cx.now.at + delay;
        self.delete(Then::BackOff { until }, cx);
    }

    /// Gives the job up: the host could not run it.
    pub(super) fn fail(&mut self, error: String, cx: &mut Context<'_>) {
        self.status.error = Some(error);
        self.set_final(Phase::Failed);
        self.delete(Then::End, cx);
    }

    pub(super) fn delete(&mut self, then: Then, cx: &mut Context<'_>) {
        self.stage = Stage::Deleting(then);
        cx.commands.push(Command::Delete(self.id(), self.run));
    }

    /// Its container and files are gone.
    pub(crate) fn deleted(&mut self) {
        if let Stage::Deleting(then) = self.stage {
            self.stage = match then {
                Then::BackOff { until } => Stage::BackOff { until },
                Then::End => Stage::Ended,
            };
            if then == Then::End {
                self.set_final(Phase::Done);
            }
        }
    }

    /// Sets a final phase, unless the job has one already. A job that runs once has failed if only its host wanted it to stop.
    pub(super) fn set_final(&mut self, phase: Phase) {
        if self.status.phase.is_final() {
            return;
        }
        self.status.phase = phase;
        if phase != Phase::Done {
            return;
        }
        self.status.error = None;
        // Schedulers count a job as succeeded if it is done and the cell did not stop it.
        let is_wanted = self.is_assigned && !self.job.is_stopping;
        if self.is_stopping && is_wanted && self.job.spec.restart == RestartPolicy::Never {
            self.status.phase = Phase::Failed;
            self.status.error = Some("was stopped by its host before it had finished".to_owned());
        }
    }
}

const FIRST_BACK_OFF: Duration = Duration::from_millis(100);
const MAX_BACK_OFF: Duration = Duration::from_secs(30);
/// A run of this length resets the back-off.
const SETTLED: Duration = Duration::from_secs(60);
/// How often a job that is never restarted is tried after transient failures of the host.
const TRANSIENT_ATTEMPTS: u32 = 10;
/// How often a job is tried after permanent failures of the host.
const PERMANENT_ATTEMPTS: u32 = 5;
const KILL_AGAIN: Duration = Duration::from_secs(5);
