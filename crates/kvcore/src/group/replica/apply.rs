//! Applies committed entries and snapshots.

use std::sync::Arc;

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, Snapshot};

use super::Replica;
use crate::codec;
use crate::group::apply::machine::{MachineKind, undecodable};
use crate::group::apply::rows::Unavailable;
use crate::group::membership::conf_change;
use crate::group::membership::conf_change::ChangeContext;
use crate::group::replication::log_comparison;
use crate::group::snapshot::ClusterSnapshot;
use crate::group::turn::Turn;
use crate::group::write::proposals::Outcomes;
use crate::ids::{LogIndex, LogPosition, Term};
use crate::storage::{Store, StoreError, Unreadable, WriteOp};

impl<R> Replica<R> {
    /// Returns whether the state must stay at its index until the turn's batch is written, because
    /// a digest or a cut will read it.
    pub(super) fn is_paused(&self) -> bool {
        self.verifier.is_paused_for_digest() || self.cut.is_some()
    }

    /// Applies committed entries until a digest or a cut, the turn's limits or a row that is not
    /// in memory. The rest waits for a later turn.
    pub(super) fn apply<S: Store>(
        &mut self,
        turn: &mut Turn<'_, R>,
        store: &S,
    ) -> Result<(), StoreError> {
        self.finish_rebuild(turn)?;
        while !self.is_paused()
            && self.may_apply()
            && !self.machine.is_turn_budget_spent(turn)
            && !self.machine.is_parked()
            && let Some(entry) = self.machine.committed.pop_front()
        {
            let position = LogPosition { index: LogIndex(entry.index), term: Term(entry.term) };
            let applied = self.raft.log().progress.applied;
            assert_eq!(position.index, applied.index.next(), "entries are applied in order");
            assert!(position.term >= applied.term, "terms never decrease along a log");
            assert!(position.index <= self.raft.committed(), "only committed entries are applied");

            let outcomes = match entry.get_entry_type() {
                EntryType::EntryNormal if entry.data.is_empty() => Outcomes::Empty,
                EntryType::EntryNormal => match self.machine.apply_commands(
                    &mut self.raft,
                    &mut self.expiry,
                    &mut self.retention,
                    &entry,
                    turn,
                    store,
                )? {
                    Ok(outcomes) => outcomes,
                    Err(Unavailable::NotInMemory(row)) => {
                        self.machine.committed.push_front(entry);
                        self.machine.park(&self.raft, row, turn, store);
                        break;
                    }
                    Err(Unavailable::Unreadable(Unreadable { reason })) => {
                        self.machine.committed.push_front(entry);
                        self.cannot_apply(reason, turn);
                        break;
                    }
                },
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                    self.apply_change(&entry, turn)?
                }
            };

            self.note_applied(&entry);
            self.proposer.note_applied(&self.raft, &entry, &outcomes, turn);
            if let Some(through) = outcomes.truncation() {
                self.raft.truncate_log(through, turn);
            }
            if outcomes.starts_scrub() {
                self.offers.note_scrub(&self.raft);
            }
            for verdict in outcomes.verdicts() {
                self.accept_verdict(verdict, turn);
            }

            if !self.raft.configuration().contains(self.raft.id) {
                self.is_removed = !turn.faults.removed_replica_votes();
                self.machine.committed.clear();
                break;
            }

            // A digest covers the state at exactly one index, so later entries wait for the next
            // batch.
            if !self.raft.is_damaged() {
                self.verifier.note_applied(&mut self.raft, position.index, &outcomes);
                self.cut = outcomes.cut();
            }
        }

        if let MachineKind::Partition { overlay } = &mut self.machine.kind
            && self.machine.committed.is_empty()
        {
            overlay.prefetched.clear();
        }
        Ok(())
    }

    /// Advances the applied index to an entry.
    pub(super) fn note_applied(&mut self, entry: &Entry) {
        log_comparison::note_term_range(&mut self.raft, entry);
        let progress = &mut self.raft.raw.mut_store().progress;
        progress.applied = LogPosition { index: LogIndex(entry.index), term: Term(entry.term) };
        progress.commit = progress.commit.max(progress.applied.index);
        self.raft.progress_dirty = true;
    }

    pub(super) fn apply_change(
        &mut self,
        entry: &Entry,
        turn: &mut Turn<'_, R>,
    ) -> Result<Outcomes, StoreError> {
        if LogIndex(entry.index) <= self.raft.configuration().conf_change_index {
            // The change predates a recovery, which has replaced the configuration.
            return Ok(Outcomes::ConfigurationChanged);
        }

        let mut change = ConfChangeV2::default();
        change.merge_from_bytes(&entry.data).map_err(|error| undecodable(entry, &error))?;
        let context = if change.context.is_empty() {
            ChangeContext::default()
        } else {
            codec::decode(&change.context).map_err(|error| undecodable(entry, &error))?
        };

        // A correct leader never proposes an invalid change, but a faulty node might. All replicas
        // skip the change deterministically.
        let Ok(conf_state) = self.raft.raw.apply_conf_change(&change) else {
            return Ok(Outcomes::Empty);
        };

        let learners = self.raft.configuration().learners.clone();
        conf_change::configuration_changed(
            &mut self.raft,
            &conf_state,
            &context,
            LogIndex(entry.index),
        );
        self.reads.end_lease(&self.raft);

        // A quorum may need a promoted learner's acknowledgement, so send its held append now.
        let configuration = self.raft.configuration();
        let promoted = learners.iter().filter(|it| !configuration.learners.contains(it));
        for node in promoted.filter_map(|replica| configuration.node_of(*replica)) {
            turn.learner_batches.release_group(node, self.raft.group, turn.effects);
        }
        Ok(Outcomes::ConfigurationChanged)
    }

    /// Replaces the replica's log and state with a snapshot.
    pub fn install(&mut self, snapshot: &Snapshot, turn: &mut Turn<'_, R>) {
        let metadata = snapshot.get_metadata();
        let position = LogPosition { index: LogIndex(metadata.index), term: Term(metadata.term) };
        let group = self.raft.group;

        self.rebuilder.cancel(&self.raft, turn);
        self.machine.committed.clear();
        let (from, to) = self.raft.raw.mut_store().restore(position);
        turn.write(WriteOp::DropEntries { group, from, to });

        match &mut self.machine.kind {
            MachineKind::Cluster(state) => {
                let decoded: ClusterSnapshot = codec::decode(&snapshot.data)
                    .expect("group 0's snapshots are checked when their frame is read");
                let new_state = Arc::new(decoded.state);
                turn.write(WriteOp::Cluster { state: Arc::clone(&new_state) });
                *state = Some(new_state);
                let record = &mut self.raft.raw.mut_store().record;
                record.configuration = decoded.configuration;
                record.term_ranges = decoded.term_ranges;
            }
            MachineKind::Partition { .. } => {
                let (generation, manifest) = self.incoming.take_complete();
                self.raft.gate.locks().note_replaced(&manifest.state.transactions, position.index);
                self.switch_generation(generation, Some(manifest.source), turn);

                let log = self.raft.raw.mut_store();
                log.record.configuration = manifest.configuration;
                log.record.term_ranges = manifest.term_ranges;
                log.progress.state = manifest.state;
            }
        }

        self.raft.data_replaced(turn);
        self.offers.drop_all(&mut self.raft, turn);
        self.raft.record_dirty = true;
        self.raft.progress_dirty = true;
        self.proposer.clear_truncation();
        self.proposer.proposals.abandon_through(position.index, turn);
    }
}
