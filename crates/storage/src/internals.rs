//! Bindings to `internals.cc`: RocksDB's files, one at a time.

#![expect(unsafe_code, reason = "the wrapper has no calls for single files")]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::fmt;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;
use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, ColumnFamily, DB, Options};
use thiserror::Error;

use super::database::Database;
use super::keys::{Family, KeyRange};
use super::options::FILE_BYTES;

/// The name of a table or blob file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileName {
    Table(u64),
    Blob(u64),
}

impl FileName {
    pub fn parse(name: &str) -> Option<Self> {
        let (number, extension) = name.split_once('.')?;
        match extension {
            "sst" => number.parse().ok().map(Self::Table),
            "blob" => number.parse().ok().map(Self::Blob),
            _ => None,
        }
    }

    pub fn number(self) -> u64 {
        match self {
            Self::Table(number) | Self::Blob(number) => number,
        }
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Table(number) => write!(formatter, "{number:06}.sst"),
            Self::Blob(number) => write!(formatter, "{number:06}.blob"),
        }
    }
}

/// A file as the manifest describes it.
#[derive(Clone, Debug)]
pub(crate) struct LiveFile {
    pub name: FileName,
    pub family: Family,
    pub bytes: u64,
    /// The sequence numbers of the oldest and the newest write. A compaction into the last level can
    /// replace a write's number with 0.
    pub first_sequence: u64,
    pub last_sequence: u64,
    pub level: usize,
    /// The oldest blob file that a table file refers to.
    pub oldest_blob: Option<u64>,
    /// Empty for a blob file.
    pub first_key: Vec<u8>,
    pub last_key: Vec<u8>,
    /// The CRC32C of the whole file. Files of earlier releases have none.
    pub checksum: Option<u32>,
}

impl LiveFile {
    pub fn overlaps(&self, range: &KeyRange) -> bool {
        self.first_key < range.to && self.last_key >= range.from
    }
}

/// What a table file holds.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TableItem<'a> {
    /// A value or a tombstone.
    Key(&'a [u8]),
    DeletedRange {
        from: &'a [u8],
        to: &'a [u8],
    },
    /// A block that cannot be read. Its keys are in this half-open range.
    Unreadable {
        from: &'a [u8],
        to: &'a [u8],
    },
}

/// The logs that RocksDB is using.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub(crate) struct Logs {
    pub manifest: u64,
    /// The first WAL file that the next start would replay.
    pub oldest_wal: u64,
    pub is_current_wal_missing: bool,
}

/// RocksDB's message.
#[derive(Clone, Debug, Error)]
#[error("{0}")]
pub(crate) struct EngineError(pub String);

#[derive(Clone, Copy)]
#[repr(C)]
struct RawBytes {
    data: *const u8,
    size: usize,
}

impl RawBytes {
    /// # Safety
    /// The bytes must stay valid for `'a`.
    unsafe fn get<'a>(self) -> &'a [u8] {
        if self.size == 0 {
            return &[];
        }
        // SAFETY: the caller guarantees it.
        unsafe { std::slice::from_raw_parts(self.data, self.size) }
    }
}

#[repr(C)]
struct RawFile {
    number: u64,
    bytes: u64,
    first_sequence: u64,
    last_sequence: u64,
    level: u64,
    oldest_blob: u64,
    first_key: RawBytes,
    last_key: RawBytes,
    checksum: RawBytes,
    is_blob: bool,
}

