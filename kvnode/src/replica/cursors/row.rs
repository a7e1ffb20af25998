//! A row that a cursor has read ahead. A large record is read only once it is on the page.

use bytes::Bytes;
use kvcore::partition::RecordHead;
use kvcore::transaction::reads::without_value;
use kvcore::{GroupId, Version};
use storage::{PageRecord, StorageError};

use super::{PartitionInfo, ReadContext};

/// Approximate overhead of a row, excluding its key and record.
pub(super) const ROW_BYTES: usize = 128;

#[derive(Debug)]
pub(super) struct Row {
    pub lane: usize,
    pub contents: Contents,
    /// Whether this is the last row read from a partition that has more rows.
    pub is_last_fetched: bool,
}

/// What is known of a row's record.
#[derive(Debug)]
pub(super) enum Contents {
    /// A read has stopped at this expired record.
    Expired,
    /// The record is in a blob file.
    Unread,
    Head(RecordHead),
    Whole(RecordHead, Bytes),
}

/// What a row adds to a page.
pub(super) enum Listed {
    Record(Bytes),
    Nothing,
    /// The record has expired by the leader's clock, but perhaps not according to the log.
    NeedsTick,
}

impl Contents {
    pub fn of(found: &PageRecord) -> Self {
        match (found.head, &found.record) {
            (None, _) => Self::Unread,
            (Some(head), None) => Self::Head(head),
            (Some(head), Some(record)) => Self::Whole(head, record.clone()),
        }
    }

    pub fn list(
        &self,
        key: &[u8],
        part: &PartitionInfo,
        context: &ReadContext<'_>,
    ) -> Result<Listed, StorageError> {
        let ReadContext { point, range, .. } = *context;

        let (head, record) = match self {
            Self::Expired => return Ok(Listed::Nothing),
            Self::Whole(head, record) => (*head, record.clone()),
            Self::Head(head) if range.keys_only => (*head, Bytes::new()),
            Self::Unread
                if range.keys_only && range.ignores_versions && !has_ttls(part, context)? =>
            {
                (RecordHead { version: Version::MISSING, expires_at_ms: None }, Bytes::new())
            }
            Self::Head(_) | Self::Unread => {
                match point.get_with_head(part.partition, part.generation, key)? {
                    Some((head, record)) if head.is_live(part.logged_ms) => (head, record),
                    Some(_) | None => return Ok(Listed::Nothing),
                }
            }
        };

        if !head.is_live(part.clock_ms.max(part.logged_ms)) {
            return Ok(Listed::NeedsTick);
        }
        Ok(Listed::Record(if range.keys_only { without_value(head) } else { record }))
    }
}

impl Row {
    pub fn bytes(&self, key: &[u8]) -> usize {
        let record = if let Contents::Whole(_, record) = &self.contents { record.len() } else { 0 };
        ROW_BYTES + key.len() + record
    }
}

fn has_ttls(part: &PartitionInfo, context: &ReadContext<'_>) -> Result<bool, StorageError> {
    let replica = context.point.replica(GroupId::of_partition(part.partition))?;
    Ok(replica.is_none_or(|(_, progress)| progress.state.expiring > 0))
}
