//! A group's state machine, and the committed entries that wait to be applied to it.

use std::collections::VecDeque;
use std::sync::Arc;

use raft::eraftpb::{Entry, EntryType};

use super::rows::{TurnRecords, Unavailable, WriteOverlay};
use crate::cluster::{ClusterCommand, ClusterState, ViewChange};
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::group::write::event_retention::EventRetention;
use crate::group::write::expiry::ExpiryTracker;
use crate::group::write::proposals::Outcomes;
use crate::ids::{LogIndex, Revision};
use crate::partition::transaction::{Intent, TransactionCommand};
use crate::partition::{Command, EntryPayload, Forecast, Records, RowRead, WriteOutcome};
use crate::storage::{FetchedRow, PrefetchTicket, Store, StoreError, WriteOp};
use crate::{cluster, codec, partition};

/// Group 0 persists its state as incremental changes, and rewrites the full state after this many.
const INCREMENTAL_CHANGES_MAX: usize = 64;

#[derive(Debug)]
pub(crate) struct StateMachine {
    pub(crate) kind: MachineKind,
    /// Committed entries that wait to be applied.
    pub(crate) committed: VecDeque<Entry>,
    /// The number of incremental changes on disk since group 0's full state was last written.
    incremental_changes: usize,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "all replicas but one are partitions")]
pub(crate) enum MachineKind {
    /// Group 0's cluster state. `None` on an added replica until it has installed its first
    /// snapshot.
    Cluster(Option<Arc<ClusterState>>),
    /// A partition. Its rows are in the store, overlaid by the changes of the current turn.
    Partition { overlay: WriteOverlay },
}

impl MachineKind {
    /// Creates a partition's state machine with no pending changes.
    pub fn partition() -> Self {
        Self::Partition { overlay: WriteOverlay::default() }
    }
}

impl StateMachine {
    pub fn new(kind: MachineKind) -> Self {
        Self { kind, committed: VecDeque::new(), incremental_changes: 0 }
    }

    /// Returns the cluster state, if this is an initialized replica of group 0.
    pub fn cluster_state(&self) -> Option<&Arc<ClusterState>> {
        match &self.kind {
            MachineKind::Cluster(state) => state.as_ref(),
            MachineKind::Partition { .. } => None,
        }
    }

    /// Returns the cluster state with the whole log applied, including uncommitted entries. A
    /// recovery from this replica alone starts from that state.
    pub fn cluster_state_at_log_end(&self, raft: &RaftGroup) -> Option<Arc<ClusterState>> {
        let mut state = Arc::clone(self.cluster_state()?);
        for entry in raft.log().unapplied() {
            let is_command = entry.get_entry_type() == EntryType::EntryNormal;
            let commands: Vec<ClusterCommand> = match is_command && !entry.data.is_empty() {
                true => codec::decode(&entry.data).ok()?,
                false => Vec::new(),
            };
            for command in commands {
                let _ = cluster::apply(Arc::make_mut(&mut state), Revision(entry.index), command);
            }
        }
        Some(state)
    }

    /// Returns whether applying is paused until rows arrive from disk.
    pub fn is_parked(&self) -> bool {
        matches!(&self.kind, MachineKind::Partition { overlay } if overlay.prefetched.is_parked())
    }

    /// Returns the memory used by committed entries that wait to be applied.
    pub fn unapplied_bytes(&self) -> u64 {
        /// The memory that an entry uses in addition to its data.
        const ENTRY_BYTES: u64 = 256;
        self.committed.iter().map(|entry| ENTRY_BYTES + entry.data.len() as u64).sum()
    }

    /// Returns whether this group must stop applying for this turn. The byte limit lets each group
    /// apply one entry.
    pub fn is_turn_budget_spent<R>(&self, turn: &Turn<'_, R>) -> bool {
        let MachineKind::Partition { overlay } = &self.kind else { return false };

        let has_reached_byte_limit = turn.record_bytes >= turn.settings.turn_bytes_max;
        turn.has_reached_work_limit() || (has_reached_byte_limit && !overlay.is_empty())
    }