type Store = *mut ffi::rocksdb_t;
type FamilyHandle = *mut ffi::rocksdb_column_family_handle_t;
type VisitKeys = unsafe extern "C" fn(*mut c_void, u8, RawBytes, RawBytes) -> bool;
type IsInconclusive = unsafe extern "C" fn(RawBytes) -> bool;
type Visitor<'a> = &'a mut dyn FnMut(TableItem<'_>) -> ControlFlow<()>;

unsafe extern "C" {
    fn ringkv_tolerate_tables(
        options: *mut ffi::rocksdb_options_t,
        numbers: *const u64,
        count: usize,
        is_inconclusive: IsInconclusive,
    );
    fn ringkv_visit_files(
        db: Store,
        family: FamilyHandle,
        state: *mut c_void,
        visit: unsafe extern "C" fn(*mut c_void, *const RawFile),
    );
    fn ringkv_verify_table(db: Store, family: FamilyHandle, number: u64) -> *mut c_char;
    fn ringkv_table_property(
        db: Store,
        family: FamilyHandle,
        number: u64,
        name: RawBytes,
        state: *mut c_void,
        found: unsafe extern "C" fn(*mut c_void, RawBytes),
    ) -> *mut c_char;
    fn ringkv_visit_table(
        db: Store,
        family: FamilyHandle,
        number: u64,
        from: RawBytes,
        state: *mut c_void,
        visit: VisitKeys,
        is_inconclusive: IsInconclusive,
    ) -> *mut c_char;
    fn ringkv_visit_memtables(
        db: Store,
        family: FamilyHandle,
        from: RawBytes,
        state: *mut c_void,
        visit: VisitKeys,
    ) -> *mut c_char;
    fn ringkv_get_from_older_files(
        db: Store,
        family: FamilyHandle,
        key: RawBytes,
        sequence: u64,
        state: *mut c_void,
        found: unsafe extern "C" fn(*mut c_void, RawBytes),
    ) -> *mut c_char;
    fn ringkv_newest_file(db: Store, family: FamilyHandle) -> u64;
    fn ringkv_next_file_number(db: Store) -> u64;
    fn ringkv_visit_first_key(
        path: *const c_char,
        state: *mut c_void,
        visit: VisitKeys,
    ) -> *mut c_char;
    fn ringkv_remove_table(db: Store, family: FamilyHandle, number: u64) -> *mut c_char;
    fn ringkv_merge_tables(
        db: Store,
        family: FamilyHandle,
        numbers: *const u64,
        count: usize,
        level: c_int,
        file_bytes: u64,
    ) -> *mut c_char;
    fn ringkv_move_tables(
        db: Store,
        family: FamilyHandle,
        numbers: *const u64,
        count: usize,
        level: c_int,
    ) -> *mut c_char;
    fn ringkv_rewrite_manifest(db: Store) -> *mut c_char;
    fn ringkv_logs(db: Store) -> Logs;
}

/// Classifies the text of a status.
unsafe extern "C" fn is_inconclusive(message: RawBytes) -> bool {
    // SAFETY: the caller keeps the text until this returns.
    let message = unsafe { message.get() };
    super::damage::is_inconclusive(&String::from_utf8_lossy(message))
}

/// Lets a column family open although these table files do not. Every read of such a file fails.
/// Call it last: options that are derived from a string lose this.
pub(crate) fn tolerate_tables(options: &mut Options, numbers: &[u64]) {
    // SAFETY: the options are borrowed exclusively and have a block-based table. The numbers are
    // copied.
    unsafe {
        ringkv_tolerate_tables(
            options.as_raw_ptr(),
            numbers.as_ptr(),
            numbers.len(),
            is_inconclusive,
        )
    }
}

/// Returns the first key of a table file outside the store.
pub(crate) fn first_key(table: &Path) -> Result<Option<Vec<u8>>, EngineError> {
    let path = CString::new(table.as_os_str().as_bytes());
    let path = path.map_err(|error| EngineError(error.to_string()))?;

    let mut first = None;
    let mut visitor: Visitor<'_> = &mut |item| {
        if let TableItem::Key(key) = item {
            first = Some(key.to_vec());
        }
        ControlFlow::Break(())
    };
    // SAFETY: the path and the visitor outlive the call.
    unsafe {
        result(ringkv_visit_first_key(path.as_ptr(), (&raw mut visitor).cast(), visit_item))
    }?;
    Ok(first)
}

/// The files and memtables of a running or a stopped store.
#[derive(Clone, Copy)]
pub(crate) struct Files<'a>(pub &'a DB);

