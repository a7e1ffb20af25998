//! Reads some keys from a backup, without a cluster.

use backup_format::{Item, Range};
use bytes::Bytes;
use futures_util::TryStreamExt;
use kvapi::claim::is_marker;
use kvapi::words;

use crate::catalog::Backup;
use crate::contents::{Contents, Piece};
use crate::{Error, Observer, Part, ranges};

#[derive(Clone, Debug)]
pub enum Keys {
    Prefix(Bytes),
    One(Bytes),
}

/// The records to read from a backup.
#[derive(Clone, Copy, Debug)]
pub struct Selection<'a> {
    pub backup: &'a Backup,
    pub keys: &'a Keys,
    pub part: Part,
    /// Skip damaged ranges instead of failing.
    pub skip_damaged: bool,
}

impl Keys {
    /// Returns a range that has all of the keys.
    pub(crate) fn range(&self) -> Range {
        match self {
            Self::Prefix(prefix) => Range::of_prefix(prefix),
            Self::One(key) => Range::of_key(key),
        }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        !is_marker(key)
            && match self {
                Self::Prefix(prefix) => key.starts_with(prefix),
                Self::One(one) => key == one,
            }
    }
}

impl Selection<'_> {
    /// Passes the selected records of each range to `take`, including those that have expired since the backup. Returns the
    /// number of records in the damaged ranges that were skipped.
    pub async fn read<E: From<Error>>(
        self,
        observer: &dyn Observer,
        mut take: impl AsyncFnMut(Vec<Item>) -> Result<(), E>,
    ) -> Result<u64, E> {
        let manifest = &self.backup.manifest;
        let within = self.keys.range();
        if within == Range::ALL
            && self.part == Part::WHOLE
            && matches!(self.keys, Keys::Prefix(it) if !it.is_empty())
        {
            observer.note(&format!(
                "reading the whole backup ({}), because the prefix has no tag",
                words::bytes(manifest.content.bytes)
            ));
        }

        let contents = Contents::open(self, observer).await?;
        let progress =
            (within == Range::ALL).then(|| observer.start(contents.units.len(), "ranges read"));
        let mut ranges = contents.read(contents.units.clone(), ranges::local_concurrency());

        let mut done = 0;
        let mut lost = contents.records_lost;
        while let Some(range) = ranges.try_next().await? {
            match range {
                Ok(Piece { mut records, ends_unit, .. }) => {
                    records.retain(|it| self.keys.contains(it.key()));
                    take(records).await?;
                    done += usize::from(ends_unit);
                }
                Err(loss) if self.skip_damaged => {
                    observer.note(&format!("skipped: {}", loss.damage));
                    done += loss.ranges;
                    lost += loss.records;
                }
                Err(loss) => return Err(Error::from(loss).into()),
            }

            if let Some(progress) = &progress {
                progress(done);
            }
        }

        Ok(lost)
    }
}
