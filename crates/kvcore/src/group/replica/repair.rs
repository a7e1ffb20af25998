//! Takes a damaged replica out of service, and repairs it with a snapshot or a rebuild.

use placement::NodeId;
use raft::eraftpb::EntryType;

use super::Replica;
use crate::configuration::Member;
use crate::event::{Alarm, Effect};
use crate::group::apply::machine::MachineKind;
use crate::group::raft_group::Damage;
use crate::group::turn::Turn;
use crate::ids::{Generation, LogIndex};
use crate::level::Level;
use crate::partition::Verdict;
use crate::rebuild::{self, DataState, Rebuilt, ReplicaState, Source};
use crate::storage::{SnapshotNeed, StoreError};

impl<R> Replica<R> {
    /// Raises an alarm for unreadable data, and starts to replace the data.
    pub fn data_unreadable(&mut self, reason: String, turn: &mut Turn<'_, R>) {
        turn.effects.push(Effect::Alarm(Alarm::UnreadableData { group: self.raft.group, reason }));
        self.replace_data(Damage::Unreadable, turn);
        self.rebuilder.has_failed_reads |= !self.raft.is_damaged();
    }

    /// Starts to replace all data with a snapshot, because even the readable rows may be wrong.
    pub fn distrust_data(&mut self, turn: &mut Turn<'_, R>) {
        self.rebuilder.cancel(&self.raft, turn);
        self.replace_data(Damage::Untrusted, turn);
        if self.raft.damage() != Some(Damage::Untrusted) {
            return;
        }

        self.raft.gate.note_distrusted(self.raft.log().record.generation);
        // A replica can apply a verdict before its node's view has the level.
        if turn.level >= Level::DURABLE_DISTRUST || self.raft.log().progress.state.dispute.is_some()
        {
            self.raft.set_snapshot_need(Some(SnapshotNeed::Untrusted), turn);
        }
    }

    /// Acts on an applied verdict.
    pub(super) fn accept_verdict(&mut self, verdict: &Verdict, turn: &mut Turn<'_, R>) {
        self.verifier.note_verdict(verdict);

        let mut outvoted = verdict.difference.iter().flat_map(|difference| &difference.outvoted);
        let node = self.raft.configuration().node_of(self.raft.id);
        if outvoted.any(|outvoted| Some(*outvoted) == node) {
            turn.effects.push(Effect::Outvoted { group: self.raft.group });
            self.distrust_data(turn);
        } else if !verdict.disputed.is_empty() {
            // Their routers submit these commands again, and they are then checked.
            self.proposer.reject_waiting(&self.raft, turn);
        }
    }

    /// A sole voter keeps serving, because no other replica has the data.
    fn replace_data(&mut self, damage: Damage, turn: &mut Turn<'_, R>) {
        if self.raft.configuration().voters.iter().any(|voter| *voter != self.raft.id) {
            self.stop_serving(damage, turn);
        }
    }

    /// Raises an alarm and stops serving, because a committed entry needs a row that is unreadable.
    pub(super) fn cannot_apply(&mut self, reason: String, turn: &mut Turn<'_, R>) {
        turn.effects.push(Effect::Alarm(Alarm::UnreadableData { group: self.raft.group, reason }));
        self.stop_serving(Damage::BlocksApply, turn);
    }

    pub(super) fn stop_serving(&mut self, damage: Damage, turn: &mut Turn<'_, R>) {
        // After a power failure, this replica could not apply its last entries again.
        turn.sync_needed |= !self.raft.is_damaged();
        self.raft.mark_damaged(damage);
        self.proposer.reject_waiting(&self.raft, turn);
        self.reads.reject(&self.raft, turn);
        self.offers.drop_all(&mut self.raft, turn);
    }

    /// Returns whether committed entries may be applied. A damaged replica applies as far as it can,
    /// because a rebuild needs sources with recent rows. After a promise it stops, because it could
    /// otherwise pass the discarder with the rows that are being discarded.
    pub(super) fn may_apply(&self) -> bool {
        self.raft.damage().is_none_or(|damage| damage == Damage::Unreadable)
            && self.raft.snapshot_need().is_none()
            && !self.rebuilder.is_running()
    }

    /// Advances the repair of a damaged replica.
    pub(super) fn repair(&mut self, turn: &mut Turn<'_, R>) {
        if !self.raft.is_damaged() || self.rebuilder.is_syncing() {
            return;
        }

        if self.incoming.is_downloading() {
            self.rebuilder.cancel(&self.raft, turn);
        } else if let Some(others) = self.rebuilder.survey(&self.raft, turn) {
            self.rebuilder.is_request_futile = self.is_request_futile(&others);
            let damaged = others.iter().filter(|other| other.data != DataState::Healthy);
            self.rebuilder.damaged = damaged.map(|other| other.source.member.replica).collect();
            for other in &others {
                self.raft.probe_if_reachable(other.source.member.replica, other.last);
            }
            self.review_promise(&others, turn);
            self.rebuild_if_needed(&others, turn);
        }

        match self.rebuilder.is_request_futile {
            true => self.raft.withdraw_snapshot_request(),
            false => self.raft.request_snapshot(),
        }
    }

    /// A follower rejects all entries while it requests a snapshot. If several do, the leader may never
    /// commit the requested index.
    fn is_request_futile(&self, others: &[ReplicaState]) -> bool {
        let is_leader =
            |other: &&ReplicaState| self.raft.leader() == Some(other.source.member.replica);
        others.iter().find(is_leader).is_some_and(|leader| {
            leader.data != DataState::Healthy || leader.applied < self.raft.requested_snapshot()
        })
    }

