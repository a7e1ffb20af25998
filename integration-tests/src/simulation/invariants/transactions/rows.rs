//! Checks the system rows of transactions: locks, intents and decisions.

use bytes::Bytes;
use kvcore::partition::transaction::{Decision, Intent, Lock, LockMask};
use kvcore::partition::{PartitionState, RecordMap};
use kvcore::{GroupId, codec};
use placement::PartitionId;
use serde::de::DeserializeOwned;

use super::CheckResult;
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::report::Violation;
use crate::simulation::world::World;

/// The time within which intents and decisions must be gone after the faults are healed. An
/// orphaned decision stays for up to 40 seconds.
const CLEANUP_TIMEOUT: u64 = 60 * SECONDS;

impl World {
    /// I18: the mask in a replica's gate covers the locks in its store.
    pub(crate) fn i18_the_gate_covers_all_locks(
        &self,
        number: usize,
        group: GroupId,
    ) -> CheckResult {
        let node = &self.nodes[number];
        let gate = node.process.as_ref().and_then(|process| process.gates.get(&group));
        let Some((gate, partition)) = gate.zip(group.partition()) else { return Ok(()) };
        let rows = node.disk.visible().data.get(&(partition, gate.generation()));
        match rows.filter(|_| gate.applied().get() > 0) {
            Some(rows) if !covers(gate.locks().mask(), rows) => Err(Violation::new(
                "I18",
                format!("n{number}: the gate of {partition:?} hides a lock"),
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// I18: every replica's locks match its intents. This needs no oracle.
    pub(crate) fn i18_replicas_are_consistent(&self) -> CheckResult {
        for tables in self.nodes.iter().map(|node| node.disk.visible()) {
            for (group, table) in &tables.replicas {
                let Some(partition) = group.partition() else { continue };
                let Some((_, rows)) = tables.current(partition) else { continue };
                i18_locks_match_intents(partition, &table.progress.state, &rows)?;
            }
        }
        Ok(())
    }

    /// I20: once the faults are healed, no intent or decision remains.
    pub(crate) fn i20_transactions_leave_nothing_behind(&mut self) -> CheckResult {
        let until = self.now + CLEANUP_TIMEOUT;
        loop {
            let states =
                self.initial_state.groups().map(|it| (it, self.oracle.state(it).transactions));
            let remaining: Vec<_> = states.filter(|(_, state)| state.has_rows()).collect();
            if remaining.is_empty() && self.are_transactions_idle() {
                break;
            }
            if self.now >= until {
                let details = format!("tasks or rows remain: {remaining:?}; {}", self.dump_state());
                return Err(Violation::new("I20", details));
            }
            self.finish_plans();
            self.run_for(250 * MILLIS)?;
        }
        self.oracle.transactions.i16_rejected_writes_are_not_applied()
    }
}

/// I18: exactly the keys of the intents are locked, and the metadata describes the rows.
pub(super) fn i18_locks_match_intents(
    partition: PartitionId,
    state: &PartitionState,
    rows: &RecordMap,
) -> CheckResult {
    let intents: Vec<Intent> = rows_with_prefix(rows, Intent::PREFIX).map(|(_, it)| it).collect();
    let mut expected: Vec<(Bytes, Lock)> = Vec::new();
    for intent in &intents {
        expected.extend(intent.writes.iter().map(|write| {
            let is_written =
                intent.writes.iter().any(|it| it.key == write.key && it.action.changes_key());
            let is_read_only = intent.lock.priority.is_some() && !is_written;
            (Lock::row(&write.key), Lock { is_read_only, ..intent.lock })
        }));
    }
    expected.sort_by_key(|(row, lock)| (row.clone(), lock.holder));
    expected.dedup();
    let locks = rows_with_prefix(rows, Lock::PREFIX).map(|(row, lock)| (row.clone(), lock));
    let locks: Vec<(Bytes, Lock)> = locks.collect();
    if locks != expected {
        return Err(Violation::new("I18", format!("{partition:?} has {locks:?} for {intents:?}")));
    }
    let writing_intents = intents.iter().filter(|it| it.is_writing()).count();
    let counts = [intents.len(), writing_intents, encoded_rows(rows, Decision::PREFIX).count()];
    let state = &state.transactions;
    if counts.map(|it| it as u64) == [state.intents, state.writing_intents, state.decisions]
        && covers(state.locks, rows)
    {
        return Ok(());
    }
    Err(Violation::new("I18", format!("{partition:?} has {state:?} for {counts:?} and {locks:?}")))
}

fn covers(mask: LockMask, rows: &RecordMap) -> bool {
    encoded_rows(rows, Lock::PREFIX).all(|(row, _)| mask.may_contain(&row[Lock::PREFIX.len()..]))
}

/// Returns the system rows of one kind, decoded.
pub fn rows_with_prefix<T: DeserializeOwned>(
    rows: &RecordMap,
    prefix: [u8; 1],
) -> impl Iterator<Item = (&Bytes, T)> {
    let decode = |value| codec::decode_shared(value).expect("it was encoded when it was stored");
    encoded_rows(rows, prefix).map(move |(row, value)| (row, decode(value)))
}

fn encoded_rows(rows: &RecordMap, prefix: [u8; 1]) -> impl Iterator<Item = (&Bytes, &Bytes)> {
    let from = rows.system.range(Bytes::copy_from_slice(&prefix)..);
    from.take_while(move |(row, _)| row.starts_with(&prefix))
}
