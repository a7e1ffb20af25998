//! A stopped replica with its whole log applied in memory, as a recovery would apply it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;

use backup_format::{Content, Item};
use bytes::Bytes;
use kvcore::cluster::SurvivingReplica;
use kvcore::partition::transaction::{Intent, TransactionId};
use kvcore::partition::{self, Command, EntryPayload, PartitionState, Record, RecordHead, Records};
use kvcore::storage::ReplicaRecord;
use kvcore::{Generation, LogIndex, LogPosition, Term, codec};
use placement::PartitionId;
use raft::eraftpb::{Entry, EntryType};
use serde::de::DeserializeOwned;
use storage::StoppedStore;

use super::warn;

/// Rows changed by the log. `None` marks a deleted row.
type Changes = BTreeMap<Bytes, Option<Bytes>>;

pub(super) struct Replay<'a> {
    pub store: &'a StoppedStore,
    pub record: &'a ReplicaRecord,
    pub state: PartitionState,
    /// The last entry that the replay has applied.
    pub last: LogPosition,
    /// Whether the replica has every entry that it acknowledged.
    pub is_intact: bool,
    pub partition: PartitionId,
    records: Changes,
    system: Changes,
}

impl<'a> Replay<'a> {
    /// Replays the store's replica of `partition`, if there is one. The replay stops before the
    /// first entry that fails.
    pub fn of(store: &'a StoppedStore, partition: PartitionId) -> Option<Self> {
        let (record, progress) = store.replicas.get(&partition)?;
        let (mut entries, error) = store.entries_after(partition, progress.applied.index);
        let mut damage = error.map(|error| store.describe(&error));
        loop {
            let (records, system) = Default::default();
            let is_intact = damage.is_none() && store.losses.is_empty();
            let state = progress.state;
            let last = progress.applied;
            let mut replay =
                Self { store, record, state, last, is_intact, partition, records, system };
            let failed =
                entries.iter().enumerate().find_map(|(at, it)| Some((at, replay.apply(it).err()?)));
            // A failed entry may be partially applied, so the replay starts over without it.
            if let Some((at, error)) = failed {
                entries.truncate(at);
                damage = Some(error);
                continue;
            }
            if let Some(damage) = damage {
                let path = store.path.display();
                let last = replay.last.index;
                warn(&format!(
                    "partition {partition} in {path} lacks the writes after log entry {last}: {damage}"
                ));
            }
            return Some(replay);
        }
    }

    pub fn surviving_replica(&self) -> SurvivingReplica {
        let replica = self.record.replica;
        let last = self.last;
        let applied = self.store.replicas[&self.partition].1.applied.index;
        SurvivingReplica {
            is_set_aside: self.record.is_set_aside,
            replica,
            applied,
            last,
            is_voter: self.record.configuration.is_voter(replica),
        }
    }

    /// Calls `emit` for every live record. The outer error comes from `emit`. The inner error names
    /// the key after which the stored records cannot be read, and the reason.
    pub fn items(
        &self,
        mut emit: impl FnMut(Item) -> io::Result<()>,
    ) -> io::Result<Result<(), String>> {
        self.changed_items(&mut emit)?;
        let mut last = Vec::new();
        let read = self.store.rows(self.partition, self.record.generation, |key, row| {
            match self.stored_item(key, Bytes::copy_from_slice(row)).map(|item| item.map(&mut emit))
            {
                Ok(None | Some(Ok(()))) => key.clone_into(&mut last),
                Ok(Some(Err(error))) => return ControlFlow::Break(Err(error)),
                Err(reason) => return ControlFlow::Break(Ok(reason)),
            }
            ControlFlow::Continue(())
        });
        let reason = match read {
            Ok(ControlFlow::Continue(())) => return Ok(Ok(())),
            Ok(ControlFlow::Break(reason)) => reason?,
            Err(error) => self.store.describe(&error),
        };
        Ok(Err(format!("{}: {reason}", describe_position(&last))))
    }

    /// Calls `emit` for every readable live record, with one lookup per key, and warns about the
    /// skipped keys.
    pub fn salvage(&self, mut emit: impl FnMut(Item) -> io::Result<()>) -> io::Result<()> {
        self.changed_items(&mut emit)?;
        let partition = self.partition;
        let generation = self.record.generation;
        let mut last = Vec::new();
        let is_complete = self.store.keys(partition, generation, |key| {
            key.clone_into(&mut last);
            let row = self.store.row(partition, generation, key).ok().flatten();
            let item = row.and_then(|row| self.stored_item(key, row).ok());
            if item.is_none() && !self.records.contains_key(key) {
                warn(&format!(
                    "the key \"{}\" is missing: its value is damaged",
                    key.escape_ascii()
                ));
            }
            item.flatten().map_or(Ok(()), &mut emit)
        })?;
        if !is_complete {
            warn(&format!(
                "the keys of partition {partition} are missing {}",
                describe_position(&last)
            ));
        }
        Ok(())
    }

