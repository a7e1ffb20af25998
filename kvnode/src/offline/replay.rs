//! A stopped replica with a log applied in memory, as a recovery would apply it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::{ControlFlow, Range};

use backup_format::{Content, Item};
use bytes::Bytes;
use kvcore::configuration::Member;
use kvcore::partition::transaction::{Intent, TransactionId};
use kvcore::partition::{
    self, Command, EntryPayload, PartitionState, Record, RecordHead, Records, RowKind,
};
use kvcore::rebuild::{Basis, Overlay, Page, RowKey, RowQuery, RowRange, Source, SourcePage};
use kvcore::storage::ReplicaRecord;
use kvcore::{LogIndex, LogPosition, Term, codec};
use placement::{NodeId, PartitionId};
use raft::eraftpb::{Entry, EntryType};
use serde::de::DeserializeOwned;
use storage::{LaterRow, RowsState, StoppedStore};

use super::holder::Holder;
use super::warn;

/// Rows changed by the log. `None` marks a deleted row.
type Changes = BTreeMap<Bytes, Option<Bytes>>;

pub(super) struct Replay<'a> {
    pub store: &'a StoppedStore,
    pub record: &'a ReplicaRecord,
    pub state: PartitionState,
    /// The last entry that the replay has applied.
    pub last: LogPosition,
    pub partition: PartitionId,
    /// How the stored rows relate to the position at which the replay began.
    pub rows: RowsState,
    /// Replays of other replicas with the same `last`. They supply the rows that are unreadable here.
    pub spares: Vec<Replay<'a>>,
    records: Changes,
    system: Changes,
}

/// Where and why a scan of the stored records has stopped.
struct Unreadable {
    /// The last key that was read; empty if there is none.
    after: Vec<u8>,
    reason: String,
}

impl<'a> Replay<'a> {
    /// Applies the entries that follow a replica's base. The replay stops before the first entry
    /// that fails.
    pub fn of(holder: &Holder<'a>, mut entries: Vec<Entry>) -> Self {
        loop {
            let mut replay = Self {
                store: holder.store,
                record: holder.record,
                state: holder.base.state,
                last: holder.base.applied,
                partition: holder.partition,
                rows: holder.rows,
                spares: Vec::new(),
                records: Changes::new(),
                system: Changes::new(),
            };
            let failed =
                entries.iter().enumerate().find_map(|(at, it)| Some((at, replay.apply(it).err()?)));
            let Some((at, error)) = failed else { return replay };

            // A failed entry may be partially applied, so the replay starts over without it.
            holder.warn_of_lost_writes(LogIndex(entries[at].index - 1), &error);
            entries.truncate(at);
        }
    }

