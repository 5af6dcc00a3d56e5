//! The events that the driver receives from callers, from the transport and from itself.

use raft::eraftpb::Snapshot;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::{core::Call, member::MemberId, wire::Frame};
use crate::{Result, backend::kv::Outcome};

/// An event for the driver.
#[derive(Debug)]
pub(crate) enum Event {
    Frame(MemberId, Frame),
    Unreachable(MemberId),
    SnapshotSent(MemberId, bool),
    SnapshotBuilt(Box<Snapshot>),
    Call(Call, Reply),
    /// Hand over the leadership, then stop.
    Shutdown,
    /// Stop at once.
    Stop,
}

/// Where a call's answer goes.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) answer: oneshot::Sender<Result<Option<Outcome>>>,
    /// Held until the call is over, whether or not its caller still waits.
    pub(crate) permit: OwnedSemaphorePermit,
}

impl Reply {
    pub(crate) fn send(self, result: Result<Option<Outcome>>) {
        drop(self.permit);
        // Nobody waits for a call that was dropped.
        let _ = self.answer.send(result);
    }
}
