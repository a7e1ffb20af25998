//! Reads pages of rows around the unreadable parts of a running or a stopped store.
//!
//! A scan ends at the first unreadable block. From there, the keys are listed file by file, and each
//! one is read separately.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use kvcore::rebuild::{Page, RowKey, RowQuery, RowRange};
use kvcore::storage::ReplicaRecord;
use kvcore::{GroupId, LogIndex};
use placement::PartitionId;
use rocksdb::Snapshot;

use super::{Ages, damaged_file_in, is_damage};
use crate::internals::{EngineError, FileName, Files, LiveFile, TableItem};
use crate::keys::{self, DATA_PREFIX_BYTES, Family, KeyRange};
use crate::read_point::peek_options;

/// A page ends with the row that reaches one of these limits.
const PAGE_ROWS_MAX: usize = 4096;
const PAGE_BYTES_MAX: usize = 1 << 20;
/// Stands for the memtables, which are newer than all files.
const MEMTABLES: u64 = u64::MAX;

/// One replica at one moment.
pub(crate) struct RowReader<'a> {
    pub files: Files<'a>,
    pub snapshot: &'a Snapshot<'a>,
    pub partition: PartitionId,
    pub record: &'a ReplicaRecord,
    /// No row has changed after this index.
    pub applied: LogIndex,
    pub ages: &'a Ages,
    /// Returns whether a file may have rows of the replica.
    pub may_need: &'a dyn Fn(&LiveFile) -> bool,
    pub on_damage: &'a dyn Fn(FileName),
}

/// A page, by stored keys.
#[derive(Default)]
struct StoredPage {
    to: Vec<u8>,
    rows: Vec<(Vec<u8>, Option<Bytes>)>,
    bytes: usize,
    /// The newest file that may have the current version of an unknown row.
    unreadable_file: Option<u64>,
}

/// The keys at the start of a range, each with the newest file that has a version of it.
struct Listing {
    /// Shrinks until it is either free of unreadable blocks, or lies within each one that it overlaps.
    range: KeyRange,
    keys: BTreeMap<Vec<u8>, u64>,
    /// The newest file with such a block.
    unreadable_file: Option<u64>,
}

