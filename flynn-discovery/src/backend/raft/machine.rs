//! The replicated state machine: the same entries in the same order give the same state on every member.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{
    log::{Position, StateChange},
    member::{MemberId, Membership},
    sessions::{Session, Sessions},
    wire::Request,
};
use crate::{
    Error, Result,
    backend::{
        Change, Entry, Key, Lease, LeaseId, Revision,
        kv::{Applied, Command, Header, KvState, Outcome},
    },
};

/// Keys and leases, the membership, and the requests that were carried out.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Machine {
    pub(crate) kv: KvState,
    pub(crate) membership: Membership,
    /// The cluster's id, a random number that its founder made; zero in a member that was not added yet. Members with data of
    /// different clusters must never talk: their logs contradict each other.
    pub(crate) cluster: u64,
    pub(crate) sessions: Sessions,
    /// The last entry that is part of this state.
    pub(crate) applied: Position,
}

/// The results of applied entries: for the store, for watchers and for the lease deadlines.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) state: Vec<StateChange>,
    /// Of each commit that changed something.
    pub(crate) commits: Vec<(Revision, Vec<Change>)>,
    pub(crate) granted: Vec<(LeaseId, Duration)>,
    pub(crate) ended: Vec<LeaseId>,
}

impl Machine {
    /// The state a cluster begins with.
    pub(crate) fn initial(cluster: u64, membership: Membership, applied: Position) -> Self {
        Self {
            cluster,
            membership,
            applied,
            ..Self::default()
        }
    }

    /// Notes that a request is carried out now; `false` when it was before.
    pub(crate) fn admit(&mut self, request: &Request) -> bool {
        let Ok(origin) = MemberId::new(request.origin) else {
            return false;
        };
        self.sessions
            .admit(origin, request.session, request.seq, request.floor)
    }

    /// Carries out one command.
    pub(crate) fn apply(&mut self, command: Command, changes: &mut Changes) -> Result<Outcome> {
        match &command {
            Command::Revoke { lease } => changes.end(*lease),
            Command::Expire { leases } => leases.iter().for_each(|lease| changes.end(*lease)),
            Command::Commit { .. } | Command::Grant { .. } => {}
        }
        let Applied {
            result,
            changes: committed,
        } = self.kv.apply(command);
        if let Ok(Outcome::Granted(Lease { id, ttl })) = result {
            changes.granted.push((id, ttl));
            changes.state.push(put_lease(id, ttl));
        }
        if let Some((revision, commit)) = committed {
            changes
                .state
                .extend(commit.iter().map(|change| match change {
                    Change::Put(entry) => put_entry(entry),
                    Change::Delete(key) => StateChange::Delete(entry_key(key)),
                }));
            changes.commits.push((revision, commit));
        }
        result
    }

    /// Adds the records that are written once for a batch of entries: header, sessions and membership.
    pub(crate) fn seal(&self, changes: &mut Changes, origins: &[MemberId], has_new_members: bool) {
        changes.state.push(self.put_header());
        for origin in origins {
            changes.state.push(self.put_sessions(*origin));
        }
        if has_new_members {
            changes.state.push(self.put_membership());
        }
    }

    /// All of it, as a store or a snapshot holds it.
    pub(crate) fn export(&self) -> Vec<StateChange> {
        let leases = self.kv.leases().map(|l| put_lease(l.id, l.ttl));
        let sessions = self.sessions.members().map(|m| self.put_sessions(m));
        let format = StateChange::Put(vec![FORMAT], encode(&FORMAT_NUMBER));
        let (header, membership) = (self.put_header(), self.put_membership());
        [format, header, membership, self.put_cluster()]
            .into_iter()
            .chain(leases)
            .chain(sessions)
            .chain(self.kv.entries().map(put_entry))
            .collect()
    }