impl Files<'_> {
    /// Lists the table and blob files in use. RocksDB does that under its mutex. The files of level 0
    /// are listed newest first, those of the other levels by key, and blob files oldest first.
    pub fn live(&self) -> Vec<LiveFile> {
        unsafe extern "C" fn add(state: *mut c_void, raw: *const RawFile) {
            // SAFETY: `state` is the pair that is passed below, and the file's bytes are valid
            // during this call.
            unsafe {
                let (family, files) = &mut *state.cast::<(Family, &mut Vec<LiveFile>)>();
                let raw = &*raw;
                let name = if raw.is_blob { FileName::Blob } else { FileName::Table };
                files.push(LiveFile {
                    name: name(raw.number),
                    family: *family,
                    bytes: raw.bytes,
                    first_sequence: raw.first_sequence,
                    last_sequence: raw.last_sequence,
                    level: raw.level as usize,
                    oldest_blob: (raw.oldest_blob > 0).then_some(raw.oldest_blob),
                    first_key: raw.first_key.get().to_vec(),
                    last_key: raw.last_key.get().to_vec(),
                    checksum: raw.checksum.get().try_into().ok().map(u32::from_be_bytes),
                });
            }
        }

        let mut files = Vec::<LiveFile>::new();
        for family in Family::ALL {
            let mut state = (family, &mut files);
            let handle = self.family(family).inner();
            // SAFETY: the store and its column family are open, and the state outlives the call.
            unsafe { ringkv_visit_files(self.raw(), handle, (&raw mut state).cast(), add) }
        }
        files
    }

    /// Visits all deleted ranges of a table file, and then its keys and unreadable blocks starting at
    /// `from`, without the block cache. Fails if the file's index is unreadable.
    pub fn visit_table(
        &self,
        table: &LiveFile,
        from: &[u8],
        mut visitor: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let family = self.family(table.family).inner();
        let number = table.name.number();
        let from = RawBytes { data: from.as_ptr(), size: from.len() };
        let state = (&raw mut visitor).cast();
        // SAFETY: the store and its column family are open. The key and the visitor outlive the call.
        unsafe {
            result(ringkv_visit_table(
                self.raw(),
                family,
                number,
                from,
                state,
                visit_item,
                is_inconclusive,
            ))
        }
    }

    /// Reads a property of a table file from the disk.
    pub fn table_property(
        &self,
        table: &LiveFile,
        name: &str,
    ) -> Result<Option<Bytes>, EngineError> {
        let family = self.family(table.family).inner();
        let number = table.name.number();
        let name = RawBytes { data: name.as_ptr(), size: name.len() };
        let mut value = None::<Bytes>;
        let state = (&raw mut value).cast();
        // SAFETY: the store and its column family are open. The name and the state outlive the call.
        unsafe { result(ringkv_table_property(self.raw(), family, number, name, state, set)) }?;
        Ok(value)
    }

    /// Visits the keys in the memtables of `data`, starting at `from`.
    pub fn visit_memtables(
        &self,
        from: &[u8],
        mut visitor: Visitor<'_>,
    ) -> Result<(), EngineError> {
        let family = self.family(Family::Data).inner();
        let from = RawBytes { data: from.as_ptr(), size: from.len() };
        let state = (&raw mut visitor).cast();
        // SAFETY: the store and its column family are open. The key and the visitor outlive the call.
        unsafe { result(ringkv_visit_memtables(self.raw(), family, from, state, visit_item)) }
    }

    /// Reads the newest version of a key of `data` that is no later than `sequence`. Reads neither the
    /// memtables nor the files that have only later writes. A later write may have replaced that version.
    pub fn get_from_older_files(
        &self,
        key: &[u8],
        sequence: u64,
    ) -> Result<Option<Bytes>, EngineError> {
        let family = self.family(Family::Data).inner();
        let key = RawBytes { data: key.as_ptr(), size: key.len() };
        let mut value = None::<Bytes>;
        let state = (&raw mut value).cast();
        // SAFETY: the store and its column family are open. The key and the state outlive the call.
        unsafe {
            result(ringkv_get_from_older_files(self.raw(), family, key, sequence, state, set))
        }?;
        Ok(value)
    }

    pub fn family(&self, family: Family) -> &ColumnFamily {
        self.0.cf_handle(family.name()).expect("opened with every column family")
    }

    pub fn raw(&self) -> Store {
        // SAFETY: the callers use the pointer only while the store is borrowed.
        unsafe { self.0.as_raw_ptr() }
    }
}

