//! Finds the writes that make a range of the destination match the source.
//!
//! A partition is a contiguous range of positions, for any partition count. So of two partitions
//! that overlap, one contains the other, and both are read side by side in position order.

use std::cmp::Ordering;
use std::iter::Peekable;

use backup_format::{Item, Range, Sorted};
use kvapi::batch::{BATCH_OPS_MAX, BatchOp, OpKind};
use kvapi::bulk;
use placement::PartitionId;
use tokio::task::coop::consume_budget;

use super::copy::WRITE_BATCH_BYTES;
use super::{Side, marker};
use crate::Error;
use crate::source::{TempShare, temp_read_error};

/// Small records are written in groups of this many, so that a request ends well before its deadline.
const RECORDS_MAX: usize = 8000;

/// The next differences in a range.
pub struct Writes {
    /// The records that the destination lacks, or has with other contents.
    pub records: Vec<Item>,
    pub deletes: Vec<BatchOp>,
}

impl Writes {
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.deletes.is_empty()
    }
}

/// One sorted partition of each cluster. Their temporary files count toward one share.
pub struct Pair<'a> {
    share: &'a TempShare,
    source: Records<'a>,
    destination: Records<'a>,
}

/// The records of a cluster, one partition at a time.
struct Records<'a> {
    side: &'a Side,
    loaded: Option<Loaded>,
}

struct Loaded {
    partition: usize,
    sorted: Peekable<Sorted>,
    temp_bytes: u64,
}

impl<'a> Pair<'a> {
    pub fn new(from: &'a Side, to: &'a Side, share: &'a TempShare) -> Self {
        let source = Records { side: from, loaded: None };
        let destination = Records { side: to, loaded: None };
        Self { share, source, destination }
    }

    /// Reads the partitions that contain `range`, unless they are loaded. Ranges must ascend.
    pub async fn load(&mut self, range: Range) -> Result<(), Error> {
        self.source.drop_unless_it_has(range);
        self.destination.drop_unless_it_has(range);

        self.source.load(range, self.share, self.destination.temp_bytes()).await?;
        self.destination.load(range, self.share, self.source.temp_bytes()).await
    }

    /// Returns the next batch of writes for a loaded range. It is empty at the end of the range.
    pub async fn next_writes(&mut self, range: Range) -> Result<Writes, Error> {
        let mut records = Vec::new();
        let mut deletes = Vec::new();
        let mut bytes = 0;
        while bytes < WRITE_BATCH_BYTES
            && records.len() < RECORDS_MAX
            && deletes.len() < BATCH_OPS_MAX
        {
            let wanted = self.source.peek(range).await?;
            let present = self.destination.peek(range).await?;
            let order = match (wanted, present) {
                (None, None) => break,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(wanted), Some(present)) => wanted.order(present),
            };

            match (wanted, present) {
                (Some(wanted), _) if order.is_le() && present != Some(wanted) => {
                    bytes += wanted.as_bytes().len();
                    records.push(wanted.detached());
                }
                (_, Some(present)) if order.is_gt() => {
                    bytes += present.key().len();
                    deletes.push(bulk::op(OpKind::Delete, present.key()));
                }
                _ => {}
            }

            if order.is_le() {
                self.source.skip();
            }
            if order.is_ge() {
                self.destination.skip();
            }
        }
        Ok(Writes { records, deletes })
    }
}

impl Records<'_> {
    fn temp_bytes(&self) -> u64 {
        self.loaded.as_ref().map_or(0, |loaded| loaded.temp_bytes)
    }

    fn drop_unless_it_has(&mut self, range: Range) {
        let partition = range.start().partition(self.side.partitions);
        self.loaded.take_if(|loaded| loaded.partition != partition);
    }

    async fn load(
        &mut self,
        range: Range,
        share: &TempShare,
        other_bytes: u64,
    ) -> Result<(), Error> {
        if self.loaded.is_some() {
            return Ok(());
        }
        let partition = range.start().partition(self.side.partitions);
        let id = PartitionId::new(partition as u32);
        let sorted = self.side.source.fetch_within(id, share, other_bytes).await?.records;

        let temp_bytes = sorted.spilled_bytes();
        self.loaded = Some(Loaded { partition, sorted: sorted.peekable(), temp_bytes });
        Ok(())
    }

    /// Returns the next record in `range`. Skips earlier records, which are already compared.
    async fn peek(&mut self, range: Range) -> Result<Option<&Item>, Error> {
        let Some(Loaded { sorted, .. }) = &mut self.loaded else { return Ok(None) };
        let is_skipped =
            |item: &Item| item.position() < range.start() || item.key() == marker::KEY.as_bytes();
        loop {
            // Millions of records may need no write, and the watch must be read meanwhile.
            consume_budget().await;
            let Some(skipped) = sorted.next_if(|next| next.as_ref().map_or(true, is_skipped))
            else {
                break;
            };
            skipped.map_err(temp_read_error)?;
        }

        let next = sorted.peek().and_then(|next| next.as_ref().ok());
        Ok(next.filter(|item| range.contains(item.position())))
    }

    /// Skips the record that [`Records::peek`] has returned.
    fn skip(&mut self) {
        if let Some(loaded) = &mut self.loaded {
            loaded.sorted.next();
        }
    }
}