    /// The state that [`export`](Self::export) or a store gave.
    ///
    /// # Errors
    ///
    /// [`Error::Protocol`] when a record cannot be read or records contradict each other.
    pub(crate) fn import(
        pairs: impl IntoIterator<Item = (Bytes, Bytes)>,
        applied: Position,
    ) -> Result<Self> {
        let mut machine = Self {
            applied,
            ..Self::default()
        };
        let mut header = Header::default();
        let mut entries = Vec::new();
        for (key, value) in pairs {
            let (Some(kind), rest) = (key.first(), key.slice(1.min(key.len())..)) else {
                return Err(unreadable(&key));
            };
            let id = || rest[..].try_into().map(u64::from_be_bytes).ok();
            let read = |_| unreadable(&key);
            match *kind {
                FORMAT => {
                    let format: u32 = postcard::from_bytes(&value).map_err(read)?;
                    check_format(format, "the stored state")?;
                }
                HEADER => {
                    let (revision, last_lease) = postcard::from_bytes(&value).map_err(read)?;
                    header.revision = revision;
                    header.last_lease = last_lease;
                }
                MEMBERSHIP => machine.membership = postcard::from_bytes(&value).map_err(read)?,
                CLUSTER => machine.cluster = postcard::from_bytes(&value).map_err(read)?,
                LEASE => header.leases.push(Lease {
                    id: LeaseId(id().ok_or_else(|| unreadable(&key))?),
                    ttl: Duration::from_millis(postcard::from_bytes(&value).map_err(read)?),
                }),
                SESSIONS => {
                    let member = id().ok_or_else(|| unreadable(&key))?;
                    let sessions: Vec<Session> = postcard::from_bytes(&value).map_err(read)?;
                    machine.sessions.insert(MemberId::new(member)?, sessions);
                }
                ENTRY => entries.push(read_entry(&rest, &value).ok_or_else(|| unreadable(&key))?),
                _ => return Err(unreadable(&key)),
            }
        }
        machine.kv = KvState::import(header, entries)?;
        Ok(machine)
    }

    /// The records of the membership and the cluster's id.
    pub(crate) fn founding(&self) -> Vec<StateChange> {
        vec![self.put_membership(), self.put_cluster()]
    }

    fn put_header(&self) -> StateChange {
        let header = (self.kv.revision(), self.kv.last_lease());
        StateChange::Put(vec![HEADER], encode(&header))
    }

    fn put_membership(&self) -> StateChange {
        StateChange::Put(vec![MEMBERSHIP], encode(&self.membership))
    }

    fn put_cluster(&self) -> StateChange {
        StateChange::Put(vec![CLUSTER], encode(&self.cluster))
    }

    fn put_sessions(&self, member: MemberId) -> StateChange {
        StateChange::Put(
            numbered(SESSIONS, member.get()),
            encode(self.sessions.of(member)),
        )
    }
}

impl Changes {
    fn end(&mut self, lease: LeaseId) {
        self.ended.push(lease);
        self.state
            .push(StateChange::Delete(numbered(LEASE, lease.0)));
    }
}

/// A snapshot's data: the records one behind the other, each key and value with its length before it.
pub(crate) fn pack(records: &[StateChange]) -> Bytes {
    let mut bytes = BytesMut::new();
    for record in records {
        let StateChange::Put(key, value) = record else {
            continue;
        };
        for part in [key, value] {
            bytes.put_u32(u32::try_from(part.len()).expect("records are far below 4 GiB"));
            bytes.put_slice(part);
        }
    }
    bytes.freeze()
}

/// The records of a snapshot.
///
/// # Errors
///
/// [`Error::Protocol`] when the data ends within a record.
pub(crate) fn unpack(mut data: Bytes) -> Result<Vec<(Bytes, Bytes)>> {
    let mut part = || -> Option<Bytes> {
        let len = data.try_get_u32().ok()? as usize;
        (len <= data.len()).then(|| data.split_to(len))
    };
    let torn = || Error::Protocol {
        why: "a snapshot that ends within a record".to_owned(),
    };
    let mut pairs = Vec::new();
    while let Some(key) = part() {
        pairs.push((key, part().ok_or_else(torn)?));
    }
    data.is_empty().then_some(pairs).ok_or_else(torn)
}

fn put_entry(entry: &Entry) -> StateChange {
    let mut value = encode(&(entry.version, entry.created, entry.lease));
    value.extend_from_slice(&entry.value);
    StateChange::Put(entry_key(&entry.key), value)
}

fn read_entry(key: &[u8], value: &[u8]) -> Option<Entry> {
    let ((version, created, lease), rest) = postcard::take_from_bytes(value).ok()?;
    Some(Entry {
        key: Key::parse(std::str::from_utf8(key).ok()?).ok()?,
        // A slice would keep the whole snapshot in memory.
        value: Bytes::copy_from_slice(rest),
        version,
        created,
        lease,
    })
}

fn put_lease(lease: LeaseId, ttl: Duration) -> StateChange {
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    StateChange::Put(numbered(LEASE, lease.0), encode(&ttl_ms))
}