    fn rebuild_if_needed(&mut self, others: &[ReplicaState], turn: &mut Turn<'_, R>) {
        let own = self.raft.configuration().node_of(self.raft.id).map(|node| self.state(node));
        let Some(own) = own.filter(|own| own.data == DataState::Damaged) else { return };
        if !self.rebuilder.is_attempt_due(turn.now)
            || self.raft.snapshot_need().is_some()
            || self.incoming.is_repair_delayed(turn.now)
            || self.machine.is_parked()
        {
            return;
        }

        let last_queued = self.machine.committed.back();
        let committed = last_queued.map_or(own.applied, |entry| LogIndex(entry.index));
        let configuration = self.raft.configuration();
        if let Some(basis) = rebuild::choose_basis(&own, committed, others, configuration) {
            self.incoming.abandon(&self.raft, turn);
            let generation = self.incoming.next_generation();
            self.rebuilder.start(&self.raft, (&own, others), basis, generation, turn);
        }
    }

    /// Describes this replica, which is on `node`. A replica without data has no configuration yet.
    pub fn state(&self, node: NodeId) -> ReplicaState {
        let log = self.raft.log();
        let member = Member { replica: self.raft.id, node };
        let data = match self.raft.damage() {
            _ if self.raft.is_set_aside() => DataState::Untrusted,
            Some(Damage::Untrusted) => DataState::Untrusted,
            Some(Damage::Unreadable | Damage::BlocksApply) => DataState::Damaged,
            // Nobody may wait for this replica to catch up. An empty one has nothing to promise.
            None if log.last() > LogIndex(0) && self.rebuilder.is_cut_off(&self.raft) => {
                DataState::Damaged
            }
            None => DataState::Healthy,
        };

        ReplicaState {
            source: Source { member, generation: log.record.generation },
            data,
            applied: log.progress.applied.index,
            last: log.last(),
            state: log.progress.state,
            tag: 0,
            discarder: self.discarder(),
        }
    }

    pub fn state_reported(&mut self, from: NodeId, state: ReplicaState, turn: &mut Turn<'_, R>) {
        let member = state.source.member;
        if member.node == from
            && member.replica != self.raft.id
            && self.raft.configuration().members.contains(&member)
            && state.state.has_valid_counters()
        {
            self.rebuilder.note_state(state);
            self.repair(turn);
        }
    }

    /// Switches to the generation of a finished rebuild. The log and the Raft role stay as they are.
    pub(super) fn finish_rebuild(&mut self, turn: &mut Turn<'_, R>) -> Result<(), StoreError> {
        if self.rebuilder.take_synced(turn) {
            self.raft.data_replaced(turn);
        }

        let Some((generation, rebuilt)) = self.rebuilder.take_finished() else { return Ok(()) };
        let Rebuilt { index, state, copied_from, discarded: _ } = rebuilt;
        let has_discarded = state.discards > self.raft.log().progress.state.discards;
        self.skip_entries(index, turn)?;
        assert_eq!(self.raft.log().progress.applied.index, index, "the rows are as of this index");

        self.raft.raw.mut_store().progress.state = state;
        self.raft.gate.locks().note_replaced(&state.transactions, index);
        let copied_from = copied_from.or(self.raft.log().record.copied_from);
        self.switch_generation(generation, copied_from, turn);
        turn.sync_needed = true;

        self.raft.withdraw_snapshot_request();
        self.verifier.data_discarded(self.raft.id);
        match has_discarded {
            // No log entry would repeat the discard after a crash, so nobody may see it before the sync.
            true => self.rebuilder.await_sync(turn.sync),
            false => self.raft.data_replaced(turn),
        }
        Ok(())
    }

    /// Passes the entries whose effects a rebuild has copied. Only configuration changes remain to apply.
    fn skip_entries(
        &mut self,
        through: LogIndex,
        turn: &mut Turn<'_, R>,
    ) -> Result<(), StoreError> {
        let is_copied = |entry: &mut raft::eraftpb::Entry| entry.index <= through.get();
        while let Some(entry) = self.machine.committed.pop_front_if(is_copied) {
            if entry.get_entry_type() != EntryType::EntryNormal {
                self.apply_change(&entry, turn)?;
            }
            self.note_applied(&entry);
        }

        self.is_removed |= !self.raft.configuration().contains(self.raft.id);
        self.proposer.clear_truncation();
        self.proposer.proposals.abandon_through(through, turn);
        Ok(())
    }

    /// Makes a complete generation current, and sweeps the previous one once that is durable.
    pub(super) fn switch_generation(
        &mut self,
        generation: Generation,
        copied_from: Option<NodeId>,
        turn: &mut Turn<'_, R>,
    ) {
        let (MachineKind::Partition { overlay }, Some(partition)) =
            (&mut self.machine.kind, self.raft.group.partition())
        else {
            unreachable!("group 0 has no generations");
        };
        overlay.clear();
        self.expiry.reset();

        let is_repair = self.raft.is_damaged();
        if is_repair {
            self.incoming.note_repair(turn.now);
        }

        let record = &mut self.raft.raw.mut_store().record;
        record.copied_from = copied_from;
        record.needs_comparison |= is_repair;
        record.trust.needs_snapshot = None;
        let old = std::mem::replace(&mut record.generation, generation);
        assert!(generation > old, "data is installed into a newer generation");
        turn.after_sync.push(Effect::SweepGeneration { partition, generation: old });
        self.raft.record_dirty = true;
        self.raft.progress_dirty = true;
    }
}
