//! Reads the rows of a replica that may be damaged, for a rebuild ([`kvcore::rebuild`]).
//!
//! A scan ends at the first unreadable block. From there, the keys are listed file by file, and each
//! one is read by itself.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use kvcore::GroupId;
use kvcore::configuration::Member;
use kvcore::rebuild::{Page, RowKey, RowRange, Source, SourcePage};
use placement::PartitionId;
use thiserror::Error;

use super::verify::FileFault;
use super::{GenerationId, damaged_file_in, is_damage};
use crate::database::Database;
use crate::error::{StorageError, chain};
use crate::internals::{EngineError, FileName, LiveFile, TableItem};
use crate::keys::{self, DATA_PREFIX_BYTES, Family, KeyRange};
use crate::read_point::ReadPoint;

/// A page ends with the row that reaches one of these limits.
const PAGE_ROWS_MAX: usize = 4096;
const PAGE_BYTES_MAX: usize = 1 << 20;
/// Stands for the memtables, which are newer than all files.
const MEMTABLES: u64 = u64::MAX;

/// Why a replica supplies no page.
#[derive(Debug, Error)]
pub enum ReadRowsError {
    #[error("this node has no usable replica of the partition")]
    NoReplica,
    #[error("a file of the replica may hold stale rows")]
    Untrusted,
    /// A later attempt may succeed.
    #[error("cannot list the rows: {0}")]
    Engine(String),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<EngineError> for ReadRowsError {
    fn from(error: EngineError) -> Self {
        Self::Engine(error.0)
    }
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

impl Database {
    /// Reads the first page of a range of a partition's current rows. Blocks on disk I/O.
    pub fn readable_rows(
        &self,
        partition: PartitionId,
        range: &RowRange,
    ) -> Result<SourcePage, ReadRowsError> {
        let group = GroupId::of_partition(partition);
        let point = self.read_point();
        let replica = point.replica(group)?.filter(|(record, _)| !record.is_set_aside);
        let (record, progress) = replica.ok_or(ReadRowsError::NoReplica)?;
        let node = record.configuration.node_of(record.replica).ok_or(ReadRowsError::NoReplica)?;

        let is_system = range.from.is_system();
        let generation = if is_system { record.generation.system() } else { record.generation };
        let all = keys::data_range(partition, generation);
        let stored_key = |row: &RowKey| match *row < range.from.end_of_kind() {
            true => keys::data(partition, generation, row.key()),
            false => all.to.clone(),
        };
        let row_key = |key: &[u8]| match key < &all.to[..] {
            true => RowKey::new(is_system, &key[DATA_PREFIX_BYTES..]),
            false => range.from.end_of_kind(),
        };

        let from = stored_key(&range.from);
        let to = stored_key(&range.to).max(from.clone());
        let stored =
            self.read_page(&point, (partition, record.generation), KeyRange { from, to })?;

        let applied = progress.applied.index;
        let unchanged_since = match stored.unreadable_file {
            Some(file) => {
                let known =
                    self.written_through(file, (group, record.replica, record.generation))?;
                Some(known.unwrap_or(applied))
            }
            None => None,
        };
        let rows = stored.rows.into_iter().map(|(key, row)| (row_key(&key), row)).collect();
        let page = Page { to: row_key(&stored.to), rows, unchanged_since };

        let member = Member { replica: record.replica, node };
        Ok(SourcePage { source: Source { member, generation: record.generation }, applied, page })
    }

    fn read_page(
        &self,
        point: &ReadPoint,
        generation: GenerationId,
        range: KeyRange,
    ) -> Result<StoredPage, ReadRowsError> {
        let page = match scan(point, &range) {
            Some(page) => page,
            None => read_listed(point, self.list_keys(generation, range.clone())?)?,
        };
        match self.may_be_stale(generation, &range)? {
            true => Err(ReadRowsError::Untrusted),
            false => Ok(page),
        }
    }

    /// Returns whether a range depends on a file whose wrong block cannot be told from the others.
    fn may_be_stale(
        &self,
        generation: GenerationId,
        range: &KeyRange,
    ) -> Result<bool, EngineError> {
        let mut suspects: Vec<FileName> = self.inner.damage.files.lock().keys().copied().collect();
        let mut staleness = self.inner.damage.staleness.lock();
        suspects.retain(|name| staleness.get(name) != Some(&false));
        if suspects.is_empty() {
            return Ok(false);
        }

        for file in self.live_files().iter().filter(|file| suspects.contains(&file.name)) {
            let is_stale = staleness.contains_key(&file.name)
                || matches!(self.find_fault(file)?, Some(FileFault::Checksum));
            staleness.insert(file.name, is_stale);

            let is_blob = matches!(file.name, FileName::Blob(_));
            if is_stale && self.may_need(generation, file) && (is_blob || file.overlaps(range)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns `false` for a damaged file that the generation is known to be independent of.
    fn may_need(&self, generation: GenerationId, file: &LiveFile) -> bool {
        let files = self.inner.damage.files.lock();
        let dependents = files.get(&file.name).and_then(|damaged| damaged.dependents.as_ref());
        file.family == Family::Data && dependents.is_none_or(|list| list.contains(&generation))
    }

    fn list_keys(&self, generation: GenerationId, range: KeyRange) -> Result<Listing, EngineError> {
        let from = range.from.clone();
        let mut listing = Listing { range, keys: BTreeMap::new(), unreadable_file: None };
        // The memtables come first, because a flush moves their keys to a new file.
        self.files().visit_memtables(&from, &mut |item| listing.add(item, MEMTABLES))?;

        let mut tables = self.live_files();
        tables.retain(|it| matches!(it.name, FileName::Table(_)) && self.may_need(generation, it));
        tables.sort_by(|one, other| one.first_key.cmp(&other.first_key));
        for table in tables {
            if table.overlaps(&listing.range) {
                self.list_table(&table, &mut listing)?;
            }
        }

        listing.keys.retain(|key, _| *key < listing.range.to);
        Ok(listing)
    }

    fn list_table(&self, table: &LiveFile, listing: &mut Listing) -> Result<(), EngineError> {
        let number = table.name.number();
        let end = successor(&table.last_key);
        let start = listing.range.from.clone().max(table.first_key.clone());

        let mut listed_to = start.clone();
        let mut unreadable = None;
        let visited = self.files().visit_table(table, &start, &mut |item| {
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
        if !self.live_files().iter().any(|live| live.name == table.name) {
            return Err(EngineError("a compaction has replaced a file".to_owned()));
        }
        self.record_damaged_file(table.name);
        if from > listing.range.from {
            listing.end_at(from);
        } else {
            listing.end_at(to);
            listing.unreadable_file = listing.unreadable_file.max(Some(number));
        }
        Ok(())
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

/// Reads a complete page with an iterator. Returns `None` if that fails before the first row.
fn scan(point: &ReadPoint, range: &KeyRange) -> Option<StoredPage> {
    let mut page = StoredPage::default();
    let mut rows = point.scan_short(range.clone());
    while !page.is_full()
        && let Some((key, row)) = rows.item()
    {
        page.push(key.to_vec(), Some(Bytes::copy_from_slice(row)));
        rows.next();
    }

    let has_ended = point.check_end(&rows, "reading a partition").is_ok() && !rows.valid();
    page.to = if has_ended { range.to.clone() } else { successor(&page.rows.last()?.0) };
    Some(page)
}

/// Reads the listed keys one by one. Outside unreadable blocks, a page has either only readable keys,
/// or only unreadable ones.
fn read_listed(point: &ReadPoint, listing: Listing) -> Result<StoredPage, StorageError> {
    let Listing { range, keys: listed, unreadable_file } = listing;
    let is_in_block = unreadable_file.is_some();
    let mut page = StoredPage { to: range.to, unreadable_file, ..StoredPage::default() };

    for (key, newest_file) in listed {
        let (partition, generation, row_key) =
            keys::parse_data(&key).expect("it is in a data range");
        let is_after_failure = !is_in_block && page.unreadable_file.is_some();
        match point.get(partition, generation, row_key) {
            Ok(_) if is_after_failure => break,
            Ok(row) if !page.is_full() => page.push(key, row),
            Err(error) if !is_damage(&chain(&error)) => return Err(error),
            Err(error) if is_in_block || is_after_failure || key == range.from => {
                // RocksDB does not name the blob file of a corrupt value.
                let named = damaged_file_in(&chain(&error)).map(|(name, _)| name.number());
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

/// Returns the first key after `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}