fn entry_key(key: &Key) -> Vec<u8> {
    [&[ENTRY][..], key.as_str().as_bytes()].concat()
}

fn numbered(kind: u8, number: u64) -> Vec<u8> {
    [&[kind][..], &number.to_be_bytes()].concat()
}

pub(crate) fn encode<T: serde::Serialize + ?Sized>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("plain values in memory can always be encoded")
}

fn unreadable(key: &Bytes) -> Error {
    Error::Protocol {
        why: format!("record {key:?} of the state cannot be read"),
    }
}

/// How commands and records are written. A release reads its own format and the one before; a change of [`Command`] or of
/// a record here, other than a new kind at the end of an enum, needs the next number. Zero stands for one: the first
/// releases wrote no number.
pub(crate) const FORMAT_NUMBER: u32 = 1;

/// Refuses what a later release wrote.
pub(crate) fn check_format(format: u32, what: &str) -> Result<()> {
    if format <= FORMAT_NUMBER {
        return Ok(());
    }
    Err(Error::Protocol {
        why: format!(
            "{what} was written by a later release (format {format}, this one reads up to {FORMAT_NUMBER}): start that \
             release on this member"
        ),
    })
}

/// Refuses a stored state that a later release wrote. Damage is left for [`Machine::import`] to find.
pub(crate) fn check_stored_format(pairs: &[(Bytes, Bytes)]) -> Result<()> {
    let record = pairs.iter().find(|(key, _)| key.first() == Some(&FORMAT));
    let format = record.and_then(|(_, value)| postcard::from_bytes::<u32>(value).ok());
    check_format(format.unwrap_or(0), "the stored state")
}

/// The first record in the order of keys, so that it is read before any other.
const FORMAT: u8 = b'F';
const CLUSTER: u8 = b'c';
const ENTRY: u8 = b'e';
const HEADER: u8 = b'h';
const LEASE: u8 = b'l';
const MEMBERSHIP: u8 = b'm';
const SESSIONS: u8 = b's';

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::Op;

    fn request(session: u64) -> Request {
        Request {
            origin: MemberId::from_name("a").get(),
            session,
            seq: 3,
            floor: 1,
            is_change: false,
            body: Bytes::new(),
            format: FORMAT_NUMBER,
        }
    }

    #[test]
    fn a_state_of_a_later_release_is_refused_with_the_remedy() {
        let later = encode(&(FORMAT_NUMBER + 1));
        let records = [(Bytes::from_static(&[FORMAT]), later.into())];
        let refused = Machine::import(records, Position::default()).unwrap_err();
        assert!(
            refused.to_string().contains("start that release"),
            "{refused}"
        );
    }

    fn commands() -> [Command; 2] {
        let ops = vec![
            Op::put(Key::parse("a/b").unwrap(), "value"),
            Op::Put {
                key: Key::parse("leased").unwrap(),
                value: Bytes::from_static(b"\0\xff"),
                lease: Some(LeaseId(1)),
            },
        ];
        let compares = vec![];
        let commit = Command::Commit { compares, ops };
        [Command::Grant { ttl_ms: 1500 }, commit]
    }

    /// A member's state after these commands.
    fn machine() -> Machine {
        let mut machine = Machine::initial(
            7,
            Membership::initial(MemberId::from_name("a"), "127.0.0.1:1".to_owned()),
            Position { index: 9, term: 2 },
        );
        for command in commands() {
            machine.apply(command, &mut Changes::default()).unwrap();
        }
        machine.admit(&request(5));
        machine
    }

    /// If this fails, hosts with this release cannot share a store with those that are not upgraded yet.
    #[test]
    fn what_the_release_before_wrote_is_read() {
        let state = Bytes::from_static(include_bytes!("testdata/state-1"));
        let machine = machine();
        let read = Machine::import(unpack(state).unwrap(), machine.applied);
        assert_eq!(read.unwrap(), machine);
        let log: [Command; 2] =
            postcard::from_bytes(include_bytes!("testdata/commands-1")).unwrap();
        assert_eq!(log, commands());
    }

    #[test]
    fn a_state_survives_being_packed() {
        let machine = machine();
        let packed = pack(&machine.export());
        let again = Machine::import(unpack(packed.clone()).unwrap(), machine.applied).unwrap();
        assert_eq!(again, machine);
        assert!(unpack(packed.slice(..packed.len() - 1)).is_err());
    }
}
