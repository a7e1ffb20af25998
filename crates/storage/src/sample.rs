//! The reads of a sample: runs of rows, and single blobs. The census and `usage` choose which to read.

use rocksdb::{DBPinnableSlice, ReadOptions};

use crate::database::Database;
use crate::inspect::{DeletedRanges, KeyVersion, visit_versions};
use crate::keys::{Family, KeyRange};

/// Visits the newest version of each key in `range` while `visit` returns true. `visit` also gets
/// the uncompressed bytes that the run has passed, including overwritten versions. Returns the range
/// from the last visited key on, or `None` if a table file is unreadable.
pub(crate) fn read_run(
    database: &Database,
    mut range: KeyRange,
    mut visit: impl FnMut(KeyVersion<'_>, u64) -> bool,
) -> Option<KeyRange> {
    let from = range.from.clone();
    let mut row_bytes = 0;

    let is_readable = visit_versions(database, &from, DeletedRanges::Skip, &mut |version| {
        let bytes_before = row_bytes;
        row_bytes += version.table_bytes;

        let is_overwritten = bytes_before > 0 && version.key == range.from;
        if is_overwritten {
            return true;
        }
        if *version.key >= *range.to {
            return false;
        }
        version.key.clone_into(&mut range.from);
        visit(version, bytes_before)
    });
    is_readable.then_some(range)
}

/// Returns the record of a data key, or `None` if the record is gone or unreadable.
pub(crate) fn read_blob<'a>(database: &'a Database, key: &[u8]) -> Option<DBPinnableSlice<'a>> {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    database.inner.db.get_pinned_cf_opt(database.family(Family::Data), key, &options).ok()?
}