impl Database {
    pub(crate) fn files(&self) -> Files<'_> {
        Files(&self.inner.db)
    }

    pub(crate) fn live_files(&self) -> Vec<LiveFile> {
        self.files().live()
    }

    /// Checks a table file's identity and the checksums of its blocks, without the block cache.
    pub(crate) fn verify_blocks(&self, table: &LiveFile) -> Result<(), EngineError> {
        let family = self.family(table.family).inner();
        // SAFETY: the store and its column family are open.
        unsafe { result(ringkv_verify_table(self.raw(), family, table.name.number())) }
    }

    /// Returns the highest number of a table or blob file of `data`, or 0 if there is none.
    pub(crate) fn newest_data_file(&self) -> u64 {
        // SAFETY: the store and its column family are open.
        unsafe { ringkv_newest_file(self.raw(), self.family(Family::Data).inner()) }
    }

    /// Returns a number that no file has yet, and that no later file is below.
    pub(crate) fn next_file_number(&self) -> u64 {
        // SAFETY: the store is open.
        unsafe { ringkv_next_file_number(self.raw()) }
    }

    /// Durably removes one table file of any level, without reading it. Older versions of its keys
    /// become visible, also at existing read points.
    pub(crate) fn remove_table(&self, table: &LiveFile) -> Result<(), EngineError> {
        let family = self.family(table.family).inner();
        // SAFETY: the store and its column family are open.
        unsafe { result(ringkv_remove_table(self.raw(), family, table.name.number())) }
    }

    /// Compacts table files into a level, together with the files there that overlap them. Blocks until
    /// done.
    pub(crate) fn merge_tables(
        &self,
        family: Family,
        numbers: &[u64],
        level: usize,
    ) -> Result<(), EngineError> {
        let family = self.family(family).inner();
        let level = c_int::try_from(level).expect("there are few levels");
        let count = numbers.len();
        // SAFETY: the store and its column family are open. The numbers outlive the call.
        unsafe {
            result(ringkv_merge_tables(
                self.raw(),
                family,
                numbers.as_ptr(),
                count,
                level,
                FILE_BYTES,
            ))
        }
    }

    /// Moves table files to another level, without reading them. Fails if they overlap a file there, or
    /// if a compaction may run. The caller ensures that reads still find the newest versions first.
    pub(crate) fn move_tables(
        &self,
        family: Family,
        numbers: &[u64],
        level: usize,
    ) -> Result<(), EngineError> {
        // An ingestion could choose the same level.
        let _incoming = self.incoming_lock();
        let family = self.family(family).inner();
        let level = c_int::try_from(level).expect("there are few levels");
        let count = numbers.len();
        // SAFETY: the store and its column family are open. The numbers outlive the call.
        unsafe { result(ringkv_move_tables(self.raw(), family, numbers.as_ptr(), count, level)) }
    }

    /// Writes a new manifest and `CURRENT` from the state in memory.
    pub(crate) fn rewrite_manifest(&self) -> Result<(), EngineError> {
        // SAFETY: the store is open.
        unsafe { result(ringkv_rewrite_manifest(self.raw())) }
    }

    pub(crate) fn logs(&self) -> Logs {
        // SAFETY: the store is open.
        unsafe { ringkv_logs(self.raw()) }
    }

    fn raw(&self) -> Store {
        self.files().raw()
    }
}

unsafe extern "C" fn set(state: *mut c_void, value: RawBytes) {
    // SAFETY: `state` is an `Option<Bytes>`, and the value is valid during this call.
    unsafe { *state.cast::<Option<Bytes>>() = Some(Bytes::copy_from_slice(value.get())) }
}

unsafe extern "C" fn visit_item(
    state: *mut c_void,
    kind: u8,
    key: RawBytes,
    end: RawBytes,
) -> bool {
    // SAFETY: `state` is a visitor, and the bytes are valid during this call.
    let (visitor, from, to) = unsafe { (&mut *state.cast::<Visitor<'_>>(), key.get(), end.get()) };
    // As `ringkv_item_t`.
    let item = match kind {
        0 => TableItem::Key(from),
        1 => TableItem::DeletedRange { from, to },
        _ => TableItem::Unreadable { from, to },
    };
    visitor(item).is_continue()
}

/// # Safety
/// `error` must be null, or a string from `malloc` that the caller owns.
pub(crate) unsafe fn result(error: *mut c_char) -> Result<(), EngineError> {
    if error.is_null() {
        return Ok(());
    }
    // SAFETY: the caller guarantees it.
    unsafe {
        let message = CStr::from_ptr(error).to_string_lossy().into_owned();
        ffi::rocksdb_free(error.cast());
        Err(EngineError(message))
    }
}