    /// Applies the commands of an entry atomically. If a row that they need is unavailable, none of
    /// them is applied.
    pub(crate) fn apply_commands<R, S: Store>(
        &mut self,
        raft: &mut RaftGroup,
        expiry: &mut ExpiryTracker,
        retention: &mut EventRetention,
        entry: &Entry,
        turn: &mut Turn<'_, R>,
        store: &S,
    ) -> Result<Result<Outcomes, Unavailable>, StoreError> {
        let generation = raft.log().record.generation;
        match &mut self.kind {
            MachineKind::Cluster(state) => {
                let commands: Vec<ClusterCommand> =
                    codec::decode(&entry.data).map_err(|error| undecodable(entry, &error))?;
                let Some(current) = state else {
                    return Err(StoreError {
                        what: "applying a command of group 0",
                        reason: "there is no cluster state to apply it to".into(),
                    });
                };
                let next = Arc::make_mut(current);
                let from = next.revision;
                let to = Revision(entry.index);
                let level = next.level;
                let outcomes =
                    commands.into_iter().map(|command| cluster::apply(next, to, command)).collect();
                if next.revision > from {
                    let change = ViewChange { from, to, commands: entry.data.clone() };
                    turn.view_changes.push(change.clone());
                    // Write the full state rarely, because it takes a megabyte in a large cluster.
                    self.incremental_changes += 1;
                    if next.level != level || self.incremental_changes >= INCREMENTAL_CHANGES_MAX {
                        self.incremental_changes = 0;
                        turn.write(WriteOp::Cluster { state: Arc::clone(current) });
                    } else {
                        turn.write(WriteOp::ClusterChange { change });
                    }
                }
                Ok(Ok(Outcomes::Cluster(outcomes)))
            }
            MachineKind::Partition { overlay } => {
                let payload = EntryPayload::decode_shared(&entry.data)
                    .map_err(|error| undecodable(entry, &error))?;
                let partition =
                    raft.group.partition().expect("only partitions have a partition state machine");
                turn.applied_work +=
                    payload.commands.iter().map(Command::operations).sum::<usize>();

                let record_bytes = turn.record_bytes;
                let mut state = raft.raw.store().progress.state;
                let version = state.version;
                let last_ticket = state.transactions.last_ticket;
                let mut records =
                    TurnRecords { partition, generation, version, store, overlay, turn };
                state.apply_entry_time(payload.entry_time());
                let mut outcomes = Vec::with_capacity(payload.commands.len());
                for command in payload.commands {
                    match partition::apply(&mut state, &mut records, command) {
                        Ok(outcome) => outcomes.push(outcome),
                        Err(unavailable) => {
                            overlay.undo_entry();
                            turn.record_bytes = record_bytes;
                            return Ok(Err(unavailable));
                        }
                    }
                }
                let changes = overlay.end_entry();
                let locks = raft.gate.locks();
                let index = LogIndex(entry.index);
                if state.transactions.last_ticket != last_ticket {
                    locks.note_locked(&state.transactions);
                }
                locks.note_floor(&state.transactions);
                locks.note_removal(changes.removed, index);
                locks.note_touch(changes.touched, index);
                raft.raw.mut_store().progress.state = state;
                if outcomes.contains(&WriteOutcome::Expired) {
                    expiry.note_removed(state.clock_ms);
                }
                if outcomes.contains(&WriteOutcome::EventsTrimmed) {
                    retention.note_trimmed();
                }
                changes.first_expiry_ms.inspect(|at_ms| expiry.note_expiry(*at_ms));
                expiry.note_written(changes.expiring_rows, state.clock_ms);
                Ok(Ok(Outcomes::Partition(outcomes)))
            }
        }
    }

    /// Pauses applying, and requests the `missing` row that the next entry needs.
    pub fn park<R, S: Store>(
        &mut self,
        raft: &RaftGroup,
        missing: RowRead,
        turn: &mut Turn<'_, R>,
        store: &S,
    ) {
        let (MachineKind::Partition { overlay }, Some(partition)) =
            (&mut self.kind, raft.group.partition())
        else {
            unreachable!("group 0 reads no rows");
        };
        let state = &raft.log().progress.state;
        let generation = raft.log().record.generation;
        let mut forecast = Forecast::new(state);
        forecast.rows.push(missing);
        if state.transactions.intents > 0
            && let Some(entry) = self.committed.front()
        {
            let version = state.version;
            let records = TurnRecords { partition, generation, version, store, overlay, turn };
            resolved_intents(entry, &records).iter().for_each(|it| forecast.add_intent(it));
        }
        overlay.prefetched.park(raft, forecast, &self.committed, turn);
    }

    /// Accepts rows that were read from disk.
    pub fn prefetched(&mut self, ticket: PrefetchTicket, rows: Vec<FetchedRow>) {
        if let MachineKind::Partition { overlay } = &mut self.kind {
            overlay.prefetched.on_fetched(ticket, rows);
        }
    }
}

/// Returns the intents that an entry resolves, as far as they are in memory.
fn resolved_intents(entry: &Entry, records: &impl Records) -> Vec<Intent> {
    let commands = EntryPayload::decode_shared(&entry.data).unwrap_or_default().commands;
    let intent = |command| {
        let Command::Transaction(TransactionCommand::Resolve { id, .. }) = command else {
            return None;
        };
        records.system(&Intent::row(id)).ok()?
    };
    commands.into_iter().filter_map(intent).collect()
}

pub(crate) fn undecodable(entry: &Entry, error: &dyn std::fmt::Display) -> StoreError {
    StoreError {
        what: "applying a committed entry",
        reason: format!("entry {} of term {}: {error}", entry.index, entry.term),
    }
}
