//! Recovers overdue locks, drains partitions, and removes decisions.

use std::collections::BTreeMap;

use kvcore::group::Role;
use kvcore::partition::transaction::{Decision, Intent, Lock, TransactionId, Verdict};
use kvcore::partition::{Command, WriteOutcome};
use kvcore::transaction::recovery::{self, FORGET_AFTER_MS, ORPHANED_AFTER_MS};
use placement::PartitionId;

use super::router::{CLEANUP_TIMEOUT, Call, Served};
use super::tasks::{Task, join_all};
use crate::simulation::invariants::transactions::rows_with_prefix;
use crate::simulation::profile::MILLIS;
use crate::simulation::world::World;

/// The pause after a recovery has failed, before the same lock is tried again.
const RETRY_PAUSE: u64 = 100 * MILLIS;
/// A leader looks for orphaned decisions in every this many sweeps.
const ORPHAN_SWEEP_INTERVAL: u64 = 10;
/// The age from which a decision counts as orphaned in a run that forgets early.
const ORPHANED_EARLY_AFTER_MS: u64 = 1000;

impl World {
    /// Starts the recovery of a lock, unless this node is already recovering it.
    pub(super) fn request_recovery(&mut self, node: usize, partition: PartitionId, lock: Lock) {
        if !self.local(node).recoveries.insert((partition, lock.holder)) {
            return;
        }
        self.spawn(node, async move |task| {
            if task.recover(partition, lock, task.now() + CLEANUP_TIMEOUT).await.is_none() {
                task.sleep(RETRY_PAUSE).await;
            }
            task.update(move |world| {
                world.local(node).recoveries.remove(&(partition, lock.holder));
            });
        });
    }

    pub(super) fn queue_forget(&mut self, node: usize, home: PartitionId, id: TransactionId) {
        let due = self.now + FORGET_AFTER_MS * MILLIS;
        self.local(node).to_forget.push((due, home, id));
    }

    /// Does a node's periodic work: recovers abandoned locks and removes old decisions.
    pub(crate) fn sweep_transactions(&mut self, node: usize) {
        if self.nodes[node].process.is_none() || self.nodes[node].lost {
            return;
        }
        // A seeded run does not idle for half a minute at its end.
        let is_early = self.transactions.forgets_early
            || (self.is_healing && self.setup.profile.has_transactions());
        let (now, local) = (self.now, self.local(node));
        local.sweeps += 1;
        let looks_for_orphans = is_early || local.sweeps.is_multiple_of(ORPHAN_SWEEP_INTERVAL);
        let mut due: BTreeMap<PartitionId, Vec<TransactionId>> = BTreeMap::new();
        for (_, home, id) in local.to_forget.extract_if(.., |(at, ..)| is_early || *at <= now) {
            due.entry(home).or_default().push(id);
        }
        for (home, ids) in due {
            self.spawn(node, async move |task| task.forget(home, &ids).await);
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
                self.spawn(node, async move |task| task.forget_orphans(partition, &orphans).await);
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
            let (command, deadline) =
                (Command::SetReadOnly { millis }, task.now() + CLEANUP_TIMEOUT);
            while task.send(partition, command.clone(), deadline).await
                == Ok(WriteOutcome::ReadOnlyPending)
            {
                task.update(|world| world.counters.read_only_drains += 1);
                if task.drain(partition, deadline).await.is_none() {
                    return;
                }
            }
        });
    }
}

impl Task {
    /// Recovers a partition's intents that write, until none is left. Returns `None` on failure.
    pub(super) async fn drain(&self, partition: PartitionId, deadline: u64) -> Option<()> {
        loop {
            let served = self.route(partition, Call::WritingLocks, deadline).await;
            let Ok(Served::WritingLocks(locks)) = served else { return None };
            if locks.is_empty() {
                return Some(());
            }
            let recoveries = locks.into_iter().map(|lock| self.recover(partition, lock, deadline));
            if self.now() >= deadline || join_all(recoveries).await.contains(&None) {
                return None;
            }
        }
    }

    async fn recover(&self, partition: PartitionId, lock: Lock, deadline: u64) -> Option<()> {
        let outcome = self.send(lock.home, recovery::abort(&lock), deadline).await.ok()?;
        let verdict = recovery::verdict_of(outcome)?;
        self.resolve(partition, lock.holder, &verdict, deadline).await?;
        self.update(move |world| match verdict {
            Verdict::Committed { .. } => world.counters.locks_recovered_as_committed += 1,
            Verdict::Aborted => world.counters.locks_recovered_as_aborted += 1,
        });
        Some(())
    }

    async fn resolve(
        &self,
        partition: PartitionId,
        id: TransactionId,
        verdict: &Verdict,
        deadline: u64,
    ) -> Option<()> {
        let outcome = self.send(partition, verdict.resolve(id, partition), deadline).await.ok()?;
        recovery::is_resolved(&outcome).then_some(())
    }

    async fn forget_orphans(&self, home: PartitionId, orphans: &[(TransactionId, Verdict)]) {
        let deadline = self.now() + CLEANUP_TIMEOUT;
        let resolve = async |(id, verdict): &(TransactionId, Verdict)| {
            let resolves =
                verdict.participants().map(|it| self.resolve(it, *id, verdict, deadline));
            (!join_all(resolves).await.contains(&None)).then_some(*id)
        };
        let resolved = join_all(orphans.iter().map(resolve)).await;
        self.forget(home, &resolved.into_iter().flatten().collect::<Vec<_>>()).await;
    }

    async fn forget(&self, home: PartitionId, ids: &[TransactionId]) {
        for command in recovery::forget(ids) {
            // The home's leader removes the decisions that remain.
            let _ = self.send(home, command, self.now() + CLEANUP_TIMEOUT).await;
        }
    }
}
