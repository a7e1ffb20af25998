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
    fn ringkv_scan_without_blobs(
        db: *mut ffi::rocksdb_t,
        family: *mut ffi::rocksdb_column_family_handle_t,
        scan: &Scan,
        state: *mut c_void,
        visit: unsafe extern "C" fn(*mut c_void, Slice, Slice) -> bool,
    ) -> bool;
}

/// Fills a page. Returns `false` after an error, or if `tier` does not have the rows.
pub(super) fn scan(
    point: &ReadPoint,
    range: &KeyRange,
    tier: Tier,
    page: &mut PageBuilder<'_>,
) -> bool {
    let slice = |bytes: &[u8]| Slice { data: bytes.as_ptr(), size: bytes.len() };
    let scan = Scan {
        from: slice(&range.from),
        to: slice(&range.to),
        sequence: point.sequence(),
        deadline_micros: deadline_micros(page.request.deadline),
        is_reverse: page.request.reverse,
        is_memory_only: tier == Tier::Memory,
    };

    let database = point.database();
    let family = database.family(Family::Data).inner();
    let state = std::ptr::from_mut(page).cast();

    // SAFETY: the read point keeps the store and its snapshot alive, and no pointer outlives the call.
    unsafe {
        ringkv_scan_without_blobs(database.inner.db.as_raw_ptr(), family, &scan, state, visit)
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
