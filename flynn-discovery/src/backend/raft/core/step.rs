//! Frames from other members, and the transport's reports.

use raft::{
    SnapshotStatus,
    eraftpb::{Message, MessageType, Snapshot},
};

use super::{Core, Effect, reads::Waiter};
use crate::backend::{
    LeaseId,
    raft::{
        member::{MemberId, Peer},
        wire::Frame,
    },
};

impl Core {
    /// Takes a frame from another member.
    pub(crate) fn receive(&mut self, from: MemberId, frame: Frame) {
        self.heard.insert(from, self.ticks);
        match frame {
            Frame::Raft(message) => self.step(from, *message),
            Frame::Forward(requests) => self.take_forwarded(from, requests),
            Frame::Refused(refused) => self.take_refusal(&refused, false),
            Frame::KeepAlive(asked) if self.leads => self.reads.push(Waiter::Renewal {
                from,
                question: asked.question,
                leases: asked.leases.into_iter().map(LeaseId).collect(),
                asked: self.now,
            }),
            // The sender retries when it learns the leader.
            Frame::KeepAlive(_) => {}
            Frame::Kept(kept) => self.take_kept(kept),
            Frame::Ping => {}
            Frame::Address(addr) => {
                self.located.insert(from, addr.clone());
                self.effects.push(Effect::Locate(Peer::new(from, addr)));
            }
            Frame::Removed => self.is_removed = true,
        }
    }

    /// A frame to this member was lost, or the connection to it broke.
    pub(crate) fn unreachable(&mut self, peer: MemberId) {
        self.heard.remove(&peer);
        self.node.report_unreachable(peer.get());
        // The leader's process may have died: wait only for the random part of the election timeout. A leader that lives
        // stays, unless a majority loses its connections at once: its next heartbeat undoes this, and members that hear it
        // give no vote.
        let raft = &mut self.node.raft;
        if raft.leader_id == peer.get() {
            let elapsed = raft.election_elapsed.max(raft.election_timeout());
            raft.election_elapsed = elapsed;
        }
    }

    /// A snapshot was delivered, or was not.
    pub(crate) fn snapshot_sent(&mut self, peer: MemberId, is_delivered: bool) {
        let status = if is_delivered {
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.node.report_snapshot(peer.get(), status);
    }

    /// The snapshot that [`Effect::BuildSnapshot`] asked for.
    pub(crate) fn snapshot_built(&mut self, snapshot: Snapshot) {
        self.is_building = false;
        self.snapshot_built_at = self.ticks;
        self.node.mut_store().set_snapshot(Some(snapshot));
    }

    fn step(&mut self, from: MemberId, message: Message) {
        // A former leader passes on the reads that it gets. Their senders ask the new leader themselves.
        if message.from != from.get() && message.get_msg_type() == MessageType::MsgReadIndex {
            return;
        }
        if message.from != from.get() || message.to != self.settings.me.get() {
            tracing::warn!(%from, "a member speaks in another's name; ignored");
            return;
        }
        let kind = message.get_msg_type();
        // Proposals travel as requests of our own, which are answered.
        if kind == MessageType::MsgPropose {
            return;
        }
        // raft-rs refuses only messages that are safe to ignore (an old term, an unknown sender).
        if let Err(error) = self.node.step(message) {
            tracing::debug!(%from, ?kind, %error, "message refused");
        }
    }
}