impl RowReader<'_> {
    pub fn read(&self, query: &RowQuery) -> Result<Page, EngineError> {
        let group = GroupId::of_partition(self.partition);
        let replica = (group, self.record.replica, self.record.generation);
        // No row that the query needs was written after this sequence number.
        let horizon =
            query.unchanged_since.and_then(|since| self.ages.sequence_after(since, replica));

        let range = self.stored_range(&query.range);
        let stored = match self.scan(&range) {
            Some(page) => page,
            None => self.read_listed(self.list_keys(range, horizon)?, horizon)?,
        };

        let all = self.all_of_kind(&query.range.from);
        let row_key = |key: &[u8]| match key < &all.to[..] {
            true => RowKey::new(query.range.from.is_system(), &key[DATA_PREFIX_BYTES..]),
            false => query.range.from.end_of_kind(),
        };
        let written_through = |file| self.ages.written_through(file, replica);
        Ok(Page {
            to: row_key(&stored.to),
            rows: stored.rows.into_iter().map(|(key, row)| (row_key(&key), row)).collect(),
            unchanged_since: stored
                .unreadable_file
                .map(|file| written_through(file).unwrap_or(self.applied)),
        })
    }

    /// Returns the stored keys of a range, as far as its rows are of one kind.
    pub fn stored_range(&self, range: &RowRange) -> KeyRange {
        let all = self.all_of_kind(&range.from);
        let stored_key = |row: &RowKey| match *row < range.from.end_of_kind() {
            true => [&all.from, row.key()].concat(),
            false => all.to.clone(),
        };

        let from = stored_key(&range.from);
        let to = stored_key(&range.to).max(from.clone());
        KeyRange { from, to }
    }

    fn all_of_kind(&self, row: &RowKey) -> KeyRange {
        let generation = self.record.generation;
        let generation = if row.is_system() { generation.system() } else { generation };
        keys::data_range(self.partition, generation)
    }

    /// Reads a complete page with an iterator. Returns `None` if that fails before the first row.
    fn scan(&self, range: &KeyRange) -> Option<StoredPage> {
        let data = self.files.family(Family::Data);
        let mut rows = self.snapshot.raw_iterator_cf_opt(data, peek_options(range.clone()));
        rows.seek_to_first();

        let mut page = StoredPage::default();
        while !page.is_full()
            && let Some((key, row)) = rows.item()
        {
            page.push(key.to_vec(), Some(Bytes::copy_from_slice(row)));
            rows.next();
        }

        let status = rows.status().inspect_err(|error| self.note_failure(error.as_ref()));
        let has_ended = status.is_ok() && !rows.valid();
        page.to = if has_ended { range.to.clone() } else { successor(&page.rows.last()?.0) };
        Some(page)
    }

    fn list_keys(&self, range: KeyRange, horizon: Option<u64>) -> Result<Listing, EngineError> {
        let from = range.from.clone();
        let mut listing = Listing { range, keys: BTreeMap::new(), unreadable_file: None };
        // The memtables come first, because a flush moves their keys to a new file.
        self.files.visit_memtables(&from, &mut |item| listing.add(item, MEMTABLES))?;

        let mut tables = self.files.live();
        tables.retain(|file| matches!(file.name, FileName::Table(_)) && (self.may_need)(file));
        tables.sort_by(|one, other| one.first_key.cmp(&other.first_key));
        for table in tables {
            if table.overlaps(&listing.range) {
                self.list_table(&table, horizon, &mut listing)?;
            }
        }

        listing.keys.retain(|key, _| *key < listing.range.to);
        Ok(listing)
    }

    fn list_table(
        &self,
        table: &LiveFile,
        horizon: Option<u64>,
        listing: &mut Listing,
    ) -> Result<(), EngineError> {
        let number = table.name.number();
        let end = successor(&table.last_key);
        let start = listing.range.from.clone().max(table.first_key.clone());

        let mut listed_to = start.clone();
        let mut unreadable = None;
        let visited = self.files.visit_table(table, &start, &mut |item| {
            if let TableItem::Unreadable { from, to } = item {
                unreadable = Some((from.max(&start).to_vec(), to.min(&end).to_vec()));
            } else if let TableItem::Key(key) = item {
                listed_to = successor(key);
            }
            listing.add(item, number)
        });
        match visited {
            Ok(()) => {}
            Err(error) if error.is_unreadable_table() => unreadable = Some((listed_to, end)),
            Err(error) => return Err(error),
        }

        let Some((from, to)) = unreadable.filter(|(from, to)| from < to) else { return Ok(()) };
        if !self.files.live().iter().any(|live| live.name == table.name) {
            return Err(EngineError("a compaction has replaced a file".to_owned()));
        }
        (self.on_damage)(table.name);
        if horizon.is_some_and(|horizon| table.first_sequence > horizon) {
            return Ok(());
        }

        if from > listing.range.from {
            listing.end_at(from);
        } else {
            listing.end_at(to);
            listing.unreadable_file = listing.unreadable_file.max(Some(number));
        }
        Ok(())
    }

    /// Reads the listed keys one by one. Outside unreadable blocks, a page has either only readable
    /// keys, or only unreadable ones.
    fn read_listed(
        &self,
        listing: Listing,
        horizon: Option<u64>,
    ) -> Result<StoredPage, EngineError> {
        let Listing { range, keys: listed, unreadable_file } = listing;
        let is_in_block = unreadable_file.is_some();
        let mut page = StoredPage { to: range.to, unreadable_file, ..StoredPage::default() };

        for (key, newest_file) in listed {
            let is_after_failure = !is_in_block && page.unreadable_file.is_some();
            match self.get(&key, horizon) {
                Ok(_) if is_after_failure => break,
                Ok(row) if !page.is_full() => page.push(key, row),
                Err(error) if !is_damage(&error.0) => return Err(error),
                Err(error) if is_in_block || is_after_failure || key == range.from => {
                    // RocksDB does not name the blob file of a corrupt value.
                    let named = damaged_file_in(&error.0).map(|(name, _)| name.number());
                    page.unreadable_file = page.unreadable_file.max(named.or(Some(newest_file)));
                    if !is_in_block {
                        page.to = successor(&key);
                    }
                }
                Ok(_) | Err(_) => {
                    page.to = key;
                    break;
                }
            }
        }
        Ok(page)
    }

    fn get(&self, key: &[u8], horizon: Option<u64>) -> Result<Option<Bytes>, EngineError> {
        let error = match self.snapshot.get_pinned_cf(self.files.family(Family::Data), key) {
            Ok(row) => return Ok(row.map(|row| Bytes::copy_from_slice(&row))),
            Err(error) => error.into_string(),
        };
        self.note_failure(&error);

        // The failed read has searched the memtables.
        match horizon {
            Some(horizon) => self.files.get_from_older_files(key, horizon),
            None => Err(EngineError(error)),
        }
    }

    fn note_failure(&self, message: &str) {
        if let Some((name, _)) = damaged_file_in(message) {
            (self.on_damage)(name);
        }
    }
}

impl Listing {
    /// Adds an item of a file. Breaks once the rest of the file does not matter.
    fn add(&mut self, item: TableItem<'_>, file: u64) -> ControlFlow<()> {
        match item {
            TableItem::Key(key) if key < &self.range.to[..] => {
                let newest = self.keys.entry(key.to_vec()).or_default();
                *newest = file.max(*newest);
            }
            TableItem::DeletedRange { .. } => {}
            TableItem::Key(_) | TableItem::Unreadable { .. } => return ControlFlow::Break(()),
        }

        if self.keys.len() > PAGE_ROWS_MAX
            && let Some((last, _)) = self.keys.pop_last()
        {
            self.end_at(last);
        }
        ControlFlow::Continue(())
    }

    fn end_at(&mut self, key: Vec<u8>) {
        if key < self.range.to {
            self.range.to = key;
        }
    }
}

impl StoredPage {
    fn is_full(&self) -> bool {
        self.rows.len() >= PAGE_ROWS_MAX || self.bytes >= PAGE_BYTES_MAX
    }

    fn push(&mut self, key: Vec<u8>, row: Option<Bytes>) {
        self.bytes += key.len() + row.as_ref().map_or(0, Bytes::len);
        self.rows.push((key, row));
    }
}

/// Returns the first key after `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}
