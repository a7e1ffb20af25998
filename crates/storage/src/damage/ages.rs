//! Records how far each replica had applied its log when the data files were written.
//!
//! A row whose newest version is in a file has not changed since then. That tells a rebuild which other
//! replicas have the same row. One `meta` row covers all files up to its number (`docs/data-layout.md`).

use std::collections::BTreeMap;

use kvcore::storage::Progress;
use kvcore::{Generation, GroupId, Level, LogIndex, ReplicaId};

use crate::codec;
use crate::database::Database;
use crate::error::StorageError;
use crate::keys::{self, Family, MetaKey};
use crate::read_point::peek_options;

/// Older rows are kept further apart. A missing row only makes its files look more recent.
const ROWS_MAX: usize = 16;

/// The applied index of each replica's generation.
type Ages = BTreeMap<(GroupId, ReplicaId, Generation), LogIndex>;

impl Database {
    /// Records the applied indexes for the files that exist now.
    pub(crate) fn record_file_ages(&self) -> Result<(), StorageError> {
        // This comes first: the indexes must not be older than the files.
        let newest_file = self.newest_data_file();
        if newest_file == 0 || self.inner.directory.level() < Level::MERGED_REBUILDS {
            return Ok(());
        }

        let key = keys::file_ages(newest_file);
        let known: Ages = self.meta_row(&key)?.unwrap_or_default();
        let mut ages = Ages::new();
        for (group, record) in self.replica_records() {
            let replica = (group, record.replica, record.generation);
            let applied = match known.get(&replica) {
                Some(applied) => Some(*applied),
                None => self.meta_row(&keys::progress(group))?.map(|it: Progress| it.applied.index),
            };
            ages.extend(applied.map(|applied| (replica, applied)));
        }
        if ages == known {
            return Ok(());
        }

        let meta = self.family(Family::Meta);
        let mut batch = rocksdb::WriteBatch::default();
        if let Some(dropped) = least_useful(&self.aged_files()?) {
            batch.delete_cf(meta, keys::file_ages(dropped));
        }
        batch.put_cf(meta, key, kvcore::codec::encode(&ages));
        let written = self.inner.db.write_opt(batch, &self.inner.write);
        written.map_err(StorageError::engine("recording the ages of files"))
    }

    /// Returns an index after which no write of a replica went into a file, if one is known.
    pub(super) fn written_through(
        &self,
        file: u64,
        replica: (GroupId, ReplicaId, Generation),
    ) -> Result<Option<LogIndex>, StorageError> {
        let mut bounds = Vec::new();
        for newest_file in self.aged_files()?.into_iter().filter(|newest| *newest >= file) {
            let ages: Option<Ages> = self.meta_row(&keys::file_ages(newest_file))?;
            bounds.extend(ages.and_then(|ages| ages.get(&replica).copied()));
        }
        Ok(bounds.into_iter().min())
    }

    /// Returns the file numbers of the stored rows, in ascending order.
    fn aged_files(&self) -> Result<Vec<u64>, StorageError> {
        let options = peek_options(keys::all_file_ages());
        let mut rows = self.inner.db.raw_iterator_cf_opt(self.family(Family::Meta), options);
        rows.seek_to_first();

        let mut files = Vec::new();
        while let Some(MetaKey::FileAges(file)) = rows.key().and_then(keys::parse_meta) {
            files.push(file);
            rows.next();
        }
        rows.status().map_err(StorageError::engine("reading the ages of files"))?;
        Ok(files)
    }

    fn meta_row<T: serde::de::DeserializeOwned>(
        &self,
        key: &[u8],
    ) -> Result<Option<T>, StorageError> {
        let row = self.inner.db.get_pinned_cf(self.family(Family::Meta), key);
        let row = row.map_err(StorageError::engine("reading the ages of files"))?;
        row.map(|bytes| codec::decode(key, &bytes)).transpose()
    }
}

/// If there are too many rows, returns the one whose neighbours are closest, relative to their age.
fn least_useful(files: &[u64]) -> Option<u64> {
    let newest = files.last().filter(|_| files.len() >= ROWS_MAX)?;
    let relative_gap = |rows: &&[u64]| 1024 * (rows[2] - rows[0]) / (newest - rows[0]);
    files.windows(3).min_by_key(relative_gap).map(|rows| rows[1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_kept_further_apart_the_older_they_are() {
        let mut files = Vec::new();
        for file in 1..=10_000 {
            let dropped = least_useful(&files);
            files.retain(|kept| Some(*kept) != dropped);
            files.push(file);
        }

        assert_eq!(files.len(), ROWS_MAX);
        let ages: Vec<u64> = files.iter().map(|file| 10_001 - file).collect();
        assert!(ages.windows(2).all(|pair| pair[0] <= 4 * pair[1]), "{ages:?}");
    }
}
