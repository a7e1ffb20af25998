//! Ranges that no replica can read, and how the oracle learns of their discard.

use std::ops::Range;

use kvcore::group::GroupSummary;
use kvcore::partition::RecordMap;
use kvcore::rebuild::{Rebuilt, RowKey, RowRange};
use kvcore::storage::SnapshotNeed;
use kvcore::{Generation, GroupId, LogIndex};
use placement::PartitionId;

use super::node::ObservedReplica;
use super::profile::{MILLIS, SECONDS};
use super::report::Violation;
use super::world::{SimEvent, World};

/// How long after a step of a repair the power fails: before its sync, or before the next step.
const DISRUPTION_DELAYS: [Range<u64>; 3] = [0..2 * MILLIS, 0..30 * MILLIS, 0..2 * SECONDS];

/// A complete generation without some rows. It counts once a replica has durably switched to it.
#[derive(Debug)]
pub(super) struct PendingDiscard {
    pub generation: Generation,
    pub rebuilt: Rebuilt,
    pub rows: RecordMap,
}

impl World {
    /// Returns a random partition whose replicas are all readable, and a range of its client keys. The
    /// models of journals and transactions could not follow the loss of their rows.
    pub(super) fn pick_readable_range(&mut self) -> Option<(PartitionId, RowRange)> {
        let keys: Vec<_> = self.keys.iter().filter(|key| !key.is_journal).collect();
        let first = keys[self.rng.index(keys.len())];
        let last = keys[self.rng.index(keys.len())].bytes.clone().max(first.bytes.clone());
        let from = RowKey::new(false, &first.bytes);
        let to = RowKey::new(false, &[&last[..], &[0]].concat());

        let is_damaged = self.nodes.iter().any(|node| node.disk.is_damaged(first.partition));
        (!is_damaged).then_some((first.partition, RowRange { from, to }))
    }

    /// Makes one range unreadable on all replicas of a partition.
    pub(super) fn damage_everywhere(&mut self) {
        let Some((partition, range)) = self.pick_readable_range() else { return };
        for node in &mut self.nodes {
            self.counters.ranges_damaged +=
                u64::from(node.disk.damage_range(partition, range.clone()));
        }
    }

    /// Makes a node's unreadable ranges readable again, as after a fix of its cable.
    pub fn end_read_errors(&mut self, node: usize) {
        self.counters.read_errors_ended += u64::from(self.nodes[node].disk.end_read_errors());
    }

    /// Sometimes cuts the power of a node soon after a step of a repair.
    pub(super) fn disrupt_repair(&mut self, node: usize) {
        let profile = &self.setup.profile;
        if self.is_healing || !profile.has_data_operator() || !self.rng.chance(350) {
            return;
        }

        self.counters.repairs_disrupted += 1;
        let delays = &DISRUPTION_DELAYS[self.rng.index(DISRUPTION_DELAYS.len())];
        let delay = self.rng.within(delays);
        let downtime = self.rng.within(&(MILLIS..SECONDS));
        self.after(delay, SimEvent::PowerFails { node, downtime });
        if self.setup.profile.has_discards() && self.rng.chance(500) {
            self.after(delay, SimEvent::ReadErrorsEnd { node });
        }
    }

    /// Records a replica's promise to wait for a discarder's snapshot.
    pub(super) fn note_promise(
        &mut self,
        node: usize,
        summary: &GroupSummary,
        before: Option<ObservedReplica>,
    ) {
        let Some(before) = before else { return };
        let has_promised = matches!(summary.needs_snapshot, Some(SnapshotNeed::Discard(_)));
        if has_promised && !before.needs_snapshot {
            self.counters.discard_promises += 1;
            self.disrupt_repair(node);
        }

        let is_released = before.needs_snapshot && summary.needs_snapshot.is_none();
        self.counters.promises_released +=
            u64::from(is_released && before.generation == summary.generation);
    }

    /// Returns the discard that a replica has switched to, unless the oracle knows it.
    pub(super) fn pending_discard(
        &self,
        node: usize,
        summary: &GroupSummary,
    ) -> Option<&PendingDiscard> {
        let pending = self.pending_discards.get(&(node, summary.group))?;
        let is_new = summary.state.discards > self.oracle.state(summary.group).discards;
        (is_new && pending.generation == summary.generation).then_some(pending)
    }

    /// Tells the oracle of a replica's discard, once that is durable.
    pub(super) fn learn_discard(
        &mut self,
        node: usize,
        summary: &GroupSummary,
    ) -> Result<(), Violation> {
        let group = summary.group;
        let Some(pending) = self.pending_discard(node, summary) else { return Ok(()) };
        let durable = self.nodes[node].disk.durable().replicas.get(&group);
        if durable.is_none_or(|table| table.record.generation != pending.generation) {
            return Ok(());
        }

        let pending = self.pending_discards.remove(&(node, group)).expect("it was found");
        self.counters.discards += 1;
        self.counters.keys_discarded +=
            self.oracle.discard(group, &pending.rebuilt, pending.rows, self.now)?;
        self.counters.discards_before_entries += u64::from(summary.last > pending.rebuilt.index);
        Ok(())
    }

    /// I25: only replicas with exactly the durable discards serve.
    pub(super) fn i25_serving_replicas_have_every_discard(
        &self,
        node: usize,
        summary: &GroupSummary,
    ) -> Result<(), Violation> {
        if summary.group == GroupId::CLUSTER || summary.applied == LogIndex(0) {
            return Ok(());
        }

        let discards = self.oracle.state(summary.group).discards;
        if summary.state.discards == discards || self.is_closed(node, summary) {
            return Ok(());
        }
        let details = format!("n{node} serves, although {discards} discards count: {summary:?}");
        Err(Violation::new("I25", details))
    }
}
