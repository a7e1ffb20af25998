//! Iterates over records without reading blob files.

#![expect(unsafe_code, reason = "the wrapper cannot set `allow_unprepared_value`")]

use std::ffi::c_void;
use std::ops::ControlFlow;

use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr};

use super::PageBuilder;
use crate::data::Tier;
use crate::keys::{Family, KeyRange};
use crate::read_point::{ReadPoint, deadline_micros};

#[repr(C)]
struct Slice {
    data: *const u8,
    size: usize,
}

#[repr(C)]
struct Scan {
    from: Slice,
    to: Slice,
    sequence: u64,
    deadline_micros: u64,
    is_reverse: bool,
    is_memory_only: bool,
}

unsafe extern "C" {
    fn ringkv_reader_create() -> *mut c_void;
    fn ringkv_reader_destroy(reader: *mut c_void);
    fn ringkv_scan_without_blobs(
        db: *mut ffi::rocksdb_t,
        family: *mut ffi::rocksdb_column_family_handle_t,
        reader: *mut c_void,
        scan: &Scan,
        state: *mut c_void,
        visit: unsafe extern "C" fn(*mut c_void, Slice, Slice) -> bool,
    ) -> bool;
}

/// Reads pages at one read point. They share an iterator, because creating one costs twice as much
/// as a seek in memory. The iterator keeps the deadline of the first page.
#[derive(Debug)]
pub struct PageReader<'a> {
    pub(super) point: &'a ReadPoint,
    tier: Tier,
    reader: *mut c_void,
}

impl<'a> PageReader<'a> {
    pub(super) fn new(point: &'a ReadPoint, tier: Tier) -> Self {
        // SAFETY: the call only allocates.
        Self { point, tier, reader: unsafe { ringkv_reader_create() } }
    }

    /// Fills a page. Returns `false` after an error, or if the tier does not have the rows.
    pub(super) fn scan(&mut self, range: &KeyRange, page: &mut PageBuilder<'_>) -> bool {
        let slice = |bytes: &[u8]| Slice { data: bytes.as_ptr(), size: bytes.len() };
        let scan = Scan {
            from: slice(&range.from),
            to: slice(&range.to),
            sequence: self.point.sequence(),
            deadline_micros: deadline_micros(page.request.deadline),
            is_reverse: page.request.reverse,
            is_memory_only: self.tier == Tier::Memory,
        };

        let database = self.point.database();
        let family = database.family(Family::Data).inner();
        let state = std::ptr::from_mut(page).cast();

        // SAFETY: the read point keeps the store and its snapshot alive for as long as the reader,
        // which copies the bounds. No other pointer outlives the call.
        unsafe {
            let db = database.inner.db.as_raw_ptr();
            ringkv_scan_without_blobs(db, family, self.reader, &scan, state, visit)
        }
    }
}

impl Drop for PageReader<'_> {
    fn drop(&mut self) {
        // SAFETY: `new` has created the reader, and nothing else points to it.
        unsafe { ringkv_reader_destroy(self.reader) }
    }
}

unsafe extern "C" fn visit(state: *mut c_void, key: Slice, value: Slice) -> bool {
    // SAFETY: `scan` has passed its exclusive reference.
    let page = unsafe { &mut *state.cast::<PageBuilder<'_>>() };
    // SAFETY: the iterator's slices are valid until it moves, and only an empty slice can be null.
    let bytes = |slice: Slice| unsafe { std::slice::from_raw_parts(slice.data, slice.size) };

    // No record is empty, so an empty value is an unread blob.
    let record = (value.size > 0).then(|| bytes(value));
    page.add(bytes(key), record) == ControlFlow::Continue(())
}
