//! A core with its state machine and what it has yet to write: one member without thread, network and clock.
//!
//! The driver runs it with a real disk and real peers, the simulation with invented ones.

use parking_lot::RwLock;
use raft::eraftpb::{Entry, Snapshot};
use tokio::time::Instant;

use super::{
    core::{Core, Effect, Settings},
    log::{Batch, HardState, Identity, LogError, Position, Recovered, StateChange},
    log_view::{LogView, from_stored, to_stored},
    machine::{self, Machine},
    member::{MemberId, Membership},
};
use crate::{
    Error, Result,
    backend::{Change, Revision},
};

/// The IO of a replica: the driver's disk and network, or simulated ones.
pub(crate) trait Shell {
    /// Carries out effects, in their order.
    fn perform(&mut self, effects: Vec<Effect>);

    /// Writes a batch; with `sync` it is durable when this returns.
    fn write(&mut self, batch: Batch, sync: bool) -> Result<(), LogError>;

    /// The state changed by one commit. Called while the state is locked.
    fn committed(&mut self, revision: Revision, changes: Vec<Change>);

    /// The state was replaced by a snapshot.
    fn state_replaced(&mut self);

    /// The membership has changed.
    fn members_changed(&mut self);
}

/// The settings of a replica's store.
#[derive(Debug, Clone)]
pub(crate) struct ReplicaConfig {
    pub(crate) cell: String,
    /// The cluster id and this member's address, if it founds a cluster when its store is unused. Otherwise it waits to be
    /// added.
    pub(crate) founds: Option<(u64, String)>,
    /// Bounds of the log.
    pub(crate) max_entries: usize,
    pub(crate) max_bytes: usize,
}

/// One member, driven by a [`Shell`].
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) core: Core,
    bounds: (usize, usize),
    /// Changes of the state that are applied and not written: they go along with the next entries.
    unwritten: Batch,
    unwritten_bytes: usize,
}

/// Why a replica cannot go on.
#[derive(Debug)]
pub(crate) enum Failure {
    Store(LogError),
    State(Error),
}

impl Replica {
    /// A member over what its store holds; a store without an identity becomes its own. The state goes into `machine`.
    pub(crate) fn open(
        settings: Settings,
        config: &ReplicaConfig,
        recovered: Recovered,
        machine: &RwLock<Machine>,
        shell: &mut impl Shell,
        now: Instant,
    ) -> Result<Self, Failure> {
        // A member without a term and without entries has promised nothing, so it may still found a cluster.
        let is_unused = recovered.hard_state.term == 0
            && recovered.applied.index == 0
            && recovered.entries.is_empty();
        let is_new = recovered.identity.is_none() || (is_unused && config.founds.is_some());
        let (state, view) = match is_new {
            true => begin(settings.me, config, shell)?,
            false => restore(recovered)?,
        };
        let applied = state.applied.index;
        let mut core = Core::new(settings, view, applied, now).map_err(Failure::State)?;
        if state.membership.voters == [core.me().get()] {
            core.campaign(); // nobody else could
        }
        *machine.write() = state;
        Ok(Self {
            core,
            bounds: (config.max_entries, config.max_bytes),
            unwritten: Batch::default(),
            unwritten_bytes: 0,
        })
    }

    /// Acts on the events since the last call. On a tick it also writes the applied state.
    pub(crate) fn advance(
        &mut self,
        machine: &RwLock<Machine>,
        shell: &mut impl Shell,
        is_tick: bool,
    ) -> Result<(), Failure> {
        self.core.flush(&machine.read());
        while let Some(turn) = self.core.begin() {
            shell.perform(self.core.effects());
            if let Some(snapshot) = &turn.snapshot {
                self.install(machine, shell, snapshot)?;
            }
            self.apply(machine, shell, turn.committed.clone())?;
            // These entries are on a majority's disks already. Their answers need not wait for the sync of the new ones.
            shell.perform(self.core.effects());
            if let Some(hard_state) = turn.hard_state {
                self.unwritten.hard_state = Some(hard_state);
            }
            if turn.must_sync {
                self.unwritten.entries = turn.entries.iter().map(to_stored).collect();
                self.write(machine, shell, true).map_err(Failure::Store)?;
            }
            let committed = self.core.finish(turn);
            self.apply(machine, shell, committed)?;
            self.core.settle(&machine.read());
            shell.perform(self.core.effects());
        }
        // A round of reads may have been confirmed without anything else to do.
        self.core.settle(&machine.read());
        shell.perform(self.core.effects());
        if self.unwritten_bytes > MAX_UNWRITTEN_BYTES || is_tick {
            self.write(machine, shell, false).map_err(Failure::Store)?;
        }
        Ok(())
    }

    /// Writes what is unwritten as one batch, and compacts the log on that occasion.
    pub(crate) fn write(
        &mut self,
        machine: &RwLock<Machine>,
        shell: &mut impl Shell,
        sync: bool,
    ) -> Result<(), LogError> {
        if self.unwritten.is_empty() {
            return Ok(());
        }
        self.unwritten_bytes = 0;
        let mut batch = std::mem::take(&mut self.unwritten);
        if batch.applied.is_some() {
            // Recovery needs a stored commit index that is not below the applied one.
            let applied = machine.read().applied.index;
            let mut hard_state = batch.hard_state.unwrap_or_else(|| self.core.hard_state());
            hard_state.commit = hard_state.commit.max(applied);
            batch.hard_state = Some(hard_state);
        }
        if !sync {
            let (entries, bytes) = self.bounds;
            batch.compact_to = self.core.compact(&machine.read(), entries, bytes);
        }
        shell.write(batch, sync)
    }

