//! Reads the keys of a running cluster at one cut, for an export.
//!
//! The records come in the order of a scan by partition, so either can continue after the other's last key.

use std::sync::Arc;

use backup_format::{Item, Position, Sorted};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use placement::{PartitionId, key_tag};

use crate::create::cut::CutKeeper;
use crate::source::{ReadAt, ReadError, temp_read_error};
use crate::tasks::spawned;
use crate::{Consistency, Error, Observer, Source};

/// One partition is read while the previous one is written. Each may need its size in `TMPDIR`.
const PARTITIONS_MAX: usize = 2;
/// The records are passed on in batches of about this size.
const BATCH_BYTES: usize = 1 << 20;

/// The state of a cluster that an export reads. Without [`Export::release`], the nodes keep its cut until it is idle.
#[derive(Debug)]
pub struct Export {
    source: Source,
    partitions: usize,
    cuts: CutKeeper,
    read_at: ReadAt,
}

/// How the reading of an export has ended.
#[derive(Debug)]
pub enum Exported {
    All,
    /// The remaining keys cannot be read at the same state, for this reason.
    CutLost(String),
}

impl Export {
    /// Takes an instant cut, or else an atomic cut.
    pub async fn begin(source: Source, observer: &Arc<dyn Observer>) -> Result<Self, Error> {
        let mut export = Self::new(source, observer).await?;
        export.cuts.require();
        export.cuts.shorten_timeout(export.partitions);
        (export.read_at, _) = export.cuts.take().await?;
        Ok(export)
    }

    /// Continues with the cut of an earlier export. Only [`Export::read`] shows whether it still exists.
    pub async fn resume(
        source: Source,
        cut: &str,
        observer: &Arc<dyn Observer>,
    ) -> Result<Self, Error> {
        let mut export = Self::new(source, observer).await?;
        export.read_at = export.cuts.adopt(Some(cut));
        Ok(export)
    }

    async fn new(source: Source, observer: &Arc<dyn Observer>) -> Result<Self, Error> {
        let partitions = source.partitions().await?.len();
        let cuts = CutKeeper::new(&source, Consistency::PreferInstant, observer);
        Ok(Self { source, partitions, cuts, read_at: ReadAt::NowUnlessCutNeeded })
    }

    /// Returns the cut's ID, with which a later process can resume the export.
    pub fn cut(&self) -> Option<&str> {
        self.read_at.cut()
    }

    /// Passes the records with a prefix to `take`, starting after the key `after`.
    pub async fn read<E: From<Error>>(
        &self,
        prefix: &Bytes,
        after: Option<&Bytes>,
        mut take: impl AsyncFnMut(Vec<Item>) -> Result<(), E>,
    ) -> Result<Exported, E> {
        let index_of = |key: &[u8]| Position::of(key).partition(self.partitions);
        let first = after.map_or(0, |key| index_of(key));
        let indexes = match key_tag(prefix) {
            Some(_) => index_of(prefix)..index_of(prefix) + 1,
            None => first..self.partitions,
        };

        let fetch = |index: usize| {
            let source = self.source.at(self.read_at.clone());
            let after = after.filter(|_| index == first).cloned();
            spawned(source.fetch_by_key(PartitionId::new(index as u32), prefix.clone(), after))
        };
        let mut partitions = stream::iter(indexes).map(fetch).buffered(PARTITIONS_MAX);

        while let Some(fetched) = partitions.next().await {
            let mut records = match fetched {
                Ok(records) => records,
                Err(ReadError::NoCut(reason)) => return Ok(Exported::CutLost(reason.to_string())),
                Err(ReadError::Partition(error) | ReadError::Any(error)) => {
                    return Err(error.into());
                }
            };
            while let Some(batch) = next_batch(&mut records)? {
                take(batch).await?;
            }
        }
        Ok(Exported::All)
    }

    pub async fn release(mut self) {
        self.cuts.release().await;
    }
}

fn next_batch(records: &mut Sorted) -> Result<Option<Vec<Item>>, Error> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while bytes < BATCH_BYTES
        && let Some(record) = records.next().transpose().map_err(temp_read_error)?
    {
        bytes += record.as_bytes().len();
        batch.push(record);
    }
    Ok(Some(batch).filter(|batch| !batch.is_empty()))
}
