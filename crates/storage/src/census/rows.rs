//! An iterator over the data that does not read blob files.

#![expect(unsafe_code, reason = "the wrapper has no setter for allow_unprepared_value")]

use std::marker::PhantomData;
use std::time::Instant;
use std::{ptr, slice};

use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr};

use super::super::database::Database;
use super::super::keys::{Family, KeyRange};
use super::super::read_point::deadline_micros;

/// The rows of a range, in order.
pub(super) struct Rows<'a> {
    iterator: *mut ffi::rocksdb_iterator_t,
    options: *mut ffi::rocksdb_readoptions_t,
    /// The options point into the range.
    borrowed: PhantomData<(&'a Database, &'a KeyRange)>,
}

impl<'a> Rows<'a> {
    /// Starts at the first row. The iterator fails if it needs the disk after `deadline`.
    pub fn new(database: &'a Database, range: &'a KeyRange, deadline: Instant) -> Self {
        let family = AsColumnFamilyRef::inner(database.family(Family::Data));
        let KeyRange { from, to } = range;
        // SAFETY: the store and the range outlive the result, and `drop` destroys what is created
        // here.
        unsafe {
            let options = ffi::rocksdb_readoptions_create();
            ffi::rocksdb_readoptions_set_allow_unprepared_value(options, 1);
            ffi::rocksdb_readoptions_set_fill_cache(options, 0);
            ffi::rocksdb_readoptions_set_deadline(options, deadline_micros(deadline));
            ffi::rocksdb_readoptions_set_iterate_upper_bound(options, to.as_ptr().cast(), to.len());
            let db = database.inner.db.as_raw_ptr();
            let iterator = ffi::rocksdb_create_iterator_cf(db, options, family);
            ffi::rocksdb_iter_seek(iterator, from.as_ptr().cast(), from.len());
            Self { iterator, options, borrowed: PhantomData }
        }
    }

    /// Returns the current key, with its record unless the record is in a blob file.
    pub fn current(&self) -> Option<(&[u8], Option<&[u8]>)> {
        let (mut key_bytes, mut record_bytes) = (0, 0);
        // SAFETY: a valid iterator keeps both slices until it moves, which takes `&mut self`. Keys
        // are never empty.
        unsafe {
            if ffi::rocksdb_iter_valid(self.iterator) == 0 {
                return None;
            }
            let key = ffi::rocksdb_iter_key(self.iterator, &raw mut key_bytes);
            let record = ffi::rocksdb_iter_value(self.iterator, &raw mut record_bytes);
            // Every record has a header, so an empty value is an unread blob.
            let record = match record_bytes {
                0 => None,
                _ => Some(slice::from_raw_parts(record.cast::<u8>(), record_bytes)),
            };
            Some((slice::from_raw_parts(key.cast::<u8>(), key_bytes), record))
        }
    }

    /// Advances to the next row. Does nothing at the end.
    pub fn advance(&mut self) {
        // SAFETY: the iterator is alive, and moves only while it is valid.
        unsafe {
            if ffi::rocksdb_iter_valid(self.iterator) != 0 {
                ffi::rocksdb_iter_next(self.iterator);
            }
        }
    }

    /// Whether an error ended the iteration early.
    pub fn has_failed(&self) -> bool {
        let mut error = ptr::null_mut();
        // SAFETY: the iterator is alive. The caller owns the message, and freeing a null pointer
        // does nothing.
        unsafe {
            ffi::rocksdb_iter_get_error(self.iterator, &raw mut error);
            ffi::rocksdb_free(error.cast());
        }
        !error.is_null()
    }
}

impl Drop for Rows<'_> {
    fn drop(&mut self) {
        // SAFETY: neither pointer is used again.
        unsafe {
            ffi::rocksdb_iter_destroy(self.iterator);
            ffi::rocksdb_readoptions_destroy(self.options);
        }
    }
}
