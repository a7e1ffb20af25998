//! What is known about a table file of the Raft logs when its blocks are unreadable.
//!
//! A bad block does not tell whether it held unapplied entries. So each file has a property, outside
//! those blocks, with the key of each group's last entry.

#![expect(unsafe_code, reason = "the wrapper has no collectors of properties, and no listeners")]

use std::collections::BTreeMap;
use std::ffi::c_char;

use kvcore::{GroupId, Level, LogIndex};
use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, Options};

use crate::database::Database;
use crate::internals::{self, Files, LiveFile};
use crate::keys::{self, Family, LOG_KEY_BYTES};

const LAST_KEYS: &str = "ringkv.last-keys";

unsafe extern "C" {
    fn ringkv_options_collect_last_keys(options: *mut ffi::rocksdb_options_t, is_enabled: bool);
    fn ringkv_enable_last_keys(
        db: *mut ffi::rocksdb_t,
        family: *mut ffi::rocksdb_column_family_handle_t,
    );
    fn ringkv_options_survive_unreadable_logs(options: *mut ffi::rocksdb_options_t);
    fn ringkv_take_log_compaction_error(db: *mut ffi::rocksdb_t) -> *mut c_char;
}

/// Makes the files of a column family have the property, once `level` allows it.
pub(crate) fn collect_last_keys(options: &mut Options, level: Level) {
    let is_enabled = level >= Level::LOG_TABLE_ENDS;
    // SAFETY: the options are borrowed exclusively.
    unsafe { ringkv_options_collect_last_keys(options.as_raw_ptr(), is_enabled) }
}

/// Keeps the store writable after a compaction of the logs has failed to read an input. Such a
/// compaction has changed nothing.
pub(crate) fn survive_unreadable_inputs(options: &mut Options) {
    // SAFETY: the options are borrowed exclusively.
    unsafe { ringkv_options_survive_unreadable_logs(options.as_raw_ptr()) }
}

/// The entries that a table file may have.
#[derive(Debug)]
pub(crate) struct TableEnds<'a> {
    table: &'a LiveFile,
    /// `None` if the property is missing or unreadable.
    last: Option<BTreeMap<GroupId, LogIndex>>,
}

impl<'a> TableEnds<'a> {
    pub fn read(files: Files<'_>, table: &'a LiveFile) -> Self {
        let property = files.table_property(table, LAST_KEYS).ok().flatten();
        let last = property.and_then(|it| it.chunks(LOG_KEY_BYTES).map(keys::parse_log).collect());
        Self { table, last }
    }

    /// Returns an index after which the file has no entry of a group.
    pub fn of(&self, group: GroupId) -> LogIndex {
        if let Some(last) = &self.last {
            return last.get(&group).copied().unwrap_or(LogIndex(0));
        }

        match keys::parse_log(&self.table.last_key) {
            _ if !self.table.overlaps(&keys::log_of(group)) => LogIndex(0),
            Some((last_group, index)) if last_group == group => index,
            Some(_) | None => LogIndex(u64::MAX),
        }
    }
}

impl Database {
    /// Adds the property to new files, if the data directory's feature level allows it.
    pub(crate) fn enable_log_table_ends(&self) {
        if self.inner.directory.level() >= Level::LOG_TABLE_ENDS {
            // SAFETY: the store and its column family are open.
            unsafe { ringkv_enable_last_keys(self.files().raw(), self.family(Family::Log).inner()) }
        }
    }

    /// Records the file that a compaction of the logs has last failed to read, if it is damaged.
    pub(crate) fn record_log_compaction_error(&self) {
        // SAFETY: the store is open. The call returns null, or a string from `malloc`.
        let compacted =
            unsafe { internals::result(ringkv_take_log_compaction_error(self.files().raw())) };
        if let Err(error) = compacted {
            self.record_damage(&error.0);
        }
    }
}