    /// Returns the transactions that have an intent. If rows are damaged, there are fewer than the
    /// state counts.
    pub fn intent_ids(&self) -> BTreeSet<TransactionId> {
        let mut ids = BTreeSet::new();
        if self.state.transactions.intents == 0 {
            return ids;
        }
        let id_of =
            |row: &[u8]| TransactionId::of_row(row).filter(|_| row.starts_with(&Intent::PREFIX));
        let generation = self.record.generation.system();
        let Ok(_) = self.store.keys(self.partition, generation, |row| {
            ids.extend(id_of(row).filter(|_| !self.system.contains_key(row)));
            Ok::<_, std::convert::Infallible>(())
        });
        let logged = self.system.iter().filter(|(_, value)| value.is_some());
        ids.extend(logged.filter_map(|(row, _)| id_of(row)));
        ids
    }

    /// Applies a command that is not in the log. After an error, it may be partially applied.
    pub fn execute(&mut self, command: Command) -> Result<(), String> {
        let mut state = self.state;
        let applied = partition::apply(&mut state, self, command);
        self.state = state;
        applied.map(drop)
    }

    fn changed_items(&self, emit: impl FnMut(Item) -> io::Result<()>) -> io::Result<()> {
        let item = |(key, row): (&Bytes, &Option<Bytes>)| {
            self.item(key, row.clone()?).expect("it was encoded here")
        };
        self.records.iter().filter_map(item).try_for_each(emit)
    }

    /// Like [`Replay::item`], but also returns `None` if the log has replaced the row.
    fn stored_item(&self, key: &[u8], row: Bytes) -> Result<Option<Item>, String> {
        if self.records.contains_key(key) { Ok(None) } else { self.item(key, row) }
    }

    /// Converts a row to a backup item. Returns `None` if the record has expired.
    fn item(&self, key: &[u8], row: Bytes) -> Result<Option<Item>, String> {
        let record = Record::decode(row).map_err(|error| error.to_string())?;
        let record = self.state.offset.record_to_wall(record);
        let Record { value, content_type, expires_at_ms, .. } = &record;
        let content =
            Content { value, content_type: content_type.as_deref(), expires_at_ms: *expires_at_ms };
        Ok(record.head().is_live(self.state.wall_ms()).then(|| Item::new(key, Some(content))))
    }

    fn apply(&mut self, entry: &Entry) -> Result<(), String> {
        if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
            let payload =
                EntryPayload::decode_shared(&entry.data).map_err(|error| error.to_string())?;
            let mut state = self.state;
            state.apply_entry_time(payload.entry_time());
            for command in payload.commands {
                partition::apply(&mut state, self, command)?;
            }
            self.state = state;
        }
        self.last = LogPosition { index: LogIndex(entry.index), term: Term(entry.term) };
        Ok(())
    }

    fn row(
        &self,
        changes: &Changes,
        generation: Generation,
        key: &[u8],
    ) -> Result<Option<Bytes>, String> {
        match changes.get(key) {
            Some(row) => Ok(row.clone()),
            None => self
                .store
                .row(self.partition, generation, key)
                .map_err(|error| self.store.describe(&error)),
        }
    }
}

/// Describes where reading stopped, given the last key that was read. Keys are never empty, so an
/// empty `last` means that no key was read.
fn describe_position(last: &[u8]) -> String {
    match last.is_empty() {
        true => "from its first key".to_owned(),
        false => format!("after the key \"{}\"", last.escape_ascii()),
    }
}

impl Records for Replay<'_> {
    type Error = String;

    fn head(&self, key: &[u8]) -> Result<Option<RecordHead>, String> {
        Ok(self.record(key)?.as_ref().map(Record::head))
    }

    fn record(&self, key: &[u8]) -> Result<Option<Record>, String> {
        let row = self.row(&self.records, self.record.generation, key)?;
        row.map(Record::decode).transpose().map_err(|error| error.to_string())
    }

    fn put(&mut self, key: Bytes, record: Record) {
        self.records.insert(key, Some(record.encode()));
    }

    fn delete(&mut self, key: Bytes) {
        self.records.insert(key, None);
    }

    fn system<T: DeserializeOwned>(&self, row: &[u8]) -> Result<Option<T>, String> {
        let row = self.row(&self.system, self.record.generation.system(), row)?;
        row.as_ref().map(codec::decode_shared).transpose().map_err(|error| error.to_string())
    }

    fn put_system(&mut self, row: Bytes, value: Bytes) {
        self.system.insert(row, Some(value));
    }

    fn delete_system(&mut self, row: Bytes) {
        self.system.insert(row, None);
    }
}
