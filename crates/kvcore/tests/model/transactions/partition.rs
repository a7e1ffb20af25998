//! A partition that runs the real `apply`, with a record of what it has done.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use kvcore::partition::transaction::{
    Decision, Intent, Lock, Ticket, TransactionCommand, TransactionId, TransactionOutcome, Verdict,
};
use kvcore::partition::{
    Command, PartitionState, Record, RecordHead, RecordMap, Records, WriteOutcome, apply,
};
use kvcore::{Faults, LogIndex, Version, codec};
use placement::PartitionId;
use serde::de::DeserializeOwned;

use super::history::{Values, live_value};
use super::invariants::Invariant;
use super::shared::Shared;

pub const PARTITIONS: usize = 3;
/// The maximum number of coordinators. A coordinator's number is the random part of its IDs.
pub const COORDINATORS_MAX: usize = 2;
/// All keys. They are dealt to the partitions in turn, so `a` and `d` share the first.
pub const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// The time at which every partition starts.
pub const START_MS: u64 = 1000;
/// The expiry time of a key with a TTL, and the duration of locks and holds.
pub const TIMEOUT_MS: u64 = 2000;
/// A time at which those keys have expired, and earlier locks and holds have timed out.
pub const LATE_MS: u64 = 10_000;

#[must_use]
pub fn partition_of(key: &[u8]) -> PartitionId {
    PartitionId::new(u32::from(key[0] - b'a') % PARTITIONS as u32)
}

#[derive(Clone, Debug, Hash)]
pub struct Partition {
    pub id: PartitionId,
    pub state: PartitionState,
    pub rows: RecordMap,
    /// The applied index. Only entries that remove or touch a record count, because readers compare
    /// it with nothing else.
    pub applied: LogIndex,
    pub last_removal: LogIndex,
    pub last_touch: LogIndex,
    /// How often each coordinator's operations have taken effect here.
    pub executions: [u8; COORDINATORS_MAX],
    /// Every decision that was ever stored here.
    pub decided: BTreeMap<TransactionId, Verdict>,
    pub cut: Option<KeptCut>,
    /// The invariants that a command has violated within this partition.
    pub violations: BTreeSet<Invariant>,
    pub decoded: Decoded,
}

/// What a partition had when it was cut.
#[derive(Clone, Debug, Hash)]
pub struct KeptCut {
    pub values: Values,
    pub executions: [u8; COORDINATORS_MAX],
}

/// The rows of a partition, decoded once.
#[derive(Clone, Debug, Hash)]
pub struct Decoded {
    pub locks: BTreeMap<Bytes, Lock>,
    pub intents: Vec<OpenIntent>,
    pub decisions: BTreeMap<TransactionId, Verdict>,
    /// The expiry index rows that are due.
    pub due: Vec<Bytes>,
    /// The values of the keys whose locks, if any, do not affect reads.
    pub visible: Shared<Values>,
}

#[derive(Clone, Debug, Hash)]
pub struct OpenIntent {
    pub lock: Lock,
    pub ticket: Ticket,
    pub locks: BTreeMap<Bytes, Lock>,
    pub is_writing: bool,
}

impl Partition {
    #[must_use]
    pub fn new(id: PartitionId) -> Self {
        let state = PartitionState { clock_ms: START_MS, ..PartitionState::default() };
        let rows = RecordMap::default();
        Self {
            id,
            decoded: Decoded::new(id, &state, &rows),
            state,
            rows,
            applied: LogIndex(0),
            last_removal: LogIndex(0),
            last_touch: LogIndex(0),
            executions: [0; COORDINATORS_MAX],
            decided: BTreeMap::new(),
            cut: None,
            violations: BTreeSet::new(),
        }
    }

    pub fn advance_clock(&mut self) {
        self.state.advance_clock(LATE_MS);
        self.decoded = Decoded::new(self.id, &self.state, &self.rows);
    }

    /// Looks up a lock as a reader does: first in the mask, then in the rows.
    #[must_use]
    pub fn lock_of(&self, key: &[u8]) -> Option<Lock> {
        let lock = self.decoded.locks.get(key).copied();
        lock.filter(|_| self.state.transactions.locks.may_contain(key))
    }

    pub fn apply(&mut self, command: &Command, faults: Faults) -> WriteOutcome {
        let before = self.clone();
        let mut rows = Rows {
            map: &mut self.rows,
            faults,
            version: before.state.version,
            has_removed: false,
            has_touched: false,
        };
        let Ok(outcome) = apply(&mut self.state, &mut rows, command.clone());
        if rows.has_removed || rows.has_touched {
            self.applied = self.applied.next();
            self.last_removal = if rows.has_removed { self.applied } else { self.last_removal };
            self.last_touch = if rows.has_touched { self.applied } else { self.last_touch };
        }
        self.decoded = Decoded::new(self.id, &self.state, &self.rows);
        if let (Command::Transaction(step), WriteOutcome::Transaction(outcome)) =
            (command, &outcome)
        {
            self.record(step, outcome);
        }
        self.check(&before, command);
        outcome
    }

    fn record(&mut self, step: &TransactionCommand, outcome: &TransactionOutcome) {
        match (step, outcome) {
            (TransactionCommand::Commit(commit), TransactionOutcome::Committed(..)) => {
                self.executions[commit.id.random as usize] += 1;
            }
            (TransactionCommand::Resolve { id, .. }, TransactionOutcome::Resolved(Some(_))) => {
                self.executions[id.random as usize] += 1;
            }
            (_, TransactionOutcome::Cut { is_repeat: false, .. }) => {
                let values = values(self.id, &self.state, &self.rows);
                self.cut = Some(KeptCut { values, executions: self.executions });
            }
            _ => {}
        }
    }

