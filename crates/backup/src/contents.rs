//! Reads the records of a backup or of a recovery point, in position order.
//!
//! The work is divided and counted in *units*: the ranges of a backup, or the partitions of a recovery point.

use std::collections::VecDeque;
use std::ops;
use std::sync::Arc;

use backup_format::changes::{Merge, Overlay};
use backup_format::layout::FileSizes;
use backup_format::{Item, Position, Range, RangeEntry};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::changes::load_overlay;
use crate::damage::Loss;
use crate::ranges::{self, Ranges};
use crate::source::temp_write_error;
use crate::tasks::run_blocking;
use crate::{Backup, Error, Observer, Selection};

/// A part of a backup that is ready to be read. It may have more keys than were selected.
pub(crate) struct Contents {
    backup: Backup,
    pub units: ops::Range<usize>,
    within: Range,
    overlay: Option<Arc<Overlay>>,
    /// The number of records in the damaged change files that were skipped.
    pub records_lost: u64,
}

/// Consecutive records.
pub(crate) struct Piece {
    pub start: Position,
    pub records: Vec<Item>,
    pub ends_unit: bool,
}

struct Merger {
    overlay: Arc<Overlay>,
    partitions: ops::Range<usize>,
    partition_count: usize,
    /// `None` after its end.
    base: Option<Ranges<(RangeEntry, Vec<Item>)>>,
    older: VecDeque<Item>,
    merge: Option<Merge>,
    /// Records that had expired by then are omitted, as in a backup.
    at_ms: u64,
}

impl Contents {
    pub async fn open(
        Selection { backup, keys, part, skip_damaged }: Selection<'_>,
        observer: &dyn Observer,
    ) -> Result<Self, Error> {
        let units = part.of(backup.manifest.range_count());
        let within = keys.range();
        let plain = Self { backup: backup.clone(), units, within, overlay: None, records_lost: 0 };
        let Some(changes) = &backup.changes else { return Ok(plain) };
        let count = backup.manifest.partitions.len();
        let mut units = part.of(count);
        let only = within.start().partition(count);
        if within != Range::ALL {
            units = only..only + usize::from(units.contains(&only));
        }
        let (overlay, records_lost) =
            load_overlay(changes, &backup.manifest, (units.clone(), keys), skip_damaged, observer)
                .await?;
        Ok(Self { units, overlay: Some(Arc::new(overlay)), records_lost, ..plain })
    }

    /// Returns the temporary space that this many concurrent reads need.
    pub fn temp_bytes(&self, reads: usize) -> u64 {
        self.overlay.as_ref().map_or(0, |overlay| overlay.merge_bytes(reads))
    }

    /// Reads some of the units.
    pub fn read(&self, units: ops::Range<usize>, concurrency: usize) -> Ranges<Piece> {
        let Backup { target, manifest, .. } = &self.backup;
        let ranges = |indexes, span| {
            ranges::with_records(
                target,
                ranges::entries(target, manifest, indexes, span),
                concurrency,
            )
        };

        let Some(overlay) = self.overlay.clone().filter(|_| !units.is_empty()) else {
            let piece = |(entry, records): (RangeEntry, _)| Piece {
                start: entry.range.start(),
                records,
                ends_unit: true,
            };
            return ranges(units, (self.within, self.within))
                .map_ok(move |it| it.map(piece))
                .boxed();
        };

        let partition_count = manifest.partitions.len();
        let bound = |index| {
            if self.within == Range::ALL {
                Range::part(index, partition_count)
            } else {
                self.within
            }
        };

        let merger = Merger {
            overlay,
            base: Some(ranges(0..usize::MAX, (bound(units.start), bound(units.end - 1)))),
            partitions: units,
            partition_count,
            older: VecDeque::new(),
            merge: None,
            at_ms: self.backup.times_ms().0,
        };
        stream::try_unfold(merger, Merger::next).boxed()
    }
}

impl Merger {
    async fn next(mut self) -> Result<Option<(Result<Piece, Loss>, Self)>, Error> {
        if self.partitions.is_empty() {
            return Ok(None);
        }
        if let Some(base) = self.base.as_mut().filter(|_| self.older.is_empty()) {
            match base.try_next().await? {
                Some(Ok((_, records))) => self.older = records.into(),
                Some(Err(loss)) => return Ok(Some((Err(Loss { ranges: 0, ..loss }), self))),
                None => self.base = None,
            }
        }
        run_blocking(move || Ok(Some((Ok(self.merge().map_err(temp_write_error)?), self)))).await?
    }

    fn merge(&mut self) -> std::io::Result<Piece> {
        let partition = self.partitions.start;
        let mut merge = self.merge.take().map_or_else(|| self.overlay.merge(partition), Ok)?;
        let (mut records, ends_unit) =
            merge.next(&mut self.older, self.base.is_none(), FileSizes::DEFAULT.range_bytes)?;
        records.retain(|it| it.expires_at_ms().is_none_or(|at_ms| at_ms > self.at_ms));
        self.partitions.start += usize::from(ends_unit);
        self.merge = (!ends_unit).then_some(merge);
        let start = records
            .first()
            .map_or(Range::part(partition, self.partition_count).start(), Item::position);
        Ok(Piece { start, records: Item::compacted(&records), ends_unit })
    }
}
