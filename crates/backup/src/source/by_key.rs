//! Reads a part of a partition in the order of its keys.

use std::env::temp_dir;

use backup_format::{Item, Sorted, Sorter};
use bytes::Bytes;
use placement::PartitionId;

use super::{ReadError, SORTED_BYTES_MAX, Source, temp_write_error};

impl Source {
    /// Reads the records with a prefix, and with keys above `after`. None is returned before all are verified.
    pub(crate) async fn fetch_by_key(
        self,
        partition: PartitionId,
        prefix: Bytes,
        after: Option<Bytes>,
    ) -> Result<Sorted, ReadError> {
        let source = Self { prefix, ..self };
        let take = |sorter: &mut Sorter, item: Item| {
            let is_wanted = item.key().starts_with(&source.prefix)
                && after.as_deref().is_none_or(|after| item.key() > after);
            if is_wanted { sorter.push(item.detached()) } else { Ok(()) }
        };

        let sorter = || Sorter::new(SORTED_BYTES_MAX, temp_dir()).by_key(1);
        let received = source.read(source.params(partition), sorter, take).await?;
        Ok(received.taken.finish().map_err(temp_write_error)?)
    }
}
