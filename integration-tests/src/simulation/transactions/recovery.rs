//! The periodic work of a node: finds abandoned locks and old decisions, and [cleans them up](cleanup).

use kvcore::group::Role;
use kvcore::partition::transaction::{Decision, Holder, Intent, Lock, TransactionId};
use kvcore::transaction::driver::cleanup::{self, ORPHAN_SWEEP_SECONDS};
use kvcore::transaction::recovery::{self, FORGET_AFTER_MS, ORPHANED_AFTER_MS};
use placement::PartitionId;

use crate::simulation::invariants::transactions::rows_with_prefix;
use crate::simulation::profile::MILLIS;
use crate::simulation::world::World;

/// The age from which a decision counts as orphaned in a run that forgets early.
const ORPHANED_EARLY_AFTER_MS: u64 = 1000;

impl World {
    /// Starts the recovery of a lock, unless this node is already recovering it.
    pub(super) fn request_recovery(&mut self, node: usize, partition: PartitionId, lock: Lock) {
        if !self.local(node).recoveries.insert((partition, lock.holder)) {
            return;
        }
        self.spawn(node, async move |task| {
            let is_committed = cleanup::recover(&task, partition, lock).await;
            task.update(move |world| {
                world.counters.locks_recovered_as_committed +=
                    u64::from(is_committed == Some(true));
                world.counters.locks_recovered_as_aborted += u64::from(is_committed == Some(false));
                world.local(node).recoveries.remove(&(partition, lock.holder));
            });
        });
    }

    pub(crate) fn wound(&mut self, node: usize, partition: PartitionId, holder: Holder) {
        self.spawn(node, async move |task| cleanup::wound(&task, partition, holder).await);
    }

    /// Does a node's periodic work: recovers abandoned locks and removes old decisions.
    pub(crate) fn sweep_transactions(&mut self, node: usize) {
        if self.nodes[node].process.is_none() || self.nodes[node].lost {
            return;
        }
        // A seeded run does not idle for half a minute at its end.
        let is_early = self.transactions.forgets_early
            || (self.is_healing && self.setup.profile.has_transactions());
        let local = self.local(node);
        local.sweeps += 1;
        let looks_for_orphans = is_early || local.sweeps.is_multiple_of(ORPHAN_SWEEP_SECONDS);
        if !local.driver.lock().to_forget.is_empty() {
            let early = if is_early { FORGET_AFTER_MS * MILLIS } else { 0 };
            self.spawn(node, async move |task| cleanup::forget_due(&task, task.after(early)).await);
        }
        let early_ms = if is_early { ORPHANED_AFTER_MS - ORPHANED_EARLY_AFTER_MS } else { 0 };
        for (partition, clock_ms) in self.led_with_transactions(node) {
            let Some((_, rows)) = self.nodes[node].disk.visible().current(partition) else {
                continue;
            };
            for (_, Intent { lock, .. }) in rows_with_prefix(&rows, Intent::PREFIX) {
                if recovery::is_abandoned(&lock, clock_ms) {
                    self.request_recovery(node, partition, lock);
                }
            }
            let orphans: Vec<_> = rows_with_prefix::<Decision>(&rows, Decision::PREFIX)
                .filter(|(_, it)| {
                    looks_for_orphans && recovery::is_orphaned(it, clock_ms + early_ms)
                })
                .filter_map(|(row, it)| Some((TransactionId::of_row(row)?, it.verdict)))
                .collect();
            if !orphans.is_empty() {
                self.counters.orphaned_decisions += orphans.len() as u64;
                self.spawn(node, async move |task| {
                    cleanup::forget_orphans(&task, partition, orphans).await
                });
            }
        }
    }

    /// Returns the partitions with intents or decisions that a node leads, each with its time.
    fn led_with_transactions(&self, node: usize) -> Vec<(PartitionId, u64)> {
        let now = self.nodes[node].clock.local(self.now);
        let gates = self.nodes[node].process.iter().flat_map(|process| &process.gates);
        gates
            .filter(|(_, gate)| gate.locks().intents() + gate.locks().decisions() > 0)
            .filter(|(group, _)| {
                self.summary(node, **group).is_some_and(|it| it.role == Role::Leader)
            })
            .filter_map(|(group, gate)| Some((group.partition()?, gate.clock_ms(now))))
            .collect()
    }

    /// Makes a partition read-only for `millis` milliseconds, and resolves its writing intents.
    pub(crate) fn set_read_only(&mut self, node: usize, partition: PartitionId, millis: u64) {
        self.spawn(node, async move |task| {
            // The operator does not depend on the result.
            let _ =
                cleanup::set_read_only(&task, partition, millis, cleanup::deadline(&task)).await;
        });
    }
}