    /// Checks the parts of the invariants that concern one command in one partition.
    fn check(&mut self, before: &Self, command: &Command) {
        for (id, verdict) in &self.decoded.decisions {
            if self.decided.entry(*id).or_insert_with(|| verdict.clone()) != verdict {
                self.violations.insert(Invariant::I16);
            }
        }
        let is_kept = |(key, lock): (&Bytes, &Lock)| {
            let is_released = matches!(
                command,
                Command::Transaction(TransactionCommand::Resolve { id, .. }) if *id == lock.holder
            ) || matches!(command, Command::Transaction(it) if it.replaces() == Some(lock.holder));
            is_released
                || (self.decoded.locks.get(key).is_some_and(|it| it.holder == lock.holder)
                    && self.rows.records.get(key) == before.rows.records.get(key))
        };
        if !before.decoded.locks.iter().all(is_kept) || !self.do_locks_match_intents() {
            self.violations.insert(Invariant::I18);
        }
        if self.state.transactions.floor_ms < before.state.transactions.floor_ms {
            self.violations.insert(Invariant::I19);
        }
    }

    fn do_locks_match_intents(&self) -> bool {
        let (Decoded { locks, intents, decisions, .. }, state) =
            (&self.decoded, &self.state.transactions);
        let has_locks =
            |it: &OpenIntent| it.locks.iter().all(|(key, lock)| locks.get(key) == Some(lock));
        let has_intent =
            |(key, lock): (&Bytes, &Lock)| intents.iter().any(|it| it.locks.get(key) == Some(lock));
        let writing = intents.iter().filter(|it| it.is_writing).count();
        intents.iter().all(has_locks)
            && locks.iter().all(has_intent)
            && locks.keys().all(|key| state.locks.may_contain(key))
            && locks.is_empty() == state.locks.is_empty()
            && [intents.len(), writing, decisions.len()].map(|count| count as u64)
                == [state.intents, state.writing_intents, state.decisions]
    }
}

impl Decoded {
    fn new(id: PartitionId, state: &PartitionState, rows: &RecordMap) -> Self {
        let locks: BTreeMap<_, _> =
            decode::<Lock>(rows, Lock::PREFIX).map(|(row, lock)| (row.slice(1..), lock)).collect();
        let intents = decode::<Intent>(rows, Intent::PREFIX).map(|(_, intent)| OpenIntent {
            lock: intent.lock,
            ticket: intent.ticket,
            locks: intent.locks().into_iter().map(|(key, lock)| (key.clone(), lock)).collect(),
            is_writing: intent.is_writing(),
        });
        let decisions = decode::<Decision>(rows, Decision::PREFIX).map(|(row, decision)| {
            (TransactionId::of_row(row).expect("the row has an ID"), decision.verdict)
        });
        let mut visible = values(id, state, rows);
        visible.retain(|key, value| {
            let is_expired = value.is_none() && rows.records.contains_key(key.as_bytes());
            locks.get(key.as_bytes()).is_none_or(|lock| !lock.affects_read(is_expired))
        });
        Self {
            locks,
            intents: intents.collect(),
            decisions: decisions.collect(),
            due: rows.expired(0, state.clock_ms, usize::MAX).0,
            visible: Shared::new(visible),
        }
    }
}

fn decode<T: DeserializeOwned>(
    rows: &RecordMap,
    prefix: [u8; 1],
) -> impl Iterator<Item = (&Bytes, T)> {
    let rows = rows.system.iter().filter(move |(row, _)| row.starts_with(&prefix));
    rows.map(|(row, value)| (row, codec::decode(value).expect("apply stores valid rows")))
}

fn values(id: PartitionId, state: &PartitionState, rows: &RecordMap) -> Values {
    let keys = KEYS.into_iter().filter(|key| partition_of(key.as_bytes()) == id);
    keys.map(|key| (key, live_value(rows, key, state.clock_ms))).collect()
}

/// Rows that carry injected faults into `apply`, and notice removals and touches as a replica does.
struct Rows<'a> {
    map: &'a mut RecordMap,
    faults: Faults,
    /// The partition's version before the command.
    version: Version,
    has_removed: bool,
    has_touched: bool,
}

impl Records for Rows<'_> {
    type Error = !;

    fn head(&self, key: &[u8]) -> Result<Option<RecordHead>, !> {
        self.map.head(key)
    }

    fn record(&self, key: &[u8]) -> Result<Option<Record>, !> {
        self.map.record(key)
    }

    fn put(&mut self, key: Bytes, record: Record) {
        self.has_touched |= record.version <= self.version;
        self.map.put(key, record);
    }

    fn delete(&mut self, key: Bytes) {
        self.has_removed = true;
        self.map.delete(key);
    }

    fn system<T: DeserializeOwned>(&self, row: &[u8]) -> Result<Option<T>, !> {
        self.map.system(row)
    }

    fn put_system(&mut self, row: Bytes, value: Bytes) {
        self.map.put_system(row, value);
    }

    fn delete_system(&mut self, row: Bytes) {
        self.map.delete_system(row);
    }

    fn delete_system_range(&mut self, rows: Range<Bytes>) {
        self.map.delete_system_range(rows);
    }

    fn faults(&self) -> Faults {
        self.faults
    }
}