    fn apply(
        &mut self,
        machine: &RwLock<Machine>,
        shell: &mut impl Shell,
        entries: Vec<Entry>,
    ) -> Result<(), Failure> {
        if entries.is_empty() {
            return Ok(());
        }
        let (state, has_new_members) = {
            let mut machine = machine.write();
            let (changes, has_new_members) = self
                .core
                .apply(&mut machine, entries)
                .map_err(Failure::State)?;
            for (revision, commit) in changes.commits {
                shell.committed(revision, commit);
            }
            self.unwritten.applied = Some(machine.applied);
            (changes.state, has_new_members)
        };
        self.unwritten_bytes += state.iter().map(StateChange::len).sum::<usize>();
        self.unwritten.state.extend(state);
        if has_new_members {
            // A removed member deletes its store as soon as it hears of the removal. After a restart, this member must know by itself
            // that the removal was committed: the other one could not vote for it again.
            self.write(machine, shell, true).map_err(Failure::Store)?;
            // Send `Frame::Removed` before the connections to the removed members are closed.
            shell.perform(self.core.effects());
            shell.members_changed();
        }
        Ok(())
    }

    fn install(
        &mut self,
        machine: &RwLock<Machine>,
        shell: &mut impl Shell,
        snapshot: &Snapshot,
    ) -> Result<(), Failure> {
        let metadata = snapshot.get_metadata();
        let position = Position {
            index: metadata.index,
            term: metadata.term,
        };
        let records = machine::unpack(snapshot.data.clone()).map_err(Failure::State)?;
        let state = Machine::import(records, position).map_err(Failure::State)?;
        tracing::info!(
            index = position.index,
            keys = state.kv.len(),
            "snapshot installed"
        );
        self.unwritten_bytes = 0;
        self.unwritten = Batch {
            reset_to: Some(position),
            state: state.export(),
            applied: Some(position),
            ..Batch::default()
        };
        self.core.installed(&state);
        *machine.write() = state;
        shell.state_replaced();
        shell.members_changed();
        Ok(())
    }
}

/// The snapshot of a state.
pub(crate) fn snapshot_of(machine: &Machine) -> Snapshot {
    let mut snapshot = Snapshot {
        data: machine::pack(&machine.export()),
        ..Snapshot::default()
    };
    let metadata = snapshot.mut_metadata();
    metadata.index = machine.applied.index;
    metadata.term = machine.applied.term;
    *metadata.mut_conf_state() = machine.membership.conf_state();
    snapshot
}

fn restore(recovered: Recovered) -> Result<(Machine, LogView), Failure> {
    let damaged = |what: String| {
        Failure::Store(LogError::Damaged {
            place: "the store".to_owned(),
            what,
        })
    };
    // Such a store is sound, and must not be put aside.
    machine::check_stored_format(&recovered.state).map_err(Failure::State)?;
    let machine =
        Machine::import(recovered.state, recovered.applied).map_err(|e| damaged(e.to_string()))?;
    let entries: Option<Vec<_>> = recovered.entries.into_iter().map(from_stored).collect();
    let entries = entries.ok_or_else(|| damaged("a log entry is of an unknown kind".to_owned()))?;
    let mut hard_state = recovered.hard_state;
    hard_state.commit = hard_state.commit.max(recovered.applied.index);
    let conf_state = machine.membership.conf_state();
    let view = LogView::new(recovered.compacted, entries, hard_state, conf_state);
    Ok((machine, view))
}

/// A new store: of the founder, or of a member that the leader is yet to fill.
fn begin(
    me: MemberId,
    config: &ReplicaConfig,
    shell: &mut impl Shell,
) -> Result<(Machine, LogView), Failure> {
    let (machine, position) = match &config.founds {
        // Start with the first entry compacted, so that every later member gets a snapshot: the log alone would not
        // name the founder.
        Some((cluster, addr)) => {
            let membership = Membership::initial(me, addr.clone());
            (Machine::initial(*cluster, membership, FIRST), FIRST)
        }
        None => (Machine::default(), Position::default()),
    };
    let hard_state = HardState {
        term: position.term,
        vote: 0,
        commit: position.index,
    };
    let identity = Identity {
        cell: config.cell.clone(),
        member: me,
    };
    let batch = Batch {
        reset_to: Some(position),
        hard_state: Some(hard_state),
        state: machine.export(),
        applied: Some(position),
        identity: Some(identity),
        ..Batch::default()
    };
    shell.write(batch, true).map_err(Failure::Store)?;
    let conf_state = machine.membership.conf_state();
    let view = LogView::new(position, [], hard_state, conf_state);
    Ok((machine, view))
}

/// Where the log of a new cluster begins.
const FIRST: Position = Position { index: 1, term: 1 };

/// Applied changes are buffered up to this size, or until the next write or tick.
const MAX_UNWRITTEN_BYTES: usize = 1 << 20;
