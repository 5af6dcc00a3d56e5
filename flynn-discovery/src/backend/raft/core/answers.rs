//! Answers to callers, including timeouts, and frames to peers.

use raft::eraftpb::{Message, MessageType};

use super::{Core, Effect, Ticket, requests::GivenUp, unavailable};
use crate::{
    Error, Result,
    backend::{
        LeaseId,
        kv::Outcome,
        raft::{
            config::RaftConfig,
            member::MemberId,
            wire::{Frame, Kept, Refused},
        },
    },
};

impl Core {
    pub(super) fn take_refusal(&mut self, refused: &Refused, is_certain: bool) {
        if refused.session != self.settings.session {
            return;
        }
        for seq in &refused.seqs {
            if refused.why.is_empty() {
                self.requests.refused(*seq, is_certain);
            } else if let Some(Some(ticket)) = self.requests.finish(*seq) {
                let error = Error::Invalid {
                    what: "membership change".to_owned(),
                    why: refused.why.clone(),
                };
                self.answer(ticket, Err(error));
            }
        }
    }

    /// Takes the leader's answer to this member's renewals.
    pub(super) fn take_kept(&mut self, kept: Kept) {
        let renewed = kept.renewed.into_iter().map(|lease| (lease, true));
        let lost = kept.lost.into_iter().map(|lease| (lease, false));
        for (lease, is_alive) in renewed.chain(lost) {
            let lease = LeaseId(lease);
            for ticket in self.renewals.finish(lease, kept.question) {
                let result = if is_alive {
                    Ok(None)
                } else {
                    Err(Error::LeaseLost { lease })
                };
                self.answer(ticket, result);
            }
        }
    }

    pub(super) fn expire(&mut self) {
        let given_up = self.requests.expire(self.ticks);
        self.give_up(given_up);
        for ticket in self.reads.expire(self.ticks) {
            let why = self.why_unavailable();
            self.answer(ticket, Err(unavailable(why)));
        }
        for ticket in self.renewals.expire(self.ticks) {
            let error = self.unknown("keep_alive");
            self.answer(ticket, Err(error));
        }
    }

    pub(super) fn give_up(&mut self, given_up: Vec<GivenUp>) {
        for GivenUp {
            ticket,
            is_ambiguous,
        } in given_up
        {
            let Some(ticket) = ticket else { continue };
            let error = if is_ambiguous {
                self.unknown("commit")
            } else {
                unavailable(self.why_unavailable())
            };
            self.answer(ticket, Err(error));
        }
    }

    /// Ends every call, because this core stops.
    pub(crate) fn give_up_all(&mut self) {
        let given_up = self.requests.expire(u64::MAX);
        self.give_up(given_up);
        for ticket in self.reads.expire(u64::MAX) {
            self.answer(ticket, Err(unavailable("this member is stopping")));
        }
        for ticket in self.renewals.expire(u64::MAX) {
            self.answer(ticket, Err(unavailable("this member is stopping")));
        }
    }

    pub(super) fn unknown(&self, operation: &'static str) -> Error {
        let ticks = u32::try_from(self.settings.request_ticks).unwrap_or(u32::MAX);
        Error::Unknown {
            operation,
            after: RaftConfig::TICK.saturating_mul(ticks),
        }
    }

    /// Why the store is unavailable, and the remedy.
    pub(crate) fn why_unavailable(&self) -> String {
        if self.leader.is_some() {
            return "the leader did not confirm in time that it leads".to_owned();
        }
        // Members without a leader call elections and answer them, so the live ones are heard within this time.
        let patience = 4 * self.settings.election_ticks as u64;
        no_leader(&self.voters, |id| self.is_there(id, patience))
    }

    /// Was this member heard within so many ticks?
    pub(super) fn is_there(&self, id: MemberId, ticks: u64) -> bool {
        let is_recent = |at: &u64| at + ticks >= self.ticks;
        id == self.settings.me || self.heard.get(&id).is_some_and(is_recent)
    }

    /// The addresses of those `voters` that could not take part in an election now.
    pub(super) fn missing(&self, voters: &[(MemberId, String)]) -> Vec<String> {
        let ticks = self.settings.election_ticks as u64;
        let silent = voters.iter().filter(|(id, _)| !self.is_there(*id, ticks));
        silent.map(|(_, addr)| addr.clone()).collect()
    }

    pub(super) fn answer(&mut self, ticket: Ticket, result: Result<Option<Outcome>>) {
        self.effects.push(Effect::Answer(ticket, result));
    }

    pub(super) fn send(&mut self, to: MemberId, frame: Frame) {
        self.effects.push(Effect::Send(to, frame));
    }

    pub(super) fn send_all(&mut self, messages: Vec<Message>) {
        for message in messages {
            let Ok(to) = MemberId::new(message.to) else {
                continue;
            };
            let message = Box::new(message);
            self.effects
                .push(if message.get_msg_type() == MessageType::MsgSnapshot {
                    Effect::SendSnapshot(to, message)
                } else {
                    Effect::Send(to, Frame::Raft(message))
                });
        }
    }
}

/// Explains why no leader is known, and names the voters to start.
fn no_leader(voters: &[(MemberId, String)], is_there: impl Fn(MemberId) -> bool) -> String {
    let (ready, silent): (Vec<_>, Vec<_>) = voters.iter().partition(|(id, _)| is_there(*id));
    let names = |voters: &[&(MemberId, String)]| {
        let addrs: Vec<_> = voters.iter().map(|(_, addr)| &**addr).collect();
        addrs.join(", ")
    };
    let (all, needed) = (voters.len(), voters.len() / 2 + 1);
    if voters.is_empty() {
        "this member waits until one of the others adds it".to_owned()
    } else if ready.len() >= needed {
        format!("the store's {all} voters are electing a leader; try again in a moment")
    } else {
        format!(
            "the store has no majority: {needed} of its {all} voters are needed, but only {} ({}) answered lately; \
             start {} again",
            ready.len(),
            names(&ready),
            names(&silent)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_missing_is_named_with_what_to_do() {
        let voters: Vec<_> = ["a:1", "b:1", "c:1"]
            .map(|addr| (MemberId::from_name(addr), addr.to_owned()))
            .into();
        let say =
            |there: &[usize]| no_leader(&voters, |id| there.iter().any(|i| voters[*i].0 == id));
        assert_eq!(
            say(&[1]),
            "the store has no majority: 2 of its 3 voters are needed, but only 1 (b:1) answered lately; start a:1, c:1 again"
        );
        assert!(say(&[0, 1]).contains("electing"));
        assert!(no_leader(&[], |_| true).contains("adds it"));
    }
}