    /// Adds the rows that the holders wrote after a gap in the log, each with its newest value. The
    /// result is no longer the partition's state at one index.
    pub fn add_later_rows(&mut self, holders: &[Holder<'_>]) {
        let mut applied_at = BTreeMap::new();
        for holder in holders {
            // If the rows' index is uncertain, their own WAL is still known to be newer.
            let is_own = std::ptr::eq(holder.store, self.store);
            let read = holder.store.later_rows(self.partition, |later| {
                let LaterRow { generation, key, applied, row } = later;
                let is_system = generation != generation.without_system();
                let is_newer = applied > self.last.index
                    || (is_own
                        && self.rows != RowsState::AtBase
                        && generation.without_system() == self.record.generation);
                if !is_newer {
                    return;
                }

                let key = Bytes::copy_from_slice(key);
                let newest = applied_at.entry((is_system, key.clone())).or_insert(applied);
                if applied >= *newest {
                    *newest = applied;
                    let changes = if is_system { &mut self.system } else { &mut self.records };
                    changes.insert(key, row.map(Bytes::copy_from_slice));
                }
            });
            if let Err(error) = read {
                holder.warn_of_lost_writes(self.last.index, &holder.store.describe(&error));
            }
        }

        // The state must cover the versions of the new records.
        let newest = holders.iter().map(|it| it.progress).max_by_key(|it| it.applied.index);
        if let Some(newest) = newest.filter(|it| it.applied.index > self.last.index) {
            self.state = newest.state;
        }
    }

    /// Checks that all records and unfinished transactions can be read. The error says what cannot.
    pub fn check(&self) -> Result<(), String> {
        self.items(|_| Ok(())).expect("nothing is written")?;
        self.check_transactions()
    }

    /// Like [`Replay::check`], but only for the intents and decisions, and without the spares.
    pub fn check_transactions(&self) -> Result<(), String> {
        if self.state.transactions.intents == 0 && self.state.transactions.decisions == 0 {
            return Ok(());
        }
        // Decisions sort after intents.
        let generation = self.record.generation.system();
        let read = self.store.rows(self.partition, generation, &Intent::PREFIX, |_, _| {
            ControlFlow::<!>::Continue(())
        });
        let describe = |error| format!("in its transactions: {}", self.store.describe(&error));
        read.map(drop).map_err(describe)
    }

    /// Calls `emit` for every live record. The outer error comes from `emit`. The inner error names
    /// the key after which the stored records cannot be read, and the reason.
    pub fn items(
        &self,
        mut emit: impl FnMut(Item) -> io::Result<()>,
    ) -> io::Result<Result<(), String>> {
        self.changed_items(&mut emit)?;

        let Err(Unreadable { after, reason }) = self.scan_items(&mut emit)? else {
            return Ok(Ok(()));
        };
        let failure = |after: &[u8]| Ok(Err(format!("{}: {reason}", describe_position(after))));
        if self.spares.is_empty() {
            return failure(&after);
        }

        let mut last = after;
        let mut from = RowKey::new(false, &[&last[..], &[0]].concat());
        while !from.is_system() {
            let Some(page) = self.combined_page(from).filter(Page::is_complete) else {
                return failure(&last);
            };
            for (key, row) in page.rows {
                match row.map_or(Ok(None), |row| self.stored_item(key.key(), row)) {
                    Ok(item) => item.map_or(Ok(()), &mut emit)?,
                    Err(_) => return failure(&last),
                }
                key.key().clone_into(&mut last);
            }
            from = page.to;
        }
        Ok(Ok(()))
    }

    /// Emits the stored records, as far as they can be read. Skips the keys that the log has changed.
    fn scan_items(
        &self,
        emit: &mut impl FnMut(Item) -> io::Result<()>,
    ) -> io::Result<Result<(), Unreadable>> {
        let mut after = Vec::new();
        let read = self.store.rows(self.partition, self.record.generation, &[], |key, row| {
            let item = self.stored_item(key, Bytes::copy_from_slice(row));
            match item.map(|item| item.map(&mut *emit)) {
                Ok(None | Some(Ok(()))) => key.clone_into(&mut after),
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
        Ok(Err(Unreadable { after, reason }))
    }

    /// Combines the records of this replay and its spares that start at `from`, as a rebuild does.
    /// Returns `None` if the store cannot even list them.
    fn combined_page(&self, from: RowKey) -> Option<Page> {
        let own = self.page(&RowQuery::starting_at(from.clone()))?;
        let sources = self.spares.iter().map(Self::source).collect();
        let basis = Basis { index: own.applied, state: self.state, own: Some(own.source), sources };

        let mut overlay = Overlay::new(&basis, from, own.page);
        while let Some((source, query)) = overlay.next_query() {
            // Two directories can be copies of one replica.
            let replays = [self].into_iter().chain(&self.spares).filter(|it| it.source() == source);
            for page in replays.filter_map(|replay| replay.page(&query)) {
                overlay.add(page);
            }
        }
        Some(overlay.into_page())
    }

    /// Reads a page of the stored records, and applies the log's changes to it.
    fn page(&self, query: &RowQuery) -> Option<SourcePage> {
        let applied = self.last.index;
        let mut page =
            self.store.readable_rows(self.partition, self.record, applied, query).ok()?;

        let from = Bytes::copy_from_slice(query.range.from.key());
        let changed =
            self.records.range(from..).map(|(key, row)| (RowKey::new(false, key), row.clone()));
        let to = page.to.clone();
        page.rows.extend(changed.take_while(|(key, _)| *key < to));
        Some(SourcePage { source: self.source(), applied, page })
    }

    fn source(&self) -> Source {
        let ReplicaRecord { replica, generation, configuration, .. } = self.record;
        let node = configuration.node_of(*replica).unwrap_or(NodeId::from_u128(0));
        Source { member: Member { replica: *replica, node }, generation: *generation }
    }

    /// Calls `emit` for every readable live record, with one lookup per key, and warns about the
    /// skipped keys.
    pub fn salvage(&self, mut emit: impl FnMut(Item) -> io::Result<()>) -> io::Result<()> {
        self.changed_items(&mut emit)?;
        if !self.spares.is_empty() {
            return self.salvage_combined(emit);
        }

        let partition = self.partition;
        let generation = self.record.generation;
        let before_damage = self.store.keys(partition, generation, |key| {
            let row = self.row(RowKind::Record, key).ok().flatten();
            let item = row.and_then(|row| self.stored_item(key, row).ok());
            if item.is_none() && !self.records.contains_key(key) {
                warn_of_damaged_value(key);
            }
            item.flatten().map_or(Ok(()), &mut emit)
        })?;
        if let Some(last) = before_damage {
            warn(&format!(
                "some keys of partition {partition} are missing {}",
                describe_position(&last)
            ));
        }
        Ok(())
    }

    /// Calls `emit` for every stored record whose current value this replay or a spare knows.
    fn salvage_combined(&self, mut emit: impl FnMut(Item) -> io::Result<()>) -> io::Result<()> {
        let mut missing: Vec<RowRange> = Vec::new();
        let mut from = RowKey::START;
        while !from.is_system() {
            let page =
                self.combined_page(from.clone()).unwrap_or_else(|| Page::unknown(self.last.index));
            let to = page.to.clone().min(RowKey::FIRST_SYSTEM);
            match missing.last_mut() {
                _ if page.is_complete() => {}
                Some(last) if last.to == from => last.to = to.clone(),
                Some(_) | None => missing.push(RowRange { from, to: to.clone() }),
            }

            for (key, row) in page.rows {
                match row.map_or(Ok(None), |row| self.stored_item(key.key(), row)) {
                    Ok(item) => item.map_or(Ok(()), &mut emit)?,
                    Err(_) => warn_of_damaged_value(key.key()),
                }
            }
            from = to;
        }

        for range in missing {
            warn(&format!("some keys of partition {} are missing: {range}", self.partition));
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
            Ok::<_, !>(())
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

    fn changed_items(&self, mut emit: impl FnMut(Item) -> io::Result<()>) -> io::Result<()> {
        for (key, row) in &self.records {
            let Some(row) = row.clone() else { continue };
            let item = self.item(key, row).map_err(io::Error::other)?;
            item.map_or(Ok(()), &mut emit)?;
        }
        Ok(())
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

    fn row(&self, kind: RowKind, key: &[u8]) -> Result<Option<Bytes>, String> {
        let changes = match kind {
            RowKind::Record => &self.records,
            RowKind::System => &self.system,
        };
        if let Some(row) = changes.get(key) {
            return Ok(row.clone());
        }

        self.store.row(self.partition, self.record.generation.of(kind), key).or_else(|error| {
            let spare = self.spares.iter().find_map(|spare| spare.row(kind, key).ok());
            spare.ok_or_else(|| self.store.describe(&error))
        })
    }
}

fn warn_of_damaged_value(key: &[u8]) {
    warn(&format!("the key \"{}\" is missing: its value is damaged", key.escape_ascii()));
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
        let row = self.row(RowKind::Record, key)?;
        row.map(Record::decode).transpose().map_err(|error| error.to_string())
    }

    fn put(&mut self, key: Bytes, record: Record) {
        self.records.insert(key, Some(record.encode()));
    }

    fn delete(&mut self, key: Bytes) {
        self.records.insert(key, None);
    }

    fn system<T: DeserializeOwned>(&self, row: &[u8]) -> Result<Option<T>, String> {
        let row = self.row(RowKind::System, row)?;
        row.as_ref().map(codec::decode_shared).transpose().map_err(|error| error.to_string())
    }

    fn put_system(&mut self, row: Bytes, value: Bytes) {
        self.system.insert(row, Some(value));
    }

    fn delete_system(&mut self, row: Bytes) {
        self.system.insert(row, None);
    }

    fn delete_system_range(&mut self, rows: Range<Bytes>) {
        // The stored rows can stay, because no backup has system rows.
        self.system.retain(|row, _| !rows.contains(row));
    }
}
