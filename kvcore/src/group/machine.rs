//! The state machine that a group drives, and the committed entries that wait for it.

use std::collections::VecDeque;
use std::sync::Arc;

use raft::eraftpb::{Entry, EntryType};

use super::expiry::Expiry;
use super::proposals::Outcomes;
use super::raft_group::RaftGroup;
use super::retention::EventRetention;
use super::rows::{TurnRecords, Unavailable, Written};
use super::turn::Turn;
use crate::cluster::{ClusterCommand, ClusterState, ViewChange};
use crate::ids::Revision;
use crate::level::Level;
use crate::partition::{EntryPayload, RowRead, WriteOutcome};
use crate::storage::{FetchedRow, PrefetchTicket, Store, StoreError, WriteOp};
use crate::{cluster, codec, partition};

/// So many changes are written one by one before group 0's state is written as a whole again.
const CHANGES_KEPT_MAX: usize = 64;

/// A replica's state machine.
#[derive(Debug)]
pub(crate) struct StateMachine {
    pub(super) kind: Machine,
    /// Committed entries that wait to be applied.
    pub(super) committed: VecDeque<Entry>,
    /// Changes of group 0's state on disk since it was written as a whole.
    changes_kept: usize,
}

/// The two kinds of state machine.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "all replicas but one are partitions")]
pub(crate) enum Machine {
    /// Group 0: the cluster state, absent until a replica that is no founder got its snapshot.
    Cluster(Option<Arc<ClusterState>>),
    /// A partition: its records are in the store under those of the batch that is being built.
    Partition { written: Written },
}

impl Machine {
    /// That of a partition, with an empty batch.
    pub fn partition() -> Self {
        Self::Partition { written: Written::default() }
    }
}

impl StateMachine {
    pub fn new(kind: Machine) -> Self {
        Self { kind, committed: VecDeque::new(), changes_kept: 0 }
    }

    /// The cluster state, if this is a replica of group 0 that has one.
    pub fn cluster_state(&self) -> Option<&Arc<ClusterState>> {
        match &self.kind {
            Machine::Cluster(state) => state.as_ref(),
            Machine::Partition { .. } => None,
        }
    }

    /// The cluster state with all that is in the log, committed or not: what a replica knows that is left alone.
    pub fn last_cluster_state(&self, raft: &RaftGroup) -> Option<Arc<ClusterState>> {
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

    /// Whether the replica waits for rows from the disk.
    pub fn is_parked(&self) -> bool {
        matches!(&self.kind, Machine::Partition { written } if written.prefetched.is_parked())
    }

    /// Bytes of the committed entries that wait to be applied.
    pub fn unapplied_bytes(&self) -> u64 {
        /// What an entry takes in memory beside its data.
        const ENTRY_BYTES: u64 = 256;
        self.committed.iter().map(|entry| ENTRY_BYTES + entry.data.len() as u64).sum()
    }

    /// Whether the turn writes as much as it may, and something of this group.
    pub fn has_its_share<R>(&self, turn: &Turn<'_, R>) -> bool {
        let Machine::Partition { written } = &self.kind else { return false };
        turn.record_bytes >= turn.settings.turn_bytes_max && !written.is_empty()
    }

    /// Applies the commands of an entry: all of them, or none if data that they need is not at hand.
    pub(super) fn apply_commands<R, S: Store>(
        &mut self,
        raft: &mut RaftGroup,
        expiry: &mut Expiry,
        retention: &mut EventRetention,
        entry: &Entry,
        turn: &mut Turn<'_, R>,
        disk: &S,
    ) -> Result<Result<Outcomes, Unavailable>, StoreError> {
        let generation = raft.log().record.generation;
        match &mut self.kind {
            Machine::Cluster(state) => {
                let commands: Vec<ClusterCommand> =
                    codec::decode(&entry.data).map_err(|error| undecodable(entry, &error))?;
                let Some(current) = state else {
                    return Err(StoreError {
                        what: "applying a command of group 0",
                        reason: "there is no cluster state to apply it to".into(),
                    });
                };
                let next = Arc::make_mut(current);
                let (from, to, level) = (next.revision, Revision(entry.index), next.level);
                let outcomes =
                    commands.into_iter().map(|command| cluster::apply(next, to, command)).collect();
                if next.revision > from {
                    let change = ViewChange { from, to, commands: entry.data.clone() };
                    turn.view_changes.push(change.clone());
                    // All of it is written rarely: that of a large cluster takes a megabyte.
                    self.changes_kept += 1;
                    if next.level != level
                        || level < Level::VIEW_DELTAS
                        || self.changes_kept >= CHANGES_KEPT_MAX
                    {
                        self.changes_kept = 0;
                        turn.write(WriteOp::Cluster { state: Arc::clone(current) });
                    } else {
                        turn.write(WriteOp::ClusterChange { change });
                    }
                }
                Ok(Ok(Outcomes::Cluster(outcomes)))
            }
            Machine::Partition { written } => {
                let payload = EntryPayload::decode_shared(&entry.data)
                    .map_err(|error| undecodable(entry, &error))?;
                let partition = raft.group.partition().expect("group 0 has the other machine");
                let record_bytes = turn.record_bytes;
                let mut records = TurnRecords { partition, generation, disk, written, turn };
                let mut state = raft.raw.store().progress.state;
                state.take_stamp(payload.stamp());
                let mut outcomes = Vec::with_capacity(payload.commands.len());
                for command in payload.commands {
                    match partition::apply(&mut state, &mut records, command) {
                        Ok(outcome) => outcomes.push(outcome),
                        Err(unavailable) => {
                            written.undo_entry();
                            turn.record_bytes = record_bytes;
                            return Ok(Err(unavailable));
                        }
                    }
                }
                let first_due_ms = written.end_entry();
                raft.raw.mut_store().progress.state = state;
                if outcomes.contains(&WriteOutcome::Expired) {
                    expiry.removed(state.clock_ms);
                }
                if outcomes.contains(&WriteOutcome::EventsForgotten) {
                    retention.forgotten();
                }
                first_due_ms.inspect(|at_ms| expiry.note(*at_ms));
                Ok(Ok(Outcomes::Partition(outcomes)))
            }
        }
    }

    /// The next entry cannot be applied without a row that is not in memory.
    pub fn park<R>(&mut self, raft: &RaftGroup, missing: RowRead, turn: &mut Turn<'_, R>) {
        let Machine::Partition { written } = &mut self.kind else {
            unreachable!("group 0 reads no rows");
        };
        written.prefetched.park(raft, missing, &self.committed, turn);
    }

    /// Takes rows from the disk.
    pub fn prefetched(&mut self, ticket: PrefetchTicket, rows: Vec<FetchedRow>) {
        if let Machine::Partition { written } = &mut self.kind {
            written.prefetched.arrived(ticket, rows);
        }
    }
}

pub(super) fn undecodable(entry: &Entry, error: &dyn std::fmt::Display) -> StoreError {
    StoreError {
        what: "applying a committed entry",
        reason: format!("entry {} of term {}: {error}", entry.index, entry.term),
    }
}
