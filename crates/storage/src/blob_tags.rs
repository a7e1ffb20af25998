//! Binds each large value to the place where it was written, so that reading a stale one fails.
//!
//! A table block's checksum covers its file and offset. A blob record's checksums cover only its key
//! and value, so RocksDB would accept another version of the key that has the same size. But the table
//! row of each version names a file number and an offset, and no other version ever has both. So each
//! record gets a tag of these two and of its checksum, and every read of a blob file checks the tag.
//!
//! The tag fills the record's expiry field, which RocksDB leaves at 0 and ignores. It is a multiple of
//! the CRC32C polynomial, so RocksDB's checksums of the header and of the whole file stay valid.

#![expect(unsafe_code, reason = "the wrapper cannot create a file system")]

use kvcore::Level;
use librocksdb_sys as ffi;
use rocksdb::{AsRawPtr, Env, Options};

use super::blobs::RECORD_HEADER_BYTES;
use super::codec;
use super::database::Database;
use super::error::StorageError;
use super::internals::Files;
use super::keys::{self, Family};

type Store = *mut ffi::rocksdb_t;

unsafe extern "C" {
    fn ringkv_blob_tags_env_create(
        options: *const ffi::rocksdb_options_t,
        is_writing: bool,
    ) -> *mut ffi::rocksdb_env_t;
    fn ringkv_blob_tags_write(db: Store);
    fn ringkv_blob_tags_require(db: Store, from: u64);
    fn ringkv_blob_tags_are_required(db: Store, file: u64) -> bool;
    fn ringkv_blob_tags_accept(db: Store, file: u64, offset: u64, header: *const u8) -> bool;
}

/// Makes a store check tags, and write them if `level` allows that. The functions below need it. Call
/// it last: it wraps the file system that the options have.
pub(super) fn install(options: &mut Options, level: Level) {
    let is_writing = level >= Level::BLOB_TAGS;
    // SAFETY: the options are valid. The new environment shares their file system, and `Env` owns it.
    let env =
        unsafe { Env::from_raw(ringkv_blob_tags_env_create(options.as_raw_ptr(), is_writing)) };
    options.set_env(&env);
}

impl Files<'_> {
    /// Requires tags in the files that the store knows to have them. Returns `false` if it has not
    /// started to write tags.
    pub fn require_blob_tags(&self) -> Result<bool, StorageError> {
        let row = self.0.get_pinned_cf(self.family(Family::Meta), keys::FIRST_TAGGED_BLOB);
        let row = row.map_err(StorageError::engine("reading the node's state"))?;
        let Some(row) = row else { return Ok(false) };

        let first: u64 = codec::decode(keys::FIRST_TAGGED_BLOB, &row)?;
        // SAFETY: the store is open, and has the file system.
        unsafe { ringkv_blob_tags_require(self.raw(), first) };
        Ok(true)
    }

    /// Returns whether a blob file is known to have been written with tags.
    pub fn has_blob_tags(&self, file: u64) -> bool {
        // SAFETY: the store is open, and has the file system.
        unsafe { ringkv_blob_tags_are_required(self.raw(), file) }
    }

    /// Returns whether a read accepts the record with this header at this place.
    pub fn accepts_blob_tag(
        &self,
        file: u64,
        offset: u64,
        header: &[u8; RECORD_HEADER_BYTES],
    ) -> bool {
        // SAFETY: the store is open, and has the file system. The call reads only the header.
        unsafe { ringkv_blob_tags_accept(self.raw(), file, offset, header.as_ptr()) }
    }
}

impl Database {
    /// Starts to write and require tags, if the data directory's feature level allows them.
    pub(super) fn enable_blob_tags(&self) -> Result<(), StorageError> {
        if self.inner.directory.level() < Level::BLOB_TAGS {
            return Ok(());
        }

        // SAFETY: the store is open, and has the file system.
        unsafe { ringkv_blob_tags_write(self.files().raw()) };
        if self.files().require_blob_tags()? {
            return Ok(());
        }

        // This comes second, because a flush may be creating a file without tags.
        let first = kvcore::codec::encode(&self.next_file_number());
        let meta = self.family(Family::Meta);
        let stored =
            self.inner.db.put_cf_opt(meta, keys::FIRST_TAGGED_BLOB, first, &self.inner.write);
        stored.map_err(StorageError::engine("enabling the tags of large values"))?;
        self.files().require_blob_tags().map(drop)
    }
}
