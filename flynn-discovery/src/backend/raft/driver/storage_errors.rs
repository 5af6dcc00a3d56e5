//! Handles a store that is full, damaged, in use or of another cell, and words the errors for the operator.

use std::{sync::mpsc::RecvTimeoutError, time::Duration};

use tokio::time::Instant;

use super::{Driver, Event};
use crate::{
    Error, Result,
    backend::raft::{
        NAME,
        core::{Core, unavailable},
        log::{Batch, Identity, LogError},
        replica::{Failure, Replica, Shell},
        status::RaftRole,
    },
    one_line,
};

impl Driver {
    /// Refuses all calls while the disk is full, and reopens the store when it can be written again. `None`: the member
    /// was told to stop.
    pub(super) fn wait_for_room(
        &mut self,
        core: &mut Core,
        error: &LogError,
    ) -> Result<Option<Replica>> {
        tracing::error!(member = %self.me, error = %one_line(error), "the disk is full: nothing is acknowledged until there is room");
        core.give_up_all();
        self.perform(core.effects());
        let problem = format!(
            "{}: make room, this member goes on by itself",
            one_line(error)
        );
        self.shared.status.send_modify(|status| {
            status.problem = Some(problem.clone());
            status.is_full = true;
            status.leader = None;
            status.role = RaftRole::Follower;
        });
        loop {
            let until = Instant::now() + ROOM_INTERVAL;
            while let Some(left) = until.checked_duration_since(Instant::now()) {
                match self.events.recv_timeout(left.max(Duration::from_millis(1))) {
                    Ok(Event::Frame(..)) => self.inbox.frame_taken(),
                    Ok(Event::Call(_, reply)) => {
                        reply.send(Err(unavailable(problem.as_str())));
                    }
                    Ok(Event::Shutdown | Event::Stop) | Err(RecvTimeoutError::Disconnected) => {
                        return Ok(None);
                    }
                    Ok(_) | Err(RecvTimeoutError::Timeout) => {}
                }
            }
            match self.reopen() {
                Ok(replica) => {
                    tracing::info!(member = %self.me, "there is room again");
                    return Ok(Some(replica));
                }
                Err(Failure::Store(LogError::Full { .. })) => {}
                Err(failure) => return Err(self.fail(failure)),
            }
        }
    }

    /// Opens the store if it takes a write. Opening writes too, so each step may find the disk full.
    fn reopen(&mut self) -> Result<Replica, Failure> {
        self.store.recover().map_err(Failure::Store)?;
        let probe = self.store.write(Batch::default(), true);
        probe.map_err(Failure::Store)?;
        self.open()
    }

    pub(super) fn check_identity(&self, identity: &Identity) -> Result<()> {
        if identity.cell == self.config.cell {
            return Ok(());
        }
        let why = format!(
            "the store is of cell {:?}, this member is of cell {:?}: give it the right directory",
            identity.cell, self.config.cell
        );
        Err(Error::Storage {
            backend: NAME,
            why,
            source: None,
        })
    }

    pub(super) fn fail(&self, failure: Failure) -> Error {
        match failure {
            Failure::Store(error) => self.explain(error),
            Failure::State(error) => error,
        }
    }

    /// Adds the remedy to a store's error.
    pub(super) fn explain(&self, error: LogError) -> Error {
        let member = &self.config.addr;
        let why = match &error {
            LogError::Damaged { .. } => format!(
                "member {member}: {error}. It must not vote with what is left: move this directory aside and keep it. \
                 Only other voters have the data: if there are any, start the member again (never with --found), then it joins as new; \
                 otherwise restore a backup"
            ),
            LogError::Full { .. } => format!(
                "member {member}: {}. Make room and start it again",
                one_line(&error)
            ),
            LogError::InUse { .. } => format!("member {member}: {error}. Stop that one first"),
            LogError::Failed { .. } => {
                format!("member {member}: {}. Check the disk", one_line(&error))
            }
        };
        Error::Storage {
            backend: NAME,
            why,
            source: Some(error.into()),
        }
    }
}

/// How often a full disk is tried again.
const ROOM_INTERVAL: Duration = Duration::from_secs(1);
