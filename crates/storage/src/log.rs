//! Reads of Raft logs.

pub(crate) mod tables;

use kvcore::{GroupId, LogIndex};
use raft::eraftpb::Entry;

use self::tables::TableEnds;
use super::boot::parse_index;
use super::codec;
use super::database::Database;
use super::error::StorageError;
use super::internals::Files;
use super::keys::{self, Family};
use super::read_point::scan_options;

impl Database {
    /// Reads a group's entries in `low..high`, up to `bytes_max` bytes but at least one entry.
    /// Returns no entries if `low` has been truncated. May block on disk I/O.
    ///
    /// # Errors
    /// [`StorageError`] if an entry cannot be read, or the log has a gap.
    pub fn fetch_entries(
        &self,
        group: GroupId,
        low: LogIndex,
        high: LogIndex,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        let mut entries = Vec::new();
        if low >= high {
            return Ok(entries);
        }

        let options = scan_options(keys::log_range(group, low, high));
        let family = self.family(Family::Log);
        let mut iterator = self.inner.db.raw_iterator_cf_opt(family, options);
        iterator.seek_to_first();

        let mut expected = low;
        let mut bytes = 0_u64;
        while let Some((key, value)) = iterator.item() {
            let index = parse_index(key)?;
            if index != expected {
                if entries.is_empty() {
                    return Ok(entries);
                }
                let what = format!("the log has a gap at index {expected}");
                return Err(StorageError::contradiction(Family::Log, key, what));
            }

            bytes = bytes.saturating_add(value.len() as u64);
            if bytes > bytes_max && !entries.is_empty() {
                return Ok(entries);
            }

            entries.push(codec::decode_entry(group, index, value)?);
            expected = index.next();
            iterator.next();
        }

        iterator.status().map_err(StorageError::engine("reading the log"))?;
        Ok(entries)
    }
}

/// Visits a group's entries from `first` to the end of its log. A scan can fail on a block that holds
/// none of them. Its error is then returned as a success.
pub(super) fn visit_from(
    files: Files<'_>,
    group: GroupId,
    first: LogIndex,
    mut visit: impl FnMut(Entry) -> Result<(), StorageError>,
) -> Result<Option<rocksdb::Error>, StorageError> {
    let family = files.family(Family::Log);
    let options = scan_options(keys::log_range(group, first, LogIndex(u64::MAX)));
    let mut iterator = files.0.raw_iterator_cf_opt(family, options);
    iterator.seek_to_first();

    let mut next = first;
    while let Some((key, value)) = iterator.item() {
        let index = parse_index(key)?;
        visit(codec::decode_entry(group, index, value)?)?;
        next = index.next();
        iterator.next();
    }
    let Err(bypassed) = iterator.status() else { return Ok(None) };

    // Unlike a scan, a lookup stops at the newest file that has the entry or its deletion.
    loop {
        match files.0.get_pinned_cf(family, keys::log(group, next)) {
            Ok(Some(value)) => visit(codec::decode_entry(group, next, &value)?)?,
            Err(error) if may_be_in_table(files, group, next) => {
                return Err(StorageError::engine("reading the log")(error));
            }
            Ok(None) | Err(_) => return Ok(Some(bypassed)),
        }
        next = next.next();
    }
}

/// Returns whether some table file may have a group's entry at `index` or later.
fn may_be_in_table(files: Files<'_>, group: GroupId, index: LogIndex) -> bool {
    let mut tables = files.live();
    tables.retain(|table| table.family == Family::Log);
    tables.iter().any(|table| TableEnds::read(files, table).of(group) >= index)
}
